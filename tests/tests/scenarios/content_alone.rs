//! Only the content of a file changes while the secondary is disconnected, long after all names
//! have reached both disks. The resync has no directory entries to send and must not wait for any.

use crate::LIMIT;
use serde_json::Value;
use std::fs::File;
use std::io::Write;
use std::time::Duration;
use tests::engine::{DEFAULT_TIMEOUT, command, wait_for};
use tests::lab::scenario;
use tests::pair::Pair;

/// Returns the number of directories that a resync would compare, according to the primary.
fn dirty_directories(pair: &Pair) -> Option<u64> {
    let output = command(&pair.a)
        .args(["resync", "pair", "--estimate", "--json"])
        .output()
        .expect("run nsenter");
    serde_json::from_slice::<Value>(&output.stdout).ok()?["directories"].as_u64()
}

#[test]
fn resync_of_content_only_changes_completes() {
    scenario("content-alone", LIMIT, |lab| {
        let mut pair = Pair::prepare(lab);
        pair.secondary = Some(pair.receive().spawn());
        pair.secondary().wait_ready();
        pair.primary = Some(
            pair.mount()
                .env("UNDERSTUDY_TEST_CHECKPOINT", "100ms")
                .spawn(),
        );
        pair.primary().wait_ready();
        pair.wait_in_sync();
        let path = pair.mounted().join("slot");
        std::fs::write(&path, "before").expect("write");
        // Dirty regions are cleared only by checkpoints that follow some replicated activity.
        let cleared = wait_for(DEFAULT_TIMEOUT, || {
            let file = File::options()
                .write(true)
                .open(&path)
                .and_then(|mut file| file.write_all(b"BEFORE"));
            file.expect("write");
            std::thread::sleep(Duration::from_millis(50));
            (dirty_directories(&pair) == Some(0)).then_some(())
        });
        assert!(
            cleared.is_some(),
            "the directory is still dirty: {:?}",
            dirty_directories(&pair)
        );
        for round in 0..2 {
            pair.lose_secondary();
            let file = File::options()
                .write(true)
                .open(&path)
                .and_then(|mut file| file.write_all(&[b'0' + round; 6]));
            file.expect("write");
            pair.restart_secondary();
        }
        pair.finish();
    });
}
