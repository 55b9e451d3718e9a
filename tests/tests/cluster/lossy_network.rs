//! The network that carries replication loses packets, while a second one works.

use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use serde_json::json;
use tests::cluster::{Setup, Site};
use tests::engine::poll_until_some;
use tests::lab::run_scenario;

/// The number of segments that identifies a replication connection. Control connections send far
/// fewer.
const REPLICATION_SEGMENTS: u64 = 200;

/// Returns true if the primary has a busy connection to the secondary on the second network.
fn replicates_over_second_network(site: &Site) -> bool {
    let peer = site.address_on_network(1, 1).to_string();
    let sockets = site.nodes[0]
        .host
        .run(["ss", "-Htni", "dst", peer.as_str()]);
    sockets
        .split_whitespace()
        .filter_map(|field| field.strip_prefix("data_segs_out:")?.parse::<u64>().ok())
        .any(|segments| segments >= REPLICATION_SEGMENTS)
}

/// Waits until the primary's status does, or does not, warn about the first network.
fn wait_for_warning(site: &Site, is_expected: bool) {
    let has_expected_status = || {
        let status = site.nodes[0]
            .send_daemon_request("status", &json!({}))
            .ok()?;
        let warns = status
            .to_string()
            .contains("Network 1 between a and b loses packets");
        (warns == is_expected).then_some(())
    };
    assert!(
        poll_until_some(WORK_TIMEOUT, has_expected_status).is_some(),
        "timed out waiting for the presence of the warning to be {is_expected}"
    );
}

/// Regression test: replication stayed on the lossy network at 2 % of its throughput, and the
/// status was OK.
#[test]
fn replication_leaves_a_lossy_network() {
    run_scenario("c-lossy", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(
            lab,
            Setup {
                networks: 2,
                ..Setup::default()
            },
        );
        let (clients, watch) = (site.start_clients("c-lossy"), site.start_vip_monitor());
        clients.wait_for_acks_from("a", 100, WORK_TIMEOUT);
        let before = [site.nodes[0].application_pid(), site.nodes[0].engine_pid()];

        // Heartbeats pass on the second network, but connections do not.
        let (secondary, other) = (&site.nodes[1].host, site.address_on_network(1, 1));
        let firewall = format!(
            "table ip closed {{ chain in {{ type filter hook input priority 0; \
             ip daddr {other} tcp dport 7400 reject with tcp reset; }}; }}"
        );
        secondary.run(["nft", &firewall]);
        // Only the secondary can observe loss in this direction.
        site.drop_packets_from_peer(1, 0, 20);
        wait_for_warning(&site, true);
        let log = site.nodes[0].host.dir.join("run/ledger.engine.log");
        let has_declined = || {
            let text = std::fs::read_to_string(&log).unwrap_or_default();
            text.contains("stays on the lossy one").then_some(())
        };
        poll_until_some(WORK_TIMEOUT, has_declined).expect("the other network is probed");
        secondary.run(["nft", "delete table ip closed"]);
        poll_until_some(WORK_TIMEOUT, || {
            replicates_over_second_network(&site).then_some(())
        })
        .expect("replication moves to the second network");
        site.wait_in_sync_with_primary(0);

        clients.slow_down();
        site.set_inbound_blocked(1, 0, false);
        wait_for_warning(&site, false);
        site.wait_in_sync_with_primary(0);
        assert_eq!(
            before,
            [site.nodes[0].application_pid(), site.nodes[0].engine_pid()]
        );
        site.stop_and_assert_no_data_loss(0, clients, Some(watch));
    });
}
