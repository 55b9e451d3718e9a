//! An instance of the application is started by hand on the secondary and caches the data. After a
//! swap, the node must serve the current data from a new instance.

use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use tests::cluster::{MODULE, PORT, Setup, Site};
use tests::engine::poll_until_some;
use tests::hosts::Host;
use tests::lab::{Lab, helper_binary, run_scenario};

/// A test application that reads its data once and keeps no file open. `/run/served` stands for its
/// responses, and `/run/saved` for the state that it would save in a clean shutdown.
const CACHE: &str = r#"#!/bin/sh
trap 'touch /run/saved; exit' TERM
cat "$1/value" > /run/served
while :; do sleep 0.1; done
"#;

const PROBE: &str = "probe = \"probe\"";
const PRIVATE_LOG: (&str, &str) = ("APP_USER =", "APP_LOG = \"/run/app/log\"\nAPP_USER =");

#[test]
fn manually_started_app_is_replaced_when_probe_script_finds_it() {
    assert_switchover_replaces_manually_started_app("c-stale-probe", &[]);
}

#[test]
fn manually_started_app_is_found_by_health_checks() {
    let check = "[[check]]\nkind = \"process\"\nprocess = \"stale-cache\"\n\n[variables]";
    assert_switchover_replaces_manually_started_app(
        "c-stale-checks",
        &[(PROBE, ""), ("\n[variables]", &format!("\n{check}"))],
    );
}

fn assert_switchover_replaces_manually_started_app(name: &str, edits: &[(&str, &str)]) {
    let edits: Vec<(String, String)> = edits
        .iter()
        .map(|&(old, new)| (old.to_owned(), new.to_owned()))
        .collect();
    run_scenario(name, SCENARIO_TIMEOUT, move |lab| {
        let (data, program) = (lab.dir.join("data"), lab.dir.join("stale-cache"));
        fs::write(&program, CACHE).expect("write the application");
        fs::set_permissions(&program, PermissionsExt::from_mode(0o755)).expect("chmod it");
        let command = format!("{} {}", program.display(), data.display());
        let mut site = create_site_with_private_run_dir(lab, &data);
        fs::write(site.nodes[0].mounted_dir().join("value"), "old").expect("write the data");
        let mut edits: Vec<(&str, &str)> = edits.iter().map(|(a, b)| (&**a, &**b)).collect();
        edits.push(PRIVATE_LOG);
        let settings = [
            format!("directory={}", data.display()),
            format!("command={command}"),
        ];
        site.create_module_from_edited_template("mirror", &settings, &edits);

        let [primary, secondary] = &site.nodes;
        let host = &secondary.host;
        host.run([
            "env".to_owned(),
            format!("UNDERSTUDY_MODULE={MODULE}"),
            format!("APP_COMMAND={command}"),
            "APP_LOG=/run/app/log".to_owned(),
            "sh".to_owned(),
            format!("{}/run/templates/mirror/start", host.dir.display()),
        ]);
        wait_until_test_app_serves_value(host, "old");
        fs::write(primary.mounted_dir().join("value"), "new").expect("change the data");

        primary.run_cli(["swap", MODULE]);
        site.wait_in_sync_with_primary(1);
        wait_until_test_app_serves_value(host, "new");
        assert!(
            !host
                .path_from_test_process(Path::new("/run/saved"))
                .exists(),
            "the stale instance was allowed to save its state"
        );
        assert!(
            secondary
                .logged_reason_codes()
                .contains(&"stale_instance".to_owned())
        );
        assert!(
            !primary
                .logged_reason_codes()
                .contains(&"stale_instance".to_owned())
        );
    });
}

/// Regression test: each poll of a restore cancelled the search for the application, so a search
/// that took more than 200 ms kept the application stopped.
#[test]
fn restore_ends_although_the_probe_script_is_slow() {
    run_scenario("c-slow-probe", SCENARIO_TIMEOUT, |lab| {
        let data = lab.dir.join("data");
        let mut site = create_site_with_private_run_dir(lab, &data);
        let settings = [
            format!("directory={}", data.display()),
            "command=/bin/sleep 1000".to_owned(),
        ];
        site.create_module_from_edited_template("mirror", &settings, &[PRIVATE_LOG]);
        crate::backup::run(
            &site.nodes[0],
            "printf '#!/bin/sh\nsleep 1\n' > $CONFIG/modules/ledger/probe
            chmod 755 $CONFIG/modules/ledger/probe; understudy config apply --yes
            mkdir -p backup$DATA; echo old > backup$DATA/value
            understudy restore ledger --from backup --yes
            grep old $DATA/value; pgrep -fx '/bin/sleep 1000'",
        );
    });
}

