//! Masks the configuration's secrets in every output, and hides the names of replicated files from
//! viewers.
//!
//! A program's output is masked when it becomes part of a message, so no log, record or peer
//! receives a secret. Notifications, the console and support bundles are masked again as a whole,
//! because they also contain messages from other nodes and from earlier versions.
//!
//! The secrets belong to the process, like its log: the daemon, the engines and the workers all
//! quote programs.

use crate::io_queue::IoQueue;
use cluster_api::quote::hide_quoted_output;
use cluster_api::status::ClusterStatus;
use cluster_config::push::find_previous_dir;
use cluster_config::secrets::{SecretSources, Secrets};
use fsrepl_types::report::Failure;
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::Duration;

/// The number of patterns above which those of earlier configurations are forgotten.
const MAX_REMEMBERED_SECRETS: usize = 16 * 1024;

/// The JSON keys whose text may consist of nothing but a program's output.
const OUTPUT_KEYS: [&str; 4] = ["output", "application_output", "reason", "error"];

/// The time for which [`try_refresh_secrets`] waits.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(500);

static STORE: OnceLock<SecretStore> = OnceLock::new();

/// Selects the configuration directory whose secrets this process masks. It is not read before
/// [`refresh_secrets`]. Only the first call has an effect.
pub fn set_config_dir(dir: &Path) {
    STORE.get_or_init(|| SecretStore::new(dir));
}

/// Rereads the configuration files, and returns all known secrets.
pub fn refresh_secrets() -> Arc<Secrets> {
    STORE.get().map(SecretStore::refresh).unwrap_or_default()
}

/// Like [`refresh_secrets`], but waits only briefly, for callers on which a failover depends. A
/// file may be on a hung disk, or be a link into a suspended mount.
pub(crate) fn try_refresh_secrets() {
    static REFRESHES: LazyLock<IoQueue<()>> =
        LazyLock::new(|| IoQueue::new(1, |(), _| drop(refresh_secrets())));

    REFRESHES.push(());
    REFRESHES.flush(REFRESH_TIMEOUT);
}

/// Returns `text` without the secrets that were known at the last [`refresh_secrets`]. It performs
/// no I/O, and does not wait for a refresh.
pub fn mask(text: &str) -> String {
    let secrets = STORE.get().map(|store| store.known.lock().clone());
    secrets.unwrap_or_default().mask(text)
}

/// The secrets of a configuration directory. It remembers those that were removed from the files,
/// because running modules and the logs may still have them.
pub(crate) struct SecretStore {
    dir: PathBuf,
    /// The files at the last refresh, or `None` before the first. It is locked during I/O.
    sources: Mutex<Option<SecretSources>>,
    known: Mutex<Arc<Secrets>>,
}

impl SecretStore {
    pub(crate) fn new(dir: &Path) -> SecretStore {
        SecretStore {
            dir: std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned()),
            sources: Mutex::default(),
            known: Mutex::default(),
        }
    }

    /// Rereads the configuration files, and returns all known secrets. The first call also reads
    /// the backup from the last push.
    pub(crate) fn refresh(&self) -> Arc<Secrets> {
        let current = SecretSources::read(&self.dir);

        let mut sources = self.sources.lock();
        if sources.is_none() {
            self.add(&SecretSources::read(&find_previous_dir(&self.dir)));
        }
        let was_incomplete = self.known.lock().unreadable.is_some();
        if was_incomplete || sources.as_ref() != Some(&current) {
            self.add(&current);
            *sources = Some(current);
        }
        self.known.lock().clone()
    }

    fn add(&self, sources: &SecretSources) {
        let mut secrets = sources.extract_secrets();
        let mut known = self.known.lock();
        secrets.merge(&known, MAX_REMEMBERED_SECRETS);
        *known = Arc::new(secrets);
    }
}

/// Masks the messages in `value`. Other strings without a space are names, codes and times, which
/// clients must be able to parse even if a secret happens to match.
pub fn mask_json(secrets: &Secrets, value: &mut Value) {
    edit_messages(value, &|text| secrets.mask(text));
}

/// Replaces each string in `value` that may quote a program.
pub(crate) fn edit_messages(value: &mut Value, edit: &impl Fn(&str) -> String) {
    match value {
        Value::String(text) if text.contains(' ') => *text = edit(text),
        Value::Array(items) => items.iter_mut().for_each(|item| edit_messages(item, edit)),
        Value::Object(fields) => {
            for (key, field) in fields {
                match field {
                    Value::String(text) if OUTPUT_KEYS.contains(&key.as_str()) => {
                        *text = edit(text);
                    }
                    other => edit_messages(other, edit),
                }
            }
        }
        _ => {}
    }
}

/// Returns `status` as JSON, without the output of the applications and of their check scripts.
pub fn hide_program_output(mut status: ClusterStatus) -> Value {
    for module in &mut status.modules {
        let nodes = module.nodes.iter_mut().map(|node| &mut node.last_reported);
        for state in nodes.chain([&mut module.local]) {
            state.application_output = None;
        }
    }
    let mut value = json!(status);
    edit_messages(&mut value, &hide_quoted_output);
    value
}

/// Masks the texts of `failure`, which may quote a fence agent or a script.
pub fn mask_failure(secrets: &Secrets, failure: Failure) -> Failure {
    Failure {
        operation: secrets.mask(&failure.operation),
        reason: secrets.mask(&failure.reason),
        hint: secrets.mask(&failure.hint),
        ..failure
    }
}

/// Masks a log whose lines are JSON objects or plain text.
pub fn mask_log(secrets: &Secrets, log: &str) -> String {
    let mask_line = |line: &str| match serde_json::from_str(line) {
        Ok(mut entry @ Value::Object(_)) => {
            mask_json(secrets, &mut entry);
            entry.to_string()
        }
        _ => secrets.mask(line),
    };
    log.split('\n')
        .map(mask_line)
        .collect::<Vec<_>>()
        .join("\n")
}
