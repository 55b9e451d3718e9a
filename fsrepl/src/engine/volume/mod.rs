//! Block volumes (see `docs/internals/design-storage.md`). A volume is a replicated directory that
//! holds one image, which the primary attaches to a loop device through its own FUSE mount.
//!
//! **The engine never opens a volume's device, file system or mounted image.** Such a call waits
//! for the engine, so an engine that was killed during it could never exit. A [`helper`] process
//! makes these calls.

mod active;
mod backlog;
mod client;
mod filesystem;
pub mod helper;
mod image;
mod loop_device;
mod protocol;
pub(super) mod rehearsal;
pub mod superseded;
pub mod view;

pub use filesystem::find_tool;
pub use filesystem::{format as format_filesystem, repair as repair_filesystem};
pub use image::{ensure_space, has_user_files, list_mount_restrictions};

use super::control::api::{GrowRequest, GrowResponse, VolumeStatus};
use super::mount::holders::describe_processes;
use super::mount::private::PrivateTree;
use super::mount::volume_users::find_users;
use super::mount::{read_metadata_of_volume_source, replication_failure};
use super::options::{EngineResult, MountOptions};
use super::records::registry::Registry;
use super::stop::{StopReason, StopSignal};
use crate::io::activity::{LOCAL_FLUSHES, REQUESTS};
use crate::limits::{
    LONG_FLUSH_STALL_TIMEOUT, SYNC_TIMEOUT, UNMOUNT_BACKOFF, VOLUME_PROBE_INTERVAL,
    VOLUME_REQUEST_TIMEOUT, VOLUME_STALL_TIMEOUT, VOLUME_WAIT_INTERVAL,
};
use crate::objects::image::stat_image;
use crate::os::block_device::{WriteProgress, count_completed_requests};
use crate::os::sys::LOOP_CONTROL_DEVICE;
use client::HelperClient;
use fsrepl_types::report::{EngineEvent, Failure, FailureKind, Reporter};
use fsrepl_types::volume::{IMAGE_FILE, VolumeOptions, device_path};
use parking_lot::Mutex;
use protocol::{HelperRequest, ProbeReport, VolumeSpec};
use rustix::fd::{AsFd, OwnedFd};
use rustix::fs::OFlags;
use rustix::process::Signal;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Names a package or driver that this node lacks in order to serve `volume`, if there is one.
pub fn find_missing_prerequisite(volume: &VolumeOptions) -> Option<String> {
    if !Path::new(LOOP_CONTROL_DEVICE).exists() {
        return Some("the kernel's loop driver (`modprobe loop`)".into());
    }
    let package = filesystem::find_missing_package(volume.filesystem?)?;
    Some(format!("the package {package}"))
}

/// Opens the image of an existing volume in `tree` with `access`, and checks that it may be served.
pub(super) fn check_image(tree: &PrivateTree, access: OFlags) -> EngineResult {
    let checked = image::open(tree, access).and_then(|found| image::ensure_not_truncated(&found));
    checked.map_err(|err| {
        let operation = format!(
            "cannot use the image {}",
            tree.path().join(IMAGE_FILE).display()
        );
        let reason = match err.kind() {
            io::ErrorKind::NotFound => "it is missing".to_owned(),
            _ => err.to_string(),
        };
        let hint = "restore the file, or make the other node the primary";
        Failure::new(FailureKind::Failed, operation, reason, hint)
    })
}

/// One volume of a primary.
pub(crate) struct Volume {
    helper: Arc<HelperClient>,
    /// The backing directory of the image.
    root: OwnedFd,
    /// The latest probe and the time of its response. It is `None` unless the volume is active.
    last_probe: Mutex<Option<(ProbeReport, Instant)>>,
    /// If the engine is the last process of a killed container, its exit unmounts the volume. This
    /// descriptor delays that until the FUSE device is closed, so the unmount cannot wait forever.
    _mount_namespace: File,
}

/// A finding of a volume's probe.
pub(crate) enum VolumeEvent {
    /// A message for the operator.
    Notice(String),
    /// Another program has unmounted the volume from this path. Every later probe repeats this.
    Unmounted(PathBuf),
    /// The volume is unusable.
    Failed(Failure),
}

