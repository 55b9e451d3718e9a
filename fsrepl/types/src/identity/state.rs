//! The durable state of a replica and its transitions.
//!
//! This module performs no I/O and knows nothing about directories. The engine, the daemon and the
//! simulator all change the state through it. `docs/internals/design-replication.md` lists the main
//! transitions.

use crate::report::DataState;
use serde::{Deserialize, Serialize};
use strum::{Display, EnumString, IntoStaticStr, VariantNames};

/// The durable state of a replica: whether its data is complete and current, and what it was
/// last doing (replicating, running alone, or cleanly stopped).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReplicaState {
    /// A resync or the first copy is incomplete. The data is a mixture of two points in time.
    Inconsistent(Cache),
    /// A complete copy. No newer history is known.
    Uptodate(Activity),
    /// A complete copy whose peer was allowed to continue without it.
    Outdated(Activity),
}

/// The last activity of a replica with complete data: serving alone, resynchronising its peer,
/// mirroring, or stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Activity {
    /// The primary of a generation that the peer does not have. It acknowledges writes alone.
    Alone(Origin),
    /// A primary that resynchronises its peer without having begun a generation of its own. It
    /// acknowledges writes alone, and must begin a generation if it loses the peer.
    SyncSource(Origin),
    /// One half of an in-sync pair. Acknowledged writes may be in the page cache only.
    Mirrored(Side, Cache),
    /// A secondary that flushed its file system after an unclean end of the session. It has every
    /// write that was acknowledged in sync, but its primary may still be running.
    Flushed,
    /// One half of an in-sync pair whose primary stopped cleanly. The file system is flushed.
    Clean(Role),
}

/// The role of a node in an in-sync pair.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Side {
    /// A primary whose flushes wait for the secondary.
    Primary,
    /// A primary with `ack = "disk"`. It flushes every write before acknowledging it.
    DiskPrimary,
    /// A primary with `ack = "async"`. It may hold flushed writes that the secondary lacks.
    AsyncPrimary,
    /// The secondary.
    Secondary,
}

/// The most recent role of a replica.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    Serialize,
    Deserialize,
    Display,
    EnumString,
    IntoStaticStr,
    VariantNames,
)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum Role {
    /// It accepted the application's writes.
    Primary,
    /// It applied the primary's writes.
    Secondary,
    /// There is no replica yet.
    #[default]
    None,
}

/// Whether the backing file system still has every write that it accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Cache {
    /// Every write is on disk or in the page cache.
    Intact,
    /// Unflushed writes may be missing after a reboot, a remount or a failed flush. A later
    /// successful flush does not restore them.
    Lost,
}

/// Whether a primary had all acknowledged writes when it began to acknowledge writes without a
/// secondary.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Origin {
    /// The primary had all acknowledged writes.
    Complete,
    /// The primary had all acknowledged writes, but has not flushed them yet. Until then, the
    /// outdated peer may hold the only durable copy of some.
    Unflushed,
    /// The primary had lost its page cache, so the peer may have unflushed writes that are missing
    /// here.
    LostCache,
    /// An operator chose this primary with `--accept`, so the peer may have any amount of data that
    /// is missing here.
    Forced,
}

impl Activity {
    fn replace_origin(self, from: Origin, to: Origin) -> Activity {
        match self {
            Activity::Alone(origin) if origin == from => Activity::Alone(to),
            Activity::SyncSource(origin) if origin == from => Activity::SyncSource(to),
            other => other,
        }
    }
}

impl Origin {
    /// Returns true if the peer may have acknowledged writes that this primary lacks.
    pub fn may_lack_writes(self) -> bool {
        matches!(self, Origin::LostCache | Origin::Forced)
    }
}

impl ReplicaState {
    /// Returns the data state that `status` reports.
    pub fn data_state(self) -> DataState {
        match self {
            ReplicaState::Inconsistent(_) => DataState::Inconsistent,
            ReplicaState::Uptodate(_) => DataState::Uptodate,
            ReplicaState::Outdated(_) => DataState::Outdated,
        }
    }

