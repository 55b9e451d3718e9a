//! The mount table of the calling thread, and the stack of mounts on a directory.

use crate::fuse::{BLOCK_FS_TYPE, MARKER_SOURCE};
use crate::os::resolved_dir::{ResolvedDir, build_moved_error};
use crate::os::sys::fd_path;
use fsrepl_types::report::{Failure, FailureKind};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use rustix::mount::UnmountFlags;
use std::ffi::OsString;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

/// The file system type of an engine's mount in the mount table.
pub const FUSE_FS_TYPE: &str = "fuse.understudy";
/// The file system type of an overlay in the mount table.
pub const OVERLAY_FS_TYPE: &str = "overlay";

/// One line of `mountinfo`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mount {
    /// The mount ID.
    pub id: u64,
    /// The ID of the parent mount.
    pub parent: u64,
    /// The file system's device number, as `major:minor`.
    pub device: String,
    /// The directory within the file system that is the root of this mount.
    pub root: PathBuf,
    /// The mount point.
    pub mount_point: PathBuf,
    /// True if the per-mount options contain `ro`.
    pub read_only: bool,
    /// The per-mount options, as `MOUNT_ATTR_*` flags.
    pub attributes: u64,
    /// True if the superblock's options contain `ro`, which affects every mount of the file system.
    pub superblock_read_only: bool,
    /// The file system type, including the subtype (`fuse.understudy`). It is [`FUSE_FS_TYPE`]
    /// for every mount of an engine, with or without a block device.
    pub fs_type: String,
    /// The device or name from which the file system was mounted.
    pub source: PathBuf,
    /// The layers of an overlay. It is empty for other file systems.
    pub layers: OverlayLayers,
}

impl Mount {
    /// Returns true for the mount below a replica that exists only so that `findmnt` lists it.
    pub fn is_marker(&self) -> bool {
        self.fs_type == FUSE_FS_TYPE && self.source == Path::new(MARKER_SOURCE)
    }
}

/// The directories of an overlay, as they were specified when it was mounted. They may be relative.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OverlayLayers {
    /// The directory that receives all changes, or `None` for a read-only overlay.
    pub upper: Option<PathBuf>,
    pub lower: Vec<PathBuf>,
}

impl OverlayLayers {
    fn parse(options: &[u8]) -> OverlayLayers {
        let mut layers = OverlayLayers::default();
        for option in options.split(|&byte| byte == b',') {
            if let Some(path) = option.strip_prefix(b"upperdir=") {
                layers.upper = Some(unescape_path(path));
            } else if let Some(path) = option.strip_prefix(b"lowerdir+=") {
                layers.lower.push(unescape_path(path));
            } else if let Some(list) = option.strip_prefix(b"lowerdir=") {
                let paths = list.split(|&byte| byte == b':');
                layers
                    .lower
                    .extend(paths.filter(|path| !path.is_empty()).map(unescape_path));
            }
        }
        layers
    }
}

/// Returns the mounts in the calling thread's namespace. `/proc/self` would show the main thread's
/// instead.
///
/// # Errors
/// Fails if `/proc` cannot be read.
pub fn list_mounts() -> io::Result<Vec<Mount>> {
    read_mountinfo(Path::new("/proc/thread-self/mountinfo"))
}

/// Detects changes of the calling thread's mount table without reading it.
#[derive(Debug)]
pub struct MountTableWatch {
    table: std::fs::File,
}

impl MountTableWatch {
    /// Starts watching.
    ///
    /// # Errors
    /// Fails if `/proc` cannot be read.
    pub fn open() -> io::Result<MountTableWatch> {
        std::fs::File::open("/proc/thread-self/mountinfo").map(|table| MountTableWatch { table })
    }

    /// Returns true if the table has changed since it was opened or since the previous call, or if
    /// that cannot be determined. Never blocks.
    pub fn has_changed(&self) -> bool {
        let no_wait = Timespec {
            tv_sec: 0,
            tv_nsec: 0,
        };
        let mut fds = [PollFd::new(&self.table, PollFlags::PRI)];
        poll(&mut fds, Some(&no_wait)) != Ok(0)
    }

    /// Blocks until the table has changed since it was opened or since the previous call.
    pub fn wait_for_change(&self) -> io::Result<()> {
        let mut fds = [PollFd::new(&self.table, PollFlags::PRI)];
        rustix::io::retry_on_intr(|| poll(&mut fds, None))?;
        Ok(())
    }
}

/// Parses a `mountinfo` file.
pub fn read_mountinfo(file: &Path) -> io::Result<Vec<Mount>> {
    let text = std::fs::read(file)?;
    Ok(text
        .split(|&byte| byte == b'\n')
        .filter_map(parse_line)
        .collect())
}

