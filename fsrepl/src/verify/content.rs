//! Compares file contents on both nodes by block digests, in rounds of many chunks. The secondary's
//! digests for the next round are requested while the current round is read locally, so both nodes
//! read at the same time.

use super::{DifferenceKind, Side, Verifier, VerifyError, invalid_response_error};
use crate::apply::ReplicatedDir;
use crate::id::ObjectId;
use crate::limits::{
    COMPARE_BLOCK, COMPARE_FINE, RESYNC_CHUNK, RESYNC_REQUEST_BYTES, VERIFY_HOLE,
    VERIFY_UNREADABLE_PAGES,
};
use crate::objects::OpenObject;
use crate::op::{Digests, QueryRequest, QueryResult};
use crate::os::sys::{self, Sys};
use crate::parallel::map_overlapped;
use crate::resync::digest::{self, Chunk, Digest, HOLE, UNREADABLE};
use rustc_hash::FxHashMap;
use rustix::fd::AsFd;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// Splits the files of a batch into chunks.
struct ChunkSource {
    files: VecDeque<ObjectId>,
    /// The file that is being split, the current offset, and the file's size.
    open: Option<(Arc<OpenObject>, u64, u64)>,
}

/// The content comparison of a batch of files. The secondary's digests for the first round have
/// already been requested.
pub(super) struct ContentComparison {
    chunks: ChunkSource,
    next: Option<(u64, Vec<Chunk>)>,
}

/// Returns true if two blocks of `length` bytes read the same to an application. A hole is equal to
/// a block of zeros.
fn blocks_match(local: &Digest, remote: &Digest, length: usize) -> bool {
    let zeros = |digest: &Digest| {
        *digest == HOLE || *digest == digest::compute_block_digest(&vec![0; length])
    };
    local == remote && *local != UNREADABLE
        || (*local == HOLE || *remote == HOLE) && zeros(local) && zeros(remote)
}

