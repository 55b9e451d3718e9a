//! A directory or volume is unmounted while the module is serving, and its mount point is deleted.
//!
//! Regression tests: the mount was restored before `rm` started, which erased both copies.

use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use tests::cluster::site::REACTION_TIMEOUT;
use tests::cluster::{MODULE, Node, Setup, Site};
use tests::engine::poll_until_some;
use tests::lab::run_scenario;

#[test]
fn unmounted_primary_hands_over_without_losing_writes() {
    run_scenario("c-unmounted", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, Setup::default());
        let (clients, vip_monitor) = (site.start_clients("c-unmounted"), site.start_vip_monitor());
        clients.wait_for_acks_from("a", 100, WORK_TIMEOUT);
        let [a, b] = &site.nodes;
        for (node, code) in [(b, "mount_restored"), (a, "unmounted")] {
            node.host
                .run(["umount", "-l", node.data[0].to_str().expect("UTF-8 path")]);
            let is_logged = || {
                node.logged_reason_codes()
                    .contains(&code.to_owned())
                    .then_some(())
            };
            poll_until_some(REACTION_TIMEOUT, is_logged).expect(code);
        }
        site.wait_in_sync_with_primary(1);
        clients.wait_for_acks_from("b", 200, WORK_TIMEOUT);
        site.stop_and_assert_no_data_loss(1, clients, Some(vip_monitor));
    });
}

/// Detaches the directory, and keeps trying to delete it until the node is in `phase`.
fn detach_and_delete(node: &Node, phase: &str) {
    let dir = node.data[0].to_str().expect("UTF-8 path");
    node.host.run(["umount", "--lazy", dir]);
    let delete = || {
        let is_done = node.module_status()["phase"] == phase;
        node.host.try_run(["rm", "-rf", dir]);
        is_done.then_some(())
    };
    poll_until_some(REACTION_TIMEOUT, delete).expect(phase);
}

#[track_caller]
fn assert_canary_is_intact(node: &Node) {
    let content = fs::read(node.mounted_dir().join("canary"));
    assert_eq!(content.expect("the canary survives"), b"text");
}

/// Unmounts and deletes the data, first with a peer and then without. Node 0 must be the primary.
pub fn assert_data_survives_unmounts(site: &Site) {
    let [a, b] = &site.nodes;
    fs::write(a.mounted_dir().join("canary"), "text").expect("write a file");
    let script = format!("umount {0} && rm -rf {0}", a.data[0].display());
    let output = a.host.try_run(["sh", "-c", &script]);
    assert_canary_is_intact(a);
    assert!(String::from_utf8_lossy(&output.stderr).contains("target is busy"));

    let user = format!(
        "sleep 600 < {}/canary > /dev/null 2>&1 &",
        a.data[0].display()
    );
    a.host.run(["sh", "-c", &user]);
    detach_and_delete(a, "Second");
    site.wait_in_sync_with_primary(1);
    assert_canary_is_intact(b);

    a.send_local_module_request("stop");
    b.wait_phase("Alone", REACTION_TIMEOUT);
    detach_and_delete(b, "Stopped");
    let (code, text) = b.try_run_cli(["status", "--check"]);
    assert!(code == Some(2) && text.contains("has unmounted"), "{text}");
    b.run_cli(["start", MODULE]);
    site.wait_in_sync_with_primary(1);
    assert_canary_is_intact(b);
}

/// Starts a module whose application keeps no file open, and whose stop script runs `cleanup`.
fn start_with_stop_script(lab: &std::sync::Arc<tests::lab::Lab>, cleanup: &str) -> Site {
    let mut site = Site::create_without_starting(lab, Setup::default());
    for node in &mut site.nodes {
        for (name, body) in [("start", ""), ("stop", cleanup)] {
            let file = node.config_file(&format!("modules/{MODULE}/{name}"));
            let script = format!("#!/bin/sh\ndir=$UNDERSTUDY_DIRECTORIES\n{body}\ntrue\n");
            fs::write(&file, script).expect("write a script");
            fs::set_permissions(&file, PermissionsExt::from_mode(0o755)).expect("chmod it");
        }
        node.edit_module(|text| {
            let (head, _) = text.split_once("[application]").expect("an application");
            format!("{head}[application]\nstart = \"start\"\nstop = \"stop\"\n")
        });
        node.start_daemon();
    }
    site.nodes[0].run_cli(["promote", MODULE, "--accept", "first"]);
    site.wait_in_sync_with_primary(0);
    site
}

#[test]
fn unmounted_directory_cannot_be_deleted() {
    run_scenario("c-unmount-rm", SCENARIO_TIMEOUT, |lab| {
        let site = start_with_stop_script(lab, "");
        assert_data_survives_unmounts(&site);
        site.stop_module_on_both_nodes();
        site.assert_trees_equal();
    });
}

#[test]
fn unmount_by_the_stop_script_does_not_fail_a_swap() {
    run_scenario("c-unmount-stop", SCENARIO_TIMEOUT, |lab| {
        let options = lab.dir.join("options");
        // After `--force` alone, the script lets the engine notice the unmount before its stop.
        let cleanup = format!(
            "umount $(cat {0}) \"${{dir:?}}\" && rm -rf \"$dir\"
             grep -qxe --force {0} && sleep 2",
            options.display()
        );
        let site = start_with_stop_script(lab, &cleanup);
        fs::write(site.nodes[0].mounted_dir().join("canary"), "text").expect("write a file");
        for (option, primary) in [
            ("", 1),
            ("--lazy", 0),
            ("--lazy --force", 1),
            ("--force", 0),
        ] {
            fs::write(&options, option).expect("write a file");
            site.nodes[0].run_cli(["swap", MODULE]);
            site.wait_in_sync_with_primary(primary);
            site.nodes.iter().for_each(assert_canary_is_intact);
        }
    });
}

/// Regression test: Redis refused to exit without saving, which delayed the handover
/// by `stop_timeout`.
#[test]
fn forced_unmount_does_not_wait_for_the_application() {
    run_scenario("c-unmount-force", SCENARIO_TIMEOUT, |lab| {
        let site = start_with_stop_script(lab, "[ \"$UNDERSTUDY_FORCE\" = 1 ] || sleep 600");
        let a = &site.nodes[0];
        a.host
            .try_run(["umount", "--force", &a.data[0].to_string_lossy()]);
        site.wait_in_sync_with_primary(1);
    });
}
