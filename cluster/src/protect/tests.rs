//! Checks the plans for the recorded facts in `plan/fixtures/`, and records such facts.

use crate::module::systemd::Systemd;
use crate::protect::facts::Facts;
use crate::protect::inspect::{inspect_application, resolve_units, scan_proposed_directories};
use crate::protect::plan::{Options, build_plan};
use cluster_config::templates::Values;
use serde_json::{Value, json};
use std::path::Path;
use std::{env, fs};

fn make_options(values: Values) -> Options {
    Options {
        nodes: ["node1", "node2"].map(str::to_owned),
        values,
        ..Options::default()
    }
}

/// Returns the decisions of the plan for a fixture, one in each line.
fn describe_plan(fixture: &str) -> String {
    let (values, facts): (Values, Facts) = serde_json::from_str(fixture).unwrap();
    let plan = match build_plan(&facts, &Default::default(), &make_options(values)) {
        Ok(plan) => plan,
        Err(refusal) => return format!("refused: {refusal}"),
    };
    let mut lines = Vec::new();
    for entry in plan
        .task
        .directories
        .iter()
        .filter(|entry| entry.is_declared)
    {
        lines.push(format!(
            "replicated {}: {}",
            entry.path.display(),
            entry.reason
        ));
    }
    for (title, entries) in [("compared", &plan.compared), ("local", &plan.local)] {
        for entry in entries {
            lines.push(format!(
                "{title} {}: {}",
                entry.path.display(),
                entry.reason
            ));
        }
    }
    for question in &plan.questions {
        lines.push(format!(
            "question: {} {:?}",
            question.text, question.answers
        ));
    }
    lines.extend(plan.warnings.iter().map(|text| format!("warning: {text}")));
    lines.extend(
        plan.problems
            .iter()
            .map(|problem| format!("problem: {}", problem.text)),
    );
    lines.extend(
        plan.task
            .text
            .lines()
            .find(|line| line.starts_with("hostname"))
            .map(str::to_owned),
    );
    lines.join("\n")
}

#[test]
fn recorded_applications_keep_their_plans() {
    let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/src/protect/plan/fixtures");
    let mut settings = insta::Settings::clone_current();
    settings.set_snapshot_path(directory);
    settings.set_prepend_module_to_snapshot(false);
    settings.set_omit_expression(true);
    let _guard = settings.bind_to_scope();
    for entry in fs::read_dir(directory).unwrap() {
        let entry = entry.unwrap();
        let file = entry.file_name().into_string().unwrap();
        if let Some(name) = file.strip_suffix(".json") {
            let plan = describe_plan(&fs::read_to_string(entry.path()).unwrap());
            insta::assert_snapshot!(name.to_owned(), plan);
        }
    }
}

/// Removes the fields that have their default value.
fn remove_defaults(record: &mut Value) {
    let defaults = [json!(null), json!(false), json!(0), json!("")];
    record
        .as_object_mut()
        .unwrap()
        .retain(|_, value| !defaults.contains(value));
}

/// Serialises `facts` without the parts that no rule reads. Of a command line, which may contain
/// secrets, only the existing paths remain.
fn build_fixture(values: &Values, facts: &Facts) -> String {
    let mut short = facts.clone();
    for paths in short.packages.values_mut() {
        paths.retain(|path| facts.resolve(path).is_some());
    }
    short
        .processes
        .dedup_by_key(|process| format!("{process:?}"));
    let mut stored = json!(short);
    for (index, unit) in facts.units.iter().enumerate() {
        let programs = unit
            .list_programs()
            .map(|path| format!("{{ path={} ; }}", path.display()));
        let words = unit.get_property("ExecStart").split([' ', '=']);
        let paths = words.filter(|word| facts.resolve(Path::new(word)).is_some());
        let command = Vec::from_iter(programs.chain(paths.map(str::to_owned))).join(" ");
        stored["units"][index]["ExecStart"] = command.into();
    }
    for key in ["units", "written_files", "changed_files"] {
        stored[key]
            .as_array_mut()
            .unwrap()
            .iter_mut()
            .for_each(remove_defaults);
    }
    stored["inodes"]
        .as_object_mut()
        .unwrap()
        .values_mut()
        .for_each(remove_defaults);
    format!("{}\n", json!([values, stored]))
}

#[test]
fn fixture_has_no_command_line() {
    let unit = json!({ "ExecStart": "{ path=/bin/a ; argv[]=a --key=/hunter2 hunter2 /srv ; }" });
    let facts = json!({ "units": [unit], "inodes": { "/srv": {} } });
    let fixture = build_fixture(&Values::new(), &serde_json::from_value(facts).unwrap());
    assert!(fixture.contains("\"{ path=/bin/a ; } /srv\""), "{fixture}");
}

/// A tool, which does nothing unless its variables are set. See `tests/README.md`.
#[test]
fn record_fixture() {
    let read = |name: &str| env::var(format!("UNDERSTUDY_RECORD_{name}"));
    let Ok(units) = read("UNITS") else { return };
    let values = read("VALUES").unwrap_or_default();
    let values = values
        .split_whitespace()
        .map(|word| word.split_once('=').unwrap());
    let options = make_options(
        values
            .map(|(key, text)| (key.to_owned(), text.to_owned()))
            .collect(),
    );
    let systemd = Systemd::detect().unwrap();
    let names = Vec::from_iter(units.split_whitespace().map(str::to_owned));
    let listed = resolve_units(&systemd, &names).unwrap();
    let mut facts = inspect_application(&systemd, &listed, Default::default()).unwrap();
    scan_proposed_directories(&mut facts, &options).unwrap();
    let fixture = build_fixture(&options.values, &facts);
    fs::write(read("FILE").unwrap(), &fixture).unwrap();
    let plan = describe_plan(&fixture);
    eprintln!("{plan}");
    assert_eq!(
        plan,
        describe_plan(&json!([options.values, facts]).to_string())
    );
}
