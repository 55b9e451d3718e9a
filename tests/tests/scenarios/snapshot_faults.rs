//! The pre-resync snapshot survives reboots, power cuts and I/O errors at every step, or the status
//! reports that it is gone. Restored data is compared with a copy made by `cp` before the resync.

use serde_json::Value;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Output;
use std::sync::Arc;
use std::time::Duration;
use tests::disk::Disk;
use tests::engine::{DEFAULT_TIMEOUT, EngineBuilder, understudy_command};
use tests::files::copy_tree;
use tests::lab::{Lab, run_scenario};
use tests::pair::Pair;
use tests::tree::{Ignore, list_tree_differences};

const LIMIT: Duration = Duration::from_secs(600);
const FILES: u8 = 8;
const LARGE_RANGES: u64 = 200;
const FAIL: &str = "UNDERSTUDY_TEST_FAIL";
/// Terminates the secondary when the whole resync has been applied but not yet recorded.
const BEFORE_COMPLETION: &str = "done-before-record:1";

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    /// The engine dies and the host loses power.
    Crash,
    NoSpace,
    Io,
}

impl Fault {
    const ALL: [Fault; 3] = [Fault::Crash, Fault::NoSpace, Fault::Io];

    /// Injects this fault at `point`, given as `NAME:COUNT`.
    fn inject_at_fail_point(self, engine_builder: EngineBuilder, point: &str) -> EngineBuilder {
        let fault = match self {
            Fault::Crash => "crash",
            Fault::NoSpace => "enospc",
            Fault::Io => "eio",
        };
        engine_builder.env("UNDERSTUDY_TEST_STEP", &format!("{point}:{fault}"))
    }
}

/// A pair whose secondary can reboot and lose power.
struct Rig {
    pair: Pair,
    disk: Disk,
    boot: u32,
    round: u8,
    /// A copy of the secondary's tree before the resync.
    expected: PathBuf,
}

impl Rig {
    /// Starts a pair that is in sync.
    fn new(lab: &Arc<Lab>) -> Rig {
        let (a, b) = (lab.start_host("a"), lab.start_host("b"));
        let dir_a = Disk::new(&a, "ext4", 256).mount_point().join("data");
        let disk = Disk::new(&b, "ext4", 256);
        let pair = Pair::create_on_hosts(lab, a, b, dir_a, disk.mount_point().join("data"));
        let mut rig = Rig {
            pair,
            disk,
            boot: 0,
            round: 0,
            expected: lab.dir.join("expected"),
        };
        rig.start_secondary(rig.secondary_engine_builder());
        rig.pair.primary = Some(rig.pair.primary_engine_command().spawn());
        rig.pair.primary().wait_ready();
        rig.pair.wait_in_sync();
        rig.modify_primary_files();
        rig.pair.flush_both_nodes();
        rig
    }

    fn secondary_engine_builder(&self) -> EngineBuilder {
        let boot = format!("boot-{}", self.boot);
        self.pair
            .secondary_engine_command()
            .env("UNDERSTUDY_TEST_BOOT_ID", &boot)
    }

    fn start_secondary(&mut self, engine_builder: EngineBuilder) {
        self.pair.secondary = Some(engine_builder.spawn());
        self.pair.secondary().wait_ready();
    }

    fn stop_secondary(&mut self) {
        self.pair
            .secondary
            .take()
            .expect("the engine is running")
            .stop();
    }

    fn start_primary(&mut self) {
        self.pair.primary = Some(self.pair.primary_engine_command().args(["--alone"]).spawn());
    }

    /// Simulates a power cut on the secondary, which loses all its unflushed writes.
    fn cut_secondary_power(&mut self) {
        let image = self.disk.take_power_cut_image(&self.pair.b);
        if let Some(mut secondary) = self.pair.secondary.take() {
            secondary.kill();
        }
        self.disk.boot_from_image(&self.pair.b, image);
        self.boot += 1;
    }

