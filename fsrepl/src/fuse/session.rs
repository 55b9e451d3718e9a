//! Mounting over the directory, and leaving it again.

use super::Bridge;
use super::device::Device;
use crate::apply::Volume;
use crate::limits::FUSE_THREADS_EXTRA;
use crate::sys::{self, Sys};
use fuser::{Config, MountOption, Session, SessionACL};
use rustix::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use rustix::fs::{AtFlags, CWD, Mode, OFlags, StatVfsMountFlags, StatxFlags, openat, statx};
use rustix::io::Errno;
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, MountFlags, UnmountFlags, fsconfig_create, fsmount,
    fsopen,
};
use std::ffi::CString;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// A mounted volume.
pub struct Mounted {
    dir: PathBuf,
    device: String,
    /// The connection's directory in `fusectl`.
    control: Sys<OwnedFd>,
    abort: Sys<OwnedFd>,
    serving: Option<JoinHandle<io::Result<()>>>,
}

/// Threads that serve requests: one each core, and some that may wait for disks and peers.
fn threads() -> usize {
    std::thread::available_parallelism().map_or(2, usize::from) + FUSE_THREADS_EXTRA
}

/// Mounts `volume` over `dir` and serves it. With `idmap`, idmapped mounts may be made of it.
pub fn mount(volume: Arc<Volume>, dir: &Path, idmap: bool) -> io::Result<Mounted> {
    let bridge = Arc::new(Bridge {
        volume,
        idmap,
        kernel: OnceLock::new(),
    });
    let root = bridge.volume.objects.root();
    let connection = attach(dir, flags_of(root)?, &context_of(root))?;
    serve(bridge, connection, dir).inspect_err(|_| {
        // Nobody would answer: the directory must not stay covered.
        let _ = rustix::mount::unmount(dir, UnmountFlags::DETACH);
    })
}

/// Completes the FUSE handshake on `connection` and starts the request threads.
fn serve(bridge: Arc<Bridge>, connection: OwnedFd, dir: &Path) -> io::Result<Mounted> {
    // Nobody is asked, who could not answer yet.
    let top = statx(CWD, dir, AtFlags::STATX_DONT_SYNC, StatxFlags::TYPE)?;
    let device = format!("{}:{}", top.stx_dev_major, top.stx_dev_minor);
    let control = control_directory(top.stx_dev_minor);
    let abort = open_control(&control, "abort", OFlags::WRONLY);
    sys::map_large_allocations();
    let mut config = Config::default();
    config.n_threads = Some(threads());
    config.clone_fd = true;
    // `attach` has applied this option. `fuser` refuses idmapped mounts unless it knows about it.
    config.mount_options = vec![MountOption::DefaultPermissions];
    let requests = Device::new(bridge.clone(), threads())?;
    let session = Session::from_fd(requests, connection, SessionACL::All, config)?;
    // Set once only, and before anything is served.
    let _ = bridge.kernel.set(session.notifier());
    let serving = std::thread::Builder::new()
        .name("fuse".into())
        .spawn(move || session.run())?;
    Ok(Mounted {
        dir: dir.to_path_buf(),
        device,
        control,
        abort,
        serving: Some(serving),
    })
}

/// What the mount beneath does not allow is not allowed above it either.
fn flags_of(root: BorrowedFd<'_>) -> io::Result<MountFlags> {
    let beneath = rustix::fs::fstatvfs(root)?.f_flag;
    let kept = [
        (StatVfsMountFlags::RDONLY, MountFlags::RDONLY),
        (StatVfsMountFlags::NOSUID, MountFlags::NOSUID),
        (StatVfsMountFlags::NODEV, MountFlags::NODEV),
        (StatVfsMountFlags::NOEXEC, MountFlags::NOEXEC),
        (StatVfsMountFlags::NOATIME, MountFlags::NOATIME),
        (StatVfsMountFlags::NODIRATIME, MountFlags::NODIRATIME),
    ];
    Ok(kept
        .into_iter()
        .filter(|(flag, _)| beneath.contains(*flag))
        .map(|(_, flag)| flag)
        .collect())
}

/// Where SELinux decides: the option by which everything in the mount has the label that the directory has beneath. Without it, it has that
/// of FUSE, which a confined application may not touch. Written after mount(8) and the kernel's `selinux_sb_eat_lsm_opts`.
fn context_of(root: BorrowedFd<'_>) -> String {
    let mut label = [0; 4096];
    match sys::get_xattr(root, c"security.selinux", &mut label) {
        Ok(length) if Path::new("/sys/fs/selinux/enforce").exists() => context(&label[..length]),
        _ => String::new(),
    }
}

/// In quotes: categories are told apart by commas.
fn context(label: &[u8]) -> String {
    let label = String::from_utf8_lossy(label.strip_suffix(b"\0").unwrap_or(label));
    if label.is_empty() || label.contains(['"', '\0']) {
        String::new()
    } else {
        format!(",context=\"{label}\"")
    }
}

