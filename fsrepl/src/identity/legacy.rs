//! Migrates replica metadata files of schemas 1 and 2, in which each directory was a replica of its
//! own.

use super::location::Location;
use fsrepl_types::identity::{
    Activity, Cache, ConflictScope, Identity, LeaseHolder, Member, MemberState, Role,
};
use fsrepl_types::report::DataState;

/// Merges the identities of a module's directories into one, or returns `None` if there are none.
/// With several identities, the first resync compares everything.
pub(super) fn merge_per_directory_metadata(locations: &[Location]) -> Option<Identity> {
    let found: Vec<&Identity> = (locations.iter())
        .filter_map(|location| Some(&location.record.as_ref()?.identity))
        .collect();
    let first = *found.first()?;
    let is_superseded = |identity: &Identity| {
        identity.current.is_nil()
            || found
                .iter()
                .any(|other| other.history.contains(&identity.current))
    };
    // Of the directories at the newest generation, choose the one whose state is the most
    // pessimistic (unreplicated writes, lost page cache, unclean stop). `max_by_key` returns the
    // last maximum, so reverse to prefer the first.
    let newest = *found.iter().rev().max_by_key(|identity| {
        (
            !is_superseded(identity),
            identity.state.has_unreplicated_writes(),
            identity.state.page_cache_state() == Some(Cache::Lost),
            !matches!(identity.state.last_activity(), Some(Activity::Clean(_))),
        )
    })?;
    let member = |location: &Location| match &location.record {
        None => Member::added(&location.name),
        Some(record) => Member {
            id: record.directory_id(),
            name: location.name.clone(),
            set: record.identity.set,
            state: classify_directory(&record.identity, newest),
            readded: false,
        },
    };
    // Keep the replica set ID and node ID of the first directory, because the quorum and the peer
    // identify the module by them.
    let mut merged = Identity {
        set: first.set,
        name: first.name.clone(),
        node: first.node,
        peer: first.peer,
        replaced: first.replaced.clone(),
        session: first.session,
        checkpoint: first.checkpoint,
        directories: locations.iter().map(member).collect(),
        ..newest.clone()
    };
    if found.len() == 1 {
        return Some(merged);
    }
    merged.require_full_resync();
    for other in found.iter().filter(|other| other.current == newest.current) {
        if other.data_state() == DataState::Outdated {
            merged.state = merged.state.mark_outdated();
        }
        if other.lease_holder == LeaseHolder::Peer || merged.lease_holder == LeaseHolder::Here {
            merged.lease_holder = other.lease_holder;
        }
        merged.intent = merged.intent.or(other.intent);
        merged.yielded_to = merged.yielded_to.or(other.yielded_to);
    }
    if found.iter().any(|other| other.needs_conflict_copy()) {
        merged.require_conflict_copy(ConflictScope::Everything);
    }
    Some(merged)
}

fn classify_directory(directory: &Identity, newest: &Identity) -> MemberState {
    // A primary that was interrupted while starting a generation in one directory after another
    // has complete data in all of them.
    let was_interrupted = newest.state.role() == Role::Primary
        && (directory.intent == Some(newest.current)
            || directory.state.role() == Role::Primary
                && newest.primary_generations.contains(&directory.current));
    let is_torn =
        directory.state.last_activity().is_none() && newest.state.last_activity().is_some();
    if directory.current.is_nil() {
        MemberState::Receiving
    } else if !is_torn && (directory.current == newest.current || was_interrupted) {
        MemberState::Current
    } else {
        MemberState::RolledBack
    }
}
