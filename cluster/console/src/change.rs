//! Plans and applies configuration changes by running `understudy config apply` (ADR 103).
//!
//! A change may restart the daemon, so the command runs in a process of its own, and all state of
//! the task is in the run directory. Only the latest task is kept.

use crate::api::{ConfigPlan, ConfigTask, PlannedStep, TaskState};
use crate::limits;
use cluster::api::codes::FailureCode;
use cluster::daemon::console::DaemonHandle;
use cluster::module::process::{CommandSpec, Process, ProcessIdentity, kill_process_tree};
use cluster_config::topology::{TopologyEdit, compute_text_digest};
use fsrepl_types::report::{Failure, FailureKind};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Instant, SystemTime};

const OPERATION: &str = "cannot change the configuration";
const TASK_RECORD: &str = "task.json";

/// Serialises plans and the start of tasks, which use fixed file names.
static PLANNING: Mutex<()> = Mutex::new(());

/// A line that `config apply --json` prints.
#[derive(Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
enum OutputLine {
    Plan(ConfigPlan),
    Step {
        step: PlannedStep,
    },
    #[serde(alias = "rollback")]
    Warning {
        text: String,
    },
    Done,
    Error {
        exit_code: u8,
        operation: String,
        reason: String,
        hint: String,
        message: String,
    },
}

/// The task that was started last.
#[derive(Serialize, Deserialize)]
struct TaskRecord {
    process: ProcessIdentity,
    module: Option<String>,
    user: String,
    started: String,
}

/// The operator's consent to a plan.
pub(crate) struct Confirmation<'a> {
    /// The result of [`compute_plan_id`] for the plan that was shown.
    pub plan_id: &'a str,
    pub module: Option<String>,
    pub user: &'a str,
}

/// The two uses of the command.
#[derive(Clone, Copy)]
enum Run {
    Plan,
    Apply { is_interruption_confirmed: bool },
}

/// Reads the file that the console passes to `config apply --edit`.
pub fn read_edit(file: &Path) -> Result<TopologyEdit, Failure> {
    (read_bounded(file).and_then(|text| Ok(serde_json::from_str(&text)?)))
        .map_err(|err| Failure::from_io(format!("cannot read {}", file.display()), &err, ""))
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
    let refuse = |reason, hint| Failure::new(FailureKind::Refused, OPERATION, reason, hint);
    let is_running = || read_record(daemon).is_some_and(|task| task.process.is_alive());
    let Some(_guard) = PLANNING.try_lock().filter(|_| !is_running()) else {
        let failure = refuse(
            "another change is in progress",
            "wait until it has finished",
        );
        return Err(failure.with_code(FailureCode::Busy));
    };
    let plan = create_plan(daemon, edit)?;
    let Some(confirmation) = confirmation else {
        return Ok(plan);
    };
    if confirmation.plan_id != compute_plan_id(&plan) {
        let reason = "the files or the state of the cluster have changed since the plan was made";
        return Err(refuse(reason, "nothing was changed; review the new plan"));
    }
    start_task(daemon, edit, &plan, confirmation).map_err(|err| build_io_failure(&err))?;
    Ok(plan)
}

fn build_io_failure(err: &io::Error) -> Failure {
    Failure::from_io(OPERATION, err, "check the run directory")
}

fn create_plan(daemon: &DaemonHandle, edit: &TopologyEdit) -> Result<ConfigPlan, Failure> {
    let mut process =
        spawn_command(daemon, edit, Run::Plan).map_err(|err| build_io_failure(&err))?;
    if (process.wait(Some(Instant::now() + limits::PLAN_TIMEOUT))).is_none() {
        kill_process_tree(process.identity);
        process.wait(None);
        let (reason, hint) = ("planning has timed out", "see `understudy status`");
        return Err(Failure::new(FailureKind::TimedOut, OPERATION, reason, hint));
    }
    for line in read_output(&locate(daemon, "plan.log")) {
        match line {
            OutputLine::Plan(plan) => return Ok(plan),
            OutputLine::Error {
                exit_code,
                operation,
                reason,
                hint,
                ..
            } => {
                use FailureKind::{Failed, Refused, TimedOut, Unreachable, Usage};
                let kind = [Usage, Refused, TimedOut, Unreachable]
                    .into_iter()
                    .find(|kind| kind.exit_code() == exit_code);
                return Err(Failure::new(
                    kind.unwrap_or(Failed),
                    operation,
                    reason,
                    hint,
                ));
            }
            _ => {}
        }
    }
    let reason = "`understudy config apply` has exited without a plan";
    let hint = "run it on this node with --dry-run";
    Err(Failure::new(FailureKind::Failed, OPERATION, reason, hint))
}

