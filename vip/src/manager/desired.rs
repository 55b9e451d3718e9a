//! The desired and actual virtual addresses of a module, and their validation before any kernel
//! call.
//!
//! The addresses that a daemon has added to interfaces are recorded in a file, so that its
//! successor finds them after a crash. The record is written before an address is added and after
//! it is removed, so it always includes every address that the daemon has added.

use super::VipError;
use crate::host::Address;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::fs;
use std::io::{self, Write as _};
use std::net::{IpAddr, Ipv6Addr};
use std::path::{Path, PathBuf};
use std::str::FromStr;

/// The policy for an address that is lost because it was deleted or its interface went down.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LossPolicy {
    /// Restore the address as soon as possible and announce it again.
    #[default]
    Restore,
    /// Only report the loss, which is a failure of the module.
    Fail,
}

/// A virtual address that a module requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DesiredAddress {
    /// The IP address.
    pub ip: IpAddr,
    /// The prefix length of its network.
    pub prefix: u8,
    /// The interface, or `None` to use the one that has an address in the same network.
    pub interface: Option<String>,
    /// The label of an IPv4 address, such as `eth0:1`.
    pub label: Option<String>,
    /// The policy if the address is lost.
    pub on_loss: LossPolicy,
    /// Whether to reset the address's TCP connections when it is released, so that clients notice.
    pub reset_connections: bool,
}

/// The status of an address that this manager has added to an interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddressStatus {
    /// The module that owns the address.
    pub module: String,
    /// The IP address.
    pub ip: IpAddr,
    /// The prefix length of its network.
    pub prefix: u8,
    /// The name of the interface.
    pub interface: String,
    /// True if the address is announced to its neighbours. False on non-Ethernet interfaces.
    pub announced: bool,
    /// The reason why the address is currently lost, or `None` if it is present.
    pub lost: Option<LossReason>,
}

/// The reason why an address is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LossReason {
    /// Another process deleted the address.
    Deleted,
    /// The address reached the end of its lifetime, because no process renewed it.
    Expired,
    /// The interface is administratively down.
    InterfaceDown,
    /// The interface has no carrier.
    NoCarrier,
    InterfaceGone,
}

impl LossReason {
    /// Returns the stable reason code, as used in JSON.
    pub fn code(self) -> &'static str {
        match self {
            LossReason::Deleted => "address_deleted",
            LossReason::Expired => "address_expired",
            LossReason::InterfaceDown => "interface_down",
            LossReason::NoCarrier => "no_carrier",
            LossReason::InterfaceGone => "interface_gone",
        }
    }
}

impl fmt::Display for LossReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            LossReason::Deleted => "it was deleted by another process",
            LossReason::Expired => "its lifetime expired while the daemon was paused",
            LossReason::InterfaceDown => "its interface is down",
            LossReason::NoCarrier => "its interface has no carrier",
            LossReason::InterfaceGone => "its interface no longer exists",
        })
    }
}

/// The reason why an address cannot serve as a virtual address.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidAddressReason {
    #[error("the prefix length is missing: write ADDRESS/LENGTH, for example 10.0.0.100/24")]
    MissingPrefix,
    #[error("invalid IP address before the slash")]
    MalformedIp,
    #[error("invalid prefix length after the slash")]
    MalformedPrefix,
    #[error("the prefix length must be 1 to {max}")]
    PrefixOutOfRange { max: u8 },
    #[error(
        "it is an unspecified (all-zero), multicast or loopback address: choose an address in the \
         network that clients use"
    )]
    SpecialPurpose,
    #[error("it is the broadcast address: choose an unused host address")]
    Broadcast,
    #[error(
        "it is the address of the network itself: choose an unused host address in that network"
    )]
    NetworkAddress,
    #[error("it is the network's broadcast address: choose an unused host address in that network")]
    NetworkBroadcast,
    #[error("it is an IPv4-mapped IPv6 address: write it as a plain IPv4 address")]
    Ipv4Mapped,
    #[error(
        "a link-local address could belong to any interface: specify the interface with \
         `interface` in module.toml"
    )]
    LinkLocalWithoutInterface,
    #[error("module {module} lists it twice")]
    Duplicate { module: String },
}

/// Parses CIDR notation, such as `10.0.0.100/24` or `fd00::64/64`.
impl FromStr for DesiredAddress {
    type Err = VipError;

    fn from_str(text: &str) -> Result<DesiredAddress, VipError> {
        let invalid = |reason| VipError::InvalidAddress {
            address: text.to_owned(),
            reason,
        };
        let (ip, prefix) = text
            .split_once('/')
            .ok_or_else(|| invalid(InvalidAddressReason::MissingPrefix))?;
        let ip = ip
            .parse()
            .map_err(|_| invalid(InvalidAddressReason::MalformedIp))?;
        let digits = !prefix.is_empty() && prefix.bytes().all(|byte| byte.is_ascii_digit());
        let prefix = prefix
            .parse()
            .ok()
            .filter(|_| digits)
            .ok_or_else(|| invalid(InvalidAddressReason::MalformedPrefix))?;
        let desired = DesiredAddress {
            ip,
            prefix,
            interface: None,
            label: None,
            on_loss: LossPolicy::default(),
            reset_connections: false,
        };
        desired.validate()?;
        Ok(desired)
    }
}

