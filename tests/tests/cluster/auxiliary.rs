//! Faults of auxiliary features affect neither failover nor the operator's commands.

use crate::console::run_curl;
use crate::console_access::{Session, format_api_url};
use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use serde_json::json;
use std::fs;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use tests::cluster::{MODULE, Node, Setup, Site};
use tests::engine::poll_until_some;
use tests::hosts::send_signal;
use tests::lab::run_scenario;

/// The codes of the warnings that these tests cause.
const CODES: [&str; 4] = [
    "certificate_unusable",
    "config_invalid",
    "port_unavailable",
    "notify_failed",
];

/// Waits until the node's auxiliary warnings are exactly `expected`, in alphabetical order.
pub fn wait_for_warnings(node: &Node, expected: &[&str]) {
    let mut status = json!(null);
    let found = poll_until_some(WORK_TIMEOUT, || {
        status = node.send_daemon_request("status", &json!({})).ok()?;
        let conditions = status["conditions"].as_array()?;
        let is_shown = |code: &&str| {
            conditions
                .iter()
                .any(|one| one["code"] == *code && one["node"] == node.name)
        };
        (CODES.into_iter().filter(is_shown).collect::<Vec<_>>() == expected).then_some(())
    });
    assert!(
        found.is_some(),
        "expected {expected:?}: {}",
        status["conditions"]
    );
}

/// Appends `text` to the `cluster.toml` of both nodes.
pub fn append_to_cluster_file(site: &Site, text: &str) {
    for node in &site.nodes {
        let file = node.host.dir.join("config/cluster.toml");
        let before = fs::read_to_string(&file).expect("read cluster.toml");
        fs::write(file, format!("{before}\n{text}\n")).expect("write cluster.toml");
    }
}

/// Creates `own.pem` and `own.key` in the node's configuration directory, for the name `own.test`.
pub fn create_own_certificate(node: &Node) {
    let script = "cd \"$0\" && openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 \
        -nodes -subj /CN=own.test -addext subjectAltName=DNS:own.test -keyout own.key -out own.pem";
    let config = node.host.dir.join("config").display().to_string();
    node.host.run(["sh", "-c", script, &config]);
}

/// Regression test: each of these faults made the daemon exit at startup.
#[test]
fn node_takes_over_despite_auxiliary_faults_and_recovers_from_them() {
    run_scenario("c-auxiliary", SCENARIO_TIMEOUT, |lab| {
        let setup = Setup {
            witness: true,
            ..Setup::default()
        };
        let mut site = Site::create_without_starting(lab, setup);
        append_to_cluster_file(
            &site,
            "[console]\ncertificate = \"own.pem\"\nkey = \"own.key\"\n\
             [notify]\nwebhook = \"invalid\"",
        );
        let squatters = [7480, 7482].map(|port| {
            let host = &site.nodes[1].host;
            let listen = format!("TCP4-LISTEN:{port},reuseaddr,fork");
            let mut socat = host.command("socat");
            let child = socat
                .args([&listen, "/dev/null"])
                .stdin(Stdio::null())
                .spawn();
            let is_bound = || {
                host.run(["ss", "-ltn"])
                    .contains(&format!(":{port} "))
                    .then_some(())
            };
            poll_until_some(WORK_TIMEOUT, is_bound).expect("the port is taken");
            child.expect("start socat")
        });
        site.perform_first_start();
        wait_for_warnings(&site.nodes[1], &CODES[..3]);
        let (code, output) = site.nodes[1].try_run_cli(["console"]);
        assert!(code == Some(3) && !output.contains("https://"), "{output}");

        // Regression test: this duration made the parser panic, which terminated the daemon.
        let file = site.nodes[1].host.dir.join("config/cluster.toml");
        let before = fs::read_to_string(&file).expect("read cluster.toml");
        let fence =
            "[fence]\ncommand = [\"/bin/true\"]\ndelay = \"18446744073709551615s 1000000000ns\"";
        fs::write(&file, format!("{before}{fence}")).expect("write cluster.toml");
        let (code, output) = site.nodes[1].try_run_cli(["reload"]);
        assert!(
            code == Some(2) && output.contains("fence.delay"),
            "{output}"
        );
        fs::write(&file, before).expect("write cluster.toml");

        site.power_off(0);
        let node = &site.nodes[1];
        node.wait_state("ALONE", WORK_TIMEOUT);

        for (pid, line) in node.host.processes() {
            if line.starts_with("socat ") {
                send_signal(pid, rustix::process::Signal::KILL);
            }
        }
        for mut child in squatters {
            child.wait().expect("wait for socat");
        }
        create_own_certificate(node);
        let config = node.host.dir.join("config");
        let text = fs::read_to_string(config.join("cluster.toml")).expect("read cluster.toml");
        let text = text.replace("webhook = \"invalid\"", "");
        fs::write(config.join("cluster.toml"), text).expect("write cluster.toml");
        node.run_cli(["reload"]);
        wait_for_warnings(node, &[]);
        for url in [
            format!("http://127.0.0.1:7480/health/{MODULE}"),
            "http://127.0.0.1:7480/metrics".to_owned(),
            "https://127.0.0.1:7482/".to_owned(),
        ] {
            let is_served = || (run_curl(&node.host, &[&url]).0 == 200).then_some(());
            poll_until_some(WORK_TIMEOUT, is_served).expect(&url);
        }
    });
}

