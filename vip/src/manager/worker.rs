//! The thread behind [`super::Manager`]. It performs the I/O for
//! [`decide_reaction_to_address_loss_or_return`], the pure function that evaluates a
//! watched address.

use super::desired::{
    self, AddressStatus, DesiredAddress, LossPolicy, LossReason, RecordedAddress,
};
use super::{Event, PROBE_TIMEOUT, RestoreError, VipError};
use crate::announce::holders::HolderTable;
use crate::announce::{AddressConflict, Announcer};
use crate::host::address::AddOptions;
use crate::host::netlink::Netlink;
use crate::host::subnet::{is_foreign_subnet, precedes_own_addresses, set_substitute_route};
use crate::host::{Address, Interface, Snapshot, Watcher, tcp};
use crate::lease::{Lease, Renewer};
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, Sender, SyncSender, TryRecvError};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

/// The interval of checks without a netlink notification, in case one was lost.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The minimum time between two checks, which bounds the cost of a burst of unrelated
/// notifications.
const MIN_CHECK_GAP: Duration = Duration::from_millis(20);
/// The remaining lifetime, in seconds, at which a check renews a leased address. It is reached only
/// if the holder of the lease has missed a renewal, and exceeds two check intervals.
const RENEWAL_THRESHOLD_SECS: u32 = 12;

/// A request from one of the daemon's threads.
pub(super) enum Command {
    Acquire {
        module: String,
        desired: Vec<DesiredAddress>,
        lease: Option<Lease>,
        reply: Sender<Result<Vec<AddressStatus>, VipError>>,
    },
    /// Chooses the interfaces as `Acquire` does, and changes nothing.
    Place {
        module: String,
        desired: Vec<DesiredAddress>,
        reply: Sender<Result<Vec<Placement>, VipError>>,
    },
    Release {
        module: String,
        /// False if connections are kept, whatever the addresses' `reset_connections` says.
        may_reset: bool,
        reply: Sender<Result<(), VipError>>,
    },
    RemoveStray {
        address: Address,
        reply: Sender<Result<bool, VipError>>,
    },
    List {
        reply: Sender<Vec<AddressStatus>>,
    },
}

struct HeldAddress {
    module: String,
    address: Address,
    label: Option<String>,
    reset_connections: bool,
    announced: bool,
    watched: WatchState,
    /// True if a failure to restore the address has already been reported.
    restore_failure_reported: bool,
    /// `None` if the address is permanent.
    lease: Option<Lease>,
    /// The time of the last check.
    checked_at: Instant,
    /// True if the address is missing because its lifetime has expired.
    has_expired: bool,
    /// True if the node has had no address of its own in the subnet since the acquisition. An own
    /// address that is only missing during a restart of the network therefore causes no route.
    needs_subnet_route: bool,
    /// True if this IPv6 address was restored before the node's own address in its subnet. The
    /// kernel removes both when the interface goes down, and restores neither.
    has_substitute_route: bool,
}

/// Maps each address to its module, for the threads that detect address conflicts.
type Owners = Arc<Mutex<BTreeMap<IpAddr, String>>>;

/// The observed state of the network. It is shared with the manager's callers, so that reading it
/// never waits for the worker.
#[derive(Default)]
pub(super) struct Observations {
    pub(super) holders: Arc<HolderTable>,
    local_addresses: Mutex<BTreeMap<IpAddr, Address>>,
    /// Receives the addresses that have appeared without being held by a module.
    pub(super) new_addresses: OnceLock<SyncSender<IpAddr>>,
}

impl Observations {
    /// Locks the addresses that the last check found on interfaces other than loopback.
    pub(super) fn lock_local_addresses(&self) -> MutexGuard<'_, BTreeMap<IpAddr, Address>> {
        self.local_addresses
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    fn update_local_addresses(&self, snapshot: &Snapshot, held: &[HeldAddress]) {
        let mut found = BTreeMap::new();
        for assigned in &snapshot.addresses {
            let interface = snapshot
                .interfaces
                .iter()
                .find(|interface| interface.index == assigned.index && !interface.loopback);
            if let Some(interface) = interface {
                let address = Address {
                    ip: assigned.ip,
                    prefix: assigned.prefix,
                    interface: interface.name.clone(),
                };
                found.insert(assigned.ip, address);
            }
        }
        let mut known = self.lock_local_addresses();
        if let Some(sender) = self.new_addresses.get() {
            for ip in found.keys().filter(|&ip| !known.contains_key(ip)) {
                if held.iter().all(|entry| entry.address.ip != *ip) {
                    // The receiver also polls, so a full queue only delays it.
                    let _ = sender.try_send(*ip);
                }
            }
        }
        *known = found;
    }
}

