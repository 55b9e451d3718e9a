//! Decides whether a primary engine may continue without its secondary. The engine makes the
//! request itself, because the daemon may not be running.
//!
//! The engines of a module with several directories form a consistency group. None continues
//! degraded while another still replicates, and all are at the same generation. They coordinate
//! through their control sockets, also without the daemon. The first engine is the leader:
//!
//! 1. If the leader loses its secondary, it sends `degrade` to all other engines, which disconnect
//!    and suspend I/O. It then runs the arbitration and starts a new generation.
//! 2. If another engine loses its secondary, it sends `renew` to the leader, which disconnects and
//!    continues as in step 1.
//! 3. The other engines join the leader's new generation, and only then acknowledge their suspended
//!    requests.
//!
//! The secondary's data is then a consistent point in the module's history. The disconnected
//! directory suspends its replies, so nothing that depends on it has been acknowledged since the
//! loss. For writes that are acknowledged early, [`fsrepl::replica::write_order`] provides this
//! guarantee.

use crate::NodeId;
use crate::arbiter::{self, ClusterArbiter, PeerLoss};
use crate::replica::{self, Candidate, Replica};
use fsrepl::arbiter::{Arbiter, ArbiterDecision};
use fsrepl::node::api::{Confirmed, EngineView, RenewResponse, Request};
use fsrepl::node::control;
use fsrepl::node::identity::Identity;
use fsrepl::node::offline::current_boot_id;
use fsrepl::report::{Cause, FailureKind};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use uuid::Uuid;

/// The arbiter of a clustered engine. It queries the peer, on every network, and the quorum.
pub struct EngineArbiter {
    /// The arbiter that was configured when the engine started.
    pub arbiter: ClusterArbiter,
    /// Returns a replacement arbiter if the quorum has changed since the engine started.
    pub updated_arbiter: Box<dyn Fn() -> Option<ClusterArbiter> + Send + Sync>,
    /// The ID of this node.
    pub local_node: NodeId,
    /// True if acknowledged writes are on both disks.
    pub durable: bool,
    /// The engines of the module's other directories.
    pub group: ConsistencyGroup,
    /// The maximum time for which I/O stays suspended.
    pub suspend_timeout: Duration,
    /// The silence after which the secondary is considered lost.
    pub peer_timeout: Duration,
}

impl std::fmt::Debug for EngineArbiter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "EngineArbiter({})", self.local_node.0)
    }
}

/// An arbitration request that starts more than this long after the loss of the secondary counts as
/// late: the arbiter must assume that the peer may have been lost long ago.
const LATE_THRESHOLD: Duration = Duration::from_millis(100);

/// Describes this node, a serving primary, as a candidate for arbitration.
fn build_local_candidate(local_node: NodeId, identity: &Identity, durable: bool) -> Candidate {
    let replica: replica::Replica = Replica::from_identity(identity, &current_boot_id(), durable);
    Candidate {
        node: local_node,
        replica,
        willing: true,
        serving: true,
    }
}

impl EngineArbiter {
    /// Returns the refusal for an arbitration that timed out. `detail` is appended to the reason.
    fn build_timeout_refusal(detail: &str) -> ArbiterDecision {
        let reason = format!(
            "timed out with I/O suspended: no response to the request to continue degraded{detail}"
        );
        ArbiterDecision::Refused {
            cause: Cause::ArbitrationTimeout,
            reason,
        }
    }

    /// Returns the refusal for an arbitration that was cancelled because the engine is shutting
    /// down.
    fn build_cancelled_refusal() -> ArbiterDecision {
        ArbiterDecision::Refused {
            cause: Cause::Cancelled,
            reason: "this node is stopping".into(),
        }
    }
}

impl Arbiter for EngineArbiter {
    fn requests_own_generation(&self) -> bool {
        self.group.is_leader()
    }

    fn is_module_generation_ahead(&self, identity: &Identity) -> bool {
        self.group.has_leader_advanced(identity)
    }

