//! The primary: from the command line to a mounted, replicated directory, and back.

use super::identity::{Activity, Cache, Identity, Side, boot_id};
use super::mount::{failed, open_hidden, take_over, unmount, volume};
use super::options::{MountOptions, Outcome};
use super::out_of_band::{self, OutOfBand};
use super::over::{Mended, Over, ReadOnlyCover};
use super::private::PrivateTree;
use super::privilege::LowLatency;
use super::registry::Registry;
use super::status::StatusCell;
use super::stop::{StopSignal, Wake};
use super::supervise::{self, First, Shared};
use super::writeback::Writeback;
use super::{answers, control, privilege, underneath};
use crate::activity_log::{self, ActivityLog, DirtySet};
use crate::apply::ReplicationSink;
use crate::arbiter::AlwaysConsents;
use crate::event_flag::EventFlag;
use crate::fuse::{self, Mounted};
use crate::id::ObjectId;
use crate::limits::{IDS_SKIPPED, LAZY_TIMES, LEAVE_TIMEOUT, MOUNT_LOOK};
use crate::objects::{Kind, Objects};
use crate::op::kind;
use crate::replica::primary::{Mode, Primary};
use crate::report::{Data, EngineEvent, Failure, FailureKind, Reporter, State, StateLine};
use crossbeam::channel::bounded;
use parking_lot::Mutex;
use rustix::fs::{Advice, fadvise};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};
use uuid::Uuid;

/// Runs a primary until it is told to end.
pub fn run(options: MountOptions, report: Reporter) -> Outcome {
    let tree = take_over(&options.dir, &report)?;
    let stop = StopSignal::listen().map_err(|why| failed(&options.dir, why))?;
    if let Err(why) = privilege::drop_sys_resource() {
        tracing::warn!(%why, "quotas and reserved blocks are not held: the capability could not be dropped");
    }
    if options.passthrough {
        return passthrough(&options, &tree, &stop, &report);
    }
    replicate(&options, &tree, &stop, report)
}

fn passthrough(
    options: &MountOptions,
    tree: &PrivateTree,
    stop: &StopSignal,
    report: &Reporter,
) -> Outcome {
    let volume = Arc::new(volume(options, tree, None)?);
    let mut mounted = fuse::mount(volume.clone(), tree.path(), options.idmap)
        .map_err(|why| failed(&options.dir, why))?;
    report(EngineEvent::Ready);
    while stop.wait(LAZY_TIMES).is_none() && !mounted.is_over() {
        volume
            .objects
            .write_old_times(LAZY_TIMES.as_millis() as u64);
    }
    let cut = unmount(
        &mut mounted,
        &Writeback::default(),
        tree.path(),
        &[],
        stop,
        report,
    )?;
    volume.objects.write_old_times(0);
    cut.map_or(Ok(()), Err)
}

