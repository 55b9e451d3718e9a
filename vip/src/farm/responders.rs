//! Measures which other hosts answer ARP requests and neighbour solicitations for a farm's
//! addresses. The result is evidence for the status. It affects the farm only while no server is
//! serving (see [`super::Farm::is_on_standby`]).
//!
//! A host does not receive its own replies. The ARP owner therefore expects no reply, and every
//! other member expects one.

use super::placement::resolve_local_address;
use super::settings::VirtualAddress;
use crate::announce::announcer::bind_packet_socket;
use crate::announce::build_probe_frame;
use crate::announce::conflict::parse_address_claim;
use crate::host::{Interface, Snapshot};
use pnet_base::MacAddr;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType};
use socket2::{SockFilter, SockRef};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// The time for which replies to a probe are collected.
const REPLY_WINDOW: Duration = Duration::from_millis(100);
/// The time for which a probe counts as evidence. It covers three probes, so that a lost frame is
/// tolerated.
const EVIDENCE_LIFETIME: Duration = Duration::from_secs(7);
/// The number of immediate repetitions of the first probe that is no longer answered. A lost frame
/// must not make a server on standby announce the addresses.
const SILENCE_CONFIRMATIONS: usize = 2;
/// The maximum number of frames that are read after one probe.
const MAX_FRAMES: usize = 512;
/// The maximum number of responders that are retained from one probe.
const MAX_RESPONDERS: usize = 8;

/// The hosts that responded to one probe.
#[derive(Clone, Debug)]
struct ProbeResult {
    ip: IpAddr,
    sent_at: Instant,
    responders: BTreeSet<MacAddr>,
}

impl ProbeResult {
    fn is_answered(&self) -> bool {
        !self.responders.is_empty()
    }
}

/// The deviations from "exactly one host answers for each address".
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResponderReport {
    /// On the ARP owner, the MAC addresses of the other hosts that also answer.
    pub other_holders: BTreeMap<IpAddr, Vec<MacAddr>>,
    /// The addresses for which no recent probe has had the expected result.
    pub unconfirmed: Vec<IpAddr>,
}

/// The recent probes of one member.
#[derive(Debug, Default)]
struct ProbeHistory {
    ips: Vec<IpAddr>,
    results: Vec<ProbeResult>,
    /// The time since which this member has been the ARP owner.
    owner_since: Option<Instant>,
}

impl ProbeHistory {
    /// Returns true if the latest probe for some address was answered.
    fn has_other_responder(&self) -> bool {
        self.ips.iter().any(|ip| {
            let latest = self.results.iter().rfind(|result| result.ip == *ip);
            latest.is_some_and(ProbeResult::is_answered)
        })
    }

    fn evaluate(&mut self, is_arp_owner: bool, now: Instant) -> ResponderReport {
        self.owner_since = is_arp_owner.then(|| self.owner_since.unwrap_or(now));
        self.results
            .retain(|result| now.saturating_duration_since(result.sent_at) < EVIDENCE_LIFETIME);
        let mut report = ResponderReport::default();
        for &ip in &self.ips {
            let results = || self.results.iter().filter(move |result| result.ip == ip);
            if !results().any(|result| is_arp_owner || !result.responders.is_empty()) {
                report.unconfirmed.push(ip);
            }
            let Some(since) = self.owner_since else {
                continue;
            };
            let mut counts = BTreeMap::<MacAddr, usize>::new();
            for result in results().filter(|result| result.sent_at >= since) {
                for &mac in &result.responders {
                    *counts.entry(mac).or_default() += 1;
                }
            }
            // A single reply may come from the previous owner during a handover.
            counts.retain(|_, count| *count >= 2);
            if !counts.is_empty() {
                report
                    .other_holders
                    .insert(ip, counts.into_keys().collect());
            }
        }
        report
    }
}

/// Probes a farm's addresses in a thread, which exits when this value is dropped.
#[derive(Debug)]
pub struct ResponderMonitor {
    history: ProbeHistory,
    results: Receiver<ProbeResult>,
    /// Requests an immediate probe. The thread exits when it is dropped.
    requests: Sender<()>,
}

