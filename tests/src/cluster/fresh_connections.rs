//! Clients that open a new connection for each request, and never retry.

use crate::engine::poll_until_some;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use testbed::net::Namespace;

/// The time for which a connected client waits for a response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// The first exchange on a connection. It fails unless the server is ready for work.
pub type Greeting = fn(&mut TcpStream) -> io::Result<()>;

/// Gets a response from the ledger application without changing its data.
pub fn greet_ledger(stream: &mut TcpStream) -> io::Result<()> {
    stream.write_all(b"hello\n")?;
    match BufReader::new(stream).read_line(&mut String::new())? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(()),
    }
}

/// Logs in to a PostgreSQL server that trusts this client, and waits until it accepts queries.
pub fn greet_postgresql(stream: &mut TcpStream) -> io::Result<()> {
    const STARTUP: &[u8] = b"\0\x03\0\0user\0postgres\0database\0postgres\0\0";
    const TERMINATE: &[u8] = b"X\0\0\0\x04";
    let length = STARTUP.len() as u32 + 4;
    stream.write_all(&[&length.to_be_bytes(), STARTUP].concat())?;

    loop {
        let mut header = [0; 5];
        stream.read_exact(&mut header)?;
        let [kind, length @ ..] = header;
        let mut body = vec![0; u32::from_be_bytes(length).saturating_sub(4) as usize];
        stream.read_exact(&mut body)?;
        match kind {
            b'Z' => return stream.write_all(TERMINATE),
            b'E' => return Err(io::Error::other(String::from_utf8_lossy(&body))),
            _ => {}
        }
    }
}

/// The behaviour of the clients.
#[derive(Clone, Copy)]
pub struct ConnectionLoad {
    pub address: SocketAddr,
    pub greet: Greeting,
    /// The time between two attempts. None waits for an earlier one.
    pub interval: Duration,
    pub connect_timeout: Duration,
}

/// One completed attempt to connect and greet.
#[derive(Clone, Debug)]
pub struct Attempt {
    pub started_at: Instant,
    pub ended_at: Instant,
    /// `None` after a success.
    pub failure: Option<String>,
}

#[derive(Default)]
struct Shared {
    attempts: Mutex<Vec<Attempt>>,
    is_stopped: AtomicBool,
}

/// A running [`ConnectionLoad`].
pub struct FreshConnections {
    shared: Arc<Shared>,
    thread: JoinHandle<()>,
}

impl FreshConnections {
    pub fn start(network: Namespace, load: ConnectionLoad) -> FreshConnections {
        let shared = Arc::new(Shared::default());
        let state = shared.clone();
        let thread = std::thread::spawn(move || {
            network.enter().expect("enter the clients' network");
            std::thread::scope(|scope| {
                while !state.is_stopped.load(Ordering::SeqCst) {
                    scope.spawn(|| {
                        let attempt = attempt_connection(&load);
                        let mut attempts = state.attempts.lock().expect("lock is not poisoned");
                        attempts.push(attempt);
                    });
                    std::thread::sleep(load.interval);
                }
            });
        });
        FreshConnections { shared, thread }
    }

    /// Waits until an attempt that begins after this call has succeeded.
    pub fn wait_for_success(&self, limit: Duration) {
        let since = Instant::now();
        let is_success =
            |attempt: &Attempt| attempt.started_at > since && attempt.failure.is_none();
        let found = poll_until_some(limit, || {
            let attempts = self.shared.attempts.lock().expect("lock is not poisoned");
            attempts.iter().any(is_success).then_some(())
        });
        assert!(found.is_some(), "no connection succeeded for {limit:?}");
    }

    /// Waits for the pending attempts, and returns all.
    pub fn stop(self) -> Vec<Attempt> {
        self.shared.is_stopped.store(true, Ordering::SeqCst);
        self.thread.join().expect("the clients did not panic");
        std::mem::take(&mut *self.shared.attempts.lock().expect("lock is not poisoned"))
    }
}

fn attempt_connection(load: &ConnectionLoad) -> Attempt {
    let started_at = Instant::now();
    let outcome =
        TcpStream::connect_timeout(&load.address, load.connect_timeout).and_then(|mut stream| {
            stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
            (load.greet)(&mut stream)
        });
    Attempt {
        started_at,
        ended_at: Instant::now(),
        failure: outcome.err().map(|err| err.to_string()),
    }
}

/// Prints the longest wait, and checks that every attempt has succeeded.
pub fn assert_all_succeeded(name: &str, attempts: &[Attempt]) {
    let failures = Vec::from_iter(attempts.iter().filter_map(|one| one.failure.as_ref()));
    let waits = attempts.iter().map(|one| one.ended_at - one.started_at);
    eprintln!(
        "{name}: {} of {} new connections failed; the longest wait was {:.2?}",
        failures.len(),
        attempts.len(),
        waits.max().expect("there was an attempt")
    );
    assert!(failures.is_empty(), "{name}: {failures:?}");
}
