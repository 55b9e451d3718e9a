//! Runs rounds against a [`Rig`] and checks each of them.

mod availability;

use super::availability::StatusSample;
use super::check::{
    Ack, AckMode, Exposure, Impact, Survivors, Violation, check_durability,
    check_previously_verified_records_remain, check_single_primary, discard_overwritten_records,
};
use super::client::Client;
use super::commands::{Command, Operator, insert_commands, insert_opening};
use super::fault::Fault;
use super::moves::UNSUPPORTED_FAULTS;
use super::points::PointChecker;
use super::record::{Contents, read_backup_number};
use super::rig::{Rig, Storage, poll_slowly};
use super::schedule::{
    Event, Step, Transition, generate_fault_round_steps, generate_partial_failure_steps,
};
use crate::cluster::{MODULE, PORT, Setup};
use crate::engine::poll_until_some;
use crate::lab::Lab;
use crate::slow_disk::Profile;
use crate::tree::{Ignore, list_tree_differences};
use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The number of rounds whose records stay on disk and are checked again. Older ones are removed,
/// so that the cost of a round is constant.
const RETAINED_ROUNDS: u64 = 3;
/// Records that are written before the first fault, so that there is unflushed data to lose.
const WARM_UP_RECORDS: usize = 10;
/// How long the trees may differ after a flush. A request that the client has abandoned may still
/// be in progress, whereas a real difference persists.
const COMPARISON_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause between the requests of one writer. It keeps the load light.
const REQUEST_INTERVAL: Duration = Duration::from_millis(30);
/// The same for partial failures, of which many runs must be able to share two cores.
const PARTIAL_FAILURE_REQUEST_INTERVAL: Duration = Duration::from_millis(150);
const ROUNDS_PER_REWIND: u64 = 2;
const MAX_REPORTED_VIOLATIONS: usize = 8;

/// The party that decides when the nodes lose contact.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Arbiter {
    Witness,
    Tiebreaker,
    /// The default cluster, in which the secondary never takes over without consent.
    Operator,
    /// `kind = "none"`, which permits a split brain. Only negative controls use it.
    None,
}

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct Options {
    pub seed: u64,
    /// The mode that the module is configured with.
    pub ack: AckMode,
    /// The mode whose guarantees are checked. It differs from `ack` only in negative controls.
    pub promised_ack: AckMode,
    pub arbiter: Arbiter,
    pub directories: usize,
    /// The speed of the data disks. With `None`, and with partial failures, they have no latency.
    pub disk_profile: Option<Profile>,
    /// The run ends with the round in which this many faults have been applied.
    pub faults: u64,
    pub first_round: u64,
    /// Kinds of faults that are not injected. The rest of the schedule is unchanged.
    pub excluded_kinds: Vec<String>,
    /// How long the pair may take to return to service after the last fault was healed.
    pub recovery_timeout: Duration,
    /// Whether the run injects partial failures, and checks truthful status and liveness.
    pub has_partial_failures: bool,
    /// Whether operator commands run during the faults. The last directory is then a volume, and
    /// truthful status and liveness are checked too.
    pub has_commands: bool,
    /// The command with which each round begins.
    pub opening: Option<Command>,
    /// Whether the module keeps recovery points, which are checked after each round.
    pub has_points: bool,
    /// Whether the last directory is a volume even without commands.
    pub needs_volume: bool,
}

impl Options {
    /// Returns the options of a run with one directory, a witness and all kinds of faults.
    pub fn new(ack: AckMode, seed: u64, faults: u64) -> Options {
        Options {
            seed,
            ack,
            promised_ack: ack,
            arbiter: Arbiter::Witness,
            directories: 1,
            disk_profile: None,
            faults,
            first_round: 1,
            excluded_kinds: Vec::new(),
            recovery_timeout: Duration::from_secs(150),
            has_partial_failures: false,
            has_commands: false,
            opening: None,
            has_points: false,
            needs_volume: false,
        }
    }

    fn checks_status(&self) -> bool {
        self.has_partial_failures
            || self.has_commands
            || self.opening.is_some_and(|command| command != Command::Move)
    }

