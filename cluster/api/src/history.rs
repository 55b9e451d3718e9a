//! The recent measurements of a mirror: replication samples and free space. They are not part of
//! the exchanged status, because every change of that is broadcast.

use fsrepl_types::latency::CommitLatency;
use fsrepl_types::report::OpenEnum;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use strum::{Display, EnumString, IntoStaticStr, VariantNames};

/// The last hour of a mirror, combined from the nodes that were primary during that time.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct History {
    pub schema: u32,
    /// The time between two samples, in seconds.
    pub interval: u64,
    /// The samples, oldest first. A period without a primary has samples whose values are null.
    pub samples: Vec<Sample>,
    /// The current space on every node that responded.
    pub space: Vec<Space>,
    /// The nodes whose measurements are missing, because they did not respond.
    pub unreachable: Vec<String>,
}

/// The measurements of one interval.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Sample {
    /// The end of the interval, by the clock of the responding node (RFC 3339).
    pub time: String,
    #[serde(flatten)]
    pub values: SampleValues,
}

/// The values of a sample. A value that was not measured is null.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct SampleValues {
    /// The mean rate of the replication stream in bytes per second, including resyncs and
    /// keepalives.
    pub throughput: Option<u64>,
    /// The mean duration of a commit in seconds. It is null while the module is idle.
    pub commit_latency: Option<f64>,
    pub commit: Option<CommitLatency>,
    /// The bytes that the secondary had not acknowledged at the end of the interval. It is null
    /// while the module is not in sync.
    pub lag_bytes: Option<u64>,
}

/// The response to [`super::Request::LocalHistory`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct LocalHistory {
    pub schema: u32,
    /// Each sample with its age in milliseconds, because the clocks of the nodes may differ.
    pub samples: Vec<(u64, SampleValues)>,
    pub space: Vec<Space>,
}

/// The space of one file system that a module uses on one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Space {
    pub node: String,
    /// The name of the replicated directory or volume.
    pub name: String,
    /// `directory` for the disk of a replicated directory, `volume` for the file system inside a
    /// volume, and `thin_image` or `thick_image` for the disk that holds a volume's image.
    pub kind: OpenEnum<SpaceKind>,
    /// The directory or the mount point.
    pub path: PathBuf,
    /// The bytes that an unprivileged process can still store.
    pub free_bytes: u64,
    /// The size of the file system or the volume, in bytes.
    pub total_bytes: u64,
    pub free_inodes: u64,
    /// The number of inodes, or 0 if the file system has no limit.
    pub total_inodes: u64,
}

/// The file system that a [`Space`] describes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Display, EnumString, IntoStaticStr, VariantNames)]
#[strum(serialize_all = "snake_case")]
pub enum SpaceKind {
    Directory,
    Volume,
    ThinImage,
    ThickImage,
}
