//! Reads the attributes and directory entries of an object for verification. The primary and the
//! secondary run the same code.

use crate::apply::{Exclude, META_DIR, list_xattr_names, read_directory};
use crate::id::ObjectId;
use crate::limits::{DIRECT_ALIGN, FETCH_BYTES, RESYNC_ROUND, VERIFY_NAMES, VERIFY_RESPONSE_BYTES};
use crate::objects::{Kind, Objects, OpenObject, credentials, mtime};
use crate::op::{Bytes, Entries, ObjectDetails, QueryResult};
use crate::os::inode_flags;
use crate::os::media::{align_buffer, is_transfer_error, read_uncached};
use crate::os::sys::{self, Sys};
use crate::resync::digest::{self, Chunk};
use rustix::fd::{AsFd, BorrowedFd};
use rustix::fs::AtFlags;
use rustix::io::Errno;
use std::ffi::{CStr, CString};
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;

/// Returns the truncated digest of a value.
fn compute_short_digest(value: &[u8]) -> [u8; 16] {
    digest::compute_block_digest(value)
}

/// A summary of the entries of a directory.
#[derive(Default)]
pub struct Listing {
    count: usize,
    /// True if an entry has no object ID, which means that it was created out of band.
    pub has_unknown: bool,
}

/// Returns the details of an object and a summary of its entries. Names that match `exclude` are
/// omitted. The caller holds the object's lock if it needs a consistent view.
pub fn read_object_details(
    objects: &Objects,
    id: ObjectId,
    exclude: &Exclude,
) -> Sys<(ObjectDetails, Listing)> {
    credentials::switch_to_root();
    let object = objects.open_for_reading(id)?;
    let mut stat = rustix::fs::statat(&*object, c"", AtFlags::EMPTY_PATH)?;
    if stat.st_nlink == 0 {
        return Err(Errno::STALE);
    }
    objects.times.apply_pending_mtime(id, &mut stat);
    let kind = Kind::from_mode(stat.st_mode);
    let mut xattrs = Vec::new();
    for name in list_xattr_names(object.as_fd())? {
        match compute_xattr_digest(object.as_fd(), &name) {
            // The attribute has just been removed.
            Err(Errno::NODATA) => {}
            digest => xattrs.push((Bytes::from(name.to_bytes().to_vec()), digest?)),
        }
    }
    xattrs.sort_unstable();
    let target = match kind {
        Kind::Symlink => Some(Bytes::from(
            rustix::fs::readlinkat(&*object, c"", Vec::new())?.into_bytes(),
        )),
        _ => None,
    };
    let (names, listing) = match kind {
        Kind::Directory => {
            let entries = read_sorted_entries(objects, &object, exclude)?;
            let listing = Listing {
                count: entries.len(),
                has_unknown: entries.iter().any(|(_, id)| id.0 == 0),
            };
            (Some(compute_entries_digest(&entries)), listing)
        }
        _ => (None, Listing::default()),
    };
    let detail = ObjectDetails {
        mode: stat.st_mode,
        uid: stat.st_uid,
        gid: stat.st_gid,
        size: (kind == Kind::File).then_some(stat.st_size as u64),
        mtime: mtime(&stat),
        rdev: if kind == Kind::Special {
            stat.st_rdev
        } else {
            0
        },
        target,
        xattrs,
        flags: if matches!(kind, Kind::File | Kind::Directory) {
            inode_flags::get_flags(&object)
        } else {
            None
        },
        names,
    };
    Ok((detail, listing))
}

fn compute_xattr_digest(fd: BorrowedFd<'_>, name: &CStr) -> Sys<[u8; 16]> {
    loop {
        let size = sys::get_xattr(fd, name, &mut [])?;
        let mut value = vec![0; size];
        match sys::get_xattr(fd, name, &mut value) {
            Ok(got) => return Ok(compute_short_digest(&value[..got])),
            // The attribute's value grew between querying its size and reading it.
            Err(Errno::RANGE) => {}
            Err(err) => return Err(err),
        }
    }
}

