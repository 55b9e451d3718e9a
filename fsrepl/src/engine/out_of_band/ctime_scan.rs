//! Detects out-of-band modifications that were made while the tree was not mounted. The scan runs
//! in the background at the next start.
//!
//! A clean shutdown creates a marker file, which the file system timestamps. An object whose change
//! time (`ctime`, which cannot be set) lies between that timestamp and the current start was
//! modified out of band. This detects changes by administrators and backup tools. After a power
//! cut, the period begins with the boot instead (`boot.rs`, which also allows for a step of the
//! clock). The scan proves nothing about the time between a crash and the next boot.
//!
//! The tree is in use during the scan. Until it ends,
//! [`Objects::start_checking_for_out_of_band_edits`] checks each object's `ctime` before the engine
//! changes it, because the change would erase the evidence.

use super::boot;
use super::markers::Marker;
pub use super::markers::Span;
use crate::apply::META_DIR;
use crate::id::{ObjectId, Timestamp};
use crate::limits::{
    BLOCKED_CALL, OUT_OF_BAND_PATH_BYTES, OUT_OF_BAND_PATHS, RESYNC_ROUND, UNGUARDED_SCAN_WINDOW,
};
use crate::objects::trees::{list_names, open_directory, walk_tree};
use crate::objects::{Kind, Objects, credentials};
use crate::os::reserve::retry_with_reserve;
use crate::os::sys::{self, Sys};
use crate::parallel::map_overlapped;
use crossbeam::channel::{Sender, bounded};
use parking_lot::Mutex;
use rustc_hash::FxHashSet;
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::fs::{AtFlags, Mode, OFlags, Stat, fstat, openat, statat};
use rustix::io::Errno;
use std::ffi::{CStr, CString};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

const STOPPED: &CStr = c"stopped";
const STARTED: &CStr = c"started";

pub(crate) fn ctime(stat: &Stat) -> Timestamp {
    Timestamp {
        sec: stat.st_ctime,
        nsec: stat.st_ctime_nsec as u32,
    }
}

/// Returns true if the object was last changed in one of `spans`.
pub(crate) fn is_ctime_in_periods(spans: &[Span], stat: &Stat) -> bool {
    spans.iter().any(|span| span.contains(ctime(stat)))
}

fn create_timestamp_file(meta_dir: &OwnedFd, name: &CStr) -> Sys<Timestamp> {
    // Recreate the file, because only a change updates its `ctime`.
    match rustix::fs::unlinkat(meta_dir, name, AtFlags::empty()) {
        Ok(()) | Err(Errno::NOENT) => {}
        Err(err) => return Err(err),
    }
    let flags = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let file = retry_with_reserve(meta_dir, || {
        openat(meta_dir, name, flags, Mode::RUSR | Mode::WUSR)
    })?;
    rustix::fs::fsync(&file)?;
    rustix::fs::fsync(meta_dir)?;
    Ok(ctime(&fstat(&file)?))
}

/// Records a clean shutdown. Call it when the engine will make no further changes to the tree.
pub fn record_clean_stop(meta_dir: &OwnedFd) -> Sys<()> {
    create_timestamp_file(meta_dir, STOPPED).map(drop)
}

/// Returns the periods that must be scanned: the ones since the last clean stop and since an
/// unprotected boot, and those whose scan an earlier run did not complete. Call it before the tree
/// is changed.
pub fn record_start_and_list_downtimes_to_scan(meta_dir: &OwnedFd) -> Sys<Vec<Span>> {
    record_unprotected_boot(meta_dir)?;
    if let Some(stopped) = read_clean_stop_time(meta_dir)? {
        record_period_since_clean_stop(meta_dir, stopped)?;
    }

    // Without the marker, the next engine could mistake this one's changes for out-of-band ones.
    // That costs at most a conflict copy.
    if let Err(err) = boot::mark_boot_as_handled(meta_dir) {
        tracing::warn!(%err, "failed to record the first start after the boot");
    }
    Marker::Unscanned.list_marked_periods(meta_dir)
}

/// Records the time since the boot, if the directory may have been writable in it. A late write
/// protection must do so too, because another boot before the next engine would hide that time.
pub(super) fn record_unprotected_boot(meta_dir: &OwnedFd) -> Sys<()> {
    let stopped = read_clean_stop_time(meta_dir)?;
    let Some(boot) = boot::find_unprotected_boot(meta_dir, stopped)? else {
        return Ok(());
    };
    let now = create_timestamp_file(meta_dir, STARTED)?;
    Marker::Unscanned.create_for_periods(meta_dir, &boot.list_periods(now))
}

