//! Faults that tests ask for through the environment, in debug builds only. None of them can lose data; each
//! is announced once.

use rustix::io::Errno;
use std::io::Write;
use std::sync::OnceLock;
use std::sync::atomic::{
    AtomicU32, AtomicU64,
    Ordering::{Relaxed, SeqCst},
};
use std::time::Duration;

/// `UNDERSTUDY_TEST_FAIL=NAME:COUNT`: the process dies, as by `kill -9`, when it comes to the point of this name for
/// the COUNTth time. `UNDERSTUDY_TEST_PANIC=NAME:COUNT`: the thread panics there. `UNDERSTUDY_TEST_HANG=NAME:COUNT`: it stands still,
/// as in a call to a disk that does not answer.
pub fn point(name: &str) {
    if !cfg!(debug_assertions) {
        return;
    }
    static ASKED: OnceLock<Option<(String, AtomicU64, &str)>> = OnceLock::new();
    let asked = ASKED.get_or_init(|| {
        let ways = [
            "UNDERSTUDY_TEST_PANIC",
            "UNDERSTUDY_TEST_HANG",
            "UNDERSTUDY_TEST_FAIL",
        ];
        let (way, text) = ways.into_iter().find_map(|way| Some((way, asked(way)?)))?;
        let (name, count) = text.split_once(':')?;
        tracing::warn!(way, name, count, "a test lets something end at a point");
        Some((name.to_owned(), AtomicU64::new(count.parse().ok()?), way))
    });
    let Some((_, left, way)) = asked.as_ref().filter(|(wanted, ..)| wanted == name) else {
        return;
    };
    if left.fetch_sub(1, SeqCst) == 1 {
        tracing::warn!(way, name, "a test lets something end here");
        match *way {
            "UNDERSTUDY_TEST_PANIC" => panic!("a test wants a panic here"),
            "UNDERSTUDY_TEST_HANG" => std::thread::sleep(Duration::from_secs(3600)),
            _ => std::process::abort(),
        }
    }
}

/// Marks a step that changes or flushes the disk. Call it directly before the system call, and
/// handle its error like that call's.
///
/// `UNDERSTUDY_TEST_STEP=NAME:COUNT:FAULT` fails the COUNTth step called NAME, once. FAULT is
/// `crash`, `enospc` or `eio`. With any value, every step is printed to standard error, so a test
/// can list the steps of a procedure with `UNDERSTUDY_TEST_STEP=trace`.
///
/// # Errors
/// The injected error. Release builds never fail.
#[inline]
pub fn step(name: &str) -> Result<(), Errno> {
    if !cfg!(debug_assertions) {
        return Ok(());
    }
    static SETTING: OnceLock<Option<String>> = OnceLock::new();
    static SEEN: AtomicU64 = AtomicU64::new(0);
    let Some(setting) = SETTING.get_or_init(|| asked("UNDERSTUDY_TEST_STEP")) else {
        return Ok(());
    };
    // Not `tracing`: short-lived commands have no subscriber.
    let print = |line: String| drop(std::io::stderr().write_all(line.as_bytes()));
    print(format!("test step: {name}\n"));
    let [wanted, count, fault] = setting.split(':').collect::<Vec<_>>()[..] else {
        return Ok(());
    };
    if wanted != name || count.parse() != Ok(SEEN.fetch_add(1, SeqCst) + 1) {
        return Ok(());
    }
    print(format!("test fault: {setting}\n"));
    match fault {
        "enospc" => Err(Errno::NOSPC),
        "eio" => Err(Errno::IO),
        _ => std::process::abort(),
    }
}

/// `UNDERSTUDY_TEST_CHECKPOINT=300ms`: checkpoints are this far apart.
pub fn checkpoint_every() -> Duration {
    static EVERY: OnceLock<Duration> = OnceLock::new();
    *EVERY.get_or_init(|| {
        let every = asked("UNDERSTUDY_TEST_CHECKPOINT")
            .and_then(|text| humantime::parse_duration(&text).ok());
        if let Some(every) = every {
            tracing::warn!(?every, "a test sets the time between checkpoints");
        }
        every.unwrap_or(crate::limits::CHECKPOINT_EVERY)
    })
}

/// `UNDERSTUDY_TEST_HANDSHAKE=30s`: a handshake may take this long.
pub fn handshake_timeout() -> Duration {
    static TIMEOUT: OnceLock<Duration> = OnceLock::new();
    *TIMEOUT.get_or_init(|| {
        let timeout = asked("UNDERSTUDY_TEST_HANDSHAKE")
            .and_then(|text| humantime::parse_duration(&text).ok());
        if let Some(timeout) = timeout {
            tracing::warn!(?timeout, "a test sets the time for a handshake");
        }
        timeout.unwrap_or(crate::limits::HANDSHAKE_TIMEOUT)
    })
}

/// `UNDERSTUDY_TEST_FSYNC_DELAY=5s` (or `20ms`): every flush that the primary waits for takes this much longer; `1h:2`: after the first two.
pub fn slow_flush() {
    static DELAY: OnceLock<(Duration, u32)> = OnceLock::new();
    static FLUSHES: AtomicU32 = AtomicU32::new(0);
    let (delay, quick) = *DELAY.get_or_init(|| {
        let text = asked("UNDERSTUDY_TEST_FSYNC_DELAY").unwrap_or_default();
        let (delay, quick) = text.split_once(':').unwrap_or((&text, "0"));
        let delay = humantime::parse_duration(delay).unwrap_or_default();
        if !delay.is_zero() {
            tracing::warn!(?delay, "a test makes every flush slower");
        }
        (delay, quick.parse().unwrap_or(0))
    });
    if !delay.is_zero() && FLUSHES.fetch_add(1, Relaxed) >= quick {
        std::thread::sleep(delay);
    }
}

/// `UNDERSTUDY_TEST_SCAN_DELAY=3s`: the scan for out-of-band modifications starts this much later,
/// as if it had to walk a large tree first.
pub fn delay_scan() {
    let delay = asked("UNDERSTUDY_TEST_SCAN_DELAY");
    if let Some(delay) = delay.and_then(|text| humantime::parse_duration(&text).ok()) {
        tracing::warn!(?delay, "a test delays the scan");
        std::thread::sleep(delay);
    }
}

/// `UNDERSTUDY_TEST_PROTOCOL_VERSION=N`: this node says that it speaks this protocol version and no other.
pub fn protocol_version() -> Option<u16> {
    static VERSION: OnceLock<Option<u16>> = OnceLock::new();
    *VERSION.get_or_init(|| {
        let version = asked("UNDERSTUDY_TEST_PROTOCOL_VERSION").and_then(|text| text.parse().ok());
        if let Some(version) = version {
            tracing::warn!(
                version,
                "a test makes this node claim another protocol version"
            );
        }
        version
    })
}

/// `UNDERSTUDY_TEST_BOOT_ID=TEXT`: this node believes that it runs in another boot.
pub fn boot_id() -> Option<String> {
    asked("UNDERSTUDY_TEST_BOOT_ID")
}

fn asked(variable: &str) -> Option<String> {
    if cfg!(debug_assertions) {
        std::env::var(variable).ok()
    } else {
        None
    }
}
