//! Databases made from the module templates, under real daemons. The primary's host dies at a
//! random moment under load, and the module is swapped under load. Afterwards every acknowledged
//! transaction must be present, and the database's own checker must find nothing.
//!
//! The cluster is set up with the commands that the README gives.
//!
//! The tests run one round. `UNDERSTUDY_ROUNDS=10` runs more, and in every third round the host
//! dies just after a gigabyte was written.

mod benchmark;
mod failback;
mod forced_stop;
mod products;
mod split;

use benchmark::Benchmark;
use products::{Shell, firebird, mariadb, mysql, postgresql};
use std::io::Write;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use tests::cluster::{MODULE, Setup, Site};
use tests::engine::wait_for;
use tests::hosts::Host;
use tests::lab::{Lab, scenario};
use tests::mysql::with_mysql;
use tests::rng::{Rng, seed};
use tests::sql::{COUNT, Clients, TABLE, must_hold};
use tests::tree::Ignore;

/// For a whole round: a start after a crash, a first copy, an examination, on a busy machine.
const ROUND: Duration = Duration::from_secs(240);
const SOON: Duration = Duration::from_secs(240);
/// For one question whether anybody serves: a connection to a host that is gone would wait longer.
const GLANCE: Duration = Duration::from_secs(3);
const CLIENTS: u32 = 4;
const WITH_WITNESS: Setup = Setup {
    witness: true,
    ..Setup::USUAL
};
/// A client whose question had arrived when the host died would wait for two hours: nothing is left to be sent, so nobody tells
/// it that its connection is over.
const IMPATIENT: &str = "cd /proc/sys/net/ipv4; echo 1 > tcp_keepalive_time; echo 1 > tcp_keepalive_intvl; echo 5 > tcp_keepalive_probes";

/// A database, and how it is used from outside.
struct Product {
    template: &'static str,
    /// Whose directories they are.
    user: &'static str,
    /// What is replicated, given the scenario's own directory.
    directories: fn(&Path) -> Vec<PathBuf>,
    /// What a boot of a host brings.
    on_boot: fn(&Host),
    /// Settings of the module, besides those that every mirror has.
    settings: fn(&[PathBuf]) -> Vec<String>,
    /// Makes an empty database that clients of other hosts may use.
    initialise: fn(&Host, &[PathBuf]),
    /// A shell on that host that reads statements and ends at the first error.
    shell: Shell,
    echo: fn(u32) -> String,
    /// Succeeds when the database answers.
    alive: &'static str,
    /// What goes before the statement that makes the table, so that it is a new one.
    anew: &'static str,
    /// The database's own examination of itself, from outside.
    examine: fn(&Host, Ipv4Addr),
    /// Writes a gigabyte.
    heavy: Option<&'static str>,
    /// Says since when this server runs.
    since: Option<&'static str>,
    /// What the module excludes.
    excluded: &'static [&'static str],
    /// The standard benchmark that runs beside the clients in [`prove`].
    benchmark: Option<&'static Benchmark>,
}

struct Proof<'a> {
    site: Site,
    product: &'a Product,
    address: Ipv4Addr,
}

