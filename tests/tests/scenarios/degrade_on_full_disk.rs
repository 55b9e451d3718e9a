//! The primary's disk is full when the secondary is lost. The space for recording the loss is
//! preallocated, so the primary can still continue degraded.

use crate::LIMIT;
use std::fs::{self, File};
use std::io::Write;
use tests::lab::scenario;
use tests::pair::Pair;

#[test]
fn primary_degrades_on_full_disk() {
    scenario("lonely-and-full", LIMIT, |lab| {
        let (a, b) = (lab.host("a"), lab.host("b"));
        let dir_a = a.small_disk("disk", "ext4", 96).join("data");
        let dir_b = b.dir.join("data");
        let mut pair = Pair::on_hosts(lab, a, b, dir_a, dir_b);
        pair.start();
        fs::write(pair.mounted().join("slot"), "before").expect("write");
        let mut big = File::create(pair.mounted().join("big")).expect("create");
        while big.write_all(&[7; 65536]).is_ok() {}
        while big.write_all(&[7; 512]).is_ok() {}
        drop(big);
        for _ in 0..3 {
            pair.lose_secondary();
            // Overwriting needs no free space.
            fs::File::options()
                .write(true)
                .open(pair.mounted().join("slot"))
                .and_then(|mut f| f.write_all(b"behind"))
                .expect("write");
            pair.restart_secondary();
        }
        pair.finish();
    });
}
