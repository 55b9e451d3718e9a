//! The state machine of the primary's replication, as one table. Pure: what happens is told, what follows is
//! returned; the shell ([`super::primary`]) does it.
use crate::transport::Flow;
use crate::wire::WireError;
use serde::{Deserialize, Serialize};

/// When a write is acknowledged to the application.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Ack {
    /// When the secondary has applied it in memory; fsync waits for both disks.
    #[default]
    Memory,
    /// When both nodes have it on stable storage.
    Disk,
    /// When this node has applied it and it is on its way; fsync waits until the file is on both disks and the secondary has
    /// applied all earlier changes, which it does not flush.
    Fsync,
    /// When this node has applied it, and fsync when it is on this node's disk: the secondary follows within the same bounds, and
    /// the end of the primary's host may take what was flushed.
    Async,
}

impl std::str::FromStr for Ack {
    type Err = String;

    fn from_str(word: &str) -> Result<Self, String> {
        match word {
            "memory" => Ok(Ack::Memory),
            "disk" => Ok(Ack::Disk),
            "fsync" => Ok(Ack::Fsync),
            "async" => Ok(Ack::Async),
            _ => Err(format!(
                "unknown mode `{word}`: use `fsync`, `memory`, `disk` or `async`"
            )),
        }
    }
}

/// What is done with operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Not sent, acknowledged at once.
    Alone,
    /// Sent where the secondary of this sync session knows the object, acknowledged at once.
    Syncing(u32),
    /// Sent, acknowledged when the secondary says so, or ahead of it (`--ack fsync`, `async`).
    Mirror,
    /// The secondary is lost and not yet recorded as outdated: not sent, and acknowledged only as far as may be ahead.
    Holding,
}

/// What happens to the replication.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// A secondary has agreed to follow: sync session with this number.
    Attached(u32),
    /// The resync has sent all there is.
    Synced,
    /// The connection is over.
    Lost,
    /// The loss is recorded durably and the arbiter agrees.
    Granted,
}

/// What the shell does besides changing the mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Nothing.
    Go,
    /// Keep every operation that waits for the secondary: it is not acknowledged by anybody.
    Hold,
    /// Complete what was held.
    Release,
}

impl Mode {
    /// The table. None: this cannot happen in this mode, and changes nothing.
    ///
    /// | mode | event | next | action | because |
    /// |---|---|---|---|---|
    /// | Alone | Attached | Syncing | go | the secondary follows, and differs |
    /// | Syncing | Synced | Mirror | go | it has all that the application was told of |
    /// | Syncing | Lost | Alone | go | nobody was promised anything by it |
    /// | Mirror | Lost | Holding | hold | it may be promoted until it is recorded as outdated |
    /// | Holding | Granted | Alone | release | now it cannot |
    pub fn after(self, event: Event) -> Option<(Mode, Action)> {
        match (self, event) {
            (Mode::Alone, Event::Attached(session)) => Some((Mode::Syncing(session), Action::Go)),
            (Mode::Syncing(_), Event::Synced) => Some((Mode::Mirror, Action::Go)),
            (Mode::Syncing(_), Event::Lost) => Some((Mode::Alone, Action::Go)),
            (Mode::Mirror, Event::Lost) => Some((Mode::Holding, Action::Hold)),
            (Mode::Holding, Event::Granted) => Some((Mode::Alone, Action::Release)),
            _ => None,
        }
    }
}

// How a connection can end, seen from the primary: in the operator's words, and with stable codes.

