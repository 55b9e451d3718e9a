//! The event queue of the simulation. The order of events depends only on the seed.

use super::engine::Frame;
use cluster_core::controller::{Input, Session};
use cluster_core::failover::{AdvertisedState, Command, OnFailure};
use cluster_core::heartbeat::Heartbeat;
use cluster_core::quorum::lease::LeaseMessage;
use cluster_core::quorum::{ConsentRequest, ConsentResponse, witness};
use cluster_core::replica::Generation;
use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::rc::Rc;

/// Milliseconds of simulated global time, which no simulated process can read.
pub type Ms = u64;

/// A process on a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Proc {
    /// The cluster daemon.
    Daemon,
    /// The module's engine.
    Engine,
    /// The application.
    App,
}

/// The payload of a packet.
#[derive(Clone, Debug)]
pub(super) enum Body {
    Heartbeat(Heartbeat),
    Advertisement {
        epoch: u64,
        version: u64,
        facts: Rc<AdvertisedState>,
        hold: cluster_core::hold::Hold,
    },
    AdvertisementAck {
        epoch: u64,
        version: u64,
        by: u64,
    },
    ConsentRequest {
        requester: Proc,
        run: u32,
        request: Rc<ConsentRequest>,
    },
    ConsentResponse {
        requester: Proc,
        run: u32,
        next: Generation,
        response: ConsentResponse,
    },
    Lease {
        session: Session,
        message: LeaseMessage,
    },
    Resignation(Generation),
    Connect {
        session: u32,
    },
    Accept {
        session: u32,
    },
    Stream {
        session: u32,
        number: u32,
        frame: Frame,
    },
    Closed {
        session: u32,
    },
    WitnessRequest {
        requester: Proc,
        run: u32,
        request: Rc<witness::WitnessRequest>,
    },
    WitnessReply {
        requester: Proc,
        run: u32,
        reply: Rc<witness::Reply>,
    },
    Ping {
        requester: Proc,
        run: u32,
    },
    Pong {
        requester: Proc,
        run: u32,
    },
}

/// The index of the quorum host, which is the witness or the tiebreaker.
pub(super) const QUORUM_HOST: usize = 2;

/// A packet. `network` applies only between the nodes, because there is a single path to the quorum
/// host.
#[derive(Clone, Debug)]
pub(super) struct Packet {
    pub from: usize,
    pub to: usize,
    pub network: usize,
    pub body: Body,
}

/// A simulation event. `run` distinguishes successive starts of a process.
#[derive(Clone, Debug)]
pub(super) enum SimEvent {
    Packet(Box<Packet>),
    DaemonTick {
        node: usize,
        run: u32,
    },
    /// The engine or application with this run ID reports to the daemon.
    Report {
        node: usize,
        from: Proc,
        run: u32,
        input: Box<Input>,
    },
    EngineTick {
        node: usize,
        run: u32,
    },
    EngineUp {
        node: usize,
        run: u32,
    },
    Write {
        node: usize,
        run: u32,
    },
    AppStarted {
        node: usize,
        run: u32,
    },
    AppStopped {
        node: usize,
        run: u32,
    },
    Boot {
        node: usize,
    },
    DaemonStart {
        node: usize,
        boot: u32,
    },
    /// A fence device cuts the power of `node`.
    PowerSwitch {
        node: usize,
    },
    AgentExits {
        node: usize,
        boot: u32,
        started: cluster_core::Moment,
        succeeds: bool,
    },
    QuorumHostUp,
    DiskReturns {
        node: usize,
    },
    RestoreLinks {
        change: u32,
    },
    Flap {
        change: u32,
        remaining: u32,
        mask: u8,
        period: Ms,
    },
    EndPacketFaults {
        change: u32,
    },
    Operator {
        node: usize,
        command: Command,
    },
    Check {
        node: usize,
        on_failure: Option<OnFailure>,
    },
    Fault {
        index: usize,
    },
}

#[derive(Clone, Debug)]
struct ScheduledEvent {
    at: Ms,
    sequence: u64,
    event: SimEvent,
}

impl PartialEq for ScheduledEvent {
    fn eq(&self, other: &ScheduledEvent) -> bool {
        (self.at, self.sequence) == (other.at, other.sequence)
    }
}

impl Eq for ScheduledEvent {}

impl PartialOrd for ScheduledEvent {
    fn partial_cmp(&self, other: &ScheduledEvent) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for ScheduledEvent {
    /// The order is reversed, because `BinaryHeap` pops the greatest element and the earliest must
    /// come first.
    fn cmp(&self, other: &ScheduledEvent) -> Ordering {
        (other.at, other.sequence).cmp(&(self.at, self.sequence))
    }
}

/// The pending events. Events with the same time are processed in insertion order.
#[derive(Clone, Debug, Default)]
pub(super) struct Queue {
    heap: BinaryHeap<ScheduledEvent>,
    sequence: u64,
}

impl Queue {
    pub fn push(&mut self, at: Ms, event: SimEvent) {
        self.sequence += 1;
        self.heap.push(ScheduledEvent {
            at,
            sequence: self.sequence,
            event,
        });
    }

    /// Removes and returns the next event if it is due at or before `end`.
    pub fn pop_due(&mut self, end: Ms) -> Option<(Ms, SimEvent)> {
        if self.heap.peek()?.at > end {
            return None;
        }
        self.heap.pop().map(|slot| (slot.at, slot.event))
    }
}
