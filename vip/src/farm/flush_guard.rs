//! Makes the absence of the farm's rules fail closed.
//!
//! Without the rules, the ARP owner's kernel receives the packets of all other servers' connections
//! and resets them, and every server responds to ARP. The guard is a second table that drops every
//! packet and address resolution request for a virtual address that the farm's rules have not
//! tagged. It is an [`OwnedTable`], which `nft flush ruleset` skips.

use super::rules::{self, LocalAddress};
use crate::host::owned_table::{Action, Field, Hook, Match, OwnedTable, Table};
use rustix::io::Errno;
use std::net::IpAddr;

/// The prefix of the guard's table name. It differs from [`rules::TABLE_PREFIX`], because a guard
/// is never stale and cannot be removed with `nft`.
const TABLE_PREFIX: &str = "understudy_guard_";
/// The hook priority, directly after that of the farm's rules.
const HOOK_PRIORITY: i32 = -499;

// Constants from `linux/netfilter.h` and `linux/netfilter/nf_tables.h`.
const NFPROTO_NETDEV: u8 = 5;
const NF_NETDEV_INGRESS: u32 = 0;
const NFT_META_PROTOCOL: u32 = 1;
const NFT_META_PRIORITY: u32 = 2;

/// The guard table of one farm. It exists until this value is dropped or the process exits.
#[derive(Debug, Default)]
pub struct FlushGuard {
    table: OwnedTable,
}

impl FlushGuard {
    /// Creates the table, or replaces it atomically.
    ///
    /// # Errors
    /// The kernel does not support owned tables, or an interface is missing. There is no table
    /// after an error.
    pub fn install(&mut self, module: &str, locals: &[LocalAddress]) -> Result<(), Errno> {
        let name = rules::table_name(module).replacen(rules::TABLE_PREFIX, TABLE_PREFIX, 1);
        self.table.install(build_table(&name, locals))
    }
}

fn build_table(name: &str, locals: &[LocalAddress]) -> Table {
    let mut table = Table::new(NFPROTO_NETDEV, name);
    for (index, local) in locals.iter().enumerate() {
        if local.interface_index.is_none() {
            continue;
        }
        let chain = format!("a{index}");
        let hook = Hook {
            number: NF_NETDEV_INGRESS,
            priority: HOOK_PRIORITY,
            device: Some(&local.interface),
        };
        table.add_chain(&chain, &hook);
        for pattern in list_guarded_packets(local.ip) {
            table.add_rule(&chain, &match_untagged(pattern), &Action::Drop);
        }
    }
    table
}

/// The packets that one rule of the guard drops unless they are tagged.
struct PacketPattern {
    ether_type: u16,
    /// The required bytes, each with its offset from the network header.
    fields: Vec<(u32, Vec<u8>)>,
}

/// Returns the patterns of the packets addressed to `ip`, and of the requests that resolve it.
fn list_guarded_packets(ip: IpAddr) -> [PacketPattern; 2] {
    let pattern =
        |ether_type: u16, fields: Vec<(u32, Vec<u8>)>| PacketPattern { ether_type, fields };
    match ip {
        IpAddr::V4(ip) => [
            pattern(0x0800, vec![(16, ip.octets().to_vec())]),
            // An ARP request and its target address.
            pattern(0x0806, vec![(6, vec![0, 1]), (24, ip.octets().to_vec())]),
        ],
        IpAddr::V6(ip) => [
            pattern(0x86dd, vec![(24, ip.octets().to_vec())]),
            // ICMPv6, a neighbour solicitation, and its target address.
            pattern(
                0x86dd,
                vec![(6, vec![58]), (40, vec![135]), (48, ip.octets().to_vec())],
            ),
        ],
    }
}

/// Returns the conditions `PATTERN meta priority != TAG`.
fn match_untagged(pattern: PacketPattern) -> Vec<Match> {
    let ether_type = pattern.ether_type.to_be_bytes().to_vec();
    let mut matches = vec![Match::Equal(Field::Meta(NFT_META_PROTOCOL), ether_type)];
    for (offset, value) in pattern.fields {
        matches.push(Match::Equal(Field::Network(offset), value));
    }

    let tag = (u32::from(rules::FILTERED_PRIORITY) << 16).to_ne_bytes();
    matches.push(Match::NotEqual(
        Field::Meta(NFT_META_PRIORITY),
        tag.to_vec(),
    ));
    matches
}
