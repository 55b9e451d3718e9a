//! The hosts and networks of a test cluster.
//!
//! Each network is a bridge on the hub with a veth pair to each node. The witness, the clients and
//! everything else that both nodes must reach run on the hub, so both still reach them when only
//! the path between the nodes is cut.

use super::client::Clients;
use super::etcd::Etcd;
use super::ledger_server::read_all_registers;
use super::node::Node;
use super::setup::{ETCD_MEMBERS, Layout, NO_QUORUM_TOML, Setup, render_witness_quorum_toml};
use super::{MODULE, PORT, SECOND_DIRECTORY, VipMonitor};
use crate::engine::{Engine, EngineBuilder, poll_until_some};
use crate::hosts::{Host, allocate_network_number, interface_name};
use crate::lab::Lab;
use crate::ledger::{OpHistory, check_final_state};
use crate::pair::create_key;
use crate::tree::{Ignore, list_tree_differences};
use serde_json::json;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use testbed::net::Namespace;

/// The timeout for the cluster's automatic reactions (detection, a vote, a resync) on a busy
/// machine.
pub const REACTION_TIMEOUT: Duration = Duration::from_secs(40);
/// The timeout when a real application must recover and a resync may cover several gigabytes on a
/// busy machine.
const APPLICATION_TIMEOUT: Duration = Duration::from_secs(240);
/// The number of client threads.
pub const CLIENT_THREADS: usize = 3;

/// One network between the nodes.
struct Network {
    number: u8,
    bridge: String,
    /// The hub's ends of the links to both nodes. `nics` holds the nodes' ends.
    ports: [u8; 2],
    nics: [u8; 2],
}

impl Network {
    fn host_address(&self, host: u8) -> Ipv4Addr {
        Ipv4Addr::new(10, 77, self.number, host)
    }
}

/// A hook that prepares a host after each boot, before anything runs on it.
pub type BootHook = Box<dyn Fn(&Host) + Send>;

/// A complete test cluster: two nodes, the hub and the networks.
pub struct Site {
    /// The settings of the cluster.
    pub setup: Setup,
    /// The third host, which runs the bridges, the witness and the clients.
    pub hub: Host,
    /// Both nodes, `a` and `b`.
    pub nodes: [Node; 2],
    lab: Arc<Lab>,
    networks: Vec<Network>,
    /// The key files of the cluster and of the witness, which both nodes share.
    pub keys: [PathBuf; 2],
    data: Vec<PathBuf>,
    witness: Option<Engine>,
    /// The etcd cluster, if it is used instead of the witness.
    pub etcd: Option<Etcd>,
    on_boot: BootHook,
    /// True if a node's configuration is not regenerated when it boots.
    keeps_config: bool,
    /// The timeout for the cluster's automatic reactions.
    timeout: Duration,
}

const NAMES: [&str; 2] = ["a", "b"];

impl Site {
    /// Creates the hosts, networks and configuration. The witness is started if there is one; the
    /// daemons are not.
    pub fn create_without_starting(lab: &Arc<Lab>, setup: Setup) -> Site {
        let data = ["data", SECOND_DIRECTORY, "third"][..setup.directories]
            .iter()
            .map(|name| lab.dir.join(name))
            .collect();
        Site::create_with_directories(lab, setup, data, Box::new(|_| ()))
    }

    /// Like [`Site::create_without_starting`], with the replicated directories `data`.
    pub fn create_with_directories(
        lab: &Arc<Lab>,
        setup: Setup,
        data: Vec<PathBuf>,
        on_boot: BootHook,
    ) -> Site {
        let site = Site::create_hosts_and_networks(lab, setup, data, on_boot);
        site.nodes.iter().for_each(|node| site.configure_node(node));
        site
    }

    /// Like [`Site::create_without_starting`], but without a module, which is then created with
    /// [`Site::create_module_from_template`]. The last path components of the directories in `data`
    /// must differ.
    pub fn create_without_module(
        lab: &Arc<Lab>,
        setup: Setup,
        data: Vec<PathBuf>,
        on_boot: BootHook,
    ) -> Site {
        let mut site = Site::create_hosts_and_networks(lab, setup, data, on_boot);
        (site.keeps_config, site.timeout) = (true, APPLICATION_TIMEOUT);
        site
    }

