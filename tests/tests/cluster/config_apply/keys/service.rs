//! The keys of the application, and those that all kinds of module share, on a service.
//!
//! Scripts stand in for systemd. `tests/systemd.rs` runs units under the real one.

use super::Class::{Live, Move, Stopped, Swap};
use super::checks::{assert_fails_after, replace_check};
use super::rig::{MODULE, Rig, wait_until};
use super::{Case, Suite};
use serde_json::json;
use std::sync::Arc;
use tests::cluster::{REACTION_TIMEOUT, Setup};
use tests::hosts::send_signal;
use tests::lab::Lab;

#[test]
fn application_of_a_service() {
    SUITE.run();
}

/// Controls `app.service`. Any other unit is active while a file with its name exists.
const SYSTEMCTL: &str = r#"for unit; do :; done
case "$2 $unit" in
"start app.service")
    UNDERSTUDY_NODE=unit setsid $LAB/launch $HAND farm-server > /dev/null 2>&1 &
    echo $! > /run/app.service ;;
"stop app.service" | "kill app.service") kill $(cat /run/app.service); rm -f /run/app.service ;;
show*)
    echo Id=$unit; echo LoadState=loaded; echo Result=success
    if [ -e /run/$unit ]; then echo ActiveState=active; echo SubState=running
    else echo ActiveState=inactive; echo SubState=dead; fi ;;
esac"#;

const SYSTEMD_RUN: &str = "while [ \"$1\" != -- ]; do shift; done; shift; exec \"$@\"";

const START: &str = "echo start $COLOUR >> $LAB/calls
[ ! -e $LAB/start-hangs ] || exec sleep 600
$LAB/launch $HAND farm-server > /dev/null 2>&1 &
echo $! > /run/pid";

const STOP: &str = "echo stop $UNDERSTUDY_FORCE >> $LAB/calls
[ ! -e $LAB/stop-hangs ] || [ $UNDERSTUDY_FORCE = 1 ] || exec sleep 600
kill $(cat /run/pid) || true";

fn start_service(lab: &Arc<Lab>) -> Rig {
    let mut rig = Rig::create(lab, Setup::DEFAULT);
    rig.set_cluster("quorum.kind = 'none'");
    rig.write_script("bin/systemctl", SYSTEMCTL);
    rig.write_script("bin/systemd-run", SYSTEMD_RUN);
    let path = rig.expand("$LAB/bin:/usr/sbin:/usr/bin:/sbin:/bin");
    for index in 0..2 {
        rig.run_on(
            index,
            "mount -t tmpfs tmpfs /run; mkdir -p /run/systemd/system",
        );
        rig.site.nodes[index]
            .daemon_env
            .push(("PATH", path.clone()));
    }
    rig.site.nodes[0].edit_module(|_| "schema = 1\nkind = 'service'\nnodes = ['a']".into());
    rig.set_module(
        "[application]\nrun = ['$LAB/launch', '$HAND', 'farm-server']\nmax_restarts = 100\n\
         start_timeout = '10m'\nstop_timeout = '10m'",
    );
    let base = rig.site.nodes[0].config_file("modules/base");
    std::fs::create_dir(&base).expect("create a module");
    let text = "schema = 1\nkind = 'service'\nnodes = ['a']\nboot = 'on'\n\
                application.run = ['/bin/sleep', '3600']";
    std::fs::write(base.join("module.toml"), text).expect("write a module");
    rig.start_standalone()
}

/// Kills the application on `a`, and waits until it has been restarted.
fn kill_and_wait_for_restart(rig: &Rig) {
    let pid = rig.list_applications()["a"];
    send_signal(pid, rustix::process::Signal::KILL);
    let find = || rig.list_applications().get("a").copied();
    wait_until("a restart", find, |new| new.is_some_and(|new| new != pid));
    rig.site.nodes[0].wait_for_status("readiness", REACTION_TIMEOUT, |status| {
        status["readiness"] == "ready"
    });
}

fn wait_for_applications(rig: &Rig, nodes: &[&str]) {
    let list = || rig.list_applications().into_keys().collect::<Vec<_>>();
    wait_until(&format!("applications on {nodes:?}"), list, |found| {
        found == nodes
    });
}

