//! Performs the controller's effects, with one match arm per effect. The results are fed back as
//! inputs.

use super::engine::EngineStartError;
use super::{
    Mirror, PRIMARY_EXIT_TIMEOUT, PendingPromotion, SECONDARY_EXIT_TIMEOUT,
    WITNESS_OVERRIDE_TIMEOUT,
};
use crate::arbiter::PeerLoss;
use crate::daemon::mailbox::{AddressOperation, ModuleMessage, QuorumResponse};
use crate::engine::{GenerationSpec, RoleSpec};
use crate::module::CallContext;
use crate::module::application::ApplicationRunner;
use crate::net::Message;
use cluster_config::AddressLossPolicy;
use cluster_core::controller::{Effect, Input, Promotion, ScriptContext, Session};
use cluster_core::failover::{Event, Phase, ReasonCode};
use cluster_core::heartbeat::Presence;
use cluster_core::node_health::DISK_SUSPECT_AFTER;
use cluster_core::quorum::lease::LeaseMessage;
use cluster_core::quorum::witness::{Reply, WitnessRequest};
use cluster_core::replica::{Candidate, Generation};
use fsrepl::engine::control::api;
use fsrepl_types::identity::IdentityChange;
use fsrepl_types::report::{Cause, FailureKind};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Instant;
use uuid::Uuid;
use vip::manager::{DesiredAddress, LossPolicy, VipError};

impl From<ScriptContext> for CallContext {
    fn from(context: ScriptContext) -> CallContext {
        CallContext::new(
            context.state.into(),
            context.next.into(),
            context.action.into(),
        )
    }
}

