//! Inspects the systemd units of an application and their processes without changing
//! them (ADR 130).
//!
//! The names of the processes, their open files and the data that they have written are untrusted
//! input. All reads are bounded, symbolic links that they control are not followed, and nothing of
//! theirs is executed.

mod files;
mod packages;
mod processes;

pub use files::scan_directory;
pub use processes::find_unit_of_process;

use super::hostname::read_hostname;
use super::systemd::{Systemd, SystemdError};
use super::units::UnitStates;
use cluster_config::accounts::{Account, AccountKind};
use cluster_config::import::unit::{
    ApplicationFacts, Evidence, PROPERTIES, PathClass, Unit, classify_path, find_matching_template,
    is_printable_path, is_system_unit, may_be_replicated,
};
use files::Credentials;
use fsrepl::os::sys::is_media_error;
use procfs::FromRead;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// The IDs of system accounts that one service has to itself. They exclude root,
/// `daemon` and `nobody`.
const SERVICE_IDS: std::ops::Range<u32> = 2..1000;
/// The maximum number of symbolic links in a path.
const MAX_LINKS: usize = 8;
/// The maximum number of paths for which the package manager is asked.
const MAX_PACKAGE_QUERIES: usize = 24;

/// The reason why units cannot be inspected.
#[derive(Debug, thiserror::Error)]
pub enum InspectionError {
    #[error(transparent)]
    Systemd(#[from] SystemdError),
    #[error("{0} is not the name of one service, socket, timer, path or target")]
    InvalidName(String),
    #[error("{0} is a template unit")]
    Template(String),
    #[error("the load state of {0} is {1}")]
    NotLoaded(String, String),
    #[error("{0} belongs to the operating system, and each node needs its own")]
    SystemUnit(String),
    #[error("{0} has no units that are `PartOf=` it, so stopping it would stop nothing")]
    EmptyTarget(String),
}

impl InspectionError {
    /// Returns the next step for the operator.
    pub fn hint(&self) -> &'static str {
        match self {
            InspectionError::Systemd(_) => {
                "run the command on the server where the application runs under systemd"
            }
            InspectionError::Template(_) => "add the name of a running instance after the @",
            InspectionError::InvalidName(_) | InspectionError::NotLoaded(..) => {
                "see `systemctl list-units`"
            }
            InspectionError::SystemUnit(_) | InspectionError::EmptyTarget(_) => {
                "name the services of the application"
            }
        }
    }
}

/// Returns the properties of the `listed` units, followed by those of their members.
pub fn query_units_and_members(
    systemd: &Systemd,
    listed: &[String],
) -> Result<Vec<Unit>, SystemdError> {
    let states = UnitStates::query(systemd, listed)?;
    systemd.query_properties(
        &Vec::from_iter(states.iter().map(|unit| &*unit.name)),
        PROPERTIES,
    )
}

/// Returns the canonical names of the units that the operator has named, together with the active
/// units that activate them, in the order of their start.
pub fn resolve_units(systemd: &Systemd, names: &[String]) -> Result<Vec<String>, InspectionError> {
    let mut resolved = Vec::new();
    for name in names {
        if name.is_empty() || name.contains(['*', '?', '[', '/']) {
            return Err(InspectionError::InvalidName(name.clone()));
        }
        if name.ends_with('@') || name.contains("@.") {
            return Err(InspectionError::Template(name.clone()));
        }
        let unit = systemd.query_properties(&[name], PROPERTIES)?.remove(0);
        validate_unit(&unit)?;
        let triggers = Vec::from_iter(unit.list_related_units(&["TriggeredBy"]));
        let triggers = systemd.query_properties(
            &Vec::from_iter(triggers.iter().map(String::as_str)),
            PROPERTIES,
        )?;
        let active = triggers
            .iter()
            .filter(|trigger| trigger.is_running())
            .map(Unit::name);
        let (sockets, others): (Vec<_>, Vec<_>) =
            active.partition(|name| name.ends_with(".socket"));
        // A job must run when its timer is due, and not at every start of the module.
        let is_job = unit.get_property("Type") == "oneshot" && !others.is_empty();
        let all = sockets
            .into_iter()
            .chain((!is_job).then(|| unit.name()))
            .chain(others);
        resolved.extend(all.map(str::to_owned));
    }
    let mut seen = BTreeSet::new();
    resolved.retain(|name| seen.insert(name.clone()));
    Ok(resolved)
}

