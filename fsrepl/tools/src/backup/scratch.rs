//! Holds the writes to the frozen image of a volume, which are discarded after the backup.

use fsrepl::limits::VIEW_SCRATCH_BYTES;
use fsrepl::ranges::RangeSet;
use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// A sparse, unnamed file in which written data has the same offset as in the image.
pub(super) struct Scratch {
    file: File,
    /// The written ranges, and their total length in bytes.
    written: Mutex<(RangeSet, u64)>,
}

impl Scratch {
    pub fn create(directory: &Path) -> io::Result<Scratch> {
        let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
        Ok(Scratch {
            file: rustix::fs::open(directory, flags, Mode::RUSR | Mode::WUSR)?.into(),
            written: Mutex::default(),
        })
    }

    pub fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let end = offset.saturating_add(data.len() as u64);
        let (ranges, bytes) = &mut *self.written.lock();
        let missing = ranges.find_missing_ranges(offset, end);
        *bytes += missing.iter().map(|(from, to)| to - from).sum::<u64>();
        if *bytes > VIEW_SCRATCH_BYTES {
            return Err(Errno::NOSPC.into());
        }
        self.file.write_all_at(data, offset)?;
        ranges.add(offset, end);
        Ok(())
    }

    /// Replaces the parts of `data` that have been written. `data` is the image from `offset` on.
    pub fn overlay(&self, offset: u64, data: &mut [u8]) -> io::Result<()> {
        let end = offset + data.len() as u64;
        let written = self.written.lock();
        let mut at = offset;
        for (from, to) in written
            .0
            .find_missing_ranges(offset, end)
            .into_iter()
            .chain([(end, end)])
        {
            let part = &mut data[(at - offset) as usize..(from - offset) as usize];
            self.file.read_exact_at(part, at)?;
            at = to;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_written_ranges_replace_the_image() {
        let scratch = Scratch::create(tempfile::tempdir().unwrap().path()).unwrap();
        scratch.write(1, b"ab").unwrap();
        scratch.write(5, b"cde").unwrap();
        let mut data = *b"......";
        scratch.overlay(0, &mut data).unwrap();
        assert_eq!(&data, b".ab..c");
        data = *b"......";
        scratch.overlay(6, &mut data).unwrap();
        assert_eq!(&data, b"de....");
    }
}
