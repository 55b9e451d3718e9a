//! A daemon that does not run must be detectable, by systemd and by the operator.

use crate::SCENARIO_TIMEOUT;
use std::os::unix::net::UnixDatagram;
use std::sync::mpsc;
use tests::cluster::{REACTION_TIMEOUT, Setup, Site};
use tests::engine::poll_until_some;
use tests::lab::run_scenario;

#[test]
fn only_the_daemon_notifies_the_watchdog() {
    run_scenario("c-watchdog", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::create_without_starting(lab, Setup::DEFAULT);
        let path = site.nodes[0].host.dir.join("notify");
        let socket = UnixDatagram::bind(&path).expect("bind the notification socket");
        socket
            .set_read_timeout(Some(REACTION_TIMEOUT))
            .expect("set the timeout");
        // Read continuously, because a full socket would block the daemon.
        let (sender, messages) = mpsc::channel();
        std::thread::spawn(move || {
            let mut buffer = [0; 256];
            while let Ok(length) = socket.recv(&mut buffer) {
                let _ = sender.send(String::from_utf8_lossy(&buffer[..length]).into_owned());
            }
        });
        site.nodes[0].daemon_env = vec![
            ("NOTIFY_SOCKET", path.display().to_string()),
            ("WATCHDOG_USEC", "1000000".to_owned()),
        ];
        site.perform_first_start();

        let receive = || {
            messages
                .recv_timeout(REACTION_TIMEOUT)
                .expect("a notification")
        };
        while receive() != "READY=1\n" {}
        messages.try_iter().for_each(drop);
        for _ in 0..2 {
            assert_eq!(receive(), "WATCHDOG=1\n");
        }
        let a = &site.nodes[0];
        let application = poll_until_some(REACTION_TIMEOUT, || a.application_pid());
        for pid in [a.engine_pid(), application] {
            let path = format!("/proc/{}/environ", pid.expect("the process is running"));
            let environment = std::fs::read(path).expect("read the environment");
            for variable in environment.split(|byte| *byte == 0) {
                assert!(!variable.starts_with(b"NOTIFY_SOCKET="));
                assert!(!variable.starts_with(b"WATCHDOG_"));
            }
        }
    });
}

/// Regression test: `status` waited for a frozen daemon for 40 s, and then blamed an engine.
#[test]
fn status_reports_a_frozen_daemon_on_both_nodes() {
    run_scenario("c-frozen-daemon", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, Setup::DEFAULT);
        let [a, b] = &site.nodes;
        b.freeze_daemon();
        let (code, output) = b.try_run_cli(["status"]);
        assert_eq!(code, Some(4), "{output}");
        assert!(
            output.contains("it is running, but does not respond"),
            "{output}"
        );
        let (code, output) = b.try_run_cli(["log", tests::cluster::MODULE]);
        assert_eq!(code, Some(0), "the log is read from its file: {output}");
        assert!(output.contains("SECOND"), "{output}");
        a.wait_for_status("the frozen peer", REACTION_TIMEOUT, |status| {
            status["summary"]["code"] == "daemon_unreachable"
        });
        let (_, output) = a.try_run_cli(["status", "--check"]);
        assert!(output.contains("its daemon does not respond"), "{output}");
        b.thaw();
        site.wait_in_sync_with_primary(0);
    });
}
