//! Records, outside the guests, which writes were acknowledged, and checks that they are present
//! later.
//!
//! A line `i KEY VERSION [removes]` precedes the write of a version, and `a KEY VERSION [flushed]`
//! follows its acknowledgement. The keys `s THREAD SLOT`, `l THREAD` and `n THREAD NAME` are
//! registers (locations whose content encodes a version) in the current ledger, the directory that
//! the workload writes to. `c FILE BLOCK` is a block of a cold file; these files exist before the
//! first start and are occasionally modified in place.

use super::guest_agent::{
    BLOCK_SIZE, BLOCKS_PER_FILE, COLD_FILES, THREADS, build_preexisting_file_block,
    preexisting_file_path,
};
use crate::ledger::{
    Flushed, Observed, Op, OpHistory, Register, SLOTS, check_final_state,
    check_flushed_operations_present, read_all_registers,
};
use std::collections::BTreeMap;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// Selects which writes must have survived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// All acknowledged writes, because a machine that had them kept running.
    Acknowledged,
    /// Only flushed writes.
    Flushed,
}

/// Formats a register (a location that the workload writes versions to) as a key of the line
/// protocol.
pub fn format_write_target_key(register: Register) -> String {
    match register {
        Register::Slot(thread, n) => format!("s {thread} {n}"),
        Register::Log(thread) => format!("l {thread} 0"),
        Register::Name(thread, n) => format!("n {thread} {n}"),
    }
}

/// One ledger: the directory that one run of the workload writes to.
#[derive(Default)]
struct LedgerRecord {
    history: OpHistory,
    flushed: Flushed,
    /// The final content, once this workload directory is no longer written and is durable on both
    /// disks.
    final_state: Option<Vec<(Register, Observed)>>,
}

#[derive(Clone, Copy, Default)]
struct ColdBlock {
    issued: u64,
    acknowledged: u64,
    flushed: u64,
}

/// The recorded writes of all workload runs, including those to blocks of the pre-existing (cold)
/// files.
#[derive(Default)]
pub struct WriteRecord {
    ledgers: BTreeMap<u32, LedgerRecord>,
    current: u32,
    cold: BTreeMap<(u64, u64), ColdBlock>,
    logical_clock: u64,
    acknowledged: u64,
}

impl WriteRecord {
    /// Starts recording the writes of workload run `number`.
    pub fn begin_recording_workload_run(&mut self, number: u32) {
        self.current = number;
        self.ledgers.insert(number, LedgerRecord::default());
    }

    /// Records that the unflushed writes to the pre-existing (cold) files may have been lost. A
    /// later flush of such a file then does not count as a flush of these writes.
    pub fn forget_unflushed_writes(&mut self) {
        for block in self.cold.values_mut() {
            block.acknowledged = block.flushed;
        }
    }

    /// Returns the number of operations acknowledged so far.
    pub fn acknowledged_count(&self) -> u64 {
        self.acknowledged
    }

    /// Returns the highest version issued for any block of the pre-existing (cold) files.
    pub fn highest_preexisting_block_version(&self) -> u64 {
        self.cold
            .values()
            .map(|block| block.issued)
            .max()
            .unwrap_or(0)
    }

    /// Records one line. Returns `None` if the line is not part of this protocol.
    pub fn parse_and_record_guest_line(&mut self, line: &str) -> Option<()> {
        let fields: Vec<&str> = line.split(' ').collect();
        let &[kind, key, first, second, version, flag] = fields.as_slice() else {
            return None;
        };
        let (first, second, version) = (
            first.parse().ok()?,
            second.parse().ok()?,
            version.parse().ok()?,
        );
        self.logical_clock += 1;
        self.acknowledged += u64::from(kind == "a");
        if key == "c" {
            self.record_preexisting_file_write(kind, (first, second), version, flag);
            return Some(());
        }
        let (thread, n) = (first as usize, second as usize);
        let register = match key {
            "s" => Register::Slot(thread, n),
            "l" => Register::Log(thread),
            "n" => Register::Name(thread, n),
            _ => return None,
        };
        let ledger = self.ledgers.get_mut(&self.current)?;
        if kind == "i" {
            let op = Op {
                issued: self.logical_clock,
                acknowledged: u64::MAX,
                removes: flag == "removes",
                flushed: false,
            };
            ledger.history.entry(register).or_default().push(op);
            return Some(());
        }
        ledger
            .history
            .get_mut(&register)?
            .get_mut(version as usize - 1)?
            .acknowledged = self.logical_clock;
        if flag == "flushed" {
            ledger.record_flush(register, version);
        }
        Some(())
    }

    fn record_preexisting_file_write(
        &mut self,
        kind: &str,
        position: (u64, u64),
        version: u64,
        flag: &str,
    ) {
        let block = self.cold.entry(position).or_default();
        if kind == "i" {
            block.issued = version;
            return;
        }
        block.acknowledged = version;
        if flag == "flushed" {
            // The whole file was flushed, and its only writer had no other block in flight.
            self.cold
                .range_mut((position.0, 0)..(position.0 + 1, 0))
                .for_each(|(_, block)| block.flushed = block.acknowledged);
        }
    }

