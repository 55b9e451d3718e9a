//! Compares PostgreSQL in a module with one directory to the same database with its WAL in a second
//! directory. Only a cluster can replicate several directories, so both run under real daemons.

use super::failover::catch_panic;
use super::{Load, Needs};
use crate::options::BenchConfig;
use crate::postgres::{CLIENTS, SCALE, SETTINGS, build_pgbench_arguments, parse_pgbench};
use crate::rig::Rig;
use crate::stats::{Bound, Metric, Readings, Reference, Target};
use anyhow::Result;
use std::sync::Arc;
use testbed::sql::{AS_POSTGRES, find_postgresql_program};
use tests::cluster::{Setup, Site};
use tests::lab::Lab;

const ONE_DIRECTORY: &str = "one directory";
const SEPARATE_WAL: &str = "separate WAL";
const RATIO: &str = "separate WAL / one directory";

/// The `pgbench-wal` benchmark.
#[derive(Default)]
pub struct SeparateWal {
    /// The cluster with one directory, then the one with two.
    clusters: Vec<DatabaseCluster>,
    round: usize,
}

/// A two-node cluster whose primary runs PostgreSQL. The server exits with its host.
pub(super) struct DatabaseCluster {
    pub site: Site,
    lab: Arc<Lab>,
    /// The directory of the server's socket, on the primary's host.
    socket_dir: String,
}

impl DatabaseCluster {
    /// Starts a module with one or two `directories`, and loads the pgbench tables.
    pub fn start(directories: usize) -> Result<DatabaseCluster> {
        let lab = Lab::new(&format!("wal-{directories}"));
        let setup = Setup {
            directories,
            ack: "fsync",
            profile: "virtual",
            ..Setup::default()
        };
        let site = catch_panic(&lab, || Site::start_in_sync(&lab, setup))?;
        let primary = &site.nodes[0];
        let socket_dir = primary.host.dir.join("pg").display().to_string();
        let paths: Vec<_> = primary
            .data
            .iter()
            .map(|dir| dir.join("pg").display().to_string())
            .collect();
        for path in paths.iter().chain([&socket_dir]) {
            catch_panic(&lab, || {
                primary
                    .host
                    .run(["install", "-d", "-m700", "-opostgres", path])
            })?;
        }
        let cluster = DatabaseCluster {
            site,
            lab,
            socket_dir,
        };

        let mut initdb = vec!["--auth=trust", "--no-sync", "-D", &paths[0]];
        if let Some(wal) = paths.get(1) {
            initdb.extend(["--waldir", wal]);
        }
        cluster.run("initdb", &initdb)?;
        let log = format!("{}/log", cluster.socket_dir);
        let options = format!(
            "-h '' -k {} -c {}",
            cluster.socket_dir,
            SETTINGS.join(" -c ")
        );
        cluster.run(
            "pg_ctl",
            &["start", "-w", "-D", &paths[0], "-l", &log, "-o", &options],
        )?;
        cluster.run("pgbench", &["--initialize", "--quiet", "--scale", SCALE])?;
        Ok(cluster)
    }

    /// Runs a PostgreSQL program on the primary, and returns its output.
    fn run(&self, program: &str, arguments: &[&str]) -> Result<String> {
        let program = find_postgresql_program(program)?;
        let host = format!("PGHOST={}", self.socket_dir);
        let command = ["setpriv"]
            .into_iter()
            .chain(AS_POSTGRES)
            .chain(["env", "-C", "/", "LC_ALL=C", &host, &program])
            .chain(arguments.iter().copied());
        catch_panic(&self.lab, || self.site.nodes[0].host.run(command))
    }

    /// Returns the transactions per second of a run of `seconds`.
    pub fn measure(&self, rig: &Rig, seconds: u64) -> Result<f64> {
        self.run("psql", &["-c", "CHECKPOINT"])?;
        rig.flush_file_system()?;
        let seconds = seconds.to_string();
        let output = self.run("pgbench", &build_pgbench_arguments(CLIENTS, &seconds))?;
        let codes = catch_panic(&self.lab, || self.site.nodes[0].logged_reason_codes())?;
        anyhow::ensure!(
            !codes.iter().any(|code| code == "degraded"),
            "the pair did not stay in sync"
        );
        Ok(parse_pgbench(&output)?.tps)
    }
}

impl Load for SeparateWal {
    fn description(&self) -> &'static str {
        "pgbench, 4 clients, scale 10, ack = fsync: the WAL in a second directory of the module"
    }

    fn metrics(&self) -> &'static [Metric] {
        &[
            Metric {
                name: ONE_DIRECTORY,
                unit: "tps",
            },
            Metric {
                name: SEPARATE_WAL,
                unit: "tps",
            },
            Metric {
                name: RATIO,
                unit: "",
            },
        ]
    }

    fn performance_targets(&self) -> &'static [Target] {
        &const {
            [Target::for_default_ack_mode(
                RATIO,
                Reference::Itself,
                Bound::AtLeast(0.95),
            )]
        }
    }

    fn supported_configs(&self) -> &'static [BenchConfig] {
        &[BenchConfig::Ours]
    }

    fn required_resources(&self) -> Needs {
        Needs::CLUSTER
    }

    fn prepare_data(&mut self, rig: &mut Rig, _: BenchConfig) -> Result<()> {
        for directories in [1, 2] {
            let cluster = DatabaseCluster::start(directories)?;
            cluster.measure(rig, rig.choose_value_for_full_or_quick_run(5, 1))?; // Warm the caches.
            self.clusters.push(cluster);
        }
        Ok(())
    }

    fn run_workload(&mut self, rig: &mut Rig, _: BenchConfig) -> Result<Readings> {
        let seconds = rig.choose_value_for_full_or_quick_run(15, 3);
        // Alternate the order, so that a drift in the machine's speed favours neither.
        self.round += 1;
        let mut tps = [0.0; 2];
        for index in [self.round % 2, 1 - self.round % 2] {
            tps[index] = self.clusters[index].measure(rig, seconds)?;
        }
        Ok(Readings::from([
            (ONE_DIRECTORY, tps[0]),
            (SEPARATE_WAL, tps[1]),
            (RATIO, tps[1] / tps[0]),
        ]))
    }

    fn tear_down(&mut self) {
        self.clusters.clear();
    }
}
