//! Decides whether a primary may continue without its secondary.
//!
//! The engine consults the arbiter directly, before it acknowledges any write in degraded mode.

use fsrepl_types::identity::Identity;
use fsrepl_types::report::Cause;
use uuid::Uuid;

/// The arbiter's response to a request to continue degraded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ArbiterDecision {
    /// This node may continue. The peer can no longer be promoted with its current data.
    Granted {
        /// Generations that the peer had requested and then abandoned in favour of the granted one.
        superseded: Vec<Uuid>,
    },
    /// The request was not granted, so this node must stop serving.
    Refused {
        /// The machine-readable cause, which determines how the cluster reacts.
        cause: Cause,
        /// The explanation for the operator.
        reason: String,
    },
}

/// Arbitrates between two nodes that have lost contact.
///
/// Calls block. The caller suspends acknowledgements until they return.
pub trait Arbiter: Send + Sync + std::fmt::Debug {
    /// Returns true if the peer or the quorum must consent to degraded mode. Otherwise the intent
    /// to start a new generation does not have to be recorded first.
    fn requires_consent_to_degrade(&self) -> bool {
        true
    }

    /// Requests permission for the primary to continue degraded in generation `next`. `identity` is
    /// its durable replica metadata.
    ///
    /// The intent to start that generation is already durable. The call returns early once
    /// `is_cancelled` returns true, and the result is then irrelevant.
    ///
    /// `silent` is true if this node has just measured that the secondary is silent. Otherwise the
    /// secondary may have been lost long ago, for example while this process was paused.
    fn request_degraded_mode(
        &self,
        identity: &Identity,
        next: Uuid,
        silent: bool,
        is_cancelled: &dyn Fn() -> bool,
    ) -> ArbiterDecision;
}

/// The arbiter of a pair without a cluster. Only an operator can promote the secondary, so the
/// primary may always continue.
#[derive(Debug, Default)]
pub struct AlwaysConsents;

impl Arbiter for AlwaysConsents {
    fn requires_consent_to_degrade(&self) -> bool {
        false
    }

    fn request_degraded_mode(
        &self,
        _identity: &Identity,
        _next: Uuid,
        _silent: bool,
        _is_cancelled: &dyn Fn() -> bool,
    ) -> ArbiterDecision {
        ArbiterDecision::Granted {
            superseded: Vec::new(),
        }
    }
}
