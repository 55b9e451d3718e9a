//! Clients of the test application. Each thread sends requests to one address, retries each until
//! it is acknowledged, and records when it was issued and acknowledged. The ledger checkers
//! validate this history.

use super::ledger_server::UpdateRequest;
use crate::ledger::{NAMES, Op, OpHistory, Register, SLOTS};
use crate::rng::Rng;
use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use testbed::net::Namespace;

/// How long to wait for a response before retrying over a new connection.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_millis(400);
/// Delay before a request is retried.
const RETRY_DELAY: Duration = Duration::from_millis(10);
/// The pause between the requests of a thread after [`Clients::slow_down`].
const SLOW_THINK_TIME: Duration = Duration::from_millis(50);
/// On average, one in this many requests is flushed.
const SYNC_ONE_IN: u64 = 16;

/// Statistics on acknowledgements.
#[derive(Clone, Debug, Default)]
pub struct AckStats {
    /// The number of acknowledged requests.
    pub acknowledged: u64,
    /// The number of acknowledged requests per node.
    pub by_node: BTreeMap<String, u64>,
    /// The time of each node's latest acknowledgement.
    pub last: BTreeMap<String, Instant>,
    /// The time of each node's first acknowledgement since the last
    /// [`Clients::reset_ack_timing_stats`].
    pub first: BTreeMap<String, Instant>,
    /// The longest interval between acknowledgements since the last
    /// [`Clients::reset_ack_timing_stats`].
    pub longest_gap: Duration,
    latest: Option<Instant>,
}

struct Shared {
    namespace: String,
    address: SocketAddr,
    timeout: Duration,
    think_time: Duration,
    is_slow: AtomicBool,
    logical_clock: AtomicU64,
    stop: AtomicBool,
    history: Mutex<OpHistory>,
    stats: (Mutex<AckStats>, Condvar),
}

/// A set of running client threads.
pub struct Clients {
    /// One more than the highest thread number.
    pub threads: usize,
    shared: Arc<Shared>,
    workers: Vec<JoinHandle<()>>,
}

impl Clients {
    /// Starts `threads` clients in the network namespace of the host whose init process is
    /// `init_pid`.
    pub fn start(init_pid: i32, address: SocketAddr, threads: usize, seed: u64) -> Clients {
        Clients::start_with_first_thread_number(init_pid, address, 0, threads, seed)
    }

    /// Like [`Clients::start`], but numbers the threads from `first_thread`, so that two sets of
    /// clients write to separate ledger registers (versioned locations in the test data).
    pub fn start_with_first_thread_number(
        init_pid: i32,
        address: SocketAddr,
        first_thread: usize,
        threads: usize,
        seed: u64,
    ) -> Clients {
        Clients::start_with_timing(
            init_pid,
            address,
            (RESPONSE_TIMEOUT, Duration::ZERO),
            first_thread,
            threads,
            seed,
        )
    }

    /// Like [`Clients::start_with_first_thread_number`], with explicit timing: `timeout` limits
    /// each connection attempt and response, and `think_time` is the pause between requests.
    pub fn start_with_timing(
        init_pid: i32,
        address: SocketAddr,
        (timeout, think_time): (Duration, Duration),
        first_thread: usize,
        threads: usize,
        seed: u64,
    ) -> Clients {
        let shared = Arc::new(Shared {
            namespace: format!("/proc/{init_pid}/ns/net"),
            address,
            timeout,
            think_time,
            is_slow: AtomicBool::new(false),
            logical_clock: AtomicU64::new(1),
            stop: AtomicBool::new(false),
            history: Mutex::default(),
            stats: Default::default(),
        });
        let spawn = |thread_number: usize| {
            let worker = Worker {
                thread_number,
                shared: shared.clone(),
                rng: Rng::new(seed ^ (thread_number as u64) << 32),
                connection: None,
                request_number: 0,
            };
            std::thread::spawn(move || worker.run())
        };
        Clients {
            threads: first_thread + threads,
            workers: (first_thread..first_thread + threads).map(spawn).collect(),
            shared,
        }
    }