/// Mounts a new FUSE connection over `dir`. By mount(2) itself, because only its type argument takes the
/// subtype by which a stale mount of ours is recognised.
fn attach(dir: &Path, flags: MountFlags, context: &str) -> io::Result<OwnedFd> {
    let device = openat(
        CWD,
        "/dev/fuse",
        OFlags::RDWR | OFlags::CLOEXEC,
        Mode::empty(),
    )?;
    let options = format!(
        "fd={},rootmode=40000,user_id=0,group_id=0,default_permissions,allow_other{context}",
        device.as_raw_fd()
    );
    let options = CString::new(options).map_err(io::Error::other)?;
    rustix::mount::mount("understudy", dir, "fuse.understudy", flags, Some(&*options))?;
    Ok(device)
}

/// Opens the `fusectl` directory of the connection with this number. The mount must still exist,
/// because the number is reused afterwards.
fn control_directory(minor: u32) -> Sys<OwnedFd> {
    let context = fsopen("fusectl", FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_create(context.as_fd())?;
    let control = fsmount(
        context.as_fd(),
        FsMountFlags::FSMOUNT_CLOEXEC,
        MountAttrFlags::empty(),
    )?;
    openat(
        &control,
        minor.to_string(),
        OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC,
        Mode::empty(),
    )
}

fn open_control(directory: &Sys<OwnedFd>, name: &str, access: OFlags) -> Sys<OwnedFd> {
    let directory = directory.as_ref().map_err(|err| *err)?;
    openat(directory, name, access | OFlags::CLOEXEC, Mode::empty())
}

impl Mounted {
    /// Of its file system, as the mount table names it (`0:minor`).
    pub fn device(&self) -> &str {
        &self.device
    }

    /// Unmounts; EBUSY while anybody uses the directory. `detach` takes it out of sight at once and lets
    /// those who still use it finish.
    pub fn unmount(&mut self, detach: bool) -> Result<(), Errno> {
        let flags = if detach {
            UnmountFlags::DETACH
        } else {
            UnmountFlags::empty()
        };
        rustix::mount::unmount(&self.dir, flags)?;
        Ok(())
    }

    /// Waits until the last request is answered after [`Mounted::unmount`].
    pub fn join(&mut self) -> io::Result<()> {
        let Some(serving) = self.serving.take() else {
            return Ok(());
        };
        match serving.join() {
            Ok(result) => result,
            Err(_) => Err(io::Error::other("a thread that serves requests panicked")),
        }
    }

    /// Waits for that at most `patience`.
    pub fn is_over_within(&self, patience: Duration) -> bool {
        let until = Instant::now() + patience;
        while !self.is_over() {
            if Instant::now() >= until {
                return false;
            }
            std::thread::sleep(Duration::from_millis(2));
        }
        true
    }

    /// Waits until the kernel has no queued or unanswered request, for at most `timeout`. Returns
    /// false if requests remain. This sends no request, so it cannot deadlock.
    pub fn drain(&self, timeout: Duration) -> io::Result<bool> {
        let deadline = Instant::now() + timeout;
        while !self.is_over() {
            // The kernel samples the counter once for each open file.
            let waiting = open_control(&self.control, "waiting", OFlags::RDONLY)?;
            if matches!(io::read_to_string(File::from(waiting))?.trim(), "0" | "") {
                break;
            }
            if Instant::now() >= deadline {
                return Ok(false);
            }
            std::thread::sleep(Duration::from_millis(2));
        }
        Ok(true)
    }

    /// Ends the connection in the kernel: copies of the mount in other mount namespaces would keep it
    /// for ever. Who still uses one of them gets errors.
    pub fn abort(&self) -> io::Result<()> {
        rustix::io::write(self.abort.as_ref().map_err(|err| *err)?, b"1")?;
        Ok(())
    }

    /// Whether the kernel has ended the session by itself (connection aborted; no mount of it left).
    pub fn is_over(&self) -> bool {
        self.serving.as_ref().is_none_or(JoinHandle::is_finished)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::Objects;

    #[test]
    fn a_label_is_one_option_and_no_other() {
        let of = |label: &str| context(label.as_bytes());
        assert_eq!(
            of("system_u:object_r:postgresql_db_t:s0:c1,c2\0"),
            ",context=\"system_u:object_r:postgresql_db_t:s0:c1,c2\""
        );
        assert_eq!(
            (of(""), of("a\",user_id=1"), of("a\0b")),
            (String::new(), String::new(), String::new())
        );
    }

    /// An engine whose threads were slow to end cut off the connection with its former number: that of another module.
    #[test]
    fn who_has_left_cuts_nobody_else_off() {
        sys::in_private_mounts(|| {
            let temp = tempfile::tempdir().unwrap();
            let mounted = || {
                let root = rustix::fs::open(
                    temp.path(),
                    OFlags::RDONLY | OFlags::DIRECTORY,
                    Mode::empty(),
                )
                .unwrap();
                mount(
                    Arc::new(Volume::new(Objects::new(root).unwrap(), Default::default())),
                    temp.path(),
                    false,
                )
                .unwrap()
            };
            let mut first = mounted();
            first.unmount(true).unwrap();
            let mut second = mounted();
            first.abort().unwrap();
            rustix::fs::statvfs(temp.path()).unwrap();
            second.abort().unwrap();
            assert_eq!(rustix::fs::statvfs(temp.path()).err(), Some(Errno::NOTCONN));
            second.unmount(true).unwrap();
        });
    }
}
