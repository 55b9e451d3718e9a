//! Tests that every template produces a valid module, with only the required values and with all
//! values.

use super::{
    Error, RenderedFile, Template, ValueKind, Values, all_templates, find_template, render_template,
};
use std::path::Path;

fn example_values(template: &Template, wanted: impl Fn(&super::Key) -> bool) -> Values {
    template
        .keys
        .iter()
        .filter(|key| wanted(key))
        .map(|key| (key.name.clone(), key.example.clone()))
        .collect()
}

fn parse_module(files: &[RenderedFile]) -> (String, toml::Table) {
    let text = String::from_utf8(files[0].bytes.clone()).unwrap();
    assert_eq!(files[0].path, "module.toml");
    let table = text
        .parse::<toml::Table>()
        .unwrap_or_else(|e| panic!("{e}\n{text}"));
    (text, table)
}

fn list_checks(module: &toml::Table) -> &[toml::Value] {
    module
        .get("check")
        .map_or(&[], |checks| checks.as_array().unwrap())
}

/// Returns the scripts that a module refers to.
fn list_referenced_scripts(module: &toml::Table) -> Vec<String> {
    let application = module["application"].as_table().unwrap();
    let keys: &[&str] = match module["kind"].as_str() {
        _ if application.contains_key("units") => &[],
        Some("mirror") => &["start", "stop", "probe"],
        _ => &["start", "stop"],
    };
    let mut found = Vec::from_iter(
        keys.iter()
            .map(|key| application[*key].as_str().unwrap().to_owned()),
    );
    let checks = list_checks(module);
    found.extend(
        module
            .get("audit")
            .map(|script| script.as_str().unwrap().to_owned()),
    );
    found.extend(
        checks
            .iter()
            .filter_map(|check| check.get("script"))
            .map(|script| script.as_str().unwrap().to_owned()),
    );
    found
}

fn assert_valid_module(template: &Template, files: &[RenderedFile]) {
    let (text, module) = parse_module(files);
    assert!(
        !text.contains("{{") && !text.contains("}}"),
        "{}: a placeholder was not substituted\n{text}",
        template.name
    );
    assert_eq!(module["kind"].as_str(), Some(template.kind.as_str()));
    assert_eq!(module["schema"].as_integer(), Some(1));
    assert_eq!(module["template"].as_str(), Some(template.name));
    for script in list_referenced_scripts(&module) {
        assert!(
            template.has_script(&script),
            "{}: {script} is missing",
            template.name
        );
    }
    let known = [
        "schema",
        "template",
        "owners",
        "local_paths",
        "kind",
        "nodes",
        "preferred_node",
        "failback",
        "boot",
        "audit",
        "ack",
        "recovery_points",
        "replicate",
        "volume",
        "virtual_ip",
        "application",
        "check",
        "variables",
        "load_balancing",
    ];
    for key in module.keys() {
        assert!(
            known.contains(&key.as_str()),
            "{}: {key} is not a module key",
            template.name
        );
    }
    for check in list_checks(&module) {
        for key in ["name", "kind", "interval", "timeout", "on_failure"] {
            assert!(
                check.get(key).is_some(),
                "{}: a check without {key}",
                template.name
            );
        }
    }
    assert!(
        module["variables"]
            .as_table()
            .unwrap()
            .values()
            .all(toml::Value::is_str),
        "{}",
        template.name
    );
}

#[test]
fn every_template_renders_with_required_and_all_values() {
    for template in all_templates() {
        assert_valid_module(
            template,
            &render_template(template, &example_values(template, |key| key.required)).unwrap(),
        );
        assert_valid_module(
            template,
            &render_template(template, &example_values(template, |_| true)).unwrap(),
        );
        // Set each optional value on its own, to detect a line that ends up in the wrong TOML table
        // because its own table header is commented out.
        for optional in template.keys.iter().filter(|key| !key.required) {
            assert_valid_module(
                template,
                &render_template(
                    template,
                    &example_values(template, |key| key.required || key.name == optional.name),
                )
                .unwrap(),
            );
        }
    }
}

