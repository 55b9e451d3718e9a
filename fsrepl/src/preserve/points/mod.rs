//! Recovery points: earlier states of all directories of a replica.
//!
//! The history is a chain of [segments](crate::preserve::snapshot::segment). The newest one saves
//! whatever changes for the first time since it began, in either role. A point is the beginning of
//! a segment, so its state is the live tree, overlaid with that segment and all later ones.
//!
//! ```text
//!     point 13:00        point 14:00   (engine restart)   point 14:01         now
//!     |---- segment -----|- segment ---|---- segment -----|--- open segment ---|
//! ```
//!
//! A backup reads a *pinned* point, and makes one if it wants the present state. Points never delay
//! a change for long, and never refuse one: if it cannot be saved, all of them end ([`Validity`]).

mod compaction;
mod manifest;
mod pin;
mod retention;
mod startup;
#[cfg(test)]
mod tests;

use crate::os::durable::replace_without_flush;
pub use compaction::compute_reserve;
pub use pin::Pinned;
use schemars::JsonSchema;
pub use startup::list_stored_points;
use std::path::{Path, PathBuf};

use crate::limits::POINT_PAUSE_TIMEOUT;
use crate::objects::{ChangePause, DiskErrorLog, Objects, WriterSlot, credentials, times_now};
use crate::preserve::snapshot::Snapshot;
use crate::preserve::snapshot::segment::SegmentSize;
use crate::preserve::snapshot::validity::{Validity, Wakeup};
use manifest::{Manifest, Segment};
use parking_lot::Mutex;
use rustix::fd::OwnedFd;
use serde::{Deserialize, Serialize};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use uuid::Uuid;

/// The points that a replica keeps, besides those of running backups.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PointSchedule {
    #[default]
    Off,
    /// Points are made only on request and before risky changes, and have a short life.
    Events,
    Periodic,
}

impl PointSchedule {
    pub fn is_off(&self) -> bool {
        *self == PointSchedule::Off
    }

    /// Returns true if the early loss of `point` is worth a warning. Without periodic points, that
    /// applies only to those of which the operator was told.
    fn promises(self, point: Point) -> bool {
        match point.cause {
            PointCause::Backup => false,
            PointCause::Request | PointCause::Rewind => true,
            _ => self == PointSchedule::Periodic,
        }
    }
}

/// The reason why a point was made.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum PointCause {
    Periodic,
    Request,
    Packages,
    Maintenance,
    Rewind,
    /// The point exists only while its backup runs, and is not listed.
    Backup,
}

/// A state to which the data can return.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Point {
    pub id: Uuid,
    /// Milliseconds since the epoch, by the clock of the node that has the point.
    pub time_ms: u64,
    pub cause: PointCause,
}

impl Point {
    pub fn time(&self) -> SystemTime {
        UNIX_EPOCH + Duration::from_millis(self.time_ms)
    }
}

/// The end of points that were promised.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PointLoss {
    pub time_ms: u64,
    pub reason: String,
}

/// The points of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PointList {
    /// The points, oldest first.
    pub points: Vec<Point>,
    /// The disk space that they occupied at the last check.
    pub bytes: u64,
    /// The latest loss since the host started.
    pub loss: Option<PointLoss>,
}

/// A directory of a [`PointStore`].
pub struct PointDirectory {
    /// The name in the module's configuration.
    pub name: String,
    pub root: OwnedFd,
    /// The slot from which the directory's [`Objects`] take the open segment.
    pub slot: Arc<WriterSlot>,
    pub disk_errors: Arc<DiskErrorLog>,
}

/// The files of a [`PointStore`] in the run directory.
pub struct RunFiles {
    /// Passes the latest loss on to the next engine.
    loss: PathBuf,
    /// Exists while the application's files may be a mixture of two states.
    hold: PathBuf,
}

impl RunFiles {
    pub fn locate(run: &Path, name: &str) -> RunFiles {
        RunFiles {
            loss: run.join(format!("{name}.points-lost")),
            hold: run.join(format!("{name}.points-held")),
        }
    }

    /// Prevents new points while a restore or a rewind is unfinished, or permits them again.
    pub fn set_hold(&self, is_on: bool) -> io::Result<()> {
        if is_on {
            return std::fs::write(&self.hold, "");
        }
        match std::fs::remove_file(&self.hold) {
            Err(err) if err.kind() == io::ErrorKind::NotFound => Ok(()),
            other => other,
        }
    }

