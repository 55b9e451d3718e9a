//! Assigns hash buckets (groups of clients) to servers. The result is deterministic and equal on
//! every node.
//!
//! Every bucket has an order of preference over all servers of the farm, and belongs to the first
//! of them that is serving. When a server dies, only its buckets move, and the same buckets move
//! back when it returns. This is rendezvous hashing with a computed table instead of random scores.
//!
//! The table is built by recursive partitioning. The buckets are divided among all servers in
//! proportion to their weights; each range is divided again among the remaining servers in case its
//! first server is not serving, and so on. Shares are therefore even for any set of servers, and
//! the ranges are long.
//!
//! A client's bucket is computed with the kernel's `jhash`, so its server can be determined in user
//! space. nftables evaluates `jhash EXPRESSION mod N seed S` as `jhash(key, S) * N >> 32`. The key
//! is the content of the expression's registers: addresses in network byte order, and a port as two
//! bytes in network byte order followed by two zero bytes.

use super::limits::{BUCKETS, MAX_MEMBERS, MAX_ROSTER_LEN, MAX_WEIGHT};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::net::IpAddr;

/// How traffic is distributed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Mode {
    /// In proportion to the weights of the servers.
    #[default]
    Spread,
    /// The serving server with the highest priority receives all traffic.
    Chain,
}

/// The table that assigns client hash buckets to servers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shares {
    mode: Mode,
    /// The weight (spread mode) or priority (chain mode) of each server, in name order.
    values: Vec<u32>,
    /// The server to which each of `values` belongs. The table depends on this order and not on the
    /// numbers, which differ between servers.
    #[serde(default)]
    members: Vec<Member>,
}

impl Shares {
    /// Creates the table. `values` are weights in [`Mode::Spread`], where 0 means that the server
    /// never serves, and priorities in [`Mode::Chain`]. The servers are numbered from 0.
    pub fn new(mode: Mode, values: Vec<u32>) -> Shares {
        let members = (0..values.len() as Member).collect();
        Shares {
            mode,
            values,
            members,
        }
    }

    /// Returns the same table with other numbers, or `None` if `translate` lacks one.
    pub fn renumber(&self, translate: impl Fn(Member) -> Option<Member>) -> Option<Shares> {
        let members = self.members.iter().map(|member| translate(*member));
        Some(Shares {
            members: members.collect::<Option<_>>()?,
            ..self.clone()
        })
    }

    /// Returns the servers that the table lists, including those with the weight 0.
    pub fn members(&self) -> Members {
        self.members.iter().copied().collect()
    }

    /// Returns how traffic is distributed.
    pub fn mode(&self) -> Mode {
        self.mode
    }

    /// Returns each server with its weight or priority, in name order.
    pub fn entries(&self) -> impl Iterator<Item = (Member, u32)> {
        self.members
            .iter()
            .copied()
            .zip(self.values.iter().copied())
    }

    /// Returns true if the table is valid for a roster of `servers` servers.
    pub fn is_valid(&self, servers: usize) -> bool {
        (1..=MAX_MEMBERS).contains(&self.values.len())
            && self.members.len() == self.values.len()
            && self
                .members()
                .intersection(Members::first_n(servers))
                .count()
                == self.values.len()
            && (self.mode == Mode::Chain || self.values.iter().all(|weight| *weight <= MAX_WEIGHT))
    }

    /// Returns true if the table allows `member` to receive new connections.
    pub fn can_serve(&self, member: Member) -> bool {
        self.entries()
            .any(|(listed, value)| listed == member && (self.mode == Mode::Chain || value > 0))
    }

    /// Returns the server that owns each client hash bucket when the servers in `serving` are
    /// serving.
    pub fn compute_bucket_owners(&self, serving: Members) -> Vec<Option<Member>> {
        let mut owners = vec![None; BUCKETS as usize];
        match self.mode {
            Mode::Chain => owners.fill(self.highest_priority_server(serving)),
            Mode::Spread => {
                let members: Vec<_> = self.entries().filter(|(_, weight)| *weight > 0).collect();
                if members.iter().any(|(member, _)| serving.contains(*member)) {
                    Self::divide_hash_buckets_among_servers(&mut owners, 0, &members, serving);
                }
            }
        }
        owners
    }

