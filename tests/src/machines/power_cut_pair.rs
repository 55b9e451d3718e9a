//! Drives a pair of virtual machines through power cuts and checks the outcome.

use super::disk::{CacheLoss, Disk};
use super::guest_agent::{DATA_DIR, SHAPE};
use super::initrd::{self, Kernel};
use super::machine::{Clock, Hardware, Machine, Storage, find_exit_code, find_last_state};
use super::record::{Durability, WriteRecord, create_preexisting_files};
use super::resync_scope::{FullCompareReason, ResyncState};
use super::volume::{VOLUME_MOUNT, Volume};
use crate::engine::poll_until_some;
use crate::lab::Lab;
use crate::rng::Rng;
use crate::storm::generate_tree;
use crate::tree::{Ignore, list_tree_differences};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// The disk size in MiB, without the space for a volume. Only non-zero sectors use memory.
const DISK_MIB: u64 = 256;
/// The directory on the first disk from which a new volume is filled.
const INITIAL_DATA: &str = "initial";

/// The maximum number of writes and flushes before a disk stalls for a power cut, and how long to
/// wait for an idle disk to reach that number.
const MAX_WRITES_BEFORE_CUT: u64 = 24;
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);

/// Selects which machine loses power, and when.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PowerCutKind {
    /// The secondary loses power while the pair is in sync.
    Secondary,
    /// The primary loses power while the pair is in sync. The secondary takes over.
    Primary,
    /// Both machines lose power at once while the pair is in sync.
    Both,
    /// The secondary loses power, and then the degraded primary does.
    SecondaryThenPrimary,
    /// The secondary loses power, and again during its resync.
    SecondaryInResync,
    /// The secondary loses power, and then the primary does during the resync.
    PrimaryInResync,
    /// The primary loses power, and then both machines do while the new primary resynchronises the
    /// old one.
    BothInResync,
}

/// One round of ten power cuts, which includes every kind.
const ROUND: [PowerCutKind; 10] = [
    PowerCutKind::Secondary,
    PowerCutKind::Secondary,
    PowerCutKind::Primary,
    PowerCutKind::Primary,
    PowerCutKind::Both,
    PowerCutKind::Both,
    PowerCutKind::SecondaryThenPrimary,
    PowerCutKind::SecondaryInResync,
    PowerCutKind::PrimaryInResync,
    PowerCutKind::BothInResync,
];

/// Returns `count` kinds of power cut, shuffled in rounds of ten.
pub fn random_power_cut_sequence(count: usize, rng: &mut Rng) -> Vec<PowerCutKind> {
    let mut kinds = Vec::new();
    while kinds.len() < count {
        let mut round = ROUND;
        for n in (1..round.len()).rev() {
            round.swap(n, rng.random_below(n as u64 + 1) as usize);
        }
        kinds.extend(round);
    }
    kinds.truncate(count);
    kinds
}

/// The configuration under test.
#[derive(Clone, Copy, Debug)]
pub struct PowerCutSetup {
    pub kernel: Kernel,
    /// The value of `--ack`.
    pub ack: &'static str,
    /// The volume in which the workload runs; `None` for a replicated directory.
    pub volume: Option<Volume>,
}

/// A replicating pair of virtual machines.
pub struct PowerCutPair {
    setup: PowerCutSetup,
    machines: [Machine; 2],
    primary: usize,
    record: Arc<Mutex<WriteRecord>>,
    rng: Rng,
    ledger: u32,
    /// True if this power cut cycle has interrupted a resync or is about to.
    cut_during_resync: bool,
    /// True if the resync of the latest replication session must compare all files, not only the
    /// dirty regions.
    expects_full_compare: bool,
    dir: PathBuf,
    started: Instant,
}

