//! MySQL and MariaDB servers for tests: locating the programs, creating a data directory, and the
//! options that keep a server small.
//!
//! Debian's MariaDB installs programs under MySQL's names, so a name proves nothing. MySQL is
//! identified by its version string, both when it is located and when a test connects to it.

use crate::hosts::Host;
use crate::lab::{remove_tree, target_dir};
use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, OnceLock, PoisonError};
use testbed::sql::{MARIADB, MARIADB_INSTALL};

/// Explains how to obtain MySQL when [`Installation::find`] returns `None`.
pub const MYSQL_MISSING: &str = "MySQL 8.4 or later is not installed (MariaDB does not count): \
    install micromamba and run tests/setup, or install MySQL's own packages";
/// The server's socket on a host prepared by [`Flavor::prepare_host`].
pub const SOCKET: &str = "/run/mysqld/mysqld.sock";

const OLDEST_MYSQL: (u32, u32) = (8, 4);
/// Where a host sees the MySQL installation. The checkout may be below a directory that the
/// server's user cannot traverse.
const MOUNTED_PREFIX: &str = "/run/mysql-prefix";
/// The server's temporary directory. It names its temporary files by PID, which is not unique
/// across test hosts, so the shared `/tmp` cannot be used.
const TMPDIR: &str = "/run/mysql-tmp";
/// The statements that are run once in every new data directory.
const INIT_SQL: &str = "FLUSH PRIVILEGES;\n\
    CREATE DATABASE work;\n\
    CREATE USER 'clients'@'%';\n\
    GRANT ALL ON *.* TO 'clients'@'%';\n";

/// An installation of MySQL 8.4 or later, with its client programs.
#[derive(Debug)]
pub struct Installation {
    prefix: PathBuf,
    /// The directory of `mysqld`, relative to `prefix`.
    server_dir: &'static str,
}

impl Installation {
    /// Returns the installation created by `tests/setup`, or else a system-wide one.
    pub fn find() -> Option<&'static Installation> {
        static FOUND: OnceLock<Option<Installation>> = OnceLock::new();
        let search = || {
            let tools = target_dir().join("tools/mysql");
            let system = ["/usr/local/mysql", "/usr/local", "/usr"].map(PathBuf::from);
            std::iter::once(tools)
                .chain(system)
                .flat_map(|prefix| {
                    ["bin", "sbin"].map(|server_dir| Installation {
                        prefix: prefix.clone(),
                        server_dir,
                    })
                })
                .find(Installation::is_usable)
        };
        FOUND.get_or_init(search).as_ref()
    }

    /// Returns the path of `mysqld`. Users other than root may be unable to reach it.
    pub fn server_path(&self) -> PathBuf {
        self.prefix.join(self.server_dir).join("mysqld")
    }

    /// Returns the path of a client program or utility.
    pub fn program_path(&self, name: &str) -> PathBuf {
        self.prefix.join("bin").join(name)
    }

    fn is_usable(&self) -> bool {
        let banner = testbed::run_checked(Command::new(self.server_path()).arg("--version"), "");
        let is_mysql = banner.is_ok_and(|banner| {
            banner
                .split_once(" Ver ")
                .is_some_and(|(_, version)| is_supported_mysql(version))
        });
        is_mysql && self.program_path("mysql").exists()
    }
}

/// Returns true if `version`, as printed by `SELECT VERSION()`, is MySQL 8.4 or later.
pub fn is_supported_mysql(version: &str) -> bool {
    let mut numbers = version.trim().split('.').map(str::parse::<u32>);
    let is_recent = matches!(
        (numbers.next(), numbers.next()),
        (Some(Ok(major)), Some(Ok(minor))) if (major, minor) >= OLDEST_MYSQL
    );
    is_recent && !version.contains("MariaDB")
}

/// The server that a test runs. Methods of `Mysql` panic if MySQL is not installed, so tests obtain
/// that value through [`run_if_mysql_installed`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flavor {
    /// MariaDB from the distribution's packages.
    Mariadb,
    /// MySQL 8.4 or later.
    Mysql,
}

