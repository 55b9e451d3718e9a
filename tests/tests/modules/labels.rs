//! A template is experimental until a test runs it with its application. These tests tie that label
//! to the test suite, and check it wherever templates are listed.

use cluster_config::templates::all_templates;
use std::fs;
use std::path::Path;
use std::process::Command;
use tests::lab::understudy_binary;

/// For each proven template, a file in `tests/tests` that runs it with the real application.
const TESTED: [(&str, &str); 15] = [
    ("apache", "modules/web.rs"),
    ("docker", "systemd/templates.rs"),
    ("farm", "modules/generic.rs"),
    ("firebird", "modules/firebird.rs"),
    ("kvm", "modules/machines.rs"),
    ("mariadb", "systemd/templates.rs"),
    ("mirror", "modules/generic.rs"),
    ("mysql", "modules/mysql.rs"),
    ("nfs", "cluster/nfs.rs"),
    ("nginx", "modules/web.rs"),
    ("podman", "modules/containers.rs"),
    ("postgresql", "modules/postgresql.rs"),
    ("samba", "systemd/templates.rs"),
    ("service", "modules/generic.rs"),
    ("system", "systemd/system/sources.rs"),
];

fn read(path: &str) -> String {
    let workspace = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    fs::read_to_string(workspace.join(path)).unwrap_or_else(|err| panic!("{path}: {err}"))
}

fn find_line<'a>(text: &'a str, part: &str) -> &'a str {
    let line = text.lines().find(|line| line.contains(part));
    line.unwrap_or_else(|| panic!("no line contains {part:?} in:\n{text}"))
}

#[test]
fn only_templates_that_ran_with_their_application_are_proven() {
    for template in all_templates() {
        let name = template.name;
        let test = TESTED.iter().find(|(tested, _)| *tested == name);
        assert_eq!(template.proven, test.is_some(), "{name}");
        if let Some((_, file)) = test {
            let source = read(&format!("tests/tests/{file}"));
            let uses = [format!("\"{name}\""), format!("--from {name}")];
            assert!(
                uses.iter().any(|text| source.contains(text)),
                "{file} does not use the template {name}"
            );
        }
    }
}

#[test]
fn every_list_of_templates_labels_exactly_the_experimental_ones() {
    let mut command = Command::new(understudy_binary());
    let output = command.args(["module", "templates"]).output().unwrap();
    let listing = String::from_utf8(output.stdout).unwrap();
    let (index, manual) = (read("modules/README.md"), read("docs/applications.md"));
    let manual = manual.split_once("## Using a template").unwrap().1;
    let stability = read("docs/guarantees.md");
    let experimental = find_line(&stability, "| The templates ");
    for template in all_templates() {
        let name = template.name;
        let readme = read(&format!("modules/{name}/README.md"));
        let in_manual = format!("`{name}`");
        assert_eq!(
            experimental.contains(&in_manual),
            !template.proven,
            "{name}"
        );
        let is_listed = |line: &&str| line.starts_with(&format!("{name} "));
        for text in [
            listing.lines().find(is_listed).unwrap(),
            readme.lines().next().unwrap(),
            find_line(&index, &format!("| [{name}](")),
            // Each row of the manual's table ends with its experimental templates.
            find_line(manual, &in_manual)
                .split_once(&in_manual)
                .unwrap()
                .0,
        ] {
            assert_eq!(
                text.contains("experimental"),
                !template.proven,
                "{name}: {text}"
            );
        }
    }
}