    /// Returns the serving server with the highest priority. The first in name order wins a tie.
    fn highest_priority_server(&self, serving: Members) -> Option<Member> {
        self.entries()
            .filter(|(member, _)| serving.contains(*member))
            .min_by_key(|(_, priority)| std::cmp::Reverse(*priority))
            .map(|(member, _)| member)
    }

    /// Divides `buckets`, which begins at bucket `from`, among `members` by their weights. At least
    /// one of them must be serving.
    fn divide_hash_buckets_among_servers(
        buckets: &mut [Option<Member>],
        from: u32,
        members: &[(Member, u32)],
        serving: Members,
    ) {
        let total: u64 = members.iter().map(|(_, weight)| u64::from(*weight)).sum();
        let length = buckets.len() as u64;
        let pseudo_random =
            scramble_bits(u64::from(from) << 40 | length << 8 | members.len() as u64);
        // Choose the first server and the rounding pseudo-randomly. Otherwise, the same server
        // would always get the buckets that are left over after the division.
        let first = (pseudo_random % members.len() as u64) as usize;
        let fraction = (pseudo_random >> 20) % total;
        let (mut cumulative_weight, mut at) = (0, 0);
        for turn in 0..members.len() {
            let (member, weight) = members[(first + turn) % members.len()];
            cumulative_weight += u64::from(weight);
            let to = if cumulative_weight == total {
                length
            } else {
                (length * cumulative_weight + fraction) / total
            };
            if to > at {
                let part = &mut buckets[at as usize..to as usize];
                if serving.contains(member) {
                    part.fill(Some(member));
                } else {
                    let others: Vec<_> = members
                        .iter()
                        .copied()
                        .filter(|(other, _)| *other != member)
                        .collect();
                    Self::divide_hash_buckets_among_servers(
                        part,
                        from + at as u32,
                        &others,
                        serving,
                    );
                }
            }
            at = to;
        }
    }
}

/// A fixed bit mixer (the finalizer of splitmix64). It must not change, because every node must
/// compute the same table.
pub(super) fn scramble_bits(value: u64) -> u64 {
    let mut x = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

/// The number of a server: its index in a [`Roster`](super::roster::Roster). It may differ between
/// nodes.
pub type Member = u8;

/// A set of servers.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Members(u64);

impl Members {
    /// The empty set.
    pub const NONE: Members = Members(0);

    /// Returns the set of the first `count` servers.
    pub fn first_n(count: usize) -> Members {
        (0..count.min(MAX_ROSTER_LEN))
            .map(|n| n as Member)
            .collect()
    }

    /// Returns true if the set contains `member`.
    pub fn contains(self, member: Member) -> bool {
        usize::from(member) < MAX_ROSTER_LEN && self.0 & (1 << member) != 0
    }

    /// Returns the set with `member` added.
    #[must_use]
    pub fn with(self, member: Member) -> Members {
        if usize::from(member) < MAX_ROSTER_LEN {
            Members(self.0 | 1 << member)
        } else {
            self
        }
    }

    /// Returns the set with `member` removed.
    #[must_use]
    pub fn without(self, member: Member) -> Members {
        if usize::from(member) < MAX_ROSTER_LEN {
            Members(self.0 & !(1 << member))
        } else {
            self
        }
    }

    /// Returns the servers that are in both sets.
    #[must_use]
    pub fn intersection(self, other: Members) -> Members {
        Members(self.0 & other.0)
    }

    /// Returns the servers that are in either set.
    #[must_use]
    pub fn union(self, other: Members) -> Members {
        Members(self.0 | other.0)
    }

    /// Returns the servers that are not in `other`.
    #[must_use]
    pub fn difference(self, other: Members) -> Members {
        Members(self.0 & !other.0)
    }

    /// Returns true if the set is empty.
    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Returns the number of servers in the set.
    pub fn count(self) -> usize {
        self.0.count_ones() as usize
    }

    /// Iterates over the servers in ascending order.
    pub fn iter(self) -> impl Iterator<Item = Member> {
        (0..MAX_ROSTER_LEN as Member).filter(move |member| self.contains(*member))
    }
}

impl FromIterator<Member> for Members {
    fn from_iter<I: IntoIterator<Item = Member>>(members: I) -> Members {
        members.into_iter().fold(Members::NONE, Members::with)
    }
}

impl fmt::Debug for Members {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.iter()).finish()
    }
}

