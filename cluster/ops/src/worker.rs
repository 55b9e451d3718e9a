//! The process in which the daemon runs an operation.
//!
//! A thread would not do: `config apply` restarts the daemon, and a restore uses the mounts, whose
//! users are killed when the module stops.

use crate::journal::{Event, Journal, locate_directory};
use crate::operation::{Daemon, Directories, Operation};
use crate::{apply, protect, repair, restore};
use cluster_api::operation::{Intent, Task};
use fsrepl_types::report::Failure;
use serde_json::json;
use std::io;
use std::path::{Path, PathBuf};
use uuid::Uuid;

/// The extension of an intent's file. It includes the version of the format.
pub const INTENT_EXTENSION: &str = "intent-1";

/// Returns the file that holds the [`Intent`] of an operation until it has ended.
pub fn locate_intent(run: &Path, id: Uuid) -> PathBuf {
    locate_directory(run).join(format!("{id}.{INTENT_EXTENSION}"))
}

/// Performs or resumes the operation `id`, and appends its result to the journal.
///
/// # Errors
/// The intent or the journal is unusable.
pub fn run(daemon: &dyn Daemon, directories: &Directories, id: Uuid) -> io::Result<()> {
    let intent: Intent =
        serde_json::from_slice(&std::fs::read(locate_intent(&directories.run, id))?)?;
    let title = match &intent.task {
        Task::Apply(_) => apply::OPERATION.to_owned(),
        Task::Restore(task) => restore::format_title(&task.module, &task.action),
        Task::Repair(task) => format!("cannot repair {} from {}", task.module, task.source),
        Task::Protect(task) => format!("cannot protect {}", task.module),
        Task::Unprotect(task) => format!("cannot give {} back to systemd", task.module),
    };
    let journal = Journal::locate(&directories.run, id);
    let operation = Operation::new(daemon, intent.task.scope(), &title, intent.timeout)
        .with_journal(id, journal.clone())?;
    journal.append(&Event::Started {
        pid: std::process::id(),
    })?;
    let result = operation.run(|| -> Result<_, Failure> {
        Ok(match &intent.task {
            Task::Apply(task) => apply::execute(&operation, task).map(|()| json!(null))?,
            Task::Restore(task) => json!(restore::execute(&operation, directories, task)?),
            Task::Repair(task) => json!(repair::execute(&operation, task)?),
            Task::Protect(task) => json!(protect::protect(&operation, directories, task)?),
            Task::Unprotect(task) => json!(protect::unprotect(&operation, directories, task)?),
        })
    });
    journal.append(&Event::Finished { result })
}
