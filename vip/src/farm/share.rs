//! Who serves which bucket: pure, the same on every node.
//!
//! Every bucket has an order of preference over all servers of the farm; it is served by the first of them that
//! serves. So a death moves the dead server's buckets and no others, and its return moves the same ones back
//! (this is rendezvous hashing with a table instead of chance). The table is made by cutting: the buckets are cut
//! among all servers in proportion to their weights, each piece among the others for the case that its first
//! server does not serve, and so on. Shares are therefore even for any set of servers, and the pieces are long.
//!
//! A client's bucket is the kernel's `jhash`, so that who serves it is known without asking a kernel. nftables computes
//! `jhash EXPRESSION mod N seed S` as `jhash(key, S) * N >> 32`, where the key is the expression's bytes in its registers:
//! addresses as on the wire, a port as two bytes on the wire and two of zero.

use super::limits::{BUCKETS, MEMBERS};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::net::IpAddr;

/// How traffic is distributed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// In proportion to weights.
    Spread,
    /// The highest priority that serves gets everything.
    Chain,
}

/// The table of preferences.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shares {
    mode: Mode,
    /// Weight (spread) or priority (chain) of each server.
    values: Vec<u32>,
}

impl Shares {
    /// `values` are weights (0: never serves) in [`Mode::Spread`], priorities in [`Mode::Chain`].
    pub fn new(mode: Mode, values: Vec<u32>) -> Shares {
        Shares { mode, values }
    }

    /// The server of every bucket when `serving` serve.
    pub fn owners(&self, serving: Members) -> Vec<Option<Member>> {
        let mut owners = vec![None; BUCKETS as usize];
        match self.mode {
            Mode::Chain => owners.fill(self.highest(serving)),
            Mode::Spread => {
                let members: Vec<Member> = (0..self.values.len() as Member)
                    .filter(|m| self.values[usize::from(*m)] > 0)
                    .collect();
                if members.iter().any(|member| serving.has(*member)) {
                    self.cut(&mut owners, 0, &members, serving);
                }
            }
        }
        owners
    }

    /// Among equals the lowest number.
    fn highest(&self, serving: Members) -> Option<Member> {
        let known = serving
            .iter()
            .filter(|member| usize::from(*member) < self.values.len());
        known.max_by_key(|member| {
            (
                self.values[usize::from(*member)],
                std::cmp::Reverse(*member),
            )
        })
    }

    /// Cuts `piece`, which begins at bucket `from`, among `members`; at least one of them serves.
    fn cut(&self, piece: &mut [Option<Member>], from: u32, members: &[Member], serving: Members) {
        let weight = |member: Member| u64::from(self.values[usize::from(member)]);
        let total: u64 = members.iter().map(|member| weight(*member)).sum();
        let length = piece.len() as u64;
        let chance = scramble(u64::from(from) << 40 | length << 8 | members.len() as u64);
        // Who comes first and which way fractions are rounded is left to chance, or the first would always gain.
        let first = (chance % members.len() as u64) as usize;
        let fraction = (chance >> 20) % total;
        let (mut so_far, mut at) = (0, 0);
        for turn in 0..members.len() {
            let member = members[(first + turn) % members.len()];
            so_far += weight(member);
            let to = if so_far == total {
                length
            } else {
                (length * so_far + fraction) / total
            };
            if to > at {
                let part = &mut piece[at as usize..to as usize];
                if serving.has(member) {
                    part.fill(Some(member));
                } else {
                    let others: Vec<Member> = members
                        .iter()
                        .copied()
                        .filter(|other| *other != member)
                        .collect();
                    self.cut(part, from + at as u32, &others, serving);
                }
            }
            at = to;
        }
    }
}

