//! Predicts from the state on two disks how much a resync must compare, according to the table in
//! docs/internals/generations.md.

use serde_json::Value;
use std::path::Path;

/// The nil UUID, which means that no generation is recorded.
const NIL_GENERATION: &str = "00000000-0000-0000-0000-000000000000";

/// The fields of a replica's metadata file that determine the scope of a resync.
#[derive(Clone, Debug)]
pub struct ResyncState {
    session: u64,
    checkpoint: u64,
    base: String,
    current: String,
}

/// The reason why a resync must compare everything.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FullCompareReason {
    /// The number of the latest replication session is on only one disk, because the power failed
    /// while it was being recorded.
    SessionMismatch,
    /// The activity logs are unusable. No power cut may cause this.
    UnusableActivityLog,
}

impl ResyncState {
    /// Reads the metadata file of the replica at `root`.
    pub fn read(root: &Path) -> ResyncState {
        let path = root.join(".understudy/identity");
        let text = std::fs::read_to_string(&path)
            .unwrap_or_else(|err| panic!("{}: {err}", path.display()));
        let line = text.lines().next().unwrap_or_default();
        let value: Value =
            serde_json::from_str(line).unwrap_or_else(|err| panic!("{}: {err}", path.display()));
        let number = |key: &str| {
            value[key]
                .as_u64()
                .unwrap_or_else(|| panic!("no {key} in {line}"))
        };
        let text_field = |key: &str| {
            value[key]
                .as_str()
                .unwrap_or_else(|| panic!("no {key} in {line}"))
                .to_owned()
        };
        ResyncState {
            session: number("session"),
            checkpoint: number("checkpoint").max(read_light_checkpoint(root, number("session"))),
            base: text_field("base"),
            current: text_field("current"),
        }
    }

    /// Returns the reason why a resync between the two replicas compares everything, or `None` if
    /// it compares only dirty regions.
    pub fn full_compare_reason(&self, other: &ResyncState) -> Option<FullCompareReason> {
        let is_tracking = self.base != NIL_GENERATION && other.base != NIL_GENERATION;
        let has_common_generation =
            self.base == other.base || self.base == other.current || other.base == self.current;
        let checkpoints_match = self.checkpoint.abs_diff(other.checkpoint) <= 1;
        match self.session.abs_diff(other.session) {
            0 if is_tracking && has_common_generation && checkpoints_match => None,
            1 if is_tracking && has_common_generation && checkpoints_match => {
                Some(FullCompareReason::SessionMismatch)
            }
            _ => Some(FullCompareReason::UnusableActivityLog),
        }
    }
}

/// Returns the last light checkpoint of `session` (see `docs/internals/formats.md`), or 0 if it has
/// none.
fn read_light_checkpoint(root: &Path, session: u64) -> u64 {
    let record = std::fs::read(root.join(".understudy/checkpoint")).unwrap_or_default();
    match record.as_chunks().0 {
        [_magic, _, _, recorded, number, ..] if u64::from_le_bytes(*recorded) == session => {
            u64::from_le_bytes(*number)
        }
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_or_partial_resync_is_predicted_as_documented() {
        let state = |session, checkpoint, base: &str, current: &str| ResyncState {
            session,
            checkpoint,
            base: base.into(),
            current: current.into(),
        };
        let plain = state(3, 7, "g", "g");
        let reasons = |other: ResyncState| {
            [
                plain.full_compare_reason(&other),
                other.full_compare_reason(&plain),
            ]
        };
        assert_eq!(reasons(state(3, 7, "g", "h")), [None; 2]);
        assert_eq!(reasons(state(3, 7, "e", "g")), [None; 2]);
        assert_eq!(
            reasons(state(3, 7, "e", "h")),
            [Some(FullCompareReason::UnusableActivityLog); 2]
        );
        assert_eq!(reasons(state(3, 8, "g", "g")), [None; 2]);
        assert_eq!(
            reasons(state(3, 9, "g", "g")),
            [Some(FullCompareReason::UnusableActivityLog); 2]
        );
        assert_eq!(
            reasons(state(4, 7, "g", "g")),
            [Some(FullCompareReason::SessionMismatch); 2]
        );
        assert_eq!(
            reasons(state(5, 7, "g", "g")),
            [Some(FullCompareReason::UnusableActivityLog); 2]
        );
        assert_eq!(
            reasons(state(3, 7, NIL_GENERATION, "g")),
            [Some(FullCompareReason::UnusableActivityLog); 2]
        );
    }
}
