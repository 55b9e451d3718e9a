//! The servers of a test farm. Each host runs the `Farm` object that a daemon would drive, and an
//! application that responds with the server's name. Heartbeats are passed through in-memory
//! channels, so they are cut separately from the network links.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use testbed::net::Lan;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use vip::farm::{Affinity, Farm, FarmStatus, Protocol, Rule, Settings, VirtualAddress};

pub const BY_IP: u16 = 80;
pub const BY_PORT: u16 = 81;
pub const DATAGRAMS: u16 = 53;
pub const V4: &str = "10.9.0.100";
pub const V6: &str = "fd09::64";

type Command = Box<dyn FnOnce(&mut Farm, Duration) + Send>;

enum Event {
    Heartbeat(String, Vec<u8>),
    Run(Command),
    /// Shuts down cleanly.
    Stop,
    /// Exits like a killed daemon, without cleaning up.
    Kill,
}

struct Node {
    events: Sender<Event>,
    daemon: JoinHandle<()>,
}

struct App {
    stop: tokio::sync::oneshot::Sender<()>,
    thread: JoinHandle<()>,
}

type Peers = Arc<Mutex<Vec<Option<Sender<Event>>>>>;
type BlockedLinks = Arc<Mutex<Vec<(usize, usize)>>>;

pub struct Servers {
    pub lan: Lan,
    pub settings: Settings,
    nodes: Vec<Option<Node>>,
    apps: Vec<Option<App>>,
    peers: Peers,
    blocked_links: BlockedLinks,
    start: Instant,
    /// Contains one directory for the record of each server.
    records: tempfile::TempDir,
}

pub fn server_name(number: usize) -> String {
    format!("n{number}")
}

pub fn build_farm_settings(servers: usize) -> Settings {
    let names: Vec<String> = (1..=servers).map(server_name).collect();
    let mut farm = Settings::new(
        "web-shop",
        &names.iter().map(String::as_str).collect::<Vec<_>>(),
    );
    for (ip, prefix) in [(V4, 16), (V6, 64)] {
        farm.addresses.push(VirtualAddress {
            ip: ip.parse().unwrap(),
            prefix,
            interface: None,
        });
    }
    let rules = [
        (Protocol::Tcp, BY_IP, Affinity::ClientIp),
        (Protocol::Tcp, BY_PORT, Affinity::ClientPort),
        (Protocol::Udp, DATAGRAMS, Affinity::ClientPort),
    ];
    for (protocol, port, affinity) in rules {
        farm.rules.push(Rule {
            name: format!("rule-{port}"),
            protocol,
            ports: vip::farm::PortRange::single(port),
            affinity,
        });
    }
    // Heartbeats can be late on a busy machine, and these tests do not measure failure detection
    // time.
    farm.lost_after = Duration::from_secs(4);
    farm
}

impl Servers {
    /// Starts `servers` hosts that run the farm and the application, and adds `clients` further
    /// hosts. Server 1 is the ARP responder.
    pub fn start(servers: usize, clients: usize) -> Servers {
        Servers::start_with_rules(servers, clients, build_farm_settings(servers).rules)
    }

    /// Creates the hosts without starting a server.
    pub fn create_hosts(servers: usize, clients: usize) -> Servers {
        Servers {
            lan: Lan::new(servers + clients).unwrap(),
            settings: build_farm_settings(servers),
            nodes: (0..servers).map(|_| None).collect(),
            apps: (0..servers).map(|_| None).collect(),
            peers: Arc::new(Mutex::new(vec![None; servers])),
            blocked_links: Arc::default(),
            start: Instant::now(),
            records: tempfile::tempdir().unwrap(),
        }
    }

    /// Like [`Servers::start`], but with the given load-balancing rules.
    pub fn start_with_rules(servers: usize, clients: usize, rules: Vec<Rule>) -> Servers {
        let mut all = Servers::create_hosts(servers, clients);
        all.settings.rules = rules;
        // The first server to start becomes the ARP responder and keeps that role.
        all.boot_server(1);
        all.wait_converged(&[1]);
        for number in 2..=servers {
            all.boot_server(number);
        }
        all.wait_converged(&(1..=servers).collect::<Vec<_>>());
        all
    }

    /// Starts the farm and the application on server `number`.
    pub fn boot_server(&mut self, number: usize) {
        let index = number - 1;
        let (events, inbox) = channel();
        self.peers.lock().unwrap()[index] = Some(events.clone());
        let (host, settings) = (self.lan.hosts[index].clone(), self.settings.clone());
        let (peers, blocked_links, start) =
            (self.peers.clone(), self.blocked_links.clone(), self.start);
        let records = self.records.path().join(server_name(number));
        let daemon = std::thread::spawn(move || {
            host.enter().unwrap();
            let mut farm = Farm::start_or_adopt(
                settings,
                &server_name(number),
                start.elapsed(),
                Some(records.as_path()),
            )
            .expect("the farm starts");
            farm.set_application_ready(true, start.elapsed());
            run_daemon(farm, number, &inbox, &peers, &blocked_links, start);
        });
        self.nodes[index] = Some(Node { events, daemon });
        if self.apps[index].is_none() {
            self.start_app(number);
        }
    }

