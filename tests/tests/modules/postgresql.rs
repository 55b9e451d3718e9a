//! Tests the `postgresql` template against the real server.

use crate::LIMIT;
use crate::attacker::Attacker;
use crate::rig::{Rig, create_owned_dir, path_arg};
use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use tests::engine::wait_for;
use tests::hosts::Host;
use tests::lab::scenario;

const AS_POSTGRES: [&str; 5] = [
    "setpriv",
    "--reuid=postgres",
    "--regid=postgres",
    "--init-groups",
    "--",
];

struct Database<'a> {
    rig: Rig<'a>,
    data: PathBuf,
}

impl<'a> Database<'a> {
    fn new(host: &'a Host) -> Database<'a> {
        let data = create_owned_dir(host, "data", "postgres");
        // The server's user must be able to traverse the path to the data.
        host.run(["chmod", "755", path_arg(&host.dir)]);
        let database = Database {
            rig: Rig::new(host, "postgresql"),
            data,
        };
        database.run(
            "initdb",
            &[
                "-D",
                path_arg(&database.data),
                "-A",
                "trust",
                "--no-instructions",
            ],
        );
        database.configure("listen_addresses = ''\nshared_buffers = 16MB\n");
        let mut database = database;
        database.rig.set("PG_DATA", path_arg(&database.data));
        database.rig.set_replicated(&[&database.data.clone()]);
        database
    }

    fn run(&self, program: &str, arguments: &[&str]) -> String {
        let find = format!("set -- /usr/lib/postgresql/*/bin/{program}; echo \"$1\"");
        let program = self.rig.host.run(["sh", "-c", &find]).trim().to_owned();
        self.rig.host.run(
            AS_POSTGRES
                .iter()
                .copied()
                .chain([program.as_str()])
                .chain(arguments.iter().copied()),
        )
    }

    fn configure(&self, lines: &str) {
        let mut file = fs::File::options()
            .append(true)
            .open(self.data.join("postgresql.conf"))
            .unwrap();
        file.write_all(lines.as_bytes()).unwrap();
    }

    fn sql(&self, statement: &str) -> String {
        self.run(
            "psql",
            &[
                "-X",
                "-q",
                "-A",
                "-t",
                "-h",
                "/var/run/postgresql",
                "-d",
                "postgres",
                "-c",
                statement,
            ],
        )
        .trim()
        .to_owned()
    }

    fn control_data(&self) -> String {
        self.run("pg_controldata", &["-D", path_arg(&self.data)])
    }

    fn postmaster_pid(&self) -> i32 {
        fs::read_to_string(self.data.join("postmaster.pid"))
            .unwrap()
            .lines()
            .next()
            .unwrap()
            .parse()
            .unwrap()
    }
}

fn with_database(name: &str, body: impl FnOnce(Database<'_>) + Send + 'static) {
    scenario(name, LIMIT, |lab| {
        let host = lab.host("a");
        body(Database::new(&host));
    });
}

#[test]
fn recovers_after_forced_stop() {
    with_database("module-postgresql", |database| {
        let rig = &database.rig;
        rig.call("check-sql")
            .assert_failure()
            .assert_contains("not running");
        let output = rig
            .call("start")
            .assert_success()
            .assert_contains("PostgreSQL is ready")
            .assert_lacks("WARNING");
        output
            .assert_contains("hint: recovery_prefetch = try")
            .assert_contains("hint: max_wal_size = 1024MB");
        rig.call("check-sql").assert_success();
        rig.assert_probe_finds(true);
        rig.call("start")
            .assert_success()
            .assert_contains("already running");
        database.configure("recovery_prefetch = off\nmax_wal_size = 256MB\n");
        database.sql("CREATE TABLE t (n INT)");
        database.sql("INSERT INTO t VALUES (7)");
        rig.force_stop()
            .assert_success()
            .assert_contains("has stopped");
        rig.assert_probe_finds(false);
        rig.assert_not_running("postgres");
        assert!(
            database.control_data().contains("in production"),
            "a forced stop must require recovery"
        );
        rig.call("start")
            .assert_success()
            .assert_lacks("hint: recovery_prefetch")
            .assert_lacks("hint: max_wal_size");
        assert_eq!(database.sql("SELECT n FROM t"), "7");
        rig.call("stop")
            .assert_success()
            .assert_contains("stopping PostgreSQL (fast)")
            .assert_lacks("terminating its remaining processes");
        rig.assert_not_running("postgres");
        assert!(
            database.control_data().contains("shut down"),
            "{}",
            database.control_data()
        );
        rig.call("stop")
            .assert_success()
            .assert_contains("is not running");
    });
}

#[test]
fn a_clean_stop_does_not_wait_for_clients() {
    with_database("module-postgresql-clients", |database| {
        database.rig.call("start").assert_success();
        let mut client = database.rig.host.command(AS_POSTGRES[0]);
        client.args(&AS_POSTGRES[1..]).args([
            "psql",
            "-X",
            "-h",
            "/var/run/postgresql",
            "-d",
            "postgres",
            "-c",
        ]);
        client.arg("BEGIN; CREATE TABLE u (n INT); SELECT pg_sleep(600)");
        let mut client = client.stderr(std::process::Stdio::null()).spawn().unwrap();
        let busy = || {
            database.sql("SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'")
                == "1"
        };
        assert!(
            tests::engine::wait_for(crate::WAIT_TIMEOUT, || busy().then_some(())).is_some(),
            "the client did not start its query"
        );
        database.rig.call("stop").assert_success();
        database.rig.assert_not_running("postgres");
        assert!(!client.wait().unwrap().success());
    });
}

#[test]
fn hung_server_fails_check_and_can_be_killed() {
    with_database("module-postgresql-hangs", |mut database| {
        database.rig.set("CHECK_SECONDS", "1");
        database.rig.call("start").assert_success();
        database
            .rig
            .signal("STOP", &database.rig.processes("postgres"));
        database
            .rig
            .call("check-sql")
            .assert_failure()
            .assert_contains("did not respond to 'SELECT 1' within 1 s");
        database.rig.force_stop().assert_success();
        database.rig.assert_not_running("postgres");
        database.rig.call("start").assert_success();
        database.rig.call("check-sql").assert_success();
    });
}

#[test]
fn dangerous_settings_are_reported_or_refused() {
    with_database("module-postgresql-dangerous", |mut database| {
        database.configure("fsync = off\nfull_page_writes = off\nsynchronous_commit = off\n");
        let output = database.rig.call("start").assert_success();
        let output = output
            .assert_contains("DANGEROUS SETTING fsync = off")
            .assert_contains("DANGEROUS SETTING full_page_writes = off");
        output
            .assert_contains("DANGEROUS SETTING synchronous_commit = off")
            .assert_contains("postgresql.conf");
        database.rig.call("stop").assert_success();
        database.rig.set("STRICT", "yes");
        database
            .rig
            .call("start")
            .assert_failure()
            .assert_contains("3 problem(s)")
            .assert_contains("not started");
        database.rig.assert_not_running("postgres");
        database.configure("fsync = on\nfull_page_writes = on\nsynchronous_commit = on\n");
        database
            .rig
            .call("start")
            .assert_success()
            .assert_lacks("DANGEROUS");
        // A per-user setting can be detected only by querying the server.
        database.sql("ALTER USER postgres SET synchronous_commit = off");
        database
            .rig
            .call("start")
            .assert_success()
            .assert_contains("DANGEROUS SETTING of a user or database");
    });
}

#[test]
fn reports_unreplicated_wal_and_tablespaces() {
    with_database("module-postgresql-elsewhere", |mut database| {
        let (tablespace, wal) = (
            create_owned_dir(database.rig.host, "space", "postgres"),
            database.rig.host.dir.join("wal"),
        );
        database.rig.call("start").assert_success();
        database.sql(&format!(
            "CREATE TABLESPACE s LOCATION '{}'",
            tablespace.display()
        ));
        database.rig.call("stop").assert_success();
        let wal_link = database.data.join("pg_wal");
        database
            .rig
            .host
            .run(["mv", path_arg(&wal_link), path_arg(&wal)]);
        std::os::unix::fs::symlink(&wal, &wal_link).unwrap();
        let output = database.rig.call("start").assert_success();
        output
            .assert_contains(&format!(
                "the write-ahead log is in {}, which is not replicated",
                wal.display()
            ))
            .assert_contains(&format!(
                "is in {}, which is not replicated",
                tablespace.display()
            ));
        database.rig.call("stop").assert_success();
        let data = database.data.clone();
        database.rig.set_replicated(&[&data, &tablespace, &wal]);
        database
            .rig
            .call("start")
            .assert_success()
            .assert_lacks("not replicated");
    });
}

#[test]
fn starts_despite_crash_leftovers() {
    with_database("module-postgresql-leftovers", |database| {
        let rig = &database.rig;
        rig.call("start").assert_success();
        let postmaster = database.postmaster_pid();
        rig.signal("KILL", &[postmaster]);
        wait_for(crate::WAIT_TIMEOUT, || {
            (!rig.processes("postgres").contains(&postmaster)).then_some(())
        })
        .expect("the postmaster exits");
        // Its children may still be running and hold the shared memory.
        rig.call("start")
            .assert_success()
            .assert_contains("PostgreSQL is ready");
        rig.force_stop().assert_success();
        // Leftovers from another node: a PID that belongs to an unrelated process on this one, and
        // temporary sort files.
        let sleeper = rig
            .host
            .command("setpriv")
            .args(&AS_POSTGRES[1..])
            .args(["sleep", "600"])
            .spawn()
            .unwrap();
        let sleeper_pid = tests::engine::wait_for(crate::WAIT_TIMEOUT, || {
            rig.processes("sleep").first().copied()
        })
        .unwrap();
        fs::write(
            database.data.join("postmaster.pid"),
            format!("{sleeper_pid}\n{}\n", database.data.display()),
        )
        .unwrap();
        let temp_dir = database.data.join("base/pgsql_tmp");
        fs::create_dir_all(&temp_dir).unwrap();
        fs::write(temp_dir.join("pgsql_tmp1.0"), "x").unwrap();
        rig.host
            .run(["chown", "-R", "postgres", path_arg(&temp_dir)]);
        rig.call("start").assert_success();
        assert!(!temp_dir.join("pgsql_tmp1.0").exists());
        rig.assert_running("sleep");
        rig.call("stop").assert_success();
        rig.signal("KILL", &[sleeper_pid]);
        let _ = { sleeper }.wait();
    });
}

#[test]
fn reports_progress_during_startup() {
    with_database("module-postgresql-progress", |mut database| {
        database.rig.set("PROGRESS", "0");
        database
            .rig
            .call("start")
            .assert_success()
            .assert_contains("PostgreSQL is not ready yet after")
            .assert_contains("PostgreSQL is ready");
    });
}

#[test]
fn forced_stop_needs_no_data() {
    with_database("module-postgresql-cut-off", |database| {
        database.rig.call("start").assert_success();
        // Hide the content of the data directory.
        database
            .rig
            .host
            .run(["mount", "-t", "tmpfs", "tmpfs", path_arg(&database.data)]);
        database
            .rig
            .call("stop")
            .assert_failure()
            .assert_contains("contains no PostgreSQL data");
        database.rig.assert_running("postgres");
        database.rig.force_stop().assert_success();
        database.rig.assert_not_running("postgres");
    });
}

#[test]
fn errors_include_the_next_step() {
    with_database("module-postgresql-errors", |mut database| {
        database.configure("shared_buffers = nonsense\n");
        database
            .rig
            .call("start")
            .assert_failure()
            .assert_contains("configuration is invalid")
            .assert_contains("shared_buffers");
        database.rig.set("PG_DATA", "/nowhere");
        database
            .rig
            .call("start")
            .assert_failure()
            .assert_contains("/nowhere contains no PostgreSQL data")
            .assert_contains("initdb");
        database.rig.set("PG_DATA", path_arg(Path::new("")));
        database
            .rig
            .call("start")
            .assert_failure()
            .assert_contains("PG_DATA is not set");
    });
}

/// Regression test: a database superuser set the socket directory to a path in a root-owned
/// directory, and the script created it as root.
#[test]
fn user_cannot_become_root() {
    with_database("module-postgresql-siege", |database| {
        let mut siege = Attacker::set_up(database.rig.host, "postgres", "postgres");
        let data = database.data.display();
        database.configure(&format!(
            "unix_socket_directories = '/run/postgresql, {}/made'\n",
            siege.protected_dir.display()
        ));
        siege.assert_attack_failed(
            &database
                .rig
                .call("start")
                .assert_failure()
                .assert_contains("cannot create")
                .text,
        );
        database.configure("unix_socket_directories = '/run/postgresql'\n");
        siege.plant_state_files();
        siege.plant(&format!(
            "cd {data}; ln -s \"$ROOTS\" base/pgsql_tmp; rm -rf pg_stat_tmp; ln -s \"$ROOTS\" pg_stat_tmp; mkdir -p x/PG_1
            ln -s \"$ROOTS\" x/PG_1/pgsql_tmp; ln -s {data}/x pg_tblspc/77; ln -s x 'pg_tblspc/a\nb'
            rm -f postmaster.pid; mkfifo postmaster.pid /run/postgresql/.s.PGSQL.5432.lock"
        ));
        siege.assert_attack_failed(&database.rig.call("start").assert_success().text);
        database.rig.call("check-sql").assert_success();
        siege.assert_attack_failed(&database.rig.call("stop").assert_success().text);
        siege.plant(&format!("cd {data}; echo ../../tmp > PG_VERSION"));
        siege.assert_attack_failed(
            &database
                .rig
                .call("start")
                .assert_failure()
                .assert_contains("does not contain a valid PostgreSQL version")
                .text,
        );
        siege.plant(&format!(
            "cd {data}; rm PG_VERSION; ln -s \"$SECRET\" PG_VERSION"
        ));
        siege.assert_attack_failed(&database.rig.call("start").assert_failure().text);
    });
}
