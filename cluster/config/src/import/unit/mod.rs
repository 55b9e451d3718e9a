//! Proposes a module for an existing systemd service (`understudy module create --from-unit`), with
//! an explanation of each choice.
//!
//! This module performs no I/O; `cluster::module::unit_inspection` inspects the machine.
//!
//! When in doubt, more is replicated rather than less. Data that is missing after a failover is
//! lost, whereas extra data only costs a little work.

mod facts;
#[cfg(test)]
mod tests;

use crate::limits::MAX_DIRECTORIES;
use crate::templates::Values;
pub use facts::{
    Evidence, LocalKind, PROPERTIES, Port, Reach, ServiceFacts, Unit, is_printable_path,
};
use fsrepl_types::report::to_single_line;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The name of the module template on which every proposal is based.
pub const TEMPLATE: &str = "mirror";

/// A proposed module: template values, extra tables and explanations.
#[derive(Debug, Default)]
pub struct Proposal {
    pub values: Values,
    /// Additional tables for `module.toml`.
    pub tables: String,
    /// The directories to replicate.
    pub directories: Vec<PathBuf>,
    /// The observations and the conclusions drawn from them.
    pub reasons: Vec<String>,
    /// The open questions that the administrator must check. They are printed as a list below the
    /// heading "Could not be determined:", so each is worded to complete that phrase.
    pub unknown: Vec<String>,
    /// The units that must be disabled on both nodes.
    pub units: Vec<String>,
}

impl Proposal {
    /// Returns the rendered `module.toml` with the explanations as a leading comment and the extra
    /// tables appended.
    pub fn add_explanation_and_tables_to_module_toml(&self, module: &[u8]) -> Vec<u8> {
        let reasons: String = self
            .render_explanation()
            .lines()
            .map(|line| format!("# {line}\n"))
            .collect();
        let tables = if self.tables.is_empty() {
            String::new()
        } else {
            format!("\n# Also detected.{}", self.tables)
        };
        [reasons.as_bytes(), b"\n", module, tables.as_bytes()].concat()
    }

    /// Returns the explanations, the open questions, and the step to take before the first start.
    pub fn render_explanation(&self) -> String {
        let mut text = String::new();
        for (title, lines) in [
            ("Observations and conclusions:", &self.reasons),
            ("Could not be determined:", &self.unknown),
        ] {
            text += title;
            // The lines contain process names, in which a newline would inject a line into the
            // module file.
            lines
                .iter()
                .for_each(|line| text += &format!("\n- {}", to_single_line(line)));
            text.push('\n');
        }
        let units = self.units.join(" ");
        text + &format!("Before the first start, on both nodes: systemctl disable --now {units}\n")
    }
}

/// The reason why no module can be proposed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The service runs in a container.
    Container,
    /// The service has its own root directory.
    OwnRoot,
    /// The service is running, but no directory in which it writes data was found.
    NoWrites,
    /// The service is not running, and its unit file names no data directory.
    Stopped,
}

impl Refusal {
    /// Returns the reason and a hint for the operator.
    pub fn reason_and_hint(self) -> (&'static str, &'static str) {
        match self {
            Refusal::Container => (
                "it runs in a container, whose files cannot be identified from the host",
                "use the podman or docker template instead; see `understudy module templates \
                 podman`",
            ),
            Refusal::OwnRoot => (
                "it has its own root directory, so its paths differ from those of the host",
                "use `--from mirror`, and specify the directory as the host sees it: --set \
                 directory=DIR",
            ),
            Refusal::NoWrites => (
                "no directory in which it writes data was found",
                "specify its data with --set directory=DIR. If it has none, `--from farm` runs \
                 it on all nodes and `--from service` on one",
            ),
            Refusal::Stopped => (
                "it is not running, and its unit does not specify where it writes",
                "start it and run this command again, or specify its data with --set directory=DIR",
            ),
        }
    }
}

/// The classification of a path to which a service writes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PathClass {
    /// Application data below this directory, which can be replicated.
    Data(PathBuf),
    /// Node-local files: logs, caches and temporary files.
    Local,
    /// System files or a shared parent directory, which the administrator must handle.
    System,
}