/// The result of a volume's periodic probe.
#[derive(Default)]
pub(crate) struct VolumeHealth {
    pub is_full: bool,
    /// The time for which the current probe has been blocked.
    pub blocked: Duration,
}

impl Volume {
    /// Starts the helper for directory `index`, which must not be mounted yet. Returns `None` if
    /// the directory holds no volume.
    ///
    /// A missing image is created only if the directory `is_new`. In an existing replica, an empty
    /// image would replace the peer's data.
    pub fn prepare(
        options: &MountOptions,
        index: usize,
        tree: &PrivateTree,
        is_new: bool,
        stop: &StopSignal,
    ) -> Result<Option<Arc<Volume>>, Failure> {
        let Some(volume) = &options.directories[index].volume else {
            return Ok(None);
        };
        let helper = HelperClient::start(build_spec(options, index, tree, volume)?)?;
        let is_missing = |err: io::Error| err.kind() == io::ErrorKind::NotFound;
        if is_new && image::open(tree, OFlags::RDONLY).is_err_and(is_missing) {
            // The mount point of a missing disk must not pass for an empty source.
            let registry = Registry::new(&options.dirs.state);
            read_metadata_of_volume_source(&options.directories[index], &registry)?;
            tracing::info!(volume = helper.spec.name, "creating the image");
            let request = HelperRequest::Create {};
            helper.call_while::<()>(request, || fail_if_stopped(&helper, stop))?;
        } else {
            check_image(tree, OFlags::RDONLY)?;
        }
        let namespace = File::open("/proc/self/ns/mnt").map_err(|err| helper.build_failure(err))?;
        Ok(Some(Arc::new(Volume {
            root: tree
                .duplicate_root_fd()
                .map_err(|err| helper.build_failure(err))?,
            helper,
            last_probe: Mutex::default(),
            _mount_namespace: namespace,
        })))
    }

    /// Attaches the volume, and checks and mounts its file system, out of reach of other programs.
    /// Its directory must be mounted.
    pub fn attach(&self, stop: &StopSignal) -> EngineResult {
        let helper = &self.helper;
        helper
            .call_while(HelperRequest::Attach {}, || fail_if_stopped(helper, stop))
            .inspect_err(|_| self.abandon(stop))
    }

    /// Makes the attached volume available, and starts a thread that probes it. `on_event` receives
    /// its findings.
    pub fn activate(
        self: &Arc<Self>,
        stop: &StopSignal,
        on_event: impl Fn(VolumeEvent) + Send + 'static,
    ) -> EngineResult {
        let helper = &self.helper;
        let report: ProbeReport = helper
            .call_while(HelperRequest::Activate {}, || fail_if_stopped(helper, stop))
            .inspect_err(|_| self.abandon(stop))?;
        let report = self.add_allocation(report);
        report
            .notices
            .iter()
            .for_each(|text| on_event(VolumeEvent::Notice(text.clone())));
        *self.last_probe.lock() = Some((report, Instant::now()));
        let volume = self.clone();
        let thread = std::thread::Builder::new().name("volume".into());
        thread
            .spawn(move || volume.probe_while_active(on_event))
            .map(drop)
            .map_err(|err| helper.build_failure(err))
    }

    fn probe_while_active(&self, on_event: impl Fn(VolumeEvent)) {
        loop {
            std::thread::sleep(VOLUME_PROBE_INTERVAL);
            let result = self
                .helper
                .call(&HelperRequest::Probe {}, VOLUME_REQUEST_TIMEOUT)
                .map(|report| self.add_allocation(report));
            match (self.last_probe.lock().as_mut(), &result) {
                (None, _) => return,
                (Some(last), Ok(report)) => *last = (report.clone(), Instant::now()),
                (Some(_), Err(_)) => {}
            }
            match result {
                Ok(report) => report
                    .notices
                    .into_iter()
                    .map(VolumeEvent::Notice)
                    .chain(report.unmounted.map(VolumeEvent::Unmounted))
                    .for_each(&on_event),
                Err(failure) => return on_event(VolumeEvent::Failed(failure)),
            }
        }
    }

