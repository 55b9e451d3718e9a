use super::*;
use crate::activity_log::{DirtySet, RegionKey};
use crate::apply::Exclude;
use crate::apply::remote::Incoming;
use crate::limits::OBJECTS_PENDING_MAX;
use crate::objects::Objects;
use crate::op;
use crate::preserve::conflict_copy::has_dirty_objects;
use crate::resync::secondary::ResyncTarget;
use rustix::fd::OwnedFd;
use rustix::fs::{AtFlags, FallocateFlags, Mode, OFlags};
use std::path::{Path, PathBuf};

/// A replicated directory and its metadata directory.
struct Fixture {
    temp: tempfile::TempDir,
}

impl Fixture {
    fn new() -> Fixture {
        let temp = tempfile::tempdir().unwrap();
        std::fs::create_dir(temp.path().join("hidden")).unwrap();
        Fixture { temp }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.temp.path().join(name)
    }

    fn create_file(&self, name: &str) {
        std::fs::write(self.path(name), name).unwrap();
    }

    fn open(&self) -> Objects {
        Objects::open(
            open_directory(self.temp.path()),
            open_directory(&self.path("hidden")),
        )
        .unwrap()
    }

    /// Simulates a kill and reopens the table. The file is copied first, because a clean close
    /// would make everything durable.
    fn crash_and_reopen(&self, objects: Objects) -> Objects {
        let (database, saved) = (self.path("hidden/objects.redb"), self.path("hidden/saved"));
        std::fs::copy(&database, &saved).unwrap();
        drop(objects);
        std::fs::rename(saved, database).unwrap();
        self.open()
    }
}

fn open_directory(path: &Path) -> OwnedFd {
    rustix::fs::open(
        path,
        OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC,
        Mode::empty(),
    )
    .unwrap()
}

fn lookup_object_id(objects: &Objects, name: &str) -> ObjectId {
    let name = std::ffi::CString::new(name).unwrap();
    let stat = rustix::fs::statat(objects.root(), &*name, AtFlags::SYMLINK_NOFOLLOW).unwrap();
    objects
        .find_or_assign_id(objects.root(), ObjectId::ROOT, &name, &stat)
        .unwrap()
}

/// Returns an entry that corresponds to no real file.
fn fake_entry(inode: u64) -> Entry {
    let handle = Handle::from_parts(1, &inode.to_le_bytes()).unwrap();
    Entry {
        verified: true,
        ..Entry::from_stored(handle, inode, Kind::File, ObjectId::ROOT)
    }
}

fn object_ids_as_u64(known: &[(ObjectId, Kind)]) -> Vec<u64> {
    known.iter().map(|(id, _)| id.0).collect()
}

#[test]
fn only_committed_entries_survive_crash() {
    testbed::require_root();
    let fixture = Fixture::new();
    let objects = fixture.open();
    fixture.create_file("old");
    std::fs::create_dir(fixture.path("directory")).unwrap();
    std::os::unix::fs::symlink("target", fixture.path("link")).unwrap();
    let names = ["old", "directory", "link"];
    let before: Vec<_> = names
        .iter()
        .map(|name| lookup_object_id(&objects, name))
        .collect();
    let incarnation = Uuid::from_u128(7);
    objects.table.set_primary_run_id(incarnation);
    objects.table.commit(before[1]).unwrap();
    let next = objects.table.next_id();
    fixture.create_file("young");
    let uncommitted = lookup_object_id(&objects, "young");
    let objects = fixture.crash_and_reopen(objects);
    assert_eq!(
        names
            .iter()
            .map(|name| lookup_object_id(&objects, name))
            .collect::<Vec<_>>(),
        before
    );
    assert_eq!(
        (
            objects.table.id_high_water(),
            objects.table.primary_run_id()
        ),
        (before[1], incarnation)
    );
    assert_eq!(objects.table.next_id(), next);
    assert_eq!(
        objects
            .table
            .objects_in_range(ObjectId(0), ObjectId(u64::MAX))
            .len(),
        4
    );
    // The object is reachable by ID without a prior lookup by name.
    assert!(objects.stat(before[0]).is_ok());
    assert!(objects.table.get(uncommitted).is_none());
    assert_eq!(lookup_object_id(&objects, "young"), next);
    objects.table.commit(ObjectId(3)).unwrap();
    assert_eq!(
        objects.table.id_high_water(),
        before[1],
        "the ID high-water mark must not decrease"
    );
}

#[test]
fn write_between_commits_does_not_advance_high_water_mark() {
    let fixture = Fixture::new();
    let objects = fixture.open();
    let committed = objects.table.insert_with_new_id(fake_entry(1)).unwrap();
    objects.table.commit(committed).unwrap();
    let written = objects.table.insert_with_new_id(fake_entry(2)).unwrap();
    objects.table.write_and_evict_entries_over_limits(0, 0);
    let objects = fixture.crash_and_reopen(objects);
    assert!(objects.table.get(written).is_some());
    assert_eq!(objects.table.id_high_water(), committed);
}

