//! Merges the replicas of a module's directories into one, on which all decisions are based.
//!
//! Normally all directories of a node are at the same generation. They may differ if a primary was
//! interrupted while starting a generation, which its records then prove. Otherwise the copy is
//! torn and counts as an inconsistent copy of the newest generation.
//!
//! Consequently, a node that is ahead in some directory and behind in none is ahead, and a node
//! that is behind in any directory cannot become primary.

use super::{
    DataState, Generation, LeaseHolder, MAX_ABANDONED_INTENTS, MAX_HISTORY, PastGeneration,
    Replica, Role,
};

/// Merges the replicas of all directories. The first directory at the newest generation supplies
/// the fields that normally cannot differ.
pub fn merge_replicas(directories: &[Replica]) -> Replica {
    let Some(latest) = find_newest_replica(directories) else {
        return directories.first().cloned().unwrap_or_default();
    };
    let replicas: Vec<&Replica> = directories
        .iter()
        .filter(|replica| !is_newly_added(replica, latest))
        .collect();
    let torn = replicas
        .iter()
        .any(|replica| !is_consistent_with(replica, latest));
    let data = replicas
        .iter()
        .map(|replica| replica.data)
        .max_by_key(|data| data_severity(*data))
        .unwrap_or(latest.data);
    Replica {
        current: latest.current,
        history: merge_histories(latest, &replicas),
        data: if torn { DataState::Inconsistent } else { data },
        role: latest.role,
        alone: replicas.iter().any(|replica| replica.alone),
        clean: replicas.iter().all(|replica| replica.clean),
        has_all_acked_writes: replicas.iter().all(|replica| replica.has_all_acked_writes),
        rebooted: replicas.iter().any(|replica| replica.rebooted),
        intent: replicas
            .iter()
            .filter_map(|replica| replica.intent)
            .find(|intent| latest.current != Some(*intent)),
        abandoned_intents: merge_abandoned_intents(&replicas),
        yielded_to: latest
            .yielded_to
            .or_else(|| replicas.iter().find_map(|replica| replica.yielded_to)),
        lease_holder: replicas
            .iter()
            .map(|replica| replica.lease_holder)
            .min_by_key(|holder| rank_lease_holder(*holder))
            .unwrap_or(latest.lease_holder),
    }
}

/// Returns the first replica whose generation is not in the history of another.
fn find_newest_replica(directories: &[Replica]) -> Option<&Replica> {
    let past = |generation: Generation| {
        directories.iter().any(|other| {
            other
                .history
                .iter()
                .any(|past| past.generation == generation)
        })
    };
    let unsuperseded = directories
        .iter()
        .find(|replica| replica.current.is_some_and(|current| !past(current)));
    unsuperseded.or_else(|| directories.iter().find(|replica| replica.current.is_some()))
}

/// Returns true for a directory that was added after this node became primary. Its local content
/// becomes part of the module's data.
fn is_newly_added(replica: &Replica, latest: &Replica) -> bool {
    replica.current.is_none() && replica.role == Role::None && latest.role == Role::Primary
}

/// Returns true if `replica` is at the generation of `latest`, or at an earlier one because this
/// node was interrupted while starting the next.
fn is_consistent_with(replica: &Replica, latest: &Replica) -> bool {
    if replica.current == latest.current {
        return true;
    }
    let Some(past) = latest
        .history
        .iter()
        .find(|past| Some(past.generation) == replica.current)
    else {
        return false;
    };
    let was_primary_in_both = past.was_primary && replica.role == Role::Primary;
    let has_matching_intent = replica.intent.is_some() && replica.intent == latest.current;
    latest.role == Role::Primary && (was_primary_in_both || has_matching_intent)
}

fn data_severity(data: DataState) -> u8 {
    match data {
        DataState::Uptodate => 0,
        DataState::Outdated => 1,
        DataState::Inconsistent => 2,
    }
}

/// Ranks a holder of the failover lease by how freely this node may then continue alone; 0 is the
/// most restrictive. If the module's directories record different holders, the most restrictive one
/// applies.
fn rank_lease_holder(holder: LeaseHolder) -> u8 {
    match holder {
        LeaseHolder::Peer => 0,
        LeaseHolder::Quorum => 1,
        LeaseHolder::Here => 2,
    }
}

fn merge_histories(latest: &Replica, all: &[&Replica]) -> Vec<PastGeneration> {
    let mut history = latest.history.clone();
    for past in all.iter().flat_map(|replica| &replica.history) {
        if Some(past.generation) != latest.current
            && !history
                .iter()
                .any(|known| known.generation == past.generation)
        {
            history.push(*past);
        }
    }
    history.truncate(MAX_HISTORY);
    history
}

