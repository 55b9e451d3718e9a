//! Detects that this server receives requests from clients but answers none, by comparing nftables
//! counters. The result is evidence for the status, and does not affect the farm: a client must not
//! be able to move a server's share.
//!
//! Only the complete absence of answers counts, never a ratio. An idle server has no requests, and
//! a flooded one still answers some.

mod counters;

pub(super) use counters::build_counter_rules;

use super::heartbeat::ForwardedRequests;
use super::limits;
use super::rules::{self, LocalAddress};
use super::settings::Rule;
use super::share::{Member, Members};
use crate::host::netlink::Netlink;
use crate::host::nftables;
use counters::{RequestClass, RequestKind, Stage, list_request_classes};
use rustix::io::Errno;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// A fault needs unanswered requests in this many samples, of which the first and the last are at
/// least [`MIN_SPAN`] apart. The retransmissions of a single TCP client reach both within 7 s.
const MIN_SAMPLES: u32 = 3;
const MIN_SPAN: Duration = Duration::from_secs(4);
/// The time without a request after which unanswered ones are no longer evidence.
const EVIDENCE_LIFETIME: Duration = Duration::from_secs(30);
/// The time without a refusal after which an admitted datagram counts as accepted. The kernel
/// reports a missing container only once per attempt to resolve its address, which takes 3 s.
const REFUSAL_GAP: Duration = Duration::from_secs(5);

/// The result of one query of the kernel.
#[derive(Debug, Default)]
struct Sample {
    /// The packet counts of the farm's counters, by name.
    counts: BTreeMap<String, u64>,
    /// True if the host has a flowtable, which takes packets past the IP stack and its counters.
    has_flowtable: bool,
}

impl Sample {
    /// Returns `None` unless both samples have the counter. A flush of the ruleset resets it.
    fn has_increased(&self, previous: &Sample, class: &RequestClass, stage: Stage) -> Option<bool> {
        let name = class.counter_name(stage);
        let (new, old) = (self.counts.get(&name)?, previous.counts.get(&name)?);
        Some(new.checked_sub(*old)? > 0)
    }
}

/// The part of their path in which requests are lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Loss {
    /// Between another server's rules and this server's interface.
    Forwarding,
    /// Between the interface and the farm's rules.
    BeforeRules,
    /// Between the farm's rules and the IP stack.
    AfterRules,
    /// In the IP stack.
    Unanswered,
    /// After the firewall, with an ICMP error.
    Refused,
}

/// Successive samples with requests, but without an answer.
#[derive(Clone, Copy, Debug)]
struct Silence {
    first_request: Duration,
    last_request: Duration,
    samples: u32,
}

/// The state of the farm when a sample is taken.
pub(super) struct TrafficContext<'a> {
    pub locals: &'a [LocalAddress],
    /// The load-balancing rules in force.
    pub rules: &'a [Rule],
    /// All servers in the roster.
    pub servers: Members,
    /// True if this server is expected to answer.
    pub is_serving: bool,
    /// The IDs of the request classes that other servers are forwarding to this one.
    pub forwarded_here: BTreeSet<u16>,
}

/// Samples the counters of one farm.
#[derive(Debug, Default)]
pub(super) struct TrafficMonitor {
    /// It stays open, because closing it waits for a running nftables transaction.
    socket: Option<Netlink>,
    next_sample: Duration,
    previous: Sample,
    /// The current silences, by the description of the fault that each indicates.
    silences: BTreeMap<String, Silence>,
    /// True if the rules were loaded without counters.
    lacks_counters: bool,
}

impl TrafficMonitor {
    pub fn is_sample_due(&self, now: Duration) -> bool {
        now >= self.next_sample
    }

    /// Records whether the loaded rules include the counters.
    pub fn set_counters_loaded(&mut self, are_loaded: bool) {
        self.lacks_counters = !are_loaded;
    }

    /// Reads and evaluates the counters. Returns the requests that this server has forwarded since
    /// the previous sample.
    pub fn take_sample(
        &mut self,
        module: &str,
        context: &TrafficContext<'_>,
        now: Duration,
    ) -> ForwardedRequests {
        self.next_sample = now + SAMPLE_INTERVAL;
        let sample = self.read_counters(module);
        self.evaluate(sample, context, now)
    }

    /// Describes a fault for which there is enough evidence, or the lack of counters.
    pub fn find_fault(&self) -> Option<&str> {
        if self.lacks_counters {
            return Some(MISSING_COUNTERS);
        }
        let (fault, _) = self.silences.iter().find(|(_, silence)| {
            silence.samples >= MIN_SAMPLES
                && silence.last_request >= silence.first_request + MIN_SPAN
        })?;
        Some(fault.as_str())
    }

