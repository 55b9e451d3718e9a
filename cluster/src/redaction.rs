//! Masks the configuration's secrets in responses and logs that leave the node (ADR 89), and hides
//! the names of replicated files from viewers.
//!
//! The daemon stores messages and script output unchanged, so root sees them in full.

use cluster_api::quote::hide_quoted_output;
use cluster_api::status::ClusterStatus;
use cluster_config::secrets::{SecretSources, Secrets};
use fsrepl_types::report::Failure;
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The number of patterns above which those of earlier configurations are forgotten.
const MAX_REMEMBERED_SECRETS: usize = 16 * 1024;

/// The JSON keys whose text may consist of nothing but a program's output.
const OUTPUT_KEYS: [&str; 4] = ["output", "application_output", "reason", "error"];

/// The secrets of a configuration directory. It remembers those that were removed from the files,
/// because running modules and the logs may still have them.
pub struct SecretStore {
    dir: PathBuf,
    known: Mutex<(SecretSources, Arc<Secrets>)>,
}

impl SecretStore {
    /// Reads the secrets of `dir`, and of the backup from the last push.
    pub fn new(dir: &Path) -> SecretStore {
        let canonical = dir.canonicalize().unwrap_or_else(|_| dir.to_owned());
        let mut beside = canonical.into_os_string();
        beside.push(".previous");
        let store = SecretStore {
            dir: dir.to_owned(),
            known: Mutex::default(),
        };
        for dir in [Path::new(&beside), &dir.join(".previous"), dir] {
            store.add_directory(dir);
        }
        store
    }

    /// Rereads the configuration files, and returns all known secrets.
    pub fn refresh(&self) -> Arc<Secrets> {
        self.add_directory(&self.dir)
    }

    fn add_directory(&self, dir: &Path) -> Arc<Secrets> {
        let sources = SecretSources::read(dir);
        let mut known = self.known.lock();
        if known.0 != sources || known.1.unreadable.is_some() {
            let mut secrets = sources.extract_secrets();
            secrets.merge(&known.1, MAX_REMEMBERED_SECRETS);
            *known = (sources, Arc::new(secrets));
        }
        known.1.clone()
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
