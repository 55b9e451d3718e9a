//! Checks that the parser, the manual and the cases have the same keys. It needs no cluster.

use super::{Case, Class, SUITES};
use cluster_config::{Problem, load_cluster, load_module};
use std::collections::BTreeSet;
use std::fs;
use tests::lab::Lab;

const MANUAL: &str = include_str!("../../../../../docs/configuration.md");

/// Returns the words in backquotes that can be the name of a key or table.
fn list_names(cell: &str) -> impl Iterator<Item = &str> {
    let quoted = cell.split('`').skip(1).step_by(2);
    quoted
        .map(|word| word.trim_matches(['[', ']']))
        .filter(|word| !word.is_empty() && word.chars().all(|c| c.is_ascii_lowercase() || c == '_'))
}

/// Parses a cell of the **Applied** column, such as `live; a new prefix: swap`.
fn parse_classes(cell: &str) -> Vec<Class> {
    let parse = |part: &str| match part.rsplit(": ").next().unwrap_or(part).trim() {
        "live" => Class::Live,
        "swap" => Class::Swap,
        "restart" => Class::Restart,
        "stopped" => Class::Stopped,
        "creation" => Class::Creation,
        "never" | "" => Class::Never,
        text if text.contains("`module move`") => Class::Move,
        text => panic!("the manual has the unknown class `{text}`"),
    };
    cell.split(';').map(parse).collect()
}

/// Returns each key in the manual's tables with each of its classes. The keys of a table without an
/// **Applied** column have the classes of the key that contains them.
fn list_documented_keys(manual: &str) -> BTreeSet<(String, Class)> {
    let mut found = BTreeSet::<(String, Class)>::new();
    let mut top_level = "";
    // The last table that had an **Applied** column, or keys of its own.
    let mut previous = "";
    for block in manual.split("\n\n") {
        if let Some(file) = block.strip_prefix("## ") {
            top_level = file.trim_end_matches(".toml");
        }
        let mut rows = block
            .lines()
            .filter_map(|line| line.strip_prefix('|'))
            .map(|line| {
                line.split_terminator('|')
                    .map(str::trim)
                    .collect::<Vec<_>>()
            });
        let Some(header) = rows.next() else { continue };
        let applied = header.iter().position(|title| *title == "Applied");
        let (table, column, parent) = match header[..] {
            ["Key", .., "Applied"] => (top_level, 0, String::new()),
            ["Key", ..] if previous == "node" => ("node.addresses", 0, "node.addresses".into()),
            ["`kind`", "Keys", ..] => (previous, 1, format!("{previous}.kind")),
            ["`kind`", "Other keys", ..] => ("quorum", 1, "cluster.quorum".into()),
            [title, ..] if title.starts_with("`[") => {
                let name = title.trim_matches(['`', '[', ']']);
                (name, 0, format!("{top_level}.{name}"))
            }
            _ => continue,
        };
        previous = table;
        let inherited = found.iter().filter(|(key, _)| *key == parent);
        let inherited: Vec<Class> = inherited.map(|(_, class)| *class).collect();
        for row in rows.skip(1) {
            let classes = applied.map_or_else(|| inherited.clone(), |at| parse_classes(row[at]));
            assert!(!classes.is_empty(), "the manual has no class for {row:?}");
            for name in list_names(row[column]).chain((column == 1).then_some("kind")) {
                let key = format!("{table}.{name}");
                found.extend(classes.iter().map(|class| (key.clone(), *class)));
            }
        }
    }
    // These rows only give the class of a table whose keys are listed separately.
    found.retain(|(key, _)| !["cluster.times", "cluster.quorum"].contains(&key.as_str()));
    found
}

