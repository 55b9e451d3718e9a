//! A manual-reset event, which lets an idle thread sleep for long periods and still wake
//! immediately.

use parking_lot::{Condvar, Mutex};
use std::time::{Duration, Instant};

/// A flag that releases all current and future waiters once it is set, until it is cleared.
#[derive(Debug, Default)]
pub struct EventFlag {
    is_set: Mutex<bool>,
    changed: Condvar,
}

impl EventFlag {
    /// Sets the flag and wakes all waiters.
    pub fn set(&self) {
        *self.is_set.lock() = true;
        self.changed.notify_all();
    }

    /// Clears the flag.
    pub fn clear(&self) {
        *self.is_set.lock() = false;
    }

    /// Clears the flag, and returns true if it was set.
    pub fn take(&self) -> bool {
        std::mem::take(&mut *self.is_set.lock())
    }

    /// Blocks until the flag is set or `timeout` expires. Returns true if the flag is set.
    pub fn wait(&self, timeout: Duration) -> bool {
        let deadline = Instant::now() + timeout;
        let mut is_set = self.is_set.lock();
        while !*is_set && !self.changed.wait_until(&mut is_set, deadline).timed_out() {}
        *is_set
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;

    const LONG: Duration = Duration::from_secs(600);

    #[test]
    fn set_releases_current_and_future_waiters() {
        let event_flag = Arc::new(EventFlag::default());
        let waiting = event_flag.clone();
        let thread = std::thread::spawn(move || waiting.wait(LONG));
        event_flag.set();
        assert!(thread.join().unwrap() && event_flag.wait(LONG));
        event_flag.clear();
        assert!(!event_flag.wait(Duration::ZERO));
    }
}
