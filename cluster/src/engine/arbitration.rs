//! Decides whether a primary engine may continue without its secondary. The engine makes the
//! request itself, because the daemon may not be running.

use super::settings::LiveSettings;
use crate::arbiter;
use cluster_core::NodeId;
use cluster_core::quorum::PeerLoss;
use cluster_core::replica::{Candidate, Replica};
use fsrepl::arbiter::{Arbiter, ArbiterDecision};

use fsrepl::engine::offline::current_boot_id;
use fsrepl_types::identity::Identity;
use fsrepl_types::report::Cause;

use std::sync::Arc;
use std::time::Duration;
use uuid::Uuid;

/// Obtains permission for a primary engine to continue without its secondary. It queries the peer,
/// on every network, and the quorum.
pub(super) struct EngineArbiter {
    /// The source of the current rules of arbitration.
    pub settings: Arc<LiveSettings>,
    /// The ID of this node.
    pub local_node: NodeId,
    /// True if acknowledged writes are on both disks.
    pub durable: bool,
}

impl std::fmt::Debug for EngineArbiter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "EngineArbiter({})", self.local_node.0)
    }
}

/// Describes this node, a serving primary, as a candidate for arbitration.
fn describe_local_node_for_arbitration(
    local_node: NodeId,
    identity: &Identity,
    durable: bool,
) -> Candidate {
    let replica = Replica::from_identity(identity, &current_boot_id(), durable);
    Candidate {
        node: local_node,
        replica,
        willing: true,
        serving: true,
    }
}

impl Arbiter for EngineArbiter {
    fn request_degraded_mode(
        &self,
        identity: &Identity,
        next: Uuid,
        silent: bool,
        is_cancelled: &dyn Fn() -> bool,
    ) -> ArbiterDecision {
        let mut loss = PeerLoss {
            is_late: !silent,
            since_contact: if silent {
                self.settings.session_timeout()
            } else {
                Duration::ZERO
            },
        };
        let decision = loop {
            let addresses = self.settings.peer_addresses();
            let has_peer_moved = || self.settings.peer_addresses() != addresses;
            // An engine receives no heartbeats, so the callback that reports whether the peer is
            // reachable always returns false.
            let decision = self
                .settings
                .load_current_arbiter()
                .expect("the settings of a primary include an arbiter")
                .request_new_generation(
                    identity.set,
                    describe_local_node_for_arbitration(self.local_node, identity, self.durable),
                    next,
                    loss,
                    &|| false,
                    &|| is_cancelled() || has_peer_moved(),
                );
            if decision != arbiter::ArbiterDecision::Cancelled || is_cancelled() {
                break decision;
            }
            // Repeat the request for the same generation at the peer's new addresses, like after a
            // crash. The peer may have continued alone in the meantime.
            loss = PeerLoss {
                is_late: true,
                since_contact: Duration::ZERO,
            };
        };
        match decision {
            arbiter::ArbiterDecision::Granted { superseded, by } => {
                tracing::info!(
                    new_data_generation = %next,
                    "this node may continue without the secondary: {by}"
                );
                ArbiterDecision::Granted { superseded }
            }
            arbiter::ArbiterDecision::Refused { reason, .. } => ArbiterDecision::Refused {
                cause: Cause::Superseded,
                reason,
            },
            arbiter::ArbiterDecision::Cancelled => ArbiterDecision::Refused {
                cause: Cause::Cancelled,
                reason: "this node is stopping".into(),
            },
            // A primary never probes its own addresses.
            arbiter::ArbiterDecision::SuspendTimeout
            | arbiter::ArbiterDecision::AddressAnswered => ArbiterDecision::Refused {
                cause: Cause::ArbitrationTimeout,
                reason: "timed out with I/O suspended: no response to the request to continue \
                         degraded"
                    .into(),
            },
        }
    }
}
