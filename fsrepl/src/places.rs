//! Who has a place at a port that anybody can reach. Nobody is turned away because others were there first: the oldest
//! connection of whoever has the most makes room, so that a client which holds hundreds only ever loses its own.
//!
//! Who has proved its key, or was answered, is known from then on, by its address. A few places of each that is known are never taken
//! away for strangers. Strangers are counted by address, those of IPv6 by their /64: a host has as many addresses of that as it likes.

use crate::limits::QUIET;
use parking_lot::Mutex;
use rustix::net::{Shutdown, shutdown};
use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, Ipv6Addr};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Addresses that are remembered: all nodes of a cluster on several networks, and many balancers.
const KNOWN: usize = 256;
/// Of them, of one /64: one host there does not fill the memory.
const KNOWN_OF_ONE: usize = 32;
/// Who was not there for so long may be forgotten for another one.
const FORGET: Duration = Duration::from_secs(600);
/// Places of somebody known that strangers cannot take: a node opens two connections on two networks at once, for several modules.
const KEPT: usize = 8;

/// The decisions.
#[derive(Debug)]
struct Rule {
    /// Places altogether, and for one source.
    most: usize,
    each: usize,
    /// By number, which is the order of their arrival: of whom.
    open: BTreeMap<u64, IpAddr>,
    known: HashMap<IpAddr, Instant>,
    next: u64,
}

/// The network of a stranger.
pub fn network(ip: IpAddr) -> IpAddr {
    match ip.to_canonical() {
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() >> 64 << 64).into(),
        v4 @ IpAddr::V4(_) => v4,
    }
}

impl Rule {
    fn new(most: usize, each: usize) -> Rule {
        Rule {
            most,
            each,
            open: BTreeMap::new(),
            known: HashMap::new(),
            next: 0,
        }
    }

    /// Whose places an address is counted among.
    fn source(&self, ip: IpAddr) -> IpAddr {
        let ip = ip.to_canonical();
        if self.known.contains_key(&ip) {
            ip
        } else {
            network(ip)
        }
    }

    /// Somebody has come: the number of its place, and of the one that makes room. None: all places belong to those that are known.
    fn arrive(&mut self, ip: IpAddr, now: Instant) -> Option<(u64, Option<u64>)> {
        let source = self.source(ip);
        if let Some(seen) = self.known.get_mut(&source) {
            *seen = now;
        }
        let mut held: HashMap<IpAddr, usize> = HashMap::new();
        self.open
            .values()
            .for_each(|source| *held.entry(*source).or_default() += 1);
        let oldest_of = |source: IpAddr| {
            self.open
                .iter()
                .find(|(_, of)| **of == source)
                .map(|(&number, _)| number)
        };
        let out = if held.get(&source).is_some_and(|&own| own >= self.each) {
            oldest_of(source)
        } else if self.open.len() >= self.most {
            let is_kept = |source: &IpAddr| self.known.contains_key(source) && held[source] <= KEPT;
            // Of two that have as many, the one that came first: `max_by_key` takes the last.
            let others = self
                .open
                .iter()
                .rev()
                .filter(|(_, of)| self.known.contains_key(&source) || !is_kept(of));
            Some(
                others
                    .max_by_key(|(_, of)| (!is_kept(of), held[of]))
                    .map(|(&number, _)| number)?,
            )
        } else {
            None
        };
        out.map(|number| self.open.remove(&number));
        self.next += 1;
        self.open.insert(self.next, source);
        Some((self.next, out))
    }

    /// It is no stranger. Its place is counted as its own from now on.
    fn know(&mut self, number: Option<u64>, ip: IpAddr, now: Instant) {
        let ip = ip.to_canonical();
        if !self.known.contains_key(&ip) {
            let near = self
                .known
                .keys()
                .filter(|other| network(**other) == network(ip))
                .count();
            if near >= KNOWN_OF_ONE {
                return;
            }
            if self.known.len() >= KNOWN {
                let longest = self
                    .known
                    .iter()
                    .min_by_key(|(_, seen)| **seen)
                    .map(|(&ip, &seen)| (ip, seen));
                let Some((gone, _)) =
                    longest.filter(|(_, seen)| now.saturating_duration_since(*seen) >= FORGET)
                else {
                    return;
                };
                self.known.remove(&gone);
            }
        }
        self.known.insert(ip, now);
        if let Some(source) = number.and_then(|number| self.open.get_mut(&number)) {
            *source = ip;
        }
    }
}

