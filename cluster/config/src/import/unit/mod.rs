//! Proposes a module for an application that runs under systemd (`understudy protect`, ADR 130).
//!
//! This module performs no I/O; `cluster::module::unit_inspection` inspects the machine.

mod directories;
mod facts;
mod paths;
#[cfg(test)]
mod tests;

pub use directories::ProposedDirectory;
pub use facts::{
    ApplicationFacts, Contents, Evidence, PROPERTIES, Port, Reach, Unit, is_printable_path,
    is_system_unit,
};
pub use paths::{PathClass, classify_path, may_be_replicated};

use crate::accounts::{Account, AccountKind};
use crate::templates::{self, Template, Values, all_templates, render_template};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;
use toml_edit::{Array, ArrayOfTables, DocumentMut, Item, Table, value};

/// The value of [`Options::hostname`] that declines a host name.
pub const NO_HOSTNAME: &str = "none";
/// The minimum start timeout. systemd does not know how long an application takes to become ready.
const MIN_START_TIMEOUT: Duration = Duration::from_secs(300);
/// The longest time that the stop of one unit is given, because a failover must not wait forever.
const MAX_STOP_TIMEOUT: Duration = Duration::from_secs(600);
/// The margin that lets systemd's own timeouts expire first.
const STOP_TIMEOUT_MARGIN: Duration = Duration::from_secs(10);
/// The programs whose units only control a container.
const CONTAINER_ENGINES: &str = "docker docker-compose lxc-start nerdctl podman systemd-nspawn";

/// The operator's choices.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The two nodes, beginning with the one on which the application runs.
    pub nodes: [String; 2],
    /// The virtual IP, with its prefix length.
    pub address: Option<String>,
    pub directories: Vec<PathBuf>,
    pub local_paths: Vec<PathBuf>,
    /// A host name, or [`NO_HOSTNAME`]. If absent, the data decides.
    pub hostname: Option<String>,
    /// The values of the template's keys.
    pub values: Values,
}

/// A proposed module, with explanations.
#[derive(Debug, Default)]
pub struct Proposal {
    /// The text of `module.toml`.
    pub text: String,
    pub directories: Vec<ProposedDirectory>,
    /// Further decisions, as sentences.
    pub notes: Vec<String>,
    /// The points that the operator should check, as sentences.
    pub warnings: Vec<String>,
    /// The undeclared directories and the data that would stay behind, as sentences. The operator
    /// must decide.
    pub doubts: Vec<String>,
}

/// The reason why no module can be proposed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("{0} runs in a container, whose files cannot be identified from the host")]
    Container(String),
    #[error("no directory in which it keeps data was found")]
    NoData,
    #[error("{} belongs to the node, and cannot move with an application", .0.display())]
    SystemDirectory(PathBuf),
    #[error("its template, {0}, has not been tested with the application")]
    UnprovenTemplate(&'static str),
    #[error("it has no template, so --set does not apply")]
    NoTemplate,
    #[error(
        "{0} listens only on the loopback address, so clients could not reach it at the virtual IP"
    )]
    Unreachable(String),
    #[error(transparent)]
    Template(#[from] templates::Error),
}

impl Refusal {
    /// Returns the next step for the operator.
    pub fn hint(&self) -> String {
        match self {
            Refusal::Container(_) => {
                "use a template for containers; see `understudy module templates`".into()
            }
            Refusal::NoData => "name it with --directory DIR; if the application has no data, see \
                 `understudy module templates farm`"
                .into(),
            Refusal::SystemDirectory(_) => "name only the application's own directories".into(),
            Refusal::UnprovenTemplate(name) => {
                format!("run `understudy module create NAME --from {name}`, and read its README")
            }
            Refusal::Unreachable(_) => {
                "change that on both nodes, or see `understudy module templates` for a \
                 setting such as `--set clients=NETWORK`"
                    .into()
            }
            Refusal::NoTemplate => "omit it".into(),
            Refusal::Template(_) => String::new(),
        }
    }
}

