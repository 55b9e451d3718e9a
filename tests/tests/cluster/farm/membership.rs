//! Checks the clients' view while a reload adds a server to a running farm and removes another.

use super::operations::{create_node, join_and_start_daemon, wait_for_output};
use super::restart::{is_sharing_among, wait_until};
use super::{PORT, write_nginx_config};
use crate::SCENARIO_TIMEOUT;
use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;
use testbed::net::Namespace;
use tests::cluster::{Node, REACTION_TIMEOUT};
use tests::lab::run_scenario;

const ADDRESS: [u8; 4] = [10, 77, 0, 100];
const CONNECTIONS: usize = 60;

/// A persistent HTTP connection to the farm.
struct Connection {
    stream: TcpStream,
    /// The node that accepted the connection.
    server: char,
}

/// Sends a request, and returns the node that responded.
fn query_server(stream: &mut TcpStream) -> io::Result<char> {
    stream.write_all(b"GET / HTTP/1.1\r\nHost: farm\r\n\r\n")?;
    let mut response = String::new();
    loop {
        let mut buffer = [0_u8; 512];
        match stream.read(&mut buffer)? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            length => response.push_str(&String::from_utf8_lossy(&buffer[..length])),
        }
        // The body is the host name, which ends with the name of the node.
        let body = response.split_once("\r\n\r\n").map(|(_, body)| body);
        if let Some(server) = body.and_then(|body| body.chars().last()) {
            return Ok(server);
        }
    }
}

fn connect() -> io::Result<Connection> {
    let mut stream =
        TcpStream::connect_timeout(&SocketAddr::from((ADDRESS, PORT)), REACTION_TIMEOUT)?;
    stream.set_read_timeout(Some(REACTION_TIMEOUT))?;
    let server = query_server(&mut stream)?;
    Ok(Connection { stream, server })
}

/// The clients, with all connections that they have opened so far.
struct Clients {
    network: Namespace,
    connections: Vec<Connection>,
}

impl Clients {
    /// Asserts that new connections reach exactly `servers`, and that the established connections
    /// of those servers still work.
    fn assert_served_by(&mut self, servers: &str, event: &str) {
        let open = || {
            (0..CONNECTIONS)
                .map(|_| connect())
                .collect::<io::Result<Vec<_>>>()
        };
        let opened = self.network.run_in_namespace(open).expect("enter the hub");
        let opened = opened.unwrap_or_else(|err| panic!("{event}: a new connection failed: {err}"));
        let reached: BTreeSet<char> = opened.iter().map(|connection| connection.server).collect();
        assert_eq!(String::from_iter(reached), servers, "{event}");
        self.connections.extend(opened);
        self.connections
            .retain(|connection| servers.contains(connection.server));
        for Connection { stream, server } in &mut self.connections {
            let result = query_server(stream).map_err(|err| err.to_string());
            assert_eq!(result, Ok(*server), "{event}: an established connection");
        }
    }

    /// Runs `change` while another client keeps opening connections, none of which may fail.
    fn assert_no_failure_during(&mut self, change: impl FnOnce(&mut Clients)) {
        let (network, is_done) = (self.network.clone(), Arc::new(AtomicBool::new(false)));
        let stop = is_done.clone();
        let client = std::thread::spawn(move || {
            network.enter()?;
            while !stop.load(SeqCst) {
                connect()?;
                // Limits the rate, so that the client ports are not used up.
                std::thread::sleep(Duration::from_millis(10));
            }
            io::Result::Ok(())
        });
        change(self);
        is_done.store(true, SeqCst);
        let result = client.join().expect("the client does not panic");
        result.expect("every new connection is served");
    }
}

fn write_farm(node: &Node, nginx_config: &str, nodes: &[&str]) {
    let dir = node.host.dir.join("config/modules/web");
    fs::create_dir_all(&dir).expect("create the module's directory");
    let text = format!(
        "schema = 1\nkind = \"farm\"\nnodes = {nodes:?}\nboot = \"on\"\n\
         [[virtual_ip]]\naddress = \"10.77.0.100/24\"\n\
         [[load_balancing]]\nprotocol = \"tcp\"\nport = {PORT}\naffinity = \"client-port\"\n\
         [application]\nstart = \"start\"\nstop = \"stop\"\n"
    );
    let stop = "[ ! -e /run/nginx.pid ] || kill \"$(cat /run/nginx.pid)\"\n\
                while [ -e /run/nginx.pid ]; do sleep 0.05; done";
    for (name, script) in [
        ("start", &*format!("nginx -c {nginx_config}")),
        ("stop", stop),
    ] {
        fs::write(dir.join(name), format!("#!/bin/sh\n{script}\n")).expect("write a script");
        fs::set_permissions(dir.join(name), fs::Permissions::from_mode(0o755)).expect("chmod");
    }
    fs::write(dir.join("module.toml"), text).expect("write module.toml");
}

