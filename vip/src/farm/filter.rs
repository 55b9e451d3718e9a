//! Loads the farm's rules with `nft`, atomically and with a timeout.
//!
//! Loading runs in a dedicated thread, because `nft` can be slow on a busy host and a server that
//! sends no heartbeats meanwhile would be considered lost. The same thread automatically restores
//! rules and addresses that other programs have changed.

use super::addresses::{self, HostError};
use super::events::{HostEvent, forward_host_events};
use super::flush_guard::FlushGuard;
use super::heartbeat::HeartbeatError;
use super::host_probe;
use super::limits;
use super::local_flows::build_pin_scripts;
use super::placement::Placement;
use super::plan::Plan;
use super::rules::{self, LocalAddress, Ruleset};
use super::settings::{Settings, SettingsError};
use super::share::{Member, Members};
use super::traffic::build_counter_rules;
use crate::host::Snapshot;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{self, Write as _};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// An error from running `nft`. The message includes a hint where there is one.
#[derive(Debug, thiserror::Error)]
pub enum FilterError {
    /// The program was not found.
    #[error(
        "the farm's packet filter requires {0}, which was not found: install nftables (apt \
         install nftables)"
    )]
    NftNotFound(String),
    /// The program could not be run.
    #[error("failed to run {program}: {err}")]
    Start { program: String, err: io::Error },
    /// This version of `nft` does not support the syntax of the rules.
    #[error(
        "{version} does not support the farm's rules: install nftables 1.0.6 or newer. nft \
         reported: {stderr}"
    )]
    TooOld {
        /// The output of `nft --version`.
        version: String,
        /// The error output of `nft`.
        stderr: String,
    },
    #[error(
        "the kernel rejected the farm's nftables rules; check that the daemon runs as root and \
         that the kernel modules nf_tables, nft_hash, nft_fwd_netdev and nft_dup_netdev are \
         available. nft reported: {0}"
    )]
    Kernel(String),
    /// The program timed out.
    #[error("`nft` timed out after {0:?} and was killed; the farm's nftables rules are unchanged")]
    Timeout(Duration),
}

/// The packet filter of one module on this host.
#[derive(Debug)]
pub struct Filter {
    nft: String,
    table: String,
    /// The chains that are currently loaded.
    chains: BTreeSet<String>,
    /// The PIDs of the most recent `nft` runs of this filter. The kernel reports their changes like
    /// any others.
    recent_pids: VecDeque<u32>,
    /// The ID of this server's run, for which the rules respond to probes.
    run: u64,
    /// The initial value of `FilterWorker::tracked_runs`.
    adopted_runs: BTreeMap<Member, u64>,
    /// The commands that add the traffic counters to the loaded rules, if they were rejected.
    missing_counters: Option<String>,
}

impl Filter {
    /// Creates a filter without loading any rules.
    pub fn new(nft: &str, module: &str) -> Filter {
        Filter {
            nft: nft.to_owned(),
            table: rules::table_name(module),
            chains: BTreeSet::new(),
            recent_pids: VecDeque::new(),
            run: 0,
            adopted_runs: BTreeMap::new(),
            missing_counters: None,
        }
    }

    /// Sets the ID of this server's run. `adopted_runs` contains the join epoch of each server
    /// whose connections a previous daemon has pinned, so that those pins are kept.
    pub(super) fn set_run(&mut self, run: u64, adopted_runs: BTreeMap<Member, u64>) {
        self.run = run;
        self.adopted_runs = adopted_runs;
    }

