//! The procedures of `docs/maintenance.md`, under client load.

use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use serde_json::Value;
use std::sync::Arc;
use tests::cluster::{Clients, Node, REACTION_TIMEOUT, Setup, Site};
use tests::engine::poll_until_some;
use tests::lab::{Lab, run_scenario};

const PAGE: &str = include_str!("../../../docs/maintenance.md");

fn start_under_load(lab: &Arc<Lab>, name: &str, setup: Setup) -> (Site, Clients) {
    let mut site = Site::start_in_sync(lab, setup);
    site.keep_config_at_boot();
    let clients = site.start_clients(name);
    clients.wait_for_acks(50, WORK_TIMEOUT);
    (site, clients)
}

fn with_witness() -> Setup {
    Setup {
        witness: true,
        ..Setup::DEFAULT
    }
}

/// Runs a command of the manual, and returns whether it has changed anything.
fn run_documented(node: &Node, command: &str) -> bool {
    assert!(
        PAGE.contains(&format!("{command}\n")),
        "the manual lacks `{command}`"
    );
    let words = command.split(' ').skip(1);
    let output = node.run_cli(
        words
            .map(|word| if word == "db" { "ledger" } else { word })
            .chain(["--json"]),
    );
    let event: Value = serde_json::from_str(&output).expect(&output);
    event["changed"].as_bool().expect(&output)
}

fn assert_refused(node: &Node, command: &str, reason_code: &str) {
    let (code, output) = node.try_run_cli(command.split(' ').chain(["--json"]));
    assert!(
        code == Some(3) && output.contains(reason_code),
        "{command}: {output}"
    );
}

fn wait_for_warning(node: &Node, code: &str) {
    let has_warning = || {
        let verdict = node.module_status()["summary"].clone();
        (verdict["code"] == code && verdict["level"] == "warning").then_some(())
    };
    let found = poll_until_some(REACTION_TIMEOUT, has_warning);
    assert!(found.is_some(), "{}", node.try_run_cli(["status"]).1);
}

/// Runs a shell command on `node`, with the replicated directory in `$1`.
fn run_in_directory(node: &Node, script: &str) -> String {
    let directory = node.module_status()["directories"][0].clone();
    let directory = directory.as_str().expect("a directory");
    node.host.run(["sh", "-ec", script, "sh", directory])
}

fn wait_until(node: &Node, condition: &str) {
    let script = format!("if {condition}; then echo yes; fi");
    let holds = || {
        run_in_directory(node, &script)
            .contains("yes")
            .then_some(())
    };
    let found = poll_until_some(REACTION_TIMEOUT, holds);
    assert!(
        found.is_some(),
        "{}: timed out waiting for `{condition}`",
        node.name
    );
}

const HAS_SCRATCH: &str = "findmnt --mountpoint \"$1\" | grep -q understudy-scratch";
/// Imitates a destructive package script. Files may vanish meanwhile on a running secondary.
const DAMAGE: &str = "chown -R 7:7 \"$1\" || chown 7:7 \"$1\"; chmod 700 \"$1\"; echo x > \
                      \"$1/junk\"; for file in \"$1\"/* \"$1/.understudy/identity\"; \
                      do [ ! -f \"$file\" ] || : > \"$file\"; done";
const IS_UNDAMAGED: &str = "[ ! -e \"$1/junk\" ] && [ -z \"$(find \"$1\" -uid 7)\" ]";

/// Reboots the secondary, powers the primary off, and checks that nothing was lost.
fn finish(mut site: Site, clients: Clients) {
    let primary = site.wait_for_primary();
    site.wait_in_sync_with_primary(primary);
    site.power_off(1 - primary);
    site.nodes[primary].wait_phase("Alone", REACTION_TIMEOUT);
    site.power_on(1 - primary);
    site.wait_in_sync_with_primary(primary);
    site.power_off(primary);
    clients.wait_for_acks_from(site.nodes[1 - primary].name, 100, WORK_TIMEOUT);
    site.assert_acked_writes_present(1 - primary, &clients.stop());
}

