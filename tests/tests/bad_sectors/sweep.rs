//! Puts one bad sector in each place, on each node, of each kind, during each activity. Each case
//! has a cluster of its own. Any operation may fail, so the other modules check what must succeed.

use crate::checker::{LARGE, LARGE_PAGES, Model, PAGE, SMALL, generate_content};
use crate::rig::{
    A, ACCEPT_PEER_PAGES, B, DIRECTORY, Options, Rig, Storage, run, run_tool, wait_until,
};
use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::panic::catch_unwind;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};
use tests::cluster::REACTION_TIMEOUT;
use tests::engine::poll_until_some;
use tests::rng::{Rng, choose_and_print_seed};
use tests::slow_disk::{Defect, SECTOR, blocks};

/// The directory that the model describes.
pub const TREE: &str = "checked";
/// The record that an engine writes only after some seconds.
const PROBE: &str = "probe";
/// The wait for a resync after a request has failed. A bad sector may prevent it for good.
const RECOVERY_TIME: Duration = Duration::from_secs(4);
/// The time after which a secondary that can take over has done so.
const TAKEOVER_TIME: Duration = Duration::from_secs(15);

/// The content of the bad sector. For a volume, the first three belong to its own file system.
#[derive(Clone, Debug, PartialEq)]
pub enum Place {
    Data,
    Listing,
    Inode,
    /// A file in `.understudy`.
    Record(String),
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Phase {
    Service,
    Resync,
    Verify,
    Backup,
    Restore,
    /// The primary loses power and returns. Only the secondary has a bad sector.
    Failover,
}

#[derive(Clone)]
pub struct Case {
    storage: Storage,
    phase: Phase,
    place: Place,
    node: usize,
    defect: Defect,
}

impl Case {
    pub fn new(storage: Storage, phase: Phase, place: Place, node: usize, defect: Defect) -> Case {
        Case {
            storage,
            phase,
            place,
            node,
            defect,
        }
    }

    fn name(&self) -> String {
        let place = match &self.place {
            Place::Record(name) => name.clone(),
            place => format!("{place:?}"),
        };
        let role = ["primary", "secondary"][self.node];
        format!(
            "{:?}:{:?}:{place}:{role}:{:?}",
            self.storage, self.phase, self.defect
        )
        .to_lowercase()
    }
}

/// One run of a case.
struct Trial<'a> {
    rig: &'a mut Rig,
    case: Case,
    rng: Rng,
    /// The offset of the page of `LARGE` that the trial damages and changes.
    offset: usize,
    /// The state that has been acknowledged to the application.
    current: Model,
    /// Every version so far, which is what an outdated copy may hold.
    history: Model,
}

#[track_caller]
fn assert_none(subject: &str, violations: &[String]) {
    assert!(
        violations.is_empty(),
        "{subject}: {}",
        violations[..violations.len().min(3)].join(", ")
    );
}