/// Regression test: reads waited 30 s for the dead host, and occupied the console's workers and the
/// control socket.
#[test]
fn commands_succeed_under_many_reads_after_a_host_has_died() {
    run_scenario("c-many-reads", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, Setup::default());
        let root = Session::log_in_as_root(&site, 0);
        site.set_inbound_blocked(1, 0, true);
        site.nodes[1].freeze();
        let (site, hub, node) = (&site, &site.hub, &site.nodes[0]);
        let url = format_api_url(site, 0, "events?count=9");
        let request = ["-H", &root.header, &url];
        let is_saturated = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let readers = [(); 8].map(|()| scope.spawn(|| run_curl(hub, &request)));
            for reader in readers {
                let (status, response) = reader.join().expect("the request completes");
                assert!(
                    status == 200 && response["unreachable"] == json!(["b"]),
                    "{response}"
                );
            }
            node.wait_state("ALONE", WORK_TIMEOUT);
            // These long polls are the requests of `log --follow`. The commands end them.
            let position = node.send_module_request("read-log", json!({}))["position"].take();
            for _ in 0..70 {
                let poll = json!({ "module": MODULE, "after": position, "wait_ms": 25_000 });
                let is_saturated = &is_saturated;
                scope.spawn(move || {
                    let response = node.send_daemon_request("read-log", &poll);
                    is_saturated.fetch_or(response.is_err_and(|err| err.contains("busy")), SeqCst);
                });
            }
            poll_until_some(WORK_TIMEOUT, || is_saturated.load(SeqCst).then_some(()))
                .expect("surplus reads are refused");
            node.run_cli(["restart", MODULE]);
            let request = format!(r#"POST modules/{MODULE}/reset {{"node":"a"}}"#);
            assert_eq!(root.call(site, 0, &request).0, 200);
        });
    });
}

/// Regression test: a module that no node had loaded was down, but the status was only a warning.
#[test]
fn module_that_cannot_be_loaded_is_critical() {
    run_scenario("c-not-loaded", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::create_without_starting(lab, Setup::default());
        let node = &mut site.nodes[0];
        node.edit_module(|text| format!("unknown = 1\n{text}"));
        node.start_daemon();
        let is_critical = || node.try_run_cli(["status", "--check"]).0 == Some(2);
        poll_until_some(WORK_TIMEOUT, || is_critical().then_some(())).expect("it is critical");
        let is_reported = || {
            node.run_cli(["status", "--json"])
                .contains("module_not_loaded")
        };
        assert!(is_reported());
        node.edit_module(|text| text.replace("unknown = 1\n", ""));
        node.run_cli(["reload"]);
        assert!(!is_reported());
    });
}