#[test]
fn application_of_a_module_in_maintenance_is_not_managed() {
    run_scenario("c-maint-module", SCENARIO_TIMEOUT, |lab| {
        let setup = Setup {
            check: Some("failover"),
            max_restarts: 0,
            ..with_witness()
        };
        let (mut site, clients) = start_under_load(lab, "c-maint-module", setup);
        clients.slow_down();
        let [a, b] = &site.nodes;
        let pid = a.application_pid();
        b.run_cli(["maintenance", "on", "ledger", "--dry-run"]);
        assert!(run_documented(b, "understudy maintenance on db"));
        assert!(!run_documented(a, "understudy maintenance on db"));
        wait_for_warning(b, "maintenance");
        let metrics = a
            .host
            .run(["curl", "--silent", "http://127.0.0.1:7480/metrics"]);
        assert!(metrics.contains("understudy_module_maintenance{module=\"ledger\"} 1"));
        assert_refused(a, "swap ledger", "maintenance");
        assert_refused(a, "restart ledger", "maintenance");

        // A running application is adopted, also after a restart of the daemon.
        a.reexecute_daemon();
        wait_for_warning(a, "maintenance");
        assert!(run_documented(a, "understudy maintenance off db"));
        assert!(!run_documented(a, "understudy maintenance off db"));
        assert_eq!(a.application_pid(), pid);

        // Either failure would cause a failover, because no restart is allowed.
        run_documented(a, "understudy maintenance on db");
        clients.speed_up(WORK_TIMEOUT);
        site.set_check_failing(0, true);
        a.kill_named_process("application");
        a.reexecute_daemon();
        wait_for_warning(a, "maintenance");
        run_in_directory(a, "echo kept > \"$1/note\"");
        run_in_directory(
            b,
            "grep kept \"$1/note\"; rm \"$1/note\" 2> /dev/null && exit 1; :",
        );
        run_in_directory(a, "rm \"$1/note\"");
        assert_eq!(a.application_pid(), None);
        site.set_check_failing(0, false);
        run_documented(b, "understudy maintenance off db");
        assert!(a.application_pid().is_some());
        clients.wait_for_acks_from("a", 50, WORK_TIMEOUT);
        let codes = a.logged_reason_codes();
        let is_failure =
            |code: &String| ["restart", "check_failed", "application_failed"].contains(&&**code);
        assert!(!codes.iter().any(is_failure), "{codes:?}");

        // A failover moves the data, but starts no application. Neither does a reboot.
        site.wait_in_sync_with_primary(0);
        run_documented(a, "understudy maintenance on db");
        site.power_off(0);
        site.nodes[1].wait_phase("Alone", REACTION_TIMEOUT);
        site.power_on(0);
        site.wait_in_sync_with_primary(1);
        let [a, b] = &site.nodes;
        assert_eq!(a.module_status()["maintenance"], true);
        assert_eq!(b.application_pid(), None);
        run_documented(a, "understudy maintenance off db");
        clients.wait_for_acks_from("b", 50, WORK_TIMEOUT);
        finish(site, clients);
    });
}

