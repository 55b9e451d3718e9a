//! The steps of the story, in its order.

use crate::demo::acknowledged::{Histogram, Latencies, Recorder};
use crate::demo::app::{App, PATIENCE, WORKERS, Work};
use crate::demo::hosts::{self, Cables};
use crate::demo::node::{in_sync, order};
use crate::demo::show::{Show, latencies_json, milliseconds, thousands};
use crate::demo::stage::{Stage, broken};
use crate::demo::tree::Built;
use crate::demo::{answer, failed, tree, verdict};
use crate::engine::api::Synced;
use crate::{engine, output, render};
use cluster::api::status::ModuleStatus;
use cluster::api::{Order, Ordered, Request};
use cluster::failover::{Accept, Readiness};
use cluster::module::events::{Entry, Kind};
use fsrepl::node::estimate::Estimate;
use fsrepl::node::options::Outcome;
use fsrepl::report::{Failure, FailureKind};
use serde_json::json;
use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// For the first copy of everything.
const COPY: Duration = Duration::from_secs(1800);

/// What there is.
pub fn hosts(stage: &Stage, show: &Show) {
    show.head("1  Two hosts, a witness, clients");
    for node in &stage.nodes {
        let (first, second) = (
            hosts::address(0, node.number),
            hosts::address(1, node.number),
        );
        show.step(
            node.name(),
            format!("{first} and {second}: two networks between the nodes"),
        );
    }
    show.step(
        "outside",
        format!(
            "{}: a third network, with the witness and the clients",
            hosts::OUTSIDE
        ),
    );
    if !stage.nodes.iter().all(|node| node.own_disk) {
        show.step(
            "",
            "no loop devices here: both hosts use this machine's file system",
        );
    }
}

/// Files beside the application's.
pub fn tree(stage: &Stage, files: u32, show: &mut Show) -> Outcome {
    let start = Instant::now();
    show.progress(
        "tree",
        &format!("writing {} files", thousands(files.into())),
    );
    let mut command = stage.part(&stage.nodes[0].host, "tree");
    command
        .arg(stage.places.data.join("tree"))
        .args(["--files", &files.to_string()])
        .arg("--manifest")
        .arg(stage.path("manifest"));
    let built: Built = answer(&mut command, "cannot build the tree")?;
    let seconds = start.elapsed().as_secs_f64();
    show.settled();
    show.step(
        "tree",
        format!(
            "{} files, {}, in {seconds:.1} s on node1",
            thousands(built.files),
            render::bytes(built.bytes)
        ),
    );
    show.fact("files", built.files);
    show.fact("bytes", built.bytes);
    stage.interrupt.check()
}

/// Daemons, the order to start, the word which side is good, the first copy.
pub fn start(stage: &mut Stage, files: u32, show: &mut Show) -> Outcome {
    let begun = Instant::now();
    for node in &mut stage.nodes {
        node.start_daemon()?;
    }
    let first = &stage.nodes[0];
    let heard = |status: &ModuleStatus| {
        !status.nodes.is_empty() && status.nodes.iter().all(|on| on.reachable)
    };
    first.reach(
        "able to hear node2",
        PATIENCE,
        &stage.interrupt,
        heard,
        |_| {},
    )?;
    first.call::<Ordered>(&Request::Start(order()))?;
    promote(stage)?;
    let serving = |status: &ModuleStatus| {
        matches!(status.here.state.as_str(), "ALONE" | "PRIM")
            && status.here.readiness == Readiness::Ready
    };
    first.reach("primary", PATIENCE, &stage.interrupt, serving, |_| {})?;
    let served = begun.elapsed().as_secs_f64();
    first.reach("in sync", COPY, &stage.interrupt, in_sync, |status| {
        if let Some(resync) = &status.resync {
            show.progress(
                "copy",
                &format!(
                    "{} of {} files",
                    thousands(resync.files_done),
                    thousands(files.into())
                ),
            );
        }
    })?;
    let seconds = begun.elapsed().as_secs_f64();
    show.settled();
    show.step(
        "start",
        format!(
            "node1 serves {} after {served:.1} s (the operator named it: promote --accept first)",
            hosts::VIRTUAL
        ),
    );
    show.step(
        "copy",
        format!("both nodes equal after {seconds:.1} s, encrypted: node1 PRIM, node2 SECOND"),
    );
    show.fact("serve_seconds", served);
    show.fact("copy_seconds", seconds);
    Ok(())
}

