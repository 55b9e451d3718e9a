//! Starts and follows the operations that the daemon performs, and `understudy cancel`.

use crate::args::{CancelArgs, Global, OperationWorkerArgs};
use crate::{node, output};
use cluster_api::Request;
use cluster_api::operation::{CancelRequest, CancelResponse, Intent, OperationStatus};
use cluster_ops::Directories;
use cluster_ops::journal::{Event, Journal, Page};
use cluster_ops::lock::LOCK_TIMEOUT;
use cluster_ops::wait::{Progress, Wait};
use fsrepl::engine::control::decode_response;
use fsrepl::engine::options::EngineResult;
use fsrepl_types::report::{Failure, FailureKind};
use indicatif::{ProgressBar, ProgressStyle};
use serde::de::DeserializeOwned;
use serde_json::json;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::flag;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::{Duration, Instant};
use uuid::Uuid;

/// The interval at which the journal is read.
const FOLLOW_INTERVAL: Duration = Duration::from_millis(20);

const STATUS_HINT: &str = "see `understudy status`";

pub fn list_directories(global: &Global) -> Directories {
    Directories {
        config: global.config.clone(),
        state: global.state.clone(),
        run: global.run.clone(),
    }
}

pub fn run_worker(args: &OperationWorkerArgs, global: &Global) -> EngineResult {
    cluster_ops::worker::run(global, &list_directories(global), args.id).map_err(|err| {
        Failure::from_io(
            format!("cannot perform operation {}", args.id),
            &err,
            "check the run directory",
        )
    })
}

/// Asks the daemon to perform `intent`, and [follows](follow) it.
pub fn perform<T: DeserializeOwned>(
    intent: Intent,
    global: &Global,
    show: impl FnMut(&Event),
) -> Result<T, Failure> {
    let title = format!("cannot follow {}", intent.task.scope());
    let is_cancelled = handle_signals();
    let id: Uuid = node::call_daemon(
        global,
        &Request::BeginOperation(intent),
        node::REQUEST_TIMEOUT,
    )?;

    let journal = Journal::locate(&global.run, id);
    let mut events = journal
        .follow()
        .map_err(|err| Failure::from_io(&title, &err, STATUS_HINT))?;
    let read = || {
        Ok(Page {
            has_worker: journal.has_worker(),
            events: events.by_ref().collect(),
        })
    };
    let interval = FOLLOW_INTERVAL;
    follow(id, &title, &is_cancelled, global, interval, read, show)
}

/// Passes the events of the operation `id` to `show`, and returns its result. `read` is called
/// after each `interval`, and returns the new ones. It may fail while a daemon restarts.
///
/// The first SIGINT or SIGTERM cancels the operation, and the second ends only this process.
pub fn follow<T: DeserializeOwned>(
    id: Uuid,
    title: &str,
    is_cancelled: &AtomicBool,
    global: &Global,
    interval: Duration,
    mut read: impl FnMut() -> Result<Page, Failure>,
    mut show: impl FnMut(&Event),
) -> Result<T, Failure> {
    let mut seen_at = Instant::now();
    let mut has_sent_cancellation = false;
    let mut bar = ProgressBar::hidden();
    loop {
        let (page, read_failure) = match read() {
            Ok(page) => (page, None),
            Err(failure) => (Page::default(), Some(failure)),
        };
        for event in page.events {
            update_progress_bar(&mut bar, &event, global);
            show(&event);
            if let Some(result) = event.into_result() {
                // Any later signal terminates the process.
                is_cancelled.store(true, SeqCst);
                return decode_response("the daemon", result?);
            }
        }

        if is_cancelled.load(SeqCst) && !has_sent_cancellation {
            // This fails until the operation has its lock, and while the daemon restarts.
            has_sent_cancellation = send_cancellation(id, global).is_ok();
        }
        if page.has_worker {
            seen_at = Instant::now();
        } else if seen_at.elapsed() >= LOCK_TIMEOUT {
            let reason = match read_failure {
                Some(failure) => failure.without_hint(),
                None => "its process has died, and no daemon has replaced it".to_owned(),
            };
            return Err(Failure::new(
                FailureKind::Unreachable,
                title,
                reason,
                STATUS_HINT,
            ));
        }
        std::thread::sleep(interval);
    }
}

/// Returns a flag that the first SIGINT or SIGTERM sets.
pub fn handle_signals() -> Arc<AtomicBool> {
    let is_cancelled = Arc::<AtomicBool>::default();
    // Without a handler, a signal ends only this process, and the operation continues.
    for signal in [SIGINT, SIGTERM] {
        let _ = flag::register_conditional_default(signal, is_cancelled.clone());
        let _ = flag::register(signal, is_cancelled.clone());
    }
    // A switchover ends an SSH session to the virtual IP. A script may still use the exit code.
    let _ = flag::register(SIGHUP, Arc::default());
    is_cancelled
}

