//! The engines of a module, one for each of its directories, as one: the daemon's module gives its orders to all, and hears
//! what they are together. One that ends takes the others with it: a module without one of its directories is none.
//!
//! What several engines say of themselves, as one: all a daemon's module acts on is the worst of it. Pure.

use super::process::{Ended, Engine, Home, News};
use super::spec::EngineSpec;
use fsrepl::node::api::{Confirmed, Directory, Request, Resync, View};
use fsrepl::node::options::WriteOrder;
use fsrepl::report::{Data, Failure, State};
use parking_lot::Mutex;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::{Duration, Instant};

/// Engines whose sibling ended in order end in order as well, within this time.
const FOLLOW: Duration = Duration::from_secs(5);

/// The engines of one module.
#[derive(Clone, Debug)]
pub struct Group {
    run: PathBuf,
    members: Vec<Engine>,
    told: Arc<AtomicBool>,
}

/// What is known of them; their news come from a thread each.
struct Known {
    names: Vec<String>,
    members: Vec<Engine>,
    views: Vec<Option<View>>,
    ended: Vec<(usize, Ended)>,
    /// All were told to end, and take as long as it takes.
    told: Arc<AtomicBool>,
    /// Of the engines together: there is no other one.
    version: u64,
}

impl Known {
    fn new(names: Vec<String>) -> Known {
        let views = vec![None; names.len()];
        Known {
            names,
            members: Vec::new(),
            views,
            ended: Vec::new(),
            told: Arc::default(),
            version: 0,
        }
    }

    /// What the daemon is told.
    fn take(&mut self, place: usize, news: News) -> Option<News> {
        match news {
            News::View(view) => {
                self.views[place] = Some(*view);
                self.view()
                    .filter(|_| self.ended.is_empty())
                    .map(|view| News::View(Box::new(view)))
            }
            News::Ended(ended) => {
                self.ended.push((place, ended));
                if self.ended.len() == self.names.len() {
                    let all: Vec<Ended> =
                        self.ended.iter().map(|(_, ended)| ended.clone()).collect();
                    return Some(News::Ended(self::ended(&all)));
                }
                self.end_others();
                None
            }
        }
    }

    /// As soon as all have said something.
    fn view(&mut self) -> Option<View> {
        let all: Vec<View> = self.views.iter().cloned().collect::<Option<_>>()?;
        self.version += 1;
        let view = together(&all, &self.names)?;
        Some(View {
            version: self.version,
            ..view
        })
    }

    /// One may have ended before the others were known.
    fn look(&self) {
        if !self.ended.is_empty() {
            self.end_others();
        }
    }

    /// Without one of its directories nobody has use for the others. In order where the first ended in order; else at once: an
    /// application that still runs keeps them from leaving.
    fn end_others(&self) {
        let others: Vec<Engine> = self
            .members
            .iter()
            .filter(|member| !member.is_over())
            .cloned()
            .collect();
        match self.ended.as_slice() {
            ended if !ended.iter().all(|(_, ended)| matches!(ended, Ended::Clean)) => {
                others.iter().for_each(Engine::kill)
            }
            [_] if !self.told.load(SeqCst) => {
                others.iter().for_each(Engine::terminate);
                let late = std::thread::Builder::new()
                    .name("engine-end".into())
                    .spawn(move || end_late(&others));
                if let Err(why) = late {
                    tracing::warn!(%why, "engines that do not end are not killed");
                }
            }
            // They are leaving, and may have changes on their way.
            _ => {}
        }
    }
}

fn end_late(others: &[Engine]) {
    let until = Instant::now() + FOLLOW;
    for other in others {
        if !other.wait(until.saturating_duration_since(Instant::now())) {
            tracing::warn!(
                engine = other.module(),
                "it did not end with its module and is killed"
            );
            other.kill();
        }
    }
}

