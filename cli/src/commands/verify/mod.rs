//! `understudy verify`: compares both copies and repairs one from the other.
//!
//! A repair from the secondary includes a switchover, so the daemon performs it as an operation.

mod messages;

use super::declines::ResyncDeclineTracker;
use super::operation;
use crate::args::{Global, ResyncArgs, VerifyArgs};
use crate::engine::Request;
use crate::engine::api::{
    ConflictCopy, Preserve, VerifyPhase, VerifyRequest, VerifyStatus, VerifyStopped,
};
use crate::model::ModuleStatus;
use crate::replica::Replica;
use crate::{node, output, render};
use cluster_api::operation::{Intent, RepairTask, Task};
use cluster_api::{self as api, CommandResponse, EngineRequest, EngineResponse};
use cluster_ops::journal::Event;
use cluster_ops::repair;
use cluster_ops::wait::{Progress, Wait};
use fsrepl::engine::options::EngineResult;
use fsrepl::verify::Side;
use fsrepl_types::report::{Failure, FailureKind};
use indicatif::{ProgressBar, ProgressStyle};
use messages::Subject;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use signal_hook::consts::{SIGINT, SIGTERM};
use std::io::IsTerminal;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the exit code, which is non-zero after a successful repair, because the copies differed.
pub fn run_verify_command(args: &VerifyArgs, global: &Global) -> Result<ExitCode, Failure> {
    let replica = Replica::resolve_target(&args.name, args.directory.as_deref(), global)?;
    let name = replica.name();
    if args.stop {
        let VerifyStopped { stopped, .. } =
            replica.send_request(Request::VerifyStop {}, REQUEST_TIMEOUT, global)?;
        if global.json {
            output::print_json(&json!({ "name": name, "stopped": stopped }));
        } else if stopped {
            output::print_text(&format!("stopping the verify of {name}\n"));
        } else {
            output::print_text(&format!("no verify of {name} is running\n"));
        }
        return Ok(ExitCode::SUCCESS);
    }
    let subject = look_up_replica_roles(name, args.directory.as_deref(), global)?;
    let source = resolve_repair_source(args, &subject)?;
    let command = Verification {
        args,
        global,
        replica: &replica,
        subject,
        source,
        started: Instant::now(),
    };
    command.execute()
}

/// Starts `resync --full` and, unless `--no-wait` is given, waits for it. Returns the conflict
/// copies that it created. An interruption or a timeout does not stop the resync.
pub fn run_full_resync(
    replica: &Replica,
    args: &ResyncArgs,
    global: &Global,
) -> Result<Vec<ConflictCopy>, Failure> {
    let subject = look_up_replica_roles(replica.name(), args.directory.as_deref(), global)?;
    let primary = Primary::new(replica, &subject, global);
    let mut request = VerifyRequest::full_resync();
    if args.no_preserve {
        request.preserve = Preserve::Nothing;
    }
    primary.send_request::<VerifyStatus>(Request::Verify(request))?;
    if args.no_wait {
        return Ok(Vec::new());
    }
    let started = Instant::now();
    let operation = format!("the full resync of {} did not complete", subject.name);
    let mut declines = ResyncDeclineTracker::default();
    let mut status = primary.wait_for_verify(|| {
        declines
            .fail_if_resync_blocked(&subject.name, &primary.send_request(Request::Status {})?)?;
        if started.elapsed() <= args.timeout {
            return Ok(());
        }
        let (cause, hint) = (
            "the timeout expired",
            "the resync continues in the background; see `understudy status`",
        );
        Err(Failure::new(FailureKind::TimedOut, &operation, cause, hint))
    })?;
    set_node_names_of_conflict_copies(&mut status, &subject, Side::Primary);
    if !global.json {
        output::print_text(&messages::format_conflict_copies(&subject, &status));
    }
    match status.phase {
        VerifyPhase::Done => Ok(status.conflict_copies),
        _ => Err(messages::build_incomplete_verify_error(operation, &status)),
    }
}

/// Looks up the current roles. A replica without a cluster has no node names.
fn look_up_replica_roles(
    name: &str,
    directory: Option<&str>,
    global: &Global,
) -> Result<Subject, Failure> {
    let cluster = match node::fetch_cluster_status(global, Some(name)) {
        Ok(cluster) => Some(cluster),
        Err(err) if node::is_daemon_down(&err) => None,
        Err(err) => return Err(err),
    };
    let module = cluster.as_ref().and_then(|cluster| cluster.module(name));
    let nodes = |module: &ModuleStatus| {
        let primary = &module.primary_node()?.node;
        Some([primary.clone(), module.other_node(primary)?.node.clone()])
    };
    Ok(Subject {
        name: name.to_owned(),
        directory: directory.map(str::to_owned),
        is_module: module.is_some(),
        nodes: module.and_then(nodes),
    })
}

