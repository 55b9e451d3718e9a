//! Limits the connections to a publicly reachable port.
//!
//! A client is not rejected merely because others connected first. Instead, the oldest connection
//! of the source with the most connections is evicted, so a client that holds hundreds of
//! connections only ever evicts its own.
//!
//! An address becomes trusted once a client there has authenticated or has been served a response.
//! Untrusted clients can never evict the first few connections of a trusted address. Untrusted
//! clients are counted by IPv4 address or by IPv6 /64 prefix, because a host can use any number of
//! addresses in its prefix.

use crate::limits::LOG_RATE_LIMIT_INTERVAL;
use parking_lot::Mutex;
use rustix::net::{Shutdown, shutdown};
use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, Ipv6Addr};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The maximum number of trusted addresses. It is enough for all nodes of a cluster on several
/// networks, plus many load balancers.
const MAX_TRUSTED: usize = 256;
/// Maximum trusted addresses per /64, so that a single host cannot fill the table.
const MAX_TRUSTED_PER_PREFIX: usize = 32;
/// A trusted address that has been absent for this long may be replaced by another.
const TRUST_EXPIRY: Duration = Duration::from_secs(600);
/// Connections per trusted address that untrusted clients cannot evict. A node opens two
/// connections on two networks at once, for several modules.
const RESERVED_SLOTS: usize = 8;

/// The admission and eviction policy, without I/O.
#[derive(Debug)]
struct EvictionPolicy {
    /// The connection limits, in total and per source.
    max_total: usize,
    max_per_source: usize,
    /// The source of each open connection, keyed by slot number, which reflects the order of
    /// arrival.
    open: BTreeMap<u64, IpAddr>,
    trusted: HashMap<IpAddr, Instant>,
    next: u64,
}

/// Returns the key under which an untrusted client is counted: its IPv4 address or its IPv6 /64
/// prefix.
pub fn source_prefix(ip: IpAddr) -> IpAddr {
    match ip.to_canonical() {
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() >> 64 << 64).into(),
        v4 @ IpAddr::V4(_) => v4,
    }
}

impl EvictionPolicy {
    fn new(max_total: usize, max_per_source: usize) -> EvictionPolicy {
        EvictionPolicy {
            max_total,
            max_per_source,
            open: BTreeMap::new(),
            trusted: HashMap::new(),
            next: 0,
        }
    }

    /// Returns the address under which connections from `ip` are counted: `ip` itself if it is
    /// trusted, and otherwise its IPv4 address or IPv6 /64 prefix.
    fn source_key_for_connection_limit(&self, ip: IpAddr) -> IpAddr {
        let ip = ip.to_canonical();
        if self.trusted.contains_key(&ip) {
            ip
        } else {
            source_prefix(ip)
        }
    }

    /// Admits a connection. Returns its slot number and the slot to evict, if any.
    ///
    /// Returns `None` if all slots are reserved for trusted addresses.
    fn admit(&mut self, ip: IpAddr, now: Instant) -> Option<(u64, Option<u64>)> {
        let source = self.source_key_for_connection_limit(ip);
        if let Some(seen) = self.trusted.get_mut(&source) {
            *seen = now;
        }
        let mut counts: HashMap<IpAddr, usize> = HashMap::new();
        self.open
            .values()
            .for_each(|source| *counts.entry(*source).or_default() += 1);
        let oldest_of = |source: IpAddr| {
            self.open
                .iter()
                .find(|(_, of)| **of == source)
                .map(|(&number, _)| number)
        };
        let evicted = if counts
            .get(&source)
            .is_some_and(|&count| count >= self.max_per_source)
        {
            oldest_of(source)
        } else if self.open.len() >= self.max_total {
            let is_reserved = |source: &IpAddr| {
                self.trusted.contains_key(source) && counts[source] <= RESERVED_SLOTS
            };
            // On a tie, evict the older connection. The iterator is reversed because `max_by_key`
            // returns the last maximum.
            let others = self
                .open
                .iter()
                .rev()
                .filter(|(_, of)| self.trusted.contains_key(&source) || !is_reserved(of));
            Some(
                others
                    .max_by_key(|(_, of)| (!is_reserved(of), counts[of]))
                    .map(|(&number, _)| number)?,
            )
        } else {
            None
        };
        evicted.map(|number| self.open.remove(&number));
        self.next += 1;
        self.open.insert(self.next, source);
        Some((self.next, evicted))
    }

