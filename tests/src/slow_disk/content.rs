//! The content of a simulated disk, in memory.
//!
//! A page in which all bytes are equal is stored as that byte. Unwritten space therefore costs
//! almost no memory, and neither does a workload that writes such pages.

use std::io::IoSlice;
use std::ops::Range;

const PAGE: usize = 4096;
type Page = [u8; PAGE];

pub(super) struct Content {
    /// The pages that contain different bytes, by page number.
    pages: Vec<Option<Box<Page>>>,
    /// The byte that fills each of the other pages, by page number.
    fill_bytes: Vec<u8>,
    /// A page filled with each byte value.
    filled_pages: Vec<Page>,
}

impl Content {
    /// Creates `bytes` of zeros.
    pub fn new(bytes: u64) -> Content {
        let count = (bytes as usize).div_ceil(PAGE);
        // Both tables are zeroed allocations, which occupy memory only where they are written.
        Content {
            pages: vec![None; count],
            fill_bytes: vec![0; count],
            filled_pages: (0..=u8::MAX).map(|byte| [byte; PAGE]).collect(),
        }
    }

    /// Returns `length` bytes at `offset`. Panics if they are beyond the end.
    pub fn read(&self, offset: u64, length: usize) -> Vec<IoSlice<'_>> {
        split_into_pages(offset, length)
            .map(|(number, range)| {
                let page = match &self.pages[number] {
                    Some(page) => page,
                    None => &self.filled_pages[usize::from(self.fill_bytes[number])],
                };
                IoSlice::new(&page[range])
            })
            .collect()
    }

    /// Stores `data` at `offset`. Panics if it is beyond the end.
    pub fn write(&mut self, offset: u64, mut data: &[u8]) {
        for (number, range) in split_into_pages(offset, data.len()) {
            let (part, rest) = data.split_at(range.len());
            data = rest;
            let page = &mut self.pages[number];
            if part == self.filled_pages[usize::from(part[0])] {
                self.fill_bytes[number] = part[0];
                // An unconditional store would make the kernel allocate this part of the table.
                if page.is_some() {
                    *page = None;
                }
            } else {
                let old = &self.filled_pages[usize::from(self.fill_bytes[number])];
                page.get_or_insert_with(|| Box::new(*old))[range].copy_from_slice(part);
            }
        }
    }
}

/// Returns the number of each page in a byte range, and the part of the page that is in the range.
fn split_into_pages(offset: u64, length: usize) -> impl Iterator<Item = (usize, Range<usize>)> {
    let (start, end) = (offset as usize, offset as usize + length);
    (start / PAGE..end.div_ceil(PAGE)).map(move |number| {
        let base = number * PAGE;
        (number, start.saturating_sub(base)..PAGE.min(end - base))
    })
}
