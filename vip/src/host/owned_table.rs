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
use std::net::IpAddr;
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
const NFT_SET_EVAL: u32 = 0x20;
const NFT_REG_VERDICT: u32 = 0;
const NFT_REG_1: u32 = 1;
/// The first four bytes of [`NFT_REG_1`]. Each following number stands for the next four.
const NFT_REG32_00: u32 = 8;
const NFT_DYNSET_OP_UPDATE: u32 = 1;
const NFT_DYNSET_OP_DELETE: u32 = 2;
const NFT_PAYLOAD_CSUM_INET: u32 = 1;
const NFT_PAYLOAD_L4CSUM_PSEUDOHDR: u32 = 1;
const NFT_CMP_EQ: u32 = 0;
const NFT_CMP_NEQ: u32 = 1;
const NFT_PAYLOAD_NETWORK_HEADER: u32 = 1;
const NFT_PAYLOAD_TRANSPORT_HEADER: u32 = 2;
/// The number by which `nft` knows that the keys of a set are IP protocols.
const TYPE_INET_PROTOCOL: u32 = 12;
/// The offset of the checksum in an IPv4 header.
const IPV4_CHECKSUM: u32 = 10;

pub(crate) const NFPROTO_INET: u8 = 1;
const NFPROTO_IPV4: u8 = 2;
const NFPROTO_IPV6: u8 = 10;
const IP_VERSION: Field = Field::Meta(15);
pub(crate) const IP_PROTOCOL: Field = Field::Meta(16);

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

impl Field {
    /// Returns the source address of a packet that has the IP version of `ip`.
    pub(crate) fn source_like(ip: IpAddr) -> Field {
        Field::Network(locate_source(ip))
    }

    /// Returns the destination address of a packet that has the IP version of `ip`.
    pub(crate) fn destination_like(ip: IpAddr) -> Field {
        Field::Network(if ip.is_ipv4() { 16 } else { 24 })
    }
}

/// The fields that form an element of a set, each with its length in bytes.
pub(crate) type Key = Vec<(Field, usize)>;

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
    /// The key is in the set with this name.
    HasKey(Key, String),
}

impl Match {
    /// Matches the packets that have the IP version of `ip`.
    pub(crate) fn version_of(ip: IpAddr) -> Match {
        let version = if ip.is_ipv4() {
            NFPROTO_IPV4
        } else {
            NFPROTO_IPV6
        };
        Match::Equal(IP_VERSION, vec![version])
    }
}

/// The effect of a rule.
pub(crate) enum Action {
    Drop,
    /// Adds the key to the set with this name, or renews its lifetime.
    AddKey(Key, String),
    RemoveKey(Key, String),
    /// Replaces the source address, and corrects the checksums.
    SetSource(IpAddr),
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

    /// Adds a rule for the packets to which all of `matches` apply.
    pub(crate) fn add_rule(&mut self, chain: &str, matches: &[Match], action: &Action) {
        let mut expressions = Vec::from_iter(matches.iter().flat_map(encode_match));
        expressions.extend(encode_action(action));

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

    /// Adds a set that rules fill with at most `capacity` keys like `key`, each for `lifetime`.
    /// `key_type` is the number by which `nft` knows how to print them.
    pub(crate) fn add_dynamic_set(
        &mut self,
        name: &str,
        (key, key_type): (&Key, u32),
        capacity: u32,
        lifetime: Duration,
    ) {
        let length: usize = key.iter().map(|field| field.1.next_multiple_of(4)).sum();
        let set = [
            encode_string(2, name),
            encode_number(3, NFT_SET_TIMEOUT | NFT_SET_EVAL),
            encode_number(4, key_type),
            encode_number(5, length as u32),
            encode_nested(9, &[encode_number(1, capacity)]),
            encode_number(10, self.content.len() as u32),
            encode_bytes(11, &(lifetime.as_millis() as u64).to_be_bytes()),
        ];
        self.add(NFT_MSG_NEWSET, &set);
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
        Match::InSet(field, set) => vec![encode_load(*field, 1), encode_lookup(set)],
        Match::HasKey(key, set) => [encode_key(key), vec![encode_lookup(set)]].concat(),
    }
}

fn encode_action(action: &Action) -> Vec<Attribute> {
    match action {
        Action::Drop => {
            let verdict = encode_nested(2, &[encode_number(1, NF_DROP)]);
            let set_verdict = [
                encode_number(1, NFT_REG_VERDICT),
                encode_nested(2, &[verdict]),
            ];
            vec![encode_expression("immediate", &set_verdict)]
        }
        Action::AddKey(key, set) => encode_set_change(NFT_DYNSET_OP_UPDATE, key, set),
        Action::RemoveKey(key, set) => encode_set_change(NFT_DYNSET_OP_DELETE, key, set),
        Action::SetSource(ip) => encode_source_change(*ip),
    }
}

fn encode_set_change(operation: u32, key: &Key, set: &str) -> Vec<Attribute> {
    let change = [
        encode_string(1, set),
        encode_number(3, operation),
        encode_number(4, NFT_REG_1),
    ];
    [encode_key(key), vec![encode_expression("dynset", &change)]].concat()
}

fn encode_source_change(ip: IpAddr) -> Vec<Attribute> {
    let octets = to_octets(ip);
    let load = [encode_number(1, NFT_REG_1), encode_data(2, &octets)];

    let mut write = vec![
        encode_number(2, NFT_PAYLOAD_NETWORK_HEADER),
        encode_number(3, locate_source(ip)),
        encode_number(4, octets.len() as u32),
        encode_number(5, NFT_REG_1),
        encode_number(8, NFT_PAYLOAD_L4CSUM_PSEUDOHDR),
    ];
    if ip.is_ipv4() {
        write.push(encode_number(6, NFT_PAYLOAD_CSUM_INET));
        write.push(encode_number(7, IPV4_CHECKSUM));
    }
    vec![
        encode_expression("immediate", &load),
        encode_expression("payload", &write),
    ]
}

/// Returns the offset of the source address in the header of a packet like `ip`.
fn locate_source(ip: IpAddr) -> u32 {
    if ip.is_ipv4() { 12 } else { 8 }
}

/// Returns `ip` as it appears in a packet.
pub(crate) fn to_octets(ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    }
}

fn encode_lookup(set: &str) -> Attribute {
    let lookup = [encode_string(1, set), encode_number(2, NFT_REG_1)];
    encode_expression("lookup", &lookup)
}

/// Encodes the expressions that load `key` from the first register on, each field with padding.
fn encode_key(key: &Key) -> Vec<Attribute> {
    let mut register = NFT_REG32_00;
    let mut loads = Vec::new();
    for &(field, length) in key {
        loads.push(encode_load_into(register, field, length));
        register += length.div_ceil(4) as u32;
    }
    loads
}

/// Encodes the expression that loads `length` bytes of `field` into the first register.
fn encode_load(field: Field, length: usize) -> Attribute {
    encode_load_into(NFT_REG_1, field, length)
}

fn encode_load_into(register: u32, field: Field, length: usize) -> Attribute {
    let register = encode_number(1, register);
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