    fn has_volume(&self) -> bool {
        self.needs_volume || self.has_commands || self.opening == Some(Command::Overwrite)
    }
}

/// Statistics of a run.
#[derive(Clone, Debug, Default)]
pub struct Statistics {
    pub rounds: u64,
    /// Applied faults by kind.
    pub faults: BTreeMap<&'static str, u64>,
    /// The number of faults that were injected while another fault was still active.
    pub overlapping: u64,
    /// The number of faults that were injected during each kind of transition, such as a takeover.
    pub during: BTreeMap<Transition, u64>,
    /// Faults that were excluded or did not apply.
    pub skipped: u64,
    /// The operator commands that were started, and those of them that have succeeded.
    pub commands: (u64, u64),
    pub acknowledged: usize,
    /// Acknowledged records that are missing, whether or not the mode permits that.
    pub missing: usize,
    pub conflict_copies: usize,
    /// For each kind, the longest time without a commit that overlapped such a fault. Like the
    /// following fields, it is recorded only with partial failures.
    pub longest_outages: BTreeMap<&'static str, Duration>,
    /// The number of status samples that were taken after 10 s or more without a commit.
    pub samples_in_outages: usize,
    /// The longest time from the end of a round's faults until the status was settled.
    pub longest_recovery: Duration,
    /// The number of rounds that ended with a pending operator decision instead of OK.
    pub operator_decisions: u64,
}

impl Statistics {
    pub fn total_faults(&self) -> u64 {
        self.faults.values().sum()
    }
}

impl fmt::Display for Statistics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "{} faults in {} rounds ({} overlapping, {} more skipped), in transitions: {:?}",
            self.total_faults(),
            self.rounds,
            self.overlapping,
            self.skipped,
            self.during
        )?;
        for (kind, count) in &self.faults {
            match self.longest_outages.get(kind) {
                Some(outage) => writeln!(f, "    {count:5} {kind:28} longest outage {outage:.1?}")?,
                None => writeln!(f, "    {count:5} {kind}")?,
            }
        }
        if let (started @ 1.., succeeded) = self.commands {
            writeln!(f, "    {started} commands, of which {succeeded} succeeded")?;
        }
        if !self.longest_outages.is_empty() {
            writeln!(
                f,
                "    {} status samples in long outages; longest recovery {:.1?}; {} rounds needed \
                 an operator",
                self.samples_in_outages, self.longest_recovery, self.operator_decisions
            )?;
        }
        write!(
            f,
            "    {} records acknowledged, {} of them missing; {} conflict copies",
            self.acknowledged, self.missing, self.conflict_copies
        )
    }
}

/// Runs generated rounds until enough faults have been applied or all directories are converted,
/// and prints the statistics.
///
/// # Panics
/// At the first round that violates a promise, with the variables that replay it.
pub fn run_fault_rounds(lab: &Arc<Lab>, options: Options) {
    let mut driver = Driver::start(lab, options.clone());
    let generate_steps: fn(u64, u64, usize) -> Vec<Step> = if options.has_partial_failures {
        generate_partial_failure_steps
    } else {
        generate_fault_round_steps
    };
    while driver.statistics.total_faults() < options.faults && driver.rig.unconverted != Some(0) {
        let round = driver.round;
        let mut steps = generate_steps(options.seed, round, options.directories);
        if options.has_commands {
            insert_commands(&mut steps, options.seed, round);
        }
        if let Some(opening) = options.opening {
            insert_opening(&mut steps, opening, options.seed, round);
        }
        let violations = driver.run_fault_round(&steps);
        if !violations.is_empty() {
            driver.log(format_args!("failed after {}", driver.statistics));
            let reported = violations.iter().take(MAX_REPORTED_VIOLATIONS);
            panic!(
                "round {round} has {} violations:\n{}replay it with UNDERSTUDY_SEED={} \
                 UNDERSTUDY_FAULT_ACK={} UNDERSTUDY_FAULT_ROUND={round} \
                 UNDERSTUDY_FAULT_DIRECTORIES={}",
                violations.len(),
                reported.fold(String::new(), |text, violation| text
                    + &format!("  {violation:?}\n")),
                options.seed,
                options.ack.as_str(),
                options.directories,
            );
        }
    }
    driver.log(format_args!("passed {}", driver.statistics));
    if options.has_points {
        let PointChecker {
            comparisons,
            rewinds,
            ..
        } = driver.points;
        driver.log(format_args!(
            "{comparisons} points compared, {rewinds} rewound and undone"
        ));
    }
}

