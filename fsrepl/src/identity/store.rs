//! Stores a replica's identity (its generation and sync state) in all of its directories.
//!
//! Every directory holds a complete copy of the identity with a revision number, and the copy with
//! the highest revision is the valid one. A change is therefore committed by the first copy that
//! becomes durable: after a crash at any step, a load returns the whole change or none of it. The
//! caller acts on a change only when all copies are durable, so losing the only disk that has a
//! change loses nothing that was acted on.
//!
//! Each copy also lists the revision that every directory was known to have. A directory with a
//! lower one has been rolled back.

use super::checkpoint_file::{self, CheckpointRecord};
use super::file::{self, Placement, Record};
use super::location::Location;
use super::{boot_id, cache_marker};
use crate::limits::IDENTITY_UNSEEN_REVISIONS;
use crate::parallel::map_in_parallel;
use fsrepl_types::identity::{
    Activity, Cache, Identity, IdentityChange, Member, MemberState, Role,
};
use fsrepl_types::report::{DataState, Failure, FailureKind};
use parking_lot::Mutex;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;
use uuid::Uuid;

/// The durable storage of a replica's identity.
#[derive(Debug)]
pub struct IdentityStore {
    directories: Vec<StoredDirectory>,
    revisions: Mutex<Revisions>,
    /// Never locked during disk I/O.
    last_stored: Mutex<Option<Identity>>,
    predecessor: Mutex<Option<Predecessor>>,
}

/// The layout of a replica before some of its directories were replaced by volumes. The identity is
/// stored in that layout until a new directory receives data, so that a return to it forgets no
/// consent and no request, and finds no directory removed.
#[derive(Debug)]
struct Predecessor {
    /// The replaced directories.
    sources: Vec<StoredDirectory>,
    members: Vec<Member>,
    /// The indexes of the configured directories that have no data yet.
    empty: Vec<usize>,
}

impl Predecessor {
    /// Returns `None` unless all `sources` are members of the `newest` copy. A write would destroy
    /// the evidence that a source was rolled back, so such a source has no predecessor either.
    fn find(
        sources: Vec<Location>,
        newest: &Record,
        locations: &[Location],
        identity: &Identity,
    ) -> Option<Predecessor> {
        let members = newest.identity.directories.clone();
        let describe = |source: Location| {
            let own = source.placement()?;
            let is_member = members.iter().any(|member| member.id == own.directory);
            let (id, is_rolled_back) = (own.directory, own.is_behind(&newest.placement));
            (is_member && !is_rolled_back).then(|| StoredDirectory::new(id, source))
        };
        let sources: Vec<_> = sources.into_iter().map(describe).collect::<Option<_>>()?;
        let is_empty = |&index: &usize| {
            locations[index].record.is_none() && !identity.directories[index].has_data()
        };
        let empty = Vec::from_iter((0..locations.len()).filter(is_empty));
        (!sources.is_empty() && !empty.is_empty()).then_some(Predecessor {
            sources,
            members,
            empty,
        })
    }

    /// Returns `identity` with the former members.
    fn convert(&self, identity: &Identity) -> Identity {
        let update = |former: &Member| {
            let mut members = identity.directories.iter().enumerate();
            let kept = members
                .find(|(index, member)| member.id == former.id && !self.empty.contains(index));
            kept.map_or(former, |(_, member)| member).clone()
        };
        Identity {
            directories: self.members.iter().map(update).collect(),
            ..identity.clone()
        }
    }
}

#[derive(Debug)]
struct StoredDirectory {
    id: Uuid,
    name: String,
    path: PathBuf,
    root: Option<OwnedFd>,
}

#[derive(Debug, Default)]
struct Revisions {
    /// The highest revision that any directory may have.
    latest: u64,
    /// The revision that each directory is known to have durably.
    durable: BTreeMap<Uuid, u64>,
}

