//! Services as vendors make them, and what becomes of each.

use super::*;
use cluster::templates::{find, render};

/// A service that runs, by the properties that differ from a plain one, and the directories in which it has files open.
fn service(properties: &str, open: &[&str]) -> Facts {
    let usual = "Id=shop.service\nLoadState=loaded\nActiveState=active\nUser=shop\nTimeoutStartUSec=1min 30s\nTimeoutStopUSec=1min 30s\n\
                 Requires=system.slice sysinit.target\nExecStart={ path=/usr/bin/java ; argv[]=/usr/bin/java -jar /opt/shop/shop.jar ; }\n";
    // The last word counts for a property, as for systemd: those that differ replace the usual ones.
    let differs = |line: &&str| {
        !properties
            .lines()
            .any(|other| other.split('=').next() == line.split('=').next())
    };
    let text: String = usual
        .lines()
        .filter(differs)
        .chain(properties.lines())
        .map(|line| format!("{line}\n"))
        .collect();
    let signs = open
        .iter()
        .map(|path| (PathBuf::from(path), Sign::Open))
        .collect();
    Facts {
        unit: Unit::parse(&text),
        signs,
        passing: Some((32768, 60999)),
        ..Facts::default()
    }
}

fn paths<const N: usize>(paths: [&str; N]) -> BTreeSet<PathBuf> {
    paths.into_iter().map(PathBuf::from).collect()
}

/// The module as it is written, checked as `config check` reads it.
fn module(proposal: &Proposal) -> toml::Table {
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
    let folder = dir.path().join("modules/shop");
    std::fs::create_dir_all(&folder).expect("made");
    let mut files = render(find(TEMPLATE).expect("there is one"), &proposal.values)
        .unwrap_or_else(|why| panic!("{why}"));
    files[0].bytes = proposal.complete(&files[0].bytes);
    for file in &files {
        let path = folder.join(&file.path);
        std::fs::write(&path, &file.bytes).expect("written");
        std::fs::set_permissions(&path, std::os::unix::fs::PermissionsExt::from_mode(0o755))
            .expect("set");
    }
    let text = String::from_utf8(files[0].bytes.clone()).expect("text");
    let cluster = cluster::config::load_cluster(dir.path()).expect("sound");
    let mistakes = cluster::config::load_module(dir.path(), "shop", &cluster)
        .err()
        .unwrap_or_default();
    assert!(mistakes.is_empty(), "{mistakes:?}\n{text}");
    text.parse().expect("TOML")
}

fn replicated(module: &toml::Table) -> Vec<&str> {
    let all = module["replicate"].as_array().expect("a list");
    all.iter()
        .map(|one| one["directory"].as_str().expect("text"))
        .collect()
}

fn says(lines: &[String], words: &str) {
    assert!(
        lines.iter().any(|line| line.contains(words)),
        "{words}: {lines:#?}"
    );
}

#[test]
fn programs_in_opt_data_in_var_lib() {
    let mut facts = service(
        "EnvironmentFiles=/etc/default/shop (ignore_errors=yes)",
        &["/var/lib/shop/db", "/var/log/shop", "/opt/shop/logs"],
    );
    facts.programs = paths(["/opt/shop/jre/bin/java"]);
    facts.local = BTreeSet::from([
        (PathBuf::from("/opt/shop/logs"), Local::Logs),
        (PathBuf::from("/var/lib/shop/shop.pid"), Local::PidFile),
    ]);
    facts.signs.insert(("/opt/shop".into(), Sign::Owned));
    facts.settings = paths(["/etc/default/shop"]);
    facts.ports = BTreeSet::from(
        [
            (8005, Reach::Machine),
            (8080, Reach::All),
            (41234, Reach::All),
        ]
        .map(|(number, reach)| Port { number, reach }),
    );
    let proposal = propose(&facts, None).expect("a proposal");
    let module = module(&proposal);
    assert_eq!(
        replicated(&module),
        ["/var/lib/shop"],
        "what it only logs is no reason to replicate its programs"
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
    assert_eq!(variables["ALIKE_FILES"].as_str(), Some("/etc/default/shop"));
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
        "a check of a port that changes would end a sound application"
    );
    says(&proposal.why, "/var/log/shop");
    says(&proposal.unknown, "port 41234");
    says(&proposal.unknown, "whether it ever writes in /opt/shop");
    says(&proposal.unknown, "licence");
    assert_eq!(proposal.units, ["shop.service"]);
}

#[test]
fn two_places_are_one_consistent_whole() {
    let facts = service("", &["/srv/a/files", "/srv/a", "/srv/b/x/y", "/tmp"]);
    let module = module(&propose(&facts, None).expect("a proposal"));
    assert_eq!(replicated(&module), ["/srv/a", "/srv/b"]);
}