    fn request_degraded_mode(
        &self,
        identity: &Identity,
        next: Uuid,
        silent: bool,
        is_cancelled: &dyn Fn() -> bool,
    ) -> ArbiterDecision {
        let started = Instant::now();
        // The module's leading engine waits for its other engines and then for the arbiter, so the
        // other engines allow twice the time.
        let deadline = started
            + if self.group.is_leader() {
                self.suspend_timeout
            } else {
                self.suspend_timeout * 2
            };
        // No other directory of the module may keep replicating once this one continues degraded.
        match self
            .group
            .coordinate_degraded_mode(identity, deadline, is_cancelled)
        {
            GroupStep::Arbitrate => {}
            GroupStep::Join {
                generation,
                superseded,
            } => {
                return ArbiterDecision::Joined {
                    generation,
                    superseded,
                };
            }
            GroupStep::Refused(cause, reason) => return ArbiterDecision::Refused { cause, reason },
            GroupStep::TimedOut(engine) => {
                return Self::build_timeout_refusal(&format!(" (engine {engine} did not respond)"));
            }
            GroupStep::Cancelled => return Self::build_cancelled_refusal(),
        }
        let measured_silence = if silent {
            self.peer_timeout
        } else {
            Duration::ZERO
        };
        let loss = PeerLoss {
            is_late: !silent || started.elapsed() > LATE_THRESHOLD,
            since_contact: started.elapsed() + measured_silence,
        };
        // An engine receives no heartbeats, so the callback that reports whether the peer is
        // reachable always returns false.
        let updated_arbiter = (self.updated_arbiter)();
        match updated_arbiter
            .as_ref()
            .unwrap_or(&self.arbiter)
            .request_new_generation(
                identity.set,
                build_local_candidate(self.local_node, identity, self.durable),
                next,
                loss,
                &|| false,
                is_cancelled,
            ) {
            arbiter::ArbiterDecision::Granted { superseded, by } => {
                tracing::info!(?by, %next, "granted permission to continue degraded");
                ArbiterDecision::Granted { superseded }
            }
            arbiter::ArbiterDecision::Refused { reason } => ArbiterDecision::Refused {
                cause: Cause::Superseded,
                reason,
            },
            arbiter::ArbiterDecision::Cancelled => Self::build_cancelled_refusal(),
            arbiter::ArbiterDecision::SuspendTimeout => Self::build_timeout_refusal(""),
        }
    }
}

/// The timeout for one request to another engine, which responds from memory.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);
/// The delay before a request is retried.
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// This engine's role among the engines of its module.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConsistencyGroup {
    /// The module has only one engine.
    Single,
    /// This engine is the leader of the group.
    Leader {
        /// The directory that contains the control sockets.
        run: PathBuf,
        /// The names of the other engines.
        others: Vec<String>,
    },
    /// This engine is a member of a group that the first engine leads.
    Member {
        /// The directory that contains the control socket of the module's leading engine.
        run: PathBuf,
        /// The name of the leader.
        leader: String,
    },
}

/// The outcome of coordinating with the other engines.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GroupStep {
    /// All other engines have disconnected from the secondary, so arbitration can start.
    Arbitrate,
    /// The leader has started a new generation, which this engine must join.
    Join {
        /// The new generation.
        generation: Uuid,
        /// The generations that it supersedes.
        superseded: Vec<Uuid>,
    },
    /// The arbiter refused the group's leader permission to continue without the secondary.
    Refused(Cause, String),
    /// The named engine did not respond in time.
    TimedOut(String),
    /// This engine is shutting down.
    Cancelled,
}

impl ConsistencyGroup {
    /// Returns the role of the engine at `index` in `engines`.
    pub fn for_engine(run: &Path, engines: &[String], index: usize) -> ConsistencyGroup {
        match engines {
            [] | [_] => ConsistencyGroup::Single,
            [_, others @ ..] if index == 0 => ConsistencyGroup::Leader {
                run: run.to_owned(),
                others: others.to_vec(),
            },
            [first, ..] => ConsistencyGroup::Member {
                run: run.to_owned(),
                leader: first.clone(),
            },
        }
    }

    /// Returns true if this engine performs the arbitration.
    pub fn is_leader(&self) -> bool {
        !matches!(self, ConsistencyGroup::Member { .. })
    }

    /// Returns true if the module's leading engine has started a generation that descends from this
    /// engine's current one.
    pub fn has_leader_advanced(&self, identity: &Identity) -> bool {
        let ConsistencyGroup::Member { run, leader } = self else {
            return false;
        };
        let response = control::call_engine::<EngineView>(
            run,
            leader,
            &Request::Watch {
                seen: 0,
                wait_ms: 0,
            },
            REQUEST_TIMEOUT,
        );
        let Some(leader_identity) = response.ok().and_then(|view| view.identity) else {
            return false;
        };
        leader_identity.current != identity.current
            && leader_identity.history.contains(&identity.current)
    }

