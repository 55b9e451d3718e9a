//! What a module has come to: one verdict for the command line, monitoring systems, notices and whoever reads the JSON.
//!
//! A function of what all nodes show; what is decided here is read by people only. The sentences are in `words.rs`.

pub mod chain;
pub mod news;
pub mod snapshot;
#[cfg(test)]
mod tests;
mod words;

use crate::api::status::{CanFailOver, ClusterStatus, ModuleStatus, OnNode, QuorumStatus};
pub use crate::api::status::{Finding, Level, Verdict};
use crate::failover::Culprit;
use std::collections::BTreeSet;
use std::time::SystemTime;
use words::Case;

/// What is to be said of a module.
pub fn judge(module: &ModuleStatus, quorum: &QuorumStatus, now: SystemTime) -> Verdict {
    let (case, node, peer) = if module.is_mirror() {
        mirror(module)
    } else {
        plain(module)
    };
    Filler {
        module,
        quorum,
        node,
        peer,
        now,
    }
    .fill(case)
}

/// What is to be said on a node whose daemon is gone, of a module whose engine lives there.
pub fn unwatched(module: &str, serves: bool) -> Verdict {
    let module = ModuleStatus {
        name: module.to_owned(),
        ..ModuleStatus::default()
    };
    let case = if serves {
        Case::Unwatched
    } else {
        Case::CopyUnwatched
    };
    Filler {
        module: &module,
        quorum: &QuorumStatus::default(),
        node: None,
        peer: None,
        now: SystemTime::UNIX_EPOCH,
    }
    .fill(case)
}

type Judgement<'a> = (Case, Option<&'a OnNode>, Option<&'a OnNode>);

fn mirror(module: &ModuleStatus) -> Judgement<'_> {
    let is_blocked = |on: &&OnNode| on.reachable && on.reason_code == "fence_failed";
    if let Some(node) = module.nodes.iter().find(is_blocked) {
        return (Case::FenceFailed, Some(node), module.other(&node.node));
    }
    let serving: Vec<&OnNode> = module.nodes.iter().filter(|on| on.serves()).collect();
    match serving.as_slice() {
        [node] => {
            let peer = module.other(&node.node);
            (
                peer.map_or(Case::PeerWaits, |peer| served(module, node, peer)),
                Some(node),
                peer,
            )
        }
        [node, peer, ..] => (Case::BothServe, Some(node), Some(peer)),
        [] => unserved(module),
    }
}

fn served(module: &ModuleStatus, node: &OnNode, peer: &OnNode) -> Case {
    let can = &module.can_fail_over;
    match peer.state.as_str() {
        // An engine that is still connected has a living machine beneath it.
        _ if !peer.reachable && node.session == Some(true) => Case::PeerDaemonGone,
        _ if !peer.reachable => Case::PeerSilent,
        _ if peer.gave_up() => Case::PeerGaveUp,
        // Its daemon has just begun.
        "STOP" if peer.reason_code == "unknown" => Case::PeerWaits,
        "STOP" => Case::PeerStopped,
        _ if matches!(peer.reason_code.as_str(), "split" | "unrelated") => Case::PeerSplit,
        _ if peer.reason_code == fsrepl::node::api::RESYNC_BLOCKED => Case::ResyncBlocked,
        _ if peer.reason_code == "exhausted" => Case::FailedThere,
        "SECOND" if can.reason_code == "other_configuration" => Case::OtherConfiguration,
        _ if !peer.is_ready() && peer.trouble.is_some() => Case::PeerCannotFollow,
        "SECOND" if !peer.is_ready() => Case::CatchingUp,
        "SECOND" if node.congestion.is_some() && (can.now || can.reason_code == "may_lag") => {
            Case::Congested
        }
        "SECOND" if can.reason_code == "may_lag" => Case::Ahead,
        "SECOND" if !module.failover || can.reason_code == "failover_off" => Case::FailoverOff,
        "SECOND" if can.now => Case::InSync,
        "SECOND" if node.state == "ALONE" => Case::ConnectionLost,
        "SECOND" if can.reason_code == "quorum_away" => Case::QuorumAway,
        "SECOND" if can.reason_code == CanFailOver::CANNOT_ASK => Case::CannotAsk,
        "SECOND" => Case::Settling,
        _ => Case::PeerWaits,
    }
}

