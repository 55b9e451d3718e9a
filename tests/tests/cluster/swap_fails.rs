//! A swap onto a node on which the application cannot start: it comes back to the node that it left as soon as that is in sync,
//! once, and the operator hears why. With what was wrong put right, the next swap goes through.

use crate::{LIMIT, WORK};
use serde_json::json;
use std::net::TcpListener;
use tests::cluster::client::enter;
use tests::cluster::{PORT, Setup, Site};
use tests::lab::scenario;

/// The application's port is taken on the host with this first process, until this is dropped.
fn take_port(first_process: i32) -> TcpListener {
    let taking = std::thread::spawn(move || {
        enter(&format!("/proc/{first_process}/ns/net")).expect("enter the host's network");
        TcpListener::bind(("0.0.0.0", PORT)).expect("take the port")
    });
    taking.join().expect("taking a port does not panic")
}

#[test]
fn the_application_comes_back() {
    scenario("c-swap-fails", LIMIT, |lab| {
        let site = Site::in_sync(
            lab,
            Setup {
                max_restarts: 0,
                ..Setup::default()
            },
        );
        let (clients, watch) = (site.clients("c-swap-fails"), site.watch());
        clients.wait_by("a", 300, WORK);
        let [a, b] = &site.nodes;
        let port = take_port(b.host.first_process());
        let (code, told) = a.try_operate(["swap", tests::cluster::MODULE]);
        assert_eq!(code, Some(1), "{told}");
        assert!(
            told.contains("failed too often") && told.contains("runs here again"),
            "{told}"
        );
        a.wait_phase("Prim", WORK);
        b.wait_phase("Second", WORK);
        clients.wait_by("a", 300, WORK);
        let codes = b.codes();
        let once = |code: &str| codes.iter().filter(|one| *one == code).count();
        assert_eq!(
            (
                once("start_failed"),
                once("returning"),
                once("handing_back")
            ),
            (1, 1, 1),
            "{codes:?}"
        );
        // It failed there too often: nobody would give it to that node now.
        assert_eq!(a.shown()["can_fail_over"]["now"], false);
        drop(port);
        b.order_here("reset");
        site.wait_roles(0);
        a.order("swap", json!({}));
        clients.wait_by("b", 300, WORK);
        site.wait_roles(1);
        site.judge(1, clients, Some(watch));
    });
}
