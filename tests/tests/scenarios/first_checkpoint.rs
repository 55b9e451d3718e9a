//! A first copy leaves everything marked until both disks are known to have it: the checkpoint that follows at once ends
//! that, whatever the application does meanwhile. A primary cut later compares what changed.

use crate::{LIMIT, THREADS};
use serde_json::Value;
use tests::engine::{PATIENCE, command, wait_for};
use tests::files::varied_tree;
use tests::lab::scenario;
use tests::ledger::Run;
use tests::pair::Pair;
use tests::rng::seed;

/// An operation was always under way when the checkpoint began, and the mark stayed until the one after the next.
#[test]
fn the_mark_of_a_first_copy_goes_with_the_first_checkpoint() {
    scenario("first-checkpoint", LIMIT, |lab| {
        let mut pair = Pair::prepare(lab);
        varied_tree(&pair.dir_a.join("tree"));
        pair.secondary = Some(pair.receive().spawn());
        pair.secondary().wait_ready();
        // No other checkpoint than the one that is due when the pair is in sync.
        pair.primary = Some(pair.mount().env("UNDERSTUDY_TEST_CHECKPOINT", "1h").spawn());
        pair.primary().wait_ready();
        let run = Run::start(&pair.mounted(), THREADS, seed("first-checkpoint"), false);
        pair.wait_in_sync();
        let gone = wait_for(PATIENCE, || (!everything(&pair)).then_some(()));
        assert!(
            gone.is_some(),
            "everything is marked still: {}",
            pair.primary().stderr()
        );
        run.stop();
        pair.finish();
    });
}

/// Whether a resync would compare everything.
fn everything(pair: &Pair) -> bool {
    let output = command(&pair.a)
        .args(["resync", "pair", "--estimate", "--json"])
        .output()
        .expect("run nsenter");
    assert!(
        output.status.success(),
        "resync --estimate: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    let said: Value =
        serde_json::from_slice(&output.stdout).expect("resync --estimate --json is JSON");
    said["everything"]
        .as_bool()
        .unwrap_or_else(|| panic!("no `everything` in {said}"))
}