fn unserved(module: &ModuleStatus) -> Judgement<'_> {
    let pair = |case: Case, node: &'_ OnNode| -> Option<(Case, String)> {
        Some((case, node.node.clone()))
    };
    let found = module
        .nodes
        .iter()
        .filter(|on| on.reachable)
        .filter_map(|on| {
            let other = module.other(&on.node);
            let silent = other.is_none_or(|other| !other.reachable);
            let stopped = other.is_some_and(|other| other.reachable && other.state == "STOP");
            match on.reason_code.as_str() {
                // It gets what the other one is told to write, so that one serves, whoever answers for it.
                _ if silent && on.state == "SECOND" && on.session == Some(true) => {
                    pair(Case::DaemonGone, other?)
                }
                _ if on.gave_up() => pair(Case::GaveUp, on),
                _ if on.state == "STOP" => None,
                _ if on.is_moving() && on.state != "SECOND" => pair(Case::Moving, on),
                "exhausted" => pair(Case::Exhausted, on),
                "check_waits" => pair(Case::CheckWaits, on),
                "first_start" => pair(Case::FirstStart, on),
                "split" | "unrelated" => pair(Case::Split, on),
                "outdated" | "refused" if silent => pair(Case::Outdated, on),
                "right_at_peer" | "power_cut" | "secondary_waits" | "may_lag"
                | "consent_needed"
                    if silent =>
                {
                    pair(Case::MayBeOutdated, on)
                }
                "inconsistent" | "unusable" => pair(Case::Incomplete, on),
                "failover_off" => pair(Case::PromotionWaits, on),
                "peer_unwilling" if stopped => pair(Case::NewestStopped, on),
                _ if on.trouble.is_some() => pair(Case::CannotStart, on),
                _ => pair(Case::Waits, on),
            }
        });
    // What somebody has to do comes before what goes on by itself, the cause before what only waits for it.
    let rank = |case: Case| match case {
        Case::DaemonGone => 0,
        Case::Moving => 1,
        Case::GaveUp | Case::Exhausted => 2,
        Case::CannotStart | Case::CheckWaits => 3,
        Case::Waits => 5,
        _ => 4,
    };
    match found.min_by_key(|(case, _)| rank(*case)) {
        Some((case, name)) => (case, module.on(&name), module.other(&name)),
        None if module.nodes.iter().all(|on| on.state == "STOP") => (Case::Stopped, None, None),
        None => {
            let silent = module.nodes.iter().find(|on| !on.reachable);
            (
                Case::StoppedAndSilent,
                silent.and_then(|silent| module.other(&silent.node)),
                silent,
            )
        }
    }
}

fn plain(module: &ModuleStatus) -> Judgement<'_> {
    let is_drained = |on: &&OnNode| on.reason_code == "drained";
    let drained = module.nodes.iter().find(is_drained);
    let idle = module
        .nodes
        .iter()
        .find(|on| !on.serves() && !is_drained(on));
    match (module.nodes.iter().any(OnNode::serves), idle) {
        (false, _) if drained.is_some() => (Case::AllDrained, drained, None),
        (true, None) if drained.is_some() => (Case::Drained, drained, None),
        (_, None) => (Case::Up, module.nodes.first(), None),
        (true, idle) => (Case::PartlyUp, idle, None),
        (false, _)
            if module
                .nodes
                .iter()
                .all(|on| on.state == "STOP" && !on.gave_up()) =>
        {
            (Case::Stopped, None, None)
        }
        (false, idle) => (Case::Down, idle, None),
    }
}

/// Puts names, times and reasons into the words.
struct Filler<'a> {
    module: &'a ModuleStatus,
    quorum: &'a QuorumStatus,
    node: Option<&'a OnNode>,
    peer: Option<&'a OnNode>,
    now: SystemTime,
}

