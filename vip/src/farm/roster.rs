//! Assigns numbers to the names of a farm's servers. This module performs no I/O.
//!
//! Numbers are local to one server. They also name its nftables sets, so a server keeps its number
//! for as long as it is in use, whatever is added to or removed from the configuration. Each
//! heartbeat contains its sender's roster, and the receiver translates it into its own numbers.
//!
//! The order of the numbers therefore differs between servers. A decision on which they must agree
//! compares names.

use super::limits::{MAX_NAME_LEN, MAX_ROSTER_LEN};
use super::settings::Settings;
use super::share::{Member, Members};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The names of the servers that one server knows, indexed by their numbers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Roster(Vec<String>);

impl Roster {
    /// Numbers the servers in the order of `settings`.
    pub fn from_settings(settings: &Settings) -> Roster {
        settings
            .servers
            .iter()
            .map(|server| server.name.clone())
            .collect()
    }

    /// Returns the number of names.
    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// Returns all servers that have a number.
    pub fn all_members(&self) -> Members {
        Members::first_n(self.0.len())
    }

    /// Returns the name of `member`, or `?` if there is none.
    pub fn name(&self, member: Member) -> &str {
        self.0.get(usize::from(member)).map_or("?", String::as_str)
    }

    /// Returns the number of the server `name`, or `None` if it has none.
    pub fn find(&self, name: &str) -> Option<Member> {
        let index = self.0.iter().position(|known| known == name)?;
        Member::try_from(index).ok()
    }

    /// Returns true if the names are unique and within the limits.
    pub fn is_valid(&self) -> bool {
        self.0.len() <= MAX_ROSTER_LEN
            && self
                .0
                .iter()
                .all(|name| (1..=MAX_NAME_LEN).contains(&name.len()))
            && self.0.iter().collect::<BTreeSet<_>>().len() == self.0.len()
    }

    /// Returns `members` in name order.
    pub fn sort_by_name(&self, members: Members) -> Vec<Member> {
        let mut sorted: Vec<Member> = members.iter().collect();
        sorted.sort_by_key(|member| self.name(*member));
        sorted
    }

    /// Returns the first of `members` in name order.
    pub fn find_first(&self, members: impl Iterator<Item = Member>) -> Option<Member> {
        members.min_by_key(|member| self.name(*member))
    }

    /// Returns this roster with the servers `required` of `other` added. A full roster reuses the
    /// numbers that are not `in_use`. Returns `None` if there are too few of them.
    pub fn with_servers_of(
        &self,
        other: &Roster,
        required: Members,
        in_use: Members,
    ) -> Option<Roster> {
        let names = || required.iter().map(|member| other.name(member));
        let kept = in_use.union(names().filter_map(|name| self.find(name)).collect());
        let mut free = self.all_members().difference(kept).iter();
        let mut extended = self.clone();
        for name in names().filter(|name| self.find(name).is_none()) {
            if extended.0.len() < MAX_ROSTER_LEN {
                extended.0.push(name.to_owned());
            } else {
                name.clone_into(&mut extended.0[usize::from(free.next()?)]);
            }
        }
        Some(extended)
    }
}

impl FromIterator<String> for Roster {
    fn from_iter<I: IntoIterator<Item = String>>(names: I) -> Roster {
        Roster(names.into_iter().collect())
    }
}
