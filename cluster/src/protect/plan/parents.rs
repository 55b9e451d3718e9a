//! Plans the directories that the peer lacks, and compares the parents that it has.

use super::assessment::add_problem;
use cluster_api::protect::{DirectoryAccess, ProtectionPlan, TrialReport};
use std::collections::BTreeMap;

/// Returns the peer's ID of the same account. An ID that neither node lists stays the same.
fn translate_id(id: u32, [local, peer]: [&BTreeMap<String, u32>; 2]) -> Option<u32> {
    match local.iter().find(|(_, other)| **other == id) {
        Some((name, _)) => peer.get(name).copied(),
        None => peer.values().all(|other| *other != id).then_some(id),
    }
}

pub(super) fn assess_parents(plan: &mut ProtectionPlan, [local, other]: &[TrialReport; 2]) {
    let (node, peer) = (plan.task.node.clone(), plan.task.peer.clone());
    for (path, &access) in &local.access {
        let uid = translate_id(access.uid, [&local.facts.users, &other.facts.users]);
        let gid = translate_id(access.gid, [&local.facts.groups, &other.facts.groups]);
        let owner = uid.zip(gid);
        let wanted = owner.map(|(uid, gid)| DirectoryAccess { uid, gid, ..access });
        let (shown, missing) = (path.display(), &mut plan.task.missing);
        let is_replicated = plan.task.directories.iter().any(|dir| dir.path == *path);
        match (other.access.get(path), wanted) {
            (Some(found), _) if is_replicated || wanted == Some(*found) && !found.has_acl => {}
            (Some(found), _) => plan.warnings.push(format!(
                "Other users may reach the data on {peer}, or the application may not: {shown} \
                 has mode {:o} there and {:o} on {node}. Make its mode, owner and ACL equal.",
                found.mode, access.mode
            )),
            // Only root has access until the first copy brings the owner, the mode and the ACL.
            (None, _) if is_replicated => drop(missing.insert(path.clone(), Default::default())),
            (None, Some(wanted)) if !wanted.has_acl => drop(missing.insert(path.clone(), wanted)),
            (None, _) => {
                let text = format!(
                    "{shown} has an ACL, or an owner or group that {peer} lacks. Create it there, \
                     with the same access as on {node}."
                );
                add_problem(plan, text);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a node whose user `git` has `uid`, and owns a home with this mode and ACL.
    fn report(uid: u32, home: Option<(u32, bool)>) -> TrialReport {
        let mut report = TrialReport::default();
        report.facts.users.insert("git".into(), uid);
        if let Some((mode, has_acl)) = home {
            let access = DirectoryAccess {
                uid,
                gid: 0,
                mode,
                has_acl,
            };
            report.access.insert("/home/git".into(), access);
        }
        report
    }

    fn assess(has_acl: bool, peer: TrialReport) -> ProtectionPlan {
        let mut plan = ProtectionPlan::default();
        assess_parents(&mut plan, &[report(7, Some((0o700, has_acl))), peer]);
        plan
    }

    #[test]
    fn missing_parent_belongs_to_the_account_of_the_same_name() {
        let expected = report(8, Some((0o700, false))).access;
        assert_eq!(assess(false, report(8, None)).task.missing, expected);
    }

    #[test]
    fn parent_with_an_acl_or_an_unknown_owner_is_not_created() {
        for plan in [
            assess(true, report(7, None)),
            assess(false, TrialReport::default()),
        ] {
            assert_eq!((plan.problems.len(), plan.task.missing.len()), (1, 0));
        }
    }

    #[test]
    fn existing_parent_is_reported_unless_its_access_is_equal() {
        for (home, count) in [((0o700, false), 0), ((0o755, false), 1), ((0o700, true), 1)] {
            let plan = assess(false, report(8, Some(home)));
            assert_eq!((plan.warnings.len(), plan.task.missing.len()), (count, 0));
        }
    }
}
