//! The hosts of the farm. A hub has the clients' addresses and a bridge for each of two networks.
//! Both networks can carry heartbeats, and the first also carries the clients' traffic.

use super::check::Mac;
use super::{MEMBERS, PORT};
use crate::cluster::Node;
use crate::engine::poll_until_some;
use crate::hosts::{Host, interface_name};
use crate::lab::{Lab, helper_binary};
use crate::pair::create_key;
use rustix::net::{AddressFamily, RecvFlags, SocketFlags, SocketType, eth};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::{Ipv4Addr, UdpSocket};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use testbed::net::Namespace;

pub const MODULE: &str = "web";
pub const VIRTUAL_IP: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 100);
pub const CLIENTS: usize = 18;
/// A member's interface on the clients' network.
const CLIENT_INTERFACE: &str = "eth0";
const OBSERVER_IP: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 8);
/// The time for which the observer waits for the first ARP reply. The kernel sends three requests.
const FIRST_REPLY_TIMEOUT: Duration = Duration::from_secs(3);
/// The time for which it then waits for further replies.
const FURTHER_REPLY_TIMEOUT: Duration = Duration::from_millis(100);

pub fn client_address(client: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 77, 0, 110 + client as u8)
}

/// The running farm.
pub struct Rig {
    pub nodes: Vec<Node>,
    /// The current MAC address of each member on the clients' network.
    pub macs: [Mac; 3],
    /// The hub's network namespace.
    pub network: Namespace,
    hub: Host,
    /// A host that sends only ARP requests, so that the clients' neighbour table is not disturbed.
    observer: Namespace,
    /// The hub's end of each member's link to each network.
    ports: [[u8; 2]; 3],
    names: &'static [&'static str],
    lab: Arc<Lab>,
}

impl Rig {
    /// Creates the hosts and starts the farm with equal weights. It has the first `members` of
    /// [`MEMBERS`], and sends heartbeats on the first `networks`.
    pub fn start(lab: &Arc<Lab>, members: usize, networks: usize) -> Rig {
        let hub = lab.start_host("hub");
        let network = Namespace::open(&format!("/proc/{}/ns/net", hub.init_pid()))
            .expect("open the hub's network namespace");
        let mut commands = Vec::new();
        for number in 0..2 {
            commands.push(format!("link add br{number} type bridge forward_delay 0"));
            commands.push(format!(
                "link set br{number} address 02:77:00:00:0{number}:09 up"
            ));
        }
        for client in 0..CLIENTS {
            commands.push(format!("address add {}/24 dev br0", client_address(client)));
        }
        run_ip(&network, &commands.join("\n"));
        let mut rig = Rig {
            nodes: Vec::new(),
            macs: [[0; 6]; 3],
            observer: attach_namespace(&network, "observer", OBSERVER_IP),
            network,
            hub,
            ports: [[0; 2]; 3],
            names: &MEMBERS[..members],
            lab: lab.clone(),
        };
        let cluster =
            render_cluster_toml(create_key(&lab.dir.join("cluster"), 1), rig.names, networks);
        for member in 0..members {
            let node = rig.boot(member, 1);
            fs::write(node.host.dir.join("config/cluster.toml"), &cluster).expect("write a file");
            rig.nodes.push(node);
            rig.write_module_toml(member, [1; 3]);
            let script = rig.module_dir(member).join("well");
            let marker = lab.dir.join("$UNDERSTUDY_NODE.sick");
            let text = format!("#!/bin/sh\n[ ! -e {} ]\n", marker.display());
            fs::write(&script, text).expect("write a script");
            fs::set_permissions(&script, PermissionsExt::from_mode(0o755))
                .expect("make it executable");
        }
        rig.nodes.iter_mut().for_each(Node::start_daemon);
        rig
    }

    fn boot(&mut self, member: usize, boots: u32) -> Node {
        let host = self.lab.start_host(MEMBERS[member]);
        let number = member as u8 + 1;
        for network in 0..2_u8 {
            let [port, nic] = self.lab.create_veth_pair(&self.hub, &host);
            self.ports[member][usize::from(network)] = port;
            let (port, nic) = (interface_name(port), interface_name(nic));
            let mac = format_mac([2, 0x77, 0, 0, network, number]);
            let address = format!("10.77.{network}.{number}/24");
            let attach = format!("link set {port} master br{network} up");
            run_ip(&self.network, &attach);
            host.run(["ip", "address", "add", &address, "dev", &nic]);
            host.run(["ip", "link", "set", &nic, "address", &mac, "up"]);
        }
        self.macs[member] = [2, 0x77, 0, 0, 0, number];
        Node::new(MEMBERS[member], host, &[], boots)
    }

