use super::*;
use crate::identity::{FILE, META_DIR, boot_id};
use fsrepl_types::identity::Side;
use fsrepl_types::report::DataState;
use std::fs::{self, File};

const ALL: [&str; 3] = ["data", "wal", "logs"];

/// Directories that stand for the disks of one node.
struct Disks(tempfile::TempDir);

impl Disks {
    /// Creates a replica of all three directories that was last in sync as `side`.
    fn in_sync(side: Side) -> Disks {
        let disks = Disks(tempfile::tempdir().unwrap());
        let (store, _) = disks.open(&ALL).unwrap();
        let mut identity = store.create_identity("app");
        store.store(&identity).unwrap();
        identity.record_in_sync(side, boot_id().unwrap());
        identity.record_clean_close();
        store.store(&identity).unwrap();
        disks
    }

    fn identity_file(&self, name: &str) -> PathBuf {
        self.0.path().join(name).join(META_DIR).join(FILE)
    }

    fn location(&self, name: &str, directory: &str) -> Location {
        let path = self.0.path().join(directory);
        fs::create_dir_all(&path).unwrap();
        Location::read(name, path.clone(), File::open(path).unwrap().into()).unwrap()
    }

    fn open(&self, names: &[&str]) -> Result<(IdentityStore, Option<Identity>), Failure> {
        IdentityStore::open(names.iter().map(|name| self.location(name, name)).collect())
    }

    fn open_without(&self, missing: &str) -> (IdentityStore, Identity) {
        let location = |name: &str| match name == missing {
            true => Location::unavailable(name, name.into()),
            false => self.location(name, name),
        };
        let (store, identity) = IdentityStore::open(ALL.map(location).into()).unwrap();
        (store, identity.unwrap())
    }

    fn load(&self, names: &[&str]) -> Identity {
        self.open(names).unwrap().1.unwrap()
    }

    fn update(&self, names: &[&str], change: impl FnOnce(&mut Identity)) -> Identity {
        let (store, identity) = self.open(names).unwrap();
        let mut identity = identity.unwrap();
        change(&mut identity);
        store.store(&identity).unwrap();
        identity
    }

    fn read_files(&self) -> [Vec<u8>; 3] {
        ALL.map(|name| fs::read(self.identity_file(name)).unwrap())
    }
}

fn begin_generation(identity: &mut Identity) {
    identity.begin_generation(Uuid::new_v4(), &[], boot_id().unwrap());
}

fn states(identity: &Identity) -> Vec<MemberState> {
    identity
        .directories
        .iter()
        .map(|member| member.state)
        .collect()
}

/// The directories are written concurrently, so a crash can leave any subset of them changed.
#[test]
fn interrupted_change_is_loaded_completely_or_not_at_all() {
    for written in 0..1 << ALL.len() {
        let disks = Disks::in_sync(Side::Primary);
        let (before, old_files) = (disks.load(&ALL), disks.read_files());
        let after = disks.update(&ALL, begin_generation);
        for (index, name) in ALL.iter().enumerate() {
            if written & 1 << index == 0 {
                fs::write(disks.identity_file(name), &old_files[index]).unwrap();
            }
        }
        let expected = if written == 0 { before } else { after };
        assert_eq!(disks.load(&ALL), expected, "written: {written:03b}");
        // The next change brings all directories up to date.
        let next = disks.update(&ALL, begin_generation);
        assert_eq!(
            (disks.load(&ALL), next.data_state()),
            (next, DataState::Uptodate)
        );
    }
}

#[test]
fn rolled_back_directory_makes_the_replica_inconsistent() {
    for (index, name) in ALL.iter().enumerate() {
        let disks = Disks::in_sync(Side::Primary);
        let image = disks.read_files();
        let (store, identity) = disks.open(&ALL).unwrap();
        let mut newest = identity.unwrap();
        begin_generation(&mut newest);
        store.store(&newest).unwrap();
        store.advance_revision(&newest);
        fs::write(disks.identity_file(name), &image[index]).unwrap();
        // Recording another change must not erase the evidence.
        let loaded = disks.update(&ALL, |_| ());
        assert_eq!(loaded, disks.load(&ALL));
        assert_eq!(states(&loaded)[index], MemberState::RolledBack);
        assert_eq!(
            (loaded.current, loaded.data_state()),
            (newest.current, DataState::Inconsistent)
        );
        assert!(loaded.for_directory(index).unwrap().base.is_nil());
        assert!(
            loaded.state.has_unreplicated_writes(),
            "a conflict copy is still required"
        );
    }
}

