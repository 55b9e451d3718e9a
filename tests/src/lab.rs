//! The environment of one scenario: its scratch directory, deadline and cleanup.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

/// The resources on this machine that belong to one scenario.
#[derive(Debug)]
pub struct Lab {
    /// An ID of the form `PID-N-NAME`, which is unique on this machine.
    pub id: String,
    /// The scratch directory, which is on a real disk.
    pub dir: PathBuf,
    inits: Mutex<Vec<i32>>,
}

/// The time allowed for a scenario's thread to exit after its hosts have been powered off.
const THREAD_EXIT_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of bytes printed from the end of each log.
const LOG_TAIL: usize = 9000;

static NEXT: AtomicU32 = AtomicU32::new(0);

/// Runs `body` as the scenario `name`. After `limit`, its hosts are powered off and the test fails.
pub fn run_scenario(name: &str, limit: Duration, body: impl FnOnce(&Arc<Lab>) + Send + 'static) {
    testbed::require_root();
    // Build the binary first, so that compiling does not count towards the deadline.
    understudy_binary();
    let lab = Lab::new(name);
    let (done, results) = channel();
    let thread_lab = lab.clone();
    let thread = std::thread::Builder::new()
        .name(name.to_owned())
        .spawn(move || {
            let result =
                std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| body(&thread_lab)));
            // The receiver has been dropped if the deadline has already passed.
            let _ = done.send(result);
        })
        .expect("start the scenario's thread");
    let result = match results.recv_timeout(limit) {
        Ok(result) => result,
        Err(RecvTimeoutError::Timeout) => {
            eprintln!("{name}: timed out after {limit:?}; powering off its hosts");
            lab.print_logs();
            lab.power_off_hosts();
            let _ = results.recv_timeout(THREAD_EXIT_TIMEOUT);
            lab.remove_scratch_dir();
            panic!("{name}: timed out after {limit:?}");
        }
        Err(RecvTimeoutError::Disconnected) => panic!("{name}: the thread exited without a result"),
    };
    thread.join().expect("the body's panic was caught above");
    if result.is_err() {
        lab.print_logs();
    }
    lab.power_off_hosts();
    lab.remove_scratch_dir();
    if let Err(panic) = result {
        std::panic::resume_unwind(panic);
    }
}

impl Lab {
    /// Creates a lab with a new scratch directory.
    pub fn new(name: &str) -> Arc<Lab> {
        remove_stale_scratch_dirs();
        let id = format!(
            "{}-{}-{name}",
            std::process::id(),
            NEXT.fetch_add(1, Ordering::Relaxed)
        );
        let dir = scratch_root().join(&id);
        fs::create_dir_all(&dir)
            .unwrap_or_else(|e| panic!("create {}: {e}; set UNDERSTUDY_TEST_DIR", dir.display()));
        Arc::new(Lab {
            id,
            dir,
            inits: Mutex::new(Vec::new()),
        })
    }

    /// Registers the init process of a host, so that it can be killed at the deadline.
    pub(crate) fn register_host_init(&self, init: i32) {
        self.inits
            .lock()
            .expect("the lock is not poisoned")
            .push(init);
    }

    /// Unregisters a host that has been powered off.
    pub(crate) fn unregister_host_init(&self, init: i32) {
        self.inits
            .lock()
            .expect("the lock is not poisoned")
            .retain(|&known| known != init);
    }

    /// Empties the scratch directory, for scenarios that start over with new hosts.
    pub fn clear_scratch_dir(&self) {
        let Ok(entries) = fs::read_dir(&self.dir) else {
            return;
        };
        entries
            .flatten()
            .for_each(|entry| remove_tree(&entry.path()));
    }

    fn power_off_hosts(&self) {
        let inits = std::mem::take(&mut *self.inits.lock().expect("the lock is not poisoned"));
        for init in inits {
            crate::hosts::send_signal(init, rustix::process::Signal::KILL);
        }
    }

    /// Prints the end of every log to stderr.
    pub fn print_logs(&self) {
        let run_dirs = fs::read_dir(&self.dir)
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path().join("run"));
        for directory in std::iter::once(self.dir.clone()).chain(run_dirs) {
            print_logs_in(&directory);
        }
    }

    fn remove_scratch_dir(&self) {
        if std::env::var_os("UNDERSTUDY_KEEP").is_some() {
            eprintln!("kept: {}", self.dir.display());
        } else {
            remove_tree(&self.dir);
        }
    }
}

fn print_logs_in(directory: &Path) {
    let Ok(entries) = fs::read_dir(directory) else {
        return;
    };
    for entry in entries
        .flatten()
        .filter(|e| e.path().extension().is_some_and(|x| x == "log"))
    {
        let text = fs::read(entry.path()).unwrap_or_default();
        let tail = &text[text.len().saturating_sub(LOG_TAIL)..];
        eprintln!(
            "--- {}\n{}",
            entry.path().display(),
            String::from_utf8_lossy(tail)
        );
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        self.power_off_hosts();
        if std::env::var_os("UNDERSTUDY_KEEP").is_none() {
            remove_tree(&self.dir);
        }
    }
}

