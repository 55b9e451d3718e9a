//! The workload of a history (a random sequence of changes and faults on a pair). It uses three
//! parts of the tree:
//!
//! - `calm`: every change is also applied to an unreplicated reference directory.
//! - `durable`: registers (files that hold a version number), which are flushed.
//! - `storm`: several threads make concurrent random changes.

use crate::rng::Rng;
use crate::storm::{Actor, Shape, generate_tree, is_broken_mount_error};
use crate::tree::{Ignore, list_tree_differences};
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::JoinHandle;
use std::time::Duration;

const SHAPE: Shape = Shape {
    outer: 3,
    inner: 3,
    files: 6,
    big: 4 << 20,
    allocate: false,
};
const REGISTERS: usize = 6;
const REGISTER_SIZE: usize = 4096;

/// The version numbers of one register (a file that holds a version number).
#[derive(Clone, Copy, Default)]
pub struct Register {
    /// The highest version used so far.
    last: u64,
    /// The highest version that may be present, because its write was at least attempted.
    highest_attempted: u64,
    acknowledged: u64,
    flushed: u64,
}

pub struct Workload {
    /// The current mount point of the replicated directory.
    root: PathBuf,
    /// The unreplicated reference directory, which receives the same changes as the `calm` tree.
    reference: PathBuf,
    /// The number of the current `calm` tree, the subdirectory that is compared with the reference
    /// directory. A new tree is started when the outcome of the last change is unknown.
    tree_number: u32,
    actors: Option<[Actor; 2]>,
    registers: [Register; REGISTERS],
    rng: Rng,
    storm: Option<(Arc<AtomicBool>, Vec<JoinHandle<()>>)>,
}

impl Workload {
    pub fn new(reference: PathBuf, rng: Rng) -> Workload {
        Workload {
            root: PathBuf::new(),
            reference,
            tree_number: 0,
            actors: None,
            registers: Default::default(),
            rng,
            storm: None,
        }
    }

    /// Continues with the directory mounted at `root`.
    pub fn set_root(&mut self, root: PathBuf) {
        if let Some([actor, reference]) = &mut self.actors {
            actor.switch_root(root.join(format!("calm{}", self.tree_number)));
            reference.switch_root(self.reference.join(format!("calm{}", self.tree_number)));
        }
        self.root = root;
    }

    /// Starts a new `calm` tree (the subdirectory that is compared with the reference directory),
    /// because the expected content of the previous one is no longer known.
    fn start_new_tree_and_reference_copy(&mut self) -> io::Result<()> {
        self.actors = None;
        crate::lab::remove_tree(&self.reference.join(format!("calm{}", self.tree_number)));
        self.tree_number += 1;
        let seed = self.rng.next_u64();
        let name = format!("calm{}", self.tree_number);
        let roots = [self.root.join(&name), self.reference.join(&name)];
        fs::create_dir_all(self.root.join("durable"))?;
        File::open(&self.root)?.sync_all()?;
        roots
            .iter()
            .try_for_each(|root| populate_tree(root, seed))?;
        self.actors = Some(roots.map(|root| Actor::new(root, SHAPE, Rng::new(seed))));
        Ok(())
    }

    /// Returns true if the reference directory is known to hold the expected content of the
    /// replicated `calm` subdirectory.
    pub fn is_reference_tree_valid(&self) -> bool {
        self.actors.is_some()
    }

    /// Makes `count` changes. Fails if the mount has disappeared.
    pub fn make_random_changes(&mut self, count: u64) -> io::Result<()> {
        for _ in 0..count {
            if self.actors.is_none() {
                self.start_new_tree_and_reference_copy()?;
            }
            if self.rng.one_in(8) {
                self.write_next_file_version()?;
            }
            let Some([actor, reference]) = &mut self.actors else {
                continue;
            };
            let (kind, on_mount) = actor.try_random_change();
            if let Err(err) = on_mount.as_ref()
                && is_broken_mount_error(err)
            {
                self.actors = None;
                return on_mount;
            }
            let (_, on_reference) = reference.try_random_change();
            // Compare only success and failure. The `model` tests check the exact error codes.
            if on_mount.is_ok() != on_reference.is_ok() {
                let (path, diffs) = (
                    actor.last_path().display().to_string(),
                    self.find_missing_acknowledged_changes(&self.root),
                );
                panic!(
                    "change {kind} at {path}: {on_mount:?} on the mount, {on_reference:?} on the \
                     reference directory; differences: {diffs:#?}"
                );
            }
        }
        Ok(())
    }

