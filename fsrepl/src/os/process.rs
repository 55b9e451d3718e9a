//! Finds processes and sends signals to them. No other module lists `/proc` or calls kill(2).
//!
//! PIDs are reused, so a process is identified by its PID *and* its start time. One that a search
//! has found is signalled through a pidfd, or after both have been checked.

use procfs::FromRead;
use procfs::process::Stat;
use rustix::fd::OwnedFd;
use rustix::io::Errno;
use rustix::process::{
    Pid, PidfdFlags, Signal, kill_process, kill_process_group, pidfd_open, pidfd_send_signal,
};
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};
use std::fs;
use std::io::{self, Read};
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

/// The number of ancestors of a process that are examined. Reused PIDs could produce a cycle.
const MAX_ANCESTORS: usize = 4096;
/// The flag of a thread that has begun to exit (field 9 of `/proc/PID/stat`).
const PF_EXITING: u32 = 0x4;

/// The identity of a process, unique within one boot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessIdentity {
    /// The process ID.
    pub pid: u32,
    /// The start time, in clock ticks since boot (field 22 of `/proc/PID/stat`).
    pub start: u64,
}

impl ProcessIdentity {
    /// Returns the identity of the process that currently has this PID, if any.
    pub fn from_pid(pid: u32) -> Option<ProcessIdentity> {
        ProcessStat::read(pid).map(|stat| stat.identity())
    }

    /// Returns true if the process has not exited.
    pub fn is_alive(self) -> bool {
        ProcessStat::read(self.pid)
            .is_some_and(|stat| stat.start == self.start && !stat.has_exited())
    }
}

/// Returns the time at which the init process started. Unlike the kernel's boot time, this also
/// applies to a container.
pub fn read_boot_time() -> io::Result<SystemTime> {
    let init = ProcessStat::read(1).ok_or_else(|| io::Error::other("cannot read /proc/1/stat"))?;
    let started = Duration::from_millis(init.start * 1000 / procfs::ticks_per_second());

    let now = SystemTime::now();
    let uptime = Duration::try_from(clock_gettime(ClockId::Boottime)).map_err(io::Error::other)?;
    Ok(now - uptime.saturating_sub(started))
}

/// Returns what the clock showed at the boot, when `/proc` was mounted. Unlike [`read_boot_time`],
/// this does not follow later steps of the clock.
pub fn read_clock_at_boot() -> io::Result<SystemTime> {
    fs::metadata("/proc")?.modified()
}

/// Selected fields of `/proc/PID/stat`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProcessStat {
    /// The process ID.
    pub pid: u32,
    /// The command name, at most 15 bytes.
    pub name: String,
    /// The state: `R`, `S`, `D`, `Z`, ...
    pub state: char,
    /// The PID of the parent.
    pub parent: u32,
    /// The process group ID.
    pub group: u32,
    /// The session ID.
    pub session: u32,
    /// The number of threads, including a main thread that has exited.
    pub threads: i64,
    /// The start time, in clock ticks since boot.
    pub start: u64,
}

impl ProcessStat {
    /// Reads the fields of a process, or returns `None` if it does not exist.
    pub fn read(pid: u32) -> Option<ProcessStat> {
        ProcessStat::parse(fs::File::open(format!("/proc/{pid}/stat")).ok()?)
    }

    fn parse(line: impl Read) -> Option<ProcessStat> {
        let stat = Stat::from_read(line).ok()?;
        Some(ProcessStat {
            pid: u32::try_from(stat.pid).ok()?,
            name: stat.comm,
            state: stat.state,
            parent: u32::try_from(stat.ppid).ok()?,
            group: u32::try_from(stat.pgrp).ok()?,
            session: u32::try_from(stat.session).ok()?,
            threads: stat.num_threads,
            start: stat.starttime,
        })
    }

    /// Returns the identity of the process.
    pub fn identity(&self) -> ProcessIdentity {
        ProcessIdentity {
            pid: self.pid,
            start: self.start,
        }
    }

    /// Returns true if the process has a descriptor of the socket `inode`.
    pub fn has_socket(&self, inode: u64) -> bool {
        self.list_sockets().any(|socket| socket == inode)
    }

