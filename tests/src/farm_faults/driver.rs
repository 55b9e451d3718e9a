//! Applies rounds of faults to the farm, and runs the checkers after each.

use super::MEMBERS;
use super::check::{
    self, BrokenConnection, STATUS_DEADLINE, StatusSample, Violation, find_affecting_fault,
};
use super::client::Clients;
use super::rig::{CLIENTS, MODULE, Rig};
use super::schedule::{Class, Fault, Round};
use crate::cluster::REACTION_TIMEOUT;
use crate::engine::poll_until_some;
use crate::hosts::send_signal;
use crate::lab::Lab;
use crate::rng::Rng;
use rustix::process::Signal;
use serde_json::json;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The least time between two status samples during an outage.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
const STATUS_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, Default)]
struct ClassCounts {
    faults: usize,
    on_arp_owner: usize,
    /// The connections that ended on the member that the fault affected.
    resets_on_affected: usize,
    resets_on_others: usize,
}

/// The totals of a run.
#[derive(Debug, Default)]
pub struct Statistics {
    classes: BTreeMap<Class, ClassCounts>,
    longest_outage: Duration,
    status_samples: usize,
}

impl Statistics {
    pub fn count_faults(&self) -> usize {
        self.classes.values().map(|counts| counts.faults).sum()
    }
}

impl fmt::Display for Statistics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "class               faults  on ARP owner  resets (affected)  resets (others)"
        )?;
        for (class, counts) in &self.classes {
            writeln!(
                f,
                "{:<18}  {:>6}  {:>12}  {:>17}  {:>15}",
                class.as_str(),
                counts.faults,
                counts.on_arp_owner,
                counts.resets_on_affected,
                counts.resets_on_others
            )?;
        }
        write!(
            f,
            "{} faults under {CLIENTS} connections; longest outage {:.1?}; {} status samples",
            self.count_faults(),
            self.longest_outage,
            self.status_samples
        )
    }
}

/// A farm with its clients.
pub struct Driver {
    pub clients: Clients,
    pub rig: Rig,
    pub statistics: Statistics,
    /// The status samples of the current round.
    samples: Vec<StatusSample>,
    /// The ARP owner at the start of the round.
    arp_owner: Option<usize>,
    weights: [u64; 3],
    rng: Rng,
}

impl Driver {
    /// Starts the farm and the clients, and waits until all are served.
    pub fn start(lab: &Arc<Lab>, seed: u64) -> Driver {
        Driver::attach(Rig::start(lab, MEMBERS.len(), 2), seed)
    }

    /// Starts the clients of `rig`, and waits until all are served.
    pub fn attach(rig: Rig, seed: u64) -> Driver {
        // Otherwise all long-lived connections would go to the first member that is ready.
        let is_ok = poll_until_some(REACTION_TIMEOUT, || {
            std::thread::sleep(POLL_INTERVAL);
            describe_unhealthy_member(&rig).is_none().then_some(())
        });
        assert!(is_ok.is_some(), "{:?}", describe_unhealthy_member(&rig));
        let mut driver = Driver {
            clients: Clients::start(&rig.network),
            rig,
            statistics: Statistics::default(),

            samples: Vec::new(),
            arp_owner: None,
            weights: [1; 3],
            rng: Rng::new(seed),
        };
        let violations = driver.finish_round(&[]);
        assert!(violations.is_empty(), "without faults: {violations:?}");
        driver
    }

    /// Injects and heals the faults of `round`, and returns the violations.
    pub fn run_round(&mut self, round: &Round) -> Vec<Violation> {
        // A member that has only just booted cannot detect a fault with a carrier yet.
        for fault in &round.faults {
            if fault.class == Class::CableWithCarrier {
                let unprepared = self.wait_until_resolved(|driver| {
                    (!driver.rig.has_established_neighbors(fault.member)).then_some(fault.member)
                });
                assert_eq!(unprepared, None, "the member has no established neighbours");
            }
        }
        // Replace some connections, so that members that lost theirs receive new ones.
        let reconnecting: Vec<usize> = (0..CLIENTS).filter(|_| self.rng.one_in(4)).collect();
        self.clients.lock_record().reconnecting.extend(reconnecting);
        let mut injected = Vec::new();
        for &fault in &round.faults {
            let counts = self.statistics.classes.entry(fault.class).or_default();
            counts.faults += 1;
            counts.on_arp_owner += usize::from(self.arp_owner == Some(fault.member));
            injected.push((self.clients.now(), fault));
            self.inject(fault);
            std::thread::sleep(round.delay);
        }
        let mut violations = Vec::new();
        if round.is_held {
            let since = self.clients.now();
            let unserved = self.wait_until_resolved(|driver| {
                let unserved = driver.clients.lock_record().list_unserved(since);
                (!unserved.is_empty()).then_some(unserved)
            });
            violations.extend(unserved.map(Violation::NotTakenOver));
        }
        for &fault in &round.faults {
            self.heal(fault);
        }
        violations.extend(self.finish_round(&injected));
        violations
    }

