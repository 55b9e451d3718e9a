//! Tests that a server reports a fault when its clients get no response, and only then.

use crate::acquire_test_lock;
use crate::clients::{LongConnections, send_request};
use crate::nodes::{
    BY_PORT, DATAGRAMS, Servers, V4, V6, build_farm_settings, server_name, wait_until,
};
use crate::socket_address;
use std::collections::BTreeSet;
use std::net::{SocketAddr, UdpSocket};
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::time::{Duration, Instant};
use testbed::SlowSuite;
use testbed::net::Namespace;
use vip::farm::{PortRange, Settings};

const TRAFFIC_FAULTS: SlowSuite = SlowSuite {
    name: "lost client traffic of a farm",
    files: &[],
};
/// The number of the client host, which follows the two servers.
const CLIENT: usize = 3;
/// The time for which traffic must cause no fault. A fault is reported after 4 to 6 s.
const OBSERVATION_TIME: Duration = Duration::from_secs(7);
const CONTAINER_PORT: u16 = 5353;

/// UDP clients with fixed source ports.
struct Senders {
    sockets: Vec<UdpSocket>,
    server: SocketAddr,
    datagram: Vec<u8>,
}

impl Senders {
    fn new(servers: &Servers, ip: &str) -> Senders {
        // An IPv6 socket also occupies its port for IPv4.
        let (any, ports) = match ip {
            V4 => ("0.0.0.0", 4000..4016),
            _ => ("::", 6000..6016),
        };
        let bind = |port: u16| {
            let socket = UdpSocket::bind((any, port)).unwrap();
            socket.set_nonblocking(true).unwrap();
            socket
        };
        let sockets = servers.lan.hosts[CLIENT - 1]
            .run_in_namespace(|| ports.map(bind).collect())
            .unwrap();
        Senders {
            sockets,
            server: socket_address(ip, DATAGRAMS),
            datagram: vec![7; 10],
        }
    }

    /// Sends a datagram from each client, and returns the names of the servers that have responded
    /// since the previous call.
    fn exchange(&self) -> BTreeSet<String> {
        for socket in &self.sockets {
            socket.send_to(&self.datagram, self.server).unwrap();
        }
        std::thread::sleep(Duration::from_millis(100));
        let (mut names, mut bytes) = (BTreeSet::new(), [0; 64]);
        for socket in &self.sockets {
            while let Ok(length) = socket.recv(&mut bytes) {
                let response = String::from_utf8_lossy(&bytes[..length]);
                names.extend(response.split(' ').next().map(str::to_owned));
            }
        }
        names
    }

    /// Sends until exactly the servers `names` respond, and none reports a fault.
    fn wait_until_served(&self, servers: &Servers, names: &[&str]) {
        wait_until(&format!("{names:?} serve without a fault"), || {
            self.exchange().iter().eq(names) && list_faults(servers).is_empty()
        });
    }

    /// Sends until exactly the servers `names` respond, and the only fault contains `text`.
    fn wait_for_fault(&self, servers: &Servers, names: &[&str], text: &str) {
        wait_until(&format!("{names:?} serve, with `{text}`"), || {
            let is_as_expected = self.exchange().iter().eq(names);
            is_as_expected && matches!(&list_faults(servers)[..], [fault] if fault.contains(text))
        });
    }

    fn assert_traffic_causes_no_fault(&self, servers: &Servers) {
        let start = Instant::now();
        while start.elapsed() < OBSERVATION_TIME {
            self.exchange();
            assert_eq!(list_faults(servers), Vec::<String>::new());
        }
    }
}

/// Returns the faults of all servers, each after the name of its server.
fn list_faults(servers: &Servers) -> Vec<String> {
    let describe = |number: usize| {
        let fault = servers.with_farm(number, |farm, _| farm.traffic_fault().map(str::to_owned))?;
        Some(format!("{}: {fault}", server_name(number)))
    };
    (1..CLIENT).filter_map(describe).collect()
}

