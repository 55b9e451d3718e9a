//! Sends ICMP echo requests to the virtual IPs that a peer serves, to detect that this node cannot
//! reach them. The result affects only the status: a firewall may drop these requests and still
//! admit the clients, and either node may be at fault.

use crate::daemon::mailbox::Silence;
use crate::net::ping::{build_echo_request, is_echo_reply, open_icmp_socket};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, UdpSocket};
use uuid::Uuid;

/// The minimum number of ticks between two requests to one address.
const REQUEST_INTERVAL_TICKS: u64 = 6;
/// The maximum number of requests per tick. Each may cause an ARP request, and a larger burst of
/// those would make the probes of the neighbours inconclusive.
const MAX_REQUESTS_PER_TICK: usize = 16;
/// The number of unanswered requests after which an address is silent. They take longer than the
/// monitor's `REFRESH_TICKS`, so the neighbour table has been read since the first of them.
const SILENT_REQUESTS: u32 = 4;
/// The number of packets read per socket and tick. With more, replies may have been dropped.
const MAX_BATCH_LEN: usize = 128;

#[derive(Default)]
struct Target {
    has_replied: bool,
    /// True if the requests cannot be delivered, because the kernel obtains no MAC address.
    is_unresolved: bool,
    unanswered: u32,
    due_tick: u64,
}

/// Schedules the requests and evaluates the replies, without I/O.
#[derive(Default)]
struct EchoState {
    targets: BTreeMap<IpAddr, Target>,
    tick: u64,
}

impl EchoState {
    /// Advances by one tick, and returns the addresses that have been due for longest.
    fn take_due_addresses(&mut self) -> Vec<IpAddr> {
        self.tick += 1;
        let mut due: Vec<_> = self
            .targets
            .iter_mut()
            .filter(|(_, target)| target.due_tick <= self.tick)
            .collect();
        due.sort_by_key(|(_, target)| target.due_tick);
        due.truncate(MAX_REQUESTS_PER_TICK);
        for (_, target) in &mut due {
            target.due_tick = self.tick + REQUEST_INTERVAL_TICKS;
        }
        due.into_iter().map(|(ip, _)| *ip).collect()
    }

    /// Records a request to a due address. If none was sent, the earlier ones no longer count.
    fn record_request(&mut self, ip: IpAddr, is_sent: bool) {
        let target = self.targets.entry(ip).or_default();
        target.unanswered = if is_sent {
            target.unanswered.saturating_add(1)
        } else {
            0
        };
    }

    fn record_reply(&mut self, ip: IpAddr) {
        if let Some(target) = self.targets.get_mut(&ip) {
            (target.has_replied, target.unanswered) = (true, 0);
        }
    }

    fn find_silence(&self, ip: IpAddr) -> Option<Silence> {
        match self.targets.get(&ip)? {
            // The reply to the latest request may still arrive.
            target if target.unanswered <= SILENT_REQUESTS => None,
            target if target.has_replied => Some(Silence::StoppedReplying),
            target if target.is_unresolved => Some(Silence::Unresolved),
            // Many firewalls drop all echo requests.
            _ => None,
        }
    }
}

/// The echo requests of all mirrors. It never blocks.
pub struct EchoMonitor {
    state: EchoState,
    /// The ICMP sockets for IPv4 and IPv6, each opened for its first request. The type only
    /// provides `recv_from`.
    sockets: [Option<UdpSocket>; 2],
    token: [u8; 16],
}

impl EchoMonitor {
    pub fn new() -> EchoMonitor {
        EchoMonitor {
            state: EchoState::default(),
            sockets: [None, None],
            token: Uuid::new_v4().into_bytes(),
        }
    }

    /// Sets the virtual IPs of all mirrors.
    pub fn set_addresses(&mut self, ips: &BTreeSet<IpAddr>) {
        self.state.targets.retain(|ip, _| ips.contains(ip));
        for &ip in ips {
            self.state.targets.entry(ip).or_default();
        }
    }

