//! Starts helper processes, which make the system calls that wait for the engine itself.

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use std::ffi::CStr;
use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::Arc;

/// The process name of the helpers that write back mapped pages.
pub(crate) const WRITEBACK_HELPER_NAME: &CStr = c"understudy-wb";

/// Prepares to run the engine's executable with the hidden `subcommand`.
pub(crate) fn build_helper_command(subcommand: &str) -> Command {
    // This is the same binary as the engine, even after an upgrade has replaced the installed file.
    let mut command = Command::new("/proc/self/exe");
    command.arg0("understudy").arg(subcommand).current_dir("/");
    // Ctrl-C must reach only the engine, which needs its helpers until it has unmounted.
    command.process_group(0);
    command
}

/// Keeps a helper alive when a service manager signals all processes at once, because the engine
/// needs it until it has unmounted.
pub(crate) fn ignore_stop_signals() -> io::Result<()> {
    for signal in [SIGTERM, SIGINT, SIGHUP] {
        signal_hook::flag::register(signal, Arc::default())?;
    }
    Ok(())
}