/// Returns the parent of the scratch directories, which must be on a disk. Each user has a separate
/// one, because other users cannot write to root's.
fn scratch_root() -> PathBuf {
    if let Some(dir) = std::env::var_os("UNDERSTUDY_TEST_DIR") {
        return dir.into();
    }
    match rustix::process::geteuid().as_raw() {
        0 => "/var/tmp/understudy-tests".into(),
        // Some container images allow only root to write to /var/tmp.
        uid => std::env::temp_dir().join(format!("understudy-tests-{uid}")),
    }
}

/// Removes the directories of test processes that have exited. Their hosts are already gone,
/// because a host's init process exits when the pipe from its test process closes.
fn remove_stale_scratch_dirs() {
    static ONCE: OnceLock<()> = OnceLock::new();
    ONCE.get_or_init(|| {
        let Ok(entries) = fs::read_dir(scratch_root()) else {
            return;
        };
        for entry in entries.flatten() {
            let name = entry.file_name();
            let owner = name
                .to_string_lossy()
                .split('-')
                .next()
                .and_then(|pid| pid.parse::<u32>().ok());
            let alive = owner.is_none_or(|pid| Path::new(&format!("/proc/{pid}")).exists());
            if !alive {
                remove_tree(&entry.path());
            }
        }
    });
}

/// Runs `rm -rf`. Unlike the standard library, it can remove paths longer than `PATH_MAX`.
pub fn remove_tree(path: &Path) {
    let status = Command::new("rm")
        .arg("-rf")
        .arg("--one-file-system")
        .arg(path)
        .stderr(Stdio::null())
        .status();
    if !status.is_ok_and(|s| s.success()) {
        // Inode flags set by a test may prevent the removal.
        let _ = Command::new("chattr")
            .args(["-R", "-f", "-i", "-a"])
            .arg(path)
            .status();
        let _ = Command::new("rm")
            .arg("-rf")
            .arg("--one-file-system")
            .arg(path)
            .status();
    }
}

/// Returns the path of the `understudy` binary: `UNDERSTUDY_BIN`, or else the workspace's binary,
/// built with the same profile as this test.
pub fn understudy_binary() -> &'static Path {
    static PATH: OnceLock<PathBuf> = OnceLock::new();
    PATH.get_or_init(|| {
        if let Some(path) = std::env::var_os("UNDERSTUDY_BIN") {
            return PathBuf::from(path);
        }
        // `cargo test` builds a package's binaries only for that package's own tests.
        let mut build = Command::new(env!("CARGO"));
        // Build the `exit_codes` test, because that also builds the binary. Select the whole
        // workspace, because a single package would resolve different features and rebuild all
        // dependencies.
        build.args([
            "test",
            "--quiet",
            "--workspace",
            "--no-run",
            "--test",
            "exit_codes",
        ]);
        build.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."));
        if !cfg!(debug_assertions) {
            build.arg("--release");
        }
        let target = cargo_profile_dir();
        build.arg("--target-dir").arg(
            target
                .parent()
                .expect("the profile's directory has a parent"),
        );
        assert!(
            build.status().expect("run cargo").success(),
            "failed to build the understudy binary"
        );
        target.join("understudy")
    })
}

/// Returns the path of the helper that runs inside hosts (`hand.rs`): `UNDERSTUDY_HAND`, or else
/// the one in the build directory.
pub fn helper_binary() -> PathBuf {
    std::env::var_os("UNDERSTUDY_HAND")
        .map_or_else(|| cargo_profile_dir().join("hand"), PathBuf::from)
}

/// Returns the workspace's `target` directory.
pub(crate) fn target_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../target")
}

/// Returns the directory of the tools that `tests/setup` has built. A guest has it under another
/// path, which `UNDERSTUDY_TOOLS` contains.
pub(crate) fn tools_dir() -> PathBuf {
    std::env::var_os("UNDERSTUDY_TOOLS")
        .map_or_else(|| target_dir().join("tools/bin"), PathBuf::from)
}

/// Returns the path of a tool that `tests/setup` has built.
pub fn tool_path(name: &str) -> PathBuf {
    let path = tools_dir().join(name);
    assert!(path.exists(), "{name} is missing: run tests/setup");
    path
}

/// Returns `target/PROFILE`, which contains this test's executable or, for a test,
/// `build/PACKAGE/HASH/out`.
fn cargo_profile_dir() -> PathBuf {
    let exe = std::env::current_exe().expect("find the current executable");
    let dir = exe.parent().expect("the executable has a parent directory");
    if dir.ends_with("out") {
        dir.ancestors()
            .nth(4)
            .expect("cargo has built this executable")
            .to_owned()
    } else {
        dir.to_owned()
    }
}
