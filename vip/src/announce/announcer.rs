//! The shell around schedule and decoder: one thread and two packet sockets for each interface. A socket has one protocol, and whole
//! Ethernet frames: ours out and the network's in.

use super::rival::{Claim, claim};
use super::{frames, question};
use crate::interface::Interface;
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

/// The longest frame that says anything here: a neighbour's message with some options.
const FRAME: usize = 512;
/// Frames of one socket before the schedule is looked at again: a flood delays no announcement.
const BATCH: usize = 64;
/// A rival that stays is told of again after this.
pub const REPORT_AGAIN: Duration = Duration::from_secs(60);
/// Rivals of one address that are told apart; a flood of invented ones is not remembered.
const RIVALS: usize = 16;
/// After a socket failed, so that a failure that stays does not spin.
const AFTER_FAILURE: Duration = Duration::from_millis(50);

/// Somebody else claims an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rival {
    /// The address.
    pub ip: IpAddr,
    /// Who.
    pub mac: MacAddr,
    /// It was announced here when he was heard; false: only asked for.
    pub announced: bool,
}

/// Is told of rivals, in the announcer's thread: it must return soon and must not call the announcer.
pub type OnRival = Box<dyn Fn(Rival) + Send>;

/// Who we are on this network.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Identity {
    /// Where our addresses are.
    mac: MacAddr,
    /// Nobody with one of these is a rival.
    own: Vec<MacAddr>,
    /// To ask from.
    link_local: Option<Ipv6Addr>,
}

#[derive(Default)]
struct AnnouncedAddress {
    /// None: only listened for.
    schedule: Option<Schedule>,
    /// When each rival was last told of.
    rivals: BTreeMap<MacAddr, Instant>,
    last: Option<MacAddr>,
}

struct State {
    identity: Identity,
    entries: BTreeMap<IpAddr, AnnouncedAddress>,
    stop: bool,
    /// The last send failed: told once.
    failing: bool,
}

struct Shared {
    name: String,
    arp: PacketSocket,
    neighbor: PacketSocket,
    wake: OwnedFd,
    state: Mutex<State>,
    heard: Condvar,
}

/// Announces addresses on one interface and hears who else claims them. Ends, silently, when it is dropped.
pub struct Announcer {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

impl Announcer {
    /// On an Ethernet `interface`. `own`: the node's Ethernet addresses; `link_local`: the interface's.
    pub fn open(
        interface: &Interface,
        own: Vec<MacAddr>,
        link_local: Option<Ipv6Addr>,
        on_rival: OnRival,
    ) -> io::Result<Announcer> {
        let mac = interface.mac.ok_or_else(|| {
            io::Error::new(io::ErrorKind::Unsupported, "it is no Ethernet interface")
        })?;
        let shared = Arc::new(Shared {
            name: interface.name.clone(),
            arp: PacketSocket::open(interface, Kind::Arp)?,
            neighbor: PacketSocket::open(interface, Kind::Neighbor)?,
            wake: eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?,
            state: Mutex::new(State {
                identity: Identity {
                    mac,
                    own,
                    link_local,
                },
                entries: BTreeMap::new(),
                stop: false,
                failing: false,
            }),
            heard: Condvar::new(),
        });
        let in_thread = shared.clone();
        let thread = std::thread::Builder::new()
            .name("vip-announce".into())
            .spawn(move || in_thread.run(&on_rival))?;
        Ok(Announcer {
            shared,
            thread: Some(thread),
        })
    }

    /// Asks who has `ip` and listens from now on.
    pub fn ask(&self, ip: IpAddr) {
        let mut state = self.shared.lock();
        state.entries.entry(ip).or_default().last = None;
        self.shared.send(&mut state, ip, Due::AnnounceAndAsk, false);
    }

    /// The rivals heard since `addresses` were asked for; waits until `deadline` unless each has one.
    pub fn answers(&self, addresses: &[IpAddr], deadline: Instant) -> Vec<(IpAddr, MacAddr)> {
        let heard = |state: &State| -> Vec<(IpAddr, MacAddr)> {
            addresses
                .iter()
                .filter_map(|ip| Some((*ip, state.entries.get(ip)?.last?)))
                .collect()
        };
        let mut state = self.shared.lock();
        loop {
            let found = heard(&state);
            let left = deadline.saturating_duration_since(Instant::now());
            if found.len() == addresses.len() || left.is_zero() {
                return found;
            }
            state = self
                .shared
                .heard
                .wait_timeout(state, left)
                .unwrap_or_else(PoisonError::into_inner)
                .0;
        }
    }