    /// Returns one line for each required write that is missing from the tree at `root`.
    pub fn find_missing_writes(&self, root: &Path, required: Durability) -> Vec<String> {
        let mut missing = self.find_missing_preexisting_file_writes(root, required);
        for (number, ledger) in &self.ledgers {
            let observed = read_all_registers(&root.join(format!("ledger{number}")), THREADS);
            if let Some(final_state) = &ledger.final_state {
                let changed = final_state
                    .iter()
                    .zip(&observed)
                    .filter(|(expected, actual)| expected != actual);
                missing.extend(changed.map(|(expected, actual)| {
                    format!("ledger {number}: final value was {expected:?}, found {actual:?}")
                }));
                continue;
            }
            let result = match required {
                Durability::Acknowledged => check_final_state(&ledger.history, &observed),
                Durability::Flushed => {
                    check_flushed_operations_present(&ledger.history, &ledger.flushed, &observed)
                }
            };
            missing.extend(
                result
                    .lost
                    .into_iter()
                    .chain(result.violations)
                    .map(|line| format!("ledger {number}: {line}")),
            );
        }
        missing
    }

    fn find_missing_preexisting_file_writes(
        &self,
        root: &Path,
        required: Durability,
    ) -> Vec<String> {
        let mut missing = Vec::new();
        for (&(file, n), block) in &self.cold {
            let min_version = if required == Durability::Acknowledged {
                block.acknowledged
            } else {
                block.flushed
            };
            let observed = read_preexisting_block_version(root, file, n);
            if !observed.is_some_and(|version| (min_version..=block.issued).contains(&version)) {
                missing.push(format!(
                    "block {n} of cold file {file} is at {observed:?}, {required:?} \
                     {min_version}, written {}",
                    block.issued
                ));
            }
        }
        missing
    }

    /// Returns the number of registers and blocks with a flushed version, which is how many a check
    /// could find missing.
    pub fn flushed_count(&self) -> usize {
        let open = self
            .ledgers
            .values()
            .filter(|ledger| ledger.final_state.is_none());
        open.map(|ledger| ledger.flushed.len()).sum::<usize>()
            + self.cold.values().filter(|block| block.flushed > 0).count()
    }

    /// Takes the content of the tree at `root`, which is durable on both disks, as the baseline
    /// that later checks require.
    pub fn set_baseline(&mut self, root: &Path) {
        for (number, ledger) in &mut self.ledgers {
            ledger.final_state.get_or_insert_with(|| {
                read_all_registers(&root.join(format!("ledger{number}")), THREADS)
            });
        }
        for (&(file, n), block) in &mut self.cold {
            let version = read_preexisting_block_version(root, file, n).unwrap_or(0);
            (block.acknowledged, block.flushed) = (version, version);
        }
    }
}

impl LedgerRecord {
    /// Records a flush. An fsync of one slot (a fixed range of a file) also flushes the file's
    /// other slots. Only one thread writes the file, so no other write is in flight.
    fn record_flush(&mut self, register: Register, version: u64) {
        self.flushed.insert(register, version);
        let Register::Slot(thread, _) = register else {
            return;
        };
        for slot in (0..SLOTS).map(|n| Register::Slot(thread, n)) {
            let ops = self.history.get(&slot).map_or(&[][..], Vec::as_slice);
            if let Some(last) = ops.iter().rposition(|op| op.acknowledged != u64::MAX) {
                self.flushed.insert(slot, last as u64 + 1);
            }
        }
    }
}

/// Reads the version of a block of a pre-existing (cold) file. Returns `None` if the block is torn
/// or unreadable.
fn read_preexisting_block_version(root: &Path, file: u64, n: u64) -> Option<u64> {
    let mut bytes = vec![0; BLOCK_SIZE];
    std::fs::File::open(preexisting_file_path(root, file))
        .ok()?
        .read_exact_at(&mut bytes, n * BLOCK_SIZE as u64)
        .ok()?;
    let version = std::str::from_utf8(&bytes)
        .ok()?
        .split(' ')
        .nth(2)?
        .parse()
        .ok()?;
    (build_preexisting_file_block(file, n, version) == bytes).then_some(version)
}

/// Creates the pre-existing (cold) files in `root`, at version 0.
pub fn create_preexisting_files(root: &Path) -> std::io::Result<()> {
    std::fs::create_dir_all(root.join("cold"))?;
    (0..COLD_FILES).try_for_each(|file| {
        let content: Vec<u8> = (0..BLOCKS_PER_FILE)
            .flat_map(|n| build_preexisting_file_block(file, n, 0))
            .collect();
        std::fs::write(preexisting_file_path(root, file), content)
    })
}