#[test]
fn committed_removal_survives_crash() {
    let fixture = Fixture::new();
    let objects = fixture.open();
    fixture.create_file("here");
    fixture.create_file("gone");
    let (present, removed) = (
        lookup_object_id(&objects, "here"),
        lookup_object_id(&objects, "gone"),
    );
    objects.table.commit(removed).unwrap();
    let inode = objects.table.get(removed).unwrap().inode;
    std::fs::remove_file(fixture.path("gone")).unwrap();
    objects.record_removal(removed, inode);
    assert!(objects.table.get(removed).is_none() && objects.table.find_by_inode(inode).is_none());
    assert_eq!(
        object_ids_as_u64(&objects.table.objects_in_range(present, removed)),
        [present.0]
    );
    objects.table.commit(removed).unwrap();
    let objects = fixture.crash_and_reopen(objects);
    assert!(objects.table.get(removed).is_none() && objects.table.find_by_inode(inode).is_none());
    assert_eq!(objects.table.len(), 2);
}

/// Every start of a primary leaves a gap between IDs. A scan of all IDs must skip it in one step.
#[test]
fn first_id_from_skips_gaps() {
    let fixture = Fixture::new();
    let objects = fixture.open();
    fixture.create_file("near");
    fixture.create_file("far");
    let near = lookup_object_id(&objects, "near");
    objects.table.reserve_ids_below(ObjectId(1 << 40));
    let far = lookup_object_id(&objects, "far");
    let next = |objects: &Objects| {
        [near, ObjectId(near.0 + 1), ObjectId(far.0 + 1)].map(|id| objects.table.first_id_from(id))
    };
    assert_eq!(next(&objects), [Some(near), Some(far), None]);
    objects.table.commit(far).unwrap();
    assert_eq!(
        next(&fixture.crash_and_reopen(objects)),
        [Some(near), Some(far), None]
    );
}

/// An unlinked file is reachable while it is open, and is unknown after a restart.
#[test]
fn unlinked_object_is_not_persisted() {
    let fixture = Fixture::new();
    let objects = fixture.open();
    fixture.create_file("file");
    let id = lookup_object_id(&objects, "file");
    objects.table.commit(id).unwrap();
    let pin = rustix::fs::open(fixture.path("file"), OFlags::PATH, Mode::empty()).unwrap();
    std::fs::remove_file(fixture.path("file")).unwrap();
    objects.mark_orphan(id, objects.table.get(id).unwrap().inode, pin);
    objects.table.commit(id).unwrap();
    objects.table.evict();
    assert!(objects.get_or_open(id).is_ok() && objects.table.get(id).is_some());
    assert!(objects.table.objects_in_range(id, id).is_empty());
    let objects = fixture.crash_and_reopen(objects);
    assert!(objects.table.get(id).is_none());
}

/// A crash lost the record of a removal, and a new file reused the inode number. It must get a new
/// ID.
#[test]
fn reused_inode_number_gets_new_id() {
    let fixture = Fixture::new();
    let objects = fixture.open();
    fixture.create_file("new");
    let stat = rustix::fs::statat(objects.root(), c"new", AtFlags::empty()).unwrap();
    let old = objects
        .table
        .insert_with_new_id(fake_entry(stat.st_ino))
        .unwrap();
    objects.table.commit(old).unwrap();
    let objects = fixture.crash_and_reopen(objects);
    assert_eq!(objects.table.find_by_inode(stat.st_ino), Some(old));
    let new = lookup_object_id(&objects, "new");
    assert!(new > old && lookup_object_id(&objects, "new") == new);
    assert!(objects.table.get(old).is_none());
    // The old entry is also dropped if a new object is created with its inode number without a
    // prior lookup.
    let other = objects.table.insert_with_new_id(fake_entry(77)).unwrap();
    objects.table.commit(other).unwrap();
    let objects = fixture.crash_and_reopen(objects);
    let third = objects.table.insert_with_new_id(fake_entry(77)).unwrap();
    objects.table.commit(third).unwrap();
    assert_eq!(objects.table.find_by_inode(77), Some(third));
    assert_eq!(
        object_ids_as_u64(&objects.table.objects_in_range(ObjectId::FIRST, third)),
        [new.0, third.0]
    );
}

#[test]
fn id_can_be_rebound_to_another_file() {
    let fixture = Fixture::new();
    let objects = fixture.open();
    let id = ObjectId(500);
    objects.table.insert(id, fake_entry(1));
    objects.table.commit(id).unwrap();
    let objects = fixture.crash_and_reopen(objects);
    objects.table.insert(id, fake_entry(2));
    assert_eq!(objects.table.get(id).unwrap().inode, 2);
    assert_eq!(
        (
            objects.table.find_by_inode(1),
            objects.table.find_by_inode(2)
        ),
        (None, Some(id))
    );
    objects.table.commit(id).unwrap();
    let objects = fixture.crash_and_reopen(objects);
    assert_eq!(
        (
            objects.table.find_by_inode(1),
            objects.table.find_by_inode(2)
        ),
        (None, Some(id))
    );
    assert_eq!(objects.table.next_id(), ObjectId(501));
}

