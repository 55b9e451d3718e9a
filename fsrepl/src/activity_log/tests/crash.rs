//! Crash consistency of the activity log. Random histories are interrupted by a simulated power cut
//! at every log write, with a random subset of the sectors of that write persisted.

use super::*;

#[derive(Clone, Debug)]
enum Step {
    /// Marks an object dirty and changes it. The fields select what is changed (content, directory
    /// entries or attributes), the object ID and the extent.
    Change(u8, u64, u64),
    /// Marks an object dirty and changes it, but the operation gets no sequence number until
    /// `FinishPending`.
    BeginPending(u64),
    FinishPending,
    /// All operations so far are durable on both nodes.
    Stable,
    /// All operations except the given number of most recent ones are durable on both nodes.
    Lagging(u64),
    EndEpoch,
    Alone,
    InSync,
}

fn step_strategy() -> impl Strategy<Value = Step> {
    prop_oneof![
        12 => (0u8..3, 1u64..120, 0u64..40).prop_map(|(a, o, e)| Step::Change(a, o, e)),
        3 => (1u64..120).prop_map(Step::BeginPending),
        2 => Just(Step::FinishPending),
        2 => Just(Step::Stable),
        1 => (1u64..20).prop_map(Step::Lagging),
        3 => Just(Step::EndEpoch),
        1 => Just(Step::Alone),
        1 => Just(Step::InSync),
    ]
}

/// A change that may differ between the replicas, so the log must report it as dirty. It was made
/// after `from` log writes, and became durable on both nodes (or was resynced) after `until` log
/// writes.
struct ExpectedDirty {
    key: RegionKey,
    seq: Option<Seq>,
    from: usize,
    until: Option<usize>,
}

struct Run {
    recorder: Recorder,
    expected: Vec<ExpectedDirty>,
}

/// Runs `steps` against a disk that records every write. The model of the required dirty regions is
/// independent of the log's slots and epochs.
fn run_steps_on_recording_disk(steps: &[Step], slots: usize, high_water: u64) -> Run {
    let (activity_log, recorder) = create_recording_log(slots, high_water);
    let (mut seq, mut in_sync, mut expected) = (0, true, Vec::<ExpectedDirty>::new());
    let mut in_flight: Vec<(LoggedOp<'_>, usize)> = Vec::new();
    let mut stable = 0;
    activity_log.set_in_sync(0);
    for step in steps {
        let settle = |expected: &mut Vec<ExpectedDirty>, stable: Seq| {
            let now = recorder.write_count();
            for d in expected
                .iter_mut()
                .filter(|d| d.until.is_none() && d.seq.is_some_and(|s| s <= stable))
            {
                d.until = Some(now);
            }
        };
        match step {
            Step::Change(aspect, object, extent) => {
                let op = activity_log.begin_op();
                let key = mark_aspect_dirty(&op, *aspect, *object, *extent);
                seq += 1;
                expected.push(ExpectedDirty {
                    key,
                    seq: Some(seq),
                    from: recorder.write_count(),
                    until: None,
                });
                op.finish(seq);
            }
            Step::BeginPending(object) => {
                let op = activity_log.begin_op();
                let key = mark_aspect_dirty(&op, 2, *object, 0);
                in_flight.push((op, expected.len()));
                expected.push(ExpectedDirty {
                    key,
                    seq: None,
                    from: recorder.write_count(),
                    until: None,
                });
            }
            Step::FinishPending => {
                if let Some((op, index)) = in_flight.pop() {
                    seq += 1;
                    expected[index].seq = Some(seq);
                    op.finish(seq);
                }
            }
            Step::Stable | Step::Lagging(_) => {
                let lag = if let Step::Lagging(n) = step { *n } else { 0 };
                stable = stable.max(seq.saturating_sub(lag));
                if in_sync {
                    settle(&mut expected, stable);
                    activity_log
                        .clear_regions_durable_up_to_seq(stable)
                        .unwrap();
                }
            }
            Step::EndEpoch => activity_log.end_epoch(ObjectId(high_water + seq % 40)),
            Step::Alone => {
                in_sync = false;
                activity_log.set_out_of_sync();
            }
            Step::InSync => {
                in_sync = true;
                activity_log.set_in_sync(seq);
            }
        }
    }
    drop(in_flight);
    Run { recorder, expected }
}

fn mark_aspect_dirty(op: &LoggedOp<'_>, aspect: u8, object: u64, extent: u64) -> RegionKey {
    let object = ObjectId(object);
    match aspect {
        0 => {
            op.mark_extent_dirty(object, extent * limits::ACTIVITY_LOG_EXTENT + 5, 10)
                .unwrap();
            RegionKey::for_extent(object, extent)
        }
        1 => {
            op.mark_entries_dirty(object).unwrap();
            RegionKey::for_object(Aspect::Entries, object)
        }
        _ => {
            op.mark_attrs_dirty(object).unwrap();
            RegionKey::for_object(Aspect::Attrs, object)
        }
    }
}

/// Simulates a power cut at every write, and returns an error for the first change that the
/// recovered log does not cover. The last `lost` writes before each cut are dropped although the
/// device acknowledged them.
fn check_all_power_cuts(run: &Run, lost: usize, seed: u64) -> Result<(), String> {
    let mut random = seed | 1;
    for cut in 0..=run.recorder.write_count() {
        let sectors = 8 * run.recorder.block_count_of_write(cut);
        for density in 0..4 {
            let blocks = run
                .recorder
                .build_crash_image(cut.saturating_sub(lost), || {
                    random = random
                        .wrapping_mul(6_364_136_223_846_793_005)
                        .wrapping_add(1);
                    density == 3 || (random >> 33) % 3 < density
                });
            check_recovery(run, cut, &blocks)?;
        }
        // Simulate a device that writes sequentially and stops at a block boundary.
        for persisted_sectors in (8..sectors).step_by(8) {
            let mut remaining = persisted_sectors + 1;
            let blocks = run
                .recorder
                .build_crash_image(cut.saturating_sub(lost), || {
                    remaining -= usize::from(remaining > 0);
                    remaining > 0
                });
            check_recovery(run, cut, &blocks)?;
        }
    }
    Ok(())
}

fn check_recovery(run: &Run, cut: usize, blocks: &[Block]) -> Result<(), String> {
    let recovered = Recovered::from_loaded(parse_log(blocks));
    if recovered.full_compare_reason.is_some() {
        return Err(format!("cut {cut}: the log was reported as corrupt"));
    }
    let due = |d: &&ExpectedDirty| d.from <= cut && d.until.is_none_or(|u| cut < u);
    match run
        .expected
        .iter()
        .filter(due)
        .find(|d| !recovered.dirty.covers(d.key))
    {
        Some(due) => Err(format!("cut {cut}: {:?} is not marked dirty", due.key)),
        None => Ok(()),
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(
        testbed::scale_case_count_to_test_tier(150) as u32
    ))]

    #[test]
    fn dirty_regions_survive_any_power_cut(
        steps in prop::collection::vec(step_strategy(), 1..250), slots in 16usize..80, seed: u64,
    ) {
        let run = run_steps_on_recording_disk(&steps, slots, 60);
        prop_assert_eq!(check_all_power_cuts(&run, 0, seed), Ok(()));
    }
}

