//! A disk with a volatile cache: what was written and not flushed is lost with the power, all of it, or any part in any
//! order. Sectors of 4096 bytes are written whole or not at all.

use crate::rng::Rng;
use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Mutex;

/// Bytes of a sector.
pub const SECTOR: usize = 4096;

type Sector = Box<[u8]>;

/// What a power cut leaves of what was not flushed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cut {
    /// Nothing.
    Nothing,
    /// What was written up to some moment.
    Beginning,
    /// Of each sector what was written to it at some moment, whatever became of the others.
    AnyPart,
}

/// The disk of one machine; sectors never written are zeros.
#[derive(Debug)]
pub struct Disk {
    sectors: u64,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    kept: HashMap<u64, Sector>,
    /// By sector, oldest first, each with its place in the order of all writes.
    cache: BTreeMap<u64, Vec<(u64, Sector)>>,
    writes: u64,
    /// Flushes are acknowledged and not done.
    lies: bool,
    /// So many writes and flushes are still done; then nothing is any more.
    left: Option<u64>,
    /// Writes past the cache, and flushes.
    through: u64,
    flushes: u64,
}

impl Disk {
    /// A disk that holds what is in the file `image`, whose size is a multiple of a sector's.
    pub fn from_image(image: &Path) -> io::Result<Disk> {
        let mut file = File::open(image)?;
        let sectors = file.metadata()?.len() / SECTOR as u64;
        let mut state = State::default();
        let mut sector = vec![0; SECTOR];
        for n in 0..sectors {
            file.read_exact(&mut sector)?;
            if sector.iter().any(|&byte| byte != 0) {
                state.kept.insert(n, sector.clone().into());
            }
        }
        Ok(Disk {
            sectors,
            state: Mutex::new(state),
        })
    }

    /// Its size in bytes.
    pub fn size(&self) -> u64 {
        self.sectors * SECTOR as u64
    }

    /// Whether a request lies on the disk and on whole sectors.
    pub fn fits(&self, offset: u64, length: usize) -> bool {
        let whole = offset.is_multiple_of(SECTOR as u64) && length.is_multiple_of(SECTOR);
        whole
            && offset
                .checked_add(length as u64)
                .is_some_and(|end| end <= self.size())
    }

    fn state(&self) -> std::sync::MutexGuard<'_, State> {
        self.state.lock().expect("no panic under this lock")
    }

    /// What was written last, kept or not. The request must fit.
    pub fn read(&self, offset: u64, into: &mut [u8]) {
        let state = self.state();
        for (n, part) in (offset / SECTOR as u64..).zip(into.chunks_mut(SECTOR)) {
            let newest = state
                .cache
                .get(&n)
                .and_then(|versions| versions.last())
                .map(|(_, bytes)| bytes);
            match newest.or_else(|| state.kept.get(&n)) {
                Some(bytes) => part.copy_from_slice(bytes),
                None => part.fill(0),
            }
        }
    }

    /// Writes into the cache, or past it when `through` (forced unit access). The request must fit.
    pub fn write(&self, offset: u64, bytes: &[u8], through: bool) {
        let mut state = self.state();
        state.writes += 1;
        let number = state.writes;
        for (n, part) in (offset / SECTOR as u64..).zip(bytes.chunks(SECTOR)) {
            state.through += u64::from(through);
            if through && !state.lies {
                state.cache.remove(&n);
                state.kept.insert(n, part.into());
            } else {
                state
                    .cache
                    .entry(n)
                    .or_default()
                    .push((number, part.into()));
            }
        }
    }

    /// Everything written so far is kept from now on, unless the disk lies.
    pub fn flush(&self) {
        let mut state = self.state();
        state.flushes += 1;
        if !state.lies {
            let cache = std::mem::take(&mut state.cache);
            state.keep(
                cache
                    .into_iter()
                    .filter_map(|(n, mut versions)| Some((n, versions.pop()?.1))),
            );
        }
    }

    /// From now on flushes are acknowledged and not done, or done again.
    pub fn set_lying(&self, lies: bool) {
        self.state().lies = lies;
    }

    /// What it has done so far.
    pub fn counts(&self) -> String {
        let state = self.state();
        format!(
            "{} writes, {} sectors past the cache, {} flushes",
            state.writes, state.through, state.flushes
        )
    }

    /// The disk does `count` more writes and flushes, and then nothing until its machine is gone: that is the moment of
    /// the cut, wherever the machine is.
    pub fn stop_after(&self, count: u64) {
        self.state().left = Some(count);
    }

    /// Whether it has stopped.
    pub fn has_stopped(&self) -> bool {
        self.state().left == Some(0)
    }

    /// Counts a write or flush that is to be done; false if it has stopped.
    pub fn goes_on(&self) -> bool {
        let mut state = self.state();
        match &mut state.left {
            Some(0) => return false,
            Some(left) => *left -= 1,
            None => {}
        }
        true
    }

    /// The power goes. Returns how many sectors are not what was written last.
    pub fn cut(&self, how: Cut, rng: &mut Rng) -> usize {
        let mut state = self.state();
        state.left = None;
        let cache = std::mem::take(&mut state.cache);
        let moment = cache
            .values()
            .flatten()
            .map(|(number, _)| *number)
            .min()
            .map_or(0, |first| first + rng.below(state.writes + 2 - first));
        let mut lost = 0;
        for (n, mut versions) in cache {
            let left = match how {
                Cut::Nothing => 0,
                Cut::Beginning => versions
                    .iter()
                    .take_while(|(number, _)| *number < moment)
                    .count(),
                Cut::AnyPart => rng.below(versions.len() as u64 + 1) as usize,
            };
            lost += usize::from(left < versions.len());
            versions.truncate(left);
            state.keep(versions.pop().map(|(_, bytes)| (n, bytes)));
        }
        lost
    }

    /// Writes what is kept to a file: the disk after a cut that leaves nothing else.
    pub fn save(&self, image: &Path) -> io::Result<()> {
        let file = File::create(image)?;
        file.set_len(self.size())?;
        self.state()
            .kept
            .iter()
            .try_for_each(|(n, bytes)| file.write_all_at(bytes, n * SECTOR as u64))
    }
}

