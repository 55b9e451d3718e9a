//! Parses `module.toml`, and checks for conflicts and invalid dependencies between modules.

use super::{
    MODULE_FILE, ModuleContext, address, application, is_normalized_absolute, read_directory_path,
    volume,
};
use crate::Threshold;
use crate::accounts::Account;
use crate::exclude::find_exclude_mistake;
use crate::read::{Section, Value};
use crate::templates::{Template, find_template};
use crate::{
    Backup, Boot, CheckKind, Cluster, Module, ModuleKind, Problem, ReplicateConfig, Schedule,
    limits, load, parse,
};
use cluster_core::NodeId;
use fsrepl::apply::Exclude;
use fsrepl::engine::options::{Ack, PointSchedule, Transport};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;
use vip::farm::Settings;

const DEFAULT_BACKUP_TIMEOUT: Duration = Duration::from_secs(12 * 3600);

const COMMON_KEYS: [&str; 12] = [
    "schema",
    "template",
    "kind",
    "nodes",
    "boot",
    "depends_on",
    "virtual_ip",
    "application",
    "check",
    "audit",
    "local_paths",
    "variables",
];

/// The keys that are valid only for a mirror.
const MIRROR_KEYS: [&str; 20] = [
    "backup",
    "hostname",
    "owners",
    "preferred_node",
    "failback",
    "ack",
    "replicate",
    "volume",
    "resync_max_rate",
    "verify_interval",
    "space_warning",
    "inode_warning",
    "jobs",
    "snapshot_budget",
    "low_latency",
    "keep_throttling",
    "recovery_points",
    "transport",
    "idmap",
    "start_after_power_cut",
];

/// The keys that make promises about data, and therefore contradict `replicate = []`.
const DATA_KEYS: [&str; 4] = ["ack", "backup", "start_after_power_cut", "verify_interval"];
const DEFAULT_VERIFY_INTERVAL: Duration = Duration::from_secs(7 * 86_400);

/// The keys that are valid only for a farm.
const FARM_KEYS: [&str; 2] = ["load_balancing", "farm"];

pub(super) fn read_module(
    root: &Section<'_>,
    (module_dir, files_dir): (&Path, &Path),
    name: &str,
    cluster: &Cluster,
    digest: String,
) -> Option<Module> {
    load::check_schema_version(root);
    let choices = [
        ("mirror", ModuleKind::Mirror),
        ("farm", ModuleKind::Farm),
        ("service", ModuleKind::Service),
    ];
    let Some(kind) = root
        .require("kind", "mirror, farm or service")
        .and_then(|value| value.parse_keyword(&choices))
    else {
        // The module's kind is missing or invalid, so it is unknown which keys are valid. Accept
        // those of every kind.
        for (key, _) in root.entries() {
            COMMON_KEYS
                .iter()
                .chain(&MIRROR_KEYS)
                .chain(&FARM_KEYS)
                .filter(|choices| **choices == key)
                .for_each(|choices| drop(root.get(choices)));
        }
        return None;
    };
    let nodes = read_nodes(root, kind, cluster).unwrap_or_default();
    let context = ModuleContext {
        cluster,
        module_dir,
        files_dir,
        template: root.get("template").and_then(|value| read_template(&value)),
        kind,
        nodes: &nodes,
    };
    let mirror = read_mirror_settings(root, &context, name);
    let boot = root.get("boot").map_or(Some(Boot::Last), |value| {
        value.parse_keyword(&[("on", Boot::On), ("off", Boot::Off), ("last", Boot::Last)])
    });
    let depends_on = read_depends_on(root, name, files_dir);
    let virtual_ips = address::read_virtual_ips(root, &context);
    let application = root
        .read_section("application")
        .map(|section| application::read_application(&section, &context));
    let checks =
        application::read_checks(root, &context, (name, &virtual_ips), application.is_some());
    let audit = root
        .get("audit")
        .map(|value| application::read_script_path(&value, &context));
    let backup = (kind == ModuleKind::Mirror)
        .then(|| root.read_section("backup"))
        .flatten()
        .map(|section| read_backup(&section, module_dir));
    let variables = read_variables(root);
    let farm = match kind {
        ModuleKind::Farm => address::read_farm(root, &context, virtual_ips.len()),
        _ => {
            root.reject_keys_if_present(
                &FARM_KEYS,
                "unless the module is of kind farm",
                "remove it",
            );
            None
        }
    };
    let local_paths = read_local_paths(root);
    let mirror = mirror?;
    let module = Module {
        name: name.into(),
        dir: module_dir.into(),
        mistakes: root.list_mistakes(),
        template: context.template.map(|template| template.name),
        kind,
        nodes: nodes.clone(),
        preferred: mirror.preferred,
        failback: mirror.failback,
        boot: boot?,
        depends_on,
        ack: mirror.ack,
        replicate: mirror.replicate,
        is_dataless: mirror.is_dataless,
        resync_max_rate: mirror.resync_max_rate,
        verify_interval: mirror.verify_interval,
        space_warning: mirror.space_warning,
        inode_warning: mirror.inode_warning,
        local_paths,
        jobs: mirror.jobs,
        hostname: mirror.hostname,
        owners: mirror.owners,
        snapshot_budget: mirror.snapshot_budget,
        low_latency: mirror.low_latency,
        keep_throttling: mirror.keep_throttling,
        recovery_points: mirror.recovery_points,
        idmap: mirror.idmap,
        transport: mirror.transport,
        start_after_power_cut: mirror.start_after_power_cut,
        virtual_ips,
        application: load::none_if_setting_is_invalid(application)?,
        checks,
        audit: load::none_if_setting_is_invalid(audit)?,
        backup: load::none_if_setting_is_invalid(backup)?,
        variables,
        farm: if kind == ModuleKind::Farm {
            Some(farm?)
        } else {
            None
        },
        digest,
    };
    // If every value is valid, also run the checks that the farm performs when it starts.
    if root.error_count() == 0
        && let Some(Err(err)) = module.build_farm_settings(cluster).map(Settings::validate)
    {
        root.report_problem(err.reason, "");
    }
    Some(module)
}

