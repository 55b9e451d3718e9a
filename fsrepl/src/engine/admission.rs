//! Decides whether a receiver may accept a sender's data, and how much must then be compared. The
//! decision is a table over the generations of both nodes and never depends on clocks. See
//! `docs/internals/generations.md`.

use crate::activity_log::LogPositions;
use crate::id::Seq;
use crate::replica::Compare;
use fsrepl_types::identity::{Activity, ConflictScope, Identity, Origin, Role};
use fsrepl_types::report::{DataState, EngineReason};
use uuid::Uuid;

/// The state that the sender reports in the handshake.
#[derive(Clone, Debug)]
pub struct Sender<'a> {
    pub identity: &'a Identity,
    /// True if the sender's machine crashed while the pair was in sync.
    pub lost_power: bool,
    pub log_positions: LogPositions,
}

/// The state of the receiver.
#[derive(Clone, Debug, Default)]
pub struct Local {
    /// The identity, or `None` if the directory is not a replica.
    pub identity: Option<Identity>,
    /// True if the directory contains application data ([`contains_application_data`]).
    pub has_data: bool,
    /// True if the receiver's machine crashed while the pair was in sync.
    pub lost_power: bool,
    pub log_positions: LogPositions,
}

impl Local {
    /// Returns an operation of the last session up to which this disk holds everything. Returns
    /// `None` after a crash, a failed flush, a rollback, a role change or an interrupted resync.
    pub fn find_flushed_seq(&self, compare: Compare) -> Option<Seq> {
        let activity = self.identity.as_ref()?.state.last_activity()?;
        let is_flushed = activity == Activity::Flushed && compare == Compare::Changed;
        // The secondary acknowledges only what it has applied.
        self.log_positions.acked.filter(|_| is_flushed)
    }
}

/// A session whose number the receiver has recorded, but in which the sender cannot have sent any
/// operation yet.
///
/// If the handshake times out, the sender never learns the number. Its next attempt still reports
/// the previous one, which would otherwise indicate a disk that was restored from an image.
#[derive(Clone, Copy, Debug)]
pub struct UnusedSession {
    /// The ID of the sender's process.
    pub incarnation: Uuid,
    /// The session number that the sender reported.
    pub reported: u64,
    /// The session number that the receiver recorded.
    pub recorded: u64,
}

impl UnusedSession {
    /// Returns true if the handshake of `sender`, from process `incarnation`, repeats the one that
    /// began this session.
    ///
    /// The sender may then be treated as if it had recorded the number. That hides no rollback: the
    /// first attempt compared the real numbers, and recorded any need for a full comparison or a
    /// conflict copy together with the new number.
    pub fn is_retried_by(&self, sender: &Identity, incarnation: Uuid, local: &Identity) -> bool {
        incarnation == self.incarnation
            && sender.session == self.reported
            && local.session == self.recorded
    }
}

/// The local data that a receiver must save as a conflict copy before it accepts the sender's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Preserve {
    /// The receiver has no unique data.
    Nothing,
    /// Data of the same replicated data set that the sender may lack. It needs a conflict copy.
    Conflict(ConflictScope),
    /// The whole content of the directory, which is unrelated to the sender's data.
    Everything,
}

/// The admission decision, with a reason for the operator and a stable code.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Admission {
    /// Accept the sender's data.
    Accept {
        /// The explanation for the operator.
        reason: String,
        /// The stable reason code.
        reason_code: EngineReason,
        /// The extent of the comparison.
        compare: Compare,
        /// The data to save as a conflict copy first.
        preserve: Preserve,
    },
    /// Refuse, and leave the local data unchanged.
    Refuse {
        /// The explanation for the operator.
        reason: String,
        /// The stable reason code.
        reason_code: EngineReason,
        /// The suggested next step.
        hint: String,
    },
}

/// Returns true if these top-level names of a directory include application data. `lost+found`
/// belongs to the file system, and `.understudy` to the replica. Before overwriting a directory,
/// also check [`crate::preserve::conflict_copy::has_files_in_lost_and_found`].
pub fn contains_application_data<'a>(names: impl IntoIterator<Item = &'a [u8]>) -> bool {
    names
        .into_iter()
        .any(|name| !matches!(name, b"." | b".." | b"lost+found" | b".understudy"))
}

/// The relation of the local generation to the sender's. The variants are the rows of the decision
/// table; the first match wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Relation {
    Replaced,
    SenderReplaced,
    SenderIncomplete,
    Empty,
    /// Each node has created this directory or volume by itself, and the sender's history has won.
    Recreated,
    Foreign,
    Unmarked,
    Unfinished,
    Same,
    Older,
    Newer,
    Diverged,
}

fn classify_generations(sender: &Identity, local: &Local) -> Relation {
    let local_identity = local.identity.as_ref();
    if local_identity.is_some_and(|local_identity| sender.replaced.contains(&local_identity.node)) {
        return Relation::Replaced;
    }
    if local_identity.is_some_and(|local_identity| local_identity.replaced.contains(&sender.node)) {
        return Relation::SenderReplaced;
    }
    if sender.current.is_nil() {
        return Relation::SenderIncomplete;
    }
    let same_set = local
        .identity
        .as_ref()
        .filter(|identity| identity.set == sender.set);
    let Some(local_identity) = same_set else {
        return match (local.has_data, &local.identity) {
            (false, _) => Relation::Empty,
            (true, Some(own)) if sender.history.contains(&own.current) => Relation::Recreated,
            (true, Some(_)) => Relation::Foreign,
            (true, None) => Relation::Unmarked,
        };
    };
    let local_in_sender_history = sender.history.contains(&local_identity.current);
    let sender_in_local_history = local_identity.history.contains(&sender.current);
    match (
        local_identity.current == sender.current,
        local_in_sender_history,
        sender_in_local_history,
    ) {
        _ if local_identity.current.is_nil() => Relation::Unfinished,
        (true, _, _) => Relation::Same,
        (_, true, false) if has_served_from_image(sender, local_identity) => Relation::Diverged,
        (_, false, true) if has_served_from_image(local_identity, sender) => Relation::Diverged,
        (_, true, false) => Relation::Older,
        (_, false, true) => Relation::Newer,
        // Two generations cannot each precede the other. Treat this contradiction like diverged
        // histories.
        (_, true, true) | (_, false, false) => Relation::Diverged,
    }
}

