//! Composes the `module.toml` of an application, and explains it.

use super::paths::may_be_replicated;
use super::profile::{Contents, Profile};
use super::scope::find_matching_template;
use super::{NO_HOSTNAME, Options, Proposal, Refusal, directories};
use crate::module::unit_properties::Unit;
use crate::protect::facts::{Port, Reach};
use cluster_api::protect::ProposedDirectory;
use cluster_config::accounts::{Account, AccountKind};
use cluster_config::templates::{Template, render_template};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;
use toml_edit::{Array, ArrayOfTables, DocumentMut, Item, Table, value};

/// The minimum start timeout. systemd does not know how long an application takes to become ready.
const MIN_START_TIMEOUT: Duration = Duration::from_secs(300);
/// The longest time that the stop of one unit is given, because a failover must not wait forever.
const MAX_STOP_TIMEOUT: Duration = Duration::from_secs(600);
/// The margin that lets systemd's own timeouts expire first.
const STOP_TIMEOUT_MARGIN: Duration = Duration::from_secs(10);
/// The programs whose units only control a container.
const CONTAINER_ENGINES: &str = "docker docker-compose lxc-start nerdctl podman systemd-nspawn";

pub(super) fn build_proposal(profile: &Profile, options: &Options) -> Result<Proposal, Refusal> {
    let container = profile
        .all_units()
        .find(|unit| profile.is_confined || is_container(unit));
    if let Some(unit) = container {
        return Err(Refusal::Container(unit.name().to_owned()));
    }
    let template = find_matching_template(profile.all_units());
    let mut module = match template {
        Some(template) => render_from_template(template, options)?,
        None if options.values.is_empty() => build_generic_module(options),
        None => return Err(Refusal::NoTemplate),
    };
    let mut proposal = Proposal::default();
    add_replicated_directories(&mut module, profile, options, &mut proposal)?;
    let contents = Vec::from_iter(
        proposal
            .directories
            .iter()
            .filter_map(|directory| profile.contents.get(&directory.path)),
    );
    add_owners(&mut module, &contents);
    add_hostname(&mut module, profile, options, &contents, &mut proposal);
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
    let managed = profile
        .units
        .iter()
        .filter(|unit| uses_service || !has_template(unit));
    let names = Vec::from_iter(managed.map(Unit::name));
    if !names.is_empty() {
        module["application"]["units"] = build_list(names);
    }
    let others = Vec::from_iter(profile.all_units().filter(|unit| !has_template(unit)));
    remove_check_of_internal_service(&mut module, profile, &others, options)?;
    add_timeouts(&mut module, &others);
    add_checks(&mut module, profile, &others, options, &mut proposal);
    add_compared_settings(&mut module, profile, &mut proposal);
    add_warnings_about_related_units(profile, &mut proposal);
    proposal.text = format!("# Created by `understudy protect`.\n{module}");
    Ok(proposal)
}

/// Removes the template's check of the virtual IP if its service only serves the `others`, as the
/// database of a web application does.
fn remove_check_of_internal_service(
    module: &mut DocumentMut,
    profile: &Profile,
    others: &[&Unit],
    options: &Options,
) -> Result<(), Refusal> {
    let (foreign, own): (Vec<&Port>, Vec<&Port>) = profile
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

fn add_replicated_directories(
    module: &mut DocumentMut,
    profile: &Profile,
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
    directories::add_directories(profile, &options.local_paths, proposal);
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

fn add_owners(module: &mut DocumentMut, contents: &[&Contents]) {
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
    profile: &Profile,
    options: &Options,
    contents: &[&Contents],
    proposal: &mut Proposal,
) {
    let evidence = contents
        .iter()
        .find_map(|content| content.named_after_host.as_ref());
    let (name, reason) = match (options.hostname.as_deref(), evidence) {
        (Some(NO_HOSTNAME), _) | (None, None) => return,
        (Some(name), _) => (name, String::new()),
        (None, Some(path)) => (
            &*profile.hostname,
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
            .and_then(cluster_config::parse_duration)
            .unwrap_or_default();
        let total = current
            .saturating_add(added)
            .min(cluster_config::limits::MAX_DURATION);
        *item = value(format!("{}s", total.as_secs()));
    }
}

/// Checks the lowest port of each service. The start of the module also waits for these ports.
fn add_checks(
    module: &mut DocumentMut,
    profile: &Profile,
    units: &[&Unit],
    options: &Options,
    proposal: &mut Proposal,
) {
    for unit in units {
        let name = unit.name();
        let ports = || profile.ports.iter().filter(|port| port.unit == name);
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
fn add_compared_settings(module: &mut DocumentMut, profile: &Profile, proposal: &mut Proposal) {
    let is_replicated = |path: &Path| {
        proposal
            .directories
            .iter()
            .any(|directory| path.starts_with(&directory.path))
    };
    let files = profile.settings.iter().filter(|path| !is_replicated(path));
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
        profile.packages.iter().map(String::as_str).collect(),
    );
    let compared = extend("DRIFT_FILES", files.collect());
    if !compared.is_empty() {
        proposal.notes.push(format!(
            "The status warns if the nodes differ in {compared}."
        ));
    }
}

fn add_warnings_about_related_units(profile: &Profile, proposal: &mut Proposal) {
    let list_outside = |properties: &[&str]| {
        let related = profile
            .all_units()
            .flat_map(|unit| unit.list_related_units(properties));
        let outside = related.filter(|name| profile.all_units().all(|unit| unit.name() != name));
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
