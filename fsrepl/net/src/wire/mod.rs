//! The secure channel between nodes: keys, handshake and sealed frames.
//!
//! `handshake` turns a new TCP stream and a shared key into a `frame::Sealer` and a
//! `frame::Opener`. `frame::FrameReader` splits the received bytes into frames and opens them. This
//! layer handles lengths, keys and ordering, but does not interpret operations. The format is
//! specified in `docs/internals/wire.md`.

pub mod datagram;
pub mod frame;
pub mod handshake;
pub mod keys;

#[cfg(test)]
mod tests;

pub use frame::{Frame, FrameReader, Header, Opener, Recv, Sealer};
pub use handshake::{Channel, Established, HandshakeError, accept, connect};
pub use keys::{Auth, Key, KeyError, KeyRing, SharedKeys};
use std::io;

// Errors that end a connection.

/// The reason why a frame cannot be sent or received.
#[derive(Debug, thiserror::Error)]
pub enum WireError {
    /// The length field is out of range.
    #[error(
        "the peer announced an invalid frame length of {length} bytes: it must be between {min} \
         and {max}"
    )]
    InvalidLength {
        length: usize,
        min: usize,
        max: usize,
    },
    /// The frame was modified, replayed, reordered, or sealed with a different key.
    #[error("a frame failed authentication: it was altered, replayed or out of order")]
    AuthenticationFailed,
    /// The lengths in the header do not add up to the frame's length.
    #[error("the lengths in a frame do not add up: body {body}, payload {payload}, total {total}")]
    LengthMismatch {
        body: usize,
        payload: usize,
        total: usize,
    },
    /// The data to send exceeds the size limit of one frame.
    #[error("the {part} is too long for one frame: {length} bytes, but the limit is {max}")]
    TooLong {
        part: &'static str,
        length: usize,
        max: usize,
    },
    /// The frame counter is exhausted, and a nonce must never be reused.
    #[error("the frame counter of this connection is exhausted: reconnect")]
    Exhausted,
    /// The stream ended between two frames.
    #[error("the peer closed the connection")]
    Closed,
    /// The stream ended inside a frame.
    #[error("the connection closed in the middle of a frame")]
    Truncated,
    /// An earlier error has already ended this connection.
    #[error("this connection has already failed: reconnect")]
    Failed,
    /// A socket error.
    #[error("the connection failed: {0}")]
    Io(#[from] io::Error),
}

impl WireError {
    /// Returns true if a socket operation timed out. The connection is still usable.
    pub fn is_timeout(&self) -> bool {
        matches!(
            self,
            WireError::Io(e)
                if matches!(e.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut)
        )
    }
}
