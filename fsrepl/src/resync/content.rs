//! The content phase of a resync. Objects are processed one after another, each chunk under the
//! object's lock. Blocks whose digests match on the secondary are not sent. One query to the
//! secondary covers a batch of many objects, called a round. The digests for the next rounds are
//! requested, and their data is prefetched, while the current one is sent.

use super::digest::{self, Digest};
use super::file::{BlockComparison, FileState, FileSync, NextAction, Part};
use super::progress::ResyncActivity;
use super::source::{BulkChannel, ResyncError, ResyncSource, Round, StatCheck, narrow_region};
use crate::apply::read_xattrs;
use crate::id::{ObjectId, Timestamp};
use crate::limits::{
    COMPARE_BLOCK, COMPARE_FINE, FRAME_BODY, RESYNC_CHUNK, RESYNC_PIPELINE_DEPTH,
    RESYNC_QUERY_BYTES, RESYNC_REQUEST_BYTES, RESYNC_ROUND, RESYNC_ROUND_BYTES,
};
use crate::objects::{Kind, OpenObject, credentials, mtime};
use crate::op::{self, Fallocate, Op, QueryRequest, QueryResult, SyncMeta, Xattr, kind};
use crate::os::inode_flags;
use crate::os::media::is_transfer_error;
use crate::os::sys::{find_data_end, find_next_data, read_fully};
use crate::ranges::Range;
use rustix::fd::AsFd;
use rustix::fs::{AtFlags, Stat};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

const PUNCH: u32 = (libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE) as u32;

/// An operation needed to bring part of a chunk in sync.
enum RepairOp {
    /// A local hole where the secondary may have data: offset and length.
    Hole(u64, u64),
    /// A block that differs: offset and data.
    Block(u64, Vec<u8>),
}

