//! Chooses the network for replication when one of several loses packets.
//!
//! The daemon measures the loss and publishes it in the run directory, from which all primary
//! engines read it. The file affects only the choice of an address, so an engine works without it.

use cluster_core::NodeId;
use serde::{Deserialize, Serialize};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The minimum time between the first two attempts to switch. It doubles with each further
/// attempt, because every switch leaves the data unprotected until a resync has completed.
const MIN_SWITCH_BACKOFF: Duration = Duration::from_secs(5);
/// The limit of the backoff, which is reset after twice this time without an attempt.
const MAX_SWITCH_BACKOFF: Duration = Duration::from_secs(600);

/// The addresses of a peer on lossy networks, and on networks that are up and have low loss.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkAdvice {
    pub lossy: Vec<IpAddr>,
    pub clean: Vec<IpAddr>,
}

impl LinkAdvice {
    /// Returns the path of the file for `peer`, which exists only while a network is lossy.
    pub fn path(run: &Path, peer: NodeId) -> PathBuf {
        run.join(format!("node-{}.loss", peer.0))
    }

    /// Reads the advice. A missing or invalid file yields an empty one.
    pub fn load(path: &Path) -> LinkAdvice {
        let bytes = std::fs::read(path).ok();
        bytes
            .and_then(|bytes| serde_json::from_slice(&bytes).ok())
            .unwrap_or_default()
    }

    /// Replaces the file, or removes it if no network is lossy.
    pub fn store(&self, path: &Path) -> io::Result<()> {
        if !self.lossy.is_empty() {
            return fsrepl::os::durable::replace_without_flush(path, &serde_json::to_vec(self)?);
        }
        match std::fs::remove_file(path) {
            Err(err) if err.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }

    /// Returns `addresses` with the clean ones first and the lossy ones last, and otherwise in the
    /// same order. A lossy network is still better than none.
    pub fn sort_by_preference(&self, addresses: &[SocketAddr]) -> Vec<SocketAddr> {
        let mut sorted = addresses.to_vec();
        sorted.sort_by_key(|address| (self.is_lossy(address), !self.is_clean(address)));
        sorted
    }

    fn is_lossy(&self, address: &SocketAddr) -> bool {
        self.lossy.contains(&address.ip())
    }

    fn is_clean(&self, address: &SocketAddr) -> bool {
        self.clean.contains(&address.ip()) && !self.is_lossy(address)
    }
}

/// Decides when a session moves to another network. The caller supplies the time.
#[derive(Debug, Default)]
pub struct SwitchPolicy {
    /// The time of the last attempt, and the backoff that follows it.
    last_attempt: Option<(Duration, Duration)>,
}

impl SwitchPolicy {
    /// Returns the one of `addresses` to which a session that is connected to `current` should move
    /// now, and counts that as an attempt. A session never leaves a network that is not lossy.
    pub fn select_switch_target(
        &mut self,
        now: Duration,
        advice: &LinkAdvice,
        current: &[SocketAddr],
        addresses: &[SocketAddr],
    ) -> Option<SocketAddr> {
        if !current.iter().any(|address| advice.is_lossy(address)) {
            return None;
        }
        let target = *addresses.iter().find(|address| advice.is_clean(address))?;
        let backoff = match self.last_attempt {
            Some((at, backoff)) if now < at + backoff => return None,
            Some((at, backoff)) if now < at + MAX_SWITCH_BACKOFF * 2 => {
                (backoff * 2).min(MAX_SWITCH_BACKOFF)
            }
            _ => MIN_SWITCH_BACKOFF,
        };
        self.last_attempt = Some((now, backoff));
        Some(target)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(network: u8) -> SocketAddr {
        SocketAddr::from(([10, 0, network, 2], 7400))
    }

    fn build_advice(lossy: &[u8], clean: &[u8]) -> LinkAdvice {
        let ips = |networks: &[u8]| -> Vec<IpAddr> {
            networks
                .iter()
                .map(|&network| address(network).ip())
                .collect()
        };
        LinkAdvice {
            lossy: ips(lossy),
            clean: ips(clean),
        }
    }

    #[test]
    fn session_moves_only_from_a_lossy_to_a_clean_replication_network() {
        let select = |advice: LinkAdvice, current: u8| {
            SwitchPolicy::default().select_switch_target(
                Duration::ZERO,
                &advice,
                &[address(current)],
                &[address(0), address(1)],
            )
        };
        assert_eq!(select(build_advice(&[0], &[1]), 0), Some(address(1)));
        assert_eq!(select(build_advice(&[0], &[1]), 1), None);
        assert_eq!(
            select(build_advice(&[0, 1], &[]), 0),
            None,
            "both are lossy"
        );
        assert_eq!(select(build_advice(&[0], &[2]), 0), None, "heartbeats only");
        assert_eq!(select(LinkAdvice::default(), 1), None, "no switch back");
    }

    #[test]
    fn repeated_switches_back_off() {
        let (mut policy, advice) = (SwitchPolicy::default(), build_advice(&[0], &[1]));
        let attempts: Vec<u64> = (0..1900)
            .chain(5000..5010)
            .filter(|&second| {
                let now = Duration::from_secs(second);
                policy
                    .select_switch_target(now, &advice, &[address(0)], &[address(1)])
                    .is_some()
            })
            .collect();
        assert_eq!(
            attempts,
            [0, 5, 15, 35, 75, 155, 315, 635, 1235, 1835, 5000, 5005]
        );
    }

    #[test]
    fn lossy_address_is_tried_last_until_the_advice_is_withdrawn() {
        let run = tempfile::tempdir().unwrap();
        let path = LinkAdvice::path(run.path(), NodeId(1));
        let addresses = [0, 1, 2].map(address);
        let sorted = || LinkAdvice::load(&path).sort_by_preference(&addresses);
        build_advice(&[0], &[2]).store(&path).unwrap();
        assert_eq!(sorted(), [2, 1, 0].map(address));
        for _ in 0..2 {
            LinkAdvice::default().store(&path).unwrap();
            assert_eq!(sorted(), addresses);
        }
    }
}
