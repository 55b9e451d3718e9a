//! The I/O layer around the announcement schedule and the detection of address conflicts.
//!
//! Each interface has one thread and two packet sockets. Each socket is bound to one protocol (ARP
//! or IPv6), and sends and receives complete Ethernet frames.

use super::conflict::{Claim, parse_address_claim};
use super::holders::{HolderTable, PROBE_INTERVAL};
use super::{build_announcement_frames, build_probe_frame};
use crate::host::Interface;
use pnet_base::MacAddr;
use pnet_datalink::{Channel, ChannelType, Config, NetworkInterface};
use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};
use rustix::io::Errno;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType};
use socket2::SockFilter;
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::os::fd::{AsFd, BorrowedFd, IntoRawFd, OwnedFd};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// The receive buffer size in bytes. It fits a neighbour discovery message with several options.
const MAX_FRAME_LEN: usize = 512;
/// The maximum number of frames read from one socket before the schedule is checked again, so that
/// a flood cannot delay announcements.
const MAX_FRAMES_PER_POLL: usize = 64;
/// The interval after which a persistent address conflict is reported again.
pub const CONFLICT_REPORT_INTERVAL: Duration = Duration::from_secs(60);
/// The maximum number of conflicting hosts tracked per address. It bounds memory during a flood of
/// spoofed frames.
const MAX_TRACKED_CONFLICTS: usize = 16;
/// The delay from which a periodic announcement is omitted.
const MAX_REFRESH_DELAY: Duration = Duration::from_secs(1);
/// The delay after a socket error, which prevents a busy loop if the error persists.
const ERROR_BACKOFF: Duration = Duration::from_millis(50);

/// An address conflict: another host claims one of this node's addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AddressConflict {
    /// The conflicting IP address.
    pub ip: IpAddr,
    /// The MAC address of the other host.
    pub mac: MacAddr,
    /// True if this node was announcing the address, and false if it was only probing for it.
    pub announced: bool,
}

/// A callback for address conflicts. It runs in the announcer's thread, so it must return quickly
/// and must not call the announcer.
pub type ConflictHandler = Box<dyn Fn(AddressConflict) + Send>;

/// This node's MAC and link-local addresses on the interface's network.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Identity {
    /// The MAC address that is announced for the virtual addresses.
    mac: MacAddr,
    /// All MAC addresses of this node. Frames from them never count as address conflicts.
    local_macs: Vec<MacAddr>,
    /// The source address for IPv6 probes.
    link_local: Option<Ipv6Addr>,
}

#[derive(Default)]
struct AnnouncedAddress {
    /// The announcement schedule, or `None` if the address is only monitored.
    schedule: Option<Schedule>,
    /// The time at which each conflicting host was last reported.
    reported_conflicts: BTreeMap<MacAddr, Instant>,
    last_claimant: Option<MacAddr>,
}

struct State {
    identity: Identity,
    entries: BTreeMap<IpAddr, AnnouncedAddress>,
    stop: bool,
    /// True if the last send failed. Consecutive failures are logged only once.
    failing: bool,
}

struct Shared {
    name: String,
    arp: PacketSocket,
    neighbor: PacketSocket,
    wake: OwnedFd,
    state: Mutex<State>,
    conflict_seen: Condvar,
    holders: Arc<HolderTable>,
}

