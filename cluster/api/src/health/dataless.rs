//! The health summary of a mirror without data, which has no copies and can lose no writes.

use super::messages::Case;

/// Adapts the templates of `case` for the situation, the data loss and the next step.
pub(super) fn adapt_templates(case: Case, [situation, _, next_step]: [&str; 3]) -> [String; 3] {
    let (situation, next_step) = match case {
        Case::NoInitialData => (
            "{module} has not started yet, because its first primary has not been chosen.",
            "Run `understudy promote {module} --accept first` on one node.",
        ),
        Case::FirstStart => (
            "{module} cannot start, because no reachable node has run it before.",
            "Bring {peer} back. If {module} is new, run `understudy promote {module} --accept \
             first`.",
        ),
        Case::StartingFirstTime => ("{module} is starting on {node}.", next_step),
        Case::Outdated | Case::MayBeOutdated => (
            "{unknown}. {silent} and may still be the primary, so {node} does not start.",
            "Bring {peer} back, or {switch_off} and run `understudy promote {module} --node \
             {node} --accept outdated`.",
        ),
        Case::StoppedAndUnreachable => (
            situation,
            "Run `understudy start {module} --node {node}`, or bring {peer} back.",
        ),
        Case::BothServe => (
            "Split brain: {module} is running on both nodes.",
            "If this lasts more than a minute, run `understudy promote {module} --node {node} \
             --accept split`.",
        ),
        _ => (situation, next_step),
    };
    [situation, "", next_step].map(|text| text.replace("no second copy", "no redundancy"))
}
