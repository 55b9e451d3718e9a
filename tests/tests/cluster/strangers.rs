//! A host without a key holds as many connections to the nodes and to the witness as it gets, all the time. The other node takes over, and
//! the first one returns, as without it: a failover took half a minute.

use crate::stories::host_goes_and_returns;
use crate::{LIMIT, WORK};
use std::collections::VecDeque;
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tests::cluster::client::enter;
use tests::cluster::{Setup, Site};
use tests::lab::scenario;

/// Connections to each port.
const HELD: usize = 150;

#[test]
fn a_flood_holds_nothing_up() {
    scenario("c-strangers", LIMIT, |lab| {
        let mut site = Site::in_sync(
            lab,
            Setup {
                witness: true,
                ..Setup::default()
            },
        );
        let targets = [(1, 7400), (2, 7400), (9, 7409)]
            .map(|(host, port)| SocketAddr::from((site.address(host), port)));
        let (over, namespace) = (
            Arc::new(AtomicBool::new(false)),
            format!("/proc/{}/ns/net", site.hub.first_process()),
        );
        let ends = over.clone();
        let flood = std::thread::spawn(move || {
            enter(&namespace).expect("enter the hub's network");
            let mut held = VecDeque::new();
            while !ends.load(Relaxed) {
                held.extend(targets.iter().filter_map(|target| {
                    TcpStream::connect_timeout(target, Duration::from_millis(20)).ok()
                }));
                while held.len() > HELD * targets.len() {
                    held.pop_front();
                }
            }
        });
        let (clients, watch) = (site.clients("c-strangers"), site.watch());
        clients.wait_by("a", 300, WORK);
        let began = Instant::now();
        host_goes_and_returns(&mut site, &clients, &watch, |_| {
            eprintln!("b has served 300 operations after {:.2?}", began.elapsed())
        });
        eprintln!("in sync again after {:.2?}", began.elapsed());
        over.store(true, Relaxed);
        flood.join().expect("the flood does not panic");
        clients.wait_by("b", 300, WORK);
        site.judge(1, clients, Some(watch));
    });
}
