//! The console's background tasks: listeners, certificates, and the distribution of shared state.

use crate::authority::AuthorityKey;
use crate::certificate::{Authority, CertificateError, IssuedCertificates, Scope};
use crate::limits;
use crate::state::Console;
use axum::Router;
use cluster::daemon::auxiliary::Feature;
use cluster::daemon::console::DaemonHandle;
use cluster::daemon::http;
use cluster::daemon::http::supervise::{Bind, spawn_listener, spawn_refresher};
use cluster_config::{Module, NodeConfig};
use fsrepl_types::report::{Failure, FailureKind};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::SystemTime;
use tokio::task::AbortHandle;

impl Console {
    /// Serves `routes` on one of the node's own addresses.
    pub fn listen_on_node_address(&self, address: SocketAddr, routes: &Router) {
        self.listen(address, None, http::supervise::bind_listener, routes);
    }

    fn listen(
        &self,
        address: SocketAddr,
        virtual_ip: Option<IpAddr>,
        bind: Bind,
        routes: &Router,
    ) -> AbortHandle {
        let port = http::Port {
            process: self.process.clone(),
            slots: self.slots.clone(),
            transport: self.access.certificates.build_transport(virtual_ip),
            routes: routes.clone(),
            max_body_bytes: limits::MAX_BODY_BYTES,
        };
        let serve = move |listener| port.clone().serve(listener);
        spawn_listener(self.daemon.faults(), Feature::Console, address, bind, serve)
    }

    /// Keeps the issued certificates and the listeners on virtual IPs up to date.
    pub fn spawn_certificate_issuer(self: &Arc<Console>, routes: Router) {
        let mut issuer = CertificateIssuer {
            console: self.clone(),
            routes,
            listeners: BTreeMap::new(),
            issued_with: None,
            issued_at: SystemTime::now(),
        };
        let wakeup = self.access.certificates_outdated.clone();
        let refresh = move || issuer.refresh();
        spawn_refresher(
            self.daemon.faults(),
            Feature::ConsoleAuthority,
            wakeup,
            refresh,
        );
    }

    /// Keeps the operator's certificate up to date, if one is configured.
    pub fn spawn_certificate_loader(&self) {
        let Some(files) = self.daemon.cluster().console.clone() else {
            return;
        };
        let certificates = self.access.certificates.clone();
        let refresh = move || {
            let loaded = http::load_certified_key(&files.certificate, &files.key)?;
            *certificates.custom.write() = Some(Arc::new(loaded));
            Ok(())
        };
        let faults = self.daemon.faults();
        spawn_refresher(faults, Feature::ConsoleCertificate, Arc::default(), refresh);
    }

    /// Sends the shared state to nodes that may have an older version of it.
    pub async fn push_shared_state_to_peers(self: Arc<Console>) {
        let shared = &self.access.shared;
        loop {
            if shared.needs_push() {
                let console = self.clone();
                let push = move || console.access.shared.send_to_peers(&console.daemon);
                let _ = tokio::task::spawn_blocking(push).await;
                tokio::time::sleep(limits::PUSH_PAUSE).await;
            }
            let _ = tokio::time::timeout(http::limits::RELOAD_INTERVAL, shared.push_now.notified())
                .await;
        }
    }
}

/// Issues this node's certificates, and listens on the virtual IPs.
struct CertificateIssuer {
    console: Arc<Console>,
    routes: Router,
    listeners: BTreeMap<IpAddr, AbortHandle>,
    /// The inputs of the current certificates: the key, the scope and this node's virtual IPs.
    issued_with: Option<(AuthorityKey, Scope, BTreeSet<IpAddr>)>,
    /// The time at which the oldest of them was issued.
    issued_at: SystemTime,
}

impl CertificateIssuer {
    fn refresh(&mut self) -> Result<(), Failure> {
        let console = self.console.clone();
        let (daemon, shared) = (&console.daemon, &console.access.shared);
        let modules = daemon.modules();
        let virtual_ips = select_virtual_ips(&modules, daemon.local_node()).collect();
        self.listen_on_virtual_ips(&virtual_ips);
        let key = shared.authority.get_or_create(daemon.config_dir())?;
        self.issue(key, build_scope(daemon, modules), virtual_ips)
            .map_err(|err| {
                let operation = "cannot issue a certificate";
                Failure::new(FailureKind::Failed, operation, err.to_string(), "")
            })?;
        shared.authority.flush(daemon.config_dir())
    }

