//! Measures the delays that the backlog of a volume causes on a slow link.

use super::{COMMITS_AFTER_GAP, LIMIT, SETUP, SLOW_LINK_GAP, SLOW_LINK_SWAP, Times};
use std::sync::Arc;
use std::time::Instant;
use tests::cluster::{MODULE, Setup, Site};
use tests::lab::Lab;

pub(super) fn measure_backlog(lab: &Arc<Lab>) -> Times {
    let setup = Setup {
        ack: "fsync",
        ..SETUP
    };
    let mut site = Site::create_without_starting(lab, setup);
    for node in &mut site.nodes {
        node.isolate_device_nodes();
        node.start_daemon();
    }
    site.move_directory_into_volume("--size 1GiB");
    (0..2).for_each(|node| site.limit_bandwidth(node, 0, 50));
    let primary = &site.nodes[0];
    let copy = |megabytes: u32| {
        let file = primary.data[0].join(format!("copy-{megabytes}"));
        let script = format!("head -c {megabytes}M /dev/urandom > {}", file.display());
        primary.host.run(["sh", "-ec", &script]);
    };

    let clients = site.start_clients("ledger");
    clients.wait_for_acks_from("a", COMMITS_AFTER_GAP, LIMIT);
    clients.reset_ack_timing_stats();
    copy(150);
    clients.wait_for_acks_from("a", COMMITS_AFTER_GAP, LIMIT);
    let gap = clients.stats().longest_gap;
    // A commit would flush the next copy.
    let history = clients.stop();

    copy(400);
    let started = Instant::now();
    primary.run_cli(["swap", MODULE]);
    let swap = started.elapsed();
    site.assert_acked_writes_present(1, &history);
    vec![(SLOW_LINK_GAP, gap), (SLOW_LINK_SWAP, swap)]
}
