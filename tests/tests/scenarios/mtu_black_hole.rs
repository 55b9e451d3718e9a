//! The connection stays open, but the data sent on it does not arrive.
//!
//! Regression tests: the peer's keepalives, and even its closing of the connection, counted as
//! signs of life while a writer was blocked in the kernel. Writes hung for minutes, or for 30 s at
//! a time during a resync.

use crate::LIMIT;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::thread::JoinHandle;
use tests::engine::{DEFAULT_TIMEOUT, Engine, OutputEvent, poll_until_some};
use tests::files::patterned_bytes;
use tests::lab::run_scenario;
use tests::pair::Pair;

/// Matches the packets that a switch with a small MTU would drop.
const LARGE_PACKETS: &str = "meta length > 1200";
const WRITERS: usize = 8;
const WRITE_SIZE: usize = 1 << 20;

/// Threads that always have a large write in flight.
struct Writers {
    stop: Arc<AtomicBool>,
    completed: Arc<[AtomicU64; WRITERS]>,
    threads: Vec<JoinHandle<()>>,
}

impl Writers {
    fn start(root: &Path) -> Writers {
        let (stop, completed) = (
            Arc::<AtomicBool>::default(),
            Arc::<[AtomicU64; WRITERS]>::default(),
        );
        let write = |number: usize| {
            let (stop, completed) = (stop.clone(), completed.clone());
            let file = File::create(root.join(format!("large{number}"))).expect("create");
            std::thread::spawn(move || {
                let data = patterned_bytes(WRITE_SIZE);
                while !stop.load(SeqCst) {
                    let turn = completed[number].load(SeqCst);
                    // Overwrite in place, which loads the connection but hardly the disk.
                    file.write_all_at(&data[..WRITE_SIZE - turn as usize % 1000], 0)
                        .expect("write");
                    completed[number].fetch_add(1, SeqCst);
                }
            })
        };
        let threads = (0..WRITERS).map(write).collect();
        Writers {
            stop,
            completed,
            threads,
        }
    }

    /// Waits until each writer has completed two more writes, so that at least one began after this
    /// call.
    fn assert_progress(&self) {
        let now = || self.completed.each_ref().map(|count| count.load(SeqCst));
        let before = now();
        let all_advanced = || {
            now()
                .iter()
                .zip(before)
                .all(|(now, before)| *now >= before + 2)
                .then_some(())
        };
        poll_until_some(DEFAULT_TIMEOUT, all_advanced)
            .unwrap_or_else(|| panic!("a write is stalled: {before:?}, then {:?}", now()));
    }

    fn stop(self) {
        self.stop.store(true, SeqCst);
        self.threads
            .into_iter()
            .for_each(|thread| thread.join().expect("all writes succeed"));
    }
}

fn assert_reports_mtu_problem(engine: &Engine, mark: usize) {
    let is_match = |event: &OutputEvent| {
        matches!(
            event,
            OutputEvent::State { state, reason, .. }
                if state == "ALONE" && reason.contains("smaller MTU")
        )
    };
    engine.wait_for_event_since(
        mark,
        "a report of the MTU problem",
        DEFAULT_TIMEOUT,
        is_match,
    );
}

#[test]
fn mtu_black_hole_degrades_primary() {
    run_scenario("narrow-path", LIMIT, |lab| {
        let pair = Pair::start_in_sync(lab);
        let writers = Writers::start(&pair.mount_path());
        writers.assert_progress();
        let mark = pair.primary().event_count();
        pair.b.drop_incoming(pair.link.second.0, LARGE_PACKETS);
        assert_reports_mtu_problem(pair.primary(), mark);
        writers.assert_progress();
        pair.b.unblock_incoming(pair.link.second.0);
        pair.wait_in_sync();
        writers.assert_progress();
        writers.stop();
        pair.stop_and_compare();
    });
}

/// Large packets are dropped in both directions, which affects both data and query responses.
#[test]
fn mtu_black_hole_during_resync_does_not_block_writes() {
    run_scenario("narrow-resync", LIMIT, |lab| {
        let mut pair = Pair::start_in_sync(lab);
        fs::write(pair.mount_path().join("old"), patterned_bytes(48 << 20)).expect("write");
        pair.kill_secondary_and_wait_degraded();
        File::options()
            .write(true)
            .open(pair.mount_path().join("old"))
            .expect("open")
            .write_all_at(b"changed", 9 << 20)
            .expect("write");
        let writers = Writers::start(&pair.mount_path());
        writers.assert_progress();
        for (host, end) in [(&pair.a, pair.link.first), (&pair.b, pair.link.second)] {
            host.drop_incoming(end.0, LARGE_PACKETS);
        }
        let mark = pair.primary().event_count();
        pair.secondary = Some(pair.secondary_engine_command().spawn());
        assert_reports_mtu_problem(pair.primary(), mark);
        writers.assert_progress();
        pair.a.unblock_incoming(pair.link.first.0);
        pair.b.unblock_incoming(pair.link.second.0);
        writers.stop();
        pair.wait_in_sync();
        pair.stop_and_compare();
    });
}

/// The secondary's host closes the connection and discards further data, but its TCP resets never
/// reach the primary.
#[test]
fn secondary_disconnect_does_not_block_large_writes() {
    run_scenario("hang-up", LIMIT, |lab| {
        let mut pair = Pair::start_in_sync(lab);
        let writers = Writers::start(&pair.mount_path());
        writers.assert_progress();
        pair.a
            .drop_incoming(pair.link.first.0, "tcp flags & rst == rst");
        pair.kill_secondary_and_wait_degraded();
        writers.assert_progress();
        pair.a.unblock_incoming(pair.link.first.0);
        writers.stop();
        pair.restart_secondary();
        pair.stop_and_compare();
    });
}

/// Regression test: the connection is healthy, but the secondary's disk stalls and its engine stops
/// reading. Writers were blocked in the kernel for half a minute.
#[test]
fn stalled_secondary_disk_during_resync_does_not_block_writes() {
    run_scenario("still-disk-resync", LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        fs::write(
            pair.a.path_from_test_process(&pair.dir_a).join("old"),
            patterned_bytes(48 << 20),
        )
        .expect("write");
        pair.secondary = Some(
            pair.secondary_engine_command()
                .env("UNDERSTUDY_TEST_HANG", "resync-applied:30")
                .spawn(),
        );
        pair.secondary().wait_ready();
        pair.primary = Some(pair.primary_engine_command().spawn());
        pair.primary().wait_ready();
        let mark = pair.primary().event_count();
        let writers = Writers::start(&pair.mount_path());
        let is_stall_report = |event: &OutputEvent| {
            matches!(
                event,
                OutputEvent::State { state, reason, .. }
                    if state == "ALONE" && reason.contains("applied nothing")
            )
        };
        pair.primary().wait_for_event_since(
            mark,
            "a report of the stalled disk",
            DEFAULT_TIMEOUT,
            is_stall_report,
        );
        writers.assert_progress();
        writers.stop();
    });
}