    /// Overwrites, truncates, creates, renames and removes files on the primary.
    fn modify_primary_files(&mut self) {
        let (root, old) = (self.pair.mount_path(), self.round);
        self.round += 1;
        let new = self.round;
        fs::create_dir(root.join(format!("dir-{new}"))).expect("mkdir");
        // Only a large file is saved as a reflink. It is overwritten in separate ranges.
        let mut options = File::options();
        let large = options.write(true).create(true).truncate(false);
        let large = large.open(root.join("large")).expect("open");
        for range in 0..LARGE_RANGES {
            large
                .write_all_at(&[new; 4096], range << 16)
                .expect("write");
        }
        for n in 0..FILES {
            let content = vec![new; 20_000 + 999 * usize::from((n + new) % 5)];
            fs::write(root.join(format!("file-{n}")), &content).expect("write");
            fs::write(root.join(format!("name-{new}-{n}")), &content).expect("write");
            if old == 0 {
                continue;
            }
            let previous = root.join(format!("name-{old}-{n}"));
            if n % 2 == 0 {
                fs::remove_file(previous).expect("remove");
            } else {
                fs::rename(previous, root.join(format!("dir-{new}/{n}"))).expect("rename");
            }
        }
        if old > 0 {
            fs::remove_dir_all(root.join(format!("dir-{old}"))).expect("remove");
        }
    }

    /// Copies the secondary's tree as the expected result, changes the primary's files, and stops
    /// the primary. Call it only while the secondary is down.
    fn make_replicas_diverge(&mut self) {
        let _ = fs::remove_dir_all(&self.expected);
        copy_tree(&self.pair.replica_path(), &self.expected);
        self.modify_primary_files();
        self.pair
            .primary
            .take()
            .expect("the engine is running")
            .stop();
    }

    /// Runs a resync until the secondary, started from `engine_builder`, exits with a failure. Then
    /// kills the primary.
    fn resync_until_secondary_exits(&mut self, engine_builder: EngineBuilder) {
        self.start_secondary(engine_builder);
        self.start_primary();
        let mut secondary = self.pair.secondary.take().expect("the engine is running");
        assert!(!secondary.wait_exit(DEFAULT_TIMEOUT).success());
        self.pair
            .primary
            .take()
            .expect("the engine is running")
            .kill();
    }

    fn interrupt_resync(&mut self) {
        self.resync_until_secondary_exits(
            self.secondary_engine_builder().env(FAIL, BEFORE_COMPLETION),
        );
        assert!(
            !self.differences_from_expected_tree().is_empty(),
            "the resync changed nothing"
        );
    }

    fn differences_from_expected_tree(&self) -> Vec<String> {
        list_tree_differences(
            &self.expected,
            &self.pair.replica_path(),
            &Ignore::default(),
        )
    }

    fn run_cli_on_secondary(&self, args: &[&str]) -> Output {
        let output = understudy_command(&self.pair.b).args(args).output();
        output.expect("run understudy")
    }

    fn cli_stdout_on_secondary(&self, args: &[&str]) -> String {
        String::from_utf8_lossy(&self.run_cli_on_secondary(args).stdout).into_owned()
    }

    fn query_snapshot_status(&self) -> Value {
        let kept: Value =
            serde_json::from_str(&self.cli_stdout_on_secondary(&["conflicts", "pair", "--json"]))
                .expect("JSON");
        kept["snapshot"][0].clone()
    }

    fn run_snapshot_restore(&self) -> Output {
        self.run_cli_on_secondary(&["conflicts", "pair", "restore"])
    }

    #[track_caller]
    fn assert_snapshot_restores(&self) {
        assert_eq!(
            self.query_snapshot_status()["state"],
            "available",
            "{}",
            self.query_snapshot_status()
        );
        let output = self.run_snapshot_restore();
        assert!(output.status.success(), "{output:?}");
        self.pair.secondary().wait_state("WAIT", "outdated");
        assert_eq!(self.differences_from_expected_tree(), [""; 0]);
        assert!(self.query_snapshot_status().is_null());
    }

    #[track_caller]
    fn assert_reports_no_snapshot(&self) {
        assert_eq!(
            self.query_snapshot_status()["state"],
            "abandoned",
            "{}",
            self.query_snapshot_status()
        );
        let status = self.cli_stdout_on_secondary(&["status", "pair"]);
        assert!(status.contains("no snapshot to return to"), "{status}");
        assert_eq!(self.run_snapshot_restore().status.code(), Some(3));
    }