impl fmt::Display for DesiredAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.ip, self.prefix)
    }
}

impl DesiredAddress {
    /// Rejects an address that cannot serve as a virtual address on any interface.
    pub fn validate(&self) -> Result<(), VipError> {
        match self.find_validation_error() {
            Some(reason) => Err(VipError::InvalidAddress {
                address: self.to_string(),
                reason,
            }),
            None => Ok(()),
        }
    }

    fn find_validation_error(&self) -> Option<InvalidAddressReason> {
        let max = if self.ip.is_ipv4() { 32 } else { 128 };
        if !(1..=max).contains(&self.prefix) {
            return Some(InvalidAddressReason::PrefixOutOfRange { max });
        }
        if self.ip.is_unspecified() || self.ip.is_multicast() || self.ip.is_loopback() {
            return Some(InvalidAddressReason::SpecialPurpose);
        }
        let reason = match self.ip {
            IpAddr::V4(ip) if ip.is_broadcast() => InvalidAddressReason::Broadcast,
            IpAddr::V4(ip) if self.prefix < 31 && ip.to_bits() << self.prefix == 0 => {
                InvalidAddressReason::NetworkAddress
            }
            IpAddr::V4(ip)
                if self.prefix < 31
                    && ip.to_bits() | u32::MAX << (32 - self.prefix) == u32::MAX =>
            {
                InvalidAddressReason::NetworkBroadcast
            }
            IpAddr::V6(ip) if ip.to_ipv4_mapped().is_some() => InvalidAddressReason::Ipv4Mapped,
            IpAddr::V6(ip) if self.interface.is_none() && is_link_local(ip) => {
                InvalidAddressReason::LinkLocalWithoutInterface
            }
            _ => return None,
        };
        Some(reason)
    }
}

fn is_link_local(ip: Ipv6Addr) -> bool {
    ip.is_unicast_link_local()
}

/// Validates each address and rejects duplicates.
pub(super) fn validate_addresses(module: &str, desired: &[DesiredAddress]) -> Result<(), VipError> {
    for (index, address) in desired.iter().enumerate() {
        address.validate()?;
        if desired[..index].iter().any(|other| other.ip == address.ip) {
            return Err(VipError::InvalidAddress {
                address: address.to_string(),
                reason: InvalidAddressReason::Duplicate {
                    module: module.to_owned(),
                },
            });
        }
    }
    Ok(())
}

const VERSION: u32 = 1;
/// The maximum size of the file that lists the held addresses. This program never writes a larger
/// one.
const MAX_RECORD_BYTES: u64 = 1 << 20;

/// One address of one module, as stored in the file that lists the held addresses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordedAddress {
    pub(super) module: String,
    pub(super) ip: IpAddr,
    pub(super) prefix: u8,
    pub(super) interface: String,
}

#[derive(Debug, Serialize, Deserialize)]
struct RecordFile {
    version: u32,
    /// The boot in which the record was written. Addresses do not survive a reboot.
    boot_id: String,
    addresses: Vec<RecordedAddress>,
}

impl RecordedAddress {
    pub(super) fn to_address(&self) -> Address {
        Address {
            ip: self.ip,
            prefix: self.prefix,
            interface: self.interface.clone(),
        }
    }
}

/// The reason why the file that lists the held addresses cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum RecordError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error("its version is {found}, but this program supports only {VERSION}")]
    Version { found: u32 },
}

/// Returns the addresses recorded since this node booted.
pub fn read_held_addresses_file(path: &Path) -> Result<Vec<RecordedAddress>, VipError> {
    parse_held_addresses_file(path).map_err(|err| VipError::ReadRecord {
        path: path.to_owned(),
        err,
    })
}

fn parse_held_addresses_file(path: &Path) -> Result<Vec<RecordedAddress>, RecordError> {
    let text = match fs::metadata(path).and_then(|metadata| {
        if metadata.len() > MAX_RECORD_BYTES {
            Err(io::ErrorKind::FileTooLarge.into())
        } else {
            fs::read(path)
        }
    }) {
        Ok(text) => text,
        Err(err) if err.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(err) => return Err(err.into()),
    };
    // The file is never flushed, because it is void after a reboot. A power failure may leave it
    // empty or filled with zeros.
    if text.iter().all(|byte| *byte == 0) {
        return Ok(Vec::new());
    }
    #[derive(Deserialize)]
    struct Head {
        version: u32,
    }
    let head: Head = serde_json::from_slice(&text)?;
    if head.version != VERSION {
        return Err(RecordError::Version {
            found: head.version,
        });
    }
    let file: RecordFile = serde_json::from_slice(&text)?;
    Ok(if file.boot_id == read_boot_id()? {
        file.addresses
    } else {
        Vec::new()
    })
}