    /// Returns what the copy was last used for, or `None` if it is inconsistent.
    pub fn last_activity(self) -> Option<Activity> {
        match self {
            ReplicaState::Inconsistent(_) => None,
            ReplicaState::Uptodate(activity) | ReplicaState::Outdated(activity) => Some(activity),
        }
    }

    /// Returns the most recent role.
    pub fn role(self) -> Role {
        match self.last_activity() {
            None | Some(Activity::Mirrored(Side::Secondary, _) | Activity::Flushed) => {
                Role::Secondary
            }
            Some(Activity::Clean(role)) => role,
            Some(_) => Role::Primary,
        }
    }

    /// Returns true if the node acknowledged writes without a secondary and has not been in sync
    /// since.
    pub fn has_run_degraded(self) -> bool {
        matches!(
            self.last_activity(),
            Some(Activity::Alone(_) | Activity::SyncSource(_))
        )
    }

    /// Returns true if the copy may hold flushed writes that no other node has.
    pub fn has_unreplicated_writes(self) -> bool {
        self.has_run_degraded()
            || matches!(
                self.last_activity(),
                Some(Activity::Mirrored(Side::AsyncPrimary, _))
            )
    }

    /// Returns true if the copy has every write that was acknowledged while the pair was in sync.
    pub fn has_all_writes_acked_while_in_sync(self) -> bool {
        matches!(
            self.last_activity(),
            Some(Activity::Mirrored(_, Cache::Intact) | Activity::Flushed | Activity::Clean(_))
        )
    }

    /// Returns the state of the page cache, or `None` if no decision depends on it: the data was
    /// flushed, or no other node has a better copy.
    pub fn page_cache_state(self) -> Option<Cache> {
        match (self, self.last_activity()) {
            (ReplicaState::Inconsistent(cache), _) | (_, Some(Activity::Mirrored(_, cache))) => {
                Some(cache)
            }
            _ => match self.origin() {
                Origin::Unflushed => Some(Cache::Intact),
                Origin::LostCache => Some(Cache::Lost),
                Origin::Complete | Origin::Forced => None,
            },
        }
    }

    /// Returns whether this copy, as a primary, may lack acknowledged writes.
    pub fn origin(self) -> Origin {
        match self.last_activity() {
            Some(Activity::Alone(origin) | Activity::SyncSource(origin)) => origin,
            Some(
                Activity::Mirrored(Side::DiskPrimary, Cache::Intact)
                | Activity::Flushed
                | Activity::Clean(_),
            ) => Origin::Complete,
            Some(Activity::Mirrored(_, Cache::Intact)) => Origin::Unflushed,
            // This includes `ack = "disk"`, because a restored image looks like a lost cache.
            Some(Activity::Mirrored(_, Cache::Lost)) => Origin::LostCache,
            None => Origin::Forced,
        }
    }

    /// Transition: the node begins a generation of its own.
    #[must_use]
    pub fn begin_generation(self) -> ReplicaState {
        ReplicaState::Uptodate(Activity::Alone(self.origin()))
    }

    /// Transition: an operator forced this node's promotion, choosing its data over the peer's.
    #[must_use]
    pub fn mark_force_promoted(self) -> ReplicaState {
        self.map_activity(|activity| match activity {
            Activity::Alone(_) => Activity::Alone(Origin::Forced),
            other => other,
        })
    }

    /// Transition: a primary that has acknowledged nothing alone gives up its role. Like a
    /// secondary, it has no writes of its own, and its activity log lacks those that it received.
    #[must_use]
    pub fn abandon_takeover(self) -> ReplicaState {
        let secondary = |cache| Activity::Mirrored(Side::Secondary, cache);
        self.map_activity(|activity| match activity {
            Activity::Alone(Origin::Complete) => Activity::Flushed,
            Activity::Alone(Origin::Unflushed) => secondary(Cache::Intact),
            Activity::Alone(Origin::LostCache) => secondary(Cache::Lost),
            other => other,
        })
    }

