//! Databases are spoken to through their own command lines: no driver is built in.

use std::io::{self, BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::Duration;

/// Makes `psql` print bare rows, at once, and end at the first error.
pub const PSQL: [&str; 6] = ["-X", "-q", "-A", "-t", "-v", "ON_ERROR_STOP=1"];
/// The same for `mariadb`, before any other argument.
pub const MARIADB: [&str; 4] = [
    "--no-defaults",
    "--batch",
    "--skip-column-names",
    "--unbuffered",
];
/// For `mariadb-install-db`, before any other argument.
pub const MARIADB_INSTALL: [&str; 4] = [
    "--no-defaults",
    "--user=mysql",
    "--skip-test-db",
    "--auth-root-authentication-method=normal",
];
/// For `setpriv`: PostgreSQL refuses to run as root.
pub const AS_POSTGRES: [&str; 4] = [
    "--reuid=postgres",
    "--regid=postgres",
    "--init-groups",
    "--",
];

/// The path of a program of the newest server that is installed.
pub fn postgresql(program: &str) -> io::Result<String> {
    const INSTALLED: &str = "/usr/lib/postgresql";
    let path = |version: u32, program: &str| format!("{INSTALLED}/{version}/bin/{program}");
    let versions = std::fs::read_dir(INSTALLED)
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
                "no PostgreSQL in {INSTALLED}: apt-get install postgresql"
            ))
        })?,
        program,
    ))
}

/// A command line that stays connected; killed when it is dropped.
pub struct Shell {
    child: Child,
    answers: Receiver<String>,
}

impl Shell {
    /// `command` has to end at the first error: an answer then proves every statement before it.
    pub fn open(command: &mut Command) -> io::Result<Shell> {
        let mut child = crate::spawn(command.stderr(Stdio::null()))?;
        let lines = BufReader::new(child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?)
            .lines()
            .map_while(Result::ok);
        let (sender, answers) = sync_channel(1);
        // Some shells put empty lines between.
        let mut lines = lines
            .map(|line| line.trim().to_owned())
            .filter(|line| !line.is_empty());
        std::thread::spawn(move || lines.try_for_each(|line| sender.send(line)));
        Ok(Shell { child, answers })
    }

    /// The one line that `statements` print; none if the shell has ended or is silent for so long.
    pub fn ask(&mut self, statements: &str, patience: Duration) -> Option<String> {
        self.child
            .stdin
            .as_mut()?
            .write_all(statements.as_bytes())
            .ok()?;
        self.answers.recv_timeout(patience).ok()
    }

    /// Closes its input and lets it end by itself.
    pub fn close(mut self) {
        let _ = self.child.wait();
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        let _ = (self.child.kill(), self.child.wait());
    }
}