/// Resolves `--source` to the current role of that node.
fn resolve_repair_source(args: &VerifyArgs, subject: &Subject) -> Result<Side, Failure> {
    let Some(source) = args.source.as_deref() else {
        return Ok(Side::Primary);
    };
    let operation = format!("cannot repair {} from {source}", subject.name);
    let fail = |kind, cause: &str, hint: &str| Err(Failure::new(kind, &operation, cause, hint));
    if subject.is_module && subject.nodes.is_none() {
        let hint = "start the module, and wait until both nodes are in sync";
        return fail(FailureKind::Refused, "the module has no primary", hint);
    }
    let [primary, secondary] =
        [Side::Primary, Side::Secondary].map(|side| subject.node_name_or_role_name(side));
    if source == primary {
        Ok(Side::Primary)
    } else if source != secondary {
        let hint = format!("use `--source {primary}` or `--source {secondary}`");
        fail(
            FailureKind::Usage,
            "--source names neither the primary nor the secondary",
            &hint,
        )
    } else if !subject.is_module {
        let cause = "a repair can only copy from the primary, and without a cluster the roles \
                     cannot be swapped automatically";
        fail(
            FailureKind::Refused,
            cause,
            &messages::describe_manual_switchover_steps(subject),
        )
    } else if args.no_wait {
        let cause = "a repair from the secondary must first wait for a switchover, which \
            --no-wait prevents";
        fail(FailureKind::Usage, cause, "omit --no-wait")
    } else {
        Ok(Side::Secondary)
    }
}

/// Fills in the name of the node that stores each conflict copy. The roles may have been swapped
/// since the command started, so both `subject` and `ran_on` use the original roles. `ran_on`
/// identifies the node that ran this verify.
fn set_node_names_of_conflict_copies(status: &mut VerifyStatus, subject: &Subject, ran_on: Side) {
    for copy in &mut status.conflict_copies {
        let side = if copy.side == ran_on {
            Side::Primary
        } else {
            Side::Secondary
        };
        copy.node = subject.node_name(side).map(str::to_owned);
    }
}

/// The engine that is expected to be the primary.
///
/// Requests go to a fixed node, so that a failover cannot reverse the direction of a repair: a
/// secondary refuses them.
struct Primary<'a> {
    replica: &'a Replica,
    subject: &'a Subject,
    node: Option<&'a str>,
    /// True if the engine's control socket can be used directly.
    is_local: bool,
    global: &'a Global,
}

impl<'a> Primary<'a> {
    /// Creates a client for the engine that was the primary at the start of the command.
    fn new(replica: &'a Replica, subject: &'a Subject, global: &'a Global) -> Self {
        Primary {
            replica,
            subject,
            node: subject.node_name(Side::Primary),
            is_local: matches!(replica, Replica::Local(_)),
            global,
        }
    }

    fn send_request<A: DeserializeOwned>(&self, request: Request) -> Result<A, Failure> {
        if self.is_local {
            return self
                .replica
                .send_request(request, REQUEST_TIMEOUT, self.global);
        }
        let request = api::Request::Engine(EngineRequest {
            module: self.subject.name.clone(),
            node: self.node.map(str::to_owned),
            directory: self.subject.directory.clone(),
            request,
        });
        node::call_daemon(self.global, &request, REQUEST_TIMEOUT)
            .map(|response: EngineResponse<A>| response.answer)
    }

    /// Shows the progress of the running verify until it completes or `on_poll` fails.
    fn wait_for_verify(
        &self,
        mut on_poll: impl FnMut() -> EngineResult,
    ) -> Result<VerifyStatus, Failure> {
        let bar = std::io::stderr().is_terminal().then(new_progress_bar);
        let mut status = VerifyStatus::default();
        // `on_poll` enforces the timeout, because it may have to stop the verify and await its end.
        Wait::new("", Duration::MAX).poll(|| {
            status = self.send_request(Request::VerifyPoll {})?;
            if !status.running {
                return Ok(Progress::Done);
            }
            if let Some(bar) = &bar {
                bar.set_length(status.objects_total);
                bar.set_position(status.objects_done);
                bar.set_message(render::format_verify_progress(&status));
            }
            on_poll().map(|()| Progress::Working(String::new()))
        })?;
        bar.inspect(ProgressBar::finish_and_clear);
        Ok(status)
    }
}