    /// Announces `ip` at once, before this returns, and then by the schedule; from its beginning when it is announced already.
    pub fn announce(&self, ip: IpAddr) {
        let now = Instant::now();
        let mut state = self.shared.lock();
        let mut schedule = Schedule::new(now);
        let due = schedule.take(now);
        state.entries.entry(ip).or_default().schedule = Some(schedule);
        self.shared.send(&mut state, ip, due, true);
        drop(state);
        self.shared.wake();
    }

    /// No word about `ip` any more.
    pub fn withdraw(&self, ip: IpAddr) {
        self.shared.lock().entries.remove(&ip);
    }

    /// Whether any address is announced or listened for.
    pub fn is_idle(&self) -> bool {
        self.shared.lock().entries.is_empty()
    }

    /// The interface as it is now. With another Ethernet address everything is announced anew.
    pub fn update(&self, mac: MacAddr, own: Vec<MacAddr>, link_local: Option<Ipv6Addr>) {
        let mut state = self.shared.lock();
        let moved = state.identity.mac != mac;
        state.identity = Identity {
            mac,
            own,
            link_local,
        };
        if moved {
            let now = Instant::now();
            state
                .entries
                .values_mut()
                .filter_map(|entry| entry.schedule.as_mut())
                .for_each(|schedule| *schedule = Schedule::new(now));
            drop(state);
            self.shared.wake();
        }
    }
}

impl Drop for Announcer {
    fn drop(&mut self) {
        self.shared.lock().stop = true;
        self.shared.wake();
        if let Some(thread) = self.thread.take() {
            // It panics only where `on_rival` does, which has been seen on stderr.
            let _ = thread.join();
        }
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn wake(&self) {
        // It fails only when its counter is full: then the thread wakes anyway.
        let _ = rustix::io::write(&self.wake, &1_u64.to_ne_bytes());
    }

    fn run(&self, on_rival: &OnRival) {
        loop {
            let next = {
                let state = self.lock();
                if state.stop {
                    return;
                }
                state
                    .entries
                    .values()
                    .filter_map(|entry| Some(entry.schedule.as_ref()?.next()))
                    .min()
            };
            self.wait(next);
            for socket in [&self.arp, &self.neighbor] {
                self.listen(socket, on_rival);
            }
            self.send_due();
        }
    }

    fn wait(&self, next: Option<Instant>) {
        let left = next.map(|next| next.saturating_duration_since(Instant::now()));
        let left = left.and_then(|left| Timespec::try_from(left).ok());
        let mut all = [self.wake.as_fd(), self.arp.as_fd(), self.neighbor.as_fd()]
            .map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN));
        // A signal is as good as a wake-up.
        let _ = poll(&mut all, left.as_ref());
        let _ = rustix::io::read(&self.wake, &mut [0; 8]);
    }

    fn listen(&self, socket: &PacketSocket, on_rival: &OnRival) {
        let mut buffer = [0; FRAME];
        for _ in 0..BATCH {
            match socket.receive(&mut buffer) {
                Ok(Some(frame)) => {
                    if let Some(rival) =
                        claim(frame).and_then(|claim| self.judge(claim, Instant::now()))
                    {
                        on_rival(rival);
                    }
                }
                Ok(None) => return,
                Err(why) => {
                    // The interface went down or away; the socket works again when it is up.
                    tracing::debug!(interface = self.name, "cannot listen: {why}");
                    std::thread::sleep(AFTER_FAILURE);
                    return;
                }
            }
        }
    }

    /// Answers a rival; gives him when he is to be told of.
    fn judge(&self, claim: Claim, now: Instant) -> Option<Rival> {
        let mut state = self.lock();
        if state.identity.own.contains(&claim.mac) || state.identity.mac == claim.mac {
            return None;
        }
        let entry = state.entries.get_mut(&claim.ip)?;
        let announced = entry.schedule.is_some();
        if let Some(schedule) = &mut entry.schedule {
            schedule.again(now);
        }
        entry.last = Some(claim.mac);
        entry
            .rivals
            .retain(|_, told| now.duration_since(*told) < REPORT_AGAIN);
        let tell = entry.rivals.len() < RIVALS && !entry.rivals.contains_key(&claim.mac);
        if tell {
            entry.rivals.insert(claim.mac, now);
        }
        self.heard.notify_all();
        tell.then_some(Rival {
            ip: claim.ip,
            mac: claim.mac,
            announced,
        })
    }