    fn module_dir(&self, member: usize) -> PathBuf {
        let config = self.nodes[member].host.dir.join("config");
        config.join("modules").join(MODULE)
    }

    /// Writes `module.toml` on one member, without reloading it.
    pub fn write_module_toml(&self, member: usize, weights: [u64; 3]) {
        let dir = self.module_dir(member);
        fs::create_dir_all(&dir).expect("create the module's directory");
        fs::write(
            dir.join("module.toml"),
            render_module_toml(self.names, weights),
        )
        .expect("write a file");
    }

    /// Removes a member's links and processes together.
    pub fn power_off(&mut self, member: usize) {
        let commands =
            self.ports[member].map(|port| format!("link set {} down", interface_name(port)));
        run_ip(&self.network, &commands.join("\n"));
        self.nodes[member].power_off();
    }

    /// Boots a member and starts its daemon.
    pub fn power_on(&mut self, member: usize) {
        let boots = self.nodes[member].boots + 1;
        let node = self.boot(member, boots);
        self.nodes[member] = node;
        self.nodes[member].start_daemon();
    }

    /// Applies `ip link set` to a member's switch port on the clients' network.
    pub fn set_client_port(&self, member: usize, settings: &str) {
        let port = interface_name(self.ports[member][0]);
        run_ip(&self.network, &format!("link set {port} {settings}"));
    }

    /// Points the clients' ARP entry to a member, as its announcement would.
    pub fn direct_clients_to(&self, member: usize) {
        let mac = format_mac(self.macs[member]);
        let command = format!("neighbour replace {VIRTUAL_IP} lladdr {mac} dev br0 nud stale");
        run_ip(&self.network, &command);
    }

    /// Gives a member another MAC address on the clients' network, until its next boot.
    pub fn change_mac(&mut self, member: usize) {
        self.macs[member][3] = self.macs[member][3].wrapping_add(1);
        let mac = format_mac(self.macs[member]);
        let host = &self.nodes[member].host;
        host.run(["ip", "link", "set", CLIENT_INTERFACE, "address", &mac]);
    }

    /// Loads a firewall on a member, in one transaction with the nft commands in `prelude`.
    pub fn load_firewall(&self, member: usize, prelude: &str) {
        let rules = format!(
            "{prelude}\ntable inet firewall {{\n chain input {{\n\
             type filter hook input priority 0; policy accept;\n tcp dport 23 drop\n }}\n}}\n"
        );
        let mut nft = self.nodes[member].host.command("nft");
        testbed::run_checked(nft.args(["-f", "-"]), &rules).expect("load the firewall");
    }

    /// Makes a member's check fail, or pass again.
    pub fn set_check_failing(&self, member: usize, is_failing: bool) {
        let marker = self.lab.dir.join(format!("{}.sick", MEMBERS[member]));
        if is_failing {
            fs::write(marker, "").expect("make the check fail");
        } else {
            fs::remove_file(marker).expect("make the check pass");
        }
    }

    pub fn list_application_pids(&self, member: usize) -> Vec<i32> {
        let processes = self.nodes[member].host.processes().into_iter();
        processes
            .filter(|(_, line)| line.contains(" farm-server "))
            .map(|(pid, _)| pid)
            .collect()
    }

    /// Returns the farm's health summary on a member, or null if its daemon does not respond.
    pub fn query_health(&self, member: usize) -> Value {
        self.nodes[member]
            .send_daemon_request("status", &json!({ "module": MODULE }))
            .map_or(Value::Null, |status| {
                status["modules"][0]["summary"].clone()
            })
    }

    /// Returns true if a member can detect a cut cable with a carrier. That requires two machines
    /// that have responded for some time, of which one is not a member.
    pub fn has_established_neighbors(&self, member: usize) -> bool {
        let path = self.nodes[member].host.dir.join("run/node/neighbors.json");
        let text = fs::read(path).unwrap_or_default();
        let record: Value = serde_json::from_slice(&text).unwrap_or_default();
        let interfaces: BTreeMap<String, BTreeMap<String, Mac>> =
            serde_json::from_value(record["interfaces"].clone()).unwrap_or_default();
        interfaces.values().any(|hosts| {
            let macs: BTreeSet<Mac> = hosts.values().copied().collect();
            macs.len() > 1 && macs.iter().any(|mac| !self.macs.contains(mac))
        })
    }

