//! The identity of a replica, that is, its persistent metadata: the replica set that it belongs to,
//! its data generation and its sync state.
//!
//! This module defines the values and their transitions. `fsrepl::identity` stores them.

mod change;
mod directory;
mod state;
mod takeover;

pub use change::IdentityChange;
pub use directory::{Member, MemberState};
pub use state::{Activity, Cache, ConflictCopy, ConflictScope, Origin, ReplicaState, Role, Side};

use crate::limits::{
    IDENTITY_ABANDONED_INTENTS, IDENTITY_HISTORY, IDENTITY_PINNED, IDENTITY_REPLACED,
};
use crate::report::DataState;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// The holder of the failover lease, that is, the permission to start the next generation in a
/// cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LeaseHolder {
    /// This node may start the next generation without the peer's consent, because the peer has
    /// durably given up the right to start one.
    Here,
    /// The quorum decides which node may start the next generation.
    Quorum,
    /// The peer may start the next generation. This node needs the peer's consent.
    #[default]
    Peer,
}

/// The persistent metadata of one replica: its IDs, data generations and sync state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The ID of the replica set. It is created once and is equal on both nodes.
    pub set: Uuid,
    /// The name of the replica.
    pub name: String,
    /// The unique ID of this node's replica.
    pub node: Uuid,
    /// The current data generation. A new one is created whenever a node continues degraded. It is
    /// nil until the initial sync is complete.
    pub current: Uuid,
    /// The last generation in which both replicas were equal, from which the local activity log
    /// tracks changes. It is nil if they never were. This corresponds to DRBD's bitmap UUID.
    #[serde(default)]
    pub base: Uuid,
    /// Previous generations, newest first, at most [`IDENTITY_HISTORY`].
    pub history: Vec<Uuid>,
    /// The durable sync state. Change it only through the transition methods of `ReplicaState`.
    pub state: ReplicaState,
    /// Whether local data must be saved as a conflict copy before the next resync.
    pub conflict_copy: ConflictCopy,
    /// The kernel's boot ID at the time when the node last began a generation, began a resync or
    /// became in sync.
    pub boot_id: String,
    /// The number of checkpoints that both nodes completed together. A light checkpoint follows
    /// each flush within about a second, so a disk that was rolled back has a lower count than its
    /// peer.
    pub checkpoint: u64,
    /// The sequence number of the last replication session with the peer. Both nodes record it
    /// before the session starts, which exposes a disk that was rolled back to an earlier time.
    #[serde(default)]
    pub session: u64,
    /// When the pair was last in sync (RFC 3339).
    pub last_sync: Option<String>,
    /// The generations of `history` in which this node was the primary.
    #[serde(default)]
    pub primary_generations: Vec<Uuid>,
    /// A generation that this node has asked the peer or the quorum for permission to start,
    /// without a response so far.
    #[serde(default)]
    pub intent: Option<Uuid>,
    /// Generations that this node requested and then abandoned.
    #[serde(default)]
    pub abandoned_intents: Vec<Uuid>,
    /// The peer's generation that made this node outdated.
    #[serde(default)]
    pub yielded_to: Option<Uuid>,
    /// The holder of the failover lease.
    #[serde(default)]
    pub lease_holder: LeaseHolder,
    /// The ID of the peer's replica in the last session. It is nil if there was no session or the
    /// peer was replaced.
    #[serde(default)]
    pub peer: Uuid,
    /// The IDs of peer replicas that were replaced. Their disks are rejected if they ever return.
    #[serde(default)]
    pub replaced: Vec<Uuid>,
    /// The directories, in the order of the configuration. `IdentityStore` fills them in.
    #[serde(default)]
    pub directories: Vec<Member>,
    /// The generations of `history` that the peer may be in, oldest first, at most
    /// [`IDENTITY_PINNED`]. They are not trimmed until the pair is in sync again.
    ///
    /// It is not sent to the peer. It must follow all fields that are sent, because the handshake
    /// encodes fields by position.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pinned: Vec<Uuid>,
    /// The generation whose data this replica still has, if its later generations are only
    /// takeovers that never exposed the storage ([`Identity::begin_takeover`]).
    ///
    /// Like `pinned`, it is not sent in the handshake.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unexposed_since: Option<Uuid>,
}

