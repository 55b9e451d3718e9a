//! The messages between an engine and its volume helpers. Both run the same executable, so the
//! messages need no compatibility between versions.

use crate::engine::control::api::{GrowRequest, VolumeStatus};
use crate::os::resolved_dir::{MountedInode, ResolvedDir, build_moved_error};
use fsrepl_types::report::{Failure, FailureKind};
use fsrepl_types::volume::VolumeOptions;
use serde::{Deserialize, Serialize};
use std::io;
use std::path::PathBuf;

/// The subcommand that makes the executable run as a volume helper.
pub(super) const COMMAND: &str = "volume-helper";

/// Describes a helper's volume. It is the first line of the helper's standard input.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct VolumeSpec {
    pub name: String,
    pub options: VolumeOptions,
    /// The canonical path of the replicated directory that holds the image.
    pub directory: PathBuf,
    /// The parent of `directory`, as the engine has resolved it.
    pub parent: MountedInode,
    /// The device node for the application.
    pub device: PathBuf,
    /// The directory of the helper's control socket.
    pub socket_directory: PathBuf,
    pub socket_name: String,
    /// The path to which a file system is moved if it gets mounted over the volume.
    pub relocation_path: PathBuf,
    /// An image in one of the module's default directories that no volume uses.
    pub orphaned_image: Option<PathBuf>,
}

impl VolumeSpec {
    /// Resolves the directory of the image. Fails unless it is the one that the engine uses.
    pub fn resolve_directory(&self) -> io::Result<ResolvedDir> {
        let dir = ResolvedDir::resolve(&self.directory)?;
        if !dir.look_up_parent()?.is_same_inode(&self.parent) {
            return Err(build_moved_error());
        }
        Ok(dir)
    }

    /// Returns the start of an error message, such as `cannot mount volume data`.
    pub fn describe_operation(&self, verb: &str) -> String {
        format!("cannot {verb} volume {}", self.name)
    }

    pub fn build_inactive_failure(&self) -> Failure {
        Failure::new(
            FailureKind::Refused,
            self.describe_operation("use"),
            "it is not attached, because the primary is starting or stopping",
            "try again",
        )
    }
}

/// A request to a helper.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(tag = "verb", content = "args", rename_all = "kebab-case")]
pub(super) enum HelperRequest {
    /// Creates the image.
    Create {},
    /// Attaches the device, and checks and mounts its file system, out of reach of other programs.
    Attach {},
    /// Makes the attached volume available at its mount point and its device node. Returns a
    /// [`ProbeReport`].
    Activate {},
    /// Returns a [`ProbeReport`]. It blocks while the file system is frozen, and fails if the
    /// volume has become unusable.
    Probe {},
    /// Writes the kernel's cached data to the image.
    Flush {},
    /// Returns a [`GrowResponse`](crate::engine::control::api::GrowResponse).
    Grow(GrowRequest),
    /// Flushes, unmounts and detaches the volume, even if it is in use. Returns an optional message
    /// for the operator.
    Deactivate {},
}

/// The state of an active volume.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct ProbeReport {
    pub status: VolumeStatus,
    /// The device number, as `major:minor`.
    pub device_number: String,
    /// True if the file system has no space or no inodes left.
    pub is_full: bool,
    /// The mount point, if another program has unmounted the file system from it.
    pub unmounted: Option<PathBuf>,
    /// The messages for the operator since the previous report.
    pub notices: Vec<String>,
}
