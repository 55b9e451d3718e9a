//! The scripts of the `mysql` and `mariadb` templates, each against its real server.

use crate::LIMIT;
use crate::attacker::Attacker;
use crate::rig::{Rig, ScriptResult, create_owned_dir, path_as_str};
use std::fs;
use std::path::PathBuf;
use tests::hosts::Host;
use tests::lab::run_scenario;
use tests::mysql::{Flavor, SOCKET, run_if_mysql_installed};

struct Database<'a> {
    flavor: Flavor,
    rig: Rig<'a>,
    data: PathBuf,
}

impl<'a> Database<'a> {
    fn new(host: &'a Host, flavor: Flavor) -> Database<'a> {
        let data = create_owned_dir(host, "data", "mysql");
        host.run(["chmod", "755", path_as_str(&host.dir)]);
        let mut rig = Rig::new(host, flavor.template_name());
        flavor.prepare_host(host);
        flavor.copy_initialised_data_dir(host, &data);
        rig.set_variable("MYSQL_BIN", &flavor.server_dir());
        rig.set_variable("MYSQL_DATA", path_as_str(&data));
        rig.set_variable("MYSQL_SOCKET", SOCKET);
        rig.set_variable("MYSQL_CONFIG", path_as_str(&host.dir.join("my.cnf")));
        rig.set_variable("MYSQL_OPTIONS", &flavor.server_options().join(" "));
        rig.set_replicated_directories(&[&data]);
        let database = Database { flavor, rig, data };
        database.append_server_options("skip-networking\n");
        database
    }

    /// Appends `lines` to the `[mysqld]` section of the server's option file.
    fn append_server_options(&self, lines: &str) {
        let path = self.rig.host.dir.join("my.cnf");
        let before = fs::read_to_string(&path).unwrap_or_else(|_| "[mysqld]\n".to_owned());
        fs::write(path, before + lines).unwrap();
    }

    /// Runs `start`, which must succeed and must have started a server of the right flavor.
    #[track_caller]
    fn start(&self) -> ScriptResult {
        let output = self.rig.run_script("start").assert_success();
        self.flavor
            .assert_version(&self.run_sql("SELECT VERSION()"));
        output
    }

    fn audit(&mut self) {
        self.rig.run_serving_audit().assert_success();
    }

    /// Returns `ON` or `OFF`, or an empty string if the server does not have the variable.
    fn query_log_writer_threads(&self) -> String {
        let row = self.run_sql("SHOW GLOBAL VARIABLES LIKE 'innodb_log_writer_threads'");
        row.split('\t').skip(1).collect()
    }

    fn run_sql(&self, statements: &str) -> String {
        self.flavor.query(self.rig.host, statements).unwrap()
    }
}

fn run_with_database(flavor: Flavor, name: &str, body: fn(Database<'_>)) {
    let name = format!("module-{}-{name}", flavor.template_name());
    run_scenario(&name, LIMIT, move |lab| {
        let host = lab.start_host("a");
        body(Database::new(&host, flavor));
    });
}

/// Defines the tests `NAME::on_mariadb` and `NAME::on_mysql` for each function.
macro_rules! test_both_flavors {
    ($($name:ident),* $(,)?) => {$(
        mod $name {
            #[test]
            fn on_mariadb() {
                super::run_with_database(super::Flavor::Mariadb, stringify!($name), super::$name);
            }

            #[test]
            fn on_mysql() {
                super::run_if_mysql_installed(|flavor| {
                    super::run_with_database(flavor, stringify!($name), super::$name)
                });
            }
        }
    )*};
}

test_both_flavors!(
    recovers_after_forced_stop,
    hung_server_fails_check,
    forced_stop_works_without_data_directory,
    reports_dangerous_settings,
    reports_tables_outside_data_directory,
    reports_refused_login,
    restricted_account_is_a_warning,
    port_checks_do_not_get_node_addresses_banned,
    user_cannot_become_root,
);

fn recovers_after_forced_stop(database: Database<'_>) {
    let (rig, process) = (&database.rig, database.flavor.process_name());
    rig.run_script("check-sql").assert_failure();
    rig.assert_probe_reports_running(false);
    database
        .start()
        .assert_contains("is ready")
        .assert_does_not_contain("WARNING");
    rig.assert_running(process);
    rig.run_script("check-sql").assert_success();
    rig.assert_probe_reports_running(true);
    database.start().assert_contains("already running");
    database.run_sql("CREATE TABLE work.t (n INT) ENGINE=InnoDB; INSERT INTO work.t VALUES (7)");
    rig.force_stop()
        .assert_success()
        .assert_contains("has stopped");
    rig.assert_not_running(process);
    fs::write(database.data.join("old.pid"), "1\n").unwrap();
    database.start();
    assert!(!database.data.join("old.pid").exists());
    assert_eq!(database.run_sql("SELECT n FROM work.t"), "7");
    let expected = match database.flavor {
        Flavor::Mariadb => "",
        Flavor::Mysql => "OFF",
    };
    assert_eq!(database.query_log_writer_threads(), expected);
    rig.run_script("stop").assert_success();
    rig.assert_not_running(process);
    rig.run_script("stop")
        .assert_success()
        .assert_contains("is not running");
}

fn hung_server_fails_check(mut database: Database<'_>) {
    let process = database.flavor.process_name();
    database.start();
    database.rig.set_variable("CHECK_SECONDS", "1");
    database
        .rig
        .send_signal("STOP", &database.rig.find_pids_by_name(process));
    database
        .rig
        .run_script("check-sql")
        .assert_failure()
        .assert_contains("did not respond to the check query within 1 s");
    database.rig.force_stop().assert_success();
    database.rig.assert_not_running(process);
    database.rig.set_variable("CHECK_SECONDS", "4");
    database.start();
    database.rig.run_script("check-sql").assert_success();
}

fn forced_stop_works_without_data_directory(database: Database<'_>) {
    database.start();
    database
        .rig
        .host
        .run(["mount", "-t", "tmpfs", "tmpfs", path_as_str(&database.data)]);
    database.rig.force_stop().assert_success();
    database
        .rig
        .assert_not_running(database.flavor.process_name());
}

fn reports_dangerous_settings(mut database: Database<'_>) {
    let logs = create_owned_dir(database.rig.host, "logs", "mysql");
    database.append_server_options(&format!(
        "innodb_flush_log_at_trx_commit = 2\ninnodb_doublewrite = OFF\nsync_binlog = 0\n\
         innodb_flush_method = O_DIRECT_NO_FSYNC\nlog_bin = {}/bin\n",
        logs.display()
    ));
    database
        .start()
        .assert_contains("DANGEROUS SETTING innodb_flush_log_at_trx_commit = 2")
        .assert_contains("DANGEROUS SETTING innodb_doublewrite = OFF")
        .assert_contains("DANGEROUS SETTING innodb_flush_method = O_DIRECT_NO_FSYNC")
        .assert_contains("DANGEROUS SETTING sync_binlog = 0")
        .assert_contains(&format!(
            "the binary log is in {}, which is not replicated",
            logs.display()
        ));
    database.run_sql("CREATE TABLE work.fragile (n INT) ENGINE=MyISAM");
    database.start().assert_contains("work.fragile");
    database.rig.run_script("stop").assert_success();
    database.rig.set_variable("STRICT", "yes");
    database
        .rig
        .run_script("start")
        .assert_failure()
        .assert_contains("(5 in total)");
    database
        .rig
        .assert_not_running(database.flavor.process_name());
}

fn reports_tables_outside_data_directory(mut database: Database<'_>) {
    let elsewhere = create_owned_dir(database.rig.host, "elsewhere", "mysql");
    if database.flavor == Flavor::Mysql {
        // MySQL accepts external tables only in directories that are listed here. Unlike MariaDB,
        // it writes no `.isl` files that point to them.
        database.append_server_options(&format!("innodb_directories = {}\n", elsewhere.display()));
    }
    database.start();
    database.run_sql(&format!(
        "CREATE TABLE work.t (n INT) ENGINE=InnoDB DATA DIRECTORY='{}'",
        elsewhere.display()
    ));
    database.rig.run_script("stop").assert_success();
    database
        .start()
        .assert_contains("which is not replicated")
        .assert_contains(path_as_str(&elsewhere));
    database.rig.run_script("stop").assert_success();
    let data = database.data.clone();
    database
        .rig
        .set_replicated_directories(&[&data, &elsewhere]);
    database.start().assert_does_not_contain("not replicated");
}

/// A refused login must not fail the check, which would restart a healthy server.
fn reports_refused_login(mut database: Database<'_>) {
    database.start();
    database.run_sql("ALTER USER root@localhost IDENTIFIED BY 'secret'");
    database
        .rig
        .run_script("check-sql")
        .assert_success()
        .assert_contains("WARNING")
        .assert_contains("refused the login")
        .assert_contains("MYSQL_LOGIN");
    let login = database.rig.host.dir.join("login");
    fs::write(&login, "[client]\nuser = root\npassword = secret\n").unwrap();
    database
        .rig
        .set_variable("MYSQL_LOGIN", path_as_str(&login));
    database
        .rig
        .run_script("check-sql")
        .assert_success()
        .assert_does_not_contain("WARNING");
    database.rig.run_script("stop").assert_success();
}

/// Regression test: only a wrong password was tolerated.
fn restricted_account_is_a_warning(mut database: Database<'_>) {
    database.start();
    database.run_sql("CREATE USER monitor@localhost");
    let login = database.rig.host.dir.join("login");
    fs::write(&login, "[client]\nuser = monitor\n").unwrap();
    let rig = &mut database.rig;
    rig.set_variable("MYSQL_LOGIN", path_as_str(&login));
    rig.set_variable("CHECK_QUERY", "SELECT missing");
    rig.run_script("check-sql").assert_failure();
    rig.set_variable("CHECK_QUERY", "SELECT 1 FROM mysql.user");
    rig.assert_refusal_is_a_warning("refused the query");

    for restriction in ["PASSWORD EXPIRE", "ACCOUNT LOCK"] {
        database.run_sql(&format!("ALTER USER monitor@localhost {restriction}"));
        database.start();
        database
            .rig
            .assert_refusal_is_a_warning("refused the login");
    }

    // Regression test: the server was stopped, and could not start. The locked account is not used.
    for change in ["chmod 666", "rm"] {
        let script = format!("{change} {}", login.display());
        database.rig.host.run(["sh", "-c", &script]);
        database.start().assert_does_not_contain("locked");
        let rig = &database.rig;
        rig.assert_refusal_is_a_warning("MYSQL_LOGIN is ignored");
        rig.run_serving_audit().assert_does_not_contain("refused");
    }
}

/// Regression test: with default settings, the server blocked both nodes' addresses after 100 runs
/// of the TCP port check.
fn port_checks_do_not_get_node_addresses_banned(mut database: Database<'_>) {
    let options = database.flavor.server_options().join(" ");
    let options = options.replace("--skip-name-resolve", "--skip-networking=0");
    database.rig.set_variable("MYSQL_OPTIONS", &options);
    database
        .start()
        .assert_contains("raised max_connect_errors");
    assert_eq!(
        database.run_sql("SELECT @@max_connect_errors"),
        "4294967295"
    );
    database
        .start()
        .assert_does_not_contain("max_connect_errors");
    // A restart by systemd restores the default.
    database.run_sql("SET GLOBAL max_connect_errors = DEFAULT");
    database.audit();
    assert_eq!(
        database.run_sql("SELECT @@max_connect_errors"),
        "4294967295"
    );
    database.run_sql("SET GLOBAL max_connect_errors = 7");
    database
        .start()
        .assert_contains("will block the nodes' addresses after 7 port checks");
    assert_eq!(database.run_sql("SELECT @@max_connect_errors"), "7");
    database.rig.run_script("stop").assert_success();
}

/// The scripts run as root, so they must not follow links that the server's user can plant.
fn user_cannot_become_root(database: Database<'_>) {
    let (rig, data) = (&database.rig, database.data.display());
    let mut attacker = Attacker::set_up(rig.host, "mysql", database.flavor.process_name());
    database.start();
    attacker.assert_attack_failed(&rig.run_script("stop").assert_success().text);
    attacker.plant_malicious_state_files();
    attacker.assert_attack_failed(&database.start().text);
    attacker.assert_attack_failed(&rig.run_script("stop").assert_success().text);
    // This directory name contains a newline. A script that reads paths line by line would take the
    // second line for the path of the root-only secret file.
    attacker.run_as_application_user(&format!(
        "d='{data}/x\n'; mkdir -p \"$d${{SECRET%/*}}\"; ln -s q \"$d$SECRET\"; \
         ln -s \"$SECRET\" {data}/s.isl"
    ));
    attacker.assert_attack_failed(&database.start().text);
    attacker.assert_attack_failed(&rig.run_script("stop").assert_success().text);
    attacker.run_as_application_user(&format!(
        "mkfifo {data}/w.isl; ln -s \"$ROOTS\" '{data}/#innodb_temp'"
    ));
    attacker.assert_attack_failed(&database.start().text);
    attacker.assert_attack_failed(&rig.force_stop().assert_success().text);
}

#[test]
fn reports_risks_specific_to_mysql() {
    run_if_mysql_installed(|flavor| {
        run_with_database(flavor, "specific", |database| {
            let host = database.rig.host;
            let [doublewrite, index] =
                ["doublewrite", "index"].map(|name| create_owned_dir(host, name, "mysql"));
            // Without a value, `log_bin` names the binary log after the host.
            database.append_server_options(&format!(
                "log_bin\nlog_bin_index = {}/binlog.index\n\
                 innodb_doublewrite = DETECT_AND_RECOVER\ninnodb_doublewrite_dir = {}\n",
                index.display(),
                doublewrite.display()
            ));
            database.start();
            database.run_sql("ALTER INSTANCE DISABLE INNODB REDO_LOG");
            database
                .start()
                .assert_contains("the binary log is named after this host")
                .assert_contains(&format!("the binary log index is in {},", index.display()))
                .assert_contains(&format!(
                    "innodb_doublewrite_dir is in {},",
                    doublewrite.display()
                ))
                .assert_contains("the redo log is disabled")
                .assert_does_not_contain("DANGEROUS SETTING innodb_doublewrite");
        });
    });
}

#[test]
fn log_writer_threads_are_disabled_unless_the_administrator_has_set_them() {
    run_if_mysql_installed(|flavor| {
        run_with_database(flavor, "log-writer", |mut database| {
            // Without a login, `start` leaves the server as a restart by systemd does.
            let login = database.rig.host.dir.join("login");
            fs::write(&login, "[client]\nuser = unknown\n").unwrap();
            database
                .rig
                .set_variable("MYSQL_LOGIN", path_as_str(&login));
            database.start();
            assert_eq!(database.query_log_writer_threads(), "ON");

            database.run_sql("CREATE USER unknown@localhost");
            database
                .start()
                .assert_contains("cannot turn innodb_log_writer_threads off");
            database.rig.set_variable("MYSQL_LOGIN", "");
            database.audit();
            assert_eq!(database.query_log_writer_threads(), "OFF");

            database.run_sql("SET GLOBAL innodb_log_writer_threads = ON");
            database.audit();
            assert_eq!(database.query_log_writer_threads(), "ON");

            let restart = || {
                database.rig.force_stop().assert_success();
                database.start();
                database.query_log_writer_threads()
            };
            database.run_sql("SET PERSIST innodb_log_writer_threads = ON");
            assert_eq!(restart(), "ON");
            database.run_sql("RESET PERSIST");
            database.append_server_options("loose-innodb-log-writer-threads = 1\n");
            assert_eq!(restart(), "ON");
        });
    });
}

/// A wrong directory must not fall back to `PATH`, where `mysqld` may be MariaDB.
#[test]
fn program_directory_without_server_is_an_error() {
    run_scenario("module-mysql-no-server", LIMIT, |lab| {
        let host = lab.start_host("a");
        let data = create_owned_dir(&host, "data", "mysql");
        fs::create_dir(data.join("mysql")).unwrap();
        let mut rig = Rig::new(&host, "mysql");
        rig.set_variable("MYSQL_DATA", path_as_str(&data));
        rig.set_variable("MYSQL_SOCKET", SOCKET);
        rig.set_variable("MYSQL_BIN", path_as_str(&host.dir));
        rig.run_script("start")
            .assert_failure()
            .assert_contains("correct MYSQL_BIN");
    });
}
