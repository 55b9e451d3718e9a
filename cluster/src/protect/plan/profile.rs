//! Weighs the facts: which of them are evidence of data, and which paths root has declared.

use super::paths::{
    PathClass, classify_path, find_data_directory, find_named_after_host, is_printable_path,
    is_top_directory, is_transient, may_be_replicated, may_hold_data,
};
use super::scope::{
    Credentials, UnitPaths, list_generic_processes, list_generic_units, list_owned_directories,
};
use crate::module::unit_properties::Unit;
use crate::protect::facts::{Facts, Port, WrittenFile};
use cluster_config::accounts::Account;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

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

/// The findings of a walk through a directory.
#[derive(Clone, Debug, Default)]
pub struct Contents {
    pub owners: BTreeSet<Account>,
    /// A path whose name contains the node's host name.
    pub named_after_host: Option<PathBuf>,
}

/// The conclusions from the [`Facts`] that do not depend on the choices of the operator.
#[derive(Clone, Debug, Default)]
pub struct Profile {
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
    /// The findings in the directories that have been scanned.
    pub contents: BTreeMap<PathBuf, Contents>,
    /// The host name of this node.
    pub hostname: String,
}

impl Profile {
    pub fn new(facts: &Facts) -> Profile {
        let is_listed = |unit: &Unit| facts.listed.iter().any(|name| name == unit.name());
        let (units, members) = facts.units.iter().cloned().partition(is_listed);
        let mut profile = Profile {
            units,
            members,
            packages: facts.packages.keys().cloned().collect(),
            hostname: facts.hostname.clone(),
            ..Profile::default()
        };
        profile.add_processes(facts);
        profile.add_files(&facts.written_files, Evidence::Written);
        profile.add_files(&facts.changed_files, Evidence::Changed);
        profile.add_unit_paths(facts);
        profile.add_packaged_paths(facts);
        profile.add_owned_directories(facts);
        profile.add_contents(facts);
        profile
            .declared
            .retain(|path| may_be_replicated(path) && classify_path(path) != PathClass::System);
        profile.evidence.retain(|(path, _)| is_printable_path(path));
        profile
    }

    pub fn all_units(&self) -> impl Iterator<Item = &Unit> {
        self.units.iter().chain(&self.members)
    }

    fn add_processes(&mut self, facts: &Facts) {
        for process in &facts.processes {
            self.is_confined |= process.is_in_container;
            self.programs.extend(process.program.clone());
        }
        self.ports.clone_from(&facts.ports);
        if let Some(ephemeral) = &facts.ephemeral_ports {
            self.ports.retain(|port| !ephemeral.contains(&port.number));
        }
        let credentials = Credentials::new(facts);
        for process in list_generic_processes(facts) {
            if let Some(path) = process.working_directory.clone()
                && let Some(ownership) = process.working_directory_ownership
                && credentials.may_write(ownership)
            {
                self.evidence.insert((path, Evidence::WorkingDirectory));
            }
        }
    }

    fn add_files(&mut self, files: &[WrittenFile], evidence: Evidence) {
        for file in files.iter().filter(|file| file.is_regular) {
            if let Some(dir) = file.path.parent().filter(|_| may_hold_data(&file.path)) {
                let evidence = match is_transient(file) {
                    true => Evidence::Logged,
                    false => evidence,
                };
                self.evidence.insert((dir.to_owned(), evidence));
            }
        }
    }

    fn add_unit_paths(&mut self, facts: &Facts) {
        let paths = UnitPaths::new(facts);
        let resolve = |path: &PathBuf| facts.named_directories.get(path).cloned();
        for path in paths.writable.iter().filter_map(resolve) {
            self.evidence.insert((path.clone(), Evidence::Declared));
            self.declared.insert(path);
        }
        self.declared.extend(paths.used.iter().filter_map(resolve));
        for path in &paths.settings {
            self.add_settings(path, facts);
        }
    }

    fn add_packaged_paths(&mut self, facts: &Facts) {
        let named_after_units =
            Vec::from_iter(list_stems(facts).map(|stem| Path::new("/etc").join(stem)));
        for path in facts.packages.values().flatten() {
            if let Some(real) = facts.named_directories.get(path)
                && (is_top_directory(path) || path.parent() == Some(Path::new("/var/cache")))
            {
                if path.starts_with("/var") {
                    self.evidence.insert((real.clone(), Evidence::Packaged));
                }
                self.declared.insert(real.clone());
            }
            // A package also lists the directories of others. Its own may hold only
            // generated files.
            if path.starts_with("/etc") && facts.named_files.contains(path) {
                self.add_settings(path, facts);
                self.packaged_settings.insert(path.clone());
            } else if named_after_units.contains(path) {
                self.add_settings(path, facts);
            }
        }
    }

    fn add_settings(&mut self, path: &Path, facts: &Facts) {
        let is_single_file = ["/etc/default", "/etc/sysconfig", "/etc/systemd/system"]
            .iter()
            .any(|dir| path.starts_with(dir));
        match classify_path(path) {
            _ if !is_printable_path(path) => {}
            PathClass::Settings(top) => drop(self.settings.insert(top)),
            // The guard's drop-in exists only while a module does.
            _ if is_single_file
                && facts.named_files.contains(path)
                && !path.to_string_lossy().contains("understudy-") =>
            {
                self.settings.insert(path.to_owned());
            }
            _ => {}
        }
    }

    /// Adds the directories that the application's users own. One counts as declared if its name is
    /// that of a user, unit or package, and only root can have created it: packages do that in
    /// their scripts.
    fn add_owned_directories(&mut self, facts: &Facts) {
        let ids = Credentials::new(facts).users;
        let users = ids.iter().filter_map(|id| facts.user_names.get(id));
        let mut names = BTreeSet::from_iter(list_stems(facts));
        names.extend(users.chain(facts.packages.keys()).map(String::as_str));
        for path in list_owned_directories(facts) {
            let name = path.file_name().and_then(|name| name.to_str());
            if name.is_some_and(|name| names.contains(name)) && is_top_directory(path) {
                self.declared.insert(path.to_owned());
            }
            self.evidence.insert((path.to_owned(), Evidence::Owned));
        }
    }

    fn add_contents(&mut self, facts: &Facts) {
        for (root, scan) in &facts.scans {
            let contents = Contents {
                owners: scan.owners.clone(),
                named_after_host: find_named_after_host(root, scan, facts.short_hostname()),
            };
            self.contents.insert(root.clone(), contents);
        }
    }
}

/// Returns the names of the generic units without their instances and suffixes.
fn list_stems(facts: &Facts) -> impl Iterator<Item = &str> {
    list_generic_units(facts).filter_map(|unit| unit.name().split(['@', '.']).next())
}

/// Returns the directories in which a changed file is evidence of the application's data.
pub fn list_change_roots(facts: &Facts) -> BTreeSet<PathBuf> {
    let mut known = Profile::new(facts).declared;
    for process in list_generic_processes(facts) {
        known.extend(process.program.clone());
        known.extend(process.working_directory.clone());
    }
    let programs = list_generic_units(facts).flat_map(Unit::list_programs);
    let paths = programs.chain(known.iter().map(PathBuf::as_path));
    paths.filter_map(find_data_directory).collect()
}
