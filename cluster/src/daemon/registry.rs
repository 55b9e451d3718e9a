//! The modules of this node: loaded, started, told, ended.

use super::mailbox::{Mail, Snapshot};
use super::mirror::{self, Mirror};
use super::node::{Handle, Node};
use super::standalone;
use crate::config::{self, Boot, Module, ModuleKind};
use crate::engine::{Engine, Home};
use crate::failover::{Command, Readiness};
use crate::module::unit_guard::DropIns;
use crossbeam::channel::bounded;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use vip::manager::Event as AddressEvent;

/// Modules of which this node leads the engine, left by an earlier daemon: their addresses stay.
pub fn led_here(home: &Home) -> BTreeSet<String> {
    let living = fsrepl::node::control::list(&home.run);
    living
        .into_iter()
        .filter(|name| Engine::leads(home, name))
        .collect()
}

/// Digests of the modules' folders as they are now, or were this long ago: every change of state tells them, and a failover
/// of many modules has better things to do than to read all folders each time.
const DIGESTS_FRESH: Duration = Duration::from_secs(5);

/// Digests of the modules' folders.
pub fn digests(config: &Path) -> Arc<dyn Fn() -> BTreeMap<String, String> + Send + Sync> {
    let config = config.to_owned();
    let known: Mutex<Option<(Instant, BTreeMap<String, String>)>> = Mutex::default();
    Arc::new(move || {
        let mut known = known.lock();
        if let Some((at, digests)) = &*known
            && at.elapsed() < DIGESTS_FRESH
        {
            return digests.clone();
        }
        let names = config::load::module_names(&config).unwrap_or_default();
        let digest = |name: String| {
            let digest = config::load::folder_digest(&config.join("modules").join(&name)).ok()?;
            Some((name, digest))
        };
        let digests: BTreeMap<String, String> = names.into_iter().filter_map(digest).collect();
        *known = Some((Instant::now(), digests.clone()));
        digests
    })
}

/// Loads and starts all modules that run on this node; what cannot be used is said, and the others run.
pub fn start_all(node: &Arc<Node>) {
    let names = match config::load::module_names(&node.config) {
        Ok(names) => names,
        Err(problem) => return tracing::error!(%problem, "the modules cannot be listed"),
    };
    remove_drop_ins(node, |module| !names.iter().any(|name| name == module));
    let not_loaded =
        |name: &str, why: &str| tracing::error!(module = name, why, "the module is not loaded");
    let mut modules = Vec::new();
    for name in names {
        match config::load_module(&node.config, &name, &node.cluster) {
            Ok(module) => modules.push(module),
            Err(problems) => not_loaded(&name, &words(&problems)),
        }
    }
    if modules.iter().any(|module| module.kind == ModuleKind::Farm) {
        remove_stale_rules();
    }
    for module in modules {
        let name = module.name.clone();
        if let Err(why) = start(node, module) {
            not_loaded(&name, &why);
        }
    }
}

/// Rules that a killed daemon left would go on sharing traffic with servers that nobody watches.
fn remove_stale_rules() {
    match vip::farm::filter::remove_stale("nft", &[]) {
        Ok(removed) if removed.is_empty() => {}
        Ok(removed) => tracing::warn!(
            ?removed,
            "rules of a farm that a dead daemon left were removed"
        ),
        Err(why) => {
            tracing::warn!(%why, "whether a dead daemon left rules of a farm cannot be seen")
        }
    }
}

/// Removes the systemd drop-ins of modules that are no longer mirrors on this node.
fn remove_drop_ins(node: &Node, is_selected: impl Fn(&str) -> bool) {
    if let Some(drop_ins) = DropIns::of_node(&node.config, &node.home.state, &node.home.run)
        && let Err(err) = drop_ins.remove(is_selected)
    {
        tracing::warn!(%err, "failed to remove the systemd drop-ins of a removed module");
    }
}

/// Starts the thread of a module that was loaded, if it runs on this node.
pub fn start(node: &Arc<Node>, module: Module) -> Result<(), String> {
    if module.kind != ModuleKind::Mirror || !module.nodes.contains(&node.me) {
        remove_drop_ins(node, |name| name == module.name);
    }
    if !module.nodes.contains(&node.me) {
        return Ok(());
    }
    let module = Arc::new(module);
    let name = module.name.as_str();
    let (inputs, taken) = bounded(mirror::INPUTS);
    let kind = match module.kind {
        ModuleKind::Mirror => "mirror",
        ModuleKind::Farm => "farm",
        ModuleKind::Service => "service",
    };
    let stopped = Snapshot::plain(kind, "STOP", Readiness::NotReady, "stopped", "stopped");
    let desired = node.status_store.add(node.name(), name, stopped);
    let handle = Handle {
        module: module.clone(),
        inputs: inputs.clone(),
    };
    // Before its thread: what comes from the other nodes finds it.
    node.modules.write().insert(name.to_owned(), handle);
    let spawn = std::thread::Builder::new().name(format!("m-{name}"));
    match module.kind {
        ModuleKind::Mirror => {
            let mirror =
                Mirror::new(node, &module, inputs.clone()).map_err(|why| why.to_string())?;
            spawn
                .spawn(move || mirror.run(&taken))
                .map_err(|why| why.to_string())?;
        }
        ModuleKind::Farm | ModuleKind::Service => {
            let standalone = standalone::Standalone::new(node, &module, inputs.clone())
                .map_err(|why| why.to_string())?;
            spawn
                .spawn(move || standalone.run(&taken))
                .map_err(|why| why.to_string())?;
        }
    }
    if let Some(words) = node.replaced.words() {
        let _ = inputs.send(Mail::Replaced(words));
    }
    let _ = inputs.send(Mail::Checks(desired.checks));
    greet(node, name, &module);
    let (reply, _) = bounded(1);
    if !desired.fails_over(&module) {
        let _ = inputs.send(Mail::Command(Command::Failover(false), reply.clone()));
    }
    let starts = match module.boot {
        Boot::On => true,
        Boot::Off => false,
        Boot::Last => desired.started,
    };
    if starts {
        let _ = inputs.send(Mail::Command(Command::Start, reply));
    }
    Ok(())
}

