//! Whether a receiver may take a sender's data, and what has to be compared then: one table over the generations
//! of both. In words: docs/generations.md. Clocks decide nothing.

use super::identity::{ConflictScope, Identity, Origin, Role};
use crate::replica::Compare;
use crate::report::Data;

/// What the sender says of itself.
#[derive(Clone, Debug)]
pub struct Sender<'a> {
    pub identity: &'a Identity,
    /// Its machine went down while the pair was in sync.
    pub lost_power: bool,
}

/// What the receiver has.
#[derive(Clone, Debug, Default)]
pub struct Local {
    /// Its identity, if it is a replica.
    pub identity: Option<Identity>,
    /// The directory holds anything that an application could miss ([`has_data`]).
    pub has_data: bool,
    /// Its machine went down while the pair was in sync.
    pub lost_power: bool,
    /// It lost its page cache since a copy into it began.
    pub rebooted: bool,
}

/// What a receiver loses by taking a sender's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GivesUp {
    /// Nothing of its own.
    Nothing,
    /// Data of the same set that the sender may lack. It needs a conflict copy.
    Conflict(ConflictScope),
    /// Everything that is in the directory.
    Everything,
}

/// The answer, with its reason for people and for machines.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Admission {
    /// Take the sender's data.
    Accept {
        /// In the operator's words.
        reason: String,
        /// Stable.
        reason_code: &'static str,
        /// What has to be compared.
        compare: Compare,
        /// What is to be kept aside first.
        gives_up: GivesUp,
    },
    /// Leave the local data alone.
    Refuse {
        /// In the operator's words.
        reason: String,
        /// Stable.
        reason_code: &'static str,
        /// What to do next.
        cure: String,
    },
}

/// Whether these names in the root of a directory are data. `lost+found` comes with a file
/// system, the hidden directory is ours.
pub fn has_data<'a>(names: impl IntoIterator<Item = &'a [u8]>) -> bool {
    names
        .into_iter()
        .any(|name| !matches!(name, b"." | b".." | b"lost+found" | b".understudy"))
}

/// How the local generation stands to the sender's. The rows of the table, first match wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Relation {
    Replaced,
    SenderReplaced,
    SenderIncomplete,
    Empty,
    Foreign,
    Unmarked,
    Unfinished,
    Same,
    Older,
    Newer,
    Diverged,
}

fn relation(sender: &Identity, local: &Local) -> Relation {
    let own = local.identity.as_ref();
    if own.is_some_and(|own| sender.replaced.contains(&own.node)) {
        return Relation::Replaced;
    }
    if own.is_some_and(|own| own.replaced.contains(&sender.node)) {
        return Relation::SenderReplaced;
    }
    if sender.current.is_nil() {
        return Relation::SenderIncomplete;
    }
    let same_set = local
        .identity
        .as_ref()
        .filter(|identity| identity.set == sender.set);
    let Some(own) = same_set else {
        return match (local.has_data, &local.identity) {
            (false, _) => Relation::Empty,
            (true, Some(_)) => Relation::Foreign,
            (true, None) => Relation::Unmarked,
        };
    };
    let local_known = sender.history.contains(&own.current);
    let sender_known = own.history.contains(&sender.current);
    match (own.current == sender.current, local_known, sender_known) {
        _ if own.current.is_nil() => Relation::Unfinished,
        (true, _, _) => Relation::Same,
        (_, true, false) => Relation::Older,
        (_, false, true) => Relation::Newer,
        // Each in the other's past contradicts itself: as unsafe as two own histories.
        (_, true, true) | (_, false, false) => Relation::Diverged,
    }
}

