//! Access to databases through their command-line clients, so that no driver has to be linked in.

use std::io::{self, BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::Duration;

/// Arguments that make `psql` print bare rows immediately and exit at the first error.
pub const PSQL: [&str; 6] = ["-X", "-q", "-A", "-t", "-v", "ON_ERROR_STOP=1"];
/// The equivalent arguments for `mariadb`. They must precede all others.
pub const MARIADB: [&str; 5] = [
    "--no-defaults",
    "--batch",
    "--skip-column-names",
    "--unbuffered",
    MARIADB_ANY_CERTIFICATE,
];
/// Since MariaDB 11.4, a client without a password rejects the server's self-signed certificate.
/// MySQL's clients ignore this option with a warning.
pub const MARIADB_ANY_CERTIFICATE: &str = "--loose-skip-ssl-verify-server-cert";
/// Arguments for `mariadb-install-db`. They must precede all others.
pub const MARIADB_INSTALL: [&str; 4] = [
    "--no-defaults",
    "--user=mysql",
    "--skip-test-db",
    "--auth-root-authentication-method=normal",
];
/// Arguments for `setpriv`, because PostgreSQL refuses to run as root.
pub const AS_POSTGRES: [&str; 4] = [
    "--reuid=postgres",
    "--regid=postgres",
    "--init-groups",
    "--",
];

/// Returns the path of `program` in the newest installed PostgreSQL version.
pub fn find_postgresql_program(program: &str) -> io::Result<String> {
    const INSTALL_DIR: &str = "/usr/lib/postgresql";
    let path = |version: u32, program: &str| format!("{INSTALL_DIR}/{version}/bin/{program}");
    let versions = std::fs::read_dir(INSTALL_DIR)
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let newest = versions
        .filter(|&version| Path::new(&path(version, "initdb")).exists())
        .max();
    Ok(path(
        newest.ok_or_else(|| {
            io::Error::other(format!(
                "no PostgreSQL in {INSTALL_DIR}: apt-get install postgresql"
            ))
        })?,
        program,
    ))
}

/// A database client that stays connected. It is killed on drop.
pub struct Shell {
    child: Child,
    responses: Receiver<String>,
}

impl Shell {
    /// Starts the client. `command` must exit at the first error, so that a response proves that
    /// all preceding statements succeeded.
    pub fn open(command: &mut Command) -> io::Result<Shell> {
        let mut child = crate::spawn_with_pipes(command.stderr(Stdio::null()))?;
        let lines = BufReader::new(child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?)
            .lines()
            .map_while(Result::ok);
        let (sender, responses) = sync_channel(1);
        // Some clients print empty lines between results.
        let mut lines = lines
            .map(|line| line.trim().to_owned())
            .filter(|line| !line.is_empty());
        std::thread::spawn(move || lines.try_for_each(|line| sender.send(line)));
        Ok(Shell { child, responses })
    }

    /// Sends `statements`, which must print exactly one line, and returns that line. Returns `None`
    /// if the client has exited or does not respond within `timeout`.
    pub fn query(&mut self, statements: &str, timeout: Duration) -> Option<String> {
        self.child
            .stdin
            .as_mut()?
            .write_all(statements.as_bytes())
            .ok()?;
        self.responses.recv_timeout(timeout).ok()
    }

    /// Closes the client's standard input and waits for it to exit.
    pub fn close(mut self) {
        let _ = self.child.wait();
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        let _ = (self.child.kill(), self.child.wait());
    }
}