    /// Returns the statistics so far.
    pub fn stats(&self) -> AckStats {
        self.shared
            .stats
            .0
            .lock()
            .expect("lock is not poisoned")
            .clone()
    }

    /// Restarts the measurement of the longest gap and of each node's first acknowledgement.
    pub fn reset_ack_timing_stats(&self) {
        let mut stats = self.shared.stats.0.lock().expect("lock is not poisoned");
        stats.longest_gap = Duration::ZERO;
        stats.first.clear();
        stats.latest = None;
    }

    /// Pauses between requests to save CPU time, except while the test waits for acknowledgements.
    ///
    /// A write is then rarely in flight, so call [`Clients::speed_up`] before any step that could
    /// lose one, such as a fault, a switchover or the end of a replication session.
    pub fn slow_down(&self) {
        self.shared.is_slow.store(true, Ordering::SeqCst);
    }

    /// Ends the pauses of [`Clients::slow_down`], if any, and waits until the load has built up.
    pub fn speed_up(&self, limit: Duration) {
        if self.shared.is_slow.swap(false, Ordering::SeqCst) {
            self.wait_for_acks(100, limit);
        }
    }

    /// Waits for `n` further acknowledgements.
    pub fn wait_for_acks(&self, n: u64, limit: Duration) {
        let target = self.stats().acknowledged + n;
        self.wait_for_stats(limit, &format!("{n} more acknowledgements"), |stats| {
            stats.acknowledged >= target
        });
    }

    /// Waits for `n` further acknowledgements from `node`.
    pub fn wait_for_acks_from(&self, node: &str, n: u64, limit: Duration) {
        let count = |stats: &AckStats| stats.by_node.get(node).copied().unwrap_or_default();
        let target = count(&self.stats()) + n;
        self.wait_for_stats(
            limit,
            &format!("{n} more acknowledgements by {node}"),
            |stats| count(stats) >= target,
        );
    }

    fn wait_for_stats(
        &self,
        limit: Duration,
        description: &str,
        is_done: impl Fn(&AckStats) -> bool,
    ) {
        let was_slow = self.shared.is_slow.swap(false, Ordering::SeqCst);
        for worker in &self.workers {
            worker.thread().unpark();
        }
        let (lock, changed) = &self.shared.stats;
        let deadline = Instant::now() + limit;
        let mut stats = lock.lock().expect("lock is not poisoned");
        while !is_done(&stats) {
            let remaining = deadline.saturating_duration_since(Instant::now());
            assert!(
                !remaining.is_zero(),
                "timed out after {limit:?} waiting for {description}: {stats:?}"
            );
            stats = changed
                .wait_timeout(stats, remaining)
                .expect("lock is not poisoned")
                .0;
        }
        self.shared.is_slow.store(was_slow, Ordering::SeqCst);
    }

    /// Stops all threads and returns their history. A request without a response remains
    /// unacknowledged.
    pub fn stop(self) -> OpHistory {
        self.shared.stop.store(true, Ordering::SeqCst);
        for worker in self.workers {
            worker.join().expect("client thread did not panic");
        }
        std::mem::take(&mut *self.shared.history.lock().expect("lock is not poisoned"))
    }
}

struct Worker {
    thread_number: usize,
    shared: Arc<Shared>,
    rng: Rng,
    connection: Option<BufReader<TcpStream>>,
    request_number: u64,
}

impl Worker {
    fn run(mut self) {
        enter_namespace(&self.shared.namespace).expect("enter the clients' network namespace");
        while !self.shared.stop.load(Ordering::SeqCst) {
            let request = self.next_request();
            while let Err(_err) = self.send_request_and_record_ack(&request) {
                self.connection = None;
                if self.shared.stop.load(Ordering::SeqCst) {
                    return;
                }
                std::thread::sleep(RETRY_DELAY);
            }
            std::thread::sleep(self.shared.think_time);
            if self.shared.is_slow.load(Ordering::SeqCst) {
                std::thread::park_timeout(SLOW_THINK_TIME);
            }
        }
    }