impl PowerCutPair {
    /// Starts two machines with some existing data and waits until they are in sync.
    pub fn start(lab: &Arc<Lab>, setup: PowerCutSetup, seed: u64) -> PowerCutPair {
        let (modules, tools) = setup
            .volume
            .map(|Volume { filesystem, .. }| {
                (filesystem.required_modules(), filesystem.required_tools())
            })
            .unwrap_or_default();
        let boot_image = initrd::build_boot_image(&lab.dir, setup.kernel, modules, &tools);
        let mut machines = Machine::create_pair(lab, |name| Hardware {
            boot_image: boot_image.clone(),
            memory_mib: 384,
            storage: Storage::Volatile(Arc::new(new_disk(
                &lab.dir,
                setup.volume,
                name == "a",
                seed,
            ))),
            clock: Clock::Acpi,
        });
        let record: Arc<Mutex<WriteRecord>> = Arc::default();
        for machine in &mut machines {
            let record = record.clone();
            machine.set_line_handler(Arc::new(move |line| {
                let mut record = record.lock().expect("lock is not poisoned");
                record.parse_and_record_guest_line(line).is_some()
            }));
        }
        let rng = Rng::new(seed);
        let mut pair = PowerCutPair {
            setup,
            machines,
            primary: 0,
            record,
            rng,
            ledger: 0,
            cut_during_resync: false,
            expects_full_compare: false,
            dir: lab.dir.clone(),
            started: Instant::now(),
        };
        pair.boot(&[0, 1]);
        pair.log("booted");
        pair.machines[1].start_secondary();
        pair.start_primary(0, "");
        pair.machines[0].wait_ready();
        pair.wait_in_sync();
        if setup.volume.is_some() {
            pair.machines[0].run_script(&format!("cp -a /disk/{INITIAL_DATA}/* {VOLUME_MOUNT}"));
        }
        // Stop the primary cleanly. The initial sync marks everything as dirty, and that stays on
        // disk until a checkpoint or a clean shutdown.
        pair.machines[0].stop_engine();
        pair.start_primary(0, "");
        pair.machines[0].wait_ready();
        pair.wait_in_sync();
        pair.log("in sync");
        pair
    }

    fn secondary_index(&self) -> usize {
        1 - self.primary
    }

    fn log(&self, message: &str) {
        eprintln!(
            "  {:6.1} {message} [primary {}]",
            self.started.elapsed().as_secs_f32(),
            self.machines[self.primary].name
        );
    }

