//! Composes the `module.toml` of an application, and explains it.

use super::paths::{find_named_after_host, has_name, may_be_replicated};
use super::profile::Profile;
use super::scope::{
    find_matching_template, is_template_service, is_template_socket, list_generic_units,
};
use super::{NO_HOSTNAME, Options, Refusal, places};
use crate::module::unit_properties::Unit;
use crate::protect::facts::{DEPENDENCIES, Facts, Port, Reach};
use cluster_api::protect::{Answer, PlannedPath, ProtectionPlan, Question};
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

/// Returns the part of the plan that this node can decide, so that its module can be tried on both.
pub fn propose_module(facts: &Facts, options: &Options) -> Result<ProtectionPlan, Refusal> {
    let is_confined = facts.processes.iter().any(|found| found.is_in_container);
    let mut units = facts.units.iter();
    if let Some(unit) = units.find(|unit| is_confined || is_container(unit)) {
        return Err(Refusal::Container(unit.name().to_owned()));
    }
    let template = find_matching_template(&facts.units);
    let mut module = match template {
        Some(template) => render_from_template(template, facts, options)?,
        None if options.values.is_empty() => build_generic_module(options),
        None => return Err(Refusal::NoTemplate),
    };
    let mut plan = ProtectionPlan {
        schema: cluster_api::SCHEMA,
        changed: true,
        template: template.map(|template| template.name.to_owned()),
        ..ProtectionPlan::default()
    };
    [plan.task.node, plan.task.peer] = options.nodes.clone();
    plan.task.module.clone_from(&options.name);
    plan.task.units.clone_from(&facts.listed);
    plan.task.skips_test = options.skips_test;
    add_replicated_directories(&mut module, facts, options, &mut plan)?;
    add_owners(&mut module, facts);
    add_hostname(&mut module, facts, options, &mut plan);
    if !options.local_paths.is_empty() {
        let paths = options.local_paths.iter();
        module["local_paths"] = build_list(paths.map(|path| path.to_string_lossy()));
    }
    let uses_service = template.is_none_or(Template::uses_service);
    let managed = facts
        .list_named_units()
        .filter(|unit| uses_service || !is_template_service(facts, unit))
        .filter(|unit| !is_template_socket(facts, unit));
    let names = Vec::from_iter(managed.map(Unit::name));
    if !names.is_empty() {
        module["application"]["units"] = build_list(names);
    }
    let others = Vec::from_iter(list_generic_units(facts));
    remove_check_of_internal_service(&mut module, facts, &others, options)?;
    add_timeouts(&mut module, &others);
    add_checks(&mut module, facts, &others, options, &mut plan);
    add_compared_settings(&mut module, facts, &plan);
    add_warnings_about_related_units(facts, &mut plan);
    add_warnings_about_sockets(facts, &mut plan);
    add_warning_about_jobs(facts, &mut plan);
    plan.task.text = format!("# Created by `understudy protect`.\n{module}");
    Ok(plan)
}

/// Returns the ports that the application will have again after a restart.
fn list_fixed_ports(facts: &Facts) -> impl Iterator<Item = &Port> {
    facts.ports.iter().filter(|port| {
        let mut ranges = facts.ephemeral_ports.iter();
        let may_be_random = ranges.any(|range| range.contains(&port.number));
        !may_be_random || facts.configured_ports.contains(&port.number)
    })
}

/// Removes the template's check of the virtual IP if its service only serves the `others`, as the
/// database of a web application does.
fn remove_check_of_internal_service(
    module: &mut DocumentMut,
    facts: &Facts,
    others: &[&Unit],
    options: &Options,
) -> Result<(), Refusal> {
    let (foreign, own): (Vec<&Port>, Vec<&Port>) = list_fixed_ports(facts)
        .partition(|port| others.iter().any(|unit| unit.name() == port.unit));
    let is_internal = |ports: &[&Port]| ports.iter().all(|port| port.reach == Reach::Loopback);
    // Without its socket, the service may listen elsewhere than now.
    let mut units = facts.list_named_units();
    let is_activated = units.any(|unit| is_template_socket(facts, unit));
    let may_be_internal = is_internal(&own) || is_activated && !is_internal(&foreign);
    // With the setting `clients`, the template opens the port itself.
    if own.is_empty()
        || !may_be_internal
        || options.address.is_none()
        || options.values.contains_key("clients")
    {
        return Ok(());
    }
    if is_internal(&foreign) {
        return Err(Refusal::Unreachable(own[0].unit.clone()));
    }
    if let Some(Item::ArrayOfTables(checks)) = module.get_mut("check") {
        checks.retain(|check| check.get("name").and_then(Item::as_str) != Some("clients"));
    }
    Ok(())
}

