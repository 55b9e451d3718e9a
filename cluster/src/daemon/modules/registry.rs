//! Loads, starts, reloads and stops the modules of this node.

use super::mirror::{self, Mirror};
use super::{boot_setting, file_watch, standalone};
use crate::daemon::auxiliary::Feature;
use crate::daemon::mailbox::{ModuleMessage, ModuleSnapshot};
use crate::daemon::monitors::history_file::HistoryFile;
use crate::daemon::monitors::sampler;
use crate::daemon::node::{LocalConfig, ModuleHandle, Modules, Node};
use crate::engine::{Engine, EnginePaths};
use crate::module::unit_guard::{DropIns, describe_detached_instance};
use crate::module::{hostname, shipped_scripts};
use cluster_config::changes::{KeyChange, list_module_changes};
use cluster_config::{Module, ModuleKind};
use cluster_core::failover::{Command, Readiness, ReasonCode, State};
use crossbeam::channel::bounded;
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};
use vip::manager::Event as AddressEvent;

/// The time for which a reload waits until the farms that this node leaves have stopped. It is
/// shorter than the timeout of a request from another node.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns the modules whose engine, started by an earlier daemon, is running as primary. Their
/// virtual IPs must not be removed when this daemon starts.
pub fn find_local_primary_modules(home: &EnginePaths) -> BTreeSet<String> {
    let running = fsrepl::engine::control::list_running_engines(&home.run);
    running
        .into_iter()
        .filter(|name| Engine::is_running_as_primary(home, name))
        .collect()
}

/// Loads and starts all modules of this node. A module that fails to load is logged and skipped.
pub fn start_all_modules(node: &Arc<Node>) {
    let names = match cluster_config::load::list_module_names(&node.config.dir) {
        Ok(names) => names,
        Err(problem) => {
            node.faults
                .report_invalid_config(Feature::Modules, "the list of modules");
            return tracing::error!(%problem, "failed to list the modules");
        }
    };
    remove_systemd_drop_ins(&node.config, |module| {
        !names.iter().any(|name| name == module)
    });
    let not_loaded = |name: &str, reason: &str| {
        tracing::error!(module = name, reason, "failed to load the module");
        node.faults
            .report_invalid_config(Feature::Modules, &format!("module {name}"));
    };
    let mut modules = Vec::new();
    for name in names {
        match cluster_config::load_module(&node.config.dir, &name, &node.config.cluster) {
            Ok(module) => modules.push(module),
            Err(problems) => not_loaded(&name, &format_config_problems(&problems)),
        }
    }
    let adoptable = standalone::leftover_farms::remove_unconfigured_farms(node, &modules);
    if modules.iter().any(|module| module.kind == ModuleKind::Farm) {
        remove_stale_farm_rules(&adoptable);
    }
    for module in modules {
        let name = module.name.clone();
        if let Err(err) = start_module(node, module) {
            not_loaded(&name, &err.to_string());
        }
    }
}

/// Removes farm rules left by a previous daemon, except those of the `adoptable` modules. They
/// would keep sharing traffic with servers that are no longer monitored.
fn remove_stale_farm_rules(adoptable: &[String]) {
    let keep: Vec<&str> = adoptable.iter().map(String::as_str).collect();
    match vip::farm::filter::remove_stale_tables("nft", &keep) {
        Ok(removed) if removed.is_empty() => {}
        Ok(removed) => tracing::warn!(
            nftables_tables = removed.join(", "),
            "removed load-balancing rules left by a previous daemon"
        ),
        Err(err) => {
            tracing::warn!(
                %err,
                "failed to check for load-balancing rules left by a previous daemon"
            )
        }
    }
}

/// Removes the systemd drop-ins of modules that are no longer mirrors on this node.
fn remove_systemd_drop_ins(config: &LocalConfig, is_selected: impl Fn(&str) -> bool) {
    let paths = &config.paths;
    let Some(drop_ins) =
        DropIns::for_system_wide_installation(&config.dir, &paths.state, &paths.run)
    else {
        return;
    };

    let removed = drop_ins
        .detach_outdated_instances(&paths.state, &is_selected)
        .and_then(|detached| {
            for unit in detached {
                tracing::info!("{}", describe_detached_instance(&unit));
            }
            drop_ins.remove(&is_selected)
        })
        .and_then(|()| hostname::units::remove(drop_ins.systemd(), &is_selected));
    if let Err(err) = removed {
        tracing::warn!(%err, "failed to remove the systemd drop-ins of a removed module");
    }
}