/// Like [`list_mounts`], with the error converted for the operator.
pub fn list_mounts_or_fail() -> Result<Vec<Mount>, Failure> {
    list_mounts().map_err(|error| {
        Failure::new(
            FailureKind::Failed,
            "cannot read the mount table",
            error.to_string(),
            "mount /proc",
        )
    })
}

pub(super) fn parse_line(line: &[u8]) -> Option<Mount> {
    let mut fields = line.split(|&byte| byte == b' ');
    let id = parse_number(fields.next()?)?;
    let parent = parse_number(fields.next()?)?;
    let device = String::from_utf8_lossy(fields.next()?).into_owned();
    let root = unescape_path(fields.next()?);
    let mount_point = unescape_path(fields.next()?);
    let attributes = parse_attributes(fields.next()?);
    let read_only = attributes & libc::MOUNT_ATTR_RDONLY != 0;
    // The optional propagation fields end with a single dash, which is followed by the type.
    fields.by_ref().find(|field| *field == b"-")?;
    let fs_type = match &*String::from_utf8_lossy(fields.next()?) {
        BLOCK_FS_TYPE => FUSE_FS_TYPE.to_owned(),
        other => other.to_owned(),
    };
    let source = unescape_path(fields.next().unwrap_or_default());
    // The superblock's options start with `ro` or `rw`.
    let options = fields.next().unwrap_or_default();
    let superblock_read_only = options == b"ro" || options.starts_with(b"ro,");
    let layers = match fs_type.as_str() {
        OVERLAY_FS_TYPE => OverlayLayers::parse(options),
        _ => OverlayLayers::default(),
    };
    Some(Mount {
        id,
        parent,
        device,
        root,
        mount_point,
        read_only,
        attributes,
        superblock_read_only,
        fs_type,
        source,
        layers,
    })
}

fn parse_attributes(options: &[u8]) -> u64 {
    // The kernel shows no option for strict access times.
    let (mut flags, mut atime) = (0, libc::MOUNT_ATTR_STRICTATIME);
    for option in options.split(|&byte| byte == b',') {
        match option {
            b"ro" => flags |= libc::MOUNT_ATTR_RDONLY,
            b"nosuid" => flags |= libc::MOUNT_ATTR_NOSUID,
            b"nodev" => flags |= libc::MOUNT_ATTR_NODEV,
            b"noexec" => flags |= libc::MOUNT_ATTR_NOEXEC,
            b"nodiratime" => flags |= libc::MOUNT_ATTR_NODIRATIME,
            b"noatime" => atime = libc::MOUNT_ATTR_NOATIME,
            b"relatime" => atime = libc::MOUNT_ATTR_RELATIME,
            _ => {}
        }
    }
    flags | atime
}

fn parse_number(field: &[u8]) -> Option<u64> {
    std::str::from_utf8(field).ok()?.parse().ok()
}

/// Decodes the kernel's `\ooo` escapes for spaces, newlines and backslashes.
pub fn unescape_path(field: &[u8]) -> PathBuf {
    let mut bytes = Vec::with_capacity(field.len());
    let mut rest = field;
    while let Some((&byte, tail)) = rest.split_first() {
        match (byte, tail.get(..3).and_then(parse_octal)) {
            (b'\\', Some(value)) => {
                bytes.push(value);
                rest = &tail[3..];
            }
            _ => {
                bytes.push(byte);
                rest = tail;
            }
        }
    }
    PathBuf::from(OsString::from_vec(bytes))
}

fn parse_octal(digits: &[u8]) -> Option<u8> {
    digits.iter().try_fold(0u8, |value, digit| match digit {
        b'0'..=b'7' => value.checked_mul(8)?.checked_add(digit - b'0'),
        _ => None,
    })
}

/// Returns the ID of the mount to which `path` resolves. No attributes are requested from the file
/// system, so this works even if a FUSE daemon hangs or has died.
pub fn mount_id_of(path: &Path) -> io::Result<u64> {
    let found = statx(CWD, path, AtFlags::STATX_DONT_SYNC, StatxFlags::MNT_ID)?;
    match StatxFlags::from_bits_retain(found.stx_mask).contains(StatxFlags::MNT_ID) {
        true => Ok(found.stx_mnt_id),
        false => Err(io::Error::new(
            io::ErrorKind::Unsupported,
            "the kernel does not report mount IDs, because it is older than Linux 5.8",
        )),
    }
}

