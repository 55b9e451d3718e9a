//! Tracks the commands whose timeout the daemon enforces: checks, fence agents, notification
//! commands and the like.
//!
//! Each of them leads its own session, and systemd terminates only the daemon's main process. A
//! command that outlived the daemon would therefore run without any timeout, and concurrently with
//! its repetition by the next daemon.

use crate::module::limits;
use fsrepl::os::process::{ProcessIdentity, kill_process_tree, list_session_members};
use parking_lot::{Condvar, Mutex};
use std::collections::BTreeMap;
use std::time::Instant;

/// The commands of this process.
pub static RUNNING_COMMANDS: RunningCommands = RunningCommands::new();

/// A set of running commands that can be terminated together.
pub struct RunningCommands {
    state: Mutex<State>,
    changed: Condvar,
}

struct State {
    /// The process of each command, or `None` while it is being started.
    commands: BTreeMap<u64, Option<ProcessIdentity>>,
    next_id: u64,
    terminating: bool,
}

/// The entry of one command. Dropping it removes the entry.
pub(super) struct Registration<'a> {
    set: &'a RunningCommands,
    id: u64,
}

impl RunningCommands {
    pub(super) const fn new() -> RunningCommands {
        RunningCommands {
            state: Mutex::new(State {
                commands: BTreeMap::new(),
                next_id: 0,
                terminating: false,
            }),
            changed: Condvar::new(),
        }
    }

    /// Runs `command`, which must report its process to the registration as soon as it exists.
    ///
    /// Once [`RunningCommands::terminate_all`] has been called, this function does not return. The
    /// process is about to exit, and a command that was killed for that reason must not be reported
    /// as failed.
    pub(super) fn track<T>(&self, command: impl FnOnce(&Registration<'_>) -> T) -> T {
        let id = {
            let mut state = self.state.lock();
            self.changed
                .wait_while(&mut state, |state| state.terminating);
            let id = state.next_id;
            state.next_id += 1;
            state.commands.insert(id, None);
            id
        };
        let result = command(&Registration { set: self, id });
        self.changed
            .wait_while(&mut self.state.lock(), |state| state.terminating);
        result
    }

    /// Prevents new commands, waits up to [`limits::COMMAND_EXIT_GRACE`] for the running ones, and
    /// kills the rest with their descendants. Call this only before the process exits or is
    /// replaced.
    ///
    /// Processes that cannot be killed are abandoned after [`limits::COMMAND_KILL_TIMEOUT`].
    pub fn terminate_all(&self) {
        {
            let mut state = self.state.lock();
            state.terminating = true;
            self.changed.wait_while_for(
                &mut state,
                |state| !state.commands.is_empty(),
                limits::COMMAND_EXIT_GRACE,
            );
        }
        let deadline = Instant::now() + limits::COMMAND_KILL_TIMEOUT;
        let mut killed = Vec::new();
        loop {
            let remaining: Vec<_> = self.state.lock().commands.values().copied().collect();
            for &process in remaining.iter().flatten() {
                if !killed.contains(&process) {
                    kill_process_tree(process);
                    killed.push(process);
                }
            }
            let has_exited = |leader: &ProcessIdentity| list_session_members(*leader).is_empty();
            if (remaining.is_empty() && killed.iter().all(has_exited)) || Instant::now() >= deadline
            {
                return;
            }
            std::thread::sleep(limits::KILL_PAUSE);
        }
    }
}

impl Registration<'_> {
    pub(super) fn set_process(&self, process: ProcessIdentity) {
        self.set
            .state
            .lock()
            .commands
            .insert(self.id, Some(process));
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.set.state.lock().commands.remove(&self.id);
        self.set.changed.notify_all();
    }
}
