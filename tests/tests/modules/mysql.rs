//! The scripts of the `mysql` and `mariadb` templates, each against its real server.

use crate::LIMIT;
use crate::rig::{Rig, Said, directory, word};
use crate::siege::Siege;
use std::fs;
use std::path::PathBuf;
use tests::hosts::Host;
use tests::lab::scenario;
use tests::mysql::{Flavor, SOCKET, with_mysql};

struct Database<'a> {
    flavor: Flavor,
    rig: Rig<'a>,
    data: PathBuf,
}

impl<'a> Database<'a> {
    fn new(host: &'a Host, flavor: Flavor) -> Database<'a> {
        let data = directory(host, "data", "mysql");
        host.run(["chmod", "755", word(&host.dir)]);
        let mut rig = Rig::new(host, flavor.template());
        flavor.install(host);
        flavor.copy_initialised(host, &data);
        rig.set("MYSQL_BIN", &flavor.server_dir());
        rig.set("MYSQL_DATA", word(&data));
        rig.set("MYSQL_SOCKET", SOCKET);
        rig.set("MYSQL_CONFIG", word(&host.dir.join("my.cnf")));
        rig.set("MYSQL_OPTIONS", &flavor.options().join(" "));
        rig.replicated(&[&data]);
        let database = Database { flavor, rig, data };
        database.configure("skip-networking\n");
        database
    }

    /// Appends `lines` to the `[mysqld]` section of the server's option file.
    fn configure(&self, lines: &str) {
        let path = self.rig.host.dir.join("my.cnf");
        let before = fs::read_to_string(&path).unwrap_or_else(|_| "[mysqld]\n".to_owned());
        fs::write(path, before + lines).unwrap();
    }

    /// Runs `start`, which must succeed and must have started a server of the right flavor.
    #[track_caller]
    fn start(&self) -> Said {
        let output = self.rig.call("start").must();
        self.flavor.assert_version(&self.sql("SELECT VERSION()"));
        output
    }

    fn sql(&self, statements: &str) -> String {
        self.flavor.query(self.rig.host, statements).unwrap()
    }
}

fn run(flavor: Flavor, name: &str, body: fn(Database<'_>)) {
    let name = format!("module-{}-{name}", flavor.template());
    scenario(&name, LIMIT, move |lab| {
        let host = lab.host("a");
        body(Database::new(&host, flavor));
    });
}

/// Defines the tests `NAME::on_mariadb` and `NAME::on_mysql` for each function.
macro_rules! test_both_flavors {
    ($($name:ident),* $(,)?) => {$(
        mod $name {
            #[test]
            fn on_mariadb() {
                super::run(super::Flavor::Mariadb, stringify!($name), super::$name);
            }

            #[test]
            fn on_mysql() {
                super::with_mysql(|flavor| super::run(flavor, stringify!($name), super::$name));
            }
        }
    )*};
}

test_both_flavors!(
    recovers_after_forced_stop,
    hung_server_fails_check,
    forced_stop_needs_no_data,
    reports_dangerous_settings,
    reports_external_tables,
    reports_refused_login,
    port_checks_do_not_block_the_nodes,
    user_cannot_become_root,
);

fn recovers_after_forced_stop(database: Database<'_>) {
    let (rig, process) = (&database.rig, database.flavor.process());
    rig.call("check-sql").must_fail();
    rig.assert_probe_finds(false);
    database.start().saying("is ready").silent_about("WARNING");
    rig.must_run(process);
    rig.call("check-sql").must();
    rig.assert_probe_finds(true);
    database.start().saying("already running");
    database.sql("CREATE TABLE work.t (n INT) ENGINE=InnoDB; INSERT INTO work.t VALUES (7)");
    rig.force().must().saying("has stopped");
    rig.must_not_run(process);
    fs::write(database.data.join("old.pid"), "1\n").unwrap();
    database.start();
    assert!(!database.data.join("old.pid").exists());
    assert_eq!(database.sql("SELECT n FROM work.t"), "7");
    rig.call("stop").must();
    rig.must_not_run(process);
    rig.call("stop").must().saying("is not running");
}

fn hung_server_fails_check(mut database: Database<'_>) {
    let process = database.flavor.process();
    database.start();
    database.rig.set("CHECK_SECONDS", "1");
    database
        .rig
        .signal("STOP", &database.rig.processes(process));
    database
        .rig
        .call("check-sql")
        .must_fail()
        .saying("did not respond to 'SELECT 1' within 1 s");
    database.rig.force().must();
    database.rig.must_not_run(process);
    database.rig.set("CHECK_SECONDS", "4");
    database.start();
    database.rig.call("check-sql").must();
}

fn forced_stop_needs_no_data(database: Database<'_>) {
    database.start();
    database
        .rig
        .host
        .run(["mount", "-t", "tmpfs", "tmpfs", word(&database.data)]);
    database.rig.force().must();
    database.rig.must_not_run(database.flavor.process());
}

fn reports_dangerous_settings(mut database: Database<'_>) {
    let logs = directory(database.rig.host, "logs", "mysql");
    database.configure(&format!(
        "innodb_flush_log_at_trx_commit = 2\ninnodb_doublewrite = OFF\nsync_binlog = 0\n\
         innodb_flush_method = O_DIRECT_NO_FSYNC\nlog_bin = {}/bin\n",
        logs.display()
    ));
    database
        .start()
        .saying("DANGEROUS SETTING innodb_flush_log_at_trx_commit = 2")
        .saying("DANGEROUS SETTING innodb_doublewrite = OFF")
        .saying("DANGEROUS SETTING innodb_flush_method = O_DIRECT_NO_FSYNC")
        .saying("DANGEROUS SETTING sync_binlog = 0")
        .saying(&format!(
            "the binary log is in {}, which is not replicated",
            logs.display()
        ));
    database.sql("CREATE TABLE work.fragile (n INT) ENGINE=MyISAM");
    database.start().saying("work.fragile");
    database.rig.call("stop").must();
    database.rig.set("STRICT", "yes");
    database
        .rig
        .call("start")
        .must_fail()
        .saying("5 problem(s)");
    database.rig.must_not_run(database.flavor.process());
}

fn reports_external_tables(mut database: Database<'_>) {
    let elsewhere = directory(database.rig.host, "elsewhere", "mysql");
    if database.flavor == Flavor::Mysql {
        // MySQL accepts only directories that are listed here, and writes no `.isl` files.
        database.configure(&format!("innodb_directories = {}\n", elsewhere.display()));
    }
    database.start();
    database.sql(&format!(
        "CREATE TABLE work.t (n INT) ENGINE=InnoDB DATA DIRECTORY='{}'",
        elsewhere.display()
    ));
    database.rig.call("stop").must();
    database
        .start()
        .saying("which is not replicated")
        .saying(word(&elsewhere));
    database.rig.call("stop").must();
    let data = database.data.clone();
    database.rig.replicated(&[&data, &elsewhere]);
    database.start().silent_about("not replicated");
}

/// A refused login must not fail the check, which would restart a healthy server.
fn reports_refused_login(mut database: Database<'_>) {
    database.start();
    database.sql("ALTER USER root@localhost IDENTIFIED BY 'secret'");
    database
        .rig
        .call("check-sql")
        .must()
        .saying("WARNING")
        .saying("refused the login")
        .saying("MYSQL_LOGIN");
    let login = database.rig.host.dir.join("login");
    fs::write(&login, "[client]\nuser = root\npassword = secret\n").unwrap();
    database.rig.set("MYSQL_LOGIN", word(&login));
    database
        .rig
        .call("check-sql")
        .must()
        .silent_about("WARNING");
    database.rig.call("stop").must();
}

/// With default settings, the server blocked both nodes after 100 runs of the `clients` check.
fn port_checks_do_not_block_the_nodes(mut database: Database<'_>) {
    let options = database.flavor.options().join(" ");
    let options = options.replace("--skip-name-resolve", "--skip-networking=0");
    database.rig.set("MYSQL_OPTIONS", &options);
    database.start().saying("raised max_connect_errors");
    assert_eq!(database.sql("SELECT @@max_connect_errors"), "4294967295");
    database.start().silent_about("max_connect_errors");
    database.sql("SET GLOBAL max_connect_errors = 7");
    database
        .start()
        .saying("will block the nodes' addresses after 7 port checks");
    assert_eq!(database.sql("SELECT @@max_connect_errors"), "7");
    database.rig.call("stop").must();
}

/// The scripts run as root, so they must not follow links that the server's user can plant.
fn user_cannot_become_root(database: Database<'_>) {
    let (rig, data) = (&database.rig, database.data.display());
    let mut siege = Siege::lay(rig.host, "mysql", database.flavor.process());
    database.start();
    siege.must_have_failed(&rig.call("stop").must().text);
    siege.plant_notes();
    siege.must_have_failed(&database.start().text);
    siege.must_have_failed(&rig.call("stop").must().text);
    // If this name is read line by line, its second line is the path of the secret.
    siege.plant(&format!(
        "d='{data}/x\n'; mkdir -p \"$d${{SECRET%/*}}\"; ln -s q \"$d$SECRET\"; \
         ln -s \"$SECRET\" {data}/s.isl"
    ));
    siege.must_have_failed(&database.start().text);
    siege.must_have_failed(&rig.call("stop").must().text);
    siege.plant(&format!(
        "mkfifo {data}/w.isl; ln -s \"$ROOTS\" '{data}/#innodb_temp'"
    ));
    siege.must_have_failed(&database.start().text);
    siege.must_have_failed(&rig.force().must().text);
}

#[test]
fn reports_risks_specific_to_mysql() {
    with_mysql(|flavor| {
        run(flavor, "specific", |database| {
            let host = database.rig.host;
            let [doublewrite, index] =
                ["doublewrite", "index"].map(|name| directory(host, name, "mysql"));
            // Without a value, `log_bin` names the binary log after the host.
            database.configure(&format!(
                "log_bin\nlog_bin_index = {}/binlog.index\n\
                 innodb_doublewrite = DETECT_AND_RECOVER\ninnodb_doublewrite_dir = {}\n",
                index.display(),
                doublewrite.display()
            ));
            database.start();
            database.sql("ALTER INSTANCE DISABLE INNODB REDO_LOG");
            database
                .start()
                .saying("the binary log is named after this host")
                .saying(&format!("the binary log index is in {},", index.display()))
                .saying(&format!(
                    "innodb_doublewrite_dir is in {},",
                    doublewrite.display()
                ))
                .saying("the redo log is disabled")
                .silent_about("DANGEROUS SETTING innodb_doublewrite");
        });
    });
}

/// A wrong directory must not fall back to `PATH`, where `mysqld` may be MariaDB.
#[test]
fn program_directory_without_server_is_an_error() {
    scenario("module-mysql-no-server", LIMIT, |lab| {
        let host = lab.host("a");
        let data = directory(&host, "data", "mysql");
        fs::create_dir(data.join("mysql")).unwrap();
        let mut rig = Rig::new(&host, "mysql");
        rig.set("MYSQL_DATA", word(&data));
        rig.set("MYSQL_SOCKET", SOCKET);
        rig.set("MYSQL_BIN", word(&host.dir));
        rig.call("start").must_fail().saying("correct MYSQL_BIN");
    });
}