#[test]
fn checker_detects_dropped_log_write() {
    let steps: Vec<_> = (0..50).map(|n| Step::Change(2, 1 + n, 0)).collect();
    let run = run_steps_on_recording_disk(&steps, 64, 60);
    assert_eq!(check_all_power_cuts(&run, 0, 7), Ok(()));
    assert!(
        check_all_power_cuts(&run, 1, 7).is_err(),
        "the test must detect a device that drops acknowledged writes"
    );
}

#[test]
fn dirty_regions_survive_power_cuts_across_ring_wraparound() {
    let mut steps = Vec::new();
    for n in 0..600 {
        steps.push(Step::Change((n % 3) as u8, 1 + n * 7 % 59, n % 40));
        if n % 9 == 0 {
            steps.extend([Step::Stable, Step::EndEpoch]);
        }
    }
    let run = run_steps_on_recording_disk(&steps, 200, 60);
    assert!(
        run.recorder.write_count() > 3 * record::ring_len(200),
        "{}",
        run.recorder.write_count()
    );
    assert_eq!(check_all_power_cuts(&run, 0, 11), Ok(()));
}

#[test]
fn interrupted_multi_record_write_is_not_reported_as_corruption() {
    let (activity_log, recorder) = create_recording_log(4096, crate::limits::MAX_OBJECT_ID);
    for n in 0..4096 {
        // Put neighbouring object IDs in distant slots. Each log record includes a copy of a range
        // of slots, and no single record may contain all slots of one group of IDs.
        mark_attrs_and_finish(&activity_log, 300 * (n * 1597 % 4096 + 1), 0);
    }
    let before = recorder.write_count();
    // The slot table is full, so marking one more object merges many regions and writes several
    // records at once.
    mark_attrs_and_finish(&activity_log, 7, 0);
    assert!(
        recorder.0.lock().writes[before..]
            .iter()
            .any(|(_, blocks)| blocks.len() > 1)
    );
    let expected = (0..4096)
        .map(|n| ExpectedDirty {
            key: attrs_key(300 * (n + 1)),
            seq: None,
            from: before,
            until: None,
        })
        .chain([ExpectedDirty {
            key: attrs_key(7),
            seq: None,
            from: recorder.write_count(),
            until: None,
        }])
        .collect();
    let mut run = Run { recorder, expected };
    let mut history = std::mem::take(&mut *run.recorder.0.lock());
    let rest = history.writes.split_off(before);
    assert!(rest.len() < 10);
    run.recorder.0.lock().writes = history.writes;
    run.recorder.0.lock().base = history.base;
    let base = run.recorder.build_crash_image(before, || true);
    *run.recorder.0.lock() = WriteHistory {
        base,
        writes: rest,
        ..WriteHistory::default()
    };
    run.expected.iter_mut().for_each(|d| d.from -= before);
    for seed in 0..8 {
        assert_eq!(check_all_power_cuts(&run, 0, seed), Ok(()));
    }
}
