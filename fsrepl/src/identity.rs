//! The identity of a replica: its set, its generation and its durable state.
//!
//! It is stored inside the data (`.understudy/identity`), so that identity and data roll back
//! together and an unmounted disk is recognised as missing. `docs/formats.md` describes the file.

mod cache_marker;
pub mod flags;
mod state;

pub use state::{Activity, Cache, ConflictCopy, ConflictScope, Origin, ReplicaState, Role, Side};

use crate::limits::{
    IDENTITY_ABANDONED_INTENTS, IDENTITY_FILE, IDENTITY_HISTORY, IDENTITY_REPLACED,
};
use crate::report::{DataState, Failure, FailureKind};
use rustix::fs::{Mode, OFlags, RenameFlags, fsync, mkdirat, openat, renameat, renameat_with};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use uuid::Uuid;

pub use crate::objects::META_DIR;
pub(crate) const FILE: &str = "identity";
const SPARE_FILE: &str = "identity.new";
const SCHEMA: u64 = 2;
/// The previous schema of the identity file, which stores the state as flags and is still read: see
/// [`flags`].
const FLAGS_SCHEMA: u64 = 1;
/// The file is padded to a multiple of this size. It fits the longest history, so rewriting the
/// identity never needs more space.
const BLOCK: usize = 16 * 1024;

/// The holder of the failover lease, that is, the permission to start the next generation in a
/// cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LeaseHolder {
    /// This node may start the next generation without consent, because the peer has recorded that
    /// it may not start one.
    Here,
    /// The quorum decides which node may start the next generation.
    Quorum,
    /// The peer may start the next generation. This node needs the peer's consent.
    #[default]
    Peer,
}

