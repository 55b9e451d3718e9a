//! Adds and removes the module's virtual IPs. The engine renews their lease.

use super::context::ModuleContext;
use super::engine::to_engine_report;
use super::pause::PauseDetector;
use super::scripted::ScriptedAddresses;
use crate::daemon::mailbox::AddressOperation;
use crate::daemon::modules::parts::list_desired_addresses;
use crate::module::CallContext;
use cluster_api::health::{Condition, ConditionCode, report_other_holders};
use cluster_config::Module;
use cluster_config::check::is_own_address_in_network;
use cluster_core::controller::{Controller, Input, ScriptContext};
use cluster_core::failover::{ReasonCode, State};
use cluster_core::heartbeat::Presence;
use fsrepl::engine::control::api::{EngineView, Request};
use fsrepl::engine::control::call_engine;
use parking_lot::Mutex;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use vip::lease::Lease;
use vip::manager::VipError;

/// The timeout for the query that precedes the restoration of a lost address. It delays the
/// address changes of all modules.
const STATUS_TIMEOUT: Duration = Duration::from_millis(200);
/// The minimum time between two removals of a stray address, so that a program that keeps adding it
/// cannot cause a busy loop.
const REMOVAL_INTERVAL: Duration = Duration::from_secs(1);
/// The time after which a failed removal is repeated.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// The virtual IPs of one module.
pub(super) struct Addresses {
    scripted: ScriptedAddresses,
    /// The earliest time at which a stray virtual IP may be removed.
    next_stray_removal: Instant,
    /// Shared with the address manager. Its lock is a leaf lock.
    pauses: Arc<Mutex<PauseDetector>>,
}

impl Addresses {
    pub fn new(ctx: &ModuleContext) -> io::Result<Addresses> {
        let timeout = ctx.node.config.cluster.profile.promote;
        Ok(Addresses {
            scripted: ScriptedAddresses::start(&ctx.node, &ctx.module, &ctx.mailbox)?,
            next_stray_removal: Instant::now(),
            pauses: Arc::new(Mutex::new(PauseDetector::new(timeout, Instant::now()))),
        })
    }

    /// Acquires the virtual IPs for the controller, and returns the failure, if any.
    pub fn add(
        &self,
        ctx: &ModuleContext,
        controller: &Controller,
        context: ScriptContext,
    ) -> Option<Input> {
        let cause = self.acquire(ctx, controller, context.into()).err()?;
        let text = format!("failed to add the virtual address: {cause}");
        ctx.log_notice(&text, ReasonCode::AddressFailed);
        Some(Input::AddressesFailed(cause.to_string()))
    }

    /// Acquires the virtual IPs of a primary that an earlier daemon started.
    pub fn adopt(&self, ctx: &ModuleContext, controller: &Controller) {
        if controller.should_hold_virtual_ips()
            && let Err(cause) = self.acquire(ctx, controller, controller.script_context().into())
        {
            tracing::error!(module = ctx.module.name, %cause, "failed to add the virtual address");
        }
    }

    /// Acquires the virtual addresses. Those on interfaces are added here, and scripts move the
    /// others.
    fn acquire(
        &self,
        ctx: &ModuleContext,
        controller: &Controller,
        context: CallContext,
    ) -> Result<(), VipError> {
        self.scripted
            .queue_address_operation(AddressOperation::Add, context);
        let wanted = list_desired_addresses(&ctx.module);
        if wanted.is_empty() || controller.are_virtual_ips_withdrawn() {
            return Ok(());
        }
        ctx.node
            .addresses
            .acquire_addresses_with_lease(&ctx.module.name, &wanted, Some(self.build_lease(ctx)))
            .map(drop)
    }

