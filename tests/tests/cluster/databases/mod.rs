//! Runs databases created from the module templates under real daemons. The primary's host dies at
//! a random moment under load, and the module is switched over under load. Afterwards, every
//! acknowledged transaction must be present, and the database's own checker must find no errors.
//!
//! The cluster is set up with the commands from the README.
//!
//! The tests run one round. `UNDERSTUDY_ROUNDS=10` runs more, and in every third round the host
//! dies just after a gigabyte was written.

mod benchmark;
mod failback;
mod forced_stop;
mod new_connections;
mod products;
mod soak;
mod split;
mod unreplicated;

use benchmark::Benchmark;
use products::{Shell, firebird_product, mariadb_product, mysql_product, postgresql_product};
use std::io::Write;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use tests::cluster::{MODULE, Setup, Site};
use tests::engine::poll_until_some;
use tests::hosts::Host;
use tests::lab::{Lab, run_scenario};
use tests::mysql::run_if_mysql_installed;
use tests::rng::{Rng, choose_and_print_seed};
use tests::sql::{COUNT_ROWS, CREATE_TABLE, Clients, assert_no_rows_lost};
use tests::tree::Ignore;

/// The timeout for one round on a busy machine: crash recovery, a full resync and an integrity
/// check.
const ROUND_TIMEOUT: Duration = Duration::from_secs(240);
const WAIT_TIMEOUT: Duration = Duration::from_secs(240);
/// The timeout for one availability probe. A connection to a dead host would otherwise take longer
/// to fail.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
const CLIENTS: u32 = 4;
const WITH_WITNESS: Setup = Setup {
    witness: true,
    ..Setup::DEFAULT
};
/// Enables aggressive TCP keepalive. A client whose query had been delivered when the host died has
/// nothing left to send, so it would otherwise wait two hours to notice.
const FAST_KEEPALIVE_SCRIPT: &str = "cd /proc/sys/net/ipv4; echo 1 > tcp_keepalive_time; echo 1 \
     > tcp_keepalive_intvl; echo 5 > tcp_keepalive_probes";

/// A database product, and the commands that use it from a client.
struct Product {
    template: &'static str,
    /// The user that owns its directories.
    user: &'static str,
    /// Returns the directories to replicate, given the scenario's directory.
    directories: fn(&Path) -> Vec<PathBuf>,
    /// Prepares a host after each boot.
    on_boot: fn(&Host),
    /// Returns the module's settings, in addition to those common to all mirrors.
    settings: fn(&[PathBuf]) -> Vec<String>,
    /// Creates an empty database that accepts remote clients.
    initialise: fn(&Host, &[PathBuf]),
    /// Returns a SQL shell that reads statements and exits at the first error.
    shell: Shell,
    echo: fn(u32) -> String,
    /// A statement that succeeds when the database is available.
    probe_sql: &'static str,
    /// A prefix for the `CREATE TABLE` statement, which makes it replace any existing table.
    recreate_prefix: &'static str,
    /// Runs the database's own integrity check from a client.
    check_integrity: fn(&Host, Ipv4Addr),
    /// A statement that writes a gigabyte.
    bulk_write_sql: Option<&'static str>,
    /// A query for the server's start time.
    start_time_sql: Option<&'static str>,
    /// The paths that the module excludes from replication.
    excluded: &'static [&'static str],
    /// The standard benchmark that runs beside the clients in [`run_failover_test`].
    benchmark: Option<&'static Benchmark>,
}

struct DatabaseCluster<'a> {
    site: Site,
    product: &'a Product,
    address: Ipv4Addr,
}

