//! Connects a primary to its secondary. A replication session has two connections, each with its
//! own handshake.

use crate::activity_log::DirtySet;
use crate::apply::PeerCopy;
use crate::engine::options::MountOptions;
use crate::faults;
use crate::id::ObjectId;
use crate::id::Seq;
use crate::limits::EARLY_SAVE_RESPONSE_TIMEOUT;
use crate::limits::{
    ACTIVITY_LOG_SLOTS_MAX, CONNECT_TIMEOUT, DRAIN_POLL_INTERVAL, FAILURE_REPORT_TIMEOUT,
    FETCH_TIMEOUT, HANDSHAKE_TIMEOUT,
};
use crate::op::{self, Query, QueryRequest, QueryResponse, QueryResult, kind};
use crate::replica::primary::{Mode, Primary};
use crate::replica::{DirectoryHello, Hello, Refusal, Welcome};
use crate::resync::space::Space;
use crate::resync::{BulkChannel, BulkError};
use crossbeam::channel::{self, Sender};
use fsrepl_net::transport::{self, Link, ReaderThread, Receiver};
use fsrepl_net::wire::{self, Channel, Established, FrameReader, HandshakeError, Header, Sealer};
use fsrepl_types::identity::Identity;
use fsrepl_types::report::{EngineReason, Failure};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::fmt::Display;
use std::io;
use std::net::TcpStream;
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use uuid::Uuid;

/// Both connections of a session.
pub struct SessionConnections {
    /// The ordered connection, which carries all changes in sequence.
    pub ordered: (Arc<Link>, Sealer, FrameReader<Receiver>),
    /// The bulk connection, which carries the queries of resync and verification.
    pub bulk: BulkClient,
    /// The secondary's handshake response.
    pub welcome: Welcome,
    /// The time without traffic after which the secondary counts as lost. It is fixed for the
    /// session, because the secondary relies on the keepalives that follow from it.
    pub timeout: Duration,
}

/// The reason why a session could not be established.
#[derive(Debug)]
pub enum ConnectError {
    /// The secondary could not be reached. The caller should retry.
    Unreachable(UnreachableError),
    /// The remote side responded but refused the connection.
    Refused(Refusal),
    /// This node failed to record the session.
    Local(Failure),
}

/// A failure to reach the secondary that may be transient.
#[derive(Debug, thiserror::Error)]
pub enum UnreachableError {
    /// No TCP connection could be opened. `peer` is the secondary's name or address.
    #[error("{peer} cannot be reached: {err}")]
    Dial {
        peer: String,
        #[source]
        err: io::Error,
    },
    #[error(transparent)]
    Handshake(HandshakeError),
    /// The transport could not be set up on the established connection.
    #[error(transparent)]
    Transport(io::Error),
}

fn build_dial_error(peer: String, err: io::Error) -> ConnectError {
    ConnectError::Unreachable(UnreachableError::Dial { peer, err })
}

fn build_refusal(code: EngineReason, reason: impl Into<String>, hint: &str) -> ConnectError {
    ConnectError::Refused(Refusal {
        reason: reason.into(),
        code: code.into(),
        hint: hint.into(),
    })
}

impl From<HandshakeError> for ConnectError {
    fn from(error: HandshakeError) -> ConnectError {
        let message = error.to_string();
        match error {
            HandshakeError::Refused(text) => ConnectError::Refused(Refusal::from_text(&text)),
            HandshakeError::Version { .. } => build_refusal(
                EngineReason::VersionMismatch,
                message,
                "run the same version of understudy on both nodes",
            ),
            HandshakeError::PeerInsecure => build_refusal(
                EngineReason::KeyMismatch,
                message,
                "use the same --key FILE on both nodes, or --insecure on both",
            ),
            HandshakeError::PeerKeyed => build_refusal(
                EngineReason::KeyMismatch,
                message,
                "use the same --key FILE on both nodes, or --insecure on both",
            ),
            HandshakeError::DifferentKeys { .. } => build_refusal(
                EngineReason::KeyMismatch,
                message,
                "copy the key file of one node to the other",
            ),
            HandshakeError::UnknownProtocol => build_refusal(
                EngineReason::UnknownProtocol,
                message,
                "check the address and port of the secondary",
            ),
            HandshakeError::HelloTooLong(_) => build_refusal(
                EngineReason::ProtocolError,
                message,
                "use fewer or shorter exclude patterns",
            ),
            other => ConnectError::Unreachable(UnreachableError::Handshake(other)),
        }
    }
}

