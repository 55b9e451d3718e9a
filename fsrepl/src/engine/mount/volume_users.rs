//! Finds the processes that keep a volume's file system in use: through any mount in any namespace,
//! through a mount that was lazily unmounted, or through an overlay.
//!
//! These processes get killed, so a doubtful one is omitted. The device then stays attached, which
//! the status reports.

use super::attachments::find_mount_point;
use super::holders::{self, Holder};
use super::mountinfo::{self, Mount, OVERLAY_FS_TYPE};
use crate::limits::MAX_LISTED_HOLDERS;
use crate::os::block_device::{format_device_number, format_device_of_file};
use crate::os::process::{find_proc_dir, is_root_process, list_other_pids};
use rustix::fs::{AtFlags, CWD, StatxFlags, statvfs, statx};
use rustix::io::Errno;
use std::collections::HashSet;
use std::ffi::CStr;
use std::fs;
use std::path::{Path, PathBuf};

/// The process name of a volume's helper, which keeps the file system open until it unmounts it.
pub(crate) const HELPER_PROCESS_NAME: &CStr = c"understudy-vol";

/// Returns the processes that have opened `node`, or use the file system on `device`
/// (`major:minor`).
pub fn find_users(device: &str, node: &Path) -> Vec<Holder> {
    let scan = UserScan::new(device);
    let is_helper = |user: &Holder| {
        user.command.as_bytes() == HELPER_PROCESS_NAME.to_bytes() && is_root_process(user.pid)
    };
    list_other_pids()
        .filter_map(|pid| scan.inspect_process(pid))
        .filter(|user| !is_helper(user))
        .take(MAX_LISTED_HOLDERS)
        .chain(holders::find_processes_using_dir(node))
        .collect()
}

/// Returns the devices of the overlays in this namespace that have a layer on `device`.
pub(super) fn list_overlays(device: &str) -> Vec<String> {
    let table = mountinfo::list_mounts().unwrap_or_default();
    select_overlays(&table, device, find_mount_point(device).as_deref())
}

/// The kernel shows layers only as the paths that were specified. They are therefore resolved in
/// the mounts that are older than the overlay, and never for an overlay of another namespace.
fn select_overlays(table: &[Mount], device: &str, mount_point: Option<&Path>) -> Vec<String> {
    let has_layer_on_device = |(index, overlay): &(usize, &Mount)| {
        let older = &table[..*index];
        let mut layers = overlay.layers.upper.iter().chain(&overlay.layers.lower);
        // A bind mount repeats the layers of its origin, which may be much older. In a container,
        // that can be the root file system, which every process uses.
        let is_origin = || {
            overlay.root == Path::new("/")
                && older.iter().all(|mount| mount.device != overlay.device)
                && !table.iter().any(|mount| {
                    mount.device == overlay.device && mount.mount_point == Path::new("/")
                })
        };
        // An upper layer is writable. If its path now leads to the volume's read-only cover, it is
        // in the volume, which has been detached.
        let is_on_detached_volume = || {
            overlay
                .layers
                .upper
                .iter()
                .filter_map(|layer| mountinfo::find_containing_mount(older, layer))
                .any(|mount| mount.read_only && Some(&*mount.mount_point) == mount_point)
        };
        let is_on_device = |layer: &PathBuf| {
            // Container runtimes shorten paths by making them relative to their storage, which also
            // holds the mount point.
            let path = if layer.is_absolute() {
                layer
            } else {
                &overlay.mount_point
            };
            mountinfo::find_containing_mount(older, path)
                .is_some_and(|mount| mount.device == device)
        };
        overlay.fs_type == OVERLAY_FS_TYPE
            && is_origin()
            && (layers.any(is_on_device) || is_on_detached_volume())
    };
    table
        .iter()
        .enumerate()
        .filter(has_layer_on_device)
        .map(|(_, overlay)| overlay.device.clone())
        .collect()
}

struct UserScan {
    /// The volume and its overlays.
    devices: HashSet<String>,
    /// The IDs of the overlays' mounts in all namespaces. A file in an overlay may report a device
    /// number that belongs to no mount.
    overlay_mounts: HashSet<u64>,
    program: Option<PathBuf>,
}