impl DatabaseCluster<'_> {
    /// Starts a cluster with an empty database, served by `a`.
    fn start<'a>(lab: &std::sync::Arc<Lab>, product: &'a Product) -> DatabaseCluster<'a> {
        DatabaseCluster::start_with(lab, product, WITH_WITNESS, &[])
    }

    /// Like [`DatabaseCluster::start`], with other cluster settings and with `edits` to the
    /// generated `module.toml`.
    fn start_with<'a>(
        lab: &std::sync::Arc<Lab>,
        product: &'a Product,
        setup: Setup,
        edits: &[(&str, &str)],
    ) -> DatabaseCluster<'a> {
        let dirs = (product.directories)(&lab.dir);
        let site = Site::create_without_module(lab, setup, dirs, Box::new(product.on_boot));
        DatabaseCluster::start_on(site, product, edits)
    }

    /// Like [`DatabaseCluster::start_with`], on a `site` with the product's directories.
    fn start_on<'a>(
        mut site: Site,
        product: &'a Product,
        edits: &[(&str, &str)],
    ) -> DatabaseCluster<'a> {
        let dirs = site.nodes[0].data.clone();
        for node in &site.nodes {
            for dir in &dirs {
                node.host.run([
                    "install",
                    "-d",
                    "-m",
                    "700",
                    "-o",
                    product.user,
                    dir.to_str().expect("the path is valid UTF-8"),
                ]);
            }
        }
        (product.initialise)(&site.nodes[0].host, &dirs);
        site.hub.run(["sh", "-c", FAST_KEEPALIVE_SCRIPT]);
        let address = site.host_address(101);
        let mut settings = vec![format!("address={address}/24"), "unit=none".to_owned()];
        settings.extend((product.settings)(&dirs));
        site.create_module_from_edited_template(product.template, &settings, edits);
        let cluster = DatabaseCluster {
            site,
            product,
            address,
        };
        cluster.wait_until_available();
        cluster
    }

    /// Runs `statements` and returns their output, or `None` if any fails.
    fn try_run_sql(&self, statements: &str, timeout: Duration) -> Option<String> {
        self.try_run_sql_at(self.address, statements, timeout)
    }

    fn try_run_sql_at(
        &self,
        address: Ipv4Addr,
        statements: &str,
        timeout: Duration,
    ) -> Option<String> {
        let mut shell = (self.product.shell)(&self.site.hub, address);
        let mut child = shell
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("run a shell");
        // Ignore a write error: a SQL shell that cannot connect exits without reading its input.
        let _ = child
            .stdin
            .take()
            .expect("stdin is piped")
            .write_all(statements.as_bytes());
        if poll_until_some(timeout, || child.try_wait().expect("wait for a shell")).is_none() {
            let _ = child.kill();
        }
        let output = child.wait_with_output().expect("read the shell's output");
        output
            .status
            .success()
            .then(|| String::from_utf8_lossy(&output.stdout).into_owned())
    }

    fn run_sql(&self, statements: &str) -> String {
        self.try_run_sql(statements, ROUND_TIMEOUT)
            .unwrap_or_else(|| panic!("SQL failed: {statements}"))
    }

    /// Waits until the database responds, and returns how long that took.
    fn wait_until_available(&self) -> Duration {
        let started_at = Instant::now();
        let served = poll_until_some(WAIT_TIMEOUT, || {
            self.try_run_sql(self.product.probe_sql, PROBE_TIMEOUT)
        });
        assert!(
            served.is_some(),
            "the database is not available: {:#}, {:#}",
            self.site.nodes[0].module_status(),
            self.site.nodes[1].module_status()
        );
        started_at.elapsed()
    }

    /// Recreates the table into which the clients insert and starts the clients.
    fn start_clients(&self) -> Clients {
        self.run_sql(&format!("{}{CREATE_TABLE}", self.product.recreate_prefix));
        Clients::start(
            CLIENTS,
            || (self.product.shell)(&self.site.hub, self.address),
            self.product.echo,
        )
    }

    /// Starts the clients and waits for a random number of transactions.
    fn start_and_warm_up_clients(&self, rng: &mut Rng) -> Clients {
        let clients = self.start_clients();
        clients.wait_for_total_acks(200 + rng.random_below(1500) as u32, WAIT_TIMEOUT);
        clients
    }

    fn assert_transactions_present(&self, acknowledged: &[u32]) {
        let no_heading = if self.product.template == "firebird" {
            "SET HEADING OFF;\n"
        } else {
            ""
        };
        assert_no_rows_lost(
            &self.run_sql(&format!("{no_heading}{COUNT_ROWS}")),
            acknowledged,
        );
    }

    /// Powers off the host of `primary`, checks the data on the other node, and returns the length
    /// of the outage.
    fn kill_primary_host(&mut self, primary: usize, clients: Clients) -> Duration {
        self.site.power_off(primary);
        let outage = self.wait_until_available();
        self.assert_transactions_present(&clients.stop_and_join());
        (self.product.check_integrity)(&self.site.hub, self.address);
        outage
    }

    /// Kills the host of `primary` under load and returns the length of the outage.
    fn kill_primary_host_under_load(
        &mut self,
        primary: usize,
        heavy: bool,
        rng: &mut Rng,
    ) -> Duration {
        let benchmark = self.start_benchmark();
        let clients = self.start_and_warm_up_clients(rng);
        let heavy = self.product.bulk_write_sql.filter(|_| heavy);
        if let Some(heavy) = heavy {
            self.run_sql(heavy);
        }
        self.wait_for_benchmark_commits();
        let outage = self.kill_primary_host(primary, clients);
        self.await_benchmark_exit_and_check_tables(benchmark);
        eprintln!(
            "{}: available again after {:.2} s, heavy: {}",
            self.product.template,
            outage.as_secs_f64(),
            heavy.is_some()
        );
        outage
    }

    /// Switches the module over from `primary` under load.
    fn switch_over_under_load(&self, primary: usize, rng: &mut Rng) {
        let benchmark = self.start_benchmark();
        let clients = self.start_and_warm_up_clients(rng);
        self.wait_for_benchmark_commits();
        self.switch_over_with_clients(primary, clients);
        self.await_benchmark_exit_and_check_tables(benchmark);
    }

    /// Switches the module over from `primary` while `clients` are running.
    fn switch_over_with_clients(&self, primary: usize, clients: Clients) {
        self.site.nodes[primary].run_cli(["swap", MODULE, "--no-wait"]);
        let acknowledged = clients.join();
        let outage = self.wait_until_available();
        eprintln!(
            "{}: switched over, available again after {:.2} s",
            self.product.template,
            outage.as_secs_f64()
        );
        self.assert_transactions_present(&acknowledged);
        self.site.wait_in_sync_with_primary(1 - primary);
    }

    /// Stops the module and checks that both copies are equal, first with `verify` and then with
    /// the independent tree comparison.
    fn stop_and_compare_copies(self, primary: usize) {
        // `verify` exits with 0 only if there are no differences.
        self.site.nodes[primary].run_cli(["verify", MODULE]);
        self.site.nodes[0].run_cli(["stop", MODULE]);
        self.site.stop_module_on_both_nodes();
        // Ignore differences in holes. The kernel reports an allocated but unwritten range as a
        // hole until it is read, and a database server reads its log when it starts.
        self.site.assert_trees_equal_except(
            self.product.excluded,
            &Ignore {
                holes: true,
                ..Ignore::default()
            },
        );
    }
}

