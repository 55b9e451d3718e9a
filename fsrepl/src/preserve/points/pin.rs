//! Keeps one point readable for another process.

use super::{Chain, Point, PointCause, PointStore, State};
use crate::objects::Objects;
use crate::preserve::snapshot::{ClosedSegment, PinnedChain, choose_size_limit};
use std::io;
use uuid::Uuid;

/// A point that is being read. Its segments and all later ones stay as they are.
pub(super) struct Pin {
    pub point: Uuid,
    /// The space that the changes since the point may use in each directory, if that is limited.
    limits: Vec<u64>,
}

/// A point that has just been pinned.
pub struct Pinned {
    pub point: Point,
    pub chain: PinnedChain,
    /// The exclude patterns of each directory at that point.
    pub exclude: Vec<Vec<String>>,
}

impl Chain {
    pub(super) fn find_segment(&self, id: Uuid) -> Option<usize> {
        self.segments.iter().position(|segment| segment.id == id)
    }

    pub(super) fn unpin(&mut self, reason: &str) {
        let Some(pin) = self.pin.take() else {
            return;
        };
        self.validity.dismiss_reader(reason);
        tracing::info!(reason, "the view of a backup or a rewind ended");

        if let Some(position) = self.find_segment(pin.point) {
            let point = &mut self.segments[position].point;
            point.take_if(|point| point.cause == PointCause::Backup);
        }
    }

    /// Returns the reason why the pinned point must be released for its size, if it must.
    pub(super) fn find_exceeded_limit(&self) -> Option<String> {
        let pin = self.pin.as_ref()?;
        let used = self.measure_from(self.find_segment(pin.point)?);
        let (limit, _) = pin.limits.iter().zip(used).find(|(a, b)| *a < b)?;
        Some(format!(
            "the snapshot would exceed its size limit of {limit} bytes"
        ))
    }
}

impl PointStore {
    /// Makes a point that lasts until it is unpinned, under the rules of [`Self::make_point`]. The
    /// later changes may use `max_bytes` on each file system, by default half of its free space.
    pub fn pin_present(
        &self,
        objects: &[&Objects],
        exclude: Vec<Vec<String>>,
        max_bytes: Option<u64>,
    ) -> io::Result<Pinned> {
        let mut limits = Vec::new();
        for (index, meta_dir) in self.meta_dirs.iter().enumerate() {
            let limit = max_bytes.map_or_else(|| choose_size_limit(meta_dir, None), Ok)?;
            limits.push(limit / self.list_neighbours(index)?.len() as u64);
        }

        let mut state = self.state.lock();
        let point = self.make_point_in(&mut state, PointCause::Backup, objects, exclude)?;
        self.pin_in(&mut state, point.id, limits)
    }

    /// Pins the listed point `id`, instead of any other.
    pub fn pin(&self, id: Uuid) -> io::Result<Pinned> {
        self.pin_in(&mut self.state.lock(), id, Vec::new())
    }

    fn pin_in(&self, state: &mut State, id: Uuid, limits: Vec<u64>) -> io::Result<Pinned> {
        self.revoke_if_obstructed(state);
        self.publish(state);
        let missing = || {
            io::Error::other(match &state.loss {
                Some(loss) => format!("the point was lost, because {}", loss.reason),
                None => "this node does not have the point".to_owned(),
            })
        };
        let chain = state.chain.as_mut().ok_or_else(missing)?;
        chain.unpin("another backup has started");

        let segments = &chain.segments[chain.find_segment(id).ok_or_else(missing)?..];
        let point = segments[0].point.ok_or_else(missing)?;
        let (open, closed) = segments.split_last().ok_or_else(missing)?;
        let describe = |segment: &super::Segment| ClosedSegment {
            id: segment.id,
            lengths: Vec::from_iter(segment.sizes.iter().map(|size| size.log_length)),
        };
        let pinned = Pinned {
            point,
            chain: PinnedChain {
                id: open.id,
                closed: closed.iter().map(describe).collect(),
            },
            exclude: segments[0].exclude.clone(),
        };

        chain.pin = Some(Pin { point: id, limits });
        self.wakeup.wake_all();
        let admitted = chain.validity.admit_reader(pinned.chain.id);
        admitted.inspect_err(|_| chain.unpin("its reader could not be admitted"))?;
        Ok(pinned)
    }

    pub fn is_pinned(&self) -> bool {
        let state = self.state.lock();
        state.chain.as_ref().is_some_and(|it| it.pin.is_some())
    }

    /// Ends the pin, if there is one. When this returns, its reader accepts no more data.
    pub fn unpin(&self, reason: &str) {
        if let Some(chain) = &mut self.state.lock().chain
            && chain.pin.is_some()
        {
            chain.unpin(reason);
            self.wakeup.wake_all();
        }
    }

    /// Interrupts a save that only a backup needs. This never blocks.
    pub fn interrupt_backup(&self, reason: &str) {
        // If a point is just being made, it has nothing to save yet.
        if !self.is_enabled()
            && let Some(state) = self.state.try_lock()
            && let Some(chain) = &state.chain
        {
            chain.validity.interrupt(reason);
        }
    }
}
