//! The checkers. They are pure functions of what the clients observed. Times count from the start
//! of the clients.

use super::schedule::Fault;
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::time::Duration;

/// The longest outage during which the status may be OK.
pub const STATUS_DEADLINE: Duration = Duration::from_secs(10);

pub type Mac = [u8; 6];

/// A kind of request by which a client tests the service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Probe {
    /// A request on a new TCP connection.
    Tcp,
    /// A datagram from a fixed source port.
    Udp,
}

/// The end of a long-lived connection that the client did not intend.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BrokenConnection {
    pub client: usize,
    /// The member that had responded on the connection.
    pub member: usize,
    pub at: Duration,
    pub cause: ErrorKind,
}

/// Consecutive failed probes of one client. The times are those at which the probes started.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outage {
    pub client: usize,
    pub probe: Probe,
    pub first_failure: Duration,
    pub last_failure: Duration,
}

/// One run of `status --check`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StatusSample {
    pub member: usize,
    pub started: Duration,
    pub finished: Duration,
    pub is_ok: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Violation {
    /// A connection to a member that no fault affected has ended.
    ConnectionBroken(BrokenConnection),
    /// These hosts answer ARP, instead of exactly one member.
    ArpResponders(BTreeSet<Mac>),
    UntruthfulStatus(StatusSample, Outage),
    /// These clients were not served by the remaining members while the faults lasted.
    NotTakenOver(Vec<(usize, Probe)>),
    /// The status or the clients did not recover after the faults were healed.
    NotRecovered(String),
}

/// Returns the fault that permits the end of the connections to `member`, if any.
pub fn find_affecting_fault(faults: &[Fault], member: usize) -> Option<&Fault> {
    faults
        .iter()
        .find(|fault| fault.member == member && fault.class.affects_member())
}

/// Checks that the connections to the members that `faults` do not affect have survived.
pub fn check_connections(broken: &[BrokenConnection], faults: &[Fault]) -> Vec<Violation> {
    broken
        .iter()
        .filter(|connection| find_affecting_fault(faults, connection.member).is_none())
        .map(|connection| Violation::ConnectionBroken(connection.clone()))
        .collect()
}

/// Checks that exactly one host answers ARP, and that it is one of `members`.
pub fn check_arp(responders: &BTreeSet<Mac>, members: &[Mac]) -> Option<Violation> {
    let is_valid = responders.len() == 1 && responders.iter().all(|mac| members.contains(mac));
    (!is_valid).then(|| Violation::ArpResponders(responders.clone()))
}

/// Checks that no sample is OK after [`STATUS_DEADLINE`] of an outage. The outage must outlast the
/// sample, because a client notices a recovery only at its next probe.
pub fn check_truthful_status(outages: &[Outage], samples: &[StatusSample]) -> Vec<Violation> {
    let find_violation = |sample: &StatusSample| {
        let outage = outages.iter().find(|outage| {
            outage.first_failure + STATUS_DEADLINE <= sample.started
                && outage.last_failure > sample.finished
        })?;
        Some(Violation::UntruthfulStatus(sample.clone(), outage.clone()))
    };
    samples
        .iter()
        .filter(|sample| sample.is_ok)
        .filter_map(find_violation)
        .collect()
}
