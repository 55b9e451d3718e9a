//! Tests the modules that `understudy protect` proposes for typical applications.

use super::profile::{Contents, Evidence, list_change_roots};
use super::*;
use crate::module::unit_properties::{Unit, is_system_unit};
use crate::protect::facts::{Port, Reach};
use cluster_config::accounts::Account;
use cluster_config::{CheckKind, FailurePolicy, Launch, Module};
use serde_json::json;
use std::time::Duration;

/// `properties` are separated by `|`, and override the defaults.
fn make_unit(name: &str, properties: &str) -> Unit {
    let defaults = "ActiveState=active|TimeoutStartUSec=1min 30s|TimeoutStopUSec=1min 30s|\
                    Requires=system.slice sysinit.target|ExecStart={ path=/usr/bin/shop ; \
                    argv[]=shop --password hunter2 ; }";
    let is_kept = |line: &&str| !properties.contains(line.split_inclusive('=').next().unwrap());
    let lines = defaults
        .split('|')
        .filter(is_kept)
        .chain(properties.split('|'));
    Unit::parse(&format!("Id={name}\n{}", Vec::from_iter(lines).join("\n")))
}

/// Returns the profile of a service that writes in the `written` directories.
fn make_profile(properties: &str, written: &[&str]) -> Profile {
    Profile {
        units: vec![make_unit("shop.service", properties)],
        evidence: written
            .iter()
            .map(|path| (path.into(), Evidence::Written))
            .collect(),
        hostname: "alpha".into(),
        ..Profile::default()
    }
}

fn make_options() -> Options {
    Options {
        nodes: ["node1", "node2"].map(str::to_owned),
        address: Some("10.0.0.100/24".into()),
        ..Options::default()
    }
}

/// Validates the proposal like `config check`.
fn load(proposal: &Proposal) -> Module {
    let dir = tempfile::tempdir().unwrap();
    let node =
        |number| format!("[[node]]\nname = 'node{number}'\naddresses = ['10.0.0.{number}']\n");
    let cluster = format!(
        "schema = 1\nname = 'demo'\nkey_file = 'key'\n{}{}",
        node(1),
        node(2)
    );
    std::fs::write(dir.path().join("cluster.toml"), cluster).unwrap();
    cluster_config::load::load_module_from_text(dir.path(), "shop", &proposal.text)
        .unwrap_or_else(|problems| panic!("{problems:?}\n{}", proposal.text))
}

/// Returns the replicated directories. Those that need confirmation end with `?`.
fn list_directories(profile: &Profile, options: &Options) -> String {
    let proposal = build_proposal(profile, options).unwrap();
    let paths = Vec::from_iter(proposal.directories.iter().map(|one| one.path.clone()));
    assert_eq!(load(&proposal).application_directories(), paths);
    let format = |one: &ProposedDirectory| {
        format!(
            "{}{}",
            one.path.display(),
            if one.is_declared { "" } else { "?" }
        )
    };
    Vec::from_iter(proposal.directories.iter().map(format)).join(" ")
}

fn make_port(unit: &str, number: u16, reach: Reach) -> Port {
    Port {
        number,
        unit: unit.into(),
        is_on_loopback: true,
        reach,
    }
}

#[test]
fn generic_module_is_short_and_has_no_command_line() {
    let mut profile = make_profile("", &["/var/lib/shop/db", "/var/log/shop"]);
    profile.settings = ["/etc/shop".into(), "/etc/default/shop".into()].into();
    profile.packages = ["shop".into()].into();
    profile.ports = [(8005, Reach::Loopback), (8080, Reach::All)]
        .map(|(number, reach)| make_port("shop.service", number, reach))
        .into();
    let contents = Contents {
        owners: ["shop:shop", ":mail"]
            .into_iter()
            .filter_map(Account::parse_owner)
            .flatten()
            .collect(),
        named_after_host: Some("/var/lib/shop/db@alpha".into()),
    };
    profile.contents.insert("/var/lib/shop".into(), contents);
    let proposal = build_proposal(&profile, &make_options()).unwrap();
    load(&proposal);
    insta::assert_snapshot!(proposal.text);
    let options = Options {
        hostname: Some(NO_HOSTNAME.into()),
        ..make_options()
    };
    assert_eq!(
        load(&build_proposal(&profile, &options).unwrap()).hostname,
        None
    );
}