/// Regression test: such a daemon survived the stop script, so the module stayed down.
#[test]
fn manually_started_daemon_in_the_directory_is_replaced() {
    run_scenario("c-stale-daemon", SCENARIO_TIMEOUT, |lab| {
        let data = lab.dir.join("data");
        let mut site = create_site_with_private_run_dir(lab, &data);
        let server = format!("{} till 0.0.0.0:{PORT}", helper_binary().display());
        let data = data.display();
        let settings = [
            format!("directory={data}"),
            format!("command={server} {data}"),
            format!("port={PORT}"),
        ];
        site.create_module_from_edited_template("mirror", &settings, &[PRIVATE_LOG]);
        let [primary, secondary] = &site.nodes;
        let by_hand = format!(
            "cd {data}; setsid {server} /run > /dev/null 2>&1 & \
             until grep -q ':{PORT:04X} 0*:0000 0A' /proc/net/tcp; do sleep 0.01; done"
        );
        secondary.host.run(["sh", "-c", &by_hand]);
        primary.run_cli(["swap", MODULE]);
        site.wait_in_sync_with_primary(1);
        assert!(
            secondary
                .logged_reason_codes()
                .contains(&"stale_instance".to_owned())
        );
    });
}

/// The stop script cannot stop a server that was started by hand, so that node must not serve.
#[test]
fn unstoppable_manually_started_app_prevents_promotion() {
    run_scenario("c-stale-port", SCENARIO_TIMEOUT, |lab| {
        let data = lab.dir.join("data");
        let mut site = create_site_with_private_run_dir(lab, &data);
        let server = |directory: &Path| {
            let (hand, directory) = (helper_binary(), directory.display());
            format!("{} till 0.0.0.0:{PORT} {directory}", hand.display())
        };
        let settings = [
            format!("directory={}", data.display()),
            format!("command={}", server(&data)),
            format!("port={PORT}"),
        ];
        site.create_module_from_edited_template("mirror", &settings, &[PRIVATE_LOG]);
        let [primary, secondary] = &site.nodes;
        let by_hand = format!(
            "mkdir /run/old; UNDERSTUDY_NODE=b setsid -f {} > /dev/null 2>&1
            until ss -ltn | grep -q :{PORT}; do sleep 0.1; done",
            server(Path::new("/run/old"))
        );
        secondary.host.run(["sh", "-c", &by_hand]);
        let reader = format!(
            "cd {}; setsid -f sleep 987 > /dev/null 2>&1",
            data.display()
        );
        secondary.host.run(["sh", "-c", &reader]);

        // Regression test: the ports of a server that has its own session were not known.
        let is_named = format!("understudy status ledger | grep 'TCP port {PORT}'");
        crate::backup::wait_until(secondary, &is_named);

        primary.run_cli(["swap", MODULE, "--no-wait"]);
        let cause = format!("a process that listens on port {PORT}) and could not be stopped");
        let is_logged = || secondary.run_cli(["log", MODULE]).contains(&cause);
        assert!(poll_until_some(WORK_TIMEOUT, || is_logged().then_some(())).is_some());
        let codes = secondary.logged_reason_codes();
        assert!(!codes.contains(&"starting_application".to_owned()));
        crate::backup::wait_until(secondary, "understudy log ledger | grep 'pausing briefly'");
        // Regression test: all readers of the replica were killed, although none held the port.
        secondary.host.run(["pgrep", "-fx", "sleep 987"]);
    });
}

/// Creates a test cluster in which each node has its own `/run`, because the module's scripts keep
/// their PID files there.
fn create_site_with_private_run_dir(lab: &Arc<Lab>, data: &Path) -> Site {
    let on_boot = |host: &Host| drop(host.run(["mount", "-t", "tmpfs", "tmpfs", "/run"]));
    Site::create_without_module(lab, Setup::default(), vec![data.into()], Box::new(on_boot))
}

fn wait_until_test_app_serves_value(host: &Host, expected: &str) {
    let served = || {
        fs::read_to_string(host.path_from_test_process(Path::new("/run/served")))
            .unwrap_or_default()
    };
    let found = poll_until_some(WORK_TIMEOUT, || (served() == expected).then_some(()));
    assert!(found.is_some(), "serves `{}`, not `{expected}`", served());
}
