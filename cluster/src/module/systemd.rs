//! systemd, where it runs: units are started and asked by `systemctl`, and applications and engines get scopes of their own, so
//! that the end of the daemon's unit is not their end.
//!
//! When the system goes down, systemd stops all units at once unless they are ordered, and begins none that is not part of that.
//! So every scope is `Before` the daemon's unit, which means that it is stopped *after* it, and what is called while something
//! stops (stop scripts) gets none.

use super::limits;
use super::process::{Plan, Ran, shortened};
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// It is there when systemd is the init of this machine or container.
const RUNS: &str = "/run/systemd/system";
/// Where the scopes of applications are.
const APPLICATIONS: &str = "understudy-applications.slice";
/// Where those of engines are.
const ENGINES: &str = "understudy-engines.slice";
const DAEMON: &str = "understudy.service";
/// Who is asked for a scope: service, object, interface.
const MANAGER: &str =
    "org.freedesktop.systemd1 /org/freedesktop/systemd1 org.freedesktop.systemd1.Manager";

/// The programs by which systemd is told and asked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Systemd {
    pub systemctl: PathBuf,
    pub systemd_run: PathBuf,
    pub busctl: PathBuf,
}

impl Systemd {
    /// Of this machine, if systemd runs here.
    pub fn detect() -> Option<Systemd> {
        let here = Path::new(RUNS).is_dir();
        here.then(|| Systemd {
            systemctl: "systemctl".into(),
            systemd_run: "systemd-run".into(),
            busctl: "busctl".into(),
        })
    }

    /// `systemctl VERB… UNIT`
    pub fn control(&self, verb: &[&str], unit: &str) -> Vec<OsString> {
        let mut command = vec![
            self.systemctl.clone().into_os_string(),
            "--no-ask-password".into(),
        ];
        command.extend(verb.iter().map(OsString::from));
        // A unit's name may begin with a dash.
        command.extend(["--".into(), unit.into()]);
        command
    }

    /// The `command` that starts an application, in the application's scope. It keeps its process number: systemd-run becomes
    /// the program.
    pub fn scoped(&self, module: &str, command: Vec<OsString>) -> Vec<OsString> {
        let mut words: Vec<OsString> = vec![self.systemd_run.clone().into_os_string()];
        words.extend(["--scope", "--quiet", "--collect", "--no-ask-password"].map(OsString::from));
        words.push(format!("--slice={APPLICATIONS}").into());
        words.push(format!("--property=Before={DAEMON}").into());
        words.push(format!("--unit={}", scope(module)).into());
        words.push("--".into());
        words.extend(command);
        words
    }

    /// Moves the engines of a module that run in the daemon's unit to a scope of their own. They run already: no failover waits
    /// for systemd. Where it refuses, they go on where they are, and only the next daemon's start complains of them.
    pub fn move_out(&self, module: &str, engines: &[u32]) -> Result<(), String> {
        let here = |pid: &str| fs::read_to_string(format!("/proc/{pid}/cgroup")).ok();
        let (own, engines) = (here("self"), engines.iter().map(u32::to_string));
        let engines: Vec<String> = engines
            .filter(|pid| own.is_some() && here(pid) == own)
            .collect();
        let Some(first) = engines.first() else {
            return Ok(());
        };
        // Applications are stopped before what they write to.
        let scope = format!(
            "understudy-{module}-engine-{first}.scope fail 4 Slice s {ENGINES} CollectMode s inactive-or-failed"
        );
        let order = format!(
            "Before as 2 {DAEMON} {APPLICATIONS} PIDs au {} {} 0",
            engines.len(),
            engines.join(" ")
        );
        let words = [
            "call",
            MANAGER,
            "StartTransientUnit ssa(sv)a(sa(sv))",
            &scope,
            &order,
        ]
        .join(" ");
        let mut command = vec![self.busctl.clone().into_os_string()];
        command.extend(words.split(' ').map(OsString::from));
        Plan {
            command,
            folder: "/".into(),
            ..Plan::default()
        }
        .must("busctl", limits::UNIT_ANSWER)
    }