/// Parent directories in which each application has its own subdirectory.
const SHARED: [&str; 14] = [
    "/home",
    "/media",
    "/mnt",
    "/opt",
    "/srv",
    "/usr/local",
    "/var",
    "/var/lib",
    "/var/lib/private",
    "/var/local",
    "/var/opt",
    "/var/spool",
    "/var/www",
    "/export",
];
const LOCAL: [&str; 9] = [
    "/dev",
    "/proc",
    "/run",
    "/sys",
    "/tmp",
    "/var/cache",
    "/var/lock",
    "/var/log",
    "/var/run",
];
const SYSTEM: [&str; 16] = [
    "/bin",
    "/boot",
    "/etc",
    "/lib",
    "/lib64",
    "/root",
    "/sbin",
    "/usr/local/bin",
    "/usr/local/etc",
    "/usr/local/lib",
    "/usr/local/sbin",
    "/usr/local/share",
    "/var/lib/dpkg",
    "/var/lib/rpm",
    "/var/lib/systemd",
    "/var/lib/understudy",
];

/// Classifies a directory to which a service writes.
pub fn classify_directory(directory: &Path) -> PathClass {
    let within = |list: &[&str]| list.iter().any(|top| directory.starts_with(top));
    if within(&LOCAL) || directory.starts_with("/var/tmp") {
        return PathClass::Local;
    }
    let shared = SHARED
        .iter()
        .map(Path::new)
        .filter(|shared| directory.starts_with(shared))
        .max_by_key(|shared| shared.components().count());
    let base = shared.unwrap_or(Path::new("/"));
    if within(&SYSTEM)
        || directory == base
        || (directory.starts_with("/usr") && base == Path::new("/"))
    {
        return PathClass::System;
    }
    // A top-level directory often holds several applications, so select a directory one level below
    // it, such as /data/shop.
    let depth = base.components().count() + if base == Path::new("/") { 2 } else { 1 };
    PathClass::Data(directory.components().take(depth).collect())
}

/// Proposes a module for the service. `directory`, if given, overrides the detected data
/// directories.
pub fn propose_module(facts: &ServiceFacts, directory: Option<&str>) -> Result<Proposal, Refusal> {
    let unit = &facts.unit;
    if ["RootDirectory", "RootImage"]
        .iter()
        .any(|property| !unit.get_property(property).is_empty())
    {
        return Err(Refusal::OwnRoot);
    }
    if facts.confined || starts_container(unit) {
        return Err(Refusal::Container);
    }
    let mut proposal = Proposal::default();
    let directories = match directory {
        Some(directory) => vec![PathBuf::from(directory)],
        None => find_data_directories(facts, &mut proposal),
    };
    if directories.is_empty() {
        return Err(if unit.is_running() {
            Refusal::NoWrites
        } else {
            Refusal::Stopped
        });
    }
    add_replicated_directories(facts, &directories, &mut proposal);
    proposal.reasons.push(format!(
        "systemd still runs {}, so its user, sandbox and all its other settings stay in effect.",
        unit.name()
    ));
    add_port_checks(facts, &mut proposal);
    propose_start_and_stop_timeouts(unit, &mut proposal);
    add_user_and_config_files_to_proposal(facts, &directories, &mut proposal);
    add_triggers_and_dependencies_to_proposal(unit, &mut proposal);
    add_manual_review_items_to_proposal(facts, &mut proposal);
    proposal
        .values
        .insert("unit".into(), unit.name().to_owned());
    proposal.directories = directories;
    Ok(proposal)
}

/// Returns true if the unit starts a container, whose processes belong to the container engine
/// rather than to the unit.
fn starts_container(unit: &Unit) -> bool {
    let program = unit
        .get_property("ExecStart")
        .split_whitespace()
        .find_map(|word| word.strip_prefix("path="));
    let name = program.and_then(|program| program.rsplit('/').next());
    name.is_some_and(|name| {
        [
            "docker",
            "docker-compose",
            "podman",
            "nerdctl",
            "systemd-nspawn",
            "lxc-start",
        ]
        .contains(&name)
    })
}

