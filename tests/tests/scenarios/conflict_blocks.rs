//! After a power cut of both nodes, a conflict copy holds only the overwritten blocks of large
//! files. An exported file is either exact or labelled as mixed.

use crate::LIMIT;
use crate::first_checkpoint::wait_for_first_checkpoint;
use serde_json::Value;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tests::engine::{DEFAULT_TIMEOUT, OutputEvent, understudy_command};
use tests::fault_injection::loop_disk::LoopDisk;
use tests::lab::{Lab, run_scenario};
use tests::pair::Pair;
use tests::survivors::Versions;

pub const MIB: u64 = 1 << 20;

/// A pair with two equal disks.
pub struct Site {
    pub pair: Pair,
    pub disks: [LoopDisk; 2],
}

impl Site {
    /// Starts a pair with the files that `populate` creates.
    fn start(lab: &Arc<Lab>, megabytes: u64, populate: impl Fn(&Path)) -> Site {
        Site::start_with_format(lab, megabytes, |_| (), populate)
    }

    fn start_with_format(
        lab: &Arc<Lab>,
        megabytes: u64,
        format: fn(&LoopDisk),
        populate: impl Fn(&Path),
    ) -> Site {
        Site::start_with_ack(lab, megabytes, "memory", format, populate)
    }

    pub fn start_with_ack(
        lab: &Arc<Lab>,
        megabytes: u64,
        ack: &str,
        format: fn(&LoopDisk),
        populate: impl Fn(&Path),
    ) -> Site {
        let (a, b) = (lab.start_host("a"), lab.start_host("b"));
        let disks = [&a, &b].map(|host| {
            let disk = LoopDisk::create(host.dir.join("disk"), megabytes);
            format(&disk);
            disk.mount(host);
            disk
        });
        let [dir_a, dir_b] = [0, 1].map(|node| disks[node].mount_point().join("data"));
        let mut pair = Pair::create_on_hosts(lab, a, b, dir_a, dir_b);
        populate(&pair.mount_path());
        pair.secondary = Some(pair.secondary_engine_command().spawn());
        pair.secondary().wait_ready();
        let mount = pair.primary_engine_command().args(["--ack", ack]);
        pair.primary = Some(mount.env("UNDERSTUDY_TEST_CHECKPOINT", "1h").spawn());
        pair.primary().wait_ready();
        pair.primary().wait_for_event_since(
            0,
            "the initial sync",
            LIMIT,
            |event| matches!(event, OutputEvent::State { state, .. } if state == "PRIM"),
        );
        wait_for_first_checkpoint(&pair);
        Site { pair, disks }
    }

    /// Cuts the power, and starts the primary again.
    fn cut_power(&mut self) {
        self.cycle_power();
        self.start_primary();
    }

    /// Cuts the power just after the secondary's kernel has written everything back.
    pub fn cycle_power(&mut self) {
        let pair = &mut self.pair;
        pair.primary.take().expect("the primary runs").kill();
        self.disks[0].force_fs_shutdown(&pair.a);
        pair.secondary.take().expect("the secondary runs").kill();
        rustix::fs::syncfs(File::open(pair.replica_path()).expect("open")).expect("flush");
        self.disks[1].force_fs_shutdown(&pair.b);
        for (disk, host) in self.disks.iter().zip([&pair.a, &pair.b]) {
            disk.unmount(host);
            disk.mount(host);
        }
    }

    pub fn start_primary(&mut self) {
        self.pair.primary = Some(self.pair.primary_engine_command().args(["--alone"]).spawn());
        self.pair.primary().wait_ready();
    }

    /// Starts the secondary, and waits until it crashes at `step`.
    fn crash_secondary_at(&self, step: &str) {
        let receive = self.pair.secondary_engine_command();
        receive
            .env("UNDERSTUDY_TEST_STEP", &format!("{step}:crash"))
            .spawn()
            .wait_exit(DEFAULT_TIMEOUT);
    }

