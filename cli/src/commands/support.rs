//! `understudy support` writes one file with diagnostic data from all nodes, without secrets. It
//! also works without a daemon, whose failure may be the problem.

use crate::args::{Global, SupportArgs};
use crate::{engine, node, output};
use cluster::api::{Request, SupportBundle};
use cluster::daemon::operator::redact_secrets;
use fsrepl::node::options::EngineResult;
use fsrepl::report::{Failure, FailureKind};
use serde_json::{Value, json};
use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// The maximum number of bytes taken from the end of one file.
const MAX_TAIL_BYTES: u64 = 1 << 20;
/// The maximum number of logs or modules that are collected from one directory.
const MAX_FILES: usize = 1024;
/// The timeout for an engine's status. An engine responds from memory, so one that takes longer is
/// stuck.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(5);
/// The system files that are included.
const SYSTEM_FILES: [&str; 5] = [
    "/proc/version",
    "/proc/mounts",
    "/proc/meminfo",
    "/proc/loadavg",
    "/proc/uptime",
];

pub fn create_support_bundle(args: &SupportArgs, global: &Global) -> EngineResult {
    let mut file = create_bundle_file(&args.file)?;
    let (mut nodes, mut missing) = (vec![], vec![]);
    let mut local_files = collect_local_files(global);
    match node::fetch_cluster_status(global, None) {
        Ok(cluster) => {
            local_files.insert(
                0,
                build_file_entry("status.json", to_pretty_json(&json!(cluster))),
            );
            nodes.push(json!({ "node": cluster.node, "files": local_files }));
            for other in cluster
                .nodes
                .iter()
                .filter(|other| other.node != cluster.node)
            {
                match node::call_daemon::<SupportBundle>(
                    global,
                    &Request::Support {
                        node: Some(other.node.clone()),
                    },
                    node::REQUEST_TIMEOUT,
                ) {
                    Ok(bundle) => nodes.push(json!({ "node": other.node, "files": bundle.files })),
                    Err(failure) => {
                        missing.push(json!({ "node": other.node, "error": failure.to_string() }))
                    }
                }
            }
        }
        Err(failure) => {
            nodes.push(json!({ "node": "this node", "files": local_files }));
            missing.push(json!({ "node": "all others", "error": failure.to_string() }));
        }
    }
    let time = output::format_timestamp(SystemTime::now());
    let bundle = json!({ "schema": output::SCHEMA, "time": time, "version": env!("CARGO_PKG_VERSION"), "nodes": nodes, "missing": missing });
    file.write_all(to_pretty_json(&bundle).as_bytes())
        .and_then(|()| file.sync_all())
        .map_err(|err| build_write_error(&args.file, &err))?;
    print_summary(&args.file, &nodes, &missing, global);
    Ok(())
}

fn create_bundle_file(path: &Path) -> Result<File, Failure> {
    File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)
        .map_err(|err| build_write_error(path, &err))
}

fn build_write_error(path: &Path, err: &std::io::Error) -> Failure {
    let hint = "specify a new file in an existing directory with enough free space";
    Failure::new(
        FailureKind::Failed,
        format!("cannot write {}", path.display()),
        err.to_string(),
        hint,
    )
}

fn print_summary(path: &Path, nodes: &[Value], missing: &[Value], global: &Global) {
    let field = |value: &Value, key: &str| value[key].as_str().unwrap_or("?").to_owned();
    if global.json {
        let names: Vec<String> = nodes.iter().map(|node| field(node, "node")).collect();
        let value = json!({ "schema": output::SCHEMA, "file": path.display().to_string(), "nodes": names, "missing": missing });
        return output::print_line(&value.to_string());
    }
    let names: Vec<String> = nodes.iter().map(|node| field(node, "node")).collect();
    output::print_line(&output::to_single_line(&format!(
        "created {} with data from {}; review it before sharing it",
        path.display(),
        names.join(", ")
    )));
    for node in missing {
        output::print_line(&output::to_single_line(&format!(
            "{} is not included: {}",
            field(node, "node"),
            field(node, "error")
        )));
    }
}

/// Collects this node's data from its directories and its engines.
fn collect_local_files(global: &Global) -> Vec<Value> {
    let mut all = Vec::new();
    let mut configuration = vec![global.config.join("cluster.toml")];
    let module_dirs = list_with_suffix(&global.config.join("modules"), "");
    configuration.extend(module_dirs.iter().map(|dir| dir.join("module.toml")));
    for path in configuration {
        if let Ok(text) = fs::read_to_string(&path) {
            all.push(build_file_entry(
                &relative_name(&path, &global.config),
                redact_secrets(&text),
            ));
        }
    }
    for path in list_with_suffix(&global.state.join("log"), ".log") {
        all.push(build_file_entry(
            &relative_name(&path, &global.state),
            read_tail(&path),
        ));
    }
    for path in list_with_suffix(&global.run, ".engine.log") {
        all.push(build_file_entry(
            &relative_name(&path, &global.run),
            read_tail(&path),
        ));
    }
    for name in engine::list_running_engines(&global.run).unwrap_or_default() {
        let status = engine::call_engine::<Value>(
            &global.run,
            &name,
            &engine::Request::Status {},
            ENGINE_TIMEOUT,
        );
        let text = status.map_or_else(
            |failure| failure.to_string(),
            |status| to_pretty_json(&status),
        );
        all.push(build_file_entry(
            &format!("engine/{name}/status.json"),
            text,
        ));
    }
    all.extend(
        SYSTEM_FILES
            .iter()
            .map(|path| build_file_entry(path.trim_start_matches('/'), read_tail(Path::new(path)))),
    );
    all
}

fn build_file_entry(name: &str, text: String) -> Value {
    json!({ "name": name, "text": text })
}

fn to_pretty_json(value: &Value) -> String {
    serde_json::to_string_pretty(value).unwrap_or_default()
}

fn relative_name(path: &Path, base: &Path) -> String {
    path.strip_prefix(base)
        .unwrap_or(path)
        .display()
        .to_string()
}

/// Returns the sorted paths in `directory` whose names end with `suffix`.
fn list_with_suffix(directory: &Path, suffix: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path());
    let mut found: Vec<PathBuf> = entries
        .filter(|path| path.to_string_lossy().ends_with(suffix))
        .take(MAX_FILES)
        .collect();
    found.sort();
    found
}

/// Returns the end of a file. Files in `/proc` report no size, so they are read from the start.
fn read_tail(path: &Path) -> String {
    let read = || -> std::io::Result<Vec<u8>> {
        let mut file = File::open(path)?;
        let size = file.metadata()?.len();
        if size > MAX_TAIL_BYTES {
            file.seek(SeekFrom::Start(size - MAX_TAIL_BYTES))?;
        }
        let mut bytes = Vec::new();
        file.take(MAX_TAIL_BYTES).read_to_end(&mut bytes)?;
        Ok(bytes)
    };
    read().map_or_else(
        |err| format!("cannot be read: {err}"),
        |bytes| String::from_utf8_lossy(&bytes).into_owned(),
    )
}
