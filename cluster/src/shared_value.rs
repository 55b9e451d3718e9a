//! A value that several threads read and replace as a whole.

use parking_lot::Mutex;
use std::sync::Arc;

/// A shared value whose lock is never exposed. Clones refer to the same value.
///
/// Use this instead of a public `RwLock`. A temporary guard lives until the end of its statement,
/// and a second `read` within that statement deadlocks as soon as a writer is waiting.
#[derive(Clone, Debug, Default)]
pub struct SharedValue<T>(Arc<Mutex<T>>);

impl<T: Clone> SharedValue<T> {
    pub fn new(value: T) -> Self {
        SharedValue(Arc::new(Mutex::new(value)))
    }

    /// Returns a copy of the value.
    pub fn get(&self) -> T {
        self.0.lock().clone()
    }

    /// Stores `value`, and returns the previous one.
    pub fn replace(&self, value: T) -> T {
        std::mem::replace(&mut self.0.lock(), value)
    }
}
