//! Following a primary: who is let in, what is recorded when, and what is known when it is gone.

mod admit;
mod keepalive;
mod preserve;
mod untracked;

use super::api::RESYNC_BLOCKED;
use super::change::Change;
use super::identity::{Cache, Identity, Side, boot_id};
use super::markers::Marker;
use super::options::ReceiveOptions;
use super::registry::Registry;
use super::status::StatusCell;
use super::{consistency, out_of_band, rollback, underneath};
use crate::activity_log::{ActivityLog, DirtySet, MarkKey};
use crate::apply::Exclude;
use crate::id::{ObjectId, Stamp};
use crate::kept::consistent;
use crate::limits::{LAZY_TIMES, RESYNC_MARKS, SEAL_PATIENCE};
use crate::objects::{Lazy, Objects};
use crate::op::{self, Answer, Query, Question, Said, kind};
use crate::places::{PortSlot, Quiet};
use crate::replica::secondary::{Keeper, Session};
use crate::replica::{Compare, Hello, Refusal};
use crate::report::{Data, Failure, FailureKind, Reporter, State, StateLine};
use crate::resync::digest;
use crate::transport::{self, Link, ReaderThread, Receiver, TransportStatus};
use crate::verify;
use crate::wire::{self, Channel, Established, FrameReader, HandshakeError, Header};
use parking_lot::Mutex;
use rustix::fd::OwnedFd;
use std::io;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use uuid::Uuid;

/// The primary that is being followed.
struct Current {
    session: Uuid,
    sender: Identity,
    from: SocketAddr,
    exclude: Vec<String>,
    timeout: Duration,
    incarnation: Uuid,
    floor: ObjectId,
    /// The objects that the primary's activity log named when it connected.
    dirty: DirtySet,
    compare: Compare,
    /// There once the connection is established.
    live: Option<Arc<Session>>,
    /// The connection on which it asks: it ends with the session, however silently the primary went.
    bulk: Option<Arc<Link>>,
}

/// A secondary.
pub(super) struct Follower {
    pub options: ReceiveOptions,
    dir: PathBuf,
    root: OwnedFd,
    hidden: OwnedFd,
    /// What this node changed when it led, or lacks of a resync that was not finished.
    activity_log: Arc<ActivityLog>,
    /// Marks of changes made underneath that no session has asked for yet. Held while the marks are emptied or added to.
    underneath: Mutex<Vec<MarkKey>>,
    /// The last request for a conflict copy that was completed. Held during the copy.
    preserved_request: Mutex<Option<Stamp>>,
    identity: Mutex<Option<Identity>>,
    registry: Registry,
    pub status: StatusCell,
    /// Held from a primary's greeting until it is `current` or refused; before any other lock.
    admitting: Mutex<()>,
    current: Mutex<Option<Current>>,
    /// The objects of this replica, once a session needs them: sessions come one after the other.
    objects: Mutex<Option<Arc<Objects>>>,
    /// What to say of the resync that runs.
    resync: Mutex<Option<String>>,
    /// Why the last session ended before the pair was in sync.
    failing: Mutex<Option<String>>,
    /// Whom this node does not talk to, and why: told once.
    unwanted: Mutex<Option<(IpAddr, String)>>,
    refusals: Quiet,
    copy_attempt: Mutex<preserve::CopyAttempt>,
    scan: Mutex<preserve::StartupScan>,
    /// Why the last session was declined before anything was applied.
    declined: Mutex<Option<String>>,
    pub(super) ending: AtomicBool,
    left: AtomicBool,
    /// The state from before a resync is being put back: nobody is let in meanwhile.
    putting_back: AtomicBool,
    /// Nobody is let in any more: the old session may not go on where another history begins.
    sealed: AtomicBool,
    /// [`Follower::seal`] has flushed the tree, which cannot have changed since.
    flushed_by_seal: AtomicBool,
}

