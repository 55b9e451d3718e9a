//! The record of a module's restores. `docs/internals/formats.md` describes the file.
//!
//! Every directory has a copy, because any of them can be removed from the module, and new ones can
//! be added in any position. The copy with the highest revision is the journal.

use super::RESTORE_DIR;
use fsrepl::os::durable;
use fsrepl::os::resolved_dir::open_configured_dir;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::path::{Component, Path, PathBuf};
use std::time::UNIX_EPOCH;

const FILE: &str = "journal.json";
const SCHEMA: u32 = 1;
const MAX_BYTES: u64 = 16 << 20;

/// A file or directory that a restore replaces.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    /// The replicated directory, or the mount point of a volume.
    pub root: PathBuf,
    /// The path below `root`. It is empty for the whole directory.
    pub path: PathBuf,
}

impl Target {
    /// Returns the target for the absolute `path`, or `None` if that is in none of `roots`,
    /// contains `..`, or has a reserved name.
    pub fn find(roots: &[PathBuf], path: &Path) -> Option<Target> {
        let (root, below) = roots
            .iter()
            .find_map(|root| Some((root, path.strip_prefix(root).ok()?)))?;
        let target = Target {
            root: root.clone(),
            path: below.components().collect(),
        };
        target.is_valid().then_some(target)
    }

    fn is_valid(&self) -> bool {
        self.path
            .components()
            .all(|part| matches!(part, Component::Normal(_)))
            && !super::RESERVED_NAMES
                .iter()
                .any(|name| self.path.starts_with(name))
    }

    pub fn is_whole_directory(&self) -> bool {
        self.path.as_os_str().is_empty()
    }

    /// Returns the path at which the application finds the target.
    pub fn full_path(&self) -> PathBuf {
        self.root
            .components()
            .chain(self.path.components())
            .collect()
    }
}

/// The progress of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    Copying,
    Preserving,
    Installing,
}

/// A restore, or the undo of one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operation {
    pub is_undo: bool,
    /// The directory with the backup.
    pub source: PathBuf,
    /// When the restore began (RFC 3339).
    pub time: String,
    pub targets: Vec<Target>,
    /// The slot with the files to install.
    pub incoming: u32,
    /// The slot that receives the replaced files.
    pub outgoing: u32,
    pub phase: Phase,
    /// The exclude patterns of each directory. The matching files are not preserved, so a reversal
    /// must leave them in place even if a pattern has since been removed.
    #[serde(default)]
    pub exclude: BTreeMap<PathBuf, BTreeSet<String>>,
}

impl Operation {
    /// Returns the paths at which the replaced targets are preserved.
    pub fn list_preserved_paths(&self) -> Vec<PathBuf> {
        let locate = |(index, target): (usize, &Target)| {
            target
                .root
                .join(format!("{RESTORE_DIR}/{}/{index}", self.outgoing))
        };
        self.targets.iter().enumerate().map(locate).collect()
    }
}

/// The state of a module's work areas.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Journal {
    schema: u32,
    /// Increases with every change.
    #[serde(default)]
    revision: u64,
    pub(super) last_slot: u32,
    /// The operation that has not been completed.
    pub pending: Option<Operation>,
    /// The restores that can be undone, oldest first.
    pub restores: Vec<Operation>,
    /// The undos since the last restore, oldest first. Each can be reversed.
    pub undos: Vec<Operation>,
}

impl Journal {
    /// Returns the operation that an undo reverses or, if `is_redo`, the undo that a redo reverses.
    pub fn find_reversible(&self, is_redo: bool) -> Option<&Operation> {
        if is_redo {
            self.undos.last()
        } else {
            self.restores.last()
        }
    }

    /// Returns the operation that was completed last, unless its files have been discarded.
    pub fn find_last_completed(&self) -> Option<&Operation> {
        // Every operation receives a new outgoing slot, and slot numbers only increase.
        self.restores
            .iter()
            .chain(&self.undos)
            .max_by_key(|operation| operation.outgoing)
    }

    /// Returns true if the pending `operation` installs preserved files, and not those of a backup.
    pub(super) fn is_reversal(&self, operation: &Operation) -> bool {
        self.restores
            .iter()
            .chain(&self.undos)
            .any(|recorded| recorded.outgoing == operation.incoming)
    }

    /// Records that the pending `operation` is complete.
    pub(super) fn record_completion(&mut self, operation: Operation) {
        self.pending = None;
        if operation.is_undo {
            self.restores.pop();
            self.undos.push(operation);
        } else {
            if self
                .undos
                .pop()
                .is_some_and(|undo| undo.outgoing != operation.incoming)
            {
                self.undos.clear();
            }
            self.restores.push(operation);
        }
    }

    /// Returns the most recent of the directories' `copies`.
    pub fn select_latest(copies: impl IntoIterator<Item = Journal>) -> Option<Journal> {
        // A file without a revision is more recent than a missing one.
        copies
            .into_iter()
            .max_by_key(|copy| (copy.revision, copy.last_slot))
    }

    /// Makes this copy supersede the stored ones. The clock only orders it after the copy of a
    /// discarded journal, which a removed directory may bring back.
    pub(super) fn advance_revision(&mut self) {
        let now = UNIX_EPOCH
            .elapsed()
            .map_or(0, |time| time.as_micros() as u64);
        self.revision = self.revision.saturating_add(1).max(now);
    }

    /// Reads the copy in the directory `root`, without locking it.
    pub fn peek(root: &Path) -> io::Result<Journal> {
        Journal::read_from(&super::files::open_work_area(&open_configured_dir(root)?)?)
    }

    pub(super) fn read_from(work_area: &File) -> io::Result<Journal> {
        let is_valid = |journal: &Journal| {
            let operations = journal
                .restores
                .iter()
                .chain(&journal.undos)
                .chain(&journal.pending);
            journal.schema == SCHEMA
                && operations
                    .flat_map(|operation| &operation.targets)
                    .all(Target::is_valid)
        };
        let cause = match durable::read_json_at(work_area, FILE, MAX_BYTES) {
            Ok(journal) if is_valid(&journal) => return Ok(journal),
            Ok(_) => "it is damaged, or has an unknown version".to_owned(),
            Err(err) if err.kind() == io::ErrorKind::NotFound => {
                return Ok(Journal {
                    schema: SCHEMA,
                    revision: 0,
                    last_slot: 0,
                    pending: None,
                    restores: Vec::new(),
                    undos: Vec::new(),
                });
            }
            Err(err) => err.to_string(),
        };
        Err(io::Error::other(format!(
            "failed to read {RESTORE_DIR}/{FILE}: {cause}"
        )))
    }

    pub(super) fn remove_from(work_area: &File) -> io::Result<()> {
        super::files::remove_if_present(&fsrepl::os::sys::fd_path(work_area).join(FILE))
    }

    pub(super) fn write_to(&self, work_area: &File) -> io::Result<()> {
        durable::replace_file_at(work_area, FILE, &serde_json::to_vec_pretty(self)?, 0o600)
    }
}
