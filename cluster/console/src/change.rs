//! Plans and applies configuration changes like `understudy config apply` and `understudy protect`.
//!
//! A change may restart the daemon, so the record of the latest task is in the run directory.

use crate::api::{ConfigPlan, ConfigTask, TaskState};
use crate::command_record::{OpenCommand, follow_command};
use crate::limits;
use cluster::daemon::console::DaemonHandle;
use cluster_api::apply::{ApplyTask, Purpose, Source};
use cluster_api::codes::FailureCode;
use cluster_api::operation::{Intent, Task};
use cluster_api::protect::{ProtectRequest, ProtectTask, ProtectionPlan};
use cluster_api::timeline::Record;
use cluster_config::topology::{TopologyEdit, compute_text_digest};
use cluster_ops::journal::{Event, Journal};
use cluster_ops::wait::{Progress, Wait};
use cluster_ops::worker::locate_intent;
use fsrepl::engine::control::decode_response;
use fsrepl_types::report::{Failure, FailureKind, to_single_line};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};
use uuid::Uuid;

const OPERATION: &str = "cannot change the configuration";

/// Serialises plans and the start of tasks.
static PLANNING: Mutex<Option<PendingProtection>> = Mutex::new(None);
/// The time for which a plan to protect an application can be confirmed.
const PLAN_LIFETIME: Duration = Duration::from_secs(600);

/// The latest plan to protect an application. It is kept, because another inspection could find
/// other evidence.
struct PendingProtection {
    id: String,
    planned_at: Instant,
    task: ProtectTask,
}

/// The task that was started last.
#[derive(Clone, Serialize, Deserialize)]
struct TaskRecord {
    operation: Uuid,
    module: Option<String>,
    user: String,
    started: String,
    planned_steps: usize,
    /// Its record in the history. The next daemon completes that if the task restarts this one.
    #[serde(default)]
    command: Option<Record>,
}

/// The operator's consent to a plan.
pub(crate) struct Confirmation<'a> {
    /// The result of [`compute_plan_id`] for the plan that was shown.
    pub plan_id: &'a str,
    pub module: Option<String>,
    pub user: &'a str,
    pub command: &'a OpenCommand,
}

/// Reads a text file, and fails if it is too large.
pub(crate) fn read_bounded(file: &Path) -> io::Result<String> {
    let mut text = String::new();
    let mut reader = File::open(file)?.take(limits::MAX_FILE_BYTES + 1);
    reader.read_to_string(&mut text)?;
    match reader.limit() {
        0 => Err(io::ErrorKind::FileTooLarge.into()),
        _ => Ok(text),
    }
}

/// Returns a digest of everything that the operator confirms with a plan.
pub(crate) fn compute_plan_id(plan: &ConfigPlan) -> String {
    let effects = json!([
        plan.revision,
        plan.interruptions,
        plan.overwritten,
        plan.absent
    ]);
    compute_text_digest(effects.to_string().as_bytes())
}

/// Returns the plan for `edit`. With a `confirmation`, also starts to apply it.
///
/// # Errors
/// The edit is invalid, another change is in progress, or the plan is not the confirmed one.
pub(crate) fn plan_and_start(
    daemon: &DaemonHandle,
    edit: &TopologyEdit,
    confirmation: Option<Confirmation<'_>>,
) -> Result<ConfigPlan, Failure> {
    let _guard = exclude_other_changes(daemon)?;
    let planned = daemon.plan_edit(edit.clone())?;
    let plan: ConfigPlan = decode_response("the daemon", planned.to_json())?;
    let Some(confirmation) = confirmation else {
        return Ok(plan);
    };
    if confirmation.plan_id != compute_plan_id(&plan) {
        let reason = "the files or the state of the cluster have changed since the plan was made";
        return Err(refuse(reason, "nothing was changed; review the new plan"));
    }
    let intent = Intent {
        task: Task::Apply(ApplyTask {
            source: Source::Edited(edit.clone()),
            purpose: Purpose::Change,
            consent: Some(planned.to_consent()),
        }),
        timeout: limits::APPLY_TIMEOUT,
    };
    start_task(
        daemon,
        &intent,
        confirmation.module,
        confirmation.user,
        confirmation.command,
        plan.steps.len(),
    )?;
    Ok(plan)
}

