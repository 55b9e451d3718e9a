//! What the demo, the tests and the benches stand on (docs/adr/0052): whole hosts, networks alone, and shells of databases.
//!
//! No namespace has a name, so the kernel takes everything away with whoever made it, however that one ends. Errors are values, because
//! the demo ships this; they mean that a program is missing or has failed, or that the caller is not root.

pub mod host;
pub mod net;
mod prerequisite;
pub mod sql;

pub use prerequisite::{SlowSuite, cases_for_tier, require_root, serialize_tests, skip};

use std::io::{self, Read, Write};
use std::process::{Child, Command, Output, Stdio};

/// Runs a command to its end, whatever that is. It must take all `input` before it has said a pipe full.
pub fn output(command: &mut Command, input: &str) -> io::Result<Output> {
    let mut child = spawn(command.stderr(Stdio::piped()))?;
    // If it has ended without reading, its own words say why.
    let _ = child
        .stdin
        .take()
        .map(|mut to| to.write_all(input.as_bytes()));
    child.wait_with_output()
}

/// What a command says that has to succeed; its error output is in the error.
pub fn run(command: &mut Command, input: &str) -> io::Result<String> {
    let Output {
        status,
        stdout,
        stderr,
    } = output(command, input)?;
    if !status.success() {
        return Err(io::Error::other(format!(
            "{command:?} failed ({status}): {}",
            String::from_utf8_lossy(&stderr).trim()
        )));
    }
    Ok(String::from_utf8_lossy(&stdout).into_owned())
}

fn spawn(command: &mut Command) -> io::Result<Child> {
    let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
    child.map_err(|why| {
        io::Error::new(
            why.kind(),
            format!("cannot start `{}`: {why}", command.get_program().display()),
        )
    })
}

/// Starts `unshare`, and waits for the line `up` from inside: only then are the namespaces there.
fn hold(unshare: &mut Command) -> io::Result<Child> {
    let (mut holder, mut line) = (spawn(unshare)?, [0; 3]);
    if holder
        .stdout
        .as_mut()
        .is_some_and(|out| out.read_exact(&mut line).is_ok())
        && &line == b"up\n"
    {
        return Ok(holder);
    }
    let _ = (holder.kill(), holder.wait());
    Err(io::Error::new(
        io::ErrorKind::PermissionDenied,
        "namespaces are refused: is this root?",
    ))
}
