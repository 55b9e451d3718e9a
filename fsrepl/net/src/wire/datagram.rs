//! Datagrams, which consist of a plaintext header and a payload under authenticated encryption.
//!
//! Each time a sender starts, it derives a new key from the shared key and a random salt. Its
//! datagram counter can therefore start at 0 without reusing a nonce. The header, which names the
//! recipient, is authenticated. Replays are not detected here, because the payloads carry their own
//! sequence numbers.

use super::frame::hkdf_expand;
use super::keys::{Key, KeyRing};
use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::{hkdf, rand};
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use zerocopy::little_endian::{U16, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

/// The magic bytes. The last one is the version.
const MAGIC: [u8; 8] = *b"USTYbt\0\x01";
/// The size of the header in bytes.
pub const HEADER: usize = 52;
/// The size of the authentication tag that follows the payload, in bytes.
pub const TAG: usize = 16;
/// The maximum size of a datagram in bytes, chosen to avoid fragmentation with IPv6 and common
/// tunnels.
pub const MAX_DATAGRAM_BYTES: usize = 1452;
/// The number of derived sender keys that the receiver caches. A sender derives a new key at each
/// start, so this covers the recent starts of all nodes. A key is cached only after a datagram has
/// authenticated with it.
const KEY_CACHE_SIZE: usize = 64;

/// The plaintext header.
#[derive(Clone, Copy, Debug, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct DatagramHeader {
    magic: [u8; 8],
    kind: u8,
    reserved: u8,
    to: U16,
    key_id: [u8; 16],
    salt: [u8; 16],
    counter: U64,
}

const _: () = assert!(size_of::<DatagramHeader>() == HEADER);

/// The reason why a datagram cannot be sealed or opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DatagramError {
    /// The datagram belongs to another protocol or version.
    #[error("the datagram does not use the understudy protocol")]
    UnknownProtocol,
    /// The sender uses a key that is not in this node's key file.
    #[error(
        "the datagram is encrypted with a key that this node does not have: install the same key \
         file on all nodes"
    )]
    UnknownKey,
    /// The datagram was modified or sealed with a different secret.
    #[error("a datagram failed authentication: it was altered or encrypted with another secret")]
    AuthenticationFailed,
    /// The datagram is addressed to another node.
    #[error("the datagram is addressed to another node")]
    Misdirected,
    /// The payload does not fit into one datagram.
    #[error("the message is too long for one datagram: {0} bytes")]
    TooLong(usize),
    /// The datagram counter, which provides the nonces, is exhausted, or the system provided no
    /// random bytes.
    #[error(
        "cannot encrypt a datagram: the nonce counter is exhausted, or the system's random number \
         generator failed"
    )]
    Exhausted,
}

fn derive_sender_key(key: &Key, salt: &[u8; 16]) -> LessSafeKey {
    let prk = hkdf::Salt::new(hkdf::HKDF_SHA256, key.secret()).extract(salt);
    let secret = hkdf_expand(&prk, &[b"understudy datagrams aes-256-gcm"]);
    LessSafeKey::new(
        UnboundKey::new(&AES_256_GCM, secret.as_ref()).expect("an AES-256 key should be 32 bytes"),
    )
}

fn nonce_from_counter(counter: u64) -> Nonce {
    let mut nonce = [0; 12];
    nonce[4..].copy_from_slice(&counter.to_le_bytes());
    Nonce::assume_unique_for_key(nonce)
}

/// Encrypts and authenticates the datagrams that one node sends until it restarts.
pub struct DatagramSealer {
    key_id: [u8; 16],
    salt: [u8; 16],
    key: LessSafeKey,
    counter: AtomicU64,
}

impl DatagramSealer {
    /// Creates a sealer that uses the first key of the ring.
    ///
    /// # Errors
    /// `Exhausted` if the system provides no random bytes.
    pub fn new(ring: &KeyRing) -> Result<Self, DatagramError> {
        let mut salt = [0; 16];
        rand::fill(&mut salt).map_err(|_| DatagramError::Exhausted)?;
        let first = ring.key_for_new_connections();
        Ok(DatagramSealer {
            key_id: first.id,
            salt,
            key: derive_sender_key(first, &salt),
            counter: AtomicU64::new(0),
        })
    }

