//! Values as people type them are understood, or refused with their cause.

use super::*;
use crate::check::{Severity, check_module};

fn load_module_with(from: &str, to: &str) -> Module {
    assert!(MODULE.contains(from), "{from}");
    let dir = TempConfigDir::new();
    dir.write_module("db", &MODULE.replacen(from, to, 1));
    load_module(dir.path(), "db", &dir.load_cluster_config()).unwrap()
}

fn load_module_excluding(pattern: &str) -> Module {
    let table = format!("[[replicate]]\ndirectory = '/srv/app'\nexclude = ['{pattern}']\n");
    load_module_with("[[virtual_ip]]", &(table + "[[virtual_ip]]"))
}

fn load_module_at(address: &str) -> Module {
    let table = format!("[[virtual_ip]]\naddress = '{address}'\n");
    load_module_with("[[virtual_ip]]", &(table + "[[virtual_ip]]"))
}

#[test]
fn misleading_value_still_loads_but_fails_the_check() {
    for (module, key, advice) in [
        (
            load_module_with("interval = \"5s\"", "interval = \"1M\""),
            "check.interval",
            "for minutes",
        ),
        (
            load_module_excluding("/cache/"),
            "replicate.exclude",
            "\"/cache\"",
        ),
        (
            load_module_excluding("/srv/app/cache/**"),
            "replicate.exclude",
            "\"/cache/**\"",
        ),
        (
            load_module_at("10.9.0.0/24"),
            "virtual_ip.address",
            "address of a host",
        ),
        (
            load_module_at("10.9.0.127/25"),
            "virtual_ip.address",
            "address of a host",
        ),
    ] {
        let findings = check_module(&module);
        let finding = findings.iter().find(|it| it.text.starts_with(key)).unwrap();
        assert_eq!(finding.severity, Severity::Error);
        assert!(finding.hint.contains(advice), "{finding}");
    }
}

#[test]
fn similar_values_are_no_mistakes() {
    for module in [
        load_module_with("interval = \"5s\"", "interval = \"1month\""),
        load_module_excluding("/srv/application/**"),
        load_module_excluding("/[s]rv/app/cache"),
        load_module_at("10.9.1.0/23"),
        load_module_at("10.9.0.0/31"),
        load_module_at("10.9.0.255/32"),
        load_module_at("fd00::ffff/112"),
    ] {
        assert_eq!(module.mistakes, []);
    }
}

#[test]
fn no_advice_excludes_everything_and_odd_patterns_are_named() {
    for pattern in ["/*", "/**", "/**/*", "/*/", "/srv/app", "/srv/app/**"] {
        let mistake = &load_module_excluding(pattern).mistakes[0];
        assert!(mistake.hint.contains("only the parts"), "{pattern}");
    }
    for pattern in ["/./cache", "//cache", "/cache/.", "/cache "] {
        let mistake = &load_module_excluding(pattern).mistakes[0];
        assert_eq!(mistake.hint, "write \"/cache\"", "{pattern}");
    }
    for pattern in ["/../cache", "/a, /b"] {
        assert_eq!(load_module_excluding(pattern).mistakes.len(), 1);
    }
    for pattern in ["/*/tmp", "/*/**", "/**/*.log", "/*.{log,tmp}"] {
        assert_eq!(load_module_excluding(pattern).mistakes, []);
    }
}

#[test]
fn virtual_ip_without_a_prefix_is_a_host_address() {
    let module = load_module_at("10.9.0.5");
    assert_eq!(module.virtual_ips[0].prefix, 32);
}

#[test]
fn channel_that_cannot_work_is_named_without_its_secret() {
    let list_mistakes = |settings: &str| {
        let dir = TempConfigDir::new();
        let (base, _) = CLUSTER.split_once("[notify]").unwrap_or((CLUSTER, ""));
        dir.write_file("cluster.toml", &format!("{base}[notify]\n{settings}\n"));
        dir.load_cluster_config().mistakes
    };
    let with_body = |body| format!("webhook = 'https://chat/'\nwebhook_body = '{body}'");
    let with_mail = |server, to| {
        format!("mail_server = '{server}'\nmail_from = 'u@example.org'\nmail_to = {to}")
    };

    for (settings, expected) in [
        ("webhook = 'http://chat:80800/secret'".to_owned(), "port"),
        (with_body(r#"{"secret": {text}}"#), "not valid JSON"),
        (with_body("secret {Text}"), "{Text}"),
        (with_body(""), "empty"),
        (with_mail("smtps://mail", "[]"), "no recipient"),
        (with_mail("smtps://mail", "'secret@db_1'"), "mail_to"),
        (
            "mail_server = 'smtps://mail'\nmail_from = 'u@db_1'\nmail_to = 'a@example.org'".into(),
            "mail_from",
        ),
        (
            with_mail("smtps://u:1#secret@mail", "'a@example.org'"),
            "`#`",
        ),
    ] {
        let text = &list_mistakes(&settings)[0].text;
        assert!(
            text.contains(expected) && !text.contains("secret"),
            "{text}"
        );
    }
    for body in ["{title}: {text}", r#"{"text": "{text}", "more": {}}"#] {
        assert_eq!(list_mistakes(&with_body(body)), []);
    }
}

#[test]
fn existing_pattern_does_not_begin_to_exclude() {
    let module = load_module_excluding("/cache/");
    assert_eq!(module.replicate.last().unwrap().exclude, ["/cache/"]);
}

#[test]
fn variables_need_no_quotes_around_numbers() {
    let table = "[variables]\nPORT = 8080\nMODE = 0o750\nRATIO = 1.50\nDEBUG = true\n";
    let module = load_module_with("[[virtual_ip]]", &format!("{table}[[virtual_ip]]"));
    let values = Vec::from_iter(module.variables.values());
    assert_eq!(values, ["true", "0o750", "8080", "1.50"]);
}

#[test]
fn recipients_may_be_one_string_or_separated_by_commas() {
    for (value, expected) in [
        ("'a@example.org'", &["a@example.org"][..]),
        (
            "'a@example.org, b@example.org'",
            &["a@example.org", "b@example.org"],
        ),
        (
            "['\"Ops, night\" <a@example.org>', 'b@example.org,c@example.org']",
            &[
                "\"Ops, night\" <a@example.org>",
                "b@example.org",
                "c@example.org",
            ],
        ),
    ] {
        let dir = TempConfigDir::new();
        let (base, _) = CLUSTER.split_once("[notify]").unwrap_or((CLUSTER, ""));
        let mail = "mail_server = 'smtps://mail'\nmail_from = 'u@example.org'";
        let text = format!("{base}[notify]\n{mail}\nmail_to = {value}\n");
        dir.write_file("cluster.toml", &text);
        assert_eq!(dir.load_cluster_config().notify.mail.unwrap().to, expected);
    }
}

#[test]
fn only_the_first_syntax_errors_are_listed() {
    let dir = TempConfigDir::new();
    dir.write_file("cluster.toml", &"this is not TOML\n".repeat(500));
    let lines = dir.format_problem_lines(load_cluster(dir.path()));

    assert!(lines.len() <= limits::MAX_SYNTAX_ERRORS + 1, "{lines:?}");
    assert!(lines.last().unwrap().contains("further syntax errors"));
}