    /// Starts a host outside the cluster that has the virtual IP.
    pub fn start_foreign_holder(&self) -> Namespace {
        attach_namespace(&self.network, "foreign", VIRTUAL_IP)
    }

    /// Broadcasts an ARP request for the virtual IP, and returns the hosts that reply.
    pub fn query_arp_responders(&self) -> BTreeSet<Mac> {
        run_ip(&self.observer, "neighbour flush dev eth0");
        let open_and_request = || {
            let socket = rustix::net::socket_with(
                AddressFamily::PACKET,
                SocketType::RAW,
                SocketFlags::CLOEXEC | SocketFlags::NONBLOCK,
                Some(eth::ARP),
            )
            .expect("open a packet socket");
            // The kernel resolves the address in order to send this datagram.
            UdpSocket::bind((OBSERVER_IP, 0))
                .and_then(|sender| sender.send_to(b"?", (VIRTUAL_IP, 9)))
                .expect("send a datagram");
            socket
        };
        let socket = self
            .observer
            .run_in_namespace(open_and_request)
            .expect("enter the observer's network");
        let read_replies = || {
            let mut macs: BTreeSet<Mac> = BTreeSet::new();
            let mut frame = [0_u8; 42];
            while rustix::net::recv(&socket, &mut frame[..], RecvFlags::empty()).is_ok() {
                // The operation, the sender's IP address and the target's IP address.
                if frame[20..22] == [0, 2]
                    && frame[28..32] == VIRTUAL_IP.octets()
                    && frame[38..42] == OBSERVER_IP.octets()
                {
                    macs.insert(frame[22..28].try_into().expect("the slice has six bytes"));
                }
            }
            macs
        };
        let read_first = || Some(read_replies()).filter(|macs| !macs.is_empty());
        let mut responders = poll_until_some(FIRST_REPLY_TIMEOUT, read_first).unwrap_or_default();
        std::thread::sleep(FURTHER_REPLY_TIMEOUT);
        responders.extend(read_replies());
        responders
    }
}

fn run_ip(network: &Namespace, commands: &str) {
    network.run_ip_commands(commands).expect("run ip");
}

/// Creates a network namespace with `address` on the clients' network.
fn attach_namespace(hub: &Namespace, port: &str, address: Ipv4Addr) -> Namespace {
    let namespace = Namespace::new().expect("create a network namespace");
    hub.add_veth(port, &namespace).expect("create a veth pair");
    run_ip(hub, &format!("link set {port} master br0 up"));
    let commands = format!("address add {address}/24 dev eth0\nlink set eth0 up");
    run_ip(&namespace, &commands);
    namespace
}

fn format_mac(mac: Mac) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}

fn render_cluster_toml(key: PathBuf, names: &[&str], networks: usize) -> String {
    let mut text = format!(
        "schema = 1\nname = \"lab\"\nkey_file = \"{}\"\nprofile = \"lan\"\n",
        key.display()
    );
    for (index, name) in names.iter().enumerate() {
        let addresses =
            Vec::from_iter((0..networks).map(|net| format!("10.77.{net}.{}", index + 1)));
        text += &format!(
            "\n[[node]]\nname = \"{name}\"\n\
             addresses = {addresses:?}\n"
        );
    }
    text
}

/// `lost_after` and `fall` exceed their defaults, so that a busy machine causes no faults of its
/// own.
fn render_module_toml(names: &[&str], weights: [u64; 3]) -> String {
    let pairs = names.iter().zip(weights);
    let weights =
        Vec::from_iter(pairs.map(|(name, weight)| format!("{name} = {weight}"))).join(", ");
    let program = helper_binary().display().to_string();
    format!(
        r#"schema = 1
kind = "farm"
nodes = {names:?}
boot = "on"

[farm]
weights = {{ {weights} }}
lost_after = "2s"

[[virtual_ip]]
address = "{VIRTUAL_IP}/24"

[[load_balancing]]
name = "tcp"
protocol = "tcp"
port = {PORT}

[[load_balancing]]
name = "udp"
protocol = "udp"
port = {PORT}

[application]
run = ["{program}", "farm-server"]

[[check]]
name = "well"
kind = "script"
script = "well"
interval = "1s"
timeout = "1s"
fall = 3
on_failure = "wait"
"#
    )
}
