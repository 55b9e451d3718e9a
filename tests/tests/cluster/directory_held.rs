//! Other processes use the replicated directory when it must be unmounted: an administrator's
//! shell, a container, or a process that no signal reaches. They must not delay the other node.

use crate::console::create_user;
use crate::console_access::Session;
use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use serde_json::json;
use std::fs::File;
use std::io::{Read, Write};
use std::path::Path;
use std::process::{Child, Stdio};
use tests::cluster::node::Node;
use tests::cluster::site::REACTION_TIMEOUT;
use tests::cluster::{Setup, Site};
use tests::engine::poll_until_some;
use tests::lab::run_scenario;

/// Starts a shell that runs until its input is closed or it is killed.
fn spawn_shell(node: &Node, arguments: &[&str]) -> Child {
    let mut command = node.host.command(arguments[0]);
    command
        .args(&arguments[1..])
        .arg(node.data[0].as_os_str())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null());
    let mut child = command.spawn().expect("run a shell");
    let mut input = child.stdin.take().expect("stdin is piped");
    input.write_all(b"echo set\n").expect("write to the shell");
    let mut reply = [0; 4];
    child
        .stdout
        .as_mut()
        .expect("stdout is piped")
        .read_exact(&mut reply)
        .expect("the shell responds");
    child.stdin = Some(input);
    child
}

fn logged_reasons_with_code(node: &Node, code: &str) -> Vec<String> {
    let log = node.send_module_request("read-log", json!({ "count": 1000 }));
    let events = log["events"].as_array().cloned().unwrap_or_default();
    events
        .iter()
        .filter(|event| event["reason_code"] == code)
        .map(|event| event["reason"].to_string())
        .collect()
}

/// Regression test: the switchover hung for 31 s, was abandoned, and the application was restarted
/// on the same node. Only then was the shell killed.
#[test]
fn processes_using_directory_do_not_delay_switchover() {
    run_scenario("c-held", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, Setup::default());
        let (clients, watch) = (site.start_clients("c-held"), site.start_vip_monitor());
        clients.wait_for_acks_from("a", 100, WORK_TIMEOUT);
        let [a, b] = &site.nodes;
        let mut users = [
            // This shell ignores SIGTERM.
            spawn_shell(a, &["sh", "-c", "cd \"$1\"; exec bash --norc -i", "-"]),
            // This one ignores SIGHUP too.
            spawn_shell(
                a,
                &["sh", "-c", "cd \"$1\"; trap '' TERM HUP; exec sh", "-"],
            ),
            // Like a container, this one has a file open under another path, in a namespace without
            // our mounts.
            spawn_shell(
                a,
                &[
                    "unshare",
                    "--mount",
                    "sh",
                    "-c",
                    "mount --bind \"$1\" /mnt && umount -l \"$1\"; exec 5>> /mnt/open; exec sh",
                    "-",
                ],
            ),
        ];
        a.send_module_request("swap", json!({}));
        site.wait_in_sync_with_primary(1);
        clients.wait_for_acks_from("b", 100, WORK_TIMEOUT);
        for user in &mut users {
            user.wait().expect("wait for a child");
        }
        let reported = logged_reasons_with_code(a, "directory_in_use");
        assert!(
            ["bash (pid ", "user root", "open file /mnt/open"]
                .iter()
                .all(|expected| reported.concat().contains(expected)),
            "{reported:?}"
        );
        assert!(
            !a.logged_reason_codes()
                .iter()
                .any(|code| code == "handover_aborted" || code == "directory_cut_off"),
            "{:?}",
            a.logged_reason_codes()
        );

        // Regression test: viewers saw the names of the files.
        create_user(&site, 0);
        let viewer = json!({ "name": "vera", "password": "long enough" });
        for (session, sees_names) in [
            (Session::log_in(&site, 0, &viewer), false),
            (Session::log_in_as_root(&site, 0), true),
        ] {
            let events = session.call(&site, 0, "GET events?count=500").1.to_string();
            assert!(events.contains("directory_in_use"), "{events}");
            assert_eq!(events.contains("/mnt/open"), sees_names, "{events}");
        }

        // This process is outside the host's PID namespace, so the daemon can neither identify nor
        // kill it.
        let mut open_file = File::create(b.mounted_dir().join("held")).expect("create a file");
        open_file.write_all(b"before").expect("write");
        b.send_local_module_request("stop");
        b.wait_state("STOP", REACTION_TIMEOUT);
        a.wait_phase("Alone", REACTION_TIMEOUT);
        assert!(
            open_file.write_all(b"after").is_err(),
            "an unreplicated write was acknowledged"
        );
        assert!(
            !logged_reasons_with_code(b, "directory_cut_off").is_empty(),
            "{:?}",
            b.logged_reason_codes()
        );
        assert_eq!(
            std::fs::read(a.mounted_dir().join("held")).expect("read a file"),
            b"before"
        );
        b.send_local_module_request("start");
        site.wait_in_sync_with_primary(0);
        site.stop_and_assert_no_data_loss(0, clients, Some(watch));
    });
}

