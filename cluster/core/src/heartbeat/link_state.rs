//! The state of one heartbeat network.

use strum::{Display, EnumString, IntoStaticStr, VariantNames};

/// The state of one network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Display, EnumString, IntoStaticStr, VariantNames)]
#[strum(serialize_all = "snake_case")]
pub enum LinkState {
    /// No heartbeat has been received yet.
    New,
    /// Heartbeats pass in both directions.
    Up,
    /// This node receives the peer's heartbeats, but the peer does not receive this node's.
    OneWay,
    /// No heartbeats arrive from the peer.
    Down,
}

impl LinkState {
    /// Returns a description for log messages.
    pub fn description(self) -> &'static str {
        match self {
            LinkState::New => "no heartbeat has arrived yet",
            LinkState::Up => "heartbeats pass in both directions",
            LinkState::OneWay => "the peer does not receive this node's heartbeats",
            LinkState::Down => "no heartbeats arrive from the peer",
        }
    }
}