/// A fixed mixing of bits (the finalizer of splitmix64): every node must come to the same table.
pub(super) fn scramble(value: u64) -> u64 {
    let mut x = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

/// A server's number: its place among the farm's servers in the order of their names. The same on every node.
pub type Member = u8;

/// A set of servers.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Members(u32);

impl Members {
    /// Nobody.
    pub const NONE: Members = Members(0);

    /// The first `count`.
    pub fn first(count: usize) -> Members {
        (0..count.min(MEMBERS)).map(|n| n as Member).collect()
    }

    /// Is `member` in it?
    pub fn has(self, member: Member) -> bool {
        usize::from(member) < MEMBERS && self.0 & (1 << member) != 0
    }

    /// With `member`.
    #[must_use]
    pub fn with(self, member: Member) -> Members {
        if usize::from(member) < MEMBERS {
            Members(self.0 | 1 << member)
        } else {
            self
        }
    }

    /// Without `member`.
    #[must_use]
    pub fn without(self, member: Member) -> Members {
        if usize::from(member) < MEMBERS {
            Members(self.0 & !(1 << member))
        } else {
            self
        }
    }

    /// Those in both.
    #[must_use]
    pub fn and(self, other: Members) -> Members {
        Members(self.0 & other.0)
    }

    /// Nobody?
    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// How many.
    pub fn count(self) -> usize {
        self.0.count_ones() as usize
    }

    /// In order of numbers.
    pub fn iter(self) -> impl Iterator<Item = Member> {
        (0..MEMBERS as Member).filter(move |member| self.has(*member))
    }

    /// The lowest number.
    pub fn lowest(self) -> Option<Member> {
        self.iter().next()
    }
}

impl FromIterator<Member> for Members {
    fn from_iter<I: IntoIterator<Item = Member>>(members: I) -> Members {
        members.into_iter().fold(Members::NONE, Members::with)
    }
}

impl fmt::Debug for Members {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_set().entries(self.iter()).finish()
    }
}

const START: u32 = 0xdead_beef;

/// Bob Jenkins' hash as in the kernel's `linux/jhash.h`: words are read in the machine's own byte order.
pub fn jhash(key: &[u8], seed: u32) -> u32 {
    let start = START.wrapping_add(key.len() as u32).wrapping_add(seed);
    let (mut a, mut b, mut c) = (start, start, start);
    let mut rest = key;
    while rest.len() > 12 {
        a = a.wrapping_add(word(&rest[..4]));
        b = b.wrapping_add(word(&rest[4..8]));
        c = c.wrapping_add(word(&rest[8..12]));
        (a, b, c) = mix(a, b, c);
        rest = &rest[12..];
    }
    if rest.is_empty() {
        return c;
    }
    // The tail counts its bytes from the low end on any machine.
    let mut tail = [0; 12];
    tail[..rest.len()].copy_from_slice(rest);
    let part = |at: usize| u32::from_le_bytes([tail[at], tail[at + 1], tail[at + 2], tail[at + 3]]);
    last(
        a.wrapping_add(part(0)),
        b.wrapping_add(part(4)),
        c.wrapping_add(part(8)),
    )
}

fn word(bytes: &[u8]) -> u32 {
    u32::from_ne_bytes([bytes[0], bytes[1], bytes[2], bytes[3]])
}

fn mix(mut a: u32, mut b: u32, mut c: u32) -> (u32, u32, u32) {
    a = a.wrapping_sub(c) ^ c.rotate_left(4);
    c = c.wrapping_add(b);
    b = b.wrapping_sub(a) ^ a.rotate_left(6);
    a = a.wrapping_add(c);
    c = c.wrapping_sub(b) ^ b.rotate_left(8);
    b = b.wrapping_add(a);
    a = a.wrapping_sub(c) ^ c.rotate_left(16);
    c = c.wrapping_add(b);
    b = b.wrapping_sub(a) ^ a.rotate_left(19);
    a = a.wrapping_add(c);
    c = c.wrapping_sub(b) ^ b.rotate_left(4);
    b = b.wrapping_add(a);
    (a, b, c)
}

fn last(mut a: u32, mut b: u32, mut c: u32) -> u32 {
    c = (c ^ b).wrapping_sub(b.rotate_left(14));
    a = (a ^ c).wrapping_sub(c.rotate_left(11));
    b = (b ^ a).wrapping_sub(a.rotate_left(25));
    c = (c ^ b).wrapping_sub(b.rotate_left(16));
    a = (a ^ c).wrapping_sub(c.rotate_left(4));
    b = (b ^ a).wrapping_sub(a.rotate_left(14));
    (c ^ b).wrapping_sub(b.rotate_left(24))
}

