//! Makes UDP servers answer from the virtual address that was asked.
//!
//! A socket on the wildcard address sends from the node's own address, and clients discard such a
//! reply. The rules remember the clients of each virtual address, and correct the source of the
//! datagrams to them. They change no route, and do not turn on connection tracking.

use crate::host::owned_table::{
    Action, Field, Hook, IP_PROTOCOL, Key, Match, NFPROTO_INET, OwnedTable, Table, to_octets,
};
use rustix::io::Errno;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

const TABLE_PREFIX: &str = "understudy_udp_";
const REQUEST_CHAIN: &str = "requests";
const REPLY_CHAIN: &str = "replies";

/// The number of clients of one address that are remembered.
const MAX_CLIENTS: u32 = 65_536;
/// The time after its last datagram for which a client is remembered.
const CLIENT_LIFETIME: Duration = Duration::from_secs(180);

// Constants from `linux/netfilter.h`, and the data types of `nft`.
const NF_INET_LOCAL_IN: u32 = 1;
const NF_INET_LOCAL_OUT: u32 = 3;
const TYPE_IPV4_ADDRESS: u32 = 7;
const TYPE_IPV6_ADDRESS: u32 = 8;
const TYPE_PORT: u32 = 13;
const TYPE_BITS: u32 = 6;

const IPPROTO_UDP: u8 = 17;
const SOURCE_PORT: Field = Field::Transport(0);
const DESTINATION_PORT: Field = Field::Transport(2);

/// Requests that the firewall drops must not fill a set.
const AFTER_FIREWALL: Hook<'static> = Hook {
    number: NF_INET_LOCAL_IN,
    priority: 350,
    device: None,
};
/// A stateful firewall must see the corrected reply, or it would take it for a new flow.
const BEFORE_TRACKING: Hook<'static> = Hook {
    number: NF_INET_LOCAL_OUT,
    priority: -350,
    device: None,
};

/// The rules of one module. They disappear with this value.
#[derive(Debug, Default)]
pub struct UdpReplyRules {
    table: OwnedTable,
}

impl UdpReplyRules {
    /// Corrects the replies of `ports` to the clients of `ips`, in place of any earlier rules.
    /// Those clients are forgotten until they send again.
    ///
    /// # Errors
    /// The kernel has rejected the rules. Nothing is corrected then.
    pub fn install(
        &mut self,
        module: &str,
        ips: &[IpAddr],
        ports: &BTreeSet<u16>,
    ) -> Result<(), Errno> {
        let mut table = Table::new(NFPROTO_INET, &format!("{TABLE_PREFIX}{module}"));
        table.add_chain(REQUEST_CHAIN, &AFTER_FIREWALL);
        table.add_chain(REPLY_CHAIN, &BEFORE_TRACKING);

        for (index, &ip) in ips.iter().enumerate() {
            add_address(&mut table, &format!("clients_{index}"), ip, ports);
        }
        self.table.install(table)
    }
}

/// Adds the rules for `ip`, and the `set` of its clients.
fn add_address(table: &mut Table, set: &str, ip: IpAddr, ports: &BTreeSet<u16>) {
    let octets = to_octets(ip);
    let destination = Field::destination_like(ip);

    // Both keys are the client's address, its port, and the server's port.
    let request_key: Key = vec![
        (Field::source_like(ip), octets.len()),
        (SOURCE_PORT, 2),
        (DESTINATION_PORT, 2),
    ];
    let reply_key: Key = vec![
        (destination, octets.len()),
        (DESTINATION_PORT, 2),
        (SOURCE_PORT, 2),
    ];
    let key_type = compute_key_type(ip);
    table.add_dynamic_set(set, (&request_key, key_type), MAX_CLIENTS, CLIENT_LIFETIME);

    let remember = Action::AddKey(request_key.clone(), set.to_owned());
    for port in ports {
        let requests = match_datagrams(
            ip,
            [
                Match::Equal(destination, octets.clone()),
                Match::Equal(DESTINATION_PORT, port.to_be_bytes().to_vec()),
            ],
        );
        table.add_rule(REQUEST_CHAIN, &requests, &remember);
    }

    // A client may ask another address of the node from the same socket.
    let others = match_datagrams(ip, [Match::NotEqual(destination, octets)]);
    let forget = Action::RemoveKey(request_key, set.to_owned());
    table.add_rule(REQUEST_CHAIN, &others, &forget);

    let replies = match_datagrams(ip, [Match::HasKey(reply_key, set.to_owned())]);
    table.add_rule(REPLY_CHAIN, &replies, &Action::SetSource(ip));
}

/// Matches the UDP datagrams that have the IP version of `ip`, and meet the `conditions`.
fn match_datagrams(ip: IpAddr, conditions: impl IntoIterator<Item = Match>) -> Vec<Match> {
    let mut matches = vec![
        Match::version_of(ip),
        Match::Equal(IP_PROTOCOL, vec![IPPROTO_UDP]),
    ];
    matches.extend(conditions);
    matches
}

/// Returns the number by which `nft` knows the concatenation of an address and two ports.
fn compute_key_type(ip: IpAddr) -> u32 {
    let address = match ip {
        IpAddr::V4(_) => TYPE_IPV4_ADDRESS,
        IpAddr::V6(_) => TYPE_IPV6_ADDRESS,
    };
    (((address << TYPE_BITS) | TYPE_PORT) << TYPE_BITS) | TYPE_PORT
}