fn merge_abandoned_intents(all: &[&Replica]) -> Vec<Generation> {
    let mut tried: Vec<Generation> = Vec::new();
    for replica in all.iter().flat_map(|replica| &replica.abandoned_intents) {
        if !tried.contains(replica) {
            tried.push(*replica);
        }
    }
    let surplus = tried.len().saturating_sub(MAX_ABANDONED_INTENTS);
    tried.drain(..surplus);
    tried
}

#[cfg(test)]
mod tests {
    use super::super::{
        Candidate, Election, NoWinnerReason, Relation, compare_generation_histories, elect_primary,
    };
    use super::*;
    use crate::NodeId;
    use uuid::Uuid;

    fn numbered_generation(number: u128) -> Generation {
        Uuid::from_u128(number)
    }

    /// Returns a replica at the last of these generations, which was the primary in all of them.
    fn primary_at(generations: &[u128]) -> Replica {
        let mut replica = Replica::first_primary(numbered_generation(generations[0]));
        for &generation in &generations[1..] {
            replica.begin_generation(numbered_generation(generation), &[]);
        }
        replica
    }

    /// Returns a fully synchronised secondary of the replica.
    fn secondary_of(source: &Replica) -> Replica {
        let mut replica = Replica::default();
        replica.begin_receiving_resync();
        replica.sync_from(source);
        replica
    }

    fn willing_candidate(node: u16, replica: Replica) -> Candidate {
        Candidate {
            node: NodeId(node),
            replica,
            willing: true,
            serving: false,
        }
    }

    fn compare_merged_histories(local: &[Replica], remote: &[Replica]) -> Relation {
        compare_generation_histories(&merge_replicas(local), &merge_replicas(remote))
    }

    fn elect_after_merging(local: &[Replica], remote: &[Replica]) -> Election {
        elect_primary(
            &willing_candidate(0, merge_replicas(local)),
            &willing_candidate(1, merge_replicas(remote)),
            false,
        )
    }

    #[test]
    fn single_directory_is_unchanged() {
        let mut replica = primary_at(&[1, 2]);
        replica.record_intended_generation(numbered_generation(9));
        replica.abandoned_intents.push(numbered_generation(8));
        assert_eq!(merge_replicas(std::slice::from_ref(&replica)), replica);
        assert_eq!(merge_replicas(&[Replica::default()]), Replica::default());
        let nothing: Replica = merge_replicas(&[]);
        assert_eq!(nothing, Replica::default());
    }

    #[test]
    fn equal_in_all_directories_is_same() {
        let primary = primary_at(&[1, 2]);
        assert_eq!(
            compare_merged_histories(
                &[primary.clone(), primary.clone()],
                &[secondary_of(&primary), secondary_of(&primary)]
            ),
            Relation::Same
        );
    }

    #[test]
    fn ahead_in_all_directories_is_ahead() {
        let (old, new) = (primary_at(&[1]), primary_at(&[1, 2]));
        assert_eq!(
            compare_merged_histories(
                &[new.clone(), new],
                &[secondary_of(&old), secondary_of(&old)]
            ),
            Relation::Ahead
        );
    }

    /// The node was interrupted while starting a degraded generation, after recording it in one
    /// directory but not yet in the other. Its copy is complete and ahead.
    #[test]
    fn ahead_in_one_and_equal_in_the_other_is_ahead() {
        let (old, new) = (primary_at(&[1]), primary_at(&[1, 2]));
        let local = [
            new,
            Replica {
                alone: false,
                ..old.clone()
            },
        ];
        let remote = [secondary_of(&old), secondary_of(&old)];
        assert_eq!(merge_replicas(&local).data, DataState::Uptodate);
        assert_eq!(compare_merged_histories(&local, &remote), Relation::Ahead);
        assert_eq!(
            (
                elect_after_merging(&local, &remote),
                elect_after_merging(&remote, &local)
            ),
            (Election::Local, Election::Peer)
        );
        let reversed = [local[1].clone(), local[0].clone()];
        assert_eq!(
            merge_replicas(&reversed).current,
            Some(numbered_generation(2))
        );
        assert_eq!(elect_after_merging(&reversed, &remote), Election::Local);
    }

    #[test]
    fn secondary_behind_in_one_directory_is_not_elected() {
        let (old, new) = (primary_at(&[1]), primary_at(&[1, 2]));
        let remote = [secondary_of(&new), secondary_of(&old)];
        assert_eq!(merge_replicas(&remote).data, DataState::Inconsistent);
        assert_eq!(
            elect_after_merging(&[new.clone(), new], &remote),
            Election::Local
        );
    }

