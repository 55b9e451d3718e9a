//! Real database servers as the demo's application. The database is created in the first node's
//! directory.
//!
//! Each client keeps the database's own command-line client open and runs one transaction at a
//! time. It prints the same lines as the client in `ledger.rs`, with the kind `transaction`.

use super::environment::DemoEnv;
use super::hosts::command_in_host;
use super::ledger::{create_flag_set_when_stdin_closes, print_lines};
use super::node::DemoPaths;
use super::{hosts, io_error_mapper, run_parallel};
use cluster_config::templates::Values;
use fsrepl::engine::options::EngineResult;
use fsrepl_types::report::{Failure, FailureKind};
use std::collections::BTreeSet;
use std::io;
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::Command;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32};
use std::time::{Duration, Instant};
use testbed::sql::{AS_POSTGRES, MARIADB, MARIADB_INSTALL, PSQL, Shell, find_postgresql_program};

/// The database server to use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Database {
    Postgresql,
    Mariadb,
}

/// The statement that creates the table to which clients write.
const CREATE_TABLE: &str = "CREATE TABLE ledger (worker integer NOT NULL, n bigint NOT NULL, \
     payload varchar(64) NOT NULL, PRIMARY KEY (worker, n))";

impl Database {
    pub fn from_name(name: &str) -> Option<Database> {
        [Database::Postgresql, Database::Mariadb]
            .into_iter()
            .find(|database| database.name() == name)
    }

    pub fn name(self) -> &'static str {
        match self {
            Database::Postgresql => "postgresql",
            Database::Mariadb => "mariadb",
        }
    }

    pub fn title(self) -> &'static str {
        match self {
            Database::Postgresql => "PostgreSQL",
            Database::Mariadb => "MariaDB",
        }
    }

    pub fn port(self) -> u16 {
        match self {
            Database::Postgresql => 5432,
            Database::Mariadb => 3306,
        }
    }

    fn user(self) -> &'static str {
        match self {
            Database::Postgresql => "postgres",
            Database::Mariadb => "mysql",
        }
    }

    pub fn check_installed(self) -> EngineResult {
        let (is_installed, hint) = match self {
            Database::Postgresql => (
                find_postgresql_program("initdb").is_ok() && is_program_installed("psql"),
                "apt install postgresql",
            ),
            Database::Mariadb => (
                is_program_installed("mariadbd")
                    && is_program_installed("mariadb-install-db")
                    && is_program_installed("mariadb"),
                "apt install mariadb-server",
            ),
        };
        if is_installed {
            Ok(())
        } else {
            Err(hosts::missing_prerequisite_error(
                &format!("{} is not installed", self.title()),
                hint,
            ))
        }
    }

    /// Returns the values for the module template.
    pub fn template_values(self, paths: &DemoPaths) -> Values {
        let data = paths.data.display().to_string();
        let pairs: Vec<(&str, String)> = match self {
            Database::Postgresql => vec![("data_directory", data), ("unit", "none".into())],
            Database::Mariadb => vec![
                ("data_directory", data),
                ("unit", "none".into()),
                (
                    "options",
                    "--bind-address=0.0.0.0 --skip-name-resolve --skip-log-bin".into(),
                ),
            ],
        };
        pairs
            .into_iter()
            .map(|(key, value)| (key.to_owned(), value))
            .collect()
    }

    /// Returns a command-line client that reads statements from stdin.
    fn build_client_command(self) -> Command {
        let mut command = Command::new(if self == Database::Postgresql {
            "psql"
        } else {
            "mariadb"
        });
        match self {
            Database::Postgresql => command.args(PSQL).args([
                "-w",
                "-d",
                "user=postgres dbname=postgres connect_timeout=2",
            ]),
            Database::Mariadb => command.args(MARIADB).args([
                "--user=demo",
                "--password=demo",
                "--database=demo",
                "--connect-timeout=1",
            ]),
        };
        command.args([
            format!("--host={}", hosts::VIRTUAL_IP),
            format!("--port={}", self.port()),
        ]);
        command
    }

    /// Returns the SQL for one transaction. Its output is the single line `done N`.
    pub fn build_transaction_sql(self, worker: u32, n: u64) -> String {
        let insert = format!("INSERT INTO ledger VALUES ({worker}, {n}, 'w{worker}-{n}')");
        match self {
            Database::Postgresql => format!("{insert} RETURNING 'done ' || n;\n"),
            Database::Mariadb => format!("{insert}; SELECT 'done {n}';\n"),
        }
    }

    /// Returns a query whose single line of output names the serving host.
    pub fn hostname_query(self) -> &'static str {
        match self {
            Database::Postgresql => {
                "SELECT 'host ' || trim(pg_read_file('/proc/sys/kernel/hostname'), E' \\n');\n"
            }
            Database::Mariadb => "SELECT CONCAT('host ', @@hostname);\n",
        }
    }
}

fn is_program_installed(program: &str) -> bool {
    let directories = ["/usr/bin", "/usr/sbin", "/usr/local/bin", "/usr/local/sbin"];
    directories
        .iter()
        .any(|directory| Path::new(directory).join(program).exists())
}

fn run_command_with_input(
    command: &mut Command,
    input: &str,
    operation: &'static str,
) -> Result<String, Failure> {
    let output =
        testbed::run_and_capture_output(command, input).map_err(io_error_mapper(operation))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let reason = String::from_utf8_lossy(&output.stderr)
        .lines()
        .rev()
        .find(|line| !line.trim().is_empty())
        .unwrap_or("no output")
        .to_owned();
    Err(Failure::new(
        FailureKind::Failed,
        operation,
        reason,
        "check that the package is fully installed",
    ))
}