    fn create_hosts_and_networks(
        lab: &Arc<Lab>,
        setup: Setup,
        data: Vec<PathBuf>,
        on_boot: BootHook,
    ) -> Site {
        let hub = lab.start_host("hub");
        let hosts = NAMES.map(|name| lab.start_host(name));
        let networks: Vec<Network> = (0..setup.networks)
            .map(|item| create_network(lab, &hub, &hosts, item))
            .collect();
        let keys = ["cluster", "witness"].map(|name| create_key(&lab.dir.join(name), 1));
        data.iter().for_each(|item| {
            fs::create_dir_all(item).expect("create the mount point for the replicated directory")
        });
        let mut number = 0;
        let nodes = hosts.map(|host| {
            number += 1;
            on_boot(&host);
            let small = setup
                .small_disk
                .filter(|(node_index, _)| *node_index == number - 1);
            if let Some((_, megabytes)) = small {
                host.create_small_disk("data", setup.small_disk_fs, megabytes);
            }
            let mut node = Node::new(NAMES[number - 1], host, &data, 1);
            node.has_small_disk = small.is_some();
            node
        });
        let (lab, witness, keeps_config) = (lab.clone(), None, false);
        let mut site = Site {
            setup,
            hub,
            nodes,
            lab,
            networks,
            keys,
            data,
            witness,
            on_boot,
            keeps_config,
            timeout: REACTION_TIMEOUT,
            etcd: None,
        };
        if site.setup.witness {
            let keys_dir = site.hub.dir.join("keys");
            fs::create_dir_all(&keys_dir).expect("create the witness key directory");
            fs::copy(&site.keys[1], keys_dir.join("lab.key")).expect("copy the key");
            site.start_witness();
        }
        site
    }

    /// Starts a cluster in the common initial state: both daemons are running, and the module is in
    /// sync with `a` as the primary.
    pub fn start_in_sync(lab: &Arc<Lab>, setup: Setup) -> Site {
        let mut site = Site::create_without_starting(lab, setup);
        site.perform_first_start();
        site
    }

    /// Starts the daemons and performs the first start of the module.
    pub fn perform_first_start(&mut self) {
        self.nodes.iter_mut().for_each(Node::start_daemon);
        self.nodes[0].send_local_module_request("start");
        self.nodes[1].send_local_module_request("start");
        self.nodes[0].send_module_request("promote", json!({ "node": "a", "accept": "first" }));
        self.wait_in_sync_with_primary(0);
    }

    /// Replaces the module's directory with the volume `data`, and starts the module on node 0 if
    /// it is stopped.
    pub fn move_directory_into_volume(&self, options: &str) {
        let node = &self.nodes[0];
        let from = node.data[0].display();
        let output = node.run_cli(
            format!("volume create {MODULE} data --from {from} --yes {options}").split_whitespace(),
        );
        for step in output
            .lines()
            .filter_map(|line| line.strip_prefix("  understudy "))
        {
            node.run_cli(step.split(' '));
        }
        self.wait_in_sync_with_primary(0);
    }

    /// Copies the files of node `from` to the other one and reloads both, as a configuration
    /// management system might. Returns the output of the reload on `from`.
    pub fn copy_config_and_reload(&self, from: usize) -> String {
        let (source, target) = (&self.nodes[from], &self.nodes[1 - from]);
        let status = std::process::Command::new("cp")
            .arg("-a")
            .args(["cluster.toml", "modules"].map(|name| source.config_file(name)))
            .arg(target.config_file(""))
            .status();
        assert!(status.expect("run cp").success());
        let output = source.run_cli(["reload"]);
        target.run_cli(["reload"]);
        output
    }

    fn configure_node(&self, node: &Node) {
        let addresses: Vec<[Ipv4Addr; 2]> = self
            .networks
            .iter()
            .map(|network| [network.host_address(1), network.host_address(2)])
            .collect();
        node.write_config_and_create_dirs(
            &self.setup,
            &Layout {
                config: &node.host.dir.join("config"),
                data: &self.data,
                keys: [&self.keys[0], &self.keys[1]],
                networks: &addresses,
                hub: self.networks[0].host_address(9),
                address: self.virtual_address(),
                control_dir: &self.lab.dir,
            },
        );
    }