    /// Describes the lease that the running engine holds.
    fn build_lease(&self, ctx: &ModuleContext) -> Lease {
        let paths = &ctx.node.config.paths;
        let (run, module) = (paths.run.clone(), ctx.module.name.clone());
        let pauses = self.pauses.clone();
        // The engine is queried directly, because after a pause the controller has not yet learned
        // that the engine was fenced and has removed the address.
        let may_serve = move || {
            let request = Request::Watch {
                seen: 0,
                wait_ms: 0,
            };
            let view: Result<EngineView, _> = call_engine(&run, &module, &request, STATUS_TIMEOUT);
            view.is_ok_and(|view| to_engine_report(&view).is_acknowledging_writes())
                && pauses.lock().is_role_current(Instant::now())
        };
        Lease {
            // An engine that an earlier daemon started may have another configuration.
            ips: paths.read_leased_ips(&ctx.module.name),
            may_serve: Arc::new(may_serve),
        }
    }

    pub fn remove(&self, ctx: &ModuleContext, context: ScriptContext) {
        self.scripted
            .queue_address_operation(AddressOperation::Remove, context.into());
        if ctx
            .module
            .virtual_ips
            .iter()
            .all(|address| address.script.is_some())
        {
            return;
        }
        if let Err(cause) = ctx.node.addresses.release_addresses(&ctx.module.name) {
            ctx.log_notice(
                &format!("failed to remove the virtual address: {cause}"),
                ReasonCode::AddressFailed,
            );
        }
    }

    /// Gives up the virtual IPs while a suspended primary may have been superseded.
    pub fn withdraw(&self, ctx: &ModuleContext, cause: &str, keeps_connections: bool) {
        let manager = &ctx.node.addresses;
        let result = if keeps_connections {
            manager.release_addresses_without_reset(&ctx.module.name)
        } else {
            manager.release_addresses(&ctx.module.name)
        };

        let (text, code) = match result {
            Ok(()) => (
                format!(
                    "removed the virtual addresses until this node is permitted to continue: \
                     writes are suspended, and {cause}"
                ),
                ReasonCode::AddressConflict,
            ),
            Err(err) => (
                format!("failed to remove the virtual address: {err}"),
                ReasonCode::AddressFailed,
            ),
        };
        ctx.log_notice(&text, code);
    }

    /// Adds the withdrawn virtual IPs again, and returns the failure, if any.
    pub fn restore(
        &self,
        ctx: &ModuleContext,
        controller: &Controller,
        context: ScriptContext,
    ) -> Option<Input> {
        let failure = self.add(ctx, controller, context);
        if failure.is_none() {
            ctx.log_notice(
                "restored the virtual addresses: this node is permitted to continue",
                ReasonCode::AddressRestored,
            );
        }
        failure
    }

    /// Reports a virtual IP that another host has announced since this primary was suspended.
    pub fn find_claim(&self, ctx: &ModuleContext, controller: &Controller) -> Option<Input> {
        let since = ctx.node.to_instant(controller.watches_claims_since()?);
        list_interface_ips(&ctx.module)
            .find(|ip| ctx.node.addresses.is_claimed_since(*ip, since))
            .map(|ip| Input::AddressClaimed(ip.to_string()))
    }