fn replicate(
    options: &MountOptions,
    tree: &PrivateTree,
    stop: &StopSignal,
    report: Reporter,
) -> Outcome {
    let registry = Registry::new(&options.places.state);
    let found = Identity::load(tree)?;
    registry.check(tree.path(), found.as_ref().map(|identity| identity.set))?;
    let mut identity = may_lead(options, found)?;
    // An engine that was killed may have left writes in the page cache that the disk rejects.
    if identity.state.cache() == Some(Cache::Intact)
        && let Err(err) = crate::sys::syncfs(tree)
    {
        tracing::error!(%err, "cannot flush the replicated directory; its unflushed writes may be lost");
        identity.record_failed_flush(tree);
    }
    let lost_power = identity.lost_power(&boot_id().map_err(|why| failed(&options.dir, why))?);
    if lost_power && options.alone {
        tracing::warn!(
            "this machine went down while both replicas were equal: what was acknowledged and not yet flushed may be missing here and be on \
             the other node only; it goes on with what is here, as asked"
        );
    }
    let (loss_sender, losses) = bounded(16);
    let write_order = options
        .clustered
        .as_ref()
        .map(|clustered| clustered.write_order.clone())
        .unwrap_or_default();
    let primary = Arc::new(Primary::new(options.ack, write_order, loss_sender));
    let hidden = open_hidden(tree)?;
    let spans = underneath::note_start(&hidden).map_err(|why| failed(&options.dir, why))?;
    let (activity_log, born) = open_journal(&hidden).map_err(|why| failed(&options.dir, why))?;
    let activity_log = Arc::new(activity_log);
    if spans.is_empty() && identity.session > 0 {
        tree.duplicate()
            .and_then(|root| out_of_band::check_emptied(&root, &hidden, &activity_log))
            .map_err(|err| failed(&options.dir, err))?;
    }
    let mut volume = volume(options, tree, Some(&hidden))?;
    volume
        .objects
        .settle(&hidden)
        .map_err(|why| failed(&options.dir, why))?;
    if identity.state.cache() == Some(Cache::Lost) {
        evict_cached_pages(&volume.objects, &activity_log.dirty());
    }
    // Ids are never given twice: marks of an earlier run, and handles that clients of file servers hold, speak of the objects of
    // that run. Which ones it gave last, here or on the other node, a crash may have taken with it.
    let next = volume.objects.table.birth_floor().0.max(born.0 + 1);
    volume.objects.table.reserve(ObjectId(next + IDS_SKIPPED));
    if let Err(why) = volume.objects.table.commit(volume.objects.table.floor()) {
        tracing::warn!(%why, "which inode numbers come next could not be recorded: after a crash some may be given again");
    }
    volume.activity_log = Some(activity_log.clone());
    volume.sink = Some(primary.clone() as Arc<dyn ReplicationSink>);
    let waiting = StateLine {
        state: State::Wait,
        data: Data::Uptodate,
        reason: "connecting to the secondary".into(),
        reason_code: "connecting".into(),
        cause: None,
    };
    let shared = Arc::new(Shared {
        options: options.clone(),
        volume: Arc::new(volume),
        primary,
        activity_log,
        root: tree.duplicate().map_err(|why| failed(&options.dir, why))?,
        identity: Mutex::new(identity),
        arbiter: options.clustered.as_ref().map_or_else(
            || Arc::new(AlwaysConsents) as _,
            |clustered| clustered.arbiter.clone(),
        ),
        holding: Mutex::new(None),
        renewing: Mutex::new(None),
        fenced: AtomicBool::new(false),
        status: StatusCell::new(report.clone(), waiting),
        progress: Mutex::new(None),
        ending: AtomicBool::new(false),
        full_wanted: AtomicBool::new(false),
        incarnation: Uuid::new_v4(),
        lost_power: AtomicBool::new(lost_power),
        has_failed_flush: AtomicBool::new(false),
        checkpoint_due: EventFlag::default(),
        mounted: AtomicBool::new(false),
        serving: AtomicBool::new(options.alone || options.clustered.is_some()),
        retry: Default::default(),
        bulk: Mutex::default(),
        verify: Default::default(),
        writeback: Writeback::default(),
        out_of_band: OutOfBand::open(&hidden, &spans).map_err(|err| failed(&options.dir, err))?,
    });
    match &options.clustered {
        // One write changes the state and the generation: an outdated or inconsistent copy is never
        // recorded as up to date in its old generation.
        Some(clustered) => shared.begin(&clustered.begin)?,
        None => shared.store_identity(|_| ())?,
    }
    // Only now does the identity record that this node serves the data as it is.
    super::rollback::drop_kept(None, &hidden);
    registry.remember(&options.name, tree.path(), shared.identity.lock().set)?;
    let answering = shared.clone();
    let control = control::Control::start(&options.places.run, &options.name, move |request| {
        answers::primary(&answering, request)
    })?;
    if !spans.is_empty() {
        let scanning = shared.clone();
        std::thread::Builder::new()
            .name("underneath".into())
            .spawn(move || scanning.scan_out_of_band(&spans))
            .map_err(|err| failed(&options.dir, err))?;
    }
    let outcome = serve(&shared, tree, stop, &report, losses);
    // A primary that has served returns `Ok` only after `leave` has flushed the tree.
    if outcome.is_ok() && shared.serving.load(SeqCst) {
        super::consistency::record_primary_stop(&hidden, &shared.identity.lock());
    }
    let noted = outcome
        .as_ref()
        .map_or(Ok(()), |()| underneath::note_stop(&hidden));
    // What is changed from here on is found at the next start.
    if let Err(why) = ReadOnlyCover::remove_all(tree.path()) {
        tracing::warn!(%why, "the directory stays read-only until the next start");
    }
    drop(control);
    noted.map_err(|why| failed(&options.dir, why))?;
    outcome
}

/// Drops the cached pages of the files in `dirty`. After a writeback error, pages that never reached
/// the disk look clean. Serving them would hide the loss until the next reboot.
fn evict_cached_pages(objects: &Objects, dirty: &DirtySet) {
    let files = objects
        .named_by(dirty)
        .filter(|(_, kind)| *kind == Kind::File);
    for (id, _) in files {
        let evicted = objects
            .for_reading(id)
            .and_then(|file| fadvise(&*file, 0, None, Advice::DontNeed));
        if let Err(err) = evicted {
            tracing::debug!(%err, %id, "cannot drop the cached pages of a file");
        }
    }
}

