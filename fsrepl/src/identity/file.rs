//! The identity file of one directory. `docs/internals/formats.md` describes the format.

use super::{META_DIR, boot_id, cache_marker};
use crate::limits::{IDENTITY_FILE, IDENTITY_HISTORY};
use crate::os::reserve::{self, retry_with_reserve};
use crate::os::resolved_dir::is_trusted;
use fsrepl_types::format::Version;
use fsrepl_types::identity::{Identity, Member};
use fsrepl_types::report::{Failure, FailureKind};
use rustix::fs::{Mode, OFlags, RenameFlags, fsync, mkdirat, openat, renameat, renameat_with};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use uuid::Uuid;

pub(crate) const FILE: &str = "identity";
const SPARE_FILE: &str = "identity.new";
const SCHEMA: u64 = 4;
/// The file is padded to a multiple of this size. It fits the longest generation history, so
/// rewriting the identity never needs more space.
const BLOCK: usize = 16 * 1024;

/// One directory's copy of the replica's identity (its generation and sync state).
#[derive(Clone, Debug)]
pub struct Record {
    /// The replica's metadata. If the host has rebooted since the file was written, its state
    /// already counts the page cache as lost.
    pub identity: Identity,
    /// The directory ID and revision of this copy.
    pub(super) placement: Placement,
    /// True if the directory's file system may have been remounted since the file was written.
    pub(super) has_lost_cache_marker: bool,
}

/// The directory ID and revision numbers of one copy of the identity file. They show which
/// directory has the newest copy, and whether one was rolled back.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Placement {
    /// The [`fsrepl_types::identity::Member::id`] of the directory that holds this copy.
    pub directory: Uuid,
    /// Increases with every change of the identity.
    pub revision: u64,
    /// For each directory, the latest revision known to be on its disk when this copy was written.
    pub durable: BTreeMap<Uuid, u64>,
}

impl Placement {
    /// Returns true if this copy's directory was rolled back, according to the `newest` copy.
    pub fn is_behind(&self, newest: &Placement) -> bool {
        let known = newest.durable.get(&self.directory);
        known.is_some_and(|known| self.revision < *known)
    }
}

/// Reads the identity file of the directory `root`, or returns `None` if it has none.
pub(super) fn read_record(root: BorrowedFd<'_>) -> Result<Option<Record>, Failure> {
    let bytes = match read_identity_file(root) {
        Ok(bytes) => bytes,
        Err(err) if err.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(err) => {
            let (kind, hint) = match err.kind() {
                io::ErrorKind::InvalidData => (
                    FailureKind::Refused,
                    "move it out of the directory; or, if you changed it and trust that user, run \
                     `chown -R root` and `chmod 700` on it",
                ),
                _ => (
                    FailureKind::Failed,
                    "check the file system that holds the directory",
                ),
            };
            return Err(Failure::new(
                kind,
                format!("cannot read {META_DIR}/{FILE} of the replica"),
                err.to_string(),
                hint,
            ));
        }
    };
    let (mut identity, placement) = decode(&bytes)?;
    identity.state = identity.state_accounting_for_reboot(&boot_id().unwrap_or_default());
    Ok(Some(Record {
        identity,
        placement,
        has_lost_cache_marker: cache_marker::is_missing(root),
    }))
}

/// Parses the content of an identity file. Returns `None` if it is damaged.
pub(crate) fn parse_identity(bytes: &[u8]) -> Option<Identity> {
    decode(bytes).ok().map(|(identity, _)| identity)
}

/// Returns the ID of the directory whose identity file has this content,
/// or `None` if it is damaged.
pub(crate) fn parse_directory_id(bytes: &[u8]) -> Option<Uuid> {
    decode(bytes).ok().map(|(_, placement)| placement.directory)
}

/// Writes the identity file atomically and durably. After a crash, either the old or the new file
/// is present and complete.
pub(super) fn write_record(
    root: BorrowedFd<'_>,
    identity: &Identity,
    placement: &Placement,
) -> io::Result<()> {
    write_identity_file(root, &encode(identity, placement))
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

/// Opens the metadata directory of `root`.
///
/// # Errors
/// `InvalidData` if another user can modify it. Its content includes file handles, through which
/// root would read and write any file on the disk.
pub fn open_meta_dir(root: impl AsFd) -> io::Result<OwnedFd> {
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let refuse = |reason| {
        Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("{META_DIR} {reason}"),
        ))
    };
    match openat(root, META_DIR, flags, Mode::empty()) {
        Ok(dir) if is_trusted(&dir)? => Ok(dir),
        Ok(_) => refuse("can be modified by a user other than root"),
        Err(Errno::NOTDIR) => refuse("is not a directory"),
        Err(err) => Err(err.into()),
    }
}

