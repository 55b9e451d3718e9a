//! The findings that contradict an OK summary of a mirror, and their place in the summary (ADR 75).
//!
//! The other findings concern maintenance, such as a conflict copy or an incomplete upgrade. They
//! are listed next to the summary.

use crate::api::codes::{FindingCode, HealthCode};
use crate::api::status::{Finding, Level, ModuleStatus};

/// Returns the problem in the words of a summary, or `None` unless `code` stands for a finding.
pub(super) fn describe_problem(code: HealthCode) -> Option<&'static str> {
    Some(match code {
        HealthCode::AddressDuplicate | HealthCode::AddressStray => {
            "another host also has its virtual IP"
        }
        HealthCode::AddressUnassigned => "its virtual IP is missing",
        HealthCode::ApplicationUnreachable => "clients may be unable to reach it",
        HealthCode::CheckFails => "a check is failing",
        HealthCode::CheckUnconfirmed => "a check is not confirmed to pass",
        HealthCode::ChecksOff => "its checks are disabled",
        HealthCode::CopiesDiffer => "its copies differ",
        HealthCode::CopiesUnverified => "its copies are not known to be equal",
        HealthCode::DiskFull => "its disk is full",
        HealthCode::FarmFailure => "some clients may not be served",
        HealthCode::FlushFailed => "a flush of its disk has failed",
        HealthCode::RequestsBlocked => "its file system requests are blocked",
        HealthCode::UnreplicatedMount => "some of its files may not be replicated",
        HealthCode::WritesUnconfirmed => "its writes may be blocked",
        _ => return None,
    })
}

/// Returns the finding that the summary must report, and its description. That is the first of the
/// most severe ones, if it is worse than `level`.
pub(super) fn select_finding_for_summary(
    findings: &[Finding],
    level: Level,
) -> Option<(&Finding, &'static str)> {
    findings
        .iter()
        .filter(|finding| finding.level > level)
        .filter_map(|finding| {
            let code = finding.code.as_str().parse::<HealthCode>().ok()?;
            Some((finding, describe_problem(code)?))
        })
        .min_by_key(|(finding, _)| std::cmp::Reverse(finding.level))
}

/// Returns a warning for each measurement that a served mirror or farm lacks.
pub(super) fn list_missing_evidence(module: &ModuleStatus) -> Vec<Finding> {
    let name = &module.name;
    let mut findings = Vec::new();
    for primary in module.nodes.iter().filter(|node| node.is_serving()) {
        let node = &primary.node;
        let Some(code) = &primary.write_problem else {
            continue;
        };
        let text = match code.known() {
            Some(FindingCode::DiskFull) => format!(
                "writes of {name} fail on {node} for lack of space, inodes or quota; free some on \
                 both nodes (`df -h`, `df -i`), or grow a full volume. This causes no failover"
            ),
            Some(FindingCode::RequestsBlocked) => format!(
                "a file system request of {name} has been pending on {node} for several seconds; \
                 check the disks of both nodes"
            ),
            _ => format!(
                "no recent write of {name} is known to have passed through {node} and been \
                 flushed on both nodes; check their disks and the network between them"
            ),
        };
        findings.push(Finding {
            level: Level::Warning,
            code: code.clone(),
            module: name.clone(),
            text,
        });
    }
    for check in module.checks.iter().filter(|check| check.unconfirmed) {
        let state = match (check.ok, check.output.as_deref()) {
            (Some(_), _) => "has failed its last run or is hanging".to_owned(),
            (None, None | Some("")) => "has not passed yet".to_owned(),
            (None, Some(output)) => format!("has not passed yet (last output: {output})"),
        };
        let location = match &check.node {
            Some(node) if !module.is_mirror() => format!(" on {node}"),
            _ => String::new(),
        };
        findings.push(Finding {
            level: Level::Warning,
            code: FindingCode::CheckUnconfirmed.into(),
            module: name.clone(),
            text: format!(
                "check {} of {name}{location} {state}; if this lasts, see `understudy log {name}`",
                check.name
            ),
        });
    }
    findings
}
