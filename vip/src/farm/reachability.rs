//! Decides which servers belong in the membership map, given their access to the clients' network.
//! This module performs no I/O.
//!
//! Heartbeats may use another network, so a live server is not necessarily able to serve. Servers
//! are compared with each other: a fault that affects all of them excludes none.

use super::share::{Member, Members};
use serde::{Deserialize, Serialize};

/// A server's access to the clients' network, from best to worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NetworkState {
    /// No fault is known.
    #[default]
    Up,
    /// A fault has just begun or has just ended.
    Suspect,
    /// The server cannot reach the clients.
    Down,
}

/// Returns those of `servers` that the next membership map lists. `current` are the members of the
/// current map. The result is empty only if `servers` is.
///
/// A member is excluded only in favour of a server without any fault, because the servers notice a
/// common fault at different times. For the same reason, a suspect member stays. A suspect server
/// is not readmitted, so that a flapping link receives no clients.
pub(super) fn select_members(servers: &[(Member, NetworkState)], current: Members) -> Members {
    let best = servers.iter().map(|&(_, state)| state).min();
    let is_selected = |member: Member, state: NetworkState| {
        let is_excluded = state == NetworkState::Down && best == Some(NetworkState::Up);
        Some(state) == best || (current.contains(member) && !is_excluded)
    };
    servers
        .iter()
        .filter(|&&(member, state)| is_selected(member, state))
        .map(|&(member, _)| member)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::NetworkState::{Down, Suspect, Up};
    use super::*;

    fn select(states: [NetworkState; 3], current: &[Member]) -> Vec<Member> {
        let servers: Vec<(Member, NetworkState)> = (0..).zip(states).collect();
        select_members(&servers, current.iter().copied().collect())
            .iter()
            .collect()
    }

    #[test]
    fn failed_server_is_excluded_until_it_has_recovered() {
        assert_eq!(select([Suspect, Up, Up], &[0, 1, 2]), [0, 1, 2]);
        assert_eq!(select([Down, Up, Up], &[0, 1, 2]), [1, 2]);
        assert_eq!(select([Suspect, Up, Up], &[1, 2]), [1, 2]);
        assert_eq!(select([Up, Up, Up], &[1, 2]), [0, 1, 2]);
    }

    #[test]
    fn common_fault_excludes_no_server() {
        for states in [
            [Down, Suspect, Suspect],
            [Down, Down, Down],
            [Down, Down, Suspect],
            [Suspect, Suspect, Up],
        ] {
            assert_eq!(select(states, &[0, 1, 2]), [0, 1, 2], "{states:?}");
        }
        assert_eq!(select([Down, Down, Down], &[]), [0, 1, 2]);
    }
}
