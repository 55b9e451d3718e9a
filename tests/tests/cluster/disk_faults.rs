//! A module with two directories on separate disks, of which one stalls, fails, is missing or is
//! rolled back. The directories must always reflect the same point in the write history.

use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tests::cluster::{MODULE, Node, REACTION_TIMEOUT, SECOND_DIRECTORY};
use tests::engine::poll_until_some;
use tests::fault_injection::check::AckMode;
use tests::fault_injection::fault::{DataDisk, Role, StopScope};
use tests::fault_injection::loop_disk::LoopDisk;
use tests::fault_injection::rig::Rig;
use tests::files::patterned_bytes;
use tests::lab::{Lab, run_scenario};

const DIRECTORIES: usize = 2;

/// Starts a pair with a witness and with node 0 as the primary.
fn start_in_sync(lab: &Arc<Lab>, ack: AckMode) -> Rig {
    let rig = Rig::start(lab, ack, DIRECTORIES, true);
    rig.site.wait_in_sync_with_primary(0);
    rig
}

fn write_and_flush(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut file = File::create(path)?;
    file.write_all(content)?;
    file.sync_all()
}

/// Commits a file that contains its own name to every directory of a primary.
fn write_and_flush_marker_files(node: &Node, name: &str) {
    for dir in node.mounted_dirs() {
        write_and_flush(&dir.join(name), name.as_bytes()).expect("commit a file");
    }
}

fn assert_marker_files_present(dirs: &[PathBuf], names: &[&str]) {
    for dir in dirs {
        for &name in names {
            let content = fs::read_to_string(dir.join(name)).ok();
            assert_eq!(content.as_deref(), Some(name), "{}", dir.display());
        }
    }
}

/// Waits until `primary` is in sync, and asserts that both nodes have the markers and that neither
/// had to save a conflict copy.
fn assert_in_sync_with_markers(rig: &Rig, primary: usize, names: &[&str]) {
    rig.site.wait_in_sync_with_primary(primary);
    assert_marker_files_present(&rig.site.nodes[primary].mounted_dirs(), names);
    assert_marker_files_present(&rig.replica_paths(1 - primary), names);
    for node in 0..2 {
        let copies = rig.list_conflict_copies(node);
        assert!(copies.is_empty(), "{copies:?}");
    }
}

fn wait_until_node_is_waiting_with_data_state(node: &Node, data: &str) {
    node.wait_for_status(data, REACTION_TIMEOUT, |status| {
        status["phase"] == "Waiting" && status["data"] == data
    });
}

fn assert_promotion_refused(node: &Node) {
    let (code, text) = node.try_run_cli(["promote", MODULE]);
    assert_eq!(code, Some(3), "{text}");
    assert_eq!(node.module_state(), "WAIT");
    assert_eq!(node.application_pid(), None);
}

/// Shuts the secondary down, and waits until the primary continues without it.
fn shut_down_secondary(rig: &mut Rig) {
    rig.shut_down_node(1).expect("the node is running");
    rig.site.nodes[0].wait_phase("Alone", REACTION_TIMEOUT);
}

/// Runs two switchovers. In the first, the target node's disk stalls while that node is still the
/// secondary. In the second, it stalls while the target node is being promoted.
#[test]
fn switchover_waits_for_a_stalled_disk_of_the_new_primary() {
    const STALL: Duration = Duration::from_secs(2);
    run_scenario("c-disk-swap", SCENARIO_TIMEOUT, |lab| {
        let rig = start_in_sync(lab, AckMode::Memory);
        let [a, b] = &rig.site.nodes;
        write_and_flush_marker_files(a, "first");
        let stall = rig.data_disk(1, 1).stall(&b.host, STALL);
        a.run_cli(["swap", MODULE, "--no-wait"]);
        drop(stall);
        assert_in_sync_with_markers(&rig, 1, &["first"]);

        write_and_flush_marker_files(b, "second");
        let disk = rig.data_disk(0, 1);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let is_promoted = || (a.module_state() != "SECOND").then_some(());
                poll_until_some(REACTION_TIMEOUT, is_promoted).expect("the switchover begins");
                drop(disk.stall(&a.host, STALL));
            });
            b.run_cli(["swap", MODULE, "--no-wait"]);
        });
        assert_in_sync_with_markers(&rig, 0, &["first", "second"]);
    });
}

