//! The daemon, one per node. It decides which node is primary, starts engines and applications, and
//! communicates with the other nodes. Engines and applications keep running when it exits, and the
//! next daemon reattaches to them.
//!
//! This file contains startup and shutdown. The submodules are:
//!
//! - `requests`, `http` and `console`: commands, and requests from other nodes and web clients
//! - `reconciler`: supervises operations, and completes the changes that a node has missed
//! - `modules`: one thread for each module, which receives messages through its `mailbox`
//! - `config`: differences between the files and what is running
//! - `monitors`: measurements and warnings, which `health_monitor` turns into notifications
//! - `peers`: messages to other nodes and to the quorum
//! - `node` and `status_store`: the shared state
//! - `auxiliary`: warnings about features that have failed without affecting failover

pub mod auxiliary;
mod config;
pub mod console;
mod health_monitor;
pub mod http;
mod mailbox;
mod modules;
mod monitors;
mod node;
mod peers;
mod reconciler;
mod requests;
pub mod status_store;

pub use mailbox::{ModuleSnapshot, PeerStatus};
pub use requests::operator::backup::AttemptRecord;

use crate::arbiter::{QuorumClient, QuorumHandle};
use crate::engine::EnginePaths;
use crate::module::output::OutputLine;
use crate::module::process::{RUNNING_COMMANDS, reap_inherited_children};
use crate::net::heartbeats::{self, HeartbeatService, Origin};
use crate::net::{Client, NodeIdentity, Serials, Server, SharedKeys};
use crate::notify::Notifier;
use crate::shared_value::SharedValue;
use auxiliary::{AuxiliaryFaults, Feature};
use cluster_config::load::load_cluster_for_startup;
use cluster_config::{Cluster, Problem};
use cluster_core::NodeId;
use console::{ConsoleHooks, ConsoleService};
use crossbeam::channel::bounded;
use fsrepl::engine::control::ControlServer;
use fsrepl_types::report::{Failure, FailureKind};
use node::{ConfigChangeState, LocalConfig, Modules, Node, Peers, QuorumAccess, RunningConfig};
use peers::outbox::{NodeInfo, Outboxes};
use peers::quorum_poller::QuorumPoller;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use status_store::StatusStore;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Instant;
use vip::manager::Manager;

/// The startup options of the daemon.
#[derive(Clone, Debug)]
pub struct Options {
    /// The directory that contains `cluster.toml` and the modules.
    pub config: PathBuf,
    /// The state directory, which survives reboots.
    pub state: PathBuf,
    /// The run directory, which does not survive reboots.
    pub run: PathBuf,
    /// The name of this node. If `None`, it is determined from the local addresses.
    pub node: Option<String>,
    /// The executable from which engines are started.
    pub program: PathBuf,
    pub version: String,
}

/// The name of the daemon's control socket. It is in a separate directory, so that it cannot
/// collide with the socket of a module of the same name.
pub const SOCKET: &str = "daemon";
/// The capacity of the queue of heartbeat events.
const EVENT_QUEUE_LEN: usize = 4096;

/// Returns the directory that contains the daemon's control socket.
pub fn socket_directory(run: &Path) -> PathBuf {
    run.join("node")
}

const CANNOT_START: &str = "cannot start the daemon";

fn build_operation_failure(operation: &str, cause: impl std::fmt::Display, hint: &str) -> Failure {
    Failure::new(FailureKind::Failed, operation, cause.to_string(), hint)
}

fn build_startup_failure(cause: impl std::fmt::Display) -> Failure {
    build_operation_failure(CANNOT_START, cause, "")
}

/// Like [`build_startup_failure`], for a socket that cannot be bound.
fn build_listen_failure(err: std::io::Error) -> Failure {
    let hint = match err.kind() {
        std::io::ErrorKind::AddrInUse => {
            "stop the process that uses the port, or change the port in cluster.toml"
        }
        _ => "",
    };
    build_operation_failure(CANNOT_START, err, hint)
}