    /// Like [`Filter::load_ruleset`], but adds the rule that responds to probes, and the traffic
    /// counters for `plan`. The farm also runs on a kernel that does not support the counters.
    fn load_ruleset_with_responder(
        &mut self,
        mut rules: Ruleset,
        locals: &[LocalAddress],
        plan: Option<&Plan>,
    ) -> Result<(), FilterError> {
        host_probe::append_responder(&mut rules, &self.table, locals, self.run);
        let Some(plan) = plan else {
            return self.load_ruleset(rules);
        };
        let mut with_counters = rules.clone();
        let counter_rules = build_counter_rules(&self.table, locals, plan);
        with_counters.text.push_str(&counter_rules);
        match self.load_ruleset(with_counters) {
            Err(err @ (FilterError::Kernel(_) | FilterError::TooOld { .. })) => {
                self.load_ruleset(rules)?;
                tracing::warn!(
                    "failed to add packet counters to {} (will retry); check that the kernel \
                     module nft_objref is available: {err}",
                    self.table
                );
                self.missing_counters = Some(counter_rules);
                Ok(())
            }
            result => result,
        }
    }

    /// Tries again to add the counters if the rules were loaded without them.
    fn retry_missing_counters(&mut self) {
        if let Some(script) = self.missing_counters.take()
            && self.run_nft_script(&script).is_err()
        {
            self.missing_counters = Some(script);
        }
    }

    pub fn table(&self) -> &str {
        &self.table
    }

    /// Returns true if `process` is one of this filter's recent `nft` runs.
    pub fn was_nft_process_started_by_this_filter(&self, process: u32) -> bool {
        self.recent_pids.contains(&process)
    }

    /// Returns the loaded chains. The next ruleset must delete those that it does not contain.
    pub fn chains(&self) -> &BTreeSet<String> {
        &self.chains
    }

    /// Replaces the rules atomically. After an error, the previous rules remain in effect.
    pub fn load_ruleset(&mut self, rules: Ruleset) -> Result<(), FilterError> {
        self.run_nft_script(&rules.text)?;
        self.chains = rules.chains;
        self.missing_counters = None;
        Ok(())
    }

    /// Runs an `nft` script that updates or probes set elements, such as
    /// [`rules::build_arp_lease_renewal_script`].
    pub fn run_nft_set_element_script(&mut self, text: &str) -> Result<(), FilterError> {
        self.run_nft_script(text)
    }

    fn run_nft_script(&mut self, text: &str) -> Result<(), FilterError> {
        let recent_pids = &mut self.recent_pids;
        run_nft_with_spawn_hook(
            &self.nft,
            &["-f", "-"],
            text,
            limits::NFT_TIMEOUT,
            |process| {
                recent_pids.push_front(process);
                recent_pids.truncate(limits::RECENT_NFT_PIDS);
            },
        )
        .map(drop)
    }

    /// Removes all tables of the module, including those left by a crashed daemon. Succeeds if
    /// there are none.
    pub fn remove_tables(&mut self) -> Result<(), FilterError> {
        run_nft(
            &self.nft,
            &["-f", "-"],
            &rules::build_removal_script(&self.table),
            limits::NFT_TIMEOUT,
        )?;
        self.chains.clear();
        Ok(())
    }
}

/// Removes the tables of all modules that are not in `keep`, and returns their names. Such tables
/// were left by a crashed daemon or belong to a deleted module. This can take seconds, so call it
/// only at daemon startup.
///
/// # Errors
/// Fails if `nft` is missing, fails or times out.
pub fn remove_stale_tables(nft: &str, keep: &[&str]) -> Result<Vec<String>, FilterError> {
    let kept: BTreeSet<String> = keep
        .iter()
        .map(|module| rules::table_name(module))
        .collect();
    let listed = run_nft(nft, &["list", "tables"], "", limits::NFT_LIST_TIMEOUT)?;
    let stale: BTreeSet<String> = listed
        .lines()
        .filter_map(|line| line.split_whitespace().nth(2))
        .filter(|name| name.starts_with(rules::TABLE_PREFIX) && !kept.contains(*name))
        .map(str::to_owned)
        .collect();
    if !stale.is_empty() {
        let text: String = stale
            .iter()
            .map(|table| rules::build_removal_script(table))
            .collect();
        run_nft(nft, &["-f", "-"], &text, limits::NFT_TIMEOUT)?;
    }
    Ok(stale.into_iter().collect())
}

