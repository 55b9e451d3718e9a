//! Inspects the systemd units of an application and their processes without changing
//! them (ADR 130). The planner says where to look, and everything that is found is recorded.
//!
//! The names of the processes, their open files and the data that they have written are untrusted
//! input. All reads are bounded, symbolic links that they control are not followed, and nothing of
//! theirs is executed.

mod files;
mod packages;
mod processes;

pub use processes::find_unit_of_process;

use super::facts::{Facts, Process};
use super::plan::scope::{self, UnitPaths};
use super::plan::{Options, Refusal, paths, profile, propose_module};
use crate::module::hostname::read_hostname;
use crate::module::systemd::{Systemd, SystemdError};
use crate::module::unit_guard::PREFIX as GUARD_PREFIX;
use crate::module::unit_properties::{PROPERTIES, Unit, is_system_unit};
use crate::module::units::query_units_and_members;
use cluster_config::accounts::{Account, AccountKind};
use files::{examine_file, read_ownership, to_utf8};
use fsrepl::os::sys::is_media_error;
use procfs::FromRead;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// The maximum number of symbolic links in a path.
const MAX_LINKS: usize = 8;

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
    #[error("{0} only groups instances, and the choice among them is not clear: {1}")]
    Umbrella(String, String),
}

impl InspectionError {
    /// Returns the next step for the operator.
    pub fn hint(&self) -> &'static str {
        match self {
            InspectionError::Systemd(_) => {
                "run the command on the server where the application runs under systemd"
            }
            InspectionError::Template(_) => "add the name of a running instance after the @",
            InspectionError::Umbrella(..) => "name the running instance to protect",
            InspectionError::InvalidName(_) | InspectionError::NotLoaded(..) => {
                "see `systemctl list-units`"
            }
            InspectionError::SystemUnit(_) | InspectionError::EmptyTarget(_) => {
                "name the services of the application"
            }
        }
    }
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
        let unit = resolve_umbrella(systemd, unit)?;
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

