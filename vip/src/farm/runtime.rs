//! The blocking interface through which the daemon runs a farm. It connects membership, filter and
//! addresses.

pub(super) mod adoption;

use super::addresses::{self, FarmSchedule};
use super::change_log::ChangeLog;
use super::eviction::reset_connections_if_evicted;
use super::filter::Filter;
use super::filter::{FarmError, JobResult, Loader};
use super::heartbeat::{HeartbeatError, Mac};
use super::host_probe::HostProber;
use super::limits;
use super::membership::{Action, Membership, View};
use super::placement::Placement;
use super::plan::Plan;
use super::reachability::NetworkState;
use super::rules::{self, LocalAddress};
use super::settings::{Affinity, Settings};
use super::share;
use super::share::Member;
use super::traffic::{TrafficContext, TrafficMonitor};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::hash::{BuildHasher, Hasher};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tracing::{info, warn};

/// One farm on this node, from its start until [`Farm::stop`].
///
/// All `now` arguments must come from the same monotonic clock. [`Farm::tick`] waits on the order
/// of ten milliseconds for rules that are being loaded. Only [`Farm::new`] and [`Farm::stop`] wait
/// for `nft` to exit, for at most [`limits::NFT_TIMEOUT`] per invocation.
#[derive(Debug)]
pub struct Farm {
    settings: Settings,
    locals: Vec<LocalAddress>,
    membership: Membership,
    /// `None` if the farm has no addresses and therefore no filter.
    loader: Option<Loader>,
    schedule: FarmSchedule,
    retry_at: Duration,
    /// The time at which this server's expiring permission to respond to ARP must be renewed in the
    /// kernel.
    renew_at: Duration,
    /// The error of the last attempt to load new rules.
    load_error: Option<String>,
    /// The reason why removed rules or addresses cannot be restored. It is reported only once.
    repair_error: Option<String>,
    /// The error of the last announcement, while this node responds to ARP.
    announce_error: Option<String>,
    /// The state of the clients' network, as the caller has measured it. Until then, an adopted
    /// farm is suspect if the previous daemon knew of a fault.
    measured_network: NetworkState,
    /// The reason why a virtual address has no usable interface, and the time since when.
    interface_fault: Option<(String, Duration)>,
    /// Messages for the operator that have not been collected yet.
    notices: Vec<String>,
    change_log: ChangeLog,
    stopped: bool,
    /// The file from which the next daemon adopts this farm, or `None` if it is not recorded.
    record_path: Option<PathBuf>,
    prober: HostProber,
    traffic: TrafficMonitor,
    /// True if a server on standby responded to ARP at the last tick.
    has_responding_standby_peer: bool,
}

/// The server that handles a client under one load-balancing rule.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ClientAssignment {
    pub rule: String,
    /// `tcp` or `udp`.
    pub protocol: String,
    /// The port of the service, or the first port of a range.
    pub port: u16,
    /// The server that receives the client's new connections. Absent if no server is serving, or if
    /// the rule needs the client's port and none was given.
    pub server: Option<String>,
    /// The last port of a range. Absent if the rule has a single port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_port: Option<u16>,
}

/// The status of one server in [`FarmStatus`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ServerStatus {
    pub name: String,
    /// The state of the server as seen from this node.
    pub view: View,
    /// Whether the server receives new connections.
    pub serving: bool,
    /// Whether an operator has drained the server.
    pub drained: bool,
    /// The server's configured load-balancing weight.
    pub weight: u32,
    /// The server's share of all new connections, from 0 to 1.
    pub share: f64,
    /// Whether the server responds to ARP requests for the virtual addresses.
    pub answers_arp: bool,
    /// The reason why the server is excluded from the farm, if one is known.
    pub reason: Option<String>,
    /// For a server that is drained or has weight 0, the seconds until its remaining flows move.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drain_seconds_left: Option<u32>,
}

/// The status of a farm as seen from this node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct FarmStatus {
    pub module: String,
    /// The version of the farm's membership map, which determines the clients of each server. It
    /// increases with every change.
    pub epoch: u64,
    /// Whether this node is a member of the farm and receives new connections.
    pub serving: bool,
    pub servers: Vec<ServerStatus>,
    /// The most recent local error. The failed operation is being retried.
    pub error: Option<String>,
    /// One sentence for each node that is incompatible with this one.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub conflicts: Vec<String>,
    /// The servers that have loaded a list of servers, weights, priorities or rules other than
    /// those in force.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub pending_settings: Vec<String>,
}