    /// Returns the inodes of the process's sockets.
    pub fn list_sockets(&self) -> impl Iterator<Item = u64> {
        let entries = fs::read_dir(find_proc_dir(self.pid).join("fd"));
        entries.into_iter().flatten().flatten().filter_map(|fd| {
            let link: PathBuf = fs::read_link(fd.path()).ok()?;
            let inode = link.to_str()?.strip_prefix("socket:[")?;
            inode.strip_suffix(']')?.parse().ok()
        })
    }

    /// Returns true if the process has exited and has not been reaped yet. The state is that of the
    /// main thread, which the others outlive after `pthread_exit`.
    pub fn has_exited(&self) -> bool {
        matches!(self.state, 'Z' | 'X' | 'x')
            && (self.threads <= 1 || find_live_thread(self.pid).is_none())
    }

    /// Returns true if a signal has stopped the process. A stop for a tracer does not count,
    /// because `strace` causes one at every system call.
    pub fn is_stopped(&self) -> bool {
        self.state == 'T'
    }
}

/// Returns the directory in `/proc` that shows the files and namespaces of `pid`. It is that of
/// another thread if the main thread has exited.
pub(crate) fn find_proc_dir(pid: u32) -> PathBuf {
    let to_dir = |id| PathBuf::from(format!("/proc/{id}"));
    match fs::read_link(to_dir(pid).join("ns/mnt")) {
        Ok(_) => to_dir(pid),
        Err(_) => to_dir(find_live_thread(pid).unwrap_or(pid)),
    }
}

/// Returns true if `err`, from a file in `/proc`, means that its process or thread has exited.
pub(crate) fn has_vanished(err: &io::Error) -> bool {
    matches!(Errno::from_io_error(err), Some(Errno::NOENT | Errno::SRCH))
}

/// Returns a thread of `pid` that is not ending. A killed one may stay blocked on a dead disk.
fn find_live_thread(pid: u32) -> Option<u32> {
    let is_live =
        |stat: Stat| stat.flags & PF_EXITING == 0 && stat.signal & (1 << (libc::SIGKILL - 1)) == 0;
    list_ids(format!("/proc/{pid}/task").into())
        .find(|id| Stat::from_file(format!("/proc/{pid}/task/{id}/stat")).is_ok_and(is_live))
}

fn list_ids(dir: PathBuf) -> impl Iterator<Item = u32> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// Returns the IDs of all processes but this one.
pub fn list_other_pids() -> impl Iterator<Item = u32> {
    list_ids("/proc".into()).filter(|pid| *pid != std::process::id())
}

/// Iterates over all existing processes.
pub fn all_processes() -> impl Iterator<Item = ProcessStat> {
    list_ids("/proc".into()).filter_map(ProcessStat::read)
}

/// Returns `pid`, followed by the IDs of its ancestors.
pub fn list_ancestry(pid: u32) -> impl Iterator<Item = u32> {
    std::iter::successors(ProcessStat::read(pid), |child| {
        ProcessStat::read(child.parent)
    })
    .map(|stat| stat.pid)
    .take(MAX_ANCESTORS)
}

/// Returns the real user ID of `pid`, or `None` if the process has exited.
pub(crate) fn read_real_uid(pid: u32) -> Option<u32> {
    let status = fs::read(format!("/proc/{pid}/status")).ok()?;
    let status = String::from_utf8_lossy(&status);
    let (_, ids) = status.split_once("\nUid:\t")?;
    ids.split_whitespace().next()?.parse().ok()
}

/// Returns true if `pid` is running with the real user ID of root.
pub(crate) fn is_root_process(pid: u32) -> bool {
    read_real_uid(pid) == Some(0)
}

/// Returns the live members of the session and process group led by `leader`, even if the leader
/// has exited.
pub fn list_session_members(leader: ProcessIdentity) -> Vec<ProcessStat> {
    // The kernel does not reuse a PID while its session has members. A different start time
    // therefore means that the session is gone.
    if ProcessStat::read(leader.pid).is_some_and(|stat| stat.start != leader.start) {
        return Vec::new();
    }
    all_processes()
        .filter(|stat| {
            !stat.has_exited() && (stat.session == leader.pid || stat.group == leader.pid)
        })
        .collect()
}

