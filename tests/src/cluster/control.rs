//! A client for the control socket of a daemon or engine: one JSON line in each direction
//! (`docs/internals/formats.md`).

use serde_json::{Value, json};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Write};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

/// Sends a request and returns its result. An I/O error or an error response is returned as text.
pub fn send_control_request(
    directory: &Path,
    name: &str,
    verb: &str,
    args: &Value,
    timeout: Duration,
) -> Result<Value, String> {
    let response =
        exchange_json_lines(directory, name, verb, args, timeout).map_err(|err| err.to_string())?;
    if response["ok"] == true {
        Ok(response["result"].clone())
    } else {
        Err(response["error"].to_string())
    }
}

fn exchange_json_lines(
    directory: &Path,
    name: &str,
    verb: &str,
    args: &Value,
    timeout: Duration,
) -> io::Result<Value> {
    // Socket paths are limited in length, so reach the directory through its descriptor.
    let directory = File::open(directory)?;
    let stream = UnixStream::connect(format!(
        "/proc/self/fd/{}/{name}.sock",
        directory.as_raw_fd()
    ))?;
    stream.set_read_timeout(Some(timeout))?;
    stream.set_write_timeout(Some(timeout))?;
    let request = json!({ "schema": 1, "verb": verb, "args": args }).to_string() + "\n";
    (&stream).write_all(request.as_bytes())?;
    let mut line = String::new();
    BufReader::new(&stream).read_line(&mut line)?;
    Ok(serde_json::from_str(&line)?)
}
