//! The clients. Each has its own address, keeps one TCP connection open, and probes the service
//! with new TCP connections and with UDP from a fixed port.

use super::check::{BrokenConnection, Outage, Probe};
use super::rig::{CLIENTS, VIRTUAL_IP, client_address};
use super::{MEMBERS, PORT};
use rustix::net::{AddressFamily, SocketFlags, SocketType};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddrV4, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;
use std::time::{Duration, Instant};
use testbed::net::Namespace;

const SERVICE: SocketAddrV4 = SocketAddrV4::new(VIRTUAL_IP, PORT);
/// The timeout of each blocking call. A long-lived connection keeps waiting after it.
const TIMEOUT: Duration = Duration::from_secs(1);
/// The interval between requests on a long-lived connection.
const REQUEST_INTERVAL: Duration = Duration::from_millis(100);
const PROBE_INTERVAL: Duration = Duration::from_millis(300);

/// The observations of the clients, and the driver's instructions to them.
#[derive(Default)]
pub struct Record {
    pub broken: Vec<BrokenConnection>,
    /// The outages that have ended.
    pub past_outages: Vec<Outage>,
    pub current_outages: BTreeMap<(usize, Probe), Outage>,
    /// The members whose stalled connections are given up. A lost member may never reset them.
    pub affected_members: Vec<usize>,
    /// The clients that replace their connection after its next response.
    pub reconnecting: BTreeSet<usize>,
    /// The start of each client's last successful probe.
    served_at: BTreeMap<(usize, Probe), Duration>,
    /// The start of the last successful request on each client's long-lived connection.
    responded_at: BTreeMap<usize, Duration>,
}

impl Record {
    /// Returns the probes that have not succeeded after `since`.
    pub fn list_unserved(&self, since: Duration) -> Vec<(usize, Probe)> {
        (0..CLIENTS)
            .flat_map(|client| [(client, Probe::Tcp), (client, Probe::Udp)])
            .filter(|key| self.served_at.get(key).is_none_or(|at| *at < since))
            .collect()
    }

    /// Returns the clients whose long-lived connection has not responded after `since`.
    pub fn list_stalled(&self, since: Duration) -> Vec<usize> {
        (0..CLIENTS)
            .filter(|client| self.responded_at.get(client).is_none_or(|at| *at < since))
            .collect()
    }

    fn add_probe_result(&mut self, client: usize, probe: Probe, started: Duration, is_ok: bool) {
        let key = (client, probe);
        if is_ok {
            self.served_at.insert(key, started);
            self.past_outages.extend(self.current_outages.remove(&key));
        } else {
            let outage = self.current_outages.entry(key).or_insert(Outage {
                client,
                probe,
                first_failure: started,
                last_failure: started,
            });
            outage.last_failure = started;
        }
    }
}

struct Shared {
    started: Instant,
    is_stopped: AtomicBool,
    record: Mutex<Record>,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Record> {
        self.record.lock().expect("the lock is not poisoned")
    }

    fn run_probes(&self, client: usize, probe: Probe, mut attempt: impl FnMut() -> io::Result<()>) {
        while !self.is_stopped.load(Relaxed) {
            let started = self.started.elapsed();
            let is_ok = attempt().is_ok();
            self.lock().add_probe_result(client, probe, started, is_ok);
            thread::sleep(PROBE_INTERVAL);
        }
    }

    fn keep_connection(&self, client: usize) {
        while !self.is_stopped.load(Relaxed) {
            // A connection counts from its first response, which identifies the member.
            if let Ok((mut stream, member)) = connect_and_request(client)
                && let Err(err) = self.send_requests(client, member, &mut stream)
            {
                self.lock().broken.push(BrokenConnection {
                    client,
                    member,
                    at: self.started.elapsed(),
                    cause: err.kind(),
                });
            }
            thread::sleep(REQUEST_INTERVAL);
        }
    }