    /// Records whether the kernel's neighbour table shows that `ip` does not respond.
    pub fn set_unresolved(&mut self, ip: IpAddr, is_unresolved: bool) {
        if let Some(target) = self.state.targets.get_mut(&ip) {
            target.is_unresolved = is_unresolved;
        }
    }

    /// Returns the evidence that the peer cannot be reached at `ip`, if there is any.
    pub fn find_silence(&self, ip: IpAddr) -> Option<Silence> {
        self.state.find_silence(ip)
    }

    /// Reads the replies, and sends the requests that are due.
    pub fn tick(&mut self, is_served_by_peer: impl Fn(IpAddr) -> bool) {
        let is_complete = self.receive_replies();
        for ip in self.state.take_due_addresses() {
            let is_sent = is_complete && is_served_by_peer(ip) && self.send_request(ip).is_ok();
            self.state.record_request(ip, is_sent);
        }
    }

    /// Returns false if replies may have been dropped.
    fn receive_replies(&mut self) -> bool {
        let (mut buffer, mut is_complete) = ([0; 128], true);
        for socket in self.sockets.iter().flatten() {
            for count in 1..=MAX_BATCH_LEN {
                match socket.recv_from(&mut buffer) {
                    Ok((len, from)) if is_echo_reply(from.ip(), &buffer[..len], &self.token) => {
                        self.state.record_reply(from.ip());
                    }
                    Err(err) if err.kind() == ErrorKind::WouldBlock => break,
                    _ => {}
                }
                is_complete &= count < MAX_BATCH_LEN;
            }
        }
        is_complete
    }

    fn send_request(&mut self, ip: IpAddr) -> io::Result<()> {
        let socket = match &mut self.sockets[usize::from(ip.is_ipv6())] {
            Some(socket) => socket,
            slot => {
                let socket = open_icmp_socket(ip)?;
                socket.set_nonblocking(true)?;
                slot.insert(socket.into())
            }
        };
        let request = build_echo_request(ip, &self.token);
        socket.send_to(&request, (ip, 0)).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_is_silent_only_after_a_reply_and_while_it_is_served() {
        let (mut state, ip) = (EchoState::default(), IpAddr::from([10, 0, 0, 100]));
        let is_silent_after = |state: &mut EchoState, requests: u32| {
            (0..requests).for_each(|_| state.record_request(ip, true));
            state.find_silence(ip) == Some(Silence::StoppedReplying)
        };
        assert!(!is_silent_after(&mut state, 100));
        state.record_reply(ip);
        assert!(!is_silent_after(&mut state, SILENT_REQUESTS));
        assert!(is_silent_after(&mut state, 1));
        state.record_request(ip, false);
        assert_eq!(state.find_silence(ip), None);
    }

    #[test]
    fn address_that_has_never_replied_is_silent_only_while_it_is_unresolved() {
        let (mut monitor, ip) = (EchoMonitor::new(), IpAddr::from([10, 0, 0, 100]));
        monitor.set_addresses(&BTreeSet::from([ip]));
        // The entry may date from a time when no node had the address.
        monitor.set_unresolved(ip, true);
        for _ in 0..=SILENT_REQUESTS {
            assert_eq!(monitor.find_silence(ip), None);
            monitor.state.record_request(ip, true);
        }
        assert_eq!(monitor.find_silence(ip), Some(Silence::Unresolved));
        monitor.set_unresolved(ip, false);
        assert_eq!(monitor.find_silence(ip), None);
    }

    #[test]
    fn requests_are_limited_and_reach_every_address() {
        let ips: BTreeSet<IpAddr> = (0..160).map(|host| [10, 0, 0, host].into()).collect();
        let mut monitor = EchoMonitor::new();
        monitor.set_addresses(&ips);
        let mut requested = BTreeSet::new();
        for _ in 0..ips.len() / MAX_REQUESTS_PER_TICK {
            let due = monitor.state.take_due_addresses();
            assert_eq!(due.len(), MAX_REQUESTS_PER_TICK);
            requested.extend(due);
        }
        assert_eq!(requested, ips);
    }
}