/// The application's user controls the evidence.
#[test]
fn only_declared_directories_need_no_confirmation_and_system_paths_are_never_proposed() {
    let system = [
        "/",
        "/etc",
        "/etc/ssh",
        "/etc/ssl/private",
        "/etc/sudoers.d",
        "/etc/profile.d",
        "/etc/understudy",
        "/root/.ssh",
        "/home/alice/.ssh",
        "/home/bob",
        "/srv",
        "/var/lib",
        "/var/lib/dpkg",
        "/var/lib/systemd",
        "/var/mail",
        "/var/spool/cron/crontabs",
        "/usr/bin",
        "/tmp",
    ];
    let mut profile = make_profile("", &system);
    assert_eq!(
        build_proposal(&profile, &make_options()).unwrap_err(),
        Refusal::NoData
    );
    for path in [
        "/srv/other/x",
        "/var/lib/shop/a/b",
        "/etc/shop/dynamic/x",
        "/etc/shop/dynamic",
    ] {
        profile.evidence.insert((path.into(), Evidence::Written));
    }
    profile.declared = ["/var/lib/shop/a".into(), "/etc/shop".into()].into();
    assert_eq!(
        list_directories(&profile, &make_options()),
        "/etc/shop/dynamic /srv/other? /var/lib/shop/a"
    );
}

#[test]
fn operator_names_shared_and_local_directories() {
    let profile = make_profile(
        "",
        &["/srv/a/data/x", "/srv/a/index", "/srv/b", "/var/mail"],
    );
    let mut options = make_options();
    options.directories = vec!["/var/mail".into(), "/srv/a/data".into()];
    options.local_paths = vec!["/srv/b".into()];
    assert_eq!(
        list_directories(&profile, &options),
        "/srv/a/data /var/mail /srv/a/index?"
    );
    for path in [
        "/etc",
        "/etc/ssh",
        "/var",
        "/var/lib",
        "/var/log",
        "/usr",
        "/run/shop",
        "/",
    ] {
        options.directories = vec![path.into()];
        assert_eq!(
            build_proposal(&profile, &options).unwrap_err(),
            Refusal::SystemDirectory(path.into())
        );
    }
}

#[test]
fn programs_are_replicated_only_if_the_data_is_among_them() {
    let mut profile = make_profile("", &["/var/lib/shop"]);
    profile.programs = ["/opt/app/bin/server".into()].into();
    let mut add = |path: &str, evidence| {
        profile.evidence.insert((path.into(), evidence));
        list_directories(&profile, &make_options())
    };
    assert_eq!(add("/opt/app", Evidence::Owned), "/var/lib/shop?");
    assert_eq!(
        add("/opt/app/data/db", Evidence::Written),
        "/opt/app/data? /var/lib/shop?"
    );
    assert_eq!(
        add("/opt/app/conf", Evidence::Changed),
        "/opt/app? /var/lib/shop?"
    );
}

#[test]
fn cache_is_replicated_only_as_a_declared_working_directory() {
    let mut profile = make_profile("", &["/var/cache/a", "/var/lib/shop"]);
    profile.declared = ["/var/cache/a".into(), "/var/cache/b".into()].into();
    for path in ["/var/cache/b", "/var/cache/c"] {
        profile
            .evidence
            .insert((path.into(), Evidence::WorkingDirectory));
    }
    assert_eq!(
        list_directories(&profile, &make_options()),
        "/var/cache/b /var/lib/shop?"
    );
}