    pub fn run_conflicts(&self, args: &[&str]) -> Value {
        let mut command = understudy_command(&self.pair.b);
        let output = command
            .args(["conflicts", "pair"])
            .args(args)
            .arg("--json")
            .output()
            .expect("run kept");
        assert!(output.status.success(), "{output:?}");
        serde_json::from_slice(&output.stdout).expect("JSON")
    }

    #[track_caller]
    fn assert_snapshot_is_kept(&self) {
        let listed = self.run_conflicts(&[]);
        assert_eq!(listed["snapshot"][0]["state"], "available", "{listed}");
    }

    /// Exports the oldest conflict copy, which must have `mixed` inexact names. Returns its entry
    /// in the list, and the directory.
    #[track_caller]
    fn export(&self, mixed: usize) -> (Value, PathBuf) {
        let copy = self.run_conflicts(&[])["conflict_copies"][0].take();
        let to = self.pair.b.dir.join("export");
        let _ = fs::remove_dir_all(&to);
        let response = self.run_conflicts(&[
            "export",
            copy["id"].as_str().expect("an ID"),
            &to.to_string_lossy(),
        ]);
        assert_eq!(
            response["mixed_files"].as_array().map_or(0, Vec::len),
            mixed,
            "{response}"
        );
        let files = &copy["large_files"];
        assert!(
            files.is_object() && (files["exact"] == files["count"]) == (mixed == 0),
            "{copy}"
        );
        (copy, to)
    }
}

pub fn fill(path: &Path, offset: u64, length: u64, byte: u8) {
    let file = File::options()
        .write(true)
        .create(true)
        .truncate(false)
        .open(path)
        .expect("open");
    file.write_all_at(&vec![byte; length as usize], offset)
        .expect("write");
}

fn read(path: &Path) -> Vec<u8> {
    fs::read(path).expect("read a file")
}

#[test]
fn file_that_is_larger_than_the_free_space_is_resynced() {
    run_scenario("blocks-large", LIMIT, |lab| {
        let mut site = Site::start(lab, 400, |dir| fill(&dir.join("db"), 0, 220 * MIB, 1));
        let live = site.pair.mount_path().join("db");
        let offsets = [0, 50, 100, 220].map(|at| at * MIB);
        offsets.iter().for_each(|at| fill(&live, *at, 5000, 2));
        site.cut_power();
        let original = read(&site.pair.replica_path().join("db"));
        assert!(read(&live) != original, "the primary has lost nothing");
        site.pair.restart_secondary();

        // Regression test: this export filled the disk, which made the copy inexact.
        let id = site.run_conflicts(&[])["conflict_copies"][0]["id"].take();
        let refused = understudy_command(&site.pair.b)
            .args(["conflicts", "pair", "export", id.as_str().expect("an ID")])
            .arg(site.disks[1].mount_point().join("export"))
            .output()
            .expect("run kept");
        assert!(
            String::from_utf8_lossy(&refused.stderr).contains("would fill"),
            "{refused:?}"
        );

        // The file stays exact under a few changes, and across a restart.
        fill(&live, 30 * MIB, MIB, 3);
        site.pair
            .secondary
            .take()
            .expect("the secondary runs")
            .stop();
        site.pair.restart_secondary();
        let file = File::options().write(true).open(&live).expect("open");
        rustix::fs::fallocate(file, rustix::fs::FallocateFlags::empty(), 0, 220 * MIB)
            .expect("allocate");
        let (copy, export) = site.export(0);
        assert!(read(&export.join("db")) == original);
        assert_eq!(copy["after_power_cut"], true);

        // The copy does not keep growing.
        fill(&live, 0, 40 * MIB, 4);
        let (copy, export) = site.export(1);
        assert!(copy["bytes"].as_u64().expect("a size") < MIB, "{copy}");
        assert!(!export.join("db").exists());
        let mixed = read(&export.join("db.mixed"));
        assert!(
            offsets
                .iter()
                .all(|at| mixed[*at as usize..][..5000] == [2; 5000])
        );
        site.pair.stop_and_compare();
    });
}

