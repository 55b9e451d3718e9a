//! What the secondary of a session may not have, as live operations ask for it: a few hash lookups, whatever
//! the size of the plan.
//!
//! An object is in one of three states. *Known*: the secondary has it as it is here, and every operation on it
//! travels. *Partial*: it is there, and only marked extents or attributes may differ; what changes its data
//! travels, because replaying the last changes on top of a compare gives the same bytes whether the compare
//! saw them or not. *Unknown*: nothing travels before the resync has sent it, but what lies before its cursor.

use crate::activity_log::{Aspect, DirtySet, Level, MarkKey};
use crate::id::{IdSet, ObjectId};
use crate::objects::Kind;
use parking_lot::{Mutex, MutexGuard, RwLock};
use rustc_hash::{FxHashMap, FxHashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

/// The work of one resync, decided at its beginning.
#[derive(Clone, Debug)]
pub struct Plan {
    /// What may differ; everything where the tracking of either side does not suffice.
    pub dirty: DirtySet,
    /// Whether content is compared even where size and modification time are equal. Of no meaning for what the
    /// tracking names: that is always compared.
    pub hash: bool,
}

impl Plan {
    /// Compares all names and attributes, and the content of all files.
    pub fn everything() -> Plan {
        Plan {
            dirty: DirtySet::everything(),
            hash: true,
        }
    }

    /// Compares what either side has marked since both were equal.
    pub fn changed(here: &DirtySet, there: &DirtySet) -> Plan {
        Plan {
            dirty: here.union(there),
            hash: true,
        }
    }
}

/// The objects that marks of one aspect name.
#[derive(Debug, Default)]
struct Marks {
    all: bool,
    objects: FxHashSet<u64>,
    /// Coarser marks: by how many bits of the id they leave out.
    spans: Vec<(u32, FxHashSet<u64>)>,
}

impl Marks {
    fn add(&mut self, key: MarkKey) {
        let (first, last) = key.objects();
        match key.level() {
            Level::Extent | Level::Object => drop(self.objects.insert(first.0)),
            Level::All => self.all = true,
            Level::Group | Level::Region => {
                let bits = (last.0 - first.0 + 1).trailing_zeros();
                let place = self
                    .spans
                    .iter()
                    .position(|(have, _)| *have == bits)
                    .unwrap_or_else(|| {
                        self.spans.push((bits, FxHashSet::default()));
                        self.spans.len() - 1
                    });
                self.spans[place].1.insert(first.0 >> bits);
            }
        }
    }

    fn has(&self, id: ObjectId) -> bool {
        self.all
            || self.objects.contains(&id.0)
            || self
                .spans
                .iter()
                .any(|(bits, spans)| spans.contains(&(id.0 >> bits)))
    }
}

/// The plan of one session, and what was found to differ beyond it.
#[derive(Debug)]
pub struct Scope {
    /// The session.
    pub epoch: u32,
    /// Nothing is known from the start.
    pub everything: bool,
    floor: ObjectId,
    entries: Marks,
    attrs: Marks,
    content: Marks,
    /// Marked pieces of files whose other content is known: offsets of extents.
    extents: FxHashMap<u64, Vec<u64>>,
    /// What the secondary did not have although the plan did not say so, or where it is in doubt.
    extra: RwLock<IdSet>,
    any_extra: AtomicBool,
}

impl Scope {
    /// What `plan` names, for session `epoch`.
    pub fn new(epoch: u32, plan: &Plan) -> Scope {
        let mut scope = Scope {
            epoch,
            everything: plan.dirty.is_everything(),
            floor: plan.dirty.birth_floor,
            entries: Marks::default(),
            attrs: Marks::default(),
            content: Marks::default(),
            extents: FxHashMap::default(),
            extra: RwLock::default(),
            any_extra: AtomicBool::new(false),
        };
        for key in plan.dirty.keys() {
            match (key.aspect(), key.level()) {
                (Aspect::Content, Level::Extent) => scope
                    .extents
                    .entry(key.objects().0.0)
                    .or_default()
                    .push(key.bytes().0),
                (Aspect::Content, _) => scope.content.add(key),
                (Aspect::Entries, _) => scope.entries.add(key),
                (Aspect::Attrs, _) => scope.attrs.add(key),
            }
        }
        scope
            .extents
            .values_mut()
            .for_each(|extents| extents.sort_unstable());
        scope
    }

    fn is_extra(&self, id: ObjectId) -> bool {
        id > self.floor || self.doubted(id)
    }

    /// The object was found to differ beyond the plan.
    pub fn doubted(&self, id: ObjectId) -> bool {
        self.any_extra.load(SeqCst) && self.extra.read().contains(id)
    }

    /// The object is unknown from here on, whatever the plan says.
    pub fn doubt(&self, id: ObjectId) {
        self.extra.write().insert(id);
        self.any_extra.store(true, SeqCst);
    }

    /// Whether the names in this directory may differ.
    pub fn names(&self, dir: ObjectId) -> bool {
        self.is_extra(dir) || self.entries.has(dir)
    }

    /// Whether the data of this file may differ anywhere, or it may not be there.
    pub fn unknown(&self, id: ObjectId) -> bool {
        self.is_extra(id) || self.content.has(id)
    }

    /// Whether content or attributes of this object may differ. What changes names or content changes times.
    pub fn content(&self, id: ObjectId, kind: Kind) -> bool {
        let by_kind = match kind {
            Kind::File => self.content.has(id) || self.extents.contains_key(&id.0),
            Kind::Directory => self.entries.has(id),
            Kind::Symlink | Kind::Special => false,
        };
        by_kind || self.is_extra(id) || self.attrs.has(id)
    }

    /// The offsets of the marked extents of a partial file.
    pub fn extents(&self, id: ObjectId) -> &[u64] {
        self.extents.get(&id.0).map_or(&[], |extents| extents)
    }
}

/// The resync that runs, if one does.
#[derive(Default)]
pub struct Ongoing {
    pub(super) scope: RwLock<Option<Arc<Scope>>>,
    /// Held by whatever moves a directory to another one, and by the resync while it lists one: who holds it can
    /// say where in the tree a directory is. Taken before objects' locks.
    moves: Mutex<()>,
    /// The secondary makes files that get their name later ([`ObjectId::NAMELESS`]).
    pub nameless: AtomicBool,
    /// Unnamed files that are being linked and have a copy in the staging directory of the current
    /// session's secondary. No other lock is taken while this one is held.
    pub staged: Mutex<FxHashSet<ObjectId>>,
}

impl Ongoing {
    /// A resync begins, or learns more; until the first call of a session its secondary knows nothing.
    pub fn begin(&self, scope: Scope) -> Arc<Scope> {
        let scope = Arc::new(scope);
        *self.scope.write() = Some(scope.clone());
        scope
    }

    /// The resync is over.
    pub fn end(&self) {
        *self.scope.write() = None;
    }

    /// Asks the scope of session `epoch`, if there is one.
    pub(super) fn ask<T>(&self, epoch: u32, ask: impl FnOnce(&Scope) -> T) -> Option<T> {
        self.scope
            .read()
            .as_ref()
            .filter(|scope| scope.epoch == epoch)
            .map(|scope| ask(scope))
    }

    /// Nothing moves directories until this is dropped.
    pub fn still(&self) -> MutexGuard<'_, ()> {
        self.moves.lock()
    }
}

