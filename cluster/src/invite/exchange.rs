//! Establishes a mutually authenticated connection from an invitation code, using OPAQUE (RFC
//! 9807).
//!
//! An eavesdropper learns nothing that allows offline guessing. An active attacker gets one guess
//! per exchange, which the host counts even if the attacker aborts.
//!
//! The resulting key is used like any cluster key, with the same handshake and framing as all other
//! connections.

use super::Code;
use crate::net::secure::{SecureConnection, SecureError};
use crate::net::{DeadlineStream, limits};
use fsrepl_net::wire::{Auth, Channel, HandshakeError, Key, KeyRing};
use opaque_ke::errors::ProtocolError;
use opaque_ke::ksf::Identity;
use opaque_ke::rand::{self, CryptoRng, RngCore};
use opaque_ke::{
    CipherSuite, ClientLogin, ClientLoginFinishParameters, ClientRegistration,
    ClientRegistrationFinishParameters, CredentialFinalization, CredentialRequest,
    CredentialResponse, Identifiers, Ristretto255, ServerLogin, ServerLoginParameters,
    ServerRegistration, ServerSetup, TripleDh,
};
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::time::Instant;

/// Adapts the system's random number generator to the traits that `opaque_ke` requires.
pub struct SystemRng;

impl CryptoRng for SystemRng {}

impl RngCore for SystemRng {
    fn next_u32(&mut self) -> u32 {
        self.next_u64() as u32
    }

    fn next_u64(&mut self) -> u64 {
        let mut bytes = [0; 8];
        self.fill_bytes(&mut bytes);
        u64::from_le_bytes(bytes)
    }

    fn fill_bytes(&mut self, bytes: &mut [u8]) {
        aws_lc_rs::rand::fill(bytes)
            .expect("the system's random number generator should not fail once initialised");
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), rand::Error> {
        self.fill_bytes(bytes);
        Ok(())
    }
}

struct Suite;

impl CipherSuite for Suite {
    type OprfCs = Ristretto255;
    type KeyExchange = TripleDh<Ristretto255, sha2::Sha512>;
    /// The code is random, expires within minutes and is never stored, so key stretching would add
    /// no protection.
    type Ksf = Identity;
}

/// The magic and version that a guest (the joining machine) sends after the connection preface.
const MAGIC: [u8; 8] = *b"USTYin\0\x01";
/// The sizes in bytes of the three OPAQUE messages.
const REQUEST_LEN: usize = 96;
const RESPONSE_LEN: usize = 320;
const FINALIZATION_LEN: usize = 64;
/// The values of the status byte with which the inviting node's response starts.
const STATUS_CONTINUE: u8 = 0;
const STATUS_CLOSED: u8 = 1;
/// The context string that binds both sides to this protocol.
const CONTEXT: &[u8] = b"understudy invitation 1";

