//! Framing and encryption. A frame is a length field followed by a header, a body and a payload,
//! which are encrypted together with AES-256-GCM.
//!
//! The nonce is the frame's number within its connection and direction. It is never sent, so a
//! replayed, dropped or reordered frame fails authentication. The length field is authenticated
//! too.

use super::WireError;
use crate::limits;
use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::hkdf;
use std::io::{self, Read};
use std::net::TcpStream;
use std::sync::Arc;
use zerocopy::little_endian::{I64, U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};
use zeroize::Zeroizing;

/// The size of the length field that precedes a frame.
pub const LENGTH_LEN: usize = 4;
/// The size of the authentication tag that ends a frame.
pub const TAG_LEN: usize = 16;
/// The smallest valid value of the length field.
pub const MIN_FRAME_LEN: usize = HEADER_LEN + TAG_LEN;
/// The largest valid value of the length field.
pub const MAX_FRAME_LEN: usize = limits::FRAME_TOTAL - LENGTH_LEN;
const _: () =
    assert!(MAX_FRAME_LEN == HEADER_LEN + limits::FRAME_BODY + limits::FRAME_PAYLOAD + TAG_LEN);
const _: () = assert!(MAX_FRAME_LEN <= u32::MAX as usize);

/// The secret for one direction of a connection, or `None` with `--insecure`.
pub(super) type Secret = Option<Zeroizing<[u8; 32]>>;

/// The key state of one direction. It counts frames and rekeys every [`limits::FRAMES_PER_KEY`]
/// frames.
struct KeyChain {
    chain: Option<(Zeroizing<[u8; 32]>, LessSafeKey)>,
    frame: u64,
}

impl KeyChain {
    fn new(secret: Secret) -> Self {
        KeyChain {
            chain: secret.map(|s| {
                let key = derive_aead_key(&s);
                (s, key)
            }),
            frame: 0,
        }
    }

    /// Returns the key and nonce for the next frame. The frame number is consumed even if the frame
    /// later fails.
    fn next_key_and_nonce(&mut self) -> Result<Option<(&LessSafeKey, Nonce)>, WireError> {
        let number = self.frame;
        self.frame = number.checked_add(1).ok_or(WireError::Exhausted)?;
        let Some((secret, key)) = &mut self.chain else {
            return Ok(None);
        };
        if number != 0 && number.is_multiple_of(limits::FRAMES_PER_KEY) {
            let next = derive_secret(secret, b"understudy next");
            *key = derive_aead_key(&next);
            *secret = next;
        }
        let mut nonce = [0; 12];
        nonce[4..].copy_from_slice(&number.to_le_bytes());
        Ok(Some((key, Nonce::assume_unique_for_key(nonce))))
    }
}

fn derive_secret(secret: &[u8; 32], label: &[u8]) -> Zeroizing<[u8; 32]> {
    hkdf_expand(
        &hkdf::Prk::new_less_safe(hkdf::HKDF_SHA256, secret),
        &[label],
    )
}

/// Derives 32 bytes with HKDF-Expand.
pub(super) fn hkdf_expand(prk: &hkdf::Prk, info: &[&[u8]]) -> Zeroizing<[u8; 32]> {
    let mut out = Zeroizing::new([0; 32]);
    prk.expand(info, hkdf::HKDF_SHA256)
        .and_then(|okm| okm.fill(out.as_mut()))
        .expect("HKDF should be able to produce one hash length of output");
    out
}

fn derive_aead_key(secret: &[u8; 32]) -> LessSafeKey {
    let key = derive_secret(secret, b"understudy aes-256-gcm");
    LessSafeKey::new(
        UnboundKey::new(&AES_256_GCM, key.as_ref())
            .expect("the derived key should have the 32 bytes that AES-256 requires"),
    )
}

/// Encrypts the frames of one direction of a connection.
pub struct Sealer(KeyChain);

impl Sealer {
    pub(super) fn new(secret: Secret) -> Self {
        Sealer(KeyChain::new(secret))
    }

    /// Creates a sealer that neither encrypts nor authenticates. It is the counterpart of
    /// [`Opener::insecure`].
    pub fn insecure() -> Self {
        Sealer::new(None)
    }