/// Returns the directories to replicate: the smallest service-specific directories that contain
/// everything it writes.
fn find_data_directories(facts: &ServiceFacts, proposal: &mut Proposal) -> Vec<PathBuf> {
    let (mut data, mut local, mut system) = (
        BTreeMap::<PathBuf, BTreeSet<(&Path, Evidence)>>::new(),
        BTreeSet::new(),
        BTreeSet::new(),
    );
    for (directory, evidence) in &facts.evidence {
        match classify_directory(directory) {
            PathClass::Data(top) => {
                data.entry(top).or_default().insert((directory, *evidence));
            }
            PathClass::Local => drop(local.insert(directory.as_path())),
            // System paths that the unit merely declares as writable are ignored, because services
            // seldom write to them.
            PathClass::System if *evidence != Evidence::Declared => {
                system.insert(directory.as_path());
            }
            PathClass::System => {}
        }
    }
    let logs = |directory: &Path| {
        facts
            .local
            .iter()
            .any(|(path, kind)| *kind == LocalKind::Logs && directory.starts_with(path))
    };
    let mut found: Vec<PathBuf> = Vec::new();
    for (top, signs) in data {
        let programs = facts
            .programs
            .iter()
            .any(|program| program.starts_with(&top));
        let written: BTreeSet<&Path> = signs
            .iter()
            .filter(|(directory, evidence)| *evidence != Evidence::Owned && !logs(directory))
            .map(|(directory, _)| *directory)
            .collect();
        if written.is_empty() && programs {
            proposal.unknown.push(format!(
                "whether it ever writes in {}, which holds its programs and is not replicated. \
                 Install the same version on both nodes",
                top.display()
            ));
        } else if written.is_empty()
            && signs
                .iter()
                .all(|(_, evidence)| *evidence != Evidence::Owned)
        {
            local.extend(signs.iter().map(|(directory, _)| *directory));
        } else if programs {
            found.push(choose_data_dir_within_program_dir(
                &top, &written, facts, proposal,
            ));
        } else if !found.iter().any(|above| top.starts_with(above)) {
            found.push(top);
        }
    }
    if !local.is_empty() {
        proposal.reasons.push(format!(
            "Each node keeps its own {}: logs, caches and temporary files.",
            join_paths(&local)
        ));
    }
    if !system.is_empty() {
        proposal.unknown.push(format!(
            "the changes that it makes in {}, which is a system path and is not replicated. Keep \
             it identical on both nodes, or make the service write elsewhere",
            join_paths(&system)
        ));
    }
    if found.len() > MAX_DIRECTORIES {
        let rest: BTreeSet<&Path> = found[MAX_DIRECTORIES..]
            .iter()
            .map(PathBuf::as_path)
            .collect();
        proposal.unknown.push(format!(
            "how to replicate {}: a module has at most {MAX_DIRECTORIES} directories",
            join_paths(&rest)
        ));
        found.truncate(MAX_DIRECTORIES);
    }
    found
}

/// For a directory that holds the service's programs, chooses what to replicate: the subdirectory
/// that the service writes to, if there is only one, or else the whole directory.
fn choose_data_dir_within_program_dir(
    top: &Path,
    written: &BTreeSet<&Path>,
    facts: &ServiceFacts,
    proposal: &mut Proposal,
) -> PathBuf {
    let below = |directory: &Path| {
        directory
            .strip_prefix(top)
            .ok()
            .and_then(|rest| rest.components().next())
            .map(|first| top.join(first))
    };
    let subdirs: BTreeSet<Option<PathBuf>> =
        written.iter().map(|directory| below(directory)).collect();
    let shown = top.display();
    if let [Some(subdir)] = subdirs.iter().collect::<Vec<_>>()[..]
        && !facts
            .programs
            .iter()
            .any(|program| program.starts_with(subdir))
    {
        proposal.unknown.push(format!(
            "whether it writes in {shown} outside {}, the only part that is replicated. If it \
             stores settings there, replicate all of it with --set directory={shown}. Otherwise, \
             install the same version on both nodes",
            subdir.display()
        ));
        return subdir.clone();
    }
    proposal.unknown.push(format!(
        "how to update it: {shown} is replicated with its programs, because the service writes \
         its data next to them. Install updates on the primary only, and install nothing in that \
         directory on the other node"
    ));
    top.to_owned()
}

