//! The farm's servers, on hosts that share a switch. Each runs a `Farm` as the daemon would, with
//! heartbeats passed in memory, and an application that responds with the server's name.

use anyhow::{Context, Result, bail};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use testbed::net::Lan;
use vip::farm::{Affinity, Farm, PortRange, Protocol, Rule, Settings, VirtualAddress};

/// The farm's virtual address.
pub const VIP: &str = "10.9.0.100";
/// The service port. Its connections are distributed by client port.
pub const PORT: u16 = 81;

type Task = Box<dyn FnOnce(&mut Farm, Duration) + Send>;

enum Event {
    Heartbeat(usize, Vec<u8>),
    Run(Task),
    Stop,
    Kill,
}

struct Node {
    events: Sender<Event>,
    daemon: JoinHandle<()>,
}

type Peers = Arc<Mutex<Vec<Option<Sender<Event>>>>>;

/// All servers of the farm.
pub struct Servers {
    /// The hosts, with the servers first.
    pub lan: Lan,
    nodes: Vec<Option<Node>>,
    peers: Peers,
    start: Instant,
}

/// Returns the name of server `number`.
pub fn server_name(number: usize) -> String {
    format!("n{number}")
}

fn build_farm_settings(servers: usize) -> Result<Settings> {
    let names: Vec<String> = (1..=servers).map(server_name).collect();
    let mut farm = Settings::new(
        "bench",
        &names.iter().map(String::as_str).collect::<Vec<_>>(),
    );
    farm.addresses.push(VirtualAddress {
        ip: VIP.parse()?,
        prefix: 16,
        interface: None,
    });
    farm.rules.push(Rule {
        name: "port".into(),
        protocol: Protocol::Tcp,
        ports: PortRange::single(PORT),
        affinity: Affinity::ClientPort,
    });
    Ok(farm)
}

impl Servers {
    /// Starts `servers` servers, and creates `clients` more hosts for clients.
    pub fn start(servers: usize, clients: usize) -> Result<Servers> {
        let mut all = Servers {
            lan: Lan::new(servers + clients)?,
            nodes: (0..servers).map(|_| None).collect(),
            peers: Arc::new(Mutex::new(vec![None; servers])),
            start: Instant::now(),
        };
        for number in 1..=servers {
            all.start_application(number)?;
            all.boot_server(number)?;
        }
        all.wait_until_servers_share_traffic(1, servers)?;
        Ok(all)
    }

