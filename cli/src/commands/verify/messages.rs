//! The text that `verify` prints besides the list of differences.

use crate::args::VerifyArgs;
use crate::engine::api::{VerifyPhase, VerifyStatus};
use crate::render;
use fsrepl::engine::options::EngineResult;
use fsrepl::op::PreserveFailure;
use fsrepl::verify::Side;
use fsrepl_types::report::{Failure, FailureKind};

/// The module or stand-alone replica being verified, with the roles at the start of the command.
pub struct Subject {
    pub name: String,
    /// The value of `--directory`.
    pub directory: Option<String>,
    pub is_module: bool,
    /// The primary and the secondary. `None` without a cluster or without a primary.
    pub nodes: Option<[String; 2]>,
}

impl Subject {
    /// Returns the name of the node that has the role `side`.
    pub fn node_name(&self, side: Side) -> Option<&str> {
        let [primary, secondary] = self.nodes.as_ref()?;
        Some(match side {
            Side::Primary => primary,
            Side::Secondary => secondary,
        })
    }

    /// Returns the value of `--source` that selects `side`.
    pub fn node_name_or_role_name(&self, side: Side) -> String {
        self.node_name(side)
            .map_or_else(|| side.to_string(), str::to_owned)
    }

    /// Returns "node1 (the primary)" or, without a cluster, "the primary".
    pub fn describe_node_with_role(&self, side: Side) -> String {
        match self.node_name(side) {
            Some(node) => format!("{node} (the {side})"),
            None => format!("the {side}"),
        }
    }

    /// Returns a `verify` command line with these options.
    fn format_verify_command(&self, options: &str) -> String {
        let name = &self.name;
        match &self.directory {
            Some(dir) => format!("understudy verify {name} --directory {dir} {options}"),
            None => format!("understudy verify {name} {options}"),
        }
    }
}

/// Describes a repair before it starts.
pub fn describe_repair_plan(subject: &Subject, source: Side, args: &VerifyArgs) -> String {
    let (target, swap) = match source {
        Side::Primary => (Side::Secondary, ""),
        Side::Secondary => (
            Side::Primary,
            "If anything differs, the roles are swapped first, which restarts the application.\n",
        ),
    };
    let (source, target) = (
        subject.describe_node_with_role(source),
        subject.describe_node_with_role(target),
    );
    let fate = if args.no_preserve {
        "overwritten without a conflict copy"
    } else {
        "saved as a conflict copy and then overwritten"
    };
    let dry_run = if args.dry_run {
        "Dry run: no difference is repaired. Unreadable pages are still rewritten.\n"
    } else {
        ""
    };
    format!(
        "{dry_run}The source of the repair is {source}. verify cannot determine whether its data \
         is correct.\n\
         Any data that differs on {target} is {fate}.\n\
         {swap}"
    )
}

/// Explains how to proceed after differences were found.
pub fn describe_next_steps(subject: &Subject, status: &VerifyStatus) -> String {
    let repair = |side| {
        subject.format_verify_command(&format!(
            "--repair --source {}",
            subject.node_name_or_role_name(side)
        ))
    };
    let effect = if subject.is_module {
        "swaps the roles"
    } else {
        "prints the manual steps for swapping the roles"
    };
    let inspect = if status.conflict_copies.is_empty() {
        let command = subject.format_verify_command("--preserve");
        format!(
            "read the listed files in the replicated directory on each node,\n\
             or save them as conflict copies:\n    {command}"
        )
    } else {
        format!(
            "export the conflict copies:\n    understudy conflicts {} export ID DIR",
            subject.name
        )
    };
    format!(
        "\n\
         verify cannot determine which copy is correct: either node may hold the damaged one.\n\
         To inspect both versions, {inspect}\n\
         Then name the node that has the correct data. \
         The overwritten version is saved as a conflict copy.\n    \
         {}\n    {}    # {effect}\n",
        repair(Side::Primary),
        repair(Side::Secondary),
    )
}

/// Returns the steps that repair a stand-alone pair from its secondary.
pub fn describe_manual_switchover_steps(subject: &Subject) -> String {
    format!(
        "(1) on the primary, run `{}`; (2) stop the application, then stop `understudy mount`, \
         then stop `understudy receive`; (3) start `understudy receive` on the previous primary \
         and `understudy mount` on the other node; (4) when `status` shows PRIM on the new \
         primary, run `{}` there",
        subject.format_verify_command("--preserve"),
        subject.format_verify_command("--repair"),
    )
}

