//! Tests the status that an administrator sees when something is wrong: both nodes show the same
//! health summary, with a hint. Run with `--nocapture` to read the output.

use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use serde_json::{Value, json};
use std::fs;
use tests::cluster::{MODULE, Setup, Site};
use tests::lab::{run_scenario, understudy_binary};

/// Returns the health summary that node `index` reports.
fn query_health_summary(site: &Site, index: usize) -> Value {
    site.nodes[index].module_status()["summary"].clone()
}

/// Waits until the node's health summary has `code` and prints its status. Returns the exit code
/// and output of `status --check`.
fn wait_for_health_code(site: &Site, index: usize, code: &str) -> (Option<i32>, String) {
    let node = &site.nodes[index];
    let read_screen = || node.try_run_cli(["status", MODULE]).1;
    // The text can change between two requests while the code stays the same.
    node.wait_for_status(
        &format!("reporting the health code {code}, with the same text on the screen"),
        WORK_TIMEOUT,
        |status| {
            let summary = &status["summary"];
            summary["code"] == code
                && read_screen().contains(summary["situation"].as_str().expect("summary text"))
        },
    );
    let screen = read_screen();
    let check = node.try_run_cli(["status", "--check"]);
    eprintln!(
        "---- {code}, on {}\n{screen}$ understudy status --check\n{}",
        node.name, check.1
    );
    check
}

/// Regression test: with one node stopped for maintenance and the application failing on the other,
/// the status was "stopped by the operator", and only a warning.
#[test]
fn exhausted_restarts_are_reported_as_critical() {
    run_scenario("c-health-gave-up", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(
            lab,
            Setup {
                witness: true,
                max_restarts: 0,
                check: Some("restart"),
                ..Setup::default()
            },
        );
        site.nodes[0].kill_named_process("application");
        site.nodes[1].wait_phase("Prim", WORK_TIMEOUT);
        let failed = wait_for_health_code(&site, 0, "failed_on_peer");
        assert_eq!(failed.0, Some(1), "{failed:?}");
        wait_for_health_code(&site, 1, "failed_on_peer");
        site.nodes[0].send_local_module_request("stop");
        wait_for_health_code(&site, 1, "peer_stopped");
        let sick = lab.dir.join("b.sick");
        fs::write(&sick, "").expect("make the check fail on b");
        for index in [1, 0] {
            // The summary changes with every attempt, so one response is examined.
            let status = site.nodes[index].wait_for_status("a retry", WORK_TIMEOUT, |status| {
                status["summary"]["code"] == "exhausted"
            });
            let summary = status["summary"].to_string();
            assert!(
                summary.to_lowercase().contains("\"critical\"")
                    && summary.contains("the check `well` failed")
                    && summary.contains(&format!("understudy reset {MODULE}")),
                "{summary}"
            );
        }
        fs::remove_file(&sick).expect("make the check pass on b");
        site.nodes[0].run_cli(["reset", MODULE]);
        wait_for_health_code(&site, 0, "peer_stopped");
        site.nodes[0].run_cli(["start", MODULE, "--node", "a"]);
        site.wait_in_sync_with_primary(1);
        wait_for_health_code(&site, 1, "in_sync");
    });
}

#[test]
fn dead_peer_and_witness_are_reported() {
    run_scenario("c-health-dead", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::start_in_sync(
            lab,
            Setup {
                witness: true,
                ..Setup::default()
            },
        );
        wait_for_health_code(&site, 0, "in_sync");
        site.power_off(0);
        wait_for_health_code(&site, 1, "node_unreachable");
        let health = query_health_summary(&site, 1);
        assert!(
            health["situation"]
                .as_str()
                .is_some_and(|summary| summary.contains("a has been unreachable since")
                    && summary.contains("unavailable for")),
            "{health}"
        );
        assert_eq!(health["data_loss"], "No acknowledged writes were lost.");
        site.power_on(0);
        site.wait_in_sync_with_primary(1);
        wait_for_health_code(&site, 0, "in_sync");
        site.kill_witness();
        wait_for_health_code(&site, 1, "quorum_unreachable");
        site.start_witness();
        site.wait_in_sync_with_primary(1);
        // The secondary goes down, and then the primary. The secondary returns first; it must not
        // start with its older data, and must report why.
        site.power_off(0);
        wait_for_health_code(&site, 1, "node_unreachable");
        site.power_off(1);
        site.power_on(0);
        wait_for_health_code(&site, 0, "outdated");
    });
}