/// Where the news of one engine go.
fn teller(
    known: &Arc<Mutex<Known>>,
    place: usize,
    news: &Arc<dyn Fn(News) + Send + Sync>,
) -> impl Fn(News) + Send + use<> {
    let (known, news) = (known.clone(), news.clone());
    move |one| {
        // Under the lock, so that news arrive in their order.
        let mut known = known.lock();
        if let Some(all) = known.take(place, one) {
            news(all);
        }
    }
}

impl Group {
    /// Starts one engine for each of `specs`; `names` are those of their directories. `news` is told what they are together.
    pub fn start(
        home: &Home,
        specs: &[EngineSpec],
        names: Vec<String>,
        news: impl Fn(News) + Send + Sync + 'static,
    ) -> Result<Group, Failure> {
        let news: Arc<dyn Fn(News) + Send + Sync> = Arc::new(news);
        let known = Arc::new(Mutex::new(Known::new(names)));
        let mut members: Vec<Engine> = Vec::new();
        let memory = WriteOrder::memory(specs.len())
            .map_err(|why| super::process::failed(&specs[0].module, why))?;
        for (place, spec) in specs.iter().enumerate() {
            match Engine::start(home, spec, &memory, teller(&known, place, &news)) {
                Ok(engine) => {
                    known.lock().members.push(engine.clone());
                    members.push(engine);
                }
                Err(failure) => {
                    for member in &members {
                        member.kill();
                        member.wait(FOLLOW);
                    }
                    return Err(failure);
                }
            }
        }
        let known = known.lock();
        known.look();
        Ok(Group {
            run: home.run.clone(),
            members,
            told: known.told.clone(),
        })
    }

    /// Those that an earlier daemon started, if all live. Where some are missing, what is left of them is ended.
    pub fn find(
        home: &Home,
        engines: &[String],
        names: Vec<String>,
        news: impl Fn(News) + Send + Sync + 'static,
    ) -> Option<(Group, View)> {
        let news: Arc<dyn Fn(News) + Send + Sync> = Arc::new(news);
        let known = Arc::new(Mutex::new(Known::new(names)));
        let mut found = Vec::new();
        for (place, engine) in engines.iter().enumerate() {
            found.extend(
                Engine::find(home, engine, teller(&known, place, &news))
                    .map(|found| (place, found)),
            );
        }
        let members: Vec<Engine> = found
            .iter()
            .map(|(_, (engine, _))| engine.clone())
            .collect();
        if members.len() < engines.len() {
            for engine in &members {
                tracing::warn!(
                    engine = engine.module(),
                    "another engine of its module is gone: it is ended"
                );
                engine.kill();
                engine.wait(FOLLOW);
            }
            return None;
        }
        let mut known = known.lock();
        known.members.clone_from(&members);
        for (place, (_, view)) in found {
            known.views[place].get_or_insert(view);
        }
        known.look();
        let view = known.view()?;
        Some((
            Group {
                run: home.run.clone(),
                members,
                told: known.told.clone(),
            },
            view,
        ))
    }

    /// Their processes.
    pub fn pids(&self) -> Vec<u32> {
        self.members.iter().map(Engine::pid).collect()
    }

    /// All are gone.
    pub fn is_over(&self) -> bool {
        self.members.iter().all(Engine::is_over)
    }

    /// Asks each; all are asked, whatever one answers. The first failure.
    pub fn call_all(&self, request: &Request) -> Result<(), Failure> {
        let answers: Vec<_> = self
            .members
            .iter()
            .map(|member| super::call::<Confirmed>(&self.run, member.module(), request))
            .collect();
        answers.into_iter().try_for_each(|answer| answer.map(drop))
    }

    /// Tells all to end in order.
    pub fn terminate(&self) {
        self.told.store(true, SeqCst);
        self.members.iter().for_each(Engine::terminate);
    }

    /// Ends all at once.
    pub fn kill(&self) {
        self.members.iter().for_each(Engine::kill);
    }