/// Information about the primary's current process, which it sends in the handshake.
#[derive(Clone, Debug)]
pub struct RunInfo {
    /// The unique ID of this process.
    pub incarnation: Uuid,
    /// Whether this node crashed while the pair was in sync.
    pub lost_power: bool,
    /// The state of each directory.
    pub directories: Vec<DirectoryHello>,
    /// The size of each directory, if it was just measured.
    pub sizes: Vec<Space>,
}

/// Makes one attempt to establish a session.
///
/// `record_session` must record the session number on the local disk. The secondary has already
/// done so when it responds.
pub fn connect_to_secondary(
    options: &MountOptions,
    identity: &Identity,
    run_info: RunInfo,
    record_session: impl FnOnce(&Welcome) -> Result<(), Failure>,
) -> Result<SessionConnections, ConnectError> {
    let (session, timeout) = (Uuid::new_v4(), options.begin_session());
    let hello = Hello::Ordered {
        session,
        // These fields are local.
        sender: Box::new(Identity {
            pinned: Vec::new(),
            unexposed_since: None,
            ..identity.clone()
        }),
        incarnation: run_info.incarnation,

        lost_power: run_info.lost_power,

        timeout_ms: timeout.as_millis() as u64,
        directories: run_info.directories,
        sizes: run_info.sizes,
    };
    let (stream, established) = open_channel(options, Channel::Ordered, &hello)?;
    let invalid_hello = |reason: &dyn Display| {
        build_refusal(
            EngineReason::ProtocolError,
            format!("the secondary's handshake message is invalid: {reason}"),
            "see the secondary's log",
        )
    };
    let welcome: Welcome =
        op::decode(&established.peer_hello).map_err(|err| invalid_hello(&err))?;
    if welcome.directories.len() != options.directories.len() {
        return Err(invalid_hello(
            &"it lists a different number of replicated directories than this node has",
        ));
    }
    // Record the session number before anything else can fail. If only the secondary has recorded
    // it, this node's disk looks as if it had been restored from an old image.
    record_session(&welcome).map_err(ConnectError::Local)?;
    faults::inject_fault_at("session-noted");

    let ordered = build_framed_link(options, stream, established, ReaderThread::Fixed)?;
    let (stream, established) = open_channel(options, Channel::Bulk, &Hello::Bulk { session })?;
    // The bulk connection is read by the resync, and later by verify and by read repairs.
    let (link, sealer, reader) =
        build_framed_link(options, stream, established, ReaderThread::Any)?;
    Ok(SessionConnections {
        ordered,
        bulk: BulkClient::new(Arc::new(BulkConnection {
            link,
            sealer: Mutex::new(sealer),
            reader: Mutex::new(reader),
            recipients: Mutex::default(),
            session: OnceLock::new(),
            flushed: OnceLock::new(),
            features: OnceLock::new(),
        })),
        welcome,
        timeout,
    })
}

/// Opens a TCP connection through the cluster's dialer, or directly to the configured address.
fn open_tcp_connection(options: &MountOptions) -> Result<TcpStream, ConnectError> {
    if let Some(clustered) = &options.clustered {
        return clustered
            .dial
            .dial()
            .map_err(|err| build_dial_error(clustered.dial.peer_label(), err));
    }
    let to = options.to.ok_or_else(|| {
        build_refusal(
            EngineReason::Usage,
            "no secondary is configured",
            "specify it with --to IP:PORT",
        )
    })?;
    TcpStream::connect_timeout(&to, CONNECT_TIMEOUT)
        .map_err(|err| build_dial_error(to.to_string(), err))
}

fn open_channel(
    options: &MountOptions,
    channel: Channel,
    hello: &Hello,
) -> Result<(TcpStream, Established), ConnectError> {
    let stream = open_tcp_connection(options)?;
    stream
        .set_nodelay(true)
        .map_err(|err| build_dial_error("the secondary".into(), err))?;
    let deadline = Instant::now() + HANDSHAKE_TIMEOUT;
    let established = wire::connect(
        &stream,
        &options.auth,
        channel,
        &op::encode(hello),
        deadline,
    )?;
    Ok((stream, established))
}

type FramedLink = (Arc<Link>, Sealer, FrameReader<Receiver>);

fn build_framed_link(
    options: &MountOptions,
    stream: TcpStream,
    established: Established,
    reader: ReaderThread,
) -> Result<FramedLink, ConnectError> {
    let (link, receiver) = transport::open_link(stream, options.transport, reader)
        .map_err(|err| ConnectError::Unreachable(UnreachableError::Transport(err)))?;
    let reader = FrameReader::new(receiver, established.opener);
    Ok((link, established.sealer, reader))
}