fn read_clean_stop_time(meta_dir: &OwnedFd) -> Sys<Option<Timestamp>> {
    match statat(meta_dir, STOPPED, AtFlags::SYMLINK_NOFOLLOW) {
        Err(Errno::NOENT) => Ok(None),
        stat => Ok(Some(ctime(&stat?))),
    }
}

/// Returns true if the write protection at boot may have created the metadata file `name`.
pub(crate) fn is_created_at_boot(name: &CStr) -> bool {
    let text = name.to_string_lossy();
    name == STARTED
        || text.starts_with(boot::MARKER_PREFIX)
        || Marker::Unscanned.parse_file_name(&text).is_some()
}

fn record_period_since_clean_stop(meta_dir: &OwnedFd, after: Timestamp) -> Sys<()> {
    let before = create_timestamp_file(meta_dir, STARTED)?;
    crate::faults::inject_disk_fault_at("marker-rename")?;
    if after < before {
        let name = Marker::Unscanned.file_name(Span { after, before });
        retry_with_reserve(meta_dir, || {
            rustix::fs::renameat(meta_dir, STOPPED, meta_dir, &name)
        })?;
    } else {
        rustix::fs::unlinkat(meta_dir, STOPPED, AtFlags::empty())?;
    }
    rustix::fs::fsync(meta_dir)
}

/// Returns the relative path of an object in `root` that has changed after `since`, apart from the
/// metadata. The path of `root` itself is empty.
///
/// # Errors
/// A directory cannot be read, or `deadline` has passed.
pub fn find_change_since(
    root: impl AsFd,
    since: Timestamp,
    deadline: Option<Instant>,
) -> io::Result<Option<PathBuf>> {
    let mut changed = None;
    let walked = walk_tree(root.as_fd(), |dir, name, below| {
        if below == Path::new(META_DIR) {
            return Ok(false);
        }
        let stat = statat(dir, name, AtFlags::SYMLINK_NOFOLLOW)?;
        if ctime(&stat) > since {
            changed = Some(below.to_owned());
            return Err(Errno::CANCELED);
        }
        if deadline.is_some_and(|deadline| Instant::now() > deadline) {
            return Err(Errno::TIMEDOUT);
        }
        Ok(Kind::from_mode(stat.st_mode) == Kind::Directory)
    });
    if changed.is_some() {
        return Ok(changed);
    }

    walked?;
    Ok((ctime(&fstat(root)?) > since).then(PathBuf::new))
}

/// Returns the period from the epoch until now.
pub(crate) fn period_from_unix_epoch_to_now(meta_dir: &OwnedFd) -> Sys<Span> {
    Ok(Span {
        after: Timestamp::default(),
        before: create_timestamp_file(meta_dir, STARTED)?,
    })
}

/// Returns the period of the given length that ends now.
fn recent_period(meta_dir: &OwnedFd, duration: Duration) -> Sys<Span> {
    let before = create_timestamp_file(meta_dir, STARTED)?;
    Ok(Span {
        after: Timestamp {
            sec: before.sec - duration.as_secs() as i64,
            ..before
        },
        before,
    })
}

/// Makes the next start scan for modifications since the directory was unprotected at `exposed_at`.
pub(crate) fn defer_scan(meta_dir: &OwnedFd, exposed_at: Instant) -> Sys<()> {
    let span = recent_period(meta_dir, exposed_at.elapsed() + UNGUARDED_SCAN_WINDOW)?;
    Marker::Unscanned.create_for_periods(meta_dir, &[span])
}

/// Starts a thread that scans for out-of-band modifications on demand. Whenever the backing
/// directory was briefly unprotected while the engine was running, send the time of that event to
/// the returned channel.
///
/// The thread calls `run_scan` once for all requests that arrive before the scan starts. The
/// scanned period also covers the engine's own recent changes.
pub fn spawn_scanner(
    meta_dir: OwnedFd,
    run_scan: impl Fn(Span) + Send + 'static,
) -> std::io::Result<Sender<Instant>> {
    let (sender, requests) = bounded::<Instant>(1);
    std::thread::Builder::new()
        .name("ctime-scan".into())
        .spawn(move || {
            for exposed_at in requests {
                match recent_period(&meta_dir, exposed_at.elapsed() + UNGUARDED_SCAN_WINDOW) {
                    Ok(span) => run_scan(span),
                    Err(err) => {
                        tracing::error!(
                            %err,
                            "failed to scan for out-of-band modifications; \
                             compare both nodes with `understudy verify`"
                        )
                    }
                }
            }
        })?;
    Ok(sender)
}

