//! The health of the cluster. It never affects failover decisions.
//!
//! Every problem is a [`Condition`], whose code has a row in the [`table`](condition::table). The
//! monitors of a daemon publish their conditions in its [`store`], and the nodes exchange them. The
//! [`Assessor`] adds those that follow from the status of all nodes, summarises each module, and
//! groups everything into [`Cause`]s. The command line, the metrics, the console and the
//! notifications ([`incidents`]) show that result, and judge nothing themselves.

pub mod acknowledgements;
pub mod data_loss;
mod dataless;
mod derived;
mod farm_members;
mod farm_network;
pub mod incidents;
mod maintenance;
pub mod messages;
pub mod preview;
pub mod remote_modules;
pub mod snapshot;
pub mod space;
pub mod store;
mod summary;
pub mod takeover;
#[cfg(test)]
mod tests;

pub use crate::condition::{Cause, Condition, ConditionCode, Level, Severity, group_by_cause};
pub use crate::status::HealthSummary;
pub use derived::{describe_drift, report_other_holders};
pub use farm_members::report_farm_problem;
pub use summary::{describe_failure, evaluate_health_without_daemon, format_time};

use crate::condition;
use crate::status::ClusterStatus;
use acknowledgements::Acknowledgements;
use std::collections::BTreeSet;
use std::time::SystemTime;

/// The item of a `copies_unverified` that is due to a bypass of replication. It is shown once that
/// has ended.
pub const EXPOSURE_ITEM: &str = "exposure";

/// Completes the status with its conditions, summaries and causes.
#[derive(Debug, Default)]
pub struct Assessor {
    pub acknowledgements: Acknowledgements,
    /// The conditions of the last assessment, from which the next one takes the start times.
    previous: Vec<Condition>,
}

/// Returns true if the stage is derived from settings that differ, which may be secrets.
fn has_secret_stage(condition: &Condition) -> bool {
    condition.code == ConditionCode::Drift || condition.code == ConditionCode::HostsDiffer
}

impl Assessor {
    /// Assesses `status`, which must contain all modules of the responding node. `published` are
    /// the conditions of the reachable nodes, in the order of the nodes: if several nodes report
    /// the same condition, all of them thus show the same text.
    pub fn assess(
        &mut self,
        status: &mut ClusterStatus,
        published: Vec<Condition>,
        now: SystemTime,
    ) {
        let mut conditions = derived::filter_published(status, published);
        conditions.extend(derived::list_conditions(status));
        let mut seen = BTreeSet::new();
        conditions.retain(|condition| seen.insert(condition.id()));
        // A comparison proves nothing while replication can be bypassed.
        let bypassed = conditions
            .iter()
            .filter(|condition| condition.code == ConditionCode::ReplicationBypassed);
        let bypassed = BTreeSet::from_iter(bypassed.map(|condition| condition.module.clone()));
        conditions.retain(|condition| {
            let is_exposure = condition.code == ConditionCode::CopiesUnverified
                && condition.item == EXPOSURE_ITEM;
            !is_exposure || !bypassed.contains(&condition.module)
        });
        for condition in &mut conditions {
            condition.acknowledged = self.acknowledgements.covers(condition);
        }
        let mut states = Vec::new();
        for module in &mut status.modules {
            let (state, summary) =
                summary::summarize_module(module, &status.quorum, &conditions, now);
            module.summary = Some(summary);
            states.extend((state.level != Level::Ok).then_some(state));
        }
        // A state may have the code of a condition, and then makes it redundant.
        conditions.retain(|condition| {
            !states
                .iter()
                .any(|state| (&state.module, &state.code) == (&condition.module, &condition.code))
        });
        conditions.splice(..0, states);
        condition::set_start_times(&mut conditions, &self.previous, now);
        conditions.sort_by_key(|condition| std::cmp::Reverse(condition.severity()));
        status.causes = group_by_cause(&conditions);
        self.previous.clone_from(&conditions);

        for condition in &mut conditions {
            if has_secret_stage(condition) {
                condition.stage.clear();
            }
        }
        status.conditions = conditions;
    }

    /// Records or withdraws the acknowledgement of `condition`, which is from the status of any
    /// node. The stage of a drift is in no status, so it is that of the last assessment.
    pub fn acknowledge(&mut self, condition: &Condition, is_acknowledged: bool) {
        let mut drifts = self.previous.iter().filter(|own| has_secret_stage(own));
        let own = drifts.find(|own| own.id() == condition.id());
        self.acknowledgements
            .set(own.unwrap_or(condition), is_acknowledged);
    }
}