/// Returns true if `successor` has continued alone from an older image of the generation that
/// `peer` is in. Each then has flushed writes that the other lacks, unless an operator has given up
/// those of the peer. The cluster's election has the same rule.
fn has_served_from_image(successor: &Identity, peer: &Identity) -> bool {
    successor.state.has_run_degraded()
        && successor.state.origin() != Origin::Forced
        && lacks_checkpoints_of(successor, peer)
}

/// Returns true if `peer` is usable, and further ahead of `replica` than a crash can explain.
fn lacks_checkpoints_of(replica: &Identity, peer: &Identity) -> bool {
    peer.data_state() != DataState::Inconsistent
        && exceeds_lag_of_crash(replica.checkpoint, peer.checkpoint)
}

/// Returns true if `checkpoint` is too far behind the peer's to be the result of a crash. The
/// receiver records each number first, so a crash can leave it one ahead.
fn exceeds_lag_of_crash(checkpoint: u64, peer_checkpoint: u64) -> bool {
    peer_checkpoint.saturating_sub(checkpoint) > 1
}

/// Returns true if `local` has acknowledged writes alone that `sender` never received. `boot` is
/// the current boot ID.
///
/// A node stops being alone before its peer gets in sync. If the sender has been in sync in that
/// generation or a later one, `local` is thus an image from before that resync. It has nothing of
/// its own, unless it was restored with its memory and has continued to serve.
pub fn has_lost_split_brain(local: &Identity, sender: &Identity, boot: &str) -> bool {
    let was_resynced = std::iter::once(&sender.current)
        .chain(&sender.history)
        .skip_while(|generation| **generation != sender.base)
        .any(|generation| *generation == local.current);
    let was_alone = matches!(local.state.last_activity(), Some(Activity::Alone(_)));
    let is_idle_image = was_alone && was_resynced && local.boot_id != boot;

    local.state.has_run_degraded() && !is_idle_image
}

/// The next step if the receiver's data is newer than the sender's.
const REVERSE_ROLES_OR_DISCARD: &str = "reverse the roles: run `understudy mount` on the current \
    secondary and `understudy receive` on the current primary. To discard the newer data instead, \
    move .understudy out of the secondary's directory and run `understudy receive` there with \
    --discard-local";

/// Decides whether a receiver in state `local` accepts the data of `sender`. The decision depends
/// on generations, never on timestamps.
///
/// `discard_local` is the operator's permission to overwrite local data. It does not cover data
/// that is *newer* than the sender's, because the option may stay in a service file for years.
pub fn decide_admission(sender: &Sender<'_>, local: &Local, discard_local: bool) -> Admission {
    let full = find_full_compare_reason(sender, local);
    let compare_mode = full.map_or(Compare::Changed, |_| Compare::Content);
    let relation = classify_generations(sender.identity, local);
    let is_behind_by_checkpoints = local
        .identity
        .as_ref()
        .is_some_and(|local| lacks_checkpoints_of(sender.identity, local));
    let preserving = |admission| {
        let scope = required_conflict_copy_scope(
            sender,
            local,
            relation == Relation::Diverged,
            compare_mode,
        );
        with_conflict_copy_requirement(
            scope.map_or(Preserve::Nothing, Preserve::Conflict),
            admission,
        )
    };
    match (relation, discard_local) {
        (Relation::Replaced, _) => refuse(
            EngineReason::Replaced,
            "the secondary's disk was replaced (`understudy node replace`), but the secondary is \
             running with the old disk",
            "use the replacement server. To reuse the old disk, move .understudy (which holds any \
             conflict copies) out of its replicated directory, and delete that directory's \
             registration file (by default in /var/lib/understudy/replicas). The old files are \
             then saved as a conflict copy before a full resync",
        ),
        (Relation::SenderReplaced, _) => refuse(
            EngineReason::SenderReplaced,
            "the primary is using an old disk that has been replaced by another one",
            "use the replacement server. To reuse the old disk as a secondary, move .understudy \
             out of its replicated directory, and delete that directory's registration file (by \
             default in /var/lib/understudy/replicas)",
        ),
        (Relation::SenderIncomplete, _) => refuse(
            EngineReason::SenderIncomplete,
            "the primary's data is incomplete, because its initial sync never finished",
            "start the node that has the complete data as the primary",
        ),
        (Relation::Empty, _) => accept(
            EngineReason::LocalEmpty,
            "the secondary's directory is empty: everything is copied",
            Compare::Attributes,
        ),
        (Relation::Recreated, _) => with_conflict_copy_requirement(
            Preserve::Everything,
            accept(
                EngineReason::LocalOutdated,
                "the primary has created this directory or volume again: \
                 the secondary's is saved as a conflict copy, and everything is copied",
                Compare::Attributes,
            ),
        ),
        // A file can have the correct size and time but not the content: after a crash, or if the
        // session ended between two writes within one clock tick.
        (Relation::Unfinished, _) => accept(
            EngineReason::CopyUnfinished,
            "resuming the initial sync: the data copied so far is compared",
            Compare::Content,
        ),
        (Relation::Same, _) if sender.lost_power && has_all_acked_writes(local) => refuse(
            EngineReason::SenderLostPower,
            "the primary lost unflushed writes (crash or disk error) while both nodes were in \
             sync: some acknowledged writes may exist only on the secondary",
            "reverse the roles: run `understudy mount` on the current secondary and `understudy \
             receive` on the current primary",
        ),
        (Relation::Same, _) if is_behind_by_checkpoints => refuse(
            EngineReason::LocalNewer,
            "the primary's disk is an older image: the secondary has flushed writes that it lacks",
            REVERSE_ROLES_OR_DISCARD,
        ),
        (Relation::Same, _) => preserving(accept(
            EngineReason::SameGeneration,
            append_resync_scope_to_reason("both nodes have the same data generation", full),
            compare_mode,
        )),
        (Relation::Older, _) => preserving(accept(
            EngineReason::LocalOutdated,
            append_resync_scope_to_reason("the primary continued without the secondary", full),
            compare_mode,
        )),
        (Relation::Newer, _) => refuse(
            EngineReason::LocalNewer,
            "the secondary's data is newer than the primary's, because the secondary ran as a \
             standalone primary after the nodes were last in sync",
            REVERSE_ROLES_OR_DISCARD,
        ),
        (Relation::Diverged, true) => {
            let reason = append_resync_scope_to_reason(
                "the secondary's diverged changes are discarded because of --discard-local",
                full,
            );
            preserving(accept(EngineReason::LocalDiscarded, reason, compare_mode))
        }
        (Relation::Foreign | Relation::Unmarked, true) => {
            let reason = "the secondary's data is saved as a conflict copy and replaced because of \
                 --discard-local";
            with_conflict_copy_requirement(
                Preserve::Everything,
                accept(EngineReason::LocalDiscarded, reason, Compare::Attributes),
            )
        }
        (Relation::Diverged, false) => refuse(
            EngineReason::Diverged,
            "split brain: both nodes continued independently, and each has changes that the \
             other lacks",
            "choose the node whose data to keep, and start `understudy receive` on the other one \
             with --discard-local",
        ),
        (Relation::Foreign, false) => refuse(
            EngineReason::OtherSet,
            "the secondary's directory is a replica of a different data set",
            "give `understudy receive` the correct directory, or add --discard-local to replace \
             this directory's data with the primary's",
        ),
        (Relation::Unmarked, false) => refuse(
            EngineReason::UnrelatedData,
            "the secondary's directory contains data that is not a replica of the primary's",
            "give `understudy receive` an empty directory, or add --discard-local to replace this \
             directory's data with the primary's",
        ),
    }
}