pub(super) struct Worker {
    netlink: Netlink,
    record: PathBuf,
    events: SyncSender<Event>,
    entries: Vec<HeldAddress>,
    /// The announcers by interface index.
    announcers: BTreeMap<u32, Announcer>,
    owners: Owners,
    observations: Arc<Observations>,
    renewer: Renewer,
}

/// A desired address and the interface chosen for it.
pub(super) struct Placement {
    pub(super) desired: DesiredAddress,
    pub(super) interface: Interface,
}

impl HeldAddress {
    fn add_options(&self) -> AddOptions<'_> {
        AddOptions {
            is_leased: self.lease.is_some(),
            needs_subnet_route: self.needs_subnet_route,
            label: self.label.as_deref(),
        }
    }

    fn add(&self, netlink: &Netlink, index: u32, snapshot: &Snapshot) -> Result<(), Errno> {
        self.address
            .add_to_interface(netlink, index, snapshot, self.add_options())
    }

    /// Adds or removes the route without which the node cannot reply to the clients.
    fn set_substitute_route(
        &mut self,
        netlink: &Netlink,
        index: u32,
        is_needed: bool,
    ) -> Result<(), Errno> {
        if is_needed || self.has_substitute_route {
            let (ip, prefix) = (self.address.ip, self.address.prefix);
            set_substitute_route(netlink, ip, prefix, is_needed.then_some(index))?;
            self.has_substitute_route = is_needed;
        }
        Ok(())
    }

    /// Gives precedence to own addresses that were added after this one.
    fn yield_to_own_addresses(
        &mut self,
        netlink: &Netlink,
        snapshot: &Snapshot,
    ) -> Result<(), Errno> {
        let (ip, prefix) = (self.address.ip, self.address.prefix);
        let Some(index) = snapshot
            .interface_by_name(&self.address.interface)
            .filter(|interface| interface.up && snapshot.has_address(ip, interface.index))
            .map(|interface| interface.index)
        else {
            return Ok(());
        };
        if !is_foreign_subnet(ip, prefix, index, snapshot, &[]) {
            self.set_substitute_route(netlink, index, false)?;
        } else if self.has_substitute_route {
            // Another program may have removed it.
            self.set_substitute_route(netlink, index, true)?;
        }
        if self.needs_subnet_route {
            // A route that is still needed is added again, because the kernel removes it when the
            // interface goes down, however briefly.
            let is_needed = is_foreign_subnet(ip, prefix, index, snapshot, &[]);
            self.address.set_subnet_route(netlink, index, is_needed)?;
            self.needs_subnet_route = is_needed;
        }
        if precedes_own_addresses(ip, index, snapshot)
            && self.lease.as_ref().is_none_or(|lease| (lease.may_serve)())
        {
            self.address
                .move_to_end(netlink, index, self.add_options())?;
        }
        Ok(())
    }

    fn status(&self) -> AddressStatus {
        AddressStatus {
            module: self.module.clone(),
            ip: self.address.ip,
            prefix: self.address.prefix,
            interface: self.address.interface.clone(),
            announced: self.announced,
            lost: self.watched.lost,
        }
    }

    fn to_record(&self) -> RecordedAddress {
        let Address {
            ip,
            prefix,
            interface,
        } = self.address.clone();
        RecordedAddress {
            module: self.module.clone(),
            ip,
            prefix,
            interface,
        }
    }
}

impl Worker {
    pub(super) fn new(
        record: PathBuf,
        events: SyncSender<Event>,
        observations: Arc<Observations>,
    ) -> Result<Worker, VipError> {
        let netlink = Netlink::open().map_err(VipError::ListInterfaces)?;
        Ok(Worker {
            netlink,
            record,
            events,
            entries: Vec::new(),
            announcers: BTreeMap::new(),
            owners: Owners::default(),
            observations,
            renewer: Renewer::default(),
        })
    }

