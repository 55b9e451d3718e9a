//! The registry of this node's replicas. It is stored outside the data, so that a directory whose
//! disk is not mounted is recognised as missing instead of being mistaken for an empty one.

use crate::engine::options::DirectoryOptions;
use crate::limits::IDENTITY_FILE;
use crate::os::resolved_dir::canonicalize_or_original;
use fsrepl_types::identity::Identity;
use fsrepl_types::report::{Failure, FailureKind};
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;
use uuid::Uuid;

const SCHEMA: u64 = 1;

/// The record of one replica on this node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaRecord {
    /// The version of the file format.
    pub schema: u64,
    /// The replica's name.
    pub name: String,
    /// The replica's directory, for display. Invalid UTF-8 is replaced.
    pub dir: String,
    /// The replicated set to which it belongs.
    pub set: Uuid,
    /// True if a volume has taken the directory's place, so that its files may be outdated.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub retired: bool,
}

/// The records in a state directory.
#[derive(Clone, Debug)]
pub struct Registry {
    records: PathBuf,
}

impl Registry {
    /// Returns the registry in the state directory `state`. Nothing is created until a replica is
    /// registered.
    pub fn new(state: &Path) -> Registry {
        Registry {
            records: state.join("replicas"),
        }
    }

    /// Returns the path of the record of `dir`, which must be canonical.
    pub fn record_file_path(&self, dir: &Path) -> PathBuf {
        let digest = blake3::hash(dir.as_os_str().as_bytes()).to_hex();
        self.records
            .join(format!("{}.json", &digest.as_str()[..32]))
    }

    /// Records durably that `dir` is a replica of `set`.
    pub fn register(&self, name: &str, dir: &Path, set: Uuid) -> Result<(), Failure> {
        let record = ReplicaRecord {
            schema: SCHEMA,
            name: name.to_owned(),
            dir: dir.to_string_lossy().into_owned(),
            set,
            retired: false,
        };
        self.store(dir, &record)
    }

    /// Returns the canonical paths of the directories of the replica `name` that the volumes among
    /// `directories` have yet to replace. `is_selected` receives the index of each volume. A source
    /// that is itself one of `directories` is not replaced.
    pub fn list_unretired_sources(
        &self,
        name: &str,
        directories: &[DirectoryOptions],
        is_selected: impl Fn(usize) -> bool,
    ) -> Result<Vec<PathBuf>, Failure> {
        let sources = directories
            .iter()
            .enumerate()
            .filter(|(index, _)| is_selected(*index))
            .filter_map(|(_, directory)| directory.volume.as_ref()?.copy_from.as_deref());
        let mut paths = Vec::new();
        for path in sources.map(canonicalize_or_original) {
            let is_kept = |kept: &DirectoryOptions| canonicalize_or_original(&kept.path) == path;
            if self
                .lookup(&path)?
                .is_some_and(|record| record.name == name && !record.retired)
                && !directories.iter().any(is_kept)
                && !paths.contains(&path)
            {
                paths.push(path);
            }
        }
        Ok(paths)
    }

    /// Durably retires the directories of the replica `name` that the volumes among `directories`
    /// replace.
    pub fn retire_volume_sources(
        &self,
        name: &str,
        directories: &[DirectoryOptions],
    ) -> Result<(), Failure> {
        for dir in self.list_unretired_sources(name, directories, |_| true)? {
            if let Some(mut record) = self.lookup(&dir)? {
                record.retired = true;
                self.store(&dir, &record)?;
            }
        }
        Ok(())
    }

    /// Refuses `dir`, which must be canonical, if it is retired.
    pub fn ensure_not_retired(&self, dir: &Path) -> Result<(), Failure> {
        if !self.lookup(dir)?.is_some_and(|record| record.retired) {
            return Ok(());
        }
        Err(Failure::new(
            FailureKind::Refused,
            format!("cannot use {}", dir.display()),
            "it was moved into a volume, and lacks everything that was written since",
            format!(
                "configure that volume again; to return to the old files instead, stop the \
                 module and remove {} on both nodes",
                self.record_file_path(dir).display()
            ),
        ))
    }