/// Creates a database in the first node's directory, before it is replicated.
pub fn create_database(env: &DemoEnv, database: Database) -> EngineResult {
    let (host, data) = (&env.nodes[0].host, &env.paths.data);
    for node in &env.nodes {
        run_command_with_input(
            command_in_host(&node.host, "chown")
                .arg(database.user())
                .arg(data),
            "",
            "cannot prepare a data directory",
        )?;
        run_command_with_input(
            command_in_host(&node.host, "chmod").arg("0700").arg(data),
            "",
            "cannot prepare a data directory",
        )?;
    }
    match database {
        Database::Postgresql => {
            let program = |name| find_postgresql_program(name).unwrap_or_default();
            let mut command = command_in_host(host, "setpriv");
            command
                .args(AS_POSTGRES)
                .arg(program("initdb"))
                .args(["-A", "trust", "--locale=C.UTF-8", "--no-sync", "-D"])
                .arg(data);
            run_command_with_input(&mut command, "", "cannot create a PostgreSQL database")?;
            let settings = "listen_addresses = '*'\n\
                 shared_buffers = 32MB\n\
                 unix_socket_directories = '/run/postgresql'\n";
            for (file, addition) in [
                ("postgresql.conf", settings),
                ("pg_hba.conf", "host all all 10.99.2.0/24 trust\n"),
            ] {
                run_command_with_input(
                    command_in_host(host, "tee").arg("-a").arg(data.join(file)),
                    addition,
                    "cannot write the PostgreSQL configuration",
                )?;
            }
            let mut command = command_in_host(host, "setpriv");
            command
                .args(AS_POSTGRES)
                .arg(program("postgres"))
                .args(["--single", "-D"])
                .arg(data)
                .arg("postgres");
            run_command_with_input(
                &mut command,
                &format!("{CREATE_TABLE};\n"),
                "cannot create a table",
            )?;
        }
        Database::Mariadb => {
            let datadir_option = format!("--datadir={}", data.display());
            run_command_with_input(
                command_in_host(host, "mariadb-install-db")
                    .args(MARIADB_INSTALL)
                    .arg(&datadir_option),
                "",
                "cannot create a MariaDB database",
            )?;
            let user = "CREATE USER demo@'10.99.2.%' IDENTIFIED BY 'demo'";
            let text = format!(
                "CREATE DATABASE demo;\n\
                 USE demo;\n\
                 {CREATE_TABLE} ENGINE=InnoDB;\n\
                 USE mysql;\n\
                 FLUSH PRIVILEGES;\n\
                 {user};\n\
                 GRANT ALL ON demo.* TO demo@'10.99.2.%';\n"
            );
            run_command_with_input(
                command_in_host(host, "mariadbd").args([
                    "--no-defaults",
                    "--user=mysql",
                    "--bootstrap",
                    &datadir_option,
                ]),
                &text,
                "cannot create a table",
            )?;
        }
    }
    Ok(())
}

/// Reads the keys of all rows through the virtual address.
pub fn read_rows(env: &DemoEnv, database: Database) -> Result<BTreeSet<(u32, u64)>, Failure> {
    let client = database.build_client_command();
    let mut command = command_in_host(&env.outside, client.get_program());
    let text = run_command_with_input(
        command.args(client.get_args()),
        "SELECT worker, n FROM ledger;\n",
        "cannot read the table",
    )?;
    let row = |line: &str| {
        let mut columns = line.split(['|', '\t']);
        Some((
            columns.next()?.trim().parse().ok()?,
            columns.next()?.trim().parse().ok()?,
        ))
    };
    Ok(text.lines().filter_map(row).collect())
}

/// The timeout for one connection attempt.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(100);
/// The time without a response after which a client reconnects.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout for the first response. It is longer, because the server may have just started.
const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay between connection attempts.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Runs the database clients until stdin is closed.
pub fn run_clients(database: Database, to: SocketAddr, workers: u32) -> EngineResult {
    let (stop, next) = (create_flag_set_when_stdin_closes(), AtomicU32::new(0));
    let work = |_| -> io::Result<()> {
        while !stop.load(Relaxed) {
            if TcpStream::connect_timeout(&to, CONNECT_TIMEOUT).is_ok() {
                run_session(database, &next, &stop)?;
            }
            std::thread::sleep(RETRY_DELAY);
        }
        Ok(())
    };
    run_parallel(workers, work)
        .map(drop)
        .map_err(io_error_mapper("the database client failed"))
}

/// Runs transactions on one connection until it closes. The connection takes its worker ID from the
/// counter `next` only after the server has responded, so failed attempts use up no IDs.
fn run_session(database: Database, next: &AtomicU32, stop: &AtomicBool) -> io::Result<()> {
    let mut shell = Shell::open(&mut database.build_client_command())?;
    let greeting = shell
        .query(database.hostname_query(), FIRST_RESPONSE_TIMEOUT)
        .unwrap_or_default();
    let Some(host) = greeting.strip_prefix("host ") else {
        return Ok(());
    };
    let id = next.fetch_add(1, Relaxed);
    print_lines(&format!("H {id} {host}\n"))?;
    for n in (0..).take_while(|_| !stop.load(Relaxed)) {
        print_lines(&format!("S {id} {n} transaction 0 0 {:032}\n", 0))?;
        let start = Instant::now();
        if shell.query(&database.build_transaction_sql(id, n), RESPONSE_TIMEOUT)
            != Some(format!("done {n}"))
        {
            break;
        }
        print_lines(&format!("A {id} {n} {}\n", start.elapsed().as_nanos()))?;
    }
    print_lines(&format!("X {id}\n"))
}
