//! The database works on the other node while the first one is away; the first one returns and is brought up to date beneath
//! the work. The server is never stopped, no client loses its connection, nothing acknowledged is missing, and both copies are
//! equal.
//!
//! Some thousand transactions here; `UNDERSTUDY_WORK=300` by hand works so many seconds.

use super::products::{mariadb, postgresql};
use super::{Product, Proof, SOON};
use std::fs;
use std::time::{Duration, Instant};
use tests::cluster::{MODULE, Site};
use tests::lab::scenario;
use tests::rng::{Rng, seed};
use tests::sql::Clients;

/// Transactions on the other node, where no time is asked for.
const TRANSACTIONS: u32 = 4000;
/// What each client gets done before the next thing happens.
const SOME: u32 = 100;
const LIMIT: Duration = Duration::from_secs(300);

fn work_alone(clients: &Clients, seconds: u64) {
    if seconds == 0 {
        return clients.wait_acknowledged(TRANSACTIONS, LIMIT);
    }
    // The time is what is asked for: no event ends it.
    let end = Instant::now() + Duration::from_secs(seconds);
    while let left = end.saturating_duration_since(Instant::now())
        && !left.is_zero()
    {
        std::thread::sleep(left.min(Duration::from_secs(10)));
        clients.wait_each(1, SOON);
    }
}

/// What the engine of `leader` says of its last resync.
fn resync_of(site: &Site, leader: usize) -> String {
    let log = site.nodes[leader]
        .host
        .dir
        .join("run")
        .join(format!("{MODULE}.engine.log"));
    let text = fs::read_to_string(log).unwrap_or_default();
    let last = text
        .lines()
        .rev()
        .find_map(|line| line.split_once("resync done"));
    last.map_or_else(
        || "no resync".to_owned(),
        |(_, figures)| figures.trim().to_owned(),
    )
}

fn work_and_return(name: &'static str, product: Product) {
    let seconds: u64 = std::env::var("UNDERSTUDY_WORK").map_or(0, |text| {
        text.parse()
            .expect("UNDERSTUDY_WORK is a number of seconds")
    });
    scenario(
        name,
        LIMIT * 2 + Duration::from_secs(seconds * 2),
        move |lab| {
            let mut proof = Proof::begin(lab, &product);
            let clients = proof.clients(&mut Rng::new(seed(name)));
            proof.host_dies(0, clients);
            let since = product.since.map(|question| proof.sql(question));
            let clients = proof.start_clients();
            work_alone(&clients, seconds);
            let alone = clients.progress();
            clients.mark();
            proof.site.power_on(0);
            let began = Instant::now();
            proof.site.wait_roles(1);
            let took = began.elapsed();
            // Nobody was disconnected.
            clients.wait_each(SOME, SOON);
            let meanwhile = clients.progress();
            proof.site.nodes[1].operate(["verify", MODULE]);
            clients.wait_each(SOME, SOON);
            assert_eq!(
                since,
                product.since.map(|question| proof.sql(question)),
                "the server was started again"
            );
            eprintln!(
                "{name}: {} transactions alone; in sync {:.2} s after the other daemon was there ({}), longest pause {:.3} s, \
             longest transaction {:.3} s (alone: {:.3} s, {:.3} s); with the verification {:.3} s",
                alone.all(),
                took.as_secs_f64(),
                resync_of(&proof.site, 1),
                meanwhile.gap.as_secs_f64(),
                meanwhile.wait.as_secs_f64(),
                alone.gap.as_secs_f64(),
                alone.wait.as_secs_f64(),
                clients.progress().gap.as_secs_f64(),
            );
            proof.swap(1, clients);
            // And on where it was before.
            let clients = proof.start_clients();
            clients.wait_each(SOME, SOON);
            proof.must_hold(&clients.after_crash());
            proof.end(0);
        },
    );
}

#[test]
fn postgresql_works_on_while_the_first_node_returns() {
    work_and_return("c-failback-pg", postgresql());
}

#[test]
fn mariadb_works_on_while_the_first_node_returns() {
    work_and_return("c-failback-maria", mariadb());
}
