//! Who invites: a process of its own, for as long as the invitation is open. It alone knows the code. The daemon hands it the
//! connections of guests and has no other part in this; while no daemon runs, their port is this process'. What the cluster's configuration
//! makes of a guest who has proved the code is decided here too.

use super::exchange::{self, ExchangeError, Lock};
use super::{Code, DOOR, InvitedAs, Inviting, JoinAnswer, JoinRequest, Welcome, encode};
use crate::NodeId;
use crate::config::load::CLUSTER_FILE;
use crate::config::push::{self, FileImage, PushError};
use crate::config::{self, Cluster, NodeConfig, Problem, Quorum};
use crate::net::secure::{MessageKind, Secure};
use crate::net::{Identity, Keys, Message, Serials, Server, limits};
use crossbeam::channel::{Receiver, RecvTimeoutError, Sender, bounded};
use fsrepl::node::handed;
use fsrepl::places::PortSlots;
use fsrepl::report::{Failure, FailureKind};
use fsrepl::wire::KeyRing;
use parking_lot::Mutex;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::{Duration, Instant};

/// News that wait for whoever reads them.
const NEWS: usize = 64;

/// What happens to an invitation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InvitationNews {
    /// Somebody took part without the code. So many more end the invitation; 0: it has ended.
    Guessed {
        /// Who.
        from: IpAddr,
        /// How many more.
        left: u32,
    },
    /// Somebody has the code and cannot be taken in as things are. He may come again.
    Refused {
        /// Who.
        from: IpAddr,
        why: String,
    },
    /// Somebody was given everything, and was gone before he had written it.
    Lost(Newcomer),
    /// A machine has joined.
    Joined(Newcomer),
}

