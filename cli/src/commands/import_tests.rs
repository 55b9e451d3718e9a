//! Example files become modules that `config check` takes, and whatever else is given gets a sentence.

use super::*;
use crate::args::{Cli, Command};
use clap::Parser;
use cluster::config::{Boot, CheckKind, FailurePolicy, Module};
use fsrepl::node::options::Ack;
use std::fs;
use std::time::Duration;
use tempfile::TempDir;

/// A cluster of two nodes that are not this machine.
fn configuration() -> TempDir {
    let dir = tempfile::tempdir().expect("a directory");
    let node =
        |(name, at)| format!("[[node]]\nname = \"{name}\"\naddresses = [\"203.0.113.{at}\"]\n");
    let nodes: String = [("alpha", 1), ("beta", 2)].map(node).concat();
    fs::write(
        dir.path().join(load::CLUSTER_FILE),
        format!("schema = 1\nname = \"c\"\nkey_file = \"k\"\n{nodes}"),
    )
    .expect("written");
    dir
}

fn example(name: &str) -> String {
    format!("{}/src/import/examples/{name}", env!("CARGO_MANIFEST_DIR"))
}

fn import(dir: &Path, words: &[&str]) -> Outcome {
    let config = dir.display().to_string();
    let cli = Cli::try_parse_from([&["understudy", "--config", &config, "import"], words].concat())
        .expect("good usage");
    let Command::Import(args) = &cli.command else {
        panic!("an import")
    };
    run(args, &cli.global)
}

/// What it is refused with.
fn refused(words: &[&str]) -> String {
    import(configuration().path(), words)
        .expect_err("refused")
        .to_string()
}

/// As the daemon reads it, and what was said of it.
fn made(dir: &Path, name: &str) -> (Module, String) {
    let cluster = config::load_cluster(dir).expect("a cluster");
    let notes =
        fs::read_to_string(dir.join("modules").join(name).join("README.md")).expect("notes");
    (
        config::load_module(dir, name, &cluster).expect("no mistakes"),
        notes,
    )
}

fn must_say(notes: &str, words: &[&str]) {
    for word in words {
        assert!(notes.contains(word), "{word}\n{notes}");
    }
}

#[test]
fn a_mirror_of_safekit_comes_over() {
    let dir = configuration();
    import(
        dir.path(),
        &[
            "safekit",
            &example("crm"),
            "--cluster",
            &example("crm/cluster.xml"),
        ],
    )
    .expect("imported");
    let (module, notes) = made(dir.path(), "crm");
    assert_eq!(
        (module.kind, module.boot, module.ack, module.failback),
        (ModuleKind::Mirror, Boot::Last, Ack::Disk, true)
    );
    assert_eq!(
        (module.preferred, module.resync_max_rate),
        (Some(module.nodes[0]), Some(20_000_000))
    );
    let [files, spool] = module.replicate.as_slice() else {
        panic!("two directories")
    };
    assert_eq!(
        (files.directory.as_path(), files.require.as_slice()),
        (Path::new("/srv/crm/files"), &["version".into()][..])
    );
    assert_eq!(files.exclude, ["/run/crm.pid", "/**/*.tmp"]);
    assert_eq!(
        (spool.directory.as_path(), spool.name.as_str()),
        (Path::new("/var/spool/files"), "var-spool-files")
    );
    assert_eq!(
        (
            module.virtual_ips[0].address.to_string(),
            module.virtual_ips[0].prefix
        ),
        ("10.20.0.50".into(), 16)
    );
    let application = module.application.expect("it has one");
    assert_eq!(
        (application.max_restarts, application.restart_window),
        (5, Duration::from_secs(12 * 3600))
    );
    assert_eq!(
        (application.start_timeout, application.stop_timeout),
        (Duration::from_secs(300), Duration::from_secs(90))
    );
    assert_eq!(module.variables["CRM_HOME"], "/srv/crm");
    let checks: Vec<(&str, FailurePolicy)> = module
        .checks
        .iter()
        .map(|check| (check.name.as_str(), check.on_failure))
        .collect();
    let restart = FailurePolicy::Restart;
    assert_eq!(
        checks,
        [
            ("crmd", restart),
            ("postgresql", FailurePolicy::Failover),
            ("web", restart),
            ("router", FailurePolicy::Wait)
        ]
    );
    assert_eq!(
        module.checks[0].kind,
        CheckKind::Process {
            process: "crmd".into(),
            count: 2
        }
    );
    assert_eq!(
        (
            module.checks[1].timing.interval,
            module.checks[1].timing.grace
        ),
        (Duration::from_secs(20), Duration::from_secs(40))
    );
    must_say(
        &notes,
        &[
            "to do: userconfig.xml:9: <heartbeat>: replication went over the network private alone",
            "to do: userconfig.xml:25: <notreplicated>: the expression `!.*\\.mdf$`",
            "to do: userconfig.xml:35: <proc>: java: processes are not chosen by `.*crm.*`",
            "to do: userconfig.xml:42: <custom>: bin/queue-depth",
            "<splitbrain>",
            "<failover>",
            "to do: userconfig.xml:46: <telemetry>: nothing was made of it",
            "- bin/start_prim:6: safekit printe",
            "- bin/stop_prim:6: safekit errd",
            "to do: bin/queue-depth:3: safekit set",
            "bin: prestart: nobody calls it",
            "--node alpha=10.20.0.1,fd00::1 --node beta=10.20.0.2,fd00::2",
        ],
    );
    let failure = import(dir.path(), &["safekit", &example("crm")]).expect_err("it is there");
    assert!(
        failure.to_string().contains("it is there already"),
        "{failure}"
    );
}

