//! The primary's replication state machine, as one transition table. It is pure: it maps an event
//! to an action, which [`super::primary`] performs.
use crate::id::ObjectId;
use fsrepl_net::transport::TcpSendStats;
use fsrepl_net::wire::WireError;
use fsrepl_types::report::EngineReason;
use serde::{Deserialize, Serialize};
use strum::IntoStaticStr;

/// The point at which a write is acknowledged to the application.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoStaticStr)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum Ack {
    /// A write is acknowledged when the secondary has applied it in memory. `fsync` waits for both
    /// disks.
    #[default]
    Memory,
    /// A write is acknowledged when both nodes have it on stable storage.
    Disk,
    /// A write is acknowledged when this node has applied it and queued it for sending. `fsync`
    /// waits until the file is on both disks and the secondary has applied all earlier changes,
    /// which it does not flush.
    Fsync,
    /// A write is acknowledged when this node has applied it. `fsync` waits only for the local
    /// disk. The replication lag has the same bounds as with `Fsync`, and a failure of the
    /// primary's host may lose flushed data.
    Async,
}

/// A name that does not denote an acknowledgement mode.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown mode `{name}`: use `fsync`, `memory`, `disk` or `async`")]
pub struct ParseAckError {
    name: String,
}

impl std::str::FromStr for Ack {
    type Err = ParseAckError;

    fn from_str(text: &str) -> Result<Self, ParseAckError> {
        match text {
            "memory" => Ok(Ack::Memory),
            "disk" => Ok(Ack::Disk),
            "fsync" => Ok(Ack::Fsync),
            "async" => Ok(Ack::Async),
            _ => Err(ParseAckError {
                name: text.to_owned(),
            }),
        }
    }
}

/// The replication mode, which determines how operations are sent and acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Operations are not sent and are acknowledged immediately.
    Alone,
    /// A resync is running, with this session number (epoch). Operations are sent if their object
    /// is already in sync, and are acknowledged immediately.
    Syncing(u32),
    /// Operations are sent, and are acknowledged after the secondary confirms them, or early with
    /// `--ack fsync` and `async`.
    Mirror,
    /// The secondary is lost but not yet recorded as outdated. Operations are not sent, and are
    /// acknowledged only within the write-behind limits.
    Suspended,
}

/// An input of the state machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// A secondary has accepted the connection, and a resync starts with this session number
    /// (epoch).
    Attached(u32),
    /// The resync has sent everything.
    Synced,
    /// The connection has closed.
    Lost,
    /// The loss of the secondary is recorded durably, and the arbiter has granted degraded mode.
    Granted,
}

/// The side effect of a transition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// No side effect.
    Continue,
    /// Suspend all operations that are waiting for the secondary, without acknowledging them.
    Suspend,
    /// Complete the suspended operations.
    Resume,
}

impl Mode {
    /// Returns the next mode and its action, or `None` if `event` is invalid in this mode.
    ///
    /// | mode | event | next | action | rationale |
    /// |---|---|---|---|---|
    /// | Alone | Attached | Syncing | Continue | the secondary is connected but differs |
    /// | Syncing | Synced | Mirror | Continue | it has every acknowledged change |
    /// | Syncing | Lost | Alone | Continue | no acknowledgement depended on it |
    /// | Mirror | Lost | Suspended | Suspend | it may be promoted until recorded as outdated |
    /// | Suspended | Granted | Alone | Resume | it can no longer be promoted |
    pub fn transition(self, event: Event) -> Option<(Mode, Action)> {
        match (self, event) {
            (Mode::Alone, Event::Attached(session)) => {
                Some((Mode::Syncing(session), Action::Continue))
            }
            (Mode::Syncing(_), Event::Synced) => Some((Mode::Mirror, Action::Continue)),
            (Mode::Syncing(_), Event::Lost) => Some((Mode::Alone, Action::Continue)),
            (Mode::Mirror, Event::Lost) => Some((Mode::Suspended, Action::Suspend)),
            (Mode::Suspended, Event::Granted) => Some((Mode::Alone, Action::Resume)),
            _ => None,
        }
    }
}

// The reasons for which the primary loses a connection, as operator messages with stable codes.

/// A human-readable reason and its stable reason code.
pub type Reason = (String, EngineReason);

/// The secondary's report that it failed to apply an operation or to flush.
#[derive(Clone, Debug)]
pub struct StoreFailure {
    /// The reason, for the operator.
    pub reason: String,
    /// The index of the directory that contains `object`. It has not been validated.
    pub directory: usize,
    /// The affected object, if there is one.
    pub object: Option<ObjectId>,
}

/// The report of a lost connection.
#[derive(Clone, Debug)]
pub struct Lost {
    /// The reason, for the operator.
    pub reason: String,
    /// The stable reason code.
    pub code: EngineReason,
    /// True if the pair was in sync, so that operations are suspended until the loss of the
    /// secondary is recorded.
    pub suspended: bool,
}

/// Returns true if reason `code` means that this node detected the loss of the secondary itself, as
/// it happened, through a timeout or a stalled transfer.
pub fn is_locally_detected_peer_loss(code: EngineReason) -> bool {
    matches!(
        code,
        EngineReason::PeerTimeout
            | EngineReason::PeerStalled
            | EngineReason::PathStalled
            | EngineReason::PathMtu
    )
}