const JHASH_INITVAL: u32 = 0xdead_beef;

/// Bob Jenkins' hash, as in the kernel's `linux/jhash.h`. Words are read in native byte order.
pub fn jhash(key: &[u8], seed: u32) -> u32 {
    let start = JHASH_INITVAL
        .wrapping_add(key.len() as u32)
        .wrapping_add(seed);
    let (mut a, mut b, mut c) = (start, start, start);
    let mut rest = key;
    while rest.len() > 12 {
        a = a.wrapping_add(read_word(&rest[..4]));
        b = b.wrapping_add(read_word(&rest[4..8]));
        c = c.wrapping_add(read_word(&rest[8..12]));
        (a, b, c) = jhash_mix(a, b, c);
        rest = &rest[12..];
    }
    if rest.is_empty() {
        return c;
    }
    // The tail is read as little-endian on every architecture.
    let mut tail = [0; 12];
    tail[..rest.len()].copy_from_slice(rest);
    let part = |at: usize| u32::from_le_bytes([tail[at], tail[at + 1], tail[at + 2], tail[at + 3]]);
    jhash_final_mix(
        a.wrapping_add(part(0)),
        b.wrapping_add(part(4)),
        c.wrapping_add(part(8)),
    )
}

fn read_word(bytes: &[u8]) -> u32 {
    u32::from_ne_bytes([bytes[0], bytes[1], bytes[2], bytes[3]])
}

