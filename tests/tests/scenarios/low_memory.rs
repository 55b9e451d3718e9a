//! The engines have little memory and much data to write. I/O on the mount must continue.

use crate::LIMIT;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use tests::files::patterned_bytes;
use tests::lab::run_scenario;
use tests::pair::Pair;

/// The memory limit, including the page cache. The target for an engine under load is below 200 MB
/// without the cache.
const MEMORY_LIMIT: u64 = 256 << 20;
/// The amount of data written, which exceeds the limit.
const BYTES_WRITTEN: u64 = 600 << 20;

/// A memory cgroup (v1 or v2) that is removed on drop.
struct MemoryCgroup(PathBuf);

impl MemoryCgroup {
    fn new() -> Option<MemoryCgroup> {
        let name = format!("understudy-test-{}", std::process::id());
        let root = Path::new("/sys/fs/cgroup");
        let (parent, limit) = if root.join("memory").exists() {
            (root.join("memory"), "memory.limit_in_bytes")
        } else {
            (root.into(), "memory.max")
        };
        let group = MemoryCgroup(parent.join(name));
        fs::create_dir(&group.0).ok()?;
        fs::write(group.0.join(limit), MEMORY_LIMIT.to_string()).ok()?;
        Some(group)
    }
}

impl Drop for MemoryCgroup {
    fn drop(&mut self) {
        // Removal fails with EBUSY until all its processes have exited.
        tests::engine::poll_until_some(LIMIT, || fs::remove_dir(&self.0).ok());
    }
}

#[test]
fn pair_stays_in_sync_under_memory_limit() {
    run_scenario("low-memory", LIMIT, |lab| {
        let group = MemoryCgroup::new();
        let mut pair = Pair::create_without_starting(lab);
        pair.wrapper = match &group {
            Some(MemoryCgroup(path)) => {
                let script = format!("echo $$ > {}/cgroup.procs && exec \"$@\"", path.display());
                vec!["sh".into(), "-c".into(), script, "sh".into()]
            }
            // If no cgroup can be created, fall back to a limit on private memory.
            None => vec!["prlimit".into(), format!("--data={MEMORY_LIMIT}")],
        };
        eprintln!(
            "limited by {}",
            if group.is_some() {
                "a control group"
            } else {
                "prlimit"
            }
        );
        pair.start();
        let mark = pair.primary().event_count();
        let mut file = File::create(pair.mount_path().join("big")).expect("create");
        let block = patterned_bytes(1 << 20);
        for _ in 0..BYTES_WRITTEN >> 20 {
            file.write_all(&block).expect("write");
        }
        file.sync_all().expect("fsync");
        assert_eq!(
            pair.primary().events_since(mark),
            [],
            "the pair fell out of sync"
        );
        drop(file);
        pair.stop_and_compare();
        drop(group);
    });
}
