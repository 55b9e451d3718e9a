//! Socket I/O for established replication connections.
//!
//! [`open_link`] turns a TCP stream into a [`Link`], which any thread may use to send, inspect or
//! shut down the connection, and a [`Receiver`], which belongs to the thread that reads. Both use
//! io_uring by default, and plain system calls if the configuration selects them or the kernel
//! refuses a ring. The bytes on the wire are the same, so each node chooses independently.
//!
//! [`SendQueue`] lets several threads share one link without blocking on the socket.
//!
//! Received bytes stay in the socket until [`Receiver::recv`] returns them, on both transports.
//! Failure detection depends on this: [`Link::has_unread_bytes`] distinguishes a slow reader from
//! a silent peer. `docs/internals/design-replication.md` explains the design.

mod send_queue;
mod tcp_info;
#[cfg(test)]
mod tests;
#[expect(unsafe_code, reason = "the kernel borrows buffers by address")]
mod uring;

pub use send_queue::SendQueue;
pub use tcp_info::TcpSendStats;

use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::io::retry_on_intr;
use rustix::net::{RecvFlags, SendFlags};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Once};
use std::time::Duration;
use std::{fmt, io};
use uring::{MultishotRing, Ring};

/// The kernel interface that carries the replication stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Transport {
    /// io_uring.
    #[default]
    IoUring,
    /// Plain `send` and `recv` system calls.
    Plain,
    /// A transport reported by a later version.
    #[serde(other)]
    Unknown,
}

impl Transport {
    /// The transports that can be configured, by name.
    pub const CHOICES: [(&'static str, Transport); 2] = [
        (Transport::IoUring.as_str(), Transport::IoUring),
        (Transport::Plain.as_str(), Transport::Plain),
    ];

    /// Returns the name used in the configuration and in status.
    pub const fn as_str(self) -> &'static str {
        match self {
            Transport::IoUring => "io_uring",
            Transport::Plain => "plain",
            Transport::Unknown => "unknown",
        }
    }
}

/// A name that is not one of [`Transport::CHOICES`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown transport `{name}`: use `io_uring` or `plain`")]
pub struct ParseTransportError {
    name: String,
}

impl std::str::FromStr for Transport {
    type Err = ParseTransportError;

    fn from_str(name: &str) -> Result<Self, ParseTransportError> {
        Transport::CHOICES
            .into_iter()
            .find_map(|(known, transport)| (known == name).then_some(transport))
            .ok_or_else(|| ParseTransportError {
                name: name.to_owned(),
            })
    }
}

/// The transport that a connection actually uses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TransportStatus {
    /// The transport in use.
    pub name: Transport,
    /// The kernel's error, if io_uring was configured but could not be used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fallback_reason: Option<String>,
}

impl fmt::Display for TransportStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name.as_str())?;
        match &self.fallback_reason {
            Some(reason) => write!(f, " (io_uring is unavailable: {reason})"),
            None => Ok(()),
        }
    }
}

/// Which threads call [`Receiver::recv`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReaderThread {
    /// Always the same thread, so an io_uring multishot receive can stay pending between calls.
    Fixed,
    /// Different threads, one at a time.
    Any,
}

/// Takes over an established connection.
///
/// Falls back to plain sockets if `preferred` is io_uring and the kernel refuses it;
/// [`Link::transport`] reports the outcome. With [`Transport::Plain`] no io_uring system call is
/// made, which matters under a seccomp filter that kills the caller.
///
/// # Errors
/// Fails if the socket options cannot be set.
pub fn open_link(
    stream: TcpStream,
    preferred: Transport,
    reader: ReaderThread,
) -> io::Result<(Arc<Link>, Receiver)> {
    let rings = (preferred != Transport::Plain).then(|| create_rings(reader));
    build_link_and_receiver(stream, rings)
}

/// Creates a ring for each direction, so that sending continues while a receive waits.
fn create_rings(reader: ReaderThread) -> io::Result<(Ring, ReceiveMethod)> {
    let send_ring = Ring::new()?;
    let multishot = (reader == ReaderThread::Fixed && send_ring.can_wait_without_iowait())
        .then(MultishotRing::new)
        .and_then(Result::ok);
    let method = match multishot {
        Some(ring) => ReceiveMethod::Multishot(ring),
        None => ReceiveMethod::SingleShot(Ring::new()?),
    };
    Ok((send_ring, method))
}

/// Builds the sending and the receiving half of a connection. `rings` is `None` if io_uring was not
/// attempted.
fn build_link_and_receiver(
    stream: TcpStream,
    rings: Option<io::Result<(Ring, ReceiveMethod)>>,
) -> io::Result<(Arc<Link>, Receiver)> {
    static FALLBACK_WARNING: Once = Once::new();
    stream.set_nonblocking(false)?;
    stream.set_nodelay(true)?;
    let (send_ring, method, fallback_reason) = match rings {
        Some(Ok((ring, method))) => (Some(Mutex::new(ring)), method, None),
        Some(Err(err)) => {
            FALLBACK_WARNING.call_once(|| {
                tracing::warn!(
                    %err,
                    "io_uring is unavailable; replicating over plain sockets. Check the \
                     kernel.io_uring_disabled sysctl and any seccomp filter, or set the \
                     transport to `plain`"
                );
            });
            (None, ReceiveMethod::Plain, Some(err.to_string()))
        }
        None => (None, ReceiveMethod::Plain, None),
    };
    let link = Arc::new(Link {
        stream,
        send_ring,
        fallback_reason,
        is_shut_down: AtomicBool::new(false),
    });
    Ok((link.clone(), Receiver { link, method }))
}