/// The bucket of a client, below [`BUCKETS`]. `port` is its port where the affinity is the client's port, else none.
pub fn bucket(client: IpAddr, port: Option<u16>, seed: u32) -> u32 {
    let mut key = Vec::with_capacity(20);
    match client {
        IpAddr::V4(ip) => key.extend(ip.octets()),
        IpAddr::V6(ip) => key.extend(ip.octets()),
    }
    if let Some(port) = port {
        key.extend(port.to_be_bytes());
        key.extend([0, 0]);
    }
    ((u64::from(jhash(&key, seed)) * u64::from(BUCKETS)) >> 32) as u32
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn spread(weights: &[u32]) -> Shares {
        Shares::new(Mode::Spread, weights.to_vec())
    }

    fn count(owners: &[Option<Member>], member: Member) -> usize {
        owners
            .iter()
            .filter(|owner| **owner == Some(member))
            .count()
    }

    /// The largest distance of a share from what is due to it, as a part of that.
    fn distance(weights: &[u32], serving: Members) -> f64 {
        let owners = spread(weights).owners(serving);
        let total: u32 = serving.iter().map(|m| weights[usize::from(m)]).sum();
        let due =
            |m: Member| f64::from(BUCKETS) * f64::from(weights[usize::from(m)]) / f64::from(total);
        serving
            .iter()
            .filter(|m| due(*m) > 0.0)
            .map(|m| (count(&owners, m) as f64 / due(m) - 1.0).abs())
            .fold(0.0, f64::max)
    }

    #[test]
    fn equal_servers_are_within_a_twentieth_of_even() {
        for servers in 2..=32 {
            let weights = vec![1; servers];
            let all = Members::first(servers);
            assert!(distance(&weights, all) < 0.005, "{servers} servers");
            let one_less = all.without((servers / 2) as Member);
            assert!(
                distance(&weights, one_less) < 0.01,
                "{servers} servers, one dead"
            );
        }
    }

    /// The same bytes on every machine and in every version: servers of one farm must agree.
    #[test]
    fn the_table_is_what_it_was() {
        let owners = spread(&[1, 2, 3, 0, 5]).owners(Members::first(5).without(2));
        let sum = owners.iter().fold(0_u64, |sum, owner| {
            scramble(sum ^ u64::from(owner.expect("somebody serves")))
        });
        assert_eq!(sum, TABLE, "got {sum:#x}");
    }

    const TABLE: u64 = 0x45e3_8ed7_3cdf_5bdd;

    #[test]
    fn a_chain_serves_from_its_highest() {
        let chain = Shares::new(Mode::Chain, vec![5, 9, 9]);
        let first = |serving: &[Member]| chain.owners(serving.iter().copied().collect())[17];
        assert_eq!(first(&[0, 1, 2]), Some(1));
        assert_eq!(first(&[0, 2]), Some(2));
        assert_eq!(first(&[0]), Some(0));
        assert_eq!(first(&[]), None);
    }

    #[test]
    fn nobody_serves_what_nobody_can() {
        assert!(
            spread(&[0, 0])
                .owners(Members::first(2))
                .iter()
                .all(Option::is_none)
        );
        assert!(
            spread(&[1, 0])
                .owners(Members::NONE.with(1))
                .iter()
                .all(Option::is_none)
        );
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(60))]

        #[test]
        fn a_death_moves_the_deads_share_only(
            weights in prop::collection::vec(0_u32..=100, 2..=32), alive in any::<u32>(), dead in 0_u8..32,
        ) {
            let serving: Members = (0..weights.len() as Member).filter(|m| alive & (1 << m) != 0).collect();
            let before = spread(&weights).owners(serving);
            let after = spread(&weights).owners(serving.without(dead));
            for (old, new) in before.iter().zip(&after) {
                prop_assert!(*old == Some(dead) || old == new);
            }
        }

        #[test]
        fn any_set_of_equal_servers_is_even(servers in 2_usize..=32, alive in any::<u32>()) {
            let serving: Members = (0..servers as Member).filter(|m| alive & (1 << m) != 0).collect();
            prop_assume!(!serving.is_empty());
            prop_assert!(distance(&vec![1; servers], serving) < 0.05, "{:?}", serving);
        }

        #[test]
        fn shares_follow_weights(weights in prop::collection::vec(10_u32..=100, 2..=8)) {
            let all = Members::first(weights.len());
            prop_assert!(distance(&weights, all) < 0.02);
            prop_assert!(distance(&weights, all.without(1)) < 0.02);
        }
    }

    /// From a C program around the kernel's header; the kernel's own word is asked in the tests with namespaces.
    #[test]
    fn known_values() {
        assert_eq!(jhash(b"", 0), 0xdead_beef);
        assert_eq!(jhash(b"", 0xdead_beef), 0xbd5b_7dde);
        assert_eq!(jhash(b"Four score and seven years ago", 0), 0x1777_0551);
        assert_eq!(jhash(b"Four score and seven years ago", 1), 0xcd62_8161);
    }

    #[test]
    fn the_port_counts_only_where_it_is_given() {
        let ip: IpAddr = "10.0.0.1".parse().unwrap();
        assert_eq!(bucket(ip, None, 7), bucket(ip, None, 7));
        let different = (1..100)
            .filter(|port| bucket(ip, Some(*port), 7) != bucket(ip, None, 7))
            .count();
        assert!(different > 90);
    }
}
