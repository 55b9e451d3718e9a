//! The daemon: one for each node. It decides who leads, starts engines and applications, and talks to the other nodes.
//! Engines and applications live on when it ends, and are found again.
//!
//! ```text
//! mod.rs            start to end
//! rpc.rs            what comes in from other nodes       outbox.rs        what goes out to them
//! operator/  http/  what people and programs ask for     status_store.rs  what is known, wanted, shown
//! registry.rs       modules: loaded, started, ended      mailbox.rs       what reaches a module's thread
//! mirror/           one thread for each mirror           standalone/      one for each service and farm
//! parts.rs          a module's application and checks    node.rs          what all parts share
//! quorum_poller.rs  the quorum while all is well         replaced.rs      another server has this one's name
//! ```

pub mod http;
mod mailbox;
mod mirror;
mod node;
pub mod operator;
mod outbox;
mod parts;
mod quorum_poller;
mod registry;
mod replaced;
mod rpc;
mod standalone;
pub mod status_store;

pub use mailbox::{Shown, Snapshot};
pub use node::{Handle, Node};

use crate::NodeId;
use crate::arbiter::{Decider, QuorumClient};
use crate::config::{self, Cluster, Problem};
use crate::engine::Home;
use crate::module::output::OutputLine;
use crate::net::beats::{self, Beats, Origin};
use crate::net::{Client, Identity, Keys, Serials, Server};
use crate::notify::Notifier;
use crossbeam::channel::bounded;
use fsrepl::node::control::Control;
use fsrepl::report::{Failure, FailureKind};
use outbox::{Heading, Outboxes};
use quorum_poller::QuorumPoller;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use status_store::StatusStore;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use vip::manager::Manager;

/// What a daemon is started with.
#[derive(Clone, Debug)]
pub struct Options {
    /// `cluster.toml` and modules.
    pub config: PathBuf,
    /// Survives reboots.
    pub state: PathBuf,
    /// Does not.
    pub run: PathBuf,
    /// This node's name; none: found by its addresses.
    pub node: Option<String>,
    /// The program that engines are started from.
    pub program: PathBuf,
    pub version: String,
}

/// Name of the daemon's control socket, in a directory of its own: modules may have any name.
pub const SOCKET: &str = "daemon";
/// Events of heartbeats that wait.
const EVENTS: usize = 4096;

/// Where the daemon's own socket is.
pub fn socket_directory(run: &Path) -> PathBuf {
    run.join("node")
}

fn failed(what: &str, why: impl std::fmt::Display, cure: &str) -> Failure {
    Failure::new(FailureKind::Failed, what, why.to_string(), cure)
}

fn cannot_start(why: impl std::fmt::Display) -> Failure {
    failed(
        "cannot start the daemon",
        why,
        "see the log for what happened before",
    )
}

/// Runs until it is told to end; what is to follow. `ready` is called when commands are answered.
///
/// # Errors
/// The configuration, keys or certificate cannot be used, its folders or ports cannot be had, or another daemon runs.
pub fn run(options: &Options, ready: impl FnOnce()) -> Result<AfterExit, Failure> {
    let cluster = load(&options.config)?;
    let me = own_node(&cluster, options.node.as_deref())?;
    // Before anything runs: a certificate that cannot be used is no reason to start half of a daemon.
    let protected = http::Protected::of(&cluster.http)?;
    // Whatever the caller's is: where root writes nobody else may, and applications get the one that systemd would give them.
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
    for directory in [
        &options.state,
        &options.run,
        &socket_directory(&options.run),
    ] {
        std::fs::create_dir_all(directory).map_err(cannot_start)?;
    }
    let stop = Stop::listen().map_err(cannot_start)?;
    let keys: Keys = crate::engine::ring(&cluster.key_file)?.into();
    let node = build(options, cluster, me, keys.clone())?;
    // Taken first: a second daemon must not touch anything.
    let answering = node.clone();
    let control = Control::start(&socket_directory(&options.run), SOCKET, move |request| {
        operator::answer(&answering, request)
    })?;
    let server = serve(&node)?;
    let (sender, happened) = bounded(EVENTS);
    let origin = Origin {
        me,
        epoch: beats::next_epoch(&options.state).map_err(cannot_start)?,
        boot: beats::boot_id().map_err(cannot_start)?,
    };
    let beating = Beats::start(&node.cluster, origin, (keys, node.serials.clone()), sender)
        .map_err(cannot_start)?;
    let _ = node.beats.set(beating);
    registry::start_all(&node);
    node.set_loaded();
    rpc::carry(&node, happened).map_err(cannot_start)?;
    operator::status::tell_news(&node).map_err(cannot_start)?;
    let http = http::start(&node, protected).map_err(cannot_start)?;
    tracing::info!(
        node = node.name(),
        cluster = node.cluster.name,
        version = options.version,
        "the daemon runs"
    );
    ready();
    let then = stop.wait();
    tracing::info!("the daemon ends; engines and applications stay");
    drop((control, server, http));
    registry::end_all(&node);
    Ok(then)
}

fn load(directory: &Path) -> Result<Cluster, Failure> {
    config::load_cluster(directory).map_err(|problems| {
        let cure = "correct it; `understudy config check` shows everything";
        Failure::new(
            FailureKind::Usage,
            "cannot use the configuration",
            Problem::first(&problems),
            cure,
        )
    })
}