/// Returns a site whose primary has removed, replaced and renamed large files since the power cut,
/// and the secondary's versions.
fn rearrange_files_after_power_cut(lab: &Arc<Lab>) -> (Site, Versions) {
    let names = ["removed", "replaced", "renamed", "cut", "dir/linked"];
    let mut site = Site::start(lab, 96, |dir| {
        fs::create_dir(dir.join("dir")).expect("create");
        names
            .iter()
            .for_each(|name| fill(&dir.join(name), 0, 5 * MIB, 1));
        fs::hard_link(dir.join("dir/linked"), dir.join("link")).expect("link");
        std::os::unix::fs::chown(dir.join("renamed"), Some(7), None).expect("chown");
    });
    let dir = site.pair.mount_path();
    names
        .iter()
        .for_each(|name| fill(&dir.join(name), 4 * MIB, 5000, 2));
    site.cut_power();
    fs::remove_file(dir.join("removed")).expect("remove");
    fs::remove_file(dir.join("link")).expect("remove");
    fs::remove_dir_all(dir.join("dir")).expect("remove");
    fs::rename(dir.join("renamed"), dir.join("replaced")).expect("rename");
    let cut = File::options().write(true).open(dir.join("cut"));
    cut.expect("open").set_len(4 * MIB + 1).expect("truncate");
    let versions = Versions::read_from_tree(&site.pair.replica_path());
    (site, versions)
}

#[test]
fn removed_and_renamed_files_are_exported_under_their_old_names() {
    run_scenario("blocks-names", LIMIT, |lab| {
        let (mut site, versions) = rearrange_files_after_power_cut(lab);
        site.pair.restart_secondary();
        let (copy, export) = site.export(0);
        assert_eq!(copy["large_files"]["count"], 5);
        versions.assert_all_in_tree(&export);
        let stat = |name| fs::metadata(export.join(name)).expect("stat");
        assert_eq!((stat("link").nlink(), stat("renamed").uid()), (2, 7));

        fs::remove_file(site.pair.mount_path().join("replaced")).expect("remove");
        let mixed = read(&site.export(1).1.join("renamed.mixed"));
        assert!(mixed[4 * MIB as usize..][..5000] == [2; 5000]);
        site.pair.stop_and_compare();
    });
}

#[test]
fn unique_blocks_survive_a_crash_and_a_rollback() {
    run_scenario("blocks-rollback", LIMIT, |lab| {
        let (mut site, versions) = rearrange_files_after_power_cut(lab);
        site.crash_secondary_at("apply-write:1");
        site.pair.primary.take().expect("the primary runs").stop();
        site.pair.secondary = Some(site.pair.secondary_engine_command().spawn());
        site.pair.secondary().wait_ready();
        site.run_conflicts(&["restore"]);
        let replica = site.pair.replica_path();
        versions.assert_all_in_tree(&replica);
        let count_links = |name| fs::metadata(replica.join(name)).expect("stat").nlink();
        assert_eq!(["removed", "link"].map(count_links), [1, 2]);

        site.start_primary();
        site.pair.wait_in_sync();
        let (_, export) = site.export(6);
        for name in ["removed", "replaced", "renamed", "cut", "link"] {
            let mixed = read(&export.join(format!("{name}.mixed")));
            assert!(mixed[4 * MIB as usize..][..5000] == [2; 5000], "{name}");
        }
        site.pair.stop_and_compare();
    });
}

#[test]
fn mixed_files_with_awkward_names_do_not_replace_each_other() {
    run_scenario("blocks-crash", LIMIT, |lab| {
        let names = [&b"db"[..], b"db.mixed", &[0xff; 255]].map(OsStr::from_bytes);
        let mut site = Site::start(lab, 64, |dir| {
            names
                .iter()
                .for_each(|name| fill(&dir.join(name), 0, 4 * MIB, 1))
        });
        for (name, byte) in names.iter().zip(2..) {
            fill(&site.pair.mount_path().join(name), 0, 5000, byte);
        }
        site.cut_power();
        site.crash_secondary_at("image-mark:2");
        site.pair.restart_secondary();
        let files = fs::read_dir(site.export(3).1).expect("list");
        let mut bytes: Vec<u8> = files
            .map(|file| read(&file.expect("list").path())[0])
            .collect();
        bytes.sort_unstable();
        assert_eq!(bytes, [2, 3, 4]);
        site.pair.stop_and_compare();
    });
}