/// Returns the template of the first unit that has one. Only a mirror can take over an application.
pub fn find_matching_template<'a>(
    units: impl IntoIterator<Item = &'a Unit>,
) -> Option<&'static Template> {
    let mirrors = || {
        all_templates()
            .iter()
            .filter(|template| template.kind == crate::ModuleKind::Mirror)
    };
    units
        .into_iter()
        .find_map(|unit| mirrors().find(|template| template.has_service(unit.name())))
}

/// Proposes a module. `scan` walks through a directory.
pub fn propose_module(
    facts: &ApplicationFacts,
    options: &Options,
    scan: impl Fn(&Path) -> Contents,
) -> Result<Proposal, Refusal> {
    let container = facts
        .all_units()
        .find(|unit| facts.is_confined || is_container(unit));
    if let Some(unit) = container {
        return Err(Refusal::Container(unit.name().to_owned()));
    }
    let template = find_matching_template(facts.all_units());
    let mut module = match template {
        Some(template) => render_from_template(template, options)?,
        None if options.values.is_empty() => build_generic_module(options),
        None => return Err(Refusal::NoTemplate),
    };
    let mut proposal = Proposal::default();
    add_replicated_directories(&mut module, facts, options, &mut proposal)?;
    let contents = Vec::from_iter(
        proposal
            .directories
            .iter()
            .map(|directory| scan(&directory.path)),
    );
    add_owners(&mut module, &contents);
    add_hostname(&mut module, facts, options, &contents, &mut proposal);
    if !options.local_paths.is_empty() {
        module["local_paths"] = build_list(
            options
                .local_paths
                .iter()
                .map(|path| path.to_string_lossy()),
        );
    }
    let has_template =
        |unit: &Unit| template.is_some_and(|template| template.has_service(unit.name()));
    let uses_service = template.is_none_or(Template::uses_service);
    let managed = facts
        .units
        .iter()
        .filter(|unit| uses_service || !has_template(unit));
    let names = Vec::from_iter(managed.map(Unit::name));
    if !names.is_empty() {
        module["application"]["units"] = build_list(names);
    }
    let others = Vec::from_iter(facts.all_units().filter(|unit| !has_template(unit)));
    remove_check_of_internal_service(&mut module, facts, &others, options)?;
    add_timeouts(&mut module, &others);
    add_checks(&mut module, facts, &others, options, &mut proposal);
    add_compared_settings(&mut module, facts, &mut proposal);
    add_warnings_about_related_units(facts, &mut proposal);
    proposal.text = format!("# Created by `understudy protect`.\n{module}");
    Ok(proposal)
}

/// Removes the template's check of the virtual IP if its service only serves the `others`, as the
/// database of a web application does.
fn remove_check_of_internal_service(
    module: &mut DocumentMut,
    facts: &ApplicationFacts,
    others: &[&Unit],
    options: &Options,
) -> Result<(), Refusal> {
    let (foreign, own): (Vec<&Port>, Vec<&Port>) = facts
        .ports
        .iter()
        .partition(|port| others.iter().any(|unit| unit.name() == port.unit));
    let is_internal = |ports: &[&Port]| ports.iter().all(|port| port.reach == Reach::Loopback);
    // With the setting `clients`, the template opens the port itself.
    if own.is_empty()
        || !is_internal(&own)
        || options.address.is_none()
        || options.values.contains_key("clients")
    {
        return Ok(());
    }
    if is_internal(&foreign) {
        return Err(Refusal::Unreachable(own[0].unit.clone()));
    }
    if let Some(checks) = module
        .get_mut("check")
        .and_then(Item::as_array_of_tables_mut)
    {
        checks.retain(|check| check.get("name").and_then(Item::as_str) != Some("clients"));
    }
    Ok(())
}