/// Applies `settings` on all servers.
fn reconfigure(servers: &Servers, settings: &Settings) {
    for number in 1..CLIENT {
        let settings = settings.clone();
        servers
            .with_farm(number, move |farm, now| farm.reconfigure(settings, now))
            .unwrap();
    }
}

/// A firewall rule that drops packets for as long as this value exists.
struct DropRule {
    host: Namespace,
    family: &'static str,
}

impl DropRule {
    fn add(servers: &Servers, number: usize, hook: &str, condition: &str) -> DropRule {
        let host = servers.lan.hosts[number - 1].clone();
        let is_netdev = hook.contains(" device ");
        let family = if is_netdev { "netdev" } else { "inet" };
        let rules = format!(
            "table {family} fault {{\n\
             chain c {{\n\
             type filter hook {hook}\n\
             {condition} drop\n\
             }}\n\
             }}\n"
        );
        host.run_command_line("nft -f -", &rules).unwrap();
        DropRule { host, family }
    }
}

impl Drop for DropRule {
    fn drop(&mut self) {
        let command = format!("nft delete table {} fault", self.family);
        // If this fails, the test times out waiting for the recovery.
        let _ = self.host.run_command_line(&command, "");
    }
}

/// Regression test: the missing counters were only logged.
#[test]
fn missing_counters_are_reported_until_they_can_be_loaded() {
    let _lock = acquire_test_lock();
    let directory = tempfile::tempdir().unwrap();
    let (nft, marker) = (directory.path().join("nft"), directory.path().join("old"));
    // Without `exec`, the farm would take its own changes for foreign ones, and reload all rules.
    let script = format!(
        "#!/bin/sh\ninput=$(cat)\n\
         case $input in *'counter name'*) [ -e {} ] && exit 1;; esac\n\
         exec nft \"$@\" <<END\n$input\nEND\n",
        marker.display()
    );
    std::fs::write(&nft, script).unwrap();
    std::fs::set_permissions(&nft, std::fs::Permissions::from_mode(0o755)).unwrap();
    std::fs::write(&marker, "").unwrap();
    let mut servers = Servers::start(2, 1);
    servers.kill_daemon(2);
    servers.settings.nft = nft.to_str().unwrap().to_owned();
    servers.boot_server(2);

    let senders = Senders::new(&servers, V4);
    let text = "n2: its packet counters cannot be loaded";
    senders.wait_for_fault(&servers, &["n1", "n2"], text);
    std::fs::remove_file(&marker).unwrap();
    senders.wait_until_served(&servers, &["n1", "n2"]);
    // The counters that were added later work.
    let _rule = DropRule::add(&servers, 2, "input priority 0", "meta l4proto udp");
    senders.wait_for_fault(&servers, &["n1"], "n2: it delivers none of the datagrams");
}

/// Regression test: only the loss of all forwarded TCP connection requests was detected.
#[test]
fn frames_lost_in_forwarding_are_reported_for_each_service() {
    if !TRAFFIC_FAULTS.should_run() {
        return;
    }
    let _lock = acquire_test_lock();
    let servers = Servers::start(2, 1);
    let client = &servers.lan.hosts[CLIENT - 1];
    let (ipv4, ipv6) = (Senders::new(&servers, V4), Senders::new(&servers, V6));
    ipv6.wait_until_served(&servers, &["n1", "n2"]);
    let web = socket_address(V4, BY_PORT);
    let connections = LongConnections::start(client, &[web], 16);
    // The ARP owner's rules have counted the frames before they are dropped, as by a switch.
    let hook = "egress device eth0 priority 0";

    let rule = DropRule::add(&servers, 1, hook, &format!("ip6 daddr {V6}"));
    let expected = format!("n2: the datagrams to UDP port {DATAGRAMS} of {V6} that another server");
    wait_until("the fault is reported while other frames arrive", || {
        let request = || send_request("0.0.0.0".parse().unwrap(), web);
        client.run_in_namespace(request).unwrap().unwrap();
        ipv4.exchange();
        ipv6.exchange().iter().eq(["n1"])
            && list_faults(&servers)
                .iter()
                .any(|fault| fault.starts_with(&expected))
    });
    let status = servers.farm_status(1);
    assert!(status.servers.iter().all(|server| server.serving));
    drop(rule);
    ipv6.wait_until_served(&servers, &["n1", "n2"]);

    // No client opens a connection during this fault.
    let condition = format!("ip daddr {V4} tcp dport {BY_PORT}");
    let rule = DropRule::add(&servers, 1, hook, &condition);
    ipv4.wait_for_fault(&servers, &["n1", "n2"], "n2: the segments sent to TCP port");
    drop(rule);
    ipv4.wait_until_served(&servers, &["n1", "n2"]);
    connections.stop();
}