    /// Runs until all command senders are dropped. `wakeup` is an eventfd that is signalled after
    /// each command, and after the last sender is dropped.
    pub(super) fn run(mut self, commands: &Receiver<Command>, wakeup: &OwnedFd) {
        let mut watcher = Watcher::open();
        let mut next_check = Instant::now();
        let mut last_check = Instant::now();
        loop {
            match commands.try_recv() {
                Ok(command) => {
                    self.handle_command(command);
                    continue;
                }
                Err(TryRecvError::Disconnected) => return,
                Err(TryRecvError::Empty) => {}
            }
            if let Some(timeout) = next_check.checked_duration_since(Instant::now()) {
                if watcher
                    .wait(Some(wakeup.as_fd()), timeout)
                    .affects_virtual_ips()
                {
                    next_check = next_check.min(last_check + MIN_CHECK_GAP);
                }
                // This resets the eventfd, and fails only if it was not signalled.
                let _ = rustix::io::read(wakeup, &mut [0_u8; 8]);
                continue;
            }
            let recheck_at = self.check_addresses();
            last_check = Instant::now();
            next_check = recheck_at
                .unwrap_or(last_check + CHECK_INTERVAL)
                .min(last_check + CHECK_INTERVAL);
        }
    }

    fn handle_command(&mut self, command: Command) {
        // The command is executed even if the requester no longer waits for the reply.
        match command {
            Command::Acquire {
                module,
                desired,
                lease,
                reply,
            } => drop(reply.send(self.acquire_addresses(&module, desired, lease))),
            Command::Place {
                module,
                desired,
                reply,
            } => {
                let placements = Snapshot::read_from(&self.netlink)
                    .map_err(VipError::ListInterfaces)
                    .and_then(|snapshot| self.choose_interfaces(&module, desired, &snapshot));
                drop(reply.send(placements))
            }
            Command::Release {
                module,
                may_reset,
                reply,
            } => drop(reply.send(self.release_addresses(&module, may_reset))),
            Command::RemoveStray { address, reply } => {
                drop(reply.send(self.remove_stray_address(&address)))
            }
            Command::List { reply } => {
                drop(reply.send(self.entries.iter().map(HeldAddress::status).collect()))
            }
        }
    }

    fn acquire_addresses(
        &mut self,
        module: &str,
        desired: Vec<DesiredAddress>,
        lease: Option<Lease>,
    ) -> Result<Vec<AddressStatus>, VipError> {
        let snapshot = Snapshot::read_from(&self.netlink).map_err(VipError::ListInterfaces)?;
        let placements = self.choose_interfaces(module, desired, &snapshot)?;
        let before: Vec<IpAddr> = self.entries.iter().map(|entry| entry.address.ip).collect();
        let new_ips: Vec<IpAddr> = placements
            .iter()
            .map(|placement| placement.desired.ip)
            .filter(|ip| !before.contains(ip))
            .collect();
        for placement in &placements {
            self.track_address(module, placement);
            let (ip, index) = (placement.desired.ip, placement.interface.index);
            if let Some(entry) = self.entries.iter_mut().find(|entry| entry.address.ip == ip) {
                entry.needs_subnet_route = placement.desired.interface.is_some()
                    && is_foreign_subnet(ip, entry.address.prefix, index, &snapshot, &new_ips);
                // The kernel would apply the lifetime of an IPv6 address to its prefix route, which
                // other addresses may share.
                let is_leasable = ip.is_ipv4() || !entry.needs_subnet_route;
                entry.lease = lease
                    .clone()
                    .filter(|lease| is_leasable && lease.ips.contains(&ip));
            }
        }
        let outcome =
            match self.open_sockets_and_probe_for_conflicts(&placements, &snapshot, &new_ips) {
                Ok(()) => self.add_and_announce(&placements, &snapshot),
                Err(err) => Err(err),
            };
        if let Err(err) = outcome {
            self.roll_back_acquisition(&new_ips);
            return Err(err);
        }
        let is_requested = |entry: &&HeldAddress| {
            placements
                .iter()
                .any(|placement| placement.desired.ip == entry.address.ip)
        };
        // Otherwise the addresses would appear to be missing until the next check.
        for entry in self.entries.iter().filter(is_requested) {
            let address = entry.address.clone();
            self.observations
                .lock_local_addresses()
                .insert(address.ip, address);
        }
        let held: Vec<AddressStatus> = self
            .entries
            .iter()
            .filter(is_requested)
            .map(HeldAddress::status)
            .collect();
        held.iter()
            .filter(|held| new_ips.contains(&held.ip))
            .for_each(|held| self.emit_event(Event::Acquired(held.clone())));
        Ok(held)
    }