#[test]
fn removing_ids_above_a_limit_applies_to_memory_and_disk() {
    let fixture = Fixture::new();
    let objects = fixture.open();
    let all: Vec<_> = (1000..1100)
        .map(|inode| objects.table.insert_with_new_id(fake_entry(inode)).unwrap())
        .collect();
    objects.table.commit(all[9]).unwrap();
    let pending = objects.table.insert_with_new_id(fake_entry(2000)).unwrap();
    let next = objects.table.next_id();
    objects.table.remove_ids_above(all[9]).unwrap();
    let check = |objects: &Objects| {
        assert_eq!(
            object_ids_as_u64(
                &objects
                    .table
                    .objects_in_range(ObjectId::FIRST, ObjectId(u64::MAX))
            ),
            all[..10].iter().map(|id| id.0).collect::<Vec<_>>()
        );
        assert!(objects.table.get(all[10]).is_none() && objects.table.get(pending).is_none());
        assert_eq!(
            (
                objects.table.find_by_inode(1009),
                objects.table.find_by_inode(1010)
            ),
            (Some(all[9]), None)
        );
        assert_eq!(objects.table.next_id(), next, "IDs must never be reused");
    };
    check(&objects);
    objects.table.commit(all[9]).unwrap();
    check(&fixture.crash_and_reopen(objects));
}

#[test]
fn clear_keeps_only_root() {
    testbed::require_root();
    let fixture = Fixture::new();
    let objects = fixture.open();
    let id = objects.table.insert_with_new_id(fake_entry(5)).unwrap();
    objects.table.commit(id).unwrap();
    objects.clear().unwrap();
    assert!(
        objects.table.get(id).is_none()
            && objects.table.find_by_inode(5).is_none()
            && objects.stat(ObjectId::ROOT).is_ok()
    );
    assert_eq!(objects.table.id_high_water(), ObjectId(0));
    objects.table.commit(ObjectId(0)).unwrap();
    let objects = fixture.crash_and_reopen(objects);
    assert_eq!(
        (objects.table.len(), objects.table.next_id()),
        (1, ObjectId(id.0 + 1))
    );
}

#[test]
fn range_query_merges_memory_and_disk() {
    let fixture = Fixture::new();
    let objects = fixture.open();
    let table = &objects.table;
    let all: Vec<_> = (1..=20_000)
        .map(|inode| table.insert_with_new_id(fake_entry(inode)).unwrap())
        .collect();
    table.commit(all[0]).unwrap();
    let (first, last) = (all[0], *all.last().unwrap());
    let uncommitted = table.insert_with_new_id(fake_entry(30_000)).unwrap();
    table.remove(all[3]);
    table.mark_excluded(all[4]);
    table.write_and_evict_entries_over_limits(0, 0);
    table.remove(all[5]);
    for range in [
        (first, ObjectId(first.0 + 255)),
        (first, ObjectId(u64::MAX)),
    ] {
        let known = object_ids_as_u64(&table.objects_in_range(range.0, range.1));
        assert_eq!(known[..4], [all[0].0, all[1].0, all[2].0, all[6].0]);
        assert_eq!(
            known.len(),
            if range.1.0 == u64::MAX { 19_998 } else { 253 }
        );
    }
    assert_eq!(
        object_ids_as_u64(&table.objects_in_range(last, uncommitted)),
        [last.0, uncommitted.0]
    );
    assert_eq!(table.len(), 1 + 19_998);
}

/// A million files must not need a million entries in memory, and the resync state of evicted
/// entries must be preserved.
#[test]
fn eviction_bounds_memory_and_preserves_entries() {
    let fixture = Fixture::new();
    let objects = fixture.open();
    let table = &objects.table;
    let many = 3 * OBJECTS_IN_MEMORY as u64;
    let first = table.insert_with_new_id(fake_entry(1)).unwrap();
    for inode in 2..=many {
        let id = table.insert_with_new_id(fake_entry(inode)).unwrap();
        table.update(id, |entry| {
            entry.content_epoch = 3 + u32::from(inode.is_multiple_of(2))
        });
    }
    assert!(
        table.count.load(Relaxed)
            <= 2 * OBJECTS_IN_MEMORY + OBJECTS_IN_MEMORY / 4 + OBJECTS_PENDING_MAX
    );
    table.update(first, |entry| entry.lookups = 1);
    table.mark_excluded(ObjectId(first.0 + 1));
    table.commit(first).unwrap();
    assert!(table.count.load(Relaxed) <= OBJECTS_IN_MEMORY);
    assert!(
        table.entry_shard(first).read().contains_key(&first.0),
        "an entry that the kernel references must not be evicted"
    );
    assert!(
        table.is_excluded(ObjectId(first.0 + 1)),
        "the local flag exists only in memory and must not be evicted"
    );
    let odd = |inode: u64| !inode.is_multiple_of(2);
    for inode in (3..=many).step_by(101) {
        let id = table.find_by_inode(inode).unwrap();
        assert_eq!(id.0, first.0 + inode - 1);
        let epoch = table.with_entry(id, |entry| entry.content_epoch).unwrap();
        // Eviction must preserve `content_epoch` only for the current resync session (4), not for
        // earlier ones.
        assert!(
            if odd(inode) { epoch != 4 } else { epoch == 4 },
            "{inode}: {epoch}"
        );
    }
    for inode in 3..=many {
        assert!(table.find_by_inode(inode).is_some());
    }
    assert!(
        table.count.load(Relaxed) <= 2 * OBJECTS_IN_MEMORY + OBJECTS_IN_MEMORY / 4,
        "lookups alone must not exceed the memory limit"
    );
    assert_eq!(table.len() as u64, many);
}

