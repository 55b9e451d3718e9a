//! Who joins: proves the code, says who it is, and writes what it is given.

use super::exchange::{self, ExchangeError};
use super::{Code, DOOR, InvitedAs, Inviting, JoinAnswer, JoinRequest, Welcome, encode, host};
use crate::config::load::CLUSTER_FILE;
use crate::config::push;
use crate::net::secure::{MessageKind, Secure};
use crate::net::{connect_replication, limits};
use fsrepl::report::{Failure, FailureKind};
use fsrepl::wire::KeyRing;
use std::fs::{self, DirBuilder};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Keys of a witness, below the configuration.
pub const WITNESS: &str = "witness";

/// How often an invitation that does not answer is asked, and how long is waited in between.
const KNOCKS: u32 = 4;
const PAUSE: Duration = Duration::from_millis(250);

#[derive(Clone, Debug)]
pub struct JoinOptions {
    /// Where `understudy invite` was said.
    pub to: SocketAddr,
    /// What it printed.
    pub code: Code,
    /// The name of this node; none: that of the machine.
    pub name: Option<String>,
    /// Its addresses, in the order of networks; none: those from which the inviting node is reached.
    pub addresses: Vec<IpAddr>,
    /// Where the configuration goes.
    pub config: PathBuf,
    /// What is there may give way.
    pub replace: bool,
}

/// What this machine is now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Joined {
    Node {
        cluster: String,
        name: String,
    },
    Witness {
        cluster: String,
        /// Where it has to listen.
        listen: SocketAddr,
        /// The directory with its keys.
        keys: PathBuf,
    },
}

fn cannot(kind: FailureKind, why: impl std::fmt::Display, cure: impl Into<String>) -> Failure {
    Failure::new(kind, "cannot join", why.to_string(), cure)
}

/// Joins. Nothing is written before everything has arrived and was found sound.
///
/// # Errors
/// The host is not reached or refuses, the code is wrong, this machine belongs to a cluster already, or cannot write what it is given.
pub fn join(options: &JoinOptions) -> Result<Joined, Failure> {
    let (mut secure, hello) = knock(options.to, &options.code)?;
    let odd = |why: String| {
        cannot(
            FailureKind::Failed,
            why,
            "use the same version of understudy on both machines",
        )
    };
    let host: Inviting = rmp_serde::from_slice(&hello).map_err(|why| odd(why.to_string()))?;
    must_be_free(options, &host)?;
    let arrival = JoinRequest {
        name: options.name.clone(),
        host: super::host_name(),
        addresses: if options.addresses.is_empty() {
            own_addresses(&host.networks)?
        } else {
            options.addresses.clone()
        },
    };
    let deadline = Instant::now() + limits::ARRIVAL;
    let broken = |why: ExchangeError| {
        cannot(
            FailureKind::Failed,
            format!("{why}; nothing was written here"),
            "ask for another invitation",
        )
    };
    secure
        .send(MessageKind::Request, 0, &encode(&arrival), deadline)
        .map_err(|why| broken(why.into()))?;
    let welcome = match exchange::receive(&mut secure, deadline).map_err(broken)? {
        JoinAnswer::Welcome(welcome) => welcome,
        JoinAnswer::Refused { why, cure } => {
            return Err(cannot(
                FailureKind::Refused,
                format!("{}: {why}", host.node),
                format!("{cure}; the code is still good"),
            ));
        }
    };
    let joined = take(options, &host, &arrival, welcome)?;
    // The inviting node only wants to hear that it is done.
    let _ = secure.send(MessageKind::Request, 1, &[], Instant::now() + limits::PROOF);
    Ok(joined)
}

/// Proves the code. Where nobody answers it is tried again: others may be knocking, and that costs no guess.
fn knock(at: SocketAddr, code: &Code) -> Result<(Secure, Vec<u8>), Failure> {
    let mut tries = 1..KNOCKS;
    loop {
        let stream = connect_replication(&[at], DOOR).map_err(|why| {
            let cure = format!(
                "say `understudy invite` on {}, and see that its port {} is open for this machine",
                at.ip(),
                at.port()
            );
            cannot(FailureKind::Unreachable, why, cure)
        })?;
        match exchange::guest(stream, code, Instant::now() + limits::PROOF) {
            Err(why) if is_nobody(&why) && tries.next().is_some() => std::thread::sleep(PAUSE),
            outcome => return outcome.map_err(|why| explain(&why, at)),
        }
    }
}

/// Closed without a word.
fn is_nobody(why: &ExchangeError) -> bool {
    use ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    matches!(why, ExchangeError::Io(error) if matches!(error.kind(), UnexpectedEof | ConnectionReset | BrokenPipe))
}

