//! Passes the command of a backup from one process of understudy to the next, in the environment.
//!
//! Every user can see arguments. Programs such as curl erase a password from their own, but could
//! not erase it from ours.

use std::ffi::OsString;

/// Returns the names of the variables that hold the program and its arguments, in that order. The
/// sequence is endless.
pub fn list_variables() -> impl Iterator<Item = String> {
    (0..).map(|index: usize| format!("UNDERSTUDY_BACKUP_WORD_{index}"))
}

/// Returns the command that this process has received, which is empty if there is none.
pub fn read_from_environment() -> Vec<OsString> {
    list_variables().map_while(std::env::var_os).collect()
}