impl Farm {
    /// Starts the farm on this node. This removes the leftovers of a dead daemon, loads rules that
    /// drop all distributed traffic, and then adds the addresses. The node receives new connections
    /// once it has joined the farm and [`Farm::set_application_ready`] has been called.
    ///
    /// # Errors
    /// The settings are invalid or do not list `node`, an address has no interface, or the kernel
    /// rejects the rules or addresses.
    pub fn new(settings: Settings, node: &str, now: Duration) -> Result<Farm, FarmError> {
        Farm::start_or_adopt(settings, node, now, None)
    }

    /// Like [`Farm::new`], but keeps a record of the farm in `record_directory`, if given. If the
    /// record of a previous daemon matches the settings, its addresses, rules and connections are
    /// adopted instead of removed. The list of servers may differ from the recorded one, and takes
    /// effect when all live members have the same list.
    ///
    /// # Errors
    /// See [`Farm::new`].
    pub fn start_or_adopt(
        settings: Settings,
        node: &str,
        now: Duration,
        record_directory: Option<&Path>,
    ) -> Result<Farm, FarmError> {
        let record_path = record_directory
            .map(|directory| adoption::build_record_path(directory, &settings.module));
        let settings = settings.validate()?;
        let local_member = settings
            .find_member_by_name(node)
            .ok_or_else(|| build_unknown_server_error(&settings, node))?;
        let locals = addresses::resolve(&settings.addresses).or_else(|err| {
            let follow = |path| adoption::follow_recorded_addresses(path, &settings);
            record_path.as_deref().and_then(follow).ok_or(err)
        })?;
        let macs: Vec<Mac> = locals.iter().map(|local| local.mac).collect();
        let mut farm = Farm {
            loader: None,
            membership: Membership::new(
                settings.clone(),
                local_member,
                generate_run_id(),
                macs,
                now,
            ),
            settings,
            locals,
            schedule: FarmSchedule::default(),
            retry_at: now,
            renew_at: now,
            load_error: None,
            repair_error: None,
            announce_error: None,
            measured_network: NetworkState::Up,
            interface_fault: None,
            notices: Vec::new(),
            change_log: ChangeLog::default(),
            stopped: false,
            record_path,
            prober: HostProber::default(),
            traffic: TrafficMonitor::default(),
            has_responding_standby_peer: false,
        };
        if let Err(err) = farm.adopt_or_install(now) {
            if let Err(err) = farm.remove_addresses_and_rules() {
                warn!(
                    module = farm.settings.module,
                    "failed to remove the farm's virtual IPs and nftables rules after a failed \
                     start: {err}"
                );
            }
            farm.stopped = true;
            return Err(err);
        }
        Ok(farm)
    }

    /// Installs the initial filter and the addresses. A farm without addresses needs neither,
    /// because an external load balancer polls the health URL.
    fn install_rules_and_addresses(&mut self) -> Result<(), FarmError> {
        if self.locals.is_empty() {
            return Ok(());
        }
        self.remove_addresses_and_rules()?;
        let mut filter = Filter::new(&self.settings.nft, &self.settings.module);
        filter.load_ruleset(rules::build_drop_all_ruleset(&self.settings, &self.locals))?;
        for local in &self.locals {
            addresses::add_address(local)?;
        }
        filter.set_run(self.membership.run_id(), BTreeMap::new());
        self.start_loader(filter)
    }

    fn start_loader(&mut self, filter: Filter) -> Result<(), FarmError> {
        self.loader = Some(
            Loader::start(filter, self.settings.clone(), self.locals.clone())
                .map_err(FarmError::Thread)?,
        );
        Ok(())
    }