impl Trial<'_> {
    fn start(rig: &mut Rig, case: Case, seed: u64) -> Trial<'_> {
        // The choices do not depend on the other cases that are selected.
        let mix = |seed, byte| Rng::new(seed ^ u64::from(byte)).next_u64();
        let mut rng = Rng::new(case.name().bytes().fold(seed, mix));
        let current = Model::create(&rig.mounted(A, TREE));
        rig.run_shell(A, "sync -f $DATA; $U sync ledger");
        if case.place == Place::Record(PROBE.to_owned()) {
            let probes = [A, B].map(|node| rig.backing(node, ".understudy").join(PROBE));
            let is_written = |path| fs::metadata(path).is_ok_and(|file| file.len() > 0);
            wait_until("both disks have been probed", || {
                probes.iter().all(is_written)
            });
        }
        let offset = (1 + rng.random_below(LARGE_PAGES as u64 - 4) as usize) * PAGE;
        Trial {
            rig,
            case,
            rng,
            offset,
            history: current.clone(),
            current,
        }
    }

    fn perform(&mut self) {
        match self.case.phase {
            Phase::Service => {
                self.inject();
                if self.case.place == Place::Record(PROBE.to_owned())
                    && self.case.defect.fails_writes()
                {
                    wait_until("a probe fails", || self.rig.count_hits(self.case.node) > 0);
                }
                if self.rng.one_in(2) {
                    self.check_service();
                }
            }
            Phase::Resync => self.resync(),
            Phase::Failover => self.fail_over(),
            Phase::Verify => self.verify(),
            Phase::Backup => self.back_up(),
            Phase::Restore => {
                // The files of an incomplete restore are not served to the application.
                if !self.restore() {
                    self.current = self.history.clone();
                    return;
                }
            }
        }
        if self.case.phase != Phase::Service {
            self.check_service();
        }
        self.change_files("last");
        self.check_service();
        // A switchover exposes the other copy, and its resync could spread the damage.
        if let Some(primary) = self.wait_for_recovery() {
            self.attempt(primary, "$U swap ledger --timeout 10s");
            self.wait_for_recovery();
        }
        self.check_service();
    }

    /// Returns the position of the bad sector, or `None` if the record does not exist.
    fn locate(&mut self) -> Option<u64> {
        let (rig, node) = (&self.rig, self.case.node);
        Some(match &self.case.place {
            Place::Data => {
                let offset = self.offset + self.rng.random_below(PAGE as u64) as usize;
                rig.locate_data(node, &format!("{TREE}/{LARGE}"), offset)
            }
            Place::Listing => rig.locate_data(node, TREE, 0),
            Place::Inode => rig.locate_inode(node, &format!("{TREE}/{SMALL}")),
            Place::Record(name) => {
                let path = rig.backing(node, ".understudy").join(name);
                let content = fs::read(&path).ok()?;
                let sectors = (0..).zip(content.chunks(SECTOR as usize));
                let used =
                    sectors.filter(|(index, bytes)| *index == 0 || *bytes != [0; SECTOR as usize]);
                let offsets = Vec::from_iter(used.map(|(index, _)| index * SECTOR));
                blocks::locate_data(&path, self.rng.pick(&offsets)).ok()?
            }
        })
    }

    fn inject(&mut self) {
        let position = self.locate();
        self.inject_at(position);
    }

    fn inject_at(&self, position: Option<u64>) {
        // The writeback of earlier changes would otherwise cure the sector.
        self.rig.evict_metadata(A);
        self.evict(self.case.node);
        if let Some(position) = position {
            self.rig
                .add_bad_sector(self.case.node, position, self.case.defect);
        }
    }

    fn evict(&self, node: usize) {
        self.rig.evict_data(node, &format!("{TREE}/{LARGE}"));
        match &self.case.place {
            Place::Data => {}
            Place::Listing => {
                self.rig.evict_data(node, TREE);
                self.rig.evict_metadata(node);
            }
            Place::Inode => {
                self.rig.evict_data(node, &format!("{TREE}/{SMALL}"));
                // The engine may release a file only when the kernel has forgotten it in the mount.
                for _ in 0..2 {
                    blocks::evict_all_inodes().expect("evict the inodes");
                    self.rig.evict_metadata(node);
                }
            }
            Place::Record(name) => {
                let _ = blocks::evict_data(&self.rig.backing(node, ".understudy").join(name));
            }
        }
    }

    /// Runs a script that may fail, and returns true if it succeeds.
    fn attempt(&self, node: usize, script: &str) -> bool {
        let output = self.rig.try_shell(node, &format!("exec 2>&1; {script}"));
        if !output.status.success() {
            eprintln!(
                "{script}: {}",
                String::from_utf8_lossy(&output.stdout).trim()
            );
        }
        output.status.success()
    }

    /// Returns the primary if the nodes get in sync.
    fn wait_for_recovery(&self) -> Option<usize> {
        let mut first_hit = None;
        let poll = || {
            let primary = self.rig.find_synced_primary();
            let is_overdue = self.rig.count_hits(self.case.node) > 0
                && first_hit.get_or_insert_with(Instant::now).elapsed() > RECOVERY_TIME;
            (primary.is_some() || is_overdue).then_some(primary)
        };
        poll_until_some(REACTION_TIMEOUT, poll).expect("the nodes get in sync if no request fails")
    }

    /// Opens the mount of `node`, if it has one. The returned path of the tree is valid while the
    /// file is open, and does not lead below the mount after a handover.
    fn open_tree(&self, node: usize) -> Option<(File, PathBuf)> {
        let root = File::open(self.rig.mounted(node, "")).ok()?;
        let device = root.metadata().ok()?.dev();
        let is_mounted = match self.case.storage {
            Storage::Directory => rustix::fs::fstatfs(&root).ok()?.f_type == libc::FUSE_SUPER_MAGIC,
            Storage::Volume => device == fs::metadata(self.rig.volume_device(node)).ok()?.rdev(),
        };
        let path = format!("/proc/self/fd/{}/{TREE}", root.as_raw_fd());
        is_mounted.then(|| (root, path.into()))
    }

    /// Changes the directory, the inode of `SMALL`, and the end and the chosen page of `LARGE`.
    fn change_files(&mut self, label: &str) {
        let Some((_root, tree)) = self
            .rig
            .find_primary()
            .and_then(|node| self.open_tree(node))
        else {
            return;
        };
        let (start, length) = self.rng.pick(&[(0, PAGE), (700, 100), (PAGE - 50, 100)]);
        for (name, offset, length) in [
            (LARGE, None, 100),
            (LARGE, Some(self.offset + start), length),
            (SMALL, None, 100),
            (label, None, 100),
        ] {
            self.current
                .write(&tree, name, offset, &generate_content(label, length));
            self.history.merge(&self.current);
        }
    }

    fn check_service(&self) {
        if let Some(node) = self.rig.find_primary() {
            self.evict(node);
            if let Some((_root, tree)) = self.open_tree(node) {
                let subject = format!("the mount of {}", self.rig.site.nodes[node].name);
                assert_none(&subject, &self.current.find_wrong_results(&tree));
            }
        }
    }

    fn resync(&mut self) {
        self.rig.stop_secondary();
        self.change_files("alone");
        if matches!(self.case.place, Place::Record(_)) {
            // Most records are read only when an engine starts.
            self.rig.site.stop_module_on_both_nodes();
            self.inject();
        } else {
            let position = self.locate();
            if self.rng.one_in(2) {
                self.rig.site.stop_module_on_both_nodes();
            }
            self.inject_at(position);
        }
        self.attempt(A, "$U start ledger --no-wait");
        if let Some(primary) = self.wait_for_recovery() {
            self.evict(self.case.node);
            self.attempt(primary, "$U resync ledger --full --timeout 10s");
        }
    }

    fn fail_over(&mut self) {
        // Only a write near the chosen page makes the resync read it.
        self.rig.restart_module();
        let data = generate_content("nearby", PAGE);
        let tree = self.rig.mounted(A, TREE);
        self.current
            .write(&tree, LARGE, Some(self.offset + 2 * PAGE), &data);
        self.history.merge(&self.current);
        self.inject();

        self.rig.reboot(A);
        poll_until_some(TAKEOVER_TIME, || self.rig.find_primary());
        self.check_service();
        self.rig.site.nodes[A].start_daemon();
        self.wait_for_service_or_follow_status();

        // The peer can replace any page of a file, which includes all of a volume.
        let is_in_file = match self.case.place {
            Place::Data => true,
            Place::Listing | Place::Inode => self.case.storage == Storage::Volume,
            Place::Record(_) => false,
        };
        if is_in_file {
            self.follow_status_until_in_sync();
        }
        if self.case.place == Place::Data {
            wait_until("a node serves every file", || {
                let tree = self
                    .rig
                    .find_primary()
                    .and_then(|node| self.open_tree(node));
                tree.is_some_and(|(_root, tree)| self.current.find_lost_files(&[tree]).is_empty())
            });
        }
    }

    /// Waits until a node serves. If `B` cannot write its identity, it may keep the role from `A`,
    /// which has lost its unflushed writes. The status must then say so, and a promotion must work.
    fn wait_for_service_or_follow_status(&self) {
        let is_served = || self.rig.find_primary().is_some();
        let is_identity =
            matches!(&self.case.place, Place::Record(name) if name.starts_with("identity"));
        let needs_operator = || {
            let (_, status) = self.rig.try_cli(A, "status");
            is_identity
                && !is_served()
                && status.contains("A replicated directory is unavailable on b")
        };
        wait_until("a node serves", || {
            is_served() || self.are_peer_pages_offered() || needs_operator()
        });
        if !needs_operator() {
            return;
        }

        self.rig.run_cli(A, "stop ledger --node b");
        if poll_until_some(RECOVERY_TIME, || self.rig.find_primary()).is_none() {
            self.rig.run_cli(A, "promote ledger --accept outdated");
        }
        wait_until("the promoted node serves", is_served);
    }

    fn are_peer_pages_offered(&self) -> bool {
        let (_, status) = self.rig.try_cli(A, "status ledger");
        status.contains(ACCEPT_PEER_PAGES)
    }

    /// Waits until the copies are complete, and accepts the peer's pages if the status offers that.
    fn follow_status_until_in_sync(&self) {
        // A disk that cannot be written may never be in sync again, but its peer then serves.
        let is_writable = matches!(self.case.defect, Defect::Curable | Defect::Unreadable);
        let is_done = || {
            self.rig.find_synced_primary().is_some()
                || !is_writable && self.rig.find_primary() == Some(A)
        };

        // The engine that has offered the command may fail because of the same sector.
        let command = format!("{ACCEPT_PEER_PAGES} --no-wait");
        let mut is_accepted = false;
        wait_until("the resync ends or the status offers a way out", || {
            if self.are_peer_pages_offered() {
                self.check_service();
                let (code, output) = self.rig.try_cli(B, &command);
                eprintln!("{output}");
                is_accepted = code == Some(0);
            }
            is_accepted || is_done()
        });
        wait_until("the nodes are in sync", is_done);
    }

    fn verify(&mut self) {
        self.inject();
        let source = self
            .rng
            .pick(&["", "--repair --source a", "--repair --source b"]);
        let command = format!("verify ledger --timeout 10s {source}");
        let (code, output) = self.rig.try_cli(A, command.trim());
        eprintln!("{command}: {output}");
        let is_false = |line: &&str| {
            line.starts_with("/checked") && (line.contains("missing") || line.contains("differs"))
        };
        assert_none(
            "verify of equal trees",
            &Vec::from_iter(output.lines().filter(is_false).map(str::to_owned)),
        );
        if code == Some(0) && self.case.place == Place::Data && self.case.defect.fails_reads() {
            let remaining = self.rig.count_bad_sectors(self.case.node);
            assert!(
                remaining == 0,
                "verify succeeds although data is unreadable"
            );
        }
    }

    /// The files change during the backup, so that the secondary must save their old data.
    fn back_up(&mut self) {
        self.inject();
        let expected = self.current.clone();
        let script = "$U backup ledger --timeout 60s -- sh -ec \"touch $PWD/frozen
            until [ -e $PWD/changed ]; do sleep 0.05; done; cp -a $DATA/checked $PWD/copy\"";
        let mut backup = self
            .rig
            .build_shell(B, script)
            .spawn()
            .expect("start the backup");
        let dir = self.rig.lab.dir.clone();
        wait_until("the backup begins or fails", || {
            dir.join("frozen").exists() || backup.try_wait().expect("poll").is_some()
        });
        if self.rng.one_in(2) {
            self.change_files("during");
        }
        fs::write(dir.join("changed"), "").expect("continue the backup");
        if backup.wait().expect("wait for the backup").success() {
            assert_none(
                "the backup",
                &expected.find_wrong_results(&dir.join("copy")),
            );
        } else {
            assert!(
                self.rig.count_hits(self.case.node) > 0,
                "the backup fails without a cause"
            );
        }
    }

    /// Restores a backup and undoes that. Returns false if either fails.
    fn restore(&mut self) -> bool {
        self.rig.run_shell(A, "rsync -aR $DATA/checked backup");
        let saved = self.current.clone();
        self.change_files("later");
        self.inject();
        for (option, expected) in [("--from backup", saved), ("--undo", self.current.clone())] {
            if !self.attempt(A, &format!("timeout 40 $U restore ledger {option} --yes")) {
                assert!(
                    self.rig.count_hits(self.case.node) > 0,
                    "the restore fails without a cause"
                );
                return false;
            }
            self.current = expected;
            self.check_service();
        }
        true
    }

    /// Removes the node with the bad sector. The other one must have every file, if necessary in a
    /// conflict copy, among the files that a restore has preserved, or in its pre-resync snapshot.
    fn check_healthy_copy(&mut self) {
        let healthy = 1 - self.case.node;
        let is_current =
            self.rig.find_primary() == Some(healthy) || self.rig.find_synced_primary().is_some();
        let expected = if is_current {
            &self.current
        } else {
            &self.history
        };
        self.rig.site.power_off(self.case.node);
        let rig = &self.rig;
        let find_in_replica = || find_trees(rig, &rig.backing(healthy, ""));
        let mut trees = find_in_replica();
        if !expected.find_lost_files(&trees).is_empty() {
            let name = rig.site.nodes[healthy].name;
            self.attempt(healthy, &format!("$U stop ledger --node {name}"));
            for copy in rig.export_conflict_copies(healthy) {
                trees.extend(find_trees(rig, &copy));
            }
            self.attempt(healthy, "$U conflicts ledger restore");
            trees.extend(find_in_replica());
            assert_none("the healthy node", &expected.find_lost_files(&trees));
        }
    }
}

