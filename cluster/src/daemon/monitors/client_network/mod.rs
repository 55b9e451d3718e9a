//! Monitors the interfaces that carry, or would carry, the virtual IPs of mirrors and farms, and
//! reports their condition to the modules. One thread serves the whole node, and each interface is
//! probed once for all its modules. `state` and `routes` make the decisions; this file performs the
//! I/O.

mod echo;
mod lookup;
mod record;
mod reply_routes;
mod routes;
mod state;

use crate::daemon::mailbox::{ClientPaths, ModuleMessage};
use crate::daemon::node::{ModuleHandle, Node};
use cluster_config::{Cluster, Module, ModuleKind, Quorum, VirtualIp};
use cluster_core::NodeId;
use cluster_core::node_health::{Component, ComponentHealth};
use crossbeam::channel::{RecvTimeoutError, Sender, bounded};
use echo::EchoMonitor;
use lookup::PlacedAddress;
use record::NeighborRecord;
use routes::RouteState;
use state::{InterfaceState, Link, Role, TICK, Timing};
use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use vip::host::route::{HostKind, KnownHost, look_up_client_routes, read_known_hosts};
use vip::host::{FindError, Interface, Snapshot, Watcher, is_in_network};
use vip::probe::{MacAddr, Observation, Prober, Received};

/// The number of ticks after which addresses, routes and neighbours are read again, even if neither
/// a link nor a module has changed.
const REFRESH_TICKS: u32 = 20;
/// The minimum number of ticks between a refresh and one that a route change causes. It bounds the
/// cost of route churn, and is far below the time after which a missing route is a failure, so that
/// all servers suspect a common fault before the first has failed.
const ROUTE_REFRESH_TICKS: u32 = 2;

/// The monitor's thread, which exits when this value is dropped.
pub struct MonitorGuard {
    _stop: Sender<()>,
}

/// Starts the monitor.
pub fn spawn_monitor(node: &Arc<Node>) -> io::Result<MonitorGuard> {
    let mut monitor = Monitor {
        node: node.clone(),
        watcher: Watcher::open(),
        have_routes_changed: false,
        modules: BTreeMap::new(),
        modules_revision: 0,
        interfaces: BTreeMap::new(),
        record: NeighborRecord::load(&crate::daemon::socket_directory(&node.config.paths.run)),
        echo: EchoMonitor::new(),
        mirrors: BTreeMap::new(),
        ticks_until_refresh: 0,
        is_refresh_failing: false,
    };
    let (stop, stopped) = bounded::<()>(0);
    std::thread::Builder::new()
        .name("client-network".into())
        .spawn(move || {
            monitor.tick();
            // The wait is relative, so that ticks missed during a pause are not made up.
            while stopped.recv_timeout(TICK) == Err(RecvTimeoutError::Timeout) {
                monitor.tick();
            }
        })?;
    Ok(MonitorGuard { _stop: stop })
}

struct Monitor {
    node: Arc<Node>,
    watcher: Watcher,
    /// True if a change of the routes has not caused a refresh yet.
    have_routes_changed: bool,
    /// All modules, by name. The virtual IPs of services are only excluded from probing.
    modules: BTreeMap<String, WatchedModule>,
    /// The revision of the node's modules from which `modules` was built.
    modules_revision: u64,
    interfaces: BTreeMap<String, WatchedInterface>,
    record: NeighborRecord,
    echo: EchoMonitor,
    /// The mirror of each virtual IP that `echo` monitors.
    mirrors: BTreeMap<IpAddr, Arc<Module>>,
    ticks_until_refresh: u32,
    is_refresh_failing: bool,
}

struct WatchedModule {
    handle: ModuleHandle,
    /// The name of the interface of each monitored virtual IP, or `None` if none was ever found.
    placements: BTreeMap<IpAddr, Option<String>>,
    /// The state of the routes to the clients. It is not updated for services.
    routes: RouteState,
    /// For each virtual IP, true if the node has had an own address in its subnet.
    had_own_subnet: BTreeMap<IpAddr, bool>,
    /// The last condition that the module's current thread has been sent.
    reported: Option<ComponentHealth>,
    reported_paths: ClientPaths,
}