/// Returns the mounts stacked directly on `dir`, lowest first. The search starts at the parent
/// directory's mount, so shadowed mounts elsewhere in the table are ignored and a dead mount on
/// `dir` is never accessed.
pub fn mounts_stacked_on<'a>(mounts: &'a [Mount], dir: &Path) -> io::Result<Vec<&'a Mount>> {
    let Some(parent) = dir.parent() else {
        return Ok(Vec::new());
    };
    let mut parent_id = mount_id_of(parent)?;
    let mut stack: Vec<&Mount> = Vec::new();
    while let Some(next) = mounts
        .iter()
        .find(|m| m.parent == parent_id && m.mount_point == dir && m.id != parent_id)
    {
        parent_id = next.id;
        stack.push(next);
    }
    Ok(stack)
}

/// Like [`mounts_stacked_on`], but fails if `mounts` lists them under another path. A directory
/// whose parent is briefly renamed would otherwise appear to have lost its mounts.
pub fn find_mount_stack<'a>(mounts: &'a [Mount], dir: &ResolvedDir) -> io::Result<Vec<&'a Mount>> {
    let stack = mounts_stacked_on(mounts, dir.path())?;
    if stack.is_empty() && dir.is_mount_point()? {
        return Err(build_moved_error());
    }
    Ok(stack)
}

/// Returns the topmost mount that contains `path`, judging by the mount table alone. Symbolic links
/// are not followed, and a relative path is in no mount.
pub fn find_containing_mount<'a>(mounts: &'a [Mount], path: &Path) -> Option<&'a Mount> {
    let mut candidates: Vec<&Mount> = mounts
        .iter()
        .filter(|mount| path.starts_with(&mount.mount_point))
        .collect();
    // Like a path lookup, take the first mount on the way, which hides its siblings further down.
    candidates.sort_by_key(|mount| mount.mount_point.as_os_str().len());
    let find_child = |parent: &&Mount| {
        candidates
            .iter()
            .copied()
            .find(|child| child.parent == parent.id && child.id != parent.id)
    };
    let root = candidates.iter().copied().find(|mount| {
        candidates
            .iter()
            .all(|other| other.id != mount.parent || other.id == mount.id)
    });
    std::iter::successors(root, find_child)
        .take(candidates.len())
        .last()
}

/// Lazily unmounts exactly the mount `id` from `dir`. Succeeds if it is no longer on top.
///
/// Unmounting by path could race with another process and remove the mount below, which may be the
/// data disk itself.
pub fn lazy_unmount_if_topmost(dir: &ResolvedDir, id: u64) -> io::Result<()> {
    match open_mount_if_topmost(dir, id)? {
        Some(top) => Ok(rustix::mount::unmount(fd_path(&top), UnmountFlags::DETACH)?),
        None => Ok(()),
    }
}

/// Opens the root of mount `id`. Returns `None` if it is not the topmost mount on `dir`.
pub fn open_mount_if_topmost(dir: &ResolvedDir, id: u64) -> io::Result<Option<OwnedFd>> {
    let top = dir.open_for_mount()?;
    Ok((mount_id_of_fd(&top)? == id).then_some(top))
}

/// Like [`mount_id_of`], for an open file.
pub fn mount_id_of_fd(file: &OwnedFd) -> io::Result<u64> {
    mount_id_of(&fd_path(file))
}

/// Returns the device to which `dir` resolves, and the path within that file system.
pub fn resolve_device_and_path(mounts: &[Mount], dir: &Path) -> io::Result<(String, PathBuf)> {
    if let Some(top) = mounts_stacked_on(mounts, dir)?.last() {
        return Ok((top.device.clone(), top.root.clone()));
    }
    resolve_below_mounts(mounts, dir)
}

/// Like [`resolve_device_and_path`], but ignores the mounts on `dir` itself.
fn resolve_below_mounts(mounts: &[Mount], dir: &Path) -> io::Result<(String, PathBuf)> {
    let containing_id = mount_id_of(dir.parent().unwrap_or(dir))?;
    let found = mounts
        .iter()
        .find(|mount| mount.id == containing_id)
        .and_then(|mount| Some((mount.device.clone(), path_in_fs(mount, dir)?)));
    found.ok_or_else(|| io::ErrorKind::NotFound.into())
}

/// Returns true if `path` leads into `dir`, or into a directory that a mount on `dir` hides, even
/// through a bind mount. Both paths must be canonical.
pub fn leads_into(path: &Path, dir: &Path) -> io::Result<bool> {
    let mounts = list_mounts()?;
    let (device, inner) = resolve_device_and_path(&mounts, path)?;
    let layers = mounts_stacked_on(&mounts, dir)?.into_iter();
    Ok(layers
        .map(|mount| (mount.device.clone(), mount.root.clone()))
        .chain([resolve_below_mounts(&mounts, dir)?])
        .any(|(other, root)| other == device && inner.starts_with(root)))
}