/// In words, and stable.
pub type Reason = (String, &'static str);

/// The connection ended: why, and whether the pair was a mirror until then.
#[derive(Clone, Debug)]
pub struct Lost {
    /// In the operator's words.
    pub reason: String,
    /// Stable.
    pub code: &'static str,
    /// Operations are held until the loss is recorded.
    pub holding: bool,
}

/// Code of a loss that the secondary itself announced.
pub const PEER_FAILED: &str = "peer_failed";
/// Nothing is heard of the secondary.
pub const PEER_SILENT: &str = "peer_silent";
/// The secondary is heard, and does nothing.
pub const PEER_STILL: &str = "peer_stands_still";
/// What is sent does not arrive.
pub const PATH: &str = "path_stalled";
/// Only what is large does not.
pub const PATH_MTU: &str = "path_mtu";

/// Whether this node has measured the loss itself, at the moment it happened.
pub fn is_measured(code: &str) -> bool {
    [PEER_SILENT, PEER_STILL, PATH, PATH_MTU].contains(&code)
}

/// Large packets to `whom` get lost. Without a figure: it is said again with every attempt.
pub fn narrow(whom: &str) -> Reason {
    let reason = format!(
        "large packets to {whom} get lost while small ones arrive: something on the way has a smaller MTU than this node; \
         compare the MTU of interfaces, switches and tunnels between the nodes"
    );
    (reason, PATH_MTU)
}

/// Why a connection whose outgoing bytes are in this state ended or has to, if they are the reason. `small`: the secondary has
/// told that small packets arrive, when so many bytes had arrived as now.
pub fn of_path(flow: Flow, small: Option<u64>) -> Option<Reason> {
    if !flow.on_way || flow.repeated == 0 {
        return None;
    }
    if small == Some(flow.arrived) {
        return Some(narrow("the secondary"));
    }
    // Once can be chance, at the moment of another end.
    (flow.repeated > 1).then(|| {
        (
            "the secondary is heard, but what is sent to it does not arrive".into(),
            PATH,
        )
    })
}

/// Why reading ended.
pub(super) enum Stop {
    Wire(WireError),
    Garbled(String),
    Told(String),
}

impl From<WireError> for Stop {
    fn from(why: WireError) -> Stop {
        Stop::Wire(why)
    }
}

impl Stop {
    pub(super) fn words(self) -> Reason {
        match self {
            Stop::Wire(WireError::Closed | WireError::Truncated) => {
                ("the secondary closed the connection".into(), "peer_closed")
            }
            Stop::Wire(err @ WireError::Io(_)) => (err.to_string(), "connection_lost"),
            Stop::Wire(err) => (format!("the connection failed: {err}"), "connection_lost"),
            Stop::Garbled(why) => (
                format!("the secondary sent something that makes no sense: {why}"),
                "protocol",
            ),
            Stop::Told(reason) => (reason, PEER_FAILED),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MODES: [Mode; 4] = [Mode::Alone, Mode::Syncing(7), Mode::Mirror, Mode::Holding];
    const EVENTS: [Event; 4] = [
        Event::Attached(8),
        Event::Synced,
        Event::Lost,
        Event::Granted,
    ];

    #[test]
    fn a_mirror_is_never_left_without_holding_first() {
        for event in EVENTS {
            if let Some((next, action)) = Mode::Mirror.after(event) {
                assert_eq!((next, action), (Mode::Holding, Action::Hold), "{event:?}");
            }
        }
    }

    #[test]
    fn only_a_grant_releases_what_is_held() {
        for mode in MODES {
            for event in EVENTS {
                let released = matches!(mode.after(event), Some((_, Action::Release)));
                assert_eq!(
                    released,
                    mode == Mode::Holding && event == Event::Granted,
                    "{mode:?} {event:?}"
                );
            }
        }
    }

    #[test]
    fn a_mirror_begins_only_at_the_end_of_a_resync() {
        for mode in MODES {
            for event in EVENTS {
                let mirrors = matches!(mode.after(event), Some((Mode::Mirror, _)));
                assert_eq!(
                    mirrors,
                    matches!(mode, Mode::Syncing(_)) && event == Event::Synced,
                    "{mode:?} {event:?}"
                );
            }
        }
    }

    #[test]
    fn the_reason_names_the_mtu_only_when_small_packets_arrive() {
        let flow = |on_way, repeated| Flow {
            arrived: 500,
            on_way,
            repeated,
        };
        let code = |flow, small| of_path(flow, small).map(|(_, code)| code);
        assert_eq!(code(flow(true, 2), Some(500)), Some(PATH_MTU));
        assert_eq!(code(flow(true, 1), Some(500)), Some(PATH_MTU));
        assert_eq!(
            code(flow(true, 2), Some(400)),
            Some(PATH),
            "it got on since the secondary said so"
        );
        assert_eq!(code(flow(true, 2), None), Some(PATH));
        assert_eq!(
            code(flow(true, 1), None),
            None,
            "a packet lost when the secondary died"
        );
        assert_eq!(
            code(flow(true, 0), Some(500)),
            None,
            "on its way, as always"
        );
        assert_eq!(code(flow(false, 0), Some(500)), None, "all of it arrived");
    }
}
