//! What a module wants, what it has, and what is refused before the kernel is asked.
//!
//! Which addresses a daemon has put on interfaces is recorded, for the next one when this one dies. Written before an address
//! is added and after it was removed: what is on an interface through us is in the record.

use super::VipError;
use crate::address::Address;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::fs;
use std::io::{self, Write as _};
use std::net::{IpAddr, Ipv6Addr};
use std::path::{Path, PathBuf};
use std::str::FromStr;

/// What happens when an address is lost: somebody deleted it, or its interface went down.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OnLoss {
    /// It is put back, as soon as that can be done, and announced anew.
    #[default]
    Restore,
    /// It is only reported: the module has failed.
    Fail,
}

/// An address that a module wants.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wanted {
    /// The address.
    pub ip: IpAddr,
    /// Length of its network's prefix.
    pub prefix: u8,
    /// Its interface; None: the one that has an address in the same network.
    pub interface: Option<String>,
    /// When it is lost.
    pub on_loss: OnLoss,
    /// Reset its TCP connections when it is given up, so that clients notice.
    pub reset_connections: bool,
}

/// An address that is on an interface through us.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Held {
    /// Whose it is.
    pub module: String,
    /// The address.
    pub ip: IpAddr,
    /// Length of its network's prefix.
    pub prefix: u8,
    /// Where it is.
    pub interface: String,
    /// It is announced; false on interfaces that are no Ethernet.
    pub announced: bool,
    /// Not there now, for this reason.
    pub lost: Option<Reason>,
}

/// Why an address is not there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// Somebody deleted it.
    Deleted,
    /// Its interface was switched off.
    InterfaceDown,
    /// Its interface has nothing at the other end.
    NoCarrier,
    InterfaceGone,
}

impl Reason {
    /// Stable, for JSON.
    pub fn code(self) -> &'static str {
        match self {
            Reason::Deleted => "address_deleted",
            Reason::InterfaceDown => "interface_down",
            Reason::NoCarrier => "no_carrier",
            Reason::InterfaceGone => "interface_gone",
        }
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Reason::Deleted => "somebody deleted it",
            Reason::InterfaceDown => "its interface is down",
            Reason::NoCarrier => "its interface has no carrier",
            Reason::InterfaceGone => "its interface is gone",
        })
    }
}

/// `10.0.0.100/24`, `fd00::64/64`.
impl FromStr for Wanted {
    type Err = VipError;

    fn from_str(text: &str) -> Result<Wanted, VipError> {
        let bad = |why: &str| VipError::Bad {
            address: text.to_owned(),
            why: why.to_owned(),
        };
        let (ip, prefix) = text
            .split_once('/')
            .ok_or_else(|| bad("the length of its network's prefix is missing: write ADDRESS/LENGTH, as 10.0.0.100/24"))?;
        let ip = ip
            .parse()
            .map_err(|_| bad("what stands before the slash is no IP address"))?;
        let digits = !prefix.is_empty() && prefix.bytes().all(|byte| byte.is_ascii_digit());
        let prefix = prefix
            .parse()
            .ok()
            .filter(|_| digits)
            .ok_or_else(|| bad("what stands behind the slash is no length of a prefix"))?;
        let wanted = Wanted {
            ip,
            prefix,
            interface: None,
            on_loss: OnLoss::default(),
            reset_connections: false,
        };
        wanted.check()?;
        Ok(wanted)
    }
}

impl fmt::Display for Wanted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.ip, self.prefix)
    }
}

impl Wanted {
    /// Refuses what no interface can have as a virtual address.
    pub fn check(&self) -> Result<(), VipError> {
        match self.fault() {
            Some(why) => Err(VipError::Bad {
                address: self.to_string(),
                why,
            }),
            None => Ok(()),
        }
    }

    fn fault(&self) -> Option<String> {
        let bits = if self.ip.is_ipv4() { 32 } else { 128 };
        if !(1..=bits).contains(&self.prefix) {
            return Some(format!("a prefix of its kind has 1 to {bits} bits"));
        }
        if self.ip.is_unspecified() || self.ip.is_multicast() || self.ip.is_loopback() {
            return Some("it is unspecified, multicast or loopback: choose an address of the network that clients use".into());
        }
        let why = match self.ip {
            IpAddr::V4(ip) if ip.is_broadcast() => "it is the broadcast address",
            IpAddr::V4(ip) if self.prefix < 31 && ip.to_bits() << self.prefix == 0 => {
                "it is the address of the network itself"
            }
            IpAddr::V4(ip)
                if self.prefix < 31
                    && ip.to_bits() | u32::MAX << (32 - self.prefix) == u32::MAX =>
            {
                "it is the network's broadcast address"
            }
            IpAddr::V6(ip) if ip.to_ipv4_mapped().is_some() => "write an IPv4 address as one",
            IpAddr::V6(ip) if self.interface.is_none() && link_local(ip) => {
                "a link-local address is on every interface: name the interface"
            }
            _ => return None,
        };
        Some(why.into())
    }
}

fn link_local(ip: Ipv6Addr) -> bool {
    ip.is_unicast_link_local()
}

/// Refuses a list that names an address twice.
pub(super) fn check_all(module: &str, wanted: &[Wanted]) -> Result<(), VipError> {
    for (number, one) in wanted.iter().enumerate() {
        one.check()?;
        if wanted[..number].iter().any(|other| other.ip == one.ip) {
            return Err(VipError::Bad {
                address: one.to_string(),
                why: format!("module {module} names it twice"),
            });
        }
    }
    Ok(())
}

const VERSION: u32 = 1;
/// A file that is longer was not written by us.
const LONGEST: u64 = 1 << 20;

