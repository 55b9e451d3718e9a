//! An in-memory disk that simulates power cuts.
//!
//! A power cut preserves a random part of the unflushed state: any subset or a prefix of the
//! sectors of a write in progress, and a prefix of the pending directory operations. The size of an
//! unflushed file is arbitrary.

use super::super::ring::LogDirectory;
use super::*;
use std::collections::{BTreeMap, BTreeSet};

pub const SECTOR: usize = 512;

/// A flush that reports success without taking effect. Negative controls use it to show that each
/// flush is necessary.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SkippedFlush {
    Write,
    File,
    Names,
}

/// A seeded pseudorandom number generator (SplitMix64).
#[derive(Clone)]
pub struct SeededRng(u64);

impl SeededRng {
    pub fn new(seed: u64) -> SeededRng {
        SeededRng(seed)
    }

    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    pub fn next_below(&mut self, end: u64) -> u64 {
        self.next_u64() % end
    }

    pub fn chance_one_in(&mut self, n: u64) -> bool {
        self.next_below(n) == 0
    }
}

#[derive(Clone, Default)]
struct Inode {
    durable: Vec<u8>,
    current: Vec<u8>,
    /// Sectors whose current content is not durable yet.
    unflushed: BTreeSet<usize>,
}

impl Inode {
    fn persist(&mut self, range: std::ops::Range<usize>) {
        self.durable.resize(self.current.len(), 0);
        self.durable[range.clone()].copy_from_slice(&self.current[range.clone()]);
        self.unflushed
            .retain(|sector| !range.contains(&(sector * SECTOR)));
    }

    fn simulate_power_cut(&self, rng: &mut SeededRng) -> Vec<u8> {
        let mut bytes = self.durable.clone();
        if bytes.len() != self.current.len() && !rng.chance_one_in(4) {
            bytes.resize(
                rng.next_below(self.current.len() as u64 / SECTOR as u64 + 1) as usize * SECTOR,
                0,
            );
        } else if rng.chance_one_in(2) {
            bytes.resize(self.current.len(), 0);
        }
        let style = rng.next_below(5);
        let mut remaining = rng.next_below(self.unflushed.len() as u64 + 1);
        for sector in &self.unflushed {
            let persisted = match style {
                4 => remaining > 0,
                density => rng.next_below(3) < density,
            };
            remaining = remaining.saturating_sub(1);
            let range = sector * SECTOR..(sector + 1) * SECTOR;
            if persisted && range.end <= bytes.len() {
                bytes[range.clone()].copy_from_slice(&self.current[range]);
            }
        }
        bytes
    }
}

enum DirOp {
    Create(String, usize),
    Rename(String, String),
}

/// The content of the log file after a power cut, or `None` if the file does not exist.
pub type LogImage = Option<Vec<u8>>;

/// A callback that checks the log blocks that would survive a power cut during the current call.
pub type CrashChecker = Box<dyn FnMut(Result<Vec<Block>, LogLoadError>) + Send>;

pub struct DiskState {
    rng: SeededRng,
    files: Vec<Inode>,
    names: BTreeMap<String, usize>,
    pending: Vec<DirOp>,
    /// A checker and its sampling interval `n`. It runs in the middle of one in `n` calls on
    /// average.
    pub checker: Option<(CrashChecker, u64)>,
    pub skipped_flush: Option<SkippedFlush>,
    /// The number of calls that succeed before the power is cut.
    pub calls_until_power_cut: Option<u64>,
    /// If true, the next write fails after being partially applied.
    pub fail_next_write: bool,
    /// If true, creating a file fails with `StorageFull`.
    pub full: bool,
    /// The surviving disk content once the power has been cut, or `None` while it is on.
    pub crash_image: Option<LogImage>,
}

#[derive(Clone)]
pub struct SimDisk(pub Arc<Mutex<DiskState>>);

impl SimDisk {
    /// Creates a disk that contains the given log file.
    pub fn new(log: LogImage, rng: SeededRng) -> SimDisk {
        let inode = log.map(|bytes| Inode {
            durable: bytes.clone(),
            current: bytes,
            unflushed: BTreeSet::new(),
        });
        let names = inode.iter().map(|_| ("dirty-log".to_owned(), 0)).collect();
        let files = inode.into_iter().collect();
        let state = DiskState {
            rng,
            files,
            names,
            pending: Vec::new(),
            checker: None,
            skipped_flush: None,
            calls_until_power_cut: None,
            fail_next_write: false,
            full: false,
            crash_image: None,
        };
        SimDisk(Arc::new(Mutex::new(state)))
    }

    pub fn is_powered_off(&self) -> bool {
        self.0.lock().crash_image.is_some()
    }

    /// Returns the log file as it would survive a power cut now, or as it survived an earlier one.
    pub fn crash_image(&self) -> LogImage {
        let mut state = self.0.lock();
        state
            .crash_image
            .clone()
            .unwrap_or_else(|| state.simulate_power_cut())
    }
}

/// Splits a surviving log file into blocks. Fails if it is missing or ends in a partial block.
pub fn split_into_blocks(log: LogImage) -> Result<Vec<Block>, LogLoadError> {
    let bytes = log.ok_or(LogLoadError::Missing)?;
    if bytes.len() % BLOCK != 0 {
        return Err(LogLoadError::Size);
    }
    let (blocks, _) = bytes.as_chunks();
    Ok(blocks.iter().copied().map(Block).collect())
}

fn powered_off_error() -> io::Error {
    io::Error::from(io::ErrorKind::NotConnected)
}

