//! `understudy config apply`: shows the plan, asks for confirmation, and reports the progress.

use crate::args::{ApplyOptions, ConfigApplyArgs, Global};
use crate::{node, output};
use cluster::api::Request;
use cluster::api::apply::{ApplyRequest, Source, WHOLE_MODULE};
use cluster::api::codes::FailureCode;
use cluster::apply::plan::{Interruption, InterruptionKind, Plan, PlannedChange, Purpose};
use cluster::apply::{Coordinator, Event, Transport};
use cluster_config::push::{compute_revision, find_previous_dir, pack_config_dir};
use cluster_console::change::read_edit;
use fsrepl::engine::options::EngineResult;
use fsrepl_types::report::{Failure, FailureKind};
use serde_json::{Value, json};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::flag;
use std::io::IsTerminal;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

pub fn run_config_apply(args: &ConfigApplyArgs, global: &Global) -> EngineResult {
    let (source, purpose) = match &args.from {
        Some(node) => (Source::Node(node.clone()), Purpose::CatchUp),
        None => match &args.edit {
            Some(file) => (Source::Edited(read_edit(file)?), Purpose::Change),
            None => (Source::LocalFiles, Purpose::Change),
        },
    };
    apply_config(source, purpose, &args.options, global).map(drop)
}

/// The result of [`apply_config`].
pub struct Applied {
    pub plan: Plan,
    /// The time at which the first step began, or `None` after a dry run.
    pub started_at: Option<Instant>,
}

/// Plans and applies the configuration from `source`.
pub fn apply_config(
    source: Source,
    purpose: Purpose,
    options: &ApplyOptions,
    global: &Global,
) -> Result<Applied, Failure> {
    global.leave_working_directory();
    let terminal = Terminal {
        global,
        is_cancelled: Arc::default(),
    };
    let is_edit = !matches!(source, Source::Node(_));
    let mut coordinator = Coordinator::new(&terminal, source, purpose, options.timeout);
    let plan = coordinator.plan()?;
    print_plan(&plan, options, global);
    if options.dry_run {
        let started_at = None;
        return Ok(Applied { plan, started_at });
    }
    if plan.needs_confirmation() {
        let effect = match (plan.interruptions.is_empty(), plan.overwritten.is_empty()) {
            (true, _) => "it discards changes to the files of a node",
            (false, true) => "it interrupts a service",
            (false, false) => "it interrupts a service and discards changes to the files of a node",
        };
        confirm(
            "cannot apply the configuration",
            effect,
            options.yes,
            global,
        )?;
    }
    terminal.handle_signals();
    if plan.has_changes() && !global.json {
        output::print_line("Steps:");
    }
    let started_at = Instant::now();
    let result = coordinator.execute(&plan);
    // Any later signal terminates the process.
    terminal.is_cancelled.store(true, Ordering::SeqCst);
    result.map_err(|mut failure| {
        let saved = find_previous_dir(&global.config);
        let has_rejected_files =
            pack_config_dir(&saved).is_ok_and(|files| compute_revision(&files) == plan.revision);
        if is_edit && failure.kind == FailureKind::Failed && has_rejected_files {
            let saved = saved.display();
            failure.hint = format!("{}; the rejected files are in {saved}", failure.hint);
        }
        failure
    })?;
    let seconds = started_at.elapsed().as_secs_f64();
    let (revision, nodes) = (&plan.revision, join_sorted(&plan.nodes));
    if global.json {
        output::print_json(&json!({
            "event": "done", "changed": plan.has_changes(), "revision": revision,
            "nodes": plan.nodes, "absent": plan.absent, "seconds": seconds,
        }));
    } else if plan.has_changes() {
        output::print_line(&format!(
            "revision {revision} is in effect on {nodes} ({seconds:.1} s)"
        ));
    }
    let started_at = Some(started_at);
    Ok(Applied { plan, started_at })
}

/// Asks the operator to confirm an operation, unless `--yes` was given. `effect` is a clause that
/// states why confirmation is needed.
pub(super) fn confirm(
    operation: &str,
    effect: &str,
    is_confirmed: bool,
    global: &Global,
) -> EngineResult {
    if is_confirmed {
        return Ok(());
    }
    let refuse = |reason: String, hint: &str| {
        Err(Failure::new(FailureKind::Refused, operation, reason, hint)
            .with_code(FailureCode::ConfirmationRequired))
    };
    if global.json || !std::io::stdin().is_terminal() {
        let reason = format!("confirmation is required, because {effect}");
        return refuse(reason, "run the command with --yes");
    }
    output::print_text("Continue? [y/N] ");
    let mut response = String::new();
    // An unreadable response counts as a refusal.
    let _ = std::io::stdin().read_line(&mut response);
    match response.trim().to_ascii_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => refuse("it was not confirmed, so nothing was changed".into(), ""),
    }
}

struct Terminal<'a> {
    global: &'a Global,
    is_cancelled: Arc<AtomicBool>,
}

