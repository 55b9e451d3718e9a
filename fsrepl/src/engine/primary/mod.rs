//! The lifecycle of a primary: startup, mounting the replicated directories, and shutdown.

mod connect;
mod flush;
mod handlers;
mod points;
mod supervise;
mod verify;
mod verify_job;
mod write_probe;

use super::disk_probe::DiskProbes;
use super::mount::guard::{MountGuard, MountRepair, ReadOnlyCover};
use super::mount::private::PrivateTree;
use super::mount::writeback::Writeback;
use super::mount::{
    cover_backing_dirs, load_replica_metadata, open_backing_dirs, open_meta_dir,
    open_replicated_dir, replication_failure, unmount,
};
use super::options::{EngineResult, MountOptions};
use super::out_of_band::ctime_scan;
use super::out_of_band::{self, OutOfBand};
use super::privilege::LowLatency;
use super::records::differences;
use super::records::registry::Registry;
use super::status::StatusCell;
use super::stop::{StopReason, StopSignal};
use super::volume::{Volume, VolumeEvent};
use super::{control, privilege, startup_probe};
use crate::activity_log::{self, ActivityLog, DirtySet};
use crate::identity::{IdentityOwner, IdentityStore, boot_id, cache_marker};
use crate::io::throttling::ThrottlingWatch;
use crate::objects::image::Provisioning;
use crate::os::resolved_dir::ResolvedDir;
use fsrepl_types::identity::{Activity, Cache, Identity, Side};
use supervise::{FirstContact, PrimaryDirectory, PrimaryShared, log_failed_flush};

use crate::arbiter::AlwaysConsents;
use crate::fuse::{self, FuseMount};
use crate::id::{ObjectId, Seq};
use crate::io::page_cache;
use crate::limits::{
    FAILED_MOUNT_CONNECT_TIMEOUT, IDS_SKIPPED, LAZY_MTIME_DELAY, LEAVE_TIMEOUT,
    LOG_CLOSE_POLL_INTERVAL, LOG_CLOSE_TIMEOUT, MOUNT_POLL_INTERVAL,
};
use crate::objects::trees::{open_file_or_dir, walk_tree};
use crate::objects::{Kind, Objects};
use crate::op::kind;
use crate::os::fs_limits::{FsLimits, load_peer_limits};
use crate::parallel::map_in_parallel;
use crate::replica::primary::{DirectoryStream, Mode, Primary};
use crossbeam::channel::{Sender, bounded};
use fsrepl_types::report::{
    DataState, EngineEvent, EngineReason, Failure, FailureKind, Reporter, State, StateLine,
};
use parking_lot::Mutex;
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use uuid::Uuid;

/// Runs a primary until it is asked to stop.
pub fn run(options: MountOptions, report: Reporter) -> EngineResult {
    let trees = open_backing_dirs(&options.directories, options.clustered.is_some(), &report)?;
    let stop = StopSignal::install_handlers()
        .map_err(|err| replication_failure(options.first_path(), err))?;
    if let Err(err) = privilege::drop_cap_sys_resource() {
        tracing::warn!(
            %err,
            "failed to drop CAP_SYS_RESOURCE: quotas and reserved blocks are not enforced"
        );
    }
    if options.passthrough {
        return run_without_replication(&options, &trees[0], &stop, &report);
    }
    run_replicated(&options, &trees, &stop, report)
}

fn run_without_replication(
    options: &MountOptions,
    tree: &PrivateTree,
    stop: &StopSignal,
    report: &Reporter,
) -> EngineResult {
    let volume = Arc::new(open_replicated_dir(&options.directories[0], 1, tree, None)?);
    let mut mounted = fuse::mount(
        volume.clone(),
        tree.mount_point(),
        options.idmap,
        None,
        || Ok(()),
    )
    .map_err(|err| replication_failure(options.first_path(), err))?;
    report(EngineEvent::Ready);
    while stop.wait(LAZY_MTIME_DELAY).is_none() && !mounted.has_exited() {
        volume
            .objects
            .write_pending_mtimes(LAZY_MTIME_DELAY.as_millis() as u64);
    }
    let forced_unmount = unmount(
        &mut mounted,
        &Writeback::default(),
        tree.path(),
        None,
        stop,
        report,
    )?;
    volume.objects.write_pending_mtimes(0);
    forced_unmount.map_or(Ok(()), Err)
}