impl Monitor {
    fn tick(&mut self) {
        let have_modules_changed = self.update_modules();
        self.ticks_until_refresh = self.ticks_until_refresh.saturating_sub(1);
        // A route that is restored quickly must be noticed before it counts as a failure.
        let is_route_suspect = self
            .modules
            .values()
            .any(|module| module.routes.is_suspect());
        let changes = self.watcher.take_changes();
        self.have_routes_changed |= changes.routes;
        if changes.links || have_modules_changed || is_route_suspect {
            self.ticks_until_refresh = 0;
        }
        if self.ticks_until_refresh <= REFRESH_TICKS - ROUTE_REFRESH_TICKS
            && std::mem::take(&mut self.have_routes_changed)
        {
            self.ticks_until_refresh = 0;
        }
        if self.ticks_until_refresh == 0 {
            if let Err(err) = self.refresh() {
                if !std::mem::replace(&mut self.is_refresh_failing, true) {
                    tracing::warn!(
                        %err,
                        "failed to read the state of the client network; retrying"
                    );
                }
                // An outdated link state is not evidence.
                return;
            }
            (self.ticks_until_refresh, self.is_refresh_failing) = (REFRESH_TICKS, false);
        }
        for interface in self.interfaces.values_mut() {
            interface.tick();
        }
        let established = self.interfaces.values().filter_map(|watched| {
            let index = watched.interface.as_ref()?.index;
            Some((index, watched.state.list_established_hosts()))
        });
        let faults = self.interfaces.values().filter_map(|watched| {
            let index = watched.interface.as_ref()?.index;
            Some((index, watched.state.save_fault()?))
        });
        self.record.store(established.collect(), faults.collect());
        self.echo.tick(|ip| {
            self.mirrors
                .get(&ip)
                .is_some_and(|module| is_served_by_peer(&self.node, module, ip))
        });
        for module in self.modules.values_mut() {
            module.routes.tick();
            if module.handle.module.kind != ModuleKind::Service {
                module.report_condition(&self.interfaces);
                module.report_paths(&self.echo);
            }
        }
    }

    /// Returns true if a module has been added, removed or recreated.
    fn update_modules(&mut self) -> bool {
        let revision = self.node.modules.revision();
        if std::mem::replace(&mut self.modules_revision, revision) == revision {
            return false;
        }
        let handles = self.node.modules.list();
        self.modules.retain(|name, watched| {
            handles
                .binary_search_by(|handle| handle.module.name.cmp(name))
                .is_ok_and(|index| handles[index].inputs.same_channel(&watched.handle.inputs))
        });
        let timing = Timing::from_profile(&self.node.config.cluster.profile);
        for handle in &handles {
            self.modules
                .entry(handle.module.name.clone())
                .or_insert_with(|| WatchedModule {
                    handle: handle.clone(),
                    placements: BTreeMap::new(),
                    routes: match handle.module.kind {
                        ModuleKind::Mirror => RouteState::for_mirror(timing),
                        _ => RouteState::default(),
                    },
                    had_own_subnet: BTreeMap::new(),
                    reported: None,
                    reported_paths: ClientPaths::default(),
                });
        }
        self.mirrors = handles
            .iter()
            .map(|handle| &handle.module)
            .filter(|module| module.kind == ModuleKind::Mirror)
            .flat_map(|module| {
                module
                    .virtual_ips
                    .iter()
                    .filter(|address| address.script.is_none())
                    .map(|address| (address.address, module.clone()))
            })
            .collect();
        self.echo
            .set_addresses(&self.mirrors.keys().copied().collect());
        true
    }

