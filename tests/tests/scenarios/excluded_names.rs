//! What is excluded gets a name that is not, while the secondary comes and goes: acknowledged is replicated.

use crate::LIMIT;
use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use tests::lab::scenario;
use tests::pair::Pair;

/// As editors and databases save: written aside, and renamed over the old one.
fn save(root: &Path, text: &str) {
    fs::write(root.join("x.tmp"), text).expect("write aside");
    fs::rename(root.join("x.tmp"), root.join("x")).expect("rename over the old one");
}

#[test]
fn what_was_excluded_is_on_both_when_its_rename_returns() {
    scenario("excluded-names", LIMIT, |lab| {
        let mut pair = Pair::prepare(lab);
        pair.secondary = Some(pair.receive().spawn());
        pair.secondary().wait_ready();
        pair.primary = Some(
            pair.mount()
                .args(["--exclude", "/**/*.tmp", "--exclude", "/cache/**"])
                .spawn(),
        );
        pair.primary().wait_ready();
        pair.wait_in_sync();
        let (root, replica) = (pair.mounted(), pair.replica());
        for n in 0..100 {
            let text = format!("saved {n}");
            save(&root, &text);
            assert_eq!(
                fs::read_to_string(replica.join("x")).expect("read the replica"),
                text
            );
        }
        // The secondary dies while files are saved, and returns while they are.
        let ended = AtomicBool::new(false);
        std::thread::scope(|threads| {
            let saving = threads.spawn(|| {
                let mut n = 0;
                while !ended.load(SeqCst) {
                    n += 1;
                    save(&root, &format!("saved meanwhile {n}"));
                }
                n
            });
            pair.lose_secondary();
            pair.secondary_returns();
            ended.store(true, SeqCst);
            let text = format!("saved meanwhile {}", saving.join().expect("no save fails"));
            assert_eq!(
                fs::read_to_string(replica.join("x")).expect("read the replica"),
                text
            );
        });
        // A whole directory: the secondary is brought up to date, and has its files.
        fs::create_dir_all(root.join("cache/deep")).expect("mkdir");
        fs::write(root.join("cache/deep/file"), "content").expect("write");
        let mark = pair.primary().mark();
        fs::rename(root.join("cache"), root.join("data")).expect("rename");
        pair.wait_alone_since(mark);
        pair.wait_in_sync();
        assert_eq!(
            fs::read_to_string(replica.join("data/deep/file")).expect("it came"),
            "content"
        );
        pair.finish();
    });
}
