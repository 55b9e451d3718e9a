//! What the command line asks for: answered here, or carried to the node that it concerns.

mod commands;
mod config;
pub mod create;
mod engines;
mod first;
mod repair;
pub mod status;

pub use status::redact;

pub(super) use engines::status as engine_status;

use super::node::{Handle, Node};
use crate::NodeId;
use crate::api::{Events, Forwarded, Log, Pong, Request, SCHEMA, ToEngine};
use crate::login::Users;
use crate::net::Message;
use fsrepl::node::api::Confirmed;
use fsrepl::report::{Failure, FailureKind};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

/// A refusal in the present state.
pub(super) fn refused(what: impl Into<String>, why: impl Into<String>, cure: &str) -> Failure {
    Failure::new(FailureKind::Refused, what, why, cure)
}

/// A word that makes no sense.
pub(super) fn usage(what: impl Into<String>, why: impl Into<String>, cure: &str) -> Failure {
    Failure::new(FailureKind::Usage, what, why, cure)
}

/// From the local command line: goes where it belongs.
pub fn answer(node: &Arc<Node>, request: Request) -> Result<Value, Failure> {
    wait_loaded(node, &request)?;
    if let Some(order) = request.order() {
        return say(commands::everywhere(node, &request, order)?);
    }
    if let Some(name) = request.node() {
        return on(node, node_named(node, name)?, &request);
    }
    match request {
        Request::Engine(to) => to_engine(node, to),
        Request::FirstLook {
            module,
            node: target,
        } => say(first::everywhere(node, &module, target.as_deref())?),
        Request::ConfigDiff { node: only } => say(config::diff(node, only.as_deref())?),
        Request::ConfigPush {
            node: only,
            dry_run,
        } => say(config::push(node, only.as_deref(), dry_run)?),
        Request::ConfigFacts {} => say(config::compare(node)?),
        Request::NodeReplace {
            node: name,
            dry_run,
        } => say(config::replace_everywhere(node, &name, dry_run)?),
        other => here(node, other),
    }
}

/// A daemon answers before it has loaded its modules, so that a second one finds the socket taken; what concerns modules waits.
fn wait_loaded(node: &Node, request: &Request) -> Result<(), Failure> {
    if matches!(request, Request::Ping {}) || node.wait_loaded() {
        return Ok(());
    }
    let why = format!("the daemon of {} is still starting", node.name());
    Err(refused(
        format!("cannot {}", request.verb()),
        why,
        "try again in a few seconds",
    ))
}

fn say(answer: impl Serialize) -> Result<Value, Failure> {
    Ok(json!(answer))
}

/// On this node, whoever asks.
pub fn here(node: &Arc<Node>, request: Request) -> Result<Value, Failure> {
    wait_loaded(node, &request)?;
    if let Some(order) = request.order() {
        return say(commands::here(node, &request, order)?);
    }
    match request {
        Request::Status { module } => say(status::whole(node, module.as_deref())),
        Request::Engine(to) => engine_here(node, &to),
        Request::PutBack {
            module, dry_run, ..
        } => say(commands::put_back(node, &module, dry_run)?),
        Request::FirstHere { module } => say(first::here(node, &module)?),
        Request::ModulePrepare(new) => say(create::prepare(node, &new)?),
        Request::Log(asked) => say(log(node, &asked)?),
        Request::Reload {} => say(config::reload(node)?),
        Request::ConfigPack {} => say(config::pack(node)?),
        Request::ConfigUnpack { files } => say(config::unpack(node, &files)?),
        Request::ConfigFactsHere {} => say(config::facts(node)),
        Request::NodeReplaced { node: name, serial } => {
            say(config::replace_here(node, &name, serial)?)
        }
        Request::Support { .. } => say(status::support(node)),
        Request::Whose { module, client } => say(commands::whose(node, &module, client)?),
        Request::Shutdown {} => say(commands::shutdown(node)?),
        Request::Console {} => say(commands::console(node)?),
        Request::Users { text } => {
            take_users(node, &text)?;
            say(Confirmed { schema: SCHEMA })
        }
        Request::Ping {} => say(Pong {
            schema: SCHEMA,
            node: node.name().to_owned(),
            version: node.version.clone(),
            pid: std::process::id(),
            config_digest: node.digest.read().clone(),
        }),
        other => Err(usage(
            format!("cannot answer `{}`", other.verb()),
            "only a command line may ask that",
            "ask the daemon of this node",
        )),
    }
}

fn take_users(node: &Node, text: &str) -> Result<(), Failure> {
    let failed = |why: String| {
        Failure::new(
            FailureKind::Failed,
            "cannot keep the console's users",
            why,
            "see the configuration directory",
        )
    };
    let users: Users = serde_json::from_str(text).map_err(|why| failed(why.to_string()))?;
    node.console
        .told(&node.config, users)
        .map_err(|why| failed(why.to_string()))
}

/// Tells the other nodes the console's users. Those that could not be told; they are told when they are back.
pub fn tell_users(node: &Arc<Node>) -> Vec<String> {
    let request = Request::Users {
        text: json!(node.console.users()).to_string(),
    };
    node.console.untold.store(false, SeqCst);
    let others = node
        .cluster
        .nodes
        .iter()
        .filter(|member| member.id != node.me);
    let missing: Vec<String> = others
        .filter(|member| ask::<Confirmed>(node, member.id, &request).is_err())
        .map(|member| member.name.clone())
        .collect();
    node.console.untold.fetch_or(!missing.is_empty(), SeqCst);
    missing
}