    /// Determines the interfaces to monitor, their link states and their neighbours.
    fn refresh(&mut self) -> io::Result<()> {
        let snapshot = Snapshot::read()?;
        let virtual_ips: Vec<IpAddr> = self
            .modules
            .values()
            .flat_map(|watched| &watched.handle.module.virtual_ips)
            .map(|address| address.address)
            .collect();
        let mut subnets: BTreeMap<String, Vec<(IpAddr, u8)>> = BTreeMap::new();
        for watched in self.modules.values_mut() {
            let module = &watched.handle.module;
            for address in &module.virtual_ips {
                if module.kind == ModuleKind::Service || address.script.is_some() {
                    continue;
                }
                let placement = watched.placements.entry(address.address).or_default();
                // Keep the previous interface otherwise: its addresses may have been removed
                // because its link failed.
                if let Some(name) = find_interface_name(&snapshot, address, &virtual_ips) {
                    *placement = Some(name);
                }
                if let Some(name) = placement {
                    let subnet = (address.address, address.prefix);
                    subnets.entry(name.clone()).or_default().push(subnet);
                }
            }
        }
        self.interfaces.retain(|name, _| subnets.contains_key(name));
        if subnets.is_empty() {
            return Ok(());
        }
        for watched in self.modules.values_mut() {
            watched.look_up_routes(&snapshot, &virtual_ips);
        }
        let known_hosts = read_known_hosts();
        if let Ok(hosts) = &known_hosts {
            for watched in self.modules.values_mut() {
                watched.update_routes(&snapshot, hosts);
            }
        }
        let known_hosts = known_hosts.unwrap_or_else(|err| {
            tracing::debug!(%err, "failed to read the routes and neighbours");
            Vec::new()
        });
        let config = &self.node.config;
        let cluster_hosts = list_cluster_hosts(&config.cluster, config.local_id);
        let timing = Timing::from_profile(&config.cluster.profile);
        for (name, virtual_subnets) in subnets {
            let is_new = !self.interfaces.contains_key(&name);
            let watched = self
                .interfaces
                .entry(name.clone())
                .or_insert_with(|| WatchedInterface {
                    state: InterfaceState::new(&name, timing),
                    interface: None,
                    prober: None,
                    scope: Scope::default(),
                });
            watched.set_interface(snapshot.interface_by_name(&name));
            if let Some(index) = watched.interface.as_ref().map(|interface| interface.index) {
                watched.scope = Scope::new(&snapshot, index, virtual_subnets, &virtual_ips);
                if is_new {
                    let mut hosts = self.record.hosts(index);
                    hosts.retain(|&ip, _| watched.scope.can_probe(ip));
                    watched.state.restore_established_hosts(hosts);
                    if let Some(silent_rounds) = self.record.fault(index) {
                        watched.state.restore_fault(silent_rounds);
                    }
                }
                watched.update_neighbors(index, &cluster_hosts, &known_hosts);
                for &(ip, _) in &watched.scope.virtual_subnets {
                    let kind = HostKind::Unresolved;
                    let is_unresolved = known_hosts.contains(&KnownHost { index, ip, kind });
                    self.echo.set_unresolved(ip, is_unresolved);
                }
            }
        }
        Ok(())
    }
}

impl WatchedModule {
    fn look_up_routes(&mut self, snapshot: &Snapshot, virtual_ips: &[IpAddr]) {
        let module = &self.handle.module;
        for address in &module.virtual_ips {
            let ip = address.address;
            let name = self.placements.get(&ip).and_then(|name| name.as_deref());
            let Some(interface) = name.and_then(|name| snapshot.interface_by_name(name)) else {
                // A missing interface is reported as such.
                self.routes.discard_lookup(ip);
                continue;
            };
            let placed = PlacedAddress {
                kind: module.kind,
                ip,
                prefix: address.prefix,
                index: interface.index,
                is_interface_named: address.interface.is_some(),
            };
            placed.record_routes(
                &mut self.routes,
                self.had_own_subnet.entry(ip).or_default(),
                snapshot,
                virtual_ips,
                look_up_client_routes,
            );
        }
    }

    fn update_routes(&mut self, snapshot: &Snapshot, hosts: &[KnownHost]) {
        let placed = self.placements.iter().filter_map(|(ip, name)| {
            let interface = snapshot.interface_by_name(name.as_deref()?)?;
            Some((*ip, interface.index))
        });
        self.routes.update(placed, hosts);
    }

    /// Sends the measurements that affect only the status, if they have changed.
    fn report_paths(&mut self, echo: &EchoMonitor) {
        let paths = ClientPaths {
            default_routes: self.routes.list_default_routes(),
            silent_addresses: self
                .placements
                .keys()
                .filter_map(|&ip| Some((ip, echo.find_silence(ip)?)))
                .collect(),
        };
        if paths == self.reported_paths {
            return;
        }
        let message = ModuleMessage::ClientPaths(paths.clone());
        if self.handle.inputs.try_send(message).is_ok() {
            self.reported_paths = paths;
        }
    }

