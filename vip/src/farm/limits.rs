//! All limits and timeouts of a farm.

use std::time::Duration;

/// The maximum number of servers in a farm's configuration.
pub const MAX_MEMBERS: usize = 32;
/// The maximum number of servers in a roster, which includes those that are being added and those
/// of previous distributions. A set of servers is a 64-bit mask.
pub const MAX_ROSTER_LEN: usize = 64;
/// The number of hash buckets into which traffic is divided.
///
/// As measured for 2 to 32 live servers out of 2 to 32 of equal weight, each share is within 3.7 %
/// of an even split (5.4 % with half as many buckets). Adjacent buckets of one server share one
/// rule.
pub const BUCKETS: u32 = 32_768;
/// The maximum weight of a server.
pub const MAX_WEIGHT: u32 = 100;
/// The maximum number of rules in a farm.
pub const MAX_RULES: usize = 64;
/// The maximum number of virtual addresses in a farm.
pub const MAX_ADDRESSES: usize = 16;
/// The maximum product of a farm's servers, virtual addresses and rules. Each combination has
/// packet counters, and `nft` needs more than a second to load 10,000 of them.
pub const MAX_FORWARDING_PATHS: usize = 2048;
/// The maximum length of a module or server name, in bytes. The escaped name must fit into a table
/// name.
pub const MAX_NAME_LEN: usize = 60;
/// The maximum size of a heartbeat, in bytes. It is sufficient for a farm that has reached all
/// other limits.
pub const MAX_HEARTBEAT_LEN: usize = 16 * 1024;

/// The maximum nesting depth in a heartbeat of another format version.
pub const MAX_HEARTBEAT_DEPTH: usize = 32;
/// The number of previous assignments of client buckets to servers that a farm retains, so that
/// connections established under them can still be routed.
pub const MAX_PAST_DISTRIBUTIONS: usize = 16;
/// The number of previous sets of load-balancing rules that a farm retains, so that connections
/// established under them can still be routed.
pub const MAX_PAST_RULE_SETS: usize = 3;
/// The number of previous run IDs (one for each start of a server) that are retained per server, so
/// that a delayed heartbeat from before a restart is not mistaken for another restart.
pub const PAST_RUNS: usize = 4;
/// Heartbeats from a restarted server are accepted only after none has arrived from its previous
/// daemon process for this long (two heartbeat intervals).
pub const NEW_RUN_SILENCE: Duration = Duration::from_millis(200);
/// The highest valid epoch of a membership map. The limit prevents the counter from overflowing.
pub const MAX_EPOCH: u64 = 1 << 62;

/// The interval between the heartbeats of a server.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);
/// A server is considered lost after this time without a heartbeat. The daemon always replaces this
/// value with the module's `lost_after`, whose default depends on the cluster's profile.
pub const LOST_AFTER: Duration = Duration::from_millis(700);
/// The range of values that may be configured instead of [`LOST_AFTER`].
pub const LOST_AFTER_RANGE: [Duration; 2] = [Duration::from_millis(300), Duration::from_secs(60)];
/// The interval at which Linux repeats an ARP request. Heartbeats may take this long to resume
/// after a link has returned.
pub const ARP_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The default time for which a drained server keeps its established flows.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(300);

/// The maximum number of connections in one tracking set. Each server keeps one such set per farm
/// member, address family and protocol.
pub const MAX_FLOWS: u32 = 262_144;
/// The time for which an established TCP connection is tracked after its last packet.
pub const TCP_FLOW_TIMEOUT: &str = "1h";
/// The time for which a TCP connection is tracked while it is opening or after it has closed. It
/// exceeds [`TCP_CLOSING_TIMEOUT`], so that traffic on a half-closed connection refreshes the entry
/// in time.
pub const TCP_TRANSIENT_TIMEOUT: &str = "60s";
/// The time after a FIN or RST during which the remaining packets of the connection do not restore
/// its long tracking timeout.
pub const TCP_CLOSING_TIMEOUT: &str = "20s";
/// The time for which a UDP sender is tracked after its last datagram.
pub const UDP_FLOW_TIMEOUT: &str = "3m";
/// The time for which later fragments are routed like the first fragment of their packet. It
/// matches the reassembly timeout of Linux.
pub const FRAGMENT_TIMEOUT: &str = "30s";
/// The maximum number of fragmented packets that are tracked per server.
pub const MAX_FRAGMENTED_PACKETS: u32 = 65_536;
/// The rate at which a server is given fragments that it probably does not need. Over
/// [`FRAGMENT_TIMEOUT`], full-sized Ethernet frames fill less than half of the 4 MiB that Linux has
/// for reassembly by default.
pub const SPECULATIVE_FRAGMENT_RATE: &str = "20/second burst 200 packets";
/// The time for which the destination of a translated datagram is recorded. It only has to cover
/// the datagram's path through the firewall.
pub const TRANSLATION_TIMEOUT: &str = "1s";
/// The maximum number of request classes whose forwarding is reported in one heartbeat.
pub const MAX_FORWARDED_CLASSES: usize = 64;

/// The timeout for one run of `nft`. The largest ruleset loads in 0.2 s.
pub const NFT_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for listing tables. nft 1.0.6 reads all sets to do so, which takes seconds with
/// 200,000 tracked connections.
pub const NFT_LIST_TIMEOUT: Duration = Duration::from_secs(60);
/// The time for which one iteration of the farm's loop waits for rules to load. It is usually
/// sufficient, and far below [`LOST_AFTER`].
pub const LOAD_WAIT: Duration = Duration::from_millis(50);
/// The delay before a failed load of the nftables rules is retried.
pub const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The interval between checks of the rules and addresses when the kernel reports no change.
pub const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The number of recent `nft` PIDs that are retained to recognise the farm's own changes. The
/// kernel reports changes immediately.
pub const RECENT_NFT_PIDS: usize = 64;
/// The maximum number of characters retained from the error output of `nft`.
pub const MAX_NFT_ERROR_LEN: usize = 2_000;

/// The time after which a missing interface or host address excludes a server. A quicker restart of
/// the network keeps the server's connections.
pub const INTERFACE_FAULT_GRACE: Duration = Duration::from_millis(1_500);

/// The announcement times, relative to the moment that an address moved to this server. Afterwards
/// it is announced every [`ANNOUNCE_EVERY`].
pub const ANNOUNCE_AT: [Duration; 5] = [
    Duration::ZERO,
    Duration::from_millis(50),
    Duration::from_millis(200),
    Duration::from_secs(1),
    Duration::from_secs(2),
];
/// The interval between announcements after the initial burst.
pub const ANNOUNCE_EVERY: Duration = Duration::from_secs(60);
