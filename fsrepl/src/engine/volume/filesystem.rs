//! Creates, checks, mounts and grows the file system in a volume, with the distribution's tools.

use super::loop_device::LoopDevice;
use crate::limits::TOOL_OUTPUT_CHARS;
use crate::objects::trees::open_directory;
use crate::os::resolved_dir::ResolvedDir;
use crate::os::selinux::{Label, run_in_own_domain};
use crate::preserve::conflict_copy::LOST_FOUND;
use fsrepl_types::volume::Filesystem;
use std::fs::{self, File};
use std::io;
use std::os::fd::BorrowedFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

/// The directories that are searched after `PATH`, which may lack them under `su` or cron.
const SYSTEM_DIRECTORIES: [&str; 4] = ["/usr/sbin", "/usr/bin", "/sbin", "/bin"];
/// The directory that a tool has as its standard input. Without the dot, move_mount(2) would not
/// follow the link.
const STDIN_DIRECTORY: &str = "/proc/self/fd/0/.";

/// The features of a new ext4, all of which Linux 5.12 and e2fsprogs 1.43 support. `none` discards
/// those of `mke2fs.conf`.
const EXT4_FEATURES: &str = "none,has_journal,ext_attr,resize_inode,dir_index,filetype,extent,\
                             64bit,flex_bg,sparse_super,large_file,huge_file,dir_nlink,\
                             extra_isize,metadata_csum";
/// The features of XFS that Linux 5.12 lacks: how `mkfs.xfs` reports each, and the option that
/// disables it.
const RECENT_XFS_FEATURES: &[(&str, [&str; 2])] = &[
    ("nrext64=1", ["-i", "nrext64=0"]),
    ("exchange=1", ["-i", "exchange=0"]),
    ("parent=1", ["-n", "parent=0"]),
    ("metadir=1", ["-m", "metadir=0"]),
];

/// Returns the package that provides the tools for `filesystem`, if one of them is missing.
pub(super) fn find_missing_package(filesystem: Filesystem) -> Option<&'static str> {
    let (package, tools): (_, &[&str]) = match filesystem {
        Filesystem::Ext4 => ("e2fsprogs", &["mkfs.ext4", "e2fsck", "resize2fs"]),
        Filesystem::Xfs => ("xfsprogs", &["mkfs.xfs"]),
    };
    tools
        .iter()
        .any(|name| find_tool(name).is_none())
        .then_some(package)
}

/// Checks that the tools which a mount of `filesystem` needs can be run.
pub(super) fn check_mount_tools(filesystem: Filesystem) -> io::Result<()> {
    let checker = (filesystem == Filesystem::Ext4).then_some("e2fsck");
    checker.into_iter().chain(["mount"]).try_for_each(|name| {
        run_command(build_command(name)?.arg("-V"))
            .map_err(|err| io::Error::other(format!("cannot run {name}: {err}")))
    })
}

/// Searches `PATH` and the system's directories for the program `name`.
pub fn find_tool(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path)
        .chain(SYSTEM_DIRECTORIES.map(PathBuf::from))
        .map(|directory| directory.join(name))
        .find(|program| program.is_file())
}

/// Prepares to run the system tool `name`.
fn build_command(name: &str) -> io::Result<Command> {
    let program =
        find_tool(name).ok_or_else(|| io::Error::other(format!("{name} is not installed")))?;
    let mut command = Command::new(program);
    command.env("LC_ALL", "C").stdin(Stdio::null());
    Ok(command)
}

/// Runs `command`. If it fails, the error contains the start of its output.
fn run_command(command: &mut Command) -> io::Result<()> {
    capture_output(command).map(drop)
}

/// Like [`run_command`], but returns the standard output.
fn capture_output(command: &mut Command) -> io::Result<String> {
    let output = run_in_own_domain(command)?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let program = command.get_program().display();
    let (status, text) = (output.status, summarize_output(&output));
    Err(io::Error::other(format!(
        "{program} failed ({status}): {text}"
    )))
}

fn summarize_output(output: &Output) -> String {
    let bytes = [&output.stderr[..], &output.stdout[..]].join(&b' ');
    let text = String::from_utf8_lossy(&bytes);
    let line = text.split_whitespace().collect::<Vec<_>>().join(" ");
    line.chars().take(TOOL_OUTPUT_CHARS).collect()
}

/// Creates an empty file system in `image`, which is a file or a device. `is_zeroed` is true if it
/// contains only zeros.
///
/// Blocks and log sectors have the size of a page, so that the backing file system never has to
/// read a page in order to write a part of it. The features do not follow the local defaults,
/// because the peer may have an older kernel or checker.
pub fn format(filesystem: Filesystem, image: &File, is_zeroed: bool) -> io::Result<()> {
    let build_mkfs = || build_command(&format!("mkfs.{filesystem}"));
    format_with(build_mkfs, filesystem, image, is_zeroed)
}