/// Sends a signal to all live members of the session. Processes that have exited in the meantime
/// are ignored.
pub fn signal_session(leader: ProcessIdentity, signal: Signal) {
    let members = list_session_members(leader);
    if members.iter().any(|member| member.group == leader.pid) {
        // Signal the group in one call, so that a process forked in the meantime is not missed.
        let _ = signal_group(leader.pid, signal);
    }
    for member in members.iter().filter(|member| member.group != leader.pid) {
        signal_process(member.identity(), signal);
    }
}

/// Kills the session of `leader` and every session that one of its descendants has created.
///
/// Fence agents that log in through a pseudo-terminal run their client in a session of its own. If
/// it survived, it could power the peer off long after the attempt was reported as failed. A
/// process that has left its session and whose parent has already exited cannot be found.
pub fn kill_process_tree(leader: ProcessIdentity) {
    /// Bounds the search if processes are created faster than they are stopped.
    const MAX_DEPTH: usize = 16;
    let mut leaders = vec![leader];
    let mut stopped = 0;
    for _ in 0..MAX_DEPTH {
        // Only stop the processes during the search. Killing a parent would orphan its children,
        // which could then no longer be found.
        for &leader in &leaders[stopped..] {
            signal_session(leader, Signal::STOP);
        }
        stopped = leaders.len();
        let is_known = |stat: &ProcessStat| leaders.iter().any(|leader| leader.pid == stat.session);
        let (members, others): (Vec<ProcessStat>, Vec<ProcessStat>) =
            all_processes().partition(is_known);
        let children = others.iter().filter(|stat| {
            stat.session == stat.pid && members.iter().any(|member| member.pid == stat.parent)
        });
        leaders.extend(children.map(ProcessStat::identity));
        if leaders.len() == stopped {
            break;
        }
    }
    for leader in leaders {
        signal_session(leader, Signal::KILL);
    }
}

/// Sends a signal to one process, unless it has exited or its PID has been reused.
pub fn signal_process(process: ProcessIdentity, signal: Signal) {
    if process.is_alive() {
        let _ = signal_pid(process.pid, signal);
    }
}

/// Sends a signal to `pid` if `is_target` accepts it. Returns true if the signal was sent.
pub fn signal_if(pid: u32, signal: Signal, is_target: impl FnOnce(u32) -> bool) -> bool {
    // Open the process first, so that a successor with the same ID cannot receive the signal.
    open_pidfd(pid).is_ok_and(|fd| is_target(pid) && pidfd_send_signal(fd, signal).is_ok())
}

/// Sends SIGKILL to `pid`. Returns false instead if it is a process of root.
pub(crate) fn kill_unless_root(pid: u32) -> bool {
    let is_unprivileged = |pid| !is_root_process(pid);
    signal_if(pid, Signal::KILL, is_unprivileged) || is_unprivileged(pid)
}

/// Sends a signal to a process whose ID is known to be current, such as an unreaped child.
pub fn signal_pid(pid: u32, signal: Signal) -> io::Result<()> {
    Ok(kill_process(to_pid(pid)?, signal)?)
}

/// Like [`signal_pid`], for a process group.
pub(crate) fn signal_group(group: u32, signal: Signal) -> io::Result<()> {
    Ok(kill_process_group(to_pid(group)?, signal)?)
}

/// Opens a descriptor that refers to the process even if its ID is reused.
pub fn open_pidfd(pid: u32) -> io::Result<OwnedFd> {
    Ok(pidfd_open(to_pid(pid)?, PidfdFlags::empty())?)
}

fn to_pid(pid: u32) -> Result<Pid, Errno> {
    let pid = i32::try_from(pid).ok().and_then(Pid::from_raw);
    pid.ok_or(Errno::SRCH)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stat_parses_name_with_parentheses_and_spaces() {
        let line = "7 (a) b) c) S 1 5 6 0 -1 4194560 1 2 3 4 5 6 7 8 20 0 1 0 99 1 2 \
                    18446744073709551615 0 0 0 0 0 0 0 0 0 0 0 17 0 0 0 0 0 0 0 0 0 0 0 0 0 0\n";
        let stat = ProcessStat::parse(line.as_bytes()).unwrap();
        assert_eq!(
            (
                stat.name.as_str(),
                stat.state,
                stat.group,
                stat.session,
                stat.start
            ),
            ("a) b) c", 'S', 5, 6, 99)
        );
        assert_eq!(ProcessStat::parse("7 (cut".as_bytes()), None);
    }
}