#[test]
fn replaced_disk_makes_even_the_last_primary_inconsistent() {
    let disks = Disks::in_sync(Side::Primary);
    fs::remove_dir_all(disks.0.path().join("data")).unwrap();
    let loaded = disks.load(&ALL);
    assert_eq!(states(&loaded)[0], MemberState::Replaced);
    assert_eq!(
        (loaded.data_state(), loaded.for_directory(0)),
        (DataState::Inconsistent, None)
    );
}

#[test]
fn newly_configured_directory_is_up_to_date_only_on_last_primary() {
    let names = ["new", "data", "wal", "logs"];
    for (side, expected) in [
        (Side::Primary, DataState::Uptodate),
        (Side::Secondary, DataState::Inconsistent),
    ] {
        let disks = Disks::in_sync(side);
        let (before, loaded) = (disks.load(&ALL), disks.load(&names));
        assert_eq!(states(&loaded)[0], MemberState::Added);
        assert_eq!((loaded.set, loaded.data_state()), (before.set, expected));
    }
}

#[test]
fn readded_directory_is_out_of_date_on_the_secondary() {
    let disks = Disks::in_sync(Side::Secondary);
    let before = disks.load(&ALL);
    let newest = disks.update(&["wal"], |identity| identity.session += 1);
    assert_eq!(
        (newest.set, newest.data_state()),
        (before.set, DataState::Uptodate)
    );
    let loaded = disks.load(&ALL);
    assert_eq!(loaded.session, newest.session);
    assert_eq!(
        states(&loaded),
        [
            MemberState::RolledBack,
            MemberState::Current,
            MemberState::RolledBack
        ]
    );
    assert_eq!(loaded.data_state(), DataState::Inconsistent);
}

/// Regression test: the directory received a new set ID, so the peer refused it permanently.
#[test]
fn readded_directory_keeps_its_uuid_and_is_compared_in_full() {
    for (side, expected) in [
        (Side::Primary, DataState::Uptodate),
        (Side::Secondary, DataState::Inconsistent),
    ] {
        let disks = Disks::in_sync(side);
        let before = disks.load(&ALL);
        disks.update(&ALL[..2], |_| ());
        disks.update(&ALL, |_| ());
        let mut loaded = disks.load(&ALL);
        let directory = loaded.for_directory(2).unwrap();
        assert_eq!(directory.set, before.directories[2].set);
        assert!(directory.base.is_nil());
        assert_eq!(loaded.data_state(), expected);
        begin_generation(&mut loaded);
        assert!(loaded.directories[2].readded && !loaded.directories[1].readded);
        loaded.record_in_sync(side, boot_id().unwrap());
        assert!(!loaded.directories[2].readded);
    }
}

#[test]
fn incomplete_directory_does_not_become_valid_by_being_readded() {
    let disks = Disks::in_sync(Side::Primary);
    disks.update(&ALL, |identity| {
        identity.directories[2].state = MemberState::Receiving
    });
    disks.update(&ALL[..2], |_| ());
    assert_eq!(disks.load(&ALL).data_state(), DataState::Inconsistent);
}

/// Regression test: after a change of the path, the primary served an empty directory.
#[test]
fn empty_directory_cannot_replace_replicated_one_on_last_primary() {
    let names = ["data", "wal", "moved"];
    let disks = Disks::in_sync(Side::Primary);
    let loaded = disks.load(&names);
    assert_eq!(states(&loaded)[2], MemberState::Replaced);
    assert_eq!(loaded.data_state(), DataState::Inconsistent);

    let locations = [("data", "data"), ("wal", "wal"), ("logs", "moved")];
    let opened = IdentityStore::open(
        locations
            .map(|(name, disk)| disks.location(name, disk))
            .into(),
    );
    assert_eq!(
        states(&opened.unwrap().1.unwrap())[2],
        MemberState::Replaced
    );

    fs::write(disks.0.path().join("moved/file"), "").unwrap();
    assert_eq!(states(&disks.load(&names))[2], MemberState::Added);
    let secondary = Disks::in_sync(Side::Secondary).load(&names);
    assert_eq!(secondary.data_state(), DataState::Inconsistent);
}