/// The places of a port.
#[derive(Debug)]
pub struct PortSlots(Mutex<Occupancy>);

#[derive(Debug)]
struct Occupancy {
    rule: Rule,
    /// To end them when they have to make room.
    sockets: HashMap<u64, OwnedFd>,
    refused: u64,
}

impl PortSlots {
    /// `most` at once, `each` of them for one source.
    pub fn new(most: usize, each: usize) -> Arc<PortSlots> {
        Arc::new(PortSlots(Mutex::new(Occupancy {
            rule: Rule::new(most, each),
            sockets: HashMap::new(),
            refused: 0,
        })))
    }

    /// Places that are taken.
    pub fn open(&self) -> u64 {
        self.0.lock().sockets.len() as u64
    }

    /// Connections that found no place, or lost it to others.
    pub fn refused(&self) -> u64 {
        self.0.lock().refused
    }

    /// Those are known from the beginning.
    pub fn know(&self, ips: impl IntoIterator<Item = IpAddr>) {
        let (mut state, now) = (self.0.lock(), Instant::now());
        ips.into_iter()
            .for_each(|ip| state.rule.know(None, ip, now));
    }

    /// A place for `stream`, which may be shut down from now on to make room. None: close it.
    pub fn take(self: &Arc<PortSlots>, ip: IpAddr, stream: impl AsFd) -> Option<PortSlot> {
        let mut state = self.0.lock();
        let socket = rustix::io::fcntl_dupfd_cloexec(stream, 0).ok();
        let Some((socket, (number, out))) =
            socket.and_then(|socket| Some((socket, state.rule.arrive(ip, Instant::now())?)))
        else {
            state.refused += 1;
            return None;
        };
        state.sockets.insert(number, socket);
        if let Some(socket) = out.and_then(|out| state.sockets.remove(&out)) {
            state.refused += 1;
            // Who has gone already needs no end.
            let _ = shutdown(&socket, Shutdown::Both);
        }
        Some(PortSlot {
            places: self.clone(),
            number,
            ip,
        })
    }
}

/// One of them, until it is dropped.
#[derive(Debug)]
pub struct PortSlot {
    places: Arc<PortSlots>,
    number: u64,
    ip: IpAddr,
}

impl PortSlot {
    /// Whoever has it is answered, or has proved its key: the next time it is known.
    pub fn known(&self) {
        self.places
            .0
            .lock()
            .rule
            .know(Some(self.number), self.ip, Instant::now());
    }
}

impl Drop for PortSlot {
    fn drop(&mut self) {
        let mut state = self.places.0.lock();
        state.rule.open.remove(&self.number);
        state.sockets.remove(&self.number);
    }
}

// A log that strangers cannot fill.

/// Lets one line through every [`QUIET`], and counts the others.
#[derive(Debug, Default)]
pub struct Quiet(Mutex<Option<(Instant, u64)>>);

impl Quiet {
    /// Some: say it, and that so many others were not said.
    pub fn say(&self) -> Option<u64> {
        self.say_at(Instant::now())
    }