fn assert_primary_waits_for_missing_disk(name: &'static str, missing: usize) {
    run_scenario(name, SCENARIO_TIMEOUT, move |lab| {
        let mut rig = start_in_sync(lab, AckMode::Memory);
        write_and_flush_marker_files(&rig.site.nodes[0], "replicated");
        shut_down_secondary(&mut rig);
        write_and_flush_marker_files(&rig.site.nodes[0], "alone");
        rig.shut_down_node(0).expect("the node is running");

        rig.boot_without_disk(0, missing);
        let identity = rig.replica_paths(0)[1 - missing].join(".understudy/identity");
        let before = fs::read(&identity).expect("read the identity");
        rig.start_daemon(0);
        let is_waiting = |status: &Value| {
            status["state"] == "WAIT" && status["reason_code"] == "directory_unavailable"
        };
        rig.site.nodes[0].wait_for_status("the missing disk", REACTION_TIMEOUT, is_waiting);

        rig.boot(1);
        let are_connected = || {
            (0..2)
                .all(|node| rig.site.are_all_networks_up(node))
                .then_some(())
        };
        poll_until_some(REACTION_TIMEOUT, are_connected).expect("the nodes reach each other");
        let [a, b] = &rig.site.nodes;
        wait_until_node_is_waiting_with_data_state(b, "outdated");
        assert_promotion_refused(b);
        assert_promotion_refused(a);
        a.wait_for_status("the missing disk", REACTION_TIMEOUT, is_waiting);
        assert!(
            fs::read(&identity).expect("read the identity") == before,
            "the identity on the remaining disk has changed"
        );
        let mount_point = fs::read_dir(&a.backing_dirs()[missing]).expect("list the mount point");
        assert_eq!(mount_point.count(), 0, "the mount point was written to");

        rig.mount_data_disk(0, missing);
        assert_in_sync_with_markers(&rig, 0, &["replicated", "alone"]);
    });
}

#[test]
fn primary_waits_for_its_missing_first_disk() {
    assert_primary_waits_for_missing_disk("c-disk-missing-0", 0);
}

#[test]
fn primary_waits_for_its_missing_second_disk() {
    assert_primary_waits_for_missing_disk("c-disk-missing-1", 1);
}

fn assert_secondary_waits_for_unreadable_primary(name: &'static str, has_witness: bool) {
    run_scenario(name, SCENARIO_TIMEOUT, move |lab| {
        let mut rig = Rig::start(lab, AckMode::Disk, 1, has_witness);
        rig.site.wait_in_sync_with_primary(0);
        // After a power cut, the secondary does not know that the primary has continued.
        rig.cut_power(&[1]);
        rig.site.nodes[0].wait_phase("Alone", REACTION_TIMEOUT);
        write_and_flush_marker_files(&rig.site.nodes[0], "alone");
        rig.shut_down_node(0).expect("the node is running");

        rig.boot_without_disk(0, 0);
        rig.start_daemon(0);
        rig.site.nodes[0].wait_for_status("the missing disk", REACTION_TIMEOUT, |status| {
            status["reason_code"] == "directory_unavailable"
        });
        rig.boot(1);
        let b = &rig.site.nodes[1];
        if has_witness {
            wait_until_node_is_waiting_with_data_state(b, "outdated");
        } else {
            b.wait_for_status("the unreadable peer", REACTION_TIMEOUT, |status| {
                status["reason_code"] == "peer_ineligible"
            });
        }
        assert_promotion_refused(b);

        rig.mount_data_disk(0, 0);
        assert_in_sync_with_markers(&rig, 0, &["alone"]);
    });
}

/// Regression test: with its disk missing, the node could not read its replica's metadata, and
/// consented to the promotion of its outdated peer.
#[test]
fn outdated_secondary_is_not_promoted_while_primary_disk_is_missing() {
    assert_secondary_waits_for_unreadable_primary("c-disk-missing-only", true);
}

/// Regression test: the node with the missing disk appeared to have no data. Its outdated peer was
/// elected, and took the absence of a refusal for permission.
#[test]
fn outdated_secondary_is_not_promoted_without_quorum_while_primary_disk_is_missing() {
    assert_secondary_waits_for_unreadable_primary("c-disk-missing-nq", false);
}