fn start_task(
    daemon: &DaemonHandle,
    edit: &TopologyEdit,
    plan: &ConfigPlan,
    confirmation: Confirmation<'_>,
) -> io::Result<()> {
    // The new output must never be attributed to the previous task.
    let record_file = locate(daemon, TASK_RECORD);
    fs::write(&record_file, "")?;
    let run = Run::Apply {
        is_interruption_confirmed: !plan.interruptions.is_empty() || !plan.overwritten.is_empty(),
    };
    let mut process = spawn_command(daemon, edit, run)?;
    let record = TaskRecord {
        process: process.identity,
        module: confirmation.module,
        user: confirmation.user.to_owned(),
        started: humantime::format_rfc3339_millis(SystemTime::now()).to_string(),
    };
    // The change is running now, so a later error must not be reported as a refusal.
    let recorded = fs::write(record_file, json!(record).to_string());
    let reaper = std::thread::Builder::new().name("config-task".into());
    if let Err(err) = recorded.and(reaper.spawn(move || process.wait(None))) {
        tracing::warn!(%err, "failed to track a configuration change: it continues regardless");
    }
    Ok(())
}

/// Returns the path of one of this module's files.
fn locate(daemon: &DaemonHandle, name: &str) -> PathBuf {
    daemon.paths().run.join(".console").join(name)
}

fn spawn_command(daemon: &DaemonHandle, edit: &TopologyEdit, run: Run) -> io::Result<Process> {
    let (name, option) = match run {
        Run::Plan => ("plan", Some("--dry-run")),
        Run::Apply {
            is_interruption_confirmed,
        } => ("task", is_interruption_confirmed.then_some("--yes")),
    };
    // The edit may contain secrets.
    (fs::DirBuilder::new().recursive(true).mode(0o700)).create(locate(daemon, ""))?;
    let edit_file = locate(daemon, &format!("{name}.edit"));
    fs::write(&edit_file, json!(edit).to_string())?;
    let paths = daemon.paths();
    let mut command = vec![paths.program.clone().into_os_string()];
    let arguments = ["config", "apply", "--json"].into_iter().chain(option);
    command.extend(arguments.map(OsString::from));
    for (option, path) in [
        ("--config", daemon.config_dir()),
        ("--state", &paths.state),
        ("--run", &paths.run),
        ("--edit", &edit_file),
    ] {
        command.extend([option.into(), std::path::absolute(path)?.into()]);
    }
    let spec = CommandSpec {
        command,
        working_dir: "/".into(),
        ..CommandSpec::default()
    };
    spec.spawn(&File::create(locate(daemon, &format!("{name}.log")))?)
}

/// Returns the known lines of a command's output. The last line may be incomplete.
fn read_output(file: &Path) -> Vec<OutputLine> {
    let text = read_bounded(file).unwrap_or_default();
    (text.lines())
        .filter_map(|line| serde_json::from_str(line).ok())
        .collect()
}

fn read_record(daemon: &DaemonHandle) -> Option<TaskRecord> {
    serde_json::from_str(&read_bounded(&locate(daemon, TASK_RECORD)).ok()?).ok()
}

/// Returns the progress of the latest task.
pub(crate) fn read_task(daemon: &DaemonHandle) -> Option<ConfigTask> {
    let record = read_record(daemon)?;
    // Check the process first, because its output is complete only after it has exited.
    let is_alive = record.process.is_alive();
    let output = read_output(&locate(daemon, "task.log"));
    Some(summarize_task(record, is_alive, output))
}

fn summarize_task(record: TaskRecord, is_alive: bool, output: Vec<OutputLine>) -> ConfigTask {
    let mut task = ConfigTask {
        module: record.module,
        user: record.user,
        started: record.started,
        state: TaskState::Running,
        planned_steps: 0,
        steps: Vec::new(),
        notes: Vec::new(),
        error: None,
    };
    let mut is_done = false;
    for line in output {
        match line {
            OutputLine::Plan(plan) => task.planned_steps = plan.steps.len(),
            OutputLine::Step { step } => task.steps.push(step),
            OutputLine::Warning { text } => task.notes.push(text),
            OutputLine::Done => is_done = true,
            OutputLine::Error { message, .. } => task.error = Some(message),
        }
    }
    task.state = match (is_alive, is_done) {
        (true, _) => TaskState::Running,
        (false, true) => TaskState::Done,
        (false, false) => TaskState::Failed,
    };
    if task.state == TaskState::Failed {
        task.error.get_or_insert_with(|| {
            "the change was interrupted; run `understudy config apply` to complete it".into()
        });
    }
    task
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn task_is_done_only_if_the_command_reports_success() {
        let summarize = |is_alive, lines: &[&str]| {
            let record = TaskRecord {
                process: ProcessIdentity { pid: 1, start: 1 },
                module: None,
                user: "root".into(),
                started: String::new(),
            };
            let output = lines.iter().map(|line| serde_json::from_str(line).unwrap());
            summarize_task(record, is_alive, output.collect())
        };
        let step = r#"{"event":"step","step":{"action":"install"},"text":"install the files"}"#;
        let done = r#"{"event":"done","changed":true}"#;
        assert_eq!(summarize(true, &[step]).state, TaskState::Running);
        assert_eq!(summarize(false, &[step, done]).state, TaskState::Done);
        let killed = summarize(false, &[step, r#"{"event":"rollback","text":"cause"}"#]);
        assert_eq!((killed.state, killed.notes.len()), (TaskState::Failed, 1));
        assert!(killed.error.is_some());
    }
}