    fn start_app(&mut self, number: usize) {
        let host = self.lan.hosts[number - 1].clone();
        let (stop, stopped) = tokio::sync::oneshot::channel();
        let (ready, receiver) = channel();
        let thread = std::thread::spawn(move || {
            host.enter().unwrap();
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap();
            runtime.block_on(run_app(server_name(number), stopped, ready));
        });
        receiver.recv().unwrap();
        self.apps[number - 1] = Some(App { stop, thread });
    }

    fn stop_app(&mut self, number: usize) {
        if let Some(app) = self.apps[number - 1].take() {
            let _ = app.stop.send(());
            app.thread.join().unwrap();
        }
    }

    /// Simulates a power failure. The link goes down first, so that nothing the host does
    /// afterwards is visible.
    pub fn power_off(&mut self, number: usize) {
        self.lan.set_cable_connected(number, false).unwrap();
        self.kill_daemon(number);
        self.stop_app(number);
        std::fs::remove_dir_all(self.records.path().join(server_name(number))).unwrap();
    }

    /// Restarts a server with no state in memory. The addresses and rules of its previous daemon
    /// are still present, which is a harder case than a real reboot.
    pub fn power_on(&mut self, number: usize) {
        self.lan.set_cable_connected(number, true).unwrap();
        self.boot_server(number);
    }

    pub fn kill_daemon(&mut self, number: usize) {
        self.terminate_daemon(number, Event::Kill);
    }

    pub fn stop_daemon(&mut self, number: usize) {
        self.terminate_daemon(number, Event::Stop);
    }

    fn terminate_daemon(&mut self, number: usize, event: Event) {
        self.peers.lock().unwrap()[number - 1] = None;
        if let Some(node) = self.nodes[number - 1].take() {
            node.events.send(event).unwrap();
            node.daemon.join().unwrap();
        }
    }

    /// Moves the hosts in `half` (servers and clients) to a separate switch and blocks heartbeats
    /// between the two sides. With `split` false, heals the partition.
    pub fn set_partitioned(&self, half: &[usize], split: bool) {
        for number in half {
            self.lan.set_partitioned(*number, split).unwrap();
        }
        let mut blocked_links = self.blocked_links.lock().unwrap();
        blocked_links.clear();
        let all = 1..=self.nodes.len();
        if split {
            blocked_links.extend(
                all.clone()
                    .flat_map(|a| all.clone().map(move |b| (a, b)))
                    .filter(|(a, b)| half.contains(a) != half.contains(b)),
            );
        }
    }

    /// Runs `operation` on the farm of server `number` and returns its result.
    pub fn with_farm<T: Send + 'static>(
        &self,
        number: usize,
        operation: impl FnOnce(&mut Farm, Duration) -> T + Send + 'static,
    ) -> T {
        let (result_sender, receiver) = channel();
        let node = self.nodes[number - 1]
            .as_ref()
            .expect("the daemon is running");
        let operation =
            Box::new(move |farm: &mut Farm, now| drop(result_sender.send(operation(farm, now))));
        node.events.send(Event::Run(operation)).unwrap();
        receiver.recv().expect("the daemon responds")
    }

    pub fn farm_status(&self, number: usize) -> FarmStatus {
        self.with_farm(number, |farm, now| farm.status(now))
    }

    /// Returns the server that receives a client's connection to `port`, according to server
    /// `number`.
    pub fn assigned_server(&self, number: usize, client: SocketAddr, port: u16) -> String {
        let assignments = self.with_farm(number, move |farm, _| {
            farm.find_client_assignments(client.ip(), Some(client.port()))
        });
        assignments
            .into_iter()
            .find(|assignment| assignment.port == port)
            .and_then(|assignment| assignment.server)
            .unwrap_or_default()
    }

    /// Returns the ARP responder, according to server `number`.
    pub fn arp_responder(&self, number: usize) -> String {
        let status = self.farm_status(number);
        status
            .servers
            .into_iter()
            .find(|server| server.answers_arp)
            .map(|server| server.name)
            .unwrap_or_default()
    }

    /// Waits until exactly these servers form one farm that covers all clients, and their filters
    /// reflect that.
    pub fn wait_converged(&self, numbers: &[usize]) {
        let names: Vec<String> = numbers.iter().map(|number| server_name(*number)).collect();
        wait_until("the farm has converged", || {
            let all: Vec<FarmStatus> = numbers
                .iter()
                .map(|number| self.farm_status(*number))
                .collect();
            all.iter().all(|status| {
                let serving: Vec<_> = status
                    .servers
                    .iter()
                    .filter(|server| server.serving && server.share > 0.0)
                    .collect();
                let share: f64 = serving.iter().map(|server| server.share).sum();
                status.epoch == all[0].epoch
                    && serving.iter().map(|server| &server.name).eq(names.iter())
                    && share > 0.999
            }) && numbers
                .iter()
                .all(|number| self.accepts_all_assigned_buckets(*number))
        });
    }

    /// Returns true if the server already accepts its full share of the farm's clients.
    fn accepts_all_assigned_buckets(&self, number: usize) -> bool {
        self.with_farm(number, |farm, _| farm.accepts_all_assigned_buckets())
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        for number in 1..=self.nodes.len() {
            self.peers.lock().unwrap_or_else(|lock| lock.into_inner())[number - 1] = None;
            if let Some(node) = self.nodes[number - 1].take() {
                let _ = node.events.send(Event::Stop);
                let has_stopped = node.daemon.join().is_ok();
                assert!(
                    has_stopped || std::thread::panicking(),
                    "server {number} has panicked"
                );
            }
        }
    }
}