/// Decides whether a receiver with `local` takes the data of `sender`. Generations decide, never
/// times. `discard_local` is the operator's word that local data may be lost; it does not
/// cover data that is *newer* than the sender's, because a service file may carry it for years.
pub fn decide(sender: &Sender<'_>, local: &Local, discard_local: bool) -> Admission {
    let tracked = local
        .identity
        .as_ref()
        .map_or(Compare::Content, |own| tracking(sender.identity, own));
    let relation = relation(sender.identity, local);
    let preserving = |admission| {
        let scope = conflict(
            sender.identity,
            local,
            relation == Relation::Diverged,
            tracked,
        );
        give_up(scope.map_or(GivesUp::Nothing, GivesUp::Conflict), admission)
    };
    match (relation, discard_local) {
        (Relation::Replaced, _) => refuse(
            "replaced",
            "this disk was replaced: the other node goes on with another one in its place",
            "to join it again with a first copy, move .understudy out of this directory (trees that were kept lie in it) and remove its record in \
             the state directory; what the directory holds is kept aside then",
        ),
        (Relation::SenderReplaced, _) => refuse(
            "sender_replaced",
            "the sender's disk was replaced: another one is in its place",
            "let it follow this node: move .understudy out of its directory, and remove its record in the state directory there",
        ),
        (Relation::SenderIncomplete, _) => refuse(
            "sender_incomplete",
            "the sender's own copy was never completed",
            "let the node that has the whole data send",
        ),
        (Relation::Empty, _) => accept(
            "local_empty",
            "the directory is empty: everything is copied",
            Compare::Attributes,
        ),
        // After a crash a file can have its size and time without its content.
        (Relation::Unfinished, _) if local.rebooted => accept(
            "copy_unfinished",
            "the first copy goes on; this machine went down meanwhile, so content is compared",
            Compare::Content,
        ),
        (Relation::Unfinished, _) => accept(
            "copy_unfinished",
            "the first copy goes on",
            Compare::Attributes,
        ),
        (Relation::Same, _) if sender.lost_power && holds_more(local) => refuse(
            "sender_lost_power",
            "the sender's machine went down while both were in sync, and this node's did not: acknowledged changes may be here only",
            "run `understudy mount` on this node and `understudy receive` on the other",
        ),
        (Relation::Same, _) => preserving(accept(
            "same_generation",
            words("the same generation on both sides", tracked),
            tracked,
        )),
        (Relation::Older, _) => preserving(accept(
            "local_outdated",
            words("the sender went on alone", tracked),
            tracked,
        )),
        (Relation::Newer, _) => refuse(
            "local_newer",
            "this node's data is newer: it went on alone after the sender's",
            "run `understudy mount` on this node and `understudy receive` on the other; to give up what only this \
             node has, move .understudy out of this directory and start with --discard-local",
        ),
        (Relation::Diverged, true) => {
            let reason = words(
                "what this node changed alone is given up by --discard-local",
                tracked,
            );
            preserving(accept("local_discarded", reason, tracked))
        }
        (Relation::Foreign | Relation::Unmarked, true) => {
            let reason = "the local data is kept aside and given up by --discard-local";
            give_up(
                GivesUp::Everything,
                accept("local_discarded", reason, Compare::Attributes),
            )
        }
        (Relation::Diverged, false) => refuse(
            "diverged",
            "both nodes went on alone: each has changes that the other lacks",
            "choose the side to keep, and start `understudy receive` on the other one with --discard-local",
        ),
        (Relation::Foreign, false) => refuse(
            "other_set",
            "the directory is a replica of something else",
            "name the right directory, or give up its data with --discard-local",
        ),
        (Relation::Unmarked, false) => refuse(
            "unrelated_data",
            "the directory holds data that is no replica of the sender's",
            "empty it, name another directory, or give up its data with --discard-local",
        ),
    }
}

fn words(reason: &str, compare: Compare) -> String {
    match compare {
        Compare::Changed => format!("{reason}: what changed is compared"),
        Compare::Attributes | Compare::Content => {
            format!("{reason}, and change tracking does not reach back: everything is compared")
        }
    }
}

