//! The helper process that runs a backup command in a mount namespace of its own.
//!
//! The process that serves the view must never access it: if it were killed during such a call, it
//! could not exit. It therefore runs its own executable as `understudy backup-helper`, with a
//! [`Channel`] as standard input. The helper terminates the command as soon as the channel is
//! closed, which also happens if the serving process dies.

use super::channel::{Channel, Instruction, Report};
use super::coverage::{Coverage, VolumeWatch};
use fsrepl::engine::backup_command;
use fsrepl::engine::volume::view::VolumeView;
use fsrepl::limits::{BACKUP_STOP_TIMEOUT, VIEW_CHECK_INTERVAL};
use fsrepl::os::process::{list_ancestry, list_other_pids, signal_if};
use fsrepl::os::resolved_dir::ResolvedDir;
use fsrepl::os::sys;
use rustix::fd::{AsFd, OwnedFd};
use rustix::io::Errno;
use rustix::mount::{MountFlags, MountPropagationFlags, MoveMountFlags, mount, move_mount};
use rustix::process::{Pid, Signal, WaitOptions, WaitStatus, getpid, set_child_subreaper, wait};
use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::sync::Arc;
use std::time::Instant;

pub(super) const COMMAND: &str = "backup-helper";

/// The watch on each volume, by its device node.
type VolumeWatches = BTreeMap<PathBuf, io::Result<VolumeWatch>>;

/// Runs the helper if this process was started as one, and returns `None` otherwise. A program that
/// runs backups must call this at the start of `main`.
pub fn run_if_requested() -> Option<ExitCode> {
    std::env::args_os().nth(1).filter(|name| name == COMMAND)?;
    let Ok(channel) = io::stdin().as_fd().try_clone_to_owned().map(Channel) else {
        return Some(ExitCode::FAILURE);
    };
    let (channel, mut volumes) = (Arc::new(channel), Vec::new());
    let report = run_command(
        &channel,
        &backup_command::read_from_environment(),
        &mut volumes,
    )
    .unwrap_or_else(|failed| failed);
    // Leave the volumes, in case the working directory is in one of them.
    let _ = std::env::set_current_dir("/");
    volumes.into_iter().rev().for_each(VolumeView::detach);
    Some(match channel.send(&report, None) {
        Ok(()) => ExitCode::SUCCESS,
        Err(_) => ExitCode::FAILURE,
    })
}

fn describe_failure<E: std::fmt::Display>(
    operation: impl std::fmt::Display,
    hint: &str,
) -> impl FnOnce(E) -> Report {
    move |err| Report::Failed {
        reason: format!("failed to {operation}: {err}"),
        hint: hint.into(),
    }
}

fn run_command(
    channel: &Arc<Channel>,
    command: &[OsString],
    volumes: &mut Vec<VolumeView>,
) -> Result<Report, Report> {
    // The terminal and the service manager signal all processes, but this one must clean up.
    for signal in [SIGTERM, SIGINT, SIGHUP, SIGQUIT] {
        signal_hook::flag::register(signal, Arc::default())
            .map_err(describe_failure("handle signals", ""))?;
    }
    let working_directory = std::env::current_dir();
    // Unmounts must still arrive here, or this namespace would keep other modules' mounts busy.
    sys::unshare_mount_namespace(MountPropagationFlags::DOWNSTREAM).map_err(describe_failure(
        "create a mount namespace",
        "run the command as root",
    ))?;
    let mut watches = VolumeWatches::new();
    let stdin = mount_view(channel, volumes, &mut watches)?;
    // The inherited working directory may be in the live tree, below the view.
    let working_directory = working_directory.unwrap_or_else(|_| "/".into());
    std::env::set_current_dir(&working_directory).map_err(describe_failure(
        format!("enter {} in the view", working_directory.display()),
        "start the backup from another directory",
    ))?;
    let (program, args) = command
        .split_first()
        .ok_or_else(|| describe_failure("run the command", "")("it is empty"))?;
    let hint = "check that the program is installed on both nodes";
    // A process that the command leaves behind then remains a descendant of this one.
    set_child_subreaper(Some(getpid())).map_err(describe_failure("become a subreaper", ""))?;
    let mut process = Command::new(program);
    for name in backup_command::list_variables().take(command.len()) {
        process.env_remove(name);
    }
    let child = process
        .args(args)
        .stdin(stdin)
        .spawn()
        .map_err(describe_failure(format!("run {}", program.display()), hint))?;
    let channel = channel.clone();
    let watcher = std::thread::Builder::new().spawn(move || {
        let _ = channel.receive::<Instruction>();
        terminate_other_processes();
    });
    let status = watcher.and_then(|_| wait_for_child(Pid::from_child(&child)));
    // Background processes would be left with a view that no longer works.
    terminate_other_processes();
    let status = status.map_err(describe_failure("wait for the command", ""))?;
    let code = status
        .exit_status()
        .or(status.terminating_signal().map(|signal| 128 + signal));
    Ok(Report::Exited {
        code: code.map_or(u8::MAX, |code| code as u8),
        volumes: finish_watches(watches),
    })
}

