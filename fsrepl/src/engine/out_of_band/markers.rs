//! Durable records about the periods in which no engine was running, so that the directory could be
//! modified without replication.
//!
//! A marker is an empty file in `.understudy` whose name contains the period, so it needs no data
//! block on a full disk. The names are described in `docs/internals/formats.md`.

use crate::id::Timestamp;
use crate::objects::trees::list_names;
use crate::os::reserve::retry_with_reserve;
use crate::os::sys::Sys;
use rustix::fd::OwnedFd;
use rustix::fs::{AtFlags, Mode, OFlags, fsync, openat, unlinkat};
use rustix::io::Errno;

/// A period between two times of the file system's clock. Both ends are excluded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    pub(crate) after: Timestamp,
    pub(crate) before: Timestamp,
}

impl Span {
    pub(crate) fn contains(&self, time: Timestamp) -> bool {
        self.after < time && time < self.before
    }
}

/// The fact that a marker records about its period.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Marker {
    /// The scan for modifications in this period has not been completed.
    Unscanned,
    /// The tree was modified out of band in this period. Before this node resynchronises its peer,
    /// the peer must save its own versions as a conflict copy.
    Modified,
}

impl Marker {
    fn prefix(self) -> &'static str {
        match self {
            Marker::Unscanned => "unscanned_",
            Marker::Modified => "modified_",
        }
    }

    pub(crate) fn file_name(self, Span { after, before }: Span) -> String {
        let stamp = |time: Timestamp| format!("{}.{:09}", time.sec, time.nsec);
        format!("{}{}_{}", self.prefix(), stamp(after), stamp(before))
    }

    pub(super) fn parse_file_name(self, name: &str) -> Option<Span> {
        let stamp = |text: &str| {
            let (sec, nsec) = text.split_once('.')?;
            Some(Timestamp {
                sec: sec.parse().ok()?,
                nsec: nsec.parse().ok()?,
            })
        };
        let (after, before) = name.strip_prefix(self.prefix())?.split_once('_')?;
        Some(Span {
            after: stamp(after)?,
            before: stamp(before)?,
        })
    }

    /// Returns the time periods for which a marker file of this kind exists.
    pub(crate) fn list_marked_periods(self, meta_dir: &OwnedFd) -> Sys<Vec<Span>> {
        let names = list_names(meta_dir)?;
        let spans = names
            .iter()
            .filter_map(|name| self.parse_file_name(name.to_str().ok()?));
        Ok(spans.collect())
    }

    /// Durably creates a marker file of this kind for each time period in `spans`.
    pub(crate) fn create_for_periods(self, meta_dir: &OwnedFd, spans: &[Span]) -> Sys<()> {
        let flags = OFlags::CREATE | OFlags::WRONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        for span in spans {
            crate::faults::inject_disk_fault_at("marker-create")?;
            let name = self.file_name(*span);
            let create = || openat(meta_dir, &name, flags, Mode::RUSR | Mode::WUSR);
            fsync(retry_with_reserve(meta_dir, create)?)?;
        }
        fsync(meta_dir)
    }

    /// Removes the marker files of this kind for the time periods in `spans`. A failure is only
    /// logged, because a leftover marker costs at most another scan or another conflict copy.
    pub(crate) fn remove_for_periods(self, meta_dir: &OwnedFd, spans: &[Span]) {
        for span in spans {
            let name = self.file_name(*span);
            let removed = crate::faults::inject_disk_fault_at("marker-remove")
                .and_then(|()| unlinkat(meta_dir, &name, AtFlags::empty()));
            match removed {
                Ok(()) | Err(Errno::NOENT) => {}
                Err(err) => {
                    tracing::warn!(
                        %err,
                        name,
                        "failed to remove a marker file of the scan for out-of-band modifications"
                    )
                }
            }
        }
    }
}