impl IdentityStore {
    /// Combines the copies in `locations`, which are in the order of the configuration. The
    /// identity is `None` if no available directory has a copy. It lists exactly the
    /// given directories, and its state accounts for a reboot or a remount of any of them.
    ///
    /// # Errors
    /// The directories belong to different replicas, or two disks are mounted in each other's
    /// place.
    pub fn open(locations: Vec<Location>) -> Result<(IdentityStore, Option<Identity>), Failure> {
        IdentityStore::open_with_sources(locations, Vec::new())
    }

    /// Like [`IdentityStore::open`], but continues the replica in `sources`, whose files the new
    /// volumes among `locations` receive.
    pub fn open_with_sources(
        locations: Vec<Location>,
        sources: Vec<Location>,
    ) -> Result<(IdentityStore, Option<Identity>), Failure> {
        let newest = locations
            .iter()
            .chain(&sources)
            .filter_map(|location| Some((location, location.placement()?)))
            .max_by_key(|(_, placement)| placement.revision);
        let newest_record = newest.and_then(|(location, _)| location.record.clone());
        let mut revisions = Revisions::default();
        let mut identity = match newest {
            Some((location, placement)) => {
                revisions.latest = placement.revision;
                revisions.durable.clone_from(&placement.durable);
                Some(reconcile_metadata_with_configured_directories(
                    &locations, location, placement,
                )?)
            }
            None => None,
        };
        let has_lost_cache = |location: &Location| match &location.record {
            Some(record) => record.has_lost_cache_marker,
            None => location.root.is_none(),
        };
        if let Some((identity, newest)) = identity.as_mut().zip(newest_record.as_ref()) {
            identity.checkpoint =
                read_checkpoint_number(&newest.identity, locations.iter().chain(&sources));
        }
        if let Some(identity) = &mut identity {
            // Ignore a missing page cache marker on a newly added directory, which holds no
            // replicated data yet. The source of a new volume does.
            let is_lost = locations
                .iter()
                .zip(&identity.directories)
                .any(|(location, member)| match member.state {
                    MemberState::Added => location
                        .source
                        .as_ref()
                        .is_some_and(|source| source.has_lost_cache_marker),
                    _ => has_lost_cache(location),
                });
            if is_lost {
                identity.state = identity.state.mark_page_cache_lost();
            }
        }
        if locations.iter().any(|location| location.root.is_none()) {
            // An unavailable directory may hold a higher revision of the identity. Skip ahead, so
            // that the next revision written is certain to exceed it.
            revisions.latest = revisions.latest.saturating_add(IDENTITY_UNSEEN_REVISIONS);
        }
        let predecessor =
            newest_record
                .as_ref()
                .zip(identity.as_ref())
                .and_then(|(newest, identity)| {
                    Predecessor::find(sources, newest, &locations, identity)
                });
        let directories: Vec<StoredDirectory> = locations
            .into_iter()
            .enumerate()
            .map(|(index, location)| {
                let id = identity
                    .as_ref()
                    .map_or_else(Uuid::new_v4, |found| found.directories[index].id);
                StoredDirectory::new(id, location)
            })
            .collect();
        let store = IdentityStore {
            directories,
            revisions: Mutex::new(revisions),
            last_stored: Mutex::default(),
            predecessor: Mutex::new(predecessor),
        };
        Ok((store, identity))
    }

    /// Creates the identity of the first replica of a new set, without storing it.
    pub fn create_identity(&self, name: &str) -> Identity {
        let mut identity = Identity::for_new_replica_set(name);
        let sets = std::iter::once(identity.set).chain(std::iter::repeat_with(Uuid::new_v4));
        identity.directories = self.build_directory_records(sets, MemberState::Current);
        identity
    }

    /// Creates the identity of a replica that receives its first copy from `sender`, without
    /// storing it. The sender must have as many directories as this store.
    pub fn join(&self, sender: &Identity, name: &str, boot: &str) -> Identity {
        let sets = sender.directories.iter().map(|member| member.set);
        Identity {
            directories: self.build_directory_records(sets, MemberState::Receiving),
            ..Identity::for_joining_replica(sender, name, boot)
        }
    }