/// Returns the entries of a directory with their object IDs, sorted by name. An object that is not
/// in the table has ID 0.
pub fn read_sorted_entries(
    objects: &Objects,
    dir: &Arc<OpenObject>,
    exclude: &Exclude,
) -> Sys<Vec<(Bytes, ObjectId)>> {
    let mut names = Vec::new();
    for entry in read_directory(dir)? {
        if dir.id == ObjectId::ROOT && entry.name == META_DIR
            || exclude.is_entry_excluded(dir.as_fd(), &entry.name)
        {
            continue;
        }
        let path = CString::new(entry.name.as_bytes()).map_err(|_| Errno::INVAL)?;
        let id = find_entry_id(objects, dir.as_fd(), &path, entry.inode)?;
        names.push((Bytes::from(entry.name.as_bytes().to_vec()), id));
    }
    names.sort_unstable();
    Ok(names)
}

/// Returns the object ID of an entry, or 0 if it has none. The file handle is compared too, because
/// inode numbers are reused.
fn find_entry_id(objects: &Objects, dir: BorrowedFd<'_>, name: &CStr, inode: u64) -> Sys<ObjectId> {
    let Some(id) = objects.table.find_by_inode(inode) else {
        return Ok(ObjectId(0));
    };
    let is_same = match sys::name_to_handle(dir, name) {
        Ok(handle) => objects.table.with_entry(id, |entry| entry.handle == handle) == Some(true),
        Err(Errno::NOENT) => false,
        Err(err) => return Err(err),
    };
    Ok(if is_same { id } else { ObjectId(0) })
}

fn compute_entries_digest(entries: &[(Bytes, ObjectId)]) -> [u8; 16] {
    let mut hash = blake3::Hasher::new();
    for (name, id) in entries {
        hash.update(&(name.len() as u64).to_le_bytes())
            .update(name)
            .update(&id.0.to_le_bytes());
    }
    let mut short = [0; 16];
    short.copy_from_slice(&hash.finalize().as_bytes()[..16]);
    short
}

/// Returns `None` if the object of a call no longer exists, and records damage for a disk error.
pub(super) fn check_access<T>(objects: &Objects, result: Sys<T>) -> Sys<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        // An unreadable inode also gives `ESTALE`, but fails the listing of its directory.
        Err(Errno::STALE) if objects.table.is_damaged() => Err(Errno::IO),
        Err(Errno::STALE | Errno::NOENT) => Ok(None),
        Err(err) => {
            objects.record_if_damage("reading metadata", err);
            Err(err)
        }
    }
}

/// Opens an object for a query. An object of another kind counts as missing.
fn open_kind(objects: &Objects, id: ObjectId, kind: Kind) -> Sys<Arc<OpenObject>> {
    credentials::switch_to_root();
    let object = objects.open_for_reading(id)?;
    (object.kind == kind).then_some(object).ok_or(Errno::STALE)
}

/// Builds the secondary's response to a `Details` query. It covers as many objects as fit, and ends
/// before an unreadable one.
pub fn build_details_response(objects: &Objects, ids: &[ObjectId]) -> QueryResult {
    let (mut results, mut bytes, mut names) = (Vec::new(), 0, 0);
    let ids = &ids[..ids.len().min(RESYNC_ROUND)];
    objects.load_inodes(ids);
    for id in ids {
        // Lock the object. Modification times are cached and written to disk later, and during that
        // write the time is briefly neither in the cache nor on disk.
        let guard = objects.locks.lock_one(*id);
        let found = read_object_details(objects, *id, &Exclude::default());
        drop(guard);
        let found = match check_access(objects, found) {
            Ok(found) => found,
            Err(_) if results.is_empty() => return QueryResult::Unreadable,
            Err(_) => break,
        };
        bytes += found
            .as_ref()
            .map_or(1, |(detail, _)| estimate_encoded_size(detail));
        names += found.as_ref().map_or(0, |(_, listing)| listing.count);
        results.push(found.map(|(detail, _)| detail));
        if bytes >= VERIFY_RESPONSE_BYTES || names >= VERIFY_NAMES {
            break;
        }
    }
    QueryResult::Details(results)
}

fn estimate_encoded_size(detail: &ObjectDetails) -> usize {
    let xattrs: usize = detail.xattrs.iter().map(|(name, _)| name.len() + 24).sum();
    128 + xattrs + detail.target.as_ref().map_or(0, |target| target.len())
}

/// Builds the secondary's response to an `Entries` query, which lists a directory.
pub fn build_entries_response(objects: &Objects, dir: ObjectId, after: &[u8]) -> QueryResult {
    check_access(objects, list_entries_after(objects, dir, after))
        .map_or(QueryResult::Unreadable, QueryResult::Entries)
}