#[test]
fn resync_waits_for_space_for_the_differing_blocks() {
    run_scenario("blocks-blocked", LIMIT, |lab| {
        let mut site = Site::start(lab, 96, |dir| fill(&dir.join("db"), 0, 16 * MIB, 1));
        fill(&site.pair.mount_path().join("db"), 0, 16 * MIB, 2);
        site.cut_power();
        fill(&site.pair.mount_path().join("db"), 0, 16 * MIB, 3);
        let ballast = site.pair.replica_path().with_file_name("ballast");
        let space = rustix::fs::statvfs(site.pair.replica_path()).expect("statvfs");
        fill(&ballast, 0, space.f_bavail * space.f_frsize - 18 * MIB, 1);
        site.pair.secondary = Some(site.pair.secondary_engine_command().spawn());
        site.pair.secondary().wait_for_event_since(0, "a blocked resync", LIMIT, |event| {
            matches!(event, OutputEvent::State { reason, .. } if reason.contains("free space"))
        });
        site.assert_snapshot_is_kept();
        fs::remove_file(ballast).expect("remove");
        site.pair.wait_in_sync();
        assert!(read(&site.export(0).1.join("db")) == vec![2; 16 * MIB as usize]);
        site.pair.stop_and_compare();
    });
}

/// Regression test: the snapshot was abandoned to free a file that the conflict copy retained.
#[test]
fn snapshot_is_kept_while_a_retained_file_blocks_the_resync() {
    run_scenario("blocks-retained", LIMIT, |lab| {
        let mut site = Site::start(lab, 96, |dir| fill(&dir.join("db"), 0, 45 * MIB, 1));
        let dir = site.pair.mount_path();
        fill(&dir.join("db"), 0, 5000, 2);
        site.cut_power();
        fs::remove_file(dir.join("db")).expect("remove");
        fill(&dir.join("new"), 0, 45 * MIB, 3);
        site.pair.secondary = Some(site.pair.secondary_engine_command().spawn());
        let is_blocked = |event: &OutputEvent| {
            matches!(event, OutputEvent::State { reason, .. }
                if reason.contains("export and remove"))
        };
        site.pair.secondary().wait_for_event_since(
            0,
            "a blocked resync",
            DEFAULT_TIMEOUT,
            is_blocked,
        );
        site.assert_snapshot_is_kept();
        // The file is labelled as mixed if the disk was too full to record that it is unchanged.
        let is_exact = site.run_conflicts(&[])["conflict_copies"][0]["large_files"]["exact"] == 1;
        let (copy, export) = site.export(usize::from(!is_exact));
        let name = if is_exact { "db" } else { "db.mixed" };
        assert!(read(&export.join(name))[..5000] == [2; 5000]);
        site.run_conflicts(&["remove", copy["id"].as_str().expect("an ID")]);
        site.pair.wait_in_sync();
        site.pair.stop_and_compare();
    });
}

/// Regression test: XFS allocated the gaps between the saved blocks.
#[test]
fn scattered_blocks_occupy_only_their_size_on_xfs() {
    run_scenario("blocks-xfs", LIMIT, |lab| {
        let populate = |dir: &Path| fill(&dir.join("db"), 0, 70 * MIB, 1);
        let mut site = Site::start_with_format(lab, 320, LoopDisk::reformat_as_xfs, populate);
        let live = site.pair.mount_path().join("db");
        let scatter = |byte| (0..200).for_each(|index| fill(&live, index << 16, 4096, byte));
        scatter(2);
        site.cut_power();
        scatter(3);
        let original = read(&site.pair.replica_path().join("db"));
        site.pair.restart_secondary();
        let (copy, export) = site.export(0);
        assert!(read(&export.join("db")) == original);
        assert!(copy["bytes"].as_u64().expect("a size") < 2 * MIB, "{copy}");
        site.pair.stop_and_compare();
    });
}
