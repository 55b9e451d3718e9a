//! The reasons for which a module's application is not started, and how they spread between the
//! nodes.
//!
//! Each node stores its [`Hold`]. The invariant is that a node whose files may be partly restored
//! has a hold that neither the operator nor the peer can end before the files are complete.

use crate::failover::{Phase, State, View};
use crate::heartbeat::Presence;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The progress of `understudy restore`. Both nodes store it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum RestoreState {
    /// The application is kept stopped, but its files are complete.
    Preparing,
    /// The application is kept stopped, and its files may be incomplete.
    Replacing,
    /// The application is kept stopped, and the primary mounts no volume, because a file system is
    /// being repaired.
    Unmounted,
    /// Like `Unmounted`, but a volume may have lost its content.
    Formatting,
    /// The application is kept stopped, because data was deleted and has not been
    /// restored completely.
    Emptied,
    /// Replaced files are preserved.
    Undoable,
    #[default]
    #[serde(other)]
    None,
}

impl RestoreState {
    pub fn is_none(&self) -> bool {
        *self == RestoreState::None
    }

    /// Returns true if the application must not start.
    pub fn is_in_progress(self) -> bool {
        self == RestoreState::Preparing || self.may_be_incomplete()
    }

    /// Returns true if the files may be incomplete. A secondary leaves such a state only when it
    /// has received the whole restore.
    pub fn may_be_incomplete(self) -> bool {
        self == RestoreState::Replacing || self.is_unmounted() || self.is_emptied()
    }

    /// Returns true if a primary that starts in this state mounts no volume.
    pub fn is_unmounted(self) -> bool {
        matches!(self, RestoreState::Unmounted | RestoreState::Formatting)
    }

    /// Returns true if only a complete restore may end this state.
    pub fn is_emptied(self) -> bool {
        matches!(self, RestoreState::Formatting | RestoreState::Emptied)
    }
}

/// The state of a reachable node, as reported to the coordinator of a restore.
#[derive(Clone, Copy, Debug)]
pub struct RestoreParticipant {
    pub state: RestoreState,
    /// True if it is the primary on which the restore runs.
    pub is_restoring: bool,
    /// True if the module is known to be stopped there.
    pub is_stopped: bool,
}

impl RestoreParticipant {
    /// Returns true if the node must record `wanted` before the restore continues. The other nodes
    /// adopt it from the primary.
    pub fn must_record(self, wanted: RestoreState) -> bool {
        let has_other_files = match (self.state, wanted) {
            // These states are stricter than any that they replace. A stopped node receives
            // no deletion.
            (_, RestoreState::Formatting) => false,
            (current, RestoreState::Unmounted) => current.is_emptied(),
            (current, RestoreState::Emptied) if !current.is_emptied() => self.is_stopped,
            // It may have missed some of the renames.
            (current, _) if current.may_be_incomplete() => !self.is_restoring,
            // It receives none of them.
            (_, RestoreState::Replacing) => self.is_stopped,
            _ => false,
        };
        self.state != wanted && !has_other_files
    }
}

/// The reasons why one node does not start the application.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Hold {
    /// True if the operator has put the module into maintenance.
    pub maintenance: bool,
    pub restore: RestoreState,
}

impl Hold {
    /// Returns true if the application must not be started.
    pub fn is_active(self) -> bool {
        self.maintenance || self.restore.is_in_progress()
    }

    /// Returns the hold after `maintenance on` or `off`, or `None` if that must be refused. The
    /// latter also ends a restore that has not changed any file. If `has_peer_restored`,
    /// this node only awaits its resync, which ends the rest of the hold.
    pub fn switch_maintenance(self, is_on: bool, has_peer_restored: bool) -> Option<Hold> {
        let restore = match self.restore {
            state if is_on => state,
            state if state.may_be_incomplete() => has_peer_restored.then_some(state)?,
            // The incomplete copy still uses space.
            RestoreState::Preparing => RestoreState::Undoable,
            state => state,
        };
        Some(Hold {
            maintenance: is_on,
            restore,
        })
    }

    /// Returns the hold of a node that has learned the `state` and the `hold` of its peer. A
    /// secondary follows its primary, so that it does not start the application after a failover if
    /// it has missed a command.
    pub fn follow_peer(self, view: &View, state: State, hold: Hold) -> Hold {
        // The last status of an unreachable primary would undo a later command.
        if !matches!(view.phase, Phase::Joining | Phase::Second)
            || view.presence != Presence::Reachable
            || !state.is_primary()
        {
            return self;
        }
        let is_restoring = hold.restore.is_in_progress();
        // Files that were being replaced are complete only when the whole restore has arrived.
        let has_whole_restore =
            view.phase == Phase::Second && state == State::Prim && !is_restoring;
        let is_deletion_new = hold.restore.is_emptied() && !self.restore.is_emptied();
        Hold {
            // A restore is reported as maintenance too.
            maintenance: if is_restoring {
                self.maintenance
            } else {
                hold.maintenance
            },
            restore: if self.restore.may_be_incomplete() && !has_whole_restore && !is_deletion_new {
                self.restore
            } else {
                hold.restore
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deletion_is_recorded_by_every_secondary_that_receives_it() {
        for state in [RestoreState::Preparing, RestoreState::Replacing] {
            for is_stopped in [false, true] {
                let secondary = RestoreParticipant {
                    state,
                    is_restoring: false,
                    is_stopped,
                };
                assert_eq!(secondary.must_record(RestoreState::Emptied), !is_stopped);
            }
        }
    }
}
