//! Inspects the systemd units of an application and their processes without changing
//! them. The planner says where to look, and everything that is found is recorded.
//!
//! The names of the processes, their open files and the data that they have written are untrusted
//! input. All reads are bounded, symbolic links that they control are not followed, and nothing of
//! theirs is executed.

mod files;
mod packages;
mod processes;

pub use packages::list_packages_containing;
pub use processes::find_unit_of_process;

use super::facts::{DEPENDENCIES, Facts, Process};
use super::plan::scope::{self, Purpose};
use super::plan::{Options, Refusal, paths, profile, propose_module};
use crate::module::hostname::read_hostname;
use crate::module::systemd::{Systemd, SystemdError};
use crate::module::unit_guard::PREFIX as GUARD_PREFIX;
use crate::module::unit_properties::{PROPERTIES, Unit, is_system_unit, matches_any_pattern};
use crate::module::units::query_units_and_members;
use cluster_config::accounts::{Account, AccountKind};
use files::{examine_file, examine_path, to_utf8};
use procfs::FromRead;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime};

/// The time after which no further directory of the application is explored.
const EXPLORATION_TIME: Duration = Duration::from_secs(30);
/// The file systems that may block, or that are not this node's own.
const FOREIGN_FILE_SYSTEMS: &str =
    "9p afs autofs ceph cifs fuse* gfs2 lustre nfs* ocfs2 smb* virtiofs";
const SYSTEMD_PID: i32 = 1;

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
    #[error("the mount table cannot be read: {0}")]
    Mounts(#[from] procfs::ProcError),
}

