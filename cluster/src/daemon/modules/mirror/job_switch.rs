//! Keeps the cron jobs of a mirror active only while this node runs its application.

use super::context::ModuleContext;
use crate::daemon::mailbox::ModuleSnapshot;
use crate::daemon::node::Node;
use crate::io_queue::IoQueue;
use crate::module::jobs;
use cluster_api::health::store::Monitor;
use cluster_api::health::{Condition, ConditionCode};
use cluster_config::Module;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The interval at which the state is applied again, because a job may have been installed anew.
const REPEAT_INTERVAL: Duration = Duration::from_secs(5);
/// The time for which the end of the module's thread waits for the last change.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct JobSwitch {
    has_jobs: bool,
    /// The last requested state, and the time of the request.
    requested: Option<(bool, Instant)>,
    queue: IoQueue<bool>,
}

impl JobSwitch {
    pub fn new(ctx: &ModuleContext) -> JobSwitch {
        let node = Arc::downgrade(&ctx.node);
        let module = ctx.module.clone();
        let work = move |is_active, _| {
            if let Some(node) = node.upgrade() {
                apply(&node, &module, is_active);
            }
        };
        JobSwitch {
            has_jobs: !ctx.module.jobs.is_empty(),
            requested: None,
            queue: IoQueue::new(1, work),
        }
    }

    pub fn follow(&mut self, status: &ModuleSnapshot) {
        let is_active = status.runs_managed_application() && status.accepts_clients();
        // The first request also removes the record of a module that no longer has jobs.
        let is_due = self.requested.is_none_or(|(was_active, at)| {
            self.has_jobs && (was_active != is_active || at.elapsed() >= REPEAT_INTERVAL)
        });
        if is_due {
            self.requested = Some((is_active, Instant::now()));
            self.queue.push(is_active);
        }
    }
}

impl Drop for JobSwitch {
    fn drop(&mut self) {
        if self.has_jobs {
            self.queue.flush(FLUSH_TIMEOUT);
        }
    }
}

fn apply(node: &Node, module: &Module, is_active: bool) {
    let name = &module.name;
    // `unprotect` activates the jobs of a removed module.
    if !module.jobs.is_empty() && node.modules.get(name).is_none() {
        return;
    }

    let switched = jobs::switch(&module.jobs, is_active);
    let recorded = jobs::record(&node.config.paths.state, name, &module.jobs);
    if module.jobs.is_empty() {
        if let Err(err) = recorded {
            tracing::warn!(module = name, %err, "failed to remove the record of its former jobs");
        }
        return;
    }

    let here = node.name();
    let problem = match switched.and(recorded) {
        Err(err) => Some((
            format!("The jobs of {name} may not follow its primary on {here}: {err}."),
            format!("Check the disks and the mounts of {here}."),
        )),
        Ok(()) if jobs::is_cron_stopped() => Some((
            format!("The jobs of {name} cannot run on {here}, because cron is stopped."),
            format!("Start and enable cron on {here}."),
        )),
        Ok(()) => None,
    };
    let conditions = Vec::from_iter(problem.map(|(text, next_step)| {
        Condition::new(ConditionCode::ConfigNotApplied, name, here, text)
            .with_item("jobs")
            .with_next_step(next_step)
    }));
    node.publish_conditions(Monitor::Jobs, name, conditions, None);
}
