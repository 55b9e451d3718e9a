//! Farm datagrams and the tracking of replaced servers.
//!
//! Farm datagrams are numbered, so that each is accepted only once, even if it arrives over several
//! networks or is replayed. A replaced server learns of its replacement through heartbeats, and its
//! own heartbeats are ignored.

use super::HeartbeatEvent;
use crate::net::Serials;
use cluster_config::Cluster;
use cluster_core::NodeId;
use cluster_core::heartbeat::ServerSerials;
use std::collections::BTreeMap;

/// The size of the header that precedes the farm's payload.
const HEADER_LEN: usize = 18;

/// A farm datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Packet<'a> {
    /// The sender.
    pub from: NodeId,
    /// The number that identifies the current run of the sender's daemon.
    pub epoch: u64,
    /// The sequence number within the epoch, counted across all destinations.
    pub seq: u64,
    /// The payload.
    pub bytes: &'a [u8],
}

impl<'a> Packet<'a> {
    /// Encodes the packet for the wire.
    pub fn encode(&self) -> Vec<u8> {
        [
            &self.from.0.to_le_bytes()[..],
            &self.epoch.to_le_bytes(),
            &self.seq.to_le_bytes(),
            self.bytes,
        ]
        .concat()
    }

    /// Decodes a packet. Returns `None` if it is too short.
    pub fn decode(bytes: &'a [u8]) -> Option<Packet<'a>> {
        let (header, bytes) = bytes.split_at_checked(HEADER_LEN)?;
        let from = NodeId(u16::from_le_bytes(header[..2].try_into().ok()?));
        let epoch = u64::from_le_bytes(header[2..10].try_into().ok()?);
        let seq = u64::from_le_bytes(header[10..].try_into().ok()?);
        Some(Packet {
            from,
            epoch,
            seq,
            bytes,
        })
    }
}

/// A sliding window of the sequence numbers received from one node.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReplayWindow {
    epoch: u64,
    highest: u64,
    /// A bitmap of received numbers, in which bit 0 stands for `highest`.
    seen: u128,
}

impl ReplayWindow {
    /// Resets the window if `epoch` is newer. Earlier epochs then count as replays.
    fn reset_if_newer_epoch(&mut self, epoch: u64) {
        if epoch > self.epoch {
            *self = ReplayWindow {
                epoch,
                highest: 0,
                seen: 0,
            };
        }
    }

    /// Records a datagram. Returns true if it is new and recent enough to be within the window.
    pub fn accept_if_not_replayed(&mut self, epoch: u64, seq: u64) -> bool {
        self.reset_if_newer_epoch(epoch);
        if epoch < self.epoch || seq == 0 {
            return false;
        }
        if seq > self.highest {
            let by = u32::try_from(seq - self.highest).unwrap_or(u32::MAX);
            self.seen = self.seen.checked_shl(by).unwrap_or(0) | 1;
            self.highest = seq;
            return true;
        }
        let bit = u32::try_from(self.highest - seq)
            .ok()
            .and_then(|back| 1u128.checked_shl(back))
            .unwrap_or(0);
        let first = bit != 0 && self.seen & bit == 0;
        self.seen |= bit;
        first
    }
}

/// Tracks the serial numbers of the cluster's servers, which distinguish a replaced server from its
/// replacement.
pub struct SerialTracker {
    serials: Serials,
    local_serial: u32,
    /// The last server serial number received from each node.
    last_seen: BTreeMap<NodeId, u32>,
    /// The nodes whose replaced server has been reported as online again, so that the report is not
    /// repeated. The value is the serial number of the node's current server at that time.
    stale: BTreeMap<NodeId, u32>,
    replaced: u32,
}

/// The classification of a heartbeat's sender.
#[derive(Debug, PartialEq, Eq)]
pub enum SenderKind {
    /// The current server.
    Same,
    /// A new server that replaces the previous one, whose heartbeat epoch and sequence numbers no
    /// longer apply.
    Successor,
    /// A server that has been replaced.
    Stale,
}

impl SerialTracker {
    /// Creates the tracker. The local serial number is the one that the configuration gives for
    /// `me`.
    pub fn new(cluster: &Cluster, me: NodeId, serials: Serials) -> SerialTracker {
        let local_serial = cluster.node_replacement_serial(me);
        SerialTracker {
            serials,
            local_serial,
            last_seen: BTreeMap::new(),
            stale: BTreeMap::new(),
            replaced: local_serial,
        }
    }

    /// Returns true if `node` has been removed from the cluster.
    pub fn is_removed(&self, node: NodeId) -> bool {
        self.serials.get(node) == crate::net::REMOVED_SERIAL
    }

    /// Returns true if a server that is no longer accepted as `node` has sent a heartbeat.
    pub fn has_old_server_reappeared(&self, node: NodeId) -> bool {
        self.stale.contains_key(&node)
    }

    /// Returns the serial numbers to send to `to`, or `None` if neither node was ever replaced.
    pub fn server_serials_to_send(&self, to: NodeId) -> Option<ServerSerials> {
        let serials = ServerSerials {
            sender: self.local_serial,
            expected: self.serials.get(to),
        };
        (serials != ServerSerials::default()).then_some(serials)
    }

    /// Processes the serial numbers in a heartbeat from `from` and appends any resulting events to
    /// `events`.
    pub fn classify_sender_as_current_or_replaced(
        &mut self,
        from: NodeId,
        serials: Option<ServerSerials>,
        events: &mut impl Extend<HeartbeatEvent>,
    ) -> SenderKind {
        let serials = serials.unwrap_or_default();
        let serial = self.serials.get(from);
        if serials.sender < serial {
            if self.stale.insert(from, serial) != Some(serial) {
                events.extend([HeartbeatEvent::Stale { node: from, serial }]);
            }
            return SenderKind::Stale;
        }
        self.serials
            .record_machine_replacement(from, serials.sender);
        self.stale.remove(&from);
        if serials.expected > self.replaced {
            self.replaced = serials.expected;
            events.extend([HeartbeatEvent::Replaced {
                by: from,
                serial: serials.expected,
            }]);
        }
        match self.last_seen.insert(from, serials.sender) {
            Some(before) if before < serials.sender => SenderKind::Successor,
            _ => SenderKind::Same,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    #[test]
    fn packet_round_trips() {
        let packet = Packet {
            from: NodeId(3),
            epoch: 4,
            seq: 5,
            bytes: b"share map",
        };
        assert_eq!(Packet::decode(&packet.encode()), Some(packet));
        assert_eq!(Packet::decode(&packet.encode()[..HEADER_LEN - 1]), None);
    }

    proptest! {
        #[test]
        fn replay_window_rejects_duplicates_and_earlier_daemon_runs(
            numbers in proptest::collection::vec((1u64..4, 1u64..300), 0..400),
        ) {
            let (mut window, mut seen, mut newest) =
                (ReplayWindow::default(), BTreeSet::new(), (0, 0));
            for (epoch, seq) in numbers {
                let accepted = window.accept_if_not_replayed(epoch, seq);
                prop_assert!(!(accepted && seen.contains(&(epoch, seq))));
                prop_assert!(!(accepted && epoch < newest.0));
                if (epoch, seq) > newest {
                    prop_assert!(accepted, "a newer datagram must be accepted");
                    newest = (epoch, seq);
                }
                if accepted {
                    seen.insert((epoch, seq));
                }
            }
        }
    }
}