    fn build_directory_records(
        &self,
        sets: impl Iterator<Item = Uuid>,
        state: MemberState,
    ) -> Vec<Member> {
        let member = |(directory, set): (&StoredDirectory, Uuid)| Member {
            id: directory.id,
            name: directory.name.clone(),
            set,
            state,
            readded: false,
        };
        self.directories.iter().zip(sets).map(member).collect()
    }

    /// Writes `identity` atomically and durably to all directories.
    ///
    /// # Errors
    /// A directory is unavailable or cannot be written. A later load may then return either the
    /// previous or the new identity.
    pub fn store(&self, identity: &Identity) -> Result<(), Failure> {
        // Fail before writing anything if a directory is already known to be unavailable.
        self.directories
            .iter()
            .try_for_each(|directory| directory.root().map(drop))?;
        self.write_all(identity)
            .into_iter()
            .collect::<Result<(), _>>()?;
        *self.last_stored.lock() = Some(identity.clone());
        Ok(())
    }

    /// Returns the last identity that this store has written to all directories. Does not block,
    /// even while a write is waiting for a disk.
    pub fn last_stored(&self) -> Option<Identity> {
        self.last_stored.lock().clone()
    }

    /// Writes a light checkpoint durably to all directories. It needs no lock on the identity, and
    /// [`IdentityStore::publish_checkpoint`] must follow.
    ///
    /// # Errors
    /// A write has failed, for example because of the file's sector. The number can then be stored
    /// with the whole identity, which reports any problem of the disk.
    pub fn write_checkpoint(&self, record: CheckpointRecord) -> std::io::Result<()> {
        let write = |directory: &StoredDirectory| {
            let root = directory
                .root
                .as_ref()
                .ok_or(std::io::ErrorKind::NotFound)?;
            record.write(root.as_fd())
        };
        map_in_parallel(&self.directories, write)
            .into_iter()
            .collect::<std::io::Result<()>>()
            .inspect_err(|err| tracing::debug!(%err, "failed to write a light checkpoint"))
    }

    /// Applies a light checkpoint to `identity`, which the caller has locked.
    pub fn publish_checkpoint(&self, record: CheckpointRecord, identity: &mut Identity) {
        identity.checkpoint = record.advance(identity);
        if let Some(stored) = &mut *self.last_stored.lock() {
            stored.checkpoint = record.advance(stored);
        }
    }

    /// Applies `change` to `identity` and stores the result. On failure, `identity` is unchanged.
    ///
    /// A change that makes the replica outdated needs only one working disk.
    pub fn store_change(
        &self,
        identity: &mut Identity,
        change: &IdentityChange,
    ) -> Result<(), Failure> {
        let mut next = identity.clone();
        change.apply(&mut next);
        if change.ends_session() {
            self.store_on_any_disk(&next)?;
        } else {
            self.store(&next)?;
        }
        *identity = next;
        Ok(())
    }

    /// Like [`IdentityStore::store`], but succeeds if at least one directory was written.
    ///
    /// Use it only for a change that marks this node's data as outdated, so that a node with a
    /// failed disk can still let its peer take over. The node cannot start without the directory
    /// that has the change.
    pub fn store_on_any_disk(&self, identity: &Identity) -> Result<(), Failure> {
        let results = self.write_all(identity);
        if results.iter().all(Result::is_err) {
            return results.into_iter().collect();
        }
        for failure in results.into_iter().filter_map(Result::err) {
            tracing::warn!(
                %failure,
                "failed to write the replica metadata to one disk; another disk has the update"
            );
        }
        Ok(())
    }

    /// Rewrites the unchanged `identity` with a new revision, if there are several directories.
    /// Each copy lists only earlier revisions as durable, so without this extra write, a disk that
    /// is restored to just before the last change would go undetected. A failure is logged.
    pub fn advance_revision(&self, identity: &Identity) {
        if self.directories.len() > 1
            && let Err(err) = self.store(identity)
        {
            tracing::warn!(%err, "failed to update the replica metadata");
        }
    }

