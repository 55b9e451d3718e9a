//! Asking another node: connections to one other end over several networks, kept open and shared by many threads.
//!
//! A call has a connection for itself, so a slow answer holds nobody else up and a late one meets nobody: after a time out the
//! connection is closed. A request is sent once. Whether a connection that has been silent for a while still carries is asked
//! before a request is entrusted to it, not found out with it.
//!
//! Of several addresses each is tried a little later than the one before it, or as soon as that one has failed. The first success wins.

use super::message::Preface;
use super::secure::{MessageKind, Secure, SecureError};
use super::{Identity, Keys, Message, Serials, limits};
use crate::NodeId;
use crossbeam::channel::{RecvTimeoutError, bounded};
use fsrepl::wire::{Channel, HandshakeError};
use parking_lot::Mutex;
use std::io;
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// Asks one node, over all networks. Many threads may share it.
pub struct Client {
    line: Line,
}

impl Client {
    /// `peer`: who is expected at `addresses`, which are in order of networks; none for any node of the cluster.
    pub fn new(
        me: Identity,
        peer: Option<NodeId>,
        addresses: Vec<SocketAddr>,
        keys: Keys,
    ) -> Client {
        Client::among(me, peer, addresses, keys, Serials::default())
    }

    /// The same, who knows which servers were replaced: none of those is taken for the node.
    pub fn among(
        me: Identity,
        peer: Option<NodeId>,
        addresses: Vec<SocketAddr>,
        keys: Keys,
        serials: Serials,
    ) -> Client {
        Client {
            line: Line::new(LinePurpose::Control { me, peer, serials }, addresses, keys),
        }
    }

    /// Asks, and waits for the answer at most `timeout`. The request is sent once at most: see [`CallError`] for what is known afterwards.
    pub fn call(&self, request: &[u8], timeout: Duration) -> Result<Vec<u8>, CallError> {
        self.line.call(request, timeout)
    }

    /// The same in messages. That the other node could not do it is an answer as well: [`Message::Error`].
    pub fn ask(&self, message: &Message, timeout: Duration) -> Result<Message, CallError> {
        let answer = self.call(&message.encode(), timeout)?;
        Message::decode(&answer).map_err(|why| CallError::Malformed(why.to_string()))
    }

    /// Checks that the node's daemon responds on an authenticated connection within `timeout`.
    pub fn ping(&self, timeout: Duration) -> Result<(), CallError> {
        let kinds = (MessageKind::Ping, MessageKind::Pong);
        self.line.round_trip(kinds, &[], timeout).map(drop)
    }

    /// Where the node is looked for.
    pub fn addresses(&self) -> &[SocketAddr] {
        self.line.addresses()
    }

    /// Closes connections that are not in use.
    pub fn hang_up(&self) {
        self.line.hang_up();
    }
}

/// A connection to the engine of `module` on the node with these addresses (in order of networks), fit for the handshake of engines.
/// That somebody answers there is found out by that handshake only.
///
/// # Errors
/// Of the last address, when none can be reached within [`limits::CONNECT_TIMEOUT`].
pub fn connect_replication(addresses: &[SocketAddr], module: &str) -> io::Result<TcpStream> {
    let preface = Preface::Replication {
        module: module.to_owned(),
    };
    preface.encode()?;
    let attempt = move |address: &SocketAddr, deadline: Instant| -> io::Result<TcpStream> {
        let left = deadline.saturating_duration_since(Instant::now());
        let stream = TcpStream::connect_timeout(address, left.max(Duration::from_millis(1)))?;
        super::tune(&stream)?;
        Ok(stream)
    };
    let deadline = Instant::now() + limits::CONNECT_TIMEOUT;
    match first_connected(addresses, limits::HEAD_START, deadline, attempt) {
        Ok((_, stream)) => {
            preface.write(&stream, limits::PREFACE_TIMEOUT)?;
            Ok(stream)
        }
        Err(mut failed) => Err(match failed.pop() {
            Some((at, error)) => {
                io::Error::new(error.kind(), format!("{}: {error}", addresses[at]))
            }
            None => io::Error::new(io::ErrorKind::TimedOut, "no address answered in time"),
        }),
    }
}

