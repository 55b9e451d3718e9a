//! Keeps the directories write-protected while no engine is running, and records them for
//! [`crate::boot_guard`]. A running engine restores its mounts itself.

use super::context::ModuleContext;
use super::data::LocalReplica;
use super::engine::EngineSupervisor;
use super::mount_check::MountCheck;
use crate::io_queue::IoQueue;
use cluster_core::controller::Controller;
use cluster_core::failover::Phase;
use fsrepl::engine::mount::guard::record::GuardRecord;
use std::time::Duration;

/// The time for which a command waits until its setting is recorded for the next boot.
const RECORD_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct WriteProtection {
    /// True if the directory is protected by a read-only mount while the module is not running.
    is_on: bool,
    /// `None` while an engine is running or the write protection is switched off.
    check: Option<MountCheck>,
    /// The setting that was last recorded for the next boot.
    recorded: Option<bool>,
    record_writer: IoQueue<GuardRecord>,
}

impl WriteProtection {
    pub fn new(ctx: &ModuleContext, is_on: bool) -> WriteProtection {
        let state = ctx.node.config.paths.state.clone();
        let module = ctx.module.name.clone();
        let store = move |record: GuardRecord, _| {
            if let Err(err) = record.store(&state, &module) {
                tracing::error!(
                    module,
                    %err,
                    "failed to record the paths to protect at boot; check the state directory, \
                     then restart the daemon"
                );
            }
        };

        WriteProtection {
            is_on,
            check: None,
            recorded: None,
            record_writer: IoQueue::new(1, store),
        }
    }

    /// Records in the background whether the module's paths are protected at the next boot.
    pub fn record_for_boot(&mut self, ctx: &ModuleContext, is_on: bool) {
        if self.recorded.replace(is_on) != Some(is_on) {
            let record = GuardRecord::new(&ctx.module.directory_options(), is_on);
            self.record_writer.push(record);
        }
    }

    /// Waits a limited time for [`WriteProtection::record_for_boot`].
    pub fn wait_for_record(&self) {
        self.record_writer.flush(RECORD_TIMEOUT);
    }

    pub fn is_on(&self) -> bool {
        self.is_on
    }

    /// Changes the setting, but no mount.
    pub fn set_on(&mut self, is_on: bool) {
        self.is_on = is_on;
    }

    /// Restores missing write protection. This makes no system call while an engine is running.
    pub fn reconcile(
        &mut self,
        controller: &Controller,
        engine: &EngineSupervisor,
        disk: &LocalReplica,
    ) {
        if engine.is_running() || !self.is_on {
            self.check = None;
            return;
        }
        let phase = controller.inputs().phase;
        if MountCheck::start_if_due(&mut self.check, phase) {
            self.apply(controller, engine, disk);
        }
    }

    /// Makes the directories read-only if no engine is running or about to start.
    pub fn apply(&self, controller: &Controller, engine: &EngineSupervisor, disk: &LocalReplica) {
        if self.is_on
            && !engine.is_running()
            && !matches!(
                controller.inputs().phase,
                Phase::AwaitingGrant | Phase::Promoting
            )
        {
            disk.make_directories_read_only();
        }
    }
}