    fn store(&self, dir: &Path, record: &ReplicaRecord) -> Result<(), Failure> {
        if matches!(self.lookup(dir), Ok(Some(known)) if known == *record) {
            return Ok(());
        }
        let bytes = serde_json::to_vec(record).expect("plain data should serialize to JSON");
        self.write_record_atomically(&self.record_file_path(dir), &bytes)
            .map_err(|error| self.build_io_failure("write", &error))
    }

    /// Returns the record of `dir`, or `None` if it is not registered.
    pub fn lookup(&self, dir: &Path) -> Result<Option<ReplicaRecord>, Failure> {
        self.read_record(&self.record_file_path(dir))
    }

    /// Returns the time at which `dir` was registered or retired, or `None` if it has no record.
    pub fn read_change_time(&self, dir: &Path) -> io::Result<Option<SystemTime>> {
        match fs::metadata(self.record_file_path(dir)) {
            Err(err) if err.kind() == io::ErrorKind::NotFound => Ok(None),
            metadata => metadata?.modified().map(Some),
        }
    }

    fn read_record(&self, path: &Path) -> Result<Option<ReplicaRecord>, Failure> {
        let bytes = match read_record_file(path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(self.build_io_failure("read", &error)),
        };
        match serde_json::from_slice::<ReplicaRecord>(&bytes) {
            Ok(record) if record.schema == SCHEMA => Ok(Some(record)),
            Ok(record) => Err(build_unreadable_record_failure(
                path,
                &format!("its format version is {}, not {SCHEMA}", record.schema),
            )),
            Err(error) => Err(build_unreadable_record_failure(path, &error.to_string())),
        }
    }

    /// Returns all records, sorted by directory.
    ///
    /// # Errors
    /// Fails if the registry or a record cannot be read. A missing registry counts as empty.
    pub fn list(&self) -> Result<Vec<ReplicaRecord>, Failure> {
        let files = match fs::read_dir(&self.records).and_then(io::Result::<Vec<_>>::from_iter) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            files => files.map_err(|error| self.build_io_failure("read", &error))?,
        };
        let paths = files
            .iter()
            .map(|file| file.path())
            .filter(|path| path.extension().is_some_and(|end| end == "json"));
        let mut all: Vec<ReplicaRecord> = paths
            .filter_map(|path| self.read_record(&path).transpose())
            .collect::<Result<_, _>>()?;
        all.sort_by(|first, other| first.dir.cmp(&other.dir));
        Ok(all)
    }

    /// Removes the record of `dir`, if there is one.
    pub fn unregister(&self, dir: &Path) -> Result<(), Failure> {
        let removed = fs::remove_file(self.record_file_path(dir))
            .and_then(|()| File::open(&self.records)?.sync_all());
        match removed {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(self.build_io_failure("remove", &error))
            }
            _ => Ok(()),
        }
    }

    /// Refuses `dir` if it is registered but has no identity file, as when its disk is not mounted,
    /// or that of another replica. `found` is the content of that file, if it exists.
    pub fn ensure_registered_replica_has_metadata(
        &self,
        dir: &Path,
        found: Option<&Identity>,
    ) -> Result<(), Failure> {
        let Some(record) = self.lookup(dir)? else {
            return Ok(());
        };
        if let Some(found) = found {
            // The name alone differs after a rename, and the set alone after a secondary has
            // adopted its primary's.
            if found.name == record.name || found.set == record.set {
                return Ok(());
            }
            return Err(Failure::new(
                FailureKind::Refused,
                format!("cannot use {}", dir.display()),
                format!(
                    "it is registered as replica `{}`, but holds the data of `{}`",
                    record.name, found.name
                ),
                format!(
                    "mount the right disk; if the data was moved here on purpose, remove {}",
                    self.record_file_path(dir).display()
                ),
            ));
        }
        Err(Failure::new(
            FailureKind::Refused,
            format!("cannot use {}", dir.display()),
            format!(
                "it is registered as replica `{}`, but its metadata in .understudy is missing",
                record.name
            ),
            format!(
                "mount the disk that contains it, or move it back; if the replica was deleted on \
                 purpose, remove {}",
                self.record_file_path(dir).display()
            ),
        ))
    }

    fn write_record_atomically(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        fs::create_dir_all(&self.records)?;
        crate::os::durable::replace_file_with_mode(path, bytes, 0o644)
    }

    fn build_io_failure(&self, verb: &str, error: &io::Error) -> Failure {
        let operation = format!(
            "cannot {verb} the registration of a replicated directory in {}",
            self.records.display()
        );
        Failure::from_io(
            operation,
            error,
            "check the permissions of that path, or specify another state directory with --state",
        )
    }
}