/// A running cluster with its client. Between rounds, the pair is in sync and everything is
/// flushed on both nodes.
pub struct Driver {
    pub options: Options,
    pub statistics: Statistics,
    client: Client,
    pub rig: Rig,
    operator: Option<Operator>,
    pub points: PointChecker,
    /// The number of the current round, or of the next one between rounds.
    round: u64,
    /// The records of the retained rounds that were present at the end of their round.
    settled: Vec<Ack>,
    /// The time at which the current round began.
    round_started_at: Duration,
    /// The results of `status --check` in the current round.
    samples: Vec<StatusSample>,
    /// The faults of the current round that have been healed, and when they were active.
    fault_periods: Vec<(Fault, Range<Duration>)>,
}

impl Driver {
    /// Starts the cluster and waits until it is in sync.
    pub fn start(lab: &Arc<Lab>, options: Options) -> Driver {
        let Options {
            ack,
            directories,
            arbiter,
            disk_profile,
            ..
        } = options;
        let has_witness = arbiter == Arbiter::Witness;
        let (rig, request_interval) = if options.has_partial_failures {
            let rig = Rig::start_for_partial_failures(lab, ack, directories, has_witness);
            (rig, PARTIAL_FAILURE_REQUEST_INTERVAL)
        } else {
            let rig = Rig::start_on_disks(
                lab,
                ack,
                directories,
                has_witness,
                Setup {
                    tiebreaker: arbiter == Arbiter::Tiebreaker,
                    has_manual_failover: arbiter == Arbiter::Operator,
                    has_points: options.has_points,
                    ..Setup::DEFAULT
                },
                Storage {
                    profile: disk_profile,
                    has_volume: options.has_volume(),
                    has_conversions: options.opening == Some(Command::Convert),
                },
            );
            (rig, REQUEST_INTERVAL)
        };
        let mut driver = Driver {
            round: options.first_round,
            options,
            statistics: Statistics::default(),
            client: Client::new(rig.site.open_hub_network(), request_interval),
            rig,
            operator: None,
            points: PointChecker::default(),
            settled: Vec::new(),
            round_started_at: Duration::ZERO,
            samples: Vec::new(),
            fault_periods: Vec::new(),
        };
        if let Err(reason) = driver.flush_and_prepare_next_fault_round(None, driver.round) {
            panic!("the first start failed: {reason}");
        }
        let opening = driver.options.opening;
        if opening == Some(Command::Move) {
            driver
                .options
                .excluded_kinds
                .extend(UNSUPPORTED_FAULTS.map(String::from));
        }
        if driver.options.has_commands || opening.is_some() {
            driver.operator = Some(Operator::prepare(&mut driver.rig, lab.dir.clone(), opening));
            let result = driver.flush_and_prepare_next_fault_round(None, driver.round);
            result.expect("the pair is in sync with its own keys");
        }
        driver
    }

