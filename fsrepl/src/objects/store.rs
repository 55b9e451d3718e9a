//! The on-disk object table, a redb database.
//!
//! Its content can be rebuilt at the cost of a full comparison of both replicas. A corrupt database
//! is therefore renamed and replaced with an empty one. If the damage is found while it is in use,
//! the table continues in memory until it is cleared or opened again.
//!
//! Every write is durable when it returns. A write error forces the database to be reopened, which
//! would otherwise lose entries that are no longer in memory, or bring back discarded ones.

mod pages;

use super::{Entry, Kind, credentials};
use crate::id::ObjectId;
use crate::limits::{OBJECTS_CACHE, OBJECTS_PREALLOCATION};
use crate::os::reserve::{disable_copy_on_write, retry_with_reserve};
use crate::os::sys::{Handle, is_media_error};
use crate::panics::catch_panic;
use pages::PageFile;
use parking_lot::RwLock;
use redb::{
    Database, ReadableDatabase, ReadableTable, ReadableTableMetadata, Table, TableDefinition,
    WriteTransaction,
};
use rustix::fd::{AsFd, OwnedFd};
use rustix::fs::{AtFlags, FallocateFlags, Mode, OFlags, fallocate, openat, renameat, unlinkat};
use rustix::io::Errno;
use std::fs::File;
use std::io;
use std::ops::RangeInclusive;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64};
use uuid::Uuid;

const FILE: &str = "objects.redb";
const DAMAGED_FILE: &str = "objects.redb.damaged";
/// The version of the table layout and value encoding.
const SCHEMA: u64 = 1;

const OBJECTS: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("objects");
const INODES: TableDefinition<'_, u64, u64> = TableDefinition::new("inodes");
const META: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("meta");

/// The metadata that is stored together with the objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Meta {
    /// The highest object ID up to which all objects are in the object tables and on the disks of
    /// both nodes (the ID high-water mark).
    pub floor: ObjectId,
    /// The first ID that has not been assigned yet.
    pub next: ObjectId,
    /// The incarnation (run) of the primary that this table was last replicated from, or nil if
    /// none.
    pub incarnation: Uuid,
}

impl Default for Meta {
    fn default() -> Self {
        Meta {
            floor: ObjectId(0),
            next: ObjectId::FIRST,
            incarnation: Uuid::nil(),
        }
    }
}

/// The database. An error of kind `InvalidData` means that it is corrupt.
pub struct Store {
    dir: OwnedFd,
    root: Handle,
    /// The open database, or `None` if reopening it failed.
    open: RwLock<Option<OpenDatabase>>,
    is_damaged: AtomicBool,
    /// True once the damage is on disk, so that no later run uses the database.
    is_damage_recorded: AtomicBool,
}

struct OpenDatabase {
    database: Database,
    file: File,
    /// The file length, in bytes, at the time of the last preallocation.
    preallocated_at: AtomicU64,
}

impl OpenDatabase {
    /// Preallocates space beyond the end of the file, so that a few changes can still be written
    /// when the disk is full. No new objects can be created then anyway.
    fn preallocate(&self) {
        let Ok(length) = self.file.metadata().map(|metadata| metadata.len()) else {
            return;
        };
        if length == self.preallocated_at.load(Relaxed) {
            return;
        }
        match fallocate(
            &self.file,
            FallocateFlags::KEEP_SIZE,
            0,
            length + OBJECTS_PREALLOCATION,
        ) {
            Ok(()) | Err(Errno::OPNOTSUPP) => self.preallocated_at.store(length, Relaxed),
            Err(err) => tracing::debug!(%err, "failed to preallocate space for the object table"),
        }
    }
}

/// The changes of one transaction.
pub struct Batch<'a> {
    /// The objects to remove.
    pub removed: &'a [ObjectId],
    /// The objects to insert or replace.
    pub put: &'a [(ObjectId, Entry)],
    /// The new metadata.
    pub meta: Meta,
}

