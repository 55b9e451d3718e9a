//! `understudy status` shows the daemon's view of all nodes, plus any local engines that no daemon
//! started. `understudy farm` shows the server to which a client's connections go.

use crate::args::{FarmArgs, FarmCommand, Global, StatusArgs};
use crate::model::ClusterStatus;
use crate::{engine, node, output, render, replica};
use cluster_api::health::{self, HealthSummary};
use cluster_api::{ClientAssignment, ClientOwners, Request};
use fsrepl::engine::options::EngineResult;
use fsrepl_types::report::{Failure, FailureKind, State};
use serde::Serialize;
use serde_json::{Value, json};
use std::io::IsTerminal;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

/// The time from the start of the command until it stops waiting for engines, so that it completes
/// within 2 s. An engine responds from memory, so one that takes longer is stuck.
const ENGINE_TIMEOUT: Duration = Duration::from_millis(1800);
/// The time that an engine gets even if the daemon's response has used up [`ENGINE_TIMEOUT`].
const MIN_ENGINE_TIMEOUT: Duration = Duration::from_millis(500);
/// The polling interval of `--watch`.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The escape sequence that clears the screen and moves the cursor to the top.
const CLEAR: &str = "\x1b[H\x1b[2J";

pub fn run_status(args: &StatusArgs, global: &Global) -> EngineResult {
    if args.check {
        return run_monitoring_check(args.name.as_deref(), global);
    }
    if args.watch {
        return watch_status(args.name.as_deref(), global);
    }
    let status = Status::collect(args.name.as_deref(), global)?;
    if global.json {
        output::print_line(&status.to_json().to_string());
    } else {
        output::print_text(
            &status.render_text(cli_terminal::should_use_colours(&std::io::stdout())),
        );
    }
    // A module that runs without the daemon is unsupervised, so exit with an error even if it is
    // still serving.
    match status.daemon_error {
        Some(failure) if !status.unsupervised.is_empty() => Err(failure),
        _ => Ok(()),
    }
}

/// An engine's status, or the reason why it did not respond.
#[derive(Clone, Debug, Serialize)]
#[serde(untagged)]
enum EngineReport {
    Responded(Box<engine::api::Status>),
    Unreachable { name: String, error: String },
}

impl EngineReport {
    fn as_status(&self) -> Option<&engine::api::Status> {
        match self {
            EngineReport::Responded(as_status) => Some(as_status),
            EngineReport::Unreachable { .. } => None,
        }
    }

    fn render_text(&self, now: SystemTime) -> String {
        match self {
            EngineReport::Responded(as_status) => render::render_replica(as_status, now),
            EngineReport::Unreachable { name, error } => {
                render::render_unreachable_replica(name, error)
            }
        }
    }
}

/// The status of the daemon, if one is running, and of the engines that it does not manage.
struct Status {
    daemon: Option<ClusterStatus>,
    /// True if one module was requested.
    is_detailed: bool,
    replicas: Vec<EngineReport>,
    /// The reason why the daemon is unreachable. `unsupervised` lists the modules that keep running
    /// without it.
    daemon_error: Option<Failure>,
    unsupervised: Vec<HealthSummary>,
}