fn run_replicated(
    options: &MountOptions,
    trees: &[PrivateTree],
    stop: &StopSignal,
    report: Reporter,
) -> EngineResult {
    let startup_health = options.clustered.as_ref().and_then(|_| {
        let run = &options.dirs.run;
        startup_probe::serve_health_requests(run, &options.name, &options.directories, trees)
    });
    let registry = Registry::new(&options.dirs.state);
    let (identity_store, found) =
        load_replica_metadata(&options.name, &options.directories, trees, &registry)?;
    if options.clustered.is_some() {
        cover_backing_dirs(&options.directories, trees)?;
    }
    let is_first_start = found.is_none();
    let mut identity = ensure_data_is_usable_as_primary(options, &identity_store, found)?;
    // An engine that was killed may have left writes in the page cache. Flush them now to find out
    // whether the disks reject them.
    let mut first_flushes = Vec::new();
    if identity.state.page_cache_state() == Some(Cache::Intact) {
        first_flushes = map_in_parallel(trees, |tree| crate::io::flush_file_system(tree));
        if first_flushes.iter().any(Result::is_err) {
            identity_store.record_failed_flush(&mut identity);
        }
    }
    let lost_power = identity.has_lost_page_cache(
        &boot_id().map_err(|error| replication_failure(options.first_path(), error))?,
    );
    if lost_power && options.alone {
        tracing::warn!(
            "this node crashed while the replicas were in sync, so acknowledged but unflushed \
             writes may exist only on the other node; continuing with the local data as \
             requested"
        );
    }
    let (loss_sender, losses) = bounded(16);
    let primary = Arc::new(Primary::new(options.ack, loss_sender));
    let open = |(index, tree): (_, &PrivateTree)| {
        let is_new = is_first_start || identity.for_directory(index).is_none();
        let volume = Volume::prepare(options, index, tree, is_new, stop)?;
        if is_new && volume.is_none() {
            let is_stopping = || stop.wait(Duration::ZERO).is_some();
            super::mount::labels::ensure_uniform(tree.as_fd(), tree.path(), is_stopping)?;
        }
        open_directory(options, index, tree, &identity, &primary, volume)
    };
    let (directories, unscanned): (Vec<_>, Vec<_>) = trees
        .iter()
        .enumerate()
        .map(open)
        .collect::<Result<_, _>>()?;
    let points = points::open_store(options, &directories, &identity)
        .map_err(|err| replication_failure(options.first_path(), err))?;
    let waiting = StateLine {
        state: State::Wait,
        data: DataState::Uptodate,
        reason: "connecting to the secondary".into(),
        reason_code: EngineReason::Connecting.into(),
        cause: None,
    };
    let shared = Arc::new(PrimaryShared {
        options: options.clone(),
        directories,
        points,
        primary,
        identity: IdentityOwner::new(identity_store, identity),
        checkpoint_lock: Mutex::default(),
        arbiter: options.clustered.as_ref().map_or_else(
            || Arc::new(AlwaysConsents) as _,
            |clustered| clustered.arbiter.clone(),
        ),
        suspension: Mutex::new(None),

        fenced: AtomicBool::new(false),
        status: StatusCell::new(report.clone(), waiting),
        progress: Mutex::new(None),
        is_resyncing: AtomicBool::new(false),
        resync_failure: Mutex::default(),
        page_hold: Mutex::default(),
        stopping: AtomicBool::new(false),
        resync_directory: AtomicUsize::new(0),
        next_resync_start: AtomicUsize::new(0),
        incarnation: Uuid::new_v4(),
        lost_power: AtomicBool::new(lost_power),
        has_flushed: AtomicBool::new(false),
        degraded_flush: Mutex::default(),
        mounted: AtomicBool::new(false),
        unmounted: OnceLock::new(),
        is_mount_disconnected: AtomicBool::new(false),
        serving: AtomicBool::new(options.alone || options.clustered.is_some()),
        may_connect: Default::default(),
        retry: Default::default(),
        bulk: Mutex::default(),
        verify: Default::default(),
    });
    for (index, directory) in shared.directories.iter().enumerate() {
        let errors = &directory.objects().disk_errors;
        errors.set_listener(shared.status.create_notifier());
        if let Some(&Err(err)) = first_flushes.get(index) {
            log_failed_flush(&directory.options, err);
            directory.replicated_dir.report_failed_flush(err);
        }
    }
    match &options.clustered {
        // Update the sync state and the generation in a single write, so that an outdated or
        // inconsistent copy is never recorded as up to date in its old generation.
        Some(clustered) => shared.begin_generation_for_promotion(&clustered.promotion)?,
        None => shared.store_identity(|identity| {
            identity.mark_directories_up_to_date();
            identity.record_exposure();
        })?,
    }
    // The pre-resync snapshot and pending moves may be dropped only now, after the replica's
    // metadata has recorded that this node is the primary.
    let set = shared.identity.lock().set;
    for (directory, tree) in shared.directories.iter().zip(trees) {
        super::rollback::drop_snapshot(None, &directory.meta_dir);
        // A failure need not prevent serving, because the next admission as secondary retries.
        if let Err(err) = crate::preserve::conflict_copy::cancel_pending_moves(&directory.meta_dir)
        {
            tracing::warn!(%err, "failed to cancel an unfinished move into a conflict copy");
        }
        registry.register(&options.name, tree.path(), set)?;
    }
    registry.retire_volume_sources(&options.name, &options.directories)?;
    let probed = shared
        .directories
        .iter()
        .map(|directory| (&*directory.options.path, &directory.meta_dir));
    let probes = DiskProbes::new(probed)
        .and_then(|disks| write_probe::WriteProbe::start(shared.clone(), disks))
        .map_err(|err| replication_failure(options.first_path(), err))?;
    super::points::spawn_threads(&shared)
        .map_err(|err| replication_failure(options.first_path(), err))?;
    let control_shared = shared.clone();
    let control =
        control::ControlServer::start(&options.dirs.run, &options.name, move |request| {
            handlers::handle_primary_request(&control_shared, &probes, request)
        })?;
    drop(startup_health);
    for (index, spans) in unscanned
        .into_iter()
        .enumerate()
        .filter(|(_, spans)| !spans.is_empty())
    {
        let shared = shared.clone();
        let scan = move || {
            let directory = &shared.directories[index];
            directory.out_of_band.scan_and_mark_dirty(
                directory.objects(),
                &spans,
                &shared.stopping,
            );
        };
        std::thread::Builder::new()
            .name("ctime-scan".into())
            .spawn(scan)
            .map_err(|err| replication_failure(trees[index].path(), err))?;
    }
    let served = serve_until_stopped(&shared, trees, stop, &report, losses);
    // A change that an aborted mount still completes after this discards the points.
    shared.points.close();
    let mut outcome = served.clone();
    for (directory, tree) in shared.directories.iter().zip(trees) {
        let has_served = shared.serving.load(SeqCst);
        if served.is_err() && (has_served || options.clustered.is_some()) {
            // The directory stays read-only, because the application may still be running.
            continue;
        }
        // A primary that has served returns `Ok` only after `shut_down_cleanly` has flushed it.
        if has_served {
            super::records::consistency::record_clean_primary_stop(
                &directory.meta_dir,
                &shared.identity.lock(),
            );
        }
        if let Err(err) = ctime_scan::record_clean_stop(&directory.meta_dir) {
            // The next start would not find the changes to a writable directory.
            outcome = outcome.and(Err(replication_failure(tree.path(), err)));
            continue;
        }
        // In a cluster, only the daemon removes the write protection. A program that has
        // unmounted the directory may still be trying to delete it.
        if options.clustered.is_some() || shared.unmounted.get().is_some() {
            continue;
        }
        // This makes the directory writable without replication. The next start scans for such
        // changes.
        let mount_point = directory
            .options
            .volume_mount_point()
            .and_then(|path| ResolvedDir::resolve(path).ok());
        let mut covered = std::iter::once(tree.mount_point()).chain(&mount_point);
        if let Err(error) = covered.try_for_each(|path| ReadOnlyCover::remove_all(path).map(drop)) {
            tracing::warn!(
                %error,
                "failed to remove the read-only mount: the directory stays read-only until the \
                 next clean stop"
            );
        }
    }
    drop(control);
    outcome
}

