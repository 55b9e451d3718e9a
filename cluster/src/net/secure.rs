//! Sends and receives complete messages over an authenticated connection. A message consists of one
//! or more [`fsrepl_net::wire`] frames.

use super::{DeadlineStream, configure_stream, limits};
use fsrepl_net::wire::{
    Auth, Channel, FrameReader, HandshakeError, Header, Sealer, WireError, handshake,
};
use std::io::{self, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::Arc;
use std::time::Instant;

/// The frame flag that indicates that the next frame continues the message.
const MORE: u8 = 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum MessageKind {
    /// A request. Its response carries the same request number.
    Request = 80,
    Response = 81,
    /// Checks that the connection works.
    Ping = 82,
    /// The response to a ping.
    Pong = 83,
}

impl MessageKind {
    fn from_u8(number: u8) -> Option<MessageKind> {
        [
            MessageKind::Request,
            MessageKind::Response,
            MessageKind::Ping,
            MessageKind::Pong,
        ]
        .into_iter()
        .find(|kind| *kind as u8 == number)
    }
}

/// A received message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReceivedMessage {
    /// The kind of message.
    pub kind: MessageKind,
    /// The request number, which the response repeats.
    pub number: u64,
    /// The content.
    pub bytes: Vec<u8>,
}

/// The reason why a secure connection failed.
#[derive(Debug, thiserror::Error)]
pub enum SecureError {
    /// A message exceeds the size limit.
    #[error("the message is too long: {0} bytes, limit {most}", most = limits::MAX_MESSAGE_BYTES)]
    TooLong(usize),
    /// The peer violated the protocol.
    #[error("protocol error: {0}")]
    Malformed(&'static str),
    /// The key with which the connection was authenticated is no longer accepted.
    #[error("the connection's key was removed from the key file")]
    KeyRemoved,
    /// The deadline passed.
    #[error("timed out")]
    Timeout,
    /// The underlying connection failed or was closed.
    #[error(transparent)]
    Wire(WireError),
}

impl From<WireError> for SecureError {
    fn from(error: WireError) -> SecureError {
        if error.is_timeout() {
            SecureError::Timeout
        } else {
            SecureError::Wire(error)
        }
    }
}

impl From<io::Error> for SecureError {
    fn from(error: io::Error) -> SecureError {
        SecureError::from(WireError::Io(error))
    }
}

/// A mutually authenticated connection. It is unusable after any error.
pub struct SecureConnection {
    stream: Arc<TcpStream>,
    sealer: Sealer,
    reader: FrameReader<Arc<TcpStream>>,
    out: Vec<u8>,
    key_id: [u8; 16],
}

impl SecureConnection {
    /// Runs the connecting side of the handshake with `hello`. Returns the connection and the
    /// peer's hello.
    pub fn connect(
        stream: TcpStream,
        auth: &Auth,
        channel: Channel,
        hello: &[u8],
        deadline: Instant,
    ) -> Result<(SecureConnection, Vec<u8>), HandshakeError> {
        configure_stream(&stream, limits::USER_TIMEOUT)?;
        let established = handshake::connect(&stream, auth, channel, hello, deadline)?;
        Ok(SecureConnection::new(stream, established))
    }

    /// Runs the accepting side of the handshake. Returns the connection and the peer's hello.
    ///
    /// `respond` works as for [`handshake::accept`]. A connection for another channel is refused.
    pub fn accept(
        stream: TcpStream,
        auth: &Auth,
        channel: Channel,
        deadline: Instant,
        respond: impl FnOnce(&[u8]) -> Result<Vec<u8>, String>,
    ) -> Result<(SecureConnection, Vec<u8>), HandshakeError> {
        configure_stream(&stream, limits::USER_TIMEOUT)?;
        let established = handshake::accept(&stream, auth, deadline, |requested, hello| {
            if requested == channel {
                respond(hello)
            } else {
                Err("this port does not serve the requested protocol".into())
            }
        })?;
        Ok(SecureConnection::new(stream, established))
    }

