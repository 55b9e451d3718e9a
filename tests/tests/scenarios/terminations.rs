//! SIGTERM in every state: the engine exits promptly with 0 and leaves nothing behind, so the next
//! start is a normal one.

use crate::{LIMIT, THREADS, WORK};
use std::fs;
use std::time::{Duration, Instant};
use tests::engine::{DEFAULT_TIMEOUT, Engine};
use tests::files::patterned_bytes;
use tests::lab::run_scenario;
use tests::ledger::Workload;
use tests::pair::Pair;
use tests::rng::choose_and_print_seed;

/// An exiting engine may wait for one connection attempt or handshake, but no longer.
const EXIT_TIMEOUT: Duration = Duration::from_secs(8);

fn assert_stops_promptly(mut engine: Engine, state: &str) {
    let start = Instant::now();
    engine.stop();
    assert!(
        start.elapsed() < EXIT_TIMEOUT,
        "{state}: exited only after {:?}",
        start.elapsed()
    );
}

#[test]
fn sigterm_exits_promptly_without_a_peer() {
    run_scenario("term-connecting", LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        let refused = pair.primary_engine_command().spawn();
        refused.wait_for_event_since(0, "unreachable", DEFAULT_TIMEOUT, |reported| {
            reported.is_state("WAIT")
        });
        assert_stops_promptly(refused, "connection refused");
        pair.b.block_incoming(pair.link.second.0);
        let silent = pair.primary_engine_command().spawn();
        silent.wait_for_event_since(0, "WAIT", DEFAULT_TIMEOUT, |reported| {
            reported.is_state("WAIT")
        });
        assert_stops_promptly(silent, "packets dropped");
        pair.b.unblock_incoming(pair.link.second.0);
        let receiver = pair.secondary_engine_command().spawn();
        receiver.wait_ready();
        receiver.freeze();
        let in_handshake = pair.primary_engine_command().spawn();
        in_handshake.wait_for_event_since(0, "WAIT", DEFAULT_TIMEOUT, |reported| {
            reported.is_state("WAIT")
        });
        assert_stops_promptly(in_handshake, "peer paused");
        receiver.thaw();
        assert_stops_promptly(receiver, "no primary connected");
        pair.start();
        pair.stop_and_compare();
    });
}

/// Starts a pair with enough data that the signal arrives during the resync.
fn start_resync(pair: &mut Pair) {
    for n in 0..2000 {
        fs::write(pair.dir_a.join(format!("file{n}")), patterned_bytes(10_000)).expect("write");
    }
    pair.secondary = Some(pair.secondary_engine_command().spawn());
    pair.secondary().wait_ready();
    pair.primary = Some(pair.primary_engine_command().spawn());
    pair.primary().wait_ready();
}

#[test]
fn sigterm_stops_primary_during_resync() {
    run_scenario("term-resync-a", LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        start_resync(&mut pair);
        assert_stops_promptly(
            pair.primary.take().expect("the engine is running"),
            "primary in a resync",
        );
        pair.secondary().wait_state("WAIT", "inconsistent");
        pair.primary = Some(pair.primary_engine_command().spawn());
        pair.primary().wait_ready();
        pair.wait_in_sync();
        pair.stop_and_compare();
    });
}

#[test]
fn sigterm_stops_secondary_during_resync() {
    run_scenario("term-resync-b", LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        start_resync(&mut pair);
        let mark = pair.primary().event_count();
        assert_stops_promptly(
            pair.secondary.take().expect("the engine is running"),
            "secondary in a resync",
        );
        pair.wait_degraded_since(mark);
        pair.restart_secondary();
        pair.stop_and_compare();
    });
}

#[test]
fn sigterm_exits_promptly_while_peer_is_paused() {
    run_scenario("term-frozen", LIMIT, |lab| {
        let mut pair = Pair::start_in_sync(lab);
        fs::write(pair.mount_path().join("file"), "content").expect("write");
        pair.secondary().freeze();
        assert_stops_promptly(
            pair.primary.take().expect("the engine is running"),
            "primary, the secondary is frozen",
        );
        pair.secondary().thaw();
        pair.primary = Some(pair.primary_engine_command().spawn());
        pair.primary().wait_ready();
        pair.wait_in_sync();
        pair.primary().freeze();
        assert_stops_promptly(
            pair.secondary.take().expect("the engine is running"),
            "secondary, the primary is frozen",
        );
        pair.primary().thaw();
        pair.restart_secondary();
        pair.stop_and_compare();
    });
}