fn update_progress_bar(bar: &mut ProgressBar, event: &Event, global: &Global) {
    match *event {
        Event::Progress { done, total } if !global.json => {
            if bar.length().is_none() {
                let style = ProgressStyle::with_template("{bar:30} {percent} %, {eta} left");
                *bar = ProgressBar::new(total)
                    .with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));
            }
            bar.set_length(total);
            bar.set_position(done);
        }
        _ => std::mem::replace(bar, ProgressBar::hidden()).finish_and_clear(),
    }
}

/// Prints a step with `indent`, a warning, or the beginning of a rollback.
pub fn print_event(event: &Event, indent: &str, global: &Global) {
    let (mut object, indent, text) = match event {
        Event::Step { text, step } => (
            json!({ "event": "step", "step": step }),
            indent,
            text.clone(),
        ),
        Event::Warning { text } => (
            json!({ "event": "warning" }),
            "",
            format!("warning: {text}"),
        ),
        Event::RollingBack { cause } => (
            json!({ "event": "rollback" }),
            "",
            format!("rolling back: {}", cause.reason),
        ),
        Event::Started { .. }
        | Event::Progress { .. }
        | Event::Note { .. }
        | Event::Finished { .. } => return,
    };
    if global.json {
        object["text"] = text.into();
        output::print_json(&object);
    } else {
        output::print_line(&format!("{indent}{}", output::to_single_line(&text)));
    }
}

fn send_cancellation(id: Uuid, global: &Global) -> Result<CancelResponse, Failure> {
    node::call_daemon(
        global,
        &Request::CancelOperation(CancelRequest { id }),
        node::REQUEST_TIMEOUT,
    )
}

pub fn cancel_operation(args: &CancelArgs, global: &Global) -> EngineResult {
    const TITLE: &str = "cannot cancel the operation";
    if let Some(module) = &args.module {
        node::fetch_module_status(global, module)?;
    }
    let list = || {
        node::fetch_cluster_status(global, args.module.as_deref()).map(|status| status.operations)
    };
    let operation = match &list()?[..] {
        [] => {
            print_cancellation(
                "done",
                None,
                "no operation is in progress; nothing was changed",
                global,
            );
            return Ok(());
        }
        [only] => only.clone(),
        several => {
            let reason = Vec::from_iter(several.iter().map(ToString::to_string)).join("; ");
            return Err(Failure::new(
                FailureKind::Usage,
                TITLE,
                reason,
                "specify the module",
            ));
        }
    };
    if args.pace.dry_run {
        print_cancellation(
            "dry_run",
            Some(&operation),
            &format!("{operation}; it would be cancelled"),
            global,
        );
        return Ok(());
    }
    send_cancellation(operation.id, global)?;
    if args.pace.no_wait {
        print_cancellation(
            "accepted",
            Some(&operation),
            &format!("{} is being cancelled", operation.scope),
            global,
        );
        return Ok(());
    }
    let journal = Journal::locate(&global.run, operation.id);
    let read_result = || journal.follow().ok()?.find_map(Event::into_result);
    let assess = || match list() {
        // The worker records its result after it has released the locks.
        Ok(running) if running.is_empty() && journal.has_worker() && read_result().is_none() => {
            Ok(Progress::Settling(operation.to_string()))
        }
        Ok(running) => {
            let running = running.iter().find(|other| other.id == operation.id);
            Ok(running.map_or(Progress::Done, |running| {
                Progress::Working(running.to_string())
            }))
        }
        // A rollback may restart the daemon.
        Err(failure) => Ok(Progress::Settling(failure.without_hint())),
    };
    Wait::new(TITLE, args.pace.timeout)
        .poll(assess)
        .map_err(|failure| Failure {
            hint: "it still ends at its next safe point; see `understudy status`".into(),
            ..failure
        })?;
    let text = match read_result() {
        Some(Ok(_)) => format!(
            "{} was completed, because it was too late to cancel it",
            operation.scope
        ),
        Some(Err(failure)) => format!("{} has ended: {}", operation.scope, failure.without_hint()),
        None => format!(
            "{} has ended; unless it was completed, the daemon's log on {} states why",
            operation.scope, operation.node
        ),
    };
    print_cancellation("done", Some(&operation), &text, global);
    Ok(())
}

fn print_cancellation(
    event: &str,
    operation: Option<&OperationStatus>,
    text: &str,
    global: &Global,
) {
    match global.json {
        true => output::print_json(
            &json!({ "event": event, "changed": operation.is_some(), "operation": operation }),
        ),
        false => output::print_line(&output::to_single_line(text)),
    }
}