    /// Performs `steps` under load, waits for recovery and returns the violations. After
    /// [`Violation::NotRecovered`], no further round can be run.
    pub fn run_fault_round(&mut self, steps: &[Step]) -> Vec<Violation> {
        if self.options.has_points {
            self.points.record(&mut self.rig);
        }
        let primary = self.rig.site.nodes[self.rig.primary].name;
        self.log(format_args!("Primary is {primary}; schedule: {steps:?}"));
        let servers = [0, 1].map(|node| self.rig.site.application_address_on(node));
        self.operator
            .iter()
            .for_each(|operator| operator.begin_round(&self.rig));
        let started_at = self.client.now();
        self.client
            .start_writers(servers, self.round, self.options.directories);
        self.round_started_at = started_at;
        if self.options.checks_status() {
            let service = SocketAddr::from((self.rig.site.virtual_address(), PORT));
            self.client.start_commit_attempts(service, self.round);
        }
        self.await_acks(
            self.rig.primary,
            started_at,
            WARM_UP_RECORDS,
            Duration::from_secs(20),
        );

        let exposure = self.perform_steps(steps);
        // The client keeps writing during the recovery, so that the resync runs under load.
        let concluded = self.conclude_commands();
        let healed_at = (concluded.is_ok() && self.options.checks_status())
            .then(|| self.wait_for_settled_status());
        let recovered = concluded.and_then(|()| self.wait_for_recovery());
        self.client.stop_writers();
        let result = recovered.and_then(|()| {
            self.flush_and_prepare_next_fault_round(Some(self.round), self.round + 1)
        });
        let mut violations = match result {
            Ok(()) => self.check_invariants_after_fault_round(&exposure),
            Err(reason) => vec![Violation::NotRecovered(reason)],
        };
        if let Some(healed_at) = healed_at {
            violations.extend(self.check_availability(healed_at));
        }
        if self.options.has_points && violations.is_empty() {
            violations = self.points.compare(&self.rig);
            if violations.is_empty() && self.round.is_multiple_of(ROUNDS_PER_REWIND) {
                violations.extend(self.points.rewind_and_undo(&mut self.rig));
            }
        }
        self.fault_periods.clear();
        self.statistics.rounds += 1;
        self.round += 1;
        violations
    }

    fn perform_steps(&mut self, steps: &[Step]) -> Exposure {
        let mut exposure = Exposure::default();
        let last_directory = self
            .options
            .has_volume()
            .then_some(self.options.directories);
        exposure.first_volume = last_directory
            .or(self.rig.unconverted)
            .map(|count| count - 1);
        let mut active: Vec<(Fault, Duration)> = Vec::new();
        for &step in steps {
            match step {
                Step::Inject(fault) => {
                    if self.inject_fault(fault, &mut exposure) {
                        let overlaps = active.iter().any(|(other, _)| other.lasts_until_healed());
                        self.statistics.overlapping += u64::from(overlaps);
                        active.push((fault, self.client.now()));
                    }
                }
                Step::Heal(fault) => {
                    if let Some(index) = active.iter().position(|&(other, _)| other == fault) {
                        self.log(format_args!("heal {fault:?}"));
                        let (_, injected_at) = active.remove(index);
                        fault.heal(&mut self.rig);
                        self.fault_periods
                            .push((fault, injected_at..self.client.now()));
                    }
                }
                Step::Swap => {
                    self.log(format_args!("swap"));
                    self.rig
                        .run_operator_command(self.rig.primary, &["swap", MODULE, "--no-wait"]);
                    exposure.record_fault(Impact::Orderly, self.client.now(), false);
                }
                Step::Command(role, command) => {
                    let node = self.rig.node_with_role(role);
                    if self.rig.is_daemon_responsive(node) {
                        self.log(format_args!(
                            "{command:?} on {}",
                            self.rig.site.nodes[node].name
                        ));
                        let operator = self.operator.as_mut().expect("the run has commands");
                        operator.start(&self.rig, node, command);
                        self.statistics.commands.0 += 1;
                        exposure.record_fault(Impact::Orderly, self.client.now(), false);
                    }
                }
                Step::Delay(duration) if self.options.checks_status() => {
                    self.monitor_status_for(duration)
                }
                Step::Delay(duration) => std::thread::sleep(duration),
                Step::Await(Event::Ack(role), timeout) => {
                    self.await_acks(self.rig.node_with_role(role), self.client.now(), 1, timeout);
                }
                Step::Await(Event::Transition(transition), timeout) => {
                    poll_until_some(timeout, || {
                        std::thread::sleep(Duration::from_millis(10));
                        (self.rig.query_status().role_change_or_resync_in_progress()
                            == Some(transition))
                        .then_some(())
                    });
                }
            }
        }
        exposure
    }

