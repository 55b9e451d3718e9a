//! Runs the blocking functions of [`Units`] for the actor, one at a time.

use super::{Actor, ApplicationStage};
use crate::module::application::ActorMessage;
use crate::module::units::{Cancellation, UnitError, Units};
use crossbeam::channel::{Sender, bounded};
use std::io;
use std::thread::{self, JoinHandle};

/// A thread that controls or monitors the units.
pub(super) struct UnitJob {
    token: u64,
    /// Dropping this cancels the job.
    permit: Option<Sender<()>>,
    thread: JoinHandle<()>,
}

impl Actor {
    pub(super) fn start_units(&mut self) {
        if self.spec.systemd.is_none() {
            let reason = "`units` needs systemd, which is not running on this node; in the \
                          module's configuration, replace it with a `run` command or with start \
                          and stop scripts";
            return self.on_failed(reason.to_owned());
        }
        match self.save_record(self.leader, false) {
            Ok(()) => self.run_unit_job(Units::start),
            Err(err) => self.on_failed(err.to_string()),
        }
    }

    pub(super) fn monitor_units(&mut self) {
        if self.has_units() {
            self.run_unit_job(Units::monitor);
        }
    }

    /// Cancels the current job, and starts `work`. The stage determines what follows its end.
    pub(super) fn run_unit_job(&mut self, work: fn(&Units) -> Result<(), UnitError>) {
        self.cancel_unit_job();
        if let Err(err) = self.spawn_unit_job(work) {
            self.conclude_unit_job(Err(format!(
                "failed to control the application's units: {err}"
            )));
        }
    }

    fn spawn_unit_job(&mut self, work: fn(&Units) -> Result<(), UnitError>) -> io::Result<()> {
        let (permit, cancellation) = bounded(0);
        let units = Units {
            module: self.spec.module().to_owned(),
            systemd: self
                .spec
                .systemd
                .clone()
                .ok_or_else(|| io::Error::other("systemd is not running"))?,
            listed: self.spec.units().to_vec(),
            output: self.output.file().try_clone()?,
            log: self.spec.log.clone(),
            cancellation: Cancellation(cancellation),
            ports: (self.spec.ports)(),
        };
        let (token, sender, previous) =
            (self.next_token, self.sender.clone(), self.unit_job.take());
        self.next_token += 1;
        let run = move || {
            // A cancelled start must not reach systemd after the stop that follows it.
            let _ = previous.map(|job| job.thread.join());
            // The actor may have exited.
            let _ = sender.send(ActorMessage::UnitJobFinished(token, work(&units)));
        };
        self.unit_job = Some(UnitJob {
            token,
            permit: Some(permit),
            thread: thread::Builder::new()
                .name("app-units".to_owned())
                .spawn(run)?,
        });
        Ok(())
    }

    pub(super) fn cancel_unit_job(&mut self) {
        if let Some(job) = &mut self.unit_job {
            job.permit = None;
        }
    }

    pub(super) fn on_unit_job_finished(&mut self, token: u64, result: Result<(), UnitError>) {
        if self
            .unit_job
            .take_if(|job| job.token == token && job.permit.is_some())
            .is_some()
        {
            self.output.drain();
            self.conclude_unit_job(result.map_err(|err| err.to_string()));
        }
    }

    fn conclude_unit_job(&mut self, result: Result<(), String>) {
        match (self.stage, result) {
            (ApplicationStage::Starting, Ok(())) => self.on_started(),
            (ApplicationStage::Starting | ApplicationStage::Up, Err(reason)) => {
                self.on_failed(reason)
            }
            (stage @ (ApplicationStage::Stopping | ApplicationStage::Killing), result) => {
                let is_clean = stage == ApplicationStage::Stopping && result.is_ok();
                result.unwrap_or_else(|reason| self.log(reason));
                self.verify_units_after_sweep = !is_clean;
                match self.run_stop_script() {
                    true => {}
                    false if is_clean => self.on_stopped(),
                    false => self.start_killing_remaining_processes(true),
                }
            }
            _ => {}
        }
    }
}
