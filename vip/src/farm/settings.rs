//! The settings of a farm and their validation.

use super::limits;
use super::ports::PortRange;
use super::share;
use super::share::{Member, Members};
use super::share::{Mode, Shares, scramble_bits};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

/// The settings of one farm. The addresses must be equal on all its servers. The list of servers,
/// weights, priorities and rules may differ for a while; see [`super::parameters`].
#[derive(Clone, Debug)]
pub struct Settings {
    /// The name of the module.
    pub module: String,
    pub servers: Vec<Server>,
    /// How traffic is distributed among the servers.
    pub mode: Mode,
    /// The virtual addresses. If there are none, no filter is installed, and an external load
    /// balancer polls the health URL.
    pub addresses: Vec<VirtualAddress>,
    /// The ports that are distributed. Other ports are served by the server that responds to ARP.
    pub rules: Vec<Rule>,
    /// The time without a heartbeat after which a server is considered lost.
    pub lost_after: Duration,
    /// The time for which a drained server keeps its established flows.
    pub drain_timeout: Duration,
    /// The name or path of the `nft` program.
    pub nft: String,
}

/// One server of a farm.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Server {
    /// The name of the server's node.
    pub name: String,
    /// The server's relative share of the traffic in [`Mode::Spread`]. With 0, the server receives
    /// no new connections.
    pub weight: u32,
    /// In [`Mode::Chain`], the serving server with the highest priority receives all traffic.
    pub priority: u32,
}

/// An address that is configured on all servers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VirtualAddress {
    /// The IP address.
    pub ip: IpAddr,
    /// The prefix length of its network, used to find the interface if none is named.
    pub prefix: u8,
    /// The interface on this node.
    pub interface: Option<String>,
}

/// A load-balancing rule: a port or a range of ports whose traffic is distributed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rule {
    /// The name of the rule in the configuration. It is not sent to other servers.
    #[serde(skip)]
    pub name: String,
    pub protocol: Protocol,
    /// The destination ports on the virtual address.
    pub ports: PortRange,
    /// Which traffic goes to the same server.
    pub affinity: Affinity,
}

/// A protocol that can be distributed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Protocol {
    Tcp,
    Udp,
}

/// The unit of traffic that is assigned to one server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Affinity {
    /// All traffic from one client address.
    #[serde(rename = "ip")]
    ClientIp,
    /// All traffic from one client address and port, so that a client's connections are spread.
    #[serde(rename = "port")]
    ClientPort,
}

/// An invalid setting.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("farm {module}: {reason}")]
pub struct SettingsError {
    module: String,
    /// A sentence that names the invalid setting and its valid values.
    pub reason: String,
}

impl Protocol {
    /// Returns the name used in the configuration and in nftables rules.
    pub fn name(self) -> &'static str {
        match self {
            Protocol::Tcp => "tcp",
            Protocol::Udp => "udp",
        }
    }
}

impl Settings {
    /// Creates settings with equally weighted servers and default timeouts.
    pub fn new(module: &str, servers: &[&str]) -> Settings {
        Settings {
            module: module.to_owned(),
            servers: servers
                .iter()
                .map(|member_name| Server {
                    name: (*member_name).to_owned(),
                    weight: 1,
                    priority: 0,
                })
                .collect(),
            mode: Mode::Spread,
            addresses: Vec::new(),
            rules: Vec::new(),
            lost_after: limits::LOST_AFTER,
            drain_timeout: limits::DRAIN_TIMEOUT,
            nft: "nft".to_owned(),
        }
    }

    /// Validates the settings and sorts the servers by name.
    ///
    /// # Errors
    /// The first invalid setting, with a description of the valid values.
    pub fn validate(mut self) -> Result<Settings, SettingsError> {
        self.servers.sort_by(|a, b| a.name.cmp(&b.name));
        self.check_servers()?;
        self.check_addresses()?;
        self.check_rules()?;
        let [min, max] = limits::LOST_AFTER_RANGE;
        if self.lost_after < min || self.lost_after > max {
            return Err(self.make_settings_error(format!(
                "`lost_after` is {:?}, but must be between {min:?} and {max:?}",
                self.lost_after
            )));
        }
        Ok(self)
    }

