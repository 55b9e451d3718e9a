//! What two disks say of what a resync has to compare, by the table of docs/generations.md.

use serde_json::Value;
use std::path::Path;

/// The nil UUID: never.
const NEVER: &str = "00000000-0000-0000-0000-000000000000";

/// Of a replica's identity, what decides how much is compared.
#[derive(Clone, Debug)]
pub struct Stand {
    session: u64,
    checkpoint: u64,
    base: String,
    current: String,
}

/// Why everything has to be compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Why {
    /// The number of a session is on one disk only: the power went while it was noted.
    Session,
    /// What no power cut may bring about.
    Marks,
}

impl Stand {
    /// Reads it below the root of a replica.
    pub fn read(root: &Path) -> Stand {
        let path = root.join(".understudy/identity");
        let text = std::fs::read_to_string(&path)
            .unwrap_or_else(|why| panic!("{}: {why}", path.display()));
        let line = text.lines().next().unwrap_or_default();
        let value: Value =
            serde_json::from_str(line).unwrap_or_else(|why| panic!("{}: {why}", path.display()));
        let number = |key: &str| {
            value[key]
                .as_u64()
                .unwrap_or_else(|| panic!("no {key} in {line}"))
        };
        let word = |key: &str| {
            value[key]
                .as_str()
                .unwrap_or_else(|| panic!("no {key} in {line}"))
                .to_owned()
        };
        Stand {
            session: number("session"),
            checkpoint: number("checkpoint"),
            base: word("base"),
            current: word("current"),
        }
    }

    /// Why a resync between the two compares everything, if it does.
    pub fn everything(&self, other: &Stand) -> Option<Why> {
        let counting = self.base != NEVER && other.base != NEVER;
        let common =
            self.base == other.base || self.base == other.current || other.base == self.current;
        let checkpoints = self.checkpoint.abs_diff(other.checkpoint) <= 1;
        match self.session.abs_diff(other.session) {
            0 if counting && common && checkpoints => None,
            1 if counting && common && checkpoints => Some(Why::Session),
            _ => Some(Why::Marks),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_row_of_the_table() {
        let stand = |session, checkpoint, base: &str, current: &str| Stand {
            session,
            checkpoint,
            base: base.into(),
            current: current.into(),
        };
        let plain = stand(3, 7, "g", "g");
        let ask = |other: Stand| [plain.everything(&other), other.everything(&plain)];
        assert_eq!(ask(stand(3, 7, "g", "h")), [None; 2]);
        assert_eq!(ask(stand(3, 7, "e", "g")), [None; 2]);
        assert_eq!(ask(stand(3, 7, "e", "h")), [Some(Why::Marks); 2]);
        assert_eq!(ask(stand(3, 8, "g", "g")), [None; 2]);
        assert_eq!(ask(stand(3, 9, "g", "g")), [Some(Why::Marks); 2]);
        assert_eq!(ask(stand(4, 7, "g", "g")), [Some(Why::Session); 2]);
        assert_eq!(ask(stand(5, 7, "g", "g")), [Some(Why::Marks); 2]);
        assert_eq!(ask(stand(3, 7, NEVER, "g")), [Some(Why::Marks); 2]);
    }
}