/// Returns true if the receiver has completed a session or checkpoints that the sender has no
/// record of. The sender's disk is then an older image, whatever its generation claims.
fn is_restored(sender: &Identity, receiver: &Identity) -> bool {
    // The receiver records both numbers first, so a crash can leave it one checkpoint ahead. It can
    // also be ahead by sessions that never got in sync, but is then inconsistent.
    receiver.session > sender.session || receiver.checkpoint.saturating_sub(sender.checkpoint) > 1
}

/// Returns true if the receiver is known to have every write acknowledged in its generation.
fn holds_more(local: &Local) -> bool {
    local
        .identity
        .as_ref()
        .is_some_and(|own| own.state.has_all_mirrored_writes() && own.data() == Data::Uptodate)
        && !local.lost_power
}

/// Returns what the receiver must preserve because the sender may lack it.
///
/// `has_diverged` is true if neither history continues the other. A receiver that is merely behind
/// needs no copy, because the sender's history contains all of its writes.
fn conflict(
    sender: &Identity,
    local: &Local,
    has_diverged: bool,
    compare: Compare,
) -> Option<ConflictScope> {
    let own = local.identity.as_ref()?;
    // An inconsistent copy dealt with its obligation before its resync began.
    if own.set != sender.set || own.data() == Data::Inconsistent {
        return None;
    }
    let has_all_writes = own.state.has_all_mirrored_writes() && !local.lost_power;
    let origin = sender.state.origin();
    // The operator may also have chosen a disk that was restored from an old image.
    let is_overruled = origin == Origin::Forced && (has_all_writes || compare != Compare::Changed);
    let may_differ_anywhere = has_diverged
        || is_overruled
        || is_restored(sender, own)
        || own.state.has_unreplicated_writes();
    // This applies even if the receiver has lost its cache too: the two kernels may have written
    // back different pages.
    if !may_differ_anywhere && origin != Origin::LostCache {
        return None;
    }
    Some(match (compare, own.state.role()) {
        (Compare::Changed, Role::Primary) => ConflictScope::Changes,
        // A secondary's activity log does not name the writes that it received.
        (Compare::Changed, _) if !may_differ_anywhere => ConflictScope::ChangesOfBoth,
        _ => ConflictScope::Everything,
    })
}

/// What the dirty logs of both sides are good for. They name everything in which the replicas differ if both
/// count since the point at which the replicas were equal last, or since an earlier one. The secondary records that
/// point first; a primary that went down before it did the same still counts since the one before.
fn tracking(sender: &Identity, own: &Identity) -> Compare {
    let counting = !sender.base.is_nil() && !own.base.is_nil();
    let common =
        own.base == sender.base || own.base == sender.current || sender.base == own.current;
    let common = counting && common;
    // A disk that was put back in time does not know the last session, or lacks checkpoints of it. A checkpoint is
    // noted by the secondary first, so one apart is a crash between the two.
    let rolled_back =
        own.session != sender.session || own.checkpoint.abs_diff(sender.checkpoint) > 1;
    if common && !rolled_back {
        Compare::Changed
    } else {
        Compare::Content
    }
}

fn accept(reason_code: &'static str, reason: impl Into<String>, compare: Compare) -> Admission {
    Admission::Accept {
        reason: reason.into(),
        reason_code,
        compare,
        gives_up: GivesUp::Nothing,
    }
}

fn give_up(gives_up: GivesUp, verdict: Admission) -> Admission {
    match verdict {
        Admission::Accept {
            reason,
            reason_code,
            compare,
            ..
        } => Admission::Accept {
            reason,
            reason_code,
            compare,
            gives_up,
        },
        refused => refused,
    }
}

