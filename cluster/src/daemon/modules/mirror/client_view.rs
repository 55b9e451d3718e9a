//! Observes the service from a client's perspective while the peer is serving.

use super::context::ModuleContext;
use crate::daemon::mailbox::{ClientPaths, Silence};
use crate::daemon::modules::parts;
use crate::module::checks::Checks;
use cluster_api::health::{Condition, ConditionCode};
use std::io;

/// The checks and pings with which a secondary probes the virtual IPs.
pub(super) struct ClientView {
    checks: Checks,
    paths: ClientPaths,
    peer_is_serving: bool,
}

impl ClientView {
    pub fn new(ctx: &ModuleContext) -> io::Result<ClientView> {
        Ok(ClientView {
            checks: Checks::start(
                parts::build_client_side_virtual_ip_checks(&ctx.module),
                parts::build_check_context(&ctx.node, &ctx.module),
                parts::create_check_event_forwarder(&ctx.mailbox),
            )?,
            paths: ClientPaths::default(),
            peer_is_serving: false,
        })
    }

    pub fn set_checks_enabled(&self, is_enabled: bool) {
        self.checks.set_enabled(is_enabled);
    }

    pub fn paths(&self) -> &ClientPaths {
        &self.paths
    }

    pub fn set_paths(&mut self, paths: ClientPaths) {
        self.paths = paths;
    }

    pub fn set_peer_serving(&mut self, peer_is_serving: bool) {
        if peer_is_serving != self.peer_is_serving {
            self.peer_is_serving = peer_is_serving;
            self.checks.set_application_running(peer_is_serving);
        }
    }

    /// Reports the TCP checks and pings of the virtual IPs that fail while the peer is serving.
    pub fn find_unreachable_application(&self, ctx: &ModuleContext) -> Option<Condition> {
        let silent_addresses = self
            .paths
            .silent_addresses
            .iter()
            .filter(|_| self.peer_is_serving)
            .map(|(ip, silence)| match silence {
                Silence::StoppedReplying => format!("{ip} no longer responds to ping"),
                Silence::Unresolved => {
                    let protocol = if ip.is_ipv4() {
                        "ARP"
                    } else {
                        "neighbour discovery"
                    };
                    format!("{ip} responds to neither ping nor {protocol}")
                }
            });
        let failed_checks = self
            .checks
            .status()
            .into_iter()
            .filter(|check| check.ok == Some(false))
            .map(|check| check.output);
        let causes = Vec::from_iter(failed_checks.chain(silent_addresses));
        (!causes.is_empty()).then(|| {
            let (name, node, causes) = (&ctx.module.name, ctx.node.name(), causes.join("; "));
            let text = format!(
                "{name} is running, but {node} cannot reach it as a client would: {causes}."
            );
            ctx.build_condition(ConditionCode::ApplicationUnreachable, text)
        })
    }
}

/// Returns true if the peer reports that its application does not serve. Its advertised state is
/// that of a primary during a start and a switchover too, when clients are refused by design.
pub(super) fn is_peer_starting_or_stopping(ctx: &ModuleContext) -> bool {
    ctx.status_store
        .remote_status(ctx.peer)
        .is_some_and(|remote| {
            let module = remote.modules.get(&ctx.module.name);
            module.is_some_and(|module| !module.snapshot.serves)
        })
}