#[test]
fn descriptor_invalidation_survives_table_eviction() {
    let fixture = Fixture::new();
    let objects = fixture.open();
    let id = objects.table.insert_with_new_id(fake_entry(9)).unwrap();
    objects.table.commit(id).unwrap();
    let before = objects.table.get(id).unwrap().close_count;
    objects.table.drop_objects_with_reused_inodes(&[id]);
    objects.table.record_descriptor_close(id);
    assert_ne!(objects.table.get(id).unwrap().close_count, before);
}

#[test]
fn corrupt_table_is_renamed_and_recreated() {
    let database = "hidden/objects.redb";
    let damages: [fn(&mut Vec<u8>); 4] = [
        |bytes| bytes.truncate(5000),
        |bytes| bytes.fill(0x5a),
        |bytes| bytes[..4096].fill(0),
        // Zero redb's list of tables and everything else after the header.
        |bytes| bytes[4096..].fill(0),
    ];
    for (number, damage) in damages.into_iter().enumerate() {
        let fixture = Fixture::new();
        let objects = fixture.open();
        fixture.create_file("file");
        objects
            .table
            .commit(lookup_object_id(&objects, "file"))
            .unwrap();
        drop(objects);
        let mut bytes = std::fs::read(fixture.path(database)).unwrap();
        damage(&mut bytes);
        std::fs::write(fixture.path(database), bytes).unwrap();
        let objects = fixture.open();
        assert_eq!(
            (objects.table.id_high_water(), objects.table.len()),
            (ObjectId(0), 1),
            "damage {number}"
        );
        assert!(fixture.path("hidden/objects.redb.damaged").exists());
        let id = lookup_object_id(&objects, "file");
        objects.table.commit(id).unwrap();
        assert_eq!(
            lookup_object_id(&fixture.crash_and_reopen(objects), "file"),
            id
        );
    }
}

/// Opens a table that had the objects `ids`. Returns true if it is found to be damaged, and
/// otherwise checks all its answers.
fn is_damage_detected(fixture: &Fixture, ids: &[ObjectId], case: &str) -> bool {
    let objects = fixture.open();
    let table = &objects.table;
    let floor = ids[ids.len() - 1];
    let listed = table.objects_in_range(ObjectId::FIRST, floor);
    let is_correct = listed.iter().map(|(id, _)| id).eq(ids)
        && ids.iter().all(|id| table.find_by_inode(id.0) == Some(*id));
    let found = table.id_high_water();
    assert!(
        found == ObjectId(0) || is_correct && found == floor,
        "{case}"
    );
    found == ObjectId(0)
}

/// Regression test: corrupt pages hid objects from a resync, aborted the process, or made it
/// allocate gigabytes.
#[test]
fn corruption_is_harmless_or_detected() {
    const FRAME: usize = 8 + 4096;
    let fixture = Fixture::new();
    let objects = fixture.open();
    let ids: Vec<_> = (100..500).map(ObjectId).collect();
    for id in &ids {
        objects.table.insert(*id, fake_entry(id.0));
    }
    objects.table.commit(ObjectId(499)).unwrap();
    drop(objects);
    let path = fixture.path("hidden/objects.redb");
    let intact = std::fs::read(&path).unwrap();
    assert!(!is_damage_detected(&fixture, &ids, "intact"));

    let starts = (8..intact.len()).step_by(FRAME);
    let used: Vec<_> = starts
        .filter(|at| intact[*at..][..FRAME] != [0; FRAME])
        .collect();
    let mut detected = 0;
    let mut check = |case: String, damage: &dyn Fn(&mut Vec<u8>)| {
        let mut bytes = intact.clone();
        damage(&mut bytes);
        std::fs::write(&path, bytes).unwrap();
        detected += usize::from(is_damage_detected(&fixture, &ids, &case));
    };
    for (index, &at) in used.iter().enumerate() {
        // These offsets include the checksum, the number of entries, and pointers to pages.
        for offset in [0, 10, 17, 8 + 0x31, 8 + 0x86, 1000, FRAME - 1] {
            check(format!("byte {at} + {offset}"), &|bytes| {
                bytes[at + offset] ^= 0x81
            });
        }
        let other = used[(index + 1) % used.len()];
        check(format!("copy to {at}"), &|bytes| {
            bytes.copy_within(other..other + FRAME, at)
        });
        check(format!("zeros at {at}"), &|bytes| {
            bytes[at..][..FRAME].fill(0)
        });
        check(format!("end at {at}"), &|bytes| bytes.truncate(at + 100));
    }
    assert!(detected > 100, "only {detected} cases had an effect");
}

/// In a copy of the directory, the same handles refer to different files.
#[test]
fn table_of_another_directory_is_discarded() {
    let (fixture, copy) = (Fixture::new(), Fixture::new());
    let objects = fixture.open();
    let id = objects.table.insert_with_new_id(fake_entry(9)).unwrap();
    objects.table.commit(id).unwrap();
    drop(objects);
    std::fs::copy(
        fixture.path("hidden/objects.redb"),
        copy.path("hidden/objects.redb"),
    )
    .unwrap();
    assert!(copy.open().table.get(id).is_none());
    assert!(fixture.open().table.get(id).is_some());
}