/// Returns the keys that the parser accepts. The error for an unknown key lists those of its table.
fn list_parsed_keys() -> BTreeSet<String> {
    const CLUSTER_TABLES: &str = "? = 1\nnode = [{ ? = 1, addresses = [{ ? = 1 }] }]\n\
                                  quorum.? = 1\n\
                                  times.? = 1\n\
                                  ports.? = 1\n\
                                  console.? = 1\n\
                                  fence.? = 1\n\
                                  notify.? = 1";
    const MODULE_TABLES: [&str; 2] = [
        "? = 1\nkind = 'mirror'\nreplicate = [{ ? = 1 }]\nvolume = [{ ? = 1, mount = '/mnt' }]\n\
         virtual_ip = [{ ? = 1 }]\napplication.? = 1\nbackup.? = 1\ncheck = [{ ? = 1 }]",
        "? = 1\nkind = 'farm'\nload_balancing = [{ ? = 1 }]\nfarm.? = 1",
    ];
    const UNKNOWN: &str = "zzzzzzzz";
    let lab = Lab::new("c-keys-parser");
    let write = |file: &str, text: &str| {
        fs::write(lab.dir.join(file), text.replace('?', UNKNOWN)).expect("write a file");
    };
    let mut found = BTreeSet::new();
    let mut tables = BTreeSet::new();
    let mut add = |top_level: &str, problems: Vec<Problem>| {
        for problem in problems {
            let Some(table) = problem.key.strip_suffix(UNKNOWN) else {
                continue;
            };
            let table = match table.trim_end_matches('.') {
                "" => top_level,
                table => {
                    tables.insert(format!("{top_level}.{table}"));
                    table
                }
            };
            let names = problem
                .expected
                .strip_prefix("use ")
                .expect("a list of keys");
            let names = names
                .split([',', ' '])
                .filter(|it| !["", "or"].contains(it));
            found.extend(names.map(|name| format!("{table}.{name}")));
        }
    };
    write("cluster.toml", CLUSTER_TABLES);
    add("cluster", load_cluster(&lab.dir).expect_err("unknown keys"));
    write(
        "cluster.toml",
        "schema = 1\nname = 'x'\nkey_file = 'x'\nnode = [{ name = 'a', addresses = ['10.0.0.1'] }]",
    );
    let cluster = load_cluster(&lab.dir).expect("a valid cluster.toml");
    fs::create_dir_all(lab.dir.join("modules/m")).expect("create a directory");
    for text in MODULE_TABLES {
        write("modules/m/module.toml", text);
        let problems = load_module(&lab.dir, "m", &cluster).expect_err("unknown keys");
        add("module", problems);
    }
    // A table that is missing above remains as a key, which the manual then lacks.
    &found - &tables
}

/// Describes each difference between the manual and the cases.
fn compare_with_cases<'a>(manual: &str, cases: impl Iterator<Item = &'a Case>) -> Vec<String> {
    let documented = list_documented_keys(manual);
    let keys_of = |case: &'a Case| {
        case.keys
            .split_whitespace()
            .map(|key| (key.into(), case.class))
    };
    let tested: BTreeSet<(String, Class)> = cases.flat_map(keys_of).collect();
    let untested = documented
        .difference(&tested)
        .map(|(key, class)| format!("{key} has no case of the class {class:?}"));
    let undocumented = tested
        .difference(&documented)
        .map(|(key, class)| format!("the manual does not give {key} the class {class:?}"));
    untested.chain(undocumented).collect()
}

fn list_cases() -> impl Iterator<Item = &'static Case> {
    SUITES.into_iter().flat_map(|suite| suite.cases)
}

#[test]
fn manual_lists_the_keys_of_the_parser() {
    let documented = list_documented_keys(MANUAL).into_iter().map(|(key, _)| key);
    let (documented, parsed) = (documented.collect::<BTreeSet<_>>(), list_parsed_keys());
    let differences: Vec<_> = documented.symmetric_difference(&parsed).collect();
    assert!(
        differences.is_empty(),
        "only the manual or only the parser has {differences:?}"
    );
}

#[test]
fn every_key_has_a_case_of_each_documented_class() {
    assert_eq!(compare_with_cases(MANUAL, list_cases()), [""; 0]);
}

#[test]
fn control_missing_case_new_key_and_changed_class_are_reported() {
    let others = list_cases().filter(|case| case.keys != "module.idmap");
    assert_eq!(
        compare_with_cases(MANUAL, others),
        ["module.idmap has no case of the class Swap"]
    );
    let manual = MANUAL.replace("| `rise` |", "| `jitter` | New | none | live |\n| `rise` |");
    assert_eq!(
        compare_with_cases(&manual, list_cases()),
        ["check.jitter has no case of the class Live"]
    );
    let manual = MANUAL.replace("| `7480` | live |", "| `7480` | restart |");
    assert_eq!(
        compare_with_cases(&manual, list_cases()),
        [
            "ports.http has no case of the class Restart",
            "the manual does not give ports.http the class Live"
        ]
    );
}