    /// Creates the module from a template with the steps of the README's quick start: `init`,
    /// `invite`, `join`, `module create`, `config apply`, `promote`.
    pub fn create_module_from_template(&mut self, template: &str, settings: &[String]) {
        self.create_module_from_edited_template(template, settings, &[]);
    }

    /// Like [`Site::create_module_from_template`], but applies `edits`, pairs of old and new text,
    /// to the generated `module.toml` before it is pushed.
    pub fn create_module_from_edited_template(
        &mut self,
        template: &str,
        settings: &[String],
        edits: &[(&str, &str)],
    ) {
        let [first, second] = &self.nodes;
        let configs = [first, second].map(|node| node.host.dir.join("config"));
        configs.iter().for_each(|config| {
            fs::remove_dir_all(config).expect("remove the configuration directory before `init`")
        });
        first.run_cli([
            "init",
            "--name",
            "demo",
            "--node",
            &format!("{}={}", first.name, self.host_address(1)),
        ]);
        if self.setup.witness {
            let file = configs[0].join("cluster.toml");
            fs::copy(&self.keys[1], configs[0].join("witness.key")).expect("copy a key");
            let quorum = render_witness_quorum_toml(self.host_address(9), Path::new("witness.key"));
            fs::write(
                &file,
                fs::read_to_string(&file).expect("read a file") + &quorum,
            )
            .expect("write a file");
        } else if !self.setup.has_manual_failover {
            first.edit_config("cluster.toml", |text| text + NO_QUORUM_TOML);
        }
        let invitation = first.create_invitation(&[]);
        second.join_cluster(&invitation);
        invitation.wait_for_exit();
        self.nodes.iter_mut().for_each(Node::start_daemon);
        let mut arguments: Vec<String> = ["module", "create", MODULE, "--from", template]
            .map(str::to_owned)
            .to_vec();
        settings
            .iter()
            .for_each(|setting| arguments.extend(["--set".to_owned(), setting.clone()]));
        self.nodes[0].run_cli(arguments);
        let file = configs[0].join("modules").join(MODULE).join("module.toml");
        for (old, new) in edits {
            let text = fs::read_to_string(&file).expect("read module.toml");
            assert!(text.contains(old), "module.toml does not contain `{old}`");
            fs::write(&file, text.replace(old, new)).expect("write module.toml");
        }
        self.nodes[0].run_cli(["config", "apply"]);
        self.nodes[0].run_cli(["config", "check"]);
        self.nodes[0].run_cli(["promote", MODULE, "--accept", "first"]);
        self.wait_in_sync_with_primary(0);
    }

    /// Returns the virtual address that clients use.
    pub fn virtual_address(&self) -> Ipv4Addr {
        self.host_address(100)
    }

    /// Returns an address in the first network: 1 and 2 are the nodes, 9 is the hub, and 100 and
    /// above are virtual.
    pub fn host_address(&self, host: u8) -> Ipv4Addr {
        self.networks[0].host_address(host)
    }

    /// Returns the address of the application on a node, independent of the virtual address.
    pub fn application_address_on(&self, node_index: usize) -> SocketAddr {
        SocketAddr::from((self.networks[0].host_address(node_index as u8 + 1), PORT))
    }

    /// Starts or restarts the witness.
    pub fn start_witness(&mut self) {
        if self.setup.etcd {
            match &mut self.etcd {
                Some(etcd) => etcd.start_members(&self.hub),
                None => {
                    self.etcd = Some(Etcd::start(
                        &self.hub,
                        self.networks[0].host_address(9),
                        ETCD_MEMBERS,
                        None,
                    ))
                }
            }
            return;
        }
        let listen = format!("{}:7409", self.networks[0].host_address(9));
        let keys_dir = self.hub.dir.join("keys");
        // Unlike the other commands, `witness` takes no directory as its first argument.
        let start = EngineBuilder::for_subcommand_without_dir(&self.hub, "witness")
            .args(["--listen", &listen, "--keys"])
            .args([&keys_dir]);
        let witness = start.spawn();
        witness.wait_ready();
        self.witness = Some(witness);
    }