impl Filler<'_> {
    fn fill(&self, case: Case) -> Verdict {
        let (level, code, what, lost, todo) = words::text(case);
        let [what, lost, todo] = [what, lost, todo].map(|text| self.text(text, case));
        Verdict {
            level,
            code: code.to_owned(),
            what,
            lost,
            todo,
        }
    }

    fn text(&self, text: &str, case: Case) -> String {
        let name = |on: Option<&OnNode>| {
            on.map_or("the other node", |on| on.node.as_str())
                .to_owned()
        };
        let service = self
            .node
            .and_then(|on| on.service.clone())
            .unwrap_or_default();
        // Who hears the other one knows what it does; a witness lets only one of two go on.
        let sure = ["witness", "etcd"]
            .iter()
            .any(|kind| self.quorum.kind.eq_ignore_ascii_case(kind))
            || self.peer.is_none_or(|peer| peer.reachable);
        let all = &self.module.nodes;
        // What was acknowledged and not flushed went with the power of both.
        let sound = |on: &OnNode| on.reachable && on.reason_code != "power_cut";
        let complete =
            all.iter().all(sound) && all.iter().any(|on| on.data.as_deref() == Some("uptodate"));
        let quorum = if self.quorum.words.is_empty() {
            "the quorum"
        } else {
            &self.quorum.words
        };
        // A node that went silent later had nothing to do with it.
        let since = |text: &str| humantime::parse_rfc3339(text).ok();
        let silent = self
            .peer
            .and_then(|peer| since(peer.silent_since.as_deref()?));
        let caused = silent
            .zip(since(&service.since))
            .is_some_and(|(silent, began)| silent <= began);
        let later = |(kept, began): (SystemTime, SystemTime)| kept >= began;
        let gave_way = self.module.kept.iter().any(|tree| {
            since(&tree.time)
                .zip(since(&service.since))
                .is_some_and(later)
        });
        let lost = if gave_way {
            words::GAVE_WAY
        } else {
            words::lost(service.whole, sure)
        };
        let mut text = text
            .replace("{lost}", lost)
            .replace(
                "{followed}",
                if self
                    .peer
                    .is_some_and(|peer| peer.data.as_deref() == Some("uptodate"))
                {
                    words::FOLLOWED
                } else {
                    ""
                },
            )
            .replace("{complete}", if complete { words::COMPLETE } else { "" })
            .replace(
                "{since}",
                &self
                    .time(&service.since)
                    .map_or_else(String::new, |time| format!(" since {time}")),
            )
            .replace(
                "{away}",
                &away(
                    service.away_seconds.filter(|_| caused),
                    "; the service was away for",
                ),
            )
            .replace(
                "{before}",
                &away(service.away_seconds, "; before that it was away for"),
            )
            .replace("{silent}", &self.silent())
            .replace("{down}", &self.down())
            .replace("{quorum}", quorum)
            .replace("{nodes}", &self.serving())
            .replace("{module}", &self.module.name)
            .replace("{node}", &name(self.node))
            .replace("{peer}", &name(self.peer));
        // Last: what others say may hold anything.
        if text.contains("{why}") {
            text = text.replace("{why}", &self.why(case));
        }
        text
    }

    /// Of the node that something is wrong with.
    fn why(&self, case: Case) -> String {
        let about_peer = matches!(
            case,
            Case::PeerGaveUp
                | Case::ResyncBlocked
                | Case::PeerCannotFollow
                | Case::PeerWaits
                | Case::FailedThere
        )
        .then_some(self.peer)
        .flatten();
        let Some(on) = about_peer.or(self.node) else {
            return "the other node has no copy".into();
        };
        let trouble = match &on.trouble {
            _ if matches!(case, Case::Settling | Case::CannotAsk) => {
                return self.module.can_fail_over.reason.clone();
            }
            _ if matches!(case, Case::PartlyUp | Case::AllDrained | Case::Down) => {
                return self.idle();
            }
            Some(trouble)
                if !matches!(case, Case::Moving | Case::FenceFailed | Case::ResyncBlocked) =>
            {
                trouble
            }
            _ => return on.reason.clone(),
        };
        // What the application said is no word about its directory.
        let said = on
            .said
            .as_deref()
            .filter(|said| trouble.of != Culprit::Copy && !trouble.why.contains(said));
        match said {
            Some(said) => format!(
                "{}. Its last words: \"{}\"",
                trouble.why.trim_end_matches('.'),
                said.trim_end_matches('.')
            ),
            None => trouble.why.trim_end_matches('.').to_owned(),
        }
    }

    fn idle(&self) -> String {
        let idle = self.module.nodes.iter().filter(|on| !on.serves());
        idle.map(|on| format!("{}: {}", on.node, on.reason))
            .collect::<Vec<_>>()
            .join("; ")
    }

    fn serving(&self) -> String {
        let serving = self.module.nodes.iter().filter(|on| on.serves());
        serving
            .map(|on| on.node.as_str())
            .collect::<Vec<_>>()
            .join(", ")
    }

    fn silent(&self) -> String {
        let Some(peer) = self.peer else {
            return "The other node does not answer".into();
        };
        match peer
            .silent_since
            .as_deref()
            .and_then(|since| self.time(since))
        {
            Some(time) => format!("{} went silent at {time}", peer.node),
            None => format!("{} does not answer", peer.node),
        }
    }

    fn down(&self) -> String {
        let since = self
            .module
            .served_until
            .as_deref()
            .and_then(|since| self.time(since));
        since.map_or_else(
            || "nobody serves it".into(),
            |since| format!("since {since} nobody serves it"),
        )
    }

    /// As the log says it, without the date if that is today's.
    fn time(&self, text: &str) -> Option<String> {
        let time = humantime::parse_rfc3339(text).ok()?;
        let [text, today] =
            [time, self.now].map(|time| humantime::format_rfc3339_seconds(time).to_string());
        let (date, clock) = text.trim_end_matches('Z').split_once('T')?;
        Some(if today.starts_with(date) {
            format!("{clock} UTC")
        } else {
            format!("{date} {clock} UTC")
        })
    }
}

