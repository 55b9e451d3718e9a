//! What comes in from the other nodes: what they ask and tell, and what the heartbeats bring, carried to whom it concerns.

use super::mailbox::{Mail, Shown};
use super::node::{HeartbeatNews, Node};
use super::operator;
use super::status_store::RemoteStatus;
use crate::NodeId;
use crate::heartbeat::{PeerChange, Presence};
use crate::net::beats::BeatEvent;
use crate::net::{self, Caller, Message};
use crossbeam::channel::{Receiver, RecvTimeoutError, bounded};
use fsrepl::node::control;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Longest that a consent takes: a session has to end, and the disk has to have it.
const CONSENT: Duration = Duration::from_secs(25);

/// Answers one request.
pub fn answer(node: &Arc<Node>, caller: &Caller, bytes: &[u8]) -> Vec<u8> {
    Message::answer(bytes, |message| one(node, caller, message))
}

fn one(node: &Arc<Node>, caller: &Caller, message: Message) -> Message {
    match message {
        Message::Ask { module, question } => {
            let unknown = || {
                Message::error(
                    "unknown_module",
                    format!("{} does not run {module}", node.name()),
                )
            };
            let Some(handle) = node.module(&module) else {
                return unknown();
            };
            // The word of a server that does not count is no consent.
            if let Some(words) = node.replaced.words() {
                return Message::error("replaced", words);
            }
            let next = question.next;
            let (sender, answered) = bounded(1);
            let _ = handle
                .inputs
                .send(Mail::Question(Box::new(question), sender));
            match answered.recv_timeout(CONSENT) {
                Ok(Some(answer)) => Message::Answer { next, answer },
                _ => Message::error("not_now", "the question cannot be answered now"),
            }
        }
        Message::Word {
            module,
            generation,
            session,
            word,
        } => {
            if let Some(handle) = node.module(&module) {
                let _ = handle.inputs.send(Mail::Word(generation, session, word));
            }
            Message::Done
        }
        Message::Facts {
            program,
            config_digest,
            modules,
            digests,
            ..
        } => {
            if let Some(from) = caller.node {
                take_facts(node, from, program, config_digest, &modules, digests);
            }
            Message::Done
        }
        Message::Operator { verb, args } => {
            let args: Value = serde_json::from_str(&args).unwrap_or_default();
            let asked = control::parse(json!({ "verb": verb, "args": args }));
            match asked.and_then(|request| operator::here(node, request)) {
                Ok(value) => Message::Result(value.to_string()),
                Err(failure) => Message::Failure {
                    exit: failure.kind.exit_code(),
                    what: failure.what,
                    why: failure.why,
                    cure: failure.cure,
                },
            }
        }
        _ => Message::error("no_request", "that is an answer, not a request"),
    }
}

fn take_facts(
    node: &Node,
    from: crate::NodeId,
    version: String,
    config_digest: String,
    modules: &BTreeMap<String, String>,
    digests: BTreeMap<String, String>,
) {
    let mut shown = BTreeMap::new();
    for (name, text) in modules {
        let Ok(one) = serde_json::from_str::<Shown>(text) else {
            continue;
        };
        if let (Some(facts), Some(handle)) = (&one.facts, node.module(name))
            && handle.peer_of(node.me) == Some(from)
        {
            let _ = handle.inputs.send(Mail::Peer(Box::new(facts.clone())));
        }
        shown.insert(name.clone(), one);
    }
    node.status_store.heard(
        from,
        RemoteStatus {
            at: Instant::now(),
            version,
            config_digest,
            modules: shown,
            digests,
        },
    );
}

/// Between looks at dependencies.
const LOOK: Duration = Duration::from_millis(500);

/// Starts the threads that carry. They end with the process.
pub fn carry(node: &Arc<Node>, happened: Receiver<BeatEvent>) -> std::io::Result<()> {
    let carrying = node.clone();
    std::thread::Builder::new()
        .name("events".into())
        .spawn(move || {
            loop {
                match happened.recv_timeout(LOOK) {
                    Ok(event) => heartbeat(&carrying, event),
                    Err(RecvTimeoutError::Timeout) => {}
                    Err(RecvTimeoutError::Disconnected) => return,
                }
                super::registry::look_at_dependencies(&carrying);
            }
        })?;
    Ok(())
}

fn heartbeat(node: &Node, event: BeatEvent) {
    match event {
        BeatEvent::Change { node: peer, change } => {
            let name = node.cluster.name_of(peer);
            match change {
                PeerChange::Presence(presence) => {
                    tracing::info!(peer = name, ?presence, "the other node");
                    let links = node
                        .beats
                        .get()
                        .map(|beats| beats.links(peer))
                        .unwrap_or_default();
                    // Of one that was never heard nobody knows since when.
                    let silence = links
                        .iter()
                        .map(|link| link.silence)
                        .min()
                        .filter(|_| node.status_store.other(peer).is_some());
                    let since = silence
                        .and_then(|silence| std::time::SystemTime::now().checked_sub(silence));
                    node.status_store
                        .silent(peer, since.filter(|_| presence != Presence::Heard));
                    node.tell_heard(peer, HeartbeatNews::Presence(presence));
                    if presence == Presence::Heard {
                        node.console.tell.notify_one();
                    }
                }
                PeerChange::Link(network, state) => {
                    tracing::info!(peer = name, network, ?state, "a network to the other node")
                }
                PeerChange::Restarted => {
                    tracing::info!(peer = name, "its daemon has started anew");
                    node.outboxes.forgotten(peer);
                }
                PeerChange::Rebooted => tracing::warn!(peer = name, "it has started anew"),
                PeerChange::Facts(_) => {}
            }
        }
        BeatEvent::Steady { node: peer, steady } => {
            node.tell_heard(peer, HeartbeatNews::Steady(steady))
        }
        BeatEvent::Stall(stall) => {
            tracing::warn!(
                late_ms = stall.late.as_millis() as u64,
                "this process did not run for a while: what it knows of others is old"
            );
        }
        BeatEvent::Replaced { by, serial } => stand_down(node, by, serial),
        BeatEvent::Stale { node: peer, serial } => returned(node, peer, serial),
        BeatEvent::Farm { from, bytes } => super::standalone::farm_beat(node, from, &bytes),
    }
}

/// Another node says so: everything here stops serving.
fn stand_down(node: &Node, by: NodeId, serial: u32) {
    let words = net::replaced(node.name(), serial);
    tracing::error!(by = node.cluster.name_of(by), "{words}");
    node.replaced.keep(serial, &words);
    for name in node.modules.read().keys() {
        node.status_store.note(name, &words, "replaced");
    }
    node.tell_all(|| Mail::Replaced(words.clone()));
}

/// The server that was replaced is there again.
fn returned(node: &Node, of: NodeId, serial: u32) {
    let name = node.cluster.name_of(of);
    let words = format!(
        "the former server of {name} is there again and is refused: it was replaced on {}, and its data is not used",
        net::serial_date(serial)
    );
    let concerned: Vec<String> = node
        .modules
        .read()
        .values()
        .filter(|handle| handle.module.nodes.contains(&of))
        .map(|handle| handle.module.name.clone())
        .collect();
    if concerned.is_empty() {
        tracing::warn!("{words}");
    }
    concerned
        .iter()
        .for_each(|module| node.status_store.note(module, &words, "replaced_returned"));
}