#[test]
fn node_in_maintenance_stays_stopped_and_discards_local_changes() {
    run_scenario("c-maint-node", SCENARIO_TIMEOUT, |lab| {
        let (mut site, clients) = start_under_load(lab, "c-maint-node", with_witness());
        let [a, b] = &site.nodes;
        let preview = a.run_cli(["maintenance", "on", "--dry-run"]);
        assert!(preview.contains("moves to the secondary"), "{preview}");
        assert!(run_documented(a, "understudy maintenance on"));
        assert!(b.application_pid().is_some() && a.engine_pid().is_none());
        clients.slow_down();
        assert!(!run_documented(a, "understudy maintenance on"));
        run_in_directory(a, DAMAGE);
        wait_for_warning(b, "node_maintenance");
        assert_refused(a, "maintenance on --node b", "confirmation_required");
        assert_refused(a, "start ledger --node a", "node_maintenance");
        assert_refused(a, "promote ledger --accept outdated", "node_maintenance");
        assert_refused(a, "unguard ledger --node a", "maintenance");

        // A new daemon reads the replica, not the layer, and a change of configuration
        // starts nothing.
        a.reexecute_daemon();
        wait_for_warning(a, "node_maintenance");
        assert_eq!(a.module_status()["data"], "outdated");
        b.edit_module(|text| text.replace("max_restarts = 3", "max_restarts = 4"));
        b.run_cli(["config", "apply", "--yes"]);
        wait_until(a, "[ -e \"$1/junk\" ]");

        // The primary restarts with the consent of the node in maintenance.
        clients.speed_up(WORK_TIMEOUT);
        b.run_cli(["stop", "ledger", "--node", "b"]);
        b.run_cli(["start", "ledger", "--node", "b"]);
        clients.wait_for_acks_from("b", 50, WORK_TIMEOUT);

        // `a` is not replicating, so its reboot cannot affect a write.
        clients.slow_down();
        site.power_off(0);
        site.power_on(0);
        let [a, b] = &site.nodes;
        wait_for_warning(a, "node_maintenance");
        wait_until(a, HAS_SCRATCH);
        run_in_directory(a, IS_UNDAMAGED);
        run_in_directory(a, DAMAGE);
        clients.speed_up(WORK_TIMEOUT);
        assert!(run_documented(a, "understudy maintenance off"));
        let status = a.module_status();
        assert!(
            status["state"] == "SECOND" && status["readiness"] == "ready",
            "{status}"
        );
        assert_eq!(status["conflict_copies"], serde_json::json!([]));
        assert!(!run_documented(a, "understudy maintenance off"));
        run_in_directory(a, IS_UNDAMAGED);
        b.run_cli(["verify", "ledger"]);

        // Both nodes, with a confirmed outage.
        b.run_cli(["maintenance", "on", "--node", "a"]);
        b.run_cli(["maintenance", "on", "--yes"]);
        a.wait_for_status("the outage", REACTION_TIMEOUT, |status| {
            status["summary"]["code"] == "down_for_maintenance"
        });
        // Only `b` can end the outage.
        let output = a.run_cli(["status"]);
        let (_, critical) = output.split_once("CRITICAL").unwrap();
        assert_eq!(critical.lines().nth(1), Some("  b is in maintenance."));
        run_in_directory(b, DAMAGE);
        b.run_cli(["maintenance", "off"]);
        b.run_cli(["maintenance", "off", "--node", "a"]);
        finish(site, clients);
    });
}

/// Regression test: a node that had missed the command started the application after a failover.
#[test]
fn returning_secondary_adopts_the_maintenance_of_its_primary() {
    run_scenario("c-maint-missed", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::start_in_sync(lab, with_witness());
        site.power_off(1);
        site.nodes[0].wait_phase("Alone", REACTION_TIMEOUT);
        let (code, output) = site.nodes[0].try_run_cli(["maintenance", "on", "ledger"]);
        assert!(
            code == Some(1) && output.contains("repeat the command"),
            "{output}"
        );
        let output = site.nodes[0].run_cli(["status", "ledger"]);
        assert!(output.contains("application may be stopped"), "{output}");
        site.power_on(1);
        site.wait_in_sync_with_primary(0);
        site.power_off(0);
        site.nodes[1].wait_phase("Alone", REACTION_TIMEOUT);
        assert_eq!(site.nodes[1].application_pid(), None);
    });
}