/// Regression test: the promoted node saw the newer generation of its reachable peer, and gave up
/// the primary role at once.
#[test]
fn forced_promotion_succeeds_while_node_with_missing_disk_is_reachable() {
    run_scenario("c-disk-forced", SCENARIO_TIMEOUT, |lab| {
        let mut rig = start_in_sync(lab, AckMode::Memory);
        write_and_flush_marker_files(&rig.site.nodes[0], "replicated");
        shut_down_secondary(&mut rig);
        write_and_flush_marker_files(&rig.site.nodes[0], "alone");
        rig.shut_down_node(0).expect("the node is running");
        rig.boot_without_disk(0, 1);
        rig.start_daemon(0);
        rig.boot(1);
        let b = &rig.site.nodes[1];
        b.wait_for_status("the unavailable peer", REACTION_TIMEOUT, |status| {
            status["reason_code"] == "peer_ineligible"
        });

        let output = b.run_cli(["promote", MODULE, "--accept", "outdated"]);
        assert!(
            output.contains("accepted as lost: everything that a wrote"),
            "{output}"
        );
        b.wait_phase("Alone", REACTION_TIMEOUT);
        write_and_flush_marker_files(b, "promoted");

        rig.mount_data_disk(0, 1);
        rig.site.wait_in_sync_with_primary(1);
        assert_marker_files_present(&rig.replica_paths(0), &["replicated", "promoted"]);
        assert_eq!(
            rig.list_conflict_copies(0).len(),
            DIRECTORIES,
            "the overridden writes must be saved"
        );
    });
}

/// Regression test: the daemon polled the directory through the dead mount, and waited forever.
#[test]
fn stale_mount_of_killed_engine_does_not_hide_reattached_disk() {
    // `mount` holds the only descriptor of the FUSE connection, so its exit leaves a dead mount.
    const CREATE_DEAD_MOUNT: &str = "mount -i -t fuse.understudy \
        -o fd=3,rootmode=40000,user_id=0,group_id=0 understudy \"$0\" 3<>/dev/fuse";
    run_scenario("c-disk-dead-mount", SCENARIO_TIMEOUT, |lab| {
        let mut rig = start_in_sync(lab, AckMode::Memory);
        shut_down_secondary(&mut rig);
        write_and_flush_marker_files(&rig.site.nodes[0], "alone");
        rig.boot_without_disk(1, 1);
        rig.start_daemon(1);
        let b = &rig.site.nodes[1];
        b.wait_for_status("the missing disk", REACTION_TIMEOUT, |status| {
            status["reason_code"] == "directory_unavailable"
        });

        // Pause the daemon, so that it cannot see the disk before the dead mount covers it.
        b.freeze();
        rig.mount_data_disk(1, 1);
        let directory = b.data[1].to_str().expect("a UTF-8 path");
        b.host.run(["sh", "-c", CREATE_DEAD_MOUNT, directory]);
        b.thaw();
        assert_in_sync_with_markers(&rig, 0, &["alone"]);
    });
}

#[test]
fn switchover_succeeds_after_one_disk_of_the_primary_has_failed() {
    run_scenario("c-disk-eio", SCENARIO_TIMEOUT, |lab| {
        let mut rig = start_in_sync(lab, AckMode::Memory);
        write_and_flush_marker_files(&rig.site.nodes[0], "before");
        let disk = DataDisk {
            node: Role::Primary,
            directory: 1,
        };
        rig.shut_down_disk(disk).expect("a working disk");
        let [a, b] = &rig.site.nodes;
        write_and_flush(&a.mounted_dirs()[1].join("refused"), b"data")
            .expect_err("the disk has failed");
        a.run_cli(["swap", MODULE, "--no-wait"]);
        b.wait_phase("Alone", REACTION_TIMEOUT);
        assert_marker_files_present(&b.mounted_dirs(), &["before"]);
        write_and_flush_marker_files(b, "after");
        assert_eq!(a.application_pid(), None);

        while rig.has_failed_disks() {
            rig.remount_failed_disks(0, StopScope::Node);
        }
        rig.site.wait_in_sync_with_primary(1);
        assert_marker_files_present(&rig.replica_paths(0), &["before", "after"]);
    });
}

/// Returns the files at the top of each directory, with their content.
fn read_files(dirs: &[PathBuf]) -> Vec<BTreeMap<String, Vec<u8>>> {
    let read_file = |entry: fs::DirEntry| {
        let name = entry.file_name().to_string_lossy().into_owned();
        Some((name, fs::read(entry.path()).ok()?))
    };
    dirs.iter()
        .map(|dir| {
            let entries = fs::read_dir(dir).expect("list a directory");
            entries.flatten().filter_map(read_file).collect()
        })
        .collect()
}

