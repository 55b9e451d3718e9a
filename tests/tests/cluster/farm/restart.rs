//! Tests that restarting the daemons of a farm keeps its connections.

use super::{PORT, are_clients_spread_over_both_servers, start_farm, wait_for_client_distribution};
use crate::SCENARIO_TIMEOUT;
use serde_json::Value;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::sync::Arc;
use std::time::Duration;
use testbed::SlowSuite;
use tests::cluster::{Node, REACTION_TIMEOUT, Site};
use tests::engine::poll_until_some;
use tests::lab::{Lab, run_scenario};

const CONNECTIONS: usize = 30;
const LONG_OUTAGES: SlowSuite = SlowSuite {
    name: "long outages of the daemon",
    files: &[],
};

/// Sends one request over a persistent HTTP connection and reads the response.
fn send_request(stream: &mut TcpStream) -> io::Result<()> {
    stream.write_all(b"HEAD / HTTP/1.1\r\nHost: farm\r\n\r\n")?;
    let mut response: Vec<u8> = Vec::new();
    while !response.ends_with(b"\r\n\r\n") {
        let mut buffer = [0_u8; 512];
        match stream.read(&mut buffer)? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            length => response.extend_from_slice(&buffer[..length]),
        }
    }
    Ok(())
}

fn assert_connections_work(connections: &mut [TcpStream], event: &str) {
    let errors: Vec<io::Error> = connections
        .iter_mut()
        .filter_map(|stream| send_request(stream).err())
        .collect();
    eprintln!(
        "{event}: {} of {CONNECTIONS} connections were reset",
        errors.len()
    );
    assert!(errors.is_empty(), "{event}: {errors:?}");
}

pub(super) fn wait_until(event: &str, condition: impl Fn() -> bool) {
    let happened = poll_until_some(REACTION_TIMEOUT, || condition().then_some(()));
    assert!(happened.is_some(), "timed out waiting until {event}");
}

/// Returns true if the rules that `node` has loaded assign clients to exactly `count` servers.
pub(super) fn is_sharing_among(node: &Node, count: usize) -> bool {
    let Ok(status) = node.send_daemon_request("status", &serde_json::json!({ "module": "web" }))
    else {
        return false;
    };
    let servers = status["modules"][0]["farm"]["map"]["servers"].as_array();
    let has_share = |server: &&Value| server["share"].as_f64().is_some_and(|share| share > 0.0);
    servers.is_some_and(|servers| servers.iter().filter(has_share).count() == count)
}

fn wait_until_both_serve(site: &Site) {
    wait_until("both servers have a share", || {
        site.nodes.iter().all(|node| is_sharing_among(node, 2))
    });
}

fn start_farm_with_connections(lab: &Arc<Lab>) -> (Site, Ipv4Addr, Vec<TcpStream>) {
    let (site, address) = start_farm(lab);
    wait_for_client_distribution(
        &site,
        address,
        1,
        "shared",
        &are_clients_spread_over_both_servers,
    );
    let connect = || {
        let stream = TcpStream::connect((address, PORT)).expect("connect to the farm");
        stream
            .set_read_timeout(Some(Duration::from_secs(20)))
            .expect("set a timeout");
        stream
    };
    let mut connections: Vec<TcpStream> = site
        .open_hub_network()
        .run_in_namespace(|| (0..CONNECTIONS).map(|_| connect()).collect::<Vec<_>>())
        .expect("enter the hub's network");
    assert_connections_work(&mut connections, "start");
    (site, address, connections)
}

/// Regression test: an exiting daemon removed the farm's address and rules, and a starting one
/// removed those of a killed daemon.
#[test]
fn restarting_the_daemons_resets_no_connection() {
    run_scenario("c-farm-restart", SCENARIO_TIMEOUT, |lab| {
        let (mut site, address, mut connections) = start_farm_with_connections(lab);
        for signal in ["SIGTERM", "SIGHUP", "SIGKILL"] {
            for index in 0..2 {
                let node = &mut site.nodes[index];
                if signal == "SIGHUP" {
                    node.reexecute_daemon();
                } else {
                    if signal == "SIGTERM" {
                        node.stop_daemon();
                    } else {
                        node.kill_daemon();
                    }
                    node.start_daemon();
                }
                wait_until_both_serve(&site);
                assert_connections_work(&mut connections, &format!("{signal} on node {index}"));
            }
        }
        drop(connections);
        site.nodes[0].run_cli(["stop", "web"]);
        for node in &site.nodes {
            wait_until("the adopted rules and address are removed", || {
                let tables = node.host.run(["nft", "list", "tables"]);
                let addresses = node.host.run(["ip", "-o", "address"]);
                !tables.contains("understudy_farm_")
                    && !tables.contains("understudy_guard_")
                    && !addresses.contains(&format!("{address}/"))
            });
        }
    });
}

#[test]
fn connections_survive_while_a_daemon_is_stopped() {
    if !LONG_OUTAGES.should_run() {
        return;
    }
    run_scenario("c-farm-outage", SCENARIO_TIMEOUT, |lab| {
        let (mut site, _, mut connections) = start_farm_with_connections(lab);
        for index in 0..2 {
            site.nodes[index].stop_daemon();
            wait_until("the other server has all new clients", || {
                is_sharing_among(&site.nodes[1 - index], 1)
            });
            assert_connections_work(&mut connections, &format!("node {index} without daemon"));
            site.nodes[index].start_daemon();
            wait_until_both_serve(&site);
            assert_connections_work(&mut connections, &format!("node {index} with daemon"));
        }
    });
}