#[test]
fn everything_below_one_folder() {
    let mut facts = service("User=", &["/opt/app/data/db", "/opt/app/conf"]);
    facts.programs = paths(["/opt/app/bin/server"]);
    let proposal = propose(&facts, None).expect("a proposal");
    assert_eq!(replicated(&module(&proposal)), ["/opt/app"]);
    says(&proposal.unknown, "is replicated with its programs");

    facts.signs = [("/opt/app/data/db".into(), Sign::Open)].into();
    let proposal = propose(&facts, None).expect("a proposal");
    assert_eq!(replicated(&module(&proposal)), ["/opt/app/data"]);
    says(&proposal.unknown, "--set directory=/opt/app");
}

#[test]
fn an_instance_with_a_socket_and_neighbours() {
    let unit = "Id=shop@1.service\nTriggeredBy=shop@1.socket\n\
                Requires=shop@1.socket postgresql.service sysinit.target\nRequiredBy=worker.service\nTimeoutStopUSec=infinity";
    let proposal = propose(&service(unit, &["/var/lib/shop/1"]), None).expect("a proposal");
    let module = module(&proposal);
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
    says(&proposal.unknown, "what postgresql.service keeps");
    says(&proposal.unknown, "whether clients need worker.service");
    assert!(!proposal.unknown.iter().any(|line| line.contains("sysinit")));
}

#[test]
fn containers_are_for_their_own_templates() {
    let podman = service(
        "ExecStart={ path=/usr/bin/podman ; argv[]=/usr/bin/podman run shop ; }",
        &["/srv/a"],
    );
    assert_eq!(propose(&podman, None).unwrap_err(), Refusal::Container);
    let confined = Facts {
        confined: true,
        ..service("", &["/data/x"])
    };
    assert_eq!(propose(&confined, None).unwrap_err(), Refusal::Container);
    assert_eq!(
        propose(&service("RootDirectory=/srv/root", &[]), None).unwrap_err(),
        Refusal::Root
    );
}

#[test]
fn a_database_of_its_own() {
    let mut facts = service("", &["/var/lib/shop/pg/base", "/var/lib/shop/files"]);
    facts.programs = paths(["/usr/lib/postgresql/15/bin/postgres", "/usr/bin/java"]);
    // A database's folder that is called `log` is no folder of logs unless it was seen to be one.
    facts
        .signs
        .insert(("/var/lib/shop/derby/log".into(), Sign::Changed));
    let proposal = propose(&facts, None).expect("a proposal");
    let module = module(&proposal);
    assert_eq!(replicated(&module), ["/var/lib/shop"]);
    assert!(
        module["replicate"][0]["exclude"]
            .as_array()
            .expect("a list")
            .is_empty()
    );
    says(&proposal.unknown, "--from postgresql");
}

/// Who runs a process chooses its name, and root reads the module.
#[test]
fn names_of_processes_are_no_lines_of_the_module() {
    let mut proposal = propose(&service("", &["/srv/a"]), None).expect("a proposal");
    proposal
        .unknown
        .push("why x\n[fence]\ncommand = 1 (pid 7) is there".into());
    assert!(module(&proposal).get("fence").is_none());
}

#[test]
fn a_stopped_service_is_only_what_its_unit_says() {
    let mut facts = service("ActiveState=inactive", &[]);
    assert_eq!(propose(&facts, None).unwrap_err(), Refusal::Stopped);
    assert_eq!(
        propose(&service("", &["/var/log/shop"]), None).unwrap_err(),
        Refusal::Nothing
    );
    facts.signs = [
        ("/var/lib/shop".into(), Sign::Declared),
        ("/etc/shop".into(), Sign::Declared),
    ]
    .into();
    let proposal = propose(&facts, None).expect("a proposal");
    assert!(
        proposal.unknown[0].contains("Start it and run this again"),
        "{:?}",
        proposal.unknown
    );
    assert_eq!(replicated(&module(&proposal)), ["/var/lib/shop"]);
    let named = propose(&facts, Some("/data/shop")).expect("a proposal");
    assert_eq!(replicated(&module(&named)), ["/data/shop"]);
}

#[test]
fn where_directories_belong() {
    let data = |path: &str| match home(Path::new(path)) {
        Home::Data(top) => top.display().to_string(),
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
fn properties_are_read() {
    let text = "Id=a.service\nExecStart={ path=/a ; }\nExecStart={ path=/b ; }\nReadWritePaths=-/var/lib/a +/srv/a\nBindPaths=/srv/real:/data:rbind\n\
                DynamicUser=yes\nStateDirectory=a b/c";
    let unit = Unit::parse(text);
    assert_eq!(
        unit.paths("ReadWritePaths"),
        [Path::new("/var/lib/a"), Path::new("/srv/a")]
    );
    assert_eq!(unit.outside(Path::new("/data/x")), Path::new("/srv/real/x"));
    assert_eq!(
        unit.state(),
        [
            Path::new("/var/lib/private/a"),
            Path::new("/var/lib/private/b/c")
        ]
    );
    assert_eq!((unit.user(), unit.time("TimeoutStopUSec")), ("root", None));
}