    /// Chooses an interface for each address, without changing anything. Fails if any address
    /// cannot be placed.
    fn choose_interfaces(
        &self,
        module: &str,
        desired: Vec<DesiredAddress>,
        snapshot: &Snapshot,
    ) -> Result<Vec<Placement>, VipError> {
        let mut virtual_ips: Vec<IpAddr> =
            self.entries.iter().map(|entry| entry.address.ip).collect();
        virtual_ips.extend(desired.iter().map(|desired| desired.ip));
        let placement = |desired: DesiredAddress| {
            let ip = desired.ip;
            let existing = self.entries.iter().find(|entry| entry.address.ip == ip);
            if let Some(other) = existing.filter(|entry| entry.module != module) {
                return Err(VipError::InUse {
                    ip,
                    module: other.module.clone(),
                });
            }
            let named = existing
                .map(|entry| entry.address.interface.as_str())
                .or(desired.interface.as_deref());
            let interface = snapshot
                .select_interface(ip, named, &virtual_ips)
                .map_err(|err| VipError::NoInterface { ip, err })?
                .clone();
            Ok(Placement { desired, interface })
        };
        desired.into_iter().map(placement).collect()
    }

    fn track_address(&mut self, module: &str, placement: &Placement) {
        let Placement { desired, interface } = placement;
        let watched = WatchState {
            on_loss: desired.on_loss,
            lost: None,
            last_attempt: None,
        };
        let entry = HeldAddress {
            module: module.to_owned(),
            address: Address {
                ip: desired.ip,
                prefix: desired.prefix,
                interface: interface.name.clone(),
            },
            label: desired.label.clone(),
            reset_connections: desired.reset_connections,
            announced: interface.mac.is_some(),
            watched,
            restore_failure_reported: false,
            lease: None,
            checked_at: Instant::now(),
            has_expired: false,
            needs_subnet_route: false,
            has_substitute_route: false,
        };
        match self
            .entries
            .iter_mut()
            .find(|existing| existing.address.ip == desired.ip)
        {
            Some(existing) => {
                // Keep the existing interface and prefix, because they describe the address and its
                // route as they were added.
                let address = existing.address.clone();
                *existing = HeldAddress {
                    address,
                    has_substitute_route: existing.has_substitute_route,
                    ..entry
                };
            }
            None => self.entries.push(entry),
        }
        self.owners
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .insert(desired.ip, module.to_owned());
    }

    /// Performs the steps of an acquisition that leave nothing behind on failure: opens the sockets
    /// and writes the record of held addresses. Also probes for other holders of the new addresses;
    /// conflicts are only reported.
    fn open_sockets_and_probe_for_conflicts(
        &mut self,
        placements: &[Placement],
        snapshot: &Snapshot,
        new_ips: &[IpAddr],
    ) -> Result<(), VipError> {
        for placement in placements {
            self.ensure_announcer(&placement.interface, snapshot)
                .map_err(|err| VipError::Announce {
                    interface: placement.interface.name.clone(),
                    err,
                })?;
        }
        for placement in placements
            .iter()
            .filter(|placement| new_ips.contains(&placement.desired.ip))
        {
            if let Some(announcer) = self.announcers.get(&placement.interface.index) {
                announcer.probe_address(placement.desired.ip);
            }
        }
        self.save_held_addresses();
        let deadline = Instant::now() + PROBE_TIMEOUT;
        for (index, announcer) in &self.announcers {
            let probed = placements.iter().filter(|placement| {
                placement.interface.index == *index && new_ips.contains(&placement.desired.ip)
            });
            let probed: Vec<IpAddr> = probed.map(|placement| placement.desired.ip).collect();
            if !probed.is_empty() {
                announcer.wait_for_conflicts(&probed, deadline);
            }
        }
        Ok(())
    }

    fn add_and_announce(
        &mut self,
        placements: &[Placement],
        snapshot: &Snapshot,
    ) -> Result<(), VipError> {
        for placement in placements {
            let Some(entry) = self
                .entries
                .iter()
                .find(|entry| entry.address.ip == placement.desired.ip)
            else {
                continue;
            };
            let added = entry.add(&self.netlink, placement.interface.index, snapshot);
            added.map_err(|err| VipError::Address {
                operation: "add",
                ip: placement.desired.ip,
                interface: placement.interface.name.clone(),
                err,
            })?;
            if let Some(announcer) = self.announcers.get(&placement.interface.index) {
                announcer.announce(placement.desired.ip);
            }
        }
        Ok(())
    }

    /// Removes the addresses that a failed acquisition has added. Any that cannot be removed stay
    /// in the file that lists the held addresses.
    fn roll_back_acquisition(&mut self, new_ips: &[IpAddr]) {
        for ip in new_ips {
            let Some(position) = self
                .entries
                .iter()
                .position(|entry| entry.address.ip == *ip)
            else {
                continue;
            };
            match self.remove_from_interface(position) {
                Ok(()) => drop(self.untrack_address(position)),
                Err(err) => tracing::warn!("{err}"),
            }
        }
        self.drop_idle_announcers();
        self.save_held_addresses();
    }