fn format_with(
    build_mkfs: impl Fn() -> io::Result<Command>,
    filesystem: Filesystem,
    image: &File,
    is_zeroed: bool,
) -> io::Result<()> {
    let run_mkfs = |options: &[&str]| {
        let mut command = build_mkfs()?;
        // The image has no name yet.
        command.args(options).arg("/proc/self/fd/0");
        capture_output(command.stdin(image.try_clone()?))
    };

    let mut options: Vec<&str> = Vec::new();
    match filesystem {
        Filesystem::Ext4 => {
            options.extend(["-F", "-b", "4096", "-I", "256", "-O", EXT4_FEATURES]);
            // The discard shows mke2fs that the inode tables are zero, so the kernel does not
            // write them after the first mount.
            if is_zeroed {
                options.extend(["-E", "discard,lazy_journal_init=1"]);
            }
        }
        Filesystem::Xfs => {
            options.extend(["-f", "-s", "size=4096"]);
            // mkfs.xfs rejects the name of a feature that it does not know, so a dry run shows
            // which ones it would enable.
            let geometry = run_mkfs(&[&options[..], &["-N"]].concat())?;
            options.extend(list_options_against_recent_features(&geometry));
        }
    }

    options.push("-q");
    run_mkfs(&options).map(drop)
}

/// Returns the options that disable those [`RECENT_XFS_FEATURES`] which `geometry` has enabled.
fn list_options_against_recent_features(geometry: &str) -> Vec<&'static str> {
    let settings = Vec::from_iter(geometry.split([' ', ',', '\n']));
    RECENT_XFS_FEATURES
        .iter()
        .filter(|(enabled, _)| settings.contains(enabled))
        .flat_map(|(_, options)| *options)
        .collect()
}

/// Returns true if `image` has the superblock signature of `filesystem`.
pub(super) fn has_signature(filesystem: Filesystem, image: &File) -> io::Result<bool> {
    let (offset, signature): (u64, &[u8]) = match filesystem {
        Filesystem::Ext4 => (1080, &[0x53, 0xef]),
        Filesystem::Xfs => (0, b"XFSB"),
    };
    let mut found = vec![0; signature.len()];
    image.read_exact_at(&mut found, offset)?;
    Ok(found == signature)
}

/// Performs the check that precedes a mount at boot: replays the journal, and makes the repairs
/// that are safe without an operator. Returns the checker's report if it repaired something.
pub(super) fn check(filesystem: Filesystem, device: &LoopDevice) -> io::Result<Option<String>> {
    // XFS has no such check. The mount replays its log.
    if filesystem == Filesystem::Xfs {
        return Ok(None);
    }
    let output = run_in_own_domain(build_command("e2fsck")?.arg("-p").arg(device.path()))?;
    let report = summarize_output(&output);
    match output.status.code() {
        Some(0) => Ok(None),
        Some(1..=3) => Ok(Some(report)),
        _ => Err(io::Error::other(format!("e2fsck failed: {report}"))),
    }
}

/// Checks the whole unmounted file system on `device`, and repairs whatever the tool can, even if
/// that discards damaged files. Returns the end of the tool's report,
/// or `None` if it has found no error.
pub fn repair(filesystem: Filesystem, device: &Path) -> io::Result<Option<String>> {
    let run = |tool, options: &[&str]| -> io::Result<_> {
        let output = run_in_own_domain(build_command(tool)?.args(options).arg(device))?;
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        let skipped = text.chars().count().saturating_sub(TOOL_OUTPUT_CHARS);
        Ok((
            output.status.code(),
            String::from_iter(text.trim_end().chars().skip(skipped)),
        ))
    };
    let (is_repaired, report) = match filesystem {
        Filesystem::Ext4 => match run("e2fsck", &["-f", "-y"])? {
            (Some(0), _) => return Ok(None),
            (code, report) => (matches!(code, Some(1..=3)), report),
        },
        // Only its dry run shows whether there were errors.
        Filesystem::Xfs if run("xfs_repair", &["-n"])?.0 == Some(0) => return Ok(None),
        Filesystem::Xfs => {
            run("xfs_repair", &[]).map(|(code, report)| (code == Some(0), report))?
        }
    };
    match is_repaired {
        true => Ok(Some(report)),
        false => Err(io::Error::other(format!(
            "the file system was not repaired: {report}"
        ))),
    }
}

/// Mounts `device` on `mount_point`. `options` override the defaults.
pub(super) fn mount(
    filesystem: Filesystem,
    device: &LoopDevice,
    mount_point: &ResolvedDir,
    options: &[&str],
) -> io::Result<()> {
    let default = match filesystem {
        Filesystem::Ext4 => "errors=remount-ro",
        // A process may still hold the failed mount of an earlier engine, which has the same UUID.
        Filesystem::Xfs => "nouuid",
    };
    let options = [&[default], options].concat().join(",");
    let mut command = build_command("mount")?;
    command.args(["-n", "-t", filesystem.into(), "-o", &options]);
    // Another user could redirect the mount if the target were converted back to a path.
    command
        .arg("--no-canonicalize")
        .arg(device.path())
        .arg(STDIN_DIRECTORY);
    run_command(command.stdin(mount_point.open_for_mount()?)).map_err(|err| {
        io::Error::other(
            err.to_string()
                .replace(STDIN_DIRECTORY, &mount_point.path().to_string_lossy()),
        )
    })
}