/// Replaces a service that only groups its instances by the one that is in use (ADR 146).
fn resolve_umbrella(systemd: &Systemd, unit: Unit) -> Result<Unit, InspectionError> {
    let names = unit.list_related_units(&["ConsistsOf"]);
    let names = Vec::from_iter(names.iter().map(String::as_str));
    let prefix = unit.name().replace(".service", "@");
    let has_work = unit.list_programs().any(|path| !path.ends_with("true"));
    if has_work || !names.iter().any(|name| name.starts_with(&prefix)) {
        return Ok(unit);
    }
    let mut parts = systemd.query_properties(&names, PROPERTIES)?;
    // A protected instance may be running on the other node.
    let is_guarded = |part: &Unit| part.get_property("DropInPaths").contains(GUARD_PREFIX);
    parts.retain(|part| part.is_in_use() || is_guarded(part));
    let name = unit.name().to_owned();
    match parts.len() {
        1 => Ok(parts.remove(0)),
        _ => Err(InspectionError::Umbrella(name, names.join(", "))),
    }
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
pub fn inspect_application(systemd: &Systemd, listed: &[String]) -> Result<Facts, InspectionError> {
    let units = query_units_and_members(systemd, listed)?;
    if let Some(unit) = units.iter().find(|unit| is_system_unit(unit.name())) {
        return Err(InspectionError::SystemUnit(unit.name().to_owned()));
    }
    let mut facts = Facts {
        hostname: read_hostname(),
        listed: listed.to_vec(),
        units,
        ephemeral_ports: Some(processes::read_ephemeral_ports()),
        ..Facts::default()
    };
    // Each step looks in the places that the earlier ones suggest.
    inspect_processes(&mut facts);
    match processes::trace_writes(&facts.units) {
        Ok(files) => facts
            .written_files
            .extend(files.iter().map(|file| examine_file(file))),
        Err(err) => tracing::warn!(%err, "failed to trace the writes of an application"),
    }
    inspect_users(&mut facts);
    files::search_directories(&mut facts);
    inspect_packages(&mut facts);
    inspect_named_paths(&mut facts);
    if let Some(since) = scope::find_start_time(&facts).and_then(convert_monotonic_time) {
        for root in profile::list_change_roots(&facts) {
            files::find_changed_files(&root, since, &mut facts);
        }
    }
    Ok(facts)
}

/// Adds [`Facts::scans`], which are the only facts that depend on the operator's choices.
pub fn scan_proposed_directories(facts: &mut Facts, options: &Options) -> Result<(), Refusal> {
    for directory in propose_module(facts, options)?.directories {
        files::scan_directory(&directory.path, facts);
    }
    Ok(())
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
    // The other files are not accessed, because their mount may block.
    files.retain(|file| {
        known.iter().all(|dir| !file.starts_with(dir)) && paths::may_hold_data(file)
    });
    files.retain(|path| {
        let file = examine_file(path);
        file.is_regular && !paths::is_transient(&file)
    });
    Ok(files
        .iter()
        .filter_map(|file| Some(file.parent()?.to_owned()))
        .collect())
}

fn inspect_processes(facts: &mut Facts) {
    let (mut sockets, mut files) = (BTreeMap::<&str, BTreeSet<u64>>::new(), BTreeSet::new());
    for (process, unit) in processes::list_processes(&facts.units) {
        let read_link = |name: &str| fs::read_link(process.join(name)).ok();
        let status = procfs::process::Status::from_file(process.join("status")).ok();
        let directory = read_link("cwd").map(|dir| unit.translate_to_host_path(&dir));
        facts.processes.push(Process {
            unit: unit.name().to_owned(),
            program: read_link("exe").as_deref().map(to_utf8),
            user: status.as_ref().map(|status| status.euid),
            group: status.as_ref().map(|status| status.egid),
            working_directory: directory.as_deref().map(to_utf8),
            working_directory_ownership: directory
                .and_then(|dir| read_ownership(&dir.symlink_metadata().ok()?)),
            is_in_container: processes::runs_in_container(&process),
        });
        let open =
            processes::list_writable_files(&process, sockets.entry(unit.name()).or_default());
        files.extend(open.iter().map(|file| unit.translate_to_host_path(file)));
    }
    facts.written_files = files.iter().map(|file| examine_file(file)).collect();
    for (unit, sockets) in sockets {
        let ports = processes::find_listening_ports(unit, &sockets);
        facts.ports.extend(ports);
    }
}

fn inspect_users(facts: &mut Facts) {
    for name in facts.units.iter().map(|unit| unit.get_property("User")) {
        let look_up = || Account::new(AccountKind::User, name)?.find_id();
        if let Some(id) = name.parse().ok().or_else(look_up) {
            facts.user_ids.insert(name.to_owned(), id);
        }
    }
    let running = facts.processes.iter().filter_map(|process| process.user);
    for id in BTreeSet::from_iter(running.chain(facts.user_ids.values().copied())) {
        if let Some(user) = Account::find_by_id(AccountKind::User, id) {
            facts.user_names.insert(id, user.name);
        }
    }
}

fn inspect_packages(facts: &mut Facts) {
    for path in scope::list_package_queries(facts) {
        if let Some(name) = packages::find_package(&path) {
            let entry = facts.packages.entry(name);
            entry.or_insert_with_key(|name| packages::list_paths(name));
        }
    }
}

fn inspect_named_paths(facts: &mut Facts) {
    let named = UnitPaths::new(facts);
    let lists = [named.writable, named.used, named.settings];
    for path in lists.iter().chain(facts.packages.values()).flatten() {
        if path.is_file() {
            facts.named_files.insert(path.clone());
        } else if let Some(real) = resolve_directory(path) {
            facts.named_directories.insert(path.clone(), to_utf8(&real));
        }
    }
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