impl DiskState {
    fn simulate_power_cut(&mut self) -> LogImage {
        let mut names = self.names.clone();
        let persisted = self.rng.next_below(self.pending.len() as u64 + 1) as usize;
        self.pending[..persisted]
            .iter()
            .for_each(|dir_op| apply_dir_op(&mut names, dir_op));
        let inode = *names.get("dirty-log")?;
        let DiskState { files, rng, .. } = self;
        Some(files[inode].simulate_power_cut(rng))
    }

    /// A crash point in the middle of a call. May run the checker, and cuts the power if that is
    /// due.
    fn maybe_cut_power(&mut self) -> io::Result<()> {
        if let Some((mut checker, sample_interval)) = self.checker.take() {
            if self.rng.chance_one_in(sample_interval) {
                let log = self.simulate_power_cut();
                checker(split_into_blocks(log));
            }
            self.checker = Some((checker, sample_interval));
        }
        match &mut self.calls_until_power_cut {
            Some(0) => {
                self.crash_image = Some(self.simulate_power_cut());
                Err(powered_off_error())
            }
            Some(n) => {
                *n -= 1;
                Ok(())
            }
            None => Ok(()),
        }
    }

    fn ensure_powered(&self) -> io::Result<()> {
        if self.crash_image.is_some() {
            Err(powered_off_error())
        } else {
            Ok(())
        }
    }
}

fn apply_dir_op(names: &mut BTreeMap<String, usize>, dir_op: &DirOp) {
    match dir_op {
        DirOp::Create(name, inode) => {
            names.insert(name.clone(), *inode);
        }
        DirOp::Rename(from, to) => {
            if let Some(inode) = names.remove(from) {
                names.insert(to.clone(), inode);
            }
        }
    }
}

fn blocks_to_bytes(blocks: &[Block]) -> Vec<u8> {
    blocks.iter().flat_map(|block| block.0).collect()
}

impl LogDirectory for SimDisk {
    type File = usize;

    fn read(&self, name: &str, max_blocks: usize) -> Result<Vec<Block>, LogLoadError> {
        let state = self.0.lock();
        let inode = *state.names.get(name).ok_or(LogLoadError::Missing)?;
        let found = split_into_blocks(Some(state.files[inode].current.clone()))?;
        if found.len() > max_blocks {
            Err(LogLoadError::Size)
        } else {
            Ok(found)
        }
    }

    fn create(&self, name: &str, blocks: &[Block]) -> io::Result<usize> {
        let mut state = self.0.lock();
        state.ensure_powered()?;
        if state.full {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let current = blocks_to_bytes(blocks);
        let unflushed = (0..current.len() / SECTOR).collect();
        let inode = state.files.len();
        state.files.push(Inode {
            durable: Vec::new(),
            current,
            unflushed,
        });
        state.pending.push(DirOp::Create(name.to_owned(), inode));
        state.maybe_cut_power()?;
        Ok(inode)
    }

    fn flush(&self, file: &usize) -> io::Result<()> {
        let mut state = self.0.lock();
        state.ensure_powered()?;
        state.maybe_cut_power()?;
        if state.skipped_flush != Some(SkippedFlush::File) {
            let end = state.files[*file].current.len();
            state.files[*file].persist(0..end);
        }
        Ok(())
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn Disk>> {
        let state = self.0.lock();
        state.ensure_powered()?;
        let mut names = state.names.clone();
        state
            .pending
            .iter()
            .for_each(|dir_op| apply_dir_op(&mut names, dir_op));
        let inode = *names.get(name).ok_or(io::ErrorKind::NotFound)?;
        drop(state);
        Ok(Box::new(OpenFile {
            disk: self.clone(),
            inode,
        }))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut state = self.0.lock();
        state.ensure_powered()?;
        state
            .pending
            .push(DirOp::Rename(from.to_owned(), to.to_owned()));
        state.maybe_cut_power()
    }

    fn remove(&self, _: &str) -> io::Result<()> {
        // Only called to clean up after a failed `create`, so there is nothing to remove.
        self.0.lock().ensure_powered()
    }

    fn flush_directory(&self) -> io::Result<()> {
        let mut state = self.0.lock();
        state.ensure_powered()?;
        state.maybe_cut_power()?;
        if state.skipped_flush != Some(SkippedFlush::Names) {
            let pending = std::mem::take(&mut state.pending);
            pending
                .iter()
                .for_each(|dir_op| apply_dir_op(&mut state.names, dir_op));
        }
        Ok(())
    }
}

struct OpenFile {
    disk: SimDisk,
    inode: usize,
}

impl Disk for OpenFile {
    fn write(&mut self, first: u64, blocks: &[Block]) -> io::Result<()> {
        let mut state = self.disk.0.lock();
        state.ensure_powered()?;
        let bytes = blocks_to_bytes(blocks);
        let offset = first as usize * BLOCK;
        let range = offset..offset + bytes.len();
        let inode = &mut state.files[self.inode];
        inode.current[range.clone()].copy_from_slice(&bytes);
        inode
            .unflushed
            .extend(range.start / SECTOR..range.end / SECTOR);
        state.maybe_cut_power()?;
        if std::mem::take(&mut state.fail_next_write) {
            // An arbitrary part of the write persists, and the caller cannot know which.
            let DiskState { files, rng, .. } = &mut *state;
            let inode = &mut files[self.inode];
            inode.current = inode.simulate_power_cut(rng);
            inode.persist(range);
            return Err(io::Error::from(io::ErrorKind::StorageFull));
        }
        if state.skipped_flush != Some(SkippedFlush::Write) {
            state.files[self.inode].persist(range);
        }
        Ok(())
    }
}