/// Returns true if `top` is a bind mount of the same `dir` that `lower` shows.
pub fn is_bind_mount_onto_itself(top: &Mount, lower: &Mount, dir: &Path) -> bool {
    top.device == lower.device && path_in_fs(lower, dir).is_some_and(|root| root == top.root)
}

/// Returns the mount below `mount` if `mount` is a cover: a read-only bind mount of `dir`
/// over itself.
pub fn find_covered_mount<'a>(mounts: &'a [Mount], mount: &Mount, dir: &Path) -> Option<&'a Mount> {
    let lower = mounts.iter().find(|lower| lower.id == mount.parent)?;
    (mount.read_only && mount.mount_point == dir && is_bind_mount_onto_itself(mount, lower, dir))
        .then_some(lower)
}

/// Returns the first mount below `top` that is not a cover, or `None` if `top` is no cover.
pub fn find_mount_below_covers<'a>(mounts: &'a [Mount], top: &'a Mount) -> Option<&'a Mount> {
    std::iter::successors(Some(top), |mount| {
        find_covered_mount(mounts, mount, &top.mount_point)
    })
    .take(mounts.len())
    .skip(1)
    .last()
}

/// Returns the number of covers at the top of `stack`, the mounts on `dir`.
pub fn count_covers(mounts: &[Mount], stack: &[&Mount], dir: &Path) -> usize {
    stack
        .iter()
        .rev()
        .map_while(|mount| find_covered_mount(mounts, mount, dir))
        .count()
}

/// Returns the device of the engine's file system on `dir`, or `None` if that is not the top mount.
pub fn fuse_device_mounted_on(dir: &Path) -> Option<String> {
    let mounts = list_mounts().ok()?;
    mounts_stacked_on(&mounts, &canonicalize_mount_point(dir).ok()?)
        .ok()?
        .last()
        .filter(|top| top.fs_type == FUSE_FS_TYPE)
        .map(|top| top.device.clone())
}

/// Returns the path of `dir` within the file system of `mount`, which is the `root` that a bind
/// mount of it would have.
pub fn path_in_fs(mount: &Mount, dir: &Path) -> Option<PathBuf> {
    let below = dir.strip_prefix(&mount.mount_point).ok()?;
    Some(if below.as_os_str().is_empty() {
        mount.root.clone()
    } else {
        mount.root.join(below)
    })
}

/// Canonicalises `dir` for a comparison with the mount table. See [`ResolvedDir::resolve`].
pub fn canonicalize_mount_point(dir: &Path) -> io::Result<PathBuf> {
    ResolvedDir::resolve(dir).map(|dir| dir.path().to_owned())
}

/// Returns true if `path` is `dir` or below it.
pub fn is_within(path: &[u8], dir: &Path) -> bool {
    let dir = dir.as_os_str().as_bytes();
    match path.strip_prefix(dir) {
        Some(rest) => rest.is_empty() || rest[0] == b'/' || dir == b"/",
        None => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_optional_fields_and_escapes() {
        let mount = parse_line(
            b"36 35 98:0 /mnt1 /a\\040b\\134 ro,noatime shared:1 master:2 - fuse.understudy src rw",
        )
        .unwrap();
        assert_eq!((mount.id, mount.parent, mount.read_only), (36, 35, true));
        assert_eq!(mount.mount_point, Path::new("/a b\\"));
        assert_eq!(
            (mount.root.as_path(), mount.fs_type.as_str()),
            (Path::new("/mnt1"), "fuse.understudy")
        );
        let plain = parse_line(b"1 0 0:1 / / rw - tmpfs none rw").unwrap();
        assert!(!plain.read_only);
        assert_eq!(parse_line(b"1 0 0:1"), None);
    }

    #[test]
    fn prefix_match_respects_component_boundaries() {
        assert!(is_within(b"/a/b", Path::new("/a")));
        assert!(is_within(b"/a", Path::new("/a")));
        assert!(!is_within(b"/ab", Path::new("/a")));
        assert!(is_within(b"/x", Path::new("/")));
    }

    #[test]
    fn bind_mount_source_path_is_relative_to_file_system_root() {
        let mount = parse_line(b"1 0 0:1 /vol /mnt rw - ext4 none rw").unwrap();
        assert_eq!(
            path_in_fs(&mount, Path::new("/mnt/d")).unwrap(),
            Path::new("/vol/d")
        );
        assert_eq!(
            path_in_fs(&mount, Path::new("/mnt")).unwrap(),
            Path::new("/vol")
        );
        assert_eq!(path_in_fs(&mount, Path::new("/other")), None);
    }
}
