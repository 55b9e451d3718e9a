//! A killed application is restarted on the same node. After too many restarts, the other node
//! takes over.

use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use tests::cluster::{Setup, Site};
use tests::lab::run_scenario;

#[test]
fn application_restarts_locally_then_fails_over() {
    run_scenario("c-app", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(
            lab,
            Setup {
                max_restarts: 1,
                ..Setup::default()
            },
        );
        let (clients, watch) = (site.start_clients("c-app"), site.start_vip_monitor());
        clients.wait_for_acks_from("a", 100, WORK_TIMEOUT);
        let engine = site.nodes[0].engine_pid();
        let daemon = site.nodes[0]
            .daemon_pid()
            .expect("the daemon is running")
            .to_string();
        let set = std::process::Command::new("prlimit")
            .args(["--pid", &daemon, "--nofile=700:", "--core=12345:"])
            .status();
        assert!(set.expect("run prlimit").success());
        site.nodes[0].kill_named_process("application");
        clients.wait_for_acks_from("a", 200, WORK_TIMEOUT);
        assert_eq!(
            site.nodes[0].engine_pid(),
            engine,
            "a local restart must not restart the engine"
        );
        let application = site.nodes[0]
            .application_pid()
            .expect("the application is running");
        let limits = std::fs::read_to_string(format!("/proc/{application}/limits"))
            .expect("read the process's limits");
        let soft = |name: &str| {
            limits.lines().find_map(|line| {
                line.strip_prefix(name)?
                    .split_whitespace()
                    .next()
                    .map(str::to_owned)
            })
        };
        // The application has the default limits of a service, not those of the daemon.
        assert_eq!(
            [soft("Max open files"), soft("Max core file size")],
            ["1024", "0"].map(|limit| Some(limit.to_owned())),
            "{limits}"
        );
        site.nodes[0].wait_phase("Prim", WORK_TIMEOUT);
        site.nodes[0].kill_named_process("application");
        clients.wait_for_acks_from("b", 300, WORK_TIMEOUT);
        site.nodes[1].wait_phase("Prim", WORK_TIMEOUT);
        site.nodes[0].wait_phase("Second", WORK_TIMEOUT);
        site.stop_and_assert_no_data_loss(1, clients, Some(watch));
    });
}