impl Status {
    fn collect(name: Option<&str>, global: &Global) -> Result<Status, Failure> {
        let started = Instant::now();
        let cluster = match node::fetch_cluster_status_unless_frozen(global, name) {
            Ok(status) => status,
            Err(failure) if node::is_daemon_down(&failure) => {
                let replicas = query_selected_engines(name, global)?;
                let unsupervised = summarize_modules_without_daemon(&replicas, global);
                return Ok(Status {
                    daemon: None,
                    is_detailed: false,
                    replicas,
                    daemon_error: Some(failure),
                    unsupervised,
                });
            }
            Err(failure) => return Err(failure),
        };
        let fetched = |daemon, replicas| Status {
            daemon,
            is_detailed: name.is_some(),
            replicas,
            daemon_error: None,
            unsupervised: Vec::new(),
        };
        let cluster = match name {
            Some(name) if cluster.module(name).is_some() => {
                return Ok(fetched(Some(cluster), Vec::new()));
            }
            // Only the status of all modules shows which engines the daemon manages.
            Some(_) => node::fetch_cluster_status(global, None)?,
            None => cluster,
        };
        // Round to tenths of a second, because the timeout appears in error messages.
        let elapsed = Duration::from_millis(started.elapsed().as_millis() as u64 / 100 * 100);
        let timeout = ENGINE_TIMEOUT
            .saturating_sub(elapsed)
            .max(MIN_ENGINE_TIMEOUT);
        let running: Vec<String> = engine::list_running_engines(&global.run)?
            .into_iter()
            .filter(|running| !cluster.manages_engine(running))
            .collect();
        match name {
            None => {
                let replicas = if running.is_empty() {
                    Vec::new()
                } else {
                    query_all_engines(&global.run, &running, timeout)?
                };
                Ok(fetched(Some(cluster), replicas))
            }
            Some(argument) => {
                let name = replica::resolve_running_replica(argument, &running);
                if running.contains(&name) {
                    return Ok(fetched(
                        None,
                        vec![query_engine(&global.run, &name, timeout)?],
                    ));
                }
                Err(node::fetch_module_status(global, argument)
                    .err()
                    .unwrap_or_else(|| nothing_running_error(&global.run)))
            }
        }
    }

    /// Returns the daemon's status in its documented form, or only the replicas if there is no
    /// daemon.
    fn to_json(&self) -> Value {
        match &self.daemon {
            None if self.unsupervised.is_empty() => {
                json!({ "schema": output::SCHEMA, "modules": self.replicas })
            }
            None => {
                json!({
                    "schema": output::SCHEMA,
                    "modules": self.replicas,
                    "summaries": self.unsupervised,
                })
            }
            Some(cluster) => {
                let mut value = json!(cluster);
                if !self.replicas.is_empty() {
                    value["replicas"] = json!(self.replicas);
                }
                value
            }
        }
    }

    fn render_text(&self, colours: bool) -> String {
        let now = SystemTime::now();
        let mut blocks: Vec<String> = self
            .replicas
            .iter()
            .map(|replica| replica.render_text(now))
            .collect();
        if let Some(cluster) = &self.daemon {
            let render = match self.is_detailed {
                true => render::cluster::render_module_details,
                false => render::cluster::render_cluster_status,
            };
            blocks.insert(0, render(cluster, now, colours));
        }
        if !self.unsupervised.is_empty() {
            let rendered = self
                .unsupervised
                .iter()
                .flat_map(render::cluster::render_health_lines)
                .map(|line| line.trim_start().to_owned() + "\n");
            blocks.insert(0, rendered.collect());
        }
        blocks.join("\n")
    }
}

/// Returns the health of the modules whose engines are still running although the daemon is down.
fn summarize_modules_without_daemon(
    replicas: &[EngineReport],
    global: &Global,
) -> Vec<HealthSummary> {
    let managed = replicas
        .iter()
        .filter_map(EngineReport::as_status)
        .filter(|replica| cluster::engine::is_daemon_managed(&global.run, &replica.name));
    let serves =
        |replica: &engine::api::Status| matches!(replica.state, State::Prim | State::Alone);
    managed
        .map(|replica| health::evaluate_health_without_daemon(&replica.name, serves(replica)))
        .collect()
}

fn query_engine(run_dir: &Path, name: &str, timeout: Duration) -> Result<EngineReport, Failure> {
    engine::call_engine(run_dir, name, &engine::Request::Status {}, timeout)
        .map(EngineReport::Responded)
}

