//! Reaps the children that a daemon inherits when it executes itself again.
//!
//! It monitors its engines and applications as if another process had started them, so each would
//! otherwise remain a zombie after its exit.

use fsrepl::os::process::{all_processes, open_pidfd};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fd::{AsFd, OwnedFd};
use rustix::io::Errno;
use rustix::process::{WaitId, WaitIdOptions, waitid};
use std::io;

/// Starts a thread that reaps the current children of this process, if there are any. Call it
/// before the first child is started.
pub fn reap_inherited_children() -> io::Result<()> {
    let own_pid = std::process::id();
    let children: Vec<OwnedFd> = all_processes()
        .filter(|process| process.parent == own_pid)
        .filter_map(|process| open_pidfd(process.pid).ok())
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