/// Starts the thread of a loaded module, if the module runs on this node.
pub fn start_module(node: &Arc<Node>, mut module: Module) -> io::Result<()> {
    module.resolve_volume_directories(&node.config.paths.state);
    if module.kind != ModuleKind::Mirror || !module.nodes.contains(&node.config.local_id) {
        remove_systemd_drop_ins(&node.config, |name| name == module.name);
    }
    if !module.nodes.contains(&node.config.local_id) {
        return Ok(());
    }
    let module = Arc::new(module);
    let name = module.name.as_str();
    // The scripts of the previous version may still work, and a missing one is reported when
    // it is run.
    if let Some(template) = module.template
        && let Err(err) = shipped_scripts::install(&node.config.paths.run, template)
    {
        tracing::warn!(module = name, %err, "failed to write the scripts of the module's template");
    }
    let (inputs, receiver) = bounded(mirror::MAILBOX_CAPACITY);
    let stopped = ModuleSnapshot::without_replica(
        module.kind,
        State::Stop,
        Readiness::NotReady,
        "stopped",
        ReasonCode::Stopped,
    );
    let desired = node.status_store.add_module(name, stopped);
    let handle = ModuleHandle {
        module: module.clone(),
        inputs: inputs.clone(),
        status_query_lock: Arc::default(),
        measurements: Arc::default(),
    };
    if module.kind == ModuleKind::Mirror
        && let Err(err) = sampler::spawn(node, &handle)
    {
        tracing::warn!(
            module = name,
            %err,
            "failed to start the thread that measures the history and the free space"
        );
    }
    // Register the module before its thread starts, so that messages from other nodes find it.
    node.modules.insert(handle);
    let thread = std::thread::Builder::new().name(format!("m-{name}"));
    let spawned = match module.kind {
        ModuleKind::Mirror => {
            node.changes.arbiter.register(name);
            Mirror::new(node, &module, inputs.clone())
                .and_then(|mirror| thread.spawn(move || mirror.run(&receiver)))
        }
        ModuleKind::Farm | ModuleKind::Service => {
            standalone::Standalone::new(node, &module, inputs.clone())
                .and_then(|standalone| thread.spawn(move || standalone.run(&receiver)))
        }
    };
    if let Err(err) = spawned {
        // Commands would wait for the first report of a module that has no thread.
        node.modules.remove(name);
        node.status_store.remove_module(name);
        return Err(err);
    }
    if let Some(message) = node.peers.replaced.message() {
        let _ = inputs.send(ModuleMessage::Replaced(message));
    }
    let _ = inputs.send(ModuleMessage::Checks(desired.checks));
    send_peer_state(node, name, &module);
    let (reply, _) = bounded(1);
    if !desired.is_automatic_failover_enabled(&module) {
        let _ = inputs.send(ModuleMessage::Command(
            Command::Failover(false),
            reply.clone(),
        ));
    }
    boot_setting::apply_once_per_boot(node, &module);
    if node.status_store.desired_state(name).started && !node.operations.keeps_stopped(name) {
        let _ = inputs.send(ModuleMessage::Command(Command::Start, reply));
    }
    Ok(())
}

/// Sends the known state of the peer to a module that has just started.
fn send_peer_state(node: &Node, name: &str, module: &Module) {
    let Some(handle) = node.modules.get(name) else {
        return;
    };
    let Some(peer) = handle.peer_of(node.config.local_id) else {
        return;
    };
    node.modules
        .send_peer_state_to_new_module(peer, &handle.inputs);
    if let Some(advertised) = node.status_store.remote_status(peer).and_then(|other| {
        other
            .modules
            .get(&module.name)
            .and_then(|status| status.facts.clone())
    }) {
        let _ = handle
            .inputs
            .send(ModuleMessage::Peer(Box::new(advertised)));
    }
}

