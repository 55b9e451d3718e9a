//! `understudy start`, `stop`, `restart`, `swap` and `promote`: given to the daemon, followed to their end.

pub mod goal;

use crate::args::{Accept, Global, ModuleArgs, OrderArgs, Pace, PromoteArgs};
use crate::engine::{self, api::Kept};
use crate::model::ModuleStatus;
use crate::{node, output, render};
use cluster::api::{self, Forwarded, Missed, Ordered, Request, SideOf, Sides, ToEngine};
use cluster::verdict::snapshot::promotion_note;
use fsrepl::node::options::Outcome;
use fsrepl::report::{Failure, FailureKind};
use goal::{Goal, Order, Progress, Steps};
use serde_json::{Value, json};
use std::time::{Duration, Instant};

/// Between two looks.
const LOOK: Duration = Duration::from_millis(200);
/// Nothing moves for so long: it will not go on by itself.
const SETTLED: Duration = Duration::from_secs(4);
/// Introduces the data loss of a promotion that has succeeded.
const LOSS_ACCEPTED: &str = "accepted as lost";
/// Introduces the data loss of a promotion whose result is not known.
const LOSS_PENDING: &str = "lost if the promotion succeeds";

pub fn start(args: &OrderArgs, global: &Global) -> Outcome {
    Given::new(Order::Start, &args.module, args.node.as_deref(), &args.pace).carry(global)
}

pub fn stop(args: &OrderArgs, global: &Global) -> Outcome {
    Given::new(Order::Stop, &args.module, args.node.as_deref(), &args.pace).carry(global)
}

pub fn restart(args: &OrderArgs, global: &Global) -> Outcome {
    Given::new(
        Order::Restart,
        &args.module,
        args.node.as_deref(),
        &args.pace,
    )
    .carry(global)
}

pub fn swap(args: &ModuleArgs, global: &Global) -> Outcome {
    Given::new(Order::Swap, &args.module, None, &args.pace).carry(global)
}

pub fn promote(args: &PromoteArgs, global: &Global) -> Outcome {
    if args.replace.is_some() && args.accept != Some(Accept::First) {
        let (why, cure) = (
            "--replace is for the very first start",
            "use it with `--accept first`, or leave it out",
        );
        return Err(Failure::new(
            FailureKind::Usage,
            format!("cannot promote {}", args.module),
            why,
            cure,
        ));
    }
    let given = Given::new(
        Order::Promote,
        &args.module,
        args.node.as_deref(),
        &args.pace,
    );
    Given {
        accept: args.accept,
        replace: args.replace.as_deref(),
        ..given
    }
    .carry(global)
}

/// An order as it was typed.
struct Given<'a> {
    order: Order,
    module: &'a str,
    node: Option<&'a str>,
    accept: Option<Accept>,
    /// Whose files give way at the first start, whatever they look like.
    replace: Option<&'a str>,
    pace: &'a Pace,
}

