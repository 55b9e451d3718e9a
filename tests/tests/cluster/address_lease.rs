//! The virtual IP and the application follow the engine's right to serve while the daemon is not
//! running.

use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use rustix::process::Signal;
use std::time::{Duration, Instant};
use testbed::SlowSuite;
use tests::cluster::vip_monitor::has_address;
use tests::cluster::{REACTION_TIMEOUT, Setup, Site};
use tests::engine::poll_until_some;
use tests::hosts::send_signal;
use tests::lab::run_scenario;

/// The kernel lifetime of a virtual IP.
const LIFETIME: Duration = Duration::from_secs(20);
const WITH_WITNESS: Setup = Setup {
    witness: true,
    ..Setup::DEFAULT
};
const LONG_OUTAGES: SlowSuite = SlowSuite {
    name: "long outages of the daemon",
    files: &[],
};

fn has_virtual_ip(site: &Site, index: usize) -> bool {
    has_address(site.nodes[index].host.init_pid(), site.virtual_address())
}

fn wait_until(event: &str, condition: impl Fn() -> bool) {
    let happened = poll_until_some(REACTION_TIMEOUT, || condition().then_some(()));
    assert!(happened.is_some(), "timed out waiting for {event}");
}

/// Regression test: the address stayed on both nodes, and the old application kept running.
#[test]
fn fenced_engine_removes_address_and_application_while_daemon_is_frozen() {
    run_scenario("c-lease-fenced", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, WITH_WITNESS);
        let clients = site.start_clients("c-lease-fenced");
        clients.wait_for_acks_from("a", 100, WORK_TIMEOUT);

        let engine = site.nodes[0].engine_pid().expect("the engine is running");
        site.nodes[0].freeze_daemon();
        send_signal(engine, Signal::STOP);
        site.nodes[1].wait_phase("Alone", REACTION_TIMEOUT);
        send_signal(engine, Signal::CONT);

        wait_until("the address to go", || !has_virtual_ip(&site, 0));
        let monitor = site.start_vip_monitor();
        wait_until("the application to exit", || {
            site.nodes[0].application_pid().is_none()
        });
        clients.wait_for_acks_from("b", 100, WORK_TIMEOUT);

        // The monitor detects a daemon that restores the address when it resumes.
        site.nodes[0].thaw();
        site.wait_in_sync_with_primary(1);
        site.stop_and_assert_no_data_loss(1, clients, Some(monitor));
    });
}

#[test]
fn address_outlives_its_lifetime_while_daemon_is_stopped() {
    assert_service_continues_without_daemon("c-lease-short", LIFETIME + Duration::from_secs(2));
}

#[test]
fn daemon_stopped_for_five_minutes_costs_neither_address_nor_failover() {
    if !LONG_OUTAGES.should_run() {
        return;
    }
    assert_service_continues_without_daemon("c-lease-long", Duration::from_secs(300));
}

#[test]
fn address_expires_when_daemon_and_engine_are_frozen() {
    if !LONG_OUTAGES.should_run() {
        return;
    }
    run_scenario("c-lease-expiry", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, WITH_WITNESS);
        site.nodes[0].freeze();
        site.nodes[1].wait_phase("Alone", REACTION_TIMEOUT);
        wait_until("the address to expire", || !has_virtual_ip(&site, 0));
        assert!(has_virtual_ip(&site, 1));
        site.nodes[0].thaw();
        site.wait_in_sync_with_primary(1);
        let codes = site.nodes[0].logged_reason_codes();
        assert!(
            !codes.iter().any(|code| code == "address_restored"),
            "the superseded primary restored the address: {codes:?}"
        );
    });
}

fn assert_service_continues_without_daemon(name: &'static str, outage: Duration) {
    run_scenario(name, SCENARIO_TIMEOUT + outage, move |lab| {
        let mut site = Site::start_in_sync(lab, WITH_WITNESS);
        let ip = site.virtual_address().to_string();
        let host = &site.nodes[0].host;
        let listing = host.run(["ip", "-o", "address", "show", "to", ip.as_str()]);
        assert!(listing.contains("dynamic"), "no lifetime: {listing}");
        let (clients, monitor) = (site.start_clients(name), site.start_vip_monitor());
        let application = site.nodes[0].application_pid();

        site.nodes[0].stop_daemon();
        let end = Instant::now() + outage;
        while Instant::now() < end {
            clients.wait_for_acks_from("a", 20, WORK_TIMEOUT);
            assert!(has_virtual_ip(&site, 0), "the address has expired");
        }

        site.nodes[0].start_daemon();
        site.wait_in_sync_with_primary(0);
        assert_eq!(site.nodes[0].application_pid(), application);
        assert!(!clients.stats().by_node.contains_key("b"), "a failover");
        site.stop_and_assert_no_data_loss(0, clients, Some(monitor));
    });
}