fn append_resync_scope_to_reason(reason: &str, full: Option<FullCompareReason>) -> String {
    match full {
        None => format!("{reason}: only the changed data is compared"),
        Some(full) => format!(
            "{reason}: everything is compared, because {}",
            full.as_str()
        ),
    }
}

/// The reason why the activity logs cannot be trusted to cover all differences.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FullCompareReason {
    SessionMismatch,
    CheckpointMismatch,
    LostProgress,
    NoBase,
    DifferentBases,
}

impl FullCompareReason {
    fn as_str(self) -> &'static str {
        match self {
            FullCompareReason::SessionMismatch => {
                "the session numbers differ (a disk was restored from an image, or a node stopped \
                 while connecting)"
            }
            FullCompareReason::CheckpointMismatch => {
                "the checkpoint counts differ (a disk was restored from an image)"
            }
            FullCompareReason::LostProgress => {
                "a node lacks changes that it had recorded (a disk was restored from an image)"
            }
            FullCompareReason::NoBase => {
                "a node has no record of the last common state (an initial sync or a full \
                 comparison was interrupted, or data was replaced or rolled back)"
            }
            FullCompareReason::DifferentBases => {
                "the activity logs of the nodes start at different generations"
            }
        }
    }
}

/// The progress of a node in its latest session.
#[derive(Clone, Copy)]
struct Progress {
    session: u64,
    checkpoint: u64,
    log_positions: LogPositions,
}

impl Progress {
    fn new(identity: &Identity, log_positions: LogPositions) -> Progress {
        Progress {
            session: identity.session,
            checkpoint: identity.checkpoint,
            log_positions,
        }
    }

    /// Returns true if this node lacks progress that it has reported to `peer` in the same session:
    /// a log position or an acknowledgement as the primary, or a checkpoint as the secondary. No
    /// crash has that effect.
    fn is_rolled_back(self, peer: Progress) -> bool {
        let (local, remote) = (self.log_positions, peer.log_positions);
        self.session == peer.session
            && match (local.received, remote.received) {
                (None, Some(received)) => {
                    local.own.is_behind(received)
                        || local.acked.is_some() && local.acked < remote.acked
                }
                (Some(_), None) => self.checkpoint < peer.checkpoint,
                _ => false,
            }
    }

    /// Returns true if this sender's disk is an older image, regardless of its generation.
    fn is_older_image_than(self, receiver: Progress) -> bool {
        // The receiver can have a higher session number from sessions that never got in sync, but
        // its data is then inconsistent, which the caller has ruled out.
        receiver.session > self.session
            || exceeds_lag_of_crash(self.checkpoint, receiver.checkpoint)
            || self.is_rolled_back(receiver)
    }
}

/// Returns true if the receiver is known to have every write acknowledged in its generation.
fn has_all_acked_writes(local: &Local) -> bool {
    local.identity.as_ref().is_some_and(|local_identity| {
        local_identity.state.has_all_writes_acked_while_in_sync()
            && local_identity.data_state() == DataState::Uptodate
    }) && !local.lost_power
}

/// Returns the data that the receiver must save as a conflict copy because the sender may lack it.
///
/// `has_diverged` is true if neither history continues the other. A receiver that is merely behind
/// needs no copy, because the sender's history contains all of its writes.
fn required_conflict_copy_scope(
    sender: &Sender<'_>,
    local: &Local,
    has_diverged: bool,
    compare: Compare,
) -> Option<ConflictScope> {
    let local_identity = local.identity.as_ref()?;
    // An inconsistent replica already made any required conflict copy before its resync began.
    if local_identity.set != sender.identity.set
        || local_identity.data_state() == DataState::Inconsistent
    {
        return None;
    }
    let has_all_writes =
        local_identity.state.has_all_writes_acked_while_in_sync() && !local.lost_power;
    let origin = sender.identity.state.origin();
    // A forced promotion needs a conflict copy if the receiver has all mirrored writes, and also if
    // the activity logs do not cover the differences: the operator may have promoted a disk that
    // was restored from an old image.
    let is_overruled = origin == Origin::Forced && (has_all_writes || compare != Compare::Changed);
    let may_differ_anywhere = has_diverged
        || is_overruled
        || Progress::new(sender.identity, sender.log_positions)
            .is_older_image_than(Progress::new(local_identity, local.log_positions))
        || local_identity.state.has_unreplicated_writes();
    // A sender that has lost its page cache may lack acknowledged writes, which requires a conflict
    // copy. The receiver's own page cache does not matter: even if it was lost as well, the two
    // kernels may have written back different pages.
    if !may_differ_anywhere && !origin.may_lack_writes() {
        return None;
    }
    let is_power_cut = origin == Origin::LostCache && !has_all_writes && !may_differ_anywhere;
    Some(match (compare, local_identity.state.role()) {
        (Compare::Changed, _) if is_power_cut => ConflictScope::Unflushed,
        (Compare::Changed, Role::Primary) => ConflictScope::Changes,
        // A secondary's activity log does not record the writes that it received.
        (Compare::Changed, _) if !may_differ_anywhere => ConflictScope::ChangesOfBoth,
        _ => ConflictScope::Everything,
    })
}

