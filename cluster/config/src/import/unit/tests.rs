//! Tests the configuration that `understudy module create --from-unit` proposes for typical systemd
//! services.

use super::*;
use crate::templates::{find_template, render_template};

/// Returns the facts of a running service. `properties` override the defaults, and `open` lists the
/// directories in which it has open files.
fn make_service_facts(properties: &str, open: &[&str]) -> ServiceFacts {
    let defaults = "Id=shop.service\n\
         LoadState=loaded\n\
         ActiveState=active\n\
         User=shop\n\
         TimeoutStartUSec=1min 30s\n\
         TimeoutStopUSec=1min 30s\n\
         Requires=system.slice sysinit.target\n\
         ExecStart={ path=/usr/bin/java ; argv[]=/usr/bin/java -jar /opt/shop/shop.jar ; }\n";
    // As in systemd, an overriding property replaces the default.
    let differs = |line: &&str| {
        !properties
            .lines()
            .any(|other| other.split('=').next() == line.split('=').next())
    };
    let text: String = defaults
        .lines()
        .filter(differs)
        .chain(properties.lines())
        .map(|line| format!("{line}\n"))
        .collect();
    let evidence = open
        .iter()
        .map(|path| (PathBuf::from(path), Evidence::Open))
        .collect();
    ServiceFacts {
        unit: Unit::parse(&text),
        evidence,
        ephemeral_ports: Some((32768, 60999)),
        ..ServiceFacts::default()
    }
}

fn make_path_set<const N: usize>(paths: [&str; N]) -> BTreeSet<PathBuf> {
    paths.into_iter().map(PathBuf::from).collect()
}

/// Renders the proposed module, validates it like `config check`, and returns it parsed.
fn render_and_validate_module(proposal: &Proposal) -> toml::Table {
    let dir = tempfile::tempdir().expect("a directory");
    let node = |number: u32| {
        format!("[[node]]\nname = \"node{number}\"\naddresses = [\"10.0.0.{number}\"]\n")
    };
    let cluster = format!(
        "schema = 1\nname = \"demo\"\nkey_file = \"cluster.key\"\n{}{}",
        node(1),
        node(2)
    );
    std::fs::write(dir.path().join("cluster.toml"), cluster).expect("written");
    let module_dir = dir.path().join("modules/shop");
    std::fs::create_dir_all(&module_dir).expect("made");
    let mut files = render_template(
        find_template(TEMPLATE).expect("the template exists"),
        &proposal.values,
    )
    .unwrap_or_else(|err| panic!("{err}"));
    files[0].bytes = proposal.add_explanation_and_tables_to_module_toml(&files[0].bytes);
    for file in &files {
        let path = module_dir.join(&file.path);
        std::fs::write(&path, &file.bytes).expect("written");
        std::fs::set_permissions(&path, std::os::unix::fs::PermissionsExt::from_mode(0o755))
            .expect("set");
    }
    let text = String::from_utf8(files[0].bytes.clone()).expect("text");
    let cluster = crate::load_cluster(dir.path()).expect("valid");
    let problems = crate::load_module(dir.path(), "shop", &cluster)
        .err()
        .unwrap_or_default();
    assert!(problems.is_empty(), "{problems:?}\n{text}");
    text.parse().expect("TOML")
}

fn list_replicated_directories(module: &toml::Table) -> Vec<&str> {
    let all = module["replicate"].as_array().expect("a list");
    all.iter()
        .map(|entry| entry["directory"].as_str().expect("text"))
        .collect()
}

fn assert_contains(lines: &[String], expected: &str) {
    assert!(
        lines.iter().any(|line| line.contains(expected)),
        "{expected}: {lines:#?}"
    );
}

