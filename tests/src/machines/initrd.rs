//! What a guest boots: the kernel that `tests/setup` unpacked, and an archive with the programs that it runs.

use super::archive::Archive;
use crate::lab::{hand, understudy};
use std::collections::BTreeSet;
use std::fs;
use std::io::BufWriter;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Where the key lies inside.
pub const KEY: &str = "/pair.key";

/// How the first process of every guest begins: devices and modules.
const BEGIN: &str = r#"#!/bin/busybox sh
b=/bin/busybox
$b mount -t proc proc /proc
$b mount -t sysfs sysfs /sys
$b mount -t devtmpfs devtmpfs /dev
for module in /modules/*; do
    $b insmod $module || $b echo "$module cannot be loaded"
done
"#;

/// Then for a machine of a pair: network, disk, the test's hand. `address` is a word of the kernel's command line.
const MACHINE: &str = r#"$b ip link set lo up
$b ip address add $address dev eth0
$b ip link set eth0 up
$b mount -t ext4 /dev/vda /disk || $b echo "the disk cannot be mounted"
exec /bin/hand machine
"#;

/// What is in an archive besides a busybox.
pub struct Content<'a> {
    /// What the first process does when devices and modules are there; `$b` is the busybox.
    pub then: &'a str,
    /// Folders of modules, of those that `tests/setup` made, in this order.
    pub modules: &'a [&'a str],
    /// Names and files of programs.
    pub programs: &'a [(&'a str, PathBuf)],
    /// The pair's key.
    pub key: Option<&'a Path>,
}

/// The kernel.
pub fn kernel() -> PathBuf {
    of_setup("kernel")
}

fn of_setup(name: &str) -> PathBuf {
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../target/tools/guest")
        .join(name);
    assert!(
        path.exists(),
        "the guest's {name} is missing: run tests/setup"
    );
    path
}

/// Makes the archive of a machine of a pair in `dir`, with the binaries under test and `key` in it.
pub fn make(dir: &Path, key: &Path) -> PathBuf {
    let programs = [("understudy", understudy().to_owned()), ("hand", hand())];
    pack(
        dir,
        &Content {
            then: MACHINE,
            modules: &["modules"],
            programs: &programs,
            key: Some(key),
        },
    )
}

/// Makes an archive in `dir`.
pub fn pack(dir: &Path, content: &Content<'_>) -> PathBuf {
    let path = dir.join("initrd");
    let file = fs::File::create(&path).expect("create the archive");
    fill(BufWriter::new(file), dir, content)
        .unwrap_or_else(|why| panic!("the guest's archive: {why}"));
    path
}

fn fill(to: BufWriter<fs::File>, dir: &Path, content: &Content<'_>) -> std::io::Result<()> {
    let mut archive = Archive::begin(to)?;
    for name in ["bin", "disk", "modules", "proc", "run", "sys", "tmp"] {
        archive.directory(name)?;
    }
    archive.text("init", format!("{BEGIN}{}", content.then).as_bytes())?;
    archive.program("bin/busybox", &of_setup("busybox"))?;
    archive.link("bin/sh", "busybox")?;
    if let Some(key) = content.key {
        archive.private(KEY.trim_start_matches('/'), key)?;
    }
    for (place, folder) in content.modules.iter().enumerate() {
        let mut modules: Vec<_> = fs::read_dir(of_setup(folder))?.collect::<Result<_, _>>()?;
        modules.sort_by_key(fs::DirEntry::file_name);
        for module in modules {
            archive.program(
                &format!("modules/{place}-{}", module.file_name().to_string_lossy()),
                &module.path(),
            )?;
        }
    }
    let mut libraries = BTreeSet::new();
    for (name, binary) in content.programs {
        // A debug build's symbols are four fifths of it.
        let stripped = dir.join(name);
        let status = Command::new("strip")
            .arg("-o")
            .args([&stripped, binary])
            .status()?;
        assert!(status.success(), "strip {}", binary.display());
        archive.program(&format!("bin/{name}"), &stripped)?;
        libraries.extend(libraries_of(binary)?);
    }
    add_libraries(&mut archive, &libraries)?;
    archive.finish()
}

fn add_libraries(
    archive: &mut Archive<BufWriter<fs::File>>,
    libraries: &BTreeSet<PathBuf>,
) -> std::io::Result<()> {
    let inside = |path: &Path| path.to_string_lossy().trim_start_matches('/').to_owned();
    let mut made = BTreeSet::new();
    for library in libraries {
        let mut above: Vec<_> = library
            .ancestors()
            .skip(1)
            .filter(|path| path.parent().is_some())
            .collect();
        above.reverse();
        for directory in above {
            if made.insert(directory.to_owned()) {
                archive.directory(&inside(directory))?;
            }
        }
        archive.program(&inside(library), library)?;
    }
    Ok(())
}

/// The absolute paths in what `ldd` says: the libraries and the loader.
fn libraries_of(binary: &Path) -> std::io::Result<Vec<PathBuf>> {
    let output = Command::new("ldd").arg(binary).output()?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    Ok(text
        .split_whitespace()
        .filter(|word| word.starts_with('/'))
        .map(PathBuf::from)
        .collect())
}
