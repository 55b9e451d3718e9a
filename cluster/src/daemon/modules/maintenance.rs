//! The parts of maintenance that the threads of all kinds of module share.

use super::parts;
use crate::daemon::mailbox::ModuleMessage;
use crate::daemon::node::Node;
use crate::module::application::{AppEvent, StartRecord};
use crate::module::presence::{ApplicationPresence, find_application};
use crate::module::upgrade::{Decision, Observation};
use crate::module::{checks::CheckEvent, limits};
use cluster_api::health::{Condition, ConditionCode};
use cluster_api::status::ModuleState;
use cluster_config::{FailurePolicy, Module};
use cluster_core::failover::{Command, ReasonCode};
use crossbeam::channel::Sender;
use std::sync::Arc;
use std::time::Instant;

/// The effects of package managers on the application since its start.
#[derive(Default)]
struct UpgradeState {
    /// True from the start of a package manager until the decision that follows its exit.
    is_active: bool,
    /// True if a running program had been replaced before that start.
    was_replaced: bool,
    latest: Observation,
    observed_at: Option<Instant>,
    interrupted_at: Option<Instant>,
    /// The failures that count unless the units were stopped or restarted cleanly.
    deferred: Vec<ModuleMessage>,
    /// The hook of a package manager, which waits for the current search.
    waiter: Option<Sender<()>>,
}

/// The maintenance state of a module's thread.
pub struct Maintenance {
    node: Arc<Node>,
    module: Arc<Module>,
    mailbox: Sender<ModuleMessage>,
    /// The ID of the latest search for the application.
    search_id: u64,
    /// True until that search has finished or is cancelled.
    is_searching: bool,
    /// True if the module is stopped only temporarily, for the node's maintenance or by an
    /// operation that has ended.
    is_start_pending: bool,
    upgrade: UpgradeState,
}

impl Maintenance {
    pub fn new(
        node: &Arc<Node>,
        module: &Arc<Module>,
        mailbox: Sender<ModuleMessage>,
    ) -> Maintenance {
        Maintenance {
            node: node.clone(),
            module: module.clone(),
            mailbox,
            search_id: 0,
            is_searching: false,
            is_start_pending: node.maintenance.is_on(),
            upgrade: UpgradeState::default(),
        }
    }

    /// Returns true if the operator has put the module into maintenance, or is restoring it.
    pub fn is_desired(&self) -> bool {
        let desired = self.node.status_store.desired_state(&self.module.name);
        desired.hold().is_active()
    }

    /// Compares the module's maintenance, `is_on`, with the desired state, and returns the state to
    /// enter now, if any. If `needs_search`, it ends only with the result of a search for
    /// the application.
    pub fn reconcile(&mut self, is_on: bool, needs_search: bool) -> Option<bool> {
        match (self.is_desired(), is_on) {
            (true, false) => return Some(true),
            (false, true) if !needs_search => return Some(false),
            // An operation repeats its request until the maintenance has ended, so a slow search
            // would never finish if each request replaced it.
            (false, true) if !self.is_searching => self.search_application(true),
            (true, true) => self.is_searching = false,
            (false, _) => {}
        }
        None
    }

    /// Logs that the module's maintenance has begun or ended, which invalidates a running search.
    pub fn record_change(&mut self, is_on: bool) {
        self.is_searching = false;
        let text = match is_on {
            true => "maintenance has begun: the application is not managed",
            false => "maintenance has ended: the application is managed again",
        };
        self.node
            .status_store
            .log_notice(&self.module.name, text, ReasonCode::Maintenance);
    }

    /// Returns true if search `id` is the latest one, and was not cancelled.
    pub fn finish_search(&mut self, id: u64) -> bool {
        id == self.search_id && std::mem::take(&mut self.is_searching)
    }

    /// Returns `message`, unless it is a failure that a package script may have caused.
    pub fn intercept(&mut self, message: ModuleMessage) -> Option<ModuleMessage> {
        match &message {
            ModuleMessage::PackageRun(waiter) => {
                self.upgrade.waiter = Some(waiter.clone());
                self.discard_observation();
                return Some(message);
            }
            _ if !self.upgrade.is_active => return Some(message),
            ModuleMessage::App(AppEvent::Failed(_)) => {}
            ModuleMessage::Check(CheckEvent::Failed { on_failure, .. })
                if !matches!(on_failure, FailurePolicy::Wait | FailurePolicy::Log) => {}
            _ => return Some(message),
        }
        self.upgrade.deferred.push(message);
        self.discard_observation();
        None
    }

    /// Makes an observation due, and cancels a running one. A search that ends maintenance stays.
    fn discard_observation(&mut self) {
        self.is_searching &= self.upgrade.observed_at.take().is_none();
    }