/// Opens directory `index` for replication through `primary`. Also returns the periods that must
/// be scanned for out-of-band modifications.
fn open_directory(
    options: &MountOptions,
    index: usize,
    tree: &PrivateTree,
    identity: &Identity,
    primary: &Arc<Primary>,
    volume: Option<Arc<Volume>>,
) -> Result<(PrimaryDirectory, Vec<ctime_scan::Span>), Failure> {
    let directory = &options.directories[index];
    let failed = |err: std::io::Error| replication_failure(&directory.path, err);
    let meta_dir = open_meta_dir(tree)?;
    let spans = ctime_scan::record_start_and_list_downtimes_to_scan(&meta_dir)
        .map_err(|err| failed(err.into()))?;
    let (activity_log, high_water) = open_activity_log(&meta_dir).map_err(failed)?;
    let activity_log = Arc::new(activity_log);
    if spans.is_empty()
        && identity
            .for_directory(index)
            .is_some_and(|own| own.session > 0)
    {
        tree.duplicate_root_fd()
            .and_then(|root| {
                out_of_band::treat_empty_dir_as_modified_out_of_band(
                    &root,
                    &meta_dir,
                    &activity_log,
                )
            })
            .map_err(failed)?;
    }
    let mut replicated_dir =
        open_replicated_dir(directory, options.directories.len(), tree, Some(&meta_dir))?;
    let objects = &replicated_dir.objects;
    // A volume that is mounted without its settings keeps the recorded provisioning.
    if let Some(volume) = &directory.volume {
        let provisioning = if volume.thin {
            Provisioning::Thin
        } else {
            Provisioning::Thick
        };
        objects.set_volume(&meta_dir, Some(provisioning.into()));
    }
    objects
        .init_unlinked_files_dir(&meta_dir)
        .map_err(|err| replication_failure(&directory.path, err))?;
    // The identity of a node that is alone omits a failed flush, because no other copy is better.
    if cache_marker::is_revoked(objects.root()) {
        if let Err(err) = evict_all_files(objects) {
            tracing::warn!(%err, "failed to drop the cached pages after a failed flush");
        }
    } else if identity.state.page_cache_state() == Some(Cache::Lost) {
        evict_cached_pages(objects, &activity_log.dirty_regions());
    }
    // IDs must never be reused, because dirty regions of an earlier run and the handles of file
    // server clients refer to that run's objects. A crash may have lost the record of the last IDs
    // assigned on either node, so skip ahead.
    let next = objects.table.next_id().0.max(high_water.0 + 1);
    objects
        .table
        .reserve_ids_below(ObjectId(next + IDS_SKIPPED));
    // In a split brain, the previous primary's run continues, and can assign the same IDs as this
    // one. This node must discard its IDs if it becomes the secondary of that run again.
    objects.table.set_primary_run_id(Uuid::nil());
    if let Err(error) = objects.table.commit(objects.table.id_high_water()) {
        tracing::warn!(
            %error,
            "failed to record the next inode number: some numbers may be reused after a crash"
        );
    }
    primary.set_activity_log(index, activity_log.clone());
    let stream = Arc::new(DirectoryStream::new(primary.clone(), index));
    let out_of_band = OutOfBand::open(
        &meta_dir,
        &spans,
        objects,
        activity_log.clone(),
        stream.clone(),
    )
    .map_err(failed)?;
    replicated_dir.activity_log = Some(activity_log.clone());
    replicated_dir.has_loop_device = directory.volume.is_some();
    replicated_dir.sink = Some(stream.clone());

    // The IDs in the record may have been discarded since, so any object may be the differing one.
    // Only the daemon remembers the findings of version 0.1.0.
    let has_earlier_differences = differences::load(&meta_dir).is_some();
    let cluster = options.clustered.as_ref();
    if has_earlier_differences || cluster.is_some_and(|cluster| cluster.promotion.copies_differ) {
        tracing::warn!(
            directory = directory.name,
            "the copies are known to differ, so read repair is disabled; run `understudy verify`"
        );
        *replicated_dir.differing_objects.get_mut() = None;
    }

    let limits = FsLimits::measure(&meta_dir);
    if let Some(peer) = load_peer_limits(&meta_dir).or(limits) {
        replicated_dir.peer_limits.set(limits, peer);
    }
    let opened = PrimaryDirectory {
        limits,
        options: directory.clone(),
        replicated_dir: Arc::new(replicated_dir),
        stream,
        activity_log,
        meta_dir,
        writeback: Writeback::default(),
        volume,
        out_of_band,
        has_earlier_differences: AtomicBool::new(has_earlier_differences),
        full_resync_requested: AtomicBool::new(false),
        repair_regions: Mutex::default(),
    };
    Ok((opened, spans))
}