/// Returns true if the paths of the unit's application are not those of the host.
fn is_container(unit: &Unit) -> bool {
    let is_engine = |program: &Path| {
        CONTAINER_ENGINES
            .split(' ')
            .any(|name| program.ends_with(name))
    };
    let has_own_root = ["RootDirectory", "RootImage"]
        .iter()
        .any(|key| !unit.get_property(key).is_empty());
    has_own_root || unit.list_programs().any(is_engine)
}

fn render_from_template(
    template: &'static Template,
    options: &Options,
) -> Result<DocumentMut, Refusal> {
    if !template.proven {
        return Err(Refusal::UnprovenTemplate(template.name));
    }
    let mut values = options.values.clone();
    values.insert("nodes".into(), options.nodes.join(","));
    values.extend(
        options
            .address
            .clone()
            .map(|address| ("address".into(), address)),
    );
    let needs_directory = template
        .keys
        .iter()
        .any(|key| key.required && key.name == "directory");
    if needs_directory && !values.contains_key("directory") {
        let first = options.directories.first().ok_or(Refusal::NoData)?;
        values.insert("directory".into(), first.display().to_string());
    }
    let files = render_template(template, &values)?;
    // The comments refer to a README, and show options in places where tables are about
    // to be added.
    let text = String::from_utf8_lossy(&files[0].bytes);
    let mut lines = Vec::from_iter(text.lines().filter(|line| !line.starts_with('#')));
    lines.dedup_by(|line, previous| line.is_empty() && previous.is_empty());
    Ok(lines
        .join("\n")
        .parse()
        .expect("a rendered template should be valid TOML"))
}

/// Returns a module whose only script is the audit, which compares the settings of the nodes.
fn build_generic_module(options: &Options) -> DocumentMut {
    let mut module = DocumentMut::new();
    module["schema"] = value(1);
    module["template"] = value("mirror");
    module["kind"] = value("mirror");
    module["nodes"] = build_list(&options.nodes);
    module["audit"] = value("audit");
    module["application"] = Table::new().into();
    if let Some(address) = &options.address {
        push_table(&mut module, "virtual_ip", [("address", value(address))]);
    }
    module
}

fn build_list(items: impl IntoIterator<Item = impl AsRef<str>>) -> Item {
    value(Array::from_iter(
        items.into_iter().map(|item| item.as_ref().to_owned()),
    ))
}

fn push_table<const N: usize>(module: &mut DocumentMut, name: &str, keys: [(&str, Item); N]) {
    let tables = module.entry(name).or_insert(ArrayOfTables::new().into());
    if let Some(tables) = tables.as_array_of_tables_mut() {
        tables.push(Table::from_iter(keys));
    }
}

/// Returns the value of `key` in each of the tables `name`.
fn list_values<'a>(
    module: &'a DocumentMut,
    name: &str,
    key: &'a str,
) -> impl Iterator<Item = &'a str> {
    let tables = module.get(name).and_then(Item::as_array_of_tables);
    let tables = tables.into_iter().flat_map(ArrayOfTables::iter);
    tables.filter_map(move |table| table.get(key)?.as_str())
}

fn join_paths(paths: impl IntoIterator<Item = impl AsRef<Path>>) -> String {
    Vec::from_iter(
        paths
            .into_iter()
            .map(|path| path.as_ref().display().to_string()),
    )
    .join(", ")
}

fn add_replicated_directories(
    module: &mut DocumentMut,
    facts: &ApplicationFacts,
    options: &Options,
    proposal: &mut Proposal,
) -> Result<(), Refusal> {
    let declare = |path: PathBuf, reason: &str| ProposedDirectory {
        path,
        reason: reason.to_owned(),
        is_declared: true,
    };
    let in_template = list_values(module, "replicate", "directory");
    proposal
        .directories
        .extend(in_template.map(|path| declare(path.into(), "the template replicates it")));
    let count_in_template = proposal.directories.len();
    for path in BTreeSet::from_iter(&options.directories) {
        if !may_be_replicated(path) {
            return Err(Refusal::SystemDirectory(path.clone()));
        }
        if !proposal
            .directories
            .iter()
            .any(|directory| path.starts_with(&directory.path))
        {
            proposal
                .directories
                .push(declare(path.clone(), "you have named it"));
        }
    }
    directories::add_directories(facts, &options.local_paths, proposal);
    for ProposedDirectory { path, .. } in &proposal.directories[count_in_template..] {
        let path = path.to_string_lossy();
        let name = path.trim_matches('/').replace('/', "-");
        push_table(
            module,
            "replicate",
            [("name", value(name)), ("directory", value(&*path))],
        );
    }
    match proposal.directories.is_empty() {
        true => Err(Refusal::NoData),
        false => Ok(()),
    }
}

