//! Reopens the replication sessions that were opened with an earlier key, timeout or address.
//!
//! To both nodes, this is a loss of the secondary followed by a resync. The daemon chooses the
//! moment, because only it receives heartbeats. A secondary that loses its session while it misses
//! the primary's heartbeats requests promotion.

use crate::daemon::node::{ModuleHandle, Node};
use crate::engine::{OutdatedSetting, SettingsRequest, has_settings_socket, request_settings};
use cluster_api::health::{Condition, ConditionCode};
use cluster_core::NodeId;
use cluster_core::failover::{Readiness, State};
use cluster_core::heartbeat::{LinkState, Presence};
use fsrepl::engine::control::api::{Request, Status};
use fsrepl::engine::control::call_engine;
use fsrepl_types::report::State as EngineState;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The minimum interval between checks while a session is outdated.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The interval at which the idle thread checks whether the daemon is exiting.
const IDLE_INTERVAL: Duration = Duration::from_secs(3600);
/// The timeout of a request to an engine.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause after each reopened session, so that many modules do not flush their disks at once.
const PAUSE_BETWEEN_MODULES: Duration = Duration::from_millis(100);
/// The time after which the status reports an outdated session.
const WARNING_DELAY: Duration = Duration::from_secs(10);

/// Starts the thread. It is idle until [`schedule_check`] is called.
pub fn spawn_thread(node: &Arc<Node>) -> std::io::Result<()> {
    let (is_due, weak_node) = (
        node.running.is_session_check_due.clone(),
        Arc::downgrade(node),
    );
    // The peer needs a heartbeat of its own to learn that this node is reachable.
    let interval = MIN_POLL_INTERVAL.max(node.config.cluster.profile.heartbeat_interval * 2);
    let run = move || {
        let mut ready = Vec::new();
        while let Some(node) = weak_node.upgrade() {
            is_due.clear();
            let must_repeat = renew_sessions(&node, &mut ready);
            drop(node);
            if must_repeat {
                std::thread::sleep(interval);
            } else {
                is_due.wait(IDLE_INTERVAL);
            }
        }
    };
    let thread = std::thread::Builder::new().name("session-renewal".into());
    thread.spawn(run).map(drop)
}

/// Requests a check of all sessions. Call it after an engine was sent new settings.
pub fn schedule_check(node: &Node) {
    node.running.is_session_check_due.set();
}

/// Reopens each outdated session whose pair is ready for it now and was at the previous call.
/// `ready` carries the names of those modules from call to call. Returns true if any session is
/// outdated or unknown.
fn renew_sessions(node: &Node, ready: &mut Vec<String>) -> bool {
    let (run, previously_ready) = (&node.config.paths.run, std::mem::take(ready));
    let previously_outdated = node.running.outdated_sessions.lock().clone();
    let (mut outdated, mut is_any_unknown) = (BTreeMap::new(), false);
    for handle in node.modules.list() {
        let (module, Some(peer)) = (&handle.module.name, handle.peer_of(node.config.local_id))
        else {
            continue;
        };
        let Ok(settings) = request_settings(run, module, SettingsRequest::Report {}) else {
            // A busy engine may respond later.
            is_any_unknown |= has_settings_socket(run, module) && is_primary(node, module);
            continue;
        };
        let Some(setting) = settings.outdated_session else {
            continue;
        };
        let since = previously_outdated.get(module).copied();
        outdated.insert(module.clone(), since.unwrap_or_else(Instant::now));
        if !is_pair_ready(node, module, peer, setting) {
            continue;
        }
        if !previously_ready.contains(module) {
            ready.push(module.clone());
            continue;
        }
        tracing::info!(
            module,
            "reopening the replication connection with the current settings"
        );
        let request = Request::Resync { full: false };
        if let Err(err) = call_engine::<serde_json::Value>(run, module, &request, ENGINE_TIMEOUT) {
            tracing::warn!(module, %err, "failed to reopen the replication connection; will retry");
        }
        std::thread::sleep(PAUSE_BETWEEN_MODULES);
    }
    let must_repeat = is_any_unknown || !outdated.is_empty();
    *node.running.outdated_sessions.lock() = outdated;
    must_repeat
}

fn read_local_state(node: &Node, module: &str) -> Option<State> {
    node.status_store.local_module_status(module)?.state.known()
}

fn is_primary(node: &Node, module: &str) -> bool {
    matches!(
        read_local_state(node, module),
        Some(State::Prim | State::Alone)
    )
}

/// Returns true if the pair is in sync, and the peer can consent to the loss of the session.
fn is_pair_ready(node: &Node, module: &str, peer: NodeId, setting: OutdatedSetting) -> bool {
    let (Some(heartbeats), Some(remote)) = (
        node.peers.heartbeats.get(),
        node.status_store.remote_status(peer),
    ) else {
        return false;
    };
    // A timeout that only the primary has raised could expire after the secondary's `promote`.
    let has_same_settings =
        setting == OutdatedSetting::Key || remote.config_digest == node.config.digest.get();
    let local = node.status_store.local_module_status(module);
    has_same_settings
        && local.is_some_and(|local| {
            local.state == State::Prim && local.readiness != Readiness::Transient
        })
        && remote
            .modules
            .get(module)
            .is_some_and(|entry| entry.snapshot.state == State::Second)
        && heartbeats.node_reachability(peer) == Presence::Reachable
        && heartbeats
            .link_states_to(peer)
            .iter()
            .any(|link| link.state == LinkState::Up)
}

/// Returns the name of a mirror of this node that is neither stopped nor in sync over a session
/// with the current settings, if there is one. Queries the engines.
pub fn find_unsettled_mirror(node: &Node) -> Option<String> {
    let is_settled = |module: &str| match read_local_state(node, module) {
        Some(State::Second | State::Stop) => true,
        Some(State::Prim) => has_current_session(node, module),
        _ => false,
    };
    let is_mirror = |handle: &ModuleHandle| handle.peer_of(node.config.local_id).is_some();
    node.modules
        .list()
        .into_iter()
        .filter(is_mirror)
        .map(|handle| handle.module.name.clone())
        .find(|module| !is_settled(module))
}

/// Returns true if the primary engine of `module` is in sync over a session with the current
/// settings.
pub fn has_current_session(node: &Node, module: &str) -> bool {
    let run = &node.config.paths.run;
    // The daemon's state may still describe the previous session. The engine's does not, if it is
    // queried after the settings.
    request_settings(run, module, SettingsRequest::Report {})
        .is_ok_and(|settings| settings.outdated_session.is_none())
        && call_engine::<Status>(run, module, &Request::Status {}, ENGINE_TIMEOUT)
            .is_ok_and(|status| status.state == EngineState::Prim)
}

/// Returns a status warning for each session that has been outdated for some time.
pub fn list_conditions(node: &Node) -> Vec<Condition> {
    node.running
        .outdated_sessions
        .lock()
        .iter()
        .filter(|(_, since)| since.elapsed() >= WARNING_DELAY)
        .map(|(module, _)| {
            let text = format!(
                "The replication connection of {module} still uses an earlier key, \
                 address or timeout."
            );
            let step = "It is reopened when the module is in sync and the daemons of both nodes \
                        run the same cluster.toml.";
            Condition::new(ConditionCode::ConfigNotApplied, module, node.name(), text)
                .with_next_step(step)
        })
        .collect()
}