/// Nobody notices less than that.
const NOTICED: f64 = 0.5;

fn away(seconds: Option<f64>, words: &str) -> String {
    let Some(seconds) = seconds.filter(|seconds| *seconds >= NOTICED) else {
        return String::new();
    };
    match seconds.round().max(1.0) as u64 {
        seconds @ ..120 => format!("{words} {seconds} s"),
        seconds @ ..7200 => format!("{words} {} min", seconds / 60),
        seconds => format!("{words} {} h", seconds / 3600),
    }
}

// What is not as it should be beside what the verdicts say: for `status`, and for monitoring systems.

/// Collects.
#[derive(Default)]
struct Findings {
    module: String,
    found: Vec<Finding>,
}

impl Findings {
    fn warn(&mut self, code: &str, text: String) {
        self.found.push(Finding {
            level: Level::Warning,
            code: code.to_owned(),
            module: self.module.clone(),
            text,
        });
    }
}

/// All of them.
pub fn findings(status: &ClusterStatus) -> Vec<Finding> {
    let mut found = Findings::default();
    for module in &status.modules {
        found.module.clone_from(&module.name);
        of_module(module, &mut found);
    }
    found.module.clear();
    nobody_decides(status, &mut found);
    status.warnings.iter().for_each(|warning| {
        found.warn(&warning.code, format!("{}: {}", status.node, warning.text))
    });
    of_nodes(status, &mut found);
    found.found
}