#[test]
fn template_is_combined_with_the_other_units() {
    let mut profile = make_profile(
        "Requires=queue.service",
        &["/var/lib/mysql/shop", "/srv/shop"],
    );
    profile.units.insert(0, make_unit("mariadb.service", ""));
    profile.ports = [
        make_port("mariadb.service", 3306, Reach::All),
        make_port("shop.service", 80, Reach::All),
    ]
    .into();
    assert_eq!(
        list_directories(&profile, &make_options()),
        "/var/lib/mysql /srv/shop?"
    );
    let proposal = build_proposal(&profile, &make_options()).unwrap();
    assert!(proposal.warnings[0].starts_with("It depends on queue.service."));
    let module = load(&proposal);
    assert_eq!(module.template, Some("mariadb"));
    assert_eq!(module.units(), ["mariadb.service", "shop.service"]);
    assert!(matches!(
        module.application.unwrap().launch,
        Launch::Scripts { .. }
    ));
    let checks = Vec::from_iter(module.checks.iter().map(|check| &*check.name));
    assert_eq!(checks, ["sql", "clients", "port-80", "clients-80"]);

    profile.ports = [make_port("mariadb.service", 3306, Reach::Loopback)].into();
    let refusal = build_proposal(&profile, &make_options()).unwrap_err();
    assert_eq!(refusal, Refusal::Unreachable("mariadb.service".into()));
    profile
        .ports
        .insert(make_port("shop.service", 80, Reach::All));
    let module = load(&build_proposal(&profile, &make_options()).unwrap());
    assert!(module.checks.iter().all(|check| check.name != "clients"));
}

#[test]
fn choice_of_a_subdirectory_does_not_hide_the_data_around_it() {
    let profile = make_profile("", &["/var/lib/shop", "/var/lib/shop/uploads"]);
    let mut options = make_options();
    options.local_paths = vec!["/var/lib/shop/uploads".into()];
    assert_eq!(list_directories(&profile, &options), "/var/lib/shop?");
    options.directories = std::mem::take(&mut options.local_paths);
    let doubts = build_proposal(&profile, &options).unwrap().doubts;
    assert!(doubts[0].contains("`--directory /var/lib/shop`"));
}

#[test]
fn settings_of_a_package_are_replicated_only_if_they_are_written() {
    let mut profile = make_profile("", &["/srv/shop"]);
    profile.packaged_settings = ["/etc/shop/shop.conf".into()].into();
    profile
        .evidence
        .insert(("/etc/shop".into(), Evidence::Owned));
    assert_eq!(list_directories(&profile, &make_options()), "/srv/shop?");
    profile
        .evidence
        .insert(("/etc/shop".into(), Evidence::Written));
    assert_eq!(
        list_directories(&profile, &make_options()),
        "/etc/shop? /srv/shop?"
    );
}

#[test]
fn service_is_not_listed_if_its_template_runs_the_server_directly() {
    let mut profile = make_profile("", &[]);
    profile.units = vec![make_unit("smbd.service", "")];
    assert_eq!(
        build_proposal(&profile, &make_options()).unwrap_err(),
        Refusal::NoData
    );
    let mut options = make_options();
    options.directories = vec!["/srv/share".into()];
    assert_eq!(
        list_directories(&profile, &options),
        "/srv/share /var/lib/samba"
    );
    assert!(
        load(&build_proposal(&profile, &options).unwrap())
            .units()
            .is_empty()
    );
    profile.units = vec![make_unit("k3s.service", "")];
    assert_eq!(
        build_proposal(&profile, &options).unwrap_err(),
        Refusal::UnprovenTemplate("k3s")
    );
}

/// Regression test: a camera that was switched off caused a failover of its recorder.
#[test]
fn service_that_systemd_restarts_only_causes_a_warning() {
    let profile = make_profile("Restart=always|TimeoutStopUSec=infinity", &["/srv/video"]);
    let module = load(&build_proposal(&profile, &make_options()).unwrap());
    assert!(matches!(module.checks[0].kind, CheckKind::Unit { .. }));
    assert_eq!(module.checks[0].on_failure, FailurePolicy::Log);
    assert_eq!(
        module.application.unwrap().stop_timeout,
        Duration::from_secs(610)
    );
}

#[test]
fn containers_are_refused() {
    let confined = Profile {
        is_confined: true,
        ..make_profile("", &["/srv/a"])
    };
    let engine = "ExecStart={ path=/usr/bin/podman ; argv[]=/usr/bin/podman run shop ; }";
    for profile in [
        confined,
        make_profile(engine, &["/srv/a"]),
        make_profile("RootDirectory=/srv/root", &[]),
    ] {
        assert_eq!(
            build_proposal(&profile, &make_options()).unwrap_err(),
            Refusal::Container("shop.service".into())
        );
    }
}

