//! Farm servers lose the client network while their heartbeats continue on a second network.

use super::{
    all_served_by, are_clients_spread_over_both_servers, start_farm_with_setup,
    wait_for_client_distribution,
};
use crate::SCENARIO_TIMEOUT;
use crate::client_network::wait_until_hub_is_probed;
use serde_json::{Value, json};
use std::net::Ipv4Addr;
use testbed::SlowSuite;
use tests::cluster::{REACTION_TIMEOUT, Setup, Site};
use tests::engine::poll_until_some;
use tests::lab::run_scenario;

const TWO_NETWORKS: Setup = Setup {
    networks: 2,
    ..Setup::DEFAULT
};
pub(super) const NETWORK_FAULTS: SlowSuite = SlowSuite {
    name: "network faults of a farm that take long to detect",
    files: &[],
};

/// Waits until the health summary of the farm on node `index` has `code` and contains `text`.
fn wait_for_summary(site: &Site, index: usize, code: &str, text: &str) {
    let mut summary = Value::Null;
    let found = poll_until_some(REACTION_TIMEOUT, || {
        summary = read_status(site, index)["summary"].clone();
        (summary["code"] == code && summary.to_string().contains(text)).then_some(())
    });
    assert!(found.is_some(), "not {code} with `{text}`: {summary:#}");
}

pub(super) fn read_status(site: &Site, index: usize) -> Value {
    site.nodes[index]
        .send_daemon_request("status", &json!({ "module": "web" }))
        .map_or(Value::Null, |status| status["modules"][0].clone())
}

/// Waits until node `index` has a map in which exactly the nodes `names` are serving, and returns
/// the index of the ARP owner.
fn wait_for_serving(site: &Site, index: usize, names: &[&str]) -> usize {
    let find_owner = || {
        let status = read_status(site, index);
        let servers = status["farm"]["map"]["servers"].as_array()?;
        let serving: Vec<&str> = servers
            .iter()
            .filter(|server| server["serving"] == true)
            .filter_map(|server| server["name"].as_str())
            .collect();
        let owner = servers
            .iter()
            .position(|server| server["answers_arp"] == true);
        owner.filter(|_| serving == names)
    };
    poll_until_some(REACTION_TIMEOUT, find_owner)
        .unwrap_or_else(|| panic!("{names:?} are not serving: {:#}", read_status(site, index)))
}

/// Waits until the farm is healthy and both servers have clients. Returns the ARP owner's index.
pub(super) fn wait_until_shared(site: &Site, address: Ipv4Addr) -> usize {
    wait_for_summary(site, 0, "up", "");
    wait_for_serving(site, 0, &["a", "b"]);
    wait_for_client_distribution(
        site,
        address,
        0,
        "shared",
        &are_clients_spread_over_both_servers,
    );
    wait_for_serving(site, 0, &["a", "b"])
}

/// Waits until the health URL of node `index`, requested from that node, returns `expected`.
fn wait_for_health_status(site: &Site, index: usize, expected: &str) {
    let command = "curl --silent --max-time 5 --output /dev/null --write-out '%{http_code}' \
                   http://127.0.0.1:7480/health/web; true";
    let mut status = String::new();
    let found = poll_until_some(REACTION_TIMEOUT, || {
        status = site.nodes[index].host.run(["sh", "-c", command]);
        (status.trim() == expected).then_some(())
    });
    assert!(found.is_some(), "the health URL returns {status}");
}

fn assert_other_server_takes_over(site: &Site, address: Ipv4Addr, faulty: usize, cause: &str) {
    let other = 1 - faulty;
    let name = site.nodes[other].name;
    assert_eq!(wait_for_serving(site, other, &[name]), other);
    wait_for_client_distribution(site, address, other, "taken over", &all_served_by(name));
    let text = format!("{}: {cause}", site.nodes[faulty].name);
    wait_for_summary(site, other, "node_suspect", &text);
    wait_for_health_status(site, faulty, "404");
    wait_for_health_status(site, other, "200");
}