/// Why there is no answer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// No connection came about: the request was not sent. With the reason for each address.
    #[error("not reachable: {0}")]
    Unreachable(String),
    /// The other end does not want us: the request was not sent.
    #[error("refused: {0}")]
    Refused(String),
    /// The request was sent, at least in part, and no answer came in time. It may have been carried out.
    #[error("no answer in time; whether the request was carried out is not known")]
    Timeout,
    /// The request was sent, at least in part, and the connection ended. It may have been carried out.
    #[error(
        "the connection ended before the answer: {0}; whether the request was carried out is not known"
    )]
    Interrupted(String),
    /// More than a message may be.
    #[error("a request of {0} bytes is too long: at most {most}", most = limits::MESSAGE)]
    TooLong(usize),
    /// The answer is none of this protocol.
    #[error("the answer cannot be understood: {0}")]
    Malformed(String),
}

impl CallError {
    pub(super) fn interrupted(error: SecureError) -> CallError {
        match error {
            SecureError::Timeout => CallError::Timeout,
            other => CallError::Interrupted(other.to_string()),
        }
    }

    pub(super) fn unreachable(
        addresses: &[SocketAddr],
        failed: Vec<(usize, HandshakeError)>,
    ) -> CallError {
        // Who was reached and said no is worth more than who was not reached.
        let refusal = failed.iter().find_map(|(at, error)| match error {
            HandshakeError::Timeout
            | HandshakeError::Closed
            | HandshakeError::Io(_)
            | HandshakeError::Wire(_) => None,
            refusal => Some(format!("{}: {refusal}", addresses[*at])),
        });
        if let Some(refusal) = refusal {
            return CallError::Refused(refusal);
        }
        let told = addresses.iter().enumerate().map(|(at, address)| {
            match failed.iter().find(|(which, _)| *which == at) {
                Some((_, HandshakeError::Io(error))) => format!("{address}: {error}"),
                Some((_, error)) => format!("{address}: {error}"),
                None => format!("{address}: no answer in time"),
            }
        });
        CallError::Unreachable(told.collect::<Vec<_>>().join("; "))
    }
}

/// What is spoken, and with whom.
#[derive(Clone, Debug)]
pub enum LinePurpose {
    /// Requests to a daemon.
    Control {
        /// Who asks.
        me: Identity,
        /// Who is expected to answer; none: any node of the cluster.
        peer: Option<NodeId>,
        /// Servers that do not count.
        serials: Serials,
    },
    /// Votes.
    Witness,
}

/// One other end.
pub struct Line {
    purpose: LinePurpose,
    keys: Keys,
    addresses: Vec<SocketAddr>,
    /// The address that answered last: tried first.
    best: AtomicUsize,
    idle: Mutex<Vec<Idle>>,
    number: AtomicU64,
}

struct Idle {
    secure: Secure,
    heard: Instant,
}

impl Line {
    /// Nothing is connected before the first call.
    pub fn new(purpose: LinePurpose, addresses: Vec<SocketAddr>, keys: Keys) -> Line {
        Line {
            purpose,
            keys,
            addresses,
            best: AtomicUsize::new(0),
            idle: Mutex::default(),
            number: AtomicU64::new(1),
        }
    }

    /// Where the other end is looked for, in order of networks.
    pub fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    /// Asks, and waits for the answer.
    pub fn call(&self, request: &[u8], timeout: Duration) -> Result<Vec<u8>, CallError> {
        if request.len() > limits::MESSAGE {
            return Err(CallError::TooLong(request.len()));
        }
        self.round_trip(
            (MessageKind::Request, MessageKind::Answer),
            request,
            timeout,
        )
    }

    fn round_trip(
        &self,
        kinds: (MessageKind, MessageKind),
        request: &[u8],
        timeout: Duration,
    ) -> Result<Vec<u8>, CallError> {
        let deadline = Instant::now() + timeout;
        let mut secure = match self.kept(deadline) {
            Some(secure) => secure,
            None => self.connect(deadline)?,
        };
        let number = self.number.fetch_add(1, Ordering::Relaxed);
        let answer = exchange(&mut secure, kinds, number, request, deadline)?;
        self.keep(secure);
        Ok(answer)
    }

