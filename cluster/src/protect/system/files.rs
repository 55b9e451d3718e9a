//! Decides which files of a server are copied, and which directories hold its old data.

use super::scripts;
use super::units::{ObservedUnit, is_named_by};
use cluster_api::hosts::is_below_any;
use cluster_config::accounts::FIRST_ORDINARY_ID;
use fsrepl::engine::mount::mountinfo::Mount;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// The patterns of the files that are not copied.
pub(super) const NODE_FILES: &[&str] = &[
    // The kernel and the boot loader.
    "/boot",
    "/dev",
    "/efi",
    "/lib/firmware",
    "/lib/modules",
    "/lost+found",
    "/proc",
    "/run",
    "/sys",
    "/usr/lib/firmware",
    "/usr/lib/modules",
    "/var/log/journal/*",
    // The data of services that cannot run in a system.
    "/snap",
    "/var/lib/containerd",
    "/var/lib/containers",
    "/var/lib/docker",
    "/var/lib/incus",
    "/var/lib/libvirt",
    "/var/lib/lx[cd]*",
    "/var/lib/machines",
    "/var/lib/nfs",
    "/var/lib/snapd",
    "/var/snap",
    // understudy and its keys.
    "/etc/apt/apt.conf.d/50understudy",
    "/etc/dpkg/dpkg.cfg.d/understudy",
    "/etc/understudy*",
    "/var/lib/understudy*",
    "/var/log/understudy-apps",
];

const DISK_FILE_SYSTEMS: &[&str] = &[
    "bcachefs", "btrfs", "ext2", "ext3", "ext4", "f2fs", "jfs", "reiserfs", "xfs", "zfs",
];
/// The file systems whose content a reboot would lose too, or that show other files.
const TRANSIENT_FILE_SYSTEMS: &[&str] = &[
    "devpts",
    "devtmpfs",
    "fuse.gvfsd-fuse",
    "fuse.portal",
    "nsfs",
    "proc",
    "ramfs",
    "sysfs",
    "tmpfs",
];

/// The jobs that maintain an operating system, and therefore run on the node too.
const SHARED_JOBS: &[&str] = &[
    "0anacron",
    "0hourly",
    "anacron",
    "apt-compat",
    "dpkg",
    "e2scrub_all",
    "logrotate",
    "man-db",
    "mdadm",
    "ntpsec",
    "popularity-contest",
    "zfsutils-linux",
];

/// The directories in which every subdirectory belongs to users or applications.
pub(super) const DATA_PARENTS: &[&str] = &["/", "/home", "/opt", "/srv", "/var", "/var/opt"];
/// The exceptions, which belong to the operating system or are examined entry by entry.
const SYSTEM_DIRECTORIES: &[&str] = &[
    "/bin",
    "/etc",
    "/home",
    "/lib",
    "/lib32",
    "/lib64",
    "/libx32",
    "/media",
    "/mnt",
    "/opt",
    "/root",
    "/sbin",
    "/srv",
    "/tmp",
    "/usr",
    "/var",
    "/var/backups",
    "/var/cache",
    "/var/crash",
    "/var/db",
    "/var/empty",
    "/var/lib",
    "/var/lib/dpkg",
    "/var/lib/private",
    "/var/lib/systemd",
    "/var/local",
    "/var/log",
    "/var/opt",
    "/var/spool",
    "/var/spool/cron",
    "/var/tmp",
];
/// The directories that the node shares with the applications.
pub(super) const MIXED_PARENTS: &[&str] = &["/mnt", "/var/lib", "/var/lib/private", "/var/spool"];

/// The treatment of the mounted file systems.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct MountChoices {
    pub copied: BTreeSet<PathBuf>,
    /// The mount points that are left out silently.
    pub transient: BTreeSet<PathBuf>,
    /// The mount points that cannot move, each with a predicate that says why.
    pub refused: Vec<(PathBuf, String)>,
}

/// Sorts the `mounts` that are not below one of the `excluded` paths.
pub(super) fn choose_mounts(mounts: &[Mount], excluded: &BTreeSet<PathBuf>) -> MountChoices {
    let is_disk = |mount: &Mount| {
        mount.mount_point.parent().is_none() || DISK_FILE_SYSTEMS.contains(&&*mount.fs_type)
    };
    let is_covered = |mount: &Mount| {
        let covers = |it: &Mount| it.parent == mount.id && it.mount_point == mount.mount_point;
        mounts.iter().any(|it| it.id != mount.id && covers(it))
    };
    let mut visible = Vec::from_iter(mounts.iter().filter(|mount| !is_covered(mount)));
    visible.retain(|mount| !is_below_any(&mount.mount_point, excluded));

    let mut choices = MountChoices::default();
    for mount in &visible {
        let path = mount.mount_point.clone();
        let original = visible.iter().find_map(|other| find_original(mount, other));
        if TRANSIENT_FILE_SYSTEMS.contains(&&*mount.fs_type) && !is_disk(mount) {
            choices.transient.insert(path);
        } else if !is_disk(mount) {
            let reason = format!("is a file system of type {}", mount.fs_type);
            choices.refused.push((path, reason));
        } else if let Some(original) = original.filter(|it| !is_below_any(it, excluded)) {
            let reason = format!("is a bind mount of {}", original.display());
            choices.refused.push((path, reason));
        } else {
            choices.copied.insert(path);
        }
    }
    choices
}

