//! Records the volume to which each loop device belongs, so that it is still recognised after its
//! engine and its device node are gone.
//!
//! The kernel does not show this: once the engine's mount is detached, the backing file of every
//! volume is `/image`. A record is never deleted. It is valid only for the attachment that it
//! describes, and the next one with the same device number overwrites it.

use super::mountinfo;
use crate::engine::options::DirectoryOptions;
use crate::os::block_device::{read_backing_file, sysfs_path};
use crate::os::resolved_dir::canonicalize_or_original;
use fsrepl_types::volume::IMAGE_FILE;
use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// The directory with one record per device. No module name begins with a dot.
pub(crate) const RECORDS: &str = "/dev/understudy/.attachments";

/// The volume to which a device is attached.
struct Record {
    /// False if another node that shares `/dev` has attached the device.
    is_local: bool,
    /// The directory that contains the image.
    directory: PathBuf,
    mount_point: Option<PathBuf>,
}

/// Records that `device` (`major:minor`) has been attached to the image in `directory`, which must
/// be a canonical path.
pub(crate) fn record(device: &str, directory: &Path, mount_point: Option<&Path>) -> io::Result<()> {
    fs::create_dir_all(RECORDS)?;
    let header = format!("{} {}\n", read_namespace()?, read_sequence_number(device));
    let mount_point = mount_point
        .map(canonicalize_or_original)
        .unwrap_or_default();
    let paths = [directory, &mount_point].map(|path| path.as_os_str().as_bytes());
    let content = [header.into_bytes(), paths.join(&0)].concat();
    fs::write(Path::new(RECORDS).join(device), content)
}

/// Identifies this node. Nodes that share `/dev` have different mount namespaces.
fn read_namespace() -> io::Result<String> {
    fs::read_link("/proc/thread-self/ns/mnt").map(|link| link.display().to_string())
}

/// Every attachment has a new sequence number. It is empty before Linux 5.15.
fn read_sequence_number(device: &str) -> String {
    let text = fs::read_to_string(sysfs_path(device).join("diskseq")).unwrap_or_default();
    text.trim().to_owned()
}

/// Returns the record of `device` if it describes the current attachment, whichever node wrote it.
fn read_record(device: &str) -> Option<Record> {
    read_backing_file(device).filter(|file| file.ends_with(IMAGE_FILE))?;
    let content = fs::read(Path::new(RECORDS).join(device)).ok()?;
    let mut lines = content.splitn(2, |byte| *byte == b'\n');
    let (namespace, sequence) = std::str::from_utf8(lines.next()?).ok()?.split_once(' ')?;
    let mut paths = lines
        .next()?
        .split(|byte| *byte == 0)
        .map(|path| (!path.is_empty()).then(|| OsStr::from_bytes(path).into()));
    let record = Record {
        is_local: namespace == read_namespace().ok()?,
        directory: paths.next().flatten()?,
        mount_point: paths.next().flatten(),
    };
    (sequence == read_sequence_number(device)).then_some(record)
}

/// Returns true if `device` is a volume of another node that shares `/dev` with this one.
pub(super) fn belongs_to_another_node(device: &str) -> bool {
    read_record(device).is_some_and(|record| !record.is_local)
}

/// Returns the directory of the image to which `device` is attached, or `None` if it is no volume.
pub(super) fn find_image_directory(device: &str) -> Option<PathBuf> {
    let record = read_record(device).filter(|record| record.is_local)?;
    Some(record.directory)
}

/// Returns the configured mount point of the volume on `device`, even if it has been unmounted.
pub(super) fn find_mount_point(device: &str) -> Option<PathBuf> {
    let record = read_record(device).filter(|record| record.is_local)?;
    record.mount_point
}

/// Returns the numbers of the devices that are attached to the volume in `directory`, including
/// those of earlier engines. No request is sent to a file system.
pub fn list_devices(directory: &DirectoryOptions) -> Vec<String> {
    if directory.volume.is_none() {
        return Vec::new();
    }
    let path = Some(canonicalize_or_original(&directory.path));
    fs::read_dir(RECORDS)
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|entry| entry.file_name().into_string().ok())
        .filter(|device| find_image_directory(device) == path)
        .collect()
}

/// Returns true if `mount` shows the file system of an engine or of a volume.
pub(super) fn is_replica_mount(mount: &mountinfo::Mount) -> bool {
    mount.fs_type == mountinfo::FUSE_FS_TYPE || find_image_directory(&mount.device).is_some()
}

/// Returns the image directory of the volume that is the topmost mount on `mount_point`, if any.
pub fn find_mounted_volume(mount_point: &Path) -> Option<PathBuf> {
    let table = mountinfo::list_mounts().ok()?;
    let stack =
        mountinfo::mounts_stacked_on(&table, &canonicalize_or_original(mount_point)).ok()?;
    find_image_directory(&stack.last()?.device)
}

/// Returns the kernel's node of `device`, such as `/dev/loop1234`.
pub fn find_kernel_node(device: &str) -> Option<PathBuf> {
    Some(Path::new("/dev").join(fs::read_link(sysfs_path(device)).ok()?.file_name()?))
}