fn read_template(value: &Value<'_>) -> Option<&'static Template> {
    let expected = "a name from `understudy module templates`";
    value.parse_with(expected, |name| find_template(name).ok())
}

fn read_backup(section: &Section<'_>, module_dir: &Path) -> Option<Backup> {
    let schedule = section
        .require("schedule", Schedule::EXPECTED)
        .and_then(|value| value.parse_with(Schedule::EXPECTED, Schedule::parse));
    let command = section
        .require("command", "a list of a program and its arguments")
        .and_then(|value| load::read_command(&value, module_dir));
    let timeout = section
        .get("timeout")
        .map_or(Some(DEFAULT_BACKUP_TIMEOUT), |value| {
            value.parse_duration(false)
        });
    let max_bytes = section
        .get("max_size")
        .map(|value| value.parse_with("a size with a unit, such as \"10GiB\"", parse::parse_size));
    section.report_unknown_keys();
    Some(Backup {
        schedule: schedule?,
        command: command?,
        timeout: timeout?,
        max_bytes: load::none_if_setting_is_invalid(max_bytes)?,
    })
}

fn read_nodes(root: &Section<'_>, kind: ModuleKind, cluster: &Cluster) -> Option<Vec<NodeId>> {
    let (bounds, expected) = match kind {
        ModuleKind::Mirror => (
            2..=2,
            "two nodes for a mirror, such as [\"node1\", \"node2\"]",
        ),
        ModuleKind::Service => (1..=1, "one node for a service, such as [\"node1\"]"),
        ModuleKind::Farm => (limits::FARM_NODES, "2 to 32 nodes for a farm"),
    };
    let value = root.require("nodes", expected)?;
    let list = value.read_list()?;
    let mut nodes = Vec::new();
    for item in &list {
        let Some(id) = read_node(item, cluster) else {
            continue;
        };
        if load::check_unique(&id, &nodes, || item.reject_value("is listed twice", "")) {
            nodes.push(id);
        }
    }
    if !bounds.contains(&list.len()) {
        value.report_list_length(list.len(), expected);
    }
    (nodes.len() == list.len()).then_some(nodes)
}

/// Resolves the name of a cluster node.
pub(super) fn read_node(value: &Value<'_>, cluster: &Cluster) -> Option<NodeId> {
    let choices: Vec<(&str, NodeId)> = cluster
        .nodes
        .iter()
        .map(|node| (node.name.as_str(), node.id))
        .collect();
    value.parse_keyword(&choices)
}

/// The mirror-only settings. Other kinds of module get the default values.
struct MirrorKeys {
    preferred: Option<NodeId>,
    failback: bool,
    ack: Ack,
    replicate: Vec<crate::ReplicateConfig>,
    is_dataless: bool,
    resync_max_rate: Option<u64>,
    verify_interval: Option<Duration>,
    space_warning: Option<Threshold>,
    inode_warning: Option<Threshold>,
    jobs: Vec<PathBuf>,
    hostname: Option<String>,
    owners: BTreeSet<Account>,
    snapshot_budget: Option<u64>,
    low_latency: bool,
    keep_throttling: bool,
    recovery_points: PointSchedule,
    idmap: bool,
    transport: Transport,
    start_after_power_cut: bool,
}

fn read_local_paths(root: &Section<'_>) -> Vec<PathBuf> {
    // Scripts receive the paths separated by colons.
    let is_local_path = |text: &str| is_normalized_absolute(text) && !text.contains([':', '\n']);
    let expected = "an absolute path below the root, without a colon, `.` or `..`";
    read_paths(root, "local_paths", expected, is_local_path)
}

fn read_paths(
    root: &Section<'_>,
    key: &'static str,
    expected: &str,
    is_valid: fn(&str) -> bool,
) -> Vec<PathBuf> {
    let value = root.get(key);
    let texts = value.and_then(|value| value.read_text_list(expected, is_valid));
    texts.into_iter().flatten().map(PathBuf::from).collect()
}

fn read_mirror_settings(
    root: &Section<'_>,
    context: &ModuleContext<'_>,
    name: &str,
) -> Option<MirrorKeys> {
    if context.kind != ModuleKind::Mirror {
        root.reject_keys_if_present(
            &MIRROR_KEYS,
            "unless the module is of kind mirror",
            "remove it",
        );
        return Some(MirrorKeys {
            preferred: None,
            failback: false,
            ack: Ack::default(),
            replicate: Vec::new(),
            is_dataless: false,
            resync_max_rate: None,
            verify_interval: None,
            space_warning: None,
            inode_warning: None,
            jobs: Vec::new(),
            hostname: None,
            owners: BTreeSet::new(),
            snapshot_budget: None,
            low_latency: false,
            keep_throttling: false,
            recovery_points: PointSchedule::Off,
            idmap: false,
            transport: Transport::default(),
            start_after_power_cut: false,
        });
    }
    let flag = |key| {
        root.get(key)
            .map_or(Some(false), |value| value.parse_boolean())
    };
    let preferred = read_preferred_node(root, context);
    let failback = flag("failback");
    if failback == Some(true) && root.get("preferred_node").is_none() {
        root.report_missing(
            "preferred_node",
            "the node to fail back to, because failback = true",
        );
    }
    let ack = read_ack_mode(root);
    let transport = root
        .get("transport")
        .map_or(Some(Transport::default()), |value| {
            value.parse_keyword(&Transport::CHOICES)
        });
    let is_dataless = root.is_empty_list("replicate") && root.get("volume").is_none();
    let replicate = if is_dataless {
        root.reject_keys_if_present(&DATA_KEYS, "in a mirror without data", "remove it");
        vec![ReplicateConfig::for_dataless_module(name)]
    } else {
        read_replicated_dirs(root, context)
    };
    let resync_max_rate = root
        .get("resync_max_rate")
        .map(|value| value.parse_with(parse::RATE, parse::parse_rate));
    let read_threshold = |key, expected, parse_amount: fn(&str) -> Option<u64>| {
        root.get(key)?
            .parse_with(expected, |text| match text.strip_suffix('%') {
                Some(number) => number
                    .trim()
                    .parse()
                    .ok()
                    .filter(|percent| *percent <= 100)
                    .map(Threshold::Percent),
                None => parse_amount(text).map(Threshold::Absolute),
            })
    };
    let expected = "a whole percentage or a size, such as \"10%\" or \"5GiB\"";
    let space_warning = read_threshold("space_warning", expected, crate::parse_size);
    let expected = "a whole percentage or a number, such as \"10%\" or \"5000\"";
    let inode_warning = read_threshold("inode_warning", expected, |text| text.parse().ok());
    let expected = "the path of a user's crontab, or of a file in /etc/cron.d or a directory such \
                    as /etc/cron.daily (a timer belongs in `units`)";
    let is_job = |text: &str| is_normalized_absolute(text) && crate::jobs::is_job(Path::new(text));
    let jobs = read_paths(root, "jobs", expected, is_job);
    let expected = "a host name of at most 64 letters, digits, `-` and `.`";
    let hostname = root
        .get("hostname")
        .and_then(|value| value.read_validated_text(expected, parse::is_valid_hostname));
    let expected = "the name of a user or group, as in \"user\", \"user:group\" or \":group\"";
    let owners = root.get("owners").and_then(|value| {
        value.read_text_list(expected, |text| Account::parse_owner(text).is_some())
    });
    let owners = owners.iter().flatten();
    let owners = BTreeSet::from_iter(
        owners
            .filter_map(|text| Account::parse_owner(text))
            .flatten(),
    );
    let verify_interval = match root.get("verify_interval") {
        Some(value) => value
            .parse_duration(true)
            .filter(|interval| !interval.is_zero()),
        None => (!is_dataless).then_some(DEFAULT_VERIFY_INTERVAL),
    };
    let snapshot_budget = root
        .get("snapshot_budget")
        .map(|value| value.parse_with(parse::BUDGET, parse::parse_size_limit));
    let (low_latency, idmap, start_after_power_cut) = (
        flag("low_latency"),
        flag("idmap"),
        flag("start_after_power_cut"),
    );
    let keep_throttling = flag("keep_throttling");
    let recovery_points = read_point_schedule(root).map(|schedule| match is_dataless {
        true => PointSchedule::Off,
        false => schedule,
    });
    Some(MirrorKeys {
        preferred: preferred?,
        failback: failback?,
        ack: ack?,
        replicate,
        is_dataless,
        resync_max_rate: resync_max_rate.unwrap_or_default(),
        verify_interval,
        space_warning,
        inode_warning,
        jobs,
        hostname,
        owners,
        snapshot_budget: snapshot_budget.unwrap_or_default(),
        low_latency: low_latency?,
        keep_throttling: keep_throttling?,
        recovery_points: recovery_points?,
        idmap: idmap?,
        transport: transport?,
        start_after_power_cut: start_after_power_cut?,
    })
}

fn read_preferred_node(root: &Section<'_>, context: &ModuleContext<'_>) -> Option<Option<NodeId>> {
    let Some(value) = root.get("preferred_node") else {
        return Some(None);
    };
    let id = read_node(&value, context.cluster)?;
    if !context.nodes.is_empty() && !context.nodes.contains(&id) {
        value.report_unexpected_value("one of the module's nodes");
        return None;
    }
    Some(Some(id))
}

fn read_ack_mode(root: &Section<'_>) -> Option<Ack> {
    let Some(value) = root.get("ack") else {
        // A block device guarantees only flushed data, so waiting for each write gains nothing.
        let has_only_volumes = root.get("volume").is_some()
            && (root.get("replicate").is_none() || root.is_empty_list("replicate"));
        return Some(if has_only_volumes {
            Ack::Fsync
        } else {
            Ack::default()
        });
    };
    value.parse_keyword(&[
        ("fsync", Ack::Fsync),
        ("memory", Ack::Memory),
        ("disk", Ack::Disk),
        ("async", Ack::Async),
    ])
}

fn read_point_schedule(root: &Section<'_>) -> Option<PointSchedule> {
    let Some(value) = root.get("recovery_points") else {
        return Some(PointSchedule::Off);
    };
    value.parse_keyword(&[
        ("off", PointSchedule::Off),
        ("events", PointSchedule::Events),
        ("periodic", PointSchedule::Periodic),
    ])
}

fn read_depends_on(root: &Section<'_>, name: &str, module_dir: &Path) -> Vec<String> {
    let Some(value) = root.get("depends_on") else {
        return Vec::new();
    };
    let mut names = Vec::new();
    for item in value.read_list().unwrap_or_default() {
        if let Some(other) = super::read_other_module_name(&item, name, module_dir)
            && load::check_unique(&other, &names, || item.reject_value("is listed twice", ""))
        {
            names.push(other);
        }
    }
    names
}

fn read_variables(root: &Section<'_>) -> BTreeMap<String, String> {
    let mut variables = BTreeMap::new();
    let Some(section) = root.read_section("variables") else {
        return variables;
    };
    for (key, value) in section.entries() {
        let is_identifier = key.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
            && !key.starts_with(|c: char| c.is_ascii_digit());
        if key.is_empty() || !is_identifier || key.starts_with("UNDERSTUDY_") {
            value.report_problem(
                "this is not a valid variable name",
                "use letters, digits and `_`, and do not begin with a digit or UNDERSTUDY_",
            );
        } else if let Some(text) = value.read_scalar("a quoted string") {
            variables.insert(key.to_owned(), text);
        }
    }
    variables
}

type Loaded = Result<Module, Vec<Problem>>;

/// Returns the conflicts between valid modules. Each is attributed to the module whose file should
/// change, which is the later one by name.
pub(super) fn find_cross_module_problems(modules: &[(String, Loaded)]) -> Vec<(String, Problem)> {
    let valid: Vec<&Module> = modules
        .iter()
        .filter_map(|(_, module)| module.as_ref().ok())
        .collect();
    let mut problems = Vec::new();
    for (index, module) in valid.iter().enumerate() {
        for other in &valid[..index] {
            check_directory_overlap(module, other, &mut problems);
            check_address_conflict(module, other, &mut problems);
        }
    }
    check_dependency_cycles(&valid, &mut problems);
    check_dependencies_run_on_same_nodes(&valid, &mut problems);
    problems
}

/// Creates a problem with the string `value` of `key`. `predicate` completes the sentence that
/// begins with the value.
fn build_module_problem(
    module: &Module,
    (key, value): (&str, &str),
    predicate: &str,
    hint: &str,
) -> (String, Problem) {
    let file = module.dir.join(MODULE_FILE);
    let problem = Problem {
        line: std::fs::read_to_string(&file).map_or(0, |text| find_line_of_value(&text, value)),
        key: key.into(),
        ..Problem::in_file(&file, format!("\"{value}\" {predicate}"), hint)
    };
    (module.name.clone(), problem)
}

/// Returns the number of the first line of `text` that contains `value`, or 0 if there is none.
fn find_line_of_value(text: &str, value: &str) -> usize {
    let is_match = |line: &str| line.contains(value) && !line.trim_start().starts_with('#');
    text.lines().position(is_match).map_or(0, |index| index + 1)
}

fn check_directory_overlap(module: &Module, other: &Module, problems: &mut Vec<(String, Problem)>) {
    if !module.nodes.iter().any(|node| other.nodes.contains(node)) {
        return;
    }
    for job in module.jobs.iter().filter(|job| other.jobs.contains(job)) {
        problems.push(build_module_problem(
            module,
            ("jobs", &job.to_string_lossy()),
            &format!("is also a job of module {}", other.name),
            "a job can follow only one primary",
        ));
    }
    for replicate in &module.replicate {
        for (key, path) in replicate.mounted_paths() {
            for other_path in list_overlapping_paths(path, &other.replicate) {
                let key = format!("{}.{key}", replicate.table_name());
                problems.push(build_module_problem(
                    module,
                    (&key, &path.to_string_lossy()),
                    &format!(
                        "overlaps {}, which module {} replicates",
                        other_path.display(),
                        other.name
                    ),
                    "a directory can belong to only one module",
                ));
            }
        }
    }
}

/// Returns the mounted paths of `others` that are `path`, contain it or are inside it.
fn list_overlapping_paths<'a>(path: &Path, others: &'a [ReplicateConfig]) -> Vec<&'a Path> {
    others
        .iter()
        .flat_map(ReplicateConfig::mounted_paths)
        .map(|(_, other)| other)
        .filter(|other| path.starts_with(other) || other.starts_with(path))
        .collect()
}

