//! nftables tables that belong to a socket, and the encoding of their chains and rules.
//!
//! Such a table has the `owner` flag (Linux 5.12), so `nft flush ruleset` skips it, and the kernel
//! deletes it when the socket is closed. `nft` exits after each script, so this module sends the
//! netlink requests itself.

use super::netlink::Netlink;
use super::nftables::{
    Attribute, Request, encode_bytes, encode_nested, encode_number, encode_string, has_flowtable,
    run_transaction,
};
use rustix::io::Errno;
use std::time::Duration;

// Constants from `linux/netfilter.h` and `linux/netfilter/nf_tables.h`.
const NF_DROP: u32 = 0;
const NFT_MSG_NEWTABLE: u8 = 0;
const NFT_MSG_DELTABLE: u8 = 2;
const NFT_MSG_NEWCHAIN: u8 = 3;
const NFT_MSG_NEWRULE: u8 = 6;
const NFT_MSG_NEWSET: u8 = 9;
const NFT_MSG_NEWSETELEM: u8 = 12;
const NFT_TABLE_F_OWNER: u32 = 2;
const NFT_SET_TIMEOUT: u32 = 0x10;
const NFT_REG_VERDICT: u32 = 0;
const NFT_REG_1: u32 = 1;
const NFT_CMP_EQ: u32 = 0;
const NFT_CMP_NEQ: u32 = 1;
const NFT_PAYLOAD_NETWORK_HEADER: u32 = 1;
const NFT_PAYLOAD_TRANSPORT_HEADER: u32 = 2;
/// The number by which `nft` knows that the keys of a set are IP protocols.
const TYPE_INET_PROTOCOL: u32 = 12;

/// One table. It exists until it is removed, this value is dropped or the process exits.
#[derive(Debug, Default)]
pub(crate) struct OwnedTable {
    socket: Option<Netlink>,
}

impl OwnedTable {
    /// Opens the socket, and makes the kernel load nftables, without creating a table.
    pub(crate) fn open() -> Result<OwnedTable, Errno> {
        let socket = Netlink::open_netfilter()?;
        // Any request has that effect.
        has_flowtable(&socket)?;
        Ok(OwnedTable {
            socket: Some(socket),
        })
    }

    /// Creates the table, or replaces it atomically. There is no table after an error.
    pub(crate) fn install(&mut self, table: Table) -> Result<(), Errno> {
        let mut requests = table.build_removal();
        requests.push(table.build_creation());
        requests.extend(table.content);
        self.run(requests)
    }

    /// Removes the table. The socket stays open, because closing it waits for the kernel to free
    /// the rules.
    pub(crate) fn remove(&mut self, table: &Table) {
        // An error closes the socket, which removes the table too.
        let _ = self.run(table.build_removal());
    }

    fn run(&mut self, requests: Vec<Request>) -> Result<(), Errno> {
        let socket = self
            .socket
            .take()
            .map_or_else(Netlink::open_netfilter, Ok)?;
        run_transaction(&socket, requests)?;
        self.socket = Some(socket);
        Ok(())
    }
}

/// The place in the network stack at which a chain sees packets.
pub(crate) struct Hook<'a> {
    pub number: u32,
    pub priority: i32,
    /// The interface, in the family `netdev`.
    pub device: Option<&'a str>,
}

/// A part of a packet or of its metadata.
#[derive(Clone, Copy)]
pub(crate) enum Field {
    /// The metadata with this `NFT_META_*` key.
    Meta(u32),
    /// The bytes at this offset from the network header.
    Network(u32),
    /// The bytes at this offset from the transport header.
    Transport(u32),
}

/// A condition of a rule.
#[derive(Clone)]
pub(crate) enum Match {
    Equal(Field, Vec<u8>),
    NotEqual(Field, Vec<u8>),
    /// The bits of one byte that `mask` selects are `value`.
    Bits {
        field: Field,
        mask: u8,
        value: u8,
    },
    /// One byte is in the set with this name.
    InSet(Field, &'static str),
}

/// The definition of a table.
pub(crate) struct Table {
    family: u8,
    name: String,
    content: Vec<Request>,
}

impl Table {
    pub(crate) fn new(family: u8, name: &str) -> Table {
        Table {
            family,
            name: name.to_owned(),
            content: Vec::new(),
        }
    }

    pub(crate) fn add_chain(&mut self, name: &str, hook: &Hook<'_>) {
        let mut hook_attributes = vec![
            encode_number(1, hook.number),
            encode_bytes(2, &hook.priority.to_be_bytes()),
        ];
        hook_attributes.extend(hook.device.map(|device| encode_string(3, device)));

        let chain = [
            encode_string(3, name),
            encode_nested(4, &hook_attributes),
            encode_string(7, "filter"),
        ];
        self.add(NFT_MSG_NEWCHAIN, &chain);
    }