    /// Returns true if the host has booted since the pair was in sync, and no engine has changed
    /// the data since. The page cache then holds nothing that differs from the disks.
    ///
    /// A new boot ID alone is no proof, because a container gets one at each start.
    pub fn is_unused_since_reboot(&self, identity: &Identity) -> bool {
        let is_remounted = |directory: &StoredDirectory| {
            directory
                .root
                .as_ref()
                .is_some_and(|root| cache_marker::was_never_set(root.as_fd()))
        };
        // An engine records another state before its first change.
        matches!(identity.state.last_activity(), Some(Activity::Mirrored(..)))
            && boot_id().is_ok_and(|boot| boot != identity.boot_id)
            && self.directories.iter().all(is_remounted)
    }

    /// Records that a flush of one of the file systems has failed.
    ///
    /// The change applies in memory and to later loads even if it cannot be written, which is
    /// likely on a failing disk.
    pub fn record_failed_flush(&self, identity: &mut Identity) {
        for root in self
            .directories
            .iter()
            .flat_map(|directory| &directory.root)
        {
            cache_marker::revoke(root.as_fd());
        }

        if identity.state.page_cache_state() != Some(Cache::Intact) {
            return;
        }
        identity.state = identity.state.mark_page_cache_lost();
        if let Err(err) = self.store_on_any_disk(identity) {
            tracing::warn!(
                %err,
                "a disk flush failed, and that failure could not be recorded in the replica \
                 metadata; check the disk"
            );
        }
    }

    /// Writes the next revision to all directories concurrently, and returns the result for each.
    fn write_all(&self, identity: &Identity) -> Vec<Result<(), Failure>> {
        let (mut revisions, mut predecessor) = (self.revisions.lock(), self.predecessor.lock());
        predecessor.take_if(|former| {
            former
                .empty
                .iter()
                .any(|&index| identity.directories[index].has_data())
        });
        let mut targets = Vec::from_iter(&self.directories);
        let mut identity = Cow::Borrowed(identity);
        let Revisions { latest, durable } = &mut *revisions;
        if let Some(former) = &*predecessor {
            let is_kept = |&index: &usize| {
                !former.empty.contains(&index)
                    && former
                        .members
                        .iter()
                        .any(|member| member.id == targets[index].id)
            };
            let kept = (0..targets.len())
                .filter(is_kept)
                .map(|index| targets[index]);
            targets = kept.chain(&former.sources).collect();
            identity = Cow::Owned(former.convert(&identity));
        }
        durable.retain(|id, _| {
            identity.directories.iter().any(|member| member.id == *id)
                || self.directories.iter().any(|directory| directory.id == *id)
        });
        *latest = latest.saturating_add(1);
        let results = map_in_parallel(&targets, |directory| {
            let placement = Placement {
                directory: directory.id,
                revision: *latest,
                durable: durable.clone(),
            };
            directory.write(&identity, &placement)
        });
        for (directory, result) in targets.iter().zip(&results) {
            if result.is_ok() {
                durable.insert(directory.id, *latest);
            }
        }
        results
    }
}

impl StoredDirectory {
    fn new(id: Uuid, location: Location) -> StoredDirectory {
        StoredDirectory {
            id,
            name: location.name,
            path: location.path,
            root: location.root,
        }
    }

    fn root(&self) -> Result<&OwnedFd, Failure> {
        self.root.as_ref().ok_or_else(|| {
            self.write_failure(&std::io::Error::other(
                "the replicated directory is unavailable; check that its disk is mounted",
            ))
        })
    }

    fn write(&self, identity: &Identity, placement: &Placement) -> Result<(), Failure> {
        let root = self.root()?.as_fd();
        // If the write fails, the previous file stays in effect. The marker that shows an intact
        // page cache is therefore cleared before the write and set only after it.
        let cache = identity.state.page_cache_state();
        if cache == Some(Cache::Lost) {
            cache_marker::set(root, false);
        }
        file::write_record(root, identity, placement).map_err(|err| self.write_failure(&err))?;
        if cache == Some(Cache::Intact) {
            cache_marker::set(root, true);
        }
        Ok(())
    }