    /// Waits at most `patience` for all, which were told to end, then ends those that are left. True: all went by themselves.
    /// They are not told again here: a primary would cut off who still uses its directory.
    pub fn wait(&self, patience: Duration) -> bool {
        let until = Instant::now() + patience;
        // All have what is left of the time.
        let late = |member: &&Engine| !member.wait(until.saturating_duration_since(Instant::now()));
        let late: Vec<&Engine> = self.members.iter().filter(late).collect();
        late.iter().for_each(|member| member.end_now());
        late.is_empty()
    }
}

/// Why a secondary's engine has no session any more: the primary left in order.
const LEFT: &str = "primary_left";

/// One view of all, in the order of the directories; `names` are theirs. None: there is no engine.
pub fn together(views: &[View], names: &[String]) -> Option<View> {
    let [first, others @ ..] = views else {
        return None;
    };
    if others.is_empty() {
        return Some(View {
            identities: vec![first.identity.clone()],
            ..first.clone()
        });
    }
    let place = spokesman(views);
    let speaks = &views[place];
    let holding = views
        .iter()
        .filter_map(|view| view.holding.clone())
        .max_by(|a, b| a.seconds.total_cmp(&b.seconds));
    Some(View {
        version: first.version,
        pid: first.pid,
        program_version: first.program_version.clone(),
        role: first.role.clone(),
        state: speaks.state,
        data: views
            .iter()
            .map(|view| view.data)
            .max_by_key(|data| rank(*data))
            .unwrap_or(first.data),
        reason: reason(views, names, place),
        reason_code: speaks.reason_code.clone(),
        cause: speaks.cause,
        since: speaks.since.clone(),
        serving: views.iter().all(|view| view.serving),
        session: views.iter().all(|view| view.session),
        // If any engine has fallen back to plain sockets, report that one.
        transport: views
            .iter()
            .filter_map(|view| view.transport.clone())
            .max_by_key(|transport| transport.fallback_reason.is_some()),
        in_sync: views.iter().all(|view| view.in_sync),
        over: views.iter().any(|view| view.over),
        holding,
        congestion: views.iter().find_map(|view| view.congestion),
        unrepaired_differences: views.iter().map(|view| view.unrepaired_differences).sum(),
        verifying: views.iter().any(|view| view.verifying),
        resync_blocked: views.iter().find_map(|view| view.resync_blocked.clone()),
        resync: Resync::sum(views.iter().map(|view| &view.resync)),
        told: views.iter().flat_map(|view| view.told.clone()).collect(),
        kept: views.iter().flat_map(|view| view.kept.clone()).collect(),
        identity: first.identity.clone(),
        identities: views.iter().map(|view| view.identity.clone()).collect(),
        directories: views
            .iter()
            .zip(names)
            .map(|(view, name)| directory(view, name))
            .collect(),
    })
}

/// The one whose state is the module's: one that may not go on before one that waits, before one that is alone. That the
/// primary left in order counts when it has left everywhere.
fn spokesman(views: &[View]) -> usize {
    let all_left = views.iter().all(|view| view.reason_code == LEFT);
    let weight = |view: &View| {
        let state = match view.state {
            State::Prim | State::Second => 1,
            State::Alone => 2,
            State::Wait if view.reason_code == LEFT && !all_left => 0,
            State::Wait => 3,
        };
        (
            view.ending().is_some() || view.follow_refused(),
            state,
            view.holding.is_some(),
        )
    };
    // Of equals the first.
    (0..views.len())
        .rev()
        .max_by_key(|&place| weight(&views[place]))
        .unwrap_or(0)
}

/// With the directory that it is about, where the others are not the same.
fn reason(views: &[View], names: &[String], place: usize) -> String {
    let speaks = &views[place];
    if views
        .iter()
        .all(|view| view.reason_code == speaks.reason_code && view.state == speaks.state)
    {
        return speaks.reason.clone();
    }
    format!(
        "{} (directory {})",
        speaks.reason,
        names.get(place).map_or("?", String::as_str)
    )
}

fn rank(data: Data) -> u8 {
    match data {
        Data::Uptodate => 0,
        Data::Outdated => 1,
        Data::Inconsistent => 2,
    }
}

