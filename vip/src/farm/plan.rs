//! Computes the filter plan of one server (the input for its packet filter rules) from the
//! membership map. This module performs no I/O.
//!
//! Clients are hashed into buckets. A bucket has an owner, which receives new connections, and
//! possibly *previous* owners: live servers that owned it under an earlier bucket assignment and
//! may still have connections in it. The owner's kernel may reply with RST to a packet of an
//! unknown connection only if the bucket has no previous owners, because only then can no other
//! server have that connection.

mod flows;

pub use flows::FlowPolicy;

use super::heartbeat::{Mac, MapVersion, MembershipMap, PastDistribution};
use super::limits::BUCKETS;
use super::share::Shares;
use super::share::{Member, Members};
use std::collections::BTreeMap;

/// A range of adjacent hash buckets (groups of clients) with the same current and previous owners.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BucketRange {
    /// The first client hash bucket of the range.
    pub from: u32,
    /// The last client hash bucket of the range (inclusive).
    pub to: u32,
    /// The server that receives new connections, or `None` if no server is serving.
    pub owner: Option<Member>,
    /// The other servers that may still have connections in this range.
    pub previous: Members,
}

/// The input from which the filter rules of one server are generated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// The version of the membership map from which this filter plan was computed.
    pub stamp: MapVersion,
    /// This server.
    pub local_member: Member,
    /// The other live servers, each with its MAC address for each virtual address.
    pub others: BTreeMap<Member, Vec<Mac>>,
    /// The epoch in which each live server joined the farm. A changed value means that the server
    /// has restarted.
    pub joined: BTreeMap<Member, u64>,
    /// True if this server responds to ARP requests for the virtual addresses.
    pub answers_arp: bool,
    /// True if the map lacks a configured server, which may still be serving in another partition.
    pub has_absent_server: bool,
    /// All client hash buckets that have a current or previous owning server, in ascending order.
    pub ranges: Vec<BucketRange>,
    /// The inclusive bucket ranges in which this server accepts new connections: its own buckets,
    /// except those in which another server might still accept them.
    pub accepting: Vec<(u32, u32)>,
    /// The load-balancing rules, and the servers on which their established flows may stay.
    pub flows: FlowPolicy,
}

/// The local view of the farm's servers at the time a filter plan is computed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerKnowledge {
    /// True if the membership map has an entry for this server that dates from after its last
    /// restart. Otherwise it accepts no connections and does not respond to ARP, whatever the map
    /// assigns to its number.
    pub is_in_map: bool,
    /// The MAC addresses of the live servers.
    pub macs: BTreeMap<Member, Vec<Mac>>,
    /// The servers that have loaded the rules for the current membership map and have therefore
    /// stopped accepting new connections in the hash buckets that they no longer own.
    pub released: Members,
}

impl Plan {
    /// Computes which buckets (groups of clients) server `local_member` accepts and which belong to
    /// other servers. `previous` holds the earlier bucket assignments, under which servers may
    /// still have connections. This server may know more of them than the membership map lists.
    pub fn new(
        shares: &Shares,
        map: &MembershipMap,
        previous: &[PastDistribution],
        local_member: Member,
        peers: PeerKnowledge,
    ) -> Plan {
        let reachable: Members = peers.macs.keys().copied().chain([local_member]).collect();
        let mut others = peers.macs;
        others.remove(&local_member);
        let ranges = compute_bucket_ranges(shares, map, previous);
        // Wait until every server that owned these clients before has stopped accepting their new
        // connections. That includes a server that is unreachable from here, because other servers
        // may still send frames to it.
        let awaits_release = |range: &BucketRange| {
            range
                .previous
                .iter()
                .any(|member| member != local_member && !peers.released.contains(member))
        };
        let owned_ranges = ranges.iter().filter(|range| {
            peers.is_in_map && range.owner == Some(local_member) && !awaits_release(range)
        });
        let mut accepting: Vec<(u32, u32)> = Vec::new();
        for range in owned_ranges {
            match accepting.last_mut() {
                Some((_, to)) if *to + 1 == range.from => *to = range.to,
                _ => accepting.push((range.from, range.to)),
            }
        }
        let ranges = unassign_buckets_of_unreachable_servers(&ranges, reachable);
        let joined = map
            .seats
            .iter()
            .map(|seat| (seat.member, seat.joined))
            .collect();
        Plan {
            joined,
            stamp: map.stamp,
            local_member,
            others,
            answers_arp: peers.is_in_map && map.arp == Some(local_member),
            has_absent_server: !shares.members().difference(map.live_members()).is_empty(),
            ranges,
            accepting,
            flows: FlowPolicy::new(map),
        }
    }

    /// Returns the server that receives new connections from the clients in hash bucket `bucket`,
    /// or `None` if it has none.
    pub fn bucket_owner(&self, bucket: u32) -> Option<Member> {
        self.ranges
            .iter()
            .find(|range| (range.from..=range.to).contains(&bucket))
            .and_then(|range| range.owner)
    }
}

