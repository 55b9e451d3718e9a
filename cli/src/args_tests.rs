//! Tests of argument parsing, default values and the essential content of `--help`.

use super::*;
use clap::CommandFactory;
use cluster_core::failover::State;
use fsrepl::engine::options::Ack;

fn parse_valid_args(arguments: &[&str]) -> Cli {
    Cli::try_parse_from([&["understudy"], arguments].concat()).expect("the arguments are valid")
}

fn expect_parse_error(arguments: &[&str]) -> String {
    Cli::try_parse_from([&["understudy"], arguments].concat())
        .expect_err("the arguments are invalid")
        .to_string()
}

#[test]
fn command_definition_is_valid() {
    Cli::command().debug_assert();
}

#[test]
fn default_directories_are_stable() {
    let cli = parse_valid_args(&["status"]);
    assert_eq!(cli.global.config, PathBuf::from("/etc/understudy"));
    assert_eq!(cli.global.state, PathBuf::from("/var/lib/understudy"));
    assert_eq!(cli.global.run, PathBuf::from("/run/understudy"));
    assert!(!cli.global.json);
}

/// Regression test: `--since` showed only the last 50 records of the period.
#[test]
fn since_lifts_the_default_number_of_lines() {
    for (line, expected) in [
        ("log", 50),
        ("log --since 1d", 500),
        ("log --since 1d -n 3", 3),
    ] {
        let cli = parse_valid_args(&Vec::from_iter(line.split(' ')));
        assert!(
            matches!(cli.command, Command::Log(args) if args.lines == expected),
            "{line}"
        );
    }
}

#[test]
fn global_options_may_follow_the_command() {
    let cli = parse_valid_args(&["status", "data", "--json", "--run", "/tmp/run"]);
    assert!(cli.global.json);
    assert_eq!(cli.global.run, PathBuf::from("/tmp/run"));
}

#[test]
fn mount_parses_all_options() {
    let cli = parse_valid_args(&[
        "mount",
        "/srv/a b",
        "--to",
        "[fd00::2]:7400",
        "--key",
        "/k",
        "--name",
        "db",
        "--ack",
        "disk",
        "--alone",
        "--exclude",
        "/tmp/**",
        "--exclude",
        "/lock",
        "--low-latency",
        "--peer-timeout",
        "1500ms",
    ]);
    let Command::Mount(args) = cli.command else {
        panic!("expected the mount command")
    };
    assert_eq!(
        args.to,
        Some("[fd00::2]:7400".parse().expect("valid address"))
    );
    assert_eq!(args.ack, Ack::Disk);
    assert_eq!(args.exclude, ["/tmp/**", "/lock"]);
    assert_eq!(args.peer_timeout, Duration::from_millis(1500));
    assert!(args.alone && args.low_latency && !args.passthrough);
}

#[test]
fn mount_has_expected_defaults() {
    let Command::Mount(args) =
        parse_valid_args(&["mount", "d", "--to", "10.0.0.2:7400", "--insecure"]).command
    else {
        panic!("expected the mount command")
    };
    assert_eq!(
        (args.ack, args.peer_timeout),
        (Ack::Memory, Duration::from_secs(1))
    );
    assert_eq!(args.peer_timeout, fsrepl::limits::PEER_TIMEOUT);
    assert!(args.protection.insecure && args.protection.key.is_none());
}

#[test]
fn unreplicated_mount_needs_no_peer_address() {
    assert!(matches!(
        parse_valid_args(&["mount", "d", "--passthrough"]).command,
        Command::Mount(args) if args.passthrough
    ));
}

#[test]
fn exactly_one_of_key_and_insecure_is_required() {
    assert!(expect_parse_error(&["mount", "d", "--to", "10.0.0.2:1"]).contains("--key"));
    assert!(
        expect_parse_error(&[
            "mount",
            "d",
            "--to",
            "10.0.0.2:1",
            "--key",
            "k",
            "--insecure"
        ])
        .contains("--insecure")
    );
    assert!(expect_parse_error(&["receive", "d", "--listen", "10.0.0.2:1"]).contains("--key"));
    assert!(
        expect_parse_error(&[
            "receive",
            "d",
            "--listen",
            "10.0.0.2:1",
            "--key",
            "k",
            "--insecure"
        ])
        .contains("--insecure")
    );
}

