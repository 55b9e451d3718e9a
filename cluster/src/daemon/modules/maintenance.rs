//! The parts of maintenance that the threads of all kinds of module share (ADR 98).

use super::parts;
use crate::daemon::mailbox::{ApplicationSearch, ModuleMessage};
use crate::daemon::node::Node;
use crate::module::presence::{ApplicationPresence, find_application};
use crate::module::stale::Inspector;
use cluster_config::Module;
use cluster_core::failover::{Command, ReasonCode};
use crossbeam::channel::Sender;
use std::sync::Arc;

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
            (false, true) if !self.is_searching => self.search_application(None),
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

    /// Returns true if `search` is the latest one, and was not cancelled.
    pub fn finish_search(&mut self, search: &ApplicationSearch) -> bool {
        search.id == self.search_id && std::mem::take(&mut self.is_searching)
    }

    /// Looks for the application in the background, and sends
    /// [`ModuleMessage::ApplicationSearched`]. `waiter` is dropped when that has been handled.
    pub fn search_application(&mut self, waiter: Option<Sender<()>>) {
        self.search_id += 1;
        let inspector = self
            .module
            .application
            .clone()
            .map(|application| Inspector {
                application,
                checks: self.module.checks.clone(),
                context: parts::build_check_context(&self.node, &self.module),
            });
        let record = self
            .node
            .config
            .paths
            .run
            .join(format!("{}.app.json", self.module.name));
        let (id, mailbox) = (self.search_id, self.mailbox.clone());
        let search = move || {
            let presence = inspector.map_or(ApplicationPresence::Running, |inspector| {
                find_application(&inspector, &record)
            });
            let result = ApplicationSearch {
                id,
                presence,
                waiter,
            };
            let _ = mailbox.send(ModuleMessage::ApplicationSearched(result));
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
