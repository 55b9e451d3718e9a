//! The receiver's directory holds data that is unrelated to the sender's. The sender is refused
//! unless the operator passes `--discard-local`, and the data is then saved as a conflict copy.

use crate::LIMIT;
use std::fs;
use tests::lab::run_scenario;
use tests::pair::Pair;

#[test]
fn unrelated_replica_is_refused_then_saved_as_conflict_copy() {
    run_scenario("unrelated-data", LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        fs::write(pair.dir_a.join("mine"), "of the primary").expect("write");
        fs::write(pair.dir_b.join("theirs"), "not a replica").expect("write");
        let mut secondary = pair.secondary_engine_command().spawn();
        let mut primary = pair.primary_engine_command().spawn();
        secondary.assert_reports_reason_for_not_replicating(&["discard-local"]);
        assert_eq!(
            fs::read_to_string(pair.dir_b.join("theirs")).expect("kept"),
            "not a replica"
        );
        assert!(!pair.dir_b.join("mine").exists());
        secondary.kill();
        primary.kill();

        pair.secondary = Some(
            pair.secondary_engine_command()
                .args(["--discard-local"])
                .spawn(),
        );
        pair.secondary().wait_ready();
        pair.primary = Some(pair.primary_engine_command().spawn());
        pair.primary().wait_ready();
        pair.wait_in_sync();
        assert!(!pair.replica_path().join("theirs").exists());
        // Regression check: the data used to be overwritten without a conflict copy.
        let kept = fs::read_dir(pair.dir_b.join(".understudy/conflicts"))
            .expect("the conflict copy directory exists")
            .flatten()
            .next()
            .expect("a conflict copy exists");
        assert_eq!(
            fs::read_to_string(kept.path().join("tree/theirs")).expect("kept"),
            "not a replica"
        );
        pair.stop_and_compare();
    });
}