impl Identity {
    /// Creates the first replica of a new set.
    pub fn for_new_replica_set(name: &str) -> Identity {
        Identity {
            set: Uuid::new_v4(),
            name: name.to_owned(),
            node: Uuid::new_v4(),
            current: Uuid::new_v4(),
            base: Uuid::nil(),
            history: Vec::new(),
            state: ReplicaState::Uptodate(Activity::SyncSource(Origin::Complete)),
            conflict_copy: ConflictCopy::NotRequired,
            boot_id: String::new(),
            checkpoint: 0,
            session: 0,
            last_sync: None,
            primary_generations: Vec::new(),
            intent: None,
            abandoned_intents: Vec::new(),
            yielded_to: None,
            lease_holder: LeaseHolder::Here,
            peer: Uuid::nil(),
            replaced: Vec::new(),
            directories: Vec::new(),
            pinned: Vec::new(),
            unexposed_since: None,
        }
    }

    /// Creates the replica that receives a copy of `sender`'s data.
    ///
    /// It belongs to the same set but has its own node ID. Its generation is nil until the copy is
    /// complete ([`Identity::adopt_history`]).
    pub fn for_joining_replica(sender: &Identity, name: &str, boot: &str) -> Identity {
        Identity {
            set: sender.set,
            name: name.to_owned(),
            current: Uuid::nil(),
            state: ReplicaState::Inconsistent(Cache::Intact),
            boot_id: boot.to_owned(),
            lease_holder: LeaseHolder::Peer,
            ..Identity::for_new_replica_set(name)
        }
    }

    /// Returns the data state that `status` reports. The replica is inconsistent as a whole if one
    /// directory is not at the same point in the history as the others.
    pub fn data_state(&self) -> DataState {
        let is_complete = |member: &Member| match member.state {
            MemberState::Current => true,
            MemberState::Added => self.state.role() == Role::Primary,
            MemberState::Replaced | MemberState::Receiving | MemberState::RolledBack => false,
        };
        if self.directories.iter().all(is_complete) {
            self.state.data_state()
        } else {
            DataState::Inconsistent
        }
    }

    /// Returns the identity that directory `index` would have as a replica of its own, or `None` if
    /// it holds no data of this replica. A secondary uses these per-directory identities to decide
    /// whether it accepts a primary.
    pub fn for_directory(&self, index: usize) -> Option<Identity> {
        let member = self.directories.get(index)?;
        let mut identity = Identity {
            set: member.set,
            directories: Vec::new(),
            ..self.clone()
        };
        match member.state {
            MemberState::Current => {}
            MemberState::Added | MemberState::Replaced => return None,
            MemberState::Receiving => {
                identity.current = Uuid::nil();
                identity.state = self.state.begin_receiving();
            }
            MemberState::RolledBack => identity.require_full_resync(),
        }
        Some(identity)
    }

    /// Records that every directory, including an added or replaced one, now holds valid data of
    /// this replica.
    pub fn mark_directories_up_to_date(&mut self) {
        for member in &mut self.directories {
            member.state = MemberState::Current;
        }
    }

    /// Records that both replicas are equal and flushed. From now on, the activity log tracks
    /// changes relative to this state.
    pub fn record_in_sync(&mut self, side: Side, boot: String) {
        self.base = self.current;
        self.pinned.clear();
        self.state = ReplicaState::in_sync(side);
        self.mark_directories_up_to_date();
        for member in &mut self.directories {
            member.readded = false;
        }
        self.boot_id = boot;
    }

    /// Returns the replica's state given the current boot ID `boot`. If the host has rebooted since
    /// the state was recorded, the page cache counts as lost.
    pub fn state_accounting_for_reboot(&self, boot: &str) -> ReplicaState {
        if self.boot_id == boot {
            self.state
        } else {
            self.state.mark_page_cache_lost()
        }
    }

