//! `module.toml`: what every kind of module has, what modules must not have in common, and how they may depend on each other.

use super::{MODULE_FILE, ModuleContext, address, application};
use crate::NodeId;
use crate::config::read::{Section, Value};
use crate::config::{
    Boot, CheckKind, Cluster, Module, ModuleKind, Problem, Replicate, limits, load, words,
};
use fsrepl::apply::Exclude;
use fsrepl::node::options::{Ack, Transport};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use vip::farm::Settings;

const COMMON_KEYS: [&str; 10] = [
    "schema",
    "kind",
    "nodes",
    "boot",
    "depends_on",
    "virtual_ip",
    "application",
    "check",
    "alike",
    "variables",
];

/// Keys that only a mirror has.
const MIRROR_KEYS: [&str; 10] = [
    "preferred_node",
    "failback",
    "ack",
    "replicate",
    "resync_max_rate",
    "keep_budget",
    "low_latency",
    "transport",
    "idmap",
    "start_after_power_cut",
];

/// Keys that only a farm has.
const FARM_KEYS: [&str; 2] = ["load_balancing", "farm"];

pub(super) fn read(
    root: &Section<'_>,
    folder: &Path,
    name: &str,
    cluster: &Cluster,
    digest: String,
) -> Option<Module> {
    load::schema(root);
    let known = [
        ("mirror", ModuleKind::Mirror),
        ("farm", ModuleKind::Farm),
        ("service", ModuleKind::Service),
    ];
    let Some(kind) = root
        .need("kind", "mirror, farm or service")
        .and_then(|value| value.word(&known))
    else {
        // Which keys may follow depends on the kind.
        for (key, _) in root.all() {
            COMMON_KEYS
                .iter()
                .chain(&MIRROR_KEYS)
                .chain(&FARM_KEYS)
                .filter(|known| **known == key)
                .for_each(|known| drop(root.get(known)));
        }
        return None;
    };
    let nodes = nodes(root, kind, cluster).unwrap_or_default();
    let context = ModuleContext {
        cluster,
        folder,
        kind,
        nodes: &nodes,
    };
    let mirror = mirror(root, &context);
    let boot = root.get("boot").map_or(Some(Boot::Last), |value| {
        value.word(&[("on", Boot::On), ("off", Boot::Off), ("last", Boot::Last)])
    });
    let depends_on = depends_on(root, name, folder);
    let virtual_ips = address::read(root, &context);
    let application = root
        .section("application")
        .map(|section| application::read(&section, &context));
    let checks =
        application::read_checks(root, &context, (name, &virtual_ips), application.is_some());
    let alike = root
        .get("alike")
        .map(|value| application::script(&value, folder));
    let variables = variables(root);
    let farm = match kind {
        ModuleKind::Farm => address::read_farm(root, &context, !virtual_ips.is_empty()),
        _ => {
            root.refuse(&FARM_KEYS, "none: only a module of kind farm has it");
            None
        }
    };
    let mirror = mirror?;
    let module = Module {
        name: name.into(),
        folder: folder.into(),
        kind,
        nodes: nodes.clone(),
        preferred: mirror.preferred,
        failback: mirror.failback,
        boot: boot?,
        depends_on,
        ack: mirror.ack,
        replicate: mirror.replicate,
        resync_max_rate: mirror.resync_max_rate,
        keep_budget: mirror.keep_budget,
        low_latency: mirror.low_latency,
        idmap: mirror.idmap,
        transport: mirror.transport,
        start_after_power_cut: mirror.start_after_power_cut,
        virtual_ips,
        application: load::transpose(application)?,
        checks,
        alike: load::transpose(alike)?,
        variables,
        farm: if kind == ModuleKind::Farm {
            Some(farm?)
        } else {
            None
        },
        digest,
    };
    // Sound in its parts: what the farm would be refused for at its start.
    if root.faults() == 0
        && let Some(Err(why)) = module.farm_settings(cluster).map(Settings::checked)
    {
        root.wrong(why.found, why.expected);
    }
    Some(module)
}

