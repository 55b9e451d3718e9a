//! Clients of the load-balanced server farm: many short connections, and long-lived ones that
//! record resets and stalls.

use anyhow::{Context, Result};
use rustix::net::{AddressFamily, SocketType, bind, socket};
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use testbed::net::Namespace;

/// Opens a connection and sends one request. Returns the client's address and the server's name.
pub fn connect_and_request_once(to: SocketAddr) -> Result<(SocketAddr, String)> {
    let mut stream = TcpStream::connect_timeout(&to, Duration::from_secs(10))?;
    // Close with a reset to avoid TIME_WAIT. Otherwise the search for a free port would dominate
    // the measurement.
    rustix::net::sockopt::set_socket_linger(&stream, Some(Duration::ZERO))?;
    Ok((stream.local_addr()?, send_request(&mut stream)?))
}

/// Connects from the given port and sends one request, with a short timeout. Returns the server's
/// name.
pub fn request_from_port(to: SocketAddrV4, port: u16, timeout: Duration) -> Result<String> {
    let socket = socket(AddressFamily::INET, SocketType::STREAM, None)?;
    bind(&socket, &SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, port))?;
    rustix::io::ioctl_fionbio(&socket, true)?;
    // The connect is non-blocking, and its completion is polled below.
    let _ = rustix::net::connect(&socket, &to);
    let mut stream = TcpStream::from(socket);
    let deadline = Instant::now() + timeout;
    while stream.peer_addr().is_err() {
        if Instant::now() > deadline {
            anyhow::bail!("connection timed out");
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    stream.set_nonblocking(false)?;
    stream.set_read_timeout(Some(timeout))?;
    send_request(&mut stream)
}

fn send_request(stream: &mut TcpStream) -> Result<String> {
    stream.write_all(b"?")?;
    let mut bytes = [0; 16];
    let length = stream.read(&mut bytes)?;
    anyhow::ensure!(length > 0, "closed");
    Ok(String::from_utf8_lossy(&bytes[..length]).trim().to_owned())
}

/// Runs `work` repeatedly in four threads on `host` for `time`. Returns the iterations per second.
pub fn measure_iterations_per_second(
    host: &Namespace,
    time: Duration,
    work: impl Fn() -> Result<()> + Sync,
) -> Result<f64> {
    measure_ops_per_second_with_thread_state(host, time, || Ok(()), |()| work())
}

/// Like [`measure_iterations_per_second`], with per-thread state that `init` creates.
pub fn measure_ops_per_second_with_thread_state<T>(
    host: &Namespace,
    time: Duration,
    init: impl Fn() -> Result<T> + Sync,
    work: impl Fn(&mut T) -> Result<()> + Sync,
) -> Result<f64> {
    let iterations = AtomicU64::new(0);
    let start = Instant::now();
    std::thread::scope(|scope| {
        let worker = || {
            host.enter()?;
            let mut state = init()?;
            while start.elapsed() < time {
                work(&mut state)?;
                iterations.fetch_add(1, Ordering::Relaxed);
            }
            Ok(())
        };
        let threads: Vec<_> = (0..4).map(|_| scope.spawn(worker)).collect();
        threads.into_iter().try_for_each(|thread| {
            thread
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    })
    .map(|()| iterations.into_inner() as f64 / start.elapsed().as_secs_f64())
}

/// A persistent connection for repeated requests.
pub struct Connection(TcpStream);

impl Connection {
    /// Connects to `to`.
    pub fn new(to: SocketAddr) -> Result<Connection> {
        let stream = TcpStream::connect_timeout(&to, Duration::from_secs(10))?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(Duration::from_secs(10)))?;
        Ok(Connection(stream))
    }

    /// Sends one request and waits for the response.
    pub fn send_request_and_await_response(&mut self) -> Result<()> {
        send_request(&mut self.0).map(drop)
    }
}

/// The observations of one long-lived connection.
#[derive(Clone, Default, Debug)]
pub struct ConnectionStats {
    /// The names of all servers that have responded on this connection.
    pub servers: Vec<String>,
    /// True if the connection has broken.
    pub broken: bool,
    /// The longest response time since the last `take_stats`.
    pub stall: Duration,
}

/// A group of long-lived connections, each in its own thread.
pub struct LongConnections {
    stats: Vec<Arc<Mutex<ConnectionStats>>>,
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl LongConnections {
    /// Opens `count` connections and waits until each has received a response.
    pub fn start(host: &Namespace, to: SocketAddr, count: usize) -> Result<LongConnections> {
        let stop = Arc::new(AtomicBool::new(false));
        let (mut stats, mut threads) = (Vec::new(), Vec::new());
        for _ in 0..count {
            let (host, stop, own_stats) = (
                host.clone(),
                stop.clone(),
                Arc::new(Mutex::new(ConnectionStats::default())),
            );
            stats.push(own_stats.clone());
            threads.push(std::thread::spawn(move || {
                if run_long_lived_connection(&host, to, &own_stats, &stop).is_err()
                    && let Ok(mut stats) = own_stats.lock()
                {
                    stats.broken = true;
                }
            }));
        }
        let long = LongConnections {
            stats,
            stop,
            threads,
        };
        let deadline = Instant::now() + Duration::from_secs(30);
        while long
            .snapshot_stats()
            .iter()
            .any(|stats| stats.servers.is_empty())
        {
            anyhow::ensure!(
                Instant::now() < deadline,
                "not all long-lived connections received a response"
            );
            std::thread::sleep(Duration::from_millis(5));
        }
        Ok(long)
    }

    fn snapshot_stats(&self) -> Vec<ConnectionStats> {
        self.stats
            .iter()
            .filter_map(|stats| stats.lock().ok().map(|stats| stats.clone()))
            .collect()
    }

    /// Returns the observations of all connections, and resets their longest response times.
    pub fn take_stats(&self) -> Vec<ConnectionStats> {
        let all = self.snapshot_stats();
        for stats in &self.stats {
            if let Ok(mut stats) = stats.lock() {
                stats.stall = Duration::ZERO;
            }
        }
        all
    }

    /// Closes the connections.
    pub fn stop(self) {
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads {
            let _ = thread.join();
        }
    }
}

fn run_long_lived_connection(
    host: &Namespace,
    to: SocketAddr,
    stats: &Mutex<ConnectionStats>,
    stop: &AtomicBool,
) -> Result<()> {
    host.enter()?;
    let mut stream = Connection::new(to)?;
    while !stop.load(Ordering::Relaxed) {
        let sent_at = Instant::now();
        let name = send_request(&mut stream.0)?;
        {
            let mut stats = stats.lock().ok().context("poisoned")?;
            stats.stall = stats.stall.max(sent_at.elapsed());
            if !stats.servers.contains(&name) {
                stats.servers.push(name);
            }
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    Ok(())
}