fn read_record_file(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?
        .take(IDENTITY_FILE)
        .read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn build_unreadable_record_failure(path: &Path, reason: &str) -> Failure {
    Failure::new(
        FailureKind::Failed,
        format!("cannot use the replica record {}", path.display()),
        reason,
        "this record only detects an unmounted or wrong disk: check that the right disk is \
         mounted on the replicated directory, then remove the record",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replicas_can_be_registered_and_unregistered() {
        let temp = tempfile::tempdir().unwrap();
        let registry = Registry::new(&temp.path().join("state"));
        let (dir, set) = (Path::new("/some/dir"), Uuid::new_v4());
        assert_eq!(registry.lookup(dir).unwrap(), None);
        registry.unregister(dir).unwrap();
        registry.register("n", dir, set).unwrap();
        registry.register("n", dir, set).unwrap();
        assert_eq!(registry.lookup(dir).unwrap().unwrap().set, set);
        assert_eq!(registry.lookup(Path::new("/some")).unwrap(), None);
        registry.unregister(dir).unwrap();
        assert_eq!(registry.lookup(dir).unwrap(), None);
    }

    #[test]
    fn registered_replica_without_metadata_is_refused_with_hint() {
        let temp = tempfile::tempdir().unwrap();
        let registry = Registry::new(temp.path());
        let (dir, set) = (Path::new("/some/dir"), Uuid::new_v4());
        registry
            .ensure_registered_replica_has_metadata(dir, None)
            .unwrap();
        registry.register("n", dir, set).unwrap();
        let found = Identity {
            set,
            ..Identity::for_new_replica_set("n")
        };
        registry
            .ensure_registered_replica_has_metadata(dir, Some(&found))
            .unwrap();
        let failure = registry
            .ensure_registered_replica_has_metadata(dir, None)
            .unwrap_err();
        assert_eq!(failure.kind, FailureKind::Refused);
        assert!(
            failure
                .hint
                .contains(registry.record_file_path(dir).to_str().unwrap()),
            "{failure}"
        );
        fs::remove_file(registry.record_file_path(dir)).unwrap();
        registry
            .ensure_registered_replica_has_metadata(dir, None)
            .unwrap();
    }

    /// Regression test: a module started on the disks of another module.
    #[test]
    fn data_of_another_replica_is_refused() {
        let temp = tempfile::tempdir().unwrap();
        let registry = Registry::new(temp.path());
        let (dir, set) = (Path::new("/some/dir"), Uuid::new_v4());
        registry.register("app", dir, set).unwrap();
        let check =
            |found: &Identity| registry.ensure_registered_replica_has_metadata(dir, Some(found));
        let other = Identity::for_new_replica_set("other");
        let failure = check(&other).unwrap_err();
        assert_eq!(failure.kind, FailureKind::Refused);
        assert!(failure.reason.contains("`other`"), "{failure}");

        let adopted = Identity::for_new_replica_set("app");
        let renamed = Identity {
            set,
            ..other.clone()
        };
        for found in [adopted, renamed] {
            check(&found).unwrap();
        }
        registry.unregister(dir).unwrap();
        check(&other).unwrap();
    }

    #[test]
    fn damaged_record_is_an_error() {
        let temp = tempfile::tempdir().unwrap();
        let registry = Registry::new(temp.path());
        let dir = Path::new("/some/dir");
        registry.register("n", dir, Uuid::new_v4()).unwrap();
        fs::write(registry.record_file_path(dir), "{").unwrap();
        assert!(
            registry
                .ensure_registered_replica_has_metadata(dir, None)
                .is_err()
        );
    }
}