    /// Kills the witness, leaving its disk intact. For etcd, kills a majority of the members.
    pub fn kill_witness(&mut self) {
        if let Some(etcd) = &mut self.etcd {
            return (1..ETCD_MEMBERS).for_each(|node_index| etcd.kill_member(node_index));
        }
        self.witness.take().expect("the witness is running").kill();
    }

    /// Waits until node `primary` is the in-sync primary and the other node is the secondary.
    pub fn wait_in_sync_with_primary(&self, primary: usize) {
        self.nodes[primary].wait_phase("Prim", self.timeout);
        self.nodes[1 - primary].wait_phase("Second", self.timeout);
        // Also wait until the primary has seen the secondary's state, so that a handover is
        // possible.
        self.nodes[primary].wait_for_status("failover readiness", self.timeout, |status| {
            let failover = &status["can_fail_over"];
            failover["now"] == true
                || self.setup.has_manual_failover && failover["reason_code"] == "no_quorum"
        });
    }

    /// Waits until one of the nodes is an in-sync primary, and returns its index.
    pub fn wait_for_primary(&self) -> usize {
        let find_primary =
            || (0..2).find(|&node_index| self.nodes[node_index].module_status()["phase"] == "Prim");
        poll_until_some(REACTION_TIMEOUT, find_primary).unwrap_or_else(|| {
            panic!(
                "no node became an in-sync primary: {:#}, {:#}",
                self.nodes[0].module_status(),
                self.nodes[1].module_status()
            )
        })
    }

    /// Starts clients on the hub that connect through the virtual address.
    pub fn start_clients(&self, name: &str) -> Clients {
        let address = SocketAddr::from((self.virtual_address(), PORT));
        Clients::start(
            self.hub.init_pid(),
            address,
            CLIENT_THREADS,
            crate::rng::choose_and_print_seed(name),
        )
    }

    /// Starts monitoring which nodes have the virtual address.
    pub fn start_vip_monitor(&self) -> VipMonitor {
        VipMonitor::start(
            self.virtual_address(),
            [0, 1].map(|node_index| self.nodes[node_index].host.init_pid()),
        )
    }

    /// Cuts or restores one network between the nodes. Both nodes still reach the hub.
    pub fn set_network_cut(&self, network_index: usize, cut: bool) {
        for port in self.networks[network_index].ports {
            let isolated = if cut { "on" } else { "off" };
            self.hub.run([
                "ip",
                "link",
                "set",
                &interface_name(port),
                "type",
                "bridge_slave",
                "isolated",
                isolated,
            ]);
        }
    }

    /// Drops, or stops dropping, all incoming traffic of a node on one network. Its outgoing
    /// traffic is not affected.
    pub fn set_inbound_blocked(&self, node_index: usize, network_index: usize, blocked: bool) {
        let (host, number) = (
            &self.nodes[node_index].host,
            self.networks[network_index].nics[node_index],
        );
        if blocked {
            host.block_incoming(number)
        } else {
            host.unblock_incoming(number)
        }
    }

    /// Returns a node's address on one network.
    pub fn address_on_network(&self, node_index: usize, network_index: usize) -> Ipv4Addr {
        self.networks[network_index].host_address(node_index as u8 + 1)
    }

    /// Drops `percent` of the packets that a node receives from its peer on one network, until
    /// [`Site::set_inbound_blocked`] unblocks that network.
    pub fn drop_packets_from_peer(&self, node_index: usize, network_index: usize, percent: u8) {
        let peer = self.address_on_network(1 - node_index, network_index);
        self.nodes[node_index].host.drop_incoming(
            self.networks[network_index].nics[node_index],
            &format!("ip saddr {peer} numgen random mod 100 < {percent}"),
        );
    }

    /// Like [`Site::drop_packets_from_peer`], for all IP packets. ARP still passes.
    pub fn block_packets_from_peer(&self, node_index: usize, network_index: usize) {
        let peer = self.address_on_network(1 - node_index, network_index);
        self.nodes[node_index].host.drop_incoming(
            self.networks[network_index].nics[node_index],
            &format!("ip saddr {peer}"),
        );
    }

