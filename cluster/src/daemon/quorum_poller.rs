//! What the quorum says while all is well: one question of this node each pulse, not one of each of its modules.
//!
//! A module that wants to know asks again and again, and is told what was answered last. What it does not know yet reaches it as an
//! input: the first answer at once, and another one than before. Who has stopped to ask is forgotten.
//!
//! Where nobody wants to know anything, it is asked now and then all the same: a secondary that cannot ask would not take over.

use super::mailbox::{Mail, QuorumNews};
use crate::arbiter::Decider;
use crate::heartbeat::Profile;
use crate::quorum::witness::{Reply, SETS, WitnessRequest};
use crossbeam::channel::{Receiver, RecvTimeoutError, Sender, bounded};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use uuid::Uuid;

/// A module that has been silent for so many pulses is forgotten.
const FORGOTTEN: u32 = 5;
/// So many pulses are between two questions that no module has.
const IDLE: u32 = 5;

/// Said once.
static OTHER: std::sync::Once = std::sync::Once::new();

/// One question about `sets`, [`SETS`] at most. No answer: none of them is told anything, and there is a reason.
fn ask(decider: &Decider, sets: &[Uuid], profile: &Profile) -> Result<Vec<QuorumNews>, String> {
    match decider {
        Decider::Nobody => Err("nobody is asked".into()),
        Decider::Witness(witness) => {
            let request = WitnessRequest::QueryMany {
                sets: sets.to_vec(),
            };
            match witness.ask(Uuid::nil(), &request, profile.witness_away) {
                Ok(Reply::KnownMany {
                    incarnation,
                    records,
                }) => Ok(records
                    .into_iter()
                    .map(|record| {
                        QuorumNews::Known(Reply::Known {
                            incarnation,
                            record,
                        })
                    })
                    .collect()),
                Ok(_) => {
                    OTHER.call_once(|| {
                        tracing::warn!(
                            "the witness does not know the question about many modules: upgrade it, nothing can fail over before"
                        )
                    });
                    Err("the witness has to be upgraded".into())
                }
                Err(error) => {
                    tracing::debug!(%error, "the witness did not answer");
                    Err(error.to_string())
                }
            }
        }
        Decider::Tiebreaker(address) => {
            let answers = matches!(crate::ping::ping(*address, profile.witness_pulse), Ok(true));
            if answers {
                Ok(vec![QuorumNews::Pong; sets.len()])
            } else {
                Err(format!("{address} does not answer a ping"))
            }
        }
    }
}

struct Subscription {
    inputs: Sender<Mail>,
    last: Instant,
    /// And when it was asked for: what it says may have changed since.
    answer: Option<(QuorumNews, Instant)>,
}

impl Subscription {
    fn answered(&mut self, answer: QuorumNews, asked: Instant) {
        let news = self
            .answer
            .as_ref()
            .is_none_or(|(before, _)| *before != answer);
        if news {
            // One that cannot take it now asks again.
            let _ = self.inputs.try_send(Mail::Quorum(answer.clone(), asked));
        }
        self.answer = Some((answer, asked));
    }
}

type Subscriptions = Arc<Mutex<BTreeMap<Uuid, Subscription>>>;

/// When it answered last, and why it has not since.
type LastAnswer = Arc<Mutex<(Instant, String)>>;

/// What the quorum says of the sets that it was asked about, or why it says nothing.
type Polled = Result<Vec<QuorumNews>, String>;

/// The thread that asks; it ends with this.
pub struct QuorumPoller {
    subscriptions: Subscriptions,
    event_flag: Sender<()>,
    heard: LastAnswer,
    patience: Duration,
}

impl QuorumPoller {
    /// Starts it, where anybody decides. Nothing is asked before a module wants to know.
    pub fn start(decider: Decider, profile: Profile) -> std::io::Result<Option<QuorumPoller>> {
        if matches!(decider, Decider::Nobody) {
            return Ok(None);
        }
        let (event_flag, rung) = bounded(1);
        let subscriptions = Subscriptions::default();
        let heard = LastAnswer::new(Mutex::new((Instant::now(), String::new())));
        let of_thread = (subscriptions.clone(), heard.clone());
        let ask = move |sets: &[Uuid]| ask(&decider, sets, &profile);
        std::thread::Builder::new()
            .name("quorum".into())
            .spawn(move || run(&of_thread, &rung, profile.witness_pulse, &ask))?;
        let patience = profile.witness_away.max(profile.witness_pulse * IDLE) * 2;
        Ok(Some(QuorumPoller {
            subscriptions,
            event_flag,
            heard,
            patience,
        }))
    }

