//! Checks that a restored disk is never promoted while the peer or the witness can detect it.
//!
//! The ledger cannot check this, because it excuses operations whose only copy was rolled back.
//! This checker reads the records on the three disks, and uses none of the product's comparisons.

use super::ledger::Rule;
use super::log::node_name;
use super::queue::Ms;
use super::quorum_host::MODULE;
use super::world::World;
use cluster_core::quorum::Granter;
use cluster_core::replica::{Generation, Identity};

/// The records of newer data at the start of a promotion request.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Evidence {
    collected_at: Ms,
    is_at_peer: bool,
    /// True only if the witness was reachable over a faultless network.
    is_at_witness: bool,
    /// True if the peer could not use its disk, and so could not attempt a takeover.
    has_peer_disk_failed: bool,
}

fn mentions(identity: &Identity, generation: Generation) -> bool {
    let all = [identity.current].into_iter().chain(identity.intent);
    let mut all = all.chain([&identity.history[..], &identity.abandoned_intents].concat());
    all.any(|known| known == generation)
}

impl World {
    pub(super) fn collect_evidence_of_newer_data(&self, node: usize) -> Evidence {
        let [Some(own), Some(peer)] = [node, 1 - node].map(|node| &self.hosts[node].disk.identity)
        else {
            return Evidence::default();
        };
        let has_crashed = !self.hosts[node].disk.replica.clean;
        let lacks_checkpoint = |generation, number| {
            own.current == generation && own.checkpoint < number && has_crashed
        };
        let is_at_peer = lacks_checkpoint(peer.current, peer.checkpoint)
            || peer.history.contains(&own.current)
                && lacks_checkpoint(own.current, peer.checkpoint)
            || mentions(own, peer.current)
                && peer.yielded_to.is_some_and(|next| !mentions(own, next));
        let record = self.quorum_host.witness.module_record(MODULE);
        let is_at_witness = record.is_some_and(|record| {
            let number = record.checkpoint.map_or(0, |checkpoint| checkpoint.number);
            let has_run_since_images = peer.history.contains(&own.current)
                && !mentions(own, record.generation)
                && own.checkpoint < number
                && self.hosts[node].disk.replica.rebooted;
            lacks_checkpoint(record.generation, number)
                || has_run_since_images
                || !mentions(own, record.generation) && !mentions(peer, record.generation)
        });
        let is_network_faultless = self.net.loss == 0 && self.net.max_delay == 0;
        Evidence {
            collected_at: self.now,
            is_at_peer: is_at_peer && self.hosts[node].rolled_back,
            is_at_witness: is_at_witness && is_network_faultless && self.is_witness_reachable(node),
            has_peer_disk_failed: self.has_failed_disk(1 - node),
        }
    }

    /// Checks a granted promotion. Evidence counts unless a fault has occurred since the request,
    /// which may have destroyed it or cut it off.
    pub(super) fn check_grant_against_evidence(&mut self, node: usize, by: Granter) {
        let host = &self.hosts[node];
        let (evidence, has_rebooted) = (host.evidence, host.disk.replica.rebooted);
        let may_lack_unflushed_writes = has_rebooted && by == Granter::Witness
            || self.has_attempted_takeover(1 - node)
            || evidence.has_peer_disk_failed;
        if self.config.write_behind && may_lack_unflushed_writes {
            self.ledger
                .allow_loss_of_unflushed_writes(host.disk.data.applied);
        }
        // The holder of the lease asks no other party until it reboots.
        let is_ignored = evidence.is_at_peer && by == Granter::Peer
            || evidence.is_at_witness && (has_rebooted || by != Granter::LocalLease);
        if is_ignored && self.last_fault_at < evidence.collected_at {
            let text = format!("{} is promoted despite {evidence:?}", node_name(node));
            self.record_failure(Rule::IgnoredEvidence, text);
        }
    }
}
