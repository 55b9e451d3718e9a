//! Directory listing.

use super::META_DIR;
use super::replicated_dir::ReplicatedDir;
use crate::id::ObjectId;
use crate::limits::DIRECTORY_BUFFER;
use crate::objects::RESTORE_DIR;
use crate::objects::trees::ensure_listable;
use crate::objects::{DirEntry, OpenObject, ReaddirCursor};
use crate::os::sys::{self, Sys, to_cstring};
use rustc_hash::{FxHashMap, FxHashSet};
use rustix::fd::{AsFd, BorrowedFd};
use rustix::fs::{RawDir, Stat};
use rustix::io::Errno;
use std::collections::VecDeque;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStringExt;

/// Appends one buffer of directory entries, starting at the descriptor's current position.
fn read_entry_chunk(fd: BorrowedFd<'_>, entries: &mut Vec<DirEntry>) -> Sys<()> {
    let mut buffer = Vec::with_capacity(DIRECTORY_BUFFER);
    let mut raw = RawDir::new(fd, buffer.spare_capacity_mut());
    while let Some(entry) = raw.next() {
        let entry = entry?;
        entries.push(DirEntry {
            name: OsString::from_vec(entry.file_name().to_bytes().to_vec()),
            inode: entry.ino(),
            next_offset: entry.next_entry_cookie(),
        });
        if raw.is_buffer_empty() {
            break;
        }
    }
    Ok(())
}

/// Reads the first chunk of a directory.
///
/// This works around an ext4 quirk. If the first read on a descriptor was at the end of the
/// directory, a read at offset 0 also returns nothing until the descriptor has been read at another
/// offset. Every directory contains `.`, so an empty result identifies this case.
fn read_first_chunk(fd: BorrowedFd<'_>, entries: &mut Vec<DirEntry>) -> Sys<()> {
    sys::seek_data_or_hole(fd, 0, libc::SEEK_SET)?;
    read_entry_chunk(fd, entries)?;
    if entries.is_empty() {
        sys::seek_data_or_hole(fd, 1, libc::SEEK_SET)?;
        read_entry_chunk(fd, &mut Vec::new())?;
        sys::seek_data_or_hole(fd, 0, libc::SEEK_SET)?;
        read_entry_chunk(fd, entries)?;
    }
    Ok(())
}

/// Returns all entries of a directory except `.` and `..`. Takes the directory's position lock.
pub fn read_directory(open_dir: &OpenObject) -> Sys<Vec<DirEntry>> {
    ensure_listable(open_dir)?;
    let mut cursor = open_dir.position.lock();
    cursor.clear();
    let mut entries = Vec::new();
    read_first_chunk(open_dir.as_fd(), &mut entries)?;
    loop {
        let before = entries.len();
        read_entry_chunk(open_dir.as_fd(), &mut entries)?;
        if entries.len() == before {
            break;
        }
    }
    cursor.invalidate_position();
    entries.retain(|entry| entry.name != "." && entry.name != "..");
    Ok(entries)
}

/// Reads the chunk of entries that follows `offset`. Seeks first if necessary, because other
/// readers share the descriptor.
fn read_next_chunk(
    open_dir: &OpenObject,
    cursor: &mut ReaddirCursor,
    offset: u64,
) -> Sys<VecDeque<DirEntry>> {
    let mut entries = Vec::new();
    let read = if offset == 0 {
        read_first_chunk(open_dir.as_fd(), &mut entries)
    } else {
        if cursor.position() != Some(offset) {
            cursor.invalidate_position();
            sys::seek_data_or_hole(open_dir.as_fd(), offset as i64, libc::SEEK_SET)?;
        }
        read_entry_chunk(open_dir.as_fd(), &mut entries)
    };
    match entries.last() {
        Some(last) if read.is_ok() => cursor.set_position(last.next_offset),
        _ => cursor.invalidate_position(),
    }
    read.map(|()| entries.into())
}