/// Regression test: the server kept its share, and its health URL returned 200.
#[test]
fn server_without_route_gives_up_its_clients_unless_all_lack_it() {
    if !NETWORK_FAULTS.should_run() {
        return;
    }
    run_scenario("c-farm-route", SCENARIO_TIMEOUT, |lab| {
        let (site, address) = start_farm_with_setup(lab, TWO_NETWORKS);
        let owner = wait_until_shared(&site, address);
        let change_route = |index: usize, verb: &str| {
            let (subnet, interface) = (site.host_address(0), site.node_interface(index, 0));
            let command = format!("ip route {verb} {subnet}/24 dev {interface}");
            site.nodes[index].host.run(command.split(' '));
        };
        change_route(owner, "del");
        assert_other_server_takes_over(&site, address, owner, "the route to the subnet");

        change_route(1 - owner, "del");
        wait_for_summary(&site, 0, "node_failed", "the route to the subnet");
        wait_for_serving(&site, 0, &["a", "b"]);
        (0..2).for_each(|index| wait_for_health_status(&site, index, "200"));

        (0..2).for_each(|index| change_route(index, "add"));
        wait_until_shared(&site, address);
    });
}

/// Regression test: the ARP owner kept its role, so that no client was served.
#[test]
fn arp_owner_without_carrier_gives_up_its_clients() {
    run_scenario("c-farm-carrier", SCENARIO_TIMEOUT, |lab| {
        let (site, address) = start_farm_with_setup(lab, TWO_NETWORKS);
        let owner = wait_for_serving(&site, 0, &["a", "b"]);
        site.set_link_up(owner, 0, false);
        let cause = format!("interface {} has no carrier", site.node_interface(owner, 0));
        assert_other_server_takes_over(&site, address, owner, &cause);
        site.set_link_up(owner, 0, true);
        wait_until_shared(&site, address);
    });
}

#[test]
fn arp_owner_cut_off_with_carrier_gives_up_its_clients() {
    if !NETWORK_FAULTS.should_run() {
        return;
    }
    run_scenario("c-farm-cut-off", SCENARIO_TIMEOUT, |lab| {
        let (site, address) = start_farm_with_setup(lab, TWO_NETWORKS);
        let owner = wait_until_shared(&site, address);
        wait_until_hub_is_probed(&site);
        site.set_port_forwarding(owner, 0, false);
        assert_other_server_takes_over(&site, address, owner, "no host responds");
        site.set_port_forwarding(owner, 0, true);
        wait_until_shared(&site, address);
    });
}

/// Regression test: the server regained its share until the new daemon had detected the fault.
#[test]
fn excluded_server_stays_excluded_when_its_daemon_restarts() {
    if !NETWORK_FAULTS.should_run() {
        return;
    }
    run_scenario("c-farm-readmit", SCENARIO_TIMEOUT, |lab| {
        let (mut site, address) = start_farm_with_setup(lab, TWO_NETWORKS);
        wait_until_shared(&site, address);
        wait_until_hub_is_probed(&site);
        site.set_port_forwarding(1, 0, false);
        assert_other_server_takes_over(&site, address, 1, "no host responds");
        let read_epoch = |site: &Site| read_status(site, 0)["farm"]["map"]["epoch"].as_u64();
        let epoch = read_epoch(&site).expect("the farm has a map");

        site.nodes[1].stop_daemon();
        site.nodes[1].start_daemon();
        let has_failed = poll_until_some(REACTION_TIMEOUT, || {
            (read_status(&site, 1)["nodes"][1]["health"]["level"] == "failed").then_some(())
        });
        assert!(has_failed.is_some(), "{:#}", read_status(&site, 1));
        assert_eq!(read_epoch(&site), Some(epoch), "the map has changed");

        site.set_port_forwarding(1, 0, true);
        wait_until_shared(&site, address);
    });
}

#[test]
fn farm_recovers_after_all_servers_lost_their_carrier() {
    if !NETWORK_FAULTS.should_run() {
        return;
    }
    run_scenario("c-farm-switch", SCENARIO_TIMEOUT, |lab| {
        let (site, address) = start_farm_with_setup(lab, TWO_NETWORKS);
        wait_until_shared(&site, address);
        (0..2).for_each(|index| site.set_link_up(index, 0, false));
        wait_for_summary(&site, 0, "node_failed", "has no carrier");
        wait_for_serving(&site, 0, &["a", "b"]);
        (0..2).for_each(|index| site.set_link_up(index, 0, true));
        wait_until_shared(&site, address);
    });
}
