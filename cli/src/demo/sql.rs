//! Real database servers: a database is created on the first node's directory; clients are the product's own command line.
//!
//! Clients of a database: the product's command line, kept open, one transaction after the other.
//!
//! They say what the client in `ledger.rs` says, with the kind `transaction`.

use super::hosts::inside;
use super::ledger::{client_say, until_told};
use super::node::Places;
use super::stage::Stage;
use super::{failed, hosts, together};
use cluster::templates::Values;
use fsrepl::node::options::Outcome;
use fsrepl::report::{Failure, FailureKind};
use std::collections::BTreeSet;
use std::io;
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::Command;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32};
use std::time::{Duration, Instant};
use testbed::sql::{AS_POSTGRES, MARIADB, MARIADB_INSTALL, PSQL, Shell, postgresql};

/// Which server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Product {
    Postgresql,
    Mariadb,
}

/// The table that clients write into.
const TABLE: &str = "CREATE TABLE ledger (worker integer NOT NULL, n bigint NOT NULL, said varchar(64) NOT NULL, PRIMARY KEY (worker, n))";

impl Product {
    pub fn of(word: &str) -> Option<Product> {
        [Product::Postgresql, Product::Mariadb]
            .into_iter()
            .find(|product| product.word() == word)
    }

    pub fn word(self) -> &'static str {
        match self {
            Product::Postgresql => "postgresql",
            Product::Mariadb => "mariadb",
        }
    }

    pub fn title(self) -> &'static str {
        match self {
            Product::Postgresql => "PostgreSQL",
            Product::Mariadb => "MariaDB",
        }
    }

    pub fn port(self) -> u16 {
        match self {
            Product::Postgresql => 5432,
            Product::Mariadb => 3306,
        }
    }

    fn user(self) -> &'static str {
        match self {
            Product::Postgresql => "postgres",
            Product::Mariadb => "mysql",
        }
    }

    pub fn installed(self) -> Outcome {
        let (there, cure) = match self {
            Product::Postgresql => (
                postgresql("initdb").is_ok() && found("psql"),
                "apt install postgresql",
            ),
            Product::Mariadb => (
                found("mariadbd") && found("mariadb-install-db") && found("mariadb"),
                "apt install mariadb-server",
            ),
        };
        if there {
            Ok(())
        } else {
            Err(hosts::missing(
                &format!("{} is not installed", self.title()),
                cure,
            ))
        }
    }

    /// What the template is told.
    pub fn values(self, places: &Places) -> Values {
        let data = places.data.display().to_string();
        let pairs: Vec<(&str, String)> = match self {
            Product::Postgresql => vec![("data_directory", data), ("unit", "none".into())],
            Product::Mariadb => vec![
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

    /// A command line client that reads statements from its input.
    fn client(self) -> Command {
        let mut command = Command::new(if self == Product::Postgresql {
            "psql"
        } else {
            "mariadb"
        });
        match self {
            Product::Postgresql => command.args(PSQL).args([
                "-w",
                "-d",
                "user=postgres dbname=postgres connect_timeout=2",
            ]),
            Product::Mariadb => command.args(MARIADB).args([
                "--user=demo",
                "--password=demo",
                "--database=demo",
                "--connect-timeout=1",
            ]),
        };
        command.args([
            format!("--host={}", hosts::VIRTUAL),
            format!("--port={}", self.port()),
        ]);
        command
    }

    /// One transaction of a client; its answer is one line, `done N`.
    pub fn transaction(self, worker: u32, n: u64) -> String {
        let insert = format!("INSERT INTO ledger VALUES ({worker}, {n}, 'w{worker}-{n}')");
        match self {
            Product::Postgresql => format!("{insert} RETURNING 'done ' || n;\n"),
            Product::Mariadb => format!("{insert}; SELECT 'done {n}';\n"),
        }
    }

    /// Which host serves; one line.
    pub fn who(self) -> &'static str {
        match self {
            Product::Postgresql => {
                "SELECT 'host ' || trim(pg_read_file('/proc/sys/kernel/hostname'), E' \\n');\n"
            }
            Product::Mariadb => "SELECT CONCAT('host ', @@hostname);\n",
        }
    }
}

fn found(program: &str) -> bool {
    let places = ["/usr/bin", "/usr/sbin", "/usr/local/bin", "/usr/local/sbin"];
    places
        .iter()
        .any(|place| Path::new(place).join(program).exists())
}

fn done(command: &mut Command, input: &str, what: &'static str) -> Result<String, Failure> {
    let output = testbed::output(command, input).map_err(failed(what))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let why = String::from_utf8_lossy(&output.stderr)
        .lines()
        .rev()
        .find(|line| !line.trim().is_empty())
        .unwrap_or("it said nothing")
        .to_owned();
    Err(Failure::new(
        FailureKind::Failed,
        what,
        why,
        "see that the package is complete",
    ))
}

/// A new database in the first node's directory, on the plain disk.
pub fn create(stage: &Stage, product: Product) -> Outcome {
    let (host, data) = (&stage.nodes[0].host, &stage.places.data);
    for node in &stage.nodes {
        done(
            inside(&node.host, "chown").arg(product.user()).arg(data),
            "",
            "cannot prepare a data directory",
        )?;
        done(
            inside(&node.host, "chmod").arg("0700").arg(data),
            "",
            "cannot prepare a data directory",
        )?;
    }
    match product {
        Product::Postgresql => {
            let program = |name| postgresql(name).unwrap_or_default();
            let mut command = inside(host, "setpriv");
            command
                .args(AS_POSTGRES)
                .arg(program("initdb"))
                .args(["-A", "trust", "--locale=C.UTF-8", "--no-sync", "-D"])
                .arg(data);
            done(&mut command, "", "cannot create a PostgreSQL database")?;
            let settings = "listen_addresses = '*'\nshared_buffers = 32MB\nunix_socket_directories = '/run/postgresql'\n";
            for (file, more) in [
                ("postgresql.conf", settings),
                ("pg_hba.conf", "host all all 10.99.2.0/24 trust\n"),
            ] {
                done(
                    inside(host, "tee").arg("-a").arg(data.join(file)),
                    more,
                    "cannot write a configuration",
                )?;
            }
            let mut command = inside(host, "setpriv");
            command
                .args(AS_POSTGRES)
                .arg(program("postgres"))
                .args(["--single", "-D"])
                .arg(data)
                .arg("postgres");
            done(
                &mut command,
                &format!("{TABLE};\n"),
                "cannot create a table",
            )?;
        }
        Product::Mariadb => {
            let place = format!("--datadir={}", data.display());
            done(
                inside(host, "mariadb-install-db")
                    .args(MARIADB_INSTALL)
                    .arg(&place),
                "",
                "cannot create a MariaDB database",
            )?;
            let user = "CREATE USER demo@'10.99.2.%' IDENTIFIED BY 'demo'";
            let text = format!(
                "CREATE DATABASE demo;\nUSE demo;\n{TABLE} ENGINE=InnoDB;\nUSE mysql;\nFLUSH PRIVILEGES;\n{user};\nGRANT ALL ON demo.* TO demo@'10.99.2.%';\n"
            );
            done(
                inside(host, "mariadbd").args([
                    "--no-defaults",
                    "--user=mysql",
                    "--bootstrap",
                    &place,
                ]),
                &text,
                "cannot create a table",
            )?;
        }
    }
    Ok(())
}

/// Every row of the table, as a client reads it through the virtual address.
pub fn rows(stage: &Stage, product: Product) -> Result<BTreeSet<(u32, u64)>, Failure> {
    let client = product.client();
    let mut command = inside(&stage.outside, client.get_program());
    let text = done(
        command.args(client.get_args()),
        "SELECT worker, n FROM ledger;\n",
        "cannot read the table",
    )?;
    let row = |line: &str| {
        let mut words = line.split(['|', '\t']);
        Some((
            words.next()?.trim().parse().ok()?,
            words.next()?.trim().parse().ok()?,
        ))
    };
    Ok(text.lines().filter_map(row).collect())
}

/// Longest that one attempt to reach the port takes.
const CONNECT: Duration = Duration::from_millis(100);
/// A server that says nothing for so long is given up, and looked for again.
const SILENCE: Duration = Duration::from_secs(1);
/// For the first answer: a server may have just started.
const GREETING: Duration = Duration::from_secs(2);
/// Between two attempts.
const PAUSE: Duration = Duration::from_millis(20);

/// Works until it is told to end.
pub fn run(product: Product, to: SocketAddr, workers: u32) -> Outcome {
    let (told, next) = (until_told(), AtomicU32::new(0));
    let work = |_| -> io::Result<()> {
        while !told.load(Relaxed) {
            if TcpStream::connect_timeout(&to, CONNECT).is_ok() {
                session(product, &next, &told)?;
            }
            std::thread::sleep(PAUSE);
        }
        Ok(())
    };
    together(workers, work)
        .map(drop)
        .map_err(failed("the database's client ended"))
}

/// One connection to its end; it is the `next` worker if it is answered at all.
fn session(product: Product, next: &AtomicU32, told: &AtomicBool) -> io::Result<()> {
    let mut shell = Shell::open(&mut product.client())?;
    let greeting = shell.ask(product.who(), GREETING).unwrap_or_default();
    let Some(host) = greeting.strip_prefix("host ") else {
        return Ok(());
    };
    let id = next.fetch_add(1, Relaxed);
    client_say(&format!("H {id} {host}\n"))?;
    for n in (0..).take_while(|_| !told.load(Relaxed)) {
        client_say(&format!("S {id} {n} transaction 0 0 {:032}\n", 0))?;
        let start = Instant::now();
        if shell.ask(&product.transaction(id, n), SILENCE) != Some(format!("done {n}")) {
            break;
        }
        client_say(&format!("A {id} {n} {}\n", start.elapsed().as_nanos()))?;
    }
    client_say(&format!("X {id}\n"))
}
