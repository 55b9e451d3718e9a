//! The exclude patterns under which a replica was last synchronised (`.understudy/excluded`).
//!
//! An excluded file is local to each node and is never marked dirty. When its pattern is removed,
//! only this record shows that the nodes may differ, and that the secondary's file is not a copy of
//! the primary's.

use rustix::fd::OwnedFd;
use rustix::fs::{Mode, OFlags, openat};
use rustix::io::Errno;
use std::fs::File;
use std::io::{self, Read};

const FILE: &str = "excluded";
const OPEN: OFlags = OFlags::NOFOLLOW.union(OFlags::CLOEXEC);

fn load_patterns(meta_dir: &OwnedFd) -> io::Result<Vec<String>> {
    let file = match openat(meta_dir, FILE, OPEN, Mode::empty()) {
        Err(Errno::NOENT) => return Ok(Vec::new()),
        other => File::from(other?),
    };
    let mut bytes = Vec::new();
    file.take(crate::limits::FRAME_BODY as u64)
        .read_to_end(&mut bytes)
        .and_then(|_| Ok(serde_json::from_slice(&bytes)?))
        .map_err(|err| {
            io::Error::other(format!(
                ".understudy/{FILE} is damaged ({err}); remove it and run `understudy verify`"
            ))
        })
}

/// Returns the recorded patterns that `patterns` does not contain.
pub(crate) fn find_removed_patterns(
    meta_dir: &OwnedFd,
    patterns: &[String],
) -> io::Result<Vec<String>> {
    let mut recorded = load_patterns(meta_dir)?;
    recorded.retain(|pattern| !patterns.contains(pattern));
    Ok(recorded)
}

/// Records `patterns` durably. A failure is only logged: a full disk must not prevent the resync
/// that frees space, and the next session tries again.
pub(crate) fn record_patterns(meta_dir: &OwnedFd, patterns: &[String]) {
    if load_patterns(meta_dir).is_ok_and(|recorded| recorded == patterns) {
        return;
    }
    let write = || -> io::Result<()> {
        crate::os::durable::replace_file_at(meta_dir, FILE, &serde_json::to_vec(patterns)?, 0o600)
    };
    if let Err(err) = write() {
        tracing::warn!(
            %err,
            "failed to record the exclude patterns; this is retried at the next connection"
        );
    }
}