    /// Adds the space that the image occupies. The helper could measure it only through FUSE.
    fn add_allocation(&self, mut report: ProbeReport) -> ProbeReport {
        let image = stat_image(&self.root).ok().flatten();
        report.status.allocated_bytes = image.map(|image| image.st_blocks as u64 * 512);
        report
    }

    /// Returns the state at the latest probe, or `None` if the volume is not active. Never blocks.
    pub fn status(&self) -> Option<VolumeStatus> {
        self.last_probe
            .lock()
            .as_ref()
            .map(|(report, _)| report.status.clone())
    }

    /// Returns the result of the latest probe. Never blocks.
    pub fn health(&self) -> VolumeHealth {
        let to_health = |(report, at): &(ProbeReport, Instant)| VolumeHealth {
            is_full: report.is_full,
            blocked: at.elapsed().saturating_sub(VOLUME_PROBE_INTERVAL),
        };
        self.last_probe
            .lock()
            .as_ref()
            .map(to_health)
            .unwrap_or_default()
    }

    /// Writes all data that the kernel caches above the volume to both nodes.
    pub fn flush(&self) -> EngineResult {
        self.helper.call(&HelperRequest::Flush {}, SYNC_TIMEOUT)
    }

    /// Grows the volume and its file system while they are in use.
    pub fn grow(&self, request: GrowRequest) -> Result<GrowResponse, Failure> {
        let response: GrowResponse = self
            .helper
            .call(&HelperRequest::Grow(request), SYNC_TIMEOUT)?;
        if let Some((report, _)) = self.last_probe.lock().as_mut().filter(|_| !request.dry_run) {
            report.status.size = response.size;
        }
        Ok(response)
    }

    /// Flushes, unmounts and detaches the volume once it is no longer in use.
    ///
    /// A second termination signal ends the wait for its users, but not the flush, which continues
    /// for as long as the device or the disks make progress. Returns a message for the operator if
    /// earlier writes were lost.
    ///
    /// # Errors
    /// Data that the application had not flushed may be lost.
    pub fn deactivate(
        &self,
        stop: &StopSignal,
        report: &Reporter,
    ) -> Result<Option<String>, Failure> {
        let Some((probe, _)) = self.last_probe.lock().take() else {
            // The start has failed, possibly after this volume was attached. It has no users.
            return self
                .helper
                .call(&HelperRequest::Deactivate {}, VOLUME_STALL_TIMEOUT)
                .inspect_err(|_| self.abandon(stop));
        };
        self.wait_until_unused(&probe.device_number, stop, report);
        self.helper.send_signal(Signal::CONT);
        let mut last_progress = (None, Instant::now());
        let mut is_flush_progressing = self.monitor_long_flush();
        let require_progress = || {
            let completed = count_completed_requests(&probe.device_number);
            if is_flush_progressing() || completed != last_progress.0 {
                last_progress = (completed, Instant::now());
            }
            if last_progress.1.elapsed() < VOLUME_STALL_TIMEOUT {
                return Ok(());
            }
            let reason = format!("the unmount made no progress for {VOLUME_STALL_TIMEOUT:?}");
            Err(self.helper.build_failure(reason))
        };
        self.helper
            .call_while(HelperRequest::Deactivate {}, require_progress)
            .inspect_err(|_| self.abandon(stop))
    }

    /// Returns a function that tells whether the engine is working on a long request. The flush of
    /// an image is one request of its device, however long it takes.
    ///
    /// The local disk must have completed a write since the previous call, if it is being flushed.
    /// The secondary is disconnected if it stalls.
    fn monitor_long_flush(&self) -> impl FnMut() -> bool + use<> {
        let mut disk = WriteProgress::for_directory(self.root.as_fd()).ok();
        let mut previous = None;
        move || {
            let (now, written) = (
                Instant::now(),
                disk.as_mut().and_then(WriteProgress::read_counter),
            );
            let is_disk_idle =
                written.is_some() && std::mem::replace(&mut previous, written) == written;
            let is_flushing_locally =
                LOCAL_FLUSHES.measure_oldest_request(now) >= VOLUME_WAIT_INTERVAL;
            let is_request_pending = (VOLUME_WAIT_INTERVAL..LONG_FLUSH_STALL_TIMEOUT)
                .contains(&REQUESTS.measure_oldest_request(now));
            is_request_pending && !(is_flushing_locally && is_disk_idle)
        }
    }

