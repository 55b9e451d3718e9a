//! The heartbeat that the servers of a farm exchange, and its encoding: versioned MessagePack of
//! bounded size. The caller provides the transport (authenticated datagrams between the daemons).

use super::limits;
use super::parameters::{Parameters, PastRules};
use super::reachability::NetworkState;
use super::roster::Roster;
use super::share::{Member, Members, Shares};
use serde::de::{self, Deserializer as _, IgnoredAny, SeqAccess, Visitor};
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// The format version. Increment it if an older server would misinterpret a heartbeat. Every
/// version must keep the fields of [`StableFields`].
pub const VERSION: u8 = 3;

/// A MAC address.
pub type Mac = [u8; 6];

/// The servers to which requests were forwarded, by the ID of the request class. A class is one
/// kind of packet for one virtual address and load-balancing rule (see `docs/internals/wire.md`).
pub type ForwardedRequests = BTreeMap<u16, Members>;

/// The version of a membership map. Maps are ordered by epoch (a change counter), and within one
/// epoch the map of the first server in name order wins; see [`Roster::rank_version`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct MapVersion {
    /// Incremented with every new membership map.
    pub epoch: u64,
    /// The server that created the membership map.
    pub by: Reverse<Member>,
}

/// The entry of a live server in a membership map.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MapEntry {
    /// The server's number.
    pub member: Member,
    /// A random ID that changes with every restart of the server. A restarted server has none of
    /// its old connections.
    pub run: u64,
    /// The epoch of the membership map in which the server joined the farm after its latest start.
    pub joined: u64,
}

/// A previous assignment of client buckets to servers, identified by the servers that received new
/// connections from `epoch` on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PastDistribution {
    pub serving: Members,
    /// The epoch of the membership map in which this assignment took effect.
    pub epoch: u64,
    /// The weights or priorities that were in force.
    #[serde(default)]
    pub shares: Shares,
}

/// The membership map: which servers are alive, which accept connections, and which responds to
/// ARP. The first live server in name order creates it and all others adopt it.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct MembershipMap {
    /// The version of this membership map.
    pub stamp: MapVersion,
    /// The server that responds to ARP for the virtual addresses.
    pub arp: Option<Member>,
    /// The servers that receive new connections.
    pub serving: Members,
    /// The live servers.
    pub seats: Vec<MapEntry>,
    /// Previous assignments of clients to servers, under which live servers may have accepted
    /// connections.
    pub former: Vec<PastDistribution>,
    /// The servers, weights, priorities and rules in force.
    #[serde(default)]
    pub parameters: Parameters,
    /// Previous sets of rules, newest first, under which live servers may have accepted
    /// connections.
    #[serde(default)]
    pub past_rules: Vec<PastRules>,
    /// The live servers whose application is down.
    #[serde(default)]
    pub down: Members,
    /// The live servers whose drain deadline has passed.
    #[serde(default)]
    pub evicted: Members,
}

/// An operator's drain or undrain command for one server. The highest `number` wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainCommand {
    /// The affected server.
    pub member: Member,
    /// Incremented with every command for this server.
    pub number: u32,
    /// True if the server must not receive new connections.
    pub drained: bool,
    /// The time until the drain deadline when the heartbeat was sent, rounded up.
    #[serde(default)]
    pub seconds_left: u32,
}