/// Returns the plan for protecting an application, and the ID with which it can be confirmed.
pub(crate) fn plan_protection(
    daemon: &DaemonHandle,
    request: &ProtectRequest,
) -> Result<(String, ProtectionPlan), Failure> {
    let mut pending = exclude_other_changes(daemon)?;
    let (id, plan) = (Uuid::new_v4().to_string(), daemon.plan_protection(request)?);
    let is_ready = plan.changed && plan.problems.is_empty() && plan.questions.is_empty();
    *pending = is_ready.then(|| PendingProtection {
        id: id.clone(),
        planned_at: Instant::now(),
        task: plan.task.clone(),
    });
    Ok((id, plan))
}

/// Starts to perform the plan `id`, and returns the name of its module.
pub(crate) fn start_protection(
    daemon: &DaemonHandle,
    id: &str,
    user: &str,
    command: &OpenCommand,
) -> Result<String, Failure> {
    let mut pending = exclude_other_changes(daemon)?;
    let confirmed =
        pending.take_if(|change| change.id == id && change.planned_at.elapsed() < PLAN_LIFETIME);
    let task = confirmed
        .ok_or_else(|| {
            refuse(
                "the plan has problems or open questions, or is no longer valid",
                "nothing was changed; make a new plan",
            )
        })?
        .task;
    let module = task.module.clone();
    let intent = Intent {
        task: Task::Protect(task),
        timeout: limits::APPLY_TIMEOUT,
    };
    command.add_subject(&module);
    start_task(daemon, &intent, Some(module.clone()), user, command, 0).map(|()| module)
}

fn refuse(reason: &str, hint: &str) -> Failure {
    Failure::new(FailureKind::Refused, OPERATION, reason, hint)
}

fn exclude_other_changes(
    daemon: &DaemonHandle,
) -> Result<MutexGuard<'static, Option<PendingProtection>>, Failure> {
    let is_running = || read_task(daemon).is_some_and(|task| task.state == TaskState::Running);
    PLANNING
        .try_lock()
        .filter(|_| !is_running())
        .ok_or_else(|| {
            refuse(
                "another change is in progress",
                "wait until it has finished",
            )
            .with_code(FailureCode::Busy)
        })
}

fn start_task(
    daemon: &DaemonHandle,
    intent: &Intent,
    module: Option<String>,
    user: &str,
    command: &OpenCommand,
    planned_steps: usize,
) -> Result<(), Failure> {
    // The new change must never be shown with the result of the previous one.
    fs::write(locate_record(daemon), "")
        .map_err(|err| Failure::from_io(OPERATION, &err, "check the run directory"))?;
    let record = TaskRecord {
        operation: daemon.begin_operation(intent)?,
        module,
        user: user.to_owned(),
        started: humantime::format_rfc3339_millis(SystemTime::now()).to_string(),
        planned_steps,
        command: command.take(),
    };
    // The change is running now, so an error must not be reported as a refusal.
    if let Err(err) = fs::write(locate_record(daemon), json!(record).to_string()) {
        tracing::warn!(%err, "failed to track a configuration change: it continues regardless");
    }
    follow_task(daemon, record);
    Ok(())
}

/// Records the result of the latest task in the history, unless an earlier daemon has done so.
pub(crate) fn follow_latest_task(daemon: &DaemonHandle) {
    let is_open = |task: &TaskRecord| {
        let command = task.command.as_ref();
        command.is_some_and(|command| daemon.lacks_result(command))
    };
    if let Some(task) = read_task_record(daemon).filter(is_open) {
        follow_task(daemon, task);
    }
}