    /// Injects `fault` and returns true if it applied.
    fn inject_fault(&mut self, fault: Fault, exposure: &mut Exposure) -> bool {
        let status = self.rig.query_status();
        self.log(format_args!("inject {fault:?} ({status})"));
        let mut excluded = self.options.excluded_kinds.iter();
        let impact = if excluded.any(|kind| kind == fault.kind()) {
            None
        } else {
            fault.inject(&mut self.rig)
        };
        let Some(impact) = impact else {
            self.log(format_args!("skipped"));
            self.statistics.skipped += 1;
            return false;
        };
        let was_in_sync = status.synchronised_primary().is_some();
        exposure.record_fault(impact, self.client.now(), was_in_sync);
        *self.statistics.faults.entry(fault.kind()).or_default() += 1;
        if let Some(transition) = status.role_change_or_resync_in_progress() {
            *self.statistics.during.entry(transition).or_default() += 1;
        }
        true
    }

    fn await_acks(&self, node: usize, since: Duration, count: usize, timeout: Duration) {
        let name = self.rig.site.nodes[node].name.chars().next();
        let name = name.expect("a node has a name");
        poll_until_some(timeout, || {
            (self.client.count_acks(name, since) >= count).then_some(())
        });
    }

    /// Returns the primary if the pair is in sync. Otherwise performs the recovery steps that the
    /// manual asks of an operator.
    fn find_in_sync_primary_or_run_recovery_steps(&mut self) -> Option<usize> {
        let status = self.rig.query_status();
        let primary = status.synchronised_primary();
        let primary = primary.filter(|_| !self.rig.has_failed_disks());
        if primary.is_none() {
            self.rig.perform_operator_recovery_steps(&status);
        }
        primary
    }

    /// Waits for the round's commands, and ends what they have left behind.
    fn conclude_commands(&mut self) -> Result<(), String> {
        let timeout = self.options.recovery_timeout;
        let Some(operator) = &mut self.operator else {
            return Ok(());
        };
        self.statistics.commands.1 += operator.wait(timeout)?;
        if self.options.checks_status() {
            self.monitor_outage();
        }
        let clean_up = || {
            if self.rig.has_failed_disks() {
                self.rig
                    .perform_operator_recovery_steps(&self.rig.query_status());
            }
            self.operator
                .as_mut()?
                .clean_up(&mut self.rig)
                .then_some(())
        };
        poll_slowly(timeout, clean_up)
            .ok_or_else(|| self.describe_failed_recovery("an operation is unfinished"))
    }

    fn wait_for_recovery(&mut self) -> Result<(), String> {
        poll_slowly(self.options.recovery_timeout, || {
            self.find_in_sync_primary_or_run_recovery_steps()
        })
        .map(drop)
        .ok_or_else(|| self.describe_failed_recovery("the pair is not in sync"))
    }

    /// Commits a last record of the `finished` round through the virtual address, prepares round
    /// `next`, and flushes both nodes. A node may still be reacting to the last fault, so the
    /// whole sequence is repeated until it succeeds.
    fn flush_and_prepare_next_fault_round(
        &mut self,
        finished: Option<u64>,
        next: u64,
    ) -> Result<(), String> {
        let service = SocketAddr::from((self.rig.site.virtual_address(), PORT));
        let timeout = self.options.recovery_timeout;
        let mut attempt = || {
            let primary = self
                .find_in_sync_primary_or_run_recovery_steps()
                .ok_or("the pair is not in sync")?;
            // Reset the application's failure count, which would delay its restarts in later
            // rounds.
            self.rig.run_operator_command(primary, &["reset", MODULE]);
            finished
                .map_or(Ok(()), |round| {
                    self.client.write_flushed_record(service, round)
                })
                .and_then(|()| {
                    let keep_from = next.saturating_sub(RETAINED_ROUNDS);
                    self.client
                        .create_files_for_fault_round(service, next, keep_from)
                })
                .map_err(|err| format!("the service fails at the virtual address: {err}"))?;
            if !self.rig.flush_both_nodes(primary) {
                return Err("`sync` does not flush both nodes".to_owned());
            }
            Ok(primary)
        };
        let mut reason = String::new();
        let primary = poll_slowly(timeout, || attempt().map_err(|err| reason = err).ok());
        self.rig.primary = primary.ok_or_else(|| self.describe_failed_recovery(&reason))?;
        Ok(())
    }