    /// Waits until all engines of the module agree on how to continue after the loss of the
    /// secondary, or until `deadline`.
    pub fn coordinate_degraded_mode(
        &self,
        identity: &Identity,
        deadline: Instant,
        is_cancelled: &dyn Fn() -> bool,
    ) -> GroupStep {
        let from = identity.current;
        match self {
            ConsistencyGroup::Single => GroupStep::Arbitrate,
            ConsistencyGroup::Leader { run, others } => {
                let received = others.iter().find_map(|name| {
                    poll_until(name, deadline, is_cancelled, || {
                        request_disconnect(run, name, from)
                    })
                });
                received.unwrap_or(GroupStep::Arbitrate)
            }
            ConsistencyGroup::Member { run, leader } => {
                let mut joined = None;
                let failure = poll_until(leader, deadline, is_cancelled, || {
                    joined = request_generation_from_leader(run, leader, from);
                    joined.is_some()
                });
                joined.or(failure).unwrap_or(GroupStep::Cancelled)
            }
        }
    }
}

/// Polls until `done` returns true. Returns `None` on success, or the outcome for a timeout or
/// cancellation.
fn poll_until(
    name: &str,
    deadline: Instant,
    is_cancelled: &dyn Fn() -> bool,
    mut done: impl FnMut() -> bool,
) -> Option<GroupStep> {
    while !done() {
        if is_cancelled() {
            return Some(GroupStep::Cancelled);
        }
        if Instant::now() >= deadline {
            return Some(GroupStep::TimedOut(name.to_owned()));
        }
        std::thread::sleep(RETRY_DELAY);
    }
    None
}

/// Requests that an engine disconnect from its secondary. Returns true if it has done so or has
/// exited. An engine that merely fails to respond might still acknowledge writes.
fn request_disconnect(run: &Path, name: &str, from: Uuid) -> bool {
    match control::call_engine::<Confirmed>(run, name, &Request::Degrade { from }, REQUEST_TIMEOUT)
    {
        Ok(_) => true,
        Err(failure) => {
            tracing::debug!(name, %failure, "the request to disconnect from the secondary failed");
            failure.kind == FailureKind::Unreachable
        }
    }
}