fn validate_unit(unit: &Unit) -> Result<(), InspectionError> {
    let (name, state) = (unit.name().to_owned(), unit.get_property("LoadState"));
    match unit.name().rsplit('.').next() {
        _ if state != "loaded" => Err(InspectionError::NotLoaded(name, state.to_owned())),
        _ if is_system_unit(&name) => Err(InspectionError::SystemUnit(name)),
        Some("target") if unit.get_property("ConsistsOf").is_empty() => {
            Err(InspectionError::EmptyTarget(name))
        }
        Some("service" | "socket" | "timer" | "path" | "target") => Ok(()),
        _ => Err(InspectionError::InvalidName(name)),
    }
}

/// Collects all observable facts about the `listed` units, which are the result of
/// [`resolve_units`]. This takes a few seconds.
pub fn inspect_application(
    systemd: &Systemd,
    listed: &[String],
) -> Result<ApplicationFacts, InspectionError> {
    let units = query_units_and_members(systemd, listed)?;
    if let Some(unit) = units.iter().find(|unit| is_system_unit(unit.name())) {
        return Err(InspectionError::SystemUnit(unit.name().to_owned()));
    }
    let mut facts = ApplicationFacts {
        hostname: read_hostname(),
        ..ApplicationFacts::default()
    };
    let running = processes::list_processes(&units);
    inspect_processes(&running, &mut facts);
    match processes::trace_writes(&units) {
        Ok(files) => files
            .iter()
            .for_each(|file| add_written_file(file, Evidence::Written, &mut facts)),
        Err(err) => tracing::warn!(%err, "failed to trace the writes of an application"),
    }
    // A template knows the directories of its application, so only actual writes add to them.
    let template = find_matching_template(&units);
    let has_template =
        |unit: &Unit| template.is_some_and(|template| template.has_service(unit.name()));
    let others = Vec::from_iter(units.iter().filter(|unit| !has_template(unit)));
    let running = Vec::from_iter(running.into_iter().filter(|(_, unit)| !has_template(unit)));
    let credentials = read_credentials(&others, &running);
    inspect_unit_files(&others, &mut facts);
    let owned = credentials.find_directories();
    inspect_packages(&others, &owned, &mut facts);
    add_account_directories(&others, &credentials, owned, &mut facts);
    find_modified_directories(&others, &running, &credentials, &mut facts);
    facts
        .declared
        .retain(|path| may_be_replicated(path) && classify_path(path) != PathClass::System);
    facts.evidence.retain(|(path, _)| is_printable_path(path));
    (facts.units, facts.members) = units
        .into_iter()
        .partition(|unit| listed.iter().any(|name| name == unit.name()));
    Ok(facts)
}

/// Returns the directories outside `known` in which the `listed` units and their members have
/// persistent files open for writing.
///
/// # Errors
/// systemd does not respond.
pub fn sample_unreplicated_directories(
    systemd: &Systemd,
    listed: &[String],
    known: &[PathBuf],
) -> Result<BTreeSet<PathBuf>, SystemdError> {
    let (units, mut files) = (query_units_and_members(systemd, listed)?, BTreeSet::new());
    for (process, unit) in processes::list_processes(&units) {
        if !processes::runs_in_container(&process) {
            let open = processes::list_writable_files(&process, &mut BTreeSet::new());
            files.extend(open.iter().map(|file| unit.translate_to_host_path(file)));
        }
    }
    files.retain(|file| {
        known.iter().all(|dir| !file.starts_with(dir))
            && classify_path(file) != PathClass::Local
            && is_regular_file(file)
            && !files::is_transient(file)
    });
    Ok(files
        .iter()
        .filter_map(|file| Some(file.parent()?.to_owned()))
        .collect())
}

fn is_regular_file(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|info| info.is_file())
}

fn add_written_file(file: &Path, evidence: Evidence, facts: &mut ApplicationFacts) {
    let Some(dir) = file
        .parent()
        .filter(|dir| dir.is_absolute() && classify_path(dir) != PathClass::Local)
    else {
        return;
    };
    // A file that has been deleted or renamed since has a name that does not exist.
    if is_regular_file(file) {
        let evidence = if files::is_transient(file) {
            Evidence::Logged
        } else {
            evidence
        };
        facts.evidence.insert((dir.to_owned(), evidence));
    }
}

fn inspect_processes(running: &[(PathBuf, &Unit)], facts: &mut ApplicationFacts) {
    let mut sockets = BTreeMap::<&str, BTreeSet<u64>>::new();
    for (process, unit) in running {
        facts.is_confined |= processes::runs_in_container(process);
        facts.programs.extend(fs::read_link(process.join("exe")));
        for file in processes::list_writable_files(process, sockets.entry(unit.name()).or_default())
        {
            add_written_file(
                &unit.translate_to_host_path(&file),
                Evidence::Written,
                facts,
            );
        }
    }
    let ephemeral = processes::read_ephemeral_ports();
    for (unit, sockets) in sockets {
        let ports = processes::find_listening_ports(unit, &sockets).into_iter();
        facts
            .ports
            .extend(ports.filter(|port| !ephemeral.contains(&port.number)));
    }
}

