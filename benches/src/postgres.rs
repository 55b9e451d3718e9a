//! PostgreSQL as the application in every benchmark configuration. In the `peer` configuration it
//! uses its own synchronous streaming replication.

use crate::disks::evict_page_cache;
use crate::hosts::{Host, run_and_capture_stdout};
use crate::options::BenchConfig;
use crate::process::{Server, Signal};
use crate::rig::Rig;
use anyhow::{Context, Result, bail};
use std::fs::{self, OpenOptions};
use std::io::Write;
use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

const PORT: u16 = 5432;
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// The limit for a start, which includes crash recovery on a slow disk.
const START_TIMEOUT: Duration = Duration::from_secs(600);
/// The scale factor of the pgbench tables.
pub const SCALE: &str = "10";
/// The default number of pgbench clients.
pub const CLIENTS: &str = "4";
/// PostgreSQL settings for every benchmark configuration. Commits are fully durable, and
/// checkpoints and vacuum never start on their own.
pub const SETTINGS: [&str; 6] = [
    "shared_buffers=256MB",
    "max_wal_size=8GB",
    "checkpoint_timeout=1h",
    "autovacuum=off",
    "fsync=on",
    "synchronous_commit=on",
];

/// The size of a database and the transaction that pgbench runs on it.
#[derive(Clone, Copy, Debug)]
pub struct Setup {
    /// The scale factor of the pgbench tables.
    pub scale: &'static str,
    /// Replaces the value in [`SETTINGS`].
    pub shared_buffers: Option<&'static str>,
    /// The name of one of pgbench's built-in scripts.
    pub script: &'static str,
}

impl Setup {
    /// The standard transaction on tables that fit in the shared buffers.
    pub const DEFAULT: Setup = Setup {
        scale: SCALE,
        shared_buffers: None,
        script: "tpcb-like",
    };
}

/// The location of the PostgreSQL programs and the user that they run as.
struct Installation {
    bin: PathBuf,
    uid: u32,
    gid: u32,
}

impl Installation {
    /// Finds the newest installed version.
    fn find() -> Result<Installation> {
        let bin = testbed::sql::find_postgresql_program("")?.into();
        let id = |flag| -> Result<u32> {
            Ok(
                run_and_capture_stdout(Command::new("id").args([flag, "postgres"]))?
                    .trim()
                    .parse()?,
            )
        };
        Ok(Installation {
            bin,
            uid: id("-u")?,
            gid: id("-g")?,
        })
    }

    fn build_command(&self, name: &str) -> Command {
        let mut command = Command::new(self.bin.join(name));
        command
            .uid(self.uid)
            .gid(self.gid)
            .current_dir("/")
            .env("LC_ALL", "C")
            .env("PGUSER", "postgres");
        command
    }

    /// Creates an empty directory that is owned by the database user.
    fn create_directory_for_database_user(&self, path: &Path) -> Result<()> {
        fs::create_dir(path)?;
        chown(path, Some(self.uid), Some(self.gid))?;
        Ok(fs::set_permissions(
            path,
            fs::Permissions::from_mode(0o700),
        )?)
    }
}

/// A running database, with a standby in the `peer` configuration.
pub struct Database {
    // Declared first so that it stops first; otherwise the primary would wait for it to catch up.
    standby: Option<Server>,
    server: Server,
    install: Installation,
    socket: PathBuf,
    setup: Setup,
}

/// The result of a `pgbench` run.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct PgbenchResult {
    /// Transactions per second.
    pub tps: f64,
    /// Mean latency of a transaction in milliseconds.
    pub latency_ms: f64,
}

impl Database {
    /// Creates a database cluster in the directory of the given configuration, starts it and loads
    /// the pgbench tables.
    pub fn start(rig: &mut Rig, config: BenchConfig) -> Result<Database> {
        Database::start_with(rig, config, Setup::DEFAULT)
    }

