//! Writes records to both nodes at once and logs every acknowledgement.
//!
//! The client connects to each node's own address, so it also reaches a previous primary that no
//! longer has the virtual address. It never repeats a record: one without an acknowledgement may or
//! may not be stored, and nothing is concluded from it.

use super::availability::CommitAttempt;
use super::check::Ack;
use super::record::{Instance, LOGS, Record, Request, Response, Storage};
use crate::rng::Rng;
use std::io::{self, BufRead, BufReader, ErrorKind, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use testbed::net::Namespace;

/// The interval at which commit attempts through the virtual address start.
const COMMIT_INTERVAL: Duration = Duration::from_millis(250);
/// The time after which such an attempt has failed.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(4);
const CONNECT_TIMEOUT: Duration = Duration::from_millis(300);
/// How long a writer waits for a response. It is longer than most faults last, so that late
/// acknowledgements are received too.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(8);
/// How often a waiting writer checks whether it should stop.
const STOP_POLL: Duration = Duration::from_millis(100);

/// The client that generates the load during one fault injection run.
pub struct Client {
    shared: Arc<Shared>,
    writers: Vec<JoinHandle<()>>,
}

struct Shared {
    network: Namespace,
    request_interval: Duration,
    attempts: Mutex<Vec<CommitAttempt>>,
    started: Instant,
    next_id: AtomicU64,
    is_stopping: AtomicBool,
    acks: Mutex<Vec<Ack>>,
}

impl Client {
    /// Creates an idle client in `network`. Each writer pauses for `request_interval` between
    /// its requests.
    pub fn new(network: Namespace, request_interval: Duration) -> Client {
        Client {
            shared: Arc::new(Shared {
                network,
                request_interval,
                attempts: Mutex::default(),
                started: Instant::now(),
                next_id: AtomicU64::new(1),
                is_stopping: AtomicBool::new(false),
                acks: Mutex::default(),
            }),
            writers: Vec::new(),
        }
    }

    /// Returns the time on the clock that acknowledgements are stamped with.
    pub fn now(&self) -> Duration {
        self.shared.started.elapsed()
    }

    /// Starts one writer for each log and server.
    pub fn start_writers(&mut self, servers: [SocketAddr; 2], round: u64, directories: usize) {
        for server in servers {
            for log in 0..LOGS {
                let shared = self.shared.clone();
                self.writers.push(std::thread::spawn(move || {
                    shared.run_writer(server, round, directories, log)
                }));
            }
        }
    }

    /// Starts a writer that commits records through the virtual address `service`, and logs every
    /// attempt.
    pub fn start_commit_attempts(&mut self, service: SocketAddr, round: u64) {
        let shared = self.shared.clone();
        self.writers.push(std::thread::spawn(move || {
            shared.run_commit_attempts(service, round)
        }));
    }

    /// Returns the time of the latest commit since [`Client::take_commit_attempts`].
    pub fn latest_commit(&self) -> Option<Duration> {
        let attempts = self.shared.lock_attempts();
        let commits = attempts.iter().filter(|attempt| attempt.is_committed);
        commits.map(|attempt| attempt.finished).max()
    }

    /// Removes and returns the commit attempts that have finished so far.
    pub fn take_commit_attempts(&self) -> Vec<CommitAttempt> {
        std::mem::take(&mut self.shared.lock_attempts())
    }

    /// Stops the writers and waits for them.
    pub fn stop_writers(&mut self) {
        self.shared.is_stopping.store(true, Relaxed);
        for writer in self.writers.drain(..) {
            writer.join().expect("a writer panicked");
        }
        self.shared.is_stopping.store(false, Relaxed);
    }

    /// Returns how many records `node` has acknowledged that were sent after `since`.
    pub fn count_acks(&self, node: char, since: Duration) -> usize {
        let acks = self.shared.lock_acks();
        acks.iter()
            .filter(|ack| ack.instance.node == node && ack.sent > since)
            .count()
    }

    /// Removes and returns the acknowledgements received so far.
    pub fn take_acks(&self) -> Vec<Ack> {
        std::mem::take(&mut self.shared.lock_acks())
    }

    /// Writes one flushed record through `server`, and logs its acknowledgement.
    pub fn write_flushed_record(&self, server: SocketAddr, round: u64) -> io::Result<()> {
        let record = Record {
            id: self.shared.next_id.fetch_add(1, Relaxed),
            round,
            directory: 0,
            storage: Storage::File,
            flush: true,
        };
        self.shared
            .write_record(&self.connect(server)?, record, RESPONSE_TIMEOUT)
    }

    /// Creates the files of `round` and removes the rounds before `keep_from`.
    pub fn create_files_for_fault_round(
        &self,
        server: SocketAddr,
        round: u64,
        keep_from: u64,
    ) -> io::Result<()> {
        let request = Request::Prepare { round, keep_from };
        self.shared
            .send_request(&self.connect(server)?, request, RESPONSE_TIMEOUT)
            .map(drop)
    }

    fn connect(&self, server: SocketAddr) -> io::Result<TcpStream> {
        self.shared.network.run_in_namespace(|| connect(server))?
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        self.shared.is_stopping.store(true, Relaxed);
    }
}

impl Shared {
    fn lock_acks(&self) -> MutexGuard<'_, Vec<Ack>> {
        self.acks.lock().expect("no panic under this lock")
    }

    fn lock_attempts(&self) -> MutexGuard<'_, Vec<CommitAttempt>> {
        self.attempts.lock().expect("no panic under this lock")
    }

    /// Gives each attempt its own thread and connection, so that one that waits for a failed node
    /// cannot make the outage appear longer than it is.
    fn run_commit_attempts(&self, service: SocketAddr, round: u64) {
        self.network.enter().expect("enter the client's network");
        std::thread::scope(|scope| {
            while !self.is_stopping.load(Relaxed) {
                scope.spawn(move || self.attempt_commit(service, round));
                std::thread::sleep(COMMIT_INTERVAL);
            }
        });
    }

    fn attempt_commit(&self, service: SocketAddr, round: u64) {
        let record = Record {
            id: self.next_id.fetch_add(1, Relaxed),
            round,
            directory: 0,
            storage: Storage::Log(0),
            flush: true,
        };
        let started = self.started.elapsed();
        let result =
            connect(service).and_then(|stream| self.write_record(&stream, record, COMMIT_TIMEOUT));
        // An attempt that the client abandoned says nothing about the service.
        if result.is_ok() || !self.is_stopping.load(Relaxed) {
            let finished = self.started.elapsed();
            self.lock_attempts().push(CommitAttempt {
                started,
                finished,
                is_committed: result.is_ok(),
            });
        }
    }

    fn run_writer(&self, server: SocketAddr, round: u64, directories: usize, log: usize) {
        self.network.enter().expect("enter the client's network");
        let mut connection = None;
        while !self.is_stopping.load(Relaxed) {
            std::thread::sleep(self.request_interval);
            let Some(stream) = connection.take().or_else(|| connect(server).ok()) else {
                continue;
            };
            let id = self.next_id.fetch_add(1, Relaxed);
            let mut rng = Rng::new(!id);
            let record = Record {
                id,
                round,
                directory: rng.random_below(directories as u64) as usize,
                storage: if rng.one_in(6) {
                    Storage::File
                } else {
                    Storage::Log(log)
                },
                // Only the first writer flushes. The others keep unflushed data in the page cache,
                // and continue while a flush waits for an unreachable peer.
                flush: log == 0 && rng.one_in(2),
            };
            connection = self
                .write_record(&stream, record, RESPONSE_TIMEOUT)
                .is_ok()
                .then_some(stream);
        }
    }

    fn write_record(
        &self,
        stream: &TcpStream,
        record: Record,
        timeout: Duration,
    ) -> io::Result<()> {
        let sent = self.started.elapsed();
        let instance = self.send_request(stream, Request::Write(record), timeout)?;
        let received = self.started.elapsed();
        self.lock_acks().push(Ack {
            record,
            instance,
            sent,
            received,
        });
        Ok(())
    }

    fn send_request(
        &self,
        mut stream: &TcpStream,
        request: Request,
        timeout: Duration,
    ) -> io::Result<Instance> {
        stream.write_all((serde_json::to_string(&request)? + "\n").as_bytes())?;
        let deadline = Instant::now() + timeout;
        let (mut reader, mut line) = (BufReader::new(stream), Vec::new());
        while let Err(err) = reader.read_until(b'\n', &mut line) {
            if err.kind() != ErrorKind::WouldBlock
                || self.is_stopping.load(Relaxed)
                || Instant::now() > deadline
            {
                return Err(err);
            }
        }
        serde_json::from_slice::<Response>(&line)?.map_err(io::Error::other)
    }
}

fn connect(server: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&server, CONNECT_TIMEOUT)?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(STOP_POLL))?;
    Ok(stream)
}