    /// Counts the faults that the secondary's engines have hit so far.
    fn count_injected_faults(&self) -> usize {
        let log = self.pair.secondary().stderr();
        let is_fault = |line: &&str| {
            line.contains("test fault:") || line.contains("fault injection: fault point triggered")
        };
        log.lines()
            .filter(is_fault)
            .filter(|line| !line.contains("done-before-record"))
            .count()
    }

    /// Lets the primary return and checks that both trees become equal.
    fn resync_and_assert_equal(&mut self) {
        self.start_primary();
        self.pair.primary().wait_ready();
        self.pair.wait_in_sync();
        self.pair.assert_equal();
    }
}

fn write_and_fsync(path: &Path, content: &str) {
    let mut file = File::create(path).expect("create");
    file.write_all(content.as_bytes()).expect("write");
    file.sync_all().expect("fsync");
    let parent = File::open(path.parent().expect("a parent")).expect("open");
    parent.sync_all().expect("fsync");
}

#[test]
fn snapshot_after_clean_reboot_includes_all_received_writes() {
    run_scenario("snapshot-reboot", LIMIT, |lab| {
        let mut rig = Rig::new(lab);
        fs::write(rig.pair.mount_path().join("unflushed"), "applied").expect("write");
        let arrived = rig.pair.replica_path().join("unflushed");
        let has_arrived = || (fs::read(&arrived).ok()? == b"applied").then_some(());
        tests::engine::poll_until_some(DEFAULT_TIMEOUT, has_arrived)
            .expect("the write is replicated");
        // The engine itself must flush when it stops, because the snapshot is then reported as
        // fully consistent, even if the host loses power next.
        rig.stop_secondary();
        rig.cut_secondary_power();
        rig.make_replicas_diverge();
        rig.interrupt_resync();
        rig.start_secondary(rig.secondary_engine_builder());
        assert_eq!(rig.query_snapshot_status()["crash_consistent"], false);
        rig.assert_snapshot_restores();
        assert!(has_arrived().is_some());
        rig.resync_and_assert_equal();
        rig.pair.stop_and_compare();
    });
}

#[test]
fn after_a_power_cut_the_snapshot_is_crash_consistent() {
    run_scenario("snapshot-power-cut", LIMIT, |lab| {
        let mut rig = Rig::new(lab);
        // These files are created after the last checkpoint, so the power cut also loses their
        // object IDs.
        write_and_fsync(&rig.pair.mount_path().join("flushed"), "durable");
        rig.modify_primary_files();
        rig.cut_secondary_power();
        // A clean stop after the crash must not change the snapshot from crash-consistent to
        // consistent.
        rig.start_secondary(rig.secondary_engine_builder());
        rig.stop_secondary();
        fs::write(rig.pair.mount_path().join("flushed"), "changed later").expect("write");
        rig.make_replicas_diverge();

        // Run twice. The second resync compares all files and starts from the restored data.
        for _ in 0..2 {
            rig.interrupt_resync();
            rig.cut_secondary_power();
            rig.interrupt_resync();
            rig.start_secondary(rig.secondary_engine_builder());
            assert_eq!(rig.query_snapshot_status()["crash_consistent"], true);
            for verb in ["conflicts", "status"] {
                let text = rig.cli_stdout_on_secondary(&[verb, "pair"]);
                assert!(text.contains("crash-consistent"), "{text}");
            }
            rig.assert_snapshot_restores();
            let flushed = fs::read_to_string(rig.pair.replica_path().join("flushed"));
            assert_eq!(flushed.expect("read"), "durable");
            let status = rig.cli_stdout_on_secondary(&["status", "pair"]);
            assert!(status.contains("crash-consistent"), "{status}");
            rig.stop_secondary();
        }
        rig.start_secondary(rig.secondary_engine_builder());
        rig.resync_and_assert_equal();
        assert!(
            !rig.cli_stdout_on_secondary(&["status", "pair"])
                .contains("crash-consistent")
        );
        rig.pair.stop_and_compare();
    });
}

#[test]
fn a_disabled_snapshot_is_reported() {
    run_scenario("snapshot-disabled", LIMIT, |lab| {
        let mut rig = Rig::new(lab);
        rig.stop_secondary();
        rig.make_replicas_diverge();
        let receive = |rig: &Rig| {
            rig.secondary_engine_builder()
                .args(["--snapshot-budget", "0"])
        };
        rig.resync_until_secondary_exits(receive(&rig).env(FAIL, BEFORE_COMPLETION));
        rig.start_secondary(receive(&rig));
        rig.assert_reports_no_snapshot();
    });
}

