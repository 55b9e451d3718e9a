//! The Noise key exchange, with `snow` for the protocol and aws-lc-rs for its primitives.

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::agreement::{self, PrivateKey, UnparsedPublicKey, X25519};
use aws_lc_rs::digest::{self, SHA256};
use snow::params::{CipherChoice, DHChoice, HashChoice};
use snow::resolvers::CryptoResolver;
use snow::types::{Cipher, Dh, Hash, Random};
use snow::{Builder, Error};

const PROTOCOL_NAME: &str = "Noise_NNpsk0_25519_AESGCM_SHA256";
const X25519_KEY_LEN: usize = 32;
const TAG_LEN: usize = 16;

/// The size of each of the two Noise messages: an ephemeral public key and the tag of an empty
/// payload.
pub(super) const MESSAGE_LEN: usize = X25519_KEY_LEN + TAG_LEN;

/// Returns a builder for either side of a key exchange. The exchange succeeds only if both sides
/// pass the same arguments.
pub(super) fn create_noise_handshake_builder<'a>(
    shared_key: &'a [u8; 32],
    prologue: &'a [u8],
) -> Result<Builder<'a>, Error> {
    Builder::with_resolver(PROTOCOL_NAME.parse()?, Box::new(AwsLcResolver))
        .psk(0, shared_key)?
        .prologue(prologue)
}

/// Provides the primitives of [`PROTOCOL_NAME`], and no others.
struct AwsLcResolver;

impl CryptoResolver for AwsLcResolver {
    fn resolve_rng(&self) -> Option<Box<dyn Random>> {
        Some(Box::new(SystemRandom))
    }

    fn resolve_dh(&self, choice: &DHChoice) -> Option<Box<dyn Dh>> {
        matches!(choice, DHChoice::Curve25519).then(|| Box::new(X25519KeyPair::default()) as _)
    }

    fn resolve_hash(&self, choice: &HashChoice) -> Option<Box<dyn Hash>> {
        matches!(choice, HashChoice::SHA256)
            .then(|| Box::new(Sha256(digest::Context::new(&SHA256))) as _)
    }

    fn resolve_cipher(&self, choice: &CipherChoice) -> Option<Box<dyn Cipher>> {
        matches!(choice, CipherChoice::AESGCM).then(|| Box::new(AesGcm(None)) as _)
    }
}

struct SystemRandom;

impl Random for SystemRandom {
    fn try_fill_bytes(&mut self, dest: &mut [u8]) -> Result<(), Error> {
        aws_lc_rs::rand::fill(dest).map_err(|_| Error::Rng)
    }
}

/// An ephemeral key pair. The private key stays inside aws-lc-rs, which erases it on drop.
#[derive(Default)]
struct X25519KeyPair {
    private: Option<PrivateKey>,
    public: [u8; X25519_KEY_LEN],
}

impl X25519KeyPair {
    fn from_private_key(private: PrivateKey) -> Option<Self> {
        Some(X25519KeyPair {
            public: private
                .compute_public_key()
                .ok()?
                .as_ref()
                .try_into()
                .ok()?,
            private: Some(private),
        })
    }
}

impl Dh for X25519KeyPair {
    fn name(&self) -> &'static str {
        "25519"
    }

    fn pub_len(&self) -> usize {
        X25519_KEY_LEN
    }

    fn priv_len(&self) -> usize {
        X25519_KEY_LEN
    }

    /// Used only for test vectors. An invalid key makes [`Dh::dh`] fail.
    fn set(&mut self, private: &[u8]) {
        let private = PrivateKey::from_private_key(&X25519, private).ok();
        *self = private.and_then(Self::from_private_key).unwrap_or_default();
    }

    fn generate(&mut self, _: &mut dyn Random) -> Result<(), Error> {
        let private = PrivateKey::generate(&X25519).ok();
        *self = private.and_then(Self::from_private_key).ok_or(Error::Rng)?;
        Ok(())
    }

    fn pubkey(&self) -> &[u8] {
        &self.public
    }

    /// Returns no bytes. `snow` calls this only to export static keys, which NNpsk0 does not have.
    fn privkey(&self) -> &[u8] {
        &[]
    }

    /// Computes the Diffie-Hellman shared secret, and fails if it is all zeros. `snow` passes
    /// buffers that are longer than a key.
    fn dh(&self, peer: &[u8], out: &mut [u8]) -> Result<(), Error> {
        let private = self.private.as_ref().ok_or(Error::Dh)?;
        let peer = UnparsedPublicKey::new(&X25519, &peer[..X25519_KEY_LEN]);
        agreement::agree(private, peer, Error::Dh, |secret| {
            out[..secret.len()].copy_from_slice(secret);
            Ok(())
        })
    }
}

struct Sha256(digest::Context);

impl Hash for Sha256 {
    fn name(&self) -> &'static str {
        "SHA256"
    }

    fn block_len(&self) -> usize {
        SHA256.block_len()
    }

    fn hash_len(&self) -> usize {
        SHA256.output_len()
    }

    fn reset(&mut self) {
        self.0 = digest::Context::new(&SHA256);
    }

    fn input(&mut self, data: &[u8]) {
        self.0.update(data);
    }

    fn result(&mut self, out: &mut [u8]) {
        out[..SHA256.output_len()].copy_from_slice(self.0.clone().finish().as_ref());
    }
}