    /// Returns a sealed datagram of `kind` for node `to`.
    ///
    /// # Errors
    /// `TooLong` if `plain` does not fit into one datagram. `Exhausted` if the counter is
    /// exhausted, in which case a new sealer is needed.
    pub fn seal(&self, kind: u8, to: u16, plain: &[u8]) -> Result<Vec<u8>, DatagramError> {
        if HEADER + plain.len() + TAG > MAX_DATAGRAM_BYTES {
            return Err(DatagramError::TooLong(plain.len()));
        }
        // Stop at half of the range, so that concurrent increments cannot wrap the counter around.
        let counter = self.counter.fetch_add(1, Ordering::Relaxed);
        if counter > u64::MAX / 2 {
            return Err(DatagramError::Exhausted);
        }
        let (key_id, salt) = (self.key_id, self.salt);
        let header = DatagramHeader {
            magic: MAGIC,
            kind,
            reserved: 0,
            to: to.into(),
            key_id,
            salt,
            counter: counter.into(),
        };
        let mut out = Vec::with_capacity(HEADER + plain.len() + TAG);
        out.extend_from_slice(header.as_bytes());
        out.extend_from_slice(plain);
        let tag = self
            .key
            .seal_in_place_separate_tag(
                nonce_from_counter(counter),
                Aad::from(header.as_bytes()),
                &mut out[HEADER..],
            )
            .map_err(|_| DatagramError::Exhausted)?;
        out.extend_from_slice(tag.as_ref());
        Ok(out)
    }
}

/// Authenticates and decrypts the datagrams that arrive at one node.
pub struct DatagramOpener {
    ring: KeyRing,
    key_cache: VecDeque<([u8; 16], [u8; 16], LessSafeKey)>,
}

impl DatagramOpener {
    /// Creates an opener that accepts all keys of the ring.
    pub fn new(ring: KeyRing) -> Self {
        DatagramOpener {
            ring,
            key_cache: VecDeque::new(),
        }
    }

    /// Replaces the accepted keys with those of `ring`.
    pub fn replace_keys(&mut self, ring: KeyRing) {
        self.key_cache.clear();
        self.ring = ring;
    }