impl Mirror {
    pub(super) fn execute_effect(&mut self, effect: Effect, inputs: &mut VecDeque<Input>) {
        crate::watchdog::record_progress();
        match effect {
            Effect::PublishTransition(step, serves) => self.publish_transition(&step, serves),
            Effect::StartSecondary(save_conflict_copy) => {
                if self.disk.is_replica() {
                    self.stale.kill_application_on_secondary();
                    self.stale.inspect_application_and_update_drop_ins();
                }
                // The content of a directory that has never been a replica is overwritten, because
                // the operator has chosen the peer as the source of the initial sync.
                let role = RoleSpec::Secondary {
                    discard: save_conflict_copy || self.disk.is_awaiting_first_full_copy(),
                };
                inputs.extend(
                    self.start_engine(role)
                        .err()
                        .map(Mirror::build_engine_start_failure_event),
                );
            }
            Effect::Promote(promotion) => inputs.extend(
                self.promote(promotion)
                    .err()
                    .map(Mirror::build_engine_start_failure_event),
            ),
            Effect::RequestEngineExit => self
                .engine
                .iter()
                .for_each(|(_, engine)| engine.terminate()),
            Effect::StopEngine => {
                self.stop_engine();
                inputs.push_back(Input::Stored(
                    self.disk.build_controller_input_from_disk_metadata(),
                ));
            }
            Effect::Quiesce => self.quiesce_engine(inputs),
            Effect::KillEngine => {
                tracing::error!(
                    module = self.module.name,
                    "the replication engine has failed; killing it"
                );
                // An engine that reports its own failure still responds, but its disks may not.
                if self
                    .view
                    .as_ref()
                    .is_some_and(|view| view.exit_cause().is_some())
                {
                    self.retire_primary_engine();
                }
                if let Some((_, engine)) = self.engine.clone()
                    && !self.kill_engine(&engine)
                {
                    (self.engine, self.view) = (None, None);
                    let reason = "it is blocked on a disk".to_owned();
                    inputs.extend([
                        Input::Stored(self.disk.build_controller_input_from_disk_metadata()),
                        Input::EngineExited(Some((Cause::Failed, reason))),
                    ]);
                }
            }
            Effect::AbandonEngine(reason) => {
                self.abandon_engine(reason);
                inputs.push_back(Input::Stored(
                    self.disk.build_controller_input_from_disk_metadata(),
                ));
            }
            Effect::FenceEngine => self.stop_engine_from_acknowledging_writes(),
            Effect::ConnectNow => self.request_immediate_peer_connection(),
            Effect::ProbeSecondary => self.probe_secondary_before_failback(),
            Effect::RequestPromotion(candidate, is_late) => {
                self.request_promotion(candidate, is_late, inputs)
            }
            Effect::CancelPromotionRequest => self.pending_promotion = None,
            Effect::RecordConsent(next, response) => {
                match self.disk.record_consent_to_peer_generation(
                    next,
                    self.engine.is_some(),
                    self.app.is_running(),
                ) {
                    Ok(()) => {
                        tracing::info!(
                            module = self.module.name,
                            new_data_generation = %next,
                            "allowed the peer to continue as primary without this node"
                        );
                        inputs.extend([
                            Input::Stored(self.disk.build_controller_input_from_disk_metadata()),
                            Input::ConsentRecorded(response),
                        ]);
                    }
                    Err(failure) => {
                        tracing::warn!(
                            module = self.module.name,
                            err = %failure.without_hint(),
                            "cannot allow the peer to continue \
                             without this node: failed to record the decision on disk"
                        );
                        // A write that has timed out makes the replica unavailable.
                        inputs.push_back(Input::Stored(
                            self.disk.build_controller_input_from_disk_metadata(),
                        ));
                        // A hung engine would block every repetition of the request for as long.
                        // Without the engine, the consent is recorded directly on disk.
                        if failure.kind == FailureKind::TimedOut
                            && self.engine.is_some()
                            && !self.app.is_running()
                        {
                            self.execute_effect(Effect::KillEngine, inputs);
                        }
                    }
                }
            }
            Effect::Respond(response) => {
                tracing::info!(
                    module = self.module.name,
                    "the peer's request to continue as primary without this node is {response}"
                );
                // The peer's request may already have timed out, so a failure to reply is ignored.
                if let Some(reply) = self.consent_reply.take() {
                    let _ = reply.send(Some(response));
                }
            }
            Effect::Record(change) => self.persist_replica_metadata_change(&change, inputs),
            // The write would block this thread and delay a handover. The primary repeats the
            // transfer until it succeeds.
            Effect::MoveLease(_, session, _) if self.is_engine_write_likely_to_block() => {
                inputs.push_back(Input::LeaseMoveFailed(session));
            }
            Effect::MoveLease(holder, session, follow_ups) => {
                match self.disk.record_lease_holder(
                    holder,
                    session,
                    self.engine.is_some(),
                    self.app.is_running(),
                ) {
                    Ok(()) => {
                        inputs.push_back(Input::Stored(
                            self.disk.build_controller_input_from_disk_metadata(),
                        ));
                        follow_ups
                            .into_iter()
                            .for_each(|effect| self.execute_effect(effect, inputs));
                    }
                    Err(failure) => {
                        tracing::debug!(
                            module = self.module.name,
                            %failure,
                            "failed to record on disk which node may continue alone if the nodes \
                             lose contact"
                        );
                        inputs.push_back(Input::LeaseMoveFailed(session));
                    }
                }
            }
            Effect::OverrideWitness(generation) => {
                self.report_forced_promotion_to_witness(generation)
            }
            // The message is repeated until the secondary confirms it.
            Effect::SendLeaseMessage(_, LeaseMessage::Give(_)) if self.may_lease_record_block() => {
            }
            Effect::SendLeaseMessage(session, lease_message) => {
                self.send_lease_message(session, lease_message)
            }
            Effect::QueryQuorum => {
                if let (Some(poller), Some(set)) =
                    (self.node.quorum.poller.as_ref(), self.disk.replica_set_id())
                {
                    poller.query_now(set, &self.mailbox);
                }
            }
            Effect::SendToWitness(request) => self.send_to_witness(request),
            Effect::AddAddresses(context) => drop(self.add_addresses(context, inputs)),
            Effect::WithdrawAddresses(claimed) => self.withdraw_addresses(&claimed),
            Effect::RestoreAddresses(context) => self.restore_withdrawn_addresses(context, inputs),
            Effect::RemoveAddresses(context) => self.release_virtual_ips(context.into()),
            Effect::StartApplication(context) => match self.prepare_application() {
                Ok(()) => self.send_application_command(ApplicationRunner::start, context),
                Err(reason) => inputs.push_back(Input::Event(Event::AppFailed(reason))),
            },
            // An instance from before the mount must not be adopted when the maintenance ends.
            Effect::LeaveApplicationToOperator => match self.prepare_application() {
                Ok(()) => self.app.assume_running(),
                Err(reason) => self.status_store.log_notice(
                    &self.module.name,
                    &reason,
                    ReasonCode::StaleCheckFailed,
                ),
            },
            Effect::StopApplication(context) => {
                self.send_application_command(ApplicationRunner::stop, context)
            }
            Effect::ForceStopApplication(context) => {
                self.send_application_command(ApplicationRunner::force_stop, context)
            }
            Effect::KillApplication(context) => {
                self.send_application_command(ApplicationRunner::kill, context)
            }
        }
    }