/// Regression test: datagrams were counted only around the input chains below priority 90.
#[test]
fn datagrams_dropped_at_any_hook_are_reported() {
    if !TRAFFIC_FAULTS.should_run() {
        return;
    }
    let _lock = acquire_test_lock();
    let servers = Servers::start(2, 1);
    let senders = Senders::new(&servers, V4);
    let cases: [(&str, &[&str], &str); 4] = [
        ("ingress device eth0 priority -600", &[], "before the"),
        ("ingress device eth0 priority 0", &["n2"], "after the"),
        ("prerouting priority raw", &["n2"], "n1: it delivers none"),
        ("input priority 200", &["n2"], "n1: it delivers none"),
    ];
    for (hook, serving, text) in cases {
        senders.wait_until_served(&servers, &["n1", "n2"]);
        let _rule = DropRule::add(&servers, 1, hook, &format!("udp dport {DATAGRAMS}"));
        senders.wait_for_fault(&servers, serving, text);
    }
}

/// Creates a container behind server 2, to which that server translates the farm's datagrams.
fn create_container(servers: &Servers) -> Namespace {
    let (host, container) = (&servers.lan.hosts[1], Namespace::new().unwrap());
    host.connect_with_veth("ct0", &container, ["172.30.0.1", "172.30.0.2"])
        .unwrap();
    host.run_ip_commands("address add fd30::1/64 dev ct0 nodad")
        .unwrap();
    container
        .run_ip_commands(
            "address add fd30::2/64 dev eth0 nodad\n\
             route add default via 172.30.0.1\nroute add default via fd30::1",
        )
        .unwrap();
    for name in ["ipv4/ip_forward", "ipv6/conf/all/forwarding"] {
        host.run_in_namespace(|| std::fs::write(format!("/proc/sys/net/{name}"), "1"))
            .unwrap()
            .unwrap();
    }
    let rules = format!(
        "table inet containers {{\nchain c {{\ntype nat hook prerouting priority -100\n\
         ip daddr {V4} udp dport {DATAGRAMS} dnat ip to 172.30.0.2:{CONTAINER_PORT}\n\
         ip6 daddr {V6} udp dport {DATAGRAMS} dnat ip6 to [fd30::2]:{CONTAINER_PORT}\n}}\n}}\n"
    );
    host.run_command_line("nft -f -", &rules).unwrap();
    container
}

/// Responds to datagrams in `container` until the returned socket is dropped.
fn start_container_application(container: &Namespace) -> Arc<UdpSocket> {
    let bind = || UdpSocket::bind(("::", CONTAINER_PORT));
    let socket = Arc::new(container.run_in_namespace(bind).unwrap().unwrap());
    let timeout = Duration::from_millis(100);
    socket.set_read_timeout(Some(timeout)).unwrap();
    let weak = Arc::downgrade(&socket);
    std::thread::spawn(move || {
        while let Some(socket) = weak.upgrade() {
            if let Ok((_, client)) = socket.recv_from(&mut [0; 1]) {
                let _ = socket.send_to(b"container", client);
            }
        }
    });
    socket
}