impl InspectionError {
    /// Returns the next step for the operator.
    pub fn hint(&self) -> &'static str {
        match self {
            InspectionError::Systemd(_) => {
                "run the command on the server where the application runs under systemd"
            }
            InspectionError::Mounts(_) => "check that /proc is mounted",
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

/// Replaces a service that only groups its instances by the one that is in use.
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
/// [`resolve_units`]. This takes a few seconds. `replicated` are the directories of all modules.
pub fn inspect_application(
    systemd: &Systemd,
    listed: &[String],
    replicated: BTreeSet<PathBuf>,
) -> Result<Facts, InspectionError> {
    let units = query_units_and_members(systemd, listed)?;
    if let Some(unit) = units.iter().find(|unit| is_system_unit(unit.name())) {
        return Err(InspectionError::SystemUnit(unit.name().to_owned()));
    }
    let mut facts = Facts {
        hostname: read_hostname(),
        listed: listed.to_vec(),
        units,
        ephemeral_ports: Some(processes::read_ephemeral_ports()),
        foreign_mounts: replicated,
        ..Facts::default()
    };
    for mount in procfs::process::Process::myself()?.mountinfo()? {
        let path = to_utf8(&mount.mount_point);
        if matches_any_pattern(&mount.fs_type, FOREIGN_FILE_SYSTEMS) && path.parent().is_some() {
            facts.foreign_mounts.insert(path);
        }
    }
    // Each step looks in the places that the earlier ones suggest.
    inspect_processes(&mut facts);
    inspect_sockets(systemd, &mut facts)?;
    inspect_dependencies(systemd, &mut facts)?;
    match processes::trace_writes(&facts.units) {
        Ok(files) => facts
            .written_files
            .extend(files.iter().map(|file| examine_file(file))),
        Err(err) => facts.trace_error = Some(err.to_string()),
    }
    inspect_users(&mut facts);
    inspect_packages(&mut facts);
    files::search_file_systems(&mut facts);
    inspect_packages(&mut facts);
    inspect_named_paths(&mut facts);
    explore_places(&mut facts);
    facts.extended = packages::find_extended_directories(&facts);
    Ok(facts)
}

/// Adds [`Facts::scans`], which are the only facts that depend on the operator's choices.
pub fn scan_proposed_directories(facts: &mut Facts, options: &Options) -> Result<(), Refusal> {
    for root in propose_module(facts, options)?.task.list_paths() {
        files::scan_directory(&root, facts);
    }
    Ok(())
}

/// Returns the files that a process has open for writing, unless it runs in a container.
pub fn list_open_files(pid: u32) -> BTreeSet<PathBuf> {
    let process = PathBuf::from(format!("/proc/{pid}"));
    match processes::runs_in_container(&process) {
        true => BTreeSet::new(),
        false => processes::list_writable_files(&process, &mut BTreeSet::new()),
    }
}

/// Returns true for a regular file that is not evidently a log, a lock or a temporary file.
pub fn is_data_file(path: &std::path::Path) -> bool {
    let file = examine_file(path);
    file.is_regular && !paths::is_transient(&file)
}

fn inspect_processes(facts: &mut Facts) {
    let (mut sockets, mut files) = (BTreeMap::<&str, BTreeSet<u64>>::new(), BTreeSet::new());
    let mut texts = BTreeSet::new();
    let mut main_texts = BTreeSet::new();
    for (process, unit) in processes::list_processes(&facts.units) {
        let read = |name| processes::read_text_up_to_size_limit(&process.join(name));
        let arguments = ["cmdline", "environ"].map(read);
        let read_link = |name: &str| fs::read_link(process.join(name)).ok();
        let status = procfs::process::Status::from_file(process.join("status")).ok();
        // A parent may pass a random port to its child, whereas systemd passes only settings.
        if status.iter().any(|status| status.ppid == SYSTEMD_PID) {
            main_texts.extend(arguments.clone());
        }
        texts.extend(arguments);

        let directory = read_link("cwd").map(|dir| unit.translate_to_host_path(&dir));
        facts.processes.push(Process {
            unit: unit.name().to_owned(),
            program: read_link("exe").as_deref().map(to_utf8),
            user: status.as_ref().map(|status| status.euid),
            can_become_root: status.iter().any(|ids| ids.ruid == 0 || ids.suid == 0),
            group: status.as_ref().map(|status| status.egid),
            working_directory: directory.as_deref().map(to_utf8),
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

    files::add_mentions(&Vec::from_iter(texts).join("\n"), facts);
    files::add_configured_ports(&Vec::from_iter(main_texts).join("\n"), facts);
}

fn inspect_sockets(systemd: &Systemd, facts: &mut Facts) -> Result<(), SystemdError> {
    let names = facts.units.iter().map(Unit::name);
    let sockets = Vec::from_iter(names.filter(|name| name.ends_with(".socket")));
    for socket in systemd.query_properties(&sockets, "Id,Listen")? {
        files::add_configured_ports(socket.get_property("Listen"), facts);
    }
    Ok(())
}

fn inspect_dependencies(systemd: &Systemd, facts: &mut Facts) -> Result<(), SystemdError> {
    let units = facts.units.iter();
    let names = BTreeSet::from_iter(units.flat_map(|unit| unit.list_related_units(DEPENDENCIES)));
    let names = Vec::from_iter(names.iter().map(String::as_str));

    for unit in systemd.query_properties(&names, "Id,LoadState")? {
        if unit.get_property("LoadState") == "not-found" {
            facts.missing_units.insert(unit.name().to_owned());
        }
    }
    Ok(())
}

fn inspect_users(facts: &mut Facts) {
    let named = facts.units.iter().filter_map(|unit| {
        let name = unit.get_property("User");
        let look_up = || Account::new(AccountKind::User, name)?.find_id();
        name.parse().ok().or_else(look_up)
    });
    let running = facts.processes.iter().filter_map(|process| process.user);
    for id in BTreeSet::from_iter(running.chain(named)) {
        if let Some(user) = Account::find_by_id(AccountKind::User, id) {
            facts.users.entry(id).or_default().name = user.name;
        }
    }
    for (id, service) in processes::list_service_users() {
        let is_other = facts.units.iter().all(|unit| unit.name() != service);
        if is_other && let Some(user) = facts.users.get_mut(&id) {
            user.other_units.insert(service);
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
    for (path, purpose) in scope::list_unit_paths(facts) {
        let Some(real) = examine_path(&path, facts) else {
            continue;
        };
        // The target of another user's link is only mentioned, and not declared.
        if purpose == Purpose::Argument || facts.resolve(&path).is_none() {
            facts.mentioned.insert(real.clone());
        }
        // A script often contains the paths of the data.
        if purpose == Purpose::Program || paths::has_program_name(&real) {
            files::read_mentions(&real, facts);
        }
    }
    let mut others = Vec::from_iter(facts.packages.values().flatten().cloned());
    others.retain(|path| {
        path.starts_with("/etc") || !path.starts_with("/usr") && path.iter().count() <= 5
    });
    let processes = facts.processes.iter();
    others.extend(processes.filter_map(|process| process.working_directory.clone()));
    others.extend(profile::MAILBOX_PARENTS.map(PathBuf::from));
    for path in others {
        examine_path(&path, facts);
    }
}

/// Explores the application's places, and then those to which their settings refer.
fn explore_places(facts: &mut Facts) {
    let since = scope::find_start_time(facts).and_then(convert_monotonic_time);
    let (deadline, mut seen) = (Instant::now() + EXPLORATION_TIME, BTreeSet::new());
    loop {
        let roots: BTreeSet<PathBuf> = &profile::Profile::new(facts).list_roots() - &seen;
        if roots.is_empty() {
            return;
        }
        for root in roots {
            if Instant::now() > deadline {
                facts.incomplete_walks.insert(root);
                return;
            }
            examine_path(paths::locate(&root).1, facts);
            examine_path(root.parent().unwrap_or(&root), facts);
            if examine_path(&root, facts).as_ref() == Some(&root) {
                files::explore(&root, since, facts);
            }
            seen.insert(root);
        }
    }
}

fn convert_monotonic_time(time: Duration) -> Option<SystemTime> {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    SystemTime::now().checked_sub(Duration::try_from(now).ok()?.checked_sub(time)?)
}