pub(super) const SUITE: Suite = Suite {
    name: "c-keys-service",
    start: start_service,
    cases: &[
        Case {
            keys: "application.run",
            class: Swap,
            change: |rig| {
                let run = "['$LAB/launch', '$HAND', 'till', '0.0.0.0:7002', '$LAB/data']";
                rig.set_module(&format!("application.run = {run}"));
            },
            observe: |rig| rig.wait_for_output(0, "ss -Hltn", ":7002 "),
        },
        Case {
            keys: "application.max_restarts",
            class: Live,
            change: |rig| rig.set_module("application.max_restarts = 1"),
            observe: |rig| {
                kill_and_wait_for_restart(rig);
                rig.site.nodes[0].kill_named_process("application");
                rig.site.nodes[0].wait_for_status("the limit", REACTION_TIMEOUT, |status| {
                    status["reason_code"] == "exhausted"
                });
                rig.run_cli("reset ledger");
                rig.wait_until_ok();
            },
        },
        // Two failures no longer exceed the limit, because they are not within one window.
        Case {
            keys: "application.restart_window",
            class: Live,
            change: |rig| rig.set_module("application.restart_window = '1ms'"),
            observe: |rig| {
                let count = || {
                    let codes = rig.site.nodes[0].logged_reason_codes();
                    codes.iter().filter(|code| *code == "exhausted").count()
                };
                let before = count();
                assert_ne!(before, 0);
                (0..2).for_each(|_| kill_and_wait_for_restart(rig));
                assert_eq!(count(), before);
                rig.run_cli("reset ledger");
            },
        },
        Case {
            keys: "application.units",
            class: Swap,
            change: |rig| {
                rig.unset(MODULE, "application.run");
                rig.set_module("application.units = ['app.service']");
            },
            observe: |rig| assert!(rig.read("starts").ends_with("unit\n")),
        },
        Case {
            keys: "application.start application.stop",
            class: Swap,
            change: |rig| {
                rig.write_module_script("start", START);
                rig.write_module_script("stop", STOP);
                rig.unset(MODULE, "application.units");
                rig.set_module("application = { start = 'start', stop = 'stop' }");
            },
            // The next case observes the stop script.
            observe: |rig| assert_eq!(rig.read("calls"), "start\n"),
        },
        Case {
            keys: "module.variables",
            class: Swap,
            change: |rig| rig.set_module("variables.COLOUR = 'green'"),
            observe: |rig| assert_eq!(rig.read("calls"), "start\nstop 0\nstart green\n"),
        },
        Case {
            keys: "application.stop_timeout",
            class: Live,
            change: |rig| rig.set_module("application.stop_timeout = '2s'"),
            observe: |rig| {
                rig.write("stop-hangs", "");
                rig.site.nodes[0].send_local_module_request("stop");
                rig.wait_for_file("calls", "stop 1");
                rig.site.nodes[0].wait_state("STOP", REACTION_TIMEOUT);
                rig.remove("stop-hangs");
                rig.run_cli("start ledger");
                wait_for_applications(rig, &["a"]);
            },
        },
        Case {
            keys: "application.start_timeout",
            class: Live,
            change: |rig| rig.set_module("application.start_timeout = '2s'"),
            observe: |rig| {
                rig.run_cli("stop ledger");
                rig.write("calls", "");
                rig.write("start-hangs", "");
                rig.site.nodes[0].send_local_module_request("start");
                let count = || rig.read("calls").matches("start").count();
                wait_until("a second attempt", count, |count| *count >= 2);
                rig.remove("start-hangs");
                wait_for_applications(rig, &["a"]);
                rig.run_cli("reset ledger");
                rig.wait_until_ok();
            },
        },
        Case {
            keys: "check.unit",
            class: Live,
            change: |rig| {
                rig.run_on(0, "touch /run/other.service");
                replace_check(rig, "kind = 'unit'\nunit = 'other.service'");
            },
            observe: |rig| assert_fails_after(rig, "rm /run/other.service"),
        },
        Case {
            keys: "check.module",
            class: Live,
            change: |rig| replace_check(rig, "kind = 'module'\nmodule = 'base'"),
            observe: |rig| {
                let stop = "$UNDERSTUDY stop base --run $LAB/a/run --config $LAB/a/config";
                let program = tests::lab::understudy_binary().display().to_string();
                assert_fails_after(rig, &stop.replace("$UNDERSTUDY", &program));
                rig.run_cli("start base");
            },
        },
        Case {
            keys: "module.depends_on",
            class: Live,
            change: |rig| {
                rig.unset(MODULE, "check");
                rig.set_module("depends_on = ['base']");
            },
            observe: |rig| {
                rig.run_cli("stop ledger");
                rig.run_cli("stop base");
                rig.site.nodes[0].send_local_module_request("start");
                rig.site.nodes[0].wait_state("WAIT", REACTION_TIMEOUT);
                assert!(rig.list_applications().is_empty());
                rig.run_cli("start base");
                wait_for_applications(rig, &["a"]);
                rig.unset(MODULE, "depends_on");
                rig.apply_preparation();
            },
        },
        Case {
            keys: "module.nodes",
            class: Move,
            change: |rig| rig.command = Some("module move ledger --from a --to b"),
            observe: |rig| wait_for_applications(rig, &["b"]),
        },
        Case {
            keys: "module.kind",
            class: Stopped,
            change: |rig| rig.set_module("kind = 'farm'\nnodes = ['a', 'b']"),
            observe: |rig| {
                wait_for_applications(rig, &["a", "b"]);
                (0..2).for_each(|index| assert_eq!(rig.status(index)["kind"], "farm"));
            },
        },
        // With the default, a stopped module would stay stopped.
        Case {
            keys: "module.boot",
            class: Live,
            change: |rig| rig.set_module("boot = 'on'"),
            observe: |rig| {
                rig.site.nodes[0].send_module_request("stop", json!({}));
                wait_for_applications(rig, &[]);
                rig.site.power_off(1);
                rig.site.boot(1);
                rig.run_on(1, "mount -t tmpfs tmpfs /run");
                rig.site.nodes[1].start_daemon();
                wait_for_applications(rig, &["b"]);
            },
        },
    ],
};
