//! The log of a simulation run. It is disabled while thousands of runs are executed, and enabled
//! when one is replayed.

use super::queue::Ms;

/// The level of detail of the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Verbosity {
    /// No logging.
    #[default]
    Off,
    /// Faults, states and reasons.
    Summary,
    /// Also state records, acknowledgements and arbitration requests.
    Detail,
}

/// The collected log lines.
#[derive(Clone, Debug, Default)]
pub(super) struct Log {
    pub verbosity: Verbosity,
    pub lines: Vec<String>,
    /// The time to which timestamps are relative.
    pub epoch: Ms,
}

impl Log {
    pub fn info(&mut self, now: Ms, source: &str, message: impl FnOnce() -> String) {
        if self.verbosity != Verbosity::Off {
            let now = now - self.epoch;
            let line = format!(
                "{:>4}.{:03}  {source:<8} {}",
                now / 1000,
                now % 1000,
                message()
            );
            self.lines.push(line);
        }
    }

    pub fn detail(&mut self, now: Ms, source: &str, message: impl FnOnce() -> String) {
        if self.verbosity == Verbosity::Detail {
            self.info(now, source, || format!("· {}", message()));
        }
    }
}

/// Returns the name of a machine for log lines.
pub(super) fn node_name(node: usize) -> &'static str {
    ["node1", "node2", "witness"][node]
}
