//! A pair without a cluster: a file system loses unflushed writes without a reboot.

use crate::LIMIT;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use tests::engine::{PATIENCE, command};
use tests::fault_injection::loop_disk::LoopDisk;
use tests::files::pattern;
use tests::hosts::Host;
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

/// The secondary's thin-provisioned storage runs out of space. The rejected pages stay in the cache
/// and look clean.
#[test]
fn a_resync_rewrites_what_the_secondary_failed_to_write_back() {
    scenario("cache-loss-secondary", LIMIT, |lab| {
        let (a, b) = (lab.host("a"), lab.host("b"));
        let root = b.dir.display().to_string();
        let shell =
            |host: &Host, script: &str| host.run(["sh", "-ec", &format!("cd {root}; {script}")]);
        shell(
            &b,
            "mkdir pool disk; mount -t tmpfs -o size=66m pool pool; truncate -s 64M pool/image
             mkfs.ext4 -q -b 4096 -E nodiscard,lazy_itable_init=0,lazy_journal_init=0 pool/image
             fallocate -l 64M pool/image; mount -o loop pool/image disk",
        );
        let (dir_a, dir_b) = (a.dir.join("data"), b.dir.join("disk/data"));
        let mut pair = Pair::on(lab, a, b, dir_a, dir_b);
        pair.start_with(&["--ack", "memory"]);
        let content = pattern(4 << 20);
        fs::write(pair.mounted().join("file"), "").expect("create the file");
        pair.sync();
        let mark = pair.primary().mark();
        shell(
            &pair.b,
            "fstrim -m 1M disk; dd if=/dev/zero of=pool/filler bs=4k 2> /dev/null || :",
        );
        fs::write(pair.mounted().join("file"), &content).expect("write the file");
        let _ = command(&pair.a).args(["sync", "pair"]).output();
        pair.wait_alone_since(mark);
        shell(&pair.b, "rm pool/filler");
        pair.wait_in_sync();
        pair.sync();
        shell(
            &pair.b,
            "dd if=disk/data/file of=on-disk iflag=direct bs=1M",
        );
        let on_disk = fs::read(pair.b.dir.join("on-disk")).expect("read the copy");
        assert!(on_disk == content, "the secondary's disk differs");
    });
}