/// Runs `nft` with `input` on stdin and returns its stdout.
fn run_nft(
    nft: &str,
    args: &[&str],
    input: &str,
    timeout: Duration,
) -> Result<String, FilterError> {
    run_nft_with_spawn_hook(nft, args, input, timeout, |_| {})
}

/// Like [`run_nft`], but passes the PID to `on_spawn` before the process receives any input.
fn run_nft_with_spawn_hook(
    nft: &str,
    args: &[&str],
    input: &str,
    timeout: Duration,
    on_spawn: impl FnOnce(u32),
) -> Result<String, FilterError> {
    let start_error = |cause: io::Error| FilterError::Start {
        program: nft.to_owned(),
        err: cause,
    };
    let mut command = Command::new(nft);
    command
        .args(args)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = command.spawn().map_err(|cause| match cause.kind() {
        io::ErrorKind::NotFound => FilterError::NftNotFound(nft.to_owned()),
        _ => start_error(cause),
    })?;
    on_spawn(child.id());
    let pipes = (child.stdin.take(), child.stdout.take(), child.stderr.take());
    let (Some(mut stdin_pipe), Some(out), Some(err)) = pipes else {
        return Err(start_error(io::ErrorKind::BrokenPipe.into()));
    };
    std::thread::scope(|scope| {
        // If the write fails, nft's own error output explains the cause.
        scope.spawn(move || drop(stdin_pipe.write_all(input.as_bytes())));
        let out = scope.spawn(move || read_to_string_lossy(out));
        let err = scope.spawn(move || read_to_string_lossy(err));
        let exit_status = wait_with_timeout(&mut child, timeout).map_err(start_error);
        let text =
            |thread: std::thread::ScopedJoinHandle<'_, String>| thread.join().unwrap_or_default();
        let (out, err) = (text(out), text(err));
        match exit_status? {
            Some(status) if status.success() => Ok(out),
            Some(_) => Err(classify_nft_error(nft, &err, timeout)),
            None => Err(FilterError::Timeout(timeout)),
        }
    })
}

fn read_to_string_lossy(mut pipe: impl io::Read) -> String {
    let mut bytes = Vec::new();
    let _ = pipe.read_to_end(&mut bytes);
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Waits for the child to exit. After `timeout`, kills it and returns `None`.
fn wait_with_timeout(child: &mut Child, timeout: Duration) -> io::Result<Option<ExitStatus>> {
    let deadline = Instant::now() + timeout;
    let mut poll_interval = Duration::from_millis(1);
    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(Some(status));
        }
        if Instant::now() >= deadline {
            child.kill()?;
            child.wait()?;
            return Ok(None);
        }
        std::thread::sleep(poll_interval);
        poll_interval = (poll_interval * 2).min(Duration::from_millis(10));
    }
}

/// Classifies the error output of `nft`. A parse error means that `nft` is too old. Any other error
/// is attributed to the kernel.
fn classify_nft_error(nft: &str, stderr: &str, timeout: Duration) -> FilterError {
    let stderr: String = stderr
        .trim()
        .chars()
        .take(limits::MAX_NFT_ERROR_LEN)
        .collect();
    let is_parse_error = ["syntax error", "unknown", "unsupported", "Could not parse"]
        .iter()
        .any(|pattern| stderr.contains(pattern));
    if !is_parse_error {
        return FilterError::Kernel(stderr);
    }
    FilterError::TooOld {
        version: read_nft_version(nft, timeout).unwrap_or_else(|| nft.to_owned()),
        stderr,
    }
}

/// Returns the output of `nft --version`, or `None` if there is none within `timeout`.
fn read_nft_version(nft: &str, timeout: Duration) -> Option<String> {
    let mut child = Command::new(nft)
        .arg("--version")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .ok()?;
    wait_with_timeout(&mut child, timeout).ok().flatten()?;
    let version = read_to_string_lossy(child.stdout.take()?).trim().to_owned();
    (!version.is_empty()).then_some(version)
}