#[test]
fn every_value_appears_in_the_rendered_module() {
    for template in all_templates() {
        let (text, _) =
            parse_module(&render_template(template, &example_values(template, |_| true)).unwrap());
        for key in &template.keys {
            assert!(
                text.contains(&key.kind.to_toml(&key.example)),
                "{}: {} = {}\n{text}",
                template.name,
                key.name,
                key.example
            );
            assert!(
                template.module.contains(&format!("{{{{{}", key.name)),
                "{}: {} has no placeholder",
                template.name,
                key.name
            );
        }
    }
}

#[test]
fn template_manifests_match_their_files() {
    for (template, source) in all_templates().iter().zip(super::SOURCES) {
        let description: super::Description = toml::from_str(source.description).unwrap();
        assert_eq!(description.schema, super::SCHEMA);
        let named: Vec<_> = description
            .files
            .iter()
            .chain(&description.shared)
            .map(String::as_str)
            .collect();
        let embedded: Vec<_> = source
            .files
            .iter()
            .map(|(name, _)| *name)
            .filter(|name| *name != "README.md")
            .collect();
        assert_eq!(
            named, embedded,
            "{}: template.toml and SOURCES list different files",
            template.name
        );
        assert_eq!(
            template.proven,
            !template.proven_on.is_empty(),
            "{}: proven and proven_on disagree",
            template.name
        );
        for key in &template.keys {
            assert!(
                key.kind.accepts_value(&key.example),
                "{}: the example of {}",
                template.name,
                key.name
            );
            let default = key.default.as_deref();
            assert!(
                default.is_none_or(|d| d.is_empty() || key.kind.accepts_value(d)),
                "{}: the default of {}",
                template.name,
                key.name
            );
            assert!(
                !(key.required && default.is_some()),
                "{}: {} is required and has a default",
                template.name,
                key.name
            );
        }
        for placeholder in extract_placeholders(source.module) {
            let (name, default) = placeholder
                .split_once('|')
                .map_or((placeholder, None), |(name, default)| (name, Some(default)));
            let key = template
                .keys
                .iter()
                .find(|key| key.name == name.trim_start_matches(['?', '!']));
            let key = key.unwrap_or_else(|| {
                panic!("{}: template.toml does not describe {name}", template.name)
            });
            if !name.starts_with('?') {
                assert_eq!(
                    default,
                    key.default.as_deref(),
                    "{}: conflicting defaults for {name}",
                    template.name
                );
            }
        }
    }
}

#[test]
fn template_defines_all_variables_of_templates_it_includes() {
    let variables = |template| {
        let files = render_template(template, &example_values(template, |_| true)).unwrap();
        parse_module(&files).1["variables"]
            .as_table()
            .unwrap()
            .clone()
    };
    for template in all_templates() {
        for (name, _) in template.parts.iter().flat_map(variables) {
            assert!(
                variables(template).contains_key(&name),
                "{}: {name} is missing",
                template.name
            );
        }
    }
}

fn extract_placeholders(text: &str) -> Vec<&str> {
    text.split("{{")
        .skip(1)
        .map(|rest| rest.split_once("}}").expect("unterminated placeholder").0)
        .collect()
}

#[test]
fn every_template_directory_is_compiled_in() {
    let modules = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../modules");
    for entry in std::fs::read_dir(modules)
        .unwrap()
        .flatten()
        .filter(|entry| entry.path().is_dir())
    {
        let name = entry.file_name().into_string().unwrap();
        assert!(
            name == "shared" || find_template(&name).is_ok(),
            "modules/{name} is missing from SOURCES"
        );
        if name == "shared" {
            continue;
        }
        let source = super::SOURCES
            .iter()
            .find(|source| source.name == name)
            .unwrap();
        for file in std::fs::read_dir(entry.path()).unwrap().flatten() {
            let file = file.file_name().into_string().unwrap();
            let known = source.files.iter().any(|(known, _)| *known == file);
            assert!(
                known || file == "module.toml" || file == "template.toml",
                "modules/{name}/{file} is missing from SOURCES"
            );
        }
    }
}

