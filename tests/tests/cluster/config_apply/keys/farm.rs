//! The keys of a farm, and of the nodes of the cluster.

use super::Class::{Live, Move, Restart, Swap};
use super::rig::{CLUSTER, MODULE, Rig, wait_for_text, wait_until};
use super::{Case, Suite};
use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;
use tests::cluster::{PORT, Setup};
use tests::lab::Lab;

#[test]
fn farm_settings() {
    SETTINGS.run_in_full_tier();
}

#[test]
fn farm_and_cluster_membership() {
    MEMBERSHIP.run();
}

/// The number of connections that show which servers have clients.
const CONNECTIONS: usize = 40;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

fn create_farm(lab: &Arc<Lab>) -> Rig {
    let rig = Rig::create(lab, Setup::DEFAULT);
    rig.set_cluster("quorum.kind = 'none'");
    rig.site.nodes[0].edit_module(|_| "schema = 1\nkind = 'farm'\nnodes = ['a', 'b']".into());
    rig.set_module(
        "application.run = ['$LAB/launch', '$HAND', 'farm-server']\n\
         virtual_ip = [{ address = '$NET.100/24' }]\n\
         load_balancing = [{ protocol = 'tcp', port = 7001, affinity = 'client-port' }]\n\
         farm = { drain_timeout = '1h', lost_after = '2s' }",
    );
    rig
}

/// Returns the name of the server at the other end of a connection.
fn query_server(mut stream: &TcpStream) -> io::Result<char> {
    let mut name = [0];
    stream.write_all(&name)?;
    stream.read_exact(&mut name)?;
    Ok(name[0].into())
}

/// Opens connections from the hub to an address of the first network, each with its server.
fn connect(rig: &Rig, host: u8) -> io::Result<Vec<(char, TcpStream)>> {
    let address = SocketAddr::from((rig.site.host_address(host), PORT));
    let open = |_| {
        let stream = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT)?;
        stream.set_read_timeout(Some(CONNECT_TIMEOUT))?;
        Ok((query_server(&stream)?, stream))
    };
    rig.site
        .open_hub_network()
        .run_in_namespace(|| (0..CONNECTIONS).map(open).collect())?
}

/// Waits until the names of the servers that get new clients are one of `expected`.
#[track_caller]
fn wait_for_servers_at(rig: &Rig, host: u8, expected: &[&str]) {
    let list = || -> io::Result<String> {
        let names: BTreeSet<char> = connect(rig, host)?.into_iter().map(|it| it.0).collect();
        Ok(names.into_iter().collect())
    };
    wait_until(&format!("the servers {expected:?}"), list, |found| {
        found
            .as_deref()
            .is_ok_and(|names| expected.contains(&names))
    });
}

#[track_caller]
fn wait_for_servers(rig: &Rig, names: &str) {
    wait_for_servers_at(rig, 100, &[names]);
}

#[track_caller]
fn wait_for_single_server(rig: &Rig) {
    wait_for_servers_at(rig, 100, &["a", "b"]);
}

fn set_rule(rig: &Rig, keys: &str) {
    rig.set_in_last(MODULE, "load_balancing", keys);
}

pub(super) const SETTINGS: Suite = Suite {
    name: "c-keys-farm",
    start: |lab| create_farm(lab).start_standalone(),
    cases: &[
        // The traffic of a port without a rule stays on one server.
        Case {
            keys: "load_balancing.protocol",
            class: Live,
            change: |rig| {
                wait_for_servers(rig, "ab");
                set_rule(rig, "protocol = 'udp'");
            },
            observe: |rig| wait_for_single_server(rig),
        },
        Case {
            keys: "load_balancing.port",
            class: Live,
            change: |rig| {
                set_rule(rig, "protocol = 'tcp'\nport = 7002");
                rig.apply_preparation();
                wait_for_single_server(rig);
                set_rule(rig, "port = '7000-7009'");
            },
            observe: |rig| wait_for_servers(rig, "ab"),
        },
        Case {
            keys: "load_balancing.affinity",
            class: Live,
            change: |rig| set_rule(rig, "affinity = 'client-ip'"),
            observe: |rig| wait_for_single_server(rig),
        },
        Case {
            keys: "load_balancing.name",
            class: Live,
            change: |rig| set_rule(rig, "name = 'front'"),
            observe: |rig| wait_for_text("front", || rig.run_cli("farm lookup $NET.9:4000 ledger")),
        },
        Case {
            keys: "farm.weights",
            class: Live,
            change: |rig| {
                set_rule(rig, "affinity = 'client-port'");
                rig.set_module("farm.weights = { a = 0 }");
            },
            observe: |rig| wait_for_servers(rig, "b"),
        },
        Case {
            keys: "farm.priorities",
            class: Live,
            change: |rig| {
                rig.unset(MODULE, "farm.weights");
                rig.set_module("farm.priorities = { a = 2, b = 1 }");
            },
            observe: |rig| wait_for_servers(rig, "a"),
        },
        Case {
            keys: "farm.drain_timeout",
            class: Live,
            change: |rig| {
                rig.unset(MODULE, "farm.priorities");
                rig.set_module("farm.drain_timeout = '1s'");
            },
            observe: |rig| {
                wait_for_servers(rig, "ab");
                let connections = connect(rig, 100).expect("connect");
                let to_b = connections.iter().find(|(server, _)| *server == 'b');
                let (_, stream) = to_b.expect("a connection to b");
                rig.run_cli("drain ledger --node b");
                wait_until("a reset", || query_server(stream), Result::is_err);
                rig.run_cli("undrain ledger --node b");
                wait_for_servers(rig, "ab");
            },
        },
        // The manual gives every key of a farm's virtual IPs this class.
        Case {
            keys: "",
            class: Restart,
            change: |rig| rig.set_in_last(MODULE, "virtual_ip", "address = '$NET.101/24'"),
            observe: |rig| {
                wait_for_servers_at(rig, 101, &["ab"]);
                assert!(connect(rig, 100).is_err());
            },
        },
        Case {
            keys: "cluster.name ports.heartbeat",
            class: Restart,
            change: |rig| rig.set_cluster("name = 'renamed'\nports.heartbeat = 7401"),
            observe: |rig| wait_for_servers_at(rig, 101, &["ab"]),
        },
        // With the previous value, the observation would time out.
        Case {
            keys: "farm.lost_after",
            class: Swap,
            change: |rig| {
                rig.set_module("farm.lost_after = '60s'");
                rig.apply_preparation();
                rig.set_module("farm.lost_after = '2s'");
            },
            observe: |rig| {
                wait_for_servers_at(rig, 101, &["ab"]);
                rig.site.power_off(1);
                wait_for_servers_at(rig, 101, &["a"]);
            },
        },
    ],
};

