//! One frame: a length, then header, body and payload under one authenticated encryption.
//!
//! The nonce is the number of the frame on its connection and direction, so it is never sent and a
//! frame that is replayed, dropped or moved does not authenticate. The length is authenticated too.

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

/// The length field in front of a frame.
pub const LENGTH: usize = 4;
/// The authentication tag at its end.
pub const TAG: usize = 16;
/// What a length field may say.
pub const LEAST: usize = HEADER + TAG;
/// What a length field may say.
pub const MOST: usize = limits::FRAME_TOTAL - LENGTH;
const _: () = assert!(MOST == HEADER + limits::FRAME_BODY + limits::FRAME_PAYLOAD + TAG);
const _: () = assert!(MOST <= u32::MAX as usize);

/// What one direction of a connection is sealed with; `None` under `--insecure`.
pub(super) type Secret = Option<Zeroizing<[u8; 32]>>;

/// The keys of one direction: numbers the frames and moves to the next key in time.
struct Keys {
    chain: Option<(Zeroizing<[u8; 32]>, LessSafeKey)>,
    frame: u64,
}

impl Keys {
    fn new(secret: Secret) -> Self {
        Keys {
            chain: secret.map(|s| {
                let key = key_of(&s);
                (s, key)
            }),
            frame: 0,
        }
    }

    /// The key and nonce of the next frame. The number is spent whatever becomes of the frame.
    fn advance(&mut self) -> Result<Option<(&LessSafeKey, Nonce)>, WireError> {
        let number = self.frame;
        self.frame = number.checked_add(1).ok_or(WireError::Exhausted)?;
        let Some((secret, key)) = &mut self.chain else {
            return Ok(None);
        };
        if number != 0 && number.is_multiple_of(limits::FRAMES_PER_KEY) {
            let next = derive(secret, b"understudy next");
            *key = key_of(&next);
            *secret = next;
        }
        let mut nonce = [0; 12];
        nonce[4..].copy_from_slice(&number.to_le_bytes());
        Ok(Some((key, Nonce::assume_unique_for_key(nonce))))
    }
}

fn derive(secret: &[u8; 32], label: &[u8]) -> Zeroizing<[u8; 32]> {
    expand(
        &hkdf::Prk::new_less_safe(hkdf::HKDF_SHA256, secret),
        &[label],
    )
}

/// HKDF-Expand to 32 bytes.
pub(super) fn expand(prk: &hkdf::Prk, info: &[&[u8]]) -> Zeroizing<[u8; 32]> {
    let mut out = Zeroizing::new([0; 32]);
    prk.expand(info, hkdf::HKDF_SHA256)
        .and_then(|okm| okm.fill(out.as_mut()))
        .expect("one hash of output is within what HKDF gives");
    out
}

fn key_of(secret: &[u8; 32]) -> LessSafeKey {
    let key = derive(secret, b"understudy aes-256-gcm");
    LessSafeKey::new(UnboundKey::new(&AES_256_GCM, key.as_ref()).expect("AES-256 takes 32 bytes"))
}

/// Seals the frames of one direction of a connection.
pub struct Sealer(Keys);

impl Sealer {
    pub(super) fn new(secret: Secret) -> Self {
        Sealer(Keys::new(secret))
    }

    /// A sealer without protection, the counterpart of `Opener::insecure`.
    pub fn insecure() -> Self {
        Sealer::new(None)
    }