/// Like [`evict_cached_pages`], for the whole tree. The IDs of new files are not saved after a
/// failed flush, so the dirty regions do not lead to them.
fn evict_all_files(objects: &Objects) -> std::io::Result<()> {
    walk_tree(objects.root(), |dir, name, _| {
        let Some(file) = open_file_or_dir(dir, name)? else {
            return Ok(false);
        };
        page_cache::evict_all(&file);
        Ok(Kind::from_mode(rustix::fs::fstat(&file)?.st_mode) == Kind::Directory)
    })
}

/// Drops the cached pages of the files in `dirty`. After a writeback error, pages that never
/// reached the disk look clean. Serving them would hide the loss until the next reboot.
fn evict_cached_pages(objects: &Objects, dirty: &DirtySet) {
    let files = objects
        .list_dirty_objects(dirty)
        .filter(|(_, kind)| *kind == Kind::File);
    for (id, _) in files {
        match objects.open_for_reading(id) {
            Ok(file) => page_cache::evict_all(&*file),
            Err(err) => tracing::debug!(%err, %id, "cannot drop the cached pages of a file"),
        }
    }
}

/// Marks as dirty the objects that were modified while the backing directory was briefly writable
/// without replication, and starts a resync. No conflict copy is requested, because `span` also
/// covers the application's latest writes, which cannot be told apart from out-of-band ones.
fn mark_out_of_band_changes_dirty(
    shared: &PrimaryShared,
    directory: &PrimaryDirectory,
    span: ctime_scan::Span,
) {
    // The regions are repaired only after the session has been closed below. Until then, an open
    // operation keeps every checkpoint from clearing them.
    let _open_op = directory.activity_log.begin_op();
    let found = ctime_scan::scan_for_changes(
        directory.objects(),
        &[span],
        &shared.stopping,
        |id, kind| {
            let keys = out_of_band::whole_object_regions(id, kind).into_iter();
            if let Err(err) = directory.activity_log.begin_op().mark_regions_dirty(keys) {
                tracing::error!(
                    %err,
                    object_id = %id,
                    "failed to mark a file for resync that was modified while the replicating \
                     FUSE mount was unmounted; compare the nodes with `understudy verify`"
                );
            }
        },
    );
    match found {
        Ok(found) if found.changed > 0 => {
            tracing::warn!(
                files = found.changed,
                examples = found.paths.join(", "),
                "files were modified while the replicating FUSE mount was unmounted; \
                 resynchronising the secondary"
            );
            shared.primary.disconnect_peer(
                "the directory was modified while the replicating FUSE mount was unmounted",
                EngineReason::ModifiedOutOfBand,
            );
        }
        Ok(found) => tracing::debug!(
            seen = found.scanned,
            "no files were modified while the replicating FUSE mount was unmounted"
        ),
        Err(err) => {
            tracing::warn!(
                %err,
                "failed to scan for files that were modified while the replicating FUSE mount was \
                 unmounted; compare the nodes with `understudy verify`"
            )
        }
    }
}

