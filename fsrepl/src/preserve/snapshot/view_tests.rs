//! Compares a view with a model of the tree at its start, while random operations are replicated.
//! The model is read through the standard library.

use super::Snapshot;
use super::frozen::{FrozenObject, FrozenTree, ViewError};
use super::tests::{open_directory, select_seeds};
use crate::apply::META_DIR;
use crate::resync::Plan;
use crate::resync::tests::pair::Pair;
use crate::resync::tests::workload::{Rng, Workload};
use rustix::fs::{FileType, Stat};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use uuid::Uuid;

/// A description of every object, by path.
type Model = BTreeMap<PathBuf, String>;

fn describe(
    path: &Path,
    stat: &Stat,
    content: &[u8],
    mut xattrs: Vec<(Vec<u8>, Vec<u8>)>,
) -> String {
    xattrs.sort();
    // The link count of the root includes the metadata directory.
    let links = path.parent().map(|_| stat.st_nlink);
    let times = (
        stat.st_mtime,
        stat.st_mtime_nsec,
        stat.st_ctime,
        stat.st_ctime_nsec,
    );
    let attributes = (
        stat.st_ino,
        stat.st_mode,
        stat.st_uid,
        stat.st_gid,
        stat.st_size,
        links,
        times,
    );
    format!("{attributes:?} {} {xattrs:?}", blake3::hash(content))
}

fn read_model(root: &Path, path: &Path, model: &mut Model) {
    let full = root.join(path);
    let stat = rustix::fs::lstat(&full).unwrap();
    let content = match FileType::from_raw_mode(stat.st_mode) {
        FileType::RegularFile => std::fs::read(&full).unwrap(),
        FileType::Symlink => full.read_link().unwrap().as_os_str().as_bytes().to_vec(),
        FileType::Directory => {
            let names = full
                .read_dir()
                .unwrap()
                .map(|entry| entry.unwrap().file_name());
            names
                .filter(|name| name != META_DIR)
                .for_each(|name| read_model(root, &path.join(name), model));
            Vec::new()
        }
        _ => Vec::new(),
    };
    let (mut names, mut value) = (vec![0; 65536], vec![0; 65536]);
    let length = rustix::fs::llistxattr(&full, &mut names[..]).unwrap();
    let read_value = |name: &[u8]| {
        let length = rustix::fs::lgetxattr(&full, name, &mut value[..]).unwrap();
        (name.to_vec(), value[..length].to_vec())
    };
    let xattrs = names[..length]
        .split(|byte| *byte == 0)
        .filter(|name| !name.is_empty())
        .map(read_value)
        .collect();
    model.insert(path.to_owned(), describe(path, &stat, &content, xattrs));
}

fn read_view(
    tree: &FrozenTree,
    object: &FrozenObject,
    path: &Path,
    model: &mut Model,
) -> Result<(), ViewError> {
    let (stat, mut content) = (tree.stat(object)?, Vec::new());
    match FileType::from_raw_mode(stat.st_mode) {
        FileType::RegularFile => {
            // Skip the holes, as `tar --sparse` does.
            let (file, mut offset) = (tree.open_file(object)?, 0);
            content.resize(file.size() as usize, 0);
            while let Some(start) = tree.find_next_data(&file, offset)? {
                offset = tree
                    .find_next_hole(&file, start)?
                    .clamp(start + 1, start + 100_000);
                content[start as usize..offset as usize].copy_from_slice(&tree.read(
                    &file,
                    start,
                    (offset - start) as usize,
                )?);
            }
        }
        FileType::Symlink => content = tree.read_link(object)?.into_bytes(),
        FileType::Directory => {
            for entry in tree.list(object)? {
                let found = tree
                    .look_up(object, &entry.name)?
                    .filter(|found| found.inode == entry.inode);
                let found =
                    found.ok_or_else(|| std::io::Error::other("a listed entry is missing"))?;
                read_view(
                    tree,
                    &found,
                    &path.join(OsStr::from_bytes(entry.name.to_bytes())),
                    model,
                )?;
            }
        }
        _ => {}
    }
    let xattrs = tree
        .read_xattrs(object)?
        .into_iter()
        .map(|(name, value)| (name.into_vec(), value.into_vec()));
    model.insert(
        path.to_owned(),
        describe(path, &stat, &content, xattrs.collect()),
    );
    Ok(())
}

