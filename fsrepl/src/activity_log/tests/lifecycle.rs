//! Simulates the lifecycle of an activity log across several runs on a disk that loses unflushed
//! data.
//!
//! Each case mixes random operations, checkpoints, failed writes, and power cuts between and during
//! writes. The model tracks the changes that may differ between the two replicas, and is
//! independent of the log's slots, epochs and records.

use super::disk::{SeededRng, SimDisk, SkippedFlush, split_into_blocks};
use super::*;

/// The number of cases in the full test tier. `UNDERSTUDY_SOAK=N` multiplies it by N.
const FULL_TIER_CASES: u64 = 2000;
/// The seed used when `UNDERSTUDY_SEED` is not set. It is fixed so that failures are reproducible.
const DEFAULT_SEED: u64 = 20_261_123;

/// A change that the peer may lack, so the log must report it as dirty.
struct ExpectedDirty {
    key: RegionKey,
    /// The ID of the operation that made the change.
    op: u64,
    /// The sequence number, or `None` until one is assigned.
    seq: Option<Seq>,
}

#[derive(Default)]
struct Model {
    expected: Vec<ExpectedDirty>,
    /// The superblock notes that recovery may return: the last one written successfully, and all
    /// that were attempted after it.
    notes: Vec<Vec<u8>>,
    violation: Option<String>,
    checks: u64,
}

impl Model {
    fn check_recovery(&mut self, phase: &str, recovered: &Recovered) {
        self.checks += 1;
        let problem = if let Some(reason) = recovered.full_compare_reason {
            Some(format!("the log was reported as corrupt: {reason}"))
        } else if let Some(change) = self
            .expected
            .iter()
            .find(|change| !recovered.dirty.covers(change.key))
        {
            Some(format!(
                "{:?} is not marked dirty (ID high-water mark {:?})",
                change.key, recovered.id_high_water
            ))
        } else if !self.notes.contains(&recovered.note) {
            Some("the recovered note is not one of the expected notes".to_owned())
        } else {
            None
        };
        if let Some(reason) = problem {
            self.violation.get_or_insert(format!("{phase}: {reason}"));
        }
    }

    /// Removes the changes up to sequence number `stable`, which are durable on both nodes.
    fn remove_durable_changes(&mut self, stable: Seq) {
        self.expected
            .retain(|change| change.seq.is_none_or(|seq| seq > stable));
    }
}

struct Simulation {
    model: Arc<Mutex<Model>>,
    rng: SeededRng,
    seq: Seq,
    stable: Seq,
    in_sync: bool,
    highest_id: u64,
    ops: u64,
    /// True if the last run shut down cleanly with nothing left to resync.
    ended_in_sync: bool,
}

/// Runs one case. Returns the first violation, if any, and the number of recoveries checked.
fn run_seeded_crash_case(
    seed: u64,
    skipped_flush: Option<SkippedFlush>,
    sample_interval: u64,
) -> (Option<String>, u64) {
    let mut rng = SeededRng::new(seed);
    // Usually use so few slots that dirty regions are coarsened constantly, and occasionally so
    // many that log writes become long.
    let slots = if rng.chance_one_in(8) {
        100 + rng.next_below(300)
    } else {
        16 + rng.next_below(64)
    };
    let limits = Limits {
        slots: slots as usize,
    };
    let model = Arc::new(Mutex::new(Model {
        notes: vec![Vec::new()],
        ..Model::default()
    }));
    let ids = if rng.chance_one_in(4) { 9000 } else { 200 };
    let highest_id = 40 + rng.next_below(ids);
    let mut log = build_empty_log(limits, highest_id);
    let mut simulation = Simulation {
        model: model.clone(),
        rng,
        seq: 0,
        stable: 0,
        in_sync: false,
        highest_id,
        ops: 0,
        ended_in_sync: true,
    };
    for _ in 0..1 + simulation.rng.next_below(4) {
        log = simulation.simulate_log_lifecycle(log, limits, skipped_flush, sample_interval);
        let model = model.lock();
        if model.violation.is_some() {
            break;
        }
    }
    let mut model = model.lock();
    (model.violation.take(), model.checks)
}

/// Returns a log file without dirty regions, like that of a node that is in sync.
fn build_empty_log(limits: Limits, high_water: u64) -> Option<Vec<u8>> {
    let (_, mut log) = ActivityLog::build_in_memory(
        limits.slot_count(),
        &DirtySet::new([], ObjectId(high_water)),
        Vec::new(),
    );
    Some(
        log.build_initial_blocks()
            .iter()
            .flat_map(|block| block.0)
            .collect(),
    )
}