/// The result of a scan.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScanResult {
    /// The number of objects modified out of band, including directories whose entries changed.
    pub changed: u64,
    /// The paths of the first few modified objects.
    pub paths: Vec<String>,
    /// The number of objects examined.
    pub scanned: u64,
}

/// The progress of the scan at startup.
#[derive(Default)]
pub(crate) struct StartupScan {
    /// The periods that are being scanned. Empty if no scan is running.
    spans: Mutex<Vec<Span>>,
    has_findings: AtomicBool,
}

impl StartupScan {
    pub(crate) fn begin(&self, spans: &[Span]) {
        *self.spans.lock() = spans.to_vec();
    }

    /// Records that the scan has ended and the modifications that it found have been handled.
    pub(crate) fn finish(&self) {
        self.spans.lock().clear();
    }

    /// Returns the periods that are being scanned, or `None` if no scan is running.
    pub(crate) fn periods_being_scanned(&self) -> Option<Vec<Span>> {
        Some(self.spans.lock().clone()).filter(|spans| !spans.is_empty())
    }

    pub(crate) fn record_modification_found(&self) {
        self.has_findings.store(true, SeqCst);
    }

    pub(crate) fn has_findings(&self) -> bool {
        self.has_findings.load(SeqCst)
    }

    /// Waits until the scan has finished. Returns false if `keep_waiting` returned false first.
    pub(crate) fn wait(&self, keep_waiting: impl Fn() -> bool) -> bool {
        while !self.spans.lock().is_empty() {
            if !keep_waiting() {
                return false;
            }
            std::thread::sleep(Duration::from_millis(2));
        }
        true
    }
}

/// An object that was modified out of band.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Finding {
    pub inode: u64,
    pub kind: Kind,
    /// The object to mark dirty: the modified one or, if that has no ID, its nearest ancestor that
    /// has one.
    pub dirty: (ObjectId, Kind),
}

/// The parameters of a scan.
pub(crate) struct Scan<'a> {
    pub objects: &'a Objects,
    pub spans: &'a [Span],
    /// Ends the scan early when it is set.
    pub stop: &'a AtomicBool,
    /// False on a secondary, where a new ID could collide with one that the primary assigns.
    pub assigns_ids: bool,
    /// True for the scan at startup, which also visits the directories that are moved meanwhile.
    pub is_startup: bool,
}

/// A directory on the stack of a scan.
struct ListedDirectory {
    /// Only the innermost directory is open, because a user controls the depth. A handle finds the
    /// others even after they were moved.
    handle: sys::Handle,
    /// The ID of the directory, or of its nearest ancestor that has one.
    id: ObjectId,
    /// The path for messages, which is empty for the root.
    path: String,
    /// The entries that have not been examined. The last one is next.
    remaining: Vec<CString>,
    /// The number of entries at the start of `remaining` whose inodes have not been read ahead.
    unloaded: usize,
}

impl ListedDirectory {
    /// Reads the inodes of the next entries concurrently, unless that has been done.
    /// `fd` is the directory.
    fn load_next_inodes(&mut self, fd: BorrowedFd<'_>) {
        if self.remaining.len() <= self.unloaded {
            self.unloaded = self.remaining.len().saturating_sub(RESYNC_ROUND);
            map_overlapped(&self.remaining[self.unloaded..], |name| {
                statat(fd, &**name, AtFlags::SYMLINK_NOFOLLOW).is_ok()
            });
        }
    }
}

/// Walks the tree of a running primary and calls `mark` for each object that changed in one of
/// `spans`. Returns early if `stop` is set.
///
/// # Errors
/// A directory cannot be read.
pub fn scan_for_changes(
    objects: &Objects,
    spans: &[Span],
    stop: &AtomicBool,
    mut mark: impl FnMut(ObjectId, Kind),
) -> Sys<ScanResult> {
    let scan = Scan {
        objects,
        spans,
        stop,
        assigns_ids: true,
        is_startup: false,
    };
    scan.run(|finding| mark(finding.dirty.0, finding.dirty.1))
}