/// The state that one server periodically sends to all others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FarmHeartbeat {
    /// The format version, [`VERSION`].
    pub version: u8,
    /// The digest of the sender's settings, see [`super::Settings::compute_digest`].
    pub digest: u64,
    /// The sender.
    pub from: Member,
    pub run: u64,
    /// The sequence number of this heartbeat since the sender started.
    pub number: u64,
    /// True if the sender has just started and may not create membership maps yet.
    pub joining: bool,
    /// True if the sender is about to stop.
    pub leaving: bool,
    /// True if the sender's application is ready and open to clients.
    pub up: bool,
    /// The sender's access to the clients' network.
    pub network: NetworkState,
    /// The servers from which the sender receives heartbeats.
    pub hears: Members,
    /// The first server in name order that has finished joining, among the sender and the servers
    /// that it is connected to in both directions.
    pub lowest: Option<Member>,
    /// The newest membership map whose rules the sender has loaded. The sender no longer accepts
    /// traffic that this map assigns to other servers.
    pub loaded: MapVersion,
    /// The sender's MAC address for each virtual address.
    pub macs: Vec<Mac>,
    /// All drain commands that the sender knows.
    pub drains: Vec<DrainCommand>,
    /// The membership map that the sender has adopted.
    pub map: Option<MembershipMap>,
    /// The digest of the parameters that the sender has loaded from its configuration.
    #[serde(default)]
    pub configured: u64,
    /// True if the sender responds to ARP. Its map may name it as the ARP owner although it does
    /// not.
    #[serde(default)]
    pub answers_arp: bool,
    /// The servers in `map` whose kernels have recently responded to the sender's own probes.
    #[serde(default)]
    pub responding_hosts: Members,
    /// The requests that the sender has forwarded in about the last second.
    #[serde(default)]
    pub forwards_to: ForwardedRequests,
    /// The names for all server numbers in this heartbeat.
    pub roster: Roster,
    /// The servers in the sender's configuration.
    pub listed: Members,
    /// The MTU of the sender's interface for each virtual address, if it is known. The encoding is
    /// positional, so only the last field may be omitted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub mtus: Vec<Option<u32>>,
}

/// The fields of a [`FarmHeartbeat`] that have the same position, encoding and meaning in every
/// format version. Servers of different versions use them to choose one ARP owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StableFields {
    pub version: u8,
    pub joining: bool,
    pub leaving: bool,
    pub network: NetworkState,
    pub answers_arp: bool,
}

impl StableFields {
    /// Decodes untrusted bytes. Returns `None` if they are not a heartbeat of any version.
    pub fn decode(bytes: &[u8]) -> Option<StableFields> {
        let mut decoder = rmp_serde::Deserializer::from_read_ref(bytes);
        decoder.set_max_depth(limits::MAX_HEARTBEAT_DEPTH);
        decoder.deserialize_seq(StableFieldsVisitor).ok()
    }
}

struct StableFieldsVisitor;

impl<'de> Visitor<'de> for StableFieldsVisitor {
    type Value = StableFields;

    fn expecting(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("a farm heartbeat")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut fields: A) -> Result<StableFields, A::Error> {
        let stable = StableFields {
            version: skip_and_read(&mut fields, 0)?,
            joining: skip_and_read(&mut fields, 4)?,
            leaving: skip_and_read(&mut fields, 0)?,
            network: skip_and_read(&mut fields, 1)?,
            answers_arp: skip_and_read(&mut fields, 7)?,
        };
        IgnoredAny.visit_seq(fields)?;
        Ok(stable)
    }
}

/// Skips `count` fields of any type, and decodes the next one.
fn skip_and_read<'de, A: SeqAccess<'de>, T: Deserialize<'de>>(
    fields: &mut A,
    count: usize,
) -> Result<T, A::Error> {
    for _ in 0..count {
        fields.next_element::<IgnoredAny>()?;
    }
    fields
        .next_element()?
        .ok_or_else(|| de::Error::custom("too few fields"))
}

/// The reason for rejecting a heartbeat.
#[derive(Debug, thiserror::Error)]
pub enum HeartbeatError {
    /// The data is not a heartbeat, is truncated, or is too large.
    #[error("failed to decode a heartbeat of {len} bytes: {err}")]
    Malformed {
        len: usize,
        #[source]
        err: DecodeError,
    },
    /// The sender uses a different format version.
    #[error(
        "received a farm heartbeat with protocol version {0}, but this server uses version \
         {VERSION}; install the same understudy release on all servers"
    )]
    Version(u8),
    /// The content is inconsistent, or does not match this farm.
    #[error("invalid heartbeat from farm server {0} (as numbered by that server): {1}")]
    Rejected(Member, &'static str),
}