    /// Appends one sealed frame to `out` and sets the lengths in `header`. Frames must be sent in
    /// the order they were sealed in, each once. Nothing is appended when this fails.
    ///
    /// # Errors
    /// Body or payload is beyond its bound in [`limits`], or the cipher cannot go on.
    pub fn seal(
        &mut self,
        header: &mut Header,
        body: &[u8],
        payload: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<(), WireError> {
        within("body", body.len(), limits::FRAME_BODY)?;
        within("payload", payload.len(), limits::FRAME_PAYLOAD)?;
        header.body_len = (body.len() as u32).into();
        header.payload_len = (payload.len() as u32).into();
        let sealing = self.0.advance()?;

        let length = ((HEADER + body.len() + payload.len() + TAG) as u32).to_le_bytes();
        out.reserve(LENGTH + HEADER + body.len() + payload.len() + TAG);
        out.extend_from_slice(&length);
        let start = out.len();
        out.extend_from_slice(header.as_bytes());
        out.extend_from_slice(body);
        out.extend_from_slice(payload);
        match sealing {
            None => out.extend_from_slice(&[0; TAG]),
            Some((key, nonce)) => {
                let tag = key
                    .seal_in_place_separate_tag(nonce, Aad::from(length), &mut out[start..])
                    .expect("AES-GCM seals anything of a frame's size");
                out.extend_from_slice(tag.as_ref());
            }
        }
        Ok(())
    }
}

fn within(what: &'static str, length: usize, most: usize) -> Result<(), WireError> {
    if length > most {
        Err(WireError::TooLong { what, length, most })
    } else {
        Ok(())
    }
}

/// A frame, opened in the buffer it arrived in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Frame<'a> {
    pub header: &'a Header,
    pub body: &'a [u8],
    pub payload: &'a [u8],
}

/// Opens the frames of one direction of a connection.
pub struct Opener(Keys);

impl Opener {
    pub(super) fn new(secret: Secret) -> Self {
        Opener(Keys::new(secret))
    }

    /// An opener that believes everybody.
    pub fn insecure() -> Self {
        Opener::new(None)
    }

    /// What the length field announces, if a frame can be that long.
    pub fn length(field: [u8; LENGTH]) -> Result<usize, WireError> {
        let length = u32::from_le_bytes(field) as usize;
        if (LEAST..=MOST).contains(&length) {
            Ok(length)
        } else {
            Err(WireError::Length {
                length,
                least: LEAST,
                most: MOST,
            })
        }
    }

    /// Opens in place the frame that follows a length field. After an error the stream is lost.
    pub fn open<'a>(
        &mut self,
        field: [u8; LENGTH],
        sealed: &'a mut [u8],
    ) -> Result<Frame<'a>, WireError> {
        let length = Opener::length(field)?;
        if length != sealed.len() {
            return Err(WireError::Truncated);
        }
        let plain: &[u8] = match self.0.advance()? {
            Some((key, nonce)) => key
                .open_in_place(nonce, Aad::from(field), sealed)
                .map_err(|_| WireError::Forged)?,
            None => {
                let (plain, tag) = sealed.split_at(length - TAG);
                if tag != [0; TAG] {
                    return Err(WireError::Forged);
                }
                plain
            }
        };
        split(plain)
    }
}

fn split(plain: &[u8]) -> Result<Frame<'_>, WireError> {
    let parts = |body, payload| WireError::Parts {
        body,
        payload,
        together: plain.len(),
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
    /// As if `frame` frames of the present key had been sealed.
    pub(super) fn skip_to(&mut self, frame: u64) {
        self.0.frame = frame;
    }
}

#[cfg(test)]
impl Opener {
    pub(super) fn skip_to(&mut self, frame: u64) {
        self.0.frame = frame;
    }
}

// The fixed part of every frame.
//
// Everything a write needs is in these 64 bytes, so that the common operations carry no encoded
// body. What the fields mean depends on `kind`, which this layer does not interpret.

/// Little endian, without padding, readable at any address.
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
    /// Sent as 0, ignored when received.
    pub reserved: U16,
    /// Set by `Sealer::seal`.
    pub body_len: U32,
    /// Set by `Sealer::seal`.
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

/// Size of a header on the wire.
pub const HEADER: usize = 64;
const _: () = assert!(size_of::<Header>() == HEADER);

impl Header {
    /// A header of this kind, everything else 0.
    pub fn new(kind: u8) -> Self {
        Header {
            kind,
            ..Header::default()
        }
    }

    /// Place in the sequence, and the highest place acknowledged when this was issued.
    #[must_use]
    pub fn order(mut self, seq: u64, after: u64) -> Self {
        self.seq = seq.into();
        self.after = after.into();
        self
    }

    /// The object and the offset in it.
    #[must_use]
    pub fn at(mut self, object: u64, offset: u64) -> Self {
        self.object = object.into();
        self.offset = offset.into();
        self
    }

    /// The modification time the primary decided.
    #[must_use]
    pub fn mtime(mut self, sec: i64, nsec: u32) -> Self {
        self.mtime_sec = sec.into();
        self.mtime_nsec = nsec.into();
        self
    }

