//! Detects the edits that an operator has made to a stopped, writable replica, and prepares the
//! replica for the next start.
//!
//! Such edits can include the replica's own metadata, for example if an archive of the secondary is
//! unpacked. The record that is needed to detect and repair this is therefore in the
//! state directory.

use super::admission::contains_application_data;
use super::offline::OfflineReplica;
use super::options::DirectoryOptions;
use super::out_of_band::boot::BootTime;
use super::out_of_band::ctime_scan::{
    ctime, find_change_since, is_created_at_boot, period_from_unix_epoch_to_now,
};
use super::out_of_band::markers::{Marker, Span};
use super::records::registry::Registry;
use super::volume::has_user_files;
use crate::id::Timestamp;
use crate::identity::{self, META_DIR, boot_id, create_meta_dir, open_meta_dir};
use crate::objects::trees::{list_names, remove_tree};
use crate::os::durable;
use crate::os::resolved_dir::{canonicalize_or_original, open_configured_dir};
use crate::preserve::conflict_copy::SET_ASIDE_PREFIX;
use fsrepl_types::identity::{ConflictScope, Identity, LeaseHolder};
use fsrepl_types::report::Failure;
use rustix::fd::OwnedFd;
use rustix::fs::{AtFlags, fstatvfs, renameat, statat};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use uuid::Uuid;

const SCHEMA: u32 = 1;
/// The longest tick of the clock from which the kernel takes file times.
const CLOCK_TICK: Duration = Duration::from_millis(10);
/// The directory of the conflict copies, which a repair of the metadata preserves.
const CONFLICT_COPIES: &str = "conflicts";

/// The result of a search for edits.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Edits {
    #[default]
    None,
    /// At least this path was modified.
    Found { path: String },
    /// An operator must decide, for the given reason.
    Unknown { reason: String },
}

/// The state of one directory when it became writable.
#[derive(Debug, Serialize, Deserialize)]
struct DirectoryRecord {
    path: PathBuf,
    /// The ID of the file system.
    filesystem: u64,
    /// The content of the identity file.
    identity: String,
}

/// The boot in which the directories became writable.
#[derive(Debug, Serialize, Deserialize)]
struct BootRecord {
    id: String,
    /// The time of the boot in seconds since the epoch, which moves with each step of the clock.
    started: i64,
}

/// The state of a replica when its directories became writable. `docs/internals/formats.md`
/// describes the file.
#[derive(Debug, Serialize, Deserialize)]
pub struct EditRecord {
    schema: u32,
    /// The time in seconds and nanoseconds since the epoch.
    since: (i64, u32),
    /// `None` in a record of version 0.1.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    boot: Option<BootRecord>,
    directories: Vec<DirectoryRecord>,
}

fn build_record_path(state: &Path, name: &str) -> PathBuf {
    state.join("unguarded").join(format!("{name}.json"))
}

impl EditRecord {
    /// Durably records the state of replica `name`, unless it has a record or is not a replica yet.
    /// Call this before its directories become writable.
    pub fn create(state: &Path, name: &str, directories: &[DirectoryOptions]) -> io::Result<()> {
        let now = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default();
        let read = |DirectoryOptions { path, .. }: &DirectoryOptions| {
            let root = open_configured_dir(path).ok()?;
            Some(DirectoryRecord {
                identity: read_identity_text(&root)?,
                filesystem: fstatvfs(&root).ok()?.f_fsid,
                path: path.clone(),
            })
        };
        let record = EditRecord {
            schema: SCHEMA,
            since: (now.as_secs() as i64, now.subsec_nanos()),
            boot: Some(BootRecord {
                id: boot_id()?,
                started: Timestamp::from(BootTime::read()?.by_present_clock).sec,
            }),
            directories: directories.iter().filter_map(read).collect(),
        };
        if record.directories.is_empty() || EditRecord::load(state, name, directories)?.is_some() {
            return Ok(());
        }
        let path = build_record_path(state, name);
        fs::create_dir_all(path.parent().unwrap_or(state))?;
        durable::replace_file(&path, &serde_json::to_vec(&record)?)?;
        // An edit must get a later time than `since`.
        std::thread::sleep(CLOCK_TICK * 2);
        Ok(())
    }

