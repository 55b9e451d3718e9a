//! `understudy failover`, `checks`, `reset`, `drain`, `undrain`, `guard` and `unguard`: settings
//! that the daemon applies immediately and stores.

use super::lifecycle::{check_all_nodes_accepted, print_dry_run};
use crate::args::{Global, ModuleNodeArgs, Switch, SwitchArgs};
use crate::{node, output};
use cluster_api::{CommandResponse, ModuleCommand, NodeOutcome, Request};
use cluster_config::ModuleKind;
use fsrepl::engine::options::EngineResult;
use fsrepl_types::report::{Failure, FailureKind};
use serde_json::json;

pub fn set_automatic_failover(args: &SwitchArgs, global: &Global) -> EngineResult {
    let on = args.to == Switch::On;
    let effect = if on {
        "automatic failover is on"
    } else {
        "automatic failover is off: no node is promoted automatically"
    };
    SettingCommand {
        request: Request::Failover,
        command_line: format_on_off_command("failover", args.to),
        args: &address_all_nodes(args),
        on: Some(on),
        effect,
        has_daemon_dry_run: true,
    }
    .execute(global)
}

pub fn set_checks_enabled(args: &SwitchArgs, global: &Global) -> EngineResult {
    let on = args.to == Switch::On;
    let effect = if on {
        "checks are on"
    } else {
        "checks are off: application failures that only a check would detect go unnoticed"
    };
    SettingCommand {
        request: Request::Checks,
        command_line: format_on_off_command("checks", args.to),
        args: &address_all_nodes(args),
        on: Some(on),
        effect,
        has_daemon_dry_run: false,
    }
    .execute(global)
}

pub fn reset_failure_count(args: &ModuleNodeArgs, global: &Global) -> EngineResult {
    SettingCommand {
        request: Request::Reset,
        command_line: "reset".into(),
        args,
        on: None,
        effect: "the failure count is reset",
        has_daemon_dry_run: true,
    }
    .execute(global)
}

/// Drains or undrains a farm server, by default the one on this node.
pub fn set_farm_server_drained(
    args: &ModuleNodeArgs,
    drained: bool,
    global: &Global,
) -> EngineResult {
    let module = node::fetch_module_status(global, &args.module)?;
    if module.kind != ModuleKind::Farm {
        let reason = format!(
            "it is a {} module, and only farm servers can be drained",
            module.kind
        );
        let hint = if module.is_mirror() {
            "to move it off a node, use `understudy swap MODULE` or `understudy stop \
                MODULE --node NODE`"
        } else {
            "to take it out of service, use `understudy stop MODULE`"
        };
        return Err(Failure::new(
            FailureKind::Usage,
            format!("cannot drain {}", args.module),
            reason,
            hint,
        ));
    }
    let target_args = ModuleNodeArgs {
        node: Some(args.node.clone().unwrap_or(module.node)),
        ..args.clone()
    };
    let (command_line, effect) = match drained {
        true => (
            "drain",
            "accepts no new clients; existing connections are kept until the drain deadline",
        ),
        false => ("undrain", "accepts new clients again"),
    };
    SettingCommand {
        request: Request::Drain,
        command_line: command_line.into(),
        args: &target_args,
        on: Some(drained),
        effect,
        has_daemon_dry_run: false,
    }
    .execute(global)
}

/// Makes the replicated directories read-only (guarded) or writable while the module is stopped, by
/// default on all nodes.
pub fn set_write_protection(args: &ModuleNodeArgs, guarded: bool, global: &Global) -> EngineResult {
    let module = node::fetch_module_status(global, &args.module)?;
    if !module.is_mirror() {
        let reason = format!(
            "it is a {} module, and only mirror modules have replicated directories",
            module.kind
        );
        return Err(Failure::new(
            FailureKind::Usage,
            format!("cannot change the write protection of {}", args.module),
            reason,
            "specify a mirror module",
        ));
    }
    let (command_line, effect) = match guarded {
        true => ("guard", "its directories are read-only while it is stopped"),
        false => (
            "unguard",
            "its directories are writable while it is stopped",
        ),
    };
    SettingCommand {
        request: Request::Guard,
        command_line: command_line.into(),
        args,
        on: Some(guarded),
        effect,
        has_daemon_dry_run: false,
    }
    .execute(global)
}

fn address_all_nodes(args: &SwitchArgs) -> ModuleNodeArgs {
    ModuleNodeArgs {
        module: args.module.clone(),
        node: None,
        pace: args.pace.clone(),
    }
}

fn format_on_off_command(verb: &str, to: Switch) -> String {
    format!("{verb} {}", if to == Switch::On { "on" } else { "off" })
}

/// A command that changes one setting.
struct SettingCommand<'a> {
    request: fn(ModuleCommand) -> Request,
    /// The command as the operator types it.
    command_line: String,
    args: &'a ModuleNodeArgs,
    on: Option<bool>,
    effect: &'a str,
    /// True if the daemon supports a dry run of this command.
    has_daemon_dry_run: bool,
}

impl SettingCommand<'_> {
    fn execute(&self, global: &Global) -> EngineResult {
        let (name, pace) = (&self.args.module, &self.args.pace);
        let module = node::fetch_module_status(global, name)?;
        if pace.dry_run && !self.has_daemon_dry_run {
            self.dry_run_without_daemon(&module, global)?;
            return Ok(());
        }
        let command = ModuleCommand {
            module: name.clone(),
            node: self.args.node.clone(),
            on: self.on,
            dry_run: pace.dry_run,
            ..ModuleCommand::default()
        };
        let response: CommandResponse =
            node::call_daemon(global, &(self.request)(command), pace.timeout)?;
        if pace.dry_run {
            print_dry_run(name, &self.command_line, &response, global);
            return Ok(());
        }
        self.print_result(&response, global);
        check_all_nodes_accepted(name, &response)
    }

    /// Performs a dry run without the daemon, for commands that the daemon cannot simulate. It
    /// fails only if the module is not configured on the given node.
    fn dry_run_without_daemon(
        &self,
        module: &crate::model::ModuleStatus,
        global: &Global,
    ) -> EngineResult {
        let nodes: Vec<&str> = module.nodes.iter().map(|on| on.node.as_str()).collect();
        let targets: Vec<&str> = match &self.args.node {
            None => nodes.clone(),
            Some(name) => nodes.iter().copied().filter(|node| node == name).collect(),
        };
        if targets.is_empty() {
            let reason = format!(
                "it is not configured on {}",
                self.args.node.as_deref().unwrap_or_default()
            );
            let hint = format!("specify one of {}", nodes.join(", "));
            return Err(Failure::new(
                FailureKind::Usage,
                format!("cannot run `{}` for {}", self.command_line, module.name),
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
        let name = &self.args.module;
        let nodes: Vec<&str> = response
            .nodes
            .iter()
            .map(|reply| reply.node.as_str())
            .collect();
        if global.json {
            output::print_json(&json!({
                "event": "done",
                "module": name,
                "verb": self.command_line,
                "nodes": nodes,
            }));
        } else {
            output::print_line(&format!("{name} on {}: {}", nodes.join(", "), self.effect));
        }
    }
}