/// Files of which a resync has sent the beginning: writes before the cursor are sent, later ones are not yet.
#[derive(Default)]
pub struct Cursors {
    any: AtomicBool,
    files: Mutex<FxHashMap<u64, FileCursor>>,
}

/// How far a resync has come in a file.
#[derive(Clone, Copy, Debug, Default)]
pub struct FileCursor {
    /// Everything before it is sent.
    pub at: u64,
    /// The file's layout has changed: what the secondary said about the rest no longer holds.
    pub blind: bool,
}

impl Cursors {
    /// The resync has sent everything before `at`; `None` when it is done with the file.
    pub fn set(&self, id: ObjectId, at: Option<u64>) {
        let mut files = self.files.lock();
        match at {
            Some(at) => files.entry(id.0).or_default().at = at,
            None => drop(files.remove(&id.0)),
        }
        self.any.store(!files.is_empty(), SeqCst);
    }

    /// No resync is in any file.
    pub fn clear(&self) {
        let mut files = self.files.lock();
        files.clear();
        self.any.store(false, SeqCst);
    }

    /// Where the resync is in the file, if it is in it.
    pub fn get(&self, id: ObjectId) -> Option<FileCursor> {
        if !self.any.load(SeqCst) {
            return None;
        }
        self.files.lock().get(&id.0).copied()
    }

    /// How much of a write of `length` bytes at `offset` the secondary must be told: what lies before the cursor.
    pub fn written(&self, id: ObjectId, offset: u64, length: usize) -> Option<usize> {
        let at = self.get(id)?.at;
        (offset < at).then(|| length.min((at - offset) as usize))
    }

    /// The file's size or holes changed. Whether the secondary must be told.
    pub fn laid_out(&self, id: ObjectId) -> bool {
        self.files
            .lock()
            .get_mut(&id.0)
            .map(|cursor| cursor.blind = true)
            .is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: ObjectId = ObjectId(100);
    const DIR: ObjectId = ObjectId(5000);

    fn scope(keys: &[MarkKey]) -> Scope {
        Scope::new(
            1,
            &Plan {
                dirty: DirtySet::new(keys.iter().copied(), ObjectId(10_000)),
                hash: true,
            },
        )
    }

    #[test]
    fn a_mark_speaks_of_its_objects_only() {
        let scope = scope(&[
            MarkKey::extent(FILE, 3),
            MarkKey::object(Aspect::Entries, DIR).at(Level::Group),
            MarkKey::object(Aspect::Attrs, ObjectId(7)),
        ]);
        assert!(
            scope.content(FILE, Kind::File)
                && !scope.unknown(FILE)
                && scope.extents(FILE) == [3 * crate::limits::JOURNAL_EXTENT]
        );
        assert!(!scope.content(ObjectId(101), Kind::File));
        let neighbour = ObjectId(DIR.0 & !255);
        assert!(
            scope.names(DIR) && scope.names(neighbour) && !scope.names(ObjectId(neighbour.0 - 1))
        );
        // A file in a group of marked directories is none of them.
        assert!(scope.content(neighbour, Kind::Directory) && !scope.content(neighbour, Kind::File));
        assert!(
            scope.content(ObjectId(7), Kind::Symlink)
                && !scope.names(ObjectId(7))
                && !scope.unknown(ObjectId(7))
        );
    }

    #[test]
    fn young_and_doubted_objects_are_unknown() {
        let scope = scope(&[]);
        assert!(
            !scope.unknown(ObjectId(10_000))
                && scope.unknown(ObjectId(10_001))
                && scope.names(ObjectId(10_001))
        );
        assert!(!scope.names(DIR));
        scope.doubt(DIR);
        assert!(scope.names(DIR) && scope.content(DIR, Kind::Directory));
    }

    #[test]
    fn everything_is_everything() {
        let scope = Scope::new(1, &Plan::everything());
        assert!(scope.everything && scope.names(ObjectId::ROOT) && scope.unknown(ObjectId::ROOT));
    }
}