/// The identity of one replica in a replica set.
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
    /// The durable state. Change it only through its transitions.
    pub state: ReplicaState,
    /// Whether data must be preserved before the next resync.
    pub conflict_copy: ConflictCopy,
    /// The kernel's boot ID at the time when the node last began a generation, began a resync or
    /// became in sync.
    pub boot_id: String,
    /// The number of checkpoints that both nodes completed together. It never decreases, so a disk
    /// that was rolled back has a lower count than its peer.
    pub checkpoint: u64,
    /// The number of the last session with the peer. Both nodes record it before the session
    /// starts, which exposes a disk that was rolled back to an earlier time.
    #[serde(default)]
    pub session: u64,
    /// When the pair was last in sync (RFC 3339).
    pub last_sync: Option<String>,
    /// The generations of `history` in which this node was the primary.
    #[serde(default)]
    #[serde(rename = "led")]
    pub primary_generations: Vec<Uuid>,
    /// A generation that this node has requested and for which it has no response yet.
    #[serde(default)]
    pub intent: Option<Uuid>,
    /// Generations that this node requested and then abandoned.
    #[serde(default)]
    #[serde(rename = "tried")]
    pub abandoned_intents: Vec<Uuid>,
    /// The peer's generation that made this node outdated.
    #[serde(default)]
    pub yielded_to: Option<Uuid>,
    /// The holder of the failover lease.
    #[serde(default)]
    #[serde(rename = "right")]
    pub lease_holder: LeaseHolder,
    /// The ID of the peer's replica in the last session. It is nil if there was no session or the
    /// peer was replaced.
    #[serde(default)]
    pub peer: Uuid,
    /// The IDs of peer replicas that were replaced. Their disks are rejected if they ever return.
    #[serde(default)]
    pub replaced: Vec<Uuid>,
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

    /// Returns the data state that `status` reports.
    pub fn data_state(&self) -> DataState {
        self.state.data_state()
    }

    /// Records that both replicas are equal and flushed. Change tracking counts from here.
    pub fn record_in_sync(&mut self, side: Side, boot: String) {
        self.base = self.current;
        self.state = ReplicaState::in_sync(side);
        self.boot_id = boot;
    }

    /// Returns the replica's state given the current boot ID `boot`. If the host has rebooted since
    /// the state was recorded, the page cache counts as lost.
    pub fn state_given_boot_id(&self, boot: &str) -> ReplicaState {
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
            self.state_given_boot_id(boot).last_activity(),
            Some(Activity::Mirrored(side, Cache::Lost)) if side != Side::DiskPrimary
        )
    }

    /// Records a clean close. Call it only after the session has ended and a flush has succeeded.
    pub fn record_clean_close(&mut self) {
        self.state = self.state.mark_cleanly_closed();
    }

    /// Records that a flush of the file system of `root` has failed.
    ///
    /// The change applies in memory and to later loads even if it cannot be written, which is
    /// likely on a failing disk.
    pub fn record_failed_flush(&mut self, root: impl AsFd) {
        if self.state.page_cache_state() != Some(Cache::Intact) {
            return;
        }
        self.state = self.state.mark_page_cache_lost();
        if let Err(err) = self.store(root) {
            tracing::warn!(
                %err,
                "a disk flush failed, and the failure could not be recorded in the replica's \
                 metadata"
            );
        }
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
                scope: scope.max(previous),
                session,
            },
            ConflictCopy::Waived => ConflictCopy::Waived,
        };
    }

    /// Returns true if a resync must not begin because a conflict copy is outstanding.
    pub fn needs_conflict_copy(&self) -> bool {
        matches!(self.conflict_copy, ConflictCopy::Required { .. })
    }

    /// Records the intent to start generation `next` and returns the intent in effect. An existing
    /// intent is kept, because it may already have been granted.
    pub fn record_generation_intent(&mut self, next: Uuid) -> Uuid {
        *self.intent.get_or_insert(next)
    }

    /// Abandons the pending request for a new generation, so that a late grant has no effect.
    pub fn abandon_generation_intent(&mut self) {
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
    pub fn yield_to_peer_generation(&mut self, next: Uuid) {
        self.mark_superseded();
        self.yielded_to = Some(next);
    }

    /// Marks the data as outdated because the quorum or the peer reports that another history has
    /// won.
    pub fn mark_superseded(&mut self) {
        self.abandon_generation_intent();
        self.lease_holder = LeaseHolder::Peer;
        self.state = self.state.mark_outdated();
    }

    /// Starts generation `next` in boot `boot`, without the peer.
    ///
    /// `superseded` lists the generations that were claimed and abandoned in favour of `next`. They
    /// enter the history so that they are not mistaken for a competing history.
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
            if was_primary {
                self.primary_generations.push(previous);
            }
        }
        history.append(&mut self.history);
        history.truncate(IDENTITY_HISTORY);
        self.history = history;
        self.prune_primary_generations();
        self.state = self.state.begin_generation();
        // This node's data now continues, so a pending conflict copy is no longer required. If it
        // was to cover everything, force a full comparison, so that a conflict copy after a later
        // split brain covers everything too.
        if let ConflictCopy::Required {
            scope: ConflictScope::Everything,
            ..
        } = std::mem::take(&mut self.conflict_copy)
        {
            self.require_full_resync();
        }
        self.lease_holder = LeaseHolder::Here;
        self.boot_id = boot;
        self.clear_arbitration_state();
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
        self.history.splice(0..0, new);
        self.history.truncate(IDENTITY_HISTORY);
        self.prune_primary_generations();
        self.mark_force_promoted();
    }

    /// Records on the primary that the pair is becoming in sync. This must be durable before the
    /// secondary records the same, because from then on the secondary may be promoted.
    pub fn begin_mirroring(&mut self, side: Side, boot: String) {
        self.state = self.state.begin_mirroring(side);
        self.lease_holder = LeaseHolder::Here;
        self.boot_id = boot;
    }

    /// Records that a session with a primary begins. The data is inconsistent until the resync
    /// ends.
    ///
    /// While a conflict copy is outstanding, the replica only becomes outdated: its data is still
    /// complete, and nothing may be applied to it.
    pub fn begin_receiving(&mut self, boot: String) {
        self.mark_superseded();
        if self.needs_conflict_copy() {
            return;
        }
        if self.state.role() == Role::Primary && !self.current.is_nil() {
            self.primary_generations.push(self.current);
        }
        self.state = self.state_given_boot_id(&boot).begin_receiving();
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
            self.ban_replicas(&[previous]);
        }
    }

    fn ban_replicas(&mut self, replicas: &[Uuid]) {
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
        self.history.truncate(IDENTITY_HISTORY);
        self.prune_primary_generations();
        self.lease_holder = LeaseHolder::Peer;
        self.ban_replicas(&sender.replaced);
        self.clear_arbitration_state();
    }

    fn prune_primary_generations(&mut self) {
        let (history, current) = (&self.history, self.current);
        self.primary_generations.sort_unstable();
        self.primary_generations.dedup();
        self.primary_generations
            .retain(|generation| *generation == current || history.contains(generation));
    }

    fn clear_arbitration_state(&mut self) {
        self.intent = None;
        self.abandoned_intents.clear();
        self.yielded_to = None;
    }

    /// Reads the identity of the replica rooted at `root`; `None` when it has none.
    ///
    /// The returned state accounts for a reboot or a remount since the file was written.
    pub fn load(root: impl AsFd) -> Result<Option<Identity>, Failure> {
        match read_identity_file(root.as_fd()) {
            Ok(bytes) => {
                let (mut identity, schema) = decode(&bytes)?;
                identity.state = identity.state_given_boot_id(&boot_id().unwrap_or_default());
                // A missing in-memory marker (see `cache_marker`) means that the page cache was
                // lost, except with the previous schema, whose versions did not set the marker.
                if schema != FLAGS_SCHEMA && cache_marker::is_missing(root.as_fd()) {
                    identity.state = identity.state.mark_page_cache_lost();
                }
                Ok(Some(identity))
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(Failure::new(
                FailureKind::Failed,
                format!("cannot read {META_DIR}/{FILE} of the replica"),
                error.to_string(),
                "check the file system that holds the directory",
            )),
        }
    }

    /// Writes the identity atomically and durably. After a crash, either the old or the new file is
    /// present and complete.
    ///
    /// `root` must be open for reading (not `O_PATH`).
    pub fn store(&self, root: impl AsFd) -> Result<(), Failure> {
        // If the write fails, the previous identity file stays in effect. The marker that shows an
        // intact page cache (see `cache_marker`) is therefore cleared before the write and set only
        // after it.
        let cache = self.state.page_cache_state();
        if cache == Some(Cache::Lost) {
            cache_marker::set(root.as_fd(), false);
        }
        write_identity_file(root.as_fd(), &encode(self)).map_err(|error| {
            Failure::new(
                FailureKind::Failed,
                format!("cannot write {META_DIR}/{FILE} of the replica"),
                error.to_string(),
                "make sure that the directory is writable and has free space",
            )
        })?;
        if cache == Some(Cache::Intact) {
            cache_marker::set(root.as_fd(), true);
        }
        Ok(())
    }
}

