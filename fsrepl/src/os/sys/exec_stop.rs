//! Makes the kernel load a program without running it.

use rustix::io::Errno;
use rustix::process::{Signal, getpid, getppid, set_parent_process_death_signal};
use std::mem::MaybeUninit;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::ptr::null_mut;

/// Makes the child of `command` stop with `SIGTRAP` before the first instruction of its program, as
/// under a debugger. The spawning thread must then kill it, and the child dies with that thread.
///
/// If the host forbids tracing, the spawn fails with `EPERM`, and nothing is executed.
pub fn stop_child_after_exec(command: &mut Command) {
    let parent = getpid();
    let pre_exec = move || {
        set_parent_process_death_signal(Some(Signal::KILL))?;
        if getppid() != Some(parent) {
            return Err(Errno::SRCH.into());
        }

        // Another signal would stop the child while `spawn` still waits for it. A blocked `SIGTRAP`
        // would let the program run.
        let mut blocked = MaybeUninit::<libc::sigset_t>::uninit();
        // SAFETY: `sigfillset` initialises the set before it is read. `PTRACE_TRACEME` ignores its
        // other arguments.
        let is_traced = unsafe {
            libc::sigfillset(blocked.as_mut_ptr()) == 0
                && libc::sigdelset(blocked.as_mut_ptr(), libc::SIGTRAP) == 0
                && libc::sigprocmask(libc::SIG_SETMASK, blocked.as_ptr(), null_mut()) == 0
                && libc::ptrace(libc::PTRACE_TRACEME, 0, null_mut::<u8>(), null_mut::<u8>()) == 0
        };
        if !is_traced {
            return Err(Errno::PERM.into());
        }
        Ok(())
    };
    // SAFETY: between fork and exec, the closure only makes system calls on stack memory. It does
    // not allocate or take locks.
    unsafe { command.pre_exec(pre_exec) };
}
