//! The scope of a resync: which objects may differ on the secondary. The application's operations
//! query it with a few hash lookups, regardless of how much the resync has to do.
//!
//! An object is in one of three states:
//!
//! - *In sync*: the secondary has an identical copy, and every operation on it is replicated.
//! - *Partially dirty*: the secondary has the object, and only the dirty extents or attributes may
//!   differ. Data changes are replicated, because replaying them after a comparison gives the same
//!   bytes whether or not the comparison saw them.
//! - *Fully dirty*: until the resync has sent the object, only writes before its cursor (the offset
//!   that the resync has reached) are replicated.

use crate::activity_log::{Aspect, DirtySet, Level, RegionKey};
use crate::id::{IdSet, ObjectId};
use crate::objects::Kind;
use parking_lot::{Condvar, Mutex, MutexGuard, RwLock};
use rustc_hash::{FxHashMap, FxHashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Instant;

/// The work of one resync, determined when it starts.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The regions that may differ. Covers everything if either node's activity log is
    /// insufficient.
    pub dirty: DirtySet,
    /// Whether to compare content even if size and modification time are equal. Regions recorded in
    /// the activity log are always compared.
    pub hash: bool,
}

impl Plan {
    /// Returns a resync plan that compares all names and attributes, and the content of all files.
    pub fn compare_everything() -> Plan {
        Plan {
            dirty: DirtySet::everything(),
            hash: true,
        }
    }

    /// Returns a resync plan that compares the regions that either node has marked dirty since they
    /// were last in sync.
    pub fn from_dirty_regions(local: &DirtySet, peer: &DirtySet) -> Plan {
        Plan {
            dirty: local.union(peer),
            hash: true,
        }
    }
}

/// The objects whose dirty regions are of one kind: content, attributes or directory entries.
#[derive(Debug, Default)]
struct DirtyObjects {
    all: bool,
    objects: FxHashSet<u64>,
    /// The dirty groups of consecutive object IDs, by group size. Each entry holds the number of
    /// low ID bits that vary within a group, and the numbers of the dirty groups.
    spans: Vec<(u32, FxHashSet<u64>)>,
}

impl DirtyObjects {
    fn add(&mut self, key: RegionKey) {
        let (first, last) = key.object_id_range();
        match key.level() {
            Level::Extent | Level::Span | Level::LargeSpan | Level::HugeSpan | Level::Object => {
                self.objects.insert(first.0);
            }
            Level::All => self.all = true,
            Level::Group | Level::LargeGroup => {
                let bits = (last.0 - first.0 + 1).trailing_zeros();
                let index = self
                    .spans
                    .iter()
                    .position(|(span_bits, _)| *span_bits == bits)
                    .unwrap_or_else(|| {
                        self.spans.push((bits, FxHashSet::default()));
                        self.spans.len() - 1
                    });
                self.spans[index].1.insert(first.0 >> bits);
            }
        }
    }

    fn contains(&self, id: ObjectId) -> bool {
        self.all
            || self.objects.contains(&id.0)
            || self
                .spans
                .iter()
                .any(|(bits, spans)| spans.contains(&(id.0 >> bits)))
    }
}

/// The resync plan of one replication session, plus the objects that were later found to differ.
#[derive(Debug)]
pub struct Scope {
    /// The number that identifies the replication session to which this scope belongs.
    pub epoch: u32,
    /// True if everything is dirty at the start.
    pub everything: bool,
    id_high_water: ObjectId,
    entries: DirtyObjects,
    attrs: DirtyObjects,
    content: DirtyObjects,
    /// The dirty byte ranges of each partially dirty file.
    extents: FxHashMap<ObjectId, Vec<(u64, u64)>>,
    /// Objects outside the resync plan that turned out to be missing on the secondary or that may
    /// differ.
    extra: RwLock<IdSet>,
    any_extra: AtomicBool,
}

impl Scope {
    /// Creates the set of objects that may differ according to `plan`, for the replication session
    /// with number `epoch`.
    pub fn new(epoch: u32, plan: &Plan) -> Scope {
        let mut scope = Scope {
            epoch,
            everything: plan.dirty.is_everything(),
            id_high_water: plan.dirty.id_high_water,
            entries: DirtyObjects::default(),
            attrs: DirtyObjects::default(),
            content: DirtyObjects::default(),
            extents: plan.dirty.ranges_by_file(),
            extra: RwLock::default(),
            any_extra: AtomicBool::new(false),
        };
        for key in plan.dirty.keys() {
            match (key.aspect(), key.level()) {
                (Aspect::Content, level) if level < Level::Object => {}
                (Aspect::Content, _) => scope.content.add(key),
                (Aspect::Entries, _) => scope.entries.add(key),
                (Aspect::Attrs, _) => scope.attrs.add(key),
            }
        }
        scope
    }