/// Runs the daemon until it receives a signal, and returns what the process must do next. `ready`
/// is called once commands are accepted. `console` is started just before that.
///
/// # Errors
/// The configuration or keys are unusable, a directory or a port for other nodes is unavailable, or
/// another daemon is running. The faults of [`auxiliary`] features are not errors.
pub fn run(
    options: &Options,
    console: Arc<dyn ConsoleService>,
    ready: impl FnOnce(),
) -> Result<AfterExit, Failure> {
    // The watchdog stays armed when the daemon re-executes itself, and starting can take long.
    crate::watchdog::start_notifier().map_err(build_startup_failure)?;
    if let Err(err) = reap_inherited_children() {
        tracing::warn!(%err, "failed to start the thread that reaps earlier child processes");
    }
    let faults = AuxiliaryFaults::default();
    let cluster = load_config(&options.config, &faults)?;
    let local_id = find_local_node(&cluster, options.node.as_deref())?;
    require_local_address(&cluster, local_id)?;
    // Override the caller's umask, so that files created by root are not writable by others and
    // applications get the same umask as under systemd.
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
    for directory in [
        &options.state,
        &options.run,
        &socket_directory(&options.run),
    ] {
        std::fs::create_dir_all(directory).map_err(|err| {
            let operation = format!("cannot create {}", directory.display());
            Failure::from_io(
                operation,
                &err,
                "run the daemon as root, or specify other directories with --state and --run",
            )
            .wrap(CANNOT_START, "")
        })?;
    }
    let stop = SignalHandler::install().map_err(build_startup_failure)?;
    let keys: SharedKeys = crate::engine::load_key_ring(&cluster.key_file)?.into();
    let node = build_node(
        options,
        cluster,
        local_id,
        keys.clone(),
        console.clone(),
        faults,
    )?;
    // Bind the control socket first, so that a second daemon fails before it changes anything.
    let (handler_node, gate) = (node.clone(), requests::admission::Admission::default());
    let control = ControlServer::start_with_limit(
        &socket_directory(&options.run),
        SOCKET,
        requests::admission::MAX_CLIENTS,
        move |request| gate.dispatch_request(&handler_node, request),
    )?;
    let server = start_rpc_server(&node)?;
    let (sender, heartbeat_events) = bounded(EVENT_QUEUE_LEN);
    let origin = Origin {
        me: local_id,
        epoch: heartbeats::allocate_daemon_run_epoch(&options.state).map_err(|err| {
            let hint = "check the disk and the permissions of the state directory, then start the \
                        daemon again";
            build_operation_failure(CANNOT_START, err, hint)
        })?,
        boot: heartbeats::read_boot_id().map_err(build_startup_failure)?,
    };
    let heartbeat_service = HeartbeatService::start(
        &node.config.cluster,
        origin,
        (keys, node.peers.serials.clone()),
        sender,
    )
    .map_err(build_listen_failure)?;
    heartbeat_service.load_removal_notices(&node.config.cluster, &options.state);
    let _ = node.peers.heartbeats.set(heartbeat_service);
    monitors::packet_loss::withdraw_rankings(&node.config);
    modules::registry::start_all_modules(&node);
    node.modules.mark_loaded();
    let network_monitor =
        monitors::client_network::spawn_monitor(&node).map_err(build_startup_failure)?;
    requests::rpc::spawn_event_dispatcher(&node, heartbeat_events)
        .map_err(build_startup_failure)?;
    monitors::hosts::install(&node, requests::operator::align::query_host);
    if let Err(err) = monitors::audit::spawn_monitor(&node) {
        tracing::warn!(%err, "failed to start the thread that checks the modes of scripts");
    }
    monitors::arbiter::spawn_monitors(&node).map_err(build_startup_failure)?;
    reconciler::spawn(&node).map_err(build_startup_failure)?;
    config::session_renewal::spawn_thread(&node).map_err(build_startup_failure)?;
    let report_start_failure = |feature, err| {
        let cause = format!("cannot start a thread ({err}); restart the daemon");
        node.faults.report(feature, "", cause);
    };
    if let Err(err) = config::config_monitor::spawn_monitor(&node) {
        report_start_failure(Feature::ConfigMonitor, err);
    }
    if let Err(err) = node.notify.configure_channels(&node.config.cluster.notify) {
        report_start_failure(Feature::Notifications, err);
    }
    // Without a channel, this thread forgets the open incidents.
    health_monitor::spawn(&node).map_err(build_startup_failure)?;
    requests::operator::backup::spawn_scheduler(&node).map_err(build_startup_failure)?;
    let http = http::start_http_server(&node, console.as_ref())
        .map_err(|err| report_start_failure(Feature::Http, err));
    tracing::info!(
        node = node.name(),
        cluster = node.config.cluster.name,
        version = options.version,
        "daemon started"
    );
    ready();
    let after_exit = stop.wait_for_signal();
    tracing::info!("daemon stopping; engines and applications keep running");
    drop((control, server, http, network_monitor));
    modules::registry::stop_module_threads(&node.modules);
    node.backups.cancel_all();
    RUNNING_COMMANDS.terminate_all();
    node.timeline.save();
    node.status_store.flush_event_logs();
    node.timeline.flush();
    Ok(after_exit)
}

