//! A simulated disk with a volatile write cache. A power cut loses all unflushed writes, or any
//! subset of them. Writes of 4096-byte sectors are atomic.

use crate::rng::Rng;
use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Mutex;

/// The sector size in bytes.
pub const SECTOR_SIZE: usize = 4096;

type Sector = Box<[u8]>;

/// Selects which unflushed writes survive a power cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CacheLoss {
    /// None survive.
    KeepNone,
    /// All writes up to a random point survive.
    KeepPrefix,
    /// Each sector independently keeps a random one of its versions.
    KeepAnySubset,
}

/// The disk of one machine. Sectors that were never written read as zeros.
#[derive(Debug)]
pub struct Disk {
    sectors: u64,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    durable: HashMap<u64, Sector>,
    /// Unflushed versions by sector, oldest first, each with its sequence number among all writes.
    cache: BTreeMap<u64, Vec<(u64, Sector)>>,
    writes: u64,
    /// True if flushes are acknowledged but not performed.
    ignores_flushes: bool,
    /// The number of writes and flushes that the disk performs before it stalls; `None` for no
    /// limit.
    ops_until_stall: Option<u64>,
    /// The number of sectors written with forced unit access (FUA).
    fua_sectors: u64,
    flushes: u64,
}

impl Disk {
    /// Creates a disk with the content of `image`, whose size must be a multiple of the sector
    /// size.
    pub fn from_image(image: &Path) -> io::Result<Disk> {
        let mut file = File::open(image)?;
        let sectors = file.metadata()?.len() / SECTOR_SIZE as u64;
        let mut state = State::default();
        let mut sector = vec![0; SECTOR_SIZE];
        for n in 0..sectors {
            file.read_exact(&mut sector)?;
            if sector != [0; SECTOR_SIZE] {
                state.durable.insert(n, sector.clone().into());
            }
        }
        Ok(Disk {
            sectors,
            state: Mutex::new(state),
        })
    }

    /// Returns the size in bytes.
    pub fn size(&self) -> u64 {
        self.sectors * SECTOR_SIZE as u64
    }

    /// Returns true if a request is sector-aligned and within the disk.
    pub fn is_valid_range(&self, offset: u64, length: usize) -> bool {
        let is_aligned =
            offset.is_multiple_of(SECTOR_SIZE as u64) && length.is_multiple_of(SECTOR_SIZE);
        is_aligned
            && offset
                .checked_add(length as u64)
                .is_some_and(|end| end <= self.size())
    }

    fn lock_state(&self) -> std::sync::MutexGuard<'_, State> {
        self.state.lock().expect("lock is not poisoned")
    }

    /// Reads the latest data, whether or not it is durable. The range must be valid.
    pub fn read(&self, offset: u64, buffer: &mut [u8]) {
        let state = self.lock_state();
        for (n, chunk) in (offset / SECTOR_SIZE as u64..).zip(buffer.chunks_mut(SECTOR_SIZE)) {
            let newest = state
                .cache
                .get(&n)
                .and_then(|versions| versions.last())
                .map(|(_, bytes)| bytes);
            match newest.or_else(|| state.durable.get(&n)) {
                Some(bytes) => chunk.copy_from_slice(bytes),
                None => chunk.fill(0),
            }
        }
    }

    /// Writes to the cache, or directly to durable storage if `fua` (forced unit access) is set.
    /// The range must be valid.
    pub fn write(&self, offset: u64, bytes: &[u8], fua: bool) {
        let mut state = self.lock_state();
        state.writes += 1;
        let number = state.writes;
        for (n, chunk) in (offset / SECTOR_SIZE as u64..).zip(bytes.chunks(SECTOR_SIZE)) {
            state.fua_sectors += u64::from(fua);
            if fua && !state.ignores_flushes {
                state.cache.remove(&n);
                state.durable.insert(n, chunk.into());
            } else {
                state
                    .cache
                    .entry(n)
                    .or_default()
                    .push((number, chunk.into()));
            }
        }
    }

    /// Makes all previous writes durable, unless the disk ignores flushes.
    pub fn flush(&self) {
        let mut state = self.lock_state();
        state.flushes += 1;
        if !state.ignores_flushes {
            let cache = std::mem::take(&mut state.cache);
            state.persist(
                cache
                    .into_iter()
                    .filter_map(|(n, mut versions)| Some((n, versions.pop()?.1))),
            );
        }
    }

    /// Sets whether flushes and FUA writes are acknowledged without making data durable.
    pub fn set_ignores_flushes(&self, ignores_flushes: bool) {
        self.lock_state().ignores_flushes = ignores_flushes;
    }

    /// Formats the I/O statistics.
    pub fn format_stats(&self) -> String {
        let state = self.lock_state();
        format!(
            "{} writes, {} FUA sectors, {} flushes",
            state.writes, state.fua_sectors, state.flushes
        )
    }

    /// Makes the disk stall after `count` more writes and flushes, until its machine is powered
    /// off. The stall is the effective moment of the power cut, whatever the machine is doing.
    pub fn stall_after(&self, count: u64) {
        self.lock_state().ops_until_stall = Some(count);
    }

    /// Returns true if the disk has stalled.
    pub fn has_stalled(&self) -> bool {
        self.lock_state().ops_until_stall == Some(0)
    }

    /// Accounts for one write or flush. Returns false if the disk has stalled and must not perform
    /// it.
    pub fn try_count_write_or_flush(&self) -> bool {
        let mut state = self.lock_state();
        match &mut state.ops_until_stall {
            Some(0) => return false,
            Some(remaining) => *remaining -= 1,
            None => {}
        }
        true
    }

    /// Simulates a power cut. Returns the number of sectors that lost their latest write.
    pub fn cut_power(&self, loss: CacheLoss, rng: &mut Rng) -> usize {
        let mut state = self.lock_state();
        state.ops_until_stall = None;
        let cache = std::mem::take(&mut state.cache);
        let cutoff = cache
            .values()
            .flatten()
            .map(|(number, _)| *number)
            .min()
            .map_or(0, |first| {
                first + rng.random_below(state.writes + 2 - first)
            });
        let mut lost = 0;
        for (n, mut versions) in cache {
            let surviving = match loss {
                CacheLoss::KeepNone => 0,
                CacheLoss::KeepPrefix => versions
                    .iter()
                    .take_while(|(number, _)| *number < cutoff)
                    .count(),
                CacheLoss::KeepAnySubset => rng.random_below(versions.len() as u64 + 1) as usize,
            };
            lost += usize::from(surviving < versions.len());
            versions.truncate(surviving);
            state.persist(versions.pop().map(|(_, bytes)| (n, bytes)));
        }
        lost
    }

    /// Writes the durable sectors to a file. The result is the disk after a power cut that loses
    /// all unflushed writes.
    pub fn save_image(&self, image: &Path) -> io::Result<()> {
        let file = File::create(image)?;
        file.set_len(self.size())?;
        self.lock_state()
            .durable
            .iter()
            .try_for_each(|(n, bytes)| file.write_all_at(bytes, n * SECTOR_SIZE as u64))
    }
}

