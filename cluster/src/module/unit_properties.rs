//! The properties of a systemd unit.

use serde::{Deserialize, Serialize};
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
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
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

    /// Returns the program and the arguments of each command that starts the unit. systemd does
    /// not quote them, so an argument with spaces becomes several.
    pub fn list_commands(&self) -> Vec<Vec<String>> {
        let parse = |command: &str| {
            let (program, rest) = command.split_once(" ; argv[]=")?;
            let arguments = rest.split_once(" ; ")?.0.split(' ').skip(1);
            let words = std::iter::once(program).chain(arguments);
            Some(words.map(str::to_owned).collect())
        };
        let commands = self.get_property("ExecStart").split("{ path=");
        commands.filter_map(parse).collect()
    }

    /// Returns the programs whose failure fails the start.
    pub fn list_required_programs(&self) -> impl Iterator<Item = &Path> {
        ["ExecStartPre", "ExecStart", "ExecStartPost"]
            .into_iter()
            .flat_map(|property| self.get_property(property).split("{ path="))
            .filter(|command| command.contains(" ; ignore_errors=no"))
            .filter_map(|command| Some(Path::new(command.split_once(" ; ")?.0)))
    }

    /// Returns the environment files and the working directory, unless they are optional.
    pub fn list_required_paths(&self) -> impl Iterator<Item = &Path> {
        self.get_property("EnvironmentFiles")
            .split_inclusive(')')
            .filter_map(|file| file.trim().strip_suffix(" (ignore_errors=no)"))
            .chain([self.get_property("WorkingDirectory")])
            .filter(|path| path.starts_with('/') && !path.contains(['*', '?', '[']))
            .map(Path::new)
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
        cluster_config::parse_duration(self.get_property(property))
    }

    /// Returns the absolute paths in a list property, without systemd's prefix characters.
    pub fn parse_path_property(&self, property: &str) -> Vec<PathBuf> {
        // Every second part is a quoted path, which may contain spaces.
        let parts = self.get_property(property).split('"').enumerate();
        let words = parts
            .flat_map(|(at, part)| part.split(move |c: char| at % 2 != 1 && c.is_whitespace()))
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
pub(crate) fn matches_any_pattern(name: &str, patterns: &str) -> bool {
    patterns
        .split(' ')
        .any(|pattern| match pattern.strip_suffix('*') {
            Some(prefix) => name.starts_with(prefix),
            None => name == pattern,
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn optional_files_and_programs_are_not_required() {
        let unit = Unit::parse(
            "EnvironmentFiles=/a (ignore_errors=yes)\nEnvironmentFiles=/b c (ignore_errors=no)\n\
             WorkingDirectory=!/d\n\
             ExecStartPre={ path=/e ; argv[]=/e ; ignore_errors=yes ; pid=0 }\n\
             ExecStartPre={ path=/f ; argv[]=/f ; ignore_errors=no ; pid=0 }",
        );
        assert!(unit.list_required_paths().eq([Path::new("/b c")]));
        assert!(unit.list_required_programs().eq([Path::new("/f")]));
    }
}
