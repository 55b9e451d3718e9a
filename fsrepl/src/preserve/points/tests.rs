//! Compares every point with a model of the tree at its time, while random operations change both
//! replicas. The model is read through the standard library.

use super::{PointCause, PointDirectory, PointSchedule, PointStore, RunFiles};
use crate::apply::META_DIR;
use crate::objects::Objects;
use crate::preserve::snapshot::PinnedChain;
use crate::preserve::snapshot::frozen::{FrozenObject, FrozenTree, ViewError};
use crate::preserve::snapshot::tests::{open_directory, select_seeds};
use crate::resync::Plan;
use crate::resync::tests::pair::Pair;
use crate::resync::tests::workload::{self, Rng, Workload};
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

/// The points of one replica, and what each must show.
struct Node {
    root: PathBuf,
    store: PointStore,
    models: BTreeMap<Uuid, Model>,
}

fn open_store(root: &Path, objects: &Objects) -> PointStore {
    let directory = PointDirectory {
        name: "data".into(),
        root: open_directory(root),
        slot: objects.points.clone(),
        disk_errors: objects.disk_errors.clone(),
    };
    let meta_dir = open_directory(&root.join(META_DIR));
    let files = RunFiles::locate(
        root.parent().unwrap(),
        root.file_name().unwrap().to_str().unwrap(),
    );
    PointStore::open(
        vec![directory],
        vec![meta_dir],
        None,
        PointSchedule::Periodic,
        files,
    )
    .unwrap()
}

impl Node {
    fn new(root: &Path, objects: &Objects) -> Node {
        Node {
            root: root.to_owned(),
            store: open_store(root, objects),
            models: BTreeMap::new(),
        }
    }

    fn make_point(&mut self, objects: &Objects) -> Uuid {
        let exclude = vec![Vec::new()];
        let point = self
            .store
            .make_point(PointCause::Request, &[objects], exclude);
        let id = point.unwrap().id;
        read_model(&self.root, "".as_ref(), self.models.entry(id).or_default());
        id
    }

    fn open_tree(&self, chain: &PinnedChain) -> FrozenTree {
        FrozenTree::open(open_directory(&self.root), chain, 0).unwrap()
    }

    fn pin(&self, id: Uuid) -> FrozenTree {
        self.open_tree(&self.store.pin(id).unwrap().chain)
    }

    /// Gives up each point with a probability of a third.
    fn thin_out(&mut self, rng: &mut Rng) {
        if let Some(chain) = &mut self.store.state.lock().chain {
            for segment in chain.segments.iter_mut().filter(|_| rng.one_in(3)) {
                segment.point = None;
                self.models.remove(&segment.id);
            }
            let boot = Some(&*self.store.boot);
            self.store.store_manifest(chain, boot, false).unwrap();
        }
        self.store.compact(true);
    }

    /// Replaces the store, as the next engine does after a stop or after its predecessor's death.
    fn restart(&mut self, objects: &Objects, is_clean: bool) {
        if is_clean {
            self.store.close();
        }
        objects.points.set(None);
        self.store = open_store(&self.root, objects);
    }

    /// Requires that no point was lost, and that each equals its model.
    fn check_all(&self) -> Result<(), String> {
        let list = self.store.list();
        if list.points.len() != self.models.len() {
            return Err(format!("points are missing: {:?}", list.loss));
        }
        for (id, model) in &self.models {
            let is_lost = compare(&self.pin(*id), model)?;
            assert!(!is_lost);
            self.store.unpin("the test has finished");
        }
        Ok(())
    }
}

/// Returns true if the point was lost, or else its first difference from the model.
fn compare(tree: &FrozenTree, model: &Model) -> Result<bool, String> {
    let mut seen = Model::new();
    match read_view(tree, tree.root(), "".as_ref(), &mut seen) {
        Err(ViewError::Lost(_)) => return Ok(true),
        other => other.map_err(|err| err.to_string())?,
    }

    let mut paths = model.keys().chain(seen.keys());
    match paths.find(|path| model.get(*path) != seen.get(*path)) {
        None => Ok(false),
        Some(path) => Err(format!(
            "{path:?}: expected {:?}, found {:?}",
            model.get(path),
            seen.get(path)
        )),
    }
}

/// Returns a pair that is in sync and has some files.
fn prepare_pair(rng: &mut Rng, exclude: &[&str]) -> (Pair, Workload) {
    let mut pair = Pair::with_exclusions(1024, exclude);
    let workload = Workload::new(&pair.primary_root, rng.next_u64());
    pair.run_session(Plan::compare_everything(), &|| (), None)
        .unwrap();
    (0..30 + rng.next_below(80)).for_each(|_| workload.run_random_op(&pair.primary));
    (pair, workload)
}