    fn describe_failed_recovery(&self, reason: &str) -> String {
        let status = self.rig.query_status();
        let [a, b] = status.0.each_ref().map(|module| &module["reason"]);
        format!("{reason}: {status}; a: {a}; b: {b}")
    }

    fn check_invariants_after_fault_round(&mut self, exposure: &Exposure) -> Vec<Violation> {
        let mode = self.options.promised_ack;
        let mut acks = self.client.take_acks();
        let mut violations = Vec::new();
        if self.options.opening == Some(Command::Overwrite) {
            let last = read_backup_number(&self.rig.record_paths(self.rig.primary));
            violations = discard_overwritten_records(&mut acks, last);
        }
        let copies = [0, 1]
            .map(|node| self.rig.list_conflict_copies(node))
            .concat();
        let trees: Vec<_> = copies.iter().map(|copy| copy.join("tree")).collect();
        let survivors = Survivors {
            live: Contents::read(&self.rig.record_paths(self.rig.primary)),
            preserved: Contents::read(&trees),
        };
        self.settled
            .retain(|ack| ack.record.round + RETAINED_ROUNDS > self.round);

        let replicated = Vec::from_iter(
            acks.iter()
                .filter(|ack| !exposure.is_cached_in_volume(ack))
                .copied(),
        );
        violations.extend(check_single_primary(mode, &replicated));
        violations.extend(self.compare_trees());
        violations.extend(check_previously_verified_records_remain(
            &self.settled,
            &survivors.live,
        ));
        violations.extend(check_durability(mode, &acks, exposure, &survivors));

        let (present, missing): (Vec<Ack>, Vec<Ack>) = acks
            .iter()
            .partition(|ack| survivors.live.ids.contains(&ack.record.id));
        self.log(format_args!(
            "recovered; {} records, {} missing, {} conflict copies; {exposure:?}",
            acks.len(),
            missing.len(),
            copies.len()
        ));
        self.settled.extend(present);
        self.statistics.acknowledged += acks.len();
        self.statistics.missing += missing.len();
        self.statistics.conflict_copies += copies.len();
        self.rig.remove_conflict_copies();
        violations
    }

    fn compare_trees(&self) -> Option<Violation> {
        // After a crash, a range of zeros can be allocated on one node and a hole on the other.
        // Equal allocation is not among the guarantees.
        let ignore = Ignore {
            holes: true,
            ..Ignore::default()
        };
        let mut found = Vec::new();
        let are_equal = poll_slowly(COMPARISON_TIMEOUT, || {
            let pairs = self
                .rig
                .replica_paths(0)
                .into_iter()
                .zip(self.rig.replica_paths(1));
            found = pairs
                .flat_map(|(a, b)| list_tree_differences(&a, &b, &ignore))
                .collect();
            if !found.is_empty() {
                // Modification times reach the disks only with a flush.
                self.rig.flush_both_nodes(self.rig.primary);
            }
            found.is_empty().then_some(())
        });
        are_equal.is_none().then_some(Violation::TreesDiffer(found))
    }

    /// Prints a line with the time in UTC, as in the product's logs, and on the client's clock.
    fn log(&self, message: fmt::Arguments<'_>) {
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        let now = now.unwrap_or_default();
        let seconds = now.as_secs();
        eprintln!(
            "{:02}:{:02}:{:02}.{:03} {:7.2?} {} seed {} round {}: {message}",
            seconds / 3600 % 24,
            seconds / 60 % 60,
            seconds % 60,
            now.subsec_millis(),
            self.client.now(),
            self.options.ack.as_str(),
            self.options.seed,
            self.round
        );
    }
}