    /// Marks `ip` as trusted, unless the table of trusted addresses is full. The connection in slot
    /// `number` then counts towards the limit of that address.
    fn trust_address(&mut self, number: Option<u64>, ip: IpAddr, now: Instant) {
        let ip = ip.to_canonical();
        if !self.trusted.contains_key(&ip) {
            let same_prefix = self
                .trusted
                .keys()
                .filter(|other| source_prefix(**other) == source_prefix(ip))
                .count();
            if same_prefix >= MAX_TRUSTED_PER_PREFIX {
                return;
            }
            if self.trusted.len() >= MAX_TRUSTED {
                let oldest = self
                    .trusted
                    .iter()
                    .min_by_key(|(_, seen)| **seen)
                    .map(|(&ip, &seen)| (ip, seen));
                let Some((expired, _)) =
                    oldest.filter(|(_, seen)| now.saturating_duration_since(*seen) >= TRUST_EXPIRY)
                else {
                    return;
                };
                self.trusted.remove(&expired);
            }
        }
        self.trusted.insert(ip, now);
        if let Some(source) = number.and_then(|number| self.open.get_mut(&number)) {
            *source = ip;
        }
    }
}

/// The connection slots of one port.
#[derive(Debug)]
pub struct PortSlots(Mutex<Occupancy>);

#[derive(Debug)]
struct Occupancy {
    policy: EvictionPolicy,
    /// Duplicated descriptors, used to shut down evicted connections.
    sockets: HashMap<u64, OwnedFd>,
    refused: u64,
}

impl PortSlots {
    /// Creates a limiter for `max_total` concurrent connections and `max_per_source` per source.
    pub fn new(max_total: usize, max_per_source: usize) -> Arc<PortSlots> {
        Arc::new(PortSlots(Mutex::new(Occupancy {
            policy: EvictionPolicy::new(max_total, max_per_source),
            sockets: HashMap::new(),
            refused: 0,
        })))
    }

    /// Returns the number of occupied slots.
    pub fn open_count(&self) -> u64 {
        self.0.lock().sockets.len() as u64
    }

    /// Returns the number of connections that were rejected or evicted.
    pub fn refused_count(&self) -> u64 {
        self.0.lock().refused
    }

    /// Marks `ips` as trusted in advance.
    pub fn trust_addresses(&self, ips: impl IntoIterator<Item = IpAddr>) {
        let (mut state, now) = (self.0.lock(), Instant::now());
        ips.into_iter()
            .for_each(|ip| state.policy.trust_address(None, ip, now));
    }

    /// Acquires a slot for `stream`, which may be shut down at any later time if it is evicted.
    ///
    /// Returns `None` if the caller must close the connection.
    pub fn acquire(self: &Arc<PortSlots>, ip: IpAddr, stream: impl AsFd) -> Option<PortSlot> {
        let mut state = self.0.lock();
        let socket = rustix::io::fcntl_dupfd_cloexec(stream, 0).ok();
        let Some((socket, (number, evicted))) =
            socket.and_then(|socket| Some((socket, state.policy.admit(ip, Instant::now())?)))
        else {
            state.refused += 1;
            return None;
        };
        state.sockets.insert(number, socket);
        if let Some(socket) = evicted.and_then(|evicted| state.sockets.remove(&evicted)) {
            state.refused += 1;
            // An error only means that the connection is already closed.
            let _ = shutdown(&socket, Shutdown::Both);
        }
        Some(PortSlot {
            slots: self.clone(),
            number,
            ip,
        })
    }
}