#[test]
fn sigterm_stops_secondary_under_load() {
    run_scenario("term-load", LIMIT, |lab| {
        let mut pair = Pair::start_in_sync(lab);
        let workload = Workload::start(
            &pair.mount_path(),
            THREADS,
            choose_and_print_seed("term-load"),
            true,
        );
        for _ in 0..3 {
            workload.wait_acknowledged(workload.acknowledged_count() + 300, WORK);
            assert_stops_promptly(
                pair.secondary.take().expect("the engine is running"),
                "secondary under load",
            );
            workload.wait_acknowledged(workload.acknowledged_count() + 300, WORK);
            pair.restart_secondary();
        }
        workload.stop();
        pair.stop_and_compare();
    });
}

/// Pauses each node, and then both, for longer than the peer timeout.
#[test]
fn pair_recovers_from_long_pauses() {
    run_scenario("long-pauses", LIMIT, |lab| {
        let mut pair = Pair::start_in_sync(lab);
        let workload = Workload::start(
            &pair.mount_path(),
            THREADS,
            choose_and_print_seed("long-pauses"),
            false,
        );
        workload.wait_acknowledged(300, WORK);
        pair.primary().freeze();
        std::thread::sleep(Duration::from_secs(5));
        pair.primary().thaw();
        pair.wait_in_sync();
        workload.wait_acknowledged(workload.acknowledged_count() + 300, WORK);
        let mark = pair.primary().event_count();
        pair.secondary().freeze();
        pair.wait_degraded_since(mark);
        std::thread::sleep(Duration::from_secs(3));
        pair.secondary().thaw();
        pair.wait_in_sync();
        // Pause both nodes at once.
        pair.secondary().freeze();
        pair.primary().freeze();
        std::thread::sleep(Duration::from_secs(3));
        pair.primary().thaw();
        pair.secondary().thaw();
        workload.wait_acknowledged(workload.acknowledged_count() + 300, WORK);
        pair.wait_in_sync();
        workload.stop();
        // A killed secondary leaves the read-only mount over its directory, which the next start
        // adopts.
        pair.kill_secondary_and_wait_degraded();
        let stale = fs::write(pair.replica_path().join("new"), "").expect_err("covered");
        assert_eq!(stale.kind(), std::io::ErrorKind::ReadOnlyFilesystem);
        pair.restart_secondary();
        pair.stop_and_compare();
    });
}

/// A secondary that cannot accept the data is reported once, not at every attempt.
#[test]
fn repeated_resync_failure_does_not_flood_log() {
    run_scenario("no-storm", LIMIT, |lab| {
        let (a, b) = (lab.start_host("a"), lab.start_host("b"));
        let (dir_a, dir_b) = (
            a.dir.join("data"),
            b.create_small_disk("disk", "ext4", 32).join("data"),
        );
        let mut pair = Pair::create_on_hosts(lab, a, b, dir_a, dir_b);
        pair.start();
        fs::write(pair.mount_path().join("big"), vec![7; 64 << 20]).expect("write");
        let (mark_a, mark_b) = (pair.primary().event_count(), pair.secondary().event_count());
        std::thread::sleep(Duration::from_secs(12));
        for (engine, mark) in [(pair.primary(), mark_a), (pair.secondary(), mark_b)] {
            let reported = engine.events_since(mark);
            assert!(
                reported.len() <= 6,
                "{} lines: {reported:#?}",
                reported.len()
            );
            assert!(engine.stderr().lines().count() <= 12, "{}", engine.stderr());
        }
        fs::remove_file(pair.mount_path().join("big")).expect("remove");
        pair.wait_in_sync();
        pair.stop_and_compare();
    });
}
