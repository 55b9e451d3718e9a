//! A check with `on_failure = "failover"` fails.

use crate::common::assert_fails_over;
use std::fs;
use tests::cluster::Setup;

#[test]
fn failed_health_check_triggers_failover() {
    assert_fails_over(
        "c-check",
        Setup {
            check: Some("failover"),
            ..Setup::default()
        },
        |lab, _| {
            fs::write(lab.dir.join("a.sick"), "").expect("make the check fail on a");
        },
    );
}