    /// Brings a node's links up or down on every network, at the hub's end.
    pub fn set_links_up(&self, node_index: usize, up: bool) {
        let interfaces: Vec<String> = self
            .networks
            .iter()
            .map(|network| interface_name(network.ports[node_index]))
            .collect();
        for name in interfaces {
            self.hub
                .run(["ip", "link", "set", &name, if up { "up" } else { "down" }]);
        }
    }

    /// Brings a node's link on one network up or down at the hub's end, which changes the node's
    /// carrier.
    pub fn set_link_up(&self, node_index: usize, network_index: usize, up: bool) {
        let port = self.networks[network_index].ports[node_index];
        self.hub.set_link_up(port, up);
    }

    /// Attaches a node's port to the bridge of one network, or detaches it. The node keeps its
    /// carrier.
    pub fn set_port_forwarding(&self, node_index: usize, network_index: usize, forwarding: bool) {
        let network = &self.networks[network_index];
        let port = interface_name(network.ports[node_index]);
        if forwarding {
            self.hub.run([
                "ip",
                "link",
                "set",
                &port,
                "master",
                &network.bridge,
                "arp",
                "on",
            ]);
        } else {
            // The detached port would otherwise answer ARP requests for the hub's own address.
            self.hub
                .run(["ip", "link", "set", &port, "nomaster", "arp", "off"]);
        }
    }

    /// Returns the address of a node on one network.
    pub fn node_address(&self, node_index: usize, network_index: usize) -> Ipv4Addr {
        self.networks[network_index].host_address(node_index as u8 + 1)
    }

    /// Returns the name of a node's interface on one network.
    pub fn node_interface(&self, node_index: usize, network_index: usize) -> String {
        interface_name(self.networks[network_index].nics[node_index])
    }

    /// Returns the name of the hub's port for a node on one network. It changes at each boot.
    pub fn hub_port(&self, node_index: usize, network_index: usize) -> String {
        interface_name(self.networks[network_index].ports[node_index])
    }

    /// Opens the hub's network namespace, in which clients run.
    pub fn open_hub_network(&self) -> Namespace {
        Namespace::open(&format!("/proc/{}/ns/net", self.hub.init_pid()))
            .expect("open the hub's network namespace")
    }

    /// Limits the rate at which a node sends on one network.
    pub fn limit_bandwidth(&self, node_index: usize, network_index: usize, mbit_per_second: u32) {
        let command = format!(
            "tc qdisc replace dev {} root tbf rate {mbit_per_second}mbit burst 64k latency 50ms",
            self.node_interface(node_index, network_index)
        );
        self.nodes[node_index].host.run(command.split(' '));
    }

    /// Drops `percent` of the packets between the nodes on one network. Zero ends the loss.
    pub fn set_packet_loss(&self, network_index: usize, percent: u8) {
        self.open_hub_network()
            .set_bridge_packet_loss(self.networks[network_index].host_address(0), percent)
            .expect("set the packet loss");
    }

    /// Makes the check of [`Setup::check`] fail on a node, or pass again.
    pub fn set_check_failing(&self, node_index: usize, is_failing: bool) {
        let marker = self.lab.dir.join(format!("{}.sick", NAMES[node_index]));
        if is_failing {
            fs::write(marker, "").expect("make the check fail");
        } else {
            fs::remove_file(marker).expect("make the check pass");
        }
    }

    /// Starts a host that is not part of the cluster, and connects it to the first network without
    /// an address. Returns the host and the name of its interface.
    pub fn start_unrelated_host(&self) -> (Host, String) {
        let host = self.lab.start_host("unrelated");
        let nic = self.connect_to_first_network(&host);
        (host, nic)
    }

    /// Gives `host` an interface on the first network, and returns its name.
    fn connect_to_first_network(&self, host: &Host) -> String {
        let [port, nic] = self.lab.create_veth_pair(&self.hub, host);
        let (port, bridge) = (interface_name(port), self.networks[0].bridge.as_str());
        self.hub
            .run(["ip", "link", "set", port.as_str(), "master", bridge, "up"]);
        host.set_link_up(nic, true);
        interface_name(nic)
    }

