//! Fault injection for tests, controlled by environment variables and active only in debug builds.
//!
//! None of the faults can lose data. Each is announced once in the log.

use fsrepl_net::faults::read_test_variable;
use rustix::io::Errno;
use std::io::Write;
use std::sync::OnceLock;
use std::sync::atomic::{
    AtomicU32, AtomicU64,
    Ordering::{Relaxed, SeqCst},
};
use std::time::Duration;

/// Marks a named fault point. The fault triggers when point NAME is reached for the COUNTth time.
///
/// - `UNDERSTUDY_TEST_FAIL=NAME:COUNT` aborts the process, like `kill -9`.
/// - `UNDERSTUDY_TEST_PANIC=NAME:COUNT` panics the thread.
/// - `UNDERSTUDY_TEST_HANG=NAME:COUNT` blocks the thread, like a call to an unresponsive disk.
pub fn inject_fault_at(name: &str) {
    if !cfg!(debug_assertions) {
        return;
    }
    static ARMED: OnceLock<Option<(String, AtomicU64, &str)>> = OnceLock::new();
    let armed = ARMED.get_or_init(|| {
        let variables = [
            "UNDERSTUDY_TEST_PANIC",
            "UNDERSTUDY_TEST_HANG",
            "UNDERSTUDY_TEST_FAIL",
        ];
        let (variable, text) = variables
            .into_iter()
            .find_map(|variable| Some((variable, read_test_variable(variable)?)))?;
        let (name, count) = text.split_once(':')?;
        tracing::warn!(variable, name, count, "fault injection: fault point armed");
        Some((
            name.to_owned(),
            AtomicU64::new(count.parse().ok()?),
            variable,
        ))
    });
    let Some((_, remaining, variable)) = armed.as_ref().filter(|(wanted, ..)| wanted == name)
    else {
        return;
    };
    if remaining.fetch_sub(1, SeqCst) == 1 {
        tracing::warn!(variable, name, "fault injection: fault point triggered");
        match *variable {
            "UNDERSTUDY_TEST_PANIC" => panic!("fault injection: injected panic"),
            "UNDERSTUDY_TEST_HANG" => std::thread::sleep(Duration::from_secs(3600)),
            _ => std::process::abort(),
        }
    }
}

/// Marks a step that changes or flushes the disk. Call it directly before the system call, and
/// handle its error like that call's.
///
/// `UNDERSTUDY_TEST_STEP=NAME:COUNT:FAULT` fails the COUNTth step called NAME, once. A COUNT such
/// as `3,4` fails several steps. FAULT is `crash`, `enospc` or `eio`. With any value, every step is
/// printed to standard error, so a test can list the steps of a procedure with
/// `UNDERSTUDY_TEST_STEP=trace`.
///
/// `UNDERSTUDY_TEST_STEP_FILE=FILE` takes the same setting from FILE, so that a test can arm a
/// running process. Steps are counted only while the file exists, and the file is removed when the
/// fault triggers.
///
/// # Errors
/// The injected error. Release builds never fail.
#[inline]
pub fn inject_disk_fault_at(name: &str) -> Result<(), Errno> {
    if !cfg!(debug_assertions) {
        return Ok(());
    }
    static SETTING: OnceLock<Option<String>> = OnceLock::new();
    static SEEN: AtomicU64 = AtomicU64::new(0);
    static FILE: OnceLock<Option<String>> = OnceLock::new();
    let file = FILE.get_or_init(|| read_test_variable("UNDERSTUDY_TEST_STEP_FILE"));
    let fixed = SETTING.get_or_init(|| read_test_variable("UNDERSTUDY_TEST_STEP"));
    let read_file = || std::fs::read_to_string(file.as_ref()?).ok();
    let Some(setting) = fixed.clone().or_else(read_file) else {
        return Ok(());
    };
    // Print directly, because short-lived commands install no `tracing` subscriber.
    let print = |line: String| drop(std::io::stderr().write_all(line.as_bytes()));
    print(format!("test step: {name}\n"));
    let [wanted, count, fault] = setting.split(':').collect::<Vec<_>>()[..] else {
        return Ok(());
    };
    let is_selected = |step: u64| count.split(',').any(|count| count.parse() == Ok(step));
    if wanted != name || !is_selected(SEEN.fetch_add(1, SeqCst) + 1) {
        return Ok(());
    }
    print(format!("test fault: {setting}\n"));
    if let Some(file) = file {
        // Ignore errors: there is no file if the setting came from `UNDERSTUDY_TEST_STEP`.
        let _ = std::fs::remove_file(file);
    }
    match fault {
        "enospc" => Err(Errno::NOSPC),
        "eio" => Err(Errno::IO),
        _ => std::process::abort(),
    }
}

/// Returns the checkpoint interval. `UNDERSTUDY_TEST_CHECKPOINT=300ms` overrides it.
pub fn checkpoint_interval() -> Duration {
    checkpoint_interval_override().unwrap_or(crate::limits::CHECKPOINT_INTERVAL)
}

