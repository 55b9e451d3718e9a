//! Withholds replies between the loss of the secondary and the arbiter's decision.

use crate::apply::Completion;
use crate::os::sys::Sys;
use rustix::io::Errno;

/// The completions of the suspended operations. Protected by the stream lock.
///
/// Invariants: a completion succeeds only through [`Suspension::release`]. After a refusal none is
/// retained, because no further decision may follow.
#[derive(Default)]
pub(super) struct Suspension {
    completions: Vec<Completion>,
    /// Set if the loss of the secondary could not be recorded or the arbiter refused degraded mode.
    /// It is never cleared.
    refusal: Option<Errno>,
}

impl Suspension {
    /// Returns the error with which suspended operations fail, if degraded mode was refused.
    pub fn refusal(&self) -> Option<Errno> {
        self.refusal
    }

    /// Suspends operations. After a refusal they fail instead, in the calling thread.
    pub fn suspend(&mut self, completions: impl IntoIterator<Item = Completion>) {
        self.completions.extend(completions);
        if let Some(err) = self.refusal {
            self.take_replies(Err(err)).send();
        }
    }

    /// Ends the suspension, and returns the operations, which succeed.
    pub fn release(&mut self) -> Replies {
        self.take_replies(Ok(()))
    }

    /// Refuses degraded mode, and returns the operations, which fail with `err`.
    pub fn refuse(&mut self, err: Errno) -> Replies {
        self.refusal = Some(err);
        self.take_replies(Err(err))
    }

    fn take_replies(&mut self, outcome: Sys<()>) -> Replies {
        Replies {
            completions: std::mem::take(&mut self.completions),
            outcome,
        }
    }
}

/// Operations that are no longer suspended, and their common outcome.
#[must_use]
pub(super) struct Replies {
    completions: Vec<Completion>,
    outcome: Sys<()>,
}

impl Replies {
    /// Runs the completions.
    pub fn send(self) {
        for done in self.completions {
            done(self.outcome);
        }
    }
}
