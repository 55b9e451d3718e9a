//! What a node knows when it decides, and the conditions of the table on it, each with its words.

use super::event::{Accept, Facts};
use super::{Phase, Policy, RestartBudget, State};
use crate::heartbeat::Presence;
use crate::quorum::QuorumKind;
use crate::quorum::fence::{Requirement, requirement};
use crate::replica::{
    Candidate, Data, Leader, NoLeader, Relation, Replica, Right, Role, elect, relation,
};
use crate::{Moment, NodeId};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// What went wrong with a module on a node last, until it is cured: for people, and for what they are told to do.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Trouble {
    /// With what.
    pub of: Culprit,
    /// In its words.
    pub why: String,
}

/// What went wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Culprit {
    /// The application did not start, or ended.
    Application,
    /// A check of it.
    Check,
    /// The copy: its directory, its disk, the session with the other node.
    Copy,
    /// What only a newer version knows.
    #[serde(other)]
    Other,
}

/// All that guards look at.
#[derive(Clone, Debug)]
pub struct View {
    /// The configuration.
    pub policy: Policy,
    pub node: NodeId,
    /// The moment of the event.
    pub now: Moment,
    /// Where the machine is.
    pub phase: Phase,
    /// This node's data.
    pub replica: Replica,
    /// Whether the peer is heard.
    pub presence: Presence,
    /// When the peer fell silent that had been heard until then.
    pub lost_at: Option<Moment>,
    /// Long enough for what can wait.
    pub steady: bool,
    /// What it said last.
    pub peer: Option<Facts>,
    /// The engines have a session.
    pub replication: bool,
    /// Both have everything.
    pub in_sync: bool,
    /// This node followed in sync, and nothing but the loss of the primary came after.
    pub live: bool,
    /// Failures of the application.
    pub restart_budget: RestartBudget,
    /// A check that wants nothing served.
    pub check: Option<String>,
    /// What the operator accepts, while a promotion is looked at.
    pub accept: Option<Accept>,
    /// Why the last thing happened.
    pub why: String,
    /// What went wrong last and is not cured.
    pub trouble: Option<Trouble>,
    /// The peer would run the application with another configuration than is wanted here.
    pub peer_stale: bool,
    /// A verify or repair is running. A failback would interrupt it, and could return the module to
    /// the damaged copy.
    pub is_verifying: bool,
    /// The peer gave this node the lead in order, and was not in sync with it since.
    pub handed: bool,
    /// When this is over, stay stopped.
    pub then_stop: bool,
    /// Both stop.
    pub stops_all: bool,
    /// Another server was put in this one's place.
    pub replaced: Option<String>,
    /// Nothing is tried before.
    pub rest_until: Moment,
}

impl View {
    /// Nothing known but the configuration.
    pub fn new(node: NodeId, policy: Policy, now: Moment) -> View {
        View {
            policy,
            node,
            now,
            phase: Phase::Stopped,
            replica: Replica::default(),
            presence: Presence::Unknown,
            lost_at: None,
            steady: false,
            peer: None,
            replication: false,
            in_sync: false,
            live: false,
            restart_budget: RestartBudget::default(),
            check: None,
            accept: None,
            why: String::new(),
            trouble: None,
            peer_stale: false,
            is_verifying: false,
            handed: false,
            then_stop: false,
            stops_all: false,
            replaced: None,
            rest_until: Moment::ZERO,
        }
    }

    /// Whether a question asked now is late ([`crate::quorum::LeadRequest::new`]): the peer did not fall silent just now, so it may have gone on long ago.
    pub fn asks_late(&self) -> bool {
        self.lost_at
            .is_none_or(|at| self.now.saturating_sub(at) > self.policy.profile.pulse * 5)
    }

    /// This node as a candidate.
    pub fn party(&self) -> Candidate {
        Candidate {
            node: self.node,
            replica: self.policy.weigh(self.replica.clone()),
            willing: !self.phase.departing()
                && !self.exhausted()
                && self.check.is_none()
                && self.replaced.is_none(),
            serving: self.phase.leads(),
        }
    }

    /// What the peer is told.
    pub fn facts(&self) -> Facts {
        Facts {
            party: self.party(),
            state: self.phase.state(self.in_sync),
            offers: self.phase == Phase::HandOffer,
            stops_all: self.stops_all && self.phase.departing(),
        }
    }