fn run_failover_test(name: &'static str, product: Product) {
    let rounds: u32 = std::env::var("UNDERSTUDY_ROUNDS").map_or(1, |text| {
        text.parse().expect("UNDERSTUDY_ROUNDS is a number")
    });
    run_scenario(name, ROUND_TIMEOUT * (rounds + 1), move |lab| {
        let mut cluster = DatabaseCluster::start(lab, &product);
        let mut rng = Rng::new(choose_and_print_seed(name));
        let mut primary = 0;
        if let Some(benchmark) = product.benchmark {
            (benchmark.prepare)(&cluster.site.hub, cluster.address);
            // Switch over first, so that the host that is killed below became primary by a
            // switchover.
            cluster.switch_over_under_load(primary, &mut rng);
            primary = 1;
        }
        let mut outages = Vec::new();
        for round in 0..rounds {
            outages.push(cluster.kill_primary_host_under_load(primary, round % 3 == 2, &mut rng));
            cluster.site.power_on(primary);
            primary = 1 - primary;
            cluster.site.wait_in_sync_with_primary(primary);
        }
        outages.sort();
        eprintln!("{name}: available again after {outages:.2?}");
        cluster.switch_over_under_load(primary, &mut rng);
        cluster.stop_and_compare_copies(1 - primary);
    });
}

#[test]
fn postgresql_failover_under_pgbench_loses_no_transaction() {
    run_failover_test("c-postgresql", postgresql_product());
}

#[test]
fn mysql_failover_under_sysbench_loses_no_transaction() {
    run_if_mysql_installed(|_| {
        if testbed::run_checked(Command::new("sysbench").arg("--version"), "").is_err() {
            return testbed::skip("sysbench is not installed: run tests/setup");
        }
        run_failover_test("c-mysql", mysql_product());
    });
}

#[test]
fn mariadb_failover_loses_no_transaction() {
    run_failover_test("c-mariadb", mariadb_product());
}

#[test]
fn firebird_failover_loses_no_transaction() {
    run_failover_test("c-firebird", firebird_product());
}
