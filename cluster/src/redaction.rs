//! Masks the configuration's secrets in responses and logs that leave the node (ADR 89).
//!
//! The daemon stores messages and script output unchanged, so root sees them in full.

use cluster_config::secrets::{SecretSources, Secrets};
use fsrepl_types::report::Failure;
use parking_lot::Mutex;
use serde_json::Value;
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
        if known.0 != sources {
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
    match value {
        Value::String(text) if text.contains(' ') => *text = secrets.mask(text),
        Value::Array(items) => items.iter_mut().for_each(|item| mask_json(secrets, item)),
        Value::Object(fields) => {
            for (key, field) in fields {
                match field {
                    Value::String(text) if OUTPUT_KEYS.contains(&key.as_str()) => {
                        *text = secrets.mask(text);
                    }
                    other => mask_json(secrets, other),
                }
            }
        }
        _ => {}
    }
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