/// Marks what was changed while the mount was briefly taken off, and starts a resync. `span` also
/// covers the application's latest writes, so no conflict copy is requested.
fn look_underneath(shared: &Arc<Shared>, span: underneath::Span) {
    let found = underneath::look(
        &shared.volume.objects,
        &[span],
        &shared.ending,
        |id, kind| {
            let keys = out_of_band::keys_of(id, kind).into_iter();
            if let Err(why) = shared.activity_log.begin().mark_keys(keys) {
                tracing::error!(%why, %id, "a change made underneath cannot be marked");
            }
        },
    );
    match found {
        Ok(found) if found.changed > 0 => {
            tracing::warn!(changed = found.changed, paths = ?found.paths, "changed while nothing was mounted: brought to the secondary now");
            shared.primary.drop_peer(
                "the directory was changed while nothing was mounted",
                "changed_underneath",
            );
        }
        Ok(found) => tracing::debug!(
            seen = found.seen,
            "nothing was changed while nothing was mounted"
        ),
        Err(why) => {
            tracing::warn!(%why, "the look for changes made while nothing was mounted ended early")
        }
    }
}

/// Whether this node's data may be served at all.
fn may_lead(options: &MountOptions, found: Option<Identity>) -> Result<Identity, Failure> {
    let begin = options.clustered.as_ref().map(|clustered| &clustered.begin);
    let Some(identity) = found else {
        let mut first = Identity::create(&options.name);
        first.current = begin.map_or(first.current, |begin| begin.generation);
        return Ok(first);
    };
    // Outdated data that nothing newer followed may lead again; the cluster knows. Half a copy takes an operator's word.
    if begin.is_some_and(|begin| begin.accepted || identity.data() == Data::Outdated) {
        return Ok(identity);
    }
    let refused = |why: &str| {
        let cure = format!(
            "let the node with the whole data send; to go on with what is here and lose the rest, remove {}/.understudy first",
            options.dir.display()
        );
        Err(Failure::new(
            FailureKind::Refused,
            format!("cannot serve {}", options.dir.display()),
            why,
            cure,
        ))
    };
    match (identity.data(), identity.current.is_nil()) {
        (Data::Inconsistent, _) | (_, true) => {
            refused("a resync of this copy was not finished: it is neither old nor new")
        }
        (Data::Outdated, false) => {
            refused("this copy is outdated: the other node went on without it")
        }
        (Data::Uptodate, false) => Ok(identity),
    }
}

/// The dirty log, and the highest object id that an earlier run has surely given.
fn open_journal(hidden: &rustix::fd::OwnedFd) -> std::io::Result<(ActivityLog, ObjectId)> {
    let (activity_log, recovered) = ActivityLog::open(hidden, activity_log::Limits::default())?;
    if let Some(lost) = recovered.full_compare_reason {
        tracing::info!(
            ?lost,
            "no change tracking from before: the first sync compares everything"
        );
    }
    Ok((activity_log, recovered.birth_floor))
}

fn serve(
    shared: &Arc<Shared>,
    tree: &PrivateTree,
    stop: &StopSignal,
    report: &Reporter,
    losses: crossbeam::channel::Receiver<crate::replica::primary::Lost>,
) -> Outcome {
    let options = &shared.options;
    let _low_latency = if options.low_latency {
        LowLatency::hold()
            .map_err(|why| tracing::warn!(%why, "cannot hold low latency"))
            .ok()
    } else {
        None
    };
    let (first_sender, first) = bounded(1);
    if options.alone && options.clustered.is_none() {
        shared.go_alone("started alone, as asked", "started_alone")?;
    }
    let supervisor = supervise::start(shared.clone(), losses, first_sender, stop.sender())
        .map_err(|why| failed(&options.dir, why))?;
    if !options.alone && options.clustered.is_none() {
        // The application may start as soon as the secondary has agreed to follow.
        loop {
            if let Some(wake) = stop.wait(Duration::from_millis(20)) {
                shared.end();
                let _ = supervisor.join();
                return match wake {
                    Wake::Terminate => Ok(()),
                    Wake::Fatal(failure) => Err(failure),
                };
            }
            if let Ok(First::Agreed) = first.try_recv() {
                break;
            }
        }
    }
    shared.serving.store(true, SeqCst);
    let (mut mounted, over) = mount(shared, tree, stop)?;
    shared.mounted.store(true, SeqCst);
    shared.status.changed();
    report(EngineEvent::Ready);
    shared.status.repeat();
    let mut fatal = None;
    loop {
        match stop.wait(MOUNT_LOOK) {
            Some(Wake::Terminate) => break,
            Some(Wake::Fatal(failure)) => {
                fatal = Some(failure);
                if options.clustered.is_none() {
                    break;
                }
                // Without the mount an application that still runs would find the bare directory, and its writes there
                // would be acknowledged: the mount stays, and answers with errors, until the daemon has stopped it.
                shared.fence();
            }
            None if fatal.is_none() && mounted.is_over() => {
                shared.give_up(
                    failed(
                        &options.dir,
                        "the kernel's connection to this engine was ended",
                    ),
                    &stop.sender(),
                );
            }
            None => {}
        }
    }
    // Before the end of the mount, which is the end of the application's writes for whoever takes over.
    let fenced = shared.fenced.load(SeqCst);
    let settled = !fenced && shared.primary.settle(LEAVE_TIMEOUT);
    if !fenced && !settled {
        tracing::error!(
            "the secondary may lack the last changes that were answered ahead of it: it was lost while this node was leaving"
        );
    }
    let lost = over.let_go();
    let unmounted = unmount(
        &mut mounted,
        &shared.writeback,
        tree.path(),
        &lost,
        stop,
        report,
    );
    let left = unmounted.and_then(|cut| leave(shared, settled).map(|()| cut));
    shared.end();
    let _ = supervisor.join();
    if let Some(failure) = fatal {
        return Err(failure);
    }
    match left? {
        Some(cut) if options.clustered.is_none() => Err(cut),
        // All that was acknowledged is on both nodes: for a cluster this is an end in order.
        cut => {
            cut.into_iter()
                .for_each(|cut| report(EngineEvent::Notice(cut.to_string())));
            Ok(())
        }
    }
}

