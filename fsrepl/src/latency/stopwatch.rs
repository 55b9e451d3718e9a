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
        static LAST_CALL: Cell<Option<Instant>> = const { Cell::new(None) };
        static NEXT_CHECK: Cell<Option<Instant>> = const { Cell::new(None) };
        static STARVED_UNTIL: Cell<Option<Instant>> = const { Cell::new(None) };
    }
    let pause = now - LAST_CALL.replace(Some(now)).unwrap_or(now);
    let is_suspect = pause >= LONG_CPU_WAIT && Some(now) < STARVED_UNTIL.get();
    if !is_suspect && Some(now) < NEXT_CHECK.get() {
        return Duration::ZERO;
    }
    NEXT_CHECK.set(Some(now + CPU_WAIT_CHECK_INTERVAL));
    let total = read_total_cpu_wait().unwrap_or(TOTAL.get());
    let wait = total.saturating_sub(TOTAL.replace(total));
    if wait >= LONG_CPU_WAIT {
        STARVED_UNTIL.set(Some(now + STARVATION_PERIOD));
    }
    wait.min(if is_suspect { pause } else { Duration::ZERO })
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
