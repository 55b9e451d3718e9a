//! Notices that a copy has taken the place of a directory while a secondary was using it.
//!
//! The engine keeps writing to the directory that it has opened. The copy has valid metadata too,
//! but lacks those writes, so the daemon must neither read it as the replica nor promote it.

use fsrepl::engine::build_hidden_replica_failure;
use fsrepl::engine::options::DirectoryOptions;
use fsrepl::identity::META_DIR;
use fsrepl::os::durable::replace_file;
use fsrepl::os::resolved_dir::MountedInode;
use fsrepl_types::report::Failure;
use rustix::fs::CWD;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::{fs, io};

const SCHEMA: u32 = 1;

/// The content of `MODULE.replica.json` in the run directory.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Record {
    schema: u32,
    /// Device numbers are valid only within one boot.
    boot: String,
    /// Each replicated directory, with the inode of its metadata directory.
    inodes: Vec<(PathBuf, MountedInode)>,
}

/// The directories of the last secondary. A file keeps them across restarts of the daemon.
#[derive(Clone, Debug)]
pub(super) struct UsedDirectories {
    file: PathBuf,
    boot: String,
    record: Option<Record>,
}

impl UsedDirectories {
    pub fn new(run: &Path, module: &str, boot: &str) -> UsedDirectories {
        UsedDirectories {
            file: run.join(format!("{module}.replica.json")),
            boot: boot.to_owned(),
            record: None,
        }
    }

    pub fn is_known(&self) -> bool {
        self.record.is_some()
    }

    /// Records that a secondary uses `directories`, unless an earlier daemon has done so.
    pub fn remember(mut self, directories: &[DirectoryOptions]) -> Result<Self, Failure> {
        self.load()?;
        if self.is_known() {
            return Ok(self);
        }

        let mut inodes = Vec::new();
        for DirectoryOptions { path, .. } in directories {
            let inode = MountedInode::look_up(CWD, path.join(META_DIR)).map_err(|err| {
                Failure::from_io(
                    format!("cannot examine {}", path.display()),
                    &err.into(),
                    "",
                )
            })?;
            inodes.push((path.clone(), inode));
        }
        let record = Record {
            schema: SCHEMA,
            boot: self.boot.clone(),
            inodes,
        };

        // The takeover probe reports a run directory that cannot be written.
        let stored = serde_json::to_vec(&record)
            .map_err(io::Error::from)
            .and_then(|text| replace_file(&self.file, &text));
        if let Err(err) = stored {
            let path = self.file.display();
            tracing::warn!(%path, %err, "failed to record the directories of the secondary");
        }
        self.record = Some(record);
        Ok(self)
    }

    /// Fails if one of the `directories` of `module` now leads to another replica.
    pub fn ensure_visible(
        mut self,
        module: &str,
        directories: &[DirectoryOptions],
    ) -> Result<(), Failure> {
        self.load()?;
        for (path, used) in self.record.iter().flat_map(|record| &record.inodes) {
            let is_configured = directories.iter().any(|directory| directory.path == *path);
            // Reading the replica reports a metadata directory that is missing or unreadable.
            let visible = MountedInode::look_up(CWD, path.join(META_DIR));
            if is_configured && visible.is_ok_and(|visible| !visible.is_same_inode(used)) {
                return Err(build_hidden_replica_failure(module, path));
            }
        }
        Ok(())
    }

    /// Accepts whatever is at the paths from now on.
    pub fn forget(&mut self) {
        self.record = None;
        if let Err(err) = fs::remove_file(&self.file)
            && err.kind() != io::ErrorKind::NotFound
        {
            let path = self.file.display();
            tracing::warn!(%path, %err, "failed to remove the record of the last secondary");
        }
    }

    fn load(&mut self) -> Result<(), Failure> {
        if self.is_known() {
            return Ok(());
        }

        let parse = |text: Vec<u8>| match serde_json::from_slice::<Record>(&text)? {
            record if record.schema == SCHEMA => Ok(record),
            _ => Err(io::Error::other("it was written by a newer version")),
        };
        match fs::read(&self.file).and_then(parse) {
            Ok(record) if record.boot == self.boot => self.record = Some(record),
            Ok(_) => {}
            Err(err) if err.kind() == io::ErrorKind::NotFound => {}
            Err(err) => {
                let operation = format!("cannot read {}", self.file.display());
                let hint = "remove the file, unless a copy is mounted over the module's data";
                return Err(Failure::from_io(operation, &err, hint));
            }
        }
        Ok(())
    }
}