impl Scan<'_> {
    /// Walks the tree and calls `report` for each object that changed in one of the periods.
    ///
    /// # Errors
    /// A directory cannot be read.
    pub(crate) fn run(&self, mut report: impl FnMut(Finding)) -> Sys<ScanResult> {
        let mut report = |finding| {
            self.objects.discard_points(super::BYPASSED_POINTS);
            report(finding);
        };
        crate::faults::sleep_if_env_set("UNDERSTUDY_TEST_SCAN_DELAY");
        credentials::switch_to_root();
        let mut result = ScanResult::default();
        let root = rustix::io::dup(self.objects.root())?;
        let stat = fstat(&root)?;
        if is_ctime_in_periods(self.spans, &stat) {
            // The engine's own start and stop marker files cannot have changed the root's `ctime`:
            // they are inside the metadata directory.
            record_change(&mut result, "/".to_owned());
            report(Finding {
                inode: stat.st_ino,
                kind: Kind::Directory,
                dirty: (ObjectId::ROOT, Kind::Directory),
            });
        }
        let mut listed = FxHashSet::default();
        let mut stack = Vec::from_iter(list_directory_if_unvisited(
            &mut listed,
            &root,
            ObjectId::ROOT,
            String::new(),
        )?);
        let mut innermost = Some(root);
        crate::faults::hold("UNDERSTUDY_TEST_SCAN_HOLD", || self.stop.load(SeqCst));
        while !self.stop.load(SeqCst) {
            let entered = match stack.last_mut() {
                Some(dir) => {
                    if innermost.is_none() && !dir.remaining.is_empty() {
                        innermost = self.reopen(dir)?;
                    }
                    if let (Some(fd), Some(name)) = (&innermost, dir.remaining.pop()) {
                        let began = Instant::now();
                        let entered =
                            self.examine_entry(fd.as_fd(), dir, name, &mut result, &mut report)?;
                        if began.elapsed() >= BLOCKED_CALL {
                            dir.load_next_inodes(fd.as_fd());
                        }
                        entered
                    } else {
                        stack.pop();
                        innermost = None;
                        None
                    }
                }
                None => match self.take_moved_directory()? {
                    None => break,
                    moved => moved,
                },
            };
            if let Some((fd, id, path)) = entered
                && let Some(dir) = list_directory_if_unvisited(&mut listed, &fd, id, path)?
            {
                stack.push(dir);
                innermost = Some(fd);
            }
        }
        Ok(result)
    }

    /// Opens `dir` again. Returns `None` if it has been removed.
    fn reopen(&self, dir: &ListedDirectory) -> Sys<Option<OwnedFd>> {
        match sys::open_by_handle(self.objects.root(), &dir.handle, libc::O_DIRECTORY) {
            Err(Errno::STALE | Errno::NOENT) => Ok(None),
            other => other.map(Some),
        }
    }

    /// Reports an entry if it was modified. If it is a directory, returns it with its ID and path.
    fn examine_entry(
        &self,
        fd: BorrowedFd<'_>,
        dir: &ListedDirectory,
        name: CString,
        result: &mut ScanResult,
        report: &mut impl FnMut(Finding),
    ) -> Sys<Option<(OwnedFd, ObjectId, String)>> {
        if dir.path.is_empty() && name.as_bytes() == META_DIR.as_bytes() {
            return Ok(None);
        }
        let stat = match statat(fd, &*name, AtFlags::SYMLINK_NOFOLLOW) {
            Err(Errno::NOENT) => return Ok(None),
            other => other?,
        };
        result.scanned += 1;
        let kind = Kind::from_mode(stat.st_mode);
        let is_modified = is_ctime_in_periods(self.spans, &stat);
        if !is_modified && kind != Kind::Directory {
            return Ok(None);
        }
        let objects = self.objects;
        let id = if self.assigns_ids {
            objects
                .find_or_assign_id(fd, dir.id, &name, &stat)
                .map(Some)
        } else {
            objects.find_id(fd, dir.id, &name, &stat)
        };
        let dirty = match id {
            // The entry was removed concurrently, or is the mount point of another file system.
            Err(Errno::NOENT | Errno::STALE | Errno::XDEV) => return Ok(None),
            other => other?.map_or((dir.id, Kind::Directory), |id| (id, kind)),
        };
        if is_modified {
            record_change(result, join_for_display(&dir.path, &name));
            let inode = stat.st_ino;
            report(Finding { inode, kind, dirty });
        }
        if kind != Kind::Directory {
            return Ok(None);
        }
        let inner = match open_directory(fd, &name) {
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => return Ok(None),
            other => other?,
        };
        Ok(Some((inner, dirty.0, join_for_display(&dir.path, &name))))
    }

    /// Returns a directory that the walk may have missed because it was moved. The directory itself
    /// was checked before the move.
    fn take_moved_directory(&self) -> Sys<Option<(OwnedFd, ObjectId, String)>> {
        if !self.is_startup {
            return Ok(None);
        }
        let Some(dir) = self.objects.take_moved_directory()? else {
            return Ok(None);
        };
        let id = self.objects.table.find_by_inode(fstat(&dir)?.st_ino);
        let unknown_path = "/...".to_owned();
        Ok(Some((dir, id.unwrap_or(ObjectId::ROOT), unknown_path)))
    }
}

