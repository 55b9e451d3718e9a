//! What an order to a mirror sets off on both nodes, if nothing fails. Each node's machine has foreseen its own first step; the rest is told
//! from that, and decides nothing.

use crate::api::status::{ModuleStatus, OnNode};
use crate::api::{Follows, Request};

/// Sentences, in their order; none where the nodes' own words are all there is to say. `home`: where the module returns by itself.
pub fn chain(
    module: &ModuleStatus,
    request: &Request,
    first: &[Follows],
    home: Option<&str>,
) -> Vec<String> {
    let with = |codes: &[&str]| -> Vec<(&str, &OnNode)> {
        let fitting = first
            .iter()
            .filter(|one| codes.contains(&one.reason_code.as_str()));
        fitting
            .filter_map(|one| Some((one.node.as_str(), module.other(&one.node)?)))
            .collect()
    };
    let addresses: Vec<&str> = module
        .virtual_ips
        .iter()
        .map(|one| one.address.as_str())
        .collect();
    let address = |verb: &str| {
        if addresses.is_empty() {
            String::new()
        } else {
            format!(" {verb} {} and", addresses.join(", "))
        }
    };
    let ends = |node: &str| {
        vec![
            format!("{node} stops the application: clients lose their connections."),
            format!(
                "{node}{} brings the last writes to disk.",
                address("gives up")
            ),
        ]
    };
    let begins = |node: &str| {
        format!(
            "{node}{} starts the application: clients can connect.",
            address("takes")
        )
    };
    let follows =
        |node: &str, leader: &str| format!("{node} follows {leader}, and is brought up to date.");
    let gives_way = |node: &str, leader: &str| {
        format!("{node} gets the data of {leader}; what gives way is kept aside.")
    };
    let stays = |node: &str, leader: &str| {
        format!("{leader} serves without a second copy until {node} is back and started.")
    };
    let returns = |node: &str| {
        (home == Some(node) && module.failover)
            .then(|| format!("Later the application moves to {node} by itself: failback is on."))
    };
    let mut all = Vec::new();
    match request {
        Request::Swap(_) | Request::Stop(_) => {
            if let [(node, peer)] = with(&["swap"])[..] {
                all = ends(node);
                all.extend(
                    [begins(&peer.node), follows(node, &peer.node)]
                        .into_iter()
                        .chain(returns(node)),
                );
            } else if let [(node, peer)] = with(&["handing_over"])[..] {
                all = ends(node);
                all.extend([begins(&peer.node), stays(node, &peer.node)]);
            } else if let [(node, peer)] = with(&["stopping"])[..] {
                all = ends(node);
                all.push(match first.len() {
                    1 => format!("Nothing is handed over to {}.", peer.node),
                    _ => format!(
                        "{} is stopped as well: nobody serves until the module is started.",
                        peer.node
                    ),
                });
            } else if let [(node, peer)] = with(&["leaving"])[..] {
                all.push(format!("{node} stops following."));
                all.extend(peer.leads().then(|| stays(node, &peer.node)));
            }
        }
        Request::Promote(_) | Request::Start(_) => {
            let promoted = matches!(request, Request::Promote(_));
            let asking = with(&["accepted", "promoting", "asking"]);
            if let (true, &[(node, peer)]) = (promoted, &with(&["first_start"])[..]) {
                all = vec![
                    begins(node),
                    if peer.reachable {
                        gives_way(&peer.node, node)
                    } else {
                        stays(&peer.node, node)
                    },
                ];
            } else if let [(node, peer)] = with(&["split_accepted"])[..] {
                all = vec![
                    format!("{} stops the application; {node} goes on.", peer.node),
                    gives_way(&peer.node, node),
                ];
            } else if let [(node, peer)] = asking[..] {
                let overruled = !with(&["accepted"]).is_empty();
                all.extend(
                    (!overruled).then(|| {
                        format!("{node} asks whether it may lead, and waits if it may not.")
                    }),
                );
                all.push(begins(node));
                if peer.reachable && (peer.state != "STOP" || first.len() > 1) {
                    all.push(if overruled {
                        gives_way(&peer.node, node)
                    } else {
                        follows(&peer.node, node)
                    });
                    all.extend(returns(&peer.node));
                } else {
                    all.push(stays(&peer.node, node));
                }
            } else if let [(node, peer), _] = asking[..] {
                // Each has reckoned with the other one stopped.
                all = vec![
                    format!("{node} and {} agree on who leads.", peer.node),
                    begins("That one"),
                    follows("The other one", "it"),
                ];
            } else if let [(node, peer)] = with(&["peer_leads"])[..] {
                all.extend(
                    [begins(&peer.node), follows(node, &peer.node)]
                        .into_iter()
                        .chain(returns(node)),
                );
            } else if let [(node, peer)] = with(&["joining"])[..] {
                all.extend(
                    [
                        format!("{} goes on serving.", peer.node),
                        follows(node, &peer.node),
                    ]
                    .into_iter()
                    .chain(returns(node)),
                );
            }
        }
        _ => {}
    }
    all
}

/// For an order that takes the service away. Whatever the cause was then: a swap, a failure, a stop.
pub fn last_time(module: &ModuleStatus, first: &[Follows]) -> Option<String> {
    let ending = first.iter().find(|one| {
        matches!(
            one.reason_code.as_str(),
            "swap" | "handing_over" | "stopping"
        )
    })?;
    let leader = module.on(&ending.node)?;
    let seconds = leader.service.as_ref()?.away_seconds?;
    let words = format!(
        "Last time, before it began on {}, the service was away for",
        leader.node
    );
    Some(if seconds < 10.0 {
        format!("{words} {seconds:.1} s.")
    } else {
        super::away(Some(seconds), &words) + "."
    })
}
