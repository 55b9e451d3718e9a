//! The current state of a replica and the reason for it. Every change is reported, and `status`
//! requests are served from here.

use crate::limits::MAX_BUFFERED_EVENTS;
use fsrepl_types::report::{
    DataState, EngineEvent, EngineNotice, EngineReason, OpenEnum, Reporter, State, StateLine,
};
use parking_lot::{Condvar, Mutex};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

/// The status of one replica on this node.
pub struct StatusCell {
    line: Mutex<(StateLine, SystemTime)>,
    report: Reporter,
    /// Recent notices, which are events that do not change the state.
    notices: Mutex<Vec<EngineNotice>>,
    /// A counter of the changes that are relevant to the cluster, and the condition variable on
    /// which watchers wait.
    version: Arc<(Mutex<u64>, Condvar)>,
}

impl StatusCell {
    /// Creates the cell with the initial state `line`, and reports that state.
    pub fn new(report: Reporter, line: StateLine) -> StatusCell {
        report(EngineEvent::State(line.clone()));
        StatusCell {
            line: Mutex::new((line, SystemTime::now())),
            report,
            notices: Mutex::default(),
            version: Arc::new((Mutex::new(1), Condvar::new())),
        }
    }

    /// Sets the state, and reports it if it has changed.
    pub fn set(
        &self,
        state: State,
        data: DataState,
        reason: impl Into<String>,
        code: impl Into<OpenEnum<EngineReason>>,
    ) {
        self.set_state_line(StateLine {
            state,
            data,
            reason: reason.into(),
            reason_code: code.into(),
            cause: None,
        });
    }

    /// Like [`StatusCell::set`], for a complete state line.
    pub fn set_state_line(&self, line: StateLine) {
        self.update(|_| line);
    }

    /// Like [`StatusCell::set`], but derives the new line from the current one while holding the
    /// lock.
    ///
    /// A fatal error is final. Other threads keep running after it, and the daemon must still see
    /// it whenever it asks.
    pub fn update(&self, derive: impl FnOnce(&StateLine) -> StateLine) {
        let mut current = self.line.lock();
        let line = derive(&current.0);
        if current.0 == line || current.0.reason_code == EngineReason::Failed {
            return;
        }
        *current = (line.clone(), SystemTime::now());
        // Report under the lock, so that lines appear in the order of the changes.
        (self.report)(EngineEvent::State(line));
        drop(current);
        self.notify_watchers();
    }

    /// Reports and records a one-off event that is of interest to the operator.
    pub fn add_notice(&self, text: String, code: EngineReason) {
        (self.report)(EngineEvent::Notice(text.clone()));
        let mut notices = self.notices.lock();
        if notices.len() == MAX_BUFFERED_EVENTS {
            notices.remove(0);
        }
        let time = humantime::format_rfc3339_nanos(SystemTime::now()).to_string();
        notices.push(EngineNotice {
            time,
            text,
            code: code.into(),
        });
        drop(notices);
        self.notify_watchers();
    }

    /// Returns the most recent notices, oldest first.
    pub fn notices(&self) -> Vec<EngineNotice> {
        self.notices.lock().clone()
    }

    /// Wakes the watchers. Call it directly for changes outside the state line, such as to the
    /// identity or the session.
    pub fn notify_watchers(&self) {
        self.create_notifier()();
    }

    /// Returns a function that wakes the watchers. It takes only a leaf lock.
    pub fn create_notifier(&self) -> impl Fn() + use<> {
        let version = self.version.clone();
        move || {
            *version.0.lock() += 1;
            version.1.notify_all();
        }
    }

    /// Waits up to `timeout` for the version to differ from `seen`. Returns the current version.
    pub fn wait_for_change(&self, seen: u64, timeout: Duration) -> u64 {
        let deadline = Instant::now() + timeout;
        let mut version = self.version.0.lock();
        while *version == seen
            && !self
                .version
                .1
                .wait_until(&mut version, deadline)
                .timed_out()
        {}
        *version
    }

    /// Reports the current state again, so that a client that starts reading after `ready` does not
    /// miss it.
    pub fn report_current_state(&self) {
        let current = self.line.lock();
        (self.report)(EngineEvent::State(current.0.clone()));
    }

    /// Returns the current state and the time of its last change.
    pub fn get(&self) -> (StateLine, SystemTime) {
        self.line.lock().clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression test: a resync replaced the line, so the daemon kept a fenced engine in service.
    #[test]
    fn fatal_error_is_never_replaced() {
        let waiting = StateLine {
            state: State::Wait,
            data: DataState::Uptodate,
            reason: "waiting".into(),
            reason_code: EngineReason::Unreachable.into(),
            cause: None,
        };
        let status = StatusCell::new(Arc::new(drop), waiting);
        let set = |state, reason, code| status.set(state, DataState::Uptodate, reason, code);

        set(State::Wait, "the volume has failed", EngineReason::Failed);
        set(
            State::Alone,
            "a page is unreadable",
            EngineReason::ResyncFailed,
        );
        set(State::Wait, "a consequence", EngineReason::Failed);
        assert_eq!(status.get().0.reason, "the volume has failed");
    }
}