#[test]
fn invalid_values_are_rejected_during_parsing() {
    let base = ["mount", "d", "--to", "10.0.0.2:1", "--insecure"];
    for (option, value, expected) in [
        ("--peer-timeout", "1", "with a unit"),
        ("--peer-timeout", "0s", "with a unit"),
        ("--exclude", "tmp", "root of DIR"),
        ("--exclude", "/", "root of DIR"),
        ("--ack", "never", "memory"),
        ("--name", "", "name"),
    ] {
        let error = expect_parse_error(&[&base[..], &[option, value]].concat());
        assert!(error.contains(expected), "{option} {value}: {error}");
    }
}

#[test]
fn config_check_accepts_file_or_node_arguments() {
    let Command::Config(args) =
        parse_valid_args(&["config", "check", "a/cluster.toml", "b/module.toml"]).command
    else {
        panic!("config")
    };
    let ConfigCommand::Check(check) = args.command else {
        panic!("expected the check subcommand")
    };
    assert_eq!((check.files.len(), check.node), (2, None));
    assert!(matches!(
        parse_valid_args(&["config", "check", "--json"]).command,
        Command::Config(_)
    ));
    assert!(expect_parse_error(&["config", "check", "x.toml", "--node", "a"]).contains("--node"));
    assert!(expect_parse_error(&["config", "chekc"]).contains("check"));
}

#[test]
fn help_mentions_essential_options() {
    let mut root = Cli::command();
    root.build();
    for (command, essentials) in [
        (
            "mount",
            &[
                "DIR",
                "--to",
                "--key",
                "--insecure",
                "--name",
                "--ack",
                "--alone",
                "--exclude",
                "Examples:",
                "ready",
            ][..],
        ),
        (
            "receive",
            &[
                "DIR",
                "--listen",
                "--key",
                "--insecure",
                "--discard-local",
                "Examples:",
                "SIGTERM",
            ],
        ),
        ("status", &["NAME", "--json", "--run"]),
        ("sync", &["NAME", "--timeout", "disks of both"]),
        ("config", &["check", "Check the configuration"]),
        ("keygen", &["FILE", "key"]),
        (
            "demo",
            &[
                "--keep",
                "--files",
                "--seconds",
                "--app",
                "postgresql",
                "mariadb",
            ],
        ),
        ("completions", &["SHELL"]),
        ("man", &["COMMAND"]),
    ] {
        let help = root
            .find_subcommand_mut(command)
            .expect("the subcommand exists")
            .render_long_help()
            .to_string();
        for word in essentials {
            assert!(
                help.contains(word),
                "{command} --help lacks {word}:\n{help}"
            );
        }
        assert!(!help.contains("passthrough"), "{help}");
    }
    let help = root.render_long_help().to_string();
    assert!(
        !help.contains("demo-part") && help.contains("--config"),
        "{help}"
    );
}

#[test]
fn module_commands_parse_their_options() {
    let Command::Stop(args) =
        parse_valid_args(&["stop", "db", "--node", "b", "--timeout", "10s", "--dry-run"]).command
    else {
        panic!("expected the stop command")
    };
    assert_eq!(
        (
            args.module.as_str(),
            args.node.as_deref(),
            args.pace.timeout
        ),
        ("db", Some("b"), Duration::from_secs(10))
    );
    assert!(args.pace.dry_run && !args.pace.no_wait);
    let Command::Promote(args) =
        parse_valid_args(&["promote", "db", "--accept", "outdated"]).command
    else {
        panic!("expected the promote command")
    };
    assert_eq!(args.accept, Some(Accept::Outdated));
    assert!(expect_parse_error(&["promote", "db", "--accept", "all"]).contains("inconsistent"));
    let Command::Failover(args) = parse_valid_args(&["failover", "off", "db"]).command else {
        panic!("expected the failover command")
    };
    assert_eq!((args.to, args.module.as_str()), (Switch::Off, "db"));
    for before in [&[][..], &["--state", "/var/lib/x"]] {
        let Command::Wait(args) =
            parse_valid_args(&[before, &["wait", "db", "--state", "prim"]].concat()).command
        else {
            panic!("expected the wait command")
        };
        assert_eq!(args.target_state(), Some(State::Prim));
    }
    assert!(expect_parse_error(&["wait", "db", "--state", "RUNNING"]).contains("SECOND or UP"));
    assert!(expect_parse_error(&["--state", "/var/lib/x", "wait", "db"]).contains("--state"));
    assert!(expect_parse_error(&["wait", "db"]).contains("--state"));
    assert!(expect_parse_error(&["swap", "db", "--node", "b"]).contains("--node"));
    assert!(expect_parse_error(&["status", "--watch", "--check"]).contains("--check"));
}

