//! Judges whether the application and both nodes are ready for the proposed module.

use super::profile::Profile;
use super::{Refusal, join_paths};
use crate::module::initial_source::{
    check_initial_sync_source_for_likely_mistake, describe_source_problem, is_clearly_older,
    lacks_space_for_copy,
};
use crate::protect::facts::Facts;
use cluster_api::apply::describe_new_mount_points;
use cluster_api::codes::SourceProblem;
use cluster_api::protect::{Answer, PlanProblem, ProtectionPlan, Question, TrialReport};
use cluster_config::check::Severity;
use fsrepl_types::report::format_bytes;
use std::time::Duration;

pub(super) fn describe_interruption(facts: &Facts, skips_test: bool) -> String {
    let durations = facts.units.iter().filter_map(|unit| {
        let started = unit.parse_timestamp("InactiveExitTimestampMonotonic")?;
        unit.parse_timestamp("ActiveEnterTimestampMonotonic")?
            .checked_sub(started)
    });
    let seconds = durations.sum::<Duration>().as_secs() + 1;
    let count = match skips_test {
        true => "once",
        false => "three times: for the takeover, and for a test switchover and back",
    };
    format!(
        "The application stops and starts {count}. Its last start took up to {seconds} s. It keeps \
         running during the first copy."
    )
}

pub fn add_problem(plan: &mut ProtectionPlan, text: String) {
    plan.problems.push(PlanProblem {
        text,
        commands: Vec::new(),
    });
}

pub(super) fn assess_application(plan: &mut ProtectionPlan, facts: &Facts) {
    let node = &plan.task.node;
    if !facts.list_named_units().any(|unit| unit.is_in_use()) {
        let text = format!(
            "The application is not running on {node}, so it cannot be inspected. Start it, \
             or run the command on the node where it runs."
        );
        add_problem(plan, text);
    } else if plan.task.directories.is_empty() {
        let hint = Refusal::NoData.hint();
        let text = format!("No directory to replicate was found; {hint}.");
        add_problem(plan, text);
    }
    if !facts.incomplete_walks.is_empty() {
        plan.warnings.push(format!(
            "The search in {} was cut short, so the plan may be incomplete.",
            join_paths(&facts.incomplete_walks)
        ));
    }
    if let Some(err) = &facts.trace_error {
        let text = format!("Writes could not be traced ({err}), so the plan may be incomplete.");
        plan.warnings.push(text);
    }
    let users = facts.users.values();
    for user in users.filter(|user| !user.other_units.is_empty()) {
        plan.notes.push(format!(
            "The account {} is also used by {}. Name every unit that needs the same data.",
            user.name,
            join_paths(&user.other_units)
        ));
    }
}

/// Adds the findings of both nodes as problems and warnings.
pub fn add_findings(plan: &mut ProtectionPlan, reports: &[TrialReport; 2]) {
    let names = [plan.task.node.clone(), plan.task.peer.clone()];
    for (name, report) in names.iter().zip(reports) {
        for finding in &report.findings {
            let separator = if finding.hint.is_empty() { "" } else { "; " };
            let text = format!("On {name}, {}{separator}{}.", finding.text, finding.hint);
            match finding.severity {
                Severity::Error => add_problem(plan, text),
                Severity::Warning | Severity::Note => plan.warnings.push(text),
            }
        }
    }
}

pub(super) fn assess_nodes(
    plan: &mut ProtectionPlan,
    reports: &[TrialReport; 2],
    profile: &Profile<'_>,
) {
    add_findings(plan, reports);
    // The other differences would only be consequences of a missing installation.
    let mut findings = reports.iter().flat_map(|report| &report.findings);
    if findings.any(|finding| matches!(finding.severity, Severity::Error)) {
        return;
    }
    let [local, peer] = reports;
    if let Some(found) = local.facts.compare_owners(&plan.task.module, &peer.facts) {
        plan.problems.push(PlanProblem {
            text: format!(
                "The owners of the data differ: {}. To align them, {}:",
                found.text, found.instruction
            ),
            commands: found.commands,
        });
    }
    super::differences::assess_differences(plan, reports, profile);
}

pub(super) fn assess_data(
    plan: &mut ProtectionPlan,
    [local, other]: &[TrialReport; 2],
    replaces_peer: bool,
) {
    let (node, peer) = (plan.task.node.clone(), plan.task.peer.clone());
    for path in &local.data.missing {
        let text = format!("{} does not exist on {node}.", path.display());
        add_problem(plan, text);
    }
    let describe = |TrialReport { data, .. }: &TrialReport| {
        let bound = if data.complete { "" } else { "more than " };
        let noun = if data.files == 1 { "file" } else { "files" };
        let size = format_bytes(data.bytes);
        format!("{bound}{} {noun} ({size})", data.files)
    };
    plan.notes.push(format!(
        "{node} has {} in these directories, which are copied to {peer}.",
        describe(local)
    ));
    // Its instance may still write files when it is stopped.
    plan.notes.push(format!(
        "{peer} now has {} there. Those that differ are preserved as a conflict copy.",
        describe(other)
    ));
    let mount_points = plan.task.list_paths();
    plan.notes
        .push(describe_new_mount_points(&mount_points) + ".");

    if lacks_space_for_copy(&local.data, &other.data) {
        let text = describe_source_problem(SourceProblem::NoSpace, &node, &peer) + ".";
        add_problem(plan, text);
    }
    let problem = check_initial_sync_source_for_likely_mistake(&local.data, &other.data);
    match problem.filter(|problem| *problem != SourceProblem::NoSpace) {
        _ if replaces_peer => {}
        Some(problem) => plan.questions.push(Question {
            text: format!(
                "The source may be the wrong node, because {}.",
                describe_source_problem(problem, &node, &peer)
            ),
            answers: vec![Answer::Replace(peer)],
        }),
        None if is_clearly_older(&local.data, &other.data) => plan.warnings.push(format!(
            "{peer} has less data than {node}, but has changed it more recently. That is normal \
             after an installation. If clients use {peer}, run the command there instead."
        )),
        None => {}
    }
}