/// Announces addresses on one interface and detects other hosts that claim them. Dropping it stops
/// its thread without sending anything.
pub struct Announcer {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

impl Announcer {
    /// Starts an announcer on the Ethernet `interface`. `local_macs` are all MAC addresses of this
    /// node, and `link_local` is the IPv6 link-local address of the interface. Claims of other
    /// hosts to announced addresses are recorded in `holders`.
    pub fn open(
        interface: &Interface,
        local_macs: Vec<MacAddr>,
        link_local: Option<Ipv6Addr>,
        holders: Arc<HolderTable>,
        on_conflict: ConflictHandler,
    ) -> io::Result<Announcer> {
        let mac = interface.mac.ok_or_else(|| {
            io::Error::new(
                io::ErrorKind::Unsupported,
                "the interface has no MAC address; set `interface` in module.toml to an Ethernet \
                 interface",
            )
        })?;
        let shared = Arc::new(Shared {
            name: interface.name.clone(),
            arp: PacketSocket::open(interface, Kind::Arp)?,
            neighbor: PacketSocket::open(interface, Kind::Neighbor)?,
            wake: eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?,
            state: Mutex::new(State {
                identity: Identity {
                    mac,
                    local_macs,
                    link_local,
                },
                entries: BTreeMap::new(),
                stop: false,
                failing: false,
            }),
            conflict_seen: Condvar::new(),
            holders,
        });
        let thread_shared = shared.clone();
        let thread = std::thread::Builder::new()
            .name("vip-announce".into())
            .spawn(move || thread_shared.run(&on_conflict))?;
        Ok(Announcer {
            shared,
            thread: Some(thread),
        })
    }

    /// Sends a probe for `ip` and starts monitoring it for conflicts.
    pub fn probe_address(&self, ip: IpAddr) {
        let mut state = self.shared.lock();
        state.entries.entry(ip).or_default().last_claimant = None;
        self.shared.send_announcement_or_probe_frames(
            &mut state,
            ip,
            DueAction::AnnounceAndProbe,
            false,
        );
    }

    /// Returns the conflicts detected since `addresses` were probed. Waits until `deadline`, or
    /// until every address has a conflict.
    pub fn wait_for_conflicts(
        &self,
        addresses: &[IpAddr],
        deadline: Instant,
    ) -> Vec<(IpAddr, MacAddr)> {
        let conflicts = |state: &State| -> Vec<(IpAddr, MacAddr)> {
            addresses
                .iter()
                .filter_map(|ip| Some((*ip, state.entries.get(ip)?.last_claimant?)))
                .collect()
        };
        let mut state = self.shared.lock();
        loop {
            let found = conflicts(&state);
            let remaining = deadline.saturating_duration_since(Instant::now());
            if found.len() == addresses.len() || remaining.is_zero() {
                return found;
            }
            state = self
                .shared
                .conflict_seen
                .wait_timeout(state, remaining)
                .unwrap_or_else(PoisonError::into_inner)
                .0;
        }
    }

    /// Announces `ip` before returning, and then according to the schedule. Restarts the schedule
    /// if the address is already announced.
    pub fn announce(&self, ip: IpAddr) {
        let now = Instant::now();
        let mut state = self.shared.lock();
        let mut schedule = Schedule::new(now);
        let due = schedule.take_due_action(now);
        state.entries.entry(ip).or_default().schedule = Some(schedule);
        self.shared
            .send_announcement_or_probe_frames(&mut state, ip, due, true);
        drop(state);
        self.shared.wake_thread();
    }

    /// Stops announcing and monitoring `ip`.
    pub fn withdraw_address(&self, ip: IpAddr) {
        self.shared.lock().entries.remove(&ip);
        self.shared.holders.forget_address(ip);
    }

    /// Returns true if no address is announced or monitored.
    pub fn is_idle(&self) -> bool {
        self.shared.lock().entries.is_empty()
    }

