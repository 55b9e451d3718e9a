//! Compares the content and the holes of two files.

use super::scan::{Name, Tree, open_file};
use rustix::fs::{SeekFrom, fstat, seek};
use rustix::io::{Errno, pread};
use std::collections::BTreeSet;
use std::os::fd::{AsFd, OwnedFd};

/// The granularity in bytes at which holes are compared. Replication must preserve aligned holes of
/// this size.
const HOLE_GRANULARITY: u64 = 64 * 1024;

pub fn compare_file_content(
    left: &Tree,
    right: &Tree,
    name: &Name,
    ignore_holes: bool,
) -> Result<Vec<String>, Errno> {
    let files = [open_file(left, name)?, open_file(right, name)?];
    let size = fstat(&files[0])?.st_size as u64;
    let data = [
        find_blocks_with_data(&files[0], size)?,
        find_blocks_with_data(&files[1], size)?,
    ];
    let mut lines = Vec::new();
    for &block in data[0].union(&data[1]) {
        let has_data = [&data[0], &data[1]].map(|blocks| blocks.contains(&block));
        let is_full_block = (block + 1) * HOLE_GRANULARITY <= size;
        if is_full_block && !ignore_holes && has_data[0] != has_data[1] {
            let side = if has_data[0] { "right" } else { "left" };
            lines.push(format!(
                "a hole at {} on the {side} only",
                block * HOLE_GRANULARITY
            ));
        }
        if let Some(offset) = find_first_differing_byte(&files, block * HOLE_GRANULARITY)? {
            lines.push(format!("content at byte {offset}"));
            break;
        }
    }
    Ok(lines)
}

/// Returns the numbers of the blocks of `HOLE_GRANULARITY` bytes that contain data.
fn find_blocks_with_data(file: &OwnedFd, size: u64) -> Result<BTreeSet<u64>, Errno> {
    let mut blocks = BTreeSet::new();
    let mut offset = 0;
    while offset < size {
        let start = match seek(file, SeekFrom::Data(offset)) {
            Ok(start) => start,
            Err(Errno::NXIO) => break,
            Err(e) => return Err(e),
        };
        let end = seek(file, SeekFrom::Hole(start))?.min(size);
        let last = end.saturating_sub(1) / HOLE_GRANULARITY;
        blocks.extend(start / HOLE_GRANULARITY..=last);
        offset = end.max(start + 1);
    }
    Ok(blocks)
}

fn find_first_differing_byte(files: &[OwnedFd; 2], start: u64) -> Result<Option<u64>, Errno> {
    let left = read_block(&files[0], start)?;
    let right = read_block(&files[1], start)?;
    if left == right {
        return Ok(None);
    }
    let same = left.iter().zip(&right).take_while(|(l, r)| l == r).count();
    Ok(Some(start + same as u64))
}

fn read_block(file: &OwnedFd, start: u64) -> Result<Vec<u8>, Errno> {
    // The kernel rejects a read that would end beyond the largest offset.
    let mut block = vec![0; HOLE_GRANULARITY.min(i64::MAX as u64 - start) as usize];
    let mut filled = 0;
    while filled < block.len() {
        match pread(file.as_fd(), &mut block[filled..], start + filled as u64)? {
            0 => break,
            n => filled += n,
        }
    }
    block.truncate(filled);
    Ok(block)
}