    fn lock_recorded_writes(&self) -> std::sync::MutexGuard<'_, WriteRecord> {
        self.record.lock().expect("lock is not poisoned")
    }

    /// Runs the workload, cuts the power, recovers, and checks that the pair is in sync and has all
    /// required writes.
    pub fn run_power_cut_cycle(&mut self, kind: PowerCutKind) {
        self.log(&format!("{kind:?}"));
        (self.cut_during_resync, self.expects_full_compare) = (false, false);
        self.start_workload();
        let before = 10 + self.rng.random_below(120);
        self.wait_for_acks(before);
        if self.rng.one_in(3) {
            self.flush_both_disks();
            let more = self.rng.random_below(40);
            self.wait_for_acks(more);
        }
        if self.setup.volume.is_some_and(|volume| volume.is_thin) {
            // The cut follows while the holes may still be unflushed.
            self.machines[self.primary].run_script(&format!("fstrim {VOLUME_MOUNT}"));
        }
        match kind {
            PowerCutKind::Secondary => self.power_cycle_secondary(),
            PowerCutKind::Primary => self.power_cycle_primary(),
            PowerCutKind::Both => {
                self.cut_power(&[0, 1], &[0, 1]);
                self.boot(&[0, 1]);
                let primary = self.rng.random_below(2) as usize;
                self.recover_pair(primary);
            }
            PowerCutKind::SecondaryThenPrimary => {
                self.cut_power(&[self.secondary_index()], &[self.secondary_index()]);
                self.wait_until_degraded();
                self.wait_for_random_number_of_acks();
                self.cut_power(&[self.primary], &[self.primary]);
                self.boot(&[0, 1]);
                self.recover_pair(self.primary);
            }
            PowerCutKind::SecondaryInResync => {
                self.power_cycle_secondary();
                self.wait_resync_started();
                self.cut_power(&[self.secondary_index()], &[]);
                self.restart_secondary();
            }
            PowerCutKind::PrimaryInResync => {
                self.power_cycle_secondary();
                self.wait_resync_started();
                self.cut_power(&[self.primary], &[self.primary]);
                self.boot(&[self.primary]);
                self.recover_pair(self.primary);
            }
            PowerCutKind::BothInResync => {
                self.power_cycle_primary();
                self.wait_resync_started();
                self.cut_power(&[0, 1], &[self.primary]);
                self.boot(&[0, 1]);
                self.recover_pair(self.primary);
            }
        }
        let has_workload = matches!(
            kind,
            PowerCutKind::Secondary | PowerCutKind::Primary | PowerCutKind::SecondaryInResync
        );
        if has_workload && self.setup.volume.is_some() {
            // Let writes overlap the resync.
            self.wait_resync_started();
            self.wait_for_random_number_of_acks();
        }
        self.wait_in_sync();
        self.assert_predicted_resync_scope();
        let required = match kind {
            // The unflushed writes to a volume are only in the primary's page cache.
            PowerCutKind::Primary if self.setup.volume.is_some() => Durability::Flushed,
            PowerCutKind::Secondary | PowerCutKind::Primary | PowerCutKind::SecondaryInResync => {
                Durability::Acknowledged
            }
            _ => Durability::Flushed,
        };
        let missing = self.quiesce_and_find_missing_writes(required);
        assert!(
            missing.is_empty(),
            "after {kind:?}, {required:?} writes are missing:\n{}",
            missing.join("\n")
        );
    }

    /// The negative control: cuts the power of both machines while their disks ignore flushes.
    /// Returns the number of flushed versions and the writes that are missing.
    pub fn cut_power_while_disks_ignore_flushes(&mut self) -> (usize, Vec<String>) {
        self.flush_both_disks();
        self.machines
            .iter()
            .for_each(|machine| machine.disk().set_ignores_flushes(true));
        self.start_workload();
        self.wait_for_acks(120);
        self.machines.iter().for_each(Machine::cut_power);
        for machine in &mut self.machines {
            machine.finish_power_cut(CacheLoss::KeepNone, &mut self.rng);
            machine.disk().set_ignores_flushes(false);
        }
        let flushed = self.lock_recorded_writes().flushed_count();
        self.boot(&[0, 1]);
        self.recover_pair(self.primary);
        self.wait_in_sync();
        (
            flushed,
            self.quiesce_and_find_missing_writes(Durability::Flushed),
        )
    }

    /// Stops both engines and compares the disks a final time.
    pub fn stop_and_compare_disks(mut self) {
        let mut order = [self.primary, self.secondary_index()];
        // Unmounting a volume writes to it, so its secondary must stop last to remain equal.
        if self.setup.volume.is_none() {
            order.rotate_left(self.rng.random_below(2) as usize);
        }
        for n in order {
            self.machines[n].stop_engine();
        }
        let missing = self.compare_disks_and_find_missing_writes(Durability::Acknowledged);
        assert!(
            missing.is_empty(),
            "after a clean stop:\n{}",
            missing.join("\n")
        );
    }

    fn power_cycle_secondary(&mut self) {
        let secondary = self.secondary_index();
        self.cut_power(&[secondary], &[secondary]);
        self.restart_secondary();
    }

    /// Cuts the primary's power, promotes the secondary, and brings the old primary back.
    fn power_cycle_primary(&mut self) {
        self.cut_power(&[self.primary], &[self.primary]);
        if self.setup.volume.is_some() {
            self.lock_recorded_writes().forget_unflushed_writes();
        }
        self.primary = self.secondary_index();
        // Kill the new primary's engine instead of stopping it: without cluster daemons, the
        // replica state after a clean stop would be unpredictable.
        self.machines[self.primary].kill_engine();
        self.start_primary(self.primary, "--alone");
        self.machines[self.primary].wait_ready();
        self.log("the secondary is now primary");
        self.start_workload();
        self.wait_for_random_number_of_acks();
        self.restart_secondary();
    }

    /// Boots the machine that is not primary and starts it as the secondary.
    fn restart_secondary(&mut self) {
        let secondary = self.secondary_index();
        self.boot(&[secondary]);
        // The rebooted machine resets the old connection, which it does not recognise.
        self.wait_until_degraded();
        self.wait_for_random_number_of_acks();
        self.predict_resync_scope();
        self.machines[secondary].start_secondary();
    }

    /// Reads both disks to predict whether the next resync compares all files or only the dirty
    /// regions. A full comparison is allowed only if power was cut as a replication session began,
    /// which may leave the session number on only one disk.
    fn predict_resync_scope(&mut self) {
        let [a, b] = [0, 1]
            .map(|n| self.with_mounted_disk(n, |disk| ResyncState::read(&self.data_dir(n, disk))));
        let reason = a.full_compare_reason(&b);
        let allowed = reason.is_none()
            || reason == Some(FullCompareReason::SessionMismatch) && self.cut_during_resync;
        assert!(
            allowed,
            "no power cut may cause a full comparison for this reason: {reason:?} of {a:?}, {b:?}"
        );
        self.expects_full_compare = reason.is_some();
    }

    /// Waits until the secondary's resync has started or finished.
    fn wait_resync_started(&mut self) {
        self.cut_during_resync = true;
        let begun = |lines: &[String]| {
            find_last_state(lines)
                .is_some_and(|(state, _)| state == "SECOND")
                .then_some(())
        };
        self.machines[self.secondary_index()]
            .wait_for_engine_output("the start of a resync", begun);
        let more = self.rng.random_below(12);
        self.wait_for_acks(more);
    }

    /// Cuts the power of `targets`. Then checks that the disks of `up_to_date`, which were in sync
    /// or primary, contain every flushed write.
    fn cut_power(&mut self, targets: &[usize], up_to_date: &[usize]) {
        self.control_volume_workload("resume");
        // A cut directly after an acknowledgement would find nearly everything flushed. Stall one
        // disk after a random number of operations instead, so that the cut can fall between a
        // write and its flush.
        let (first, count) = (
            self.rng.pick(targets),
            self.rng.random_below(MAX_WRITES_BEFORE_CUT),
        );
        self.machines[first].disk().stall_after(count);
        let stopped = poll_until_some(IDLE_TIMEOUT, || {
            self.machines[first].disk().has_stalled().then_some(())
        });
        if stopped.is_none() {
            self.log("the disk was idle; cutting the power anyway");
        }
        targets.iter().for_each(|&n| self.machines[n].cut_power());
        if !targets.contains(&self.primary) {
            self.control_volume_workload("pause");
        }
        for &n in targets {
            let loss = self.rng.pick(&[
                CacheLoss::KeepNone,
                CacheLoss::KeepPrefix,
                CacheLoss::KeepAnySubset,
            ]);
            let lost = self.machines[n].finish_power_cut(loss, &mut self.rng);
            self.log(&format!(
                "power cut on {}: {loss:?}, {lost} sectors lost; {}",
                self.machines[n].name,
                self.machines[n].disk().format_stats()
            ));
        }
        for &n in up_to_date {
            let missing = self.with_mounted_disk(n, |disk| {
                self.with_workload_dir(n, disk, |root| {
                    self.lock_recorded_writes()
                        .find_missing_writes(root, Durability::Flushed)
                })
            });
            assert!(
                missing.is_empty(),
                "flushed writes are missing from the disk of {}:\n{}",
                self.machines[n].name,
                missing.join("\n")
            );
        }
    }

    fn boot(&mut self, targets: &[usize]) {
        targets.iter().for_each(|&n| self.machines[n].power_on());
        targets
            .iter()
            .for_each(|&n| drop(self.machines[n].wait_for_line(0, "up")));
    }

    fn start_primary(&mut self, n: usize, extra_args: &str) {
        let volume = self
            .setup
            .volume
            .as_ref()
            .map(Volume::mount_options)
            .unwrap_or_default();
        self.machines[n].start_primary(&format!("--ack {} {volume} {extra_args}", self.setup.ack));
    }

    /// Recovers when both machines are up and neither is primary. `primary` takes the role, unless
    /// it lost power while the other machine has all writes.
    fn recover_pair(&mut self, primary: usize) {
        self.primary = primary;
        self.predict_resync_scope();
        let secondary = self.secondary_index();
        if find_exit_code(&self.machines[secondary].engine_output()).is_some()
            || !has_engine_output(&self.machines[secondary])
        {
            self.machines[secondary].start_secondary();
        }
        self.start_primary(primary, "");
        if let Some(code) = self.machines[primary].wait_until_ready_or_exited() {
            let output = self.machines[primary].engine_output();
            let reason = output
                .iter()
                .any(|line| line.contains("(crash or disk error) while both nodes were in sync"));
            assert!(
                code == 3 && reason,
                "{} did not become primary: {output:#?}",
                self.machines[primary].name
            );
            self.log("refused: the other machine has all writes and becomes primary");
            self.machines[secondary].kill_engine();
            self.primary = secondary;
            self.machines[primary].start_secondary();
            self.start_primary(secondary, "");
            self.machines[secondary].wait_ready();
        }
    }

    fn wait_in_sync(&self) {
        self.machines[self.secondary_index()].wait_state("SECOND");
        self.machines[self.primary].wait_state("PRIM");
    }

    fn wait_until_degraded(&self) {
        self.machines[self.primary].wait_state("ALONE");
    }

    /// Asserts, from the primary's status and log, that the last resync compared everything if and
    /// only if that was predicted.
    fn assert_predicted_resync_scope(&self) {
        let output = self.machines[self.primary].engine_output();
        let scope = |line: &&String| {
            line.contains("\"reason_code\":\"resync\"") && line.contains(" is compared")
        };
        let last = output.iter().rev().find(scope);
        let changed = last.is_some_and(|line| line.contains("only the changed data is compared"));
        assert_eq!(changed, !self.expects_full_compare, "compared: {last:?}");
        assert!(
            !output.iter().any(|line| line.contains("everything=true")),
            "everything was marked dirty"
        );
        if self.expects_full_compare {
            self.log("full comparison: the power failed while a session number was being recorded");
        }
    }

    fn start_workload(&mut self) {
        self.ledger += 1;
        let stamp = {
            let mut record = self.lock_recorded_writes();
            record.begin_recording_workload_run(self.ledger);
            record.highest_preexisting_block_version()
        };
        let dir = self.setup.volume.map_or(DATA_DIR, |_| VOLUME_MOUNT);
        let line = format!("work {dir} {} {stamp} {}", self.ledger, self.rng.next_u64());
        self.machines[self.primary].send_command(&line);
    }

    fn wait_for_random_number_of_acks(&mut self) {
        let more = 1 + self.rng.random_below(60);
        self.wait_for_acks(more);
    }

    /// Sends `pause` or `resume` to the workload in a volume. That workload saturates its guest and
    /// makes every other step several times slower, so it runs only up to a power cut and while
    /// acknowledgements are awaited.
    fn control_volume_workload(&self, command: &str) {
        if self.setup.volume.is_some() {
            self.machines[self.primary].send_command(command);
        }
    }

    /// Waits for `more` further acknowledgements.
    fn wait_for_acks(&self, more: u64) {
        self.control_volume_workload("resume");
        let expected = self.lock_recorded_writes().acknowledged_count() + more;
        let done = || self.lock_recorded_writes().acknowledged_count() >= expected;
        self.machines[self.primary].wait_until(&format!("{more} acknowledgements"), done);
        self.control_volume_workload("pause");
    }

    /// Flushes everything to both disks.
    fn flush_both_disks(&self) {
        self.machines[self.primary].flush_both_disks("pair");
    }

    /// Runs `fsfreeze` on the volume, if there is one. A file system that is not frozen writes to
    /// its device even when it is idle.
    fn run_fsfreeze(&self, option: &str) {
        if self.setup.volume.is_some() {
            self.machines[self.primary].run_script(&format!("fsfreeze {option} {VOLUME_MOUNT}"));
        }
    }

    /// Stops the workload, flushes everything and inspects the disks. Returns the required writes
    /// that are missing.
    fn quiesce_and_find_missing_writes(&mut self, required: Durability) -> Vec<String> {
        let primary = &self.machines[self.primary];
        let mark = primary.line_count();
        self.control_volume_workload("resume");
        primary.send_command("rest");
        primary.wait_for_line(mark, "rested");
        self.run_fsfreeze("--freeze");
        self.flush_both_disks();
        let missing = self.compare_disks_and_find_missing_writes(required);
        self.run_fsfreeze("--unfreeze");
        let acknowledged = self.lock_recorded_writes().acknowledged_count();
        self.log(&format!(
            "disks are equal; {acknowledged} writes acknowledged so far"
        ));
        missing
    }

    /// Asserts that the durable content of both disks is equal, and returns the required writes
    /// that are missing.
    fn compare_disks_and_find_missing_writes(&mut self, required: Durability) -> Vec<String> {
        let [a, b] = [0, 1].map(|n| self.mount_disk_image(n));
        let ignore = Ignore {
            mtime: false,
            holes: true,
        };
        let found = list_tree_differences(&self.data_dir(0, &a), &self.data_dir(1, &b), &ignore);
        assert!(found.is_empty(), "the disks differ:\n{}", found.join("\n"));
        let missing = self.with_workload_dir(0, &a, |root| {
            let mut record = self.lock_recorded_writes();
            let missing = record.find_missing_writes(root, required);
            record.set_baseline(root);
            missing
        });
        [(0, a), (1, b)]
            .into_iter()
            .for_each(|(n, mount_point)| self.unmount(n, &mount_point));
        missing
    }

    /// Calls `inspect` with the workload's directory on the copy of a disk that is mounted at
    /// `disk`. A volume must also pass fsck.
    fn with_workload_dir<T>(&self, n: usize, disk: &Path, inspect: impl FnOnce(&Path) -> T) -> T {
        match self.setup.volume {
            Some(volume) => volume.filesystem.inspect_image(
                &self.machines[n].host,
                &disk.join("data/image"),
                inspect,
            ),
            None => inspect(&self.data_dir(n, disk)),
        }
    }

    fn with_mounted_disk<T>(&self, n: usize, inspect: impl FnOnce(&Path) -> T) -> T {
        let mount_point = self.mount_disk_image(n);
        let result = inspect(&mount_point);
        self.unmount(n, &mount_point);
        result
    }

    /// Saves the durable content of a disk to an image and mounts it with the host's kernel.
    fn mount_disk_image(&self, n: usize) -> PathBuf {
        let mount_point = self.dir.join(format!("look{n}"));
        fs::create_dir_all(&mount_point).expect("create a mount point");
        let image = mount_point.with_extension("img");
        self.machines[n]
            .disk()
            .save_image(&image)
            .expect("write the image");
        self.machines[n].host.run([
            Path::new("mount"),
            Path::new("-o"),
            Path::new("loop"),
            &image,
            &mount_point,
        ]);
        mount_point
    }

    fn data_dir(&self, n: usize, mount_point: &Path) -> PathBuf {
        self.machines[n]
            .host
            .path_from_test_process(mount_point)
            .join(
                Path::new(DATA_DIR)
                    .file_name()
                    .expect("the path has a file name"),
            )
    }

    fn unmount(&self, n: usize, mount_point: &Path) {
        // The kernel may not have released the loop device of a volume yet.
        self.machines[n]
            .host
            .run([Path::new("umount"), Path::new("--lazy"), mount_point]);
        fs::remove_file(mount_point.with_extension("img")).expect("remove the image");
    }
}