/// Loads `cluster.toml`, without the tables of auxiliary features that are invalid.
fn load_config(directory: &Path, faults: &AuxiliaryFaults) -> Result<Cluster, Failure> {
    if let Err(err) = cluster_config::push::finish_interrupted_install(directory) {
        tracing::error!(
            %err,
            "failed to complete an interrupted installation of the configuration"
        );
    }

    crate::redaction::refresh_secrets();
    let (cluster, skipped) = load_cluster_for_startup(directory).map_err(|problems| {
        let hint = "correct the configuration; `understudy config check` lists all problems";
        Failure::new(
            FailureKind::Usage,
            "cannot use the configuration",
            crate::redaction::mask(&Problem::summarize(&problems)),
            hint,
        )
    })?;
    for table in skipped {
        faults.report_invalid_config(
            auxiliary::Feature::Configuration,
            &format!("[{table}] of cluster.toml"),
        );
    }
    Ok(cluster)
}

/// Determines the local node, by name or from the addresses of this machine.
fn find_local_node(cluster: &Cluster, name: Option<&str>) -> Result<NodeId, Failure> {
    let usage = |cause: String, hint: &str| {
        Failure::new(
            FailureKind::Usage,
            "cannot determine the local node",
            cause,
            hint,
        )
    };
    if let Some(name) = name {
        let found = cluster.node(name).map(|node| node.id);
        return found.ok_or_else(|| {
            usage(
                format!("cluster.toml has no node {name}"),
                "select one of its nodes with --node",
            )
        });
    }
    let local_nodes = cluster_config::check::find_local_nodes(cluster);
    match local_nodes.as_slice() {
        [only] => Ok(only.id),
        [] => Err(usage(
            "this machine has none of the node addresses in cluster.toml".into(),
            "correct the addresses, or select the node with --node",
        )),
        _ => Err(usage(
            "the IP addresses of this machine match several nodes in cluster.toml".into(),
            "select the node with --node",
        )),
    }
}

/// Fails if this machine has none of the node's addresses. The listeners accept missing addresses,
/// so a daemon with the wrong `--node` would otherwise run without being reachable.
fn require_local_address(cluster: &Cluster, local_id: NodeId) -> Result<(), Failure> {
    let local_nodes = cluster_config::check::find_local_nodes(cluster);
    if local_nodes.iter().any(|node| node.id == local_id) {
        return Ok(());
    }
    let node = cluster
        .node_with_id(local_id)
        .expect("the local node should be in the cluster");
    let addresses: Vec<String> = node
        .networks
        .iter()
        .map(|network| network.bind.to_string())
        .collect();
    let cause = format!(
        "this machine has none of the addresses of node {} ({})",
        node.name,
        addresses.join(", ")
    );
    let err = std::io::Error::new(std::io::ErrorKind::AddrNotAvailable, cause);
    let hint = "configure one of them on an interface, or correct --node or cluster.toml";
    Err(build_operation_failure(CANNOT_START, err, hint))
}

