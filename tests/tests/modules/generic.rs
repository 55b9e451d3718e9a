//! Tests the generic templates, with the application given as a command, and provides the fake
//! `systemctl` for the other templates.

use crate::LIMIT;
use crate::attacker::Attacker;
use crate::rig::{Rig, create_owned_dir, path_as_str};
use std::fs;
use tests::engine::poll_until_some;
use tests::lab::run_scenario;

/// A fake `systemctl` with the subcommands that the scripts use. A unit is a program in `units/`,
/// and its PID is stored in `pids/`. Its process group stands for the unit's control group.
pub const SYSTEMCTL: &str = r#"
verb=$1
shift
for unit; do :; done
pid=$(cat "$STAND_IN/pids/$unit" 2> /dev/null)
lives() {
    [ -n "$pid" ] && kill -0 "$pid" 2> /dev/null && ! grep -q '^State:.Z' "/proc/$pid/status"
}
print_property() {
    case $1 in
        MainPID)
            if lives && [ ! -e "$STAND_IN/hide-main-pid" ]; then echo "$pid"; else echo 0; fi ;;
        SubState) if lives; then echo running; else echo dead; fi ;;
        ControlGroup)
            lives && [ -e "$STAND_IN/hide-main-pid" ] || return 0
            mkdir -p "/sys/fs/cgroup/system.slice/$unit"
            pgrep --pgroup "$pid" > "/sys/fs/cgroup/system.slice/$unit/cgroup.procs"
            echo "/system.slice/$unit"
            ;;
    esac
}
[ "${1:-}" != --quiet ] || exec > /dev/null
case $verb in
    cat) [ -e "$STAND_IN/units/$unit" ] ;;
    is-enabled)
        if [ -e "$STAND_IN/enabled/$unit" ]; then echo enabled; else echo disabled; exit 1; fi ;;
    disable) rm "$STAND_IN/enabled/$unit" ;;
    is-active) if lives; then echo active; else echo inactive; exit 3; fi ;;
    start)
        mkdir -p "$STAND_IN/pids"
        setsid "$STAND_IN/units/$unit" < /dev/null > /dev/null 2>&1 &
        echo $! > "$STAND_IN/pids/$unit"
        ;;
    stop) lives && kill "$pid"; while lives; do sleep 0.05; done ;;
    kill) lives && kill -s "${1#--signal=}" -- "-$pid" ;;
    show) print_property "${1#--property=}" ;;
    list-jobs | reset-failed) ;;
    *) exit 64 ;;
esac
"#;

/// Makes systemd appear to the scripts to be running on the host, with the given units enabled.
pub fn install_fake_systemd(rig: &Rig<'_>, units: &[(&str, &str)]) {
    rig.host.run(["mkdir", "-p", "/run/systemd/system"]);
    rig.install_stub("systemctl", SYSTEMCTL);
    fs::create_dir_all(rig.stub_state_dir().join("enabled")).unwrap();
    for (name, script) in units {
        rig.write_stub(&rig.stub_state_dir().join("units").join(name), script);
        fs::write(rig.stub_state_dir().join("enabled").join(name), "").unwrap();
    }
}

/// Makes the fake systemd report `MainPID=0` for active units, as the real one does if it cannot
/// guess the main process of a forking service.
pub fn hide_main_pids(rig: &Rig<'_>) {
    rig.host
        .run(["mount", "-t", "tmpfs", "tmpfs", "/sys/fs/cgroup"]);
    fs::write(rig.stub_state_dir().join("hide-main-pid"), "").unwrap();
}