/// Regression test: translated datagrams were not counted.
#[test]
fn datagrams_that_do_not_reach_their_container_are_reported() {
    if !TRAFFIC_FAULTS.should_run() {
        return;
    }
    let _lock = acquire_test_lock();
    let servers = Servers::start(2, 1);
    let container = create_container(&servers);
    let _application = start_container_application(&container);
    for ip in [V4, V6] {
        let mut senders = Senders::new(&servers, ip);
        // The datagrams must be recognised after their reassembly.
        senders.datagram = vec![7; 3000];
        senders.wait_until_served(&servers, &["container", "n1"]);
        senders.assert_traffic_causes_no_fault(&servers);

        let rule = DropRule::add(&servers, 2, "forward priority 0", "meta l4proto udp");
        senders.wait_for_fault(&servers, &["n1"], "n2: it delivers none");
        drop(rule);
        senders.wait_until_served(&servers, &["container", "n1"]);

        // The container no longer responds to address resolution.
        let ingress = "table netdev gone {\nchain c {\n\
            type filter hook ingress device eth0 priority 0; policy drop\n}\n}\n";
        container.run_command_line("nft -f -", ingress).unwrap();
        let flush = "neighbour flush dev ct0";
        servers.lan.hosts[1].run_ip_commands(flush).unwrap();
        senders.wait_for_fault(&servers, &["n1"], "n2: it refuses the datagrams");
        container.run_command_line("nft flush ruleset", "").unwrap();
        senders.wait_until_served(&servers, &["container", "n1"]);
    }
}

/// The previous rule stays loaded for its flows, and matches the same datagrams.
#[test]
fn widening_the_rule_of_a_container_causes_no_fault() {
    if !TRAFFIC_FAULTS.should_run() {
        return;
    }
    let _lock = acquire_test_lock();
    let servers = Servers::start(2, 1);
    let container = create_container(&servers);
    let _application = start_container_application(&container);
    let mut settings = build_farm_settings(2);
    for rule in &mut settings.rules {
        if rule.ports.contains(DATAGRAMS) {
            rule.ports = PortRange::new(DATAGRAMS, DATAGRAMS + 1).unwrap();
        }
    }
    reconfigure(&servers, &settings);
    let senders = Senders::new(&servers, V4);
    senders.wait_until_served(&servers, &["container", "n1"]);
    senders.assert_traffic_causes_no_fault(&servers);

    // The new rule is in force, and is monitored.
    let _rule = DropRule::add(&servers, 2, "forward priority 0", "meta l4proto udp");
    let text = format!("UDP port {DATAGRAMS}-{}", DATAGRAMS + 1);
    senders.wait_for_fault(&servers, &["n1"], &text);
}

/// Tests the manual's description of ports without a rule.
#[test]
fn port_is_distributed_and_monitored_only_with_a_rule() {
    if !TRAFFIC_FAULTS.should_run() {
        return;
    }
    let _lock = acquire_test_lock();
    let with_udp = build_farm_settings(2);
    let mut tcp_rules = with_udp.rules.clone();
    tcp_rules.retain(|rule| !rule.ports.contains(DATAGRAMS));
    let servers = Servers::start_with_rules(2, 1, tcp_rules);
    let senders = Senders::new(&servers, V4);
    senders.wait_until_served(&servers, &["n1"]);

    // The ARP owner keeps these clients although its application is down.
    servers.with_farm(1, |farm, now| farm.set_application_ready(false, now));
    servers.wait_converged(&[2]);
    senders.wait_until_served(&servers, &["n1"]);
    servers.with_farm(1, |farm, now| farm.set_application_ready(true, now));
    servers.wait_converged(&[1, 2]);

    // A firewall that closes the port is no fault, until a rule declares it a part of the service.
    let _rule = DropRule::add(&servers, 1, "input priority 0", "meta l4proto udp");
    senders.assert_traffic_causes_no_fault(&servers);
    assert!(senders.exchange().is_empty());
    reconfigure(&servers, &with_udp);
    senders.wait_for_fault(&servers, &["n2"], "n1: it delivers none");
}
