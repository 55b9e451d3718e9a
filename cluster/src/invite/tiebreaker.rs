//! Finds the default gateway for a new cluster that is to use it as the tiebreaker, and checks it
//! again on each node that joins.

use crate::net::{limits, ping};
use cluster_config::Problem;
use cluster_config::check::is_local_address;
use fsrepl_types::report::{Failure, FailureKind};
use std::io;
use std::net::IpAddr;
use std::path::Path;
use vip::host::route::look_up_default_gateway;

/// The reason why a node has no usable tiebreaker.
#[derive(Debug, thiserror::Error)]
pub enum TiebreakerError {
    #[error("this node's addresses have no default gateway, or only a link-local IPv6 one")]
    NoGateway,
    #[error("{0} belongs to a node")]
    IsNode(IpAddr),
    #[error("{0} does not respond to ping")]
    Silent(IpAddr),
    #[error("it cannot be tested ({0})")]
    Io(#[from] io::Error),
}

impl From<TiebreakerError> for Failure {
    fn from(cause: TiebreakerError) -> Failure {
        Failure::new(
            FailureKind::Failed,
            "cannot use the default gateway as the tiebreaker",
            cause.to_string(),
            "create the cluster without a tiebreaker, then add a witness, or set another address \
             in [quorum] of cluster.toml",
        )
    }
}

/// Returns the default gateway if it responds. `addresses` are those of all nodes; nothing is sent
/// unless this machine has one of them.
pub fn detect(addresses: &[IpAddr]) -> Result<IpAddr, TiebreakerError> {
    let is_source = |ip: &&IpAddr| !ip.is_loopback() && is_local_address(**ip);
    for &source in addresses.iter().filter(is_source) {
        match look_up_default_gateway(source)? {
            // The configuration cannot name the interface that such an address needs.
            Some(IpAddr::V6(gateway)) if gateway.is_unicast_link_local() => {}
            Some(gateway) => return probe(gateway, addresses.contains(&gateway)).map(|()| gateway),
            None => {}
        }
    }
    Err(TiebreakerError::NoGateway)
}

/// Returns a warning if this node cannot use the tiebreaker of the configuration in `dir`.
pub fn find_problem(dir: &Path) -> Option<String> {
    let address = match cluster_config::load_cluster(dir) {
        Ok(cluster) => cluster.tiebreaker()?,
        Err(problems) => return Some(Problem::summarize(&problems)),
    };
    let cause = probe(address, is_local_address(address)).err()?;
    Some(format!(
        "automatic failover cannot rely on the tiebreaker: {cause}; add a witness with \
         `understudy invite --witness`, or set `address` in [quorum] of cluster.toml to a router \
         that both nodes can ping, and run `understudy config apply`"
    ))
}

fn probe(address: IpAddr, is_node: bool) -> Result<(), TiebreakerError> {
    if is_node {
        return Err(TiebreakerError::IsNode(address));
    }
    for _ in 0..limits::SETUP_PINGS {
        if ping::ping(address, limits::SETUP_PING_TIMEOUT)? {
            return Ok(());
        }
    }
    Err(TiebreakerError::Silent(address))
}