fn query_selected_engines(
    name: Option<&str>,
    global: &Global,
) -> Result<Vec<EngineReport>, Failure> {
    let running = engine::list_running_engines(&global.run)?;
    match name {
        Some(argument) => Ok(vec![query_engine(
            &global.run,
            &replica::resolve_running_replica(argument, &running),
            ENGINE_TIMEOUT,
        )?]),
        None => query_all_engines(&global.run, &running, ENGINE_TIMEOUT),
    }
}

/// Returns the status or error of every replica. Fails if none responds.
fn query_all_engines(
    run_dir: &Path,
    running: &[String],
    timeout: Duration,
) -> Result<Vec<EngineReport>, Failure> {
    // Query the engines concurrently, so that their timeouts do not add up.
    let responses: Vec<_> = std::thread::scope(|scope| {
        let queries: Vec<_> = running
            .iter()
            .map(|name| scope.spawn(move || query_engine(run_dir, name, timeout)))
            .collect();
        queries
            .into_iter()
            .map(|query| {
                query
                    .join()
                    .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
            })
            .collect()
    });
    let mut replicas = Vec::new();
    let mut last = None;
    for (name, response) in running.iter().zip(responses) {
        replicas.push(response.unwrap_or_else(|failure| {
            let error = failure.to_string();
            last = Some(failure);
            EngineReport::Unreachable {
                name: name.clone(),
                error,
            }
        }));
    }
    match last {
        Some(failure) if replicas.iter().all(|replica| replica.as_status().is_none()) => {
            Err(failure)
        }
        None if replicas.is_empty() => Err(nothing_running_error(run_dir)),
        _ => Ok(replicas),
    }
}

fn nothing_running_error(run_dir: &Path) -> Failure {
    Failure::new(
        FailureKind::Unreachable,
        "cannot show the status",
        format!(
            "no daemon or replica is running on this node (no control socket in {})",
            run_dir.display()
        ),
        "start the daemon with `systemctl start understudy`, or a replica with `understudy \
         mount` or `understudy receive`, or specify the correct --run directory",
    )
}

/// Implements `--check` for monitoring systems, which expect a Nagios plugin exit code. For the
/// codes 1 to 3, it returns a failure whose `FailureKind` maps to that exit code.
fn run_monitoring_check(name: Option<&str>, global: &Global) -> EngineResult {
    let fetched = node::fetch_cluster_status_unless_frozen(global, name);
    let fetched = fetched.and_then(|cluster| match name {
        // The failure of `fetch_module_status` lists the existing modules.
        Some(name) if cluster.module(name).is_none() => node::fetch_module_status(global, name)
            .and_then(|_| node::fetch_cluster_status(global, Some(name))),
        _ => Ok(cluster),
    });
    let (code, line) = match fetched {
        Ok(cluster) => render::cluster::render_monitoring_output(&cluster, name),
        Err(failure) if node::is_daemon_down(&failure) => {
            let remaining = query_selected_engines(name, global)
                .map(|replicas| summarize_modules_without_daemon(&replicas, global))
                .unwrap_or_default();
            let found: Vec<_> = remaining
                .iter()
                .map(|summary| (summary.level, summary.to_string()))
                .collect();
            match found.len() {
                0 => (
                    3,
                    format!(
                        "UNDERSTUDY UNKNOWN - {}",
                        output::to_single_line(&failure.to_string())
                    ),
                ),
                count => render::cluster::format_monitoring_result(found, String::new, count),
            }
        }
        Err(failure) => (
            3,
            format!(
                "UNDERSTUDY UNKNOWN - {}",
                output::to_single_line(&failure.to_string())
            ),
        ),
    };
    if global.json {
        output::print_json(&json!({ "code": code, "text": line }));
    } else {
        output::print_line(&line);
    }
    let (kind, level) = match code {
        0 => return Ok(()),
        1 => (FailureKind::Failed, "WARNING"),
        2 => (FailureKind::Usage, "CRITICAL"),
        _ => (FailureKind::Refused, "UNKNOWN"),
    };
    Err(Failure::new(
        kind,
        "the status check did not return OK",
        format!("the result is {level}"),
        "run `understudy status` for details",
    )
    .with_code(cluster_api::codes::FailureCode::StatusNotOk))
}