    /// Sends the worst condition of the module's interfaces, if it has changed.
    fn report_condition(&mut self, interfaces: &BTreeMap<String, WatchedInterface>) {
        let to_condition = |(ip, name): (&IpAddr, &Option<String>)| match name
            .as_ref()
            .and_then(|name| interfaces.get(name))
        {
            Some(interface) => interface.state.condition().clone(),
            None => ComponentHealth::Suspect(format!("no interface can be selected for {ip}")),
        };
        // The last of equal conditions wins, so a link fault is named instead of the lost route.
        let condition = std::iter::once(self.routes.condition())
            .chain(self.placements.iter().map(to_condition))
            .max_by_key(ComponentHealth::level)
            .unwrap_or(ComponentHealth::Healthy);
        if self.reported.as_ref() == Some(&condition) {
            return;
        }
        // A full mailbox must not delay the other modules. The next tick tries again.
        let message = ModuleMessage::Health(Component::ClientNetwork, condition.clone());
        if self.handle.inputs.try_send(message).is_ok() {
            self.reported = Some(condition);
        }
    }
}

/// Returns true if a packet to `ip` should reach another node that serves `module`.
fn is_served_by_peer(node: &Node, module: &Module, ip: IpAddr) -> bool {
    let mut peers = module
        .nodes
        .iter()
        .filter(|&&id| id != node.config.local_id);
    peers.any(|&peer| node.status_store.is_served_by(peer, &module.name))
        && node.addresses.find_local_address(ip).is_none()
}

/// Returns the interface that has `address`, or else the one to which it would be added.
fn find_interface_name(
    snapshot: &Snapshot,
    address: &VirtualIp,
    virtual_ips: &[IpAddr],
) -> Option<String> {
    if address.interface.is_some() {
        return address.interface.clone();
    }
    let ip = address.address;
    if let Some(assigned) = snapshot.addresses.iter().find(|other| other.ip == ip) {
        return snapshot
            .interface_by_index(assigned.index)
            .map(|interface| interface.name.clone());
    }
    match snapshot.select_interface(ip, None, virtual_ips) {
        Ok(interface) => Some(interface.name.clone()),
        Err(FindError::Down(name)) => Some(name),
        Err(_) => None,
    }
}

/// Returns the addresses of the quorum and of the other nodes.
fn list_cluster_hosts(cluster: &Cluster, local_id: NodeId) -> BTreeMap<IpAddr, Role> {
    let quorum: Vec<IpAddr> = match &cluster.quorum {
        Some(Quorum::Witness { address, .. }) => vec![address.ip()],
        Some(Quorum::Tiebreaker { address }) => vec![*address],
        Some(Quorum::Etcd(etcd)) => etcd.endpoints.iter().map(|member| member.ip()).collect(),
        Some(Quorum::Disabled) | None => Vec::new(),
    };
    let mut hosts: BTreeMap<IpAddr, Role> = quorum
        .into_iter()
        .map(|ip| (ip, Role::Infrastructure))
        .collect();
    for node in cluster.nodes.iter().filter(|node| node.id != local_id) {
        for network in &node.networks {
            hosts.insert(network.advertise, Role::Peer);
        }
    }
    hosts
}

/// The addresses that determine which hosts are probed on an interface, and from which source.
#[derive(Default)]
struct Scope {
    /// The monitored virtual IPs, with their prefix lengths.
    virtual_subnets: Vec<(IpAddr, u8)>,
    /// The interface's permanent addresses. A probe from a virtual IP would attract its traffic.
    sources: Vec<(IpAddr, u8)>,
    /// This node's addresses and all virtual IPs, which do not identify another host.
    excluded: Vec<IpAddr>,
    local_macs: Vec<MacAddr>,
}

impl Scope {
    fn new(
        snapshot: &Snapshot,
        index: u32,
        virtual_subnets: Vec<(IpAddr, u8)>,
        virtual_ips: &[IpAddr],
    ) -> Scope {
        let sources = snapshot
            .addresses
            .iter()
            .filter(|address| address.index == index && address.usable)
            .filter(|address| !virtual_ips.contains(&address.ip))
            .map(|address| (address.ip, address.prefix))
            .collect();
        let mut excluded = virtual_ips.to_vec();
        excluded.extend(snapshot.addresses.iter().map(|address| address.ip));
        Scope {
            virtual_subnets,
            sources,
            excluded,
            local_macs: snapshot.list_mac_addresses(),
        }
    }