/// The reason why data cannot be decoded as a heartbeat.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    #[error("it is longer than {} bytes", limits::MAX_HEARTBEAT_LEN)]
    TooLong,
    #[error("invalid header")]
    InvalidHeader,
    #[error(transparent)]
    MessagePack(#[from] rmp_serde::decode::Error),
    #[error("{count} trailing bytes")]
    TrailingBytes { count: usize },
}

impl FarmHeartbeat {
    /// Encodes the heartbeat as MessagePack.
    pub fn encode(&self) -> Vec<u8> {
        rmp_serde::to_vec(self).expect("encoding a heartbeat into memory should not fail")
    }

    /// Decodes a heartbeat from untrusted bytes.
    pub fn decode(bytes: &[u8]) -> Result<FarmHeartbeat, HeartbeatError> {
        let unreadable = |err| HeartbeatError::Malformed {
            len: bytes.len(),
            err,
        };
        if bytes.len() > limits::MAX_HEARTBEAT_LEN {
            return Err(unreadable(DecodeError::TooLong));
        }
        // A heartbeat is an array whose first element is the version. The array header has one
        // byte for up to 15 elements, and three bytes for more.
        let version = match bytes {
            [0x90..=0x9f, version @ 0..=0x7f, ..] | [0xdc, _, _, version @ 0..=0x7f, ..] => {
                *version
            }
            _ => return Err(unreadable(DecodeError::InvalidHeader)),
        };
        if version != VERSION {
            return Err(HeartbeatError::Version(version));
        }
        let mut rest = bytes;
        let heartbeat: FarmHeartbeat =
            rmp_serde::from_read(&mut rest).map_err(|err| unreadable(err.into()))?;
        if !rest.is_empty() {
            return Err(unreadable(DecodeError::TrailingBytes { count: rest.len() }));
        }
        Ok(heartbeat)
    }

    /// Checks that the heartbeat is consistent with its roster, and valid for a farm with
    /// `addresses` virtual addresses.
    pub fn validate(&self, addresses: usize) -> Result<(), HeartbeatError> {
        let servers = self.roster.count();
        let is_known = |member: Member| usize::from(member) < servers;
        let all_servers = Members::first_n(servers);
        let within = |members: Members| members.intersection(all_servers) == members;
        let reject = |reason| Err(HeartbeatError::Rejected(self.from, reason));
        if !self.roster.is_valid() {
            return reject("its list of server names is invalid");
        }
        if !is_known(self.from)
            || !is_known(self.loaded.by.0)
            || !within(self.listed)
            || !within(self.hears)
            || !within(self.responding_hosts)
            || self.lowest.is_some_and(|member| !is_known(member))
        {
            return reject("it refers to a server that it does not name");
        }
        if self.macs.len() != addresses {
            return reject(
                "the sender has a different number of virtual IPs; use the same module.toml on \
                 all servers",
            );
        }
        if self.macs.iter().any(|mac| mac[0] & 1 == 1) {
            return reject("it contains a multicast MAC address");
        }
        if self.drains.len() > servers || self.drains.iter().any(|drain| !is_known(drain.member)) {
            return reject("it contains a drain command for an unknown server");
        }
        match &self.map {
            Some(map) if !map.is_valid(servers) => {
                reject("its list of farm members is inconsistent")
            }
            _ => Ok(()),
        }
    }
}

impl Roster {
    /// Returns the key by which map versions are ordered. The greater one is newer.
    pub fn rank_version(&self, version: MapVersion) -> (u64, Reverse<&str>) {
        (version.epoch, Reverse(self.name(version.by.0)))
    }
}