    /// Removes the addresses and then the rules. Without the address, the kernel drops packets sent
    /// to it instead of resetting their connections.
    fn remove_addresses_and_rules(&mut self) -> Result<(), FarmError> {
        if self.locals.is_empty() {
            return Ok(());
        }
        if let Some(path) = &self.record_path {
            adoption::remove_record(path);
        }
        let filter = self.loader.take().and_then(Loader::stop);
        let mut filter =
            filter.unwrap_or_else(|| Filter::new(&self.settings.nft, &self.settings.module));
        let removals: Vec<_> = self.locals.iter().map(addresses::remove_address).collect();
        filter.remove_tables()?;
        Ok(removals.into_iter().collect::<Result<(), _>>()?)
    }

    /// Processes a heartbeat from the node `from`, which the local settings need not list. Call
    /// [`Farm::tick`] afterwards.
    ///
    /// # Errors
    /// The heartbeat is malformed, names another sender, or is rejected by the membership protocol.
    pub fn handle_heartbeat(
        &mut self,
        from: &str,
        bytes: &[u8],
        now: Duration,
    ) -> Result<(), FarmError> {
        let had_rival = self.membership.has_rival_farm();
        let heartbeat = self
            .membership
            .decode_compatible_heartbeat(from, bytes, now);
        // The clients' ARP entries may point to the other farm.
        if !had_rival && self.membership.has_rival_farm() {
            self.restart_announcements(now);
        }
        let heartbeat = heartbeat?;
        if heartbeat.roster.name(heartbeat.from) != from {
            return Err(HeartbeatError::Rejected(
                heartbeat.from,
                "the sender named in the heartbeat is not the server that sent it; use the same \
                 configuration on all servers",
            )
            .into());
        }
        Ok(self.membership.on_heartbeat(heartbeat, now)?)
    }

    /// Performs the work that is due, such as loading rules and announcing addresses. Returns the
    /// heartbeats to send to all other servers. Call it after every received heartbeat and at least
    /// once per [`limits::HEARTBEAT_INTERVAL`].
    pub fn tick(&mut self, now: Duration) -> Vec<Vec<u8>> {
        let mut heartbeats = Vec::new();
        self.update_network_state(now);
        self.probe_silent_servers(now);
        self.sample_traffic(now);
        // Loading new filter rules changes the state to report to the other servers, which may
        // cause further actions.
        for _ in 0..2 {
            let actions = self.membership.tick(now);
            if !actions
                .iter()
                .any(|action| matches!(action, Action::Load(_)))
            {
                // The loaded rules are current, so a failed load is not retried.
                self.load_error = None;
            }
            for action in actions {
                match action {
                    Action::Load(plan) => self.load_filter_plan(plan, now),
                    Action::Send(heartbeat) => heartbeats.push(heartbeat.encode()),
                }
            }
            self.process_rule_loader_results(now);
        }
        self.renew_arp_responder_lease(now);
        self.reclaim_clients_from_standby_peer(now);
        if self.schedule.take_due_announcement(now) && !self.membership.is_yielding(now) {
            self.announce_addresses();
        }
        heartbeats
    }

    /// Announces the addresses when a server on standby starts or stops responding to ARP, because
    /// it drops the new connections of the clients that it has attracted.
    fn reclaim_clients_from_standby_peer(&mut self, now: Duration) {
        let is_responding = self.membership.has_responding_standby_peer(now);
        if is_responding != self.has_responding_standby_peer {
            self.has_responding_standby_peer = is_responding;
            self.restart_announcements(now);
        }
    }

    /// Returns true if this node is the ARP owner of a farm without a serving server, and lacks the
    /// heartbeats of some server. It then responds to ARP only while no other host does.
    pub fn is_on_standby(&self, now: Duration) -> bool {
        self.membership.is_on_standby(now)
    }

    /// Records whether another host responded to the latest probe for a virtual address. It affects
    /// only a node that [is on standby](Farm::is_on_standby).
    pub fn set_other_responder_seen(&mut self, is_seen: bool) {
        self.membership.set_other_responder_seen(is_seen);
    }

    fn sample_traffic(&mut self, now: Duration) {
        if self.locals.is_empty() || !self.traffic.is_sample_due(now) {
            return;
        }
        let rules = self.membership.list_rules_in_force();
        let context = TrafficContext {
            locals: &self.locals,
            rules: &rules,
            servers: self.membership.roster().all_members(),
            is_serving: self.is_serving(),
            forwarded_here: self.membership.list_classes_forwarded_here(now),
        };
        let forwarded = self
            .traffic
            .take_sample(&self.settings.module, &context, now);
        self.membership.set_forwarded_requests(forwarded);
    }

