//! MySQL and MariaDB on the bare mount: the primary's host dies under load, and a server started on
//! the secondary's directory has every acknowledged transaction. The same steps on a plain
//! directory are the control.

use std::fs;
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::Duration;
use tests::engine::poll_until_some;
use tests::hosts::{Host, send_signal};
use tests::lab::run_scenario;
use tests::mysql::{Flavor, SOCKET, run_if_mysql_installed};
use tests::pair::Pair;
use tests::sql::{COUNT_ROWS, CREATE_TABLE, Clients, assert_no_rows_lost};

const LIMIT: Duration = Duration::from_secs(240);
const START_TIMEOUT: Duration = Duration::from_secs(90);

struct Database<'a> {
    flavor: Flavor,
    host: &'a Host,
    data: &'a Path,
}

impl<'a> Database<'a> {
    fn new(flavor: Flavor, host: &'a Host, data: &'a Path) -> Database<'a> {
        host.run(["mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", "/run"]);
        host.run(["install", "-d", "-o", "mysql", "/run/mysqld"]);
        flavor.prepare_host(host);
        Database { flavor, host, data }
    }

    fn start(&self) -> Child {
        let log =
            fs::File::create(self.host.dir.with_extension("server.log")).expect("create the log");
        let mut server = self
            .host
            .command(self.flavor.server_path())
            .args([
                "--no-defaults",
                "--user=mysql",
                "--skip-networking",
                "--innodb-flush-log-at-trx-commit=1",
                "--innodb-flush-method=O_DIRECT",
                "--pid-file=/run/mysqld/mysqld.pid",
            ])
            .args(self.flavor.server_options())
            // The setting under "Tuning" in `docs/performance.md`, which MariaDB lacks.
            .args(matches!(self.flavor, Flavor::Mysql).then_some("--innodb_log_writer_threads=OFF"))
            .arg(format!("--datadir={}", self.data.display()))
            .arg(format!("--socket={SOCKET}"))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .expect("run the server");
        let version = poll_until_some(START_TIMEOUT, || {
            let status = server.try_wait().expect("poll the server");
            assert_eq!(status, None, "the server exited during start-up");
            self.flavor.query(self.host, "SELECT VERSION();").ok()
        });
        self.flavor
            .assert_version(&version.expect("the server did not start"));
        server
    }

    fn execute_sql(&self, statements: &str) -> String {
        self.flavor
            .query(self.host, statements)
            .unwrap_or_else(|err| panic!("{statements}: {err}"))
    }

    /// Runs clients, kills the host, and returns each client's last acknowledged row.
    fn crash_under_load(&self) -> Vec<u32> {
        let mut server = self.start();
        self.execute_sql(&format!("USE work; {CREATE_TABLE}"));
        let shell = || {
            let mut shell = self.flavor.build_shell_command(self.host);
            shell.args(["--user=root", "--socket", SOCKET, "work"]);
            shell
        };
        let clients = Clients::start(4, shell, |n| format!("SELECT {n};"));
        clients.wait_for_total_acks(1500, Duration::from_secs(90));
        send_signal(self.host.init_pid(), rustix::process::Signal::KILL);
        let acknowledged = clients.stop_and_join();
        let _ = server.wait();
        acknowledged
    }

    /// Recovers the database, then checks the acknowledged rows, the table and its page checksums.
    fn recover_and_verify(&self, acknowledged: &[u32]) {
        let mut server = self.start();
        assert_no_rows_lost(
            &self.execute_sql(&format!("USE work; {COUNT_ROWS}")),
            acknowledged,
        );
        let table = self.execute_sql("CHECK TABLE work.ledger EXTENDED;");
        assert!(table.ends_with("OK"), "{table}");
        self.execute_sql("SHUTDOWN;");
        let _ = server.wait();
        let file = self.data.join("work/ledger.ibd");
        self.host.run([self.flavor.page_checker_path(), file]);
    }
}

fn assert_database_survives_host_loss(flavor: Flavor) {
    run_scenario(flavor.template_name(), LIMIT, move |lab| {
        let mut pair = Pair::start_in_sync(lab);
        let database = Database::new(flavor, &pair.a, &pair.dir_a);
        // Do not copy a cached data directory, because initialising the database through the mount
        // is part of the test.
        flavor.initialise_data_dir(&pair.a, &pair.dir_a);
        let acknowledged = database.crash_under_load();
        pair.secondary().wait_state("WAIT", "uptodate");
        pair.secondary.take().expect("the engine is running").stop();
        Database::new(flavor, &pair.b, &pair.dir_b).recover_and_verify(&acknowledged);
    });
}

fn assert_recovery_without_replication(flavor: Flavor) {
    let name = format!("{}-plain", flavor.template_name());
    run_scenario(&name, LIMIT, move |lab| {
        let (a, b) = (lab.start_host("a"), lab.start_host("b"));
        let dir = a.dir.join("data");
        fs::create_dir(&dir).expect("create the data directory");
        let database = Database::new(flavor, &a, &dir);
        flavor.copy_initialised_data_dir(&a, &dir);
        let acknowledged = database.crash_under_load();
        Database::new(flavor, &b, &dir).recover_and_verify(&acknowledged);
    });
}

#[test]
fn mariadb_survives_host_loss() {
    assert_database_survives_host_loss(Flavor::Mariadb);
}

#[test]
fn mysql_survives_host_loss() {
    run_if_mysql_installed(assert_database_survives_host_loss);
}

#[test]
fn mariadb_recovers_without_replication() {
    assert_recovery_without_replication(Flavor::Mariadb);
}

#[test]
fn mysql_recovers_without_replication() {
    run_if_mysql_installed(assert_recovery_without_replication);
}