/// Shows the status until interrupted. Only a failure of the first query is fatal. Later failures
/// are printed, and polling continues until the daemon is back.
fn watch_status(name: Option<&str>, global: &Global) -> EngineResult {
    let terminal = std::io::stdout().is_terminal() && !global.json;
    let mut before: Option<Status> = None;
    let mut last_error = None;
    loop {
        match Status::collect(name, global) {
            Ok(now) => {
                last_error = None;
                if terminal {
                    output::print_text(&format!(
                        "{CLEAR}{}",
                        now.render_text(cli_terminal::should_use_colours(&std::io::stdout()))
                    ));
                } else {
                    print_status_changes(before.as_ref(), &now, global.json);
                }
                before = Some(now);
            }
            Err(failure) if before.is_none() => return Err(failure),
            Err(failure) => {
                let text = failure.to_string();
                if last_error.as_ref() != Some(&text) {
                    output::print_failure(&failure, global.json);
                }
                last_error = Some(text);
            }
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn print_status_changes(before: Option<&Status>, now: &Status, json: bool) {
    let rendered = |status: &Status| strip_volatile_fields(status.to_json());
    if json {
        if before.is_none_or(|before| rendered(before) != rendered(now)) {
            output::print_line(&now.to_json().to_string());
        }
        return;
    }
    let time = output::format_timestamp(SystemTime::now());
    if let Some(cluster) = &now.daemon {
        let old = before.and_then(|before| before.daemon.as_ref());
        render::cluster::describe_status_changes(old, cluster)
            .iter()
            .for_each(|line| output::print_line(&format!("{time}  {line}")));
    }
    let state = |replica: &EngineReport| match replica {
        EngineReport::Responded(status) => format!(
            "{}  {}  {}",
            status.name,
            render::format_role_and_data_state(status),
            status.reason
        ),
        EngineReport::Unreachable { name, error } => format!("{name}  {error}"),
    };
    for replica in &now.replicas {
        if !before.is_some_and(|before| {
            before
                .replicas
                .iter()
                .any(|old| state(old) == state(replica))
        }) {
            output::print_line(&output::to_single_line(&format!(
                "{time}  {}",
                state(replica)
            )));
        }
    }
}

/// Removes the fields that change continuously, so that only real changes are reported.
fn strip_volatile_fields(mut status: Value) -> Value {
    for node in status["nodes"].as_array_mut().into_iter().flatten() {
        for network in node["networks"].as_array_mut().into_iter().flatten() {
            network["silence_seconds"] = Value::Null;
        }
    }
    for replica in ["modules", "replicas"] {
        for one in status[replica].as_array_mut().into_iter().flatten() {
            one["counters"] = Value::Null;
        }
    }
    status
}

pub fn print_servers_assigned_to_client(args: &FarmArgs, global: &Global) -> EngineResult {
    let FarmCommand::Lookup { client, module } = &args.command;
    let response: ClientOwners = node::call_daemon(
        global,
        &Request::Lookup {
            client: client.clone(),
            module: module.clone(),
        },
        node::REQUEST_TIMEOUT,
    )?;
    if global.json {
        output::print_json(&response);
    } else {
        response.rules.iter().for_each(|rule| {
            output::print_line(&output::to_single_line(
                &describe_server_assigned_to_client(rule),
            ))
        });
    }
    Ok(())
}

fn describe_server_assigned_to_client(rule: &ClientAssignment) -> String {
    let server = match &rule.server {
        Some(server) => format!("goes to {server}"),
        None => "no server found: either no server is active, or this rule also needs the \
            client's port (specify IP:PORT)"
            .into(),
    };
    let ports = match rule.last_port {
        Some(last_port) => format!("{}-{last_port}", rule.port),
        None => rule.port.to_string(),
    };
    format!("{} ({} {ports}): {server}", rule.rule, rule.protocol)
}
