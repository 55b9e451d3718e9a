//! Creates and extends the image of a volume.
//!
//! A new image has no name until it is complete and durable, and linking it fails if the name
//! exists. An existing image is therefore never formatted, and a crash leaves no partial one.

use super::filesystem;
use super::loop_device::LoopDevice;
use super::protocol::VolumeSpec;
use crate::engine::mount::holders::{describe_processes, find_processes_using_dir};
use crate::engine::mount::mountinfo;
use crate::engine::mount::private::PrivateTree;
use crate::identity::META_DIR;
use crate::limits::VOLUME_SPACE_MARGIN;
use crate::objects::Kind;
use crate::os::free_space::count_free_bytes;
use crate::os::resolved_dir::{is_trusted, open_configured_dir};
use crate::os::sys;
use crate::os::sys::open_entry;
use crate::preserve::conflict_copy::{LOST_FOUND, has_files_in_lost_and_found};
use crate::preserve::copy::{Choice, TreeCopier, copy_attributes, open_directory};
use fsrepl_types::report::{Failure, FailureKind, format_bytes};
use fsrepl_types::volume::{Filesystem, IMAGE_FILE};
use rustix::fd::AsFd;
use rustix::fs::{AtFlags, Mode, OFlags, XattrFlags, fsetxattr, linkat};
use rustix::io::Errno;
use rustix::mount::UnmountFlags;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::Path;

/// The extended attribute that records the image's size, in decimal, after each change of it.
const SIZE_ATTRIBUTE: &str = "user.understudy.size";
/// A file system with fewer free bytes after a failed copy is considered too small.
const FULL_VOLUME_BYTES: u64 = 4 << 20;

/// Opens the image in `directory`. Fails if another user could have written it, because the file
/// system in it could contain a setuid program.
pub(super) fn open(directory: impl AsFd, flags: OFlags) -> io::Result<File> {
    let entry = File::from(open_entry(directory, IMAGE_FILE)?);
    if !entry.metadata()?.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    if !is_trusted(&entry)? {
        return Err(io::Error::other(
            "a user other than root can modify the image",
        ));
    }
    Ok(sys::reopen(entry.as_fd(), flags.bits().cast_signed())?.into())
}

/// Opens the image through the engine's mount.
pub(super) fn open_mounted(spec: &VolumeSpec, flags: OFlags) -> io::Result<File> {
    open(spec.resolve_directory()?.open_for_mount()?, flags)
}

/// Fails if `image` was truncated while no engine was running. Serving it would truncate the peer's
/// copy too.
pub(super) fn ensure_not_truncated(image: &File) -> io::Result<()> {
    let size = image.metadata()?.len();
    let mut value = [0_u8; 20];
    let length = match rustix::fs::fgetxattr(image, SIZE_ATTRIBUTE, &mut value) {
        Err(err) if sys::is_media_error(&err.into()) => return Err(err.into()),
        other => other.ok(),
    };
    let recorded =
        length.and_then(|length| str::from_utf8(&value[..length]).ok()?.parse::<u64>().ok());
    match recorded.filter(|recorded| size < *recorded) {
        Some(recorded) => Err(io::Error::other(format!(
            "it was truncated from {recorded} to {size} bytes"
        ))),
        None => Ok(()),
    }
}

/// Flushes `image` and then records its size, so that the record never exceeds the durable size.
fn flush_and_record_size(image: &File) -> io::Result<()> {
    image.sync_all()?;
    let size = image.metadata()?.len().to_string();
    // Without extended attributes, a truncation merely goes undetected.
    let _ = fsetxattr(image, SIZE_ATTRIBUTE, size.as_bytes(), XattrFlags::empty());
    Ok(())
}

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
            // The source of a renamed volume holds the data from before it was first copied.
            if let Some(orphan) = &spec.orphaned_image {
                return Err(refuse(
                    format!(
                        "{} belongs to no volume, and may be newer than `copy_from`",
                        orphan.display()
                    ),
                    "if the volume was renamed, set `directory` to the directory of that image; \
                     otherwise move the image away",
                ));
            }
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

/// Returns true if `directory` contains anything but the metadata of a replica or file system.
/// A damaged directory may contain anything.
pub fn has_user_files(directory: &Path) -> bool {
    let is_metadata =
        |entry: fs::DirEntry| entry.file_name() == META_DIR || entry.file_name() == "lost+found";
    match fs::read_dir(directory) {
        Ok(mut entries) => !entries.all(|entry| entry.is_ok_and(is_metadata)),
        Err(err) => sys::is_media_error(&err),
    }
}