    fn ensure_no_hold(&self) -> io::Result<()> {
        match self.hold.try_exists()? {
            true => Err(io::Error::other("a restore or a rewind is unfinished")),
            false => Ok(()),
        }
    }
}

/// The points of a replica.
pub struct PointStore {
    directories: Vec<PointDirectory>,
    meta_dirs: Arc<[OwnedFd]>,
    schedule: PointSchedule,
    boot: String,
    files: RunFiles,
    /// Taken before the object locks.
    state: Mutex<State>,
    /// A copy of the state for those who must not wait for a disk. This is a leaf lock.
    list: Mutex<PointList>,
    pub wakeup: Arc<Wakeup>,
}

#[derive(Default)]
struct State {
    chain: Option<Chain>,
    loss: Option<PointLoss>,
    /// True while another point would be given up at once.
    is_short_of_space: bool,
    /// True once the engine is exiting.
    is_closed: bool,
}

/// A sequence of segments without a gap.
struct Chain {
    /// Oldest first. Only the last one is open.
    segments: Vec<Segment>,
    /// The open segment of each directory.
    writers: Vec<Arc<Snapshot>>,
    validity: Arc<Validity>,
    pin: Option<pin::Pin>,
}

impl Chain {
    fn list_points(&self) -> impl Iterator<Item = Point> {
        let points = self.segments.iter().filter_map(|segment| segment.point);
        points.filter(|point| point.cause != PointCause::Backup)
    }

    /// Returns the size of the segment at `position` in each directory.
    fn measure(&self, position: usize) -> Vec<SegmentSize> {
        match &self.segments[position].sizes[..] {
            [] => Vec::from_iter(self.writers.iter().map(|it| it.measure_segment())),
            sizes => sizes.to_vec(),
        }
    }

    /// Returns the disk space of the segments from `position` on, in each directory.
    fn measure_from(&self, position: usize) -> Vec<u64> {
        let mut totals = vec![0; self.writers.len()];
        for position in position..self.segments.len() {
            for (total, size) in totals.iter_mut().zip(self.measure(position)) {
                *total += size.bytes;
            }
        }
        totals
    }

    /// Closes the open segment, if there is one. `next` is the one that follows it.
    fn close_segment(&mut self, next: Option<Uuid>) -> io::Result<()> {
        if let Some(last) = self.segments.last_mut().filter(|it| it.sizes.is_empty()) {
            let sizes = self.writers.iter().map(|it| it.close_segment(next));
            last.sizes = sizes.collect::<io::Result<_>>()?;
        }
        Ok(())
    }
}

fn pause_changes<'a>(objects: &[&'a Objects]) -> io::Result<Vec<ChangePause<'a>>> {
    let deadline = Instant::now() + POINT_PAUSE_TIMEOUT;
    let pauses = objects.iter().map(|it| it.pause_changes(deadline));
    pauses
        .collect::<Option<_>>()
        .ok_or_else(|| io::Error::other("a write has not completed in time"))
}

fn read_clock_ms() -> u64 {
    UNIX_EPOCH
        .elapsed()
        .map_or(0, |time| time.as_millis() as u64)
}

impl PointStore {
    /// Returns false if the only points are those of running backups.
    pub fn is_enabled(&self) -> bool {
        !self.schedule.is_off()
    }

    pub fn is_periodic(&self) -> bool {
        self.schedule == PointSchedule::Periodic
    }

    /// Returns true if changes are being saved, or the data of ended points has yet to be freed.
    pub fn is_saving(&self) -> bool {
        self.directories.iter().any(|it| it.slot.is_set())
    }

    /// Returns the points. This never waits for a disk.
    pub fn list(&self) -> PointList {
        self.list.lock().clone()
    }

