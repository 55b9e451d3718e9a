//! Changes of servers, weights, priorities and rules in a running farm.

use super::super::heartbeat::MembershipMap;
use super::super::limits;
use super::super::parameters::{Parameters, PastRules};
use super::super::roster::Roster;
use super::super::settings::{Rule, Settings, SettingsError};
use super::super::share::{Member, Members, Mode};
use super::Membership;
use std::cmp::Reverse;
use std::time::Duration;

impl Membership {
    /// Replaces the local settings with the result of [`Settings::with_parameters_of`]. The new
    /// parameters take effect when all live servers have them.
    ///
    /// # Errors
    /// The settings omit this server, or the roster has no capacity for their servers. Nothing is
    /// changed.
    pub fn reconfigure(&mut self, settings: Settings, now: Duration) -> Result<(), SettingsError> {
        let local = self.roster.name(self.me);
        if settings.find_member_by_name(local).is_none() {
            return Err(settings.make_settings_error(format!(
                "the new list of servers omits {local}; stop the farm there instead"
            )));
        }
        let (listed, in_use) = (
            Roster::from_settings(&settings),
            self.list_numbers_in_use(now),
        );
        let extended = self
            .roster
            .with_servers_of(&listed, listed.all_members(), in_use);
        let configured = extended
            .as_ref()
            .and_then(|roster| Parameters::from_settings_with_roster(&settings, roster));
        let Some((roster, configured)) = extended.zip(configured) else {
            return Err(settings.make_settings_error(format!(
                "the new, current and recent servers are more than {}; stop the module on all \
                 nodes, and start it again",
                limits::MAX_ROSTER_LEN
            )));
        };
        self.replace_roster(&roster);
        self.configured = configured;
        self.settings = settings;
        self.next_heartbeat = now;
        Ok(())
    }

    /// Returns the weight of `member` in the parameters in force. It is 1 if they contain
    /// priorities instead, and 0 if they omit the server.
    pub fn find_weight_in_force(&self, member: Member) -> u32 {
        let shares = &self.parameters_in_force().shares;
        let entry = shares.entries().find(|(listed, _)| *listed == member);
        entry.map_or(0, |(_, value)| match shares.mode() {
            Mode::Spread => value,
            Mode::Chain => 1,
        })
    }

    /// Returns the load-balancing rules in force, with their names from the local configuration.
    pub fn list_rules_in_force(&self) -> Vec<Rule> {
        let with_name = |rule: &Rule| {
            let local = self
                .settings
                .rules
                .iter()
                .find(|local| local.has_same_traffic(rule));
            Rule {
                name: local
                    .map_or("previous rule", |local| local.name.as_str())
                    .to_owned(),
                ..rule.clone()
            }
        };
        self.parameters_in_force()
            .rules
            .iter()
            .map(with_name)
            .collect()
    }

    /// Returns this server and its connected peers, if their parameters are not those in force.
    pub fn find_servers_with_pending_parameters(&self, now: Duration) -> Members {
        let in_force = self.parameters_in_force().compute_digest(&self.roster);
        self.connected_peers(now)
            .with(self.me)
            .iter()
            .filter(|member| self.configured_digest(*member) != in_force)
            .collect()
    }

    /// Returns the parameters for the next membership map. They change only if all `live` servers
    /// are `connected` and have loaded the same ones, so one outdated file cannot revert a change.
    /// Servers that are not in the list in force are ignored.
    pub(super) fn select_parameters(&self, live: Members, connected: Members) -> &Parameters {
        let in_force = self.parameters_in_force();
        if *in_force == self.configured {
            return in_force;
        }
        let local = self.configured.compute_digest(&self.roster);
        let is_unanimous = live
            .intersection(in_force.shares.members())
            .iter()
            .all(|member| connected.contains(member) && self.configured_digest(member) == local);
        if is_unanimous {
            &self.configured
        } else {
            in_force
        }
    }

    pub(super) fn parameters_in_force(&self) -> &Parameters {
        self.map
            .as_ref()
            .map_or(&self.configured, |map| &map.parameters)
    }

    fn configured_digest(&self, member: Member) -> u64 {
        self.peers.get(&member).map_or_else(
            || self.configured.compute_digest(&self.roster),
            |peer| peer.configured,
        )
    }
}

/// Adds the current and previous rules of `map` to `history`, which is ordered newest first.
pub(super) fn record_past_rules(history: &mut Vec<PastRules>, map: &MembershipMap) {
    let current = PastRules {
        rules: map.parameters.rules.clone(),
        epoch: map.stamp.epoch,
    };
    for new in map.past_rules.iter().cloned().chain([current]) {
        match history.iter_mut().find(|old| old.rules == new.rules) {
            Some(old) => old.epoch = old.epoch.max(new.epoch),
            None => history.push(new),
        }
    }
    history.sort_by_key(|old| Reverse(old.epoch));
    // The history also contains the rules in force.
    history.truncate(limits::MAX_PAST_RULE_SETS + 1);
}

/// Returns the entries of `history` to publish in a membership map whose rules are `current`.
pub(super) fn select_past_rules(history: &[PastRules], current: &[Rule]) -> Vec<PastRules> {
    history
        .iter()
        .filter(|old| old.rules != current)
        .take(limits::MAX_PAST_RULE_SETS)
        .cloned()
        .collect()
}