    /// Appends one sealed frame to `out` and sets the lengths in `header`.
    ///
    /// Frames must be sent exactly once, in the order in which they were sealed.
    ///
    /// # Errors
    /// Fails without appending anything if the body or payload exceeds its limit in [`limits`], or
    /// if the frame numbers are exhausted.
    pub fn seal(
        &mut self,
        header: &mut Header,
        body: &[u8],
        payload: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<(), WireError> {
        check_length("body", body.len(), limits::FRAME_BODY)?;
        check_length("payload", payload.len(), limits::FRAME_PAYLOAD)?;
        header.body_len = (body.len() as u32).into();
        header.payload_len = (payload.len() as u32).into();
        let sealing = self.0.next_key_and_nonce()?;

        let length = ((HEADER_LEN + body.len() + payload.len() + TAG_LEN) as u32).to_le_bytes();
        out.reserve(LENGTH_LEN + HEADER_LEN + body.len() + payload.len() + TAG_LEN);
        out.extend_from_slice(&length);
        let start = out.len();
        out.extend_from_slice(header.as_bytes());
        out.extend_from_slice(body);
        out.extend_from_slice(payload);
        match sealing {
            None => out.extend_from_slice(&[0; TAG_LEN]),
            Some((key, nonce)) => {
                let tag = key
                    .seal_in_place_separate_tag(nonce, Aad::from(length), &mut out[start..])
                    .expect("a frame should be within the size limit of AES-GCM");
                out.extend_from_slice(tag.as_ref());
            }
        }
        Ok(())
    }
}

fn check_length(part: &'static str, length: usize, max: usize) -> Result<(), WireError> {
    if length > max {
        Err(WireError::TooLong { part, length, max })
    } else {
        Ok(())
    }
}

/// A frame that was decrypted in place in the receive buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Frame<'a> {
    pub header: &'a Header,
    pub body: &'a [u8],
    pub payload: &'a [u8],
}

/// Authenticates and decrypts the frames of one direction of a connection.
pub struct Opener(KeyChain);

impl Opener {
    pub(super) fn new(secret: Secret) -> Self {
        Opener(KeyChain::new(secret))
    }

    /// Creates an opener that accepts unauthenticated plaintext frames.
    pub fn insecure() -> Self {
        Opener::new(None)
    }

    /// Decodes a length field. Fails if the value is outside the valid range.
    pub fn parse_length(field: [u8; LENGTH_LEN]) -> Result<usize, WireError> {
        let length = u32::from_le_bytes(field) as usize;
        if (MIN_FRAME_LEN..=MAX_FRAME_LEN).contains(&length) {
            Ok(length)
        } else {
            Err(WireError::InvalidLength {
                length,
                min: MIN_FRAME_LEN,
                max: MAX_FRAME_LEN,
            })
        }
    }

    /// Decrypts in place the frame that follows the length field `field`. After an error, the
    /// stream is unusable.
    pub fn open<'a>(
        &mut self,
        field: [u8; LENGTH_LEN],
        sealed: &'a mut [u8],
    ) -> Result<Frame<'a>, WireError> {
        let length = Opener::parse_length(field)?;
        if length != sealed.len() {
            return Err(WireError::Truncated);
        }
        let plain: &[u8] = match self.0.next_key_and_nonce()? {
            Some((key, nonce)) => key
                .open_in_place(nonce, Aad::from(field), sealed)
                .map_err(|_| WireError::AuthenticationFailed)?,
            None => {
                let (plain, tag) = sealed.split_at(length - TAG_LEN);
                if tag != [0; TAG_LEN] {
                    return Err(WireError::AuthenticationFailed);
                }
                plain
            }
        };
        split_frame(plain)
    }
}

fn split_frame(plain: &[u8]) -> Result<Frame<'_>, WireError> {
    let parts = |body, payload| WireError::LengthMismatch {
        body,
        payload,
        total: plain.len(),
    };
    let (header, rest) = Header::ref_from_prefix(plain).map_err(|_| parts(0, 0))?;
    let (body, payload) = (header.body_len(), header.payload_len());
    if body > limits::FRAME_BODY || payload > limits::FRAME_PAYLOAD || body + payload != rest.len()
    {
        return Err(parts(body, payload));
    }
    let (body, payload) = rest.split_at(body);
    Ok(Frame {
        header,
        body,
        payload,
    })
}

#[cfg(test)]
impl Sealer {
    /// Sets the frame counter without changing the key.
    pub(super) fn skip_to_frame(&mut self, frame: u64) {
        self.0.frame = frame;
    }
}

#[cfg(test)]
impl Opener {
    pub(super) fn skip_to_frame(&mut self, frame: u64) {
        self.0.frame = frame;
    }
}

// The fixed header of every frame.
//
// These 64 bytes hold everything that a write needs, so common operations have no encoded body. The
// meaning of the fields depends on `kind`, which this layer does not interpret.

