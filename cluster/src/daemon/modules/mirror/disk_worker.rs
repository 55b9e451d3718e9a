//! Runs disk operations in another thread, so that a hung disk blocks a module's thread at most
//! once, and for a limited time.

use crossbeam::channel::{RecvTimeoutError, bounded};
use fsrepl_types::report::{Failure, FailureKind};
use std::sync::Arc;
use std::time::Duration;

/// Runs the operations on one set of disks, one at a time.
///
/// An operation that times out keeps running and may still take effect. No other operation starts
/// until it has returned, so operations never overtake each other.
#[derive(Debug)]
pub(super) struct DiskWorker {
    /// The files that the operations access, for messages.
    subject: String,
    timeout: Duration,
    /// The thread of a running operation holds a second reference.
    running: Arc<()>,
}

impl DiskWorker {
    pub fn new(subject: String, timeout: Duration) -> DiskWorker {
        DiskWorker {
            subject,
            timeout,
            running: Arc::default(),
        }
    }

    /// Returns true while an operation that timed out is still running.
    pub fn is_blocked(&self) -> bool {
        Arc::strong_count(&self.running) > 1
    }

    /// Runs `operation` and waits for its result.
    ///
    /// # Errors
    /// The operation timed out or could not be started, or an earlier one is still blocked.
    pub fn run<T: Send + 'static>(
        &self,
        operation: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Failure> {
        self.run_with_timeout(self.timeout, operation)
    }

    /// Returns the time for which [`DiskWorker::run`] waits.
    pub fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Like [`DiskWorker::run`], with another timeout.
    pub fn run_with_timeout<T: Send + 'static>(
        &self,
        timeout: Duration,
        operation: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Failure> {
        if self.is_blocked() {
            return Err(self.not_responding());
        }
        let (sender, receiver) = bounded(1);
        let running = self.running.clone();
        let work = move || {
            let result = operation();
            drop(running);
            // The caller may have stopped waiting.
            let _ = sender.send(result);
        };
        let spawned = std::thread::Builder::new().name("disk".into()).spawn(work);
        spawned.map_err(|err| self.failure(FailureKind::Failed, &err.to_string()))?;
        crate::watchdog::declare_wait(timeout);
        receiver.recv_timeout(timeout).map_err(|err| match err {
            RecvTimeoutError::Timeout => self.not_responding(),
            RecvTimeoutError::Disconnected => self.failure(FailureKind::Failed, "internal error"),
        })
    }

    /// Returns the error for a disk that is hung.
    pub fn not_responding(&self) -> Failure {
        self.failure(FailureKind::TimedOut, "a disk is not responding")
    }

    fn failure(&self, kind: FailureKind, reason: &str) -> Failure {
        Failure::new(kind, format!("cannot access {}", self.subject), reason, "")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_operation_overtakes_a_blocked_one() {
        let mut worker = DiskWorker::new("/data".into(), Duration::from_millis(10));
        let (thaw, frozen) = bounded::<()>(0);
        let blocked = worker.run(move || frozen.recv());
        assert_eq!(blocked.unwrap_err().kind, FailureKind::TimedOut);
        assert!(worker.run(|| unreachable!()).is_err());
        drop(thaw);
        while worker.is_blocked() {
            std::thread::yield_now();
        }
        worker.timeout = Duration::from_secs(60);
        assert_eq!(worker.run(|| 7).unwrap(), 7);
    }
}