    /// Ensures that an application that starts now uses the current mount and the
    /// module's host name.
    fn prepare_application(&mut self) -> Result<(), String> {
        self.stale
            .kill_application_started_during_mount()
            .map_err(|err| err.to_string())?;
        let result = self.stale.apply_hostname_to_units();
        result
            .map_err(|err| format!("failed to set the host name of the application's units: {err}"))
    }

    /// Returns true if an engine is running, and it or one of its disks is suspect or has failed.
    fn is_engine_write_likely_to_block(&self) -> bool {
        let view = self.controller.inputs();
        self.engine.is_some() && !view.health.is_storage_healthy()
    }

    /// Returns true unless the disks are known to work, so that a new lease holder can be recorded.
    ///
    /// The secondary gives up its right to take over in the first step of a transfer, and regains
    /// it only after the primary has written to its disk. A restarted daemon always repeats the
    /// transfer, and does not know yet whether the disk hangs.
    fn may_lease_record_block(&self) -> bool {
        let flushed_at = self.evidence.local_flush_at();
        let is_unmeasured = |at: Instant| is_disk_unmeasured(at, flushed_at, Instant::now());
        self.is_engine_write_likely_to_block() || self.adopted_at.is_some_and(is_unmeasured)
    }

    /// Resets the application's health checks and sends a command to the application.
    fn send_application_command(
        &self,
        command: fn(&ApplicationRunner, CallContext),
        context: ScriptContext,
    ) {
        self.checks.set_application_running(false);
        command(&self.app, context.into());
    }

    fn promote(&mut self, promotion: Promotion) -> Result<(), EngineStartError> {
        let Promotion {
            generation,
            superseded,
            accepted,
            fence,
        } = promotion;
        self.discard_scratch_layers();
        let generation = generation.unwrap_or_else(Uuid::new_v4);
        if accepted {
            self.report_forced_promotion_to_witness(generation);
        }
        if fence {
            self.fence_peer()?;
        }
        let missing = self.module.replicate.iter().find_map(|replicate| {
            let missing = replicate
                .require
                .iter()
                .find(|path| !replicate.directory.join(path).exists())?;
            Some(EngineStartError::RequiredPathMissing {
                path: missing.clone(),
                directory: replicate.directory.clone(),
            })
        });
        // A restore is about to replace the files, and no application starts before that.
        let is_restoring = self
            .status_store
            .desired_state(&self.module.name)
            .restore
            .is_in_progress();
        if let Some(missing) = missing.filter(|_| !is_restoring) {
            return Err(missing);
        }
        if self.disk.is_replica() {
            self.stale.kill_running_application_before_mount()?;
        } else {
            self.stale.fail_if_application_runs_before_first_mount()?;
        }
        self.update_verify_record();
        self.start_engine(RoleSpec::Primary(GenerationSpec {
            generation,
            superseded,
            // An unfinished resync of nothing needs no confirmation.
            accepted: accepted || self.module.is_dataless,
            copies_differ: self.verification.record.count_differences() > 0,
        }))
    }

    /// Stops the engine, waits for it to exit, and rereads the replica from disk.
    pub(super) fn stop_engine(&mut self) {
        if let Some((_, engine)) = self.engine.take() {
            let primary = self.view.as_ref().is_some_and(|view| view.is_primary());
            let timeout = if primary {
                PRIMARY_EXIT_TIMEOUT
            } else {
                SECONDARY_EXIT_TIMEOUT
            };
            match (engine.has_exited(), primary) {
                (true, _) => {}
                (false, true) => self.begin_unmounting_directories(&engine),
                (false, false) => engine.terminate(),
            }
            // A second SIGTERM would make a primary stop serving directories that are still in use.
            if !engine.wait_for_exit(timeout) {
                self.kill_engine(&engine);
                tracing::warn!(
                    module = self.module.name,
                    "the replication engine did not shut down in time and was killed"
                );
            }
        }
        self.view = None;
        self.reload_replica_metadata_from_disk();
    }

