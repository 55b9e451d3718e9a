//! `understudy failover`, `checks`, `reset`, `drain`, `undrain`, `guard` and `unguard`: settings
//! that the daemon applies immediately and stores.

use super::lifecycle::{check_all_accepted, print_dry_run};
use crate::args::{Global, ModuleNodeArgs, Switch, SwitchArgs};
use crate::{node, output};
use cluster::api::{CommandResponse, ModuleCommand, NodeOutcome, Request};
use fsrepl::node::options::EngineResult;
use fsrepl::report::{Failure, FailureKind};
use serde_json::json;

pub fn failover(args: &SwitchArgs, global: &Global) -> EngineResult {
    let on = args.to == Switch::On;
    let effect = if on {
        "automatic failover is on"
    } else {
        "automatic failover is off: no node is promoted automatically"
    };
    SettingCommand {
        request: Request::Failover,
        command_line: command_text("failover", args.to),
        order: &args.order,
        on: Some(on),
        effect,
        has_daemon_dry_run: true,
    }
    .execute(global)
}

pub fn checks(args: &SwitchArgs, global: &Global) -> EngineResult {
    let on = args.to == Switch::On;
    let effect = if on {
        "checks are on"
    } else {
        "checks are off: application failures that only a check would detect go unnoticed"
    };
    SettingCommand {
        request: Request::Checks,
        command_line: command_text("checks", args.to),
        order: &args.order,
        on: Some(on),
        effect,
        has_daemon_dry_run: false,
    }
    .execute(global)
}

pub fn reset(args: &ModuleNodeArgs, global: &Global) -> EngineResult {
    SettingCommand {
        request: Request::Reset,
        command_line: "reset".into(),
        order: args,
        on: None,
        effect: "the failure count is reset",
        has_daemon_dry_run: true,
    }
    .execute(global)
}

/// Drains or undrains a farm server, by default the one on this node.
pub fn drain(args: &ModuleNodeArgs, drained: bool, global: &Global) -> EngineResult {
    let module = node::module(global, &args.module)?;
    if module.kind != "farm" {
        let reason = format!(
            "it is a {}, and only farm servers can be drained",
            module.kind
        );
        let hint = if module.is_mirror() {
            "use `understudy swap` or `understudy stop --node`"
        } else {
            "use `understudy stop`"
        };
        return Err(Failure::new(
            FailureKind::Usage,
            format!("cannot drain {}", args.module),
            reason,
            hint,
        ));
    }
    let order = ModuleNodeArgs {
        node: Some(args.node.clone().unwrap_or(module.node)),
        ..args.clone()
    };
    let (command_line, effect) = match drained {
        true => (
            "drain",
            "accepts no new clients; existing connections are kept",
        ),
        false => ("undrain", "accepts new clients again"),
    };
    SettingCommand {
        request: Request::Drain,
        command_line: command_line.into(),
        order: &order,
        on: Some(drained),
        effect,
        has_daemon_dry_run: false,
    }
    .execute(global)
}

/// Guards or unguards the directories, by default on all nodes.
pub fn guard(args: &ModuleNodeArgs, covered: bool, global: &Global) -> EngineResult {
    let module = node::module(global, &args.module)?;
    if !module.is_mirror() {
        let reason = format!(
            "it is a {}, and only mirrors have replicated directories",
            module.kind
        );
        return Err(Failure::new(
            FailureKind::Usage,
            format!("cannot guard or unguard {}", args.module),
            reason,
            "specify a mirror module",
        ));
    }
    let (command_line, effect) = match covered {
        true => ("guard", "its directories are read-only while it is stopped"),
        false => (
            "unguard",
            "its directories are writable while it is stopped",
        ),
    };
    SettingCommand {
        request: Request::Guard,
        command_line: command_line.into(),
        order: args,
        on: Some(covered),
        effect,
        has_daemon_dry_run: false,
    }
    .execute(global)
}

fn command_text(verb: &str, to: Switch) -> String {
    format!("{verb} {}", if to == Switch::On { "on" } else { "off" })
}

/// A command that changes one setting.
struct SettingCommand<'a> {
    request: fn(ModuleCommand) -> Request,
    /// The command as the operator types it.
    command_line: String,
    order: &'a ModuleNodeArgs,
    on: Option<bool>,
    effect: &'a str,
    /// True if the daemon supports a dry run of this command.
    has_daemon_dry_run: bool,
}

impl SettingCommand<'_> {
    fn execute(&self, global: &Global) -> EngineResult {
        let (name, pace) = (&self.order.module, &self.order.pace);
        let module = node::module(global, name)?;
        if pace.dry_run && !self.has_daemon_dry_run {
            self.dry_run_locally(&module, global)?;
            return Ok(());
        }
        let order = ModuleCommand {
            module: name.clone(),
            node: self.order.node.clone(),
            on: self.on,
            dry_run: pace.dry_run,
            ..ModuleCommand::default()
        };
        let response: CommandResponse = node::call(global, &(self.request)(order), pace.timeout)?;
        if pace.dry_run {
            print_dry_run(name, &self.command_line, &response, global);
            return Ok(());
        }
        self.print_result(&response, global);
        check_all_accepted(name, &response)
    }

    /// Performs a dry run locally, for commands that the daemon cannot simulate. Only an invalid
    /// node is rejected.
    fn dry_run_locally(
        &self,
        module: &crate::model::ModuleStatus,
        global: &Global,
    ) -> EngineResult {
        let nodes: Vec<&str> = module.nodes.iter().map(|on| on.node.as_str()).collect();
        let targets: Vec<&str> = match &self.order.node {
            None => nodes.clone(),
            Some(name) => nodes.iter().copied().filter(|node| node == name).collect(),
        };
        if targets.is_empty() {
            let reason = format!(
                "it is not configured on {}",
                self.order.node.as_deref().unwrap_or_default()
            );
            let hint = format!("specify one of {}", nodes.join(", "));
            return Err(Failure::new(
                FailureKind::Usage,
                format!("cannot {} {}", self.command_line, module.name),
                reason,
                hint,
            ));
        }
        let nodes = targets
            .iter()
            .map(|node| NodeOutcome {
                node: (*node).to_owned(),
                effect: self.effect.to_owned(),
                ..NodeOutcome::default()
            })
            .collect();
        print_dry_run(
            &module.name,
            &self.command_line,
            &CommandResponse {
                nodes,
                ..CommandResponse::default()
            },
            global,
        );
        Ok(())
    }

    fn print_result(&self, response: &CommandResponse, global: &Global) {
        let name = &self.order.module;
        let nodes: Vec<&str> = response.nodes.iter().map(|one| one.node.as_str()).collect();
        if global.json {
            output::object(
                &json!({ "event": "done", "module": name, "verb": self.command_line, "nodes": nodes }),
            );
        } else {
            output::line(&format!("{name} on {}: {}", nodes.join(", "), self.effect));
        }
    }
}
