//! What is known of a unit of systemd and of its processes. Paths and names are a stranger's word: whoever the service runs as has
//! chosen them. None has a control character in it ([`is_plain`]).

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The properties that `systemctl show` is asked for.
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

/// What `systemctl show` says of a unit.
#[derive(Clone, Debug, Default)]
pub struct Unit(BTreeMap<String, String>);

impl Unit {
    pub fn parse(text: &str) -> Unit {
        let mut properties: BTreeMap<String, String> = BTreeMap::new();
        for (name, value) in text.lines().filter_map(|line| line.split_once('=')) {
            // EnvironmentFiles and ExecStart come once for each.
            let all = properties.entry(name.to_owned()).or_default();
            all.push_str(if all.is_empty() { "" } else { " " });
            all.push_str(value);
        }
        Unit(properties)
    }

    /// Empty when systemd did not say it.
    pub fn get(&self, property: &str) -> &str {
        self.0.get(property).map_or("", String::as_str)
    }

    /// With its type, and not by an alias.
    pub fn name(&self) -> &str {
        self.get("Id")
    }

    pub fn user(&self) -> &str {
        match self.get("User") {
            "" => "root",
            user => user,
        }
    }

    /// It has processes that can be looked at.
    pub fn runs(&self) -> bool {
        matches!(
            self.get("ActiveState"),
            "active" | "reloading" | "refreshing"
        )
    }

    /// A time as systemd prints it; none: unlimited, or not known.
    pub fn time(&self, property: &str) -> Option<Duration> {
        humantime::parse_duration(self.get(property)).ok()
    }

    /// Absolute paths in a list, without the signs that systemd knows before them.
    pub fn paths(&self, property: &str) -> Vec<PathBuf> {
        let words = self
            .get(property)
            .split_whitespace()
            .map(|word| word.trim_start_matches(['-', '+', '!', ':', '@']));
        words
            .filter(|word| word.starts_with('/'))
            .map(PathBuf::from)
            .collect()
    }

    /// Units in a list, without those that every service has.
    pub fn units(&self, properties: &[&str]) -> BTreeSet<String> {
        let ordinary = |unit: &&str| {
            let kind = unit.rsplit_once('.').map_or("", |(_, kind)| kind);
            !matches!(kind, "service" | "socket" | "timer" | "path")
                || unit.starts_with("systemd-")
                || unit.starts_with("dbus")
        };
        let all = properties
            .iter()
            .flat_map(|property| self.get(property).split_whitespace());
        all.filter(|unit| !ordinary(unit))
            .map(str::to_owned)
            .collect()
    }

    /// Where something is on this machine that the service sees at `path`.
    pub fn outside(&self, path: &Path) -> PathBuf {
        let mut bound = self.get("BindPaths").split_whitespace().filter_map(|word| {
            let mut parts = word.trim_start_matches('-').split(':');
            let (from, to) = (parts.next()?, parts.next()?);
            path.strip_prefix(to)
                .ok()
                .map(|rest| Path::new(from).join(rest))
        });
        bound.next().unwrap_or_else(|| path.to_owned())
    }

    /// What it keeps in /var/lib by systemd's hand.
    pub fn state(&self) -> Vec<PathBuf> {
        let below = if self.get("DynamicUser") == "yes" {
            "/var/lib/private"
        } else {
            "/var/lib"
        };
        self.get("StateDirectory")
            .split_whitespace()
            .map(|name| Path::new(below).join(name))
            .collect()
    }
}

/// Why a directory is thought to hold the service's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Sign {
    /// A file is open, or mapped, for writing.
    Open,
    /// A file has changed since the service was started.
    Changed,
    /// The unit says that it may write there.
    Declared,
    /// It belongs to the service's own user.
    Owned,
}

/// Something that stays on each server though it lies among the data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Local {
    /// A folder with nothing but texts, called `log` or `logs`: databases have such folders, too, with their data.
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

/// From where a port can be reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reach {
    /// On all addresses, and a connection to 127.0.0.1 was taken.
    All,
    /// From this machine only, at 127.0.0.1.
    Machine,
    /// Only at an address of this machine, or not at 127.0.0.1.
    Else,
}

/// All of it.
#[derive(Clone, Debug, Default)]
pub struct Facts {
    pub unit: Unit,
    /// Directories, each with what speaks for it. Of a file, the one that it is in.
    pub signs: BTreeSet<(PathBuf, Sign)>,
    pub local: BTreeSet<(PathBuf, Local)>,
    /// Users that its processes run as, beside root: many a service gives root's rights up by itself.
    pub users: BTreeSet<String>,
    /// Programs of its processes.
    pub programs: BTreeSet<PathBuf>,
    pub ports: BTreeSet<Port>,
    /// Ports that the system gives to whoever names none: another one after each start.
    pub passing: Option<(u16, u16)>,
    /// Its processes see other files than this command: a container, or a root directory of its own.
    pub confined: bool,
    /// Files of its settings that are there.
    pub settings: BTreeSet<PathBuf>,
}

impl Facts {
    /// Whose files it writes.
    pub fn user(&self) -> &str {
        match self.unit.user() {
            "root" => self.users.first().map_or("root", String::as_str),
            user => user,
        }
    }
}

/// It can be written in a comment and in a list of words.
pub fn is_plain(path: &Path) -> bool {
    path.to_str()
        .is_some_and(|text| !text.chars().any(char::is_control))
}