pub(crate) fn read_identity_file(root: impl AsFd) -> io::Result<Vec<u8>> {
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
    crate::faults::inject_disk_fault_at("identity-write")?;
    retry_with_reserve(&meta_dir, || write_preallocated_temp_file(&meta_dir, bytes))?;
    crate::faults::inject_fault_at("identity");
    crate::faults::inject_disk_fault_at("identity-rename")?;
    let flags = RenameFlags::EXCHANGE;
    let exchange = || renameat_with(&meta_dir, SPARE_FILE, &meta_dir, FILE, flags);
    match retry_with_reserve(&meta_dir, exchange) {
        Ok(()) => {}
        // There is no file to exchange with yet, or the file system lacks `RENAME_EXCHANGE`.
        Err(Errno::NOENT | Errno::INVAL | Errno::NOSYS | Errno::OPNOTSUPP) => {
            renameat(&meta_dir, SPARE_FILE, &meta_dir, FILE)?;
            // Without a spare file the next write needs free space, but this write has succeeded.
            let _ = write_preallocated_temp_file(&meta_dir, &[]);
        }
        Err(err) => return Err(err.into()),
    }
    crate::faults::inject_disk_fault_at("identity-flush")?;
    fsync(&meta_dir)?;
    reserve::replenish(&meta_dir);
    Ok(())
}

/// Writes `bytes` to the spare file, padded to whole blocks so that overwriting it later allocates
/// nothing.
fn write_preallocated_temp_file(meta_dir: &OwnedFd, bytes: &[u8]) -> io::Result<()> {
    let mut padded = bytes.to_vec();
    padded.resize(bytes.len().max(1).next_multiple_of(BLOCK), b'\n');
    let flags = OFlags::CREATE | OFlags::WRONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let mut file = File::from(openat(
        meta_dir,
        SPARE_FILE,
        flags,
        Mode::RUSR | Mode::WUSR,
    )?);
    reserve::disable_copy_on_write(&file);
    file.write_all(&padded)?;
    file.set_len(padded.len() as u64)?;
    file.sync_all()
}

#[derive(Serialize)]
struct IdentityFile<'a> {
    schema: u64,
    placement: &'a Placement,
    #[serde(flatten)]
    identity: &'a Identity,
}

#[derive(Serialize, Deserialize)]
struct Checksum {
    blake3: String,
}

/// The fields of the metadata file that are stored in addition to those of `Identity`.
#[derive(Debug, Deserialize)]
struct FileHeader {
    placement: Placement,
}

/// Encodes the identity as two lines: the JSON object, and the digest of that line including its
/// newline.
fn encode(identity: &Identity, placement: &Placement) -> Vec<u8> {
    let mut line = serde_json::to_vec(&IdentityFile {
        schema: SCHEMA,
        placement,
        identity,
    })
    .expect("plain data should serialize to JSON");
    line.push(b'\n');
    let checksum = Checksum {
        blake3: blake3::hash(&line).to_hex().to_string(),
    };
    line.extend(serde_json::to_vec(&checksum).expect("plain data should serialize to JSON"));
    line.push(b'\n');
    line
}

