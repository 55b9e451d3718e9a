//! From a code to a connection whose ends have proved it to each other, by OPAQUE (RFC 9807). Who listens learns nothing that guesses could
//! be tried on; who takes part without the code has one guess, which the host counts whether he says so or not.
//!
//! The key that comes of it is used as any key of a cluster is: the handshake and the frames are those of all other connections.

use super::Code;
use crate::net::secure::{Secure, SecureError};
use crate::net::{Timed, limits};
use fsrepl::wire::{Auth, Channel, HandshakeError, Key, KeyRing};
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

/// The random numbers of everything here, as the exchange asks for them.
pub struct Random;

impl CryptoRng for Random {}

impl RngCore for Random {
    fn next_u32(&mut self) -> u32 {
        self.next_u64() as u32
    }

    fn next_u64(&mut self) -> u64 {
        let mut bytes = [0; 8];
        self.fill_bytes(&mut bytes);
        u64::from_le_bytes(bytes)
    }

    fn fill_bytes(&mut self, bytes: &mut [u8]) {
        aws_lc_rs::rand::fill(bytes).expect("the system gives random numbers once it has begun to");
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
    /// The code is random, lives for minutes and is nowhere on a disk: making it slow to try would protect nothing.
    type Ksf = Identity;
}

/// What a guest's connection begins with, behind the preface: magic and version.
const MAGIC: [u8; 8] = *b"USTYin\0\x01";
/// Bytes of the three messages of OPAQUE.
const FIRST: usize = 96;
const SECOND: usize = 320;
const THIRD: usize = 64;
/// The host's first byte.
const GO_ON: u8 = 0;
const OVER: u8 = 1;
/// Both ends mean this exchange.
const CONTEXT: &[u8] = b"understudy invitation 1";

/// Why there is no connection.
#[derive(Debug, thiserror::Error)]
pub enum ExchangeError {
    /// Of the host: over; of the guest's end: the host says so.
    #[error("the invitation is over")]
    Over,
    /// The code was not proved, after what can be tried against it was told.
    #[error("the code is wrong")]
    Wrong,
    /// Nothing was told before.
    #[error("it does not speak as an invitation does")]
    Stranger,
    /// Broken off.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// Behind the code.
    #[error(transparent)]
    Handshake(#[from] HandshakeError),
    /// The same.
    #[error(transparent)]
    Secure(#[from] SecureError),
}

/// What the host keeps of the code: enough to see whether somebody has it.
pub struct Lock {
    setup: ServerSetup<Suite>,
    record: ServerRegistration<Suite>,
}

impl Lock {
    pub fn of(code: &Code) -> Result<Lock, ProtocolError> {
        let mut random = Random;
        let setup = ServerSetup::new(&mut random);
        let asked = ClientRegistration::<Suite>::start(&mut random, code.bytes())?;
        let answered = ServerRegistration::start(&setup, asked.message, CONTEXT)?;
        let parameters = ClientRegistrationFinishParameters::default();
        let made = asked
            .state
            .finish(&mut random, code.bytes(), answered.message, parameters)?;
        Ok(Lock {
            setup,
            record: ServerRegistration::finish(made.message),
        })
    }
}

/// The host's end. `begin` says whether a guess may be answered; from then on every failure is [`ExchangeError::Wrong`].
pub fn host(
    stream: TcpStream,
    lock: &Lock,
    begin: impl FnOnce() -> bool,
    hello: &[u8],
    deadline: Instant,
) -> Result<Secure, ExchangeError> {
    let mut timed = Timed {
        stream: &stream,
        deadline,
    };
    let mut first = [0; MAGIC.len() + FIRST];
    timed.read_exact(&mut first)?;
    let request = first
        .strip_prefix(&MAGIC)
        .and_then(|request| CredentialRequest::deserialize(request).ok());
    let request = request.ok_or(ExchangeError::Stranger)?;
    if !begin() {
        timed.write_all(&[OVER])?;
        return Err(ExchangeError::Over);
    }
    let parameters = || ServerLoginParameters {
        context: Some(CONTEXT),
        identifiers: Identifiers::default(),
    };
    let prove = || -> Option<Auth> {
        let answered = ServerLogin::start(
            &mut Random,
            &lock.setup,
            Some(lock.record.clone()),
            request,
            CONTEXT,
            parameters(),
        )
        .ok()?;
        timed
            .write_all(&[&[GO_ON], answered.message.serialize().as_slice()].concat())
            .ok()?;
        let mut third = [0; THIRD];
        timed.read_exact(&mut third).ok()?;
        let proof = CredentialFinalization::deserialize(&third).ok()?;
        Some(auth(
            &answered.state.finish(proof, parameters()).ok()?.session_key,
        ))
    };
    let auth = prove().ok_or(ExchangeError::Wrong)?;
    let accepted = Secure::accept(stream, &auth, Channel::Control, deadline, |_| {
        Ok(hello.to_vec())
    });
    accepted
        .map(|(secure, _)| secure)
        .map_err(|_| ExchangeError::Wrong)
}

/// The guest's end, with the host's hello.
pub fn guest(
    stream: TcpStream,
    code: &Code,
    deadline: Instant,
) -> Result<(Secure, Vec<u8>), ExchangeError> {
    let mut timed = Timed {
        stream: &stream,
        deadline,
    };
    let mut random = Random;
    let asked = ClientLogin::<Suite>::start(&mut random, code.bytes())
        .map_err(|_| ExchangeError::Stranger)?;
    timed.write_all(&[&MAGIC, asked.message.serialize().as_slice()].concat())?;
    let mut verdict = [0];
    timed.read_exact(&mut verdict)?;
    match verdict {
        [GO_ON] => {}
        [OVER] => return Err(ExchangeError::Over),
        _ => return Err(ExchangeError::Stranger),
    }
    let mut second = [0; SECOND];
    timed.read_exact(&mut second)?;
    let answer = CredentialResponse::deserialize(&second).map_err(|_| ExchangeError::Wrong)?;
    let parameters = ClientLoginFinishParameters::new(Some(CONTEXT), Identifiers::default(), None);
    let proved = asked
        .state
        .finish(&mut random, code.bytes(), answer, parameters)
        .map_err(|_| ExchangeError::Wrong)?;
    timed.write_all(&proved.message.serialize())?;
    Ok(Secure::connect(
        stream,
        &auth(&proved.session_key),
        Channel::Control,
        &[],
        deadline,
    )?)
}

/// A key for one connection.
fn auth(session: &[u8]) -> Auth {
    let secret = blake3::derive_key("understudy invitation 1: secret", session);
    let named = blake3::derive_key("understudy invitation 1: id", session);
    let id = *named.first_chunk().expect("32 bytes begin with 16");
    Auth::Keys(KeyRing::new(vec![Key::new(id, secret)]).expect("one key is a ring"))
}

/// One message of either end behind the exchange.
pub fn receive<T: serde::de::DeserializeOwned>(
    secure: &mut Secure,
    deadline: Instant,
) -> Result<T, ExchangeError> {
    let message = secure.recv(deadline)?;
    debug_assert!(message.bytes.len() <= limits::MESSAGE);
    rmp_serde::from_slice(&message.bytes).map_err(|_| ExchangeError::Stranger)
}
