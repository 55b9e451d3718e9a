//! Orders to modules.

use super::super::mailbox::{Mail, Refusal};
use super::super::node::{Handle, Node};
use super::super::status_store::DesiredState;
use super::{first, refused, usage};
use crate::NodeId;
use crate::api::{ConsoleLink, Follows, Missed, Order, Ordered, Owners, Request, SCHEMA, Stopped};
use crate::config::ModuleKind;
use crate::daemon::operator;
use crate::failover::{Accept, Command};
use crate::verdict::chain::{chain, last_time};
use crate::verdict::snapshot::promotion_note;
use crossbeam::channel::bounded;
use fsrepl::node::api::PutBack;
use fsrepl::node::control;
use fsrepl::report::{Failure, FailureKind};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

/// A module's thread may be ending a session when it is asked.
const PATIENCE: Duration = Duration::from_secs(30);

/// To leave the directories and to tell the other nodes, when the machine goes down and the applications have stopped.
const LEAVING: Duration = Duration::from_secs(60);

/// Where an order goes.
enum Target {
    All,
    One(NodeId),
}

/// Finds the nodes that an order concerns, and gives it to them.
pub fn everywhere(node: &Arc<Node>, request: &Request, order: &Order) -> Result<Ordered, Failure> {
    let handle = operator::handle(node, &order.module)?;
    let module = &handle.module.name;
    let what = || format!("cannot {} {module}", request.verb());
    let named = order
        .node
        .as_deref()
        .map(|name| operator::node_named(node, name))
        .transpose()?;
    if let Some(id) = named.filter(|id| !handle.module.nodes.contains(id)) {
        return Err(usage(
            what(),
            format!("it does not run on {}", node.cluster.name_of(id)),
            "name one of its nodes",
        ));
    }
    let target = match (request, named) {
        (_, Some(id)) => Target::One(id),
        (Request::Promote(_), None) => Target::One(node.me),
        (Request::Restart(_) | Request::Swap(_), None) => match operator::leader(node, module) {
            Some(id) => Target::One(id),
            None => {
                return Err(refused(
                    what(),
                    "it serves on no node",
                    "see `understudy status`",
                ));
            }
        },
        (Request::Drain(_), None) => {
            return Err(usage(what(), "no node is named", "name one with --node"));
        }
        _ => Target::All,
    };
    let mut answer = match target {
        Target::One(id) if order.accept == Some(Accept::First) => {
            first::must_be_good(node, &handle, id, order.replace.as_deref())?;
            let mut answer = Ordered {
                schema: SCHEMA,
                nodes: vec![on(node, id, request)?],
                ..Ordered::default()
            };
            if !order.dry_run {
                answer.failed = follow_first(node, &handle, id);
            }
            answer
        }
        Target::One(id) => Ordered {
            schema: SCHEMA,
            nodes: vec![on(node, id, request)?],
            ..Ordered::default()
        },
        Target::All => all(node, &handle, request, order)?,
    };
    if let Some((status, _)) = order
        .dry_run
        .then(|| operator::status::judged(node, module))
        .flatten()
    {
        let home = handle
            .module
            .preferred
            .filter(|_| handle.module.failback)
            .map(|id| node.cluster.name_of(id));
        answer.chain = chain(&status, request, &answer.nodes, home);
        answer.last_time = last_time(&status, &answer.nodes);
    }
    Ok(answer)
}

fn on(node: &Arc<Node>, id: NodeId, request: &Request) -> Result<Follows, Failure> {
    let name = node.cluster.name_of(id);
    let follows: Follows = control::understand(name, operator::on(node, id, request)?)?;
    Ok(Follows {
        node: name.to_owned(),
        ..follows
    })
}

/// The good side is named: the other one may begin to copy it, without a further order.
fn follow_first(node: &Arc<Node>, handle: &Handle, first: NodeId) -> Option<Missed> {
    let start = Request::Start(Order {
        module: handle.module.name.clone(),
        ..Order::default()
    });
    let others = handle.module.nodes.iter().filter(|&&id| id != first);
    let told = others.map(|&id| (id, on(node, id, &start)));
    // Who refuses had been started before.
    let failed = told.filter_map(|(id, told)| {
        Some((
            id,
            told.err().filter(|why| why.kind != FailureKind::Refused)?,
        ))
    });
    // Each of them is told, whoever of them fails.
    failed.fold(None, |_, (id, why)| Some(missed(node, id, &start, &why)))
}