    /// Why this node could not ask, if that has been so for a while.
    pub fn trouble(&self) -> Option<String> {
        let heard = self.heard.lock();
        (heard.0.elapsed() > self.patience).then(|| heard.1.clone())
    }

    /// A module wants to know what is known of its `set`; news go to `inputs`. What was answered last, and how long ago that was
    /// asked for.
    pub fn want(&self, set: Uuid, inputs: &Sender<Mail>) -> Option<(QuorumNews, Duration)> {
        let mut subscriptions = self.subscriptions.lock();
        if let Some(subscription) = subscriptions
            .get_mut(&set)
            .filter(|subscription| subscription.inputs.same_channel(inputs))
        {
            subscription.last = Instant::now();
            return subscription
                .answer
                .clone()
                .map(|(answer, asked)| (answer, asked.elapsed()));
        }
        drop(subscriptions);
        self.ask(set, inputs);
        None
    }

    /// The same of a module to which it matters what is true now: it is asked at once, and the answer comes as news.
    pub fn ask(&self, set: Uuid, inputs: &Sender<Mail>) {
        self.subscriptions.lock().insert(
            set,
            Subscription {
                inputs: inputs.clone(),
                last: Instant::now(),
                answer: None,
            },
        );
        // Rung already: it has not looked yet.
        let _ = self.event_flag.try_send(());
    }
}

