//! Tests the status and the response while a second host has the virtual IP.

use crate::SCENARIO_TIMEOUT;
use std::time::Duration;
use tests::cluster::vip_monitor::has_address;
use tests::cluster::{REACTION_TIMEOUT, Setup, Site};
use tests::engine::poll_until_some;
use tests::lab::run_scenario;

/// How long an address is watched that must not be removed. No event reports that it stays.
const REMOVAL_TIME: Duration = Duration::from_secs(3);

/// Regression test: the status was OK while clients reached the wrong host.
#[test]
fn second_holder_of_virtual_ip_is_critical_until_it_is_removed() {
    run_scenario("c-addr-twice", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, Setup::default());
        let (other_host, interface) = (&site.hub, "br0");
        let ip = site.virtual_address().to_string();
        let address = format!("{ip}/24");
        let link = other_host.run(["ip", "link", "show", "dev", interface]);
        let mac = link
            .split_whitespace()
            .skip_while(|token| *token != "link/ether")
            .nth(1)
            .expect("a MAC address");

        other_host.run(["ip", "address", "add", address.as_str(), "dev", interface]);
        for node in &site.nodes {
            node.wait_for_status("the conflict", REACTION_TIMEOUT, |module| {
                module["summary"]["code"] == "address_conflict"
            });
            let (code, output) = node.try_run_cli(["status", "--check"]);
            assert!(code == Some(2) && output.contains(mac), "{output}");
        }

        other_host.run(["ip", "address", "del", address.as_str(), "dev", interface]);
        for node in &site.nodes {
            node.wait_for_status("the end of the conflict", REACTION_TIMEOUT, |module| {
                module["nodes"][0]["state"] == "PRIM"
                    && module["summary"]["code"] != "address_conflict"
            });
        }
    });
}

/// Regression test: both were accepted, and the node took them.
#[test]
fn gateway_and_address_of_another_host_are_refused() {
    run_scenario("c-addr-taken", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, Setup::default());
        let primary = &site.nodes[0];
        let (gateway, taken) = (site.host_address(201), site.host_address(202));
        let route = format!("ip route replace default via {gateway}");
        primary.host.run(route.split(' '));
        let add = format!("ip address add {taken}/24 dev br0");
        site.hub.run(add.split(' '));

        for (ip, reason) in [(gateway, "default gateway"), (taken, "another host")] {
            let table = format!("\n[[virtual_ip]]\nname = 'new'\naddress = '{ip}/24'\n");
            primary.edit_module(|text| text + &table);
            let (code, output) = primary.try_run_cli(["config", "apply", "--yes"]);
            assert!(code != Some(0) && output.contains(reason), "{output}");
            assert!(!has_address(primary.host.init_pid(), ip));
            primary.edit_module(|text| text.replace(&table, ""));
        }
    });
}

/// Regression test: a client that had resolved the address to the previous primary, while the new
/// one was cut off, received no announcement for up to a minute. The status was OK meanwhile.
#[test]
fn client_with_a_wrong_neighbour_entry_is_corrected() {
    run_scenario("c-addr-wrong", SCENARIO_TIMEOUT, |lab| {
        const WRONG_MAC: &str = "02:00:00:00:00:99";
        let site = Site::start_in_sync(lab, Setup::default());
        let ip = site.virtual_address();
        // There are more rounds than the takeover's burst has announcements left.
        for _ in 0..4 {
            // The kernel does not revalidate an unused entry.
            let replace = format!("ip neighbour replace {ip} lladdr {WRONG_MAC} dev br0 nud stale");
            site.hub.run(replace.split(' '));
            let show = format!("ip neighbour show to {ip}");
            let is_corrected = || !site.hub.run(show.split(' ')).contains(WRONG_MAC);
            poll_until_some(REACTION_TIMEOUT, || is_corrected().then_some(()))
                .expect("the primary announces its address");
        }
    });
}

/// Regression test: the address was only reported, and clients kept reaching the secondary.
#[test]
fn stray_virtual_ip_is_removed_only_while_peer_is_primary() {
    run_scenario("c-addr-stray", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::start_in_sync(lab, Setup::default());
        let (ip, init) = (site.virtual_address(), site.nodes[1].host.init_pid());
        let (address, node_address) = (format!("{ip}/24"), site.host_address(2).to_string());
        let host = &site.nodes[1].host;
        let listing = host.run(["ip", "-o", "address", "show", "to", node_address.as_str()]);
        let interface = listing.split_whitespace().nth(1).expect("an interface");
        let add = ["ip", "address", "add", address.as_str(), "dev", interface];
        let wait_for_logged_removal = |site: &Site| {
            let is_removed = || {
                let codes = site.nodes[1].logged_reason_codes();
                let is_logged = codes.iter().any(|code| code == "address_conflict");
                (is_logged && !has_address(init, ip)).then_some(())
            };
            let removed = poll_until_some(REACTION_TIMEOUT, is_removed);
            assert!(removed.is_some(), "the stray address was not removed");
        };

        site.nodes[1].host.run(add);
        wait_for_logged_removal(&site);

        site.nodes[1].stop_daemon();
        site.nodes[1].host.run(add);
        site.nodes[1].start_daemon();
        site.wait_in_sync_with_primary(0);
        wait_for_logged_removal(&site);
        assert!(has_address(site.nodes[0].host.init_pid(), ip));

        // Without a primary, the address may belong to another program.
        site.stop_module_on_both_nodes();
        site.nodes[1].wait_for_status("the peer's stop", REACTION_TIMEOUT, |module| {
            module["nodes"][0]["state"] == "STOP"
        });
        site.nodes[1].host.run(add);
        let is_removed = || (!has_address(init, ip)).then_some(());
        assert!(poll_until_some(REMOVAL_TIME, is_removed).is_none());
    });
}

/// Regression test: a primary that had lost the peer and the witness, but not its clients, kept the
/// address until `suspend_timeout` expired.
#[test]
fn suspended_primary_withdraws_virtual_ip_that_peer_announces() {
    run_scenario("c-addr-suspended", SCENARIO_TIMEOUT, |lab| {
        let setup = Setup {
            witness: true,
            ..Setup::DEFAULT
        };
        let site = Site::start_in_sync(lab, setup);
        site.nodes[0].wait_lease_holder("quorum", REACTION_TIMEOUT);
        let (ip, host) = (site.virtual_address(), &site.nodes[0].host);
        // An IP filter does not affect ARP.
        let rules = "add table ip isolate; \
            add chain ip isolate rx { type filter hook input priority 0; }; \
            add rule ip isolate rx iifname != \"lo\" drop; \
            add chain ip isolate tx { type filter hook output priority 0; }; \
            add rule ip isolate tx oifname != \"lo\" drop";
        host.run(["nft", rules]);
        site.nodes[1].wait_phase("Alone", REACTION_TIMEOUT);

        // The timeout is shorter than `suspend_timeout`, after which the address is removed
        // in any case.
        let is_withdrawn = || (!has_address(host.init_pid(), ip)).then_some(());
        let withdrawn = poll_until_some(REACTION_TIMEOUT, is_withdrawn);
        assert!(withdrawn.is_some(), "the address is on both nodes");

        host.run(["nft", "delete table ip isolate"]);
        site.wait_in_sync_with_primary(1);
        assert!(!has_address(host.init_pid(), ip));
        assert!(has_address(site.nodes[1].host.init_pid(), ip));
    });
}
