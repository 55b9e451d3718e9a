//! The engine's question, whether it may go on without its secondary, asked by the engine itself: the daemon may be away.
//!
//! The engines of a module with several directories keep pace: none goes on without the secondary while another one still has
//! it, and all are at the same generation. They tell each other by their control sockets, without the daemon, which may be away.
//!
//! ```text
//! first engine loses its secondary    → `degrade` to all others: they drop theirs and hold → asks → begins the generation
//! another one loses its secondary     → `renew` to the first: it drops its own, and goes on as above
//! both: who is not the first joins the generation that the first has begun, and only then answers what it holds
//! ```
//! What the secondary has is then one point of the module's history: since the loss nothing that depends on the lost directory
//! was acknowledged, because that one holds its replies. Where changes are answered ahead, [`fsrepl::replica::write_order`] sees to that.

use crate::NodeId;
use crate::arbiter::{self, ClusterArbiter, PeerLoss};
use crate::replica::{self, Candidate, Replica};
use fsrepl::arbiter::{Arbiter, LeadDecision};
use fsrepl::node::api::{Confirmed, Renewed, Request, View};
use fsrepl::node::control;
use fsrepl::node::identity::Identity;
use fsrepl::node::offline::boot_now;
use fsrepl::report::{Cause, FailureKind};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use uuid::Uuid;

/// Asks the other node, over every network, and the quorum.
pub struct ClusterDecides {
    /// Who is asked.
    pub arbiter: ClusterArbiter,
    /// Who is asked in its place, if the quorum has changed since this engine was started.
    pub instead: Box<dyn Fn() -> Option<ClusterArbiter> + Send + Sync>,
    /// This node.
    pub me: NodeId,
    /// Acknowledged is on both disks.
    pub durable: bool,
    /// The module's other directories.
    pub pace: ConsistencyGroup,
    /// Longest that replies are held.
    pub hold: Duration,
    /// The silence after which the secondary counts as lost.
    pub degrade: Duration,
}

impl std::fmt::Debug for ClusterDecides {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ClusterDecides({})", self.me.0)
    }
}

/// A question that begins later than this after the loss is late.
const AT_ONCE: Duration = Duration::from_millis(100);

/// A primary that serves, as a candidate.
fn party(me: NodeId, identity: &Identity, durable: bool) -> Candidate {
    let replica: replica::Replica = Replica::of(identity, &boot_now(), durable);
    Candidate {
        node: me,
        replica,
        willing: true,
        serving: true,
    }
}

impl ClusterDecides {
    /// Nobody has answered for too long.
    fn held_too_long(whom: &str) -> LeadDecision {
        let reason = format!(
            "nobody answered whether this node may go on, for longer than replies may be held{whom}"
        );
        LeadDecision::Refused {
            cause: Cause::Unanswered,
            reason,
        }
    }

    /// Nobody has answered, and nobody waits for an answer any more.
    fn stops() -> LeadDecision {
        LeadDecision::Refused {
            cause: Cause::Told,
            reason: "this node stops".into(),
        }
    }
}

impl Arbiter for ClusterDecides {
    fn intends(&self) -> bool {
        self.pace.leads()
    }

    fn has_moved(&self, identity: &Identity) -> bool {
        self.pace.has_moved(identity)
    }

    fn go_on_alone(
        &self,
        identity: &Identity,
        next: Uuid,
        silent: bool,
        ending: &dyn Fn() -> bool,
    ) -> LeadDecision {
        let began = Instant::now();
        // The first waits for the others, then for an answer.
        let until = began
            + if self.pace.leads() {
                self.hold
            } else {
                self.hold * 2
            };
        // No other directory of the module may go on with the secondary when this one goes on without it.
        match self.pace.together(identity, until, ending) {
            GroupStep::Asks => {}
            GroupStep::Joins {
                generation,
                superseded,
            } => {
                return LeadDecision::Joined {
                    generation,
                    superseded,
                };
            }
            GroupStep::Refused(cause, reason) => return LeadDecision::Refused { cause, reason },
            GroupStep::Late(engine) => {
                return Self::held_too_long(&format!(" (the engine {engine} does not)"));
            }
            GroupStep::Ends => return Self::stops(),
        }
        let measured_silence = if silent { self.degrade } else { Duration::ZERO };
        let loss = PeerLoss {
            is_late: !silent || began.elapsed() > AT_ONCE,
            since_contact: began.elapsed() + measured_silence,
        };
        // An engine hears no heartbeats.
        let instead = (self.instead)();
        match instead.as_ref().unwrap_or(&self.arbiter).decide(
            identity.set,
            party(self.me, identity, self.durable),
            next,
            loss,
            &|| false,
            ending,
        ) {
            arbiter::Outcome::Granted { superseded, by } => {
                tracing::info!(?by, %next, "may go on alone");
                LeadDecision::Granted { superseded }
            }
            arbiter::Outcome::Refused { reason } => LeadDecision::Refused {
                cause: Cause::Superseded,
                reason,
            },
            arbiter::Outcome::Cancelled => Self::stops(),
            arbiter::Outcome::HeldTooLong => Self::held_too_long(""),
        }
    }
}

