//! The database products, and how each is initialised, queried and checked from a client.

use super::Product;
use super::benchmark::{PGBENCH, SYSBENCH};
use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use testbed::sql::{AS_POSTGRES, PSQL};
use tests::hosts::Host;
use tests::mysql::{Flavor, SOCKET};
use tests::sql::find_postgresql_program;

pub fn postgresql_product() -> Product {
    Product {
        template: "postgresql",
        user: "postgres",
        directories: |lab| vec![lab.join("db")],
        on_boot: mount_empty_run_dir,
        settings: |dirs| {
            let options = "-c listen_addresses=* -c unix_socket_directories=/run -c \
                 shared_buffers=64MB -c max_wal_size=2GB";
            // Extra options for manual experiments. The last value of an option wins.
            let extra_options = std::env::var("UNDERSTUDY_OPTIONS").unwrap_or_default();
            vec![
                format!("data_directory={}", dirs[0].display()),
                format!("options={options} {extra_options}"),
            ]
        },
        initialise: |host, dirs| {
            let initdb = find_postgresql_program("initdb");
            let data_dir = dirs[0].display().to_string();
            let user = || ["setpriv"].into_iter().chain(AS_POSTGRES);
            host.run(user().chain([
                initdb.as_str(),
                "-D",
                &data_dir,
                "--data-checksums",
                "-A",
                "trust",
                "--no-instructions",
            ]));
            let rules = host.path_from_test_process(&dirs[0].join("pg_hba.conf"));
            fs::write(
                &rules,
                fs::read_to_string(&rules).expect("read a file")
                    + "host all all 10.77.0.0/16 trust\n",
            )
            .expect("write a file");
        },
        shell: |host, address| {
            let mut shell = host.command("psql");
            shell
                .args(PSQL)
                .args(["-U", "postgres", "-d", "postgres", "-h"])
                .arg(address.to_string());
            shell.env("PGCONNECT_TIMEOUT", "2").stderr(Stdio::null());
            shell
        },
        echo: |n| format!("\\echo {n}"),
        probe_sql: "SELECT 1;",
        recreate_prefix: "DROP TABLE IF EXISTS ledger;",
        check_integrity: |host, address| {
            let examine = find_postgresql_program("pg_amcheck");
            let address = address.to_string();
            host.run(
                [
                    &examine,
                    "-h",
                    &address,
                    "-U",
                    "postgres",
                    "--all",
                    "--install-missing",
                    "--heapallindexed",
                ]
                .map(|word: &str| word),
            );
        },
        bulk_write_sql: Some(
            "DROP TABLE IF EXISTS heavy; CREATE TABLE heavy AS SELECT n, repeat(md5(n::text), \
             32) AS filler FROM generate_series(1, 1000000) n;",
        ),
        start_time_sql: Some("SELECT pg_postmaster_start_time();"),
        excluded: &[
            "postmaster.pid",
            "pg_stat_tmp/",
            "base/pgsql_tmp/",
            "pg_dynshmem/",
            "pg_notify/",
            "pg_serial/",
            "pg_snapshots/",
        ],
        benchmark: Some(&PGBENCH),
    }
}

pub fn mariadb_product() -> Product {
    Product {
        template: "mariadb",
        user: "mysql",
        directories: |lab| vec![lab.join("db")],
        on_boot: |host| set_up_mysql_host(Flavor::Mariadb, host),
        settings: |dirs| mysql_settings(Flavor::Mariadb, dirs),
        initialise: |host, dirs| Flavor::Mariadb.copy_initialised_data_dir(host, &dirs[0]),
        shell: |host, address| mysql_shell_command(Flavor::Mariadb, host, address),
        echo: |n| format!("SELECT {n};"),
        probe_sql: "SELECT 1;",
        recreate_prefix: "DROP TABLE IF EXISTS ledger;",
        check_integrity: |host, address| check_mysql_integrity(Flavor::Mariadb, host, address),
        bulk_write_sql: Some(
            "DROP TABLE IF EXISTS heavy; CREATE TABLE heavy ENGINE=InnoDB AS SELECT seq, \
             REPEAT(MD5(seq), 32) AS filler FROM seq_1_to_1000000;",
        ),
        start_time_sql: None,
        excluded: &["mysqld.pid", "ibtmp1", "#innodb_temp/"],
        benchmark: None,
    }
}

