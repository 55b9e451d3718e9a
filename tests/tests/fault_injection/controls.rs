//! Negative controls: shows that each checker of the fault injection detects the violation that it
//! exists for, first with real daemons, then with prepared histories.

use std::collections::BTreeSet;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;
use tests::fault_injection::check::AckMode::{Async, Disk, Fsync, Memory};
use tests::fault_injection::check::{
    Ack, AckMode, Exposure, Impact, Survivors, Violation, check_durability,
    check_previously_verified_records_remain, check_single_primary, discard_overwritten_records,
};
use tests::fault_injection::driver::{Arbiter, Driver, Options};
use tests::fault_injection::fault::{Fault, Partition, Role};
use tests::fault_injection::record::{
    Contents, Instance, RECORD_SIZE, Record, Storage, directory_for_fault_round,
    generate_record_content,
};
use tests::fault_injection::schedule::{Event, Step, generate_fault_round_steps};
use tests::lab::run_scenario;

const LIMIT: Duration = Duration::from_secs(600);

macro_rules! assert_reports {
    ($violations:expr, $pattern:pat) => {{
        let violations = &$violations;
        assert!(
            violations.iter().any(|one| matches!(one, $pattern)),
            "{} is not among {violations:?}",
            stringify!($pattern)
        );
    }};
}

fn make_step_that_awaits_write_ack(role: Role) -> Step {
    Step::Await(Event::Ack(role), Duration::from_secs(60))
}

#[test]
fn a_split_brain_without_a_witness_is_detected() {
    run_scenario("faults-split", LIMIT, |lab| {
        let options = Options {
            arbiter: Arbiter::None,
            ..Options::new(Memory, 0, 0)
        };
        let partition = Fault::Partition(Partition::Peers);
        let violations = Driver::start(lab, options).run_fault_round(&[
            Step::Inject(partition),
            make_step_that_awaits_write_ack(Role::Secondary),
            make_step_that_awaits_write_ack(Role::Primary),
            make_step_that_awaits_write_ack(Role::Secondary),
            Step::Heal(partition),
        ]);
        assert_reports!(violations, Violation::TwoPrimaries { .. });
        assert_reports!(violations, Violation::Lost(_));
    });
}

#[test]
fn change_that_no_point_has_saved_is_detected() {
    run_scenario("faults-unsaved", LIMIT, |lab| {
        let options = Options {
            has_points: true,
            ..Options::new(Memory, 0, 0)
        };
        let mut driver = Driver::start(lab, options);
        let live = driver.rig.site.nodes[0].mounted_dir();
        std::fs::write(live.join("witness"), "the content at the point").unwrap();
        assert!(driver.run_fault_round(&[]).is_empty());
        assert_eq!(driver.points.comparisons, 1);

        let replica = &driver.rig.replica_paths(1)[0];
        tests::files::corrupt_file_preserving_mtime(&replica.join("witness"), 3);
        assert_reports!(driver.points.compare(&driver.rig), Violation::WrongPoint(_));
    });
}

/// Runs with `ack = "memory"` but checks the guarantee of `ack = "disk"`, which must fail. This
/// also shows that a simulated power cut really loses unflushed data.
#[test]
fn records_lost_when_both_nodes_lose_power_are_detected() {
    run_scenario("faults-blackout", LIMIT, |lab| {
        let options = Options {
            promised_ack: Disk,
            ..Options::new(Memory, 0, 0)
        };
        let mut driver = Driver::start(lab, options);
        let blackout = Fault::Blackout {
            boots_first: Role::Primary,
        };
        // Try several times, because a checkpoint just before both nodes lose power can have
        // flushed everything.
        let violations = (0..5)
            .map(|_| driver.run_fault_round(&[Step::Inject(blackout), Step::Heal(blackout)]))
            .find(|violations| !violations.is_empty())
            .unwrap_or_default();
        assert_reports!(violations, Violation::Lost(_));
    });
}

#[test]
fn a_damaged_replica_and_a_failed_recovery_are_detected() {
    run_scenario("faults-damage", LIMIT, |lab| {
        let mut driver = Driver::start(lab, Options::new(Memory, 0, 0));
        let violations = driver.run_fault_round(&[]);
        assert!(violations.is_empty(), "{violations:?}");

        let replica = &driver.rig.replica_paths(driver.rig.primary)[0];
        let path = directory_for_fault_round(replica, 1).join("log-1");
        let log = File::options().write(true).open(path).unwrap();
        let modified = log.metadata().unwrap().modified().unwrap();
        log.write_all_at(b"damage", 100).unwrap();
        log.set_modified(modified).unwrap();
        drop(log);
        let violations = driver.run_fault_round(&[]);
        assert_reports!(violations, Violation::TreesDiffer(_));
        assert_reports!(violations, Violation::Corrupt(_));
        assert_reports!(violations, Violation::LostLater(_));

        driver.options.recovery_timeout = Duration::from_secs(1);
        let violations = driver.run_fault_round(&[Step::Inject(Fault::PowerCut(Role::Secondary))]);
        assert_reports!(violations, Violation::NotRecovered(_));
    });
}

