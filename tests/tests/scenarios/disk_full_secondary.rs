//! The secondary's disk is full. It is disconnected with a reason, the application continues, and
//! the pair resyncs once space is available.

use crate::LIMIT;
use std::fs;
use tests::engine::{DEFAULT_TIMEOUT, OutputEvent};
use tests::lab::run_scenario;
use tests::pair::Pair;

#[test]
fn full_secondary_is_dropped_and_later_resynced() {
    run_scenario("disk-full-secondary", LIMIT, |lab| {
        let (a, b) = (lab.start_host("a"), lab.start_host("b"));
        let dir_a = a.dir.join("data");
        let dir_b = b.create_small_disk("disk", "ext4", 96).join("data");
        let mut pair = Pair::create_on_hosts(lab, a, b, dir_a, dir_b);
        pair.start();
        let mark = pair.primary().event_count();

        fs::write(pair.mount_path().join("big"), vec![7; 128 << 20])
            .expect("the primary has free space");
        let event = pair
            .primary()
            .wait_for_event_since(mark, "ALONE", DEFAULT_TIMEOUT, |event| {
                event.is_state("ALONE")
            });
        let OutputEvent::State { reason, .. } = event else {
            unreachable!("the awaited event is a state")
        };
        assert!(
            reason.contains("full") || reason.contains("space"),
            "the reason does not mention the full disk: {reason}"
        );
        fs::write(
            pair.mount_path().join("meanwhile"),
            "the application goes on",
        )
        .expect("write while degraded");

        fs::remove_file(pair.mount_path().join("big")).expect("remove");
        pair.wait_in_sync();
        pair.stop_and_compare();
    });
}
