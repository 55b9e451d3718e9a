//! Reaps the children that a daemon inherits when it executes itself again.
//!
//! It monitors its engines and applications as if another process had started them, so each would
//! otherwise remain a zombie after its exit.

use super::{all_processes, to_pid};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fd::{AsFd, OwnedFd};
use rustix::io::Errno;
use rustix::process::{PidfdFlags, WaitId, WaitIdOptions, pidfd_open, waitid};
use std::io;

/// Starts a thread that reaps the current children of this process, if there are any. Call it
/// before the first child is started.
pub fn reap_inherited_children() -> io::Result<()> {
    let own_pid = std::process::id();
    let children: Vec<OwnedFd> = all_processes()
        .filter(|process| process.parent == own_pid)
        .filter_map(|process| pidfd_open(to_pid(process.pid)?, PidfdFlags::empty()).ok())
        .collect();
    if children.is_empty() {
        return Ok(());
    }
    let thread = std::thread::Builder::new().name("reaper".into());
    thread.spawn(move || reap_all(children)).map(drop)
}

fn reap_all(mut children: Vec<OwnedFd>) {
    while !children.is_empty() {
        let mut exits: Vec<_> = children
            .iter()
            .map(|child| PollFd::new(child, PollFlags::IN))
            .collect();
        if !matches!(poll(&mut exits, None), Ok(_) | Err(Errno::INTR)) {
            return;
        }
        let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG;
        children.retain(|child| matches!(waitid(WaitId::PidFd(child.as_fd()), options), Ok(None)));
    }
}
