//! Finds the IDs that own a module's files.
//!
//! The search runs in a process of its own. A failover can kill that like any other user of the
//! directories, whereas it would have to wait for a thread of the daemon.

use super::ScanError;
use crate::hosts::limits;
use crate::io_queue::IoQueue;
use crate::module::audit::sanitize;
use crate::module::process::CommandSpec;
use cluster_config::accounts::{Account, AccountKind};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

/// Prints each ID once. The last line shows that `find` has completed.
const SCRIPT: &str = r#"{
    ionice -c 3 nice -n 19 find "$@" -xdev -ignore_readdir_race -name .understudy -prune \
        -o -printf 'user %U\ngroup %G\n' && echo complete
} | awk '!seen[$0]++; $0 == "complete" { is_complete = 1 } END { exit !is_complete }'"#;

type OwnerIds = BTreeSet<(AccountKind, u32)>;

/// The reason for a search. If it changes, the search is repeated at once.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SearchRequest {
    pub directories: Vec<PathBuf>,
    /// The accounts whose IDs mean something else on the other node.
    pub conflicts: Vec<Account>,
}

#[derive(Default)]
struct ModuleSearch {
    request: SearchRequest,
    /// `None` while a search is queued or running.
    next_at: Option<Instant>,
    ids: OwnerIds,
    /// The errors since the last success. A single one is normal in a change of the role.
    errors: Vec<String>,
}

type Searches = Mutex<BTreeMap<String, ModuleSearch>>;

/// Searches the files of one module after another, and keeps the results.
pub struct OwnerSearch {
    searches: Arc<Searches>,
    queue: IoQueue<(String, SearchRequest)>,
}

impl Default for OwnerSearch {
    fn default() -> OwnerSearch {
        let searches = Arc::<Searches>::default();
        let shared = searches.clone();
        let search = move |(module, request): (String, SearchRequest), _| {
            run_search(&shared, &module, &request);
        };
        OwnerSearch {
            searches,
            queue: IoQueue::new(cluster_config::limits::MAX_MODULES, search),
        }
    }
}

impl OwnerSearch {
    /// Starts a search if one is due. A request without directories or conflicts ends the searches.
    pub fn follow(&self, module: &str, request: SearchRequest) {
        let mut searches = self.searches.lock();
        if request.directories.is_empty() || request.conflicts.is_empty() {
            searches.remove(module);
            return;
        }

        let search = searches.entry(module.to_owned()).or_default();
        let is_due = search.next_at.is_some_and(|at| at <= Instant::now());
        if is_due || search.request != request {
            search.next_at = None;
            search.request.clone_from(&request);
            self.queue.push((module.to_owned(), request));
        }
    }

    /// Returns the result of the last search that has succeeded.
    pub fn list_ids(&self, module: &str) -> OwnerIds {
        let searches = self.searches.lock();
        let search = searches.get(module);
        search.map(|search| search.ids.clone()).unwrap_or_default()
    }

    /// Returns the last error if the search has failed repeatedly.
    pub fn find_lasting_error(&self, module: &str) -> Option<String> {
        self.searches.lock().get(module)?.errors.get(1).cloned()
    }
}

fn run_search(searches: &Searches, module: &str, request: &SearchRequest) {
    let is_wanted = |search: &ModuleSearch| search.request == *request;
    if !searches.lock().get(module).is_some_and(is_wanted) {
        return;
    }
    let began = Instant::now();
    let result = find_owner_ids(&request.directories);

    let mut searches = searches.lock();
    let module_count = searches.len() as u32;
    let Some(search) = searches.get_mut(module).filter(|search| is_wanted(search)) else {
        return;
    };
    let mut pause = began.elapsed() * limits::PAUSE_FACTOR * module_count;
    match result {
        Ok(ids) => {
            search.ids = ids;
            search.errors.clear();
            pause = pause.max(limits::MIN_OWNER_SEARCH_PAUSE);
        }
        Err(err) => {
            search.errors.truncate(1);
            search.errors.push(err.to_string());
        }
    }
    search.next_at = Some(Instant::now() + pause);
}

fn find_owner_ids(directories: &[PathBuf]) -> Result<OwnerIds, ScanError> {
    let mut command = CommandSpec::new(["/bin/sh", "-c", SCRIPT, "sh"]);
    command.command.extend(directories.iter().map(Into::into));
    let timeout = limits::OWNER_SEARCH_TIMEOUT;
    let output = command
        .run_with_output_limit(None, timeout, limits::MAX_LISTING_BYTES)?
        .require_success("the search for the owners of the files", timeout)?;

    parse_owner_ids(&output)
}

fn parse_owner_ids(output: &str) -> Result<OwnerIds, ScanError> {
    let reject = |line: &str| ScanError::UnexpectedOutput("find", sanitize(line));
    let Some(listing) = output.trim_end().strip_suffix("complete") else {
        return Err(reject(output.lines().last().unwrap_or_default()));
    };

    let parse = |line| parse_owner_id(line).ok_or_else(|| reject(line));
    listing.lines().map(parse).collect()
}

fn parse_owner_id(line: &str) -> Option<(AccountKind, u32)> {
    match line.split_once(' ')? {
        ("user", id) => Some((AccountKind::User, id.parse().ok()?)),
        ("group", id) => Some((AccountKind::Group, id.parse().ok()?)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt;

    #[test]
    fn owners_are_listed_and_an_incomplete_search_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let metadata = dir.path().metadata().unwrap();
        let expected = [
            (AccountKind::Group, metadata.gid()),
            (AccountKind::User, metadata.uid()),
        ];
        let found = find_owner_ids(&[dir.path().to_owned()]).unwrap();
        assert_eq!(found, BTreeSet::from(expected));

        let directories = [dir.path().to_owned(), dir.path().join("missing")];
        assert!(find_owner_ids(&directories).is_err());
    }

    #[test]
    fn unexpected_output_is_an_error() {
        assert_eq!(parse_owner_ids("user 5\ncomplete\n").unwrap().len(), 1);
        for output in ["", "user 5\n", "user x\ncomplete\n", "warning\ncomplete\n"] {
            assert!(parse_owner_ids(output).is_err(), "{output}");
        }
    }
}