/// Checks and parses the content of an identity file.
fn decode(bytes: &[u8]) -> Result<(Identity, Placement), Failure> {
    let damaged = |reason: &str| {
        Failure::new(
            FailureKind::Failed,
            "cannot use the replica",
            format!("its {META_DIR}/{FILE} is damaged ({reason})"),
            format!(
                "restore that file from a backup, or copy all data from the other node: move \
                 {META_DIR} out of the replicated directory on this node and run `understudy \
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
    if version.schema != SCHEMA {
        return Err(Failure::new(
            FailureKind::Refused,
            "cannot use the replica",
            format!(
                "its {META_DIR}/{FILE} has schema {}, but this version supports schema {SCHEMA}",
                version.schema
            ),
            "use the version of understudy that wrote it",
        ));
    }
    let mut identity: Identity =
        serde_json::from_slice(line).map_err(|err| damaged(&err.to_string()))?;
    identity.history.truncate(IDENTITY_HISTORY);
    let FileHeader { placement } =
        serde_json::from_slice(line).map_err(|err| damaged(&err.to_string()))?;
    let is_own = |member: &Member| member.id == placement.directory;
    if !identity.directories.iter().any(is_own) {
        return Err(damaged("it does not list the directory that contains it"));
    }
    Ok((identity, placement))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::*;
    use fsrepl_types::identity::*;

    fn open_root(temp: &tempfile::TempDir) -> File {
        File::open(temp.path()).unwrap()
    }

    fn open_store(root: &File) -> (IdentityStore, Option<Identity>) {
        let location = Location::read("data", "/data".into(), root.try_clone().unwrap().into());
        IdentityStore::open(vec![location.unwrap()]).unwrap()
    }

    #[test]
    fn identity_round_trips_through_disk() {
        let temp = tempfile::tempdir().unwrap();
        let root = open_root(&temp);
        let (store, found) = open_store(&root);
        assert_eq!(found, None);
        let mut identity = store.create_identity("data of \u{e9}\n");
        identity.last_sync = Some("2026-01-02T03:04:05.6Z".into());
        store.store(&identity).unwrap();
        assert_eq!(open_store(&root).1.as_ref(), Some(&identity));
        identity.begin_generation(Uuid::new_v4(), &[], "a boot".into());
        store.store(&identity).unwrap();
        assert_eq!(open_store(&root).1, Some(identity));
        let spare = std::fs::metadata(temp.path().join(META_DIR).join(SPARE_FILE)).unwrap();
        assert_eq!(
            spare.len() % BLOCK as u64,
            0,
            "the next write must not need free space"
        );
    }

    #[test]
    fn corruption_and_truncation_are_detected() {
        let temp = tempfile::tempdir().unwrap();
        let identity = open_store(&open_root(&temp)).0.create_identity("n");
        let placement = Placement {
            directory: identity.directories[0].id,
            revision: 1,
            durable: BTreeMap::new(),
        };
        let encoded = encode(&identity, &placement);
        decode(&encoded).unwrap();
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
    fn other_schemas_are_refused_and_unknown_keys_are_ignored() {
        let temp = tempfile::tempdir().unwrap();
        let identity = open_store(&open_root(&temp)).0.create_identity("n");
        let with_checksum = |schema: u64| {
            let mut value = serde_json::json!(identity);
            value["schema"] = schema.into();
            value["later"] = true.into();
            value["placement"] = serde_json::json!({
                "directory": identity.directories[0].id, "revision": 1, "durable": {},
            });
            let line = format!("{value}\n");
            let checksum = blake3::hash(line.as_bytes()).to_hex();
            format!("{line}{{\"blake3\":\"{checksum}\"}}\n")
        };
        decode(with_checksum(SCHEMA).as_bytes()).unwrap();
        for schema in [1, SCHEMA - 1, SCHEMA + 1] {
            let failure = decode(with_checksum(schema).as_bytes()).unwrap_err();
            assert_eq!(failure.kind, FailureKind::Refused);
        }
    }

    #[test]
    fn page_cache_loss_after_remount_is_detected_and_recorded() {
        let temp = tempfile::tempdir().unwrap();
        let (root, boot) = (open_root(&temp), boot_id().unwrap());
        let load = || open_store(&root).1.unwrap();
        let (store, _) = open_store(&root);
        let mut identity = store.create_identity("n");
        identity.begin_mirroring(Side::Primary, boot.clone());
        store.store(&identity).unwrap();
        assert!(!load().has_lost_page_cache(&boot));
        cache_marker::set(root.as_fd(), false);
        assert!(load().has_lost_page_cache(&boot));
        store.store(&load()).unwrap();
        cache_marker::set(root.as_fd(), true);
        assert!(load().has_lost_page_cache(&boot));
    }

    #[test]
    fn symlink_at_meta_dir_is_not_followed() {
        let temp = tempfile::tempdir().unwrap();
        let elsewhere = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink(elsewhere.path(), temp.path().join(META_DIR)).unwrap();
        assert!(write_identity_file(open_root(&temp), b"").is_err());
        assert_eq!(std::fs::read_dir(elsewhere.path()).unwrap().count(), 0);
    }
}