/// An error from starting or running a farm.
#[derive(Debug, thiserror::Error)]
pub enum FarmError {
    /// The configuration is invalid.
    #[error(transparent)]
    Settings(#[from] SettingsError),
    /// The server is not in the configuration.
    #[error("farm {module} has no server named {name}; its servers are {servers}")]
    UnknownServer {
        module: String,
        name: String,
        /// The names of the configured servers.
        servers: String,
    },
    #[error(transparent)]
    Filter(#[from] FilterError),
    /// An operation on an interface or address failed.
    #[error(transparent)]
    Host(#[from] HostError),
    /// The thread that loads the rules could not be started.
    #[error("failed to start the farm's packet filter thread: {0}")]
    Thread(std::io::Error),
    #[error(transparent)]
    Beat(#[from] HeartbeatError),
}

enum Job {
    Load(Plan),
    Renew,
    HostChanged(HostEvent),
    Stop,
}

/// The result of a job in the filter thread.
#[derive(Debug)]
pub enum JobResult {
    /// The result of loading the nftables rules that were generated from this [`Plan`].
    Loaded(Plan, Result<(), FilterError>),
    /// This server's lease for responding to ARP was renewed in the kernel. A renewal fails only if
    /// the nftables rules are missing, which is reported separately as `Repaired`.
    Renewed,
    /// The result of restoring rules or addresses that another program removed or changed. A
    /// repeated error is reported only once.
    Repaired(Result<(), FarmError>),
    /// The interface of a virtual address has changed. The rules are being adapted.
    PlacementChanged(Placement),
    /// The new MTU of the interface of each virtual address, if it is known.
    MtusChanged(Vec<Option<u32>>),
    /// The rules were loaded without the traffic counters, or have them again.
    CountersChanged { are_loaded: bool },
}

/// A handle to the filter thread. At most one job of each kind is in flight.
#[derive(Debug)]
pub struct Loader {
    jobs: Sender<Job>,
    results: Receiver<JobResult>,
    thread: JoinHandle<Filter>,
    loading: bool,
    renewing: bool,
}

impl Loader {
    /// Starts the filter thread, which takes ownership of `filter`. It runs in the caller's network
    /// namespace.
    pub fn start(
        filter: Filter,
        settings: Settings,
        locals: Vec<LocalAddress>,
    ) -> std::io::Result<Loader> {
        let (jobs, inbox) = channel();
        let (outbox, results) = channel();
        // The thread that watches for changes to the host's rules and addresses runs in the same
        // network namespace, and exits soon after the filter thread.
        let (job_sender, table) = (jobs.clone(), filter.table().to_owned());
        let on_event = move |event| job_sender.send(Job::HostChanged(event)).is_ok();
        std::thread::Builder::new()
            .name("farm-watch".into())
            .spawn(move || forward_host_events(&table, on_event))?;
        let name = "farm-filter".to_owned();
        let thread = std::thread::Builder::new()
            .name(name)
            .spawn(move || run_worker(filter, &settings, &locals, &inbox, &outbox))?;
        Ok(Loader {
            jobs,
            results,
            thread,
            loading: false,
            renewing: false,
        })
    }

    /// Starts loading the nftables rules for `plan`, which assigns clients to servers. Does nothing
    /// while another load is in progress.
    pub fn start_loading_nft_rules(&mut self, plan: Plan) {
        if !self.loading {
            self.loading = self.jobs.send(Job::Load(plan)).is_ok();
        }
    }

    /// Renews this server's expiring permission (lease) to respond to ARP for the virtual
    /// addresses.
    pub fn renew_arp_responder_lease(&mut self) {
        if !self.renewing {
            self.renewing = self.jobs.send(Job::Renew).is_ok();
        }
    }

    /// Returns the next result, if any. While rules are being loaded, waits briefly for it.
    pub fn next_result(&mut self) -> Option<JobResult> {
        let results = if self.loading {
            self.results.recv_timeout(limits::LOAD_WAIT).ok()
        } else {
            self.results.try_recv().ok()
        };
        match &results {
            Some(JobResult::Loaded(..)) => self.loading = false,
            Some(JobResult::Renewed) => self.renewing = false,
            Some(
                JobResult::Repaired(_)
                | JobResult::PlacementChanged(_)
                | JobResult::MtusChanged(_)
                | JobResult::CountersChanged { .. },
            )
            | None => {}
        }
        results
    }

    /// Waits for pending jobs and returns the filter, or `None` if the thread panicked.
    pub fn stop(self) -> Option<Filter> {
        // A send error means that the thread has already exited.
        let _ = self.jobs.send(Job::Stop);
        self.thread.join().ok()
    }
}

fn run_worker(
    filter: Filter,
    settings: &Settings,
    locals: &[LocalAddress],
    inbox: &Receiver<Job>,
    outbox: &Sender<JobResult>,
) -> Filter {
    let mut worker = FilterWorker {
        filter,
        settings,
        locals: locals.to_vec(),
        applied_locals: locals.to_vec(),
        interface_fault: None,
        mtus: Vec::new(),
        are_counters_loaded: true,
        tracked_runs: BTreeMap::new(),
        plan: None,
        repair_error: None,
        last_repair: None,
        flush_guard: FlushGuard::default(),
    };
    worker.tracked_runs = std::mem::take(&mut worker.filter.adopted_runs);
    worker.install_flush_guard();
    loop {
        let job = match worker.repair_error {
            // Count from the last attempt, or the lease renewals would postpone the next one.
            Some(_) => {
                let elapsed = worker.last_repair.map_or(Duration::ZERO, |at| at.elapsed());
                inbox.recv_timeout(limits::RETRY_DELAY.saturating_sub(elapsed))
            }
            None => inbox.recv().map_err(|_| RecvTimeoutError::Disconnected),
        };
        let done = match job {
            Ok(Job::Load(plan)) => Some(worker.load_filter_plan(plan)),
            Ok(Job::Renew) => {
                let repaired = worker
                    .filter
                    .run_nft_set_element_script(&rules::build_arp_lease_renewal_script(settings))
                    .err()
                    .and_then(|_| worker.restore_rules_and_addresses());
                if outbox.send(JobResult::Renewed).is_err() {
                    break;
                }
                repaired
            }
            Ok(Job::HostChanged(event)) => worker.handle_host_event(&event, outbox),
            Err(RecvTimeoutError::Timeout) => worker.restore_rules_and_addresses(),
            Ok(Job::Stop) | Err(RecvTimeoutError::Disconnected) => break,
        };
        worker.report_counters(outbox);
        if done.is_some_and(|done| outbox.send(done).is_err()) {
            break;
        }
    }
    worker.filter
}

/// The state of the filter thread.
struct FilterWorker<'a> {
    filter: Filter,
    settings: &'a Settings,
    locals: Vec<LocalAddress>,
    /// The value of `locals` when the rules were last restored.
    applied_locals: Vec<LocalAddress>,
    /// The reason why one of `locals` cannot be served.
    interface_fault: Option<String>,
    /// The last reported MTU for each of `locals`.
    mtus: Vec<Option<u32>>,
    /// The last reported state of the traffic counters.
    are_counters_loaded: bool,
    /// For each server, the membership epoch in which it joined the farm after its latest start.
    /// The nftables sets track only the connections that it has accepted since then.
    tracked_runs: BTreeMap<Member, u64>,
    /// The filter plan whose nftables rules are loaded, or `None` while the rules that block all
    /// traffic are loaded.
    plan: Option<Plan>,
    /// The last reported error from restoring the rules or addresses. `None` unless they still have
    /// to be restored.
    repair_error: Option<String>,
    /// The time at which the rules and addresses were last restored.
    last_repair: Option<Instant>,
    flush_guard: FlushGuard,
}

impl FilterWorker<'_> {
    fn install_flush_guard(&mut self) {
        let installed = self
            .flush_guard
            .install(&self.settings.module, &self.locals);
        if let Err(err) = installed {
            tracing::warn!(
                module = self.settings.module,
                "failed to protect the farm against `nft flush ruleset`, which needs Linux 5.12 or \
                 later; reload the firewall without that command, or connections are reset: {err}"
            );
        }
    }

    /// Reports the MTUs of the interfaces if they have changed.
    fn report_mtus(&mut self, snapshot: &Snapshot, outbox: &Sender<JobResult>) {
        let find_mtu =
            |local: &LocalAddress| Some(snapshot.interface_by_index(local.interface_index?)?.mtu);
        let mtus: Vec<Option<u32>> = self.locals.iter().map(find_mtu).collect();
        if mtus != self.mtus {
            self.mtus.clone_from(&mtus);
            // A send error means that the farm has stopped.
            let _ = outbox.send(JobResult::MtusChanged(mtus));
        }
    }

    /// Reports whether the traffic counters are loaded, if that has changed.
    fn report_counters(&mut self, outbox: &Sender<JobResult>) {
        let are_loaded = self.filter.missing_counters.is_none();
        if are_loaded != self.are_counters_loaded {
            self.are_counters_loaded = are_loaded;
            // A send error means that the farm has stopped.
            let _ = outbox.send(JobResult::CountersChanged { are_loaded });
        }
    }

    /// Restores the pins of this server's connections after its sets may have been emptied.
    fn restore_local_pins(&mut self) {
        let Some(plan) = &self.plan else { return };
        for script in build_pin_scripts(self.settings, &self.locals, plan.local_member) {
            if let Err(err) = self.filter.run_nft_set_element_script(&script) {
                tracing::warn!(
                    module = self.settings.module,
                    "failed to pin this server's connections, so some of them may stall: {err}"
                );
                return;
            }
        }
    }

    fn load_filter_plan(&mut self, plan: Plan) -> JobResult {
        let other_run = |(member, joined): (&Member, &u64)| {
            (self.tracked_runs.get(member) != Some(joined)).then_some(*member)
        };
        let fresh: Members = plan.joined.iter().filter_map(other_run).collect();
        // The sets of an adopted farm may have been removed while no daemon was running.
        let may_lack_local_pins = self.plan.is_none() || fresh.contains(plan.local_member);
        let ruleset = rules::build_ruleset(
            self.settings,
            &self.locals,
            &plan,
            fresh,
            self.filter.chains(),
        );
        let loaded = self
            .filter
            .load_ruleset_with_responder(ruleset, &self.locals, Some(&plan));
        if loaded.is_ok() {
            self.tracked_runs.extend(&plan.joined);
            self.plan = Some(plan.clone());
            if may_lack_local_pins {
                self.restore_local_pins();
            }
        }
        JobResult::Loaded(plan, loaded)
    }

    /// Resolves the virtual addresses again, adapts them to the host, and reports what has changed.
    /// Returns false if an address is missing or the host cannot be read.
    fn follow_interfaces(&mut self, outbox: &Sender<JobResult>) -> bool {
        let Ok(snapshot) = Snapshot::read() else {
            return false;
        };
        let placement = Placement::resolve(&self.settings.addresses, &self.locals, &snapshot);
        if placement.locals != self.locals || placement.fault != self.interface_fault {
            self.locals.clone_from(&placement.locals);
            self.interface_fault.clone_from(&placement.fault);
            // A send error means that the farm has stopped.
            let _ = outbox.send(JobResult::PlacementChanged(placement));
        }
        self.report_mtus(&snapshot, outbox);
        for local in &self.locals {
            // The next event causes another attempt.
            if let Err(err) = addresses::adapt_to_own_addresses(local, &snapshot) {
                let ip = local.ip;
                tracing::warn!("failed to adapt {ip} to this node's own addresses: {err}");
            }
        }
        self.locals
            .iter()
            .all(|local| addresses::is_assigned(local, &snapshot))
    }

    /// Returns true if an interface has changed since [`FilterWorker::follow_interfaces`] last ran.
    fn are_locals_outdated(&self) -> bool {
        Snapshot::read().is_ok_and(|snapshot| {
            let placement = Placement::resolve(&self.settings.addresses, &self.locals, &snapshot);
            placement.locals != self.locals
        })
    }

    /// Returns the script that detaches the rules from interfaces that are no longer used.
    fn build_stale_hook_removal_script(&self) -> String {
        self.locals
            .iter()
            .zip(&self.applied_locals)
            .enumerate()
            .filter(|(_, (new, old))| {
                new.interface != old.interface || new.interface_index != old.interface_index
            })
            .map(|(index, _)| rules::build_hook_removal_script(self.filter.table(), index))
            .collect()
    }

    fn handle_host_event(
        &mut self,
        event: &HostEvent,
        outbox: &Sender<JobResult>,
    ) -> Option<JobResult> {
        let is_intact = match event {
            HostEvent::RulesChanged(pids) => pids
                .iter()
                .all(|process| self.filter.was_nft_process_started_by_this_filter(*process)),
            HostEvent::NetworkChanged => self.follow_interfaces(outbox),
            HostEvent::Tick => {
                self.filter.retry_missing_counters();
                self.follow_interfaces(outbox) && self.are_nft_rules_loaded()
            }
        };
        if self.locals != self.applied_locals
            && self.repair_error.as_deref().is_none_or(str::is_empty)
        {
            // Adapting the rules is no repair, so only a failure is reported.
            return self
                .restore_rules_and_addresses()
                .filter(|result| !matches!(result, JobResult::Repaired(Ok(()))));
        }
        let repaired_recently = self
            .last_repair
            .is_some_and(|repaired| repaired.elapsed() < limits::RETRY_DELAY);
        if !is_intact && repaired_recently {
            // Defer the repair, to limit the rate if another program keeps removing the rules.
            self.repair_error.get_or_insert_default();
        }
        if is_intact || repaired_recently {
            None
        } else {
            self.restore_rules_and_addresses()
        }
    }

    /// Returns true if the rules are still loaded. It probes one nftables set, because listing the
    /// rules would read all tracked connections. The server that responds to ARP needs no probe,
    /// since its constant ARP lease renewals would fail without the rules.
    fn are_nft_rules_loaded(&mut self) -> bool {
        self.plan.as_ref().is_none_or(|plan| plan.answers_arp)
            || self
                .filter
                .run_nft_set_element_script(&rules::build_script_to_check_rules_are_loaded(
                    self.settings,
                ))
                .is_ok()
    }

    /// Reloads the current rules and restores missing addresses. Connections that are still tracked
    /// remain so. The rules are restored first, because without them every server would respond for
    /// the address.
    fn restore_rules_and_addresses(&mut self) -> Option<JobResult> {
        self.last_repair = Some(Instant::now());
        // An address on another interface has no filter, whether or not the rules can be loaded.
        let strays_removed = self
            .locals
            .iter()
            .try_for_each(addresses::remove_stray_address);
        let none = BTreeSet::new();
        let mut same = match &self.plan {
            Some(plan) => {
                rules::build_ruleset(self.settings, &self.locals, plan, Members::NONE, &none)
            }
            None => rules::build_drop_all_ruleset(self.settings, &self.locals),
        };
        same.text
            .insert_str(0, &self.build_stale_hook_removal_script());
        let repaired = self
            .filter
            .load_ruleset_with_responder(same, &self.locals, self.plan.as_ref())
            .map_err(FarmError::from);
        if repaired.is_ok() {
            self.applied_locals.clone_from(&self.locals);
        }
        let repaired = repaired.and_then(|()| strays_removed.map_err(FarmError::from));
        let repaired = repaired.and_then(|()| Ok(addresses::add_missing_addresses(&self.locals)?));
        if repaired.is_ok() {
            self.restore_local_pins();
            // The guard's chain is lost if its interface was deleted and recreated.
            self.install_flush_guard();
        }
        if repaired.is_err() && self.are_locals_outdated() {
            // The event for the change is still queued, and causes the next attempt without delay.
            self.repair_error.get_or_insert_default();
            return None;
        }
        let repair_error = repaired.as_ref().err().map(ToString::to_string);
        let should_report = repair_error.is_none() || repair_error != self.repair_error;
        self.repair_error = repair_error;
        should_report.then_some(JobResult::Repaired(repaired))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    /// Creates a script that replaces `nft`.
    fn create_fake_nft(script: &str) -> (tempfile::TempDir, String) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("nft");
        std::fs::write(&path, format!("#!/bin/sh\n{script}\n")).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
        let name = path.to_str().unwrap().to_owned();
        (dir, name)
    }

    #[test]
    fn missing_nft_error_names_package() {
        let err = Filter::new("/nowhere/nft", "web")
            .remove_tables()
            .unwrap_err()
            .to_string();
        assert!(
            err.contains("/nowhere/nft") && err.contains("apt install nftables"),
            "{err}"
        );
    }

    #[test]
    fn outdated_nft_error_includes_version() {
        let (_dir, nft) = create_fake_nft(
            "[ \"$1\" = --version ] && echo 'nftables v0.8.1 (Joe)' && exit 0\n\
             echo '/dev/stdin:3: Error: syntax error, unexpected jhash' >&2; exit 1",
        );
        let err = Filter::new(&nft, "web")
            .remove_tables()
            .unwrap_err()
            .to_string();
        assert!(
            err.contains("nftables v0.8.1 (Joe)") && err.contains("1.0.6 or newer"),
            "{err}"
        );
    }

    /// Regression test: the query had no timeout, and blocked the thread that renews the ARP lease.
    #[test]
    fn hanging_version_query_is_abandoned() {
        let (_dir, nft) = create_fake_nft("echo 'nftables v0.8.1'; exec sleep 30");
        let err = classify_nft_error(&nft, "syntax error", Duration::from_millis(50));
        assert!(
            matches!(&err, FilterError::TooOld { version, .. } if *version == nft),
            "{err}"
        );
    }

    #[test]
    fn unsupported_kernel_is_reported() {
        let (_dir, nft) = create_fake_nft(
            "cat >/dev/null; echo 'Error: Could not process rule: Operation not supported' >&2; \
             exit 1",
        );
        let err = Filter::new(&nft, "web").remove_tables().unwrap_err();
        assert!(
            matches!(
                &err,
                FilterError::Kernel(stderr) if stderr.contains("Operation not supported")
            ),
            "{err}"
        );
    }

    #[test]
    fn leftover_nft_table_cleanup_keeps_active_and_foreign_tables() {
        let list = "table inet firewall\n\
             table netdev understudy_farm_old\n\
             table arp understudy_farm_old\n\
             table netdev understudy_farm_web";
        let (dir, nft) = create_fake_nft(&format!(
            "[ \"$1\" = list ] && echo '{list}' && exit 0\ncat > $(dirname $0)/loaded"
        ));
        assert_eq!(
            remove_stale_tables(&nft, &["web"]).unwrap(),
            ["understudy_farm_old"]
        );
        let loaded = std::fs::read_to_string(dir.path().join("loaded")).unwrap();
        assert!(loaded.contains("delete table netdev understudy_farm_old"));
        assert!(!loaded.contains("web") && !loaded.contains("firewall"));
    }
}
