//! A program writes around the page cache, by native AIO, while others read the same file through it. When all have stopped, the
//! kernel had kept old pages: backups and a restarted application read them.

use crate::LIMIT;
use std::fs;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use tests::lab::scenario;
use tests::pair::Pair;

#[test]
fn readers_never_keep_what_a_direct_write_replaced() {
    scenario("direct-writes", LIMIT, |lab| {
        let pair = Pair::in_sync(lab);
        let file = pair.mounted().join("file");
        fs::write(&file, vec![0; 4 << 20]).expect("write");
        for round in 1..=8 {
            let ended = AtomicBool::new(false);
            std::thread::scope(|threads| {
                for _ in 0..3 {
                    threads.spawn(|| {
                        while !ended.load(SeqCst) {
                            fs::read(&file).expect("read");
                        }
                    });
                }
                let words = [
                    "--name=direct",
                    "--ioengine=libaio",
                    "--direct=1",
                    "--iodepth=16",
                    "--rw=randwrite",
                    "--bs=4k",
                    "--size=4m",
                ];
                let seed = format!("--randseed={round}");
                let output = pair
                    .a
                    .command("fio")
                    .args(words)
                    .args([&seed, "--refill_buffers"])
                    .arg("--filename")
                    .arg(pair.dir_a.join("file"))
                    .output();
                ended.store(true, SeqCst);
                let output = output.expect("run fio");
                assert!(
                    output.status.success(),
                    "{}",
                    String::from_utf8_lossy(&output.stderr)
                );
            });
            let (here, there) = (
                fs::read(&file).expect("read"),
                fs::read(pair.replica().join("file")).expect("read"),
            );
            let old = here
                .chunks(4096)
                .zip(there.chunks(4096))
                .filter(|(here, there)| here != there)
                .count();
            assert_eq!(old, 0, "pages with old data after round {round}");
        }
        pair.finish();
    });
}