    /// Like [`Database::start`], with the given size and transaction.
    pub fn start_with(rig: &mut Rig, config: BenchConfig, setup: Setup) -> Result<Database> {
        let install = Installation::find()?;
        let data = rig.working_dir(config).join("pg");
        let socket = rig.path_in_benchmark_dir(&format!("socket-{}", config.name()));
        install.create_directory_for_database_user(&data)?;
        install.create_directory_for_database_user(&socket)?;
        run_and_capture_stdout(
            install
                .build_command("initdb")
                .args(["--auth=trust", "--no-sync", "-D"])
                .arg(&data),
        )?;
        let mut settings = OpenOptions::new()
            .append(true)
            .open(data.join("postgresql.conf"))?;
        writeln!(settings, "{}", SETTINGS.join("\n"))?;
        if let Some(size) = setup.shared_buffers {
            writeln!(settings, "shared_buffers={size}")?;
        }
        let peer = config == BenchConfig::Peer;
        if peer {
            let mut rules = OpenOptions::new()
                .append(true)
                .open(data.join("pg_hba.conf"))?;
            writeln!(rules, "host replication all samenet trust")?;
        }
        let listen = if peer {
            rig.hosts().a.socket_addr(PORT).ip().to_string()
        } else {
            String::new()
        };
        let name = format!("postgres-{}", config.name());
        let server = start_server(
            rig,
            &rig.hosts().a,
            &install,
            &name,
            &data,
            &socket,
            &listen,
        )?;
        let mut database = Database {
            standby: None,
            server,
            install,
            socket,
            setup,
        };
        if peer {
            database.add_standby(rig)?;
        }
        run_and_capture_stdout(database.client_command("pgbench").args([
            "--initialize",
            "--quiet",
            "--scale",
            setup.scale,
            "postgres",
        ]))?;
        Ok(database)
    }

    /// Runs pgbench for `seconds`.
    pub fn run_pgbench(&mut self, seconds: u64) -> Result<PgbenchResult> {
        self.run_pgbench_with_clients(CLIENTS, seconds)
    }

    /// Like [`Database::run_pgbench`], with the given number of clients.
    pub fn run_pgbench_with_clients(
        &mut self,
        clients: &str,
        seconds: u64,
    ) -> Result<PgbenchResult> {
        let mut pgbench = self.client_command("pgbench");
        pgbench
            .args(build_pgbench_arguments(clients, &seconds.to_string()))
            .args(["--builtin", self.setup.script, "postgres"]);
        let output = run_and_capture_stdout(&mut pgbench)?;
        self.server.ensure_running()?;
        self.standby
            .as_mut()
            .map_or(Ok(()), Server::ensure_running)?;
        self.check_standby_is_synchronous()?;
        parse_pgbench(&output)
    }

    /// Writes `rows` rows of 1 KiB, stops the server without a checkpoint, and returns the time
    /// from its restart until it accepts connections.
    pub fn measure_recovery(
        &mut self,
        rig: &Rig,
        config: BenchConfig,
        rows: u64,
    ) -> Result<Duration> {
        self.write_rows_and_crash(rows)?;
        rig.flush_file_system()?;
        if config != BenchConfig::Plain {
            // Mimic a node that takes over: the backing file system has the pages cached, but the
            // mount does not.
            evict_page_cache(&rig.working_dir(config).join("pg"))?;
        }
        self.measure_restart(rig, config)
    }

    /// Writes `rows` rows of 1 KiB and stops the server without a checkpoint. Returns the bytes of
    /// WAL that its next start replays.
    pub fn write_rows_and_crash(&mut self, rows: u64) -> Result<u64> {
        self.run_sql("DROP TABLE IF EXISTS heavy")?;
        self.checkpoint()?;
        self.run_sql(&format!(
            "CREATE TABLE heavy AS SELECT n, repeat(md5(n::text), 32) FROM generate_series(1, \
             {rows}) n"
        ))?;
        let wal_bytes =
            self.run_sql("SELECT pg_current_wal_lsn() - redo_lsn FROM pg_control_checkpoint()")?;
        self.crash()?;
        Ok(wal_bytes.parse()?)
    }

    /// Stops the server without a checkpoint.
    pub fn crash(&mut self) -> Result<()> {
        run_and_capture_stdout(self.install.build_command("pg_ctl").args([
            "kill",
            "QUIT",
            &self.server.pid().to_string(),
        ]))?;
        while self.server.ensure_running().is_ok() {
            // This wait ends, because the postmaster kills its remaining children after 5 s.
            std::thread::sleep(Duration::from_millis(10));
        }
        Ok(())
    }

    /// Starts the stopped server, and returns the time until it accepts connections.
    pub fn measure_restart(&mut self, rig: &Rig, config: BenchConfig) -> Result<Duration> {
        let data = rig.working_dir(config).join("pg");
        let start = Instant::now();
        self.server = start_server(
            rig,
            &rig.hosts().a,
            &self.install,
            &format!("postgres-{}", config.name()),
            &data,
            &self.socket,
            "",
        )?;
        Ok(start.elapsed())
    }

    /// Flushes the changes of earlier transactions to disk.
    pub fn checkpoint(&self) -> Result<()> {
        self.run_sql("CHECKPOINT").map(drop)
    }

