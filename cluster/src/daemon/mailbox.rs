//! What reaches a module's thread, from wherever it comes, and what it shows of the module. Types only: everybody may send and read.

pub use crate::controller::Refusal;

use crate::api::status::{CanFailOver, CheckStatus, Standing};
use crate::engine::News;
use crate::failover::{Command, Facts, Readiness};
use crate::heartbeat::Presence;
use crate::module::application::AppEvent;
use crate::module::checks::{self, CheckEvent, CheckLines, Checks};
use crate::quorum::lease::{self, LeaseMessage};
use crate::quorum::{Answer, PeerQuestion, witness};
use crate::replica::Generation;
use crate::{NodeId, arbiter};
use crossbeam::channel::Sender;
use fsrepl::node::api::{Directory, KeptTree, PutBack, Resync};
use fsrepl::report::Failure;
use serde::{Deserialize, Serialize};
use std::ops::{Deref, DerefMut};
use std::time::{Instant, SystemTime};

/// What the quorum answered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum QuorumNews {
    Known(witness::Reply),
    /// The tiebreaker.
    Pong,
}

impl From<QuorumNews> for lease::LeaseEvent {
    fn from(answer: QuorumNews) -> lease::LeaseEvent {
        match answer {
            QuorumNews::Known(reply) => lease::LeaseEvent::Witness(reply),
            QuorumNews::Pong => lease::LeaseEvent::Pong,
        }
    }
}

/// What a script that moves a virtual address is asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddressOrder {
    /// The address leads to this node.
    Take,
    /// This node gives it up; the other one may have taken it already.
    Give,
}

impl AddressOrder {
    /// As the script is told.
    pub fn word(self) -> &'static str {
        match self {
            AddressOrder::Take => "add",
            AddressOrder::Give => "remove",
        }
    }
}

/// One thing that happened.
pub enum Mail {
    /// The engine of this number.
    Engine(u64, News),
    /// The peer says of itself.
    Peer(Box<Facts>),
    /// Whether it is heard.
    Presence(Presence),
    /// It has been heard for long.
    Steady(bool),
    /// The application.
    App(AppEvent),
    Check(CheckEvent),
    /// The question of this number was answered.
    Asked(u64, arbiter::Outcome),
    /// The peer wants to go on without this node. None: it cannot be answered now.
    Question(Box<PeerQuestion>, Sender<Option<Answer>>),
    /// About where the right to go on is, in a session of a generation.
    Word(Generation, u64, LeaseMessage),
    /// What the quorum says, and when it was asked.
    Quorum(QuorumNews, Instant),
    /// The operator; what follows, in words.
    Command(Command, Sender<Result<String, Refusal>>),
    /// What would follow, in words and by its reason's code.
    Try(Command, Sender<Result<(String, &'static str), Refusal>>),
    /// The machine goes down: the same, but what the operator wants for good stays.
    Passing(Command, Sender<Result<String, Refusal>>),
    /// The state from before an unfinished resync is to be put back, or, with true, only whether it could be.
    PutBack(bool, Sender<Result<PutBack, Failure>>),
    /// The directory is covered while nothing runs on it, or open to edit.
    Guard(bool),
    /// Its folder has changed and no setting has: only the digest is another one.
    Files(std::sync::Arc<crate::config::Module>),
    /// A datagram of a farm's server on that node.
    FarmBeat(NodeId, Vec<u8>),
    /// A farm's server takes no new clients, or does again.
    Drain(bool),
    /// The operator switches checks on or off.
    Checks(bool),
    /// A virtual address is gone for good.
    AddressLost(String),
    /// A script did not move a virtual address, and why.
    AddressScript(AddressOrder, String),
    /// Modules that this one depends on serve here, or the first that does not.
    Depends(Option<String>),
    /// Another server was put in this one's place, in the operator's words: nothing may be served here.
    Replaced(String),
    /// The other node has another server, with an empty disk.
    PeerReplaced(Sender<Result<(), Failure>>),
    /// What both nodes must have alike, as it is here.
    Alike(CheckLines),
    /// The daemon ends; what runs stays.
    End,
}

/// One module on one node, as the other nodes are told.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Snapshot {
    /// What it is; read through this struct.
    #[serde(flatten)]
    pub here: Standing,
    /// `mirror`, `farm`, `service`.
    pub kind: String,
    /// It serves, and is ready: the health answer.
    pub serves: bool,
    pub resync: Option<Resync>,
    /// How each directory is, where there are several.
    pub directories: Vec<Directory>,
    /// The newest trees that gave way and are kept here.
    pub kept: Vec<KeptTree>,
    pub can_fail_over: CanFailOver,
    /// Addresses that are on here.
    pub addressed: bool,
    /// Automatic failover.
    pub failover_on: bool,
    /// Checks run.
    pub checks_on: bool,
    pub checks: Vec<CheckStatus>,
    /// What both nodes must have alike, as it is here.
    pub alike: CheckLines,
    /// Digest of the configuration that this node runs, or would run, the module with.
    pub config: String,
}

impl Deref for Snapshot {
    type Target = Standing;

    fn deref(&self) -> &Standing {
        &self.here
    }
}

impl DerefMut for Snapshot {
    fn deref_mut(&mut self) -> &mut Standing {
        &mut self.here
    }
}

/// RFC 3339 with fractions.
pub fn rfc3339(time: SystemTime) -> String {
    humantime::format_rfc3339_millis(time).to_string()
}

impl Snapshot {
    /// Of a module without a replica.
    pub fn plain(
        kind: &str,
        state: &str,
        readiness: Readiness,
        reason: &str,
        code: &str,
    ) -> Snapshot {
        Snapshot {
            here: Standing {
                state: state.into(),
                readiness,
                reason: reason.into(),
                reason_code: code.into(),
                since: Some(String::new()),
                data: Some(String::new()),
                phase: state.into(),
                ..Standing::default()
            },
            kind: kind.into(),
            serves: state == "UP" && readiness == Readiness::Ready,
            can_fail_over: CanFailOver::no("there is no secondary", "not_a_mirror"),
            checks_on: true,
            ..Snapshot::default()
        }
    }
}

/// For `status`.
pub fn checks_shown(checks: &Checks) -> Vec<CheckStatus> {
    let one = |check: &checks::Status| CheckStatus {
        name: check.name.clone(),
        ok: check.ok,
        since: Some(rfc3339(check.since)),
        output: Some(check.output.clone()),
        node: None,
    };
    checks.status().iter().map(one).collect()
}

/// What a peer is told of a module.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Shown {
    /// For decisions; none for modules that need none.
    pub facts: Option<Facts>,
    /// For people.
    pub snapshot: Snapshot,
}