impl InvitationNews {
    /// Of somebody who did not get in: a stable word, who, and a sentence.
    pub fn trouble(&self) -> Option<(&'static str, IpAddr, String)> {
        match self {
            InvitationNews::Guessed { from, left } => Some((
                "wrong_code",
                *from,
                format!("a wrong code came from {from}; {left} more end the invitation"),
            )),
            InvitationNews::Refused { from, why } => Some((
                "refused",
                *from,
                format!("{from} has the code and could not join: {why}"),
            )),
            InvitationNews::Joined(_) | InvitationNews::Lost(_) => None,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Newcomer {
    /// The node's name; a witness': its address.
    pub name: String,
    pub addresses: Vec<IpAddr>,
}

/// How much of an invitation is left. What is answered to a guest is a guess of his until he has proved the code: he need not say that he
/// was wrong.
#[derive(Debug)]
struct Left {
    guesses: u32,
    open: u32,
    /// Who has proved the code and is being taken in.
    guests: u32,
    used: bool,
}

impl Left {
    /// Whether somebody may be answered.
    fn begin(&mut self) -> bool {
        let may = !self.used && self.guesses > 0;
        if may {
            self.guesses -= 1;
            self.open += 1;
        }
        may
    }

    /// What came of it; how many guesses there are now, those included that others are at.
    fn end(&mut self, proved: bool) -> u32 {
        self.open -= 1;
        self.guesses += u32::from(proved);
        self.guesses + self.open
    }
}

struct JoinHandler {
    config: PathBuf,
    me: NodeId,
    role: InvitedAs,
    hello: Vec<u8>,
    lock: Lock,
    left: Mutex<Left>,
    /// One guest after the other: the second one finds the invitation used.
    taking: Mutex<()>,
    places: Arc<PortSlots>,
    news: Sender<InvitationNews>,
    closed: AtomicBool,
}

/// An open invitation, until it is dropped.
pub struct Host {
    code: Code,
    address: SocketAddr,
    desk: Arc<JoinHandler>,
    door: handed::Receiver,
    news: Receiver<InvitationNews>,
    _server: Option<Server>,
}

fn cannot(why: impl std::fmt::Display, cure: &str) -> Failure {
    Failure::new(FailureKind::Failed, "cannot invite", why.to_string(), cure)
}

/// The node that this machine is; `name`: what its daemon says.
fn own<'a>(cluster: &'a Cluster, name: Option<&str>) -> Result<&'a NodeConfig, Failure> {
    let here = || match config::check::nodes_here(cluster).as_slice() {
        [one] => Some(*one),
        _ => None,
    };
    name.map_or_else(here, |name| cluster.node(name))
        .ok_or_else(|| {
            let why = "no node of cluster.toml, or several, have their addresses on this machine";
            cannot(
                why,
                "correct the addresses there, or start the daemon with --node first",
            )
        })
}

impl Host {
    /// Opens one to the cluster whose configuration is in `config`. `node`: which of its nodes this is, where that is known. `daemon`: it runs,
    /// and answers on the port.
    ///
    /// # Errors
    /// The configuration or its keys cannot be read, this machine is none of its nodes, or no connections can be taken.
    pub fn open(
        config: &Path,
        run: &Path,
        role: InvitedAs,
        node: Option<&str>,
        daemon: bool,
    ) -> Result<Host, Failure> {
        let cluster = config::load_cluster(config).map_err(|problems| {
            let cure = "make a cluster with `understudy init`, or correct its file";
            Failure::new(
                FailureKind::Usage,
                "cannot invite",
                Problem::first(&problems),
                cure,
            )
        })?;
        let me = own(&cluster, node)?;
        // Before anybody types a code: what could not be given to him.
        keys(config, &cluster).map_err(|why| cannot(why, "see `understudy config check`"))?;
        let code = Code::draw();
        let lock = Lock::of(&code)
            .map_err(|why| cannot(why, "see that the machine gives random numbers"))?;
        let networks: Vec<IpAddr> = me
            .networks
            .iter()
            .map(|network| network.advertise)
            .collect();
        let address = SocketAddr::new(networks[0], cluster.ports.control);
        let hello = encode(&Inviting {
            cluster: cluster.name.clone(),
            node: me.name.clone(),
            role,
            networks,
        });
        std::fs::create_dir_all(run).map_err(|why| cannot(why, "name another --run"))?;
        let door = handed::Receiver::bind(run, DOOR)
            .map_err(|why| cannot(why, "see that the run directory can be written"))?;
        let (sender, news) = bounded(NEWS);
        let desk = Arc::new(JoinHandler {
            config: config.to_owned(),
            me: me.id,
            role,
            hello,
            lock,
            left: Mutex::new(Left {
                guesses: limits::GUESSES,
                open: 0,
                guests: 0,
                used: false,
            }),
            taking: Mutex::default(),
            places: PortSlots::new(limits::GUESTS, limits::GUESTS_EACH),
            news: sender,
            closed: AtomicBool::new(false),
        });
        let server = if daemon {
            None
        } else {
            Some(serve(&cluster, me, run)?)
        };
        let (answering, taking) = (
            desk.clone(),
            door.try_clone().map_err(|why| cannot(why, "try again"))?,
        );
        let thread = std::thread::Builder::new().name("invitation".into());
        thread
            .spawn(move || answering.open(&taking))
            .map_err(|why| cannot(why, "try again"))?;
        Ok(Host {
            code,
            address,
            desk,
            door,
            news,
            _server: server,
        })
    }

    /// What the guest has to know.
    pub fn code(&self) -> &Code {
        &self.code
    }

    /// Where he finds this node.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The same as he has to write it.
    pub fn address_in_words(&self) -> String {
        if self.address.port() == config::Ports::default().control {
            self.address.ip().to_string()
        } else {
            self.address.to_string()
        }
    }