/// Returns an unflushed record of `node` that was sent at second `id` and acknowledged at once.
fn unflushed_ack(id: u64, node: char) -> Ack {
    Ack {
        record: Record {
            id,
            round: 1,
            directory: 0,
            storage: Storage::Log(0),
            flush: false,
        },
        instance: Instance {
            node,
            nonce: 0,
            backup: None,
        },
        sent: Duration::from_secs(id),
        received: Duration::from_secs(id) + Duration::from_millis(1),
    }
}

fn mark_flushed(mut ack: Ack) -> Ack {
    ack.record.flush = true;
    ack
}

fn contents_with_record_ids(ids: &[u64]) -> Contents {
    Contents {
        ids: ids.iter().copied().collect(),
        corrupt: Vec::new(),
    }
}

/// Checks that the acknowledged records `acks` were durable enough, given that faults with
/// `impacts` hit an in-sync pair at second 10.
fn check_durability_after_faults(
    mode: AckMode,
    acks: &[Ack],
    impacts: &[Impact],
    live: &[u64],
) -> Vec<Violation> {
    let mut exposure = Exposure::default();
    for &impact in impacts {
        exposure.record_fault(impact, Duration::from_secs(10), true);
    }
    let survivors = Survivors {
        live: contents_with_record_ids(live),
        preserved: Contents::default(),
    };
    check_durability(mode, acks, &exposure, &survivors)
}

#[test]
fn unflushed_record_may_be_lost_only_if_ack_mode_permits() {
    use Impact::{Abrupt, CacheLoss, DoubleCacheLoss, Harmless, Orderly};
    let cases: [(&[Impact], &[AckMode]); 7] = [
        (&[Harmless, Orderly], &[]),
        (&[Abrupt], &[Fsync, Async]),
        (&[Harmless, CacheLoss], &[Fsync, Async]),
        (&[CacheLoss, Abrupt], &[Fsync, Async]),
        (&[Abrupt, CacheLoss], &[Fsync, Async, Memory]),
        (&[CacheLoss, CacheLoss], &[Fsync, Async, Memory]),
        (&[DoubleCacheLoss], &[Fsync, Async, Memory]),
    ];
    for (impacts, permitted) in cases {
        for mode in [Fsync, Memory, Disk, Async] {
            let is_accepted =
                check_durability_after_faults(mode, &[unflushed_ack(1, 'a')], impacts, &[])
                    .is_empty();
            assert_eq!(
                is_accepted,
                permitted.contains(&mode),
                "{mode:?} {impacts:?}"
            );
        }
    }
    let after_the_fault = [unflushed_ack(11, 'a')];
    assert_reports!(
        check_durability_after_faults(Memory, &after_the_fault, &[DoubleCacheLoss], &[]),
        Violation::Lost(_)
    );
}

#[test]
fn checker_requires_all_writes_before_a_files_flush_to_survive() {
    let impacts = [Impact::DoubleCacheLoss];
    let mut acks = [unflushed_ack(1, 'a'), mark_flushed(unflushed_ack(2, 'a'))];
    for mode in [Fsync, Memory, Disk] {
        assert_reports!(
            check_durability_after_faults(mode, &acks, &impacts, &[1]),
            Violation::Lost(_)
        );
        assert_reports!(
            check_durability_after_faults(mode, &acks, &impacts, &[2]),
            Violation::Lost(_)
        );
    }
    acks[0].record.storage = Storage::Log(1);
    assert!(check_durability_after_faults(Fsync, &acks, &impacts, &[2]).is_empty());
}

#[test]
fn checker_permits_losing_only_a_primarys_latest_writes() {
    let acks = [
        unflushed_ack(1, 'a'),
        unflushed_ack(2, 'a'),
        unflushed_ack(3, 'b'),
    ];
    for mode in [Fsync, Async] {
        assert!(check_durability_after_faults(mode, &acks, &[Impact::Abrupt], &[1, 3]).is_empty());
        assert_reports!(
            check_durability_after_faults(mode, &acks, &[Impact::Abrupt], &[2, 3]),
            Violation::NotAPrefix { .. }
        );
    }
}