#[test]
fn second_engine_cannot_open_table() {
    let fixture = Fixture::new();
    let objects = fixture.open();
    let refused = Objects::open(
        open_directory(fixture.temp.path()),
        open_directory(&fixture.path("hidden")),
    );
    assert_eq!(
        refused.err().map(|err| err.kind()),
        Some(io::ErrorKind::ResourceBusy)
    );
    assert!(!fixture.path("hidden/objects.redb.damaged").exists());
    drop(objects);
    fixture.open();
}

/// After a write error, the database is unusable until it is reopened.
#[test]
fn failed_write_keeps_cached_entries() {
    let fixture = Fixture::new();
    let objects = fixture.open();
    let table = &objects.table;
    let old = table.insert_with_new_id(fake_entry(1)).unwrap();
    table.commit(old).unwrap();
    let uncommitted = table.insert_with_new_id(fake_entry(2)).unwrap();
    table.write_and_evict_entries_over_limits(0, 0);
    table.remove(old);
    // Simulate a failed `write_pending`: the write has begun, but changed nothing.
    table.changes.lock().begin_write();
    table.recover_from_write_error(
        table.store.as_ref().unwrap(),
        &io::Error::other("no space left"),
    );
    assert!(table.get(old).is_none() && table.get(uncommitted).is_some());
    table.commit(uncommitted).unwrap();
    let objects = fixture.crash_and_reopen(objects);
    assert!(objects.table.get(old).is_none() && objects.table.get(uncommitted).is_some());
    assert_eq!(objects.table.find_by_inode(2), Some(uncommitted));
}

/// Runs `test` on a tmpfs with these mount options.
fn run_on_small_disk(options: &std::ffi::CStr, test: fn(Fixture)) {
    crate::os::sys::run_in_private_mount_namespace(move || {
        let fixture = Fixture::new();
        let flags = rustix::mount::MountFlags::empty();
        rustix::mount::mount("none", fixture.temp.path(), "tmpfs", flags, Some(options)).unwrap();
        std::fs::create_dir(fixture.path("hidden")).unwrap();
        test(fixture);
    });
}

/// On a full disk, small commits still succeed. A commit that fails succeeds once space is
/// available.
#[test]
fn full_disk_loses_no_entries() {
    run_on_small_disk(c"size=24m", |fixture| {
        let objects = fixture.open();
        let table = &objects.table;
        let old = table.insert_with_new_id(fake_entry(70_000)).unwrap();
        table.commit(old).unwrap();
        let filler = std::fs::write(fixture.path("filler"), vec![1; 32 << 20]);
        assert_eq!(filler.unwrap_err().kind(), io::ErrorKind::StorageFull);
        let few = (2..100)
            .map(|inode| table.insert_with_new_id(fake_entry(inode)).unwrap())
            .last()
            .unwrap();
        table.commit(few).unwrap();
        let many = (100..50_000)
            .map(|inode| table.insert_with_new_id(fake_entry(inode)).unwrap())
            .last()
            .unwrap();
        assert!(table.commit(many).is_err());
        assert_eq!(table.id_high_water(), few);
        assert_eq!(
            (table.find_by_inode(70_000), table.find_by_inode(49_999)),
            (Some(old), Some(many))
        );
        table.remove(old);
        std::fs::remove_file(fixture.path("filler")).unwrap();
        table.commit(many).unwrap();
        let objects = fixture.crash_and_reopen(objects);
        assert_eq!(
            (
                objects.table.id_high_water(),
                objects.table.find_by_inode(70_000),
                objects.table.find_by_inode(49_999)
            ),
            (many, None, Some(many))
        );
        assert_eq!(objects.table.len(), 49_999);
        drop(objects);
        rustix::mount::unmount(fixture.temp.path(), rustix::mount::UnmountFlags::DETACH).unwrap();
    });
}

/// Threads add, remove and look up entries while others commit and evict. No entry may be lost or
/// reappear.
#[test]
fn concurrent_commits_and_evictions_lose_no_changes() {
    let fixture = Fixture::new();
    let objects = fixture.open();
    let table = &objects.table;
    let finished = std::sync::atomic::AtomicBool::new(false);
    std::thread::scope(|scope| {
        let workers: Vec<_> = (0..4_u64)
            .map(|worker| {
                scope.spawn(move || {
                    let mut owned = Vec::new();
                    for number in 0..6000 {
                        let inode = (worker << 32) + number;
                        let id = table.insert_with_new_id(fake_entry(inode)).unwrap();
                        assert_eq!(table.find_by_inode(inode), Some(id));
                        owned.push((inode, id));
                        if number % 3 == 0 {
                            let (inode, id) =
                                owned.swap_remove((number as usize * 7919) % owned.len());
                            table.record_last_unlink(inode, id);
                            table.remove(id);
                            assert!(
                                table.get(id).is_none() && table.find_by_inode(inode).is_none()
                            );
                        }
                        if let Some((inode, id)) = owned.get(number as usize / 2) {
                            assert_eq!(table.with_entry(*id, |entry| entry.inode), Some(*inode));
                            assert_eq!(table.find_by_inode(*inode), Some(*id));
                        }
                    }
                    owned
                })
            })
            .collect();
        scope.spawn(|| {
            while !finished.load(SeqCst) {
                table.commit(ObjectId(0)).unwrap();
            }
        });
        scope.spawn(|| {
            while !finished.load(SeqCst) {
                table.evict_threshold.store(0, Relaxed);
                table.write_pending(None).unwrap();
                table.evict_down_to(0);
            }
        });
        let mut all: Vec<_> = workers
            .into_iter()
            .flat_map(|worker| worker.join().unwrap())
            .map(|(_, id)| id.0)
            .collect();
        finished.store(true, SeqCst);
        all.sort_unstable();
        assert_eq!(
            object_ids_as_u64(&table.objects_in_range(ObjectId::FIRST, ObjectId(u64::MAX))),
            all
        );
        table.commit(ObjectId(0)).unwrap();
        assert_eq!(table.len(), all.len() + 1);
    });
}

