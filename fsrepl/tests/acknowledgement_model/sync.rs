//! The interface of the product's `sync` modules, implemented with loom and a simulated clock.
//!
//! All threads of a model run on one operating system thread, so they share its thread-locals.

pub use loom::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};

use std::cell::Cell;
use std::collections::VecDeque;
use std::convert::Infallible;
use std::ops::{Add, Deref, DerefMut};
use std::sync::Arc;
use std::time::Duration;

/// A defect of a primitive, which a control enables.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Defect {
    /// A condition variable releases the lock before it starts to wait, and so misses a
    /// notification in between. Only some schedules reveal this.
    NonAtomicWait,
    /// A wait with a timeout returns only when it is notified.
    TimeoutNeverExpires,
    /// Joining a thread does not wait for it to exit.
    JoinDoesNotWait,
}

thread_local! {
    static DEFECT: Cell<Option<Defect>> = const { Cell::new(None) };
    static CLOCK: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// Enables `defect` for the rest of the test.
pub fn inject(defect: Defect) {
    DEFECT.set(Some(defect));
}

fn is_injected(defect: Defect) -> bool {
    DEFECT.get() == Some(defect)
}

pub fn reset_clock() {
    CLOCK.set(Duration::ZERO);
}

pub fn advance_clock(duration: Duration) {
    CLOCK.set(CLOCK.get() + duration);
}

/// A time on the simulated clock, which advances only explicitly or when a timeout expires.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Instant(Duration);

impl Instant {
    pub fn now() -> Instant {
        Instant(CLOCK.get())
    }

    pub fn elapsed(&self) -> Duration {
        CLOCK.get() - self.0
    }
}

impl Add<Duration> for Instant {
    type Output = Instant;

    fn add(self, duration: Duration) -> Instant {
        Instant(self.0 + duration)
    }
}

const NOT_POISONED: &str = "a model should end at its first panic";
const LOCKED: &str = "the guard should hold the lock";

#[derive(Default)]
pub struct Mutex<T>(loom::sync::Mutex<T>);

impl<T> Mutex<T> {
    pub fn new(value: T) -> Mutex<T> {
        Mutex(loom::sync::Mutex::new(value))
    }

    pub fn try_lock(&self) -> Option<MutexGuard<'_, T>> {
        Some(MutexGuard {
            mutex: self,
            inner: Some(self.0.try_lock().ok()?),
        })
    }

    pub fn lock(&self) -> MutexGuard<'_, T> {
        MutexGuard {
            mutex: self,
            inner: Some(self.0.lock().expect(NOT_POISONED)),
        }
    }
}

pub struct MutexGuard<'a, T> {
    mutex: &'a Mutex<T>,
    /// `None` while the lock is temporarily released.
    inner: Option<loom::sync::MutexGuard<'a, T>>,
}

impl<T> MutexGuard<'_, T> {
    pub fn unlocked<R>(guard: &mut Self, run: impl FnOnce() -> R) -> R {
        guard.inner = None;
        let result = run();
        *guard = guard.mutex.lock();
        result
    }

    fn wait_on(&mut self, condvar: &loom::sync::Condvar) {
        let inner = self.inner.take().expect(LOCKED);
        self.inner = Some(condvar.wait(inner).expect(NOT_POISONED));
    }
}

impl<T> Deref for MutexGuard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.inner.as_ref().expect(LOCKED)
    }
}

impl<T> DerefMut for MutexGuard<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        self.inner.as_mut().expect(LOCKED)
    }
}

#[derive(Default)]
pub struct Condvar(loom::sync::Condvar);

impl Condvar {
    pub fn new() -> Condvar {
        Condvar::default()
    }

    pub fn notify_one(&self) {
        self.0.notify_one();
    }

    pub fn notify_all(&self) {
        self.0.notify_all();
    }

    pub fn wait<T>(&self, guard: &mut MutexGuard<'_, T>) {
        if is_injected(Defect::NonAtomicWait) {
            MutexGuard::unlocked(guard, || ());
        }
        guard.wait_on(&self.0);
    }

    /// Always times out, after whatever loom schedules while the lock is released.
    pub fn wait_until<T>(&self, guard: &mut MutexGuard<'_, T>, deadline: Instant) {
        if is_injected(Defect::TimeoutNeverExpires) {
            return self.wait(guard);
        }
        MutexGuard::unlocked(guard, || ());
        CLOCK.set(CLOCK.get().max(deadline.0));
    }

    pub fn wait_for<T>(&self, guard: &mut MutexGuard<'_, T>, timeout: Duration) {
        self.wait_until(guard, Instant::now() + timeout);
    }
}

/// State that a model's own threads wait on. No [`Defect`] applies to it.
#[derive(Default)]
pub struct Monitor<T> {
    state: Mutex<T>,
    changed: loom::sync::Condvar,
}

impl<T> Monitor<T> {
    /// Changes the state and wakes all waiters.
    pub fn update<R>(&self, change: impl FnOnce(&mut T) -> R) -> R {
        let result = change(&mut self.state.lock());
        self.changed.notify_all();
        result
    }

    /// Waits until `poll` returns a value.
    pub fn wait<R>(&self, mut poll: impl FnMut(&mut T) -> Option<R>) -> R {
        let mut state = self.state.lock();
        loop {
            match poll(&mut state) {
                Some(result) => return result,
                None => state.wait_on(&self.changed),
            }
        }
    }
}

/// Either end of an unbounded channel.
pub struct Channel<T>(Arc<Monitor<VecDeque<T>>>);

pub type Sender<T> = Channel<T>;

impl<T> Channel<T> {
    pub fn pair() -> (Channel<T>, Channel<T>) {
        let shared = Arc::new(Monitor::default());
        (Channel(shared.clone()), Channel(shared))
    }

    pub fn send(&self, message: T) -> Result<(), Infallible> {
        self.0.update(|messages| messages.push_back(message));
        Ok(())
    }

    pub fn try_send(&self, message: T) -> Result<(), Infallible> {
        self.send(message)
    }

    pub fn recv(&self) -> T {
        self.0.wait(VecDeque::pop_front)
    }

    pub fn is_empty(&self) -> bool {
        self.0.state.lock().is_empty()
    }
}

pub mod thread {
    use super::{Defect, is_injected};

    pub struct Builder(loom::thread::Builder);

    impl Builder {
        pub fn new() -> Builder {
            Builder(loom::thread::Builder::new())
        }

        pub fn name(self, name: String) -> Builder {
            Builder(self.0.name(name))
        }

        pub fn spawn<T: Send + 'static>(
            self,
            run: impl FnOnce() -> T + Send + 'static,
        ) -> std::io::Result<JoinHandle<T>> {
            self.0.spawn(run).map(JoinHandle)
        }
    }

    pub struct JoinHandle<T>(loom::thread::JoinHandle<T>);

    impl<T> JoinHandle<T> {
        pub fn join(self) -> Option<T> {
            if is_injected(Defect::JoinDoesNotWait) {
                return None;
            }
            self.0.join().ok()
        }
    }
}