    fn start_application(&self, number: usize) -> Result<()> {
        let listener = self.lan.hosts[number - 1]
            .run_in_namespace(|| TcpListener::bind(("0.0.0.0", PORT)))??;
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let line = format!("{}\n", server_name(number));
                std::thread::spawn(move || serve_connection(stream, line.as_bytes()));
            }
        });
        Ok(())
    }

    /// Starts the load-balancing code (`Farm`) on server `number`.
    pub fn boot_server(&mut self, number: usize) -> Result<()> {
        let (events, inbox) = channel();
        self.peers
            .lock()
            .map_err(|_| anyhow::anyhow!("a daemon panicked"))?[number - 1] = Some(events.clone());
        let (peers, start) = (self.peers.clone(), self.start);
        let settings = build_farm_settings(self.nodes.len())?;
        let daemon = self.lan.hosts[number - 1].run_in_namespace(|| {
            let farm = Farm::new(settings, &server_name(number), start.elapsed())?;
            anyhow::Ok(std::thread::spawn(move || {
                run_daemon(farm, number, &inbox, &peers, start)
            }))
        })??;
        self.nodes[number - 1] = Some(Node { events, daemon });
        Ok(())
    }

    /// Simulates a dead machine by unplugging it and stopping its load balancer (`Farm`) without
    /// cleanup.
    pub fn power_off(&mut self, number: usize) -> Result<()> {
        self.lan.set_cable_connected(number, false)?;
        self.stop_daemon(number, Event::Kill)
    }

    fn stop_daemon(&mut self, number: usize, event: Event) -> Result<()> {
        if let Ok(mut peers) = self.peers.lock() {
            peers[number - 1] = None;
        }
        if let Some(node) = self.nodes[number - 1].take() {
            let _ = node.events.send(event);
            node.daemon
                .join()
                .map_err(|_| anyhow::anyhow!("a daemon panicked"))?;
        }
        Ok(())
    }

    /// Runs `query` on the load balancer (`Farm`) of server `number` and returns its result.
    pub fn query_load_balancer_on_server<T: Send + 'static>(
        &self,
        number: usize,
        query: impl FnOnce(&mut Farm, Duration) -> T + Send + 'static,
    ) -> Result<T> {
        let (sender, receiver) = channel();
        let node = self.nodes[number - 1]
            .as_ref()
            .context("the server's daemon is not running")?;
        let _ = node.events.send(Event::Run(Box::new(move |farm, now| {
            drop(sender.send(query(farm, now)))
        })));
        receiver.recv().context("a daemon has exited")
    }

    /// Waits until server `number` reports that `count` servers share all traffic, and every
    /// running server accepts its full share.
    pub fn wait_until_servers_share_traffic(&self, number: usize, count: usize) -> Result<()> {
        let deadline = Instant::now() + Duration::from_secs(60);
        loop {
            let status =
                self.query_load_balancer_on_server(number, |farm, now| farm.status(now))?;
            let serving = status
                .servers
                .iter()
                .filter(|server| server.serving && server.share > 0.0)
                .count();
            let mut running =
                (1..=self.nodes.len()).filter(|number| self.nodes[number - 1].is_some());
            if serving == count
                && running.all(|number| {
                    self.query_load_balancer_on_server(number, |farm, _| {
                        farm.accepts_all_assigned_buckets()
                    })
                    .unwrap_or(false)
                })
            {
                return Ok(());
            }
            if Instant::now() > deadline {
                bail!("{serving} servers are serving, expected {count}");
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Returns the server to which server `number` assigns the client's connection.
    pub fn query_assigned_server(
        &self,
        number: usize,
        client: SocketAddr,
    ) -> Result<Option<String>> {
        let assignments = self.query_load_balancer_on_server(number, move |farm, _| {
            farm.find_client_assignments(client.ip(), Some(client.port()))
        })?;
        Ok(assignments
            .into_iter()
            .next()
            .and_then(|assignment| assignment.server))
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        for number in 1..=self.nodes.len() {
            let _ = self.stop_daemon(number, Event::Stop);
        }
    }
}

fn serve_connection(mut stream: TcpStream, line: &[u8]) {
    let mut byte = [0];
    while matches!(stream.read(&mut byte), Ok(1)) && stream.write_all(line).is_ok() {}
}

fn run_daemon(
    mut farm: Farm,
    number: usize,
    inbox: &Receiver<Event>,
    peers: &Peers,
    start: Instant,
) {
    farm.set_application_ready(true, start.elapsed());
    let send = |bytes: &[u8]| {
        for (index, peer) in peers
            .lock()
            .iter()
            .flat_map(|peers| peers.iter().enumerate())
        {
            if let Some(peer) = peer.as_ref().filter(|_| index + 1 != number) {
                let _ = peer.send(Event::Heartbeat(number, bytes.to_vec()));
            }
        }
    };
    loop {
        match inbox.recv_timeout(Duration::from_millis(20)) {
            Ok(Event::Heartbeat(from, bytes)) => {
                drop(farm.handle_heartbeat(&server_name(from), &bytes, start.elapsed()))
            }
            Ok(Event::Run(command)) => command(&mut farm, start.elapsed()),
            Ok(Event::Kill) => return std::mem::forget(farm),
            Ok(Event::Stop) | Err(RecvTimeoutError::Disconnected) => return,
            Err(RecvTimeoutError::Timeout) => {}
        }
        for heartbeat in farm.tick(start.elapsed()) {
            send(&heartbeat);
        }
    }
}
