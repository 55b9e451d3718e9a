//! The reasons to suspect that the peer has continued alone, where no arbiter has a record of that.

/// An observation after which only the peer or an operator can allow this node to serve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Doubt {
    /// This node has not been replicating all the time.
    Absent,
    /// The tiebreaker has not replied for a while, or the daemon was paused.
    Isolated,
    /// The peer did not receive this node's heartbeats.
    Unheard,
    /// The peer was still running after the pair had ceased to be in sync.
    PeerOutlivedSession,
    /// A virtual IP has answered a probe, so the primary was running and reached the tiebreaker.
    AddressAnswered,
    /// A primary that is stopping has removed its virtual IPs, so the peer's probe missed it.
    AddressRemoved,
}

impl Doubt {
    /// Returns a clause that completes "the peer may have continued alone".
    pub fn description(self) -> &'static str {
        match self {
            Doubt::Absent => "while this node was off or stopped",
            Doubt::Isolated => "while this node was cut off or paused",
            Doubt::Unheard => "while it did not receive this node's heartbeats",
            Doubt::PeerOutlivedSession => "after the replication had ended",
            Doubt::AddressAnswered => "while it still answered for the virtual IP",
            Doubt::AddressRemoved => "while this node did not have the virtual IP",
        }
    }
}
