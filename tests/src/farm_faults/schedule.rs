//! The fault classes, and the rounds that a seed selects.

use super::MEMBERS;
use crate::rng::Rng;
use std::time::Duration;

/// A kind of fault. The faults of a round are injected in this order, because a configuration
/// change needs all members.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Class {
    WeightsApply,
    WeightsReload,
    Drain,
    CheckFails,
    MemberLoss,
    CableNoCarrier,
    CableWithCarrier,
    ApplicationKilled,
    MacChange,
    FirewallReload,
    FirewallFlush,
    DaemonRestart,
}

impl Class {
    pub const ALL: [Class; 12] = [
        Class::WeightsApply,
        Class::WeightsReload,
        Class::Drain,
        Class::CheckFails,
        Class::MemberLoss,
        Class::CableNoCarrier,
        Class::CableWithCarrier,
        Class::ApplicationKilled,
        Class::MacChange,
        Class::FirewallReload,
        Class::FirewallFlush,
        Class::DaemonRestart,
    ];

    /// Returns the name that the summary and the environment variables use.
    pub fn as_str(self) -> &'static str {
        match self {
            Class::WeightsApply => "weights-apply",
            Class::WeightsReload => "weights-reload",
            Class::Drain => "drain",
            Class::CheckFails => "check-fails",
            Class::MemberLoss => "member-loss",
            Class::CableNoCarrier => "cable-no-carrier",
            Class::CableWithCarrier => "cable-with-carrier",
            Class::ApplicationKilled => "application-killed",
            Class::MacChange => "mac-change",
            Class::FirewallReload => "firewall-reload",
            Class::FirewallFlush => "firewall-flush",
            Class::DaemonRestart => "daemon-restart",
        }
    }

    /// Returns the class with this name.
    ///
    /// # Panics
    /// If there is none.
    pub fn from_name(name: &str) -> Class {
        let found = Class::ALL.into_iter().find(|class| class.as_str() == name);
        let names = Class::ALL.map(Class::as_str);
        found.unwrap_or_else(|| panic!("`{name}` is not a fault class; use one of {names:?}"))
    }

    /// Returns true if the fault may end the connections of the member to which it is applied.
    pub fn affects_member(self) -> bool {
        self == Class::MacChange || (self.removes_member() && self != Class::Drain)
    }

    /// Returns true if the member receives no new connections during the fault.
    pub fn removes_member(self) -> bool {
        matches!(
            self,
            Class::Drain
                | Class::CheckFails
                | Class::MemberLoss
                | Class::CableNoCarrier
                | Class::CableWithCarrier
                | Class::ApplicationKilled
        )
    }
}

/// A fault on one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fault {
    pub class: Class,
    pub member: usize,
}

/// Overlapping faults on different members, of which at least one keeps serving.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Round {
    pub faults: Vec<Fault>,
    /// The delay after each injection.
    pub delay: Duration,
    /// If true, the faults last until all clients are served again. Otherwise they are healed while
    /// the farm may still be reacting.
    pub is_held: bool,
}

/// Returns round `number` of `seed`, with faults from `classes`, which must not be empty.
pub fn generate_round(seed: u64, number: u64, classes: &[Class]) -> Round {
    let mut rng = Rng::new(Rng::new(seed).next_u64() ^ number);
    let mut members: Vec<usize> = (0..MEMBERS.len()).collect();
    let mut faults: Vec<Fault> = Vec::new();
    for _ in 0..rng.pick(&[1_usize, 2, 2, 3, 3, 3]) {
        let class = rng.pick(classes);
        let is_last_serving =
            members.len() == 1 && faults.iter().all(|fault| fault.class.removes_member());
        if !(is_last_serving && class.removes_member()) {
            let member = members.remove(rng.random_below(members.len() as u64) as usize);
            faults.push(Fault { class, member });
        }
    }
    faults.sort_by_key(|fault| fault.class);
    Round {
        faults,
        delay: Duration::from_millis(100 + rng.random_below(600)),
        is_held: !rng.one_in(4),
    }
}
