//! Decides when a file system of a mirror is nearly full.

use super::{Condition, ConditionCode};
use crate::history::{Space, SpaceKind};
use cluster_config::{Module, Threshold};
use fsrepl_types::report::format_bytes;

/// The share of a file system below which it is nearly full by default, in percent.
const DEFAULT_PERCENT: u8 = 10;
/// The highest default threshold. A large file system may be kept fuller for years.
const MAX_DEFAULT_BYTES: u64 = 10 << 30;

/// Returns the condition of `module` on the node that has measured `spaces`, if any of them is
/// nearly full. If one `was_low` before, the thresholds are a tenth higher, so that the warning
/// does not flap.
pub fn find_low_space(module: &Module, spaces: &[Space], was_low: bool) -> Option<Condition> {
    let thresholds = (module.space_warning, module.inode_warning);
    let (texts, stages): (Vec<_>, Vec<_>) = spaces
        .iter()
        .filter_map(|space| describe_shortage(space, thresholds, was_low))
        .unzip();
    let node = &spaces.first().filter(|_| !texts.is_empty())?.node;
    let condition = Condition::new(ConditionCode::SpaceLow, &module.name, node, texts.join(" "));
    Some(condition.with_stage(stages.join(", ")))
}

/// Returns the description of a shortage, and a stage that changes whenever the remainder halves.
fn describe_shortage(
    space: &Space,
    (bytes, inodes): (Option<Threshold>, Option<Threshold>),
    was_low: bool,
) -> Option<(String, String)> {
    let default = Threshold::Percent(DEFAULT_PERCENT);
    let min_bytes = match bytes {
        Some(threshold) => threshold.resolve(space.total_bytes),
        None => default.resolve(space.total_bytes).min(MAX_DEFAULT_BYTES),
    };
    let min_inodes = inodes.unwrap_or(default).resolve(space.total_inodes);
    let is_below =
        |free: u64, min: u64| free < min.saturating_add(if was_low { min / 10 } else { 0 });
    // A thick image is allocated in advance, so its disk may be nearly full.
    let (free, remainder, threshold) = if space.kind == SpaceKind::ThickImage {
        return None;
    } else if is_below(space.free_bytes, min_bytes) {
        let [free, total] = [space.free_bytes, space.total_bytes].map(format_bytes);
        (
            space.free_bytes,
            format!("{free} of {total}"),
            format_bytes(min_bytes),
        )
    } else if space.total_inodes > 0 && is_below(space.free_inodes, min_inodes) {
        (
            space.free_inodes,
            format!("{} of {} inodes", space.free_inodes, space.total_inodes),
            min_inodes.to_string(),
        )
    } else {
        return None;
    };
    let (path, node) = (space.path.display(), &space.node);
    let text = match space.kind.known() {
        Some(SpaceKind::Volume) => format!(
            "Volume {} ({path}) has only {remainder} free on {node} (threshold: {threshold}).",
            space.name
        ),
        _ => format!(
            "The file system of {path} has only {remainder} free on {node} (threshold: \
             {threshold})."
        ),
    };
    Some((
        text,
        format!("{} {}", space.name, free.checked_ilog2().unwrap_or(0)),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thresholds_have_defaults_and_hysteresis() {
        const GIB: u64 = 1 << 30;
        let is_low = |free_bytes, total_bytes, free_inodes, bytes, was_low| {
            let space = Space {
                free_bytes,
                total_bytes,
                free_inodes,
                total_inodes: 1000,
                ..Space::default()
            };
            describe_shortage(&space, (bytes, None), was_low).is_some()
        };
        assert!(is_low(4 * GIB, 50 * GIB, 500, None, false));
        assert!(!is_low(5 * GIB, 50 * GIB, 500, None, false));
        assert!(is_low(5 * GIB, 50 * GIB, 500, None, true));
        assert!(!is_low(11 * GIB, 5000 * GIB, 500, None, false));
        assert!(is_low(
            11 * GIB,
            5000 * GIB,
            500,
            Some(Threshold::Percent(1)),
            false
        ));
        assert!(!is_low(1, GIB, 500, Some(Threshold::Absolute(0)), true));
        assert!(is_low(GIB, GIB, 99, None, false));
    }
}