/// Returns true if the paths of the unit's application are not those of the host.
fn is_container(unit: &Unit) -> bool {
    let is_engine = |program: &Path| has_name(program, CONTAINER_ENGINES);
    let has_own_root = ["RootDirectory", "RootImage"]
        .iter()
        .any(|key| !unit.get_property(key).is_empty());
    has_own_root || unit.list_programs().any(is_engine)
}

fn render_from_template(
    template: &'static Template,
    facts: &Facts,
    options: &Options,
) -> Result<DocumentMut, Refusal> {
    if !template.proven {
        return Err(Refusal::UnprovenTemplate(template.name));
    }
    let mut values = options.values.clone();
    values.insert("nodes".into(), options.nodes.join(","));
    if let Some(address) = &options.address {
        values.insert("address".into(), address.clone());
    }
    // The unit is trusted, whereas the application could choose the program of a process.
    let mut programs = facts.units.iter().flat_map(Unit::list_programs);
    let server = programs.find(|program| template.name == "mysql" && program.ends_with("mysqld"));
    if let Some(dir) = server.and_then(Path::parent).filter(|dir| dir.has_root()) {
        let entry = values.entry("program_directory".into());
        entry.or_insert_with(|| dir.display().to_string());
    }
    let mut keys = template.keys.iter();
    let needs_directory = keys.any(|key| key.required && key.name == "directory");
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
    let module = lines.join("\n").parse::<DocumentMut>();
    Ok(module.expect("a rendered template should be valid TOML"))
}

/// Returns a module without scripts.
fn build_generic_module(options: &Options) -> DocumentMut {
    let mut module = DocumentMut::new();
    module["schema"] = value(1);
    module["template"] = value("mirror");
    module["kind"] = value("mirror");
    module["nodes"] = build_list(&options.nodes);
    module["recovery_points"] = value("events");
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

fn add_replicated_directories(
    module: &mut DocumentMut,
    facts: &Facts,
    options: &Options,
    plan: &mut ProtectionPlan,
) -> Result<(), Refusal> {
    let tables = module.get("replicate").and_then(Item::as_array_of_tables);
    let read = |table: &Table| table.get("directory")?.as_str().map(PathBuf::from);
    let fixed = Vec::from_iter(tables.into_iter().flatten().filter_map(read));
    for path in list_words(module, "DRIFT_FILES").map(PathBuf::from) {
        let reason = "the template compares it".to_owned();
        plan.compared.push(PlannedPath { path, reason });
    }
    let mut given = options.directories.iter();
    if let Some(path) = given.find(|path| !may_be_replicated(path)) {
        return Err(Refusal::SystemDirectory(path.clone()));
    }
    places::add_places(&Profile::new(facts), &fixed, options, plan);
    let paths = plan.task.list_paths();
    let mut names = BTreeSet::new();
    for path in paths.iter().filter(|path| !fixed.contains(path)) {
        let path = path.to_string_lossy();
        let mut name = path.trim_matches('/').replace('/', "-");
        if name.len() > cluster_config::limits::MAX_DIRECTORY_NAME_LEN || names.contains(&name) {
            name = format!("directory-{}", names.len() + 1);
        }
        names.insert(name.clone());
        let keys = [("name", value(name)), ("directory", value(&*path))];
        push_table(module, "replicate", keys);
    }
    // Such a plan has a problem, but the trial can still compare the nodes.
    module.entry("replicate").or_insert(value(Array::new()));
    Ok(())
}

fn list_words<'a>(module: &'a DocumentMut, variable: &str) -> std::str::SplitWhitespace<'a> {
    let variables = module.get("variables");
    let text = variables.and_then(|all| all.get(variable)?.as_str());
    text.unwrap_or("").split_whitespace()
}