    /// Returns true if this replica lost its page cache while the pair was in sync, so that writes
    /// acknowledged from memory may be missing. `boot` is the current boot ID.
    pub fn has_lost_page_cache(&self, boot: &str) -> bool {
        matches!(
            self.state_accounting_for_reboot(boot).last_activity(),
            Some(Activity::Mirrored(side, Cache::Lost)) if side != Side::DiskPrimary
        )
    }

    /// Records a clean close. Call it only after the session has ended and a flush has succeeded.
    pub fn record_clean_close(&mut self) {
        self.state = self.state.mark_cleanly_closed();
    }

    /// Requires a conflict copy of at least `scope` before the next resync, unless an operator has
    /// waived it.
    pub fn require_conflict_copy(&mut self, scope: ConflictScope) {
        self.conflict_copy = match self.conflict_copy {
            ConflictCopy::NotRequired => ConflictCopy::Required {
                scope,
                session: self.session,
            },
            ConflictCopy::Required {
                scope: previous,
                session,
            } => ConflictCopy::Required {
                scope: scope.union(previous),
                session,
            },
            ConflictCopy::Waived => ConflictCopy::Waived,
        };
    }

    /// Like [`Identity::require_conflict_copy`], but assigns the requirement to the next session,
    /// so that no copy that exists or is being made can fulfil it.
    pub fn require_conflict_copy_in_next_session(&mut self, scope: ConflictScope) {
        self.require_conflict_copy(scope);
        if let ConflictCopy::Required { session, .. } = &mut self.conflict_copy {
            *session = self.session + 1;
        }
    }

    /// Returns true if a resync must not begin because a conflict copy is outstanding.
    pub fn needs_conflict_copy(&self) -> bool {
        matches!(self.conflict_copy, ConflictCopy::Required { .. })
    }

    /// Records the intent to start generation `next` and returns the intent in effect. An existing
    /// intent is kept, because it may already have been granted.
    pub fn record_pending_generation_request(&mut self, next: Uuid) -> Uuid {
        *self.intent.get_or_insert(next)
    }

    /// Abandons the pending request for a new generation, so that a permission that arrives late
    /// has no effect.
    pub fn abandon_pending_generation_request(&mut self) {
        if let Some(intent) = self.intent.take() {
            self.abandoned_intents.push(intent);
            let surplus = self
                .abandoned_intents
                .len()
                .saturating_sub(IDENTITY_ABANDONED_INTENTS);
            self.abandoned_intents.drain(..surplus);
        }
    }

    /// Records that the peer continues in generation `next` without this node.
    pub fn mark_superseded_by_peer_generation(&mut self, next: Uuid) {
        self.mark_superseded();
        self.yielded_to = Some(next);
    }

    /// Marks the data as outdated because the quorum or the peer reports that another history has
    /// won.
    pub fn mark_superseded(&mut self) {
        self.abandon_pending_generation_request();
        self.lease_holder = LeaseHolder::Peer;
        if self.unexposed_since.is_some() {
            self.state = self.state.abandon_takeover();
        }
        self.state = self.state.mark_outdated();
    }

