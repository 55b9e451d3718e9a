//! Tests of traffic that one port number does not identify.

use crate::nodes::{DATAGRAMS, Servers, V4, V6, server_name, wait_until};
use crate::{acquire_test_lock, add_client_addresses};
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::process::{Child, Command, Stdio};
use vip::farm::{Affinity, PortRange, Protocol, Rule};

/// Debian's interpreter, which finds Debian's Python packages.
const PYTHON: &str = "/usr/bin/python3";
const CLIENT_HOST: usize = 4;
const FTP_PORT: u16 = 21;
const PASSIVE_PORTS: &str = "50000-50099";

fn build_client_ip_rule(protocol: Protocol, ports: &str) -> Rule {
    Rule {
        name: ports.to_owned(),
        protocol,
        ports: PortRange::parse(ports).unwrap(),
        affinity: Affinity::ClientIp,
    }
}

/// Runs a client script once for each address family, and returns the line that it printed for
/// each of `clients`, in their order. IPv4 addresses must come first.
fn run_client_script(
    servers: &Servers,
    script: &str,
    numbers: &[u16],
    clients: &[IpAddr],
) -> Vec<String> {
    let mut lines = Vec::new();
    for server in [V4, V6] {
        let same_family = clients.iter().filter(|ip| ip.is_ipv4() == (server == V4));
        let mut command = Command::new(PYTHON);
        command
            .args(["-", server])
            .args(numbers.iter().map(u16::to_string))
            .args(same_family.map(IpAddr::to_string));
        let output = servers.lan.hosts[CLIENT_HOST - 1]
            .run_in_namespace(|| testbed::run_checked(&mut command, script))
            .unwrap()
            .unwrap();
        lines.extend(output.lines().map(str::to_owned));
    }
    lines
}

/// Adds 30 client addresses of each family and returns them, IPv4 first.
fn add_sorted_clients(servers: &Servers) -> Vec<IpAddr> {
    let mut clients = add_client_addresses(servers, CLIENT_HOST, 30);
    clients.sort();
    clients
}

/// Returns the server of each client under the rule whose first port is `port`.
fn predict_servers(servers: &Servers, clients: &[IpAddr], port: u16) -> Vec<String> {
    clients
        .iter()
        .map(|ip| servers.assigned_server(1, SocketAddr::new(*ip, 1), port))
        .collect()
}

/// An FTP server that offers its server's name in the file `name`. It is killed when dropped.
struct FtpServer {
    process: Child,
    _root: tempfile::TempDir,
}

impl FtpServer {
    fn spawn(servers: &Servers, number: usize) -> FtpServer {
        let root = tempfile::tempdir().unwrap();
        std::fs::write(root.path().join("name"), server_name(number)).unwrap();
        let mut command = Command::new(PYTHON);
        command
            .args(["-m", "pyftpdlib", "-i", "::", "-r", PASSIVE_PORTS])
            .args(["-p", &FTP_PORT.to_string(), "-d"])
            .arg(root.path())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        let process = servers.lan.hosts[number - 1]
            .run_in_namespace(|| command.spawn())
            .unwrap()
            .unwrap();
        FtpServer {
            process,
            _root: root,
        }
    }
}

impl Drop for FtpServer {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Regression test: data connections had no rule, so they all reached the ARP owner.
#[test]
fn passive_ftp_works_for_every_client() {
    let _lock = acquire_test_lock();
    let rules = vec![
        build_client_ip_rule(Protocol::Tcp, &FTP_PORT.to_string()),
        build_client_ip_rule(Protocol::Tcp, PASSIVE_PORTS),
    ];
    let servers = Servers::start_with_rules(3, 1, rules);
    let _ftp_servers = [1, 2, 3].map(|number| FtpServer::spawn(&servers, number));
    for host in &servers.lan.hosts[..3] {
        wait_until("pyftpdlib (see tests/setup) is listening", || {
            host.run_in_namespace(|| TcpStream::connect(("127.0.0.1", FTP_PORT)).is_ok())
                .unwrap()
        });
    }
    let clients = add_sorted_clients(&servers);
    let expected = predict_servers(&servers, &clients, FTP_PORT);
    assert_eq!(expected.iter().collect::<BTreeSet<_>>().len(), 3);
    let script = include_str!("protocols/ftp_client.py");
    assert_eq!(run_client_script(&servers, script, &[], &clients), expected);
    let client = clients[0];
    let assignments =
        servers.with_farm(1, move |farm, _| farm.find_client_assignments(client, None));
    assert_eq!(assignments[0].last_port, None);
    assert_eq!(assignments[1].last_port, Some(50099));
}

/// Regression test: fragments that preceded the first fragment stayed on the ARP owner.
#[test]
fn reordered_fragments_reach_the_server_of_their_flow() {
    let _lock = acquire_test_lock();
    let servers = Servers::start_with_rules(3, 1, vec![build_client_ip_rule(Protocol::Udp, "all")]);
    let clients = add_sorted_clients(&servers);
    // The application binds its sockets some time after the addresses appear.
    for host in &servers.lan.hosts[..3] {
        wait_until("the application is listening", || {
            let sockets = host.run_command_line("ss -Hlun", "").unwrap();
            sockets.contains(V4) && sockets.contains(V6)
        });
    }
    let send_from = |source_port: u16, packet_id: u16| -> Vec<String> {
        let script = include_str!("protocols/fragment_client.py");
        run_client_script(
            &servers,
            script,
            &[DATAGRAMS, source_port, packet_id],
            &clients,
        )
        .iter()
        .map(|response| response.strip_suffix(" 3000").unwrap().to_owned())
        .collect()
    };
    let before = predict_servers(&servers, &clients, 1);
    assert_eq!(before.iter().collect::<BTreeSet<_>>().len(), 3);
    assert_eq!(send_from(4000, 1), before);

    // Drain the ARP owner and another server, because their pins are followed by different rules.
    for name in ["n1", "n2"] {
        servers
            .with_farm(1, move |farm, now| farm.set_server_drained(name, true, now))
            .unwrap();
    }
    servers.wait_converged(&[3]);
    let after = vec![server_name(3); clients.len()];
    wait_until("the ARP owner has loaded the new rules", || {
        predict_servers(&servers, &clients, 1) == after
    });
    assert_eq!(send_from(4000, 2), before, "pinned flows stay");
    assert_eq!(send_from(4001, 3), after, "new flows move");
    assert_eq!(send_from(4000, 4), before, "a client can have both");
}
