//! Whether this node is in maintenance, and whether a package manager is running on it (ADR 98).

use crate::module::process::{ProcessIdentity, ProcessStat};
use fsrepl::durable;
use parking_lot::Mutex;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

/// The file in the state directory that exists while the node is in maintenance.
const MARKER_FILE: &str = "maintenance";
/// The file in the run directory that identifies the package manager. It lets the next daemon
/// continue if that package manager upgrades understudy.
const PACKAGE_RUN_FILE: &str = "package-run.json";

/// The node-wide state of maintenance.
pub struct MaintenanceState {
    state: PathBuf,
    is_on: AtomicBool,
    /// Serialises the changes of the marker. Module threads never take it.
    marker_lock: Mutex<()>,
    package_run_path: PathBuf,
    package_manager: Mutex<Option<ProcessIdentity>>,
}

impl MaintenanceState {
    /// Reads the state that earlier daemons have left.
    pub fn load(state: &Path, run: &Path) -> MaintenanceState {
        let package_run_path = run.join(PACKAGE_RUN_FILE);
        let recorded = fs::read(&package_run_path).ok();
        MaintenanceState {
            state: state.to_owned(),
            is_on: AtomicBool::new(state.join(MARKER_FILE).exists()),
            marker_lock: Mutex::default(),
            package_run_path,
            package_manager: Mutex::new(
                recorded.and_then(|text| serde_json::from_slice(&text).ok()),
            ),
        }
    }

    /// Returns true if this node is in maintenance.
    pub fn is_on(&self) -> bool {
        self.is_on.load(SeqCst)
    }

    /// Durably begins or ends the maintenance. Returns true if the setting has changed.
    pub fn set(&self, is_on: bool) -> io::Result<bool> {
        let _guard = self.marker_lock.lock();
        if self.is_on() == is_on {
            return Ok(false);
        }
        let marker = self.state.join(MARKER_FILE);
        if is_on {
            durable::replace_file(&marker, b"")?;
        } else {
            match fs::remove_file(&marker) {
                Err(err) if err.kind() != io::ErrorKind::NotFound => return Err(err),
                _ => File::open(&self.state)?.sync_all()?,
            }
        }
        self.is_on.store(is_on, SeqCst);
        Ok(true)
    }

    /// Records the package manager that runs package scripts, or with `None` that it has finished.
    pub fn set_package_manager(&self, process: Option<ProcessIdentity>) {
        *self.package_manager.lock() = process;
        // Without the file, a restart of the daemon only removes the scratch layers early.
        let _ = match process.and_then(|process| serde_json::to_vec(&process).ok()) {
            Some(text) => durable::replace_without_flush(&self.package_run_path, &text),
            None => fs::remove_file(&self.package_run_path),
        };
    }

    /// Returns true while package scripts may run. A killed package manager counts as finished.
    pub fn expects_package_scripts(&self) -> bool {
        let is_alive = |process: ProcessIdentity| {
            ProcessStat::read(process.pid)
                .is_some_and(|stat| stat.start == process.start && !stat.has_exited())
        };
        let mut manager = self.package_manager.lock();
        *manager = manager.filter(|process| is_alive(*process));
        self.is_on() || manager.is_some()
    }
}