fn check_address_conflict(module: &Module, other: &Module, problems: &mut Vec<(String, Problem)>) {
    for virtual_ip in &module.virtual_ips {
        if other
            .virtual_ips
            .iter()
            .any(|other_ip| other_ip.address == virtual_ip.address)
        {
            let address = format!("{}/{}", virtual_ip.address, virtual_ip.prefix);
            problems.push(build_module_problem(
                module,
                ("virtual_ip.address", &address),
                &format!("is also used by module {}", other.name),
                "give each module its own address",
            ));
        }
    }
}

/// Reports dependency cycles, because a module that depends on itself never starts.
fn check_dependency_cycles(valid: &[&Module], problems: &mut Vec<(String, Problem)>) {
    let dependencies: BTreeMap<&str, &Vec<String>> = valid
        .iter()
        .map(|module| (module.name.as_str(), &module.depends_on))
        .collect();
    for module in valid {
        for first in &module.depends_on {
            if let Some(path) = find_dependency_path(&dependencies, first, &module.name) {
                let predicate = format!("creates a dependency cycle ({} -> {path})", module.name);
                problems.push(build_module_problem(
                    module,
                    ("depends_on", first),
                    &predicate,
                    "remove one of these dependencies",
                ));
            }
        }
    }
}

/// Returns the dependency path from `from` to `to`, if there is one.
fn find_dependency_path(
    dependencies: &BTreeMap<&str, &Vec<String>>,
    from: &str,
    to: &str,
) -> Option<String> {
    let mut seen = vec![from.to_owned()];
    let mut open = vec![(from.to_owned(), from.to_owned())];
    while let Some((current, path)) = open.pop() {
        for next in dependencies
            .get(current.as_str())
            .into_iter()
            .flat_map(|names| names.iter())
        {
            let path = format!("{path} -> {next}");
            if next == to {
                return Some(path);
            }
            if !seen.contains(next) {
                seen.push(next.clone());
                open.push((next.clone(), path));
            }
        }
    }
    None
}