/// Which node this is: by name, or by the addresses of this machine.
fn own_node(cluster: &Cluster, name: Option<&str>) -> Result<NodeId, Failure> {
    let usage = |why: String, cure: &str| {
        Failure::new(
            FailureKind::Usage,
            "cannot tell which node this is",
            why,
            cure,
        )
    };
    if let Some(name) = name {
        let found = cluster.node(name).map(|node| node.id);
        return found.ok_or_else(|| {
            usage(
                format!("cluster.toml has no node {name}"),
                "name one of its nodes with --node",
            )
        });
    }
    let here = config::check::nodes_here(cluster);
    match here.as_slice() {
        [one] => Ok(one.id),
        [] => Err(usage(
            "no address of any node in cluster.toml is on this machine".into(),
            "correct the addresses, or name it with --node",
        )),
        _ => Err(usage(
            "addresses of several nodes are on this machine".into(),
            "name it with --node",
        )),
    }
}

fn build(
    options: &Options,
    cluster: Cluster,
    me: NodeId,
    keys: Keys,
) -> Result<Arc<Node>, Failure> {
    let home = Home {
        program: options.program.clone(),
        state: options.state.clone(),
        run: options.run.clone(),
    };
    let quorum = QuorumClient::of(
        cluster.quorum.as_ref().unwrap_or(&config::Quorum::Nobody),
        &cluster.name,
        &options.state,
    )
    .map_err(|why| {
        failed(
            "cannot use the witness' key",
            why,
            "see [quorum] in cluster.toml",
        )
    })?;
    let decider = Decider::of(&quorum);
    if let Some(witness) = decider.witness() {
        witness.remember().map_err(cannot_start)?;
    }
    let watch = QuorumPoller::start(decider.clone(), cluster.profile).map_err(cannot_start)?;
    let status_store = Arc::new(StatusStore::new(&options.state).map_err(cannot_start)?);
    let serials = Serials::of(&cluster);
    let replaced =
        replaced::ReplacedNotice::load(&options.state, &cluster, me).map_err(cannot_start)?;
    let clients = clients(&cluster, me, &keys, &serials);
    let record = options.run.join("addresses.json");
    let kept = registry::led_here(&home);
    for removed in Manager::clean_stale_but(&record, &kept).map_err(cannot_start)? {
        tracing::warn!(address = %removed.ip, interface = removed.interface, "a virtual address that a dead daemon left was removed");
    }
    let lost: Arc<std::sync::OnceLock<std::sync::Weak<Node>>> = Arc::default();
    let telling = lost.clone();
    let addresses = Manager::new(&record, move |event| {
        if let Some(node) = telling.get().and_then(std::sync::Weak::upgrade) {
            registry::address_event(&node, &event);
        }
    })
    .map_err(cannot_start)?;
    let digest = Arc::new(parking_lot::RwLock::new(cluster.digest.clone()));
    let heading = Heading {
        version: options.version.clone(),
        config_digest: digest.clone(),
    };
    let digests = registry::digests(&options.config);
    let outboxes =
        Outboxes::start(&clients, &status_store, &heading, &digests).map_err(cannot_start)?;
    let notify = Notifier::new(Arc::new(|line: OutputLine| tracing::warn!("{}", line.text)));
    notify.configure(&cluster.notify).map_err(cannot_start)?;
    let boot = fsrepl::node::offline::boot_now();
    let node = Node::new(
        (cluster, digest),
        options.config.clone(),
        me,
        home,
        boot,
        (keys, serials, replaced),
        clients,
        addresses,
        outboxes,
        status_store,
        notify,
        (quorum, decider, watch),
        options.version.clone(),
    );
    let node = Arc::new(node);
    node.console.load(&node.config);
    let _ = lost.set(Arc::downgrade(&node));
    Ok(node)
}

fn clients(
    cluster: &Cluster,
    me: NodeId,
    keys: &Keys,
    serials: &Serials,
) -> BTreeMap<NodeId, Arc<Client>> {
    let port = cluster.ports.control;
    let identity = Identity::node(&cluster.name, me, cluster.name_of(me)).serial(serials.get(me));
    let others = cluster.nodes.iter().filter(|node| node.id != me);
    let client = |node: &config::NodeConfig| {
        let addresses = node
            .networks
            .iter()
            .map(|network| std::net::SocketAddr::new(network.advertise, port))
            .collect();
        (
            node.id,
            Arc::new(Client::among(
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

fn serve(node: &Arc<Node>) -> Result<Server, Failure> {
    let own = &node.cluster.nodes[usize::from(node.me.0)];
    let (answering, handing) = (node.clone(), node.home.run.clone());
    let replication = Arc::new(move |module: &str, stream| {
        // Refused by closing it: the primary tries again.
        if let Err(why) = fsrepl::node::handed::hand(&handing, module, &stream) {
            tracing::debug!(module, %why, "no engine takes the connection");
        }
    });
    let handler =
        Arc::new(move |caller: &_, bytes: Vec<u8>| rpc::answer(&answering, caller, &bytes));
    let others = node
        .cluster
        .nodes
        .iter()
        .filter(|other| other.id != node.me);
    let friends: Vec<_> = others
        .flat_map(|other| &other.networks)
        .map(|network| network.advertise)
        .collect();
    Server::start(
        &own.binds(node.cluster.ports.control),
        &friends,
        node.identity(),
        (node.keys.clone(), node.serials.clone()),
        handler,
        replication,
    )
    .map_err(cannot_start)
}

/// What is to follow its end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AfterExit {
    Nothing,
    /// It begins anew, as the same process, with the configuration of then: a node has joined, or what no running daemon can change.
    Anew,
}

/// From its making on, SIGTERM and SIGINT end the daemon in order, and SIGHUP lets it begin anew.
pub struct Stop(Signals);

impl Stop {
    /// Begins to listen.
    pub fn listen() -> std::io::Result<Stop> {
        Signals::new([SIGTERM, SIGINT, SIGHUP]).map(Stop)
    }

    pub fn wait(mut self) -> AfterExit {
        if self.0.forever().next() == Some(SIGHUP) {
            AfterExit::Anew
        } else {
            AfterExit::Nothing
        }
    }
}
