//! Selects the units, accounts and places that can tell something about an application. The
//! inspection cannot search everywhere, so it asks here where to look next.

use super::paths::{Zone, contains_word, is_home, locate};
use crate::module::unit_properties::{Unit, matches_any_pattern};
use crate::protect::facts::{Facts, Inode, Process};
use cluster_config::ModuleKind;
use cluster_config::templates::{Template, all_templates};
use std::collections::{BTreeMap, BTreeSet};
use std::iter::{repeat, zip};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The accounts that are meant for more than one service.
const GENERAL_ACCOUNTS: &str = "apache backup bin daemon games http lp mail nobody www-data wwwrun";
/// The lowest ID of a person's account.
pub const FIRST_LOGIN_ID: u32 = 1000;
/// The IDs of the groups that are created for one service or person.
const PRIVATE_GROUPS: std::ops::Range<u32> = 101..65534;
/// The maximum number of paths for which the package manager is asked.
const MAX_PACKAGE_QUERIES: usize = 24;

/// Returns the template of the first unit that has one. Only a mirror can take over an application.
pub fn find_matching_template(units: &[Unit]) -> Option<&'static Template> {
    let is_mirror = |template: &&Template| template.kind == ModuleKind::Mirror;
    units.iter().find_map(|unit| {
        let mut mirrors = all_templates().iter().filter(is_mirror);
        mirrors.find(|template| template.has_service(unit.name()))
    })
}

/// Returns the units without a template. A template knows the directories of its application, so
/// only the operator can add to them.
pub fn list_generic_units(facts: &Facts) -> impl Iterator<Item = &Unit> {
    let units = facts.units.iter();
    units.filter(|unit| !is_template_service(facts, unit) && !is_template_socket(facts, unit))
}

pub fn is_template_service(facts: &Facts, unit: &Unit) -> bool {
    find_matching_template(&facts.units).is_some_and(|template| template.has_service(unit.name()))
}

/// Returns true for a socket that activates the template's service. Only the template may start
/// that service, so its sockets stay stopped.
pub fn is_template_socket(facts: &Facts, unit: &Unit) -> bool {
    if !unit.name().ends_with(".socket") {
        return false;
    }
    facts
        .units
        .iter()
        .filter(|service| is_template_service(facts, service))
        .flat_map(|service| service.list_names("TriggeredBy"))
        .any(|trigger| trigger == unit.name())
}

pub fn list_generic_processes(facts: &Facts) -> impl Iterator<Item = &Process> {
    let names = BTreeSet::from_iter(list_generic_units(facts).map(Unit::name));
    let processes = facts.processes.iter();
    processes.filter(move |process| names.contains(&*process.unit))
}

/// Returns the monotonic time at which the first of the running generic units was started.
pub fn find_start_time(facts: &Facts) -> Option<Duration> {
    list_generic_units(facts)
        .filter(|unit| unit.is_running())
        .filter_map(|unit| unit.parse_timestamp("InactiveExitTimestampMonotonic"))
        .min()
}

/// The purpose for which a unit names a path.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    State,
    /// An argument, or the working directory.
    Argument,
    /// The source of a writable bind mount.
    Bound,
    Settings,
    Program,
}

/// Returns the paths that the generic units name, and the programs of their processes.
pub fn list_unit_paths(facts: &Facts) -> Vec<(PathBuf, Purpose)> {
    use Purpose::*;
    let programs = list_generic_processes(facts).filter_map(|process| process.program.clone());
    let mut paths = Vec::from_iter(programs.zip(repeat(Program)));
    for unit in list_generic_units(facts) {
        for (key, purpose) in [
            ("ReadWritePaths", State),
            ("WorkingDirectory", Argument),
            ("FragmentPath", Settings),
            ("DropInPaths", Settings),
            ("EnvironmentFiles", Settings),
        ] {
            paths.extend(zip(unit.parse_path_property(key), repeat(purpose)));
        }
        paths.extend(zip(unit.state_directories(), repeat(State)));
        paths.extend(unit.list_programs().map(|path| (path.into(), Program)));
        let words = unit.get_property("ExecStart").split([' ', '=']);
        paths.extend(words.map(|word| (word.into(), Argument)));
        let mounts = unit.get_property("BindPaths").split_whitespace();
        let sources = mounts.filter_map(|mount| mount.trim_start_matches('-').split(':').next());
        paths.extend(sources.map(|source| (source.into(), Bound)));
        let names = unit.list_names("ConfigurationDirectory");
        paths.extend(names.map(|name| (Path::new("/etc").join(name), Settings)));
    }
    paths.retain(|(path, _)| path.is_absolute());
    paths
}

/// Returns the names of the generic units without their instances and suffixes.
pub fn list_stems(facts: &Facts) -> impl Iterator<Item = &str> {
    list_generic_units(facts).filter_map(|unit| unit.name().split(['@', '.']).next())
}