impl<'a> Given<'a> {
    fn new(order: Order, module: &'a str, node: Option<&'a str>, pace: &'a Pace) -> Given<'a> {
        Given {
            order,
            module,
            node,
            accept: None,
            replace: None,
            pace,
        }
    }

    fn ask(&self, global: &Global) -> Result<Ordered, Failure> {
        let order = api::Order {
            module: self.module.to_owned(),
            node: self.node.map(str::to_owned),
            accept: self.accept.map(Into::into),
            replace: self.replace.map(str::to_owned),
            dry_run: self.pace.dry_run,
            on: None,
        };
        node::ask(global, &self.order.request(order), node::ANSWER)
    }

    fn carry(&self, global: &Global) -> Outcome {
        let before = node::module(global, self.module)?;
        let mut loss = None;
        match self.accept {
            // Where there are copies already, the daemon refuses the word.
            Some(Accept::First) if before.is_new() => {
                look(&before, self.node, self.replace, global)?
            }
            Some(accept) => loss = Some(self.describe_loss(accept, &before, global)),
            None => {}
        }
        if self.pace.dry_run {
            let answer = self.ask(global)?;
            self.report_loss(loss.as_deref(), LOSS_PENDING, global);
            tell_dry(self.module, self.order.verb(), &answer, global);
            return Ok(());
        }
        let started = Instant::now();
        let names: Vec<String> = before
            .nodes
            .iter()
            .filter(|on| on.reachable)
            .map(|on| on.node.clone())
            .collect();
        let mut steps = if self.pace.no_wait {
            None
        } else {
            Some(Steps::follow(self.module, &names, global))
        };
        let answer = self.ask(global)?;
        let goal = Goal {
            order: self.order,
            targets: told(&answer),
            before,
        };
        let loss = loss.as_deref();
        match &mut steps {
            Some(steps) => {
                let now = self
                    .follow(&goal, steps, started, global)
                    .inspect_err(|failure| {
                        // The promotion continues after a timeout.
                        if failure.kind == FailureKind::TimedOut {
                            self.report_loss(loss, LOSS_PENDING, global);
                        }
                    })?;
                self.report_loss(loss, LOSS_ACCEPTED, global);
                self.tell_done(&now, started, global);
            }
            None => {
                self.report_loss(loss, LOSS_PENDING, global);
                self.tell_ordered(&answer, global);
            }
        }
        not_told(self.module, &answer)
    }

    /// Describes the data that the promotion gives up. Must be called before the promotion, which
    /// discards the pre-resync snapshot.
    fn describe_loss(&self, accept: Accept, before: &ModuleStatus, global: &Global) -> String {
        let target = self.node.unwrap_or(&before.node);
        let request = Request::Engine(ToEngine {
            module: self.module.to_owned(),
            node: Some(target.to_owned()),
            directory: None,
            request: engine::Request::Kept {},
        });
        // If the target is unreachable, the promotion itself reports that.
        let kept = node::ask::<Forwarded<Kept>>(global, &request, node::ANSWER)
            .map_or_else(|_| Kept::default(), |response| response.answer);
        let text = words(accept, before, target, kept.last_sync.as_deref());
        match promotion_note(self.module, &kept) {
            Some(note) => format!("{text}; {note}"),
            None => text,
        }
    }

    fn report_loss(&self, loss: Option<&str>, label: &str, global: &Global) {
        let (Some(accept), Some(loss)) = (self.accept, loss) else {
            return;
        };
        let text = format!("{label}: {loss}");
        if global.json {
            output::object(
                &json!({ "event": "loss", "accept": cluster::failover::Accept::from(accept), "text": text }),
            );
        } else {
            output::line(&output::one_line(&text));
        }
    }

    fn tell_ordered(&self, answer: &Ordered, global: &Global) {
        let nodes = told(answer);
        output::line(&if global.json {
            json!({ "schema": output::SCHEMA, "event": "ordered", "module": self.module, "verb": self.order.verb(), "nodes": nodes })
                .to_string()
        } else {
            format!(
                "{}: {} ordered on {}",
                self.module,
                self.order.verb(),
                nodes.join(", ")
            )
        });
    }

    fn follow(
        &self,
        goal: &Goal,
        steps: &mut Steps,
        started: Instant,
        global: &Global,
    ) -> Result<ModuleStatus, Failure> {
        let mut stuck: Option<Instant> = None;
        let mut now = goal.before.clone();
        loop {
            // The daemon may be restarted meanwhile: what it does goes on.
            if let Ok(module) = node::module(global, self.module) {
                now = module;
            }
            let progress = goal.judge(&now, steps.take(LOOK), started.elapsed());
            if !matches!(progress, Progress::Stuck(_)) {
                stuck = None;
            }
            match progress {
                Progress::Arrived => {
                    steps.take(Duration::from_millis(1));
                    return Ok(now);
                }
                Progress::Failed(why) => {
                    return Err(self.ended(
                        FailureKind::Failed,
                        "did not do what was ordered",
                        &why,
                        &now,
                    ));
                }
                Progress::Stuck(why)
                    if stuck.get_or_insert_with(Instant::now).elapsed() >= SETTLED =>
                {
                    return Err(self.ended(
                        FailureKind::Refused,
                        "cannot go on by itself",
                        &why,
                        &now,
                    ));
                }
                _ if started.elapsed() >= self.pace.timeout => return Err(self.timed_out(steps)),
                _ => {}
            }
        }
    }

    fn ended(&self, kind: FailureKind, what: &str, why: &str, now: &ModuleStatus) -> Failure {
        let waits = |codes: &[&str]| {
            now.nodes
                .iter()
                .any(|on| codes.contains(&on.reason_code.as_str()))
        };
        let cure = if waits(&["first_start"]) {
            format!(
                "on the node with the good data: `understudy promote {} --accept first`",
                self.module
            )
        } else if waits(&["split", "split_serving", "unusable"]) {
            format!(
                "see `understudy promote --help`, and `understudy log {}`",
                self.module
            )
        } else {
            format!(
                "see `understudy status {0}` and `understudy log {0}`",
                self.module
            )
        };
        Failure::new(
            kind,
            format!("{} {}: {what}", self.order.verb(), self.module),
            why,
            cure,
        )
    }

    fn timed_out(&self, steps: &Steps) -> Failure {
        let what = format!("{} {} is not done yet", self.order.verb(), self.module);
        let last = steps
            .last()
            .map(|entry| format!("; last on {}: {}", entry.node, entry.reason))
            .unwrap_or_default();
        let why = format!(
            "{} passed{last}",
            humantime::format_duration(self.pace.timeout)
        );
        Failure::new(
            FailureKind::TimedOut,
            what,
            why,
            format!(
                "it goes on; see `understudy status {0}` and `understudy log {0}`",
                self.module
            ),
        )
    }

    fn tell_done(&self, now: &ModuleStatus, started: Instant, global: &Global) {
        let seconds = started.elapsed().as_secs_f64();
        if global.json {
            let nodes: Vec<Value> = now
                .nodes
                .iter()
                .map(|on| {
                    json!({ "node": on.node, "state": on.state, "readiness": on.readiness, "reason": on.reason,
                            "reason_code": on.reason_code, "data": on.data })
                })
                .collect();
            let verb = self.order.verb();
            output::line(
                &json!({ "schema": output::SCHEMA, "event": "done", "module": self.module, "verb": verb, "nodes": nodes, "seconds": seconds })
                    .to_string(),
            );
        } else {
            output::line(&format!(
                "{} ({seconds:.1} s)",
                render::cluster::summary(now)
            ));
        }
    }
}

/// Nodes that have got an order.
fn told(answer: &Ordered) -> Vec<String> {
    answer.nodes.iter().map(|one| one.node.clone()).collect()
}

/// Some nodes have got the order and one has not: what could be done is done, and the rest is said.
pub fn not_told(module: &str, answer: &Ordered) -> Outcome {
    let Some(Missed { node, error, verb }) = &answer.failed else {
        return Ok(());
    };
    let cure = format!(
        "it was done on {}; on {node}: `understudy {verb} {module} --node {node}` when it is back",
        told(answer).join(", ")
    );
    Err(Failure::new(
        FailureKind::Failed,
        format!("{verb} {module}: {node} did not take the order"),
        error,
        cure,
    ))
}

/// What an order would lead to.
pub fn tell_dry(module: &str, verb: &str, answer: &Ordered, global: &Global) {
    if global.json {
        output::object(&json!({
            "event": "dry_run", "module": module, "verb": verb, "nodes": answer.nodes, "failed": answer.failed,
            "chain": answer.chain, "last_time": answer.last_time,
        }));
        return;
    }
    for one in &answer.nodes {
        output::line(&output::one_line(&format!(
            "{module} on {}: would follow: {}",
            one.node, one.follows
        )));
    }
    if let Some(missed) = &answer.failed {
        output::line(&output::one_line(&format!(
            "{module} on {}: would fail: {}",
            missed.node, missed.error
        )));
    }
    let steps = answer
        .chain
        .iter()
        .zip(1..)
        .map(|(step, number)| format!("{number}. {step}"));
    for line in steps.chain(answer.last_time.clone()) {
        output::line(&output::one_line(&line));
    }
}

// Promotions that need a word. What is lost is said in the operator's terms. `--accept first`: what each node has is shown before one of
// them is named the good side, and the one that looks like the wrong one needs a further word.

/// Shows both sides, and what is lost where the daemon will take `target` (else this node) for the good one.
fn look(
    module: &ModuleStatus,
    target: Option<&str>,
    replace: Option<&str>,
    global: &Global,
) -> Outcome {
    let asked = Request::FirstLook {
        module: module.name.clone(),
        node: target.map(str::to_owned),
    };
    let found: Sides = node::ask(global, &asked, node::ANSWER)?;
    let words = words(Accept::First, module, &found.target, None);
    if global.json {
        let mut event = json!(found);
        event["event"] = json!("loss");
        event["accept"] = json!("first");
        event["text"] = json!(words);
        output::object(&event);
        return Ok(());
    }
    for one in &found.sides {
        let files = one
            .has
            .iter()
            .flat_map(|has| render::newest_files(&has.newest_files));
        std::iter::once(side(one))
            .chain(files)
            .for_each(|line| output::line(&output::one_line(&line)));
    }
    if found.doubt.is_none() || replace.is_some() {
        output::line(&output::one_line(&words));
    }
    Ok(())
}

/// What one node has.
fn side(side: &SideOf) -> String {
    let name = &side.node;
    let Some(has) = &side.has else {
        let why = side.error.as_deref().unwrap_or("no reason given");
        return format!(
            "{name}: not known what it has ({why}); whatever it is, it is kept there when {name} follows"
        );
    };
    let missing: Vec<String> = has
        .missing
        .iter()
        .map(|path| path.display().to_string())
        .collect();
    let missing = if missing.is_empty() {
        String::new()
    } else {
        format!(" ({} does not exist)", missing.join(", "))
    };
    if has.files == 0 {
        return format!("{name}: no files{missing}");
    }
    let least = if has.complete { "" } else { "at least " };
    let newest = has
        .newest
        .as_ref()
        .map(|newest| format!(", the newest of {newest}"))
        .unwrap_or_default();
    format!(
        "{name}: {least}{} files, {}{newest}{missing}",
        has.files,
        render::bytes(has.bytes)
    )
}

/// `target` becomes primary.
fn words(accept: Accept, module: &ModuleStatus, target: &str, last_sync: Option<&str>) -> String {
    let here = module.on(target);
    let other = module
        .other(target)
        .map_or("the other node", |on| on.node.as_str());
    let directories = match module.directories.as_slice() {
        [] => "its directories".to_owned(),
        some => some
            .iter()
            .map(|path| path.display().to_string())
            .collect::<Vec<_>>()
            .join(", "),
    };
    // The time of the last state change would understate the age: a restart resets it.
    let since = last_sync
        .map(|time| format!(" (at {time} or later)"))
        .unwrap_or_default();
    match accept {
        Accept::First => format!(
            "{target} is the good side: {directories} on {other} becomes a copy of it, and what lies there on {other} now is replaced"
        ),
        Accept::Outdated if here.is_some_and(|on| on.reason_code == "may_lag") => format!(
            "the last changes of {other}, flushed ones too: up to {} s and {} a directory if it has died, and all that it wrote \
             since if it is only cut off; when {other} returns, they are kept aside there (`understudy kept`)",
            fsrepl::limits::AHEAD_AGE.as_secs(),
            crate::render::bytes(fsrepl::limits::AHEAD_BYTES)
        ),
        Accept::Outdated => format!(
            "everything that {other} wrote after {target} was last up to date{since}; \
             when {other} returns, its own changes are kept aside there (`understudy kept`) and its directories become a copy of {target}'s"
        ),
        Accept::Inconsistent => format!(
            "the copy on {target} was never finished, so files are of different moments or missing, and the application \
             may not start or may find damage; when {other} returns, its own data is kept aside there and its directories become a copy of {target}'s"
        ),
        Accept::Split => format!(
            "what {other} wrote while both nodes went on alone; it is kept aside on {other} (`understudy kept`), \
             and its directories become a copy of {target}'s"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::api::Side;
    use serde_json::json;

    #[test]
    fn both_sides_are_told_as_they_are() {
        let files = Side {
            files: 12,
            bytes: 2048,
            newest: Some("2026-01-02T03:04:05.000Z".into()),
            ..Side::default()
        };
        let none = Side {
            complete: true,
            missing: vec!["/srv/db".into()],
            ..Side::default()
        };
        let of = |node: &str, has: Option<Side>, error: Option<&str>| SideOf {
            node: node.into(),
            has,
            error: error.map(str::to_owned),
        };
        assert_eq!(
            side(&of("a", Some(files), None)),
            "a: at least 12 files, 2.0 KiB, the newest of 2026-01-02T03:04:05.000Z"
        );
        assert_eq!(
            side(&of("b", Some(none), None)),
            "b: no files (/srv/db does not exist)"
        );
        assert!(side(&of("b", None, Some("silent"))).contains("not known what it has (silent)"));
    }

    #[test]
    fn each_names_both_nodes_and_what_goes() {
        let module: ModuleStatus = serde_json::from_value(json!({
            "name": "db", "directories": ["/srv/db"],
            "nodes": [{ "node": "a", "since": "2026-11-23T20:00:00Z" }, { "node": "b" }],
        }))
        .expect("a module");
        let first = words(Accept::First, &module, "a", None);
        assert_eq!(
            first,
            "a is the good side: /srv/db on b becomes a copy of it, and what lies there on b now is replaced"
        );
        assert!(
            words(Accept::Outdated, &module, "a", Some("2026-01-02T03:04:05Z")).contains(
                "everything that b wrote after a was last up to date (at 2026-01-02T03:04:05Z or later)"
            )
        );
        for accept in [Accept::Outdated, Accept::Inconsistent, Accept::Split] {
            let text = words(accept, &module, "a", None);
            assert!(
                !text.contains("2026") && text.contains("kept aside"),
                "{text}"
            );
        }
    }
}
