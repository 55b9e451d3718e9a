//! `B` takes over, but cannot mount its storage. `A` must get the role back if it has every
//! promised write, and must not be overwritten before that.

use crate::rig::*;
use serde_json::json;
use std::fs;
use std::io::Write;
use std::time::Duration;
use tests::cluster::REACTION_TIMEOUT;
use tests::engine::poll_until_some;
use tests::slow_disk::{Defect, blocks};

const SUPERBLOCK_OFFSET: u64 = 1024;
/// Exceeds the interval of the light checkpoints that follow a flush.
const CHECKPOINT_GAP: Duration = Duration::from_millis(1500);

/// A step in the start of a primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    StartEngine,
    /// The engine starts the volume's helper, before it records the generation.
    StartHelper,
    AttachDevice,
    Check,
    /// The engine is killed during the check.
    Crash,
    Mount,
    RecordExposure,
    /// The file system is mounted on its mount point, after the exposure was recorded.
    Expose,
    CreateNode,
}

impl Step {
    /// Makes the step fail on `B`. Returns the path whose unmount ends that.
    fn inject_failure(self, rig: &Rig) -> String {
        let cover = |path: String| {
            rig.run_shell(B, &format!("mount --bind /dev/null {path}"));
            path
        };
        let make_read_only = |path: String| {
            rig.run_shell(
                B,
                &format!("mount --mkdir -t tmpfs -o ro,mode=700 tmpfs {path}"),
            );
            path
        };
        match self {
            Step::StartEngine => cover("/dev/fuse".into()),
            Step::StartHelper => {
                let sockets = rig.site.nodes[B].host.dir.join("run/volumes");
                make_read_only(sockets.display().to_string())
            }
            Step::AttachDevice => cover("/dev/loop-control".into()),
            Step::Check => replace_tool(rig, "e2fsck", "exit 8"),
            Step::Crash => {
                let engine = "$(sed -n 's/^PPid://p' /proc/$PPID/status)";
                replace_tool(rig, "e2fsck", &format!("kill -9 {engine}; exit 8"))
            }
            Step::Mount => replace_tool(rig, "mount", "exit 32"),
            Step::RecordExposure => {
                // The fault cannot remove a mount point, so it affects every engine.
                let trigger = rig.site.nodes[B].disk_fault_trigger_file();
                let trigger = trigger.display().to_string();
                let arm = format!(
                    "touch {trigger}; printf exposure:1:eio > fault; mount --bind fault {trigger}"
                );
                rig.run_shell(B, &arm);
                trigger
            }
            Step::Expose => {
                let is_visible = "[ /proc/self/ns/mnt -ef /proc/$PPID/ns/mnt ]";
                replace_tool(rig, "mount", &format!("if {is_visible}; then exit 32; fi"))
            }
            Step::CreateNode => make_read_only("/dev/understudy".into()),
        }
    }

    fn precedes_exposure(self) -> bool {
        !matches!(self, Step::Expose | Step::CreateNode)
    }
}

/// Makes `B` run `script` before the tool `name`, whenever that is used on a loop device. Returns
/// the path of the tool.
fn replace_tool(rig: &Rig, name: &str, script: &str) -> String {
    let dir = rig.lab.dir.display();
    let wrapper = format!(
        "#!/bin/sh\ncase \"$*\" in */dev/loop*) {script};; esac\nexec {dir}/real-{name} \"$@\"\n"
    );
    fs::write(rig.lab.dir.join(format!("fake-{name}")), wrapper).expect("write a script");

    let install = format!(
        "tool=$(readlink -f $(command -v {name})); cp $tool {dir}/real-{name}
        chmod +x {dir}/fake-{name}; mount --bind {dir}/fake-{name} $tool; printf %s $tool"
    );
    String::from_utf8(rig.run_shell(B, &install)).expect("the path is text")
}

fn end_failure(rig: &Rig, path: &str) {
    rig.run_shell(B, &format!("umount --lazy {path}"));
}

fn count_failed_starts(rig: &Rig) -> usize {
    let codes = rig.site.nodes[B].logged_reason_codes();
    codes.iter().filter(|code| *code == "engine_failed").count()
}

/// Cuts the power of `A`, and waits until the takeover has failed. The daemon of `A` is not
/// started.
fn fail_over(rig: &mut Rig) {
    wait_for_last_checkpoint(rig);
    rig.reboot(A);
    wait_until("the takeover fails", || count_failed_starts(rig) > 0);
}

