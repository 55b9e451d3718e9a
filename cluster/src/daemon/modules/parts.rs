//! Sets up the application runner and the checks of a module's thread, and converts their events
//! for the failover state machine.

use crate::daemon::mailbox::{ModuleMessage, ModuleSnapshot};
use crate::daemon::node::{LocalConfig, Node};
use crate::daemon::status_store::StatusStore;
use crate::module::application::{self, AppEvent, ApplicationSpec};
use crate::module::checks::{self, CheckContext, CheckEvent, ModuleUnavailable};
use crate::module::hostname::Hostname;
use crate::module::stale::Inspector;
use crate::module::systemd::Systemd;
use crate::module::units::list_required_ports;
use crate::module::{CallContext, Environment, membership::Membership, shipped_scripts};
use cluster_config::{AddressLossPolicy, Check, CheckKind, Module, ModuleKind, VirtualIp};
use cluster_core::failover::{Event, OnFailure};
use crossbeam::channel::Sender;
use fsrepl::os::process::ProcessStat;
use parking_lot::Mutex;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use vip::manager::{DesiredAddress, LossPolicy};

/// The time that a starting daemon gets to adopt its running modules.
const ADOPTION_TIME: Duration = Duration::from_secs(5);

/// Returns the environment for the module's scripts and checks.
pub fn build_script_environment(config: &LocalConfig, module: &Module) -> Environment {
    let peer = module
        .nodes
        .iter()
        .find(|&&id| id != config.local_id)
        .filter(|_| module.kind == ModuleKind::Mirror);
    Environment {
        module: module.name.clone(),
        node: config.node_name().to_owned(),
        peer: peer.map_or_else(String::new, |&id| config.cluster.node_name(id).to_owned()),
        directories: module.application_directories(),
        volumes: module.volume_devices(),
        local_paths: module.local_paths.clone(),
        virtual_ips: module
            .virtual_ips
            .iter()
            .map(|address| address.address)
            .collect(),
        variables: module.variables.clone(),
        template_dir: module
            .template
            .map(|name| shipped_scripts::locate(&config.paths.run, name)),
        hostname: module.hostname.as_ref().map(|name| {
            Hostname::new(name, &module.name, &config.paths.program, &config.paths.run)
        }),
    }
}

/// Returns the application's definition on this node. `engine_pid` is the process that may
/// legitimately hold the directories.
pub fn build_application_spec(
    node: &Arc<Node>,
    module: &Arc<Module>,
    engine_pid: Arc<Mutex<Option<u32>>>,
) -> ApplicationSpec {
    let (status_store, name) = (node.status_store.clone(), module.name.clone());
    let ports = list_required_ports(&module.checks);
    let list_ports = {
        let (status_store, name) = (status_store.clone(), name.clone());
        move || match status_store.desired_state(&name).checks {
            true => ports.clone(),
            false => Vec::new(),
        }
    };
    ApplicationSpec {
        ports: Arc::new(list_ports),
        environment: build_script_environment(&node.config, module),
        module_dir: module.dir.clone(),
        application: module.application.clone(),
        run: node.config.paths.run.clone(),
        systemd: Systemd::detect(),
        spared: Arc::new(move || {
            let engine_pid = *engine_pid.lock();
            engine_pid.into_iter().chain([std::process::id()]).collect()
        }),
        log: Arc::new(move |line| status_store.log_output_line(&name, &line)),
    }
}

/// Returns a callback that forwards application events to `inputs`.
pub fn create_application_event_forwarder(
    inputs: &Sender<ModuleMessage>,
) -> application::ApplicationSink {
    let inputs = inputs.clone();
    Arc::new(move |event| drop(inputs.send(ModuleMessage::App(event))))
}

/// Returns the status of a module. Until `settled_at`, this waits for one that should be serving,
/// because a restarted daemon reports a module as stopped until it has adopted it.
fn await_module_status(
    store: &StatusStore,
    module: &str,
    settled_at: Instant,
) -> Option<ModuleSnapshot> {
    loop {
        let status = store.local_module_status(module);
        let is_settled = status
            .as_ref()
            .is_some_and(|status| status.serves || !store.desired_state(module).started);
        if is_settled || Instant::now() >= settled_at {
            return status;
        }
        store.wait_for_change(Duration::from_millis(100));
    }
}

/// Returns the context in which the module's checks run.
pub fn build_check_context(node: &Arc<Node>, module: &Arc<Module>) -> CheckContext {
    let (status_store, name, others) = (
        node.status_store.clone(),
        module.name.clone(),
        node.status_store.clone(),
    );
    let settled_at = node.started_at + ADOPTION_TIME;
    CheckContext {
        environment: build_script_environment(&node.config, module),
        directory: module.dir.clone(),
        context: Arc::new(move || {
            let state = status_store
                .local_module_status(&name)
                .map_or_else(String::new, |shown| shown.state.to_string());
            CallContext::new(&state, &state, "check")
        }),
        systemd: Systemd::detect(),
        module_status: Arc::new(move |other| {
            match await_module_status(&others, other, settled_at) {
                Some(shown) if shown.serves => Ok(()),
                Some(shown) => Err(ModuleUnavailable::NotServing {
                    module: other.to_owned(),
                    state: shown.state.to_string(),
                    reason: shown.reason.clone(),
                }),
                None => Err(ModuleUnavailable::NotOnThisNode {
                    module: other.to_owned(),
                }),
            }
        }),
    }
}