    /// Closes what is open.
    pub fn hang_up(&self) {
        self.idle.lock().clear();
    }

    /// A connection of before that still carries.
    fn kept(&self, deadline: Instant) -> Option<Secure> {
        loop {
            let Idle { mut secure, heard } = self.idle.lock().pop()?;
            let silent = heard.elapsed();
            if silent >= limits::CLIENT_IDLE || !secure.quiet() {
                continue;
            }
            if silent < limits::TRUSTED {
                return Some(secure);
            }
            let number = self.number.fetch_add(1, Ordering::Relaxed);
            // With one network only there is nothing better to do than to wait for it, but some time must be left to connect anew.
            let patience =
                limits::PROBE.min(deadline.saturating_duration_since(Instant::now()) / 3);
            if exchange(
                &mut secure,
                (MessageKind::Ping, MessageKind::Pong),
                number,
                &[],
                Instant::now() + patience,
            )
            .is_ok()
            {
                return Some(secure);
            }
            // What does not carry here does not carry on the others either, as a rule.
            self.hang_up();
        }
    }

    fn keep(&self, secure: Secure) {
        let mut idle = self.idle.lock();
        if idle.len() >= limits::IDLE_CONNECTIONS {
            idle.remove(0);
        }
        idle.push(Idle {
            secure,
            heard: Instant::now(),
        });
    }

    fn connect(&self, deadline: Instant) -> Result<Secure, CallError> {
        if self.addresses.is_empty() {
            return Err(CallError::Unreachable("no address is known".into()));
        }
        let best = self
            .best
            .load(Ordering::Relaxed)
            .min(self.addresses.len() - 1);
        let mut order: Vec<usize> = (0..self.addresses.len()).collect();
        order[..=best].rotate_right(1);
        let candidates: Vec<SocketAddr> = order.iter().map(|&at| self.addresses[at]).collect();
        let (purpose, keys) = (self.purpose.clone(), self.keys.clone());
        let attempt =
            move |address: &SocketAddr, deadline| open(&purpose, &keys, *address, deadline);
        match first_connected(&candidates, limits::HEAD_START, deadline, attempt) {
            Ok((won, secure)) => {
                self.best.store(order[won], Ordering::Relaxed);
                Ok(secure)
            }
            Err(failed) => Err(CallError::unreachable(&candidates, failed)),
        }
    }
}

/// One question on a connection; whatever goes wrong, the connection is of no use afterwards.
fn exchange(
    secure: &mut Secure,
    (ask, expected): (MessageKind, MessageKind),
    number: u64,
    bytes: &[u8],
    deadline: Instant,
) -> Result<Vec<u8>, CallError> {
    secure
        .send(ask, number, bytes, deadline)
        .map_err(CallError::interrupted)?;
    let answer = secure.recv(deadline).map_err(CallError::interrupted)?;
    if (answer.kind, answer.number) == (expected, number) {
        Ok(answer.bytes)
    } else {
        Err(CallError::interrupted(SecureError::Malformed(
            "an answer to another question",
        )))
    }
}

fn open(
    purpose: &LinePurpose,
    keys: &Keys,
    address: SocketAddr,
    deadline: Instant,
) -> Result<Secure, HandshakeError> {
    let left = deadline.saturating_duration_since(Instant::now());
    if left.is_zero() {
        return Err(HandshakeError::Timeout);
    }
    let stream = TcpStream::connect_timeout(&address, left)?;
    let deadline = deadline.min(Instant::now() + limits::HANDSHAKE_TIMEOUT);
    match purpose {
        LinePurpose::Witness => {
            Ok(Secure::connect(stream, &keys.auth(), Channel::Witness, &[], deadline)?.0)
        }
        LinePurpose::Control { me, peer, serials } => {
            Preface::Control.write(&stream, limits::PREFACE_TIMEOUT)?;
            let (secure, hello) = Secure::connect(
                stream,
                &keys.auth(),
                Channel::Control,
                &me.encode(),
                deadline,
            )?;
            let other = Identity::decode(&hello)
                .ok_or(HandshakeError::Malformed("its hello cannot be read"))?;
            if let Some(objection) = me.objection(&other, serials) {
                return Err(HandshakeError::Refusing(objection));
            }
            match peer {
                Some(peer) if other.node != Some(*peer) => Err(HandshakeError::Refusing(format!(
                    "{address} is answered by node {}, and cluster.toml gives this address to another one",
                    other.name
                ))),
                _ => Ok(secure),
            }
        }
    }
}

