//! Changes the keys of this node's daemon and engines, at a reload or during a key rotation.

use super::{build_refusal_failure, call_node, coordinator};
use crate::arbiter::QuorumClient;
use crate::daemon::config::pending_changes::{
    CLUSTER_KEY, WITNESS_KEY, query_engine, reload_engine,
};
use crate::daemon::config::{config_monitor, session_renewal};
use crate::daemon::node::Node;
use crate::engine::is_daemon_managed;
use crate::engine::{RunningSettings, SettingsRequest, load_key_ring, request_settings};
use crate::net::SharedKeys;
use crate::witness::KeyResponse;
use cluster_api::SCHEMA;
use cluster_api::keys::{
    KeyFingerprints, KeyKind, KeyRequest, KeyRotation, KeyUpdate, NodeKeys, SecretKey, WitnessKeys,
    compute_ring_fingerprints,
};
use cluster_api::operation::OperationKind;
use cluster_config::Quorum;
use cluster_config::load::WITNESS_KEY_FILE;
use cluster_ops::key_rotation;
use fsrepl::engine::control::api::Confirmed;
use fsrepl::engine::control::list_running_engines;
use fsrepl_net::wire::{Key, KeyRing};
use fsrepl_types::report::{Failure, FailureKind};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

/// The time that an engine has to confirm the keys. It may be starting or exiting.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval at which the engines are queried meanwhile.
const CONFIRM_INTERVAL: Duration = Duration::from_millis(50);

/// The timeout of a request to the witness, which flushes two files.
const WITNESS_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs `understudy key rotate`.
pub fn rotate_key(
    node: &Arc<Node>,
    kind: KeyKind,
    is_dry_run: bool,
) -> Result<KeyRotation, Failure> {
    let rotation = coordinator::run_in_thread(
        node,
        OperationKind::KeyRotation,
        kind.operation(),
        key_rotation::RESYNC_TIMEOUT,
        |operation| {
            let rotation = key_rotation::rotate(operation, kind, is_dry_run)?;
            if kind == KeyKind::Cluster && !is_dry_run {
                renew_console_authority(node).map_err(|failure| {
                    let hint = "remove the cause, and run `understudy key rotate` again";
                    failure.wrap("cannot replace the key of the console's authority", hint)
                })?;
            }
            Ok(rotation)
        },
    )?;
    if let Some(fingerprint) = &rotation.fingerprint {
        tracing::info!(fingerprint, "rotated the {kind} key");
    }
    Ok(rotation)
}

/// Gives all nodes an authority whose key no removed node has. This is the last step of a rotation,
/// because the old cluster key would give access to the new key, and because it ends the warning.
fn renew_console_authority(node: &Node) -> Result<(), Failure> {
    if node.config.cluster.removed_nodes.is_empty() {
        return Ok(());
    }
    let update = node.console.renew_authority(&node.config.dir)?;
    let mut peers = node.peers.clients.keys();
    peers.try_for_each(|&peer| call_node::<Confirmed>(node, peer, &update).map(drop))
}

/// Returns the key file and the daemon's keys.
fn locate_keys(node: &Node, kind: KeyKind) -> Result<(&Path, &SharedKeys), Failure> {
    let cluster = &node.config.cluster;
    match (kind, &cluster.quorum, &node.quorum.client) {
        (KeyKind::Cluster, ..) => Ok((&cluster.key_file, &node.peers.keys)),
        (_, Some(Quorum::Witness { key_file, .. }), QuorumClient::Witness { keys, .. }) => {
            Ok((key_file, keys))
        }
        _ => Err(build_refusal_failure(
            kind.operation(),
            format!("{} does not use a witness", node.name()),
            "a witness key exists only if [quorum] in cluster.toml has `kind = \"witness\"`",
        )),
    }
}

/// Returns true if `engine` has these keys, or does not need any of this kind.
fn has_keys(engine: &RunningSettings, kind: KeyKind, keys: &KeyFingerprints) -> bool {
    match kind {
        KeyKind::Cluster => engine.cluster_key == *keys,
        KeyKind::Witness => engine.witness_key.as_ref().is_none_or(|used| used == keys),
    }
}