#[test]
fn setup_arguments_are_validated_during_parsing() {
    let Command::Init(args) = parse_valid_args(&[
        "init",
        "--name",
        "shop",
        "--node",
        "a=10.0.0.1,fd00::1",
        "--node",
        "b=10.0.0.2,fd00::2",
    ])
    .command
    else {
        panic!("expected the init command")
    };
    assert_eq!(
        args.node[0].addresses,
        ["10.0.0.1", "fd00::1"]
            .map(|address| address.parse::<std::net::IpAddr>().expect("valid address"))
    );
    for bad in ["a", "a=", "=10.0.0.1", "a=host", "a=10.0.0.1,"] {
        assert!(
            expect_parse_error(&["init", "--name", "shop", "--node", bad])
                .contains("alpha=10.0.0.1"),
            "{bad}"
        );
    }
    assert!(
        expect_parse_error(&["module", "create", "db", "--from", "mirror", "--set", "x"])
            .contains("KEY=VALUE")
    );
}

#[test]
fn witness_requires_address_and_keys() {
    let cli = parse_valid_args(&[
        "witness",
        "--listen",
        "10.0.0.9:7409",
        "--keys",
        "/etc/understudy/witness",
    ]);
    let Command::Witness(args) = cli.command else {
        panic!("expected the witness command")
    };
    assert_eq!(args.listen, "10.0.0.9:7409".parse().expect("valid address"));
    assert_eq!(args.keys, PathBuf::from("/etc/understudy/witness"));
    assert!(expect_parse_error(&["witness", "--keys", "/k"]).contains("--listen"));
    assert!(
        expect_parse_error(&["witness", "--listen", "somewhere", "--keys", "/k"])
            .contains("10.0.0.2:7400")
    );
}

#[test]
fn rates_are_parsed_with_units() {
    let rate = |word| match parse_valid_args(&[
        "mount",
        "/d",
        "--to",
        "10.0.0.2:7400",
        "--insecure",
        "--resync-max-rate",
        word,
    ])
    .command
    {
        Command::Mount(args) => args.resync_max_rate,
        other => panic!("{other:?}"),
    };
    assert_eq!(rate("50MiB/s"), Some(50 << 20));
    assert_eq!(rate("800kB/s"), Some(800_000));
    assert_eq!(rate("1000"), Some(1000));
    for (text, bytes) in [
        ("1000/s", 1000),
        ("7B", 7),
        ("2KB", 2000),
        ("2 MB /s", 2_000_000),
        ("2GB", 2_000_000_000),
        ("2TB", 2_000_000_000_000),
        ("2KiB", 2 << 10),
        ("2GiB", 2 << 30),
        ("2TiB/s", 2 << 40),
    ] {
        assert_eq!(rate(text), Some(bytes), "{text}");
    }
    for bad in [
        "0",
        "fast",
        "5 parsecs",
        "MiB/s",
        "99999999999GiB/s",
        "-1MiB/s",
        "+1",
        "100Mb/s",
    ] {
        let message = expect_parse_error(&[
            "mount",
            "/d",
            "--to",
            "10.0.0.2:7400",
            "--insecure",
            &format!("--resync-max-rate={bad}"),
        ]);
        assert!(message.contains("such as 50MiB/s"), "{bad}: {message}");
    }
}

#[test]
fn verify_accepts_only_valid_option_combinations() {
    let Command::Verify(args) =
        parse_valid_args(&["verify", "data", "--repair", "--max-rate", "1MiB/s"]).command
    else {
        panic!("expected the verify command")
    };
    assert!(args.repair && args.max_rate == Some(1 << 20) && !args.no_wait);
    expect_parse_error(&["verify", "data", "--stop", "--repair"]);
    expect_parse_error(&["verify", "data", "--source", "node2"]);
    expect_parse_error(&["verify", "data", "--no-preserve"]);
    expect_parse_error(&["resync", "data", "--no-preserve"]);
    expect_parse_error(&["resync", "data", "--accept", "peer-pages", "--full"]);
}
