//! The disk that holds the replica is not mounted. The empty mount point must neither cause the
//! peer's data to be deleted nor be filled with a copy on the wrong disk.

use crate::LIMIT;
use std::fs;
use tests::lab::run_scenario;
use tests::pair::Pair;

#[test]
fn engines_refuse_to_start_without_their_disk() {
    run_scenario("unmounted-disk", LIMIT, |lab| {
        let (a, b) = (lab.start_host("a"), lab.start_host("b"));
        let dir_a = a.create_small_disk("disk-a", "ext4", 64);
        let dir_b = b.create_small_disk("disk-b", "ext4", 64);
        let mut pair = Pair::create_on_hosts(lab, a, b, dir_a, dir_b);
        pair.start();
        fs::write(pair.mount_path().join("precious"), "data").expect("write");
        pair.flush_both_nodes();
        pair.primary.take().expect("the engine is running").stop();
        pair.secondary.take().expect("the engine is running").stop();

        pair.a.run([std::path::Path::new("umount"), &pair.dir_a]);
        pair.primary_engine_command()
            .spawn()
            .assert_refuses_to_start(&["mount"]);
        pair.b.run([std::path::Path::new("umount"), &pair.dir_b]);
        pair.secondary_engine_command()
            .spawn()
            .assert_refuses_to_start(&["mount"]);
    });
}