/// A connection slot, which is released on drop.
#[derive(Debug)]
pub struct PortSlot {
    slots: Arc<PortSlots>,
    number: u64,
    ip: IpAddr,
}

impl PortSlot {
    /// Marks the client's address as trusted. Call it once the client has authenticated or has been
    /// served a response.
    pub fn mark_trusted(&self) {
        self.slots
            .0
            .lock()
            .policy
            .trust_address(Some(self.number), self.ip, Instant::now());
    }
}

impl Drop for PortSlot {
    fn drop(&mut self) {
        let mut state = self.slots.0.lock();
        state.policy.open.remove(&self.number);
        state.sockets.remove(&self.number);
    }
}

// Log rate limiting, so that unauthenticated clients cannot flood the log.

/// Allows one log line per [`LOG_RATE_LIMIT_INTERVAL`] and counts the suppressed ones.
#[derive(Debug, Default)]
pub struct LogRateLimiter(Mutex<Option<(Instant, u64)>>);

impl LogRateLimiter {
    /// Returns the number of lines suppressed since the last one if a line may be logged now,
    /// otherwise `None`.
    pub fn try_acquire_permit(&self) -> Option<u64> {
        self.try_acquire_permit_at(Instant::now())
    }

    fn try_acquire_permit_at(&self, now: Instant) -> Option<u64> {
        let mut last = self.0.lock();
        match &mut *last {
            Some((at, suppressed))
                if now.saturating_duration_since(*at) < LOG_RATE_LIMIT_INTERVAL =>
            {
                *suppressed += 1;
                None
            }
            other => {
                let suppressed = other.map_or(0, |(_, suppressed)| suppressed);
                *other = Some((now, 0));
                Some(suppressed)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn parse_ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    /// Regression test: one host with 150 sockets locked out the peer.
    #[test]
    fn source_with_most_connections_is_evicted_first() {
        let (mut policy, now) = (EvictionPolicy::new(8, 6), Instant::now());
        let (node, _) = policy.admit(parse_ip("10.0.0.2"), now).unwrap();
        for number in 0..50 {
            let (_, evicted) = policy.admit(parse_ip("10.0.0.66"), now).unwrap();
            assert_eq!(
                evicted.is_some(),
                number >= 6,
                "a source above its limit evicts its own oldest connection"
            );
        }
        for other in 10..40 {
            assert!(
                policy.admit(IpAddr::from([10, 0, 0, other]), now).is_some(),
                "every new client is admitted"
            );
        }
        assert!(
            !policy.open.contains_key(&node),
            "among untrusted clients with one connection each, the oldest is evicted"
        );
    }

    /// Regression test: one host with five addresses, each at its limit, locked out a load
    /// balancer.
    #[test]
    fn trusted_client_survives_a_flood() {
        let (mut policy, now) = (EvictionPolicy::new(8, 6), Instant::now());
        policy.trust_address(None, parse_ip("10.0.0.9"), now);
        let flood = |policy: &mut EvictionPolicy| {
            (0..200).for_each(|n| assert!(policy.admit(IpAddr::from([10, 0, 1, n]), now).is_some()))
        };
        flood(&mut policy);
        let (number, _) = policy.admit(parse_ip("10.0.0.9"), now).unwrap();
        flood(&mut policy);
        assert!(policy.open.contains_key(&number));
    }

    #[test]
    fn untrusted_addresses_in_one_ipv6_prefix_share_a_limit() {
        let (mut policy, now) = (EvictionPolicy::new(8, 2), Instant::now());
        policy.trust_address(None, parse_ip("fd00::9"), now);
        let (known, _) = policy.admit(parse_ip("fd00::9"), now).unwrap();
        for host in 10..200_u128 {
            policy
                .admit(Ipv6Addr::from_bits(0xfd00 << 112 | host).into(), now)
                .unwrap();
        }
        assert!(policy.open.len() == 3 && policy.open.contains_key(&known));
        assert_eq!(
            policy.source_key_for_connection_limit(parse_ip("::ffff:10.0.0.1")),
            parse_ip("10.0.0.1")
        );
    }

    #[test]
    fn trusted_address_table_is_bounded_and_keeps_active_addresses() {
        let (mut policy, now) = (EvictionPolicy::new(8, 2), Instant::now());
        for n in 0..2000_u32 {
            policy.trust_address(None, IpAddr::from((0x0a00_0000 + n).to_be_bytes()), now);
        }
        assert!(
            policy.trusted.len() == MAX_TRUSTED
                && policy.trusted.contains_key(&parse_ip("10.0.0.0"))
        );
        policy.trust_address(None, parse_ip("10.9.0.0"), now + TRUST_EXPIRY);
        assert!(
            policy.trusted.len() == MAX_TRUSTED
                && policy.trusted.contains_key(&parse_ip("10.9.0.0"))
        );
        for n in 0..100_u128 {
            policy.trust_address(
                None,
                Ipv6Addr::from_bits(0xfd00 << 112 | n).into(),
                now + TRUST_EXPIRY * 2,
            );
        }
        assert_eq!(
            policy.trusted.keys().filter(|ip| ip.is_ipv6()).count(),
            MAX_TRUSTED_PER_PREFIX
        );
    }

    proptest! {
        /// Runs arbitrary connects and disconnects. Hosts 0 to 3 are trusted.
        #[test]
        fn limits_hold_and_reserved_slots_are_never_evicted(
            steps in prop::collection::vec((0_u8..40, any::<bool>()), 0..300),
            max_total in 1_usize..40,
            max_per_source in 1_usize..20,
        ) {
            let (mut policy, now) = (
                EvictionPolicy::new(max_total, max_per_source),
                Instant::now(),
            );
            let of = |host: u8| IpAddr::from([10, 0, 0, host]);
            (0..4).for_each(|host| policy.trust_address(None, of(host), now));
            for (host, leaves) in steps {
                if leaves {
                    let first = policy
                        .open
                        .iter()
                        .find(|(_, source)| **source == of(host))
                        .map(|(&number, _)| number);
                    first.map(|number| policy.open.remove(&number));
                    continue;
                }
                let before = policy.open.clone();
                let admitted = policy.admit(of(host), now);
                prop_assert!(policy.open.len() <= max_total);
                prop_assert!(
                    policy
                        .open
                        .values()
                        .filter(|source| **source == of(host))
                        .count()
                        <= max_per_source
                );
                let Some((_, evicted)) = admitted else {
                    prop_assert!(
                        host >= 4 && before.values().all(|source| *source < of(4)),
                        "a client is rejected only in favour of trusted ones"
                    );
                    continue;
                };
                let Some(loser) = evicted.map(|evicted| before[&evicted]) else {
                    continue;
                };
                let counts = before.values().filter(|source| **source == loser).count();
                prop_assert!(
                    host < 4 || loser >= of(4) || counts > RESERVED_SLOTS,
                    "{loser} lost one of {counts} slots to an untrusted client"
                );
            }
        }
    }

    #[test]
    fn log_rate_limiter_counts_suppressed_lines() {
        let (limiter, start) = (LogRateLimiter::default(), Instant::now());
        assert_eq!(limiter.try_acquire_permit_at(start), Some(0));
        assert_eq!(
            (
                limiter.try_acquire_permit_at(start),
                limiter.try_acquire_permit_at(start)
            ),
            (None, None)
        );
        assert_eq!(
            limiter.try_acquire_permit_at(start + LOG_RATE_LIMIT_INTERVAL),
            Some(2)
        );
    }
}