/// What is known already of the other node.
fn greet(node: &Node, name: &str, module: &Module) {
    let Some(handle) = node.module(name) else {
        return;
    };
    let Some(peer) = handle.peer_of(node.me) else {
        return;
    };
    node.greet(peer, &handle.inputs);
    if let Some(facts) = node.status_store.other(peer).and_then(|other| {
        other
            .modules
            .get(&module.name)
            .and_then(|shown| shown.facts.clone())
    }) {
        let _ = handle.inputs.send(Mail::Peer(Box::new(facts)));
    }
}

/// A module's file has changed: what can be is taken in at once. What is to be said of each change.
pub fn refresh(node: &Arc<Node>, handle: &Handle, module: Module) -> Vec<String> {
    let changes = config::reload::changes(&handle.module, &module);
    let name = module.name.clone();
    if changes.is_empty() {
        if module.digest == handle.module.digest {
            return Vec::new();
        }
        // Else the other node, once its daemon starts anew, takes this one for running other files.
        let module = Arc::new(Module {
            digest: module.digest,
            ..(*handle.module).clone()
        });
        node.modules.write().insert(
            name,
            Handle {
                module: module.clone(),
                inputs: handle.inputs.clone(),
            },
        );
        let _ = handle.inputs.send(Mail::Files(module));
        return vec!["files changed, and no setting: a script is read when it is run next".into()];
    }
    // A thread begins anew with the new file where nothing runs that could notice.
    if node
        .status_store
        .own(&name)
        .is_some_and(|shown| shown.state == "STOP")
    {
        let _ = handle.inputs.send(Mail::End);
        return match start(node, module) {
            Ok(()) => changes.iter().map(ToString::to_string).collect(),
            Err(why) => vec![format!("cannot be loaded: {why}")],
        };
    }
    changes
        .into_iter()
        .map(|change| {
            format!("{}: not in effect yet; taken in when the module is stopped here and `understudy reload` is said again", change.key)
        })
        .collect()
}

/// A module's folder is gone.
pub fn retire(node: &Node, name: &str) -> String {
    let stopped = node
        .status_store
        .own(name)
        .is_none_or(|shown| shown.state == "STOP");
    if !stopped {
        return "removed, but it still runs here: stop it, then reload again".into();
    }
    if let Some(handle) = node.modules.write().remove(name) {
        let _ = handle.inputs.send(Mail::End);
    }
    node.status_store.remove(name);
    remove_drop_ins(node, |module| module == name);
    "removed".into()
}

/// All problems in one line.
pub fn words(problems: &[config::Problem]) -> String {
    problems
        .iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join("; ")
}

/// The threads end; what runs stays.
pub fn end_all(node: &Node) {
    for handle in node.modules.read().values() {
        let _ = handle.inputs.send(Mail::End);
    }
    // What is being written at this moment is finished.
    std::thread::sleep(Duration::from_millis(50));
}

/// Something happened to a virtual address.
pub fn address_event(node: &Node, event: &AddressEvent) {
    match event {
        AddressEvent::RivalSeen {
            module,
            ip,
            interface,
            mac,
            ..
        } => {
            node.status_store.note(
                module,
                &format!("{ip} is claimed by {mac} on {interface} as well"),
                "address_rival",
            );
        }
        AddressEvent::Lost(held) => {
            let why = held
                .lost
                .map_or_else(String::new, |reason| reason.to_string());
            node.status_store.note(
                &held.module,
                &format!("{} on {} is lost: {why}", held.ip, held.interface),
                "address_lost",
            );
            let Some(handle) = node.module(&held.module) else {
                return;
            };
            let fails = |address: &config::VirtualIp| {
                address.address == held.ip && address.on_loss == config::LostAddress::Failover
            };
            if handle.module.virtual_ips.iter().any(fails) {
                let _ = handle
                    .inputs
                    .send(Mail::AddressLost(format!("address {}", held.ip)));
            }
        }
        AddressEvent::Restored(held) => {
            node.status_store.note(
                &held.module,
                &format!("{} on {} was put back", held.ip, held.interface),
                "address_restored",
            );
        }
        AddressEvent::RestoreFailed { held, why } => {
            node.status_store.note(
                &held.module,
                &format!(
                    "{} cannot be put back on {}: {why}",
                    held.ip, held.interface
                ),
                "address_lost",
            );
        }
        AddressEvent::Released {
            held,
            reset: Some(Err(why)),
        } => {
            node.status_store.note(
                &held.module,
                &format!("connections to {} could not be reset: {why}", held.ip),
                "reset_failed",
            );
        }
        AddressEvent::Acquired(_) | AddressEvent::Released { .. } => {}
    }
}

/// Modules that depend on others are told whether those serve here.
pub fn look_at_dependencies(node: &Node) {
    let handles: Vec<Handle> = node
        .modules
        .read()
        .values()
        .filter(|handle| !handle.module.depends_on.is_empty())
        .cloned()
        .collect();
    for handle in handles {
        let serves = |name: &&String| {
            node.status_store
                .own(name)
                .is_some_and(|shown| shown.serves)
        };
        let missing = handle
            .module
            .depends_on
            .iter()
            .find(|name| !serves(name))
            .cloned();
        let _ = handle.inputs.send(Mail::Depends(missing));
    }
}
