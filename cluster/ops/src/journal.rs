//! The journal of an operation: one JSON line for each event, in the run directory.
//!
//! The worker appends to it, and commands follow it without the daemon, which may be restarting.
//! It is also the worker's standard output and error, so other lines are ignored.

use fsrepl_types::report::Failure;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use uuid::Uuid;

/// An entry of a journal.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum Event {
    /// A worker has started. A further one follows if it dies.
    Started { pid: u32 },
    /// A step begins. `step` describes it for programs, or is null.
    Step { text: String, step: Value },
    /// The current step has advanced. The unit depends on the operation.
    Progress { done: u64, total: u64 },
    /// Something needs attention, although the operation may succeed.
    Warning { text: String },
    /// A step has failed, and the rollback begins.
    RollingBack { cause: Failure },
    /// A fact that a later worker cannot observe.
    Note { name: String, value: Value },
    /// The operation has ended, and has released the locks that it could reach.
    Finished { result: Result<Value, Failure> },
}

impl Event {
    /// Returns the result of the operation, if this is its last event.
    pub fn into_result(self) -> Option<Result<Value, Failure>> {
        match self {
            Event::Finished { result } => Some(result),
            _ => None,
        }
    }
}

/// Some events of a journal, for a follower on another node.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Page {
    pub events: Vec<Event>,
    pub has_worker: bool,
}

/// The maximum number of events in a [`Page`].
const PAGE_EVENTS: usize = 256;

/// Returns the directory with the intents and journals of the operations that this
/// node coordinates.
pub fn locate_directory(run: &Path) -> PathBuf {
    run.join("node/operations")
}

/// The journal of one operation.
#[derive(Clone, Debug)]
pub struct Journal {
    path: PathBuf,
}

impl Journal {
    pub fn locate(run: &Path, id: Uuid) -> Journal {
        let path = locate_directory(run).join(format!("{id}.journal"));
        Journal { path }
    }

    fn open_for_appending(&self) -> io::Result<File> {
        File::options()
            .create(true)
            .append(true)
            .mode(0o600)
            .open(&self.path)
    }

    pub fn append(&self, event: &Event) -> io::Result<()> {
        // The first line feed ends any incomplete line of a worker that was killed.
        self.open_for_appending()?
            .write_all(format!("\n{}\n", json!(event)).as_bytes())
    }

    /// Returns the output for a new worker, or `None` if one is running. The file is locked until
    /// its last descriptor is closed, so the lock ends exactly when the worker does.
    pub fn claim(&self) -> io::Result<Option<File>> {
        let file = self.open_for_appending()?;
        match file.try_lock() {
            Ok(()) => Ok(Some(file)),
            Err(std::fs::TryLockError::WouldBlock) => Ok(None),
            Err(std::fs::TryLockError::Error(err)) => Err(err),
        }
    }

    /// Returns true if a worker is running.
    pub fn has_worker(&self) -> bool {
        File::open(&self.path).is_ok_and(|file| file.try_lock_shared().is_err())
    }

    /// Returns the events after the first `skip`.
    pub fn read_page(&self, skip: usize) -> io::Result<Page> {
        // A worker writes its result before it exits, so this is checked first.
        let has_worker = self.has_worker();
        let events = self.follow()?.skip(skip).take(PAGE_EVENTS).collect();
        Ok(Page { events, has_worker })
    }

    /// Returns a reader that begins with the first event.
    pub fn follow(&self) -> io::Result<Follower> {
        Ok(Follower {
            reader: BufReader::new(File::open(&self.path)?),
            line: Vec::new(),
        })
    }
}

/// Iterates over the events so far. After `None`, it yields the events that are appended later.
pub struct Follower {
    reader: BufReader<File>,
    /// The part of the last line that has been written.
    line: Vec<u8>,
}

impl Iterator for Follower {
    type Item = Event;

    fn next(&mut self) -> Option<Event> {
        loop {
            self.reader.read_until(b'\n', &mut self.line).ok()?;
            self.line.pop_if(|last| *last == b'\n')?;
            if let Ok(event) = serde_json::from_slice(&std::mem::take(&mut self.line)) {
                return Some(event);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn follower_waits_for_a_complete_line_and_skips_other_output() {
        let run = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(locate_directory(run.path())).unwrap();
        let journal = Journal::locate(run.path(), Uuid::nil());
        let mut output = journal.claim().unwrap().unwrap();
        assert!(journal.has_worker() && journal.claim().unwrap().is_none());
        let mut follower = journal.follow().unwrap();

        output
            .write_all(b"a panic\n{\"event\":\"started\",")
            .unwrap();
        assert!(follower.next().is_none());
        output.write_all(b"\"pid\":1}\n{\"event\":\"torn").unwrap();
        assert!(matches!(follower.next(), Some(Event::Started { pid: 1 })));
        drop(output);
        journal.append(&Event::Started { pid: 2 }).unwrap();
        assert!(matches!(follower.next(), Some(Event::Started { pid: 2 })));
        assert!(follower.next().is_none() && !journal.has_worker());
    }
}