/// One address of one module.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recorded {
    pub(super) module: String,
    pub(super) ip: IpAddr,
    pub(super) prefix: u8,
    pub(super) interface: String,
}

#[derive(Debug, Serialize, Deserialize)]
struct File {
    version: u32,
    /// Addresses do not outlive the kernel that they were given to.
    boot_id: String,
    addresses: Vec<Recorded>,
}

impl Recorded {
    pub(super) fn address(&self) -> Address {
        Address {
            ip: self.ip,
            prefix: self.prefix,
            interface: self.interface.clone(),
        }
    }
}

/// What was recorded since this node's kernel started.
pub fn read_record(path: &Path) -> Result<Vec<Recorded>, VipError> {
    let failed = |why: &dyn std::fmt::Display| VipError::Record {
        path: path.to_owned(),
        why: why.to_string(),
    };
    let text = match fs::metadata(path).and_then(|about| {
        if about.len() > LONGEST {
            Err(io::ErrorKind::FileTooLarge.into())
        } else {
            fs::read(path)
        }
    }) {
        Ok(text) => text,
        Err(why) if why.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(why) => return Err(failed(&why)),
    };
    // It is not flushed, because it is of no use after a power cut; what is left of it then may be empty.
    if text.iter().all(|byte| *byte == 0) {
        return Ok(Vec::new());
    }
    #[derive(Deserialize)]
    struct Head {
        version: u32,
    }
    let head: Head = serde_json::from_slice(&text).map_err(|why| failed(&why))?;
    if head.version != VERSION {
        return Err(failed(&format!(
            "its version is {}, this program knows {VERSION}",
            head.version
        )));
    }
    let file: File = serde_json::from_slice(&text).map_err(|why| failed(&why))?;
    Ok(if file.boot_id == boot_id().map_err(|why| failed(&why))? {
        file.addresses
    } else {
        Vec::new()
    })
}

/// Replaces the file, whole or not at all; without addresses there is none.
pub(super) fn write_record(path: &Path, addresses: Vec<Recorded>) -> Result<(), VipError> {
    replace(path, addresses).map_err(|why| VipError::Record {
        path: path.to_owned(),
        why: why.to_string(),
    })
}

fn replace(path: &Path, addresses: Vec<Recorded>) -> io::Result<()> {
    if addresses.is_empty() {
        return match fs::remove_file(path) {
            Err(why) if why.kind() != io::ErrorKind::NotFound => Err(why),
            _ => Ok(()),
        };
    }
    let text = serde_json::to_vec_pretty(&File {
        version: VERSION,
        boot_id: boot_id()?,
        addresses,
    })?;
    let mut name = path.as_os_str().to_owned();
    name.push(".new");
    let new = PathBuf::from(name);
    fs::File::create(&new).and_then(|mut file| file.write_all(&text))?;
    fs::rename(&new, path)
}

fn boot_id() -> io::Result<String> {
    Ok(fs::read_to_string("/proc/sys/kernel/random/boot_id")?
        .trim()
        .to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn good_ones() {
        for text in [
            "10.0.0.100/24",
            "10.0.0.100/32",
            "10.0.0.0/31",
            "10.0.0.255/23",
            "fd00::64/64",
            "fd00::64/128",
            "2001:db8::/64",
        ] {
            assert_eq!(text.parse::<Wanted>().unwrap().to_string(), text);
        }
    }

    #[test]
    fn bad_ones_say_why() {
        for (text, why) in [
            ("10.0.0.100", "ADDRESS/LENGTH"),
            ("service/24", "no IP address"),
            ("10.0.0.100/", "no length"),
            ("10.0.0.100/+24", "no length"),
            ("10.0.0.100/999", "no length"),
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
            ("fe80::1/64", "name the interface"),
        ] {
            let told = text.parse::<Wanted>().unwrap_err().to_string();
            assert!(told.contains(why) && told.contains(text), "{text}: {told}");
        }
    }

    #[test]
    fn twice_is_refused() {
        let one: Wanted = "10.0.0.100/24".parse().unwrap();
        assert!(
            check_all("pg", &[one.clone(), one])
                .unwrap_err()
                .to_string()
                .contains("twice")
        );
    }

    fn one() -> Recorded {
        Recorded {
            module: "pg".into(),
            ip: "10.0.0.100".parse().unwrap(),
            prefix: 24,
            interface: "eth0".into(),
        }
    }

    #[test]
    fn written_and_read() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("addresses.json");
        assert_eq!(read_record(&path).unwrap(), []);
        write_record(&path, vec![one()]).unwrap();
        assert_eq!(read_record(&path).unwrap(), [one()]);
        write_record(&path, Vec::new()).unwrap();
        assert!(!path.exists());
        write_record(&path, Vec::new()).unwrap();
    }

    #[test]
    fn another_boot_has_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("addresses.json");
        write_record(&path, vec![one()]).unwrap();
        let text = fs::read_to_string(&path)
            .unwrap()
            .replace(&boot_id().unwrap(), "another");
        fs::write(&path, text).unwrap();
        assert_eq!(read_record(&path).unwrap(), []);
    }

    #[test]
    fn damage_is_told() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("addresses.json");
        for text in ["", "\0\0\0"] {
            fs::write(&path, text).unwrap();
            assert_eq!(read_record(&path).unwrap(), [], "what a power cut leaves");
        }
        for (text, why) in [
            ("nonsense", "expected"),
            ("{\"version\":7}", "its version is 7"),
            ("{\"version\":1}", "boot_id"),
        ] {
            fs::write(&path, text).unwrap();
            let told = read_record(&path).unwrap_err().to_string();
            assert!(
                told.contains(why) && told.contains("addresses.json"),
                "{told}"
            );
        }
        assert!(write_record(Path::new("/nowhere/addresses.json"), vec![one()]).is_err());
    }
}
