//! The nodes have incompatible protocol versions. That is reported, and nothing is replicated.

use crate::LIMIT;
use std::fs;
use tests::lab::run_scenario;
use tests::pair::Pair;

#[test]
fn incompatible_protocol_version_is_refused() {
    run_scenario("version-skew", LIMIT, |lab| {
        let pair = Pair::create_without_starting(lab);
        fs::write(pair.dir_a.join("file"), "must not travel").expect("write");
        let secondary = pair
            .secondary_engine_command()
            .env("UNDERSTUDY_TEST_PROTOCOL_VERSION", "9999")
            .spawn();
        secondary.wait_ready();
        let mut primary = pair.primary_engine_command().spawn();
        primary.assert_reports_reason_for_not_replicating(&["incompatible protocol versions"]);
        assert!(!pair.dir_b.join("file").exists());
    });
}
