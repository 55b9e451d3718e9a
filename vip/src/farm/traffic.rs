//! Detects that this server receives requests from clients but answers none, by comparing nftables
//! counters. The result is evidence for the status, and does not affect the farm: a client must not
//! be able to move a server's share.
//!
//! Only the complete absence of answers counts, never a ratio. An idle server has no requests, and
//! a flooded one still answers some.

mod counters;

pub(super) use counters::build_counter_rules;

use super::rules::{self, LocalAddress};
use super::settings::Rule;
use super::share::{Member, Members};
use crate::query::{NLM_F_DUMP, append_attribute, find_attribute, open_socket, run_query};
use counters::{Comparison, Exchange, build_forwarding_counter_name, list_comparisons};
use rustix::io::Errno;
use rustix::net::netlink::NETFILTER;
use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::time::Duration;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// A fault needs unanswered requests in this many samples, of which the first and the last are at
/// least [`MIN_SPAN`] apart. The retransmissions of a single TCP client reach both within 7 s.
const MIN_SAMPLES: u32 = 3;
const MIN_SPAN: Duration = Duration::from_secs(4);
/// The time without a request after which unanswered ones are no longer evidence.
const EVIDENCE_LIFETIME: Duration = Duration::from_secs(30);
/// The time without a refusal after which an admitted datagram counts as accepted. The kernel sends
/// only one ICMP error per second to a client, so a single sample may lack one.
const REFUSAL_GAP: Duration = Duration::from_secs(3);

// Constants from `linux/netfilter/nf_tables.h`. The high byte of a message type is the subsystem.
const NFT_MSG_GETOBJ: u16 = (10 << 8) | 19;
const NFTA_OBJ_TABLE: u16 = 1;
const NFTA_OBJ_NAME: u16 = 2;
const NFTA_OBJ_DATA: u16 = 4;
const NFTA_COUNTER_PACKETS: u16 = 2;
const NFGENMSG_LEN: usize = 4;

/// The packet counts of the farm's counters, by name.
type Sample = BTreeMap<String, u64>;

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
    /// True if this server is expected to answer.
    pub is_serving: bool,
    /// True if another server reports that it forwards connection requests to this one.
    pub is_forwarding_target: bool,
}

/// Samples the counters of one farm.
#[derive(Debug, Default)]
pub(super) struct TrafficMonitor {
    /// It stays open, because closing it waits for a running nftables transaction.
    socket: Option<OwnedFd>,
    next_sample: Duration,
    previous: Sample,
    /// The current silences, by the description of the fault that each indicates.
    silences: BTreeMap<String, Silence>,
}

impl TrafficMonitor {
    pub fn is_sample_due(&self, now: Duration) -> bool {
        now >= self.next_sample
    }

    /// Reads and evaluates the counters. Returns the servers to which this one has forwarded
    /// connection requests since the previous sample.
    pub fn take_sample(
        &mut self,
        module: &str,
        context: &TrafficContext<'_>,
        now: Duration,
    ) -> Members {
        self.next_sample = now + SAMPLE_INTERVAL;
        let sample = self.read_counters(module).unwrap_or_else(|err| {
            tracing::debug!(module, %err, "failed to read the farm's packet counters");
            Sample::new()
        });
        self.evaluate(sample, context, now)
    }

    /// Describes a fault for which there is enough evidence.
    pub fn find_fault(&self) -> Option<&str> {
        let (fault, _) = self.silences.iter().find(|(_, silence)| {
            silence.samples >= MIN_SAMPLES
                && silence.last_request >= silence.first_request + MIN_SPAN
        })?;
        Some(fault.as_str())
    }

