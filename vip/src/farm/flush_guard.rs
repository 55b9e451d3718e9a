//! Makes the absence of the farm's rules fail closed.
//!
//! Without the rules, the ARP owner's kernel receives the packets of all other servers' connections
//! and resets them, and every server responds to ARP. The guard is a second table that drops every
//! packet and address resolution request for a virtual address that the farm's rules have not
//! tagged. It has the `owner` flag (Linux 5.12), so `nft flush ruleset` skips it, and the kernel
//! deletes it when the socket that created it is closed. `nft` exits after each script, so this
//! module sends the netlink requests itself (ADR 78).

use super::rules::{self, LocalAddress};
use crate::host::netlink::Netlink;
use crate::host::nftables::{
    Attribute, Request, encode_bytes, encode_nested, encode_number, encode_string, run_transaction,
};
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
const NF_DROP: u32 = 0;
const NFT_MSG_NEWTABLE: u8 = 0;
const NFT_MSG_DELTABLE: u8 = 2;
const NFT_MSG_NEWCHAIN: u8 = 3;
const NFT_MSG_NEWRULE: u8 = 6;
const NFT_TABLE_F_OWNER: u32 = 2;
const NFT_REG_VERDICT: u32 = 0;
const NFT_REG_1: u32 = 1;
const NFT_META_PROTOCOL: u32 = 1;
const NFT_META_PRIORITY: u32 = 2;
const NFT_CMP_EQ: u32 = 0;
const NFT_CMP_NEQ: u32 = 1;
const NFT_PAYLOAD_NETWORK_HEADER: u32 = 1;

/// The guard table of one farm. It exists until this value is dropped or the process exits.
#[derive(Debug, Default)]
pub struct FlushGuard {
    /// The socket that owns the table, or `None` if there is no table.
    socket: Option<Netlink>,
}

impl FlushGuard {
    /// Creates the table, or replaces it atomically.
    ///
    /// # Errors
    /// The kernel does not support owned tables, or an interface is missing. There is no table
    /// after an error.
    pub fn install(&mut self, module: &str, locals: &[LocalAddress]) -> Result<(), Errno> {
        let socket = self
            .socket
            .take()
            .map_or_else(Netlink::open_netfilter, Ok)?;
        let table = rules::table_name(module).replacen(rules::TABLE_PREFIX, TABLE_PREFIX, 1);
        run_transaction(&socket, build_requests(&table, locals))?;
        self.socket = Some(socket);
        Ok(())
    }
}

/// Returns the requests that replace the table.
fn build_requests(table: &str, locals: &[LocalAddress]) -> Vec<Request> {
    let request = |kind, attributes: &[Attribute]| {
        Request::new(kind, NFPROTO_NETDEV, Some(table), attributes)
    };
    let create_table = || request(NFT_MSG_NEWTABLE, &[encode_number(2, NFT_TABLE_F_OWNER)]);
    let mut requests = vec![
        create_table(),
        request(NFT_MSG_DELTABLE, &[]),
        create_table(),
    ];
    for (index, local) in locals.iter().enumerate() {
        if local.interface_index.is_none() {
            continue;
        }
        let name = format!("a{index}");
        let hook = [
            encode_number(1, NF_NETDEV_INGRESS),
            encode_bytes(2, &HOOK_PRIORITY.to_be_bytes()),
            encode_string(3, &local.interface),
        ];
        let chain = [
            encode_string(3, &name),
            encode_nested(4, &hook),
            encode_string(7, "filter"),
        ];
        requests.push(request(NFT_MSG_NEWCHAIN, &chain));
        for pattern in list_guarded_packets(local.ip) {
            let rule = [
                encode_string(2, &name),
                encode_nested(4, &encode_drop_rule(&pattern)),
            ];
            requests.push(request(NFT_MSG_NEWRULE, &rule));
        }
    }
    requests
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

/// Encodes the expressions of the rule `PATTERN meta priority != TAG drop`.
fn encode_drop_rule(pattern: &PacketPattern) -> Vec<Attribute> {
    let mut expressions = vec![
        encode_meta_load(NFT_META_PROTOCOL),
        encode_comparison(NFT_CMP_EQ, &pattern.ether_type.to_be_bytes()),
    ];
    for (offset, value) in &pattern.fields {
        let load = [
            encode_number(1, NFT_REG_1),
            encode_number(2, NFT_PAYLOAD_NETWORK_HEADER),
            encode_number(3, *offset),
            encode_number(4, value.len() as u32),
        ];
        expressions.push(encode_expression("payload", &load));
        expressions.push(encode_comparison(NFT_CMP_EQ, value));
    }
    let verdict = encode_nested(2, &[encode_number(1, NF_DROP)]);
    let set_verdict = [
        encode_number(1, NFT_REG_VERDICT),
        encode_nested(2, &[verdict]),
    ];
    let tag = u32::from(rules::FILTERED_PRIORITY) << 16;
    expressions.extend([
        encode_meta_load(NFT_META_PRIORITY),
        encode_comparison(NFT_CMP_NEQ, &tag.to_ne_bytes()),
        encode_expression("immediate", &set_verdict),
    ]);
    expressions
}

fn encode_meta_load(key: u32) -> Attribute {
    let attributes = [encode_number(1, NFT_REG_1), encode_number(2, key)];
    encode_expression("meta", &attributes)
}

fn encode_comparison(operator: u32, value: &[u8]) -> Attribute {
    let attributes = [
        encode_number(1, NFT_REG_1),
        encode_number(2, operator),
        encode_nested(3, &[encode_bytes(1, value)]),
    ];
    encode_expression("cmp", &attributes)
}

fn encode_expression(name: &str, attributes: &[Attribute]) -> Attribute {
    encode_nested(1, &[encode_string(1, name), encode_nested(2, attributes)])
}
