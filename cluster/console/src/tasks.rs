//! The console's background tasks: listeners on virtual addresses, certificate renewal, and the
//! distribution of users.

use crate::certificate::{Certificate, CertificateError, issue_node_certificate};
use crate::limits;
use crate::state::Console;
use axum::Router;
use axum_server::tls_rustls::RustlsConfig;
use cluster::daemon::console::DaemonHandle;
use cluster::daemon::http;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::SystemTime;

impl Console {
    /// Listens on the virtual addresses whether or not this node holds them, so that a failover
    /// needs no action by the console.
    ///
    /// These addresses have a separate certificate, so a new address can be added without
    /// interrupting pages that use the node's own address.
    pub async fn listen_on_virtual_addresses(self: Arc<Console>, routes: Router) {
        let tls = RustlsConfig::from_config(self.tls.get_inner());
        let mut open: BTreeMap<IpAddr, tokio::task::JoinHandle<_>> = BTreeMap::new();
        let mut issued_for = None;
        loop {
            let mut new = select_console_virtual_addresses(&self.daemon);
            // Do not regenerate the certificate on every configuration reload, because that
            // disconnects open pages in browsers where the user accepted it manually.
            let wanted = Some((
                list_own_addresses_and_host_names(&self.daemon),
                self.certificate.read().fingerprint(),
            ));
            if issued_for != wanted {
                issued_for = wanted;
                match issue_certificate(&self.daemon)
                    .and_then(|certificate| certificate.build_server_config())
                {
                    Ok(config) => tls.reload_from_config(Arc::new(config)),
                    Err(err) => {
                        tracing::error!(%err, "failed to create a certificate for the console's virtual addresses: \
                             keeping the previous one")
                    }
                }
            }
            open.iter()
                .filter(|(ip, _)| !new.contains(ip))
                .for_each(|(_, serving)| serving.abort());
            open.retain(|ip, _| new.remove(ip));
            for ip in new {
                let address = SocketAddr::new(ip, self.daemon.cluster().ports.console);
                match cluster::net::listen_on_virtual_address(address)
                    .and_then(|listener| http::serve_tls(listener, &tls, &self.slots, &routes))
                {
                    Ok(serving) => drop(open.insert(ip, tokio::spawn(serving))),
                    Err(err) => {
                        tracing::warn!(
                            %err,
                            %address,
                            "failed to serve the console on this virtual address"
                        )
                    }
                }
            }
            self.access.addresses_changed.notified().await;
        }
    }

    /// Renews the certificate when it is due or the cluster key changes. A new virtual address does
    /// not trigger a renewal, because that would disconnect open pages in browsers where the user
    /// accepted the certificate manually.
    pub async fn renew_certificate(self: Arc<Console>) {
        let key = || self.daemon.keys().key_ring().key_for_new_connections().id;
        let (mut issued_at, mut key_id) = (SystemTime::now(), key());
        loop {
            tokio::time::sleep(http::limits::RELOAD_INTERVAL).await;
            if key_id == key()
                && issued_at
                    .elapsed()
                    .is_ok_and(|age| age < limits::CERTIFICATE_RENEWAL_AGE)
            {
                continue;
            }
            key_id = key();
            let renewed = issue_certificate(&self.daemon).and_then(|certificate| {
                self.tls
                    .reload_from_config(Arc::new(certificate.build_server_config()?));
                Ok(certificate)
            });
            match renewed {
                Ok(certificate) => {
                    *self.access.fingerprint.lock() = certificate.fingerprint();
                    *self.certificate.write() = certificate;
                    issued_at = SystemTime::now();
                    self.access.addresses_changed.notify_one();
                }
                Err(err) => {
                    tracing::error!(
                        %err,
                        "failed to renew the console's certificate: keeping the previous one"
                    )
                }
            }
        }
    }

    /// Sends the console's user accounts to nodes that may have an older version of them.
    pub async fn push_user_accounts_to_peers(self: Arc<Console>) {
        loop {
            if self.access.shared.needs_push() {
                let access = self.access.clone();
                let _ = self
                    .run_blocking(move |daemon| access.shared.send_to_peers(daemon))
                    .await;
            }
            let _ = tokio::time::timeout(
                http::limits::RELOAD_INTERVAL,
                self.access.shared.push_now.notified(),
            )
            .await;
        }
    }
}

/// Issues a certificate for this node's current addresses.
pub fn issue_certificate(daemon: &DaemonHandle) -> Result<Certificate, CertificateError> {
    let names: Vec<String> = list_own_addresses_and_host_names(daemon)
        .into_iter()
        .collect();
    let nodes: Vec<&str> = daemon
        .cluster()
        .nodes
        .iter()
        .map(|member| member.name.as_str())
        .collect();
    issue_node_certificate(
        daemon.keys(),
        &daemon.cluster().name,
        &nodes,
        daemon.node_name(),
        &names,
        SystemTime::now(),
    )
}

/// Returns all addresses and names by which a browser can reach this node.
fn list_own_addresses_and_host_names(daemon: &DaemonHandle) -> BTreeSet<String> {
    let local = daemon.local_node();
    let mut all: BTreeSet<String> = local
        .networks
        .iter()
        .map(|network| network.advertise.to_string())
        .collect();
    for module in daemon.modules() {
        all.extend(
            module
                .virtual_ips
                .iter()
                .map(|address| address.address.to_string()),
        );
    }
    all.extend(["localhost".into(), "127.0.0.1".into(), "::1".into()]);
    all
}

/// Returns the virtual addresses on which the console may listen: those in the same network as one
/// of this node's own addresses. Any other address, or one that a script moves in a cloud, may be
/// public and would expose the console.
fn select_console_virtual_addresses(daemon: &DaemonHandle) -> BTreeSet<IpAddr> {
    let (local, modules) = (&daemon.local_node().networks, daemon.modules());
    let all = modules.iter().flat_map(|module| &module.virtual_ips);
    all.filter(|one| {
        one.script.is_none()
            && local
                .iter()
                .any(|network| vip::interface::is_in_network(one.address, network.bind, one.prefix))
    })
    .map(|one| one.address)
    .collect()
}