/// Regression test: the secondary waited until the stop timeout for a clean shutdown message that a
/// resynchronising primary never sends.
#[test]
fn stop_during_resync_completes_promptly() {
    run_scenario("c-stop-joining", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(
            lab,
            Setup {
                resync_max_rate: Some("100KB/s"),
                ..Setup::default()
            },
        );
        let [a, b] = &site.nodes;
        b.send_local_module_request("stop");
        b.wait_state("STOP", REACTION_TIMEOUT);
        a.wait_phase("Alone", REACTION_TIMEOUT);
        let large = vec![7; 30 << 20];
        std::fs::write(a.mounted_dir().join(Path::new("large")), &large)
            .expect("write a large file");
        b.send_local_module_request("start");
        let has_arrived = || b.backing_dir().join("large").exists().then_some(());
        assert!(
            poll_until_some(REACTION_TIMEOUT, has_arrived).is_some(),
            "the resync did not begin"
        );
        assert_eq!(b.module_status()["phase"], "Joining");
        a.send_module_request("stop", json!({}));
        // This timeout is shorter than the application's stop timeout of one minute.
        site.nodes
            .iter()
            .for_each(|node| drop(node.wait_state("STOP", REACTION_TIMEOUT)));
    });
}

/// Regression test: the database that was to be protected was still running, and the first
/// promotion killed it.
#[test]
fn first_start_does_not_kill_processes_using_directory() {
    run_scenario("c-held-first", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::create_without_starting(lab, Setup::default());
        std::fs::write(site.nodes[0].backing_dir().join("rows"), "data").expect("write a file");
        let mut database = spawn_shell(
            &site.nodes[0],
            &["sh", "-c", "cd \"$1\"; exec 5>> rows; exec sh", "-"],
        );
        site.nodes.iter_mut().for_each(Node::start_daemon);
        site.nodes[0].send_module_request("start", json!({}));
        site.nodes[0].send_module_request("promote", json!({ "accept": "first" }));
        let [a, _] = &site.nodes;
        assert!(
            poll_until_some(REACTION_TIMEOUT, || (!logged_reasons_with_code(
                a,
                "engine_failed"
            )
            .is_empty())
            .then_some(()))
            .is_some(),
            "{:?}",
            a.logged_reason_codes()
        );
        a.wait_for_status(
            "an error that names the process",
            REACTION_TIMEOUT,
            |status| {
                status["last_failure"]["reason"]
                    .as_str()
                    .is_some_and(|reason| reason.contains("in use by sh"))
            },
        );
        assert!(
            database.try_wait().expect("poll the child").is_none(),
            "the process was killed"
        );
        // The administrator stops the process and repeats the promotion.
        drop(database.stdin.take());
        database.wait().expect("wait for a child");
        a.send_module_request("promote", json!({ "accept": "first" }));
        site.wait_in_sync_with_primary(0);
    });
}