impl UserScan {
    fn new(device: &str) -> UserScan {
        let mut devices = HashSet::from_iter(list_overlays(device));
        let mut overlay_mounts = HashSet::new();
        if !devices.is_empty() {
            let mounts =
                holders::list_mount_namespaces().flat_map(|namespace| read_mount_table(&namespace));
            let overlays = mounts.filter(|mount| devices.contains(&mount.device));
            overlay_mounts.extend(overlays.map(|mount| mount.id));
        }
        devices.insert(device.to_owned());
        UserScan {
            devices,
            overlay_mounts,
            program: holders::current_executable(),
        }
    }

    fn inspect_process(&self, pid: u32) -> Option<Holder> {
        let process = find_proc_dir(pid);
        let how = holders::find_first_use(
            &process,
            self.program.as_deref(),
            |link| {
                self.is_on_volume(&process, &link)
                    .then(|| fs::read_link(&link).ok())?
            },
            |maps| holders::find_mapping(maps, |device, _| self.devices.contains(device)),
        )?;
        Some(Holder::from_pid(pid, how))
    }

    /// Examines the target of a `/proc` link. Its path is meaningless after a lazy unmount. Cached
    /// attributes are used, because an unrelated file may be on an unresponsive server.
    fn is_on_volume(&self, process: &Path, link: &Path) -> bool {
        match statx(CWD, link, AtFlags::STATX_DONT_SYNC, StatxFlags::MNT_ID) {
            Ok(file) => {
                self.devices.contains(&format_device_of_file(&file))
                    || self.overlay_mounts.contains(&file.stx_mnt_id)
            }
            Err(Errno::IO) => self.is_on_failed_volume(process, link),
            Err(_) => false,
        }
    }

    /// A failed XFS reports no attributes, and neither does an overlay on it. Its file system ID,
    /// which is the device number, is still available.
    fn is_on_failed_volume(&self, process: &Path, link: &Path) -> bool {
        let table = read_mount_table(process);
        let path = fs::read_link(link).unwrap_or_default();
        mountinfo::find_containing_mount(&table, &path)
            .is_some_and(|mount| self.devices.contains(&mount.device))
            || statvfs(link)
                .is_ok_and(|usage| self.devices.contains(&format_device_number(usage.f_fsid)))
    }
}

fn read_mount_table(process: &Path) -> Vec<Mount> {
    mountinfo::read_mountinfo(&process.join("mountinfo")).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlay_is_attributed_to_a_volume_only_by_its_layers() {
        let table = "\
            1 0 8:1 / / rw - ext4 x rw
            2 1 0:2 / /older rw - overlay x rw,lowerdir=/l,upperdir=/v/u
            3 1 7:9 / /v rw - ext4 x rw
            4 1 0:4 / /upper rw - overlay x rw,lowerdir=/l,upperdir=/v/u
            5 1 0:5 / /lower rw - overlay x ro,lowerdir=/l:/v/l
            6 3 0:6 / /v/merged rw - overlay x rw,lowerdir+=l,upperdir=u
            7 1 0:7 / /relative rw - overlay x rw,lowerdir=l,upperdir=v/u
            8 3 0:8 / /v/other rw - overlay x rw,lowerdir=/l,upperdir=/v2/u
            9 1 0:2 / /bind rw - overlay x rw,lowerdir=/l,upperdir=/v/u
            10 3 0:7 / /v/bind rw - overlay x rw,lowerdir=l,upperdir=v/u
            11 3 0:11 /etc /v/etc rw - overlay x rw,lowerdir=l,upperdir=u
            12 1 0:12 / / rw - overlay x rw,lowerdir=/l,upperdir=/v/u
            13 12 0:13 / /hidden rw - overlay x rw,lowerdir=/l,upperdir=/v/u";
        let table: Vec<_> = table
            .lines()
            .map(|line| mountinfo::parse_line(line.trim().as_bytes()).unwrap())
            .collect();
        assert_eq!(select_overlays(&table, "7:9", None), ["0:4", "0:5", "0:6"]);
    }
}