impl State {
    fn persist(&mut self, sectors: impl IntoIterator<Item = (u64, Sector)>) {
        self.durable.extend(sectors);
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)] // A panic is how a test fails.
pub mod tests {
    use super::*;

    pub fn create_blank_disk(sectors: u64) -> Disk {
        Disk {
            sectors,
            state: Mutex::default(),
        }
    }

    pub fn read_first_byte_of_sectors(disk: &Disk) -> Vec<u8> {
        let mut bytes = vec![0; disk.size() as usize];
        disk.read(0, &mut bytes);
        bytes.chunks(SECTOR_SIZE).map(|sector| sector[0]).collect()
    }

    fn write(disk: &Disk, sector: u64, byte: u8) {
        disk.write(sector * SECTOR_SIZE as u64, &[byte; SECTOR_SIZE], false);
    }

    #[test]
    fn only_flushed_writes_always_survive() {
        for loss in [
            CacheLoss::KeepNone,
            CacheLoss::KeepPrefix,
            CacheLoss::KeepAnySubset,
        ] {
            let mut seen = std::collections::BTreeSet::new();
            for seed in 0..200 {
                let disk = create_blank_disk(3);
                (0..3).for_each(|n| write(&disk, n, 1));
                disk.flush();
                (0..2).for_each(|n| write(&disk, n, 2));
                disk.write(2 * SECTOR_SIZE as u64, &[3; SECTOR_SIZE], true);
                assert_eq!(
                    read_first_byte_of_sectors(&disk),
                    [2, 2, 3],
                    "unflushed writes must be readable"
                );
                disk.cut_power(loss, &mut Rng::new(seed));
                seen.insert(read_first_byte_of_sectors(&disk));
            }
            let all = |expected: &[[u8; 3]]| expected.iter().map(|bytes| bytes.to_vec()).collect();
            let expected: std::collections::BTreeSet<Vec<u8>> = match loss {
                CacheLoss::KeepNone => all(&[[1, 1, 3]]),
                CacheLoss::KeepPrefix => all(&[[1, 1, 3], [2, 1, 3], [2, 2, 3]]),
                CacheLoss::KeepAnySubset => all(&[[1, 1, 3], [2, 1, 3], [1, 2, 3], [2, 2, 3]]),
            };
            assert_eq!(seen, expected, "{loss:?}");
        }
    }

    #[test]
    fn disk_that_ignores_flushes_loses_writes() {
        let disk = create_blank_disk(2);
        write(&disk, 0, 1);
        disk.flush();
        disk.set_ignores_flushes(true);
        write(&disk, 0, 2);
        disk.write(SECTOR_SIZE as u64, &[2; SECTOR_SIZE], true);
        disk.flush();
        assert_eq!(disk.cut_power(CacheLoss::KeepNone, &mut Rng::new(1)), 2);
        assert_eq!(read_first_byte_of_sectors(&disk), [1, 0]);
    }

    #[test]
    fn ranges_must_be_aligned_and_in_bounds() {
        let disk = create_blank_disk(2);
        let size = SECTOR_SIZE as u64;
        let requests = [
            (0, SECTOR_SIZE),
            (size, SECTOR_SIZE),
            (0, 2 * SECTOR_SIZE),
            (size, 2 * SECTOR_SIZE),
            (1, SECTOR_SIZE),
            (0, 512),
            (u64::MAX - size + 1, SECTOR_SIZE),
        ];
        assert_eq!(
            requests.map(|(offset, length)| disk.is_valid_range(offset, length)),
            [true, true, true, false, false, false, false]
        );
    }
}