    /// Copies the database cluster to a standby on host B and makes commits wait for the standby's
    /// flush. This matches understudy with `ack = memory`, where fsync waits for both disks.
    fn add_standby(&mut self, rig: &mut Rig) -> Result<()> {
        let from = rig.route_to_primary(PORT)?;
        let source = format!(
            "host={} port={} application_name=standby",
            from.ip(),
            from.port()
        );
        let data = rig.path_in_benchmark_dir("peer-b").join("pg");
        let socket = rig.path_in_benchmark_dir("socket-standby");
        self.install.create_directory_for_database_user(&data)?;
        self.install.create_directory_for_database_user(&socket)?;
        let mut copy = self.install.build_command("pg_basebackup");
        copy.args([
            "--write-recovery-conf",
            "--no-sync",
            "--checkpoint=fast",
            "-d",
            &source,
            "-D",
        ])
        .arg(&data);
        rig.hosts()
            .b
            .run_in_namespace(|| run_and_capture_stdout(&mut copy))?;
        self.standby = Some(start_server(
            rig,
            &rig.hosts().b,
            &self.install,
            "postgres-standby",
            &data,
            &socket,
            "",
        )?);
        self.run_sql("ALTER SYSTEM SET synchronous_standby_names = 'standby'")?;
        self.run_sql("SELECT pg_reload_conf()")?;
        let deadline = Instant::now() + READY_TIMEOUT;
        while self.check_standby_is_synchronous().is_err() {
            if Instant::now() > deadline {
                return self.check_standby_is_synchronous();
            }
            // PostgreSQL offers no event to wait for.
            std::thread::sleep(Duration::from_millis(100));
        }
        Ok(())
    }

    fn check_standby_is_synchronous(&self) -> Result<()> {
        if self.standby.is_some() {
            let state =
                self.run_sql("SELECT state || ' ' || sync_state FROM pg_stat_replication")?;
            if state != "streaming sync" {
                bail!("the standby is not synchronous: `{state}`");
            }
        }
        Ok(())
    }

    fn run_sql(&self, statement: &str) -> Result<String> {
        let output = run_and_capture_stdout(
            self.client_command("psql")
                .args(testbed::sql::PSQL)
                .args(["-c", statement]),
        )?;
        Ok(output.trim().to_owned())
    }

    fn client_command(&self, name: &str) -> Command {
        let mut command = self.install.build_command(name);
        command
            .env("PGHOST", &self.socket)
            .env("PGPORT", PORT.to_string());
        command
    }
}

fn start_server(
    rig: &Rig,
    host: &Host,
    install: &Installation,
    name: &str,
    data: &Path,
    socket: &Path,
    listen: &str,
) -> Result<Server> {
    let mut command = install.build_command("postgres");
    command
        .arg("-D")
        .arg(data)
        .arg("-k")
        .arg(socket)
        .args(["-h", listen, "-p", &PORT.to_string()]);
    let log = rig.log_path(name);
    // SIGINT requests a fast shutdown.
    let server = host.run_in_namespace(|| Server::start(name, &mut command, log, Signal::INT))?;
    server.wait_for_line("`ready to accept connections`", START_TIMEOUT, |line| {
        line.contains("ready to accept")
    })?;
    Ok(server)
}

/// Returns the arguments with which `pgbench` runs its standard transaction for `seconds`.
pub fn build_pgbench_arguments<'a>(clients: &'a str, seconds: &'a str) -> [&'a str; 7] {
    [
        "--no-vacuum",
        "--client",
        clients,
        "--jobs",
        "2",
        "--time",
        seconds,
    ]
}

/// Parses the report that `pgbench` prints.
pub fn parse_pgbench(output: &str) -> Result<PgbenchResult> {
    let number = |prefix: &str| -> Result<f64> {
        output
            .lines()
            .find_map(|line| line.strip_prefix(prefix))
            .and_then(|line| line.split_whitespace().next()?.parse::<f64>().ok())
            .with_context(|| format!("cannot parse the output of pgbench: {output}"))
    };
    Ok(PgbenchResult {
        tps: number("tps = ")?,
        latency_ms: number("latency average = ")?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_the_pgbench_report() {
        let output = "number of clients: 4\n\
             latency average = 1.312 ms\n\
             initial connection time = 5.1 ms\n\
             tps = 3048.734 (without initial connection time)\n";
        assert_eq!(
            parse_pgbench(output).ok(),
            Some(PgbenchResult {
                tps: 3048.734,
                latency_ms: 1.312
            })
        );
        assert!(parse_pgbench("tps = nothing").is_err());
    }
}