/// Checks that this node's data may be served, and returns the replica's metadata.
fn ensure_data_is_usable_as_primary(
    options: &MountOptions,
    store: &IdentityStore,
    found: Option<Identity>,
) -> Result<Identity, Failure> {
    let promotion = options
        .clustered
        .as_ref()
        .map(|clustered| &clustered.promotion);
    let Some(identity) = found else {
        let mut first = store.create_identity(&options.name);
        first.current = promotion.map_or(first.current, |promotion| promotion.generation);
        return Ok(first);
    };
    // Outdated data may become primary again if no newer generation exists, which the cluster has
    // established. Inconsistent data requires the operator's `--accept`.
    if promotion
        .is_some_and(|promotion| promotion.accepted || identity.data_state() == DataState::Outdated)
    {
        return Ok(identity);
    }
    let refused = |err: &str| {
        let hint = format!(
            "make the node with the complete data the primary. If that node is lost for good, see \
             \"Serving an outdated copy\" in the manual. Do not delete {}/.understudy, which holds \
             the conflict copies and the pre-resync snapshot",
            options.first_path().display()
        );
        Err(Failure::new(
            FailureKind::Refused,
            format!("cannot serve {}", options.first_path().display()),
            err,
            hint,
        ))
    };
    match (identity.data_state(), identity.current.is_nil()) {
        (DataState::Inconsistent, _) | (_, true) => {
            refused("this copy is inconsistent, because its resync did not complete")
        }
        (DataState::Outdated, false) => {
            refused("this copy is outdated, because the other node continued without it")
        }
        (DataState::Uptodate, false) => Ok(identity),
    }
}

/// Opens the activity log. Also returns the highest object ID that an earlier run is known to have
/// assigned.
fn open_activity_log(meta_dir: &rustix::fd::OwnedFd) -> std::io::Result<(ActivityLog, ObjectId)> {
    let (activity_log, recovered) = ActivityLog::open(meta_dir, activity_log::Limits::default())?;
    if let Some(lost) = recovered.full_compare_reason {
        tracing::info!(
            reason = %lost,
            "no usable activity log from a previous run: the first resync compares everything"
        );
    }
    Ok((activity_log, recovered.id_high_water))
}

fn serve_until_stopped(
    shared: &Arc<PrimaryShared>,
    trees: &[PrivateTree],
    stop: &StopSignal,
    report: &Reporter,
    losses: crossbeam::channel::Receiver<crate::replica::primary::Lost>,
) -> EngineResult {
    let options = &shared.options;
    let _low_latency = if options.low_latency {
        LowLatency::acquire()
            .map_err(|err| tracing::warn!(%err, "failed to request low CPU latency"))
            .ok()
    } else {
        None
    };
    let roots = shared.directories.iter().map(|it| it.objects().root());
    let _throttling = ThrottlingWatch::start(roots, !options.keeps_throttling);
    let (first_sender, first) = bounded(1);
    if options.alone && options.clustered.is_none() {
        shared.enter_degraded_mode(
            "started without a secondary, as requested",
            EngineReason::StartedAlone,
        )?;
    }
    // In a cluster, a resync must not overwrite the copy that may have to take the role back.
    if options.clustered.is_none() {
        shared.may_connect.set();
    }
    let supervisor =
        supervise::start_supervisor(shared.clone(), losses, first_sender, stop.sender())
            .map_err(|err| replication_failure(options.first_path(), err))?;
    if !options.alone && options.clustered.is_none() {
        // The application may start as soon as the secondary has accepted the session.
        loop {
            if let Some(wake) = stop.wait(Duration::from_millis(20)) {
                shared.begin_shutdown();
                let _ = supervisor.join();
                return match wake {
                    StopReason::Terminate => {
                        for directory in &shared.directories {
                            // Nothing was written, so a failure only loses the dirty bitmap.
                            let _ = close_activity_log(directory, 0, ObjectId(0));
                        }
                        Ok(())
                    }
                    StopReason::Fatal(failure) => Err(failure),
                };
            }
            if let Ok(FirstContact::Accepted) = first.try_recv() {
                break;
            }
        }
    }
    shared.serving.store(true, SeqCst);
    let mut mounts = Vec::new();
    let mut fatal = mount_storage(shared, trees, stop, &mut mounts).err();
    if fatal.is_none() {
        shared.may_connect.set();
        shared.mounted.store(true, SeqCst);
        shared.status.notify_watchers();
        report(EngineEvent::Ready);
        shared.status.report_current_state();
        fatal = wait_for_stop(shared, &mounts, stop);
    } else if options.clustered.is_some() && !shared.is_unexposed() {
        wait_for_resync_after_failed_mount(shared, stop);
    }
    let fatal = fatal.or(deactivate_volumes(shared, stop, report).err());
    // Before unmounting, wait until the secondary has all acknowledged writes or is recorded as
    // outdated. The node that takes over treats the unmount as the end of the application's writes.
    let fenced = shared.fenced.load(SeqCst);
    let drained = !fenced && shared.primary.drain_write_behind(LEAVE_TIMEOUT);
    if !fenced && !drained {
        tracing::error!(
            "the secondary was lost during shutdown and may lack the last changes that were \
             acknowledged to the application"
        );
    }
    // Unmount every directory even if one fails, and report the first problem.
    let mut unmounted = Ok(None);
    for mount in &mut mounts {
        let directory = &shared.directories[mount.index];
        let tree = &trees[mount.index];
        let detached = mount.guard.stop_guarding();
        if detached.is_some() {
            shared
                .unmounted
                .get_or_init(|| tree.path().display().to_string());
            // The daemon cannot find the users of a detached mount, so they would never be stopped.
            if options.clustered.is_some() {
                stop.force_stop();
            }
        }
        let result = unmount(
            &mut mount.fuse,
            &directory.writeback,
            tree.path(),
            detached,
            stop,
            report,
        );
        unmounted = unmounted.and_then(|earlier| Ok(earlier.or(result?)));
        // A process that entered the exposed directory may have been changing it until now.
        if let Some(&at) = mount.exposed_at.get() {
            defer_out_of_band_scan(directory, at);
        }
    }
    let shutdown = unmounted
        .and_then(|forced_unmount| shut_down_cleanly(shared, drained).map(|()| forced_unmount));
    shared.begin_shutdown();
    let _ = supervisor.join();
    if let Some(failure) = fatal {
        return Err(failure);
    }
    match shutdown? {
        Some(forced_unmount) if options.clustered.is_none() => Err(forced_unmount),
        // Even after a forced unmount, all acknowledged writes are on both nodes, so for a cluster
        // this is a clean shutdown.
        forced_unmount => {
            forced_unmount
                .into_iter()
                .for_each(|forced_unmount| report(EngineEvent::Notice(forced_unmount.to_string())));
            Ok(())
        }
    }
}

