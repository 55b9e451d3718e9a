//! Tests of the state that a secondary records and reports after a failure.

use super::{Secondary, SecondaryDirectory};
use crate::engine::mount::private::PrivateTree;
use crate::engine::options::{DirectoryOptions, Listen, ReceiveOptions, RuntimeDirs, Transport};
use crate::engine::out_of_band::ctime_scan;
use crate::engine::records::registry::Registry;
use crate::id::ObjectId;
use crate::identity::{IdentityStore, Location, META_DIR, boot_id};
use crate::op;
use crate::os::resolved_dir::ResolvedDir;
use crate::os::sys::run_in_private_mount_namespace;
use crate::preserve::conflict_copy;
use crate::replica::{Compare, DirectoryHello, Hello, Welcome};
use fsrepl_net::connection_limiter::PortSlots;
use fsrepl_net::wire::keys::Auth;
use fsrepl_net::wire::{self, Channel};
use fsrepl_types::identity::{
    ConflictCopy, ConflictScope, Identity, MemberState, ReplicaState, Side,
};
use fsrepl_types::report::DataState;
use std::fs::{self, File};
use std::net::{TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use uuid::Uuid;

/// A replica of two directories that is in sync as the secondary.
struct TestReplica {
    temp: tempfile::TempDir,
    directories: Vec<DirectoryOptions>,
}

impl TestReplica {
    fn create() -> TestReplica {
        let temp = tempfile::tempdir().unwrap();
        let create_directory = |name: &str| {
            let path = temp.path().join(name);
            fs::create_dir(&path).unwrap();
            DirectoryOptions {
                name: name.into(),
                path,
                exclude: Vec::new(),
                volume: None,
            }
        };
        let directories = Vec::from(["data", "wal"].map(create_directory));
        let replica = TestReplica { temp, directories };
        let (store, _) = replica.open_store();
        let mut identity = store.create_identity("app");
        identity.record_in_sync(Side::Secondary, boot_id().unwrap());
        store.store(&identity).unwrap();
        replica
    }

    fn open_store(&self) -> (IdentityStore, Option<Identity>) {
        let read = |directory: &DirectoryOptions| {
            let root = File::open(&directory.path).unwrap();
            Location::read(&directory.name, directory.path.clone(), root.into()).unwrap()
        };
        IdentityStore::open(self.directories.iter().map(read).collect()).unwrap()
    }

    fn load_identity(&self) -> Identity {
        self.open_store().1.unwrap()
    }

    /// Returns a secondary that has the replica's identity, but has opened no directory.
    fn build_secondary(&self) -> Arc<Secondary> {
        self.build_secondary_with(Vec::new())
    }

    fn build_secondary_with(&self, directories: Vec<Arc<SecondaryDirectory>>) -> Arc<Secondary> {
        let dirs = RuntimeDirs {
            state: self.temp.path().join("state"),
            run: self.temp.path().join("run"),
        };
        let registry = Registry::new(&dirs.state);
        let options = ReceiveOptions {
            directories: self.directories.clone(),
            listen: Listen::FromDaemon(Vec::new()),
            auth: Auth::Insecure,
            name: "app".into(),
            discard_local: false,
            transport: Transport::Plain,
            peer_timeout: Duration::from_secs(1),
            snapshot_budget: None,
            keeps_throttling: true,
            points: Default::default(),
            dirs,
            clustered: None,
        };
        let (store, identity) = self.open_store();
        Secondary::new(
            options,
            directories,
            store,
            identity,
            registry,
            Arc::new(|_| ()),
        )
        .unwrap()
    }
}

/// Runs `test` with a secondary that has opened all directories of a new replica.
fn run_with_open_secondary(test: impl FnOnce(&TestReplica, &Arc<Secondary>) + Send) {
    run_in_private_mount_namespace(|| {
        let replica = TestReplica::create();
        let trees: Vec<_> = replica
            .directories
            .iter()
            .map(|directory| {
                PrivateTree::open(&ResolvedDir::resolve(&directory.path).unwrap()).unwrap()
            })
            .collect();
        let directories = trees
            .iter()
            .enumerate()
            .map(|(index, tree)| SecondaryDirectory::open(&replica.directories, index, tree, None))
            .map(|directory| Arc::new(directory.unwrap()))
            .collect();
        test(&replica, &replica.build_secondary_with(directories));
    });
}

/// Returns the handshake message of a primary that has the same history as `secondary`.
fn encode_hello(secondary: &Secondary, session: Uuid) -> Vec<u8> {
    let mut sender = Identity {
        node: Uuid::new_v4(),
        ..secondary.identity().unwrap()
    };
    sender.mark_directories_up_to_date();
    let directory = DirectoryHello {
        id_high_water: ObjectId::ROOT,
        exclude: Vec::new(),
        dirty: Vec::new(),
        limits: None,
        volume: None,
        log_positions: Default::default(),
    };
    op::encode(&Hello::Ordered {
        session,
        directories: vec![directory; sender.directories.len()],
        sender: Box::new(sender),
        incarnation: Uuid::new_v4(),
        lost_power: false,
        timeout_ms: 1000,
        sizes: Vec::new(),
    })
}

fn admit_primary(secondary: &Secondary, session: Uuid) -> Welcome {
    let hello = encode_hello(secondary, session);
    let from = "127.0.0.1:1".parse().unwrap();
    let response = secondary.respond_to_handshake(from, Channel::Ordered, &hello);
    op::decode(&response.unwrap()).unwrap()
}

/// Regression test: the move that a failed admission had recorded emptied the directory in a later
/// session, whose resync compared only the dirty regions.
#[test]
fn pending_move_is_cancelled_only_if_directory_holds_replica_data() {
    run_with_open_secondary(|replica, secondary| {
        for directory in &secondary.directories {
            fs::write(replica.directories[directory.index].path.join("file"), "x").unwrap();
            let meta_dir = &directory.meta_dir;
            conflict_copy::record_pending_move_to_conflict_copy(meta_dir, "1-a", Uuid::nil(), "")
                .unwrap();
        }
        secondary
            .update_identity(|identity| identity.directories[1].state = MemberState::Receiving)
            .unwrap();

        let welcome = admit_primary(secondary, Uuid::new_v4());
        assert_eq!(welcome.directories[0].compare, Compare::Changed);
        let list_stages = |index: usize| -> Vec<_> {
            let copies = conflict_copy::list_copies(&secondary.directories[index].meta_dir);
            copies.unwrap().iter().map(|copy| copy.moving).collect()
        };
        assert!(list_stages(0).is_empty());
        assert_eq!(list_stages(1), [Some(conflict_copy::MoveStage::Names)]);
    });
}

/// Regression test: the failed write discarded the change in memory, so the next write to the
/// working disk made the replica up to date again.
#[test]
fn outdated_state_is_persisted_although_one_disk_has_failed() {
    for failed in 0..2 {
        let replica = TestReplica::create();
        let secondary = replica.build_secondary();
        assert_eq!(secondary.data_state(), DataState::Uptodate);
        // A regular file in place of the metadata directory makes every write fail.
        let meta_dir = replica.directories[failed].path.join(META_DIR);
        let saved = replica.temp.path().join("saved");
        fs::rename(&meta_dir, &saved).unwrap();
        fs::write(&meta_dir, "").unwrap();
        assert!(secondary.update_identity(|_| ()).is_err());

        secondary.mark_local_data_outdated();
        assert_eq!(secondary.data_state(), DataState::Outdated);
        secondary.identity.advance_revision();

        fs::remove_file(&meta_dir).unwrap();
        fs::rename(&saved, &meta_dir).unwrap();
        assert_eq!(replica.load_identity().data_state(), DataState::Outdated);
    }
}

/// Regression test: only a conflict copy was required, so the next resync did not revert the
/// modifications and the nodes kept different data.
#[test]
fn scan_error_after_out_of_band_change_forces_full_comparison() {
    run_in_private_mount_namespace(|| {
        let replica = TestReplica::create();
        let tree = PrivateTree::open(&ResolvedDir::resolve(&replica.directories[0].path).unwrap())
            .unwrap();
        let mut directory = SecondaryDirectory::open(&replica.directories, 0, &tree, None).unwrap();
        // A pipe in place of the root directory makes every scan fail.
        directory.root = std::io::pipe().unwrap().0.into();
        let (secondary, directory) = (replica.build_secondary(), Arc::new(directory));
        let run_scan = || {
            let period = ctime_scan::period_from_unix_epoch_to_now(&directory.meta_dir).unwrap();
            directory.scan.begin(&[period]);
            secondary.start_out_of_band_scan(&directory).unwrap();
            let deadline = Instant::now() + Duration::from_secs(60);
            assert!(directory.scan.wait(|| Instant::now() < deadline));
            replica.load_identity()
        };

        let without_finding = run_scan();
        assert!(!without_finding.base.is_nil());
        assert_eq!(without_finding.conflict_copy, ConflictCopy::NotRequired);

        directory.scan.record_modification_found();
        let with_finding = run_scan();
        assert!(with_finding.base.is_nil(), "the resync compares everything");
        assert_eq!(
            with_finding.conflict_copy,
            ConflictCopy::Required {
                scope: ConflictScope::Everything,
                session: with_finding.session + 1,
            }
        );
    });
}

/// Regression test: direct reads tripled the disk I/O of a resync after a power cut.
#[test]
fn page_cache_is_bypassed_after_its_loss_except_in_the_first_session_since_a_reboot() {
    let (this_boot, earlier_boot) = (boot_id().unwrap(), "an earlier boot");
    let mirrored = ReplicaState::in_sync(Side::Primary);
    for (boot, is_remounted, state, in_first_session) in [
        (earlier_boot, true, mirrored, false),
        (earlier_boot, false, mirrored, true),
        (&this_boot, true, mirrored, true),
        (earlier_boot, true, mirrored.begin_sending(), true),
        (earlier_boot, true, mirrored.begin_receiving(), true),
    ] {
        let replica = TestReplica::create();
        for directory in replica.directories.iter().filter(|_| is_remounted) {
            crate::os::sys::set_write_hint(File::open(&directory.path).unwrap().as_fd(), 0)
                .unwrap();
        }
        let (store, identity) = replica.open_store();
        let identity = Identity {
            boot_id: boot.into(),
            state: state.mark_page_cache_lost(),
            ..identity.unwrap()
        };
        store.store(&identity).unwrap();
        let secondary = replica.build_secondary();
        for expected in [in_first_session, true] {
            secondary.count_session();
            assert_eq!(
                secondary.may_have_stale_pages(),
                expected,
                "{boot} {state:?}"
            );
        }
    }
}

/// Regression test: the scan's requirement was equal to the one that the session was fulfilling, so
/// it was cleared although the session's copy lacked the modified files.
#[test]
fn requirement_from_scan_differs_from_that_of_running_session() {
    run_in_private_mount_namespace(|| {
        let replica = TestReplica::create();
        let tree = PrivateTree::open(&ResolvedDir::resolve(&replica.directories[0].path).unwrap())
            .unwrap();
        let mut directory = SecondaryDirectory::open(&replica.directories, 0, &tree, None).unwrap();
        // A pipe in place of the root directory makes the scan fail.
        directory.root = std::io::pipe().unwrap().0.into();
        let (secondary, directory) = (replica.build_secondary(), Arc::new(directory));
        secondary
            .update_identity(|identity| identity.require_conflict_copy(ConflictScope::Everything))
            .unwrap();
        let being_fulfilled = replica.load_identity().conflict_copy;

        let period = ctime_scan::period_from_unix_epoch_to_now(&directory.meta_dir).unwrap();
        directory.scan.begin(&[period]);
        directory.scan.record_modification_found();
        secondary.start_out_of_band_scan(&directory).unwrap();
        let deadline = Instant::now() + Duration::from_secs(60);
        assert!(directory.scan.wait(|| Instant::now() < deadline));

        let identity = replica.load_identity();
        assert!(identity.needs_conflict_copy());
        assert_ne!(identity.conflict_copy, being_fulfilled);
    });
}

/// Returns an accepted connection, and the thread that runs the primary's side of the handshake and
/// then closes the connection.
fn connect_as_primary(channel: Channel, hello: Vec<u8>) -> (TcpStream, JoinHandle<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let primary = std::thread::spawn(move || {
        let deadline = Instant::now() + Duration::from_secs(60);
        wire::connect(&client, &Auth::Insecure, channel, &hello, deadline).unwrap();
    });
    (listener.accept().unwrap().0, primary)
}

/// Regression test: a bulk connection whose session ended after the handshake replaced the bulk
/// connection of the next session.
#[test]
fn bulk_connection_attaches_only_to_its_own_session() {
    run_with_open_secondary(|_, secondary| {
        let (previous, current) = (Uuid::new_v4(), Uuid::new_v4());
        admit_primary(secondary, current);
        for (session, is_attached) in [(previous, false), (current, true)] {
            let hello = op::encode(&Hello::Bulk { session });
            let (stream, primary) = connect_as_primary(Channel::Bulk, hello);
            let deadline = Instant::now() + Duration::from_secs(60);
            let established =
                wire::accept(&stream, &Auth::Insecure, deadline, |_, _| Ok(Vec::new())).unwrap();
            primary.join().unwrap();
            secondary
                .serve_resync_connection(stream, established)
                .unwrap();
            let has_bulk = secondary.current.lock().as_ref().unwrap().bulk.is_some();
            assert_eq!(has_bulk, is_attached);
        }
        assert!(secondary.wait_until_applied(previous, 0).is_none());
    });
}

/// Regression test: the status stayed `uptodate` if a session failed just after its admission.
#[test]
fn status_shows_data_state_after_failed_session_start() {
    run_with_open_secondary(|replica, secondary| {
        // A damaged record of the exclude patterns makes the start of a session fail.
        let meta_dir = replica.directories[0].path.join(META_DIR);
        fs::write(meta_dir.join("excluded"), "damaged").unwrap();
        assert_eq!(secondary.status.get().0.data, DataState::Uptodate);

        let hello = encode_hello(secondary, Uuid::new_v4());
        let (stream, primary) = connect_as_primary(Channel::Ordered, hello);
        let from = stream.peer_addr().unwrap();
        let slot = PortSlots::new(8, 8).acquire(from.ip(), &stream).unwrap();
        secondary.handle_connection(stream, from, slot);
        primary.join().unwrap();

        assert_ne!(secondary.data_state(), DataState::Uptodate);
        assert_eq!(secondary.status.get().0.data, secondary.data_state());
    });
}