/// Joins `c` to the cluster. The running daemons do not know it until they restart.
fn join_third_node(rig: &mut Rig) {
    let mut node = rig.site.start_spare_node("c", 3);
    let invitation = rig.site.nodes[0].create_invitation(&[]);
    node.join_cluster(&invitation);
    invitation.wait_for_exit();
    node.start_daemon();
    rig.spare = Some(node);
}

pub(super) const MEMBERSHIP: Suite = Suite {
    name: "c-keys-members",
    start: |lab| {
        let rig = create_farm(lab);
        // An invitation requires the key to be next to `cluster.toml`.
        let key = rig.site.nodes[0].config_file("cluster.key");
        std::fs::copy(&rig.site.keys[0], key).expect("copy the key");
        rig.set_cluster("key_file = 'cluster.key'");
        rig.start_standalone()
    },
    cases: &[
        Case {
            keys: "module.nodes",
            class: Live,
            change: |rig| {
                join_third_node(rig);
                rig.set_module("nodes = ['a', 'b', 'c']");
            },
            observe: |rig| wait_for_servers(rig, "abc"),
        },
        // The default of `lost_after` follows the timings.
        Case {
            keys: "times.degrade times.promote",
            class: Live,
            change: |rig| {
                rig.unset(MODULE, "farm.lost_after");
                rig.apply_preparation();
                wait_for_servers(rig, "abc");
                let connections = connect(rig, 100).expect("connect").into_iter();
                rig.connections = connections.map(|(_, stream)| stream).collect();
                rig.set_cluster("times = { degrade = '2s', promote = '3s' }");
            },
            observe: |rig| {
                for stream in rig.connections.drain(..) {
                    query_server(&stream).expect("the connection has survived");
                }
                wait_for_servers(rig, "abc");
            },
        },
        Case {
            keys: "module.variables",
            class: Swap,
            change: |rig| rig.set_module("variables.COLOUR = 'green'"),
            observe: |rig| {
                for pid in rig.list_applications().values() {
                    let variables = std::fs::read_to_string(format!("/proc/{pid}/environ"));
                    assert!(variables.expect("read it").contains("COLOUR=green"));
                }
                wait_for_servers(rig, "abc");
            },
        },
        Case {
            keys: "module.nodes",
            class: Live,
            change: |rig| rig.set_module("nodes = ['a', 'c']"),
            observe: |rig| {
                wait_for_servers(rig, "ac");
                assert!(!rig.list_applications().contains_key("b"));
            },
        },
        Case {
            keys: "module.nodes",
            class: Move,
            change: |rig| rig.command = Some("module move ledger --from c --to b"),
            observe: |rig| wait_for_servers(rig, "ab"),
        },
        // The server that had the name is refused when it returns.
        Case {
            keys: "node.serial",
            class: Live,
            change: |rig| {
                rig.spare.as_mut().expect("c has joined").stop_daemon();
                rig.set_in_last(CLUSTER, "node", "serial = 1");
            },
            observe: |rig| {
                rig.spare.as_mut().expect("c has joined").start_daemon();
                rig.wait_for_file("c-daemon.log", "this server was replaced");
            },
        },
        Case {
            keys: "node.removed",
            class: Live,
            change: |rig| rig.set_in_last(CLUSTER, "node", "removed = true"),
            // The status would otherwise report that `c` is unreachable.
            observe: |rig| {
                // Unlike `node remove`, an edit leaves the keys of `c` valid, which is a warning.
                let rotate = || rig.site.nodes[0].try_run_cli(["key", "rotate"]);
                wait_until("a new key", rotate, |(code, _)| *code == Some(0));
                rig.wait_until_ok();
                let status =
                    rig.site.nodes[1].send_daemon_request("status", &serde_json::json!({}));
                assert_eq!(
                    status.expect("the status")["nodes"]
                        .as_array()
                        .map(Vec::len),
                    Some(2)
                );
                wait_for_servers(rig, "ab");
            },
        },
    ],
};