fn of_module(module: &ModuleStatus, found: &mut Findings) {
    let name = &module.name;
    digests(module, found);
    upgrade(module, found);
    alike(module, found);
    if !module.kept.is_empty() {
        let mut nodes: Vec<&str> = module
            .kept
            .iter()
            .filter_map(|tree| tree.node.as_deref())
            .collect();
        nodes.dedup();
        let place = if nodes.is_empty() {
            String::new()
        } else {
            format!(" on {}", nodes.join(" and "))
        };
        let size: u64 = module.kept.iter().map(|tree| tree.bytes).sum();
        let count = if module.kept.len() == 1 {
            "one tree".to_owned()
        } else {
            format!("{} trees", module.kept.len())
        };
        let size = bytes(size);
        let text = format!(
            "data of {name} that gave way is kept{place}: {count}, {size}; `understudy kept {name}` says how to use or remove it"
        );
        found.warn("kept", text);
    }
    // Where nobody serves, the verdict says so, and what follows from that is no news.
    if !module.nodes.iter().any(OnNode::serves) {
        return;
    }
    if !module.checks_on {
        found.warn(
            "checks_off",
            format!("the checks of {name} are switched off: `understudy checks on {name}`"),
        );
    }
    for check in module.checks.iter().filter(|check| check.ok == Some(false)) {
        let place = check
            .node
            .as_ref()
            .map(|node| format!(" on {node}"))
            .unwrap_or_default();
        found.warn(
            "check_fails",
            format!(
                "check {} of {name} fails{place}: {}",
                check.name,
                check.output.as_deref().unwrap_or("no output")
            ),
        );
    }
    for on in module.nodes.iter().filter(|on| on.reachable) {
        for why in &on.unreached {
            let text = format!(
                "{name} runs, and {} does not reach it as clients do: {why}. Look at the addresses on which the application listens, and at \
                 firewalls",
                on.node
            );
            // The node that serves does not reach it at that address either.
            let by_nobody = module.checks.iter().any(|check| check.ok == Some(false));
            let level = if by_nobody {
                Level::Critical
            } else {
                Level::Warning
            };
            found.found.push(Finding {
                level,
                code: "unreached".into(),
                module: name.clone(),
                text,
            });
        }
    }
    for address in module
        .virtual_ips
        .iter()
        .filter(|address| address.node.is_none())
    {
        found.warn(
            "address_nowhere",
            format!("{} of {name} is on no node", address.address),
        );
    }
    if let Some(count) = module.nodes.iter().find_map(|on| on.unrepaired_differences) {
        found.warn(
            "copies_differ",
            format!(
                "the copies of {name} differ (differences found by the last verify: {count}), and \
                 either may be the damaged one; choose the source with `understudy verify {name} \
                 --repair --source NODE`"
            ),
        );
    }
    let snapshots = [&module.consistent, &module.peer_consistent];
    if let Some(reason) = snapshots
        .into_iter()
        .find_map(|snapshot| snapshot.as_ref()?.reason.as_ref())
    {
        found.warn(
            "state_given_up",
            format!(
                "the secondary of {name} has no pre-resync snapshot: {reason}. Until the resync \
                 completes, the primary holds the only usable copy"
            ),
        );
    }
    if let Some(trouble) = module.farm.as_ref().and_then(|farm| farm.trouble.as_ref()) {
        found.warn(
            "farm_trouble",
            format!("the farm {name} has trouble: {trouble}"),
        );
    }
}

/// Found to differ before a failover meets it.
fn alike(module: &ModuleStatus, found: &mut Findings) {
    let known: Vec<&OnNode> = module
        .nodes
        .iter()
        .filter(|on| on.reachable && !on.alike.is_empty())
        .collect();
    let [one, other] = known.as_slice() else {
        return;
    };
    let names: BTreeSet<&str> = one
        .alike
        .keys()
        .chain(other.alike.keys())
        .map(String::as_str)
        .collect();
    let differ: Vec<&str> = names
        .into_iter()
        .filter(|name| one.alike.get(*name) != other.alike.get(*name))
        .collect();
    if !differ.is_empty() {
        let more = if differ.len() > SHOWN {
            format!(" and {} more", differ.len() - SHOWN)
        } else {
            String::new()
        };
        let text = format!(
            "beside the data of {}, {} and {} differ in {}{more}: make them the same, or clients meet it after a failover",
            module.name,
            one.node,
            other.node,
            differ[..differ.len().min(SHOWN)].join(", ")
        );
        found.warn("not_alike", text);
    }
}