impl Simulation {
    /// Simulates one run, from opening the log to a power cut or a clean shutdown. Returns the log
    /// file that is then on disk.
    fn simulate_log_lifecycle(
        &mut self,
        log: Option<Vec<u8>>,
        limits: Limits,
        skipped_flush: Option<SkippedFlush>,
        sample_interval: u64,
    ) -> Option<Vec<u8>> {
        let recovered = split_into_blocks(log.clone()).and_then(|blocks| parse_log(&blocks));
        let recovered = Recovered::from_loaded(recovered);
        self.model.lock().check_recovery("at startup", &recovered);
        if self.ended_in_sync
            && !(recovered.dirty.is_empty() && recovered.id_high_water.0 >= self.highest_id)
        {
            self.model
                .lock()
                .violation
                .get_or_insert("a clean, in-sync shutdown left dirty regions".to_owned());
        }
        self.model.lock().notes = vec![recovered.note];
        let disk = SimDisk::new(log, self.rng.clone());
        self.rng.next_u64();
        let shared_model = self.model.clone();
        let checker = move |log: Result<Vec<Block>, LogLoadError>| {
            let recovered = Recovered::from_loaded(log.and_then(|blocks| parse_log(&blocks)));
            shared_model
                .lock()
                .check_recovery("during a disk call", &recovered);
        };
        {
            let mut state = disk.0.lock();
            state.checker = Some((Box::new(checker), sample_interval));
            state.skipped_flush = skipped_flush;
            state.calls_until_power_cut =
                self.rng.chance_one_in(2).then(|| self.rng.next_below(60));
        }
        (self.seq, self.stable, self.in_sync) = (0, 0, false);
        // Sequence numbers restart. Changes left by an earlier run are repaired by a resync in this
        // run.
        self.model
            .lock()
            .expected
            .iter_mut()
            .for_each(|change| change.seq = Some(0));
        if let Ok((activity_log, _)) = ActivityLog::open_in(&disk, limits) {
            self.ended_in_sync = false;
            self.run_workload(&activity_log, &disk);
        }
        disk.crash_image()
    }

    fn run_workload(&mut self, activity_log: &ActivityLog, disk: &SimDisk) {
        let mut in_flight = Vec::new();
        for _ in 0..self.rng.next_below(120) {
            if disk.is_powered_off() {
                break;
            }
            self.run_random_step(activity_log, disk, &mut in_flight);
            let dirty = activity_log.dirty_regions();
            let mut model = self.model.lock();
            if let Some(change) = model
                .expected
                .iter()
                .find(|change| !dirty.covers(change.key))
            {
                let reason = format!("{:?} is not marked dirty in memory", change.key);
                model.violation.get_or_insert(reason);
            }
        }
        in_flight.into_iter().for_each(|op| self.finish_change(op));
        if !disk.is_powered_off() && self.rng.chance_one_in(2) {
            self.close_log(activity_log, disk);
        }
    }

    fn run_random_step<'a>(
        &mut self,
        activity_log: &'a ActivityLog,
        disk: &SimDisk,
        in_flight: &mut Vec<(LoggedOp<'a>, u64)>,
    ) {
        match self.rng.next_below(41) {
            0..=19 => {
                if let Some(op) = self.begin_change(activity_log) {
                    self.finish_change(op);
                }
            }
            20..=22 => in_flight.extend(self.begin_change(activity_log)),
            23..=24 if !in_flight.is_empty() => {
                let op = in_flight.remove(self.rng.next_below(in_flight.len() as u64) as usize);
                self.finish_change(op);
            }
            25..=28 => {
                let lag = if self.rng.chance_one_in(3) {
                    self.rng.next_below(20)
                } else {
                    0
                };
                self.stable = self.stable.max(self.seq.saturating_sub(lag));
                if self.in_sync {
                    self.model.lock().remove_durable_changes(self.stable);
                }
                let _ = activity_log.clear_regions_durable_up_to_seq(self.stable);
            }
            29..=31 => activity_log.end_epoch(ObjectId(self.highest_id)),
            32 => {
                self.in_sync = false;
                activity_log.set_out_of_sync();
            }
            33 | 34 => {
                self.in_sync = true;
                let at = self.seq;
                self.model
                    .lock()
                    .expected
                    .iter_mut()
                    .for_each(|change| change.seq = change.seq.map(|seq| seq.max(at)));
                activity_log.set_in_sync(at);
            }
            35 | 36 => self.highest_id += 1 + self.rng.next_below(30),
            37 => {
                let note: Vec<u8> = (0..self.rng.next_below(300))
                    .map(|_| self.rng.next_u64() as u8)
                    .collect();
                self.model.lock().notes.push(note.clone());
                if activity_log.set_superblock_note(&note).is_ok() {
                    self.model.lock().notes = vec![note];
                }
            }
            38 => disk.0.lock().fail_next_write = true,
            39 if in_flight.is_empty() => {
                // The node has been a secondary and is now identical to its peer.
                (self.in_sync, self.stable) = (false, self.seq);
                activity_log.set_out_of_sync();
                self.model.lock().expected.clear();
                let _ = activity_log.clear_all(ObjectId(self.highest_id));
            }
            _ => {}
        }
    }

