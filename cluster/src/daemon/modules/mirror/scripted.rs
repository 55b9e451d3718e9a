//! Virtual addresses that a module's script moves, such as a cloud route, an elastic IP or a DNS
//! record.
//!
//! Such a script may take many seconds, so it runs on a separate thread, and only the most recent
//! request is executed.

use crate::daemon::mailbox::{AddressOperation, ModuleMessage};
use crate::daemon::modules::parts;
use crate::daemon::node::Node;
use crate::module::process::{CommandError, CommandSpec};
use crate::module::{CallContext, Environment};
use cluster_config::{AddressScript, Module, VirtualIp};
use crossbeam::channel::Sender;
use parking_lot::{Condvar, Mutex};
use std::sync::Arc;

#[derive(Default)]
struct RequestState {
    pending: Option<(AddressOperation, CallContext)>,
    is_stopped: bool,
}

#[derive(Default)]
struct ScriptsShared {
    state: Mutex<RequestState>,
    wakeup: Condvar,
}

/// The script-managed addresses of a module. Dropping it lets a running script finish.
pub(super) struct ScriptedAddresses(Option<Arc<ScriptsShared>>);

impl ScriptedAddresses {
    /// Starts the worker thread, if the module has any script-managed addresses.
    pub(super) fn start(
        node: &Node,
        module: &Module,
        inputs: &Sender<ModuleMessage>,
    ) -> std::io::Result<ScriptedAddresses> {
        let addresses: Vec<(VirtualIp, AddressScript)> = module
            .virtual_ips
            .iter()
            .filter_map(|ip| Some((ip.clone(), ip.script.clone()?)))
            .collect();
        if addresses.is_empty() {
            return Ok(ScriptedAddresses(None));
        }
        let shared = Arc::new(ScriptsShared::default());
        let worker = Worker {
            shared: shared.clone(),
            addresses,
            environment: parts::build_script_environment(&node.config, module),
            inputs: inputs.clone(),
        };
        std::thread::Builder::new()
            .name("addresses".to_owned())
            .spawn(move || worker.run())?;
        Ok(ScriptedAddresses(Some(shared)))
    }

    /// Requests that the scripts add or remove the addresses, replacing any earlier request that
    /// has not started yet.
    pub(super) fn queue_address_operation(&self, action: AddressOperation, context: CallContext) {
        if let Some(shared) = &self.0 {
            shared.state.lock().pending = Some((action, context));
            shared.wakeup.notify_one();
        }
    }
}

impl Drop for ScriptedAddresses {
    fn drop(&mut self) {
        if let Some(shared) = &self.0 {
            shared.state.lock().is_stopped = true;
            shared.wakeup.notify_one();
        }
    }
}

struct Worker {
    shared: Arc<ScriptsShared>,
    addresses: Vec<(VirtualIp, AddressScript)>,
    environment: Environment,
    inputs: Sender<ModuleMessage>,
}

impl Worker {
    fn run(self) {
        while let Some((action, context)) = self.wait_for_request() {
            for (address, script) in &self.addresses {
                if let Err(err) = self.run_script(action, &context, address, script) {
                    // The module's thread is gone if the daemon is exiting.
                    let _ = self
                        .inputs
                        .send(ModuleMessage::AddressScriptFailed(action, err));
                }
            }
        }
    }

    fn wait_for_request(&self) -> Option<(AddressOperation, CallContext)> {
        let mut state = self.shared.state.lock();
        loop {
            if let Some(action) = state.pending.take() {
                return Some(action);
            }
            if state.is_stopped {
                return None;
            }
            self.shared.wakeup.wait(&mut state);
        }
    }

    fn run_script(
        &self,
        action: AddressOperation,
        context: &CallContext,
        address: &VirtualIp,
        script: &AddressScript,
    ) -> Result<(), CommandError> {
        let text = format!("{}/{}", address.address, address.prefix);
        let mut environment = self.environment.build_variables(context, false);
        environment.push(("UNDERSTUDY_VIRTUAL_IP".to_owned(), text.clone()));
        let command = vec![
            script.file.clone().into_os_string(),
            action.as_str().into(),
            text.into(),
        ];
        let dir = script
            .file
            .parent()
            .map(Into::into)
            .unwrap_or_else(|| "/".into());
        let spec = CommandSpec {
            command,
            environment,
            working_dir: dir,
        };
        spec.run_and_require_success(
            &format!("{} {}", spec.program_name(), action.as_str()),
            script.timeout,
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;
    use std::time::Duration;

    fn create_test_worker(
        script: &str,
        timeout: Duration,
    ) -> (
        tempfile::TempDir,
        Worker,
        crossbeam::channel::Receiver<ModuleMessage>,
    ) {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("move");
        std::fs::write(&file, script).unwrap();
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o755)).unwrap();
        let address = VirtualIp {
            name: "address".into(),
            address: "192.0.2.7".parse().unwrap(),
            prefix: 32,
            interface: None,
            label: None,
            on_loss: cluster_config::AddressLossPolicy::Restore,
            reset_connections: true,
            script: Some(AddressScript {
                file: file.clone(),
                timeout,
            }),
        };
        let (inputs, messages) = crossbeam::channel::bounded(8);
        let environment = Environment {
            module: "pg".into(),
            node: "n1".into(),
            ..Environment::default()
        };
        let addresses = vec![(address, AddressScript { file, timeout })];
        (
            dir,
            Worker {
                shared: Arc::default(),
                addresses,
                environment,
                inputs,
            },
            messages,
        )
    }

    #[test]
    fn address_script_runs_only_latest_request_and_gets_environment() {
        let long = Duration::from_secs(60);
        let (dir, worker, messages) = create_test_worker(
            "#!/bin/sh\n\
             echo \"$1 $2 $UNDERSTUDY_VIRTUAL_IP $UNDERSTUDY_NODE $UNDERSTUDY_ACTION\" >> said\n",
            long,
        );
        let scripted = ScriptedAddresses(Some(worker.shared.clone()));
        scripted.queue_address_operation(
            AddressOperation::Add,
            CallContext::new("WAIT", "ALONE", "start"),
        );
        scripted.queue_address_operation(
            AddressOperation::Remove,
            CallContext::new("ALONE", "WAIT", "swap"),
        );
        drop(scripted);
        worker.run();
        assert_eq!(
            std::fs::read_to_string(dir.path().join("said")).unwrap(),
            "remove 192.0.2.7/32 192.0.2.7/32 n1 swap\n"
        );
        assert!(messages.is_empty());
    }

    #[test]
    fn script_failure_and_timeout_are_reported() {
        for (script, limit, expected) in [
            ("exec false", Duration::from_secs(60), "move add"),
            ("exec sleep 600", Duration::from_millis(50), "timed out"),
        ] {
            let (_dir, worker, messages) =
                create_test_worker(&format!("#!/bin/sh\n{script}\n"), limit);
            let scripted = ScriptedAddresses(Some(worker.shared.clone()));
            scripted.queue_address_operation(AddressOperation::Add, CallContext::default());
            drop(scripted);
            worker.run();
            match messages.try_recv().unwrap() {
                ModuleMessage::AddressScriptFailed(AddressOperation::Add, err) => {
                    assert!(err.to_string().contains(expected), "{err}")
                }
                _ => panic!("unexpected message"),
            }
        }
    }
}