/// Returns the kernel's boot ID. A different ID means that the page cache was lost.
pub fn boot_id() -> io::Result<String> {
    if let Some(boot) = crate::faults::boot_id_override() {
        return Ok(boot);
    }
    Ok(std::fs::read_to_string("/proc/sys/kernel/random/boot_id")?
        .trim()
        .to_owned())
}

/// Opens the metadata directory (`.understudy`), creating it with mode 0700 if necessary.
pub fn create_meta_dir(root: impl AsFd) -> io::Result<OwnedFd> {
    let root = root.as_fd();
    match mkdirat(root, META_DIR, Mode::RWXU) {
        Ok(()) => fsync(openat(
            root,
            ".",
            OFlags::DIRECTORY | OFlags::CLOEXEC,
            Mode::empty(),
        )?)?,
        Err(Errno::EXIST) => {}
        Err(error) => return Err(error.into()),
    }
    open_meta_dir(root)
}

fn open_meta_dir(root: impl AsFd) -> io::Result<OwnedFd> {
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(openat(root, META_DIR, flags, Mode::empty())?)
}

fn read_identity_file(root: impl AsFd) -> io::Result<Vec<u8>> {
    let meta_dir = open_meta_dir(root)?;
    let file = File::from(openat(
        &meta_dir,
        FILE,
        OFlags::NOFOLLOW | OFlags::CLOEXEC,
        Mode::empty(),
    )?);
    let mut bytes = Vec::new();
    file.take(IDENTITY_FILE + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Overwrites the preallocated spare file and exchanges it with the current file. A full disk must
/// not prevent a node from recording that it continues degraded.
fn write_identity_file(root: impl AsFd, bytes: &[u8]) -> io::Result<()> {
    let meta_dir = create_meta_dir(root)?;
    crate::faults::inject_at_disk_step("identity-write")?;
    write_spare_file(&meta_dir, bytes)?;
    crate::faults::inject_at("identity");
    crate::faults::inject_at_disk_step("identity-rename")?;
    match renameat_with(
        &meta_dir,
        SPARE_FILE,
        &meta_dir,
        FILE,
        RenameFlags::EXCHANGE,
    ) {
        Ok(()) => {}
        // This is the replica's first identity, or the file system lacks `RENAME_EXCHANGE`.
        Err(Errno::NOENT | Errno::INVAL | Errno::NOSYS | Errno::OPNOTSUPP) => {
            renameat(&meta_dir, SPARE_FILE, &meta_dir, FILE)?;
            // Without a spare file the next write needs free space, but this write has succeeded.
            let _ = write_spare_file(&meta_dir, &[]);
        }
        Err(err) => return Err(err.into()),
    }
    crate::faults::inject_at_disk_step("identity-flush")?;
    Ok(fsync(&meta_dir)?)
}

/// Writes `bytes` to the spare file, padded to whole blocks so that overwriting it later allocates
/// nothing.
fn write_spare_file(meta_dir: &OwnedFd, bytes: &[u8]) -> io::Result<()> {
    let mut padded = bytes.to_vec();
    padded.resize(bytes.len().max(1).next_multiple_of(BLOCK), b'\n');
    let flags = OFlags::CREATE | OFlags::WRONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let mut file = File::from(openat(
        meta_dir,
        SPARE_FILE,
        flags,
        Mode::RUSR | Mode::WUSR,
    )?);
    file.write_all(&padded)?;
    file.set_len(padded.len() as u64)?;
    file.sync_all()
}

#[derive(Serialize)]
struct IdentityFile<'a> {
    schema: u64,
    #[serde(flatten)]
    identity: &'a Identity,
}

#[derive(Serialize, Deserialize)]
struct Checksum {
    blake3: String,
}

#[derive(Deserialize)]
struct Version {
    schema: u64,
}

/// Encodes the identity as two lines: the JSON object, and the digest of that line including its
/// newline.
fn encode(identity: &Identity) -> Vec<u8> {
    let mut line = serde_json::to_vec(&IdentityFile {
        schema: SCHEMA,
        identity,
    })
    .expect("plain data serializes to JSON");
    line.push(b'\n');
    let checksum = Checksum {
        blake3: blake3::hash(&line).to_hex().to_string(),
    };
    line.extend(serde_json::to_vec(&checksum).expect("plain data serializes to JSON"));
    line.push(b'\n');
    line
}

/// Returns the identity and the schema in which it was written.
fn decode(bytes: &[u8]) -> Result<(Identity, u64), Failure> {
    let damaged = |reason: &str| {
        Failure::new(
            FailureKind::Failed,
            "cannot use the replica",
            format!("its {META_DIR}/{FILE} is damaged ({reason})"),
            format!(
                "restore that file from a backup of the directory; or, if the other node has the \
                 data, move {META_DIR} out of the directory on this node and start `understudy \
                 receive` with --discard-local"
            ),
        )
    };
    if bytes.len() as u64 > IDENTITY_FILE {
        return Err(damaged("too long"));
    }
    let end = bytes
        .iter()
        .position(|&byte| byte == b'\n')
        .ok_or_else(|| damaged("the checksum line is missing"))?
        + 1;
    let (line, checksum) = bytes.split_at(end);
    let checksum: Checksum =
        serde_json::from_slice(checksum).map_err(|_| damaged("the checksum line is invalid"))?;
    if checksum.blake3 != blake3::hash(line).to_hex().as_str() {
        return Err(damaged("checksum mismatch"));
    }
    let version: Version =
        serde_json::from_slice(line).map_err(|_| damaged("the schema version is missing"))?;
    if ![FLAGS_SCHEMA, SCHEMA].contains(&version.schema) {
        return Err(Failure::new(
            FailureKind::Refused,
            "cannot use the replica",
            format!(
                "its {META_DIR}/{FILE} has schema {}, but this version supports schema {SCHEMA}",
                version.schema
            ),
            "use the version of understudy that wrote it, or a newer one",
        ));
    }
    let parsed = if version.schema == FLAGS_SCHEMA {
        serde_json::from_slice::<flags::IdentityFlags>(line).map(Identity::from)
    } else {
        serde_json::from_slice(line)
    };
    let mut identity = parsed.map_err(|error| damaged(&error.to_string()))?;
    identity.history.truncate(IDENTITY_HISTORY);
    Ok((identity, version.schema))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open_root(temp: &tempfile::TempDir) -> File {
        File::open(temp.path()).unwrap()
    }

    #[test]
    fn identity_round_trips_through_disk() {
        let temp = tempfile::tempdir().unwrap();
        let root = open_root(&temp);
        assert_eq!(Identity::load(&root).unwrap(), None);
        let mut identity = Identity::for_new_replica_set("data of \u{e9}\n");
        identity.last_sync = Some("2026-01-02T03:04:05.6Z".into());
        identity.store(&root).unwrap();
        assert_eq!(Identity::load(&root).unwrap().as_ref(), Some(&identity));
        identity.begin_generation(Uuid::new_v4(), &[], "a boot".into());
        identity.store(&root).unwrap();
        assert_eq!(Identity::load(&root).unwrap(), Some(identity));
        let spare = std::fs::metadata(temp.path().join(META_DIR).join(SPARE_FILE)).unwrap();
        assert_eq!(
            spare.len() % BLOCK as u64,
            0,
            "the next write must not need free space"
        );
    }

    #[test]
    fn corruption_and_truncation_are_detected() {
        let encoded = encode(&Identity::for_new_replica_set("n"));
        for at in 0..encoded.len() - 1 {
            let mut bytes = encoded.clone();
            bytes[at] ^= 1;
            assert!(decode(&bytes).is_err(), "byte {at}");
            assert!(decode(&encoded[..at]).is_err(), "truncated at {at}");
        }
        let failure = decode(b"").unwrap_err();
        assert!(failure.to_string().contains("damaged"), "{failure}");
    }

    #[test]
    fn newer_schema_is_refused_and_unknown_keys_are_ignored() {
        let with_checksum = |schema: u64| {
            let mut value = serde_json::to_value(Identity::for_new_replica_set("n")).unwrap();
            value["schema"] = schema.into();
            value["later"] = true.into();
            let line = format!("{value}\n");
            format!(
                "{line}{{\"blake3\":\"{}\"}}\n",
                blake3::hash(line.as_bytes()).to_hex()
            )
        };
        decode(with_checksum(SCHEMA).as_bytes()).unwrap();
        let failure = decode(with_checksum(SCHEMA + 1).as_bytes()).unwrap_err();
        assert_eq!(failure.kind, FailureKind::Refused);
    }

    #[test]
    fn files_of_schema_1_are_read() {
        use {Activity::*, ReplicaState::*};
        let id = "11111111-1111-4111-8111-111111111111";
        let load = |role: &str, data: &str, flags: &[&str]| {
            let mut value = serde_json::json!({
                "schema": 1, "set": id, "name": "n", "node": id, "current": id, "history": [],
                "role": role, "data": data, "peer_outdated": false, "in_sync_open": false,
                "boot_id": boot_id().unwrap(), "checkpoint": 3, "last_sync": null,
            });
            flags.iter().for_each(|&flag| value[flag] = true.into());
            let line = format!("{value}\n");
            let checksum = blake3::hash(line.as_bytes()).to_hex();
            let temp = tempfile::tempdir().unwrap();
            let file = format!("{line}{{\"blake3\":\"{checksum}\"}}\n");
            write_identity_file(open_root(&temp), file.as_bytes()).unwrap();
            Identity::load(open_root(&temp)).unwrap().unwrap().state
        };
        assert_eq!(
            load("primary", "uptodate", &["alone", "peer_outdated"]),
            Uptodate(Alone(Origin::Complete))
        );
        assert_eq!(
            load("primary", "outdated", &["in_sync_open", "flushed_ahead"]),
            Outdated(Mirrored(Side::AsyncPrimary, Cache::Intact))
        );
        assert_eq!(
            load("secondary", "uptodate", &["in_sync_open", "flushed_ahead"]),
            Uptodate(Mirrored(Side::Secondary, Cache::Intact))
        );
        assert_eq!(
            load("primary", "uptodate", &[]),
            Uptodate(Clean(Role::Primary))
        );
        assert_eq!(
            load("secondary", "inconsistent", &[]),
            Inconsistent(Cache::Intact)
        );
    }

    #[test]
    fn missing_cache_marker_is_detected_and_persisted() {
        let temp = tempfile::tempdir().unwrap();
        let (root, boot) = (open_root(&temp), boot_id().unwrap());
        let load = || Identity::load(&root).unwrap().unwrap();
        let mut identity = Identity::for_new_replica_set("n");
        identity.begin_mirroring(Side::Primary, boot.clone());
        identity.store(&root).unwrap();
        assert!(!load().has_lost_page_cache(&boot));
        cache_marker::set(root.as_fd(), false);
        assert!(load().has_lost_page_cache(&boot));
        load().store(&root).unwrap();
        cache_marker::set(root.as_fd(), true);
        assert!(load().has_lost_page_cache(&boot));
    }

    #[test]
    fn a_replica_stays_complete_until_its_conflict_copy_is_made_or_waived() {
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
    fn symlink_at_meta_dir_is_not_followed() {
        let temp = tempfile::tempdir().unwrap();
        let elsewhere = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink(elsewhere.path(), temp.path().join(META_DIR)).unwrap();
        assert!(
            Identity::for_new_replica_set("n")
                .store(open_root(&temp))
                .is_err()
        );
        assert_eq!(std::fs::read_dir(elsewhere.path()).unwrap().count(), 0);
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

    #[test]
    fn replaced_peer_stays_banned_on_later_replicas() {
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
    fn joining_replica_gets_new_id_in_senders_set() {
        let sender = Identity::for_new_replica_set("a");
        let mut local = Identity::for_joining_replica(&sender, "b", "boot");
        assert_eq!(local.set, sender.set);
        assert_ne!(local.node, sender.node);
        assert_ne!(local.current, sender.current);
        local.adopt_history(&sender);
        assert_eq!(local.current, sender.current);
    }
}
