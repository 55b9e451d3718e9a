//! Tests the comparison and the plans of `align` on inventories, without a host.

use super::align::plan::{Alignment, plan_alignment};
use super::compare::{Host, Hosts, list_differences};
use super::conditions::list_conditions;
use super::ledger::{self, Finding};
use super::limits::GRACE_PERIOD;
use cluster_api::align::{AlignRequest, HostChange};
use cluster_api::hosts::{
    Access, Content, DifferenceRecord, FileEntry, Group, Inventory, Login, Needs, Package,
    PackageManager, Standing, User,
};
use cluster_config::accounts::AccountKind;
use std::path::Path;
use std::time::{Duration, SystemTime};

const MODULE: &str = "shop";
const NAMES: [&str; 2] = ["a", "b"];

pub(crate) fn make_file(digest: &str) -> FileEntry {
    FileEntry {
        content: Content::File {
            digest: digest.into(),
            can_copy: true,
        },
        access: Access {
            user: "root".into(),
            group: "root".into(),
            mode: 0o644,
        },
        package: None,
        is_parked: false,
    }
}

fn write(host: &mut Inventory, path: &str, digest: &str) {
    for parent in Path::new(path).ancestors().skip(1) {
        let directory = FileEntry {
            content: Content::Directory,
            ..make_file("")
        };
        if host.covers(parent) {
            host.files.entry(parent.into()).or_insert(directory);
        }
    }
    host.files.insert(path.into(), make_file(digest));
}

fn entry<'a>(host: &'a mut Inventory, path: &str) -> &'a mut FileEntry {
    host.files.get_mut(Path::new(path)).unwrap()
}

/// Installs a package with one configuration file.
fn install(host: &mut Inventory, name: &str, version: &str) {
    let package = Package {
        version: version.into(),
        is_dependency: false,
    };
    host.software.packages.insert(name.into(), package);
    let path = format!("/etc/{name}/{name}.conf");
    write(host, &path, version);
    entry(host, &path).package = Some(name.into());
}

fn add_user(host: &mut Inventory, name: &str, id: u32) {
    let login = Login {
        group: name.into(),
        home: format!("/home/{name}"),
        shell: "/bin/sh".into(),
    };
    let user = User {
        id,
        login,
        ..User::default()
    };
    host.users.insert(name.into(), user);
    let members = Default::default();
    host.groups.insert(name.into(), Group { id, members });
}

/// Two hosts with one module, and the records that each keeps.
struct Pair {
    hosts: [Inventory; 2],
    records: [Option<Vec<DifferenceRecord>>; 2],
    now: SystemTime,
}

impl Pair {
    /// Returns equal hosts, which have not been compared yet.
    fn new() -> Pair {
        let mut host = Inventory::default();
        host.roots.insert("/etc".into());
        host.needs.insert(MODULE.into(), Needs::default());
        host.software.manager = Some(PackageManager::Dpkg);
        add_user(&mut host, "root", 0);
        install(&mut host, "base", "1");
        Pair {
            hosts: [host.clone(), host],
            records: [None, None],
            now: SystemTime::UNIX_EPOCH + Duration::from_hours(1000),
        }
    }

    fn compared() -> Pair {
        let mut pair = Pair::new();
        assert!(pair.report().is_empty());
        pair
    }

    fn needs(&mut self) -> &mut Needs {
        self.hosts[0].needs.get_mut(MODULE).unwrap()
    }