impl ResponderMonitor {
    /// Starts probing. Addresses that cannot be probed are reported as unconfirmed.
    pub fn start(addresses: Vec<VirtualAddress>) -> ResponderMonitor {
        let ips: Vec<IpAddr> = addresses.iter().map(|address| address.ip).collect();
        let (requests, requested) = channel::<()>();
        let (sender, results) = channel();
        let work = move || {
            let mut was_answered = false;
            loop {
                let mut round = probe_addresses(&addresses);
                for _ in 0..SILENCE_CONFIRMATIONS {
                    if was_answered && !round.iter().any(ProbeResult::is_answered) {
                        round = probe_addresses(&addresses);
                    }
                }
                was_answered = round.iter().any(ProbeResult::is_answered);
                for result in round {
                    // If the monitor has been dropped, the loop ends below.
                    let _ = sender.send(result);
                }
                if requested.recv_timeout(PROBE_INTERVAL) == Err(RecvTimeoutError::Disconnected) {
                    return;
                }
            }
        };
        if !ips.is_empty()
            && let Err(err) = std::thread::Builder::new()
                .name("farm-probe".into())
                .spawn(work)
        {
            tracing::warn!(%err, "failed to start the thread that probes the farm's addresses");
        }
        ResponderMonitor {
            history: ProbeHistory {
                ips,
                ..ProbeHistory::default()
            },
            results,
            requests,
        }
    }

    /// Probes once without waiting for the next interval.
    pub fn request_probe(&self) {
        // There is no thread if the farm has no addresses.
        let _ = self.requests.send(());
    }

    /// Returns true if another host responded to the latest probe for some address, as of the last
    /// [`ResponderMonitor::evaluate`].
    pub fn has_other_responder(&self) -> bool {
        self.history.has_other_responder()
    }

    /// Evaluates the recent probes. Call it regularly, because it also records the ARP role.
    pub fn evaluate(&mut self, is_arp_owner: bool) -> ResponderReport {
        self.history.results.extend(self.results.try_iter());
        self.history.evaluate(is_arp_owner, Instant::now())
    }
}

/// Probes each address once. Addresses that cannot be probed have no result.
fn probe_addresses(addresses: &[VirtualAddress]) -> Vec<ProbeResult> {
    let ips: Vec<IpAddr> = addresses.iter().map(|address| address.ip).collect();
    let sent_at = Instant::now();
    let mut probes = Vec::new();
    for address in addresses {
        match send_probe(address, &ips) {
            Ok((socket, mac)) => probes.push((address.ip, socket, mac)),
            Err(err) => tracing::debug!(ip = %address.ip, %err, "failed to probe a virtual IP"),
        }
    }
    std::thread::sleep(REPLY_WINDOW);
    probes
        .into_iter()
        .map(|(ip, socket, mac)| ProbeResult {
            ip,
            sent_at,
            responders: read_responders(&socket, ip, mac),
        })
        .collect()
}

/// Returns the socket that receives the replies, and the MAC address of its interface.
fn send_probe(address: &VirtualAddress, ips: &[IpAddr]) -> io::Result<(OwnedFd, MacAddr)> {
    let snapshot = Snapshot::read()?;
    let local = resolve_local_address(address, &snapshot, ips).map_err(io::Error::other)?;
    let interface = snapshot
        .interface_by_name(&local.interface)
        .ok_or(io::ErrorKind::NotFound)?;
    let source = match local.node_ip {
        IpAddr::V4(_) => None,
        IpAddr::V6(source) => Some(source),
    };
    let mac = MacAddr::from(local.mac);
    let socket = open_tap(interface)?;
    let frame = build_probe_frame(address.ip, mac, source);
    rustix::net::send(&socket, &frame, SendFlags::empty())?;
    Ok((socket, mac))
}

/// Opens a packet socket for all protocols. Only such a socket receives the replies before the
/// farm's rules drop them. It slows down all traffic slightly, so it is not kept open.
fn open_tap(interface: &Interface) -> io::Result<OwnedFd> {
    const ETH_P_ALL: u16 = 3;
    // Without a protocol, the socket receives nothing until it is filtered and bound.
    let socket = rustix::net::socket_with(
        AddressFamily::PACKET,
        SocketType::RAW,
        SocketFlags::CLOEXEC | SocketFlags::NONBLOCK,
        None,
    )?;
    SockRef::from(&socket).attach_filter(&build_reply_filter())?;
    bind_packet_socket(&socket, interface, ETH_P_ALL)?;
    Ok(socket)
}

