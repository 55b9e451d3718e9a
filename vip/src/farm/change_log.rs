//! Describes drains and changes of the parameters for the module's log. Every server reports those
//! of the whole farm. This module performs no I/O.

use super::heartbeat::MembershipMap;
use super::parameters::Parameters;
use super::roster::Roster;
use super::settings::{Affinity, Rule};
use super::share::{Members, Mode, Shares};

/// The state of the farm that was last reported.
#[derive(Debug, Default)]
pub(super) struct ChangeLog {
    drained: Members,
    evicted: Members,
    /// `None` until there is a membership map. The first parameters are not a change.
    parameters: Option<Parameters>,
}

impl ChangeLog {
    /// Returns one message for each change since the previous call. `has_addresses` is false if an
    /// external load balancer distributes the connections.
    pub(super) fn describe_changes(
        &mut self,
        roster: &Roster,
        has_addresses: bool,
        drained: Members,
        map: Option<&MembershipMap>,
    ) -> Vec<String> {
        let mut messages = Vec::new();
        let evicted = map.map_or(self.evicted, |map| map.evicted);
        if let Some(new) = map.map(|map| &map.parameters)
            && self.parameters.as_ref() != Some(new)
            && let Some(old) = self.parameters.replace(new.clone())
        {
            if old.shares.members() != new.shares.members() {
                messages.push(describe_servers(roster, &new.shares));
            }
            if old.shares != new.shares {
                messages.push(describe_shares(roster, &new.shares));
            }
            if old.rules != new.rules {
                messages.push(describe_rules(&new.rules));
            }
        }
        for member in roster.sort_by_name(roster.all_members()) {
            let name = roster.name(member);
            match (self.drained.contains(member), drained.contains(member)) {
                (false, true) => messages.push(describe_drain(name, true)),
                (true, false) => messages.push(describe_drain(name, false)),
                _ => {}
            }
            if evicted.contains(member) && !self.evicted.contains(member) {
                let effect = if has_addresses {
                    "; its TCP connections are reset and its UDP flows move"
                } else {
                    ""
                };
                messages.push(format!("the drain deadline of {name} has passed{effect}"));
            }
        }
        (self.drained, self.evicted) = (drained, evicted);
        messages
    }
}

/// Returns the log message for a drain or undrain of the server `name`.
pub fn describe_drain(name: &str, is_drained: bool) -> String {
    if is_drained {
        format!("{name} is drained and accepts no new clients")
    } else {
        format!("{name} is no longer drained")
    }
}

fn describe_servers(roster: &Roster, shares: &Shares) -> String {
    let names: Vec<&str> = shares
        .entries()
        .map(|(member, _)| roster.name(member))
        .collect();
    format!("a new list of nodes is in force: {}", names.join(", "))
}

fn describe_shares(roster: &Roster, shares: &Shares) -> String {
    let kind = match shares.mode() {
        Mode::Spread => "weights",
        Mode::Chain => "priorities",
    };
    let values: Vec<String> = shares
        .entries()
        .map(|(member, value)| format!("{} = {value}", roster.name(member)))
        .collect();
    format!("new {kind} are in force: {}", values.join(", "))
}

fn describe_rules(rules: &[Rule]) -> String {
    if rules.is_empty() {
        return "all load-balancing rules were removed".to_owned();
    }
    let describe = |rule: &Rule| {
        let affinity = match rule.affinity {
            Affinity::ClientIp => "client-ip",
            Affinity::ClientPort => "client-port",
        };
        format!("{} {} ({affinity})", rule.protocol.name(), rule.ports)
    };
    let rules: Vec<String> = rules.iter().map(describe).collect();
    format!(
        "new load-balancing rules are in force: {}",
        rules.join(", ")
    )
}

#[cfg(test)]
mod tests {
    use super::super::ports::PortRange;
    use super::super::settings::Protocol;
    use super::*;

    #[test]
    fn change_of_the_rules_is_reported_once() {
        let mut log = ChangeLog::default();
        let mut map = MembershipMap::default();
        assert!(
            log.describe_changes(&Roster::default(), true, Members::NONE, Some(&map))
                .is_empty()
        );
        map.parameters.rules.push(Rule {
            name: String::new(),
            protocol: Protocol::Tcp,
            ports: PortRange::try_from((80_u16, 90_u16)).unwrap(),
            affinity: Affinity::ClientIp,
        });
        assert_eq!(
            log.describe_changes(&Roster::default(), true, Members::NONE, Some(&map)),
            ["new load-balancing rules are in force: tcp 80-90 (client-ip)"]
        );
        assert!(
            log.describe_changes(&Roster::default(), true, Members::NONE, Some(&map))
                .is_empty()
        );
    }
}