/// Refused as long as the module's start is under way.
fn promote(stage: &Stage) -> Outcome {
    let until = Instant::now() + PATIENCE;
    loop {
        stage.interrupt.check()?;
        let order = Order {
            node: Some("node1".to_owned()),
            accept: Some(Accept::First),
            ..order()
        };
        let promoted = stage.nodes[0].call::<Ordered>(&Request::Promote(order));
        match promoted {
            Err(why) if why.kind == FailureKind::Refused && Instant::now() < until => {
                std::thread::sleep(std::time::Duration::from_millis(50))
            }
            promoted => return promoted.map(drop),
        }
    }
}

/// How long the plain directory is measured for comparison.
const PLAIN: u64 = 2;

/// The ledger application on a plain directory of the same disk.
pub fn plain(stage: &Stage, show: &mut Show) -> Outcome {
    show.say("");
    show.latency_heading();
    let mut command: Command = stage.part(&stage.nodes[0].host, "ledger");
    command.arg(stage.places.disk.join("plain")).args([
        "--seconds",
        &PLAIN.to_string(),
        "--workers",
        &WORKERS.to_string(),
    ]);
    let cannot = failed("cannot run the ledger application");
    let mut child = command
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .map_err(cannot)?;
    let out = child
        .stdout
        .take()
        .ok_or_else(|| cannot(io::ErrorKind::BrokenPipe.into()))?;
    let latencies = Recorder::start(out, &stage.path("plain.record"))?.finish()?;
    let _ = child.wait();
    let count = latencies.values().map(Histogram::total).sum();
    show.latency_row("plain", &latencies, Duration::from_secs(PLAIN), count);
    show.fact("plain", latencies_json(&latencies));
    stage.interrupt.check()
}

/// Shows for so many seconds how the application does.
pub fn live(stage: &Stage, work: &mut Work, seconds: u64, show: &mut Show) -> Outcome {
    work.until(
        "the application does not answer its clients",
        stage,
        |served| !served.by.is_empty(),
    )?;
    work.recorder.window();
    let (since, mut total) = (Instant::now(), Latencies::new());
    for second in 1..=seconds {
        let looked = Instant::now();
        stage
            .interrupt
            .sleep_until(since + Duration::from_secs(second))?;
        let window = work.recorder.window();
        show.latency_row(
            &format!("both  {second:>3} s"),
            &window,
            looked.elapsed(),
            work.recorder.count(),
        );
        for (kind, latencies) in &window {
            total.entry(kind.clone()).or_default().merge(latencies);
        }
    }
    show.fact("replicated", latencies_json(&total));
    Ok(())
}

/// To node `to`.
pub fn swap(stage: &Stage, work: &mut Work, to: usize, show: &mut Show) -> Outcome {
    let name = stage.nodes[to].name();
    show.head(format!("4  Swap under load: back to {name}"));
    work.recorder.mark();
    let until = Instant::now() + PATIENCE;
    loop {
        stage.interrupt.check()?;
        match stage.nodes[0].call::<Ordered>(&Request::Swap(order())) {
            // Both nodes have to know that they are ready.
            Err(why) if why.kind == FailureKind::Refused && Instant::now() < until => {
                std::thread::sleep(Duration::from_millis(50))
            }
            asked => break asked.map(drop)?,
        }
    }
    let served = work.until("the other node does not take over", stage, |served| {
        served.by == name
    })?;
    show.step(
        "no service",
        format!(
            "{} from the last answer of one to the first of the other",
            milliseconds(served.gap)
        ),
    );
    show.fact("swap_seconds", served.gap.as_secs_f64());
    stage.nodes[to].reach("in sync", PATIENCE, &stage.interrupt, in_sync, |_| {})?;
    show.step(
        "roles",
        format!(
            "{name} PRIM, {} SECOND, both have everything",
            stage.nodes[1 - to].name()
        ),
    );
    Ok(())
}

/// Kills it, and compares what its successor has with what was acknowledged.
pub fn loss(stage: &mut Stage, work: &mut Work, app: App, show: &mut Show) -> Outcome {
    show.head("2  node1 dies: its cables and all its processes at once");
    work.recorder.mark();
    hosts::set(&stage.outside, 0, Cables::All, false)?;
    stage.nodes[0].kill();
    let served = work.until("node2 does not take over", stage, |served| {
        served.by == "node2"
    })?;
    show.step(
        "outage",
        format!(
            "{} from the last answer of node1 to the first of node2",
            milliseconds(served.gap)
        ),
    );
    show.fact("outage_seconds", served.gap.as_secs_f64());
    // Whoever looked in vain has found node2 by now, or is still looking: its last connection is over either way.
    stage
        .interrupt
        .sleep(std::time::Duration::from_millis(300))?;
    let findings = app.findings(stage, 1)?;
    show.findings(app.unit(), &findings);
    show.fact("after_loss", serde_json::json!(findings));
    verdict(&findings)
}

/// How long the survivor works alone before.
const ALONE: Duration = Duration::from_secs(2);

