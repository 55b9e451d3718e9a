//! A program that runs while we measure, and what the kernel counts for it and for a host's network. Its output is kept, and waiting for it
//! means waiting for a line.

pub use rustix::process::Signal;

use crate::hosts::Host;
use anyhow::{Context, Result, bail};
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

/// How long a server may take to end after SIGTERM.
const STOP_WITHIN: Duration = Duration::from_secs(30);

/// A started server; ends with this value.
#[derive(Debug)]
pub struct Server {
    name: String,
    child: Child,
    lines: Receiver<String>,
    log: PathBuf,
    stop: Signal,
}

impl Server {
    /// Starts `command`; every line of its outputs goes to `log` and can be waited for.
    pub fn start(name: &str, command: &mut Command, log: PathBuf, stop: Signal) -> Result<Server> {
        let mut child = command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .process_group(0) // a Ctrl-C is ours to handle
            .spawn()
            .with_context(|| format!("cannot start {name}"))?;
        let (sender, lines) = channel();
        let file = File::create(&log)?;
        if let Some(out) = child.stdout.take() {
            forward(out, file.try_clone()?, sender.clone());
        }
        if let Some(err) = child.stderr.take() {
            forward(err, file, sender);
        }
        Ok(Server {
            name: name.to_owned(),
            child,
            lines,
            log,
            stop,
        })
    }

    /// Process id of the server.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Waits for a line that `is_it` accepts.
    pub fn wait_for(
        &self,
        what: &str,
        within: Duration,
        is_it: impl Fn(&str) -> bool,
    ) -> Result<()> {
        let end = Instant::now() + within;
        loop {
            match self
                .lines
                .recv_timeout(end.saturating_duration_since(Instant::now()))
            {
                Ok(line) if is_it(&line) => return Ok(()),
                Ok(_) => {}
                Err(RecvTimeoutError::Timeout) => bail!(
                    "{}: no {what} within {within:?}; {}",
                    self.name,
                    self.tail()
                ),
                Err(RecvTimeoutError::Disconnected) => {
                    bail!("{} ended before {what}; {}", self.name, self.tail())
                }
            }
        }
    }

    /// Fails when the server is gone: what was measured would not be what the column says.
    pub fn check(&mut self) -> Result<()> {
        match self.child.try_wait()? {
            None => Ok(()),
            Some(status) => bail!(
                "{} ended ({status}) while measured; {}",
                self.name,
                self.tail()
            ),
        }
    }

    /// Kills it: no time to end in order.
    pub fn kill(mut self) -> Result<()> {
        self.child.kill()?;
        self.child.wait()?;
        Ok(())
    }

    /// The state lines seen since the last call.
    pub fn new_lines(&self) -> Vec<String> {
        self.lines.try_iter().collect()
    }