/// The event that ends a view early.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    None,
    /// The points are given up, as on a full disk.
    Discard,
    /// The engine dies, and its successor changes the tree without saving.
    Crash,
    /// The save with this ordinal number is omitted. This is the control.
    SkippedSave(u64),
}

/// Reads a point repeatedly, while random changes and further points are made. Returns whether it
/// was lost, or the first difference from the model.
fn read_during_changes(seed: u64, fault: Fault) -> Result<bool, String> {
    let mut rng = Rng(seed);
    let (pair, workload) = prepare_pair(&mut rng, &[]);
    let (root, objects) = match rng.one_in(2) {
        true => (&pair.primary_root, &pair.primary.objects),
        false => (&pair.secondary_root, &pair.secondary.objects),
    };
    let mut node = Node::new(root, objects);
    let id = node.make_point(objects);
    if let Fault::SkippedSave(number) = fault {
        let state = node.store.state.lock();
        let writer = &state.chain.as_ref().unwrap().writers[0];
        writer.skip_save.store(number, SeqCst);
    }

    let tree = node.pin(id);
    let model = node.models[&id].clone();
    let is_finished = AtomicBool::new(false);
    let read_repeatedly = || loop {
        let is_last = is_finished.load(SeqCst);
        let is_lost = compare(&tree, &model)?;
        if is_lost || is_last {
            return Ok(is_lost);
        }
    };
    let result: Result<bool, String> = std::thread::scope(|scope| {
        let reader = scope.spawn(read_repeatedly);
        let fault_at = rng.next_below(80);
        let mut node = Some(node);
        for step in 0..80 {
            match fault {
                Fault::Discard if step == fault_at => objects.discard_points("the disk is full"),
                Fault::Crash if step == fault_at => {
                    objects.points.set(None);
                    node = None;
                    // A child process of another test may share the lock for an instant.
                    while tree.ensure_valid().is_ok() {
                        std::thread::yield_now();
                    }
                }
                Fault::None if rng.one_in(20) => {
                    node.as_mut().unwrap().make_point(objects);
                }
                _ => {}
            }
            workload.run_random_op(&pair.primary);
        }
        objects.write_pending_mtimes(0);
        is_finished.store(true, SeqCst);
        reader.join().unwrap()
    });

    pair.assert_equal(&format!("repeat with UNDERSTUDY_SEED={seed}"));
    result.map_err(|difference| format!("{difference}\n{}", workload.history.borrow().join("\n")))
}

#[test]
fn view_equals_the_tree_at_its_start_or_is_lost() {
    for seed in select_seeds(240) {
        let fault = [Fault::None, Fault::None, Fault::Discard, Fault::Crash][seed as usize % 4];
        let is_lost = read_during_changes(seed, fault).unwrap_or_else(|difference| {
            panic!("repeat with UNDERSTUDY_SEED={seed} ({fault:?}): {difference}")
        });
        assert_eq!(
            is_lost,
            fault != Fault::None,
            "repeat with UNDERSTUDY_SEED={seed}"
        );
    }
}

#[test]
fn comparison_detects_a_missing_save() {
    assert!((1..20).any(|number| read_during_changes(number, Fault::SkippedSave(number)).is_err()));
}

/// Resynchronises the pair, while the application continues and sessions are interrupted.
fn resync(pair: &mut Pair, workload: &Workload, rng: &mut Rng) {
    loop {
        let cut = rng.one_in(3).then(|| rng.next_below(60));
        let primary = pair.primary.clone();
        let live = std::cell::RefCell::new(Rng(rng.next_u64()));
        let between = || {
            if live.borrow_mut().one_in(4) {
                workload.run_random_op(&primary);
            }
        };
        let plan = pair.build_resync_plan();
        let is_complete = pair.run_session(plan, &between, cut).is_ok();
        if !pair.take_secondary_disconnected_flag() && is_complete {
            return;
        }
    }
}

