//! What the engine's reports mean. They come when something has changed, and the last one stands for those before it: what one report
//! skipped is concluded from the next.

use super::{Controller, Effect, Purpose};
use crate::failover::{Event, Phase, State};
use fsrepl::report::Cause;

/// How an engine is; of several directories, how all of them are.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The application's side.
    pub primary: bool,
    /// The directory is mounted (primary).
    pub serving: bool,
    /// Connected to the other engine.
    pub session: bool,
    /// Both have everything.
    pub in_sync: bool,
    /// It acknowledges without a secondary.
    pub alone: bool,
    /// All replies are held, for this reason.
    pub holding: Option<String>,
    /// The primary's engine does not go on, and answers errors until the application is gone.
    pub ending: Option<Cause>,
    /// The secondary turned its primary away.
    pub refused: bool,
    /// The primary has left in order: both are equal and clean.
    pub left: bool,
    /// Why it is as it is, in its words.
    pub reason: String,
}

impl Controller {
    pub(super) fn engine_says(&mut self, report: Report) {
        let former = std::mem::replace(&mut self.report, report.clone());
        if report.primary && report.serving && !former.serving {
            self.feed(Event::EngineUp);
        }
        if report.session != former.session {
            self.feed(Event::Replication(report.session));
        }
        if report.in_sync && !former.in_sync {
            self.feed(Event::InSync);
        }
        // A whole session may have ended, and the next one got in sync, between two reports.
        if report.primary
            && report.in_sync
            && (!former.in_sync || self.agreeing.session() != self.stored.session)
        {
            self.begin_agreeing();
        }
        if !report.in_sync && former.in_sync {
            self.agreeing.stop();
        }
        if report.primary {
            self.primary_says(&report, &former);
        } else {
            self.secondary_says(report, &former);
        }
    }

    fn primary_says(&mut self, report: &Report, former: &Report) {
        if let (Some(why), None) = (&report.holding, &former.holding) {
            self.feed(Event::Holding(why.clone()));
        }
        if went_alone(report, former, self.machine.phase()) {
            if former.holding.is_none() {
                self.feed(Event::Holding(report.reason.clone()));
            }
            self.feed(Event::Degraded);
        }
        if former.ending.is_none() {
            self.ends(report);
        }
    }

    fn secondary_says(&mut self, report: Report, former: &Report) {
        if report.refused && !former.refused {
            self.feed(Event::FollowRefused(report.reason));
        }
        if report.left && !former.left {
            self.feed(Event::PeerClean);
        }
    }

    fn ends(&mut self, report: &Report) {
        match report.ending {
            None | Some(Cause::Told) => {}
            Some(cause @ (Cause::Superseded | Cause::Unanswered)) => {
                self.feed(because(cause, report.reason.clone()))
            }
            // What follows is the same as for one that was killed.
            Some(Cause::Failed | Cause::PrimaryRefused | Cause::NotReached) => {
                self.effects.push(Effect::KillEngine)
            }
        }
    }

    /// One that was killed may have said before why it does not go on.
    pub(super) fn engine_ended(&mut self, why: Option<(Cause, String)>) {
        let last = std::mem::take(&mut self.report);
        self.engine = false;
        self.agreeing.stop();
        self.feed(end(why, last));
    }

    /// It went on while no daemon was there to hear of it.
    pub(super) fn found(&mut self, report: Report, application: bool) {
        let (phase, in_sync) = match (report.primary, report.serving) {
            (true, true) if application => (
                if report.in_sync {
                    Phase::Prim
                } else {
                    Phase::Alone
                },
                report.in_sync,
            ),
            (true, true) => (Phase::Starting, report.in_sync),
            (true, false) => (Phase::Promoting, false),
            (false, _) if report.in_sync => (Phase::Second, true),
            (false, _) => (Phase::Joining, false),
        };
        self.machine.found(
            phase,
            in_sync,
            "found running by a daemon that started anew",
            "found",
        );
        (self.engine, self.report) = (true, report.clone());
        self.addressed = phase.leads();
        if phase == Phase::Starting {
            self.effects.push(Effect::StartApplication(Purpose {
                state: State::Alone,
                next: State::Alone,
                action: "start",
            }));
        }
        if report.in_sync && report.primary {
            self.begin_agreeing();
        }
        self.feed(Event::Replication(report.session));
        self.ends(&report);
    }
}

/// It goes on without its secondary. Whoever serves as one of a pair is told even if no report before showed the loss.
fn went_alone(report: &Report, former: &Report, phase: Phase) -> bool {
    let mirrored = former.holding.is_some() || former.in_sync;
    report.alone
        && report.holding.is_none()
        && !report.in_sync
        && (mirrored || phase == Phase::Prim)
}

fn end(why: Option<(Cause, String)>, last: Report) -> Event {
    match (why, last.ending) {
        (None, None) => Event::Sealed,
        (None | Some((Cause::Failed, _)), Some(cause)) => because(cause, last.reason),
        (Some((cause, why)), _) => because(cause, why),
    }
}

/// Only where another history has won this node's data is outdated: in all other cases it may be the newest there is.
fn because(cause: Cause, why: String) -> Event {
    match cause {
        Cause::Superseded => Event::Refused(why),
        Cause::Unanswered => Event::HeldTooLong,
        Cause::Told | Cause::PrimaryRefused | Cause::NotReached | Cause::Failed => {
            Event::EngineDied(why)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn primary() -> Report {
        Report {
            primary: true,
            serving: true,
            ..Report::default()
        }
    }

    #[test]
    fn data_is_outdated_only_where_this_run_said_that_another_history_has_won() {
        let killed = || Some((Cause::Failed, "signal: 9".to_owned()));
        let died = |why: &str| Event::EngineDied(why.into());
        assert_eq!(end(killed(), primary()), died("signal: 9"));
        assert_eq!(end(None, primary()), Event::Sealed);
        let refused = |cause| Some((cause, "b serves".to_owned()));
        assert_eq!(
            end(refused(Cause::Superseded), primary()),
            Event::Refused("b serves".into())
        );
        assert_eq!(
            end(refused(Cause::Unanswered), primary()),
            Event::HeldTooLong
        );
        assert_eq!(end(refused(Cause::Told), primary()), died("b serves"));
        // Its run directory was full, and the daemon has heard it all the same.
        let said = Report {
            ending: Some(Cause::Superseded),
            reason: "b serves".into(),
            ..primary()
        };
        assert_eq!(
            end(killed(), said.clone()),
            Event::Refused("b serves".into())
        );
        assert_eq!(end(None, said), Event::Refused("b serves".into()));
    }

    /// A report between the grant and the new state showed neither, and the module was shown as holding replies for good.
    #[test]
    fn going_alone_is_noticed_whatever_was_seen_before() {
        let in_sync = Report {
            session: true,
            in_sync: true,
            ..primary()
        };
        let held = Report {
            holding: Some("silent".into()),
            ..primary()
        };
        let (between, alone) = (
            primary(),
            Report {
                alone: true,
                ..primary()
            },
        );
        for former in [&in_sync, &held, &between] {
            assert!(went_alone(&alone, former, Phase::Prim));
        }
        assert!(
            !went_alone(&held, &between, Phase::Prim) && !went_alone(&between, &held, Phase::Prim)
        );
        assert!(
            !went_alone(&alone, &alone, Phase::Alone)
                && !went_alone(&alone, &Report::default(), Phase::Starting)
        );
    }
}
