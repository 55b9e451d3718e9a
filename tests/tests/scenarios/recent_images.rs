//! A node is restored from a disk image that no checkpoint has followed. Regression tests: no
//! activity log covered the later writes, so both nodes reported `uptodate` with different data.

use crate::LIMIT;
use crate::conflict_blocks::{MIB, Site, fill};
use std::fs::{self, File};
use std::sync::Arc;
use tests::engine::OutputEvent;
use tests::lab::{Lab, run_scenario};

const PRIMARY: usize = 0;
const SECONDARY: usize = 1;
/// An offset whose region is not marked in the image.
const CLEAN: u64 = 20 * MIB;
/// An offset whose region is marked in the image.
const DIRTY: u64 = 0;

#[derive(Clone, Copy)]
struct Case {
    ack: &'static str,
    /// The node that is restored.
    restored: usize,
    /// The offset of the write after the image.
    offset: u64,
    is_flushed: bool,
    /// Whether the engines are stopped, instead of losing power.
    stops_cleanly: bool,
}

const POWER_CUT: Case = Case {
    ack: "memory",
    restored: PRIMARY,
    offset: CLEAN,
    is_flushed: true,
    stops_cleanly: false,
};

fn start_site(lab: &Arc<Lab>, ack: &str) -> Site {
    Site::start_with_ack(
        lab,
        128,
        ack,
        |_| (),
        |dir| fill(&dir.join("db"), 0, 24 * MIB, 1),
    )
}

/// Restores a node and starts `source` as the primary. The copies must become equal, and the write
/// must survive in them or in a conflict copy.
fn check(name: &str, case: Case, source: usize) {
    run_scenario(&format!("image-{name}-{source}"), LIMIT, move |lab| {
        let mut site = start_site(lab, case.ack);
        let live = site.pair.mount_path().join("db");
        fill(&live, DIRTY, 4096, 2);
        let host = [&site.pair.a, &site.pair.b][case.restored];
        let image = site.disks[case.restored].read_live_image(host);
        fill(&live, case.offset, 4096, 3);
        if case.is_flushed {
            File::open(&live).expect("open").sync_all().expect("flush");
        }
        let expected = fs::read(&live).expect("read");
        if case.stops_cleanly {
            site.pair.primary.take().expect("a primary").stop();
            site.pair.secondary.take().expect("a secondary").stop();
        } else {
            site.cycle_power();
        }
        let host = [&site.pair.a, &site.pair.b][case.restored];
        let disk = &site.disks[case.restored];
        disk.unmount(host);
        disk.restore_image(&image);
        disk.mount(host);

        if source == SECONDARY {
            site.pair.swap_primary_and_secondary_hosts();
        }
        // Neither further marks nor a restart may hide the image.
        site.start_primary();
        let live = site.pair.mount_path().join("db");
        for offset in [4 * MIB, 12 * MIB] {
            fill(&live, offset, 4096, 1);
        }
        site.pair.primary.take().expect("a primary").stop();
        site.start_primary();
        site.pair.restart_secondary();

        let survivor = if source == case.restored {
            let copy = site.run_conflicts(&[])["conflict_copies"][0]["id"].take();
            let to = site.pair.b.dir.join("export");
            let id = copy.as_str().expect("a conflict copy");
            site.run_conflicts(&["export", id, &to.to_string_lossy()]);
            to.join("db")
        } else {
            live
        };
        assert!(fs::read(survivor).expect("read") == expected);
        site.pair.stop_and_compare();
    });
}

#[test]
fn restored_primary_is_compared_in_either_role() {
    check("primary", POWER_CUT, PRIMARY);
    check("primary", POWER_CUT, SECONDARY);
}

#[test]
fn write_that_only_the_kernel_flushed_is_found() {
    check(
        "unflushed",
        Case {
            is_flushed: false,
            ..POWER_CUT
        },
        SECONDARY,
    );
}

#[test]
fn write_to_a_marked_region_is_preserved_with_ack_disk() {
    check(
        "disk",
        Case {
            ack: "disk",
            offset: DIRTY,
            ..POWER_CUT
        },
        PRIMARY,
    );
}

#[test]
fn secondary_that_is_restored_after_a_clean_stop_is_compared_in_either_role() {
    let case = Case {
        restored: SECONDARY,
        stops_cleanly: true,
        ..POWER_CUT
    };
    check("secondary", case, PRIMARY);
    check("secondary", case, SECONDARY);
}

/// A process cannot be restored with its memory, so the secondary's record is advanced instead.
#[test]
fn primary_that_has_lost_acknowledgements_is_compared() {
    /// The position of the acknowledgement in the record, from `docs/internals/formats.md`.
    const ACKED: std::ops::Range<usize> = 20..28;
    run_scenario("image-memory", LIMIT, |lab| {
        let mut site = start_site(lab, "memory");
        let pair = &mut site.pair;
        let path = pair.replica_path().join(".understudy/peer-position");
        let read_acked = || {
            let record = fs::read(&path).expect("read");
            u64::from_le_bytes(record[ACKED].try_into().expect("eight bytes"))
        };
        let before = read_acked();
        // Only the first write moves the position.
        for value in 2..12 {
            fill(&pair.mount_path().join("db"), DIRTY, 4096, value);
        }
        pair.secondary.take().expect("a secondary").stop();
        assert!(read_acked() >= before + 9);

        let mut record = fs::read(&path).expect("read");
        record[ACKED].copy_from_slice(&(read_acked() + 100).to_le_bytes());
        fs::write(&path, record).expect("write");
        pair.primary.take().expect("a primary").stop();
        site.start_primary();
        site.pair.restart_secondary();
        assert!(site.run_conflicts(&[])["conflict_copies"][0]["id"].is_string());
        site.pair.stop_and_compare();
    });
}

#[test]
fn secondary_that_cannot_record_the_position_is_disconnected() {
    run_scenario("image-unrecorded", LIMIT, |lab| {
        let mut site = start_site(lab, "memory");
        let pair = &mut site.pair;
        pair.secondary.take().expect("a secondary").stop();
        let receive = pair.secondary_engine_command();
        pair.secondary = Some(
            receive
                .env("UNDERSTUDY_TEST_STEP", "peer-position:1:eio")
                .spawn(),
        );
        pair.secondary()
            .wait_for_event_since(0, "the second resync", LIMIT, |event| {
                matches!(event, OutputEvent::State { data, .. } if data == "uptodate")
                    && pair.primary().stderr().contains("peer-position")
            });
    });
}
