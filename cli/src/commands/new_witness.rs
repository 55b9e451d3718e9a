//! The parts of `understudy invite --witness` that involve the other nodes.
//!
//! They receive the key before the invitation edits `cluster.toml`. From then on, `config apply`
//! can therefore complete an interrupted command.

use super::apply::apply_config;
use crate::args::{ApplyOptions, Global};
use crate::{node, output};
use cluster::engine::load_key_ring;
use cluster::invite::host::prepare_witness_keys;
use cluster::net::limits::WITNESS_START_TIMEOUT;
use cluster::witness::WitnessClient;
use cluster_api::Request;
use cluster_api::apply::{Purpose, Source};
use cluster_api::keys::SecretKey;
use cluster_api::step::{NodeReport, NodeStep, StepRequest};
use cluster_config::{Cluster, Quorum};
use cluster_core::quorum::witness::WitnessRequest;
use cluster_ops::wait::{Progress, Wait};
use fsrepl::engine::options::EngineResult;
use fsrepl_types::report::{Failure, FailureKind};
use std::time::Duration;

/// Sends the key of a future witness to all nodes except `local`.
pub fn distribute_key(cluster: &Cluster, local: &str, global: &Global) -> EngineResult {
    if matches!(
        cluster.quorum,
        Some(Quorum::Witness { .. } | Quorum::Etcd(_))
    ) {
        return Ok(());
    }
    let operation = "cannot send the witness key to all nodes";
    let ring = prepare_witness_keys(&global.config)
        .map_err(|err| Failure::new(FailureKind::Failed, operation, err.to_string(), ""))?;
    let keys = Vec::from_iter(ring.iter().map(|key| SecretKey(key.to_line().to_string())));
    for peer in cluster.nodes.iter().filter(|node| node.name != local) {
        let step = NodeStep::StoreWitnessKeys { keys: keys.clone() };
        let request = Request::Step(StepRequest::without_lock(Some(peer.name.clone()), step));
        node::call_daemon::<NodeReport>(global, &request, node::REQUEST_TIMEOUT)
            .map_err(|failure| failure.wrap(operation, "start the daemon on every node"))?;
    }
    Ok(())
}

/// Waits until the witness of `cluster` responds, and applies the local files to all nodes.
pub fn activate(cluster: &Cluster, timeout: Duration, global: &Global) -> EngineResult {
    let options = ApplyOptions {
        dry_run: false,
        yes: false,
        timeout: timeout.max(WITNESS_START_TIMEOUT),
    };
    wait_for_witness(cluster, timeout.min(WITNESS_START_TIMEOUT))
        .and_then(|()| apply_config(Source::LocalFiles, Purpose::Change, &options, global))
        .map_err(|failure| {
            let operation = "the witness has joined, but is not in use until `understudy config \
                             apply` succeeds on this node";
            failure.wrap(
                operation,
                "check that the witness runs, and that its port is reachable",
            )
        })?;
    if !global.json {
        output::print_line("the witness is in use");
    }
    Ok(())
}

fn wait_for_witness(cluster: &Cluster, timeout: Duration) -> EngineResult {
    let Some(Quorum::Witness { address, key_file }) = &cluster.quorum else {
        let reason = "it was removed from cluster.toml in the meantime";
        let hint = "restore [quorum]";
        return Err(Failure::new(
            FailureKind::Failed,
            "cannot query it",
            reason,
            hint,
        ));
    };
    let client = WitnessClient::new(*address, load_key_ring(key_file)?.into());
    let (query, limit) = (WitnessRequest::Query, cluster.profile.witness_timeout);
    let assess = || match client.send_request(Default::default(), &query, limit) {
        Ok(_) => Ok(Progress::Done),
        Err(err) => Ok(Progress::Working(err.to_string())),
    };
    let operation = format!("cannot query {address}");
    Wait::new(&operation, timeout).poll(assess).map(drop)
}
