//! Watches the space of the points, gives some of them up, and frees their data.
//!
//! A point is given up in three steps, after each of which all others are valid: its segment loses
//! the point, the segment is merged into its predecessor or removed from the list, and its files
//! are deleted.

use super::retention::{self, Period, Pressure};
use super::{Chain, FAILED_FLUSH, PointStore, Segment, State, read_clock_ms};
use crate::limits::{VIEW_MAX_RESERVE, VIEW_RESERVE_DIVISOR};
use crate::objects::credentials;
use crate::objects::trees::list_names;
use crate::os::free_space::count_free_bytes;
use crate::os::sys::Sys;
use crate::preserve::snapshot::merge::SegmentMerger;
use crate::preserve::snapshot::segment::{
    SegmentSize, delete_segment, format_name, open_views_dir,
};
use crate::preserve::snapshot::validity::MANIFEST_FILE;
use fsrepl_types::report::format_bytes;
use rustix::fd::{AsFd, OwnedFd};
use rustix::fs::{fstat, fstatvfs};
use rustix::io::Errno;
use std::ffi::CString;
use std::io::{self, ErrorKind};

/// Returns the free space in bytes below which all points are given up, on a file system of `size`
/// bytes.
pub fn compute_reserve(size: u64) -> u64 {
    (size / VIEW_RESERVE_DIVISOR).min(VIEW_MAX_RESERVE)
}

/// Returns the free space and the size of a file system, in bytes.
fn measure_disk(dir: impl AsFd) -> Sys<(u64, u64)> {
    let usage = fstatvfs(dir)?;
    let size = usage.f_blocks.saturating_mul(usage.f_frsize);
    Ok((count_free_bytes(&usage), size))
}

impl Chain {
    /// Returns the period of each point, and the position of its segment. Unless this node
    /// `makes_points`, the last one is no longer the latest of the module.
    fn list_periods(&self, makes_points: bool, now_ms: u64) -> (Vec<Period>, Vec<usize>) {
        let mut periods: Vec<Period> = Vec::new();
        let mut positions = Vec::new();
        for (position, segment) in self.segments.iter().enumerate() {
            if let Some(point) = segment.point {
                if let Some(previous) = periods.last_mut() {
                    previous.ended_ms = point.time_ms;
                }
                periods.push(Period {
                    cause: point.cause,
                    began_ms: point.time_ms,
                    ended_ms: point.time_ms,
                    bytes: 0,
                });
                positions.push(position);
            }
            if let Some(period) = periods.last_mut() {
                period.bytes += self
                    .measure(position)
                    .iter()
                    .map(|it| it.bytes)
                    .sum::<u64>();
            }
        }

        if let Some((period, open)) = periods.last_mut().zip(self.segments.last()) {
            period.ended_ms = if makes_points { now_ms } else { open.began_ms };
        }
        (periods, positions)
    }

    /// Gives up the points of the segments at `positions`, unless they are being read. Returns true
    /// if there was any.
    fn give_up(&mut self, positions: impl IntoIterator<Item = usize>) -> bool {
        let pinned = self.pin.as_ref().and_then(|it| self.find_segment(it.point));
        let mut has_changed = false;
        for position in positions {
            if pinned.is_none_or(|pinned| position < pinned) {
                has_changed |= self.segments[position].point.take().is_some();
            }
        }
        has_changed
    }

    /// Returns the first point that is followed by closed segments without one, and those.
    fn find_mergeable(&self) -> Option<&[Segment]> {
        let (_, closed) = self.segments.split_last().filter(|_| self.pin.is_none())?;
        let mut runs = closed.chunk_by(|_, next| next.point.is_none());
        runs.find(|run| run.len() > 1)
    }
}