fn jhash_mix(mut a: u32, mut b: u32, mut c: u32) -> (u32, u32, u32) {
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

fn jhash_final_mix(mut a: u32, mut b: u32, mut c: u32) -> u32 {
    c = (c ^ b).wrapping_sub(b.rotate_left(14));
    a = (a ^ c).wrapping_sub(c.rotate_left(11));
    b = (b ^ a).wrapping_sub(a.rotate_left(25));
    c = (c ^ b).wrapping_sub(b.rotate_left(16));
    a = (a ^ c).wrapping_sub(c.rotate_left(4));
    b = (b ^ a).wrapping_sub(a.rotate_left(14));
    (c ^ b).wrapping_sub(b.rotate_left(24))
}

/// Returns the hash bucket of a client, which is less than [`BUCKETS`]. `port` is the client's port
/// if the affinity is `client-port`, and `None` otherwise.
pub fn compute_client_bucket(client: IpAddr, port: Option<u16>, seed: u32) -> u32 {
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

    fn make_weighted_shares(weights: &[u32]) -> Shares {
        Shares::new(Mode::Spread, weights.to_vec())
    }

    fn count_owned_buckets(owners: &[Option<Member>], member: Member) -> usize {
        owners
            .iter()
            .filter(|owner| **owner == Some(member))
            .count()
    }

    /// Returns the largest relative deviation of a server's share from its ideal share.
    fn max_deviation_from_ideal_share(weights: &[u32], serving: Members) -> f64 {
        let owners = make_weighted_shares(weights).compute_bucket_owners(serving);
        let total: u32 = serving.iter().map(|m| weights[usize::from(m)]).sum();
        let ideal_share =
            |m: Member| f64::from(BUCKETS) * f64::from(weights[usize::from(m)]) / f64::from(total);
        serving
            .iter()
            .filter(|m| ideal_share(*m) > 0.0)
            .map(|m| (count_owned_buckets(&owners, m) as f64 / ideal_share(m) - 1.0).abs())
            .fold(0.0, f64::max)
    }

    #[test]
    fn equal_weights_give_even_shares() {
        for servers in 2..=32 {
            let weights = vec![1; servers];
            let all = Members::first_n(servers);
            assert!(
                max_deviation_from_ideal_share(&weights, all) < 0.005,
                "{servers} servers"
            );
            let one_less = all.without((servers / 2) as Member);
            assert!(
                max_deviation_from_ideal_share(&weights, one_less) < 0.01,
                "{servers} servers, one dead"
            );
        }
    }

    /// The table must be equal on every architecture and in every version, because the servers of a
    /// farm must agree on it.
    #[test]
    fn bucket_assignment_table_never_changes() {
        let owners = make_weighted_shares(&[1, 2, 3, 0, 5])
            .compute_bucket_owners(Members::first_n(5).without(2));
        let sum = owners.iter().fold(0_u64, |sum, owner| {
            scramble_bits(sum ^ u64::from(owner.expect("every bucket has an owner")))
        });
        assert_eq!(sum, TABLE_CHECKSUM, "got {sum:#x}");
    }

    const TABLE_CHECKSUM: u64 = 0x45e3_8ed7_3cdf_5bdd;

    #[test]
    fn chain_mode_sends_all_clients_to_highest_priority_server() {
        let chain = Shares::new(Mode::Chain, vec![5, 9, 9]);
        let first =
            |serving: &[Member]| chain.compute_bucket_owners(serving.iter().copied().collect())[17];
        assert_eq!(first(&[0, 1, 2]), Some(1));
        assert_eq!(first(&[0, 2]), Some(2));
        assert_eq!(first(&[0]), Some(0));
        assert_eq!(first(&[]), None);
    }

    #[test]
    fn zero_weight_servers_get_no_clients() {
        assert!(
            make_weighted_shares(&[0, 0])
                .compute_bucket_owners(Members::first_n(2))
                .iter()
                .all(Option::is_none)
        );
        assert!(
            make_weighted_shares(&[1, 0])
                .compute_bucket_owners(Members::NONE.with(1))
                .iter()
                .all(Option::is_none)
        );
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(60))]

        #[test]
        fn server_loss_moves_only_its_own_clients(
            weights in prop::collection::vec(0_u32..=100, 2..=32),
            alive in any::<u32>(),
            dead in 0_u8..32,
        ) {
            let serving: Members = (0..weights.len() as Member)
                .filter(|m| alive & (1 << m) != 0)
                .collect();
            let before = make_weighted_shares(&weights).compute_bucket_owners(serving);
            let after = make_weighted_shares(&weights).compute_bucket_owners(serving.without(dead));
            for (old, new) in before.iter().zip(&after) {
                prop_assert!(*old == Some(dead) || old == new);
            }
        }

        #[test]
        fn any_subset_of_equal_weight_servers_gets_even_shares(
            servers in 2_usize..=32,
            alive in any::<u32>(),
        ) {
            let serving: Members = (0..servers as Member)
                .filter(|m| alive & (1 << m) != 0)
                .collect();
            prop_assume!(!serving.is_empty());
            prop_assert!(
                max_deviation_from_ideal_share(&vec![1; servers], serving) < 0.05,
                "{:?}",
                serving
            );
        }

        #[test]
        fn shares_follow_weights(weights in prop::collection::vec(10_u32..=100, 2..=8)) {
            let all = Members::first_n(weights.len());
            prop_assert!(max_deviation_from_ideal_share(&weights, all) < 0.02);
            prop_assert!(max_deviation_from_ideal_share(&weights, all.without(1)) < 0.02);
        }
    }

    /// The values come from a C program that uses the kernel's header. The namespace tests compare
    /// against a running kernel.
    #[test]
    fn jhash_matches_reference_values() {
        assert_eq!(jhash(b"", 0), 0xdead_beef);
        assert_eq!(jhash(b"", 0xdead_beef), 0xbd5b_7dde);
        assert_eq!(jhash(b"Four score and seven years ago", 0), 0x1777_0551);
        assert_eq!(jhash(b"Four score and seven years ago", 1), 0xcd62_8161);
    }

    #[test]
    fn client_port_affects_hash_bucket_only_when_given() {
        let ip: IpAddr = "10.0.0.1".parse().unwrap();
        assert_eq!(
            compute_client_bucket(ip, None, 7),
            compute_client_bucket(ip, None, 7)
        );
        let different = (1..100)
            .filter(|port| {
                compute_client_bucket(ip, Some(*port), 7) != compute_client_bucket(ip, None, 7)
            })
            .count();
        assert!(different > 90);
    }
}
