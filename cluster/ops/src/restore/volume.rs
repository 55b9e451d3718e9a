//! Repairs or replaces the file system of a volume. Both write through its device, so they are
//! replicated.

use super::module::ModuleControl;
use fsrepl::engine::options::EngineResult;
use fsrepl::engine::volume::{format_filesystem, repair_filesystem};
use fsrepl_types::report::{Failure, FailureKind};
use fsrepl_types::volume::{Filesystem, device_path};
use serde_json::Value;
use std::fs::File;
use std::io;
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::{Path, PathBuf};

/// A volume with a mounted file system.
pub struct Volume<'a> {
    control: &'a ModuleControl<'a>,
    name: &'a str,
    filesystem: Filesystem,
    pub mount: &'a Path,
    /// The size of the image in bytes.
    size: u64,
}

impl<'a> Volume<'a> {
    pub fn find(control: &'a ModuleControl<'a>, name: &'a str) -> Result<Volume<'a>, Failure> {
        let find = || {
            let table = control
                .module
                .replicate
                .iter()
                .find(|table| table.name == name)?;
            let options = table.volume.as_ref()?;
            Some(Volume {
                control,
                name,
                filesystem: options.filesystem?,
                mount: options.mount.as_deref()?,
                size: table.read_image_size().unwrap_or(options.size),
            })
        };
        let volume = find().ok_or_else(|| {
            let reason = format!("it has no volume {name} with a mount point");
            control
                .operation
                .fail(FailureKind::Usage, reason, "see `understudy volume list`")
        })?;
        if control.fetch_status()?.is_mirror_before_first_sync() {
            return Err(control.refuse(
                "its volumes have not been created yet",
                "start the module first",
            ));
        }
        Ok(volume)
    }

    fn device(&self) -> PathBuf {
        device_path(&self.control.module.name, self.name)
    }

    /// Returns a lower bound for the bytes that fit into a new file system.
    pub fn estimate_capacity(&self) -> u64 {
        // The inode tables, the reserve and the journal; and the log of at least 64 MiB.
        let (percent, fixed) = match self.filesystem {
            Filesystem::Ext4 => (85, 8 << 20),
            Filesystem::Xfs => (95, 96 << 20),
        };
        (self.size / 100 * percent).saturating_sub(fixed)
    }

    /// Gives the `lost+found` of a new file system to the owner of `source`, whose tools must be
    /// able to read the whole tree. Call it while root still owns the mount point.
    pub fn assign_lost_and_found(&self, source: &Path) -> io::Result<()> {
        let owner = source.metadata()?;
        match self.filesystem {
            Filesystem::Ext4 => lchown(
                self.mount.join("lost+found"),
                Some(owner.uid()),
                Some(owner.gid()),
            ),
            Filesystem::Xfs => Ok(()),
        }
    }

    pub fn describe_repair(&self) -> String {
        format!(
            "check the file system of volume {}, and repair it, which may DELETE damaged files",
            self.name
        )
    }

    pub fn describe_format(&self) -> String {
        format!(
            "DELETE everything in volume {}, and forget how to undo earlier restores",
            self.name
        )
    }

    /// Returns true if errors were corrected. The tool's report is a warning.
    pub fn repair(&self) -> Result<bool, Failure> {
        let operation = self.control.operation;
        operation.begin_step(format!("checking volume {}", self.name), Value::Null);
        let report = repair_filesystem(self.filesystem, &self.device()).map_err(|err| {
            let hint = format!(
                "repair {} by hand, or restore a backup with --reformat",
                self.device().display()
            );
            operation.fail(FailureKind::Failed, err.to_string(), &hint)
        })?;
        Ok(report.map(|report| operation.warn(report)).is_some())
    }

    pub fn format(&self) -> EngineResult {
        let operation = self.control.operation;
        operation.begin_step(format!("formatting volume {}", self.name), Value::Null);
        File::open(self.device())
            .and_then(|device| format_filesystem(self.filesystem, &device, false))
            .map_err(|err| operation.fail(FailureKind::Failed, err.to_string(), ""))
    }
}