/// Returns all instances of the tree in a backing directory or an exported conflict copy.
fn find_trees(rig: &Rig, dir: &Path) -> Vec<PathBuf> {
    let root = match rig.storage {
        Storage::Directory => dir.to_owned(),
        Storage::Volume => rig.extract_image(&dir.join("image")),
    };
    let found =
        run_tool(
            Command::new("find")
                .arg(root)
                .args(["-ignore_readdir_race", "-name", TREE]),
        );
    found.lines().map(PathBuf::from).collect()
}

/// Like [`run`], but returns the result of `body`.
fn evaluate<T: Send + 'static>(
    storage: Storage,
    body: impl FnOnce(&mut Rig) -> T + Send + 'static,
) -> T {
    let (sender, result) = channel();
    run(
        "bs-sweep",
        Options {
            storage,
            ..DIRECTORY
        },
        move |rig| sender.send(body(rig)).expect("the caller waits"),
    );
    result.recv().expect("the scenario has succeeded")
}

/// Returns the number of failed requests, or the violation. The controls pass a `sabotage`, which
/// runs before the activity.
pub fn run_case(case: &Case, seed: u64, sabotage: fn(&Rig)) -> Result<u64, String> {
    let (storage, case) = (case.storage, case.clone());
    let body = move |rig: &mut Rig| {
        let mut trial = Trial::start(rig, case, seed);
        sabotage(trial.rig);
        trial.perform();
        let hits = trial.rig.count_hits(trial.case.node);
        trial.check_healthy_copy();
        hits
    };
    catch_unwind(|| evaluate(storage, body)).map_err(|panic| {
        let literal = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
        literal
            .or(panic.downcast_ref::<String>().cloned())
            .unwrap_or_default()
    })
}

