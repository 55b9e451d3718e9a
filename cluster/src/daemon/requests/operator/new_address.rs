//! Keeps a module from taking an address that another host is using.

use cluster_config::Module;
use std::io;
use std::net::IpAddr;
use std::time::Duration;
use vip::host::Snapshot;
use vip::probe::is_any_answered;

/// The time for which another host's answer is awaited.
const PROBE_TIME: Duration = Duration::from_millis(400);

/// The reason why a module must not take a new virtual IP.
#[derive(Debug, thiserror::Error)]
pub(super) enum AddressRefusal {
    #[error("another host answers for the virtual IP {0}")]
    InUse(IpAddr),
    #[error("it is unknown whether another host uses the virtual IP {0}: {1}")]
    Unknown(IpAddr, io::Error),
}

impl AddressRefusal {
    /// Returns the next step for the operator.
    pub fn hint(&self) -> &'static str {
        match self {
            AddressRefusal::InUse(_) => {
                "choose an unused address, or first remove this one from that host"
            }
            AddressRefusal::Unknown(..) => "check the interface, and try again",
        }
    }
}

/// Probes for those virtual IPs of `module` that `is_new` accepts.
pub(super) fn require_unused_addresses(
    module: &Module,
    is_new: impl Fn(IpAddr) -> bool,
) -> Result<(), AddressRefusal> {
    let on_interfaces = module.virtual_ips.iter().filter(|ip| ip.script.is_none());
    for virtual_ip in on_interfaces.filter(|ip| is_new(ip.address)) {
        let ip = virtual_ip.address;
        match is_answered(ip, virtual_ip.interface.as_deref()) {
            Ok(false) => {}
            Ok(true) => return Err(AddressRefusal::InUse(ip)),
            Err(err) => return Err(AddressRefusal::Unknown(ip, err)),
        }
    }
    Ok(())
}

fn is_answered(ip: IpAddr, interface: Option<&str>) -> io::Result<bool> {
    let host = Snapshot::read()?;
    match host.select_interface(ip, interface, &[]) {
        Ok(interface) => is_any_answered(&[(ip, interface)], &host, PROBE_TIME),
        // The check of the configuration reports that, and the address cannot be added.
        Err(_) => Ok(false),
    }
}