fn missed(node: &Node, id: NodeId, request: &Request, why: &Failure) -> Missed {
    Missed {
        node: node.cluster.name_of(id).to_owned(),
        error: why.to_string(),
        verb: request.verb(),
    }
}

fn all(
    node: &Arc<Node>,
    handle: &Handle,
    request: &Request,
    order: &Order,
) -> Result<Ordered, Failure> {
    // Both know that the other one stops as well: nobody takes over.
    let both = matches!(request, Request::Stop(_)) && handle.module.kind == ModuleKind::Mirror;
    let request = if both {
        Request::StopAll(order.clone())
    } else {
        request.clone()
    };
    let mut answer = Ordered {
        schema: SCHEMA,
        ..Ordered::default()
    };
    let mut failure = None;
    for &id in &handle.module.nodes {
        match on(node, id, &request) {
            Ok(follows) => answer.nodes.push(follows),
            Err(why) => {
                answer.failed = Some(missed(node, id, &request, &why));
                failure = Some(Failure {
                    what: format!("{} ({})", why.what, node.cluster.name_of(id)),
                    ..why
                });
            }
        }
    }
    match failure {
        Some(failure) if answer.nodes.is_empty() => Err(failure),
        _ => Ok(answer),
    }
}

/// An order to a module on this node.
pub fn here(node: &Arc<Node>, request: &Request, order: &Order) -> Result<Follows, Failure> {
    let handle = operator::handle(node, &order.module)?;
    let module = &handle.module.name;
    let on = order.on.unwrap_or(true);
    let follows = |follows: String| Follows {
        node: node.name().to_owned(),
        follows,
        ..Follows::default()
    };
    let switch = |mail: Mail, wish: &dyn Fn(&mut DesiredState)| {
        if order.dry_run {
            return Ok(follows(format!(
                "{} is switched {}",
                request.verb(),
                if on { "on" } else { "off" }
            )));
        }
        node.status_store.wish(module, wish);
        let _ = handle.inputs.send(mail);
        Ok(follows(String::new()))
    };
    let command = match request {
        Request::Checks(_) => return switch(Mail::Checks(on), &|desired| desired.checks = on),
        Request::Drain(_) => return switch(Mail::Drain(on), &|desired| desired.drained = on),
        Request::Guard(_) => {
            let stopped = node
                .status_store
                .own(module)
                .is_some_and(|shown| shown.state == "STOP");
            if !on && !stopped {
                let what = format!("cannot open the directories of {module}");
                return Err(refused(
                    what,
                    "the module is not stopped",
                    "stop it on this node first",
                ));
            }
            return switch(Mail::Guard(on), &|desired| desired.guard = on);
        }
        Request::Start(_) => Command::Start,
        Request::Stop(_) => Command::Stop,
        Request::StopAll(_) => Command::StopAll,
        Request::Swap(_) => Command::Swap,
        Request::Restart(_) => Command::Restart,
        Request::Reset(_) => Command::Reset,
        Request::Failover(_) => Command::Failover(on),
        Request::Promote(_) => Command::Promote(order.accept),
        _ => return Err(usage("cannot do that", "it is no order", "")),
    };
    let answer = if order.dry_run {
        let (sender, answered) = bounded(1);
        let _ = handle.inputs.send(Mail::Try(command, sender));
        answered.recv_timeout(PATIENCE)
    } else {
        let (sender, answered) = bounded(1);
        let _ = handle.inputs.send(Mail::Command(command, sender));
        answered
            .recv_timeout(PATIENCE)
            .map(|answer| answer.map(|words| (words, "")))
    };
    let what = || format!("cannot {} {module}", request.verb());
    match answer {
        Ok(Ok((words, code))) => Ok(Follows {
            reason_code: code.to_owned(),
            ..follows(words)
        }),
        Ok(Err(Refusal { why, needs })) => {
            let kept = needs.map(|_| operator::status::local_kept(node, &handle));
            let has_snapshot = kept
                .as_ref()
                .and_then(|kept| kept.consistent.as_ref())
                .is_some_and(|snapshot| snapshot.reason.is_none());
            let say = |word: Accept| {
                if word == Accept::Inconsistent && has_snapshot {
                    // Promoting the inconsistent copy would discard the only usable state.
                    return format!(
                        "run `understudy kept {module} restore`, then `understudy promote {module} --accept outdated`"
                    );
                }
                format!(
                    "if that may be lost: `understudy promote {module} --accept {}`",
                    word.word()
                )
            };
            let cure = needs.map_or_else(|| "see `understudy status`".to_owned(), say);
            let note = kept.as_ref().and_then(|kept| promotion_note(module, kept));
            let reason = match note {
                Some(note) => format!("{why}; {note}"),
                None => why,
            };
            Err(refused(what(), reason, &cure))
        }
        Err(_) => {
            let why = "the module's thread is busy";
            Err(Failure::new(
                FailureKind::TimedOut,
                what(),
                why,
                "try again, and look into `understudy log`",
            ))
        }
    }
}