    /// Waits for the guest. `tell` hears what else happens.
    ///
    /// # Errors
    /// `TimedOut` when nobody came, `Refused` after too many wrong codes, `Failed` when no connections can be taken any more.
    pub fn wait(
        &self,
        patience: Duration,
        mut tell: impl FnMut(&InvitationNews),
    ) -> Result<Newcomer, Failure> {
        let until = Instant::now() + patience.min(limits::INVITATION);
        let ended = |kind, why: String| {
            Failure::new(
                kind,
                "nobody has joined",
                why,
                "say `understudy invite` again for another code",
            )
        };
        loop {
            let news = match self
                .news
                .recv_timeout(until.saturating_duration_since(Instant::now()))
            {
                Ok(news) => news,
                Err(RecvTimeoutError::Timeout) => {
                    return Err(ended(
                        FailureKind::TimedOut,
                        "the time of the invitation is over".into(),
                    ));
                }
                Err(RecvTimeoutError::Disconnected) => {
                    return Err(ended(
                        FailureKind::Failed,
                        "no connections can be taken".into(),
                    ));
                }
            };
            tell(&news);
            match news {
                InvitationNews::Joined(joined) => return Ok(joined),
                InvitationNews::Guessed { from, left: 0 } => {
                    let why = format!(
                        "{} wrong codes came, the last one from {from}; nothing was given to anybody",
                        limits::GUESSES
                    );
                    return Err(ended(FailureKind::Refused, why));
                }
                InvitationNews::Lost(joined) => {
                    let why = format!(
                        "{} was given everything, and was gone before it said that it has it on its disk",
                        joined.name
                    );
                    let cure = "look at that machine; then invite it once more";
                    return Err(Failure::new(
                        FailureKind::Failed,
                        "the invitation is used",
                        why,
                        cure,
                    ));
                }
                InvitationNews::Guessed { .. } | InvitationNews::Refused { .. } => {}
            }
        }
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        self.desk.closed.store(true, SeqCst);
        self.desk.left.lock().used = true;
        self.door.close();
    }
}

/// The port of the daemon that does not run: guests are handed over as it would do it, others are told.
fn serve(cluster: &Cluster, me: &NodeConfig, run: &Path) -> Result<Server, Failure> {
    let keys = Keys::new(crate::engine::ring(&cluster.key_file)?);
    let run = run.to_owned();
    let replication = Arc::new(move |module: &str, stream: TcpStream| {
        if module == DOOR {
            // Closed otherwise: there is no room for more.
            let _ = handed::hand(&run, DOOR, &stream);
        }
    });
    let away = Message::Error {
        code: "no_daemon".into(),
        reason: "no daemon runs on this node yet, only an invitation".into(),
    };
    let handler = Arc::new(move |_: &_, _| away.encode());
    let identity = Identity::node(&cluster.name, me.id, &me.name).serial(me.serial);
    Server::start(
        &me.binds(cluster.ports.control),
        &[],
        identity,
        (keys, Serials::default()),
        handler,
        replication,
    )
    .map_err(|why| cannot(why, "end what holds the port, or start the daemon"))
}

impl JoinHandler {
    fn open(self: &Arc<JoinHandler>, door: &handed::Receiver) {
        loop {
            let next = door.next();
            if self.closed.load(SeqCst) {
                return;
            }
            let Ok(stream) = next else { continue };
            let Some((from, place)) = stream
                .peer_addr()
                .ok()
                .and_then(|from| Some((from.ip(), self.places.take(from.ip(), &stream)?)))
            else {
                continue;
            };
            let desk = self.clone();
            // Without a thread for him he is turned away, and tries again.
            let _ = std::thread::Builder::new()
                .name("guest".into())
                .spawn(move || {
                    desk.meet(stream, from);
                    drop(place);
                });
        }
    }

    fn meet(&self, stream: TcpStream, from: IpAddr) {
        let deadline = Instant::now() + limits::PROOF;
        match exchange::host(
            stream,
            &self.lock,
            || self.left.lock().begin(),
            &self.hello,
            deadline,
        ) {
            Ok(secure) => {
                {
                    let mut left = self.left.lock();
                    left.end(true);
                    left.guests += 1;
                }
                if let Err(why) = self.receive(secure, from) {
                    tracing::debug!(%from, %why, "a guest has gone");
                }
                self.left.lock().guests -= 1;
            }
            Err(ExchangeError::Wrong) => {
                let (left, is_busy) = {
                    let mut all = self.left.lock();
                    (all.end(false), all.used || all.guests > 0)
                };
                // Wrong codes do not end it beneath somebody who has the right one.
                if left > 0 || !is_busy {
                    self.tell(InvitationNews::Guessed { from, left });
                }
            }
            Err(why) => tracing::debug!(%from, %why, "a connection that was none of a guest"),
        }
    }