    /// Transition: a secondary has accepted this node as its primary.
    #[must_use]
    pub fn begin_sending(self) -> ReplicaState {
        match self {
            ReplicaState::Uptodate(
                Activity::Mirrored(..) | Activity::Flushed | Activity::Clean(_),
            ) => ReplicaState::Uptodate(Activity::SyncSource(self.origin())),
            other => other,
        }
    }

    /// Transition: a resync is about to overwrite this copy.
    #[must_use]
    pub fn begin_receiving(self) -> ReplicaState {
        // Keep any record of lost unflushed writes until the resync has compared the data.
        ReplicaState::Inconsistent(self.page_cache_state().unwrap_or(Cache::Intact))
    }

    /// Transition: the primary is about to notify the secondary that the resync is complete.
    #[must_use]
    pub fn begin_mirroring(self, side: Side) -> ReplicaState {
        self.map_activity(|_| Activity::Mirrored(side, Cache::Intact))
    }

    /// Transition: undoes the start of mirroring, because the secondary was never notified that the
    /// resync is complete. `previous` is the state before [`ReplicaState::begin_mirroring`].
    #[must_use]
    pub fn abort_mirroring(self, previous: ReplicaState) -> ReplicaState {
        self.map_activity(|activity| previous.last_activity().unwrap_or(activity))
    }

    /// Transition: both copies are equal.
    pub fn in_sync(side: Side) -> ReplicaState {
        ReplicaState::Uptodate(Activity::Mirrored(side, Cache::Intact))
    }

    /// Transition: the peer may continue without this node.
    #[must_use]
    pub fn mark_outdated(self) -> ReplicaState {
        self.last_activity().map_or(self, ReplicaState::Outdated)
    }

    /// Transition: the secondary has ended the session itself, and a flush then succeeded.
    #[must_use]
    pub fn mark_secondary_flushed(self) -> ReplicaState {
        self.map_activity(|activity| match activity {
            Activity::Mirrored(Side::Secondary, Cache::Intact) => Activity::Flushed,
            other => other,
        })
    }

    /// Transition: the primary has ended the session cleanly, and a local flush has succeeded.
    ///
    /// A copy that has lost its cache does not become clean.
    #[must_use]
    pub fn mark_cleanly_closed(self) -> ReplicaState {
        self.map_activity(|activity| match activity {
            Activity::Mirrored(_, Cache::Intact) => Activity::Clean(self.role()),
            other => other,
        })
    }

    /// Transition: unflushed writes may have been lost.
    #[must_use]
    pub fn mark_page_cache_lost(self) -> ReplicaState {
        match self {
            ReplicaState::Inconsistent(_) => ReplicaState::Inconsistent(Cache::Lost),
            _ => self.map_activity(|activity| match activity {
                Activity::Mirrored(side, _) => Activity::Mirrored(side, Cache::Lost),
                other => other.replace_origin(Origin::Unflushed, Origin::LostCache),
            }),
        }
    }

    /// Transition: a primary has flushed everything that it acknowledged while in sync.
    #[must_use]
    pub fn mark_primary_flushed(self) -> ReplicaState {
        self.map_activity(|activity| activity.replace_origin(Origin::Unflushed, Origin::Complete))
    }

    /// Transition: the pre-resync snapshot has been restored and flushed.
    pub fn rolled_back() -> ReplicaState {
        ReplicaState::Outdated(Activity::Flushed)
    }

    fn map_activity(self, change: impl FnOnce(Activity) -> Activity) -> ReplicaState {
        match self {
            ReplicaState::Inconsistent(_) => self,
            ReplicaState::Uptodate(activity) => ReplicaState::Uptodate(change(activity)),
            ReplicaState::Outdated(activity) => ReplicaState::Outdated(change(activity)),
        }
    }
}

/// The obligation to make a conflict copy before a resync overwrites this replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ConflictCopy {
    /// No conflict copy is needed.
    #[default]
    NotRequired,
    /// No resync may begin until the conflict copy is on disk.
    Required {
        /// The minimum content of the conflict copy.
        scope: ConflictScope,
        /// The number of the session in which the conflict copy became required. The copy's
        /// manifest repeats it, so that a copy finished just before a crash is recognised.
        /// A scan for out-of-band modifications records the number of the next session.
        session: u64,
    },
    /// An operator has allowed the next resync to overwrite the data without a conflict copy.
    Waived,
}