    fn write_failure(&self, err: &std::io::Error) -> Failure {
        let path = self.path.join(super::META_DIR).join(file::FILE);
        Failure::from_io(
            format!("cannot write {}", path.display()),
            err,
            "make sure that the directory is writable",
        )
    }
}

/// Returns the last checkpoint that all available directories of `identity` have, so that the
/// replica is behind its peer even if only one disk was rolled back.
fn read_checkpoint_number<'a>(
    identity: &Identity,
    locations: impl Iterator<Item = &'a Location>,
) -> u64 {
    let read_number = |location: &Location| {
        let id = location.placement()?.directory;
        if !identity.directories.iter().any(|member| member.id == id) {
            return None;
        }
        match CheckpointRecord::read(location.root.as_ref()?.as_fd()) {
            Ok(Some(record)) => Some(record.advance(identity)),
            Ok(None) => Some(identity.checkpoint),
            Err(err) => {
                let path = location.path.join(super::META_DIR);
                tracing::warn!(
                    %err,
                    path = %path.join(checkpoint_file::FILE).display(),
                    "failed to read the last checkpoint; this copy may count as older than its peer"
                );
                Some(identity.checkpoint)
            }
        }
    };
    let numbers = locations.filter_map(read_number);
    numbers.min().unwrap_or(identity.checkpoint)
}

/// Returns the metadata from the `newest` copy, with its directory list updated to match
/// `locations`.
fn reconcile_metadata_with_configured_directories(
    locations: &[Location],
    newest: &Location,
    placement: &Placement,
) -> Result<Identity, Failure> {
    let record = newest
        .record
        .as_ref()
        .expect("a directory with a revision should have an identity file");
    let members = &record.identity.directories;
    let member_of = |location: &Location| {
        let id = location.record.as_ref()?.placement.directory;
        members.iter().find(|member| member.id == id)
    };
    let is_present = |member: &Member| {
        locations
            .iter()
            .any(|location| member_of(location) == Some(member))
    };
    let role = record.identity.state.role();
    let is_dropped = |member: &Member| {
        member.state != MemberState::Added
            && !is_present(member)
            && locations.iter().all(|other| {
                other.name != member.name
                    && find_intact_source(other, members, placement) != Some(member)
            })
    };
    let mut identity = record.identity.clone();
    let mut directories: Vec<Member> = Vec::new();
    for location in locations {
        ensure_same_replica(location, newest, members)?;
        let durable_revision = |member: &Member| placement.durable.get(&member.id).copied();
        let missing = members
            .iter()
            .find(|member| member.name == location.name && !is_present(member));
        let readded = recover_state_of_readded_directory(location, role);
        let (member, state) = match (member_of(location), missing) {
            (Some(member), _) => {
                reject_swapped_disks(location, member, locations, &directories)?;
                let is_behind = location
                    .placement()
                    .is_some_and(|own| own.is_behind(placement));
                // Only an up-to-date directory is marked as rolled back. Any other one is already
                // known to be incomplete.
                let is_rolled_back = is_behind && member.state == MemberState::Current;
                (member, is_rolled_back.then_some(MemberState::RolledBack))
            }
            // The directory was removed and added again. It is already listed if it was recorded as
            // new while its disk was not mounted.
            (None, _)
                if readded.is_some()
                    && missing.is_none_or(|member| member.state == MemberState::Added) =>
            {
                identity.require_full_resync();
                directories.extend(readded);
                continue;
            }
            // The volume takes the place of a directory, and receives its data at the next start.
            (None, _)
                if find_intact_source(location, members, placement).is_some_and(|source| {
                    !is_present(source) && missing.is_none_or(|member| member == source)
                }) =>
            {
                directories.push(Member::added(&location.name));
                continue;
            }
            // The directory cannot be examined, or a crash prevented its first write.
            (None, Some(member))
                if location.root.is_none() || durable_revision(member).is_none() =>
            {
                (member, None)
            }
            (None, Some(member)) => (member, Some(MemberState::Replaced)),
            (None, None) => {
                // An empty directory that appears while another disappears may be a changed path
                // without its disk. The last primary would otherwise serve it as valid data.
                let is_substitute = role == Role::Primary
                    && members.iter().any(is_dropped)
                    && !location.has_files();
                let state = if is_substitute {
                    MemberState::Replaced
                } else {
                    MemberState::Added
                };
                directories.push(Member {
                    state,
                    ..Member::added(&location.name)
                });
                continue;
            }
        };
        directories.push(Member {
            name: location.name.clone(),
            state: state.unwrap_or(member.state),
            ..member.clone()
        });
    }
    Ok(Identity {
        directories,
        ..identity
    })
}