    /// Starts generation `next` in boot `boot`, without the peer.
    ///
    /// `superseded` lists the generations that a node requested and then abandoned in favour of
    /// `next`. They enter the history so that they are not mistaken for a competing history.
    pub fn begin_generation(&mut self, next: Uuid, superseded: &[Uuid], boot: String) {
        let was_primary = self.state.role() == Role::Primary;
        let previous = std::mem::replace(&mut self.current, next);
        let abandoned = self
            .abandoned_intents
            .iter()
            .copied()
            .chain(self.intent)
            .filter(|&abandoned| abandoned != next);
        let mut history: Vec<Uuid> = superseded.iter().copied().chain(abandoned).collect();
        if !previous.is_nil() && previous != next {
            history.push(previous);
            // The peer cannot have adopted a generation in which this node was still alone, because
            // `begin_mirroring` is durable first. `base` alone would not do: it lags behind if the
            // end of a resync is interrupted, and is nil if a full comparison is required.
            if !matches!(self.state.last_activity(), Some(Activity::Alone(_))) {
                self.pin_generations(&[previous]);
            }
            if was_primary {
                self.primary_generations.push(previous);
            }
        }
        history.append(&mut self.history);
        self.history = history;
        self.pin_superseded_generations(superseded);
        self.trim_history();
        self.state = self.state.begin_generation();
        // The activity log of a directory that was replaced or rolled back does not record its
        // differences from the peer.
        let is_tracked =
            |member: &Member| matches!(member.state, MemberState::Current | MemberState::Added);
        if !self.directories.iter().all(is_tracked) {
            self.require_full_resync();
        }
        self.mark_directories_up_to_date();
        // This node's data is now authoritative and will not be overwritten, so a pending conflict
        // copy is no longer required. If that copy was to contain the whole directory, the activity
        // log is incomplete. Keep that fact by forcing a full comparison, so that a conflict copy
        // after a later split brain also contains everything.
        if let ConflictCopy::Required {
            scope: ConflictScope::Everything,
            ..
        } = std::mem::take(&mut self.conflict_copy)
        {
            self.require_full_resync();
        }
        self.lease_holder = LeaseHolder::Here;
        self.boot_id = boot;
        self.unexposed_since = None;
        self.clear_generation_requests();
    }

    /// Records that an operator chose this replica's data with `--accept`. Call it after
    /// [`Identity::begin_generation`].
    pub fn mark_force_promoted(&mut self) {
        self.state = self.state.mark_force_promoted();
    }

    /// Adds `generations` of a competing history to the local history, because an operator chose
    /// this copy.
    pub fn supersede_generations(&mut self, generations: &[Uuid]) {
        let new: Vec<Uuid> = generations
            .iter()
            .copied()
            .filter(|id| *id != self.current && !self.history.contains(id))
            .collect();
        self.pin_superseded_generations(&new);
        self.history.splice(0..0, new);
        self.trim_history();
        self.mark_force_promoted();
    }

    /// Records on the primary that the pair is becoming in sync. This must be durable before the
    /// secondary records the same, because from then on the secondary may be promoted.
    pub fn begin_mirroring(&mut self, side: Side, boot: String) {
        self.state = self.state.begin_mirroring(side);
        self.lease_holder = LeaseHolder::Here;
        self.boot_id = boot;
    }

    /// Records that a replication session with a primary begins. The data is inconsistent until the
    /// resync ends.
    ///
    /// If a required conflict copy has not been made yet, the replica only becomes outdated: its
    /// data is still complete, and nothing may be applied to it.
    pub fn begin_receiving(&mut self, boot: String) {
        self.mark_superseded();
        self.unexposed_since = None;
        if self.needs_conflict_copy() {
            return;
        }
        if self.state.role() == Role::Primary && !self.current.is_nil() {
            self.primary_generations.push(self.current);
        }
        self.state = self.state_accounting_for_reboot(&boot).begin_receiving();
        self.conflict_copy = ConflictCopy::NotRequired;
        self.boot_id = boot;
    }

    /// Forces a full comparison in the session that is starting.
    ///
    /// The activity logs are not trusted until a resync completes, in this session or a later one.
    /// This must be recorded because the session number, which may be the only evidence of a
    /// rolled-back disk, is about to be overwritten.
    pub fn require_full_resync(&mut self) {
        self.base = Uuid::nil();
    }

    /// Records that the pre-resync snapshot was restored after an unfinished resync from a primary
    /// in generation `source_generation`.
    ///
    /// The data is older than that primary's, and no activity log reaches back to a point at which
    /// both replicas were equal.
    pub fn record_rollback(&mut self, source_generation: Uuid) {
        self.state = ReplicaState::rolled_back();
        // Reset directories whose initial sync is unfinished to `Added`. That was their state at
        // the time of the snapshot, which is taken only if every directory is complete or newly
        // added.
        for member in &mut self.directories {
            if member.state == MemberState::Receiving {
                member.state = MemberState::Added;
            }
        }
        self.base = Uuid::nil();
        self.yielded_to = Some(source_generation);
        self.lease_holder = LeaseHolder::Peer;
    }

