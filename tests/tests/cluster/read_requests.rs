//! Read requests neither interfere with a transition nor wait for an unresponsive engine.

use crate::SCENARIO_TIMEOUT;
use cluster_api::Request;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;
use std::fs;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Instant;
use tests::cluster::{MODULE, Setup, Site};
use tests::lab::run_scenario;

/// Regression test: the daemon's open directories blocked the unmount and then the start of the
/// next engine, which left both nodes stopped.
#[test]
fn inspecting_the_data_does_not_disturb_a_switchover() {
    run_scenario("c-inspect-swap", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, Setup::default());
        let dir = site.nodes[0].mounted_dir().join("many");
        fs::create_dir(&dir).expect("create the directory");
        for number in 0..1000 {
            fs::write(dir.join(number.to_string()), "").expect("create a file");
        }
        let request = json!(Request::InspectFirstStart {
            module: MODULE.to_owned(),
            node: None,
        });
        let verb = request["verb"].as_str().expect("a request has a verb");
        // The deadline ends the polling if the switchover panics.
        let (is_done, deadline) = (AtomicBool::new(false), Instant::now() + crate::WORK_TIMEOUT);
        let node = &site.nodes[0];
        let report = node.send_daemon_request(verb, &request["args"]);
        let sides = &report.expect("inspect the data")["nodes"];
        let error = sides[0]["error"].as_str().unwrap_or_default();
        assert!(error.contains("the running primary"), "{sides}");
        assert!(sides[1]["error"].is_null(), "{sides}");
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while !is_done.load(SeqCst) && Instant::now() < deadline {
                    node.send_daemon_request(verb, &request["args"])
                        .expect("inspect the data");
                }
            });
            node.send_module_request("swap", json!({}));
            site.wait_in_sync_with_primary(1);
            is_done.store(true, SeqCst);
        });
        for node in &site.nodes {
            let codes = node.logged_reason_codes();
            assert!(
                !codes.iter().any(|code| code == "directory_cut_off"),
                "{}: {codes:?}",
                node.name
            );
        }
    });
}

/// Regression test: after the engine's timeout, the daemon read through the engine's mount and
/// blocked until the engine continued.
#[test]
fn status_responds_while_the_engine_is_stopped() {
    run_scenario("c-status-stopped", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, Setup::default());
        let node = &site.nodes[0];
        let engine = node
            .engine_pid()
            .and_then(Pid::from_raw)
            .expect("the engine is running");
        kill_process(engine, Signal::STOP).expect("stop the engine");
        // The second request finds the query of the first one still blocked.
        let statuses = [node.module_status(), node.module_status()];
        // The daemon may have killed the engine in the meantime.
        let _ = kill_process(engine, Signal::CONT);
        for status in statuses {
            assert_eq!(status["name"], MODULE, "{status}");
        }
    });
}

/// Regression test: a status request locked the configuration's digest twice. If a reload came in
/// between, the daemon stopped responding for good.
#[test]
fn reloads_during_status_requests_do_not_deadlock() {
    const RELOADS: usize = 100;
    run_scenario("c-reload-status", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, Setup::default());
        let (node, is_done) = (&site.nodes[0], AtomicBool::new(false));
        let send = |verb: &str| node.send_daemon_request(verb, &json!({}));
        let result = std::thread::scope(|scope| {
            for _ in 0..3 {
                scope.spawn(|| {
                    while !is_done.load(SeqCst) {
                        send("status").expect("every status request completes");
                    }
                });
            }
            let result = (0..RELOADS).try_for_each(|_| send("reload").map(drop));
            is_done.store(true, SeqCst);
            result
        });
        result.expect("every reload completes");
        send("status").expect("the daemon still responds");
    });
}