fn build_node(
    options: &Options,
    cluster: Cluster,
    local_id: NodeId,
    keys: SharedKeys,
    console: Arc<dyn ConsoleHooks>,
    faults: AuxiliaryFaults,
) -> Result<Arc<Node>, Failure> {
    let paths = EnginePaths {
        program: options.program.clone(),
        config: std::path::absolute(&options.config).map_err(build_startup_failure)?,
        state: options.state.clone(),
        run: options.run.clone(),
    };
    let quorum = QuorumClient::from_config(
        cluster
            .quorum
            .as_ref()
            .unwrap_or(&cluster_config::Quorum::Disabled),
        &cluster.name,
        &options.state,
    )
    .map_err(|cause| {
        build_operation_failure(
            "cannot use the witness key",
            cause,
            "its path is set in [quorum] of cluster.toml",
        )
    })?;
    let quorum_handle = QuorumHandle::new(&quorum);
    let quorum_poller = QuorumPoller::start(quorum_handle.clone(), cluster.profile)
        .map_err(build_startup_failure)?;
    let status_store = Arc::new(
        StatusStore::new(cluster.node_name(local_id), &options.state)
            .map_err(build_startup_failure)?,
    );
    let serials = Serials::from_config(&cluster);
    let replaced = peers::replaced::ReplacedNotice::load(&options.state, &cluster, local_id)
        .map_err(build_startup_failure)?;
    let clients = build_rpc_clients(&cluster, local_id, &keys, &serials);
    let record = options.run.join("addresses.json");
    let primary_modules = modules::registry::find_local_primary_modules(&paths);
    for removed in Manager::clean_stale_addresses_except(&record, &primary_modules)
        .map_err(build_startup_failure)?
    {
        tracing::warn!(
            address = %removed.ip,
            interface = removed.interface,
            "removed a virtual address left by a crashed daemon"
        );
    }
    let node_slot: Arc<OnceLock<std::sync::Weak<Node>>> = Arc::default();
    let callback_slot = node_slot.clone();
    let addresses = Manager::new(&record, move |event| {
        if let Some(node) = callback_slot.get().and_then(std::sync::Weak::upgrade) {
            modules::registry::handle_virtual_ip_event(&node, &event);
        }
    })
    .map_err(build_startup_failure)?;
    let digest = SharedValue::new(cluster.digest.clone());
    let running = RunningConfig::default();
    running.notify.replace(cluster.notify.clone());
    let node_info = NodeInfo {
        config_status: running.status.clone(),
        version: options.version.clone(),
        config_digest: digest.clone(),
    };
    let digests = Arc::new(peers::module_digests::ModuleDigests::new(&options.config));
    let outboxes = Outboxes::start(&clients, &status_store, &node_info, &digests)
        .map_err(build_startup_failure)?;
    let notify = Notifier::new(Arc::new(|line: OutputLine| tracing::warn!("{}", line.text)));
    let changes = ConfigChangeState::load(&options.config, &options.state, &cluster);
    let maintenance = node::MaintenanceState::load(&options.state, &options.run);
    let node = Node {
        hosts: node::HostKnowledge::load(cluster.node_name(local_id), &options.state, &options.run),
        timeline: crate::timeline::TimelineStore::load(&options.state, cluster.node_name(local_id)),
        config: LocalConfig {
            cluster,
            digest,
            dir: options.config.clone(),
            local_id,
            paths,
            boot: fsrepl::engine::offline::current_boot_id(),
            version: options.version.clone(),
        },
        running,
        changes,
        operations: node::Operations::load(&options.run),
        switch_changes: parking_lot::Mutex::default(),
        maintenance,
        backups: node::BackupSessions::default(),
        addresses,
        status_store,
        notify,
        modules: Modules::new(local_id),
        console,
        faults,
        peers: Peers {
            keys,
            serials,
            replaced,
            clients,
            outboxes,
            heartbeats: OnceLock::new(),
        },
        quorum: QuorumAccess {
            client: quorum,
            handle: quorum_handle,
            poller: quorum_poller,
            writes: Default::default(),
        },
        health: node::HealthState::load(&options.state),
        writable_views: parking_lot::Mutex::default(),
        started_at: Instant::now(),
    };
    let node = Arc::new(node);
    node.console
        .load_users(&node.config.dir, &node.config.cluster);
    let _ = node_slot.set(Arc::downgrade(&node));
    let weak_node = Arc::downgrade(&node);
    node.addresses.watch_new_addresses(move |ip| {
        if let Some(node) = weak_node.upgrade() {
            modules::registry::notify_modules_of_new_address(&node, ip);
        }
    });
    Ok(node)
}

