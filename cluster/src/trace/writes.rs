//! Reports the files that are created, renamed, or closed after writing. A write itself causes no
//! event, and no descriptor of a traced file system stays open.

use super::{open_group, wait_for_events};
use fsrepl::engine::mount::mountinfo::{Mount, MountTableWatch, list_mounts};
use fsrepl::os::sys::{Handle, open_by_handle};
use nix::sys::fanotify::{Fanotify, MarkFlags, MaskFlags};
use rustix::fs::{Mode, OFlags, fstat, fstatvfs, open};
use rustix::io::Errno;
use std::ffi::{CStr, OsStr};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::{ffi::OsStrExt, fs::MetadataExt};
use std::path::{Path, PathBuf};
use std::{fs, io};

const LOCAL_TYPES: [&str; 7] = ["btrfs", "ext3", "ext4", "f2fs", "tmpfs", "xfs", "zfs"];

/// Returns false if `path` leads through a mount that may block, such as that of an engine or a
/// volume, or that keeps no data.
pub fn is_local(mounts: &[Mount], path: &Path) -> bool {
    let is_root = |mount: &&Mount| mount.mount_point.parent().is_none();
    let root_device = mounts.iter().rfind(is_root).map(|root| &root.device);
    let is_plain = |mount: &Mount| {
        let may_be_volume = mount.device.starts_with("7:") && Some(&mount.device) != root_device;
        LOCAL_TYPES.contains(&&*mount.fs_type) && !may_be_volume || is_root(&mount)
    };
    let mut others = mounts.iter().filter(|mount| !is_plain(mount));
    !path.starts_with("/run") && !others.any(|mount| path.starts_with(&mount.mount_point))
}

fn open_directory(path: &Path) -> Result<OwnedFd, Errno> {
    open(path, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())
}

pub struct WriteTrace {
    group: Fanotify,
    changes: MountTableWatch,
    mounts: Vec<Mount>,
    /// The traced mount points, with the IDs of their file systems.
    traced: Vec<(u64, PathBuf)>,
    /// The last reason why events are missing.
    pub gap: Option<String>,
}

impl WriteTrace {
    pub fn open() -> io::Result<WriteTrace> {
        Ok(WriteTrace {
            group: open_group(libc::FAN_REPORT_DFID_NAME)?,
            changes: MountTableWatch::open()?,
            mounts: Vec::new(),
            traced: Vec::new(),
            gap: None,
        })
    }

    fn mark_file_systems(&mut self) -> io::Result<()> {
        let flags = MarkFlags::FAN_MARK_ADD | MarkFlags::FAN_MARK_FILESYSTEM;
        let mask = MaskFlags::FAN_CREATE | MaskFlags::FAN_CLOSE_WRITE | MaskFlags::FAN_MOVED_TO;
        let mark = |path: &Path| -> io::Result<u64> {
            let dir = open_directory(path)?;
            self.group.mark(flags, mask, &dir, None::<&Path>)?;
            Ok(fstatvfs(&dir)?.f_fsid)
        };
        (self.mounts, self.traced) = (list_mounts()?, Vec::new());
        let writable = self.mounts.iter().filter(|mount| !mount.read_only);
        let paths = writable.map(|mount| &mount.mount_point);
        for path in paths.filter(|path| is_local(&self.mounts, path) && path.is_dir()) {
            match mark(path) {
                Ok(id) => self.traced.push((id, path.clone())),
                Err(err) => self.gap = Some(format!("cannot trace {}: {err}", path.display())),
            }
        }
        Ok(())
    }

    /// Waits briefly for events, and returns the files of the PIDs that `select` accepts.
    pub fn read<T>(
        &mut self,
        mut select: impl FnMut(u32) -> Option<T>,
    ) -> io::Result<Vec<(T, PathBuf)>> {
        let is_ready = !self.mounts.is_empty() && wait_for_events(&self.group)?;
        if self.mounts.is_empty() || self.changes.has_changed() {
            self.mark_file_systems()?;
        }
        let (mut buffer, mut selected) = ([0_u8; 16 * 1024], Vec::new());
        let length = is_ready.then(|| rustix::io::read(&self.group, &mut buffer[..]));
        let mut rest = &buffer[..length.transpose()?.unwrap_or(0)];
        while let Some((pid, record)) = split_event(&mut rest) {
            if record.is_empty() {
                self.gap = Some("the kernel has dropped events".into());
            } else if pid != 0 {
                selected.extend(select(pid).map(|writer| (writer, record)));
            }
        }
        let resolve = |(writer, record)| Some((writer, self.resolve(record)?));
        Ok(selected.into_iter().filter_map(resolve).collect())
    }

    /// Returns the path of a `fanotify_event_info_fid` in this mount namespace, if it has one.
    fn resolve(&self, record: &[u8]) -> Option<PathBuf> {
        let id = u64::from(read_word(record, 1)?) | (u64::from(read_word(record, 2)?) << 32);
        let end = 20 + read_word(record, 3)? as usize;
        let handle = Handle::from_parts(read_word(record, 4)?.cast_signed(), record.get(20..end)?)?;
        let name = CStr::from_bytes_until_nul(&record[end..]).ok()?;
        let mut mounts = self.traced.iter().filter(|mount| mount.0 == id);
        mounts.find_map(|(_, mount)| {
            let mount = open_directory(mount).ok()?;
            let dir = open_by_handle(mount.as_fd(), &handle, libc::O_PATH).ok()?;
            let parent = fs::read_link(format!("/proc/self/fd/{}", dir.as_raw_fd())).ok()?;
            let path = parent.join(OsStr::from_bytes(name.to_bytes()));
            // The directory may be deleted, covered, or outside a bind mount.
            let found = is_local(&self.mounts, &path).then(|| parent.symlink_metadata())?;
            let (found, expected) = (found.ok()?, fstat(&dir).ok()?);
            ((found.dev(), found.ino()) == (expected.st_dev, expected.st_ino)).then_some(path)
        })
    }
}

fn read_word(bytes: &[u8], index: usize) -> Option<u32> {
    Some(u32::from_ne_bytes(*bytes.get(4 * index..)?.first_chunk()?))
}

/// Removes the first event, and returns its PID and what follows its `fanotify_event_metadata`.
/// The PID is 0 for a process outside this PID namespace.
fn split_event<'a>(events: &mut &'a [u8]) -> Option<(u32, &'a [u8])> {
    let length = read_word(events, 0)? as usize;
    let event = events.split_off(..length)?;
    Some((read_word(event, 5)?, event.get(24..)?))
}
