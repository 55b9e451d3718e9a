//! `understudy status`: what the daemon knows of all nodes, and the engines of this node that no daemon started. `farm`: which server a
//! client's connections go to.

use crate::args::{FarmArgs, FarmCommand, Global, StatusArgs};
use crate::model::ClusterStatus;
use crate::{engine, node, output, render, replica, stream};
use cluster::api::{Owners, Request, Whose};
use cluster::verdict::{self, Verdict};
use fsrepl::node::options::Outcome;
use fsrepl::report::{Failure, FailureKind, State};
use serde::Serialize;
use serde_json::{Value, json};
use std::io::IsTerminal;
use std::path::Path;
use std::time::{Duration, SystemTime};

/// An engine answers from memory; one that does not is stuck, and says so sooner than the operator gives up.
const ANSWER: Duration = Duration::from_secs(5);
/// Between two looks.
const LOOK: Duration = Duration::from_secs(1);
/// Clears the screen and goes to its top.
const CLEAR: &str = "\x1b[H\x1b[2J";

pub fn status(args: &StatusArgs, global: &Global) -> Outcome {
    if args.check {
        return check(args.name.as_deref(), global);
    }
    if args.watch {
        return watch(args.name.as_deref(), global);
    }
    let status = Status::look(args.name.as_deref(), global)?;
    if global.json {
        output::line(&status.json().to_string());
    } else {
        output::text(&status.text(stream::colours(&std::io::stdout())));
    }
    // Modules without their daemon are not as they should be, however well they serve.
    match status.away {
        Some(failure) if !status.unwatched.is_empty() => Err(failure),
        _ => Ok(()),
    }
}

/// An engine, or why it does not answer.
#[derive(Clone, Debug, Serialize)]
#[serde(untagged)]
enum EngineAnswer {
    Known(Box<engine::api::Status>),
    Silent { name: String, error: String },
}

impl EngineAnswer {
    fn known(&self) -> Option<&engine::api::Status> {
        match self {
            EngineAnswer::Known(status) => Some(status),
            EngineAnswer::Silent { .. } => None,
        }
    }

    fn text(&self, now: SystemTime) -> String {
        match self {
            EngineAnswer::Known(status) => render::replica(status, now),
            EngineAnswer::Silent { name, error } => render::silent(name, error),
        }
    }
}

/// Of the daemon if one runs, and of engines that are none of its modules'.
struct Status {
    daemon: Option<ClusterStatus>,
    replicas: Vec<EngineAnswer>,
    /// Why there is no daemon, and its modules that go on without it.
    away: Option<Failure>,
    unwatched: Vec<Verdict>,
}

impl Status {
    fn look(name: Option<&str>, global: &Global) -> Result<Status, Failure> {
        let cluster = match node::status(global, None) {
            Ok(status) => status,
            Err(failure) if node::is_away(&failure) => {
                let replicas = engines(name, global)?;
                let unwatched = unwatched(&replicas, global);
                return Ok(Status {
                    daemon: None,
                    replicas,
                    away: Some(failure),
                    unwatched,
                });
            }
            Err(failure) => return Err(failure),
        };
        let known = |daemon, replicas| Status {
            daemon,
            replicas,
            away: None,
            unwatched: Vec::new(),
        };
        let running: Vec<String> = engine::list(&global.run)?
            .into_iter()
            .filter(|running| !cluster.owns(running))
            .collect();
        match name {
            None => {
                let replicas = if running.is_empty() {
                    Vec::new()
                } else {
                    all(&global.run, &running)?
                };
                Ok(known(Some(cluster), replicas))
            }
            Some(name) if cluster.module(name).is_some() => {
                let one = node::status(global, Some(name))?;
                Ok(known(Some(one), Vec::new()))
            }
            Some(word) => {
                let name = replica::running(word, &running);
                if running.contains(&name) {
                    return Ok(known(None, vec![look(&global.run, &name)?]));
                }
                Err(node::module(global, word)
                    .err()
                    .unwrap_or_else(|| nothing(&global.run)))
            }
        }
    }

