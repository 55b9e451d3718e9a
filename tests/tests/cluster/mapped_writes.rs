//! Unflushed stores to shared mappings in a module with two directories: `understudy sync`
//! replicates them with and without a daemon, and they survive a switchover.

use crate::SCENARIO_TIMEOUT;
use rustix::process::Signal;
use tests::cluster::{MODULE, REACTION_TIMEOUT, Setup, Site};
use tests::engine::{DEFAULT_TIMEOUT, poll_until_some};
use tests::hosts::send_signal;
use tests::lab::run_scenario;
use tests::mapping::{
    MappedWriter, RECORDS, count_records_filled_with_byte, wait_for_writeback_helpers,
};

/// Starts a writer that maps files in the module's second directory, which a flush of only the
/// first directory would miss.
fn start_writer(site: &Site, node: usize) -> MappedWriter {
    MappedWriter::start(&site.nodes[node].host, &site.nodes[node].data[1])
}

fn count_mmap_records_in_backing_dir(site: &Site, node: usize, value: u8) -> usize {
    count_records_filled_with_byte(&site.nodes[node].backing_dirs()[1], value)
}

fn suspend_periodic_writeback(site: &Site, node: usize) {
    for helper in wait_for_writeback_helpers(&site.nodes[node].host, 2) {
        send_signal(helper, Signal::STOP);
    }
}

#[test]
fn mmap_writes_survive_a_switchover_and_a_host_loss() {
    run_scenario("c-mapped", SCENARIO_TIMEOUT, |lab| {
        let setup = Setup {
            directories: 2,
            ack: "fsync",
            ..Setup::default()
        };
        let mut site = Site::start_in_sync(lab, setup);
        let mut writer = start_writer(&site, 0);

        site.nodes[0].stop_daemon();
        writer.fill_mapped_records_with_byte(1);
        poll_until_some(DEFAULT_TIMEOUT, || {
            (count_mmap_records_in_backing_dir(&site, 1, 1) == RECORDS).then_some(())
        })
        .expect("periodic writeback needs no daemon");
        suspend_periodic_writeback(&site, 0);
        writer.fill_mapped_records_with_byte(2);
        site.nodes[0].run_cli(["sync", MODULE]);
        assert_eq!(count_mmap_records_in_backing_dir(&site, 1, 2), RECORDS);
        site.nodes[0].start_daemon();
        site.wait_in_sync_with_primary(0);

        // The switchover terminates the writer process, because it uses the replicated directory.
        writer.fill_mapped_records_with_byte(3);
        site.nodes[0].send_module_request("swap", serde_json::json!({}));
        site.wait_in_sync_with_primary(1);
        assert_eq!(count_mmap_records_in_backing_dir(&site, 1, 3), RECORDS);
        writer.exit();
        wait_for_writeback_helpers(&site.nodes[0].host, 0);

        let mut writer = start_writer(&site, 1);
        suspend_periodic_writeback(&site, 1);
        writer.fill_mapped_records_with_byte(4);
        site.nodes[0].run_cli(["sync", MODULE]);
        site.power_off(1);
        site.nodes[0].wait_state("ALONE", REACTION_TIMEOUT);
        assert_eq!(
            count_records_filled_with_byte(&site.nodes[0].mounted_dirs()[1], 4),
            RECORDS
        );
        writer.exit();
    });
}
