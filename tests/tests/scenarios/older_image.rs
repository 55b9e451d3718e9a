//! A node's disk is restored from an earlier image, as from a virtual machine snapshot. The
//! restored copy must not be mistaken for the state in which the pair was last in sync.

use std::fs;
use std::time::Duration;
use tests::disk::{Disk, configured_fs_type};
use tests::engine::{DEFAULT_TIMEOUT, OutputEvent};
use tests::files::create_varied_tree;
use tests::lab::{Lab, run_scenario};
use tests::pair::Pair;

const LIMIT: Duration = Duration::from_secs(120);

/// Returns a populated, in-sync pair in which `b` has its own disk.
fn start_populated_pair(lab: &std::sync::Arc<Lab>) -> (Pair, Disk) {
    let (a, b) = (lab.start_host("a"), lab.start_host("b"));
    let disk = Disk::new(&b, &configured_fs_type(), 256);
    let (dir_a, dir_b) = (a.dir.join("data"), disk.mount_point().join("data"));
    let mut pair = Pair::create_on_hosts(lab, a, b, dir_a, dir_b);
    pair.start();
    create_varied_tree(&pair.mount_path());
    pair.flush_both_nodes();
    (pair, disk)
}

/// Makes many small changes, so that a resync of only the dirty regions is unlikely to cover all of
/// them by chance.
fn make_many_small_file_changes(pair: &Pair, round: u8) {
    for n in 0..20 {
        fs::write(
            pair.mount_path().join(format!("file{n}")),
            vec![round; 5000],
        )
        .expect("write");
    }
    fs::write(pair.mount_path().join(format!("round{round}")), "new").expect("write");
    fs::rename(
        pair.mount_path().join(format!("round{round}")),
        pair.mount_path().join(format!("renamed{round}")),
    )
    .expect("rename");
    let _ = fs::remove_file(
        pair.mount_path()
            .join(format!("renamed{}", round.wrapping_sub(1))),
    );
}

fn stop_secondary(pair: &mut Pair) {
    let mark = pair.primary().event_count();
    pair.secondary.take().expect("the engine is running").stop();
    pair.wait_degraded_since(mark);
}

/// The secondary's disk is restored while it is stopped. The copies must end up equal.
#[test]
fn secondary_restored_from_older_image_is_resynced() {
    run_scenario("older-replica", LIMIT, |lab| {
        let (mut pair, mut disk) = start_populated_pair(lab);
        for (round, both_stop) in [(1, false), (3, true), (5, false)] {
            make_many_small_file_changes(&pair, round);
            if both_stop {
                pair.primary.take().expect("the engine is running").stop();
                pair.secondary.take().expect("the engine is running").stop();
            } else {
                stop_secondary(&mut pair);
            }
            let image = disk.take_power_cut_image(&pair.b);
            // Reach sync, make changes and reach sync again, so that neither node has any dirty
            // regions.
            pair.secondary = Some(pair.secondary_engine_command().spawn());
            pair.secondary().wait_ready();
            if both_stop {
                pair.primary = Some(pair.primary_engine_command().spawn());
                pair.primary().wait_ready();
            }
            pair.wait_in_sync();
            make_many_small_file_changes(&pair, round + 1);
            pair.flush_both_nodes();
            stop_secondary(&mut pair);
            disk.restore(&pair.b, &image);
            pair.secondary = Some(pair.secondary_engine_command().spawn());
            pair.secondary().wait_ready();
            pair.wait_in_sync();
            pair.assert_equal();
        }
        pair.stop_and_compare();
    });
}

/// The disk is restored while both nodes are cleanly stopped and equal, with no dirty regions on
/// either side.
#[test]
fn secondary_restored_from_image_while_pair_is_stopped_is_resynced() {
    run_scenario("older-at-rest", LIMIT, |lab| {
        let (mut pair, mut disk) = start_populated_pair(lab);
        for round in [1, 3] {
            make_many_small_file_changes(&pair, round);
            pair.primary.take().expect("the engine is running").stop();
            pair.secondary.take().expect("the engine is running").stop();
            let image = disk.take_power_cut_image(&pair.b);
            pair.start();
            make_many_small_file_changes(&pair, round + 1);
            pair.primary.take().expect("the engine is running").stop();
            pair.secondary.take().expect("the engine is running").stop();
            disk.restore(&pair.b, &image);
            pair.start();
            pair.assert_equal();
        }
        pair.stop_and_compare();
    });
}

/// The restored copy must not become the primary. The node with the newer data refuses it and gives
/// a hint.
#[test]
fn replica_restored_from_older_image_is_refused_as_primary() {
    run_scenario("older-primary", LIMIT, |lab| {
        let (mut pair, mut disk) = start_populated_pair(lab);
        stop_secondary(&mut pair);
        let image = disk.take_power_cut_image(&pair.b);
        make_many_small_file_changes(&pair, 1);
        pair.restart_secondary();
        make_many_small_file_changes(&pair, 2);
        pair.primary.take().expect("the engine is running").stop();
        pair.secondary.take().expect("the engine is running").stop();
        disk.restore(&pair.b, &image);

        let listen = pair
            .link
            .first_host_socket_addr(tests::pair::PORT)
            .to_string();
        let start = |host, verb, dir: &std::path::Path| {
            tests::engine::EngineBuilder::new(host, verb, dir).args(["--name", "pair"])
        };
        let receive = start(&pair.a, "receive", &pair.dir_a)
            .args(["--listen", &listen])
            .args([std::path::Path::new("--key"), &pair.key]);
        let newer = receive.spawn();
        newer.wait_ready();
        let mut older = start(&pair.b, "mount", &pair.dir_b)
            .args(["--to", &listen])
            .args([std::path::Path::new("--key"), &pair.key])
            .spawn();
        let status = older.wait_exit(DEFAULT_TIMEOUT);
        assert_eq!(
            status.code(),
            Some(3),
            "the older copy became the primary: {:?} {}",
            older.events_since(0),
            older.stderr()
        );
        assert!(!older.events_since(0).contains(&OutputEvent::Ready));
        assert!(
            older
                .stderr()
                .lines()
                .last()
                .is_some_and(|line| line.contains("; ")),
            "the error has no hint: {}",
            older.stderr()
        );
        drop((older, newer));
        pair.start();
        pair.stop_and_compare();
    });
}