#[test]
fn programs_are_shell_scripts_and_libraries_are_not_programs() {
    for template in all_templates() {
        for (name, text) in template.list_scripts() {
            let is_program = text.starts_with("#!/bin/sh\n");
            assert_eq!(
                template.has_script(&name),
                is_program,
                "{}/{name}",
                template.name
            );
            assert!(!name.contains('/'), "{}/{name}", template.name);
        }
    }
}

#[test]
fn services_are_recognised_with_a_version_or_an_instance() {
    let find = |unit| {
        all_templates()
            .iter()
            .find(|template| template.has_service(unit))
    };
    for (unit, expected) in [
        ("smbd@other.service", None),
        ("postgresql@15-main.service", Some("postgresql")),
        ("postgresql-16.service", Some("postgresql")),
        ("firebird3.0.service", Some("firebird")),
        ("mysqld.service", Some("mysql")),
        ("postgresql-backup.service", None),
        ("mariadb.socket", None),
    ] {
        assert_eq!(find(unit).map(|template| template.name), expected, "{unit}");
    }
}

#[test]
fn errors_describe_the_expected_input() {
    let error_for = |name: &str, set: &[(&str, &str)]| {
        let set = set
            .iter()
            .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
            .collect();
        find_template(name)
            .and_then(|template| render_template(template, &set))
            .unwrap_err()
            .to_string()
    };
    assert!(error_for("postgres", &[]).contains(
        "unknown template 'postgres': the available templates are mirror, farm, service, \
         postgresql, "
    ));
    assert!(
        error_for("postgresql", &[("adress", "10.0.0.1/24")])
            .contains("has no key 'adress': the valid keys are nodes, ")
    );
    let missing = error_for("kvm", &[("directory", "/srv/vm")]);
    assert_eq!(
        missing,
        "template 'kvm' needs 'guest', the name of the guest (--set guest=winsrv)"
    );
    let bad = error_for("postgresql", &[("address", "10.0.0.1")]);
    assert!(
        bad.contains("is not an address with a prefix length"),
        "{bad}"
    );
    assert!(bad.contains("for example address=10.0.0.100/24"), "{bad}");
    let error = render_template(
        find_template("mirror").unwrap(),
        &Values::from([("directory".to_owned(), "srv".to_owned())]),
    )
    .unwrap_err();
    assert!(matches!(error, Error::BadValue { .. }));
}

#[test]
fn value_kinds_accept_only_valid_values() {
    let cases: &[(ValueKind, &[&str], &[&str])] = &[
        (
            ValueKind::Name,
            &["node1", "postgresql@15-main.service"],
            &["", "a b", "-x", "a\"b", "a\nb"],
        ),
        (
            ValueKind::Names,
            &["a", "a,b", "a, b"],
            &["", "a,,b", "a;b"],
        ),
        (
            ValueKind::Patterns,
            &["/a/**", "/a,/b"],
            &["a", "/a,b", "/"],
        ),
        (
            ValueKind::Address,
            &["10.0.0.1/24", "fd00::1/64"],
            &[
                "10.0.0.1",
                "10.0.0.1/33",
                "10.0.0.1/0",
                "x/24",
                "0.0.0.0/8",
                "224.0.0.1/24",
            ],
        ),
        (
            ValueKind::Directory,
            &["/a", "/a b/c"],
            &["", "/", "a", "/a/", "/a/../b", "/a//b", "/a\n"],
        ),
        (ValueKind::Port, &["1", "65535"], &["0", "65536", "x", ""]),
        (ValueKind::Number, &["30"], &["0", "-1", "x"]),
        (
            ValueKind::Duration,
            &["90s", "1m 30s"],
            &["90", "0s", "soon", ""],
        ),
        (ValueKind::Url, &["http://a/"], &["http://", "ftp://a", "a"]),
        (ValueKind::YesNo, &["yes", "no"], &["true", ""]),
        (ValueKind::Affinity, &["client-ip"], &["source"]),
        (ValueKind::Text, &["", "a \"b\" \\c"], &["a\nb"]),
    ];
    for (kind, good, bad) in cases {
        good.iter()
            .for_each(|value| assert!(kind.accepts_value(value), "{kind:?} {value:?}"));
        bad.iter()
            .for_each(|value| assert!(!kind.accepts_value(value), "{kind:?} {value:?}"));
    }
}