    /// Updates the addresses of the interface. If its MAC address has changed, all announcement
    /// schedules restart.
    pub fn update_interface_addresses(
        &self,
        mac: MacAddr,
        local_macs: Vec<MacAddr>,
        link_local: Option<Ipv6Addr>,
    ) {
        let mut state = self.shared.lock();
        let mac_changed = state.identity.mac != mac;
        state.identity = Identity {
            mac,
            local_macs,
            link_local,
        };
        if mac_changed {
            let now = Instant::now();
            state
                .entries
                .values_mut()
                .filter_map(|entry| entry.schedule.as_mut())
                .for_each(|schedule| *schedule = Schedule::new(now));
            drop(state);
            self.shared.wake_thread();
        }
    }
}

impl Drop for Announcer {
    fn drop(&mut self) {
        self.shared.lock().stop = true;
        self.shared.wake_thread();
        if let Some(thread) = self.thread.take() {
            // The thread panics only if `on_conflict` does, and that has already been printed to
            // stderr.
            let _ = thread.join();
        }
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn wake_thread(&self) {
        // The write fails only if the eventfd counter is full, in which case the thread wakes
        // anyway.
        let _ = rustix::io::write(&self.wake, &1_u64.to_ne_bytes());
    }

    fn run(&self, on_conflict: &ConflictHandler) {
        // All addresses share one probe timer, so that the number of wake-ups does not grow with
        // the number of modules.
        let mut next_probe = Instant::now() + PROBE_INTERVAL;
        loop {
            let next = {
                let state = self.lock();
                if state.stop {
                    return;
                }
                state
                    .entries
                    .values()
                    .filter_map(|entry| entry.schedule.as_ref())
                    .map(|schedule| {
                        schedule
                            .next_due_at()
                            .map_or(next_probe, |due| due.min(next_probe))
                    })
                    .min()
            };
            self.wait_for_frame_or_deadline(next);
            for socket in [&self.arp, &self.neighbor] {
                self.receive_frames(socket, on_conflict);
            }
            self.send_due_announcements();
            if let Some(delay) = Instant::now().checked_duration_since(next_probe) {
                // After a pause of this process, another node may have taken the addresses over.
                self.refresh_announced_addresses(delay < MAX_REFRESH_DELAY);
                next_probe = Instant::now() + PROBE_INTERVAL;
            }
        }
    }

    fn wait_for_frame_or_deadline(&self, next: Option<Instant>) {
        let remaining = next.map(|next| next.saturating_duration_since(Instant::now()));
        let remaining = remaining.and_then(|remaining| Timespec::try_from(remaining).ok());
        let mut poll_fds = [self.wake.as_fd(), self.arp.as_fd(), self.neighbor.as_fd()]
            .map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN));
        // An interruption by a signal is treated as a wake-up.
        let _ = poll(&mut poll_fds, remaining.as_ref());
        let _ = rustix::io::read(&self.wake, &mut [0; 8]);
    }

    fn receive_frames(&self, socket: &PacketSocket, on_conflict: &ConflictHandler) {
        let mut buffer = [0; MAX_FRAME_LEN];
        for _ in 0..MAX_FRAMES_PER_POLL {
            match socket.receive(&mut buffer) {
                Ok(Some(frame)) => {
                    if let Some(conflict) = parse_address_claim(frame).and_then(|claim| {
                        self.reannounce_address_on_conflict(claim, Instant::now())
                    }) {
                        on_conflict(conflict);
                    }
                }
                Ok(None) => return,
                Err(err) => {
                    // The interface is down or was removed. The socket works again once the
                    // interface is up.
                    tracing::debug!(
                        interface = self.name,
                        "failed to receive ARP or neighbour discovery packets (will retry): {err}"
                    );
                    std::thread::sleep(ERROR_BACKOFF);
                    return;
                }
            }
        }
    }

    /// Handles another host's claim to an IP address by restarting that address's announcement
    /// burst. Returns the conflict if it must be reported.
    fn reannounce_address_on_conflict(
        &self,
        claim: Claim,
        now: Instant,
    ) -> Option<AddressConflict> {
        let mut state = self.lock();
        if state.identity.local_macs.contains(&claim.mac) || state.identity.mac == claim.mac {
            return None;
        }
        let entry = state.entries.get_mut(&claim.ip)?;
        let announced = entry.schedule.is_some();
        if let Some(schedule) = &mut entry.schedule {
            schedule.restart_announcement_burst(now);
            self.holders.record_claim(claim, now);
        }
        entry.last_claimant = Some(claim.mac);
        entry
            .reported_conflicts
            .retain(|_, reported_at| now.duration_since(*reported_at) < CONFLICT_REPORT_INTERVAL);
        let should_report = entry.reported_conflicts.len() < MAX_TRACKED_CONFLICTS
            && !entry.reported_conflicts.contains_key(&claim.mac);
        if should_report {
            entry.reported_conflicts.insert(claim.mac, now);
        }
        self.conflict_seen.notify_all();
        should_report.then_some(AddressConflict {
            ip: claim.ip,
            mac: claim.mac,
            announced,
        })
    }

