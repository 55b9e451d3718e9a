//! Test hosts on a switch: anonymous network namespaces, each with an `eth0`, joined by a bridge. A
//! namespace lives only while a descriptor or process references it, so no cleanup is needed.
#![allow(clippy::unwrap_used)] // A panic is how a test fails.
#![allow(dead_code, reason = "each test program uses only some of the helpers")]

use pnet_base::MacAddr;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};
use testbed::net::Namespace;
use vip::host::Interface;
use vip::manager::{DesiredAddress, Event, Manager};

/// Timeout for expected events. Only a failing test waits this long.
pub const TIMEOUT: Duration = Duration::from_secs(60);
const CHILD_TEST_VAR: &str = "UNDERSTUDY_TEST_VIP";
const PORT: u16 = 7000;

/// Re-runs the test named `test` in a child process with a private network namespace, where it
/// calls `work`.
pub fn run_test_in_network_namespace(test: &str, work: impl FnOnce()) {
    testbed::require_root();
    if std::env::var(CHILD_TEST_VAR).is_ok_and(|inside| inside == test) {
        return work();
    }
    let mut command = Command::new("unshare");
    command
        .arg("--net")
        .arg(std::env::current_exe().unwrap())
        .args(["--exact", test, "--nocapture"])
        .env(CHILD_TEST_VAR, test);
    let output = command.output().unwrap();
    let (out, err) = (
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr),
    );
    assert!(
        output.status.success() && out.contains("1 passed"),
        "{out}{err}"
    );
    eprintln!("{err}");
}

/// A simulated host.
pub struct Host {
    pub name: String,
    net: Namespace,
    dir: tempfile::TempDir,
}

/// A client and several nodes in 10.0.0.0/24 and fd00::/64. The client has host number 1, and node
/// n has 10 + n.
pub struct Net {
    pub client: Host,
    pub nodes: Vec<Host>,
}

impl Net {
    pub fn new(nodes: u8) -> Net {
        run_command(&[
            "ip",
            "link",
            "add",
            "br0",
            "type",
            "bridge",
            "mcast_snooping",
            "0",
        ]);
        run_command(&["ip", "link", "set", "br0", "up"]);
        let client = Host::new("client", 1);
        // Disable neighbour revalidation, so that only announcements update the client's entries.
        client.set_sysctl("ipv4/neigh/eth0/base_reachable_time_ms", "3600000");
        client.set_sysctl("ipv6/neigh/eth0/base_reachable_time_ms", "3600000");
        client.set_sysctl("ipv4/neigh/eth0/delay_first_probe_time", "3600");
        client.set_sysctl("ipv6/neigh/eth0/delay_first_probe_time", "3600");
        Net {
            client,
            nodes: (1..=nodes)
                .map(|number| Host::new(&format!("node{number}"), 10 + number))
                .collect(),
        }
    }
}

impl Host {
    fn new(name: &str, number: u8) -> Host {
        let host = Host {
            name: name.into(),
            net: Namespace::new().unwrap(),
            dir: tempfile::tempdir().unwrap(),
        };
        Namespace::open("/proc/self/ns/net")
            .unwrap()
            .add_veth(name, &host.net)
            .unwrap();
        run_command(&["ip", "link", "set", name, "master", "br0", "up"]);
        host.set_sysctl("ipv6/conf/all/accept_dad", "0");
        host.set_sysctl("ipv6/conf/eth0/accept_dad", "0");
        host.run_ip(&format!("address add 10.0.0.{number}/24 dev eth0"));
        host.run_ip("link set eth0 up");
        host.run_ip(&format!("address add fd00::{number}/64 dev eth0 nodad"));
        // The bridge detects the carrier with a delay and drops frames until then.
        wait_until("the bridge port is forwarding", || {
            run_command(&["ip", "-d", "link", "show", name]).contains("state forwarding")
        });
        host
    }

