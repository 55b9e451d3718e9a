//! Acquires, announces, monitors and releases the virtual addresses of this node's modules.
//!
//! All calls block and are meant for ordinary threads. A worker thread does the work, and a
//! separate thread delivers events, so that an event handler may call the manager. An address is
//! recorded in a file before it is added, which lets [`Manager::clean_stale_addresses`] remove the
//! addresses that a dead daemon left behind.

mod desired;
mod rehearsal;

mod worker;

pub use crate::host::tcp::ResetError;
#[doc(hidden)] // Public only for the fuzz targets.
pub use desired::read_held_addresses_file;
pub use desired::{
    AddressStatus, DesiredAddress, InvalidAddressReason, LossPolicy, LossReason, RecordError,
};

use crate::host::netlink::Netlink;
use crate::host::{Address, FindError, Snapshot};
use crate::lease::Lease;
use pnet_base::MacAddr;
use rustix::event::{EventfdFlags, eventfd};
use rustix::io::Errno;
use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use worker::{Command, Observations, Worker};

/// How long a takeover waits for a reply when it probes whether another host has the addresses.
pub const PROBE_TIMEOUT: Duration = Duration::from_millis(10);
/// The capacity of the event queue. If the handler is too slow, further events are dropped and a
/// message is logged.
const EVENT_QUEUE_CAPACITY: usize = 1024;

/// An event concerning a virtual address.
#[derive(Clone, Debug)]
pub enum Event {
    /// The address was added to its interface and announced.
    Acquired(AddressStatus),
    /// The address was removed.
    Released {
        held: AddressStatus,
        /// The number of TCP connections that were reset, or the reason why that failed. `None` if
        /// no reset was requested.
        reset: Option<Result<usize, ResetError>>,
    },
    /// Another host claims the address. This is repeated once a minute while the conflict lasts.
    ConflictDetected {
        /// The local module that owns the address.
        module: String,
        /// The virtual address.
        ip: IpAddr,
        /// The interface on which the conflict was detected.
        interface: String,
        /// The MAC address of the other host.
        mac: MacAddr,
        /// False if the conflict was detected before this node acquired the address.
        held: bool,
    },
    /// The address has disappeared from its interface. With [`LossPolicy::Restore`], it will be
    /// added again.
    Lost(AddressStatus),
    /// The address was added again and announced.
    Restored(AddressStatus),
    /// The address could not be restored. The attempt will be repeated.
    RestoreFailed {
        /// The address to restore.
        held: AddressStatus,
        /// The cause of the failure.
        err: Arc<RestoreError>,
    },
}