fn build_rpc_clients(
    cluster: &Cluster,
    local_id: NodeId,
    keys: &SharedKeys,
    serials: &Serials,
) -> BTreeMap<NodeId, Arc<Client>> {
    let port = cluster.ports.control;
    let identity =
        NodeIdentity::for_cluster_node(&cluster.name, local_id, cluster.node_name(local_id))
            .with_server_serial(serials.get(local_id));
    let others = cluster.nodes.iter().filter(|node| node.id != local_id);
    let client = |node: &cluster_config::NodeConfig| {
        let addresses = node
            .networks
            .iter()
            .map(|network| std::net::SocketAddr::new(network.advertise, port))
            .collect();
        (
            node.id,
            Arc::new(Client::new_rejecting_replaced_machines(
                identity.clone(),
                Some(node.id),
                addresses,
                keys.clone(),
                serials.clone(),
            )),
        )
    };
    others.map(client).collect()
}

fn start_rpc_server(node: &Arc<Node>) -> Result<Server, Failure> {
    let local_node = node.config.local_node();
    let (handler_node, run_dir) = (node.clone(), node.config.paths.run.clone());
    let replication = Arc::new(move |module: &str, stream| {
        // Dropping the stream refuses the connection, and the primary retries.
        if let Err(cause) =
            fsrepl::engine::control::handoff::send_connection(&run_dir, module, &stream)
        {
            tracing::debug!(
                module,
                %cause,
                "closed a replication connection from the peer: no replication engine on this \
                 node accepted it"
            );
        }
    });
    let handler = Arc::new(move |caller: &_, bytes: Vec<u8>| {
        requests::rpc::handle_request(&handler_node, caller, &bytes)
    });
    let others = node
        .config
        .cluster
        .nodes
        .iter()
        .filter(|other| other.id != node.config.local_id);
    let peer_ips: Vec<_> = others
        .flat_map(|other| &other.networks)
        .map(|network| network.advertise)
        .collect();
    Server::start(
        &local_node.bind_addresses(node.config.cluster.ports.control),
        &peer_ips,
        node.config.identity(),
        (node.peers.keys.clone(), node.peers.serials.clone()),
        handler,
        replication,
    )
    .map_err(build_listen_failure)
}

/// The action that the process takes after the daemon has stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AfterExit {
    Exit,
    /// Restart in the same process with the current configuration, because a node has joined or a
    /// setting has changed that cannot be reloaded.
    Restart,
}

/// The daemon's signal handler. While it exists, SIGTERM and SIGINT shut the daemon down cleanly,
/// and SIGHUP restarts it.
pub struct SignalHandler(Signals);

impl SignalHandler {
    /// Installs the signal handlers.
    pub fn install() -> std::io::Result<SignalHandler> {
        Signals::new([SIGTERM, SIGINT, SIGHUP]).map(SignalHandler)
    }

    pub fn wait_for_signal(mut self) -> AfterExit {
        if self.0.forever().next() == Some(SIGHUP) {
            AfterExit::Restart
        } else {
            AfterExit::Exit
        }
    }
}