#[test]
fn names_of_directories_cannot_inject_configuration() {
    let path = "/srv/a\"] [fence] '\\";
    assert_eq!(
        list_directories(&make_profile("", &[path]), &make_options()),
        format!("{path}?")
    );
}

#[test]
fn only_the_units_of_the_system_are_reserved() {
    for unit in [
        "ssh.socket",
        "systemd-journald.service",
        "understudy.service",
        "getty@tty1.service",
    ] {
        assert!(is_system_unit(unit), "{unit}");
    }
    for unit in [
        "sshwifty.service",
        "cronicle.service",
        "docker-registry.service",
    ] {
        assert!(!is_system_unit(unit), "{unit}");
    }
}

#[test]
fn systemctl_show_properties_are_parsed() {
    let unit = Unit::parse(
        "Id=a.service\n\
         ExecStart={ path=/a b ; }\n\
         ExecStart={ path=/c ; }\n\
         ReadWritePaths=-/var/lib/a +/srv/a\n\
         BindPaths=/srv/real:/data:rbind\nDynamicUser=yes\nStateDirectory=a b/c:link",
    );
    assert_eq!(join_paths(unit.list_programs()), "/a b, /c");
    assert_eq!(
        join_paths(unit.parse_path_property("ReadWritePaths")),
        "/var/lib/a, /srv/a"
    );
    assert_eq!(
        unit.translate_to_host_path(Path::new("/data/x")),
        Path::new("/srv/real/x")
    );
    assert_eq!(
        join_paths(unit.state_directories()),
        "/var/lib/private/a, /var/lib/private/b/c"
    );
    assert_eq!(unit.parse_duration_property("TimeoutStopUSec"), None);
}

#[test]
fn plan_is_built_from_stored_facts() {
    let properties = "User=shop|ReadWritePaths=/srv/link|EnvironmentFiles=/etc/default/shop";
    let owned_by = |id: u32| json!({ "user": id, "group": id, "mode": 0o755 });
    let ports = [80, 40000].map(|number| make_port("shop.service", number, Reach::All));
    let stored = json!({
        "listed": ["shop.service"],
        "units": [make_unit("shop.service", properties)],
        "processes": [{ "unit": "shop.service", "user": 65534, "program": "/opt/shop/run" }],
        "ports": ports,
        "ephemeral_ports": { "start": 32768, "end": 60999 },
        "user_ids": { "shop": 1001 },
        "user_names": { "1001": "shop", "65534": "nobody" },
        "written_files": [
            { "path": "/srv/journal/1.log", "is_regular": true, "begins_with_text": false },
            { "path": "/srv/text/1.log", "is_regular": true, "begins_with_text": true },
            { "path": "/srv/line\nbreak/x", "is_regular": true },
            { "path": "/tmp/shop/x", "is_regular": true },
            { "path": "/srv/deleted/x" },
        ],
        "searched_directories": {
            "/etc/ssh": owned_by(1001),
            "/var/lib/other": owned_by(65534),
            "/var/lib/shop": owned_by(1001),
        },
        "packages": { "shop": ["/var", "/var/spool/orders", "/etc/shop/shop.conf"] },
        "named_directories": {
            "/srv/link": "/srv/real",
            "/var": "/var",
            "/var/spool/orders": "/var/spool/orders",
        },
        "named_files": ["/etc/default/shop", "/etc/shop/shop.conf"],
    });
    let facts: Facts = serde_json::from_str(&stored.to_string()).unwrap();
    let declared = ["/srv/real", "/var/lib/shop", "/var/spool/orders"];
    assert_eq!(
        join_paths(list_change_roots(&facts)),
        format!("/opt/shop, {}", declared.join(", "))
    );
    assert_eq!(
        list_directories(&Profile::new(&facts), &make_options()),
        format!("/srv/journal? {}", declared.join(" "))
    );
    let plan = build_plan(&facts, &Default::default(), &make_options()).unwrap();
    assert!(plan.problems.is_empty(), "{plan:?}");
    assert!(plan.warnings[0].contains("in /srv/text look like logs"));
    assert!(plan.task.text.contains("\"/etc/default/shop /etc/shop\""));
    assert_eq!(Profile::new(&facts).ports, [ports[0].clone()].into());
}