    /// Writes the next version of a register, in place or by rename, and usually flushes it.
    fn write_next_file_version(&mut self) -> io::Result<()> {
        let n = self.rng.random_below(REGISTERS as u64) as usize;
        let path = self.root.join(format!("durable/{n}"));
        let version = self.registers[n].last + 1;
        let body = encode_versioned_file_content(n, version);
        (self.registers[n].last, self.registers[n].highest_attempted) = (version, version);
        if self.rng.one_in(3) {
            let new = path.with_extension("new");
            let file = OpenOptions::new()
                .write(true)
                .create(true)
                .truncate(true)
                .open(&new)?;
            file.write_all_at(&body, 0)?;
            file.sync_all()?;
            fs::rename(&new, &path)?;
            self.registers[n].acknowledged = version;
            File::open(path.parent().expect("the path has a parent"))?.sync_all()?;
        } else {
            let is_new = !path.exists();
            let file = OpenOptions::new()
                .write(true)
                .create(true)
                .truncate(false)
                .open(&path)?;
            file.write_all_at(&body, 0)?;
            self.registers[n].acknowledged = version;
            if self.rng.one_in(4) {
                return Ok(());
            }
            file.sync_data()?;
            if is_new {
                File::open(path.parent().expect("the path has a parent"))?.sync_all()?;
            }
        }
        self.registers[n].flushed = version;
        Ok(())
    }

    /// Starts threads that make random changes in the `storm` subdirectory.
    pub fn start_concurrent_writers(&mut self, threads: u64) -> io::Result<()> {
        let stop = Arc::new(AtomicBool::new(false));
        let root = self.root.join("storm");
        if !root.join("big").exists() {
            let _ = fs::remove_dir_all(&root);
            populate_tree(&root, self.rng.next_u64())?;
        }
        let workers = (0..threads)
            .map(|_| {
                let (stop, mut actor) = (
                    stop.clone(),
                    Actor::new(root.clone(), SHAPE, Rng::new(self.rng.next_u64())),
                );
                std::thread::spawn(move || {
                    while !stop.load(Relaxed) {
                        if let (_, Err(err)) = actor.try_random_change()
                            && is_broken_mount_error(&err)
                        {
                            // The mount has disappeared, so this thread has nothing more to do.
                            return;
                        }
                        std::thread::sleep(Duration::from_micros(200));
                    }
                })
            })
            .collect();
        self.storm = Some((stop, workers));
        Ok(())
    }

    /// Closes all files in the mount, so that it can be unmounted.
    pub fn close_all_files(&mut self) {
        self.stop_concurrent_writers();
        self.set_root(self.root.clone());
    }

    /// Stops the threads that make random changes in the `storm` subdirectory. The engine must be
    /// running or dead, because a hung engine would block them.
    pub fn stop_concurrent_writers(&mut self) {
        if let Some((stop, workers)) = self.storm.take() {
            stop.store(true, Relaxed);
            for worker in workers {
                worker.join().expect("a storm thread panicked");
            }
        }
    }

    /// Describes the flushed register versions that are missing from the tree at `root`.
    pub fn find_missing_flushed_versions(&self, root: &Path) -> io::Result<Vec<String>> {
        let mut missing = Vec::new();
        for (n, register) in self.registers.iter().enumerate() {
            let observed = read_register(root, n)?;
            if !observed.is_some_and(|version| {
                (register.flushed..=register.highest_attempted).contains(&version)
            }) {
                missing.push(format!(
                    "register {n} is at {observed:?}, flushed {}, written {}",
                    register.flushed, register.highest_attempted
                ));
            }
        }
        Ok(missing)
    }