/// Mounts all directories and volumes, and adds the directories to `mounts` even if a later step
/// fails.
///
/// The steps that depend on the data come first, and let no other program write. The exposure is
/// recorded as late as possible, because the role can be given back until then.
fn mount_storage(
    shared: &Arc<PrimaryShared>,
    trees: &[PrivateTree],
    stop: &StopSignal,
    mounts: &mut Vec<ReplicaMount>,
) -> EngineResult {
    let (images, plain): (Vec<usize>, Vec<usize>) =
        (0..trees.len()).partition(|&index| shared.directories[index].volume.is_some());

    for index in images {
        mounts.push(mount_replica(shared, index, &trees[index], stop)?);
    }
    for volume in shared.volumes() {
        volume.attach(stop)?;
    }

    // The first of these records the exposure before it answers a request.
    for index in plain {
        mounts.push(mount_replica(shared, index, &trees[index], stop)?);
    }
    shared.record_exposure()?;
    activate_volumes(shared, stop)
}

/// Lets the secondary catch up before the engine exits. The role cannot be given back, so it could
/// otherwise never take over from a node on which the mount keeps failing.
fn wait_for_resync_after_failed_mount(shared: &PrimaryShared, stop: &StopSignal) {
    shared.may_connect.set();
    let mut started = Instant::now();
    while shared.in_sync_session_epoch().is_none()
        && !shared.fenced.load(SeqCst)
        && (shared.is_resyncing.load(SeqCst) || started.elapsed() < FAILED_MOUNT_CONNECT_TIMEOUT)
        && stop.wait(Duration::from_millis(20)).is_none()
    {
        // An operator can accept the peer's pages only while this engine runs.
        if shared.page_hold.lock().is_blocking() {
            started = Instant::now();
        }
    }
}

/// Makes the attached volumes available.
fn activate_volumes(shared: &Arc<PrimaryShared>, stop: &StopSignal) -> EngineResult {
    shared.volumes().try_for_each(|volume| {
        let (shared, wake) = (shared.clone(), stop.sender());
        volume.activate(stop, move |event| match event {
            VolumeEvent::Notice(text) => {
                shared.status.add_notice(text, EngineReason::VolumeChanged)
            }
            VolumeEvent::Unmounted(path) => report_unmount(&shared, &path, &wake),
            // The volumes of a fenced engine fail by design, which must not hide the cause.
            VolumeEvent::Failed(_) if shared.fenced.load(SeqCst) => {}
            VolumeEvent::Failed(failure) => shared.fail_fatally(failure, &wake),
        })
    })
}

/// Reports that another program has unmounted `path`. In a cluster, replication continues until the
/// daemon has stopped the application, so that the handover is a clean one.
fn report_unmount(shared: &PrimaryShared, path: &Path, stop: &Sender<StopReason>) {
    if shared.unmounted.set(path.display().to_string()).is_err() {
        return;
    }
    shared.status.notify_watchers();
    if shared.options.clustered.is_none() {
        let failure = Failure::new(
            FailureKind::Failed,
            format!("cannot serve {}", path.display()),
            "another program has unmounted it",
            "it stays read-only; run this command again when that program has finished",
        );
        shared.fail_fatally(failure, stop);
    }
}

fn defer_out_of_band_scan(directory: &PrimaryDirectory, exposed_at: Instant) {
    if let Err(err) = ctime_scan::defer_scan(&directory.meta_dir, exposed_at) {
        tracing::error!(
            %err,
            "failed to record that the directory was writable without replication; compare the \
             nodes with `understudy verify`"
        );
    }
}

