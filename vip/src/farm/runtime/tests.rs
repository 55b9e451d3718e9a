//! Tests a farm without addresses, which needs no privileges.

use super::Farm;
use crate::farm::limits::HEARTBEAT_INTERVAL;
use crate::farm::settings::Settings;
use std::time::Duration;

/// Starts one of two servers. Returns it and the time, once it is serving alone.
fn start_single_server() -> (Farm, Duration) {
    let mut now = Duration::ZERO;
    let mut farm = Farm::new(Settings::new("web", &["a", "b"]), "a", now).unwrap();
    farm.set_application_ready(true, now);
    for _ in 0..20 {
        now += HEARTBEAT_INTERVAL;
        farm.tick(now);
    }
    assert!(farm.is_serving());
    (farm, now)
}

/// Regression test: the status showed no error although a virtual IP was still missing.
#[test]
fn new_rules_do_not_hide_a_failed_repair() {
    let (mut farm, now) = start_single_server();
    farm.repair_error = Some("failed to add the address".to_owned());
    let epoch = farm.status(now).epoch;
    farm.set_application_ready(false, now);
    farm.tick(now);
    assert!(farm.membership.loaded_plan().unwrap().stamp.epoch > epoch);
    assert!(farm.status(now).error.is_some());
}

/// Regression test: the error remained until the next change of the map.
#[test]
fn load_error_ends_when_the_loaded_rules_are_current_again() {
    let (mut farm, now) = start_single_server();
    farm.load_error = Some("nft timed out".to_owned());
    farm.tick(now);
    assert_eq!(farm.status(now).error, None);
}
