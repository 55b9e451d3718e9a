//! Evaluates sequences of counter values, with one sample per second.

use super::*;
use crate::farm::{Affinity, PortRange, Protocol};

/// A server with one virtual IP.
struct TestServer {
    locals: [LocalAddress; 1],
    rules: Vec<Rule>,
    is_serving: bool,
    forwarded_here: BTreeSet<u16>,
    has_flowtable: bool,
    monitor: TrafficMonitor,
}

impl TestServer {
    /// Creates a serving server with `rule_count` rules for `protocol`.
    fn new(protocol: Protocol, rule_count: u16) -> TestServer {
        let build_rule = |port: u16| Rule {
            name: String::new(),
            protocol,
            ports: PortRange::single(port),
            affinity: Affinity::ClientIp,
        };
        TestServer {
            locals: [LocalAddress {
                ip: "10.0.0.100".parse().unwrap(),
                interface: "eth0".into(),
                interface_index: Some(2),
                mac: [2, 0, 0, 0, 0, 0],
                node_ip: "10.0.0.1".parse().unwrap(),
                prefix: 24,
                needs_subnet_route: false,
            }],
            rules: (1..=rule_count).map(build_rule).collect(),
            is_serving: true,
            forwarded_here: BTreeSet::new(),
            has_flowtable: false,
            monitor: TrafficMonitor::default(),
        }
    }

    fn evaluate(&mut self, sample: Result<Sample, Errno>, second: u64) -> ForwardedRequests {
        let context = TrafficContext {
            locals: &self.locals,
            rules: &self.rules,
            servers: Members::first_n(2),
            is_serving: self.is_serving,
            forwarded_here: self.forwarded_here.clone(),
        };
        self.monitor
            .evaluate(sample, &context, Duration::from_secs(second))
    }

    /// Returns a sample in which all classes have the same `counts`.
    fn build_sample(&self, counts: &[(Stage, u64)]) -> Sample {
        let mut sample = Sample {
            has_flowtable: self.has_flowtable,
            ..Sample::default()
        };
        for class in list_request_classes(&self.locals, &self.rules) {
            for (stage, count) in counts {
                sample.counts.insert(class.counter_name(*stage), *count);
            }
        }
        sample
    }

    /// Takes `seconds` samples with the values `count(second)`. Returns the seconds at which a
    /// fault was reported.
    fn list_faulty_seconds<const N: usize>(
        &mut self,
        seconds: u64,
        count: impl Fn(u64) -> [(Stage, u64); N],
    ) -> Vec<u64> {
        self.monitor = TrafficMonitor::default();
        let is_faulty = |second: &u64| {
            self.evaluate(Ok(self.build_sample(&count(*second))), *second);
            self.monitor.find_fault().is_some()
        };
        (0..seconds).filter(is_faulty).collect()
    }
}

/// Returns the faulty seconds of a TCP rule with `count(second)` requests and answers.
fn list_unanswered_seconds(seconds: u64, count: impl Fn(u64) -> (u64, u64)) -> Vec<u64> {
    TestServer::new(Protocol::Tcp, 1).list_faulty_seconds(seconds, |second| {
        let (requests, answers) = count(second);
        [(Stage::Accepted, requests), (Stage::Answered, answers)]
    })
}

#[test]
fn unanswered_requests_are_a_fault_until_one_is_answered() {
    let faulty = list_unanswered_seconds(12, |second| (second, second / 8));
    assert_eq!(faulty, [5, 6, 7]);
}

#[test]
fn retransmissions_of_one_client_are_a_fault_that_expires() {
    let count_sent = |second: u64| [1, 2, 4, 8].iter().filter(|at| **at <= second).count();
    let faulty = list_unanswered_seconds(60, |second| (count_sent(second) as u64, 0));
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
        assert!(list_unanswered_seconds(60, count).is_empty());
    }
}

/// Regression test: for an application that never replies, the warning lasted another 30 s.
#[test]
fn refusals_are_no_fault_once_datagrams_are_accepted() {
    let faulty = TestServer::new(Protocol::Udp, 1).list_faulty_seconds(20, |second| {
        [
            (Stage::Answered, second),
            (Stage::Refused, second.min(6)),
            (Stage::Replied, 0),
        ]
    });
    assert_eq!(faulty, [5, 6, 7, 8, 9, 10]);
}

#[test]
fn forwarded_requests_must_arrive() {
    for protocol in [Protocol::Tcp, Protocol::Udp] {
        let mut server = TestServer::new(protocol, 1);
        let no_arrivals = |_| [(Stage::Arrived, 0)];
        assert!(server.list_faulty_seconds(7, no_arrivals).is_empty());
        server.forwarded_here.insert(0);
        assert_eq!(server.list_faulty_seconds(7, no_arrivals), [5, 6]);
        let arrivals = |second| [(Stage::Arrived, second)];
        assert!(server.list_faulty_seconds(7, arrivals).is_empty());
    }
}

#[test]
fn server_without_a_share_reports_only_losses_before_its_rules() {
    let mut server = TestServer::new(Protocol::Tcp, 1);
    server.is_serving = false;
    let unanswered = |second| [(Stage::Accepted, second), (Stage::Answered, 0)];
    assert!(server.list_faulty_seconds(7, unanswered).is_empty());
    let dropped = |second| [(Stage::Arrived, second), (Stage::Filtered, 0)];
    assert_eq!(server.list_faulty_seconds(7, dropped), [5, 6]);
}

#[test]
fn datagrams_may_bypass_the_ip_stack_only_through_a_flowtable() {
    let mut server = TestServer::new(Protocol::Udp, 1);
    let bypassing = |second| [(Stage::Accepted, second), (Stage::Entered, 0)];
    assert_eq!(server.list_faulty_seconds(7, bypassing), [5, 6]);
    server.has_flowtable = true;
    assert!(server.list_faulty_seconds(7, bypassing).is_empty());
}

/// With `br_netfilter`, datagrams for all servers pass the ARP owner's prerouting hook.
#[test]
fn datagrams_for_other_servers_need_no_local_delivery() {
    let mut server = TestServer::new(Protocol::Udp, 1);
    for (accepted_per_second, expected) in [(0, &[][..]), (1, &[5, 6])] {
        let faulty = server.list_faulty_seconds(7, |second| {
            [
                (Stage::Entered, second),
                (Stage::Filtered, second),
                (Stage::Accepted, second * accepted_per_second),
                (Stage::Answered, 0),
            ]
        });
        assert_eq!(faulty, expected);
    }
}

/// Regression test: the error was only logged.
#[test]
fn unreadable_counters_are_a_fault_until_they_are_read() {
    let mut server = TestServer::new(Protocol::Tcp, 1);
    for second in 0..5 {
        assert_eq!(server.monitor.find_fault(), None);
        server.evaluate(Err(Errno::MFILE), second);
    }
    assert!(server.monitor.find_fault().is_some());
    server.evaluate(Ok(Sample::default()), 5);
    assert_eq!(server.monitor.find_fault(), None);
}

#[test]
fn forwarded_classes_beyond_the_limit_take_turns() {
    let mut server = TestServer::new(Protocol::Tcp, 50);
    let mut reported = ForwardedRequests::new();
    for second in 0..3 {
        let counts = [(Stage::Forwarded(0), 0), (Stage::Forwarded(1), second)];
        let forwarded = server.evaluate(Ok(server.build_sample(&counts)), second);
        assert!(forwarded.len() <= limits::MAX_FORWARDED_CLASSES);
        reported.extend(forwarded);
    }
    let expected = (0..100).map(|class| (class, Members::NONE.with(1)));
    assert_eq!(reported, expected.collect());
}
