//! pgbench and sysbench as load through the virtual address. They do not record which transactions
//! were acknowledged; other test clients that run at the same time do. The benchmarks' tables are
//! checked for an invariant that every complete transaction preserves.

use super::{DatabaseCluster, WAIT_TIMEOUT};
use std::fs::File;
use std::net::Ipv4Addr;
use std::process::{Child, Command, Stdio};
use tests::engine::poll_until_some;
use tests::hosts::Host;
use tests::sql::find_postgresql_program;

/// Transactions that a benchmark must commit just before a fault, to show that it is running.
const COMMITS_BEFORE_FAULT: u64 = 50;

/// A benchmark program and the queries that observe it.
pub struct Benchmark {
    /// Creates and fills the tables.
    pub prepare: fn(&Host, Ipv4Addr),
    /// Returns a command that runs four clients until their connections are lost.
    command: fn(&Host, Ipv4Addr) -> Command,
    /// Prints, as its last word, a counter of the benchmark's commits.
    commits: &'static str,
    /// Prints several numbers, which are all equal if no transaction was applied in part.
    invariant: &'static str,
}

/// pgbench's default transaction adds the same amount to four tables.
pub const PGBENCH: Benchmark = Benchmark {
    prepare: |host, address| {
        testbed::run_checked(
            pgbench_command(host, address).args(["--initialize", "--quiet"]),
            "",
        )
        .expect("create pgbench's tables");
    },
    command: |host, address| {
        let mut command = pgbench_command(host, address);
        command.args(["--no-vacuum", "--client=4", "--time=86400"]);
        command
    },
    commits: "SELECT count(*) FROM pgbench_history;",
    invariant: "SELECT sum(abalance) FROM pgbench_accounts; \
        SELECT sum(tbalance) FROM pgbench_tellers; \
        SELECT sum(bbalance) FROM pgbench_branches; \
        SELECT sum(delta) FROM pgbench_history;",
};

/// sysbench's `oltp_write_only` deletes and reinserts a row in one transaction, so the table and
/// its secondary index keep their initial number of rows.
pub const SYSBENCH: Benchmark = Benchmark {
    prepare: |host, address| {
        testbed::run_checked(sysbench_command(host, address).arg("prepare"), "")
            .expect("create sysbench's table");
    },
    command: |host, address| {
        let mut command = sysbench_command(host, address);
        command.args(["--threads=4", "--time=0", "run"]);
        command
    },
    // The other clients, which record their acknowledged transactions, use autocommit. This counter
    // does not include those commits.
    commits: "SHOW GLOBAL STATUS LIKE 'Com_commit';",
    invariant: "SELECT 10000; \
        SELECT COUNT(*) FROM sbtest1 FORCE INDEX (PRIMARY) WHERE id > 0; \
        SELECT COUNT(*) FROM sbtest1 FORCE INDEX (k_1) WHERE k > 0;",
};

fn pgbench_command(host: &Host, address: Ipv4Addr) -> Command {
    let mut command = host.command(find_postgresql_program("pgbench"));
    command
        .env("PGDATABASE", "postgres")
        .arg("--username=postgres")
        .arg(format!("--host={address}"));
    command
}

fn sysbench_command(host: &Host, address: Ipv4Addr) -> Command {
    let mut command = host.command("sysbench");
    command
        .args(["oltp_write_only", "--db-driver=mysql", "--table-size=10000"])
        .args(["--mysql-user=clients", "--mysql-db=work"])
        .arg(format!("--mysql-host={address}"));
    command
}

/// For a database product without a benchmark, these methods do nothing.
impl DatabaseCluster<'_> {
    /// Starts the benchmark on the hub. Its output goes to a log of the scenario.
    pub(super) fn start_benchmark(&self) -> Option<Child> {
        let hub = &self.site.hub;
        let mut command = (self.product.benchmark?.command)(hub, self.address);
        let log = File::create(hub.dir.with_file_name("benchmark.log")).expect("create the log");
        command
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("share the log"))
            .stderr(log);
        Some(command.spawn().expect("start the benchmark"))
    }

    /// Waits until the running benchmark has committed more transactions.
    pub(super) fn wait_for_benchmark_commits(&self) {
        let Some(benchmark) = self.product.benchmark else {
            return;
        };
        let commits = || -> u64 {
            let output = self.run_sql(benchmark.commits);
            let count = output.split_whitespace().last();
            count.and_then(|count| count.parse().ok()).expect(&output)
        };
        let target = commits() + COMMITS_BEFORE_FAULT;
        poll_until_some(WAIT_TIMEOUT, || (commits() >= target).then_some(()))
            .expect("the benchmark commits no transactions");
    }

    /// Waits for the benchmark to exit after its server is gone, then checks its tables on the
    /// server that has taken over.
    pub(super) fn await_benchmark_exit_and_check_tables(&self, process: Option<Child>) {
        let Some((benchmark, mut process)) = self.product.benchmark.zip(process) else {
            return;
        };
        poll_until_some(WAIT_TIMEOUT, || {
            process.try_wait().expect("poll the benchmark")
        })
        .expect("the benchmark did not notice the loss of its server");
        let output = self.run_sql(benchmark.invariant);
        let values: Vec<&str> = output.lines().collect();
        assert!(
            values.len() > 1 && values.iter().all(|value| *value == values[0]),
            "the benchmark's tables are inconsistent: {values:?}"
        );
    }
}