fn read_credentials(units: &[&Unit], running: &[(PathBuf, &Unit)]) -> Credentials {
    let mut credentials = Credentials::default();
    for (process, _) in running {
        if let Ok(status) = procfs::process::Status::from_file(process.join("status")) {
            credentials
                .users
                .extend(Some(status.euid).filter(|id| SERVICE_IDS.contains(id)));
            credentials
                .groups
                .extend(Some(status.egid).filter(|id| SERVICE_IDS.contains(id)));
        }
    }
    let named = units
        .iter()
        .map(|unit| unit.get_property("User"))
        .filter(|name| !matches!(*name, "nobody" | "daemon"));
    let ids = named.filter_map(|name| {
        name.parse()
            .ok()
            .or_else(|| Account::new(AccountKind::User, name)?.find_id())
    });
    credentials
        .users
        .extend(ids.filter(|id| Account::find_by_id(AccountKind::User, *id).is_some()));
    credentials
}

/// Returns the real path of a directory that root has named, because a symbolic link cannot be
/// replicated. A link that another user can have created is not followed.
fn resolve_directory(path: &Path) -> Option<PathBuf> {
    let mut path = path.to_owned();
    for _ in 0..MAX_LINKS {
        let ancestors = Vec::from_iter(path.ancestors());
        let Some(link) = ancestors.into_iter().rev().find(|path| path.is_symlink()) else {
            return match fs::canonicalize(&path) {
                // It may hold data, so the plan must not omit it.
                Err(err) if is_media_error(&err) => Some(path.clone()),
                real => real.ok().filter(|path| path.is_dir()),
            };
        };
        let is_roots = |dir: &Path| {
            dir.metadata()
                .is_ok_and(|info| info.uid() == 0 && info.mode() & 0o022 == 0)
        };
        let parent = link.parent().filter(|dir| is_roots(dir))?;
        path = parent
            .join(fs::read_link(link).ok()?)
            .join(path.strip_prefix(link).ok()?)
            .components()
            .collect();
    }
    None
}

fn add_settings(path: &Path, facts: &mut ApplicationFacts) {
    let is_single_file = ["/etc/default", "/etc/sysconfig", "/etc/systemd/system"]
        .iter()
        .any(|dir| path.starts_with(dir));
    match classify_path(path) {
        _ if !is_printable_path(path) => {}
        PathClass::Settings(top) => drop(facts.settings.insert(top)),
        // The guard's drop-in exists only while a module does.
        _ if is_single_file
            && path.is_file()
            && !path.to_string_lossy().contains("understudy-") =>
        {
            facts.settings.insert(path.to_owned());
        }
        _ => {}
    }
}

fn inspect_unit_files(units: &[&Unit], facts: &mut ApplicationFacts) {
    for unit in units {
        let writable = [
            unit.state_directories(),
            unit.parse_path_property("ReadWritePaths"),
        ]
        .concat();
        for path in writable.iter().filter_map(|path| resolve_directory(path)) {
            facts.evidence.insert((path.clone(), Evidence::Declared));
            facts.declared.insert(path);
        }
        let words = unit
            .get_property("ExecStart")
            .split([' ', '='])
            .map(PathBuf::from);
        let arguments = Vec::from_iter(words.filter(|path| path.is_absolute()));
        let named = unit
            .parse_path_property("WorkingDirectory")
            .into_iter()
            .chain(arguments.iter().cloned());
        facts
            .declared
            .extend(named.filter_map(|path| resolve_directory(&path)));
        let files = ["FragmentPath", "DropInPaths", "EnvironmentFiles"]
            .map(|key| unit.parse_path_property(key));
        let configuration = unit
            .list_names("ConfigurationDirectory")
            .map(|name| Path::new("/etc").join(name));
        for path in files
            .concat()
            .into_iter()
            .chain(arguments)
            .chain(configuration)
        {
            add_settings(&path, facts);
        }
    }
}

/// Returns the names of `units` without their instances and suffixes.
fn list_stems<'a>(units: &'a [&Unit]) -> impl Iterator<Item = &'a str> {
    units
        .iter()
        .filter_map(|unit| unit.name().split(['@', '.']).next())
}