/// Regression test: an unprivileged user got the message that no daemon was running.
fn assert_unprivileged_user_gets_permission_error(site: &Site) {
    let (program, run) = (
        understudy_binary().display().to_string(),
        site.nodes[0].host.dir.join("run").display().to_string(),
    );
    let as_nobody = [
        "setpriv",
        "--reuid=65534",
        "--regid=65534",
        "--clear-groups",
        &program,
        "status",
        "--run",
        &run,
    ];
    let output = site.nodes[0].host.try_run(as_nobody);
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(
        stderr.contains("permission denied") && !stderr.contains("systemctl start"),
        "{stderr}"
    );
}

/// Regression test: the status looked normal on one node, and the other reported that the module
/// was running nowhere.
#[test]
fn dead_daemon_is_reported_on_both_nodes() {
    run_scenario("c-health-daemon", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::start_in_sync(lab, Setup::default());
        assert_unprivileged_user_gets_permission_error(&site);
        site.nodes[0].kill_daemon();
        let (code, output) = site.nodes[0].try_run_cli(["status"]);
        eprintln!("---- without a daemon\n{output}");
        assert!(
            code != Some(0) && output.contains("without supervision"),
            "{code:?} {output}"
        );
        assert_eq!(site.nodes[0].try_run_cli(["status", "--check"]).0, Some(1));
        assert_eq!(
            wait_for_health_code(&site, 1, "daemon_unreachable").0,
            Some(1)
        );
        site.nodes[0].start_daemon();
        site.wait_in_sync_with_primary(0);
        site.nodes[1].kill_daemon();
        wait_for_health_code(&site, 0, "daemon_unreachable");
    });
}

/// Regression test: on a new server that lacked the directory, `start` reported success and the
/// cause of the failure was never shown.
#[test]
fn missing_directory_is_reported() {
    run_scenario("c-health-directory", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::create_without_starting(lab, Setup::default());
        let data_dir = site.nodes[0].data[0].display().to_string();
        for node in &site.nodes {
            let file = node
                .host
                .dir
                .join("config/modules")
                .join(MODULE)
                .join("module.toml");
            let text = fs::read_to_string(&file).expect("read the module's file");
            fs::write(&file, text.replace(&data_dir, &format!("{data_dir}/inner")))
                .expect("write the module's file");
        }
        let inner = |index: usize| site.nodes[index].backing_dir().join("inner");
        let (dir_on_a, dir_on_b) = (inner(0), inner(1));
        fs::create_dir(dir_on_a).expect("create the directory on one node");
        site.nodes
            .iter_mut()
            .for_each(tests::cluster::Node::start_daemon);
        site.nodes[0].run_cli(["start", MODULE, "--node", "a", "--no-wait"]);
        site.nodes[0].run_cli(["promote", MODULE, "--accept", "first"]);
        let (code, output) = site.nodes[0].try_run_cli(["start", MODULE, "--node", "b"]);
        eprintln!("$ understudy start {MODULE} --node b\n{output}");
        assert!(
            code != Some(0) && output.contains("inner"),
            "{code:?} {output}"
        );
        let (_, output) = wait_for_health_code(&site, 0, "peer_failed");
        assert!(output.contains("inner"), "{output}");
        fs::create_dir(dir_on_b).expect("create the directory on the other node");
        site.wait_in_sync_with_primary(0);
    });
}

