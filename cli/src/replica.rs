//! Resolves a command-line argument to a replica. The argument can be a replica name, any spelling
//! of its directory, or a module name.

use crate::args::Global;
use crate::engine::{self, Request};
use crate::node;
use cluster_api::{EngineRequest, EngineResponse};
use fsrepl::engine::mount::mountinfo::canonicalize_mount_point;
use fsrepl_types::report::{Failure, FailureKind};
use serde::de::DeserializeOwned;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The route to a replica's engine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Replica {
    /// Directly through the engine's control socket on this node.
    Local(String),
    /// Through the daemon, to the module's primary. The second field optionally selects one of
    /// several directories.
    Module(String, Option<String>),
}

impl Replica {
    /// Resolves `target` and an optional `--directory` to a replica.
    pub fn resolve_target(
        target: &str,
        directory: Option<&str>,
        global: &Global,
    ) -> Result<Replica, Failure> {
        let running = engine::list_running_engines(&global.run)?;
        let status = match node::fetch_cluster_status(global, Some(target)) {
            Ok(status) => Some(status),
            Err(failure) if node::is_daemon_down(&failure) => None,
            Err(failure) => return Err(failure),
        };
        let Some(module) = status.as_ref().and_then(|status| status.module(target)) else {
            let name = self::resolve_running_replica(target, &running);
            if status.is_some() && !running.contains(&name) {
                // The target is neither a module nor an engine. This call fails with an error that
                // lists the existing modules.
                node::fetch_module_status(global, target)?;
            }
            if let Some(directory) = directory {
                let reason = format!(
                    "--directory applies only to modules, and no daemon on this node runs a \
                     module named {name}"
                );
                return Err(Failure::new(
                    FailureKind::Usage,
                    format!("cannot select {directory}"),
                    reason,
                    "omit --directory",
                ));
            }
            return Ok(Replica::Local(name));
        };
        if directory.is_some() {
            return Ok(Replica::Module(target.into(), directory.map(str::to_owned)));
        }
        // Contact a local primary directly, so that only the caller's timeout applies.
        let is_primary_here = module
            .primary_node()
            .is_some_and(|primary| primary.node == module.node);
        Ok(if is_primary_here && running.contains(&module.name) {
            Replica::Local(target.into())
        } else {
            Replica::Module(target.into(), None)
        })
    }

    pub fn name(&self) -> &str {
        match self {
            Replica::Local(name) | Replica::Module(name, _) => name,
        }
    }

    /// Sends a request to the replica's engine.
    pub fn send_request<A: DeserializeOwned>(
        &self,
        request: Request,
        timeout: Duration,
        global: &Global,
    ) -> Result<A, Failure> {
        match self {
            Replica::Local(name) => engine::call_engine(&global.run, name, &request, timeout),
            Replica::Module(name, directory) => {
                let engine_request = EngineRequest {
                    module: name.clone(),
                    node: None,
                    directory: directory.clone(),
                    request,
                };
                node::call_daemon(
                    global,
                    &cluster_api::Request::Engine(engine_request),
                    timeout,
                )
                .map(|response: EngineResponse<A>| response.answer)
            }
        }
    }
}

/// Returns the canonical path of `dir`, without symlinks or dot components.
pub fn canonicalize_directory(dir: &Path) -> Result<PathBuf, Failure> {
    canonicalize_mount_point(dir).map_err(|error| {
        let hint = match error.kind() {
            io::ErrorKind::NotFound => "create the directory, or correct the path",
            io::ErrorKind::InvalidInput => "specify the directory without that link",
            _ => "specify a directory that this user can access",
        };
        Failure::new(
            FailureKind::Failed,
            format!("cannot use {}", dir.display()),
            error.to_string(),
            hint,
        )
    })
}

/// Returns the name of a replica: `given`, or else its directory.
pub fn replica_name(given: Option<&str>, dir: &Path) -> String {
    given.map_or_else(|| dir.to_string_lossy().into_owned(), str::to_owned)
}

/// Returns the name of the running replica that `target` refers to by name or directory, or
/// `target` itself if there is none.
pub fn resolve_running_replica(target: &str, running: &[String]) -> String {
    if running.iter().any(|name| name == target) {
        return target.into();
    }
    match canonicalize_mount_point(Path::new(target)) {
        Ok(dir) if running.iter().any(|name| Path::new(name) == dir) => {
            dir.to_string_lossy().into_owned()
        }
        _ => target.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replica_name_defaults_to_canonical_directory_path() {
        let tmp = tempfile::tempdir().expect("a directory");
        let real = tmp.path().canonicalize().expect("it exists");
        std::fs::create_dir(real.join("data")).expect("made");
        std::os::unix::fs::symlink("data", real.join("link")).expect("made");
        let dir = canonicalize_directory(&real.join("./link/../link")).expect("it exists");
        assert_eq!(dir, real.join("data"));
        assert_eq!(replica_name(None, &dir), dir.to_string_lossy());
        assert_eq!(replica_name(Some("db"), &dir), "db");
        let names = vec![dir.to_string_lossy().into_owned(), "db".to_owned()];
        assert_eq!(
            resolve_running_replica(&real.join("link").to_string_lossy(), &names),
            names[0]
        );
        assert_eq!(resolve_running_replica("db", &names), "db");
        assert_eq!(resolve_running_replica("unknown", &names), "unknown");
    }

    #[test]
    fn error_names_the_missing_directory() {
        let failure = canonicalize_directory(Path::new("/nowhere/at/all"))
            .expect_err("the directory is missing");
        assert_eq!(failure.kind.exit_code(), 1);
        assert!(failure.to_string().contains("/nowhere/at/all"));
    }
}
