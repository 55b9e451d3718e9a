//! Records in the state directory that a replica is outdated, while none of its own disks can be
//! written.
//!
//! The record is transferred to the replica's metadata, and then removed, before the replica counts
//! as available again. No engine starts in between, so the record applies unconditionally.

use fsrepl::engine::offline::OfflineReplica;
use fsrepl_types::identity::{Identity, IdentityChange};
use fsrepl_types::report::Failure;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use uuid::Uuid;

const SCHEMA: u32 = 1;

/// The content of `outdated-REPLICA.json` in the state directory.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct DeferredOutdate {
    schema: u32,
    /// The generation that this node has allowed the peer to start, if any.
    yielded_to: Option<Uuid>,
}

impl DeferredOutdate {
    /// Durably records that the replica with the metadata `identity` is outdated.
    pub fn store(state: &Path, identity: &Identity) -> Result<(), Failure> {
        let record = DeferredOutdate {
            schema: SCHEMA,
            yielded_to: identity.yielded_to,
        };
        let path = record_path(state, identity);
        serde_json::to_vec(&record)
            .map_err(io::Error::from)
            .and_then(|text| fsrepl::os::durable::replace_file(&path, &text))
            .map_err(|err| access_failure("write", &path, &err))
    }

    /// Returns the record for this replica, if there is one.
    fn load(state: &Path, identity: &Identity) -> Result<Option<DeferredOutdate>, Failure> {
        let path = record_path(state, identity);
        let parse = |text: Vec<u8>| match serde_json::from_slice::<DeferredOutdate>(&text)? {
            record if record.schema == SCHEMA => Ok(record),
            _ => Err(io::Error::other("it was written by a newer version")),
        };
        match fs::read(&path).and_then(parse) {
            Ok(record) => Ok(Some(record)),
            Err(err) if err.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(err) => Err(access_failure("read", &path, &err)),
        }
    }

    fn to_change(&self, identity: &Identity) -> IdentityChange {
        let from = identity.current;
        self.yielded_to
            .map_or(IdentityChange::Superseded, |next| IdentityChange::YieldTo {
                next,
                from,
            })
    }
}

/// Transfers the deferred record of `replica`, if there is one, to its metadata. `identity` is the
/// metadata as read from disk; the record is applied to it even if the transfer fails.
///
/// # Errors
/// The record cannot be read, transferred or removed. The replica must not be used then.
pub(super) fn apply_deferred_outdate(
    state: &Path,
    replica: &mut OfflineReplica,
    identity: &mut Identity,
) -> Result<(), Failure> {
    let Some(record) = DeferredOutdate::load(state, identity)? else {
        return Ok(());
    };
    // The resignation also records that the failed disk may have lost unflushed writes.
    let changes = [IdentityChange::Resign, record.to_change(identity)];
    changes.iter().for_each(|change| change.apply(identity));
    for change in &changes {
        replica.record_identity_change(change)?;
    }
    let path = record_path(state, identity);
    fs::remove_file(&path)
        .and_then(|()| File::open(state)?.sync_all())
        .map_err(|err| access_failure("remove", &path, &err))
}

/// Returns the path of the record. It is named after the replica and not the module, so that it
/// follows a renamed module and never applies to a replaced disk.
fn record_path(state: &Path, identity: &Identity) -> PathBuf {
    state.join(format!("outdated-{}.json", identity.node))
}

fn access_failure(verb: &str, path: &Path, err: &io::Error) -> Failure {
    Failure::from_io(
        format!("cannot {verb} {}", path.display()),
        err,
        "check the disk of the state directory",
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use fsrepl_types::report::DataState;

    /// A write that was blocked on the disk can start a generation after the consent was recorded.
    #[test]
    fn record_applies_to_its_replica_in_any_generation() {
        let state = tempfile::tempdir().unwrap();
        let mut on_disk = Identity::for_new_replica_set("n");
        let (mut cached, next) = (on_disk.clone(), Uuid::new_v4());
        cached.mark_superseded_by_peer_generation(next);
        DeferredOutdate::store(state.path(), &cached).unwrap();

        on_disk.begin_generation(Uuid::new_v4(), &[], "boot".into());
        let record = DeferredOutdate::load(state.path(), &on_disk).unwrap();
        let change = record.unwrap().to_change(&on_disk);
        assert!(change.applies_to(&on_disk));
        change.apply(&mut on_disk);
        assert_eq!(
            (on_disk.data_state(), on_disk.yielded_to),
            (DataState::Outdated, Some(next))
        );

        let other = Identity::for_new_replica_set("n");
        assert_eq!(DeferredOutdate::load(state.path(), &other).unwrap(), None);
    }

    #[test]
    fn damaged_record_is_an_error() {
        let state = tempfile::tempdir().unwrap();
        let identity = Identity::for_new_replica_set("n");
        fs::write(record_path(state.path(), &identity), "{").unwrap();
        assert!(DeferredOutdate::load(state.path(), &identity).is_err());
    }
}