/// `UNDERSTUDY_TIER=full cargo test --release -p fsrepl benchmark_object_table
/// -- --ignored --nocapture`
#[test]
#[ignore = "benchmark"]
fn benchmark_object_table() {
    let fixture = Fixture::new();
    let objects = fixture.open();
    let measure = |label: &str, action: &dyn Fn(&Objects)| {
        let start = std::time::Instant::now();
        action(&objects);
        eprintln!("{label}: {:?}", start.elapsed());
    };
    let inode = |number: u64| number + number / 11 * 5;
    measure("100,000 inserts", &|objects| {
        for number in 1..=100_000 {
            objects
                .table
                .insert_with_new_id(fake_entry(inode(number)))
                .unwrap();
        }
    });
    measure("commit", &|objects| {
        objects.table.commit(ObjectId(100)).unwrap()
    });
    measure("empty commit", &|objects| {
        objects.table.commit(ObjectId(100)).unwrap()
    });
    measure("100,000 look-ups in memory", &|objects| {
        (16..100_000).for_each(|id| assert!(objects.table.get(ObjectId(id)).is_some()));
    });
    measure("trim", &|objects| objects.table.evict_down_to(0));
    measure("100,000 look-ups by id on disk", &|objects| {
        (16..100_000).for_each(|id| assert!(objects.table.get(ObjectId(id)).is_some()));
    });
    objects.table.evict_down_to(0);
    measure(
        "100,000 look-ups by inode on disk, in random order",
        &|objects| {
            (1..=100_000).for_each(|number| {
                assert!(
                    objects
                        .table
                        .find_by_inode(inode(number * 7919 % 100_000 + 1))
                        .is_some()
                )
            });
        },
    );
    measure("900,000 more inserts, with periodic writes", &|objects| {
        for number in 100_001..=1_000_000 {
            objects
                .table
                .insert_with_new_id(fake_entry(inode(number)))
                .unwrap();
            if number % 5000 == 0 {
                objects.table.write_back_and_evict();
            }
        }
    });
    measure("commit", &|objects| {
        objects.table.commit(ObjectId(100)).unwrap()
    });
    measure("listing all objects", &|objects| {
        assert_eq!(
            objects
                .table
                .objects_in_range(ObjectId(1), ObjectId(u64::MAX))
                .len(),
            1_000_001
        );
    });
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    status
        .lines()
        .filter(|line| line.starts_with("VmRSS") || line.starts_with("VmHWM"))
        .for_each(|line| eprintln!("{line}"));
    eprintln!(
        "file: {} MiB",
        std::fs::metadata(fixture.path("hidden/objects.redb"))
            .unwrap()
            .len()
            >> 20
    );
    let start = std::time::Instant::now();
    let objects = fixture.crash_and_reopen(objects);
    eprintln!(
        "open after a crash, including the file copy: {:?}",
        start.elapsed()
    );
    assert_eq!(objects.table.len(), 1_000_001);
}

/// Regression test: a peer reported all IDs as used, so all new files got the same ID and each
/// other's content.
#[test]
fn exhausted_ids_are_not_reused() {
    let fixture = Fixture::new();
    let objects = fixture.open();
    objects.table.reserve_ids_below(ObjectId(MAX_OBJECT_ID - 1));
    let last = objects.table.insert_with_new_id(fake_entry(1)).unwrap();
    assert_eq!(
        (last, objects.table.insert_with_new_id(fake_entry(2))),
        (ObjectId(MAX_OBJECT_ID - 1), Err(Errno::OVERFLOW))
    );
    fixture.create_file("found");
    let stat = rustix::fs::statat(objects.root(), c"found", AtFlags::empty()).unwrap();
    assert_eq!(
        objects.find_or_assign_id(objects.root(), ObjectId::ROOT, c"found", &stat),
        Err(Errno::OVERFLOW)
    );
    assert_eq!(objects.table.get(last).unwrap().inode, 1);
}

/// An out-of-range ID on disk is corruption. The table is recreated, and the next resync compares
/// everything.
#[test]
fn table_with_out_of_range_id_is_recreated() {
    let fixture = Fixture::new();
    let objects = fixture.open();
    objects.table.insert_with_new_id(fake_entry(1)).unwrap();
    objects.table.next.store(u64::MAX - 1, Relaxed);
    objects.table.commit(ObjectId(20)).unwrap();
    drop(objects);
    let objects = fixture.open();
    assert_eq!(
        (objects.table.id_high_water(), objects.table.next_id()),
        (ObjectId(0), ObjectId::FIRST)
    );
}

/// The file itself stays readable, as after a transient error.
fn fail_a_read(table: &Table) {
    table.read_store_or_default(|_| Err::<(), _>(io::Error::other("simulated")));
}