/// The scripts find what they had: variables, arguments, messages, and a way to say that the start has failed.
#[test]
fn scripts_of_safekit_run_as_they_are() {
    let dir = configuration();
    import(dir.path(), &["safekit", &example("crm")]).expect("imported");
    let call = |script: &str, force: &str| {
        let mut command = std::process::Command::new(dir.path().join("modules/crm").join(script));
        let state = [
            ("UNDERSTUDY_STATE", "WAIT"),
            ("UNDERSTUDY_NEXT", "ALONE"),
            ("UNDERSTUDY_ACTION", "start"),
            ("UNDERSTUDY_MODULE", "crm"),
        ];
        let ended = command
            .envs(state)
            .env("UNDERSTUDY_FORCE", force)
            .env("CRM_HOME", dir.path())
            .output()
            .expect("it runs");
        (
            ended.status.success(),
            String::from_utf8_lossy(&ended.stdout).into_owned(),
        )
    };
    let (well, said) = call("start", "0");
    assert!(
        !well && said.contains("for crm, going from WAIT to ALONE\nthe licence is missing\n"),
        "{said}"
    );
    assert!(
        said.contains("it has failed, and is ended") && !said.contains("never said"),
        "{said}"
    );
    fs::write(dir.path().join("licence"), "").expect("written");
    let (well, said) = call("start", "0");
    assert!(
        well && said.contains("never said without a licence"),
        "{said}"
    );
    assert_eq!(call("stop", "1"), (true, "killing\n".into()));
    assert_eq!(call("stop", "0"), (true, "stopping\n".into()));
}

#[test]
fn a_farm_of_safekit_comes_over() {
    let dir = configuration();
    import(
        dir.path(),
        &[
            "safekit",
            &example("shop/conf/userconfig.xml"),
            "--name",
            "web",
        ],
    )
    .expect("imported");
    let (module, notes) = made(dir.path(), "web");
    let farm = module.farm.expect("a farm");
    let ports: Vec<u16> = farm.balance.iter().map(|rule| rule.port).collect();
    assert_eq!(
        (module.kind, ports, farm.weights),
        (ModuleKind::Farm, vec![80, 443], vec![2, 1])
    );
    assert!(!module.virtual_ips[0].reset_connections);
    assert_eq!(
        module.checks[0].on_failure,
        FailurePolicy::Restart,
        "a farm has no failover"
    );
    must_say(
        &notes,
        &["this machine is not in the network of 10.20.0.60: /24 is a guess"],
    );
}

