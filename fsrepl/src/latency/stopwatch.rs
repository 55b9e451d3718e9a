//! Separates the time that a thread waits for a CPU from the time that it waits for I/O.

use crate::limits::{CPU_WAIT_CHECK_INTERVAL, LONG_CPU_WAIT, STARVATION_PERIOD};
use std::cell::Cell;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

/// Measures an activity, which may move between threads.
#[derive(Clone, Copy)]
pub struct Stopwatch {
    pub read_at: Instant,
    /// The time until the last update, without `cpu_wait`.
    pub busy: Duration,
    pub cpu_wait: Duration,
}

impl Stopwatch {
    /// Starts in a thread that has just woken up, and includes its wait for a CPU.
    pub fn start() -> Stopwatch {
        let read_at = Instant::now();
        Stopwatch {
            read_at,
            busy: Duration::ZERO,
            cpu_wait: take_cpu_wait(read_at),
        }
    }

    /// Adds the time since the last update.
    pub fn update(&mut self) {
        let now = Instant::now();
        let elapsed = now - std::mem::replace(&mut self.read_at, now);
        let cpu_wait = take_cpu_wait(now).min(elapsed);
        self.busy += elapsed - cpu_wait;
        self.cpu_wait += cpu_wait;
    }
}

/// Returns how long this thread has waited for a CPU since the last call, if it is starved, and
/// otherwise zero. Asking the kernel every time would be too expensive.
fn take_cpu_wait(now: Instant) -> Duration {
    thread_local! {
        static TOTAL: Cell<Duration> = const { Cell::new(Duration::ZERO) };
        static NEXT_CHECK: Cell<Option<Instant>> = const { Cell::new(None) };
        static STARVED_UNTIL: Cell<Option<Instant>> = const { Cell::new(None) };
    }
    if Some(now) < NEXT_CHECK.get() {
        return Duration::ZERO;
    }
    let total = read_total_cpu_wait().unwrap_or(TOTAL.get());
    let wait = total.saturating_sub(TOTAL.replace(total));
    // Unless the thread was starved already, the previous check is too old to date the wait.
    let is_recent = Some(now) < STARVED_UNTIL.get() && wait >= LONG_CPU_WAIT;
    if wait >= LONG_CPU_WAIT {
        STARVED_UNTIL.set(Some(now + STARVATION_PERIOD));
    }
    NEXT_CHECK.set(Some(match Some(now) < STARVED_UNTIL.get() {
        true => now + LONG_CPU_WAIT,
        false => now + CPU_WAIT_CHECK_INTERVAL,
    }));
    if is_recent { wait } else { Duration::ZERO }
}

/// Returns this thread's time in run queues, or `None` if the kernel does not report it.
fn read_total_cpu_wait() -> Option<Duration> {
    thread_local! {
        static FILE: std::io::Result<File> = File::open("/proc/thread-self/schedstat");
    }
    let mut text = [0; 64];
    let length = FILE.with(|file| file.as_ref().ok()?.read_at(&mut text, 0).ok())?;
    let field = std::str::from_utf8(&text[..length]).ok()?.split(' ').nth(1);
    field?.parse().ok().map(Duration::from_nanos)
}
