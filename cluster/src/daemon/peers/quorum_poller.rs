//! Polls the quorum during normal operation, with one query per interval for all modules of this
//! node.
//!
//! A module renews its subscription repeatedly and gets the last response in return. The first
//! response, and each one that differs from the previous, is also sent to it as an input.
//! Subscriptions that are not renewed expire.
//!
//! Without subscribers, the quorum is still polled occasionally, because a secondary that cannot
//! reach it could not take over. A tiebreaker is pinged at a high rate all the time, because a node
//! may use it only if it has never been cut off from it ([`cluster_core::quorum::tiebreaker`]).

use crate::arbiter::QuorumHandle;
use crate::daemon::mailbox::{ModuleMessage, QuorumResponse};
use crate::net::CallError;
use crate::net::priority::RaisedPriority;
use cluster_core::heartbeat::Profile;
use cluster_core::quorum::tiebreaker::ReplySeries;
use cluster_core::quorum::witness::{MAX_SETS_PER_QUERY, Reply, WitnessRequest};
use crossbeam::channel::{Receiver, RecvTimeoutError, Sender, bounded};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use uuid::Uuid;

/// The number of poll intervals after which a subscription that was not renewed expires.
const SUBSCRIPTION_TTL_INTERVALS: u32 = 5;
/// The number of poll intervals between queries when there are no subscribers.
const IDLE_POLL_INTERVALS: u32 = 5;

/// The reason why a query of the quorum failed.
#[derive(Debug, thiserror::Error)]
enum QuorumError {
    #[error("no quorum is configured")]
    NotConfigured,
    #[error(transparent)]
    Witness(CallError),
    #[error("the witness sent an unexpected response")]
    UnexpectedResponse,
    #[error("{address} does not respond to ping")]
    TiebreakerUnreachable { address: IpAddr },
    #[error("cannot open a socket for pings: {0}")]
    PingSocket(std::io::Error),
}

/// Queries the quorum about at most [`MAX_SETS_PER_QUERY`] replica sets.
fn query_quorum(quorum: &QuorumHandle, sets: &[Uuid], profile: &Profile) -> PollResult {
    match quorum {
        QuorumHandle::NoQuorum => Err(QuorumError::NotConfigured),
        QuorumHandle::Witness(witness) => {
            let request = WitnessRequest::QueryMany {
                sets: sets.to_vec(),
            };
            match witness.send_request(Uuid::nil(), &request, profile.witness_timeout) {
                Ok(Reply::KnownMany {
                    incarnation,
                    records,
                }) => Ok(records
                    .into_iter()
                    .map(|record| {
                        QuorumResponse::Witness(Reply::Known {
                            incarnation,
                            record,
                        })
                    })
                    .collect()),
                Ok(_) => Err(QuorumError::UnexpectedResponse),
                Err(error) => {
                    tracing::debug!(%error, "the witness did not respond");
                    Err(QuorumError::Witness(error))
                }
            }
        }
        QuorumHandle::Tiebreaker(address) => {
            let result = crate::net::ping::ping(*address, profile.resend);
            if result.map_err(QuorumError::PingSocket)? {
                Ok(vec![QuorumResponse::Pong; sets.len()])
            } else {
                Err(QuorumError::TiebreakerUnreachable { address: *address })
            }
        }
    }
}

/// Returns the reason why `quorum` does not respond to this node, if it does not.
pub fn probe_quorum(quorum: &QuorumHandle, profile: &Profile) -> Option<String> {
    match query_quorum(quorum, &[], profile) {
        Ok(_) | Err(QuorumError::NotConfigured) => None,
        Err(err) => Some(err.to_string()),
    }
}

struct Subscription {
    inputs: Sender<ModuleMessage>,
    renewed_at: Instant,
    /// The last quorum response, and when it was queried. The quorum's state may have changed since
    /// then.
    response: Option<(QuorumResponse, Instant)>,
}

impl Subscription {
    fn record_response(&mut self, response: QuorumResponse, queried_at: Instant) {
        let has_changed = self
            .response
            .as_ref()
            .is_none_or(|(before, _)| *before != response);
        if has_changed {
            // If the module's queue is full, it gets the response when it renews its subscription.
            let _ = self
                .inputs
                .try_send(ModuleMessage::Quorum(response.clone(), queried_at));
        }
        self.response = Some((response, queried_at));
    }
}

type Subscriptions = Arc<Mutex<BTreeMap<Uuid, Subscription>>>;

struct Contact {
    /// The time of the last successful query, or of the poller's start.
    at: Instant,
    has_succeeded: bool,
    latest_error: Option<QuorumError>,
    /// The origin of the times in `replies`.
    started_at: Instant,
    replies: ReplySeries,
}