    /// Somebody who has the code.
    fn receive(&self, mut secure: Secure, from: IpAddr) -> Result<(), ExchangeError> {
        let arrival: JoinRequest =
            exchange::receive(&mut secure, Instant::now() + limits::ARRIVAL)?;
        let joined = {
            let _alone = self.taking.lock();
            let mut answer = self.judge(&arrival);
            let mut bytes = encode(&answer);
            if bytes.len() > limits::MESSAGE {
                let why = format!(
                    "the configuration is larger than {} MiB",
                    limits::MESSAGE >> 20
                );
                answer = JoinAnswer::Refused {
                    why,
                    cure: "keep what is no configuration outside the modules' folders".into(),
                };
                bytes = encode(&answer);
            }
            let joined = match answer {
                JoinAnswer::Welcome(welcome) => {
                    self.left.lock().used = true;
                    Some(Newcomer {
                        name: welcome.name,
                        addresses: arrival.addresses,
                    })
                }
                JoinAnswer::Refused { why, .. } => {
                    self.tell(InvitationNews::Refused { from, why });
                    None
                }
            };
            let sent = secure.send(
                MessageKind::Answer,
                0,
                &bytes,
                Instant::now() + limits::ARRIVAL,
            );
            if let (Err(_), Some(joined)) = (&sent, &joined) {
                self.tell(InvitationNews::Lost(joined.clone()));
            }
            sent?;
            joined
        };
        let Some(joined) = joined else { return Ok(()) };
        let written = secure.recv(Instant::now() + limits::ARRIVAL);
        self.tell(if written.is_ok() {
            InvitationNews::Joined(joined)
        } else {
            InvitationNews::Lost(joined)
        });
        Ok(())
    }

    fn judge(&self, arrival: &JoinRequest) -> JoinAnswer {
        if self.left.lock().used {
            return JoinAnswer::Refused {
                why: "the invitation was used by another machine".into(),
                cure: "ask for another one".into(),
            };
        }
        let admitted = match self.role {
            InvitedAs::Node => admit_node(&self.config, self.me, arrival),
            InvitedAs::Witness => admit_witness(&self.config, arrival),
        };
        admitted.map_or_else(
            |(why, cure)| JoinAnswer::Refused { why, cure },
            JoinAnswer::Welcome,
        )
    }