/// Returns the reason why the resync must compare everything, or `None` if the dirty regions are
/// sufficient.
///
/// The activity logs of both nodes together cover every difference if both have been recording
/// since the last point at which the replicas were equal, or since an earlier one. The secondary
/// records that point first; a primary that crashed before doing the same is still recording since
/// the previous one.
fn find_full_compare_reason(sender: &Sender<'_>, local: &Local) -> Option<FullCompareReason> {
    let Some(local_identity) = &local.identity else {
        return Some(FullCompareReason::NoBase);
    };
    let sender_progress = Progress::new(sender.identity, sender.log_positions);
    let local_progress = Progress::new(local_identity, local.log_positions);
    let sender = sender.identity;
    let both_have_base = !sender.base.is_nil() && !local_identity.base.is_nil();
    let has_common_base = local_identity.base == sender.base
        || local_identity.base == sender.current
        || sender.base == local_identity.current;
    // A disk that was restored from an old image lacks the last session or some of its checkpoints.
    // The secondary records a checkpoint first, so a difference of one can also mean a crash
    // between the two writes.
    if local_identity.session != sender.session {
        Some(FullCompareReason::SessionMismatch)
    } else if local_identity.checkpoint.abs_diff(sender.checkpoint) > 1 {
        Some(FullCompareReason::CheckpointMismatch)
    } else if sender_progress.is_rolled_back(local_progress)
        || local_progress.is_rolled_back(sender_progress)
    {
        Some(FullCompareReason::LostProgress)
    } else if !both_have_base {
        Some(FullCompareReason::NoBase)
    } else if !has_common_base {
        Some(FullCompareReason::DifferentBases)
    } else {
        None
    }
}

fn accept(reason_code: EngineReason, reason: impl Into<String>, compare: Compare) -> Admission {
    Admission::Accept {
        reason: reason.into(),
        reason_code,
        compare,
        preserve: Preserve::Nothing,
    }
}

fn with_conflict_copy_requirement(preserve: Preserve, admission: Admission) -> Admission {
    match admission {
        Admission::Accept {
            reason,
            reason_code,
            compare,
            ..
        } => Admission::Accept {
            reason,
            reason_code,
            compare,
            preserve,
        },
        refused => refused,
    }
}

