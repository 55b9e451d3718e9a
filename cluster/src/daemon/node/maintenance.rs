//! Whether this node is in maintenance, and whether a package manager is running on it.

use crate::state_file;
use fsrepl::os::durable;
use fsrepl::os::process::ProcessIdentity;
use parking_lot::Mutex;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

/// The file in the state directory that exists while the node is in maintenance.
const MARKER_FILE: &str = "maintenance";
/// The file in the run directory that identifies the package managers. It lets the next daemon
/// continue if one of them upgrades understudy.
const PACKAGE_RUN_FILE: &str = "package-run.json";

/// The node-wide state of maintenance.
pub struct MaintenanceState {
    state: PathBuf,
    is_on: AtomicBool,
    /// Serialises the changes of the marker. Module threads never take it.
    marker_lock: Mutex<()>,
    package_run_path: PathBuf,
    /// There are several if a package script runs the package manager itself.
    package_managers: Mutex<Vec<ProcessIdentity>>,
}

impl MaintenanceState {
    /// Reads the state that earlier daemons have left.
    pub fn load(state: &Path, run: &Path) -> MaintenanceState {
        let package_run_path = run.join(PACKAGE_RUN_FILE);
        let recorded = fs::read(&package_run_path).ok();
        // Assuming maintenance after an error would stop the running applications.
        let marker = state_file::read(&state.join(MARKER_FILE)).unwrap_or_default();
        MaintenanceState {
            state: state.to_owned(),
            is_on: AtomicBool::new(marker.is_some()),
            marker_lock: Mutex::default(),
            package_run_path,
            package_managers: Mutex::new(
                recorded
                    .and_then(|text| serde_json::from_slice(&text).ok())
                    .unwrap_or_default(),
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

    /// Records that the package manager `pid` begins or has finished running package scripts.
    pub fn record_package_run(&self, pid: u32, is_finished: bool) {
        let mut managers = self.package_managers.lock();
        managers.retain(|process| process.pid != pid && process.is_alive());
        managers.extend(ProcessIdentity::from_pid(pid).filter(|_| !is_finished));
        // Without the file, a restart of the daemon only removes the scratch layers early.
        let _ = match serde_json::to_vec(&*managers) {
            Ok(text) if !managers.is_empty() => {
                durable::replace_without_flush(&self.package_run_path, &text)
            }
            _ => fs::remove_file(&self.package_run_path),
        };
    }

    /// Returns true while a package manager runs. A killed one counts as finished.
    pub fn has_package_run(&self) -> bool {
        let mut managers = self.package_managers.lock();
        managers.retain(|process| process.is_alive());
        !managers.is_empty()
    }
}