/// Returns the other path at which `other` shows the files of `mount`. Of two equal mounts, the
/// earlier is the original.
fn find_original(mount: &Mount, other: &Mount) -> Option<PathBuf> {
    if mount.device != other.device || (mount.root == other.root && mount.id <= other.id) {
        return None;
    }
    let inside = mount.root.strip_prefix(&other.root).ok()?;
    let original = PathBuf::from_iter(other.mount_point.join(inside).components());
    (original != mount.mount_point).then_some(original)
}

/// Returns true if the node keeps running `job`, because it is shared or named after a `kept` unit.
pub(super) fn is_job_of_node(job: &Path, kept: &BTreeSet<String>) -> bool {
    let name = job.file_name().unwrap_or_default().to_string_lossy();
    let is_listed = SHARED_JOBS.contains(&&*name) || kept.iter().any(|it| is_named_by(&name, it));
    is_listed && job.starts_with("/etc")
}

/// Returns true if `/etc/crontab` does more than run the directories of jobs.
pub(super) fn has_custom_jobs(crontab: &str) -> bool {
    let is_job = |line: &&str| line.starts_with(|c: char| c.is_ascii_digit() || "*@".contains(c));
    let mut jobs = crontab.lines().map(str::trim_start).filter(is_job);
    jobs.any(|line| !line.contains("run-parts"))
}

pub(super) fn is_unusable_shell(shell: &str) -> bool {
    shell.ends_with("/nologin") || shell.ends_with("/false")
}

pub(super) fn is_system_directory(path: &Path) -> bool {
    let is_listed = SYSTEM_DIRECTORIES.iter().any(|it| path == Path::new(it));
    is_listed || path.ends_with("lost+found")
}

/// A directory that may hold old data after the move.
#[derive(Clone, Debug, Default)]
pub struct Candidate {
    pub path: PathBuf,
    /// False if it needs evidence, because it is in one of the [`MIXED_PARENTS`] and is no home.
    pub is_data_by_place: bool,
    /// The owners of the directory and of its first entries.
    pub owner_ids: BTreeSet<u32>,
    pub packages: BTreeSet<String>,
}

/// The evidence with which a set of units claims directories.
#[derive(Debug, Default)]
pub struct Claims {
    user_ids: BTreeSet<u32>,
    names: BTreeSet<String>,
    /// The state directories and the programs.
    paths: BTreeSet<PathBuf>,
    packages: BTreeSet<String>,
}

impl Claims {
    pub(super) fn collect<'a>(units: impl IntoIterator<Item = &'a ObservedUnit>) -> Claims {
        let mut claims = Claims::default();
        for unit in units {
            let name = unit.stem().split('@').next().unwrap_or_default();
            claims.names.insert(name.to_owned());
            claims.user_ids.extend(&unit.user_ids);
            claims.names.extend(unit.packages.iter().cloned());
            claims.packages.extend(unit.packages.iter().cloned());
            claims.paths.extend(unit.properties.state_directories());
            let programs = unit.properties.list_programs();
            claims.paths.extend(programs.map(Path::to_owned));
        }
        claims.user_ids.remove(&0);
        claims
    }

    /// Adds the files that `units` have open, or that their commands name.
    pub(super) fn with_files_of<'a>(
        mut self,
        units: impl IntoIterator<Item = &'a ObservedUnit>,
    ) -> Claims {
        for unit in units {
            self.paths.extend(unit.files.iter().cloned());
            self.paths.extend(scripts::list_paths(&unit.commands));
        }
        self
    }

    /// Every login has processes in a shared unit, which is no claim of the node to its files.
    pub(super) fn without_people(mut self) -> Claims {
        self.user_ids.retain(|id| *id < FIRST_ORDINARY_ID);
        self
    }

    pub(super) fn covers(&self, candidate: &Candidate) -> bool {
        let name = candidate.path.file_name().unwrap_or_default();
        let is_inside = |path: &PathBuf| path.starts_with(&candidate.path);
        let packages = &candidate.packages;

        !self.user_ids.is_disjoint(&candidate.owner_ids)
            || self.names.contains(&*name.to_string_lossy())
            || self.paths.iter().any(is_inside)
            || (!packages.is_empty() && packages.is_subset(&self.packages))
    }
}