    /// Injects a fault. Only [`Driver::run_round`] declares it to the checkers.
    pub fn inject(&mut self, Fault { class, member }: Fault) {
        let name = MEMBERS[member];
        match class {
            Class::WeightsApply => {
                self.change_weight(member);
                self.rig.write_module_toml(member, self.weights);
                // After separate reloads, a member may not know yet that its files are shared.
                self.rig.nodes[member].run_cli(["config", "apply", "--yes"]);
            }
            Class::WeightsReload => {
                self.change_weight(member);
                for offset in 0..MEMBERS.len() {
                    let next = (member + offset) % MEMBERS.len();
                    self.rig.write_module_toml(next, self.weights);
                    self.rig.nodes[next].run_cli(["reload"]);
                    // The members exchange heartbeats while their weights differ.
                    std::thread::sleep(Duration::from_millis(self.rng.random_below(500)));
                }
            }
            Class::Drain => {
                self.rig.nodes[member].run_cli(["drain", MODULE, "--node", name]);
            }
            Class::CheckFails => {
                self.rig.set_check_failing(member, true);
                let running = self.wait_until_resolved(|driver| {
                    driver.rig.list_application_pids(member).first().copied()
                });
                assert_eq!(running, None, "{name}: the check did not stop the process");
            }
            Class::MemberLoss => self.rig.power_off(member),
            Class::CableNoCarrier => self.rig.set_client_port(member, "down"),
            // The detached port would otherwise answer ARP requests for the clients' addresses.
            Class::CableWithCarrier => self.rig.set_client_port(member, "nomaster arp off"),
            Class::ApplicationKilled => {
                let pids = self.rig.list_application_pids(member);
                assert!(!pids.is_empty(), "{name}: the application is not running");
                for pid in pids {
                    send_signal(pid, Signal::KILL);
                }
            }
            Class::MacChange => self.rig.change_mac(member),
            Class::FirewallReload => {
                let prelude = "add table inet firewall\ndelete table inet firewall";
                self.rig.load_firewall(member, prelude);
            }
            Class::FirewallFlush => self.rig.load_firewall(member, "flush ruleset"),
            Class::DaemonRestart => {
                self.rig.nodes[member].stop_daemon();
                self.rig.nodes[member].start_daemon();
            }
        }
    }

    /// Gives `member` a different weight from 1 to 3.
    fn change_weight(&mut self, member: usize) {
        self.weights[member] = (self.weights[member] + self.rng.random_below(2)) % 3 + 1;
    }

    fn heal(&mut self, Fault { class, member }: Fault) {
        let name = MEMBERS[member];
        match class {
            Class::Drain => {
                self.rig.nodes[member].run_cli(["undrain", MODULE, "--node", name]);
            }
            Class::CheckFails => self.rig.set_check_failing(member, false),
            Class::MemberLoss => self.rig.power_on(member),
            Class::CableNoCarrier => self.rig.set_client_port(member, "up"),
            Class::CableWithCarrier => self.rig.set_client_port(member, "master br0 arp on"),
            // Without this, the restart backoff would grow to 30 s during a long run.
            Class::ApplicationKilled => {
                let args = json!({ "module": MODULE, "node": name });
                let response = self.rig.nodes[member].send_daemon_request("reset", &args);
                response.expect("reset the failure count");
            }
            Class::WeightsApply
            | Class::WeightsReload
            | Class::MacChange
            | Class::FirewallReload
            | Class::FirewallFlush
            | Class::DaemonRestart => {}
        }
    }

    /// Waits for the farm to recover from the `injected` faults, each with the time of its
    /// injection, and runs the checkers.
    pub fn finish_round(&mut self, injected: &[(Duration, Fault)]) -> Vec<Violation> {
        let faults: Vec<Fault> = injected.iter().map(|&(_, fault)| fault).collect();
        let mut violations = Vec::new();
        violations.extend(self.wait_for_recovery(&faults).map(Violation::NotRecovered));
        violations.extend(self.wait_for_one_arp_owner());
        violations.extend(self.check_status_samples());
        let broken = {
            let mut record = self.clients.lock_record();
            record.affected_members.clear();
            std::mem::take(&mut record.broken)
        };
        for connection in &broken {
            self.count_reset(connection, injected);
        }
        violations.extend(check::check_connections(&broken, &faults));
        violations
    }