    /// Starts a further machine without a configuration, with address number `host` on the first
    /// network.
    pub fn start_spare_node(&self, name: &'static str, host: u8) -> Node {
        let machine = self.lab.start_host(name);
        let nic = self.connect_to_first_network(&machine);
        let address = format!("{}/24", self.host_address(host));
        machine.run(["ip", "address", "add", &address, "dev", &nic]);
        Node::new(name, machine, &self.data, 1)
    }

    /// Stops checking the last replicated directory, which the module no longer has.
    pub fn forget_last_directory(&mut self) {
        self.data.pop();
        self.nodes.iter_mut().for_each(|node| drop(node.data.pop()));
    }

    /// Lets the waits for a pair in sync cover the first copy of a million files.
    pub fn allow_long_resyncs(&mut self) {
        self.timeout = APPLICATION_TIMEOUT * 4;
    }

    /// Keeps the configuration files of a node when it boots, instead of generating them again.
    pub fn keep_config_at_boot(&mut self) {
        self.keeps_config = true;
    }

    /// Returns true if the node reaches its peer over every network.
    pub fn are_all_networks_up(&self, node_index: usize) -> bool {
        let Ok(status) = self.nodes[node_index].send_daemon_request("status", &json!({})) else {
            return false;
        };
        let peer = &status["nodes"][1 - node_index]["networks"];
        peer.as_array().is_some_and(|networks| {
            networks.len() == self.networks.len()
                && networks.iter().all(|entry| entry["state"] == "up")
        })
    }

    /// Powers a node off: its links and processes disappear together.
    pub fn power_off(&mut self, node_index: usize) {
        self.set_links_up(node_index, false);
        self.nodes[node_index].power_off();
    }

    /// Boots a node without starting its daemon.
    pub fn boot(&mut self, node_index: usize) {
        let host = self.lab.start_host(NAMES[node_index]);
        for network in &mut self.networks {
            attach_host_to_network(&self.lab, &self.hub, &host, network, node_index);
        }
        (self.on_boot)(&host);
        let boots = self.nodes[node_index].boots + 1;
        self.nodes[node_index] = Node::new(NAMES[node_index], host, &self.data, boots);
        if !self.keeps_config {
            self.configure_node(&self.nodes[node_index]);
        }
    }

    /// Removes the disk of a powered-off node and stores it under `label`. The next boot finds an
    /// empty disk.
    pub fn remove_disk(&self, node_index: usize, label: &str) {
        fs::rename(
            &self.nodes[node_index].host.dir,
            self.path_of_removed_disk(node_index, label),
        )
        .expect("remove the disk");
    }

    /// Inserts the disk stored under `label` into a powered-off node that has none.
    pub fn insert_disk(&self, node_index: usize, label: &str) {
        fs::rename(
            self.path_of_removed_disk(node_index, label),
            &self.nodes[node_index].host.dir,
        )
        .expect("insert the disk");
    }

    fn path_of_removed_disk(&self, node_index: usize, label: &str) -> PathBuf {
        self.nodes[node_index]
            .host
            .dir
            .with_file_name(format!("{}-{label}", NAMES[node_index]))
    }

    /// Copies the peer's `cluster.toml` to a node.
    pub fn copy_cluster_config_from_peer(&self, node_index: usize) {
        let file = |node_index: usize| self.nodes[node_index].host.dir.join("config/cluster.toml");
        fs::copy(file(1 - node_index), file(node_index)).expect("copy the configuration");
    }

    /// Boots a node and starts its daemon.
    pub fn power_on(&mut self, node_index: usize) {
        self.boot(node_index);
        self.nodes[node_index].start_daemon();
    }

    /// Asserts that the mounted tree of the given primary contains every acknowledged operation.
    pub fn assert_acked_writes_present(&self, node_index: usize, history: &OpHistory) {
        let result = check_final_state(
            history,
            &read_all_registers(&self.nodes[node_index].mounted_dirs(), CLIENT_THREADS),
        );
        assert!(result.acknowledged > 0, "no operation was acknowledged");
        result.assert_no_problems();
    }

