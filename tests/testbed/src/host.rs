//! A host: its own network, mounts, processes and name. It lives as long as its first process, and that one as long as a pipe from
//! whoever made it.

use rustix::process::{Pid, Signal, WaitOptions, kill_process, wait};
use signal_hook::consts::SIGCHLD;
use signal_hook::iterator::Signals;
use std::ffi::OsStr;
use std::fs;
use std::io::{self, Read, Write};
use std::process::{Child, Command};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

const NAMESPACES: [&str; 5] = ["--mount", "--uts", "--ipc", "--net", "--pid"];
/// A process that is being made while its host is paused is found in the next round.
const PAUSE_ROUNDS: usize = 20;

/// Loses its power when it is dropped.
#[derive(Debug)]
pub struct Host {
    /// `unshare`, the parent of the first process.
    holder: Child,
    init: i32,
    was_paused: AtomicBool,
    kept: bool,
}

impl Host {
    /// `first` adds a program that calls [`first_process`], with its arguments.
    ///
    /// # Errors
    /// `PermissionDenied` if that program did not come up.
    pub fn start(first: impl FnOnce(&mut Command) -> &mut Command) -> io::Result<Host> {
        let holder = crate::hold(first(Command::new("unshare").args(NAMESPACES).args([
            "--fork",
            "--kill-child",
            "--mount-proc",
        ])))?;
        // It is alone there; `/proc/PID/task/PID/children` would need a kernel option.
        let init = members(&holder, "pid")
            .pop()
            .ok_or(io::ErrorKind::PermissionDenied)?;
        let host = Host {
            holder,
            init,
            was_paused: AtomicBool::new(false),
            kept: false,
        };
        crate::run(host.command("ip").args(["link", "set", "lo", "up"]), "")?;
        Ok(host)
    }

    /// Its first process, as this machine numbers it.
    pub fn pid(&self) -> i32 {
        self.init
    }

    /// A command that will run inside.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new("nsenter");
        command
            .args(["--target", &self.init.to_string()])
            .args(NAMESPACES)
            .arg("--")
            .arg(program);
        command
    }

    /// All but the first, as this machine numbers them.
    pub fn processes(&self) -> Vec<i32> {
        members(&self.holder, "pid")
            .into_iter()
            .filter(|&pid| pid != self.init)
            .collect()
    }

    /// SIGSTOP to all of them.
    pub fn pause(&self) {
        self.was_paused.store(true, Relaxed);
        let mut paused = Vec::new();
        for _ in 0..PAUSE_ROUNDS {
            let found = self.processes();
            found.iter().for_each(|&pid| kill(pid, Signal::STOP));
            if found == paused {
                break;
            }
            paused = found;
        }
    }

    pub fn resume(&self) {
        self.processes()
            .into_iter()
            .chain(self.entered())
            .for_each(|pid| kill(pid, Signal::CONT));
    }

    /// Processes outside whose children are inside: `nsenter` stops when its child is stopped.
    fn entered(&self) -> Vec<i32> {
        let inside = members(&self.holder, "pid");
        members(&self.holder, "pid_for_children")
            .into_iter()
            .filter(|pid| !inside.contains(pid))
            .collect()
    }

    /// Ends every process at once; what was written stays.
    pub fn power_off(&mut self) {
        // The number of one that has ended may be somebody else's by now.
        if matches!(self.holder.try_wait(), Ok(Some(_))) {
            return;
        }
        // Looking takes time, which would count as that of a failover.
        let stopped = if self.was_paused.load(Relaxed) {
            self.entered()
        } else {
            Vec::new()
        };
        // The kernel ends a process namespace with its first process, none of the others can react.
        kill(self.init, Signal::KILL);
        // It is over when the last of them has been collected by its parent.
        stopped.into_iter().for_each(|pid| kill(pid, Signal::CONT));
        let _ = self.holder.wait();
    }

    /// It outlives this value, if its first process was told to `stay`.
    pub fn keep(&mut self) {
        self.kept = true;
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        if !self.kept {
            self.power_off();
        }
    }
}

/// Processes whose namespace of this `kind` is the one that `holder` made for its child.
fn members(holder: &Child, kind: &str) -> Vec<i32> {
    let Ok(own) = fs::read_link(format!("/proc/{}/ns/pid_for_children", holder.id())) else {
        return Vec::new();
    };
    let all = fs::read_dir("/proc")
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    all.filter(|pid| fs::read_link(format!("/proc/{pid}/ns/{kind}")).is_ok_and(|of| of == own))
        .collect()
}

/// Sends a signal; a process that has ended already is no error.
pub fn kill(pid: i32, signal: Signal) {
    if let Some(pid) = Pid::from_raw(pid) {
        let _ = kill_process(pid, signal);
    }
}

/// Names the host and collects whoever lost its parent. Ends the process when its input ends, unless it is to `stay`.
pub fn first_process(name: &str, stay: bool) -> io::Result<()> {
    let mut ended = Signals::new([SIGCHLD])?;
    rustix::system::sethostname(name.as_bytes())?;
    io::stdout().write_all(b"up\n")?;
    if !stay {
        std::thread::spawn(|| {
            let _ = io::stdin().read_to_end(&mut Vec::new());
            std::process::exit(0);
        });
    }
    loop {
        while matches!(wait(WaitOptions::NOHANG), Ok(Some(_))) {}
        ended.wait().for_each(drop);
    }
}
