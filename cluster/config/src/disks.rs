//! Detects replicated directories whose disk is not mounted.

use super::check::{ConfigFinding, Severity};
use super::{Module, NodeConfig};
use fsrepl::engine::mount::{has_engine_mount, mountinfo, scratch};
use fsrepl::engine::offline::OfflineReplica;
use fsrepl_types::report::FailureKind;
use std::path::{Path, PathBuf};

/// Checks the disks of the modules that run on `node`, against the replicas that are registered in
/// the state directory `state` and against `/etc/fstab`. Nothing is changed.
pub fn check_disks(modules: &[Module], node: &NodeConfig, state: &Path) -> Vec<ConfigFinding> {
    let fstab = std::fs::read("/etc/fstab").unwrap_or_default();
    let mounts = mountinfo::list_mounts().unwrap_or_default();
    let mounted: Vec<PathBuf> = mounts.into_iter().map(|mount| mount.mount_point).collect();
    let mut findings = Vec::new();
    for module in modules
        .iter()
        .filter(|module| module.nodes.contains(&node.id))
    {
        let mut add = |severity: Severity, text: String, hint: String| {
            findings.push(ConfigFinding {
                severity,
                subject: format!("module {}", module.name),
                text,
                hint,
            });
        };
        let directories = module.directory_options();
        let paths: Vec<_> = directories.iter().map(|dir| dir.path.clone()).collect();
        // Only root can look below a scratch layer.
        let mut failures = scratch::run_below(&paths, || {
            OfflineReplica::probe(&module.name, &directories, state)
        })
        .unwrap_or_default();
        // An engine that has started meanwhile hides the metadata.
        if directories
            .iter()
            .any(|directory| has_engine_mount(&directory.path))
        {
            continue;
        }
        // The other kinds are I/O errors, which are no evidence of a missing disk.
        failures.retain(|failure| failure.kind == FailureKind::Refused);
        for failure in failures {
            add(Severity::Error, failure.without_hint(), failure.hint);
        }
        for directory in &directories {
            if let Some(mount_point) = find_unmounted_entry(&fstab, &mounted, &directory.path) {
                let text = format!(
                    "{} belongs on the file system that /etc/fstab lists for {}, which is not \
                     mounted",
                    directory.path.display(),
                    mount_point.display()
                );
                let hint = "mount it, or remove the entry if it is obsolete".to_owned();
                add(Severity::Warning, text, hint);
            }
        }
    }
    findings
}

/// Returns a mount point in `fstab` that contains `directory` and is not among `mounted`.
fn find_unmounted_entry(fstab: &[u8], mounted: &[PathBuf], directory: &Path) -> Option<PathBuf> {
    let resolve =
        |path: &Path| mountinfo::canonicalize_mount_point(path).unwrap_or_else(|_| path.to_owned());
    let resolved = resolve(directory);
    fstab
        .split(|&byte| byte == b'\n')
        .filter_map(parse_mount_point)
        // In a chroot, the mount table lacks the root directory.
        .filter(|entry| entry.parent().is_some())
        // Filter before resolving, because an unrelated entry may be a hung network mount.
        .filter(|entry| directory.starts_with(entry) || resolved.starts_with(entry))
        .find(|entry| !mounted.contains(&resolve(entry.as_path())))
}

/// Returns the mount point of a line of `fstab`, or `None` for a comment or an empty line.
fn parse_mount_point(line: &[u8]) -> Option<PathBuf> {
    let mut fields = line
        .split(|byte| byte.is_ascii_whitespace())
        .filter(|field| !field.is_empty());
    let (source, target) = (fields.next()?, fields.next()?);
    (!source.starts_with(b"#")).then(|| mountinfo::unescape_path(target))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_unmounted_fstab_entry_above_directory() {
        let fstab = b"# /no/db ext4\n\
            UUID=1 / ext4 defaults 0 1\n\
            /dev/sdb\t/no/my\\040disk/  xfs nofail\n\
            /dev/sdc /no/wal ext4\n\
            /dev/sdd none swap sw\n";
        let mounted = [PathBuf::from("/no/wal")];
        let find = |directory: &str| find_unmounted_entry(fstab, &mounted, Path::new(directory));
        assert_eq!(find("/no/my disk/data"), Some(PathBuf::from("/no/my disk")));
        for directory in ["/no/db", "/no/wal", "/no/my disk2"] {
            assert_eq!(find(directory), None, "{directory}");
        }
    }
}
