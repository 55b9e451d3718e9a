//! Two simulated hosts on this machine: anonymous network namespaces that are joined by a veth
//! pair.
//!
//! To simulate distance, [`Relay`] forwards TCP in user space and delays every byte by half a round
//! trip. Chunks are timestamped on arrival and forwarded when due. Their order is preserved, and
//! the delay does not limit throughput up to the in-flight limit. It can be changed while
//! connections are open.

use anyhow::{Context, Result};
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::num::NonZeroU64;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::{Duration, Instant};
use testbed::net::Namespace;

const A: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 1);
const B: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 2);

/// The network namespace and address of one host.
#[derive(Clone, Debug)]
pub struct Host {
    net: Namespace,
    ip: Ipv4Addr,
}

/// The hosts of the primary and the secondary.
#[derive(Debug)]
pub struct Hosts {
    /// The primary's host, where the application runs.
    pub a: Host,
    /// The secondary's host.
    pub b: Host,
}

impl Host {
    /// Returns the socket address of `port` on this host.
    pub fn socket_addr(&self, port: u16) -> SocketAddr {
        SocketAddr::new(IpAddr::V4(self.ip), port)
    }

    /// Runs `work` in this host's network namespace. The sockets and processes that `work` creates
    /// remain in that namespace afterwards.
    pub fn run_in_namespace<T: Send>(&self, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        self.net.run_in_namespace(work)?
    }
}

impl Hosts {
    /// Creates two hosts that are connected only to each other.
    pub fn new() -> Result<Hosts> {
        let (a, b) = (
            Host {
                net: Namespace::new()?,
                ip: A,
            },
            Host {
                net: Namespace::new()?,
                ip: B,
            },
        );
        a.net.connect_with_veth("eth0", &b.net, [A, B])?;
        Ok(Hosts { a, b })
    }
}

/// Runs a command and returns its stdout. On failure, the error contains its stderr.
pub fn run_and_capture_stdout(command: &mut Command) -> Result<String> {
    Ok(testbed::run_checked(command, "")?)
}

const CHUNK_SIZE: usize = 64 * 1024;
/// The maximum number of chunks in flight in one direction (64 MiB).
const MAX_CHUNKS_IN_FLIGHT: usize = 1024;

/// A TCP relay with an adjustable delay. Dropping it stops accepting connections.
pub struct Relay {
    listener: Arc<TcpListener>,
    one_way_nanos: Arc<AtomicU64>,
}

impl Relay {
    /// Starts relaying connections from `listen` on `host` to `to`, initially without delay.
    pub fn start(host: &Host, listen: SocketAddr, to: SocketAddr) -> Result<Relay> {
        let bind =
            || TcpListener::bind(listen).with_context(|| format!("cannot listen on {listen}"));
        let listener = Arc::new(host.run_in_namespace(bind)?);
        let one_way_nanos = Arc::new(AtomicU64::new(0));
        let (accepting, delay) = (Arc::clone(&listener), Arc::clone(&one_way_nanos));
        host.run_in_namespace(|| {
            // A thread inherits the network namespace of the thread that spawns it.
            std::thread::spawn(move || accept_connections(&accepting, to, &delay));
            Ok(())
        })?;
        Ok(Relay {
            listener,
            one_way_nanos,
        })
    }

    /// Sets the round-trip time that the relay adds.
    pub fn set_round_trip(&self, round_trip: Duration) {
        let nanos = u64::try_from((round_trip / 2).as_nanos()).unwrap_or(u64::MAX);
        self.one_way_nanos.store(nanos, Ordering::Relaxed);
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        // Wake the accepting thread. Existing connections continue until their endpoints close
        // them.
        let _ = rustix::net::shutdown(&*self.listener, rustix::net::Shutdown::Both);
    }
}

fn accept_connections(listener: &TcpListener, to: SocketAddr, delay: &Arc<AtomicU64>) {
    while let Ok((near, _)) = listener.accept() {
        // If the server is not listening yet, close the client's connection. To the client, this
        // resembles a refused connection.
        let Ok(far) = TcpStream::connect(to) else {
            continue;
        };
        if let Err(error) = relay_connection(near, far, delay) {
            eprintln!("relay: {error}");
        }
    }
}

fn relay_connection(
    near: TcpStream,
    far: TcpStream,
    delay: &Arc<AtomicU64>,
) -> std::io::Result<()> {
    for (from, to) in [(near.try_clone()?, far.try_clone()?), (far, near)] {
        from.set_nodelay(true)?;
        let (sender, receiver) = sync_channel(MAX_CHUNKS_IN_FLIGHT);
        let delay = Arc::clone(delay);
        std::thread::spawn(move || read_chunks(from, &sender, &delay));
        std::thread::spawn(move || forward_chunks(to, &receiver));
    }
    Ok(())
}

fn read_chunks(mut from: TcpStream, sender: &SyncSender<(Instant, Vec<u8>)>, delay: &AtomicU64) {
    let mut buffer = vec![0; CHUNK_SIZE];
    while let Ok(n @ 1..) = from.read(&mut buffer) {
        let due = Instant::now() + Duration::from_nanos(delay.load(Ordering::Relaxed));
        if sender.send((due, buffer[..n].to_vec())).is_err() {
            break;
        }
    }
}

fn forward_chunks(mut to: TcpStream, receiver: &Receiver<(Instant, Vec<u8>)>) {
    // Minimise the kernel's timer slack, whose default of 50 µs would be added to every delay.
    let _ = rustix::thread::set_current_timer_slack(NonZeroU64::new(1));
    for (due, bytes) in receiver {
        let wait = due.saturating_duration_since(Instant::now());
        if !wait.is_zero() {
            std::thread::sleep(wait);
        }
        if to.write_all(&bytes).is_err() {
            break;
        }
    }
    let _ = to.shutdown(Shutdown::Write);
}
