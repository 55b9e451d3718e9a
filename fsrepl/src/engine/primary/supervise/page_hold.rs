//! Holds back the next resync while it would skip the same unreadable pages as the last one.
//!
//! Each attempt would add the application's writes to the secondary's snapshot, until that last
//! consistent copy is abandoned. The hold ends when the pages are readable or gone, or when an
//! operator accepts the secondary's versions.

use super::PrimaryShared;
use crate::engine::control::api::UnreadableRange;
use crate::id::ObjectId;
use crate::limits::PAGE_BYTES;
use crate::resync::{PeerVersion, UnreadablePages, read_buffered_page};
use fsrepl_types::report::EngineReason;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering::SeqCst;

/// Unreadable pages, by the index of their directory. No directory has an empty entry.
pub(super) type PagesByDirectory = BTreeMap<usize, UnreadablePages>;

/// The pages that the last resync has skipped.
#[derive(Default)]
pub(crate) struct PageHold {
    /// The pages that prevent another attempt.
    blocking: PagesByDirectory,
    /// The pages for which the next attempt takes the secondary's version. No later one does,
    /// because the application may have written them again by then.
    accepted: PagesByDirectory,
}

impl PageHold {
    /// Returns the number of blocking pages in the `selected` directories.
    pub(crate) fn count_blocking(&self, selected: &[usize]) -> usize {
        let pages = selected.iter().filter_map(|index| self.blocking.get(index));
        pages.map(UnreadablePages::len).sum()
    }

    pub(crate) fn is_blocking(&self) -> bool {
        !self.blocking.is_empty()
    }

    /// Permits another attempt.
    pub(crate) fn release(&mut self) {
        self.blocking.clear();
    }

    /// Ends the hold for an attempt, and returns the pages that are accepted for it.
    pub(super) fn begin_attempt(&mut self) -> PagesByDirectory {
        std::mem::take(self).accepted
    }

    /// Returns the blocking pages of the `selected` directories. Unless there are none or this is a
    /// `dry_run`, it also accepts them and permits another attempt.
    fn accept(&mut self, selected: &[usize], dry_run: bool) -> PagesByDirectory {
        let mut pages = self.blocking.clone();
        pages.retain(|index, _| selected.contains(index));
        if !dry_run && !pages.is_empty() {
            self.accepted.clone_from(&pages);
            self.release();
        }
        pages
    }
}

/// Consecutive pages of one file with the same kind of version on the secondary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PageRun {
    directory: usize,
    id: ObjectId,
    offset: u64,
    length: u64,
    version: PeerVersion,
}

fn list_runs(pages: &PagesByDirectory) -> Vec<PageRun> {
    let mut runs: Vec<PageRun> = Vec::new();
    for (&directory, pages) in pages {
        for (&(id, offset), &version) in pages {
            match runs.last_mut() {
                Some(last)
                    if (last.directory, last.id, last.version) == (directory, id, version)
                        && last.offset + last.length == offset =>
                {
                    last.length += PAGE_BYTES
                }
                _ => runs.push(PageRun {
                    directory,
                    id,
                    offset,
                    length: PAGE_BYTES,
                    version,
                }),
            }
        }
    }
    runs
}

/// Returns the reason for the status of the replica `name`, whose resync has skipped the run
/// `first` and the `others`. It has no path, because it also reaches viewers.
fn describe_runs(name: &str, first: &PageRun, others: &[PageRun]) -> String {
    let name = shlex::try_quote(name).unwrap_or("NAME".into());
    let command = format!("understudy resync {name} --accept peer-pages");
    let mut reason = format!(
        "the primary's disk cannot read {} bytes at offset {} of the file with ID {}, and {}",
        first.length,
        first.offset,
        first.id,
        first.version.describe()
    );
    if !others.is_empty() {
        reason += &format!(
            "; `{command} --dry-run` lists all {} unreadable ranges",
            others.len() + 1
        );
    }

    let mut runs = others.iter().chain([first]);
    if runs.all(|run| run.version == PeerVersion::Unreadable) {
        format!("{reason}; everything else was copied; restore or remove the file")
    } else {
        format!("{reason}; everything else was copied; `{command}` takes the secondary's version")
    }
}

