//! Raises the priority of the threads whose delay on a busy machine would look like a failure.

use rustix::process::{getpriority_process, setpriority_process};

/// The nice value with the highest priority.
const HIGHEST_PRIORITY: i32 = -20;

/// Keeps the calling thread at the highest priority. Threads that it starts meanwhile inherit that.
pub struct RaisedPriority {
    /// `None` if the priority is unchanged, for example without `CAP_SYS_NICE`.
    previous: Option<i32>,
}

impl RaisedPriority {
    /// Raises the priority if that is permitted. The result must be dropped by the same thread.
    pub fn acquire() -> RaisedPriority {
        let raise = || {
            let previous = getpriority_process(None)?;
            setpriority_process(None, HIGHEST_PRIORITY).map(|()| previous)
        };
        RaisedPriority {
            previous: raise().ok(),
        }
    }
}

impl Drop for RaisedPriority {
    fn drop(&mut self) {
        if let Some(previous) = self.previous
            && let Err(err) = setpriority_process(None, previous)
        {
            tracing::warn!(%err, "failed to restore the priority of a thread");
        }
    }
}