/// The frame header. It is little-endian, unpadded and readable at any alignment.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    FromBytes,
    IntoBytes,
    KnownLayout,
    Immutable,
    Unaligned,
)]
#[repr(C)]
pub struct Header {
    pub kind: u8,
    pub flags: u8,
    /// The index of the replicated directory to which the frame refers.
    pub directory: U16,
    /// The body length in bytes, which `Sealer::seal` sets.
    pub body_len: U32,
    /// The payload length in bytes, which `Sealer::seal` sets.
    pub payload_len: U32,
    pub aux: U32,
    pub seq: U64,
    pub after: U64,
    pub object: U64,
    pub offset: U64,
    pub mtime_sec: I64,
    pub mtime_nsec: U32,
    pub aux2: U32,
}

/// The size of a header on the wire.
pub const HEADER_LEN: usize = 64;
const _: () = assert!(size_of::<Header>() == HEADER_LEN);

impl Header {
    /// Creates a header of the given kind with all other fields zero.
    pub fn new(kind: u8) -> Self {
        Header {
            kind,
            ..Header::default()
        }
    }

    /// Sets the operation's sequence number, and `after`: the highest sequence number that had been
    /// acknowledged when the operation was issued.
    #[must_use]
    pub fn with_sequence(mut self, seq: u64, after: u64) -> Self {
        self.seq = seq.into();
        self.after = after.into();
        self
    }

    /// Sets the index of the replicated directory.
    #[must_use]
    pub fn with_directory(mut self, directory: u16) -> Self {
        self.directory = directory.into();
        self
    }

    /// Sets the object and the offset within it.
    #[must_use]
    pub fn with_object_id_and_offset(mut self, object: u64, offset: u64) -> Self {
        self.object = object.into();
        self.offset = offset.into();
        self
    }

    /// Sets the modification time that the primary assigned.
    #[must_use]
    pub fn with_mtime(mut self, sec: i64, nsec: u32) -> Self {
        self.mtime_sec = sec.into();
        self.mtime_nsec = nsec.into();
        self
    }

    /// Sets the flag bits, whose meaning depends on the frame's kind.
    #[must_use]
    pub fn with_flags(mut self, flags: u8) -> Self {
        self.flags = flags;
        self
    }

    /// Sets the two auxiliary fields, whose meaning depends on the frame's kind.
    #[must_use]
    pub fn with_kind_specific_fields(mut self, aux: u32, aux2: u32) -> Self {
        self.aux = aux.into();
        self.aux2 = aux2.into();
        self
    }

    /// Returns the declared body length in bytes.
    pub fn body_len(&self) -> usize {
        self.body_len.get() as usize
    }

    /// Returns the declared payload length in bytes.
    pub fn payload_len(&self) -> usize {
        self.payload_len.get() as usize
    }
}

// Reading frames from a socket.
//
// `fill_buffer` receives all available bytes, and `next_frame` then yields each complete frame, so
// a burst costs one system call. Frames are decrypted in place. The buffer grows only for a frame
// with a valid length field.

/// The receiving half of a connection.
pub trait Recv {
    /// Behaves like `recv(2)`. Returns 0 at the end of the stream.
    fn recv(&mut self, buf: &mut [u8]) -> io::Result<usize>;
}

impl Recv for TcpStream {
    fn recv(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        self.read(buf)
    }
}

impl Recv for Arc<TcpStream> {
    fn recv(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        (&**self).read(buf)
    }
}

/// A partial frame is moved to the front of the buffer if fewer bytes than this are free behind it.
const MIN_FREE_SPACE: usize = 64 * 1024;

/// Receives bytes, splits them into frames and decrypts the frames.
pub struct FrameReader<R> {
    source: R,
    opener: Opener,
    /// Bytes `start..end` have been received but not yet returned as frames.
    buffer: Vec<u8>,
    start: usize,
    end: usize,
    failed: bool,
}

impl<R: Recv> FrameReader<R> {
    /// Creates a reader. `opener` must expect the frame that starts at the next byte of `source`.
    pub fn new(source: R, opener: Opener) -> Self {
        FrameReader::with_buffer(source, opener, limits::RECEIVE_BUFFER)
    }

    /// Like [`Self::new`], with an initial buffer of `bytes` bytes that grows on demand. Intended
    /// for connections with little traffic.
    pub fn with_buffer(source: R, opener: Opener, bytes: usize) -> Self {
        FrameReader {
            source,
            opener,
            buffer: vec![0; bytes],
            start: 0,
            end: 0,
            failed: false,
        }
    }

