//! `understudy key rotate`.

use crate::args::{Global, KeyArgs, KeyCommand};
use crate::{node, output};
use cluster::api::Request;
use cluster::api::keys::KeyRotation;
use fsrepl::engine::options::EngineResult;

pub fn run_key_command(args: &KeyArgs, global: &Global) -> EngineResult {
    let KeyCommand::Rotate { dry_run, timeout } = args.command;
    let rotation: KeyRotation =
        node::call_daemon(global, &Request::KeyRotate { dry_run }, timeout)?;
    if global.json {
        output::print_json(&rotation);
        return Ok(());
    }
    let nodes = rotation.nodes.join(", ");
    output::print_line(&match rotation.fingerprint {
        Some(fingerprint) => format!(
            "replaced the cluster key on {nodes} (fingerprint {fingerprint}); update any backup of \
             the key file"
        ),
        None => format!("the cluster key can be replaced on {nodes}; nothing was changed"),
    });
    Ok(())
}