    /// Adds a rule that drops the packets to which all of `matches` apply.
    pub(crate) fn add_drop_rule(&mut self, chain: &str, matches: &[Match]) {
        let verdict = encode_nested(2, &[encode_number(1, NF_DROP)]);
        let set_verdict = [
            encode_number(1, NFT_REG_VERDICT),
            encode_nested(2, &[verdict]),
        ];
        let mut expressions = Vec::from_iter(matches.iter().flat_map(encode_match));
        expressions.push(encode_expression("immediate", &set_verdict));

        let rule = [encode_string(2, chain), encode_nested(4, &expressions)];
        self.add(NFT_MSG_NEWRULE, &rule);
    }

    /// Adds a set that contains the IP protocol `protocol` for `lifetime`, and then nothing.
    pub(crate) fn add_expiring_set(&mut self, name: &str, protocol: u8, lifetime: Duration) {
        let set = [
            encode_string(2, name),
            encode_number(3, NFT_SET_TIMEOUT),
            encode_number(4, TYPE_INET_PROTOCOL),
            encode_number(5, 1),
            // An ID that is unique within the transaction.
            encode_number(10, self.content.len() as u32),
        ];
        self.add(NFT_MSG_NEWSET, &set);

        // A timeout of zero would mean none.
        let milliseconds = (lifetime.as_millis() as u64).max(1);
        let element = [
            encode_data(1, &[protocol]),
            encode_bytes(4, &milliseconds.to_be_bytes()),
        ];
        let elements = encode_nested(3, &[encode_nested(1, &element)]);
        self.add(NFT_MSG_NEWSETELEM, &[encode_string(2, name), elements]);
    }

    fn add(&mut self, kind: u8, attributes: &[Attribute]) {
        self.content.push(self.build_request(kind, attributes));
    }

    fn build_creation(&self) -> Request {
        self.build_request(NFT_MSG_NEWTABLE, &[encode_number(2, NFT_TABLE_F_OWNER)])
    }

    /// Returns requests that also succeed if the table does not exist.
    fn build_removal(&self) -> Vec<Request> {
        vec![
            self.build_creation(),
            self.build_request(NFT_MSG_DELTABLE, &[]),
        ]
    }

    fn build_request(&self, kind: u8, attributes: &[Attribute]) -> Request {
        Request::new(kind, self.family, Some(&self.name), attributes)
    }
}

fn encode_match(condition: &Match) -> Vec<Attribute> {
    match condition {
        Match::Equal(field, value) => vec![
            encode_load(*field, value.len()),
            encode_comparison(NFT_CMP_EQ, value),
        ],
        Match::NotEqual(field, value) => vec![
            encode_load(*field, value.len()),
            encode_comparison(NFT_CMP_NEQ, value),
        ],
        Match::Bits { field, mask, value } => {
            let and = [
                encode_number(1, NFT_REG_1),
                encode_number(2, NFT_REG_1),
                encode_number(3, 1),
                encode_data(4, &[*mask]),
                encode_data(5, &[0]),
            ];
            vec![
                encode_load(*field, 1),
                encode_expression("bitwise", &and),
                encode_comparison(NFT_CMP_EQ, &[*value]),
            ]
        }
        Match::InSet(field, set) => {
            let lookup = [encode_string(1, set), encode_number(2, NFT_REG_1)];
            vec![encode_load(*field, 1), encode_expression("lookup", &lookup)]
        }
    }
}

/// Encodes the expression that loads `length` bytes of `field` into the first register.
fn encode_load(field: Field, length: usize) -> Attribute {
    let register = encode_number(1, NFT_REG_1);
    let (base, offset) = match field {
        Field::Meta(key) => return encode_expression("meta", &[register, encode_number(2, key)]),
        Field::Network(offset) => (NFT_PAYLOAD_NETWORK_HEADER, offset),
        Field::Transport(offset) => (NFT_PAYLOAD_TRANSPORT_HEADER, offset),
    };
    let attributes = [
        register,
        encode_number(2, base),
        encode_number(3, offset),
        encode_number(4, length as u32),
    ];
    encode_expression("payload", &attributes)
}

fn encode_comparison(operator: u32, value: &[u8]) -> Attribute {
    let attributes = [
        encode_number(1, NFT_REG_1),
        encode_number(2, operator),
        encode_data(3, value),
    ];
    encode_expression("cmp", &attributes)
}

fn encode_data(kind: u16, value: &[u8]) -> Attribute {
    encode_nested(kind, &[encode_bytes(1, value)])
}

fn encode_expression(name: &str, attributes: &[Attribute]) -> Attribute {
    encode_nested(1, &[encode_string(1, name), encode_nested(2, attributes)])
}