impl Verifier<'_> {
    /// Requests the secondary's digests for the first round of chunks of `files`.
    pub(super) fn begin_content_comparison(
        &mut self,
        files: VecDeque<ObjectId>,
    ) -> Result<ContentComparison, VerifyError> {
        let mut chunks = ChunkSource { files, open: None };
        let next = self.request_next_batch_of_digests(&mut chunks)?;
        Ok(ContentComparison { chunks, next })
    }

    /// Completes the content comparison of a batch.
    pub(super) fn compare_content(
        &mut self,
        content: ContentComparison,
    ) -> Result<(), VerifyError> {
        let ContentComparison {
            mut chunks,
            mut next,
        } = content;
        while let Some((number, round)) = next {
            next = self.request_next_batch_of_digests(&mut chunks)?;
            let mut suspects: Vec<(ObjectId, u64)> = Vec::new();
            let mut bytes = 0;
            let replicated_dir = self.replicated_dir;
            let read = |chunk: &Chunk| read_local_digests(replicated_dir, *chunk, COMPARE_BLOCK);
            let local_digests = map_overlapped(&round, read);
            let QueryResult::Blocks(remote) = self.wait_for_response(number)? else {
                return Err(invalid_response_error());
            };
            if remote.len() != round.len() {
                return Err(invalid_response_error());
            }
            for ((chunk, local_digests), (size, remote)) in
                round.iter().zip(local_digests).zip(remote)
            {
                bytes += u64::from(chunk.2);
                let Some((local_size, local_digests)) = self.check_local(chunk.0, local_digests)?
                else {
                    continue;
                };
                let suspect = |position: u64| (chunk.0, position);
                suspects.extend(
                    find_differing_blocks(
                        chunk.1,
                        (local_size, &local_digests),
                        (size, &remote),
                        COMPARE_BLOCK,
                    )
                    .into_iter()
                    .map(suspect),
                );
            }
            self.recheck_blocks(&suspects)?;
            if self.unreadable_pages.len() >= VERIFY_UNREADABLE_PAGES {
                self.scrub_unreadable_pages()?;
            }
            self.throttle(bytes)?;
        }
        self.scrub_unreadable_pages()
    }

    /// Requests the secondary's digests for as many chunks as fit into one round. Returns `None` if
    /// no chunks remain.
    fn request_next_batch_of_digests(
        &mut self,
        chunks: &mut ChunkSource,
    ) -> Result<Option<(u64, Vec<Chunk>)>, VerifyError> {
        let (mut round, mut bytes) = (Vec::new(), 0);
        while bytes < self.pacer.step_bytes() {
            let Some(chunk) = self.next_chunk(chunks)? else {
                break;
            };
            bytes += u64::from(chunk.2).max(RESYNC_REQUEST_BYTES);
            round.push(chunk);
        }
        if round.is_empty() {
            return Ok(None);
        }
        let request = QueryRequest::Blocks {
            direct: true,
            block: COMPARE_BLOCK as u32,
            ranges: round.clone(),
        };
        let number = self.send_query(request)?;
        Ok(Some((number, round)))
    }

    /// Returns the next chunk. A long local hole is skipped as far as the secondary has a hole too.
    fn next_chunk(&mut self, chunks: &mut ChunkSource) -> Result<Option<Chunk>, VerifyError> {
        loop {
            if chunks.open.is_none() {
                let Some(id) = chunks.files.pop_front() else {
                    return Ok(None);
                };
                let opened = self
                    .replicated_dir
                    .objects
                    .open_for_reading(id)
                    .and_then(|file| {
                        let size = rustix::fs::fstat(&*file)?.st_size as u64;
                        Ok((file, 0, size))
                    });
                chunks.open = self.check_local(id, opened)?;
            }
            let Some((file, position, size)) = &mut chunks.open else {
                continue;
            };
            if *position >= *size {
                chunks.open = None;
                continue;
            }
            let (id, from) = (file.id, *position);
            // After an error on either node, nothing is skipped, and the comparison reports it.
            let data = sys::find_next_data(&**file, from)
                .map_or(from, |data| data.unwrap_or(*size).min(*size));
            if data - from >= VERIFY_HOLE {
                // Find out where the secondary's data begins, which may be inside the local hole.
                let number = self.send_query(QueryRequest::Data(id, from))?;
                let next = match self.wait_for_response(number)? {
                    QueryResult::Data(remote) => remote.unwrap_or(u64::MAX).clamp(from, data),
                    QueryResult::Unreadable => from,
                    _ => return Err(invalid_response_error()),
                };
                let next = next - next % COMPARE_BLOCK as u64;
                self.fail_if_stop_requested()?;
                if next > from {
                    *position = next;
                    continue;
                }
            }
            let length = (*size - from).min(RESYNC_CHUNK as u64);
            *position = from + length;
            return Ok(Some((id, from, length as u32)));
        }
    }

    /// Rechecks the blocks that appeared to differ, under their file's lock, after everything sent
    /// so far has been applied. Any remaining difference is real.
    fn recheck_blocks(&mut self, suspects: &[(ObjectId, u64)]) -> Result<(), VerifyError> {
        let mut by_object: FxHashMap<u64, Vec<u64>> = FxHashMap::default();
        suspects
            .iter()
            .for_each(|(id, position)| by_object.entry(id.0).or_default().push(*position));
        let mut ids: Vec<_> = by_object.keys().copied().collect();
        ids.sort_unstable();
        for id in ids.into_iter().map(ObjectId) {
            for blocks in by_object[&id.0].chunks(RESYNC_CHUNK / COMPARE_BLOCK) {
                self.fail_if_stop_requested()?;
                self.recheck_file(id, blocks)?;
            }
        }
        Ok(())
    }

    /// Rechecks some blocks of one file. They amount to at most one chunk, which bounds how long
    /// the application is blocked.
    fn recheck_file(&mut self, id: ObjectId, blocks: &[u64]) -> Result<(), VerifyError> {
        self.progress.rechecked.fetch_add(1, Relaxed);
        let replicated_dir = self.replicated_dir;
        let guard = replicated_dir.objects.locks.lock_one(id);
        if replicated_dir.objects.is_orphan(id) || replicated_dir.objects.table.is_excluded(id) {
            return Ok(());
        }
        let chunks: Vec<Chunk> = blocks
            .iter()
            .map(|position| (id, *position, COMPARE_BLOCK as u32))
            .collect();
        let remote = self.fetch_remote_digests(&chunks)?;
        let read = |chunk: &Chunk| read_local_digests(replicated_dir, *chunk, COMPARE_FINE);
        let local: Sys<Vec<_>> = map_overlapped(&chunks, read).into_iter().collect();
        drop(guard);
        let Some(local) = self.check_local(id, local)? else {
            return Ok(());
        };
        // A file that the secondary lacks entirely is reported as a missing name, not as different
        // content.
        if self.absent.contains(id) {
            return Ok(());
        }
        let mut ranges = Vec::new();
        for ((&offset, (local_size, local)), (size, remote)) in blocks.iter().zip(local).zip(remote)
        {
            if size == digest::UNKNOWN_SIZE {
                self.record_unreadable_metadata(id, Side::Secondary);
                continue;
            }
            let digests = [&local, &digest::unpack_digests(&remote)];
            for at in
                find_differing_blocks(offset, (local_size, &local), (size, &remote), COMPARE_FINE)
            {
                let index = (at - offset) as usize / COMPARE_FINE;
                if digests
                    .iter()
                    .any(|node| node.get(index) == Some(&UNREADABLE))
                {
                    self.unreadable_pages.push((id, at));
                } else {
                    ranges.push((at, (local_size - at).min(COMPARE_FINE as u64)));
                }
            }
        }
        if !ranges.is_empty() {
            self.record_ranges(id, DifferenceKind::Content, ranges);
        }
        Ok(())
    }

    fn fetch_remote_digests(&mut self, chunks: &[Chunk]) -> Result<Digests, VerifyError> {
        let number = self.send_query(QueryRequest::Blocks {
            direct: true,
            block: COMPARE_FINE as u32,
            ranges: chunks.to_vec(),
        })?;
        match self.wait_for_response(number)? {
            QueryResult::Blocks(digests) if digests.len() == chunks.len() => Ok(digests),
            _ => Err(invalid_response_error()),
        }
    }
}

