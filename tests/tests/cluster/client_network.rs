//! A node loses the client network while a second network between the nodes stays up.

use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use testbed::SlowSuite;
use tests::cluster::site::REACTION_TIMEOUT;
use tests::cluster::{Setup, Site};
use tests::engine::poll_until_some;
use tests::lab::run_scenario;

const ADDRESS_LOSS: SlowSuite = SlowSuite {
    name: "loss of a primary's own address",
    files: &[],
};

const IP_FAULTS: SlowSuite = SlowSuite {
    name: "a primary that responds to ARP but not to IP",
    files: &[],
};

/// Waits until both nodes have probed the hub, which runs the clients, often enough to rely on it.
/// Each probe recreates the node's entry in the hub's neighbour table.
pub fn wait_until_hub_is_probed(site: &Site) {
    let addresses = [1, 2].map(|host| site.host_address(host).to_string());
    for _ in 0..6 {
        for address in &addresses {
            site.hub.run(["ip", "neighbour", "flush", "to", address]);
        }
        let has_entry = |address: &String| {
            let entry = site.hub.run(["ip", "neighbour", "show", "to", address]);
            entry.contains("lladdr")
        };
        let are_both_probing = || addresses.iter().all(has_entry).then_some(());
        assert!(
            poll_until_some(REACTION_TIMEOUT, are_both_probing).is_some(),
            "both nodes should probe the clients' host"
        );
    }
}

fn assert_client_network_loss_causes_handover(name: &'static str, set_lost: fn(&Site, bool)) {
    run_scenario(name, SCENARIO_TIMEOUT, move |lab| {
        let setup = Setup {
            networks: 2,
            ..Setup::default()
        };
        let site = Site::start_in_sync(lab, setup);
        let (clients, vip_monitor) = (site.start_clients(name), site.start_vip_monitor());
        clients.wait_for_acks_from("a", 100, WORK_TIMEOUT);
        wait_until_hub_is_probed(&site);
        set_lost(&site, true);
        clients.wait_for_acks_from("b", 100, WORK_TIMEOUT);
        set_lost(&site, false);
        site.wait_in_sync_with_primary(1);
        site.stop_and_assert_no_data_loss(1, clients, Some(vip_monitor));
    });
}

#[test]
fn primary_without_carrier_hands_over() {
    assert_client_network_loss_causes_handover("c-no-carrier", |site, lost| {
        site.set_link_up(0, 0, !lost)
    });
}

/// Adds or deletes a node's own address on one network.
fn change_own_address(site: &Site, node_index: usize, network_index: usize, verb: &str) {
    let ip = site.node_address(node_index, network_index);
    let interface = site.node_interface(node_index, network_index);
    let command = format!("ip address {verb} {ip}/24 dev {interface}");
    site.nodes[node_index].host.run(command.split(' '));
}

/// Regression test: the daemon exited because it could not listen for HTTP on the missing address.
#[test]
fn daemon_starts_without_one_address_and_uses_it_later() {
    run_scenario("c-late-address", SCENARIO_TIMEOUT, |lab| {
        let setup = Setup {
            networks: 2,
            ..Setup::default()
        };
        let mut site = Site::start_in_sync(lab, setup);
        site.nodes[1].stop_daemon();
        change_own_address(&site, 1, 1, "del");
        site.nodes[1].start_daemon();
        change_own_address(&site, 1, 1, "add");
        let command = format!(
            "curl --silent --max-time 5 --output /dev/null --write-out '%{{http_code}}' \
             http://{}:7480/health/unknown; true",
            site.node_address(1, 1)
        );
        let is_address_used = || {
            let status = site.nodes[0].host.run(["sh", "-c", command.as_str()]);
            (status.trim() != "000" && site.are_all_networks_up(0)).then_some(())
        };
        assert!(poll_until_some(REACTION_TIMEOUT, is_address_used).is_some());
        site.wait_in_sync_with_primary(0);
    });
}