impl ReplicatedDir {
    /// Fails if one of `ids`, which the caller has treated as removed, is merely unreadable.
    ///
    /// The kernel reports both as `ESTALE` for a file handle. Only an access by name tells them
    /// apart, so this lists the parents of the objects that are still in the table.
    pub fn confirm_removals(&self, mut ids: Vec<ObjectId>) -> Result<(), (ObjectId, Errno)> {
        let (objects, mut visited) = (&self.objects, FxHashSet::default());
        while !ids.is_empty() {
            let mut by_parent = FxHashMap::<_, FxHashMap<_, _>>::default();
            for id in std::mem::take(&mut ids) {
                if visited.insert(id)
                    && let Some(entry) = objects.table.get(id)
                    && !entry.local
                    && matches!(objects.open_for_metadata(id), Err(Errno::STALE))
                {
                    let children = by_parent.entry(entry.parent).or_default();
                    children.insert(entry.inode, (id, entry.handle));
                }
            }
            for (parent, children) in by_parent {
                let opened = objects.open_for_reading(parent);
                let (entries, dir) = match opened.and_then(|dir| Ok((read_directory(&dir)?, dir))) {
                    Err(Errno::STALE | Errno::NOENT) => {
                        ids.push(parent);
                        continue;
                    }
                    other => other.map_err(|err| (parent, err))?,
                };
                for entry in entries {
                    let Some((id, handle)) = children.get(&entry.inode) else {
                        continue;
                    };
                    let name = to_cstring(&entry.name);
                    match name.and_then(|name| sys::name_to_handle(dir.as_fd(), &name)) {
                        Ok(found) if found == *handle => return Err((*id, Errno::IO)),
                        Ok(_) | Err(Errno::NOENT) => {}
                        Err(err) => return Err((*id, err)),
                    }
                }
            }
        }
        Ok(())
    }

    /// Passes the directory entries after `offset` to `add`, until it returns true to indicate a
    /// full reply buffer. Its arguments are the next offset, the object ID, the attributes (only if
    /// `plus` is set), the mode and the name.
    pub fn readdir(
        &self,
        dir: ObjectId,
        offset: u64,
        plus: bool,
        mut add: impl FnMut(u64, ObjectId, Option<&Stat>, u32, &OsStr) -> bool,
    ) -> Sys<()> {
        let open_dir = self.objects.get_or_open(dir)?;
        let mut cursor = open_dir.position.lock();
        let mut pending = cursor.take_buffered(offset);
        let mut next_offset = offset;
        loop {
            let mut chunk = match pending.take() {
                Some(rest) => rest,
                None => read_next_chunk(&open_dir, &mut cursor, next_offset)?,
            };
            if chunk.is_empty() {
                return Ok(());
            }
            while let Some(entry) = chunk.front() {
                if !self.add_readdir_entry(dir, &open_dir, entry, plus, &mut add)? {
                    cursor.buffer_entries(next_offset, chunk);
                    return Ok(());
                }
                next_offset = entry.next_offset;
                chunk.pop_front();
            }
        }
    }

