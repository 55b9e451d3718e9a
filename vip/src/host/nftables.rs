//! The uses of nftables for which `nft` is unsuitable: transactions on a table that a socket owns,
//! reading counters, and notifications of changes.

use super::netlink::{Message, Netlink, encode, find_attribute};
use rtnetlink::packet_core::{
    EmitWriter, Emitable, EncodeError, NLA_F_NESTED, NLM_F_ACK, NLM_F_CREATE,
    NetlinkMessagePayload, Nla, parse_string, parse_u64_be,
};
use rustix::io::Errno;
use rustix::net::sockopt::set_socket_recv_buffer_size_force;
use std::collections::BTreeSet;

// Constants from `linux/netfilter/nfnetlink.h` and `linux/netfilter/nf_tables.h`.
const NFNLGRP_NFTABLES: u32 = 7;
const NFNL_SUBSYS_NFTABLES: u8 = 10;
const NFNL_MSG_BATCH_BEGIN: u16 = 16;
const NFNL_MSG_BATCH_END: u16 = 17;
const NFPROTO_UNSPEC: u8 = 0;
const NFT_MSG_NEWSETELEM: u8 = 12;
const NFT_MSG_DELSETELEM: u8 = 14;
const NFT_MSG_GETOBJ: u8 = 19;
const NFT_MSG_GETFLOWTABLE: u8 = 23;
const NFTA_OBJ_NAME: u16 = 2;
const NFTA_OBJ_DATA: u16 = 4;
const NFTA_COUNTER_PACKETS: u16 = 2;
/// The attribute that holds the table name in every message that concerns a table.
const TABLE_NAME: u16 = 1;
/// The size of `struct nfgenmsg`, which precedes the attributes.
const HEADER_LEN: usize = 4;
/// The socket receive buffer size in bytes. Loading the rules of a large farm generates thousands
/// of notifications.
const NOTIFICATION_BUFFER_LEN: usize = 8 << 20;

#[derive(Clone, Debug)]
pub(crate) enum Attribute {
    Bytes(u16, Vec<u8>),
    Nested(u16, Vec<Attribute>),
}

impl Nla for Attribute {
    fn kind(&self) -> u16 {
        match self {
            Attribute::Bytes(kind, _) => *kind,
            Attribute::Nested(kind, _) => NLA_F_NESTED | kind,
        }
    }

    fn emit_value(&self, out: &mut EmitWriter<'_>) -> Result<(), EncodeError> {
        match self {
            Attribute::Bytes(_, value) => {
                out.append(value);
                Ok(())
            }
            Attribute::Nested(_, attributes) => attributes.as_slice().emit_nested(out),
        }
    }
}

pub(crate) struct Request {
    message_type: u16,
    family: u8,
    attributes: Vec<Attribute>,
}

impl Request {
    /// Creates a request of the type `NFT_MSG_*` for `table`, or for all tables.
    pub(crate) fn new(
        kind: u8,
        family: u8,
        table: Option<&str>,
        attributes: &[Attribute],
    ) -> Request {
        let table = table.map(|name| encode_string(TABLE_NAME, name));
        Request {
            message_type: u16::from_be_bytes([NFNL_SUBSYS_NFTABLES, kind]),
            family,
            attributes: [table.as_slice(), attributes].concat(),
        }
    }
}

impl NetlinkMessagePayload for Request {
    fn message_type(&self) -> u16 {
        self.message_type
    }
}

impl Emitable for Request {
    fn emit_value(&self, out: &mut EmitWriter<'_>) -> Result<(), EncodeError> {
        // The kernel reads the subsystem only in the delimiters of a transaction.
        out.append(&[self.family, 0, 0, NFNL_SUBSYS_NFTABLES]);
        self.attributes.as_slice().emit_nested(out)
    }
}

pub(crate) fn encode_bytes(kind: u16, value: &[u8]) -> Attribute {
    Attribute::Bytes(kind, value.to_vec())
}

pub(crate) fn encode_string(kind: u16, text: &str) -> Attribute {
    encode_bytes(kind, format!("{text}\0").as_bytes())
}

pub(crate) fn encode_number(kind: u16, number: u32) -> Attribute {
    encode_bytes(kind, &number.to_be_bytes())
}

pub(crate) fn encode_nested(kind: u16, attributes: &[Attribute]) -> Attribute {
    Attribute::Nested(kind, attributes.to_vec())
}

