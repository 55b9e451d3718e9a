//! Scratch directories for the parsers that read from or write to a file system.

use rustix::mount::{MountFlags, MountPropagationFlags, mount, mount_bind_recursive, mount_change};
use rustix::thread::UnshareFlags;
use std::fs::{self, File, Permissions};
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// A temporary directory that is removed when it is dropped.
pub struct Scratch(tempfile::TempDir);

impl Scratch {
    pub fn new() -> Scratch {
        Scratch(tempfile::tempdir().expect("create a scratch directory"))
    }

    pub fn path(&self) -> &Path {
        self.0.path()
    }

    /// Writes a file with mode 0700, creating its parent directories, and returns its path.
    pub fn write(&self, name: impl AsRef<Path>, content: impl AsRef<[u8]>) -> PathBuf {
        let path = self.path().join(name);
        fs::create_dir_all(path.parent().expect("a file has a parent"))
            .expect("create a directory");
        fs::write(&path, content).expect("write a scratch file");
        fs::set_permissions(&path, Permissions::from_mode(0o700)).expect("set the mode");
        path
    }
}

/// Opens a directory, creating it if necessary.
pub fn open_dir(path: impl AsRef<Path>) -> OwnedFd {
    fs::create_dir_all(&path).expect("create a directory");
    File::open(path).expect("open a directory").into()
}

/// Runs `work` on a thread whose root directory is a small, empty tmpfs. Requires root.
///
/// The code under test creates symbolic links and device nodes as the input dictates. The chroot
/// and `nodev` protect the machine if it then follows or opens them by mistake.
pub fn run_in_chroot<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    let scratch = Scratch::new();
    let root = scratch.path();
    let enter = || -> std::io::Result<()> {
        #[expect(unsafe_code, reason = "rustix has no safe unshare")]
        // SAFETY: only unsharing the descriptor table is unsound, and `FILES` is not passed.
        unsafe { rustix::thread::unshare_unsafe(UnshareFlags::NEWNS | UnshareFlags::FS) }?;
        mount_change(
            "/",
            MountPropagationFlags::PRIVATE | MountPropagationFlags::REC,
        )?;
        let flags = MountFlags::NODEV | MountFlags::NOSUID;
        mount("tmpfs", root, "tmpfs", flags, c"size=16m")?;
        // The product reopens descriptors through /proc.
        fs::create_dir(root.join("proc"))?;
        mount_bind_recursive("/proc", root.join("proc"))?;
        std::os::unix::fs::chroot(root)?;
        std::env::set_current_dir("/")
    };
    std::thread::scope(|scope| {
        let thread = scope.spawn(|| {
            enter().expect("enter a private mount namespace");
            work()
        });
        thread.join().expect("the confined thread does not panic")
    })
}
