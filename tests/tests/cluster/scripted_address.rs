//! Tests a virtual IP that a script moves. The script is called when a node becomes primary and
//! when it stops being primary. If it fails, the other node takes over.

use crate::SCENARIO_TIMEOUT;
use serde_json::json;
use std::fs;
use tests::cluster::{REACTION_TIMEOUT, Setup, Site};
use tests::engine::poll_until_some;
use tests::lab::run_scenario;

#[test]
fn address_script_moves_virtual_ip_with_primary() {
    run_scenario("c-scripted", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(
            lab,
            Setup {
                scripted: true,
                max_restarts: 0,
                ..Setup::default()
            },
        );
        let address = format!("{}/24", site.virtual_address());
        let moves = || fs::read_to_string(lab.dir.join("moves")).unwrap_or_default();
        let expect_call = |node: &str, action: &str| {
            let line = format!("{node} {action} {address}");
            assert!(
                poll_until_some(REACTION_TIMEOUT, || moves()
                    .lines()
                    .any(|logged| logged == line)
                    .then_some(()))
                .is_some(),
                "no `{line}` in\n{}",
                moves()
            );
        };
        expect_call("a", "add");
        site.nodes[1].send_module_request("swap", json!({}));
        site.wait_in_sync_with_primary(1);
        expect_call("a", "remove");
        expect_call("b", "add");
        // Make the address script fail on `a`. As with an application that fails to start, `a`
        // hands the module back.
        fs::write(lab.dir.join("a.stuck"), "").expect("write a file");
        fs::remove_file(lab.dir.join("moves")).expect("remove");
        site.nodes[1].send_module_request("swap", json!({}));
        expect_call("a", "add");
        expect_call("b", "add");
        site.nodes[1].wait_phase("Prim", REACTION_TIMEOUT);
        fs::remove_file(lab.dir.join("a.stuck")).expect("remove");
        fs::remove_file(lab.dir.join("moves")).expect("remove");
        site.nodes[0].send_local_module_request("reset");
        site.wait_in_sync_with_primary(1);
        site.nodes[1].send_module_request("swap", json!({}));
        site.wait_in_sync_with_primary(0);
        expect_call("a", "add");
    });
}
