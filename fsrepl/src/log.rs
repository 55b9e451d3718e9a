//! Logging functions that the engine shares with the daemon.

use std::fs::File;
use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::OnceLock;

/// In an engine of a cluster, the file that the daemon copies into the module's log.
pub static MODULE_OUTPUT: OnceLock<PathBuf> = OnceLock::new();

/// Logs an event as a warning if the first argument is true, and otherwise as information.
#[macro_export]
macro_rules! warn_or_inform {
    ($is_warning:expr, $($event:tt)+) => {
        match $is_warning {
            true => tracing::warn!($($event)+),
            false => tracing::info!($($event)+),
        }
    };
}

/// Returns true if stderr leads to the journal, where a line may begin with `<PRIORITY>`.
pub fn is_stderr_journal() -> bool {
    let stream = rustix::fs::fstat(io::stderr()).map(|it| format!("{}:{}", it.st_dev, it.st_ino));
    stream.is_ok_and(|stream| std::env::var("JOURNAL_STREAM") == Ok(stream))
}

/// Logs that `victims` were killed. The module's log receives it even if the daemon is down now.
pub fn report_kill(victims: &str) {
    let victims = fsrepl_types::report::to_single_line(victims);
    tracing::warn!("killed {victims}");
    let line = format!("understudy: the replication engine killed {victims}\n");
    let open = |path: &PathBuf| File::options().append(true).open(path);
    let append = |path| open(path)?.write_all(line.as_bytes());
    if let Some(Err(err)) = MODULE_OUTPUT.get().map(append) {
        tracing::warn!(%err, "failed to write to the module's log");
    }
}