/// Waits until `nodes` share the clients, and none of them has a warning.
fn wait_until_shared(nodes: &[&Node]) {
    for node in nodes {
        wait_until("the servers share the clients", || {
            is_sharing_among(node, nodes.len())
        });
        wait_for_output(node, "status web --check", "OK");
    }
}

#[test]
fn reloads_add_and_remove_servers_without_interrupting_the_others() {
    run_scenario("c-farm-members", SCENARIO_TIMEOUT, |lab| {
        let hub = lab.start_host("hub");
        hub.run("ip link add br0 type bridge forward_delay 0".split(' '));
        hub.run("ip address add 10.77.0.9/24 dev br0".split(' '));
        hub.run("ip link set br0 up".split(' '));
        let [mut a, mut b, mut c] = [("a", 1), ("b", 2), ("c", 3)]
            .map(|(name, number)| create_node(lab, &hub, name, number));
        a.run_cli(["init", "--name", "demo", "--node", "a=10.77.0.1"]);
        join_and_start_daemon(&a, &mut b);
        join_and_start_daemon(&a, &mut c);
        a.start_daemon();
        a.run_cli(["config", "apply"]);
        b.stop_daemon();
        b.start_daemon();
        let nginx_config = write_nginx_config(lab);
        let edit = |nodes: &[&str]| {
            for node in [&a, &b, &c] {
                write_farm(node, &nginx_config, nodes);
            }
        };
        for node in [&a, &b, &c] {
            node.host.run(["mount", "-t", "tmpfs", "tmpfs", "/run"]);
        }
        edit(&["b", "c"]);
        // The first server to start becomes the ARP owner.
        b.run_cli(["reload"]);
        wait_until("b serves", || is_sharing_among(&b, 1));
        for node in [&a, &c] {
            node.run_cli(["reload"]);
        }
        wait_until_shared(&[&b, &c]);
        let mut clients = Clients {
            network: Namespace::open(&format!("/proc/{}/ns/net", hub.init_pid()))
                .expect("open the hub's network"),
            connections: Vec::new(),
        };
        clients.assert_served_by("bc", "start");

        // The added server is the first in name order, so it becomes the coordinator.
        clients.assert_no_failure_during(|clients| {
            edit(&["a", "b", "c"]);
            c.run_cli(["reload"]);
            a.run_cli(["reload"]);
            wait_for_output(&b, "status web", "loaded on a, c are not in force");
            clients.assert_served_by("bc", "two of three reloads");
            let output = b.run_cli(["reload"]);
            assert!(!output.contains("not in effect"), "{output}");
            wait_until_shared(&[&a, &b, &c]);
            clients.assert_served_by("abc", "a was added");

            edit(&["a", "c"]);
            wait_for_output(&b, "status web", "not in effect: nodes of web");
            a.run_cli(["reload"]);
            wait_for_output(&c, "status web", "loaded on a are not in force");
            clients.assert_served_by("abc", "one of three reloads");
        });

        // A request that the removed server is handling fails, as with `understudy stop`.
        let output = b.run_cli(["reload"]);
        assert!(
            output.contains("removed") && !output.contains("still"),
            "{output}"
        );
        assert!(
            !b.host
                .run(["nft", "list", "tables"])
                .contains("understudy_")
        );
        assert!(!b.host.run(["ip", "-o", "address"]).contains("10.77.0.100/"));
        assert!(!b.host.run(["ss", "-ltn"]).contains(&format!(":{PORT} ")));
        clients.assert_no_failure_during(|clients| {
            clients.assert_served_by("ac", "the ARP owner has left");
            c.run_cli(["reload"]);
            wait_until_shared(&[&a, &c]);
            wait_for_output(&c, "log web", "a new list of nodes is in force: a, c");
            clients.assert_served_by("ac", "b was removed");

            edit(&["a", "b", "c"]);
            for node in [&a, &c, &b] {
                node.run_cli(["reload"]);
            }
            wait_until_shared(&[&a, &b, &c]);
            clients.assert_served_by("abc", "b was added again");
        });
    });
}