/// Puts the state from before an unfinished resync of a module on this node back. It takes as long as what the resync had
/// changed by then: who does not wait so long looks into the status.
pub fn put_back(node: &Arc<Node>, module: &str, dry_run: bool) -> Result<PutBack, Failure> {
    let handle = operator::handle(node, module)?;
    let what = format!("cannot put the last consistent state of {module} back");
    if handle.module.kind != ModuleKind::Mirror {
        return Err(refused(what, "it is no mirror", "name a mirror module"));
    }
    let (sender, answered) = bounded(1);
    let _ = handle.inputs.send(Mail::PutBack(dry_run, sender));
    let patience = crate::daemon::mirror::PUT_BACK;
    answered.recv_timeout(patience).unwrap_or_else(|_| {
        let cure = "it goes on; `understudy status` says when the data is outdated instead of inconsistent";
        Err(Failure::new(FailureKind::TimedOut, what, format!("it takes longer than {} s", patience.as_secs()), cure))
    })
}

/// The machine goes down: everything stops here in order, others take over, and what is wanted stays as it is.
pub fn shutdown(node: &Arc<Node>) -> Result<Stopped, Failure> {
    let handles: Vec<Handle> = node.modules.read().values().cloned().collect();
    for handle in &handles {
        let (sender, _) = bounded(1);
        let _ = handle.inputs.send(Mail::Passing(Command::Stop, sender));
    }
    let stopped = |handle: &Handle| {
        node.status_store
            .own(&handle.module.name)
            .is_none_or(|shown| shown.state == "STOP")
    };
    // After `stop_timeout` comes force, and what is left then is tried once more.
    let longest = handles
        .iter()
        .filter_map(|handle| Some(handle.module.application.as_ref()?.stop_timeout))
        .max();
    let limit = longest.unwrap_or_default() * 2 + LEAVING;
    crate::stops_within(limit);
    let until = std::time::Instant::now() + limit;
    while !handles.iter().all(stopped) {
        if std::time::Instant::now() > until {
            let why = "not every module has stopped";
            return Err(Failure::new(
                FailureKind::TimedOut,
                "cannot stop in order",
                why,
                "see `understudy status`",
            ));
        }
        node.status_store.wait(Duration::from_millis(200));
    }
    Ok(Stopped {
        schema: SCHEMA,
        stopped: handles.len(),
    })
}

/// `understudy console`: a link for one browser.
pub fn console(node: &Node) -> Result<ConsoleLink, Failure> {
    let fingerprint = node.console.fingerprint.lock().clone();
    if fingerprint.is_empty() {
        let cure = "see the daemon's log, and `console` in [ports] of cluster.toml";
        return Err(refused(
            "cannot open the console",
            "it is not served on this node",
            cure,
        ));
    }
    let own = &node.cluster.nodes[usize::from(node.me.0)];
    let address = SocketAddr::new(own.networks[0].advertise, node.cluster.ports.console);
    let url = format!("https://{address}/#{}", node.console.login.link(node.now()));
    Ok(ConsoleLink {
        schema: SCHEMA,
        url,
        fingerprint,
        authority: format!("https://{address}/authority.pem"),
    })
}

/// `understudy farm whose CLIENT_IP[:PORT] MODULE`
pub fn whose(node: &Node, module: &str, client: String) -> Result<Owners, Failure> {
    let what = "cannot tell whose that is";
    let part = node
        .farms
        .lock()
        .get(module)
        .cloned()
        .ok_or_else(|| operator::unknown(node, module))?;
    let alone = || client.parse::<IpAddr>().ok().map(|ip| (ip, None));
    let parsed = client
        .parse::<SocketAddr>()
        .ok()
        .map(|client| (client.ip(), Some(client.port())))
        .or_else(alone);
    let (ip, port) = parsed.ok_or_else(|| {
        usage(
            what,
            format!("`{client}` is no address"),
            "write IP or IP:PORT",
        )
    })?;
    let cure = "start it, or ask on a node where it runs";
    let rules = part
        .whose(ip, port)
        .ok_or_else(|| refused(what, format!("{module} does not run on this node"), cure))?;
    Ok(Owners {
        schema: SCHEMA,
        client,
        rules,
    })
}
