//! What a module's thread is made of: its application and its checks, told what they need to know, and what they tell the failover machine.

use super::mailbox::Mail;
use super::node::Node;
use crate::config::{self, Check, CheckKind, Module, ModuleKind};
use crate::failover::{Event, OnFailure};
use crate::module::application::{self, AppEvent, Spec};
use crate::module::checks::{self, CheckEvent, Setup};
use crate::module::systemd::Systemd;
use crate::module::{CallContext, Environment};
use crossbeam::channel::Sender;
use parking_lot::Mutex;
use std::net::SocketAddr;
use std::sync::Arc;

/// What scripts and checks are told of the module.
pub fn environment(node: &Node, module: &Module) -> Environment {
    let peer = module
        .nodes
        .iter()
        .find(|&&id| id != node.me)
        .filter(|_| module.kind == ModuleKind::Mirror);
    Environment {
        module: module.name.clone(),
        node: node.name().to_owned(),
        peer: peer.map_or_else(String::new, |&id| node.cluster.name_of(id).to_owned()),
        directories: module
            .replicate
            .iter()
            .map(|replicate| replicate.directory.clone())
            .collect(),
        virtual_ips: module
            .virtual_ips
            .iter()
            .map(|address| address.address)
            .collect(),
        variables: module.variables.clone(),
    }
}

/// The application, on this node. `engines`: the processes that hold the directories by right.
pub fn application(node: &Arc<Node>, module: &Arc<Module>, engines: Arc<Mutex<Vec<u32>>>) -> Spec {
    let (status_store, name) = (node.status_store.clone(), module.name.clone());
    Spec {
        environment: environment(node, module),
        folder: module.folder.clone(),
        application: module.application.clone(),
        run: node.home.run.clone(),
        systemd: Systemd::detect(),
        spared: Arc::new(move || {
            engines
                .lock()
                .iter()
                .copied()
                .chain([std::process::id()])
                .collect()
        }),
        log: Arc::new(move |line| status_store.output(&name, &line)),
    }
}

/// Where its events go.
pub fn app_report(inputs: &Sender<Mail>) -> application::ApplicationSink {
    let inputs = inputs.clone();
    Arc::new(move |event| drop(inputs.send(Mail::App(event))))
}

/// What checks need to know.
pub fn checks(node: &Arc<Node>, module: &Arc<Module>) -> Setup {
    let (status_store, name, others) = (
        node.status_store.clone(),
        module.name.clone(),
        node.status_store.clone(),
    );
    Setup {
        environment: environment(node, module),
        folder: module.folder.clone(),
        context: Arc::new(move || {
            let state = status_store
                .own(&name)
                .map_or_else(String::new, |shown| shown.state.clone());
            CallContext::new(&state, &state, "check")
        }),
        systemd: Systemd::detect(),
        module: Arc::new(move |other| match others.own(other) {
            Some(shown) if shown.serves => Ok(()),
            Some(shown) => Err(format!("{other} is {}: {}", shown.state, shown.reason)),
            None => Err(format!("{other} does not run on this node")),
        }),
    }
}

/// Checks of the module's own addresses, as a client's machine would look: they tell, and move nothing.
pub fn from_outside(module: &Module) -> Vec<Check> {
    let own = |address: &SocketAddr| {
        module
            .virtual_ips
            .iter()
            .any(|ip| ip.address == address.ip())
    };
    let outside = module.checks.iter().filter(
        |check| matches!(&check.kind, CheckKind::Tcp { addresses } if addresses.iter().all(own)),
    );
    outside
        .map(|check| Check {
            name: format!("{} from here", check.name),
            on_failure: config::FailurePolicy::Log,
            ..check.clone()
        })
        .collect()
}

/// Where their events go.
pub fn check_report(inputs: &Sender<Mail>) -> checks::CheckSink {
    let inputs = inputs.clone();
    Arc::new(move |event| drop(inputs.send(Mail::Check(event))))
}

impl AppEvent {
    /// None: nothing new for the machine, whose clock tries again.
    pub fn told(self) -> Option<Event> {
        match self {
            AppEvent::Started => Some(Event::AppStarted),
            AppEvent::Failed(why) => Some(Event::AppFailed(why)),
            AppEvent::Stopped => Some(Event::AppStopped),
            AppEvent::StillHeld(_) => None,
        }
    }
}

impl CheckEvent {
    /// None: only a line in the log.
    pub fn told(self) -> Option<Event> {
        let (name, on_failure, why) = match self {
            CheckEvent::Failed {
                name,
                on_failure,
                why,
            } => (name, on_failure, why),
            CheckEvent::Passed { .. } => return None,
            CheckEvent::Well => return Some(Event::ChecksWell),
        };
        match on_failure {
            config::FailurePolicy::Restart => {
                Some(Event::AppFailed(format!("check {name}: {why}")))
            }
            config::FailurePolicy::Failover => Some(Event::CheckFailed(name, OnFailure::Failover)),
            config::FailurePolicy::Stop => Some(Event::CheckFailed(name, OnFailure::Stop)),
            config::FailurePolicy::Wait => Some(Event::CheckFailed(name, OnFailure::Wait)),
            config::FailurePolicy::Log => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restart_is_a_failure_and_a_log_is_nothing() {
        let failed = |on_failure| {
            CheckEvent::Failed {
                name: "sql".into(),
                on_failure,
                why: "no answer".into(),
            }
            .told()
        };
        assert_eq!(
            failed(config::FailurePolicy::Restart),
            Some(Event::AppFailed("check sql: no answer".into()))
        );
        assert_eq!(
            failed(config::FailurePolicy::Wait),
            Some(Event::CheckFailed("sql".into(), OnFailure::Wait))
        );
        assert_eq!(failed(config::FailurePolicy::Log), None);
        assert_eq!(CheckEvent::Well.told(), Some(Event::ChecksWell));
        assert_eq!(AppEvent::StillHeld("x".into()).told(), None);
    }
}