/// The reason why the exchange failed.
#[derive(Debug, thiserror::Error)]
pub enum ExchangeError {
    /// The invitation is closed. The guest learns this from the host's status byte.
    #[error("the invitation is no longer valid")]
    Closed,
    /// The guest failed to prove that it knows the invitation code after the host had sent its
    /// response, so this counts as a wrong guess of the code.
    #[error("the code is wrong")]
    WrongCode,
    /// The other side sent invalid data. This does not count as a guess.
    #[error("the remote side does not use the invitation protocol")]
    UnknownProtocol,
    /// The connection failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The handshake failed after the guest had proved that it knows the invitation code.
    #[error(transparent)]
    Handshake(#[from] HandshakeError),
    /// The secure connection failed after the guest had proved that it knows the invitation code.
    #[error(transparent)]
    Secure(#[from] SecureError),
}

/// The OPAQUE registration of the invitation code, with which the inviting node verifies joining
/// machines.
pub struct CodeVerifier {
    setup: ServerSetup<Suite>,
    record: ServerRegistration<Suite>,
}

impl CodeVerifier {
    pub fn new(code: &Code) -> Result<CodeVerifier, ProtocolError> {
        let mut random = SystemRng;
        let setup = ServerSetup::new(&mut random);
        let client_start = ClientRegistration::<Suite>::start(&mut random, code.as_bytes())?;
        let server_start = ServerRegistration::start(&setup, client_start.message, CONTEXT)?;
        let parameters = ClientRegistrationFinishParameters::default();
        let client_finish = client_start.state.finish(
            &mut random,
            code.as_bytes(),
            server_start.message,
            parameters,
        )?;
        Ok(CodeVerifier {
            setup,
            record: ServerRegistration::finish(client_finish.message),
        })
    }
}

/// Runs the side of the host, which issued the invitation, in the exchange with a joining guest.
///
/// Each exchange lets the guest test one guess of the invitation code, and `allow_attempt` decides
/// whether it may. Once it has returned true, every failure is [`ExchangeError::WrongCode`].
pub fn authenticate_joining_node(
    stream: TcpStream,
    verifier: &CodeVerifier,
    allow_attempt: impl FnOnce() -> bool,
    hello: &[u8],
    deadline: Instant,
) -> Result<SecureConnection, ExchangeError> {
    let mut timed = DeadlineStream {
        stream: &stream,
        deadline,
    };
    let mut request_bytes = [0; MAGIC.len() + REQUEST_LEN];
    timed.read_exact(&mut request_bytes)?;
    let request = request_bytes
        .strip_prefix(&MAGIC)
        .and_then(|request| CredentialRequest::deserialize(request).ok());
    let request = request.ok_or(ExchangeError::UnknownProtocol)?;
    if !allow_attempt() {
        timed.write_all(&[STATUS_CLOSED])?;
        return Err(ExchangeError::Closed);
    }
    let parameters = || ServerLoginParameters {
        context: Some(CONTEXT),
        identifiers: Identifiers::default(),
    };
    let prove = || -> Option<Auth> {
        let server_start = ServerLogin::start(
            &mut SystemRng,
            &verifier.setup,
            Some(verifier.record.clone()),
            request,
            CONTEXT,
            parameters(),
        )
        .ok()?;
        timed
            .write_all(
                &[
                    &[STATUS_CONTINUE],
                    server_start.message.serialize().as_slice(),
                ]
                .concat(),
            )
            .ok()?;
        let mut finalization = [0; FINALIZATION_LEN];
        timed.read_exact(&mut finalization).ok()?;
        let proof = CredentialFinalization::deserialize(&finalization).ok()?;
        Some(derive_connection_key(
            &server_start
                .state
                .finish(proof, parameters())
                .ok()?
                .session_key,
        ))
    };
    let auth = prove().ok_or(ExchangeError::WrongCode)?;
    let accepted = SecureConnection::accept(stream, &auth, Channel::Control, deadline, |_| {
        Ok(hello.to_vec())
    });
    accepted
        .map(|(secure, _)| secure)
        .map_err(|_| ExchangeError::WrongCode)
}

/// Runs the joining machine's side of the key exchange. Returns the connection and the inviting
/// node's first message.
pub fn authenticate_to_inviting_node(
    stream: TcpStream,
    code: &Code,
    deadline: Instant,
) -> Result<(SecureConnection, Vec<u8>), ExchangeError> {
    let mut timed = DeadlineStream {
        stream: &stream,
        deadline,
    };
    let mut random = SystemRng;
    let client_start = ClientLogin::<Suite>::start(&mut random, code.as_bytes())
        .map_err(|_| ExchangeError::UnknownProtocol)?;
    timed.write_all(&[&MAGIC, client_start.message.serialize().as_slice()].concat())?;
    let mut status = [0];
    timed.read_exact(&mut status)?;
    match status {
        [STATUS_CONTINUE] => {}
        [STATUS_CLOSED] => return Err(ExchangeError::Closed),
        _ => return Err(ExchangeError::UnknownProtocol),
    }
    let mut response_bytes = [0; RESPONSE_LEN];
    timed.read_exact(&mut response_bytes)?;
    let response =
        CredentialResponse::deserialize(&response_bytes).map_err(|_| ExchangeError::WrongCode)?;
    let parameters = ClientLoginFinishParameters::new(Some(CONTEXT), Identifiers::default(), None);
    let client_finish = client_start
        .state
        .finish(&mut random, code.as_bytes(), response, parameters)
        .map_err(|_| ExchangeError::WrongCode)?;
    timed.write_all(&client_finish.message.serialize())?;
    Ok(SecureConnection::connect(
        stream,
        &derive_connection_key(&client_finish.session_key),
        Channel::Control,
        &[],
        deadline,
    )?)
}

/// Derives the key of this connection from the OPAQUE session key.
fn derive_connection_key(session: &[u8]) -> Auth {
    let secret = blake3::derive_key("understudy invitation 1: secret", session);
    let id_material = blake3::derive_key("understudy invitation 1: id", session);
    let id = *id_material
        .first_chunk()
        .expect("a 32-byte hash should have a 16-byte prefix");
    Auth::from(KeyRing::new(vec![Key::new(id, secret)]).expect("one key should form a key ring"))
}

/// Receives and decodes one message after the exchange.
pub fn receive_message<T: serde::de::DeserializeOwned>(
    secure: &mut SecureConnection,
    deadline: Instant,
) -> Result<T, ExchangeError> {
    let message = secure.recv(deadline)?;
    debug_assert!(message.bytes.len() <= limits::MAX_MESSAGE_BYTES);
    rmp_serde::from_slice(&message.bytes).map_err(|_| ExchangeError::UnknownProtocol)
}
