//! Routes UDP fragments that arrive before the first fragment of their datagram.
//!
//! Such an *early* fragment has no ports, so neither its rule nor its flow is known. With
//! `client-ip` affinity, the client's address leaves only a few candidates: the bucket's owner, and
//! the previous owners to which the client is pinned. Each of them gets a copy, and the one that
//! also receives the first fragment reassembles the datagram.
//!
//! An unused copy occupies the receiver's reassembly memory until it expires, and a kernel whose
//! memory is full drops all fragments. Copies that are probably not needed are therefore limited.
//!
//! A farm without a UDP rule with `client-ip` affinity gets none of these rules.

use super::super::limits;
use super::super::plan::Plan;
use super::super::settings::{Affinity, Protocol, Rule};
use super::super::share::{Member, Members};
use super::{
    Family, LocalAddress, RulesetBuilder, build_bucket_verdict_map, build_hash_expression,
    build_rule_to_duplicate_frame_to_server, first_fragment_match_expression, format_mac,
    fragment_key_expression, fragment_set_name,
};
use std::collections::BTreeMap;

impl RulesetBuilder<'_> {
    /// Returns the rules whose datagrams can be routed without their ports.
    fn list_client_ip_udp_rules(&self) -> Vec<Rule> {
        self.settings
            .rules
            .iter()
            .filter(|rule| rule.protocol == Protocol::Udp && rule.affinity == Affinity::ClientIp)
            .cloned()
            .collect()
    }

    /// Appends the sets of the UDP clients of each configured server.
    pub(super) fn add_udp_client_sets(&mut self, family: Family) {
        if self.list_client_ip_udp_rules().is_empty() {
            return;
        }
        let definition = format!(
            "typeof {}; flags dynamic,timeout; timeout {}; size {}",
            client_key_expression(family),
            limits::UDP_FLOW_TIMEOUT,
            limits::MAX_FLOWS
        );
        for member in self.list_servers_with_sets() {
            self.add_set(&client_set_name(family, member), &definition);
        }
    }

    /// Returns the name of the set of the UDP clients of `member`,
    /// or `None` if there is no such set.
    pub(super) fn find_udp_client_set(&self, family: Family, member: Member) -> Option<String> {
        (!self.list_client_ip_udp_rules().is_empty()).then(|| client_set_name(family, member))
    }

    /// Returns the rules that record the client of a datagram that is assigned to `member`.
    pub(super) fn build_udp_client_tracking_rules(
        &self,
        family: Family,
        member: Member,
    ) -> Vec<String> {
        let ports: Vec<String> = self
            .list_client_ip_udp_rules()
            .iter()
            .map(|rule| rule.ports.to_string())
            .collect();
        if ports.is_empty() {
            return Vec::new();
        }
        let mut lines = vec![format!(
            "udp dport {{ {} }} update @{} {{ {} }}",
            ports.join(", "),
            client_set_name(family, member),
            client_key_expression(family)
        )];
        if self.plan.is_some_and(|plan| plan.local_member == member) {
            lines.extend(self.build_local_first_fragment_rule(family));
        }
        lines
    }

    /// Returns the rule that records a first fragment that is delivered to this server, so that the
    /// fragments that follow it are not mistaken for early ones.
    pub(super) fn build_local_first_fragment_rule(&self, family: Family) -> Option<String> {
        let plan = self.plan?;
        (!self.list_client_ip_udp_rules().is_empty()).then(|| {
            format!(
                "{} update @{} {{ {} }}",
                first_fragment_match_expression(family),
                fragment_set_name(family, plan.local_member),
                fragment_key_expression(family)
            )
        })
    }

    /// Appends the chains for early fragments. Returns the rules for a later fragment whose first
    /// fragment has not been forwarded to another server.
    pub(super) fn add_early_fragment_chains(
        &mut self,
        address_index: usize,
        local: &LocalAddress,
        plan: &Plan,
    ) -> Vec<String> {
        let rules = self.list_client_ip_udp_rules();
        let Some((rule, other_rules)) = rules.split_first() else {
            return Vec::new();
        };
        let plan = &plan.adjust_for_any_rule(rule, other_rules);
        let family = Family::from_ip(local.ip);
        let me = plan.local_member;
        let client = client_key_expression(family);
        let pinned_to = |member: Member| format!("{client} @{}", client_set_name(family, member));
        let copy_to = |member: Member| {
            build_rule_to_duplicate_frame_to_server(address_index, member, local, plan)
        };
        // Sending a copy overwrites the destination address of the frame.
        let accept = format!("ether daddr set {} accept", format_mac(local.mac));
        let over_limit = format!("limit rate over {}", limits::SPECULATIVE_FRAGMENT_RATE);

        // The datagram may also be for a port without a rule, which this server handles.
        let local_chain = format!("a{address_index}_early_here");
        self.add_chain(
            &local_chain,
            &[
                format!("{} {accept}", pinned_to(me)),
                format!("{over_limit} drop"),
                accept.clone(),
            ],
        );

        let mut chains: BTreeMap<(Option<Member>, Members), String> = BTreeMap::new();
        let mut branches = Vec::new();
        for range in &plan.ranges {
            let next = chains.len();
            let chain = chains
                .entry((range.owner, range.previous))
                .or_insert_with(|| format!("a{address_index}_early{next}"));
            branches.push((range.from, range.to, format!("goto {chain}")));
        }
        for ((owner, previous), chain) in &chains {
            let mut lines: Vec<String> = previous
                .without(me)
                .iter()
                .map(|member| format!("{} {}", pinned_to(member), copy_to(member)))
                .collect();
            if let Some(owner) = *owner {
                // A client that is pinned elsewhere needs the owner only if it starts a new flow.
                for member in previous.iter() {
                    lines.push(format!(
                        "{} {client} != @{} {over_limit} goto {local_chain}",
                        pinned_to(member),
                        client_set_name(family, owner)
                    ));
                }
                lines.push(if owner == me {
                    accept.clone()
                } else {
                    copy_to(owner)
                });
            }
            if *owner != Some(me) {
                lines.push(format!("goto {local_chain}"));
            }
            self.add_chain(chain, &lines);
        }

        let is_udp = match family {
            Family::V4 => "ip protocol udp",
            Family::V6 => "frag nexthdr udp",
        };
        let hash = build_hash_expression(family, rule, self.settings.hash_seed());
        let mut lines = vec![format!(
            "{} @{} accept",
            fragment_key_expression(family),
            fragment_set_name(family, me)
        )];
        lines.extend(
            build_bucket_verdict_map(&hash, &branches).map(|map| format!("{is_udp} {map}")),
        );
        lines
    }
}

/// Returns the name of the set of clients that recently sent a datagram to `member`.
fn client_set_name(family: Family, member: Member) -> String {
    format!("udpclient{}_{member}", family.nft_set_suffix())
}

/// Returns the expression that identifies a client of a virtual address.
fn client_key_expression(family: Family) -> &'static str {
    match family {
        Family::V4 => "ip saddr . ip daddr",
        Family::V6 => "ip6 saddr . ip6 daddr",
    }
}
