//! Tests that the importers translate or report all of their input, and never add privileges.

use super::{Import, ImportContext, Source, keepalived, safekit};
use std::process::Command;

const KEEPALIVED: &str = include_str!("examples/keepalived.conf");

fn build_context() -> ImportContext {
    ImportContext {
        nodes: vec!["alpha".into(), "beta".into()],
        local_node: Some("alpha".into()),
        prefix_of: |_| None,
        file_exists: |_| true,
        user_exists: |name| name != "keepalived_script",
        is_writable_by_others: |path| path.starts_with("/home"),
        directories: vec!["/srv/x".into()],
    }
}

fn import_keepalived(text: &str, instance: &str, context: &ImportContext) -> Option<Import> {
    let source = Source {
        text: text.into(),
        ..Source::default()
    };
    keepalived::import_module("f", source, Some(instance), context).ok()
}

/// Imports the instance `db` with the directives `body`, after the top-level statements `top`.
fn import_instance(top: &str, body: &str) -> Import {
    let text = format!("{top}\nvrrp_instance db {{\n{body}\n}}\n");
    import_keepalived(&text, "db", &build_context()).unwrap()
}

fn read_file(import: &Import, path: &str) -> String {
    let file = import.files.iter().find(|file| file.path == path).unwrap();
    String::from_utf8(file.bytes.clone()).unwrap()
}

fn run_script(import: &Import, path: &str) -> String {
    let mut shell = Command::new("sh");
    let output = shell.args(["-c", &read_file(import, path)]).output();
    String::from_utf8(output.unwrap().stdout).unwrap()
}

/// Replaces each word in turn with an unknown one, and adds an unknown word after it. Either must
/// change the result, unless a note covers the directive or a block around it.
#[test]
fn every_word_of_keepalived_conf_is_translated_or_reported() {
    let text = KEEPALIVED
        .replace("dev eth1", "dev eth1 label eth1:1 scope global")
        .replace("fall 3", "fall 3\nrise 2\ntimeout 1\nuser nobody nogroup")
        .replace("advert_int 1", "notify /bin/role nobody\npreempt_delay 5")
        .replace("router_id lb1", "router_id lb1\nscript_user daemon");
    let import = |text: &str| import_keepalived(text, "edge", &build_context());
    let original = import(&text).unwrap();
    // The lines on which the open blocks start.
    let (mut blocks, mut offset) = (Vec::new(), 0);
    for (line, number) in text.split_inclusive('\n').zip(1..) {
        let is_covered = original.notes.iter().any(|note| {
            // The note about a weight refers to the directive that tracks the script.
            let is_weight = line.contains("weight") && note.text.contains("weight is ignored");
            is_weight || note.line == number || blocks.contains(&note.line)
        });
        let code = line.split(['#', '!']).next().unwrap();
        for word in code.split_whitespace().filter(|word| !"{}".contains(*word)) {
            let start = offset + code.find(word).unwrap();
            for replacement in ["zzz".to_owned(), format!("{word} zzz")] {
                let mut changed = text.clone();
                changed.replace_range(start..start + word.len(), &replacement);
                let is_same = import(&changed).is_some_and(|new| new.files == original.files);
                assert!(is_covered || !is_same, "{replacement} in {line}");
            }
        }
        blocks.extend(code.matches('{').map(|_| number));
        blocks.truncate(blocks.len() - code.matches('}').count());
        offset += line.len();
    }
}

/// Adds an unknown attribute, element and text to each element, and changes each attribute.
#[test]
fn every_part_of_safekit_files_is_translated_or_reported() {
    let import = |text: &str| {
        if let Ok((names, notes)) = safekit::import_cluster("f", text) {
            return Some((names.concat().into_bytes(), notes));
        }
        let import = safekit::import_module("f", text, None, Vec::new(), &build_context()).ok()?;
        Some((import.files[0].bytes.clone(), import.notes))
    };
    for text in [
        include_str!("examples/crm/conf/userconfig.xml"),
        include_str!("examples/shop/conf/userconfig.xml"),
        include_str!("examples/crm/cluster.xml"),
    ] {
        let text = text.replace("<!DOCTYPE safe>", "");
        let original = import(&text).unwrap();
        let document = roxmltree::Document::parse(&text).unwrap();
        for node in document.descendants().filter(roxmltree::Node::is_element) {
            let (name, range) = (node.tag_name().name(), node.range());
            let line = document.text_pos_at(range.start).row;
            let is_noticed = |start: usize, end: usize, new: &str| {
                let changed = [&text[..start], new, &text[end..]].concat();
                import(&changed).as_ref() != Some(&original)
            };
            let has_note = |part: &str| {
                original
                    .1
                    .iter()
                    .any(|note| note.line == line && note.to_string().contains(part))
            };
            if ["failover", "splitbrain", "telemetry"].contains(&name) {
                assert!(has_note(name), "{name}");
                continue;
            }
            let after_name = range.start + 1 + name.len();
            assert!(is_noticed(after_name, after_name, " zzz=\"1\""), "{name}");
            for content in ["<zzz/>", "zzz"] {
                let is_reported = if text[range.clone()].ends_with("/>") {
                    is_noticed(range.end - 2, range.end, &format!(">{content}</{name}>"))
                } else {
                    let end_tag = range.end - name.len() - 3;
                    is_noticed(end_tag, end_tag, content)
                };
                assert!(is_reported, "{content} in {name}");
            }
            for attribute in node.attributes() {
                let value = attribute.range_value();
                let mut values = ["7", "off", "on_addr", "wait"].iter();
                let has_effect = values.any(|new| is_noticed(value.start, value.end, new));
                assert!(has_effect || has_note(name), "{name} {}", attribute.name());
            }
        }
    }
}