impl Follower {
    pub fn new(
        options: ReceiveOptions,
        dir: PathBuf,
        (root, hidden): (OwnedFd, OwnedFd),
        activity_log: ActivityLog,
        identity: Option<Identity>,
        registry: Registry,
        report: Reporter,
    ) -> Arc<Follower> {
        let data = identity.as_ref().map_or(Data::Inconsistent, Identity::data);
        let line = StateLine {
            state: State::Wait,
            data,
            reason: "waiting for the primary".into(),
            reason_code: "waiting".into(),
            cause: None,
        };
        Arc::new(Follower {
            options,
            dir,
            root,
            hidden,
            activity_log: Arc::new(activity_log),
            underneath: Mutex::default(),
            preserved_request: Mutex::default(),
            identity: Mutex::new(identity),
            registry,
            status: StatusCell::new(report, line),
            admitting: Mutex::default(),
            current: Mutex::new(None),
            objects: Mutex::new(None),
            resync: Mutex::new(None),
            failing: Mutex::new(None),
            unwanted: Mutex::new(None),
            refusals: Quiet::default(),
            copy_attempt: Mutex::default(),
            scan: Mutex::default(),
            declined: Mutex::default(),
            ending: AtomicBool::new(false),
            left: AtomicBool::new(false),
            putting_back: AtomicBool::new(false),
            sealed: AtomicBool::new(false),
            flushed_by_seal: AtomicBool::new(false),
        })
    }

