//! How a machine joins a cluster without anybody copying keys. A short code goes from person to person; under its protection the key and
//! the configuration go from machine to machine. Why it is done this way: docs/adr/0039; the bytes: docs/wire.md.
//!
//! - [`Code`]: what people say to each other, and `exchange`: what that is worth on a connection;
//! - [`host`]: who invites, and what the cluster's configuration makes of a guest;
//! - [`guest`]: who joins.

#[doc(hidden)] // Public only for the fuzz targets.
pub mod exchange;
pub mod guest;
pub mod host;
#[cfg(test)]
mod tests;

use crate::config::is_name;
use crate::config::push::FileImage;
use crate::net::limits;
use opaque_ke::rand::Rng;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::str::FromStr;

/// What the connections of guests name in place of a module, which cannot be called that: the daemon hands them to who invites, as it
/// hands others to engines.
const DOOR: &str = ":invitation";

/// The digits of an invitation.
#[derive(Clone, PartialEq, Eq)]
pub struct Code(String);

impl Code {
    /// A new one.
    fn draw() -> Code {
        let digits = limits::CODE as u32;
        Code(format!(
            "{:0width$}",
            exchange::Random.gen_range(0..10_u64.pow(digits)),
            width = limits::CODE
        ))
    }

    fn bytes(&self) -> &[u8] {
        self.0.as_bytes()
    }
}

/// In two halves, as one says a telephone number.
impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (first, second) = self.0.split_at(limits::CODE / 2);
        write!(f, "{first}-{second}")
    }
}

impl fmt::Debug for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Code")
    }
}

impl FromStr for Code {
    type Err = String;

    fn from_str(word: &str) -> Result<Code, String> {
        let digits: String = word
            .chars()
            .filter(|c| !c.is_whitespace() && *c != '-')
            .collect();
        let sound =
            digits.len() == limits::CODE && digits.bytes().all(|byte| byte.is_ascii_digit());
        if sound {
            Ok(Code(digits))
        } else {
            Err(format!(
                "expected the {} digits that `understudy invite` printed",
                limits::CODE
            ))
        }
    }
}

/// As what a machine is invited.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum InvitedAs {
    /// Runs modules.
    Node,
    /// Votes when nodes have lost each other, and never gets the cluster's key.
    Witness,
}

/// The host's hello.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[doc(hidden)] // Public only for the fuzz targets.
pub struct Inviting {
    cluster: String,
    node: String,
    role: InvitedAs,
    /// Where the inviting node is reached, in the order of networks: the guest has an address on each.
    networks: Vec<IpAddr>,
}

/// Who comes.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[doc(hidden)] // Public only for the fuzz targets.
pub struct JoinRequest {
    /// The name that the operator wants for it.
    name: Option<String>,
    /// What the machine calls itself.
    host: String,
    /// Its addresses, in the order of the host's networks.
    addresses: Vec<IpAddr>,
}

/// To an [`JoinRequest`].
#[derive(Clone, Debug, Serialize, Deserialize)]
#[doc(hidden)] // Public only for the fuzz targets.
pub enum JoinAnswer {
    Welcome(Welcome),
    Refused { why: String, cure: String },
}

/// What a guest is given.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[doc(hidden)] // Public only for the fuzz targets.
pub struct Welcome {
    /// What it is called from now on.
    name: String,
    files: Vec<FileImage>,
    keys: Vec<FileImage>,
}

fn encode(message: &impl Serialize) -> Vec<u8> {
    rmp_serde::to_vec_named(message).expect("plain data becomes MessagePack")
}

fn host_name() -> String {
    std::fs::read_to_string("/proc/sys/kernel/hostname")
        .unwrap_or_default()
        .trim()
        .to_owned()
}

/// What this machine is called as a node, in this place.
pub fn this_machine(place: usize) -> String {
    as_node(&host_name(), place)
}

/// A machine's name as that of a node; `node2` for the second one when it has none that can be used.
fn as_node(host: &str, place: usize) -> String {
    let short = host.split('.').next().unwrap_or_default();
    let room_for_a_number = short.len() + 4 <= crate::config::limits::NAME;
    if is_name(short) && short != "localhost" && room_for_a_number {
        short.to_owned()
    } else {
        format!("node{place}")
    }
}

/// This machine's address on the way to another one.
///
/// # Errors
/// There is no route to it.
pub fn address_towards(to: IpAddr) -> io::Result<IpAddr> {
    let any: IpAddr = if to.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    let socket = UdpSocket::bind((any, 0))?;
    // Sends nothing: the kernel looks for the way.
    socket.connect((to, 9))?;
    Ok(socket.local_addr()?.ip())
}

/// Where somebody invites, as people write it.
pub fn host_at(word: &str) -> Result<SocketAddr, String> {
    let port = crate::config::Ports::default().control;
    word.parse()
        .or_else(|_| word.parse().map(|ip: IpAddr| SocketAddr::new(ip, port)))
        .map_err(|_| "expected an IP address, such as 10.0.0.1".into())
}
