//! The durability matrix. Every [`Cell`] is checked in each `ack` mode, in a directory and in a
//! volume, against the loss of both page caches and against a failover.
//!
//! The cells that request no durability are the controls: their loss must be detected.

use crate::LIMIT;
use crate::rig::{Ack, Rig, Storage};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tests::durability::{Cell, Interface, Placement, Request, Writer};
use tests::lab::{Lab, run_scenario};
use tests::machines::{Kernel, run_volume_scenario_in_guest};

const SLOW: testbed::SlowSuite = testbed::SlowSuite {
    name: "durability of volumes",
    files: &[],
};
const SLOW_LIMIT: Duration = Duration::from_secs(1400);
/// The kernel may write the controls back at any time, in which case the check is repeated.
const ATTEMPTS: usize = 5;

/// Where a completed write is expected.
#[derive(Clone, Copy, Debug)]
enum Location {
    PrimaryDisk,
    SecondaryDisk,
    PromotedSecondary,
}

/// Returns true if `docs/guarantees.md` promises that a completed write of `cell` is at `location`.
fn is_promised(ack: Ack, storage: Storage, cell: Cell, location: Location) -> bool {
    let is_flushed = cell.request != Request::Nothing;
    let is_acknowledged = storage == Storage::Directory && cell.interface != Interface::Mapping;
    match (ack, location) {
        (Ack::Async, Location::SecondaryDisk | Location::PromotedSecondary) => false,
        (Ack::Disk, _) | (Ack::Memory, Location::PromotedSecondary) => {
            is_flushed || is_acknowledged
        }
        _ => is_flushed,
    }
}

fn list_lost_cells(writers: &[Writer], dir: &Path) -> Vec<Cell> {
    let lost = writers.iter().filter(|writer| !writer.is_stored_in(dir));
    lost.map(|writer| writer.cell).collect()
}

fn assert_none_was_promised(rig: &Rig, lost: &[Cell], location: Location) {
    let violations: Vec<_> = lost
        .iter()
        .filter(|cell| is_promised(rig.ack, rig.storage, **cell, location))
        .map(|cell| cell.file_name())
        .collect();
    assert!(
        violations.is_empty(),
        "{:?}, {:?}: {location:?} lacks {violations:#?}",
        rig.ack,
        rig.storage
    );
}

fn check_cache_loss(rig: &mut Rig, writers: &mut [Writer]) {
    // Any flush in a volume flushes its whole image, and would hide the fault of an earlier cell.
    // In a directory, the loss of the controls, which write first, shows that this did not happen.
    let batch_size = match rig.storage {
        Storage::Directory => writers.len(),
        Storage::Volume => 1,
    };
    for _ in 0..ATTEMPTS {
        let mut lost = [Vec::new(), Vec::new()];
        for batch in writers.chunks_mut(batch_size) {
            batch.iter_mut().for_each(Writer::write);
            let [on_primary, on_secondary] = rig.inspect_disks(|dir| list_lost_cells(batch, dir));
            lost[0].extend(on_primary);
            lost[1].extend(on_secondary);
        }
        assert_none_was_promised(rig, &lost[0], Location::PrimaryDisk);
        assert_none_was_promised(rig, &lost[1], Location::SecondaryDisk);
        let has_control = |lost: &Vec<Cell>| {
            lost.iter()
                .any(|cell| (cell.request, cell.interface) == (Request::Nothing, Interface::Pwrite))
        };
        if (rig.ack, rig.storage) == (Ack::Disk, Storage::Directory) || lost.iter().all(has_control)
        {
            return;
        }
    }
    panic!("the controls survived, so a missing flush would not be detected");
}

/// Every cell has completed a write before the link is cut, and attempts another one afterwards.
fn check_failover(rig: &mut Rig, writers: &mut [Writer]) {
    // The controls must not find the lag at its limit.
    rig.pair.flush_both_nodes();
    rig.cut_link();
    let (control, others) = writers.split_first_mut().expect("there are cells");
    let has_control = !is_promised(
        rig.ack,
        rig.storage,
        control.cell,
        Location::PromotedSecondary,
    );
    if has_control {
        control.write();
    } else {
        control.begin_write();
    }
    others.iter_mut().for_each(Writer::begin_write);
    rig.wait_for_lag_limit();
    let dir = rig.fail_over();
    for writer in writers.iter_mut() {
        writer.wait();
    }
    assert_none_was_promised(
        rig,
        &list_lost_cells(writers, &dir),
        Location::PromotedSecondary,
    );
    assert_eq!(writers[0].is_stored_in(&dir), !has_control, "the control");
}

type Check = fn(&mut Rig, &mut [Writer]);

fn check_cells(lab: &Arc<Lab>, ack: Ack, storage: Storage, checks: &[Check]) {
    // Together, the cells of both placements would exceed the kernel's limit of 64 pending direct
    // writes, so that some would never reach the engine while the link is cut.
    for placement in [Placement::Overwrite, Placement::Append] {
        let mut rig = Rig::create(lab, ack, storage).start();
        let mut writers = rig.start_writers(&Cell::list(placement));
        for check in checks {
            check(&mut rig, &mut writers);
        }
        // Let the processes exit concurrently.
        writers.iter_mut().for_each(Writer::close);
        drop(writers);
        rig.pair.primary.take().expect("it runs").stop();
    }
}

fn check_in_guest(ack: Ack, storage: Storage) {
    run_volume_scenario_in_guest(
        "durability",
        Kernel::Linux6_1,
        1536,
        SLOW_LIMIT,
        move |lab| {
            check_cells(lab, ack, storage, &[check_cache_loss, check_failover]);
        },
    );
}

macro_rules! test_each_mode {
    ($($name:ident: $ack:expr,)*) => {$(
        mod $name {
            use super::*;

            #[test]
            fn directory_keeps_promised_writes() {
                run_scenario("durability", LIMIT, |lab| {
                    check_cells(lab, $ack, Storage::Directory, &[check_cache_loss, check_failover]);
                });
            }

            /// The primary of a volume is killed only in a guest, whose kernel may hang.
            #[test]
            fn volume_keeps_promised_writes() {
                if SLOW.should_run() {
                    run_scenario("durability", SLOW_LIMIT, |lab| {
                        check_cells(lab, $ack, Storage::Volume, &[check_cache_loss]);
                    });
                }
            }

            #[test]
            fn directory_on_linux_6_1() {
                check_in_guest($ack, Storage::Directory);
            }

            #[test]
            fn volume_on_linux_6_1() {
                check_in_guest($ack, Storage::Volume);
            }
        }
    )*};
}

test_each_mode! {
    ack_disk: Ack::Disk,
    ack_memory: Ack::Memory,
    ack_fsync: Ack::Fsync,
    ack_async: Ack::Async,
}
