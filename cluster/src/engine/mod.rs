//! The daemon's interface to engines. An engine is a separate process that keeps running when the
//! daemon exits, and that the next daemon reattaches to.
//!
//! - `spec` defines the file that the daemon writes for an engine, and `run` turns it into a call
//!   of `fsrepl::engine` in the engine's process.
//! - `process` starts, finds and stops an engine, and determines why it exited. It receives the
//!   engine's status (`fsrepl::engine::control::api`) by long polling on the control socket.
//! - `rehearsal` tests whether the engine of a new primary could be started.
//! - `settings` reports and updates the settings of a running engine, and `session` holds those
//!   that are fixed for one replication session.
//! - `health` measures whether the engine and its disks respond.
//! - `service_guard` renews the virtual IPs, and ends the service when the engine is fenced.
//! - `arbitration` contains the requests that an engine makes without the daemon, to the peer and
//!   the quorum.

mod arbitration;
mod health;
mod link_choice;
mod process;
mod rehearsal;
mod run;
mod service_guard;
mod session;
mod settings;
mod spec;

pub use health::PROBE_INTERVAL;
pub use link_choice::LinkAdvice;

pub use process::{
    Engine, EngineExit, EnginePaths, ProcessEvent, is_daemon_managed, rotate_stderr_log,
};
pub use rehearsal::rehearse_start;
pub use run::{PeerDialer, load_key_ring, rehearse, run};
pub use session::OutdatedSetting;
pub use settings::{RunningSettings, SettingsRequest, has_settings_socket, request_settings};
pub use spec::{EngineSpec, GenerationSpec, RoleSpec};

use fsrepl::engine::control::api::{RecordResponse, Request};
use fsrepl_types::report::Failure;
use serde::de::DeserializeOwned;
use std::path::Path;
use std::time::Duration;

/// The timeout for a request to an engine, which responds from memory or after one disk write.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(25);

/// Sends a request to the engine of `module` and returns its response.
pub fn call_engine<A: DeserializeOwned>(
    run: &Path,
    module: &str,
    request: &Request,
) -> Result<A, Failure> {
    fsrepl::engine::control::call_engine(run, module, request, REQUEST_TIMEOUT)
}

/// Makes the engine record a change of its replica state. The change is durable when this returns.
///
/// # Errors
/// Returns `TimedOut` after `disk_timeout` at the latest. The engine may still complete the write,
/// as after a crash, so the caller must rely on neither the old nor the new state.
pub fn record_identity_change(
    run: &Path,
    module: &str,
    change: &fsrepl_types::identity::IdentityChange,
    disk_timeout: Duration,
) -> Result<(), Failure> {
    let request = Request::Record {
        change: change.clone(),
    };
    let timeout = disk_timeout.min(REQUEST_TIMEOUT);
    fsrepl::engine::control::call_engine::<RecordResponse>(run, module, &request, timeout).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use fsrepl_types::identity::IdentityChange;
    use fsrepl_types::report::FailureKind;
    use std::os::unix::net::UnixListener;

    #[test]
    fn unanswered_identity_change_times_out() {
        let run = tempfile::tempdir().unwrap();
        let _engine = UnixListener::bind(run.path().join("app.sock")).unwrap();
        let timeout = Duration::from_millis(50);
        let result = record_identity_change(run.path(), "app", &IdentityChange::Resign, timeout);
        assert_eq!(result.unwrap_err().kind, FailureKind::TimedOut);
    }
}