    /// What the peer said, while it is heard.
    pub fn heard(&self) -> Option<&Facts> {
        self.peer
            .as_ref()
            .filter(|_| self.presence == Presence::Heard)
    }

    /// The peer, while it serves.
    pub fn serving(&self) -> Option<&Facts> {
        self.heard().filter(|facts| facts.party.serving)
    }

    /// This node's data against the peer's.
    pub fn relation(&self) -> Option<Relation> {
        self.heard()
            .map(|facts| relation(&self.replica, &facts.party.replica))
    }

    /// Who of the two leads.
    pub fn leader(&self) -> Option<Leader> {
        self.heard()
            .map(|facts| elect(&self.party(), &facts.party, self.policy.resolves()))
    }

    /// Nobody leads, for this reason.
    pub fn nobody(&self, why: NoLeader) -> bool {
        self.leader() == Some(Leader::Nobody(why))
    }

    /// The application has failed too often here.
    pub fn exhausted(&self) -> bool {
        self.restart_budget
            .within(self.now, self.policy.restart_window)
            > self.policy.max_restarts
    }

    /// The secondary has everything, is heard and would lead.
    pub fn peer_ready(&self) -> bool {
        let ready = |facts: &Facts| facts.state == State::Second && facts.party.willing;
        // What it says of itself may be from before it knew that it has everything.
        self.heard().is_some_and(ready)
    }

    /// The peer is there, and would lead once it has everything. While it gives the lead away it is about to be.
    pub fn peer_returns(&self) -> bool {
        self.policy.failover
            && self
                .heard()
                .is_some_and(|facts| facts.party.willing || facts.offers)
    }

    /// Histories parted, both serve, and by rule the peer's wins: its primary led the last common generation.
    pub fn peer_wins_split(&self) -> bool {
        let rule = self.policy.resolves() && self.serving().is_some();
        rule && matches!(self.relation(), Some(Relation::Parted { .. }))
            && self.leader() == Some(Leader::Peer)
    }

    /// This node may ask to lead while the peer is lost.
    pub fn may_lead_alone(&self) -> bool {
        self.hindrance().is_none()
    }

    /// What keeps this node from leading while the peer is lost.
    pub fn hindrance(&self) -> Option<Hindrance> {
        let replica = &self.replica;
        let secondary = replica.role != Role::Primary;
        match replica.data {
            _ if replica.current.is_none() => Some(Hindrance::NoData),
            Data::Inconsistent => Some(Hindrance::Inconsistent),
            Data::Outdated => Some(Hindrance::Outdated),
            Data::Uptodate if replica.right == Right::Peer => Some(Hindrance::RightAtPeer),
            Data::Uptodate
                if !replica.whole && (secondary || !self.policy.start_after_power_cut) =>
            {
                Some(Hindrance::PowerCut)
            }
            Data::Uptodate if self.needs_consent() => Some(Hindrance::ConsentNeeded),
            Data::Uptodate if secondary && !self.policy.failover && self.policy.lags => {
                Some(Hindrance::MayLag)
            }
            Data::Uptodate if secondary && !self.policy.failover => Some(Hindrance::FailoverOff),
            // Nobody could tell it whether the primary went on without it meanwhile.
            Data::Uptodate if secondary && !self.policy.kind.remembers() && !self.live => {
                Some(Hindrance::SecondaryWaits)
            }
            Data::Uptodate => None,
        }
    }

    /// Returns true if fencing arbitrates, but this node may not fence its peer.
    pub fn needs_consent(&self) -> bool {
        self.policy.arbitrates_by_fencing && requirement(&self.replica) == Requirement::Consent
    }

    /// The word that a promotion wants from the operator now.
    pub fn needed(&self) -> Option<Accept> {
        match (self.heard(), self.relation()) {
            _ if self.replica.current.is_none() => Some(Accept::First),
            _ if self.replica.data == Data::Inconsistent => Some(Accept::Inconsistent),
            (Some(_), Some(Relation::Parted { .. } | Relation::Unrelated)) => Some(Accept::Split),
            (Some(_), _) if self.leader() == Some(Leader::Me) => None,
            (Some(_), _) => Some(Accept::Outdated),
            (None, _) => match self.hindrance() {
                None | Some(Hindrance::FailoverOff) => None,
                Some(_) => Some(Accept::Outdated),
            },
        }
    }