/// The secondary's state when the primary is lost after a fault during the saving of the pre-resync
/// snapshot.
#[derive(Clone, Copy, Debug)]
enum Outcome {
    /// The secondary never recorded the start of the resync, and its tree is unchanged.
    Untouched,
    Restorable,
    /// The snapshot was abandoned so that the resync could continue.
    Reported,
}

/// Injects `fault` at each step of saving the pre-resync snapshot, and checks the outcome.
fn check_fault_at_each_snapshot_step(name: &'static str, fault: Fault) {
    use Outcome::{Reported, Restorable, Untouched};
    // For each step, the expected outcomes of a crash, ENOSPC and EIO.
    let steps = [
        ("snapshot-create:1", [Untouched, Restorable, Restorable]),
        ("snapshot-activate:1", [Restorable, Reported, Restorable]),
        ("snapshot-append:9", [Restorable, Reported, Reported]),
        ("snapshot-flush:4", [Restorable, Reported, Reported]),
        ("snapshot-clone:1", [Restorable, Reported, Reported]),
        ("snapshot-move:2", [Restorable, Reported, Reported]),
        ("snapshot-abandon:1", [Restorable, Reported, Reported]),
    ];
    run_scenario(name, LIMIT, move |lab| {
        let mut rig = Rig::new(lab);
        for (done, (point, outcomes)) in steps.into_iter().enumerate() {
            eprintln!("{fault:?} at {point}");
            rig.stop_secondary();
            rig.make_replicas_diverge();
            let mut engine_builder = rig.secondary_engine_builder().env(FAIL, BEFORE_COMPLETION);
            if point.starts_with("snapshot-abandon") {
                engine_builder = engine_builder.args(["--snapshot-budget", "64KiB"]);
            }
            rig.resync_until_secondary_exits(fault.inject_at_fail_point(engine_builder, point));
            rig.cut_secondary_power();
            rig.start_secondary(rig.secondary_engine_builder());
            assert_eq!(
                rig.count_injected_faults(),
                done + 1,
                "{point} was not reached"
            );
            match outcomes[fault as usize] {
                Untouched => {
                    assert_eq!(rig.differences_from_expected_tree(), [""; 0]);
                    rig.pair.secondary().wait_state("WAIT", "outdated");
                }
                Restorable => rig.assert_snapshot_restores(),
                Reported => rig.assert_reports_no_snapshot(),
            }
            rig.resync_and_assert_equal();
        }
        rig.pair.stop_and_compare();
    });
}

#[test]
fn crash_while_saving_snapshot_is_handled_at_every_step() {
    check_fault_at_each_snapshot_step("snapshot-save-crash", Fault::Crash);
}

#[test]
fn enospc_while_saving_snapshot_is_handled_at_every_step() {
    check_fault_at_each_snapshot_step("snapshot-save-enospc", Fault::NoSpace);
}

#[test]
fn eio_while_saving_snapshot_is_handled_at_every_step() {
    check_fault_at_each_snapshot_step("snapshot-save-eio", Fault::Io);
}

/// Cuts the secondary's power before write number `write` of a resync. The earlier writes have
/// reached the disk, whether or not the undo log has. Returns the differences that remain after
/// the rollback.
fn roll_back_after_power_cut_in_batch(rig: &mut Rig, write: u64, loses_log: bool) -> Vec<String> {
    rig.pair.primary.take().expect("it is running").stop();
    rig.stop_secondary();
    rig.start_primary();
    rig.pair.primary().wait_ready();
    rig.make_replicas_diverge();
    let point = format!("apply-write:{write}");
    let engine_builder = Fault::Crash.inject_at_fail_point(rig.secondary_engine_builder(), &point);
    rig.resync_until_secondary_exits(engine_builder);
    let large = File::open(rig.pair.replica_path().join("large")).expect("open");
    large.sync_data().expect("flush");
    drop(large);
    rig.cut_secondary_power();
    if loses_log {
        let path = rig.pair.replica_path().join(".understudy/consistent/log");
        let log = File::options().write(true).open(path).expect("open");
        log.set_len(4096).expect("truncate");
    }
    rig.start_secondary(rig.secondary_engine_builder());
    let output = rig.run_snapshot_restore();
    assert!(output.status.success(), "{output:?}");
    rig.pair.secondary().wait_state("WAIT", "outdated");
    rig.differences_from_expected_tree()
}

