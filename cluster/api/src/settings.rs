//! The switches of a module that an operator sets. They belong to the module: each node advertises
//! the latest command that it knows, and adopts a later one.

use serde::{Deserialize, Serialize};

/// One `on` or `off` command. The greater of two values wins, so `off` wins a tie.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Setting {
    /// Orders the commands, even if a clock is set back. It is the time in milliseconds since the
    /// epoch, or more if that is needed to exceed the value of the previous command.
    pub sequence: u64,
    pub is_off: bool,
}

/// The latest command for each switch, if there has been one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Settings {
    pub failover: Option<Setting>,
    pub checks: Option<Setting>,
}

impl Settings {
    pub fn is_empty(&self) -> bool {
        *self == Settings::default()
    }

    /// Returns the later command for each switch.
    pub fn merge(self, other: Settings) -> Settings {
        Settings {
            failover: self.failover.max(other.failover),
            checks: self.checks.max(other.checks),
        }
    }

    /// Returns the sequence of a command that is given at `now_ms`.
    pub fn next_sequence(&self, now_ms: u64) -> u64 {
        let latest = self.failover.max(self.checks);
        latest.map_or(now_ms, |latest| {
            now_ms.max(latest.sequence.saturating_add(1))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_command_wins_despite_the_clock_and_off_wins_a_tie() {
        let set = |sequence, is_off| Settings {
            failover: Some(Setting { sequence, is_off }),
            checks: None,
        };
        let off = set(500, true);
        let on = set(off.next_sequence(100), false);
        assert_eq!((off.merge(on), on.merge(off)), (on, on));
        assert_eq!(set(500, false).merge(off), off);
        assert_eq!(Settings::default().merge(off), off);
    }
}