/// The reason why a lost address could not be restored.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The packet socket could not be opened.
    #[error(
        "cannot open a packet socket to announce the address: {0}{hint}",
        hint = packet_socket_hint(.0)
    )]
    Announce(#[source] io::Error),
    /// The address could not be added to its interface.
    #[error("the kernel rejected the address or its route: {0}")]
    Add(#[from] Errno),
}

/// An error from the address manager.
#[derive(Debug, thiserror::Error)]
pub enum VipError {
    /// The address is not valid as a virtual address.
    #[error("{address} cannot be a virtual address: {reason}")]
    InvalidAddress {
        /// The address as it was specified.
        address: String,
        /// The problem and how to correct it.
        reason: InvalidAddressReason,
    },
    #[error("cannot choose an interface for {ip}: {err}")]
    NoInterface {
        /// The virtual address.
        ip: IpAddr,
        /// The reason why no interface could be selected.
        #[source]
        err: FindError,
    },
    /// Another module on this node holds the address.
    #[error(
        "{ip} already belongs to module {module} on this node; stop that module, or choose \
         another address"
    )]
    InUse {
        /// The virtual address.
        ip: IpAddr,
        /// The module that holds it.
        module: String,
    },
    /// The packet socket could not be opened.
    #[error(
        "cannot open a packet socket on {interface} to announce the virtual IP: {err}{}",
        packet_socket_hint(.err)
    )]
    Announce {
        /// The name of the interface.
        interface: String,
        /// The error from the kernel.
        #[source]
        err: io::Error,
    },
    /// Adding or removing the address failed.
    #[error("cannot {operation} {ip} on {interface}: {err}")]
    Address {
        /// The operation that failed: `add` or `remove`.
        operation: &'static str,
        /// The virtual address.
        ip: IpAddr,
        /// The name of the interface.
        interface: String,
        /// The error from the kernel.
        #[source]
        err: Errno,
    },
    /// Only a rehearsal reports this. The kernel reports it as a lack of permission.
    #[error("cannot add {ip}: IPv6 is disabled on {interface}")]
    Ipv6Disabled {
        /// The virtual address.
        ip: IpAddr,
        /// The name of the interface.
        interface: String,
    },
    /// The interfaces could not be listed.
    #[error("failed to list this node's interfaces: {0}")]
    ListInterfaces(#[source] Errno),
    /// The file that records the held addresses could not be read.
    #[error(
        "failed to read {path}, which lists this node's virtual addresses: {err}; if the file is \
         damaged, remove any leftover virtual addresses with `ip address del`, then delete the \
         file"
    )]
    ReadRecord {
        /// The path of the file.
        path: PathBuf,
        /// The cause of the failure.
        #[source]
        err: RecordError,
    },
    /// The file that records the held addresses could not be written.
    #[error("failed to write {path}, which lists this node's virtual addresses: {err}")]
    WriteRecord {
        /// The path of the file.
        path: PathBuf,
        /// The error from the kernel.
        #[source]
        err: io::Error,
    },
    /// A thread could not be started.
    #[error("failed to start the thread that manages the virtual addresses: {0}")]
    StartThread(#[source] io::Error),
    /// The worker thread has exited.
    #[error("the thread that manages the virtual addresses has exited; restart the daemon")]
    WorkerExited,
}

/// Returns the hint to append to an error from opening a packet socket. It is empty unless
/// permission was denied (`EPERM` or `EACCES`).
fn packet_socket_hint(err: &io::Error) -> &'static str {
    match err.kind() {
        io::ErrorKind::PermissionDenied => "; run the daemon as root or with CAP_NET_RAW",
        _ => "",
    }
}

/// The manager of this node's virtual addresses; see the module documentation.
///
/// Dropping it leaves the addresses in place, but no longer announces or monitors them. Call
/// [`Manager::release_addresses`] first, or [`Manager::clean_stale_addresses`] in the next daemon.
pub struct Manager {
    commands: mpsc::Sender<Command>,
    /// The eventfd that makes the worker read `commands`.
    wakeup: Arc<OwnedFd>,
    worker: Option<JoinHandle<()>>,
    observations: Arc<Observations>,
}