/// One question to another engine, which answers from memory.
const CALL: Duration = Duration::from_millis(500);
/// Before the same question is asked again.
const PAUSE: Duration = Duration::from_millis(10);

/// The other engines of the module.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConsistencyGroup {
    /// There are none.
    Alone,
    /// This one leads these.
    Leads {
        /// Where their sockets are.
        run: PathBuf,
        /// Their names.
        others: Vec<String>,
    },
    /// This one follows the first.
    Follows {
        /// Where its socket is.
        run: PathBuf,
        /// Its name.
        first: String,
    },
}

/// What is to be done next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GroupStep {
    /// All others have let go of the secondary: the arbiter is asked.
    Asks,
    /// The first has begun this generation.
    Joins {
        /// Which.
        generation: Uuid,
        /// What lies between.
        superseded: Vec<Uuid>,
    },
    /// The first may not go on.
    Refused(Cause, String),
    /// This engine did not answer in time.
    Late(String),
    /// The engine ends.
    Ends,
}

impl ConsistencyGroup {
    /// Of the engine at `place` in `engines`.
    pub fn of(run: &Path, engines: &[String], place: usize) -> ConsistencyGroup {
        match engines {
            [] | [_] => ConsistencyGroup::Alone,
            [_, others @ ..] if place == 0 => ConsistencyGroup::Leads {
                run: run.to_owned(),
                others: others.to_vec(),
            },
            [first, ..] => ConsistencyGroup::Follows {
                run: run.to_owned(),
                first: first.clone(),
            },
        }
    }

    /// Whether this one asks the arbiter.
    pub fn leads(&self) -> bool {
        !matches!(self, ConsistencyGroup::Follows { .. })
    }

    /// The first has gone on from where this one is.
    pub fn has_moved(&self, identity: &Identity) -> bool {
        let ConsistencyGroup::Follows { run, first } = self else {
            return false;
        };
        let seen = control::call::<View>(
            run,
            first,
            &Request::Watch {
                seen: 0,
                wait_ms: 0,
            },
            CALL,
        );
        let Some(theirs) = seen.ok().and_then(|view| view.identity) else {
            return false;
        };
        theirs.current != identity.current && theirs.history.contains(&identity.current)
    }

    /// Waits until all engines of the module are of one mind, at most until `until`.
    pub fn together(
        &self,
        identity: &Identity,
        until: Instant,
        ending: &dyn Fn() -> bool,
    ) -> GroupStep {
        let from = identity.current;
        match self {
            ConsistencyGroup::Alone => GroupStep::Asks,
            ConsistencyGroup::Leads { run, others } => {
                let told = others
                    .iter()
                    .find_map(|name| wait(name, until, ending, || let_go(run, name, from)));
                told.unwrap_or(GroupStep::Asks)
            }
            ConsistencyGroup::Follows { run, first } => {
                let mut joined = None;
                let late = wait(first, until, ending, || {
                    joined = join(run, first, from);
                    joined.is_some()
                });
                joined.or(late).unwrap_or(GroupStep::Ends)
            }
        }
    }
}

/// Until `done` says so; else why not.
fn wait(
    name: &str,
    until: Instant,
    ending: &dyn Fn() -> bool,
    mut done: impl FnMut() -> bool,
) -> Option<GroupStep> {
    while !done() {
        if ending() {
            return Some(GroupStep::Ends);
        }
        if Instant::now() >= until {
            return Some(GroupStep::Late(name.to_owned()));
        }
        std::thread::sleep(PAUSE);
    }
    None
}

/// An engine that is gone acknowledges nothing; one that does not answer might.
fn let_go(run: &Path, name: &str, from: Uuid) -> bool {
    match control::call::<Confirmed>(run, name, &Request::Degrade { from }, CALL) {
        Ok(_) => true,
        Err(failure) => {
            tracing::debug!(name, %failure, "asked to let go of the secondary");
            failure.kind == FailureKind::Unreachable
        }
    }
}