#[test]
fn damaged_table_continues_in_memory_until_it_is_replaced() {
    for restarts in [false, true] {
        let fixture = Fixture::new();
        let mut objects = fixture.open();
        let table = &objects.table;
        let evicted = table.insert_with_new_id(fake_entry(1)).unwrap();
        table.commit(evicted).unwrap();
        table.evict_down_to(0);
        let cached = table.insert_with_new_id(fake_entry(2)).unwrap();
        table.commit(cached).unwrap();
        fail_a_read(table);
        table.commit(cached).unwrap();
        table.evict_down_to(0);
        assert!(table.get(evicted).is_none() && table.get(cached).is_some());
        assert_eq!(table.id_high_water(), ObjectId(0));
        let dirty = DirtySet::new([RegionKey::for_extent(evicted, 0)], cached);
        assert!(has_dirty_objects(&objects, &dirty));
        if restarts {
            objects = fixture.crash_and_reopen(objects);
        } else {
            objects.clear().unwrap();
        }
        assert!(!objects.table.is_damaged() && objects.table.get(evicted).is_none());
        let id = objects.table.insert_with_new_id(fake_entry(3)).unwrap();
        objects.table.commit(id).unwrap();
        assert!(fixture.crash_and_reopen(objects).table.get(id).is_some());
    }
}

/// Without its table, the secondary can take one file for another.
#[test]
fn secondary_with_a_damaged_table_completes_no_resync() {
    let fixture = Fixture::new();
    let objects = fixture.open();
    let meta_dir = open_directory(&fixture.path("hidden"));
    let complete = || {
        let target = ResyncTarget::new(&objects, &meta_dir, Exclude::default(), None).unwrap();
        target.complete_resync(&objects).is_ok()
    };
    assert!(complete());
    fail_a_read(&objects.table);
    assert!(!complete());
    objects.clear().unwrap();
    assert!(complete());
}

/// The file may have another ID in the table, under which the next run would take it for unchanged.
#[test]
fn secondary_with_a_damaged_table_gives_no_existing_file_an_id() {
    testbed::require_root();
    for is_damaged in [false, true] {
        let fixture = Fixture::new();
        fixture.create_file("file");
        let objects = fixture.open();
        let meta_dir = open_directory(&fixture.path("hidden"));
        let mut target = ResyncTarget::new(&objects, &meta_dir, Exclude::default(), None).unwrap();
        if is_damaged {
            fail_a_read(&objects.table);
        }
        let file = op::Create {
            parent: ObjectId::ROOT,
            name: b"file".to_vec().into(),
            requested_mode: (0o644, 0),
            mode: libc::S_IFREG | 0o644,
            uid: 0,
            gid: 0,
            rdev: 0,
            target: None,
            parent_mtime: Default::default(),
        };
        let entries = vec![(ObjectId::FIRST, file)];
        let listing = Incoming {
            kind: op::kind::SYNC_NAMES,
            flags: op::FIRST | op::MORE,
            object: ObjectId::ROOT,
            offset: 0,
            mtime: Default::default(),
            aux: 0,
            body: &op::encode(&op::SyncNames { entries }),
            payload: &[],
        };
        let outcome = target.apply_resync_op(&objects, &listing);
        assert_eq!(outcome.is_err(), is_damaged);
        assert_eq!(objects.table.get(ObjectId::FIRST).is_none(), is_damaged);
    }
}

/// Regression test: on a full disk, the damage was not recorded. The next run then trusted the
/// table, and skipped the files that had been changed under new IDs.
#[test]
fn damage_is_recorded_on_a_full_disk() {
    run_on_small_disk(c"size=4m,nr_inodes=16", |fixture| {
        let objects = fixture.open();
        let id = objects.table.insert_with_new_id(fake_entry(1)).unwrap();
        objects.table.commit(id).unwrap();
        std::fs::create_dir(fixture.path("filler")).unwrap();
        for index in 0..16 {
            let path = fixture.path(&format!("filler/{index}"));
            std::fs::write(path, vec![0; 4 << 20]).unwrap_err();
        }
        fail_a_read(&objects.table);
        std::fs::remove_dir_all(fixture.path("filler")).unwrap();
        let objects = fixture.crash_and_reopen(objects);
        assert_eq!(objects.table.id_high_water(), ObjectId(0));
    });
}

/// Regression test: a file got a new ID although the damage could not be recorded. After a crash,
/// the next run would have trusted its old ID, and skipped its changes.
#[test]
fn no_file_gets_a_second_id_until_the_damage_is_recorded() {
    testbed::require_root();
    let fixture = Fixture::new();
    fixture.create_file("file");
    let objects = fixture.open();
    let old_id = lookup_object_id(&objects, "file");
    objects.table.commit(old_id).unwrap();
    objects.table.evict_down_to(0);
    // An immutable file can be neither opened for writing nor renamed.
    let table_file = std::fs::File::open(fixture.path("hidden/objects.redb")).unwrap();
    let flags = rustix::fs::ioctl_getflags(&table_file).unwrap();
    rustix::fs::ioctl_setflags(&table_file, flags | rustix::fs::IFlags::IMMUTABLE).unwrap();
    fail_a_read(&objects.table);
    let stat = rustix::fs::stat(fixture.path("file")).unwrap();
    let lookup = objects.find_or_assign_id(objects.root(), ObjectId::ROOT, c"file", &stat);
    let commit = objects.table.commit(old_id);
    rustix::fs::ioctl_setflags(&table_file, flags).unwrap();
    assert_eq!(lookup, Err(Errno::IO));
    commit.unwrap_err();

    assert_ne!(lookup_object_id(&objects, "file"), old_id);
    let objects = fixture.crash_and_reopen(objects);
    assert_eq!(objects.table.id_high_water(), ObjectId(0));
}

