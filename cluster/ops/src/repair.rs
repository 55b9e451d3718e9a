//! Repairs a mirror from its secondary.
//!
//! An engine only ever repairs the secondary from the primary. The roles are therefore exchanged
//! first, so that no data changes under a running application.

use crate::operation::Operation;
use crate::steps::{Steps, Switchover, select};
use crate::wait::Progress;
use cluster_api::operation::RepairTask;
use cluster_api::step::NodeReport;
use fsrepl::engine::control::api::{
    self as engine, VerifyPhase, VerifyRequest, VerifyStatus, VerifyStopped,
};
use fsrepl_types::report::{Failure, FailureKind};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The name of the note with the [`VerifyStatus`] of the comparison before the switchover.
pub const COMPARISON: &str = "comparison";

/// The result of a repair.
#[derive(Debug, Serialize, Deserialize)]
pub struct Outcome {
    pub comparison: VerifyStatus,
    /// `None` if the comparison has shown nothing to repair.
    pub repair: Option<VerifyStatus>,
}

pub(crate) fn execute(operation: &Operation<'_>, task: &RepairTask) -> Result<Outcome, Failure> {
    let (module, nodes) = (&task.module, [task.damaged.clone(), task.source.clone()]);
    let hint = format!("see `understudy status {module}`, then run this command again");
    if operation.is_resumed() {
        // The roles may have changed, and with them the operator's choice of the source.
        return Err(operation.fail(FailureKind::Failed, "its process has died", &hint));
    }
    operation.lock(&nodes, false)?;
    let repair = Repair { operation, task };
    let comparison = repair.verify(&task.damaged, &task.comparison, "comparing the copies")?;
    operation.remember(COMPARISON, &comparison)?;
    if comparison.phase != VerifyPhase::Done || comparison.difference_count == 0 {
        return Ok(Outcome {
            comparison,
            repair: None,
        });
    }
    let text = format!(
        "swapping the roles, so that {} becomes the primary",
        task.source
    );
    operation.begin_step(text, Value::Null);
    let switchover = Switchover {
        module,
        from: &task.damaged,
        needs_sync: true,
        is_confirmed: false,
    };
    let assess = |reports: &[NodeReport]| match select(reports, module)
        .values()
        .any(|report| report.is_serving())
    {
        true => Progress::Done,
        false => Progress::Working(format!("{module} is not serving")),
    };
    let steps = Steps {
        operation,
        watched: nodes.to_vec(),
    };
    steps
        .switch_over(&switchover, assess)
        .map_err(|failure| Failure { hint, ..failure })?;
    let text = format!("repairing the copy on {}", task.damaged);
    let repair = Some(repair.verify(&task.source, &task.repair, &text)?);
    Ok(Outcome { comparison, repair })
}

struct Repair<'a> {
    operation: &'a Operation<'a>,
    task: &'a RepairTask,
}

impl Repair<'_> {
    /// Sends a request to a fixed node, so that a failover cannot reverse the direction of the
    /// repair: a secondary refuses it.
    fn call_engine<A: DeserializeOwned>(
        &self,
        node: &str,
        request: engine::Request,
    ) -> Result<A, Failure> {
        let directory = self.task.directory.as_deref();
        let daemon = self.operation.daemon;
        daemon.call_engine(&self.task.module, node, directory, request)
    }

    /// Runs a comparison or a repair on the primary `node`.
    fn verify(
        &self,
        node: &str,
        request: &VerifyRequest,
        text: &str,
    ) -> Result<VerifyStatus, Failure> {
        let operation = self.operation;
        operation.check_interruption()?;
        operation.begin_step(text, Value::Null);
        let mut status: VerifyStatus = self.call_engine(node, engine::Request::Verify(*request))?;
        let result = operation.wait(operation.default_wait(), || {
            status = self.call_engine(node, engine::Request::VerifyPoll {})?;
            operation.report_progress(status.objects_done, status.objects_total);
            Ok(match status.running {
                true => Progress::Working(format!("still {text}")),
                false => Progress::Done,
            })
        });
        result.map(|_| status).inspect_err(|_| {
            // If this fails too, the status shows the running comparison.
            let _ = self.call_engine::<VerifyStopped>(node, engine::Request::VerifyStop {});
        })
    }
}
