//! Decides whether a replica may have been modified between a boot and the first engine after it.
//!
//! The read-only covers end with the boot in which they were mounted, and a power cut leaves no
//! record of a clean stop. The start of the boot then separates the previous engine's changes from
//! those of other programs. A marker records that the current boot needs no further scan.

use super::ctime_scan::record_late_protection;
use crate::activity_log;
use crate::engine::admission::contains_application_data;
use crate::engine::mount::guard::ReadOnlyCover;
use crate::id::Timestamp;
use crate::identity::{boot_id, open_meta_dir};
use crate::objects::trees::{list_names, open_directory};
use crate::os::process::read_boot_time;
use crate::os::reserve::retry_with_reserve;
use crate::os::resolved_dir::ResolvedDir;
use crate::os::sys::{Sys, to_errno};
use fsrepl_types::report::Failure;
use rustix::fd::OwnedFd;
use rustix::fs::{AtFlags, Mode, OFlags, StatxFlags, openat, statat, statx, unlinkat};
use rustix::io::Errno;

/// The start of the marker's name, which ends with the boot ID.
pub(super) const MARKER_PREFIX: &str = "boot_";

fn build_marker_name() -> Sys<String> {
    let boot = boot_id().map_err(|err| to_errno(&err))?;
    Ok(format!("{MARKER_PREFIX}{boot}"))
}

/// Covers the replica `dir`, on which no engine is running. Unless it `is_early`, before the start
/// of other services, the next engine scans it for the changes since the boot.
pub fn protect_replica(dir: &ResolvedDir, is_early: bool) -> Result<(), Failure> {
    // The descriptor stays writable below the covers.
    let meta_dir = dir.open().and_then(open_meta_dir);
    ReadOnlyCover::attach_missing(dir)?;

    let record = if is_early {
        mark_boot_as_handled
    } else {
        record_late_protection
    };
    if let Err(err) = meta_dir.and_then(|meta_dir| Ok(record(&meta_dir)?)) {
        tracing::warn!(
            %err,
            "failed to record the protection of {}, so it will be scanned for changes",
            dir.path().display()
        );
    }
    Ok(())
}

/// Records that the time since the boot needs no scan, because the directory has been protected or
/// a scan is recorded already. The marker need not be durable, because it ends with the boot.
pub(super) fn mark_boot_as_handled(meta_dir: &OwnedFd) -> Sys<()> {
    let marker = build_marker_name()?;
    for name in list_names(meta_dir)? {
        let bytes = name.as_bytes();
        if bytes.starts_with(MARKER_PREFIX.as_bytes()) && bytes != marker.as_bytes() {
            unlinkat(meta_dir, &name, AtFlags::empty())?;
        }
    }

    let flags = OFlags::CREATE | OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let create = || openat(meta_dir, &marker, flags, Mode::RUSR | Mode::WUSR);
    retry_with_reserve(meta_dir, create).map(drop)
}

/// Returns the time of the boot if the directory may have been writable since then, and no engine
/// has run on it. Call it before the activity log is opened.
pub(super) fn find_unprotected_boot(meta_dir: &OwnedFd) -> Sys<Option<Timestamp>> {
    match statat(meta_dir, build_marker_name()?, AtFlags::SYMLINK_NOFOLLOW) {
        Ok(_) => return Ok(None),
        Err(Errno::NOENT) => {}
        Err(err) => return Err(err),
    }

    // A new replica has no log. An engine of version 0.1.0 writes the log, but no marker.
    let boot = Timestamp::from(read_boot_time().map_err(|err| to_errno(&err))?);
    if read_last_log_write(meta_dir)?.is_none_or(|written| written >= boot) {
        return Ok(None);
    }

    // Without a scan, an empty replica counts as modified as a whole, whenever it was emptied.
    let names = list_names(open_directory(meta_dir, c"..")?)?;
    if !contains_application_data(names.iter().map(|name| name.as_bytes())) {
        return Ok(None);
    }
    Ok(Some(boot))
}

/// Returns the time at which the activity log was last created or written, or `None` if there is
/// none. Its ctime would also follow a `chmod -R` of the directory.
fn read_last_log_write(meta_dir: &OwnedFd) -> Sys<Option<Timestamp>> {
    let wanted = StatxFlags::MTIME | StatxFlags::BTIME;
    let name = activity_log::FILE_NAME;
    let stat = match statx(meta_dir, name, AtFlags::SYMLINK_NOFOLLOW, wanted) {
        Err(Errno::NOENT) => return Ok(None),
        other => other?,
    };

    // The birth time is zero on a file system that has none.
    let times = [stat.stx_mtime, stat.stx_btime].map(|time| Timestamp {
        sec: time.tv_sec,
        nsec: time.tv_nsec,
    });
    Ok(times.into_iter().max())
}