fn to_io_error(err: impl Into<redb::Error>) -> io::Error {
    match err.into() {
        redb::Error::Io(err) => err,
        err @ (redb::Error::Corrupted(_)
        | redb::Error::UpgradeRequired(_)
        | redb::Error::RepairAborted
        | redb::Error::TableDoesNotExist(_)
        | redb::Error::TableTypeMismatch { .. }
        | redb::Error::TableIsMultimap(_)
        | redb::Error::TypeDefinitionChanged { .. }) => {
            io::Error::new(io::ErrorKind::InvalidData, err.to_string())
        }
        err => io::Error::other(err.to_string()),
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        // Closing commits the allocator state, which can panic if the file is damaged.
        catch_panic(|| *self.open.get_mut() = None);
    }
}

impl Store {
    /// Opens or creates the database in `dir`, the metadata directory. `root` is the handle of the
    /// replicated directory. It is stored to detect a copy of the whole directory, in which the
    /// handles would be invalid.
    pub fn open(dir: impl AsFd, root: &Handle) -> io::Result<(Store, Meta)> {
        let dir = rustix::io::fcntl_dupfd_cloexec(dir, 0)?;
        let (open, meta) = retry_with_reserve(&dir, || open_or_recreate(&dir, root))?;
        Ok((
            Store {
                dir,
                root: root.clone(),
                open: RwLock::new(Some(open)),
                is_damaged: AtomicBool::new(false),
                is_damage_recorded: AtomicBool::new(false),
            },
            meta,
        ))
    }

    /// Returns true if the database was found to be corrupt or unreadable while it was in use.
    pub fn is_damaged(&self) -> bool {
        self.is_damaged.load(SeqCst)
    }

    /// Gives up the database because of `err`.
    pub fn mark_damaged(&self, err: &io::Error) {
        if self.is_damaged.swap(true, SeqCst) {
            return;
        }
        tracing::error!(
            %err,
            "the object table is damaged, so the next resync compares all files; check the disk"
        );
        // The error may end this run, and the next one must not fail in the same way.
        if let Err(err) = self.ensure_damage_is_recorded() {
            tracing::error!(
                %err,
                "failed to mark the object table as damaged, so files that are not in use are \
                 inaccessible until the disk accepts writes again"
            );
        }
    }

    /// If the database is damaged, durably records that it must be replaced.
    ///
    /// This must succeed before an existing object gets a new ID, and before a commit does.
    /// Otherwise a later run would trust the old IDs, under which no more changes are logged.
    pub fn ensure_damage_is_recorded(&self) -> io::Result<()> {
        if !self.is_damaged() || self.is_damage_recorded.load(SeqCst) {
            return Ok(());
        }
        credentials::switch_to_root();
        let flags = OFlags::WRONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        openat(&self.dir, FILE, flags, Mode::empty())
            .map_err(io::Error::from)
            .and_then(|file| PageFile::invalidate(&file.into()))
            // This is only the second choice, because it lets another engine take the lock.
            .or_else(|_| move_aside(&self.dir))?;
        self.is_damage_recorded.store(true, SeqCst);
        Ok(())
    }

    fn check_for_damage(&self, err: &io::Error) {
        if !self.is_damaged() && is_damage(&self.dir, err) {
            self.mark_damaged(err);
        }
    }

    /// Reopens the database, which rejects all reads and writes after an I/O error.
    pub fn reopen(&self) -> io::Result<Meta> {
        self.reopen_with(|dir, root| {
            catch_panic_as_corruption(|| open_database(dir, root, &Meta::default()))
        })
    }

    fn reopen_with(
        &self,
        open_file: impl Fn(&OwnedFd, &Handle) -> io::Result<(OpenDatabase, Meta)>,
    ) -> io::Result<Meta> {
        let mut open = self.open.write();
        catch_panic_as_corruption(|| {
            *open = None;
            Ok(())
        })?;
        let (reopened, meta) = retry_with_reserve(&self.dir, || open_file(&self.dir, &self.root))
            .inspect_err(|err| self.check_for_damage(err))?;
        *open = Some(reopened);
        Ok(meta)
    }