    fn new(stream: TcpStream, established: handshake::Established) -> (SecureConnection, Vec<u8>) {
        let stream = Arc::new(stream);
        let reader =
            FrameReader::with_buffer(stream.clone(), established.opener, limits::RECEIVE_BUFFER);
        let secure = SecureConnection {
            stream,
            sealer: established.sealer,
            reader,
            out: Vec::new(),
            key_id: established.key_id,
        };
        (secure, established.peer_hello)
    }

    /// Returns the ID of the shared key with which both sides authenticated.
    pub fn key_id(&self) -> [u8; 16] {
        self.key_id
    }

    /// Returns the socket, so that another thread can shut the connection down.
    pub fn stream(&self) -> &Arc<TcpStream> {
        &self.stream
    }

    /// Sends one complete message.
    pub fn send(
        &mut self,
        kind: MessageKind,
        number: u64,
        bytes: &[u8],
        deadline: Instant,
    ) -> Result<(), SecureError> {
        if bytes.len() > limits::MAX_MESSAGE_BYTES {
            return Err(SecureError::TooLong(bytes.len()));
        }
        let mut parts = bytes.chunks(limits::MAX_PART_BYTES).peekable();
        let mut part = parts.next().unwrap_or_default();
        loop {
            let more = parts.peek().is_some();
            let mut header = Header::new(kind as u8)
                .with_sequence(number, 0)
                .with_flags(if more { MORE } else { 0 });
            self.out.clear();
            self.sealer.seal(&mut header, part, &[], &mut self.out)?;
            DeadlineStream {
                stream: &self.stream,
                deadline,
            }
            .write_all(&self.out)?;
            match parts.next() {
                Some(next) => part = next,
                None => return Ok(()),
            }
        }
    }

    /// Receives the next message.
    pub fn recv(&mut self, deadline: Instant) -> Result<ReceivedMessage, SecureError> {
        let mut partial: Option<ReceivedMessage> = None;
        loop {
            while let Some(frame) = self.reader.next_frame()? {
                let kind = MessageKind::from_u8(frame.header.kind)
                    .ok_or(SecureError::Malformed("unknown message kind"))?;
                let number = frame.header.seq.get();
                if !frame.payload.is_empty() {
                    return Err(SecureError::Malformed("unexpected payload in a message"));
                }
                let message = partial.get_or_insert(ReceivedMessage {
                    kind,
                    number,
                    bytes: Vec::new(),
                });
                if (message.kind, message.number) != (kind, number) {
                    return Err(SecureError::Malformed("interleaved messages"));
                }
                if message.bytes.len() + frame.body.len() > limits::MAX_MESSAGE_BYTES {
                    return Err(SecureError::TooLong(message.bytes.len() + frame.body.len()));
                }
                message.bytes.extend_from_slice(frame.body);
                let more = frame.header.flags & MORE != 0;
                if more && frame.body.is_empty() {
                    return Err(SecureError::Malformed("empty frame within a message"));
                }
                if !more && let Some(message) = partial.take() {
                    return Ok(message);
                }
            }
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                return Err(SecureError::Timeout);
            }
            self.stream.set_read_timeout(Some(remaining))?;
            self.reader.fill_buffer()?;
        }
    }

    /// Waits until the next message starts to arrive.
    pub fn wait_for_message(&mut self, deadline: Instant) -> Result<(), SecureError> {
        if self.reader.has_frame() {
            return Ok(());
        }
        let remaining = deadline.saturating_duration_since(Instant::now());
        if remaining.is_zero() {
            return Err(SecureError::Timeout);
        }
        self.stream.set_read_timeout(Some(remaining))?;
        match self.stream.peek(&mut [0])? {
            0 => Err(SecureError::Wire(WireError::Closed)),
            _ => Ok(()),
        }
    }

    /// Returns true if the peer has neither closed the connection nor sent unsolicited data.
    pub fn is_open_with_no_pending_data(&self) -> bool {
        if self.reader.has_frame() || self.stream.set_nonblocking(true).is_err() {
            return false;
        }
        let no_data = matches!(
            self.stream.peek(&mut [0]),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock
        );
        no_data && self.stream.set_nonblocking(false).is_ok()
    }
}

impl Drop for SecureConnection {
    fn drop(&mut self) {
        let _ = self.stream.shutdown(Shutdown::Both);
    }
}