    fn release_addresses(&mut self, module: &str, may_reset: bool) -> Result<(), VipError> {
        let mut failure = None;
        let addresses: Vec<IpAddr> = self
            .entries
            .iter()
            .filter(|entry| entry.module == module)
            .map(|entry| entry.address.ip)
            .collect();
        for ip in addresses {
            let Some(position) = self.entries.iter().position(|entry| entry.address.ip == ip)
            else {
                continue;
            };
            // Reset connections first, because the kernel cannot send a RST once the address is
            // gone.
            let must_reset = may_reset && self.entries[position].reset_connections;
            let reset = must_reset.then(|| tcp::reset_connections(ip, tcp::RESET_TIMEOUT));
            match self.remove_from_interface(position) {
                Ok(()) => {
                    let held = self.untrack_address(position).status();
                    self.emit_event(Event::Released { held, reset });
                }
                Err(err) => failure = Some(err),
            }
        }
        self.drop_idle_announcers();
        self.save_held_addresses();
        failure.map_or(Ok(()), Err)
    }

    /// Stops announcing an address and removes it, even if its interface has been renamed.
    fn remove_from_interface(&mut self, position: usize) -> Result<(), VipError> {
        let entry = &mut self.entries[position];
        let (ip, name) = (entry.address.ip, entry.address.interface.clone());
        self.announcers
            .values()
            .for_each(|announcer| announcer.withdraw_address(ip));
        let failed = |err| VipError::Address {
            operation: "remove",
            ip,
            interface: name.clone(),
            err,
        };
        let snapshot = Snapshot::read_from(&self.netlink).map_err(VipError::ListInterfaces)?;
        let holders = snapshot.list_interfaces_with_virtual_ip(ip, &name);
        // A failure must not keep the address on this node.
        if let Some(interface) = snapshot
            .interface_by_name(&name)
            .or(holders.first().copied())
            && let Err(err) = entry.set_substitute_route(&self.netlink, interface.index, false)
        {
            tracing::warn!("failed to remove the route to the subnet of {ip}: {err}");
        }
        entry
            .address
            .remove_from_all_interfaces(&self.netlink, &snapshot)
            .map(drop)
            .map_err(failed)
    }

    fn remove_stray_address(&self, address: &Address) -> Result<bool, VipError> {
        let ip = address.ip;
        if self.entries.iter().any(|entry| entry.address.ip == ip) {
            return Ok(false);
        }
        let snapshot = Snapshot::read_from(&self.netlink).map_err(VipError::ListInterfaces)?;
        let Some(interface) = snapshot
            .interface_by_name(&address.interface)
            .filter(|interface| snapshot.has_address(ip, interface.index))
        else {
            return Ok(false);
        };
        address
            .remove_from_interface(&self.netlink, interface.index)
            .map_err(|err| VipError::Address {
                operation: "remove",
                ip,
                interface: address.interface.clone(),
                err,
            })?;
        self.observations.lock_local_addresses().remove(&ip);
        Ok(true)
    }

    fn untrack_address(&mut self, position: usize) -> HeldAddress {
        let entry = self.entries.remove(position);
        self.owners
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .remove(&entry.address.ip);
        // Otherwise the address would appear to be left behind until the next check.
        self.observations
            .lock_local_addresses()
            .remove(&entry.address.ip);
        entry
    }

    fn drop_idle_announcers(&mut self) {
        self.announcers.retain(|_, announcer| !announcer.is_idle());
    }

    /// Writes the list of held addresses to disk, so that a restarted daemon can remove them. A
    /// failure is only logged, because a full disk must not prevent a takeover.
    fn save_held_addresses(&self) {
        if let Err(err) = desired::write_held_addresses_file(
            &self.record,
            self.entries.iter().map(HeldAddress::to_record).collect(),
        ) {
            tracing::warn!(
                "{err}. The virtual addresses keep working, but must be removed manually if the \
                 daemon crashes"
            );
        }
    }