/// Examines the packages of the units, and those of the directories that their users own.
fn inspect_packages(units: &[&Unit], owned: &[PathBuf], facts: &mut ApplicationFacts) {
    let find_top = |path: &PathBuf| match classify_path(path) {
        PathClass::Data(top) => Some(top),
        _ => None,
    };
    let files = units.iter().flat_map(|unit| {
        ["FragmentPath", "SourcePath"]
            .map(|key| unit.parse_path_property(key))
            .concat()
    });
    let mut paths = Vec::from_iter(BTreeSet::from_iter(
        files.filter(|path| !path.starts_with("/run")),
    ));
    paths.extend(BTreeSet::from_iter(owned.iter().filter_map(find_top)));
    facts.packages = paths
        .iter()
        .take(MAX_PACKAGE_QUERIES)
        .filter_map(|path| packages::find_package(path))
        .collect();
    for path in Vec::from_iter(
        facts
            .packages
            .iter()
            .flat_map(|name| packages::list_paths(name)),
    ) {
        let class = classify_path(&path);
        let is_top = match &class {
            PathClass::Data(top) | PathClass::Settings(top) => *top == path,
            _ => path.parent() == Some(Path::new("/var/cache")),
        };
        if let Some(directory) = resolve_directory(&path).filter(|_| is_top) {
            facts.evidence.extend(
                path.starts_with("/var")
                    .then(|| (directory.clone(), Evidence::Packaged)),
            );
            facts.declared.insert(directory);
        }
        // A package also lists the directories of others. Its own may hold only generated files.
        let is_named_after_unit =
            || list_stems(units).any(|stem| path == Path::new("/etc").join(stem));
        if path.starts_with("/etc") && path.is_file() {
            add_settings(&path, facts);
            facts.packaged_settings.insert(path);
        } else if is_named_after_unit() {
            add_settings(&path, facts);
        }
    }
}

/// Adds the directories that the application's users own. One counts as declared if its name is
/// that of a user, unit or package, and only root can have created it:
/// packages do that in their scripts.
fn add_account_directories(
    units: &[&Unit],
    credentials: &Credentials,
    owned: Vec<PathBuf>,
    facts: &mut ApplicationFacts,
) {
    let users = credentials
        .users
        .iter()
        .filter_map(|id| Account::find_by_id(AccountKind::User, *id));
    let names = BTreeSet::from_iter(
        users
            .map(|user| user.name)
            .chain(list_stems(units).map(str::to_owned))
            .chain(facts.packages.clone()),
    );
    for path in owned {
        let has_name = path
            .file_name()
            .and_then(|name| name.to_str())
            .is_some_and(|name| names.contains(name));
        let is_top = matches!(
            classify_path(&path),
            PathClass::Data(top) | PathClass::Settings(top) if top == path
        );
        facts
            .declared
            .extend((has_name && is_top).then(|| path.clone()));
        facts.evidence.insert((path, Evidence::Owned));
    }
}

/// Searches the candidate directories for files that have changed since the start.
fn find_modified_directories(
    units: &[&Unit],
    running: &[(PathBuf, &Unit)],
    credentials: &Credentials,
    facts: &mut ApplicationFacts,
) {
    let mut known = Vec::from_iter(
        units
            .iter()
            .flat_map(|unit| unit.list_programs())
            .map(Path::to_owned),
    );
    known.extend(facts.declared.iter().cloned());
    for (process, unit) in running {
        known.extend(fs::read_link(process.join("exe")));
        if let Ok(dir) =
            fs::read_link(process.join("cwd")).map(|dir| unit.translate_to_host_path(&dir))
        {
            let is_writable =
                fs::symlink_metadata(&dir).is_ok_and(|info| credentials.may_write(&info));
            facts
                .evidence
                .extend(is_writable.then(|| (dir.clone(), Evidence::WorkingDirectory)));
            known.push(dir);
        }
    }
    let started = units.iter().filter(|unit| unit.is_running());
    let since = started
        .filter_map(|unit| unit.parse_timestamp("InactiveExitTimestampMonotonic"))
        .min();
    let Some(since) = since.and_then(convert_monotonic_time) else {
        return;
    };
    let tops = known.iter().filter_map(|path| match classify_path(path) {
        PathClass::Data(top) => Some(top),
        _ => None,
    });
    for top in BTreeSet::from_iter(tops) {
        for file in files::find_modified_files(&top, since) {
            add_written_file(&file, Evidence::Changed, facts);
        }
    }
}

fn convert_monotonic_time(time: Duration) -> Option<SystemTime> {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    SystemTime::now().checked_sub(Duration::try_from(now).ok()?.checked_sub(time)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{PermissionsExt, symlink};

    #[test]
    fn link_that_another_user_can_create_declares_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().canonicalize().unwrap();
        fs::set_permissions(&dir, fs::Permissions::from_mode(0o777)).unwrap();
        symlink("/usr", dir.join("uploads")).unwrap();
        assert_eq!(resolve_directory(&dir.join("uploads/bin")), None);
        assert_eq!(resolve_directory(&dir), Some(dir));
        assert_eq!(
            resolve_directory("/bin".as_ref()),
            fs::canonicalize("/bin").ok()
        );
    }
}
