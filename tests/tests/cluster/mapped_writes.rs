//! Unflushed stores to shared mappings in a module with two directories: `understudy sync` covers
//! them with and without a daemon, and a swap keeps them.

use crate::LIMIT;
use rustix::process::Signal;
use tests::cluster::{MODULE, SOON, Setup, Site};
use tests::engine::{PATIENCE, wait_for};
use tests::hosts::kill;
use tests::lab::scenario;
use tests::mapping::{MappedWriter, RECORDS, count_records, wait_for_helpers};

/// Maps files in the second directory, which a request to the module's first engine would miss.
fn start_writer(site: &Site, node: usize) -> MappedWriter {
    MappedWriter::start(&site.nodes[node].host, &site.nodes[node].data[1])
}

fn records(site: &Site, node: usize, value: u8) -> usize {
    count_records(&site.nodes[node].all_bare()[1], value)
}

fn suspend_periodic_writeback(site: &Site, node: usize) {
    for helper in wait_for_helpers(&site.nodes[node].host, 2) {
        kill(helper, Signal::STOP);
    }
}

#[test]
fn mapped_writes_survive_a_swap_and_a_host_loss() {
    scenario("c-mapped", LIMIT, |lab| {
        let setup = Setup {
            directories: 2,
            ack: "fsync",
            ..Setup::default()
        };
        let mut site = Site::in_sync(lab, setup);
        let mut writer = start_writer(&site, 0);

        site.nodes[0].end_daemon();
        writer.store(1);
        wait_for(PATIENCE, || (records(&site, 1, 1) == RECORDS).then_some(()))
            .expect("periodic writeback needs no daemon");
        suspend_periodic_writeback(&site, 0);
        writer.store(2);
        site.nodes[0].operate(["sync", MODULE]);
        assert_eq!(records(&site, 1, 2), RECORDS);
        site.nodes[0].start_daemon();
        site.wait_roles(0);

        // The swap terminates the writer, because it uses the directory.
        writer.store(3);
        site.nodes[0].order("swap", serde_json::json!({}));
        site.wait_roles(1);
        assert_eq!(records(&site, 1, 3), RECORDS);
        writer.exit();
        wait_for_helpers(&site.nodes[0].host, 0);

        let mut writer = start_writer(&site, 1);
        suspend_periodic_writeback(&site, 1);
        writer.store(4);
        site.nodes[0].operate(["sync", MODULE]);
        site.power_off(1);
        site.nodes[0].wait_state("ALONE", SOON);
        assert_eq!(count_records(&site.nodes[0].all_seen()[1], 4), RECORDS);
        writer.exit();
    });
}