    /// Ensures that an Ethernet interface has an announcer with up-to-date interface state.
    fn ensure_announcer(&mut self, interface: &Interface, snapshot: &Snapshot) -> io::Result<()> {
        let Some(mac) = interface.mac else {
            return Ok(());
        };
        let link_local = snapshot.find_link_local_address(interface.index);
        if let Some(existing) = self.announcers.get(&interface.index) {
            existing.update_interface_addresses(mac, snapshot.list_mac_addresses(), link_local);
            return Ok(());
        }
        let (events, owners, name) = (
            self.events.clone(),
            self.owners.clone(),
            interface.name.clone(),
        );
        let on_conflict = move |conflict: AddressConflict| {
            let module = owners
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .get(&conflict.ip)
                .cloned();
            if let Some(module) = module {
                let AddressConflict { ip, mac, announced } = conflict;
                send_event(
                    &events,
                    Event::ConflictDetected {
                        module,
                        ip,
                        interface: name.clone(),
                        mac,
                        held: announced,
                    },
                );
            }
        };
        let announcer = Announcer::open(
            interface,
            snapshot.list_mac_addresses(),
            link_local,
            self.observations.holders.clone(),
            Box::new(on_conflict),
        )?;
        self.announcers.insert(interface.index, announcer);
        Ok(())
    }

    /// Records the kernel's addresses and compares the held addresses with them. Returns the time
    /// of the next check if one is needed early.
    fn check_addresses(&mut self) -> Option<Instant> {
        self.renew_leases();
        let snapshot = match Snapshot::read_from(&self.netlink) {
            Ok(snapshot) => snapshot,
            Err(err) => {
                tracing::warn!("failed to query this node's interfaces: {err}");
                return None;
            }
        };
        self.observations
            .update_local_addresses(&snapshot, &self.entries);
        self.announcers.retain(|index, _| {
            snapshot
                .interfaces
                .iter()
                .any(|interface| interface.index == *index)
        });
        for interface in &snapshot.interfaces {
            if self.announcers.contains_key(&interface.index) {
                // This cannot fail, because the announcer is already open.
                let _ = self.ensure_announcer(interface, &snapshot);
            }
        }
        let mut recheck_at: Option<Instant> = None;
        for position in 0..self.entries.len() {
            let next = self.check_address(position, &snapshot);
            recheck_at = [recheck_at, next].into_iter().flatten().min();
        }
        for entry in &mut self.entries {
            if let Err(err) = entry.yield_to_own_addresses(&self.netlink, &snapshot) {
                let ip = entry.address.ip;
                tracing::warn!("failed to adapt {ip} to this node's own addresses: {err}");
            }
        }
        recheck_at
    }

    fn renew_leases(&mut self) {
        let leased = self.entries.iter().filter(|entry| entry.lease.is_some());
        let ips: Vec<IpAddr> = leased.map(|entry| entry.address.ip).collect();
        if let Err(err) = self.renewer.renew(&ips, RENEWAL_THRESHOLD_SECS) {
            tracing::warn!("failed to renew the lifetime of the virtual addresses: {err}");
        }
    }

    fn check_address(&mut self, position: usize, snapshot: &Snapshot) -> Option<Instant> {
        let now = Instant::now();
        let entry = &mut self.entries[position];
        let observed =
            find_address_loss_reason(snapshot, entry.address.ip, &entry.address.interface);
        // The cause is remembered, because the loss may be reported only by a later check.
        let may_have_expired = entry.lease.is_some() && can_lease_expire_in(now - entry.checked_at);
        entry.has_expired =
            observed == Some(LossReason::Deleted) && (entry.has_expired || may_have_expired);
        entry.checked_at = now;
        let decision = decide_reaction_to_address_loss_or_return(&entry.watched, observed, now);
        // The holder of the lease removes the address when this node may no longer serve. That is
        // not a loss, and announcing the address again would divert the clients of its new owner.
        if (decision.restore || decision.lost == Some(LossReason::Deleted))
            && entry
                .lease
                .as_ref()
                .is_some_and(|lease| !(lease.may_serve)())
        {
            return Some(Instant::now() + RESTORE_INTERVAL);
        }
        if let Some(reason) = decision.lost {
            entry.watched.lost = Some(if entry.has_expired {
                LossReason::Expired
            } else {
                reason
            });
            let held = entry.status();
            self.emit_event(Event::Lost(held));
        }
        if !decision.restore {
            return decision.recheck_at;
        }
        self.entries[position].watched.last_attempt = Some(now);
        match self.restore_address(position, snapshot) {
            Ok(()) => {
                let entry = &mut self.entries[position];
                (entry.watched.lost, entry.restore_failure_reported) = (None, false);
                let held = entry.status();
                self.emit_event(Event::Restored(held));
                None
            }
            Err(err) => {
                let entry = &mut self.entries[position];
                let held = entry.status();
                if !std::mem::replace(&mut entry.restore_failure_reported, true) {
                    self.emit_event(Event::RestoreFailed {
                        held,
                        err: Arc::new(err),
                    });
                }
                Some(now + RESTORE_INTERVAL)
            }
        }
    }