impl PrimaryShared {
    /// Ends the session of a resync that has `skipped` pages, and holds back the next one. Returns
    /// the file that the status names.
    pub(super) fn hold_resync(
        &self,
        mut skipped: PagesByDirectory,
        accepted: &PagesByDirectory,
    ) -> Option<ObjectId> {
        // If a rewrite has not cured a page, the next attempt needs its acceptance again. Each
        // command of the operator adds a bounded number of pages.
        for (&directory, pages) in accepted {
            for (&page, &version) in pages {
                if self.is_unreadable(directory, page) {
                    let pages = skipped.entry(directory).or_default();
                    pages.entry(page).or_insert(version);
                }
            }
        }

        let runs = list_runs(&skipped);
        let (first, others) = runs.split_first()?;
        self.resync_directory.store(first.directory, SeqCst);
        self.page_hold.lock().blocking = skipped;
        let reason = describe_runs(&self.options.name, first, others);
        self.primary
            .disconnect_peer(reason, EngineReason::ResyncFailed);
        Some(first.id)
    }

    /// Returns true if a resync would skip one of the same pages again.
    pub(super) fn is_resync_held(&self) -> bool {
        let blocking = self.page_hold.lock().blocking.clone();
        blocking.iter().any(|(&directory, pages)| {
            pages
                .keys()
                .any(|&page| self.is_unreadable(directory, page))
        })
    }

    fn is_unreadable(&self, directory: usize, (id, offset): (ObjectId, u64)) -> bool {
        let dir = &self.directories[directory].replicated_dir;
        let file = dir.objects.open_for_reading(id);
        let page = file.and_then(|file| read_buffered_page(&file, offset));
        !dir.is_unreplicated(id) && page == Ok(None)
    }

    /// Starts a resync that takes the secondary's version of the blocking pages of the `selected`
    /// directories, and returns them. A `dry_run` only returns them.
    pub(crate) fn accept_peer_pages(
        &self,
        selected: &[usize],
        dry_run: bool,
    ) -> Vec<UnreadableRange> {
        let pages = self.page_hold.lock().accept(selected, dry_run);
        let to_range = |run: PageRun| UnreadableRange {
            path: self.resolve_path(run.directory, run.id),
            offset: run.offset,
            length: run.length,
            peer_version: run.version,
        };
        let ranges: Vec<_> = list_runs(&pages).into_iter().map(to_range).collect();

        if !dry_run {
            for range in &ranges {
                tracing::warn!(
                    path = range.path,
                    offset = range.offset,
                    length = range.length,
                    "an operator has accepted the secondary's version of unreadable data"
                );
            }
            self.retry.set();
        }
        ranges
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use PeerVersion::{Uncertain, Unreadable, Zeros};

    fn build_pages(pages: &[(usize, u64, u64, PeerVersion)]) -> PagesByDirectory {
        let mut all = PagesByDirectory::new();
        for &(directory, id, number, version) in pages {
            let page = (ObjectId(id), number * PAGE_BYTES);
            all.entry(directory).or_default().insert(page, version);
        }
        all
    }

    #[test]
    fn acceptance_covers_the_selected_directories_for_one_attempt() {
        let mut hold = PageHold {
            blocking: build_pages(&[(0, 20, 1, Uncertain), (1, 20, 1, Zeros)]),
            ..PageHold::default()
        };
        let selected = build_pages(&[(1, 20, 1, Zeros)]);
        assert_eq!(hold.accept(&[1], true), selected);
        assert!(hold.accept(&[2], false).is_empty());
        assert_eq!(hold.count_blocking(&[0, 1]), 2);

        assert_eq!(hold.accept(&[1], false), selected);
        assert_eq!(hold.count_blocking(&[0, 1]), 0);
        assert_eq!(hold.begin_attempt(), selected);
        assert!(hold.begin_attempt().is_empty());
    }

    #[test]
    fn only_adjacent_pages_of_one_file_and_version_form_a_run() {
        let runs = list_runs(&build_pages(&[
            (0, 20, 1, Uncertain),
            (0, 20, 2, Uncertain),
            (0, 20, 3, Zeros),
            (0, 20, 5, Zeros),
            (0, 21, 6, Zeros),
            (1, 21, 7, Zeros),
        ]));
        let lengths: Vec<_> = runs.iter().map(|run| run.length / PAGE_BYTES).collect();
        assert_eq!(lengths, [2, 1, 1, 1, 1]);
    }

    #[test]
    fn status_offers_the_command_only_if_the_secondary_has_a_version() {
        let describe = |version| {
            let runs = list_runs(&build_pages(&[(0, 20, 1, version)]));
            describe_runs("/srv/my data", &runs[0], &[])
        };
        let command = "`understudy resync '/srv/my data' --accept peer-pages`";
        assert!(describe(Uncertain).contains(command));
        assert!(!describe(Unreadable).contains("--accept"));
    }
}
