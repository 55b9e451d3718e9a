//! One farm server drops the packets of its clients, while ARP, heartbeats and local checks work.

use super::network::{NETWORK_FAULTS, read_status, wait_until_shared};
use super::{PORT, start_farm};
use crate::SCENARIO_TIMEOUT;
use crate::client_network::add_default_route;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::time::Duration;
use tests::cluster::{REACTION_TIMEOUT, Site};
use tests::engine::poll_until_some;
use tests::lab::run_scenario;

const CONNECT_TIMEOUT: Duration = Duration::from_millis(100);

/// Opens connections until the summary on node `index` has `code` and contains `text`.
fn connect_until_summary(site: &Site, address: Ipv4Addr, index: usize, code: &str, text: &str) {
    let (hub, server) = (site.open_hub_network(), SocketAddr::from((address, PORT)));
    let connect =
        || (0..8).for_each(|_| drop(TcpStream::connect_timeout(&server, CONNECT_TIMEOUT)));
    let mut summary = serde_json::Value::Null;
    let found = poll_until_some(REACTION_TIMEOUT, || {
        hub.run_in_namespace(connect).expect("enter the hub");
        summary = read_status(site, index)["summary"].clone();
        (summary["code"] == code && summary.to_string().contains(text)).then_some(())
    });
    assert!(found.is_some(), "not {code} with `{text}`: {summary:#}");
}

/// Regression test: the status stayed OK.
#[test]
fn dropped_client_packets_are_reported() {
    if !NETWORK_FAULTS.should_run() {
        return;
    }
    run_scenario("c-farm-dropped", SCENARIO_TIMEOUT, |lab| {
        let (site, address) = start_farm(lab);
        let owner = wait_until_shared(&site, address);
        let (host, interface) = (
            &site.nodes[1 - owner].host,
            site.node_interface(1 - owner, 0),
        );
        let ingress = format!("ingress device {interface} priority -600");
        for (family, hook, text) in [
            ("inet", "input priority 0", "accepts none"),
            ("netdev", ingress.as_str(), "before the farm's rules"),
        ] {
            let script = format!(
                "add table {family} fault; add chain {family} fault c {{ type filter hook {hook}; \
                 }}; add rule {family} fault c iifname != lo tcp dport {PORT} drop"
            );
            host.run(["nft", script.as_str()]);
            connect_until_summary(&site, address, owner, "farm_failure", text);
            host.run(["nft", "delete", "table", family, "fault"]);
            connect_until_summary(&site, address, owner, "up", "");
        }
    });
}

/// Regression test: the status stayed OK if the route had been missing since the daemon started.
#[test]
fn missing_route_to_remote_clients_is_reported() {
    if !NETWORK_FAULTS.should_run() {
        return;
    }
    run_scenario("c-farm-unrouted", SCENARIO_TIMEOUT, |lab| {
        let (site, address) = start_farm(lab);
        let owner = wait_until_shared(&site, address);
        // The hub's connections now come from another network.
        let script = format!(
            "add table ip remote; add chain ip remote c {{ type nat hook postrouting priority 100; \
             }}; add rule ip remote c tcp dport {PORT} snat to 192.0.2.9"
        );
        site.hub.run(["nft", script.as_str()]);
        connect_until_summary(&site, address, owner, "farm_failure", "accepts none");
        add_default_route(&site, 0);
        connect_until_summary(
            &site,
            address,
            owner,
            "application_unreachable",
            "b has no default route",
        );
        add_default_route(&site, 1);
        connect_until_summary(&site, address, owner, "up", "");
    });
}
