//! Shared infrastructure for the demo, the tests and the benchmarks: simulated hosts, network
//! namespaces and database shells.
//!
//! All namespaces are anonymous, so the kernel removes them when their creator exits, however it
//! exits. Errors are returned as values because the demo ships this code. They mean that a program
//! is missing or has failed, or that the caller is not root.

pub mod host;
pub mod net;
mod prerequisite;
mod release;
pub mod sql;

pub use prerequisite::{
    SlowSuite, acquire_serial_test_lock, is_kernel_at_least, require_root,
    scale_case_count_to_test_tier, skip,
};
pub use release::{find_released_package, find_released_program};

use std::io::{self, Read, Write};
use std::process::{Child, Command, Output, Stdio};

/// Runs a command to completion and returns its output, regardless of the exit status. The command
/// must read all of `input` before it fills an output pipe.
pub fn run_and_capture_output(command: &mut Command, input: &str) -> io::Result<Output> {
    let mut child = spawn_with_pipes(command.stderr(Stdio::piped()))?;
    // If the command exited without reading, its own output explains why.
    let _ = child
        .stdin
        .take()
        .map(|mut stdin| stdin.write_all(input.as_bytes()));
    child.wait_with_output()
}

/// Runs a command that must succeed and returns its standard output. On failure, the error contains
/// its standard error.
pub fn run_checked(command: &mut Command, input: &str) -> io::Result<String> {
    let Output {
        status,
        stdout,
        stderr,
    } = run_and_capture_output(command, input)?;
    if !status.success() {
        return Err(io::Error::other(format!(
            "{command:?} failed ({status}): {}",
            String::from_utf8_lossy(&stderr).trim()
        )));
    }
    Ok(String::from_utf8_lossy(&stdout).into_owned())
}

fn spawn_with_pipes(command: &mut Command) -> io::Result<Child> {
    let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
    child.map_err(|err| {
        io::Error::new(
            err.kind(),
            format!("cannot start `{}`: {err}", command.get_program().display()),
        )
    })
}

/// Starts `unshare` and waits for the line `up` from the child, which signals that the namespaces
/// exist.
fn spawn_unshare(unshare: &mut Command) -> io::Result<Child> {
    let (mut child, mut line) = (spawn_with_pipes(unshare)?, [0; 3]);
    if child
        .stdout
        .as_mut()
        .is_some_and(|out| out.read_exact(&mut line).is_ok())
        && &line == b"up\n"
    {
        return Ok(child);
    }
    let _ = (child.kill(), child.wait());
    Err(io::Error::new(
        io::ErrorKind::PermissionDenied,
        "failed to create namespaces: root is required",
    ))
}

/// Returns the directories of the crates that make up the product, relative to the repository
/// `root`: the four top-level crates and those nested in them.
pub fn list_product_crates(root: &std::path::Path) -> Vec<String> {
    let mut crates = Vec::new();
    for top in ["fsrepl", "cluster", "vip", "cli"] {
        crates.push(top.to_owned());
        for entry in std::fs::read_dir(root.join(top)).expect("list a crate's directory") {
            let entry = entry.expect("read a directory entry");
            if entry.path().join("Cargo.toml").exists() {
                crates.push(format!("{top}/{}", entry.file_name().display()));
            }
        }
    }
    crates
}
