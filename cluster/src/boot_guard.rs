//! Write-protects the directories and the mount points of the volumes at boot, long before the
//! daemon starts. `understudy-guard.service` runs it after the local file systems are mounted. It
//! also parks the cron jobs of the modules, and completes the move of a server into a system.
//!
//! A path whose file system is missing is protected when the mount table shows it. Other services
//! run by then and may have been faster, so the next engine scans such a directory for changes.

use crate::module::limits::{MAX_UNIT_PROPERTIES_BYTES, SYSTEMD_TIMEOUT};
use crate::module::process::CommandSpec;
use crate::module::systemd::Systemd;
use fsrepl::engine::mount::guard::ReadOnlyCover;
use fsrepl::engine::mount::guard::record::GuardRecord;
use fsrepl::engine::mount::mountinfo::{self, Mount, MountTableWatch};
use fsrepl::engine::mount::{self, attachments, scratch};
use fsrepl::engine::out_of_band::protect_replica;
use fsrepl::engine::records::registry::Registry;
use fsrepl::os::resolved_dir::ResolvedDir;
use fsrepl_types::report::Failure;
use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

/// The type of a mount that only triggers the real one.
const AUTOMOUNT_FS_TYPE: &str = "autofs";

/// A path that must be write-protected.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Target {
    Replica(PathBuf),
    /// The mount point of the volume whose image is in the directory `replica`.
    MountPoint {
        path: PathBuf,
        replica: PathBuf,
    },
}

impl Target {
    fn path(&self) -> &Path {
        match self {
            Target::Replica(path) | Target::MountPoint { path, .. } => path,
        }
    }
}

/// The progress of the protection.
struct BootGuard<'a> {
    state: &'a Path,
    /// True while systemd starts no ordinary service.
    is_early: bool,
    /// The mount points of the file systems that systemd has mounted or is about to mount.
    expected_mounts: Vec<PathBuf>,
    /// These are left to the daemon from now on.
    protected: BTreeSet<Target>,
}

/// Protects the paths that are recorded in the state directory `state`, and returns when none is
/// left. systemd continues the boot after the first attempt.
///
/// # Errors
/// The records or the mount table cannot be read, or systemd does not respond.
pub fn run(state: &Path) -> io::Result<()> {
    let watch = MountTableWatch::open()?;
    let mut guard = BootGuard {
        state,
        is_early: query_systemd(&["is-system-running"], &[])?.trim() == "initializing",
        expected_mounts: list_expected_mounts()?,
        protected: BTreeSet::new(),
    };

    // Later, the daemon may already have activated them.
    if guard.is_early
        && let Err(err) = crate::module::jobs::park_recorded(state)
    {
        tracing::error!(%err, "a module's cron job may run until the daemon starts");
    }

    if guard.is_early {
        settle_moved_server();
    }

    let mut is_complete = guard.protect_available_paths()?;
    guard.is_early = false;
    crate::notify_systemd_ready()?;
    crate::wait_for_systemd()?;

    while !is_complete {
        watch.wait_for_change()?;
        is_complete = guard.protect_available_paths()?;
    }
    Ok(())
}

/// A power cut may have interrupted the move of this server after its commit point.
fn settle_moved_server() {
    let failures = cluster_ops::protect::system::old_data::settle_recorded_move();
    for text in failures.unwrap_or_else(|err| vec![err.to_string()]) {
        tracing::error!("cannot complete the move of this server into its system: {text}");
    }
}

impl BootGuard<'_> {
    /// Returns true if no path is left.
    fn protect_available_paths(&mut self) -> io::Result<bool> {
        let table = mountinfo::list_mounts()?;
        let mut is_complete = true;

        // `unguard` or `release` may have changed the records since the previous attempt.
        for target in list_targets(self.state)? {
            if self.protected.contains(&target) {
                continue;
            }
            match self.protect(&target, &table) {
                Ok(true) => {
                    self.protected.insert(target);
                }
                Ok(false) => is_complete = false,
                Err(failure) => {
                    tracing::error!(%failure, "the path stays writable until the daemon starts");
                    is_complete = false;
                }
            }
        }
        Ok(is_complete)
    }

    /// Returns false if the file system of `target` is missing, or has no replica yet.
    fn protect(&self, target: &Target, table: &[Mount]) -> Result<bool, Failure> {
        let Some(dir) = self.resolve_if_mounted(target.path(), table) else {
            return Ok(false);
        };
        if has_own_mount(dir.path()) {
            return Ok(true);
        }

        match target {
            Target::Replica(_) if mount::has_identity_file(&dir) => {
                protect_replica(&dir, self.is_early)?
            }
            // Before a volume's first start, its mount point may be in use.
            Target::MountPoint { replica, .. } if self.is_registered(replica, table)? => {
                ReadOnlyCover::attach_missing(&dir)?
            }
            _ => return Ok(false),
        }
        tracing::info!("{} is write-protected", dir.path().display());
        Ok(true)
    }

    fn resolve_if_mounted(&self, path: &Path, table: &[Mount]) -> Option<ResolvedDir> {
        if is_awaiting_mount(path, &self.expected_mounts, table) {
            return None;
        }
        // A symbolic link may lead to another file system.
        let dir = ResolvedDir::resolve(path).ok()?;
        Some(dir).filter(|dir| !is_awaiting_mount(dir.path(), &self.expected_mounts, table))
    }

    /// Returns true if `path` has become a replica, even if its disk is missing now.
    fn is_registered(&self, path: &Path, table: &[Mount]) -> Result<bool, Failure> {
        let dir = self.resolve_if_mounted(path, table);
        let canonical = dir.as_ref().map_or(path, ResolvedDir::path);
        Ok(Registry::new(self.state).lookup(canonical)?.is_some())
    }
}