/// The extent to which the files of an account are those of the application.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Tenancy {
    /// The account exists for the generic units.
    Dedicated,
    /// No other service is using it, but it may have other purposes.
    Sole,
    /// Other services are using it.
    Shared,
}

/// The accounts and names by which the files of an application are recognised.
#[derive(Default)]
pub struct Identity {
    /// True if a process of a generic unit runs as root, or can become root.
    pub is_root: bool,
    users: BTreeMap<u32, Tenancy>,
    groups: BTreeMap<u32, Tenancy>,
    /// The names of the generic units, and of their packages and dedicated accounts.
    names: BTreeSet<String>,
    /// The names of the programs in `/usr/local`.
    programs: BTreeSet<String>,
}

impl Identity {
    pub fn new(facts: &Facts) -> Identity {
        let runs_as = |id| list_generic_processes(facts).any(|process| process.user == Some(id));
        let mut identity = Identity {
            is_root: runs_as(0) || list_generic_processes(facts).any(|one| one.can_become_root),
            names: list_stems(facts).map(str::to_owned).collect(),
            ..Identity::default()
        };
        identity.names.extend(facts.packages.keys().cloned());
        for (&id, user) in &facts.users {
            let mut named = list_generic_units(facts).map(|unit| unit.get_property("User"));
            let is_own = named.any(|name| name == user.name || name == id.to_string())
                || id < FIRST_LOGIN_ID && runs_as(id);
            let tenancy = if !user.other_units.is_empty() {
                Tenancy::Shared
            } else if is_own && !matches_any_pattern(&user.name, GENERAL_ACCOUNTS) {
                identity.names.insert(user.name.clone());
                Tenancy::Dedicated
            } else {
                Tenancy::Sole
            };
            identity.users.insert(id, tenancy);
        }
        for process in &facts.processes {
            if let Some((user, group)) = process.user.zip(process.group)
                && let Some(&tenancy) = identity.users.get(&user)
                && (group == user || PRIVATE_GROUPS.contains(&group))
            {
                identity.groups.insert(group, tenancy);
            }
        }
        for path in list_generic_units(facts).flat_map(Unit::list_programs) {
            if let Some(name) = path.file_stem().filter(|_| path.starts_with("/usr/local")) {
                identity.programs.insert(name.display().to_string());
            }
        }
        identity
    }

    /// Returns `None` unless the file was made writable for one of the accounts in particular.
    pub fn find_tenancy(&self, inode: Inode) -> Option<Tenancy> {
        let is_writable = inode.mode & 0o020 != 0;
        let group = self.groups.get(&inode.group).filter(|_| is_writable);
        self.users.get(&inode.user).or(group).copied()
    }

    /// Returns true unless the mode rules it out. Supplementary groups are not known.
    pub fn may_write(&self, inode: Inode) -> bool {
        let mask = if inode.group == 0 { 0o002 } else { 0o022 };
        self.is_root || self.users.contains_key(&inode.user) || inode.mode & mask != 0
    }

    pub fn has_name_of(&self, path: &Path) -> bool {
        self.names.iter().any(|name| path.ends_with(name))
    }

    /// Returns true for a path such as `/etc/NAME.conf`, `~/.NAME` or `/srv/NAME-data`.
    pub fn resembles(&self, path: &Path) -> bool {
        let stem = path.file_stem().unwrap_or_default().to_string_lossy();
        let names = self.names.union(&self.programs);
        let names = names.flat_map(|name| [name.as_str(), name.trim_end_matches("-server")]);
        let mut names = names.filter(|name| contains_word(&stem, name));
        names.any(|name| match locate(path) {
            (Zone::Data, top) => top == path,
            (Zone::System | Zone::Programs | Zone::Runtime, _) => false,
            (_, top) => top == path && stem == name && !is_home(path),
        })
    }
}

/// Returns the paths whose packages belong to the application: the files of its units, and the
/// directories that its users own.
pub fn list_package_queries(facts: &Facts) -> Vec<PathBuf> {
    let files = list_generic_units(facts)
        .flat_map(|unit| ["FragmentPath", "SourcePath"].map(|key| unit.parse_path_property(key)))
        .flatten()
        .filter(|path| !path.starts_with("/run"));
    let identity = Identity::new(facts);
    let owned = facts.inodes.iter().filter_map(|(path, inode)| {
        let (zone, top) = locate(path);
        let is_owned = identity.find_tenancy(*inode) == Some(Tenancy::Dedicated);
        // An account can have, or create, a subdirectory in the spool of another service.
        let is_own = is_owned && (top == path || identity.resembles(top));
        (is_own && inode.is_directory() && zone == Zone::Data).then(|| top.to_owned())
    });
    let mut paths = Vec::from_iter(BTreeSet::from_iter(files));
    paths.extend(BTreeSet::from_iter(owned));
    paths.truncate(MAX_PACKAGE_QUERIES);
    paths
}