/// Returns the test definition of MySQL. Use it only inside
/// [`tests::mysql::run_if_mysql_installed`].
pub fn mysql_product() -> Product {
    Product {
        template: "mysql",
        on_boot: |host| set_up_mysql_host(Flavor::Mysql, host),
        settings: |dirs| mysql_settings(Flavor::Mysql, dirs),
        initialise: |host, dirs| Flavor::Mysql.copy_initialised_data_dir(host, &dirs[0]),
        shell: |host, address| mysql_shell_command(Flavor::Mysql, host, address),
        check_integrity: |host, address| check_mysql_integrity(Flavor::Mysql, host, address),
        bulk_write_sql: Some(
            "DROP TABLE IF EXISTS heavy; CREATE TABLE heavy AS WITH RECURSIVE seq (n) AS (SELECT \
             1 UNION ALL SELECT n + 1 FROM seq WHERE n < 1000) SELECT REPEAT(SHA2(a.n * 1000 + \
             b.n, 256), 16) AS filler FROM seq a, seq b;",
        ),
        benchmark: Some(&SYSBENCH),
        ..mariadb_product()
    }
}

fn set_up_mysql_host(flavor: Flavor, host: &Host) {
    mount_empty_run_dir(host);
    flavor.prepare_host(host);
}

fn mysql_settings(flavor: Flavor, dirs: &[PathBuf]) -> Vec<String> {
    let options = flavor.server_options().join(" ");
    let extra_options = std::env::var("UNDERSTUDY_OPTIONS").unwrap_or_default();
    let mut settings = vec![
        format!("data_directory={}", dirs[0].display()),
        format!("socket={SOCKET}"),
        format!(
            "options={options} --bind-address=0.0.0.0 --log-error=/run/error.log {extra_options}"
        ),
    ];
    if flavor == Flavor::Mysql {
        // Ignore the machine's own option files, which may belong to MariaDB.
        settings.push("config_file=/dev/null".to_owned());
        settings.push(format!("program_directory={}", flavor.server_dir()));
    }
    settings
}

fn mysql_shell_command(flavor: Flavor, host: &Host, address: Ipv4Addr) -> Command {
    let mut shell = flavor.build_shell_command(host);
    shell
        .args(["--user=clients", "--connect-timeout=2"])
        .arg(format!("--host={address}"))
        .arg("work")
        .stderr(Stdio::null());
    shell
}

/// Asserts that the server is of the right flavor and that `CHECK TABLE` accepts every table.
fn check_mysql_integrity(flavor: Flavor, host: &Host, address: Ipv4Addr) {
    let version = testbed::run_checked(
        &mut mysql_shell_command(flavor, host, address),
        "SELECT VERSION();",
    );
    flavor.assert_version(&version.expect("query the server's version"));
    let report = host.run([
        &flavor.table_checker_path().display().to_string(),
        "--no-defaults",
        testbed::sql::MARIADB_ANY_CERTIFICATE,
        "--user=clients",
        "--extended",
        "--all-databases",
        &format!("--host={address}"),
    ]);
    let is_clean = report.lines().all(|line| line.trim_end().ends_with("OK"));
    assert!(is_clean && report.contains("work.ledger"), "{report}");
}