    /// Kind-specific flag bits.
    #[must_use]
    pub fn flags(mut self, flags: u8) -> Self {
        self.flags = flags;
        self
    }

    /// The two kind-specific numbers.
    #[must_use]
    pub fn aux(mut self, aux: u32, aux2: u32) -> Self {
        self.aux = aux.into();
        self.aux2 = aux2.into();
        self
    }

    /// Bytes of the body, as the header says.
    pub fn body_len(&self) -> usize {
        self.body_len.get() as usize
    }

    /// Bytes of the payload, as the header says.
    pub fn payload_len(&self) -> usize {
        self.payload_len.get() as usize
    }
}

// From what a socket delivers to opened frames.
//
// One `fill` takes as much as the socket has, `next` then yields every complete frame of it, so
// that a burst costs one system call. Frames are opened where they were received. The buffer
// grows only to what an announced and possible frame needs.

/// The receiving half of a connection.
pub trait Recv {
    /// Behaves like `recv(2)`: 0 is the end of the stream.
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

/// Less room than this behind a partial frame, and it is moved to the front first.
const ROOM: usize = 64 * 1024;

/// Receives, finds and opens frames.
pub struct FrameReader<R> {
    source: R,
    opener: Opener,
    /// Bytes `start..end` are received and not yet given out.
    buffer: Vec<u8>,
    start: usize,
    end: usize,
    failed: bool,
}

impl<R: Recv> FrameReader<R> {
    /// Reads `source` from its next byte on; `opener` must be at the same place.
    pub fn new(source: R, opener: Opener) -> Self {
        FrameReader::with_buffer(source, opener, limits::RECEIVE_BUFFER)
    }

    /// The same with a buffer of so many bytes, which grows when a frame needs it: for connections that say little.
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

    /// One receive of whatever is there. Ok(0): nothing was read because the buffer is full of
    /// frames that `next` has to give out first. The end of the stream is an error. After a
    /// timeout (`WireError::is_timeout`) the reader is as before, after other errors it refuses.
    pub fn fill(&mut self) -> Result<usize, WireError> {
        if self.failed {
            return Err(WireError::Failed);
        }
        let result = self
            .make_room()
            .and_then(|room| if room { self.receive() } else { Ok(0) });
        self.failed = result.as_ref().is_err_and(|e| !e.is_timeout());
        result
    }

    /// The next complete frame among the received bytes; `None`: `fill` first.
    #[expect(
        clippy::should_implement_trait,
        reason = "the frame borrows the reader, which Iterator cannot say"
    )]
    pub fn next(&mut self) -> Result<Option<Frame<'_>>, WireError> {
        if self.failed {
            return Err(WireError::Failed);
        }
        let (field, length) = match self.announced() {
            Ok(Some(announced)) if self.end - self.start >= LENGTH + announced.1 => announced,
            Ok(_) => return Ok(None),
            Err(error) => {
                self.failed = true;
                return Err(error);
            }
        };
        let at = self.start + LENGTH;
        self.start = at + length;
        let frame = self.opener.open(field, &mut self.buffer[at..at + length]);
        self.failed = frame.is_err();
        frame.map(Some)
    }

    /// True when `next` has something to say without another `fill`.
    pub fn has_frame(&self) -> bool {
        self.failed
            || self.announced().map_or(true, |a| {
                a.is_some_and(|(_, l)| self.end - self.start >= LENGTH + l)
            })
    }

    /// The length field of the frame at the front, if it is there.
    fn announced(&self) -> Result<Option<([u8; LENGTH], usize)>, WireError> {
        match self.buffer[self.start..self.end].first_chunk::<LENGTH>() {
            None => Ok(None),
            Some(field) => Ok(Some((*field, Opener::length(*field)?))),
        }
    }

    /// Room for the rest of the frame at the front. False: that frame is complete and the buffer full.
    fn make_room(&mut self) -> Result<bool, WireError> {
        if self.start == self.end {
            (self.start, self.end) = (0, 0);
            return Ok(true);
        }
        let need = LENGTH + self.announced()?.map_or(0, |(_, length)| length);
        let have = self.end - self.start;
        if self.buffer.len() - self.end < need.saturating_sub(have).max(ROOM) && self.start > 0 {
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