/// Atomically replaces the file that lists the held addresses, or removes it if there are no
/// addresses.
pub(super) fn write_held_addresses_file(
    path: &Path,
    addresses: Vec<RecordedAddress>,
) -> Result<(), VipError> {
    replace_held_addresses_file(path, addresses).map_err(|err| VipError::WriteRecord {
        path: path.to_owned(),
        err,
    })
}

fn replace_held_addresses_file(path: &Path, addresses: Vec<RecordedAddress>) -> io::Result<()> {
    if addresses.is_empty() {
        return match fs::remove_file(path) {
            Err(err) if err.kind() != io::ErrorKind::NotFound => Err(err),
            _ => Ok(()),
        };
    }
    let text = serde_json::to_vec_pretty(&RecordFile {
        version: VERSION,
        boot_id: read_boot_id()?,
        addresses,
    })?;
    let mut name = path.as_os_str().to_owned();
    name.push(".new");
    let new = PathBuf::from(name);
    fs::File::create(&new).and_then(|mut file| file.write_all(&text))?;
    fs::rename(&new, path)
}

fn read_boot_id() -> io::Result<String> {
    procfs::sys::kernel::random::boot_id().map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_addresses_round_trip() {
        for text in [
            "10.0.0.100/24",
            "10.0.0.100/32",
            "10.0.0.0/31",
            "10.0.0.255/23",
            "fd00::64/64",
            "fd00::64/128",
            "2001:db8::/64",
        ] {
            assert_eq!(text.parse::<DesiredAddress>().unwrap().to_string(), text);
        }
    }

    #[test]
    fn invalid_addresses_report_the_cause() {
        for (text, expected) in [
            ("10.0.0.100", "ADDRESS/LENGTH"),
            ("service/24", "invalid IP address"),
            ("10.0.0.100/", "invalid prefix length"),
            ("10.0.0.100/+24", "invalid prefix length"),
            ("10.0.0.100/999", "invalid prefix length"),
            ("10.0.0.100/33", "1 to 32"),
            ("10.0.0.100/0", "1 to 32"),
            ("fd00::64/129", "1 to 128"),
            ("0.0.0.0/24", "unspecified"),
            ("224.0.0.1/24", "multicast"),
            ("127.0.0.1/8", "loopback"),
            ("::1/128", "loopback"),
            ("255.255.255.255/32", "broadcast"),
            ("10.0.0.255/24", "broadcast"),
            ("10.0.0.0/24", "network itself"),
            ("::ffff:10.0.0.1/120", "IPv4"),
            ("fe80::1/64", "specify the interface"),
        ] {
            let message = text.parse::<DesiredAddress>().unwrap_err().to_string();
            assert!(
                message.contains(expected) && message.contains(text),
                "{text}: {message}"
            );
        }
    }

    #[test]
    fn duplicate_address_is_rejected() {
        let one: DesiredAddress = "10.0.0.100/24".parse().unwrap();
        assert!(
            validate_addresses("pg", &[one.clone(), one])
                .unwrap_err()
                .to_string()
                .contains("twice")
        );
    }

    fn sample_record() -> RecordedAddress {
        RecordedAddress {
            module: "pg".into(),
            ip: "10.0.0.100".parse().unwrap(),
            prefix: 24,
            interface: "eth0".into(),
        }
    }

    #[test]
    fn address_record_round_trips_and_is_removed_when_empty() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("addresses.json");
        assert_eq!(read_held_addresses_file(&path).unwrap(), []);
        write_held_addresses_file(&path, vec![sample_record()]).unwrap();
        assert_eq!(read_held_addresses_file(&path).unwrap(), [sample_record()]);
        write_held_addresses_file(&path, Vec::new()).unwrap();
        assert!(!path.exists());
        write_held_addresses_file(&path, Vec::new()).unwrap();
    }

    #[test]
    fn address_record_from_another_boot_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("addresses.json");
        write_held_addresses_file(&path, vec![sample_record()]).unwrap();
        let text = fs::read_to_string(&path)
            .unwrap()
            .replace(&read_boot_id().unwrap(), "another");
        fs::write(&path, text).unwrap();
        assert_eq!(read_held_addresses_file(&path).unwrap(), []);
    }

    #[test]
    fn damaged_address_record_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("addresses.json");
        for text in ["", "\0\0\0"] {
            fs::write(&path, text).unwrap();
            assert_eq!(
                read_held_addresses_file(&path).unwrap(),
                [],
                "a file left by a power failure counts as empty"
            );
        }
        for (text, expected) in [
            ("nonsense", "expected"),
            ("{\"version\":7}", "its version is 7"),
            ("{\"version\":1}", "boot_id"),
        ] {
            fs::write(&path, text).unwrap();
            let message = read_held_addresses_file(&path).unwrap_err().to_string();
            assert!(
                message.contains(expected) && message.contains("addresses.json"),
                "{message}"
            );
        }
        assert!(
            write_held_addresses_file(Path::new("/nowhere/addresses.json"), vec![sample_record()])
                .is_err()
        );
    }
}
