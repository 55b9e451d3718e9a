//! The boot image of a guest: the kernel that `tests/setup` unpacked, and an initramfs with the
//! programs to run.

use super::archive::Archive;
use crate::lab::{helper_binary, understudy_binary};
use std::collections::BTreeSet;
use std::fs;
use std::io::BufWriter;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The start of every guest's init script, which mounts the pseudo file systems and loads modules.
const INIT_PROLOGUE: &str = r#"#!/bin/busybox sh
b=/bin/busybox
$b mount -t proc proc /proc
$b mount -t sysfs sysfs /sys
$b mount -t devtmpfs devtmpfs /dev
for module in /modules/*; do
    $b insmod $module || $b echo "$module cannot be loaded"
done
"#;

/// The rest of the init script for a machine of a pair. It sets up the network and the disk and
/// starts the guest agent. `address` comes from the kernel command line. Jumbo frames make up for
/// the lack of segmentation offload, because every packet is expensive to emulate.
const PAIR_INIT_SCRIPT: &str = r#"$b ip link set lo up
$b ip address add $address dev eth0
$b ip link set eth0 mtu 9000 up
$b mount -t ext4 /dev/vda /disk || $b echo "the disk cannot be mounted"
for last in /dev/vd?; do :; done
$b mount -t ext4 -o ro $last /opt
export PATH=/bin:/opt
exec /bin/hand machine
"#;

/// The content of an initramfs, in addition to busybox.
pub struct Content<'a> {
    /// The kernel whose modules are included.
    pub kernel: Kernel,
    /// The commands that init runs once devices and modules are available. `$b` is the path of
    /// busybox.
    pub init_script: &'a str,
    /// The groups of kernel modules to load, as defined in `tests/setup`.
    pub modules: &'a [&'a str],
    /// The programs to include, each as its name in the guest and its path on the host.
    pub programs: &'a [(&'a str, PathBuf)],
}

/// One of Debian's cloud kernels.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kernel {
    Linux6_1,
    Linux6_12,
}

impl Kernel {
    /// Returns the path of the kernel's image.
    pub fn image_path(self) -> PathBuf {
        self.locate_file("kernel")
    }

    /// Returns the major and minor version.
    pub(super) fn version(self) -> &'static str {
        match self {
            Kernel::Linux6_1 => "6.1",
            Kernel::Linux6_12 => "6.12",
        }
    }

    fn locate_file(self, name: &str) -> PathBuf {
        locate_guest_file(&format!("{}/{name}", self.version()))
    }
}

/// Returns the path of a file that `tests/setup` has unpacked for guests.
pub fn locate_guest_file(name: &str) -> PathBuf {
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../target/tools/guests")
        .join(name);
    assert!(
        path.exists(),
        "the guest's {name} is missing: run tests/setup --full"
    );
    path
}

/// The files from which both machines of a pair boot.
#[derive(Clone)]
pub struct BootImage {
    pub kernel: Kernel,
    pub initramfs: PathBuf,
    /// A read-only ext4 with the binary under test. Unlike an initramfs, it is not copied at every
    /// boot, and its pages can be evicted. It must be the machine's last disk.
    pub program_disk: PathBuf,
}

/// Builds the boot image of a pair in `dir`, with the given groups of kernel modules. The host's
/// programs in `tools` are copied to `/bin`.
pub fn build_boot_image(
    dir: &Path,
    kernel: Kernel,
    modules: &[&str],
    tools: &[PathBuf],
) -> BootImage {
    let program_disk = dir.join("program.img");
    let mut build = Command::new("sh");
    let script = "mkdir program && strip -o program/understudy \"$0\" && \
                  mkfs.ext4 -q -b 4096 -O ^has_journal -d program program.img 256M";
    let binary = understudy_binary().canonicalize().expect("find the binary");
    build.args(["-c", script]).arg(binary).current_dir(dir);
    testbed::run_checked(&mut build, "").expect("build the program disk");
    let mut programs = vec![("hand", helper_binary())];
    programs.extend(tools.iter().map(|path| {
        let name = path.file_name().and_then(|name| name.to_str());
        (name.expect("the tool has a file name"), path.clone())
    }));
    let initramfs = build_initramfs(
        dir,
        &Content {
            init_script: PAIR_INIT_SCRIPT,
            kernel,
            modules: &[&["base"], modules].concat(),
            programs: &programs,
        },
    );
    BootImage {
        kernel,
        initramfs,
        program_disk,
    }
}

/// Builds an initramfs in `dir` and returns its path.
pub fn build_initramfs(dir: &Path, content: &Content<'_>) -> PathBuf {
    let path = dir.join("initrd");
    let file = fs::File::create(&path).expect("create the archive");
    write_archive(BufWriter::new(file), dir, content)
        .unwrap_or_else(|err| panic!("failed to write the guest's initramfs: {err}"));
    path
}

fn write_archive(
    writer: BufWriter<fs::File>,
    dir: &Path,
    content: &Content<'_>,
) -> std::io::Result<()> {
    let mut archive = Archive::new(writer)?;
    for name in ["bin", "disk", "modules", "opt", "proc", "run", "sys", "tmp"] {
        archive.add_directory(name)?;
    }
    archive.add_executable(
        "init",
        format!("{INIT_PROLOGUE}{}", content.init_script).as_bytes(),
    )?;
    archive.add_executable_file("bin/busybox", &locate_guest_file("busybox"))?;
    archive.add_symlink("bin/sh", "busybox")?;
    let mut modules = BTreeSet::new();
    for group in content.modules {
        let list = fs::read_to_string(content.kernel.locate_file(&format!("{group}.modules")))?;
        for name in list.lines() {
            if modules.insert(name.to_owned()) {
                archive.add_executable_file(
                    &format!("modules/{:02}-{name}.ko", modules.len()),
                    &content.kernel.locate_file(&format!("{name}.ko")),
                )?;
            }
        }
    }
    // The binary under test is never in the archive, but may be run from a disk.
    let mut libraries = BTreeSet::from_iter(list_shared_libraries(understudy_binary())?);
    for (name, binary) in content.programs {
        // Symbols make up four fifths of a debug build.
        let stripped = dir.join(name);
        let status = Command::new("strip")
            .arg("-o")
            .args([&stripped, binary])
            .status()?;
        assert!(status.success(), "strip {}", binary.display());
        archive.add_executable_file(&format!("bin/{name}"), &stripped)?;
        libraries.extend(list_shared_libraries(binary)?);
    }
    add_libraries(&mut archive, &libraries)?;
    archive.finish()
}

fn add_libraries(
    archive: &mut Archive<BufWriter<fs::File>>,
    libraries: &BTreeSet<PathBuf>,
) -> std::io::Result<()> {
    let archive_name = |path: &Path| path.to_string_lossy().trim_start_matches('/').to_owned();
    let mut created = BTreeSet::new();
    for library in libraries {
        let mut ancestors: Vec<_> = library
            .ancestors()
            .skip(1)
            .filter(|path| path.parent().is_some())
            .collect();
        ancestors.reverse();
        for directory in ancestors {
            if created.insert(directory.to_owned()) {
                archive.add_directory(&archive_name(directory))?;
            }
        }
        archive.add_executable_file(&archive_name(library), library)?;
    }
    Ok(())
}

/// Returns the absolute paths in the output of `ldd`: the shared libraries and the loader.
fn list_shared_libraries(binary: &Path) -> std::io::Result<Vec<PathBuf>> {
    let output = Command::new("ldd").arg(binary).output()?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    Ok(text
        .split_whitespace()
        .filter(|word| word.starts_with('/'))
        .map(PathBuf::from)
        .collect())
}