    /// Decrypts a datagram addressed to `local_node` in place, and returns its kind and payload.
    ///
    /// # Errors
    /// Fails if the datagram belongs to another protocol (`UnknownProtocol`), is addressed to
    /// another node (`Misdirected`), uses a key that is not in the ring (`UnknownKey`), or fails
    /// authentication.
    pub fn open<'a>(
        &mut self,
        local_node: u16,
        datagram: &'a mut [u8],
    ) -> Result<(u8, &'a [u8]), DatagramError> {
        let Some((start, sealed)) = datagram.split_at_mut_checked(HEADER) else {
            return Err(DatagramError::UnknownProtocol);
        };
        let header =
            DatagramHeader::read_from_bytes(start).map_err(|_| DatagramError::UnknownProtocol)?;
        if header.magic != MAGIC || sealed.len() < TAG || HEADER + sealed.len() > MAX_DATAGRAM_BYTES
        {
            return Err(DatagramError::UnknownProtocol);
        }
        if header.to.get() != local_node {
            return Err(DatagramError::Misdirected);
        }
        let cached = self
            .key_cache
            .iter()
            .find(|(id, salt, _)| *id == header.key_id && *salt == header.salt);
        let derived = match cached {
            Some(_) => None,
            None => Some(derive_sender_key(
                self.ring
                    .find(&header.key_id)
                    .ok_or(DatagramError::UnknownKey)?,
                &header.salt,
            )),
        };
        let key = derived
            .as_ref()
            .or(cached.map(|(_, _, key)| key))
            .ok_or(DatagramError::UnknownKey)?;
        let plain = key
            .open_in_place(
                nonce_from_counter(header.counter.get()),
                Aad::from(header.as_bytes()),
                sealed,
            )
            .map_err(|_| DatagramError::AuthenticationFailed)?;
        if let Some(key) = derived {
            if self.key_cache.len() == KEY_CACHE_SIZE {
                self.key_cache.pop_front();
            }
            self.key_cache.push_back((header.key_id, header.salt, key));
        }
        Ok((header.kind, plain))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn make_test_key(number: u8) -> Key {
        Key::new([number; 16], [number; 32])
    }

    fn make_key_ring(numbers: &[u8]) -> KeyRing {
        KeyRing::new(numbers.iter().copied().map(make_test_key).collect()).expect("a ring")
    }

    #[test]
    fn datagram_decrypts_only_at_its_recipient() {
        let sealer = DatagramSealer::new(&make_key_ring(&[1])).expect("random");
        let mut opener = DatagramOpener::new(make_key_ring(&[1]));
        for text in ["one", "two", ""] {
            let mut sealed = sealer.seal(7, 2, text.as_bytes()).expect("short");
            assert_eq!(
                opener.open(3, &mut sealed.clone()),
                Err(DatagramError::Misdirected)
            );
            assert_eq!(opener.open(2, &mut sealed), Ok((7, text.as_bytes())));
        }
        assert_eq!(
            sealer.seal(7, 2, &[0; MAX_DATAGRAM_BYTES]),
            Err(DatagramError::TooLong(MAX_DATAGRAM_BYTES))
        );
    }

    #[test]
    fn every_modified_byte_is_detected() {
        let sealed = DatagramSealer::new(&make_key_ring(&[1]))
            .expect("random")
            .seal(1, 2, b"a beat")
            .expect("short");
        let mut opener = DatagramOpener::new(make_key_ring(&[1]));
        for at in 0..sealed.len() {
            let mut altered = sealed.clone();
            altered[at] ^= 1;
            assert!(opener.open(2, &mut altered).is_err(), "byte {at}");
        }
        for length in 0..sealed.len() {
            assert!(
                opener.open(2, &mut sealed[..length].to_vec()).is_err(),
                "truncated to {length} bytes"
            );
        }
        assert!(opener.open(2, &mut sealed.clone()).is_ok());
    }

    #[test]
    fn stepwise_key_rotation_keeps_datagrams_readable() {
        let mut opener = DatagramOpener::new(make_key_ring(&[1, 2]));
        for first in [1, 2] {
            let mut sealed = DatagramSealer::new(&make_key_ring(&[first]))
                .expect("random")
                .seal(1, 2, b"x")
                .expect("short");
            assert!(opener.open(2, &mut sealed).is_ok());
        }
        opener.replace_keys(make_key_ring(&[2]));
        let mut old = DatagramSealer::new(&make_key_ring(&[1]))
            .expect("random")
            .seal(1, 2, b"x")
            .expect("short");
        assert_eq!(opener.open(2, &mut old), Err(DatagramError::UnknownKey));
        let other = KeyRing::new(vec![Key::new([2; 16], [9; 32])]).expect("a ring");
        let mut forged = DatagramSealer::new(&other)
            .expect("random")
            .seal(1, 2, b"x")
            .expect("short");
        assert_eq!(
            opener.open(2, &mut forged),
            Err(DatagramError::AuthenticationFailed)
        );
    }

    #[test]
    fn sender_key_cache_is_bounded() {
        let mut opener = DatagramOpener::new(make_key_ring(&[1]));
        for _ in 0..KEY_CACHE_SIZE + 10 {
            let mut sealed = DatagramSealer::new(&make_key_ring(&[1]))
                .expect("random")
                .seal(1, 2, b"x")
                .expect("short");
            assert!(opener.open(2, &mut sealed).is_ok());
        }
        assert_eq!(opener.key_cache.len(), KEY_CACHE_SIZE);
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_are_rejected_without_panic(
            mut bytes in proptest::collection::vec(any::<u8>(), 0..2000),
            ours in any::<bool>(),
        ) {
            if ours && bytes.len() > 32 {
                bytes[..8].copy_from_slice(&MAGIC);
                bytes[10..12].copy_from_slice(&[2, 0]);
                bytes[12..28].copy_from_slice(&[1; 16]);
            }
            prop_assert!(
                DatagramOpener::new(make_key_ring(&[1]))
                    .open(2, &mut bytes)
                    .is_err()
            );
        }
    }
}