    fn view(&self, node: usize) -> Hosts<'_> {
        let [local, peer] = [node, 1 - node].map(|index| Host {
            name: NAMES[index],
            inventory: &self.hosts[index],
        });
        Hosts { local, peer }
    }

    fn compare_on(&mut self, node: usize) -> Vec<Finding> {
        let hosts = self.view(node);
        let ledgers = [node, 1 - node].map(|index| self.records[index].as_deref());
        let findings = ledger::review(list_differences(hosts), ledgers, self.now);
        let records = ledger::build_records(hosts, &findings, ledgers[0].unwrap_or_default());
        self.records[node] = Some(records);
        findings
    }

    /// Returns a line `CODE NAME` for each reported difference. Both nodes must report the same.
    fn report(&mut self) -> Vec<String> {
        let [first, second] = [0, 1].map(|node| {
            let findings = self.compare_on(node);
            list_conditions(self.view(node), MODULE, &findings, self.now - GRACE_PERIOD)
        });
        assert_eq!(first, second);

        let mut lines = Vec::new();
        for condition in first {
            for path in condition.paths {
                let name = path.split(" (").next().unwrap();
                lines.push(format!("{} {name}", condition.code));
            }
        }
        lines
    }

    fn plan(&mut self, request: &AlignRequest) -> Alignment {
        let findings = self.compare_on(0);
        plan_alignment(self.view(0), &findings, request).unwrap()
    }

    /// Returns the names that `align` would change.
    fn list_changes(&mut self, names: &[&str]) -> Vec<String> {
        let request = AlignRequest {
            names: names.iter().map(|name| name.to_string()).collect(),
            ..AlignRequest::default()
        };
        let changes = self.plan(&request).plan.changes;
        changes.into_iter().map(|item| item.name).collect()
    }
}

#[test]
fn new_difference_is_a_note_and_then_a_warning_even_if_it_keeps_changing() {
    let mut pair = Pair::compared();
    write(&mut pair.hosts[0], "/etc/certs/shop.pem", "1");
    assert_eq!(pair.report(), ["hosts_changed /etc/certs/shop.pem"]);

    pair.now += GRACE_PERIOD;
    write(&mut pair.hosts[0], "/etc/certs/shop.pem", "2");
    assert_eq!(pair.report(), ["hosts_differ /etc/certs/shop.pem"]);

    write(&mut pair.hosts[1], "/etc/certs/shop.pem", "2");
    assert!(pair.report().is_empty());
}

#[test]
fn initial_difference_is_accepted_until_it_changes_or_is_needed() {
    let mut pair = Pair::new();
    for path in ["/etc/changed", "/etc/read", "/etc/owned", "/etc/hosts"] {
        write(&mut pair.hosts[0], path, "1");
    }
    entry(&mut pair.hosts[0], "/etc/owned").access.group = "www".into();
    assert!(pair.report().is_empty());

    write(&mut pair.hosts[0], "/etc/changed", "2");
    pair.needs().used_files = ["/etc/read".into(), "/etc/hosts".into()].into();
    pair.needs().users.insert("www".into());
    let expected = [
        "drift /etc/owned",
        "drift /etc/read",
        "hosts_changed /etc/changed",
    ];
    assert_eq!(pair.report(), expected);
}

/// Regression test: an extension and a locale that a database used were accepted unasked.
#[test]
fn plug_ins_and_locales_of_a_template_are_needed() {
    let mut pair = Pair::new();
    pair.needs().application = Some("postgresql".into());
    for name in [
        "postgresql-15-ip4r",
        "postgresql15-contrib",
        "postgresql-doc-15",
        "vim",
    ] {
        install(&mut pair.hosts[0], name, "1");
    }
    pair.hosts[0].software.locales.insert("de_DE.utf8".into());
    let expected = [
        "drift package:postgresql-15-ip4r",
        "drift package:postgresql15-contrib",
        "drift locale:de_DE.utf8",
    ];
    assert_eq!(pair.report(), expected);
}

/// Regression test: a certificate authority could not sign without its empty `newcerts`.
#[test]
fn empty_directory_is_copied_with_its_parent_and_reported_if_it_is_needed() {
    let mut pair = Pair::compared();
    write(&mut pair.hosts[0], "/etc/ca/newcerts/file", "1");
    pair.hosts[0]
        .files
        .remove(Path::new("/etc/ca/newcerts/file"));
    assert!(pair.report().is_empty());
    assert!(pair.list_changes(&[]).is_empty());
    assert_eq!(pair.list_changes(&["/etc/ca"]), ["/etc/ca/newcerts"]);

    pair.needs().files.insert("/etc/ca".into());
    assert_eq!(pair.list_changes(&[]), ["/etc/ca/newcerts"]);
    pair.now += GRACE_PERIOD;
    assert_eq!(pair.report(), ["drift /etc/ca/newcerts"]);

    pair.needs().local_paths.insert("/etc/ca/newcerts".into());
    pair.hosts[1].needs = pair.hosts[0].needs.clone();
    assert!(pair.list_changes(&["/etc/ca"]).is_empty());
}