    /// For sentences.
    pub fn quorum(&self) -> &'static str {
        match self.policy.kind {
            QuorumKind::None => "node",
            kind => kind.words(),
        }
    }
}

/// What keeps a node from leading while the peer is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hindrance {
    /// Nothing to lead with.
    NoData,
    /// Half a copy.
    Inconsistent,
    /// The peer went on.
    Outdated,
    /// The witness was away: the primary survives.
    RightAtPeer,
    /// What was acknowledged from memory may be missing here.
    PowerCut,
    /// This node may have been fenced, or the peer may have started without fencing it.
    ConsentNeeded,
    /// What was flushed may not have arrived here (`ack = async`): the operator decides.
    MayLag,
    /// The operator does not want it.
    FailoverOff,
    /// Former secondary, started anew, and nobody remembers.
    SecondaryWaits,
}

/// A condition on what is known.
#[derive(Clone, Copy, Debug)]
pub struct Guard {
    /// For the document.
    pub words: &'static str,
    /// Whether it holds.
    pub test: fn(&View) -> bool,
}

macro_rules! guards {
    ($($name:ident $words:literal $test:expr;)*) => {
        $(#[doc = concat!("Condition: ", $words)] pub const $name: Guard = Guard { words: $words, test: $test };)*
    };
}

fn behind(view: &View) -> bool {
    matches!(
        view.relation(),
        Some(Relation::Behind | Relation::Same | Relation::Empty)
    )
}

fn lost(view: &View) -> bool {
    view.presence == Presence::Lost
}

fn hinders(view: &View, hindrance: Hindrance) -> bool {
    lost(view) && view.hindrance() == Some(hindrance)
}

fn restart_left(view: &View) -> bool {
    view.restart_budget
        .within(view.now, view.policy.restart_window)
        < view.policy.max_restarts
}

/// Nobody sends anything, or asks for this node's consent.
fn peer_done(view: &View) -> bool {
    let done = view
        .heard()
        .is_some_and(|facts| matches!(facts.state, State::Alone | State::Stop));
    !view.replication && (lost(view) || done)
}

fn ready(view: &View) -> bool {
    view.in_sync && view.peer_ready()
}

guards! {
    ALWAYS "" |_| true;
    REPLACED "another server has this one's place" |view| view.replaced.is_some();
    RESTING "resting" |view| view.now < view.rest_until;
    CHECK_FAILS "a check wants nothing served" |view| view.check.is_some();
    EXHAUSTED "failed too often" View::exhausted;
    PEER_SERVES "peer serves, data continues ours" |view| view.serving().is_some() && behind(view);
    PEER_SERVES_SPLIT "peer serves another history, resolved by rule" |view| {
        view.serving().is_some() && view.policy.resolves() && matches!(view.relation(), Some(Relation::Parted { .. }))
    };
    PEER_SERVES_OTHER "peer serves, data do not fit" |view| view.serving().is_some() && !behind(view);
    I_LEAD "peer heard, this node leads" |view| view.leader() == Some(Leader::Me);
    PEER_LEADS "peer heard, it leads" |view| view.leader() == Some(Leader::Peer);
    PEER_LEADS_STILL "peer heard, it leads and has not given way" |view| {
        let gave_way = view.heard().and_then(|facts| facts.party.replica.yielded_to);
        view.leader() == Some(Leader::Peer) && (gave_way.is_none() || gave_way != view.replica.intent)
    };
    NOBODY_FIRST "no data anywhere" |view| {
        view.nobody(NoLeader::First) || view.heard().is_none() && view.presence != Presence::Unknown && view.replica.current.is_none()
    };
    NOBODY_SPLIT "histories parted" |view| view.nobody(NoLeader::Split);
    NOBODY_UNRELATED "unrelated data" |view| view.nobody(NoLeader::Unrelated);
    NOBODY_UNWILLING "who has everything does not serve" |view| view.nobody(NoLeader::Unwilling);
    NOBODY_UNUSABLE "no usable data" |view| view.nobody(NoLeader::Unusable);
    PEER_UNKNOWN "peer not heard yet" |view| view.heard().is_none() && !lost(view);
    LOST_INCONSISTENT "peer lost, half a copy" |view| hinders(view, Hindrance::Inconsistent);
    LOST_OUTDATED "peer lost, outdated" |view| hinders(view, Hindrance::Outdated);
    LOST_RIGHT_AT_PEER "peer lost, agreed that it survives" |view| hinders(view, Hindrance::RightAtPeer);
    LOST_POWER_CUT "peer lost, own memory lost" |view| hinders(view, Hindrance::PowerCut);
    LOST_CONSENT_NEEDED "peer lost, this node may not fence it" |view| lost(view) && view.needs_consent();
    LOST_MAY_LAG "peer lost, which answered ahead of this node" |view| hinders(view, Hindrance::MayLag);
    LOST_FAILOVER_OFF "peer lost, failover off" |view| hinders(view, Hindrance::FailoverOff);
    LOST_SECONDARY "peer lost, former secondary, nobody remembers" |view| hinders(view, Hindrance::SecondaryWaits);
    LOST_MAY_LEAD "peer lost, may lead" |view| lost(view) && view.may_lead_alone();
    ALL_LOST "replication and all heartbeats lost" |view| lost(view) && !view.replication;
    ALL_LOST_MAY_LEAD "replication and all heartbeats lost, may lead" |view| lost(view) && !view.replication && view.may_lead_alone();
    IDLE_I_LEAD "no session, peer does not serve, this node leads" |view| {
        !view.replication && view.serving().is_none() && view.leader() == Some(Leader::Me)
    };
    IDLE "no session, peer heard and does not serve" |view| {
        !view.replication && view.heard().is_some() && view.serving().is_none()
    };
    SUPERSEDED "peer has newer data" |view| view.relation() == Some(Relation::Behind);
    LOSES_SPLIT "both serve, by rule the peer's history wins" View::peer_wins_split;
    BOTH_SERVE "both serve, and no rule resolves it" |view| {
        let parted = matches!(view.relation(), Some(Relation::Parted { .. } | Relation::Unrelated));
        parted && view.serving().is_some() && !view.policy.resolves()
    };
    IN_SYNC "in sync" |view| view.in_sync;
    RESTART_LEFT "restarts left" restart_left;
    PAUSE_DUE "failed again and again" |view| view.now < view.restart_budget.not_before();
    PEER_DONE "no session; peer goes on alone, has stopped or is lost" peer_done;
    PEER_READY "secondary ready" ready;
    PEER_STALE "secondary ready, but with another configuration" |view| ready(view) && view.peer_stale;
    GAVE_UP "nobody ordered it" |view| view.trouble.is_some() && !view.then_stop;
    EXHAUSTED_HERE "failed too often, nobody ordered it" |view| view.exhausted() && !view.then_stop;
    MAY_RETURN "handed over by the peer, which is not in sync since and would take it back" |view| {
        view.handed && !view.then_stop && view.peer_returns()
    };
    RETURN_DUE "failed too often; handed over by the peer, which is not in sync since and would take it back" |view| {
        view.exhausted() && view.handed && !view.then_stop && !ready(view) && view.peer_returns()
    };
    FAILOVER_READY "secondary ready, failover on" |view| ready(view) && view.policy.failover;
    THEN_STOP "to be stopped" |view| view.then_stop;
    STOP_DUE "to be stopped, or failed too often" |view| view.then_stop || view.exhausted();
    GIVEN_UP "secondary lost, not to be stopped" |view| !ready(view) && !view.then_stop;
    PREFERRED_READY "preferred node ready and steady, with the same configuration" |view| {
        let preferred = view.policy.preferred.is_some_and(|node| node != view.node);
        preferred && view.policy.failback && view.policy.failover && view.steady && ready(view) && !view.peer_stale && !view.is_verifying
    };
    ACCEPT_FIRST "accepts: first; no data anywhere, peer serves nothing" |view| {
        let nothing = view.relation().is_none_or(|relation| relation == Relation::Empty);
        view.accept == Some(Accept::First) && view.replica.current.is_none() && view.serving().is_none() && nothing
    };
    ACCEPT_SPLIT_SERVING "accepts: split; both serve" |view| {
        let parted = matches!(view.relation(), Some(Relation::Parted { .. } | Relation::Unrelated));
        parted && view.accept == Some(Accept::Split)
    };
    PEER_HAS_IT "peer serves" |view| view.serving().is_some();
    WORD_FITS "accepts what is lost" |view| {
        let needed = view.needed();
        needed.is_some() && needed != Some(Accept::First) && view.accept == needed
    };
    NO_WORD_NEEDED "nothing is lost" |view| view.needed().is_none();
}