/// Events of a module on this node: the last `count`, or those after number `after`, waited for at most `wait_ms`.
fn log(node: &Node, asked: &Log) -> Result<Events, Failure> {
    let Some(log) = node.status_store.log(&asked.module) else {
        return Err(unknown(node, &asked.module));
    };
    let count = asked.count.unwrap_or(50).min(1000) as usize;
    let events = match asked.after {
        Some(after) => log.follow(
            after,
            count,
            Duration::from_millis(asked.wait_ms).min(Duration::from_secs(30)),
        ),
        None => log.tail(count).map_err(|why| {
            Failure::new(
                FailureKind::Failed,
                "cannot read the log",
                why.to_string(),
                "",
            )
        })?,
    };
    Ok(Events {
        schema: SCHEMA,
        position: log.position(),
        events,
    })
}

/// For one request to another node: an engine there may have to end a session.
const PATIENCE: Duration = Duration::from_secs(30);

/// There is no such module.
pub fn unknown(node: &Node, module: &str) -> Failure {
    let known: Vec<String> = node.modules.read().keys().cloned().collect();
    let cure = if known.is_empty() {
        "make one with `understudy module create`".to_owned()
    } else {
        format!("name one of: {}", known.join(", "))
    };
    Failure::new(
        FailureKind::Usage,
        format!("cannot do that with {module}"),
        format!("{} runs no module of that name", node.name()),
        cure,
    )
}

/// The module as this node runs it.
pub fn handle(node: &Node, module: &str) -> Result<Handle, Failure> {
    node.module(module).ok_or_else(|| unknown(node, module))
}

/// A node by its name.
pub fn node_named(node: &Node, name: &str) -> Result<NodeId, Failure> {
    node.cluster
        .node(name)
        .map(|found| found.id)
        .ok_or_else(|| {
            let names: Vec<&str> = node
                .cluster
                .nodes
                .iter()
                .map(|node| node.name.as_str())
                .collect();
            usage(
                "cannot do that",
                format!("the cluster has no node {name}"),
                &format!("name one of: {}", names.join(", ")),
            )
        })
}

/// Asks another node.
pub fn ask<A: DeserializeOwned>(node: &Node, to: NodeId, request: &Request) -> Result<A, Failure> {
    ask_within(node, to, request, PATIENCE)
}

/// The same, which may not take longer than that.
pub fn ask_within<A: DeserializeOwned>(
    node: &Node,
    to: NodeId,
    request: &Request,
    patience: Duration,
) -> Result<A, Failure> {
    let name = node.cluster.name_of(to);
    let what = format!("cannot ask {name}");
    let Some(client) = node.clients.get(&to) else {
        return Err(usage(what, "it is this node", ""));
    };
    let said = json!(request);
    let message = Message::Operator {
        verb: said["verb"].as_str().unwrap_or_default().to_owned(),
        args: said["args"].to_string(),
    };
    let bytes = client.call(&message.encode(), patience).map_err(|why| {
        let cure = "look whether its daemon runs and whether its addresses can be reached";
        Failure::new(
            FailureKind::Unreachable,
            what.clone(),
            why.to_string(),
            cure,
        )
    })?;
    let odd = |why: String| {
        Failure::new(
            FailureKind::Failed,
            what.clone(),
            why,
            "use the same version of understudy on all nodes",
        )
    };
    match Message::decode(&bytes).map_err(|why| odd(why.to_string()))? {
        Message::Result(text) => serde_json::from_str(&text).map_err(|why| odd(why.to_string())),
        Message::Failure {
            exit,
            what,
            why,
            cure,
        } => Err(Failure::new(kind(exit), what, why, cure)),
        Message::Error { reason, .. } => Err(odd(reason)),
        _ => Err(odd("its answer makes no sense".into())),
    }
}

fn kind(exit: u8) -> FailureKind {
    use FailureKind::{Differs, Failed, Refused, TimedOut, Unreachable, Usage};
    [Failed, Usage, Refused, TimedOut, Differs, Unreachable]
        .into_iter()
        .find(|kind| kind.exit_code() == exit)
        .unwrap_or(Failed)
}

/// On a node: this one or another.
pub fn on(node: &Arc<Node>, to: NodeId, request: &Request) -> Result<Value, Failure> {
    if to == node.me {
        here(node, request.clone())
    } else {
        ask(node, to, request)
    }
}

/// Where the module serves; none: nowhere that is known.
pub fn leader(node: &Node, module: &str) -> Option<NodeId> {
    let leads = |state: &str| matches!(state, "PRIM" | "ALONE" | "UP");
    if node
        .status_store
        .own(module)
        .is_some_and(|shown| leads(&shown.state))
    {
        return Some(node.me);
    }
    let others = node.clients.keys().copied();
    others.into_iter().find(|&id| {
        node.status_store.other(id).is_some_and(|other| {
            other
                .modules
                .get(module)
                .is_some_and(|shown| leads(&shown.snapshot.state))
        })
    })
}

/// Asks the engine of a module on the node that is named, else where it leads.
pub fn to_engine(node: &Arc<Node>, to: ToEngine) -> Result<Value, Failure> {
    let place = match &to.node {
        Some(name) => node_named(node, name)?,
        None => leader(node, &to.module).unwrap_or(node.me),
    };
    on(node, place, &Request::Engine(to))
}

/// Asks the engine of a module on this node.
pub fn engine_here(node: &Node, to: &ToEngine) -> Result<Value, Failure> {
    let module = handle(node, &to.module)?.module;
    let answer = engines::ask(
        node,
        &module,
        &to.request,
        to.directory.as_deref(),
        PATIENCE,
    )?;
    Ok(json!(Forwarded {
        schema: SCHEMA,
        node: node.name().to_owned(),
        answer
    }))
}
