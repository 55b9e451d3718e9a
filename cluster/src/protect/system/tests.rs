use super::files::{self, Candidate};
use super::plan::{Planner, choose_size};
use super::survey::{Exceptions, Survey};
use super::units::{ObservedUnit, Placement, UnitChoices, parse_listen_property};
use crate::module::unit_properties::Unit;
use crate::protect::plan::Options;
use cluster_api::hosts::User;
use cluster_api::protect::{ProtectionPlan, TrialReport};
use fsrepl::engine::mount::mountinfo::read_mountinfo;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

const GIB: u64 = 1 << 30;

/// Returns a running unit. `properties` are separated by `|`.
fn build_unit(name: &str, properties: &str) -> ObservedUnit {
    let mut text = properties.replace('|', "\n");
    text += &format!("\nId={name}\nLoadState=loaded");
    if !text.contains("ActiveState") {
        text += "\nActiveState=active";
    }
    let properties = Unit::parse(&text);
    ObservedUnit {
        ports: parse_listen_property(properties.get_property("Listen")),
        commands: properties.get_property("Commands").to_owned(),
        properties,
        ..ObservedUnit::default()
    }
}

fn place(unit: &ObservedUnit) -> Placement {
    let choices = UnitChoices {
        kept: BTreeSet::from(["agent@".into()]),
        moved: BTreeSet::from(["forced".into()]),
    };
    unit.place(&choices, &BTreeSet::from([1001]))
}

fn build_plan(mut survey: Survey, units: Vec<ObservedUnit>, peer: TrialReport) -> ProtectionPlan {
    survey.units = units.into_iter().map(|unit| (place(&unit), unit)).collect();
    let mut trials = [TrialReport::default(), peer];
    trials.iter_mut().for_each(|it| it.free_bytes = 100 * GIB);
    let postgres = User {
        id: 101,
        ..User::default()
    };
    trials[0]
        .inventory
        .users
        .insert("postgres".into(), postgres);

    let options = Options {
        name: "box".into(),
        nodes: ["a".into(), "b".into()],
        ..Options::default()
    };
    let planner = Planner {
        survey: &survey,
        exceptions: &Exceptions::default(),
        options: &options,
        trials: &trials,
        image_directory: "/images".into(),
    };
    planner.build_plan().unwrap()
}

#[test]
fn unit_moves_unless_it_is_known_to_be_the_nodes() {
    use Placement::{Both, Node, Nowhere, System};
    for (name, properties, expected) in [
        ("never-heard-of.service", "", System),
        (
            "a.service",
            "ActiveState=inactive|TriggeredBy=a.timer",
            System,
        ),
        ("a.service", "ActiveState=inactive", Nowhere),
        ("chrony.service", "", Node),
        ("lvm2-monitor.service", "", Node),
        ("understudy-app-db-server.service", "", Node),
        ("agent@one.service", "", Node),
        ("agent.service", "", System),
        ("cron.service", "", Both),
        ("kmod.service", "DefaultDependencies=no", Both),
        (
            "own.service",
            "DefaultDependencies=no|FragmentPath=/etc/own",
            System,
        ),
        ("forced.service", "DefaultDependencies=no", System),
        ("apt-cacher-ng.service", "", System),
        ("cloud-backup.timer", "", System),
        ("rsyslog.service", "", Both),
        ("rsyslog.service", "Listen=0.0.0.0:514 (Datagram)", System),
        ("user@1000.service", "", Both),
        ("user@1001.service", "", System),
    ] {
        let found = place(&build_unit(name, properties));
        assert_eq!(found, expected, "{name} {properties}");
    }
}

#[test]
fn unit_that_cannot_work_inside_is_refused_with_the_reason() {
    let mut modem = build_unit("fax.service", "");
    modem.devices = BTreeSet::from(["null".into(), "ttyS0".into()]);
    for (unit, expected) in [
        (modem, "needs the device /dev/ttyS0"),
        (
            build_unit("wg-quick@wg0.service", ""),
            "configures the network",
        ),
        (
            build_unit("nfs-server.service", "DefaultDependencies=no"),
            "in the kernel",
        ),
        (
            build_unit("a.service", "Commands=/sbin/modprobe tun"),
            "kernel with `modprobe`",
        ),
        (
            build_unit("a.service", "Commands=ip route add x"),
            "with `ip`",
        ),
        (build_unit("a.service", "Commands=ip route show # nft"), ""),
        (build_unit("a.service", "Transient=yes"), "no unit file"),
        (
            build_unit("a.service", "ActiveState=failed|WantedBy=b"),
            "has failed",
        ),
        (
            build_unit("a.socket", "Listen=10.0.0.1:80 (Stream)"),
            "only on 10.0.0.1:80",
        ),
        (
            build_unit(
                "a.socket",
                "Listen=10.0.0.1:53 (Stream)|Listen=[::1]:53 (Stream)",
            ),
            "",
        ),
    ] {
        let survey = Survey {
            addresses: BTreeSet::from(["10.0.0.1".parse().unwrap()]),
            ..Survey::default()
        };
        let problems = build_plan(survey, vec![unit], TrialReport::default()).problems;
        assert_eq!(
            problems.len(),
            usize::from(!expected.is_empty()),
            "{expected}"
        );
        assert!(
            problems.iter().all(|it| it.text.contains(expected)),
            "{problems:?}"
        );
    }
}

