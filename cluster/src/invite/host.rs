//! The inviting side, which runs as a separate process while the invitation is open.
//!
//! Only this process knows the code. The daemon merely hands over the guests' connections. If no
//! daemon is running, this process listens on the daemon's port itself. It also adds a guest
//! (joining machine) that knows the code to the cluster's configuration.

use super::exchange::{self, CodeVerifier, ExchangeError};
use super::{
    Code, INVITATION_ENDPOINT, InviteHello, InvitedAs, JoinRequest, JoinResponse, Welcome,
    encode_message,
};
use crate::net::secure::{MessageKind, SecureConnection};
use crate::net::{ErrorCode, Message, NodeIdentity, Serials, Server, SharedKeys, limits};
use cluster_config::check::is_local_address;
use cluster_config::edit::EditError;
use cluster_config::load::{CLUSTER_FILE, WITNESS_KEY_FILE};
use cluster_config::push::{self, FileImage, PushError};
use cluster_config::{Cluster, NodeConfig, Problem, Quorum};
use cluster_core::NodeId;
use crossbeam::channel::{Receiver, RecvTimeoutError, Sender, bounded};
use fsrepl::engine::control::handoff;
use fsrepl_net::connection_limiter::PortSlots;
use fsrepl_net::wire::{KeyError, KeyRing};
use fsrepl_types::report::{Failure, FailureKind, hint_for_io_error};
use parking_lot::Mutex;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::{Duration, Instant};

/// The capacity of the event queue.
const EVENT_QUEUE_LEN: usize = 64;

/// An event of an open invitation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InvitationEvent {
    /// A client tried a wrong code.
    WrongCode {
        /// The client's address.
        from: IpAddr,
        /// The number of further wrong codes that close the invitation, or 0 if it is now closed.
        remaining: u32,
    },
    /// A client knows the invitation code but cannot be admitted at present. It may try again.
    Refused {
        /// The client's address.
        from: IpAddr,
        reason: String,
    },
    /// A guest was sent the configuration but disconnected before confirming that it was written.
    Lost(JoinedMachine),
    /// A machine has joined.
    Joined(JoinedMachine),
}