fn explain(why: &ExchangeError, at: SocketAddr) -> Failure {
    let again = format!("say `understudy invite` on {} for another code", at.ip());
    match why {
        ExchangeError::Wrong => cannot(
            FailureKind::Refused,
            "the code is wrong, or somebody stands between the two machines",
            "look at the code again; after a few wrong ones the invitation ends",
        ),
        ExchangeError::Over => cannot(FailureKind::Refused, why, again),
        _ if is_nobody(why) => cannot(
            FailureKind::Refused,
            format!(
                "nobody invites at {at}: the invitation is over, or was made on another machine"
            ),
            again,
        ),
        _ => cannot(FailureKind::Failed, why, again),
    }
}

/// Before anything is asked for that could not be put down.
fn must_be_free(options: &JoinOptions, host: &Inviting) -> Result<(), Failure> {
    let place = match host.role {
        InvitedAs::Node => options.config.join(CLUSTER_FILE),
        InvitedAs::Witness => options
            .config
            .join(WITNESS)
            .join(format!("{}.key", host.cluster)),
    };
    if options.replace || !place.exists() {
        return Ok(());
    }
    let why = format!(
        "{} is there already; nothing was changed, and the code is still good",
        place.display()
    );
    Err(cannot(
        FailureKind::Refused,
        why,
        "if it may give way: say the same with --replace; what was there is kept beside it",
    ))
}

/// From where the inviting node is reached, on each of its networks.
fn own_addresses(networks: &[IpAddr]) -> Result<Vec<IpAddr>, Failure> {
    let found: io::Result<Vec<IpAddr>> = networks
        .iter()
        .map(|to| super::address_towards(*to))
        .collect();
    let found = found.map_err(|why| {
        cannot(
            FailureKind::Failed,
            format!("no way to a network of the cluster ({why})"),
            "name this machine's addresses with --address",
        )
    })?;
    match found
        .iter()
        .enumerate()
        .find(|(at, address)| found[..*at].contains(address))
    {
        Some((at, _)) => {
            let why = format!(
                "this machine has no address of its own on network {} of the cluster ({})",
                at + 1,
                networks[at]
            );
            Err(cannot(
                FailureKind::Refused,
                why,
                "give it one, or name its addresses with --address",
            ))
        }
        None => Ok(found),
    }
}

fn take(
    options: &JoinOptions,
    host: &Inviting,
    arrival: &JoinRequest,
    welcome: Welcome,
) -> Result<Joined, Failure> {
    let failed = |why: String| {
        cannot(
            FailureKind::Failed,
            format!("{why}; what was here before is unchanged"),
            format!(
                "correct that, then ask {} for another invitation",
                host.node
            ),
        )
    };
    match host.role {
        InvitedAs::Node => {
            let bare = !options.config.join(CLUSTER_FILE).exists();
            DirBuilder::new()
                .mode(0o755)
                .recursive(true)
                .create(&options.config)
                .map_err(|why| failed(why.to_string()))?;
            push::unpack_with(&options.config, &welcome.files, &welcome.keys)
                .map_err(|why| failed(why.to_string()))?;
            if bare {
                // Where there was nothing, nothing is kept. It stays if it is not empty.
                let _ = options.config.file_name().map(|name| {
                    fs::remove_dir(
                        options
                            .config
                            .with_file_name(format!("{}.previous", name.display())),
                    )
                });
            }
            Ok(Joined::Node {
                cluster: host.cluster.clone(),
                name: welcome.name,
            })
        }
        InvitedAs::Witness => {
            let keys = options.config.join(WITNESS);
            for key in &welcome.keys {
                keep_key(&keys, &host.cluster, &key.bytes)
                    .map_err(|why| failed(why.to_string()))?;
            }
            let address = arrival
                .addresses
                .first()
                .copied()
                .ok_or_else(|| failed("it has no address".into()))?;
            Ok(Joined::Witness {
                cluster: host.cluster.clone(),
                listen: SocketAddr::new(address, host::WITNESS_PORT),
                keys,
            })
        }
    }
}

/// Under its name only when it is whole and sound.
fn keep_key(keys: &Path, cluster: &str, bytes: &[u8]) -> io::Result<()> {
    if !crate::config::is_name(cluster) {
        return Err(io::Error::new(
            ErrorKind::InvalidData,
            "the cluster's name is none",
        ));
    }
    DirBuilder::new().mode(0o700).recursive(true).create(keys)?;
    let next = keys.join(format!(".{cluster}.next"));
    crate::durable::replace(&next, bytes)?;
    if let Err(why) = KeyRing::load(&next) {
        let _ = fs::remove_file(&next);
        return Err(io::Error::new(ErrorKind::InvalidData, why.to_string()));
    }
    let place = keys.join(format!("{cluster}.key"));
    if place.exists() {
        // Hidden: the witness would take it for another cluster's.
        fs::rename(&place, keys.join(format!(".{cluster}.key.previous")))?;
    }
    fs::rename(&next, &place)
}