/// Returns the operator message and reason code that report an MTU black hole on the path to
/// `peer`. The message contains no measurements, because it is reported again on every attempt.
pub fn describe_mtu_black_hole(peer: &str) -> Reason {
    let reason = format!(
        "large packets to {peer} are dropped while small ones arrive: a device on the path has a \
         smaller MTU than this node; compare the MTU of interfaces, switches and tunnels between \
         the nodes"
    );
    (reason, EngineReason::PathMtu)
}

/// Returns a network path problem if the TCP statistics show one. `mtu_stall_at` is the number of
/// bytes that TCP had acknowledged when the secondary reported that only small packets arrive.
pub fn diagnose_network_path(flow: TcpSendStats, mtu_stall_at: Option<u64>) -> Option<Reason> {
    // The count outlasts a reset, which discards the unacknowledged data.
    if flow.retransmits == 0 {
        return None;
    }
    if mtu_stall_at == Some(flow.bytes_acked) {
        return Some(describe_mtu_black_hole("the secondary"));
    }
    // A single retransmission can be a coincidence when the connection fails for another reason.
    (flow.retransmits > 1).then(|| {
        (
            "the secondary is reachable, but data sent to it does not arrive".into(),
            EngineReason::PathStalled,
        )
    })
}

/// The reason why reading acknowledgements stopped.
pub enum ReadError {
    Wire(WireError),
    Protocol(String),
    PeerFailed(String),
}

impl From<WireError> for ReadError {
    fn from(err: WireError) -> ReadError {
        ReadError::Wire(err)
    }
}

impl ReadError {
    /// Converts the error to the reason that is reported for the loss of the connection.
    pub fn into_reason(self) -> Reason {
        match self {
            ReadError::Wire(WireError::Closed | WireError::Truncated) => (
                "the secondary closed the connection".into(),
                EngineReason::PeerClosed,
            ),
            ReadError::Wire(err @ WireError::Io(_)) => {
                (err.to_string(), EngineReason::ConnectionLost)
            }
            ReadError::Wire(err) => (
                format!("the connection failed: {err}"),
                EngineReason::ConnectionLost,
            ),
            ReadError::Protocol(reason_text) => (
                format!("invalid message from the secondary: {reason_text}"),
                EngineReason::ProtocolError,
            ),
            ReadError::PeerFailed(reason) => (reason, EngineReason::PeerFailed),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MODES: [Mode; 4] = [Mode::Alone, Mode::Syncing(7), Mode::Mirror, Mode::Suspended];
    const EVENTS: [Event; 4] = [
        Event::Attached(8),
        Event::Synced,
        Event::Lost,
        Event::Granted,
    ];

    #[test]
    fn losing_in_sync_secondary_always_suspends_io() {
        for event in EVENTS {
            if let Some((next, action)) = Mode::Mirror.transition(event) {
                assert_eq!(
                    (next, action),
                    (Mode::Suspended, Action::Suspend),
                    "{event:?}"
                );
            }
        }
    }

    #[test]
    fn suspended_operations_resume_only_when_arbiter_allows_degraded_mode() {
        for mode in MODES {
            for event in EVENTS {
                let released = matches!(mode.transition(event), Some((_, Action::Resume)));
                assert_eq!(
                    released,
                    mode == Mode::Suspended && event == Event::Granted,
                    "{mode:?} {event:?}"
                );
            }
        }
    }

    #[test]
    fn mirror_mode_begins_only_after_a_resync() {
        for mode in MODES {
            for event in EVENTS {
                let mirrors = matches!(mode.transition(event), Some((Mode::Mirror, _)));
                assert_eq!(
                    mirrors,
                    matches!(mode, Mode::Syncing(_)) && event == Event::Synced,
                    "{mode:?} {event:?}"
                );
            }
        }
    }

    #[test]
    fn mtu_black_hole_is_reported_if_only_small_packets_arrive() {
        let flow = |has_unacked, retransmits| TcpSendStats {
            bytes_acked: 500,
            has_unacked,
            retransmits,
        };
        let code =
            |flow, mtu_stall_at| diagnose_network_path(flow, mtu_stall_at).map(|(_, code)| code);
        assert_eq!(code(flow(true, 2), Some(500)), Some(EngineReason::PathMtu));
        assert_eq!(code(flow(true, 1), Some(500)), Some(EngineReason::PathMtu));
        assert_eq!(
            code(flow(true, 2), Some(400)),
            Some(EngineReason::PathStalled),
            "data has arrived since the secondary's report"
        );
        assert_eq!(code(flow(true, 2), None), Some(EngineReason::PathStalled));
        assert_eq!(
            code(flow(true, 1), None),
            None,
            "one packet was lost when the secondary died"
        );
        assert_eq!(
            code(flow(true, 0), Some(500)),
            None,
            "data is in flight without retransmissions"
        );
        assert_eq!(
            code(flow(false, 0), Some(500)),
            None,
            "all data has arrived"
        );
        assert_eq!(
            code(flow(false, 2), None),
            Some(EngineReason::PathStalled),
            "the secondary has reset the connection"
        );
    }
}