/// What the first says; none: to be asked again.
fn join(run: &Path, first: &str, from: Uuid) -> Option<GroupStep> {
    let answer = control::call::<Renewed>(run, first, &Request::Renew { from }, CALL);
    let answer = answer
        .inspect_err(|failure| tracing::debug!(first, %failure, "asked for the next generation"))
        .ok()?;
    if let Some(why) = answer.refused {
        return Some(GroupStep::Refused(answer.cause.unwrap_or_default(), why));
    }
    Some(GroupStep::Joins {
        generation: answer.generation?,
        superseded: answer.superseded,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use fsrepl::node::control::Control;
    use fsrepl::report::Failure;
    use serde_json::{Value, json};
    use std::sync::atomic::AtomicUsize;
    use std::sync::atomic::Ordering::SeqCst;
    use std::sync::{Arc, Mutex};

    const LONG: Duration = Duration::from_secs(20);

    fn names() -> Vec<String> {
        vec!["m".into(), "m:wal".into(), "m:logs".into()]
    }

    fn together(pace: &ConsistencyGroup, identity: &Identity, patience: Duration) -> GroupStep {
        pace.together(identity, Instant::now() + patience, &|| false)
    }

    #[test]
    fn one_directory_asks_at_once() {
        let pace = ConsistencyGroup::of(Path::new("/nowhere"), &["m".into()], 0);
        assert_eq!((&pace, pace.leads()), (&ConsistencyGroup::Alone, true));
        assert_eq!(
            together(&pace, &Identity::create("m"), Duration::ZERO),
            GroupStep::Asks
        );
    }

    #[test]
    fn the_first_asks_when_all_others_have_let_go() {
        let temp = tempfile::tempdir().unwrap();
        let told: Arc<Mutex<Vec<Request>>> = Arc::default();
        let (heard, refusals) = (told.clone(), AtomicUsize::new(2));
        let _wal = Control::start(temp.path(), "m:wal", move |request: Request| {
            if refusals.load(SeqCst) > 0 {
                refusals.fetch_sub(1, SeqCst);
                return Err(Failure::new(FailureKind::Refused, "not yet", "", ""));
            }
            heard.lock().unwrap().push(request);
            Ok(json!({}))
        })
        .unwrap();
        let identity = Identity::create("m");
        // The third one is gone.
        let pace = ConsistencyGroup::of(temp.path(), &names(), 0);
        assert_eq!(together(&pace, &identity, LONG), GroupStep::Asks);
        assert_eq!(
            *told.lock().unwrap(),
            [Request::Degrade {
                from: identity.current
            }]
        );
    }

    #[test]
    fn who_does_not_let_go_in_time_keeps_the_first_from_asking() {
        let temp = tempfile::tempdir().unwrap();
        let no = |_: Value| Err(Failure::new(FailureKind::Refused, "no", "", ""));
        let _wal = Control::start(temp.path(), "m:wal", no).unwrap();
        let pace = ConsistencyGroup::of(temp.path(), &names(), 0);
        let identity = Identity::create("m");
        assert_eq!(
            together(&pace, &identity, Duration::from_millis(30)),
            GroupStep::Late("m:wal".into())
        );
        assert_eq!(
            pace.together(&identity, Instant::now() + LONG, &|| true),
            GroupStep::Ends
        );
    }

    #[test]
    fn others_join_what_the_first_has_begun() {
        let temp = tempfile::tempdir().unwrap();
        let (mine, between, next) = (Identity::create("m:wal"), Uuid::new_v4(), Uuid::new_v4());
        let (from, looks) = (mine.current, AtomicUsize::new(0));
        let _first = Control::start(temp.path(), "m", move |request: Request| {
            assert_eq!(request, Request::Renew { from });
            Ok(match looks.fetch_add(1, SeqCst) {
                0 => json!({ "generation": null, "refused": null }),
                _ => json!({ "generation": next, "superseded": [between] }),
            })
        })
        .unwrap();
        let pace = ConsistencyGroup::of(temp.path(), &names(), 1);
        assert!(!pace.leads());
        assert_eq!(
            together(&pace, &mine, LONG),
            GroupStep::Joins {
                generation: next,
                superseded: vec![between]
            }
        );
    }

    #[test]
    fn others_stop_where_the_first_may_not_go_on() {
        let temp = tempfile::tempdir().unwrap();
        let refused = |_: Value| {
            Ok(json!({ "generation": null, "refused": "b serves", "cause": "superseded" }))
        };
        let _first = Control::start(temp.path(), "m", refused).unwrap();
        let pace = ConsistencyGroup::of(temp.path(), &names(), 2);
        let step = together(&pace, &Identity::create("m:logs"), LONG);
        assert_eq!(
            step,
            GroupStep::Refused(Cause::Superseded, "b serves".into())
        );
    }

    #[test]
    fn without_the_first_nobody_goes_on() {
        let temp = tempfile::tempdir().unwrap();
        let pace = ConsistencyGroup::of(temp.path(), &names(), 1);
        let identity = Identity::create("m:wal");
        assert_eq!(
            together(&pace, &identity, Duration::from_millis(30)),
            GroupStep::Late("m".into())
        );
        assert!(!pace.has_moved(&identity));
    }

    #[test]
    fn the_first_has_moved_when_this_generation_is_in_its_past() {
        let temp = tempfile::tempdir().unwrap();
        let mine = Identity::create("m:wal");
        let mut first = mine.clone();
        let served = Arc::new(Mutex::new(first.clone()));
        let serving = served.clone();
        let _first = Control::start(temp.path(), "m", move |_: Value| {
            Ok(json!(View {
                identity: Some(serving.lock().unwrap().clone()),
                ..View::default()
            }))
        })
        .unwrap();
        let pace = ConsistencyGroup::of(temp.path(), &names(), 1);
        assert!(!pace.has_moved(&mine));
        first.begin(Uuid::new_v4(), &[], "boot".into());
        *served.lock().unwrap() = first;
        assert!(pace.has_moved(&mine));
        assert!(
            !pace.has_moved(&Identity::create("m:wal")),
            "another history"
        );
    }
}
