//! Regression test: XFS updates the timestamp of a directory that `RENAME_EXCHANGE` moves to
//! another parent. Each node used its own clock, so the replica's time permanently differed by a
//! few milliseconds.

use crate::LIMIT;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use std::fs;
use std::time::Duration;
use tests::lab::run_scenario;
use tests::pair::Pair;

#[test]
fn rename_exchange_keeps_directory_times_equal_on_replicas() {
    run_scenario("exchange", LIMIT, |lab| {
        let (a, b) = (lab.start_host("a"), lab.start_host("b"));
        let [dir_a, dir_b] =
            [&a, &b].map(|host| host.create_small_disk("disk", "xfs", 320).join("data"));
        let mut pair = Pair::create_on_hosts(lab, a, b, dir_a, dir_b);
        pair.start();
        let root = pair.mount_path();
        for name in ["one/inner", "two/inner"] {
            fs::create_dir_all(root.join(name)).expect("create");
        }
        fs::write(root.join("two/file"), "file").expect("write");
        for _ in 0..20 {
            // Wait for several ticks of the kernel's clock, so that the nodes' own timestamps would
            // differ.
            std::thread::sleep(Duration::from_millis(7));
            for other in ["two/inner", "two/file"] {
                renameat_with(
                    CWD,
                    root.join("one/inner"),
                    CWD,
                    root.join(other),
                    RenameFlags::EXCHANGE,
                )
                .expect("exchange");
            }
        }
        pair.stop_and_compare();
    });
}