/// Regression test: the primary kept a virtual IP to whose subnet it had no route.
#[test]
fn primary_without_own_address_hands_over() {
    if !ADDRESS_LOSS.should_run() {
        return;
    }
    assert_client_network_loss_causes_handover("c-no-address", |site, lost| {
        change_own_address(site, 0, 0, if lost { "del" } else { "add" })
    });
}

/// There is neither a gateway nor a witness, so the nodes must discover the clients' host.
#[test]
fn primary_cut_off_with_carrier_hands_over() {
    assert_client_network_loss_causes_handover("c-cut-off", |site, lost| {
        site.set_port_forwarding(0, 0, !lost)
    });
}

/// Waits until the health summary on both nodes has `code` and contains `text`.
fn wait_for_summaries(site: &Site, code: &str, text: &str) {
    for node in &site.nodes {
        node.wait_for_status(code, REACTION_TIMEOUT, |status| {
            status["summary"]["code"] == code && status["summary"].to_string().contains(text)
        });
    }
}

/// Adds a default route through the hub.
pub fn add_default_route(site: &Site, node_index: usize) {
    let command = format!("ip route add default via {}", site.host_address(9));
    site.nodes[node_index].host.run(command.split(' '));
}

/// Regression test: a route that was missing when the daemon started was not reported.
#[test]
fn primary_without_the_default_route_of_its_peer_is_reported() {
    run_scenario("c-no-default", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, Setup::default());
        add_default_route(&site, 1);
        wait_for_summaries(&site, "application_unreachable", "a has no default route");
        add_default_route(&site, 0);
        wait_for_summaries(&site, "in_sync", "");
        site.wait_in_sync_with_primary(0);
    });
}

/// Regression test: the status stayed OK unless the module had a TCP check of its virtual IP.
#[test]
fn virtual_ip_that_drops_packets_is_reported_without_a_handover() {
    if !IP_FAULTS.should_run() {
        return;
    }
    run_scenario("c-ip-dropped", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, Setup::default());
        let (host, ip) = (&site.nodes[0].host, site.virtual_address());
        let nft = |script: &str| host.run(["nft", script]);
        nft(&format!(
            "add table ip fault; add chain ip fault c {{ type filter hook input priority 0; }}; \
             add rule ip fault c ip daddr {ip} icmp type echo-request counter"
        ));
        let is_pinged = || (!nft("list table ip fault").contains("packets 0 ")).then_some(());
        poll_until_some(REACTION_TIMEOUT, is_pinged).expect("the secondary pings the address");
        nft(&format!(
            "add rule ip fault c iifname != lo ip daddr {ip} drop"
        ));
        wait_for_summaries(
            &site,
            "application_unreachable",
            "no longer responds to ping",
        );
        nft("delete table ip fault");
        wait_for_summaries(&site, "in_sync", "");
        site.wait_in_sync_with_primary(0);
    });
}

/// Regression test: the status stayed OK if the secondary had never reached the virtual IP.
#[test]
fn virtual_ip_that_has_never_responded_to_arp_is_reported() {
    run_scenario("c-no-arp", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::create_without_starting(lab, Setup::default());
        let (ip, interface) = (site.virtual_address(), site.node_interface(1, 0));
        let ping_filter = "table ip firewall { chain c { type filter hook input priority 0; \
                           icmp type echo-request drop; }; }";
        let arp_filter = format!(
            "table netdev fault {{ chain c {{ type filter hook ingress device {interface} \
             priority 0; arp saddr ip {ip} drop; }}; }}"
        );
        site.nodes[0].host.run(["nft", ping_filter]);
        site.nodes[1].host.run(["nft", &arp_filter]);
        site.perform_first_start();
        wait_for_summaries(&site, "application_unreachable", "neither ping nor ARP");
        // A firewall that has always dropped pings is no fault.
        site.nodes[1].host.run(["nft", "delete table netdev fault"]);
        wait_for_summaries(&site, "in_sync", "");
        site.wait_in_sync_with_primary(0);
    });
}