/// Applies a changed module configuration as far as possible. Returns one message for each change
/// that was applied.
pub fn reload_module(node: &Arc<Node>, handle: &ModuleHandle, mut module: Module) -> Vec<String> {
    module.resolve_volume_directories(&node.config.paths.state);
    let (current, mut messages) =
        cluster_config::reload::adopt_volume_creation_keys(&handle.module, &module);
    let changes = list_module_changes(&current, &module);
    let name = module.name.clone();
    if changes.is_empty() {
        if module.digest == handle.module.digest {
            return Vec::new();
        }
        // Update the digest of the module's files. Otherwise the peer would conclude, after its
        // daemon restarts, that this node runs different files.
        let module = Arc::new(Module {
            digest: module.digest,
            mistakes: module.mistakes,
            ..current
        });
        node.modules.insert(ModuleHandle {
            module: module.clone(),
            ..handle.clone()
        });
        let _ = handle
            .inputs
            .send(ModuleMessage::ConfigFilesChanged(module));
        if messages.is_empty() {
            messages.push(
                "the module's files have changed, but its settings are the same; edited scripts \
                 take effect the next time they run"
                    .into(),
            );
        }
        return messages;
    }
    // A stopped module can safely restart its thread with the new configuration.
    if node
        .status_store
        .local_module_status(&name)
        .is_some_and(|status| status.state == State::Stop)
    {
        if current.replicate != module.replicate {
            mirror::discard_scratch_layers(&node.config, &current);
        }
        let _ = handle.inputs.send(match handle.module.kind {
            ModuleKind::Mirror => ModuleMessage::Superseded(Arc::new(module.clone())),
            ModuleKind::Farm | ModuleKind::Service => ModuleMessage::Shutdown,
        });
        return match start_module(node, module) {
            Ok(()) => changes
                .iter()
                .map(|change| format!("{change}, takes effect when the module starts on this node"))
                .collect(),
            Err(err) => vec![format!("failed to load the new configuration: {err}")],
        };
    }
    let Some(applied) = cluster_config::reload::apply_live_farm_changes(&handle.module, &module)
    else {
        return Vec::new();
    };
    let loaded = list_module_changes(&handle.module, &applied);
    let applied = Arc::new(applied);
    let updated = ModuleHandle {
        module: applied.clone(),
        ..handle.clone()
    };
    node.modules.insert(updated);
    let _ = handle
        .inputs
        .send(ModuleMessage::ConfigFilesChanged(applied));
    let describe = |change: KeyChange| {
        format!(
            "{}: loaded; the farm's distribution changes when all running servers have loaded the \
             same settings",
            change.key
        )
    };
    loaded.into_iter().map(describe).collect()
}

/// Stops the running farms among `names`, which no longer list this node, as `understudy stop`
/// would. Waits a limited time until they have handed over their shares and stopped.
pub fn leave_farms(node: &Node, names: &[String]) {
    let deadline = Instant::now() + LEAVE_TIMEOUT;
    let farms = names.iter().filter_map(|name| node.modules.get(name));
    let stop = |handle: ModuleHandle| {
        let (reply, response) = bounded(1);
        let _ = handle
            .inputs
            .send(ModuleMessage::Command(Command::Stop, reply));
        (handle, response)
    };
    let stopping: Vec<_> = farms
        .filter(|handle| handle.module.kind == ModuleKind::Farm)
        .map(stop)
        .collect();
    for (handle, response) in stopping {
        // Until the response, the status may precede a start that is still in the mailbox.
        let _ = response.recv_deadline(deadline);
        while !is_stopped(node, &handle.module.name) && Instant::now() < deadline {
            node.status_store
                .wait_for_change(Duration::from_millis(200));
        }
    }
}

/// Returns true if the module `name` is stopped on this node, or has no status.
pub fn is_stopped(node: &Node, name: &str) -> bool {
    node.status_store
        .local_module_status(name)
        .is_none_or(|status| status.state == State::Stop)
}

/// Removes a module whose directory no longer exists, if it is stopped. Returns a message for the
/// operator.
pub fn remove_module(node: &Node, name: &str) -> String {
    if !is_stopped(node, name) {
        return "removed from the configuration, but still running on this node; stop it, then \
             reload again"
            .into();
    }
    if let Some(handle) = node.modules.remove(name) {
        let _ = handle.inputs.send(ModuleMessage::Shutdown);
        mirror::discard_scratch_layers(&node.config, &handle.module);
    }
    node.modules.farms.lock().remove(name);
    // A later module of the same name must neither start by itself nor inherit a switch.
    node.status_store.update_desired_state(name, |desired| {
        (desired.started, desired.maintenance) = (false, false);
        desired.restore = cluster_api::backup::RestoreState::None;
        (desired.failover, desired.failover_explicit, desired.checks) = (true, false, true);
        desired.takeover_record = Default::default();
        desired.settings = cluster_api::settings::Settings::default();
    });
    node.status_store.remove_module(name);
    boot_setting::remove_marker(node, name);
    file_watch::remove_records(node, name);
    if let Err(err) = crate::module::jobs::record(&node.config.paths.state, name, &[]) {
        tracing::warn!(module = name, %err, "failed to remove the record of its jobs");
    }
    HistoryFile::new(&node.config.paths.run, name).remove();
    remove_systemd_drop_ins(&node.config, |module| module == name);
    "removed".into()
}