    /// Returns the record of replica `name`, without the directories that are no longer part of it.
    /// A directory that has been moved is listed under its new path.
    pub fn load(
        state: &Path,
        name: &str,
        directories: &[DirectoryOptions],
    ) -> io::Result<Option<EditRecord>> {
        let path = build_record_path(state, name);
        let bytes = match fs::read(&path) {
            Err(err) if err.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read?,
        };
        let mut record = serde_json::from_slice::<EditRecord>(&bytes)
            .ok()
            .filter(|record| record.schema == SCHEMA)
            .ok_or_else(|| {
                io::Error::other(format!(
                    "{} is damaged; remove it if no files were edited",
                    path.display()
                ))
            })?;
        let registry = Registry::new(state);
        let recorded: Vec<_> = record
            .directories
            .iter()
            .map(|directory| directory.path.clone())
            .collect();
        let find_new_path = |identity: &str| {
            let id = identity::parse_directory_id(identity.as_bytes())?;
            let has_id = |path: &&PathBuf| {
                open_configured_dir(path)
                    .ok()
                    .and_then(|root| read_identity_text(&root))
                    .is_some_and(|text| identity::parse_directory_id(text.as_bytes()) == Some(id))
            };
            directories
                .iter()
                .map(|directory| &directory.path)
                .filter(|path| !recorded.contains(path))
                .find(has_id)
        };
        record.directories.retain_mut(|directory| {
            let path = &mut directory.path;
            if directories.iter().any(|directory| directory.path == *path) {
                let canonical = canonicalize_or_original(path);
                return !matches!(registry.lookup(&canonical), Ok(None));
            }
            find_new_path(&directory.identity)
                .map(|new| path.clone_from(new))
                .is_some()
        });
        Ok(Some(record).filter(|record| !record.directories.is_empty()))
    }

    /// Removes the record of replica `name`, if there is one.
    pub fn remove(state: &Path, name: &str) -> io::Result<()> {
        let path = build_record_path(state, name);
        match fs::remove_file(&path) {
            Err(err) if err.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => {
                removed.and_then(|()| File::open(path.parent().unwrap_or(state))?.sync_all())
            }
        }
    }

    fn since(&self) -> Timestamp {
        Timestamp {
            sec: self.since.0,
            nsec: self.since.1,
        }
    }

    /// Returns true if an edit may have a change time before `since`.
    fn has_clock_gone_back(&self) -> io::Result<bool> {
        let boot = BootTime::read()?;
        Ok(match &self.boot {
            // The comparison allows for the rounding to seconds.
            Some(recorded) if recorded.id == boot_id()? => {
                Timestamp::from(boot.by_present_clock).sec + 1 < recorded.started
            }
            Some(_) => boot.earliest() < self.since(),
            None => Timestamp::from(SystemTime::now()) < self.since(),
        })
    }

    /// Searches the directories for an edit, until `deadline`.
    pub fn find_edits(&self, deadline: Instant) -> Edits {
        let search = |directory: &DirectoryRecord| {
            self.search_directory(directory, deadline)
                .unwrap_or_else(|err| {
                    let path = directory.path.display();
                    let reason = match err.kind() {
                        io::ErrorKind::TimedOut => format!("{path} has too many files to check"),
                        _ => format!("{path} cannot be read: {err}"),
                    };
                    Edits::Unknown { reason }
                })
        };
        let mut results = self.directories.iter().map(search);
        results
            .find(|edits| *edits != Edits::None)
            .unwrap_or_default()
    }

    fn search_directory(
        &self,
        directory: &DirectoryRecord,
        deadline: Instant,
    ) -> io::Result<Edits> {
        let root = open_configured_dir(&directory.path)?;
        if read_identity_text(&root).is_none()
            && (is_empty(&root)? || fstatvfs(&root)?.f_fsid != directory.filesystem)
        {
            let reason = format!(
                "{} is empty or on another disk, which may mean that its disk is not mounted",
                directory.path.display()
            );
            return Ok(Edits::Unknown { reason });
        }
        let changed = find_change_since(&root, self.since(), Some(deadline))?
            .or_else(|| (!self.is_metadata_intact(directory, &root)).then(PathBuf::new));
        if changed.is_none() && self.has_clock_gone_back()? {
            let reason = "the clock was set back after `understudy unguard`, which can hide edits";
            return Ok(Edits::Unknown {
                reason: reason.into(),
            });
        }
        Ok(changed.map_or(Edits::None, |below| Edits::Found {
            path: directory.path.join(below).display().to_string(),
        }))
    }