fn add_owners(module: &mut DocumentMut, contents: &[Contents]) {
    let listed = module
        .get("owners")
        .and_then(Item::as_array)
        .into_iter()
        .flatten();
    let listed = listed
        .filter_map(|owner| Account::parse_owner(owner.as_str()?))
        .flatten();
    let found = contents
        .iter()
        .flat_map(|content| content.owners.iter().cloned());
    let accounts = BTreeSet::from_iter(listed.chain(found));
    let has = |kind, name: &str| {
        Account::new(kind, name).is_some_and(|account| accounts.contains(&account))
    };
    let names = BTreeSet::from_iter(accounts.iter().map(|account| &account.name));
    let format = |name: &String| match (has(AccountKind::User, name), has(AccountKind::Group, name))
    {
        (true, true) => format!("{name}:{name}"),
        (true, false) => name.clone(),
        (false, _) => format!(":{name}"),
    };
    if !names.is_empty() {
        module["owners"] = build_list(names.into_iter().map(format));
    }
}

fn add_hostname(
    module: &mut DocumentMut,
    facts: &ApplicationFacts,
    options: &Options,
    contents: &[Contents],
    proposal: &mut Proposal,
) {
    let evidence = contents
        .iter()
        .find_map(|content| content.named_after_host.as_ref());
    let (name, reason) = match (options.hostname.as_deref(), evidence) {
        (Some(NO_HOSTNAME), _) | (None, None) => return,
        (Some(name), _) => (name, String::new()),
        (None, Some(path)) => (
            &*facts.hostname,
            format!(", because {} is named after it", path.display()),
        ),
    };
    module["hostname"] = value(name);
    proposal.notes.push(format!(
        "The application has the host name {name} on both nodes{reason}. \
         Run its administration tools with `understudy exec`."
    ));
}

/// Extends the timeouts by those of `units`.
fn add_timeouts(module: &mut DocumentMut, units: &[&Unit]) {
    let services = || {
        units
            .iter()
            .filter(|unit| unit.name().ends_with(".service"))
    };
    if services().next().is_none() {
        return;
    }
    let start = services().filter_map(|unit| unit.parse_duration_property("TimeoutStartUSec"));
    let stop = services().map(|unit| {
        let timeout = unit.parse_duration_property("TimeoutStopUSec");
        timeout.map_or(MAX_STOP_TIMEOUT, |timeout| timeout.min(MAX_STOP_TIMEOUT))
    });
    for (key, added) in [
        (
            "start_timeout",
            start
                .fold(Duration::ZERO, Duration::saturating_add)
                .max(MIN_START_TIMEOUT),
        ),
        ("stop_timeout", stop.sum::<Duration>() + STOP_TIMEOUT_MARGIN),
    ] {
        let item = &mut module["application"][key];
        let current = item
            .as_str()
            .and_then(crate::parse_duration)
            .unwrap_or_default();
        let total = current
            .saturating_add(added)
            .min(crate::limits::MAX_DURATION);
        *item = value(format!("{}s", total.as_secs()));
    }
}