fn add_owners(module: &mut DocumentMut, facts: &Facts) {
    let listed = module.get("owners").and_then(Item::as_array).into_iter();
    let listed = listed.flatten().filter_map(|owner| owner.as_str());
    let listed = listed.filter_map(Account::parse_owner).flatten();
    let found = facts.scans.values().flat_map(|scan| scan.owners.clone());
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

/// Asks whether the application needs this server's name, which the clause `evidence` suggests.
pub(super) fn ask_for_hostname(facts: &Facts, evidence: &str) -> Question {
    let text = format!(
        "{evidence}. If the application finds its data by the host name, it needs that name on \
         both nodes."
    );
    let names = [&*facts.hostname, NO_HOSTNAME];
    let answers = names.map(|name| Answer::Hostname(name.into())).into();
    Question { text, answers }
}

/// Names the cron jobs of the application's packages, which do not move with it.
fn add_warning_about_jobs(facts: &Facts, plan: &mut ProtectionPlan) {
    let paths = facts.packages.values().flatten();
    let jobs = BTreeSet::from_iter(paths.filter(|path| cluster_config::jobs::is_job(path)));
    if !jobs.is_empty() {
        plan.warnings.push(format!(
            "Its packages have cron jobs, which keep running on both nodes: {}. To run one only \
             on the primary, list it in `jobs` of module.toml afterwards.",
            super::join_paths(jobs)
        ));
    }
}

fn add_hostname(
    module: &mut DocumentMut,
    facts: &Facts,
    options: &Options,
    plan: &mut ProtectionPlan,
) {
    let (name, reason) = match (options.hostname.as_deref(), find_named_after_host(facts)) {
        (Some(NO_HOSTNAME), _) | (None, None) => return,
        (Some(name), _) => (name, String::new()),
        (None, Some((path, true))) => (
            &*facts.hostname,
            format!(", because {} is named after it", path.display()),
        ),
        (None, Some((path, false))) => {
            let evidence = format!("{} is named after this server", path.display());
            return plan.questions.push(ask_for_hostname(facts, &evidence));
        }
    };
    module["hostname"] = value(name);
    plan.notes.push(format!(
        "The application has the host name {name} on both nodes{reason}. \
         Run its administration tools with `understudy exec`."
    ));
}

/// Extends the timeouts by those of `units`.
fn add_timeouts(module: &mut DocumentMut, units: &[&Unit]) {
    let (mut start, mut stop) = (Duration::ZERO, STOP_TIMEOUT_MARGIN);
    let is_service = |unit: &&Unit| unit.name().ends_with(".service");
    if !units.iter().any(is_service) {
        return;
    }
    for unit in units.iter().copied().filter(is_service) {
        let read = |key, infinite| unit.parse_duration_property(key).unwrap_or(infinite);
        start = start.saturating_add(read("TimeoutStartUSec", Duration::ZERO));
        stop += read("TimeoutStopUSec", MAX_STOP_TIMEOUT).min(MAX_STOP_TIMEOUT);
    }
    let start = start.max(MIN_START_TIMEOUT);
    for (key, added) in [("start_timeout", start), ("stop_timeout", stop)] {
        let item = &mut module["application"][key];
        let current = item.as_str().and_then(cluster_config::parse_duration);
        let total = added.saturating_add(current.unwrap_or_default());
        let total = total.min(cluster_config::limits::MAX_DURATION);
        *item = value(format!("{}s", total.as_secs()));
    }
}

/// Checks the lowest port of each service. The start of the module also waits for these ports.
fn add_checks(
    module: &mut DocumentMut,
    facts: &Facts,
    units: &[&Unit],
    options: &Options,
    plan: &mut ProtectionPlan,
) {
    for unit in units {
        let name = unit.name();
        let ports = || list_fixed_ports(facts).filter(|port| port.unit == name);
        if let Some(Port { number, .. }) = ports().find(|port| port.is_on_loopback) {
            let address = format!("127.0.0.1:{number}");
            let keys = [
                ("name", value(format!("port-{number}"))),
                ("kind", value("tcp")),
                ("address", value(address)),
            ];
            push_table(module, "check", keys);
            plan.notes.push(format!(
                "{name} is restarted if port {number} stops responding."
            ));
        } else if let Some(program) = find_unsupervised_program(facts, unit) {
            // An upgrade may rename the program, so its absence must not cause a failover.
            let keys = [
                ("name", name),
                ("kind", "process"),
                ("process", program),
                ("on_failure", "log"),
            ];
            push_table(module, "check", keys.map(|(key, text)| (key, value(text))));
            plan.notes.push(format!(
                "systemd does not notice if {name} ends, so the status warns if no {program} runs."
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
        let widest = ports().min_by_key(|port| port.reach);
        let Some(port) = widest.filter(|_| options.address.is_some()) else {
            continue;
        };
        let number = port.number;
        match port.reach {
            Reach::All => {
                let keys = [
                    ("name", value(format!("clients-{number}"))),
                    ("kind", value("tcp")),
                    ("port", value(i64::from(number))),
                    ("on_failure", value("log")),
                ];
                push_table(module, "check", keys);
            }
            Reach::Specific | Reach::Loopback => plan.warnings.push(format!(
                "{name} does not listen on all addresses. If clients need port {number}, \
                 make sure that it is also opened on the virtual IP."
            )),
        }
    }
}

/// Returns the name of the program that a SysV script has started. Its unit stays active after the
/// program has ended.
fn find_unsupervised_program<'a>(facts: &'a Facts, unit: &Unit) -> Option<&'a str> {
    let source = unit.parse_path_property("SourcePath").pop()?;
    let mut processes = facts.processes.iter();
    let process = processes.find(|process| process.unit == unit.name())?;
    let name = process.program.as_ref()?.file_name()?.to_str()?;
    let is_script = source.parent().is_some_and(|dir| dir.ends_with("init.d"));
    is_script.then(|| name.trim_end_matches(" (deleted)"))
}

/// Declares the settings, packages and accounts that must be equal on both nodes.
fn add_compared_settings(module: &mut DocumentMut, facts: &Facts, plan: &ProtectionPlan) {
    // The list is split at spaces, and its patterns are expanded.
    let escape = |path: &Path| path.to_string_lossy().replace([' ', '*', '[', '\\'], "?");
    let files = BTreeSet::from_iter(plan.compared.iter().map(|entry| escape(&entry.path)));
    let mut packages = BTreeSet::from_iter(facts.packages.keys().cloned());
    packages.extend(list_words(module, "DRIFT_PACKAGES").map(str::to_owned));
    let mut users = BTreeSet::from_iter(facts.users.values().map(|user| user.name.clone()));
    users.extend(list_words(module, "DRIFT_USERS").map(str::to_owned));

    let variables = module.entry("variables").or_insert(Table::new().into());
    for (key, words) in [
        ("DRIFT_PACKAGES", packages),
        ("DRIFT_FILES", files),
        ("DRIFT_USERS", users),
    ] {
        if !words.is_empty() {
            variables[key] = value(Vec::from_iter(words).join(" "));
        }
    }
}

fn add_warnings_about_related_units(facts: &Facts, plan: &mut ProtectionPlan) {
    let list_outside = |properties: &[&str]| {
        let units = facts.units.iter();
        let related = units.flat_map(|unit| unit.list_related_units(properties));
        let installed = related.filter(|name| !facts.missing_units.contains(name));
        let outside = installed.filter(|name| facts.units.iter().all(|unit| unit.name() != name));
        Vec::from_iter(BTreeSet::from_iter(outside)).join(", ")
    };
    let needed = list_outside(DEPENDENCIES);
    let dependent = list_outside(&["RequiredBy", "BoundBy"]);
    if !needed.is_empty() {
        plan.warnings.push(format!(
            "It depends on {needed}. Each node runs its own instance, \
             unless you add the unit to the command, as you must if it stores data."
        ));
    }
    if !dependent.is_empty() {
        plan.warnings.push(format!(
            "systemd stops {dependent} together with the application, and nothing starts it again \
             unless you add it to the command."
        ));
    }
}

fn add_warnings_about_sockets(facts: &Facts, plan: &mut ProtectionPlan) {
    let units = facts.list_named_units();
    for socket in units.filter(|unit| is_template_socket(facts, unit)) {
        plan.warnings.push(format!(
            "{} stays disabled, so the server listens only where its own settings say. \
             Make sure that they include the addresses of your clients.",
            socket.name()
        ));
    }
}