    /// Returns the evidence that this node has answered none of its clients for several seconds, or
    /// the reason why that cannot be measured, as a clause with a hint.
    pub fn traffic_fault(&self) -> Option<&str> {
        self.traffic.find_fault()
    }

    /// Returns a clause with a hint if another server has a smaller MTU than this node, and would
    /// therefore drop the large packets of this node's clients as the ARP owner.
    pub fn describe_mtu_mismatch(&self, now: Duration) -> Option<String> {
        self.membership.describe_mtu_mismatch(now)
    }

    fn load_filter_plan(&mut self, plan: Plan, now: Duration) {
        match &mut self.loader {
            Some(loader) if now >= self.retry_at => loader.start_loading_nft_rules(plan),
            Some(_) => {}
            None => self.on_filter_plan_loaded(plan, now),
        }
    }

    /// Processes the results of the loader thread.
    fn process_rule_loader_results(&mut self, now: Duration) {
        while let Some(event) = self.loader.as_mut().and_then(Loader::next_result) {
            match event {
                JobResult::Loaded(plan, Ok(())) => self.on_filter_plan_loaded(plan, now),
                JobResult::Loaded(_, Err(err)) => {
                    warn!(
                        module = self.settings.module,
                        "failed to update the farm's nftables rules (will retry): {err}"
                    );
                    self.load_error = Some(err.to_string());
                    self.retry_at = now + limits::RETRY_DELAY;
                }
                JobResult::Renewed => {}
                JobResult::MtusChanged(mtus) => self.membership.set_mtus(mtus),
                JobResult::CountersChanged { are_loaded } => {
                    self.traffic.set_counters_loaded(are_loaded);
                }
                JobResult::PlacementChanged(placement) => self.apply_placement(placement, now),
                JobResult::Repaired(Ok(())) => {
                    self.repair_error = None;
                    if !self.notices.iter().any(|notice| notice == REPAIRED_NOTICE) {
                        self.notices.push(REPAIRED_NOTICE.to_owned());
                    }
                    // Announce the addresses again, because the clients' ARP entries may have
                    // changed while the rules or addresses were missing.
                    self.restart_announcements(now);
                }
                JobResult::Repaired(Err(err)) => {
                    let message = format!(
                        "the farm's nftables rules or virtual IPs were removed from this server \
                         and cannot be restored yet: {err}"
                    );
                    self.notices.push(message.clone());
                    self.repair_error = Some(message);
                }
            }
        }
    }

    fn on_filter_plan_loaded(&mut self, plan: Plan, now: Duration) {
        self.load_error = None;
        self.renew_at = now + self.settings.lost_after / 4;
        self.update_announcements(&plan, now);
        reset_connections_if_evicted(&self.locals, self.membership.loaded_plan(), &plan);
        self.membership.record_loaded_filter_plan(plan, now);
        self.save_record();
    }

    fn renew_arp_responder_lease(&mut self, now: Duration) {
        // A yielding server lets the lease expire, in case its rules cannot be replaced.
        let answers_arp = self.membership.is_answering_arp(now);
        if let Some(loader) = self
            .loader
            .as_mut()
            .filter(|_| answers_arp && now >= self.renew_at)
        {
            self.renew_at = now + self.settings.lost_after / 4;
            loader.renew_arp_responder_lease();
        }
    }

    /// Starts announcing the addresses when this node becomes the ARP responder, and again when
    /// another server joins or leaves, because that server may have announced them in the meantime.
    fn update_announcements(&mut self, plan: &Plan, now: Duration) {
        let old = self.membership.loaded_plan();
        let others = |plan: &Plan| plan.others.keys().copied().collect::<Vec<_>>();
        let changed = old
            .is_none_or(|old| old.answers_arp != plan.answers_arp || others(old) != others(plan));
        let epoch = plan.stamp.epoch;
        if changed && plan.answers_arp {
            info!(
                module = self.settings.module,
                plan_version = epoch,
                "this node now answers ARP requests for the farm's addresses"
            );
            self.schedule.start(now);
        } else if !plan.answers_arp {
            self.schedule.stop();
            self.announce_error = None;
        }
        if old.is_none_or(|old| old.stamp != plan.stamp) {
            info!(
                module = self.settings.module,
                plan_version = epoch,
                "the distribution of clients among the farm's servers has changed"
            );
        }
    }