impl Proof<'_> {
    /// The module serves on `a`, with an empty database.
    fn begin<'a>(lab: &std::sync::Arc<Lab>, product: &'a Product) -> Proof<'a> {
        Proof::with(lab, product, WITH_WITNESS, &[])
    }

    /// Like [`Proof::begin`], with another cluster and with `edits` to the generated `module.toml`.
    fn with<'a>(
        lab: &std::sync::Arc<Lab>,
        product: &'a Product,
        setup: Setup,
        edits: &[(&str, &str)],
    ) -> Proof<'a> {
        let dirs = (product.directories)(&lab.dir);
        let mut site = Site::for_template(lab, setup, dirs.clone(), Box::new(product.on_boot));
        for node in &site.nodes {
            for dir in &dirs {
                node.host.run([
                    "install",
                    "-d",
                    "-m",
                    "700",
                    "-o",
                    product.user,
                    dir.to_str().expect("a plain name"),
                ]);
            }
        }
        (product.initialise)(&site.nodes[0].host, &dirs);
        site.hub.run(["sh", "-c", IMPATIENT]);
        let address = site.address(101);
        let mut settings = vec![format!("address={address}/24"), "unit=none".to_owned()];
        settings.extend((product.settings)(&dirs));
        site.make_edited(product.template, &settings, edits);
        let proof = Proof {
            site,
            product,
            address,
        };
        proof.until_served();
        proof
    }

    /// What statements print, if none is refused.
    fn try_sql(&self, statements: &str, limit: Duration) -> Option<String> {
        self.try_sql_at(self.address, statements, limit)
    }

    fn try_sql_at(&self, address: Ipv4Addr, statements: &str, limit: Duration) -> Option<String> {
        let mut shell = (self.product.shell)(&self.site.hub, address);
        let mut child = shell
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("run a shell");
        // A shell that cannot connect reads nothing.
        let _ = child
            .stdin
            .take()
            .expect("stdin is piped")
            .write_all(statements.as_bytes());
        if wait_for(limit, || child.try_wait().expect("wait for a shell")).is_none() {
            let _ = child.kill();
        }
        let output = child.wait_with_output().expect("read what a shell says");
        output
            .status
            .success()
            .then(|| String::from_utf8_lossy(&output.stdout).into_owned())
    }

    fn sql(&self, statements: &str) -> String {
        self.try_sql(statements, ROUND)
            .unwrap_or_else(|| panic!("refused: {statements}"))
    }

    /// From now until the database answers.
    fn until_served(&self) -> Duration {
        let begin = Instant::now();
        let served = wait_for(SOON, || self.try_sql(self.product.alive, GLANCE));
        assert!(
            served.is_some(),
            "nobody serves: {:#}, {:#}",
            self.site.nodes[0].shown(),
            self.site.nodes[1].shown()
        );
        begin.elapsed()
    }

    /// Clients at a new table.
    fn start_clients(&self) -> Clients {
        self.sql(&format!("{}{TABLE}", self.product.anew));
        Clients::start(
            CLIENTS,
            || (self.product.shell)(&self.site.hub, self.address),
            self.product.echo,
        )
    }

    /// The same, after a random number of transactions.
    fn clients(&self, rng: &mut Rng) -> Clients {
        let clients = self.start_clients();
        clients.wait_acknowledged(200 + rng.below(1500) as u32, SOON);
        clients
    }

    fn must_hold(&self, acknowledged: &[u32]) {
        let silent = if self.product.template == "firebird" {
            "SET HEADING OFF;\n"
        } else {
            ""
        };
        must_hold(&self.sql(&format!("{silent}{COUNT}")), acknowledged);
    }

    /// The host of `leader` dies; until the other one serves.
    fn host_dies(&mut self, leader: usize, clients: Clients) -> Duration {
        self.site.power_off(leader);
        let outage = self.until_served();
        self.must_hold(&clients.after_crash());
        (self.product.examine)(&self.site.hub, self.address);
        outage
    }

    /// Kills the host of `leader` under load and returns the length of the outage.
    fn host_dies_under_load(&mut self, leader: usize, heavy: bool, rng: &mut Rng) -> Duration {
        let benchmark = self.start_benchmark();
        let clients = self.clients(rng);
        let heavy = self.product.heavy.filter(|_| heavy);
        if let Some(heavy) = heavy {
            self.sql(heavy);
        }
        self.wait_for_benchmark_commits();
        let outage = self.host_dies(leader, clients);
        self.verify_benchmark(benchmark);
        eprintln!(
            "{}: served again after {:.2} s, heavy: {}",
            self.product.template,
            outage.as_secs_f64(),
            heavy.is_some()
        );
        outage
    }

    /// Swaps the module away from `leader` under load.
    fn swap_under_load(&self, leader: usize, rng: &mut Rng) {
        let benchmark = self.start_benchmark();
        let clients = self.clients(rng);
        self.wait_for_benchmark_commits();
        self.swap(leader, clients);
        self.verify_benchmark(benchmark);
    }

    /// `leader` hands over while those clients work.
    fn swap(&self, leader: usize, clients: Clients) {
        self.site.nodes[leader].operate(["swap", MODULE, "--no-wait"]);
        let acknowledged = clients.after_loss();
        let outage = self.until_served();
        eprintln!(
            "{}: swapped, served again after {:.2} s",
            self.product.template,
            outage.as_secs_f64()
        );
        self.must_hold(&acknowledged);
        self.site.wait_roles(1 - leader);
    }

    /// `leader` serves; both copies are equal, says the product, and then the judge.
    fn end(self, leader: usize) {
        // No difference is exit code 0.
        self.site.nodes[leader].operate(["verify", MODULE]);
        self.site.nodes[0].operate(["stop", MODULE]);
        self.site.stop_everywhere();
        // What was allocated and never written is a hole to the kernel until somebody reads it, and a server reads its log when it
        // starts.
        self.site.must_be_equal_but(
            self.product.excluded,
            &Ignore {
                holes: true,
                ..Ignore::default()
            },
        );
    }
}

fn prove(name: &'static str, product: Product) {
    let rounds: u32 = std::env::var("UNDERSTUDY_ROUNDS").map_or(1, |text| {
        text.parse().expect("UNDERSTUDY_ROUNDS is a number")
    });
    scenario(name, ROUND * (rounds + 1), move |lab| {
        let mut proof = Proof::begin(lab, &product);
        let mut rng = Rng::new(seed(name));
        let mut leader = 0;
        if let Some(benchmark) = product.benchmark {
            (benchmark.prepare)(&proof.site.hub, proof.address);
            // The host loss then hits a node that became primary by a swap.
            proof.swap_under_load(leader, &mut rng);
            leader = 1;
        }
        let mut outages = Vec::new();
        for round in 0..rounds {
            outages.push(proof.host_dies_under_load(leader, round % 3 == 2, &mut rng));
            proof.site.power_on(leader);
            leader = 1 - leader;
            proof.site.wait_roles(leader);
        }
        outages.sort();
        eprintln!("{name}: served again after {outages:.2?}");
        proof.swap_under_load(leader, &mut rng);
        proof.end(1 - leader);
    });
}

#[test]
fn postgresql_loses_nothing_under_pgbench() {
    prove("c-postgresql", postgresql());
}

#[test]
fn mysql_loses_nothing_under_sysbench() {
    with_mysql(|_| {
        if testbed::run(Command::new("sysbench").arg("--version"), "").is_err() {
            return testbed::skip("sysbench is not installed: run tests/setup");
        }
        prove("c-mysql", mysql());
    });
}

#[test]
fn mariadb_loses_nothing() {
    prove("c-mariadb", mariadb());
}

#[test]
fn firebird_loses_nothing() {
    prove("c-firebird", firebird());
}
