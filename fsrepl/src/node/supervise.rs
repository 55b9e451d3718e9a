//! The primary's connection to its secondary, for as long as the engine lives: connect, resync, mirror, and
//! when the secondary is lost, record that durably before anything is acknowledged without it.

mod alone;
mod keepalive;

use super::connect::{Bulk, Connected, Fault, Opening, connect};
use super::faults;
use super::identity::{Activity, Identity, Origin, Side, boot_id};
use super::options::{Ack, MountOptions};
use super::status::StatusCell;
use super::stop::Wake;
use crate::activity_log::{ActivityLog, MarkKey};
use crate::apply::Volume;
use crate::arbiter::Arbiter;
use crate::event_flag::EventFlag;
use crate::id::ObjectId;
use crate::limits::{
    BUSY_PATIENCE, CHECKPOINT_NUMBERS, CHECKPOINT_PATIENCE, HELLO_DIRTY_REGIONS, LAZY_TIMES,
    RECONNECT_FIRST, RECONNECT_MOST, RESYNC_STUCK_PAUSE, RETRY_IS_NEWS,
};
use crate::objects::Lazy;
use crate::op::{Op, kind};
use crate::replica::mode::PEER_STILL;
use crate::replica::primary::{Lost, Mode, Primary};
use crate::replica::{Compare, Refusal, Welcome};
use crate::report::{Data, Failure, FailureKind, State, StateLine};
use crate::resync::{Doing, Plan, Progress, Sync};
use crossbeam::channel::{Receiver, Sender, bounded};
use parking_lot::Mutex;
use rustix::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use uuid::Uuid;

/// Why a replica gives up a secondary that follows.
const DIRECTORY_LOST: &str = "another directory of the module goes on without the secondary";
/// Code of a loss: the resync stood still.
const STUCK: &str = "resync_stuck";

/// What the threads of a primary share.
pub(super) struct Shared {
    pub options: MountOptions,
    pub volume: Arc<Volume>,
    pub primary: Arc<Primary>,
    pub activity_log: Arc<ActivityLog>,
    pub root: OwnedFd,
    pub identity: Mutex<Identity>,
    pub arbiter: Arc<dyn Arbiter>,
    /// All replies are held, since then and for this reason.
    pub holding: Mutex<Option<(Instant, String)>>,
    /// A replica of the same module went on from this generation without its secondary: this one does too.
    pub renewing: Mutex<Option<Uuid>>,
    /// This node may no longer serve: nothing is acknowledged.
    pub fenced: AtomicBool,
    pub status: StatusCell,
    pub progress: Mutex<Option<Arc<Progress>>>,
    pub ending: AtomicBool,
    /// Of this process.
    pub incarnation: Uuid,
    /// This machine went down while the pair was in sync, and the other side has not been seen since.
    pub lost_power: AtomicBool,
    /// A flush has failed, so the page cache may hold data that is not on disk. A resync sends
    /// that data to the secondary, but does not write it locally.
    pub has_failed_flush: AtomicBool,
    /// Rings when a checkpoint is due at once.
    pub checkpoint_due: EventFlag,
    /// The next session compares everything. Set by a verify, after it has preserved what differs.
    pub full_wanted: AtomicBool,
    /// The directory is mounted.
    pub mounted: AtomicBool,
    /// The application may use the directory: from here on this node never waits for the secondary.
    pub serving: AtomicBool,
    /// Rings when the secondary is worth another try, and when this node stops.
    pub retry: EventFlag,
    /// The connection for questions, between a resync and the end of its session, while nobody asks.
    pub bulk: Mutex<Option<Bulk>>,
    /// What `verify` does, or has found last.
    pub verify: super::verify_job::VerifySlot,
    /// Writes back the dirty pages of shared mappings while the directory is mounted.
    pub writeback: super::writeback::Writeback,
    /// Modifications to the tree that did not go through the mount.
    pub out_of_band: super::out_of_band::OutOfBand,
}

/// What the first contact brought.
pub(super) enum First {
    /// The secondary follows: the application may start.
    Agreed,
}