fn join_paths(paths: &BTreeSet<&Path>) -> String {
    paths
        .iter()
        .map(|path| path.display().to_string())
        .collect::<Vec<_>>()
        .join(", ")
}

fn add_replicated_directories(
    facts: &ServiceFacts,
    directories: &[PathBuf],
    proposal: &mut Proposal,
) {
    let mut clear = Vec::new();
    for (index, directory) in directories.iter().enumerate() {
        let mut excluded = Vec::new();
        for (path, kind) in facts
            .local
            .iter()
            .filter(|(path, _)| path.starts_with(directory) && path != directory)
        {
            let Some(pattern) = path
                .strip_prefix(directory)
                .ok()
                .and_then(path_to_literal_exclude_pattern)
            else {
                continue;
            };
            excluded.push(if *kind == LocalKind::Logs {
                format!("{pattern}/**")
            } else {
                pattern
            });
            // Exclude PID files and sockets, because leftover ones prevent some applications from
            // starting after a crash.
            if *kind != LocalKind::Logs && !path.to_string_lossy().contains(' ') {
                clear.push(path.display().to_string());
            }
        }
        let signs: BTreeSet<Evidence> = facts
            .evidence
            .iter()
            .filter(|(path, _)| path.starts_with(directory))
            .map(|(_, evidence)| *evidence)
            .collect();
        let reasons: Vec<&str> = signs
            .iter()
            .map(|evidence| describe_data_directory_evidence(*evidence))
            .collect();
        let reasons = if reasons.is_empty() {
            "it was specified with --set".to_owned()
        } else {
            reasons.join(", ")
        };
        let shown = directory.display();
        proposal
            .reasons
            .push(format!("{shown} is replicated: {reasons}."));
        if !excluded.is_empty() {
            proposal.reasons.push(format!(
                "Each node keeps its own {} in that directory: logs, PID files and sockets.",
                excluded.join(", ")
            ));
        }
        if index == 0 {
            proposal
                .values
                .insert("directory".into(), shown.to_string());
            proposal
                .values
                .insert("exclude".into(), join_within_length_limit(excluded, ","));
        } else {
            let name = shown.to_string().trim_matches('/').replace('/', "-");
            let exclude: Vec<String> = excluded
                .iter()
                .map(|pattern| quote_toml_string(pattern))
                .collect();
            proposal.tables += &format!(
                "\n[[replicate]]\nname = {}\ndirectory = {}\nexclude = [{}]\n",
                quote_toml_string(&name),
                quote_toml_string(&shown.to_string()),
                exclude.join(", ")
            );
        }
    }
    proposal
        .values
        .insert("clear".into(), join_within_length_limit(clear, " "));
}

fn describe_data_directory_evidence(evidence: Evidence) -> &'static str {
    match evidence {
        Evidence::Open => "files in it are open for writing",
        Evidence::Changed => "files in it have changed since the service started",
        Evidence::Declared => "the unit declares it as a data directory",
        Evidence::Owned => "it belongs to the service's user",
    }
}

/// Joins as many items as fit into the length limit of a template value. The items are PID files or
/// settings files, so omitting the rest is harmless.
fn join_within_length_limit(items: Vec<String>, separator: &str) -> String {
    let mut remaining = 1000_usize;
    let fits = |item: &String| {
        remaining = remaining.saturating_sub(item.len() + separator.len());
        remaining > 0
    };
    items
        .into_iter()
        .take_while(fits)
        .collect::<Vec<_>>()
        .join(separator)
}

