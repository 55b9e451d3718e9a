//! The dirty bitmap that a clean stop saves is used once, and never hides a later write.

use crate::LIMIT;
use rustix::process::Signal;
use std::collections::HashMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use tests::disk::Disk;
use tests::engine::{DEFAULT_TIMEOUT, Engine, OutputEvent, poll_until_some};
use tests::hosts::send_signal;
use tests::lab::{Lab, run_scenario};
use tests::pair::Pair;
use tests::tree::{Ignore, list_tree_differences};

/// The size of the file. It is one region of the activity log, so that only the bitmap tells its
/// writes apart.
const SIZE: usize = 4 << 20;
/// The distance between two writes.
const STRIDE: u64 = 64 << 10;

/// A stopped pair whose primary can lose power.
struct Rig {
    pair: Pair,
    disk: Disk,
    boots: u32,
    writes: u64,
}

impl Rig {
    fn new(lab: &Arc<Lab>) -> Rig {
        let (a, b) = (lab.start_host("a"), lab.start_host("b"));
        let disk = Disk::new(&a, "ext4", 128);
        let (dir_a, dir_b) = (disk.mount_point().join("data"), b.dir.join("data"));
        let mut rig = Rig {
            pair: Pair::create_on_hosts(lab, a, b, dir_a, dir_b),
            disk,
            boots: 0,
            writes: 0,
        };
        fs::write(rig.pair.mount_path().join("file"), vec![0xff; SIZE]).expect("write");
        assert_eq!(rig.resync_and_list_differences(), [""; 0]);
        rig
    }

    /// Starts the primary with the setting `fault` of `UNDERSTUDY_TEST_STEP`, if any.
    /// It may have exited.
    fn start_alone(&self, fault: &str) -> Engine {
        let mut command = self
            .pair
            .primary_engine_command()
            .args(["--alone"])
            .env("UNDERSTUDY_TEST_BOOT_ID", &format!("boot-{}", self.boots));
        if !fault.is_empty() {
            command = command.env("UNDERSTUDY_TEST_STEP", fault);
        }
        let mut engine = command.spawn();
        let has_settled = || {
            let is_ready = engine.events_since(0).contains(&OutputEvent::Ready);
            (is_ready || !engine.is_running()).then_some(())
        };
        poll_until_some(DEFAULT_TIMEOUT, has_settled).expect("the engine starts or exits");
        engine
    }

    /// Writes and flushes a block that differs from those of the previous 63 calls.
    fn write_block(&mut self) -> io::Result<()> {
        self.writes += 1;
        let file = File::options()
            .write(true)
            .open(self.pair.mount_path().join("file"))?;
        let offset = self.writes * STRIDE % SIZE as u64;
        file.write_all_at(&self.writes.to_le_bytes(), offset)?;
        file.sync_all()
    }

    fn write_alone_and_stop(&mut self) {
        let mut engine = self.start_alone("");
        self.write_block().expect("write");
        engine.stop();
    }

    fn cut_power(&mut self, mut engine: Engine) {
        let image = self.disk.take_power_cut_image(&self.pair.a);
        if engine.is_running() {
            engine.kill();
        }
        self.disk.boot_from_image(&self.pair.a, image);
        self.boots += 1;
    }

    fn metadata_path(&self, name: &str) -> PathBuf {
        let path = self.pair.dir_a.join(".understudy").join(name);
        self.pair.a.path_from_test_process(&path)
    }

    fn resync_and_list_differences(&mut self) -> Vec<String> {
        self.pair.primary = Some(self.start_alone(""));
        self.pair.restart_secondary();
        self.pair.primary.take().expect("it is running").stop();
        self.pair.secondary.take().expect("it is running").stop();
        let (primary, secondary) = (self.pair.mount_path(), self.pair.replica_path());
        list_tree_differences(&primary, &secondary, &Ignore::default())
    }
}

/// Cuts the power after a write that follows a clean restart, and puts the metadata `files` of the
/// clean stop back. Returns the differences after the resync.
fn resync_with_stale_files(lab: &Arc<Lab>, files: &[&str]) -> Vec<String> {
    let mut rig = Rig::new(lab);
    rig.write_alone_and_stop();
    let read = |name: &&str| fs::read(rig.metadata_path(name)).expect("read");
    let stale: Vec<_> = files.iter().map(read).collect();
    let engine = rig.start_alone("");
    rig.write_block().expect("write");
    rig.cut_power(engine);
    for (name, content) in files.iter().zip(stale) {
        fs::write(rig.metadata_path(name), content).expect("write");
    }
    rig.resync_and_list_differences()
}

#[test]
fn bitmap_that_outlives_a_power_cut_is_ignored() {
    run_scenario("stale-bitmap", LIMIT, |lab| {
        assert_eq!(resync_with_stale_files(lab, &["dirty-blocks"]), [""; 0]);
    });
}

/// Negative control: with the old activity log, the disk looks as if the invalidation had not
/// been durable.
#[test]
fn checker_detects_a_bitmap_that_was_not_invalidated() {
    run_scenario("stale-bitmap-control", LIMIT, |lab| {
        let found = resync_with_stale_files(lab, &["dirty-blocks", "dirty-log"]);
        assert!(
            found.iter().any(|line| line.contains("content")),
            "{found:?}"
        );
    });
}

/// Runs a primary that loads the bitmap, writes and saves it again, and cuts its power afterwards.
/// Returns the engine's log.
fn run_cycle_with_fault(rig: &mut Rig, fault: &str) -> String {
    rig.write_alone_and_stop();
    let mut engine = rig.start_alone(fault);
    if engine.is_running() {
        // The fault may strike at any time.
        let _ = rig.write_block();
        send_signal(engine.pid(), Signal::TERM);
    }
    engine.wait_exit(DEFAULT_TIMEOUT);
    let log = engine.stderr();
    rig.cut_power(engine);
    rig.write_alone_and_stop();
    assert_eq!(rig.resync_and_list_differences(), [""; 0], "{fault}");
    log
}

#[test]
fn no_write_is_missed_after_a_fault_at_any_step_of_a_restart() {
    run_scenario("bitmap-steps", 3 * LIMIT, |lab| {
        let mut rig = Rig::new(lab);
        let trace = run_cycle_with_fault(&mut rig, "trace");
        let steps = trace
            .lines()
            .filter_map(|line| line.strip_prefix("test step: "))
            .filter(|step| step.starts_with("log-") || step.starts_with("replace-"));
        let (mut counts, mut cases, mut log) = (HashMap::new(), 0, String::new());
        for step in steps {
            let count = counts.entry(step).and_modify(|n| *n += 1).or_insert(1);
            for fault in ["crash", "eio"] {
                log = run_cycle_with_fault(&mut rig, &format!("{step}:{count}:{fault}"));
                cases += 1;
            }
        }
        assert!(cases >= 10, "{counts:?}");
        assert_eq!(log.matches("test fault: ").count(), cases);
        assert!(log.contains("failed to save the dirty bitmap"));
    });
}