fn directory(view: &View, name: &str) -> Directory {
    Directory {
        name: name.to_owned(),
        state: view.state,
        data: view.data,
        reason: view.reason.clone(),
        reason_code: view.reason_code.clone(),
        in_sync: view.in_sync,
        generation: view.identity.as_ref().map(|identity| identity.current),
        resync: view.resync.clone(),
    }
}

/// How the module's engines ended: the first failure counts.
pub fn ended(all: &[Ended]) -> Ended {
    all.iter()
        .find(|ended| **ended != Ended::Clean)
        .cloned()
        .unwrap_or(Ended::Clean)
}

#[cfg(test)]
mod tests {
    use super::*;
    use fsrepl::node::api::Holding;
    use fsrepl::report::{Cause, Data, State};

    fn news(state: State) -> News {
        let view = serde_json::json!({
            "version": 3, "pid": 9, "role": "primary", "state": state, "data": Data::Uptodate, "reason": "", "reason_code": "",
            "serving": true, "session": true, "in_sync": state == State::Prim, "holding": null, "identity": null,
        });
        News::View(Box::new(serde_json::from_value(view).unwrap()))
    }

    fn two() -> Known {
        Known::new(vec!["data".into(), "wal".into()])
    }

    #[test]
    fn nothing_is_told_before_all_have_spoken() {
        let mut known = two();
        assert!(known.take(1, news(State::Prim)).is_none());
        let Some(News::View(first)) = known.take(0, news(State::Prim)) else {
            panic!("told")
        };
        assert!(first.in_sync && first.identities.len() == 2 && first.directories.len() == 2);
        let Some(News::View(second)) = known.take(1, news(State::Alone)) else {
            panic!("told")
        };
        assert!(!second.in_sync && second.version > first.version);
    }

    #[test]
    fn the_end_is_told_once_when_all_have_ended() {
        let mut known = two();
        known.take(0, news(State::Prim));
        known.take(1, news(State::Prim));
        assert!(
            known
                .take(
                    1,
                    News::Ended(Ended::Failed(Cause::Failed, "killed".into()))
                )
                .is_none()
        );
        assert!(
            known.take(0, news(State::Alone)).is_none(),
            "what is left of it is no module"
        );
        let Some(News::Ended(ended)) = known.take(0, News::Ended(Ended::Clean)) else {
            panic!("told")
        };
        assert_eq!(ended, Ended::Failed(Cause::Failed, "killed".into()));
    }

    fn names() -> Vec<String> {
        vec!["data".into(), "wal".into()]
    }

    fn view(role: &str, state: State, code: &str) -> View {
        let mirrored = matches!(state, State::Prim | State::Second);
        View {
            version: 7,
            pid: 1,
            role: role.into(),
            state,
            data: Data::Uptodate,
            reason: code.replace('_', " "),
            reason_code: code.into(),
            serving: role == "primary",
            session: mirrored,
            in_sync: mirrored,
            ..View::default()
        }
    }

    fn prim() -> View {
        view("primary", State::Prim, "in_sync")
    }

    fn alone() -> View {
        view("primary", State::Alone, "peer_silent")
    }

    fn second() -> View {
        view("secondary", State::Second, "in_sync")
    }

    fn both(one: View, other: View) -> View {
        together(&[one, other], &names()).unwrap()
    }

    /// The same in both orders, but for whose words they are.
    fn either(one: View, other: View, fits: impl Fn(&View) -> bool) {
        assert!(
            fits(&both(one.clone(), other.clone())),
            "{:?}",
            both(one.clone(), other.clone())
        );
        assert!(
            fits(&both(other.clone(), one.clone())),
            "{:?}",
            both(other, one)
        );
    }

    #[test]
    fn without_an_engine_there_is_no_view() {
        assert_eq!(together(&[], &[]), None);
    }

    #[test]
    fn one_engine_speaks_for_itself() {
        let one = prim();
        let seen = together(std::slice::from_ref(&one), &names()[..1]).unwrap();
        assert_eq!(
            seen,
            View {
                identities: vec![None],
                ..one
            }
        );
    }

