//! Runs the scripts of a template whose server has a transient unit, and restarts that unit from
//! outside, as needrestart does after the upgrade of a library.

use super::Machine;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use tests::lab::Lab;

/// The environment of the scripts, and functions for the steps of the test.
const PRELUDE: &str = r#"set -e
    export UNDERSTUDY_MODULE=db PG_UNIT=none PG_DATA=/var/lib/postgresql/15/main
    export UNDERSTUDY_DIRECTORIES=$PG_DATA APP_COMMAND='sleep 900'
    wait_until() { timeout 60 sh -c "until $1; do sleep 0.1; done"; }
    # Restarts $unit, but holds it between its stop and its start while /run/hold exists.
    begin_restart() {
        touch /run/hold; rm -f /run/held
        systemctl restart --no-block $unit
        wait_until '[ -e /run/held ]'
    }
"#;

const INSTALL_HOLD: &str = r#"
    echo 'touch /run/held; while [ -e /run/hold ]; do sleep 0.1; done' > /run/hold.sh
    mkdir /run/systemd/system/understudy-app-.service.d
    printf '[Service]\nExecStopPost=+/bin/sh /run/hold.sh\n' \
        > /run/systemd/system/understudy-app-.service.d/hold.conf
    systemctl daemon-reload; systemctl stop postgresql@15-main"#;

/// Regression test: the scripts remembered the first process of the unit.
pub fn restart_from_outside(lab: &Arc<Lab>, image: &Path) {
    let hub = lab.start_host("hub");
    hub.run(["ip", "link", "add", "br0", "type", "bridge"]);
    let mut machine = Machine::connect(lab, &hub, image, 0);
    machine.power_on();
    machine.wait_until_booted();
    machine.run_shell_command(INSTALL_HOLD);

    for (template, name, check) in [
        ("mirror", "application", "check-running"),
        ("postgresql", "postgresql", "check-sql"),
    ] {
        install_scripts(&machine, template);
        let run = |commands: &str| {
            machine.run_shell_command(&format!(
                "{PRELUDE}\ncd /{template}; unit=understudy-app-db-{name} check=./{check}
                {commands}"
            ))
        };

        // The new process is the module's server.
        run("./start; systemctl restart $unit; wait_until \"RESTART_SECONDS=0 $check\"");
        run("./start | grep 'already running'; ./probe | grep ^running");

        // A restart in progress is no failure, unless it takes too long.
        run("begin_restart; $check");
        run("! RESTART_SECONDS=0 $check");
        run("rm /run/hold; wait_until \"RESTART_SECONDS=0 $check\"");

        // A stop also covers the server that the restart is about to start.
        run("begin_restart; timeout 60 ./stop > /run/stop.log & stop=$!
            wait_until 'grep -q . /run/stop.log'; rm /run/hold; wait $stop
            wait_until \"systemctl is-active $unit | grep -x inactive\"");
        run("! $check");

        // So does a forced stop.
        run(
            "./start; begin_restart; UNDERSTUDY_FORCE=1 ./stop; rm /run/hold
            wait_until \"systemctl is-active $unit | grep -xE 'inactive|failed'\"",
        );
    }

    // systemd completes the restart before the server responds. A suspended server stands for a
    // slow one, which is excused only after a restart from outside.
    machine.run_shell_command(&format!(
        "{PRELUDE}\ncd /postgresql; unit=understudy-app-db-postgresql
        ./start; systemctl kill --signal STOP $unit
        if ./check-sql; then exit 1; fi
        systemctl kill --signal CONT $unit; systemctl restart $unit
        systemctl kill --signal STOP $unit; ./check-sql"
    ));
}

/// Copies the files of `template` and the shared ones into a directory of that name.
fn install_scripts(machine: &Machine, template: &str) {
    machine.run_shell_command(&format!("mkdir /{template}"));
    let modules = Path::new(env!("CARGO_MANIFEST_DIR")).join("../modules");
    for directory in [template, "shared"] {
        for entry in fs::read_dir(modules.join(directory)).expect("list the scripts") {
            let entry = entry.expect("list the scripts");
            let target = format!("{template}/{}", entry.file_name().display());
            machine.copy_to_root(&entry.path(), &target);
        }
    }
}
