//! Simulated scenarios with a failed disk, engine or client network, with the `lan` timings.

use cluster_core::failover::Phase::{self, Alone, Prim, Second, Waiting};
use cluster_core::quorum::QuorumKind;
use tests::sim::{Defects, DiskFailure, Fault, Ms, Rule, Transcript};

const FOREVER: Ms = 10_000_000;
const QUORUM_KINDS: [QuorumKind; 3] = [
    QuorumKind::None,
    QuorumKind::Tiebreaker,
    QuorumKind::Witness,
];
const IO_ERRORS: DiskFailure = DiskFailure {
    hangs: false,
    loses_cache: false,
    affects_state_directory: false,
};
const HANG: DiskFailure = DiskFailure {
    hangs: true,
    ..IO_ERRORS
};

fn disk_fault(node: usize, failure: DiskFailure, length: Ms) -> Fault {
    Fault::DiskFails {
        node,
        failure,
        length,
    }
}

fn partition(length: Ms) -> Fault {
    Fault::Cut {
        networks: 3,
        directions: 3,
        length,
    }
}

#[track_caller]
fn assert_phases(run: &Transcript, expected: [Phase; 2]) {
    assert!(
        run.has_no_violations() && run.phases() == expected.map(Some),
        "{}",
        run.render_text(&format!("expected {expected:?}"))
    );
}

#[test]
fn primary_with_failed_disk_hands_over_and_rejoins() {
    let cache_loss = DiskFailure {
        loses_cache: true,
        ..IO_ERRORS
    };
    for kind in QUORUM_KINDS {
        for failure in [IO_ERRORS, HANG, cache_loss] {
            let mut run = Transcript::new(kind);
            run.inject_fault(disk_fault(0, failure, 20_000));
            assert_phases(run.advance_time(19_000), [Waiting, Alone]);
            assert_phases(run.advance_time(8_000), [Second, Prim]);
        }
    }
}

#[test]
fn disk_stall_below_the_timeout_causes_no_handover() {
    let mut run = Transcript::new(QuorumKind::Witness);
    run.inject_fault(disk_fault(0, HANG, 8_000));
    assert_phases(run.advance_time(20_000), [Prim, Second]);
}

#[test]
fn unrecorded_resignation_promotes_nothing_without_a_witness() {
    let failure = DiskFailure {
        affects_state_directory: true,
        ..IO_ERRORS
    };
    for kind in [QuorumKind::None, QuorumKind::Tiebreaker] {
        let mut run = Transcript::new(kind);
        run.inject_fault(disk_fault(0, failure, FOREVER));
        assert_phases(run.advance_time(15_000), [Waiting, Waiting]);
    }
}

#[test]
fn old_primary_waits_after_a_reboot_without_the_witness() {
    let mut run = Transcript::new(QuorumKind::Witness);
    run.inject_fault(disk_fault(0, IO_ERRORS, 9_000));
    assert_phases(run.advance_time(6_000), [Waiting, Alone]);
    run.inject_fault(Fault::QuorumHostOff {
        blank: false,
        length: FOREVER,
    })
    .inject_fault(partition(14_000))
    .inject_fault(Fault::PowerOff {
        node: 0,
        loses_unflushed: true,
        roll_back: false,
        downtime: 1_000,
    });
    assert_phases(run.advance_time(13_000), [Waiting, Alone]);
    assert_phases(run.advance_time(10_000), [Second, Prim]);
}

#[test]
fn hang_of_both_disks_does_not_move_the_module() {
    for kind in QUORUM_KINDS {
        let mut run = Transcript::new(kind);
        run.inject_fault(disk_fault(0, HANG, 20_000))
            .inject_fault(disk_fault(1, HANG, 20_500));
        assert_phases(run.advance_time(35_000), [Prim, Second]);
    }
}

#[test]
fn primary_with_hung_engine_or_failed_client_network_hands_over() {
    let (node, length) = (0, FOREVER);
    for kind in QUORUM_KINDS {
        for fault in [
            Fault::EngineHangs { node, length },
            Fault::ClientNetworkFails { node, length },
        ] {
            let mut run = Transcript::new(kind);
            assert_phases(run.inject_fault(fault).advance_time(15_000), [Second, Prim]);
        }
    }
}

/// The new primary cannot inform the witness, so only the record in the state directory keeps the
/// old primary from starting again during a partition.
#[test]
fn simulator_detects_forgotten_deferred_record() {
    let run_scenario = |forgets_deferred_outdate| {
        let defects = Defects {
            forgets_deferred_outdate,
            ..Defects::default()
        };
        let mut run = Transcript::with_defects(QuorumKind::Witness, defects);
        run.inject_fault(Fault::CutQuorum {
            nodes: 2,
            directions: 3,
            length: FOREVER,
        })
        .inject_fault(disk_fault(0, IO_ERRORS, 12_000));
        assert_phases(run.advance_time(8_000), [Waiting, Alone]);
        run.inject_fault(partition(FOREVER)).advance_time(20_000);
        run
    };
    assert_phases(&run_scenario(false), [Waiting, Alone]);
    let faulty = run_scenario(true);
    assert_eq!(
        faulty.violated_rule(),
        Some(Rule::Stale),
        "{}",
        faulty.render_text("the record is forgotten")
    );
}

fn damage(node: usize, is_damaged: bool) -> Fault {
    Fault::DiskDamage { node, is_damaged }
}

/// Asserts that the nodes reach the `expected` phases, and keep them for longer than a failback
/// takes.
#[track_caller]
fn assert_stable_phases(run: &mut Transcript, expected: [Phase; 2]) {
    run.advance_time(30_000);
    for _ in 0..300 {
        assert_phases(run.advance_time(500), expected);
    }
}

#[test]
fn module_avoids_a_damaged_disk_without_moving_back_and_forth() {
    let reboot = |node| Fault::PowerOff {
        node,
        loses_unflushed: true,
        roll_back: false,
        downtime: 10_000,
    };
    for kind in QUORUM_KINDS {
        let mut run = Transcript::with_failback(kind);
        assert_stable_phases(run.inject_fault(damage(0, true)), [Second, Prim]);
        assert_stable_phases(run.inject_fault(reboot(0)), [Second, Prim]);
        run.inject_fault(reboot(1)).advance_time(8_000);
        assert_eq!(run.phases(), [Some(Alone), None]);
        assert_stable_phases(&mut run, [Second, Prim]);
        assert_stable_phases(run.inject_fault(damage(1, true)), [Second, Prim]);
        run.inject_fault(damage(1, false)).advance_time(1_000);
        run.inject_fault(damage(0, false)).advance_time(60_000);
        assert_stable_phases(&mut run, [Prim, Second]);
    }
}
