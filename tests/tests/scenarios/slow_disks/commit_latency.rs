//! The status names the cause of slow commits, and its total agrees with a client's measurement.

use super::Rig;
use crate::LIMIT;
use crate::excluded_names::start_slow_relay;
use fsrepl_types::latency::{CommitLatency, Histogram};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use testbed::SlowSuite;
use tests::engine::{EngineBuilder, poll_until_some, understudy_command};
use tests::lab::run_scenario;
use tests::pair::Pair;
use tests::slow_disk::Profile;

const SUITE: SlowSuite = SlowSuite {
    name: "commit latency",
    files: &[],
};
const DELAY_MS: u64 = 100;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Cause {
    LocalDisk,
    PeerDisk,
    Network,
    StarvedPrimary,
    StarvedSecondary,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Storage {
    Directory,
    Volume,
}

/// Lets a process run for 1 ms in every 100 ms, until it is dropped.
struct CpuLimit {
    group: PathBuf,
    pid: String,
}

impl CpuLimit {
    fn apply(pid: i32) -> CpuLimit {
        let (root, quota) = match Path::new("/sys/fs/cgroup/cpu").is_dir() {
            true => ("/sys/fs/cgroup/cpu", "cpu.cfs_quota_us"),
            false => ("/sys/fs/cgroup", "cpu.max"),
        };
        let group = Path::new(root).join(format!("understudy-starved-{pid}"));
        fs::create_dir(&group).expect("create a cgroup");
        let limit = CpuLimit {
            group,
            pid: pid.to_string(),
        };
        fs::write(limit.group.join(quota), "1000").expect("set the quota");
        fs::write(limit.group.join("cgroup.procs"), &limit.pid).expect("move the engine");
        limit
    }
}

impl Drop for CpuLimit {
    fn drop(&mut self) {
        // The engine has exited if the test has failed.
        let _ = fs::write(self.group.with_file_name("cgroup.procs"), &self.pid);
        let _ = fs::remove_dir(&self.group);
    }
}

#[derive(serde::Deserialize)]
struct Status {
    commit: Option<CommitLatency>,
    commit_histograms: BTreeMap<String, Histogram>,
}

fn query_status(pair: &Pair) -> Status {
    let mut command = understudy_command(&pair.a);
    let output = command.args(["status", "pair", "--json"]).output();
    let mut status: serde_json::Value =
        serde_json::from_slice(&output.expect("run status").stdout).expect("JSON");
    serde_json::from_value(status["modules"][0].take()).expect("a status")
}

/// Commits for `seconds`. Returns the number of commits, and the seconds spent in them.
fn run_client(file: &File, ack: &str, seconds: u64) -> (f64, f64) {
    let deadline = Instant::now() + Duration::from_secs(seconds);
    let (mut count, mut sum) = (0.0, 0.0);
    while Instant::now() < deadline {
        let mut start = Instant::now();
        file.write_all_at(&[1; 4096], 0).expect("write");
        if matches!(ack, "fsync" | "async") {
            start = Instant::now();
        }
        file.sync_data().expect("flush");
        count += 1.0;
        sum += start.elapsed().as_secs_f64();
    }
    (count, sum)
}

fn assert_cause_is_named(storage: Storage, ack: &'static str, cause: Cause) {
    run_scenario("commit-latency", LIMIT, move |lab| {
        let mut rig = Rig::create(lab, if cause == Cause::PeerDisk { "b" } else { "a" });
        let (directory, options) = match storage {
            Storage::Directory => (rig.pair.mount_path(), vec![format!("--ack={ack}")]),
            Storage::Volume => {
                let (directory, options) = rig.prepare_volume("32MiB");
                (directory, options.to_vec())
            }
        };
        let pair = &mut rig.pair;
        pair.secondary = Some(pair.secondary_engine_command().spawn());
        pair.secondary().wait_ready();
        let command = match cause {
            Cause::Network => EngineBuilder::new(&pair.a, "mount", &pair.dir_a)
                .args(["--to", &start_slow_relay(pair, DELAY_MS), "--name", "pair"])
                .args([Path::new("--key"), &pair.key]),
            _ => pair.primary_engine_command(),
        };
        pair.primary = Some(command.args(options).args(["--peer-timeout=30s"]).spawn());
        pair.primary().wait_ready();
        pair.wait_in_sync();
        let file = File::create(directory.join("log")).expect("create");
        run_client(&file, ack, 1);

        let (expected, starved) = match cause {
            Cause::LocalDisk => ("local_disk", None),
            Cause::PeerDisk => ("peer_disk", None),
            Cause::Network => ("network", None),
            Cause::StarvedPrimary => ("other", Some(pair.primary().pid())),
            Cause::StarvedSecondary => ("other", Some(pair.secondary().pid())),
        };
        if matches!(cause, Cause::LocalDisk | Cause::PeerDisk) {
            let profile = Profile {
                latency: Duration::from_millis(DELAY_MS),
                ..Profile::CLOUD
            };
            rig.disk.set_profile(Some(profile)).expect("set");
        }
        let before = query_status(pair).commit_histograms;
        let limit = starved.map(CpuLimit::apply);
        // The engine needs a moment to notice starvation, and sees only a part of it.
        let (seconds, tolerance) = if limit.is_some() {
            (10, 0.35)
        } else {
            (2, 0.15)
        };
        let (count, client) = run_client(&file, ack, seconds);
        drop(limit);
        let after = query_status(pair).commit_histograms;
        rig.disk.set_profile(None).expect("set");

        let millis = |part: &str| 1000.0 * (after[part].sum - before[part].sum) / count;
        let (client, total) = (1000.0 * client / count, millis("total"));
        let parts =
            ["local_disk", "network", "peer_disk", "other"].map(|part| (part, millis(part)));
        eprintln!("{storage:?} {ack} {cause:?}: client {client:.1}, total {total:.1}, {parts:.1?}");
        assert!(parts.iter().all(|(_, part)| *part <= millis(expected)));
        assert!((total / client - 1.0).abs() < tolerance);
    });
}

#[test]
fn slow_disk_of_the_peer_is_named() {
    assert_cause_is_named(Storage::Directory, "fsync", Cause::PeerDisk);
}

#[test]
fn slow_disks_and_networks_are_named() {
    if !SUITE.should_run() {
        return;
    }
    for cause in [Cause::LocalDisk, Cause::PeerDisk, Cause::Network] {
        for ack in ["fsync", "memory", "disk"] {
            assert_cause_is_named(Storage::Directory, ack, cause);
        }
        assert_cause_is_named(Storage::Volume, "fsync", cause);
    }
    assert_cause_is_named(Storage::Directory, "async", Cause::LocalDisk);
}

#[test]
fn starved_engine_is_not_mistaken_for_slow_io() {
    if !SUITE.should_run() {
        return;
    }
    for storage in [Storage::Directory, Storage::Volume] {
        assert_cause_is_named(storage, "fsync", Cause::StarvedSecondary);
        assert_cause_is_named(storage, "fsync", Cause::StarvedPrimary);
    }
}

#[test]
fn only_parts_that_commits_wait_for_are_reported() {
    if !SUITE.should_run() {
        return;
    }
    for (ack, is_alone) in [("--ack=async", false), ("--ack=memory", true)] {
        run_scenario("commit-parts", LIMIT, move |lab| {
            let mut pair = Pair::create_without_starting(lab);
            pair.start_with_mount_options(&[ack]);
            if is_alone {
                pair.kill_secondary_and_wait_degraded();
            }
            let file = File::create(pair.mount_path().join("log")).expect("create");
            file.write_all_at(b"data", 0).expect("write");
            assert_eq!(query_status(&pair).commit, None);
            file.sync_all().expect("flush");
            let commit = query_status(&pair).commit.expect("a figure");
            assert!(commit.local_disk > 0.0 && commit.local_disk <= commit.total);
            assert_eq!((commit.network, commit.peer_disk), (None, None));
            let is_idle = || {
                tests::engine::pause_between_polls(Duration::from_secs(1));
                query_status(&pair).commit.is_none().then_some(())
            };
            poll_until_some(crate::WORK, is_idle).expect("the figure expires");
        });
    }
}