impl Terminal<'_> {
    /// Makes the first SIGINT or SIGTERM start a rollback, and the second terminate the process.
    /// SIGHUP is ignored, because a switchover ends an SSH session to the virtual IP.
    fn handle_signals(&self) {
        // Without a handler, a signal interrupts the run, from which the nodes recover too.
        for signal in [SIGINT, SIGTERM] {
            let _ = flag::register_conditional_default(signal, self.is_cancelled.clone());
            let _ = flag::register(signal, self.is_cancelled.clone());
        }
        let _ = flag::register(SIGHUP, Arc::default());
    }
}

impl Transport for Terminal<'_> {
    fn send(&self, request: ApplyRequest) -> Result<Value, Failure> {
        node::call_daemon(self.global, &Request::Apply(request), node::REQUEST_TIMEOUT)
    }

    fn report(&self, event: Event<'_>) {
        let (mut object, text) = match event {
            Event::Step(step) => (
                json!({ "event": "step", "step": step }),
                format!("  {step}"),
            ),
            Event::Warning(text) => (json!({ "event": "warning" }), format!("warning: {text}")),
            Event::RollingBack(failure) => (
                json!({ "event": "rollback" }),
                format!("rolling back: {}", failure.reason),
            ),
        };
        if self.global.json {
            object["text"] = text.trim_start().into();
            output::print_json(&object);
        } else {
            let indent = &text[..text.len() - text.trim_start().len()];
            output::print_line(&format!(
                "{indent}{}",
                output::to_single_line(text.trim_start())
            ));
        }
    }

    fn is_cancelled(&self) -> bool {
        self.is_cancelled.load(Ordering::SeqCst)
    }
}

fn print_plan(plan: &Plan, options: &ApplyOptions, global: &Global) {
    if global.json {
        let mut object = json!(plan);
        object["event"] = "plan".into();
        object["changed"] = plan.has_changes().into();
        return output::print_json(&object);
    }
    render_plan(plan, options.dry_run)
        .iter()
        .for_each(|line| output::print_line(line));
}

fn render_plan(plan: &Plan, lists_steps: bool) -> Vec<String> {
    let mut lines = Vec::new();
    let mut add_section = |title: &str, items: Vec<String>| {
        if !items.is_empty() {
            lines.push(format!("{title}:"));
            lines.extend(
                items
                    .iter()
                    .map(|item| format!("  {}", output::to_single_line(item))),
            );
        }
    };
    let mut changes: Vec<String> = plan.changes.iter().map(describe_change).collect();
    if changes.is_empty() && !plan.outdated.is_empty() {
        changes.push(format!(
            "no setting changes; the files are copied to {}",
            join_sorted(&plan.outdated)
        ));
    }
    add_section("Changes", changes);
    let absent = (plan.absent.iter()).map(|node| {
        format!(
            "{node} is unreachable; when it returns, it catches up unless that needs confirmation"
        )
    });
    let overwritten = plan.overwritten.iter().map(|node| {
        format!("{node} has other changes, which are discarded; see `understudy config diff`")
    });
    add_section(
        "Warnings",
        absent
            .chain(overwritten)
            .chain(plan.warnings.clone())
            .collect(),
    );
    if !plan.has_changes() {
        let (revision, nodes) = (&plan.revision, join_sorted(&plan.nodes));
        lines.push(format!(
            "revision {revision} is already in effect on {nodes}"
        ));
        return lines;
    }
    if lists_steps {
        add_section(
            "Steps",
            plan.steps.iter().map(ToString::to_string).collect(),
        );
    }
    let mut interruptions: Vec<_> = plan
        .interruptions
        .iter()
        .map(describe_interruption)
        .collect();
    if interruptions.is_empty() {
        interruptions.push("none".into());
    }
    add_section("Expected interruption", interruptions);
    lines
}

fn describe_change(change: &PlannedChange) -> String {
    let PlannedChange {
        module,
        key,
        change,
        nodes,
    } = change;
    match module {
        Some(module) if key == WHOLE_MODULE => {
            format!("{module}: {change} on {}", join_sorted(nodes))
        }
        Some(module) => format!("{module}: {key} {change}"),
        None => format!("cluster.toml: {key} {change}"),
    }
}

fn describe_interruption(interruption: &Interruption) -> String {
    let (module, nodes) = (&interruption.module, join_sorted(&interruption.nodes));
    match interruption.kind {
        InterruptionKind::Switchover => {
            format!(
                "{module}: one switchover; the application stops on {nodes} and starts on its peer"
            )
        }
        InterruptionKind::Restart => {
            format!("{module}: one restart; the application stops and starts again on {nodes}")
        }
        InterruptionKind::RollingRestart => format!(
            "{module}: the application restarts on {nodes}, one node at a time, while the others serve"
        ),
        InterruptionKind::Dependency => {
            format!("{module}: the application stops on {nodes} while a module that it needs does")
        }
        InterruptionKind::Stop => format!("{module}: the application stops on {nodes}"),
        InterruptionKind::AddressRemoved => {
            format!("{module}: the clients of the removed virtual IP are disconnected")
        }
    }
}

fn join_sorted(nodes: &[String]) -> String {
    let mut nodes = nodes.to_vec();
    nodes.sort();
    nodes.join(", ")
}