fn nodes(root: &Section<'_>, kind: ModuleKind, cluster: &Cluster) -> Option<Vec<NodeId>> {
    let (bounds, expected) = match kind {
        ModuleKind::Mirror => (
            2..=2,
            "two nodes for a mirror, such as [\"node1\", \"node2\"]",
        ),
        ModuleKind::Service => (1..=1, "one node for a service, such as [\"node1\"]"),
        ModuleKind::Farm => (limits::FARM_NODES, "2 to 32 nodes for a farm"),
    };
    let value = root.need("nodes", expected)?;
    let list = value.list()?;
    let mut nodes = Vec::new();
    for item in &list {
        let Some(id) = node(item, cluster) else {
            continue;
        };
        if load::first(&id, &nodes, || item.unlike("every node once")) {
            nodes.push(id);
        }
    }
    if !bounds.contains(&list.len()) {
        value.wrong(format!("{} nodes", list.len()), expected);
    }
    (nodes.len() == list.len()).then_some(nodes)
}

/// A node of the cluster by its name.
pub(super) fn node(value: &Value<'_>, cluster: &Cluster) -> Option<NodeId> {
    let known: Vec<(&str, NodeId)> = cluster
        .nodes
        .iter()
        .map(|node| (node.name.as_str(), node.id))
        .collect();
    value.word(&known)
}

/// What only a mirror has; for other kinds, what stands for its absence.
struct MirrorKeys {
    preferred: Option<NodeId>,
    failback: bool,
    ack: Ack,
    replicate: Vec<crate::config::Replicate>,
    resync_max_rate: Option<u64>,
    keep_budget: Option<u64>,
    low_latency: bool,
    idmap: bool,
    transport: Transport,
    start_after_power_cut: bool,
}

fn mirror(root: &Section<'_>, context: &ModuleContext<'_>) -> Option<MirrorKeys> {
    if context.kind != ModuleKind::Mirror {
        root.refuse(&MIRROR_KEYS, "none: only a module of kind mirror has it");
        return Some(MirrorKeys {
            preferred: None,
            failback: false,
            ack: Ack::default(),
            replicate: Vec::new(),
            resync_max_rate: None,
            keep_budget: None,
            low_latency: false,
            idmap: false,
            transport: Transport::default(),
            start_after_power_cut: false,
        });
    }
    let yes = |key| root.get(key).map_or(Some(false), |value| value.boolean());
    let preferred = preferred(root, context);
    let failback = yes("failback");
    if failback == Some(true) && root.get("preferred_node").is_none() {
        root.missing(
            "preferred_node",
            "the node to return to, since failback = true",
        );
    }
    let ack = ack(root);
    let transport = root
        .get("transport")
        .map_or(Some(Transport::default()), |value| {
            value.word(&Transport::CHOICES)
        });
    let replicate = replicated(root, context);
    let resync_max_rate = root
        .get("resync_max_rate")
        .map(|value| value.parsed(words::RATE, words::rate));
    let keep_budget = root
        .get("keep_budget")
        .map(|value| value.parsed(words::BUDGET, words::budget));
    let (low_latency, idmap, start_after_power_cut) = (
        yes("low_latency"),
        yes("idmap"),
        yes("start_after_power_cut"),
    );
    Some(MirrorKeys {
        preferred: preferred?,
        failback: failback?,
        ack: ack?,
        replicate,
        resync_max_rate: resync_max_rate.unwrap_or_default(),
        keep_budget: keep_budget.unwrap_or_default(),
        low_latency: low_latency?,
        idmap: idmap?,
        transport: transport?,
        start_after_power_cut: start_after_power_cut?,
    })
}

fn preferred(root: &Section<'_>, context: &ModuleContext<'_>) -> Option<Option<NodeId>> {
    let Some(value) = root.get("preferred_node") else {
        return Some(None);
    };
    let id = node(&value, context.cluster)?;
    if !context.nodes.is_empty() && !context.nodes.contains(&id) {
        value.unlike("one of the module's nodes");
        return None;
    }
    Some(Some(id))
}

fn ack(root: &Section<'_>) -> Option<Ack> {
    let Some(value) = root.get("ack") else {
        return Some(Ack::default());
    };
    value.word(&[
        ("fsync", Ack::Fsync),
        ("memory", Ack::Memory),
        ("disk", Ack::Disk),
        ("async", Ack::Async),
    ])
}

fn depends_on(root: &Section<'_>, name: &str, folder: &Path) -> Vec<String> {
    let Some(value) = root.get("depends_on") else {
        return Vec::new();
    };
    let mut names = Vec::new();
    for item in value.list().unwrap_or_default() {
        if let Some(other) = super::other_module(&item, name, folder)
            && load::first(&other, &names, || item.unlike("every module once"))
        {
            names.push(other);
        }
    }
    names
}

