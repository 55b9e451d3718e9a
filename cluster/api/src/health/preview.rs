//! Predicts the effects of a command on both nodes of a mirror, assuming that nothing fails. Each
//! node's state machine supplies its own first step, and the rest is derived from those. The result
//! is informational only.

use crate::status::{ModuleOnNode, ModuleStatus};
use crate::{NodeOutcome, Request};
use cluster_core::failover::{ReasonCode, State};

/// Returns the predicted steps of a command as sentences. `first_steps` holds the first step that
/// each node predicted for itself. The result is empty if there is nothing to add to those.
/// `failback_node` is the node to which the module returns automatically.
pub fn describe_steps_for_command_preview(
    module: &ModuleStatus,
    request: &Request,
    first_steps: &[NodeOutcome],
    failback_node: Option<&str>,
) -> Vec<String> {
    let with_code = |codes: &[ReasonCode]| -> Vec<(&str, &ModuleOnNode)> {
        let matching = first_steps
            .iter()
            .filter(|reply| codes.iter().any(|code| reply.reason_code == *code));
        matching
            .filter_map(|reply| Some((reply.node.as_str(), module.other_node(&reply.node)?)))
            .collect()
    };
    let addresses: Vec<&str> = module
        .virtual_ips
        .iter()
        .map(|virtual_ip| virtual_ip.address.as_str())
        .collect();
    let address = |verb: &str| {
        if addresses.is_empty() {
            String::new()
        } else {
            format!(" {verb} {} and", addresses.join(", "))
        }
    };
    let stop_steps = |node: &str| {
        vec![
            format!("{node} stops the application: clients lose their connections."),
            format!(
                "{node}{} flushes the last writes to disk.",
                address("releases")
            ),
        ]
    };
    let start_step = |node: &str| {
        format!(
            "{node}{} starts the application: clients can connect.",
            address("acquires")
        )
    };
    let resync_step = |node: &str, primary: &str| {
        format!("{node} becomes the secondary of {primary} and is resynchronised.")
    };
    let overwrite_step = |node: &str, primary: &str| {
        format!(
            "{node} receives the data of {primary}; the data that this replaces is saved as a \
             conflict copy."
        )
    };
    let degraded_step = |node: &str, primary: &str| {
        format!(
            "{primary} serves without a second copy until {node} is back and the module is \
             started there."
        )
    };
    let failback_step = |node: &str| {
        (failback_node == Some(node) && module.failover).then(|| {
            format!(
                "Later the application moves back to {node} automatically, because failback is \
                 enabled."
            )
        })
    };
    let mut steps = Vec::new();
    match request {
        Request::Swap(_) | Request::Stop(_) => {
            if let [(node, peer)] = with_code(&[ReasonCode::Swap])[..] {
                steps = stop_steps(node);
                let users = first_steps.iter().flat_map(|step| &step.directory_users);
                steps.splice(1..1, users.map(|user| format!("{node} terminates {user}.")));
                steps.extend(
                    [start_step(&peer.node), resync_step(node, &peer.node)]
                        .into_iter()
                        .chain(failback_step(node)),
                );
            } else if let [(node, peer)] = with_code(&[ReasonCode::HandingOver])[..] {
                steps = stop_steps(node);
                steps.extend([start_step(&peer.node), degraded_step(node, &peer.node)]);
            } else if let [(node, peer)] = with_code(&[ReasonCode::Stopping])[..] {
                steps = stop_steps(node);
                steps.push(match first_steps.len() {
                    1 if !peer.reachable => format!(
                        "{} is unreachable and may take over, unless it is stopped there too.",
                        peer.node
                    ),
                    1 => format!("The module is not handed over to {}.", peer.node),
                    _ => format!(
                        "{} is also stopped: the service is down until the module is started.",
                        peer.node
                    ),
                });
            } else if let [(node, peer)] = with_code(&[ReasonCode::Leaving])[..] {
                steps.push(format!("{node} stops replicating."));
                steps.extend(peer.is_primary().then(|| degraded_step(node, &peer.node)));
            }
        }
        Request::Promote(_) | Request::Start(_) => {
            let promoted = matches!(request, Request::Promote(_));
            let requesting = with_code(&[
                ReasonCode::Accepted,
                ReasonCode::Promoting,
                ReasonCode::AwaitingGrant,
            ]);
            if let (true, &[(node, peer)]) = (promoted, &with_code(&[ReasonCode::FirstStart])[..]) {
                steps = vec![
                    start_step(node),
                    if peer.reachable {
                        overwrite_step(&peer.node, node)
                    } else {
                        degraded_step(&peer.node, node)
                    },
                ];
            } else if let [(node, peer)] = with_code(&[ReasonCode::SplitAccepted])[..] {
                steps = vec![
                    format!("{} stops the application; {node} continues.", peer.node),
                    overwrite_step(&peer.node, node),
                ];
            } else if let [(node, peer)] = requesting[..] {
                let overruled = !with_code(&[ReasonCode::Accepted]).is_empty();
                steps.extend((!overruled).then(|| {
                    format!(
                        "{node} requests promotion to primary; the next steps wait until it is \
                         granted."
                    )
                }));
                steps.push(start_step(node));
                if peer.reachable && (peer.state != State::Stop || first_steps.len() > 1) {
                    steps.push(if overruled {
                        overwrite_step(&peer.node, node)
                    } else {
                        resync_step(&peer.node, node)
                    });
                    steps.extend(failback_step(&peer.node));
                } else {
                    steps.push(degraded_step(&peer.node, node));
                }
            } else if let [(node, peer), _] = requesting[..] {
                // Both nodes predict their own promotion, because each assumes that the other one
                // is still stopped. In reality they hold an election.
                steps = vec![
                    format!("{node} and {} elect a primary.", peer.node),
                    start_step("The elected node"),
                    resync_step("The other node", "the elected node"),
                ];
            } else if let [(node, peer)] = with_code(&[ReasonCode::PeerElected])[..] {
                steps.extend(
                    [start_step(&peer.node), resync_step(node, &peer.node)]
                        .into_iter()
                        .chain(failback_step(node)),
                );
            } else if let [(node, peer)] = with_code(&[ReasonCode::Joining])[..] {
                steps.extend(
                    [
                        format!("{} continues serving.", peer.node),
                        resync_step(node, &peer.node),
                    ]
                    .into_iter()
                    .chain(failback_step(node)),
                );
            }
        }
        Request::Restart(_) => {
            if let [(node, _)] = with_code(&[ReasonCode::Restart])[..] {
                steps = vec![
                    format!("{node} stops the application: clients lose their connections."),
                    format!("{node} starts the application again: clients can connect."),
                ];
            }
        }
        Request::Reset(_) => steps.push(
            "The counts of failures are cleared: a failed application is retried at once, and a \
             node on which it failed may take over again."
                .to_owned(),
        ),
        _ => steps.extend(describe_switch(request).map(str::to_owned)),
    }
    steps
}