    fn tell(&self, news: InvitationNews) {
        // Nobody reads any more when the invitation has ended.
        let _ = self.news.try_send(news);
    }
}

/// Where a witness listens.
pub const WITNESS_PORT: u16 = 7409;
/// The file of its key, beside `cluster.toml`.
const WITNESS_KEY: &str = "witness.key";

/// Why not, and what to do.
type JoinRefusal = (String, String);

fn refusal(why: impl std::fmt::Display, cure: impl Into<String>) -> JoinRefusal {
    (why.to_string(), cure.into())
}

fn load(dir: &Path) -> Result<Cluster, JoinRefusal> {
    config::load_cluster(dir)
        .map_err(|problems| refusal(Problem::first(&problems), "correct it on the inviting node"))
}

/// The keys that every node has.
pub fn keys(dir: &Path, cluster: &Cluster) -> Result<Vec<FileImage>, PushError> {
    let witness = match &cluster.quorum {
        Some(Quorum::Witness { key_file, .. }) => Some(key_file),
        _ => None,
    };
    std::iter::once(&cluster.key_file)
        .chain(witness)
        .map(|path| push::key(dir, path))
        .collect()
}

/// A node: a new one, or one that is in the file already and comes for what it needs.
pub(super) fn admit_node(
    dir: &Path,
    me: NodeId,
    arrival: &JoinRequest,
) -> Result<Welcome, JoinRefusal> {
    let cluster = load(dir)?;
    let host = &cluster.nodes[usize::from(me.0)];
    let has = |node: &&NodeConfig| {
        node.networks
            .iter()
            .any(|network| arrival.addresses.contains(&network.advertise))
    };
    let name = match cluster.nodes.iter().find(has) {
        Some(node) if node.id == me => {
            return Err(refusal(
                format!("it comes from an address of {} itself", node.name),
                "say `understudy join` on the other machine, with --address where it has several",
            ));
        }
        Some(node) if arrival.name.as_ref().is_some_and(|name| *name != node.name) => {
            return Err(refusal(
                format!("its address is that of node {} in cluster.toml", node.name),
                "leave --name out",
            ));
        }
        Some(node) => node.name.clone(),
        None => {
            if arrival.addresses.len() != host.networks.len() {
                let why = format!(
                    "it named {} addresses, and {} has {}",
                    arrival.addresses.len(),
                    host.name,
                    host.networks.len()
                );
                return Err(refusal(
                    why,
                    "name one for each network with --address, in the same order",
                ));
            }
            if let Some(address) = arrival
                .addresses
                .iter()
                .find(|address| !is_elsewhere(**address, host))
            {
                let why = format!(
                    "{address} is no address at which {} would find another machine",
                    host.name
                );
                return Err(refusal(
                    why,
                    "name the address that other machines reach it at with --address",
                ));
            }
            let name = free(&cluster, arrival)?;
            let like = &host.networks;
            config::edit::node(dir, &name, &arrival.addresses, like)
                .map_err(|why| refusal(why, "correct it on the inviting node"))?;
            name
        }
    };
    let cannot = |why: PushError| refusal(why, "correct it on the inviting node");
    let cluster = load(dir)?;
    Ok(Welcome {
        name,
        files: push::pack(dir).map_err(cannot)?,
        keys: keys(dir, &cluster).map_err(cannot)?,
    })
}

/// Whether another machine can have this address. Two nodes on one machine would end its daemon, which would not know which one it is.
fn is_elsewhere(address: IpAddr, host: &NodeConfig) -> bool {
    let apart = address.is_loopback()
        && host
            .networks
            .iter()
            .any(|network| network.advertise.is_loopback());
    let nobody = address.is_unspecified()
        || address.is_multicast()
        || address == IpAddr::V4(Ipv4Addr::BROADCAST);
    // The way to one's own address begins there.
    let is_here = || super::address_towards(address).is_ok_and(|own| own == address);
    !nobody && (apart || !address.is_loopback() && !is_here())
}

/// The name that was asked for, else that of the machine, with a number where fresh machines are all called the same.
fn free(cluster: &Cluster, arrival: &JoinRequest) -> Result<String, JoinRefusal> {
    if let Some(name) = &arrival.name {
        return match cluster.node(name) {
            Some(_) => Err(refusal(
                format!("there is a node {name} with other addresses"),
                "take another --name; is it to be replaced: `understudy node replace`",
            )),
            None => Ok(name.clone()),
        };
    }
    let host = super::as_node(&arrival.host, cluster.nodes.len() + 1);
    let numbered = (2..).map(|number| format!("{host}-{number}"));
    Ok(std::iter::once(host.clone())
        .chain(numbered)
        .find(|name| cluster.node(name).is_none())
        .unwrap_or(host))
}

/// The witness: it gets a key of its own, and the nodes learn where it is.
pub(super) fn admit_witness(dir: &Path, arrival: &JoinRequest) -> Result<Welcome, JoinRefusal> {
    let cluster = load(dir)?;
    let address = arrival
        .addresses
        .first()
        .ok_or_else(|| refusal("it named no address", "name one with --address"))?;
    let host = cluster
        .nodes
        .first()
        .ok_or_else(|| refusal("the cluster has no node", "correct cluster.toml"))?;
    if !is_elsewhere(*address, host)
        || cluster.nodes.iter().any(|node| {
            node.networks
                .iter()
                .any(|network| network.advertise == *address)
        })
    {
        return Err(refusal(
            format!("{address} is a node of the cluster, or no other machine's address"),
            "a witness is a third machine: it has to stay when a node goes",
        ));
    }
    let file = match &cluster.quorum {
        Some(Quorum::Witness {
            address: known,
            key_file,
        }) if known.ip() == *address => key_file.clone(),
        Some(_) => {
            let cure = format!("remove [quorum] from {CLUSTER_FILE} on the inviting node first");
            return Err(refusal("cluster.toml names another quorum", cure));
        }
        None => {
            let file = dir.join(WITNESS_KEY);
            if !file.exists() {
                KeyRing::generate_file(&file)
                    .map_err(|why| refusal(why, "see that the configuration can be written"))?;
            }
            let listens = SocketAddr::new(*address, WITNESS_PORT);
            config::edit::witness(dir, listens, WITNESS_KEY)
                .map_err(|why| refusal(why, "correct it on the inviting node"))?;
            file
        }
    };
    let key =
        push::key(dir, &file).map_err(|why| refusal(why, "correct it on the inviting node"))?;
    let path = format!("{}.key", cluster.name);
    Ok(Welcome {
        name: format!("the witness at {address}"),
        files: Vec::new(),
        keys: vec![FileImage { path, ..key }],
    })
}