#[test]
fn data_is_replicated_but_programs_are_not() {
    let mut facts = make_service_facts(
        "EnvironmentFiles=/etc/default/shop (ignore_errors=yes)",
        &["/var/lib/shop/db", "/var/log/shop", "/opt/shop/logs"],
    );
    facts.programs = make_path_set(["/opt/shop/jre/bin/java"]);
    facts.local = BTreeSet::from([
        (PathBuf::from("/opt/shop/logs"), LocalKind::Logs),
        (PathBuf::from("/var/lib/shop/shop.pid"), LocalKind::PidFile),
    ]);
    facts.evidence.insert(("/opt/shop".into(), Evidence::Owned));
    facts.settings = make_path_set(["/etc/default/shop"]);
    facts.ports = BTreeSet::from(
        [
            (8005, Reach::Loopback),
            (8080, Reach::All),
            (41234, Reach::All),
        ]
        .map(|(number, reach)| Port { number, reach }),
    );
    let proposal = propose_module(&facts, None).expect("a proposal");
    let module = render_and_validate_module(&proposal);
    assert_eq!(
        list_replicated_directories(&module),
        ["/var/lib/shop"],
        "writing only logs is no reason to replicate the programs"
    );
    assert_eq!(
        module["replicate"][0]["exclude"]
            .as_array()
            .expect("a list")[0]
            .as_str(),
        Some("/shop.pid")
    );
    assert_eq!(module["application"]["stop_timeout"].as_str(), Some("100s"));
    let (variables, checks) = (
        &module["variables"],
        module["check"].as_array().expect("a list"),
    );
    assert_eq!(variables["APP_UNIT"].as_str(), Some("shop.service"));
    assert_eq!(variables["APP_PORT"].as_str(), Some("8080"));
    assert_eq!(variables["DRIFT_FILES"].as_str(), Some("/etc/default/shop"));
    let fails = |name: &str| {
        checks
            .iter()
            .find(|check| check["name"].as_str() == Some(name))
            .map(|check| check["on_failure"].as_str())
    };
    assert_eq!(
        (fails("port"), fails("port-8005")),
        (Some(Some("restart")), Some(Some("log")))
    );
    assert_eq!(
        fails("port-41234"),
        None,
        "a check of an ephemeral port would stop a healthy application"
    );
    assert_contains(&proposal.reasons, "/var/log/shop");
    assert_contains(&proposal.unknown, "port 41234");
    assert_contains(&proposal.unknown, "whether it ever writes in /opt/shop");
    assert_contains(&proposal.unknown, "licence");
    assert_eq!(proposal.units, ["shop.service"]);
}

#[test]
fn two_data_directories_share_one_module() {
    let facts = make_service_facts("", &["/srv/a/files", "/srv/a", "/srv/b/x/y", "/tmp"]);
    let module = render_and_validate_module(&propose_module(&facts, None).expect("a proposal"));
    assert_eq!(list_replicated_directories(&module), ["/srv/a", "/srv/b"]);
}

#[test]
fn smallest_data_directory_is_chosen_inside_program_directory() {
    let mut facts = make_service_facts("User=", &["/opt/app/data/db", "/opt/app/conf"]);
    facts.programs = make_path_set(["/opt/app/bin/server"]);
    let proposal = propose_module(&facts, None).expect("a proposal");
    assert_eq!(
        list_replicated_directories(&render_and_validate_module(&proposal)),
        ["/opt/app"]
    );
    assert_contains(&proposal.unknown, "is replicated with its programs");

    facts.evidence = [("/opt/app/data/db".into(), Evidence::Open)].into();
    let proposal = propose_module(&facts, None).expect("a proposal");
    assert_eq!(
        list_replicated_directories(&render_and_validate_module(&proposal)),
        ["/opt/app/data"]
    );
    assert_contains(&proposal.unknown, "--set directory=/opt/app");
}

#[test]
fn triggers_and_dependencies_of_a_systemd_instance_unit_are_reported() {
    let unit = "Id=shop@1.service\nTriggeredBy=shop@1.socket\n\
                Requires=shop@1.socket postgresql.service sysinit.target\nRequiredBy=worker.service\nTimeoutStopUSec=infinity";
    let proposal =
        propose_module(&make_service_facts(unit, &["/var/lib/shop/1"]), None).expect("a proposal");
    let module = render_and_validate_module(&proposal);
    assert_eq!(
        module["variables"]["APP_UNIT"].as_str(),
        Some("shop@1.service")
    );
    assert_eq!(
        module["variables"]["APP_TRIGGERS"].as_str(),
        Some("shop@1.socket")
    );
    assert_eq!(module["application"]["stop_timeout"].as_str(), Some("600s"));
    assert_eq!(proposal.units, ["shop@1.socket", "shop@1.service"]);
    assert_contains(
        &proposal.unknown,
        "whether its dependency postgresql.service stores data",
    );
    assert_contains(&proposal.unknown, "whether clients need worker.service");
    assert!(!proposal.unknown.iter().any(|line| line.contains("sysinit")));
}

#[test]
fn containers_and_chroots_are_refused() {
    let podman = make_service_facts(
        "ExecStart={ path=/usr/bin/podman ; argv[]=/usr/bin/podman run shop ; }",
        &["/srv/a"],
    );
    assert_eq!(
        propose_module(&podman, None).unwrap_err(),
        Refusal::Container
    );
    let confined = ServiceFacts {
        confined: true,
        ..make_service_facts("", &["/data/x"])
    };
    assert_eq!(
        propose_module(&confined, None).unwrap_err(),
        Refusal::Container
    );
    assert_eq!(
        propose_module(&make_service_facts("RootDirectory=/srv/root", &[]), None).unwrap_err(),
        Refusal::OwnRoot
    );
}

