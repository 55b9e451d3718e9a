//! The settings of a block volume: a replicated directory that holds one disk image.

use crate::report::format_bytes;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use strum::{Display, EnumString, IntoStaticStr};

/// The name of the disk image in a volume's directory.
pub const IMAGE_FILE: &str = "image";
/// The size of a volume is a multiple of this.
const SIZE_ALIGNMENT: u64 = 4096;
const MAX_SIZE: u64 = 1 << 50;

/// The settings of one volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeOptions {
    /// The size in bytes with which the image is created.
    pub size: u64,
    /// The file system in the volume, or `None` for a raw device.
    pub filesystem: Option<Filesystem>,
    /// The directory on which the primary mounts `filesystem`.
    pub mount: Option<PathBuf>,
    /// Additional options for mount(8).
    pub mount_options: Vec<String>,
    /// If true, space is allocated on demand and freed by discard. Otherwise it is reserved.
    pub thin: bool,
    /// A directory whose content is copied into `filesystem` when the image is created.
    pub copy_from: Option<PathBuf>,
}

/// A file system that understudy can create, check, mount and grow in a volume.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Display, EnumString, IntoStaticStr,
)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum Filesystem {
    Ext4,
    Xfs,
}

impl Filesystem {
    /// The names in the configuration and on the command line.
    pub const CHOICES: [(&str, Filesystem); 2] =
        [("ext4", Filesystem::Ext4), ("xfs", Filesystem::Xfs)];
}

/// Returns the path of the block device that the primary provides for a volume.
pub fn device_path(module: &str, volume: &str) -> PathBuf {
    Path::new("/dev/understudy").join(module).join(volume)
}

/// Rounds a requested size up to a valid one.
pub fn align_size(bytes: u64) -> u64 {
    bytes.min(MAX_SIZE).next_multiple_of(SIZE_ALIGNMENT)
}

/// A size outside the range that a volume and its file system support.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the size must be between {} and {}", format_bytes(*.min), format_bytes(MAX_SIZE))]
pub struct InvalidSize {
    min: u64,
}

/// Checks that a volume of `bytes` can hold `filesystem` with a journal.
pub fn check_size(bytes: u64, filesystem: Option<Filesystem>) -> Result<(), InvalidSize> {
    let min = match filesystem {
        None => 1 << 20,
        Some(Filesystem::Ext4) => 16 << 20,
        Some(Filesystem::Xfs) => 300 << 20,
    };
    (min..=MAX_SIZE)
        .contains(&bytes)
        .then_some(())
        .ok_or(InvalidSize { min })
}
