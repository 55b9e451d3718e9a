//! A node runs one instance of the application, wherever its daemon is killed.

use crate::SCENARIO_TIMEOUT;
use std::fs;
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use tests::cluster::{MODULE, Node, REACTION_TIMEOUT, Setup, Site};
use tests::engine::poll_until_some;
use tests::lab::{Lab, run_scenario};

/// Starts a cluster whose application has no port, lock or environment by which a second instance
/// would fail or the first one could be recognised.
fn start_site(lab: &Arc<Lab>) -> Site {
    let mut site = Site::create_without_starting(lab, Setup::DEFAULT);
    for node in &site.nodes {
        node.mount_small_run_dir();
        node.edit_module(|text| {
            let (head, _) = text.split_once("run = ").expect("an application");
            format!("{head}run = ['/usr/bin/env', '-i', 'sleep', '600']\n")
        });
    }
    site.perform_first_start();
    site
}

fn count_instances(node: &Node) -> usize {
    let processes = node.host.processes();
    processes
        .iter()
        .filter(|(_, line)| line.contains("sleep 600"))
        .count()
}

#[track_caller]
fn assert_one_instance(node: &Node, case: &str) {
    node.wait_for_status("a running application", REACTION_TIMEOUT, |status| {
        status["readiness"] == "ready" && count_instances(node) > 0
    });
    assert_eq!(count_instances(node), 1, "{case}");
}

/// Kills the daemon when the thread that manages the application enters the system call `call` for
/// the `count`th time. Returns the tracer.
fn kill_daemon_at(node: &Node, call: &str, count: u32) -> Child {
    let daemon = node.daemon_pid().expect("the daemon is running");
    let thread = fs::read_dir(format!("/proc/{daemon}/task"))
        .expect("list the threads")
        .flatten()
        .find(|thread| {
            fs::read_to_string(thread.path().join("comm"))
                .is_ok_and(|name| name.trim() == format!("app-{MODULE}"))
        })
        .expect("the thread exists");
    let mut tracer = Command::new("strace")
        .arg(format!(
            "--inject={call}:error=EIO:signal=KILL:when={count}"
        ))
        .args(["--output=/dev/null", "--attach"])
        .arg(thread.file_name())
        .stderr(Stdio::piped())
        .spawn()
        .expect("start strace");
    let mut line = String::new();
    let messages = tracer.stderr.as_mut().expect("stderr is piped");
    BufReader::new(messages)
        .read_line(&mut line)
        .expect("read from strace");
    assert!(line.contains("attached"), "{line}");
    tracer
}

#[test]
fn daemon_is_killed_at_each_step_of_a_restart() {
    if Command::new("strace").arg("--version").output().is_err() {
        return testbed::skip("strace is not installed; run tests/setup");
    }
    run_scenario("c-single", SCENARIO_TIMEOUT, |lab| {
        let mut site = start_site(lab);
        let a = &mut site.nodes[0];
        let steps = [
            ("before the old record is removed", "/^rename", 1),
            ("before the new process is recorded", "/^rename", 2),
            ("before it may run", "sendto", 1),
            ("before it is monitored", "pidfd_open", 1),
            ("before its start is recorded as complete", "/^rename", 3),
        ];
        for (case, call, count) in steps {
            let mut tracer = kill_daemon_at(a, call, count);
            // The daemon may die before it responds.
            a.try_run_cli(["restart", MODULE, "--no-wait"]);
            a.wait_for_daemon_exit();
            tracer.wait().unwrap();
            a.start_daemon();
            assert_one_instance(a, case);
        }
        site.stop_module_on_both_nodes();
        assert_eq!(site.nodes.each_ref().map(count_instances), [0, 0]);
    });
}

/// Regression test: an application that could not be recorded was started anyway.
#[test]
fn application_runs_only_with_a_record() {
    run_scenario("c-single-full", SCENARIO_TIMEOUT, |lab| {
        let mut site = start_site(lab);
        site.nodes[1].fill_run_dir();
        site.power_off(0);
        let b = &mut site.nodes[1];
        b.wait_phase("Alone", REACTION_TIMEOUT);
        let run = b.host.path_from_test_process(&b.host.dir.join("run"));
        fs::remove_file(run.join("filler")).unwrap();
        b.kill_daemon();
        b.start_daemon();
        assert_one_instance(b, "after a takeover with a full run directory");

        let record = run.join(format!("{MODULE}.app.json"));
        fs::remove_file(&record).unwrap();
        fs::create_dir(&record).unwrap();
        b.run_cli(["restart", MODULE, "--no-wait"]);
        let is_refused = || {
            b.run_cli(["log", MODULE])
                .contains("cannot be started: failed to write")
        };
        poll_until_some(REACTION_TIMEOUT, || is_refused().then_some(())).expect("the start fails");
        assert_eq!(count_instances(b), 0);
    });
}