#[test]
fn an_instance_of_keepalived_comes_over() {
    let dir = configuration();
    let file = example("keepalived.conf");
    let several = refused(&["keepalived", &file]);
    assert!(
        several.contains("several instances: edge, spare; each becomes a module of its own: say which with --instance edge"),
        "{several}"
    );
    import(
        dir.path(),
        &[
            "keepalived",
            &file,
            "--instance",
            "outside",
            "--directory",
            "/srv/edge",
        ],
    )
    .expect("imported");
    let (module, notes) = made(dir.path(), "edge");
    assert_eq!(
        (module.kind, module.preferred, module.failback),
        (ModuleKind::Mirror, Some(module.nodes[0]), true)
    );
    let addresses: Vec<_> = module
        .virtual_ips
        .iter()
        .map(|ip| (ip.address.to_string(), ip.prefix, ip.interface.as_deref()))
        .collect();
    let outside = [
        ("192.0.2.10".to_owned(), 24, Some("eth1")),
        ("2001:db8::10".to_owned(), 64, Some("eth0")),
    ];
    assert_eq!(
        (addresses.len(), &addresses[1..]),
        (3, &outside[..]),
        "both instances of the group move together"
    );
    let [proxy, interface] = module.checks.as_slice() else {
        panic!("what both look at is looked at once: {:?}", module.checks)
    };
    assert_eq!(
        interface.kind,
        CheckKind::Interface {
            interface: "eth1".into()
        }
    );
    assert_eq!(
        (proxy.name.as_str(), proxy.on_failure, proxy.timing.fall),
        ("chk_proxy", FailurePolicy::Failover, 3)
    );
    let script =
        fs::read_to_string(dir.path().join("modules/edge/check-chk_proxy")).expect("it is there");
    assert!(
        script.ends_with("\n/usr/bin/killall -0 haproxy\n"),
        "{script}"
    );
    let start = fs::read_to_string(dir.path().join("modules/edge/start")).expect("it is there");
    assert!(
        start.ends_with("\n/bin/systemctl start haproxy\n"),
        "{start}"
    );
    must_say(
        &notes,
        &[
            "to do: keepalived.conf:3: notification_email",
            "it has a weight",
            "to do: keepalived.conf:46: lvs_sync_daemon_interface: nothing was made",
        ],
    );

    import(dir.path(), &["keepalived", &file, "--instance", "spare"]).expect("imported");
    let (module, notes) = made(dir.path(), "spare");
    assert_eq!(module.kind, ModuleKind::Service);
    must_say(
        &notes,
        &["this module stays on one. Import it again with `--directory DIR`"],
    );
}

/// Distributions keep each instance in a file of its own, and it "has no instance db" then.
#[test]
fn what_keepalived_includes_is_read() {
    let dir = configuration();
    let file = |name: &str, bytes: &[u8]| fs::write(dir.path().join(name), bytes).expect("written");
    file(
        "k.conf",
        b"include k.d/*.conf\ninclude nowhere/*.conf\nvrrp_instance web {\n}\n",
    );
    fs::create_dir(dir.path().join("k.d")).expect("made");
    file(
        "k.d/db.conf",
        b"\xef\xbb\xbf# f\xc3\xbcr die Datenbank\r\nvrrp_instance db {\r\nvirtual_ipaddress {\r\n10.0.0.60/24\r\n}\r\nodd on\r\n}\r\n",
    );
    file("k.d/no.txt", b"{");
    let path = dir.path().join("k.conf").display().to_string();
    import(
        dir.path(),
        &[
            "keepalived",
            &path,
            "--instance",
            "db",
            "--directory",
            "/srv/db",
        ],
    )
    .expect("imported");
    let (module, notes) = made(dir.path(), "db");
    assert_eq!(module.virtual_ips.len(), 1);
    must_say(
        &notes,
        &[
            "to do: k.conf:2: include: nowhere/*.conf is not here",
            "to do: db.conf:6: odd: ",
        ],
    );
}