    /// Describes an edit that the mount of a volume would hide, as a clause. A mount point that has
    /// been emptied has none.
    pub fn find_hidden_edit(
        &self,
        directories: &[DirectoryOptions],
        deadline: Instant,
    ) -> Option<String> {
        directories.iter().find_map(|directory| {
            let mount = directory.volume_mount_point()?;
            // A volume without a record has yet to be filled, possibly from its mount point.
            let is_recorded = self
                .directories
                .iter()
                .any(|known| known.path == directory.path);
            if !is_recorded || !has_user_files(mount) {
                return None;
            }
            let changed = open_configured_dir(mount)
                .and_then(|root| find_change_since(&root, self.since(), Some(deadline)));
            let cause = match changed {
                Ok(below) => format!("{} was edited", mount.join(below?).display()),
                Err(err) => format!("the search for edits failed: {err}"),
            };
            let (name, mount) = (&directory.name, mount.display());
            Some(format!(
                "volume {name} would hide the files in {mount}, and {cause}"
            ))
        })
    }

    /// Returns true if only understudy has written to the metadata, which it does to record consent
    /// and the write protection at boot.
    fn is_metadata_intact(&self, directory: &DirectoryRecord, root: &File) -> bool {
        let position = |text: &str| {
            let identity = identity::parse_identity(text.as_bytes())?;
            let session = (identity.node, identity.current, identity.session);
            Some((session, identity.checkpoint))
        };
        let check = || -> io::Result<bool> {
            let meta_dir = open_meta_dir(root)?;
            for name in list_names(&meta_dir)? {
                let is_exempt = name.to_bytes().starts_with(identity::FILE.as_bytes())
                    || is_created_at_boot(&name)
                    || name.to_bytes() == CONFLICT_COPIES.as_bytes();
                if !is_exempt
                    && ctime(&statat(&meta_dir, &*name, AtFlags::SYMLINK_NOFOLLOW)?) > self.since()
                {
                    return Ok(false);
                }
            }
            Ok(true)
        };

        // The daemon's write also moves the number of a light checkpoint into the identity file.
        let found = read_identity_text(root).and_then(|text| position(&text));
        let is_same_replica = match (found, position(&directory.identity)) {
            (Some((session, checkpoint)), Some((recorded_session, recorded_checkpoint))) => {
                session == recorded_session && checkpoint >= recorded_checkpoint
            }
            (found, recorded) => found == recorded,
        };
        is_same_replica && check().unwrap_or(false)
    }

    /// Returns the recorded identity if the one on disk has been replaced or removed.
    pub fn find_lost_identity(&self) -> Option<Identity> {
        let damaged = self.directories.iter().find(|directory| {
            !open_configured_dir(&directory.path)
                .is_ok_and(|root| self.is_metadata_intact(directory, &root))
        })?;
        identity::parse_identity(damaged.identity.as_bytes())
    }

    /// Makes the next engine treat the edits as out-of-band modifications, and recreates metadata
    /// that was edited too. Returns true if a scan cannot find the edits, so that all files must be
    /// compared.
    fn repair_metadata(&self, is_source: bool) -> io::Result<bool> {
        let has_clock_gone_back = self.has_clock_gone_back()?;
        let mut needs_full_resync = false;
        for directory in &self.directories {
            // An unreadable identity was not edited, and may hold a consent that the record lacks.
            if let Err(err) =
                open_configured_dir(&directory.path).and_then(identity::read_identity_file)
                && crate::os::sys::is_media_error(&err)
            {
                return Err(err);
            }
            // An empty mount point must not become a replica.
            let Some(root) = open_configured_dir(&directory.path).ok().filter(|root| {
                is_empty(root).is_ok_and(|is_empty| !is_empty)
                    || statat(root, META_DIR, AtFlags::SYMLINK_NOFOLLOW).is_ok()
            }) else {
                continue;
            };
            let is_intact = self.is_metadata_intact(directory, &root);
            let meta_dir = if is_intact {
                open_meta_dir(&root)?
            } else {
                reset_meta_dir(&root, &directory.path)?
            };
            if !is_intact || has_clock_gone_back {
                // Only the object table and a change time can show that a file is unmodified.
                let everything = period_from_unix_epoch_to_now(&meta_dir)?;
                if is_source {
                    Marker::Modified.create_for_periods(&meta_dir, &[everything])?;
                }
                needs_full_resync = true;
            }

            if !is_intact {
                durable::replace_file_at(
                    &meta_dir,
                    identity::FILE,
                    directory.identity.as_bytes(),
                    0o600,
                )?;
            } else if statat(&meta_dir, "stopped", AtFlags::SYMLINK_NOFOLLOW).is_err() {
                // After a crash, the engine would not scan for modifications.
                let span = Span {
                    after: self.since(),
                    ..period_from_unix_epoch_to_now(&meta_dir)?
                };
                Marker::Unscanned.create_for_periods(&meta_dir, &[span])?;
            }
            crate::io::flush_file_system(&root)?;
        }
        Ok(needs_full_resync)
    }
}