/// Rereads the cluster keys and the witness keys from the paths with which the daemon started.
/// Returns the pseudo-keys of the files that have changed.
///
/// # Errors
/// The cluster's key file is invalid, in which case nothing has changed. An engine that does not
/// respond is not an error, because the status reports its outdated keys.
pub fn reload_keys(node: &Node) -> Result<Vec<&'static str>, Failure> {
    let _key_files = node.running.key_files.lock();
    let cluster = &node.config.cluster;
    let mut changed = Vec::new();
    let mut replace = |name, keys: &SharedKeys, ring: KeyRing| {
        if ring != keys.key_ring() {
            keys.replace(ring);
            changed.push(name);
        }
    };
    replace(
        CLUSTER_KEY,
        &node.peers.keys,
        load_key_ring(&cluster.key_file)?,
    );
    if let (Some(Quorum::Witness { key_file, .. }), QuorumClient::Witness { keys, .. }) =
        (&cluster.quorum, &node.quorum.client)
    {
        // The status reports an invalid file. It may also be gone because the witness is being
        // removed from the configuration.
        match KeyRing::load(key_file) {
            Ok(ring) => replace(WITNESS_KEY, keys, ring),
            Err(err) => tracing::warn!(%err, "failed to reload the witness keys"),
        }
    }
    for module in node.modules.names() {
        update_engine(node, &module);
    }
    Ok(changed)
}

/// Makes the engine of `module` reread its key files, if it has other keys than the daemon.
fn update_engine(node: &Node, module: &str) {
    let Some(running) = query_engine(node, module) else {
        return;
    };
    let has_current_keys = running.cluster_key
        == compute_ring_fingerprints(&node.peers.keys.key_ring())
        && (running.witness_key.is_none()
            || running.witness_key == node.quorum.client.key_fingerprint());
    if has_current_keys {
        return;
    }
    match reload_engine(node, module) {
        // The status lists the replicated paths from the cached report.
        Ok(_) => drop(query_engine(node, module)),
        Err(err) => {
            tracing::warn!(module, %err, "failed to pass the keys to the replication engine");
        }
    }
}

/// Returns this node's keys of one kind.
///
/// # Errors
/// The files differ from what the processes use.
pub fn inspect_keys(node: &Node, kind: KeyKind) -> Result<NodeKeys, Failure> {
    let _key_files = node.running.key_files.lock();
    let running = &node.config.cluster;
    if !cluster_config::load_cluster(&node.config.dir).is_ok_and(|in_file| {
        in_file.nodes.len() == running.nodes.len()
            && in_file.key_file == running.key_file
            && (kind == KeyKind::Cluster || in_file.quorum == running.quorum)
    }) {
        return Err(build_refusal_failure(
            kind.operation(),
            format!(
                "cluster.toml on {} is invalid, or has other nodes, another key file or another \
                 witness than the daemon uses",
                node.name()
            ),
            "run `understudy config check` there, and restart the daemon",
        ));
    }
    if let Ok((witness_file, _)) = locate_keys(node, KeyKind::Witness)
        && witness_file
            .canonicalize()
            .is_ok_and(|path| running.key_file.canonicalize().ok() == Some(path))
    {
        return Err(build_refusal_failure(
            kind.operation(),
            format!(
                "{} uses the same file as cluster key and as witness key",
                node.name()
            ),
            "copy the file, name the copy in [quorum] of cluster.toml, and restart the daemon",
        ));
    }
    // Check this first, because the engines of settled mirrors have finished starting.
    let unsettled_module = session_renewal::find_unsettled_mirror(node);
    Ok(NodeKeys {
        unsettled_module,
        ..confirm_keys(node, kind)?
    })
}

/// Stores new keys durably, and then passes them to the daemon and the engines.
///
/// # Errors
/// The node does not have the expected keys, the file cannot be written, or an engine has not
/// confirmed the new keys. In the last case, the file and the daemon have them nevertheless.
pub fn update_keys(node: &Node, kind: KeyKind, update: &KeyUpdate) -> Result<NodeKeys, Failure> {
    let key_files = node.running.key_files.lock();
    let (path, keys) = locate_keys(node, kind)?;
    let Some(ring) = update.apply(&keys.key_ring()) else {
        return Err(build_refusal_failure(
            kind.operation(),
            format!("the keys of {} were changed in the meantime", node.name()),
            "make sure that no other rotation is running",
        ));
    };
    // Replace the target of a symbolic link, so that the old key does not remain there.
    path.canonicalize()
        .and_then(|target| {
            fsrepl::os::durable::replace_file(&target, ring.to_file_text().as_bytes())
        })
        .map_err(|err| {
            let reason = format!("cannot write {} on {}: {err}", path.display(), node.name());
            Failure::new(
                FailureKind::Failed,
                kind.operation(),
                reason,
                "repair the cause",
            )
        })?;
    keys.replace(ring);
    for module in node.modules.names() {
        update_engine(node, &module);
    }
    let confirmed = confirm_keys(node, kind);
    drop(key_files);
    node.running.reloads.fetch_add(1, SeqCst);
    config_monitor::refresh(node);
    confirmed
}