impl Shared {
    /// Changes the identity, on disk before in memory.
    pub fn store_identity(&self, change: impl FnOnce(&mut Identity)) -> Result<(), Failure> {
        let mut identity = self.identity.lock();
        let mut next = identity.clone();
        change(&mut next);
        if self.has_failed_flush.load(SeqCst) {
            next.state = next.state.lose_cache();
        }
        next.store(&self.root)?;
        *identity = next;
        drop(identity);
        self.status.changed();
        Ok(())
    }

    /// Flushes the backing file system.
    ///
    /// The kernel reports a writeback error once and may drop the affected pages, so a later
    /// success proves nothing. For the rest of this run, the identity therefore records a lost
    /// cache, even after a resync, and the activity log keeps its entries.
    pub fn flush(&self) -> crate::sys::Sys<()> {
        // A flush that began while the pair was in sync may have missed the last mirrored writes.
        let completes_origin = self.unflushed_generation();
        crate::sys::syncfs(&self.root).inspect_err(|err| {
            tracing::error!(%err, "cannot flush the replicated directory; its unflushed writes may be lost");
            self.has_failed_flush.store(true, SeqCst);
            self.activity_log.begin().doubt();
            self.identity.lock().record_failed_flush(&self.root);
            self.status.changed();
        })?;
        if let Some(generation) = completes_origin {
            let recorded = self.store_identity(|identity| {
                if identity.current == generation {
                    identity.state = identity.state.flush_primary();
                }
            });
            if let Err(err) = recorded {
                tracing::warn!(%err, "cannot record the flush; the next checkpoint retries");
            }
        }
        Ok(())
    }

    /// Returns the generation if this node acknowledges alone and has not yet flushed the writes
    /// that it acknowledged in sync.
    fn unflushed_generation(&self) -> Option<Uuid> {
        let identity = self.identity.lock();
        let state = identity.state;
        (state.is_alone() && state.origin() == Origin::Unflushed).then_some(identity.current)
    }

    /// Requests a flush if the outdated secondary may hold the only durable copy of some writes.
    fn request_flush_if_degraded(&self) {
        if self.unflushed_generation().is_some() {
            self.checkpoint_due.ring();
        }
    }

    /// Returns this node's role in an in-sync pair.
    fn side(&self) -> Side {
        match self.options.ack {
            Ack::Async => Side::AsyncPrimary,
            Ack::Disk => Side::DiskPrimary,
            Ack::Memory | Ack::Fsync => Side::Primary,
        }
    }

    /// This node may no longer serve: everything that waits, and all that comes, is answered with an error.
    pub fn fence(&self) {
        self.fenced.store(true, SeqCst);
        self.primary.fence(rustix::io::Errno::IO);
        self.primary
            .drop_peer("this node may no longer serve", "fenced");
    }

    /// It cannot go on after this: nothing is acknowledged any more, and the engine ends.
    pub(super) fn give_up(&self, failure: Failure, wake: &Sender<Wake>) {
        self.primary.refuse(rustix::io::Errno::IO);
        if self.serving.load(SeqCst) {
            // Until nobody has anything open any more, this is what `status` tells.
            let (reason, reason_code, cause) =
                (failure.to_string(), "failed".into(), Some(failure.cause));
            self.status.put(StateLine {
                state: State::Wait,
                data: Data::Uptodate,
                reason,
                reason_code,
                cause,
            });
        }
        let _ = wake.send(Wake::Fatal(failure));
    }

    /// The session in which the pair is a mirror, if it is one.
    pub(super) fn mirrored(&self) -> Option<u32> {
        let attached = self.primary.attached();
        attached.filter(|_| self.primary.mode() == Mode::Mirror)
    }

    pub fn end(&self) {
        self.ending.store(true, SeqCst);
        self.retry.ring();
        self.verify.stop();
        self.primary.drop_peer("this node stops", "stopping");
    }

    /// Scans for modifications made in `spans`, while no engine held the directory.
    pub fn scan_out_of_band(&self, spans: &[super::markers::Span]) {
        let disconnect = || {
            let reason = "the directory was changed while nothing was mounted";
            self.primary.drop_peer(reason, "changed_underneath");
        };
        let objects = &self.volume.objects;
        self.out_of_band
            .scan(objects, &self.activity_log, spans, &self.ending, disconnect);
    }