/// Returns those of `nosuid`, `nodev` and `noexec` that apply to `path` or, if it does not exist,
/// to its nearest ancestor. A volume that takes over the files needs them as `mount_options`.
pub fn list_mount_restrictions(path: &Path) -> Vec<String> {
    let mounts = mountinfo::list_mounts().unwrap_or_default();
    let id = path
        .ancestors()
        .find_map(|path| mountinfo::mount_id_of(path).ok());
    // The covers of a stopped replica are always `noexec`.
    let attributes = mounts
        .iter()
        .find(|mount| Some(mount.id) == id)
        .map_or(0, |top| {
            mountinfo::find_mount_below_covers(&mounts, top)
                .unwrap_or(top)
                .attributes
        });
    [
        (libc::MOUNT_ATTR_NOSUID, "nosuid"),
        (libc::MOUNT_ATTR_NODEV, "nodev"),
        (libc::MOUNT_ATTR_NOEXEC, "noexec"),
    ]
    .into_iter()
    .filter(|(flag, _)| attributes & flag != 0)
    .map(|(_, option)| option.to_owned())
    .collect()
}

fn write_image(spec: &VolumeSpec) -> io::Result<()> {
    let options = &spec.options;
    let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
    let mode = Mode::RUSR | Mode::WUSR;
    let tree = PrivateTree::open(&spec.resolve_directory()?)
        .map_err(|err| io::Error::other(err.reason))?;
    let image = File::from(rustix::fs::openat(&tree, ".", flags, mode)?);
    image.set_len(options.size)?;
    if let Some(kind) = options.filesystem {
        filesystem::format(kind, &image, true)?;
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
    flush_and_record_size(&image)?;
    linkat(&image, "", &tree, IMAGE_FILE, AtFlags::EMPTY_PATH)?;
    image.sync_all()?;
    Ok(rustix::fs::fsync(&tree)?)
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
    let source_dir = open_configured_dir(source)
        .map_err(|err| io::Error::other(format!("{}: {err}", source.display())))?;
    let target = spec.resolve_directory()?;
    filesystem::mount(kind, device, &target, &[])?;
    let root = target.open()?;
    device.ensure_holds(&root)?;
    let copied = TreeCopier::new(root.as_fd(), ())?.copy_entries(source_dir.as_fd(), |_, entry| {
        // A directory that used to be replicated has metadata, which must not be copied.
        if entry.path == Path::new(META_DIR) && entry.kind() == Kind::Directory {
            Choice::Skip
        } else {
            Choice::Copy
        }
    });
    if let Err(err) = copied {
        let (usage, source) = (rustix::fs::fstatvfs(&root)?, source.display());
        let is_full = count_free_bytes(&usage) < FULL_VOLUME_BYTES || usage.f_favail == 0;
        return Err(io::Error::other(if is_full && err.errno == Errno::NOSPC {
            format!("its `size` is too small for the files in {source}")
        } else {
            format!("failed to copy {source}: {err}")
        }));
    }
    copy_attributes(&source_dir, &root)?;
    // The application's own tools, such as pg_basebackup, must be able to read the whole tree.
    // A `lost+found` with files comes from the source, and keeps its owner.
    if kind == Filesystem::Ext4 && !has_files_in_lost_and_found(&root) {
        let owner = root.metadata()?;
        fchown(
            open_directory(&root, LOST_FOUND)?,
            Some(owner.uid()),
            Some(owner.gid()),
        )?;
    }
    // Unlike the unmount, this reports write errors.
    crate::io::flush_file_system(root)?;
    Ok(target.unmount(UnmountFlags::empty())?)
}

/// Durably extends the image to `size` bytes through the engine's mount, which replicates the
/// change. A larger image is left unchanged.
pub(super) fn extend(spec: &VolumeSpec, size: u64) -> io::Result<()> {
    let image = open_mounted(spec, OFlags::WRONLY)?;
    let found = image.metadata()?;
    // An image that used to be thin has holes, which are reserved too.
    let has_holes = found.blocks() * 512 < found.len();
    let start = if has_holes { 0 } else { found.len() };
    if spec.options.thin {
        image.set_len(size.max(found.len()))?;
    } else if size > start {
        sys::fallocate(image.as_fd(), 0, start, size - start)?;
    }
    flush_and_record_size(&image)
}

/// Returns the bytes that [`extend`] would allocate.
pub(super) fn measure_reservation(spec: &VolumeSpec, size: u64) -> io::Result<u64> {
    if spec.options.thin {
        return Ok(0);
    }
    let allocated = open_mounted(spec, OFlags::PATH)?.metadata()?.blocks() * 512;
    Ok(size.saturating_sub(allocated))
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
    ensure_space(&location, count_free_bytes(&disk), bytes, operation)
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