impl ResyncSource<'_> {
    /// Brings all queued objects in sync.
    pub(super) fn sync_content(&mut self, bulk: &mut dyn BulkChannel) -> Result<(), ResyncError> {
        credentials::switch_to_root();
        while let Some(round) = self.await_next_query_batch(bulk)? {
            for StatCheck {
                id,
                size,
                remote_stat,
            } in round.stat_checks
            {
                self.compare_size_and_mtime(id, size, remote_stat)?;
                self.throttle()?;
            }
            let mut to_refine = Vec::new();
            for part in round.parts {
                let id = part.id;
                let mut file = self.contents.files.remove(&id.0).unwrap_or_default();
                file.begin_range_batch(part);
                match self.advance_file_sync(bulk, id, &mut file)? {
                    NextAction::Refine => to_refine.push((id, file)),
                    _ => self.count_file_as_done_or_save_progress(id, file),
                }
                self.throttle()?;
            }
            if !to_refine.is_empty() {
                self.request_sub_block_digests(bulk, &mut to_refine)?;
                for (id, mut file) in to_refine {
                    self.advance_file_sync(bulk, id, &mut file)?;
                    self.count_file_as_done_or_save_progress(id, file);
                    self.throttle()?;
                }
            }
            self.contents
                .density
                .update_budget_for_skipping_comparison();
            self.yield_to_application()?;
        }
        Ok(())
    }

    fn count_file_as_done_or_save_progress(&mut self, id: ObjectId, file: FileSync) {
        if file.part.is_last {
            self.progress.files.1.fetch_add(1, Relaxed);
        } else {
            self.contents.files.insert(id.0, file);
        }
    }

    /// Compares the size and modification time of a file. If they match, only the attributes are
    /// sent; otherwise the file is queued for a digest comparison.
    fn compare_size_and_mtime(
        &mut self,
        id: ObjectId,
        size: u64,
        remote_stat: Option<(u64, Timestamp)>,
    ) -> Result<(), ResyncError> {
        let volume = self.volume;
        let _guard = volume.objects.locks.lock_one(id);
        let remote_stat = remote_stat.filter(|_| !volume.cursors.is_restart_requested(id));
        match self.open_if_dirty(id)? {
            Some((object, stat)) if remote_stat == Some((stat.st_size as u64, mtime(&stat))) => {
                self.progress.bytes.1.fetch_add(size, Relaxed);
                self.send_attributes_and_mark_synced(id, &object, &stat)?;
            }
            Some(_) => {
                self.contents.differing.push_back((id, size));
                return Ok(());
            }
            None => {}
        }
        self.progress.files.1.fetch_add(1, Relaxed);
        Ok(())
    }

    /// Resynchronises one object as far as the current query batch (round) allows.
    fn advance_file_sync(
        &mut self,
        bulk: &mut dyn BulkChannel,
        id: ObjectId,
        file: &mut FileSync,
    ) -> Result<NextAction, ResyncError> {
        let (locks, cursors) = (&self.volume.objects.locks, &self.volume.cursors);
        while file.state != FileState::Done {
            let guard = locks.lock_one(id);
            let mut next = NextAction::Restart;
            if let Some((object, stat)) = self.open_if_dirty(id)? {
                let is_file = object.kind == Kind::File;
                let size = if is_file { stat.st_size as u64 } else { 0 };
                // Abandon the transfer if the whole file became dirty after it began. In that case
                // the file is already queued for a new transfer.
                let is_current = file.fully_dirty == self.scope.is_fully_dirty(id)
                    && !cursors.is_restart_requested(id);
                if !is_file || is_current {
                    match file.next_action(size, cursors.get(id)) {
                        NextAction::Compare(range) => {
                            self.compare_chunk_and_send_differences(bulk, id, file, &object, range)?
                        }
                        NextAction::Send(range) => {
                            self.send_chunk_without_comparing(bulk, id, file, &object, range)?
                        }
                        _ => {}
                    }
                    cursors.set(id, file.resync_cursor());
                    next = file.next_action(size, cursors.get(id));
                }
                if next == NextAction::Finish {
                    self.send_attributes_and_mark_synced(id, &object, &stat)?;
                }
            }
            match next {
                NextAction::Compare(_) | NextAction::Send(_) => {}
                NextAction::Refine | NextAction::Wait => return Ok(next),
                NextAction::Finish | NextAction::Restart => {
                    cursors.set(id, None);
                    file.end_transfer();
                    return Ok(next);
                }
            }
            drop(guard);
            self.throttle()?;
        }
        Ok(NextAction::Finish)
    }

    /// Opens an object that is not in sync yet. Returns `None` if it is in sync or no longer
    /// exists; in the latter case the secondary is notified.
    pub(super) fn open_if_dirty(
        &mut self,
        id: ObjectId,
    ) -> Result<Option<(Arc<OpenObject>, Stat)>, ResyncError> {
        self.check_for_out_of_band_change(id)?;
        let (volume, objects) = (self.volume, &self.volume.objects);
        if volume.is_content_in_sync(id, self.epoch) {
            return Ok(None);
        }
        let open = || {
            let object = objects.open_for_reading(id)?;
            let mut stat = rustix::fs::statat(&*object, c"", AtFlags::EMPTY_PATH)?;
            objects.times.apply_pending_mtime(id, &mut stat);
            Ok((object, stat))
        };
        let found = if volume.is_unreplicated(id) {
            None
        } else {
            Self::none_if_object_removed(id, open())?
        };
        if found.is_none() {
            self.send_object_removed(id)?;
        }
        Ok(found)
    }

    /// Sends the attributes of the object and marks it as in sync.
    fn send_attributes_and_mark_synced(
        &mut self,
        id: ObjectId,
        object: &OpenObject,
        stat: &Stat,
    ) -> Result<(), ResyncError> {
        self.send_attributes(id, object, stat)?;
        self.volume
            .objects
            .table
            .update(id, |entry| entry.content_epoch = self.epoch);
        Ok(())
    }

    /// Compares the first chunk of a range and sends the differences, unless fine digests are
    /// needed first.
    fn compare_chunk_and_send_differences(
        &mut self,
        bulk: &mut dyn BulkChannel,
        id: ObjectId,
        file: &mut FileSync,
        object: &OpenObject,
        (from, to): Range,
    ) -> Result<(), ResyncError> {
        let local_error = |err| ResyncError::Local(id, err);
        // A hole at the start of the range is handled in one step, however long it is. Data is
        // processed one chunk at a time.
        let data = find_next_data(object, from)
            .map_err(local_error)?
            .unwrap_or(to)
            .min(to);
        let until = to.min((data - data % COMPARE_BLOCK as u64).max(from) + RESYNC_CHUNK as u64);
        let (mut repair, mut needs_refinement, mut at) = (Vec::new(), Vec::new(), from);
        let read =
            digest::for_each_block(object, from, until - from, COMPARE_BLOCK, |offset, data| {
                if offset > at {
                    repair.push(RepairOp::Hole(at, offset - at));
                }
                at = offset + data.len() as u64;
                match file.compare_block(offset, data) {
                    BlockComparison::Same => {}
                    BlockComparison::Differs => repair.push(RepairOp::Block(offset, data.to_vec())),
                    BlockComparison::NeedsRefinement => needs_refinement.push(offset),
                }
            });
        if read.is_err_and(is_transfer_error) {
            return self.send_chunk_by_page(bulk, file, object, (from, until));
        }
        read.map_err(local_error)?;
        if until > at {
            repair.push(RepairOp::Hole(at, until - at));
        }
        if !file.advance_compared_offset(until, needs_refinement) {
            return Ok(());
        }
        let sent_before = self.progress.bytes.2.load(Relaxed);
        for repair in repair {
            match repair {
                RepairOp::Hole(offset, length) if file.needs_hole_punch(offset, length) => {
                    self.send_hole(id, offset, length)?
                }
                RepairOp::Hole(..) => {}
                RepairOp::Block(offset, data) => {
                    self.send_differing_block(id, file, object, offset, &data)?
                }
            }
        }
        self.contents.density.record_comparison(
            until - from,
            self.progress.bytes.2.load(Relaxed) - sent_before,
        );
        self.progress.bytes.1.fetch_add(until - from, Relaxed);
        Ok(())
    }

    pub(super) fn send_hole(
        &mut self,
        id: ObjectId,
        offset: u64,
        length: u64,
    ) -> Result<(), ResyncError> {
        let op = Op {
            offset,
            aux: PUNCH,
            ..Op::new(kind::FALLOCATE, id).with_body(&Fallocate { length })
        };
        self.send_resync_op(&op, false).map(drop)
    }

    /// Sends a block that differs, or only its differing parts if fine digests (of smaller blocks)
    /// are available. Holes are preserved.
    fn send_differing_block(
        &mut self,
        id: ObjectId,
        file: &FileSync,
        object: &OpenObject,
        offset: u64,
        data: &[u8],
    ) -> Result<(), ResyncError> {
        if !file.has_sub_block_digests(offset) {
            return self.send_data(id, object, offset, data, file.remote_may_have_data(offset));
        }
        let mut local_digests: Vec<Digest> = vec![digest::HOLE; data.len().div_ceil(COMPARE_FINE)];
        digest::for_each_block(
            object,
            offset,
            data.len() as u64,
            COMPARE_FINE,
            |at, part| {
                local_digests[(at - offset) as usize / COMPARE_FINE] =
                    digest::compute_block_digest(part);
            },
        )
        .map_err(|err| ResyncError::Local(id, err))?;
        for (from, to) in file.find_differing_ranges(offset, &local_digests) {
            let part = &data[(from - offset) as usize..data.len().min((to - offset) as usize)];
            self.send_data(id, object, from, part, true)?;
        }
        Ok(())
    }

    pub(super) fn send_data(
        &mut self,
        id: ObjectId,
        object: &OpenObject,
        offset: u64,
        data: &[u8],
        occupied: bool,
    ) -> Result<(), ResyncError> {
        let local_error = |err| ResyncError::Local(id, err);
        let end = offset + data.len() as u64;
        let mut at = offset;
        while at < end {
            let begin = find_next_data(object, at)
                .map_err(local_error)?
                .unwrap_or(end)
                .min(end);
            if begin > at && occupied {
                self.send_hole(id, at, begin - at)?;
            }
            if begin == end {
                break;
            }
            let hole = find_data_end(object, begin, end).map_err(local_error)?;
            self.send_write(
                id,
                begin,
                &data[(begin - offset) as usize..(hole - offset) as usize],
            )?;
            at = hole;
        }
        Ok(())
    }

    fn send_write(&mut self, id: ObjectId, offset: u64, data: &[u8]) -> Result<(), ResyncError> {
        self.progress.bytes.2.fetch_add(data.len() as u64, Relaxed);
        self.send_resync_op(
            &Op {
                offset,
                payload: data,
                ..Op::new(kind::WRITE, id)
            },
            false,
        )
        .map(drop)
    }

    /// Sends the first chunk of a range without comparing it.
    fn send_chunk_without_comparing(
        &mut self,
        bulk: &mut dyn BulkChannel,
        id: ObjectId,
        file: &mut FileSync,
        object: &OpenObject,
        (from, to): Range,
    ) -> Result<(), ResyncError> {
        let local_error = |err| ResyncError::Local(id, err);
        let data = find_next_data(object, from)
            .map_err(local_error)?
            .unwrap_or(to)
            .min(to);
        if data > from && file.remote_may_have_data(from) {
            self.send_hole(id, from, data - from)?;
        }
        let limit = to.min(data + RESYNC_CHUNK as u64);
        let until = find_data_end(object, data, limit).map_err(local_error)?;
        let mut reached = data;
        if data < until {
            let mut buffer = std::mem::take(&mut self.buffer);
            buffer.resize((until - data) as usize, 0);
            let read = read_fully(object.as_fd(), data, &mut buffer);
            if read.is_err_and(is_transfer_error) {
                return self.send_chunk_by_page(bulk, file, object, (from, until));
            }
            let bytes_read = read.map_err(local_error)?;
            self.send_write(id, data, &buffer[..bytes_read])?;
            reached = if bytes_read == buffer.len() {
                until
            } else {
                to
            };
            self.buffer = buffer;
        }
        self.progress.bytes.1.fetch_add(reached - from, Relaxed);
        file.advance_sent_offset(reached);
        Ok(())
    }

    pub(super) fn send_attributes(
        &mut self,
        id: ObjectId,
        object: &OpenObject,
        stat: &Stat,
    ) -> Result<(), ResyncError> {
        let Some(xattrs) = Self::none_if_object_removed(id, read_xattrs(object.as_fd()))? else {
            return Ok(());
        };
        let is_file = object.kind == Kind::File;
        let flags = if is_file || object.kind == Kind::Directory {
            inode_flags::get_flags(object)
        } else {
            None
        };
        let (xattrs, large) = split_large_xattrs(xattrs);
        // An immutable or append-only object would reject the attributes that follow SYNC_META.
        let deferred_flags =
            flags.filter(|flags| flags & inode_flags::LOCKING != 0 && !large.is_empty());
        let body = SyncMeta {
            mode: stat.st_mode,
            uid: stat.st_uid,
            gid: stat.st_gid,
            size: is_file.then_some(stat.st_size as u64),
            xattrs,
            flags: flags.filter(|_| deferred_flags.is_none()),
        };
        self.send_resync_op(
            &Op::new(kind::SYNC_META, id)
                .with_mtime(mtime(stat))
                .with_body(&body),
            false,
        )?;
        for (name, value) in large {
            let body = Xattr {
                name,
                mode: stat.st_mode & 0o7777,
            };
            self.send_resync_op(
                &Op {
                    payload: &value,
                    ..Op::new(kind::SETXATTR, id)
                        .with_mtime(mtime(stat))
                        .with_body(&body)
                },
                false,
            )?;
        }
        if let Some(flags) = deferred_flags {
            let body = op::Flags::from_replicated(flags);
            self.send_resync_op(&Op::new(kind::FLAGS, id).with_body(&body), false)?;
        }
        Ok(())
    }
}

