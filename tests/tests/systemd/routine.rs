//! Performs routine actions from a vendor's administration guide on a protected application, and on
//! a single server as the control. After a restart, a switchover and a failover, the application's
//! own client must see what it sees on the restarted control, unless the status has named the
//! difference beforehand.

#[path = "routine/firebird.rs"]
pub mod firebird;
#[path = "routine/mysql.rs"]
pub mod mysql;
#[path = "routine/postgresql.rs"]
pub mod postgresql;
#[path = "routine/samba.rs"]
pub mod samba;

use super::{Machine, Pair, REACTION_TIMEOUT, SCENARIO_TIMEOUT, SLOW, run_with_timeout};
use std::path::Path;
use std::sync::Arc;
use tests::engine::poll_until_some;
use tests::lab::Lab;

const VIRTUAL_IP: &str = "10.0.0.100";
const CONTROL_ADDRESS: &str = "10.0.0.3";

/// The shell commands of one application. In all of them, `$SERVER` is the address of the server,
/// and `$UNIT` is `unit`.
pub struct Application {
    /// The variant of `systemd/image`.
    image: &'static str,
    unit: &'static str,
    /// Further arguments of `protect`.
    settings: &'static str,
    /// Precedes each command.
    prelude: &'static str,
    /// Runs on each machine, which then reboots.
    install: &'static str,
    /// Runs on the control and the future primary.
    initialise: &'static str,
    /// Each round ends with a restart. An action that locks the audit out needs the last round for
    /// itself, because it hides the warnings about other actions.
    rounds: &'static [&'static [Action]],
}

struct Action {
    name: &'static str,
    /// Runs on the server.
    perform: &'static str,
    /// Runs on the control, as a client, and prints the effect.
    observe: &'static str,
    outcome: Outcome,
}

/// The effect of an action on the module. `warnings` are texts that the status must contain.
enum Outcome {
    /// The effect moves with the module.
    Replicated,
    /// The effect moves with the module, although the warnings remain.
    Tolerated { warnings: &'static [&'static str] },
    /// The administrator repeats a part of the action on the secondary.
    Repeated {
        warnings: &'static [&'static str],
        command: &'static str,
    },
    /// The administrator reverts the action.
    Reverted {
        warnings: &'static [&'static str],
        revert: &'static str,
    },
}

impl Outcome {
    fn warnings(&self) -> &[&str] {
        match self {
            Outcome::Replicated => &[],
            Outcome::Tolerated { warnings }
            | Outcome::Repeated { warnings, .. }
            | Outcome::Reverted { warnings, .. } => warnings,
        }
    }
}

/// Runs the table of `application`, in the full tier.
pub fn administer(application: &'static Application) {
    if !SLOW.should_run() {
        return;
    }

    let name = format!(
        "systemd-routine-{}",
        application.unit.replace(['@', '.'], "-")
    );
    let scenario = move |lab: &Arc<Lab>, image: &Path| {
        let mut servers = Servers::set_up(lab, image, application);
        for round in application.rounds {
            servers.perform_round(round);
        }
        servers.switch_over_and_fail_over();
    };
    run_with_timeout(&name, application.image, 2 * SCENARIO_TIMEOUT, scenario);
}

/// A pair on which the application is the module `app`, and the control.
struct Servers {
    application: &'static Application,
    pair: Pair,
    control: Machine,
}

impl Servers {
    fn set_up(lab: &Arc<Lab>, image: &Path, application: &'static Application) -> Servers {
        let pair = Pair::set_up_without_module(lab, image);
        let control = pair.boot_machine(lab, 2);
        let [primary, secondary] = &pair.nodes;

        // The primary comes last, so that `protect` finds the newest files there.
        for machine in [&control, secondary, primary] {
            application.run(machine, "localhost", application.install);
            machine.reboot();
        }
        for machine in [&control, primary] {
            application.run(machine, "localhost", application.initialise);
        }

        primary.run_shell_command(&format!(
            "understudy protect {} --name app --address {VIRTUAL_IP} --no-test --yes {}",
            application.unit, application.settings
        ));
        pair.wait_in_sync(0);

        Servers {
            application,
            pair,
            control,
        }
    }

    fn perform_round(&self, actions: &[Action]) {
        let application = self.application;
        let [primary, secondary] = &self.pair.nodes;

        let mut earlier_views = Vec::new();
        for action in actions {
            eprintln!("action: {}", action.name);
            earlier_views.push(self.try_observe(action, CONTROL_ADDRESS));
            self.run_on_control_and_primary(action.perform);
        }

        application.run(&self.control, CONTROL_ADDRESS, "systemctl restart $UNIT");
        primary.run_shell_command("understudy restart app");
        for (action, earlier) in actions.iter().zip(earlier_views) {
            let view = self.compare_with_control(action, "a restart");
            assert_ne!(Some(view), earlier, "{} has no effect", action.name);
        }

        for warning in actions.iter().flat_map(|action| action.outcome.warnings()) {
            let search = format!("understudy status --json | grep -F \"{warning}\"");
            primary.wait_for_shell_command(&search);
        }
        for action in actions {
            match action.outcome {
                Outcome::Replicated | Outcome::Tolerated { .. } => {}
                Outcome::Repeated { command, .. } => {
                    application.run(secondary, VIRTUAL_IP, command)
                }
                Outcome::Reverted { revert, .. } => self.run_on_control_and_primary(revert),
            }
        }
        self.pair.wait_in_sync(0);
    }

    fn switch_over_and_fail_over(&mut self) {
        let actions = self.application.rounds.iter().copied().flatten();

        self.pair.nodes[0].run_shell_command("understudy swap app");
        self.pair.wait_in_sync(1);
        for action in actions.clone() {
            self.compare_with_control(action, "a switchover");
        }

        self.pair.nodes[1].cut_power();
        for action in actions {
            self.compare_with_control(action, "a failover");
        }
    }

    fn run_on_control_and_primary(&self, command: &str) {
        let application = self.application;
        application.run(&self.control, CONTROL_ADDRESS, command);
        application.run(&self.pair.nodes[0], VIRTUAL_IP, command);
    }

    /// Asserts that the client sees the same on both servers, and returns that.
    fn compare_with_control(&self, action: &Action, event: &str) -> String {
        let expected = self.observe(action, CONTROL_ADDRESS);
        assert_ne!(expected, "", "{}: the control shows nothing", action.name);

        let found = self.observe(action, VIRTUAL_IP);
        assert_eq!(found, expected, "{}, after {event}", action.name);
        found
    }

    /// Returns the first response of the server, which may still be starting.
    fn observe(&self, action: &Action, server: &str) -> String {
        let view = poll_until_some(REACTION_TIMEOUT, || self.try_observe(action, server));
        view.unwrap_or_else(|| {
            let status = self.pair.nodes[0].run_shell_command("understudy log app");
            eprintln!("{status}");
            let script = self.application.build_script(server, action.observe);
            self.control.run_shell_command(&script)
        })
    }

    fn try_observe(&self, action: &Action, server: &str) -> Option<String> {
        let script = self.application.build_script(server, action.observe);
        let output = self.control.try_run_shell_command(&script)?;
        if !output.status.success() {
            return None;
        }
        Some(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}

impl Application {
    fn build_script(&self, server: &str, command: &str) -> String {
        let Application { unit, prelude, .. } = self;
        format!("set -e; SERVER={server} UNIT={unit}\n{prelude}\n{command}")
    }

    fn run(&self, machine: &Machine, server: &str, command: &str) {
        machine.run_shell_command(&self.build_script(server, command));
    }
}