    fn opening(&self) -> Opening {
        let dirty = self.activity_log.dirty();
        let floor = dirty.birth_floor.min(self.volume.objects.table.floor());
        Opening {
            incarnation: self.incarnation,
            floor,
            lost_power: self.lost_power.load(SeqCst),
            dirty: dirty.coarsened(HELLO_DIRTY_REGIONS),
        }
    }

    fn is_ending(&self) -> bool {
        self.ending.load(SeqCst)
    }
}

fn thread(name: &str, work: impl FnOnce() + Send + 'static) -> std::io::Result<JoinHandle<()>> {
    std::thread::Builder::new().name(name.into()).spawn(work)
}

/// Starts the supervisor and the threads beside it. `first` is told when the secondary agrees for the first
/// time; `wake` is told what the engine cannot go on after.
pub(super) fn start(
    shared: Arc<Shared>,
    losses: Receiver<Lost>,
    first: Sender<First>,
    wake: Sender<Wake>,
) -> std::io::Result<JoinHandle<()>> {
    let housekeeping = shared.clone();
    thread("housekeeping", move || housekeep(&housekeeping))?;
    thread("supervisor", move || {
        let mut supervisor = Supervisor {
            shared,
            losses,
            first: Some(first),
            epoch: 0,
            began: Instant::now(),
            failing: None,
            stuck: 0,
            kept: false,
        };
        if let Err(failure) = supervisor.run() {
            supervisor.shared.give_up(failure, &wake);
        }
    })
}

/// Writes decided times, and now and then makes both disks flush so that marks can be cleared.
fn housekeep(shared: &Arc<Shared>) {
    let mut checkpoint = Instant::now();
    let (mut last, mut lazy) = (0, Lazy::after(0));
    let mut pause = LAZY_TIMES;
    crate::sys::patient(LAZY_TIMES / 10);
    while !shared.is_ending() {
        let due = shared.checkpoint_due.wait(pause);
        if due {
            shared.checkpoint_due.mute();
        }
        let (seq, _) = shared.primary.progress();
        pause = lazy.tidy(&shared.volume.objects, seq);
        let wanted = || seq != last || shared.activity_log.is_clearable();
        if due || checkpoint.elapsed() >= faults::checkpoint_every() && wanted() {
            checkpoint = Instant::now();
            last = seq;
            // It is an operation itself, and no reason for the next one.
            if take_checkpoint(shared) && shared.primary.progress().0 == seq + 1 {
                last = seq + 1;
            }
        }
    }
}

/// Only what both disks have may be relied on later: marks are cleared, and the floor of ids rises, when the same
/// session was a mirror all the time.
fn take_checkpoint(shared: &Arc<Shared>) -> bool {
    let table = &shared.volume.objects.table;
    let birth = ObjectId(table.birth_floor().0 - 1);
    shared.activity_log.cut(birth);
    wait_for_numbers(&shared.activity_log);
    let began = std::time::SystemTime::now();
    let mirrored = shared.mirrored();
    let (seq, _) = shared.primary.progress();
    // A time that exists only in memory would be behind the watermark and on no disk.
    shared.volume.objects.write_old_times(0);
    let (sender, answered) = bounded(1);
    let number = shared.identity.lock().checkpoint + 1;
    shared
        .primary
        .request(kind::SYNC_ALL, (birth, number as u32), sender);
    let here = shared.flush();
    let there = answered.recv_timeout(CHECKPOINT_PATIENCE);
    let both = matches!(there, Ok(Ok(()))) && mirrored.is_some() && shared.mirrored() == mirrored;
    faults::point("checkpoint");
    // Alone, ids are kept as well: applications see them as inode numbers.
    let kept = here
        .map_err(Into::into)
        .and_then(|()| table.commit(if both { birth } else { table.floor() }));
    faults::point("checkpoint-committed");
    let record = |identity: &mut Identity| {
        identity.checkpoint = number;
        identity.last_sync = Some(humantime::format_rfc3339_millis(began).to_string());
    };
    if both && let Err(why) = shared.store_identity(record) {
        tracing::error!(%why, "the checkpoint could not be counted");
    }
    let trimmed = kept.and_then(|()| {
        if both {
            shared.activity_log.stable(seq)
        } else {
            Ok(())
        }
    });
    if let Err(why) = trimmed {
        tracing::error!(%why, "change tracking could not be trimmed");
    }
    both
}

