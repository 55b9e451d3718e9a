//! `understudy fence`. The command needs no daemon, because an engine may be waiting for its peer
//! to be fenced while no daemon is running.

use crate::args::{FenceArgs, FenceCommand, Global};
use crate::{node, output};
use cluster::fencer;
use cluster_config::Problem;
use cluster_config::load::load_cluster_for_startup;
use fsrepl::engine::options::EngineResult;
use fsrepl_types::report::{Failure, FailureKind, hint_for_io_error};
use serde_json::json;

pub fn run_fence_confirm_command(args: &FenceArgs, global: &Global) -> EngineResult {
    let FenceCommand::Confirm {
        node: name,
        dry_run,
    } = &args.command;
    let fail = |kind, cause: &str, hint: &str| {
        Failure::new(
            kind,
            format!("cannot confirm that {name} is powered off"),
            cause,
            hint,
        )
    };
    // A takeover may be waiting for this command, so an invalid auxiliary table must not block it.
    let (cluster, _) = load_cluster_for_startup(&global.config).map_err(|problems| {
        let hint = "run `understudy config check`";
        fail(FailureKind::Usage, &Problem::summarize(&problems), hint)
    })?;
    if cluster.fence.is_none() {
        let cause = "the cluster has no [fence] section";
        return Err(fail(
            FailureKind::Usage,
            cause,
            "if a module is waiting, `understudy status` shows why",
        ));
    }
    let Some(peer) = cluster.nodes.iter().find(|peer| peer.name == *name) else {
        let hint = "use a name from cluster.toml";
        return Err(fail(FailureKind::Usage, "there is no such node", hint));
    };
    let is_running = node::fetch_cluster_status(global, None).is_ok_and(|status| {
        let mut nodes = status.nodes.iter();
        nodes.any(|node| node.node == *name && node.is_heard())
    });
    if is_running {
        let hint = "power it off first, then run this command again on the surviving node";
        return Err(fail(
            FailureKind::Refused,
            "its daemon is still sending heartbeats",
            hint,
        ));
    }
    if !dry_run {
        fencer::record_manual_power_off_confirmation(&global.run, peer.id).map_err(|err| {
            let hint = format!("check that {} is writable", global.run.display());
            fail(
                FailureKind::Failed,
                &err.to_string(),
                hint_for_io_error(&err, &hint),
            )
        })?;
    }
    output::print_line(&if global.json {
        json!({
            "schema": output::SCHEMA,
            "event": "fence_confirmed",
            "node": name,
            "dry_run": dry_run,
        })
        .to_string()
    } else if *dry_run {
        format!("{name} would be treated as powered off (fenced) until it is reachable again")
    } else {
        format!("{name} is treated as powered off (fenced) until it is reachable again")
    });
    Ok(())
}