/// Returns a classic BPF filter that accepts ARP frames and neighbour advertisements.
fn build_reply_filter() -> [SockFilter; 9] {
    const LOAD_HALF: u16 = 0x28;
    const LOAD_BYTE: u16 = 0x30;
    const JUMP_IF_EQUAL: u16 = 0x15;
    const RETURN: u16 = 0x06;
    [
        SockFilter::new(LOAD_HALF, 0, 0, 12), // EtherType
        SockFilter::new(JUMP_IF_EQUAL, 5, 0, 0x0806),
        SockFilter::new(JUMP_IF_EQUAL, 0, 5, 0x86dd),
        SockFilter::new(LOAD_BYTE, 0, 0, 20), // IPv6 next header
        SockFilter::new(JUMP_IF_EQUAL, 0, 3, 58),
        SockFilter::new(LOAD_BYTE, 0, 0, 54), // ICMPv6 type
        SockFilter::new(JUMP_IF_EQUAL, 0, 1, 136),
        SockFilter::new(RETURN, 0, 0, 512),
        SockFilter::new(RETURN, 0, 0, 0),
    ]
}

fn read_responders(socket: &OwnedFd, ip: IpAddr, local_mac: MacAddr) -> BTreeSet<MacAddr> {
    let mut responders = BTreeSet::new();
    let mut buffer = [0_u8; 512];
    for _ in 0..MAX_FRAMES {
        let Ok((length, _)) = rustix::net::recv(socket, &mut buffer[..], RecvFlags::empty()) else {
            break;
        };
        // The socket also receives the frames that this host sends.
        if let Some(claim) = parse_address_claim(&buffer[..length])
            && claim.ip == ip
            && claim.mac != local_mac
            && responders.len() < MAX_RESPONDERS
        {
            responders.insert(claim.mac);
        }
    }
    responders
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Ipv4Addr;

    const IP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 100));
    const OTHER: MacAddr = MacAddr(2, 0, 0, 0, 0, 9);

    /// Evaluates a probe every 2 s. Each step is the member's ARP role and the responders.
    fn evaluate_probes(steps: &[(bool, &[MacAddr])]) -> ResponderReport {
        let mut history = ProbeHistory {
            ips: vec![IP],
            ..ProbeHistory::default()
        };
        let mut now = Instant::now();
        let mut report = history.evaluate(false, now);
        for &(is_arp_owner, responders) in steps {
            now += PROBE_INTERVAL;
            history.results.push(ProbeResult {
                ip: IP,
                sent_at: now,
                responders: responders.iter().copied().collect(),
            });
            report = history.evaluate(is_arp_owner, now);
        }
        report
    }

    const ANSWERED: (bool, &[MacAddr]) = (false, &[OTHER]);
    const UNANSWERED: (bool, &[MacAddr]) = (false, &[]);
    const SOLE_OWNER: (bool, &[MacAddr]) = (true, &[]);
    const CONTESTED_OWNER: (bool, &[MacAddr]) = (true, &[OTHER]);

    #[test]
    fn member_needs_a_recent_reply_from_the_arp_owner() {
        assert_eq!(evaluate_probes(&[]).unconfirmed, [IP]);
        let mut steps = vec![ANSWERED, UNANSWERED, UNANSWERED, UNANSWERED];
        assert_eq!(evaluate_probes(&steps), ResponderReport::default());
        steps.push(UNANSWERED);
        assert_eq!(evaluate_probes(&steps).unconfirmed, [IP]);
    }

    #[test]
    fn arp_owner_reports_another_holder_until_it_stops_answering() {
        let mut steps = vec![CONTESTED_OWNER, CONTESTED_OWNER];
        assert_eq!(evaluate_probes(&steps).other_holders[&IP], [OTHER]);
        steps.extend([SOLE_OWNER; 3]);
        assert_eq!(evaluate_probes(&steps), ResponderReport::default());
    }

    #[test]
    fn previous_arp_owner_is_not_another_holder() {
        let steps = [ANSWERED, ANSWERED, CONTESTED_OWNER];
        assert_eq!(evaluate_probes(&steps), ResponderReport::default());
    }
}