/// Runs the cases that `UNDERSTUDY_CASE` selects, and then reports all that have failed.
fn run_cases(mut cases: Vec<Case>) {
    testbed::require_root();
    let seed = choose_and_print_seed("bad sectors");
    let filter = std::env::var("UNDERSTUDY_CASE").unwrap_or_default();
    cases.retain(|case| filter.split(',').any(|text| case.name().contains(text)));
    if cases.is_empty() {
        return testbed::skip("UNDERSTUDY_CASE selects no case of this test");
    }
    let (mut failures, mut reached) = (Vec::new(), 0);
    for case in &cases {
        let (name, start) = (case.name(), Instant::now());
        let result = run_case(case, seed, |_| ());
        eprintln!("case {name}: {result:?} after {:.1?}", start.elapsed());
        match result {
            Ok(hits) => reached += usize::from(hits > 0),
            Err(text) => failures.push(format!(
                "UNDERSTUDY_SEED={seed} UNDERSTUDY_CASE={name}: {text}"
            )),
        }
    }
    let total = cases.len();
    assert!(
        failures.is_empty(),
        "{} of {total} cases failed:\n{}",
        failures.len(),
        failures.join("\n")
    );
    eprintln!("{reached} of {total} cases reached their bad sector");
    assert!(reached > 0 || !filter.is_empty());
}