    /// Runs `work` in this host's namespace. Sockets, threads and processes that it creates belong
    /// to the host.
    pub fn run_in_namespace<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        self.net.run_in_namespace(work).unwrap()
    }

    pub fn run_ip(&self, args: &str) -> String {
        self.net.run_ip_commands(args).unwrap()
    }

    pub fn set_sysctl(&self, name: &str, value: &str) {
        self.run_in_namespace(|| std::fs::write(format!("/proc/sys/net/{name}"), value).unwrap());
    }

    pub fn read_interfaces(&self) -> vip::host::Snapshot {
        self.run_in_namespace(|| vip::host::Snapshot::read().unwrap())
    }

    pub fn eth0_interface(&self) -> Interface {
        self.read_interfaces()
            .interface_by_name("eth0")
            .unwrap()
            .clone()
    }

    pub fn mac(&self) -> MacAddr {
        self.eth0_interface().mac.unwrap()
    }

    pub fn has_address(&self, ip: &str) -> bool {
        let ip: IpAddr = ip.parse().unwrap();
        self.read_interfaces()
            .addresses
            .iter()
            .any(|address| address.ip == ip)
    }

    pub fn held_addresses_file_path(&self) -> PathBuf {
        self.dir.path().join("addresses.json")
    }

    pub fn start_manager(&self) -> Node {
        let (sender, events) = channel();
        let record = self.held_addresses_file_path();
        let manager = self.run_in_namespace(|| {
            Manager::new(&record, move |event| drop(sender.send(event))).unwrap()
        });
        Node {
            manager,
            events,
            seen: Vec::new(),
        }
    }

    /// Returns the MAC address in this host's neighbour entry for `ip`, or an empty string.
    pub fn lookup_neighbor_mac(&self, ip: &str) -> String {
        let text = self.run_ip(&format!("neighbour show {ip} dev eth0"));
        text.split_whitespace()
            .skip_while(|word| *word != "lladdr")
            .nth(1)
            .unwrap_or_default()
            .to_owned()
    }

    /// Responds to every datagram with the host's name until the returned guard is dropped.
    pub fn start_udp_responder(&self) -> Responder {
        let stop = Arc::new(AtomicBool::new(false));
        for bind_address in ["0.0.0.0", "::"] {
            let socket = self.run_in_namespace(|| {
                let any = SocketAddr::new(bind_address.parse().unwrap(), PORT);
                let socket = socket2::Socket::new(
                    socket2::Domain::for_address(any),
                    socket2::Type::DGRAM,
                    None,
                )
                .unwrap();
                if any.is_ipv6() {
                    socket.set_only_v6(true).unwrap();
                }
                socket.bind(&any.into()).unwrap();
                UdpSocket::from(socket)
            });
            socket
                .set_read_timeout(Some(Duration::from_millis(100)))
                .unwrap();
            let (name, stop) = (self.name.clone(), stop.clone());
            std::thread::spawn(move || {
                let mut buffer = [0; 64];
                while !stop.load(Ordering::Relaxed) {
                    if let Ok((_, from)) = socket.recv_from(&mut buffer) {
                        let _ = socket.send_to(name.as_bytes(), from);
                    }
                }
            });
        }
        Responder(stop)
    }

    /// Sends a datagram to `ip` every 2 ms until `host` responds. Returns the time elapsed since
    /// `since`.
    pub fn wait_reachable(&self, ip: &str, host: &str, since: Instant) -> Duration {
        let to = SocketAddr::new(ip.parse().unwrap(), PORT);
        let socket = self.run_in_namespace(|| {
            UdpSocket::bind(if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).unwrap()
        });
        socket
            .set_read_timeout(Some(Duration::from_millis(2)))
            .unwrap();
        let mut buffer = [0; 64];
        while since.elapsed() < TIMEOUT {
            let _ = socket.send_to(b"who", to);
            match socket.recv_from(&mut buffer) {
                Ok((length, _)) if &buffer[..length] == host.as_bytes() => return since.elapsed(),
                Err(err)
                    if !matches!(
                        err.kind(),
                        ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::HostUnreachable
                    ) =>
                {
                    panic!("{ip}: {err}")
                }
                _ => {}
            }
        }
        panic!(
            "{} cannot reach {host} at {ip}: its neighbour entry is {:?}",
            self.name,
            self.lookup_neighbor_mac(ip)
        );
    }
}

pub struct Responder(Arc<AtomicBool>);

impl Drop for Responder {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// An address manager and the events that it has reported.
pub struct Node {
    pub manager: Manager,
    events: Receiver<Event>,
    pub seen: Vec<Event>,
}

impl Node {
    /// Waits for the next event for which `matcher` returns `Some`. All events received are
    /// appended to `seen`.
    pub fn wait_event<T>(&mut self, matcher: impl Fn(&Event) -> Option<T>) -> T {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            let event = self.events.recv_timeout(remaining).unwrap_or_else(|_| {
                panic!(
                    "timed out waiting for the event; received: {:#?}",
                    self.seen
                )
            });
            let found = matcher(&event);
            self.seen.push(event);
            if let Some(found) = found {
                return found;
            }
        }
    }

    /// Returns all events reported so far.
    pub fn all_events(&mut self) -> &[Event] {
        self.seen.extend(self.events.try_iter());
        &self.seen
    }
}

pub fn parse_desired_address(text: &str) -> DesiredAddress {
    text.parse().unwrap()
}

/// Polls until `done` returns true. Panics after [`TIMEOUT`].
pub fn wait_until(description: &str, mut done: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !done() {
        assert!(
            Instant::now() < deadline,
            "timed out waiting until {description}"
        );
        std::thread::sleep(Duration::from_millis(5));
    }
}

pub fn run_command(command: &[&str]) -> String {
    testbed::run_checked(Command::new(command[0]).args(&command[1..]), "").unwrap()
}