/// Returns a pattern that matches only `path`, or `None` if the path contains characters that are
/// special in patterns or lists.
fn path_to_literal_exclude_pattern(path: &Path) -> Option<String> {
    let text = path.to_str()?;
    (!text.contains(['*', '?', '[', ']', '{', '}', '\\', '!', ',', '"']))
        .then(|| format!("/{text}"))
}

/// Quotes `text`, which must not contain control characters, as a TOML string.
fn quote_toml_string(text: &str) -> String {
    format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\""))
}

/// Adds a TCP check for each port. The first port that is open on all addresses determines the
/// application's health, and a start of the module waits until it is open. Failures of the other
/// ports are only logged.
fn add_port_checks(facts: &ServiceFacts, proposal: &mut Proposal) {
    let is_ephemeral = |port: &Port| {
        facts
            .ephemeral_ports
            .is_some_and(|(first, last)| (first..=last).contains(&port.number))
    };
    for port in &facts.ports {
        let number = port.number;
        match port.reach {
            _ if is_ephemeral(port) => {
                proposal.unknown.push(format!(
                    "why port {number} is open. It is an ephemeral port that changes with each \
                     start, so it is not checked"
                ));
            }
            Reach::All if !proposal.values.contains_key("port") => {
                proposal.values.insert("port".into(), number.to_string());
                proposal.reasons.push(format!(
                    "Port {number} is checked: a start succeeds once it is listening, and the \
                     application is restarted if it stops responding."
                ));
            }
            Reach::All | Reach::Loopback => {
                proposal.tables += &format!(
                    "\n\
                     [[check]]\n\
                     name = \"port-{number}\"\n\
                     kind = \"tcp\"\n\
                     address = \"127.0.0.1:{number}\"\n\
                     interval = \"5s\"\n\
                     timeout = \"3s\"\n\
                     fall = 2\n\
                     on_failure = \"log\"\n"
                );
                proposal.reasons.push(format!(
                    "Port {number} is checked, but a failure is only logged."
                ));
            }
            Reach::Other => {}
        }
        if port.reach != Reach::All && !is_ephemeral(port) {
            let open = if port.reach == Reach::Loopback {
                "to local clients only"
            } else {
                "on only one address of this node"
            };
            proposal.unknown.push(format!(
                "whether clients need port {number}: it is open {open}. Make the application \
                 listen on all addresses on both nodes, so that clients can reach it at the \
                 virtual IP"
            ));
        }
    }
}

/// The minimum start timeout. systemd does not know how long the application takes to become ready,
/// so allow a few minutes.
const MIN_START_TIMEOUT: Duration = Duration::from_secs(300);
/// The stop timeout for a unit whose own timeout is infinite.
const DEFAULT_STOP_TIMEOUT: Duration = Duration::from_secs(600);
/// The margin that lets systemd's own timeout expire first.
const STOP_TIMEOUT_MARGIN: Duration = Duration::from_secs(10);

fn propose_start_and_stop_timeouts(unit: &Unit, proposal: &mut Proposal) {
    let start = unit
        .parse_duration_property("TimeoutStartUSec")
        .unwrap_or(MIN_START_TIMEOUT)
        .max(MIN_START_TIMEOUT);
    let stop = unit
        .parse_duration_property("TimeoutStopUSec")
        .map_or(DEFAULT_STOP_TIMEOUT, |time| time + STOP_TIMEOUT_MARGIN);
    let mut set = |key: &str, time: Duration| {
        proposal
            .values
            .insert(key.into(), format!("{}s", time.as_secs().max(1)))
    };
    set("start_timeout", start);
    set("stop_timeout", stop);
    let reason = match unit.parse_duration_property("TimeoutStopUSec") {
        Some(_) => "systemd's own timeout plus a margin",
        None => "systemd sets no limit, but a failover must not wait forever",
    };
    proposal.reasons.push(format!(
        "Its stop timeout is set to {} s: {reason}.",
        stop.as_secs()
    ));
}