    /// Returns true if anything has changed since the last point, and that is older than
    /// `interval`.
    pub fn is_point_due(&self, interval: Duration) -> bool {
        let state = self.state.lock();
        if !self.is_periodic() || state.is_short_of_space || state.is_closed {
            return false;
        }
        if self.files.ensure_no_hold().is_err() {
            return false;
        }
        let Some(chain) = &state.chain else {
            // A fault that has just ended the points would probably end the next one too.
            let is_recent = |loss: &PointLoss| is_younger(loss.time_ms, interval);
            return !state.loss.as_ref().is_some_and(is_recent);
        };

        if chain.writers.iter().any(|it| it.expects_erasure()) {
            return false;
        }
        let is_listed = |segment: &Segment| {
            let point = segment.point;
            point.is_some_and(|point| point.cause != PointCause::Backup)
        };
        let Some(last) = chain.segments.iter().rposition(is_listed) else {
            return true;
        };
        let has_changed = (last..chain.segments.len())
            .flat_map(|position| chain.measure(position))
            .any(SegmentSize::has_records);
        has_changed && !is_younger(chain.segments[last].began_ms, interval)
    }

    /// Makes the present state a point. `objects` and `exclude` have an element for each directory.
    ///
    /// This waits for the changes that hold an object lock. A secondary takes none, so there it
    /// must be called between two operations.
    pub fn make_point(
        &self,
        cause: PointCause,
        objects: &[&Objects],
        exclude: Vec<Vec<String>>,
    ) -> io::Result<Point> {
        self.make_point_in(&mut self.state.lock(), cause, objects, exclude)
    }

    fn make_point_in(
        &self,
        state: &mut State,
        cause: PointCause,
        objects: &[&Objects],
        exclude: Vec<Vec<String>>,
    ) -> io::Result<Point> {
        credentials::switch_to_root();
        self.collect_ended_chain(state);
        if state.is_closed {
            return Err(io::Error::other("the replication engine is stopping"));
        }
        if let Some(reason) = self.find_obstacle() {
            return Err(io::Error::other(reason));
        }

        let _pauses = pause_changes(objects)?;
        // A rewind makes its point under its own hold, before it changes anything.
        if !matches!(cause, PointCause::Backup | PointCause::Rewind) {
            self.files.ensure_no_hold()?;
        }

        let point = Point {
            id: Uuid::new_v4(),
            time_ms: read_clock_ms(),
            cause,
        };
        let segment = Segment {
            id: point.id,
            point: Some(point),
            exclude,
            began_ms: point.time_ms,
            sizes: Vec::new(),
        };
        let chain = state
            .chain
            .get_or_insert_with(|| self.create_chain(Vec::new()));
        let result = self.begin_segment(chain, segment, false);

        // A later change must get a later ctime, or an incremental backup would miss it.
        let tick = times_now();
        while cause == PointCause::Backup && times_now() == tick {
            std::thread::sleep(Duration::from_micros(250));
        }

        self.publish(state);
        result.map(|()| point)
    }

    /// Begins a segment without a point, so that a reader of an older point can also see the
    /// present state. The rules of [`Self::make_point`] apply.
    pub fn split_segment(&self, objects: &[&Objects]) -> io::Result<()> {
        credentials::switch_to_root();
        let state = &mut *self.state.lock();
        self.collect_ended_chain(state);
        let Some(chain) = state.chain.as_mut().filter(|_| !state.is_closed) else {
            return Ok(());
        };

        let _pauses = pause_changes(objects)?;
        self.begin_segment(chain, Segment::continuation(), false)
    }

    fn create_chain(&self, segments: Vec<Segment>) -> Chain {
        Chain {
            segments,
            writers: Vec::new(),
            validity: Arc::new(Validity::new(self.meta_dirs.clone(), self.wakeup.clone())),
            pin: None,
        }
    }

    /// Makes `segment` the open one. Nothing may change meanwhile. A failure ends all points.
    fn begin_segment(
        &self,
        chain: &mut Chain,
        segment: Segment,
        is_durable: bool,
    ) -> io::Result<()> {
        let validity = chain.validity.clone();
        let begin = || {
            let create = |dir| validity.create_segment(dir, segment.id);
            let writers = self.meta_dirs.iter().map(create);
            let writers = writers.collect::<io::Result<Vec<_>>>()?;

            chain.close_segment(Some(segment.id))?;
            chain.segments.push(segment);
            for (directory, writer) in self.directories.iter().zip(&writers) {
                directory.slot.set(Some(writer.clone()));
            }
            chain.writers = writers;
            self.store_manifest(chain, Some(&self.boot), is_durable)
        };

        let result = begin();
        if let Err(err) = &result {
            validity.revoke(&format!("an undo log could not be created: {err}"));
        }
        self.wakeup.wake_all();
        result
    }