/// Lists a directory, unless it has been removed or its inode number is in `listed` already.
fn list_directory_if_unvisited(
    listed: &mut FxHashSet<u64>,
    fd: &OwnedFd,
    id: ObjectId,
    path: String,
) -> Sys<Option<ListedDirectory>> {
    if !listed.insert(fstat(fd)?.st_ino) {
        return Ok(None);
    }
    let remaining = match list_names(fd) {
        Err(Errno::NOENT) => return Ok(None),
        other => other?,
    };
    Ok(Some(ListedDirectory {
        handle: sys::name_to_handle(fd.as_fd(), c"")?,
        id,
        path,
        unloaded: remaining.len(),
        remaining,
    }))
}

/// Appends `name` to the path of its directory, which is omitted if it is very long.
fn join_for_display(dir: &str, name: &CStr) -> String {
    let dir = if dir.len() < OUT_OF_BAND_PATH_BYTES {
        dir
    } else {
        "/..."
    };
    format!("{dir}/{}", name.to_string_lossy())
}

fn record_change(result: &mut ScanResult, path: String) {
    result.changed += 1;
    if result.paths.len() < OUT_OF_BAND_PATHS {
        result.paths.push(path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::path::Path;

    fn open(path: &Path) -> OwnedFd {
        rustix::fs::open(path, OFlags::RDONLY | OFlags::DIRECTORY, Mode::empty()).unwrap()
    }

    /// Waits until the file system's clock has advanced.
    fn wait_for_clock_tick(root: &Path) {
        let time = || {
            fs::write(root.join(META_DIR).join("tick"), "x").unwrap();
            ctime(
                &statat(
                    rustix::fs::CWD,
                    root.join(META_DIR).join("tick"),
                    AtFlags::empty(),
                )
                .unwrap(),
            )
        };
        let before = time();
        while time() == before {}
    }

    #[test]
    fn scan_finds_only_changes_made_while_stopped() {
        testbed::require_root();
        let temp = tempfile::tempdir().unwrap();
        let root = temp.path();
        fs::create_dir_all(root.join(META_DIR)).unwrap();
        fs::create_dir_all(root.join("d/e")).unwrap();
        for name in ["same", "d/changed", "d/e/moded", "d/e/same"] {
            fs::write(root.join(name), name).unwrap();
        }
        let meta_dir = open(&root.join(META_DIR));
        assert_eq!(
            record_start_and_list_downtimes_to_scan(&meta_dir).unwrap(),
            [],
            "there was no previous clean shutdown"
        );
        wait_for_clock_tick(root);
        record_clean_stop(&meta_dir).unwrap();
        wait_for_clock_tick(root);
        fs::write(root.join("d/changed"), "other").unwrap();
        fs::set_permissions(
            root.join("d/e/moded"),
            std::os::unix::fs::PermissionsExt::from_mode(0o600),
        )
        .unwrap();
        fs::write(root.join("d/e/new"), "new").unwrap();
        wait_for_clock_tick(root);
        let spans = record_start_and_list_downtimes_to_scan(&meta_dir).unwrap();
        wait_for_clock_tick(root);
        fs::write(root.join("same"), "by the application, later").unwrap();
        let objects = Objects::new(open(root)).unwrap();
        let mut marked = Vec::new();
        let found = scan_for_changes(&objects, &spans, &AtomicBool::new(false), |_, kind| {
            marked.push(kind)
        })
        .unwrap();
        let mut paths = found.paths.clone();
        paths.sort();
        assert_eq!(paths, ["/d/changed", "/d/e", "/d/e/moded", "/d/e/new"]);
        assert_eq!((found.changed, found.scanned), (4, 7));
        assert_eq!(
            marked
                .iter()
                .filter(|kind| **kind == Kind::Directory)
                .count(),
            1
        );
        assert_eq!(
            record_start_and_list_downtimes_to_scan(&meta_dir).unwrap(),
            spans,
            "an interrupted scan is repeated"
        );
        Marker::Unscanned.remove_for_periods(&meta_dir, &spans);
        assert_eq!(
            record_start_and_list_downtimes_to_scan(&meta_dir).unwrap(),
            [],
            "a shutdown marker applies to one start only"
        );
    }
}
