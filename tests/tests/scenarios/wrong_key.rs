//! The nodes have different keys. Both report that, and nothing is replicated.

use crate::LIMIT;
use std::fs;
use tests::lab::run_scenario;
use tests::pair::{Pair, create_key};

#[test]
fn mismatched_keys_are_reported_on_both_nodes() {
    run_scenario("wrong-key", LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        fs::write(pair.dir_a.join("secret"), "must not travel").expect("write");
        let mut secondary = pair.secondary_engine_command().spawn();
        secondary.wait_ready();
        pair.key = create_key(&lab.dir.join("other.key"), 2);
        let mut primary = pair.primary_engine_command().spawn();
        primary.assert_reports_reason_for_not_replicating(&["key"]);
        secondary.assert_reports_reason_for_not_replicating(&["key"]);
        assert!(!pair.dir_b.join("secret").exists());
        assert!(
            secondary.is_running(),
            "an unauthenticated client terminated the secondary"
        );
    });
}

#[test]
fn group_readable_key_file_is_refused() {
    run_scenario("open-key", LIMIT, |lab| {
        let pair = Pair::create_without_starting(lab);
        let mode = std::os::unix::fs::PermissionsExt::from_mode(0o640);
        fs::set_permissions(&pair.key, mode).expect("chmod");
        let mut primary = pair.primary_engine_command().spawn();
        let status = primary.wait_exit(tests::engine::DEFAULT_TIMEOUT);
        assert!(matches!(status.code(), Some(2 | 3)), "{status}");
        assert!(
            primary.stderr().contains("0600") || primary.stderr().contains("chmod"),
            "{}",
            primary.stderr()
        );
    });
}
