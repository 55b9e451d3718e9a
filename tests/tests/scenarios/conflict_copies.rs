//! Conflict copies, and the records that protect them, are removed only on explicit request.

use crate::LIMIT;
use std::fs;
use std::path::Path;
use tests::engine::{DEFAULT_TIMEOUT, understudy_command};
use tests::lab::run_scenario;
use tests::pair::Pair;
use tests::survivors::{Versions, list_conflict_copies, write_files_with_unique_content};

/// Prepares a first start in which both nodes have data, and returns the secondary's original file
/// versions.
fn prepare_first_start_with_data_on_both(pair: &Pair) -> Versions {
    write_files_with_unique_content(&pair.dir_a, "primary", &["shared"]);
    write_files_with_unique_content(&pair.dir_b, "secondary", &["shared", "dir/one", "dir/two"]);
    Versions::read_from_tree(&pair.dir_b)
}

fn complete_first_start(pair: &mut Pair) {
    pair.secondary = Some(
        pair.secondary_engine_command()
            .args(["--discard-local"])
            .spawn(),
    );
    pair.secondary().wait_ready();
    pair.primary = Some(pair.primary_engine_command().spawn());
    pair.primary().wait_ready();
    pair.wait_in_sync();
}

fn conflict_copy_id(tree: &Path) -> String {
    let id = tree.parent().and_then(Path::file_name).expect("an ID");
    id.to_string_lossy().into_owned()
}

#[test]
fn conflict_copy_cannot_be_removed_while_files_are_moved_into_it() {
    run_scenario("copies-pending", LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        let local = prepare_first_start_with_data_on_both(&pair);
        let receive = pair.secondary_engine_command().args(["--discard-local"]);
        let mut secondary = receive
            .env("UNDERSTUDY_TEST_STEP", "move-name:1:crash")
            .spawn();
        secondary.wait_ready();
        let mut primary = pair.primary_engine_command().spawn();
        secondary.wait_exit(DEFAULT_TIMEOUT);
        primary.kill();

        let mut secondary = pair.secondary_engine_command().spawn();
        secondary.wait_ready();
        let id = conflict_copy_id(&list_conflict_copies(&pair.dir_b)[0]);
        let removal = understudy_command(&pair.b)
            .args(["conflicts", "pair", "remove", &id])
            .output();
        assert_eq!(removal.expect("run nsenter").status.code(), Some(3));
        secondary.stop();
        pair.start();
        local.assert_in_replica_or_conflict_copy(&pair.replica_path());
        pair.stop_and_compare();
    });
}

#[test]
fn release_command_refuses_when_conflict_copies_cannot_be_listed() {
    run_scenario("copies-unlisted", LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        let local = prepare_first_start_with_data_on_both(&pair);
        complete_first_start(&mut pair);
        pair.primary.take().expect("the primary runs").stop();
        pair.secondary.take().expect("the secondary runs").stop();
        fs::write(pair.dir_b.join(".understudy/conflicts/notes.txt"), "x").expect("write");
        let release = |args: &[&str]| {
            let output = understudy_command(&pair.b)
                .arg("release")
                .args(args)
                .output();
            output.expect("run nsenter").status.success()
        };
        assert!(!release(&[]));
        local.assert_in_replica_or_conflict_copy(&pair.dir_b);
        assert!(release(&["--accept", "conflicts"]));
    });
}
