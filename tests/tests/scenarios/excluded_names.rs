//! Excluded files are renamed to replicated names while the secondary disconnects and returns.
//! Every acknowledged rename must be replicated.

use crate::LIMIT;
use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use tests::lab::run_scenario;
use tests::pair::Pair;

/// Saves a file as editors and databases do, by writing a temporary file and renaming it over the
/// old one.
fn save_via_rename(root: &Path, text: &str) {
    fs::write(root.join("x.tmp"), text).expect("write the temporary file");
    fs::rename(root.join("x.tmp"), root.join("x")).expect("rename over the old file");
}

#[test]
fn rename_from_excluded_name_is_replicated_before_reply() {
    run_scenario("excluded-names", LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        pair.secondary = Some(pair.secondary_engine_command().spawn());
        pair.secondary().wait_ready();
        pair.primary = Some(
            pair.primary_engine_command()
                .args(["--exclude", "/**/*.tmp", "--exclude", "/cache/**"])
                .spawn(),
        );
        pair.primary().wait_ready();
        pair.wait_in_sync();
        let (root, replica) = (pair.mount_path(), pair.replica_path());
        for n in 0..100 {
            let text = format!("saved {n}");
            save_via_rename(&root, &text);
            assert_eq!(
                fs::read_to_string(replica.join("x")).expect("read the replica"),
                text
            );
        }
        // The secondary dies and returns while files are being saved.
        let finished = AtomicBool::new(false);
        std::thread::scope(|threads| {
            let saving = threads.spawn(|| {
                let mut n = 0;
                while !finished.load(SeqCst) {
                    n += 1;
                    save_via_rename(&root, &format!("saved meanwhile {n}"));
                }
                n
            });
            pair.kill_secondary_and_wait_degraded();
            pair.restart_secondary();
            finished.store(true, SeqCst);
            let text = format!("saved meanwhile {}", saving.join().expect("no save fails"));
            assert_eq!(
                fs::read_to_string(replica.join("x")).expect("read the replica"),
                text
            );
        });
        // Renaming a whole directory triggers a resync, which transfers its files.
        fs::create_dir_all(root.join("cache/deep")).expect("mkdir");
        fs::write(root.join("cache/deep/file"), "content").expect("write");
        let mark = pair.primary().event_count();
        fs::rename(root.join("cache"), root.join("data")).expect("rename");
        pair.wait_degraded_since(mark);
        pair.wait_in_sync();
        assert_eq!(
            fs::read_to_string(replica.join("data/deep/file")).expect("the file was replicated"),
            "content"
        );
        pair.stop_and_compare();
    });
}
