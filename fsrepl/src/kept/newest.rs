//! The files of a tree that were changed last: by them people tell which data it is.

use crate::limits::{NEWEST_FILES, NEWEST_NAME};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

/// The end of the year 9999. Whoever owns a file gives it any time, and RFC 3339 has none beyond.
const LAST_SECOND: i64 = 253_402_300_799;

/// One of the files that were changed last.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NewestFile {
    /// To be read, not opened: the end of a long path, and `?` for what would steer a terminal or turn the text around.
    pub name: String,
    pub bytes: u64,
    /// RFC 3339.
    pub time: String,
}

/// Collects them during a walk, the newest first.
#[derive(Clone, Debug, Default)]
pub struct NewestFiles(Vec<(Duration, NewestFile)>);

impl NewestFiles {
    /// A file, with its time of modification.
    pub fn see(&mut self, path: &Path, bytes: u64, seconds: i64, nanoseconds: u32) {
        let changed = Duration::new(
            seconds.clamp(0, LAST_SECOND) as u64,
            nanoseconds.min(999_999_999),
        );
        let place = self.0.partition_point(|(other, _)| *other >= changed);
        if place < NEWEST_FILES {
            let time = humantime::format_rfc3339_millis(UNIX_EPOCH + changed).to_string();
            self.0.insert(
                place,
                (
                    changed,
                    NewestFile {
                        name: readable(path),
                        bytes,
                        time,
                    },
                ),
            );
            self.0.truncate(NEWEST_FILES);
        }
    }

    pub fn found(self) -> Vec<NewestFile> {
        self.0.into_iter().map(|(_, file)| file).collect()
    }
}

fn readable(path: &Path) -> String {
    let steers = |c: char| {
        c.is_control()
            || matches!(c, '\u{61c}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}')
    };
    let name = path.to_string_lossy();
    let cut = name.chars().count().saturating_sub(NEWEST_NAME);
    (cut > 0)
        .then_some('…')
        .into_iter()
        .chain(
            name.chars()
                .skip(cut)
                .map(|c| if steers(c) { '?' } else { c }),
        )
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_are_named_whatever_their_names_and_times() {
        let (mut newest, long) = (NewestFiles::default(), "ä".repeat(NEWEST_NAME));
        for (name, seconds) in [
            ("old", -1),
            ("3", 3),
            ("\x1b[2J\n\u{202e}", i64::MAX),
            ("1", 1),
            (&format!("a/{long}"), 9),
            ("4", 4),
            ("2", 2),
        ] {
            newest.see(Path::new(name), 0, seconds, 0);
        }
        let names: Vec<String> = newest.found().into_iter().map(|file| file.name).collect();
        assert_eq!(names, ["?[2J??", &format!("…{long}"), "4", "3", "2"]);
    }
}