#[test]
fn resync_after_node_maintenance_examines_only_the_changes() {
    run_scenario("c-maint-resync", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, Setup::DEFAULT);
        let [a, b] = &site.nodes;
        run_in_directory(a, "for n in $(seq 200); do echo $n > \"$1/file$n\"; done");
        a.run_cli(["maintenance", "on"]);
        run_in_directory(a, DAMAGE);
        run_in_directory(b, "echo changed > \"$1/file1\"");
        a.run_cli(["maintenance", "off"]);
        site.wait_in_sync_with_primary(1);
        run_in_directory(a, "grep changed \"$1/file1\"; grep 2 \"$1/file2\"");
        let log_path = b.host.dir.join("run/ledger.engine.log");
        let count_objects = || {
            let log = std::fs::read_to_string(&log_path).ok()?;
            let (_, fields) = log.rsplit_once("resync done objects=")?;
            fields.split(' ').next()?.parse::<u32>().ok()
        };
        let objects = poll_until_some(REACTION_TIMEOUT, count_objects);
        assert!(objects.is_some_and(|count| count < 20), "{objects:?}");
    });
}

/// Starts a process that stands for dpkg, calls the hook for it, and returns its PID.
fn begin_package_run(node: &Node) -> String {
    let pid = node
        .host
        .run(["sh", "-c", "sleep 600 > /dev/null 2>&1 & echo $!"]);
    node.run_cli(["package-hook", pid.trim()]);
    pid.trim().to_owned()
}

/// Regression test: such a write succeeded, and was deleted with the scratch layer.
#[test]
fn files_written_on_the_secondary_during_a_package_run_are_kept() {
    run_scenario("c-maint-kept", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::start_in_sync(lab, with_witness());
        let [a, b] = &site.nodes;
        let kept = b.host.dir.join("state/stray-writes/ledger");
        let kept = kept.display();
        let has_kept = |name: &str, text: &str| format!("grep -qx {text} {kept}/*\"$1\"/{name}");
        run_in_directory(
            a,
            "cd \"$1\"; mkdir dir; echo old | tee dir/edited dir/owned gone",
        );
        a.run_cli(["sync", "ledger"]);

        // Only files with content are kept.
        let pid = begin_package_run(b);
        run_in_directory(
            b,
            "cd \"$1\"; chown -R 7:7 dir; rm gone; touch flag; echo more >> dir/edited; \
             echo new > new; sync new dir/edited",
        );
        b.run_cli(["package-hook", &pid, "--finished"]);
        wait_for_warning(a, "stray_writes");
        let list = format!("cd {kept}/*\"$1\"; find . ! -type d | sort; cat dir/edited new");
        let expected = "./dir/edited\n./new\nold\nmore\nnew\n";
        assert_eq!(run_in_directory(b, &list), expected);
        run_in_directory(b, &format!("rm -r {kept}/*"));
        a.wait_for_status("the end of the warning", REACTION_TIMEOUT, |status| {
            status["summary"]["code"] != "stray_writes"
        });

        // A writer with a mount namespace of its own outlasts the layer.
        let pid = begin_package_run(b);
        let trigger = b.host.dir.join("trigger");
        let trigger = trigger.display();
        run_in_directory(
            b,
            &format!(
                "mkfifo {trigger}; unshare --mount sh -c \
                 'exec > \"$0/late\" 2>&1; cat {trigger} &' \"$1\""
            ),
        );
        b.run_cli(["package-hook", &pid, "--finished"]);
        wait_for_warning(a, "stray_writes");
        run_in_directory(b, &format!("echo late > {trigger}"));
        wait_until(b, &has_kept("late", "late"));

        // The power fails during the run.
        begin_package_run(b);
        run_in_directory(b, "echo cut > \"$1/cut\"; sync \"$1/cut\"");
        site.power_off(1);
        site.power_on(1);
        site.wait_in_sync_with_primary(0);
        wait_until(&site.nodes[1], &has_kept("cut", "cut"));
        site.nodes[0].run_cli(["verify", "ledger"]);
    });
}

