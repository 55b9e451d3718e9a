//! Judges whether the application and both nodes are ready for the proposed module.

use super::profile::Profile;
use crate::module::initial_source::{
    check_initial_sync_source_for_likely_mistake, describe_source_problem, is_clearly_older,
    lacks_space_for_copy,
};
use cluster_api::codes::SourceProblem;
use cluster_api::protect::{PlanProblem, ProtectionPlan, TrialReport};
use cluster_config::check::Severity;
use fsrepl_types::report::format_bytes;
use std::collections::BTreeSet;
use std::time::Duration;

/// The number of differing files that a plan names.
const MAX_NAMED_FILES: usize = 10;

/// Returns the names of the settings that differ between the nodes.
fn list_differences([local, peer]: &[TrialReport; 2]) -> impl Iterator<Item = &str> {
    let names = BTreeSet::from_iter(local.drift_values.keys().chain(peer.drift_values.keys()));
    let differing = names
        .into_iter()
        .filter(|name| local.drift_values.get(*name) != peer.drift_values.get(*name));
    differing.map(String::as_str)
}

pub(super) fn describe_interruption(profile: &Profile, skips_test: bool) -> String {
    let durations = profile.all_units().filter_map(|unit| {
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

pub(super) fn add_problem(plan: &mut ProtectionPlan, text: String) {
    plan.problems.push(PlanProblem {
        text,
        commands: Vec::new(),
    });
}

pub(super) fn assess_application(plan: &mut ProtectionPlan, profile: &Profile) {
    let node = &plan.task.node;
    if !profile.units.iter().any(|unit| unit.is_in_use()) {
        let text = format!(
            "The application is not running on {node}, so it cannot be inspected. Start it, \
             or run the command on the node where it runs."
        );
        add_problem(plan, text);
    }
}

pub(super) fn assess_nodes(plan: &mut ProtectionPlan, reports: &[TrialReport; 2]) {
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
    // The other differences would only be consequences of a missing installation.
    if !plan.problems.is_empty() {
        return;
    }
    if let Some(found) = reports[0]
        .facts
        .compare_owners(&plan.task.module, &reports[1].facts)
    {
        plan.problems.push(PlanProblem {
            text: format!(
                "The owners of the data differ: {}. To align them, {}:",
                found.text, found.instruction
            ),
            commands: found.commands,
        });
    }
    let (mut files, others): (Vec<_>, Vec<_>) =
        list_differences(reports).partition(|name| name.starts_with('/'));
    if !others.is_empty() {
        plan.warnings.push(format!(
            "The nodes differ in {}, which the status will report.",
            others.join(", ")
        ));
    }
    if !files.is_empty() {
        let more = match files.split_off(MAX_NAMED_FILES.min(files.len())).len() {
            0 => String::new(),
            count => format!(" and {count} more"),
        };
        let text = format!(
            "The application would behave differently on {}, because the nodes differ in {}{more}. \
             Make each equal, replicate its directory with --directory, \
             or accept the difference with --local.",
            names[1],
            files.join(", ")
        );
        add_problem(plan, text);
    }
}

pub(super) fn assess_data(
    plan: &mut ProtectionPlan,
    [local, other]: &[TrialReport; 2],
    replaces_peer: bool,
) {
    let (node, peer) = (plan.task.node.clone(), plan.task.peer.clone());
    for path in &local.data.missing {
        add_problem(
            plan,
            format!("{} does not exist on {node}.", path.display()),
        );
    }
    let describe = |report: &TrialReport| {
        let bound = if report.data.complete {
            ""
        } else {
            "more than "
        };
        let noun = if report.data.files == 1 {
            "file"
        } else {
            "files"
        };
        format!(
            "{bound}{} {noun} ({})",
            report.data.files,
            format_bytes(report.data.bytes)
        )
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
    if lacks_space_for_copy(&local.data, &other.data) {
        add_problem(
            plan,
            describe_source_problem(SourceProblem::NoSpace, &node, &peer) + ".",
        );
    }
    let problem = check_initial_sync_source_for_likely_mistake(&local.data, &other.data);
    match problem.filter(|problem| *problem != SourceProblem::NoSpace) {
        _ if replaces_peer => {}
        Some(problem) => plan.doubts.push(format!(
            "The source may be the wrong node, because {}. Confirm it with `--replace {peer}`.",
            describe_source_problem(problem, &node, &peer)
        )),
        None if is_clearly_older(&local.data, &other.data) => plan.warnings.push(format!(
            "{peer} has less data than {node}, but has changed it more recently. That is normal \
             after an installation. If clients use {peer}, run the command there instead."
        )),
        None => {}
    }
}