/// Runs `test` with [`Flavor::Mysql`], or records a skip if MySQL is not installed.
pub fn run_if_mysql_installed(test: impl FnOnce(Flavor)) {
    testbed::require_root();
    match Installation::find() {
        Some(_) => test(Flavor::Mysql),
        None => testbed::skip(MYSQL_MISSING),
    }
}

impl Flavor {
    /// Returns the name of the module template.
    pub fn template_name(self) -> &'static str {
        match self {
            Flavor::Mariadb => "mariadb",
            Flavor::Mysql => "mysql",
        }
    }

    /// Returns the name of the server process.
    pub fn process_name(self) -> &'static str {
        match self {
            Flavor::Mariadb => "mariadbd",
            Flavor::Mysql => "mysqld",
        }
    }

    /// Makes the server usable by the user `mysql` on `host`. Call this after every boot, once the
    /// host has a `/run` of its own.
    pub fn prepare_host(self, host: &Host) {
        host.run(["install", "-d", "-o", "mysql", TMPDIR]);
        if self == Flavor::Mysql {
            host.run(["mkdir", MOUNTED_PREFIX]);
            let prefix = require_mysql_installation().prefix.display().to_string();
            host.run(["mount", "--bind", "-o", "ro", &prefix, MOUNTED_PREFIX]);
        }
    }

    /// Returns the directory of the server program on a host prepared by [`Flavor::prepare_host`].
    pub fn server_dir(self) -> String {
        match self {
            Flavor::Mariadb => "/usr/sbin".to_owned(),
            Flavor::Mysql => format!(
                "{MOUNTED_PREFIX}/{}",
                require_mysql_installation().server_dir
            ),
        }
    }

    /// Returns the path of the server program on a host prepared by [`Flavor::prepare_host`].
    pub fn server_path(self) -> String {
        format!("{}/{}", self.server_dir(), self.process_name())
    }

    /// Returns server options that reduce memory, disk space and start-up time. None of them
    /// affects durability.
    pub fn server_options(self) -> Vec<String> {
        let specific: &[&str] = match self {
            Flavor::Mariadb => &["--innodb-log-file-size=32M"],
            // The X plugin's socket would be in the shared `/tmp`.
            Flavor::Mysql => &[
                "--innodb-redo-log-capacity=32M",
                "--performance-schema=OFF",
                "--loose-mysqlx=OFF",
            ],
        };
        ["--innodb-buffer-pool-size=64M", "--skip-name-resolve"]
            .iter()
            .chain(specific)
            .map(|&option| option.to_owned())
            .chain([format!("--tmpdir={TMPDIR}")])
            .collect()
    }

    /// Returns an SQL shell on `host` that prints bare rows and exits at the first error. The
    /// caller adds the user and the address.
    pub fn build_shell_command(self, host: &Host) -> Command {
        let mut shell = host.command(self.select_program_path("mariadb", "mysql"));
        shell.args(MARIADB);
        shell
    }

    /// Runs `statements` as root through [`SOCKET`] and returns their trimmed output.
    ///
    /// # Errors
    /// If the server is not reachable or a statement fails.
    pub fn query(self, host: &Host, statements: &str) -> std::io::Result<String> {
        let mut shell = self.build_shell_command(host);
        shell.args(["--user=root", "--socket", SOCKET]);
        testbed::run_checked(&mut shell, statements).map(|output| output.trim().to_owned())
    }

    /// Returns the program that runs `CHECK TABLE` on a server.
    pub fn table_checker_path(self) -> PathBuf {
        self.select_program_path("mariadb-check", "mysqlcheck")
    }

    /// Returns the program that verifies the page checksums of a tablespace file.
    pub fn page_checker_path(self) -> PathBuf {
        self.select_program_path("innochecksum", "innochecksum")
    }

    fn select_program_path(self, of_mariadb: &str, of_mysql: &str) -> PathBuf {
        match self {
            Flavor::Mariadb => of_mariadb.into(),
            Flavor::Mysql => require_mysql_installation().program_path(of_mysql),
        }
    }

    /// Asserts that `version`, the output of `SELECT VERSION()`, belongs to this flavor.
    #[track_caller]
    pub fn assert_version(self, version: &str) {
        let is_expected = match self {
            Flavor::Mariadb => version.contains("MariaDB"),
            Flavor::Mysql => is_supported_mysql(version),
        };
        assert!(is_expected, "expected {self:?}, found version {version}");
    }

    /// Initialises the empty directory `data` with the server's own tool. The result has an empty
    /// database `work`, and the users `root` (local) and `clients` (remote) without passwords.
    pub fn initialise_data_dir(self, host: &Host, data: &Path) {
        host.run([Path::new("chown"), Path::new("mysql:"), data]);
        let script = format!("{TMPDIR}/init.sql");
        fs::write(host.path_from_test_process(Path::new(&script)), INIT_SQL)
            .expect("write the initial statements");
        host.run(["chown", "mysql", &script]);
        let command = match self {
            Flavor::Mariadb => ["mariadb-install-db"]
                .into_iter()
                .chain(MARIADB_INSTALL)
                .map(str::to_owned)
                .chain([format!("--extra-file={script}")])
                .collect(),
            Flavor::Mysql => vec![
                self.server_path(),
                "--no-defaults".to_owned(),
                "--user=mysql".to_owned(),
                "--initialize-insecure".to_owned(),
                format!("--init-file={script}"),
            ],
        };
        let datadir = format!("--datadir={}", data.display());
        host.run(
            command
                .into_iter()
                .chain([datadir])
                .chain(self.server_options()),
        );
    }

    /// Fills the empty directory `data` like [`Flavor::initialise_data_dir`], but from a copy that
    /// is cached in the target directory, because initialising takes several seconds.
    pub fn copy_initialised_data_dir(self, host: &Host, data: &Path) {
        static CREATING: Mutex<()> = Mutex::new(());
        let copy = |from: &Path, to: &Path| {
            let argv = ["cp", "--archive", "--sparse=always", "-T"].map(Path::new);
            host.run(argv.into_iter().chain([from, to]));
        };
        let mut key = DefaultHasher::new();
        let version = host.run([&self.server_path(), "--version"]);
        (version, self.server_options(), INIT_SQL).hash(&mut key);
        let parent = target_dir().join("tmp");
        let cache = parent.join(format!(
            "{}-data-{:016x}",
            self.template_name(),
            key.finish()
        ));

        let creating = CREATING.lock().unwrap_or_else(PoisonError::into_inner);
        if cache.exists() {
            drop(creating);
            copy(&cache, data);
            host.run(["chown", "-R", "mysql:", &data.display().to_string()]);
            return;
        }
        self.initialise_data_dir(host, data);
        // Other test processes must never see a partial copy. If one of them has published its own
        // in the meantime, the rename fails and that copy is used.
        let partial = cache.with_extension(std::process::id().to_string());
        fs::create_dir_all(&parent).expect("create the cache directory");
        copy(data, &partial);
        if fs::rename(&partial, &cache).is_err() {
            remove_tree(&partial);
        }
    }
}

fn require_mysql_installation() -> &'static Installation {
    Installation::find().expect(MYSQL_MISSING)
}

#[cfg(test)]
mod tests {
    use super::is_supported_mysql;

    #[test]
    fn only_mysql_8_4_and_later_is_supported() {
        for version in ["8.4.2", "8.4.5-0ubuntu0.2\n", "9.0.1 for Linux on x86_64"] {
            assert!(is_supported_mysql(version), "{version}");
        }
        for version in ["8.0.39", "5.7.44", "10.11.6-MariaDB-0+deb12u1", ""] {
            assert!(!is_supported_mysql(version), "{version}");
        }
    }
}