    fn with_read_transaction<T>(
        &self,
        read: impl FnOnce(&redb::ReadTransaction) -> Result<T, redb::Error>,
    ) -> io::Result<T> {
        let open = self.open.read();
        let open = open.as_ref().ok_or_else(|| {
            io::Error::other(
                "the object table (the map from IDs to files) could not be reopened after a write \
                 error; check the disk",
            )
        })?;
        catch_panic_as_corruption(|| {
            read(&open.database.begin_read().map_err(to_io_error)?).map_err(to_io_error)
        })
        .inspect_err(|err| self.check_for_damage(err))
    }

    /// Returns the object's entry, or `None` if it is missing.
    pub fn get(&self, id: ObjectId) -> io::Result<Option<Entry>> {
        self.with_read_transaction(|read| {
            let objects = read.open_table(OBJECTS)?;
            let value = objects.get(id.0)?;
            value.map(|value| decode_entry(value.value())).transpose()
        })
    }

    /// Returns the object that most recently had this inode number.
    pub fn find_by_inode(&self, inode: u64) -> io::Result<Option<ObjectId>> {
        self.with_read_transaction(|read| {
            Ok(read
                .open_table(INODES)?
                .get(inode)?
                .map(|id| ObjectId(id.value())))
        })
    }

    /// Returns the number of objects.
    pub fn len(&self) -> io::Result<u64> {
        self.with_read_transaction(|read| Ok(read.open_table(OBJECTS)?.len()?))
    }

    /// Returns the lowest stored ID that is at least `id`.
    pub fn first_id_from(&self, id: ObjectId) -> io::Result<Option<ObjectId>> {
        self.with_read_transaction(|read| {
            Ok(read
                .open_table(OBJECTS)?
                .range(id.0..)?
                .next()
                .transpose()?
                .map(|(id, _)| ObjectId(id.value())))
        })
    }

    /// Returns the ID and kind of every object in the range.
    pub fn list_objects_in_range(
        &self,
        range: RangeInclusive<u64>,
    ) -> io::Result<Vec<(ObjectId, Kind)>> {
        self.with_read_transaction(|read| {
            let mut found = Vec::new();
            for pair in read.open_table(OBJECTS)?.range(range)? {
                let (id, value) = pair?;
                found.push((ObjectId(id.value()), decode_entry(value.value())?.kind));
            }
            Ok(found)
        })
    }

    fn with_write_transaction<T>(
        &self,
        apply: impl FnOnce(&WriteTransaction) -> Result<T, redb::Error>,
    ) -> io::Result<T> {
        // The file may grow or be reopened, and this thread may have a user's credentials.
        credentials::switch_to_root();
        let open = self.open.read();
        let open = open.as_ref().ok_or_else(|| {
            io::Error::other(
                "the object table (the map from IDs to files) could not be reopened after a write \
                 error; check the disk",
            )
        })?;
        let outcome = catch_panic_as_corruption(|| {
            let mut write = open.database.begin_write().map_err(to_io_error)?;
            // Avoid a full scan of the database when it is opened after a crash.
            write.set_quick_repair(true);
            let outcome = apply(&write).map_err(to_io_error)?;
            write.commit().map_err(to_io_error)?;
            Ok(outcome)
        })
        .inspect_err(|err| self.check_for_damage(err))?;
        open.preallocate();
        Ok(outcome)
    }

