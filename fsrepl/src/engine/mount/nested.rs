//! Finds the file systems that are mounted inside a replicated directory or a volume, and store
//! their data only on this node. No request is sent to any of these file systems.

use super::attachments::is_replica_mount;
use super::mountinfo::{self, FUSE_FS_TYPE, Mount, OVERLAY_FS_TYPE};
use crate::apply::Exclude;
use crate::engine::options::DirectoryOptions;
use crate::limits::MOUNT_LAYER_DEPTH;
use crate::os::block_device::read_backing_file;
use std::path::{Path, PathBuf};

/// The file systems whose content would not survive a reboot either.
const VOLATILE_TYPES: &[&str] = &[
    "autofs",
    "binfmt_misc",
    "bpf",
    "cgroup",
    "cgroup2",
    "configfs",
    "debugfs",
    "devpts",
    "devtmpfs",
    "efivarfs",
    "fuse.lxcfs",
    "fusectl",
    "hugetlbfs",
    "mqueue",
    "nfsd",
    "nsfs",
    "proc",
    "pstore",
    "ramfs",
    "rpc_pipefs",
    "securityfs",
    "selinuxfs",
    "sysfs",
    "tmpfs",
    "tracefs",
];
/// The file systems whose content is on other hosts.
const NETWORK_TYPES: &[&str] = &[
    "ceph",
    "cifs",
    "fuse.glusterfs",
    "fuse.sshfs",
    "nfs",
    "nfs4",
    "smb3",
];
/// The overlay of rootless containers. The mount table does not show its layers.
const FUSE_OVERLAY_TYPE: &str = "fuse.fuse-overlayfs";

/// Returns the path at which the application uses `directory`, or `None` for a raw volume.
pub fn find_application_path(directory: &DirectoryOptions) -> Option<&Path> {
    match directory.volume {
        Some(_) => directory.volume_mount_point(),
        None => Some(&directory.path),
    }
}

/// Returns the mount points inside `directory` whose data would be missing after a failover. It
/// must be served by this node, and `table` must be this thread's mount table.
pub fn list_unreplicated_mounts(table: &[Mount], directory: &DirectoryOptions) -> Vec<PathBuf> {
    let id = find_application_path(directory).and_then(|path| mountinfo::mount_id_of(path).ok());
    // Another file system is visible for a moment if the replica has been unmounted by hand.
    let Some(replica) = table
        .iter()
        .find(|mount| Some(mount.id) == id)
        .filter(|mount| is_replica_mount(mount))
    else {
        return Vec::new();
    };
    let exclude = Exclude::new(&directory.exclude).unwrap_or_default();
    let mut found = select_unreplicated_mounts(table, replica, &exclude);
    found.retain(|path| {
        !path
            .strip_prefix(&replica.mount_point)
            .is_ok_and(|path| exclude.is_path_excluded(path))
    });
    found
}

fn select_unreplicated_mounts(table: &[Mount], replica: &Mount, exclude: &Exclude) -> Vec<PathBuf> {
    let is_replicated = |mount: &Mount, path: &Path| {
        let below_mount = path.strip_prefix(&mount.mount_point).unwrap_or(path);
        let in_file_system: PathBuf = mount.root.iter().chain(below_mount).collect();
        let in_replica = in_file_system.strip_prefix(&replica.root);
        (mount.device == replica.device)
            .then(|| !in_replica.is_ok_and(|path| exclude.is_content_excluded(path)))
    };
    let mut unvisited: Vec<&Mount> = table.iter().collect();
    let (mut parents, mut found) = (vec![replica.id], Vec::new());
    while let Some(parent) = parents.pop() {
        for mount in unvisited.extract_if(.., |mount| mount.parent == parent) {
            let path = &mount.mount_point;
            if has_local_data(table, &is_replicated, (mount, path), MOUNT_LAYER_DEPTH) {
                found.push(mount.mount_point.clone());
            } else if ![OVERLAY_FS_TYPE, FUSE_OVERLAY_TYPE].contains(&mount.fs_type.as_str()) {
                // The mounts inside an overlay are part of a container's configuration.
                parents.push(mount.id);
            }
        }
    }
    found
}

/// Returns true if writes to `path` on `mount` are stored persistently, but only on this node. Up
/// to `depth` overlays and loop devices are traced to the file system that stores them.
/// `is_replicated` returns `None` for a path that is not on the replica's file system.
fn has_local_data(
    table: &[Mount],
    is_replicated: &impl Fn(&Mount, &Path) -> Option<bool>,
    (mount, path): (&Mount, &Path),
    depth: usize,
) -> bool {
    if let Some(is_replicated) = is_replicated(mount, path) {
        return !is_replicated && !mount.read_only;
    }
    let fs_type = mount.fs_type.as_str();
    if mount.read_only
        || mount.superblock_read_only
        || [
            VOLATILE_TYPES,
            NETWORK_TYPES,
            &[FUSE_FS_TYPE, FUSE_OVERLAY_TYPE],
        ]
        .iter()
        .any(|types| types.contains(&fs_type))
    {
        return false;
    }
    let storage = match (fs_type, &mount.layers.upper) {
        (OVERLAY_FS_TYPE, Some(upper)) if upper.is_absolute() => Some(upper.clone()),
        // Container runtimes use paths that are relative to their storage.
        (OVERLAY_FS_TYPE, _) => return false,
        _ => read_backing_file(&mount.device),
    };
    storage
        .filter(|_| depth > 0)
        .and_then(|path| Some((mountinfo::find_containing_mount(table, &path)?, path)))
        .is_none_or(|(lower, path)| has_local_data(table, is_replicated, (lower, &path), depth - 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_mounts_with_persistent_local_data_are_selected() {
        let table = "\
            1 0 0:1 / / rw - btrfs x rw
            2 1 0:2 / /d rw - fuse.understudy x rw
            3 1 0:3 / /d/hidden rw - btrfs x rw
            4 2 0:1 /srv /d/bind rw - btrfs x rw
            5 2 0:1 /srv /d/read-only ro - btrfs x rw
            6 2 0:2 /self /d/self rw - fuse.understudy x rw
            7 6 0:7 / /d/self/shm rw - tmpfs x rw
            8 7 0:8 / /d/self/shm/disk rw - btrfs x rw
            9 2 0:9 / /d/merged rw - overlay x rw,lowerdir=/l,upperdir=/d/u
            10 9 0:1 /etc /d/merged/etc rw - btrfs x rw
            11 2 0:11 / /d/relative rw - overlay x rw,lowerdir=l,upperdir=u
            12 2 0:12 / /d/outside rw - overlay x rw,lowerdir=/d/l,upperdir=/u
            13 2 0:13 / /d/share rw - nfs4 x rw
            14 2 0:2 /cache /d/excluded-source rw - fuse.understudy x rw
            15 2 0:15 / /d/excluded-upper rw - overlay x rw,lowerdir=/l,upperdir=/d/cache/u";
        let table: Vec<_> = table
            .lines()
            .map(|line| mountinfo::parse_line(line.trim().as_bytes()).unwrap())
            .collect();
        let expected = [
            "/d/bind",
            "/d/outside",
            "/d/excluded-source",
            "/d/excluded-upper",
            "/d/self/shm/disk",
        ];
        let exclude = Exclude::new(&["/cache/**".to_owned()]).unwrap();
        let found = select_unreplicated_mounts(&table, &table[1], &exclude);
        assert_eq!(found, expected.map(PathBuf::from));
    }
}