/// A volume that could not be watched counts as examined, because the backup may well be complete.
fn finish_watches(watches: VolumeWatches) -> BTreeMap<PathBuf, Coverage> {
    let mut volumes = BTreeMap::new();
    for (node, watch) in watches {
        let coverage = watch.and_then(VolumeWatch::finish).unwrap_or_else(|err| {
            let _ = writeln!(
                io::stderr(),
                "understudy: cannot tell whether the command has read the volume {}: {err}; check \
                 the backup yourself",
                node.display()
            );
            Coverage::Examined
        });
        volumes.insert(node, coverage);
    }
    volumes
}

/// Waits for `child`, and meanwhile reaps the orphans that this process has adopted.
fn wait_for_child(child: Pid) -> io::Result<WaitStatus> {
    loop {
        match wait(WaitOptions::empty()) {
            Ok(Some((pid, status))) if pid == child => return Ok(status),
            Ok(_) | Err(Errno::INTR) => {}
            Err(err) => return Err(err.into()),
        }
    }
}

/// Mounts everything that the channel provides, and returns the command's standard input.
fn mount_view(
    channel: &Channel,
    volumes: &mut Vec<VolumeView>,
    watches: &mut VolumeWatches,
) -> Result<OwnedFd, Report> {
    let mut node_directories = BTreeSet::new();
    loop {
        let (instruction, fd) = channel
            .receive()
            .and_then(|received| match received {
                Some((instruction, Some(fd))) => Ok((instruction, fd)),
                _ => Err(io::ErrorKind::UnexpectedEof.into()),
            })
            .map_err(describe_failure("receive the view", ""))?;
        match instruction {
            Instruction::Run => return Ok(fd),
            // The mount goes on top of the engine's read-only mounts. It stays on top when those
            // are replaced at a promotion, so the command never sees the live tree.
            Instruction::Directory { path } => {
                attach_view(fd, &path).map_err(describe_failure(
                    format!("mount the view on {}", path.display()),
                    "",
                ))?;
            }
            Instruction::Volume { node, options } => {
                let hint = "check `dmesg`, and that loop devices work (`modprobe loop`)";
                let volume = cover_node_directory(&node, &mut node_directories)
                    .and_then(|()| VolumeView::attach(fd, &node, &options))
                    .map_err(describe_failure(
                        format!("provide the volume {}", node.display()),
                        hint,
                    ))?;
                volumes.push(volume);

                let watch = VolumeWatch::start(&node, options.mount.as_deref());
                watches.insert(node, watch);
            }
        }
    }
}

fn attach_view(view: OwnedFd, path: &Path) -> io::Result<()> {
    let target = ResolvedDir::resolve(path)?.open_for_mount()?;
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
    Ok(move_mount(view, "", target, "", flags)?)
}

/// Mounts a tmpfs on the directory of the device `node`, so that the node exists only in this
/// namespace. `covered` lists the directories that already have one.
fn cover_node_directory(node: &Path, covered: &mut BTreeSet<PathBuf>) -> io::Result<()> {
    if let Some(directory) = node
        .parent()
        .filter(|directory| covered.insert(directory.into()))
    {
        std::fs::create_dir_all(directory)?;
        mount(
            "understudy",
            directory,
            "tmpfs",
            MountFlags::NOSUID,
            c"mode=755,size=64k",
        )?;
    }
    Ok(())
}

/// Terminates the command, its descendants, and any other process in this mount namespace. Those
/// that remain after [`BACKUP_STOP_TIMEOUT`] are killed.
fn terminate_other_processes() {
    let began = Instant::now();
    let mut remaining = signal_other_processes(Some(Signal::TERM));
    while remaining > 0 && began.elapsed() < BACKUP_STOP_TIMEOUT * 2 {
        std::thread::sleep(VIEW_CHECK_INTERVAL / 5);
        remaining =
            signal_other_processes((began.elapsed() > BACKUP_STOP_TIMEOUT).then_some(Signal::KILL));
    }
}

/// Sends `signal` to the descendants of this process and to the others in its mount namespace, and
/// returns their number.
fn signal_other_processes(signal: Option<Signal>) -> usize {
    let read_namespace = |pid: u32| std::fs::read_link(format!("/proc/{pid}/ns/mnt")).ok();
    let Some(own) = read_namespace(std::process::id()) else {
        return 0;
    };
    let is_descendant = |pid| list_ancestry(pid).any(|ancestor| ancestor == std::process::id());
    // A process that has exited has no namespace. A sandbox gives its processes another one.
    let is_target =
        |pid| read_namespace(pid).is_some_and(|namespace| namespace == own || is_descendant(pid));
    list_other_pids()
        .filter(|&pid| match signal {
            Some(signal) => signal_if(pid, signal, is_target),
            None => is_target(pid),
        })
        .count()
}