    /// Removes the virtual IPs from this node while the peer holds them as primary.
    ///
    /// At any other time, such an address may belong to the administrator or to another cluster
    /// manager, and is only reported.
    pub fn remove_strays(&mut self, ctx: &ModuleContext, controller: &Controller) {
        if controller.should_hold_virtual_ips()
            || !is_peer_holding_virtual_ips(controller)
            || Instant::now() < self.next_stray_removal
        {
            return;
        }
        let (manager, config) = (&ctx.node.addresses, &ctx.node.config);
        for ip in list_interface_ips(&ctx.module) {
            let Some(address) = manager.find_local_address(ip) else {
                continue;
            };
            // A mistake in module.toml must not cost this node its own address.
            let local = config.control_addresses_of(config.local_id, |_| true);
            let is_found_by_subnet = ctx
                .module
                .virtual_ips
                .iter()
                .any(|virtual_ip| virtual_ip.address == ip && virtual_ip.interface.is_none());
            if local.iter().any(|local| local.ip() == ip)
                || is_found_by_subnet && is_own_address_in_network(ip)
            {
                continue;
            }
            let (text, code, pause) = match manager.remove_stray_address(&address) {
                Ok(false) => continue,
                Ok(true) => (
                    format!(
                        "removed virtual address {ip} from {}, because {} is the primary",
                        address.interface,
                        config.cluster.node_name(ctx.peer)
                    ),
                    ReasonCode::AddressConflict,
                    REMOVAL_INTERVAL,
                ),
                Err(err) => (
                    format!("failed to remove a stray virtual address: {err}"),
                    ReasonCode::AddressFailed,
                    RETRY_INTERVAL,
                ),
            };
            ctx.log_notice(&text, code);
            self.next_stray_removal = Instant::now() + pause;
        }
    }

    /// Records a tick, and publishes for how long clients may be directed to this node.
    pub fn track_pauses(&self, ctx: &ModuleContext, controller: &Controller) {
        let mut pauses = self.pauses.lock();
        let now = Instant::now();
        let has_paused = ctx
            .node
            .peers
            .have_heartbeats_paused_since(pauses.last_tick());
        pauses.record_tick(now, has_paused, |since| {
            controller.is_role_confirmed_since(ctx.node.to_moment(since))
        });
        let mut expiry = pauses.role_expiry();
        drop(pauses);
        // An isolated primary does not learn of a takeover, although its thread keeps running.
        if controller.are_virtual_ips_withdrawn() {
            expiry = now;
        } else if let Some(suspended_at) = controller.watches_claims_since() {
            let timeout = ctx.node.config.cluster.profile.promote;
            expiry = expiry.min(ctx.node.to_instant(suspended_at) + timeout);
        }
        ctx.status_store
            .set_role_validity(&ctx.module.name, now..expiry);
    }

    /// Lists the other holders of the virtual IPs if this node should hold them, and otherwise the
    /// virtual IPs that are on its interfaces nevertheless.
    pub fn list_conflicts(&self, ctx: &ModuleContext, controller: &Controller) -> Vec<Condition> {
        let (name, node, manager) = (&ctx.module.name, ctx.node.name(), &ctx.node.addresses);
        let inspect = |ip| {
            if controller.should_hold_virtual_ips() {
                let holders = manager.list_other_holders(ip);
                return (!holders.is_empty())
                    .then(|| report_other_holders(name, node, ip, &holders));
            }
            let found = manager.find_local_address(ip)?;
            let (address, interface) = (format!("{ip}/{}", found.prefix), found.interface);
            let text = format!(
                "Virtual address {address} of {name} is on {node}, which is not the primary, so \
                 clients may reach the wrong node."
            );
            let next_step = format!(
                "On {node}, stop any program that manages the address, such as keepalived, and run \
                 `ip address del {address} dev {interface}`."
            );
            let condition = ctx.build_condition(ConditionCode::AddressConflict, text);
            Some(condition.with_item(address).with_next_step(next_step))
        };
        // An address that a script routes may be configured on both nodes permanently.
        list_interface_ips(&ctx.module)
            .filter_map(inspect)
            .collect()
    }
}

/// Returns the virtual IPs, except those that a script moves.
fn list_interface_ips(module: &Module) -> impl Iterator<Item = IpAddr> {
    let all = module.virtual_ips.iter();
    all.filter(|ip| ip.script.is_none()).map(|ip| ip.address)
}

fn is_peer_holding_virtual_ips(controller: &Controller) -> bool {
    let view = controller.inputs();
    // A peer with another configuration may have other addresses.
    view.presence == Presence::Reachable
        && !view.peer_config_differs
        && view
            .peer
            .as_ref()
            .is_some_and(|peer| matches!(peer.state, State::Prim | State::Alone))
}
