//! `understudy support` writes one file with diagnostic data from all nodes, without secrets. It
//! also works without a daemon, whose failure may be the problem.

use crate::args::{Global, SupportArgs};
use crate::{engine, node, output};
use cluster::redaction::refresh_secrets;
use cluster::support;
use cluster_api::{Request, SupportBundle, TextFile};
use cluster_config::secrets::Secrets;
use fsrepl::engine::options::EngineResult;
use fsrepl_types::report::Failure;
use serde_json::{Value, json};
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::{Duration, SystemTime};

/// The timeout for an engine's status. An engine responds from memory, so one that takes longer is
/// stuck.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(5);

pub fn create_support_bundle(args: &SupportArgs, global: &Global) -> EngineResult {
    let mut file = create_bundle_file(&args.file)?;
    let (mut nodes, mut missing) = (vec![], vec![]);
    let secrets = refresh_secrets();
    let mut local_files = collect_local_files(global, &secrets);
    match node::fetch_cluster_status(global, None) {
        Ok(cluster) => {
            local_files.insert(
                0,
                support::build_json_file("status.json", json!(cluster), &secrets),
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
    let bundle = json!({
        "schema": output::SCHEMA,
        "time": time,
        "version": env!("CARGO_PKG_VERSION"),
        "nodes": nodes,
        "missing": missing,
    });
    file.write_all(to_pretty_json(&bundle).as_bytes())
        .and_then(|()| file.sync_all())
        .map_err(|err| build_write_error(&args.file, &err))?;
    print_support_bundle_summary(&args.file, &nodes, &missing, global);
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
    let hint = "specify a new file in an existing directory";
    Failure::from_io(format!("cannot write {}", path.display()), err, hint)
}

fn print_support_bundle_summary(path: &Path, nodes: &[Value], missing: &[Value], global: &Global) {
    let field = |value: &Value, key: &str| value[key].as_str().unwrap_or("?").to_owned();
    if global.json {
        let names: Vec<String> = nodes.iter().map(|node| field(node, "node")).collect();
        let value = json!({
            "schema": output::SCHEMA,
            "file": path.display().to_string(),
            "nodes": names,
            "missing": missing,
        });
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
fn collect_local_files(global: &Global, secrets: &Secrets) -> Vec<TextFile> {
    // Use no total size limit: unlike files from other nodes, these do not have to fit into a
    // response on the control socket.
    let mut all = support::collect_files(
        &global.config,
        &global.state,
        &global.run,
        u64::MAX,
        secrets,
    );
    for name in engine::list_running_engines(&global.run).unwrap_or_default() {
        let status = engine::call_engine::<Value>(
            &global.run,
            &name,
            &engine::Request::Status {},
            ENGINE_TIMEOUT,
        );
        let status = status.unwrap_or_else(|failure| json!({ "error": failure.to_string() }));
        let name = format!("engine/{name}/status.json");
        all.push(support::build_json_file(&name, status, secrets));
    }
    all
}

fn to_pretty_json(value: &Value) -> String {
    serde_json::to_string_pretty(value).unwrap_or_default()
}
