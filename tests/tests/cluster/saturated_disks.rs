//! Both nodes have a hard disk that the application keeps saturated.
//! A slow disk is not a failed one.

use crate::SCENARIO_TIMEOUT;
use std::fs;
use testbed::SlowSuite;
use tests::cluster::{Node, Setup};
use tests::fault_injection::check::AckMode;
use tests::fault_injection::rig::{Rig, Storage};
use tests::lab::run_scenario;
use tests::slow_disk::{Profile, SATURATING_JOBS};

const SUITE: SlowSuite = SlowSuite {
    name: "saturated disks",
    files: &[],
};

/// Returns the sockets of the connections to the peer that have carried replicated data.
fn list_busy_connections(node: &Node) -> Vec<String> {
    let sockets = node.host.run(["ss", "-HOtni", "state", "established"]);
    let is_busy = |line: &&str| {
        let sent = line
            .split(' ')
            .find_map(|field| field.strip_prefix("bytes_sent:")?.parse::<u64>().ok());
        sent > Some(1 << 20)
    };
    let local_address = |line: &str| Some(line.split_whitespace().nth(2)?.to_owned());
    let busy = sockets.lines().filter(is_busy);
    busy.filter_map(local_address).collect()
}

fn assert_pair_stays_connected(name: &str, ack: AckMode) {
    if !SUITE.should_run() {
        return;
    }
    run_scenario(name, 4 * SCENARIO_TIMEOUT, move |lab| {
        let rig = Rig::start_on_disks(
            lab,
            ack,
            1,
            true,
            Setup::DEFAULT,
            Storage {
                profile: Some(Profile::HDD),
                ..Storage::default()
            },
        );
        rig.site.wait_in_sync_with_primary(0);
        let primary = &rig.site.nodes[0];
        let dir = primary.mounted_dir();
        fs::write(dir.join("first"), vec![7; 2 << 20]).expect("write");
        assert!(rig.flush_both_nodes(0));
        let observe = || (list_busy_connections(primary), primary.application_pid());
        let before = observe();
        assert_eq!(before.0.len(), 1, "{before:?}");

        let mut fio = std::process::Command::new("fio");
        testbed::run_checked(fio.arg("-").current_dir(&dir), SATURATING_JOBS)
            .expect("fio succeeds");
        assert_eq!(before, observe(), "{:?}", primary.logged_reason_codes());
        assert_eq!(rig.query_status().synchronised_primary(), Some(0));
    });
}

#[test]
fn pair_stays_connected_in_fsync_ack_mode() {
    assert_pair_stays_connected("c-saturated-fsync", AckMode::Fsync);
}

#[test]
fn pair_stays_connected_in_memory_ack_mode() {
    assert_pair_stays_connected("c-saturated-memory", AckMode::Memory);
}