/// The first directory is small, so that its resync is well ahead when the primary is lost.
#[test]
fn all_directories_roll_back_to_one_point_after_an_interrupted_resync() {
    const FILES: [usize; DIRECTORIES] = [1, 16];
    const SIZE: usize = 256 << 10;
    run_scenario("c-disk-restore", SCENARIO_TIMEOUT, |lab| {
        let mut rig = Rig::start(lab, AckMode::Memory, DIRECTORIES, false);
        rig.site.wait_in_sync_with_primary(0);
        let [a, b] = &rig.site.nodes;
        let write_files = |content: &[u8]| {
            for (dir, count) in a.mounted_dirs().iter().zip(FILES) {
                for n in 0..count {
                    fs::write(dir.join(n.to_string()), content).expect("write a file");
                }
            }
        };
        let (old, new) = (patterned_bytes(SIZE), vec![7u8; SIZE]);
        write_files(&old);
        let expected = read_files(&a.mounted_dirs());
        b.send_local_module_request("stop");
        b.wait_state("STOP", REACTION_TIMEOUT);
        a.wait_phase("Alone", REACTION_TIMEOUT);
        write_files(&new);
        write_and_flush_marker_files(a, "later");

        b.send_local_module_request("start");
        let replicas = rig.replica_paths(1);
        poll_until_some(REACTION_TIMEOUT, || {
            // Poll slowly, because each poll reads all files.
            std::thread::sleep(Duration::from_millis(50));
            read_files(&replicas)
                .iter()
                .all(|files| files.values().any(|content| *content == new))
                .then_some(())
        })
        .expect("the resync changes both directories");
        rig.cut_power(&[0]);

        let b = &rig.site.nodes[1];
        wait_until_node_is_waiting_with_data_state(b, "inconsistent");
        assert_promotion_refused(b);
        b.run_cli(["conflicts", MODULE, "restore"]);
        wait_until_node_is_waiting_with_data_state(b, "outdated");
        b.run_cli(["promote", MODULE, "--accept", "outdated"]);
        b.wait_phase("Alone", REACTION_TIMEOUT);
        assert!(
            read_files(&b.mounted_dirs()) == expected,
            "the directories are not as they were before the resync"
        );
    });
}

#[test]
fn slow_flush_on_one_disk_does_not_delay_the_other_directory() {
    run_scenario("c-disk-slow-flush", SCENARIO_TIMEOUT, |lab| {
        let rig = start_in_sync(lab, AckMode::Disk);
        let [a, b] = &rig.site.nodes;
        let (dirs, hold) = (
            a.mounted_dirs(),
            b.path_of_file_that_blocks_flushes(SECOND_DIRECTORY),
        );
        let commit_in_background = |directory: usize| {
            let path = dirs[directory].join("flushed");
            std::thread::spawn(move || write_and_flush(&path, b"flushed"))
        };
        let query_generation = || a.module_status()["directory_states"][0]["generation"].clone();
        let generation = query_generation();
        assert!(generation.is_string());

        fs::write(&hold, "").expect("hold the flushes");
        let slow = commit_in_background(1);
        let is_held = || fs::read(&hold).ok().filter(|content| !content.is_empty());
        poll_until_some(WORK_TIMEOUT, is_held).expect("the flush reaches the secondary");
        let fast = commit_in_background(0);
        poll_until_some(WORK_TIMEOUT, || fast.is_finished().then_some(()))
            .expect("the other directory is flushed in the meantime");
        assert!(!slow.is_finished(), "the held flush was acknowledged");

        fs::remove_file(&hold).expect("release the flushes");
        for writer in [fast, slow] {
            writer.join().expect("no panic").expect("commit a file");
        }
        assert_in_sync_with_markers(&rig, 0, &["flushed"]);
        assert_eq!(query_generation(), generation, "the primary was degraded");
    });
}

#[test]
fn writes_stay_ordered_across_directories_while_one_disk_stalls() {
    run_scenario("c-disk-overtake", SCENARIO_TIMEOUT, |lab| {
        let rig = start_in_sync(lab, AckMode::Fsync);
        let [a, b] = &rig.site.nodes;
        let (mounted, replicas) = (a.mounted_dirs(), rig.replica_paths(1));
        let _stall = rig.data_disk(1, 1).stall(&b.host, Duration::from_secs(1));
        fs::write(mounted[1].join("cause"), "").expect("write");
        fs::write(mounted[0].join("effect"), "").expect("write");
        let has_effect = || replicas[0].join("effect").exists().then_some(());
        poll_until_some(WORK_TIMEOUT, has_effect).expect("the later write is replicated");
        assert!(replicas[1].join("cause").exists());
    });
}

