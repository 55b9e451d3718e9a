//! Selects the units, accounts and places that can tell something about an application. The
//! inspection cannot search everywhere, so it asks here where to look next.

use super::paths::{PathClass, classify_path, find_data_directory};
use crate::module::unit_properties::Unit;
use crate::protect::facts::{Facts, Ownership, Process};
use cluster_config::ModuleKind;
use cluster_config::templates::{Template, all_templates};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The IDs of system accounts that one service has to itself. They exclude root,
/// `daemon` and `nobody`.
const SERVICE_IDS: std::ops::Range<u32> = 2..1000;
/// The directories below which an application's own directories are searched.
const SEARCH_ROOTS: [&str; 7] = [
    "/etc",
    "/opt",
    "/srv",
    "/var/lib",
    "/var/opt",
    "/var/spool",
    "/var/www",
];
/// The depth of that search.
const SEARCH_DEPTH: usize = 3;
/// The maximum number of paths for which the package manager is asked.
const MAX_PACKAGE_QUERIES: usize = 24;

/// Returns the template of the first unit that has one. Only a mirror can take over an application.
pub fn find_matching_template<'a>(
    units: impl IntoIterator<Item = &'a Unit>,
) -> Option<&'static Template> {
    let mirrors = || {
        all_templates()
            .iter()
            .filter(|template| template.kind == ModuleKind::Mirror)
    };
    units
        .into_iter()
        .find_map(|unit| mirrors().find(|template| template.has_service(unit.name())))
}

/// Returns the units without a template. A template knows the directories of its application, so
/// only actual writes add to them.
pub fn list_generic_units(facts: &Facts) -> impl Iterator<Item = &Unit> {
    let template = find_matching_template(&facts.units);
    let units = facts.units.iter();
    units.filter(move |unit| template.is_none_or(|template| !template.has_service(unit.name())))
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

/// The paths that the generic units name.
#[derive(Default)]
pub struct UnitPaths {
    pub writable: Vec<PathBuf>,
    /// The working directories and the arguments.
    pub used: Vec<PathBuf>,
    /// The paths that may hold settings.
    pub settings: Vec<PathBuf>,
}

impl UnitPaths {
    pub fn new(facts: &Facts) -> UnitPaths {
        let mut paths = UnitPaths::default();
        let UnitPaths {
            writable,
            used,
            settings,
        } = &mut paths;
        for unit in list_generic_units(facts) {
            writable.extend(unit.state_directories());
            writable.extend(unit.parse_path_property("ReadWritePaths"));
            let words = unit.get_property("ExecStart").split([' ', '=']);
            let arguments = words.map(PathBuf::from).filter(|path| path.is_absolute());
            used.extend(unit.parse_path_property("WorkingDirectory"));
            used.extend(arguments.clone());
            settings.extend(arguments);
            for key in ["FragmentPath", "DropInPaths", "EnvironmentFiles"] {
                settings.extend(unit.parse_path_property(key));
            }
            let names = unit.list_names("ConfigurationDirectory");
            settings.extend(names.map(|name| Path::new("/etc").join(name)));
        }
        paths
    }
}

/// The IDs with which an application runs, except those that unrelated services share.
pub struct Credentials {
    pub users: BTreeSet<u32>,
    groups: BTreeSet<u32>,
}

impl Credentials {
    pub fn new(facts: &Facts) -> Credentials {
        let list_ids = |select: fn(&Process) -> Option<u32>| {
            let ids = list_generic_processes(facts).filter_map(select);
            ids.filter(|id| SERVICE_IDS.contains(id))
        };
        let named = list_generic_units(facts)
            .map(|unit| unit.get_property("User"))
            .filter(|name| !matches!(*name, "nobody" | "daemon"))
            .filter_map(|name| facts.user_ids.get(name).copied())
            .filter(|id| facts.user_names.contains_key(id));
        Credentials {
            users: list_ids(|process| process.user).chain(named).collect(),
            groups: list_ids(|process| process.group).collect(),
        }
    }

    /// Returns true if the directory was made writable for these users or groups in particular.
    pub fn may_write(&self, Ownership { user, group, mode }: Ownership) -> bool {
        self.users.contains(&user) || self.groups.contains(&group) && mode & 0o020 != 0
    }

    /// Returns the places in which such directories are searched.
    pub fn list_search_roots(&self) -> impl Iterator<Item = &Path> {
        let roots = SEARCH_ROOTS.into_iter().map(Path::new);
        roots.filter(|_| !self.users.is_empty())
    }

    /// Returns true if that search continues below `path`. It needs only the outermost ones.
    pub fn should_enter(&self, path: &Path, ownership: Ownership, depth: usize) -> bool {
        may_be_owned(path)
            && !self.may_write(ownership)
            && ownership.user == 0
            && depth < SEARCH_DEPTH
    }
}

fn may_be_owned(path: &Path) -> bool {
    matches!(
        classify_path(path),
        PathClass::Data(_) | PathClass::Settings(_)
    )
}

/// Returns the directories that were made writable for the application's users.
pub fn list_owned_directories(facts: &Facts) -> impl Iterator<Item = &Path> {
    let credentials = Credentials::new(facts);
    facts
        .searched_directories
        .iter()
        .filter(move |(path, ownership)| credentials.may_write(**ownership) && may_be_owned(path))
        .map(|(path, _)| path.as_path())
}

/// Returns the paths whose packages belong to the application: the files of its units, and the
/// directories that its users own.
pub fn list_package_queries(facts: &Facts) -> Vec<PathBuf> {
    let files = list_generic_units(facts)
        .flat_map(|unit| ["FragmentPath", "SourcePath"].map(|key| unit.parse_path_property(key)))
        .flatten()
        .filter(|path| !path.starts_with("/run"));
    let owned = list_owned_directories(facts).filter_map(find_data_directory);
    let mut paths = Vec::from_iter(BTreeSet::from_iter(files));
    paths.extend(BTreeSet::from_iter(owned));
    paths.truncate(MAX_PACKAGE_QUERIES);
    paths
}
