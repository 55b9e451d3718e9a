//! Classifies the packet loss of a network by the gaps in its heartbeat sequence numbers.
//!
//! Heartbeats are sent on every network at a constant rate, so networks can be compared whether or
//! not they carry replication traffic. Consecutive losses count as one gap, so an outage or
//! a burst of congestion is not mistaken for steady loss.

use super::LinkState;
use serde::{Deserialize, Serialize};

/// The number of gaps in the last 64 heartbeats received at which the loss is high. This is about
/// 9 %, several times the loss that TCP causes when it saturates a link.
const HIGH_LOSS_GAPS: u32 = 6;
/// The maximum number of gaps among the last 128 heartbeats received at which the loss is low.
const LOW_LOSS_GAPS: u32 = 1;

/// The packet loss of a network.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PacketLoss {
    /// Replication may move to this network.
    #[default]
    Low,
    /// Replication neither leaves this network nor moves to it.
    Moderate,
    /// Replication should leave this network. The loss stays high until it qualifies as low.
    High,
}

/// The loss of the heartbeats that arrive on one network.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LossEstimator {
    /// One bit for each heartbeat received, set if it followed a gap. Bit 0 is the newest.
    gaps: u128,
    loss: PacketLoss,
}

impl LossEstimator {
    pub fn record_heartbeat(&mut self, follows_gap: bool) {
        self.gaps = (self.gaps << 1) | u128::from(follows_gap);
        let recent_gaps = (self.gaps as u64).count_ones();
        self.loss = if recent_gaps >= HIGH_LOSS_GAPS {
            PacketLoss::High
        } else if self.gaps.count_ones() <= LOW_LOSS_GAPS {
            PacketLoss::Low
        } else {
            self.loss.max(PacketLoss::Moderate)
        };
    }

    pub fn loss(&self) -> PacketLoss {
        self.loss
    }
}

/// The networks to a peer that replication should avoid, and those that it may use instead. Both
/// lists contain network indexes, and both are empty while no network is lossy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NetworkRanking {
    pub lossy: Vec<u8>,
    /// The networks that are up and have low loss.
    pub clean: Vec<u8>,
}

impl NetworkRanking {
    /// Ranks networks, given the index, the state and the loss of each.
    pub fn new(networks: impl Iterator<Item = (u8, LinkState, PacketLoss)>) -> NetworkRanking {
        let mut ranking = NetworkRanking::default();
        for (network, state, loss) in networks {
            match (state, loss) {
                (_, PacketLoss::High) => ranking.lossy.push(network),
                (LinkState::Up, PacketLoss::Low) => ranking.clean.push(network),
                _ => {}
            }
        }
        if ranking.lossy.is_empty() {
            ranking.clean.clear();
        }
        ranking
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records `count` heartbeats, of which every `period`th follows a gap, and returns the loss.
    fn receive(estimator: &mut LossEstimator, count: u32, period: u32) -> PacketLoss {
        for number in 1..=count {
            estimator.record_heartbeat(number.is_multiple_of(period));
        }
        estimator.loss()
    }

    #[test]
    fn high_loss_ends_only_after_a_long_clean_period() {
        let mut estimator = LossEstimator::default();
        assert_eq!(receive(&mut estimator, 23, 4), PacketLoss::Moderate);
        assert_eq!(receive(&mut estimator, 4, 4), PacketLoss::High);
        assert_eq!(receive(&mut estimator, 1000, 50), PacketLoss::High);
        assert_eq!(receive(&mut estimator, 8, 4), PacketLoss::High);
        assert_eq!(receive(&mut estimator, 120, u32::MAX), PacketLoss::High);
        assert_eq!(receive(&mut estimator, 8, u32::MAX), PacketLoss::Low);
    }

    #[test]
    fn congestion_loss_is_not_high() {
        let mut estimator = LossEstimator::default();
        assert_eq!(receive(&mut estimator, 10_000, 20), PacketLoss::Moderate);
    }

    #[test]
    fn only_a_working_network_with_low_loss_is_an_alternative() {
        let networks = [
            (0, LinkState::Up, PacketLoss::High),
            (1, LinkState::Up, PacketLoss::Moderate),
            (2, LinkState::Down, PacketLoss::Low),
            (3, LinkState::Up, PacketLoss::Low),
        ];
        let ranking = NetworkRanking::new(networks.into_iter());
        assert_eq!((ranking.lossy, ranking.clean), (vec![0], vec![3]));
        let without_loss = NetworkRanking::new(networks.into_iter().skip(1));
        assert_eq!(without_loss, NetworkRanking::default());
    }
}