fn refuse(reason_code: EngineReason, reason: &str, hint: &str) -> Admission {
    Admission::Refuse {
        reason: reason.to_owned(),
        reason_code,
        hint: hint.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fsrepl_types::identity::Side;

    const BOOT: &str = "this boot";

    fn build_receiver_state(identity: &Identity) -> Local {
        let lost_power = identity.has_lost_page_cache(BOOT);
        Local {
            identity: Some(identity.clone()),
            has_data: true,
            lost_power,
            ..Local::default()
        }
    }

    /// Returns an in-sync pair as `(sender, receiver)`.
    fn create_in_sync_pair() -> (Identity, Identity) {
        let mut sender = Identity::for_new_replica_set("s");
        let mut receiver = Identity::for_joining_replica(&sender, "r", BOOT);
        receiver.adopt_history(&sender);
        receiver.record_in_sync(Side::Secondary, BOOT.into());
        sender.record_in_sync(Side::Primary, BOOT.into());
        (sender, receiver)
    }

    /// Makes one node continue degraded.
    fn continue_degraded(identity: &mut Identity) {
        identity.begin_generation(Uuid::new_v4(), &[], identity.boot_id.clone());
    }

    fn decide_admission_for_identity(sender: &Identity, local: &Local, discard: bool) -> Admission {
        decide_admission(
            &Sender {
                identity: sender,
                lost_power: sender.has_lost_page_cache(BOOT),
                log_positions: LogPositions::default(),
            },
            local,
            discard,
        )
    }

    #[track_caller]
    fn assert_accepts(
        sender: &Identity,
        local: Local,
        discard: bool,
        code: EngineReason,
        expected_compare: Compare,
    ) -> Preserve {
        match decide_admission_for_identity(sender, &local, discard) {
            Admission::Accept {
                reason_code,
                compare,
                preserve,
                ..
            } => {
                assert_eq!((reason_code, compare), (code, expected_compare));
                preserve
            }
            refused => panic!("{refused:?}"),
        }
    }

    #[track_caller]
    fn assert_refuses(sender: &Identity, local: Local, discard: bool, code: EngineReason) {
        match decide_admission_for_identity(sender, &local, discard) {
            Admission::Refuse {
                reason_code, hint, ..
            } => {
                assert_eq!(reason_code, code);
                assert!(!hint.is_empty());
            }
            accepted => panic!("{accepted:?}"),
        }
    }

    /// Returns the conflict copy that `receiver` must make for `sender`.
    fn conflict_copy_scope_on_admission(
        sender: &Identity,
        receiver: &Identity,
    ) -> Option<ConflictScope> {
        match decide_admission_for_identity(sender, &build_receiver_state(receiver), false) {
            Admission::Accept {
                preserve: Preserve::Conflict(scope),
                ..
            } => Some(scope),
            Admission::Accept { .. } => None,
            refused => panic!("{refused:?}"),
        }
    }

    #[test]
    fn outdated_replica_is_resynced_without_conflict_copy() {
        let (mut primary, mut secondary) = create_in_sync_pair();
        let crashed = primary.clone();
        continue_degraded(&mut primary);
        assert_eq!(conflict_copy_scope_on_admission(&primary, &secondary), None);
        continue_degraded(&mut secondary);
        assert_eq!(conflict_copy_scope_on_admission(&secondary, &crashed), None);
    }

    #[test]
    fn degraded_writes_get_conflict_copy_even_without_activity_log() {
        let (mut primary, mut secondary) = create_in_sync_pair();
        continue_degraded(&mut primary);
        secondary.begin_generation(Uuid::new_v4(), &[primary.current], BOOT.into());
        let scope = conflict_copy_scope_on_admission(&secondary, &primary);
        assert_eq!(scope, Some(ConflictScope::Changes));
        primary.require_full_resync();
        let scope = conflict_copy_scope_on_admission(&secondary, &primary);
        assert_eq!(scope, Some(ConflictScope::Everything));
    }

    #[test]
    fn primary_that_lost_unflushed_writes_triggers_conflict_copy() {
        for side in [Side::Primary, Side::AsyncPrimary] {
            let (mut primary, mut secondary) = create_in_sync_pair();
            primary.record_in_sync(side, BOOT.into());
            primary.state = primary.state.mark_page_cache_lost();
            continue_degraded(&mut primary);
            let expected = Some(ConflictScope::ChangesOfBoth);
            assert_eq!(
                conflict_copy_scope_on_admission(&primary, &secondary),
                expected
            );
            secondary.state = secondary.state.mark_page_cache_lost();
            assert_eq!(
                conflict_copy_scope_on_admission(&primary, &secondary),
                Some(ConflictScope::Unflushed)
            );
            primary.mark_force_promoted();
            assert_eq!(
                conflict_copy_scope_on_admission(&primary, &secondary),
                expected
            );
            secondary.require_full_resync();
            let scope = conflict_copy_scope_on_admission(&primary, &secondary);
            assert_eq!(scope, Some(ConflictScope::Everything));
        }
    }

    #[test]
    fn force_promoting_old_disk_image_triggers_conflict_copy() {
        let (mut primary, mut secondary) = create_in_sync_pair();
        let mut image = secondary.clone();
        continue_degraded(&mut primary);
        secondary.adopt_history(&primary);
        primary.record_in_sync(Side::Primary, BOOT.into());
        primary.record_clean_close();
        image.begin_generation(Uuid::new_v4(), &[primary.current], BOOT.into());
        image.mark_force_promoted();
        let scope = conflict_copy_scope_on_admission(&image, &primary);
        assert_eq!(scope, Some(ConflictScope::Everything));
    }

    #[test]
    fn image_that_has_served_needs_a_choice_in_either_direction() {
        let (mut image, mut secondary) = create_in_sync_pair();
        continue_degraded(&mut image);
        secondary.checkpoint = image.checkpoint + 2;
        for (sender, receiver) in [(&image, &secondary), (&secondary, &image)] {
            let local = build_receiver_state(receiver);
            assert_refuses(sender, local.clone(), false, EngineReason::Diverged);
            let code = EngineReason::LocalDiscarded;
            let preserve = assert_accepts(sender, local, true, code, Compare::Content);
            assert_eq!(preserve, Preserve::Conflict(ConflictScope::Everything));
        }

        image.mark_force_promoted();
        let scope = conflict_copy_scope_on_admission(&image, &secondary);
        assert_eq!(scope, Some(ConflictScope::Everything));
    }

    #[test]
    fn intact_secondary_refuses_primary_that_lost_unflushed_writes() {
        let (mut primary, mut secondary) = create_in_sync_pair();
        primary.state = primary.state.mark_page_cache_lost();
        secondary.record_clean_close();
        assert_refuses(
            &primary,
            build_receiver_state(&secondary),
            false,
            EngineReason::SenderLostPower,
        );
    }

    #[test]
    fn empty_directory_accepts_any_sender() {
        let (sender, _) = create_in_sync_pair();
        assert_accepts(
            &sender,
            Local::default(),
            false,
            EngineReason::LocalEmpty,
            Compare::Attributes,
        );
        let other = Local {
            identity: Some(Identity::for_new_replica_set("x")),
            ..Local::default()
        };
        assert_accepts(
            &sender,
            other,
            false,
            EngineReason::LocalEmpty,
            Compare::Attributes,
        );
    }

    #[test]
    fn replaced_disk_is_refused_in_either_role() {
        let (mut sender, receiver) = create_in_sync_pair();
        sender.peer = receiver.node;
        sender.record_peer_disk_replaced();
        for discard in [false, true] {
            assert_refuses(
                &sender,
                build_receiver_state(&receiver),
                discard,
                EngineReason::Replaced,
            );
            assert_refuses(
                &receiver,
                build_receiver_state(&sender),
                discard,
                EngineReason::SenderReplaced,
            );
        }
        continue_degraded(&mut sender);
        assert_refuses(
            &sender,
            build_receiver_state(&receiver),
            false,
            EngineReason::Replaced,
        );
        // The replacement disk is accepted, and its later generations still refuse the old disk.
        assert_accepts(
            &sender,
            Local::default(),
            false,
            EngineReason::LocalEmpty,
            Compare::Attributes,
        );
        let mut new = Identity::for_joining_replica(&sender, "r", BOOT);
        new.adopt_history(&sender);
        new.record_in_sync(Side::Secondary, BOOT.into());
        sender.record_in_sync(Side::Primary, BOOT.into());
        assert_accepts(
            &sender,
            build_receiver_state(&new),
            false,
            EngineReason::SameGeneration,
            Compare::Changed,
        );
        continue_degraded(&mut new);
        assert_refuses(
            &new,
            build_receiver_state(&receiver),
            true,
            EngineReason::Replaced,
        );
    }

    #[test]
    fn peer_disk_replacement_forces_full_comparison_if_old_disk_id_is_unknown() {
        let (mut sender, receiver) = create_in_sync_pair();
        sender.record_peer_disk_replaced();
        assert_accepts(
            &sender,
            build_receiver_state(&receiver),
            false,
            EngineReason::SameGeneration,
            Compare::Content,
        );
    }

    #[test]
    fn same_generation_compares_only_changes() {
        let (sender, receiver) = create_in_sync_pair();
        assert_accepts(
            &sender,
            build_receiver_state(&receiver),
            false,
            EngineReason::SameGeneration,
            Compare::Changed,
        );
        // With the roles swapped, the previous primary's in-flight writes are covered by its own
        // activity log.
        assert_accepts(
            &receiver,
            build_receiver_state(&sender),
            false,
            EngineReason::SameGeneration,
            Compare::Changed,
        );
    }

    #[test]
    fn crashed_secondary_compares_only_changes() {
        let (sender, mut receiver) = create_in_sync_pair();
        receiver.boot_id = "an earlier boot".into();
        assert_accepts(
            &sender,
            build_receiver_state(&receiver),
            false,
            EngineReason::SameGeneration,
            Compare::Changed,
        );
    }

    #[test]
    fn crashed_sender_is_refused_by_intact_receiver() {
        let (mut sender, receiver) = create_in_sync_pair();
        sender.boot_id = "an earlier boot".into();
        assert_refuses(
            &sender,
            build_receiver_state(&receiver),
            false,
            EngineReason::SenderLostPower,
        );
        assert_refuses(
            &sender,
            build_receiver_state(&receiver),
            true,
            EngineReason::SenderLostPower,
        );
        assert_accepts(
            &receiver,
            build_receiver_state(&sender),
            false,
            EngineReason::SameGeneration,
            Compare::Changed,
        );
    }

    #[test]
    fn sender_is_accepted_if_both_nodes_crashed() {
        let (mut sender, mut receiver) = create_in_sync_pair();
        sender.boot_id = "an earlier boot".into();
        receiver.boot_id = "an earlier boot".into();
        assert_accepts(
            &sender,
            build_receiver_state(&receiver),
            false,
            EngineReason::SameGeneration,
            Compare::Changed,
        );
    }

    #[test]
    fn reboot_after_clean_shutdown_is_harmless() {
        let (mut sender, receiver) = create_in_sync_pair();
        sender.record_clean_close();
        sender.boot_id = "an earlier boot".into();
        assert_accepts(
            &sender,
            build_receiver_state(&receiver),
            false,
            EngineReason::SameGeneration,
            Compare::Changed,
        );
    }

    #[test]
    fn restored_disk_is_compared_in_full() {
        let (mut sender, receiver) = create_in_sync_pair();
        sender.checkpoint = receiver.checkpoint + 2;
        assert_accepts(
            &sender,
            build_receiver_state(&receiver),
            false,
            EngineReason::SameGeneration,
            Compare::Content,
        );
        assert_refuses(
            &receiver,
            build_receiver_state(&sender),
            false,
            EngineReason::LocalNewer,
        );
        sender.checkpoint = receiver.checkpoint + 1;
        assert_accepts(
            &sender,
            build_receiver_state(&receiver),
            false,
            EngineReason::SameGeneration,
            Compare::Changed,
        );
        continue_degraded(&mut sender);
        sender.checkpoint = receiver.checkpoint + 7;
        assert_accepts(
            &sender,
            build_receiver_state(&receiver),
            false,
            EngineReason::LocalOutdated,
            Compare::Content,
        );
    }

    #[test]
    fn image_within_a_checkpoint_is_distinguished_from_a_crash() {
        use crate::activity_log::LogPosition;
        // The secondary has recorded position 5 and acknowledgement 20.
        // The primary has checkpoint 1.
        for (position, acked, secondary_checkpoint, image) in [
            (5, None, 1, None),
            (6, Some(21), 2, None),
            (0, Some(20), 1, None),
            (4, None, 1, Some(0)),
            // An image with memory, whose position has caught up.
            (6, Some(19), 1, Some(0)),
            (5, None, 0, Some(1)),
        ] {
            for source in [0, 1] {
                let mut nodes: [Identity; 2] = create_in_sync_pair().into();
                (nodes[0].checkpoint, nodes[1].checkpoint) = (1, secondary_checkpoint);
                let positions = [(position, None, acked), (9, Some(5), Some(20))].map(
                    |(own, received, acked)| LogPositions {
                        acked,
                        own: LogPosition(own),
                        received: received.map(LogPosition),
                    },
                );
                continue_degraded(&mut nodes[source]);
                let sender = Sender {
                    identity: &nodes[source],
                    lost_power: false,
                    log_positions: positions[source],
                };
                let local = Local {
                    log_positions: positions[1 - source],
                    ..build_receiver_state(&nodes[1 - source])
                };
                let Admission::Accept {
                    compare, preserve, ..
                } = decide_admission(&sender, &local, false)
                else {
                    panic!("an outdated replica should accept the sender");
                };
                assert_eq!(compare == Compare::Content, image.is_some());
                assert_eq!(preserve != Preserve::Nothing, image == Some(source));
            }
        }
    }

    #[test]
    fn only_the_same_process_and_session_numbers_count_as_a_retry() {
        let (mut sender, mut receiver) = create_in_sync_pair();
        (sender.session, receiver.session) = (4, 5);
        let incarnation = Uuid::new_v4();
        let unused = UnusedSession {
            incarnation,
            reported: 4,
            recorded: 5,
        };
        assert!(unused.is_retried_by(&sender, incarnation, &receiver));
        assert!(!unused.is_retried_by(&sender, Uuid::new_v4(), &receiver));
        sender.session = 3;
        assert!(!unused.is_retried_by(&sender, incarnation, &receiver));
        (sender.session, receiver.session) = (4, 6);
        assert!(!unused.is_retried_by(&sender, incarnation, &receiver));
    }

    /// Regression test: a primary's disk was restored from an image, which its session number
    /// revealed. The full comparison was interrupted after both nodes had recorded the new number,
    /// and the next session compared only the changes.
    #[test]
    fn interrupted_full_comparison_is_repeated() {
        let (sender, mut receiver) = create_in_sync_pair();
        receiver.session = sender.session + 1;
        assert_accepts(
            &sender,
            build_receiver_state(&receiver),
            false,
            EngineReason::SameGeneration,
            Compare::Content,
        );
        receiver.begin_receiving(BOOT.into());
        receiver.require_full_resync();
        receiver.session = sender.session;
        assert_accepts(
            &sender,
            build_receiver_state(&receiver),
            false,
            EngineReason::SameGeneration,
            Compare::Content,
        );
        // Once the pair has been in sync, the full comparison is no longer required.
        receiver.adopt_history(&sender);
        receiver.record_in_sync(Side::Secondary, BOOT.into());
        assert_accepts(
            &sender,
            build_receiver_state(&receiver),
            false,
            EngineReason::SameGeneration,
            Compare::Changed,
        );
    }

    #[test]
    fn outdated_copy_with_common_base_compares_only_changes() {
        let (mut sender, mut receiver) = create_in_sync_pair();
        continue_degraded(&mut sender);
        continue_degraded(&mut sender);
        assert_accepts(
            &sender,
            build_receiver_state(&receiver),
            false,
            EngineReason::LocalOutdated,
            Compare::Changed,
        );
        // An unfinished resync does not change the common base, the last point at which the
        // replicas were equal.
        receiver.state = receiver.state.begin_receiving();
        assert_accepts(
            &sender,
            build_receiver_state(&receiver),
            false,
            EngineReason::LocalOutdated,
            Compare::Changed,
        );
        // The sender has been in sync with another replica in the meantime.
        sender.record_in_sync(Side::Primary, BOOT.into());
        continue_degraded(&mut sender);
        assert_accepts(
            &sender,
            build_receiver_state(&receiver),
            false,
            EngineReason::LocalOutdated,
            Compare::Content,
        );
    }

    /// Regression test: the bounded history dropped the generation of the absent peer.
    #[test]
    fn peer_that_missed_many_generations_compares_only_changes() {
        let (primary, secondary) = create_in_sync_pair();
        for (mut survivor, absent) in [(primary.clone(), secondary.clone()), (secondary, primary)] {
            for _ in 0..200 {
                continue_degraded(&mut survivor);
            }
            assert_accepts(
                &survivor,
                build_receiver_state(&absent),
                false,
                EngineReason::LocalOutdated,
                Compare::Changed,
            );
            assert_refuses(
                &absent,
                build_receiver_state(&survivor),
                true,
                EngineReason::LocalNewer,
            );
        }
    }

    #[test]
    fn primary_crash_at_end_of_resync_still_allows_partial_resync() {
        let (mut sender, mut receiver) = create_in_sync_pair();
        continue_degraded(&mut sender);
        receiver.adopt_history(&sender);
        receiver.record_in_sync(Side::Secondary, BOOT.into());
        assert_accepts(
            &sender,
            build_receiver_state(&receiver),
            false,
            EngineReason::SameGeneration,
            Compare::Changed,
        );
        // The secondary is promoted, and the previous primary returns.
        continue_degraded(&mut receiver);
        assert_accepts(
            &receiver,
            build_receiver_state(&sender),
            false,
            EngineReason::LocalOutdated,
            Compare::Changed,
        );
    }

    #[test]
    fn rolled_back_copy_is_outdated_and_fully_compared() {
        let (mut sender, mut receiver) = create_in_sync_pair();
        continue_degraded(&mut sender);
        let before = receiver.current;
        receiver.begin_receiving(BOOT.into());
        receiver.record_rollback(sender.current);
        assert_eq!(
            (receiver.data_state(), receiver.current, receiver.yielded_to),
            (DataState::Outdated, before, Some(sender.current))
        );
        assert_accepts(
            &sender,
            build_receiver_state(&receiver),
            false,
            EngineReason::LocalOutdated,
            Compare::Content,
        );
        // The copy that was restored from an old image is promoted. The previous primary then
        // returns with data that this copy lacks.
        continue_degraded(&mut receiver);
        assert_refuses(
            &receiver,
            build_receiver_state(&sender),
            false,
            EngineReason::Diverged,
        );
        assert_eq!(
            assert_accepts(
                &receiver,
                build_receiver_state(&sender),
                true,
                EngineReason::LocalDiscarded,
                Compare::Content
            ),
            Preserve::Conflict(ConflictScope::Everything)
        );
    }

    #[test]
    fn sender_restored_from_disk_image_triggers_conflict_copy() {
        for (sessions, checkpoints, data, expected) in [
            (
                1,
                0,
                DataState::Uptodate,
                Preserve::Conflict(ConflictScope::Everything),
            ),
            (
                0,
                2,
                DataState::Outdated,
                Preserve::Conflict(ConflictScope::Everything),
            ),
            (1, 0, DataState::Inconsistent, Preserve::Nothing),
        ] {
            let (mut sender, mut receiver) = create_in_sync_pair();
            receiver.session = sender.session + sessions;
            receiver.checkpoint = sender.checkpoint + checkpoints;
            receiver.state = match data {
                DataState::Uptodate => receiver.state,
                DataState::Outdated => receiver.state.mark_outdated(),
                DataState::Inconsistent => receiver.state.begin_receiving(),
            };
            for code in [EngineReason::SameGeneration, EngineReason::LocalOutdated] {
                let local = build_receiver_state(&receiver);
                if checkpoints > 1 && code == EngineReason::SameGeneration {
                    assert_refuses(&sender, local, true, EngineReason::LocalNewer);
                } else {
                    let preserve = assert_accepts(&sender, local, false, code, Compare::Content);
                    assert_eq!(preserve, expected);
                }
                continue_degraded(&mut sender);
                if checkpoints > 1 {
                    // Such an image is refused unless an operator has chosen it.
                    sender.mark_force_promoted();
                }
            }
        }
    }

    #[test]
    fn replica_without_common_base_generation_is_compared_in_full() {
        let (mut sender, receiver) = create_in_sync_pair();
        sender.base = Uuid::nil();
        assert_accepts(
            &sender,
            build_receiver_state(&receiver),
            false,
            EngineReason::SameGeneration,
            Compare::Content,
        );
    }

    #[test]
    fn full_comparison_states_its_reason() {
        let (sender, receiver) = create_in_sync_pair();
        let (base, other) = (receiver.base, Uuid::new_v4());
        for (session, checkpoint, base, expected) in [
            (1, 0, base, FullCompareReason::SessionMismatch),
            (0, 2, base, FullCompareReason::CheckpointMismatch),
            (0, 0, Uuid::nil(), FullCompareReason::NoBase),
            (0, 0, other, FullCompareReason::DifferentBases),
        ] {
            let mut sender = Identity {
                session,
                checkpoint,
                base,
                ..sender.clone()
            };
            continue_degraded(&mut sender);
            match decide_admission_for_identity(&sender, &build_receiver_state(&receiver), false) {
                Admission::Accept { reason, .. } => {
                    assert!(reason.ends_with(expected.as_str()), "{reason}")
                }
                refused => panic!("{refused:?}"),
            }
        }
    }

    #[test]
    fn newer_receiver_refuses_despite_discard_local() {
        let (sender, mut receiver) = create_in_sync_pair();
        continue_degraded(&mut receiver);
        assert_refuses(
            &sender,
            build_receiver_state(&receiver),
            false,
            EngineReason::LocalNewer,
        );
        assert_refuses(
            &sender,
            build_receiver_state(&receiver),
            true,
            EngineReason::LocalNewer,
        );
        assert_refuses(
            &sender,
            Local {
                has_data: false,
                ..build_receiver_state(&receiver)
            },
            false,
            EngineReason::LocalNewer,
        );
    }

    #[test]
    fn split_brain_requires_discard_local_and_conflict_copy() {
        let (mut sender, mut receiver) = create_in_sync_pair();
        continue_degraded(&mut sender);
        continue_degraded(&mut receiver);
        assert_refuses(
            &sender,
            build_receiver_state(&receiver),
            false,
            EngineReason::Diverged,
        );
        assert_eq!(
            assert_accepts(
                &sender,
                build_receiver_state(&receiver),
                true,
                EngineReason::LocalDiscarded,
                Compare::Changed
            ),
            Preserve::Conflict(ConflictScope::Changes)
        );
    }

    #[test]
    fn idle_image_of_a_lone_primary_has_lost_no_split_brain() {
        let (mut primary, mut peer) = create_in_sync_pair();
        continue_degraded(&mut primary);
        let image = primary.clone();

        let mut winner = peer.clone();
        continue_degraded(&mut winner);
        winner.supersede_generations(&[image.current]);
        assert!(has_lost_split_brain(&image, &winner, "a later boot"));

        peer.adopt_history(&primary);
        peer.record_in_sync(Side::Secondary, BOOT.into());
        continue_degraded(&mut peer);
        assert!(!has_lost_split_brain(&image, &peer, "a later boot"));
        assert!(has_lost_split_brain(&image, &peer, BOOT));
    }

    #[test]
    fn contradicting_histories_count_as_diverged() {
        let (mut sender, mut receiver) = create_in_sync_pair();
        continue_degraded(&mut sender);
        continue_degraded(&mut receiver);
        sender.history.push(receiver.current);
        receiver.history.push(sender.current);
        assert_refuses(
            &sender,
            build_receiver_state(&receiver),
            false,
            EngineReason::Diverged,
        );
    }

    #[test]
    fn unfinished_initial_sync_is_resumed() {
        let (mut sender, _) = create_in_sync_pair();
        let mut joined = Identity::for_joining_replica(&sender, "r", BOOT);
        continue_degraded(&mut sender);
        assert_accepts(
            &sender,
            build_receiver_state(&joined),
            false,
            EngineReason::CopyUnfinished,
            Compare::Content,
        );
        joined.boot_id = "an earlier boot".into();
        assert_accepts(
            &sender,
            build_receiver_state(&joined),
            false,
            EngineReason::CopyUnfinished,
            Compare::Content,
        );
    }

    #[test]
    fn unrelated_data_requires_discard_local() {
        let (sender, _) = create_in_sync_pair();
        let foreign = build_receiver_state(&Identity::for_new_replica_set("x"));
        assert_refuses(&sender, foreign.clone(), false, EngineReason::OtherSet);
        assert_eq!(
            assert_accepts(
                &sender,
                foreign,
                true,
                EngineReason::LocalDiscarded,
                Compare::Attributes
            ),
            Preserve::Everything
        );
        let unmarked = Local {
            has_data: true,
            ..Local::default()
        };
        assert_refuses(
            &sender,
            unmarked.clone(),
            false,
            EngineReason::UnrelatedData,
        );
        assert_eq!(
            assert_accepts(
                &sender,
                unmarked,
                true,
                EngineReason::LocalDiscarded,
                Compare::Attributes
            ),
            Preserve::Everything
        );
    }

    #[test]
    fn incomplete_sender_is_always_refused() {
        let (mut sender, receiver) = create_in_sync_pair();
        sender.current = Uuid::nil();
        assert_refuses(
            &sender,
            build_receiver_state(&receiver),
            true,
            EngineReason::SenderIncomplete,
        );
        assert_refuses(
            &sender,
            Local::default(),
            true,
            EngineReason::SenderIncomplete,
        );
    }

    /// Applies random short histories to two disks. Comparing only the changes must be chosen only
    /// if both activity logs reach back to a point at which the disks were equal.
    #[test]
    fn partial_resync_requires_complete_activity_logs() {
        /// A simulated disk: its replica metadata, and the time since which its activity log has
        /// actually recorded changes.
        #[derive(Clone)]
        struct Disk {
            identity: Identity,
            log_begins_at: u64,
        }
        for seed in 0..20_000u64 {
            let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
            let mut below = |limit: u64| {
                state ^= state << 13;
                state ^= state >> 7;
                state ^= state << 17;
                (state >> 11) % limit
            };
            let (sender, receiver) = create_in_sync_pair();
            let mut disks = [
                Disk {
                    identity: sender,
                    log_begins_at: 0,
                },
                Disk {
                    identity: receiver,
                    log_begins_at: 0,
                },
            ];
            let mut equal_at = 0;
            let mut snapshot = disks.clone();
            let (mut taken_at, mut rolled_back) = (0, false);
            for now in 1..2 + below(12) {
                let index = below(2) as usize;
                match below(7) {
                    0 | 1 => continue_degraded(&mut disks[index].identity),
                    // The pair reaches sync. The secondary records that first, and the primary may
                    // crash before it does.
                    2 | 3 if !rolled_back => {
                        let session = disks[0].identity.session.max(disks[1].identity.session) + 1;
                        disks[1 - index].identity.session = session;
                        if below(10) == 0 {
                            continue;
                        }
                        disks[index].identity.session = session;
                        let sender = disks[index].identity.clone();
                        let other = &mut disks[1 - index];
                        other.identity.adopt_history(&sender);
                        other.identity.checkpoint = sender.checkpoint + 1;
                        other.identity.record_in_sync(Side::Secondary, BOOT.into());
                        other.log_begins_at = now;
                        equal_at = now;
                        if below(5) > 0 {
                            disks[index].identity.checkpoint += 1;
                            disks[index]
                                .identity
                                .record_in_sync(Side::Primary, BOOT.into());
                            disks[index].log_begins_at = now;
                        }
                    }
                    4 => (snapshot, taken_at) = (disks.clone(), now),
                    // Restoring an old disk image matters only if something was replicated after it
                    // was taken.
                    5 if !rolled_back && equal_at > taken_at => {
                        disks[index] = snapshot[index].clone();
                        rolled_back = true;
                    }
                    // A session is interrupted after both nodes have recorded its number.
                    6 => {
                        let sender = disks[index].identity.clone();
                        let Admission::Accept { compare, .. } = decide_admission_for_identity(
                            &sender,
                            &build_receiver_state(&disks[1 - index].identity),
                            true,
                        ) else {
                            continue;
                        };
                        let session = disks[0].identity.session.max(disks[1].identity.session) + 1;
                        let other = &mut disks[1 - index].identity;
                        other.begin_receiving(BOOT.into());
                        if compare != Compare::Changed {
                            other.require_full_resync();
                        }
                        disks
                            .iter_mut()
                            .for_each(|disk| disk.identity.session = session);
                    }
                    _ => {}
                }
            }
            let admission = decide_admission_for_identity(
                &disks[0].identity,
                &build_receiver_state(&disks[1].identity),
                true,
            );
            if let Admission::Accept {
                compare: Compare::Changed,
                ..
            } = admission
            {
                let logs_reach_back = disks.iter().all(|disk| disk.log_begins_at <= equal_at);
                assert!(
                    logs_reach_back && !rolled_back,
                    "seed {seed}: {admission:?}"
                );
            }
        }
    }

    #[test]
    fn system_directories_do_not_count_as_data() {
        assert!(!contains_application_data([
            b".".as_slice(),
            b"..",
            b"lost+found",
            b".understudy"
        ]));
        assert!(contains_application_data([
            b"lost+found".as_slice(),
            b"file"
        ]));
        assert!(!contains_application_data([]));
    }
}