type Xattrs = Vec<(op::Bytes, op::Bytes)>;

/// Splits extended attributes into those that fit in the body of one frame and those that must be
/// sent individually. Some file systems allow many large values.
fn split_large_xattrs(xattrs: Xattrs) -> (Xattrs, Xattrs) {
    let mut capacity = FRAME_BODY / 4;
    xattrs.into_iter().partition(|(name, value)| {
        let size = name.len() + value.len() + 16;
        let fits = size <= capacity;
        capacity -= if fits { size } else { 0 };
        fits
    })
}

// A round is a batch of objects covered by one digest or stat query. Rounds are pipelined ahead of
// the data that is being sent.

impl ResyncSource<'_> {
    /// Returns the next batch of objects (round) once the response to its query has arrived. The
    /// queries for the following rounds are sent first.
    pub(super) fn await_next_query_batch(
        &mut self,
        bulk: &mut dyn BulkChannel,
    ) -> Result<Option<Round>, ResyncError> {
        while self.contents.rounds.len() <= RESYNC_PIPELINE_DEPTH {
            let Some(round) = self.build_query_batch(bulk)? else {
                break;
            };
            self.contents.rounds.push_back(round);
        }
        let Some(mut round) = self.contents.rounds.pop_front() else {
            return Ok(None);
        };
        let first = round
            .parts
            .first()
            .map(|part| part.id)
            .or(round.stat_checks.first().map(|check| check.id));
        *self.progress.activity.lock() = ResyncActivity::Content(first.unwrap_or_default());
        // Wait for the disk here, where the application's writes do not wait for an object's lock.
        self.volume.objects.load(&std::mem::take(&mut round.unread));
        if round.query.is_none() && !self.scope.everything {
            self.pacer.mark_step_as_light();
        }
        if let Some((query_id, locations)) = round.query.take() {
            match self.await_response(bulk, query_id)? {
                QueryResult::Digests(response) if response.len() == locations.len() => {
                    response
                        .iter()
                        .zip(locations)
                        .for_each(|(response, (part, from))| {
                            round.parts[part]
                                .remote
                                .record_response(from, response, COMPARE_BLOCK)
                        });
                }
                QueryResult::Stats(response) if response.len() == round.stat_checks.len() => {
                    response
                        .into_iter()
                        .zip(&mut round.stat_checks)
                        .for_each(|(stats, check)| check.remote_stat = stats);
                }
                _ => return Err(ResyncError::unexpected_response()),
            }
        }
        Ok(Some(round))
    }

    fn build_query_batch(
        &mut self,
        bulk: &mut dyn BulkChannel,
    ) -> Result<Option<Round>, ResyncError> {
        let stat_check = self.scope.everything && !self.plan.hash;
        let (mut round, mut chunks, mut locations, mut bytes) =
            (Round::default(), Vec::new(), Vec::new(), 0);
        // A file whose ranges do not all fit ends this query batch (round), because a round holds
        // at most one set of ranges from each file.
        while round.parts.len() + round.stat_checks.len() < RESYNC_ROUND
            && bytes < self.pacer.step_bytes()
        {
            let max_bytes = self.pacer.step_bytes() - bytes;
            let found = if let Some(id) = self.contents.continued.take() {
                Some(match self.volume.objects.open_for_reading(id) {
                    Ok(object) => self.take_next_file_ranges(id, &object, max_bytes),
                    // The file was removed or cannot be opened. A persistent error recurs when the
                    // file is sent, and is handled there.
                    Err(_) => self
                        .contents
                        .files
                        .entry(id.0)
                        .or_default()
                        .take_remaining_ranges(id),
                })
            } else if let Some((id, size)) = self.contents.differing.pop_front() {
                self.begin_object_transfer(id, size, max_bytes)?
            } else if stat_check && !chunks.is_empty() {
                // One query requests either digests or sizes and modification times, not both.
                break;
            } else if let Some((id, size)) = self.contents.queued.pop_front() {
                let is_file = self.volume.objects.table.with_entry(id, |entry| entry.kind)
                    == Some(Kind::File);
                if stat_check
                    && is_file
                    && !self.empty_on_secondary.contains(id)
                    && !self.contents.files.contains_key(&id.0)
                {
                    round.stat_checks.push(StatCheck {
                        id,
                        size,
                        remote_stat: None,
                    });
                    continue;
                }
                self.begin_object_transfer(id, size, max_bytes)?
            } else {
                break;
            };
            let Some(part) = found else {
                self.throttle()?;
                continue;
            };
            bytes += part.bytes.max(RESYNC_REQUEST_BYTES);
            if self.should_request_digests(&part) {
                for (from, to) in split_into_query_chunks(&part.ranges) {
                    chunks.push((part.id, from, (to - from) as u32));
                    locations.push((round.parts.len(), from));
                }
            }
            round.parts.push(part);
            if self.contents.continued.is_some() {
                break;
            }
        }
        let request = if !chunks.is_empty() {
            Some(QueryRequest::Digests {
                block: COMPARE_BLOCK as u32,
                ranges: chunks,
            })
        } else if !round.stat_checks.is_empty() {
            let ids = round.stat_checks.iter().map(|check| check.id);
            Some(QueryRequest::Stats(ids.collect()))
        } else if round.parts.is_empty() {
            return Ok(None);
        } else {
            None
        };
        if let Some(request) = request {
            round.query = Some((self.send_query(bulk, request, self.query_after)?, locations));
        }
        self.prefetch_round(&mut round);
        Ok(Some(round))
    }

    /// Starts reading the data of `round`, unless that would delay the requests of a
    /// busy application.
    fn prefetch_round(&self, round: &mut Round) {
        for part in round.parts.iter().filter(|part| part.bytes > 0) {
            let ranges = part.ranges.iter().map(|(from, to)| (part.id, *from, *to));
            round.unread.extend(ranges);
        }
        if !self.pacer.is_application_busy() {
            let ranges = std::mem::take(&mut round.unread);
            self.volume.objects.prefetch(&ranges);
        }
    }

    /// Returns true if digests should be requested for the file ranges in `part`. They are skipped
    /// for data that the secondary does not have, for dirty data no larger than one fine block, and
    /// for data that most likely differs throughout.
    fn should_request_digests(&mut self, part: &Part) -> bool {
        let bytes = part.ranges.iter().map(|(from, to)| to - from).sum();
        let Some(file) = self.contents.files.get(&part.id.0) else {
            return false;
        };
        let is_small =
            !self.scope.everything && part.is_last && file.dirty_bytes <= COMPARE_FINE as u64;
        !file.is_remote_empty
            && !part.is_unsent
            && !part.ranges.is_empty()
            && !is_small
            && !self.contents.density.try_skip_comparison(bytes)
    }

    /// Starts the transfer of an object and returns its first batch of ranges to compare, or `None`
    /// if nothing remains to be done.
    fn begin_object_transfer(
        &mut self,
        id: ObjectId,
        size: u64,
        max_bytes: u64,
    ) -> Result<Option<Part>, ResyncError> {
        let volume = self.volume;
        // The object may be in sync already: it was sent under another name, or created in sync. A
        // transfer in progress is not started twice; if its data was shifted in the meantime, the
        // object is in the resync queue again.
        let mut is_removed = self.is_deleted_or_excluded(id);
        if !is_removed
            && !volume.is_content_in_sync(id, self.epoch)
            && !self.contents.files.contains_key(&id.0)
        {
            let guard = volume.objects.locks.lock_one(id);
            if volume.cursors.take_restart_request(id) {
                // The operation that requested it may replace the secondary's file.
                self.query_after = self.stream.last_seq();
            }
            drop(guard);
            if volume.objects.table.with_entry(id, |entry| entry.kind) != Some(Kind::File) {
                return Ok(Some(
                    self.contents
                        .files
                        .entry(id.0)
                        .or_default()
                        .take_remaining_ranges(id),
                ));
            }
            let fully_dirty = self.scope.is_fully_dirty(id);
            if fully_dirty {
                volume.objects.evict_cached_zeros(id);
            }
            // The entry in `empty_on_secondary` is consumed here: if the transfer has to restart,
            // the secondary's file is no longer empty.
            let is_remote_empty = fully_dirty && self.empty_on_secondary.remove(id);
            if is_remote_empty && size <= RESYNC_CHUNK as u64 {
                // A small file need not be opened yet. Anything that it has grown by is sent too.
                let mut file = FileSync::new(fully_dirty, true, size, vec![(0, size)]);
                let part = Part {
                    bytes: size,
                    ..file.take_remaining_ranges(id)
                };
                self.contents.files.insert(id.0, file);
                return Ok(Some(part));
            }
            if let Some(object) =
                Self::none_if_object_removed(id, volume.objects.open_for_reading(id))?
            {
                let size = rustix::fs::fstat(&*object)
                    .map_err(|err| ResyncError::Local(id, err))?
                    .st_size as u64;
                let file = if fully_dirty {
                    FileSync::new(fully_dirty, is_remote_empty, size, vec![(0, size)])
                } else {
                    // The regions are not clipped to the file size, because the file may
                    // grow into them.
                    FileSync::for_regions(self.scope.dirty_ranges(id))
                };
                self.contents.files.insert(id.0, file);
                return Ok(Some(self.take_next_file_ranges(id, &object, max_bytes)));
            }
            is_removed = true;
        }
        self.progress.files.1.fetch_add(1, Relaxed);
        self.progress.bytes.1.fetch_add(size, Relaxed);
        if is_removed {
            self.send_object_removed(id).map(|()| None)
        } else {
            Ok(None)
        }
    }

    fn take_next_file_ranges(&mut self, id: ObjectId, object: &OpenObject, max_bytes: u64) -> Part {
        // These are only hints. An error recurs when the range is read.
        let data = |at| find_next_data(object, at).map_or(at, |data| data.unwrap_or(u64::MAX));
        let hole = |at, limit| find_data_end(object, at, limit).unwrap_or(limit);
        let size = rustix::fs::fstat(object).map_or(u64::MAX, |stat| stat.st_size as u64);
        let file = self.contents.files.entry(id.0).or_default();
        file.list_dirty_blocks(size, |region, blocks| {
            narrow_region(self.volume, id, region, blocks)
        });
        let part = file.take_next_range_batch(id, max_bytes, data, hole);
        self.progress.steps.fetch_add(1, Relaxed);
        self.contents.continued = (!part.is_last).then_some(id);
        part
    }

    /// Requests fine digests (of [`COMPARE_FINE`] bytes each) for the blocks that differ.
    pub(super) fn request_sub_block_digests(
        &mut self,
        bulk: &mut dyn BulkChannel,
        files: &mut [(ObjectId, FileSync)],
    ) -> Result<(), ResyncError> {
        let blocks = files.iter().flat_map(|(id, file)| {
            file.blocks_to_refine
                .iter()
                .map(|at| (*id, *at, COMPARE_BLOCK as u32))
        });
        let chunks: Vec<_> = blocks.collect();
        let count = chunks.len();
        let query_id = self.send_query(
            bulk,
            QueryRequest::Digests {
                block: COMPARE_FINE as u32,
                ranges: chunks,
            },
            self.query_after,
        )?;
        let response = match self.await_response(bulk, query_id)? {
            QueryResult::Digests(response) if response.len() == count => response,
            _ => return Err(ResyncError::unexpected_response()),
        };
        let mut response = response.iter();
        files
            .iter_mut()
            .for_each(|(_, file)| file.add_sub_block_digests(&mut response));
        Ok(())
    }
}

/// Splits `ranges` into chunks that each fit in one digest response.
fn split_into_query_chunks(ranges: &VecDeque<(u64, u64)>) -> Vec<(u64, u64)> {
    // Long holes need no digests; they are sent as holes.
    let short_ranges = ranges
        .iter()
        .filter(|(from, to)| to - from <= 2 * RESYNC_ROUND_BYTES);
    let mut chunks: Vec<(u64, u64)> = Vec::new();
    for &(from, to) in short_ranges {
        for at in (from..to).step_by(RESYNC_QUERY_BYTES) {
            let until = (at + RESYNC_QUERY_BYTES as u64).min(to);
            match chunks.last_mut() {
                // Merge a hole with the data that follows it.
                Some((first, last))
                    if *last == at && until - *first <= RESYNC_QUERY_BYTES as u64 =>
                {
                    *last = until
                }
                _ => chunks.push((at, until)),
            }
        }
    }
    chunks
}