impl MembershipMap {
    pub(super) fn is_valid(&self, servers: usize) -> bool {
        let live = self.live_members();
        let within = |members: Members| members.intersection(Members::first_n(servers)) == members;
        live.count() == self.seats.len()
            && within(live)
            && self.serving.intersection(live) == self.serving
            && self.arp.is_none_or(|member| live.contains(member))
            && usize::from(self.stamp.by.0) < servers
            && self.stamp.epoch <= limits::MAX_EPOCH
            && self
                .seats
                .iter()
                .all(|entry| entry.joined <= self.stamp.epoch)
            && self.down.intersection(live) == self.down
            && self.evicted.intersection(live) == self.evicted
            && self.parameters.is_valid(servers)
            && self.past_rules.len() <= limits::MAX_PAST_RULE_SETS
            && self
                .past_rules
                .iter()
                .all(|past| past.rules.len() <= limits::MAX_RULES && past.epoch <= self.stamp.epoch)
            && self.former.iter().all(|past| past.shares.is_valid(servers))
            && self.former.len() <= limits::MAX_PAST_DISTRIBUTIONS
            && self
                .former
                .iter()
                .all(|past| within(past.serving) && past.epoch <= self.stamp.epoch)
    }

    pub fn live_members(&self) -> Members {
        self.seats.iter().map(|entry| entry.member).collect()
    }

    /// Returns the entry of `member`, or `None` if it is not in the membership map.
    pub fn find_member_entry(&self, member: Member) -> Option<&MapEntry> {
        self.seats.iter().find(|entry| entry.member == member)
    }
}

#[cfg(test)]
mod tests {
    use super::super::ports::PortRange;
    use super::super::settings::{Affinity, Protocol, Rule};
    use super::super::share::Mode;
    use super::*;
    use proptest::prelude::*;

    fn build_largest_heartbeat() -> FarmHeartbeat {
        let high_epoch = limits::MAX_EPOCH - 1;
        let all_servers = Members::first_n(limits::MAX_ROSTER_LEN);
        let members = || 0..limits::MAX_ROSTER_LEN as Member;
        let shares = Shares::new(Mode::Chain, vec![u32::MAX; limits::MAX_MEMBERS]);
        let rule = Rule {
            name: String::new(),
            protocol: Protocol::Tcp,
            ports: PortRange::new(u16::MAX - 1, u16::MAX).unwrap(),
            affinity: Affinity::ClientPort,
        };
        let rules = vec![rule; limits::MAX_RULES];
        FarmHeartbeat {
            configured: u64::MAX,
            answers_arp: true,
            responding_hosts: all_servers,
            forwards_to: (0..limits::MAX_FORWARDED_CLASSES as u16)
                .map(|index| (u16::MAX - index, all_servers))
                .collect(),
            mtus: vec![Some(u32::MAX); limits::MAX_ADDRESSES],
            roster: members()
                .map(|member| format!("{member:0len$}", len = limits::MAX_NAME_LEN))
                .collect(),
            listed: all_servers,
            version: VERSION,
            digest: u64::MAX,
            from: 31,
            run: u64::MAX,
            number: u64::MAX,
            joining: false,
            leaving: false,
            up: true,
            network: NetworkState::Suspect,
            hears: all_servers,
            lowest: Some(0),
            loaded: MapVersion {
                epoch: high_epoch,
                by: Reverse(31),
            },
            macs: vec![[0xfe; 6]; limits::MAX_ADDRESSES],
            drains: members()
                .map(|member| DrainCommand {
                    member,
                    number: u32::MAX,
                    drained: true,
                    seconds_left: u32::MAX,
                })
                .collect(),
            map: Some(MembershipMap {
                stamp: MapVersion {
                    epoch: high_epoch,
                    by: Reverse(31),
                },
                arp: Some(31),
                serving: all_servers,
                seats: members()
                    .map(|member| MapEntry {
                        member,
                        run: u64::MAX,
                        joined: high_epoch,
                    })
                    .collect(),
                former: vec![
                    PastDistribution {
                        serving: all_servers,
                        epoch: high_epoch,
                        shares: shares.clone(),
                    };
                    limits::MAX_PAST_DISTRIBUTIONS
                ],
                past_rules: vec![
                    PastRules {
                        rules: rules.clone(),
                        epoch: high_epoch
                    };
                    limits::MAX_PAST_RULE_SETS
                ],
                parameters: Parameters { shares, rules },
                down: all_servers,
                evicted: all_servers,
            }),
        }
    }

