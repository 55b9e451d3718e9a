//! Finds the most recently modified files of a tree, which help an operator to recognise its data.

use crate::limits::NEWEST_FILES;
use crate::preserve::sanitize_path;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

/// The last second of the year 9999. A file's owner can set any time, but RFC 3339 cannot represent
/// later ones.
const LAST_SECOND: i64 = 253_402_300_799;

/// One of the most recently modified files.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NewestFile {
    /// The path, for display only. A long path is truncated at the start, and control and
    /// bidirectional formatting characters are replaced by `?`.
    pub name: String,
    pub bytes: u64,
    /// The modification time (RFC 3339).
    pub time: String,
}

/// Collects the most recently modified files during a walk, newest first.
#[derive(Clone, Debug, Default)]
pub struct NewestFiles(Vec<(Duration, NewestFile)>);

impl NewestFiles {
    /// Adds a file to the list if it is among the most recently modified so far.
    pub fn record_file(&mut self, path: &Path, bytes: u64, seconds: i64, nanoseconds: u32) {
        let mtime = Duration::new(
            seconds.clamp(0, LAST_SECOND) as u64,
            nanoseconds.min(999_999_999),
        );
        let index = self.0.partition_point(|(other, _)| *other >= mtime);
        if index < NEWEST_FILES {
            let time = humantime::format_rfc3339_millis(UNIX_EPOCH + mtime).to_string();
            self.0.insert(
                index,
                (
                    mtime,
                    NewestFile {
                        name: sanitize_path(path),
                        bytes,
                        time,
                    },
                ),
            );
            self.0.truncate(NEWEST_FILES);
        }
    }

    pub fn into_files(self) -> Vec<NewestFile> {
        self.0.into_iter().map(|(_, file)| file).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::NEWEST_PATH_CHARS;

    #[test]
    fn newest_files_tolerate_hostile_names_and_times() {
        let (mut newest, long) = (NewestFiles::default(), "ä".repeat(NEWEST_PATH_CHARS));
        for (name, seconds) in [
            ("old", -1),
            ("3", 3),
            ("\x1b[2J\n\u{202e}", i64::MAX),
            ("1", 1),
            (&format!("a/{long}"), 9),
            ("4", 4),
            ("2", 2),
        ] {
            newest.record_file(Path::new(name), 0, seconds, 0);
        }
        let names: Vec<String> = newest
            .into_files()
            .into_iter()
            .map(|file| file.name)
            .collect();
        assert_eq!(names, ["?[2J??", &format!("…{long}"), "4", "3", "2"]);
    }
}