/// Stores the keys of a witness that is being invited. Keys that are in use are left unchanged,
/// because only a rotation can replace them safely.
pub fn store_witness_keys(node: &Node, keys: &[SecretKey]) -> Result<(), Failure> {
    let _key_files = node.running.key_files.lock();
    if locate_keys(node, KeyKind::Witness).is_ok() {
        return Ok(());
    }
    let path = node.config.dir.join(WITNESS_KEY_FILE);
    let operation = format!("cannot write {} on {}", path.display(), node.name());
    let keys: Option<Vec<Key>> = keys.iter().map(|key| Key::from_line(&key.0)).collect();
    let Some(ring) = keys.and_then(KeyRing::new) else {
        let hint = "use the same version of understudy on all nodes";
        return Err(build_refusal_failure(
            operation,
            "the keys are invalid",
            hint,
        ));
    };
    fsrepl::os::durable::replace_file(&path, ring.to_file_text().as_bytes())
        .map_err(|err| Failure::from_io(operation, &err, "make the directory writable"))
}

/// Returns the daemon's keys if the key file and every running engine have the same ones.
fn confirm_keys(node: &Node, kind: KeyKind) -> Result<NodeKeys, Failure> {
    let (path, keys) = locate_keys(node, kind)?;
    let (ring, name) = (keys.key_ring(), node.name());
    let refuse = |reason: String| {
        let hint = format!("check `understudy status`, and run `understudy reload` on {name}");
        Err(build_refusal_failure(kind.operation(), reason, &hint))
    };
    if load_key_ring(path)? != ring {
        return refuse(format!(
            "the key file of {name} differs from the keys in use"
        ));
    }
    let (keys, run) = (compute_ring_fingerprints(&ring), &node.config.paths.run);
    let has_keys = |engine| has_keys(&engine, kind, &keys);
    // An engine that was starting during the last update may have read the previous file.
    let confirms = |module: &str| {
        request_settings(run, module, SettingsRequest::Report {}).is_ok_and(has_keys)
            || reload_engine(node, module).is_ok_and(has_keys)
    };
    let deadline = Instant::now() + CONFIRM_TIMEOUT;
    while let Some(module) = list_running_engines(run)
        .into_iter()
        .find(|module| is_daemon_managed(run, module) && !confirms(module))
    {
        if Instant::now() >= deadline {
            return refuse(format!(
                "the engine of {module} on {name} has not confirmed the current keys"
            ));
        }
        std::thread::sleep(CONFIRM_INTERVAL);
    }
    Ok(NodeKeys {
        schema: SCHEMA,
        keys,
        unsettled_module: None,
        witness: match node.quorum.client {
            QuorumClient::Witness { address, .. } => Some(address),
            _ => None,
        },
    })
}

/// Sends a request about this cluster's keys to the witness.
pub fn call_witness(node: &Node, request: &KeyRequest) -> Result<WitnessKeys, Failure> {
    let operation = KeyKind::Witness.operation();
    let refuse = |reason: &str, hint: &str| build_refusal_failure(operation, reason, hint);
    let witness = node
        .quorum
        .witness_client()
        .ok_or_else(|| refuse("no witness is configured", "check [quorum] in cluster.toml"))?;
    match witness.send_key_request(request, WITNESS_TIMEOUT) {
        Ok(KeyResponse::Keys { accepted, added }) => Ok(WitnessKeys {
            accepted,
            added: added.map(SecretKey),
        }),
        Ok(KeyResponse::Conflict) => Err(refuse(
            "the keys of the witness were changed in the meantime",
            "make sure that no other rotation is running",
        )),
        Ok(KeyResponse::Throttled) => Err(refuse(
            "the witness has received too many requests about this cluster's keys",
            "wait ten minutes",
        )),
        Err(err) => Err(Failure::new(
            FailureKind::Unreachable,
            operation,
            format!("the request to the witness failed: {err}"),
            "check `understudy status` and the witness's log",
        )),
    }
}