#[test]
fn embedded_database_is_replicated_and_its_module_template_suggested() {
    let mut facts = make_service_facts("", &["/var/lib/shop/pg/base", "/var/lib/shop/files"]);
    facts.programs = make_path_set(["/usr/lib/postgresql/15/bin/postgres", "/usr/bin/java"]);
    // A directory named `log` is not excluded unless it was seen to contain only logs.
    facts
        .evidence
        .insert(("/var/lib/shop/derby/log".into(), Evidence::Changed));
    let proposal = propose_module(&facts, None).expect("a proposal");
    let module = render_and_validate_module(&proposal);
    assert_eq!(list_replicated_directories(&module), ["/var/lib/shop"]);
    assert!(
        module["replicate"][0]["exclude"]
            .as_array()
            .expect("a list")
            .is_empty()
    );
    assert_contains(&proposal.unknown, "--from postgresql");
}

/// The service's user controls process names, and root loads the module, so names must not inject
/// configuration.
#[test]
fn process_names_cannot_inject_configuration() {
    let mut proposal =
        propose_module(&make_service_facts("", &["/srv/a"]), None).expect("a proposal");
    proposal
        .unknown
        .push("why x\n[fence]\ncommand = 1 (pid 7) is there".into());
    assert!(render_and_validate_module(&proposal).get("fence").is_none());
}

#[test]
fn proposal_for_stopped_service_uses_only_unit_properties() {
    let mut facts = make_service_facts("ActiveState=inactive", &[]);
    assert_eq!(propose_module(&facts, None).unwrap_err(), Refusal::Stopped);
    assert_eq!(
        propose_module(&make_service_facts("", &["/var/log/shop"]), None).unwrap_err(),
        Refusal::NoWrites
    );
    facts.evidence = [
        ("/var/lib/shop".into(), Evidence::Declared),
        ("/etc/shop".into(), Evidence::Declared),
    ]
    .into();
    let proposal = propose_module(&facts, None).expect("a proposal");
    assert!(
        proposal.unknown[0].contains("Start it and inspect it again"),
        "{:?}",
        proposal.unknown
    );
    assert_eq!(
        list_replicated_directories(&render_and_validate_module(&proposal)),
        ["/var/lib/shop"]
    );
    let named = propose_module(&facts, Some("/data/shop")).expect("a proposal");
    assert_eq!(
        list_replicated_directories(&render_and_validate_module(&named)),
        ["/data/shop"]
    );
}

#[test]
fn directories_are_classified_as_data_local_or_system() {
    let data = |path: &str| match classify_directory(Path::new(path)) {
        PathClass::Data(top) => top.display().to_string(),
        other => format!("{other:?}"),
    };
    let cases = [
        ("/var/lib/shop/a/b", "/var/lib/shop"),
        ("/var/lib/private/shop/a", "/var/lib/private/shop"),
        ("/srv/a", "/srv/a"),
        ("/srv", "System"),
        ("/data/shop/x", "/data/shop"),
        ("/data", "/data"),
        ("/home/shop/x", "/home/shop"),
        ("/usr/local/shop/data", "/usr/local/shop"),
        ("/usr/share/shop", "System"),
        ("/var/lib", "System"),
        ("/var/log/shop", "Local"),
        ("/run/shop", "Local"),
        ("/", "System"),
        ("/etc/shop", "System"),
    ];
    for (path, expected) in cases {
        assert_eq!(data(path), expected, "{path}");
    }
}

#[test]
fn systemctl_show_properties_are_parsed() {
    let text = "Id=a.service\n\
         ExecStart={ path=/a ; }\n\
         ExecStart={ path=/b ; }\n\
         ReadWritePaths=-/var/lib/a +/srv/a\n\
         BindPaths=/srv/real:/data:rbind\n\
         DynamicUser=yes\n\
         StateDirectory=a b/c";
    let unit = Unit::parse(text);
    assert_eq!(
        unit.parse_path_property("ReadWritePaths"),
        [Path::new("/var/lib/a"), Path::new("/srv/a")]
    );
    assert_eq!(
        unit.translate_to_host_path(Path::new("/data/x")),
        Path::new("/srv/real/x")
    );
    assert_eq!(
        unit.state_directories(),
        [
            Path::new("/var/lib/private/a"),
            Path::new("/var/lib/private/b/c")
        ]
    );
    assert_eq!(
        (unit.user(), unit.parse_duration_property("TimeoutStopUSec")),
        ("root", None)
    );
}

/// A copy of the command line would run without the unit's user and sandbox, and would publish its
/// arguments in `module.toml`.
#[test]
fn unit_is_run_by_systemd_and_its_command_line_is_not_copied() {
    let command = "ExecStart={ path=/usr/bin/shop ; argv[]=/usr/bin/shop --password hunter2 ; }";
    let facts = make_service_facts(command, &["/var/lib/shop"]);
    let proposal = propose_module(&facts, None).expect("a proposal");
    let module = render_and_validate_module(&proposal);
    assert_eq!(
        module["variables"]["APP_UNIT"].as_str(),
        Some("shop.service")
    );
    assert_eq!(module["variables"]["APP_COMMAND"].as_str(), Some(""));
    let text = module.to_string() + &proposal.render_explanation();
    assert!(
        text.contains("stay in effect") && !text.contains("hunter2"),
        "{text}"
    );
}
