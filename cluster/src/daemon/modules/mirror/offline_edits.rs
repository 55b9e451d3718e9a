//! Keeps a module stopped until the operator's offline edits have been dealt with (ADR 101).

use super::Mirror;
use cluster_core::controller::{Input, Refusal};
use cluster_core::failover::{Phase, ReasonCode};
use fsrepl::engine::offline_edits::{EditRecord, finish_edits};
use fsrepl_types::report::{Failure, FailureKind};

impl Mirror {
    /// Refuses to start a module whose directories may have been edited. Only a start that has
    /// compared both nodes may proceed, and that ends the edits first.
    pub(super) fn refuse_start_during_edits(&self) -> Result<(), Refusal> {
        let (state, module) = (self.node.config.paths.state.clone(), self.module.clone());
        let load = move || EditRecord::load(&state, &module.name, &module.directory_options());
        // A node whose disks do not respond cannot take any role.
        if !matches!(
            self.disk.run_with_time_limit(load),
            Ok(Ok(Some(_)) | Err(_))
        ) {
            return Ok(());
        }
        let name = &self.module.name;
        let reason = format!(
            "files may have been edited since `understudy unguard`; run `understudy start {name}` \
             while both nodes are reachable"
        );
        self.status_store.log_notice(
            name,
            &format!("the module is not started: {reason}"),
            ReasonCode::OfflineEdits,
        );
        Err(Refusal {
            reason,
            reason_code: Some(ReasonCode::OfflineEdits),
            required_accept: None,
            includes_hint: true,
            is_redundant: false,
            phase: Some(Phase::Stopped),
        })
    }

    /// Ends the period of edits, and restores the write protection.
    pub(super) fn finish_offline_edits(&mut self, is_source: bool) -> Result<(), Failure> {
        let name = self.module.name.clone();
        if self.controller.failover_state_machine().phase() != Phase::Stopped
            || self.engine.is_some()
        {
            let operation = format!("cannot prepare the edited files of {name}");
            return Err(Failure::new(
                FailureKind::Refused,
                operation,
                "the module has been started meanwhile",
                "repeat the command",
            ));
        }
        self.discard_scratch_layers();
        let (state, module) = (self.node.config.paths.state.clone(), self.module.clone());
        let finish =
            move || finish_edits(&state, &module.name, &module.directory_options(), is_source);
        let result = self
            .disk
            .run_with_time_limit(finish)
            .and_then(|result| result);
        if result.is_ok() {
            self.guarded = true;
            self.status_store
                .update_desired_state(&name, |desired| desired.guard = true);
            if is_source {
                let text = "this node becomes primary, so that its files are used";
                self.status_store
                    .log_notice(&name, text, ReasonCode::OfflineEdits);
            }
        }
        self.reload_replica_metadata_from_disk();
        self.write_protect_directories_if_engine_stopped();
        self.feed_input_to_controller(Input::Stored(
            self.disk.build_controller_input_from_disk_metadata(),
        ));
        result
    }
}