#[test]
fn old_data_of_a_batch_is_durable_before_it_is_overwritten() {
    run_scenario("snapshot-batch", LIMIT, |lab| {
        let mut rig = Rig::new(lab);
        for write in [2, 30, LARGE_RANGES - 60, LARGE_RANGES] {
            let found = roll_back_after_power_cut_in_batch(&mut rig, write, false);
            assert_eq!(found, [""; 0], "write {write}");
            rig.resync_and_assert_equal();
        }
        // Negative control: the records of the undo log were never flushed.
        let found = roll_back_after_power_cut_in_batch(&mut rig, LARGE_RANGES, true);
        let is_overwritten = |line: &String| line.contains("large") && line.contains("content");
        assert!(found.iter().any(is_overwritten), "{found:?}");
    });
}

/// Interrupts the same rollback to the pre-resync snapshot with each fault in turn. The rollback
/// must make progress and end with the right data.
#[test]
fn snapshot_restore_can_be_repeated_after_a_fault_at_any_step() {
    run_scenario("snapshot-rollback", LIMIT, |lab| {
        let mut rig = Rig::new(lab);
        rig.stop_secondary();
        rig.make_replicas_diverge();
        rig.interrupt_resync();
        let points = [
            "rollback-unlink:2",
            "rollback-link:2",
            "rollback-content:3",
            "rollback-attributes:3",
            "rollback-flush:1",
            "rollback-clear:2",
            "rollback-record:1",
        ];
        for point in points {
            for fault in Fault::ALL {
                eprintln!("{fault:?} at {point}");
                rig.start_secondary(
                    fault.inject_at_fail_point(rig.secondary_engine_builder(), point),
                );
                let injected = rig.count_injected_faults();
                assert_eq!(rig.query_snapshot_status()["state"], "available");
                assert!(!rig.run_snapshot_restore().status.success());
                assert_eq!(rig.count_injected_faults(), injected + 1);
                if fault == Fault::Crash {
                    rig.cut_secondary_power();
                } else {
                    rig.stop_secondary();
                }
            }
            // The primary returns to a half-restored tree and is lost again.
            if ["rollback-link:2", "rollback-clear:2"].contains(&point) {
                rig.interrupt_resync();
            }
        }
        rig.start_secondary(rig.secondary_engine_builder());
        assert_eq!(rig.query_snapshot_status()["crash_consistent"], false);
        rig.assert_snapshot_restores();
        rig.resync_and_assert_equal();
        rig.pair.stop_and_compare();
    });
}

/// A snapshot that could not be discarded must never be restored over newer data.
#[test]
fn a_stale_snapshot_is_never_restored() {
    run_scenario("snapshot-discard", LIMIT, |lab| {
        let mut rig = Rig::new(lab);
        for point in ["snapshot-discard:1", "snapshot-discarded:1"] {
            for fault in Fault::ALL {
                eprintln!("{fault:?} at {point}");
                let injected = rig.count_injected_faults();
                rig.stop_secondary();
                rig.make_replicas_diverge();
                let engine_builder =
                    fault.inject_at_fail_point(rig.secondary_engine_builder(), point);
                if fault == Fault::Crash {
                    rig.resync_until_secondary_exits(engine_builder);
                    rig.cut_secondary_power();
                    rig.start_secondary(rig.secondary_engine_builder());
                    assert_eq!(rig.run_snapshot_restore().status.code(), Some(3));
                } else {
                    rig.start_secondary(engine_builder);
                }
                rig.resync_and_assert_equal();
                assert_eq!(rig.count_injected_faults(), injected + 1);
                assert!(rig.query_snapshot_status().is_null());
            }
        }
        rig.stop_secondary();
        rig.make_replicas_diverge();
        rig.interrupt_resync();
        rig.start_secondary(rig.secondary_engine_builder());
        rig.assert_snapshot_restores();
    });
}
