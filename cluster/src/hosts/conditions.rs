//! Turns the differences of a pair into the conditions of a module.

use super::compare::{Difference, Hosts, list_differences};
use super::ledger::Finding;
use super::limits::MAX_NAMED;
use super::relevance::{self, Relevance};
use crate::module::audit::sanitize;
use cluster_api::health::{Condition, ConditionCode};
use cluster_api::hosts::{Standing, Subject};
use std::borrow::Borrow;
use std::time::SystemTime;

/// The beginning of the item of these conditions.
const ITEM: &str = "hosts";

const CODES: [ConditionCode; 4] = [
    ConditionCode::TakeoverObstacle,
    ConditionCode::Drift,
    ConditionCode::HostsDiffer,
    ConditionCode::HostsChanged,
];

/// Returns the code under which a difference is reported, or `None` if it is accepted. One that was
/// first seen at `overdue_before` or earlier has used up its grace period.
pub fn choose_code(
    relevance: Relevance,
    standing: Standing,
    overdue_before: SystemTime,
) -> Option<ConditionCode> {
    let is_overdue = matches!(standing, Standing::New(since) if since <= overdue_before);
    match (relevance, standing) {
        (Relevance::OwnerConflict, _) => Some(ConditionCode::TakeoverObstacle),
        (Relevance::Exempt | Relevance::EmptyDirectory, _) | (_, Standing::Accepted) => None,
        (Relevance::Declared, _) | (Relevance::Used, Standing::Initial) => {
            Some(ConditionCode::Drift)
        }
        (_, Standing::Initial) => None,
        (Relevance::Used, _) if is_overdue => Some(ConditionCode::Drift),
        (Relevance::Unknown, _) if is_overdue => Some(ConditionCode::HostsDiffer),
        (_, Standing::New(_)) => Some(ConditionCode::HostsChanged),
    }
}

/// Returns the item of the conditions about two nodes, whose names are sorted.
pub fn format_item([one, other]: [&str; 2]) -> String {
    format!("{ITEM}-{one}-{other}")
}

/// Returns the differences that the conditions of `module` name, or why they are unknown.
pub fn list_named_differences(conditions: &[Condition], module: &str) -> Vec<String> {
    let is_selected = |one: &&Condition| one.module == module && one.item.starts_with(ITEM);
    let selected = conditions.iter().filter(is_selected);
    let list_names = |condition: &Condition| match condition.paths.is_empty() {
        true => vec![condition.text.clone()],
        false => condition.paths.clone(),
    };
    selected.flat_map(list_names).collect()
}

/// Returns the conditions of `module`, which are the same on both nodes.
pub fn list_conditions(
    hosts: Hosts<'_>,
    module: &str,
    findings: &[Finding],
    overdue_before: SystemTime,
) -> Vec<Condition> {
    let mut reported = Vec::new();
    for finding in findings {
        let difference = &finding.difference;
        if is_listed_owner(hosts, module, difference) {
            continue;
        }
        let relevance = relevance::assess(hosts, module, difference);
        if let Some(code) = choose_code(relevance, finding.standing, overdue_before) {
            reported.push((relevance, code, difference));
        }
    }
    // A long list of upgraded packages must not hide the other differences.
    reported.sort_by_key(|(relevance, ..)| std::cmp::Reverse(*relevance));

    let mut conditions = Vec::new();
    for code in CODES {
        let selected = reported.iter().filter(|(_, other, _)| *other == code);
        let differences = Vec::from_iter(selected.map(|(.., difference)| *difference));
        if !differences.is_empty() {
            conditions.push(build_condition(hosts, module, code, &differences));
        }
    }
    conditions
}

/// The differences that exist before a module is created.
#[derive(Default)]
pub struct InitialDifferences {
    /// Those that the status would report at once.
    pub needed: Vec<Difference>,
    pub others: Vec<Difference>,
}

/// Compares the hosts for a proposed `module`, whose needs are in both inventories.
pub fn review_for_new_module(hosts: Hosts<'_>, module: &str) -> InitialDifferences {
    let mut review = InitialDifferences::default();
    for difference in list_differences(hosts) {
        match relevance::assess(hosts, module, &difference) {
            _ if is_listed_owner(hosts, module, &difference) => {}
            Relevance::Exempt | Relevance::EmptyDirectory => {}
            Relevance::Minor | Relevance::Unknown => review.others.push(difference),
            Relevance::Used | Relevance::Declared | Relevance::OwnerConflict => {
                review.needed.push(difference);
            }
        }
    }
    review
}

/// Returns true for an account in `owners`, whose differences the takeover checks report.
fn is_listed_owner(hosts: Hosts<'_>, module: &str, difference: &Difference) -> bool {
    let needs = hosts.local.inventory.needs.get(module);
    match (&difference.subject, needs) {
        (Subject::Account(account), Some(needs)) => needs.owners.contains(account),
        _ => false,
    }
}

fn build_condition(
    hosts: Hosts<'_>,
    module: &str,
    code: ConditionCode,
    differences: &[&Difference],
) -> Condition {
    let [one, other] = hosts.sort().map(|host| host.name);
    let text = match code {
        ConditionCode::TakeoverObstacle => format!(
            "Files of {module} belong to an ID that means different accounts on {one} and \
             {other}, so a failover would give them to the wrong one."
        ),
        ConditionCode::Drift => format!(
            "{module} depends on files or settings that are not replicated and that differ \
             between {one} and {other}."
        ),
        _ => format!("{one} and {other} have differences that are not accepted."),
    };
    let next_step = match code {
        ConditionCode::TakeoverObstacle => {
            "Run `understudy align` on the primary. It prints the commands that change the IDs."
        }
        _ => ConditionCode::HostsDiffer.definition().next_step,
    };

    let condition = Condition::new(code, module, "", text)
        .with_item(format_item([one, other]))
        .with_next_step(next_step)
        .with_paths(name_differences(differences));
    if !code.can_acknowledge() {
        return condition;
    }

    // An acknowledgement ends when one of the differences changes.
    let mut stage = blake3::Hasher::new();
    for difference in differences {
        stage.update(difference.subject.to_string().as_bytes());
        stage.update(difference.fingerprint.as_bytes());
    }
    condition.with_stage(stage.finalize().to_hex().as_str())
}

/// Describes the first differences, and counts the others.
pub fn name_differences<D: Borrow<Difference>>(differences: &[D]) -> Vec<String> {
    let describe = |difference: &D| {
        let Difference { subject, text, .. } = difference.borrow();
        sanitize(&format!("{subject} ({text})"))
    };
    let mut names = Vec::from_iter(differences.iter().take(MAX_NAMED).map(describe));
    if differences.len() > MAX_NAMED {
        names.push(format!("and {} more", differences.len() - MAX_NAMED));
    }
    names
}