    /// Writes a batch. Returns the old objects whose inode numbers are reused by objects in the
    /// batch. Those old objects were deleted, but their removal was never recorded.
    pub fn write_batch(&self, batch: &Batch<'_>) -> io::Result<Vec<ObjectId>> {
        self.with_write_transaction(|write| {
            let (mut objects, mut inodes) = (write.open_table(OBJECTS)?, write.open_table(INODES)?);
            for id in batch.removed {
                remove_object(&mut objects, &mut inodes, *id)?;
            }
            let mut replaced = Vec::new();
            for (id, entry) in batch.put {
                let before = objects
                    .insert(id.0, &*encode_entry(entry))?
                    .map(|value| decode_entry(value.value()))
                    .transpose()?;
                if let Some(before) = before.filter(|before| before.inode != entry.inode) {
                    unmap_inode(&mut inodes, before.inode, *id)?;
                }
                let other = inodes
                    .insert(entry.inode, id.0)?
                    .map(|other| ObjectId(other.value()));
                if let Some(other) = other.filter(|other| other != id) {
                    let inode_of = |entry: Entry| entry.inode;
                    let inode = objects
                        .get(other.0)?
                        .map(|value| decode_entry(value.value()))
                        .transpose()?
                        .map(inode_of);
                    if inode == Some(entry.inode) {
                        objects.remove(other.0)?;
                        replaced.push(other);
                    }
                }
            }
            write_meta(write, &batch.meta)?;
            Ok(replaced)
        })
    }

    /// Removes all objects above `floor`.
    pub fn remove_ids_above(&self, floor: ObjectId) -> io::Result<()> {
        let Some(first) = floor.0.checked_add(1) else {
            return Ok(());
        };
        self.with_write_transaction(|write| {
            let (mut objects, mut inodes) = (write.open_table(OBJECTS)?, write.open_table(INODES)?);
            let mut removed = Vec::new();
            objects.retain_in(first.., |id, value| {
                removed.push((ObjectId(id), decode_entry(value).map(|entry| entry.inode)));
                false
            })?;
            removed
                .into_iter()
                .try_for_each(|(id, inode)| unmap_inode(&mut inodes, inode?, id))
        })
    }

    /// Removes all objects, even on a full disk. If this fails, the database counts as damaged.
    pub fn clear(&self, meta: &Meta) -> io::Result<()> {
        let delete_rows = |write: &WriteTransaction| {
            write.delete_table(OBJECTS)?;
            write.delete_table(INODES)?;
            create_tables(write, meta)
        };
        if !self.is_damaged() {
            let Err(err) = self.with_write_transaction(delete_rows) else {
                return Ok(());
            };
            tracing::warn!(
                %err,
                "failed to empty the object table, so it is being replaced; check the disk"
            );
        }
        let replace = match self.is_damaged() {
            true => recreate,
            false => delete_and_recreate,
        };
        let replaced = self.reopen_with(|dir, root| replace(dir, root, meta));
        replaced.inspect_err(|err| self.mark_damaged(err))?;
        self.is_damaged.store(false, SeqCst);
        self.is_damage_recorded.store(false, SeqCst);
        Ok(())
    }
}

type ObjectRows<'a> = Table<'a, u64, &'static [u8]>;
type Inodes<'a> = Table<'a, u64, u64>;

fn remove_object(
    objects: &mut ObjectRows<'_>,
    inodes: &mut Inodes<'_>,
    id: ObjectId,
) -> Result<(), redb::Error> {
    let inode = objects
        .remove(id.0)?
        .map(|value| decode_entry(value.value()))
        .transpose()?
        .map(|entry| entry.inode);
    inode.map_or(Ok(()), |inode| unmap_inode(inodes, inode, id))
}

/// Removes the inode mapping, unless the inode number already belongs to a newer object.
fn unmap_inode(inodes: &mut Inodes<'_>, inode: u64, id: ObjectId) -> Result<(), redb::Error> {
    if inodes
        .get(inode)?
        .is_some_and(|mapped| mapped.value() == id.0)
    {
        inodes.remove(inode)?;
    }
    Ok(())
}

/// Runs `work` and converts a panic into an `InvalidData` error. redb can panic on an outdated
/// page, whose checksum is valid. Such a panic affects no state outside the database.
fn catch_panic_as_corruption<T>(work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    catch_panic(work).unwrap_or_else(|| {
        Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "the object table is corrupt",
        ))
    })
}