/// The least that a conflict copy must contain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ConflictScope {
    /// The objects that are dirty in the local activity log.
    Changes,
    /// Also the objects that are dirty in the sender's activity log, because the sender has lost
    /// unflushed writes to them.
    ChangesOfBoth,
    /// The whole directory, because the local activity log does not record every difference.
    Everything,
    /// The regions that were being written when both nodes of an in-sync pair lost power.
    Unflushed,
}

impl ConflictScope {
    /// Returns the smallest scope that includes both.
    #[must_use]
    pub fn union(self, other: ConflictScope) -> ConflictScope {
        match (self, other) {
            _ if self == other => self,
            (Self::Everything, _) | (_, Self::Everything) => Self::Everything,
            _ => Self::ChangesOfBoth,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns every state.
    fn all_states() -> Vec<ReplicaState> {
        let caches = [Cache::Intact, Cache::Lost];
        let mut activities = vec![
            Activity::Flushed,
            Activity::Clean(Role::Primary),
            Activity::Clean(Role::Secondary),
        ];
        for origin in [
            Origin::Complete,
            Origin::Unflushed,
            Origin::LostCache,
            Origin::Forced,
        ] {
            activities.extend([Activity::Alone(origin), Activity::SyncSource(origin)]);
        }
        for side in [
            Side::Primary,
            Side::DiskPrimary,
            Side::AsyncPrimary,
            Side::Secondary,
        ] {
            activities.extend(caches.map(|cache| Activity::Mirrored(side, cache)));
        }
        activities
            .into_iter()
            .flat_map(|activity| {
                [
                    ReplicaState::Uptodate(activity),
                    ReplicaState::Outdated(activity),
                ]
            })
            .chain(caches.map(ReplicaState::Inconsistent))
            .collect()
    }

    #[test]
    fn later_flush_does_not_undo_page_cache_loss() {
        for state in all_states() {
            let lost = state.mark_page_cache_lost();
            if lost.page_cache_state().is_some() {
                assert_eq!(lost.mark_cleanly_closed(), lost);
                assert_eq!(lost.mark_secondary_flushed(), lost);
                assert!(
                    !lost.mark_outdated().has_all_writes_acked_while_in_sync(),
                    "{state:?}"
                );
            }
        }
    }

    #[test]
    fn cleanly_closed_replica_keeps_all_writes_after_page_cache_loss() {
        for state in all_states()
            .into_iter()
            .filter(|s| s.has_all_writes_acked_while_in_sync())
        {
            let clean = state.mark_cleanly_closed().mark_page_cache_lost();
            assert!(clean.has_all_writes_acked_while_in_sync(), "{state:?}");
            assert_eq!(
                (clean.role(), clean.data_state()),
                (state.role(), state.data_state())
            );
        }
    }

    #[test]
    fn degraded_primary_remembers_unreplicated_writes_until_resync() {
        for state in all_states()
            .into_iter()
            .filter(|state| state.has_run_degraded())
        {
            for next in [
                state.mark_outdated(),
                state.mark_page_cache_lost(),
                state.mark_cleanly_closed(),
                state.begin_sending(),
                state.begin_generation(),
            ] {
                assert!(next.has_unreplicated_writes(), "{state:?} to {next:?}");
                if state.origin().may_lack_writes() {
                    assert_eq!(next.mark_primary_flushed().origin(), state.origin());
                }
            }
        }
    }

    #[test]
    fn degraded_primary_may_lose_acked_writes_until_it_flushes() {
        let degraded = ReplicaState::in_sync(Side::Primary).begin_generation();
        assert_eq!(degraded.mark_page_cache_lost().origin(), Origin::LostCache);
        let flushed = degraded.mark_primary_flushed();
        assert_eq!(flushed.mark_page_cache_lost().origin(), Origin::Complete);
    }
}
