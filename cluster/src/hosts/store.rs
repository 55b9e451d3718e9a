//! Keeps the records of all pairs in `hosts.json`. Its users never wait for the disk.

use crate::io_queue::IoQueue;
use crate::state_file;
use cluster_api::hosts::DifferenceRecord;
use fsrepl::os::durable::replace_file;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

const FILE_NAME: &str = "hosts.json";
const SCHEMA: u32 = 1;
/// The time for which a command waits until the records are on disk.
const SAVE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Serialize, Deserialize)]
struct LedgerFile {
    schema: u32,
    /// The records about each other node, by its name.
    peers: BTreeMap<String, Vec<DifferenceRecord>>,
}

pub struct LedgerStore {
    file: Mutex<LedgerFile>,
    /// True if the file was unusable. No pair then counts as new, which would accept everything.
    is_damaged: bool,
    writer: IoQueue<LedgerFile>,
}

impl LedgerStore {
    pub fn load(state: &Path) -> LedgerStore {
        let path = state.join(FILE_NAME);
        let empty = LedgerFile {
            schema: SCHEMA,
            peers: BTreeMap::new(),
        };
        let file = match state_file::read(&path) {
            Ok(None) => Some(empty.clone()),
            Ok(Some(bytes)) => serde_json::from_slice::<LedgerFile>(&bytes).ok(),
            Err(_) => None,
        };
        let file = file.filter(|file| file.schema == SCHEMA);
        if file.is_none() {
            tracing::warn!("cannot use {FILE_NAME}; the other nodes' records replace it");
        }

        let write = move |file: LedgerFile, _| {
            let text = serde_json::json!(file).to_string();
            if let Err(err) = replace_file(&path, text.as_bytes()) {
                tracing::error!(%err, "failed to save {}; check its disk", path.display());
            }
        };
        LedgerStore {
            is_damaged: file.is_none(),
            file: Mutex::new(file.unwrap_or(empty)),
            writer: IoQueue::new(1, write),
        }
    }

    /// Returns `None` if this node has never been compared with `peer`.
    pub fn list_records(&self, peer: &str) -> Option<Vec<DifferenceRecord>> {
        self.find(&self.file.lock(), peer).map(<[_]>::to_vec)
    }

    fn find<'a>(&self, file: &'a LedgerFile, peer: &str) -> Option<&'a [DifferenceRecord]> {
        let records = file.peers.get(peer).map(Vec::as_slice);
        records.or(self.is_damaged.then_some(&[]))
    }

    /// Replaces the records about `peer` by the result of `change`. `None` removes them.
    pub fn update(
        &self,
        peer: &str,
        change: impl FnOnce(Option<&[DifferenceRecord]>) -> Option<Vec<DifferenceRecord>>,
    ) {
        let mut file = self.file.lock();
        let records = change(self.find(&file, peer));
        if records.as_ref() == file.peers.get(peer) {
            return;
        }
        match records {
            Some(records) => file.peers.insert(peer.to_owned(), records),
            None => file.peers.remove(peer),
        };
        self.writer.push(file.clone());
    }

    /// Waits, for a limited time, until the records are on disk.
    pub fn flush(&self) {
        self.writer.flush(SAVE_TIMEOUT);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster_api::hosts::{Standing, Subject};

    const SAMPLE: &str = r#"{"peers":{"b":[{"fingerprint":"01","standing":"accepted",
        "subject":{"file":"/etc/a"}}]},"schema":1}"#;

    #[test]
    fn stored_records_survive_a_restart_and_damage_is_no_first_comparison() {
        let state = tempfile::tempdir().unwrap();
        let load = || LedgerStore::load(state.path());
        assert_eq!(load().list_records("b"), None);

        std::fs::write(state.path().join(FILE_NAME), SAMPLE).unwrap();
        let store = load();
        let records = store.list_records("b").unwrap();
        assert_eq!(records[0].subject, Subject::File("/etc/a".into()));
        assert_eq!(records[0].standing, Standing::Accepted);

        store.update("c", |_| Some(records.clone()));
        assert!(store.writer.flush(Duration::from_secs(600)));
        assert_eq!(load().list_records("c"), Some(records));

        std::fs::write(state.path().join(FILE_NAME), &SAMPLE[..20]).unwrap();
        assert_eq!(load().list_records("b"), Some(Vec::new()));
    }
}