/// The sending half of a connection, which threads can share. Dropping it shuts the connection
/// down.
///
/// Callers must serialise their sends: bytes from concurrent calls may interleave. After a failed
/// send an unknown part of the data has been sent, so the connection is unusable.
pub struct Link {
    stream: TcpStream,
    /// `None` on plain sockets.
    send_ring: Option<Mutex<Ring>>,
    fallback_reason: Option<String>,
    is_shut_down: AtomicBool,
}

impl Link {
    /// Returns the transport in use.
    pub fn transport(&self) -> TransportStatus {
        TransportStatus {
            name: match self.send_ring {
                Some(_) => Transport::IoUring,
                None => Transport::Plain,
            },
            fallback_reason: self.fallback_reason.clone(),
        }
    }

    /// Sends all of `bytes`, blocking while the socket buffer is full.
    pub fn send_all(&self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            bytes = &bytes[self.send(bytes, SendFlags::empty())?..];
        }
        Ok(())
    }

    /// Sends as much of `bytes` as the socket buffer accepts, and returns that count. Never blocks.
    fn try_send(&self, bytes: &[u8]) -> io::Result<usize> {
        match self.send(bytes, SendFlags::DONTWAIT) {
            Err(err) if err.kind() == io::ErrorKind::WouldBlock => Ok(0),
            result => result,
        }
    }

    fn send(&self, bytes: &[u8], flags: SendFlags) -> io::Result<usize> {
        let flags = flags | SendFlags::NOSIGNAL;
        match &self.send_ring {
            Some(ring) => ring.lock().send(&self.stream, bytes, flags),
            None => Ok(retry_on_intr(|| {
                rustix::net::send(&self.stream, bytes, flags)
            })?),
        }
    }

    /// Waits at most `timeout` for data or the end of the stream. Returns true if a receive would
    /// not block.
    pub fn wait_readable(&self, timeout: Duration) -> io::Result<bool> {
        Ok(!self.poll(PollFlags::IN, timeout)?.is_empty())
    }

    /// Returns true if received bytes are waiting and the peer has not closed the connection.
    pub fn has_unread_bytes(&self) -> bool {
        self.poll(PollFlags::IN | PollFlags::RDHUP, Duration::ZERO)
            .is_ok_and(|ready| ready == PollFlags::IN)
    }

    /// Returns true if a small frame can be sent without blocking.
    pub fn is_writable(&self) -> bool {
        self.poll(PollFlags::OUT, Duration::ZERO)
            .is_ok_and(|ready| ready == PollFlags::OUT)
    }

    /// Returns the address of the peer, or `None` if the connection has been reset.
    pub fn peer_address(&self) -> Option<SocketAddr> {
        self.stream.peer_addr().ok()
    }

    /// Returns TCP's send statistics, or `None` if the kernel does not provide them.
    pub fn send_stats(&self) -> Option<TcpSendStats> {
        tcp_info::read_tcp_send_stats(&self.stream).ok()
    }

    /// Closes both directions. Blocked and later sends fail. Receives return the bytes that have
    /// already arrived, and then 0 or an error. May be called from any thread, more than once.
    pub fn shutdown(&self) {
        self.is_shut_down.store(true, SeqCst);
        // An error means that the connection is already closed.
        let _ = self.stream.shutdown(Shutdown::Both);
    }

    /// Makes the link send a reset when it is dropped. Unlike the end of the stream, a reset is
    /// sent even while TCP waits for acknowledgements.
    pub fn reset_on_drop(&self) -> io::Result<()> {
        rustix::net::sockopt::set_socket_linger(&self.stream, Some(Duration::ZERO))?;
        Ok(())
    }

    /// Returns the `events` (and error conditions) that occur within `timeout`.
    fn poll(&self, events: PollFlags, timeout: Duration) -> io::Result<PollFlags> {
        let timeout = Timespec::try_from(timeout).map_err(io::Error::other)?;
        let mut fds = [PollFd::new(&self.stream, events)];
        retry_on_intr(|| rustix::event::poll(&mut fds, Some(&timeout)))?;
        Ok(fds[0].revents())
    }
}

impl Drop for Link {
    /// Shuts the socket down so that the peer sees the close at once. The kernel destroys io_uring
    /// rings asynchronously, and a pending receive would keep the socket open until then.
    fn drop(&mut self) {
        self.shutdown();
    }
}

enum ReceiveMethod {
    Plain,
    SingleShot(Ring),
    Multishot(MultishotRing),
}

/// The receiving half of a connection.
pub struct Receiver {
    link: Arc<Link>,
    method: ReceiveMethod,
}

impl Receiver {
    /// Waits for data and returns the number of bytes stored in `buffer`, which must not be empty.
    /// Returns 0 at the end of the stream.
    ///
    /// # Errors
    /// Returns the socket's error. With [`ReaderThread::Fixed`], a call from a second thread may
    /// also fail.
    pub fn recv(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let stream = &self.link.stream;
        match &mut self.method {
            ReceiveMethod::SingleShot(ring) => ring.recv(stream, buffer),
            // A multishot request can consume the shutdown's wake-up together with the last data,
            // and then never complete. A plain receive on a closed socket cannot block.
            ReceiveMethod::Multishot(ring) if !self.link.is_shut_down.load(SeqCst) => {
                ring.recv(stream, buffer)
            }
            ReceiveMethod::Multishot(_) | ReceiveMethod::Plain => {
                Ok(
                    retry_on_intr(|| rustix::net::recv(stream, &mut *buffer, RecvFlags::empty()))?
                        .0,
                )
            }
        }
    }
}

impl crate::wire::Recv for Receiver {
    fn recv(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        Receiver::recv(self, buffer)
    }
}
