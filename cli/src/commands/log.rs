//! `understudy log`: what happened to a module. `wait`: until it has arrived in a state.

use crate::args::{Global, LogArgs, StateWord, WaitArgs};
use crate::model::OnNode;
use crate::{node, output, render};
use cluster::api::{Events, Log, Request};
use cluster::module::events::{self, Entry};
use fsrepl::node::options::Outcome;
use fsrepl::report::{Failure, FailureKind};
use serde_json::json;
use std::time::{Duration, Instant};

/// The daemon waits so long for something new.
const WAIT: Duration = Duration::from_secs(10);
/// Before a daemon that went away is asked again.
const AGAIN: Duration = Duration::from_secs(1);

pub fn log(args: &LogArgs, global: &Global) -> Outcome {
    let asked = node::ask::<Events>(
        global,
        &request(
            args,
            &Log {
                count: Some(args.lines.into()),
                ..Log::default()
            },
        ),
        node::ANSWER,
    );
    let answer = match asked {
        Ok(answer) => answer,
        Err(failure) if node::is_away(&failure) && !args.follow && args.node.is_none() => {
            return from_file(args, global, failure);
        }
        Err(failure) => return Err(failure),
    };
    answer
        .events
        .iter()
        .for_each(|entry| show(entry, global.json));
    if args.follow {
        follow(args, answer.position, global)
    } else {
        Ok(())
    }
}

fn request(args: &LogArgs, log: &Log) -> Request {
    Request::Log(Log {
        module: args.module.clone(),
        node: args.node.clone(),
        ..log.clone()
    })
}

/// What was written is there without a daemon as well.
fn from_file(args: &LogArgs, global: &Global, away: Failure) -> Outcome {
    let file = global
        .state
        .join("log")
        .join(format!("{}.log", args.module));
    if args.module.contains('/') || !file.is_file() {
        return Err(away);
    }
    let count = args.lines as usize;
    let found = events::read(&file, count).map_err(|why| Failure {
        why: format!("{}; its file: {why}", away.why),
        ..away
    })?;
    found.iter().for_each(|entry| show(entry, global.json));
    Ok(())
}

/// Until it is interrupted.
fn follow(args: &LogArgs, mut after: u64, global: &Global) -> Outcome {
    loop {
        let wait = Log {
            after: Some(after),
            count: Some(1000),
            wait_ms: WAIT.as_millis() as u64,
            ..Log::default()
        };
        match node::ask::<Events>(global, &request(args, &wait), node::ANSWER) {
            Ok(answer) => {
                for entry in answer.events {
                    after = after.max(entry.seq);
                    show(&entry, global.json);
                }
            }
            Err(failure) => {
                tracing::debug!(%failure, "asked again soon");
                std::thread::sleep(AGAIN);
            }
        }
    }
}

fn show(entry: &Entry, as_json: bool) {
    output::line(&if as_json {
        json!(entry).to_string()
    } else {
        render::cluster::logged(entry)
    });
}

/// Between two looks.
const LOOK: Duration = Duration::from_millis(200);

pub fn wait(args: &WaitArgs, global: &Global) -> Outcome {
    let started = Instant::now();
    let wanted = args.wanted().ok_or_else(|| {
        let why = format!("{} is no state", args.state.display());
        Failure::new(
            FailureKind::Usage,
            "cannot wait",
            why,
            "name STOP, WAIT, ALONE, PRIM, SECOND or UP with --state",
        )
    })?;
    let mut module = node::module(global, &args.module)?;
    let name = args.node.clone().unwrap_or_else(|| module.node.clone());
    if module.on(&name).is_none() {
        let known: Vec<&str> = module.nodes.iter().map(|on| on.node.as_str()).collect();
        let why = format!("{} does not run on {name}", args.module);
        return Err(Failure::new(
            FailureKind::Usage,
            format!("cannot wait for {}", args.module),
            why,
            format!("name one of {}", known.join(", ")),
        ));
    }
    loop {
        let on = module.on(&name).cloned().unwrap_or_default();
        if arrived(&on, wanted) {
            return tell(args, &name, &on, started, global);
        }
        if started.elapsed() >= args.timeout {
            let what = format!("{} is not {} on {name}", args.module, wanted.word());
            let why = format!(
                "it is {} ({}): {}",
                on.state,
                on.readiness.word(),
                on.reason
            );
            return Err(Failure::new(
                FailureKind::TimedOut,
                what,
                why,
                format!("see `understudy log {}`", args.module),
            ));
        }
        std::thread::sleep(LOOK);
        // A daemon may be restarted meanwhile.
        if let Ok(now) = node::module(global, &args.module) {
            module = now;
        }
    }
}

/// What serves or follows does so only when it is ready.
fn arrived(on: &OnNode, state: StateWord) -> bool {
    let rests = matches!(state, StateWord::Stop | StateWord::Wait);
    on.reachable && on.state == state.word() && (rests || on.is_ready())
}

fn tell(args: &WaitArgs, name: &str, on: &OnNode, started: Instant, global: &Global) -> Outcome {
    if global.json {
        let seconds = started.elapsed().as_secs_f64();
        let value = json!({ "module": args.module, "node": name, "state": on.state, "readiness": on.readiness,
                            "reason": on.reason, "reason_code": on.reason_code, "seconds": seconds });
        output::object(&value);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Standing;
    use cluster::failover::Readiness;

    #[test]
    fn what_serves_has_to_be_ready_and_what_rests_has_not() {
        let on = |state: &str, readiness: Readiness, reachable| {
            let said_last = Standing {
                state: state.into(),
                readiness,
                ..Standing::default()
            };
            OnNode {
                said_last,
                reachable,
                ..OnNode::default()
            }
        };
        assert!(arrived(
            &on("PRIM", Readiness::Ready, true),
            StateWord::Prim
        ));
        assert!(!arrived(
            &on("PRIM", Readiness::Transient, true),
            StateWord::Prim
        ));
        assert!(!arrived(
            &on("PRIM", Readiness::Ready, false),
            StateWord::Prim
        ));
        assert!(!arrived(
            &on("ALONE", Readiness::Ready, true),
            StateWord::Prim
        ));
        assert!(arrived(
            &on("WAIT", Readiness::Transient, true),
            StateWord::Wait
        ));
        assert!(arrived(
            &on("STOP", Readiness::NotReady, true),
            StateWord::Stop
        ));
    }
}