impl Manager {
    /// Starts a manager in the network namespace of the calling thread.
    ///
    /// `record` is the file that lists the held addresses. Each daemon needs its own, and its
    /// directory must exist. `report` is called for each event, in a separate thread.
    ///
    /// # Errors
    /// The threads or the rtnetlink socket cannot be created.
    pub fn new(
        record: &Path,
        report: impl Fn(Event) + Send + 'static,
    ) -> Result<Manager, VipError> {
        let (events, event_receiver) = mpsc::sync_channel(EVENT_QUEUE_CAPACITY);
        let (commands, command_receiver) = mpsc::channel();
        let wakeup = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)
            .map(Arc::new)
            .map_err(|err| VipError::StartThread(err.into()))?;
        let observations = Arc::new(Observations::default());
        let worker = Worker::new(record.to_owned(), events, observations.clone())?;
        // The event thread exits when the last event sender is dropped. The worker and its address
        // announcers hold the senders.
        std::thread::Builder::new()
            .name("vip-report".into())
            .spawn(move || event_receiver.into_iter().for_each(report))
            .map_err(VipError::StartThread)?;
        let worker_wakeup = wakeup.clone();
        let worker = std::thread::Builder::new()
            .name("vip".into())
            .spawn(move || worker.run(&command_receiver, &worker_wakeup))
            .map_err(VipError::StartThread)?;
        Ok(Manager {
            commands,
            wakeup,
            worker: Some(worker),
            observations,
        })
    }

    /// Acquires all of the addresses for `module`, or none. It first probes for other hosts that
    /// have them (for at most [`PROBE_TIMEOUT`], and only to report a conflict), then adds and
    /// announces each. The addresses are usable when this returns. Addresses that the module
    /// already holds are announced again.
    pub fn acquire_addresses(
        &self,
        module: &str,
        desired: &[DesiredAddress],
    ) -> Result<Vec<AddressStatus>, VipError> {
        self.acquire_addresses_with_lease(module, desired, None)
    }

    /// Like [`Manager::acquire_addresses`], but the addresses in `lease` get a finite lifetime. The
    /// manager renews it until they are released, if the holder of the lease does not.
    pub fn acquire_addresses_with_lease(
        &self,
        module: &str,
        desired: &[DesiredAddress],
        lease: Option<Lease>,
    ) -> Result<Vec<AddressStatus>, VipError> {
        desired::validate_addresses(module, desired)?;
        self.call_worker(|reply| Command::Acquire {
            module: module.to_owned(),
            desired: desired.to_vec(),
            lease,
            reply,
        })?
    }

    /// Performs the steps of [`Manager::acquire_addresses`] as far as they change nothing. No
    /// packet is sent.
    pub fn rehearse_acquisition(
        &self,
        module: &str,
        desired: &[DesiredAddress],
    ) -> Result<(), VipError> {
        desired::validate_addresses(module, desired)?;
        let placements = self.call_worker(|reply| Command::Place {
            module: module.to_owned(),
            desired: desired.to_vec(),
            reply,
        })??;

        // Closing a packet socket takes milliseconds, for which the worker must not be held up.
        placements.iter().try_for_each(rehearsal::rehearse)
    }

    /// Releases all addresses of `module`. If one cannot be removed, it remains held and the others
    /// are still released; the call can be repeated.
    pub fn release_addresses(&self, module: &str) -> Result<(), VipError> {
        self.call_worker(|reply| Command::Release {
            module: module.to_owned(),
            may_reset: true,
            reply,
        })?
    }

    /// Like [`Manager::release_addresses`], but resets no connection, so that each continues if its
    /// address is acquired again.
    pub fn release_addresses_without_reset(&self, module: &str) -> Result<(), VipError> {
        self.call_worker(|reply| Command::Release {
            module: module.to_owned(),
            may_reset: false,
            reply,
        })?
    }

    /// Returns all held addresses, including those that are currently lost.
    pub fn held_addresses(&self) -> Result<Vec<AddressStatus>, VipError> {
        self.call_worker(|reply| Command::List { reply })
    }

    /// Returns the MAC addresses of the other hosts that currently hold `ip`. The list is empty
    /// unless this node announces `ip`. This call does not wait for the worker.
    pub fn list_other_holders(&self, ip: IpAddr) -> Vec<MacAddr> {
        self.observations.holders.list_holders(ip, Instant::now())
    }

    /// Returns true if another host has claimed `ip` at or after `since`, while this node announced
    /// it. This call does not wait for the worker.
    pub fn is_claimed_since(&self, ip: IpAddr, since: Instant) -> bool {
        self.observations.holders.is_claimed_since(ip, since)
    }

    /// Returns the assignment of `ip` to an interface of this node other than loopback, regardless
    /// of which process added it, or `None` if the last check found none. This call does not wait
    /// for the worker.
    pub fn find_local_address(&self, ip: IpAddr) -> Option<Address> {
        self.observations.lock_local_addresses().get(&ip).cloned()
    }

    /// Calls `on_new` for each address that appears on an interface other than loopback without
    /// being held by a module. It runs in a separate thread. Only the first call has an effect.
    pub fn watch_new_addresses(&self, on_new: impl Fn(IpAddr) + Send + 'static) {
        let (sender, receiver) = mpsc::sync_channel::<IpAddr>(EVENT_QUEUE_CAPACITY);
        let _ = self.observations.new_addresses.set(sender);
        let spawned = std::thread::Builder::new()
            .name("vip-watch".into())
            .spawn(move || receiver.into_iter().for_each(on_new));
        if let Err(err) = spawned {
            tracing::warn!("failed to start the thread that reports new addresses: {err}");
        }
    }

    /// Removes an address that [`Manager::find_local_address`] has returned. Returns false, and
    /// does nothing, if it is already gone or a module holds it.
    pub fn remove_stray_address(&self, address: &Address) -> Result<bool, VipError> {
        self.call_worker(|reply| Command::RemoveStray {
            address: address.clone(),
            reply,
        })?
    }

    /// Removes the addresses that a dead daemon left on the interfaces, according to its record,
    /// and returns them. Call this before a daemon's first [`Manager::new`], because the kernel
    /// keeps responding for those addresses.
    pub fn clean_stale_addresses(record: &Path) -> Result<Vec<Address>, VipError> {
        Manager::clean_stale_addresses_except(record, &BTreeSet::new())
    }

    /// Like [`Manager::clean_stale_addresses`], but leaves the addresses of `modules`, which are
    /// still running and will acquire them again.
    ///
    /// # Errors
    /// The record cannot be read, or the kernel fails to remove an address.
    pub fn clean_stale_addresses_except(
        record: &Path,
        modules: &BTreeSet<String>,
    ) -> Result<Vec<Address>, VipError> {
        remove_stale_addresses(record, modules)
    }

    fn wake_worker(&self) {
        // This fails only if the counter is full, and the worker then wakes anyway.
        let _ = rustix::io::write(&self.wakeup, &1_u64.to_ne_bytes());
    }

    fn call_worker<T>(
        &self,
        command: impl FnOnce(mpsc::Sender<T>) -> Command,
    ) -> Result<T, VipError> {
        let (reply, response) = mpsc::channel();
        self.commands
            .send(command(reply))
            .map_err(|_| VipError::WorkerExited)?;
        self.wake_worker();
        response.recv().map_err(|_| VipError::WorkerExited)
    }
}

