//! The settings of a block volume: a replicated directory that holds one disk image.

use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use strum::{Display, IntoStaticStr};

/// The name of the disk image in a volume's directory.
pub const IMAGE_FILE: &str = "image";

/// The settings of one volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeOptions {
    /// The size in bytes with which the image is created.
    pub size: u64,
    /// The file system in the volume, or `None` for a raw device.
    pub filesystem: Option<Filesystem>,
    /// The directory on which the primary mounts `filesystem`.
    pub mount: Option<PathBuf>,
    /// If true, space is allocated on demand and freed by discard. Otherwise it is reserved.
    pub thin: bool,
    /// A directory whose content is copied into `filesystem` when the image is created.
    pub copy_from: Option<PathBuf>,
}

/// A file system that understudy can create, check, mount and grow in a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Display, IntoStaticStr)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum Filesystem {
    Ext4,
    Xfs,
}
