//! The modelled application. It writes while it runs, and cannot be stopped while one of its
//! requests is suspended.

use super::host::AppState;
use super::ledger::Rule;
use super::log::node_name;
use super::plan::TakeoverStep;
use super::queue::SimEvent;
use super::world::World;
use cluster_core::controller::Input;
use cluster_core::failover::Event;

impl World {
    pub(super) fn start_app(&mut self, node: usize) {
        if self.hosts[node].app.must_stay_stopped {
            let text = format!("{} starts the application after a stop", node_name(node));
            self.record_failure(Rule::StopUndone, text);
        }
        self.check_files_are_complete(node);
        let delay = 20 + self.rng.random_below(60);
        let host = &mut self.hosts[node];
        host.app.run = host.next_run_id();
        host.app.state = AppState::Starting;
        let run = host.app.run;
        self.queue
            .push(self.now + delay, SimEvent::AppStarted { node, run });
    }

    pub(super) fn handle_app_started(&mut self, node: usize, run: u32) {
        let app = &mut self.hosts[node].app;
        if app.run == run && app.state == AppState::Starting {
            app.state = AppState::Running;
            if self.take_step_failure(node, TakeoverStep::Application) {
                return self.crash_app(node);
            }
            self.send_app_event(node, Event::AppStarted);
            self.queue.push(self.now + 5, SimEvent::Write { node, run });
        }
    }

    pub(super) fn stop_app(&mut self, node: usize, kill: bool) {
        let delay = if kill {
            5
        } else {
            10 + self.rng.random_below(50)
        };
        let host = &mut self.hosts[node];
        if kill {
            host.app.hangs = false;
        }
        host.app.state = match host.app.state {
            AppState::Down => AppState::Down,
            _ => AppState::Stopping,
        };
        host.app.run = host.next_run_id();
        let run = host.app.run;
        self.queue
            .push(self.now + delay, SimEvent::AppStopped { node, run });
    }

    /// Completes a stop. A process that waits for a FUSE reply cannot exit until it gets the reply
    /// or the engine dies.
    pub(super) fn handle_app_stopped(&mut self, node: usize, run: u32) {
        let host = &mut self.hosts[node];
        if host.app.run != run {
            return;
        }
        if host.app.state == AppState::Stopping {
            let blocked = host
                .engine
                .as_ref()
                .is_some_and(|engine| engine.has_blocked_requests());
            if blocked || host.app.hangs {
                return self
                    .queue
                    .push(self.now + 50, SimEvent::AppStopped { node, run });
            }
        }
        host.app.state = AppState::Down;
        self.send_app_event(node, Event::AppStopped);
    }

    /// Makes the application exit unexpectedly.
    pub(super) fn crash_app(&mut self, node: usize) {
        let host = &mut self.hosts[node];
        if host.app.state == AppState::Running {
            host.app.state = AppState::Down;
            host.app.run = host.next_run_id();
            self.send_app_event(node, Event::AppFailed("exit 1".into()));
        }
    }

    fn send_app_event(&mut self, node: usize, event: Event) {
        let run = self.hosts[node].app.run;
        let input = Box::new(Input::Event(event));
        self.queue.push(
            self.now + 1,
            SimEvent::Report {
                node,
                from: super::queue::Proc::App,
                run,
                input,
            },
        );
    }
}
