//! The identity of a replica: its set, its generation and its durable state.
//!
//! It is stored inside the data (`.understudy/identity`), so that identity and data roll back
//! together and an unmounted disk is recognised as missing. `docs/formats.md` describes the file.

mod cache_marker;
pub mod flags;
mod state;

pub use state::{Activity, Cache, ConflictCopy, ConflictScope, Origin, ReplicaState, Role, Side};

use crate::limits::{IDENTITY_FILE, IDENTITY_HISTORY, IDENTITY_REPLACED, IDENTITY_TRIED};
use crate::report::{Data, Failure, FailureKind};
use rustix::fs::{Mode, OFlags, RenameFlags, fsync, mkdirat, openat, renameat, renameat_with};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use uuid::Uuid;

pub use crate::objects::HIDDEN;
pub(crate) const FILE: &str = "identity";
const NEW: &str = "identity.new";
const SCHEMA: u64 = 2;
/// The previous schema, which is still read: see [`flags`].
const FLAGS_SCHEMA: u64 = 1;
/// The file's size: room for every history, so that a later identity needs no more than the one before.
const BLOCK: usize = 16 * 1024;

/// Who may begin the generation after the current one, in a cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Right {
    /// This node, without asking: the peer has recorded that it may not.
    Here,
    /// Whom the quorum grants it.
    Quorum,
    /// The peer; this node only with the peer's consent.
    #[default]
    Peer,
}

/// Identity of one replica of a set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The set: the same on both nodes, made once.
    pub set: Uuid,
    /// Name of the replica.
    pub name: String,
    /// This node's replica, and no other's.
    pub node: Uuid,
    /// Generation of the data: a new one is minted whenever one side goes on alone. Nil until the
    /// first copy is complete.
    pub current: Uuid,
    /// Generation since which this side's dirty log counts: the last one that both replicas had, when they were
    /// equal. Nil while they never were. (DRBD calls it the bitmap's.)
    #[serde(default)]
    pub base: Uuid,
    /// Former generations, newest first, at most [`IDENTITY_HISTORY`].
    pub history: Vec<Uuid>,
    /// The durable state. Change it only through its transitions.
    pub state: ReplicaState,
    /// Whether data must be preserved before the next resync.
    pub conflict_copy: ConflictCopy,
    /// The boot in which the node last began a generation, began a resync or became in sync.
    pub boot_id: String,
    /// Counts the checkpoints that both disks took part in, and never goes back: a disk that was put back in time
    /// is behind its peer's count.
    pub checkpoint: u64,
    /// Number of the last session with the peer, noted by both before it began: a disk that was put back to a time
    /// before it does not know it.
    #[serde(default)]
    pub session: u64,
    /// When the pair was last in sync (RFC 3339).
    pub last_sync: Option<String>,
    /// Those of `history` in which this node was the primary.
    #[serde(default)]
    pub led: Vec<Uuid>,
    /// A generation that was asked for, before the answer.
    #[serde(default)]
    pub intent: Option<Uuid>,
    /// Generations that were asked for and given up.
    #[serde(default)]
    pub tried: Vec<Uuid>,
    /// The generation of the peer for which this node became outdated.
    #[serde(default)]
    pub yielded_to: Option<Uuid>,
    /// Who may begin the next generation.
    #[serde(default)]
    pub right: Right,
    /// The other node's replica, of the last session; nil: there was none, or it was replaced.
    #[serde(default)]
    pub peer: Uuid,
    /// Replicas of the other node that were replaced: their disks are refused whenever they come back.
    #[serde(default)]
    pub replaced: Vec<Uuid>,
}