    /// Waits until the status is OK, and all clients and connections have been served after that.
    /// Returns the remaining problem on a timeout.
    fn wait_for_recovery(&mut self, faults: &[Fault]) -> Option<String> {
        let unhealthy = self.wait_until_resolved(|driver| describe_unhealthy_member(&driver.rig));
        if unhealthy.is_some() {
            return unhealthy;
        }
        self.clients.lock_record().affected_members = (0..MEMBERS.len())
            .filter(|&member| find_affecting_fault(faults, member).is_some())
            .collect();
        let since = self.clients.now();
        self.wait_until_resolved(|driver| {
            let unserved = driver.clients.lock_record().list_unserved(since);
            let stalled = driver.clients.lock_record().list_stalled(since);
            if unserved.is_empty() && stalled.is_empty() {
                // The first OK may have preceded the daemon's reaction to a short fault.
                return describe_unhealthy_member(&driver.rig);
            }
            Some(format!(
                "unserved clients: {unserved:?}; stalled connections: {stalled:?}"
            ))
        })
    }

    fn wait_for_one_arp_owner(&mut self) -> Option<Violation> {
        self.wait_until_resolved(|driver| {
            let responders = driver.rig.query_arp_responders();
            driver.arp_owner = driver
                .rig
                .macs
                .iter()
                .position(|mac| responders.contains(mac));
            check::check_arp(&responders, &driver.rig.macs)
        })
    }

    /// Checks and discards the status samples and the past outages.
    pub fn check_status_samples(&mut self) -> Vec<Violation> {
        let mut record = self.clients.lock_record();
        let mut outages = std::mem::take(&mut record.past_outages);
        outages.extend(record.current_outages.values().cloned());
        for outage in &outages {
            let length = outage.last_failure - outage.first_failure;
            self.statistics.longest_outage = self.statistics.longest_outage.max(length);
        }
        check::check_truthful_status(&outages, &std::mem::take(&mut self.samples))
    }

    /// Attributes a reset to the fault that affected its member, or else to the last fault before
    /// it.
    fn count_reset(&mut self, connection: &BrokenConnection, injected: &[(Duration, Fault)]) {
        let earlier: Vec<Fault> = injected
            .iter()
            .filter(|(at, _)| *at <= connection.at)
            .map(|&(_, fault)| fault)
            .collect();
        let classes = &mut self.statistics.classes;
        if let Some(fault) = find_affecting_fault(&earlier, connection.member) {
            classes.entry(fault.class).or_default().resets_on_affected += 1;
        } else if let Some(fault) = earlier.last() {
            classes.entry(fault.class).or_default().resets_on_others += 1;
        }
    }

    /// Polls until `find_problem` returns `None`, and samples the status meanwhile. Returns the
    /// last problem after [`REACTION_TIMEOUT`].
    pub fn wait_until_resolved<T>(
        &mut self,
        mut find_problem: impl FnMut(&mut Driver) -> Option<T>,
    ) -> Option<T> {
        let deadline = self.clients.now() + REACTION_TIMEOUT;
        loop {
            let problem = find_problem(self)?;
            if self.clients.now() >= deadline {
                return Some(problem);
            }
            self.sample_status_during_outage();
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Returns the end of the first status sample of this round.
    pub fn first_sample_time(&self) -> Option<Duration> {
        self.samples.first().map(|sample| sample.finished)
    }

    /// Runs `status --check` on every running member if an outage has reached the deadline. The
    /// checker would ignore a sample from any other time.
    fn sample_status_during_outage(&mut self) {
        let now = self.clients.now();
        let is_overdue = self
            .clients
            .lock_record()
            .current_outages
            .values()
            .any(|outage| outage.first_failure + STATUS_DEADLINE <= now);
        let is_due = self
            .samples
            .last()
            .is_none_or(|last| last.finished + SAMPLE_INTERVAL <= now);
        if !is_overdue || !is_due {
            return;
        }
        for (member, node) in self.rig.nodes.iter().enumerate() {
            if !node.host.is_up() {
                continue;
            }
            let started = self.clients.now();
            // The module is named, so that a warning about a heartbeat network cannot hide a false
            // OK.
            let code = node.run_cli_with_timeout(&["status", MODULE, "--check"], STATUS_TIMEOUT);
            self.statistics.status_samples += 1;
            self.samples.push(StatusSample {
                member,
                started,
                finished: self.clients.now(),
                is_ok: code == Some(0),
            });
        }
    }
}

/// Returns the health summary of the first member on which it is not OK.
fn describe_unhealthy_member(rig: &Rig) -> Option<String> {
    (0..rig.nodes.len()).find_map(|member| {
        let health = rig.query_health(member);
        (health["level"] != "ok").then(|| format!("status on {}: {health}", MEMBERS[member]))
    })
}
