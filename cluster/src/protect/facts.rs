//! The observations about an application. They can be stored as a fixture for the planner.
//!
//! Paths and names are untrusted input, because the service's user chose them. Bytes that are not
//! UTF-8 are replaced by a control character. The command lines of units may contain secrets.

use crate::module::unit_properties::Unit;
use cluster_config::accounts::Account;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::path::PathBuf;

/// Everything that was observed about an application.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Facts {
    /// The host name of this node.
    pub hostname: String,
    /// The units that the operator has named and those that activate them, in the order of
    /// their start.
    pub listed: Vec<String>,
    /// These units and their members.
    pub units: Vec<Unit>,
    pub processes: Vec<Process>,
    pub ports: BTreeSet<Port>,
    /// The ports that the kernel assigns when a program does not choose one.
    pub ephemeral_ports: Option<RangeInclusive<u16>>,
    /// The ID for each value of `User=`.
    pub user_ids: BTreeMap<String, u32>,
    /// The names of these users and of those of the processes. Root and dynamic users have none.
    pub user_names: BTreeMap<u32, String>,
    /// The files that were written during the inspection, or are open or mapped for writing.
    pub written_files: Vec<WrittenFile>,
    /// Files that have changed since the start.
    pub changed_files: Vec<WrittenFile>,
    /// Every directory that was seen in the search for those of the application's users.
    pub searched_directories: BTreeMap<PathBuf, Ownership>,
    /// The paths that each package contains.
    pub packages: BTreeMap<String, Vec<PathBuf>>,
    /// The directories among the paths that units and packages name, each with its real path.
    pub named_directories: BTreeMap<PathBuf, PathBuf>,
    /// The regular files among those paths.
    pub named_files: BTreeSet<PathBuf>,
    /// The scan of each directory that would be replicated.
    pub scans: BTreeMap<PathBuf, DirectoryScan>,
    /// The roots of the walks that have reached a limit, or skipped an unprintable name.
    pub incomplete_walks: BTreeSet<PathBuf>,
}

/// A process of a unit. A value is `None` if it could not be read.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Process {
    pub unit: String,
    pub program: Option<PathBuf>,
    /// The effective user ID.
    pub user: Option<u32>,
    /// The effective group ID.
    pub group: Option<u32>,
    pub working_directory: Option<PathBuf>,
    pub working_directory_ownership: Option<Ownership>,
    pub is_in_container: bool,
}

/// The owners and the mode of a directory.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Ownership {
    pub user: u32,
    pub group: u32,
    pub mode: u32,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct WrittenFile {
    pub path: PathBuf,
    /// False for a device, and for a file that has been deleted or renamed since.
    pub is_regular: bool,
    /// The mode of its directory, or 0 if that is unknown.
    pub directory_mode: u32,
    /// `None` if the file was not opened.
    pub begins_with_text: Option<bool>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct DirectoryScan {
    pub owners: BTreeSet<Account>,
    /// The entries whose names contain the short host name, breadth first. The flag is true for
    /// a directory.
    pub hostname_matches: Vec<(PathBuf, bool)>,
}

/// A TCP port on which a service listens.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Port {
    pub number: u16,
    pub unit: String,
    /// True if it has accepted a connection to 127.0.0.1.
    pub is_on_loopback: bool,
    pub reach: Reach,
}

/// The addresses on which a port is open.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Reach {
    /// The wildcard address, which includes any virtual IP.
    All,
    /// Particular addresses of the node's networks.
    Specific,
    Loopback,
}

impl Facts {
    /// Returns the host name without its domain.
    pub fn short_hostname(&self) -> &str {
        self.hostname.split('.').next().unwrap_or_default()
    }
}
