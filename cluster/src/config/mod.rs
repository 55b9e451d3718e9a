//! What an administrator writes: `cluster.toml`, and `modules/NAME/module.toml` with the module's scripts beside it.
//!
//! These are the values after validation: every reference is resolved, every default is filled in, and what is here
//! can be used without looking again.

pub mod check;
mod cluster;
pub mod compare;
pub mod create;
pub mod edit;
pub mod limits;
pub mod load;
mod module;
pub mod push;
mod read;
pub mod reload;
mod system;
#[cfg(test)]
mod tests;
mod words;

pub use cluster::{
    Cluster, Etcd, Fence, Http, Network, NodeConfig, Notify, Ports, Quorum, Smtp, Tls,
};
pub use load::{load_all, load_cluster, load_module};
pub use module::{
    AddressScript, Affinity, Application, Balance, Boot, Check, CheckKind, FailurePolicy, Farm,
    Launch, LostAddress, Module, ModuleKind, Protocol, Replicate, Timing, VirtualIp,
};
pub use words::is_name;

use serde::{Deserialize, Serialize};
use std::fmt;
use std::path::PathBuf;

/// A mistake.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    pub file: PathBuf,
    /// In which line, from 1; 0: the file as a whole.
    pub line: usize,
    /// Which key, with the tables around it (`check.timeout`); empty: none in particular.
    pub key: String,
    /// What is there.
    pub found: String,
    /// What belongs there.
    pub expected: String,
}

impl Problem {
    /// The first one, and how many more there are.
    pub fn first(problems: &[Problem]) -> String {
        let first = problems
            .first()
            .map(ToString::to_string)
            .unwrap_or_default();
        if problems.len() > 1 {
            format!("{first} (and {} more)", problems.len() - 1)
        } else {
            first
        }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:", self.file.display())?;
        if self.line > 0 {
            write!(f, "{}:", self.line)?;
        }
        if !self.key.is_empty() {
            write!(f, " {}:", self.key)?;
        }
        write!(f, " found {}, expected {}", self.found, self.expected)
    }
}