    /// Observes the units when that is due. Call it before the first message and after each.
    /// `is_managed` is true if the application has started and is not in maintenance.
    pub fn poll_upgrade(&mut self, is_managed: bool, are_checks_on: bool) {
        if !is_managed {
            self.discard_observation();
            self.upgrade = UpgradeState::default();
            return;
        }
        let (has_run, state) = (self.node.maintenance.has_package_run(), &mut self.upgrade);
        if !state.is_active {
            state.is_active = has_run && (are_checks_on || !self.module.units().is_empty());
            state.was_replaced = state.latest.replaced_program.is_some();
        }
        let interval = match state.is_active {
            true => limits::PROCESS_POLL_MAX,
            false => limits::AUDIT_INTERVAL,
        };
        if !self.is_searching && state.observed_at.is_none_or(|at| at.elapsed() >= interval) {
            state.observed_at = Some(Instant::now());
            self.search_application(self.upgrade.is_active && !has_run);
        }
        self.upgrade.waiter.take_if(|_| !self.is_searching);
    }

    /// Evaluates a search outside maintenance. Also returns the deferred failures.
    pub fn decide_upgrade(&mut self, seen: Observation) -> (Decision, Vec<ModuleMessage>) {
        let (state, is_final) = (&mut self.upgrade, seen.presence.is_some());
        let previous = std::mem::replace(&mut state.latest, seen);
        state.observed_at = Some(Instant::now());
        if state.is_active && state.latest.is_interrupted(&previous) {
            state.interrupted_at.get_or_insert_with(Instant::now);
        }
        let outage = state.interrupted_at.map(|at| at.elapsed());
        let decision = state.latest.decide(outage, state.was_replaced);
        if decision == Decision::Wait {
            return (decision, Vec::new());
        }
        (state.is_active, state.interrupted_at) = (state.is_active && !is_final, None);
        (decision, std::mem::take(&mut state.deferred))
    }

    pub fn is_down_for_upgrade(&self) -> bool {
        self.upgrade.interrupted_at.is_some()
    }

    pub fn find_unfinished_upgrade(&self) -> Option<Condition> {
        let (name, node) = (&self.module.name, self.node.name());
        let text = match &self.upgrade.latest.replaced_program {
            _ if self.is_down_for_upgrade() => format!("On {node}, {name} is down for an upgrade."),
            path => format!("On {node}, {name} runs the replaced {}.", path.as_ref()?),
        };
        let code = ConditionCode::PackageUpgrade;
        Some(Condition::new(code, name, node, text))
    }

    /// Looks for the application in the background, and sends
    /// [`ModuleMessage::ApplicationSearched`]. `is_final` is true after maintenance or an upgrade.
    fn search_application(&mut self, is_final: bool) {
        self.search_id += 1;
        let inspector = parts::build_inspector(&self.node, &self.module);
        let record = StartRecord::locate(&self.node.config.paths.run, &self.module.name);
        let (id, mailbox) = (self.search_id, self.mailbox.clone());
        let search = move || {
            let inspector = inspector.as_ref();
            let find = |inspector| find_application(inspector, &record);
            let mut seen = inspector.and_then(Observation::take).unwrap_or_default();
            seen.presence = is_final.then(|| inspector.map_or(ApplicationPresence::Running, find));
            let _ = mailbox.send(ModuleMessage::ApplicationSearched(id, seen));
        };
        let spawned = std::thread::Builder::new()
            .name("app-search".into())
            .spawn(search);
        self.is_searching = spawned.is_ok();
        if let Err(err) = spawned {
            tracing::error!(
                module = self.module.name,
                %err,
                "failed to start the thread that looks for the application; repeat the command"
            );
        }
    }

    /// Makes [`Maintenance::take_pending_start`] return true when the module has stopped.
    pub fn request_start(&mut self) {
        self.is_start_pending = true;
    }

    /// Lets a later stop, such as that of a shutdown, supersede a pending start.
    pub fn cancel_start_on_stop(&mut self, command: Command) {
        if matches!(command, Command::Stop | Command::StopAll) {
            self.is_start_pending = self.node.maintenance.is_on();
        }
    }

    /// Records in `state` whether the node's maintenance keeps the module from running.
    pub fn add_node_maintenance(&self, is_on: bool, state: &mut ModuleState) {
        let store = &self.node.status_store;
        state.node_maintenance = is_on;
        state.starts_after_maintenance = is_on && store.desired_state(&self.module.name).started;
    }

    /// Returns true, once, when a module that was stopped temporarily must start again.
    pub fn take_pending_start(&mut self, is_node_in_maintenance: bool, is_stopped: bool) -> bool {
        if is_node_in_maintenance || !is_stopped {
            self.is_start_pending |= is_node_in_maintenance;
            return false;
        }
        let name = &self.module.name;
        std::mem::take(&mut self.is_start_pending)
            && self.node.status_store.desired_state(name).started
            && !self.node.operations.keeps_stopped(name)
    }
}