    fn is_new_or_marked_dirty(&self, id: ObjectId) -> bool {
        id > self.id_high_water || self.was_marked_fully_dirty(id)
    }

    /// Returns true if the object was added with [`Scope::mark_fully_dirty`].
    pub fn was_marked_fully_dirty(&self, id: ObjectId) -> bool {
        self.any_extra.load(SeqCst) && self.extra.read().contains(id)
    }

    /// Treats the object as fully dirty from now on, even if the resync plan does not include it.
    pub fn mark_fully_dirty(&self, id: ObjectId) {
        self.extra.write().insert(id);
        self.any_extra.store(true, SeqCst);
    }

    /// Returns true if the entries of this directory may differ.
    pub fn has_dirty_entries(&self, dir: ObjectId) -> bool {
        self.is_new_or_marked_dirty(dir) || self.entries.contains(dir)
    }

    /// Returns true if any of the file's data may differ, or the secondary may not have the file.
    pub fn is_fully_dirty(&self, id: ObjectId) -> bool {
        self.is_new_or_marked_dirty(id) || self.content.contains(id)
    }

    /// Returns true if the content or attributes of this object may differ. A change to entries or
    /// content also changes the timestamps.
    pub fn has_dirty_content(&self, id: ObjectId, kind: Kind) -> bool {
        let by_kind = match kind {
            Kind::File => self.content.contains(id) || self.extents.contains_key(&id),
            Kind::Directory => self.entries.contains(id),
            Kind::Symlink | Kind::Special => false,
        };
        by_kind || self.is_new_or_marked_dirty(id) || self.attrs.contains(id)
    }

    /// Returns the dirty byte ranges (start and exclusive end) of a partially dirty file.
    pub fn dirty_ranges(&self, id: ObjectId) -> &[(u64, u64)] {
        self.extents.get(&id).map_or(&[], |extents| extents)
    }
}

/// The state that the application's operations share with a running resync.
#[derive(Default)]
pub struct ResyncState {
    pub(super) scope: RwLock<Option<Arc<Scope>>>,
    /// Held while a directory is moved to another parent and while the resync lists a directory, so
    /// the holder sees stable directory locations. Taken before object locks.
    moves: Mutex<()>,
    /// Unnamed files that are being linked and have a copy in the staging directory of the current
    /// session's secondary. No other lock is taken while this one is held.
    pub staged: Mutex<FxHashSet<ObjectId>>,
    /// See [`ResyncState::pause_links`]. This is a leaf lock.
    links_paused_until: Mutex<Option<Instant>>,
    ended: Condvar,
}

impl ResyncState {
    /// Installs or replaces the scope of a resync (the set of objects that may differ). Until the
    /// first call in a replication session, everything is considered dirty.
    pub fn set_resync_scope(&self, scope: Scope) -> Arc<Scope> {
        let scope = Arc::new(scope);
        *self.scope.write() = Some(scope.clone());
        scope
    }

    /// Removes the scope when the resync ends.
    pub fn clear_scope(&self) {
        *self.scope.write() = None;
        *self.links_paused_until.lock() = None;
        self.ended.notify_all();
    }

    /// Makes new links and renames wait until `deadline` or the end of the resync.
    ///
    /// They can add work, and a resync ends only after a round trip without any. A busy mail spool
    /// would otherwise never get in sync.
    pub fn pause_links(&self, deadline: Instant) {
        *self.links_paused_until.lock() = Some(deadline);
    }

    /// Waits as [`ResyncState::pause_links`] has requested. The caller holds no lock.
    pub fn wait_while_links_are_paused(&self) {
        let mut paused_until = self.links_paused_until.lock();
        if let Some(deadline) = *paused_until {
            self.ended.wait_until(&mut paused_until, deadline);
        }
    }

    /// Calls `query` with the resync scope of replication session `epoch`. Returns `None` if that
    /// session has no scope.
    pub(super) fn with_scope<T>(&self, epoch: u32, query: impl FnOnce(&Scope) -> T) -> Option<T> {
        self.scope
            .read()
            .as_ref()
            .filter(|scope| scope.epoch == epoch)
            .map(|scope| query(scope))
    }

    /// Prevents directories from being moved until the guard is dropped.
    pub fn lock_directory_moves(&self) -> MutexGuard<'_, ()> {
        self.moves.lock()
    }
}

/// The resync's position in each partly sent file. Only writes before the cursor are replicated;
/// the resync reads the rest later.
#[derive(Default)]
pub struct Cursors {
    any: AtomicBool,
    files: Mutex<FxHashMap<u64, FileCursor>>,
    /// The files about which everything that the resync has learned is obsolete.
    restarts: Mutex<FxHashSet<ObjectId>>,
}

/// The resync's position in one file.
#[derive(Clone, Copy, Debug, Default)]
pub struct FileCursor {
    /// All data before this offset has been sent.
    pub offset: u64,
    /// True if the file's size or holes have changed, which invalidates the checksums that the
    /// secondary has sent for the rest of the file.
    pub layout_changed: bool,
}

