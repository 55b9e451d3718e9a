//! A pair without a cluster: the primary's file system fails and is mounted again without a reboot.

use crate::LIMIT;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use tests::engine::PATIENCE;
use tests::fault_injection::loop_disk::LoopDisk;
use tests::lab::{Lab, scenario};
use tests::pair::Pair;
use tests::survivors::conflict_copies;

const CONTENT: &str = "acknowledged";

/// Returns a pair that is in sync and has a file that neither node has flushed. `exit_at` is the
/// fault point at which the primary's engine crashes.
fn with_unflushed_file(lab: &Arc<Lab>, exit_at: &str) -> (Pair, LoopDisk) {
    let (a, b) = (lab.host("a"), lab.host("b"));
    let disk = LoopDisk::create(a.dir.join("disk"), 64);
    disk.mount(&a);
    let (dir_a, dir_b) = (disk.mount_point().join("data"), b.dir.join("data"));
    let mut pair = Pair::on(lab, a, b, dir_a, dir_b);
    pair.secondary = Some(pair.receive().spawn());
    pair.secondary().wait_ready();
    let mount = pair.mount().args(["--ack", "memory"]);
    pair.primary = Some(mount.env("UNDERSTUDY_TEST_FAIL", exit_at).spawn());
    pair.primary().wait_ready();
    pair.wait_in_sync();
    fs::write(pair.mounted().join("unflushed"), CONTENT).expect("write a file");
    (pair, disk)
}

fn remount(pair: &Pair, disk: &LoopDisk) {
    let unmount = [Path::new("umount"), Path::new("--lazy"), disk.mount_point()];
    pair.a.run(unmount);
    disk.mount(&pair.a);
}

/// The engine is killed, so nothing can have recorded the failure.
#[test]
fn a_remounted_primary_does_not_overwrite_the_secondary() {
    scenario("cache-loss", LIMIT, |lab| {
        let (mut pair, disk) = with_unflushed_file(lab, "");
        disk.shut_down(&pair.a);
        pair.primary.take().expect("the primary runs").kill();
        remount(&pair, &disk);
        pair.mount().spawn().must_refuse(&["here only"]);
        let content = fs::read_to_string(pair.replica().join("unflushed"));
        assert_eq!(content.expect("read the file"), CONTENT);
    });
}

/// The primary has the newer generation, but the secondary has the only durable copy of the file.
#[test]
fn a_cache_loss_just_after_degrading_causes_a_conflict_copy() {
    scenario("cache-loss-degraded", LIMIT, |lab| {
        let (mut pair, disk) = with_unflushed_file(lab, "alone-after-identity:1");
        pair.secondary.take().expect("the secondary runs").stop();
        let mut primary = pair.primary.take().expect("the primary runs");
        primary.wait_exit(PATIENCE);
        disk.shut_down(&pair.a);
        remount(&pair, &disk);
        pair.start();
        let copy = conflict_copies(&pair.dir_b).pop().expect("a conflict copy");
        let content = fs::read_to_string(copy.join("unflushed"));
        assert_eq!(content.expect("read the file"), CONTENT);
    });
}