/// The primary's end of the bulk connection, which carries queries to the secondary.
struct BulkConnection {
    link: Arc<Link>,
    sealer: Mutex<Sealer>,
    /// Any client that waits for a response reads for all of them.
    reader: Mutex<FrameReader<Receiver>>,
    /// The client of each unanswered query. The secondary responds in the same order.
    recipients: Mutex<VecDeque<Sender<QueryResponse>>>,
    /// The stream and the epoch of the session.
    session: OnceLock<(Arc<Primary>, u32)>,
    /// See [`BulkClient::secondary_flushed_seq`].
    flushed: OnceLock<Seq>,
    /// The `aux` of the first response, which shows the optional queries that the secondary knows.
    features: OnceLock<u32>,
}

/// One user of the bulk connection. It receives only the responses to its own queries.
pub struct BulkClient {
    connection: Arc<BulkConnection>,
    /// Holds at most one response for each query of this client.
    inbox: (Sender<QueryResponse>, channel::Receiver<QueryResponse>),
    /// The index of the directory that queries refer to.
    directory: u16,
    /// The time after which this client stops waiting for a response.
    deadline: Option<Instant>,
}

impl BulkClient {
    fn new(connection: Arc<BulkConnection>) -> BulkClient {
        BulkClient {
            connection,
            inbox: channel::unbounded(),
            directory: 0,
            deadline: None,
        }
    }

    /// Returns another client of the same connection, for the directory with this index.
    pub fn share(&self, directory: u16) -> BulkClient {
        BulkClient {
            directory,
            ..BulkClient::new(self.connection.clone())
        }
    }

    /// Ties the connection to a session, so that pending queries fail when that session ends.
    pub fn bind_to_session(&self, primary: Arc<Primary>, epoch: u32) {
        self.connection.session.get_or_init(|| (primary, epoch));
    }

    /// Directs the following queries to the directory with this index.
    pub fn select_directory(&mut self, directory: u16) {
        self.directory = directory;
    }

    /// Returns an operation of the previous session up to which the secondary's disks hold
    /// everything. Returns `None` if it reports none, and before its first response.
    pub fn secondary_flushed_seq(&self) -> Option<Seq> {
        self.connection
            .flushed
            .get()
            .copied()
            .filter(|seq| *seq > 0)
    }

    /// Returns true if the secondary knows the queries about known differences. Sends an empty
    /// query if it has not responded to any yet.
    pub fn can_record_differences(&mut self) -> Result<bool, BulkError> {
        if self.connection.features.get().is_none() {
            let request = QueryRequest::Stats(Vec::new());
            self.send(&Query { number: 0, request }, 0)?;
            self.receive()?;
        }
        Ok(self.has_feature(op::RECORDS_DIFFERENCES))
    }

    /// Returns the underlying link.
    pub fn link(&self) -> Arc<Link> {
        self.connection.link.clone()
    }

    /// Ends the session after this connection has failed, because only a new session opens another.
    pub fn end_session(self, reason: String) {
        if let Some((primary, epoch)) = self.connection.session.get() {
            primary.disconnect_session(*epoch, (reason, EngineReason::ConnectionLost));
        }
    }

    /// Waits briefly for the end of the session. A secondary that fails closes both connections,
    /// but reports the cause only on the ordered one.
    fn wait_for_cause_of_failure(&self) {
        let deadline = Instant::now() + FAILURE_REPORT_TIMEOUT;
        while let Some((primary, _)) = self.connection.session.get()
            && self.is_session_alive()
            && Instant::now() < deadline
        {
            primary.wait_for_next_ack(DRAIN_POLL_INTERVAL);
        }
    }

    fn is_session_alive(&self) -> bool {
        self.connection
            .session
            .get()
            .is_none_or(|(primary, epoch)| primary.connected_session_epoch() == Some(*epoch))
    }

    /// Returns the epoch (the primary's counter of replication sessions) of the session that the
    /// connection is tied to.
    pub fn epoch(&self) -> Option<u32> {
        self.connection.session.get().map(|(_, epoch)| *epoch)
    }
}

impl BulkClient {
    /// Delivers one response to its client, or waits briefly for more data.
    fn read_for_all_clients(&self, reader: &mut FrameReader<Receiver>) -> Result<(), BulkError> {
        if let Some(frame) = reader.next_frame()? {
            if frame.header.kind != kind::ANSWER {
                return Err(BulkError::UnexpectedFrame {
                    kind: frame.header.kind,
                });
            }
            self.connection
                .flushed
                .get_or_init(|| frame.header.after.get());
            self.connection
                .features
                .get_or_init(|| frame.header.aux.get());
            let recipient = self.connection.recipients.lock().pop_front();
            let recipient = recipient.ok_or(BulkError::UnexpectedResponse)?;
            // The client may have stopped waiting.
            let _ = recipient.send(op::decode(frame.body)?);
        } else if self
            .connection
            .link
            .wait_readable(Duration::from_millis(100))?
        {
            reader
                .fill_buffer()
                .inspect_err(|_| self.wait_for_cause_of_failure())?;
        } else if !self.is_session_alive() {
            return Err(BulkError::SessionClosed);
        }
        Ok(())
    }