/// Returns the file's size, and the digests of a chunk on the local disk.
fn read_local_digests(
    replicated_dir: &ReplicatedDir,
    (id, offset, length): Chunk,
    block: usize,
) -> Sys<(u64, Vec<Digest>)> {
    let file = replicated_dir.objects.open_for_reading(id)?;
    let size = rustix::fs::fstat(&*file)?.st_size as u64;
    let range = (offset, u64::from(length).min(size.saturating_sub(offset)));
    Ok((
        size,
        digest::compute_range_digests(file.as_fd(), range, block, true)?,
    ))
}

/// Returns the offsets of the blocks of the local file that differ on the secondary, given each
/// node's file size and digests for a chunk.
fn find_differing_blocks(
    offset: u64,
    (local_size, local_digests): (u64, &[Digest]),
    (size, remote): (u64, &[u8]),
    block: usize,
) -> Vec<u64> {
    let mut theirs = digest::unpack_digests(remote).into_iter();
    let mut differing = Vec::new();
    for (number, local_digests) in local_digests.iter().enumerate() {
        let position = offset + (number * block) as u64;
        let length = (local_size - position).min(block as u64) as usize;
        let equal = theirs.next().is_some_and(|remote| {
            size != digest::UNKNOWN_SIZE && blocks_match(local_digests, &remote, length)
        });
        if !equal {
            differing.push(position);
        }
    }
    differing
}
