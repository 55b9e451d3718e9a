//! The database runs on the second node while the first is down. The first node returns and is
//! resynchronised under load. The server is never stopped, no client loses its connection, no
//! acknowledged transaction is missing, and both copies end up equal.
//!
//! By default, the degraded phase lasts a few thousand transactions. `UNDERSTUDY_WORK=300` makes it
//! last that many seconds.

use super::products::{mariadb_product, postgresql_product};
use super::{DatabaseCluster, Product, WAIT_TIMEOUT};
use std::fs;
use std::time::{Duration, Instant};
use tests::cluster::{MODULE, Site};
use tests::lab::run_scenario;
use tests::rng::{Rng, choose_and_print_seed};
use tests::sql::Clients;

/// The number of transactions that run while the first node is down, unless `UNDERSTUDY_WORK` sets
/// a duration instead.
const TRANSACTIONS: u32 = 4000;
/// The number of transactions that each client completes before the next step.
const STEP_TRANSACTIONS: u32 = 100;
const LIMIT: Duration = Duration::from_secs(300);

fn run_load_while_degraded(clients: &Clients, seconds: u64) {
    if seconds == 0 {
        return clients.wait_for_total_acks(TRANSACTIONS, LIMIT);
    }
    // This phase is defined by its duration, so there is no event to wait for.
    let deadline = Instant::now() + Duration::from_secs(seconds);
    while let remaining = deadline.saturating_duration_since(Instant::now())
        && !remaining.is_zero()
    {
        std::thread::sleep(remaining.min(Duration::from_secs(10)));
        clients.wait_for_acks_from_each_client(1, WAIT_TIMEOUT);
    }
}

/// Returns the statistics of the last resync from the engine log of `primary`.
fn read_last_resync_summary(site: &Site, primary: usize) -> String {
    let log = site.nodes[primary]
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
        |(_, statistics)| statistics.trim().to_owned(),
    )
}

fn run_failback_test(name: &'static str, product: Product) {
    let seconds: u64 = std::env::var("UNDERSTUDY_WORK").map_or(0, |text| {
        text.parse()
            .expect("UNDERSTUDY_WORK is a number of seconds")
    });
    run_scenario(
        name,
        LIMIT * 2 + Duration::from_secs(seconds * 2),
        move |lab| {
            let mut cluster = DatabaseCluster::start(lab, &product);
            let clients =
                cluster.start_and_warm_up_clients(&mut Rng::new(choose_and_print_seed(name)));
            cluster.kill_primary_host(0, clients);
            let start_time = product.start_time_sql.map(|query| cluster.run_sql(query));
            let clients = cluster.start_clients();
            run_load_while_degraded(&clients, seconds);
            let degraded = clients.progress();
            clients.reset_latency();
            cluster.site.power_on(0);
            let started_at = Instant::now();
            cluster.site.wait_in_sync_with_primary(1);
            let resync_time = started_at.elapsed();
            // Every client must still be connected.
            clients.wait_for_acks_from_each_client(STEP_TRANSACTIONS, WAIT_TIMEOUT);
            let during_resync = clients.progress();
            cluster.site.nodes[1].run_cli(["verify", MODULE]);
            clients.wait_for_acks_from_each_client(STEP_TRANSACTIONS, WAIT_TIMEOUT);
            assert_eq!(
                start_time,
                product.start_time_sql.map(|query| cluster.run_sql(query)),
                "the server was restarted"
            );
            eprintln!(
                "{name}: {} transactions while degraded; in sync {:.2} s after the other daemon \
                 started ({}), longest pause {:.3} s, longest transaction {:.3} s (while \
                 degraded: {:.3} s, {:.3} s); including verify {:.3} s",
                degraded.total_acknowledged(),
                resync_time.as_secs_f64(),
                read_last_resync_summary(&cluster.site, 1),
                during_resync.longest_gap.as_secs_f64(),
                during_resync.longest_latency.as_secs_f64(),
                degraded.longest_gap.as_secs_f64(),
                degraded.longest_latency.as_secs_f64(),
                clients.progress().longest_gap.as_secs_f64(),
            );
            cluster.switch_over_with_clients(1, clients);
            // The database must also work on the original node.
            let clients = cluster.start_clients();
            clients.wait_for_acks_from_each_client(STEP_TRANSACTIONS, WAIT_TIMEOUT);
            cluster.assert_transactions_present(&clients.stop_and_join());
            cluster.stop_and_compare_copies(0);
        },
    );
}

#[test]
fn postgresql_stays_available_during_failback_resync() {
    run_failback_test("c-failback-pg", postgresql_product());
}

#[test]
fn mariadb_stays_available_during_failback_resync() {
    run_failback_test("c-failback-maria", mariadb_product());
}