/// The event that ends a view early.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    None,
    /// The view exceeds its space, as on a full disk.
    Budget,
    /// The engine dies, and its successor changes the tree.
    Crash,
    /// The save with this ordinal number is omitted. This is the control.
    SkippedSave(u64),
}

/// Reads a view repeatedly during and after random changes. Returns whether it was lost, or the
/// first difference from the model.
fn run_history(seed: u64, fault: Fault) -> Result<bool, String> {
    let (mut rng, mut pair) = (Rng(seed), Pair::new(1024));
    let workload = Workload::new(&pair.primary_root, rng.next_u64());
    pair.run_session(Plan::compare_everything(), &|| (), None)
        .unwrap();
    (0..30 + rng.next_below(80)).for_each(|_| workload.run_random_op(&pair.primary));
    let (id, objects) = (Uuid::new_v4(), &pair.secondary.objects);
    let budget = if fault == Fault::Budget {
        4096 + rng.next_below(20_000)
    } else {
        u64::MAX
    };
    let mut snapshot = Some(
        Snapshot::create_view(
            open_directory(&pair.secondary_root.join(META_DIR)),
            id,
            budget,
        )
        .unwrap(),
    );
    if let (Fault::SkippedSave(number), Some(snapshot)) = (fault, &snapshot) {
        snapshot.skip_save.store(number, SeqCst);
    }
    objects.write_pending_mtimes(0);
    objects.set_snapshot_writer(snapshot.clone().map(|snapshot| snapshot as _));
    let mut model = Model::new();
    read_model(&pair.secondary_root, "".as_ref(), &mut model);
    let tree = FrozenTree::open(open_directory(&pair.secondary_root), id).unwrap();
    let is_finished = AtomicBool::new(false);
    let read_repeatedly = || loop {
        let (is_last, mut seen) = (is_finished.load(SeqCst), Model::new());
        match read_view(&tree, tree.root(), "".as_ref(), &mut seen) {
            Err(ViewError::Lost(_)) => return Ok(true),
            Err(err) => return Err(err.to_string()),
            Ok(()) => {}
        }
        if let Some(path) = model
            .keys()
            .chain(seen.keys())
            .find(|path| model.get(*path) != seen.get(*path))
        {
            return Err(format!(
                "{path:?}: expected {:?}, found {:?}",
                model.get(path),
                seen.get(path)
            ));
        }
        if is_last {
            return Ok(false);
        }
    };
    let result = std::thread::scope(|scope| {
        let (reader, crash_at) = (scope.spawn(read_repeatedly), rng.next_below(80));
        for step in 0..80 {
            if fault == Fault::Crash && step == crash_at {
                objects.set_snapshot_writer(None);
                // A child process of another test may share the lock for an instant.
                drop(snapshot.take());
                while tree.ensure_valid().is_ok() {
                    std::thread::yield_now();
                }
            }
            workload.run_random_op(&pair.primary);
        }
        objects.write_pending_mtimes(0);
        is_finished.store(true, SeqCst);
        reader.join().unwrap()
    });
    if !matches!(fault, Fault::SkippedSave(_)) {
        pair.assert_equal(&format!("repeat with UNDERSTUDY_SEED={seed}"));
        return result.map_err(|difference| {
            format!("{difference}\n{}", workload.history.borrow().join("\n"))
        });
    }
    result
}

#[test]
fn view_equals_the_tree_at_its_start_or_is_lost() {
    for seed in select_seeds(240) {
        let fault = [Fault::None, Fault::None, Fault::Budget, Fault::Crash][seed as usize % 4];
        let is_lost = run_history(seed, fault).unwrap_or_else(|difference| {
            panic!("repeat with UNDERSTUDY_SEED={seed} ({fault:?}): {difference}")
        });
        assert!(
            fault == Fault::Budget || is_lost == (fault == Fault::Crash),
            "repeat with UNDERSTUDY_SEED={seed}"
        );
    }
}

#[test]
fn comparison_detects_a_missing_save() {
    assert!((1..20).any(|number| run_history(number, Fault::SkippedSave(number)).is_err()));
}
