//! Tests the `postgresql` template against the real server.

use crate::LIMIT;
use crate::attacker::Attacker;
use crate::rig::{Rig, create_owned_dir, path_as_str};
use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use tests::engine::poll_until_some;
use tests::fault_injection::loop_disk::LoopDisk;
use tests::hosts::Host;
use tests::lab::run_scenario;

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
        host.run(["chmod", "755", path_as_str(&host.dir)]);
        let database = Database {
            rig: Rig::new(host, "postgresql"),
            data,
        };
        database.run_postgres_program(
            "initdb",
            &[
                "-D",
                path_as_str(&database.data),
                "-A",
                "trust",
                "--no-instructions",
            ],
        );
        database.append_to_config("listen_addresses = ''\nshared_buffers = 16MB\n");
        let mut database = database;
        database
            .rig
            .set_variable("PG_DATA", path_as_str(&database.data));
        database
            .rig
            .set_replicated_directories(&[&database.data.clone()]);
        database
    }

    fn run_postgres_program(&self, program: &str, arguments: &[&str]) -> String {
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

    fn append_to_config(&self, lines: &str) {
        let mut file = fs::File::options()
            .append(true)
            .open(self.data.join("postgresql.conf"))
            .unwrap();
        file.write_all(lines.as_bytes()).unwrap();
    }

    fn run_sql(&self, statement: &str) -> String {
        self.run_postgres_program(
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

    fn read_control_data(&self) -> String {
        self.run_postgres_program("pg_controldata", &["-D", path_as_str(&self.data)])
    }

    fn read_postmaster_pid(&self) -> i32 {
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
    run_scenario(name, LIMIT, |lab| {
        let host = lab.start_host("a");
        body(Database::new(&host));
    });
}

#[test]
fn recovers_after_forced_stop() {
    with_database("module-postgresql", |database| {
        let rig = &database.rig;
        rig.run_script("check-sql")
            .assert_failure()
            .assert_contains("not running");
        let output = rig
            .run_script("start")
            .assert_success()
            .assert_contains("PostgreSQL is ready")
            .assert_does_not_contain("WARNING");
        output
            .assert_contains("hint: recovery_prefetch = try")
            .assert_contains("hint: max_wal_size = 1024MB");
        rig.run_script("check-sql").assert_success();
        rig.assert_probe_reports_running(true);
        rig.run_script("start")
            .assert_success()
            .assert_contains("already running");
        database.append_to_config("recovery_prefetch = off\nmax_wal_size = 256MB\n");
        database.run_sql("CREATE TABLE t (n INT)");
        database.run_sql("INSERT INTO t VALUES (7)");
        rig.force_stop()
            .assert_success()
            .assert_contains("has stopped");
        rig.assert_probe_reports_running(false);
        rig.assert_not_running("postgres");
        assert!(
            database.read_control_data().contains("in production"),
            "a forced stop must require recovery"
        );
        rig.run_script("start")
            .assert_success()
            .assert_does_not_contain("hint: recovery_prefetch")
            .assert_does_not_contain("hint: max_wal_size");
        assert_eq!(database.run_sql("SELECT n FROM t"), "7");
        rig.run_script("stop")
            .assert_success()
            .assert_contains("stopping PostgreSQL (fast)")
            .assert_does_not_contain("terminating its remaining processes");
        rig.assert_not_running("postgres");
        assert!(
            database.read_control_data().contains("shut down"),
            "{}",
            database.read_control_data()
        );
        rig.run_script("stop")
            .assert_success()
            .assert_contains("is not running");
    });
}

#[test]
fn a_clean_stop_does_not_wait_for_clients() {
    with_database("module-postgresql-clients", |database| {
        database.rig.run_script("start").assert_success();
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
            database.run_sql("SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'")
                == "1"
        };
        assert!(
            tests::engine::poll_until_some(crate::WAIT_TIMEOUT, || busy().then_some(())).is_some(),
            "the client did not start its query"
        );
        database.rig.run_script("stop").assert_success();
        database.rig.assert_not_running("postgres");
        assert!(!client.wait().unwrap().success());
    });
}

#[test]
fn hung_server_fails_check_and_can_be_killed() {
    with_database("module-postgresql-hangs", |mut database| {
        database.rig.set_variable("CHECK_SECONDS", "1");
        database.rig.run_script("start").assert_success();
        database
            .rig
            .send_signal("STOP", &database.rig.find_pids_by_name("postgres"));
        database
            .rig
            .run_script("check-sql")
            .assert_failure()
            .assert_contains("did not respond to the check query within 1 s");
        database.rig.force_stop().assert_success();
        database.rig.assert_not_running("postgres");
        database.rig.run_script("start").assert_success();
        database.rig.run_script("check-sql").assert_success();
    });
}

#[test]
fn dangerous_settings_are_reported_or_refused() {
    with_database("module-postgresql-dangerous", |mut database| {
        database
            .append_to_config("fsync = off\nfull_page_writes = off\nsynchronous_commit = off\n");
        let output = database.rig.run_script("start").assert_success();
        let output = output
            .assert_contains("DANGEROUS SETTING fsync = off")
            .assert_contains("DANGEROUS SETTING full_page_writes = off");
        output
            .assert_contains("DANGEROUS SETTING synchronous_commit = off")
            .assert_contains("postgresql.conf");
        database.rig.run_script("stop").assert_success();
        database.rig.set_variable("STRICT", "yes");
        database
            .rig
            .run_script("start")
            .assert_failure()
            .assert_contains("(3 in total)")
            .assert_contains("not started");
        database.rig.assert_not_running("postgres");
        database.append_to_config("fsync = on\nfull_page_writes = on\nsynchronous_commit = on\n");
        database
            .rig
            .run_script("start")
            .assert_success()
            .assert_does_not_contain("DANGEROUS");
        // A per-user setting can be detected only by querying the server.
        database.run_sql("ALTER USER postgres SET synchronous_commit = off");
        database
            .rig
            .run_script("start")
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
        database.rig.run_script("start").assert_success();
        database.run_sql(&format!(
            "CREATE TABLESPACE s LOCATION '{}'",
            tablespace.display()
        ));
        database.rig.run_script("stop").assert_success();
        let wal_link = database.data.join("pg_wal");
        database
            .rig
            .host
            .run(["mv", path_as_str(&wal_link), path_as_str(&wal)]);
        std::os::unix::fs::symlink(&wal, &wal_link).unwrap();
        let output = database.rig.run_script("start").assert_success();
        output
            .assert_contains(&format!(
                "the write-ahead log is in {}, which is not replicated",
                wal.display()
            ))
            .assert_contains(&format!(
                "is in {}, which is not replicated",
                tablespace.display()
            ));
        database.rig.run_script("stop").assert_success();
        let data = database.data.clone();
        database
            .rig
            .set_replicated_directories(&[&data, &tablespace, &wal]);
        database
            .rig
            .run_script("start")
            .assert_success()
            .assert_does_not_contain("not replicated");
    });
}

#[test]
fn unreplicated_data_directory_prevents_the_start() {
    with_database("module-postgresql-unreplicated", |mut database| {
        let other = create_owned_dir(database.rig.host, "other", "postgres");
        database.rig.set_replicated_directories(&[&other]);
        database
            .rig
            .run_script("start")
            .assert_failure()
            .assert_contains("which is not replicated")
            .assert_contains("Correct PG_DATA");
        database.rig.assert_not_running("postgres");
    });
}

/// Regression test: the colon also separates the replicated directories, so the start was refused.
#[test]
fn data_below_a_replicated_directory_with_a_colon_is_accepted() {
    with_database("module-postgresql-colon", |mut database| {
        let replicated = create_owned_dir(database.rig.host, "a:b", "postgres");
        let data = replicated.join("data");
        fs::rename(&database.data, &data).unwrap();
        database.rig.set_variable("PG_DATA", path_as_str(&data));
        database.rig.set_replicated_directories(&[&replicated]);
        database
            .rig
            .run_script("start")
            .assert_success()
            .assert_does_not_contain("not replicated");
    });
}

#[test]
fn client_rule_follows_its_variable_and_keeps_its_position() {
    with_database("module-postgresql-rule", |mut database| {
        let path = database.data.join("pg_hba.conf");
        let (local, reject) = ("local all all trust", "host all all 0.0.0.0/0 reject");
        let rule = |network| format!("host all all {network} scram-sha-256 # understudy");
        let mut restart_with = |network| {
            database.rig.set_variable("PG_CLIENTS", network);
            database.rig.run_script("start").assert_success();
            database.rig.run_script("stop").assert_success();
            fs::read_to_string(&path).unwrap()
        };
        // The last line has no newline.
        fs::write(&path, local).unwrap();
        let narrow = format!("{local}\n{}\n", rule("10.0.0.0/24"));
        assert_eq!(restart_with("10.0.0.0/24"), narrow);
        assert_eq!(restart_with("10.0.0.0/24"), narrow);

        fs::write(&path, format!("{narrow}{reject}\n")).unwrap();
        let wide = format!("{local}\n{}\n{reject}\n", rule("10.0.0.0/16"));
        assert_eq!(restart_with("10.0.0.0/16"), wide);
        assert_eq!(restart_with(""), format!("{local}\n{reject}\n"));
    });
}

/// Regression test: the appended lines were lost or became NUL bytes, which prevented every start.
#[test]
fn edits_of_the_first_start_survive_a_power_cut() {
    with_database("module-postgresql-power-cut", |mut database| {
        let host = database.rig.host;
        let disk = LoopDisk::create(host.dir.join("disk"), 128);
        disk.mount(host);
        let data = disk.mount_point().join("data");
        host.run(["cp", "-a", path_as_str(&database.data), path_as_str(&data)]);
        host.run(["sync", "-f", path_as_str(&data)]);
        let rig = &mut database.rig;
        rig.set_variable("PG_DATA", path_as_str(&data));
        rig.set_variable("PG_CLIENTS", "10.0.0.0/24");
        rig.set_replicated_directories(&[&data]);
        rig.run_script("start").assert_success();
        let read_files = || {
            ["postgresql.auto.conf", "pg_hba.conf"]
                .map(|name| host.run(["cat", path_as_str(&data.join(name))]))
        };
        let edited = read_files();
        assert!(edited[0].ends_with("listen_addresses = '*'\n"));

        disk.force_fs_shutdown(host);
        rig.force_stop().assert_success();
        disk.unmount(host);
        disk.mount(host);
        assert_eq!(read_files(), edited);
        rig.run_script("start").assert_success();
    });
}

/// Regression test: the check passed although every login failed, and a restart would have helped.
#[test]
fn server_without_its_shared_memory_fails_the_check() {
    with_database("module-postgresql-shared-memory", |database| {
        database.append_to_config("dynamic_shared_memory_type = mmap\n");
        database.rig.run_script("start").assert_success();
        for entry in fs::read_dir(database.data.join("pg_dynshmem")).unwrap() {
            fs::remove_file(entry.unwrap().path()).unwrap();
        }

        database
            .rig
            .run_script("check-sql")
            .assert_failure()
            .assert_contains("shared memory");
        database.rig.run_script("stop").assert_success();
    });
}

/// Regression test: only the English message was known, so the server was restarted.
#[test]
fn full_server_with_translated_messages_passes_the_check() {
    with_database("module-postgresql-full", |database| {
        let rig = &database.rig;
        let translate = "cp -a /usr/lib/locale $0/locale; mount --bind $0/locale /usr/lib/locale
                         localedef --no-archive -i de_DE -f UTF-8 de_DE.UTF-8";
        rig.host
            .run(["sh", "-ec", translate, path_as_str(&rig.host.dir)]);
        database.append_to_config(
            "lc_messages = 'de_DE.UTF-8'\nmax_connections = 1\n\
             superuser_reserved_connections = 0\n",
        );
        rig.run_script("start").assert_success();

        let mut client = rig.host.command(AS_POSTGRES[0]);
        client.args(&AS_POSTGRES[1..]);
        client.args([
            "psql",
            "-Xh",
            "/var/run/postgresql",
            "-c",
            "SELECT pg_sleep(600)",
        ]);
        let mut client = client.spawn().unwrap();
        let is_connected = || {
            rig.host
                .try_run(["pgrep", "-f", "local. SELECT"])
                .status
                .success()
        };
        poll_until_some(crate::WAIT_TIMEOUT, || is_connected().then_some(())).unwrap();

        let check = rig.run_script("check-sql").assert_success();
        check.assert_contains("Verbindungen");
        rig.run_script("stop").assert_success();
        client.wait().unwrap();
    });
}

/// Regression test: once local logins needed a password, the server was restarted until it failed.
#[test]
fn refused_login_or_privilege_is_a_warning() {
    with_database("module-postgresql-refusals", |mut database| {
        database.rig.run_script("start").assert_success();
        database.run_sql("ALTER ROLE postgres PASSWORD 'secret'; CREATE ROLE guest");

        let query = "SET ROLE guest; TABLE pg_authid";
        database.rig.set_variable("CHECK_QUERY", query);
        database
            .rig
            .assert_refusal_is_a_warning("permission denied");
        database.rig.set_variable("CHECK_QUERY", "SELECT 1");

        // A server that cannot read its files also ends the login, but does not work.
        let rig = &database.rig;
        let [map, aside] =
            ["pg_filenode.map", "aside"].map(|name| database.data.join("global").join(name));
        fs::rename(&map, &aside).unwrap();
        rig.run_script("check-sql")
            .assert_failure()
            .assert_contains("pg_filenode.map");
        fs::rename(&aside, &map).unwrap();

        for (method, cause) in [("reject", "rejects"), ("scram-sha-256", "no password")] {
            let rule = format!("local all all {method}\n");
            fs::write(database.data.join("pg_hba.conf"), rule).unwrap();
            rig.run_script("stop").assert_success();
            rig.run_script("start").assert_success();
            rig.assert_refusal_is_a_warning(cause);
        }

        let store_password = "mount -t tmpfs none ~postgres && cd ~postgres &&
            echo '*:*:*:postgres:secret' | install -m 600 -o postgres /dev/stdin .pgpass";
        rig.host.run(["sh", "-c", store_password]);
        rig.run_script("check-sql")
            .assert_success()
            .assert_does_not_contain("WARNING");
    });
}

#[test]
fn failed_check_omits_the_excerpt_of_its_query() {
    with_database("module-postgresql-excerpt", |mut database| {
        database.rig.run_script("start").assert_success();
        let query = format!("SELECT missing('{}')", "secret".repeat(20));
        database.rig.set_variable("CHECK_QUERY", &query);
        database
            .rig
            .run_script("check-sql")
            .assert_failure()
            .assert_contains("does not exist")
            .assert_does_not_contain("LINE 1");
    });
}

#[test]
fn starts_despite_crash_leftovers() {
    with_database("module-postgresql-leftovers", |database| {
        let rig = &database.rig;
        rig.run_script("start").assert_success();
        let postmaster = database.read_postmaster_pid();
        rig.send_signal("KILL", &[postmaster]);
        poll_until_some(crate::WAIT_TIMEOUT, || {
            (!rig.find_pids_by_name("postgres").contains(&postmaster)).then_some(())
        })
        .expect("the postmaster exits");
        // The killed postmaster's children may still be running and hold the shared memory.
        rig.run_script("start")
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
        let sleeper_pid = tests::engine::poll_until_some(crate::WAIT_TIMEOUT, || {
            rig.find_pids_by_name("sleep").first().copied()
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
            .run(["chown", "-R", "postgres", path_as_str(&temp_dir)]);
        rig.run_script("start").assert_success();
        assert!(!temp_dir.join("pgsql_tmp1.0").exists());
        rig.assert_running("sleep");
        rig.run_script("stop").assert_success();
        rig.send_signal("KILL", &[sleeper_pid]);
        let _ = { sleeper }.wait();
    });
}

#[test]
fn reports_progress_during_startup() {
    with_database("module-postgresql-progress", |mut database| {
        database.rig.set_variable("PROGRESS", "0");
        // The server could otherwise be ready before the script first asks.
        database.append_to_config("hot_standby = off\nrestore_command = 'sleep 1; false'\n");
        std::fs::write(database.data.join("recovery.signal"), "").unwrap();
        database
            .rig
            .run_script("start")
            .assert_success()
            .assert_contains("PostgreSQL is not ready yet after")
            .assert_contains("PostgreSQL is ready");
    });
}

#[test]
fn forced_stop_works_without_data_directory() {
    with_database("module-postgresql-cut-off", |database| {
        database.rig.run_script("start").assert_success();
        // Hide the content of the data directory.
        database
            .rig
            .host
            .run(["mount", "-t", "tmpfs", "tmpfs", path_as_str(&database.data)]);
        database
            .rig
            .run_script("stop")
            .assert_failure()
            .assert_contains("contains no PostgreSQL data");
        database.rig.assert_running("postgres");
        database.rig.force_stop().assert_success();
        database.rig.assert_not_running("postgres");
    });
}

#[test]
fn error_messages_suggest_a_remedy() {
    with_database("module-postgresql-errors", |mut database| {
        database.append_to_config("shared_buffers = nonsense\n");
        database
            .rig
            .run_script("start")
            .assert_failure()
            .assert_contains("configuration is invalid")
            .assert_contains("shared_buffers");
        database.rig.set_variable("PG_DATA", "/nowhere");
        database
            .rig
            .run_script("start")
            .assert_failure()
            .assert_contains("/nowhere contains no PostgreSQL data")
            .assert_contains("initdb");
        database
            .rig
            .set_variable("PG_DATA", path_as_str(Path::new("")));
        database
            .rig
            .run_script("start")
            .assert_failure()
            .assert_contains("PG_DATA is not set");
    });
}

/// Regression test: a database superuser set the socket directory to a path in a root-owned
/// directory, and the script created it as root.
#[test]
fn user_cannot_become_root() {
    with_database("module-postgresql-siege", |database| {
        let mut attacker = Attacker::set_up(database.rig.host, "postgres", "postgres");
        let data = database.data.display();
        database.append_to_config(&format!(
            "unix_socket_directories = '/run/postgresql, {}/made'\n",
            attacker.protected_dir.display()
        ));
        attacker.assert_attack_failed(
            &database
                .rig
                .run_script("start")
                .assert_failure()
                .assert_contains("cannot create")
                .text,
        );
        database.append_to_config("unix_socket_directories = '/run/postgresql'\n");
        attacker.plant_malicious_state_files();
        attacker.run_as_application_user(&format!(
            "cd {data}; ln -s \"$ROOTS\" base/pgsql_tmp; rm -rf pg_stat_tmp; \
ln -s \"$ROOTS\" pg_stat_tmp; mkdir -p x/PG_1
            ln -s \"$ROOTS\" x/PG_1/pgsql_tmp; ln -s {data}/x pg_tblspc/77; ln -s x 'pg_tblspc/a\nb'
            rm -f postmaster.pid; mkfifo postmaster.pid /run/postgresql/.s.PGSQL.5432.lock"
        ));
        attacker.assert_attack_failed(&database.rig.run_script("start").assert_success().text);
        database.rig.run_script("check-sql").assert_success();
        attacker.assert_attack_failed(&database.rig.run_script("stop").assert_success().text);
        attacker.run_as_application_user(&format!("cd {data}; echo ../../tmp > PG_VERSION"));
        attacker.assert_attack_failed(
            &database
                .rig
                .run_script("start")
                .assert_failure()
                .assert_contains("does not contain a valid PostgreSQL version")
                .text,
        );
        attacker.run_as_application_user(&format!(
            "cd {data}; rm PG_VERSION; ln -s \"$SECRET\" PG_VERSION"
        ));
        attacker.assert_attack_failed(&database.rig.run_script("start").assert_failure().text);
    });
}