/// Reports dependencies that cannot run on all nodes of the module that needs them.
fn check_dependencies_run_on_same_nodes(valid: &[&Module], problems: &mut Vec<(String, Problem)>) {
    for module in valid {
        let checked = module.checks.iter().filter_map(|check| match &check.kind {
            CheckKind::Module { module } => Some(("check.module", module)),
            _ => None,
        });
        for (key, name) in module
            .depends_on
            .iter()
            .map(|name| ("depends_on", name))
            .chain(checked)
        {
            let Some(needed) = valid.iter().find(|other| other.name == *name) else {
                continue;
            };
            if !module.nodes.iter().all(|node| needed.nodes.contains(node)) {
                problems.push(build_module_problem(
                    module,
                    (key, name),
                    "does not run on all nodes of this module",
                    "add the missing nodes to that module's `nodes`, or remove the dependency",
                ));
            }
        }
    }
}

/// Parses the `[[replicate]]` and `[[volume]]` tables.
pub(super) fn read_replicated_dirs(
    root: &Section<'_>,
    context: &ModuleContext<'_>,
) -> Vec<ReplicateConfig> {
    let mut sections = root.read_sections("replicate");
    let first_volume = sections.len();
    sections.extend(root.read_sections("volume"));
    if sections.is_empty() {
        root.report_problem_with_key(
            "replicate",
            "a mirror needs a directory to replicate",
            "add a [[replicate]] table with `directory`, or a [[volume]] table; if the module has \
             no data, set `replicate = []`",
        );
    }
    if let Some(section) = sections.get(limits::MAX_DIRECTORIES) {
        section.report_problem(
            format!(
                "the module has {} [[replicate]] and [[volume]] tables, but the limit is {}",
                sections.len(),
                limits::MAX_DIRECTORIES
            ),
            "",
        );
    }
    let mut taken: Vec<ReplicateConfig> = Vec::new();
    for (index, section) in sections.iter().enumerate().take(limits::MAX_DIRECTORIES) {
        let read_table = if index < first_volume {
            read_replicate_table
        } else {
            volume::read_volume_table
        };
        let Some(replicate) = read_table(section, context) else {
            continue;
        };
        if check_directory_path_and_name_are_unique(section, &replicate, &taken) {
            taken.push(replicate);
        }
    }
    taken
}

