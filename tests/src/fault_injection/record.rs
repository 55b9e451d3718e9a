//! Records, the requests that write them, and a reader that finds them in a directory tree.
//!
//! Each round writes into `round-N` of every replicated directory. A record's content follows from
//! its ID, so a reader can recognise it without any other information.

use crate::rng::Rng;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// Size of a record in bytes. It divides the page size, so neither a full disk nor a power cut can
/// leave part of a record.
pub const RECORD_SIZE: usize = 512;
/// Number of append-only logs in each round's directory.
pub const LOGS: usize = 2;

/// How a record is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Storage {
    /// Appended to the log with this number.
    Log(usize),
    /// Written to a temporary file, which is then renamed.
    File,
}

/// One record and its location.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Record {
    /// Unique within a run, and never 0.
    pub id: u64,
    pub round: u64,
    /// Index of the replicated directory.
    pub directory: usize,
    pub storage: Storage,
    /// The server flushes the record before it responds.
    pub flush: bool,
}

/// A request to the server, sent as one line of JSON.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum Request {
    Write(Record),
    /// Creates the directories and logs of `round`, and removes the rounds before `keep_from`.
    Prepare {
        round: u64,
        keep_from: u64,
    },
}

/// Identifies one run of the server process. A node that changes its role restarts the server, so
/// an instance belongs to one uninterrupted term as primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Instance {
    pub node: char,
    pub nonce: u32,
    /// The result of [`read_backup_number`] at the start.
    pub backup: Option<u64>,
}

/// The server's response, sent as one line of JSON.
pub type Response = Result<Instance, String>;

/// The name of the file in each directory that holds the number of the backup from which it
/// was restored.
pub const BACKUP_NUMBER_FILE: &str = "backup-number";

/// Returns the number of the backup from which all `roots` were restored,
/// or `None` if they disagree.
pub fn read_backup_number(roots: &[PathBuf]) -> Option<u64> {
    let read = |root: &PathBuf| {
        fs::read_to_string(root.join(BACKUP_NUMBER_FILE))
            .ok()?
            .parse()
            .ok()
    };
    let first = read(roots.first()?);
    first.filter(|_| roots.iter().all(|root| read(root) == first))
}

/// Returns the directory of `round` in the replicated directory `root`.
pub fn directory_for_fault_round(root: &Path, round: u64) -> PathBuf {
    root.join(format!("round-{round}"))
}

/// Returns the content of the record `id`.
pub fn generate_record_content(id: u64) -> Vec<u8> {
    let mut rng = Rng::new(id);
    std::iter::once(id)
        .chain(std::iter::repeat_with(|| rng.next_u64()))
        .take(RECORD_SIZE / 8)
        .flat_map(u64::to_le_bytes)
        .collect()
}

/// The records that were found in one or more trees.
#[derive(Clone, Debug, Default)]
pub struct Contents {
    pub ids: BTreeSet<u64>,
    /// Locations of corrupt data, which is neither a record nor zeros. Zeros are allowed because a
    /// power cut may leave them.
    pub corrupt: Vec<String>,
}

impl Contents {
    /// Reads all logs and record files below `roots`.
    pub fn read(roots: &[PathBuf]) -> Contents {
        let mut contents = Contents::default();
        let rounds = roots
            .iter()
            .flat_map(|root| list_entries_with_prefix(root, "round-"));
        for path in rounds.flat_map(|round| {
            [
                list_entries_with_prefix(&round, "log-"),
                list_entries_with_prefix(&round, "file-"),
            ]
            .concat()
        }) {
            let bytes =
                fs::read(&path).unwrap_or_else(|err| panic!("read {}: {err}", path.display()));
            contents.add_records_from_file(&path, &bytes);
        }
        contents
    }

    /// Adds the records in `bytes`, the content of the file `path`.
    pub fn add_records_from_file(&mut self, path: &Path, bytes: &[u8]) {
        for (index, chunk) in bytes.chunks(RECORD_SIZE).enumerate() {
            let id = chunk.first_chunk().map_or(0, |id| u64::from_le_bytes(*id));
            if chunk == generate_record_content(id) {
                self.ids.insert(id);
            } else if chunk.iter().any(|&byte| byte != 0) {
                let offset = index * RECORD_SIZE;
                self.corrupt.push(format!("{} at {offset}", path.display()));
            }
        }
    }
}

/// Returns the entries of `directory` whose names start with `prefix`; none if it is unreadable.
pub fn list_entries_with_prefix(directory: &Path, prefix: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries
        .filter(|entry| entry.file_name().to_string_lossy().starts_with(prefix))
        .map(|entry| entry.path())
        .collect()
}
