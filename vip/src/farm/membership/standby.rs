//! Keeps an ARP owner that has no serving server from attracting the clients of one that has.
//!
//! Such an owner is on *standby* while it lacks the heartbeats of some server. It cannot tell from
//! heartbeats whether that server is gone, so it relies on probes of the clients' network (see
//! [`super::super::responders`]). If no other host responds to ARP, it does, because its
//! established connections and the ports without a rule depend on that.
//!
//! An owner that has serving servers does not yield to one on standby. Probes are not
//! authenticated, so they never affect such an owner.

use super::super::share::Member;
use super::Membership;
use super::arp_claim::ArpClaim;
use std::time::Duration;

impl Membership {
    /// Records whether another host responded to the latest probe for a virtual address.
    pub fn set_other_responder_seen(&mut self, is_seen: bool) {
        self.is_other_responder_seen = is_seen;
    }

    /// Returns true if this server responds to ARP only while no other host does.
    pub fn is_on_standby(&self, now: Duration) -> bool {
        let others = self.list_current_servers().without(self.me);
        self.map
            .as_ref()
            .is_some_and(|map| map.arp == Some(self.me) && map.serving.is_empty())
            && !others.difference(self.connected_peers(now)).is_empty()
    }

    /// Returns true if a server on standby responds to ARP although this one does not yield to it.
    pub fn has_responding_standby_peer(&self, now: Duration) -> bool {
        self.peers.iter().any(|(member, peer)| {
            peer.arp_claim == ArpClaim::Responding && self.outranks_standby_peer(*member, now)
        })
    }

    /// Returns true if `member` does not receive this server's heartbeats, and only this server's
    /// map has a serving server.
    pub(super) fn outranks_standby_peer(&self, member: Member, now: Duration) -> bool {
        self.is_one_way(member, now)
            && self
                .peers
                .get(&member)
                .is_some_and(|peer| !peer.has_serving_server)
            && self.map.as_ref().is_some_and(|map| !map.serving.is_empty())
    }
}