/// Checks that a directory neither overlaps another one of the module nor shares its name.
fn check_directory_path_and_name_are_unique(
    section: &Section<'_>,
    replicate: &ReplicateConfig,
    taken: &[ReplicateConfig],
) -> bool {
    // Default directories overlap only if the names are equal, which has a clearer message.
    let overlap = replicate
        .mounted_paths()
        .filter(|(_, path)| path.is_absolute())
        .find_map(|(_, path)| Some((path, *list_overlapping_paths(path, taken).first()?)));
    if let Some((path, other)) = overlap {
        section.report_problem(
            format!(
                "the directory {} overlaps {}, which this module already replicates",
                path.display(),
                other.display()
            ),
            "keep only the table for the outer directory",
        );
        return false;
    }
    if taken.iter().any(|other| other.name == replicate.name) {
        section.report_problem(
            format!(
                "two directories of the module are named \"{}\"",
                replicate.name
            ),
            "set `name` to a different value for one of them",
        );
        return false;
    }
    // The `--directory` option accepts a name or a path, so if a module has several directories,
    // their names must not look like paths.
    if !taken.is_empty()
        && (replicate.name.contains('/') || replicate.name.len() > limits::MAX_DIRECTORY_NAME_LEN)
    {
        let max_len = limits::MAX_DIRECTORY_NAME_LEN;
        section.report_problem(
            format!(
                "\"{}\" is not a valid `name` for a [[replicate]] table",
                replicate.name
            ),
            format!("set `name` to at most {max_len} bytes without `/`"),
        );
        return false;
    }
    true
}

