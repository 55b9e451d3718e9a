//! A switchover to a node on which the application cannot start. The module is handed back to the
//! original node (only once), as soon as that node is in sync, and the operator is given the
//! reason. After the cause is fixed, the next switchover succeeds.

use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use serde_json::json;
use std::net::TcpListener;
use tests::cluster::client::enter_namespace;
use tests::cluster::{PORT, Setup, Site};
use tests::lab::run_scenario;

/// Occupies the application's port on the host whose init process is `init_pid`, until the listener
/// is dropped.
fn occupy_port(init_pid: i32) -> TcpListener {
    let binder = std::thread::spawn(move || {
        enter_namespace(&format!("/proc/{init_pid}/ns/net"))
            .expect("enter the host's network namespace");
        TcpListener::bind(("0.0.0.0", PORT)).expect("bind the port")
    });
    binder.join().expect("binding thread did not panic")
}

#[test]
fn failed_switchover_returns_to_original_node() {
    run_scenario("c-swap-fails", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(
            lab,
            Setup {
                max_restarts: 0,
                ..Setup::default()
            },
        );
        let (clients, vip_monitor) = (site.start_clients("c-swap-fails"), site.start_vip_monitor());
        clients.wait_for_acks_from("a", 300, WORK_TIMEOUT);
        let [a, b] = &site.nodes;
        let port = occupy_port(b.host.init_pid());
        // The application must fail before `a` is in sync.
        let hold = a.path_of_file_that_blocks_flushes("engine-start");
        std::fs::write(&hold, "").expect("hold the next engine");
        let script = format!(
            "until understudy log ledger | grep 'take the application back'; do sleep 0.1; done
             rm {}",
            hold.display()
        );
        let release = crate::backup::spawn(b, &script);
        let (code, output) = a.try_run_cli(["swap", tests::cluster::MODULE]);
        assert_eq!(code, Some(1), "{output}");
        assert!(
            output.contains("failed too often")
                && output.contains("running on the original node again"),
            "{output}"
        );
        crate::backup::assert_succeeds(release);
        a.wait_phase("Prim", WORK_TIMEOUT);
        b.wait_phase("Second", WORK_TIMEOUT);
        clients.wait_for_acks_from("a", 300, WORK_TIMEOUT);
        let codes = b.logged_reason_codes();
        let count = |code: &str| codes.iter().filter(|logged| *logged == code).count();
        assert_eq!(
            (
                count("start_failed"),
                count("returning"),
                count("handing_back")
            ),
            (1, 1, 1),
            "{codes:?}"
        );
        // The application failed too often on `b`, so `b` is not a failover target now.
        assert_eq!(a.module_status()["can_fail_over"]["now"], false);
        drop(port);
        b.send_local_module_request("reset");
        site.wait_in_sync_with_primary(0);
        a.send_module_request("swap", json!({}));
        clients.wait_for_acks_from("b", 300, WORK_TIMEOUT);
        site.wait_in_sync_with_primary(1);
        site.stop_and_assert_no_data_loss(1, clients, Some(vip_monitor));
    });
}