/// Regression test: k3s created `/etc/rancher/k3s` for its own kubeconfig, and that was drift.
#[test]
fn directory_with_only_local_files_is_no_drift() {
    let mut pair = Pair::compared();
    let local = Path::new("/etc/rancher/k3s/k3s.yaml");
    pair.needs().files.insert("/etc/rancher".into());
    pair.needs().local_paths.insert(local.into());
    pair.hosts[1].needs = pair.hosts[0].needs.clone();
    write(&mut pair.hosts[0], "/etc/rancher/k3s/k3s.yaml", "1");
    pair.hosts[0].files.remove(local);

    pair.report();
    pair.now += GRACE_PERIOD;
    assert!(pair.report().is_empty());

    write(&mut pair.hosts[0], "/etc/rancher/k3s/config.yaml", "1");
    assert_eq!(pair.report(), ["drift /etc/rancher/k3s/config.yaml"]);
}

/// Regression test: a mail user's account was locked on the standby, and that was accepted.
#[test]
fn password_of_an_owner_is_needed() {
    let mut pair = Pair::new();
    for (name, id) in [("anna", 1000), ("admin", 1001)] {
        for host in &mut pair.hosts {
            add_user(host, name, id);
        }
        pair.hosts[0].users.get_mut(name).unwrap().password = "1".into();
    }
    let owner = cluster_config::accounts::Account::new(AccountKind::User, "anna");
    pair.needs().owners.extend(owner);
    assert_eq!(pair.report(), ["drift password:anna"]);
}

/// Regression test: `protect` asked to align the settings of an independent PostgreSQL cluster.
#[test]
fn only_owned_files_of_another_postgresql_cluster_are_not_needed() {
    let mut pair = Pair::new();
    pair.needs().users.insert("postgres".into());
    for (host, digest) in pair.hosts.iter_mut().zip(["1", "2"]) {
        for (path, digest) in [
            ("/etc/postgresql/15/shop/postgresql.conf", "equal"),
            ("/etc/postgresql/15/keys/server.key", digest),
            ("/etc/postgresql/16/main/postgresql.conf", "equal"),
            ("/etc/postgresql/16/main/conf.d/port.conf", digest),
            ("/etc/saved/15/shop/postgresql.conf", digest),
        ] {
            write(host, path, digest);
            entry(host, path).access.user = "postgres".into();
        }
    }
    let all = [
        "drift /etc/postgresql/15/keys/server.key",
        "drift /etc/postgresql/16/main/conf.d/port.conf",
        "drift /etc/saved/15/shop/postgresql.conf",
    ];
    assert_eq!(pair.report(), all);

    pair.needs().files.insert("/etc/postgresql/15/shop".into());
    assert_eq!(pair.report(), [all[0], all[2]]);

    let included = "/etc/postgresql/16/main/conf.d/port.conf";
    pair.needs().used_files.insert(included.into());
    assert_eq!(pair.report(), all);
}

/// Regression test: `align` on the unpatched node restored withdrawn authorities.
#[test]
fn older_trust_store_is_not_copied() {
    let mut pair = Pair::compared();
    for (host, version) in pair.hosts.iter_mut().zip(["1", "2"]) {
        install(host, "ca-certificates", version);
        write(host, "/etc/ssl/certs/ca-certificates.crt", version);
        write(host, "/etc/ssl/certs/shop.pem", version);
    }
    assert_eq!(pair.list_changes(&[]), ["/etc/ssl/certs/shop.pem"]);

    install(&mut pair.hosts[0], "ca-certificates", "2");
    assert_eq!(pair.list_changes(&[]).len(), 2);
}

#[test]
fn difference_that_returns_is_no_longer_accepted() {
    let mut pair = Pair::new();
    install(&mut pair.hosts[0], "plugin", "1");
    assert!(pair.report().is_empty());

    let without_plugin = pair.hosts[1].clone();
    install(&mut pair.hosts[1], "plugin", "1");
    assert!(pair.report().is_empty());
    pair.hosts[1] = without_plugin;
    assert_eq!(pair.report(), ["hosts_changed package:plugin"]);
}