fn read_replicate_table(
    section: &Section<'_>,
    context: &ModuleContext<'_>,
) -> Option<ReplicateConfig> {
    let directory = section
        .require("directory", "an absolute path")
        .and_then(|value| read_directory_path(&value, context));
    let name = section
        .get("name")
        .map(|value| value.read_validated_text(parse::LABEL, parse::is_valid_label));
    let exclude = section
        .get("exclude")
        .map(|value| read_exclude_patterns(&value, directory.as_deref()))
        .unwrap_or_default();
    let below = "a path relative to the directory, such as \"PG_VERSION\"";
    let require = section
        .get("require")
        .and_then(|value| value.read_text_list(below, load::is_non_escaping_relative_path))
        .unwrap_or_default();
    section.report_unknown_keys();
    let directory = directory?;
    let default = || {
        directory
            .file_name()
            .map(|name| name.to_string_lossy().into_owned())
    };
    let name = match name {
        Some(given) => given?,
        None => default()?,
    };
    Some(ReplicateConfig {
        name,
        directory,
        exclude,
        require: require.into_iter().map(PathBuf::from).collect(),
        volume: None,
    })
}

fn read_exclude_patterns(value: &Value<'_>, directory: Option<&Path>) -> Vec<String> {
    let mut patterns = Vec::new();
    for item in value.read_one_or_more().unwrap_or_default() {
        let Some(text) = item.read_text("a pattern such as \"/cache/**\"") else {
            continue;
        };
        match Exclude::new(&[text.to_owned()]) {
            Err(err) => item.report_problem(
                format!("invalid pattern: {err}"),
                "use a pattern such as \"/cache/**\"",
            ),
            Ok(_) if text == "/" => item.reject_value(
                "excludes the whole directory, which leaves nothing to replicate",
                "",
            ),
            Ok(_) => {
                if let Some(mistake) = find_exclude_mistake(text, directory) {
                    item.report_mistake(&mistake.text, &mistake.hint);
                }
                patterns.push(text.to_owned());
            }
        }
    }
    patterns
}