/// Deactivates every volume even if one fails, and returns the first unexpected failure.
fn deactivate_volumes(
    shared: &PrimaryShared,
    stop: &StopSignal,
    report: &Reporter,
) -> EngineResult {
    let mut results = Vec::new();
    for volume in shared.volumes() {
        results.push(volume.deactivate(stop, report).map(|notice| {
            if let Some(text) = notice {
                shared.status.add_notice(text, EngineReason::VolumeChanged);
            }
        }));
    }
    if shared.fenced.load(SeqCst) {
        return Ok(());
    }
    results.into_iter().collect()
}

/// Waits until the engine must stop, and returns the fatal error if one occurred. A termination
/// signal always ends the wait. A fatal error ends it only in standalone mode; in a cluster, the
/// engine fences itself and keeps waiting for the signal.
fn wait_for_stop(
    shared: &PrimaryShared,
    mounts: &[ReplicaMount],
    stop: &StopSignal,
) -> Option<Failure> {
    let mut fatal = None;
    loop {
        match stop.wait(crate::wakeup::align_delay(MOUNT_POLL_INTERVAL)) {
            Some(StopReason::Terminate) => return fatal,
            Some(StopReason::Fatal(failure)) if shared.options.clustered.is_none() => {
                return Some(failure);
            }
            Some(StopReason::Fatal(failure)) => {
                // It may have occurred just before the engine began to serve.
                shared.report_fatal_error(&failure);
                fatal.get_or_insert(failure);
                // Without the mounts, a running application would reach the backing directories and
                // its writes would succeed. The mounts therefore stay, and fail all requests, until
                // the daemon has stopped the application.
                shared.fence();
            }
            None if fatal.is_none() => {
                if let Some(mount) = mounts.iter().find(|mount| mount.fuse.has_exited()) {
                    handle_closed_connection(shared, &shared.directories[mount.index], stop);
                }
            }
            None => {}
        }
    }
}

/// Handles the end of a FUSE connection. `umount --force` causes it even if the mount is busy,
/// which must not abort a handover. A volume has lost its cached writes, so its handover is not a
/// clean one.
fn handle_closed_connection(
    shared: &PrimaryShared,
    directory: &PrimaryDirectory,
    stop: &StopSignal,
) {
    let path = &directory.options.path;
    let can_hand_over = shared.options.clustered.is_some()
        && directory.volume.is_none()
        && !shared.fenced.load(SeqCst);
    if !can_hand_over && shared.unmounted.get().is_none() {
        let cause = "the kernel's FUSE connection to the replication engine was closed";
        shared.fail_fatally(
            replication_failure(path, std::io::Error::other(cause)),
            &stop.sender(),
        );
    } else if !shared.is_mount_disconnected.load(SeqCst) {
        report_unmount(shared, path, &stop.sender());
        shared.is_mount_disconnected.store(true, SeqCst);
        shared.status.notify_watchers();
    }
}

/// The mounts on one directory.
struct ReplicaMount {
    /// The index of the directory.
    index: usize,
    fuse: FuseMount,
    guard: Arc<MountGuard>,
    /// The first time at which the backing directory was writable after the replica was unmounted.
    exposed_at: Arc<OnceLock<Instant>>,
}

/// Makes directory `index` read-only, mounts the replica on top, and starts the thread that
/// watches these mounts.
fn mount_replica(
    shared: &Arc<PrimaryShared>,
    index: usize,
    tree: &PrivateTree,
    stop: &StopSignal,
) -> Result<ReplicaMount, Failure> {
    let (options, directory, dir) = (
        &shared.options,
        &shared.directories[index],
        tree.path().to_owned(),
    );
    let failed = |err: std::io::Error| replication_failure(&directory.options.path, err);
    let guard = Arc::new(MountGuard::install(
        tree.mount_point(),
        options.dirs.relocation_path(&options.name, index),
    )?);
    // Only the volume's helper uses the directory of an image.
    let before_serving = || match directory.volume {
        Some(_) => Ok(()),
        None => shared
            .record_exposure()
            .map_err(|failure| std::io::Error::other(failure.without_hint())),
    };
    let mounted = fuse::mount(
        directory.replicated_dir.clone(),
        tree.mount_point(),
        options.idmap,
        flush::start_syncfs_thread(shared, index).map_err(failed)?,
        before_serving,
    )
    .map_err(failed)?;
    guard.keep_replica_mounted(mounted.device())?;
    let reporting = shared.clone();
    let on_exit = move |text| {
        reporting
            .status
            .add_notice(text, EngineReason::WritebackRestarted)
    };
    directory
        .writeback
        .start(
            tree.mount_point(),
            mounted.device(),
            directory.replicated_dir.clone(),
            on_exit,
        )
        .map_err(failed)?;
    let (notify_shared, scan_shared, wake) = (shared.clone(), shared.clone(), stop.sender());
    let meta_dir = open_meta_dir(tree)?;
    let scan_requests = ctime_scan::spawn_scanner(meta_dir, move |span| {
        mark_out_of_band_changes_dirty(&scan_shared, &scan_shared.directories[index], span)
    })
    .map_err(failed)?;
    let exposed_at = Arc::new(OnceLock::new());
    let exposure = exposed_at.clone();
    let was_unmounted = std::cell::Cell::new(false);
    let on_repair = move |found: Result<MountRepair, Failure>| match found {
        Ok(mut found) if found.is_replica_unmounted || was_unmounted.get() => {
            was_unmounted.set(true);
            // A resync would repeat on the secondary whatever was deleted after the unmount.
            if found.was_exposed {
                let at = *exposure.get_or_init(Instant::now);
                defer_out_of_band_scan(&notify_shared.directories[index], at);
                found.is_replica_unmounted = true;
            }
            notify_shared
                .status
                .add_notice(found.describe(&dir, true), EngineReason::Unmounted);
            report_unmount(&notify_shared, &dir, &wake);
        }
        Ok(found) => {
            notify_shared
                .status
                .add_notice(found.describe(&dir, true), EngineReason::MountRestored);
            if found.was_exposed {
                // If a scan is already queued, it starts later than this event and covers it.
                let _ = scan_requests.try_send(Instant::now());
            }
        }
        Err(failure) => notify_shared.fail_fatally(failure, &wake),
    };
    guard.spawn_watcher(on_repair).map_err(failed)?;
    Ok(ReplicaMount {
        index,
        fuse: mounted,
        guard,
        exposed_at,
    })
}