/// Returns the virtual IPs that the address manager adds, which are those without a script.
pub fn list_desired_addresses(module: &Module) -> Vec<DesiredAddress> {
    let own = module.virtual_ips.iter().filter(|ip| ip.script.is_none());
    own.map(to_address_manager_config).collect()
}

/// Converts a configured virtual IP for the address manager.
fn to_address_manager_config(address: &VirtualIp) -> DesiredAddress {
    DesiredAddress {
        ip: address.address,
        prefix: address.prefix,
        interface: address.interface.clone(),
        label: address.label.clone(),
        on_loss: match address.on_loss {
            AddressLossPolicy::Restore => LossPolicy::Restore,
            AddressLossPolicy::Failover => LossPolicy::Fail,
        },
        reset_connections: address.reset_connections,
    }
}

/// Returns `None` if the module has no application.
pub fn build_inspector(node: &Arc<Node>, module: &Arc<Module>) -> Option<Inspector> {
    Some(Inspector {
        application: module.application.clone()?,
        checks: module.checks.clone(),
        context: build_check_context(node, module),
    })
}

/// Returns the application's processes. If its inspection fails, its last known units apply.
pub fn list_application_processes(node: &Arc<Node>, module: &Arc<Module>) -> Vec<ProcessStat> {
    let _ = build_inspector(node, module).map(|it| it.find_application_units_and_processes());
    Membership::new(&build_script_environment(&node.config, module), None).list_processes()
}

/// Returns copies of the TCP checks of the module's virtual IPs, to be run from another node as a
/// client would. Their failures are only logged.
pub fn build_client_side_virtual_ip_checks(module: &Module) -> Vec<Check> {
    let is_virtual_ip = |address: &SocketAddr| {
        module
            .virtual_ips
            .iter()
            .any(|ip| ip.address == address.ip())
    };
    let outside = module.checks.iter().filter(|check| {
        matches!(
            &check.kind,
            CheckKind::Tcp { addresses } if addresses.iter().all(is_virtual_ip)
        )
    });
    outside
        .map(|check| Check {
            name: format!("{} from here", check.name),
            on_failure: cluster_config::FailurePolicy::Log,
            ..check.clone()
        })
        .collect()
}

/// Returns a callback that forwards health check events to `inputs`.
pub fn create_check_event_forwarder(inputs: &Sender<ModuleMessage>) -> checks::CheckSink {
    let inputs = inputs.clone();
    Arc::new(move |event| drop(inputs.send(ModuleMessage::Check(event))))
}

impl AppEvent {
    /// Converts the event for the failover state machine. Returns `None` for an early report of
    /// readiness, and if processes survived a kill, which the state machine repeats on a timer.
    pub fn into_failover_event(self) -> Option<Event> {
        match self {
            AppEvent::Started => Some(Event::AppStarted),
            AppEvent::Failed(reason) => Some(Event::AppFailed(reason)),
            AppEvent::Stopped => Some(Event::AppStopped),
            AppEvent::Ready | AppEvent::ProcessUnkillable(_) => None,
        }
    }
}

impl CheckEvent {
    /// Converts the event for the state machine. Returns `None` if it is only logged.
    pub fn into_failover_event(self) -> Option<Event> {
        let (name, on_failure, reason) = match self {
            CheckEvent::Failed {
                name,
                on_failure,
                reason,
            } => (name, on_failure, reason),
            CheckEvent::Passed { .. } => return None,
            CheckEvent::WaitCleared => return Some(Event::ChecksPassed),
        };
        match on_failure {
            cluster_config::FailurePolicy::Restart => Some(Event::AppFailed(format!(
                "the check `{name}` failed: {reason}"
            ))),
            cluster_config::FailurePolicy::Failover => {
                Some(Event::CheckFailed(name, OnFailure::Failover))
            }
            cluster_config::FailurePolicy::Stop => Some(Event::CheckFailed(name, OnFailure::Stop)),
            cluster_config::FailurePolicy::Wait => Some(Event::CheckFailed(name, OnFailure::Wait)),
            cluster_config::FailurePolicy::Log => None,
        }
    }
}

/// Returns the first module in `depends_on` that is not serving on this node.
pub fn find_missing_dependency(node: &Node, module: &Module) -> Option<String> {
    let is_serving = |name: &&String| {
        node.status_store
            .local_module_status(name)
            .is_some_and(|status| status.serves)
    };
    module
        .depends_on
        .iter()
        .find(|name| !is_serving(name))
        .cloned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn application_and_check_events_convert_to_failover_events() {
        let failed = |on_failure| {
            CheckEvent::Failed {
                name: "sql".into(),
                on_failure,
                reason: "no answer".into(),
            }
            .into_failover_event()
        };
        assert_eq!(
            failed(cluster_config::FailurePolicy::Restart),
            Some(Event::AppFailed("the check `sql` failed: no answer".into()))
        );
        assert_eq!(
            failed(cluster_config::FailurePolicy::Wait),
            Some(Event::CheckFailed("sql".into(), OnFailure::Wait))
        );
        assert_eq!(failed(cluster_config::FailurePolicy::Log), None);
        assert_eq!(
            CheckEvent::WaitCleared.into_failover_event(),
            Some(Event::ChecksPassed)
        );
        assert_eq!(
            AppEvent::ProcessUnkillable("x".into()).into_failover_event(),
            None
        );
    }
}