/// What became of one attempt: which, and its outcome.
type Arrived<T, E> = (usize, Result<T, E>);

/// The first success and its place in `candidates`, or all failures that are known at the deadline. `attempt` gets the deadline and must
/// keep it: each runs in a thread of its own, which is not waited for.
pub fn first_connected<A, T, E>(
    candidates: &[A],
    head_start: Duration,
    deadline: Instant,
    attempt: impl Fn(&A, Instant) -> Result<T, E> + Send + Sync + 'static,
) -> Result<(usize, T), Vec<(usize, E)>>
where
    A: Clone + Send + 'static,
    T: Send + 'static,
    E: Send + From<std::io::Error> + 'static,
{
    let attempt = Arc::new(attempt);
    let (tell, hear) = bounded::<Arrived<T, E>>(candidates.len());
    let (mut started, mut failed) = (0, Vec::new());
    let mut next_start = Instant::now();
    while failed.len() < candidates.len() {
        let now = Instant::now();
        if now >= deadline {
            break;
        }
        if started < candidates.len() && (now >= next_start || failed.len() == started) {
            let (index, candidate, attempt, tell) = (
                started,
                candidates[started].clone(),
                attempt.clone(),
                tell.clone(),
            );
            started += 1;
            next_start = now + head_start;
            let run = move || {
                // Nobody listens any more when another one has won.
                let _ = tell.send((index, attempt(&candidate, deadline)));
            };
            if let Err(error) = std::thread::Builder::new()
                .name("connect".into())
                .spawn(run)
            {
                failed.push((index, E::from(error)));
            }
            continue;
        }
        let until = if started < candidates.len() {
            next_start.min(deadline)
        } else {
            deadline
        };
        match hear.recv_timeout(until.saturating_duration_since(now)) {
            Ok((index, Ok(won))) => return Ok((index, won)),
            Ok((index, Err(error))) => failed.push((index, error)),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => break,
        }
    }
    Err(failed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io;

    const LONG: Duration = Duration::from_secs(600);

    fn far() -> Instant {
        Instant::now() + LONG
    }

    #[test]
    fn a_failure_starts_the_next_one_at_once_and_a_slow_one_does_not_hold_it_up() {
        let won = first_connected(&["bad", "good"], LONG, far(), |name, _| {
            if *name == "good" {
                Ok(7)
            } else {
                Err(io::Error::other("bad"))
            }
        });
        assert_eq!(won.expect("the second one"), (1, 7));
        let (release, held) = bounded::<()>(0);
        let won = first_connected(
            &["slow", "good"],
            Duration::from_millis(1),
            far(),
            move |name, _| {
                if *name == "slow" {
                    let _ = held.recv();
                }
                Ok::<_, io::Error>(*name)
            },
        );
        assert_eq!(won.expect("the second one"), (1, "good"));
        drop(release);
    }

    #[test]
    fn all_failures_are_told_and_the_deadline_holds() {
        let lost = first_connected(&[1, 2, 3], LONG, far(), |number, _| {
            Err::<(), _>(io::Error::other(number.to_string()))
        })
        .expect_err("none");
        assert_eq!(
            lost.iter().map(|(index, _)| *index).collect::<Vec<_>>(),
            [0, 1, 2]
        );
        let past = first_connected(&[1], LONG, Instant::now(), |_, _| Ok::<_, io::Error>(()))
            .expect_err("too late");
        assert!(past.is_empty());
    }
}
