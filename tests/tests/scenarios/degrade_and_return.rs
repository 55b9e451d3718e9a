//! The primary starts degraded, is joined by a secondary, loses it, makes every kind of change and
//! is joined again.

use crate::LIMIT;
use std::fs;
use tests::files::{create_varied_tree, patterned_bytes};
use tests::lab::run_scenario;
use tests::pair::Pair;

#[test]
fn changes_made_while_degraded_are_resynced() {
    run_scenario("degrade", LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        pair.primary = Some(pair.primary_engine_command().args(["--alone"]).spawn());
        pair.primary().wait_ready();
        pair.primary().wait_state("ALONE", "uptodate");
        fs::create_dir(pair.mount_path().join("tree")).expect("create");
        create_varied_tree(&pair.mount_path().join("tree"));
        pair.restart_secondary();
        pair.assert_equal();

        pair.kill_secondary_and_wait_degraded();
        let root = pair.mount_path();
        fs::rename(root.join("tree"), root.join("moved")).expect("rename");
        fs::remove_file(root.join("moved/plain")).expect("remove");
        fs::create_dir(root.join("moved/plain")).expect("replace a file with a directory");
        fs::hard_link(root.join("moved/xattr"), root.join("moved/empty/second")).expect("link");
        fs::write(root.join("moved/big"), patterned_bytes(300_000)).expect("rewrite");
        create_varied_tree(&root.join("again"));
        pair.restart_secondary();
        pair.stop_and_compare();
    });
}

#[test]
fn primary_waits_for_secondary_unless_allowed_to_run_degraded() {
    run_scenario("waits", LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        pair.primary = Some(pair.primary_engine_command().spawn());
        pair.primary().wait_state("WAIT", "uptodate");
        let ready = pair
            .primary()
            .events_since(0)
            .contains(&tests::engine::OutputEvent::Ready);
        assert!(!ready, "the primary became ready without a secondary");
        pair.secondary = Some(pair.secondary_engine_command().spawn());
        pair.primary().wait_ready();
        pair.wait_in_sync();
        pair.stop_and_compare();
    });
}
