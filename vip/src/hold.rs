//! Makes new TCP connections to virtual addresses wait, instead of being refused.
//!
//! A client repeats an unanswered SYN, so a connection waits if either its SYN or the RST that
//! refuses it is dropped. No other packet is affected: a connection that is already broken still
//! gets its RST. The rules disappear with this process, and stop matching after their lifetime even
//! if it is frozen.

use crate::host::Interface;
use crate::host::owned_table::{
    Action, Field, Hook, IP_PROTOCOL, Match, NFPROTO_INET, OwnedTable, Table, to_octets,
};
use rustix::io::Errno;
use std::net::IpAddr;
use std::time::Duration;

const TABLE_PREFIX: &str = "understudy_hold_";
/// The set that contains TCP for as long as the rules apply.
const LIFETIME_SET: &str = "lifetime";
const REQUEST_CHAIN: &str = "requests";
const REFUSAL_CHAIN: &str = "refusals";

// Constants from `linux/netfilter.h` and `linux/netfilter/nf_tables.h`.
const NF_INET_PRE_ROUTING: u32 = 0;
const NF_INET_POST_ROUTING: u32 = 4;
const INPUT_INTERFACE: Field = Field::Meta(4);
const OUTPUT_INTERFACE: Field = Field::Meta(5);

const LOOPBACK_INDEX: u32 = 1;
const IPPROTO_TCP: u8 = 6;
const TCP_SEQUENCE: Field = Field::Transport(4);
const TCP_FLAGS: Field = Field::Transport(13);
const SYN: u8 = 0x02;
const RST: u8 = 0x04;
const ACK: u8 = 0x10;

/// Both hooks are outside NAT, so that they also see the virtual address of a container's port.
const BEFORE_NAT: Hook<'static> = Hook {
    number: NF_INET_PRE_ROUTING,
    priority: -350,
    device: None,
};
const AFTER_NAT: Hook<'static> = Hook {
    number: NF_INET_POST_ROUTING,
    priority: 350,
    device: None,
};

/// The new connections that wait. Those over the loopback interface never do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HoldScope {
    /// Those to a port without a listener.
    ClosedPorts,
    /// Also all that arrive on the interface of the address, which excludes local containers.
    AllPorts,
}

/// A virtual address whose new connections wait.
#[derive(Clone, Copy, Debug)]
pub struct HoldTarget<'a> {
    pub ip: IpAddr,
    /// The interface that has the address or will get it, if that is known.
    pub interface: Option<&'a Interface>,
}

/// The rules of one module. They need nftables in the kernel, but not the program `nft`.
#[derive(Debug)]
pub struct ConnectionHold {
    name: String,
    table: OwnedTable,
}

impl ConnectionHold {
    /// Prepares a hold, so that beginning it does not wait for a kernel module.
    ///
    /// # Errors
    /// The kernel has no nftables, or the process may not use it.
    pub fn open(module: &str) -> Result<ConnectionHold, Errno> {
        Ok(ConnectionHold {
            name: format!("{TABLE_PREFIX}{module}"),
            table: OwnedTable::open()?,
        })
    }

    /// Holds connections for at most `lifetime`, in place of any earlier hold.
    ///
    /// # Errors
    /// The kernel has rejected the rules. Nothing is held then.
    pub fn begin(
        &mut self,
        targets: &[HoldTarget<'_>],
        scope: HoldScope,
        lifetime: Duration,
    ) -> Result<(), Errno> {
        let mut table = Table::new(NFPROTO_INET, &self.name);
        table.add_expiring_set(LIFETIME_SET, IPPROTO_TCP, lifetime);

        table.add_chain(REFUSAL_CHAIN, &AFTER_NAT);
        for target in targets {
            table.add_rule(REFUSAL_CHAIN, &match_refusals(target.ip), &Action::Drop);
        }

        if scope == HoldScope::AllPorts {
            table.add_chain(REQUEST_CHAIN, &BEFORE_NAT);
            for target in targets {
                if let Some(interface) = target.interface.filter(|interface| !interface.loopback) {
                    let requests = match_requests(target.ip, interface);
                    table.add_rule(REQUEST_CHAIN, &requests, &Action::Drop);
                }
            }
        }
        self.table.install(table)
    }

    /// Ends the hold, if there is one.
    pub fn end(&mut self) {
        self.table.remove(&Table::new(NFPROTO_INET, &self.name));
    }
}

/// Matches the SYNs that arrive for `ip` on `interface`.
fn match_requests(ip: IpAddr, interface: &Interface) -> Vec<Match> {
    vec![
        Match::Equal(INPUT_INTERFACE, interface.index.to_ne_bytes().to_vec()),
        Match::version_of(ip),
        Match::Equal(Field::destination_like(ip), to_octets(ip)),
        Match::InSet(IP_PROTOCOL, LIFETIME_SET),
        match_flags(SYN),
    ]
}

/// Matches the RSTs with which `ip` answers a SYN. They alone have both an ACK and the sequence
/// number zero (RFC 9293, section 3.10.7.1).
fn match_refusals(ip: IpAddr) -> Vec<Match> {
    vec![
        Match::NotEqual(OUTPUT_INTERFACE, LOOPBACK_INDEX.to_ne_bytes().to_vec()),
        Match::version_of(ip),
        Match::Equal(Field::source_like(ip), to_octets(ip)),
        Match::InSet(IP_PROTOCOL, LIFETIME_SET),
        match_flags(RST | ACK),
        Match::Equal(TCP_SEQUENCE, vec![0; 4]),
    ]
}

/// Matches the segments that have exactly the flags `value` among SYN, RST and ACK.
fn match_flags(value: u8) -> Match {
    Match::Bits {
        field: TCP_FLAGS,
        mask: SYN | RST | ACK,
        value,
    }
}
