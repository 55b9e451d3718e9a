//! Detects out-of-band modifications that were made while the tree was not mounted. The scan runs
//! in the background at the next start.
//!
//! A clean shutdown creates a marker file, which the file system timestamps. An object whose change
//! time (`ctime`, which cannot be set) lies between that timestamp and the current start was
//! modified out of band. This detects changes by administrators and backup tools. It proves nothing
//! if the clock was set back or after a crash, where the activity log and the resync's comparison
//! apply instead.

use super::markers::Marker;
pub use super::markers::Span;
use crate::apply::META_DIR;
use crate::id::{ObjectId, Timestamp};
use crate::limits::{OUT_OF_BAND_PATHS, UNGUARDED_SCAN_WINDOW};
use crate::objects::{Kind, Objects, credentials};
use crate::sys::Sys;
use crossbeam::channel::{Sender, bounded};
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::fs::{AtFlags, Dir, Mode, OFlags, Stat, fstat, openat, statat};
use rustix::io::Errno;
use std::ffi::{CStr, CString};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

const STOPPED: &CStr = c"stopped";
const STARTED: &CStr = c"started";

pub(super) fn ctime(stat: &Stat) -> Timestamp {
    Timestamp {
        sec: stat.st_ctime,
        nsec: stat.st_ctime_nsec as u32,
    }
}

fn create_marker(meta_dir: &OwnedFd, name: &CStr) -> Sys<Timestamp> {
    // Recreate the file, because only a change updates its `ctime`.
    match rustix::fs::unlinkat(meta_dir, name, AtFlags::empty()) {
        Ok(()) | Err(Errno::NOENT) => {}
        Err(err) => return Err(err),
    }
    let flags = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let file = openat(meta_dir, name, flags, Mode::RUSR | Mode::WUSR)?;
    rustix::fs::fsync(&file)?;
    rustix::fs::fsync(meta_dir)?;
    Ok(ctime(&fstat(&file)?))
}

/// Records a clean shutdown. Call it when the engine will make no further changes to the tree and
/// all data is durable.
pub fn record_stop(meta_dir: &OwnedFd) -> Sys<()> {
    create_marker(meta_dir, STOPPED).map(drop)
}

/// Returns the periods that must be scanned: the one since the last clean stop, if there was one,
/// and those whose scan an earlier run did not complete. Call it before the tree is changed.
pub fn record_start(meta_dir: &OwnedFd) -> Sys<Vec<Span>> {
    let after = match statat(meta_dir, STOPPED, AtFlags::SYMLINK_NOFOLLOW) {
        Ok(stat) => ctime(&stat),
        Err(Errno::NOENT) => return Marker::Unscanned.list_spans(meta_dir),
        Err(err) => return Err(err),
    };
    let before = create_marker(meta_dir, STARTED)?;
    crate::faults::step("marker-rename")?;
    if after < before {
        let name = Marker::Unscanned.file_name(Span { after, before });
        rustix::fs::renameat(meta_dir, STOPPED, meta_dir, name)?;
    } else {
        rustix::fs::unlinkat(meta_dir, STOPPED, AtFlags::empty())?;
    }
    rustix::fs::fsync(meta_dir)?;
    Marker::Unscanned.list_spans(meta_dir)
}

/// Returns the period from the epoch until now.
pub(super) fn span_until_now(meta_dir: &OwnedFd) -> Sys<Span> {
    Ok(Span {
        after: Timestamp::default(),
        before: create_marker(meta_dir, STARTED)?,
    })
}

