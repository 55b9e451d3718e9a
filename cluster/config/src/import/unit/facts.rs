//! The facts gathered about the systemd units of an application and their processes.
//!
//! Paths and names are untrusted input, because the service's user chose them. None contains a
//! control character ([`is_printable_path`]).

use crate::accounts::Account;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The properties requested from `systemctl show`.
pub const PROPERTIES: &str = "\
    Id,LoadState,ActiveState,SubState,Type,Restart,User,DynamicUser,WorkingDirectory,\
    RootDirectory,RootImage,StateDirectory,ConfigurationDirectory,ReadWritePaths,BindPaths,\
    EnvironmentFiles,FragmentPath,SourcePath,DropInPaths,ExecStart,ControlGroup,\
    InactiveExitTimestampMonotonic,ActiveEnterTimestampMonotonic,TimeoutStartUSec,\
    TimeoutStopUSec,TriggeredBy,Requires,BindsTo,Wants,RequiredBy,BoundBy,ConsistsOf,\
    UnitFileState";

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

    pub fn has_property(&self, property: &str) -> bool {
        self.0.contains_key(property)
    }

    /// Returns the names in a property that lists units.
    pub fn list_names(&self, property: &str) -> impl Iterator<Item = String> {
        // systemctl quotes names that contain a backslash.
        let unquote = |name: &str| name.trim_matches('"').replace("\\\\", "\\");
        self.get_property(property).split_whitespace().map(unquote)
    }

    /// Returns the programs of `ExecStart=`.
    pub fn list_programs(&self) -> impl Iterator<Item = &Path> {
        let commands = self.get_property("ExecStart").split("{ path=").skip(1);
        commands.filter_map(|command| Some(Path::new(command.split_once(" ; ")?.0)))
    }

    /// Parses a monotonic timestamp, which is the time since the boot.
    /// Returns `None` if it is unset.
    pub fn parse_timestamp(&self, property: &str) -> Option<Duration> {
        let micros = self.get_property(property).parse().ok();
        micros
            .filter(|micros| *micros > 0)
            .map(Duration::from_micros)
    }

    /// Returns the unit's canonical name, including its type suffix.
    pub fn name(&self) -> &str {
        self.get_property("Id")
    }

    /// Returns true if the unit has running processes that can be inspected.
    pub fn is_running(&self) -> bool {
        matches!(
            self.get_property("ActiveState"),
            "active" | "reloading" | "refreshing"
        )
    }

    /// Returns true if the unit is running, or if systemd is about to restart it.
    pub fn is_in_use(&self) -> bool {
        self.is_running() || self.get_property("SubState").starts_with("auto-restart")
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
    /// `properties`, except those of the operating system.
    pub fn list_related_units(&self, properties: &[&str]) -> BTreeSet<String> {
        let is_ordinary = |unit: &String| {
            let kind = unit.rsplit_once('.').map_or("", |(_, kind)| kind);
            matches!(kind, "service" | "socket" | "timer" | "path") && !is_system_unit(unit)
        };
        let all = properties
            .iter()
            .flat_map(|property| self.list_names(property));
        all.filter(is_ordinary).collect()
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
            .filter_map(|name| Some(Path::new(base).join(name.split(':').next()?)))
            .collect()
    }
}

/// The names of the units that belong to the operating system. A final `*` stands for any text.
const SYSTEM_UNITS: &str = "NetworkManager* ModemManager acpid atd auditd chrony chronyd \
                            console-getty container-getty@* containerd cron crond dbus dbus-* \
                            docker firewalld getty@* irqbalance multipathd networkd-* networking \
                            ntp ntpd ntpsec packagekit polkit qemu-guest-agent rpcbind rpc-* \
                            rsyslog serial-getty@* snapd ssh sshd sssd* systemd-* tuned udisks2 \
                            understudy understudy-* unattended-upgrades user@*";

