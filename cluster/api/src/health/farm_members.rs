//! Compares the members' own reports with the membership map of the responding node.

use super::farm_network::has_network_fault;
use super::{Condition, ConditionCode};
use crate::status::{ModuleOnNode, ModuleStatus};
use vip::farm::membership::View;

/// Returns the condition of a member that is not known to serve its share of the clients.
pub fn report_farm_problem(module: &str, node: &str, problem: &str) -> Condition {
    let text = format!("{module} is not confirmed to serve clients on {node}: {problem}.");
    Condition::new(ConditionCode::FarmFailure, module, node, text)
}

/// Lists the members whose application is up, but which the membership map does not count as
/// serving. The state of the module already reports the other members.
pub(super) fn list_unconfirmed_members(module: &ModuleStatus) -> Vec<Condition> {
    let Some(farm) = &module.farm else {
        return Vec::new();
    };
    let find_problem = |member: &ModuleOnNode| -> Option<String> {
        if member.node == module.node && farm.error.is_some() {
            return farm.error.clone();
        }
        let servers = &farm.map.as_ref()?.servers;
        let server = servers.iter().find(|server| server.name == member.node)?;
        // A server with weight 0 is configured to have no share.
        let is_as_configured =
            server.view == View::Member && (server.serving || server.weight == 0);
        // The state already reports a network fault, which explains an exclusion.
        if is_as_configured || has_network_fault(member) {
            None
        } else if member.node == module.node {
            Some("it is not a serving member of the farm".to_owned())
        } else {
            Some(format!(
                "{} does not count it as a serving member",
                module.node
            ))
        }
    };
    let is_affected = |member: &&ModuleOnNode| {
        member.is_serving() || member.node == module.node && farm.error.is_some()
    };
    let report = |member: &ModuleOnNode| {
        Some(report_farm_problem(
            &module.name,
            &member.node,
            &find_problem(member)?,
        ))
    };
    module
        .nodes
        .iter()
        .filter(is_affected)
        .filter_map(report)
        .collect()
}

#[cfg(test)]
mod tests {
    use crate::health::Level;
    use crate::health::tests::evaluate_module_health;
    use crate::status::{ModuleStatus, QuorumStatus};
    use serde_json::{Value, json};
    use std::time::SystemTime;

    fn make_healthy_farm() -> Value {
        let node = |name: &str| {
            json!({
                "node": name, "state": "UP", "readiness": "ready", "reachable": true,
            })
        };
        let server =
            |name: &str| json!({ "name": name, "view": "member", "serving": true, "weight": 1 });
        json!({
            "name": "web", "kind": "farm", "node": "a", "checks_on": true,
            "nodes": [node("a"), node("b")],
            "virtual_ips": [{ "address": "10.0.0.100/24", "node": "a" }],
            "farm": { "runs": true, "map": { "servers": [server("a"), server("b")] } },
        })
    }

    /// Returns the level and code of a healthy farm with `changes` applied to the object at
    /// `pointer`.
    fn evaluate_changed_farm(pointer: &str, changes: Value) -> (Level, String) {
        let mut farm = make_healthy_farm();
        for (key, value) in changes.as_object().unwrap() {
            farm.pointer_mut(pointer).unwrap()[key] = value.clone();
        }
        let farm: ModuleStatus = serde_json::from_value(farm).unwrap();
        let health =
            evaluate_module_health(&farm, &QuorumStatus::default(), SystemTime::UNIX_EPOCH);
        (health.level, health.code.as_str().to_owned())
    }

    /// Regression test: the summary was OK whenever all applications were up.
    #[test]
    fn farm_is_ok_only_on_evidence() {
        let server = "/farm/map/servers/1";
        let failing = json!({ "checks": [{ "ok": false, "node": "b" }] });
        let unconfirmed = json!({ "checks": [{ "ok": true, "unconfirmed": true }] });
        for (pointer, changes, code) in [
            ("/farm", json!({ "error": "x" }), "farm_failure"),
            (server, json!({ "serving": false }), "farm_failure"),
            (server, json!({ "view": "one_way" }), "farm_failure"),
            (
                "/virtual_ips/0",
                json!({ "node": null }),
                "address_unassigned",
            ),
            ("", failing, "check_failed"),
            ("", unconfirmed, "check_unconfirmed"),
            ("", json!({ "checks_on": false }), "checks_off"),
            ("/nodes/1", json!({ "state": "STOP" }), "partly_up"),
        ] {
            let expected = (Level::Warning, code.to_owned());
            assert_eq!(evaluate_changed_farm(pointer, changes), expected);
        }
        assert_eq!(evaluate_changed_farm("", json!({})).0, Level::Ok);
        let without_share = json!({ "serving": false, "weight": 0 });
        assert_eq!(evaluate_changed_farm(server, without_share).0, Level::Ok);
    }

    /// Regression test: the summary announced a takeover that had already happened, and a node
    /// reported that it did not count itself.
    #[test]
    fn server_with_a_network_fault_is_reported_once_and_in_the_right_tense() {
        for (level, advice) in [
            ("suspect", "If the fault lasts"),
            ("failed", "have taken over"),
        ] {
            let mut farm = make_healthy_farm();
            farm["nodes"][0]["health"] = json!({ "level": level, "reason": "no carrier" });
            farm["farm"]["map"]["servers"][0] = json!({ "name": "a", "view": "lost", "weight": 1 });
            let farm: ModuleStatus = serde_json::from_value(farm).unwrap();
            let health =
                evaluate_module_health(&farm, &QuorumStatus::default(), SystemTime::UNIX_EPOCH);
            assert!(health.next_step.contains(advice), "{health}");
            assert!(super::list_unconfirmed_members(&farm).is_empty());
        }
    }
}