#[test]
fn ports_and_ids_of_the_peer_are_problems() {
    let mut peer = TrialReport {
        ports: parse_listen_property("127.0.0.1:25 (Stream)"),
        ..TrialReport::default()
    };
    let sshd = User {
        id: 101,
        ..User::default()
    };
    peer.inventory.users.insert("sshd".into(), sshd);

    let units = vec![build_unit("mail.socket", "Listen=[::]:25 (Stream)")];
    let problems = build_plan(Survey::default(), units, peer).problems;
    assert!(
        problems[0]
            .text
            .contains("postgres in the system and sshd on b")
    );
    assert!(problems[0].commands.iter().any(|it| it.contains("usermod")));
    assert!(problems[1].text.contains("TCP 25"), "{problems:?}");
}

#[test]
fn name_server_keeps_resolving_its_own_names() {
    for (name_server, expected) in [("127.0.0.1", "no"), ("10.0.0.254", "yes")] {
        let survey = Survey {
            name_servers: BTreeSet::from([name_server.parse().unwrap()]),
            ..Survey::default()
        };
        let units = vec![build_unit("dns.socket", "Listen=0.0.0.0:53 (Datagram)")];
        let text = build_plan(survey, units, TrialReport::default()).task.text;
        assert!(text.contains(&format!("NODE_RESOLVER = \"{expected}\"")));
    }
}

#[test]
fn only_data_that_the_node_does_not_need_is_set_aside() {
    let candidate = |path: &str, owner, package: &str| Candidate {
        path: path.into(),
        is_data_by_place: !path.starts_with("/var/lib"),
        owner_ids: BTreeSet::from([owner]),
        packages: package.split_whitespace().map(str::to_owned).collect(),
    };
    let survey = Survey {
        uses_dpkg: true,
        candidates: vec![
            candidate("/srv/share", 0, ""),
            candidate("/opt/agent", 0, ""),
            candidate("/srv/agent", 0, ""),
            candidate("/var/lib/samba", 0, "samba samba-common"),
            candidate("/var/lib/redmine", 33, "redmine"),
            candidate("/var/lib/krb5kdc", 0, "krb5-kdc"),
            candidate("/var/lib/mysql", 105, ""),
            candidate("/var/lib/misc", 0, "base-files krb5-kdc"),
            candidate("/var/lib/apt", 0, "apt"),
        ],
        ..Survey::default()
    };
    let agent = "ExecStart={ path=/opt/agent/run ; }|Commands=echo >>/srv/agent/out";
    let mut units = vec![build_unit("agent@x.service", agent)];
    for (package, user) in [
        ("apache2", 33),
        ("krb5-kdc", 0),
        ("mariadb-server", 105),
        ("rsync", 0),
        ("samba", 0),
    ] {
        let mut unit = build_unit(&format!("{package}.service"), "");
        unit.user_ids = BTreeSet::from([0, user]);
        unit.packages = BTreeSet::from([package.into()]);
        units.push(unit);
    }

    let plan = build_plan(survey, units, TrialReport::default());
    let server = plan.task.server.unwrap();
    let expected = [
        "/srv/share",
        "/var/lib/krb5kdc",
        "/var/lib/mysql",
        "/var/lib/redmine",
        "/var/lib/samba",
    ];
    assert!(server.old_data.iter().eq(expected.map(Path::new)));
    let held = [
        "apache2",
        "krb5-kdc",
        "mariadb-server",
        "redmine",
        "samba",
        "samba-common",
    ];
    assert!(plan.warnings[0].contains("use /opt/agent, /srv/agent."));
    assert!(server.packages.iter().eq(held));
}

#[test]
fn file_systems_are_copied_once_or_refused() {
    let table = tempfile::NamedTempFile::new().unwrap();
    let lines = [
        "1 0 8:1 /@ / rw - btrfs /dev/a rw",
        "2 1 8:1 /@home /home rw - btrfs /dev/a rw",
        "3 1 8:2 / /data rw - xfs /dev/b rw",
        "4 1 8:2 /www /var/www rw - xfs /dev/b rw",
        "5 1 0:5 / /mnt/nas rw - nfs4 nas:/ rw",
        "6 1 0:6 / /tmp rw - tmpfs none rw",
        "7 1 8:3 / /boot rw - vfat /dev/c rw",
        "8 1 8:1 /@/opt /opt ro - btrfs /dev/a rw",
    ];
    std::fs::write(&table, lines.join("\n") + "\n").unwrap();

    let mounts = read_mountinfo(table.path()).unwrap();
    let choices = files::choose_mounts(&mounts, &BTreeSet::from(["/boot".into()]));
    let copied = ["/", "/data", "/home", "/opt"];
    assert!(choices.copied.iter().eq(copied.map(Path::new)));
    assert_eq!(choices.transient, BTreeSet::from([PathBuf::from("/tmp")]));
    let reasons = choices.refused.iter().map(|(_, reason)| reason);
    assert!(reasons.eq([
        "is a bind mount of /data/www",
        "is a file system of type nfs4"
    ]));
}

#[test]
fn volume_has_room_to_grow_unless_a_disk_is_too_small() {
    assert_eq!(choose_size(GIB, 100 * GIB), 5 * GIB);
    assert_eq!(choose_size(20 * GIB, 100 * GIB), 40 * GIB);
    assert_eq!(choose_size(20 * GIB, 45 * GIB), 30 * GIB);
    assert!(choose_size(20 * GIB, GIB) > 24 * GIB);
}

#[test]
fn only_added_lines_of_the_crontab_are_jobs() {
    let standard =
        "SHELL=/bin/sh\n# 1 1 * * * root a\n17 * * * * root run-parts /etc/cron.hourly\n";
    assert!(!files::has_custom_jobs(standard));
    assert!(files::has_custom_jobs(&format!(
        "{standard} @daily root backup"
    )));
}