    fn announce_addresses(&mut self) {
        self.announce_error = None;
        for local in &self.locals {
            if let Err(err) = addresses::announce_address(local) {
                warn!(module = self.settings.module, "{err}");
                self.announce_error = Some(err.to_string());
            }
        }
    }

    /// Records the measured state of the clients' network. A node without access gives up its share
    /// and stops responding to ARP, provided that another server has access.
    pub fn set_measured_network_state(&mut self, state: NetworkState) {
        self.measured_network = state;
    }

    /// Returns the worse of the measured state and the state that [`Farm::interface_fault`]
    /// implies, as of the last [`Farm::tick`].
    pub fn network_state(&self) -> NetworkState {
        self.membership.network_state()
    }

    /// Returns true if this node has given up its share because it cannot reach the clients.
    pub fn is_cut_off(&self, now: Duration) -> bool {
        self.membership.is_cut_off(now)
    }

    /// Returns the reason why a virtual address has no usable interface, if any.
    pub fn interface_fault(&self) -> Option<&str> {
        let (reason, _) = self.interface_fault.as_ref()?;
        Some(reason.as_str())
    }

    fn update_network_state(&mut self, now: Duration) {
        let interface_state = match &self.interface_fault {
            None => NetworkState::Up,
            Some((_, since)) if now < *since + limits::INTERFACE_FAULT_GRACE => {
                NetworkState::Suspect
            }
            Some(_) => NetworkState::Down,
        };
        let state = self.measured_network.max(interface_state);
        let previous = self.membership.network_state();
        if state < previous {
            // Announcements during the fault were lost, and the switch may have restarted. An
            // absent server may have taken over meanwhile, so its heartbeats are awaited first.
            let delay = match self.membership.loaded_plan() {
                Some(plan) if plan.has_absent_server => self.settings.merge_time(),
                _ => Duration::ZERO,
            };
            self.restart_announcements(now + delay);
        }
        self.membership.set_network_state(state, now);
        if state != previous {
            self.save_record();
        }
    }

    /// Makes a change of this node's interfaces known to the other servers and to the clients.
    fn apply_placement(&mut self, placement: Placement, now: Duration) {
        let since = self
            .interface_fault
            .as_ref()
            .map_or(now, |(_, since)| *since);
        self.interface_fault = placement.fault.map(|reason| (reason, since));
        if placement.locals != self.locals {
            info!(
                module = self.settings.module,
                "the interface of a virtual IP has changed; adapting the farm's rules"
            );
            self.locals = placement.locals;
            let macs = self.locals.iter().map(|local| local.mac).collect();
            self.membership.set_macs(macs, now);
            // The socket is bound to the previous interface.
            self.prober = HostProber::default();
            self.save_record();
            self.restart_announcements(now);
        }
        self.update_network_state(now);
    }

    fn restart_announcements(&mut self, now: Duration) {
        if self
            .membership
            .loaded_plan()
            .is_some_and(|plan| plan.answers_arp)
        {
            self.schedule.start(now);
        }
    }

    /// Records whether the local application is ready. While it is not, this node receives no new
    /// connections and its UDP flows move. TCP connections are left to the application.
    pub fn set_application_ready(&mut self, ready: bool, now: Duration) {
        self.membership.set_application_up(ready, now);
    }

    /// Applies the servers, weights, priorities, rules and drain timeout of `settings`. All but the
    /// last take effect when all live members have the same ones. Established connections are
    /// preserved.
    ///
    /// # Errors
    /// The settings are invalid, have other addresses, or omit this node. Nothing is changed.
    pub fn reconfigure(&mut self, settings: Settings, now: Duration) -> Result<(), FarmError> {
        let settings = self.settings.with_parameters_of(settings)?;
        self.membership.reconfigure(settings.clone(), now)?;
        self.settings = settings;
        Ok(())
    }