/// Describes a command that only changes how the module reacts to later events.
fn describe_switch(request: &Request) -> Option<&'static str> {
    Some(match (request, request.module_command()?.on?) {
        (Request::Failover(_), true) => "The secondary takes over if the primary fails.",
        (Request::Failover(_), false) => {
            "No node takes over if the primary fails: the service is then down until an operator \
             promotes the secondary."
        }
        (Request::Checks(_), true) => "A failing check triggers its configured action again.",
        (Request::Checks(_), false) => {
            "A failing check no longer restarts or moves the application."
        }
        _ => return None,
    })
}

/// Returns a sentence about the previous outage, for a command that interrupts the service. That
/// outage may have been a switchover, a failure or a stop.
pub fn describe_last_outage(module: &ModuleStatus, first_steps: &[NodeOutcome]) -> Option<String> {
    let ending = first_steps.iter().find(|reply| {
        matches!(
            reply.reason_code.known(),
            Some(ReasonCode::Swap | ReasonCode::HandingOver | ReasonCode::Stopping)
        )
    })?;
    let primary = module.state_on_node(&ending.node)?;
    let seconds = primary.service.as_ref()?.downtime_seconds?;
    let prefix = format!(
        "Before it last started on {}, the service was unavailable for",
        primary.node
    );
    Some(if seconds < 10.0 {
        format!("{prefix} {seconds:.1} s.")
    } else {
        super::summary::format_outage_duration(Some(seconds), &prefix) + "."
    })
}
