//! Tests that a reload reports every change together with the time at which it takes effect.

use super::*;
use crate::tests::{CLUSTER, MODULE, TempConfigDir};
use crate::{load_cluster, load_module};

fn load_module_from_text(text: &str) -> Module {
    let dir = TempConfigDir::new();
    dir.write_module("m", text);
    let mut module = load_module(dir.path(), "m", &dir.load_cluster_config())
        .unwrap_or_else(|problems| panic!("{problems:?}"));
    // Make the script paths relative, so that different temporary directories do not count as a
    // change.
    let module_dir = module.dir.clone();
    if let Some(application) = &mut module.application
        && let crate::Launch::Scripts { start, stop } = &mut application.launch
    {
        (*start, *stop) = (
            start.strip_prefix(&module_dir).unwrap().into(),
            stop.strip_prefix(&module_dir).unwrap().into(),
        );
    }
    module
}

fn format_changes(changes: &[KeyChange]) -> String {
    changes.iter().map(|change| format!("{change}\n")).collect()
}

#[test]
fn identical_configuration_has_no_changes() {
    assert_eq!(
        list_module_changes(
            &load_module_from_text(MODULE),
            &load_module_from_text(MODULE)
        ),
        []
    );
    let dir = TempConfigDir::new();
    assert_eq!(
        list_cluster_changes(&dir.load_cluster_config(), &dir.load_cluster_config()),
        []
    );
}

#[test]
fn module_changes_are_listed() {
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
    insta::assert_snapshot!(format_changes(&list_module_changes(
        &load_module_from_text(MODULE),
        &load_module_from_text(&new)
    )));
}

#[test]
fn directory_changes_require_restart() {
    const RESTART: &str =
        "takes effect when the module is stopped on all its nodes and started again\n";
    let with = |more: &str| {
        load_module_from_text(&MODULE.replace("[[virtual_ip]]", &format!("{more}[[virtual_ip]]")))
    };
    let (wal, logs) = (
        "[[replicate]]\nname = \"wal\"\ndirectory = \"/wal\"\n",
        "[[replicate]]\nname = \"logs\"\ndirectory = \"/logs\"\n",
    );
    assert_eq!(
        format_changes(&list_module_changes(&with(""), &with(wal))),
        format!("replicate.wal: added, {RESTART}")
    );
    assert_eq!(
        format_changes(&list_module_changes(&with(wal), &with(""))),
        format!("replicate.wal: removed, {RESTART}")
    );
    let order = format!("replicate (order): changed, {RESTART}");
    assert_eq!(
        format_changes(&list_module_changes(
            &with(&format!("{wal}{logs}")),
            &with(&format!("{logs}{wal}"))
        )),
        order
    );
    let moved = wal.replace("\"/wal\"", "\"/other\"");
    assert_eq!(
        format_changes(&list_module_changes(&with(wal), &with(&moved))),
        format!("replicate.wal: changed, {RESTART}")
    );
}

#[test]
fn application_launch_method_changes_require_restart() {
    let (top, _) = MODULE.split_once("[application]").unwrap();
    let run = format!("{top}[application]\nrun = [\"/bin/x\"]\n");
    assert_eq!(
        format_changes(&list_module_changes(
            &load_module_from_text(&run),
            &load_module_from_text(top)
        )),
        "application: removed, takes effect when the module is stopped on all its nodes and \
         started again\n"
    );
    let other = run.replace("/bin/x", "/bin/y");
    assert_eq!(
        format_changes(&list_module_changes(
            &load_module_from_text(&run),
            &load_module_from_text(&other)
        )),
        "application: changed, takes effect when the module is stopped on all its nodes and \
         started again\n"
    );
}

#[test]
fn cluster_changes_are_listed() {
    let dir = TempConfigDir::new();
    let old = dir.load_cluster_config();
    let (top, _) = CLUSTER.split_once("[quorum]").unwrap();
    let new = top
        .replace("10.1.0.2", "10.1.0.3")
        .replace("\"lan\"", "\"wan\"")
        + "[notify]\nwebhook = \"http://10.0.0.9/\"\n";
    dir.write_file("cluster.toml", &new);
    insta::assert_snapshot!(format_changes(&list_cluster_changes(
        &old,
        &load_cluster(dir.path()).unwrap()
    )));
}

#[test]
fn running_farm_applies_only_its_distribution_settings() {
    let load = |address: &str, farm: &str| {
        load_module_from_text(&format!(
            "schema = 1\nkind = \"farm\"\nnodes = [\"node1\", \"node2\"]\n\
             [[virtual_ip]]\naddress = \"{address}/24\"\n\
             [[load_balancing]]\nprotocol = \"tcp\"\nport = 80\n\
             [application]\nrun = [\"/bin/true\"]\n\
             [farm]\n{farm}\n"
        ))
    };
    let old = load("10.0.0.100", "");
    let new = load("10.0.0.100", "weights = { node1 = 3 }");
    let applied = apply_live_farm_changes(&old, &new).unwrap();
    assert_eq!((applied.farm, applied.digest), (new.farm, new.digest));

    let new = load("10.0.0.100", "weights = { node1 = 3 }\nlost_after = \"9s\"");
    let applied = apply_live_farm_changes(&old, &new).unwrap();
    let remaining = list_module_changes(&applied, &new);
    assert_eq!(remaining.len(), 1);
    assert_eq!(remaining[0].key, "farm.lost_after");
    assert_eq!(applied.digest, old.digest);

    let new = load("10.0.0.101", "weights = { node1 = 3 }");
    assert_eq!(apply_live_farm_changes(&old, &new), None);
}