/// Returns the member whose files the new volume in `location` receives, provided that its disk is
/// present and has been neither replaced nor rolled back. `newest` describes the newest copy.
fn find_intact_source<'a>(
    location: &Location,
    members: &'a [Member],
    newest: &Placement,
) -> Option<&'a Member> {
    let source = &location.source.as_ref()?.placement;
    members
        .iter()
        .find(|member| member.id == source.directory)
        .filter(|member| member.state == MemberState::Current && !source.is_behind(newest))
}

/// Describes a directory that was removed from the module and added again, based on its own copy of
/// the identity. Returns `None` if it has never held data of this replica. `role` is the node's
/// most recent role.
fn recover_state_of_readded_directory(location: &Location, role: Role) -> Option<Member> {
    let (identity, previous) = (&location.record.as_ref()?.identity, location.own_member()?);
    let is_complete = match previous.state {
        MemberState::Added | MemberState::Replaced => return None,
        MemberState::Receiving | MemberState::RolledBack => false,
        MemberState::Current => identity.state.data_state() != DataState::Inconsistent,
    };
    Some(Member {
        set: previous.set,
        // As with a new directory, the content counts as valid data only on the last primary.
        state: if is_complete && role == Role::Primary {
            MemberState::Current
        } else {
            MemberState::RolledBack
        },
        readded: true,
        ..Member::added(&location.name)
    })
}

/// Refuses a directory that has never belonged to the same replica as any of `members`. A directory
/// that was removed from the module and added again is accepted.
fn ensure_same_replica(
    location: &Location,
    newest: &Location,
    members: &[Member],
) -> Result<(), Failure> {
    let Some(record) = &location.record else {
        return Ok(());
    };
    let is_member = |other: &Member| members.iter().any(|member| member.id == other.id);
    if record.identity.directories.iter().any(is_member) {
        return Ok(());
    }
    Err(Failure::new(
        FailureKind::Refused,
        format!(
            "cannot use {} together with {}",
            location.path.display(),
            newest.path.display()
        ),
        "they belong to different replicas",
        "check that the right disks are mounted; to add a directory of another replica to this \
         module, first move .understudy out of it",
    ))
}

/// Refuses a directory that holds the data of another configured directory. A mere change of the
/// name is allowed.
fn reject_swapped_disks(
    location: &Location,
    member: &Member,
    locations: &[Location],
    matched: &[Member],
) -> Result<(), Failure> {
    let is_elsewhere =
        member.name != location.name && locations.iter().any(|other| other.name == member.name);
    if !is_elsewhere && matched.iter().all(|other| other.id != member.id) {
        return Ok(());
    }
    Err(Failure::new(
        FailureKind::Refused,
        format!(
            "cannot use {} as directory `{}`",
            location.path.display(),
            location.name
        ),
        format!("it holds the data of directory `{}`", member.name),
        "check whether the disks are swapped or one is a clone, and mount each at its configured \
         path",
    ))
}

#[cfg(test)]
mod tests;