#[test]
fn secondary_stays_promotable_while_package_scripts_run() {
    run_scenario("c-maint-hook", SCENARIO_TIMEOUT, |lab| {
        let (mut site, clients) = start_under_load(lab, "c-maint-hook", with_witness());
        let [a, b] = &site.nodes;
        let list_pids = || [a.engine_pid(), a.application_pid(), b.engine_pid()];
        let pids = list_pids();
        for node in [a, b] {
            let pid = begin_package_run(node);
            node.run_cli(["package-hook", &pid, "--finished"]);
            run_in_directory(node, &format!("if {HAS_SCRATCH}; then exit 1; fi"));
        }

        // Regression tests: the layer lacked the directory's ACL, and a nested run removed it.
        run_in_directory(
            a,
            "setfacl -m user:7:rwx,group::---,default:user:8:rx \"$1\"",
        );
        let read_acl = |node| run_in_directory(node, "getfacl --numeric --omit-header \"$1\"");
        let pid = begin_package_run(b);
        let nested = begin_package_run(b);
        b.run_cli(["package-hook", &nested, "--finished"]);
        run_in_directory(b, HAS_SCRATCH);
        assert_eq!(read_acl(b), read_acl(a));

        // The layer of a killed package manager disappears.
        run_in_directory(b, DAMAGE);
        clients.wait_for_acks(100, WORK_TIMEOUT);
        b.host.run(["sh", "-c", &format!("kill -KILL {pid}")]);
        wait_until(b, &format!("! {HAS_SCRATCH}"));
        run_in_directory(b, IS_UNDAMAGED);
        a.run_cli(["verify", "ledger"]);
        assert_eq!(list_pids(), pids);
        assert!(!a.logged_reason_codes().contains(&"suspended".to_owned()));
        assert!(
            !b.logged_reason_codes()
                .contains(&"mount_restored".to_owned())
        );

        // A promotion discards the layer.
        begin_package_run(b);
        run_in_directory(b, DAMAGE);
        site.power_off(0);
        clients.wait_for_acks_from("b", 100, WORK_TIMEOUT);
        run_in_directory(&site.nodes[1], IS_UNDAMAGED);
        site.power_on(0);
        finish(site, clients);
    });
}

/// Regression test: the last status of the primary undid the command.
#[test]
fn secondary_keeps_a_maintenance_that_begins_while_the_primary_is_unreachable() {
    run_scenario("c-maint-stale", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::start_in_sync(lab, with_witness());
        site.nodes[0].stop_daemon();
        let b = &site.nodes[1];
        let is_lost = || {
            b.try_run_cli(["status", "--json"])
                .1
                .contains("\"reachable\":false")
                .then_some(())
        };
        poll_until_some(REACTION_TIMEOUT, is_lost).expect("the primary is unreachable");
        let (code, output) = b.try_run_cli(["maintenance", "on", "ledger"]);
        assert!(code != Some(0) && output.contains("a: "), "{output}");
        let is_on = |status: &Value| status["maintenance"] == true;
        b.wait_for_status("the maintenance", REACTION_TIMEOUT, is_on);
    });
}

/// Regression test: these commands took a module that was being adopted for a stopped one.
#[test]
fn commands_wait_until_a_restarted_daemon_knows_the_state_of_its_modules() {
    run_scenario("c-maint-adoption", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, with_witness());
        let a = &site.nodes[0];
        let (hold, application) = (
            a.path_of_file_that_blocks_flushes("adoption"),
            a.application_pid(),
        );
        std::fs::write(&hold, "").expect("delay the adoption");
        a.reexecute_daemon();
        std::thread::scope(|scope| {
            for command in [
                "maintenance on",
                "unguard ledger --node a",
                "config apply",
                "reload",
            ] {
                scope.spawn(move || {
                    let (code, output) = a.try_run_cli(command.split(' '));
                    assert!(
                        code == Some(3) && output.contains("still loading"),
                        "{command}: {output}"
                    );
                });
            }
        });
        std::fs::remove_file(hold).expect("let the adoption continue");
        site.wait_in_sync_with_primary(0);
        assert_eq!(a.application_pid(), application);
    });
}
