//! Tests of killing stale instances, with scripts that simulate the application and systemd.

use crate::module::checks::{CheckContext, ModuleUnavailable};
use crate::module::stale::{Inspector, KillPermit};
use crate::module::systemd::Systemd;
use crate::module::test_script::write_shell_script;
use crate::module::{CallContext, Environment};
use cluster_config::{Application, Launch};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// Writes a script that runs in `directory`.
fn write_script(directory: &Path, name: &str, text: &str) -> PathBuf {
    let path = directory.join(name);
    write_shell_script(&path, &format!("cd {}\n{text}", directory.display()));
    path
}

fn create_inspector(directory: &Path, launch: Launch) -> Inspector {
    Inspector {
        application: Application {
            launch,
            probe: None,
            start_timeout: Duration::ZERO,
            stop_timeout: Duration::ZERO,
            max_restarts: 0,
            restart_window: Duration::ZERO,
        },
        checks: Vec::new(),
        context: CheckContext {
            environment: Environment::default(),
            directory: directory.into(),
            context: Arc::new(CallContext::default),
            systemd: None,
            module_status: Arc::new(|name| {
                Err(ModuleUnavailable::NotOnThisNode {
                    module: name.into(),
                })
            }),
        },
    }
}

/// Simulates an application that is started again after its first kill. The file `kills` has one
/// line for each call of the stop script.
fn create_restarting_application(directory: &Path) -> Inspector {
    fs::write(directory.join("kills"), "").unwrap();
    let stop = write_script(directory, "stop", "echo $UNDERSTUDY_FORCE >> kills");
    let probe = "[ $(wc -l < kills) -ge 2 ] || echo running server";
    let start = PathBuf::new();
    let mut inspector = create_inspector(
        directory,
        Launch::Scripts {
            start,
            stop,
            units: Vec::new(),
        },
    );
    inspector.application.probe = Some(write_script(directory, "probe", probe));
    inspector
}

fn read_kills(directory: &Path) -> String {
    fs::read_to_string(directory.join("kills")).unwrap()
}

/// Regression test: the new instance was taken for a survivor and waited for until the timeout.
#[test]
fn instance_that_is_started_again_is_killed_again() {
    let temp = tempfile::tempdir().unwrap();
    create_restarting_application(temp.path())
        .kill_stale_instances(&KillPermit::default(), |_| {})
        .unwrap();
    assert_eq!(read_kills(temp.path()), "1\n1\n");
}

#[test]
fn unit_is_killed_once_for_each_start() {
    let temp = tempfile::tempdir().unwrap();
    fs::write(temp.path().join("kills"), "").unwrap();
    // The first invocation takes two inspections to stop. The second runs until it is killed.
    let systemctl = "case $2 in
        kill) echo $(wc -l < shows) >> kills ;;
        show)
            echo >> shows; echo Id=db.service
            if [ $(wc -l < shows) -le 2 ]; then echo InvocationID=a; else echo InvocationID=b; fi
            if [ $(wc -l < kills) -lt 2 ]; then state=active; else state=inactive; fi
            echo ActiveState=$state ;;
        esac";
    let mut inspector = create_inspector(temp.path(), Launch::Units(vec!["db.service".into()]));
    inspector.context.systemd = Some(Systemd {
        systemctl: write_script(temp.path(), "systemctl", systemctl),
        systemd_run: "false".into(),
        busctl: "false".into(),
    });
    inspector
        .kill_stale_instances(&KillPermit::default(), |_| {})
        .unwrap();
    assert_eq!(read_kills(temp.path()), "1\n3\n");
}

#[test]
fn nothing_is_killed_after_the_permit_is_revoked() {
    let temp = tempfile::tempdir().unwrap();
    let permit = KillPermit::default();
    permit.revoke();
    create_restarting_application(temp.path())
        .kill_stale_instances(&permit, |found| panic!("reported {found}"))
        .unwrap();
    assert_eq!(read_kills(temp.path()), "");
}