    fn restore_address(
        &mut self,
        position: usize,
        snapshot: &Snapshot,
    ) -> Result<(), RestoreError> {
        let address = self.entries[position].address.clone();
        let Some(interface) = snapshot.interface_by_name(&address.interface) else {
            return Ok(());
        };
        self.ensure_announcer(interface, snapshot)
            .map_err(RestoreError::Announce)?;
        let entry = &mut self.entries[position];
        entry.add(&self.netlink, interface.index, snapshot)?;
        let lacks_route = address.ip.is_ipv6()
            && !entry.needs_subnet_route
            && is_foreign_subnet(address.ip, address.prefix, interface.index, snapshot, &[]);
        entry.set_substitute_route(&self.netlink, interface.index, lacks_route)?;
        if let Some(announcer) = self.announcers.get(&interface.index) {
            announcer.announce(address.ip);
        }
        Ok(())
    }

    fn emit_event(&self, event: Event) {
        send_event(&self.events, event);
    }
}

/// Returns true if a leased address can expire between two checks that are `gap` apart. Each check
/// leaves it with more than [`RENEWAL_THRESHOLD_SECS`].
fn can_lease_expire_in(gap: Duration) -> bool {
    gap.as_secs() >= u64::from(RENEWAL_THRESHOLD_SECS)
}

/// Sends an event without blocking, because a hung listener must not delay a takeover.
fn send_event(events: &SyncSender<Event>, event: Event) {
    if let Err(err) = events.try_send(event) {
        tracing::warn!(
            "dropped a virtual address event (such as a conflict or a lost address), because it \
             could not be queued for the daemon: {err}"
        );
    }
}

/// The minimum time between two attempts to restore an address, so that a process that keeps
/// deleting it cannot cause a busy loop.
pub(super) const RESTORE_INTERVAL: Duration = Duration::from_secs(1);

/// The state of a watched address.
#[derive(Clone, Debug)]
pub(super) struct WatchState {
    pub(super) on_loss: LossPolicy,
    pub(super) lost: Option<LossReason>,
    /// The time of the last attempt to restore the address.
    pub(super) last_attempt: Option<Instant>,
}

/// The actions to take for a watched address, in field order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Decision {
    /// Report that the address is lost, for this reason.
    pub(super) lost: Option<LossReason>,
    /// Restore the address, then announce it and report that.
    pub(super) restore: bool,
    /// Restoring is rate-limited; check again at this time.
    pub(super) recheck_at: Option<Instant>,
}

/// Returns the reason why `ip` is not usable on interface `name`, or `None` if it is.
pub(super) fn find_address_loss_reason(
    snapshot: &Snapshot,
    ip: IpAddr,
    name: &str,
) -> Option<LossReason> {
    match snapshot.interface_by_name(name) {
        None => Some(LossReason::InterfaceGone),
        // Checked before the address itself, because the kernel removes the IPv6 addresses of an
        // interface that goes down.
        Some(interface) if !interface.up => Some(LossReason::InterfaceDown),
        Some(interface) if !interface.carrier => Some(LossReason::NoCarrier),
        Some(interface) if !snapshot.has_address(ip, interface.index) => Some(LossReason::Deleted),
        Some(_) => None,
    }
}