/// The timing of the queries.
#[derive(Clone, Copy)]
struct Schedule {
    /// The interval while a module has subscribed.
    busy: Duration,
    idle: Duration,
    /// The time after which a subscription that was not renewed expires.
    subscription: Duration,
    /// True if a late query has consequences, so that the thread needs a raised priority.
    is_time_critical: bool,
}

impl Schedule {
    fn for_witness(interval: Duration) -> Schedule {
        Schedule {
            busy: interval,
            idle: interval * IDLE_POLL_INTERVALS,
            subscription: interval * SUBSCRIPTION_TTL_INTERVALS,
            is_time_critical: false,
        }
    }

    /// A gap of `degrade` between two replies counts as an isolation, even without subscribers.
    fn for_tiebreaker(profile: &Profile) -> Schedule {
        Schedule {
            busy: profile.resend.min(profile.degrade / 4),
            idle: Duration::ZERO,
            subscription: profile.witness_poll_interval * SUBSCRIPTION_TTL_INTERVALS,
            is_time_critical: true,
        }
    }
}

type LastContact = Arc<Mutex<Contact>>;

fn create_last_contact(max_gap: Duration) -> LastContact {
    Arc::new(Mutex::new(Contact {
        at: Instant::now(),
        has_succeeded: false,
        latest_error: None,
        started_at: Instant::now(),
        replies: ReplySeries::new(max_gap),
    }))
}

/// One response per queried replica set, or the reason for the failure.
type PollResult = Result<Vec<QuorumResponse>, QuorumError>;

/// The handle of the polling thread, which exits when the handle is dropped.
pub struct QuorumPoller {
    subscriptions: Subscriptions,
    wake_tx: Sender<()>,
    last_contact: LastContact,
    failure_timeout: Duration,
}

impl QuorumPoller {
    /// Starts the polling thread. Returns `None` if there is no quorum.
    pub fn start(quorum: QuorumHandle, profile: Profile) -> std::io::Result<Option<QuorumPoller>> {
        let schedule = match quorum {
            QuorumHandle::NoQuorum => return Ok(None),
            QuorumHandle::Witness(_) => Schedule::for_witness(profile.witness_poll_interval),
            QuorumHandle::Tiebreaker(_) => Schedule::for_tiebreaker(&profile),
        };

        let (wake_tx, wake_rx) = bounded(1);
        let subscriptions = Subscriptions::default();
        let last_contact = create_last_contact(profile.degrade);
        let shared = (subscriptions.clone(), last_contact.clone());
        let query = move |sets: &[Uuid]| query_quorum(&quorum, sets, &profile);
        std::thread::Builder::new()
            .name("quorum".into())
            .spawn(move || {
                let _priority = schedule.is_time_critical.then(RaisedPriority::acquire);
                run_poll_loop(&shared, &wake_rx, schedule, &query)
            })?;
        let failure_timeout = profile
            .witness_timeout
            .max(profile.witness_poll_interval * IDLE_POLL_INTERVALS)
            * 2;
        Ok(Some(QuorumPoller {
            subscriptions,
            wake_tx,
            last_contact,
            failure_timeout,
        }))
    }

    /// Returns the reason, as text for the status, if the quorum has been unreachable for a while.
    /// It is empty if no query has failed yet.
    pub fn failure_reason(&self) -> Option<String> {
        let contact = self.last_contact.lock();
        (contact.at.elapsed() > self.failure_timeout).then(|| {
            contact
                .latest_error
                .as_ref()
                .map_or_else(String::new, ToString::to_string)
        })
    }

    /// Returns whether the quorum has responded recently, or `None` while the first response is not
    /// overdue yet.
    pub fn is_reachable(&self) -> Option<bool> {
        let contact = self.last_contact.lock();
        let is_recent = contact.at.elapsed() <= self.failure_timeout;
        (contact.has_succeeded || !is_recent).then_some(is_recent)
    }

    /// Returns the time since which the quorum has responded without a gap of `degrade`, or `None`
    /// during a gap. Only a tiebreaker is polled often enough for this.
    pub fn replying_since(&self) -> Option<Instant> {
        let contact = self.last_contact.lock();
        let since = contact
            .replies
            .unbroken_since(contact.started_at.elapsed())?;
        Some(contact.started_at + since)
    }

