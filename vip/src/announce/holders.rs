//! Tracks which other hosts currently hold this node's virtual addresses. It does no I/O, and the
//! time is passed in.
//!
//! A single claim proves little, because it may be the previous primary's last announcement. A
//! host counts as a holder only if it keeps claiming the address, which its kernel does in response
//! to the periodic probes.

use super::conflict::Claim;
use pnet_base::MacAddr;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// The interval at which every announced address is probed and announced again.
pub const PROBE_INTERVAL: Duration = Duration::from_secs(4);
/// The minimum time between a host's first and latest claim for it to count as a holder. A claim
/// restarts the announcement burst, whose final probe follows after this time.
const CONFIRMATION_DELAY: Duration = Duration::from_secs(2);
/// The time after its latest claim at which a host is forgotten. It spans two periodic probes, so
/// that one lost frame does not clear a conflict.
const CLAIM_LIFETIME: Duration = Duration::from_secs(9);
/// The maximum number of hosts tracked per address. It bounds memory during a flood of spoofed
/// frames.
const MAX_CLAIMANTS: usize = 16;

/// The times of one host's first and latest claim to an address.
struct ClaimPeriod {
    first: Instant,
    latest: Instant,
}

impl ClaimPeriod {
    fn is_current(&self, now: Instant) -> bool {
        now < self.latest + CLAIM_LIFETIME
    }

    fn is_confirmed(&self) -> bool {
        self.latest >= self.first + CONFIRMATION_DELAY
    }
}

type ClaimsByAddress = BTreeMap<IpAddr, BTreeMap<MacAddr, ClaimPeriod>>;

/// The recent claims of other hosts to the addresses that this node announces. Its lock is a leaf
/// lock and is never held during I/O.
#[derive(Default)]
pub struct HolderTable {
    claims: Mutex<ClaimsByAddress>,
}

impl HolderTable {
    /// Records another host's claim.
    pub fn record_claim(&self, claim: Claim, now: Instant) {
        let mut claims = self.lock();
        let claimants = claims.entry(claim.ip).or_default();
        claimants.retain(|_, period| period.is_current(now));
        if let Some(period) = claimants.get_mut(&claim.mac) {
            period.latest = now;
        } else if claimants.len() < MAX_CLAIMANTS {
            let period = ClaimPeriod {
                first: now,
                latest: now,
            };
            claimants.insert(claim.mac, period);
        }
    }

    /// Discards all claims to `ip`.
    pub fn forget_address(&self, ip: IpAddr) {
        self.lock().remove(&ip);
    }

    /// Returns the MAC addresses of the other hosts that hold `ip` at `now`.
    pub fn list_holders(&self, ip: IpAddr, now: Instant) -> Vec<MacAddr> {
        let claims = self.lock();
        let Some(claimants) = claims.get(&ip) else {
            return Vec::new();
        };
        claimants
            .iter()
            .filter(|(_, period)| period.is_current(now) && period.is_confirmed())
            .map(|(mac, _)| *mac)
            .collect()
    }

    /// Returns true if another host has claimed `ip` at or after `since`, even if only once.
    pub fn is_claimed_since(&self, ip: IpAddr, since: Instant) -> bool {
        let claims = self.lock();
        claims
            .get(&ip)
            .is_some_and(|claimants| claimants.values().any(|period| period.latest >= since))
    }

    fn lock(&self) -> MutexGuard<'_, ClaimsByAddress> {
        self.claims.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Ipv4Addr;

    const CLAIM: Claim = Claim {
        ip: IpAddr::V4(Ipv4Addr::new(10, 0, 0, 100)),
        mac: MacAddr(2, 0, 0, 0, 0, 9),
    };

    #[test]
    fn last_announcements_of_previous_primary_are_not_a_conflict() {
        let (table, start) = (HolderTable::default(), Instant::now());
        // The last claim is isolated, because the earlier ones have expired by then.
        for milliseconds in [0, 50, 200, 1000, 60_000] {
            let now = start + Duration::from_millis(milliseconds);
            table.record_claim(CLAIM, now);
            assert!(table.list_holders(CLAIM.ip, now).is_empty());
            assert!(
                table
                    .list_holders(CLAIM.ip, now + PROBE_INTERVAL)
                    .is_empty()
            );
        }
    }

    #[test]
    fn holder_is_listed_until_it_stops_responding() {
        let (table, start) = (HolderTable::default(), Instant::now());
        let latest = start + CONFIRMATION_DELAY;
        table.record_claim(CLAIM, start);
        table.record_claim(CLAIM, latest);
        assert_eq!(table.list_holders(CLAIM.ip, latest), [CLAIM.mac]);
        assert_eq!(
            table.list_holders(CLAIM.ip, latest + PROBE_INTERVAL * 2),
            [CLAIM.mac],
            "one lost probe must not clear the conflict"
        );
        assert!(
            table
                .list_holders(CLAIM.ip, latest + CLAIM_LIFETIME)
                .is_empty()
        );
        table.forget_address(CLAIM.ip);
        assert!(table.list_holders(CLAIM.ip, latest).is_empty());
    }

    #[test]
    fn single_claim_counts_only_for_periods_that_include_it() {
        let (table, start) = (HolderTable::default(), Instant::now());
        assert!(!table.is_claimed_since(CLAIM.ip, start));
        table.record_claim(CLAIM, start);
        assert!(table.is_claimed_since(CLAIM.ip, start));
        assert!(!table.is_claimed_since(CLAIM.ip, start + PROBE_INTERVAL));
    }

    #[test]
    fn number_of_holders_is_bounded() {
        let (table, start) = (HolderTable::default(), Instant::now());
        let latest = start + CONFIRMATION_DELAY;
        for now in [start, latest] {
            for last_byte in 0..=u8::MAX {
                let mac = MacAddr(2, 0, 0, 0, 0, last_byte);
                table.record_claim(Claim { mac, ..CLAIM }, now);
            }
        }
        assert_eq!(table.list_holders(CLAIM.ip, latest).len(), MAX_CLAIMANTS);
    }
}