impl InvitationEvent {
    /// For a failed attempt, returns a stable reason code, the client's address and a message.
    pub fn failed_attempt_details(&self) -> Option<(&'static str, IpAddr, String)> {
        match self {
            InvitationEvent::WrongCode { from, remaining } => Some((
                "wrong_code",
                *from,
                format!(
                    "wrong code from {from}; attempts left before the invitation closes: \
                     {remaining}"
                ),
            )),
            InvitationEvent::Refused { from, reason } => Some((
                "refused",
                *from,
                format!("{from} sent the correct code but could not join: {reason}"),
            )),
            InvitationEvent::Joined(_) | InvitationEvent::Lost(_) => None,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinedMachine {
    /// The node's name, or a description with the address for a witness.
    pub name: String,
    pub addresses: Vec<IpAddr>,
}

/// Tracks the remaining guesses at the invitation code.
///
/// Every key exchange that the inviting node responds to counts as a guess until the client proves
/// that it knows the code, because an attacker need not report that a guess failed.
#[derive(Debug)]
struct Attempts {
    guesses: u32,
    in_progress: u32,
    /// The number of joining machines that have proved that they know the code and are being
    /// admitted.
    guests: u32,
    used: bool,
}

impl Attempts {
    /// Reserves one guess at the invitation code. Returns false if the invitation is used or no
    /// guesses remain.
    fn try_reserve_invitation_code_guess(&mut self) -> bool {
        let allowed = !self.used && self.guesses > 0;
        if allowed {
            self.guesses -= 1;
            self.in_progress += 1;
        }
        allowed
    }

    /// Finishes an attempt at the invitation code. It does not count as a guess if the code was
    /// correct. Returns the remaining guesses, including those in progress.
    fn finish_code_check_and_count_guesses_left(&mut self, proved: bool) -> u32 {
        self.in_progress -= 1;
        self.guesses += u32::from(proved);
        self.guesses + self.in_progress
    }
}

struct JoinHandler {
    config: PathBuf,
    me: NodeId,
    role: InvitedAs,
    hello: Vec<u8>,
    verifier: CodeVerifier,
    attempts: Mutex<Attempts>,
    /// Serialises admissions, so that a second guest finds the invitation used.
    admission_lock: Mutex<()>,
    slots: Arc<PortSlots>,
    events: Sender<InvitationEvent>,
    closed: AtomicBool,
}

/// An open invitation. Dropping it closes the invitation.
pub struct Host {
    code: Code,
    address: SocketAddr,
    handler: Arc<JoinHandler>,
    receiver: handoff::Receiver,
    events: Receiver<InvitationEvent>,
    _server: Option<Server>,
}

fn build_invite_failure(reason: impl std::fmt::Display, hint: &str) -> Failure {
    Failure::new(
        FailureKind::Failed,
        "cannot invite a machine",
        reason.to_string(),
        hint,
    )
}

/// Returns the local node. `name` is the name that its daemon reports, if one is running.
fn identify_local_node<'a>(
    cluster: &'a Cluster,
    name: Option<&str>,
) -> Result<&'a NodeConfig, Failure> {
    let detect = || match cluster_config::check::find_local_nodes(cluster).as_slice() {
        [one] => Some(*one),
        _ => None,
    };
    name.map_or_else(detect, |name| cluster.node(name))
        .ok_or_else(|| {
            let reason =
                "the addresses on this machine do not match exactly one node in cluster.toml";
            build_invite_failure(
                reason,
                "correct the addresses in that file, or start the daemon with --node first",
            )
        })
}

impl Host {
    /// Opens an invitation to the cluster whose configuration is in `config`.
    ///
    /// `node` names the local node, if known. `daemon` is true if the daemon is running and owns
    /// the control port.
    ///
    /// # Errors
    /// Fails if the configuration or its keys cannot be read, if this machine is not a node of the
    /// cluster, or if connections cannot be accepted.
    pub fn open_invitation(
        config: &Path,
        run: &Path,
        role: InvitedAs,
        node: Option<&str>,
        daemon: bool,
    ) -> Result<Host, Failure> {
        let cluster = cluster_config::load_cluster(config).map_err(|problems| {
            let hint = "create a cluster with `understudy init`, or correct cluster.toml";
            Failure::new(
                FailureKind::Usage,
                "cannot invite a machine",
                Problem::summarize(&problems),
                hint,
            )
        })?;
        let me = identify_local_node(&cluster, node)?;
        // Fail before showing a code if the keys could not be sent to a guest.
        read_shared_key_files(config, &cluster)
            .map_err(|err| build_invite_failure(err, "run `understudy config check`"))?;
        let code = Code::generate();
        let verifier = CodeVerifier::new(&code).map_err(|err| {
            build_invite_failure(err, "check the system's random number generator")
        })?;
        let networks: Vec<IpAddr> = me
            .networks
            .iter()
            .map(|network| network.advertise)
            .collect();
        let address = SocketAddr::new(networks[0], cluster.ports.control);
        let hello = encode_message(&InviteHello {
            cluster: cluster.name.clone(),
            node: me.name.clone(),
            role,
            networks,
        });
        std::fs::create_dir_all(run).map_err(|err| {
            Failure::from_io(
                "cannot invite a machine",
                &err,
                "specify another directory with --run",
            )
        })?;
        let receiver = handoff::Receiver::bind(run, INVITATION_ENDPOINT).map_err(|err| {
            build_invite_failure(
                &err,
                hint_for_io_error(&err, "make sure that the run directory is writable"),
            )
        })?;
        let (sender, events) = bounded(EVENT_QUEUE_LEN);
        let handler = Arc::new(JoinHandler {
            config: config.to_owned(),
            me: me.id,
            role,
            hello,
            verifier,
            attempts: Mutex::new(Attempts {
                guesses: limits::MAX_GUESSES,
                in_progress: 0,
                guests: 0,
                used: false,
            }),
            admission_lock: Mutex::default(),
            slots: PortSlots::new(limits::MAX_GUESTS, limits::MAX_GUESTS_PER_SOURCE),
            events: sender,
            closed: AtomicBool::new(false),
        });
        let server = if daemon {
            None
        } else {
            Some(listen_on_control_port_in_place_of_daemon(
                &cluster, me, run,
            )?)
        };
        let (worker, acceptor) = (
            handler.clone(),
            receiver
                .try_clone()
                .map_err(|err| build_invite_failure(err, "try again"))?,
        );
        let thread = std::thread::Builder::new().name("invitation".into());
        thread
            .spawn(move || worker.run_accept_loop(&acceptor))
            .map_err(|err| build_invite_failure(err, "try again"))?;
        Ok(Host {
            code,
            address,
            handler,
            receiver,
            events,
            _server: server,
        })
    }

