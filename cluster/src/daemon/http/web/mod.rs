//! The web process: an unprivileged child that parses TLS, HTTP and login requests.
//!
//! It has no listeners and no state. The daemon passes it each connection, and answers each
//! request. This file starts, monitors and replaces the process; `worker` and `sandbox`
//! run inside it.

pub mod protocol;
mod proxy_protocol;
mod sandbox;
mod worker;

pub use worker::run_if_requested;

use super::limits;
use crate::daemon::auxiliary::{AuxiliaryFaults, Feature};
use fsrepl_net::connection_limiter::LogRateLimiter;
use protocol::{ACK, Connection};
use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};
use std::io;
use std::os::unix::process::CommandExt;
use std::process::Stdio;
use std::sync::Arc;
use tokio::io::Interest;
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{Instant, sleep_until, timeout};

/// The daemon's handle of a web process. Clones refer to the same process.
#[derive(Clone)]
pub struct WebProcess {
    queue: mpsc::Sender<Connection>,
    /// Bounds the daemon's descriptors, even if the process does not close evicted connections.
    channels: Arc<Semaphore>,
}

impl WebProcess {
    /// Keeps a web process running until the current Tokio runtime ends. `name` identifies it in
    /// the process list, and `slots` is the sum of the connection limits of its ports.
    ///
    /// Does not wait for the start. Until then, connections are queued.
    pub fn start(name: &'static str, slots: usize, faults: &AuxiliaryFaults) -> WebProcess {
        let (process, queue) = WebProcess::new(slots);
        tokio::spawn(supervise(name, queue, faults.clone()));
        process
    }

    /// Runs the code of the web process on the current runtime, for tests whose executable is not
    /// the product.
    pub(super) fn start_unconfined(slots: usize) -> WebProcess {
        let (process, mut queue) = WebProcess::new(slots);
        tokio::spawn(async move {
            while let Some(connection) = queue.recv().await {
                worker::spawn_connection(connection);
            }
        });
        process
    }

    fn new(slots: usize) -> (WebProcess, mpsc::Receiver<Connection>) {
        let (queue, receiver) = mpsc::channel(1);
        let channels = Arc::new(Semaphore::new(slots + limits::EVICTED_CONNECTIONS));
        (WebProcess { queue, channels }, receiver)
    }

    /// Queues a connection for the process, and waits if that is busy. Keep the permit until the
    /// other end of the channel is closed.
    pub(super) async fn submit(&self, connection: Connection) -> Option<OwnedSemaphorePermit> {
        let permit = self.channels.clone().acquire_owned().await.ok()?;
        self.queue.send(connection).await.ok()?;
        Some(permit)
    }
}

async fn supervise(name: &str, mut queue: mpsc::Receiver<Connection>, faults: AuxiliaryFaults) {
    loop {
        let next_start = Instant::now() + limits::RETRY_INTERVAL;
        let cause = match RunningProcess::start(name).await {
            Ok(mut process) => {
                faults.clear(Feature::WebProcess, name);
                let err = process.forward_connections(&mut queue).await;
                let _ = process.child.start_kill();
                if let Ok(Ok(status)) = timeout(limits::RETRY_INTERVAL, process.child.wait()).await
                {
                    tracing::info!(name, %status, "a web process has ended");
                }
                format!("restarting the web process `{name}`: {err}")
            }
            Err(err) => format!("cannot start the web process `{name}`, retrying: {err}"),
        };
        faults.report(Feature::WebProcess, name, cause);
        sleep_until(next_start).await;
    }
}

/// A web process, which is killed on drop.
struct RunningProcess {
    child: Child,
    /// A packet socket, for which Tokio has no type. Only its readiness is used.
    control: UnixStream,
}

impl RunningProcess {
    /// Starts the process, and waits until it has confined itself. It dies with the calling thread,
    /// which must therefore be the runtime's worker.
    async fn start(name: &str) -> io::Result<RunningProcess> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let (local, remote) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None)?;
        // This is the running binary, even after an upgrade has replaced the installed file.
        let mut command = std::process::Command::new("/proc/self/exe");
        fsrepl::os::sys::detach_child_and_reset_inherited_state(&mut command)
            .arg0(sandbox::USER)
            .args([worker::SUBCOMMAND, name])
            .env_clear()
            .current_dir("/")
            .stdin(remote)
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        let process = RunningProcess {
            child: Command::from(command).kill_on_drop(true).spawn()?,
            control: UnixStream::from_std(local.into())?,
        };
        let packet = timeout(limits::WEB_START_TIMEOUT, process.receive()).await;
        match packet.map_err(|_| build_unresponsive_error())?? {
            packet if packet == ACK => Ok(process),
            // No client has reached the process yet, so its text may be shown in the status.
            text => Err(io::Error::other(String::from_utf8_lossy(&text))),
        }
    }

    async fn receive(&self) -> io::Result<Vec<u8>> {
        let mut packet = [0; limits::WEB_ERROR_BYTES];
        let read = || Ok(rustix::io::read(&self.control, &mut packet)?);
        match self.control.async_io(Interest::READABLE, read).await? {
            0 => Err(io::Error::other("it has exited")),
            length => Ok(packet[..length].to_vec()),
        }
    }

    /// Passes on one connection at a time, and returns the reason why the process must be replaced.
    async fn forward_connections(&self, queue: &mut mpsc::Receiver<Connection>) -> io::Error {
        let log_limit = LogRateLimiter::default();
        // Each connection can cause one panic. This stops a process that floods the control socket.
        let mut permitted_errors = 0_u64;
        let mut ack_deadline = None;
        loop {
            let expiry = sleep_until(ack_deadline.unwrap_or_else(Instant::now));
            tokio::select! {
                biased;
                packet = self.receive() => match packet {
                    Err(err) => return err,
                    Ok(packet) if packet == ACK && ack_deadline.is_some() => ack_deadline = None,
                    Ok(packet) if packet != ACK && permitted_errors > 0 => {
                        permitted_errors -= 1;
                        if let Some(suppressed) = log_limit.try_acquire_permit() {
                            let text = packet.escape_ascii();
                            tracing::error!(suppressed, %text, "a web process reports an error");
                        }
                    }
                    Ok(_) => return io::Error::other("it has sent an unexpected message"),
                },
                () = expiry, if ack_deadline.is_some() => return build_unresponsive_error(),
                Some(connection) = queue.recv(), if ack_deadline.is_none() => {
                    if let Err(err) = connection.send(&self.control) {
                        return err;
                    }
                    permitted_errors += 1;
                    ack_deadline = Some(Instant::now() + limits::WEB_ACK_TIMEOUT);
                }
            }
        }
    }
}

fn build_unresponsive_error() -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, "it does not respond")
}