/// Polls until `done` returns true. Panics after a timeout that is far longer than any expected
/// wait.
pub fn wait_until(description: &str, mut done: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !done() {
        assert!(
            Instant::now() < deadline,
            "timed out waiting until {description}"
        );
        std::thread::sleep(Duration::from_millis(10));
    }
}

fn run_daemon(
    mut farm: Farm,
    number: usize,
    inbox: &Receiver<Event>,
    peers: &Peers,
    blocked_links: &BlockedLinks,
    start: Instant,
) {
    loop {
        match inbox.recv_timeout(Duration::from_millis(20)) {
            Ok(Event::Heartbeat(from, bytes)) => {
                if let Err(err) = farm.handle_heartbeat(&from, &bytes, start.elapsed()) {
                    let conflicts = farm.status(start.elapsed()).conflicts;
                    assert!(!conflicts.is_empty(), "invalid heartbeat: {err}");
                }
            }
            Ok(Event::Run(command)) => command(&mut farm, start.elapsed()),
            Ok(Event::Stop) | Err(RecvTimeoutError::Disconnected) => {
                broadcast_heartbeat(
                    &farm.build_leave_heartbeat(start.elapsed()),
                    number,
                    peers,
                    blocked_links,
                );
                return farm.stop().expect("the farm stops");
            }
            Ok(Event::Kill) => return farm.detach(),
            Err(RecvTimeoutError::Timeout) => {}
        }
        for heartbeat in farm.tick(start.elapsed()) {
            broadcast_heartbeat(&heartbeat, number, peers, blocked_links);
        }
    }
}

fn broadcast_heartbeat(heartbeat: &[u8], from: usize, peers: &Peers, blocked_links: &BlockedLinks) {
    let blocked_links = blocked_links.lock().unwrap().clone();
    for (index, peer) in peers.lock().unwrap().iter().enumerate() {
        if index + 1 != from
            && !blocked_links.contains(&(from, index + 1))
            && let Some(peer) = peer
        {
            let _ = peer.send(Event::Heartbeat(server_name(from), heartbeat.to_vec()));
        }
    }
}

/// The test application. Responds to every TCP byte with the server's name and a newline, and to
/// every datagram with the name and the datagram's length.
async fn run_app(name: String, stopped: tokio::sync::oneshot::Receiver<()>, ready: Sender<()>) {
    let any = |port: u16| SocketAddr::new(IpAddr::V6(Ipv6Addr::UNSPECIFIED), port);
    let local = tokio::task::LocalSet::new();
    local.spawn_local({
        let name = name.clone();
        async move {
            for ip in [V4, V6] {
                let name = name.clone();
                tokio::task::spawn_local(async move {
                    // The address may be added after the application has started.
                    let socket = loop {
                        match tokio::net::UdpSocket::bind((ip, DATAGRAMS)).await {
                            Ok(socket) => break socket,
                            Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
                        }
                    };
                    let mut bytes = vec![0; 65_536];
                    while let Ok((length, from)) = socket.recv_from(&mut bytes).await {
                        let _ = socket
                            .send_to(format!("{name} {length}").as_bytes(), from)
                            .await;
                    }
                });
            }
        }
    });
    for port in [BY_IP, BY_PORT] {
        let listener = tokio::net::TcpListener::bind(any(port)).await.unwrap();
        let name = name.clone();
        local.spawn_local(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let name = name.clone();
                tokio::task::spawn_local(async move {
                    let mut byte = [0];
                    while matches!(stream.read(&mut byte).await, Ok(1)) {
                        if stream
                            .write_all(format!("{name}\n").as_bytes())
                            .await
                            .is_err()
                        {
                            return;
                        }
                    }
                });
            }
        });
    }
    ready.send(()).unwrap();
    local.run_until(async { drop(stopped.await) }).await;
}