    /// Returns the code that the guest must enter.
    pub fn invitation_code(&self) -> &Code {
        &self.code
    }

    /// Returns the address to which the guest must connect.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Formats the address to which the guest must connect as the operator should type it, omitting
    /// the default port.
    pub fn display_address(&self) -> String {
        if self.address.port() == cluster_config::Ports::default().control {
            self.address.ip().to_string()
        } else {
            self.address.to_string()
        }
    }

    /// Waits at most `timeout` for a guest to join. `on_event` is called for every event.
    ///
    /// # Errors
    /// Returns `TimedOut` if no guest joined, `Refused` after too many wrong codes, and `Failed` if
    /// a guest was lost or connections can no longer be accepted.
    pub fn wait_for_join(
        &self,
        timeout: Duration,
        mut on_event: impl FnMut(&InvitationEvent),
    ) -> Result<JoinedMachine, Failure> {
        let deadline = Instant::now() + timeout.min(limits::INVITATION_LIFETIME);
        let ended = |kind, reason: String| {
            Failure::new(
                kind,
                "no machine has joined",
                reason,
                "run `understudy invite` again for a new code",
            )
        };
        loop {
            let event = match self
                .events
                .recv_timeout(deadline.saturating_duration_since(Instant::now()))
            {
                Ok(event) => event,
                Err(RecvTimeoutError::Timeout) => {
                    return Err(ended(
                        FailureKind::TimedOut,
                        "the invitation has expired".into(),
                    ));
                }
                Err(RecvTimeoutError::Disconnected) => {
                    return Err(ended(
                        FailureKind::Failed,
                        "the thread that accepts joining machines has exited unexpectedly".into(),
                    ));
                }
            };
            on_event(&event);
            match event {
                InvitationEvent::Joined(machine) => return Ok(machine),
                InvitationEvent::WrongCode { from, remaining: 0 } => {
                    let reason = format!(
                        "received {} wrong codes, the last from {from}; the invitation was \
                         closed, and no keys or configuration were sent",
                        limits::MAX_GUESSES
                    );
                    return Err(ended(FailureKind::Refused, reason));
                }
                InvitationEvent::Lost(machine) => {
                    let reason = format!(
                        "{} was sent the configuration but disconnected before confirming that \
                         it was written",
                        machine.name
                    );
                    let hint = "see the output of `understudy join` on that machine; if it \
                         failed, run `understudy invite` again";
                    return Err(Failure::new(
                        FailureKind::Failed,
                        "the join was not confirmed",
                        reason,
                        hint,
                    ));
                }
                InvitationEvent::WrongCode { .. } | InvitationEvent::Refused { .. } => {}
            }
        }
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        self.handler.closed.store(true, SeqCst);
        self.handler.attempts.lock().used = true;
        self.receiver.close();
    }
}

/// Listens on the control port in place of the daemon. Connections of joining machines are passed
/// to the invitation, as the daemon would do, and other clients get an error.
fn listen_on_control_port_in_place_of_daemon(
    cluster: &Cluster,
    me: &NodeConfig,
    run: &Path,
) -> Result<Server, Failure> {
    let keys = SharedKeys::new(crate::engine::load_key_ring(&cluster.key_file)?);
    let run = run.to_owned();
    let replication = Arc::new(move |module: &str, stream: TcpStream| {
        if module == INVITATION_ENDPOINT {
            // If the handover queue is full, the connection is closed.
            let _ = handoff::send_connection(&run, INVITATION_ENDPOINT, &stream);
        }
    });
    let no_daemon = Message::Error {
        code: ErrorCode::NoDaemon.into(),
        reason: "the node's daemon is not running; only `understudy invite` is listening on the \
             control port"
            .into(),
    };
    let handler = Arc::new(move |_: &_, _| no_daemon.encode());
    let identity = NodeIdentity::for_cluster_node(&cluster.name, me.id, &me.name)
        .with_server_serial(me.serial);
    Server::start(
        &me.bind_addresses(cluster.ports.control),
        &[],
        identity,
        (keys, Serials::default()),
        handler,
        replication,
    )
    .map_err(|err| {
        build_invite_failure(
            err,
            "stop the process that holds the port, or start the daemon",
        )
    })
}

impl JoinHandler {
    fn run_accept_loop(self: &Arc<JoinHandler>, receiver: &handoff::Receiver) {
        loop {
            let next = receiver.accept();
            if self.closed.load(SeqCst) {
                return;
            }
            let Ok(stream) = next else { continue };
            let Some((from, slot)) = stream
                .peer_addr()
                .ok()
                .and_then(|from| Some((from.ip(), self.slots.acquire(from.ip(), &stream)?)))
            else {
                continue;
            };
            let handler = self.clone();
            // If no thread can be started, the connection is closed and the guest retries.
            let _ = std::thread::Builder::new()
                .name("guest".into())
                .spawn(move || {
                    handler.handle_connection(stream, from);
                    drop(slot);
                });
        }
    }

