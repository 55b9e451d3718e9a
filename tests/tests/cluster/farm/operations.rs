//! Tests routine operations on a farm without a virtual IP, in a cluster that is created with
//! `init`, `invite` and `join`.

use crate::SCENARIO_TIMEOUT;
use std::fs;
use std::sync::Arc;
use tests::cluster::{Node, REACTION_TIMEOUT};
use tests::engine::poll_until_some;
use tests::hosts::{Host, interface_name};
use tests::lab::{Lab, run_scenario};

/// Creates an unconfigured node with the address 10.77.0.`number` on the hub's bridge.
pub(super) fn create_node(lab: &Arc<Lab>, hub: &Host, name: &'static str, number: u8) -> Node {
    let host = lab.start_host(name);
    let [port, nic] = lab.create_veth_pair(hub, &host);
    let (port, nic) = (interface_name(port), interface_name(nic));
    hub.run(format!("ip link set {port} master br0 up").split(' '));
    host.run(format!("ip address add 10.77.0.{number}/24 dev {nic}").split(' '));
    host.run(format!("ip link set {nic} up").split(' '));
    let node = Node::new(name, host, &[], 1);
    fs::remove_dir_all(node.host.dir.join("config")).expect("remove the configuration directory");
    node
}

pub(super) fn join_and_start_daemon(inviter: &Node, guest: &mut Node) {
    let invitation = inviter.create_invitation(&[]);
    guest.join_cluster(&invitation);
    invitation.wait_for_exit();
    guest.start_daemon();
}

fn write_farm(node: &Node, module: &str, nodes: &[&str], farm_table: &str) {
    let dir = node.host.dir.join("config/modules").join(module);
    fs::create_dir_all(&dir).expect("create the module's directory");
    let text = format!(
        "schema = 1\nkind = \"farm\"\nnodes = {nodes:?}\nboot = \"on\"\n[farm]\n{farm_table}\n"
    );
    fs::write(dir.join("module.toml"), text).expect("write module.toml");
}

/// Returns the hub, and the nodes `a` and `b`, which both serve the farm `web`.
fn start_two_servers(lab: &Arc<Lab>) -> (Host, Node, Node) {
    let hub = lab.start_host("hub");
    hub.run("ip link add br0 type bridge forward_delay 0".split(' '));
    hub.run("ip link set br0 up".split(' '));
    let mut a = create_node(lab, &hub, "a", 1);
    let mut b = create_node(lab, &hub, "b", 2);
    a.run_cli(["init", "--name", "demo", "--node", "a=10.77.0.1"]);
    join_and_start_daemon(&a, &mut b);
    a.start_daemon();
    write_farm(&a, "web", &["a", "b"], "");
    a.run_cli(["config", "apply"]);
    wait_for_output(&a, "status web", "b is serving (50 %");
    wait_for_output(&b, "status web", "a is serving (50 %");
    (hub, a, b)
}

fn wait_for_text(node: &Node, expected: &str, read: impl Fn() -> String) {
    let mut last = String::new();
    let found = poll_until_some(REACTION_TIMEOUT, || {
        last = read();
        last.contains(expected).then_some(())
    });
    assert!(found.is_some(), "{}: no `{expected}` in {last}", node.name);
}

pub(super) fn wait_for_output(node: &Node, command: &str, expected: &str) {
    wait_for_text(node, expected, || node.try_run_cli(command.split(' ')).1);
}

fn wait_for_http_response(node: &Node, path: &str, expected: &str) {
    let command = format!("curl --silent --include http://127.0.0.1:7480{path}; true");
    wait_for_text(node, expected, || {
        node.host.run(["sh", "-c", command.as_str()])
    });
}