/// Regression test: all commands ran as root.
#[test]
fn keepalived_commands_keep_their_user() {
    testbed::require_root();
    let command = "\"echo $(id -un) $(id -Gn) 'a  b'\"";
    let track = "track_script {\nc\n}";
    for (global, user, expected) in [
        ("", "", "root root"),
        ("", "user daemon", "daemon daemon"),
        ("", "user daemon bin", "daemon bin"),
        ("", "@one user daemon\n@two user root", "daemon daemon"),
        ("script_user bin", "", "bin bin"),
        ("script_user bin", "user root", "root root"),
    ] {
        // `global_defs` applies wherever it is in the file.
        let top =
            format!("vrrp_script c {{\nscript {command}\n{user}\n}}\nglobal_defs {{\n{global}\n}}");
        let output = run_script(&import_instance(&top, track), "check-c");
        assert!(
            output.starts_with(expected) && output.ends_with(" a  b\n"),
            "{top}: {output}"
        );
    }
    let body = format!("notify_master {command} daemon\nnotify_backup {command} no-such-user");
    let import = import_instance("", &body);
    assert_eq!(run_script(&import, "start"), "daemon daemon a  b\n");
    assert_eq!(run_script(&import, "stop"), "");
}

#[test]
fn keepalived_security_defaults_are_kept() {
    let text = "vrrp_instance db {\nnotify_master /home/x/up\n}";
    let mut context = build_context();
    context.user_exists = |_| true;
    let start = read_file(&import_keepalived(text, "db", &context).unwrap(), "start");
    assert!(start.contains("--reuid 'keepalived_script'"), "{start}");
    let top = "global_defs {\nenable_script_security\n}";
    let import = import_instance(top, "notify_master \"/home/x/up; echo ran\"");
    assert!(run_script(&import, "start").ends_with("another user can change it\n"));
}

/// Regression test: the importer advised moving the script to `[notify]`, which reports health.
#[test]
fn generic_notify_script_starts_and_stops_the_application() {
    let import = import_instance(
        "",
        "priority 90\nnotify echo\nnotify_master \"echo up; false\"",
    );
    assert_eq!(run_script(&import, "start"), "up\nINSTANCE db MASTER 90\n");
    assert_eq!(run_script(&import, "stop"), "INSTANCE db BACKUP 90\n");
    assert!(!read_file(&import, "README.md").contains("[notify]"));
}

#[test]
fn priority_selects_the_preferred_node() {
    for (body, preferred, is_doubtful) in [
        ("state MASTER\npriority 150", Some("alpha"), false),
        ("state BACKUP\npriority 150", Some("alpha"), true),
        ("state MASTER\npriority 50", Some("beta"), true),
        ("state MASTER\npriority 100", Some("alpha"), false),
        ("state BACKUP", Some("beta"), false),
        ("priority 150\nnopreempt", None, false),
    ] {
        let import = import_instance("", body);
        let module: toml::Table = read_file(&import, "module.toml").parse().unwrap();
        let found = module.get("preferred_node").and_then(toml::Value::as_str);
        let has_todo = import.notes.iter().any(|note| note.todo);
        assert_eq!((found, has_todo), (preferred, is_doubtful), "{body}");
    }
}

#[test]
fn address_labels_are_translated_or_reported() {
    let body = "interface eth0\nvirtual_ipaddress {\n10.0.0.5 label eth0:1\n10.0.0.6 label web\n}";
    let import = import_instance("", body);
    assert!(read_file(&import, "module.toml").contains("label = \"eth0:1\""));
    assert!(read_file(&import, "README.md").contains("to do: f:6: label: web was not imported"));
}

#[test]
fn safekit_mirror_has_no_data_only_if_it_names_no_directory() {
    let context = ImportContext {
        directories: Vec::new(),
        ..build_context()
    };
    for (body, is_dataless) in [("", true), ("<rfs><replicated dir='c:/db'/></rfs>", false)] {
        let text = format!("<safe><service mode='mirror'>{body}</service></safe>");
        let import = safekit::import_module("f", &text, None, Vec::new(), &context).unwrap();
        let module = read_file(&import, "module.toml");
        assert_eq!(module.contains("replicate = []"), is_dataless, "{module}");
    }
}

#[test]
fn imported_directory_has_the_recovery_points_of_a_new_module() {
    let text = "<safe><service mode='mirror'><rfs><replicated dir='/db'/></rfs></service></safe>";
    let import = safekit::import_module("f", text, None, Vec::new(), &build_context()).unwrap();
    let module = read_file(&import, "module.toml");
    assert!(module.contains("recovery_points = \"events\""), "{module}");
}