    fn wait_until_unused(&self, device: &str, stop: &StopSignal, report: &Reporter) {
        let (spec, mut reported) = (&self.helper.spec, Vec::new());
        loop {
            let users = find_users(device, &spec.device);
            if users.is_empty() || stop.wait_for_force_stop_signal(UNMOUNT_BACKOFF.1) {
                return;
            }
            if users != reported {
                report(EngineEvent::Notice(format!(
                    "volume {} is still in use by {}: stop these processes, or send the \
                     replication engine a second SIGTERM to force the unmount",
                    spec.name,
                    describe_processes(&users)
                )));
                reported = users;
            }
        }
    }

    /// Kills the helper after a failed request. A mount that it leaves is removed like that of a
    /// killed engine, so the shutdown must not wait for it.
    fn abandon(&self, stop: &StopSignal) {
        stop.force_stop();
        self.helper.send_signal(Signal::KILL);
        let _ = fs::remove_file(&self.helper.spec.device);
    }
}

fn fail_if_stopped(helper: &HelperClient, stop: &StopSignal) -> EngineResult {
    match stop.wait(Duration::ZERO) {
        None => Ok(()),
        Some(StopReason::Fatal(failure)) => Err(failure),
        Some(StopReason::Terminate) => Err(helper.build_failure("the start was interrupted")),
    }
}

/// Returns an unused image beside `directory`, if that is a default directory. Their parent is
/// named after the module.
fn find_orphaned_image(options: &MountOptions, directory: &Path) -> Option<PathBuf> {
    let parent = directory
        .parent()
        .filter(|parent| parent.ends_with(&options.name))?;
    fs::read_dir(parent)
        .ok()?
        .flatten()
        .map(|entry| entry.path())
        .filter(|path| {
            options
                .directories
                .iter()
                .all(|directory| directory.path != *path)
        })
        .map(|path| path.join(IMAGE_FILE))
        .find(|image| {
            image
                .try_exists()
                .unwrap_or_else(|err| crate::os::sys::is_media_error(&err))
        })
}

fn build_spec(
    options: &MountOptions,
    index: usize,
    tree: &PrivateTree,
    volume: &VolumeOptions,
) -> Result<VolumeSpec, Failure> {
    let (name, dirs) = (&options.directories[index].name, &options.dirs);
    // The helper has another working directory.
    let run = std::path::absolute(&dirs.run).unwrap_or_else(|_| dirs.run.clone());
    let socket_name = format!("{}:{name}", options.name);
    let spec = VolumeSpec {
        name: name.clone(),
        options: volume.clone(),
        directory: tree.path().to_owned(),
        parent: tree
            .mount_point()
            .look_up_parent()
            .map_err(|err| replication_failure(tree.path(), err))?,
        device: device_path(&options.name, name),
        socket_directory: run.join("volumes"),
        relocation_path: run.join(format!("{socket_name}.volume.aside")),
        socket_name,
        orphaned_image: find_orphaned_image(options, &options.directories[index].path),
    };
    // The engine would wait for itself if one of its files were inside the volume.
    let engine_paths = options
        .directories
        .iter()
        .map(|directory| &directory.path)
        .chain([&dirs.run, &dirs.state])
        .filter_map(|path| path.canonicalize().ok());
    let volume_paths = [&volume.mount, &volume.copy_from].map(|path| {
        path.as_ref()
            .map(|path| path.canonicalize().unwrap_or_else(|_| path.clone()))
    });
    for used in engine_paths {
        let mut paths = volume_paths.iter().flatten();
        if let Some(path) = paths.find(|path| used.starts_with(path) || path.starts_with(&used)) {
            let (path, used) = (path.display(), used.display());
            return Err(Failure::new(
                FailureKind::Refused,
                spec.describe_operation("use"),
                format!("{path} overlaps {used}, which the replication engine uses"),
                "choose separate directories",
            ));
        }
    }
    Ok(spec)
}