fn with_module_from_template(
    name: &str,
    template: &'static str,
    body: impl FnOnce(Rig<'_>) + Send + 'static,
) {
    run_scenario(name, LIMIT, move |lab| {
        let host = lab.start_host("a");
        host.run(["chmod", "755", path_as_str(&host.dir)]);
        body(Rig::new(&host, template));
    });
}

#[test]
fn application_command_starts_is_checked_and_stops() {
    for template in ["mirror", "farm", "service"] {
        with_module_from_template(&format!("module-{template}"), template, |mut rig| {
            let stale = rig.host.dir.join("stale.pid");
            fs::write(&stale, "1").unwrap();
            rig.set_variable("APP_COMMAND", "sh -c 'sleep 600 & exec sleep 601'");
            rig.set_variable("APP_USER", "nobody");
            rig.set_variable("APP_CLEAR", path_as_str(&stale));
            rig.run_script("check-running")
                .assert_failure()
                .assert_contains("is not running");
            rig.run_script("start").assert_success();
            assert!(!stale.exists());
            // Regression test: all users could read the application's output.
            let log = rig.host.dir.join("application.log");
            let mode = rig.host.run(["stat", "-c", "%a", path_as_str(&log)]);
            assert_eq!(mode, "600\n");
            rig.run_script("check-running").assert_success();
            rig.run_script("start")
                .assert_success()
                .assert_contains("already running");
            rig.run_script("stop").assert_success();
            rig.assert_not_running("sleep");
            rig.run_script("stop")
                .assert_success()
                .assert_contains("is not running");
            // An application that ignores SIGTERM and forks faster than one scan can find its
            // children. Regression test: a child forked after the scan survived the forced stop.
            rig.set_variable(
                "APP_COMMAND",
                "sh -c 'trap \"\" TERM; while :; do sleep 60 & sleep 0.01; done'",
            );
            rig.run_script("start").assert_success();
            rig.force_stop().assert_success();
            rig.assert_not_running("sleep");
        });
    }
}

#[test]
fn immediate_exit_fails_start_or_check() {
    with_module_from_template("module-mirror-ends", "mirror", |mut rig| {
        rig.set_variable("APP_COMMAND", "sh -c 'echo out of luck; sleep 0.3; exit 3'");
        // `start` may succeed if it sees the application before the application exits. The health
        // check must then fail.
        if !rig.run_script("start").success {
            return;
        }
        let check_failed = poll_until_some(crate::WAIT_TIMEOUT, || {
            (!rig.run_script("check-running").success).then_some(())
        });
        assert!(
            check_failed.is_some(),
            "the check did not detect that the command exited"
        );
    });
}

#[test]
fn missing_command_or_user_fails_start() {
    with_module_from_template("module-mirror-nothing", "mirror", |mut rig| {
        rig.run_script("start")
            .assert_failure()
            .assert_contains("units")
            .assert_contains("APP_COMMAND");
        rig.set_variable("APP_COMMAND", "sleep 600");
        rig.set_variable("APP_USER", "nobody-of-this-name");
        rig.run_script("start")
            .assert_failure()
            .assert_contains("there is no user 'nobody-of-this-name'");
    });
}

/// Regression test: the stop script waited forever for a process that was stopped by SIGSTOP.
/// Regression test: these commands failed with "exec: cd: not found".
#[test]
fn command_may_change_its_directory_and_set_variables() {
    with_module_from_template("module-mirror-compound", "mirror", |mut rig| {
        rig.set_variable("APP_COMMAND", "cd /tmp && sleep 600");
        rig.run_script("start")
            .assert_failure()
            .assert_contains("put 'exec' before the application");

        for command in ["cd /tmp && exec sleep 600", "GREETING='a b' sleep 600"] {
            rig.set_variable("APP_COMMAND", command);
            rig.run_script("start").assert_success();
            rig.run_script("check-running").assert_success();
            rig.run_script("stop").assert_success();
            rig.assert_not_running("sleep");
        }
    });
}

#[test]
fn stop_script_resumes_a_suspended_application() {
    with_module_from_template("module-mirror-resume", "mirror", |mut rig| {
        let suspend_and_stop = |rig: &Rig<'_>| {
            rig.run_script("start").assert_success();
            rig.assert_running("tail");
            rig.send_signal("STOP", &rig.find_pids_by_name("tail"));
            rig.run_script("stop").assert_success();
            rig.assert_not_running("tail");
        };
        rig.set_variable("APP_COMMAND", "tail -f /dev/null");
        suspend_and_stop(&rig);
    });
}