    /// Stops or resumes sending new connections to the server `node`. The setting propagates to all
    /// servers. Established flows stay until [`Settings::drain_timeout`] has passed. The setting is
    /// lost if all servers of the farm are down at the same time.
    ///
    /// # Errors
    /// `node` is not a server of the farm.
    pub fn set_server_drained(
        &mut self,
        node: &str,
        drained: bool,
        now: Duration,
    ) -> Result<(), FarmError> {
        let member = self
            .membership
            .roster()
            .find(node)
            .filter(|member| self.membership.list_current_servers().contains(*member))
            .ok_or_else(|| build_unknown_server_error(&self.settings, node))?;
        self.membership.set_drained(member, drained, now);
        Ok(())
    }

    /// Makes the farm follow a drain setting that this node stores. Call it before every
    /// [`Farm::tick`], because the other servers may still report a command that the setting has
    /// superseded while the farm was stopped on this node.
    pub fn align_local_drain(&mut self, drained: bool, now: Duration) {
        self.membership.align_local_drain(drained, now);
    }

    /// Returns, for each rule, the server that receives new connections from `client`. `port` is
    /// the client's port; without it, rules with affinity `client-port` have no result.
    pub fn find_client_assignments(
        &self,
        client: IpAddr,
        port: Option<u16>,
    ) -> Vec<ClientAssignment> {
        let seed = self.settings.hash_seed();
        let server = |affinity: Affinity| {
            let bucket = match (affinity, port) {
                (Affinity::ClientIp, _) => share::compute_client_bucket(client, None, seed),
                (Affinity::ClientPort, Some(port)) => {
                    share::compute_client_bucket(client, Some(port), seed)
                }
                (Affinity::ClientPort, None) => return None,
            };
            let owner = self.membership.loaded_plan()?.bucket_owner(bucket)?;
            Some(self.membership.roster().name(owner).to_owned())
        };
        let rules = self.membership.list_rules_in_force();
        rules
            .iter()
            .map(|rule| ClientAssignment {
                rule: rule.name.clone(),
                protocol: rule.protocol.name().to_owned(),
                port: rule.ports.first(),
                server: server(rule.affinity),
                last_port: (!rule.ports.is_single()).then_some(rule.ports.last()),
            })
            .collect()
    }

    /// Returns and clears the pending messages for the operator.
    pub fn take_operator_messages(&mut self) -> Vec<String> {
        std::mem::take(&mut self.notices)
    }

    /// Returns a message for each drain, undrain, passed drain deadline and change of the
    /// parameters in force since the previous call.
    pub fn take_change_messages(&mut self) -> Vec<String> {
        let roster = self.membership.roster();
        let drained: share::Members = roster
            .all_members()
            .iter()
            .filter(|member| self.membership.is_drained(*member))
            .collect();
        self.change_log.describe_changes(
            roster,
            !self.locals.is_empty(),
            drained,
            self.membership.membership_map(),
        )
    }

    /// Returns the status of the farm as seen from this node.
    pub fn status(&self, now: Duration) -> FarmStatus {
        let roster = self.membership.roster();
        let pending = self.membership.find_servers_with_pending_parameters(now);
        let servers = roster
            .sort_by_name(self.membership.list_current_servers())
            .into_iter()
            .map(|member| self.server_status(member, now))
            .collect();
        FarmStatus {
            module: self.settings.module.clone(),
            epoch: self
                .membership
                .membership_map()
                .map_or(0, |map| map.stamp.epoch),
            serving: self.is_serving(),
            servers,
            error: self
                .repair_error
                .clone()
                .or_else(|| self.load_error.clone())
                .or_else(|| self.announce_error.clone()),
            conflicts: self
                .membership
                .list_conflicts()
                .into_iter()
                .map(|(name, reason)| format!("{name} is incompatible: {reason}"))
                .collect(),
            pending_settings: roster
                .sort_by_name(pending)
                .into_iter()
                .map(|member| roster.name(member).to_owned())
                .collect(),
        }
    }

    /// Returns true if this node receives new connections.
    pub fn is_serving(&self) -> bool {
        self.membership
            .membership_map()
            .is_some_and(|map| map.serving.contains(self.membership.local_member()))
            && self.membership.loaded_plan().is_some()
    }