/// After a crash during a checkpoint, `A` would count as an older image.
fn wait_for_last_checkpoint(rig: &Rig) {
    wait_until("the checkpoints have ended", || {
        let before = read_checkpoint(rig, B);
        let has_changed = || (read_checkpoint(rig, B) != before).then_some(());
        poll_until_some(CHECKPOINT_GAP, has_changed).is_none()
    });
}

fn read_checkpoint(rig: &Rig, node: usize) -> serde_json::Value {
    let view = rig.site.nodes[node].query_engine_view();
    view.expect("query the engine")["identity"]["checkpoint"].clone()
}

/// Waits until a node serves `content` as `file` and accepts a write. Returns that node.
#[track_caller]
fn wait_for_service(rig: &Rig, content: &[u8]) -> usize {
    wait_until("a node serves", || rig.find_primary().is_some());
    let node = rig.find_primary().expect("the primary stays");
    assert_content(fs::read(rig.mounted(node, "file")), content);

    let mut file = fs::File::create(rig.mounted(node, "later")).expect("create a file");
    file.write_all(b"text").expect("write");
    file.sync_all().expect("flush");
    node
}

#[track_caller]
fn assert_never_resynced(rig: &Rig, node: usize) {
    let node = &rig.site.nodes[node];
    let log = node.send_module_request("read-log", json!({ "count": 1000 }));
    let mut events = log["events"].as_array().expect("a list").iter();
    assert!(
        !events.any(|event| event["node"] == node.name
            && event["state"] == "SECOND"
            && event["reason_code"] == "in_sync"),
        "{log:#}"
    );
    assert_ne!(node.module_status()["data"], "inconsistent");
}

#[track_caller]
fn stop_and_compare_images(rig: &Rig, primary: usize) {
    rig.wait_in_sync(primary);
    rig.site.stop_module_on_both_nodes();
    let [a, b] = [A, B].map(|node| read_direct(&rig.backing(node, "image")).expect("read"));
    assert!(a == b, "the images differ");
}

/// Regression test: neither node served, and the good one was marked as inconsistent.
fn assert_bad_sector_gives_role_back(name: &str, locate: fn(&Rig) -> u64) {
    run(name, VOLUME, move |rig| {
        let content = rig.create_file("file");
        // The replay of the journal must not bring the block into the cache.
        rig.restart_module();
        rig.add_bad_sector(B, locate(rig), Defect::Unreadable);
        rig.evict_metadata(B);

        fail_over(rig);
        rig.site.nodes[A].start_daemon();
        assert_eq!(wait_for_service(rig, &content), A);
        assert_never_resynced(rig, A);

        rig.disks[B].heal().expect("heal the disk");
        stop_and_compare_images(rig, A);
    });
}

#[test]
fn bad_sector_below_the_superblock_gives_the_role_back() {
    assert_bad_sector_gives_role_back("bs-back-super", |rig| {
        blocks::locate_data(&rig.backing(B, "image"), SUPERBLOCK_OFFSET).unwrap()
    });
}

#[test]
fn bad_sector_below_the_root_inode_gives_the_role_back() {
    assert_bad_sector_gives_role_back("bs-back-inode", |rig| rig.locate_inode(B, ""));
}

/// Regression test: `A` waited for an operator, because `B` had no record of its attempt.
#[test]
fn secondary_that_cannot_record_its_takeover_leaves_the_role() {
    run("bs-back-identity", VOLUME, |rig| {
        let content = rig.create_file("file");
        wait_for_last_checkpoint(rig);
        for entry in fs::read_dir(rig.backing(B, ".understudy")).unwrap() {
            let entry = entry.unwrap();
            if entry.file_name().to_string_lossy().starts_with("identity") {
                let position = blocks::locate_data(&entry.path(), 0).unwrap();
                rig.add_bad_sector(B, position, Defect::Unwritable);
            }
        }

        rig.reboot(A);
        rig.site.nodes[B].wait_for_status("the obstacle", REACTION_TIMEOUT, |status| {
            status["reason_code"] == "directory_unavailable"
        });
        rig.site.nodes[A].start_daemon();
        assert_eq!(wait_for_service(rig, &content), A);
    });
}