/// Returns the files with content that each node has in `.understudy` when `phase` begins.
fn list_records(storage: Storage, phase: Phase) -> [Vec<String>; 2] {
    evaluate(storage, move |rig| {
        let case = Case::new(
            storage,
            phase,
            Place::Record(PROBE.to_owned()),
            A,
            Defect::Curable,
        );
        let mut trial = Trial::start(rig, case, 0);
        if phase == Phase::Resync {
            trial.rig.stop_secondary();
            trial.change_files("alone");
            trial.rig.site.stop_module_on_both_nodes();
        }
        [A, B].map(|node| {
            let mut find = Command::new("find");
            find.arg(rig.backing(node, ".understudy"));
            find.args("-ignore_readdir_race -maxdepth 1 -type f -size +0 -printf %f\\n".split(' '));
            let mut names = Vec::from_iter(run_tool(&mut find).lines().map(str::to_owned));
            names.sort();
            eprintln!("records of {}: {names:?}", rig.site.nodes[node].name);
            names
        })
    })
}

fn sweep(storage: Storage, phase: Phase) {
    let mut cases = Vec::new();
    for (node, records) in list_records(storage, phase).into_iter().enumerate() {
        if phase == Phase::Failover && node == A {
            continue;
        }
        let records = records.into_iter().map(Place::Record);
        for place in [Place::Data, Place::Listing, Place::Inode]
            .into_iter()
            .chain(records)
        {
            cases.extend(
                Defect::ALL.map(|defect| Case::new(storage, phase, place.clone(), node, defect)),
            );
        }
    }
    run_cases(cases);
}