impl Drop for Manager {
    fn drop(&mut self) {
        let (closed, _) = mpsc::channel();
        self.commands = closed;
        self.wake_worker();
        if let Some(worker) = self.worker.take() {
            // A panic in the worker has already been printed to stderr.
            let _ = worker.join();
        }
    }
}

fn remove_stale_addresses(
    path: &Path,
    running_modules: &BTreeSet<String>,
) -> Result<Vec<Address>, VipError> {
    let recorded = desired::read_held_addresses_file(path)?;
    let (mut removed, mut retained, mut failure) = (Vec::new(), Vec::new(), None);
    if !recorded.is_empty() {
        let netlink = Netlink::open().map_err(VipError::ListInterfaces)?;
        let snapshot = Snapshot::read_from(&netlink).map_err(VipError::ListInterfaces)?;
        for entry in recorded {
            if running_modules.contains(&entry.module) {
                retained.push(entry);
                continue;
            }
            match entry
                .to_address()
                .remove_from_all_interfaces(&netlink, &snapshot)
            {
                Ok(true) => removed.push(entry.to_address()),
                Ok(false) => {}
                Err(err) => {
                    failure = Some(VipError::Address {
                        operation: "remove",
                        ip: entry.ip,
                        interface: entry.interface.clone(),
                        err,
                    });
                    retained.push(entry);
                }
            }
        }
    }
    if let Err(err) = desired::write_held_addresses_file(path, retained) {
        // Outdated entries in the record file are harmless: the next cleanup does not find those
        // addresses on any interface.
        tracing::warn!("{err}");
    }
    failure.map_or(Ok(removed), Err)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression test: every failure to open the packet socket was attributed to a missing
    /// capability.
    #[test]
    fn announce_error_mentions_capability_only_if_permission_is_denied() {
        for (errno, has_hint) in [
            (Errno::PERM, true),
            (Errno::ACCESS, true),
            (Errno::MFILE, false),
            (Errno::NODEV, false),
        ] {
            let acquire = VipError::Announce {
                interface: "eth0".into(),
                err: errno.into(),
            };
            let restore = RestoreError::Announce(errno.into());
            for message in [acquire.to_string(), restore.to_string()] {
                assert!(message.contains(&errno.to_string()), "{message}");
                assert_eq!(message.contains("CAP_NET_RAW"), has_hint, "{message}");
            }
        }
    }
}