/// Lays the replica over the directory, which cannot be written to beneath it, and has it put back whenever somebody takes it off.
fn mount(
    shared: &Arc<Shared>,
    tree: &PrivateTree,
    stop: &StopSignal,
) -> Result<(Mounted, Arc<Over>), Failure> {
    let (options, dir) = (&shared.options, tree.path().to_owned());
    let failed = |why: std::io::Error| failed(&options.dir, why);
    let over = Arc::new(Over::lay(&dir, options.places.aside(&options.name))?);
    let mounted = fuse::mount(shared.volume.clone(), &dir, options.idmap).map_err(failed)?;
    over.keep_replica(mounted.device())?;
    let reporting = shared.clone();
    let on_exit = move |text| reporting.status.tell(text, "writeback_restarted");
    shared
        .writeback
        .start(&dir, mounted.device(), shared.volume.clone(), on_exit)
        .map_err(failed)?;
    let (telling, looking, wake) = (shared.clone(), shared.clone(), stop.sender());
    let hidden = open_hidden(tree)?;
    let bare = underneath::on_demand(hidden, move |span| look_underneath(&looking, span))
        .map_err(failed)?;
    let tell = move |found: Result<Mended, Failure>| match found {
        Ok(found) => {
            telling
                .status
                .tell(found.words(&dir, true), "mount_put_back");
            if found.bare {
                // One that is asked for already begins later than this.
                let _ = bare.try_send(Instant::now());
            }
        }
        Err(failure) => telling.give_up(failure, &wake),
    };
    over.watch(tell).map_err(failed)?;
    Ok((mounted, over))
}

/// The last words of a session: everything on both disks, and no change left to track.
fn leave(shared: &Arc<Shared>, settled: bool) -> Outcome {
    shared.volume.objects.write_old_times(0);
    // LEAVE tells the secondary that this copy is clean, so it must follow a successful flush.
    shared.flush().map_err(|err| {
        Failure::new(
            FailureKind::Failed,
            format!("cannot flush {}", shared.options.dir.display()),
            err.to_string(),
            "unflushed writes may be missing on this node; repair the file system and make the \
             other node the primary",
        )
    })?;
    let (sender, answered) = bounded(1);
    let mirrored = shared.primary.mode() == Mode::Mirror;
    let table = &shared.volume.objects.table;
    let birth = ObjectId(table.birth_floor().0 - 1);
    shared.primary.request(kind::LEAVE, (birth, 0), sender);
    let there = answered.recv_timeout(LEAVE_TIMEOUT);
    let still = shared.primary.mode() == Mode::Mirror;
    let (highest, _) = shared.primary.progress();
    let (stable, floor) = if mirrored && still && matches!(there, Ok(Ok(()))) {
        (highest, birth)
    } else {
        (0, table.floor())
    };
    let stable = match table.commit(floor) {
        Ok(()) => stable,
        Err(why) => {
            // A full disk must not keep anybody from leaving: the marks stay.
            tracing::warn!(%why, "the table of objects could not be written: some inode numbers will change");
            0
        }
    };
    // Flushed changes that may be here only are kept aside when this node follows again, as after a crash.
    let activity = shared.identity.lock().state.activity();
    if settled || !matches!(activity, Some(Activity::Mirrored(Side::AsyncPrimary, _))) {
        shared.store_identity(Identity::close_after_flush)?;
    }
    super::faults::point("left-before-journal");
    shared
        .activity_log
        .close_clean(stable, birth)
        .map_err(|why| failed(&shared.options.dir, why))
}