/// Returns true if `err` means that the database in `dir` is corrupt or unreadable. A failed write
/// gives the same error as a failed read, but leaves the last commit usable.
fn is_damage(dir: &OwnedFd, err: &io::Error) -> bool {
    let read_file = || {
        credentials::switch_to_root();
        let file = openat(dir, FILE, OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?;
        io::copy(&mut File::from(file), &mut io::sink())
    };
    err.kind() == io::ErrorKind::InvalidData
        || is_media_error(err) && read_file().is_err_and(|err| is_media_error(&err))
}

fn open_or_recreate(dir: &OwnedFd, root: &Handle) -> io::Result<(OpenDatabase, Meta)> {
    credentials::switch_to_root();
    // redb can panic on a damaged page in any call, including the first read and closing the file.
    match catch_panic_as_corruption(|| open_database(dir, root, &Meta::default())) {
        Err(err) if is_damage(dir, &err) => {
            tracing::warn!(
                %err,
                moved_to = DAMAGED_FILE,
                "the object table is unreadable and is \
                 being recreated; the next resync will compare all files"
            );
            recreate(dir, root, &Meta::default())
        }
        other => other,
    }
}

fn recreate(dir: &OwnedFd, root: &Handle, meta: &Meta) -> io::Result<(OpenDatabase, Meta)> {
    credentials::switch_to_root();
    move_aside(dir)?;
    open_database(dir, root, meta)
}

/// Unlike [`recreate`], this frees the space of the old database for the new one.
fn delete_and_recreate(
    dir: &OwnedFd,
    root: &Handle,
    meta: &Meta,
) -> io::Result<(OpenDatabase, Meta)> {
    match unlinkat(dir, FILE, AtFlags::empty()) {
        Ok(()) | Err(Errno::NOENT) => open_database(dir, root, meta),
        Err(err) => Err(err.into()),
    }
}

/// Durably renames the database, if it exists.
fn move_aside(dir: &OwnedFd) -> io::Result<()> {
    match renameat(dir, FILE, dir, DAMAGED_FILE) {
        Ok(()) | Err(Errno::NOENT) => Ok(rustix::fs::fsync(dir)?),
        Err(err) => Err(err.into()),
    }
}

/// Opens the database, or creates it with the metadata `initial`.
fn open_database(dir: &OwnedFd, root: &Handle, initial: &Meta) -> io::Result<(OpenDatabase, Meta)> {
    credentials::switch_to_root();
    let is_new = match rustix::fs::statat(dir, FILE, AtFlags::SYMLINK_NOFOLLOW) {
        Ok(stat) => stat.st_size == 0,
        Err(Errno::NOENT) => true,
        Err(err) => return Err(err.into()),
    };
    let flags = OFlags::RDWR | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let file = File::from(openat(dir, FILE, flags, Mode::RUSR | Mode::WUSR)?);
    disable_copy_on_write(&file);
    let file_clone = file.try_clone()?;
    let mut builder = Database::builder();
    builder.set_cache_size(OBJECTS_CACHE);
    let database = builder
        .create_with_backend(PageFile::open(file)?)
        .map_err(to_io_error)?;
    if is_new {
        let mut write = database.begin_write().map_err(to_io_error)?;
        write.set_quick_repair(true);
        create_tables(&write, initial).map_err(to_io_error)?;
        write_root_handle(&write, root).map_err(to_io_error)?;
        write.commit().map_err(to_io_error)?;
        rustix::fs::fsync(dir)?;
    }
    let meta = read_meta(&database, root)?;
    let open = OpenDatabase {
        database,
        file: file_clone,
        preallocated_at: AtomicU64::new(0),
    };
    open.preallocate();
    Ok((open, meta))
}

fn create_tables(write: &WriteTransaction, meta: &Meta) -> Result<(), redb::Error> {
    write.open_table(OBJECTS)?;
    write.open_table(INODES)?;
    write_meta(write, meta)
}

fn write_meta(write: &WriteTransaction, meta: &Meta) -> Result<(), redb::Error> {
    let mut table = write.open_table(META)?;
    for (key, value) in [
        ("schema", SCHEMA),
        ("floor", meta.floor.0),
        ("next", meta.next.0),
    ] {
        table.insert(key, &value.to_le_bytes()[..])?;
    }
    table.insert("incarnation", &meta.incarnation.as_bytes()[..])?;
    Ok(())
}

fn write_root_handle(write: &WriteTransaction, root: &Handle) -> Result<(), redb::Error> {
    write
        .open_table(META)?
        .insert("root", &*encode_handle(root))?;
    Ok(())
}

fn encode_handle(handle: &Handle) -> Vec<u8> {
    let (handle_type, bytes) = handle.parts();
    [&handle_type.to_le_bytes(), bytes].concat()
}

fn read_meta(database: &Database, root: &Handle) -> io::Result<Meta> {
    let damaged = |reason: &str| io::Error::new(io::ErrorKind::InvalidData, reason.to_owned());
    let read = database.begin_read().map_err(to_io_error)?;
    read.open_table(OBJECTS).map_err(to_io_error)?;
    read.open_table(INODES).map_err(to_io_error)?;
    let table = read.open_table(META).map_err(to_io_error)?;
    let get = |key: &str| {
        table
            .get(key)
            .map_err(to_io_error)?
            .map(|value| value.value().to_vec())
            .ok_or_else(|| damaged("the object table lacks a metadata field"))
    };
    let number = |key: &str| {
        Ok(u64::from_le_bytes(get(key)?.try_into().map_err(|_| {
            damaged("the object table has an invalid metadata field")
        })?)) as io::Result<u64>
    };
    if number("schema")? != SCHEMA {
        return Err(damaged(
            "the object table has an unsupported schema version",
        ));
    }
    if get("root")? != encode_handle(root) {
        return Err(damaged(
            "the object table was created for another directory",
        ));
    }
    let id = |key: &str| {
        ObjectId::try_from_raw(number(key)?)
            .ok_or_else(|| damaged("the object table contains an ID that is out of range"))
    };
    let incarnation = Uuid::from_slice(&get("incarnation")?)
        .map_err(|_| damaged("the object table has an invalid metadata field"))?;
    Ok(Meta {
        floor: id("floor")?,
        next: id("next")?.max(ObjectId::FIRST),
        incarnation,
    })
}

/// The size in bytes of the fields that precede the handle: kind, parent, inode and handle type.
const HEADER_LEN: usize = 1 + 8 + 8 + 4;

fn encode_entry(entry: &Entry) -> Vec<u8> {
    let (kind, handle) = entry.handle.parts();
    let mut value = Vec::with_capacity(HEADER_LEN + handle.len());
    value.push(match entry.kind {
        Kind::File => 1,
        Kind::Directory => 2,
        Kind::Symlink => 3,
        Kind::Special => 4,
    });
    value.extend(entry.parent.0.to_le_bytes());
    value.extend(entry.inode.to_le_bytes());
    value.extend(kind.to_le_bytes());
    value.extend(handle);
    value
}

fn decode_entry(value: &[u8]) -> Result<Entry, redb::Error> {
    parse_record(value).ok_or_else(|| redb::Error::Corrupted("invalid record".into()))
}

fn parse_record(value: &[u8]) -> Option<Entry> {
    let (kind, rest) = value.split_first()?;
    let (parent, rest) = rest.split_first_chunk::<8>()?;
    let (inode, rest) = rest.split_first_chunk::<8>()?;
    let (handle_type, handle) = rest.split_first_chunk::<4>()?;
    let kind = match kind {
        1 => Kind::File,
        2 => Kind::Directory,
        3 => Kind::Symlink,
        4 => Kind::Special,
        _ => return None,
    };
    let handle = Handle::from_parts(i32::from_le_bytes(*handle_type), handle)?;
    Some(Entry::from_stored(
        handle,
        u64::from_le_bytes(*inode),
        kind,
        ObjectId(u64::from_le_bytes(*parent)),
    ))
}
