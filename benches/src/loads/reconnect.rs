//! Measures the time from a switchover or a host failure until a new connection succeeds.
//!
//! Each attempt is independent of the others, so the result does not depend on the intervals at
//! which a client's kernel repeats a SYN.

use super::Load;
use super::failover::{LIMIT, catch_panic};
use super::partial_failures::postgresql::{create_module, mount_empty_run_dir};
use crate::options::BenchConfig;
use crate::rig::{Needs, Rig};
use crate::stats::{Metric, Readings, Target};
use anyhow::{Context, Result};
use serde_json::json;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tests::cluster::fresh_connections::{
    Attempt, ConnectionLoad, FreshConnections, Greeting, greet_ledger, greet_postgresql,
};
use tests::cluster::{PORT, Setup, Site};
use tests::lab::Lab;
use tests::rng::{Rng, choose_and_print_seed};

/// For each application, the names of the readings for a switchover and for a host failure.
const LEDGER: [&str; 2] = ["ledger, swap", "ledger, host gone"];
const POSTGRESQL: [&str; 2] = ["PostgreSQL, swap", "PostgreSQL, host gone"];

const SETUP: Setup = Setup {
    witness: true,
    ..Setup::DEFAULT
};
/// The time between two attempts, which limits the resolution.
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(20);
/// It ends an attempt before its SYN is repeated.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// The longest random delay of an event.
const MAX_EVENT_DELAY_MS: u64 = 1000;

/// The `reconnect` benchmark.
#[derive(Default)]
pub struct Reconnect {
    services: Vec<Service>,
}

impl Load for Reconnect {
    fn description(&self) -> &'static str {
        "the time from a switchover or a host failure until a new connection to the virtual \
         address is served"
    }

    fn metrics(&self) -> &'static [Metric] {
        const fn in_seconds(name: &'static str) -> Metric {
            Metric { name, unit: "s" }
        }
        &const {
            [
                in_seconds(LEDGER[0]),
                in_seconds(LEDGER[1]),
                in_seconds(POSTGRESQL[0]),
                in_seconds(POSTGRESQL[1]),
            ]
        }
    }

    fn performance_targets(&self) -> &'static [Target] {
        &[]
    }

    fn supported_configs(&self) -> &'static [BenchConfig] {
        &[BenchConfig::Ours]
    }

    fn required_resources(&self) -> Needs {
        Needs::CLUSTER
    }

    fn default_rounds(&self, quick: bool) -> u32 {
        if quick { 3 } else { 20 }
    }

    fn prepare_data(&mut self, _: &mut Rig, _: BenchConfig) -> Result<()> {
        self.services = vec![
            Service::start("ledger", LEDGER, (PORT, greet_ledger), |lab| {
                Site::start_in_sync(lab, SETUP)
            })?,
            Service::start("pg", POSTGRESQL, (5432, greet_postgresql), start_postgresql)?,
        ];
        Ok(())
    }

    fn run_workload(&mut self, _: &mut Rig, _: BenchConfig) -> Result<Readings> {
        let mut readings = Readings::new();
        for service in &mut self.services {
            let lab = service.lab.clone();
            let times = catch_panic(&lab, || service.run_round())?;
            for (name, time) in service.readings.into_iter().zip(times) {
                let time = time.context("the service was not interrupted")?;
                readings.insert(name, time.as_secs_f64());
            }
        }
        Ok(readings)
    }

    fn tear_down(&mut self) {
        self.services.clear();
    }
}

fn start_postgresql(lab: &Arc<Lab>) -> Site {
    let directory = lab.dir.join("db");
    let on_boot = Box::new(mount_empty_run_dir);
    let mut site = Site::create_without_module(lab, SETUP, vec![directory.clone()], on_boot);
    create_module(&mut site, &directory);
    site
}

/// A cluster whose first node is the primary between rounds.
struct Service {
    site: Site,
    lab: Arc<Lab>,
    readings: [&'static str; 2],
    load: ConnectionLoad,
    rng: Rng,
}

impl Service {
    fn start(
        name: &'static str,
        readings: [&'static str; 2],
        (port, greet): (u16, Greeting),
        start_site: impl FnOnce(&Arc<Lab>) -> Site,
    ) -> Result<Service> {
        let lab = Lab::new(name);
        let site = catch_panic(&lab, || start_site(&lab))?;
        let load = ConnectionLoad {
            address: (site.virtual_address(), port).into(),
            greet,
            interval: ATTEMPT_INTERVAL,
            connect_timeout: CONNECT_TIMEOUT,
        };
        Ok(Service {
            site,
            lab,
            readings,
            load,
            rng: Rng::new(choose_and_print_seed(name)),
        })
    }

    fn run_round(&mut self) -> [Option<Duration>; 2] {
        let switchover = self.measure(1, |site| {
            site.nodes[0].send_module_request("swap", json!({}));
        });
        self.site.wait_in_sync_with_primary(1);

        let failover = self.measure(0, |site| site.power_off(1));
        self.site.power_on(1);
        self.site.wait_in_sync_with_primary(0);
        [switchover, failover]
    }

    /// Returns the time from `event` until the node `next` has served a new connection.
    fn measure(&mut self, next: usize, event: impl FnOnce(&mut Site)) -> Option<Duration> {
        let clients = FreshConnections::start(self.site.open_hub_network(), self.load);
        clients.wait_for_success(LIMIT);
        let delay = self.rng.random_below(MAX_EVENT_DELAY_MS);
        std::thread::sleep(Duration::from_millis(delay));

        let started_at = Instant::now();
        event(&mut self.site);
        self.site.nodes[next].wait_for_status("serving", LIMIT, |status| {
            status["phase"] == "Prim" || status["phase"] == "Alone"
        });
        clients.wait_for_success(LIMIT);
        find_end_of_outage(&clients.stop(), started_at).map(|end| end - started_at)
    }
}

/// Returns the end of the longest time after `since` in which no attempt succeeded.
fn find_end_of_outage(attempts: &[Attempt], since: Instant) -> Option<Instant> {
    let successes = attempts.iter().filter(|attempt| attempt.failure.is_none());
    let mut times = Vec::from_iter(successes.map(|attempt| attempt.ended_at.max(since)));
    times.sort();
    let longest = times.windows(2).max_by_key(|pair| pair[1] - pair[0])?;
    Some(longest[1])
}