    fn add_readdir_entry(
        &self,
        dir: ObjectId,
        open_dir: &OpenObject,
        entry: &DirEntry,
        plus: bool,
        add: &mut impl FnMut(u64, ObjectId, Option<&Stat>, u32, &OsStr) -> bool,
    ) -> Sys<bool> {
        let directory = libc::S_IFDIR;
        if entry.name == "." {
            return Ok(!add(entry.next_offset, dir, None, directory, &entry.name));
        }
        if entry.name == ".." {
            let parent = self
                .objects
                .table
                .with_entry(dir, |entry| entry.parent)
                .unwrap_or(ObjectId::ROOT);
            return Ok(!add(
                entry.next_offset,
                parent,
                None,
                directory,
                &entry.name,
            ));
        }
        // The work area of restores is replicated and can be looked up, but is not listed.
        if dir == ObjectId::ROOT && (entry.name == META_DIR || entry.name == RESTORE_DIR) {
            return Ok(true);
        }
        match self.resolve_entry_id_and_stat(dir, open_dir, &entry.name, &to_cstring(&entry.name)?)
        {
            Ok((id, stat)) => Ok(!add(
                entry.next_offset,
                id,
                plus.then_some(&stat),
                stat.st_mode,
                &entry.name,
            )),
            // Skip entries that were removed concurrently, and mount points.
            Err(Errno::NOENT | Errno::STALE | Errno::XDEV) => Ok(true),
            Err(err) => Err(err),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::apply::Exclude;
    use crate::objects::Objects;
    use std::collections::BTreeSet;

    /// Reads up to `max_entries` names from `offset`. Returns them with the offset at which to
    /// continue.
    fn read_names(volume: &ReplicatedDir, offset: u64, max_entries: usize) -> (Vec<OsString>, u64) {
        let (mut names, mut next_offset) = (Vec::new(), offset);
        let add = |next, _, _: Option<&Stat>, _, name: &OsStr| {
            if names.len() == max_entries {
                return true;
            }
            names.push(name.to_owned());
            next_offset = next;
            false
        };
        volume.readdir(ObjectId::ROOT, offset, false, add).unwrap();
        (names, next_offset)
    }

    fn open_replicated_dir(path: &std::path::Path) -> ReplicatedDir {
        testbed::require_root();
        use rustix::fs::{Mode, OFlags};
        let root =
            rustix::fs::open(path, OFlags::RDONLY | OFlags::DIRECTORY, Mode::empty()).unwrap();
        ReplicatedDir::new(Objects::new(root).unwrap(), Exclude::default())
    }

    #[test]
    fn directory_can_be_rewound_after_first_read_was_at_its_end() {
        let temp = tempfile::tempdir().unwrap();
        std::fs::write(temp.path().join("file"), "").unwrap();
        let volume = open_replicated_dir(temp.path());
        let (names, end) = read_names(&volume, 0, usize::MAX);
        assert_eq!(names.len(), 3);
        volume.objects.close_cached_descriptor(ObjectId::ROOT);
        assert_eq!(read_names(&volume, end, usize::MAX).0.len(), 0);
        assert_eq!(read_names(&volume, 0, usize::MAX).0.len(), 3);
        volume.objects.close_cached_descriptor(ObjectId::ROOT);
        assert_eq!(read_names(&volume, end, usize::MAX).0.len(), 0);
        assert_eq!(
            read_directory(&volume.objects.get_or_open(ObjectId::ROOT).unwrap())
                .unwrap()
                .len(),
            1
        );
    }

    #[test]
    fn readers_sharing_descriptor_see_each_entry_once() {
        let temp = tempfile::tempdir().unwrap();
        for n in 0..1000 {
            std::fs::write(temp.path().join(format!("file-{n}")), "").unwrap();
        }
        let volume = open_replicated_dir(temp.path());
        for other_limit in [7, 100, usize::MAX] {
            let (mut seen, mut offset) = (Vec::new(), 0);
            loop {
                let (names, next_offset) = read_names(&volume, offset, 10);
                if names.is_empty() {
                    break;
                }
                seen.extend(names);
                offset = next_offset;
                // Interleave another reader that starts at offset 0 with a smaller or larger
                // buffer.
                read_names(&volume, 0, other_limit);
            }
            assert_eq!(seen.len(), 1002);
            assert_eq!(seen.iter().collect::<BTreeSet<_>>().len(), 1002);
        }
    }

    #[test]
    fn damage_on_ext4_is_not_a_removal() {
        let temp = tempfile::tempdir().unwrap();
        let run = |script: &str| {
            let mut shell = std::process::Command::new("sh");
            shell.args(["-ec", script]).current_dir(temp.path());
            let output = shell.output().unwrap();
            assert!(output.status.success(), "{output:?}");
        };
        let open = |path: &str| std::fs::File::open(temp.path().join(path)).unwrap();
        let open_tree = || {
            let objects = Objects::open(open("mnt").into(), open(".")).unwrap();
            ReplicatedDir::new(objects, Exclude::default())
        };
        sys::run_in_private_mount_namespace(|| {
            run("mkdir mnt; mkfs.ext4 -q -b 4096 -e continue -O metadata_csum image 16M");
            run("mount -o loop image mnt; touch mnt/removed mnt/damaged mnt/lost+found/file");
            let tree = open_tree();
            let [removed, damaged] = ["removed", "damaged"]
                .map(|name| tree.lookup(ObjectId::ROOT, OsStr::new(name)).unwrap().0);
            tree.objects.table.commit(damaged).unwrap();
            drop(tree);
            // A copy is mounted next, because a child of another test may keep this mount busy.
            run("rm mnt/removed; fsfreeze -f mnt; cp image copy || :; fsfreeze -u mnt");
            run("debugfs -w -R 'set_inode_field damaged checksum 1' copy");
            run("debugfs -w -R 'zap_block -f lost+found -o 2000 -l 8 -p 1 0' copy");
            run("mount -o loop copy mnt");
            let tree = open_tree();
            assert_eq!(tree.confirm_removals(vec![removed]), Ok(()));
            assert_eq!(tree.confirm_removals(vec![damaged]).unwrap_err().0, damaged);
            assert!(crate::objects::trees::list_names(open("mnt/lost+found")).is_err());
        });
    }
}