#[test]
fn replaced_server_does_not_get_its_differences_accepted() {
    let mut pair = Pair::compared();
    write(&mut pair.hosts[0], "/etc/key", "1");
    pair.records[1] = None;
    assert_ne!(pair.compare_on(1)[0].standing, Standing::Initial);
    assert_eq!(pair.list_changes(&[]), ["/etc/key"]);
}

#[test]
fn patching_in_turn_and_unrelated_tools_cause_no_warning() {
    let mut pair = Pair::new();
    pair.needs().packages.insert("base".into());
    install(&mut pair.hosts[1], "raid-tool", "1");
    pair.hosts.iter_mut().for_each(|it| install(it, "vim", "1"));
    assert!(pair.report().is_empty());

    install(&mut pair.hosts[1], "raid-tool", "2");
    install(&mut pair.hosts[1], "linux-image-2", "2");
    install(&mut pair.hosts[1], "vim", "2");
    install(&mut pair.hosts[1], "base", "2");
    let notes = ["hosts_changed package:base", "hosts_changed package:vim"];
    assert_eq!(pair.report(), notes);

    pair.now += GRACE_PERIOD;
    let expected = ["drift package:base", "hosts_changed package:vim"];
    assert_eq!(pair.report(), expected);
}

#[test]
fn deleted_or_edited_configuration_file_is_not_explained_by_its_package() {
    let path = "/etc/base/base.conf";
    let changes: [fn(&mut Inventory, &str); 3] = [
        |host, path| drop(host.files.remove(Path::new(path))),
        |host, path| write(host, path, "edited"),
        |host, path| entry(host, path).access.mode = 0o600,
    ];
    for change in changes {
        let mut pair = Pair::compared();
        change(&mut pair.hosts[1], path);
        assert_eq!(pair.report(), [format!("hosts_changed {path}")]);
    }
}

#[test]
fn files_that_cannot_be_read_are_not_equal() {
    let mut pair = Pair::compared();
    for host in &mut pair.hosts {
        write(host, "/etc/key", "");
        entry(host, "/etc/key").content = Content::Unreadable("I/O error".into());
    }
    assert_eq!(pair.report(), ["hosts_changed /etc/key"]);
    assert!(pair.list_changes(&["/etc/key"]).is_empty());
}

#[test]
fn local_path_of_one_module_does_not_hide_the_settings_of_another() {
    let mut pair = Pair::compared();
    let other = Needs {
        local_paths: ["/etc/db".into()].into(),
        ..Needs::default()
    };
    pair.hosts[0].needs.insert("other".into(), other);
    write(&mut pair.hosts[0], "/etc/db/shop.cnf", "1");
    assert!(pair.report().is_empty());
    assert!(pair.list_changes(&["/etc/db"]).is_empty());

    pair.needs().files.insert("/etc/db".into());
    assert_eq!(pair.report(), ["drift /etc/db/shop.cnf"]);
}

#[test]
fn id_that_owns_files_and_means_two_accounts_is_never_accepted() {
    let mut pair = Pair::new();
    add_user(&mut pair.hosts[0], "anna", 1001);
    add_user(&mut pair.hosts[1], "ben", 1001);
    assert!(pair.report().is_empty());

    pair.needs().owner_ids.insert((AccountKind::User, 1001));
    let expected = ["takeover_obstacle user:anna", "takeover_obstacle user:ben"];
    assert_eq!(pair.report(), expected);

    let acceptance = AlignRequest {
        accepts: true,
        ..AlignRequest::default()
    };
    assert!(pair.plan(&acceptance).acceptances.is_empty());
    let alignment = pair.plan(&AlignRequest::default());
    assert!(alignment.steps.is_empty());
    let commands = alignment.plan.advice[0].commands.join("\n");
    assert!(commands.contains("usermod -u 59999 ben") && !commands.contains("useradd"));
}

