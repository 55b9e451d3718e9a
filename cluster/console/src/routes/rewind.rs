//! Handlers for recovery points and rewinds.

use super::ConsoleCall;
use super::audit::log_command;
use crate::api::{
    ModuleParam, NoParams, RecoveryPoint, RecoveryPointList, RewindCommand, RewindParam,
    RewindPlan, RewindProgress, TaskState,
};
use crate::blocking::Workload;
use crate::change::summarize_result;
use crate::command_record::follow_command;
use crate::limits;
use crate::response::HttpFailure;
use crate::router::Call;
use cluster::daemon::console::DaemonHandle;
use cluster_api::SCHEMA;
use cluster_api::backup::RewindSelection;
use cluster_ops::journal::Event;
use cluster_ops::points::{self, LocatedPoint, RewindClient, Subject, Survey};
use cluster_ops::wait::{Progress, Wait};
use fsrepl::preserve::points::PointCause;
use fsrepl_types::report::{Failure, FailureKind};
use uuid::Uuid;

fn survey_points(daemon: &DaemonHandle, name: &str) -> Result<Survey, Failure> {
    let status = daemon.cached_status();
    let module = status.module(name);
    let module = module.ok_or_else(|| daemon.build_unknown_module_failure(name))?;
    if !module.is_mirror() || module.dataless {
        return Ok(Survey::default());
    }
    Ok(points::survey_points(&daemon.connect(), module))
}

/// Makes the points before maintenance begins. A failure is only logged.
pub(super) fn mark_maintenance(daemon: &DaemonHandle, subject: Subject<'_>) {
    let status = daemon.cached_status();
    let cause = PointCause::Maintenance;
    for failure in points::mark_event(&daemon.connect(), &status, subject, cause) {
        tracing::warn!("{}", failure.without_hint());
    }
}

pub async fn list_points(
    Call {
        console,
        path_params: ModuleParam { module },
        ..
    }: ConsoleCall<ModuleParam, NoParams>,
) -> Result<RecoveryPointList, HttpFailure> {
    let query = move |daemon: &DaemonHandle| survey_points(daemon, &module);
    let survey = console.run_blocking(Workload::Lag, query).await??;

    let describe = |LocatedPoint { node, point }| RecoveryPoint {
        id: point.id,
        time: point.time().into(),
        node,
        cause: point.cause,
    };
    Ok(RecoveryPointList {
        schema: SCHEMA,
        points: survey.points.into_iter().map(describe).collect(),
        unreachable: survey.missing.into_iter().map(|(node, _)| node).collect(),
    })
}

fn find_point(daemon: &DaemonHandle, module: &str, id: Uuid) -> Result<LocatedPoint, Failure> {
    let mut points = survey_points(daemon, module)?.points.into_iter();
    points.find(|it| it.point.id == id).ok_or_else(|| {
        let operation = format!("cannot rewind {module}");
        let reason = "no reachable node has the point";
        Failure::new(FailureKind::Refused, operation, reason, "choose another")
    })
}

pub async fn rewind(
    Call {
        console,
        principal,
        from,
        path_params: ModuleParam { module },
        input,
        command,
        ..
    }: ConsoleCall<ModuleParam, RewindCommand>,
) -> Result<RewindPlan, HttpFailure> {
    let workload = Workload::for_command(input.dry_run);
    let run = move |daemon: &DaemonHandle| -> Result<RewindPlan, Failure> {
        let LocatedPoint { node, point } = find_point(daemon, &module, input.point)?;
        let selection = RewindSelection {
            point,
            paths: Vec::new(),
            no_preserve: false,
        };
        let client = RewindClient {
            daemon: &daemon.connect(),
            module: &module,
            node: &node,
        };
        let plan = client.plan(&selection)?;

        let mut operation = None;
        if !input.dry_run {
            let time = cluster_api::Timestamp::from(point.time());
            log_command(
                daemon,
                &module,
                &principal,
                &format!("the rewind to {time}"),
                from,
            );
            command.add_subject(&format!("--to {time}"));
            operation = Some(client.begin(selection, &plan, limits::APPLY_TIMEOUT)?);
        }
        if let Some(id) = operation
            && let Some(record) = command.take()
        {
            follow_command(daemon, record, move |daemon| {
                await_result(daemon, &module, &node, id)
            });
        }
        Ok(RewindPlan {
            schema: SCHEMA,
            steps: plan.steps,
            operation,
        })
    };
    Ok(console.run_blocking(workload, run).await??)
}

pub async fn get_progress(
    Call {
        console,
        path_params: ModuleParam { module },
        input: RewindParam { node, operation },
        ..
    }: ConsoleCall<ModuleParam, RewindParam>,
) -> Result<RewindProgress, HttpFailure> {
    let query = move |daemon: &DaemonHandle| read_progress(daemon, &module, &node, operation);
    Ok(console.run_blocking(Workload::Read, query).await??)
}

fn read_progress(
    daemon: &DaemonHandle,
    module: &str,
    node: &str,
    id: Uuid,
) -> Result<RewindProgress, Failure> {
    let client = RewindClient {
        daemon: &daemon.connect(),
        module,
        node,
    };
    let mut progress = RewindProgress {
        schema: SCHEMA,
        state: TaskState::Running,
        steps: Vec::new(),
        error: None,
    };

    let mut seen = 0;
    loop {
        let events = client.poll(id, seen)?.events;
        if events.is_empty() {
            return Ok(progress);
        }
        seen += events.len();
        for event in events {
            match event {
                Event::Step { text, .. } => progress.steps.push(text),
                Event::Warning { text } => progress.steps.push(format!("warning: {text}")),
                Event::Finished { result } => {
                    (progress.state, progress.error) = summarize_result(&result);
                }
                _ => {}
            }
        }
    }
}

fn await_result(daemon: &DaemonHandle, module: &str, node: &str, id: Uuid) -> Result<(), Failure> {
    let assess = || {
        let state = read_progress(daemon, module, node, id).map(|progress| progress.state);
        Ok(match state {
            Ok(TaskState::Done) => Progress::Done,
            Ok(TaskState::Failed) => Progress::Failed(String::new()),
            Ok(TaskState::Running) => Progress::Working(String::new()),
            Err(failure) => Progress::Settling(failure.without_hint()),
        })
    };
    let wait = Wait::new("", limits::TASK_RESULT_TIMEOUT);
    wait.poll(assess).map(drop)
}