fn run_history(seed: u64) -> Result<(), String> {
    let mut rng = Rng(seed);
    let exclude: &[&str] = if rng.one_in(3) {
        &["/a/**", "/**/f", "/c/*/d"]
    } else {
        &[]
    };
    let (mut pair, workload) = prepare_pair(&mut rng, exclude);
    let mut nodes = [
        Node::new(&pair.primary_root, &pair.primary.objects),
        Node::new(&pair.secondary_root, &pair.secondary.objects),
    ];

    for _ in 0..16 {
        let is_outage = rng.one_in(4);
        if is_outage {
            pair.disconnect_replicas();
        }
        (0..rng.next_below(25)).for_each(|_| workload.run_random_op(&pair.primary));
        if pair.take_secondary_disconnected_flag() || is_outage {
            resync(&mut pair, &workload, &mut rng);
        }

        let replicas = [&pair.primary.objects, &pair.secondary.objects];
        for (node, objects) in nodes.iter_mut().zip(replicas) {
            match rng.next_below(6) {
                0 => node.thin_out(&mut rng),
                1 => node.restart(objects, rng.one_in(2)),
                _ => drop(node.make_point(objects)),
            }
        }
    }

    pair.assert_equal(&format!("repeat with UNDERSTUDY_SEED={seed}"));
    for (node, role) in nodes.iter().zip(["primary", "secondary"]) {
        node.check_all().map_err(|difference| {
            let history = workload.history.borrow().join("\n");
            format!("{history}\non the {role}: {difference}")
        })?;
    }
    Ok(())
}

#[test]
fn points_survive_resyncs_restarts_and_merges_in_both_roles() {
    for seed in select_seeds(160) {
        if let Err(difference) = run_history(seed) {
            panic!("{difference}\nrepeat with UNDERSTUDY_SEED={seed}");
        }
    }
}

#[test]
fn merge_frees_what_no_point_needs() {
    let pair = Pair::new(16);
    let (primary, objects) = (&pair.primary, &pair.primary.objects);
    let data = vec![7; 1 << 20];
    workload::create_file_with_content(primary, "kept", &data).unwrap();
    let mut node = Node::new(&pair.primary_root, objects);
    let first = node.make_point(objects);
    for _ in 0..5 {
        workload::write(primary, "kept", 0, &data).unwrap();
        workload::create_file_with_content(primary, "temporary", &data).unwrap();
        node.make_point(objects);
        workload::remove(primary, "temporary").unwrap();
    }
    let last = node.make_point(objects);
    let measure = || {
        let views = open_directory(&pair.primary_root.join(META_DIR).join("views"));
        crate::objects::trees::measure_tree_usage(views, |_| false) >> 20
    };
    assert_eq!(measure(), 10);

    for segment in &mut node.store.state.lock().chain.as_mut().unwrap().segments {
        segment.point.take_if(|it| it.id != first && it.id != last);
    }
    node.models.retain(|id, _| [first, last].contains(id));
    node.store.compact(true);
    assert_eq!((measure(), node.store.list().bytes >> 20), (1, 1));
    node.check_all().unwrap();
}

#[test]
fn idle_replica_needs_no_further_point() {
    let pair = Pair::new(16);
    let mut node = Node::new(&pair.primary_root, &pair.primary.objects);
    let is_due = |node: &Node| node.store.is_point_due(std::time::Duration::ZERO);
    assert!(is_due(&node));

    node.make_point(&pair.primary.objects);
    node.restart(&pair.primary.objects, true);
    assert!(!is_due(&node));

    workload::create_file(&pair.primary, "new").unwrap();
    assert!(is_due(&node));
}

#[test]
fn damaged_data_is_an_error_and_never_content() {
    let pair = Pair::new(16);
    workload::create_file_with_content(&pair.primary, "file", &[1; 8192]).unwrap();
    let mut node = Node::new(&pair.primary_root, &pair.primary.objects);
    let id = node.make_point(&pair.primary.objects);
    workload::write(&pair.primary, "file", 0, &[2; 8192]).unwrap();

    let path = format!("{META_DIR}/views/{id}/log");
    let mut log = std::fs::read(pair.primary_root.join(&path)).unwrap();
    *log.last_mut().unwrap() ^= 1;
    std::fs::write(pair.primary_root.join(&path), log).unwrap();
    assert!(node.check_all().unwrap_err().contains("checksum"));
}

#[test]
fn file_that_a_killed_engine_was_deleting_keeps_its_link_count() {
    let pair = Pair::new(16);
    let objects = &pair.primary.objects;
    workload::create_file_with_content(&pair.primary, "file", b"content").unwrap();
    let mut node = Node::new(&pair.primary_root, objects);
    node.make_point(objects);

    let stat = || rustix::fs::lstat(pair.primary_root.join("file")).unwrap();
    let die = |_| Ok::<(), ()>(());
    objects
        .remove_name(objects.root(), c"file", Some(&stat()), die)
        .unwrap();
    assert_eq!(stat().st_nlink, 2);
    node.restart(objects, false);
    assert_eq!(stat().st_nlink, 1);

    workload::remove(&pair.primary, "file").unwrap();
    node.check_all().unwrap();
}
