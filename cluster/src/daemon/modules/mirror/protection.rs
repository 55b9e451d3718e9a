//! Keeps the directories write-protected while no engine is running. A running engine restores its
//! mounts itself.

use super::Mirror;
use super::mount_check::MountCheck;

impl Mirror {
    /// Restores missing write protection. This makes no system call while an engine is running.
    pub(super) fn reconcile_write_protection(&mut self) {
        if self.engine.is_some() || !self.guarded {
            self.protection_check = None;
            return;
        }
        let phase = self.controller.failover_state_machine().phase();
        if MountCheck::start_if_due(&mut self.protection_check, phase) {
            self.write_protect_directories_if_engine_stopped();
        }
    }
}