    /// Records that the peer has a new disk. Its old disk is rejected from now on, and the tracked
    /// changes do not apply to the new one.
    pub fn record_peer_disk_replaced(&mut self) {
        let previous = std::mem::take(&mut self.peer);
        self.base = Uuid::nil();
        if !previous.is_nil() {
            self.ban_replaced_replicas(&[previous]);
        }
    }

    fn ban_replaced_replicas(&mut self, replicas: &[Uuid]) {
        let local_node = self.node;
        let new: Vec<Uuid> = replicas
            .iter()
            .copied()
            .filter(|id| *id != local_node && !self.replaced.contains(id))
            .collect();
        self.replaced.extend(new);
        let surplus = self.replaced.len().saturating_sub(IDENTITY_REPLACED);
        self.replaced.drain(..surplus);
    }

    /// Adopts the generation and history of `sender`, whose data this node now has.
    pub fn adopt_history(&mut self, sender: &Identity) {
        self.set = sender.set;
        self.current = sender.current;
        self.history.clone_from(&sender.history);
        self.pinned.clear();
        self.trim_history();
        self.lease_holder = LeaseHolder::Peer;
        self.ban_replaced_replicas(&sender.replaced);
        self.clear_generation_requests();
    }

    /// Pins the entries of `superseded` that the peer may be in. The list starts with the peer's
    /// abandoned requests, its pending request and its current generation; ancestors follow.
    fn pin_superseded_generations(&mut self, superseded: &[Uuid]) {
        let count = superseded.len().min(IDENTITY_ABANDONED_INTENTS + 2);
        self.pin_generations(&superseded[..count]);
    }

    /// Exempts `generations` from trimming. At the limit, the oldest pins after the first are
    /// dropped: the peer is in the first unless it has received a later generation.
    fn pin_generations(&mut self, generations: &[Uuid]) {
        for generation in generations {
            if !self.pinned.contains(generation) {
                self.pinned.push(*generation);
            }
        }
        while self.pinned.len() > IDENTITY_PINNED {
            self.pinned.remove(1);
        }
    }

    /// Drops the oldest generations beyond [`IDENTITY_HISTORY`], except `base` and the pinned ones.
    /// Without those, a peer that returns after many generations would appear unrelated.
    fn trim_history(&mut self) {
        while self.history.len() > IDENTITY_HISTORY {
            let oldest = self
                .history
                .iter()
                .rposition(|id| *id != self.base && !self.pinned.contains(id))
                .unwrap_or(self.history.len() - 1);
            self.history.remove(oldest);
        }
        self.drop_primary_generations_not_in_history();
    }

    fn drop_primary_generations_not_in_history(&mut self) {
        let (history, current) = (&self.history, self.current);
        self.primary_generations.sort_unstable();
        self.primary_generations.dedup();
        self.primary_generations
            .retain(|generation| *generation == current || history.contains(generation));
    }

