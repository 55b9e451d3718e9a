//! A simulated host with its own network, mount, PID, IPC and UTS namespaces. It lives as long as
//! its init process, which exits when the pipe from its creator closes.

use rustix::process::{Pid, Signal, WaitOptions, kill_process, wait};
use signal_hook::consts::SIGCHLD;
use signal_hook::iterator::Signals;
use std::ffi::OsStr;
use std::fs;
use std::io::{self, Read, Write};
use std::process::{Child, Command};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

const NAMESPACES: [&str; 5] = ["--mount", "--uts", "--ipc", "--net", "--pid"];
/// The maximum number of passes that `pause` makes. A process forked during one pass is found by
/// the next.
const PAUSE_ROUNDS: usize = 20;

/// A simulated host. Dropping it powers it off.
#[derive(Debug)]
pub struct Host {
    /// The `unshare` process, which is the parent of the init process.
    unshare: Child,
    init: i32,
    was_paused: AtomicBool,
    detached: bool,
}

impl Host {
    /// Starts a host. `add_init` appends a program that calls [`run_init`], and its arguments.
    ///
    /// # Errors
    /// `PermissionDenied` if that program did not start.
    pub fn start(add_init: impl FnOnce(&mut Command) -> &mut Command) -> io::Result<Host> {
        let unshare =
            crate::spawn_unshare(add_init(Command::new("unshare").args(NAMESPACES).args([
                "--fork",
                "--kill-child",
                "--mount-proc",
            ])))?;
        // The init process is the only member so far. `/proc/PID/task/PID/children` would require a
        // kernel option.
        let init = list_namespace_members(&unshare, "pid")
            .pop()
            .ok_or(io::ErrorKind::PermissionDenied)?;
        let host = Host {
            unshare,
            init,
            was_paused: AtomicBool::new(false),
            detached: false,
        };
        crate::run_checked(
            host.build_command("ip").args(["link", "set", "lo", "up"]),
            "",
        )?;
        Ok(host)
    }

    /// Returns the PID of the init process in the caller's PID namespace.
    pub fn pid(&self) -> i32 {
        self.init
    }

    /// Returns a command that runs inside the host.
    pub fn build_command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new("nsenter");
        command
            .args(["--target", &self.init.to_string()])
            .args(NAMESPACES)
            .arg("--")
            .arg(program);
        command
    }

    /// Returns the PIDs of all processes except init, in the caller's PID namespace.
    pub fn list_processes(&self) -> Vec<i32> {
        list_namespace_members(&self.unshare, "pid")
            .into_iter()
            .filter(|&pid| pid != self.init)
            .collect()
    }

    /// Sends SIGSTOP to all processes except init.
    pub fn pause(&self) {
        self.was_paused.store(true, Relaxed);
        let mut paused = Vec::new();
        for _ in 0..PAUSE_ROUNDS {
            let found = self.list_processes();
            found.iter().for_each(|&pid| send_signal(pid, Signal::STOP));
            if found == paused {
                break;
            }
            paused = found;
        }
    }

    /// Sends SIGSTOP to one process. Resume it with [`Self::resume`],
    /// which also resumes its `nsenter`.
    pub fn pause_process(&self, pid: i32) {
        self.was_paused.store(true, Relaxed);
        send_signal(pid, Signal::STOP);
    }

    pub fn resume(&self) {
        self.list_processes()
            .into_iter()
            .chain(self.list_nsenter_processes())
            .for_each(|pid| send_signal(pid, Signal::CONT));
    }

    /// Returns the `nsenter` processes, which run outside the host and have children inside it.
    /// `nsenter` stops itself when its child is stopped, so it must be resumed too.
    fn list_nsenter_processes(&self) -> Vec<i32> {
        let inside = list_namespace_members(&self.unshare, "pid");
        list_namespace_members(&self.unshare, "pid_for_children")
            .into_iter()
            .filter(|pid| !inside.contains(pid))
            .collect()
    }

    /// Kills all processes at once. Data that was already written is preserved.
    pub fn power_off(&mut self) {
        // If the host has already exited, its PID may have been reused.
        if matches!(self.unshare.try_wait(), Ok(Some(_))) {
            return;
        }
        // Scan `/proc` only when necessary, because the scan would count towards the measured
        // failover time.
        let stopped = if self.was_paused.load(Relaxed) {
            self.list_nsenter_processes()
        } else {
            Vec::new()
        };
        // Killing init destroys the PID namespace, so no other process can react.
        send_signal(self.init, Signal::KILL);
        // Resume the stopped `nsenter` processes, because the namespace ends only when they have
        // reaped their children in it.
        stopped
            .into_iter()
            .for_each(|pid| send_signal(pid, Signal::CONT));
        let _ = self.unshare.wait();
    }

    /// Lets the host outlive this value. Its init process must have been started with `stay`.
    pub fn keep_running_after_drop(&mut self) {
        self.detached = true;
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        if !self.detached {
            self.power_off();
        }
    }
}

/// Returns the processes whose namespace of type `kind` is the one that `unshare` created for its
/// child.
fn list_namespace_members(unshare: &Child, kind: &str) -> Vec<i32> {
    let Ok(namespace) = fs::read_link(format!("/proc/{}/ns/pid_for_children", unshare.id())) else {
        return Vec::new();
    };
    let all = fs::read_dir("/proc")
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    all.filter(|pid| {
        fs::read_link(format!("/proc/{pid}/ns/{kind}")).is_ok_and(|link| link == namespace)
    })
    .collect()
}

/// Sends a signal. It is not an error if the process has already exited.
pub fn send_signal(pid: i32, signal: Signal) {
    if let Some(pid) = Pid::from_raw(pid) {
        let _ = kill_process(pid, signal);
    }
}

/// Runs a host's init process: sets the host name and reaps orphans. Exits the process when
/// standard input closes, unless `stay` is set.
pub fn run_init(name: &str, stay: bool) -> io::Result<()> {
    let mut child_signals = Signals::new([SIGCHLD])?;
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
        child_signals.wait().for_each(drop);
    }
}
