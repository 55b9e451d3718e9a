//! The replication of a volume's image. The scenarios write to the file through the mount, so they
//! attach no block device to it.

mod conflict_copies;
mod provisioning;

use rustix::fs::{FallocateFlags, fallocate};
use serde_json::Value;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tests::engine::{DEFAULT_TIMEOUT, Engine, OutputEvent, understudy_command};
use tests::hosts::Host;
use tests::lab::Lab;
use tests::pair::Pair;
use tests::tree::Ignore;

const MIB: u64 = 1 << 20;
const SIZE: u64 = 64 * MIB;

/// Creates a stopped pair whose primary has an empty image. The secondary has a disk of its own.
fn create_pair(lab: &Arc<Lab>, provisioning: &str, fs_type: &str) -> Pair {
    let (a, b) = (lab.start_host("a"), lab.start_host("b"));
    let (dir_a, dir_b) = (
        a.dir.join("data"),
        b.create_small_disk("disk", fs_type, 400).join("data"),
    );
    let pair = Pair::create_on_hosts(lab, a, b, dir_a, dir_b);
    let meta_dir = pair.dir_a.join(".understudy");
    fs::create_dir(&meta_dir).expect("create");
    fs::write(meta_dir.join("volume"), format!("\"{provisioning}\"")).expect("write");
    let image = File::create(pair.dir_a.join("image")).expect("create");
    image.set_len(SIZE).expect("truncate");
    if provisioning == "thick" {
        fallocate(image, FallocateFlags::empty(), 0, SIZE).expect("allocate");
    }
    pair
}

fn open_image(dir: &Path) -> File {
    File::options()
        .write(true)
        .open(dir.join("image"))
        .expect("open the image")
}

fn read_image(dir: &Path) -> Vec<u8> {
    fs::read(dir.join("image")).expect("read the image")
}

fn fill(dir: &Path, offset: u64, length: u64, byte: u8) {
    let image = open_image(dir);
    image
        .write_all_at(&vec![byte; length as usize], offset)
        .expect("write");
    image.sync_data().expect("flush");
}

fn discard(dir: &Path, offset: u64, length: u64) {
    let mode = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    fallocate(open_image(dir), mode, offset, length).expect("punch a hole");
}

/// Writes a block to the image of the running secondary, like a faulty disk.
fn corrupt_replica(pair: &Pair, offset: u64) {
    let view = pair.b.dir.join("view");
    fs::create_dir_all(&view).expect("create");
    let disk = pair.dir_b.parent().expect("a parent");
    pair.b
        .run([Path::new("mount"), "--bind".as_ref(), disk, &view]);
    fill(
        &pair.b.path_from_test_process(&view.join("data")),
        offset,
        4096,
        0xee,
    );
}

/// Fills the secondary's disk except for `free` bytes. Returns the file that occupies the space.
fn leave_free_space(pair: &Pair, free: u64) -> PathBuf {
    let path = pair.replica_path().with_file_name("ballast");
    let file = File::create(&path).expect("create");
    let space = rustix::fs::fstatvfs(&file).expect("statvfs");
    fallocate(
        file,
        FallocateFlags::empty(),
        0,
        space.f_bavail * space.f_frsize - free,
    )
    .expect("allocate");
    path
}

pub fn run_json(host: &Host, args: &[&str]) -> Value {
    let output = understudy_command(host)
        .args(args)
        .arg("--json")
        .output()
        .expect("run nsenter");
    // `verify` exits with 5 even if it has repaired the differences.
    let expected = if args.contains(&"--repair") { 5 } else { 0 };
    assert_eq!(output.status.code(), Some(expected), "{args:?}: {output:?}");
    serde_json::from_slice(&output.stdout).expect("JSON")
}

pub fn wait_for_reason(engine: &Engine, text: &str) {
    engine.wait_for_event_since(
        0,
        text,
        DEFAULT_TIMEOUT,
        |event| matches!(event, OutputEvent::State { reason, .. } if reason.contains(text)),
    );
}

fn stop_engines(pair: &mut Pair) {
    for mut engine in [pair.primary.take(), pair.secondary.take()]
        .into_iter()
        .flatten()
    {
        engine.stop();
    }
}

/// Compares the replicas. An unwritten extent counts as a hole only while it is not cached.
fn stop_and_compare(pair: Pair) {
    pair.stop_and_compare_ignoring(&Ignore {
        holes: true,
        ..Ignore::default()
    });
}