fn new_progress_bar() -> ProgressBar {
    let style = ProgressStyle::with_template("{bar:30} {pos}/{len} objects  {msg}")
        .unwrap_or_else(|_| ProgressStyle::default_bar());
    ProgressBar::new(0).with_style(style)
}

/// The state of one run of `understudy verify`.
struct Verification<'a> {
    args: &'a VerifyArgs,
    global: &'a Global,
    replica: &'a Replica,
    subject: Subject,
    /// The role that the source of a repair had when the command started.
    source: Side,
    started: Instant,
}

impl Verification<'_> {
    fn execute(&self) -> Result<ExitCode, Failure> {
        let args = self.args;
        let needs_swap = self.source == Side::Secondary;
        if needs_swap {
            // Request a dry run of the switchover, in order to fail before the comparison if the
            // real one would be refused.
            self.preview_switchover()?;
        }
        if args.repair {
            self.print_text(&messages::describe_repair_plan(
                &self.subject,
                self.source,
                args,
            ));
        }
        let status = match &self.subject.nodes {
            Some(nodes) if needs_swap && !args.dry_run => self.repair_from_secondary(nodes)?,
            _ => {
                let status = self.run_verify_on_primary()?;
                if args.no_wait {
                    let name = &self.subject.name;
                    self.print_text(&format!(
                        "started; `understudy status {name}` shows when it has ended\n"
                    ));
                    self.print_json(&status);
                    return Ok(ExitCode::SUCCESS);
                }
                self.print_comparison(&status);
                status
            }
        };
        self.print_json(&status);
        match messages::verify_status_to_result(&self.subject, self.source, &status) {
            Ok(()) => Ok(ExitCode::SUCCESS),
            Err(found)
                if found.kind == FailureKind::Differs && status.remaining_count == Some(0) =>
            {
                self.print_text(&format!("{}\nNext, {}.\n", found.reason, found.hint));
                Ok(ExitCode::from(found.kind.exit_code()))
            }
            Err(failure) => Err(failure),
        }
    }

    fn print_comparison(&self, status: &VerifyStatus) {
        let describe = |side| self.subject.describe_node_with_role(side);
        let nodes = [Side::Primary, Side::Secondary].map(describe);
        self.print_text(&render::render_verify_report(status, &nodes));
        self.print_text(&messages::format_conflict_copies(&self.subject, status));
        if status.phase == VerifyPhase::Done
            && status.difference_count > status.unreadable_count
            && !self.args.repair
        {
            self.print_text(&messages::describe_next_steps(&self.subject, status));
        }
    }

    /// Lets the daemon compare the copies, swap the roles and repair the previous primary.
    fn repair_from_secondary(
        &self,
        [primary, secondary]: &[String; 2],
    ) -> Result<VerifyStatus, Failure> {
        let intent = Intent {
            task: Task::Repair(RepairTask {
                module: self.subject.name.clone(),
                directory: self.subject.directory.clone(),
                damaged: primary.clone(),
                source: secondary.clone(),
                comparison: self.build_first_verify_request(),
                repair: self.build_repair_request(),
            }),
            timeout: self.args.timeout,
        };
        let name_nodes = |mut status: VerifyStatus, ran_on| {
            set_node_names_of_conflict_copies(&mut status, &self.subject, ran_on);
            status
        };
        let show = |event: &Event| match event {
            _ if self.global.json => {}
            Event::Note { name, value } if name == repair::COMPARISON => {
                let status = VerifyStatus::deserialize(value).into_iter();
                status.for_each(|status| self.print_comparison(&name_nodes(status, Side::Primary)));
            }
            _ => operation::print_event(event, "", self.global),
        };
        let outcome: repair::Outcome = operation::perform(intent, self.global, show)?;
        let comparison = name_nodes(outcome.comparison, Side::Primary);
        let Some(repaired) = outcome
            .repair
            .map(|status| name_nodes(status, Side::Secondary))
        else {
            return Ok(comparison);
        };
        self.print_text(&messages::format_conflict_copies(&self.subject, &repaired));
        Ok(merge_verify_and_repair_status(comparison, repaired))
    }

    fn build_repair_request(&self) -> VerifyRequest {
        VerifyRequest {
            repair: true,
            default_source: self.args.repair && self.args.source.is_none(),
            max_rate: self.args.max_rate.unwrap_or(0),
            preserve: if self.args.no_preserve {
                Preserve::Nothing
            } else {
                Preserve::Overwritten
            },
            ..VerifyRequest::default()
        }
    }

    /// Returns the request for the node that is the primary when the command starts.
    fn build_first_verify_request(&self) -> VerifyRequest {
        let args = self.args;
        let preserve = if args.dry_run || args.no_preserve {
            Preserve::Nothing
        } else if args.preserve {
            Preserve::Both
        } else if self.source == Side::Secondary {
            // Save the current primary's version as a conflict copy before the roles are swapped.
            // After the swap, the resync may overwrite that version before the repair can save it.
            Preserve::Primary
        } else {
            Preserve::Overwritten
        };
        VerifyRequest {
            repair: args.repair && !args.dry_run && self.source == Side::Primary,
            preserve,
            ..self.build_repair_request()
        }
    }

    /// Runs a verify on the node that was the primary when the command started.
    fn run_verify_on_primary(&self) -> Result<VerifyStatus, Failure> {
        let interrupted = Arc::<AtomicBool>::default();
        for signal in [SIGINT, SIGTERM] {
            // If the handler cannot be installed, an interruption leaves the verification running,
            // as `status` shows.
            let _ = signal_hook::flag::register(signal, interrupted.clone());
        }
        let primary = Primary::new(self.replica, &self.subject, self.global);
        let started = primary.send_request(Request::Verify(self.build_first_verify_request()))?;
        if self.args.no_wait {
            return Ok(started);
        }
        let mut is_stopping = false;
        let mut status = primary.wait_for_verify(|| {
            if !is_stopping && (interrupted.load(SeqCst) || self.has_timed_out()) {
                is_stopping = true;
                primary.send_request::<VerifyStopped>(Request::VerifyStop {})?;
            }
            Ok(())
        })?;
        if is_stopping && self.has_timed_out() {
            let timeout = humantime::format_duration(self.args.timeout);
            return Err(Failure::new(
                FailureKind::TimedOut,
                format!("failed to verify {}", self.subject.name),
                format!("the verification did not complete within {timeout}"),
                "use a longer --timeout",
            ));
        }
        set_node_names_of_conflict_copies(&mut status, &self.subject, Side::Primary);
        Ok(status)
    }

    fn has_timed_out(&self) -> bool {
        self.started.elapsed() > self.args.timeout
    }

    /// Fails if the primary would refuse a switchover.
    fn preview_switchover(&self) -> EngineResult {
        let request = api::Request::Swap(api::ModuleCommand {
            module: self.subject.name.clone(),
            node: self.subject.node_name(Side::Primary).map(str::to_owned),
            dry_run: true,
            ..api::ModuleCommand::default()
        });
        node::call_daemon::<CommandResponse>(self.global, &request, node::REQUEST_TIMEOUT).map(drop)
    }

    fn print_text(&self, text: &str) {
        if !self.global.json {
            output::print_text(text);
        }
    }

    fn print_json(&self, status: &VerifyStatus) {
        if !self.global.json {
            return;
        }
        let mut value = json!(status);
        value["name"] = json!(self.subject.name);
        value["dry_run"] = json!(self.args.dry_run);
        value["source"] = json!(
            self.args
                .repair
                .then(|| self.subject.node_name_or_role_name(self.source))
        );
        value["swap"] = json!(self.source == Side::Secondary && status.difference_count > 0);
        if status.difference_count > 0 {
            value["correct_copy"] = json!("unknown");
            let outcome = messages::verify_status_to_result(&self.subject, self.source, status);
            value["hint"] = json!(outcome.err().map(|failure| failure.hint));
        }
        output::print_json(&value);
    }
}

/// Combines the comparison before a swap with the repair after it. The resync in between may have
/// repaired some of the differences already, so only `before` has the complete list of differences.
fn merge_verify_and_repair_status(mut before: VerifyStatus, after: VerifyStatus) -> VerifyStatus {
    before.conflict_copies.extend(after.conflict_copies);
    let is_done = after.phase == VerifyPhase::Done;
    VerifyStatus {
        phase: after.phase,
        reason: after.reason,
        reason_code: after.reason_code,
        repair: true,
        remaining_count: is_done.then_some(after.remaining_count.unwrap_or(after.difference_count)),
        seconds: before.seconds + after.seconds,
        ..before
    }
}
