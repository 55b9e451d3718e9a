//! The secondary's file system is frozen, while its engine and the network keep working.

use crate::LIMIT;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::time::Duration;
use tests::engine::{DEFAULT_TIMEOUT, OutputEvent, poll_until_some};
use tests::fault_injection::loop_disk::LoopDisk;
use tests::lab::run_scenario;
use tests::pair::Pair;

/// Twice the time after which a stalled secondary is disconnected.
const FREEZE: Duration = Duration::from_secs(10);

/// Regression test: keepalives and later writes that the secondary's kernel accepted counted as
/// progress, so writes were blocked until a checkpoint timed out, up to a minute later.
#[test]
fn frozen_secondary_is_dropped_and_later_resynced() {
    run_scenario("frozen-secondary-disk", LIMIT, |lab| {
        let (a, b) = (lab.start_host("a"), lab.start_host("b"));
        let disk = LoopDisk::create(b.dir.join("disk"), 64);
        disk.mount(&b);
        let (dir_a, dir_b) = (a.dir.join("data"), disk.mount_point().join("data"));
        let mut pair = Pair::create_on_hosts(lab, a, b, dir_a, dir_b);
        pair.start_with_mount_options(&["--ack", "memory"]);
        let file = File::create(pair.mount_path().join("file")).expect("create");
        let mark = pair.primary().event_count();

        let stall = disk.stall(&pair.b, FREEZE);
        // The write returns when the secondary is disconnected, or else after the thaw. In the
        // second case, the primary never reports a stall.
        file.write_all_at(&[7; 8192], 0).expect("write");
        drop(file);
        let is_stall_report = |event: &OutputEvent| {
            matches!(
                event,
                OutputEvent::State { reason_code, .. } if reason_code == "peer_stalled"
            )
        };
        pair.primary().wait_for_event_since(
            mark,
            "a report of the stalled disk",
            DEFAULT_TIMEOUT,
            is_stall_report,
        );
        fs::write(pair.mount_path().join("meanwhile"), "degraded").expect("write while degraded");

        drop(stall);
        pair.wait_in_sync();
        pair.stop_and_compare();
    });
}

/// Regression test: if only flushes hung, the application's fsync was blocked for 30 s.
#[test]
fn flush_that_hangs_on_an_idle_device_ends_the_session() {
    run_scenario("hung-secondary-flush", LIMIT, |lab| {
        let (a, b) = (lab.start_host("a"), lab.start_host("b"));
        // A separate device, so that the writes of other tests do not count as progress.
        let disk = LoopDisk::create(b.dir.join("disk"), 64);
        disk.mount(&b);
        let (dir_a, dir_b) = (a.dir.join("data"), disk.mount_point().join("data"));
        let mut pair = Pair::create_on_hosts(lab, a, b, dir_a, dir_b);
        pair.secondary = Some(
            pair.secondary_engine_command()
                .env("UNDERSTUDY_TEST_HANG", "flush-objects:1")
                .spawn(),
        );
        pair.secondary().wait_ready();
        // No periodic checkpoint writes to the device either.
        pair.primary = Some(
            pair.primary_engine_command()
                .env("UNDERSTUDY_TEST_CHECKPOINT", "1h")
                .spawn(),
        );
        pair.primary().wait_ready();
        pair.wait_in_sync();
        let mark = pair.primary().event_count();

        let file = File::create(pair.mount_path().join("file")).expect("create");
        file.write_all_at(&[7; 8192], 0).expect("write");
        file.sync_all().expect("fsync");
        // The primary's own limit for a flush is reported with another reason.
        let is_stall_report = |event: &OutputEvent| {
            matches!(
                event,
                OutputEvent::State { reason, .. } if reason.contains("has completed no write")
            )
        };
        pair.primary().wait_for_event_since(
            mark,
            "the secondary's report of the hung flush",
            DEFAULT_TIMEOUT,
            is_stall_report,
        );
    });
}

/// Regression test: the limit for an application's flush also applied to checkpoints and to the
/// end of a resync, so a device that was emptying a large write cache lost its session.
#[test]
fn slow_checkpoint_on_an_idle_device_keeps_the_session() {
    /// Longer than the limit for an application's flush, and far below that for a checkpoint.
    const HOLD: Duration = Duration::from_secs(7);
    run_scenario("slow-secondary-checkpoint", LIMIT, |lab| {
        let (a, b) = (lab.start_host("a"), lab.start_host("b"));
        let disk = LoopDisk::create(b.dir.join("disk"), 64);
        disk.mount(&b);
        let (prefix, hold) = (b.dir.join("hold"), b.dir.join("hold-syncfs"));
        let (dir_a, dir_b) = (a.dir.join("data"), disk.mount_point().join("data"));
        let mut pair = Pair::create_on_hosts(lab, a, b, dir_a, dir_b);
        let prefix = prefix.to_str().expect("a UTF-8 path");
        pair.secondary = Some(
            pair.secondary_engine_command()
                .env("UNDERSTUDY_TEST_FLUSH_HOLD", prefix)
                .spawn(),
        );
        pair.secondary().wait_ready();
        pair.primary = Some(pair.primary_engine_command().spawn());
        pair.primary().wait_ready();
        pair.wait_in_sync();
        let mark = pair.primary().event_count();

        fs::write(&hold, "").expect("hold the next flush");
        let releaser = std::thread::spawn(move || {
            let is_held = || fs::read(&hold).ok().filter(|text| !text.is_empty());
            poll_until_some(DEFAULT_TIMEOUT, is_held).expect("the flush reaches the secondary");
            std::thread::sleep(HOLD);
            fs::remove_file(&hold).expect("release the flush");
        });
        pair.flush_both_nodes();
        releaser.join().expect("no panic");
        let events = pair.primary().events_since(mark);
        assert!(
            !events.iter().any(|event| event.is_state("ALONE")),
            "a slow checkpoint disconnected the secondary: {events:?}"
        );
    });
}
