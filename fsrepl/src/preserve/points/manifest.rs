//! The list of a replica's segments, of which every directory has a copy.
//! `docs/internals/formats.md` describes the file.

use super::{Point, read_clock_ms};
use crate::os::durable;
use crate::os::sys::fd_path;
use crate::preserve::snapshot::segment::{SegmentSize, open_views_dir};
use crate::preserve::snapshot::validity::MANIFEST_FILE;
use rustix::fd::OwnedFd;
use serde::{Deserialize, Serialize};
use std::io;
use uuid::Uuid;

pub(super) const SCHEMA: u32 = 1;
const MAX_BYTES: u64 = 64 << 20;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Manifest {
    pub schema: u32,
    /// The boot in which the logs are complete, or `None` if they have been flushed together with
    /// the data, and no engine has started since.
    pub boot: Option<String>,
    /// The names of the directories.
    pub directories: Vec<String>,
    /// The segments, oldest first.
    pub segments: Vec<Segment>,
}

/// The undo logs of all directories for one period.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Segment {
    pub id: Uuid,
    /// The point at which it begins. Without one, it only continues the previous segment.
    pub point: Option<Point>,
    /// The exclude patterns of each directory at that point.
    pub exclude: Vec<Vec<String>>,
    /// When it began, in milliseconds since the epoch.
    pub began_ms: u64,
    /// Its size in each directory. It is empty while the segment is open.
    pub sizes: Vec<SegmentSize>,
}

impl Segment {
    /// Returns a new segment that does not begin at a point.
    pub fn continuation() -> Segment {
        Segment {
            id: Uuid::new_v4(),
            point: None,
            exclude: Vec::new(),
            began_ms: read_clock_ms(),
            sizes: Vec::new(),
        }
    }
}

impl Manifest {
    /// Returns the manifest if all directories have the same, or `None` if none has one.
    pub fn load(meta_dirs: &[OwnedFd]) -> io::Result<Option<Manifest>> {
        let mut copies = meta_dirs.iter().map(read).collect::<io::Result<Vec<_>>>()?;
        copies.dedup();

        match copies.as_mut_slice() {
            [Some(manifest)] if manifest.schema != SCHEMA => {
                Err(io::Error::other("their format is unknown"))
            }
            [manifest] => Ok(manifest.take()),
            _ => Err(io::Error::other("the directories have different lists")),
        }
    }

    /// Replaces all copies. Without `is_durable`, a power cut may leave an older or a damaged one.
    pub fn store(&self, meta_dirs: &[OwnedFd], is_durable: bool) -> io::Result<()> {
        let content = serde_json::to_vec(self)?;
        for meta_dir in meta_dirs {
            let views_dir = open_views_dir(meta_dir)?;
            if is_durable {
                durable::replace_file_at(&views_dir, MANIFEST_FILE, &content, 0o600)?;
            } else {
                durable::replace_without_flush(&fd_path(&views_dir).join(MANIFEST_FILE), &content)?;
            }
        }
        Ok(())
    }
}

fn read(meta_dir: &OwnedFd) -> io::Result<Option<Manifest>> {
    let views_dir = open_views_dir(meta_dir).map_err(io::Error::from);
    match views_dir.and_then(|views_dir| durable::read_json_at(views_dir, MANIFEST_FILE, MAX_BYTES))
    {
        Err(err) if err.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}