fn compute_bucket_ranges(
    shares: &Shares,
    map: &MembershipMap,
    previous: &[PastDistribution],
) -> Vec<BucketRange> {
    let owners = shares.compute_bucket_owners(map.serving);
    let mut previous_owners = vec![Members::NONE; BUCKETS as usize];
    for old in previous {
        // Of the servers in that earlier bucket assignment, only those that have not restarted
        // since still have connections.
        let is_same_incarnation = |member: Member| {
            map.find_member_entry(member)
                .is_some_and(|seat| seat.joined <= old.epoch)
        };
        if old.serving.iter().any(is_same_incarnation) {
            for (previous_owners, owner) in previous_owners
                .iter_mut()
                .zip(old.shares.compute_bucket_owners(old.serving))
            {
                if let Some(member) = owner.filter(|member| is_same_incarnation(*member)) {
                    *previous_owners = previous_owners.with(member);
                }
            }
        }
    }
    let buckets = (0_u32..).zip(owners.into_iter().zip(previous_owners));
    merge_ranges(buckets.map(|(bucket, (owner, previous_owners))| {
        let previous = owner.map_or(previous_owners, |owner| previous_owners.without(owner));
        BucketRange {
            from: bucket,
            to: bucket,
            owner,
            previous,
        }
    }))
}

/// Restricts the current and previous owners of `ranges` to the `reachable` servers.
fn unassign_buckets_of_unreachable_servers(
    ranges: &[BucketRange],
    reachable: Members,
) -> Vec<BucketRange> {
    let owner = |range: &BucketRange| range.owner.filter(|owner| reachable.contains(*owner));
    merge_ranges(ranges.iter().map(|range| BucketRange {
        owner: owner(range),
        previous: range.previous.intersection(reachable),
        ..*range
    }))
}

/// Merges adjacent ranges with the same owners, and omits ranges without any owner.
fn merge_ranges(parts: impl Iterator<Item = BucketRange>) -> Vec<BucketRange> {
    let mut ranges: Vec<BucketRange> = Vec::new();
    for part in parts {
        match ranges.last_mut() {
            Some(range)
                if range.to + 1 == part.from
                    && range.owner == part.owner
                    && range.previous == part.previous =>
            {
                range.to = part.to
            }
            _ if part.owner.is_none() && part.previous.is_empty() => {}
            _ => ranges.push(part),
        }
    }
    ranges
}

/// Adds `map`'s current and earlier assignments of clients to servers to `previous`. For each
/// assignment, the latest epoch is retained, and only the `max_entries` most recent ones are kept.
pub fn record_past_client_assignments(
    previous: &mut Vec<PastDistribution>,
    map: &MembershipMap,
    max_entries: usize,
) {
    let current = PastDistribution {
        serving: map.serving,
        epoch: map.stamp.epoch,
        shares: map.parameters.shares.clone(),
    };
    for new in map
        .former
        .iter()
        .cloned()
        .chain([current])
        .filter(|new| !new.serving.is_empty())
    {
        match previous
            .iter_mut()
            .find(|old| old.serving == new.serving && old.shares == new.shares)
        {
            Some(old) => old.epoch = old.epoch.max(new.epoch),
            None => previous.push(new),
        }
    }
    previous.sort_by_key(|old| (std::cmp::Reverse(old.epoch), old.serving));
    previous.truncate(max_entries);
}

#[cfg(test)]
mod tests {
    use super::super::heartbeat::MapEntry;
    use super::super::share::Mode;
    use super::*;
    use std::cmp::Reverse;

    fn make_equal_shares() -> Shares {
        Shares::new(Mode::Spread, vec![1, 1, 1])
    }

    fn make_member_set(members: &[Member]) -> Members {
        members.iter().copied().collect()
    }

    fn make_membership_map(
        epoch: u64,
        serving: &[Member],
        seats: &[(Member, u64)],
    ) -> MembershipMap {
        let seats = seats
            .iter()
            .map(|(member, joined)| MapEntry {
                member: *member,
                run: 1,
                joined: *joined,
            })
            .collect();
        MembershipMap {
            stamp: MapVersion {
                epoch,
                by: Reverse(0),
            },
            arp: Some(0),
            serving: make_member_set(serving),
            seats,
            ..MembershipMap::default()
        }
    }

    fn make_filter_plan(
        map: &MembershipMap,
        previous: &[PastDistribution],
        local_member: Member,
        released: &[Member],
    ) -> Plan {
        let macs = map
            .live_members()
            .iter()
            .map(|member| (member, vec![[2, 0, 0, 0, 0, member]]))
            .collect();
        Plan::new(
            &make_equal_shares(),
            map,
            previous,
            local_member,
            PeerKnowledge {
                is_in_map: true,
                macs,
                released: make_member_set(released),
            },
        )
    }