    fn send_due(&self) {
        let now = Instant::now();
        let mut state = self.lock();
        let due: Vec<(IpAddr, Due)> = state
            .entries
            .iter_mut()
            .filter_map(|(ip, entry)| Some((*ip, entry.schedule.as_mut()?.take(now))))
            .collect();
        for (ip, due) in due {
            if due != Due::Nothing {
                self.send(&mut state, ip, due, true);
            }
        }
    }

    /// Sends what is due. What cannot be sent is lost: the schedule has more, and the interface is watched by others.
    fn send(&self, state: &mut State, ip: IpAddr, due: Due, announce: bool) {
        let identity = &state.identity;
        let mut all = if announce {
            frames(ip, identity.mac)
        } else {
            Vec::new()
        };
        if due == Due::AnnounceAndAsk {
            all.push(question(ip, identity.mac, identity.link_local));
        }
        let socket = if ip.is_ipv4() {
            &self.arp
        } else {
            &self.neighbor
        };
        let outcome: io::Result<()> = all.iter().try_for_each(|frame| socket.send(frame));
        if let Err(why) = &outcome
            && !state.failing
        {
            tracing::warn!(interface = self.name, "cannot announce {ip}: {why}");
        }
        state.failing = outcome.is_err();
    }
}

/// What a socket is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Arp,
    /// IPv6; of what arrives, neighbour solicitations and advertisements.
    Neighbor,
}

/// One packet socket. What this node sends is not received.
#[derive(Debug)]
pub struct PacketSocket {
    fd: OwnedFd,
}

impl PacketSocket {
    /// On `interface`. Needs CAP_NET_RAW.
    pub fn open(interface: &Interface, kind: Kind) -> io::Result<PacketSocket> {
        // Without a protocol nothing arrives before the filter is in place and the interface chosen.
        let fd = rustix::net::socket_with(
            AddressFamily::PACKET,
            SocketType::RAW,
            SocketFlags::CLOEXEC | SocketFlags::NONBLOCK,
            None,
        )?;
        if kind == Kind::Neighbor {
            socket2::SockRef::from(&fd).attach_filter(&neighbor_messages())?;
        }
        bind(&fd, interface, kind)?;
        Ok(PacketSocket { fd })
    }

    /// Sends one frame.
    pub fn send(&self, frame: &[u8]) -> io::Result<()> {
        rustix::net::send(&self.fd, frame, SendFlags::empty())?;
        Ok(())
    }

    /// The next frame, cut to the buffer; None when there is none now.
    pub fn receive<'a>(&self, buffer: &'a mut [u8]) -> io::Result<Option<&'a [u8]>> {
        match rustix::net::recv(&self.fd, &mut *buffer, RecvFlags::empty()) {
            Ok((length, _)) => Ok(Some(&buffer[..length])),
            Err(Errno::AGAIN | Errno::INTR) => Ok(None),
            Err(why) => Err(why.into()),
        }
    }
}

impl AsFd for PacketSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

/// The binding belongs to the socket, not to the descriptor: `pnet_datalink` binds a second one and closes it.
fn bind(fd: &OwnedFd, interface: &Interface, kind: Kind) -> io::Result<()> {
    let second = fd.try_clone()?;
    let protocol = match kind {
        Kind::Arp => 0x0806,
        Kind::Neighbor => 0x86dd,
    };
    let place = NetworkInterface {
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
        socket_fd: Some(second.into_raw_fd()),
        ..Config::default()
    };
    match pnet_datalink::channel(&place, config)? {
        Channel::Ethernet(..) => Ok(()),
        _ => Err(io::Error::other("not an Ethernet channel")),
    }
}

