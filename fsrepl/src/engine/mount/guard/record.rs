//! The record of the paths of a module that must be write-protected from the next boot.
//!
//! It is kept apart from the configuration, because the protection must outlast an invalid file and
//! the removal of the module. `docs/internals/formats.md` describes the file.

use crate::engine::options::DirectoryOptions;
use crate::os::durable;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

const SCHEMA: u32 = 1;
/// The directory of the records, relative to the state directory.
const DIRECTORY: &str = "guarded";
const SUFFIX: &str = ".json";
const MAX_BYTES: u64 = 1 << 20;

/// A replicated directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuardedDirectory {
    pub path: PathBuf,
    /// The mount point of the volume whose image is in the directory.
    pub mount_point: Option<PathBuf>,
}

impl From<&DirectoryOptions> for GuardedDirectory {
    fn from(directory: &DirectoryOptions) -> GuardedDirectory {
        GuardedDirectory {
            path: directory.path.clone(),
            mount_point: directory.volume_mount_point().map(Path::to_owned),
        }
    }
}

/// The paths of one module on this node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuardRecord {
    schema: u32,
    /// False after `understudy unguard`.
    pub is_on: bool,
    pub directories: Vec<GuardedDirectory>,
}

impl GuardRecord {
    pub fn new(directories: &[DirectoryOptions], is_on: bool) -> GuardRecord {
        GuardRecord {
            schema: SCHEMA,
            is_on,
            directories: directories.iter().map(GuardedDirectory::from).collect(),
        }
    }

    /// Returns the names of the modules that have a record in the state directory `state`.
    pub fn list_modules(state: &Path) -> io::Result<Vec<String>> {
        let entries = match fs::read_dir(state.join(DIRECTORY)) {
            Err(err) if err.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };

        let mut modules = Vec::new();
        for entry in entries {
            let name = entry?.file_name();
            let module = name.to_str().and_then(|name| name.strip_suffix(SUFFIX));
            modules.extend(module.map(str::to_owned));
        }
        Ok(modules)
    }

    /// Returns the record of `module`, or `None` if it has none.
    pub fn load(state: &Path, module: &str) -> io::Result<Option<GuardRecord>> {
        let name = format!("{module}{SUFFIX}");
        let read = File::open(state.join(DIRECTORY))
            .and_then(|dir| durable::read_json_at::<GuardRecord>(dir, &name, MAX_BYTES));
        match read {
            Ok(record) if record.schema == SCHEMA => Ok(Some(record)),
            Ok(record) => Err(io::Error::other(format!(
                "its format version is {}, not {SCHEMA}",
                record.schema
            ))),
            Err(err) if err.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(err) => Err(err),
        }
    }

    /// Durably stores the record, unless it is stored already.
    pub fn store(&self, state: &Path, module: &str) -> io::Result<()> {
        if matches!(GuardRecord::load(state, module), Ok(Some(stored)) if stored == *self) {
            return Ok(());
        }

        fs::create_dir_all(state.join(DIRECTORY))?;
        durable::replace_file(&build_path(state, module), &serde_json::to_vec(self)?)?;
        // The directory may be new.
        File::open(state)?.sync_all()
    }

    /// Durably removes the record of `module`, if there is one.
    pub fn remove(state: &Path, module: &str) -> io::Result<()> {
        match fs::remove_file(build_path(state, module)) {
            Ok(()) => File::open(state.join(DIRECTORY))?.sync_all(),
            Err(err) if err.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(err) => Err(err),
        }
    }
}

fn build_path(state: &Path, module: &str) -> PathBuf {
    state.join(DIRECTORY).join(format!("{module}{SUFFIX}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_format_stays_readable() {
        let state = tempfile::tempdir().unwrap();
        let text = r#"{"schema":1,"is_on":true,"directories":[{"path":"/a","mount_point":"/b"}]}"#;
        fs::create_dir(state.path().join("guarded")).unwrap();
        fs::write(state.path().join("guarded/db.json"), text).unwrap();

        assert_eq!(GuardRecord::list_modules(state.path()).unwrap(), ["db"]);
        let record = GuardRecord::load(state.path(), "db").unwrap().unwrap();
        assert_eq!(serde_json::to_string(&record).unwrap(), text);

        GuardRecord::remove(state.path(), "db").unwrap();
        assert_eq!(GuardRecord::load(state.path(), "db").unwrap(), None);
    }
}
