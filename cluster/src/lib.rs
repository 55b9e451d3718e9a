//! The control plane, which runs each module on the right node and moves it between nodes.
//!
//! This crate performs the I/O for the decisions of [`cluster_core`], as configured by
//! [`cluster_config`].
//!
//! - [`net`], [`witness`], [`arbiter`]: messages between nodes, and arbitration;
//! - [`fencer`]: runs the fence agent;
//! - [`invite`]: joining a machine to the cluster;
//! - [`notify`]: the delivery of notifications;
//! - [`engine`]: the data plane's processes;
//! - [`module`]: a module's application, checks and log;
//! - [`protect`]: inspects a running application, and plans its module;
//! - [`hosts`]: compares the hosts of a module, and aligns them;
//! - [`trace`]: the files that applications write and read;
//! - [`boot_guard`]: write protection before the daemon starts;
//! - [`io_queue`]: file I/O that must not block its caller;
//! - [`timeline`]: this node's part of the history;
//! - [`support`]: the files of a support bundle;
//! - [`daemon`]: the I/O shell around all of these.

pub mod arbiter;
pub mod boot_guard;
pub mod daemon;
pub mod engine;
pub mod fencer;
pub mod hosts;
pub mod invite;
pub mod io_queue;
pub mod module;
pub mod net;
pub mod notify;
pub mod protect;
pub mod redaction;
mod shared_value;
mod state_file;
pub mod support;
pub mod timeline;
pub mod trace;
mod watchdog;
pub mod witness;

/// Notifies systemd that this process is ready to serve commands. Does nothing if systemd did not
/// start it.
pub fn notify_systemd_ready() -> std::io::Result<()> {
    sd_notify::notify(&[sd_notify::NotifyState::Ready])
}

/// Waits until systemd has processed all notifications of this process, like
/// `sd_notify_barrier(3)`.
///
/// # Errors
/// The notification cannot be sent, or systemd does not respond in time.
pub fn wait_for_systemd() -> std::io::Result<()> {
    use std::{io::Read, os::fd::AsFd};
    let (mut local, remote) = std::os::unix::net::UnixStream::pair()?;
    let barrier = sd_notify::NotifyState::Custom("BARRIER=1");
    sd_notify::notify_with_fds(&[barrier], &[remote.as_fd()])?;
    drop(remote);
    local.set_read_timeout(Some(module::limits::SYSTEMD_RELOAD_TIMEOUT))?;
    local.read_to_end(&mut Vec::new()).map(drop)
}

/// Extends systemd's stop timeout for this process's unit to `limit`. The stop timeouts of
/// applications are configured in the module files, not in the unit.
pub fn extend_systemd_stop_timeout(limit: std::time::Duration) {
    let limit = u32::try_from(limit.as_micros()).unwrap_or(u32::MAX);
    // There is no recipient if systemd did not start this process.
    let _ = sd_notify::notify(&[sd_notify::NotifyState::ExtendTimeoutUsec(limit)]);
}