    fn send_due_announcements(&self) {
        let now = Instant::now();
        let mut state = self.lock();
        let due: Vec<(IpAddr, DueAction)> = state
            .entries
            .iter_mut()
            .filter_map(|(ip, entry)| Some((*ip, entry.schedule.as_mut()?.take_due_action(now))))
            .collect();
        for (ip, due) in due {
            if due != DueAction::Nothing {
                self.send_announcement_or_probe_frames(&mut state, ip, due, true);
            }
        }
    }

    /// Probes for other holders of the announced addresses. A host on which an address was merely
    /// configured sends nothing by itself, and its replies to clients are not visible here.
    ///
    /// If `should_announce`, also announces the addresses. That corrects a client that has missed a
    /// burst or resolved an address while this node was cut off, which no node can observe.
    fn refresh_announced_addresses(&self, should_announce: bool) {
        let mut state = self.lock();
        let announced: Vec<IpAddr> = state
            .entries
            .iter()
            .filter(|(_, entry)| entry.schedule.is_some())
            .map(|(ip, _)| *ip)
            .collect();
        for ip in announced {
            self.send_announcement_or_probe_frames(
                &mut state,
                ip,
                DueAction::AnnounceAndProbe,
                should_announce,
            );
        }
    }

    /// Sends the frames that are due. Failed sends are not retried, because the schedule repeats
    /// them and the interface is monitored elsewhere.
    fn send_announcement_or_probe_frames(
        &self,
        state: &mut State,
        ip: IpAddr,
        due: DueAction,
        announce: bool,
    ) {
        let identity = &state.identity;
        let mut outgoing = if announce {
            build_announcement_frames(ip, identity.mac)
        } else {
            Vec::new()
        };
        if due == DueAction::AnnounceAndProbe {
            outgoing.push(build_probe_frame(ip, identity.mac, identity.link_local));
        }
        let socket = if ip.is_ipv4() {
            &self.arp
        } else {
            &self.neighbor
        };
        let outcome: io::Result<()> = outgoing.iter().try_for_each(|frame| socket.send(frame));
        if let Err(err) = &outcome
            && !state.failing
        {
            tracing::warn!(
                interface = self.name,
                "failed to announce the virtual IP {ip} to the network (will retry): {err}"
            );
        }
        state.failing = outcome.is_err();
    }
}

/// The EtherType of a farm server's response to a probe.
pub(crate) const FARM_PROBE_RESPONSE_TYPE: u16 = 0x88b6;

/// The protocol of a packet socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Arp,
    /// IPv6. Only neighbour solicitations and advertisements are received.
    Neighbor,
    /// The responses of farm servers to probes.
    FarmProbe,
}

/// A packet socket. It does not receive the frames that this node sends.
#[derive(Debug)]
pub struct PacketSocket {
    fd: OwnedFd,
}

impl PacketSocket {
    /// Opens a socket on `interface`. Requires `CAP_NET_RAW`.
    pub fn open(interface: &Interface, kind: Kind) -> io::Result<PacketSocket> {
        // Create the socket without a protocol, so that it receives nothing until it is filtered
        // and bound.
        let fd = rustix::net::socket_with(
            AddressFamily::PACKET,
            SocketType::RAW,
            SocketFlags::CLOEXEC | SocketFlags::NONBLOCK,
            None,
        )?;
        if kind == Kind::Neighbor {
            socket2::SockRef::from(&fd).attach_filter(&build_neighbor_discovery_filter())?;
        }
        let protocol = match kind {
            Kind::Arp => 0x0806,
            Kind::Neighbor => 0x86dd,
            Kind::FarmProbe => FARM_PROBE_RESPONSE_TYPE,
        };
        bind_packet_socket(&fd, interface, protocol)?;
        Ok(PacketSocket { fd })
    }

