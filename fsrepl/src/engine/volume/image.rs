//! Creates and extends the image of a volume.
//!
//! A new image has no name until it is complete and durable, and linking it fails if the name
//! exists. An existing image is therefore never formatted, and a crash leaves no partial one.

use super::filesystem;
use super::loop_device::LoopDevice;
use super::protocol::VolumeSpec;
use crate::engine::mount::holders::{describe_processes, find_processes_using_dir};
use crate::identity::META_DIR;
use crate::limits::VOLUME_SPACE_MARGIN;
use crate::sys;
use fsrepl_types::report::{Failure, FailureKind, format_bytes};
use fsrepl_types::volume::{Filesystem, IMAGE_FILE};
use rustix::fd::AsFd;
use rustix::fs::{AtFlags, CWD, Mode, OFlags, linkat};
use rustix::mount::{MountFlags, UnmountFlags};
use std::fs::{self, File};
use std::io;
use std::path::Path;

/// Creates the image in the backing directory, before the engine mounts it.
pub(super) fn create(spec: &VolumeSpec) -> Result<(), Failure> {
    let (options, operation) = (&spec.options, spec.describe_operation("create"));
    let refuse =
        |reason: String, hint| Failure::new(FailureKind::Refused, &operation, reason, hint);
    if has_user_files(&spec.directory) {
        return Err(refuse(
            format!("{} contains other files", spec.directory.display()),
            "use an empty directory for the image",
        ));
    }
    match (&options.copy_from, &options.mount) {
        (Some(source), _) => {
            let users = find_processes_using_dir(source);
            if !users.is_empty() {
                let (source, users) = (source.display(), describe_processes(&users));
                return Err(refuse(
                    format!("{source} is in use by {users}"),
                    "stop these processes, so that the copy is consistent",
                ));
            }
        }
        (None, Some(mount)) if has_user_files(mount) => {
            return Err(refuse(
                format!("the mount would hide the files in {}", mount.display()),
                "move them away, or set `copy_from` to copy them into the volume",
            ));
        }
        (None, _) => {}
    }
    if !options.thin {
        ensure_local_space(&spec.directory, options.size, &operation)?;
    }
    write_image(spec).map_err(|err| {
        let hint = "no image was created; correct the cause and start again";
        Failure::new(FailureKind::Failed, &operation, err.to_string(), hint)
    })
}

fn has_user_files(directory: &Path) -> bool {
    let mut entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.any(|entry| entry.file_name() != META_DIR && entry.file_name() != "lost+found")
}

fn write_image(spec: &VolumeSpec) -> io::Result<()> {
    let options = &spec.options;
    let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
    let mode = Mode::RUSR | Mode::WUSR;
    let image = File::from(rustix::fs::open(&spec.directory, flags, mode)?);
    image.set_len(options.size)?;
    if let Some(kind) = options.filesystem {
        filesystem::format(kind, &image)?;
        if let Some(source) = &options.copy_from {
            let device = LoopDevice::attach(&image, &spec.device)?;
            let copied = sys::run_in_disposable_thread(|| copy_files(kind, &device, source, spec));
            device.remove();
            copied?;
        }
    }
    // Space is reserved last, because formatting discards the whole image.
    if !options.thin {
        sys::fallocate(image.as_fd(), 0, 0, options.size)?;
    }
    image.sync_all()?;
    let path = spec.directory.join(IMAGE_FILE);
    linkat(&image, "", CWD, path, AtFlags::EMPTY_PATH)?;
    image.sync_all()?;
    File::open(&spec.directory)?.sync_all()
}

/// Copies `source` into the file system on `device`. The calling thread enters a new mount
/// namespace, so that the temporary mount is invisible and cannot outlive this process.
fn copy_files(
    kind: Filesystem,
    device: &LoopDevice,
    source: &Path,
    spec: &VolumeSpec,
) -> io::Result<()> {
    sys::enter_new_mount_namespace()?;
    let target = &spec.directory;
    filesystem::mount(kind, device, target, &[])?;
    let root = File::open(target)?;
    // A directory that used to be replicated has metadata, which must not be copied.
    let has_metadata = source.join(META_DIR).is_dir();
    if has_metadata {
        let hidden = source.join(META_DIR);
        rustix::mount::mount("none", hidden, "tmpfs", MountFlags::empty(), None)?;
    }
    let mut copy = filesystem::build_command("cp")?;
    // `--archive` alone ignores extended attributes that cannot be copied.
    copy.args(["--archive", "--preserve=xattr", "--"]);
    filesystem::run_command(copy.arg(source.join(".")).arg(target))?;
    if has_metadata {
        fs::remove_dir(target.join(META_DIR))?;
    }
    // Unlike the unmount, this reports write errors.
    sys::syncfs(root)?;
    Ok(rustix::mount::unmount(target, UnmountFlags::empty())?)
}

/// Durably extends the image to `size` bytes through the engine's mount, which replicates the
/// change. A larger image is left unchanged.
pub(super) fn extend(spec: &VolumeSpec, size: u64) -> io::Result<()> {
    let path = spec.directory.join(IMAGE_FILE);
    let image = File::options().write(true).open(path)?;
    let current = image.metadata()?.len();
    if size > current {
        if spec.options.thin {
            image.set_len(size)?;
        } else {
            sys::fallocate(image.as_fd(), 0, current, size - current)?;
        }
    }
    image.sync_all()
}

/// Like [`ensure_space`], for the file system of `directory`.
pub(super) fn ensure_local_space(
    directory: &Path,
    bytes: u64,
    operation: &str,
) -> Result<(), Failure> {
    let disk = rustix::fs::statvfs(directory)
        .map_err(|err| Failure::from_io(operation, &err.into(), ""))?;
    let location = format!("the file system of {}", directory.display());
    ensure_space(&location, disk.f_bavail * disk.f_frsize, bytes, operation)
}

/// Refuses `operation` unless `bytes` can be reserved at `location`, which has `free` bytes, while
/// leaving space for the replica's metadata.
pub fn ensure_space(location: &str, free: u64, bytes: u64, operation: &str) -> Result<(), Failure> {
    let needed = bytes.saturating_add(VOLUME_SPACE_MARGIN);
    if bytes == 0 || free >= needed {
        return Ok(());
    }
    let (needed, free) = (format_bytes(needed), format_bytes(free));
    Err(Failure::new(
        FailureKind::Refused,
        operation,
        format!("it needs {needed} of free space, but {location} has only {free}"),
        "free some space, or choose a smaller size",
    ))
}
