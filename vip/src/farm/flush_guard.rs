//! Makes the absence of the farm's rules fail closed.
//!
//! Without the rules, the ARP owner's kernel receives the packets of all other servers' connections
//! and resets them, and every server responds to ARP. The guard is a second table that drops every
//! packet and address resolution request for a virtual address that the farm's rules have not
//! tagged. It has the `owner` flag (Linux 5.12), so `nft flush ruleset` skips it, and the kernel
//! deletes it when the socket that created it is closed. `nft` exits after each script, so this
//! module encodes the netlink messages itself (ADR 78).

use super::rules::{self, LocalAddress};
use rustix::io::Errno;
use rustix::net::netlink::{NETFILTER, SocketAddrNetlink};
use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, recv, sendto, socket_with,
};
use std::net::IpAddr;
use std::os::fd::OwnedFd;

/// The prefix of the guard's table name. It differs from [`rules::TABLE_PREFIX`], because a guard
/// is never stale and cannot be removed with `nft`.
const TABLE_PREFIX: &str = "understudy_guard_";
/// The hook priority, directly after that of the farm's rules.
const HOOK_PRIORITY: i32 = -499;

// Constants from `linux/netlink.h`, `linux/netfilter/nfnetlink.h` and
// `linux/netfilter/nf_tables.h`.
const NLMSG_ERROR: u16 = 2;
const NLM_F_REQUEST: u16 = 1;
const NLM_F_ACK: u16 = 4;
const NLM_F_CREATE: u16 = 0x400;
const NLA_F_NESTED: u16 = 0x8000;
const NFNL_SUBSYS_NFTABLES: u16 = 10;
const NFNL_MSG_BATCH_BEGIN: u16 = 16;
const NFNL_MSG_BATCH_END: u16 = 17;
const NFPROTO_NETDEV: u8 = 5;
const NF_NETDEV_INGRESS: u32 = 0;
const NF_DROP: u32 = 0;
const NFT_MSG_NEWTABLE: u16 = 0;
const NFT_MSG_DELTABLE: u16 = 2;
const NFT_MSG_NEWCHAIN: u16 = 3;
const NFT_MSG_NEWRULE: u16 = 6;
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
    socket: Option<OwnedFd>,
}

impl FlushGuard {
    /// Creates the table, or replaces it atomically.
    ///
    /// # Errors
    /// The kernel does not support owned tables, or an interface is missing. There is no table
    /// after an error.
    pub fn install(&mut self, module: &str, locals: &[LocalAddress]) -> Result<(), Errno> {
        let socket = match self.socket.take() {
            Some(socket) => socket,
            None => socket_with(
                AddressFamily::NETLINK,
                SocketType::RAW,
                SocketFlags::CLOEXEC | SocketFlags::NONBLOCK,
                Some(NETFILTER),
            )?,
        };
        let table = rules::table_name(module).replacen(rules::TABLE_PREFIX, TABLE_PREFIX, 1);
        let batch = encode_batch(&table, locals);
        let kernel = SocketAddrNetlink::new(0, 0);
        sendto(&socket, &batch, SendFlags::empty(), &kernel)?;
        // The kernel processes the batch within `sendto`. Only the last request is acknowledged, so
        // the first response is either that acknowledgement or the first error.
        let mut response = [0_u8; 20];
        recv(&socket, &mut response[..], RecvFlags::empty())?;
        if u16::from_ne_bytes([response[4], response[5]]) != NLMSG_ERROR {
            return Err(Errno::PROTO);
        }
        let code = i32::from_ne_bytes([response[16], response[17], response[18], response[19]]);
        if code != 0 {
            return Err(Errno::from_raw_os_error(-code));
        }
        self.socket = Some(socket);
        Ok(())
    }
}