/// Names in one sentence.
const SHOWN: usize = 3;

/// Engines live on when the daemon is upgraded.
fn upgrade(module: &ModuleStatus, found: &mut Findings) {
    let former = module
        .nodes
        .iter()
        .filter(|on| on.reachable && on.engine_outdated);
    let former: Vec<String> = former
        .map(|on| {
            let engine = if on.engine_version.is_empty() {
                "an older version"
            } else {
                &on.engine_version
            };
            format!(
                "on {} ({engine}, the daemon {})",
                on.node,
                on.version.as_deref().unwrap_or("another one")
            )
        })
        .collect();
    if !former.is_empty() {
        let (name, nodes) = (&module.name, former.join(" and "));
        let text = format!(
            "the engine of {name} still runs the program from before the upgrade {nodes}: `understudy swap {name}` finishes the upgrade"
        );
        found.warn("engine_outdated", text);
    }
}

/// What a cut will do, until the operator has written that he knows.
fn nobody_decides(status: &ClusterStatus, found: &mut Findings) {
    let mirrors = status.modules.iter().any(ModuleStatus::is_mirror);
    if mirrors && status.quorum.kind == "none" && status.quorum.meant == Some(false) {
        let text = "should the nodes lose each other, both go on, and what one of them wrote meanwhile is kept apart when they meet again: \
                    nobody decides between them. A witness on a third machine does: `understudy invite --witness`. If it is meant so: \
                    `kind = \"none\"` in [quorum] of cluster.toml";
        found.found.push(Finding {
            level: Level::Ok,
            code: "no_quorum".into(),
            module: String::new(),
            text: text.into(),
        });
    }
}

fn digests(module: &ModuleStatus, found: &mut Findings) {
    let mut known = module.nodes.iter().filter_map(|on| {
        on.config_digest
            .as_deref()
            .filter(|digest| !digest.is_empty())
    });
    let Some(first) = known.next() else { return };
    if known.any(|digest| digest != first) {
        found.warn("files_differ", format!(
            "{} runs with other files on one node than on the other: `understudy config diff`, and `understudy config push` where they differ; \
             a node takes them in when the module is stopped there and `understudy reload` is said",
            module.name
        ));
    }
}

fn of_nodes(status: &ClusterStatus, found: &mut Findings) {
    for node in status.nodes.iter().filter(|node| node.node != status.node) {
        let name = &node.node;
        if !node.reachable {
            found.warn("node_silent", format!("{name} is not heard"));
            continue;
        }
        for network in node.networks.iter().filter(|network| network.state != "up") {
            let what = match network.state.as_str() {
                "deaf" => "carries only towards this node".to_owned(),
                "new" => "has not carried anything yet".to_owned(),
                _ => format!("is down (silent for {:.0} s)", network.silence_seconds),
            };
            found.warn(
                "network",
                format!("network {} to {name} {what}", network.network + 1),
            );
        }
        if node
            .version
            .as_ref()
            .is_some_and(|version| *version != status.version)
        {
            found.warn(
                "version",
                format!(
                    "{name} runs version {}, {} runs {}",
                    node.version.as_deref().unwrap_or("?"),
                    status.node,
                    status.version
                ),
            );
        }
        if node
            .config_digest
            .as_ref()
            .is_some_and(|digest| *digest != status.config_digest)
        {
            found.warn(
                "cluster_file_differs",
                format!("cluster.toml differs between {} and {name}: `understudy config diff`, then `understudy config push`", status.node),
            );
        }
    }
}

/// Sizes for people; JSON has the exact ones.
pub fn bytes(count: u64) -> String {
    const UNITS: [&str; 5] = ["KiB", "MiB", "GiB", "TiB", "PiB"];
    if count < 1024 {
        return format!("{count} B");
    }
    let mut size = count as f64 / 1024.0;
    let mut unit = 0;
    while size >= 1024.0 && unit + 1 < UNITS.len() {
        size /= 1024.0;
        unit += 1;
    }
    format!("{size:.1} {}", UNITS[unit])
}