    /// Ends the session for good and lets nobody in until this engine starts anew: what the old session still sends is
    /// dropped. What was applied is on the disk afterwards.
    pub fn seal(&self) -> Result<(), String> {
        self.sealed.store(true, SeqCst);
        // Whoever was let in before is `current` after this.
        drop(self.admitting.lock());
        let until = Instant::now() + SEAL_PATIENCE;
        loop {
            let current = self.current.lock();
            let Some(present) = current.as_ref() else {
                break;
            };
            if let Some(session) = &present.live {
                session.hang_up_because("another history begins".into(), "sealed");
            }
            drop(current);
            if Instant::now() > until {
                return Err("the session does not end".into());
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        self.keep_ids();
        if let Err(err) = crate::sys::syncfs(&self.root) {
            self.flush_failed();
            return Err(format!("cannot flush {}: {err}", self.dir.display()));
        }
        self.flushed_by_seal.store(true, SeqCst);
        let state = self.identity().map(|own| own.state);
        if state.is_some_and(|state| state.flush_secondary() != state)
            && let Err(err) = self.store(|own| own.state = own.state.flush_secondary())
        {
            tracing::warn!(%err, "cannot record the flush; a reboot will count as a power cut");
        }
        Ok(())
    }

    /// Prepares for the engine's exit. A complete copy is flushed, so that it keeps its precedence
    /// over a crashed primary even if this node is rebooted.
    pub fn close(&self) {
        if self.data() == Data::Inconsistent {
            return self.keep_ids();
        }
        // A promotion seals first and should not wait for a second flush.
        if !self.flushed_by_seal.load(SeqCst)
            && let Err(err) = self.seal()
        {
            return tracing::error!(%err, "cannot close the replica cleanly");
        }
        if let Some(identity) = self.identity() {
            consistency::record_secondary_stop(&self.hidden, &identity);
        }
    }

    /// Whoever leads here next knows every object by the id that it had: file servers' clients hold handles of them.
    fn keep_ids(&self) {
        let Some(objects) = self.objects.lock().clone() else {
            return;
        };
        objects.write_old_times(0);
        if let Err(why) = objects.table.commit(objects.table.floor()) {
            tracing::warn!(%why, "the table of objects could not be written: what is younger than the last checkpoint gets new inode numbers");
        }
    }

    /// Changes the identity on request of the cluster. What another session or generation was meant for is refused.
    pub fn change(&self, change: &Change) -> Result<Identity, String> {
        if change.ends_session() {
            self.seal()?;
        }
        self.store_checked(change)?;
        let data = self.data();
        self.status.update(|line| StateLine {
            data,
            ..line.clone()
        });
        self.identity
            .lock()
            .clone()
            .ok_or_else(|| "no identity yet".into())
    }

    fn store_checked(&self, change: &Change) -> Result<(), String> {
        let fits = self
            .identity
            .lock()
            .as_ref()
            .is_some_and(|identity| change.fits(identity));
        if !fits {
            return Err("it was meant for another session or generation".into());
        }
        self.store(|identity| change.apply(identity))
    }

    /// Nobody is let in any more.
    pub fn is_sealed(&self) -> bool {
        self.sealed.load(SeqCst)
    }

    /// The identity, if there is one.
    pub fn identity(&self) -> Option<Identity> {
        self.identity.lock().clone()
    }

    /// A primary is connected.
    pub fn has_session(&self) -> bool {
        self.current
            .lock()
            .as_ref()
            .is_some_and(|current| current.live.as_ref().is_some_and(|live| !live.is_over()))
    }

    /// Returns the transport of the current session, if there is one.
    pub fn transport(&self) -> Option<TransportStatus> {
        let current = self.current.lock();
        let session = current.as_ref()?.live.as_ref()?;
        (!session.is_over()).then(|| session.transport())
    }

    /// Address of the primary, if one is connected.
    pub fn peer(&self) -> Option<String> {
        self.current
            .lock()
            .as_ref()
            .map(|current| current.from.to_string())
    }

    /// The hidden directory of this replica.
    pub fn hidden(&self) -> &OwnedFd {
        &self.hidden
    }

    /// Generation of the data here.
    pub fn generation(&self) -> Option<Uuid> {
        self.identity
            .lock()
            .as_ref()
            .map(|identity| identity.current)
    }

    /// Highest operation applied, objects known.
    pub fn figures(&self) -> (u64, usize) {
        let live = self
            .current
            .lock()
            .as_ref()
            .and_then(|current| current.live.clone());
        live.map_or((0, 0), |session| {
            (session.applied(), session.objects().table.len())
        })
    }

    fn data(&self) -> Data {
        self.identity
            .lock()
            .as_ref()
            .map_or(Data::Inconsistent, Identity::data)
    }

    fn store(&self, change: impl FnOnce(&mut Identity)) -> Result<(), String> {
        let mut identity = self.identity.lock();
        let Some(present) = identity.as_ref() else {
            return Err("no identity yet".into());
        };
        let mut next = present.clone();
        change(&mut next);
        next.store(&self.root)
            .map_err(|failure| failure.to_string())?;
        *identity = Some(next);
        Ok(())
    }

    /// Stops following in order: the primary goes on without this node, which is outdated from then on.
    pub fn end(&self) {
        self.ending.store(true, SeqCst);
        let live = self
            .current
            .lock()
            .as_ref()
            .and_then(|current| current.live.clone());
        // A session stays in `current` briefly after it has ended. Its primary can no longer be
        // notified, so it gives no reason to record this copy as outdated.
        let Some(session) = live.filter(|session| !session.is_over()) else {
            return;
        };
        session.fail("the secondary was stopped");
        // The primary closes the connection when it has recorded that it goes on alone.
        let until = Instant::now() + Duration::from_secs(2);
        while self.current.lock().is_some() && Instant::now() < until {
            std::thread::sleep(Duration::from_millis(5));
        }
        session.hang_up();
        if session.was_in_sync() && !self.left.load(SeqCst) {
            self.record_outdated();
        }
    }

    /// The primary was told that this node does not follow any more: it goes on without it.
    fn record_outdated(&self) {
        if let Err(why) = self.store(|identity| identity.state = identity.state.outdate()) {
            tracing::error!(%why, "could not record that this copy is outdated");
        }
    }

    fn objects(&self) -> io::Result<Arc<Objects>> {
        let mut place = self.objects.lock();
        if let Some(objects) = &*place {
            return Ok(objects.clone());
        }
        let objects = Arc::new(Objects::open(self.root.try_clone()?, &self.hidden)?);
        // Only what a killed primary left there matters here.
        objects.settle(&self.hidden)?;
        *place = Some(objects.clone());
        Ok(objects)
    }

    fn serve_ordered(
        self: &Arc<Follower>,
        stream: TcpStream,
        established: Established,
    ) -> io::Result<()> {
        let (link, receiver) =
            transport::open(stream, self.options.transport, ReaderThread::Fixed)?;
        let objects = self.objects()?;
        let (timeout, exclude, from, compare, sender_dirty) = {
            let current = self.current.lock();
            let Some(current) = current.as_ref() else {
                return Ok(());
            };
            self.common_ids(&objects, current)?;
            (
                current.timeout,
                current.exclude.clone(),
                current.from,
                current.compare,
                current.dirty.clone(),
            )
        };
        let snapshot = rollback::keep_on(&objects, &self.hidden, self.options.keep_budget);
        let included = self.mark_newly_included(&exclude)?;
        let write_order = self.options.write_order.clone();
        let session = Session::new(
            objects.clone(),
            link,
            established.sealer,
            self.clone(),
            Some(self.activity_log.clone()),
            write_order,
        );
        match self.current.lock().as_mut() {
            Some(current) => current.live = Some(session.clone()),
            None => return Ok(()),
        }
        self.left.store(false, SeqCst);
        *self.resync.lock() = Some(format!("resync from {}", from.ip()));
        if self.failing.lock().is_none() {
            self.tell_resync();
        }
        let exclude = Exclude::new(&exclude).map_err(io::Error::other)?;
        let pulse = keepalive::start(self.clone(), session.clone(), timeout)?;
        let times = start_times(session.clone())?;
        let reader = FrameReader::new(receiver, established.opener);
        let prepared = snapshot
            .and_then(|()| self.wait_for_scan(&session, compare, &sender_dirty))
            .and_then(|()| self.keep_what_loses(&session, &exclude, compare, &sender_dirty))
            .and_then(|()| self.preserve_newly_included(&included, &exclude));
        *self.declined.lock() = prepared.clone().err();
        self.status.changed();
        let ended = match prepared {
            Ok(()) => session.serve(reader, &self.hidden, exclude),
            Err(reason) => {
                session.set_cause(reason.clone(), RESYNC_BLOCKED);
                session.decline(reader, &reason)
            }
        };
        let _ = pulse.join();
        let _ = times.join();
        if let Err(err) = objects.take_nameless() {
            tracing::warn!(%err, "failed to remove partially received files; the next session retries");
        }
        let (reason, code) = if self.left.load(SeqCst) {
            ("the primary stopped".to_owned(), "primary_left")
        } else {
            session
                .cause()
                .unwrap_or_else(|| (format!("lost the primary: {ended}"), "primary_lost"))
        };
        if session.has_failed() && session.was_in_sync() && !self.left.load(SeqCst) {
            self.record_outdated();
        }
        let mut resync = self.resync.lock();
        let failed = resync.take().map(|_| reason.clone());
        let before = std::mem::replace(&mut *self.failing.lock(), failed.clone());
        if !self.left.load(SeqCst) && (failed.is_none() || before != failed) {
            tracing::warn!(reason, "the session ended");
        }
        self.status.set(State::Wait, self.data(), reason, code);
        Ok(())
    }

    /// The objects that both sides know by the same ids: none before a first copy; those up to the common floor
    /// where another run of the primary may have given higher ids to something else.
    fn common_ids(&self, objects: &Objects, current: &Current) -> io::Result<()> {
        if current.compare != Compare::Changed {
            objects.clear()?;
        } else if objects.table.incarnation() != current.incarnation {
            objects.forget_above(current.floor.min(self.floor(objects)))?;
        }
        objects.table.set_incarnation(current.incarnation);
        Ok(())
    }

    /// Up to here this node's ids are surely those of its peer.
    fn floor(&self, objects: &Objects) -> ObjectId {
        self.activity_log
            .dirty()
            .birth_floor
            .min(objects.table.floor())
    }

    /// What was changed here while no engine held the directory is marked, and undone by the next session; with `keep` it is kept aside.
    pub fn look_underneath(&self, spans: &[underneath::Span], keep: bool) {
        let mut keys = Vec::new();
        let looked = self
            .objects()
            .map_err(|why| why.to_string())
            .and_then(|objects| {
                let mark = |id, kind| {
                    self.note_modification();
                    keys.extend(out_of_band::keys_of(id, kind));
                };
                underneath::look(&objects, spans, &self.ending, mark).map_err(|why| why.to_string())
            });
        // The next start repeats an interrupted scan, possibly as the primary.
        if self.ending.load(SeqCst) {
            return;
        }
        let found = match looked {
            Ok(found) if found.changed > 0 => found,
            Ok(_) => return Marker::Unscanned.remove(&self.hidden, spans),
            Err(why) => {
                return tracing::warn!(
                    why,
                    "the look for changes made while nobody held the directory ended early"
                );
            }
        };
        tracing::warn!(changed = found.changed, paths = ?found.paths, "changed while nobody held the directory: undone by the next session");
        if keep && let Err(err) = self.preserve_out_of_band_changes(&keys) {
            return tracing::error!(
                %err,
                "files modified out of band cannot be preserved and are not reverted; \
                 repair the file system, then run `understudy verify`"
            );
        }
        // Held: a session that becomes in sync meanwhile empties the marks, these included.
        let mut underneath = self.underneath.lock();
        *underneath = keys.clone();
        // If this node is promoted before the modifications are undone, it sends them to the peer.
        let marked = Marker::Modified
            .add(&self.hidden, spans)
            .map_err(io::Error::from)
            .and_then(|()| self.activity_log.begin().mark_keys(keys.into_iter()));
        match marked {
            Ok(()) => Marker::Unscanned.remove(&self.hidden, spans),
            Err(why) => tracing::error!(%why, "changes made underneath cannot be marked"),
        }
        drop(underneath);
        if let Some(session) = self
            .current
            .lock()
            .as_ref()
            .and_then(|current| current.live.clone())
        {
            session.hang_up_because(
                "the directory was changed while nobody held it".into(),
                "changed_underneath",
            );
        }
    }

    /// Part of the marks of this node, from number `from` on.
    fn marks(&self, from: u64) -> Said {
        let mut underneath = self.underneath.lock();
        let dirty = self.activity_log.dirty();
        if from == 0 {
            // From here on the session knows them.
            underneath.clear();
        }
        drop(underneath);
        let floor = self
            .objects()
            .map_or(ObjectId(0), |objects| objects.table.floor());
        let mut keys = dirty.to_wire();
        keys.sort_unstable();
        let rest: Vec<_> = keys.into_iter().skip(from as usize).collect();
        let more = rest.len() > RESYNC_MARKS;
        Said::Marks {
            keys: rest.into_iter().take(RESYNC_MARKS).collect(),
            birth_floor: dirty.birth_floor.min(floor),
            more,
        }
    }

    /// Ids below are taken here.
    fn next_id(&self) -> ObjectId {
        self.objects()
            .map_or(ObjectId(0), |objects| objects.table.birth_floor())
    }

    /// Says that a resync runs, if it still does.
    fn tell_resync(&self) {
        let resync = self.resync.lock();
        if let Some(reason) = resync.as_ref() {
            self.status
                .set(State::Second, Data::Inconsistent, reason.clone(), "resync");
        }
    }

    fn serve_bulk(&self, stream: TcpStream, established: Established) -> io::Result<()> {
        let (link, receiver) =
            transport::open(stream, self.options.transport, ReaderThread::Fixed)?;
        if let Some(current) = self.current.lock().as_mut() {
            current.bulk = Some(link.clone());
        }
        let outcome = self.answer_questions(&link, receiver, established);
        // Whoever waits for an answer must not wait for the end of the session.
        link.shutdown();
        outcome
    }

    fn answer_questions(
        &self,
        link: &Link,
        receiver: Receiver,
        established: Established,
    ) -> io::Result<()> {
        let mut reader = FrameReader::new(receiver, established.opener);
        let mut sealer = established.sealer;
        let mut out = Vec::new();
        loop {
            while let Some(frame) = reader.next().map_err(io::Error::other)? {
                if frame.header.kind != kind::QUERY {
                    return Err(io::Error::other("a frame that is no question"));
                }
                let query: Query = op::decode(frame.body).map_err(io::Error::other)?;
                let Some(session) = self.reached(frame.header.after.get()) else {
                    return Ok(());
                };
                let said = match &query.question {
                    Question::Digests { block, pieces } => {
                        // After a failed flush, the page cache can hold data that is not on disk.
                        let cache = self.identity().and_then(|own| own.state.cache());
                        let direct = cache == Some(Cache::Lost);
                        Said::Digests(digest::answer_from(
                            session.objects(),
                            direct,
                            *block,
                            pieces,
                        ))
                    }
                    Question::Stats(ids) => Said::Stats(digest::stats(session.objects(), ids)),
                    Question::Marks(from) => self.marks(*from),
                    Question::Made => Said::Made(session.made()),
                    Question::PreserveModified {
                        request,
                        unmodified,
                    } => Said::PreservedModified(self.preserve_modified(
                        session.objects(),
                        *request,
                        unmodified,
                    )),
                    Question::Details(ids) => {
                        Said::Details(verify::details(session.objects(), ids))
                    }
                    Question::Entries { dir, after } => {
                        Said::Entries(verify::entries(session.objects(), *dir, after))
                    }
                    Question::Blocks {
                        direct,
                        block,
                        pieces,
                    } => Said::Blocks(digest::answer_from(
                        session.objects(),
                        *direct,
                        *block,
                        pieces,
                    )),
                    Question::Data(id, from) => {
                        Said::Data(verify::data(session.objects(), *id, *from))
                    }
                    Question::Preserve(selection) => {
                        let copy =
                            crate::kept::preserve(session.objects(), &self.hidden, selection);
                        self.status.changed();
                        Said::Preserved(copy)
                    }
                };
                let answer = Answer {
                    number: query.number,
                    said,
                };
                out.clear();
                sealer
                    .seal(
                        &mut Header::new(kind::ANSWER),
                        &op::encode(&answer),
                        &[],
                        &mut out,
                    )
                    .map_err(io::Error::other)?;
                link.send_all(&out)?;
            }
            match reader.fill() {
                Err(wire::WireError::Closed) => return Ok(()),
                other => other.map_err(io::Error::other)?,
            };
        }
    }

    /// The session, once it has applied everything up to `seq`.
    fn reached(&self, seq: u64) -> Option<Arc<Session>> {
        loop {
            let session = self.current.lock().as_ref()?.live.clone();
            if let Some(session) = session.filter(|session| session.applied() >= seq) {
                return Some(session);
            }
            std::thread::sleep(Duration::from_micros(200));
        }
    }

    pub(super) fn connection(
        self: &Arc<Follower>,
        stream: TcpStream,
        from: SocketAddr,
        place: PortSlot,
    ) {
        let deadline = Instant::now() + crate::faults::handshake_timeout();
        let mut mine = None;
        let answer = |channel: Channel, hello: &[u8]| {
            let answer = self.respond(from, channel, hello);
            mine = match op::decode(hello) {
                Ok(Hello::Ordered { session, .. }) if answer.is_ok() => Some(session),
                _ => None,
            };
            answer.map_err(|refusal| refusal.to_text())
        };
        let accepted = wire::accept(&stream, &self.options.auth, deadline, answer);
        if accepted.is_ok() {
            place.known();
        }
        // Strangers are counted, not sessions.
        drop(place);
        let outcome = match accepted {
            Ok(established) if established.channel == Channel::Ordered => {
                self.serve_ordered(stream, established)
            }
            Ok(established) => self.serve_bulk(stream, established),
            Err(HandshakeError::Refusing(text)) => {
                self.refused(from, &Refusal::from_text(&text));
                Ok(())
            }
            Err(why) => {
                self.turn_away(from, &why.to_string());
                Ok(())
            }
        };
        if let Err(why) = outcome {
            tracing::warn!(%from, %why, "a connection ended");
        }
        // Only its own session: the next one may be in place already.
        let mut current = self.current.lock();
        let ended = current.take_if(|current| Some(current.session) == mine);
        // Under the lock: the next one must not be taken for ended.
        ended
            .as_ref()
            .inspect(|_| self.options.write_order.end_session());
        drop(current);
        if ended.is_some() {
            // The state was told while the session was still there.
            self.status.changed();
        }
        if let Some(bulk) = ended.and_then(|current| current.bulk) {
            bulk.shutdown();
        }
    }
}

impl Keeper for Follower {
    fn in_sync(&self, floor: ObjectId) -> Result<(), String> {
        let (sender, from) = {
            let current = self.current.lock();
            let current = current.as_ref().ok_or("the session is over")?;
            (current.sender.clone(), current.from)
        };
        // Nothing is marked from here on; before the identity, which says that the marks count since now.
        let mut underneath = self.underneath.lock();
        let emptied = if underneath.is_empty() {
            // The resync has undone every out-of-band modification that was found.
            let undone = Marker::Modified.list(&self.hidden).unwrap_or_default();
            Marker::Modified.remove(&self.hidden, &undone);
            self.activity_log.equal(floor)
        } else {
            // Found after this session had asked for the marks: for the next one, with all the others.
            underneath.clear();
            self.activity_log.raise_floor(floor)
        };
        emptied.map_err(|why| why.to_string())?;
        drop(underneath);
        let boot = boot_id().unwrap_or_default();
        self.store(|identity| {
            identity.adopt(&sender);
            identity.checkpoint = sender.checkpoint + 1;
            identity.now_in_sync(Side::Secondary, boot);
            identity.last_sync = Some(super::answers::rfc3339(std::time::SystemTime::now()));
        })?;
        rollback::drop_kept(self.objects.lock().as_deref(), &self.hidden);
        *self.unwanted.lock() = None;
        *self.copy_attempt.lock() = preserve::CopyAttempt::NotFailed;
        let mut resync = self.resync.lock();
        *resync = None;
        self.status.set(
            State::Second,
            Data::Uptodate,
            format!("in sync with {}", from.ip()),
            "in_sync",
        );
        Ok(())
    }

    fn checkpoint(&self, floor: ObjectId, number: u32) -> Result<(), String> {
        self.activity_log
            .raise_floor(floor)
            .map_err(|why| why.to_string())?;
        self.store(|identity| identity.checkpoint = u64::from(number))
    }

    fn left(&self, floor: ObjectId) -> Result<(), String> {
        self.left.store(true, SeqCst);
        self.activity_log
            .raise_floor(floor)
            .map_err(|why| why.to_string())?;
        self.store(Identity::close_after_flush)
    }

    fn flush_failed(&self) {
        if let Some(identity) = self.identity.lock().as_mut() {
            identity.record_failed_flush(&self.root);
        }
        self.status.changed();
    }
}

/// Writes decided modification times while the session lives.
fn start_times(session: Arc<Session>) -> io::Result<JoinHandle<()>> {
    std::thread::Builder::new()
        .name("times".into())
        .spawn(move || {
            let mut lazy = Lazy::after(session.applied());
            let mut pause = LAZY_TIMES;
            crate::sys::patient(LAZY_TIMES / 10);
            while !session.wait_over(pause) {
                pause = lazy.tidy(session.objects(), session.applied());
            }
        })
}

// The state from before a resync, as the operator of a secondary sees it.

impl Follower {
    /// The state that is kept while a resync runs, or was cut off.
    pub fn consistent(&self) -> Option<consistent::Shown> {
        let keep = self
            .objects
            .lock()
            .as_ref()
            .and_then(|objects| objects.keep());
        // Held so that the identity and the snapshot cannot belong to different sessions.
        let identity = self.identity.lock();
        let mut shown = consistency::snapshot_status(
            &self.hidden,
            identity.as_ref()?,
            self.options.keep_budget,
        )?;
        drop(identity);
        shown.bytes = keep.map(|keep| keep.used());
        Some(shown)
    }

    /// Returns true if the data is outdated and known to be only crash-consistent.
    pub fn is_crash_consistent(&self) -> bool {
        self.identity()
            .is_some_and(|identity| consistency::is_crash_consistent(&self.hidden, &identity))
    }

    /// Puts that state back. With `dry_run` only says whether that can be done.
    pub fn put_back(&self, dry_run: bool) -> Result<Option<consistent::Restored>, Failure> {
        // No primary may be admitted between the checks and setting `putting_back`.
        let admitting = self.admitting.lock();
        let identity = rollback::may_put_back(&self.hidden, self.identity())?;
        {
            let current = self.current.lock();
            let refused = |why: &str, cure: &str| {
                Failure::new(
                    FailureKind::Refused,
                    "cannot put the last consistent state back",
                    why,
                    cure,
                )
            };
            if current.is_some() {
                return Err(refused(
                    "a primary is connected, and the resync goes on",
                    "let it end, or stop the primary first",
                ));
            }
            if dry_run {
                return Ok(None);
            }
            if self.putting_back.swap(true, SeqCst) {
                return Err(refused("that is being done already", "wait for its end"));
            }
        }
        drop(admitting);
        let failed = |why: String| {
            Failure::new(
                FailureKind::Failed,
                "cannot put the last consistent state back",
                why,
                "see the log",
            )
        };
        let outcome = self
            .objects()
            .map_err(|why| failed(why.to_string()))
            .and_then(|objects| {
                rollback::put_back(&objects, &self.hidden, &identity, |change| {
                    self.store(change).map_err(failed)
                })
            });
        self.putting_back.store(false, SeqCst);
        let done = outcome?;
        let reason = "the state from before the resync was put back".to_owned();
        self.status
            .set(State::Wait, self.data(), reason, "put_back");
        Ok(Some(done))
    }
}