    /// Uses the connection until it breaks, which is an error, or is no longer needed.
    fn send_requests(
        &self,
        client: usize,
        member: usize,
        stream: &mut TcpStream,
    ) -> io::Result<()> {
        loop {
            let started = self.started.elapsed();
            stream.write_all(b"?")?;
            while let Err(err) = read_member(stream) {
                if err.kind() != ErrorKind::WouldBlock {
                    return Err(err);
                }
                if self.is_stopped.load(Relaxed) || self.lock().affected_members.contains(&member) {
                    return Err(ErrorKind::TimedOut.into());
                }
            }
            self.lock().responded_at.insert(client, started);
            if self.is_stopped.load(Relaxed) || self.lock().reconnecting.remove(&client) {
                return Ok(());
            }
            thread::sleep(REQUEST_INTERVAL);
        }
    }
}

/// The running clients. Dropping this stops them.
pub struct Clients(Arc<Shared>);

impl Clients {
    /// Starts the clients in `network`, which must have their addresses.
    pub fn start(network: &Namespace) -> Clients {
        let shared = Arc::new(Shared {
            started: Instant::now(),
            is_stopped: AtomicBool::new(false),
            record: Mutex::default(),
        });
        let start_threads = || {
            for client in 0..CLIENTS {
                let socket = UdpSocket::bind((client_address(client), 0)).expect("bind a client");
                socket
                    .set_read_timeout(Some(TIMEOUT))
                    .expect("set a timeout");
                let (connection, tcp, udp) = (shared.clone(), shared.clone(), shared.clone());
                thread::spawn(move || connection.keep_connection(client));
                thread::spawn(move || {
                    tcp.run_probes(client, Probe::Tcp, || connect_and_request(client).map(drop))
                });
                thread::spawn(move || {
                    let mut number = 0_u64;
                    udp.run_probes(client, Probe::Udp, || {
                        number += 1;
                        exchange_datagram(&socket, number)
                    })
                });
            }
        };
        network
            .run_in_namespace(start_threads)
            .expect("enter the clients' network");
        Clients(shared)
    }

    /// Returns the time since the start of the clients.
    pub fn now(&self) -> Duration {
        self.0.started.elapsed()
    }

    /// Locks the record. The clients block while it is locked.
    pub fn lock_record(&self) -> MutexGuard<'_, Record> {
        self.0.lock()
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        self.0.is_stopped.store(true, Relaxed);
    }
}

/// Opens a connection from the client's address, and returns it with the member that responded.
fn connect_and_request(client: usize) -> io::Result<(TcpStream, usize)> {
    let socket = rustix::net::socket_with(
        AddressFamily::INET,
        SocketType::STREAM,
        SocketFlags::CLOEXEC,
        None,
    )?;
    rustix::net::bind(&socket, &SocketAddrV4::new(client_address(client), 0))?;
    let mut stream = TcpStream::from(socket);
    stream.set_read_timeout(Some(TIMEOUT))?;
    // The write timeout also applies to `connect`.
    stream.set_write_timeout(Some(TIMEOUT))?;
    rustix::net::connect(&stream, &SERVICE)?;
    stream.write_all(b"?")?;
    let member = read_member(&mut stream)?;
    Ok((stream, member))
}

fn read_member(stream: &mut TcpStream) -> io::Result<usize> {
    let mut name = [0_u8];
    stream.read_exact(&mut name)?;
    let member = MEMBERS.iter().position(|known| known.as_bytes() == name);
    member.ok_or_else(|| ErrorKind::InvalidData.into())
}

/// Sends a datagram and waits for its copy. The socket is not connected, because the application
/// responds from the member's own address.
fn exchange_datagram(socket: &UdpSocket, number: u64) -> io::Result<()> {
    let request = number.to_be_bytes();
    socket.send_to(&request, SERVICE)?;
    let mut response = [0_u8; 8];
    // Late responses to earlier datagrams are skipped.
    while response != request {
        socket.recv_from(&mut response)?;
    }
    Ok(())
}