    /// Sends one frame.
    pub fn send(&self, frame: &[u8]) -> io::Result<()> {
        rustix::net::send(&self.fd, frame, SendFlags::empty())?;
        Ok(())
    }

    /// Returns the next frame, truncated to the buffer, or `None` if no frame is available.
    pub fn receive<'a>(&self, buffer: &'a mut [u8]) -> io::Result<Option<&'a [u8]>> {
        match rustix::net::recv(&self.fd, &mut *buffer, RecvFlags::empty()) {
            Ok((length, _)) => Ok(Some(&buffer[..length])),
            Err(Errno::AGAIN | Errno::INTR) => Ok(None),
            Err(err) => Err(err.into()),
        }
    }
}

impl AsFd for PacketSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

/// Binds the socket to the interface and protocol. `pnet_datalink` binds a duplicate of the
/// descriptor and closes it, but the binding belongs to the socket and remains.
pub(crate) fn bind_packet_socket(
    fd: &OwnedFd,
    interface: &Interface,
    protocol: u16,
) -> io::Result<()> {
    let duplicate = fd.try_clone()?;
    let target = NetworkInterface {
        name: interface.name.clone(),
        description: String::new(),
        index: interface.index,
        mac: interface.mac,
        ips: Vec::new(),
        flags: 0,
    };
    let config = Config {
        channel_type: ChannelType::Layer3(protocol),
        promiscuous: false,
        socket_fd: Some(duplicate.into_raw_fd()),
        ..Config::default()
    };
    match pnet_datalink::channel(&target, config)? {
        Channel::Ethernet(..) => Ok(()),
        _ => Err(io::Error::other(
            "ARP and IPv6 neighbour discovery need an Ethernet interface; set `interface` in \
             module.toml to one",
        )),
    }
}

/// Returns a classic BPF filter that accepts ICMPv6 types 135 and 136. Offsets are relative to the
/// Ethernet header.
fn build_neighbor_discovery_filter() -> [SockFilter; 7] {
    const LOAD_BYTE: u16 = 0x30;
    const EQUAL: u16 = 0x15; // Takes jump offsets for true and false.
    const RETURN: u16 = 0x06;
    [
        SockFilter::new(LOAD_BYTE, 0, 0, 20),
        SockFilter::new(EQUAL, 0, 4, 58),
        SockFilter::new(LOAD_BYTE, 0, 0, 54),
        SockFilter::new(EQUAL, 1, 0, 135),
        SockFilter::new(EQUAL, 0, 1, 136),
        SockFilter::new(RETURN, 0, 0, u32::MAX),
        SockFilter::new(RETURN, 0, 0, 0),
    ]
}

// The announcement schedule of an address. It does no I/O, and the time is passed in.
//
// An address is announced several times in the first two seconds, because frames can be lost and
// switches must learn it. The burst restarts when another host claims the address. Between bursts,
// all addresses are announced together with the periodic probes.

/// The announcement times, relative to the start of a burst.
pub const BURST: [Duration; 5] = [
    Duration::ZERO,
    Duration::from_millis(50),
    Duration::from_millis(200),
    Duration::from_secs(1),
    Duration::from_secs(2),
];
/// The minimum delay between an announcement and a new burst. It prevents two nodes that claim the
/// same address from flooding the network.
pub const DEFENCE_GAP: Duration = Duration::from_millis(50);

/// The announcement schedule of one address.
#[derive(Clone, Debug)]
pub struct Schedule {
    start: Instant,
    /// The number of completed steps of the initial burst of announcements.
    steps_done: usize,
    next: Option<Instant>,
    last: Option<Instant>,
}

/// The action that the schedule requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DueAction {
    /// No action is due yet.
    Nothing,
    Announce,
    /// Announce the address, and probe for other hosts that have it.
    AnnounceAndProbe,
}

