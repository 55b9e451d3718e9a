//! Determines, for each load-balancing rule, the servers on which established flows may stay. This
//! module performs no I/O.
//!
//! The bucket ranges of a [`Plan`] are exact for a rule that has never changed. Two corrections
//! apply:
//!
//! - If a rule was added, changed or removed, the hash does not locate the older connections. Any
//!   server that was running before the change may have them.
//! - A server loses its UDP flows while its application is down, and all flows when its drain
//!   deadline has passed.

use super::super::heartbeat::MembershipMap;
use super::super::limits::BUCKETS;
use super::super::settings::{Protocol, Rule};
use super::super::share::{Member, Members};
use super::{BucketRange, Plan};

/// A rule for which the filter needs chains.
#[derive(Clone, Debug, PartialEq, Eq)]
struct PlannedRule {
    rule: Rule,
    /// True if the rule was removed. It still routes the connections established under it, while
    /// new ones stay on the ARP owner.
    is_removed: bool,
    /// The servers that may have connections from before the last change of the rule.
    holders: Members,
}

/// The part of a [`Plan`] that depends on the load-balancing rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FlowPolicy {
    rules: Vec<PlannedRule>,
    arp: Option<Member>,
    down: Members,
    evicted: Members,
}

impl FlowPolicy {
    /// Computes the policy for `map`.
    pub fn new(map: &MembershipMap) -> FlowPolicy {
        let running_since = |epoch: u64| -> Members {
            let seats = map.seats.iter().filter(|seat| seat.joined <= epoch);
            seats.map(|seat| seat.member).collect()
        };
        let mut rules = Vec::new();
        for rule in &map.parameters.rules {
            let last_absent = map
                .past_rules
                .iter()
                .filter(|past| !past.rules.contains(rule))
                .map(|past| past.epoch)
                .max();
            rules.push(PlannedRule {
                rule: rule.clone(),
                is_removed: false,
                holders: last_absent.map_or(Members::NONE, running_since),
            });
        }
        // The newest set comes first, and its holders include those of the older sets.
        for past in &map.past_rules {
            let holders = running_since(past.epoch);
            for rule in &past.rules {
                let is_covered = rules.iter().any(|known| known.rule.has_same_traffic(rule));
                if !is_covered && !holders.is_empty() {
                    rules.push(PlannedRule {
                        rule: rule.clone(),
                        is_removed: true,
                        holders,
                    });
                }
            }
        }
        FlowPolicy {
            rules,
            arp: map.arp,
            down: map.down,
            evicted: map.evicted,
        }
    }

    /// Returns the rules in force, followed by the removed rules that may still have connections.
    /// The first rule that matches a packet applies.
    pub fn list_rules(&self) -> Vec<Rule> {
        self.rules
            .iter()
            .map(|planned| planned.rule.clone())
            .collect()
    }

    /// Returns the start of [`FlowPolicy::list_rules`], without the removed rules.
    pub fn list_rules_in_force(&self) -> Vec<Rule> {
        let in_force = self.rules.iter().filter(|planned| !planned.is_removed);
        in_force.map(|planned| planned.rule.clone()).collect()
    }

    /// Returns the live servers whose flows of `protocol` move to the current owners of their
    /// buckets. TCP connections stay on a server whose application is down, because they cannot
    /// continue elsewhere, and its kernel resets them if the application has exited.
    pub fn unpinned_servers(&self, protocol: Protocol) -> Members {
        match protocol {
            Protocol::Tcp => self.evicted,
            Protocol::Udp => self.evicted.iter().chain(self.down.iter()).collect(),
        }
    }
}

impl Plan {
    /// Returns the plan for a packet that matches `first` or one of `others`, which is not known.
    /// The owners are those of `first`, and the previous owners are those of all the rules.
    pub fn adjust_for_any_rule(&self, first: &Rule, others: &[Rule]) -> Plan {
        let mut plan = self.adjust_for_rule(first);
        for other in others.iter().map(|rule| self.adjust_for_rule(rule)) {
            for range in &mut plan.ranges {
                let (from, to, owner) = (range.from, range.to, range.owner);
                range.previous = other
                    .ranges
                    .iter()
                    .filter(|theirs| theirs.from <= to && from <= theirs.to)
                    .flat_map(|theirs| theirs.previous.iter())
                    .chain(range.previous.iter())
                    .filter(|member| Some(*member) != owner)
                    .collect();
            }
        }
        plan
    }

    /// Returns the plan from which the chains of `rule` are generated. `rule` is an element of
    /// [`FlowPolicy::list_rules`].
    pub fn adjust_for_rule(&self, rule: &Rule) -> Plan {
        let mut plan = self.clone();
        let Some(planned) = self.flows.rules.iter().find(|known| known.rule == *rule) else {
            return plan;
        };
        let reachable: Members = self
            .others
            .keys()
            .copied()
            .chain([self.local_member])
            .collect();
        if planned.is_removed {
            plan.ranges = vec![BucketRange {
                from: 0,
                to: BUCKETS - 1,
                owner: self.flows.arp.filter(|owner| reachable.contains(*owner)),
                previous: Members::NONE,
            }];
            plan.accepting = Vec::from_iter(self.answers_arp.then_some((0, BUCKETS - 1)));
        }
        let holders = planned.holders.intersection(reachable);
        let unpinned = self.flows.unpinned_servers(rule.protocol);
        if holders.is_empty() && unpinned.is_empty() {
            return plan;
        }
        for range in &mut plan.ranges {
            let owner = range.owner;
            range.previous = range
                .previous
                .iter()
                .chain(holders.iter())
                .filter(|member| Some(*member) != owner && !unpinned.contains(*member))
                .collect();
        }
        plan
    }
}