/// Lists the conflict copies that were created, one per line.
pub fn format_conflict_copies(subject: &Subject, status: &VerifyStatus) -> String {
    let mut text = String::new();
    for saved in &status.conflict_copies {
        let node = saved.node.clone();
        let directory = saved
            .directory
            .as_ref()
            .map(|name| format!(" of directory {name}"))
            .unwrap_or_default();
        text += &format!(
            "the version{directory} on {} was saved as conflict copy {} ({}, {}); see \
             `understudy conflicts {}`\n",
            node.unwrap_or_else(|| format!("the {}", saved.side)),
            saved.copy.id,
            render::format_count(saved.copy.files, "file"),
            render::format_bytes(saved.copy.bytes),
            subject.name,
        );
    }
    text
}

/// Returns the error for a verify that was stopped or has failed.
pub fn build_incomplete_verify_error(operation: String, status: &VerifyStatus) -> Failure {
    let waiver = "to overwrite without a conflict copy, use --no-preserve";
    let hint = match status.reason_code {
        Some(PreserveFailure::NoSpace) => format!(
            "provide more free space on that node (a conflict copy may use at most half of the \
             free space) and run the command again; {waiver}"
        ),
        Some(PreserveFailure::Other) => format!(
            "check that node's disk, copy the readable files elsewhere, and run the command \
             again; {waiver}"
        ),
        Some(PreserveFailure::Changed) => "run the command again".to_owned(),
        Some(PreserveFailure::Interrupted) => "check the secondary's log, make sure that both \
            nodes are in sync and have the same version, and run the command again"
            .to_owned(),
        None if status.unreadable_count > 0 => "see \"Bad sectors\" in the manual".to_owned(),
        None => "see `understudy status`, and run the command again".to_owned(),
    };
    let cause = status
        .reason
        .as_deref()
        .unwrap_or("the operation was stopped before it completed");
    Failure::new(FailureKind::Failed, operation, cause, hint)
}

/// Returns the result of the command.
pub fn verify_status_to_result(
    subject: &Subject,
    source: Side,
    status: &VerifyStatus,
) -> EngineResult {
    let (name, count) = (&subject.name, status.difference_count);
    if status.phase != VerifyPhase::Done {
        let action = if status.repair { "repair" } else { "verify" };
        return Err(build_incomplete_verify_error(
            format!("failed to {action} {name}"),
            status,
        ));
    }
    if count == 0 {
        return Ok(());
    }
    if count == status.unreadable_count && status.remaining_count != Some(0) {
        return Err(Failure::new(
            FailureKind::Differs,
            format!("the copies of {name} are not both readable"),
            "the listed data could not be rewritten from the other node",
            "replace the disk that cannot read it, and restore from a backup what neither node \
             can read; see \"Bad sectors\" in the manual",
        ));
    }
    let source = subject
        .node_name(source)
        .map_or_else(|| format!("the {source}"), str::to_owned);
    let inspect = if status.conflict_copies.is_empty() {
        format!(
            "the files on both nodes (`{}` saves both versions)",
            subject.format_verify_command("--preserve")
        )
    } else {
        format!("the conflict copies (`understudy conflicts {name}` lists them)")
    };
    let differences = render::format_findings(status);
    let (cause, hint) = match status.remaining_count {
        None => (
            format!("verify found {differences} and cannot determine which copy is correct"),
            format!(
                "inspect {inspect}, then run `{}`, where NODE is the one with the correct data \
                 ({} or {})",
                subject.format_verify_command("--repair --source NODE"),
                subject.node_name_or_role_name(Side::Primary),
                subject.node_name_or_role_name(Side::Secondary)
            ),
        ),
        Some(0) if status.conflict_copies.is_empty() => (
            format!("repaired {differences} with the data from {source}"),
            "check the disks of both nodes".to_owned(),
        ),
        Some(0) => (
            format!("repaired {differences} with the data from {source}"),
            format!(
                "check the data and the disks before you remove the overwritten version, which \
                 `understudy conflicts {name}` lists"
            ),
        ),
        Some(remaining) => (
            format!("the repair from {source} left {remaining} of {count} findings unrepaired"),
            "check the logs and the disks of both nodes".to_owned(),
        ),
    };
    let operation = format!("the copies of {name} differed");
    Err(Failure::new(FailureKind::Differs, operation, cause, hint))
}