/// Firebird. Its two directories, for the databases and for the users, form one module.
pub fn firebird_product() -> Product {
    Product {
        template: "firebird",
        user: "firebird",
        directories: |_| {
            ["data", "system"]
                .map(|name| Path::new(FIREBIRD).join(name))
                .to_vec()
        },
        on_boot: set_up_firebird_host,
        settings: |_| vec![format!("databases={SHOP}")],
        initialise: |host, dirs| {
            fs::copy(
                Path::new(FIREBIRD).join("system/security3.fdb"),
                host.path_from_test_process(&dirs[1].join("security3.fdb")),
            )
            .expect("copy the security database (run tests/setup if it is missing)");
            // Create the user and the database in embedded mode, which needs no server.
            let arguments = format!(
                "set -e; printf \"CREATE OR ALTER USER sysdba PASSWORD 'secret';\\n\" | isql-fb \
                 -q -user sysdba {}/security3.fdb; printf \"CREATE DATABASE '{SHOP}';\\n\" | \
                 isql-fb -q -user sysdba; chown -R firebird:firebird {FIREBIRD} /tmp/firebird",
                dirs[1].display()
            );
            host.run(["sh", "-c", &arguments]);
        },
        shell: |host, address| {
            let mut shell = host.command("isql-fb");
            shell
                .args(["-q", "-bail", "-user", "sysdba", "-password", "secret"])
                .arg(format!("{address}:{SHOP}"))
                .stderr(Stdio::null());
            shell
        },
        echo: |n| format!("COMMIT;\nSET HEADING OFF;\nSELECT {n} FROM RDB$DATABASE;"),
        probe_sql: "SELECT 1 FROM RDB$DATABASE;",
        recreate_prefix: "SET HEADING OFF;\nRE",
        check_integrity: |host, address| {
            let arguments = [
                "fbsvcmgr",
                &format!("{address}:service_mgr"),
                "-user",
                "sysdba",
                "-password",
                "secret",
            ];
            let output = host.run(
                arguments
                    .into_iter()
                    .chain(["action_validate", "dbname", SHOP]),
            );
            let is_clean = output.contains("Validation finished")
                && !output.contains("rror")
                && output.contains("is ok");
            assert!(is_clean, "{output}");
        },
        bulk_write_sql: None,
        start_time_sql: None,
        excluded: &[],
        benchmark: None,
    }
}

const FIREBIRD: &str = "/var/lib/firebird/3.0";
const SHOP: &str = "/var/lib/firebird/3.0/data/shop.fdb";

/// Mounts an empty `/run`, as after a boot.
fn mount_empty_run_dir(host: &Host) {
    host.run(["mount", "-t", "tmpfs", "-o", "mode=1777", "tmpfs", "/run"]);
}

/// Gives each host its own Firebird configuration, which accepts remote clients.
fn set_up_firebird_host(host: &Host) {
    mount_empty_run_dir(host);
    let config_dir = host.dir.join("etc");
    if !config_dir.exists() {
        host.run([
            Path::new("cp"),
            Path::new("-a"),
            Path::new("/etc/firebird"),
            &config_dir,
        ]);
        let script = format!(
            "sed -i 's/^RemoteBindAddress/#&/' {0}/3.0/firebird.conf; printf 'ISC_USER=sysdba\\n\
             ISC_PASSWORD=secret\\n' > {0}/3.0/SYSDBA.password",
            config_dir.display()
        );
        host.run(["sh", "-c", &script]);
    }
    host.run([
        Path::new("mount"),
        Path::new("--bind"),
        &config_dir,
        Path::new("/etc/firebird"),
    ]);
    // Debian 13 may have given the default port to Firebird 4.
    host.run(["sh", "-c", ": > /etc/firebird/3.0/service-port.conf"]);
    // Firebird's lock files are local and must not be replicated.
    host.run(["mount", "-t", "tmpfs", "-o", "mode=1777", "tmpfs", "/tmp"]);
    host.run([
        "install",
        "-d",
        "-o",
        "firebird",
        "-g",
        "firebird",
        "-m",
        "770",
        "/tmp/firebird",
    ]);
}

/// Returns a product's SQL shell on the given host, connected to the given address.
pub type Shell = fn(&Host, Ipv4Addr) -> Command;