    /// Quiesces the engine. A primary drains and unmounts asynchronously, without a time limit
    /// here. A secondary has closed its session when this returns.
    fn quiesce_engine(&mut self, inputs: &mut VecDeque<Input>) {
        let Some((_, engine)) = &self.engine else {
            return;
        };
        if self.view.as_ref().is_some_and(|view| view.is_primary()) {
            return self.begin_unmounting_directories(engine);
        }
        // Kill any application instance on this secondary, which would serve stale data.
        if self.disk.is_replica() {
            self.stale.kill_application_on_secondary();
        }
        if let Err(cause) = engine.send_request(&api::Request::Quiesce {}) {
            tracing::warn!(
                module = self.module.name,
                cause = %cause.without_hint(),
                "the replication engine failed to close its connection to the peer; killing it"
            );
            engine.kill();
        }
        self.stop_engine();
        inputs.push_back(Input::Stored(
            self.disk.build_controller_input_from_disk_metadata(),
        ));
    }

    fn stop_engine_from_acknowledging_writes(&self) {
        let Some((_, engine)) = &self.engine else {
            return;
        };
        if let Err(cause) = engine.send_request(&api::Request::Fence {}) {
            tracing::warn!(
                module = self.module.name,
                cause = %cause.without_hint(),
                "the replication engine failed to stop acknowledging writes; killing it"
            );
            engine.kill();
        }
    }

    /// Starts a promotion request in a separate thread. The intent to start a generation is durable
    /// before any message is sent.
    fn request_promotion(
        &mut self,
        mut candidate: Candidate,
        is_late: bool,
        inputs: &mut VecDeque<Input>,
    ) {
        self.persist_replica_metadata_change(&IdentityChange::RecordIntent(Uuid::new_v4()), inputs);
        if self.disk.unavailable.is_some() {
            // The intent to become primary could not be written to disk, so send nothing. The
            // controller withdraws the promotion request, and the local data is not marked as
            // outdated.
            return;
        }
        candidate.replica = self
            .controller
            .inputs()
            .policy
            .adjust_for_arbitration(self.disk.replica_state());
        let (Some(set), Some(next)) = (self.disk.replica_set_id(), candidate.replica.intent) else {
            let cause = "this node has no copy of the data".into();
            return inputs.push_back(Input::Event(Event::Refused(cause)));
        };
        self.last_id += 1;
        let (id, cancel) = (self.last_id, Arc::new(AtomicBool::new(false)));
        let peer_reachable = Arc::new(AtomicBool::new(
            self.controller.failover_state_machine().peer_reachability() == Presence::Reachable,
        ));
        self.pending_promotion = Some(PendingPromotion {
            id,
            cancel: cancel.clone(),
            peer_reachable: peer_reachable.clone(),
        });
        let (arbiter, mailbox) = (
            self.node
                .build_promotion_arbiter(&self.module.name, self.peer)
                .with_fencer(self.fencer.clone())
                .with_suspension(self.is_arbiter_suspended()),
            self.mailbox.clone(),
        );
        let loss = PeerLoss {
            is_late,
            since_contact: self
                .controller
                .time_since_peer_contact(self.node.time_since_daemon_start()),
        };
        let spawned = std::thread::Builder::new()
            .name("ask".into())
            .spawn(move || {
                use std::sync::atomic::Ordering::SeqCst;
                let decision = arbiter.request_new_generation(
                    set,
                    candidate,
                    next,
                    loss,
                    &|| peer_reachable.load(SeqCst),
                    &|| cancel.load(SeqCst),
                );
                let _ = mailbox.send(ModuleMessage::PromotionDecided(id, decision));
            });
        if let Err(cause) = spawned {
            // The promotion was not refused, so report a timeout to the controller, which then
            // repeats the request.
            tracing::error!(
                module = self.module.name,
                %cause,
                "failed to start the thread for the promotion request"
            );
            inputs.push_back(Input::Event(Event::SuspendTimeout));
        }
    }