/// Returns a metadata directory for `root` that holds nothing but conflict copies.
///
/// The old one is set aside if another user could modify it, as after `chown -R`, because its
/// conflict copies may be forged. So is anything else that a user has given its name.
fn reset_meta_dir(root: &File, path: &Path) -> io::Result<OwnedFd> {
    let is_genuine = |dir: &OwnedFd| {
        [identity::FILE, CONFLICT_COPIES]
            .into_iter()
            .any(|name| statat(dir, name, AtFlags::SYMLINK_NOFOLLOW).is_ok())
    };
    if let Some(meta_dir) = open_meta_dir(root).ok().filter(is_genuine) {
        for name in list_names(&meta_dir)? {
            if !name.to_bytes().starts_with(CONFLICT_COPIES.as_bytes()) {
                remove_tree(&meta_dir, &name, &AtomicBool::new(false))?;
            }
        }
        return Ok(meta_dir);
    }
    let aside = format!("{SET_ASIDE_PREFIX}{}", Uuid::new_v4().simple());
    match renameat(root, META_DIR, root, &aside) {
        Err(Errno::NOENT) => return create_meta_dir(root),
        renamed => renamed?,
    }
    let meta_dir = create_meta_dir(root)?;
    renameat(root, &aside, &meta_dir, &aside)?;
    tracing::warn!(
        "moved the old {META_DIR} to {}, because another user could modify or replace it",
        path.join(META_DIR).join(aside).display()
    );
    Ok(meta_dir)
}

fn read_identity_text(root: &File) -> Option<String> {
    String::from_utf8(identity::read_identity_file(root).ok()?).ok()
}

fn is_empty(root: &File) -> io::Result<bool> {
    Ok(!contains_application_data(
        list_names(root)?.iter().map(|name| name.as_bytes()),
    ))
}

/// Ends the period of edits of the stopped replica `name`. This removes its write protection, and
/// can be repeated after a crash.
///
/// A replica that `is_source` begins a new generation, so that it wins the next election. The
/// caller must have checked that it lacks none of the peer's writes, and that the peer is stopped.
pub fn finish_edits(
    state: &Path,
    name: &str,
    directories: &[DirectoryOptions],
    is_source: bool,
) -> Result<(), Failure> {
    let fail = |err| {
        Failure::from_io(
            format!("cannot prepare the edited files of {name}"),
            &err,
            "",
        )
    };
    for directory in directories {
        super::mount::remove_stale_mounts(&directory.path)?;
        super::mount::views::ensure_no_writable_view(directory)?;
    }
    let record = EditRecord::load(state, name, directories).map_err(fail)?;
    let needs_full_resync = record
        .map_or(Ok(false), |record| record.repair_metadata(is_source))
        .map_err(fail)?;
    if is_source || needs_full_resync {
        OfflineReplica::open(name, directories, state)?.update_identity(|identity| {
            if is_source {
                identity.begin_generation(Uuid::new_v4(), &[], super::offline::current_boot_id());
            } else {
                identity.require_conflict_copy(ConflictScope::Everything);
            }
            if needs_full_resync {
                identity.require_full_resync();
            }
            // The peer has not consented to a new generation, so this node must not start alone.
            identity.lease_holder = LeaseHolder::Peer;
        })?;
    }
    EditRecord::remove(state, name).map_err(fail)
}