#[test]
fn async_ack_mode_must_preserve_flushed_record_in_conflict_copy() {
    let acks = [mark_flushed(unflushed_ack(1, 'a'))];
    let mut exposure = Exposure::default();
    exposure.record_fault(Impact::CacheLoss, Duration::from_secs(10), true);
    let mut survivors = Survivors::default();
    assert_reports!(
        check_durability(Async, &acks, &exposure, &survivors),
        Violation::NotPreserved(_)
    );
    survivors.preserved = contents_with_record_ids(&[1]);
    assert!(check_durability(Async, &acks, &exposure, &survivors).is_empty());
    assert_reports!(
        check_durability(Fsync, &acks, &exposure, &survivors),
        Violation::Lost(_)
    );
    assert_reports!(
        check_previously_verified_records_remain(&acks, &survivors.live),
        Violation::LostLater(_)
    );
}

#[test]
fn checker_distinguishes_two_primaries_from_a_delayed_ack() {
    let mut acks = [
        unflushed_ack(1, 'a'),
        unflushed_ack(3, 'b'),
        unflushed_ack(4, 'a'),
    ];
    assert_reports!(
        check_single_primary(Memory, &acks),
        Violation::TwoPrimaries { .. }
    );
    assert!(check_single_primary(Fsync, &acks).is_empty());
    assert_reports!(
        check_single_primary(Fsync, &acks.map(mark_flushed)),
        Violation::TwoPrimaries { .. }
    );
    acks[2].sent = Duration::from_secs(2);
    assert!(check_single_primary(Memory, &acks).is_empty());
}

#[test]
fn record_parser_accepts_zeros_but_not_damaged_records() {
    let mut damaged = generate_record_content(2);
    damaged[RECORD_SIZE - 1] ^= 1;
    let mut found = Contents::default();
    let log = [generate_record_content(1), vec![0; RECORD_SIZE], damaged].concat();
    found.add_records_from_file(Path::new("log"), &log);
    assert_eq!(found.ids, BTreeSet::from([1]));
    assert_eq!(found.corrupt, ["log at 1024"]);
}

#[test]
fn fault_schedules_are_repeatable_undo_their_faults_and_cover_every_kind() {
    let mut kinds = BTreeSet::new();
    for round in 0..500 {
        let steps = generate_fault_round_steps(7, round, 3);
        assert_eq!(steps, generate_fault_round_steps(7, round, 3));
        assert_ne!(steps, generate_fault_round_steps(8, round, 3));
        let mut active = Vec::new();
        for step in steps {
            match step {
                Step::Inject(fault) => {
                    assert!(!active.contains(&fault));
                    kinds.insert(fault.kind());
                    active.push(fault);
                }
                Step::Heal(fault) => active.retain(|&other| other != fault),
                _ => {}
            }
        }
        assert_eq!(active, []);
    }
    assert_eq!(kinds.len(), 22, "{kinds:?}");
}

#[test]
fn only_a_later_complete_restore_excuses_a_record() {
    let mut acks = [Some(1), Some(2), Some(3), None]
        .map(|backup| {
            let mut ack = unflushed_ack(1, 'a');
            ack.instance.backup = backup;
            ack
        })
        .to_vec();
    let violations = discard_overwritten_records(&mut acks, Some(2));
    assert!(matches!(violations[..], [Violation::IncompleteRestore(_)]));
    assert_eq!(
        Vec::from_iter(acks.iter().map(|ack| ack.instance.backup)),
        [Some(2), Some(3), None]
    );
}

#[test]
fn gap_is_permitted_only_if_the_primary_resumes_after_a_second_fault_with_ack_fsync() {
    let is_permitted = |mode, missing: Ack, impacts: &[Impact], successor| {
        let mut next = unflushed_ack(20, successor);
        next.instance.nonce = 1;
        let acks = [missing, unflushed_ack(2, 'a'), next];
        check_durability_after_faults(mode, &acks, impacts, &[2, 20]).is_empty()
    };
    let (missing, faults) = (unflushed_ack(1, 'a'), [Impact::CacheLoss, Impact::Abrupt]);
    assert!(is_permitted(Fsync, missing, &faults, 'a'));
    assert!(!is_permitted(Fsync, missing, &faults, 'b'));
    assert!(!is_permitted(Fsync, missing, &faults[..1], 'a'));
    assert!(!is_permitted(Fsync, missing, &faults[1..], 'a'));
    assert!(!is_permitted(Fsync, mark_flushed(missing), &faults, 'a'));
    assert!(!is_permitted(Memory, missing, &faults, 'a'));
}