fn list_entries_after(objects: &Objects, dir: ObjectId, after: &[u8]) -> Sys<Entries> {
    let object = open_kind(objects, dir, Kind::Directory)?;
    let all = read_sorted_entries(objects, &object, &Exclude::default())?;
    let rest = all
        .into_iter()
        .skip_while(|(name, _)| !after.is_empty() && name[..] <= *after);
    let mut part = Entries::default();
    let mut bytes = 0;
    for (name, id) in rest {
        if bytes >= VERIFY_RESPONSE_BYTES {
            part.more = true;
            break;
        }
        bytes += name.len() + 16;
        part.entries.push((name, id));
    }
    Ok(part)
}

/// Builds the secondary's response to a `Data` query, which skips a hole.
pub fn build_data_response(objects: &Objects, id: ObjectId, from: u64) -> QueryResult {
    let file = open_kind(objects, id, Kind::File);
    check_access(
        objects,
        file.and_then(|file| sys::find_next_data(&*file, from)),
    )
    .map_or(QueryResult::Unreadable, |data| {
        QueryResult::Data(data.flatten())
    })
}

/// Builds the secondary's response to a `Read` query.
pub fn build_read_response(objects: &Objects, (id, offset, length): Chunk) -> QueryResult {
    // Only a cached descriptor retains a writeback error for the next flush.
    let opened = open_kind(objects, id, Kind::File).and_then(|_| objects.get_or_open(id));
    let file = match check_access(objects, opened) {
        Ok(Some(file)) => file,
        Ok(None) => return QueryResult::Read(None),
        Err(_) => return QueryResult::Unreadable,
    };
    let ticket = file.flush_errors.take_ticket_for_earlier_writes();
    let result = read_from_disk(&file, offset, (length as usize).min(FETCH_BYTES));
    objects.poll_writeback_error(&file);
    match result {
        Ok(content) if !file.flush_errors.has_failed_since(ticket) => {
            return QueryResult::Read(Some(content));
        }
        Err(err) if is_transfer_error(err) => objects.disk_errors.record_read_error(id, offset),
        _ => {}
    }
    QueryResult::Unreadable
}

/// Returns the size of `file`, and its data from `offset`, which need not be aligned.
fn read_from_disk(file: &OpenObject, offset: u64, length: usize) -> Sys<(u64, Bytes)> {
    let size = rustix::fs::fstat(file)?.st_size as u64;
    let skipped = offset as usize % DIRECT_ALIGN;
    let mut memory = Vec::new();
    let buffer = align_buffer(&mut memory, skipped + length);
    let end = read_uncached(file.as_fd(), offset - skipped as u64, buffer)?.min(skipped + length);
    Ok((size, Bytes::from(&buffer[skipped.min(end)..end])))
}

/// Returns the names of the attributes that differ between the local and the remote copy of an
/// object. Directory entries are not compared.
pub fn list_differing_attributes(local: &ObjectDetails, remote: &ObjectDetails) -> Vec<String> {
    let mut attributes = Vec::new();
    let mut note = |differs: bool, label: &str| {
        if differs {
            attributes.push(label.to_owned());
        }
    };
    note(
        local.mode & libc::S_IFMT != remote.mode & libc::S_IFMT,
        "type",
    );
    note(local.mode & 0o7777 != remote.mode & 0o7777, "mode");
    note((local.uid, local.gid) != (remote.uid, remote.gid), "owner");
    note(local.size != remote.size, "size");
    note(local.mtime != remote.mtime, "mtime");
    note(local.rdev != remote.rdev, "device");
    note(local.target != remote.target, "target");
    // A file system without inode flags does not count as a difference.
    note(
        local.flags.is_some() && remote.flags.is_some() && local.flags != remote.flags,
        "flags",
    );
    let both = local.xattrs.iter().chain(&remote.xattrs);
    let mut names: Vec<_> = both.map(|(name, _)| name).collect();
    names.sort_unstable();
    names.dedup();
    for name in names {
        let value = |detail: &ObjectDetails| {
            detail
                .xattrs
                .iter()
                .find(|(other, _)| other == name)
                .map(|(_, value)| *value)
        };
        if value(local) != value(remote) {
            attributes.push(format!("xattr {}", String::from_utf8_lossy(name)));
        }
    }
    attributes
}
