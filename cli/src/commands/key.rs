//! `understudy key rotate`.

use crate::args::{Global, KeyArgs, KeyCommand};
use crate::{node, output};
use cluster_api::Request;
use cluster_api::keys::KeyRotation;
use fsrepl::engine::options::EngineResult;

pub fn run_key_command(args: &KeyArgs, global: &Global) -> EngineResult {
    let KeyCommand::Rotate {
        witness,
        dry_run,
        timeout,
    } = args.command;
    let (request, name) = match witness {
        true => (Request::WitnessKeyRotate { dry_run }, "witness"),
        false => (Request::KeyRotate { dry_run }, "cluster"),
    };
    let rotation: KeyRotation = node::call_daemon(global, &request, timeout)?;
    if global.json {
        output::print_json(&rotation);
        return Ok(());
    }
    let nodes = rotation.nodes.join(", ") + if witness { " and the witness" } else { "" };
    output::print_line(&match rotation.fingerprint {
        Some(fingerprint) => format!(
            "replaced the {name} key on {nodes} (fingerprint {fingerprint}); update any backup of \
             the key file"
        ),
        None => format!("the {name} key can be replaced on {nodes}; nothing was changed"),
    });
    Ok(())
}