/// Regression test: after a change was pushed but applied on only one node, the status was healthy
/// and a switchover ran the old configuration.
#[test]
fn configuration_mismatch_is_reported_and_blocks_switchover() {
    run_scenario("c-health-configuration", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, Setup::default());
        for node in &site.nodes {
            let file = node
                .host
                .dir
                .join("config/modules")
                .join(MODULE)
                .join("module.toml");
            let text = fs::read_to_string(&file).expect("read the module's file");
            fs::write(&file, text.replace("max_restarts = 3", "max_restarts = 4"))
                .expect("write the module's file");
        }
        let apply_config = |index: usize| {
            let node = &site.nodes[index];
            node.run_cli(["stop", MODULE, "--node", node.name]);
            node.run_cli(["reload"]);
            node.run_cli(["start", MODULE, "--node", node.name]);
        };
        // Apply the change on the secondary first and then switch over to it, as in a rolling
        // configuration change.
        apply_config(1);
        site.wait_in_sync_with_primary(0);
        site.nodes[0].send_module_request("swap", json!({}));
        site.nodes[1].wait_phase("Prim", WORK_TIMEOUT);
        wait_for_health_code(&site, 1, "config_differs");
        wait_for_health_code(&site, 0, "config_differs");
        let (code, output) = site.nodes[1].try_run_cli(["swap", MODULE]);
        eprintln!("$ understudy swap {MODULE}\n{output}");
        assert!(
            code == Some(3)
                && output.contains("would run the module with a different configuration"),
            "{code:?} {output}"
        );
        apply_config(0);
        site.wait_in_sync_with_primary(1);
        wait_for_health_code(&site, 1, "in_sync");
    });
}

/// Regression test: a reload ignored a changed script. After one daemon restarted, the nodes'
/// configurations differed permanently and every switchover was refused.
#[test]
fn reload_picks_up_changed_script() {
    run_scenario("c-health-script", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::start_in_sync(lab, Setup::default());
        for node in &site.nodes {
            fs::write(
                node.host
                    .dir
                    .join("config/modules")
                    .join(MODULE)
                    .join("well"),
                "#!/bin/sh\n",
            )
            .expect("write a script");
            assert!(node.run_cli(["reload"]).contains("files have changed"));
        }
        site.nodes[0].stop_daemon();
        site.nodes[0].start_daemon();
        site.wait_in_sync_with_primary(0);
        site.nodes[0].run_cli(["swap", MODULE]);
        site.wait_in_sync_with_primary(1);
    });
}

/// Regression test: a symlink that is too long for the secondary's XFS made every resync fail, and
/// the summary stated that no action was needed. The mount rejects such a symlink, so it must exist
/// before the first start.
#[test]
fn failing_resync_is_reported_with_node_path_and_error() {
    run_scenario("c-health-resync", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::create_without_starting(
            lab,
            Setup {
                small_disk: Some((1, 320)),
                small_disk_fs: "xfs",
                ..Setup::default()
            },
        );
        let name = "private/link\x1b[2J";
        let backing = site.nodes[0].backing_dir();
        fs::create_dir_all(backing.join("private")).expect("create the directory");
        std::os::unix::fs::symlink("x".repeat(2000), backing.join(name))
            .expect("create the symlink");
        site.nodes.iter_mut().for_each(|node| node.start_daemon());
        for node in &site.nodes {
            node.send_local_module_request("start");
        }
        let primary = &site.nodes[0];
        primary.send_module_request("promote", json!({ "node": "a", "accept": "first" }));
        for index in [0, 1] {
            let (code, check) = wait_for_health_code(&site, index, "resync_failed");
            assert_eq!(code, Some(1), "{check}");
            assert!(
                check.contains("error on b") && check.contains("too long"),
                "{check}"
            );
            assert!(!check.contains("private"), "{check}");
            let screen = site.nodes[index].try_run_cli(["status", MODULE]).1;
            let line = format!("failed at: {}/private/link?[2J", primary.data[0].display());
            assert!(screen.contains(&line), "{screen}");
        }

        let session = || {
            let view = primary.query_engine_view().expect("query the engine");
            view["identity"]["session"].as_u64().expect("a number")
        };
        let first = session();
        primary.wait_for_status("another complete attempt", WORK_TIMEOUT, |status| {
            assert_eq!(status["summary"]["code"], "resync_failed", "{status:#}");
            session() >= first + 2
        });

        let record = crate::timeline::wait_for_record(primary, &["[resync_failed]", "too long"]);
        assert!(!record.to_string().contains("private"), "{record}");

        fs::remove_file(primary.mounted_dir().join(name)).expect("remove the symlink");
        site.wait_in_sync_with_primary(0);
        primary.wait_for_status("the failure to be cleared", WORK_TIMEOUT, |status| {
            status["resync_failure"].is_null()
        });
    });
}