#[test]
fn risky_changes_need_their_names() {
    let mut pair = Pair::compared();
    for host in &mut pair.hosts {
        add_user(host, "admin1", 1000);
        add_user(host, "sudo", 27);
    }
    let [ours, theirs] = &mut pair.hosts;
    for path in ["/etc/pam.d/sshd", "/etc/sudoers.d/a", "/etc/nftables.conf"] {
        write(ours, path, "1");
    }
    write(ours, "/etc/systemd/system/a.target.wants/a.service", "1");
    write(theirs, "/etc/tool/settings", "1");
    add_user(theirs, "ben", 1002);
    ours.users.get_mut("admin1").unwrap().password = "1".into();
    ours.users.get_mut("admin1").unwrap().login.shell = "/bin/bash".into();
    let sudo = ours.groups.get_mut("sudo").unwrap();
    sudo.members.insert("admin1".into());

    assert!(pair.list_changes(&[]).is_empty());
    assert!(pair.list_changes(&["/etc", "/etc/systemd"]).is_empty());
    assert!(pair.list_changes(&["user:ben"]).is_empty());
    assert_eq!(pair.list_changes(&["/etc/pam.d"]), ["/etc/pam.d/sshd"]);
    assert_eq!(pair.list_changes(&["/etc/tool"]), ["/etc/tool/settings"]);
    for name in ["password:admin1", "login:admin1", "member:admin1:sudo"] {
        assert_eq!(pair.list_changes(&[name]), [name]);
    }
}

#[test]
fn account_is_created_before_its_files_and_their_directories() {
    let mut pair = Pair::compared();
    add_user(&mut pair.hosts[0], "anna", 1001);
    write(&mut pair.hosts[0], "/etc/anna/keys/key", "1");
    entry(&mut pair.hosts[0], "/etc/anna").access.user = "anna".into();
    assert!(pair.list_changes(&["/etc/anna"]).is_empty());

    let steps = pair.plan(&AlignRequest::default()).steps;
    let changes = Vec::from_iter(steps.iter().map(|(_, change)| change));
    assert!(matches!(
        changes[..],
        [
            HostChange::CreateGroup { id: 1001, .. },
            HostChange::CreateUser { id: 1001, .. },
            HostChange::SetDirectory { .. },
            HostChange::SetDirectory { .. },
            HostChange::WriteFile { .. }
        ]
    ));
}

#[test]
fn copied_job_is_inactive_and_reported_until_it_is_declared() {
    let job = "/etc/cron.d/report";
    let mut pair = Pair::compared();
    write(&mut pair.hosts[0], job, "1");
    let find_target = |alignment: Alignment| {
        let mut changes = alignment.steps.into_iter().map(|(_, change)| change);
        changes.find_map(|change| match change {
            HostChange::WriteFile { path, .. } => Some(path.display().to_string()),
            _ => None,
        })
    };
    let target = find_target(pair.plan(&AlignRequest::default()));
    assert_eq!(target.unwrap(), "/etc/cron.d/.report.understudy");

    write(&mut pair.hosts[1], job, "1");
    entry(&mut pair.hosts[1], job).is_parked = true;
    assert_eq!(pair.report(), [format!("hosts_changed {job}")]);
    assert!(pair.list_changes(&[job]).is_empty());
    let both = AlignRequest {
        both: vec![job.into()],
        ..AlignRequest::default()
    };
    assert_eq!(find_target(pair.plan(&both)).unwrap(), job);

    for host in &mut pair.hosts {
        host.needs.get_mut(MODULE).unwrap().jobs.insert(job.into());
    }
    assert!(pair.report().is_empty());
}

#[test]
fn unknown_name_is_refused_and_a_plan_changes_with_the_content() {
    let mut pair = Pair::compared();
    write(&mut pair.hosts[0], "/etc/key", "1");
    let first = pair.plan(&AlignRequest::default()).plan.id;
    write(&mut pair.hosts[0], "/etc/key", "2");
    assert_ne!(pair.plan(&AlignRequest::default()).plan.id, first);

    for name in ["/etc/kye", "/var/lib", "user:nobody", "key"] {
        let request = AlignRequest {
            names: vec![name.into()],
            ..AlignRequest::default()
        };
        assert!(
            plan_alignment(pair.view(0), &[], &request).is_err(),
            "{name}"
        );
    }
}