    /// Returns true if any clients are assigned to this node. Unlike [`Farm::is_serving`], this is
    /// false while a server with a higher priority receives all of them. All rules use the same
    /// assignment.
    pub fn has_share(&self) -> bool {
        let owner = Some(self.membership.local_member());
        self.is_serving()
            && self
                .membership
                .loaded_plan()
                .is_some_and(|plan| plan.ranges.iter().any(|range| range.owner == owner))
    }

    /// Returns true if this node accepts new connections from all clients assigned to it. This is
    /// false while another server might still accept some of them.
    pub fn accepts_all_assigned_buckets(&self) -> bool {
        let Some(plan) = self.membership.loaded_plan() else {
            return false;
        };
        let owned_buckets = plan
            .ranges
            .iter()
            .filter(|range| range.owner == Some(self.membership.local_member()))
            .map(|range| range.to - range.from + 1)
            .sum::<u32>();
        let accepted_buckets = plan
            .accepting
            .iter()
            .map(|(from, to)| to - from + 1)
            .sum::<u32>();
        self.membership
            .membership_map()
            .is_some_and(|map| map.stamp == plan.stamp)
            && owned_buckets == accepted_buckets
    }

    fn server_status(&self, member: Member, now: Duration) -> ServerStatus {
        let map = self.membership.membership_map();
        let (view, reason) = self.membership.member_state(member, now);
        let buckets = self.membership.loaded_plan().map_or(0, |plan| {
            plan.ranges
                .iter()
                .filter(|range| range.owner == Some(member))
                .map(|range| range.to - range.from + 1)
                .sum()
        });
        let name = self.membership.roster().name(member);
        let configured = self
            .settings
            .servers
            .iter()
            .find(|server| server.name == name);
        ServerStatus {
            name: name.to_owned(),
            view,
            serving: map.is_some_and(|map| map.serving.contains(member)),
            drained: self.membership.is_drained(member),
            weight: configured.map_or_else(
                || self.membership.find_weight_in_force(member),
                |server| server.weight,
            ),
            share: f64::from(buckets) / f64::from(limits::BUCKETS),
            answers_arp: map.is_some_and(|map| map.arp == Some(member))
                && !self.membership.is_yielding(now),
            reason: reason.map(str::to_owned),
            drain_seconds_left: self.membership.drain_seconds_left(member, now),
        }
    }

    /// Returns a heartbeat that announces that this node is leaving. Send it to all other servers,
    /// one or more times, before [`Farm::stop`]. They take over its share immediately, so stop the
    /// application first.
    pub fn build_leave_heartbeat(&mut self, now: Duration) -> Vec<u8> {
        self.membership.begin_leaving_farm(now).encode()
    }

    /// Stops the farm on this node. On success, its addresses and rules have been removed.
    ///
    /// # Errors
    /// An address or the rules could not be removed. The next start removes them.
    pub fn stop(mut self) -> Result<(), FarmError> {
        self.stopped = true;
        self.remove_addresses_and_rules()
    }
}

impl Drop for Farm {
    fn drop(&mut self) {
        if !self.stopped
            && let Err(err) = self.remove_addresses_and_rules()
        {
            warn!(module = self.settings.module, "{err}");
        }
    }
}

/// The operator message after the farm's rules or addresses were restored. A typical cause is a
/// restart of the firewall service, which flushes all rules.
const REPAIRED_NOTICE: &str = "another program removed or changed the farm's rules or addresses \
     on this server (`nft flush ruleset`, a firewall restart, `ip addr flush`); they were \
     restored, but active connections may have been interrupted";

fn build_unknown_server_error(settings: &Settings, name: &str) -> FarmError {
    let servers = settings.servers.iter().map(|server| server.name.as_str());
    FarmError::UnknownServer {
        module: settings.module.clone(),
        name: name.to_owned(),
        servers: servers.collect::<Vec<_>>().join(", "),
    }
}

/// Returns a random ID that distinguishes this run of the farm from earlier ones. The randomness
/// comes from the standard library's hash keys, which differ for each process.
fn generate_run_id() -> u64 {
    let mut hasher = std::hash::RandomState::new().build_hasher();
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    hasher.write_u128(since.map_or(0, |since| since.as_nanos()));
    hasher.finish()
}

#[cfg(test)]
mod tests;
