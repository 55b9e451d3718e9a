//! Tests whether the kernel would let this process add and announce an address.

use super::VipError;
use super::worker::Placement;
use crate::announce::Announcer;
use crate::host::address::{AddOptions, put_virtual_address};
use crate::host::netlink::{Netlink, ignore_errno};
use crate::host::subnet::host_prefix_len;
use rustix::io::Errno;
use std::sync::Arc;

/// An index that no interface has. The kernel checks the privileges of a request, and then its
/// form, before it looks the interface up.
const ABSENT_INTERFACE: u32 = i32::MAX.unsigned_abs();

pub(super) fn rehearse(placement: &Placement) -> Result<(), VipError> {
    let Placement { desired, interface } = placement;
    let ip = desired.ip;
    let name = &interface.name;

    if interface.mac.is_some() {
        Announcer::open(interface, Vec::new(), None, Arc::default(), Box::new(drop)).map_err(
            |err| VipError::Announce {
                interface: name.clone(),
                err,
            },
        )?;
    }

    let setting = format!("/proc/sys/net/ipv6/conf/{name}/disable_ipv6");
    if ip.is_ipv6() && !std::fs::read(setting).is_ok_and(|value| value == b"0\n") {
        return Err(VipError::Ipv6Disabled {
            ip,
            interface: name.clone(),
        });
    }

    let options = AddOptions {
        label: desired.label.as_deref(),
        ..AddOptions::default()
    };
    let added = Netlink::open().and_then(|netlink| {
        put_virtual_address(&netlink, ip, host_prefix_len(ip), ABSENT_INTERFACE, options)
    });
    ignore_errno(Errno::NODEV, added).map_err(|err| VipError::Address {
        operation: "add",
        ip,
        interface: name.clone(),
        err,
    })
}