/// Regression test: the file was written through the link, and replaced one of PAM.
#[test]
fn nothing_is_copied_below_a_link_or_under_an_escaped_name() {
    let mut pair = Pair::compared();
    write(&mut pair.hosts[0], "/etc/app/su", "1");
    write(&mut pair.hosts[1], "/etc/app", "");
    entry(&mut pair.hosts[1], "/etc/app").content = Content::Link("/etc/pam.d".into());
    write(&mut pair.hosts[0], "/etc/\u{fffd}b\\xfcro", "1");
    assert!(pair.list_changes(&["/etc", "/etc/app/su"]).is_empty());
}

#[test]
fn masks_alternatives_and_the_boot_need_their_names() {
    let mut pair = Pair::compared();
    for (path, target) in [
        ("/etc/alternatives/awk", "/usr/bin/gawk"),
        ("/etc/systemd/system/cron.service", "/dev/null"),
        ("/etc/systemd/system/default.target", "rescue.target"),
    ] {
        write(&mut pair.hosts[0], path, "");
        entry(&mut pair.hosts[0], path).content = Content::Link(target.into());
        assert!(pair.list_changes(&[]).is_empty());
        assert_eq!(pair.list_changes(&[path]), [path]);
    }
}

/// Regression test: the advice was to change the ID of the account that owns the data.
#[test]
fn second_name_for_an_id_is_no_conflict() {
    let mut pair = Pair::compared();
    pair.needs().owner_ids.insert((AccountKind::User, 0));
    add_user(&mut pair.hosts[0], "toor", 0);
    let notes = ["hosts_changed user:toor", "hosts_changed group:toor"];
    assert_eq!(pair.report(), notes);
    let alignment = pair.plan(&AlignRequest::default());
    assert!(alignment.steps.is_empty() && alignment.plan.advice.is_empty());
}

/// Regression test: the password database of Cyrus was accepted.
#[test]
fn file_of_a_supplementary_group_is_needed() {
    let mut pair = Pair::new();
    pair.needs().users.insert("cyrus".into());
    for (host, digest) in pair.hosts.iter_mut().zip(["1", "2"]) {
        add_user(host, "sasl", 45);
        let group = host.groups.get_mut("sasl").unwrap();
        group.members.insert("cyrus".into());
        write(host, "/etc/sasldb2", digest);
        entry(host, "/etc/sasldb2").access.group = "sasl".into();
    }
    assert_eq!(pair.report(), ["drift /etc/sasldb2"]);
}

/// Regression test: a page that was added to `/usr/share/nginx/html` was not compared.
#[test]
fn added_page_is_reported_and_copied_but_another_version_is_not() {
    let [index, page] = ["/usr/share/web/index.html", "/usr/share/web/page.html"];
    let mut pair = Pair::compared();
    for (host, version) in pair.hosts.iter_mut().zip(["1", "2"]) {
        host.roots.insert("/usr/share/web".into());
        install(host, "web", version);
        for path in [index, &format!("/usr/share/web/{version}.css")] {
            write(host, path, version);
            entry(host, path).package = Some("web".into());
        }
    }
    pair.report();
    write(&mut pair.hosts[0], page, "1");
    pair.report();

    pair.now += GRACE_PERIOD;
    let expected = [&format!("hosts_differ {page}"), "hosts_changed package:web"];
    assert_eq!(pair.report(), expected);
    assert_eq!(pair.list_changes(&[]), [page]);

    // The package of a declared file is unknown.
    pair.needs().files.insert(page.into());
    assert!(pair.list_changes(&[]).is_empty());
}

#[test]
fn installation_is_a_directory_of_one_application() {
    for (program, expected) in [
        ("/opt/shop/bin/server", Some("/opt/shop")),
        ("/usr/local/shop/server", Some("/usr/local/shop")),
        ("/opt/shop.jar", None),
        ("/usr/local/bin/shop", None),
        ("/home/shop/server", None),
    ] {
        let found = super::places::find_installation(program.as_ref());
        assert_eq!(found, expected.map(Path::new), "{program}");
    }
}
