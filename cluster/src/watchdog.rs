//! Notifies systemd's watchdog for as long as the daemon's essential threads make progress.
//!
//! A thread is monitored from its first call of [`record_progress`] until it exits.

use parking_lot::Mutex;
use std::cell::OnceCell;
use std::io;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// The environment variables through which systemd addresses the daemon. Children must not inherit
/// them.
pub const SYSTEMD_VARIABLES: [&str; 3] = ["NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID"];
/// The time without progress after which a thread counts as stuck. It covers several of the fixed
/// timeouts of a module's thread, of which the longest is 25 s. A wait that can be longer must be
/// announced with [`declare_wait`].
const STALL_LIMIT: Duration = Duration::from_secs(120);
/// The number of notifications within systemd's timeout.
const NOTIFICATIONS_PER_TIMEOUT: u32 = 4;

/// The last sign of life of a thread.
#[derive(Clone, Copy)]
struct Progress {
    at: Instant,
    /// The timeout of the wait that the thread began at that time, or zero.
    wait: Duration,
}

impl Progress {
    fn is_stalled(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.at) > self.wait.saturating_add(STALL_LIMIT)
    }
}

/// The monitored threads, with their names.
struct MonitoredThreads(Vec<(String, Weak<Mutex<Progress>>)>);

impl MonitoredThreads {
    fn add(&mut self, name: &str, progress: Progress) -> Arc<Mutex<Progress>> {
        self.0.retain(|(_, progress)| progress.strong_count() > 0);
        let progress = Arc::new(Mutex::new(progress));
        self.0.push((name.to_owned(), Arc::downgrade(&progress)));
        progress
    }

    /// Returns the name of a thread that is stuck, if there is one.
    fn find_stalled(&self, now: Instant) -> Option<String> {
        let is_stalled = |progress: Arc<Mutex<Progress>>| progress.lock().is_stalled(now);
        self.0
            .iter()
            .find(|(_, progress)| progress.upgrade().is_some_and(is_stalled))
            .map(|(name, _)| name.clone())
    }
}

static THREADS: Mutex<MonitoredThreads> = Mutex::new(MonitoredThreads(Vec::new()));

thread_local! {
    static CURRENT: OnceCell<Arc<Mutex<Progress>>> = const { OnceCell::new() };
}

/// Records that the calling thread is making progress. It must do so regularly from now on.
pub fn record_progress() {
    let progress = Progress {
        at: Instant::now(),
        wait: Duration::ZERO,
    };
    let register = || {
        let thread = std::thread::current();
        let name = thread.name().unwrap_or_default();
        THREADS.lock().add(name, progress)
    };
    CURRENT.with(|current| *current.get_or_init(register).lock() = progress);
}

/// Records that the calling thread, if it is monitored, is about to wait for at most `timeout`.
pub fn declare_wait(timeout: Duration) {
    CURRENT.with(|current| {
        if let Some(progress) = current.get() {
            *progress.lock() = Progress {
                at: Instant::now(),
                wait: timeout,
            };
        }
    });
}

/// Returns the interval between notifications, given the values of `WATCHDOG_USEC` and
/// `WATCHDOG_PID`. Returns `None` if process `own_pid` has no watchdog.
fn notification_interval(usec: Option<&str>, pid: Option<&str>, own_pid: u32) -> Option<Duration> {
    let usec = usec?.parse::<u64>().ok().filter(|usec| *usec > 0)?;
    pid.is_none_or(|pid| pid.parse::<u32>() == Ok(own_pid))
        .then(|| Duration::from_micros(usec) / NOTIFICATIONS_PER_TIMEOUT)
}

/// Starts the thread that notifies systemd, if the unit has a watchdog. It runs until the process
/// exits, and therefore also while the modules are stopped for a system shutdown.
///
/// # Errors
/// The thread cannot be started.
pub fn start_notifier() -> io::Result<()> {
    let [usec, pid] = ["WATCHDOG_USEC", "WATCHDOG_PID"].map(|name| std::env::var(name).ok());
    let Some(interval) = notification_interval(usec.as_deref(), pid.as_deref(), std::process::id())
    else {
        return Ok(());
    };
    let thread = std::thread::Builder::new().name("watchdog".into());
    thread.spawn(move || run_notifier(interval)).map(drop)
}

fn run_notifier(interval: Duration) {
    loop {
        let stalled = THREADS.lock().find_stalled(Instant::now());
        if let Some(name) = stalled {
            tracing::error!(
                thread = name,
                "a thread of the daemon is stuck; systemd restarts the daemon unless it recovers"
            );
        } else if let Err(err) = sd_notify::notify(&[sd_notify::NotifyState::Watchdog]) {
            tracing::warn!(%err, "failed to notify the watchdog of systemd");
        }
        std::thread::sleep(interval);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thread_is_stalled_after_its_declared_wait_until_it_exits() {
        let (at, hour) = (Instant::now(), Duration::from_secs(3600));
        let late = at + STALL_LIMIT + Duration::from_secs(1);
        let mut threads = MonitoredThreads(Vec::new());
        let _waiting = threads.add("waiting", Progress { at, wait: hour });
        let wait = Duration::ZERO;
        let stuck = threads.add("stuck", Progress { at, wait });
        assert_eq!(threads.find_stalled(at + STALL_LIMIT), None);
        assert_eq!(threads.find_stalled(late).as_deref(), Some("stuck"));
        drop(stuck);
        assert_eq!(threads.find_stalled(late), None);
        assert_eq!(
            threads.find_stalled(late + hour).as_deref(),
            Some("waiting")
        );
    }

    #[test]
    fn progress_ends_a_declared_wait() {
        let declared = || CURRENT.with(|current| current.get().map(|found| found.lock().wait));
        declare_wait(STALL_LIMIT);
        assert_eq!(declared(), None);
        record_progress();
        declare_wait(STALL_LIMIT);
        assert_eq!(declared(), Some(STALL_LIMIT));
        record_progress();
        assert_eq!(declared(), Some(Duration::ZERO));
    }

    #[test]
    fn only_the_addressed_process_has_a_watchdog() {
        let (usec, interval) = (Some("8000000"), Some(Duration::from_secs(2)));
        assert_eq!(notification_interval(usec, Some("7"), 7), interval);
        assert_eq!(notification_interval(usec, None, 7), interval);
        assert_eq!(notification_interval(usec, Some("8"), 7), None);
        assert_eq!(notification_interval(Some("0"), None, 7), None);
        assert_eq!(notification_interval(None, None, 7), None);
    }
}