impl Schedule {
    /// Creates a schedule whose first burst starts at `now`.
    pub fn new(now: Instant) -> Schedule {
        Schedule {
            start: now,
            steps_done: 0,
            next: Some(now),
            last: None,
        }
    }

    /// Returns the time at which the next action is due, or `None` after the burst.
    pub fn next_due_at(&self) -> Option<Instant> {
        self.next
    }

    /// Returns the action that is due at `now` and advances the schedule. Missed announcements are
    /// skipped.
    pub fn take_due_action(&mut self, now: Instant) -> DueAction {
        if self.next.is_none_or(|next| now < next) {
            return DueAction::Nothing;
        }
        while self.steps_done < BURST.len() && self.start + BURST[self.steps_done] <= now {
            self.steps_done += 1;
        }
        self.last = Some(now);
        self.next = BURST.get(self.steps_done).map(|step| self.start + *step);
        // Probe at the end of a burst, to detect a host that was too busy to respond at its start.
        if self.steps_done < BURST.len() {
            DueAction::Announce
        } else {
            DueAction::AnnounceAndProbe
        }
    }

    /// Restarts the burst after a conflict, no earlier than [`DEFENCE_GAP`] after the last
    /// announcement.
    pub fn restart_announcement_burst(&mut self, now: Instant) {
        self.start = self.last.map_or(now, |last| now.max(last + DEFENCE_GAP));
        self.steps_done = 0;
        self.next = Some(self.start);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(value: u64) -> Duration {
        Duration::from_millis(value)
    }

    /// Polls the schedule every millisecond and returns the actions with their times.
    fn poll_schedule(
        schedule: &mut Schedule,
        from: Instant,
        until: Duration,
    ) -> Vec<(u64, DueAction)> {
        let polled =
            (0..until.as_millis() as u64).map(|at| (at, schedule.take_due_action(from + ms(at))));
        polled
            .filter(|(_, due)| *due != DueAction::Nothing)
            .collect()
    }

    #[test]
    fn burst_ends_with_a_probe() {
        let start = Instant::now();
        let seen = poll_schedule(&mut Schedule::new(start), start, ms(123_000));
        let times: Vec<u64> = seen.iter().map(|(at, _)| *at).collect();
        assert_eq!(times, [0, 50, 200, 1000, 2000]);
        let probes: Vec<u64> = seen
            .iter()
            .filter(|(_, due)| *due == DueAction::AnnounceAndProbe)
            .map(|(at, _)| *at)
            .collect();
        assert_eq!(probes, [2000]);
    }

    #[test]
    fn missed_announcements_are_sent_once() {
        let start = Instant::now();
        let mut schedule = Schedule::new(start);
        assert_eq!(
            schedule.take_due_action(start + ms(1500)),
            DueAction::Announce
        );
        assert_eq!(schedule.next_due_at(), Some(start + ms(2000)));
        assert_eq!(
            schedule.take_due_action(start + ms(90_000)),
            DueAction::AnnounceAndProbe
        );
        assert_eq!(schedule.next_due_at(), None);
    }

    #[test]
    fn address_conflict_restarts_announcement_burst() {
        let start = Instant::now();
        let mut schedule = Schedule::new(start);
        poll_schedule(&mut schedule, start, ms(10_000));
        let seen = start + ms(10_000);
        schedule.restart_announcement_burst(seen);
        let times: Vec<u64> = poll_schedule(&mut schedule, seen, ms(5000))
            .iter()
            .map(|(at, _)| *at)
            .collect();
        assert_eq!(times, [0, 50, 200, 1000, 2000]);
    }

    #[test]
    fn repeated_conflicts_are_rate_limited() {
        let start = Instant::now();
        let mut schedule = Schedule::new(start);
        let mut sent = 0;
        for at in 0..1000 {
            let now = start + ms(at);
            schedule.restart_announcement_burst(now);
            sent += u64::from(schedule.take_due_action(now) != DueAction::Nothing);
        }
        assert_eq!(sent, 1000 / DEFENCE_GAP.as_millis() as u64);
    }
}