/// Joins all problems into one line, without the secrets that they may quote.
pub fn format_config_problems(problems: &[cluster_config::Problem]) -> String {
    let lines: Vec<String> = problems.iter().map(ToString::to_string).collect();
    crate::redaction::mask(&lines.join("; "))
}

/// Stops the module threads. Applications and engines keep running.
pub fn stop_module_threads(modules: &Modules) {
    modules.send_to_all(|| ModuleMessage::Shutdown);
    // Allow writes in progress to finish.
    std::thread::sleep(Duration::from_millis(50));
}

/// Logs an event of a virtual IP and notifies its module if the loss of the address requires a
/// failover.
pub fn handle_virtual_ip_event(node: &Node, event: &AddressEvent) {
    match event {
        AddressEvent::ConflictDetected {
            module,
            ip,
            interface,
            mac,
            ..
        } => {
            node.status_store.log_notice(
                module,
                &format!(
                    "address conflict: virtual address {ip} is also used by the host with \
                     MAC address {mac} on {interface}"
                ),
                ReasonCode::AddressConflict,
            );
            // A suspended primary withdraws the address. It also polls, so a full queue only
            // delays that.
            if let Some(handle) = node.modules.get(module) {
                let _ = handle.inputs.try_send(ModuleMessage::AddressAppeared);
            }
        }
        AddressEvent::Lost(held) => {
            let cause = held
                .lost
                .map_or_else(String::new, |reason| reason.to_string());
            node.status_store.log_notice(
                &held.module,
                &format!(
                    "virtual address {} on {} was lost: {cause}",
                    held.ip, held.interface
                ),
                ReasonCode::AddressLost,
            );
            let Some(handle) = node.modules.get(&held.module) else {
                return;
            };
            let fails = |address: &cluster_config::VirtualIp| {
                address.address == held.ip
                    && address.on_loss == cluster_config::AddressLossPolicy::Failover
            };
            if handle.module.virtual_ips.iter().any(fails) {
                let _ = handle
                    .inputs
                    .send(ModuleMessage::AddressLost(format!("address {}", held.ip)));
            }
        }
        AddressEvent::Restored(held) => {
            node.status_store.log_notice(
                &held.module,
                &format!(
                    "virtual address {} on {} was restored",
                    held.ip, held.interface
                ),
                ReasonCode::AddressRestored,
            );
        }
        AddressEvent::RestoreFailed { held, err } => {
            node.status_store.log_notice(
                &held.module,
                &format!(
                    "failed to restore virtual address {} on {}: {err}",
                    held.ip, held.interface
                ),
                ReasonCode::AddressLost,
            );
        }
        AddressEvent::Released {
            held,
            reset: Some(Err(cause)),
        } => {
            node.status_store.log_notice(
                &held.module,
                &format!(
                    "failed to reset the TCP connections to the removed virtual address {}, \
                     so their clients may have to wait for a timeout: {cause}",
                    held.ip
                ),
                ReasonCode::ResetFailed,
            );
        }
        AddressEvent::Acquired(_) | AddressEvent::Released { .. } => {}
    }
}

/// Wakes the mirror modules that have `ip` as a virtual IP. Does not block.
pub fn notify_modules_of_new_address(node: &Node, ip: std::net::IpAddr) {
    // A module whose mailbox is full finds the address at its next tick.
    for handle in node.modules.list() {
        let module = &handle.module;
        if module.kind == ModuleKind::Mirror
            && module.virtual_ips.iter().any(|other| other.address == ip)
        {
            let _ = handle.inputs.try_send(ModuleMessage::AddressAppeared);
        }
    }
}

/// Informs each module whether the modules that it depends on are serving on this node.
pub fn notify_modules_of_dependency_state(node: &Node) {
    let handles: Vec<ModuleHandle> = node
        .modules
        .list()
        .into_iter()
        .filter(|handle| !handle.module.depends_on.is_empty())
        .collect();
    for handle in handles {
        // A dependency that a restarted daemon is still adopting must not count as stopped.
        if handle
            .module
            .depends_on
            .iter()
            .any(|name| node.status_store.is_status_pending(name))
        {
            continue;
        }
        let missing = super::parts::find_missing_dependency(node, &handle.module);
        let _ = handle
            .inputs
            .send(ModuleMessage::MissingDependency(missing));
    }
}