/// Returns true if every node needs its own instance of `unit`.
pub fn is_system_unit(unit: &str) -> bool {
    matches_any_pattern(
        unit.rsplit_once('.').map_or(unit, |(name, _)| name),
        SYSTEM_UNITS,
    )
}

/// Returns true if `name` matches one of the space-separated `patterns`, in which a final `*`
/// stands for any text.
pub(super) fn matches_any_pattern(name: &str, patterns: &str) -> bool {
    patterns
        .split(' ')
        .any(|pattern| match pattern.strip_suffix('*') {
            Some(prefix) => name.starts_with(prefix),
            None => name == pattern,
        })
}

/// The evidence that a directory holds the application's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Evidence {
    /// A process has written a file during the inspection, or has one open or mapped for writing.
    Written,
    /// A file has changed since the application was started.
    Changed,
    /// Like `Written`, but the file looks like a log or a temporary file.
    Logged,
    /// It is the working directory of a process that may write to it.
    WorkingDirectory,
    /// A unit declares that it may write in the directory.
    Declared,
    /// A package of the application contains the directory.
    Packaged,
    /// The directory belongs to a user of the application, or that user's group may write to it.
    Owned,
}

impl Evidence {
    pub(super) fn is_write(self) -> bool {
        matches!(self, Evidence::Written | Evidence::Changed)
    }

    pub(super) fn describe(self) -> &'static str {
        match self {
            Evidence::Written => "the application writes there",
            Evidence::Changed => "files have changed since the start",
            Evidence::Logged => "it has logs",
            Evidence::WorkingDirectory => "it is the working directory",
            Evidence::Declared => "a unit declares it",
            Evidence::Packaged => "its package contains it",
            Evidence::Owned => "its user may write there",
        }
    }
}

/// A fixed TCP port on which a service listens.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Port {
    pub number: u16,
    pub unit: String,
    /// True if it has accepted a connection to 127.0.0.1.
    pub is_on_loopback: bool,
    pub reach: Reach,
}

/// The addresses on which a port is open.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reach {
    /// The wildcard address, which includes any virtual IP.
    All,
    /// Particular addresses of the node's networks.
    Specific,
    Loopback,
}

/// The findings of a walk through a directory.
#[derive(Clone, Debug, Default)]
pub struct Contents {
    pub owners: BTreeSet<Account>,
    /// A path whose name contains the node's host name.
    pub named_after_host: Option<PathBuf>,
}

/// Everything that was observed about an application.
#[derive(Clone, Debug, Default)]
pub struct ApplicationFacts {
    /// The units that the operator has named and those that activate them,
    /// in the order of their start.
    pub units: Vec<Unit>,
    /// Their members.
    pub members: Vec<Unit>,
    /// Candidate data directories, each with its evidence. A file is represented by its directory.
    pub evidence: BTreeSet<(PathBuf, Evidence)>,
    /// The directories that root has assigned to the application, through a unit, a package or an
    /// account. Unlike the evidence, the application cannot influence them.
    pub declared: BTreeSet<PathBuf>,
    /// The executables of the processes.
    pub programs: BTreeSet<PathBuf>,
    pub packages: BTreeSet<String>,
    pub ports: BTreeSet<Port>,
    /// True if a process runs in a container.
    pub is_confined: bool,
    /// The paths in `/etc` that the units name or the packages contain.
    pub settings: BTreeSet<PathBuf>,
    /// The files in `/etc` that the packages contain, and that an upgrade may therefore replace.
    pub packaged_settings: BTreeSet<PathBuf>,
    /// The host name of this node.
    pub hostname: String,
}

impl ApplicationFacts {
    pub fn all_units(&self) -> impl Iterator<Item = &Unit> {
        self.units.iter().chain(&self.members)
    }
}

/// Returns true if `path` is UTF-8 without control characters, so that it is safe in a comment or a
/// list.
pub fn is_printable_path(path: &Path) -> bool {
    path.to_str()
        .is_some_and(|text| !text.chars().any(char::is_control))
}