    #[test]
    fn all_in_sync_is_in_sync() {
        let seen = both(prim(), prim());
        assert!(
            seen.in_sync
                && seen.session
                && seen.serving
                && seen.state == State::Prim
                && seen.reason == "in sync"
        );
        assert!(both(second(), second()).in_sync);
    }

    #[test]
    fn one_alone_is_alone() {
        either(prim(), alone(), |seen| {
            seen.state == State::Alone && !seen.in_sync && !seen.session
        });
        assert_eq!(both(prim(), alone()).reason, "peer silent (directory wal)");
    }

    #[test]
    fn one_that_holds_holds_all() {
        let holding = View {
            holding: Some(Holding {
                seconds: 1.0,
                reason: "silent".into(),
            }),
            in_sync: false,
            ..prim()
        };
        either(prim(), holding.clone(), |seen| {
            seen.holding.is_some() && seen.state == State::Prim && !seen.in_sync
        });
        // The first has gone on, the other has not yet: nobody is told that it goes on.
        either(alone(), holding, |seen| seen.holding.is_some());
    }

    #[test]
    fn one_without_a_session_is_without() {
        let cut = view("secondary", State::Wait, "peer_silent");
        either(second(), cut, |seen| {
            seen.state == State::Wait
                && !seen.session
                && !seen.in_sync
                && seen.reason_code == "peer_silent"
        });
    }

    #[test]
    fn the_primary_left_when_it_left_everywhere() {
        let left = view("secondary", State::Wait, LEFT);
        either(left.clone(), second(), |seen| {
            seen.reason_code != LEFT && !seen.session
        });
        either(
            left.clone(),
            view("secondary", State::Wait, "peer_silent"),
            |seen| seen.reason_code == "peer_silent",
        );
        assert_eq!(both(left.clone(), left).reason_code, LEFT);
    }

    #[test]
    fn one_that_does_not_serve_yet_does_not_serve() {
        either(
            prim(),
            View {
                serving: false,
                ..alone()
            },
            |seen| !seen.serving,
        );
    }

    #[test]
    fn one_that_may_not_go_on_may_not() {
        let refused = View {
            cause: Some(Cause::Superseded),
            ..view("primary", State::Wait, "failed")
        };
        let ends = |view: &View| view.ending() == Some(Cause::Superseded);
        either(alone(), refused.clone(), ends);
        either(
            View {
                holding: Some(Holding {
                    seconds: 9.0,
                    reason: String::new(),
                }),
                ..prim()
            },
            refused,
            ends,
        );
    }

    #[test]
    fn one_that_turned_its_primary_away_did() {
        let refused = View {
            cause: Some(Cause::PrimaryRefused),
            ..view("secondary", State::Wait, "newer")
        };
        either(second(), refused.clone(), View::follow_refused);
        either(
            view("secondary", State::Wait, "peer_silent"),
            refused,
            View::follow_refused,
        );
    }

    #[test]
    fn one_that_is_over_is_over() {
        either(
            prim(),
            View {
                over: true,
                ..prim()
            },
            |seen| seen.over,
        );
    }

    #[test]
    fn the_worst_data_counts() {
        either(
            second(),
            View {
                data: Data::Inconsistent,
                ..second()
            },
            |seen| seen.data == Data::Inconsistent,
        );
        either(
            View {
                data: Data::Outdated,
                ..second()
            },
            View {
                data: Data::Inconsistent,
                ..second()
            },
            |seen| seen.data == Data::Inconsistent,
        );
    }

    #[test]
    fn the_first_failure_is_the_modules() {
        let failed = |why: &str| Ended::Failed(Cause::Failed, why.into());
        assert_eq!(ended(&[Ended::Clean, Ended::Clean]), Ended::Clean);
        assert_eq!(
            ended(&[Ended::Clean, failed("x"), failed("y")]),
            failed("x")
        );
    }
}
