//! Tests the scripts of the module templates against the real applications where Debian packages
//! them, and against fake commands otherwise. The tests verify the processes on the host instead of
//! trusting the scripts' output.

#![allow(clippy::unwrap_used)] // A panic is how a test fails.

mod attacker;
mod container_files;
mod containers;
mod edits;
mod environment;
mod firebird;
mod generic;
mod k3s;
mod kept_files;
mod labels;
mod libvirt;
mod machines;
mod mysql;
mod oracle;
mod postgresql;
mod rig;
mod samba;
mod sqlserver;
mod stubs;
mod trust;
mod vendor_stubs;
mod web;

use std::time::Duration;

/// The deadline of one test.
const LIMIT: Duration = Duration::from_secs(180);
/// The timeout for an expected event.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
