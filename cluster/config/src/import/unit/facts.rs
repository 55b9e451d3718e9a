//! The facts gathered about a systemd unit and its processes.
//!
//! Paths and names are untrusted input, because the service's user chose them. None contains a
//! control character ([`is_printable_path`]).

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The properties requested from `systemctl show`.
pub const PROPERTIES: [&str; 26] = [
    "Id",
    "LoadState",
    "ActiveState",
    "User",
    "DynamicUser",
    "WorkingDirectory",
    "RootDirectory",
    "RootImage",
    "StateDirectory",
    "ReadWritePaths",
    "BindPaths",
    "EnvironmentFiles",
    "FragmentPath",
    "DropInPaths",
    "ExecStart",
    "ExecMainStartTimestampMonotonic",
    "ControlGroup",
    "TimeoutStartUSec",
    "TimeoutStopUSec",
    "TriggeredBy",
    "Requires",
    "BindsTo",
    "Wants",
    "RequiredBy",
    "BoundBy",
    "ConsistsOf",
];

/// The properties of a unit, as printed by `systemctl show`.
#[derive(Clone, Debug, Default)]
pub struct Unit(BTreeMap<String, String>);

impl Unit {
    pub fn parse(text: &str) -> Unit {
        let mut properties: BTreeMap<String, String> = BTreeMap::new();
        for (name, value) in text.lines().filter_map(|line| line.split_once('=')) {
            // EnvironmentFiles and ExecStart appear once per value.
            let all = properties.entry(name.to_owned()).or_default();
            all.push_str(if all.is_empty() { "" } else { " " });
            all.push_str(value);
        }
        Unit(properties)
    }

    /// Returns the value of a property, or an empty string if it is missing.
    pub fn get_property(&self, property: &str) -> &str {
        self.0.get(property).map_or("", String::as_str)
    }

    /// Returns the unit's canonical name, including its type suffix.
    pub fn name(&self) -> &str {
        self.get_property("Id")
    }

    pub fn user(&self) -> &str {
        match self.get_property("User") {
            "" => "root",
            user => user,
        }
    }

    /// Returns true if the unit has running processes that can be inspected.
    pub fn is_running(&self) -> bool {
        matches!(
            self.get_property("ActiveState"),
            "active" | "reloading" | "refreshing"
        )
    }

    /// Parses a duration property. Returns `None` if it is infinite or missing.
    pub fn parse_duration_property(&self, property: &str) -> Option<Duration> {
        crate::parse_duration(self.get_property(property))
    }

    /// Returns the absolute paths in a list property, without systemd's prefix characters.
    pub fn parse_path_property(&self, property: &str) -> Vec<PathBuf> {
        let words = self
            .get_property(property)
            .split_whitespace()
            .map(|word| word.trim_start_matches(['-', '+', '!', ':', '@']));
        words
            .filter(|word| word.starts_with('/'))
            .map(PathBuf::from)
            .collect()
    }

    /// Returns the service, socket, timer and path units named in the given list-valued
    /// `properties`, except those of systemd and D-Bus.
    pub fn list_related_units(&self, properties: &[&str]) -> BTreeSet<String> {
        let ordinary = |unit: &&str| {
            let kind = unit.rsplit_once('.').map_or("", |(_, kind)| kind);
            !matches!(kind, "service" | "socket" | "timer" | "path")
                || unit.starts_with("systemd-")
                || unit.starts_with("dbus")
        };
        let all = properties
            .iter()
            .flat_map(|property| self.get_property(property).split_whitespace());
        all.filter(|unit| !ordinary(unit))
            .map(str::to_owned)
            .collect()
    }

    /// Translates a path in the service's mount namespace to the host path, according to
    /// `BindPaths`.
    pub fn translate_to_host_path(&self, path: &Path) -> PathBuf {
        let mut bound = self
            .get_property("BindPaths")
            .split_whitespace()
            .filter_map(|word| {
                let mut parts = word.trim_start_matches('-').split(':');
                let (from, to) = (parts.next()?, parts.next()?);
                path.strip_prefix(to)
                    .ok()
                    .map(|rest| Path::new(from).join(rest))
            });
        bound.next().unwrap_or_else(|| path.to_owned())
    }

    /// Returns the directories that systemd manages for the service in /var/lib (`StateDirectory`).
    pub fn state_directories(&self) -> Vec<PathBuf> {
        let base = if self.get_property("DynamicUser") == "yes" {
            "/var/lib/private"
        } else {
            "/var/lib"
        };
        self.get_property("StateDirectory")
            .split_whitespace()
            .map(|name| Path::new(base).join(name))
            .collect()
    }
}

/// The evidence that a directory holds the service's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Evidence {
    /// A file is open or mapped for writing.
    Open,
    /// A file has changed since the service was started.
    Changed,
    /// The unit declares that the service may write in the directory.
    Declared,
    /// The directory belongs to the service's own user.
    Owned,
}

/// A kind of file that need not be replicated although it is inside the data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LocalKind {
    /// A directory named `log` or `logs` that contains only text files. The name alone is not
    /// enough, because databases store data in such directories.
    Logs,
    PidFile,
    Socket,
}

/// A TCP port that the service listens on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Port {
    pub number: u16,
    pub reach: Reach,
}

/// The addresses on which a port is reachable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reach {
    /// The service listens on all addresses and accepted a connection to 127.0.0.1.
    All,
    /// The service listens only on 127.0.0.1.
    Loopback,
    /// The service listens only on one address of this machine, or is not reachable at 127.0.0.1.
    Other,
}

/// Everything that was observed about a service.
#[derive(Clone, Debug, Default)]
pub struct ServiceFacts {
    pub unit: Unit,
    /// Candidate data directories, each with its evidence. For a file, its parent directory is
    /// recorded.
    pub evidence: BTreeSet<(PathBuf, Evidence)>,
    pub local: BTreeSet<(PathBuf, LocalKind)>,
    /// The users other than root that the service's processes run as. Many services drop privileges
    /// themselves.
    pub users: BTreeSet<String>,
    /// The executables of the service's processes.
    pub programs: BTreeSet<PathBuf>,
    pub ports: BTreeSet<Port>,
    /// The system's ephemeral port range. Such ports change with each start.
    pub ephemeral_ports: Option<(u16, u16)>,
    /// Whether the service's processes see a different file system, because of a container or a
    /// separate root directory.
    pub confined: bool,
    /// The service's existing configuration files.
    pub settings: BTreeSet<PathBuf>,
}

impl ServiceFacts {
    /// Returns the user that owns the files that the service writes.
    pub fn user(&self) -> &str {
        match self.unit.user() {
            "root" => self.users.first().map_or("root", String::as_str),
            user => user,
        }
    }
}

/// Returns true if `path` is UTF-8 without control characters, so that it is safe in a comment or a
/// list.
pub fn is_printable_path(path: &Path) -> bool {
    path.to_str()
        .is_some_and(|text| !text.chars().any(char::is_control))
}