/// Checks the lowest port of each service. The start of the module also waits for these ports.
fn add_checks(
    module: &mut DocumentMut,
    facts: &ApplicationFacts,
    units: &[&Unit],
    options: &Options,
    proposal: &mut Proposal,
) {
    for unit in units {
        let name = unit.name();
        let ports = || facts.ports.iter().filter(|port| port.unit == name);
        if let Some(Port { number, .. }) = ports().find(|port| port.is_on_loopback) {
            let address = format!("127.0.0.1:{number}");
            let keys = [
                ("name", value(format!("port-{number}"))),
                ("kind", value("tcp")),
                ("address", value(address)),
            ];
            push_table(module, "check", keys);
            proposal.notes.push(format!(
                "{name} is restarted if port {number} stops responding."
            ));
        } else if unit.is_in_use() && !matches!(unit.get_property("Restart"), "" | "no") {
            // A unit that systemd keeps restarting has not failed, but the status must show it.
            let keys = [
                ("name", name),
                ("kind", "unit"),
                ("unit", name),
                ("on_failure", "log"),
            ];
            push_table(module, "check", keys.map(|(key, text)| (key, value(text))));
        }
        let Some(port) = ports()
            .min_by_key(|port| port.reach)
            .filter(|_| options.address.is_some())
        else {
            continue;
        };
        let number = port.number;
        match port.reach {
            Reach::All => {
                let name = value(format!("clients-{number}"));
                let port = value(i64::from(number));
                let keys = [
                    ("name", name),
                    ("kind", value("tcp")),
                    ("port", port),
                    ("on_failure", value("log")),
                ];
                push_table(module, "check", keys);
            }
            Reach::Specific | Reach::Loopback => proposal.warnings.push(format!(
                "{name} does not listen on all addresses. If clients need port {number}, \
                 make sure that it is also opened on the virtual IP."
            )),
        }
    }
}

/// Makes the audit compare the settings and the packages.
fn add_compared_settings(
    module: &mut DocumentMut,
    facts: &ApplicationFacts,
    proposal: &mut Proposal,
) {
    let is_replicated = |path: &Path| {
        proposal
            .directories
            .iter()
            .any(|directory| path.starts_with(&directory.path))
    };
    let files = facts.settings.iter().filter(|path| !is_replicated(path));
    let files = files.filter_map(|path| path.to_str());
    let variables = module.entry("variables").or_insert(Table::new().into());
    let mut extend = |key: &str, added: Vec<&str>| {
        let current = variables
            .get(key)
            .and_then(Item::as_str)
            .unwrap_or_default()
            .to_owned();
        // The script splits the list at spaces, and expands patterns.
        let added = added
            .into_iter()
            .filter(|word| !word.contains([' ', '*', '?', '[']));
        let words = Vec::from_iter(BTreeSet::from_iter(current.split_whitespace().chain(added)));
        if !words.is_empty() {
            variables[key] = value(words.join(" "));
        }
        words.join(", ")
    };
    extend(
        "DRIFT_PACKAGES",
        facts.packages.iter().map(String::as_str).collect(),
    );
    let compared = extend("DRIFT_FILES", files.collect());
    if !compared.is_empty() {
        proposal.notes.push(format!(
            "The status warns if the nodes differ in {compared}."
        ));
    }
}

fn add_warnings_about_related_units(facts: &ApplicationFacts, proposal: &mut Proposal) {
    let list_outside = |properties: &[&str]| {
        let related = facts
            .all_units()
            .flat_map(|unit| unit.list_related_units(properties));
        let outside = related.filter(|name| facts.all_units().all(|unit| unit.name() != name));
        Vec::from_iter(BTreeSet::from_iter(outside)).join(", ")
    };
    let (needed, dependent) = (
        list_outside(&["Requires", "BindsTo", "Wants"]),
        list_outside(&["RequiredBy", "BoundBy"]),
    );
    if !needed.is_empty() {
        proposal.warnings.push(format!(
            "It depends on {needed}. Each node runs its own instance, \
             unless you add the unit to the command, as you must if it stores data."
        ));
    }
    if !dependent.is_empty() {
        proposal.warnings.push(format!(
            "systemd stops {dependent} together with the application, and nothing starts it again \
             unless you add it to the command."
        ));
    }
}
