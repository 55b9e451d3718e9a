//! The configuration: `cluster.toml`, and `modules/NAME/module.toml` with the module's scripts next
//! to it.
//!
//! These types hold validated values. All references are resolved and all defaults are filled in,
//! so users of the types need no further checks.
//!
//! [`templates`] and [`import`] generate module files, from the built-in templates and from the
//! configuration of other products.

pub mod access;
pub mod accounts;
pub mod add_volume;
mod backup;
pub mod changes;
pub mod check;
mod cluster;
pub mod compare;
pub mod create;
pub mod disks;
pub mod edit;
pub mod environment;
pub mod exclude;
pub mod import;
pub mod jobs;
pub mod limits;
pub mod load;
pub mod lookup;
mod module;
pub mod notification;
mod parse;
pub mod ports;
pub mod push;
mod read;
pub mod reload;
pub mod secrets;
pub mod settings;
mod system;
pub mod templates;
#[cfg(test)]
mod tests;
pub mod topology;
pub mod writers;

pub use backup::{Backup, Schedule};
pub use cluster::{
    Cluster, ConsoleCertificate, Etcd, Fence, Network, NodeConfig, Notify, Ports, Quorum,
    QuorumBackend, Smtp,
};
pub use load::{load_cluster, load_cluster_and_modules, load_module};
pub use module::{
    AddressLossPolicy, AddressScript, Affinity, Application, BalanceRule, Boot, Check, CheckKind,
    CheckTiming, FailurePolicy, Farm, Launch, Module, ModuleKind, Protocol, ReplicateConfig,
    SYSTEM_TEMPLATE, Threshold, VirtualIp, default_volume_directory,
};
pub use parse::{
    has_ambiguous_time_unit, is_valid_hostname, is_valid_name, parse_duration, parse_host_address,
    parse_rate, parse_size, parse_unlimited_duration,
};

use serde::{Deserialize, Serialize};
use std::fmt;
use std::path::{Path, PathBuf};

/// An error in a configuration file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    pub file: PathBuf,
    /// The line number, starting at 1, or 0 if the error concerns the whole file.
    pub line: usize,
    /// The dotted key, such as `check.timeout`, or empty if the error concerns no particular key.
    pub key: String,
    /// A description of the value that was found. For [`ProblemKind::Other`], a sentence that
    /// states the problem.
    pub found: String,
    /// A description of the expected value. For [`ProblemKind::Other`], the correction, which may
    /// be empty.
    pub expected: String,
    /// Selects the wording of the message.
    #[serde(skip)]
    pub kind: ProblemKind,
}

/// A value that is valid, but almost certainly does not mean what its author intended.
///
/// A file with one still loads, so that an upgrade stops no module. Checks refuse it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mistake {
    /// The dotted key, and a sentence about its value.
    pub text: String,
    /// The correction.
    pub hint: String,
}

/// The class of a [`Problem`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ProblemKind {
    /// A key has an invalid value: "found X, expected Y".
    #[default]
    InvalidValue,
    /// A required key is absent: "this key is missing; set it to Y".
    MissingKey,
    /// Any other problem, such as a conflict between two settings.
    Other,
}

impl Problem {
    /// Creates a problem that concerns a whole file or directory. `hint` may be empty.
    fn in_file(file: &Path, text: impl Into<String>, hint: impl Into<String>) -> Problem {
        Problem {
            file: file.into(),
            line: 0,
            key: String::new(),
            found: text.into(),
            expected: hint.into(),
            kind: ProblemKind::Other,
        }
    }

    /// Formats the key, if any, and the problem, without the file and the line.
    pub fn message(&self) -> String {
        let (found, expected) = (&self.found, &self.expected);
        let text = match self.kind {
            ProblemKind::InvalidValue => format!("found {found}, expected {expected}"),
            ProblemKind::MissingKey => format!("this key is missing; set it to {expected}"),
            ProblemKind::Other if expected.is_empty() => found.clone(),
            ProblemKind::Other => format!("{found}; {expected}"),
        };
        if self.key.is_empty() {
            text
        } else {
            format!("{}: {text}", self.key)
        }
    }

    /// Formats the first problem, followed by the number of further problems.
    pub fn summarize(problems: &[Problem]) -> String {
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
        write!(f, " {}", self.message())
    }
}