    /// Changes the size of the buffer, which bounds a batch of [`Self::frames`].
    /// Received bytes are kept.
    pub fn set_buffer_size(&mut self, bytes: usize) {
        self.buffer.drain(..self.start);
        (self.start, self.end) = (0, self.end - self.start);
        self.buffer.resize(bytes.max(self.end + MIN_FREE_SPACE), 0);
        self.buffer.shrink_to_fit();
    }

    /// Performs one receive and returns the number of bytes read.
    ///
    /// Returns `Ok(0)` if the buffer is full of frames, which `next_frame` must consume first.
    ///
    /// # Errors
    /// The end of the stream is an error. After a timeout (`WireError::is_timeout`) the reader
    /// remains usable. After any other error, all further calls fail.
    pub fn fill_buffer(&mut self) -> Result<usize, WireError> {
        if self.failed {
            return Err(WireError::Failed);
        }
        let result = self
            .reserve_space()
            .and_then(|has_space| if has_space { self.receive() } else { Ok(0) });
        self.failed = result.as_ref().is_err_and(|e| !e.is_timeout());
        result
    }

    /// Returns the next complete frame, or `None` if `fill_buffer` must be called first.
    pub fn next_frame(&mut self) -> Result<Option<Frame<'_>>, WireError> {
        self.frames().next().transpose()
    }

    /// Consumes the complete frames in the buffer. Unlike those of `next_frame`, they can all be
    /// held at once. Do not continue after an error, which repeats forever.
    pub fn frames(&mut self) -> impl Iterator<Item = Result<Frame<'_>, WireError>> {
        let mut rest = &mut self.buffer[self.start..self.end];
        let (opener, start, failed) = (&mut self.opener, &mut self.start, &mut self.failed);
        std::iter::from_fn(move || {
            if *failed {
                return Some(Err(WireError::Failed));
            }
            let field = *rest.first_chunk::<LENGTH_LEN>()?;
            let frame = match Opener::parse_length(field) {
                Ok(length) => {
                    let sealed = rest.split_off_mut(..LENGTH_LEN + length)?;
                    *start += sealed.len();
                    opener.open(field, &mut sealed[LENGTH_LEN..])
                }
                Err(err) => Err(err),
            };
            *failed = frame.is_err();
            Some(frame)
        })
    }

    /// Returns true if `next_frame` would return a frame or an error without another `fill_buffer`.
    pub fn has_frame(&self) -> bool {
        self.failed
            || self.peek_length().map_or(true, |a| {
                a.is_some_and(|(_, l)| self.end - self.start >= LENGTH_LEN + l)
            })
    }

    /// Returns the length field of the first buffered frame, or `None` if it is incomplete.
    fn peek_length(&self) -> Result<Option<([u8; LENGTH_LEN], usize)>, WireError> {
        match self.buffer[self.start..self.end].first_chunk::<LENGTH_LEN>() {
            None => Ok(None),
            Some(field) => Ok(Some((*field, Opener::parse_length(*field)?))),
        }
    }

    /// Reserves buffer space for the rest of the first frame. Returns false if that frame is
    /// complete and the buffer is full.
    fn reserve_space(&mut self) -> Result<bool, WireError> {
        if self.start == self.end {
            (self.start, self.end) = (0, 0);
            return Ok(true);
        }
        let need = LENGTH_LEN + self.peek_length()?.map_or(0, |(_, length)| length);
        let have = self.end - self.start;
        if self.buffer.len() - self.end < need.saturating_sub(have).max(MIN_FREE_SPACE)
            && self.start > 0
        {
            self.buffer.copy_within(self.start..self.end, 0);
            (self.start, self.end) = (0, have);
        }
        if self.start + need > self.buffer.len() {
            self.buffer
                .resize((need * 2).min(limits::RECEIVE_BUFFER_MAX), 0);
        }
        Ok(self.end < self.buffer.len())
    }

    fn receive(&mut self) -> Result<usize, WireError> {
        loop {
            match self.source.recv(&mut self.buffer[self.end..]) {
                Ok(0) if self.start == self.end => return Err(WireError::Closed),
                Ok(0) => return Err(WireError::Truncated),
                Ok(n) => {
                    self.end += n;
                    return Ok(n);
                }
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(e) => return Err(WireError::Io(e)),
            }
        }
    }

    #[cfg(test)]
    pub(super) fn capacity(&self) -> usize {
        self.buffer.len()
    }
}