impl State {
    fn keep(&mut self, sectors: impl IntoIterator<Item = (u64, Sector)>) {
        self.kept.extend(sectors);
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)] // a panic is how a test fails
pub mod tests {
    use super::*;

    pub fn blank(sectors: u64) -> Disk {
        Disk {
            sectors,
            state: Mutex::default(),
        }
    }

    pub fn first_bytes(disk: &Disk) -> Vec<u8> {
        let mut bytes = vec![0; disk.size() as usize];
        disk.read(0, &mut bytes);
        bytes.chunks(SECTOR).map(|sector| sector[0]).collect()
    }

    fn write(disk: &Disk, sector: u64, byte: u8) {
        disk.write(sector * SECTOR as u64, &[byte; SECTOR], false);
    }

    #[test]
    fn only_what_was_flushed_is_sure() {
        for how in [Cut::Nothing, Cut::Beginning, Cut::AnyPart] {
            let mut seen = std::collections::BTreeSet::new();
            for seed in 0..200 {
                let disk = blank(3);
                (0..3).for_each(|n| write(&disk, n, 1));
                disk.flush();
                (0..2).for_each(|n| write(&disk, n, 2));
                disk.write(2 * SECTOR as u64, &[3; SECTOR], true);
                assert_eq!(
                    first_bytes(&disk),
                    [2, 2, 3],
                    "what was written is read before it is kept"
                );
                disk.cut(how, &mut Rng::new(seed));
                seen.insert(first_bytes(&disk));
            }
            let all = |wanted: &[[u8; 3]]| wanted.iter().map(|bytes| bytes.to_vec()).collect();
            let wanted: std::collections::BTreeSet<Vec<u8>> = match how {
                Cut::Nothing => all(&[[1, 1, 3]]),
                Cut::Beginning => all(&[[1, 1, 3], [2, 1, 3], [2, 2, 3]]),
                Cut::AnyPart => all(&[[1, 1, 3], [2, 1, 3], [1, 2, 3], [2, 2, 3]]),
            };
            assert_eq!(seen, wanted, "{how:?}");
        }
    }

    #[test]
    fn a_lying_disk_keeps_nothing() {
        let disk = blank(2);
        write(&disk, 0, 1);
        disk.flush();
        disk.set_lying(true);
        write(&disk, 0, 2);
        disk.write(SECTOR as u64, &[2; SECTOR], true);
        disk.flush();
        assert_eq!(disk.cut(Cut::Nothing, &mut Rng::new(1)), 2);
        assert_eq!(first_bytes(&disk), [1, 0]);
    }

    #[test]
    fn requests_fit_or_do_not() {
        let disk = blank(2);
        let size = SECTOR as u64;
        let asked = [
            (0, SECTOR),
            (size, SECTOR),
            (0, 2 * SECTOR),
            (size, 2 * SECTOR),
            (1, SECTOR),
            (0, 512),
            (u64::MAX - size + 1, SECTOR),
        ];
        assert_eq!(
            asked.map(|(offset, length)| disk.fits(offset, length)),
            [true, true, true, false, false, false, false]
        );
    }
}