    fn clear_generation_requests(&mut self) {
        self.intent = None;
        self.abandoned_intents.clear();
        self.yielded_to = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resync_target_is_not_marked_inconsistent_while_conflict_copy_is_pending() {
        let mut identity = Identity::for_new_replica_set("n");
        identity.require_conflict_copy(ConflictScope::Everything);
        identity.require_conflict_copy(ConflictScope::Changes);
        identity.begin_receiving("boot".into());
        assert_eq!(identity.data_state(), DataState::Outdated);
        let (scope, session) = (ConflictScope::Everything, 0);
        assert_eq!(
            identity.conflict_copy,
            ConflictCopy::Required { scope, session }
        );
        identity.conflict_copy = ConflictCopy::Waived;
        identity.require_conflict_copy(ConflictScope::Changes);
        identity.begin_receiving("boot".into());
        assert_eq!(
            (identity.data_state(), identity.conflict_copy),
            (DataState::Inconsistent, ConflictCopy::NotRequired),
            "a waiver applies to one resync"
        );
    }

    #[test]
    fn history_is_bounded_and_newest_first() {
        let mut identity = Identity::for_new_replica_set("n");
        let mut last = identity.current;
        for _ in 0..IDENTITY_HISTORY + 5 {
            last = identity.current;
            identity.begin_generation(Uuid::new_v4(), &[], "a boot".into());
        }
        assert_eq!(identity.history.len(), IDENTITY_HISTORY);
        assert_eq!(identity.history[0], last);
    }

    fn start_many_generations(identity: &mut Identity) {
        for _ in 0..3 * IDENTITY_HISTORY {
            identity.begin_generation(Uuid::new_v4(), &[], "boot".into());
        }
        assert_eq!(identity.history.len(), IDENTITY_HISTORY);
    }

    #[test]
    fn history_retains_every_generation_that_the_peer_may_be_in() {
        let mut identity = Identity::for_new_replica_set("n");
        identity.record_in_sync(Side::Primary, "boot".into());
        let in_sync = identity.current;
        start_many_generations(&mut identity);
        identity.require_full_resync();
        // The end of a resync is interrupted, so the peer may have adopted this generation.
        identity.begin_mirroring(Side::Primary, "boot".into());
        let offered = identity.current;
        start_many_generations(&mut identity);
        // An operator overrules a peer with a long history of its own.
        let overruled: Vec<Uuid> = (0..=IDENTITY_HISTORY).map(|_| Uuid::new_v4()).collect();
        identity.supersede_generations(&overruled);
        start_many_generations(&mut identity);
        let expected = [in_sync, offered, overruled[0]];
        assert!(expected.iter().all(|id| identity.history.contains(id)));
        assert!(identity.primary_generations.contains(&in_sync));

        identity.record_in_sync(Side::Primary, "boot".into());
        start_many_generations(&mut identity);
        assert!(!expected.iter().any(|id| identity.history.contains(id)));
    }

    #[test]
    fn pins_leave_room_for_recent_generations() {
        let mut identity = Identity::for_new_replica_set("n");
        let mut offered = Vec::new();
        for _ in 0..2 * IDENTITY_HISTORY {
            identity.begin_mirroring(Side::Primary, "boot".into());
            offered.push(identity.current);
            identity.begin_generation(Uuid::new_v4(), &[], "boot".into());
        }
        assert_eq!(identity.pinned.len(), IDENTITY_PINNED);
        assert_eq!(identity.history.first(), offered.last());
        assert_eq!(identity.history.last(), offered.first());
    }

    #[test]
    fn ban_on_replaced_disk_is_inherited_by_new_replicas() {
        let mut survivor = Identity::for_new_replica_set("a");
        let old = Identity::for_joining_replica(&survivor, "b", "boot");
        survivor.peer = old.node;
        survivor.base = survivor.current;
        survivor.record_peer_disk_replaced();
        assert_eq!(
            (survivor.peer, survivor.base, survivor.replaced.as_slice()),
            (Uuid::nil(), Uuid::nil(), &[old.node][..])
        );
        survivor.record_peer_disk_replaced();
        assert_eq!(
            survivor.replaced,
            [old.node],
            "replacing the peer is idempotent"
        );
        let mut new = Identity::for_joining_replica(&survivor, "b", "boot");
        assert!(new.replaced.is_empty());
        new.adopt_history(&survivor);
        assert_eq!(
            new.replaced,
            [old.node],
            "the new replica must also reject it after a promotion"
        );
        for _ in 0..IDENTITY_REPLACED + 3 {
            survivor.peer = Uuid::new_v4();
            survivor.record_peer_disk_replaced();
        }
        assert_eq!(survivor.replaced.len(), IDENTITY_REPLACED);
    }

    #[test]
    fn joining_replica_gets_own_node_id_and_primarys_replica_set_id() {
        let sender = Identity::for_new_replica_set("a");
        let mut local = Identity::for_joining_replica(&sender, "b", "boot");
        assert_eq!(local.set, sender.set);
        assert_ne!(local.node, sender.node);
        assert_ne!(local.current, sender.current);
        local.adopt_history(&sender);
        assert_eq!(local.current, sender.current);
    }
}
