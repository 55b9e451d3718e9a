//! Planned switchover under load, there and back.

use crate::{LIMIT, WORK};
use serde_json::json;
use tests::cluster::{Setup, Site};
use tests::lab::scenario;

fn swap_under_load(name: &'static str, setup: Setup) {
    scenario(name, LIMIT, move |lab| {
        let transport = setup.transport.unwrap_or("io_uring");
        let site = Site::in_sync(lab, setup);
        let (clients, watch) = (site.clients(name), site.watch());
        clients.wait_by("a", 300, WORK);
        // From the node that does not lead: it goes where it belongs.
        site.nodes[1].order("swap", json!({}));
        clients.wait_by("b", 300, WORK);
        site.wait_roles(1);
        site.nodes[1].order("swap", json!({}));
        clients.wait_by("a", 300, WORK);
        site.wait_roles(0);
        site.nodes[0].wait("reporting both transports", WORK, |module| {
            (0..2).all(|node| module["nodes"][node]["transport"]["name"] == transport)
        });
        let status = site.nodes[0].operate(["status"]);
        assert!(
            status.contains(&format!("transport {transport}\n")),
            "{status}"
        );
        site.judge(0, clients, Some(watch));
    });
}

#[test]
fn swap_under_load_loses_nothing() {
    swap_under_load("c-swap", Setup::default());
}

#[test]
fn swap_over_plain_sockets_loses_nothing() {
    swap_under_load(
        "c-swap-plain",
        Setup {
            transport: Some("plain"),
            ..Setup::default()
        },
    );
}

/// In the middle of an upgrade.
#[test]
fn onto_a_node_of_the_last_version_and_back() {
    swap_under_load(
        "c-swap-older",
        Setup {
            older: Some(1),
            ..Setup::default()
        },
    );
}