/// Regression test: a write error undid all writes since the last commit. A running resync then
/// took the evicted objects for removed, and discarded IDs came back.
#[test]
fn failed_write_undoes_no_earlier_write() {
    run_on_small_disk(c"size=24m", |fixture| {
        let objects = fixture.open();
        let table = &objects.table;
        let insert = |inode| table.insert_with_new_id(fake_entry(inode)).unwrap();
        let discarded = insert(100_001);
        table.commit(discarded).unwrap();
        table.remove_ids_above(ObjectId::ROOT).unwrap();
        let evicted = insert(100_002);
        table.write_pending(None).unwrap();
        table.evict_down_to(0);

        std::fs::write(fixture.path("filler"), vec![1; 32 << 20]).unwrap_err();
        let last = (100..50_000).map(insert).last().unwrap();
        table.commit(last).unwrap_err();
        assert!(table.get(evicted).is_some() && table.get(discarded).is_none());
    });
}

/// Fills the table, and then the disk so that the IDs above the returned floor cannot be removed.
/// Also returns the highest ID.
fn fill_table_and_disk(fixture: &Fixture, table: &Table) -> (ObjectId, ObjectId) {
    // The IDs above the floor are spread over all pages of the index of inode numbers.
    let insert = |inode| table.insert_with_new_id(fake_entry(inode)).unwrap();
    let floor = (100..60_000).step_by(2).map(insert).last().unwrap();
    let last = (101..60_000).step_by(20).map(insert).last().unwrap();
    table.commit(floor).unwrap();
    // As if the disk had been too full for the preallocation, which covers unused pages too.
    let path = fixture.path("hidden/objects.redb");
    let content = std::fs::read(&path).unwrap();
    let used = content.iter().rposition(|byte| *byte != 0).unwrap();
    let file = std::fs::File::options().write(true).open(path).unwrap();
    let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    rustix::fs::fallocate(file, flags, used as u64 + 1, 1 << 30).unwrap();
    std::fs::write(fixture.path("filler"), vec![1; 32 << 20]).unwrap_err();
    (floor, last)
}

/// A secondary must be able to begin the resync that frees its disk.
#[test]
fn ids_can_be_discarded_on_a_full_disk() {
    run_on_small_disk(c"size=24m", |fixture| {
        let objects = fixture.open();
        let table = &objects.table;
        let (floor, last) = fill_table_and_disk(&fixture, table);
        objects.forget_at_least_ids_above(floor).unwrap();
        assert!(!table.is_damaged() && table.get(last).is_none());
        assert_eq!(table.id_high_water(), ObjectId(0));
        let id = table.insert_with_new_id(fake_entry(100)).unwrap();
        table.commit(id).unwrap();
        std::fs::remove_file(fixture.path("filler")).unwrap();
        let objects = fixture.crash_and_reopen(objects);
        assert!(objects.table.get(floor).is_none() && objects.table.get(id).is_some());
    });
}

/// Regression test: the table was emptied, so that a conflict copy needed space for all files.
#[test]
fn failed_discard_keeps_the_ids_and_can_be_repeated() {
    run_on_small_disk(c"size=24m", |fixture| {
        let objects = fixture.open();
        let table = &objects.table;
        let (floor, last) = fill_table_and_disk(&fixture, table);
        table.evict_down_to(0);
        for _session in 0..3 {
            objects.list_objects_above(floor);
            let err = objects.forget_ids_above(floor).unwrap_err();
            assert_eq!(err.kind(), io::ErrorKind::StorageFull);
        }
        std::fs::remove_file(fixture.path("filler")).unwrap();
        objects.list_objects_above(floor);
        objects.forget_ids_above(floor).unwrap();
        assert_eq!(table.id_high_water(), floor);
        assert!(table.get(floor).is_some() && table.get(last).is_none());
    });
}

/// Regression test: after a crash, the new table would have assigned the old IDs again, which NFS
/// clients may still hold.
#[test]
fn replaced_table_keeps_the_next_id() {
    let fixture = Fixture::new();
    let objects = fixture.open();
    let id = objects.table.insert_with_new_id(fake_entry(1)).unwrap();
    objects.table.commit(id).unwrap();
    fail_a_read(&objects.table);
    objects.clear().unwrap();
    assert!(fixture.crash_and_reopen(objects).table.next_id() > id);
}

/// Regression test: a file that a file server had opened by its ID got a second one. A resync sent
/// it under that ID, and missed the writes under the first.
#[test]
fn object_that_was_loaded_by_id_keeps_it_when_the_table_is_damaged() {
    let fixture = Fixture::new();
    fixture.create_file("file");
    let objects = fixture.open();
    let id = lookup_object_id(&objects, "file");
    objects.table.commit(id).unwrap();
    objects.table.evict_down_to(0);
    objects.table.get(id).unwrap();
    fail_a_read(&objects.table);
    assert_eq!(lookup_object_id(&objects, "file"), id);
}
