//! An unauthenticated host continuously holds as many connections as it can to the nodes and the
//! witness. Failover and rejoining must be unaffected. Regression test: such a flood once delayed a
//! failover by half a minute.

use crate::common::power_cycle_primary_and_wait_until_in_sync;
use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use std::collections::VecDeque;
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tests::cluster::client::enter_namespace;
use tests::cluster::{Setup, Site};
use tests::lab::run_scenario;

/// The number of open connections per port.
const CONNECTIONS_PER_PORT: usize = 150;

#[test]
fn connection_flood_does_not_delay_failover() {
    run_scenario("c-strangers", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::start_in_sync(
            lab,
            Setup {
                witness: true,
                ..Setup::default()
            },
        );
        let targets = [(1, 7400), (2, 7400), (9, 7409)]
            .map(|(host, port)| SocketAddr::from((site.host_address(host), port)));
        let (stop, namespace) = (
            Arc::new(AtomicBool::new(false)),
            format!("/proc/{}/ns/net", site.hub.init_pid()),
        );
        let should_stop = stop.clone();
        let flood = std::thread::spawn(move || {
            enter_namespace(&namespace).expect("enter the hub's network namespace");
            let mut connections = VecDeque::new();
            while !should_stop.load(Relaxed) {
                connections.extend(targets.iter().filter_map(|target| {
                    TcpStream::connect_timeout(target, Duration::from_millis(20)).ok()
                }));
                while connections.len() > CONNECTIONS_PER_PORT * targets.len() {
                    connections.pop_front();
                }
            }
        });
        let (clients, vip_monitor) = (site.start_clients("c-strangers"), site.start_vip_monitor());
        clients.wait_for_acks_from("a", 300, WORK_TIMEOUT);
        let started = Instant::now();
        power_cycle_primary_and_wait_until_in_sync(&mut site, &clients, &vip_monitor, |_| {
            eprintln!(
                "b has served 300 operations after {:.2?}",
                started.elapsed()
            )
        });
        eprintln!("in sync again after {:.2?}", started.elapsed());
        stop.store(true, Relaxed);
        flood.join().expect("flood thread did not panic");
        clients.wait_for_acks_from("b", 300, WORK_TIMEOUT);
        site.stop_and_assert_no_data_loss(1, clients, Some(vip_monitor));
    });
}
