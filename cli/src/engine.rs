//! The only place where this crate calls the entry points of the replication engine (`fsrepl`).

use fsrepl_net::wire::keys::{Auth, KeyError, KeyRing};
use fsrepl_types::report::{Failure, FailureKind, hint_for_io_error};
use serde::de::DeserializeOwned;
use std::path::Path;
use std::time::Duration;

pub use fsrepl::engine::control::api::{self, Request};
pub use fsrepl::engine::{primary, secondary};

/// Loads the keys from the file `key`. Without a file, returns `Auth::Insecure`. Argument parsing
/// has ensured that `--insecure` was given in that case.
pub fn load_auth_keys(key: Option<&Path>) -> Result<Auth, Failure> {
    let Some(file) = key else {
        return Ok(Auth::Insecure);
    };
    match KeyRing::load(file) {
        Ok(ring) => Ok(Auth::from(ring)),
        Err(err) => {
            let hint = match &err {
                KeyError::Io { source, .. } if source.kind() != std::io::ErrorKind::NotFound => {
                    hint_for_io_error(source, "check the path and the permissions of the file")
                }
                // This message already includes the command that corrects the mode.
                KeyError::Mode { .. } => "",
                _ => "create one with `understudy keygen FILE` and copy it to both nodes",
            };
            Err(Failure::new(
                FailureKind::Usage,
                "cannot use --key",
                err.to_string(),
                hint,
            ))
        }
    }
}

/// Creates a key file. An existing file is never overwritten.
pub fn generate_key_file(file: &Path) -> Result<(), Failure> {
    KeyRing::generate_file(file).map(|_| ()).map_err(|err| {
        let hint = match &err {
            KeyError::Io { source, .. } => hint_for_io_error(
                source,
                "specify a new file in an existing, writable directory",
            ),
            _ => "",
        };
        Failure::new(
            FailureKind::Failed,
            "key generation failed",
            err.to_string(),
            hint,
        )
    })
}

/// Returns the names of the replicas whose engines are running on this node.
pub fn list_running_engines(run: &Path) -> Result<Vec<String>, Failure> {
    Ok(fsrepl::engine::control::list_running_engines(run))
}

/// Sends a request to the engine `name` and returns its response.
pub fn call_engine<A: DeserializeOwned>(
    run: &Path,
    name: &str,
    request: &Request,
    timeout: Duration,
) -> Result<A, Failure> {
    fsrepl::engine::control::call_engine(run, name, request, timeout)
}