/// What was under way at the cut gets its number before the flush that is to cover it is asked for. Otherwise, under an
/// application that never rests, marks would stay for one checkpoint more: those of a first copy are everything.
fn wait_for_numbers(activity_log: &ActivityLog) {
    let until = Instant::now() + CHECKPOINT_NUMBERS;
    while !activity_log.is_numbered() && Instant::now() < until {
        std::thread::sleep(Duration::from_millis(1));
    }
}

struct Supervisor {
    shared: Arc<Shared>,
    losses: Receiver<Lost>,
    first: Option<Sender<First>>,
    epoch: u32,
    began: Instant,
    /// Why the last resync failed: trying again is no news until it takes longer.
    failing: Option<String>,
    /// Resyncs in a row that stood still.
    stuck: u32,
    /// What an earlier run left in memory is on this disk.
    kept: bool,
}

impl Supervisor {
    fn run(&mut self) -> Result<(), Failure> {
        let mut pause = RECONNECT_FIRST;
        while !self.shared.is_ending() {
            if self.shared.renewal_due() {
                self.shared.go_alone(DIRECTORY_LOST, "directory_lost")?;
            }
            let identity = self.shared.identity.lock().clone();
            let noted = |welcome: &Welcome| {
                self.shared.store_identity(|identity| {
                    identity.session = welcome.session;
                    identity.peer = welcome.node;
                    identity.state = identity.state.begin_sending();
                })
            };
            match connect(
                &self.shared.options,
                &identity,
                self.shared.opening(),
                noted,
            ) {
                Ok(connected) => {
                    let began = Instant::now();
                    self.session(connected)?;
                    if began.elapsed() > Duration::from_secs(10) {
                        pause = RECONNECT_FIRST;
                    }
                }
                Err(Fault::Unreachable(reason)) => self.not_now(&reason, "unreachable"),
                Err(Fault::Refused(refusal)) => self.refused(refusal)?,
                Err(Fault::Own(failure)) => return Err(failure),
            }
            // Once more at once; then the operator has been told, and it is not tried again and again.
            let rest = if self.stuck > 1 {
                RESYNC_STUCK_PAUSE
            } else {
                pause
            };
            pause = if self.called(rest) {
                RECONNECT_FIRST
            } else {
                (pause * 2).min(RECONNECT_MOST)
            };
        }
        Ok(())
    }

    /// Rests so long, or until the secondary is said to be there; whether it was.
    fn called(&self, rest: Duration) -> bool {
        let called = self.shared.retry.wait(rest);
        if called && !self.shared.is_ending() {
            self.shared.retry.mute();
        }
        called
    }

    fn not_now(&self, reason: &str, code: &str) {
        if self.shared.serving.load(SeqCst) {
            tracing::debug!(reason, "no secondary");
        } else {
            self.shared.status.set(
                State::Wait,
                Data::Uptodate,
                format!("waiting for the secondary: {reason}"),
                code,
            );
        }
    }

    /// Before the application has started, a refusal ends the start; later it is only said.
    fn refused(&self, refusal: Refusal) -> Result<(), Failure> {
        if refusal.code == "session" {
            // It ended between its two connections: the next attempt makes another one.
            self.not_now(&refusal.reason, &refusal.code);
            return Ok(());
        }
        let busy = refusal.code == "busy" && self.began.elapsed() < BUSY_PATIENCE;
        if self.shared.serving.load(SeqCst) {
            let reason = format!(
                "the secondary refuses: {}; {}",
                refusal.reason, refusal.cure
            );
            self.shared
                .status
                .set(State::Alone, Data::Uptodate, reason, &refusal.code);
            return Ok(());
        }
        if busy {
            self.not_now(&refusal.reason, &refusal.code);
            return Ok(());
        }
        let what = format!("cannot replicate {}", self.shared.options.dir.display());
        Err(Failure::new(
            FailureKind::Refused,
            what,
            format!("the secondary refuses: {}", refusal.reason),
            refusal.cure,
        ))
    }