/// Requests the next generation from the module's leading engine. Returns `None` if the request
/// must be retried.
fn request_generation_from_leader(run: &Path, leader: &str, from: Uuid) -> Option<GroupStep> {
    let response = control::call_engine::<RenewResponse>(
        run,
        leader,
        &Request::Renew { from },
        REQUEST_TIMEOUT,
    );
    let response = response
        .inspect_err(|failure| tracing::debug!(leader, %failure, "the request for the next generation failed"))
        .ok()?;
    if let Some(reason) = response.refused {
        return Some(GroupStep::Refused(
            response.cause.unwrap_or_default(),
            reason,
        ));
    }
    Some(GroupStep::Join {
        generation: response.generation?,
        superseded: response.superseded,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use fsrepl::node::control::ControlServer;
    use fsrepl::report::Failure;
    use serde_json::{Value, json};
    use std::sync::atomic::AtomicUsize;
    use std::sync::atomic::Ordering::SeqCst;
    use std::sync::{Arc, Mutex};

    const LONG: Duration = Duration::from_secs(20);

    fn sample_engine_names() -> Vec<String> {
        vec!["m".into(), "m:wal".into(), "m:logs".into()]
    }

    fn coordinate_with_timeout(
        group: &ConsistencyGroup,
        identity: &Identity,
        timeout: Duration,
    ) -> GroupStep {
        group.coordinate_degraded_mode(identity, Instant::now() + timeout, &|| false)
    }

    #[test]
    fn single_engine_arbitrates_immediately() {
        let group = ConsistencyGroup::for_engine(Path::new("/nowhere"), &["m".into()], 0);
        assert_eq!(
            (&group, group.is_leader()),
            (&ConsistencyGroup::Single, true)
        );
        assert_eq!(
            coordinate_with_timeout(&group, &Identity::for_new_replica_set("m"), Duration::ZERO),
            GroupStep::Arbitrate
        );
    }

    #[test]
    fn leader_arbitrates_after_members_disconnect() {
        let temp = tempfile::tempdir().unwrap();
        let received: Arc<Mutex<Vec<Request>>> = Arc::default();
        let (recorder, refusals) = (received.clone(), AtomicUsize::new(2));
        let _wal = ControlServer::start(temp.path(), "m:wal", move |request: Request| {
            if refusals.load(SeqCst) > 0 {
                refusals.fetch_sub(1, SeqCst);
                return Err(Failure::new(FailureKind::Refused, "not yet", "", ""));
            }
            recorder.lock().unwrap().push(request);
            Ok(json!({}))
        })
        .unwrap();
        let identity = Identity::for_new_replica_set("m");
        // The third engine is not running.
        let group = ConsistencyGroup::for_engine(temp.path(), &sample_engine_names(), 0);
        assert_eq!(
            coordinate_with_timeout(&group, &identity, LONG),
            GroupStep::Arbitrate
        );
        assert_eq!(
            *received.lock().unwrap(),
            [Request::Degrade {
                from: identity.current
            }]
        );
    }

    #[test]
    fn unresponsive_member_blocks_arbitration() {
        let temp = tempfile::tempdir().unwrap();
        let refuse = |_: Value| Err(Failure::new(FailureKind::Refused, "no", "", ""));
        let _wal = ControlServer::start(temp.path(), "m:wal", refuse).unwrap();
        let group = ConsistencyGroup::for_engine(temp.path(), &sample_engine_names(), 0);
        let identity = Identity::for_new_replica_set("m");
        assert_eq!(
            coordinate_with_timeout(&group, &identity, Duration::from_millis(30)),
            GroupStep::TimedOut("m:wal".into())
        );
        assert_eq!(
            group.coordinate_degraded_mode(&identity, Instant::now() + LONG, &|| true),
            GroupStep::Cancelled
        );
    }

    #[test]
    fn members_join_generation_of_leader() {
        let temp = tempfile::tempdir().unwrap();
        let (local, between, next) = (
            Identity::for_new_replica_set("m:wal"),
            Uuid::new_v4(),
            Uuid::new_v4(),
        );
        let (from, calls) = (local.current, AtomicUsize::new(0));
        let _first = ControlServer::start(temp.path(), "m", move |request: Request| {
            assert_eq!(request, Request::Renew { from });
            Ok(match calls.fetch_add(1, SeqCst) {
                0 => json!({ "generation": null, "refused": null }),
                _ => json!({ "generation": next, "superseded": [between] }),
            })
        })
        .unwrap();
        let group = ConsistencyGroup::for_engine(temp.path(), &sample_engine_names(), 1);
        assert!(!group.is_leader());
        assert_eq!(
            coordinate_with_timeout(&group, &local, LONG),
            GroupStep::Join {
                generation: next,
                superseded: vec![between]
            }
        );
    }

    #[test]
    fn members_are_refused_when_leader_is_refused() {
        let temp = tempfile::tempdir().unwrap();
        let refused = |_: Value| {
            Ok(json!({ "generation": null, "refused": "b serves", "cause": "superseded" }))
        };
        let _first = ControlServer::start(temp.path(), "m", refused).unwrap();
        let group = ConsistencyGroup::for_engine(temp.path(), &sample_engine_names(), 2);
        let step = coordinate_with_timeout(&group, &Identity::for_new_replica_set("m:logs"), LONG);
        assert_eq!(
            step,
            GroupStep::Refused(Cause::Superseded, "b serves".into())
        );
    }

    #[test]
    fn member_times_out_without_leader() {
        let temp = tempfile::tempdir().unwrap();
        let group = ConsistencyGroup::for_engine(temp.path(), &sample_engine_names(), 1);
        let identity = Identity::for_new_replica_set("m:wal");
        assert_eq!(
            coordinate_with_timeout(&group, &identity, Duration::from_millis(30)),
            GroupStep::TimedOut("m".into())
        );
        assert!(!group.has_leader_advanced(&identity));
    }

    #[test]
    fn leader_has_advanced_if_history_contains_local_generation() {
        let temp = tempfile::tempdir().unwrap();
        let local = Identity::for_new_replica_set("m:wal");
        let mut first = local.clone();
        let served = Arc::new(Mutex::new(first.clone()));
        let serving = served.clone();
        let _first = ControlServer::start(temp.path(), "m", move |_: Value| {
            Ok(json!(EngineView {
                identity: Some(serving.lock().unwrap().clone()),
                ..EngineView::default()
            }))
        })
        .unwrap();
        let group = ConsistencyGroup::for_engine(temp.path(), &sample_engine_names(), 1);
        assert!(!group.has_leader_advanced(&local));
        first.begin_generation(Uuid::new_v4(), &[], "boot".into());
        *served.lock().unwrap() = first;
        assert!(group.has_leader_advanced(&local));
        assert!(
            !group.has_leader_advanced(&Identity::for_new_replica_set("m:wal")),
            "an unrelated history must not count as an advance"
        );
    }
}