    /// Marks random objects and records the change in the model. Returns the operation, which has
    /// no sequence number yet, or `None` if marking failed.
    fn begin_change<'a>(&mut self, activity_log: &'a ActivityLog) -> Option<(LoggedOp<'a>, u64)> {
        let op = activity_log.begin_op();
        let mut keys = Vec::new();
        for _ in 0..1 + self.rng.next_below(3) {
            let object = ObjectId(1 + self.rng.next_below(self.highest_id));
            let (key, marked) = match self.rng.next_below(3) {
                0 => {
                    let extent = self.rng.next_below(6);
                    (
                        RegionKey::for_extent(object, extent),
                        op.mark_extent_dirty(object, extent * limits::ACTIVITY_LOG_EXTENT + 5, 10),
                    )
                }
                1 => (
                    RegionKey::for_object(Aspect::Entries, object),
                    op.mark_entries_dirty(object),
                ),
                _ => (attrs_key(object.0), op.mark_attrs_dirty(object)),
            };
            marked.ok()?;
            keys.push(key);
        }
        self.ops += 1;
        let number = self.ops;
        self.model
            .lock()
            .expected
            .extend(keys.into_iter().map(|key| ExpectedDirty {
                key,
                op: number,
                seq: None,
            }));
        Some((op, number))
    }

    fn finish_change(&mut self, (op, number): (LoggedOp<'_>, u64)) {
        self.seq += 1;
        let seq = self.seq;
        self.model
            .lock()
            .expected
            .iter_mut()
            .filter(|change| change.op == number)
            .for_each(|change| change.seq = Some(seq));
        op.finish(seq);
    }

    fn close_log(&mut self, activity_log: &ActivityLog, disk: &SimDisk) {
        let stable = if self.rng.chance_one_in(3) {
            self.stable
        } else {
            self.seq
        };
        if self.in_sync {
            self.model.lock().remove_durable_changes(stable);
        }
        let closed = activity_log.close_clean(stable, ObjectId(self.highest_id));
        let fully_durable = self.in_sync && stable >= self.seq;
        self.ended_in_sync = closed.is_ok() && fully_durable && !disk.is_powered_off();
        if self.ended_in_sync {
            assert!(self.model.lock().expected.is_empty());
        }
    }
}

fn choose_seed() -> u64 {
    let seed = match std::env::var("UNDERSTUDY_SEED").as_deref() {
        Err(_) => DEFAULT_SEED,
        Ok("random") => std::time::UNIX_EPOCH.elapsed().unwrap().as_nanos() as u64,
        Ok(number) => number.parse().unwrap(),
    };
    eprintln!("activity log lifecycle: repeat with UNDERSTUDY_SEED={seed}");
    seed
}

/// Runs `count` cases on all CPUs, with consecutive seeds starting at `first`. Returns the seed and
/// message of the first failure, and the number of recoveries checked.
fn run_crash_cases_in_parallel(
    first: u64,
    count: u64,
    skipped_flush: Option<SkippedFlush>,
    sample_interval: u64,
) -> (Option<(u64, String)>, u64) {
    let threads = std::thread::available_parallelism().map_or(1, |n| n.get() as u64);
    let failure = Mutex::new(None);
    let checks = AtomicU64::new(0);
    std::thread::scope(|scope| {
        for thread in 0..threads {
            let (failure, checks) = (&failure, &checks);
            scope.spawn(move || {
                for n in (thread..count).step_by(threads as usize) {
                    if failure.lock().is_some() {
                        return;
                    }
                    let seed = first.wrapping_add(n);
                    let (violation, case_checks) =
                        run_seeded_crash_case(seed, skipped_flush, sample_interval);
                    checks.fetch_add(case_checks, SeqCst);
                    if let Some(reason) = violation {
                        failure.lock().get_or_insert((seed, reason));
                    }
                }
            });
        }
    });
    (failure.into_inner(), checks.into_inner())
}