    /// Subscribes a module to the state of `set`, or renews its subscription. Changes are sent to
    /// `inputs`.
    ///
    /// Returns the last response and the time since its query, if there is one.
    pub fn subscribe(
        &self,
        set: Uuid,
        inputs: &Sender<ModuleMessage>,
    ) -> Option<(QuorumResponse, Duration)> {
        let mut subscriptions = self.subscriptions.lock();
        if let Some(subscription) = subscriptions
            .get_mut(&set)
            .filter(|subscription| subscription.inputs.same_channel(inputs))
        {
            subscription.renewed_at = Instant::now();
            return subscription
                .response
                .clone()
                .map(|(response, queried_at)| (response, queried_at.elapsed()));
        }
        drop(subscriptions);
        self.query_now(set, inputs);
        None
    }

    /// Like [`Self::subscribe`], but queries the quorum immediately. The response is sent to
    /// `inputs`.
    pub fn query_now(&self, set: Uuid, inputs: &Sender<ModuleMessage>) {
        self.subscriptions.lock().insert(
            set,
            Subscription {
                inputs: inputs.clone(),
                renewed_at: Instant::now(),
                response: None,
            },
        );
        // If the channel is full, a wake-up is already pending.
        let _ = self.wake_tx.try_send(());
    }
}

