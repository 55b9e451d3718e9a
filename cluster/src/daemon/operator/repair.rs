//! Coordinates a repair across the directories of a module.
//!
//! Each engine compares its directory with the peer's, preserves the differing data as a conflict
//! copy, and then repairs it with a resync. The repair of one directory restarts the replication
//! sessions of all of them. That would interrupt the other comparisons, and the resyncs could
//! overwrite recently written regions that have not been preserved yet. Each engine therefore waits
//! after making its conflict copy until all of them are ready.

use fsrepl::node::api::{Confirmed, Request, VerifyPhase, VerifyStatus};
use fsrepl::node::control;
use fsrepl::report::{Failure, FailureKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The engines that take part in a repair. Dropping it cancels the repair in those that have not
/// yet been allowed to proceed.
pub struct Repair {
    run: PathBuf,
    engines: Vec<String>,
}

#[derive(Debug, PartialEq, Eq)]
enum Step {
    Wait,
    Release,
    Abort,
}

fn decide_next_repair_step(phases: &[VerifyPhase]) -> Step {
    use VerifyPhase::{Comparing, Failed, Preserving, Stopped};
    if phases.iter().any(|phase| matches!(phase, Failed | Stopped)) {
        Step::Abort
    } else if phases
        .iter()
        .any(|phase| matches!(phase, Comparing | Preserving))
    {
        Step::Wait
    } else {
        Step::Release
    }
}

impl Repair {
    /// Creates a repair for engines whose control sockets are in `run`.
    pub fn new(run: &Path) -> Repair {
        Repair {
            run: run.to_owned(),
            engines: Vec::new(),
        }
    }

    /// Adds an engine that has started its verify.
    pub fn add_engine(&mut self, engine: &str) {
        self.engines.push(engine.to_owned());
    }

    /// Starts the thread that lets the engines proceed with the repair once all of them have made
    /// their conflict copies.
    pub fn spawn_coordinator(self) -> Result<(), Failure> {
        std::thread::Builder::new()
            .name("repair".into())
            .spawn(move || self.start_repair_after_conflict_copies())
            .map(drop)
            .map_err(|err| {
                let (operation, cause) = ("cannot start the repair", err.to_string());
                Failure::new(FailureKind::Failed, operation, cause, "try again")
            })
    }

    /// Polls the engines, and releases them to repair once all have made their conflict copies. The
    /// loop is bounded because every phase of an engine's verify is.
    fn start_repair_after_conflict_copies(mut self) {
        loop {
            let phases: Vec<_> = self
                .engines
                .iter()
                .map(|name| self.query_verify_phase(name))
                .collect();
            match decide_next_repair_step(&phases) {
                Step::Wait => std::thread::sleep(POLL_INTERVAL),
                Step::Release => return self.send_continue_or_cancel(&Request::VerifyRelease {}),
                Step::Abort => return,
            }
        }
    }

    fn query_verify_phase(&self, engine: &str) -> VerifyPhase {
        control::call_engine(&self.run, engine, &Request::VerifyPoll {}, REQUEST_TIMEOUT)
            .map_or(VerifyPhase::Failed, |status: VerifyStatus| status.phase)
    }

    /// Sends `request`, which continues or cancels the repair, to every engine. Only the first call
    /// has an effect.
    fn send_continue_or_cancel(&mut self, request: &Request) {
        for engine in std::mem::take(&mut self.engines) {
            let response: Result<Confirmed, _> =
                control::call_engine(&self.run, &engine, request, REQUEST_TIMEOUT);
            if let Err(err) = response {
                tracing::warn!(
                    engine,
                    %err,
                    "failed to tell the replication engine to continue or cancel the repair"
                );
            }
        }
    }
}

impl Drop for Repair {
    fn drop(&mut self) {
        self.send_continue_or_cancel(&Request::VerifyStop {});
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use VerifyPhase::{Comparing, Done, Failed, Preserved, Preserving};

    #[test]
    fn repair_waits_for_conflict_copies_of_all_directories() {
        assert_eq!(decide_next_repair_step(&[Preserved, Comparing]), Step::Wait);
        assert_eq!(
            decide_next_repair_step(&[Preserved, Preserving]),
            Step::Wait
        );
        assert_eq!(decide_next_repair_step(&[Preserved, Done]), Step::Release);
        assert_eq!(decide_next_repair_step(&[Preserved, Failed]), Step::Abort);
    }
}