impl Identity {
    /// The first replica of a new set.
    pub fn create(name: &str) -> Identity {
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
            led: Vec::new(),
            intent: None,
            tried: Vec::new(),
            yielded_to: None,
            right: Right::Here,
            peer: Uuid::nil(),
            replaced: Vec::new(),
        }
    }

    /// The replica that `sender`'s data is copied into: same set, but the node's own id, and no
    /// generation (nil) until the copy is complete ([`Identity::adopt`]).
    pub fn join(sender: &Identity, name: &str, boot: &str) -> Identity {
        Identity {
            set: sender.set,
            name: name.to_owned(),
            current: Uuid::nil(),
            state: ReplicaState::Inconsistent(Cache::Intact),
            boot_id: boot.to_owned(),
            right: Right::Peer,
            ..Identity::create(name)
        }
    }

    /// Returns the data state that `status` reports.
    pub fn data(&self) -> Data {
        self.state.data()
    }

    /// Records that both replicas are equal and flushed. Change tracking counts from here.
    pub fn now_in_sync(&mut self, side: Side, boot: String) {
        self.base = self.current;
        self.state = ReplicaState::in_sync(side);
        self.boot_id = boot;
    }

    /// Returns the state as of boot `boot`. No page cache survives a reboot.
    pub fn state_in(&self, boot: &str) -> ReplicaState {
        if self.boot_id == boot {
            self.state
        } else {
            self.state.lose_cache()
        }
    }

    /// Returns true if the copy lost its page cache while the pair was in sync, so that writes
    /// acknowledged from memory may be missing. `boot` is the current boot ID.
    pub fn lost_power(&self, boot: &str) -> bool {
        matches!(
            self.state_in(boot).activity(),
            Some(Activity::Mirrored(side, Cache::Lost)) if side != Side::DiskPrimary
        )
    }

    /// Records a clean close. Call it only after the session has ended and a flush has succeeded.
    pub fn close_after_flush(&mut self) {
        self.state = self.state.close_after_flush();
    }

    /// Records that a flush of the file system of `root` has failed.
    ///
    /// The change applies in memory and to later loads even if it cannot be written, which is
    /// likely on a failing disk.
    pub fn record_failed_flush(&mut self, root: impl AsFd) {
        if self.state.cache() != Some(Cache::Intact) {
            return;
        }
        self.state = self.state.lose_cache();
        if let Err(err) = self.store(root) {
            tracing::warn!(%err, "cannot record the failed flush on disk");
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

    /// Wants to begin `next`. An intent that is there already stays: it may have been granted.
    pub fn intend(&mut self, next: Uuid) -> Uuid {
        *self.intent.get_or_insert(next)
    }

    /// Gives up an intent: whoever grants it later grants nothing.
    pub fn give_up(&mut self) {
        if let Some(intent) = self.intent.take() {
            self.tried.push(intent);
            let surplus = self.tried.len().saturating_sub(IDENTITY_TRIED);
            self.tried.drain(..surplus);
        }
    }

    /// The peer goes on as `next`, and this node does not.
    pub fn yield_to(&mut self, next: Uuid) {
        self.superseded();
        self.yielded_to = Some(next);
    }

    /// Another history has won, as the quorum or the peer says.
    pub fn superseded(&mut self) {
        self.give_up();
        self.right = Right::Peer;
        self.state = self.state.outdate();
    }

    /// Begins `next` in boot `boot`: the peer does not follow any more. `superseded`: generations that were claimed and given
    /// up for it, so that nobody takes them for a rival's.
    pub fn begin(&mut self, next: Uuid, superseded: &[Uuid], boot: String) {
        let led = self.state.role() == Role::Primary;
        let former = std::mem::replace(&mut self.current, next);
        let own = self
            .tried
            .iter()
            .copied()
            .chain(self.intent)
            .filter(|&own| own != next);
        let mut history: Vec<Uuid> = superseded.iter().copied().chain(own).collect();
        if !former.is_nil() && former != next {
            history.push(former);
            if led {
                self.led.push(former);
            }
        }
        history.append(&mut self.history);
        history.truncate(IDENTITY_HISTORY);
        self.history = history;
        self.forget_led();
        self.state = self.state.begin_generation();
        // The data now belongs to the surviving history. If this history loses later, the new
        // obligation must cover everything that the old one covered.
        if let ConflictCopy::Required {
            scope: ConflictScope::Everything,
            ..
        } = std::mem::take(&mut self.conflict_copy)
        {
            self.counts_no_more();
        }
        self.right = Right::Here;
        self.boot_id = boot;
        self.settle();
    }

    /// Records that an operator chose this copy with `--accept`. Call it after [`Identity::begin`].
    pub fn mark_forced(&mut self) {
        self.state = self.state.force();
    }

    /// These generations of another history are past: an operator chose this one.
    pub fn outlive(&mut self, generations: &[Uuid]) {
        let new: Vec<Uuid> = generations
            .iter()
            .copied()
            .filter(|one| *one != self.current && !self.history.contains(one))
            .collect();
        self.history.splice(0..0, new);
        self.history.truncate(IDENTITY_HISTORY);
        self.forget_led();
        self.mark_forced();
    }

    /// Records the primary's half of becoming in sync. This must be durable before the secondary
    /// records its half, because from then on the secondary may be promoted.
    pub fn close_in(&mut self, side: Side, boot: String) {
        self.state = self.state.begin_mirroring(side);
        self.right = Right::Here;
        self.boot_id = boot;
    }

    /// Records that a session with a primary begins. The data is inconsistent until the resync ends.
    ///
    /// While a conflict copy is outstanding, the replica only becomes outdated: its data is still
    /// complete, and nothing may be applied to it.
    pub fn follow(&mut self, boot: String) {
        self.superseded();
        if self.needs_conflict_copy() {
            return;
        }
        if self.state.role() == Role::Primary && !self.current.is_nil() {
            self.led.push(self.current);
        }
        self.state = self.state_in(&boot).begin_receiving();
        self.conflict_copy = ConflictCopy::NotRequired;
        self.boot_id = boot;
    }

    /// Everything is compared in the session that begins. Until it ends, in this session or a later one, no marks are trusted:
    /// what gave the older state of a disk away, a number, is overwritten now.
    pub fn counts_no_more(&mut self) {
        self.base = Uuid::nil();
    }

    /// The state from before an unfinished resync from a primary at `follows` is there again: older than what that one
    /// has, and no dirty log reaches back to a point in which both were equal.
    pub fn put_back(&mut self, follows: Uuid) {
        self.state = ReplicaState::rolled_back();
        self.base = Uuid::nil();
        self.yielded_to = Some(follows);
        self.right = Right::Peer;
    }

    /// The other node has a new disk: the one it had is refused from now on, and what is tracked since both were equal says
    /// nothing about the new one.
    pub fn replace_peer(&mut self) {
        let former = std::mem::take(&mut self.peer);
        self.base = Uuid::nil();
        if !former.is_nil() {
            self.refuse_for_good(&[former]);
        }
    }

    fn refuse_for_good(&mut self, replicas: &[Uuid]) {
        let own = self.node;
        let new: Vec<Uuid> = replicas
            .iter()
            .copied()
            .filter(|one| *one != own && !self.replaced.contains(one))
            .collect();
        self.replaced.extend(new);
        let surplus = self.replaced.len().saturating_sub(IDENTITY_REPLACED);
        self.replaced.drain(..surplus);
    }

    /// Takes over the generation and the history of `sender`, whose data this node now has.
    pub fn adopt(&mut self, sender: &Identity) {
        self.set = sender.set;
        self.current = sender.current;
        self.history.clone_from(&sender.history);
        self.history.truncate(IDENTITY_HISTORY);
        self.forget_led();
        self.right = Right::Peer;
        self.refuse_for_good(&sender.replaced);
        self.settle();
    }

    fn forget_led(&mut self) {
        let (history, current) = (&self.history, self.current);
        self.led.sort_unstable();
        self.led.dedup();
        self.led
            .retain(|generation| *generation == current || history.contains(generation));
    }

    fn settle(&mut self) {
        self.intent = None;
        self.tried.clear();
        self.yielded_to = None;
    }

    /// Reads the identity of the replica rooted at `root`; `None` when it has none.
    ///
    /// The returned state accounts for a reboot or a remount since the file was written.
    pub fn load(root: impl AsFd) -> Result<Option<Identity>, Failure> {
        match read(root.as_fd()) {
            Ok(bytes) => {
                let (mut identity, schema) = decode(&bytes)?;
                identity.state = identity.state_in(&boot_id().unwrap_or_default());
                // Versions that wrote the previous schema did not set the marker.
                if schema != FLAGS_SCHEMA && cache_marker::is_missing(root.as_fd()) {
                    identity.state = identity.state.lose_cache();
                }
                Ok(Some(identity))
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(Failure::new(
                FailureKind::Failed,
                format!("cannot read {HIDDEN}/{FILE} of the replica"),
                error.to_string(),
                "check the file system of the directory",
            )),
        }
    }

    /// Writes it: after a return the new one is on stable storage, after a crash one of the two is
    /// there and whole. `root` must be open for reading (not `O_PATH`).
    pub fn store(&self, root: impl AsFd) -> Result<(), Failure> {
        // If the write fails, the previous file stays in effect. The marker is therefore cleared
        // before the write and set only after it.
        let cache = self.state.cache();
        if cache == Some(Cache::Lost) {
            cache_marker::set(root.as_fd(), false);
        }
        write(root.as_fd(), &encode(self)).map_err(|error| {
            Failure::new(
                FailureKind::Failed,
                format!("cannot write {HIDDEN}/{FILE} of the replica"),
                error.to_string(),
                "the directory must be writable and have room",
            )
        })?;
        if cache == Some(Cache::Intact) {
            cache_marker::set(root.as_fd(), true);
        }
        Ok(())
    }
}

/// Names the boot the kernel is in: the page cache survived exactly if this did not change.
pub fn boot_id() -> io::Result<String> {
    if let Some(boot) = crate::faults::boot_id() {
        return Ok(boot);
    }
    Ok(std::fs::read_to_string("/proc/sys/kernel/random/boot_id")?
        .trim()
        .to_owned())
}

/// Opens the hidden directory, made on demand, readable by root only.
pub fn hidden_directory(root: impl AsFd) -> io::Result<OwnedFd> {
    let root = root.as_fd();
    match mkdirat(root, HIDDEN, Mode::RWXU) {
        Ok(()) => fsync(openat(
            root,
            ".",
            OFlags::DIRECTORY | OFlags::CLOEXEC,
            Mode::empty(),
        )?)?,
        Err(Errno::EXIST) => {}
        Err(error) => return Err(error.into()),
    }
    open_hidden(root)
}

fn open_hidden(root: impl AsFd) -> io::Result<OwnedFd> {
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(openat(root, HIDDEN, flags, Mode::empty())?)
}

fn read(root: impl AsFd) -> io::Result<Vec<u8>> {
    let hidden = open_hidden(root)?;
    let file = File::from(openat(
        &hidden,
        FILE,
        OFlags::NOFOLLOW | OFlags::CLOEXEC,
        Mode::empty(),
    )?);
    let mut bytes = Vec::new();
    file.take(IDENTITY_FILE + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Writes over the spare file, whose blocks are there already, and exchanges the two names: a full disk
/// must not keep a node from recording that it goes on alone.
fn write(root: impl AsFd, bytes: &[u8]) -> io::Result<()> {
    let hidden = hidden_directory(root)?;
    crate::faults::step("identity-write")?;
    fill_spare(&hidden, bytes)?;
    crate::faults::point("identity");
    crate::faults::step("identity-rename")?;
    match renameat_with(&hidden, NEW, &hidden, FILE, RenameFlags::EXCHANGE) {
        Ok(()) => {}
        // The first one of this replica, or a file system without exchange.
        Err(Errno::NOENT | Errno::INVAL | Errno::NOSYS | Errno::OPNOTSUPP) => {
            renameat(&hidden, NEW, &hidden, FILE)?;
            // Without a spare the next one needs room; that is no reason to fail now.
            let _ = fill_spare(&hidden, &[]);
        }
        Err(why) => return Err(why.into()),
    }
    crate::faults::step("identity-flush")?;
    Ok(fsync(&hidden)?)
}

/// The spare file holds whole blocks, so that writing over it allocates nothing.
fn fill_spare(hidden: &OwnedFd, bytes: &[u8]) -> io::Result<()> {
    let mut padded = bytes.to_vec();
    padded.resize(bytes.len().max(1).next_multiple_of(BLOCK), b'\n');
    let flags = OFlags::CREATE | OFlags::WRONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let mut file = File::from(openat(hidden, NEW, flags, Mode::RUSR | Mode::WUSR)?);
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
struct Seal {
    blake3: String,
}

#[derive(Deserialize)]
struct Version {
    schema: u64,
}

/// Two lines: the identity, and the digest of that line with its end.
fn encode(identity: &Identity) -> Vec<u8> {
    let mut line = serde_json::to_vec(&IdentityFile {
        schema: SCHEMA,
        identity,
    })
    .expect("plain data becomes JSON");
    line.push(b'\n');
    let seal = Seal {
        blake3: blake3::hash(&line).to_hex().to_string(),
    };
    line.extend(serde_json::to_vec(&seal).expect("plain data becomes JSON"));
    line.push(b'\n');
    line
}

/// Returns the identity and the schema in which it was written.
fn decode(bytes: &[u8]) -> Result<(Identity, u64), Failure> {
    let damaged = |why: &str| {
        Failure::new(
            FailureKind::Failed,
            "cannot use the replica",
            format!("its {HIDDEN}/{FILE} is damaged ({why})"),
            format!(
                "put back that file from a backup of the directory, or, if the other node has the data, \
                 move {HIDDEN} out of it here and start `understudy receive` with --discard-local"
            ),
        )
    };
    if bytes.len() as u64 > IDENTITY_FILE {
        return Err(damaged("too long"));
    }
    let end = bytes
        .iter()
        .position(|&byte| byte == b'\n')
        .ok_or_else(|| damaged("no second line"))?
        + 1;
    let (line, seal) = bytes.split_at(end);
    let seal: Seal =
        serde_json::from_slice(seal).map_err(|_| damaged("its checksum line is unreadable"))?;
    if seal.blake3 != blake3::hash(line).to_hex().as_str() {
        return Err(damaged("its checksum does not match"));
    }
    let version: Version =
        serde_json::from_slice(line).map_err(|_| damaged("it names no schema"))?;
    if ![FLAGS_SCHEMA, SCHEMA].contains(&version.schema) {
        return Err(Failure::new(
            FailureKind::Refused,
            "cannot use the replica",
            format!(
                "its {HIDDEN}/{FILE} has schema {} and this program knows {SCHEMA}",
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

    fn root(temp: &tempfile::TempDir) -> File {
        File::open(temp.path()).unwrap()
    }

    #[test]
    fn comes_back_as_it_was_stored() {
        let temp = tempfile::tempdir().unwrap();
        let root = root(&temp);
        assert_eq!(Identity::load(&root).unwrap(), None);
        let mut identity = Identity::create("data of \u{e9}\n");
        identity.last_sync = Some("2026-01-02T03:04:05.6Z".into());
        identity.store(&root).unwrap();
        assert_eq!(Identity::load(&root).unwrap().as_ref(), Some(&identity));
        identity.begin(Uuid::new_v4(), &[], "a boot".into());
        identity.store(&root).unwrap();
        assert_eq!(Identity::load(&root).unwrap(), Some(identity));
        let spare = std::fs::metadata(temp.path().join(HIDDEN).join(NEW)).unwrap();
        assert_eq!(spare.len() % BLOCK as u64, 0, "the next one needs no room");
    }

    #[test]
    fn any_flipped_or_missing_byte_is_noticed() {
        let whole = encode(&Identity::create("n"));
        for at in 0..whole.len() - 1 {
            let mut bytes = whole.clone();
            bytes[at] ^= 1;
            assert!(decode(&bytes).is_err(), "byte {at}");
            assert!(decode(&whole[..at]).is_err(), "cut at {at}");
        }
        let failure = decode(b"").unwrap_err();
        assert!(failure.to_string().contains("damaged"), "{failure}");
    }

    #[test]
    fn a_newer_schema_says_so_and_new_keys_do_no_harm() {
        let sealed = |schema: u64| {
            let mut value = serde_json::to_value(Identity::create("n")).unwrap();
            value["schema"] = schema.into();
            value["later"] = true.into();
            let line = format!("{value}\n");
            format!(
                "{line}{{\"blake3\":\"{}\"}}\n",
                blake3::hash(line.as_bytes()).to_hex()
            )
        };
        decode(sealed(SCHEMA).as_bytes()).unwrap();
        let failure = decode(sealed(SCHEMA + 1).as_bytes()).unwrap_err();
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
            let seal = blake3::hash(line.as_bytes()).to_hex();
            let temp = tempfile::tempdir().unwrap();
            let file = format!("{line}{{\"blake3\":\"{seal}\"}}\n");
            write(root(&temp), file.as_bytes()).unwrap();
            Identity::load(root(&temp)).unwrap().unwrap().state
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
    fn a_missing_cache_marker_is_noticed_and_then_remembered() {
        let temp = tempfile::tempdir().unwrap();
        let (root, boot) = (root(&temp), boot_id().unwrap());
        let load = || Identity::load(&root).unwrap().unwrap();
        let mut identity = Identity::create("n");
        identity.close_in(Side::Primary, boot.clone());
        identity.store(&root).unwrap();
        assert!(!load().lost_power(&boot));
        cache_marker::set(root.as_fd(), false);
        assert!(load().lost_power(&boot));
        load().store(&root).unwrap();
        cache_marker::set(root.as_fd(), true);
        assert!(load().lost_power(&boot));
    }

    #[test]
    fn a_replica_stays_complete_until_its_conflict_copy_is_made_or_waived() {
        let mut identity = Identity::create("n");
        identity.require_conflict_copy(ConflictScope::Everything);
        identity.require_conflict_copy(ConflictScope::Changes);
        identity.follow("boot".into());
        assert_eq!(identity.data(), Data::Outdated);
        let (scope, session) = (ConflictScope::Everything, 0);
        assert_eq!(
            identity.conflict_copy,
            ConflictCopy::Required { scope, session }
        );
        identity.conflict_copy = ConflictCopy::Waived;
        identity.require_conflict_copy(ConflictScope::Changes);
        identity.follow("boot".into());
        assert_eq!(
            (identity.data(), identity.conflict_copy),
            (Data::Inconsistent, ConflictCopy::NotRequired),
            "a waiver applies to one resync"
        );
    }

    #[test]
    fn a_link_in_place_of_the_hidden_directory_is_not_followed() {
        let temp = tempfile::tempdir().unwrap();
        let elsewhere = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink(elsewhere.path(), temp.path().join(HIDDEN)).unwrap();
        assert!(Identity::create("n").store(root(&temp)).is_err());
        assert_eq!(std::fs::read_dir(elsewhere.path()).unwrap().count(), 0);
    }

    #[test]
    fn history_is_bounded_and_newest_first() {
        let mut identity = Identity::create("n");
        let mut last = identity.current;
        for _ in 0..IDENTITY_HISTORY + 5 {
            last = identity.current;
            identity.begin(Uuid::new_v4(), &[], "a boot".into());
        }
        assert_eq!(identity.history.len(), IDENTITY_HISTORY);
        assert_eq!(identity.history[0], last);
    }

    #[test]
    fn a_replaced_peer_is_refused_for_good_by_all_that_follow() {
        let mut survivor = Identity::create("a");
        let old = Identity::join(&survivor, "b", "boot");
        survivor.peer = old.node;
        survivor.base = survivor.current;
        survivor.replace_peer();
        assert_eq!(
            (survivor.peer, survivor.base, survivor.replaced.as_slice()),
            (Uuid::nil(), Uuid::nil(), &[old.node][..])
        );
        survivor.replace_peer();
        assert_eq!(
            survivor.replaced,
            [old.node],
            "saying it again changes nothing"
        );
        let mut new = Identity::join(&survivor, "b", "boot");
        assert!(new.replaced.is_empty());
        new.adopt(&survivor);
        assert_eq!(
            new.replaced,
            [old.node],
            "the new one refuses it too, when it leads"
        );
        for _ in 0..IDENTITY_REPLACED + 3 {
            survivor.peer = Uuid::new_v4();
            survivor.replace_peer();
        }
        assert_eq!(survivor.replaced.len(), IDENTITY_REPLACED);
    }

    #[test]
    fn a_joining_replica_has_its_own_node_and_the_senders_set() {
        let sender = Identity::create("a");
        let mut local = Identity::join(&sender, "b", "boot");
        assert_eq!(local.set, sender.set);
        assert_ne!(local.node, sender.node);
        assert_ne!(local.current, sender.current);
        local.adopt(&sender);
        assert_eq!(local.current, sender.current);
    }
}