    /// The daemon's answer is the contract's form; without one the replicas are what there is.
    fn json(&self) -> Value {
        match &self.daemon {
            None if self.unwatched.is_empty() => {
                json!({ "schema": output::SCHEMA, "modules": self.replicas })
            }
            None => {
                json!({ "schema": output::SCHEMA, "modules": self.replicas, "verdicts": self.unwatched })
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

    fn text(&self, colours: bool) -> String {
        let now = SystemTime::now();
        let mut blocks: Vec<String> = self
            .replicas
            .iter()
            .map(|replica| replica.text(now))
            .collect();
        if let Some(cluster) = &self.daemon {
            blocks.insert(0, render::cluster::cluster(cluster, now, colours));
        }
        if !self.unwatched.is_empty() {
            let told = self
                .unwatched
                .iter()
                .flat_map(render::cluster::told)
                .map(|line| line.trim_start().to_owned() + "\n");
            blocks.insert(0, told.collect());
        }
        blocks.join("\n")
    }
}

/// Modules of the daemon that is gone, among what runs.
fn unwatched(replicas: &[EngineAnswer], global: &Global) -> Vec<Verdict> {
    let ours = replicas
        .iter()
        .filter_map(EngineAnswer::known)
        .filter(|replica| cluster::engine::is_of_a_module(&global.run, &replica.name));
    let serves =
        |replica: &engine::api::Status| matches!(replica.state, State::Prim | State::Alone);
    let mut found: Vec<Verdict> = ours
        .map(|replica| {
            verdict::unwatched(
                replica.name.split(':').next().unwrap_or(&replica.name),
                serves(replica),
            )
        })
        .collect();
    // Several directories of one module say the same.
    found.dedup();
    found
}

fn look(status: &Path, name: &str) -> Result<EngineAnswer, Failure> {
    engine::ask(status, name, &engine::Request::Status {}, ANSWER).map(EngineAnswer::Known)
}

fn engines(name: Option<&str>, global: &Global) -> Result<Vec<EngineAnswer>, Failure> {
    let running = engine::list(&global.run)?;
    match name {
        Some(word) => Ok(vec![look(&global.run, &replica::running(word, &running))?]),
        None => all(&global.run, &running),
    }
}

/// Every replica that answers, and for the others why they do not; a failure if none does.
fn all(status: &Path, running: &[String]) -> Result<Vec<EngineAnswer>, Failure> {
    let mut replicas = Vec::new();
    let mut last = None;
    for name in running {
        replicas.push(look(status, name).unwrap_or_else(|failure| {
            let error = failure.to_string();
            last = Some(failure);
            EngineAnswer::Silent {
                name: name.clone(),
                error,
            }
        }));
    }
    match last {
        Some(failure) if replicas.iter().all(|replica| replica.known().is_none()) => Err(failure),
        None if replicas.is_empty() => Err(nothing(status)),
        _ => Ok(replicas),
    }
}

fn nothing(status: &Path) -> Failure {
    Failure::new(
        FailureKind::Unreachable,
        "no status",
        format!(
            "no daemon and no replica runs here (no control socket in {})",
            status.display()
        ),
        "start the daemon with `systemctl start understudy`, or a replica with `understudy mount` or `understudy receive`, \
         or name the right --run directory",
    )
}

/// For a monitoring system. Its codes 1 to 3 are those of other kinds of failures here.
fn check(name: Option<&str>, global: &Global) -> Outcome {
    let known = match name {
        Some(name) => node::module(global, name).and_then(|_| node::status(global, Some(name))),
        None => node::status(global, None),
    };
    let (code, line) = match known {
        Ok(cluster) => render::cluster::plugin_line(&cluster, name, SystemTime::now()),
        Err(failure) if node::is_away(&failure) => {
            let left = engines(name, global)
                .map(|replicas| unwatched(&replicas, global))
                .unwrap_or_default();
            let found: Vec<_> = left
                .iter()
                .map(|verdict| (verdict.level, verdict.to_string()))
                .collect();
            match found.len() {
                0 => (
                    3,
                    format!(
                        "UNDERSTUDY UNKNOWN - {}",
                        output::one_line(&failure.to_string())
                    ),
                ),
                count => render::cluster::plugin_text(found, String::new, count),
            }
        }
        Err(failure) => (
            3,
            format!(
                "UNDERSTUDY UNKNOWN - {}",
                output::one_line(&failure.to_string())
            ),
        ),
    };
    if global.json {
        output::object(&json!({ "code": code, "text": line }));
    } else {
        output::line(&line);
    }
    let kind = match code {
        0 => return Ok(()),
        1 => FailureKind::Failed,
        2 => FailureKind::Usage,
        _ => FailureKind::Refused,
    };
    Err(Failure::new(
        kind,
        "not everything is fine",
        "the line above says what",
        "see `understudy status`",
    ))
}

/// Until it is interrupted. Once something was shown, a daemon that goes away is waited for.
fn watch(name: Option<&str>, global: &Global) -> Outcome {
    let terminal = std::io::stdout().is_terminal() && !global.json;
    let mut before: Option<Status> = None;
    let mut trouble = None;
    loop {
        match Status::look(name, global) {
            Ok(now) => {
                trouble = None;
                if terminal {
                    output::text(&format!(
                        "{CLEAR}{}",
                        now.text(stream::colours(&std::io::stdout()))
                    ));
                } else {
                    tell_changes(before.as_ref(), &now, global.json);
                }
                before = Some(now);
            }
            Err(failure) if before.is_none() => return Err(failure),
            Err(failure) => {
                let text = failure.to_string();
                if trouble.as_ref() != Some(&text) {
                    output::complain(&failure);
                }
                trouble = Some(text);
            }
        }
        std::thread::sleep(LOOK);
    }
}

fn tell_changes(before: Option<&Status>, now: &Status, json: bool) {
    let told = |status: &Status| still(status.json());
    if json {
        if before.is_none_or(|before| told(before) != told(now)) {
            output::line(&now.json().to_string());
        }
        return;
    }
    let time = output::time(SystemTime::now());
    if let Some(cluster) = &now.daemon {
        let old = before.and_then(|before| before.daemon.as_ref());
        render::cluster::changes(old, cluster)
            .iter()
            .for_each(|line| output::line(&format!("{time}  {line}")));
    }
    let state = |replica: &EngineAnswer| match replica {
        EngineAnswer::Known(status) => format!(
            "{}  {}  {}",
            status.name,
            render::standing(status),
            status.reason
        ),
        EngineAnswer::Silent { name, error } => format!("{name}  {error}"),
    };
    for replica in &now.replicas {
        if !before.is_some_and(|before| {
            before
                .replicas
                .iter()
                .any(|old| state(old) == state(replica))
        }) {
            output::line(&output::one_line(&format!("{time}  {}", state(replica))));
        }
    }
}

/// Without what moves while nothing changes.
fn still(mut status: Value) -> Value {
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

pub fn farm(args: &FarmArgs, global: &Global) -> Outcome {
    let FarmCommand::Whose { client, module } = &args.command;
    let answer: Owners = node::ask(
        global,
        &Request::Whose {
            client: client.clone(),
            module: module.clone(),
        },
        node::ANSWER,
    )?;
    if global.json {
        output::object(&answer);
    } else {
        answer
            .rules
            .iter()
            .for_each(|rule| output::line(&output::one_line(&served_by(rule))));
    }
    Ok(())
}

fn served_by(rule: &Whose) -> String {
    let server = match &rule.server {
        Some(server) => format!("goes to {server}"),
        None => {
            "goes nowhere: nobody serves, or the rule looks at the client's port and none was given"
                .into()
        }
    };
    format!("{} ({} {}): {server}", rule.rule, rule.protocol, rule.port)
}