    /// Returns the current expected versions, for a later call of
    /// [`Workload::find_missing_file_versions`].
    pub fn snapshot_expected_file_versions(&self) -> Vec<Register> {
        self.registers.to_vec()
    }

    /// Describes the acknowledged versions of `registers` that are missing from the tree at `root`.
    pub fn find_missing_file_versions(registers: &[Register], root: &Path) -> Vec<String> {
        let mut missing = Vec::new();
        for (n, register) in registers.iter().enumerate() {
            let observed =
                read_register(root, n).unwrap_or_else(|err| panic!("register {n}: {err}"));
            if !observed.is_some_and(|version| {
                (register.acknowledged..=register.highest_attempted).contains(&version)
            }) {
                missing.push(format!(
                    "register {n} is at {observed:?}, acknowledged {}",
                    register.acknowledged
                ));
            }
        }
        missing
    }

    /// Describes the acknowledged changes that are missing from the tree at `root`.
    pub fn find_missing_acknowledged_changes(&self, root: &Path) -> Vec<String> {
        let mut missing = Workload::find_missing_file_versions(&self.registers, root);
        if self.is_reference_tree_valid() {
            let name = format!("calm{}", self.tree_number);
            let ignore = Ignore {
                mtime: true,
                holes: true,
            };
            missing.extend(list_tree_differences(
                &self.reference.join(&name),
                &root.join(&name),
                &ignore,
            ));
        }
        missing
    }

    /// Adopts the content of `root` as the new baseline, after a power cut or a split brain has
    /// legitimately lost data.
    pub fn reset_baseline(&mut self, root: &Path) -> io::Result<()> {
        self.actors = None;
        for (n, register) in self.registers.iter_mut().enumerate() {
            let version = read_register(root, n)?.unwrap_or(0);
            *register = Register {
                last: register.last,
                highest_attempted: version,
                acknowledged: version,
                flushed: 0,
            };
        }
        Ok(())
    }
}

/// Creates the initial content of a tree. Fails if the mount disappears meanwhile.
fn populate_tree(root: &Path, seed: u64) -> io::Result<()> {
    fs::create_dir(root)?;
    let grown = std::panic::catch_unwind(|| {
        generate_tree(root, SHAPE, seed);
        // Avoid blocks of written zeros, which could be replaced with a hole and then differ only
        // in allocation.
        let big = OpenOptions::new()
            .write(true)
            .open(root.join("big"))
            .expect("the file was just created");
        big.write_all_at(&vec![1; 1 << 20], SHAPE.big / 2)
            .expect("write");
    });
    grown.map_err(|_| io::Error::from(io::ErrorKind::NotConnected))
}

fn encode_versioned_file_content(register: usize, version: u64) -> Vec<u8> {
    let mut body = format!("register {register} version {version:020}\n").into_bytes();
    let unit = body.clone();
    while body.len() < REGISTER_SIZE {
        body.extend_from_slice(&unit);
    }
    body.truncate(REGISTER_SIZE);
    body
}

/// Returns the version of a register: 0 if it was never written, or `None` if it is torn.
fn read_register(root: &Path, register: usize) -> io::Result<Option<u64>> {
    let body = match fs::read(root.join(format!("durable/{register}"))) {
        // The file does not exist, or was created and not yet written.
        Err(err) if err.kind() == io::ErrorKind::NotFound => return Ok(Some(0)),
        Ok(body) if body.is_empty() => return Ok(Some(0)),
        read => read?,
    };
    Ok(decode_file_version(register, &body))
}

fn decode_file_version(register: usize, body: &[u8]) -> Option<u64> {
    let version: u64 = std::str::from_utf8(body)
        .ok()?
        .split_whitespace()
        .nth(3)?
        .parse()
        .ok()?;
    (encode_versioned_file_content(register, version) == body).then_some(version)
}