    /// Returns true if `ip` can be probed, provided that it is on the link.
    fn can_probe(&self, ip: IpAddr) -> bool {
        let is_same_family = |&(other, _): &(IpAddr, u8)| other.is_ipv4() == ip.is_ipv4();
        self.virtual_subnets.iter().any(is_same_family)
            && (ip.is_ipv4() || self.sources.iter().any(is_same_family))
            && !self.excluded.contains(&ip)
    }

    /// Returns true if `ip` can be probed and is in one of the interface's subnets.
    fn contains(&self, ip: IpAddr) -> bool {
        let mut subnets = self.sources.iter().chain(&self.virtual_subnets);
        subnets.any(|&(other, prefix)| is_in_network(ip, other, prefix)) && self.can_probe(ip)
    }

    fn select_source(&self, target: IpAddr) -> Option<IpAddr> {
        self.sources
            .iter()
            .filter(|(ip, _)| ip.is_ipv4() == target.is_ipv4())
            .min_by_key(|(ip, prefix)| !is_in_network(target, *ip, *prefix))
            .map(|(ip, _)| *ip)
    }
}

struct WatchedInterface {
    state: InterfaceState,
    /// `None` if the interface does not exist.
    interface: Option<Interface>,
    /// `None` if only the link state is monitored, as on interfaces other than Ethernet.
    prober: Option<Prober>,
    scope: Scope,
}

impl WatchedInterface {
    fn set_interface(&mut self, interface: Option<&Interface>) {
        let is_new = self.interface.as_ref().map(|previous| previous.index)
            != interface.map(|current| current.index);
        self.interface = interface.cloned();
        let Some(interface) = interface.filter(|interface| interface.mac.is_some()) else {
            self.prober = None;
            return;
        };
        if is_new || self.prober.is_none() {
            let opened = Prober::open(interface);
            if is_new && let Err(err) = &opened {
                tracing::warn!(
                    interface = interface.name,
                    %err,
                    "failed to open the sockets that probe the client network; only the link \
                     state is monitored"
                );
            }
            self.prober = opened.ok();
        }
    }

    fn update_neighbors(
        &mut self,
        index: u32,
        cluster_hosts: &BTreeMap<IpAddr, Role>,
        known_hosts: &[KnownHost],
    ) {
        let on_link = || known_hosts.iter().filter(|host| host.index == index);
        let mut configured: BTreeMap<IpAddr, Role> = on_link()
            .filter(|host| host.kind == HostKind::Gateway && self.scope.can_probe(host.ip))
            .map(|host| (host.ip, Role::Infrastructure))
            .collect();
        for (&ip, &role) in cluster_hosts {
            if self.scope.contains(ip) {
                configured.insert(ip, role);
            }
        }
        self.state.set_configured_hosts(&configured);
        for host in on_link() {
            if host.kind != HostKind::Unresolved && self.scope.contains(host.ip) {
                self.state.add_candidate(host.ip);
            }
        }
    }

    fn tick(&mut self) {
        let link = match &self.interface {
            None => Link::Missing,
            Some(interface) if !interface.up => Link::Down,
            Some(interface) if !interface.carrier => Link::NoCarrier,
            Some(_) => Link::Up,
        };
        let mac = self.interface.as_ref().and_then(|interface| interface.mac);
        let (Some(prober), Some(mac)) = (&self.prober, mac) else {
            // Without sockets, missing responses are not evidence.
            let received = Received {
                observations: Vec::new(),
                may_be_incomplete: true,
            };
            self.state.tick(link, &received);
            return;
        };
        let scope = &self.scope;
        let mut received = prober.receive(mac);
        received
            .observations
            .retain(|observation| match *observation {
                Observation::Candidate(ip) => scope.contains(ip),
                Observation::Response { ip, mac } => {
                    scope.can_probe(ip) && !scope.local_macs.contains(&mac)
                }
            });
        for probe in self.state.tick(link, &received) {
            // A probe that cannot be sent counts as unanswered, because clients get no responses
            // from such an interface either.
            let _ = prober.send(probe, mac, scope.select_source(probe.target));
        }
    }
}