/// Returns the period of the given length that ends now.
fn recent_span(meta_dir: &OwnedFd, duration: Duration) -> Sys<Span> {
    let before = create_marker(meta_dir, STARTED)?;
    Ok(Span {
        after: Timestamp {
            sec: before.sec - duration.as_secs() as i64,
            ..before
        },
        before,
    })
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
    std::thread::Builder::new().name("ctime-scan".into()).spawn(move || {
        for exposed_at in requests {
            match recent_span(&meta_dir, exposed_at.elapsed() + UNGUARDED_SCAN_WINDOW) {
                Ok(span) => run_scan(span),
                Err(err) => {
                    tracing::error!(%err, "failed to scan for out-of-band modifications; compare \
                         both nodes with `understudy verify`")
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

/// Walks the tree and calls `mark` for each object that changed in one of `spans`. Returns early if
/// `stop` is set.
///
/// # Errors
/// A directory cannot be read.
pub fn scan_for_changes(
    objects: &Objects,
    spans: &[Span],
    stop: &AtomicBool,
    mut mark: impl FnMut(ObjectId, Kind),
) -> Sys<ScanResult> {
    crate::faults::delay("UNDERSTUDY_TEST_SCAN_DELAY");
    credentials::switch_to_root();
    let mut result = ScanResult::default();
    let changed = |stat: &Stat| spans.iter().any(|span| span.contains(ctime(stat)));
    let root = rustix::io::dup(objects.root())?;
    if changed(&fstat(&root)?) {
        // The engine's own start and stop marker files cannot have caused this: they change the
        // `ctime` of the metadata directory, not that of the root.
        record_change(&mut result, &[], None);
        mark(ObjectId::ROOT, Kind::Directory);
    }
    let mut stack: Vec<(OwnedFd, ObjectId, Vec<CString>, Vec<CString>)> =
        vec![(root, ObjectId::ROOT, Vec::new(), Vec::new())];
    if let Some(frame) = stack.last_mut() {
        frame.3 = list_names(frame.0.as_fd())?;
    }
    while let Some((dir, parent, path, remaining)) = stack.last_mut() {
        let Some(name) = remaining.pop() else {
            stack.pop();
            continue;
        };
        if stop.load(SeqCst) {
            break;
        }
        if path.is_empty() && name.as_bytes() == META_DIR.as_bytes() {
            continue;
        }
        let stat = match statat(&*dir, &*name, AtFlags::SYMLINK_NOFOLLOW) {
            Err(Errno::NOENT) => continue,
            other => other?,
        };
        result.scanned += 1;
        let kind = Kind::from_mode(stat.st_mode);
        let is_modified = changed(&stat);
        if !is_modified && kind != Kind::Directory {
            continue;
        }
        let id = match objects.find_or_assign_id(dir.as_fd(), *parent, &name, &stat) {
            // The entry was removed concurrently, or is the mount point of another file system.
            Err(Errno::NOENT | Errno::STALE | Errno::XDEV) => continue,
            other => other?,
        };
        if is_modified {
            record_change(&mut result, path, Some(&name));
            mark(id, kind);
        }
        if kind == Kind::Directory {
            let inner = match openat(
                &*dir,
                &*name,
                OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC,
                Mode::empty(),
            ) {
                Err(Errno::NOENT | Errno::NOTDIR) => continue,
                other => other?,
            };
            let children = list_names(inner.as_fd())?;
            let mut path = path.clone();
            path.push(name);
            stack.push((inner, id, path, children));
        }
    }
    Ok(result)
}

fn record_change(result: &mut ScanResult, path: &[CString], name: Option<&CString>) {
    result.changed += 1;
    if result.paths.len() < OUT_OF_BAND_PATHS {
        let components: Vec<_> = path
            .iter()
            .chain(name)
            .map(|name| name.to_string_lossy())
            .collect();
        result.paths.push(format!("/{}", components.join("/")));
    }
}

fn list_names(dir: BorrowedFd<'_>) -> Sys<Vec<CString>> {
    let reopened = openat(
        dir,
        c".",
        OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC,
        Mode::empty(),
    )?;
    let mut names = Vec::new();
    for entry in Dir::new(reopened)? {
        let name = entry?.file_name().to_owned();
        if name.as_c_str() != c"." && name.as_c_str() != c".." {
            names.push(name);
        }
    }
    Ok(names)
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
        let temp = tempfile::tempdir().unwrap();
        let root = temp.path();
        fs::create_dir_all(root.join(META_DIR)).unwrap();
        fs::create_dir_all(root.join("d/e")).unwrap();
        for name in ["same", "d/changed", "d/e/moded", "d/e/same"] {
            fs::write(root.join(name), name).unwrap();
        }
        let meta_dir = open(&root.join(META_DIR));
        assert_eq!(
            record_start(&meta_dir).unwrap(),
            [],
            "there was no previous clean shutdown"
        );
        wait_for_clock_tick(root);
        record_stop(&meta_dir).unwrap();
        wait_for_clock_tick(root);
        fs::write(root.join("d/changed"), "other").unwrap();
        fs::set_permissions(
            root.join("d/e/moded"),
            std::os::unix::fs::PermissionsExt::from_mode(0o600),
        )
        .unwrap();
        fs::write(root.join("d/e/new"), "new").unwrap();
        wait_for_clock_tick(root);
        let spans = record_start(&meta_dir).unwrap();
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
            record_start(&meta_dir).unwrap(),
            spans,
            "an interrupted scan is repeated"
        );
        Marker::Unscanned.remove_for_spans(&meta_dir, &spans);
        assert_eq!(
            record_start(&meta_dir).unwrap(),
            [],
            "a shutdown marker applies to one start only"
        );
    }
}