#[test]
fn quotes_and_backslashes_are_escaped() {
    let set = Values::from([("check_query".to_owned(), r#"SELECT "a" || '\x'"#.to_owned())]);
    let (_, module) =
        parse_module(&render_template(find_template("postgresql").unwrap(), &set).unwrap());
    assert_eq!(
        module["variables"]["CHECK_QUERY"].as_str(),
        Some(r#"SELECT "a" || '\x'"#)
    );
}

#[test]
fn unset_options_are_rendered_as_comments() {
    let (text, module) = parse_module(
        &render_template(find_template("postgresql").unwrap(), &Values::new()).unwrap(),
    );
    assert!(module.get("virtual_ip").is_none());
    assert!(
        text.contains("# [[virtual_ip]]\n# name = \"service\"\n# address = \"10.0.0.100/24\"\n"),
        "{text}"
    );
}

/// The daemon must load the output of `module create` without errors, both with the required values
/// and with a compatible set of optional ones.
#[test]
fn rendered_modules_load_without_errors() {
    let tmp = tempfile::tempdir().unwrap();
    let node = |number: u32| {
        format!("[[node]]\nname = \"node{number}\"\naddresses = [\"10.0.0.{number}\"]\n")
    };
    let cluster = format!(
        "schema = 1\nname = \"demo\"\nkey_file = \"cluster.key\"\n{}{}",
        node(1),
        node(2)
    );
    std::fs::write(tmp.path().join("cluster.toml"), cluster).unwrap();
    let cluster = crate::load_cluster(tmp.path()).unwrap();
    for template in all_templates() {
        for wanted in [
            ["-"; 4],
            [
                "address",
                "preferred_node",
                "wal_directory",
                "tablespace_directory",
            ],
            ["unit"; 4],
        ] {
            let set = example_values(template, |key| {
                key.required || wanted.contains(&key.name.as_str())
            });
            let dir = tmp.path().join("modules").join(template.name);
            std::fs::create_dir_all(&dir).unwrap();
            for file in render_template(template, &set).unwrap() {
                let path = dir.join(&file.path);
                std::fs::write(&path, &file.bytes).unwrap();
                let mode = if file.executable { 0o755 } else { 0o644 };
                std::fs::set_permissions(&path, std::os::unix::fs::PermissionsExt::from_mode(mode))
                    .unwrap();
            }
            let loaded = crate::load_module(tmp.path(), template.name, &cluster);
            let problems = loaded.err().unwrap_or_default();
            assert!(
                problems.is_empty(),
                "{}: {}",
                template.name,
                problems
                    .iter()
                    .map(ToString::to_string)
                    .collect::<Vec<_>>()
                    .join("\n")
            );
        }
    }
}

#[test]
fn values_are_recognised_in_the_module_that_was_rendered_from_them() {
    for template in all_templates()
        .iter()
        .filter(|template| !template.services.is_empty())
    {
        let values = example_values(template, |_| true);
        let text = super::substitute_placeholders(template.module, &template.keys, &values);
        assert!(template.matches_values(&text, &values), "{}", template.name);
        for key in values.keys() {
            let mut changed = values.clone();
            changed.insert(key.clone(), "other".into());
            assert!(!template.matches_values(&text, &changed), "{key}");
        }
    }
}