#[test]
fn whatever_else_is_given_gets_a_sentence() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("userconfig.xml");
    let given = |bytes: &[u8]| {
        fs::write(&path, bytes).expect("written");
        refused(&["safekit", &path.display().to_string(), "--name", "m"])
    };
    let entities = "<!DOCTYPE safe [<!ENTITY a \"aaaa\"><!ENTITY b \"&a;&a;&a;&a;\">]><safe><service mode=\"&b;\"/></safe>";
    assert!(given(entities.as_bytes()).contains("defines entities"));
    assert!(
        given(b"<safe><service mode=\"mirror\"></safe>")
            .contains("userconfig.xml:1: it is no sound XML")
    );
    assert!(given(b"<safe>\n<!-- Stra\xdfe --></safe>").contains("has 0 <service>"));
    assert!(given(b"<cluster/>").contains("begins with <cluster>"));
    assert!(given(b"<safe/>").contains("has 0 <service>"));
    assert!(given(b"<safe><service mode=\"duo\"/></safe>").contains("mode=\"duo\""));
    assert!(given(b"PK\x03\x04").contains("a packed archive; unpack it"));
    assert!(given(&vec![b' '; 3 << 20]).contains("more than 1 MiB"));
    assert!(refused(&["safekit", "/dev/zero", "--name", "m"]).contains("more than 1 MiB"));
    assert!(refused(&["safekit", "/nowhere/crm"]).contains("No such file"));
    assert!(
        refused(&["safekit", &dir.path().join("none").display().to_string()])
            .contains("No such file")
    );
    assert!(refused(&["keepalived", "/dev/null"]).contains("no vrrp_instance"));
    fs::write(&path, "vrrp_instance a {\nstate \"MASTER\n").expect("written");
    assert!(
        refused(&["keepalived", &path.display().to_string()])
            .contains(":2: a quotation mark is not closed")
    );
}

/// Macros that name one another are the bomb that this format has.
#[test]
fn macros_do_not_grow_without_end() {
    let dir = configuration();
    let mut text = "<safe><macro name=\"m0\" value=\"0123456789\"/>".to_owned();
    for number in 1..60 {
        let before = number - 1;
        text += &format!("<macro name=\"m{number}\" value=\"%m{before}%%m{before}%\"/>");
    }
    text += "<service mode=\"mirror\"><rfs><replicated dir=\"/srv/%m59%%nobody%\"/></rfs><user/></service></safe>";
    let path = dir.path().join("userconfig.xml");
    fs::write(&path, text).expect("written");
    import(
        dir.path(),
        &["safekit", &path.display().to_string(), "--name", "m"],
    )
    .expect("imported");
    let (_, notes) = made(dir.path(), "m");
    must_say(
        &notes,
        &[
            "a value of more than 4096 bytes was left out",
            "%nobody% is no macro",
            "SafeKit's scripts are not beside userconfig.xml",
        ],
    );
}

/// A file that ends anywhere, or has a sign too many, is answered.
#[test]
fn no_file_makes_it_panic() {
    let site = Site {
        nodes: Vec::new(),
        here: None,
        prefix: |_| None,
        is_there: |_| false,
        directories: vec!["/srv/x".into()],
    };
    let whole = fs::read_to_string(example("crm/conf/userconfig.xml")).expect("there");
    for end in (0..whole.len()).step_by(3) {
        let _ = safekit::module("f", &whole[..end], None, Vec::new(), &site);
        let _ = safekit::module(
            "f",
            &format!("{}{}", &whole[..end], &whole[end + 1..]),
            None,
            Vec::new(),
            &site,
        );
    }
    let whole = fs::read_to_string(example("keepalived.conf")).expect("there");
    let source = |text: String| Source {
        text,
        ..Source::default()
    };
    for end in (0..whole.len()).step_by(3) {
        for sign in ["", "{", "}", "\"", "$", " "] {
            let _ = keepalived::module(
                "f",
                source(format!("{}{sign}{}", &whole[..end], &whole[end + 1..])),
                Some("edge"),
                &site,
            );
        }
        let _ = keepalived::module("f", source(whole[..end].to_owned()), None, &site);
    }
}