/// Decides how to handle a watched address. `observed` is the current result of
/// [`find_address_loss_reason`].
pub(super) fn decide_reaction_to_address_loss_or_return(
    watched: &WatchState,
    observed: Option<LossReason>,
    now: Instant,
) -> Decision {
    let lost = observed.filter(|_| watched.lost.is_none());
    let should_restore = match observed {
        Some(LossReason::Deleted) => true,
        Some(_) => false, // the interface is not usable
        None => watched.lost.is_some(),
    };
    if watched.on_loss == LossPolicy::Fail || !should_restore {
        return Decision {
            lost,
            ..Decision::default()
        };
    }
    match watched
        .last_attempt
        .map(|last_attempt| last_attempt + RESTORE_INTERVAL)
        .filter(|next| *next > now)
    {
        Some(next) => Decision {
            lost,
            restore: false,
            recheck_at: Some(next),
        },
        None => Decision {
            lost,
            restore: true,
            recheck_at: None,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::{AssignedAddress, Interface};

    fn build_watch_state(on_loss: LossPolicy, lost: Option<LossReason>) -> WatchState {
        WatchState {
            on_loss,
            lost,
            last_attempt: None,
        }
    }

    const NOTHING: Decision = Decision {
        lost: None,
        restore: false,
        recheck_at: None,
    };

    #[test]
    fn lost_address_is_handled_according_to_loss_policy() {
        let now = Instant::now();
        let (deleted, down) = (Some(LossReason::Deleted), Some(LossReason::InterfaceDown));
        for (on_loss, lost, observed, decision) in [
            (LossPolicy::Restore, None, None, NOTHING),
            (
                LossPolicy::Restore,
                None,
                deleted,
                Decision {
                    lost: deleted,
                    restore: true,
                    recheck_at: None,
                },
            ),
            (
                LossPolicy::Restore,
                None,
                down,
                Decision {
                    lost: down,
                    ..NOTHING
                },
            ),
            (LossPolicy::Restore, down, down, NOTHING),
            (
                LossPolicy::Restore,
                down,
                Some(LossReason::InterfaceGone),
                NOTHING,
            ),
            (
                LossPolicy::Restore,
                down,
                deleted,
                Decision {
                    restore: true,
                    ..NOTHING
                },
            ),
            (
                LossPolicy::Restore,
                down,
                None,
                Decision {
                    restore: true,
                    ..NOTHING
                },
            ),
            (LossPolicy::Fail, None, None, NOTHING),
            (
                LossPolicy::Fail,
                None,
                deleted,
                Decision {
                    lost: deleted,
                    ..NOTHING
                },
            ),
            (LossPolicy::Fail, deleted, deleted, NOTHING),
            (LossPolicy::Fail, down, None, NOTHING),
        ] {
            assert_eq!(
                decide_reaction_to_address_loss_or_return(
                    &build_watch_state(on_loss, lost),
                    observed,
                    now
                ),
                decision,
                "{on_loss:?} {lost:?} {observed:?}"
            );
        }
    }

    #[test]
    fn missing_address_counts_as_expired_only_after_missed_checks() {
        assert!(!can_lease_expire_in(CHECK_INTERVAL * 2));
        let lifetime = Duration::from_secs(u64::from(crate::lease::LIFETIME_SECS));
        assert!(can_lease_expire_in(lifetime - CHECK_INTERVAL));
    }

    #[test]
    fn repeated_restores_are_rate_limited() {
        let now = Instant::now();
        let mut one = build_watch_state(LossPolicy::Restore, None);
        one.last_attempt = Some(now);
        let later = decide_reaction_to_address_loss_or_return(
            &one,
            Some(LossReason::Deleted),
            now + Duration::from_millis(10),
        );
        assert_eq!(
            later,
            Decision {
                lost: Some(LossReason::Deleted),
                restore: false,
                recheck_at: Some(now + RESTORE_INTERVAL)
            }
        );
        one.lost = later.lost;
        assert!(
            decide_reaction_to_address_loss_or_return(
                &one,
                Some(LossReason::Deleted),
                now + RESTORE_INTERVAL
            )
            .restore
        );
    }

    #[test]
    fn loss_reason_reflects_the_interface_state() {
        let ip: IpAddr = "10.0.0.100".parse().unwrap();
        let eth0 = Interface {
            name: "eth0".into(),
            index: 2,
            mac: None,
            up: true,
            carrier: true,
            loopback: false,
            mtu: 1500,
        };
        let assigned = AssignedAddress {
            ip,
            prefix: 24,
            index: 2,
            secondary: true,
            usable: true,
            deprecated: false,
            broadcast: None,
        };
        let mut node = Snapshot {
            interfaces: vec![eth0],
            addresses: vec![assigned],
        };
        assert_eq!(find_address_loss_reason(&node, ip, "eth0"), None);
        assert_eq!(
            find_address_loss_reason(&node, ip, "eth1"),
            Some(LossReason::InterfaceGone)
        );
        node.addresses[0].index = 3;
        assert_eq!(
            find_address_loss_reason(&node, ip, "eth0"),
            Some(LossReason::Deleted),
            "an address on another interface counts as deleted"
        );
        node.interfaces[0].carrier = false;
        assert_eq!(
            find_address_loss_reason(&node, ip, "eth0"),
            Some(LossReason::NoCarrier)
        );
        node.interfaces[0].up = false;
        assert_eq!(
            find_address_loss_reason(&node, ip, "eth0"),
            Some(LossReason::InterfaceDown)
        );
    }
}
