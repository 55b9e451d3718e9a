//! Tests the status while a second host has the virtual IP.

use crate::SCENARIO_TIMEOUT;
use tests::cluster::{REACTION_TIMEOUT, Setup, Site};
use tests::lab::run_scenario;

/// Regression test: the status was OK while clients reached the wrong host.
#[test]
fn second_holder_of_virtual_ip_is_critical_until_it_is_removed() {
    run_scenario("c-addr-twice", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, Setup::default());
        let secondary = &site.nodes[1].host;
        let node_address = site.host_address(2).to_string();
        let listing = secondary.run(["ip", "-o", "address", "show", "to", node_address.as_str()]);
        let interface = listing.split_whitespace().nth(1).expect("an interface");
        let ip = site.virtual_address().to_string();
        let address = format!("{ip}/24");
        let link = secondary.run(["ip", "link", "show", "dev", interface]);
        let mac = link
            .split_whitespace()
            .skip_while(|token| *token != "link/ether")
            .nth(1)
            .expect("a MAC address");

        secondary.run(["ip", "address", "add", address.as_str(), "dev", interface]);
        for node in &site.nodes {
            node.wait_for_status("the conflict", REACTION_TIMEOUT, |module| {
                module["nodes"][0]["other_address_holders"][ip.as_str()][0] == mac
                    && module["nodes"][1]["stray_addresses"][address.as_str()] == interface
            });
            let (code, output) = node.try_run_cli(["status", "--check"]);
            assert_eq!(code, Some(2), "{output}");
        }

        secondary.run(["ip", "address", "del", address.as_str(), "dev", interface]);
        for node in &site.nodes {
            node.wait_for_status("the end of the conflict", REACTION_TIMEOUT, |module| {
                module["nodes"][0]["state"] == "PRIM"
                    && module["nodes"][0]["other_address_holders"].is_null()
                    && module["nodes"][1]["stray_addresses"].is_null()
            });
        }
    });
}
