//! Follows the logs of a chain of segments in one directory, while the engine extends it.

use super::index::{Index, RecordLocation};
use super::log::{LogReader, UndoRecord};
use super::segment::open_segment_dir;
use crate::limits::VIEW_RECORD_TIMEOUT;
use rustix::fd::OwnedFd;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};
use uuid::Uuid;

/// The number of logs that stay open. A chain may have more than a process has descriptors.
const MAX_OPEN_LOGS: usize = 16;

/// A segment that no longer grows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClosedSegment {
    pub id: Uuid,
    /// The length of its log in each directory.
    pub lengths: Vec<u64>,
}

/// The segments from a pinned point until now.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PinnedChain {
    /// The segment that was open when the point was pinned. The pin lasts for as long as the engine
    /// has a lock on its log.
    pub id: Uuid,
    /// The segments before that one, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub closed: Vec<ClosedSegment>,
}

impl PinnedChain {
    /// Returns the chain of the state at which the open segment began. The same pin protects it.
    pub fn skip_to_open_segment(&self) -> PinnedChain {
        PinnedChain {
            id: self.id,
            closed: Vec::new(),
        }
    }
}

pub(super) struct ChainReader {
    meta_dir: OwnedFd,
    /// The segments that have been reached, oldest first.
    segments: Vec<Uuid>,
    open_logs: BTreeMap<usize, Arc<LogReader>>,
    /// The offset of the next record in the last segment.
    next: u64,
    pub index: Index,
}

impl ChainReader {
    /// Reads the segments in `closed` up to their lengths. `open` is the one that follows them.
    pub fn open(meta_dir: OwnedFd, closed: &[(Uuid, u64)], open: Uuid) -> io::Result<ChainReader> {
        let mut chain = ChainReader {
            meta_dir,
            segments: Vec::from_iter(closed.iter().map(|(id, _)| *id).chain([open])),
            open_logs: BTreeMap::new(),
            next: LogReader::START,
            index: Index::default(),
        };
        for (segment, (_, length)) in closed.iter().enumerate() {
            let log = chain.open_log(segment)?;
            log.visit_records(*length, |offset, record, payload_length| {
                let at = RecordLocation { segment, offset };
                chain.index.add_record(at, record, payload_length);
                Ok(())
            })?;
        }
        Ok(chain)
    }

    pub fn open_log(&mut self, segment: usize) -> io::Result<Arc<LogReader>> {
        if let Some(log) = self.open_logs.get(&segment) {
            return Ok(log.clone());
        }
        if self.open_logs.len() >= MAX_OPEN_LOGS {
            self.open_logs.pop_first();
        }

        let segment_dir = open_segment_dir(&self.meta_dir, self.segments[segment])?;
        let log = Arc::new(LogReader::open(&segment_dir)?);
        self.open_logs.insert(segment, log.clone());
        Ok(log)
    }

    /// Adds every record that the engine has begun to write so far. `is_recording` tells whether an
    /// incomplete one may still be completed.
    pub fn catch_up(&mut self, is_recording: impl Fn() -> io::Result<bool>) -> io::Result<()> {
        let mut log = self.open_log(self.segments.len() - 1)?;
        let mut required = log.length()?;
        let mut length = required;
        let mut waiting_since = None;

        while self.next < required {
            match log.read_record(self.next, length)? {
                Some((UndoRecord::Next(id), ..)) => {
                    self.segments.push(id);
                    self.next = LogReader::START;
                    log = self.open_log(self.segments.len() - 1)?;
                    required = log.length()?;
                    length = required;
                }
                Some((record, payload_length, next)) => {
                    let at = RecordLocation {
                        segment: self.segments.len() - 1,
                        offset: self.next,
                    };
                    self.index.add_record(at, record, payload_length);
                    self.next = next;
                }
                // Wait instead of skipping the record, because a damaged one would hide all later
                // ones.
                None => {
                    let waited = waiting_since.get_or_insert_with(Instant::now).elapsed();
                    if !is_recording()? || waited > VIEW_RECORD_TIMEOUT {
                        return Err(io::Error::other("a record of the undo log is incomplete"));
                    }
                    std::thread::sleep(Duration::from_micros(200));
                    length = log.length()?;
                }
            }
        }
        Ok(())
    }
}