/// Boots node `back`, and waits until it has everything.
pub fn comeback(
    stage: &mut Stage,
    work: &mut Work,
    back: usize,
    files: Option<u32>,
    show: &mut Show,
) -> Outcome {
    show.head(format!(
        "3  {} comes back, {} goes on working",
        stage.nodes[back].name(),
        stage.nodes[1 - back].name()
    ));
    stage.interrupt.sleep(ALONE)?;
    let estimate: Estimate = stage.nodes[1 - back]
        .engine(engine::api::Request::Estimate {})
        .unwrap_or_default();
    work.recorder.mark();
    let begun = Instant::now();
    let Stage { nodes, outside, .. } = stage;
    nodes[back].boot(outside)?;
    let booted = begun.elapsed();
    let survivor = &stage.nodes[1 - back];
    survivor.reach("in sync", PATIENCE, &stage.interrupt, in_sync, |_| {})?;
    let took = begun.elapsed().saturating_sub(booted);
    let (looked, sent) = survivor.resynced().unwrap_or_default();
    let everything = estimate.everything;
    let served = work.recorder.served();
    show.step(
        "resync",
        format!(
            "{}, sent {} of {} changed, in {:.1} s",
            scanned(everything, files),
            render::bytes(sent),
            render::bytes(estimate.bytes_at_most.max(sent)),
            took.as_secs_f64()
        ),
    );
    show.step(
        "",
        format!(
            "{} objects had changed; nothing else was looked at",
            thousands(looked)
        ),
    );
    show.step(
        "application",
        format!(
            "never stopped: {} acknowledged meanwhile, longest pause {}",
            thousands(served.since),
            milliseconds(served.gap)
        ),
    );
    show.fact(
        "comeback",
        json!({ "everything_scanned": everything, "objects": looked, "bytes_sent": sent, "bytes_changed": estimate.bytes_at_most,
                "seconds": took.as_secs_f64(), "longest_pause_seconds": served.gap.as_secs_f64() }),
    );
    stage.interrupt.check()
}

/// How much was looked at although it had not changed.
fn scanned(everything: bool, files: Option<u32>) -> String {
    match (everything, files) {
        (true, _) => "scanned everything".into(),
        (false, Some(files)) => format!("scanned 0 of {} files", thousands(files.into())),
        (false, None) => "scanned nothing".into(),
    }
}

/// What the machine says when a node may no longer serve, or gives way.
const REFUSALS: [&str; 6] = [
    "fenced",
    "superseded",
    "split_lost",
    "held_too_long",
    "engine_died",
    "engine_ended",
];
/// How long both are awake and apart.
const APART: Duration = Duration::from_secs(1);

/// Node1 is the primary before, node2 after.
pub fn cut(stage: &Stage, work: &mut Work, show: &mut Show) -> Outcome {
    show.head("5  Both links between the nodes cut, and the primary paused");
    let [first, second] = &stage.nodes;
    let known = last_number(&first.events());
    work.recorder.mark();
    hosts::set(&stage.outside, 0, Cables::Between, false)?;
    first.host.pause();
    let served = work.until("node2 does not take over", stage, |served| {
        served.by == "node2"
    })?;
    show.step(
        "outage",
        format!(
            "{}, then node2 serves: the witness let one go on",
            milliseconds(served.gap)
        ),
    );
    first.host.resume();
    let idle = |status: &ModuleStatus| !matches!(status.here.state.as_str(), "PRIM" | "ALONE" | "");
    first.reach(
        "aware that it may not serve",
        PATIENCE,
        &stage.interrupt,
        idle,
        |_| {},
    )?;
    stage.interrupt.sleep(APART)?;
    let words = refusal(&first.events(), known);
    show.step(
        "node1 wakes",
        format!("and says: {}", output::one_line(&words)),
    );
    let turns = work.recorder.served().turns;
    if turns != 1 {
        return Err(broken(
            "two nodes acknowledged in turn",
            format!("{turns} changes of who acknowledged"),
        ));
    }
    show.step(
        "one writer",
        "node1 has acknowledged nothing since node2 serves",
    );
    hosts::set(&stage.outside, 0, Cables::Between, true)?;
    second.reach("in sync", PATIENCE, &stage.interrupt, in_sync, |_| {})?;
    show.step("healed", "links back: node2 PRIM, node1 SECOND, by itself");
    show.fact(
        "cut",
        json!({ "outage_seconds": served.gap.as_secs_f64(), "refusal": words, "writers": 1 }),
    );
    Ok(())
}

fn last_number(events: &[Entry]) -> u64 {
    events.iter().map(|event| event.seq).max().unwrap_or(0)
}

