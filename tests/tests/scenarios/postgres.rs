//! PostgreSQL on the mount. Its host is killed under load, and a server started on the secondary's
//! directory must have every acknowledged transaction.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use testbed::sql::{AS_POSTGRES, PSQL};
use tests::engine::poll_until_some;
use tests::hosts::Host;
use tests::lab::run_scenario;
use tests::pair::Pair;
use tests::sql::{COUNT_ROWS, CREATE_TABLE, Clients, assert_no_rows_lost, find_postgresql_program};

const LIMIT: Duration = Duration::from_secs(240);
const START_TIMEOUT: Duration = Duration::from_secs(60);

struct Database<'a> {
    host: &'a Host,
    data: &'a Path,
    socket: PathBuf,
    server: Option<Child>,
}

impl<'a> Database<'a> {
    fn new(host: &'a Host, data: &'a Path) -> Database<'a> {
        let socket = host.dir.join("socket");
        fs::create_dir_all(&socket).expect("create");
        host.run([Path::new("chown"), Path::new("postgres:"), &socket]);
        Database {
            host,
            data,
            socket,
            server: None,
        }
    }

    fn postgres_command(&self, name: &str) -> Command {
        let mut command = self.host.command("setpriv");
        command.args(AS_POSTGRES).arg(find_postgresql_program(name));
        command
            .env("PGHOST", &self.socket)
            .env("PGUSER", "postgres")
            .env("PGDATABASE", "postgres")
            .env("LC_ALL", "C");
        command.current_dir("/");
        command
    }

    fn run_checked(&self, name: &str, arguments: &[&str]) -> String {
        let output = self
            .postgres_command(name)
            .args(arguments)
            .stdin(Stdio::null())
            .output()
            .expect("run");
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(
            output.status.success(),
            "{name} {arguments:?}: {text}{}",
            String::from_utf8_lossy(&output.stderr)
        );
        text
    }

    fn data_dir_str(&self) -> &str {
        self.data.to_str().expect("the path is valid UTF-8")
    }

    fn start(&mut self) {
        let log =
            fs::File::create(self.host.dir.with_extension("postgres.log")).expect("create the log");
        let socket = format!("unix_socket_directories={}", self.socket.display());
        let mut command = self.postgres_command("postgres");
        command.args([
            "-D",
            self.data_dir_str(),
            "-c",
            "listen_addresses=",
            "-c",
            &socket,
            "-c",
            "shared_buffers=32MB",
        ]);
        command.args(["-c", "max_wal_size=64MB", "-c", "checkpoint_timeout=30s"]);
        self.server = Some(
            command
                .stdin(Stdio::null())
                .stderr(log)
                .spawn()
                .expect("run postgres"),
        );
        let ready = poll_until_some(START_TIMEOUT, || {
            self.postgres_command("pg_isready")
                .arg("-q")
                .status()
                .is_ok_and(|s| s.success())
                .then_some(())
        });
        assert!(ready.is_some(), "PostgreSQL did not start");
    }

    fn stop(&mut self) {
        self.run_checked(
            "pg_ctl",
            &["stop", "-D", self.data_dir_str(), "-m", "fast", "-W"],
        );
        let _ = self.server.take().expect("the process is running").wait();
    }

    fn execute_sql(&self, statement: &str) -> String {
        self.run_checked("psql", &[&PSQL[..], &["-c", statement]].concat())
    }
}

fn initialise_database(host: &Host, dir: &Path) {
    host.run([Path::new("chown"), Path::new("postgres:"), dir]);
    host.run([Path::new("chmod"), Path::new("700"), dir]);
    let database = Database::new(host, dir);
    database.run_checked(
        "initdb",
        &[
            "-D",
            database.data_dir_str(),
            "--data-checksums",
            "-A",
            "trust",
            "--no-instructions",
        ],
    );
}

/// Runs a workload until some transactions are acknowledged, then calls `cut_power`. Returns each
/// client's last acknowledged row.
fn crash_under_load(mut database: Database<'_>, cut_power: impl FnOnce()) -> Vec<u32> {
    database.start();
    database.execute_sql(CREATE_TABLE);
    database.run_checked("pgbench", &["-i", "-q", "-s", "2"]);
    let mut load = database.postgres_command("pgbench");
    let load = load
        .args(["-n", "-c", "4", "-T", "120"])
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn();
    let mut load = load.expect("run pgbench");
    let shell = || {
        let mut shell = database.postgres_command("psql");
        shell.args(PSQL);
        shell
    };
    let clients = Clients::start(3, shell, |n| format!("\\echo {n}"));
    clients.wait_for_total_acks(1500, Duration::from_secs(90));
    cut_power();
    let acknowledged = clients.stop_and_join();
    let _ = (
        load.wait(),
        database
            .server
            .take()
            .expect("the process is running")
            .wait(),
    );
    acknowledged
}

fn recover_and_verify(mut database: Database<'_>, acknowledged: &[u32]) {
    database.start();
    assert_no_rows_lost(&database.execute_sql(COUNT_ROWS), acknowledged);
    database.run_checked(
        "pg_amcheck",
        &["--all", "--install-missing", "--heapallindexed"],
    );
    database.stop();
    database.run_checked("pg_checksums", &["--check", "-D", database.data_dir_str()]);
}

#[test]
fn postgres_survives_host_loss() {
    run_scenario("postgres", LIMIT, |lab| {
        let mut pair = Pair::start_in_sync(lab);
        initialise_database(&pair.a, &pair.dir_a);
        let init = pair.a.init_pid();
        let acknowledged = crash_under_load(Database::new(&pair.a, &pair.dir_a), || {
            tests::hosts::send_signal(init, rustix::process::Signal::KILL);
        });
        pair.secondary().wait_state("WAIT", "uptodate");
        pair.secondary
            .take()
            .expect("the process is running")
            .stop();
        recover_and_verify(Database::new(&pair.b, &pair.dir_b), &acknowledged);
    });
}

#[test]
fn postgres_recovers_without_replication() {
    run_scenario("postgres-plain", LIMIT, |lab| {
        let (a, b) = (lab.start_host("a"), lab.start_host("b"));
        let dir = a.dir.join("data");
        fs::create_dir(&dir).expect("create");
        initialise_database(&a, &dir);
        let init = a.init_pid();
        let acknowledged = crash_under_load(Database::new(&a, &dir), || {
            tests::hosts::send_signal(init, rustix::process::Signal::KILL)
        });
        recover_and_verify(Database::new(&b, &dir), &acknowledged);
    });
}