    #[test]
    fn ahead_and_behind_is_split_brain() {
        let (old, local, remote) = (primary_at(&[1]), primary_at(&[1, 2]), primary_at(&[1, 3]));
        let (a, b) = ([local, old.clone()], [old, remote]);
        assert!(matches!(
            compare_merged_histories(&a, &b),
            Relation::Diverged { .. }
        ));
        assert_eq!(
            elect_after_merging(&a, &b),
            Election::NoWinner(NoWinnerReason::SplitBrain)
        );
    }

    /// One directory has already adopted the peer's history, while the other still has the local
    /// one.
    #[test]
    fn mixed_histories_are_inconsistent() {
        let (local, remote) = (primary_at(&[1, 2]), primary_at(&[1, 3]));
        let torn = [secondary_of(&remote), local];
        assert_eq!(merge_replicas(&torn).data, DataState::Inconsistent);
        assert_eq!(
            elect_after_merging(&[remote.clone(), remote], &torn),
            Election::Local
        );
    }

    #[test]
    fn resync_of_one_directory_makes_module_inconsistent() {
        let primary = primary_at(&[1]);
        let mut syncing = secondary_of(&primary);
        syncing.begin_receiving_resync();
        let copies = [secondary_of(&primary), syncing];
        assert_eq!(merge_replicas(&copies).data, DataState::Inconsistent);
        assert_eq!(
            elect_after_merging(&copies, &[primary.clone(), primary]),
            Election::Peer
        );
    }

    #[test]
    fn consent_in_one_directory_outdates_module() {
        let primary = primary_at(&[1]);
        let mut yielded = secondary_of(&primary);
        yielded.consent_to_generation(numbered_generation(2));
        let merged = merge_replicas(&[secondary_of(&primary), yielded]);
        assert_eq!(
            (merged.data, merged.yielded_to),
            (DataState::Outdated, Some(numbered_generation(2)))
        );
    }

    /// After an interrupted promotion, the recorded promotion intent proves that the other
    /// directory was about to start the same generation.
    #[test]
    fn interrupted_promotion_is_consistent() {
        let primary = primary_at(&[1]);
        let mut other = secondary_of(&primary);
        other.record_intended_generation(numbered_generation(2));
        let mut first = other.clone();
        first.begin_generation(numbered_generation(2), &[]);
        for directories in [
            [first.clone(), other.clone()],
            [other.clone(), first.clone()],
        ] {
            let merged = merge_replicas(&directories);
            assert_eq!(
                (merged.current, merged.data, merged.intent),
                (Some(numbered_generation(2)), DataState::Uptodate, None)
            );
        }
        // Without the promotion intent, directories at different generations count as inconsistent.
        assert_eq!(
            merge_replicas(&[first, secondary_of(&primary)]).data,
            DataState::Inconsistent
        );
    }

    #[test]
    fn added_directory_is_taken_from_last_primary() {
        let primary = primary_at(&[1, 2]);
        let (local, remote) = (
            [primary.clone(), Replica::default()],
            [secondary_of(&primary), Replica::default()],
        );
        assert_eq!(
            (merge_replicas(&local).data, merge_replicas(&remote).data),
            (DataState::Uptodate, DataState::Inconsistent)
        );
        assert_eq!(
            (
                elect_after_merging(&local, &remote),
                elect_after_merging(&remote, &local)
            ),
            (Election::Local, Election::Peer)
        );
    }

    #[test]
    fn unsynced_directory_makes_module_inconsistent() {
        let primary = primary_at(&[1]);
        let mut joined = Replica::default();
        joined.begin_receiving_resync();
        joined.role = Role::Secondary;
        assert_eq!(
            merge_replicas(&[secondary_of(&primary), joined]).data,
            DataState::Inconsistent
        );
    }

    #[test]
    fn most_restrictive_state_wins() {
        let primary = primary_at(&[1]);
        let mut armed = secondary_of(&primary);
        armed.lease_holder = LeaseHolder::Quorum;
        assert_eq!(
            merge_replicas(&[armed.clone(), secondary_of(&primary)]).lease_holder,
            LeaseHolder::Peer
        );
        assert_eq!(
            merge_replicas(&[armed.clone(), armed.clone()]).lease_holder,
            LeaseHolder::Quorum
        );
        let after_power_cut = Replica {
            has_all_acked_writes: false,
            rebooted: true,
            ..armed.clone()
        };
        let merged = merge_replicas(&[armed, after_power_cut]);
        assert!(!merged.has_all_acked_writes && merged.rebooted);
    }
}