fn variables(root: &Section<'_>) -> BTreeMap<String, String> {
    let mut variables = BTreeMap::new();
    let Some(section) = root.section("variables") else {
        return variables;
    };
    for (key, value) in section.all() {
        let plain = key.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
            && !key.starts_with(|c: char| c.is_ascii_digit());
        if key.is_empty() || !plain || key.starts_with("UNDERSTUDY_") {
            value.wrong(
                "this name",
                "letters, digits and `_`, not beginning with a digit or UNDERSTUDY_",
            );
        } else if let Some(text) = value.text("text in quotes") {
            variables.insert(key.to_owned(), text.to_owned());
        }
    }
    variables
}

type Loaded = Result<Module, Vec<Problem>>;

/// Problems between sound modules, each with the module whose file is to be changed: the later one by name.
pub(super) fn problems(modules: &[(String, Loaded)]) -> Vec<(String, Problem)> {
    let sound: Vec<&Module> = modules
        .iter()
        .filter_map(|(_, module)| module.as_ref().ok())
        .collect();
    let mut problems = Vec::new();
    for (place, module) in sound.iter().enumerate() {
        for other in &sound[..place] {
            overlap(module, other, &mut problems);
            address(module, other, &mut problems);
        }
    }
    circles(&sound, &mut problems);
    unmet(&sound, &mut problems);
    problems
}

fn problem(module: &Module, key: &str, found: String, expected: String) -> (String, Problem) {
    let file = module.folder.join(MODULE_FILE);
    let line = std::fs::read_to_string(&file).map_or(0, |text| line_of(&text, &found));
    (
        module.name.clone(),
        Problem {
            file,
            line,
            key: key.into(),
            found,
            expected,
        },
    )
}

/// The first line with the first word of what was found, in quotes as it stands in the file; 0: none.
fn line_of(text: &str, found: &str) -> usize {
    let word = found.split('"').nth(1).unwrap_or_default();
    let holds =
        |line: &str| !word.is_empty() && line.contains(word) && !line.trim_start().starts_with('#');
    text.lines().position(holds).map_or(0, |place| place + 1)
}

fn overlap(module: &Module, other: &Module, problems: &mut Vec<(String, Problem)>) {
    if !module.nodes.iter().any(|node| other.nodes.contains(node)) {
        return;
    }
    for ours in &module.replicate {
        for theirs in &other.replicate {
            if ours.directory.starts_with(&theirs.directory)
                || theirs.directory.starts_with(&ours.directory)
            {
                problems.push(problem(
                    module,
                    "replicate.directory",
                    format!("\"{}\"", ours.directory.display()),
                    format!(
                        "a directory neither above nor below {} of module {}",
                        theirs.directory.display(),
                        other.name
                    ),
                ));
            }
        }
    }
}

fn address(module: &Module, other: &Module, problems: &mut Vec<(String, Problem)>) {
    for ours in &module.virtual_ips {
        if other
            .virtual_ips
            .iter()
            .any(|theirs| theirs.address == ours.address)
        {
            let found = format!("\"{}/{}\"", ours.address, ours.prefix);
            problems.push(problem(
                module,
                "virtual_ip.address",
                found,
                format!("an address that module {} does not have", other.name),
            ));
        }
    }
}

/// A module that waits for itself never starts.
fn circles(sound: &[&Module], problems: &mut Vec<(String, Problem)>) {
    let waits: BTreeMap<&str, &Vec<String>> = sound
        .iter()
        .map(|module| (module.name.as_str(), &module.depends_on))
        .collect();
    for module in sound {
        for first in &module.depends_on {
            if let Some(way) = way(&waits, first, &module.name) {
                let found = format!("\"{first}\", which depends on {} ({way})", module.name);
                problems.push(problem(
                    module,
                    "depends_on",
                    found,
                    "no circle of modules that wait for each other".into(),
                ));
            }
        }
    }
}

/// How `from` comes to depend on `to`.
fn way(waits: &BTreeMap<&str, &Vec<String>>, from: &str, to: &str) -> Option<String> {
    let mut seen = vec![from.to_owned()];
    let mut open = vec![(from.to_owned(), from.to_owned())];
    while let Some((at, way)) = open.pop() {
        for next in waits
            .get(at.as_str())
            .into_iter()
            .flat_map(|names| names.iter())
        {
            let way = format!("{way}, {next}");
            if next == to {
                return Some(way);
            }
            if !seen.contains(next) {
                seen.push(next.clone());
                open.push((next.clone(), way));
            }
        }
    }
    None
}