#[test]
fn one_case_of_each_phase() {
    use Storage::{Directory, Volume};
    let log = Place::Record("dirty-log".to_owned());
    run_cases(vec![
        Case::new(Directory, Phase::Service, Place::Data, A, Defect::Dead),
        Case::new(Directory, Phase::Resync, Place::Data, A, Defect::Unreadable),
        Case::new(Directory, Phase::Resync, log, A, Defect::Curable),
        Case::new(Directory, Phase::Failover, Place::Data, B, Defect::Curable),
        Case::new(Volume, Phase::Verify, Place::Data, B, Defect::Curable),
        Case::new(Directory, Phase::Backup, Place::Data, B, Defect::Unreadable),
        Case::new(
            Directory,
            Phase::Restore,
            Place::Listing,
            A,
            Defect::Curable,
        ),
    ]);
}

mod directory {
    use super::{Phase, Storage, sweep};

    #[test]
    fn during_service() {
        sweep(Storage::Directory, Phase::Service);
    }

    #[test]
    fn during_resync() {
        sweep(Storage::Directory, Phase::Resync);
    }

    #[test]
    fn during_verify() {
        sweep(Storage::Directory, Phase::Verify);
    }

    #[test]
    fn during_backup() {
        sweep(Storage::Directory, Phase::Backup);
    }

    #[test]
    fn during_restore() {
        sweep(Storage::Directory, Phase::Restore);
    }

    #[test]
    fn before_failover() {
        sweep(Storage::Directory, Phase::Failover);
    }
}

mod volume {
    use super::{Phase, Storage, sweep};

    #[test]
    fn during_service() {
        sweep(Storage::Volume, Phase::Service);
    }

    #[test]
    fn during_resync() {
        sweep(Storage::Volume, Phase::Resync);
    }

    #[test]
    fn during_verify() {
        sweep(Storage::Volume, Phase::Verify);
    }

    #[test]
    fn during_backup() {
        sweep(Storage::Volume, Phase::Backup);
    }

    #[test]
    fn during_restore() {
        sweep(Storage::Volume, Phase::Restore);
    }

    #[test]
    fn before_failover() {
        sweep(Storage::Volume, Phase::Failover);
    }
}