    fn evaluate(
        &mut self,
        sample: Result<Sample, Errno>,
        context: &TrafficContext<'_>,
        now: Duration,
    ) -> ForwardedRequests {
        let previous = std::mem::take(&mut self.previous);
        let old_silences = std::mem::take(&mut self.silences);
        let mut record = |fault: String, has_requests: bool| {
            let mut silence = old_silences
                .get(&fault)
                .copied()
                .filter(|silence| now < silence.last_request + EVIDENCE_LIFETIME);
            if has_requests {
                silence = Some(Silence {
                    first_request: silence.map_or(now, |silence| silence.first_request),
                    last_request: now,
                    samples: silence.map_or(1, |silence| silence.samples.saturating_add(1)),
                });
            }
            if let Some(silence) = silence {
                self.silences.insert(fault, silence);
            }
        };
        let sample = sample.unwrap_or_else(|err| {
            let fault = format!("its packet counters cannot be read ({err}); restart its daemon");
            record(fault, true);
            Sample::default()
        });
        let mut forwarded = Vec::new();
        for class in list_request_classes(context.locals, context.rules) {
            let has_increased = |stage: Stage| sample.has_increased(&previous, &class, stage);
            let has_counted = |stage: Stage| has_increased(stage) == Some(true);
            // With `br_netfilter`, a datagram passes the prerouting hook before the farm's rules,
            // which may then forward it to another server.
            let are_all_for_others = has_counted(Stage::Filtered) && !has_counted(Stage::Accepted);
            for (loss, requests, answers) in list_comparisons(&class, &sample, context) {
                if has_increased(answers) != Some(false) {
                    continue;
                }
                let has_requests = match requests {
                    None => context.forwarded_here.contains(&class.id()),
                    Some(Stage::Entered) if are_all_for_others => false,
                    Some(stage) => has_counted(stage),
                };
                let fault = describe_fault(&class, loss);
                // An application that never replies has no other way to end the warning.
                let have_refusals_ended = loss == Loss::Refused
                    && !has_requests
                    && has_counted(Stage::Answered)
                    && old_silences
                        .get(&fault)
                        .is_some_and(|old| now >= old.last_request + REFUSAL_GAP);
                if !have_refusals_ended {
                    record(fault, has_requests);
                }
            }
            let is_target = |member: &Member| has_counted(Stage::Forwarded(*member));
            let targets: Members = context.servers.iter().filter(is_target).collect();
            if !targets.is_empty() {
                forwarded.push((class.id(), targets));
            }
        }
        self.previous = sample;
        // Classes that exceed the limit take turns.
        let start = now.as_secs() as usize * limits::MAX_FORWARDED_CLASSES % forwarded.len().max(1);
        forwarded.rotate_left(start);
        forwarded.truncate(limits::MAX_FORWARDED_CLASSES);
        forwarded.into_iter().collect()
    }

    /// Reads the counters through netlink, because `nft` would also read all pinned connections.
    fn read_counters(&mut self, module: &str) -> Result<Sample, Errno> {
        let socket = self
            .socket
            .take()
            .map_or_else(Netlink::open_netfilter, Ok)?;
        let socket = self.socket.insert(socket);
        Ok(Sample {
            has_flowtable: nftables::has_flowtable(socket)?,
            counts: BTreeMap::from_iter(nftables::read_counters(
                socket,
                &rules::table_name(module),
            )?),
        })
    }
}

/// Returns each loss that can be detected for `class`, with the stages before and after it. The
/// first stage is `None` if it is on another server.
fn list_comparisons(
    class: &RequestClass,
    sample: &Sample,
    context: &TrafficContext<'_>,
) -> Vec<(Loss, Option<Stage>, Stage)> {
    // An ARP owner without a share still receives the requests for the other servers.
    let mut comparisons = vec![(Loss::BeforeRules, Some(Stage::Arrived), Stage::Filtered)];
    if !context.is_serving {
        return comparisons;
    }
    comparisons.push((Loss::Forwarding, None, Stage::Arrived));
    if class.kind == RequestKind::Datagram {
        if !sample.has_flowtable {
            comparisons.push((Loss::AfterRules, Some(Stage::Accepted), Stage::Entered));
        }
        comparisons.push((Loss::Unanswered, Some(Stage::Entered), Stage::Answered));
        comparisons.push((Loss::Refused, Some(Stage::Refused), Stage::Replied));
    } else {
        comparisons.push((Loss::Unanswered, Some(Stage::Accepted), Stage::Answered));
    }
    comparisons
}

const MISSING_COUNTERS: &str = "its packet counters cannot be loaded, so unanswered clients would \
     not be detected; install the kernel module nft_objref";

/// Returns a description that is unique for `class` and `loss`.
fn describe_fault(class: &RequestClass, loss: Loss) -> String {
    let (ip, ports) = (class.ip, class.ports);
    let requests = match class.kind {
        RequestKind::Connect => format!("the connections to TCP port {ports} of {ip}"),
        RequestKind::Segment => format!("the segments sent to TCP port {ports} of {ip}"),
        RequestKind::Datagram => format!("the datagrams to UDP port {ports} of {ip}"),
    };
    match (loss, class.kind) {
        (Loss::Forwarding, _) => format!(
            "{requests} that another server forwards to it do not arrive; check the switch, that \
             server's egress filters, and its own tc and XDP filters"
        ),
        (Loss::BeforeRules, _) => {
            format!("an ingress chain of its firewall drops {requests} before the farm's rules")
        }
        (Loss::AfterRules, _) => {
            format!("an ingress chain of its firewall drops {requests} after the farm's rules")
        }
        (Loss::Unanswered, RequestKind::Connect) => format!(
            "it accepts none of {requests}; check its firewall, its routes, and that the \
             application listens on that address"
        ),
        (Loss::Unanswered, RequestKind::Segment) => {
            format!("it acknowledges none of {requests}; check its firewall")
        }
        (Loss::Unanswered, RequestKind::Datagram) => format!(
            "it delivers none of {requests}; check its firewall, its routes, and for a container \
             that forwarding is enabled"
        ),
        (Loss::Refused, _) => format!(
            "it refuses {requests}; check its firewall, and that the application or its container \
             listens on that address"
        ),
    }
}

#[cfg(test)]
mod tests;
