//! Runs the node's administration tools.

use std::io;
use std::process::{Command, Stdio};

/// Enough for the start of a database after an undone move.
const TIMEOUT_SECONDS: &str = "900";
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Returns the standard output of `program`, or an error with its messages.
pub(super) fn run_tool<'a>(
    program: &str,
    arguments: impl IntoIterator<Item = &'a str>,
) -> io::Result<String> {
    let output = Command::new("timeout")
        .args([TIMEOUT_SECONDS, program])
        .args(arguments)
        .env("PATH", PATH)
        .stdin(Stdio::null())
        .output()?;

    if !output.status.success() {
        let messages = String::from_utf8_lossy(&output.stderr);
        let messages = Vec::from_iter(messages.lines()).join(" ");
        let status = output.status;
        return Err(io::Error::other(format!(
            "{program} has failed ({status}): {messages}"
        )));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
