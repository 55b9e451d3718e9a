//! Test clients: single requests, and long-lived connections that send requests continuously.

use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;
use testbed::net::Namespace;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

/// Sends one request over a new connection from `from`. Returns the client's address and the
/// server's name.
pub fn send_request(from: IpAddr, to: SocketAddr) -> std::io::Result<(SocketAddr, String)> {
    send_request_from_port(SocketAddr::new(from, 0), to)
}

/// Like [`send_request`], but from a given port, which can be reused immediately afterwards.
pub fn send_request_from_port(
    from: SocketAddr,
    to: SocketAddr,
) -> std::io::Result<(SocketAddr, String)> {
    let socket = socket2::Socket::new(
        socket2::Domain::for_address(to),
        socket2::Type::STREAM,
        None,
    )?;
    socket.bind(&from.into())?;
    if from.port() != 0 {
        socket.set_linger(Some(Duration::ZERO))?;
    }
    socket.connect_timeout(&to.into(), Duration::from_secs(10))?;
    let mut stream: TcpStream = socket.into();
    stream.set_read_timeout(Some(Duration::from_secs(10)))?;
    stream.write_all(b"?")?;
    let mut bytes = [0; 64];
    let length = stream.read(&mut bytes)?;
    let name = String::from_utf8_lossy(&bytes[..length]).trim().to_owned();
    Ok((stream.local_addr()?, name))
}

/// Sends one datagram of `length` bytes and returns the response.
pub fn send_datagram(socket: &UdpSocket, to: SocketAddr, length: usize) -> std::io::Result<String> {
    socket.set_read_timeout(Some(Duration::from_secs(5)))?;
    socket.send_to(&vec![7; length], to)?;
    let mut bytes = [0; 64];
    let length = socket.recv(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes[..length]).into_owned())
}

/// The observations of one long-lived connection.
#[derive(Clone, Debug, Default)]
pub struct ConnectionStats {
    pub client: Option<SocketAddr>,
    /// Every server that responded. More than one means that the connection was moved, which is a
    /// bug.
    pub servers: Vec<String>,
    pub responses: u64,
    pub error: Option<String>,
}

/// A set of long-lived connections from one host.
pub struct LongConnections {
    stats: Arc<Mutex<Vec<ConnectionStats>>>,
    stop: Arc<AtomicBool>,
    thread: JoinHandle<()>,
}

impl LongConnections {
    /// Opens `count` connections to each address in `to`. Each sends requests until it is stopped
    /// or fails.
    pub fn start(host: &Namespace, to: &[SocketAddr], count: usize) -> LongConnections {
        let stats = Arc::new(Mutex::new(vec![
            ConnectionStats::default();
            to.len() * count
        ]));
        let stop = Arc::new(AtomicBool::new(false));
        let thread = std::thread::spawn({
            let (host, to, stats, stop) = (host.clone(), to.to_vec(), stats.clone(), stop.clone());
            move || {
                host.enter().unwrap();
                let runtime = tokio::runtime::Builder::new_current_thread()
                    .enable_all()
                    .build()
                    .unwrap();
                runtime.block_on(async {
                    let tasks: Vec<_> = (0..to.len() * count)
                        .map(|index| {
                            tokio::spawn(run_request_loop_and_record_error(
                                to[index / count],
                                index,
                                stats.clone(),
                                stop.clone(),
                            ))
                        })
                        .collect();
                    for task in tasks {
                        task.await.unwrap();
                    }
                });
            }
        });
        let connections = LongConnections {
            stats,
            stop,
            thread,
        };
        crate::nodes::wait_until("every connection has received a response", || {
            connections
                .current_stats()
                .iter()
                .all(|stats| stats.responses > 0)
        });
        connections
    }

    pub fn current_stats(&self) -> Vec<ConnectionStats> {
        self.stats.lock().unwrap().clone()
    }

    /// Waits until every connection that has not failed has received three more responses.
    pub fn wait_for_responses(&self) {
        let before = self.current_stats();
        let has_progressed = |(now, before): (&ConnectionStats, &ConnectionStats)| {
            now.error.is_some() || now.responses >= before.responses + 3
        };
        crate::nodes::wait_until("connections keep receiving responses", || {
            self.current_stats().iter().zip(&before).all(has_progressed)
        });
    }

    pub fn stop(self) -> Vec<ConnectionStats> {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().unwrap();
        Arc::try_unwrap(self.stats).unwrap().into_inner().unwrap()
    }
}

async fn run_request_loop_and_record_error(
    to: SocketAddr,
    index: usize,
    stats: Arc<Mutex<Vec<ConnectionStats>>>,
    stop: Arc<AtomicBool>,
) {
    if let Err(err) = run_request_loop(to, index, &stats, &stop).await {
        stats.lock().unwrap()[index].error = Some(err.to_string());
    }
}

async fn run_request_loop(
    to: SocketAddr,
    index: usize,
    stats: &Mutex<Vec<ConnectionStats>>,
    stop: &AtomicBool,
) -> std::io::Result<()> {
    let stream = tokio::net::TcpStream::connect(to).await?;
    stats.lock().unwrap()[index].client = Some(stream.local_addr()?);
    let (read, mut write) = stream.into_split();
    let mut lines = BufReader::new(read).lines();
    while !stop.load(Ordering::Relaxed) {
        write.write_all(b"?").await?;
        // A connection to a dead server receives nothing. It times out, which is distinct from a
        // reset.
        let line = match tokio::time::timeout(Duration::from_secs(20), lines.next_line()).await {
            Ok(line) => line?.ok_or(std::io::ErrorKind::UnexpectedEof)?,
            Err(_) => return Err(std::io::Error::other("timed out")),
        };
        {
            let mut stats = stats.lock().unwrap();
            stats[index].responses += 1;
            if !stats[index].servers.contains(&line) {
                stats[index].servers.push(line);
            }
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Ok(())
}