fn run_poll_loop(
    (subscriptions, last_contact): &(Subscriptions, LastContact),
    wake_rx: &Receiver<()>,
    schedule: Schedule,
    query: &dyn Fn(&[Uuid]) -> PollResult,
) {
    let mut next = Instant::now() + schedule.busy.min(schedule.idle);
    let mut last = Instant::now();
    loop {
        if wake_rx.recv_deadline(next) == Err(RecvTimeoutError::Disconnected) {
            return;
        }
        // A wake-up for a new subscriber must not postpone the periodic poll of the others.
        let is_full_poll = Instant::now() >= next;
        if is_full_poll {
            next = Instant::now() + schedule.busy;
            subscriptions.lock().retain(|_, subscription| {
                subscription.response.is_none()
                    || subscription.renewed_at.elapsed() < schedule.subscription
            });
        }
        let sets: Vec<Uuid> = subscriptions
            .lock()
            .iter()
            .filter(|(_, subscription)| is_full_poll || subscription.response.is_none())
            .map(|(set, _)| *set)
            .collect();
        let idle = sets.is_empty() && is_full_poll && last.elapsed() >= schedule.idle;
        for sets in sets
            .chunks(MAX_SETS_PER_QUERY)
            .chain(idle.then_some(&[][..]))
        {
            let queried_at = Instant::now();
            last = queried_at;
            let responses = match query(sets) {
                Ok(responses) => responses,
                // Skip the remaining batches of replica sets: each would only run into the same
                // timeout.
                Err(err) => {
                    last_contact.lock().latest_error = Some(err);
                    break;
                }
            };
            let mut contact = last_contact.lock();
            (contact.at, contact.has_succeeded) = (queried_at, true);
            let moment = queried_at.duration_since(contact.started_at);
            contact.replies.record_reply(moment);
            drop(contact);
            let mut subscriptions = subscriptions.lock();
            for (set, response) in sets.iter().zip(responses) {
                if let Some(subscription) = subscriptions.get_mut(set) {
                    subscription.record_response(response, queried_at);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crossbeam::channel::unbounded;

    const NEVER: Duration = Duration::from_secs(3600);
    const TIMEOUT: Duration = Duration::from_secs(60);

    fn start_test_poller(
        interval: Duration,
        query: impl Fn(&[Uuid]) -> PollResult + Send + 'static,
    ) -> (QuorumPoller, std::thread::JoinHandle<()>) {
        let (wake_tx, wake_rx) = bounded(1);
        let (subscriptions, last_contact) =
            (Subscriptions::default(), create_last_contact(interval));
        let schedule = Schedule::for_witness(interval);
        let shared = (subscriptions.clone(), last_contact.clone());
        (
            QuorumPoller {
                subscriptions,
                wake_tx,
                last_contact,
                failure_timeout: interval * 2,
            },
            std::thread::spawn(move || run_poll_loop(&shared, &wake_rx, schedule, &query)),
        )
    }

    /// Regression test: the password was wrong only on the secondary. The status was OK, but a
    /// failover would have failed.
    #[test]
    fn unreachable_quorum_is_detected_even_if_no_module_polls_it() {
        let (poller, thread) = start_test_poller(Duration::from_millis(5), |_| {
            Err(QuorumError::Witness(CallError::Refused(
                "wrong password".into(),
            )))
        });
        let started = Instant::now();
        while poller
            .failure_reason()
            .is_none_or(|reason| reason.is_empty())
        {
            assert!(started.elapsed() < TIMEOUT, "the failure was not detected");
            std::thread::yield_now();
        }
        assert_eq!(
            poller.failure_reason().as_deref(),
            Some("refused: wrong password")
        );
        assert_eq!(poller.is_reachable(), Some(false));
        drop(poller);
        thread.join().unwrap();
    }

    fn make_witness_responses(sets: &[Uuid]) -> Vec<QuorumResponse> {
        sets.iter()
            .map(|set| {
                QuorumResponse::Witness(Reply::Known {
                    incarnation: *set,
                    record: None,
                })
            })
            .collect()
    }

    fn recv_response(inputs: &Receiver<ModuleMessage>) -> QuorumResponse {
        match inputs.recv_timeout(TIMEOUT) {
            Ok(ModuleMessage::Quorum(response, _)) => response,
            _ => panic!("no quorum response was delivered"),
        }
    }

    #[test]
    fn new_subscription_triggers_immediate_query_for_its_replica_set_only() {
        let (query_tx, queries) = unbounded();
        let (poller, thread) = start_test_poller(NEVER, move |sets| {
            query_tx.send(sets.to_vec()).unwrap();
            Ok(make_witness_responses(sets))
        });
        assert_eq!(poller.is_reachable(), None);
        let [(one, receiver_one), (two, receiver_two)] = [unbounded(), unbounded()];
        for (set, inputs, receiver) in [
            (Uuid::from_u128(1), &one, &receiver_one),
            (Uuid::from_u128(2), &two, &receiver_two),
        ] {
            assert_eq!(poller.subscribe(set, inputs), None);
            assert_eq!(recv_response(receiver), make_witness_responses(&[set])[0]);
            assert_eq!(
                poller.subscribe(set, inputs).unwrap().0,
                make_witness_responses(&[set])[0]
            );
            assert_eq!(queries.recv().unwrap(), [set]);
        }
        assert_eq!(poller.is_reachable(), Some(true));
        drop(poller);
        thread.join().unwrap();
        assert!(
            queries.try_recv().is_err()
                && receiver_one.try_recv().is_err()
                && receiver_two.try_recv().is_err()
        );
    }

    #[test]
    fn periodic_poll_queries_all_replica_sets_and_expires_subscriptions() {
        let (query_tx, queries) = unbounded();
        let (poller, thread) = start_test_poller(Duration::from_millis(5), move |sets| {
            query_tx.send(sets.to_vec()).unwrap();
            Ok(make_witness_responses(sets))
        });
        let (inputs, receiver) = unbounded();
        let sets: Vec<Uuid> = (1..=MAX_SETS_PER_QUERY as u128 + 1)
            .map(Uuid::from_u128)
            .collect();
        sets.iter()
            .for_each(|set| drop(poller.subscribe(*set, &inputs)));
        // The sets are split into batches, and none is omitted.
        let all: Vec<QuorumResponse> = sets.iter().map(|_| recv_response(&receiver)).collect();
        assert!(
            make_witness_responses(&sets)
                .iter()
                .all(|response| all.contains(response))
        );
        assert!(
            queries
                .iter()
                .take(3)
                .all(|sets: Vec<Uuid>| sets.len() <= MAX_SETS_PER_QUERY)
        );
        let started = Instant::now();
        while !poller.subscriptions.lock().is_empty() {
            assert!(
                started.elapsed() < TIMEOUT,
                "the subscriptions did not expire"
            );
            std::thread::yield_now();
        }
        drop(poller);
        thread.join().unwrap();
    }

    #[test]
    fn only_changed_quorum_responses_are_delivered_and_failed_queries_retried() {
        let (script_tx, script_rx) = unbounded::<Option<u128>>();
        let (poller, thread) = start_test_poller(Duration::from_millis(5), move |sets| {
            if sets.is_empty() {
                return Ok(Vec::new());
            }
            script_rx
                .recv()
                .unwrap_or(None)
                .map(|number| make_witness_responses(&vec![Uuid::from_u128(number); sets.len()]))
                .ok_or(QuorumError::Witness(CallError::Timeout))
        });
        let (inputs, receiver) = unbounded();
        // A subscription that expired while this thread is descheduled would repeat a response.
        let subscription = Subscription {
            inputs,
            renewed_at: Instant::now() + TIMEOUT * 2,
            response: None,
        };
        poller
            .subscriptions
            .lock()
            .insert(Uuid::from_u128(9), subscription);
        for response in [None, None, Some(1), Some(1), None, Some(2)] {
            script_tx.send(response).unwrap();
        }
        assert_eq!(
            [recv_response(&receiver), recv_response(&receiver)],
            [
                &make_witness_responses(&[Uuid::from_u128(1)])[..],
                &make_witness_responses(&[Uuid::from_u128(2)])
            ]
            .concat()[..]
        );
        drop((poller, script_tx));
        thread.join().unwrap();
        assert!(receiver.is_empty());
    }
}
