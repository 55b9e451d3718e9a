//! What a replica is doing and why: kept in one place, printed at every change, answered to `status`.

use crate::limits::TOLD;
use crate::report::{Data, EngineEvent, Reporter, State, StateLine, Told};
use parking_lot::{Condvar, Mutex};
use std::time::{Duration, Instant, SystemTime};

/// State of one replica on this node.
pub struct StatusCell {
    line: Mutex<(StateLine, SystemTime)>,
    report: Reporter,
    /// What happened lately that is no state.
    told: Mutex<Vec<Told>>,
    /// Counts what a cluster wants to know of, and wakes who waits for the next.
    news: (Mutex<u64>, Condvar),
}

impl StatusCell {
    /// Starts in `state`, and reports it.
    pub fn new(report: Reporter, line: StateLine) -> StatusCell {
        report(EngineEvent::State(line.clone()));
        StatusCell {
            line: Mutex::new((line, SystemTime::now())),
            report,
            told: Mutex::default(),
            news: (Mutex::new(1), Condvar::new()),
        }
    }

    /// Changes the state; reported if anything about it is new.
    pub fn set(&self, state: State, data: Data, reason: impl Into<String>, code: &str) {
        self.put(StateLine {
            state,
            data,
            reason: reason.into(),
            reason_code: code.to_owned(),
            cause: None,
        });
    }

    /// The same of a whole line.
    pub fn put(&self, line: StateLine) {
        self.update(|_| line);
    }

    /// The same of a line that is made from the present one, while nobody else changes that.
    pub fn update(&self, make: impl FnOnce(&StateLine) -> StateLine) {
        let mut current = self.line.lock();
        let line = make(&current.0);
        if current.0 == line {
            return;
        }
        *current = (line.clone(), SystemTime::now());
        // Under the lock, so that lines come out in the order of the changes.
        (self.report)(EngineEvent::State(line));
        drop(current);
        self.changed();
    }

    /// Something has happened that people should know of, and is over.
    pub fn tell(&self, text: String, code: &str) {
        (self.report)(EngineEvent::Notice(text.clone()));
        let mut told = self.told.lock();
        if told.len() == TOLD {
            told.remove(0);
        }
        let time = humantime::format_rfc3339_nanos(SystemTime::now()).to_string();
        told.push(Told {
            time,
            text,
            code: code.to_owned(),
        });
        drop(told);
        self.changed();
    }

    /// The last of them.
    pub fn told(&self) -> Vec<Told> {
        self.told.lock().clone()
    }

    /// Something that is no change of state: the identity, a session.
    pub fn changed(&self) {
        *self.news.0.lock() += 1;
        self.news.1.notify_all();
    }

    /// Waits until there is news after number `seen`, at most `patience`; the number of the latest.
    pub fn wait(&self, seen: u64, patience: Duration) -> u64 {
        let until = Instant::now() + patience;
        let mut news = self.news.0.lock();
        while *news == seen && !self.news.1.wait_until(&mut news, until).timed_out() {}
        *news
    }

    /// Says the state again: who waits for it after `ready` must not miss what came before.
    pub fn repeat(&self) {
        let current = self.line.lock();
        (self.report)(EngineEvent::State(current.0.clone()));
    }

    /// The state and since when.
    pub fn get(&self) -> (StateLine, SystemTime) {
        self.line.lock().clone()
    }
}