/// Regression test: the volume began a new replica set, which the quorum arbitrated separately.
#[test]
fn volumes_continue_the_replica_of_the_directories_that_they_replace() {
    for side in [Side::Primary, Side::Secondary] {
        let disks = Disks::in_sync(side);
        let before = disks.load(&ALL);
        let open_volume = || {
            let source = disks.location("logs", "logs");
            let volume = Location {
                source: source.record.clone(),
                ..disks.location("disk", "images")
            };
            let (store, identity) =
                IdentityStore::open_with_sources(vec![volume], vec![source]).unwrap();
            (store, identity.unwrap())
        };
        let (store, mut identity) = open_volume();
        assert_eq!(
            (identity.set, identity.current),
            (before.set, before.current)
        );
        assert_eq!(
            identity.data_state() == DataState::Uptodate,
            side == Side::Primary
        );

        // A rollback of the configuration must find what was recorded meanwhile.
        let next = Uuid::new_v4();
        store
            .store_change(&mut identity, &IdentityChange::RecordIntent(next))
            .unwrap();
        assert!(!disks.identity_file("images").exists());
        let rolled_back = disks.load(&ALL);
        assert_eq!(
            (rolled_back.intent, rolled_back.directories),
            (Some(next), before.directories)
        );

        let (store, mut identity) = open_volume();
        identity.begin_generation(next, &[], boot_id().unwrap());
        store.store(&identity).unwrap();
        let (_, committed) = IdentityStore::open(vec![disks.location("disk", "images")]).unwrap();
        assert_eq!(
            committed.map(|found| (found.set, found.current)),
            Some((before.set, next))
        );
        assert_eq!(disks.load(&ALL).current, before.current);
    }
}

/// Regression test: the empty directory counted as a substitute for the one that the
/// volume replaces.
#[test]
fn empty_directory_can_be_added_together_with_a_move_into_a_volume() {
    let disks = Disks::in_sync(Side::Primary);
    let volume = Location {
        source: disks.location("logs", "logs").record,
        ..disks.location("disk", "images")
    };
    let [data, wal, new] = ["data", "wal", "new"].map(|name| disks.location(name, name));
    let (_, identity) = IdentityStore::open(vec![data, wal, volume, new]).unwrap();
    assert_eq!(identity.unwrap().data_state(), DataState::Uptodate);
}

/// Regression test: the directory received a copy in the former layout, which does not list it.
#[test]
fn directory_can_be_readded_together_with_a_move_into_a_volume() {
    let disks = Disks::in_sync(Side::Primary);
    let before = disks.load(&ALL);
    disks.update(&["data", "logs"], |_| ());
    let open = || {
        let source = disks.location("logs", "logs");
        let volume = Location {
            source: source.record.clone(),
            ..disks.location("disk", "images")
        };
        let [data, wal] = ["data", "wal"].map(|name| disks.location(name, name));
        let (store, identity) =
            IdentityStore::open_with_sources(vec![data, wal, volume], vec![source]).unwrap();
        (store, identity.unwrap())
    };
    let (store, mut identity) = open();
    let intent = IdentityChange::RecordIntent(Uuid::new_v4());
    store.store_change(&mut identity, &intent).unwrap();
    let readded = &open().1.directories[1];
    assert_eq!(
        (readded.set, readded.state, readded.readded),
        (before.directories[1].set, MemberState::Current, true)
    );
}

#[test]
fn volume_replaces_a_directory_only_if_that_is_intact() {
    for name in ["logs", "disk"] {
        let load = |disks: &Disks, source: &Disks| {
            let volume = Location {
                source: source.location("logs", "logs").record,
                ..disks.location(name, "images")
            };
            let [data, wal] = ["data", "wal"].map(|name| disks.location(name, name));
            let (_, identity) = IdentityStore::open(vec![data, wal, volume]).unwrap();
            identity.unwrap().data_state()
        };
        let (disks, other) = (Disks::in_sync(Side::Primary), Disks::in_sync(Side::Primary));
        assert_eq!(load(&disks, &disks), DataState::Uptodate);
        assert_eq!(load(&disks, &other), DataState::Inconsistent);

        let [.., older] = disks.read_files();
        let (store, identity) = disks.open(&ALL).unwrap();
        let identity = identity.unwrap();
        store.store(&identity).unwrap();
        store.advance_revision(&identity);
        fs::write(disks.identity_file("logs"), older).unwrap();
        assert_eq!(load(&disks, &disks), DataState::Inconsistent);
        fs::remove_file(disks.identity_file("logs")).unwrap();
        assert_eq!(load(&disks, &disks), DataState::Inconsistent);

        let secondary = Disks::in_sync(Side::Secondary);
        assert_eq!(load(&secondary, &secondary), DataState::Inconsistent);
    }
}

#[test]
fn directories_can_be_renamed_and_reordered() {
    let disks = Disks::in_sync(Side::Secondary);
    let before = disks.load(&ALL);
    let locations = [("journal", "wal"), ("data", "data"), ("logs", "logs")];
    let opened = IdentityStore::open(
        locations
            .map(|(name, disk)| disks.location(name, disk))
            .into(),
    );
    let loaded = opened.unwrap().1.unwrap();
    assert_eq!(loaded.directories[0].set, before.directories[1].set);
    assert_eq!(loaded.data_state(), DataState::Uptodate);
}