/// Returns the paths of all modules that are guarded. A damaged record affects no other module.
fn list_targets(state: &Path) -> io::Result<Vec<Target>> {
    let mut targets = Vec::new();
    for module in GuardRecord::list_modules(state)? {
        let record = match GuardRecord::load(state, &module) {
            Ok(Some(record)) if record.is_on => record,
            Ok(_) => continue,
            Err(err) => {
                tracing::error!(
                    module,
                    %err,
                    "cannot read the module's paths, which stay writable until the daemon starts"
                );
                continue;
            }
        };
        for directory in record.directories {
            let replica = directory.path;
            targets.push(Target::Replica(replica.clone()));
            if let Some(path) = directory.mount_point {
                targets.push(Target::MountPoint { path, replica });
            }
        }
    }
    Ok(targets)
}

/// Returns true if `path` is already protected or served.
fn has_own_mount(path: &Path) -> bool {
    mount::has_protective_read_only_mount(path)
        || mount::has_engine_mount(path)
        || scratch::is_mounted(path)
        || attachments::find_mounted_volume(path).is_some()
}

/// Returns true if a file system is yet to be mounted on `path` or on one of its parents.
///
/// That mount would hide a cover, and systemd would take a cover on its mount point for the mount
/// itself. Accessing an automount point could also block the boot until the network is up.
fn is_awaiting_mount(path: &Path, expected_mounts: &[PathBuf], table: &[Mount]) -> bool {
    let is_mounted = |mount_point: &Path| {
        table
            .iter()
            .any(|mount| mount.mount_point == mount_point && mount.fs_type != AUTOMOUNT_FS_TYPE)
    };
    let automounts = table
        .iter()
        .filter(|mount| mount.fs_type == AUTOMOUNT_FS_TYPE)
        .map(|mount| &mount.mount_point);

    expected_mounts
        .iter()
        .chain(automounts)
        .any(|mount_point| path.starts_with(mount_point) && !is_mounted(mount_point))
}

/// Returns the mount points of the mount units that are active or have a job.
fn list_expected_mounts() -> io::Result<Vec<PathBuf>> {
    let output = query_systemd(&["show", "--property=Where"], &["*.mount"])?;
    let paths = output
        .lines()
        .filter_map(|line| line.strip_prefix("Where="))
        .filter(|path| !path.is_empty());
    Ok(paths.map(PathBuf::from).collect())
}

/// Returns the output of `systemctl`, whose exit status may be part of the answer. It is empty on
/// a host with another init system.
fn query_systemd(verb: &[&str], units: &[&str]) -> io::Result<String> {
    let Some(systemd) = Systemd::detect() else {
        return Ok(String::new());
    };
    let command = CommandSpec::new(systemd.build_systemctl_command(verb, units));
    let result = command
        .run_with_output_limit(None, SYSTEMD_TIMEOUT, MAX_UNIT_PROPERTIES_BYTES)
        .map_err(io::Error::other)?;
    if result.exit.is_none() {
        return Err(io::Error::other("systemctl has timed out"));
    }
    Ok(result.output)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build_mount(mount_point: &str, fs_type: &str) -> Mount {
        Mount {
            id: 0,
            parent: 0,
            device: String::new(),
            root: "/".into(),
            mount_point: mount_point.into(),
            read_only: false,
            attributes: 0,
            superblock_read_only: false,
            fs_type: fs_type.into(),
            source: PathBuf::new(),
            layers: mountinfo::OverlayLayers::default(),
        }
    }

    #[test]
    fn path_waits_for_the_file_systems_that_will_contain_it() {
        let expected = ["/", "/srv/late"].map(PathBuf::from);
        let mut table = vec![build_mount("/", "ext4"), build_mount("/auto", "autofs")];
        let late = ["/srv/late", "/srv/late/data", "/auto/data"].map(Path::new);

        for path in late {
            assert!(is_awaiting_mount(path, &expected, &table), "{path:?}");
        }
        for path in ["/srv", "/srv/later"].map(Path::new) {
            assert!(!is_awaiting_mount(path, &expected, &table), "{path:?}");
        }

        table.extend([build_mount("/srv/late", "xfs"), build_mount("/auto", "xfs")]);
        for path in late {
            assert!(!is_awaiting_mount(path, &expected, &table), "{path:?}");
        }
    }
}
