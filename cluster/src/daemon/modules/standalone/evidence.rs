//! Adds the conclusions about this node's part in a farm to the status that it publishes.

use super::FarmMembership;
use crate::daemon::mailbox::ModuleSnapshot;
use crate::daemon::node::LocalFarm;
use cluster_api::health::{report_farm_problem, report_other_holders};
use cluster_api::status::FarmOnNode;
use std::net::IpAddr;
use std::time::Duration;
use vip::farm::Farm;
use vip::farm::membership::View;
use vip::farm::responders::{ResponderMonitor, ResponderReport};

/// The time for which a member may wait for the rules of a new distribution without a warning. It
/// takes a round of heartbeats until all servers have loaded them.
const RULE_UPDATE_GRACE: Duration = Duration::from_secs(3);

/// The measurements of one farm member.
#[derive(Default)]
pub(super) struct FarmEvidence {
    /// `None` while the farm is not running on this node.
    monitor: Option<ResponderMonitor>,
    /// True if the farm was on standby at the last [`FarmEvidence::pass_to_farm`].
    was_on_standby: bool,
    /// The last time at which the current rules were in effect. `None` if they have not been since
    /// this member began to serve.
    rules_current_at: Option<Duration>,
}

impl FarmEvidence {
    /// Reports to the farm whether another host responds to ARP.
    pub(super) fn pass_to_farm(&mut self, membership: &FarmMembership) {
        let mut slot = membership.farm.lock();
        let (Some(farm), Some(monitor)) = (slot.as_mut(), self.monitor.as_ref()) else {
            return;
        };
        let is_on_standby = farm.is_on_standby(membership.node.time_since_daemon_start());
        if is_on_standby && !self.was_on_standby {
            // The latest reply may be from an owner that has failed since. Established connections
            // stall until a probe shows that.
            monitor.request_probe();
        }
        self.was_on_standby = is_on_standby;
        farm.set_other_responder_seen(monitor.has_other_responder());
    }

    /// Records whether the current rules are in effect. Returns true if they are, or if their
    /// update is not overdue yet.
    fn record_rule_state(&mut self, are_current: bool, now: Duration) -> bool {
        if are_current {
            self.rules_current_at = Some(now);
        }
        self.rules_current_at
            .is_some_and(|at| now < at + RULE_UPDATE_GRACE)
    }

    /// Completes `snapshot`, whose `addressed` must already be set.
    pub(super) fn add_to_snapshot(&mut self, farm: &FarmMembership, snapshot: &mut ModuleSnapshot) {
        let (name, node) = (&farm.module.name, farm.node.name());
        let status = LocalFarm::status(farm);
        let report = if status.runs {
            let start = || {
                let settings = farm.module.build_farm_settings(&farm.node.config.cluster);
                ResponderMonitor::start(settings.map_or_else(Vec::new, |found| found.addresses))
            };
            self.monitor
                .get_or_insert_with(start)
                .evaluate(snapshot.addressed)
        } else {
            self.monitor = None;
            ResponderReport::default()
        };
        // The state of a node that is not serving already explains why.
        if snapshot.serves {
            let has_current_rules = farm
                .farm
                .lock()
                .as_ref()
                .is_some_and(Farm::accepts_all_assigned_buckets);
            let has_current_rules =
                self.record_rule_state(has_current_rules, farm.node.time_since_daemon_start());
            let traffic_fault = farm
                .farm
                .lock()
                .as_ref()
                .and_then(|farm| farm.traffic_fault().map(str::to_owned));
            let now = farm.node.time_since_daemon_start();
            let mtu_mismatch = farm
                .farm
                .lock()
                .as_ref()
                .and_then(|farm| farm.describe_mtu_mismatch(now));
            let problem = describe_problem(&status, has_current_rules, &report.unconfirmed)
                .or(traffic_fault)
                .or(mtu_mismatch);
            snapshot
                .conditions
                .extend(problem.map(|problem| report_farm_problem(name, node, &problem)));
        } else {
            self.rules_current_at = None;
        }
        for (ip, macs) in report.other_holders {
            let macs = Vec::from_iter(macs);
            snapshot
                .conditions
                .push(report_other_holders(name, node, ip, &macs));
        }
    }
}

/// Returns the reason why a member whose application is up is not known to serve its clients.
fn describe_problem(
    status: &FarmOnNode,
    has_current_rules: bool,
    unconfirmed: &[IpAddr],
) -> Option<String> {
    let mut servers = status.map.iter().flat_map(|map| &map.servers);
    if status.error.is_some() {
        status.error.clone()
    } else if let Some(server) = servers.find(|server| server.view == View::OneWay) {
        // A third server exchanges heartbeats with both, and cannot detect this by itself.
        Some(format!("{} does not receive its heartbeats", server.name))
    } else if !has_current_rules {
        Some("the rules for the current distribution of clients are not in effect yet".to_owned())
    } else {
        let ip = unconfirmed.first()?;
        Some(format!(
            "no recent probe shows that the ARP owner answers for {ip}"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression test: the status was OK on a server that was connected to both ends of the link.
    #[test]
    fn member_reports_a_one_way_link() {
        let map = serde_json::json!({ "servers": [{ "name": "b", "view": "one_way" }] });
        let status = FarmOnNode {
            map: Some(serde_json::from_value(map).unwrap()),
            ..FarmOnNode::default()
        };
        let problem = describe_problem(&status, true, &[]);
        assert_eq!(problem.unwrap(), "b does not receive its heartbeats");
    }

    /// Regression test: every new membership map, as at a drain deadline, caused a brief warning.
    #[test]
    fn update_of_the_rules_is_a_problem_only_when_overdue() {
        let mut evidence = FarmEvidence::default();
        let now = Duration::from_secs(1);
        assert!(!evidence.record_rule_state(false, now));
        assert!(evidence.record_rule_state(true, now));
        assert!(evidence.record_rule_state(false, now + RULE_UPDATE_GRACE / 2));
        assert!(!evidence.record_rule_state(false, now + RULE_UPDATE_GRACE));
    }

    #[test]
    fn member_has_a_problem_without_rules_or_an_arp_reply() {
        let mut status = FarmOnNode::default();
        assert_eq!(describe_problem(&status, true, &[]), None);
        assert!(describe_problem(&status, false, &[]).is_some());
        let problem = describe_problem(&status, true, &[IpAddr::from([10, 0, 0, 100])]);
        assert!(problem.unwrap().contains("10.0.0.100"));
        status.error = Some("nft is missing".to_owned());
        assert_eq!(describe_problem(&status, false, &[]), status.error);
    }
}
