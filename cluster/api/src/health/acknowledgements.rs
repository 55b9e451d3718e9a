//! The warnings that an operator has acknowledged.

use super::Condition;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The time for which a condition must be absent until its acknowledgement ends. A restarted daemon
/// needs up to a minute to detect it again.
const FORGET_AFTER: Duration = Duration::from_secs(120);

/// Selects the warnings that are acknowledged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct AcknowledgeRequest {
    pub code: String,
    /// Selects only the warnings about this module.
    pub module: Option<String>,
    /// Selects only the warnings about this node.
    pub node: Option<String>,
    /// Withdraws the acknowledgement instead.
    pub undo: bool,
    pub dry_run: bool,
}

impl AcknowledgeRequest {
    pub fn selects(&self, condition: &Condition) -> bool {
        let matches =
            |filter: &Option<String>, name| filter.as_ref().is_none_or(|wanted| wanted == name);
        condition.code.as_str() == self.code
            && matches(&self.module, &condition.module)
            && matches(&self.node, &condition.node)
    }
}

/// The response to an [`AcknowledgeRequest`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct AcknowledgeResponse {
    pub schema: u32,
    /// The selected warnings.
    pub conditions: Vec<Condition>,
    /// The nodes that have not recorded the change.
    pub unreachable: Vec<String>,
}

/// The stage at which each warning was acknowledged, by [`Condition::id`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Acknowledgements {
    stages: BTreeMap<String, String>,
    #[serde(skip)]
    absent_since: BTreeMap<String, Instant>,
}

fn select_stage(condition: &Condition) -> &String {
    match condition.stage.is_empty() {
        true => &condition.text,
        false => &condition.stage,
    }
}

impl Acknowledgements {
    /// Returns true if `condition` was acknowledged and has not changed since.
    pub fn covers(&self, condition: &Condition) -> bool {
        condition.can_acknowledge()
            && self.stages.get(&condition.id()) == Some(select_stage(condition))
    }

    pub fn set(&mut self, condition: &Condition, is_acknowledged: bool) {
        let id = condition.id();
        self.absent_since.remove(&id);
        match is_acknowledged {
            true => self.stages.insert(id, select_stage(condition).clone()),
            false => self.stages.remove(&id),
        };
    }

    /// Forgets the acknowledgements of the warnings that have ended, so that these count again if
    /// they return. `current` must include the conditions of all nodes.
    /// Returns true if any was forgotten.
    pub fn forget_ended(&mut self, current: &[Condition], now: Instant) -> bool {
        let count = self.stages.len();
        self.stages.retain(|id, _| {
            let is_present = current.iter().any(|condition| condition.id() == *id);
            let absence = now - *self.absent_since.entry(id.clone()).or_insert(now);
            if is_present || absence >= FORGET_AFTER {
                self.absent_since.remove(id);
            }
            is_present || absence < FORGET_AFTER
        });
        self.stages.len() != count
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::ConditionCode;

    #[test]
    fn acknowledgement_lasts_until_the_warning_changes_or_ends() {
        let low = |text, stage| {
            Condition::new(ConditionCode::SpaceLow, "db", "a", text).with_stage(stage)
        };
        let unsafe_setting = Condition::new(ConditionCode::UnsafeSetting, "db", "a", "fsync = off");
        let (mut all, start) = (Acknowledgements::default(), Instant::now());
        all.set(&low("7 GiB", "8"), true);
        all.set(&unsafe_setting, true);
        assert!(all.covers(&low("6 GiB", "8")));
        assert!(!all.covers(&low("3 GiB", "4")) && !all.covers(&unsafe_setting));

        let present = [low("7 GiB", "8")];
        all.forget_ended(&[], start);
        all.forget_ended(&present, start + FORGET_AFTER / 2);
        all.forget_ended(&[], start + FORGET_AFTER);
        assert!(all.covers(&present[0]));
        assert!(all.forget_ended(&[], start + FORGET_AFTER * 2) && !all.covers(&present[0]));
    }
}