/// Gives `label` to the directories that `mkfs` has left without one, which no confined process
/// could use. New files inherit it.
pub(super) fn label_new_directories(root: BorrowedFd<'_>, label: &Label) -> io::Result<()> {
    if let Ok(lost_found) = open_directory(root, LOST_FOUND) {
        label.apply_if_unlabeled(lost_found)?;
    }
    Ok(label.apply_if_unlabeled(root)?)
}

/// Grows the mounted file system, whose root directory is `root`, to the size of `device`.
pub(super) fn grow(
    filesystem: Filesystem,
    device: &LoopDevice,
    root: BorrowedFd<'_>,
) -> io::Result<()> {
    match filesystem {
        Filesystem::Ext4 => run_command(build_command("resize2fs")?.arg(device.path())),
        // xfs_growfs would select the lowest mount on the mount point,
        // which is the read-only cover.
        Filesystem::Xfs => Ok(crate::os::sys::grow_xfs(root, device.size()?)?),
    }
}

/// Returns the number of errors that a mounted ext4 has recorded, and 0 for other file systems.
/// Since Linux 6.6, an ext4 that has become read-only after an error shows no read-only flag.
pub(super) fn count_errors(device: &LoopDevice) -> u64 {
    let text = fs::read_to_string(format!("/sys/fs/ext4/{}/errors_count", device.name()));
    text.ok()
        .and_then(|text| text.trim().parse().ok())
        .unwrap_or(0)
}

/// Returns true if the mounted file system sends no flushes. Only ext4 has such an option.
pub(super) fn are_flushes_disabled(device: &LoopDevice) -> bool {
    fs::read_to_string(format!("/proc/fs/ext4/{}/options", device.name()))
        .is_ok_and(|options| options.lines().any(|option| option == "nobarrier"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tempfile::NamedTempFile;

    /// The size in bytes, which exceeds the minimum of XFS.
    const IMAGE_BYTES: u64 = 320 << 20;

    /// Formats an image with `sh -c SCRIPT` as mkfs, and returns what `inspector` prints for it.
    fn format_and_inspect(
        kind: Filesystem,
        script: &str,
        inspector: &[&str],
    ) -> io::Result<String> {
        let image = NamedTempFile::new()?;
        image.as_file().set_len(IMAGE_BYTES)?;
        let build_mkfs = || {
            let mut shell = build_command("sh")?;
            shell.env("PATH", SYSTEM_DIRECTORIES.join(":"));
            shell.args(["-c", script, "mkfs"]);
            Ok(shell)
        };
        format_with(build_mkfs, kind, image.as_file(), true)?;

        let mut command = build_command(inspector[0])?;
        capture_output(command.args(&inspector[1..]).arg(image.path()))
    }

    /// Regression test: an older `e2fsck` on the peer could not check the volume.
    #[test]
    fn ext4_does_not_get_the_features_of_the_local_configuration() {
        if find_missing_package(Filesystem::Ext4).is_some() {
            return testbed::skip("e2fsprogs is not installed");
        }
        let config = NamedTempFile::new().unwrap();
        let text = "[fs_types]\next4 = {\nfeatures = has_journal,extent,fast_commit,casefold\n}\n\
                    small = {\n}\n";
        fs::write(&config, text).unwrap();
        let script = format!("MKE2FS_CONFIG={} mkfs.ext4 \"$@\"", config.path().display());

        let report = format_and_inspect(Filesystem::Ext4, &script, &["dumpe2fs", "-h"]).unwrap();
        let mut lines = report.lines();
        let features = lines.find_map(|line| line.strip_prefix("Filesystem features:"));
        assert_eq!(
            Vec::from_iter(features.unwrap().split_whitespace()),
            Vec::from_iter(EXT4_FEATURES.split(',').skip(1))
        );
    }

    /// Regression test: an older kernel on the peer could not mount the volume.
    #[test]
    fn xfs_does_not_get_a_recent_default_feature() {
        if find_missing_package(Filesystem::Xfs).is_some() {
            return testbed::skip("xfsprogs is not installed");
        }
        // This is the default of later versions.
        let script = r#"case $* in *nrext64*) ;; *) set -- -i nrext64=1 "$@" ;; esac
            exec mkfs.xfs "$@""#;
        let report = format_and_inspect(Filesystem::Xfs, script, &["xfs_db", "-r", "-c", "info"]);
        let report = report.unwrap();
        assert!(report.contains("nrext64=0"), "{report}");
    }

    #[test]
    fn only_enabled_features_of_xfs_are_named() {
        let geometry = "= exchange=1   metadir=0\nnaming =version 2 ftype=1, parent=1\n";
        assert_eq!(
            list_options_against_recent_features(geometry),
            ["-i", "exchange=0", "-n", "parent=0"]
        );
    }
}