/// Encodes the transaction that replaces the table.
fn encode_batch(table: &str, locals: &[LocalAddress]) -> Vec<u8> {
    // The first attribute of every request is the name of the table.
    let request = |kind: u16, flags: u16, attributes: &[Vec<u8>]| {
        let body = [encode_string(1, table), attributes.concat()].concat();
        let kind = (NFNL_SUBSYS_NFTABLES << 8) | kind;
        encode_message(kind, flags, NFPROTO_NETDEV, 0, &body)
    };
    let create_table = |flags: u16| {
        let owner = encode_number(2, NFT_TABLE_F_OWNER);
        request(NFT_MSG_NEWTABLE, NLM_F_CREATE | flags, &[owner])
    };
    let delimiter = |kind: u16| encode_message(kind, 0, 0, NFNL_SUBSYS_NFTABLES, &[]);
    let mut messages = vec![
        delimiter(NFNL_MSG_BATCH_BEGIN),
        create_table(0),
        request(NFT_MSG_DELTABLE, 0, &[]),
        create_table(0),
    ];
    for (index, local) in locals.iter().enumerate() {
        if local.interface_index.is_none() {
            continue;
        }
        let name = format!("a{index}");
        let hook = [
            encode_number(1, NF_NETDEV_INGRESS),
            encode_attribute(2, &HOOK_PRIORITY.to_be_bytes()),
            encode_string(3, &local.interface),
        ];
        let chain = [
            encode_string(3, &name),
            encode_nested(4, &hook),
            encode_string(7, "filter"),
        ];
        messages.push(request(NFT_MSG_NEWCHAIN, NLM_F_CREATE, &chain));
        for pattern in list_guarded_packets(local.ip) {
            let rule = [
                encode_string(2, &name),
                encode_nested(4, &encode_drop_rule(&pattern)),
            ];
            messages.push(request(NFT_MSG_NEWRULE, NLM_F_CREATE, &rule));
        }
    }
    messages.push(create_table(NLM_F_ACK));
    messages.push(delimiter(NFNL_MSG_BATCH_END));
    messages.concat()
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
fn encode_drop_rule(pattern: &PacketPattern) -> Vec<Vec<u8>> {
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

fn encode_meta_load(key: u32) -> Vec<u8> {
    let attributes = [encode_number(1, NFT_REG_1), encode_number(2, key)];
    encode_expression("meta", &attributes)
}

fn encode_comparison(operator: u32, value: &[u8]) -> Vec<u8> {
    let attributes = [
        encode_number(1, NFT_REG_1),
        encode_number(2, operator),
        encode_nested(3, &[encode_attribute(1, value)]),
    ];
    encode_expression("cmp", &attributes)
}

fn encode_expression(name: &str, attributes: &[Vec<u8>]) -> Vec<u8> {
    encode_nested(1, &[encode_string(1, name), encode_nested(2, attributes)])
}

/// Encodes `struct nlmsghdr`, `struct nfgenmsg` and `body`.
fn encode_message(kind: u16, flags: u16, family: u8, resource: u16, body: &[u8]) -> Vec<u8> {
    let mut bytes = (20 + body.len() as u32).to_ne_bytes().to_vec();
    bytes.extend(kind.to_ne_bytes());
    bytes.extend((NLM_F_REQUEST | flags).to_ne_bytes());
    // The sequence number and the port ID are not used.
    bytes.extend([0_u8; 8]);
    bytes.extend([family, 0]);
    bytes.extend(resource.to_be_bytes());
    bytes.extend_from_slice(body);
    bytes
}

fn encode_attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let mut bytes = (4 + value.len() as u16).to_ne_bytes().to_vec();
    bytes.extend(kind.to_ne_bytes());
    bytes.extend_from_slice(value);
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

fn encode_nested(kind: u16, attributes: &[Vec<u8>]) -> Vec<u8> {
    encode_attribute(NLA_F_NESTED | kind, &attributes.concat())
}

fn encode_string(kind: u16, text: &str) -> Vec<u8> {
    encode_attribute(kind, format!("{text}\0").as_bytes())
}

fn encode_number(kind: u16, number: u32) -> Vec<u8> {
    encode_attribute(kind, &number.to_be_bytes())
}