/// What a module needs on its nodes must be able to run there.
fn unmet(sound: &[&Module], problems: &mut Vec<(String, Problem)>) {
    for module in sound {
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
            let Some(needed) = sound.iter().find(|other| other.name == *name) else {
                continue;
            };
            if !module.nodes.iter().all(|node| needed.nodes.contains(node)) {
                let found = format!("\"{name}\", which does not run on all nodes of this module");
                problems.push(problem(
                    module,
                    key,
                    found,
                    "a module with the same nodes, or more".into(),
                ));
            }
        }
    }
}

// `[[replicate]]`: which directory, and what of it.

pub(super) fn replicated(root: &Section<'_>, context: &ModuleContext<'_>) -> Vec<Replicate> {
    let sections = root.sections("replicate");
    if sections.is_empty() {
        root.missing(
            "replicate",
            "[[replicate]] with the directory that is kept on both nodes",
        );
    }
    if let Some(section) = sections.get(limits::DIRECTORIES) {
        section.wrong(
            format!("{} tables", sections.len()),
            format!(
                "at most {} [[replicate]]: each directory has an engine of its own",
                limits::DIRECTORIES
            ),
        );
    }
    let mut taken: Vec<Replicate> = Vec::new();
    for section in sections.iter().take(limits::DIRECTORIES) {
        let Some(replicate) = directory(section, context) else {
            continue;
        };
        if apart(section, &replicate, &taken) {
            taken.push(replicate);
        }
    }
    taken
}

/// Directories of a module share neither files nor names.
fn apart(section: &Section<'_>, replicate: &Replicate, taken: &[Replicate]) -> bool {
    let own = &replicate.directory;
    if let Some(other) = taken
        .iter()
        .find(|other| own.starts_with(&other.directory) || other.directory.starts_with(own))
    {
        section.wrong(
            format!("directory = \"{}\"", own.display()),
            format!(
                "a directory neither above nor below {}, which is replicated already: one table for the upper one does",
                other.directory.display()
            ),
        );
        return false;
    }
    if taken.iter().any(|other| other.name == replicate.name) {
        section.wrong(
            format!("name = \"{}\"", replicate.name),
            "another name for each directory of the module: set `name`",
        );
        return false;
    }
    // The first one's engine has the module's name; those of the others are told apart by theirs.
    if !taken.is_empty()
        && (replicate.name.contains('/') || replicate.name.len() > limits::DIRECTORY_NAME)
    {
        let most = limits::DIRECTORY_NAME;
        section.wrong(
            format!("name = \"{}\"", replicate.name),
            format!("a name of at most {most} bytes without `/`: set `name`"),
        );
        return false;
    }
    true
}

fn directory(section: &Section<'_>, context: &ModuleContext<'_>) -> Option<Replicate> {
    let directory = section
        .need("directory", "an absolute path")
        .and_then(|value| {
            let whole = value.checked(
                "an absolute path without `.` and `..` that is not the root directory",
                load::is_whole,
            )?;
            let directory: PathBuf = Path::new(&whole).components().collect();
            apart_from_configuration(&value, &directory, context);
            Some(directory)
        });
    let name = section
        .get("name")
        .map(|value| value.checked(words::LABEL, words::is_label));
    let exclude = section
        .get("exclude")
        .map(|value| patterns(&value))
        .unwrap_or_default();
    let below = "a path relative to the directory, such as \"PG_VERSION\"";
    let require = section
        .get("require")
        .and_then(|value| value.texts(below, load::is_below))
        .unwrap_or_default();
    section.finish();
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
    Some(Replicate {
        name,
        directory,
        exclude,
        require: require.into_iter().map(PathBuf::from).collect(),
    })
}

/// A node must be able to read its configuration before it mounts anything.
fn apart_from_configuration(value: &Value<'_>, directory: &Path, context: &ModuleContext<'_>) {
    let Some(configuration) = context.folder.parent().and_then(Path::parent) else {
        return;
    };
    if configuration.starts_with(directory) || directory.starts_with(configuration) {
        value.unlike(format!(
            "a directory apart from the configuration's, {}",
            configuration.display()
        ));
    }
}

fn patterns(value: &Value<'_>) -> Vec<String> {
    let mut patterns = Vec::new();
    for item in value.list().unwrap_or_default() {
        let Some(text) = item.text("a pattern such as \"/cache/**\"") else {
            continue;
        };
        match Exclude::new(&[text.to_owned()]) {
            Err(why) => item.unlike(format!("a pattern such as \"/cache/**\" ({why})")),
            Ok(_) if text == "/" => item.unlike("a pattern that leaves something to replicate"),
            Ok(_) => patterns.push(text.to_owned()),
        }
    }
    patterns
}
