//! The volume of a pair of guests, and the check of its image by the host's kernel and fsck.

use crate::hosts::Host;
use std::path::{Path, PathBuf};

/// The mount point of the volume on the primary.
pub const VOLUME_MOUNT: &str = "/disk/volume";

/// The file system inside a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Filesystem {
    Ext4,
    Xfs,
}

/// The parameters of a volume.
#[derive(Clone, Copy, Debug)]
pub struct Volume {
    pub filesystem: Filesystem,
    pub size_mib: u64,
    pub is_thin: bool,
}

impl Volume {
    /// Returns the options of `understudy mount` for this volume.
    pub fn mount_options(&self) -> String {
        format!(
            "--volume {}MiB --filesystem {} --mount-point {VOLUME_MOUNT}{}",
            self.size_mib,
            self.filesystem.as_str(),
            if self.is_thin { " --thin" } else { "" }
        )
    }
}

impl Filesystem {
    /// Returns the kernel's name of the file system.
    pub fn as_str(self) -> &'static str {
        match self {
            Filesystem::Ext4 => "ext4",
            Filesystem::Xfs => "xfs",
        }
    }

    /// Returns the groups of kernel modules that a guest needs for such a volume.
    pub fn required_modules(self) -> &'static [&'static str] {
        match self {
            Filesystem::Ext4 => &["loop"],
            Filesystem::Xfs => &["loop", "xfs"],
        }
    }

    /// Returns the programs that the engine runs for such a volume.
    pub fn required_tools(self) -> Vec<PathBuf> {
        let names: &[&str] = match self {
            Filesystem::Ext4 => &["mkfs.ext4", "e2fsck", "resize2fs"],
            Filesystem::Xfs => &["mkfs.xfs", "xfs_growfs"],
        };
        names
            .iter()
            .map(|name| Path::new("/usr/sbin").join(name))
            .chain(["/bin/mount".into()])
            .collect()
    }

    /// Mounts `image` on `host`, calls `inspect` with its root, and then asserts that fsck finds no
    /// error. The mount replays the journal and thus modifies the image. Nothing is repaired.
    pub fn inspect_image<T>(
        self,
        host: &Host,
        image: &Path,
        inspect: impl FnOnce(&Path) -> T,
    ) -> T {
        let mount_point = host.dir.join("volume");
        std::fs::create_dir_all(&mount_point).expect("create a mount point");
        let options = match self {
            Filesystem::Ext4 => "-oloop",
            Filesystem::Xfs => "-oloop,nouuid",
        };
        host.run([Path::new("mount"), Path::new(options), image, &mount_point]);
        let result = inspect(&host.path_from_test_process(&mount_point));
        host.run([Path::new("umount"), &mount_point]);
        if let Some(report) = self.find_damage(host, image) {
            panic!("the volume on {} is damaged:\n{report}", host.name);
        }
        result
    }

    /// Runs a full, read-only fsck. Returns its output if it reports damage.
    pub fn find_damage(self, host: &Host, image: &Path) -> Option<String> {
        let program = match self {
            Filesystem::Ext4 => "e2fsck",
            Filesystem::Xfs => "xfs_repair",
        };
        let output = host.try_run([Path::new(program), Path::new("-fn"), image]);
        let report = [output.stdout, output.stderr].concat();
        let report = String::from_utf8_lossy(&report).into_owned();
        (!output.status.success() && !has_only_incomplete_attributes(&report)).then_some(report)
    }
}

/// Returns true if `xfs_repair -n` has finished, and has found nothing but incomplete extended
/// attributes. XFS replaces a large attribute in several transactions, so a crash leaves such an
/// entry on a local disk too. The kernel ignores it.
fn has_only_incomplete_attributes(report: &str) -> bool {
    const ROUTINE: [&str; 7] = [
        "Phase ",
        "        - ",
        "No modify flag set",
        "Cannot get host filesystem geometry",
        "Repair may fail if there is a sector size mismatch",
        "the image and the host filesystem",
        "would clear attr fork",
    ];
    const CONSEQUENCES: [&str; 4] = [
        "attribute entry ",
        "problem with attribute contents ",
        "bad nblocks ",
        "bad anextents ",
    ];
    let parse_inode = |line: &str| -> Option<u64> {
        let (_, rest) = line.split_once(" inode ")?;
        rest.split([' ', ',']).next()?.parse().ok()
    };
    let incomplete = report
        .lines()
        .filter(|line| line.ends_with(" is INCOMPLETE"));
    let inodes = Vec::from_iter(incomplete.filter_map(parse_inode));
    let is_expected = |line: &str| {
        let starts_with = |prefix: &&str| line.starts_with(prefix);
        ROUTINE.iter().any(starts_with)
            || CONSEQUENCES.iter().any(starts_with)
                && parse_inode(line).is_some_and(|inode| inodes.contains(&inode))
    };
    !inodes.is_empty() && report.contains("Phase 7") && report.lines().all(is_expected)
}