    /// Runs the final checks of a scenario that ends with `primary` serving: at most one node had
    /// the address at a time (if monitored), no acknowledged operation is missing, and both trees
    /// are equal.
    pub fn stop_and_assert_no_data_loss(
        self,
        primary: usize,
        clients: Clients,
        vip_monitor: Option<VipMonitor>,
    ) {
        let history = clients.stop();
        if let Some(vip_monitor) = vip_monitor {
            vip_monitor.stop().assert_vip_never_on_both_hosts();
        }
        self.assert_acked_writes_present(primary, &history);
        self.stop_and_assert_replicas_have_acked_writes(&history);
    }

    /// Stops the module on both nodes, and asserts that both trees are equal and contain every
    /// acknowledged operation.
    pub fn stop_and_assert_replicas_have_acked_writes(self, history: &OpHistory) {
        self.stop_module_on_both_nodes();
        self.assert_trees_equal();
        check_final_state(
            history,
            &read_all_registers(&self.nodes[0].backing_dirs(), CLIENT_THREADS),
        )
        .assert_no_problems();
    }

    /// Stops the module on both nodes.
    pub fn stop_module_on_both_nodes(&self) {
        self.nodes[0].send_module_request("stop", json!({}));
        self.nodes
            .iter()
            .for_each(|node| drop(node.wait_state("STOP", self.timeout)));
    }

    /// Asserts that both backing directories are equal.
    pub fn assert_trees_equal(&self) {
        self.assert_trees_equal_except(&[], &Ignore::default());
    }

    /// Like [`Site::assert_trees_equal`], but ignores the properties in `ignore` and paths that
    /// begin with one of `excluded`.
    pub fn assert_trees_equal_except(&self, excluded: &[&str], ignore: &Ignore) {
        for (entry, other) in self.nodes[0]
            .backing_dirs()
            .iter()
            .zip(&self.nodes[1].backing_dirs())
        {
            let mut found = list_tree_differences(entry, other, ignore);
            found.retain(|line| !excluded.iter().any(|name| line.starts_with(name)));
            assert!(
                found.is_empty(),
                "the nodes' directories differ:\n{}",
                found.join("\n")
            );
        }
    }
}

fn create_network(lab: &Arc<Lab>, hub: &Host, hosts: &[Host; 2], network_index: usize) -> Network {
    let bridge = format!("br{network_index}");
    hub.run([
        "ip",
        "link",
        "add",
        &bridge,
        "type",
        "bridge",
        "forward_delay",
        "0",
    ]);
    let mut network = Network {
        number: allocate_network_number(),
        bridge,
        ports: [0; 2],
        nics: [0; 2],
    };
    hub.run([
        "ip",
        "address",
        "add",
        &format!("{}/24", network.host_address(9)),
        "dev",
        &network.bridge,
    ]);
    hub.run([
        "ip",
        "link",
        "set",
        &network.bridge,
        "address",
        &mac_address(&network, 9),
        "up",
    ]);
    for (node_index, host) in hosts.iter().enumerate() {
        attach_host_to_network(lab, hub, host, &mut network, node_index);
    }
    network
}

fn attach_host_to_network(
    lab: &Arc<Lab>,
    hub: &Host,
    host: &Host,
    network: &mut Network,
    node_index: usize,
) {
    let [port, node_nic] = lab.create_veth_pair(hub, host);
    (network.ports[node_index], network.nics[node_index]) = (port, node_nic);
    hub.run([
        "ip",
        "link",
        "set",
        &interface_name(port),
        "master",
        &network.bridge,
        "up",
    ]);
    host.run([
        "ip",
        "address",
        "add",
        &format!("{}/24", network.host_address(node_index as u8 + 1)),
        "dev",
        &interface_name(node_nic),
    ]);
    host.run([
        "ip",
        "link",
        "set",
        &interface_name(node_nic),
        "address",
        &mac_address(network, node_index as u8 + 1),
        "up",
    ]);
}

/// Returns a MAC address that is stable across boots, like that of a real machine. A bridge takes
/// its MAC address from one of its ports. With random addresses, a node and the witness could
/// therefore not reach each other until their old neighbour entries had expired.
fn mac_address(network: &Network, host: u8) -> String {
    format!("02:77:00:00:{:02x}:{host:02x}", network.number)
}
