//! `understudy failover`, `checks`, `reset`, `drain` and `undrain`: what the daemon takes in at once and keeps.

use super::order::{not_told, tell_dry};
use crate::args::{Global, OrderArgs, Switch, SwitchArgs};
use crate::{node, output};
use cluster::api::{Follows, Order, Ordered, Request};
use fsrepl::node::options::Outcome;
use fsrepl::report::{Failure, FailureKind};
use serde_json::json;

pub fn failover(args: &SwitchArgs, global: &Global) -> Outcome {
    let on = args.to == Switch::On;
    let done = if on {
        "automatic failover is on"
    } else {
        "automatic failover is off: no node becomes primary by itself"
    };
    SwitchOrder {
        request: Request::Failover,
        typed: words("failover", args.to),
        order: &args.order,
        on: Some(on),
        done,
        tries: true,
    }
    .carry(global)
}

pub fn checks(args: &SwitchArgs, global: &Global) -> Outcome {
    let on = args.to == Switch::On;
    let done = if on {
        "checks are on"
    } else {
        "checks are off: a failure of the application that only they see goes unnoticed"
    };
    SwitchOrder {
        request: Request::Checks,
        typed: words("checks", args.to),
        order: &args.order,
        on: Some(on),
        done,
        tries: false,
    }
    .carry(global)
}

pub fn reset(args: &OrderArgs, global: &Global) -> Outcome {
    SwitchOrder {
        request: Request::Reset,
        typed: "reset".into(),
        order: args,
        on: None,
        done: "failures counted so far are forgotten",
        tries: true,
    }
    .carry(global)
}

/// Without a node: this one.
pub fn drain(args: &OrderArgs, drained: bool, global: &Global) -> Outcome {
    let module = node::module(global, &args.module)?;
    if module.kind != "farm" {
        let why = format!(
            "it is a {}, and only servers of farms are drained",
            module.kind
        );
        let cure = if module.is_mirror() {
            "use `understudy swap` or `understudy stop --node`"
        } else {
            "use `understudy stop`"
        };
        return Err(Failure::new(
            FailureKind::Usage,
            format!("cannot drain {}", args.module),
            why,
            cure,
        ));
    }
    let order = OrderArgs {
        node: Some(args.node.clone().unwrap_or(module.node)),
        ..args.clone()
    };
    let (typed, done) = match drained {
        true => ("drain", "gets no new clients; who is connected stays"),
        false => ("undrain", "gets new clients again"),
    };
    SwitchOrder {
        request: Request::Drain,
        typed: typed.into(),
        order: &order,
        on: Some(drained),
        done,
        tries: false,
    }
    .carry(global)
}

/// Without a node: on all of them.
pub fn guard(args: &OrderArgs, covered: bool, global: &Global) -> Outcome {
    let module = node::module(global, &args.module)?;
    if !module.is_mirror() {
        let why = format!(
            "it is a {}, and only mirrors have replicated directories",
            module.kind
        );
        return Err(Failure::new(
            FailureKind::Usage,
            format!("cannot do that with {}", args.module),
            why,
            "name a mirror",
        ));
    }
    let (typed, done) = match covered {
        true => ("guard", "its directories are covered while it is stopped"),
        false => (
            "unguard",
            "its directories are open to edit while it is stopped",
        ),
    };
    SwitchOrder {
        request: Request::Guard,
        typed: typed.into(),
        order: args,
        on: Some(covered),
        done,
        tries: false,
    }
    .carry(global)
}

fn words(verb: &str, to: Switch) -> String {
    format!("{verb} {}", if to == Switch::On { "on" } else { "off" })
}

/// One of them.
struct SwitchOrder<'a> {
    request: fn(Order) -> Request,
    /// As the operator says it.
    typed: String,
    order: &'a OrderArgs,
    on: Option<bool>,
    done: &'a str,
    /// The daemon can say what would follow.
    tries: bool,
}

impl SwitchOrder<'_> {
    fn carry(&self, global: &Global) -> Outcome {
        let (name, pace) = (&self.order.module, &self.order.pace);
        let module = node::module(global, name)?;
        if pace.dry_run && !self.tries {
            self.dry(&module, global)?;
            return Ok(());
        }
        let order = Order {
            module: name.clone(),
            node: self.order.node.clone(),
            on: self.on,
            dry_run: pace.dry_run,
            ..Order::default()
        };
        let answer: Ordered = node::ask(global, &(self.request)(order), pace.timeout)?;
        if pace.dry_run {
            tell_dry(name, &self.typed, &answer, global);
            return Ok(());
        }
        self.tell(&answer, global);
        not_told(name, &answer)
    }

    /// Nothing is refused of what the daemon cannot try; a node that is wrong is.
    fn dry(&self, module: &crate::model::ModuleStatus, global: &Global) -> Outcome {
        let nodes: Vec<&str> = module.nodes.iter().map(|on| on.node.as_str()).collect();
        let meant: Vec<&str> = match &self.order.node {
            None => nodes.clone(),
            Some(name) => nodes.iter().copied().filter(|node| node == name).collect(),
        };
        if meant.is_empty() {
            let why = format!(
                "it does not run on {}",
                self.order.node.as_deref().unwrap_or_default()
            );
            let cure = format!("name one of {}", nodes.join(", "));
            return Err(Failure::new(
                FailureKind::Usage,
                format!("cannot {} {}", self.typed, module.name),
                why,
                cure,
            ));
        }
        let nodes = meant
            .iter()
            .map(|node| Follows {
                node: (*node).to_owned(),
                follows: self.done.to_owned(),
                ..Follows::default()
            })
            .collect();
        tell_dry(
            &module.name,
            &self.typed,
            &Ordered {
                nodes,
                ..Ordered::default()
            },
            global,
        );
        Ok(())
    }

    fn tell(&self, answer: &Ordered, global: &Global) {
        let name = &self.order.module;
        let nodes: Vec<&str> = answer.nodes.iter().map(|one| one.node.as_str()).collect();
        if global.json {
            output::object(
                &json!({ "event": "done", "module": name, "verb": self.typed, "nodes": nodes }),
            );
        } else {
            output::line(&format!("{name} on {}: {}", nodes.join(", "), self.done));
        }
    }
}