    /// Listens on the virtual IPs whether or not this node holds them, so that a failover needs no
    /// action by the console.
    fn listen_on_virtual_ips(&mut self, wanted: &BTreeSet<IpAddr>) {
        self.listeners
            .iter()
            .filter(|(ip, _)| !wanted.contains(ip))
            .for_each(|(_, listener)| listener.abort());
        self.listeners.retain(|ip, _| wanted.contains(ip));
        for &ip in wanted {
            let address = SocketAddr::new(ip, self.console.daemon.cluster().ports.console);
            let bind: Bind = |address| cluster::net::listen_on_virtual_address(address).map(Some);
            let listen = || self.console.listen(address, Some(ip), bind, &self.routes);
            self.listeners.entry(ip).or_insert_with(listen);
        }
    }

    /// Issues the certificates that are missing or due. The others are kept, because a new one
    /// disconnects open pages in browsers where the user accepted it manually.
    fn issue(
        &mut self,
        key: AuthorityKey,
        scope: Scope,
        virtual_ips: BTreeSet<IpAddr>,
    ) -> Result<(), CertificateError> {
        let (daemon, access) = (&self.console.daemon, &self.console.access);
        let is_new_key = self
            .issued_with
            .as_ref()
            .is_none_or(|(previous, ..)| *previous != key);
        let is_due = is_new_key
            || !self
                .issued_at
                .elapsed()
                .is_ok_and(|age| age < limits::CERTIFICATE_RENEWAL_AGE);
        let inputs = (key, scope, virtual_ips);
        if !is_due && self.issued_with.as_ref() == Some(&inputs) {
            return Ok(());
        }
        let (key, scope, virtual_ips) = &inputs;
        let (authority, node) = (Authority::new(key, scope)?, daemon.node_name());
        let dir = daemon.paths().run.join(".certificates");
        let mut issued = if is_due {
            let addresses = daemon
                .local_node()
                .networks
                .iter()
                .map(|network| network.advertise);
            IssuedCertificates {
                node: Some(authority.issue_for_node(&dir, node, addresses)?),
                named: authority.issue_for_name(&dir, node)?,
                ..IssuedCertificates::default()
            }
        } else {
            access.certificates.issued.read().clone()
        };
        issued.virtual_ips.retain(|ip, _| virtual_ips.contains(ip));
        for &ip in virtual_ips {
            if let Entry::Vacant(missing) = issued.virtual_ips.entry(ip) {
                missing.insert(authority.issue_for_virtual_ip(&dir, node, ip)?);
            }
        }
        issued.authority = authority.certificate;
        *access.certificates.issued.write() = issued;
        self.issued_with = Some(inputs);
        if is_due {
            self.issued_at = SystemTime::now();
        }
        if is_new_key {
            access.shared.request_push();
        }
        Ok(())
    }
}

/// Returns the names and addresses of all consoles of the cluster.
/// `modules` are those of this node.
fn build_scope(daemon: &DaemonHandle, mut modules: Vec<Arc<Module>>) -> Scope {
    let (cluster, config) = (daemon.cluster(), daemon.config_dir());
    // Add the modules of other nodes, so that the result is the same everywhere.
    for name in cluster_config::load::list_module_names(config).unwrap_or_default() {
        if !modules.iter().any(|module| module.name == name) {
            modules.extend(cluster_config::load_module(config, &name, cluster).map(Arc::new));
        }
    }
    let mut addresses = BTreeSet::new();
    for node in &cluster.nodes {
        addresses.extend(node.networks.iter().map(|network| network.advertise));
        addresses.extend(select_virtual_ips(&modules, node));
    }
    Scope {
        cluster: cluster.name.clone(),
        nodes: cluster.nodes.iter().map(|node| node.name.clone()).collect(),
        addresses,
    }
}

/// Returns the virtual IPs on which the console of `node` listens: those in the same network as one
/// of the node's own addresses. Any other address, or one that a script moves in a cloud, may be
/// public and would expose the console.
fn select_virtual_ips(modules: &[Arc<Module>], node: &NodeConfig) -> impl Iterator<Item = IpAddr> {
    let local = modules
        .iter()
        .filter(|module| module.nodes.contains(&node.id));
    local
        .flat_map(|module| &module.virtual_ips)
        .filter(|virtual_ip| {
            virtual_ip.script.is_none()
                && node.networks.iter().any(|network| {
                    vip::host::is_in_network(virtual_ip.address, network.bind, virtual_ip.prefix)
                })
        })
        .map(|virtual_ip| virtual_ip.address)
}
