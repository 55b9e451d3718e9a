//! Keeps the directories write-protected while no engine is running. A running engine restores its
//! mounts itself.

use super::data::LocalReplica;
use super::engine::EngineSupervisor;
use super::mount_check::MountCheck;
use cluster_core::controller::Controller;
use cluster_core::failover::Phase;

pub(super) struct WriteProtection {
    /// True if the directory is protected by a read-only mount while the module is not running.
    is_on: bool,
    /// `None` while an engine is running or the write protection is switched off.
    check: Option<MountCheck>,
}

impl WriteProtection {
    pub fn new(is_on: bool) -> WriteProtection {
        WriteProtection { is_on, check: None }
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
