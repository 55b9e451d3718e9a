//! Tests with a secret planted in every place that can hold one. Each contains `zq`.

use super::*;
use crate::tests::{CLUSTER, MODULE, TempConfigDir};

const PLANTED_CLUSTER: &str = r#"
name = "shop" # zqcomment
unknown = "zqunknown"
[quorum]
endpoints = ["https://root:zqendpoint@10.0.0.7:2379"]
password_file = "etcd.password"
[fence]
command = ["/sbin/fence", "--ip", "shop", "-p", "zqfe", "--password=zqlong", "-Pzqjoined",
    "ipmitool -P zqsh chassis"]
[notify]
command = ["/bin/mailer -k zqprogram"]
webhook = "https://hooks.example/services/zqpath?key=zqquery"
webhook_body = '{"routing_key": "zqbody"}'
mail_server = "smtps://ops:zq%2Fmail@mail.example"
mail_to = ["zqperson@example.com"]
"#;

const PLANTED_MODULE: &str = r#"
variables.DOTTED = "zqdotted"
variables.LINES = """
first
zqsecondline"""
variables.QUOTE = 'zq"quote'
variables.PG_OPTIONS = "-c key=zqoption"
variables.DSN = "postgres://app:zqdsn@db/app"
application = { run = ["/bin/app", "zqargument"] }
[[check]]
url = "http://monitor:zqcheck@127.0.0.1/health?token=zqtoken#zqfragment"
contains = "zqcontains"
[[check]]
url = "http://monitor:zq/sl?zqash@127.0.0.1/"
"#;

#[test]
fn redacted_files_contain_no_secrets() {
    let redacted = [PLANTED_CLUSTER, PLANTED_MODULE, "a = 1\nb = zqbroken"].map(redact_config);
    let redacted = redacted.concat();
    assert!(!redacted.contains("zq"), "{redacted}");
    for public in ["/sbin/fence", "http://127.0.0.1/health", "DOTTED", "line 2"] {
        assert!(redacted.contains(public), "{public}: {redacted}");
    }
}

#[test]
fn files_without_secrets_keep_all_values() {
    for text in [CLUSTER, MODULE] {
        let parse = |text: &str| text.parse::<toml::Table>().unwrap();
        assert_eq!(parse(&redact_config(text)), parse(text));
    }
}

#[test]
fn secrets_are_masked_in_output() {
    let dir = TempConfigDir::new();
    dir.write_file("cluster.toml", PLANTED_CLUSTER);
    dir.write_file("etcd.password", "zqetcd\n");
    dir.write_file("modules/a/module.toml", PLANTED_MODULE);
    dir.write_file("modules/a/.env", "export KEY='zqenv'\n");
    dir.write_file("modules/b/module.toml", "[variables\nA = \"zqbroken\"");
    dir.write_file("modules/c/module.toml", "variables.PG_USER = \"postgres\"");
    dir.write_file("modules/redis/module.toml", "variables.NAME = \"redis\"");
    let secrets = SecretSources::read(dir.path()).extract_secrets();
    let printed = "zqunknown zqendpoint zqfe zqlong zqjoined zqsh zqprogram zqpath zqquery zqbody \
        zq/mail zqdotted zqsecondline zq\"quote zq\\\"quote zqoption zqdsn zqargument zqcheck \
        zqtoken zqfragment zqash zqetcd zqenv zqbroken xzqargumentx zqargu… zqargu... \
        ftp://u:zqother@h/ http://h/?a=zqother PGPASSWORD=zqother";
    for word in printed.split(' ') {
        let masked = secrets.mask(&format!("login with {word}, failed"));
        assert!(!masked.contains("zq"), "{masked}");
    }
    assert_eq!(secrets.mask("…gument here"), "…(removed) here");
    let harmless = "shop: postgres at http://127.0.0.1/health rejected --ip in the first chassis\n";
    assert_eq!(secrets.mask(harmless), harmless);
    assert_eq!(secrets.mask("promote redis"), "promote redis");
}

#[test]
fn paths_stay_readable_unlike_passwords_that_begin_with_a_slash() {
    let settings = r#"fence.command = ["agent", "/etc/bmc.key", "/zq/base64", "/dev/x:zqlogin"]"#;
    let dir = TempConfigDir::new();
    dir.write_file("cluster.toml", settings);

    let secrets = SecretSources::read(dir.path()).extract_secrets();
    assert_eq!(
        secrets.mask("cannot read /etc/bmc.key; tried /zq/base64 and zqlogin"),
        "cannot read /etc/bmc.key; tried (removed) and (removed)"
    );
}

/// Regression test: each of these reached the log.
#[test]
fn secrets_are_masked_as_a_shell_reads_them_and_programs_print_them() {
    let settings = r#"notify.command = ["send", "Authorization: Bearer abcdefg"]"#;
    let environment = r#"A=hunter # production
B=Tr0ub4dor\&3
C="Sup3r\$ecret99"
export D="ab'cd'ef7"
"#;
    let dir = TempConfigDir::new();
    dir.write_file("cluster.toml", settings);
    dir.write_file(".env", environment);

    let secrets = SecretSources::read(dir.path()).extract_secrets();
    for secret in [
        "hunter",
        "Tr0ub4dor&3",
        "Sup3r$ecret99",
        "ab'cd'ef7",
        "abcdefg",
    ] {
        for prefix in ["", "login ", "mysql -p", "\x1b[1;31m"] {
            let masked = secrets.mask(&format!("{prefix}{secret}"));
            assert_eq!(masked, format!("{prefix}(removed)"));
        }
    }
    assert_eq!(secrets.mask("--shunter headhunter"), "--shunter headhunter");
}

#[test]
fn words_of_our_own_messages_stay_readable() {
    let settings = r#"
        fence.monitor = ["agent", "-o", "status"]
        notify.mail_from = "understudy@example.com"
        notify.webhook_body = '{"text": "{text}", "source": "{node}"}'"#;
    let dir = TempConfigDir::new();
    dir.write_file("cluster.toml", settings);

    let secrets = SecretSources::read(dir.path()).extract_secrets();
    let message = "The source lacks the text. Run `understudy status`.";
    assert_eq!(secrets.mask(message), message);
}

#[test]
fn only_plain_variables_of_templates_are_shown_for_editing() {
    let text = r#"[variables]
PG_DATA = "/srv/zqkey"
PG_USER = "postgres"
PG_OPTIONS = "-c zq=1"
PG_DATABASE = "postgres://app:zq@db/app"
DRIFT_FILES = "/etc/one\n/etc/two"
PASSWORD = "zqkey"
EMPTY = ""
"#;
    let secrets = Secrets::new(&["zqkey".to_owned()], &Default::default());
    let shown: toml::Table = redact_config_for_editing(text, &secrets).parse().unwrap();
    let expected = toml::toml! {
        [variables]
        PG_DATA = "/srv/(removed)"
        PG_USER = "postgres"
        PG_OPTIONS = "(removed)"
        PG_DATABASE = "(removed)"
        DRIFT_FILES = "(removed)"
        PASSWORD = "(removed)"
        EMPTY = ""
    };
    assert_eq!(shown, expected);
    assert!(!redact_config(text).contains("postgres"));
}
