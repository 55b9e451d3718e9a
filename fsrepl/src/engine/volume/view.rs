//! Attaches and mounts the frozen image of a volume for a backup command.

use super::loop_device::LoopDevice;
use super::{filesystem, image};
use crate::objects::RESTORE_DIR;
use crate::objects::trees::open_directory;
use crate::os::resolved_dir::ResolvedDir;
use crate::os::sys::{fd_path, to_cstring};
use fsrepl_types::volume::VolumeOptions;
use rustix::fd::AsFd;
use rustix::fs::OFlags;
use rustix::mount::{MountFlags, UnmountFlags, mount};
use std::io;
use std::path::Path;

/// A volume in the mount namespace of a backup.
pub struct VolumeView {
    device: LoopDevice,
    mount_point: Option<ResolvedDir>,
}

impl VolumeView {
    /// Attaches the image in `directory`, creates the device node `node`, and mounts the volume's
    /// file system read-only. The image must be writable, because the mount replays the journal.
    pub fn attach(
        directory: impl AsFd,
        node: &Path,
        options: &VolumeOptions,
    ) -> io::Result<VolumeView> {
        let image = image::open(directory, OFlags::RDWR | OFlags::DIRECT)?;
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
            let dir = ResolvedDir::resolve(path)?;
            filesystem::mount(kind, &self.device, &dir, &["ro", "nosuid", "nodev"])?;
            let root = self.mount_point.insert(dir).open_for_mount()?;
            // The files that a restore has replaced do not belong in a backup.
            if let Ok(preserved) = open_directory(root, &to_cstring(RESTORE_DIR.as_ref())?) {
                mount(
                    "understudy",
                    fd_path(&preserved),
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
        if let Some(dir) = &self.mount_point {
            let _ = dir.unmount(UnmountFlags::DETACH);
        }
        self.device.remove();
    }
}