fn run(
    (subscriptions, heard): &(Subscriptions, LastAnswer),
    rung: &Receiver<()>,
    pulse: Duration,
    ask: &dyn Fn(&[Uuid]) -> Polled,
) {
    let mut next = Instant::now() + pulse;
    let mut last = Instant::now();
    loop {
        if rung.recv_deadline(next) == Err(RecvTimeoutError::Disconnected) {
            return;
        }
        // Whoever rings does not hold the others up.
        let whole = Instant::now() >= next;
        if whole {
            next = Instant::now() + pulse;
            subscriptions.lock().retain(|_, subscription| {
                subscription.answer.is_none() || subscription.last.elapsed() < pulse * FORGOTTEN
            });
        }
        let sets: Vec<Uuid> = subscriptions
            .lock()
            .iter()
            .filter(|(_, subscription)| whole || subscription.answer.is_none())
            .map(|(set, _)| *set)
            .collect();
        let idle = sets.is_empty() && whole && last.elapsed() >= pulse * IDLE;
        for sets in sets.chunks(SETS).chain(idle.then_some(&[][..])) {
            let asked = Instant::now();
            last = asked;
            let answers = match ask(sets) {
                Ok(answers) => answers,
                // The rest would wait for the same silence.
                Err(why) => {
                    heard.lock().1 = why;
                    break;
                }
            };
            heard.lock().0 = asked;
            let mut subscriptions = subscriptions.lock();
            for (set, answer) in sets.iter().zip(answers) {
                if let Some(subscription) = subscriptions.get_mut(set) {
                    subscription.answered(answer, asked);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crossbeam::channel::unbounded;

    const LONG: Duration = Duration::from_secs(3600);
    const SOON: Duration = Duration::from_secs(60);

    fn start(
        pulse: Duration,
        ask: impl Fn(&[Uuid]) -> Result<Vec<QuorumNews>, String> + Send + 'static,
    ) -> (QuorumPoller, std::thread::JoinHandle<()>) {
        let (event_flag, rung) = bounded(1);
        let (subscriptions, heard) = (
            Subscriptions::default(),
            LastAnswer::new(Mutex::new((Instant::now(), String::new()))),
        );
        let of_thread = (subscriptions.clone(), heard.clone());
        (
            QuorumPoller {
                subscriptions,
                event_flag,
                heard,
                patience: pulse * 2,
            },
            std::thread::spawn(move || run(&of_thread, &rung, pulse, &ask)),
        )
    }

    /// The password was wrong on the secondary only: all was green, and nobody would have taken over.
    #[test]
    fn who_wants_nothing_still_learns_that_it_cannot_ask() {
        let (watch, thread) = start(Duration::from_millis(5), |_| Err("wrong password".into()));
        let begun = Instant::now();
        while watch.trouble().is_none_or(|why| why.is_empty()) {
            assert!(begun.elapsed() < SOON, "not noticed");
            std::thread::yield_now();
        }
        assert_eq!(watch.trouble().as_deref(), Some("wrong password"));
        drop(watch);
        thread.join().unwrap();
    }

    fn known(sets: &[Uuid]) -> Vec<QuorumNews> {
        sets.iter()
            .map(|set| {
                QuorumNews::Known(Reply::Known {
                    incarnation: *set,
                    record: None,
                })
            })
            .collect()
    }

    fn told(inputs: &Receiver<Mail>) -> QuorumNews {
        match inputs.recv_timeout(SOON) {
            Ok(Mail::Quorum(answer, _)) => answer,
            _ => panic!("not told what the quorum says"),
        }
    }

    #[test]
    fn who_begins_is_answered_at_once_and_alone() {
        let (asked, was_asked) = unbounded();
        let (watch, thread) = start(LONG, move |sets| {
            asked.send(sets.to_vec()).unwrap();
            Ok(known(sets))
        });
        let [(one, hears_one), (two, hears_two)] = [unbounded(), unbounded()];
        for (set, inputs, hears) in [
            (Uuid::from_u128(1), &one, &hears_one),
            (Uuid::from_u128(2), &two, &hears_two),
        ] {
            assert_eq!(watch.want(set, inputs), None);
            assert_eq!(told(hears), known(&[set])[0]);
            assert_eq!(watch.want(set, inputs).unwrap().0, known(&[set])[0]);
            assert_eq!(was_asked.recv().unwrap(), [set]);
        }
        drop(watch);
        thread.join().unwrap();
        assert!(
            was_asked.try_recv().is_err()
                && hears_one.try_recv().is_err()
                && hears_two.try_recv().is_err()
        );
    }

    #[test]
    fn each_pulse_asks_for_all_and_forgets_the_silent() {
        let (asked, was_asked) = unbounded();
        let (watch, thread) = start(Duration::from_millis(5), move |sets| {
            asked.send(sets.to_vec()).unwrap();
            Ok(known(sets))
        });
        let (inputs, hears) = unbounded();
        let sets: Vec<Uuid> = (1..=SETS as u128 + 1).map(Uuid::from_u128).collect();
        sets.iter().for_each(|set| drop(watch.want(*set, &inputs)));
        // Split at the bound, nobody is left out.
        let all: Vec<QuorumNews> = sets.iter().map(|_| told(&hears)).collect();
        assert!(known(&sets).iter().all(|answer| all.contains(answer)));
        assert!(
            was_asked
                .iter()
                .take(3)
                .all(|sets: Vec<Uuid>| sets.len() <= SETS)
        );
        let begun = Instant::now();
        while !watch.subscriptions.lock().is_empty() {
            assert!(begun.elapsed() < SOON, "the silent are not forgotten");
            std::thread::yield_now();
        }
        drop(watch);
        thread.join().unwrap();
    }

    #[test]
    fn only_news_are_told_and_silence_is_asked_again() {
        let (say, said) = unbounded::<Option<u128>>();
        let (watch, thread) = start(Duration::from_millis(5), move |sets| {
            if sets.is_empty() {
                return Ok(Vec::new());
            }
            said.recv()
                .unwrap_or(None)
                .map(|number| known(&vec![Uuid::from_u128(number); sets.len()]))
                .ok_or_else(String::new)
        });
        let (inputs, hears) = unbounded();
        for answer in [None, None, Some(1), Some(1), None, Some(2)] {
            say.send(answer).unwrap();
        }
        let begun = Instant::now();
        while hears.len() < 2 {
            assert!(begun.elapsed() < SOON, "not told");
            watch.want(Uuid::from_u128(9), &inputs);
            std::thread::yield_now();
        }
        assert_eq!(
            [told(&hears), told(&hears)],
            [
                &known(&[Uuid::from_u128(1)])[..],
                &known(&[Uuid::from_u128(2)])
            ]
            .concat()[..]
        );
        drop((watch, say));
        thread.join().unwrap();
        assert!(hears.is_empty());
    }
}