fn follow_task(daemon: &DaemonHandle, task: TaskRecord) {
    let Some(command) = task.command.clone() else {
        return;
    };
    follow_command(daemon, command, move |daemon| {
        let assess = || {
            let state = read_progress(daemon, task.clone()).map(|progress| progress.state);
            Ok(match state {
                Some(TaskState::Done) => Progress::Done,
                Some(TaskState::Failed) => Progress::Failed(String::new()),
                Some(TaskState::Running) => Progress::Working(String::new()),
                None => Progress::Settling("the task has no journal".into()),
            })
        };
        let wait = Wait::new(OPERATION, limits::TASK_RESULT_TIMEOUT);
        wait.poll(assess).map(drop)
    });
}

fn locate_record(daemon: &DaemonHandle) -> PathBuf {
    cluster::daemon::socket_directory(&daemon.paths().run).join("console-task.json")
}

fn read_task_record(daemon: &DaemonHandle) -> Option<TaskRecord> {
    serde_json::from_str(&read_bounded(&locate_record(daemon)).ok()?).ok()
}

/// Returns the progress of the latest task, while its journal is kept.
pub(crate) fn read_task(daemon: &DaemonHandle) -> Option<ConfigTask> {
    read_progress(daemon, read_task_record(daemon)?)
}

fn read_progress(daemon: &DaemonHandle, record: TaskRecord) -> Option<ConfigTask> {
    let (run, id) = (&daemon.paths().run, record.operation);
    // Check the intent first, because the journal is complete only after that has been removed.
    let has_ended = !locate_intent(run, id).exists();
    let mut task = summarize_task(record, Journal::locate(run, id).follow().ok()?);
    if has_ended && task.state == TaskState::Running {
        task.state = TaskState::Failed;
        task.error =
            Some("the change was interrupted; run `understudy config apply` to complete it".into());
    }
    Some(task)
}

/// Returns the state of a task that has ended, and its error.
pub fn summarize_result(result: &Result<Value, Failure>) -> (TaskState, Option<String>) {
    match result {
        Ok(_) => (TaskState::Done, None),
        Err(failure) => (
            TaskState::Failed,
            Some(to_single_line(&failure.to_string())),
        ),
    }
}

fn summarize_task(record: TaskRecord, events: impl Iterator<Item = Event>) -> ConfigTask {
    let mut task = ConfigTask {
        module: record.module,
        user: record.user,
        started: record.started,
        state: TaskState::Running,
        planned_steps: record.planned_steps,
        steps: Vec::new(),
        descriptions: Vec::new(),
        notes: Vec::new(),
        error: None,
    };
    for event in events {
        match event {
            Event::Step { step, text } => {
                task.steps.extend(serde_json::from_value(step).ok());
                task.descriptions.push(text);
            }
            Event::Warning { text } => task.notes.push(format!("warning: {text}")),
            Event::RollingBack { cause } => {
                task.notes.push(format!("rolling back: {}", cause.reason))
            }
            Event::Finished { result } => (task.state, task.error) = summarize_result(&result),
            Event::Started { .. } | Event::Progress { .. } | Event::Note { .. } => {}
        }
    }
    task
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn task_is_done_only_if_the_operation_reports_success() {
        let summarize = |events: &[&Event]| {
            let record = TaskRecord {
                operation: Uuid::nil(),
                module: None,
                user: "root".into(),
                started: String::new(),
                planned_steps: 1,
                command: None,
            };
            summarize_task(record, events.iter().copied().cloned())
        };
        let step = Event::Step {
            text: "install the files".into(),
            step: json!({ "action": "install" }),
        };
        let cause = Failure::new(FailureKind::Failed, OPERATION, "cause", "");
        let finish = |result| Event::Finished { result };
        assert_eq!(summarize(&[&step]).state, TaskState::Running);
        assert_eq!(
            summarize(&[&step, &finish(Ok(json!(null)))]).state,
            TaskState::Done
        );
        let rollback = Event::RollingBack {
            cause: cause.clone(),
        };
        let failed = summarize(&[&step, &rollback, &finish(Err(cause))]);
        assert_eq!(
            (failed.state, failed.steps.len(), failed.notes.len()),
            (TaskState::Failed, 1, 1)
        );
        assert!(failed.error.is_some());
    }
}
