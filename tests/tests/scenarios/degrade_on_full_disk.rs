//! The primary's disk is full when the secondary is lost. The space for recording the loss is
//! preallocated, so the primary can still continue degraded.

use crate::LIMIT;
use std::fs::{self, File};
use std::io::Write;
use tests::lab::run_scenario;
use tests::pair::Pair;

#[test]
fn primary_degrades_on_full_disk() {
    run_scenario("lonely-and-full", LIMIT, |lab| {
        let (a, b) = (lab.start_host("a"), lab.start_host("b"));
        let dir_a = a.create_small_disk("disk", "ext4", 96).join("data");
        let dir_b = b.dir.join("data");
        let mut pair = Pair::create_on_hosts(lab, a, b, dir_a, dir_b);
        pair.start();
        fs::write(pair.mount_path().join("slot"), "before").expect("write");
        let mut big = File::create(pair.mount_path().join("big")).expect("create");
        while big.write_all(&[7; 65536]).is_ok() {}
        while big.write_all(&[7; 512]).is_ok() {}
        drop(big);
        for _ in 0..3 {
            pair.kill_secondary_and_wait_degraded();
            // Overwriting needs no free space.
            fs::File::options()
                .write(true)
                .open(pair.mount_path().join("slot"))
                .and_then(|mut f| f.write_all(b"behind"))
                .expect("write");
            pair.restart_secondary();
        }
        pair.stop_and_compare();
    });
}
