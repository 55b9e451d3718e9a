//! Tests that every change is reported with the action that activates it.

use super::*;
use crate::tests::{CLUSTER, MODULE, TempConfigDir};
use crate::{load_cluster, load_module};

fn summarize(changes: Vec<KeyChange>) -> Vec<String> {
    let describe = |change: KeyChange| {
        let suffix = if change.coordination > Coordination::Independent {
            "!"
        } else {
            ""
        };
        format!("{change}: {:?}{suffix}", change.activation)
    };
    changes.into_iter().map(describe).collect()
}

fn compare_modules(old: &str, new: &str) -> Vec<String> {
    let dir = TempConfigDir::new();
    let [old, new] = [old, new].map(|text| {
        dir.write_module("m", text);
        load_module(dir.path(), "m", &dir.load_cluster_config())
            .unwrap_or_else(|problems| panic!("{problems:?}"))
    });
    summarize(list_module_changes(&old, &new))
}

fn compare_with_reference_cluster(new: &str) -> Vec<String> {
    let dir = TempConfigDir::new();
    let old = dir.load_cluster_config();
    dir.write_file("cluster.toml", new);
    summarize(list_cluster_changes(
        &old,
        &load_cluster(dir.path()).unwrap(),
    ))
}

#[test]
fn identical_configuration_has_no_changes() {
    assert!(compare_modules(MODULE, &format!("# comment\n{MODULE}")).is_empty());
    assert!(compare_with_reference_cluster(CLUSTER).is_empty());
}

#[test]
fn module_changes_are_classified() {
    let new = MODULE
        .replace(
            "ack = \"memory\"",
            "ack = \"disk\"\nfailback = true\nresync_max_rate = \"1MB/s\"",
        )
        .replace("\"/pg_stat_tmp/**\"", "\"/pg_stat/**\"")
        .replace("10.0.0.100/24", "10.0.0.101/24")
        .replace("stop_timeout = \"60s\"", "stop_timeout = \"90s\"")
        .replace("interval = \"5s\"", "interval = \"9s\"")
        + "[[check]]\nkind = \"ping\"\naddress = \"10.0.0.9\"\n[variables]\nX = \"1\"\n";
    assert_eq!(
        compare_modules(MODULE, &new),
        [
            "failback: changed: DaemonRestart",
            "check.ping: added: DaemonRestart",
            "check.sql: changed: DaemonRestart",
            "resync_max_rate: added: DaemonRestart",
            "ack: changed: Switchover",
            "replicate.data.exclude: changed: ModuleRestart",
            "virtual_ip.10.0.0.100: removed: Switchover",
            "virtual_ip.10.0.0.101: added: Switchover",
            "application.stop_timeout: changed: DaemonRestart",
            "variables.X: added: Switchover",
        ]
    );
}

#[test]
fn directory_changes_require_a_module_restart() {
    let with = |more: &str| MODULE.replace("[[virtual_ip]]", &format!("{more}[[virtual_ip]]"));
    let (wal, logs) = (
        "[[replicate]]\nname = \"wal\"\ndirectory = \"/wal\"\n",
        "[[replicate]]\nname = \"logs\"\ndirectory = \"/logs\"\n",
    );
    for (old, new, expected) in [
        ("", wal, "replicate.wal: added"),
        (wal, "", "replicate.wal: removed"),
        (
            &format!("{wal}{logs}"),
            &format!("{logs}{wal}"),
            "replicate (order): changed",
        ),
    ] {
        assert_eq!(
            compare_modules(&with(old), &with(new)),
            [format!("{expected}: ModuleRestart")]
        );
    }
}

/// A restart would start the application on an empty directory, because nothing moves the data.
#[test]
fn path_of_a_directory_changes_only_while_the_module_is_stopped() {
    let with = |path: &str| {
        let table = format!("[[replicate]]\nname = \"wal\"\ndirectory = \"{path}\"\n");
        MODULE.replace("[[virtual_ip]]", &format!("{table}[[virtual_ip]]"))
    };
    assert_eq!(
        compare_modules(&with("/wal"), &with("/other")),
        ["replicate.wal.directory: changed: WhileStopped"]
    );
}

#[test]
fn launch_method_changes_require_a_switchover() {
    let (top, _) = MODULE.split_once("[application]").unwrap();
    let run = format!("{top}[application]\nrun = [\"/bin/x\"]\n");
    assert_eq!(
        compare_modules(&run, top),
        ["application: removed: Switchover"]
    );
    assert_eq!(
        compare_modules(&run, &run.replace("/bin/x", "/bin/y")),
        ["application: changed: Switchover"]
    );
}

#[test]
fn cluster_changes_are_classified() {
    let (top, _) = CLUSTER.split_once("[quorum]").unwrap();
    let new = top.replace("10.1.0.2", "10.1.0.3")
        + "[times]\nsettle = \"1s\"\n[ports]\nhttp = 81\n\
           [notify]\nwebhook = \"http://10.0.0.9/\"\n[fence]\ncommand = [\"/bin/true\"]\n";
    assert_eq!(
        compare_with_reference_cluster(&new),
        [
            "notify.webhook: added: Reload",
            "ports.http: changed: DaemonRestart",
            "node.node2.addresses: changed: DaemonRestart!",
            "quorum: removed: DaemonRestart!",
            "fence: added: DaemonRestart!",
            "times.settle: changed: DaemonRestart!",
        ]
    );
}

#[test]
fn nodes_can_only_be_appended() {
    let third = "[[node]]\nname = \"node3\"\naddresses = [\"10.0.0.3\", \"10.1.0.3\"]\n[quorum]";
    assert_eq!(
        compare_with_reference_cluster(&CLUSTER.replace("[quorum]", third)),
        ["node.node3: added: DaemonRestart"]
    );
    assert_eq!(
        compare_with_reference_cluster(&CLUSTER.replace("node2", "other")),
        ["node.node2: removed: Unsupported"]
    );
}
