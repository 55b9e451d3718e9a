//! A replica on this node, from what an operator types: its name, its directory in whatever way it is written, or a module's.

use crate::args::Global;
use crate::engine::{self, Request};
use crate::node;
use cluster::api::{Forwarded, ToEngine};
use fsrepl::report::{Failure, FailureKind};
use serde::de::DeserializeOwned;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Where its engine is asked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Replica {
    /// Straight through its socket on this node.
    Here(String),
    /// Through the daemon, on the node where the module leads; of several directories only that one, if one is named.
    Module(String, Option<String>),
}

impl Replica {
    /// The one that is meant.
    pub fn find(word: &str, directory: Option<&str>, global: &Global) -> Result<Replica, Failure> {
        let running = engine::list(&global.run)?;
        let status = match node::status(global, Some(word)) {
            Ok(status) => Some(status),
            Err(failure) if node::is_away(&failure) => None,
            Err(failure) => return Err(failure),
        };
        let Some(module) = status.as_ref().and_then(|status| status.module(word)) else {
            let name = self::running(word, &running);
            if status.is_some() && !running.contains(&name) {
                // Neither a module nor an engine: the daemon's words name those there are.
                node::module(global, word)?;
            }
            if let Some(directory) = directory {
                let why = format!(
                    "{name} is no module of a daemon that answers here, and replicates one directory"
                );
                return Err(Failure::new(
                    FailureKind::Usage,
                    format!("cannot choose {directory}"),
                    why,
                    "leave out --directory",
                ));
            }
            return Ok(Replica::Here(name));
        };
        if directory.is_some() || module.directories.len() > 1 {
            return Ok(Replica::Module(word.into(), directory.map(str::to_owned)));
        }
        // Whoever leads here is asked straight: with no limit of time but the caller's.
        let leads_here = module
            .leader()
            .is_some_and(|leader| leader.node == module.node);
        Ok(if leads_here && running.contains(&module.name) {
            Replica::Here(word.into())
        } else {
            Replica::Module(word.into(), None)
        })
    }

    pub fn name(&self) -> &str {
        match self {
            Replica::Here(name) | Replica::Module(name, _) => name,
        }
    }

    /// Returns the engines of a module's other directories that a request to `self` does not reach.
    /// Without a daemon, the module's name addresses only the engine of its first directory.
    pub fn siblings(&self, global: &Global) -> Result<Vec<Replica>, Failure> {
        let Replica::Here(name) = self else {
            return Ok(Vec::new());
        };
        let prefix = format!("{name}:");
        let engines = engine::list(&global.run)?.into_iter().filter(|engine| {
            engine.starts_with(&prefix) && cluster::engine::is_of_a_module(&global.run, engine)
        });
        Ok(engines.map(Replica::Here).collect())
    }

    /// Asks its engine.
    pub fn ask<A: DeserializeOwned>(
        &self,
        request: Request,
        timeout: Duration,
        global: &Global,
    ) -> Result<A, Failure> {
        match self {
            Replica::Here(name) => engine::ask(&global.run, name, &request, timeout),
            Replica::Module(name, directory) => {
                let to = ToEngine {
                    module: name.clone(),
                    node: None,
                    directory: directory.clone(),
                    request,
                };
                node::ask(global, &cluster::api::Request::Engine(to), timeout)
                    .map(|answer: Forwarded<A>| answer.answer)
            }
        }
    }
}

/// The directory without symbolic links and dots.
pub fn directory(dir: &Path) -> Result<PathBuf, Failure> {
    canonical(dir).map_err(|error| {
        let cure = match error.kind() {
            io::ErrorKind::NotFound => "create the directory, or name the right one",
            _ => "name a directory that this user can reach",
        };
        Failure::new(
            FailureKind::Failed,
            format!("cannot use {}", dir.display()),
            error.to_string(),
            cure,
        )
    })
}

/// Also for a directory below a mount whose process was killed: its parent is still there.
fn canonical(dir: &Path) -> io::Result<PathBuf> {
    match dir.canonicalize() {
        Err(error) if error.kind() == io::ErrorKind::NotConnected => {
            let absolute = std::path::absolute(dir)?;
            match (absolute.parent(), absolute.file_name()) {
                (Some(parent), Some(name)) => Ok(parent.canonicalize()?.join(name)),
                _ => Err(error),
            }
        }
        other => other,
    }
}

/// The name of a replica: the given one, else its directory.
pub fn replica(given: Option<&str>, dir: &Path) -> String {
    given.map_or_else(|| dir.to_string_lossy().into_owned(), str::to_owned)
}

/// A running replica by its name, or by its directory in whatever way it is written.
pub fn running(word: &str, running: &[String]) -> String {
    if running.iter().any(|name| name == word) {
        return word.into();
    }
    match canonical(Path::new(word)) {
        Ok(dir) if running.iter().any(|name| Path::new(name) == dir) => {
            dir.to_string_lossy().into_owned()
        }
        _ => word.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_name_is_the_canonical_directory() {
        let tmp = tempfile::tempdir().expect("a directory");
        let real = tmp.path().canonicalize().expect("it exists");
        std::fs::create_dir(real.join("data")).expect("made");
        std::os::unix::fs::symlink("data", real.join("link")).expect("made");
        let dir = directory(&real.join("./link/../link")).expect("it exists");
        assert_eq!(dir, real.join("data"));
        assert_eq!(replica(None, &dir), dir.to_string_lossy());
        assert_eq!(replica(Some("db"), &dir), "db");
        let names = vec![dir.to_string_lossy().into_owned(), "db".to_owned()];
        assert_eq!(
            running(&real.join("link").to_string_lossy(), &names),
            names[0]
        );
        assert_eq!(running("db", &names), "db");
        assert_eq!(running("unknown", &names), "unknown");
    }

    #[test]
    fn a_missing_directory_is_named() {
        let failure = directory(Path::new("/nowhere/at/all")).expect_err("it is missing");
        assert_eq!(failure.kind.exit_code(), 1);
        assert!(failure.to_string().contains("/nowhere/at/all"));
    }
}