    /// One session from the handshake to the loss of the secondary.
    fn session(&mut self, connected: Connected) -> Result<(), Failure> {
        self.epoch += 1;
        let shared = self.shared.clone();
        *shared.bulk.lock() = None;
        let (link, sealer, reader) = connected.ordered;
        let links = [link.clone(), connected.bulk.link()];
        shared
            .volume
            .ongoing
            .nameless
            .store(connected.version >= crate::wire::NAMELESS, SeqCst);
        let primary = &shared.primary;
        if let Err(err) = primary.attach(self.epoch, connected.version, link, sealer, reader) {
            tracing::warn!(%err, "cannot start the send thread; retrying the connection");
            return Ok(());
        }
        if shared.is_ending() {
            // It was told to end while it connected: nobody else ends this session.
            shared.primary.drop_peer("this node stops", "stopping");
        }
        if shared.renewal_is_wanted() {
            // It was told while it connected.
            shared.primary.drop_peer(DIRECTORY_LOST, "directory_lost");
        }
        shared.volume.objects.table.reserve(connected.welcome.next);
        let reason = format!("resync of the secondary: {}", connected.welcome.reason);
        keepalive::start(&shared, self.epoch, links, reason.clone());
        if let Some(first) = self.first.take() {
            // What is written from now on is tracked and not acknowledged by the secondary: it is inconsistent
            // by its own record until the resync ends.
            let _ = first.send(First::Agreed);
        }
        let progress = Arc::new(Progress::default());
        if self.failing.is_none() {
            shared
                .status
                .set(State::Alone, Data::Uptodate, reason, "resync");
        }
        self.keep_what_was_followed(&shared);
        *shared.progress.lock() = Some(progress.clone());
        let in_sync = self.resync(
            &shared,
            &progress,
            connected.bulk,
            connected.welcome.compare,
        );
        *shared.progress.lock() = None;
        if let Some(in_sync) = in_sync {
            self.wait_for_mirror(&shared, &in_sync)?;
        }
        let doing = *progress.doing.lock();
        self.after_loss(&shared, doing)
    }

    /// What this node was sent while it followed is marked on the sender alone, whose marks end with the resync: it has to
    /// be on this disk before. Once in a run: what this run changes it marks itself. Ends the session where the disk refuses.
    fn keep_what_was_followed(&mut self, shared: &Shared) {
        if self.kept {
            return;
        }
        match shared.flush() {
            Ok(()) => self.kept = true,
            Err(why) => shared
                .primary
                .drop_peer(format!("this node's disk cannot be flushed: {why}"), "disk"),
        }
    }