    fn say_at(&self, now: Instant) -> Option<u64> {
        let mut last = self.0.lock();
        match &mut *last {
            Some((at, unsaid)) if now.saturating_duration_since(*at) < QUIET => {
                *unsaid += 1;
                None
            }
            other => {
                let unsaid = other.map_or(0, |(_, unsaid)| unsaid);
                *other = Some((now, 0));
                Some(unsaid)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    /// One host with 150 sockets kept the other node out.
    #[test]
    fn who_holds_the_most_makes_room_and_others_keep_theirs() {
        let (mut rule, now) = (Rule::new(8, 6), Instant::now());
        let (node, _) = rule.arrive(ip("10.0.0.2"), now).unwrap();
        for number in 0..50 {
            let (_, out) = rule.arrive(ip("10.0.0.66"), now).unwrap();
            assert_eq!(
                out.is_some(),
                number >= 6,
                "beyond its own bound it loses its own oldest"
            );
        }
        for other in 10..40 {
            assert!(
                rule.arrive(IpAddr::from([10, 0, 0, other]), now).is_some(),
                "whoever comes gets in"
            );
        }
        assert!(
            !rule.open.contains_key(&node),
            "strangers alone, each with one: the oldest goes"
        );
    }

    /// One host with five addresses, each with as many sockets as it may have, kept a balancer out.
    #[test]
    fn who_was_answered_before_is_let_in_and_stays() {
        let (mut rule, now) = (Rule::new(8, 6), Instant::now());
        rule.know(None, ip("10.0.0.9"), now);
        let flood = |rule: &mut Rule| {
            (0..200).for_each(|n| assert!(rule.arrive(IpAddr::from([10, 0, 1, n]), now).is_some()))
        };
        flood(&mut rule);
        let (number, _) = rule.arrive(ip("10.0.0.9"), now).unwrap();
        flood(&mut rule);
        assert!(rule.open.contains_key(&number));
    }

    #[test]
    fn addresses_of_one_network_of_ipv6_are_one_stranger_and_a_known_one_among_them_is_itself() {
        let (mut rule, now) = (Rule::new(8, 2), Instant::now());
        rule.know(None, ip("fd00::9"), now);
        let (known, _) = rule.arrive(ip("fd00::9"), now).unwrap();
        for host in 10..200_u128 {
            rule.arrive(Ipv6Addr::from_bits(0xfd00 << 112 | host).into(), now)
                .unwrap();
        }
        assert!(rule.open.len() == 3 && rule.open.contains_key(&known));
        assert_eq!(rule.source(ip("::ffff:10.0.0.1")), ip("10.0.0.1"));
    }

    #[test]
    fn memory_is_bounded_and_keeps_who_is_there() {
        let (mut rule, now) = (Rule::new(8, 2), Instant::now());
        for n in 0..2000_u32 {
            rule.know(None, IpAddr::from((0x0a00_0000 + n).to_be_bytes()), now);
        }
        assert!(rule.known.len() == KNOWN && rule.known.contains_key(&ip("10.0.0.0")));
        rule.know(None, ip("10.9.0.0"), now + FORGET);
        assert!(rule.known.len() == KNOWN && rule.known.contains_key(&ip("10.9.0.0")));
        for n in 0..100_u128 {
            rule.know(
                None,
                Ipv6Addr::from_bits(0xfd00 << 112 | n).into(),
                now + FORGET * 2,
            );
        }
        assert_eq!(
            rule.known.keys().filter(|ip| ip.is_ipv6()).count(),
            KNOWN_OF_ONE
        );
    }

    proptest! {
        /// Arrivals and departures of any kind; 0 to 3 are known.
        #[test]
        fn bounds_hold_and_nobody_known_loses_a_kept_place_to_a_stranger(
            steps in prop::collection::vec((0_u8..40, any::<bool>()), 0..300), most in 1_usize..40, each in 1_usize..20,
        ) {
            let (mut rule, now) = (Rule::new(most, each), Instant::now());
            let of = |who: u8| IpAddr::from([10, 0, 0, who]);
            (0..4).for_each(|who| rule.know(None, of(who), now));
            for (who, leaves) in steps {
                if leaves {
                    let first = rule.open.iter().find(|(_, source)| **source == of(who)).map(|(&number, _)| number);
                    first.map(|number| rule.open.remove(&number));
                    continue;
                }
                let before = rule.open.clone();
                let came = rule.arrive(of(who), now);
                prop_assert!(rule.open.len() <= most);
                prop_assert!(rule.open.values().filter(|source| **source == of(who)).count() <= each);
                let Some((_, out)) = came else {
                    prop_assert!(who >= 4 && before.values().all(|source| *source < of(4)), "only for those that are known");
                    continue;
                };
                let Some(loser) = out.map(|out| before[&out]) else { continue };
                let held = before.values().filter(|source| **source == loser).count();
                prop_assert!(who < 4 || loser >= of(4) || held > KEPT, "{loser} lost one of {held} to a stranger");
            }
        }
    }

    #[test]
    fn one_line_at_a_time_with_the_count_of_the_others() {
        let (quiet, start) = (Quiet::default(), Instant::now());
        assert_eq!(quiet.say_at(start), Some(0));
        assert_eq!((quiet.say_at(start), quiet.say_at(start)), (None, None));
        assert_eq!(quiet.say_at(start + QUIET), Some(2));
    }
}