impl Cursors {
    /// Records that all data before `offset` has been sent. `None` removes the cursor when the file
    /// is complete.
    pub fn set(&self, id: ObjectId, offset: Option<u64>) {
        let mut files = self.files.lock();
        match offset {
            Some(offset) => files.entry(id.0).or_default().offset = offset,
            None => drop(files.remove(&id.0)),
        }
        self.any.store(!files.is_empty(), SeqCst);
    }

    /// Removes the cursor of a file, and invalidates any transfer of it that has begun.
    pub fn request_restart(&self, id: ObjectId) {
        self.set(id, None);
        self.restarts.lock().insert(id);
    }

    /// Returns true if [`Cursors::request_restart`] has been called since the file's
    /// transfer began.
    pub fn is_restart_requested(&self, id: ObjectId) -> bool {
        self.restarts.lock().contains(&id)
    }

    /// Records that a transfer of the file begins, and returns true if it is a requested restart.
    pub fn take_restart_request(&self, id: ObjectId) -> bool {
        self.restarts.lock().remove(&id)
    }

    /// Removes all cursors and requests.
    pub fn clear(&self) {
        self.restarts.lock().clear();
        let mut files = self.files.lock();
        files.clear();
        self.any.store(false, SeqCst);
    }

    /// Returns the file's cursor, or `None` if the resync is not working on the file.
    pub fn get(&self, id: ObjectId) -> Option<FileCursor> {
        if !self.any.load(SeqCst) {
            return None;
        }
        self.files.lock().get(&id.0).copied()
    }

    /// Returns how many bytes of a write lie before the resync cursor and must be replicated, or
    /// `None` if none do.
    pub fn count_bytes_before_resync_position(
        &self,
        id: ObjectId,
        offset: u64,
        length: usize,
    ) -> Option<usize> {
        let cursor = self.get(id)?.offset;
        (offset < cursor).then(|| length.min((cursor - offset) as usize))
    }

    /// Records that the file's size or holes changed. Returns true if the change must be
    /// replicated.
    pub fn record_size_or_hole_change(&self, id: ObjectId) -> bool {
        self.files
            .lock()
            .get_mut(&id.0)
            .map(|cursor| cursor.layout_changed = true)
            .is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: ObjectId = ObjectId(100);
    const DIR: ObjectId = ObjectId(5000);

    fn build_scope(keys: &[RegionKey]) -> Scope {
        Scope::new(
            1,
            &Plan {
                dirty: DirtySet::new(keys.iter().copied(), ObjectId(10_000)),
                hash: true,
            },
        )
    }

    #[test]
    fn dirty_region_covers_only_objects_in_its_range() {
        let scope = build_scope(&[
            RegionKey::for_extent(FILE, 3),
            RegionKey::for_object(Aspect::Entries, DIR).at_level(Level::Group),
            RegionKey::for_object(Aspect::Attrs, ObjectId(7)),
        ]);
        assert!(
            scope.has_dirty_content(FILE, Kind::File)
                && !scope.is_fully_dirty(FILE)
                && scope.dirty_ranges(FILE) == [(12 << 20, 16 << 20)]
        );
        assert!(!scope.has_dirty_content(ObjectId(101), Kind::File));
        let neighbour = ObjectId(DIR.0 & !255);
        assert!(
            scope.has_dirty_entries(DIR)
                && scope.has_dirty_entries(neighbour)
                && !scope.has_dirty_entries(ObjectId(neighbour.0 - 1))
        );
        // Marking the directory entries of a group of IDs dirty does not make a regular file in
        // that group dirty.
        assert!(
            scope.has_dirty_content(neighbour, Kind::Directory)
                && !scope.has_dirty_content(neighbour, Kind::File)
        );
        assert!(
            scope.has_dirty_content(ObjectId(7), Kind::Symlink)
                && !scope.has_dirty_entries(ObjectId(7))
                && !scope.is_fully_dirty(ObjectId(7))
        );
    }

    #[test]
    fn new_and_explicitly_marked_objects_are_fully_dirty() {
        let scope = build_scope(&[]);
        assert!(
            !scope.is_fully_dirty(ObjectId(10_000))
                && scope.is_fully_dirty(ObjectId(10_001))
                && scope.has_dirty_entries(ObjectId(10_001))
        );
        assert!(!scope.has_dirty_entries(DIR));
        scope.mark_fully_dirty(DIR);
        assert!(scope.has_dirty_entries(DIR) && scope.has_dirty_content(DIR, Kind::Directory));
    }

    #[test]
    fn full_resync_treats_everything_as_dirty() {
        let scope = Scope::new(1, &Plan::compare_everything());
        assert!(
            scope.everything
                && scope.has_dirty_entries(ObjectId::ROOT)
                && scope.is_fully_dirty(ObjectId::ROOT)
        );
    }
}