    /// Stores the list of segments. `boot` is the value of [`Manifest::boot`].
    fn store_manifest(
        &self,
        chain: &Chain,
        boot: Option<&str>,
        is_durable: bool,
    ) -> io::Result<()> {
        if !self.is_enabled() {
            return chain.validity.ensure_valid();
        }
        let manifest = Manifest {
            schema: manifest::SCHEMA,
            boot: boot.map(str::to_owned),
            directories: Vec::from_iter(self.directories.iter().map(|it| it.name.clone())),
            segments: chain.segments.clone(),
        };
        chain
            .validity
            .store_if_valid(|| manifest.store(&self.meta_dirs, is_durable))
    }

    /// Forgets the chain if it has ended, and records the loss of its points.
    fn collect_ended_chain(&self, state: &mut State) {
        let Some(chain) = state.chain.take_if(|it| it.validity.reason().is_some()) else {
            return;
        };
        let reason = chain.validity.reason().unwrap_or_default();
        chain.validity.revoke(reason);

        state.is_short_of_space = false;
        if chain.list_points().next().is_some() {
            let is_promised = chain.list_points().any(|it| self.schedule.promises(it));
            state.record_loss(reason, is_promised);
        }
        self.wakeup.compactor.set();
    }

    fn publish(&self, state: &mut State) {
        self.collect_ended_chain(state);
        let chain = state.chain.as_ref();
        let list = PointList {
            points: Vec::from_iter(chain.into_iter().flat_map(Chain::list_points)),
            bytes: chain.map_or(0, |chain| chain.measure_from(0).iter().sum()),
            loss: state.loss.clone(),
        };
        let previous = std::mem::replace(&mut *self.list.lock(), list);

        if let Some(loss) = state.loss.as_ref().filter(|_| previous.loss != state.loss) {
            let content = serde_json::to_vec(loss).map_err(io::Error::from);
            if let Err(err) = content.and_then(|it| replace_without_flush(&self.files.loss, &it)) {
                tracing::warn!(%err, "failed to record the loss of the recovery points");
            }
        }
    }

    /// Prepares the points for the next engine, which may follow a reboot. Call it after the last
    /// change of the data.
    pub fn close(&self) {
        let mut state = self.state.lock();
        state.is_closed = true;
        self.publish(&mut state);
        self.wakeup.wake_all();
        let Some(chain) = state.chain.as_mut().filter(|_| self.is_enabled()) else {
            return;
        };

        let mut close = || {
            chain.close_segment(None)?;
            for directory in &self.directories {
                crate::io::flush_file_system(&directory.root)?;
            }
            if self.has_failed_flush() {
                return Err(io::Error::other(FAILED_FLUSH));
            }
            // If a power cut undoes this, the next engine discards the points.
            self.store_manifest(chain, None, false)
        };
        if let Err(err) = close() {
            tracing::warn!(%err, "failed to store the recovery points, which are lost");
            chain.validity.revoke(&err.to_string());
            self.publish(&mut state);
        }
    }

    fn has_failed_flush(&self) -> bool {
        let mut directories = self.directories.iter();
        directories.any(|directory| directory.disk_errors.has_failed_flush())
    }
}

/// After a failed flush, a part of the data may return to an older state without notice.
const FAILED_FLUSH: &str = "a flush of this node's disk has failed";

impl State {
    fn record_loss(&mut self, reason: &str, is_promised: bool) {
        if !is_promised {
            return tracing::info!(reason, "recovery points were given up");
        }
        if self.loss.as_ref().is_none_or(|loss| loss.reason != reason) {
            tracing::warn!(reason, "recovery points were lost");
        }
        self.loss = Some(PointLoss {
            time_ms: read_clock_ms(),
            reason: reason.to_owned(),
        });
    }
}

/// A time in the future is not young, or a clock that was set back would prevent new points.
fn is_younger(time_ms: u64, age: Duration) -> bool {
    let elapsed_ms = read_clock_ms().checked_sub(time_ms);
    elapsed_ms.is_some_and(|elapsed_ms| u128::from(elapsed_ms) < age.as_millis())
}