    fn report_forced_promotion_to_witness(&mut self, next: Generation) {
        let (Some(witness), Some(set)) = (
            self.node.quorum.witness_client(),
            self.disk.replica_set_id(),
        ) else {
            return;
        };
        let current = witness.send_request(set, &WitnessRequest::Query, WITNESS_OVERRIDE_TIMEOUT);
        let version = match current {
            Ok(Reply::Known { record, .. }) => record.map_or(0, |record| record.version),
            Ok(_) => 0,
            Err(cause) => {
                return tracing::warn!(
                    %cause,
                    "failed to send the forced promotion (--accept) to the witness"
                );
            }
        };
        let force = WitnessRequest::Force {
            version,
            by: self.node.config.local_id,
            next,
        };
        match witness.send_request(set, &force, WITNESS_OVERRIDE_TIMEOUT) {
            Ok(reply) => tracing::info!(
                "sent the forced promotion (--accept) to the witness; its response: {reply}"
            ),
            Err(cause) => {
                tracing::warn!(
                    %cause,
                    "failed to send the forced promotion (--accept) to the witness"
                )
            }
        }
    }

    fn persist_replica_metadata_change(
        &mut self,
        change: &IdentityChange,
        inputs: &mut VecDeque<Input>,
    ) {
        let engine_running = self.engine.is_some();
        let app_running = if engine_running {
            self.app.is_running()
        } else {
            !self.ensure_application_stopped()
        };
        if let Err(failure) = self
            .disk
            .record_identity_change(change, engine_running, app_running)
        {
            tracing::error!(
                module = self.module.name,
                %failure,
                "failed to record in the replica metadata that {change}"
            );
        }
        inputs.push_back(Input::Stored(
            self.disk.build_controller_input_from_disk_metadata(),
        ));
    }

    /// Rereads the replica from disk. This removes the mount left by a dead engine, so the
    /// application must have exited first.
    pub(super) fn reload_replica_metadata_from_disk(&mut self) {
        if self.ensure_application_stopped() {
            self.disk.read_from_disk();
            // An engine leaves its covers in place. After an unmount, they are still needed.
            let inputs = self.controller.inputs();
            if !self.guarded && inputs.unmounted.is_none() && self.disk.unavailable.is_none() {
                self.disk.make_directories_writable();
            }
            self.write_protect_directories_if_engine_stopped();
        } else {
            tracing::error!(
                module = self.module.name,
                "cannot reread the replica metadata because the application has not exited; \
                 using the last known state"
            );
        }
    }

    /// Rereads the replica if the module is waiting for directories that have become available.
    pub(super) fn poll_unavailable_directories(&mut self) {
        let is_waiting = self.controller.failover_state_machine().phase() == Phase::Waiting;
        if is_waiting && self.engine.is_none() && self.disk.has_availability_changed() {
            self.reload_replica_metadata_from_disk();
            self.feed_input_to_controller(Input::Stored(
                self.disk.build_controller_input_from_disk_metadata(),
            ));
        }
    }

    /// Makes the directories read-only if no engine is running or about to start.
    pub(super) fn write_protect_directories_if_engine_stopped(&self) {
        if self.guarded
            && self.engine.is_none()
            && !matches!(
                self.controller.failover_state_machine().phase(),
                Phase::AwaitingGrant | Phase::Promoting
            )
        {
            self.disk.make_directories_read_only();
        }
    }

    fn send_lease_message(&self, (generation, session): Session, lease_message: LeaseMessage) {
        let message = Message::Lease {
            module: self.module.name.clone(),
            generation,
            session,
            message: lease_message,
        };
        self.node.peers.outboxes.send(self.peer, message);
    }

    /// Feeds the quorum poller's cached response to the controller, but only while the quorum holds
    /// the failover lease, so that either node may fail. In that state, a recent response is
    /// sufficient and no new query is needed.
    pub(super) fn poll_quorum(&mut self) {
        let armed = self
            .controller
            .failover_lease_state()
            .can_survive_either_node_failure()
            == Some(true);
        let Some(set) = self.disk.replica_set_id().filter(|_| armed) else {
            return;
        };
        if let Some((response, age)) = self
            .node
            .quorum
            .poller
            .as_ref()
            .and_then(|poller| poller.subscribe(set, &self.mailbox))
        {
            self.feed_input_to_controller(Input::Quorum(response.into(), age));
        }
    }

