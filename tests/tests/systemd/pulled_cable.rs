//! Pulls the primary's cable in the README's cluster, with the hub as gateway and tiebreaker.
//!
//! Regression test: the isolated node continued, and won the election when it returned. Everything
//! that the clients had committed in the meantime was moved to a conflict copy.

use crate::{Arbiter, Client, Database, Machine, Pair, REACTION_TIMEOUT};
use std::path::Path;
use std::sync::Arc;
use testbed::net::Namespace;
use tests::engine::poll_until_some;
use tests::lab::Lab;

pub fn run_with_tiebreaker(lab: &Arc<Lab>, image: &Path) {
    let pair = set_up_with_gateway(lab, image);
    let [one, two] = &pair.nodes;
    pair.wait_in_sync(0);
    // The first start has warned of the conflict copy of the second node's own database.
    eprintln!("{}{}", read_new_warnings(one), read_new_warnings(two));
    one.run_shell_command("understudy stop pg && understudy start pg");
    pair.wait_in_sync(0);
    for primary in [1, 0] {
        one.run_shell_command("understudy swap pg");
        pair.wait_in_sync(primary);
    }
    assert_eq!(read_new_warnings(one) + &read_new_warnings(two), "");

    commit_while_cable_is_pulled(&pair);
    let warnings = read_new_warnings(two);
    eprintln!("{}{warnings}", read_new_warnings(one));
    assert!(warnings.contains("node1 is lost") && warnings.contains("engine=pg"));
    let log = two.run_shell_command("understudy log pg -n 200");
    assert!(!log.contains("fence the peer"), "{log}");
}

/// Returns the journal's warnings since the previous call, except those that the test machine
/// causes: it has no loop devices, and may lack `CAP_SYS_RESOURCE` or be overloaded.
fn read_new_warnings(node: &Machine) -> String {
    node.run_shell_command(
        "set -e; journalctl --sync
        journalctl -q -u understudy -p warning --cursor-file /run/cursor > /run/warnings
        sed '/engine::privilege/d; /on a loop device/d; /did not run for a while/d' /run/warnings",
    )
}

pub fn run_with_witness(lab: &Arc<Lab>, image: &Path) {
    let pair = set_up_with_gateway(lab, image);
    run_sql(&pair, "CREATE TABLE numbers (n INT)");
    let client = Client::start(&pair.hub);
    client.wait_for_more_acks();

    let witness = pair.add_witness(lab);
    eprintln!("{}", pair.nodes[0].run_shell_command("cat /run/invite"));
    for node in &pair.nodes {
        node.run_shell_command("understudy status | grep 'quorum: the witness'");
    }
    client.wait_for_more_acks();
    assert_eq!(client.stats().disconnects, 0);
    client.stop();

    // Only the witness can allow the failover now.
    set_ipv4_option(&pair, "icmp_echo_ignore_all");
    commit_while_cable_is_pulled(&pair);

    witness.run_shell_command(
        "echo x > /etc/understudy/witness/bad.key; systemctl restart understudy-witness",
    );
    witness.wait_for_shell_command("journalctl -u understudy-witness -p err | grep bad.key");
}

fn set_up_with_gateway(lab: &Arc<Lab>, image: &Path) -> Pair {
    let pair = Pair::set_up(lab, image, |_| false);
    // The hub has no further route, and thus rejects DNS queries instead of letting them time out.
    set_ipv4_option(&pair, "ip_forward");
    for node in &pair.nodes {
        node.host
            .run("ip route add default via 10.0.0.9".split(' '));
    }
    pair.run_readme_commands(|_| true, Arbiter::Tiebreaker);
    pair
}

fn commit_while_cable_is_pulled(pair: &Pair) {
    run_sql(pair, "CREATE TABLE orders (n INT)");
    pair.wait_in_sync(0);
    pair.hub.set_link_up(0, false);
    let network = Namespace::open(&format!("/proc/{}/ns/net", pair.hub.init_pid()));
    let connect = || poll_until_some(REACTION_TIMEOUT, || Database::connect().ok());
    let mut database = network
        .and_then(|network| network.run_in_namespace(connect))
        .expect("enter the network of the hub")
        .expect("node2 takes over");
    for number in 0..50 {
        let statement = format!("INSERT INTO orders VALUES ({number})");
        database.execute(&statement).expect("commit a row");
    }
    pair.hub.set_link_up(0, true);
    let primary = pair.wait_for_in_sync_primary();
    assert_eq!(run_sql(pair, "SELECT count(*) FROM orders"), "50\n");
    assert_eq!(primary, 1);
    pair.nodes[1].wait_for_shell_command("understudy status --check");
}

fn set_ipv4_option(pair: &Pair, name: &str) {
    let command = format!("echo 1 > /proc/sys/net/ipv4/{name}");
    pair.hub.run(["sh", "-c", &command]);
}

/// Runs a statement through the virtual IP.
fn run_sql(pair: &Pair, statement: &str) -> String {
    let database = "postgresql://postgres@10.0.0.100/postgres";
    pair.hub.run(["psql", "-XAtwc", statement, database])
}
