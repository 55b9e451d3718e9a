//! `cluster.toml`: the same file on every node.

use crate::NodeId;
use crate::heartbeat::Profile;
use crate::quorum::QuorumKind;
use serde::{Deserialize, Serialize};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

#[derive(Clone, Debug, PartialEq)]
pub struct Cluster {
    pub name: String,
    /// Key of all traffic between its nodes.
    pub key_file: PathBuf,
    /// Times of detection.
    pub profile: Profile,
    /// Its nodes; [`NodeId`] is the place in this list.
    pub nodes: Vec<NodeConfig>,
    /// Who decides between isolated nodes; none: nobody, and the operator has not said that this is meant.
    pub quorum: Option<Quorum>,
    /// Where nodes listen.
    pub ports: Ports,
    /// What is answered over HTTP.
    pub http: Http,
    /// A command that makes sure that another node is off.
    pub fence: Option<Fence>,
    /// Who is told of changes of role.
    pub notify: Notify,
    /// Digest of the file, for comparing nodes.
    pub digest: String,
}

#[derive(Clone, Debug, PartialEq)]
pub struct NodeConfig {
    /// Its place in the file.
    pub id: NodeId,
    /// Its name: what `--node` takes.
    pub name: String,
    /// Where it is reached, in the order of networks, which is the same on all nodes.
    pub networks: Vec<Network>,
    /// Which server of that name: 0 is the first, `understudy node replace` gives its successor a higher one.
    pub serial: u32,
}

/// A node on one network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Network {
    /// Where the node itself listens; usually the same as `advertise`.
    pub bind: IpAddr,
    /// Where others reach it.
    pub advertise: IpAddr,
    /// Heartbeats travel here.
    pub heartbeat: bool,
    /// Replication may travel here.
    pub replication: bool,
}

/// Who decides between isolated nodes. Also what engines are told at their start ([`crate::engine::EngineSpec`]).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Quorum {
    /// Our witness.
    Witness {
        /// Where.
        address: SocketAddr,
        /// Authorises voting and nothing else.
        key_file: PathBuf,
    },
    /// An address that answers pings.
    Tiebreaker {
        /// Usually the router.
        address: IpAddr,
    },
    /// An etcd that is there for others too.
    Etcd(Etcd),
    /// Nobody: both go on, and the operator knows it.
    #[serde(rename = "none")]
    Nobody,
}

/// How an etcd is reached.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Etcd {
    /// Its members, each tried in turn.
    pub endpoints: Vec<SocketAddr>,
    /// PEM: who vouches for the members. None: without TLS.
    pub ca: Option<PathBuf>,
    /// PEM: this node's certificate and its private key, where the members want one.
    pub identity: Option<(PathBuf, PathBuf)>,
    /// A user of etcd, and the file with the password.
    pub login: Option<(String, PathBuf)>,
}

impl Etcd {
    /// What nobody else may read.
    pub fn secrets(&self) -> impl Iterator<Item = &PathBuf> {
        self.identity
            .iter()
            .map(|(_, key)| key)
            .chain(self.login.iter().map(|(_, password)| password))
    }

    /// Every file that a node needs for it.
    pub fn files(&self) -> impl Iterator<Item = &PathBuf> {
        self.ca
            .iter()
            .chain(self.identity.iter().map(|(certificate, _)| certificate))
            .chain(self.secrets())
    }
}

impl Quorum {
    /// For the decisions: etcd holds what the witness would, by the same rules.
    pub fn kind(&self) -> QuorumKind {
        match self {
            Quorum::Witness { .. } | Quorum::Etcd(_) => QuorumKind::Witness,
            Quorum::Tiebreaker { .. } => QuorumKind::Tiebreaker,
            Quorum::Nobody => QuorumKind::None,
        }
    }

    /// As it is called in the configuration.
    pub fn name(&self) -> &'static str {
        match self {
            Quorum::Witness { .. } => "witness",
            Quorum::Etcd(_) => "etcd",
            Quorum::Tiebreaker { .. } => "tiebreaker",
            Quorum::Nobody => "none",
        }
    }

    /// For sentences.
    pub fn words(&self) -> &'static str {
        if let Quorum::Etcd(_) = self {
            "etcd"
        } else {
            self.kind().words()
        }
    }
}

/// Ports of every node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ports {
    /// UDP.
    pub heartbeat: u16,
    /// TCP: control and replication of all modules.
    pub control: u16,
    /// TCP.
    pub http: u16,
    /// TCP: the console; 0: none.
    pub console: u16,
}

impl Default for Ports {
    fn default() -> Ports {
        Ports {
            heartbeat: 7400,
            control: 7400,
            http: 7480,
            console: 7482,
        }
    }
}

/// HTTP beyond the public health answer.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Http {
    /// `/metrics` and `/api` from other hosts too; only with TLS and a token.
    pub tls: Option<Tls>,
}

/// What other hosts need.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tls {
    /// Port of the protected server.
    pub port: u16,
    /// PEM.
    pub certificate: PathBuf,
    /// PEM.
    pub key: PathBuf,
    /// File with the token that clients send as `Authorization: Bearer`.
    pub token_file: PathBuf,
}

/// Makes sure that a node is off before another takes over.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fence {
    /// Program and arguments; gets `UNDERSTUDY_NODE` (the node to be switched off) and `UNDERSTUDY_MODULE`.
    pub command: Vec<String>,
    /// Longest that it may take; a failure or a time out is reported and the takeover does not happen.
    pub timeout: std::time::Duration,
    /// Without a quorum, how much longer the node that is listed later waits before it fences.
    pub delay: std::time::Duration,
}

/// Who is told.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Notify {
    /// Program and arguments; gets the notice in `UNDERSTUDY_*` and as JSON on its input.
    pub command: Option<Vec<String>>,
    /// Gets the notice by POST.
    pub webhook: Option<String>,
    /// What it gets, with names in braces; JSON of everything unless given.
    pub webhook_body: Option<String>,
    /// Who gets it as a mail.
    pub mail: Option<Smtp>,
}

/// Mail, by SMTP with TLS.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Smtp {
    /// `smtps://` or `smtp://`, with user and password if it wants them.
    pub server: String,
    /// Its sender.
    pub from: String,
    /// Who gets it.
    pub to: Vec<String>,
}

impl NodeConfig {
    /// Where it listens on this port.
    pub fn binds(&self, port: u16) -> Vec<SocketAddr> {
        let mut binds: Vec<_> = self
            .networks
            .iter()
            .map(|network| SocketAddr::new(network.bind, port))
            .collect();
        binds.sort_unstable();
        binds.dedup();
        binds
    }
}

impl Cluster {
    /// Returns the fence agent if it decides between isolated nodes, which it does without a quorum.
    pub fn arbitrating_fence(&self) -> Option<&Fence> {
        let has_no_quorum = matches!(self.quorum, None | Some(Quorum::Nobody));
        self.fence.as_ref().filter(|_| has_no_quorum)
    }

    /// The node of that name.
    pub fn node(&self, name: &str) -> Option<&NodeConfig> {
        self.nodes.iter().find(|node| node.name == name)
    }

    /// Its name, for sentences.
    pub fn name_of(&self, id: NodeId) -> &str {
        self.nodes
            .get(usize::from(id.0))
            .map_or("?", |node| &node.name)
    }

    /// Which server of its name it is here; 0: the first one.
    pub fn serial_of(&self, id: NodeId) -> u32 {
        self.nodes
            .get(usize::from(id.0))
            .map_or(0, |node| node.serial)
    }
}