/// Records the user and the settings files, which are not replicated but must be equal on both
/// servers.
fn add_user_and_config_files_to_proposal(
    facts: &ServiceFacts,
    directories: &[PathBuf],
    proposal: &mut Proposal,
) {
    let (unit, user) = (&facts.unit, facts.user());
    if unit.get_property("DynamicUser") == "yes" {
        let user = "whether its user has the same UID on both nodes: systemd creates the user \
             at each start (see `systemctl show -p UID`)";
        proposal.unknown.push(user.into());
    } else {
        proposal.values.insert("user".into(), user.to_owned());
        if user != "root" {
            proposal.reasons.push(format!(
                "It runs as user {user}, which must exist with the same UID on both nodes. \
                 `understudy status` reports a mismatch."
            ));
        }
    }
    let files = facts.settings.iter().filter(|file| {
        !directories
            .iter()
            .any(|directory| file.starts_with(directory))
    });
    let files: Vec<String> = files
        .map(|file| file.display().to_string())
        .filter(|file| !file.contains([' ', '*', '?', '[']))
        .collect();
    if !files.is_empty() {
        proposal.reasons.push(format!(
            "Both nodes need the same {}. `understudy status` reports any difference.",
            files.join(", ")
        ));
        proposal
            .values
            .insert("drift_files".into(), join_within_length_limit(files, " "));
    }
}

/// Records the units that trigger this one, that it needs, and that depend on it.
fn add_triggers_and_dependencies_to_proposal(unit: &Unit, proposal: &mut Proposal) {
    let triggers = unit.list_related_units(&["TriggeredBy"]);
    if !triggers.is_empty() {
        let all = triggers.iter().cloned().collect::<Vec<_>>().join(" ");
        proposal.reasons.push(format!(
            "{all} can start it at any time, so the module also starts and stops these trigger \
             units."
        ));
        proposal.values.insert("triggers".into(), all);
    }
    proposal.units = triggers
        .iter()
        .cloned()
        .chain([unit.name().to_owned()])
        .collect();
    for needed in unit
        .list_related_units(&["Requires", "BindsTo", "Wants"])
        .difference(&triggers)
    {
        proposal.unknown.push(format!(
            "whether its dependency {needed} stores data. Run it on both nodes; if it has data \
             (such as a database), make it a module too and list it in depends_on"
        ));
    }
    for other in unit.list_related_units(&["RequiredBy", "BoundBy", "ConsistsOf"]) {
        proposal.unknown.push(format!(
            "whether clients need {other}: systemd stops it together with {}, and it is not \
             restarted unless the module's scripts do so",
            unit.name()
        ));
    }
}

/// Programs that have a dedicated template, with the template's name.
const DEDICATED_TEMPLATES: [(&str, &str); 10] = [
    ("postgres", "postgresql"),
    ("mariadbd", "mariadb"),
    ("mysqld", "mysql"),
    ("firebird", "firebird"),
    ("sqlservr", "sqlserver"),
    ("nginx", "nginx"),
    ("apache2", "apache"),
    ("httpd", "apache"),
    ("k3s", "k3s"),
    ("qemu-system-x86_64", "kvm"),
];

fn add_manual_review_items_to_proposal(facts: &ServiceFacts, proposal: &mut Proposal) {
    let names: BTreeSet<&str> = facts
        .programs
        .iter()
        .filter_map(|program| program.file_name()?.to_str())
        .collect();
    let templates: BTreeSet<&str> = DEDICATED_TEMPLATES
        .iter()
        .filter(|(program, _)| names.contains(program))
        .map(|(_, template)| *template)
        .collect();
    for template in templates {
        proposal.unknown.insert(
            0,
            format!(
                "what else this application needs. The {template} template was written for it, \
                 so prefer --from {template}"
            ),
        );
    }
    if !facts.unit.is_running() {
        let first = "which files and ports it uses, because it is not running. Start it and \
            inspect it again";
        proposal.unknown.insert(0, first.into());
    }
    proposal.unknown.extend(
        [
            "whether it writes other files from time to time. Check its manual, or let it run \
             for a day and inspect it again",
            "whether its licence is bound to this node. Ask the vendor for one that is valid \
             on both nodes",
        ]
        .map(str::to_owned),
    );
}