    fn count_buckets(ranges: &[(u32, u32)]) -> u32 {
        ranges.iter().map(|(from, to)| to - from + 1).sum()
    }

    #[test]
    fn servers_of_new_farm_accept_their_clients_immediately() {
        let map = make_membership_map(1, &[0, 1, 2], &[(0, 1), (1, 1), (2, 1)]);
        let plans: Vec<Plan> = (0..3)
            .map(|local_member| make_filter_plan(&map, &[], local_member, &[]))
            .collect();
        assert_eq!(
            plans
                .iter()
                .map(|plan| count_buckets(&plan.accepting))
                .sum::<u32>(),
            BUCKETS
        );
        assert!(plans[0].answers_arp && !plans[1].answers_arp);
        assert_eq!(plans[0].ranges, plans[2].ranges);
        assert!(
            plans[0]
                .ranges
                .iter()
                .all(|range| range.previous.is_empty())
        );
    }

    /// A dead server has no connections, so its share is taken over immediately and packets of
    /// unknown connections get RST.
    #[test]
    fn dead_servers_clients_are_taken_over_immediately() {
        let history = [PastDistribution {
            serving: make_member_set(&[0, 1, 2]),
            epoch: 1,
            shares: make_equal_shares(),
        }];
        let after = make_membership_map(2, &[0, 1], &[(0, 1), (1, 1)]);
        let plan = make_filter_plan(&after, &history, 0, &[]);
        assert!(plan.ranges.iter().all(|range| range.previous.is_empty()));
        assert!(count_buckets(&plan.accepting) > BUCKETS / 2 - BUCKETS / 20);
    }

    #[test]
    fn returning_server_waits_until_others_release_its_clients() {
        let history = [
            PastDistribution {
                serving: make_member_set(&[0, 1]),
                epoch: 2,
                shares: make_equal_shares(),
            },
            PastDistribution {
                serving: make_member_set(&[0, 1, 2]),
                epoch: 1,
                shares: make_equal_shares(),
            },
        ];
        let rejoined = make_membership_map(3, &[0, 1, 2], &[(0, 1), (1, 1), (2, 3)]);
        let waiting = make_filter_plan(&rejoined, &history, 2, &[0]);
        let ready = make_filter_plan(&rejoined, &history, 2, &[0, 1]);
        assert!(count_buckets(&waiting.accepting) < count_buckets(&ready.accepting));
        assert!(count_buckets(&ready.accepting).abs_diff(BUCKETS / 3) < BUCKETS / 100);
        let owned = ready.ranges.iter().filter(|range| range.owner == Some(2));
        assert!(
            owned.clone().count() > 0 && owned.clone().all(|range| range.previous.count() == 1),
            "the existing connections in its share must be on another server"
        );
        // The returning server lost its connections when it restarted, so it is not a previous
        // owner of other servers' buckets.
        assert!(
            ready
                .ranges
                .iter()
                .filter(|range| range.owner != Some(2))
                .all(|range| range.previous.is_empty())
        );
    }

    #[test]
    fn drained_server_keeps_existing_connections() {
        let history = [PastDistribution {
            serving: make_member_set(&[0, 1, 2]),
            epoch: 1,
            shares: make_equal_shares(),
        }];
        let drained = make_membership_map(2, &[0, 1], &[(0, 1), (1, 1), (2, 1)]);
        let plan = make_filter_plan(&drained, &history, 2, &[0, 1, 2]);
        assert_eq!(count_buckets(&plan.accepting), 0);
        let previously_owned = plan
            .ranges
            .iter()
            .filter(|range| range.previous.contains(2))
            .map(|range| range.to - range.from + 1)
            .sum::<u32>();
        assert!(previously_owned.abs_diff(BUCKETS / 3) < BUCKETS / 100);
    }

    #[test]
    fn unreachable_server_is_assigned_no_clients() {
        let map = make_membership_map(1, &[0, 1, 2], &[(0, 1), (1, 1), (2, 1)]);
        let peers = PeerKnowledge {
            is_in_map: true,
            macs: BTreeMap::from([(1, vec![[2, 0, 0, 0, 0, 1]])]),
            released: Members::NONE,
        };
        let plan = Plan::new(&make_equal_shares(), &map, &[], 0, peers);
        assert!(plan.ranges.iter().all(|range| range.owner != Some(2)));
    }

    #[test]
    fn only_most_recent_client_assignments_are_kept() {
        let mut previous = Vec::new();
        for epoch in 1..100 {
            let serving = make_member_set(&[(epoch % 20) as Member]);
            record_past_client_assignments(
                &mut previous,
                &MembershipMap {
                    serving,
                    ..make_membership_map(epoch, &[], &[])
                },
                16,
            );
        }
        assert_eq!(previous.len(), 16);
        assert_eq!(previous[0].epoch, 99);
        assert!(previous.iter().all(|old| old.epoch >= 84));
    }
}