    fn evaluate(&mut self, sample: Sample, context: &TrafficContext<'_>, now: Duration) -> Members {
        let previous = std::mem::take(&mut self.previous);
        // `None` unless both samples have the counter. A flush of the ruleset resets it.
        let has_increased = |name: &str| -> Option<bool> {
            let increase = sample.get(name)?.checked_sub(*previous.get(name)?)?;
            Some(increase > 0)
        };
        let old_silences = std::mem::take(&mut self.silences);
        let mut record = |fault: String, has_requests: Option<bool>, has_answers: Option<bool>| {
            if !context.is_serving || has_answers != Some(false) {
                return;
            }
            let mut silence = (old_silences.get(&fault).copied())
                .filter(|silence| now < silence.last_request + EVIDENCE_LIFETIME);
            if has_requests == Some(true) {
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
        let mut has_arrivals: Option<bool> = None;
        for comparison in list_comparisons(context.locals, context.rules) {
            let has_requests = has_increased(&comparison.request_counter_name());
            let mut has_answers = has_increased(&comparison.answer_counter_name());
            let fault = describe_fault(&comparison);
            // An application that never replies has no other way to end the warning.
            if comparison.exchange == Exchange::Refusal
                && has_requests == Some(false)
                && has_increased(&comparison.admitted_counter_name()) == Some(true)
                && (old_silences.get(&fault))
                    .is_some_and(|old| now >= old.last_request + REFUSAL_GAP)
            {
                has_answers = Some(true);
            }
            if comparison.exchange == Exchange::Connect {
                has_arrivals = has_arrivals.max(has_requests);
            }
            record(fault, has_requests, has_answers);
        }
        record(
            FORWARDING_FAULT.to_owned(),
            Some(context.is_forwarding_target),
            has_arrivals,
        );
        let is_target =
            |member: &Member| has_increased(&build_forwarding_counter_name(*member)) == Some(true);
        let targets: Members = Members::first_n(super::limits::MAX_MEMBERS)
            .iter()
            .filter(is_target)
            .collect();
        self.previous = sample;
        targets
    }

    /// Reads the counters through netlink, because `nft` would also read all pinned connections.
    fn read_counters(&mut self, module: &str) -> Result<Sample, Errno> {
        let socket = match self.socket.take() {
            Some(socket) => socket,
            None => open_socket(Some(NETFILTER))?,
        };
        // The unspecified family selects all tables of this name.
        let mut body = vec![0_u8; NFGENMSG_LEN];
        let table = format!("{}\0", rules::table_name(module));
        append_attribute(&mut body, NFTA_OBJ_TABLE, table.as_bytes());
        let mut sample = Sample::new();
        run_query(&socket, NFT_MSG_GETOBJ, NLM_F_DUMP, &body, |response| {
            sample.extend(parse_counter(response));
        })?;
        self.socket = Some(socket);
        Ok(sample)
    }
}

const FORWARDING_FAULT: &str = "the connection requests that another server forwards to it do not \
     arrive; check its ingress filters and the switch";

fn describe_fault(comparison: &Comparison) -> String {
    let (ip, ports) = (comparison.ip, comparison.ports);
    match comparison.exchange {
        Exchange::Connect => format!(
            "it accepts none of the connections to TCP port {ports} of {ip}; check its firewall, \
             its routes, and that the application listens on that address"
        ),
        Exchange::Segment => format!(
            "it acknowledges none of the data sent to TCP port {ports} of {ip}; check its firewall"
        ),
        Exchange::Datagram => {
            format!("its firewall drops all datagrams to UDP port {ports} of {ip}")
        }
        Exchange::Refusal => format!(
            "it refuses the datagrams to UDP port {ports} of {ip}; check its firewall, and that \
             the application listens on that address"
        ),
    }
}

fn parse_counter(response: &[u8]) -> Option<(String, u64)> {
    let attributes = response.get(NFGENMSG_LEN..)?;
    let name = find_attribute(attributes, NFTA_OBJ_NAME)?.strip_suffix(&[0])?;
    let data = find_attribute(attributes, NFTA_OBJ_DATA)?;
    let packets = find_attribute(data, NFTA_COUNTER_PACKETS)?.first_chunk::<8>()?;
    let name = String::from_utf8_lossy(name).into_owned();
    Some((name, u64::from_be_bytes(*packets)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::farm::{Affinity, PortRange, Protocol};

    /// Takes one sample for each of `seconds`, in which the connection counters have the values
    /// `count(second)`. Returns the seconds at which a fault was reported.
    fn list_faulty_seconds(
        seconds: u64,
        is_forwarding_target: bool,
        count: impl Fn(u64) -> (u64, u64),
    ) -> Vec<u64> {
        let build_sample = |comparisons: &[Comparison], second: u64| {
            let (requests, answers) = count(second);
            Sample::from([
                (comparisons[0].request_counter_name(), requests),
                (comparisons[0].answer_counter_name(), answers),
            ])
        };
        evaluate_samples(Protocol::Tcp, seconds, is_forwarding_target, build_sample)
    }

    /// Like [`list_faulty_seconds`], but for arbitrary counters of a rule for `protocol`.
    fn evaluate_samples(
        protocol: Protocol,
        seconds: u64,
        is_forwarding_target: bool,
        build_sample: impl Fn(&[Comparison], u64) -> Sample,
    ) -> Vec<u64> {
        let locals = [LocalAddress {
            ip: "10.0.0.100".parse().unwrap(),
            interface: "eth0".into(),
            interface_index: Some(2),
            mac: [2, 0, 0, 0, 0, 0],
            node_ip: "10.0.0.1".parse().unwrap(),
        }];
        let rules = [Rule {
            name: "http".into(),
            protocol,
            ports: PortRange::single(80),
            affinity: Affinity::ClientIp,
        }];
        let context = TrafficContext {
            locals: &locals,
            rules: &rules,
            is_serving: true,
            is_forwarding_target,
        };
        let comparisons = list_comparisons(&locals, &rules);
        let mut monitor = TrafficMonitor::default();
        let mut faulty = Vec::new();
        for second in 0..seconds {
            let sample = build_sample(&comparisons, second);
            monitor.evaluate(sample, &context, Duration::from_secs(second));
            if monitor.find_fault().is_some() {
                faulty.push(second);
            }
        }
        faulty
    }

    #[test]
    fn unanswered_requests_are_a_fault_until_one_is_answered() {
        let faulty = list_faulty_seconds(12, false, |second| (second, second / 8));
        assert_eq!(faulty, [5, 6, 7]);
    }

    #[test]
    fn retransmissions_of_one_client_are_a_fault_that_expires() {
        let count_sent = |second: u64| [1, 2, 4, 8].iter().filter(|at| **at <= second).count();
        let faulty = list_faulty_seconds(60, false, |second| (count_sent(second) as u64, 0));
        assert_eq!(faulty, (8..38).collect::<Vec<u64>>());
    }

    #[test]
    fn idleness_floods_bursts_and_resets_are_no_fault() {
        let counts: [fn(u64) -> (u64, u64); 4] = [
            |_| (7, 7),
            |second| (second * 1_000_000, second),
            |second| (second.min(3) * 1_000, 0),
            |second| (second % 3, second % 3),
        ];
        for count in counts {
            assert!(list_faulty_seconds(60, false, count).is_empty());
        }
    }

    /// Regression test: for an application that never replies, the warning lasted another 30 s.
    #[test]
    fn refusals_are_no_fault_once_datagrams_are_accepted() {
        let build_sample = |comparisons: &[Comparison], second: u64| {
            let (datagrams, refusals) = (comparisons[0], comparisons[1]);
            Sample::from([
                (datagrams.request_counter_name(), second),
                (datagrams.answer_counter_name(), second),
                (refusals.request_counter_name(), second.min(6)),
                (refusals.answer_counter_name(), 0),
            ])
        };
        let faulty = evaluate_samples(Protocol::Udp, 20, false, build_sample);
        assert_eq!(faulty, [5, 6, 7, 8]);
    }

    #[test]
    fn forwarded_requests_must_arrive() {
        assert_eq!(list_faulty_seconds(7, true, |_| (0, 0)), [5, 6]);
        assert!(list_faulty_seconds(7, true, |second| (second, second)).is_empty());
    }
}
