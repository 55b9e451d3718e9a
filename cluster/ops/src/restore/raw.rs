//! Restores a volume without a mount point from the image in a backup. It writes through the
//! device, so the changes are replicated.

use super::module::ModuleControl;
use cluster_config::ReplicateConfig;
use fsrepl_tools::restore::{Target, open_file_in_source};
use fsrepl_types::report::{Failure, format_bytes};
use fsrepl_types::volume::{IMAGE_FILE, device_path};
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// The unit in which an image is compared with the device, in bytes.
const CHUNK: usize = 256 << 10;

/// The backup of a raw volume.
pub struct RawImage {
    pub volume: String,
    /// The directory of the volume's image on the nodes.
    pub directory: PathBuf,
    file: File,
    /// The size of the backup and the space that it occupies, in bytes.
    pub size: u64,
    pub allocated: u64,
}

/// Returns true if `table` is a volume without a mount point.
pub fn is_raw_volume(table: &ReplicateConfig) -> bool {
    table
        .volume
        .as_ref()
        .is_some_and(|volume| volume.mount.is_none())
}

impl RawImage {
    /// Opens the image of `table` in the backup at the canonical path `source`.
    pub fn open(source: &Path, table: &ReplicateConfig) -> io::Result<RawImage> {
        let target = Target {
            root: table.directory.clone(),
            path: IMAGE_FILE.into(),
        };
        let file = open_file_in_source(source, &target)?;
        let metadata = file.metadata()?;
        if metadata.len() == 0 {
            return Err(io::Error::other(format!(
                "the image of volume {} is empty",
                table.name
            )));
        }
        Ok(RawImage {
            volume: table.name.clone(),
            directory: target.root,
            size: metadata.len(),
            allocated: metadata.len().min(metadata.blocks() * 512),
            file,
        })
    }

    /// Opens the volume's device on the primary, unless it is in use or too small.
    pub fn open_device(&self, control: &ModuleControl<'_>) -> Result<File, Failure> {
        let (module, volume) = (&control.module.name, &self.volume);
        let path = device_path(module, volume);
        let open = || {
            let exclusive = rustix::fs::OFlags::EXCL.bits().cast_signed();
            let mut device = File::options()
                .read(true)
                .write(true)
                .custom_flags(exclusive)
                .open(&path)?;
            device.seek(SeekFrom::End(0)).map(|size| (device, size))
        };
        let (device, size) = open().map_err(|err| {
            let reason = format!("failed to open {}: {err}", path.display());
            control.refuse(&reason, "the stop script must release the device")
        })?;
        if size < self.size {
            let reason = format!(
                "volume {volume} has {}, but its backup has {}",
                format_bytes(size),
                format_bytes(self.size)
            );
            let hint = format!(
                "run `understudy volume grow {module} {volume} --size {}B`",
                self.size
            );
            return Err(control.refuse(&reason, &hint));
        }
        Ok(device)
    }

    /// Makes `device` equal to the image, followed by zeros. Only the chunks that differ are
    /// written, so that a thin volume stays thin. `report_progress` receives the bytes done and
    /// their total.
    pub fn write_to(
        &self,
        mut device: &File,
        report_progress: impl Fn(u64, u64),
    ) -> io::Result<()> {
        let total = device.seek(SeekFrom::End(0))?;
        let mut source = (&self.file).take(self.size).chain(io::repeat(0));
        let (mut wanted, mut found) = (vec![0; CHUNK], vec![0; CHUNK]);
        for offset in (0..total).step_by(CHUNK) {
            let length = (total - offset).min(CHUNK as u64) as usize;
            source.read_exact(&mut wanted[..length])?;
            // An unreadable chunk is what a restore is for.
            if device.read_exact_at(&mut found[..length], offset).is_err()
                || found[..length] != wanted[..length]
            {
                device.write_all_at(&wanted[..length], offset)?;
            }
            report_progress(offset, total);
        }
        if self.file.metadata()?.len() != self.size {
            return Err(io::Error::other("the size of the backup has changed"));
        }
        device.sync_all()
    }
}