#[test]
fn node_with_one_disk_restored_from_an_older_image_is_resynchronised() {
    run_scenario("c-disk-image", SCENARIO_TIMEOUT, |lab| {
        let mut rig = start_in_sync(lab, AckMode::Memory);
        write_and_flush_marker_files(&rig.site.nodes[0], "older");
        shut_down_secondary(&mut rig);
        let image = rig.data_disk(1, 1).read_image();
        rig.boot(1);
        rig.site.wait_in_sync_with_primary(0);
        write_and_flush_marker_files(&rig.site.nodes[0], "newer");
        shut_down_secondary(&mut rig);
        rig.shut_down_node(0).expect("the node is running");

        rig.data_disk(1, 1).restore_image(&image);
        rig.boot(1);
        let replicas = rig.replica_paths(1);
        assert!(replicas[0].join("newer").exists() && !replicas[1].join("newer").exists());
        wait_until_node_is_waiting_with_data_state(&rig.site.nodes[1], "inconsistent");
        let restored = format!("{} is older", rig.site.nodes[1].data[1].display());
        rig.site.nodes[1].wait_for_status(&restored, REACTION_TIMEOUT, |status| {
            status["reason"]
                .as_str()
                .is_some_and(|reason| reason.contains(&restored))
        });
        assert_promotion_refused(&rig.site.nodes[1]);

        rig.boot(0);
        rig.site.wait_in_sync_with_primary(0);
        assert_marker_files_present(&rig.site.nodes[0].mounted_dirs(), &["older", "newer"]);
        assert_marker_files_present(&replicas, &["older", "newer"]);
    });
}

/// Regression test: the revision never advanced on a degraded primary, so a disk that was restored
/// from an image of any age passed for a current one.
#[test]
fn write_on_degraded_primary_advances_on_disk_revision_counter_twice() {
    run_scenario("c-disk-revision", SCENARIO_TIMEOUT, |lab| {
        let mut rig = start_in_sync(lab, AckMode::Memory);
        shut_down_secondary(&mut rig);
        write_and_flush_marker_files(&rig.site.nodes[0], "older");
        let identity = rig.replica_paths(0)[0].join(".understudy/identity");
        let read_revision = || -> Option<u64> {
            let text = fs::read_to_string(&identity).ok()?;
            let (_, rest) = text.split_once("\"revision\":")?;
            rest.split([',', '}']).next()?.parse().ok()
        };
        let before = poll_until_some(WORK_TIMEOUT, read_revision).expect("read the revision");
        write_and_flush_marker_files(&rig.site.nodes[0], "newer");
        let has_advanced = || read_revision().filter(|&revision| revision >= before + 2);
        poll_until_some(2 * WORK_TIMEOUT, has_advanced).expect("the revision advances");
    });
}

/// Follows "The disk was replaced" in docs/recovery.md.
#[test]
fn replaced_disk_receives_a_new_copy() {
    run_scenario("c-disk-replaced", SCENARIO_TIMEOUT, |lab| {
        let mut rig = start_in_sync(lab, AckMode::Memory);
        write_and_flush_marker_files(&rig.site.nodes[0], "before");
        shut_down_secondary(&mut rig);
        rig.boot_without_disk(1, 1);
        rig.start_daemon(1);
        let [a, b] = &rig.site.nodes;
        let status = b.wait_for_status("the missing disk", REACTION_TIMEOUT, |status| {
            status["reason_code"] == "directory_unavailable"
        });
        let reason = status["reason"].as_str().expect("a reason");
        let (_, record) = reason.rsplit_once("remove ").expect("the record is named");

        b.run_cli(["stop", MODULE, "--node", b.name]);
        let disk = LoopDisk::create(b.host.dir.join("replacement"), 64);
        disk.mount(&b.host);
        let bind = [Path::new("mount"), Path::new("--bind")];
        b.host
            .run([bind[0], bind[1], disk.mount_point(), &b.data[1]]);
        b.host.run(["rm", record]);
        b.run_cli(["start", MODULE, "--node", b.name]);
        rig.site.wait_in_sync_with_primary(0);

        a.run_cli(["swap", MODULE]);
        rig.site.wait_in_sync_with_primary(1);
        assert_marker_files_present(&b.mounted_dirs(), &["before"]);
    });
}
