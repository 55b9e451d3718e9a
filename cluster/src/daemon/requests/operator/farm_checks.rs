//! Combines the checks of a farm's members. Every member serves clients, so a problem on any of
//! them belongs in the status of all.

use crate::daemon::mailbox::ModuleSnapshot;
use cluster_api::status::{CheckStatus, ModuleStatus};

/// Adds the checks of the member `node` that are not known to pass, unless they are already listed.
pub(super) fn add_checks_of_member(farm: &mut ModuleStatus, node: &str, member: &ModuleSnapshot) {
    farm.checks_on &= member.checks_on;
    for check in &member.checks {
        let is_listed = farm
            .checks
            .iter()
            .any(|listed| listed.name == check.name && listed.node.as_deref() == Some(node));
        if !is_listed && (check.ok == Some(false) || check.unconfirmed) {
            farm.checks.push(CheckStatus {
                node: Some(node.to_owned()),
                ..check.clone()
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression test: a failing check appeared only in the status of its own node.
    #[test]
    fn failing_and_disabled_checks_of_other_members_are_listed_once() {
        let check = |name: &str, ok| CheckStatus {
            name: name.to_owned(),
            ok: Some(ok),
            ..CheckStatus::default()
        };
        let member = ModuleSnapshot {
            checks: vec![check("port", true), check("http", false)],
            checks_on: false,
            ..ModuleSnapshot::default()
        };
        let mut farm = ModuleStatus {
            checks_on: true,
            ..ModuleStatus::default()
        };
        add_checks_of_member(&mut farm, "b", &member);
        add_checks_of_member(&mut farm, "b", &member);
        let expected = CheckStatus {
            node: Some("b".to_owned()),
            ..check("http", false)
        };
        assert_eq!(farm.checks, [expected]);
        assert!(!farm.checks_on);
    }
}