    #[test]
    fn largest_heartbeat_fits_size_limit() {
        let heartbeat = build_largest_heartbeat();
        heartbeat.validate(limits::MAX_ADDRESSES).unwrap();
        let bytes = heartbeat.encode();
        assert!(bytes.len() <= limits::MAX_HEARTBEAT_LEN, "{}", bytes.len());
        assert_eq!(FarmHeartbeat::decode(&bytes).unwrap(), heartbeat);
    }

    /// Regression test: `forwards_to` took the position of an omitted `answers_arp`.
    #[test]
    fn optional_fields_are_encoded_independently() {
        for answers_arp in [false, true] {
            for forwards_to in [Vec::new(), vec![(7, Members::first_n(2))]] {
                for mtus in [Vec::new(), vec![None, Some(1400)]] {
                    let heartbeat = FarmHeartbeat {
                        answers_arp,
                        forwards_to: forwards_to.iter().copied().collect(),
                        mtus,
                        ..build_largest_heartbeat()
                    };
                    let decoded = FarmHeartbeat::decode(&heartbeat.encode()).unwrap();
                    assert_eq!(decoded, heartbeat);
                }
            }
        }
    }

    #[test]
    fn version_mismatch_reports_version() {
        let mut bytes = build_largest_heartbeat().encode();
        bytes[1] = 9;
        assert!(matches!(
            FarmHeartbeat::decode(&bytes),
            Err(HeartbeatError::Version(9) | HeartbeatError::Malformed { .. })
        ));
        let mut small = FarmHeartbeat {
            version: 9,
            ..build_largest_heartbeat()
        };
        small.map = None;
        assert!(matches!(
            FarmHeartbeat::decode(&small.encode()),
            Err(HeartbeatError::Version(9))
        ));
    }

    #[test]
    fn inconsistent_heartbeats_are_rejected() {
        let is_rejected = |change: &dyn Fn(&mut FarmHeartbeat)| {
            let mut heartbeat = build_largest_heartbeat();
            change(&mut heartbeat);
            heartbeat.validate(limits::MAX_ADDRESSES).is_err()
        };
        assert!(is_rejected(&|heartbeat| heartbeat.from = 64));
        assert!(is_rejected(&|heartbeat| heartbeat.loaded.by = Reverse(64)));
        for name in [|_| "a".to_owned(), |n| "a".repeat(n), |n| "a".repeat(n + 1)] {
            assert!(is_rejected(
                &|heartbeat| heartbeat.roster = (0..64).map(name).collect()
            ));
        }
        for number in [|_| Some(0), |member| Some(member + 40)] {
            assert!(is_rejected(&|heartbeat| {
                let shares = &mut heartbeat.map.as_mut().unwrap().parameters.shares;
                *shares = shares.renumber(number).unwrap();
            }));
        }
        assert!(is_rejected(&|heartbeat| heartbeat.macs = Vec::new()));
        assert!(is_rejected(&|heartbeat| heartbeat.macs[3][0] = 0xff));
        assert!(is_rejected(&|heartbeat| heartbeat.drains[0].member = 77));
        assert!(is_rejected(&|heartbeat| heartbeat
            .map
            .as_mut()
            .unwrap()
            .seats[0]
            .member = 1));
        assert!(is_rejected(&|heartbeat| heartbeat
            .map
            .as_mut()
            .unwrap()
            .stamp
            .epoch = u64::MAX));
        assert!(is_rejected(&|heartbeat| heartbeat
            .map
            .as_mut()
            .unwrap()
            .seats
            .clear()));
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_do_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..400)) {
            let _ = FarmHeartbeat::decode(&bytes);
        }

        #[test]
        fn corrupt_heartbeats_do_not_panic(
            index in 0_usize..16_000,
            byte in any::<u8>(),
            truncated_len in 0_usize..17_000,
        ) {
            let mut bytes = build_largest_heartbeat().encode();
            let length = bytes.len();
            bytes[index % length] = byte;
            bytes.truncate(truncated_len.min(length).max(1));
            if let Ok(heartbeat) = FarmHeartbeat::decode(&bytes) {
                let _ = heartbeat.validate(limits::MAX_ADDRESSES);
            }
        }
    }
}