/// Regression test: a server's port was checked before it listened, so it was restarted endlessly.
#[test]
fn start_waits_for_the_port() {
    with_module_from_template("module-mirror-port", "mirror", |mut rig| {
        let slow = "perl -MIO::Socket::INET -e 'sleep 1; my $s = \
             IO::Socket::INET->new(Listen => 1, LocalPort => 8080) or die; sleep 600'";
        rig.set_variable("APP_COMMAND", slow);
        rig.set_variable("APP_PORT", "8080");
        rig.run_script("start").assert_success();
        rig.host
            .run(["grep", "-q", ":1F90 00000000:0000 0A", "/proc/net/tcp"]);
        rig.run_script("stop").assert_success();
        rig.assert_not_running("perl");
    });
}

#[test]
fn every_script_has_valid_sh_syntax() {
    let modules = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../modules");
    let mut checked = 0;
    for template_dir in fs::read_dir(modules)
        .unwrap()
        .flatten()
        .filter(|entry| entry.path().is_dir())
    {
        for file in fs::read_dir(template_dir.path())
            .unwrap()
            .flatten()
            .map(|entry| entry.path())
        {
            if matches!(
                file.extension().and_then(|e| e.to_str()),
                Some("toml" | "md")
            ) {
                continue;
            }
            let output = std::process::Command::new("sh")
                .arg("-n")
                .arg(&file)
                .output()
                .unwrap();
            assert!(
                output.status.success(),
                "{}: {}",
                file.display(),
                String::from_utf8_lossy(&output.stderr)
            );
            checked += 1;
        }
    }
    assert!(checked > 45, "only {checked} scripts");
}

/// The files that the scripts delete before a start are in a directory where the application's user
/// can plant symlinks. Also a regression test: a newline in the name of any process made the
/// scripts find nothing to stop.
#[test]
fn hostile_symlinks_and_process_names_are_harmless() {
    for template in ["mirror", "farm", "service"] {
        with_module_from_template(&format!("module-{template}-siege"), template, |mut rig| {
            let data = create_owned_dir(rig.host, "data", "nobody");
            rig.set_variable("APP_COMMAND", "sleep 601");
            rig.set_variable("APP_USER", "nobody");
            rig.set_variable("APP_CLEAR", &format!("{0}/cache/* {0}/old", data.display()));
            let mut attacker = Attacker::set_up(rig.host, "nobody", "sleep");
            attacker.plant_malicious_state_files();
            attacker.run_as_application_user(&format!(
                "cd {}; ln -s \"$ROOTS\" cache; mkdir old; ln -s \"$ROOTS\" old/x",
                data.display()
            ));
            attacker.assert_attack_failed(
                &rig.run_script("start")
                    .assert_success()
                    .assert_contains("a link leads to")
                    .text,
            );
            assert!(!data.join("old").exists());
            rig.run_script("check-running").assert_success();
            attacker.assert_attack_failed(
                &rig.run_script("stop")
                    .assert_success()
                    .assert_contains("has stopped")
                    .text,
            );
            rig.run_script("start").assert_success();
            attacker.assert_attack_failed(
                &rig.force_stop()
                    .assert_success()
                    .assert_contains("has stopped")
                    .text,
            );
        });
    }
}

/// Regression test: `start` returns before the launched process has created its session. A `stop`
/// in that interval found nothing to stop, and the application kept running.
#[test]
fn stop_finds_an_application_that_has_no_session_yet() {
    with_module_from_template("module-service-early-stop", "service", |mut rig| {
        rig.set_variable("APP_COMMAND", "true");
        // The stub extends the interval: it never creates the session.
        rig.install_stub("setsid", "exec sleep 601\n");
        rig.run_script("start").assert_success();
        rig.assert_running("sleep");
        rig.run_script("stop")
            .assert_success()
            .assert_contains("has stopped");
        rig.assert_not_running("sleep");
    });
}