impl PointStore {
    /// Returns the directories that are on the same file system as that with `index`.
    pub(super) fn list_neighbours(&self, index: usize) -> Sys<Vec<usize>> {
        let device = fstat(&self.meta_dirs[index])?.st_dev;
        let mut neighbours = Vec::new();
        for (other, meta_dir) in self.meta_dirs.iter().enumerate() {
            if fstat(meta_dir)?.st_dev == device {
                neighbours.push(other);
            }
        }
        Ok(neighbours)
    }

    /// Returns the reason why there can be no points at present, if there is one.
    pub fn find_obstacle(&self) -> Option<String> {
        if self.has_failed_flush() {
            return Some(FAILED_FLUSH.to_owned());
        }
        self.directories.iter().find_map(|directory| {
            let name = &directory.name;
            let (free, size) = measure_disk(&directory.root).ok()?;
            let reserve = compute_reserve(size);
            (free < reserve).then(|| {
                let reserve = format_bytes(reserve);
                format!("the file system of {name} has less than {reserve} of free space")
            })
        })
    }

    pub(super) fn revoke_if_obstructed(&self, state: &State) {
        if let Some(chain) = &state.chain
            && let Some(reason) = self.find_obstacle()
        {
            chain.validity.revoke(&reason);
        }
    }

    /// Enforces the limits that must not wait for a merge. Returns true if any data is being saved.
    pub fn check_limits(&self) -> bool {
        let mut state = self.state.lock();
        if state.is_closed {
            return false;
        }

        self.revoke_if_obstructed(&state);
        if let Some(chain) = &mut state.chain
            && let Some(reason) = chain.find_exceeded_limit()
        {
            chain.unpin(&reason);
            self.wakeup.compactor.set();
        }
        self.publish(&mut state);
        state.chain.is_some()
    }

    fn assess_pressure(&self, chain: &Chain) -> Sys<Pressure> {
        let used = chain.measure_from(0);
        let mut worst = Pressure::None;
        for (index, meta_dir) in self.meta_dirs.iter().enumerate() {
            let used = self.list_neighbours(index)?.into_iter().map(|it| used[it]);
            let (free, size) = measure_disk(meta_dir)?;
            worst = worst.max(Pressure::assess(used.sum(), free, size));
        }
        Ok(worst)
    }

    /// Gives up the points that are too old or too large, and frees their space. This may take
    /// long, and only one thread may call it.
    pub fn compact(&self, makes_points: bool) {
        credentials::switch_to_root();
        self.update_chain(|state| {
            let now_ms = read_clock_ms();
            let chain = state.chain.as_mut()?;
            let (periods, positions) = chain.list_periods(makes_points, now_ms);
            let expired = match self.is_periodic() {
                true => retention::list_expired(&periods, now_ms),
                false => retention::list_expired_events(&periods, now_ms),
            };
            Some(chain.give_up(expired.into_iter().map(|index| positions[index])))
        });

        // Each round removes a segment or a point. The space is judged only when all is freed.
        loop {
            if let Err(err) = self.delete_garbage() {
                tracing::warn!(%err, "failed to delete the data of a recovery point or a backup");
            }
            if !self.merge_once() && !self.give_up_for_space() {
                return;
            }
        }
    }

    /// Runs `change`, which returns true if it has changed the list of segments, and stores that.
    fn update_chain(&self, change: impl FnOnce(&mut State) -> Option<bool>) -> bool {
        let mut state = self.state.lock();
        self.collect_ended_chain(&mut state);
        if state.is_closed {
            return false;
        }
        let has_changed = change(&mut state) == Some(true);

        if let Some(chain) = &mut state.chain {
            match chain.segments.iter().position(|it| it.point.is_some()) {
                None => chain.validity.revoke("no point is left"),
                Some(0) if !has_changed => {}
                Some(first) => {
                    chain.segments.drain(..first);
                    if let Err(err) = self.store_manifest(chain, Some(&self.boot), false) {
                        let reason = format!("their list could not be stored: {err}");
                        chain.validity.revoke(&reason);
                    }
                }
            }
        }
        self.publish(&mut state);
        has_changed
    }