    fn handle_connection(&self, stream: TcpStream, from: IpAddr) {
        let deadline = Instant::now() + limits::PROOF_TIMEOUT;
        match exchange::authenticate_joining_node(
            stream,
            &self.verifier,
            || self.attempts.lock().try_reserve_invitation_code_guess(),
            &self.hello,
            deadline,
        ) {
            Ok(secure) => {
                {
                    let mut attempts = self.attempts.lock();
                    attempts.finish_code_check_and_count_guesses_left(true);
                    attempts.guests += 1;
                }
                if let Err(err) = self.serve_join_requests(secure, from) {
                    tracing::debug!(%from, %err, "a joining machine disconnected");
                }
                self.attempts.lock().guests -= 1;
            }
            Err(ExchangeError::WrongCode) => {
                let (attempts, is_busy) = {
                    let mut all = self.attempts.lock();
                    (
                        all.finish_code_check_and_count_guesses_left(false),
                        all.used || all.guests > 0,
                    )
                };
                // Wrong codes must not close the invitation while a guest with the right code is
                // being admitted.
                if attempts > 0 || !is_busy {
                    self.emit_event(InvitationEvent::WrongCode {
                        from,
                        remaining: attempts,
                    });
                }
            }
            Err(err) => {
                tracing::debug!(
                    %from,
                    %err,
                    "rejected a connection that is not a valid join attempt"
                )
            }
        }
    }

    /// Handles a joining machine that has proved that it knows the invitation code.
    fn serve_join_requests(
        &self,
        mut secure: SecureConnection,
        from: IpAddr,
    ) -> Result<(), ExchangeError> {
        let request: JoinRequest =
            exchange::receive_message(&mut secure, Instant::now() + limits::JOIN_TIMEOUT)?;
        let joined = {
            let _guard = self.admission_lock.lock();
            let mut response = self.admit_node_or_witness(&request);
            let mut bytes = encode_message(&response);
            if bytes.len() > limits::MAX_MESSAGE_BYTES {
                let reason = format!(
                    "the configuration is larger than {} MiB",
                    limits::MAX_MESSAGE_BYTES >> 20
                );
                response = build_retryable_refusal(
                    reason,
                    "move files that are not configuration out of the module directories",
                );
                bytes = encode_message(&response);
            }
            let joined = match response {
                JoinResponse::Welcome(welcome) => {
                    self.attempts.lock().used = true;
                    Some(JoinedMachine {
                        name: welcome.name,
                        addresses: request.addresses,
                    })
                }
                JoinResponse::Refused { reason, .. } => {
                    self.emit_event(InvitationEvent::Refused { from, reason });
                    None
                }
            };
            let sent = secure.send(
                MessageKind::Response,
                0,
                &bytes,
                Instant::now() + limits::JOIN_TIMEOUT,
            );
            if let (Err(_), Some(joined)) = (&sent, &joined) {
                self.emit_event(InvitationEvent::Lost(joined.clone()));
            }
            sent?;
            joined
        };
        let Some(joined) = joined else { return Ok(()) };
        let written = secure.recv(Instant::now() + limits::JOIN_TIMEOUT);
        self.emit_event(if written.is_ok() {
            InvitationEvent::Joined(joined)
        } else {
            InvitationEvent::Lost(joined)
        });
        Ok(())
    }