    fn send_to_witness(&self, request: WitnessRequest) {
        let (Some(witness), Some(set)) = (
            self.node.quorum.witness_client(),
            self.disk.replica_set_id(),
        ) else {
            return;
        };
        let (mailbox, timeout) = (
            self.mailbox.clone(),
            self.node.config.cluster.profile.witness_timeout,
        );
        self.node.peers.outboxes.spawn_job(move || {
            if let Ok(reply) = witness.send_request(set, &request, timeout) {
                // The reply shows the witness's record as this request has just written it, so
                // timestamp it with the current time instead of the time of the request.
                let _ = mailbox.send(ModuleMessage::Quorum(
                    QuorumResponse::Witness(reply),
                    Instant::now(),
                ));
            }
        });
    }

    /// Acquires the virtual addresses. Those on interfaces are added here, and scripts move the
    /// others.
    pub(super) fn acquire_virtual_ips(&self, context: CallContext) -> Result<(), VipError> {
        self.scripted
            .queue_address_operation(AddressOperation::Add, context);
        let wanted: Vec<DesiredAddress> = self
            .module
            .virtual_ips
            .iter()
            .filter(|address| address.script.is_none())
            .map(to_address_manager_config)
            .collect();
        if wanted.is_empty() || self.controller.are_virtual_ips_withdrawn() {
            return Ok(());
        }
        self.node
            .addresses
            .acquire_addresses_with_lease(
                &self.module.name,
                &wanted,
                Some(self.build_address_lease()),
            )
            .map(drop)
    }

    /// Acquires the virtual IPs for the controller, and returns true on success.
    pub(super) fn add_addresses(
        &self,
        context: ScriptContext,
        inputs: &mut VecDeque<Input>,
    ) -> bool {
        let Err(cause) = self.acquire_virtual_ips(context.into()) else {
            return true;
        };
        let text = format!("failed to add the virtual address: {cause}");
        self.status_store
            .log_notice(&self.module.name, &text, ReasonCode::AddressFailed);
        inputs.push_back(Input::AddressesFailed(cause.to_string()));
        false
    }

    pub(super) fn release_virtual_ips(&self, context: CallContext) {
        self.scripted
            .queue_address_operation(AddressOperation::Remove, context);
        if self
            .module
            .virtual_ips
            .iter()
            .all(|address| address.script.is_some())
        {
            return;
        }
        if let Err(cause) = self.node.addresses.release_addresses(&self.module.name) {
            self.status_store.log_notice(
                &self.module.name,
                &format!("failed to remove the virtual address: {cause}"),
                ReasonCode::AddressFailed,
            );
        }
    }
}

/// Converts a configured virtual IP for the address manager.
pub fn to_address_manager_config(address: &cluster_config::VirtualIp) -> DesiredAddress {
    DesiredAddress {
        ip: address.address,
        prefix: address.prefix,
        interface: address.interface.clone(),
        label: address.label.clone(),
        on_loss: match address.on_loss {
            AddressLossPolicy::Restore => LossPolicy::Restore,
            AddressLossPolicy::Failover => LossPolicy::Fail,
        },
        reset_connections: address.reset_connections,
    }
}

/// Returns true if the disks of an engine that was adopted at `adopted_at` have neither completed a
/// flush since, nor been probed for long enough to be suspect. `flushed_at` is their last flush.
fn is_disk_unmeasured(adopted_at: Instant, flushed_at: Option<Instant>, now: Instant) -> bool {
    flushed_at.is_none_or(|at| at < adopted_at) && now < adopted_at + DISK_SUSPECT_AFTER * 2
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    /// Regression test: a daemon that restarted during a disk hang blocked on the lease record, and
    /// its status blamed the witness.
    #[test]
    fn adopted_disk_is_unmeasured_until_a_new_flush_or_a_timeout() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        assert!(is_disk_unmeasured(at(5), None, at(6)));
        assert!(is_disk_unmeasured(at(5), Some(at(4)), at(9)));
        assert!(!is_disk_unmeasured(at(5), Some(at(6)), at(6)));
        assert!(!is_disk_unmeasured(at(5), Some(at(4)), at(11)));
    }
}
