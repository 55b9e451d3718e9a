//! An fsync takes 5 s on the secondary. A slow disk is not a silent peer, so the secondary must
//! stay connected.

use crate::LIMIT;
use std::fs::File;
use std::io::Write;
use std::time::{Duration, Instant};
use tests::engine::{OutputEvent, poll_until_some};
use tests::lab::run_scenario;
use tests::pair::Pair;

#[test]
fn slow_fsync_does_not_disconnect_secondary() {
    run_scenario("slow-fsync", LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        pair.secondary = Some(
            pair.secondary_engine_command()
                .env("UNDERSTUDY_TEST_FSYNC_DELAY", "5s")
                .spawn(),
        );
        pair.secondary().wait_ready();
        pair.primary = Some(pair.primary_engine_command().spawn());
        pair.primary().wait_ready();
        pair.wait_in_sync();
        let mark = pair.primary().event_count();

        let mut file = File::create(pair.mount_path().join("file")).expect("create");
        file.write_all(b"to be synced").expect("write");
        let start = Instant::now();
        let other = pair.mount_path().join("other");
        let writer = std::thread::spawn(move || {
            let start = Instant::now();
            std::fs::write(other, "not synced").expect("write");
            start.elapsed()
        });
        file.sync_all().expect("fsync");
        let fsync_time = start.elapsed();
        assert!(
            fsync_time >= Duration::from_secs(5),
            "fsync did not wait for the secondary's disk: {fsync_time:?}"
        );
        let write_time = writer.join().expect("the writer does not panic");
        assert!(
            write_time < Duration::from_secs(3),
            "a write concurrent with the fsync waited {write_time:?}"
        );
        assert_eq!(
            pair.primary().events_since(mark),
            [],
            "the secondary was disconnected for being slow"
        );
    });
}

/// Regression test: an fsync that hung on the secondary blocked the application's fsync forever.
#[test]
fn hung_fsync_disconnects_secondary() {
    run_scenario("hanging-fsync", LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        pair.secondary = Some(
            pair.secondary_engine_command()
                .env("UNDERSTUDY_TEST_FSYNC_DELAY", "1h:1")
                .spawn(),
        );
        pair.secondary().wait_ready();
        pair.primary = Some(pair.primary_engine_command().spawn());
        pair.primary().wait_ready();
        pair.wait_in_sync();
        let mark = pair.primary().event_count();
        let mut file = File::create(pair.mount_path().join("file")).expect("create");
        file.write_all(b"to be synced").expect("write");
        file.sync_all().expect("fsync");
        let is_stall_report = |event: &OutputEvent| {
            matches!(
                event,
                OutputEvent::State { state, reason, .. }
                    if state == "ALONE" && reason.contains("check its disk")
            )
        };
        pair.primary().wait_for_event_since(
            mark,
            "a report of the stalled disk",
            LIMIT,
            is_stall_report,
        );
    });
}

/// Regression test: the secondary could not acknowledge a flush to its dead primary, counted that
/// as a failed flush and recorded its complete replica as outdated, which prevents a failover.
#[test]
fn secondary_stays_up_to_date_if_primary_dies_during_a_flush() {
    run_scenario("primary-dies-in-fsync", LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        let prefix = pair.b.dir.join("hold");
        let hold = pair.b.dir.join("hold-data");
        pair.secondary = Some(
            pair.secondary_engine_command()
                .env(
                    "UNDERSTUDY_TEST_FLUSH_HOLD",
                    prefix.to_str().expect("a UTF-8 path"),
                )
                .spawn(),
        );
        pair.secondary().wait_ready();
        pair.primary = Some(pair.primary_engine_command().spawn());
        pair.primary().wait_ready();
        pair.wait_in_sync();
        let file = File::create(pair.mount_path().join("file")).expect("create");
        // After fast flushes, the secondary runs the next one in the thread of the session.
        for _ in 0..10 {
            file.sync_all().expect("fsync");
        }

        std::fs::write(&hold, "").expect("hold the next flush");
        let writer = std::thread::spawn(move || file.sync_all());
        let is_held = || std::fs::read(&hold).ok().filter(|text| !text.is_empty());
        poll_until_some(LIMIT, is_held).expect("the flush reaches the secondary");
        let mark = pair.secondary().event_count();
        pair.primary.take().expect("the engine is running").kill();
        writer
            .join()
            .expect("no panic")
            .expect_err("the engine is dead");
        // The secondary's next keepalive is answered with a reset, after which every send fails.
        let is_reset = || !pair.b.run(["ss", "-Htn"]).contains(":7400");
        poll_until_some(LIMIT, || is_reset().then_some(())).expect("the connection is reset");
        std::fs::remove_file(&hold).expect("release the flush");

        let event = pair
            .secondary()
            .wait_for_event_since(mark, "WAIT", LIMIT, |event| event.is_state("WAIT"));
        assert!(
            matches!(&event, OutputEvent::State { data, .. } if data == "uptodate"),
            "{event:?}"
        );
    });
}