#[test]
fn swapped_cloned_and_foreign_disks_are_refused() {
    let (disks, other) = (Disks::in_sync(Side::Primary), Disks::in_sync(Side::Primary));
    for (locations, reason) in [
        (
            [disks.location("data", "wal"), disks.location("wal", "data")],
            "holds the data of",
        ),
        (
            [
                disks.location("data", "data"),
                disks.location("wal", "data"),
            ],
            "holds the data of",
        ),
        (
            [disks.location("data", "data"), other.location("wal", "wal")],
            "different replicas",
        ),
    ] {
        let failure = IdentityStore::open(locations.into()).unwrap_err();
        assert_eq!(failure.kind, FailureKind::Refused);
        assert!(failure.reason.contains(reason), "{failure}");
    }
}

#[test]
fn nothing_is_written_while_a_directory_is_unavailable() {
    for missing in ALL {
        let disks = Disks::in_sync(Side::Primary);
        let alone = disks.update(&ALL, begin_generation);
        let files = disks.read_files();
        let (store, identity) = disks.open_without(missing);
        assert_eq!(identity, alone);
        assert!(store.store(&identity).is_err());
        assert_eq!(disks.read_files(), files);
    }
}

#[test]
fn replica_stays_outdated_when_missing_disk_returns() {
    let disks = Disks::in_sync(Side::Primary);
    let old_files = disks.read_files();
    disks.update(&ALL, begin_generation);
    fs::write(disks.identity_file("data"), &old_files[0]).unwrap();
    fs::write(disks.identity_file("logs"), &old_files[2]).unwrap();
    let (store, mut identity) = disks.open_without("wal");
    identity.mark_superseded_by_peer_generation(Uuid::new_v4());
    store.store_on_any_disk(&identity).unwrap();
    assert_eq!(disks.load(&ALL), identity);
    assert_eq!(identity.data_state(), DataState::Outdated);
}

#[test]
fn remount_of_one_disk_counts_as_page_cache_loss_for_whole_replica() {
    let (disks, boot) = (Disks::in_sync(Side::Primary), boot_id().unwrap());
    // An open descriptor keeps the inode, and with it the marker, in memory.
    let roots = ALL.map(|name| File::open(disks.0.path().join(name)).unwrap());
    disks.update(&ALL, |identity| {
        identity.begin_mirroring(Side::Primary, boot.clone())
    });
    assert!(!disks.load(&ALL).has_lost_page_cache(&boot));
    cache_marker::set(roots[1].as_fd(), false);
    assert!(disks.load(&ALL).has_lost_page_cache(&boot));
}

#[test]
fn disk_restored_from_recent_image_is_detected() {
    let disks = Disks::in_sync(Side::Secondary);
    let image = disks.read_files();
    let (store, identity) = disks.open(&ALL).unwrap();
    let identity = identity.unwrap();
    store.store(&identity).unwrap();
    store.advance_revision(&identity);
    fs::write(disks.identity_file("wal"), &image[1]).unwrap();
    assert_eq!(states(&disks.load(&ALL))[1], MemberState::RolledBack);
}

/// Writes light checkpoint `number` to all directories.
fn write_light_checkpoint(disks: &Disks, number: u64) {
    let (store, identity) = disks.open(&ALL).unwrap();
    let record = CheckpointRecord::new(&identity.unwrap(), number);
    store.write_checkpoint(record).unwrap();
}

#[test]
fn light_checkpoint_counts_only_in_its_session() {
    let disks = Disks::in_sync(Side::Secondary);
    write_light_checkpoint(&disks, 7);
    assert_eq!(disks.load(&ALL).checkpoint, 7);
    assert_eq!(disks.open_without("wal").1.checkpoint, 7);

    disks.update(&ALL, |identity| identity.checkpoint = 8);
    assert_eq!(disks.load(&ALL).checkpoint, 8);

    disks.update(&ALL, |identity| {
        identity.session += 1;
        identity.checkpoint = 3;
    });
    assert_eq!(disks.load(&ALL).checkpoint, 3);
}

#[test]
fn light_checkpoint_counts_only_if_it_is_intact_in_every_directory() {
    let disks = Disks::in_sync(Side::Primary);
    let path = disks.identity_file("wal").with_file_name("checkpoint");
    write_light_checkpoint(&disks, 7);
    let image = fs::read(&path).unwrap();
    write_light_checkpoint(&disks, 8);
    fs::write(&path, &image).unwrap();
    assert_eq!(disks.load(&ALL).checkpoint, 7);

    // The record and its digest, from `docs/internals/formats.md`.
    for at in 0..72 {
        let mut damaged = image.clone();
        damaged[at] ^= 1;
        fs::write(&path, damaged).unwrap();
        assert_eq!(disks.load(&ALL).checkpoint, 0, "byte {at}");
        fs::write(&path, &image[..at / 2]).unwrap();
        assert_eq!(disks.load(&ALL).checkpoint, 0, "{} bytes", at / 2);
    }
}
