//! A simulated socket, with the interface of the product's `Link` and `Receiver`.

use crate::pair::Secondary;
use crate::sync::Monitor;
use crate::transport::{TcpSendStats, TransportStatus};
use shipped_net::transport::Transport;
use shipped_net::wire::Recv;
use std::io;
use std::sync::Arc;

/// The behaviour of the network path.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub enum Path {
    /// Every send is accepted completely.
    #[default]
    Clear,
    /// A send that must not block is accepted only up to its first byte.
    Slow,
    /// Nothing is accepted.
    Stalled,
    /// Every send fails.
    Broken,
}

#[derive(Default)]
struct Socket {
    path: Path,
    /// The bytes that have been sent and that the peer has not read.
    unread: Vec<u8>,
    is_shut_down: bool,
}

impl Socket {
    /// Accepts at most `limit` bytes.
    fn accept(&mut self, bytes: &[u8], limit: usize) -> io::Result<usize> {
        if self.is_shut_down {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        if self.path == Path::Broken {
            return Err(io::ErrorKind::TimedOut.into());
        }
        let accepted = bytes.len().min(limit);
        self.unread.extend_from_slice(&bytes[..accepted]);
        Ok(accepted)
    }
}

#[derive(Default)]
pub struct Link(Monitor<Socket>);

// The interface that the product uses.
impl Link {
    pub fn try_send(&self, bytes: &[u8]) -> io::Result<usize> {
        self.0.update(|socket| match socket.path {
            Path::Clear | Path::Broken => socket.accept(bytes, usize::MAX),
            Path::Slow => socket.accept(bytes, 1),
            Path::Stalled => socket.accept(bytes, 0),
        })
    }

    pub fn send_all(&self, bytes: &[u8]) -> io::Result<()> {
        self.0
            .wait(|socket| (socket.path != Path::Stalled || socket.is_shut_down).then_some(()));
        self.0
            .update(|socket| socket.accept(bytes, usize::MAX).map(drop))
    }

    pub fn shutdown(&self) {
        self.0.update(|socket| socket.is_shut_down = true);
    }

    /// Reports one retransmission, which matters only if an MTU black hole is suspected.
    pub fn send_stats(&self) -> Option<TcpSendStats> {
        Some(TcpSendStats {
            bytes_acked: 0,
            has_unacked: true,
            retransmits: 1,
        })
    }

    pub fn transport(&self) -> TransportStatus {
        TransportStatus {
            name: Transport::Plain,
            fallback_reason: None,
        }
    }
}

// The interface that the models use.
impl Link {
    pub fn set_path(&self, path: Path) {
        self.0.update(|socket| socket.path = path);
    }

    /// Waits for at least `count` bytes, and returns all that have arrived. Returns fewer after a
    /// shutdown.
    pub fn read_at_least(&self, count: usize) -> Vec<u8> {
        self.0.wait(|socket| {
            (socket.unread.len() >= count || socket.is_shut_down)
                .then(|| std::mem::take(&mut socket.unread))
        })
    }
}

/// The receiving half. The secondary runs inside [`Recv::recv`], because it would add no schedules
/// of interest as a thread of its own, and loom allows only five threads.
///
/// As on a real socket, responses can still be received after a shutdown.
pub struct Receiver {
    pub link: Arc<Link>,
    pub secondary: Secondary,
}

impl Recv for Receiver {
    fn recv(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let response = self.secondary.respond(&self.link);
        buf[..response.len()].copy_from_slice(&response);
        Ok(response.len())
    }
}