    fn check_servers(&self) -> Result<(), SettingsError> {
        let count = self.servers.len();
        if !(2..=limits::MAX_MEMBERS).contains(&count) {
            return Err(self.make_settings_error(format!(
                "a farm needs 2 to 32 servers, but this one has {count}"
            )));
        }
        for member_name in self
            .servers
            .iter()
            .map(|server| &server.name)
            .chain([&self.module])
        {
            if member_name.is_empty() || member_name.len() > limits::MAX_NAME_LEN {
                return Err(self.make_settings_error(format!(
                    "the name \"{member_name}\" is {} bytes long, but the module and server names \
                     of a farm must be 1 to 60 bytes long",
                    member_name.len()
                )));
            }
        }
        if let Some(pair) = self
            .servers
            .windows(2)
            .find(|pair| pair[0].name == pair[1].name)
        {
            return Err(
                self.make_settings_error(format!("the server {} is listed twice", pair[0].name))
            );
        }
        match self
            .servers
            .iter()
            .find(|server| server.weight > limits::MAX_WEIGHT)
        {
            Some(server) => Err(self.make_settings_error(format!(
                "the weight {} of server {} must be between 0 and 100",
                server.weight, server.name
            ))),
            None => Ok(()),
        }
    }

    fn check_addresses(&self) -> Result<(), SettingsError> {
        if self.addresses.len() > limits::MAX_ADDRESSES {
            return Err(self.make_settings_error(format!(
                "the farm has {} addresses, but the limit is 16",
                self.addresses.len()
            )));
        }
        let mut seen = BTreeSet::new();
        for address in &self.addresses {
            let bits = if address.ip.is_ipv4() { 32 } else { 128 };
            if address.prefix == 0 || address.prefix > bits {
                return Err(self.make_settings_error(format!(
                    "the prefix length {} of {} is not between 1 and {bits}",
                    address.prefix, address.ip
                )));
            }
            if address.ip.is_multicast() || address.ip.is_unspecified() || address.ip.is_loopback()
            {
                return Err(self.make_settings_error(format!(
                    "{} cannot be a virtual IP; use an unused unicast address in the subnet",
                    address.ip
                )));
            }
            if !seen.insert(address.ip) {
                return Err(
                    self.make_settings_error(format!("the address {} is listed twice", address.ip))
                );
            }
            if let Some(member_name) = address
                .interface
                .as_ref()
                .filter(|member_name| !is_valid_interface_name(member_name))
            {
                return Err(self.make_settings_error(format!(
                    "{member_name:?} is not a valid interface name; use a name that `ip link` shows"
                )));
            }
        }
        Ok(())
    }

    fn check_rules(&self) -> Result<(), SettingsError> {
        if self.rules.len() > limits::MAX_RULES {
            return Err(self.make_settings_error(format!(
                "the farm has {} [[load_balancing]] rules, but the limit is 64",
                self.rules.len()
            )));
        }
        let paths = self.servers.len() * self.addresses.len() * self.rules.len();
        if paths > limits::MAX_FORWARDING_PATHS {
            return Err(self.make_settings_error(format!(
                "the product of the farm's servers, virtual IPs and rules is {paths}, but the \
                 limit is {}; use port ranges, or split the module",
                limits::MAX_FORWARDING_PATHS
            )));
        }
        if !self.addresses.is_empty() && self.rules.is_empty() {
            return Err(self.make_settings_error(
                "the farm has a virtual IP without a [[load_balancing]] rule; add a rule for each \
                 port to distribute"
                    .into(),
            ));
        }
        for (index, rule) in self.rules.iter().enumerate() {
            if rule.ports.first() == 0 {
                return Err(self.make_settings_error(format!(
                    "the rule {} has the port 0; use a port from 1 to 65535",
                    rule.name
                )));
            }
            let overlap = self.rules[..index]
                .iter()
                .filter(|earlier| earlier.protocol == rule.protocol)
                .find_map(|earlier| earlier.ports.intersect(rule.ports));
            if let Some(overlap) = overlap {
                let reason = format!(
                    "there are two rules for {} {}; remove or narrow one",
                    rule.protocol.name(),
                    overlap.describe()
                );
                return Err(self.make_settings_error(reason));
            }
        }
        Ok(())
    }

    pub(super) fn make_settings_error(&self, reason: String) -> SettingsError {
        SettingsError {
            module: self.module.clone(),
            reason,
        }
    }

