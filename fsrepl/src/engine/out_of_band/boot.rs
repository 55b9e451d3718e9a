//! Decides whether a replica may have been modified between a boot and the first engine after it.
//!
//! The read-only covers end with the boot in which they were mounted, and a power cut leaves no
//! record of a clean stop. The start of the boot then separates the previous engine's changes from
//! those of other programs. A marker records that the current boot needs no further scan.

use super::markers::Span;
use crate::activity_log;
use crate::engine::admission::contains_application_data;
use crate::id::Timestamp;
use crate::identity::boot_id;
use crate::limits::KERNEL_STARTUP_TIME;
use crate::objects::trees::{list_names, open_directory};
use crate::os::process::{read_boot_time, read_clock_at_boot};
use crate::os::reserve::retry_with_reserve;
use crate::os::sys::{Sys, to_errno};
use rustix::fd::OwnedFd;
use rustix::fs::{AtFlags, Mode, OFlags, StatxFlags, openat, statat, statx, unlinkat};
use rustix::io::Errno;
use rustix::path::Arg;
use std::io;
use std::time::SystemTime;

/// The start of the marker's name, which ends with the boot ID.
pub(super) const MARKER_PREFIX: &str = "boot_";

fn build_marker_name() -> Sys<String> {
    let boot = boot_id().map_err(|err| to_errno(&err))?;
    Ok(format!("{MARKER_PREFIX}{boot}"))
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

/// The two times of the current boot, which differ if the clock has been stepped since.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BootTime {
    /// The present time minus the uptime.
    pub by_present_clock: SystemTime,
    /// The time that the clock showed then.
    pub by_initial_clock: SystemTime,
}

impl BootTime {
    pub fn read() -> io::Result<BootTime> {
        Ok(BootTime {
            by_present_clock: read_boot_time()?,
            by_initial_clock: read_clock_at_boot()?,
        })
    }

    /// Returns the earliest change time that a file can have received in this boot.
    pub fn earliest(&self) -> Timestamp {
        self.by_present_clock.min(self.by_initial_clock).into()
    }

    /// Returns the periods that contain the change times from the boot until `now`.
    pub fn list_periods(&self, now: Timestamp) -> Vec<Span> {
        let mut periods = vec![Span {
            after: self.earliest(),
            before: now,
        }];

        // After a step back, the earlier changes appear to be in the future.
        if let Ok(step) = self.by_initial_clock.duration_since(self.by_present_clock)
            && step > KERNEL_STARTUP_TIME
        {
            periods.push(Span {
                after: self.by_initial_clock.into(),
                before: (SystemTime::now() + step).into(),
            });
        }
        periods
    }
}

/// Returns the time of the boot if the directory may have been writable since then, and no engine
/// has run on it. `stopped` is the time of a recorded clean stop. Call it before the activity log
/// is opened.
pub(super) fn find_unprotected_boot(
    meta_dir: &OwnedFd,
    stopped: Option<Timestamp>,
) -> Sys<Option<BootTime>> {
    match statat(meta_dir, build_marker_name()?, AtFlags::SYMLINK_NOFOLLOW) {
        Ok(_) => return Ok(None),
        Err(Errno::NOENT) => {}
        Err(err) => return Err(err),
    }
    // A new replica has no log.
    let Some(log_written) = read_last_write(meta_dir, activity_log::FILE_NAME)? else {
        return Ok(None);
    };

    // An engine of version 0.1.0 writes the log, but no marker. After a power cut, a clock that is
    // behind can make an earlier boot's log look the same, but that boot has left its marker.
    let boot = BootTime::read().map_err(|err| to_errno(&err))?;
    let start = Timestamp::from(boot.by_present_clock);
    let uptime = start..=Timestamp::from(SystemTime::now());
    let has_old_engine_run = uptime.contains(&log_written) && !has_marker_before(meta_dir, start)?;
    if has_old_engine_run || stopped.is_some_and(|time| uptime.contains(&time)) {
        return Ok(None);
    }

    // Without a scan, an empty replica counts as modified as a whole, whenever it was emptied.
    let names = list_names(open_directory(meta_dir, c"..")?)?;
    if !contains_application_data(names.iter().map(|name| name.as_bytes())) {
        return Ok(None);
    }
    Ok(Some(boot))
}

/// Returns true if the marker of any boot was created before `time`.
fn has_marker_before(meta_dir: &OwnedFd, time: Timestamp) -> Sys<bool> {
    for name in list_names(meta_dir)? {
        if name.as_bytes().starts_with(MARKER_PREFIX.as_bytes())
            && read_last_write(meta_dir, &name)?.is_some_and(|written| written < time)
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the time at which the file `name` was last created or written, or `None` if there is
/// none. Its ctime would also follow a `chmod -R` of the directory.
fn read_last_write(meta_dir: &OwnedFd, name: impl Arg) -> Sys<Option<Timestamp>> {
    let wanted = StatxFlags::MTIME | StatxFlags::BTIME;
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

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn periods_contain_the_changes_from_before_and_after_a_step_of_the_clock() {
        const UPTIME: Duration = Duration::from_secs(100);
        const STEP: Duration = Duration::from_secs(3600);
        let now = SystemTime::now();
        let by_present_clock = now - UPTIME;

        for by_initial_clock in [by_present_clock - STEP, by_present_clock + STEP] {
            let boot = BootTime {
                by_present_clock,
                by_initial_clock,
            };
            let periods = boot.list_periods(now.into());
            let is_covered = |time: SystemTime| periods.iter().any(|it| it.contains(time.into()));

            assert!(is_covered(by_initial_clock + UPTIME / 2));
            assert!(is_covered(by_present_clock + UPTIME / 2));
            assert!(!is_covered(now + UPTIME));
        }
    }
}
