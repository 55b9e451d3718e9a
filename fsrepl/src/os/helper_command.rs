//! Starts helper processes, which make the system calls that wait for the engine itself.

use std::os::unix::process::CommandExt;
use std::process::Command;

/// Prepares to run the engine's executable with the hidden `subcommand`.
pub(super) fn build_helper_command(subcommand: &str) -> Command {
    // This is the same binary as the engine, even after an upgrade has replaced the installed file.
    let mut command = Command::new("/proc/self/exe");
    command.arg0("understudy").arg(subcommand).current_dir("/");
    // Ctrl-C must reach only the engine, which needs its helpers until it has unmounted.
    command.process_group(0);
    command
}
