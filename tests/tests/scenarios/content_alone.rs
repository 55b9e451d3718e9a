//! Only the content of a file changes while the secondary is disconnected, long after all directory
//! entries have reached both disks. The resync has no directory entries to send and must not wait
//! for any.

use crate::LIMIT;
use serde_json::Value;
use std::fs::File;
use std::io::Write;
use std::time::Duration;
use tests::engine::{DEFAULT_TIMEOUT, poll_until_some, understudy_command};
use tests::lab::run_scenario;
use tests::pair::Pair;

/// Returns the number of directories that a resync would compare, according to the primary.
fn count_dirty_directories(pair: &Pair) -> Option<u64> {
    let output = understudy_command(&pair.a)
        .args(["resync", "pair", "--estimate", "--json"])
        .output()
        .expect("run nsenter");
    serde_json::from_slice::<Value>(&output.stdout).ok()?["directories"].as_u64()
}

#[test]
fn resync_of_content_only_changes_completes() {
    run_scenario("content-alone", LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        pair.secondary = Some(pair.secondary_engine_command().spawn());
        pair.secondary().wait_ready();
        pair.primary = Some(
            pair.primary_engine_command()
                .env("UNDERSTUDY_TEST_CHECKPOINT", "100ms")
                .spawn(),
        );
        pair.primary().wait_ready();
        pair.wait_in_sync();
        let path = pair.mount_path().join("slot");
        std::fs::write(&path, "before").expect("write");
        // Dirty regions are cleared only by checkpoints that follow some replicated activity.
        let cleared = poll_until_some(DEFAULT_TIMEOUT, || {
            let file = File::options()
                .write(true)
                .open(&path)
                .and_then(|mut file| file.write_all(b"BEFORE"));
            file.expect("write");
            std::thread::sleep(Duration::from_millis(50));
            (count_dirty_directories(&pair) == Some(0)).then_some(())
        });
        assert!(
            cleared.is_some(),
            "the directory is still dirty: {:?}",
            count_dirty_directories(&pair)
        );
        for round in 0..2 {
            pair.kill_secondary_and_wait_degraded();
            let file = File::options()
                .write(true)
                .open(&path)
                .and_then(|mut file| file.write_all(&[b'0' + round; 6]));
            file.expect("write");
            pair.restart_secondary();
        }
        pair.stop_and_compare();
    });
}