/// Returns the interval of light checkpoints. `UNDERSTUDY_TEST_CHECKPOINT` overrides it too.
pub fn light_checkpoint_interval() -> Duration {
    checkpoint_interval_override().unwrap_or(crate::limits::LIGHT_CHECKPOINT_INTERVAL)
}

fn checkpoint_interval_override() -> Option<Duration> {
    static INTERVAL: OnceLock<Option<Duration>> = OnceLock::new();
    *INTERVAL.get_or_init(|| {
        let interval = read_test_variable("UNDERSTUDY_TEST_CHECKPOINT")
            .and_then(|text| humantime::parse_duration(&text).ok());
        if let Some(interval) = interval {
            tracing::warn!(?interval, "fault injection: checkpoint interval overridden");
        }
        interval
    })
}

/// Returns true if `UNDERSTUDY_TEST_NO_PERIODIC_FLUSH` is set. That flush would hide a missing one,
/// and so would the periodic rings of a doorbell.
pub fn is_periodic_flush_disabled() -> bool {
    read_test_variable("UNDERSTUDY_TEST_NO_PERIODIC_FLUSH").is_some()
}

/// Returns true if `UNDERSTUDY_TEST_DOORBELL` is set. The engine then receives `syncfs` as it does
/// on old kernels.
pub fn is_doorbell_forced() -> bool {
    read_test_variable("UNDERSTUDY_TEST_DOORBELL").is_some()
}

/// Delays a flush that the primary waits for, if `UNDERSTUDY_TEST_FSYNC_DELAY` is set.
///
/// The value is a duration such as `5s` or `20ms`. With `1h:2`, the first two flushes are not
/// delayed.
///
/// With `UNDERSTUDY_TEST_FLUSH_HOLD=PREFIX`, a flush of `directory` blocks while the file
/// `PREFIX-DIRECTORY` exists. It first writes to that file, to show that it is blocked.
pub fn delay_flush(directory: &str) {
    block_while_held(directory);
    static DELAY: OnceLock<(Duration, u32)> = OnceLock::new();
    static FLUSHES: AtomicU32 = AtomicU32::new(0);
    let (delay, undelayed) = *DELAY.get_or_init(|| {
        let text = read_test_variable("UNDERSTUDY_TEST_FSYNC_DELAY").unwrap_or_default();
        let (delay, undelayed) = text.split_once(':').unwrap_or((&text, "0"));
        let delay = humantime::parse_duration(delay).unwrap_or_default();
        if !delay.is_zero() {
            tracing::warn!(?delay, "fault injection: every flush is delayed");
        }
        (delay, undelayed.parse().unwrap_or(0))
    });
    if !delay.is_zero() && FLUSHES.fetch_add(1, Relaxed) >= undelayed {
        std::thread::sleep(delay);
    }
}

/// The environment variable of [`block_while_held`].
pub const HOLD_VARIABLE: &str = "UNDERSTUDY_TEST_FLUSH_HOLD";

/// With `UNDERSTUDY_TEST_FLUSH_HOLD=PREFIX`, blocks while the file `PREFIX-NAME` exists. It first
/// writes to that file, to show that it is blocked.
pub fn block_while_held(name: &str) {
    static HOLD: OnceLock<Option<String>> = OnceLock::new();
    if let Some(prefix) = HOLD.get_or_init(|| read_test_variable(HOLD_VARIABLE)) {
        let path = format!("{prefix}-{name}");
        if let Ok(mut file) = std::fs::File::options().write(true).open(&path) {
            tracing::warn!(name, "fault injection: held");
            let _ = file.write_all(b"held");
            while std::path::Path::new(&path).exists() {
                std::thread::sleep(Duration::from_millis(5));
            }
        }
    }
}

/// Sleeps for the duration in the environment variable `variable`, such as `3s`, if it is set.
pub fn sleep_if_env_set(variable: &str) {
    if let Some(delay) =
        read_test_variable(variable).and_then(|text| humantime::parse_duration(&text).ok())
    {
        tracing::warn!(
            variable,
            ?delay,
            "fault injection: sleeping for the configured delay"
        );
        std::thread::sleep(delay);
    }
}

/// Blocks while the file named by the environment variable `variable` exists, or until
/// `should_stop` returns true.
pub fn hold(variable: &str, should_stop: impl Fn() -> bool) {
    let Some(path) = read_test_variable(variable) else {
        return;
    };
    tracing::warn!(
        variable,
        "fault injection: blocked until the file is removed"
    );
    while std::path::Path::new(&path).exists() && !should_stop() {
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Returns the boot ID from `UNDERSTUDY_TEST_BOOT_ID=TEXT`, which simulates a reboot.
pub fn boot_id_override() -> Option<String> {
    read_test_variable("UNDERSTUDY_TEST_BOOT_ID")
}