#[test]
fn failed_switchover_discards_the_repair() {
    run("bs-back-swap", VOLUME, |rig| {
        let content = rig.create_file("file");
        let offset = blocks::locate_data(&rig.mounted(A, "file"), MIDDLE as u64).unwrap();
        let damage = format!("printf repair | dd of=$2 bs=1 seek={offset} conv=fsync; exit 4");
        replace_tool(rig, "e2fsck", &damage);

        let (code, output) = rig.try_cli(A, "swap ledger --yes");
        assert_eq!(code, Some(1), "{output}");
        assert_eq!(wait_for_service(rig, &content), A);
        assert_never_resynced(rig, A);

        // Regression test: the status promised another takeover.
        rig.wait_in_sync(A);
        wait_until("the failed mount is reported", || {
            let (_, status) = rig.try_cli(A, "status ledger --json");
            status.contains("The last start of ledger on b failed")
        });

        stop_and_compare_images(rig, A);
        rig.assert_on_both_disks("file", &content);
        assert!(rig.export_conflict_copies(B).is_empty());
    });
}

#[test]
fn node_without_the_promised_writes_waits_and_is_not_overwritten() {
    let options = Options {
        module_keys: "ack = \"memory\"",
        ..VOLUME
    };
    run("bs-back-memory", options, |rig| {
        let content = rig.create_file("file");
        let path = Step::Mount.inject_failure(rig);
        fail_over(rig);
        rig.site.nodes[A].start_daemon();

        let failures = count_failed_starts(rig);
        wait_until("B tries again", || count_failed_starts(rig) > failures);
        rig.site.nodes[A].wait_for_status("the reason", REACTION_TIMEOUT, |status| {
            status["reason_code"] == "peer_ineligible"
        });
        assert_never_resynced(rig, A);

        end_failure(rig, &path);
        assert_eq!(wait_for_service(rig, &content), B);
    });
}

#[test]
fn directory_is_given_back_unless_its_exposure_is_recorded() {
    run("bs-back-directory", DIRECTORY, |rig| {
        let content = rig.create_file("file");
        Step::RecordExposure.inject_failure(rig);
        let (code, output) = rig.try_cli(A, "swap ledger --yes");
        assert_eq!(code, Some(1), "{output}");
        assert_eq!(wait_for_service(rig, &content), A);
        assert_never_resynced(rig, A);
        rig.wait_in_sync(A);
        rig.assert_on_both_disks("file", &content);
    });
}

#[test]
fn writes_after_the_exposure_survive_a_later_failure_to_mount() {
    run("bs-back-exposed", VOLUME, |rig| {
        let mut content = rig.create_file("file");
        rig.reboot(A);
        rig.site.nodes[B].wait_phase("Alone", REACTION_TIMEOUT);
        let file = overwrite(&rig.mounted(B, "file"), &mut content, MIDDLE, 100);
        file.sync_all().unwrap();
        drop(file);

        Step::Mount.inject_failure(rig);
        rig.site.nodes[B].kill_named_process("engine");
        wait_until("the restart fails", || count_failed_starts(rig) > 0);
        rig.site.nodes[A].start_daemon();
        assert_eq!(wait_for_service(rig, &content), A);
    });
}

/// Makes `step` fail in a failover, and brings `A` back. The failure ends before that, unless it
/// `is_lasting`.
fn assert_service_returns(step: Step, is_lasting: bool) {
    let name = format!("bs-{step:?}-{}", u8::from(is_lasting));
    run(&name, VOLUME, move |rig| {
        let content = rig.create_file("file");
        let path = step.inject_failure(rig);
        fail_over(rig);
        if !is_lasting {
            end_failure(rig, &path);
        }

        rig.site.nodes[A].start_daemon();
        let primary = wait_for_service(rig, &content);
        if is_lasting && step.precedes_exposure() {
            assert_never_resynced(rig, A);
        }
        if is_lasting {
            end_failure(rig, &path);
        }
        stop_and_compare_images(rig, primary);
    });
}

macro_rules! test_steps {
    ($($name:ident: $step:ident,)*) => {
        mod steps {
            $(mod $name {
                use super::super::{Step, assert_service_returns};

                #[test]
                fn fails_once() {
                    assert_service_returns(Step::$step, false);
                }

                #[test]
                fn keeps_failing() {
                    assert_service_returns(Step::$step, true);
                }
            })*
        }
    };
}

test_steps! {
    start_engine: StartEngine,
    start_helper: StartHelper,
    attach_device: AttachDevice,
    check: Check,
    crash: Crash,
    mount: Mount,
    record_exposure: RecordExposure,
    expose: Expose,
    create_node: CreateNode,
}