    /// Runs the resync; gives the channel on which the secondary's last word comes.
    fn resync(
        &self,
        shared: &Arc<Shared>,
        progress: &Progress,
        mut bulk: Bulk,
        compare: Compare,
    ) -> Option<Receiver<()>> {
        bulk.bind(shared.primary.clone(), self.epoch);
        if let Err(reason) = self.protect_secondary(progress, &mut bulk, compare) {
            shared.primary.drop_peer(
                format!("the resync cannot start: {reason}"),
                "resync_failed",
            );
            return None;
        }
        let plan = match self.plan(shared, &mut bulk, compare) {
            Ok(plan) => plan,
            Err(why) => {
                shared.primary.drop_peer(
                    format!("what the secondary changed cannot be learnt: {why}"),
                    "resync_failed",
                );
                return None;
            }
        };
        let (sender, in_sync) = bounded(1);
        let state_before_closing = std::cell::Cell::new(None);
        let finish = || {
            let sender = sender.clone();
            let quiet = || shared.volume.arrivals.lock().is_empty();
            let floor = shared.volume.objects.table.birth_floor().0 - 1;
            if state_before_closing.get().is_none() {
                // Before the secondary may record that it has everything: from then on it may be asked to lead.
                let boot = boot_id().unwrap_or_default();
                let previous = shared.identity.lock().state;
                if let Err(why) =
                    shared.store_identity(|identity| identity.close_in(shared.side(), boot))
                {
                    shared.primary.drop_peer(
                        format!("this node cannot record what it is about to do: {why}"),
                        "disk",
                    );
                    return false;
                }
                state_before_closing.set(Some(previous));
            }
            shared.primary.complete(
                &Op {
                    flags: crate::op::STABLE,
                    offset: floor,
                    ..Op::new(kind::SYNC_DONE, ObjectId::ROOT)
                },
                quiet,
                Box::new(move |result| {
                    if result.is_ok() {
                        let _ = sender.try_send(());
                    }
                }),
            )
        };
        let sync = Sync::new(
            &shared.volume,
            &shared.primary,
            progress,
            self.epoch,
            plan,
            shared.options.resync_max_rate,
        );
        match sync.run(&mut bulk, finish) {
            Ok(()) => {
                *shared.bulk.lock() = Some(bulk);
                Some(in_sync)
            }
            Err(why) => {
                shared
                    .primary
                    .drop_peer(format!("the resync cannot go on: {why}"), "resync_failed");
                // The last word was not said, so the secondary cannot have recorded anything.
                if let Some(previous) = state_before_closing.get()
                    && shared.primary.mode() == Mode::Alone
                    && let Err(why) = shared.store_identity(|identity| {
                        identity.state = identity.state.abort_mirroring(previous)
                    })
                {
                    tracing::error!(%why, "cannot record that this node is alone again");
                }
                None
            }
        }
    }

    /// Returns once a resync cannot replace the secondary's files with out-of-band modifications
    /// without a conflict copy.
    fn protect_secondary(
        &self,
        progress: &Progress,
        bulk: &mut Bulk,
        compare: Compare,
    ) -> Result<(), String> {
        let shared = &self.shared;
        let is_connected = || shared.primary.attached() == Some(self.epoch);
        // A first copy replaces nothing.
        if compare != Compare::Attributes {
            let dirty = shared.activity_log.dirty();
            let needs_result = compare == Compare::Content
                || shared.full_wanted.load(SeqCst)
                || shared.out_of_band.affects(&shared.volume.objects, &dirty);
            shared
                .out_of_band
                .wait_for_scan(needs_result, progress, is_connected);
        }
        if !is_connected() {
            return Err("the session has ended".into());
        }
        shared
            .out_of_band
            .preserve_on_secondary(&shared.volume.objects, bulk, progress)
    }

    /// What this session has to look at. Read after the session has begun: an operation that marked before is in the
    /// set; one that marks later is sent by itself, because it gets its number in this session.
    fn plan(
        &self,
        shared: &Arc<Shared>,
        bulk: &mut Bulk,
        compare: Compare,
    ) -> Result<Plan, String> {
        self.mark(shared, shared.verify.take_repair_marks().into_iter())?;
        let full = shared.full_wanted.swap(false, SeqCst);
        if full {
            tracing::info!("everything is compared, as asked");
        }
        if full || compare != Compare::Changed {
            // Cut off, it begins again; and what it tells has to outlive this node's next crash.
            self.mark(shared, Plan::everything().dirty.keys())?;
        }
        if full {
            return Ok(Plan::everything());
        }
        match compare {
            Compare::Content => Ok(Plan::everything()),
            Compare::Attributes => Ok(Plan {
                hash: false,
                ..Plan::everything()
            }),
            Compare::Changed => {
                let here = shared.activity_log.dirty();
                let there = bulk.marks()?;
                // Until both disks are known to have what this session heals, and which ids it told: the secondary will
                // forget its marks before.
                self.mark(shared, there.keys())?;
                let plan = Plan::changed(&here.above(shared.volume.objects.table.floor()), &there);
                tracing::debug!(
                    marks = plan.dirty.len(),
                    everything = plan.dirty.is_everything(),
                    "what changed is compared"
                );
                Ok(plan)
            }
        }
    }