/// The cipher of the Noise messages. `snow` sets the key and checks the sizes of the buffers before
/// it encrypts or decrypts.
struct AesGcm(Option<LessSafeKey>);

/// Encodes a counter as Noise specifies for AES-GCM. Unlike the nonce of a frame, it is big endian.
fn encode_nonce(counter: u64) -> Nonce {
    let mut nonce = [0; 12];
    nonce[4..].copy_from_slice(&counter.to_be_bytes());
    Nonce::assume_unique_for_key(nonce)
}

impl Cipher for AesGcm {
    fn name(&self) -> &'static str {
        "AESGCM"
    }

    fn set(&mut self, key: &[u8; 32]) {
        let key = UnboundKey::new(&AES_256_GCM, key).expect("the AES key should be 32 bytes");
        self.0 = Some(LessSafeKey::new(key));
    }

    fn encrypt(&self, counter: u64, aad: &[u8], plaintext: &[u8], out: &mut [u8]) -> usize {
        let key = self.0.as_ref().expect("snow should have set the key");
        let mut buffer = plaintext.to_vec();
        key.seal_in_place_append_tag(encode_nonce(counter), Aad::from(aad), &mut buffer)
            .expect("a Noise message should be within the size limit of AES-GCM");
        out[..buffer.len()].copy_from_slice(&buffer);
        buffer.len()
    }

    fn decrypt(
        &self,
        counter: u64,
        aad: &[u8],
        ciphertext: &[u8],
        out: &mut [u8],
    ) -> Result<usize, Error> {
        let key = self.0.as_ref().ok_or(Error::Decrypt)?;
        let mut buffer = ciphertext.to_vec();
        let plaintext = key
            .open_in_place(encode_nonce(counter), Aad::from(aad), &mut buffer)
            .map_err(|_| Error::Decrypt)?;
        out[..plaintext.len()].copy_from_slice(plaintext);
        Ok(plaintext.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode_hex(text: &str) -> Vec<u8> {
        (0..text.len())
            .step_by(2)
            .map(|at| u8::from_str_radix(&text[at..at + 2], 16).expect("hexadecimal"))
            .collect()
    }

    /// The vector is from Cacophony, an independent implementation of Noise.
    #[test]
    fn key_exchange_matches_published_test_vector() {
        let ephemeral_keys = [
            "893e28b9dc6ca8d611ab664754b8ceb7bac5117349a4439a6b0569da977c464a",
            "bbdb4cdbd309f1a1f2e1456967fe288cadd6f712d65dc7b7793d5e63da6b375b",
        ]
        .map(decode_hex);
        let [initiator, responder] = ephemeral_keys.each_ref().map(|key| {
            create_noise_handshake_builder(b"This is my Austrian perspective!", b"John Galt")
                .expect("valid parameters")
                .fixed_ephemeral_key_for_testing_only(key)
        });
        let mut sender = initiator.build_initiator().expect("all primitives exist");
        let mut receiver = responder.build_responder().expect("all primitives exist");
        let (mut message, mut decrypted) = ([0; 128], [0; 128]);
        for (payload, expected) in [
            (
                "Ludwig von Mises",
                "ca35def5ae56cec33dc2036731ab14896bc4c75dbb07a61f879f8e3afa4c7944\
                 7c37a89fc17813788d30df2d59501d6066f5f8aecc3406bbd9829f2d24a531b1",
            ),
            (
                "Murray Rothbard",
                "95ebc60d2b1fa672c1f46a8aa265ef51bfe38e7ccb39ec5be34069f144808843\
                 2f29d79368ef9de4e1ae7a362fb05bf0ad668e026bf5714554497b3a720461",
            ),
        ] {
            let length = sender.write_message(payload.as_bytes(), &mut message);
            let message = &message[..length.expect("encrypts")];
            assert_eq!(message, decode_hex(expected));
            let length = receiver.read_message(message, &mut decrypted);
            assert_eq!(&decrypted[..length.expect("decrypts")], payload.as_bytes());
            std::mem::swap(&mut sender, &mut receiver);
        }

        // The vector's transport messages verify the order of the split keys and the nonce format.
        let (initiator_key, responder_key) = sender.dangerously_get_raw_split();
        for (key, counter, payload, expected) in [
            (
                initiator_key,
                0,
                "F. A. Hayek",
                "7c01e898a6201f36aecee532e29cd0b7f8ffa29d3366ad0dce39a6",
            ),
            (
                responder_key,
                0,
                "Carl Menger",
                "a9ff535aace3db6a1da1a7fb00fe2de2622bb373abad9fb42c00e0",
            ),
            (
                initiator_key,
                1,
                "Jean-Baptiste Say",
                "6cfc49a3e65472edc2d0152abe5ce950170a8a47c959f30bd48b5f0aacf29adbfd",
            ),
        ] {
            let mut cipher = AesGcm(None);
            cipher.set(&key);
            let length = cipher.encrypt(counter, &[], payload.as_bytes(), &mut message);
            assert_eq!(message[..length], decode_hex(expected));
        }
    }

    #[test]
    fn all_zero_shared_secret_is_rejected() {
        let mut pair = X25519KeyPair::default();
        pair.generate(&mut SystemRandom).expect("generates");
        assert_eq!(pair.dh(&[0; 32], &mut [0; 32]), Err(Error::Dh));
    }
}
