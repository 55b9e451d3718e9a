//! Translates a heartbeat from the server numbers of its sender into those of the
//! receiver.

use super::heartbeat::{FarmHeartbeat, MapVersion, MembershipMap, PastDistribution};
use super::roster::Roster;
use super::share::{Member, Members};
use std::cmp::Reverse;

/// A translation from the numbers of one roster to those of another.
struct Renumbering(Vec<Option<Member>>);

impl Renumbering {
    fn new(from: &Roster, to: &Roster) -> Renumbering {
        let members = from.all_members().iter();
        Renumbering(members.map(|member| to.find(from.name(member))).collect())
    }

    /// Returns `None` if the target roster lacks the server.
    fn translate(&self, member: Member) -> Option<Member> {
        *self.0.get(usize::from(member))?
    }

    /// Omits the servers that the target roster lacks.
    fn translate_set(&self, members: Members) -> Members {
        members
            .iter()
            .filter_map(|member| self.translate(member))
            .collect()
    }

    fn translate_version(&self, version: MapVersion) -> Option<MapVersion> {
        Some(MapVersion {
            by: Reverse(self.translate(version.by.0)?),
            ..version
        })
    }

    fn translate_map(&self, mut map: MembershipMap) -> Option<MembershipMap> {
        map.stamp = self.translate_version(map.stamp)?;
        map.arp = map.arp.and_then(|member| self.translate(member));
        for set in [&mut map.serving, &mut map.down, &mut map.evicted] {
            *set = self.translate_set(*set);
        }
        for seat in &mut map.seats {
            seat.member = self.translate(seat.member)?;
        }
        // The coordinator compares this list with one that it builds in ascending order.
        map.seats.sort_by_key(|seat| seat.member);
        for past in &mut map.former {
            past.serving = self.translate_set(past.serving);
            past.shares = past.shares.renumber(|member| self.translate(member))?;
        }
        let shares = &mut map.parameters.shares;
        *shares = shares.renumber(|member| self.translate(member))?;
        Some(map)
    }
}

impl PastDistribution {
    /// Returns the servers to which the distribution refers.
    pub(super) fn list_referenced_servers(&self) -> Members {
        self.shares.members().union(self.serving)
    }
}

impl MembershipMap {
    /// Returns the servers to which the map refers.
    pub(super) fn list_referenced_servers(&self) -> Members {
        let current = self.live_members().union(self.parameters.shares.members());
        self.former
            .iter()
            .map(PastDistribution::list_referenced_servers)
            .fold(current.with(self.stamp.by.0), Members::union)
    }
}

impl FarmHeartbeat {
    /// Returns the servers that a receiver must have in its roster. The other names are not copied,
    /// so that those of removed servers do not circulate forever.
    pub(super) fn list_required_servers(&self) -> Members {
        let senders = [self.from, self.loaded.by.0].into_iter().chain(self.lowest);
        self.map
            .iter()
            .map(MembershipMap::list_referenced_servers)
            .fold(senders.collect(), Members::union)
    }

    /// Translates a validated heartbeat into the numbers of `roster`. Returns `None` if that lacks
    /// a [required server](FarmHeartbeat::list_required_servers).
    pub(super) fn renumber(mut self, roster: &Roster) -> Option<FarmHeartbeat> {
        let numbers = Renumbering::new(&self.roster, roster);
        self.from = numbers.translate(self.from)?;
        self.lowest = self.lowest.and_then(|member| numbers.translate(member));
        self.loaded = numbers.translate_version(self.loaded)?;
        let sets = [
            &mut self.hears,
            &mut self.responding_hosts,
            &mut self.listed,
        ];
        for set in sets.into_iter().chain(self.forwards_to.values_mut()) {
            *set = numbers.translate_set(*set);
        }
        self.drains.retain_mut(|drain| {
            let member = numbers.translate(drain.member);
            member.inspect(|member| drain.member = *member).is_some()
        });
        if let Some(map) = self.map.take() {
            self.map = Some(numbers.translate_map(map)?);
        }
        self.roster = roster.clone();
        Some(self)
    }
}