fn has_engine_output(machine: &Machine) -> bool {
    machine
        .engine_output()
        .iter()
        .any(|line| line.starts_with("said "))
}

/// Creates a disk with an ext4 file system and, if `with_data` is set, the initial data of the
/// first primary.
fn new_disk(dir: &Path, volume: Option<Volume>, with_data: bool, seed: u64) -> Disk {
    let (tree, image) = (dir.join("tree"), dir.join("new.img"));
    let data = tree.join(
        Path::new(DATA_DIR)
            .file_name()
            .expect("the path has a file name"),
    );
    fs::create_dir_all(&data).expect("create a directory");
    if with_data {
        let data = volume.map_or(data, |_| tree.join(INITIAL_DATA));
        create_preexisting_files(&data).expect("create the cold files");
        fs::create_dir(data.join("storm")).expect("create a directory");
        generate_tree(&data.join("storm"), SHAPE, seed);
    }
    // The pre-resync snapshot may need as much space as the volume.
    let size_mib = DISK_MIB + volume.map_or(0, |volume| 2 * volume.size_mib);
    fs::File::create(&image)
        .and_then(|file| file.set_len(size_mib << 20))
        .expect("size the image");
    let mut mkfs = std::process::Command::new("mkfs.ext4");
    // Disable lazy initialisation, so that the kernel does no background writes later.
    mkfs.args([
        "-q",
        "-F",
        "-b",
        "4096",
        "-E",
        "lazy_itable_init=0,lazy_journal_init=0",
        "-d",
    ])
    .arg(&tree)
    .arg(&image);
    let output = mkfs.output().expect("run mkfs.ext4");
    assert!(
        output.status.success(),
        "mkfs.ext4: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    let disk = Disk::from_image(&image).expect("read the image");
    crate::lab::remove_tree(&tree);
    fs::remove_file(&image).expect("remove the image");
    disk
}