    /// Fetches all dirty regions of the secondary.
    pub fn fetch_dirty_regions(&mut self) -> Result<DirtySet, BulkError> {
        let (mut keys, mut number) = (Vec::new(), 0);
        loop {
            number += 1;
            let query = Query {
                number,
                request: QueryRequest::Marks(keys.len() as u64),
            };
            self.send(&query, 0)?;
            match self.receive()?.result {
                QueryResult::Marks {
                    keys: part,
                    id_high_water_mark: id_high_water,
                    more,
                } => {
                    let more = more && !part.is_empty() && keys.len() < ACTIVITY_LOG_SLOTS_MAX;
                    keys.extend(part);
                    if !more {
                        return Ok(DirtySet::from_wire(keys, id_high_water));
                    }
                }
                _ => return Err(BulkError::UnexpectedResponse),
            }
        }
    }
}

impl Drop for BulkConnection {
    fn drop(&mut self) {
        self.link.shutdown();
    }
}

impl BulkChannel for BulkClient {
    fn send(&mut self, query: &Query, after: Seq) -> Result<(), BulkError> {
        let mut frame = Vec::new();
        let header = &mut Header::new(kind::QUERY)
            .with_directory(self.directory)
            .with_sequence(0, after);
        let connection = &self.connection;
        let mut sealer = connection.sealer.lock();
        sealer.seal(header, &op::encode(query), &[], &mut frame)?;
        connection.recipients.lock().push_back(self.inbox.0.clone());
        let sent = connection.link.send_all(&frame);
        Ok(sent.inspect_err(|_| self.wait_for_cause_of_failure())?)
    }

    fn receive(&mut self) -> Result<QueryResponse, BulkError> {
        loop {
            let reader = self.connection.reader.try_lock();
            let patience = Duration::from_millis(u64::from(reader.is_none()));
            if let Ok(response) = self.inbox.1.recv_timeout(patience) {
                return Ok(response);
            }
            if self
                .deadline
                .is_some_and(|deadline| Instant::now() > deadline)
            {
                return Err(BulkError::TimedOut);
            }
            if let Some(mut reader) = reader {
                self.read_for_all_clients(&mut reader)?;
            }
        }
    }

    fn has_feature(&self, feature: u32) -> bool {
        let features = self.connection.features.get();
        features.is_some_and(|features| features & feature != 0)
    }
}

impl PeerCopy for BulkClient {
    fn save_early(&self, id: ObjectId, range: Range<u64>) -> Option<u64> {
        if !self.has_feature(op::SAVES_EARLY) || !self.is_session_alive() {
            return None;
        }
        let mut client = self.share(self.directory);
        client.deadline = Some(Instant::now() + EARLY_SAVE_RESPONSE_TIMEOUT);

        let request = QueryRequest::SaveEarly(id, range.start, range.end);
        let sent = client.send(&Query { number: 0, request }, 0);
        match sent.and_then(|()| client.receive()).map(|it| it.result) {
            Ok(QueryResult::SavedEarly(bytes)) => return bytes,
            Ok(_) | Err(BulkError::TimedOut | BulkError::SessionClosed) => {}
            Err(err) => client.end_session(format!("a request to the secondary failed: {err}")),
        }
        None
    }

    fn query(&self, request: QueryRequest) -> Option<QueryResult> {
        let (primary, _) = self.connection.session.get()?;
        // The session is checked last, so that the number belongs to it and covers every change.
        let after = primary.last_seq_of_current_session();
        if primary.mode() != Mode::Mirror || !self.is_session_alive() || !primary.flush_queue() {
            return None;
        }
        let mut client = self.share(self.directory);
        client.deadline = Some(Instant::now() + FETCH_TIMEOUT);
        let sent = client.send(&Query { number: 0, request }, after);
        match sent.and_then(|()| client.receive()) {
            Ok(response) => return Some(response.result),
            Err(err @ BulkError::TimedOut) => {
                tracing::warn!(%err, "failed to read data from the secondary");
                return Some(QueryResult::Unreadable);
            }
            Err(BulkError::SessionClosed) => {}
            Err(err) => client.end_session(format!("a request to the secondary failed: {err}")),
        }
        None
    }
}