#[test]
fn weights_priorities_and_drains_are_reported() {
    run_scenario("c-farm-shares", SCENARIO_TIMEOUT, |lab| {
        let (_hub, a, b) = start_two_servers(lab);
        let apply = |farm_table: &str| {
            write_farm(&a, "web", &["a", "b"], farm_table);
            a.run_cli(["config", "apply"]);
        };
        let wait_for_only_server = |serving: &Node, idle: &Node| {
            wait_for_http_response(idle, "/health/web", " 404 ");
            wait_for_http_response(serving, "/health/web", " 200 ");
        };

        // Regression test: the health URL and the metric ignored weights and priorities.
        apply("weights = { b = 0 }");
        wait_for_only_server(&a, &b);
        wait_for_http_response(&b, "/metrics", "understudy_farm_drained{module=\"web\"} 1");
        apply("priorities = { a = 1, b = 2 }\ndrain_timeout = \"1s\"");
        wait_for_only_server(&b, &a);
        a.run_cli(["drain", "web", "--node", "b"]);
        wait_for_only_server(&a, &b);
        // Regression test: a drained server was shown as ready `soon`.
        let status: serde_json::Value =
            serde_json::from_str(&b.run_cli(["status", "web", "--json"])).expect("JSON");
        assert_eq!(status["modules"][0]["readiness"], "not_ready");
        wait_for_output(&a, "log web", "the drain deadline of b has passed");
        a.run_cli(["undrain", "web", "--node", "b"]);
        wait_for_only_server(&b, &a);

        // Regression test: none of these changes was logged.
        for event in [
            "new weights are in force: a = 1, b = 0",
            "new priorities are in force: a = 1, b = 2",
            "b is drained",
            "b is no longer drained",
        ] {
            wait_for_output(&a, "log web", event);
            wait_for_output(&b, "log web", event);
        }
    });
}

/// Regression test: a server whose module thread was blocked kept answering 200.
#[test]
fn health_url_fails_while_the_thread_of_the_farm_is_blocked() {
    run_scenario("c-farm-blocked", SCENARIO_TIMEOUT, |lab| {
        let (_hub, a, _b) = start_two_servers(lab);
        wait_for_http_response(&a, "/health/web", " 200 ");
        let hold = a.path_of_file_that_blocks_flushes("service-tick");
        fs::write(&hold, "").expect("block the thread");
        wait_for_http_response(&a, "/health/web", " 404 ");
        fs::remove_file(&hold).expect("release the thread");
        wait_for_http_response(&a, "/health/web", " 200 ");
    });
}

/// Follows "Adding or removing a server" in `docs/addresses.md`.
#[test]
fn third_server_is_added_as_documented() {
    run_scenario("c-farm-third", SCENARIO_TIMEOUT, |lab| {
        let (hub, a, b) = start_two_servers(lab);
        let mut c = create_node(lab, &hub, "c", 3);
        join_and_start_daemon(&a, &mut c);

        // The daemon of b does not know c yet.
        write_farm(&a, "early", &["a", "b", "c"], "");
        a.run_cli(["config", "apply"]);
        wait_for_http_response(&c, "/health/early", " 200 ");

        wait_for_output(&b, "status early", "c is serving (33 %");
        wait_for_output(&b, "status web", "a is serving (50 %");
        wait_for_output(&a, "status early", "is running on a, b, c.");
        write_farm(&a, "web", &["a", "b", "c"], "");
        a.run_cli(["config", "apply"]);
        wait_for_output(&b, "status web", "c is serving (33 %");
    });
}

#[test]
fn server_in_maintenance_hands_its_share_over() {
    run_scenario("c-farm-maint", SCENARIO_TIMEOUT, |lab| {
        let (_hub, a, b) = start_two_servers(lab);
        a.run_cli(["maintenance", "on", "--node", "b"]);
        wait_for_output(&a, "status web", "a is serving (100 %");
        wait_for_output(
            &a,
            "status web",
            "web is running on a. b is in maintenance.",
        );
        assert_eq!(a.try_run_cli(["maintenance", "on"]).0, Some(3));
        b.reexecute_daemon();
        wait_for_output(&b, "status web", "stopped for the maintenance of this node");
        b.run_cli(["maintenance", "off"]);
        wait_for_output(&a, "status web", "b is serving (50 %");

        a.run_cli(["maintenance", "on", "web"]);
        wait_for_output(&b, "status web", "web is in maintenance.");
        a.run_cli(["maintenance", "off", "web"]);
        wait_for_output(&a, "status web", "b is serving (50 %");
    });
}