    /// Returns the index of the server `name`. The settings must have been validated. A running
    /// farm takes its numbers from its [`Roster`](super::roster::Roster) instead.
    pub fn find_member_by_name(&self, member_name: &str) -> Option<Member> {
        self.servers
            .iter()
            .position(|server| server.name == member_name)
            .map(|index| index as Member)
    }

    /// Returns the name of server `member`, or `?` if there is none.
    pub fn member_name(&self, member: Member) -> &str {
        self.servers
            .get(usize::from(member))
            .map_or("?", |server| &server.name)
    }

    /// Returns the set of all configured servers.
    pub fn all_members(&self) -> Members {
        Members::first_n(self.servers.len())
    }

    /// Returns the table that assigns client hash buckets to servers.
    pub fn build_bucket_assignment_table(&self) -> Shares {
        let value = |server: &Server| {
            if self.mode == Mode::Spread {
                server.weight
            } else {
                server.priority
            }
        };
        Shares::new(self.mode, self.servers.iter().map(value).collect())
    }

    /// Returns the hash seed. It is derived from the module name, so that two farms spread the same
    /// clients differently. It is never 0, for which nftables would choose a random seed.
    pub fn hash_seed(&self) -> u32 {
        share::jhash(
            &make_endian_independent_hash_input(self.module.as_bytes()),
            0,
        ) | 1
    }

    /// Returns the time that the parts of a partitioned farm may need to merge once they are
    /// connected again.
    pub(super) fn merge_time(&self) -> Duration {
        limits::ARP_RETRY_INTERVAL + self.lost_after / 2
    }

    /// Returns the hash bucket of a client under `rule`.
    pub fn compute_client_bucket(&self, rule: &Rule, client: IpAddr, port: u16) -> u32 {
        share::compute_client_bucket(
            client,
            (rule.affinity == Affinity::ClientPort).then_some(port),
            self.hash_seed(),
        )
    }

    /// Returns a digest of the settings that cannot change while the farm runs. Heartbeats with a
    /// different digest are rejected.
    pub fn compute_digest(&self) -> u64 {
        let ips: Vec<String> = self
            .addresses
            .iter()
            .map(|address| address.ip.to_string())
            .collect();
        hash_bytes(format!("{} {} {}", self.module, limits::BUCKETS, ips.join(" ")).as_bytes())
    }

    /// Returns these settings with the servers, weights, priorities, rules and drain timeout of
    /// `new`.
    ///
    /// # Errors
    /// `new` is invalid, or has other addresses.
    pub fn with_parameters_of(&self, new: Settings) -> Result<Settings, SettingsError> {
        let new = new.validate()?;
        if new.compute_digest() != self.compute_digest() {
            return Err(self.make_settings_error(
                "the virtual IPs cannot change while the farm is running; stop it first".into(),
            ));
        }
        Ok(Settings {
            servers: new.servers,
            mode: new.mode,
            rules: new.rules,
            drain_timeout: new.drain_timeout,
            ..self.clone()
        })
    }
}

/// Returns a hash of `bytes` that is equal on all servers.
pub(super) fn hash_bytes(bytes: &[u8]) -> u64 {
    bytes
        .iter()
        .fold(0, |sum, byte| scramble_bits(sum ^ u64::from(*byte)))
}

/// Reduces `bytes` to one word in native byte order. `jhash` reads words in that order, so the hash
/// seed computed from this word is equal on all architectures, as it must be.
fn make_endian_independent_hash_input(bytes: &[u8]) -> Vec<u8> {
    (hash_bytes(bytes) as u32).to_ne_bytes().to_vec()
}

/// Returns true if `name` is a valid interface name that is safe to quote in an nftables rule.
fn is_valid_interface_name(name: &str) -> bool {
    (1..16).contains(&name.len())
        && name
            .bytes()
            .all(|byte| byte.is_ascii_graphic() && !b"\"\\/".contains(&byte))
        && name != "*"
}

#[cfg(test)]
mod tests {
    use super::*;

    fn make_farm_settings() -> Settings {
        let mut farm = Settings::new("web", &["b", "a"]);
        farm.addresses.push(VirtualAddress {
            ip: "10.0.0.100".parse().unwrap(),
            prefix: 24,
            interface: None,
        });
        farm.rules.push(Rule {
            name: "http".into(),
            protocol: Protocol::Tcp,
            ports: PortRange::single(80),
            affinity: Affinity::ClientIp,
        });
        farm
    }