    fn tail(&self) -> String {
        let text = fs::read_to_string(&self.log).unwrap_or_default();
        let lines: Vec<&str> = text.lines().collect();
        let last = lines[lines.len().saturating_sub(8)..].join(" | ");
        if last.is_empty() {
            "it said nothing".to_owned()
        } else {
            format!("it said: {last}")
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let pid = rustix::process::Pid::from_child(&self.child);
        // Gone already is as good.
        let _ = rustix::process::kill_process(pid, self.stop);
        let end = Instant::now() + STOP_WITHIN;
        while Instant::now() < end {
            if !matches!(self.child.try_wait(), Ok(None)) {
                return;
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        eprintln!(
            "benches: {} did not end within {STOP_WITHIN:?} and was killed",
            self.name
        );
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn forward(from: impl Read + Send + 'static, mut log: File, to: Sender<String>) {
    std::thread::spawn(move || {
        for line in BufReader::new(from).lines().map_while(Result::ok) {
            let _ = writeln!(log, "{line}");
            if to.send(line).is_err() {
                break;
            }
        }
    });
}

/// Ticks of `utime` and `stime` in /proc: fixed at 100 for user space on Linux.
const TICKS_PER_SECOND: f64 = 100.0;
const KIB_IN_MB: f64 = 1.024e-3;

/// Memory of a process in MB.
#[derive(Clone, Copy, Debug)]
pub struct Memory {
    /// Resident now.
    pub now: f64,
    /// Resident at most so far.
    pub peak: f64,
}

/// Reads the memory of `pid`.
pub fn memory(pid: u32) -> Result<Memory> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    Ok(Memory {
        now: number(&status, "VmRSS:")? * KIB_IN_MB,
        peak: number(&status, "VmHWM:")? * KIB_IN_MB,
    })
}

/// Seconds of processor time that `pid` has used, its own and the kernel's for it.
pub fn cpu_seconds(pid: u32) -> Result<f64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    // The name may hold blanks and parentheses: fields are counted after its end.
    let (_, fields) = stat
        .rsplit_once(')')
        .context("/proc/PID/stat has no name")?;
    let ticks: f64 = fields
        .split_whitespace()
        .skip(11)
        .take(2)
        .filter_map(|field| field.parse::<f64>().ok())
        .sum();
    Ok(ticks / TICKS_PER_SECOND)
}

/// The same of the threads that live, to the nanosecond: ticks are too coarse for a process that uses less than one in a look.
pub fn cpu_of_threads(pid: u32) -> Result<f64> {
    let mut sum = 0.0;
    for task in fs::read_dir(format!("/proc/{pid}/task"))? {
        // A thread may end between the listing and the look.
        let Ok(stat) = fs::read_to_string(task?.path().join("schedstat")) else {
            continue;
        };
        sum += stat
            .split_whitespace()
            .next()
            .context("schedstat is empty")?
            .parse::<f64>()?;
    }
    Ok(sum / 1e9)
}

/// Memory of `pid` in MB, what is shared counted in part.
pub fn proportional(pid: u32) -> Result<f64> {
    Ok(number(
        &fs::read_to_string(format!("/proc/{pid}/smaps_rollup"))?,
        "Pss:",
    )? * KIB_IN_MB)
}

/// Context switches of all threads of `pid`.
pub fn switches(pid: u32) -> Result<f64> {
    let mut sum = 0.0;
    for task in fs::read_dir(format!("/proc/{pid}/task"))? {
        // A thread may end between the listing and the look.
        let Ok(status) = fs::read_to_string(task?.path().join("status")) else {
            continue;
        };
        sum += number(&status, "voluntary_ctxt_switches:")?
            + number(&status, "nonvoluntary_ctxt_switches:")?;
    }
    Ok(sum)
}

/// Bytes that `pid` has caused to be written to disks.
pub fn disk_bytes(pid: u32) -> Result<f64> {
    number(
        &fs::read_to_string(format!("/proc/{pid}/io"))?,
        "write_bytes:",
    )
}

/// Bytes that `host` has sent and received.
pub fn wire_bytes(host: &Host) -> Result<f64> {
    // /proc/net follows the thread; /sys follows its mount.
    let text = host.inside(|| Ok(fs::read_to_string("/proc/thread-self/net/dev")?))?;
    let line = text
        .lines()
        .find_map(|line| line.trim().strip_prefix("eth0:"))
        .context("host without eth0")?;
    let fields: Vec<f64> = line
        .split_whitespace()
        .filter_map(|field| field.parse().ok())
        .collect();
    Ok(fields.first().context("no receive count")? + fields.get(8).context("no send count")?)
}

fn number(text: &str, field: &str) -> Result<f64> {
    text.lines()
        .find_map(|line| line.strip_prefix(field))
        .and_then(|rest| rest.split_whitespace().next())
        .and_then(|word| word.parse().ok())
        .with_context(|| format!("no {field} in /proc"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_process_has_memory_and_time() {
        let pid = std::process::id();
        let memory = memory(pid).expect("own memory");
        assert!(memory.now > 0.5 && memory.peak >= memory.now);
        assert!(cpu_seconds(pid).is_ok() && switches(pid).expect("own switches") > 0.0);
    }
}
