//! A pair without a cluster: the primary's file system fails and is mounted again without a reboot.

use crate::LIMIT;
use std::fs;
use tests::fault_injection::loop_disk::LoopDisk;
use tests::lab::scenario;
use tests::pair::Pair;

/// The engine is killed, so nothing can have recorded the failure.
#[test]
fn a_remounted_primary_does_not_overwrite_the_secondary() {
    scenario("cache-loss", LIMIT, |lab| {
        let (a, b) = (lab.host("a"), lab.host("b"));
        let disk = LoopDisk::create(a.dir.join("disk"), 64);
        disk.mount(&a);
        let (dir_a, dir_b) = (disk.mount_point().join("data"), b.dir.join("data"));
        fs::create_dir(a.view(&dir_a)).expect("create a directory");
        fs::create_dir_all(&dir_b).expect("create a directory");
        let mut pair = Pair::on(lab, a, b, dir_a, dir_b);
        pair.start_with(&["--ack", "memory"]);
        fs::write(pair.mounted().join("unflushed"), "acknowledged").expect("write a file");
        disk.shut_down(&pair.a);
        pair.primary.take().expect("it runs").kill();
        pair.a.run([
            std::path::Path::new("umount"),
            "--lazy".as_ref(),
            disk.mount_point(),
        ]);
        disk.mount(&pair.a);
        pair.mount().spawn().must_refuse(&["here only"]);
        let content = fs::read_to_string(pair.replica().join("unflushed"));
        assert_eq!(content.expect("read the file"), "acknowledged");
    });
}
