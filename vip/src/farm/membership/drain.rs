//! Drain commands and their deadlines.
//!
//! The server that receives the command sets the deadline. Heartbeats carry the remaining time, so
//! the deadline needs no common clock and survives the loss of that server.

use super::super::heartbeat::{DrainCommand, MembershipMap};
use super::super::share::{Member, Members};
use super::Membership;
use std::time::Duration;

/// The latest drain or undrain command for one server.
#[derive(Clone, Copy, Debug)]
pub(super) struct Drain {
    pub(super) number: u32,
    pub(super) drained: bool,
    deadline: Duration,
}

/// Converts a time to seconds. It rounds up, so that passing a deadline on never advances it.
fn round_up_to_seconds(time: Duration) -> u32 {
    u32::try_from(time.as_nanos().div_ceil(1_000_000_000)).unwrap_or(u32::MAX)
}

impl Membership {
    /// Returns the seconds until the flows of `member` move to other servers. Returns `None` unless
    /// it is drained or has the weight 0.
    pub fn drain_seconds_left(&self, member: Member, now: Duration) -> Option<u32> {
        let commanded = self.drains.get(&member).filter(|drain| drain.drained);
        let deadline = commanded
            .map(|drain| drain.deadline)
            .into_iter()
            .chain(self.zero_weight_deadlines.get(&member).copied())
            .min()?;
        Some(round_up_to_seconds(deadline.saturating_sub(now)))
    }

    /// Issues a drain or undrain command for this server, unless the latest known one agrees.
    pub fn align_local_drain(&mut self, drained: bool, now: Duration) {
        if self.is_drained(self.me) != drained {
            self.set_drained(self.me, drained, now);
        }
    }

    /// Returns the time limit of a drain command. Repeating the command keeps the deadline.
    pub(super) fn compute_seconds_for_new_drain(&self, member: Member, now: Duration) -> u32 {
        self.drain_seconds_left(member, now)
            .unwrap_or_else(|| round_up_to_seconds(self.settings.drain_timeout))
    }

    pub(super) fn merge_drain_command(&mut self, command: DrainCommand, now: Duration) {
        let new = Drain {
            number: command.number,
            drained: command.drained,
            deadline: now + Duration::from_secs(u64::from(command.seconds_left)),
        };
        let known = self.drains.entry(command.member).or_insert(new);
        // If a drain and an undrain are issued concurrently on two servers, the drain wins
        // everywhere.
        if (new.number, new.drained) > (known.number, known.drained) {
            *known = new;
        } else if (new.number, new.drained) == (known.number, known.drained) {
            known.deadline = known.deadline.min(new.deadline);
        }
    }

    pub(super) fn list_drain_commands(&self, now: Duration) -> Vec<DrainCommand> {
        self.drains
            .iter()
            .map(|(member, drain)| DrainCommand {
                member: *member,
                number: drain.number,
                drained: drain.drained,
                seconds_left: round_up_to_seconds(drain.deadline.saturating_sub(now)),
            })
            .collect()
    }

    /// Starts the deadline of each server to which `map` gives the weight 0, or which it contains
    /// although the list of servers in force does not.
    pub(super) fn update_zero_weight_deadlines(&mut self, map: &MembershipMap, now: Duration) {
        let shares = &map.parameters.shares;
        let current = shares.members().union(map.live_members());
        for member in self.roster.all_members().iter() {
            if shares.can_serve(member) || !current.contains(member) {
                self.zero_weight_deadlines.remove(&member);
            } else if map.evicted.contains(member) {
                self.zero_weight_deadlines.insert(member, now);
            } else {
                let deadline = now + self.settings.drain_timeout;
                self.zero_weight_deadlines.entry(member).or_insert(deadline);
            }
        }
    }

    /// Returns the `live` servers whose drain deadline has passed. While no server is serving, the
    /// flows cannot move, so they stay.
    pub(super) fn find_evicted_servers(
        &self,
        live: Members,
        serving: Members,
        now: Duration,
    ) -> Members {
        live.iter()
            .filter(|member| !serving.is_empty() && !serving.contains(*member))
            .filter(|member| self.drain_seconds_left(*member, now) == Some(0))
            .collect()
    }
}