/// Ends the session cleanly: flushes both nodes and clears the activity logs.
fn shut_down_cleanly(shared: &Arc<PrimaryShared>, drained: bool) -> EngineResult {
    // The LEAVE message tells the secondary that this copy is clean, so it must follow a successful
    // flush.
    shared.flush_backing_fs()?;
    let (sender, reply) = bounded(1);
    let mirrored = shared.primary.mode() == Mode::Mirror;
    let highest_ids = shared.highest_ids();
    // No light checkpoint may overtake the stop, but one that hangs must not prevent it.
    let _guard = shared
        .checkpoint_lock
        .try_lock_for(crate::limits::STOP_CHECKPOINT_TIMEOUT);
    // The stop counts as a checkpoint, because the cleared log covers no earlier image of the peer.
    let checkpoint = shared.identity.lock().checkpoint + 1;
    shared
        .primary
        .request_secondary_flush(kind::LEAVE, &highest_ids, checkpoint as u32, sender);
    let peer_flush = reply.recv_timeout(LEAVE_TIMEOUT);
    let both_flushed =
        mirrored && shared.primary.mode() == Mode::Mirror && matches!(peer_flush, Ok(Ok(())));
    let (highest_seq, _) = shared.primary.assigned_and_acked_seq();
    let directories = || shared.directories.iter().zip(highest_ids.iter().copied());
    // Commits the object table, and returns the sequence number up to which regions are clean.
    let commit =
        |(directory, highest_id): (&PrimaryDirectory, ObjectId)| {
            let table = &directory.objects().table;
            let (stable, high_water) = if both_flushed {
                (highest_seq, highest_id)
            } else {
                (0, table.id_high_water())
            };
            table.commit(high_water).map(|()| stable).unwrap_or_else(|error| {
            // A full disk must not prevent shutdown. Report sequence number 0 as stable, so that no
            // dirty region is cleared and the next resync compares them all.
            tracing::warn!(
                %error,
                "failed to save the inode number table at shutdown: some files will have new \
                 inode numbers after the next start"
            );
            0
        })
        };
    let stable_seqs: Vec<_> = directories().map(commit).collect();
    // With `ack = "async"`, flushed changes that the secondary has not confirmed may exist only on
    // this node. In that case, do not record a clean close, so that they are saved as a conflict
    // copy when this node next becomes secondary, as after a crash.
    let activity = shared.identity.lock().state.last_activity();
    let is_clean = drained || !matches!(activity, Some(Activity::Mirrored(Side::AsyncPrimary, _)));
    shared.store_identity(|identity| {
        if both_flushed {
            identity.checkpoint = identity.checkpoint.max(checkpoint);
        }
        if is_clean {
            identity.record_clean_close();
        }
    })?;
    shared.identity.advance_revision();
    crate::faults::inject_fault_at("left-before-journal");
    for ((directory, highest_id), stable) in directories().zip(stable_seqs) {
        close_activity_log(directory, stable, highest_id)?;
    }
    Ok(())
}

/// Closes the activity log as [`ActivityLog::close_clean`] describes, and saves the dirty bitmap.
fn close_activity_log(
    directory: &PrimaryDirectory,
    stable: Seq,
    highest_id: ObjectId,
) -> EngineResult {
    // The application has gone, but another thread, such as a resync, may still be marking regions.
    let deadline = Instant::now() + LOG_CLOSE_TIMEOUT;
    while let Err(err) = directory.activity_log.close_clean(stable, highest_id) {
        if err.kind() != std::io::ErrorKind::ResourceBusy || Instant::now() >= deadline {
            return Err(replication_failure(&directory.options.path, err));
        }
        std::thread::sleep(LOG_CLOSE_POLL_INTERVAL);
    }

    if let Err(error) = directory.activity_log.save_block_map(&directory.meta_dir) {
        tracing::warn!(
            %error,
            "failed to save the dirty bitmap: the next resync compares the dirty regions in full"
        );
    }
    Ok(())
}
