//! A secondary becomes primary while writes that it received are still only in its page cache. The
//! previous primary must not clear its dirty regions for them before they are on the new primary's
//! disk.

use super::LIMIT;
use std::fs::{self, OpenOptions};
use std::os::unix::fs::FileExt;
use tests::disk::{Disk, configured_fs_type};
use tests::engine::{DEFAULT_TIMEOUT, OutputEvent};
use tests::history::Node;
use tests::lab::run_scenario;
use tests::pair::{PORT, create_key};
use tests::tree::{Ignore, list_tree_differences};

fn wait_in_sync(primary: &Node, secondary: &Node) {
    secondary.engine().wait_state("SECOND", "uptodate");
    primary.engine().wait_state("PRIM", "uptodate");
}

/// The roles are swapped, the pair reaches sync, and the new primary loses power before its first
/// checkpoint.
#[test]
fn received_writes_are_flushed_before_peer_clears_dirty_regions() {
    run_scenario("followed-then-led", LIMIT, |lab| {
        let hosts = ["a", "b"].map(|name| lab.start_host(name));
        let link = lab.link_hosts(&hosts[0], &hosts[1]);
        let key = create_key(&lab.dir.join("pair.key"), 1);
        let [a, b] = hosts;
        let [disk_a, disk_b] = [&a, &b].map(|host| Disk::new(host, &configured_fs_type(), 256));
        let mut a = Node::new(a, disk_a, link.first_host_socket_addr(PORT), &key);
        let mut b = Node::new(b, disk_b, link.second_host_socket_addr(PORT), &key);
        // Create the file before the initial sync, so that it is not dirty merely because it is
        // new.
        fs::write(a.replica_path().join("file"), "").expect("create the file");
        b.engine = Some(b.secondary_engine_command().spawn());
        b.engine().wait_ready();
        a.engine = Some(a.primary_engine_command(b.address).spawn());
        a.engine().wait_ready();
        wait_in_sync(&a, &b);
        a.run_sync_command();

        let file = OpenOptions::new()
            .write(true)
            .open(a.replica_path().join("file"))
            .expect("open the file");
        file.write_all_at(&[7; 59_191], 0).expect("write");
        a.kill();
        b.kill();
        drop(file);
        a.engine = Some(a.secondary_engine_command().spawn());
        a.engine().wait_ready();
        b.engine = Some(
            b.primary_engine_command(a.address)
                .env("UNDERSTUDY_TEST_FAIL", "in-sync-before-journal:1")
                .spawn(),
        );
        b.engine
            .as_mut()
            .expect("the engine was started")
            .wait_exit(DEFAULT_TIMEOUT);
        // Wait for the event, not the state: the secondary may already have noticed that the
        // primary is gone.
        a.engine()
            .wait_for_event_since(0, "in sync", DEFAULT_TIMEOUT, |event| {
                matches!(
                    event,
                    OutputEvent::State { reason_code, .. } if reason_code == "in_sync"
                )
            });
        b.kill();
        let image = b.freeze_and_snapshot_disk();
        b.boot_from_image(image);
        a.kill();

        b.engine = Some(b.secondary_engine_command().spawn());
        b.engine().wait_ready();
        a.engine = Some(a.primary_engine_command(b.address).spawn());
        a.engine().wait_ready();
        wait_in_sync(&a, &b);
        a.run_sync_command();
        let found = list_tree_differences(&a.replica_path(), &b.replica_path(), &Ignore::default());
        assert!(
            found.is_empty(),
            "the trees differ although they are in sync:\n{}",
            found.join("\n")
        );
    });
}
