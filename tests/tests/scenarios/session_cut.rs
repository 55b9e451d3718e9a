//! A replication session that is interrupted during its setup must not cause a full comparison.

use crate::LIMIT;
use std::fs;
use tests::engine::{DEFAULT_TIMEOUT, OutputEvent};
use tests::lab::run_scenario;
use tests::pair::Pair;

/// Regression test: the primary recorded a replication session's sequence number only after both
/// connections were established. If it died between them, only the secondary had the number, which
/// looks like a disk restored from an image.
#[test]
fn crash_during_session_setup_does_not_force_full_resync() {
    run_scenario("session-cut", LIMIT, |lab| {
        let mut pair = Pair::start_in_sync(lab);
        fs::write(pair.mount_path().join("file"), "content").expect("write");
        pair.primary.take().expect("the primary is running").kill();
        pair.primary = Some(
            pair.primary_engine_command()
                .env("UNDERSTUDY_TEST_FAIL", "session-noted:1")
                .spawn(),
        );
        pair.primary
            .as_mut()
            .expect("the primary was started")
            .wait_exit(DEFAULT_TIMEOUT);
        pair.primary = Some(pair.primary_engine_command().spawn());
        pair.primary().wait_ready();
        pair.primary().wait_for_event_since(
            0,
            "a resync of the dirty regions",
            DEFAULT_TIMEOUT,
            |event| {
                matches!(
                    event,
                    OutputEvent::State { reason, .. }
                        if reason.contains("only the changed data is compared")
                )
            },
        );
        pair.wait_in_sync();
        pair.stop_and_compare();
    });
}

/// Regression test: the handshake timed out after the secondary had recorded the session number, so
/// the primary's next attempt looked like a disk restored from an image.
#[test]
fn handshake_timeout_does_not_force_full_resync() {
    run_scenario("handshake-timeout", LIMIT, |lab| {
        let mut pair = Pair::start_in_sync(lab);
        fs::write(pair.mount_path().join("file"), "content").expect("write");
        pair.primary.take().expect("the primary is running").stop();
        pair.secondary
            .take()
            .expect("the secondary is running")
            .stop();
        let hold = pair.b.dir.join("admission-hold");
        let hold_from_test = pair.b.path_from_test_process(&hold);
        fs::write(&hold_from_test, "").expect("create the hold file");
        pair.secondary = Some(
            pair.secondary_engine_command()
                .env(
                    "UNDERSTUDY_TEST_ADMISSION_HOLD",
                    hold.to_str().expect("a UTF-8 path"),
                )
                .spawn(),
        );
        pair.secondary().wait_ready();
        pair.primary = Some(pair.primary_engine_command().spawn());
        pair.primary().wait_for_event_since(0, "the handshake timeout", DEFAULT_TIMEOUT, |event| {
            matches!(event, OutputEvent::State { reason_code, .. } if reason_code == "unreachable")
        });
        fs::remove_file(&hold_from_test).expect("remove the hold file");
        pair.primary().wait_ready();
        let resync = pair.primary().wait_for_event_since(0, "a resync", DEFAULT_TIMEOUT, |event| {
            matches!(event, OutputEvent::State { reason, .. } if reason.contains(" is compared"))
        });
        let expected = "only the changed data is compared";
        assert!(
            matches!(&resync, OutputEvent::State { reason, .. } if reason.contains(expected)),
            "{resync:?}"
        );
        pair.wait_in_sync();
        pair.stop_and_compare();
    });
}