/// In the kernel's filter language, offsets from the Ethernet header: next header ICMPv6, type 135 or 136.
fn neighbor_messages() -> [SockFilter; 7] {
    const LOAD_BYTE: u16 = 0x30;
    const EQUAL: u16 = 0x15; // skips so many if so, so many if not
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

// When an address is announced. Pure: time is passed in.
//
// Several times in the first two seconds, because frames get lost and switches learn; then now and then, for who was
// away; and anew when somebody else said the address was his.

/// After the beginning of a burst.
pub const BURST: [Duration; 5] = [
    Duration::ZERO,
    Duration::from_millis(50),
    Duration::from_millis(200),
    Duration::from_secs(1),
    Duration::from_secs(2),
];
/// After the burst.
pub const EVERY: Duration = Duration::from_secs(60);
/// Between an announcement and a new burst: two nodes that both claim an address do not fill the network.
pub const DEFENCE_GAP: Duration = Duration::from_millis(50);

/// The announcements of one address.
#[derive(Clone, Debug)]
pub struct Schedule {
    start: Instant,
    /// Steps of the burst that are done.
    done: usize,
    next: Instant,
    last: Option<Instant>,
}

/// What is to be done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Due {
    /// Not yet.
    Nothing,
    Announce,
    /// Announce, and ask whether somebody else has the address.
    AnnounceAndAsk,
}

impl Schedule {
    /// The first burst begins at `now`.
    pub fn new(now: Instant) -> Schedule {
        Schedule {
            start: now,
            done: 0,
            next: now,
            last: None,
        }
    }

    /// When something is due.
    pub fn next(&self) -> Instant {
        self.next
    }

    /// What is due at `now`; it counts as done. What was missed is not made up for.
    pub fn take(&mut self, now: Instant) -> Due {
        if now < self.next {
            return Due::Nothing;
        }
        while self.done < BURST.len() && self.start + BURST[self.done] <= now {
            self.done += 1;
        }
        self.last = Some(now);
        self.next = BURST
            .get(self.done)
            .map_or(now + EVERY, |step| self.start + *step);
        // The end of a burst: who was busy at its beginning answers now.
        if self.done < BURST.len() {
            Due::Announce
        } else {
            Due::AnnounceAndAsk
        }
    }

    /// A rival was seen: from the beginning, at once or [`DEFENCE_GAP`] after the last announcement.
    pub fn again(&mut self, now: Instant) {
        self.start = self.last.map_or(now, |last| now.max(last + DEFENCE_GAP));
        self.done = 0;
        self.next = self.start;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(value: u64) -> Duration {
        Duration::from_millis(value)
    }

    /// Whoever looks every millisecond sees these.
    fn play(schedule: &mut Schedule, from: Instant, until: Duration) -> Vec<(u64, Due)> {
        let all = (0..until.as_millis() as u64).map(|at| (at, schedule.take(from + ms(at))));
        all.filter(|(_, due)| *due != Due::Nothing).collect()
    }

    #[test]
    fn a_burst_and_then_every_minute() {
        let start = Instant::now();
        let seen = play(&mut Schedule::new(start), start, ms(123_000));
        let times: Vec<u64> = seen.iter().map(|(at, _)| *at).collect();
        assert_eq!(times, [0, 50, 200, 1000, 2000, 62_000, 122_000]);
        let asks: Vec<u64> = seen
            .iter()
            .filter(|(_, due)| *due == Due::AnnounceAndAsk)
            .map(|(at, _)| *at)
            .collect();
        assert_eq!(asks, [2000, 62_000, 122_000]);
    }

    #[test]
    fn what_was_missed_is_sent_once() {
        let start = Instant::now();
        let mut schedule = Schedule::new(start);
        assert_eq!(schedule.take(start + ms(1500)), Due::Announce);
        assert_eq!(schedule.next(), start + ms(2000));
        assert_eq!(schedule.take(start + ms(90_000)), Due::AnnounceAndAsk);
        assert_eq!(schedule.next(), start + ms(150_000));
    }

    #[test]
    fn a_rival_begins_a_new_burst() {
        let start = Instant::now();
        let mut schedule = Schedule::new(start);
        play(&mut schedule, start, ms(10_000));
        let seen = start + ms(10_000);
        schedule.again(seen);
        let times: Vec<u64> = play(&mut schedule, seen, ms(5000))
            .iter()
            .map(|(at, _)| *at)
            .collect();
        assert_eq!(times, [0, 50, 200, 1000, 2000]);
    }

    #[test]
    fn many_rivals_do_not_make_a_storm() {
        let start = Instant::now();
        let mut schedule = Schedule::new(start);
        let mut sent = 0;
        for at in 0..1000 {
            let now = start + ms(at);
            schedule.again(now);
            sent += u64::from(schedule.take(now) != Due::Nothing);
        }
        assert_eq!(sent, 1000 / DEFENCE_GAP.as_millis() as u64);
    }
}