    /// Marks, until a checkpoint of the pair in sync, what this session is about to compare.
    fn mark(
        &self,
        shared: &Arc<Shared>,
        keys: impl Iterator<Item = MarkKey>,
    ) -> Result<(), String> {
        shared
            .activity_log
            .adopt(keys)
            .map_err(|why| format!("change tracking cannot be written: {why}"))
    }

    fn wait_for_mirror(&self, shared: &Arc<Shared>, in_sync: &Receiver<()>) -> Result<(), Failure> {
        let (began, mut told) = (Instant::now(), false);
        loop {
            if in_sync.recv_timeout(Duration::from_millis(20)).is_ok() {
                break;
            }
            if !told && began.elapsed() > RETRY_IS_NEWS {
                // What it flushes is its whole file system, whoever else writes there.
                told = true;
                let reason =
                    "resync of the secondary: everything is sent, its disk is being flushed";
                shared
                    .status
                    .set(State::Alone, Data::Uptodate, reason, "resync");
            }
            if shared.primary.attached().is_none() {
                return Ok(());
            }
        }
        // A loss also ends what waited for the secondary: then it was no agreement.
        if shared.primary.attached() != Some(self.epoch) {
            return Ok(());
        }
        faults::point("in-sync-before-identity");
        let boot = boot_id().unwrap_or_default();
        shared.store_identity(|identity| {
            identity.checkpoint += 1;
            identity.now_in_sync(shared.side(), boot);
        })?;
        shared.lost_power.store(false, SeqCst);
        faults::point("in-sync-before-journal");
        let (seq, _) = shared.primary.progress();
        shared.activity_log.in_sync(seq);
        // What the resync has healed is marked until both disks are known to have it.
        shared.checkpoint_due.ring();
        if let Ok(hidden) = crate::identity::hidden_directory(&shared.root) {
            super::exclusions::record(&hidden, &shared.options.exclude);
        }
        let to = shared.options.peer().unwrap_or_default();
        shared.status.set(
            State::Prim,
            Data::Uptodate,
            format!("in sync with {to}"),
            "in_sync",
        );
        Ok(())
    }

    fn after_loss(&mut self, shared: &Arc<Shared>, doing: Doing) -> Result<(), Failure> {
        let Ok(mut lost) = self.losses.recv() else {
            return Ok(());
        };
        if shared.is_ending() {
            // Nobody can write any more, and the secondary has recorded all there is: no new history begins.
            if lost.holding {
                shared.primary.release(false);
            }
            return Ok(());
        }
        if self.failing.as_ref() != Some(&lost.reason) {
            tracing::warn!(
                reason = lost.reason,
                code = lost.code,
                "the secondary is lost"
            );
        }
        // A disk there that stands still does so again: applications would wait for it most of the time.
        let stuck = lost.code == STUCK || lost.code == PEER_STILL && !lost.holding;
        self.stuck = if stuck { self.stuck + 1 } else { 0 };
        if self.stuck > 0 {
            // Here and not where it was noticed: looking may wait for the disk.
            let at = doing.words(|id| crate::verify::place_of(&shared.volume, id));
            let next = if self.stuck > 1 {
                format!("tried again every {} s", RESYNC_STUCK_PAUSE.as_secs())
            } else {
                "tried once more".into()
            };
            lost.reason = format!("{} (while {at}); {next}", lost.reason);
        }
        if self.stuck > 1 {
            tracing::error!(
                reason = lost.reason,
                times = self.stuck,
                "the resync stands still"
            );
        }
        self.failing = (!lost.holding).then(|| lost.reason.clone());
        let activity = shared.identity.lock().state.activity();
        if lost.holding || !matches!(activity, Some(Activity::Alone(_))) {
            shared.go_alone(&lost.reason, lost.code)?;
        } else {
            shared
                .status
                .set(State::Alone, Data::Uptodate, lost.reason.clone(), lost.code);
        }
        if lost.holding {
            shared.primary.release(true);
        }
        Ok(())
    }
}
