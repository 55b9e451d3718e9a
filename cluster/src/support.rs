//! Collects the files of a node's support bundle, for the daemon and for `understudy support`.
//!
//! It reads only the node's directories, so it works without a daemon and includes modules that
//! failed to load. The result contains no secrets: configuration values are included only if they
//! are on an allowlist, and all others are masked in the logs. If some secrets cannot be read, all
//! logs and messages are omitted.

use crate::redaction::{edit_messages, mask_json, mask_log};
use cluster_api::TextFile;
use cluster_config::secrets::{REMOVED, SecretSources, Secrets, redact_config};
use serde_json::Value;
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

/// The maximum number of bytes taken from the end of one file.
const MAX_TAIL_BYTES: u64 = 1 << 20;
/// The maximum number of logs that are collected from one directory.
const MAX_FILES: usize = 1024;
/// The system files that are included.
const SYSTEM_FILES: [&str; 5] = [
    "/proc/version",
    "/proc/mounts",
    "/proc/meminfo",
    "/proc/loadavg",
    "/proc/uptime",
];

/// Returns the redacted configuration, the ends of the logs, and the system files of the node with
/// these directories. The logs and system files share `max_total_bytes` equally.
pub fn collect_files(
    config: &Path,
    state: &Path,
    run: &Path,
    max_total_bytes: u64,
    secrets: &Secrets,
) -> Vec<TextFile> {
    let mut files = Vec::new();
    for (name, text) in SecretSources::read(config).settings {
        let text = redact_config(&text);
        files.push(TextFile { name, text });
    }
    let mut tails = Vec::new();
    for (module, path) in list_by_suffix(&state.join("log"), ".log") {
        tails.push((format!("log/{module}.log"), path));
    }
    for (engine, path) in list_by_suffix(run, ".engine.log") {
        tails.push((format!("engine/{engine}.log"), path));
    }
    let history = list_by_suffix(&state.join("log"), ".jsonl").into_iter();
    tails.extend(history.map(|(name, path)| (format!("log/{name}.jsonl"), path)));
    tails.extend(SYSTEM_FILES.map(|path| (path.trim_start_matches('/').to_owned(), path.into())));
    let max_bytes = (max_total_bytes / tails.len() as u64).min(MAX_TAIL_BYTES);
    files.extend(tails.into_iter().map(|(name, path)| TextFile {
        name,
        text: match (read_tail(&path, max_bytes), &secrets.unreadable) {
            (_, Some(file)) => format!("omitted: cannot read the secrets in {}", file.display()),
            (Ok(text), None) => mask_log(secrets, &text),
            (Err(err), None) => format!("cannot be read: {err}"),
        },
    }));
    files
}

/// Returns a file with the JSON `value`, in which `secrets` are masked.
pub fn build_json_file(name: &str, mut value: Value, secrets: &Secrets) -> TextFile {
    match secrets.unreadable {
        Some(_) => edit_messages(&mut value, &|_| REMOVED.to_owned()),
        None => mask_json(secrets, &mut value),
    }
    TextFile {
        name: name.to_owned(),
        text: format!("{value:#}"),
    }
}

/// Returns the entries of `directory` whose names end with `suffix`, sorted, each as its name
/// without the suffix and its path.
fn list_by_suffix(directory: &Path, suffix: &str) -> Vec<(String, PathBuf)> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let mut found: Vec<_> = entries
        .filter_map(|entry| {
            let stem = entry.file_name().to_str()?.strip_suffix(suffix)?.to_owned();
            Some((stem, entry.path()))
        })
        .take(MAX_FILES)
        .collect();
    found.sort();
    found
}

/// Returns the end of a file. Files in `/proc` report no size, so they are read from the start.
fn read_tail(path: &Path, max_bytes: u64) -> io::Result<String> {
    let mut file = File::open(path)?;
    let size = file.metadata()?.len();
    if size > max_bytes {
        file.seek(SeekFrom::Start(size - max_bytes))?;
    }
    let mut bytes = Vec::new();
    file.take(max_bytes).read_to_end(&mut bytes)?;
    if size > max_bytes {
        // The rest of a secret that was cut in two would not be recognised, so drop the first line.
        let end = bytes.iter().position(|byte| *byte == b'\n');
        bytes.drain(..end.map_or(bytes.len(), |at| at + 1));
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn collects_redacted_configuration_and_bounded_log_tails() {
        let dir = tempfile::tempdir().unwrap();
        let log = "x".repeat(1000) + "\n{\"reason\":\"hunter2\"}\nhunter2 is in the last line";
        for (name, text) in [
            ("config/cluster.toml", "schema = 1"),
            ("config/cluster.key", "hunter2"),
            (
                "config/modules/db/module.toml",
                "[variables]\nPASS = \"hunter2\"",
            ),
            ("state/log/db.log", &log),
            ("run/db.engine.log", &log),
            ("run/db.engine.json", "hunter2"),
        ] {
            let path = dir.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        let [config, state, run] = ["config", "state", "run"].map(|name| dir.path().join(name));
        let secrets = SecretSources::read(&config).extract_secrets();
        let files = collect_files(&config, &state, &run, 700, &secrets);
        let names: Vec<&str> = files.iter().map(|file| file.name.as_str()).collect();
        assert_eq!(
            names[..5],
            [
                "cluster.toml",
                "modules/db/module.toml",
                "log/db.log",
                "engine/db.log",
                "proc/version"
            ]
        );
        assert!(files.iter().all(|file| !file.text.contains("hunter2")));
        assert!(files[2].text.ends_with("last line") && files[3].text.ends_with("last line"));
        assert!(files[2..].iter().map(|file| file.text.len()).sum::<usize>() <= 700);
    }

    /// Regression test: such secrets stayed in the logs.
    #[test]
    fn text_is_omitted_while_secrets_are_unreadable() {
        for name in ["cluster.toml", "modules/db/module.toml", "modules/db/.env"] {
            let temp = tempfile::tempdir().unwrap();
            let dir = temp.path();
            fs::create_dir_all(dir.join("modules/db")).unwrap();
            fs::write(dir.join(name), b"KEY='hunter2' # \xff").unwrap();
            fs::write(dir.join("db.engine.log"), "hunter2 was rejected").unwrap();
            let store = crate::redaction::SecretStore::new(dir);
            let secrets = store.refresh();
            let mut files = collect_files(dir, dir, dir, 700, &secrets);
            files.push(build_json_file("status", "with hunter2".into(), &secrets));
            assert!(files.iter().all(|file| !file.text.contains("hunter2")));
            assert!(files[0].text.ends_with(name), "{}", files[0].text);
            fs::remove_file(dir.join(name)).unwrap();
            assert_eq!(store.refresh().unreadable, None);
        }
    }
}