    fn next_request(&mut self) -> UpdateRequest {
        let (register, is_removal) = match self.rng.random_below(8) {
            0..=3 => (
                Register::Slot(
                    self.thread_number,
                    self.rng.random_below(SLOTS as u64) as usize,
                ),
                false,
            ),
            4 | 5 => (Register::Log(self.thread_number), false),
            _ => (
                Register::Name(
                    self.thread_number,
                    self.rng.random_below(NAMES as u64) as usize,
                ),
                self.rng.one_in(4),
            ),
        };
        let sync = self.rng.one_in(SYNC_ONE_IN);
        self.request_number += 1;
        let mut history = self.shared.history.lock().expect("lock is not poisoned");
        let ops = history.entry(register).or_default();
        let issued = self.shared.logical_clock.fetch_add(1, Ordering::SeqCst);
        ops.push(Op {
            issued,
            acknowledged: u64::MAX,
            removes: is_removal,
            flushed: false,
        });
        UpdateRequest {
            number: self.request_number,
            register,
            version: ops.len() as u64,
            is_removal,
            sync,
        }
    }

    /// Sends the request once and records its acknowledgement.
    fn send_request_and_record_ack(&mut self, request: &UpdateRequest) -> io::Result<()> {
        if self.connection.is_none() {
            self.connection = Some(connect(self.shared.address, self.shared.timeout)?);
        }
        let connection = self.connection.as_mut().expect("connected above");
        let node = send_request(connection, request)?;
        let acknowledged = self.shared.logical_clock.fetch_add(1, Ordering::SeqCst);
        let mut history = self.shared.history.lock().expect("lock is not poisoned");
        let op = &mut history
            .get_mut(&request.register)
            .expect("recorded when the request was generated")[request.version as usize - 1];
        // Updates of `Name` registers (a rename or an unlink) are never flushed, even with `sync`.
        (op.acknowledged, op.flushed) = (
            acknowledged,
            request.sync && !matches!(request.register, Register::Name(..)),
        );
        drop(history);
        let (lock, changed) = &self.shared.stats;
        let (mut stats, now) = (lock.lock().expect("lock is not poisoned"), Instant::now());
        stats.acknowledged += 1;
        *stats.by_node.entry(node.clone()).or_default() += 1;
        stats.first.entry(node.clone()).or_insert(now);
        stats.last.insert(node, now);
        let since = stats
            .latest
            .replace(now)
            .map_or(Duration::ZERO, |latest| now - latest);
        stats.longest_gap = stats.longest_gap.max(since);
        changed.notify_all();
        Ok(())
    }
}

/// Moves the calling thread into the network namespace at this path.
pub fn enter_namespace(namespace: &str) -> io::Result<()> {
    Namespace::open(namespace)?.enter()
}

fn connect(address: SocketAddr, timeout: Duration) -> io::Result<BufReader<TcpStream>> {
    let stream = TcpStream::connect_timeout(&address, timeout)?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(timeout))?;
    Ok(BufReader::new(stream))
}

/// Sends a request and returns the name of the node that acknowledged it.
fn send_request(
    connection: &mut BufReader<TcpStream>,
    request: &UpdateRequest,
) -> io::Result<String> {
    connection
        .get_mut()
        .write_all(request.to_protocol_line().as_bytes())?;
    let mut response = String::new();
    connection.read_line(&mut response)?;
    match response.trim_end().split_once(' ') {
        Some(("ok", node)) if response.ends_with('\n') => Ok(node.to_owned()),
        _ => Err(io::Error::other(response)),
    }
}

/// Sends one request, without retries, from the host whose init process is `init_pid`. Returns the
/// name of the node that acknowledged it.
pub fn send_request_once(
    init_pid: i32,
    address: SocketAddr,
    request: UpdateRequest,
) -> io::Result<String> {
    Namespace::open(&format!("/proc/{init_pid}/ns/net"))?
        .run_in_namespace(|| send_request(&mut connect(address, RESPONSE_TIMEOUT)?, &request))?
}
