//! Tests of the state that a secondary records when a disk fails.

use super::{Secondary, SecondaryDirectory};
use crate::engine::mount::private::PrivateTree;
use crate::engine::options::{DirectoryOptions, Listen, ReceiveOptions, RuntimeDirs, Transport};
use crate::engine::out_of_band::ctime_scan;
use crate::engine::records::registry::Registry;
use crate::identity::{IdentityStore, Location, META_DIR, boot_id};
use crate::sys::run_in_private_mount_namespace;
use fsrepl_net::wire::keys::Auth;
use fsrepl_types::identity::{ConflictCopy, ConflictScope, Identity, Side};
use fsrepl_types::report::DataState;
use std::fs::{self, File};
use std::sync::Arc;
use std::time::{Duration, Instant};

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
            dirs,
        };
        let (store, identity) = self.open_store();
        Secondary::new(
            options,
            Vec::new(),
            store,
            identity,
            registry,
            Arc::new(|_| ()),
        )
    }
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
        secondary.advance_identity_revision();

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
        let tree = PrivateTree::open(&replica.directories[0].path).unwrap();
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
                session: with_finding.session,
            }
        );
    });
}