    /// Kills what is left in the scope of what was started, if anything is: processes that left their session as well.
    pub fn kill_scope(&self, module: &str) {
        let command = self.control(&["kill", "--signal=SIGKILL"], &scope(module));
        // There is no such scope any more in most cases, and that is a failure to systemctl.
        let _ = Plan {
            command,
            folder: "/".into(),
            ..Plan::default()
        }
        .run(None, limits::UNIT_ANSWER);
    }

    /// The machine is being switched off or started anew.
    pub fn goes_down(&self) -> bool {
        let command = vec![
            self.systemctl.clone().into_os_string(),
            "is-system-running".into(),
        ];
        let ran = Plan {
            command,
            folder: "/".into(),
            ..Plan::default()
        }
        .run(None, limits::UNIT_ANSWER);
        ran.is_ok_and(|ran| ran.output.trim() == "stopping")
    }

    /// How a unit stands.
    pub fn ask(&self, unit: &str, limit: Duration) -> Result<UnitState, String> {
        let command = self.control(
            &["show", "--property=LoadState,ActiveState,SubState,Result"],
            unit,
        );
        let ran = Plan {
            command,
            folder: "/".into(),
            ..Plan::default()
        }
        .run(None, limit)?;
        match &ran {
            Ran {
                ended: Some(end), ..
            } if end.well() => UnitState::parse(&ran.output).ok_or_else(|| odd(unit, &ran.output)),
            Ran {
                ended: Some(end),
                output,
            } => Err(format!(
                "systemctl show {unit} {end}: {}",
                shortened(output, limits::SHOWN)
            )),
            Ran { ended: None, .. } => Err(format!(
                "systemd does not answer about {unit} within {}",
                humantime::format_duration(limit)
            )),
        }
    }
}

fn odd(unit: &str, output: &str) -> String {
    format!(
        "systemctl says of {unit} what is not understood: {}",
        shortened(output, limits::SHOWN)
    )
}

/// The scope of what a module starts.
fn scope(module: &str) -> String {
    format!("understudy-{module}.scope")
}

/// How a unit stands, in systemd's words.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UnitState {
    /// `loaded`, `not-found`, `masked`, …
    pub load: String,
    /// `active`, `reloading`, `activating`, `deactivating`, `inactive`, `failed`
    pub active: String,
    /// `running`, `exited`, `auto-restart`, …
    pub sub: String,
    /// `success`, `exit-code`, `signal`, `oom-kill`, …
    pub result: String,
}

impl UnitState {
    fn parse(text: &str) -> Option<UnitState> {
        let mut state = UnitState::default();
        for (name, value) in text.lines().filter_map(|line| line.trim().split_once('=')) {
            match name {
                "LoadState" => value.clone_into(&mut state.load),
                "ActiveState" => value.clone_into(&mut state.active),
                "SubState" => value.clone_into(&mut state.sub),
                "Result" => value.clone_into(&mut state.result),
                _ => {}
            }
        }
        (!state.active.is_empty()).then_some(state)
    }

    /// It runs.
    pub fn up(&self) -> bool {
        matches!(self.active.as_str(), "active" | "reloading" | "refreshing")
    }

    /// It has ended; on the way is neither up nor over.
    pub fn over(&self) -> bool {
        matches!(self.active.as_str(), "inactive" | "failed" | "maintenance")
    }

    /// For a sentence.
    pub fn words(&self) -> String {
        match (self.load.as_str(), self.result.as_str()) {
            ("not-found", _) => "is unknown to systemd".to_owned(),
            (_, "" | "success") => format!("is {} ({})", self.active, self.sub),
            (_, result) => format!("is {} ({}, {result})", self.active, self.sub),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_are_read() {
        let up = UnitState::parse(
            "LoadState=loaded\nActiveState=active\nSubState=running\nResult=success\n",
        )
        .unwrap();
        assert!(up.up() && !up.over());
        assert_eq!(up.words(), "is active (running)");
        let failed =
            UnitState::parse("Result=exit-code\nActiveState=failed\nSubState=failed\nNew=1")
                .unwrap();
        assert!(failed.over() && !failed.up());
        assert_eq!(failed.words(), "is failed (failed, exit-code)");
        assert_eq!(UnitState::parse("nonsense"), None);
    }
}