    fn give_up_for_space(&self) -> bool {
        self.update_chain(|state| {
            let chain = state.chain.as_mut()?;
            let pressure = self.assess_pressure(chain).ok()?;
            let (periods, positions) = chain.list_periods(true, read_clock_ms());
            let victims = retention::select_for_space(&periods, pressure);
            let victims = &positions[victims];
            let mut points = victims.iter().filter_map(|it| chain.segments[*it].point);
            let is_promised = points.any(|point| self.schedule.promises(point));
            let has_changed = chain.give_up(victims.iter().copied());

            state.is_short_of_space = pressure != Pressure::None;
            if has_changed {
                state.record_loss("they need more than a third of the free space", is_promised);
            }
            Some(has_changed)
        })
    }

    /// Joins one point's segments. Returns true if the list of segments has changed.
    fn merge_once(&self) -> bool {
        let state = self.state.lock();
        let Some(chain) = state.chain.as_ref().filter(|_| !state.is_closed) else {
            return false;
        };
        let Some(run) = chain.find_mergeable().map(<[Segment]>::to_vec) else {
            return false;
        };
        let validity = chain.validity.clone();
        drop(state);

        let check = || validity.ensure_valid();
        let merge = |(index, meta_dir)| merge_in_directory(meta_dir, index, &run, &check);
        let sizes = self.meta_dirs.iter().enumerate().map(merge).collect();
        let sizes: Vec<SegmentSize> = match sizes {
            Ok(sizes) => sizes,
            Err(err) => {
                validity.revoke(&format!("their undo logs could not be merged: {err}"));
                return true;
            }
        };

        self.update_chain(|state| {
            // A reader that has begun meanwhile needs the old segments.
            let chain = state.chain.as_mut().filter(|chain| chain.pin.is_none())?;
            let first = chain.find_segment(run[0].id)?;
            chain.segments[first].sizes = sizes;
            chain.segments.drain(first + 1..first + run.len());
            Some(true)
        })
    }

    /// Deletes everything that the chain does not need, including the views of earlier engines.
    fn delete_garbage(&self) -> io::Result<()> {
        for meta_dir in self.meta_dirs.iter() {
            let views_dir = match open_views_dir(meta_dir) {
                Err(Errno::NOENT) => continue,
                other => other?,
            };
            for name in self.list_garbage(&views_dir)? {
                delete_segment(&views_dir, &name)?;
            }
        }

        // An operation that lacks space waits for this.
        let state = self.state.lock();
        if state.chain.is_none() {
            for directory in &self.directories {
                directory.slot.set(None);
            }
        }
        Ok(())
    }

    fn list_garbage(&self, views_dir: &OwnedFd) -> Sys<Vec<CString>> {
        let mut state = self.state.lock();
        self.collect_ended_chain(&mut state);

        let mut names = list_names(views_dir)?;
        if let Some(chain) = &state.chain {
            let needed = Vec::from_iter(chain.segments.iter().map(|it| format_name(it.id)));
            names.retain(|name| !needed.contains(name) && *name != format_name(MANIFEST_FILE));
        }
        Ok(names)
    }
}

fn merge_in_directory(
    meta_dir: &OwnedFd,
    index: usize,
    run: &[Segment],
    check: &dyn Fn() -> io::Result<()>,
) -> io::Result<SegmentSize> {
    let (first, others) = run.split_first().ok_or(ErrorKind::InvalidInput)?;

    // Every restart leaves a segment. Reading the first one only to add nothing would be wasted.
    if !others.iter().any(|it| it.sizes[index].has_records()) {
        return Ok(first.sizes[index]);
    }
    let mut merger = SegmentMerger::open(meta_dir, first.id, first.sizes[index], check)?;
    for segment in others {
        merger.absorb(segment.id, segment.sizes[index])?;
    }
    Ok(merger.size())
}