    fn admit_node_or_witness(&self, request: &JoinRequest) -> JoinResponse {
        if self.attempts.lock().used {
            return JoinResponse::Refused {
                reason: "the invitation was used by another machine".into(),
                hint: "run `understudy invite` again for a new code".into(),
            };
        }
        let admitted = match self.role {
            InvitedAs::Node => admit_node(&self.config, self.me, request),
            InvitedAs::Witness => admit_witness(&self.config, request),
        };
        admitted.map_or_else(
            |(reason, hint)| build_retryable_refusal(reason, &hint),
            JoinResponse::Welcome,
        )
    }

    fn emit_event(&self, event: InvitationEvent) {
        // The receiver is gone once the invitation has ended.
        let _ = self.events.try_send(event);
    }
}

/// The port on which a witness listens.
pub const WITNESS_PORT: u16 = 7409;

/// The reason for a refusal, and a hint for the operator, which may be empty.
type JoinRefusal = (String, String);

fn build_join_refusal(reason: impl std::fmt::Display, hint: impl Into<String>) -> JoinRefusal {
    (reason.to_string(), hint.into())
}

/// Returns a refusal after which the guest can try again with the same invitation code.
fn build_retryable_refusal(reason: String, hint: &str) -> JoinResponse {
    let separator = if hint.is_empty() { "" } else { "; " };
    JoinResponse::Refused {
        reason,
        hint: format!("{hint}{separator}the invitation code is still valid"),
    }
}

const WRITABLE_CONFIG_HINT: &str =
    "make sure that the configuration directory on the inviting node is writable";

fn join_refusal_from_key_file_error(err: KeyError) -> JoinRefusal {
    let hint = match &err {
        KeyError::Io { source, .. } => hint_for_io_error(source, WRITABLE_CONFIG_HINT),
        _ => "",
    };
    build_join_refusal(err, hint)
}

fn join_refusal_from_config_edit_error(err: EditError) -> JoinRefusal {
    let hint = match &err {
        EditError::Io(source) => hint_for_io_error(source, WRITABLE_CONFIG_HINT),
        EditError::Invalid(_) => {
            "correct the configuration on the inviting node (see `understudy config check`)"
        }
        // The message already contains the next step.
        EditError::UnsupportedLayout(..) => "",
    };
    build_join_refusal(err, hint)
}

fn load_cluster_config_or_refuse_join(dir: &Path) -> Result<Cluster, JoinRefusal> {
    cluster_config::load_cluster(dir).map_err(|problems| {
        build_join_refusal(
            Problem::summarize(&problems),
            "correct the configuration on the inviting node (see `understudy config check`)",
        )
    })
}

/// Returns the key files that every node needs.
pub fn read_shared_key_files(dir: &Path, cluster: &Cluster) -> Result<Vec<FileImage>, PushError> {
    let witness = match &cluster.quorum {
        Some(Quorum::Witness { key_file, .. }) => Some(key_file),
        _ => None,
    };
    std::iter::once(&cluster.key_file)
        .chain(witness)
        .map(|path| push::read_key_file_for_transfer(dir, path))
        .collect()
}

/// Admits a node. It is either new, or already listed in `cluster.toml` and only needs the files.
pub(super) fn admit_node(
    dir: &Path,
    me: NodeId,
    request: &JoinRequest,
) -> Result<Welcome, JoinRefusal> {
    let cluster = load_cluster_config_or_refuse_join(dir)?;
    let host = cluster.node_with_id(me).ok_or_else(|| {
        build_join_refusal(
            "the inviting node is no longer in cluster.toml",
            "use another node",
        )
    })?;
    let has_address = |node: &&NodeConfig| {
        node.networks
            .iter()
            .any(|network| request.addresses.contains(&network.advertise))
    };
    let name = match cluster.nodes.iter().find(has_address) {
        Some(node) if node.id == me => {
            return Err(build_join_refusal(
                format!("the request comes from an address of {} itself", node.name),
                "run `understudy join` on the other machine, with --address if it has several \
                 addresses",
            ));
        }
        Some(node) if request.name.as_ref().is_some_and(|name| *name != node.name) => {
            return Err(build_join_refusal(
                format!(
                    "cluster.toml assigns the joining machine's address to node {}",
                    node.name
                ),
                "omit --name",
            ));
        }
        Some(node) => node.name.clone(),
        None => {
            if request.addresses.len() != host.networks.len() {
                let cause = format!(
                    "the joining machine needs one address per cluster network: it specified {}, \
                     but {} has {}",
                    request.addresses.len(),
                    host.name,
                    host.networks.len()
                );
                return Err(build_join_refusal(
                    cause,
                    "specify one address per network with --address, in the order used in \
                     cluster.toml",
                ));
            }
            if let Some(address) = request
                .addresses
                .iter()
                .find(|address| !is_remote_address(**address, host))
            {
                let cause = format!(
                    "{address} cannot be the joining machine's address: it is a loopback or \
                     non-unicast address, or belongs to {}",
                    host.name
                );
                return Err(build_join_refusal(
                    cause,
                    "use --address to specify the address at which the nodes can reach the \
                     joining machine",
                ));
            }
            let name = choose_node_name(&cluster, request)?;
            let like = &host.networks;
            cluster_config::edit::add_node(dir, &name, &request.addresses, like)
                .map_err(join_refusal_from_config_edit_error)?;
            name
        }
    };
    let invite_error = |cause: PushError| {
        build_join_refusal(
            cause,
            "correct the configuration on the inviting node (see `understudy config check`)",
        )
    };
    let cluster = load_cluster_config_or_refuse_join(dir)?;
    let files = push::pack_config_dir(dir).map_err(invite_error)?;
    let mut keys = read_shared_key_files(dir, &cluster).map_err(invite_error)?;
    keys.extend(read_console_authority_key(dir));
    Ok(Welcome { name, files, keys })
}

/// Returns the key of the console's certificate authority, or `None` if it is missing or truncated.
/// The daemons then agree on one later.
fn read_console_authority_key(dir: &Path) -> Option<FileImage> {
    let name = cluster_config::load::CONSOLE_AUTHORITY_FILE;
    let bytes = std::fs::read(dir.join(name)).ok()?;
    bytes
        .trim_ascii_end()
        .ends_with(b"PRIVATE KEY-----")
        .then(|| FileImage {
            path: name.to_owned(),
            mode: 0o600,
            bytes,
            ..FileImage::default()
        })
}

/// Returns true if `address` can belong to another machine. With two nodes on one machine, the
/// daemon could not identify its node and would exit.
fn is_remote_address(address: IpAddr, host: &NodeConfig) -> bool {
    let is_loopback_cluster = address.is_loopback()
        && host
            .networks
            .iter()
            .any(|network| network.advertise.is_loopback());
    let is_not_unicast = address.is_unspecified()
        || address.is_multicast()
        || address == IpAddr::V4(Ipv4Addr::BROADCAST);
    !is_not_unicast && (is_loopback_cluster || !address.is_loopback() && !is_local_address(address))
}

/// Returns the requested name, or else the host name with a numeric suffix if it is taken.
fn choose_node_name(cluster: &Cluster, request: &JoinRequest) -> Result<String, JoinRefusal> {
    if let Some(name) = &request.name {
        return match cluster.node(name) {
            Some(_) => Err(build_join_refusal(
                format!("node {name} already exists with other addresses"),
                "choose another --name, or use `understudy node replace` to replace that node",
            )),
            None => Ok(name.clone()),
        };
    }
    let host = super::node_name_from_host(&request.host, cluster.nodes.len() + 1);
    let numbered = (2..).map(|number| format!("{host}-{number}"));
    Ok(std::iter::once(host.clone())
        .chain(numbered)
        .find(|name| cluster.node(name).is_none())
        .unwrap_or(host))
}

/// Returns the keys for a new witness of the cluster in `dir`, and creates them if there are none.
pub fn prepare_witness_keys(dir: &Path) -> Result<KeyRing, KeyError> {
    let file = dir.join(WITNESS_KEY_FILE);
    match file.exists() {
        true => KeyRing::load(&file),
        false => KeyRing::generate_file(&file),
    }
}

/// Admits a witness. It receives a separate key, and becomes the quorum in `cluster.toml`.
pub(super) fn admit_witness(dir: &Path, request: &JoinRequest) -> Result<Welcome, JoinRefusal> {
    let cluster = load_cluster_config_or_refuse_join(dir)?;
    let address = request.addresses.first().ok_or_else(|| {
        build_join_refusal(
            "the witness specified no address",
            "specify one with --address",
        )
    })?;
    let host = cluster
        .nodes
        .first()
        .ok_or_else(|| build_join_refusal("the cluster has no node", "correct cluster.toml"))?;
    if !is_remote_address(*address, host)
        || cluster.nodes.iter().any(|node| {
            node.networks
                .iter()
                .any(|network| network.advertise == *address)
        })
    {
        return Err(build_join_refusal(
            format!(
                "{address} cannot be the witness's address: it belongs to a node of the cluster, \
                 or is a loopback or non-unicast address"
            ),
            "run `understudy join` on a third machine, with --address if it has several addresses",
        ));
    }
    let file = match &cluster.quorum {
        Some(Quorum::Witness {
            address: known,
            key_file,
        }) if known.ip() == *address => key_file.clone(),
        Some(Quorum::Witness { .. } | Quorum::Etcd(_)) => {
            let hint = format!("remove [quorum] from {CLUSTER_FILE} on the inviting node first");
            return Err(build_join_refusal(
                "cluster.toml already specifies another quorum",
                hint,
            ));
        }
        None | Some(Quorum::Tiebreaker { .. } | Quorum::Disabled) => {
            prepare_witness_keys(dir).map_err(join_refusal_from_key_file_error)?;
            let listens = SocketAddr::new(*address, WITNESS_PORT);
            cluster_config::edit::set_witness(dir, listens, WITNESS_KEY_FILE)
                .map_err(join_refusal_from_config_edit_error)?;
            dir.join(WITNESS_KEY_FILE)
        }
    };
    let key = push::read_key_file_for_transfer(dir, &file).map_err(|err| {
        build_join_refusal(
            err,
            "correct the configuration on the inviting node (see `understudy config check`)",
        )
    })?;
    let path = format!("{}.key", cluster.name);
    Ok(Welcome {
        name: format!("the witness at {address}"),
        files: Vec::new(),
        keys: vec![FileImage { path, ..key }],
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::ErrorKind;

    #[test]
    fn join_refusal_hint_depends_on_io_error_kind() {
        for (kind, expected) in [
            (ErrorKind::PermissionDenied, WRITABLE_CONFIG_HINT),
            (
                ErrorKind::StorageFull,
                "free some space on that file system",
            ),
            (ErrorKind::OutOfMemory, ""),
        ] {
            let key_error = KeyError::Io {
                path: WITNESS_KEY_FILE.into(),
                what: "create",
                source: kind.into(),
            };
            assert_eq!(join_refusal_from_key_file_error(key_error).1, expected);
            assert_eq!(
                join_refusal_from_config_edit_error(EditError::Io(kind.into())).1,
                expected
            );
        }
    }
}