    fn validation_error_after_edit(change: impl FnOnce(&mut Settings)) -> String {
        let mut farm = make_farm_settings();
        change(&mut farm);
        farm.validate().unwrap_err().to_string()
    }

    #[test]
    fn servers_are_numbered_by_name() {
        let farm = make_farm_settings().validate().unwrap();
        assert_eq!(
            (
                farm.find_member_by_name("a"),
                farm.find_member_by_name("b"),
                farm.find_member_by_name("c")
            ),
            (Some(0), Some(1), None)
        );
        assert_eq!(farm.member_name(1), "b");
    }

    #[test]
    fn invalid_settings_are_rejected_with_reason() {
        assert_eq!(
            validation_error_after_edit(|farm| farm.servers.truncate(1)),
            "farm web: a farm needs 2 to 32 servers, but this one has 1"
        );
        assert!(
            validation_error_after_edit(|farm| farm.servers[0].name = "a".into())
                .contains("the server a is listed twice")
        );
        assert!(
            validation_error_after_edit(|farm| farm.servers[0].weight = 101).contains("weight 101")
        );
        assert!(
            validation_error_after_edit(|farm| farm.addresses[0].prefix = 33)
                .contains("prefix length 33")
        );
        assert!(
            validation_error_after_edit(
                |farm| farm.addresses[0].interface = Some("eth0\" drop".into())
            )
            .contains("interface")
        );
        assert!(
            validation_error_after_edit(|farm| farm.addresses[0].ip = "224.0.0.1".parse().unwrap())
                .contains("224.0.0.1")
        );
        assert!(
            validation_error_after_edit(|farm| farm.rules.clear())
                .contains("without a [[load_balancing]] rule")
        );
        assert!(
            validation_error_after_edit(|farm| farm.rules.push(farm.rules[0].clone()))
                .contains("two rules for tcp port 80")
        );
        assert!(
            validation_error_after_edit(|farm| farm.rules[0].ports = PortRange::single(0))
                .contains("port 0")
        );
        assert!(
            validation_error_after_edit(|farm| farm.rules.push(Rule {
                ports: PortRange::ALL,
                ..farm.rules[0].clone()
            }))
            .contains("two rules for tcp port 80")
        );
        assert!(
            validation_error_after_edit(|farm| farm.lost_after = Duration::from_millis(20))
                .contains("300ms")
        );
    }

    #[test]
    fn farm_with_too_many_counters_is_rejected() {
        let error = validation_error_after_edit(|farm| {
            let names: Vec<String> = (0..32).map(|index| format!("s{index}")).collect();
            let names: Vec<&str> = names.iter().map(String::as_str).collect();
            farm.servers = Settings::new("web", &names).servers;
            farm.addresses.push(VirtualAddress {
                ip: "10.0.0.101".parse().unwrap(),
                ..farm.addresses[0].clone()
            });
            let template = farm.rules[0].clone();
            farm.rules.extend((1..=32).map(|port| Rule {
                ports: PortRange::single(port),
                ..template.clone()
            }));
        });
        assert!(error.contains("is 2112, but the limit is 2048"), "{error}");
    }

    #[test]
    fn settings_digest_covers_only_the_addresses() {
        let digest = |change: &dyn Fn(&mut Settings)| {
            let mut farm = make_farm_settings();
            change(&mut farm);
            farm.validate().unwrap().compute_digest()
        };
        let baseline = digest(&|_| {});
        assert_eq!(baseline, digest(&|farm| farm.servers.reverse()));
        assert_eq!(
            baseline,
            digest(&|farm| farm.addresses[0].interface = Some("eth7".into()))
        );
        assert_eq!(baseline, digest(&|farm| farm.servers[0].name = "c".into()));
        assert_ne!(
            baseline,
            digest(&|farm| farm.addresses[0].ip = "10.0.0.101".parse().unwrap())
        );
        assert_eq!(baseline, digest(&|farm| farm.servers[0].weight = 2));
        assert_eq!(
            baseline,
            digest(&|farm| farm.rules[0].affinity = Affinity::ClientPort)
        );
        assert_ne!(
            make_farm_settings().hash_seed(),
            Settings::new("shop", &["a", "b"]).hash_seed()
        );
    }
}