/// Performs all of `requests` or none. There must be at least one.
pub(crate) fn run_transaction(netlink: &Netlink, requests: Vec<Request>) -> Result<(), Errno> {
    let delimiter = |message_type| Request {
        message_type,
        family: NFPROTO_UNSPEC,
        attributes: Vec::new(),
    };
    let mut batch = encode(delimiter(NFNL_MSG_BATCH_BEGIN), 0)?;
    let count = requests.len();
    for (index, request) in requests.into_iter().enumerate() {
        // The first response is thus either the only acknowledgement or the first error.
        let ack = if index + 1 == count { NLM_F_ACK } else { 0 };
        batch.extend(encode(request, NLM_F_CREATE | ack)?);
    }
    batch.extend(encode(delimiter(NFNL_MSG_BATCH_END), 0)?);
    netlink.exchange(&batch, usize::MAX, |_| ())
}

pub(crate) fn has_flowtable(netlink: &Netlink) -> Result<bool, Errno> {
    let request = Request::new(NFT_MSG_GETFLOWTABLE, NFPROTO_UNSPEC, None, &[]);
    Ok(!netlink.dump(request, |_| Some(()))?.is_empty())
}

/// Returns the name and the packet count of each counter in the tables called `table`.
pub(crate) fn read_counters(netlink: &Netlink, table: &str) -> Result<Vec<(String, u64)>, Errno> {
    let request = Request::new(NFT_MSG_GETOBJ, NFPROTO_UNSPEC, Some(table), &[]);
    netlink.dump(request, |payload| {
        let attributes = payload.get(HEADER_LEN..)?;
        let name = find_attribute(attributes, NFTA_OBJ_NAME)?;
        let data = find_attribute(attributes, NFTA_OBJ_DATA)?;
        let packets = find_attribute(data, NFTA_COUNTER_PACKETS)?;
        Some((parse_string(name).ok()?, parse_u64_be(packets).ok()?))
    })
}

/// Opens a socket for [`take_table_writers`].
pub(crate) fn subscribe() -> Result<Netlink, Errno> {
    let netlink = Netlink::open_netfilter()?;
    // Keep the default buffer size if the process may not increase it.
    let _ = set_socket_recv_buffer_size_force(&netlink, NOTIFICATION_BUFFER_LEN);
    netlink.subscribe(&[NFNLGRP_NFTABLES])?;
    Ok(netlink)
}

/// Returns the netlink port IDs through which `table` was changed since the last call. Changes of
/// set elements do not count. Notifications can be lost, so the caller must also poll.
pub(crate) fn take_table_writers(subscription: &Netlink, table: &str) -> BTreeSet<u32> {
    let mut writers = BTreeSet::new();
    let _ = subscription.read_queued(|message| writers.extend(parse_writer(&message, table)));
    writers
}

fn parse_writer(message: &Message<'_>, table: &str) -> Option<u32> {
    let [subsystem, kind] = message.message_type().to_be_bytes();
    if subsystem != NFNL_SUBSYS_NFTABLES || matches!(kind, NFT_MSG_NEWSETELEM | NFT_MSG_DELSETELEM)
    {
        return None;
    }
    let name = find_attribute(message.payload().get(HEADER_LEN..)?, TABLE_NAME)?;
    (name.strip_suffix(&[0])? == table.as_bytes()).then(|| message.port_number())
}

#[cfg(test)]
mod tests {
    use super::super::netlink::split_datagram;
    use super::*;
    use rtnetlink::packet_core::NetlinkBuffer;

    #[test]
    fn writer_is_parsed_only_for_the_table() {
        const NFT_MSG_DELTABLE: u8 = 2;
        let mut datagram = Vec::new();
        for (kind, port, table) in [
            (NFT_MSG_DELTABLE, 7, "ours"),
            (NFT_MSG_DELTABLE, 8, "other"),
            (NFT_MSG_DELSETELEM, 9, "ours"),
            (NFT_MSG_DELTABLE, 10, "ours"),
        ] {
            let mut bytes =
                encode(Request::new(kind, NFPROTO_UNSPEC, Some(table), &[]), 0).unwrap();
            NetlinkBuffer::new(&mut bytes)
                .unwrap()
                .set_port_number(port);
            datagram.extend(bytes);
        }
        let writers: Vec<u32> = split_datagram(&datagram)
            .filter_map(|message| parse_writer(&message.unwrap(), "ours"))
            .collect();
        assert_eq!(writers, [7, 10]);
    }
}