#[test]
fn dirty_regions_survive_random_lifecycles() {
    let soak = std::env::var("UNDERSTUDY_SOAK")
        .ok()
        .and_then(|n| n.parse().ok())
        .unwrap_or(1);
    let first = choose_seed();
    let count = testbed::scale_case_count_to_test_tier(FULL_TIER_CASES);
    // A few cases simulate a power cut during every disk call; the others do so for a sample of the
    // calls.
    let (failure, checks) = run_crash_cases_in_parallel(first, count / 40 * soak, None, 1);
    assert_eq!(failure, None, "the case with this seed failed");
    let (failure, sampled_checks) =
        run_crash_cases_in_parallel(first.wrapping_add(1 << 32), count * soak, None, 60);
    assert_eq!(failure, None, "the case with this seed failed");
    assert!(
        checks + sampled_checks > count,
        "only {checks} + {sampled_checks} power cuts were checked"
    );
}

/// Negative control: omitting any one flush loses a dirty region or makes the log appear corrupt.
#[test]
fn checker_detects_each_skipped_flush() {
    for skipped_flush in [SkippedFlush::Write, SkippedFlush::File, SkippedFlush::Names] {
        let (failure, checks) =
            run_crash_cases_in_parallel(DEFAULT_SEED, 400, Some(skipped_flush), 2);
        assert!(
            failure.is_some(),
            "{checks} power cuts did not reveal the skipped {skipped_flush:?} flush"
        );
    }
}

/// Regression test: a failed write shared its record number with the next attempt. After a power
/// cut, a mix of sectors from both was accepted as one record or reported as corruption.
#[test]
fn recovery_distinguishes_failed_write_from_retry() {
    for seed in 0..200 {
        let disk = SimDisk::new(
            build_empty_log(Limits { slots: 64 }, 1000),
            SeededRng::new(seed),
        );
        let (activity_log, _) = ActivityLog::open_in(&disk, Limits { slots: 64 }).unwrap();
        (1..=60).for_each(|n| mark_attrs_and_finish(&activity_log, n, n));
        disk.0.lock().fail_next_write = true;
        assert!(
            activity_log
                .begin_op()
                .mark_attrs_dirty(ObjectId(100))
                .is_err()
        );
        disk.0.lock().calls_until_power_cut = Some(0);
        let op = activity_log.begin_op();
        assert!(
            op.mark_attrs_dirty(ObjectId(110)).is_err()
                && op.mark_extent_dirty(ObjectId(120), 0, 1).is_err()
        );
        let recovered = Recovered::from_loaded(
            split_into_blocks(disk.crash_image()).and_then(|blocks| parse_log(&blocks)),
        );
        assert_eq!(recovered.full_compare_reason, None, "seed {seed}");
        assert!(
            (1..=60).all(|n| recovered.dirty.covers(attrs_key(n))),
            "seed {seed}"
        );
    }
}

/// Regression test: a secondary with a full disk could not start, so it never freed any space.
#[test]
fn full_disk_rewrites_log_in_place() {
    let limits = Limits { slots: 64 };
    let (mut intact, mut lost) = (0, 0);
    for seed in 0..200 {
        let disk = SimDisk::new(build_empty_log(limits, 1000), SeededRng::new(seed));
        let (activity_log, _) = ActivityLog::open_in(&disk, limits).unwrap();
        mark_attrs_and_finish(&activity_log, 5, 1);
        drop(activity_log);
        disk.0.lock().full = true;
        let cut = seed % 2 == 0;
        disk.0.lock().calls_until_power_cut = cut.then_some(seed / 2 % 3);
        match ActivityLog::open_in(&disk, limits) {
            Ok((activity_log, _)) if !disk.is_powered_off() => {
                drop(activity_log.begin_op().mark_attrs_dirty(ObjectId(6)))
            }
            _ => assert!(cut, "seed {seed}"),
        }
        let recovered = Recovered::from_loaded(
            split_into_blocks(disk.crash_image()).and_then(|blocks| parse_log(&blocks)),
        );
        assert!(
            recovered.dirty.covers(attrs_key(5)) && (cut || recovered.dirty.covers(attrs_key(6))),
            "seed {seed}"
        );
        assert!(
            cut || recovered.full_compare_reason.is_none(),
            "seed {seed}"
        );
        *if recovered.full_compare_reason.is_none() {
            &mut intact
        } else {
            &mut lost
        } += 1;
    }
    assert!(intact > 100 && lost > 0, "{intact} intact, {lost} lost");
}