fn refuse(reason_code: &'static str, reason: &str, cure: &str) -> Admission {
    Admission::Refuse {
        reason: reason.to_owned(),
        reason_code,
        cure: cure.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::super::identity::Side;
    use super::*;
    use uuid::Uuid;

    const BOOT: &str = "this boot";

    fn local(identity: &Identity) -> Local {
        let lost_power = identity.lost_power(BOOT);
        Local {
            identity: Some(identity.clone()),
            has_data: true,
            lost_power,
            rebooted: identity.boot_id != BOOT,
        }
    }

    /// A pair in sync: `(sender, receiver)`.
    fn pair() -> (Identity, Identity) {
        let mut sender = Identity::create("s");
        let mut receiver = Identity::join(&sender, "r", BOOT);
        receiver.adopt(&sender);
        receiver.now_in_sync(Side::Secondary, BOOT.into());
        sender.now_in_sync(Side::Primary, BOOT.into());
        (sender, receiver)
    }

    /// One side goes on without the other.
    fn alone(identity: &mut Identity) {
        identity.begin(Uuid::new_v4(), &[], identity.boot_id.clone());
    }

    fn ask(sender: &Identity, local: &Local, discard: bool) -> Admission {
        decide(
            &Sender {
                identity: sender,
                lost_power: sender.lost_power(BOOT),
            },
            local,
            discard,
        )
    }

    #[track_caller]
    fn accepts(
        sender: &Identity,
        local: Local,
        discard: bool,
        code: &str,
        wanted: Compare,
    ) -> GivesUp {
        match ask(sender, &local, discard) {
            Admission::Accept {
                reason_code,
                compare,
                gives_up,
                ..
            } => {
                assert_eq!((reason_code, compare), (code, wanted));
                gives_up
            }
            refused => panic!("{refused:?}"),
        }
    }

    #[track_caller]
    fn refuses(sender: &Identity, local: Local, discard: bool, code: &str) {
        match ask(sender, &local, discard) {
            Admission::Refuse {
                reason_code, cure, ..
            } => {
                assert_eq!(reason_code, code);
                assert!(!cure.is_empty());
            }
            accepted => panic!("{accepted:?}"),
        }
    }

    /// Returns the conflict copy that `receiver` must make for `sender`.
    fn conflict_of(sender: &Identity, receiver: &Identity) -> Option<ConflictScope> {
        match ask(sender, &local(receiver), false) {
            Admission::Accept {
                gives_up: GivesUp::Conflict(scope),
                ..
            } => Some(scope),
            Admission::Accept { .. } => None,
            refused => panic!("{refused:?}"),
        }
    }

    #[test]
    fn a_copy_that_is_merely_behind_is_not_preserved() {
        let (mut primary, mut secondary) = pair();
        let crashed = primary.clone();
        alone(&mut primary);
        assert_eq!(conflict_of(&primary, &secondary), None);
        alone(&mut secondary);
        assert_eq!(conflict_of(&secondary, &crashed), None);
    }

    #[test]
    fn writes_acknowledged_alone_are_preserved_even_without_change_tracking() {
        let (mut primary, mut secondary) = pair();
        alone(&mut primary);
        secondary.begin(Uuid::new_v4(), &[primary.current], BOOT.into());
        let scope = conflict_of(&secondary, &primary);
        assert_eq!(scope, Some(ConflictScope::Changes));
        primary.counts_no_more();
        let scope = conflict_of(&secondary, &primary);
        assert_eq!(scope, Some(ConflictScope::Everything));
    }

    #[test]
    fn unflushed_writes_are_preserved_if_the_primary_started_without_its_cache() {
        for side in [Side::Primary, Side::AsyncPrimary] {
            let (mut primary, mut secondary) = pair();
            primary.now_in_sync(side, BOOT.into());
            primary.state = primary.state.lose_cache();
            alone(&mut primary);
            let expected = Some(ConflictScope::ChangesOfBoth);
            assert_eq!(conflict_of(&primary, &secondary), expected);
            secondary.state = secondary.state.lose_cache();
            assert_eq!(conflict_of(&primary, &secondary), expected);
            secondary.counts_no_more();
            let scope = conflict_of(&primary, &secondary);
            assert_eq!(scope, Some(ConflictScope::Everything));
        }
    }

    #[test]
    fn a_newer_copy_is_preserved_if_an_operator_chose_an_old_disk_image() {
        let (mut primary, mut secondary) = pair();
        let mut image = secondary.clone();
        alone(&mut primary);
        secondary.adopt(&primary);
        primary.now_in_sync(Side::Primary, BOOT.into());
        primary.close_after_flush();
        image.begin(Uuid::new_v4(), &[primary.current], BOOT.into());
        image.mark_forced();
        let scope = conflict_of(&image, &primary);
        assert_eq!(scope, Some(ConflictScope::Everything));
    }

    #[test]
    fn a_cleanly_stopped_secondary_refuses_a_sender_that_lost_its_cache() {
        let (mut primary, mut secondary) = pair();
        primary.state = primary.state.lose_cache();
        secondary.close_after_flush();
        refuses(&primary, local(&secondary), false, "sender_lost_power");
    }

    #[test]
    fn empty_accepts() {
        let (sender, _) = pair();
        accepts(
            &sender,
            Local::default(),
            false,
            "local_empty",
            Compare::Attributes,
        );
        let other = Local {
            identity: Some(Identity::create("x")),
            ..Local::default()
        };
        accepts(&sender, other, false, "local_empty", Compare::Attributes);
    }

    #[test]
    fn a_replaced_disk_is_refused_whatever_its_generation_in_either_role() {
        let (mut sender, receiver) = pair();
        sender.peer = receiver.node;
        sender.replace_peer();
        for discard in [false, true] {
            refuses(&sender, local(&receiver), discard, "replaced");
            refuses(&receiver, local(&sender), discard, "sender_replaced");
        }
        alone(&mut sender);
        refuses(&sender, local(&receiver), false, "replaced");
        // The new one in its place, and that one's new data.
        accepts(
            &sender,
            Local::default(),
            false,
            "local_empty",
            Compare::Attributes,
        );
        let mut new = Identity::join(&sender, "r", BOOT);
        new.adopt(&sender);
        new.now_in_sync(Side::Secondary, BOOT.into());
        sender.now_in_sync(Side::Primary, BOOT.into());
        accepts(
            &sender,
            local(&new),
            false,
            "same_generation",
            Compare::Changed,
        );
        alone(&mut new);
        refuses(&new, local(&receiver), true, "replaced");
    }

    #[test]
    fn a_replica_of_which_nothing_is_known_but_that_it_was_replaced_is_compared_in_full() {
        let (mut sender, receiver) = pair();
        sender.replace_peer();
        accepts(
            &sender,
            local(&receiver),
            false,
            "same_generation",
            Compare::Content,
        );
    }

    #[test]
    fn same_generation_compares_what_changed() {
        let (sender, receiver) = pair();
        accepts(
            &sender,
            local(&receiver),
            false,
            "same_generation",
            Compare::Changed,
        );
        // The roles changed: what the former primary had in flight is in its own marks.
        accepts(
            &receiver,
            local(&sender),
            false,
            "same_generation",
            Compare::Changed,
        );
    }

    #[test]
    fn a_secondary_that_lost_power_gets_what_changed() {
        let (sender, mut receiver) = pair();
        receiver.boot_id = "an earlier boot".into();
        accepts(
            &sender,
            local(&receiver),
            false,
            "same_generation",
            Compare::Changed,
        );
    }

    #[test]
    fn a_sender_that_lost_power_alone_may_not_lead() {
        let (mut sender, receiver) = pair();
        sender.boot_id = "an earlier boot".into();
        refuses(&sender, local(&receiver), false, "sender_lost_power");
        refuses(&sender, local(&receiver), true, "sender_lost_power");
        accepts(
            &receiver,
            local(&sender),
            false,
            "same_generation",
            Compare::Changed,
        );
    }

    #[test]
    fn when_both_lost_power_whoever_is_started_as_primary_leads() {
        let (mut sender, mut receiver) = pair();
        sender.boot_id = "an earlier boot".into();
        receiver.boot_id = "an earlier boot".into();
        accepts(
            &sender,
            local(&receiver),
            false,
            "same_generation",
            Compare::Changed,
        );
    }

    #[test]
    fn after_a_clean_end_a_reboot_means_nothing() {
        let (mut sender, receiver) = pair();
        sender.close_after_flush();
        sender.boot_id = "an earlier boot".into();
        accepts(
            &sender,
            local(&receiver),
            false,
            "same_generation",
            Compare::Changed,
        );
    }

    #[test]
    fn a_disk_put_back_in_time_is_compared_in_full() {
        let (mut sender, receiver) = pair();
        sender.checkpoint = receiver.checkpoint + 2;
        accepts(
            &sender,
            local(&receiver),
            false,
            "same_generation",
            Compare::Content,
        );
        accepts(
            &receiver,
            local(&sender),
            false,
            "same_generation",
            Compare::Content,
        );
        sender.checkpoint = receiver.checkpoint + 1;
        accepts(
            &sender,
            local(&receiver),
            false,
            "same_generation",
            Compare::Changed,
        );
        alone(&mut sender);
        sender.checkpoint = receiver.checkpoint + 7;
        accepts(
            &sender,
            local(&receiver),
            false,
            "local_outdated",
            Compare::Content,
        );
    }

    /// The disk of a primary was put back, which its session gave away; the session that compared everything was cut off
    /// when both had noted its number, and the next one compared what changed.
    #[test]
    fn a_full_compare_that_was_cut_off_begins_anew() {
        let (sender, mut receiver) = pair();
        receiver.session = sender.session + 1;
        accepts(
            &sender,
            local(&receiver),
            false,
            "same_generation",
            Compare::Content,
        );
        receiver.follow(BOOT.into());
        receiver.counts_no_more();
        receiver.session = sender.session;
        accepts(
            &sender,
            local(&receiver),
            false,
            "same_generation",
            Compare::Content,
        );
        // Until it was in sync.
        receiver.adopt(&sender);
        receiver.now_in_sync(Side::Secondary, BOOT.into());
        accepts(
            &sender,
            local(&receiver),
            false,
            "same_generation",
            Compare::Changed,
        );
    }

    #[test]
    fn older_gets_what_changed_as_long_as_both_count_since_the_same_point() {
        let (mut sender, mut receiver) = pair();
        alone(&mut sender);
        alone(&mut sender);
        accepts(
            &sender,
            local(&receiver),
            false,
            "local_outdated",
            Compare::Changed,
        );
        // A resync that was not finished leaves the point where it was.
        receiver.state = receiver.state.begin_receiving();
        accepts(
            &sender,
            local(&receiver),
            false,
            "local_outdated",
            Compare::Changed,
        );
        // In sync with another replica meanwhile.
        sender.now_in_sync(Side::Primary, BOOT.into());
        alone(&mut sender);
        accepts(
            &sender,
            local(&receiver),
            false,
            "local_outdated",
            Compare::Content,
        );
    }

    #[test]
    fn a_primary_that_died_before_it_noted_the_sync_counts_since_the_one_before() {
        let (mut sender, mut receiver) = pair();
        alone(&mut sender);
        receiver.adopt(&sender);
        receiver.now_in_sync(Side::Secondary, BOOT.into());
        accepts(
            &sender,
            local(&receiver),
            false,
            "same_generation",
            Compare::Changed,
        );
        // Promoted, and the former primary returns.
        alone(&mut receiver);
        accepts(
            &receiver,
            local(&sender),
            false,
            "local_outdated",
            Compare::Changed,
        );
    }

    #[test]
    fn what_was_put_back_is_outdated_and_compared_in_full() {
        let (mut sender, mut receiver) = pair();
        alone(&mut sender);
        let before = receiver.current;
        receiver.follow(BOOT.into());
        receiver.put_back(sender.current);
        assert_eq!(
            (receiver.data(), receiver.current, receiver.yielded_to),
            (Data::Outdated, before, Some(sender.current))
        );
        accepts(
            &sender,
            local(&receiver),
            false,
            "local_outdated",
            Compare::Content,
        );
        // It is promoted, and the former primary returns: that one has what the other lacks.
        alone(&mut receiver);
        refuses(&receiver, local(&sender), false, "diverged");
        assert_eq!(
            accepts(
                &receiver,
                local(&sender),
                true,
                "local_discarded",
                Compare::Content
            ),
            GivesUp::Conflict(ConflictScope::Everything)
        );
    }

    #[test]
    fn a_restored_sender_requires_a_conflict_copy() {
        for (sessions, checkpoints, data, expected) in [
            (
                1,
                0,
                Data::Uptodate,
                GivesUp::Conflict(ConflictScope::Everything),
            ),
            (
                0,
                2,
                Data::Outdated,
                GivesUp::Conflict(ConflictScope::Everything),
            ),
            (1, 0, Data::Inconsistent, GivesUp::Nothing),
        ] {
            let (mut sender, mut receiver) = pair();
            receiver.session = sender.session + sessions;
            receiver.checkpoint = sender.checkpoint + checkpoints;
            receiver.state = match data {
                Data::Uptodate => receiver.state,
                Data::Outdated => receiver.state.outdate(),
                Data::Inconsistent => receiver.state.begin_receiving(),
            };
            for code in ["same_generation", "local_outdated"] {
                let gives_up = accepts(&sender, local(&receiver), false, code, Compare::Content);
                assert_eq!(gives_up, expected);
                alone(&mut sender);
            }
        }
    }

    #[test]
    fn what_never_was_in_sync_is_compared_in_full() {
        let (mut sender, receiver) = pair();
        sender.base = Uuid::nil();
        accepts(
            &sender,
            local(&receiver),
            false,
            "same_generation",
            Compare::Content,
        );
    }

    #[test]
    fn newer_refuses_also_when_told_to_discard() {
        let (sender, mut receiver) = pair();
        alone(&mut receiver);
        refuses(&sender, local(&receiver), false, "local_newer");
        refuses(&sender, local(&receiver), true, "local_newer");
        refuses(
            &sender,
            Local {
                has_data: false,
                ..local(&receiver)
            },
            false,
            "local_newer",
        );
    }

    #[test]
    fn diverged_needs_the_word_and_keeps_what_is_lost() {
        let (mut sender, mut receiver) = pair();
        alone(&mut sender);
        alone(&mut receiver);
        refuses(&sender, local(&receiver), false, "diverged");
        assert_eq!(
            accepts(
                &sender,
                local(&receiver),
                true,
                "local_discarded",
                Compare::Changed
            ),
            GivesUp::Conflict(ConflictScope::Changes)
        );
    }

    #[test]
    fn contradicting_histories_count_as_diverged() {
        let (mut sender, mut receiver) = pair();
        alone(&mut sender);
        alone(&mut receiver);
        sender.history.push(receiver.current);
        receiver.history.push(sender.current);
        refuses(&sender, local(&receiver), false, "diverged");
    }

    #[test]
    fn an_unfinished_first_copy_goes_on() {
        let (mut sender, _) = pair();
        let mut joined = Identity::join(&sender, "r", BOOT);
        alone(&mut sender);
        accepts(
            &sender,
            local(&joined),
            false,
            "copy_unfinished",
            Compare::Attributes,
        );
        joined.boot_id = "an earlier boot".into();
        accepts(
            &sender,
            local(&joined),
            false,
            "copy_unfinished",
            Compare::Content,
        );
    }

    #[test]
    fn other_sets_and_unmarked_data_need_the_word() {
        let (sender, _) = pair();
        let foreign = local(&Identity::create("x"));
        refuses(&sender, foreign.clone(), false, "other_set");
        assert_eq!(
            accepts(
                &sender,
                foreign,
                true,
                "local_discarded",
                Compare::Attributes
            ),
            GivesUp::Everything
        );
        let unmarked = Local {
            has_data: true,
            ..Local::default()
        };
        refuses(&sender, unmarked.clone(), false, "unrelated_data");
        assert_eq!(
            accepts(
                &sender,
                unmarked,
                true,
                "local_discarded",
                Compare::Attributes
            ),
            GivesUp::Everything
        );
    }

    #[test]
    fn a_half_copied_sender_is_refused_by_everybody() {
        let (mut sender, receiver) = pair();
        sender.current = Uuid::nil();
        refuses(&sender, local(&receiver), true, "sender_incomplete");
        refuses(&sender, Local::default(), true, "sender_incomplete");
    }

    /// Two disks and every short history of what can happen to them: "what changed" is answered only where both
    /// sides' marks surely reach back to a point at which they were equal.
    #[test]
    fn never_trusts_marks_that_do_not_reach_back() {
        /// A disk and, beside it, the truth: at which moment its marks begin, and when both were equal last.
        #[derive(Clone)]
        struct Disk {
            identity: Identity,
            counts_since: u64,
        }
        for seed in 0..20_000u64 {
            let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
            let mut below = |limit: u64| {
                state ^= state << 13;
                state ^= state >> 7;
                state ^= state << 17;
                (state >> 11) % limit
            };
            let (sender, receiver) = pair();
            let mut disks = [
                Disk {
                    identity: sender,
                    counts_since: 0,
                },
                Disk {
                    identity: receiver,
                    counts_since: 0,
                },
            ];
            let mut equal_at = 0;
            let mut snapshot = disks.clone();
            let (mut taken_at, mut rolled_back) = (0, false);
            for now in 1..2 + below(12) {
                let one = below(2) as usize;
                match below(7) {
                    0 | 1 => alone(&mut disks[one].identity),
                    // Back in sync: the secondary notes it first, and the primary may die before it does.
                    2 | 3 if !rolled_back => {
                        let session = disks[0].identity.session.max(disks[1].identity.session) + 1;
                        disks[1 - one].identity.session = session;
                        if below(10) == 0 {
                            continue;
                        }
                        disks[one].identity.session = session;
                        let sender = disks[one].identity.clone();
                        let other = &mut disks[1 - one];
                        other.identity.adopt(&sender);
                        other.identity.checkpoint = sender.checkpoint + 1;
                        other.identity.now_in_sync(Side::Secondary, BOOT.into());
                        other.counts_since = now;
                        equal_at = now;
                        if below(5) > 0 {
                            disks[one].identity.checkpoint += 1;
                            disks[one].identity.now_in_sync(Side::Primary, BOOT.into());
                            disks[one].counts_since = now;
                        }
                    }
                    4 => (snapshot, taken_at) = (disks.clone(), now),
                    // A snapshot since which nothing was replicated is as good as the disk.
                    5 if !rolled_back && equal_at > taken_at => {
                        disks[one] = snapshot[one].clone();
                        rolled_back = true;
                    }
                    // A session that is cut off before its end: both know its number.
                    6 => {
                        let sender = disks[one].identity.clone();
                        let Admission::Accept { compare, .. } =
                            ask(&sender, &local(&disks[1 - one].identity), true)
                        else {
                            continue;
                        };
                        let session = disks[0].identity.session.max(disks[1].identity.session) + 1;
                        let other = &mut disks[1 - one].identity;
                        other.follow(BOOT.into());
                        if compare != Compare::Changed {
                            other.counts_no_more();
                        }
                        disks
                            .iter_mut()
                            .for_each(|disk| disk.identity.session = session);
                    }
                    _ => {}
                }
            }
            let verdict = ask(&disks[0].identity, &local(&disks[1].identity), true);
            if let Admission::Accept {
                compare: Compare::Changed,
                ..
            } = verdict
            {
                let reach = disks.iter().all(|disk| disk.counts_since <= equal_at);
                assert!(reach && !rolled_back, "seed {seed}: {verdict:?}");
            }
        }
    }

    #[test]
    fn what_counts_as_data() {
        assert!(!has_data([
            b".".as_slice(),
            b"..",
            b"lost+found",
            b".understudy"
        ]));
        assert!(has_data([b"lost+found".as_slice(), b"file"]));
        assert!(!has_data([]));
    }
}