/// The first refusal after event `known`, else the first change of state.
fn refusal(events: &[Entry], known: u64) -> String {
    let new = || {
        events
            .iter()
            .filter(|event| event.kind == Kind::State && event.seq > known)
    };
    let refused = |event: &&Entry| REFUSALS.contains(&event.reason_code.as_str());
    let found = new().find(refused).or_else(|| new().next());
    found.map_or_else(|| "nothing".to_owned(), |event| event.reason.clone())
}

/// Differences that are shown.
const SHOWN: usize = 5;

/// Ends the clients, and compares: record with data, tree with what was written, both trees with each other.
pub fn compare(stage: &Stage, work: Work, app: App, show: &mut Show) -> Outcome {
    show.head("6  Compared, by code that the product does not use");
    let latencies = work.stop()?;
    show.fact("all", latencies_json(&latencies));
    let findings = app.findings(stage, 1)?;
    show.findings(app.unit(), &findings);
    show.fact("result", json!(findings));
    verdict(&findings)?;
    let text = trees(stage, app)?;
    let excluded = stage.excluded()?;
    let [first, second] = text.map(|text| tree::without(&text, &excluded));
    let differing = tree::differing(&first, &second, SHOWN);
    let count = first.lines().count();
    show.fact(
        "compared",
        json!({ "paths": count, "equal": differing.is_empty(), "differing": differing }),
    );
    if !differing.is_empty() {
        return Err(broken("the nodes' trees differ", differing.join(", ")));
    }
    show.step(
        "trees",
        format!(
            "{} paths of node1 and node2: equal",
            thousands(count as u64)
        ),
    );
    show.step(
        "",
        "names, types, content, modes, owners, times to the nanosecond, links, attributes",
    );
    if app == App::Ledger {
        written(stage, show)
    } else {
        Ok(())
    }
}

/// As both nodes show them, with nothing in flight.
fn trees(stage: &Stage, app: App) -> Result<[String; 2], Failure> {
    if app == App::Ledger {
        stage.nodes[1].engine::<Synced>(engine::api::Request::Sync {})?;
    } else {
        // A database writes by itself.
        stage.nodes[1].call::<Ordered>(&Request::Stop(order()))?;
        for node in &stage.nodes {
            node.reach(
                "stopped",
                PATIENCE,
                &stage.interrupt,
                |status| status.here.state == "STOP",
                |_| {},
            )?;
        }
    }
    let [first, second] = [list(stage, 0)?, list(stage, 1)?].map(|(child, path)| read(child, path));
    Ok([first?, second?])
}

fn list(stage: &Stage, at: usize) -> Result<(Child, PathBuf), Failure> {
    let cannot = failed("cannot list a tree");
    let path = stage.path(&format!("listing{}", at + 1));
    let mut command = stage.part(&stage.nodes[at].host, "list");
    command
        .arg(&stage.places.data)
        .stdout(File::create(&path).map_err(cannot)?)
        .stderr(Stdio::null());
    Ok((command.spawn().map_err(cannot)?, path))
}

fn read(mut child: Child, path: PathBuf) -> Result<String, Failure> {
    let cannot = failed("cannot list a tree");
    if !child.wait().map_err(cannot)?.success() {
        return Err(cannot(std::io::Error::other("a file could not be read")));
    }
    fs::read_to_string(path).map_err(cannot)
}

/// The tree is what was written into it at the beginning.
fn written(stage: &Stage, show: &mut Show) -> Outcome {
    let mut command = stage.part(&stage.nodes[1].host, "check-tree");
    command
        .arg(stage.places.data.join("tree"))
        .arg("--manifest")
        .arg(stage.path("manifest"));
    let findings: crate::demo::check::Findings =
        crate::demo::answer(&mut command, "cannot read the tree")?;
    show.step(
        "files",
        format!(
            "{} of {} are what was written in step 1",
            thousands(findings.files_equal),
            thousands(findings.files)
        ),
    );
    if findings.tree_equal() {
        Ok(())
    } else {
        Err(broken(
            "the tree is not what was written",
            findings.problems.join(", "),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_words_of_the_refusal_are_found() {
        let event = |seq: u64, code: &str| Entry {
            schema: 1,
            seq,
            time: String::new(),
            node: String::new(),
            module: String::new(),
            kind: Kind::State,
            state: String::new(),
            reason: format!("{code} {seq}"),
            reason_code: code.to_owned(),
            consequence: String::new(),
        };
        let events = [
            event(1, "fenced"),
            event(2, "holding"),
            event(3, "fenced"),
            event(4, "peer_serves"),
        ];
        assert_eq!(refusal(&events, 1), "fenced 3");
        assert_eq!(refusal(&events, 3), "peer_serves 4");
        assert_eq!(refusal(&events, last_number(&events)), "nothing");
    }
}
