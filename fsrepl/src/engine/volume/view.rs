//! Attaches and mounts the frozen image of a volume for a backup command.

use super::filesystem;
use super::loop_device::LoopDevice;
use crate::objects::RESTORE_DIR;
use fsrepl_types::volume::{IMAGE_FILE, VolumeOptions};
use rustix::fd::AsFd;
use rustix::fs::{Mode, OFlags, openat};
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

/// A volume in the mount namespace of a backup.
pub(crate) struct VolumeView {
    device: LoopDevice,
    mount_point: Option<PathBuf>,
}

impl VolumeView {
    /// Attaches the image in `directory`, creates the device node `node`, and mounts the volume's
    /// file system read-only. The image must be writable, because the mount replays the journal.
    pub fn attach(
        directory: impl AsFd,
        node: &Path,
        options: &VolumeOptions,
    ) -> io::Result<VolumeView> {
        let flags = OFlags::RDWR | OFlags::DIRECT | OFlags::CLOEXEC;
        let image = File::from(openat(directory, IMAGE_FILE, flags, Mode::empty())?);
        // Leave the volume's usual device number free for a promotion.
        let device = LoopDevice::attach(&image, &node.join("backup"))?;
        let mut view = VolumeView {
            device,
            mount_point: None,
        };
        match view.mount(node, options) {
            Ok(()) => Ok(view),
            Err(err) => {
                view.detach();
                Err(err)
            }
        }
    }

    fn mount(&mut self, node: &Path, options: &VolumeOptions) -> io::Result<()> {
        self.device.create_node(node)?;
        if let (Some(kind), Some(path)) = (options.filesystem, &options.mount) {
            filesystem::mount(kind, &self.device, path, &["ro", "nosuid", "nodev"])?;
            self.mount_point = Some(path.clone());
            // The files that a restore has replaced do not belong in a backup.
            let preserved = path.join(RESTORE_DIR);
            if preserved
                .symlink_metadata()
                .is_ok_and(|metadata| metadata.is_dir())
            {
                mount(
                    "understudy",
                    preserved,
                    "tmpfs",
                    MountFlags::RDONLY,
                    c"mode=700",
                )?;
            }
        }
        Ok(())
    }

    /// Unmounts the file system and removes the device.
    pub fn detach(self) {
        if let Some(path) = &self.mount_point {
            let _ = unmount(path, UnmountFlags::DETACH);
        }
        self.device.remove();
    }
}
