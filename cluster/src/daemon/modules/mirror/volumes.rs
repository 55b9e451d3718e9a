//! The daemon's part in block volumes: it creates their default directories and stops their users.
//! The engine attaches and mounts them.

use cluster_config::{Module, ReplicateConfig, default_volume_directory};
use fsrepl::engine::mount::holders::Holder;
use fsrepl::engine::mount::volume_users::find_users;
use fsrepl::engine::mount::{self, attachments, volume};
use fsrepl::engine::options::DirectoryOptions;
use fsrepl::os::process::{ProcessIdentity, signal_process};
use fsrepl_types::volume::device_path;
use rustix::process::Signal;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

const SEARCH_BY_ALL: u32 = 0o111;

/// Creates the missing image directories, or the internal directory of a mirror without data,
/// inside the state directory `state`. A directory elsewhere is left to the operator, because its
/// disk may not be mounted.
pub(super) fn create_default_directories(
    module: &str,
    directories: &[DirectoryOptions],
    state: &Path,
) {
    let state = std::path::absolute(state).unwrap_or_else(|_| state.to_owned());
    let internal = state.join(ReplicateConfig::for_dataless_module(module).directory);
    for directory in directories {
        let path = &directory.path;
        let is_image = directory.volume.is_some() && path.starts_with(&state);
        if (is_image || *path == internal) && !mount::has_engine_mount(path) {
            // The caller opens the directory next, and reports if it is missing.
            let _ = create_private_directory(path);
        }

        let default = state.join(default_volume_directory(module, &directory.name));
        if *path == default || *path == internal {
            let parents = path.ancestors().skip(1);
            for parent in parents.take_while(|parent| *parent != state) {
                if let Err(err) = allow_search(parent) {
                    tracing::warn!(%err, path = %parent.display(), "failed to allow searching");
                }
            }
        }
    }
}

/// Creates `path` for root alone. Its missing parents get the usual mode.
fn create_private_directory(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    fs::DirBuilder::new().mode(0o700).create(path)
}

/// Lets all users pass through `parent`, which earlier versions made private. The directory below
/// it is a mount point, and a monitoring agent reports every mount point that it cannot reach.
fn allow_search(parent: &Path) -> io::Result<()> {
    let mode = fs::metadata(parent)?.permissions().mode();
    if mode & SEARCH_BY_ALL == SEARCH_BY_ALL {
        return Ok(());
    }
    fs::set_permissions(parent, Permissions::from_mode(mode | SEARCH_BY_ALL))
}

/// The volumes that a running engine had attached when this value was created.
pub(super) struct AttachedVolumes {
    /// The device node and the `major:minor` number of each volume.
    devices: Vec<(PathBuf, String)>,
}

impl AttachedVolumes {
    pub fn find(module: &Module) -> AttachedVolumes {
        let devices = module
            .volume_devices()
            .into_iter()
            .filter_map(|node| volume::read_device_number(&node).map(|number| (node, number)))
            .collect();
        AttachedVolumes { devices }
    }

    fn iter_remaining(&self) -> impl Iterator<Item = &(PathBuf, String)> {
        self.devices
            .iter()
            .filter(|(node, number)| volume::read_device_number(node).as_ref() == Some(number))
    }

    pub fn is_any_attached(&self) -> bool {
        self.iter_remaining().next().is_some()
    }

    pub fn find_users(&self) -> impl Iterator<Item = Holder> {
        self.iter_remaining()
            .flat_map(|(node, number)| find_users(number, node))
    }
}

/// The device nodes and the users of the volumes of an engine that has exited without a clean stop.
pub(super) struct VolumeLeftovers {
    nodes: Vec<PathBuf>,
    users: Vec<(ProcessIdentity, Holder)>,
}

impl VolumeLeftovers {
    /// Call this before the stale mounts are removed, which makes their users untraceable.
    pub fn find(module: &str, directories: &[DirectoryOptions]) -> VolumeLeftovers {
        let (mut nodes, mut users) = (Vec::new(), Vec::new());
        for directory in directories
            .iter()
            .filter(|directory| directory.volume.is_some())
        {
            let node = device_path(module, &directory.name);
            let devices = attachments::list_devices(directory);
            users.extend(devices.iter().flat_map(|device| find_users(device, &node)));
            nodes.push(node);
        }
        let identify = |user: Holder| Some((ProcessIdentity::from_pid(user.pid)?, user));
        let users = users
            .into_iter()
            .filter(|user| user.pid != 1)
            .filter_map(identify)
            .collect();
        VolumeLeftovers { nodes, users }
    }

    /// Kills the users, which would keep the loop devices attached, and removes the stale nodes.
    /// The engine must be known to be dead.
    pub fn remove(self) {
        for (process, user) in self.users {
            tracing::warn!("killing {user}: it is using a volume whose engine has exited");
            signal_process(process, Signal::KILL);
        }
        for node in &self.nodes {
            volume::remove_stale_node(node);
        }
    }
}
