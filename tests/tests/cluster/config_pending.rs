//! The files of a running cluster are edited. The status must warn until every process uses them.

use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use serde_json::json;
use std::fs;
use tests::cluster::{MODULE, Node, REACTION_TIMEOUT, Setup, Site};
use tests::engine::poll_until_some;
use tests::lab::run_scenario;
use tests::pair::create_key;

/// Waits until `observer` reports exactly the `expected` keys for the node with this index.
fn wait_for_pending_keys(observer: &Node, index: usize, expected: &[&str]) {
    let mut last = json!(null);
    let found = poll_until_some(REACTION_TIMEOUT, || {
        last = observer.send_daemon_request("status", &json!({})).ok()?;
        let pending = last["nodes"][index]["config"]["pending"].as_array();
        let keys = pending.into_iter().flatten().map(|one| one["key"].as_str());
        keys.eq(expected.iter().copied().map(Some)).then_some(())
    });
    assert!(found.is_some(), "expected {expected:?}: {}", last["nodes"]);
}

fn restart_daemon(site: &mut Site, index: usize) {
    site.nodes[index].stop_daemon();
    site.nodes[index].start_daemon();
    site.nodes[index].wait_phase(["Prim", "Second"][index], REACTION_TIMEOUT);
}

/// Regression test: an added directory was not replicated, and the status was OK. A restart of the
/// daemon hid every difference, although the engine and the application kept their settings.
#[test]
fn edits_are_reported_until_every_process_uses_them() {
    run_scenario("c-config-pending", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::start_in_sync(lab, Setup::default());
        let [a, b] = &site.nodes;
        let added = lab.dir.join("added").display().to_string();
        let table = format!("[[replicate]]\ndirectory = \"{added}\"\n");
        a.edit_module(|text| text + &table);
        wait_for_pending_keys(a, 0, &["replicate.added"]);
        wait_for_pending_keys(b, 0, &["replicate.added"]);
        let (code, output) = b.try_run_cli(["status", "--check"]);
        assert!(
            code == Some(1) && output.contains("replicate.added"),
            "{output}"
        );
        let output = a.run_cli(["status", MODULE]);
        let replicated = format!("directory {}", a.data[0].display());
        assert!(
            output.contains(&replicated) && !output.contains(&added),
            "{output}"
        );
        let output = a.run_cli(["reload"]);
        assert!(
            output.contains("replicate.added: added, not in effect"),
            "{output}"
        );

        a.edit_module(|text| text.replace(&table, "[invalid\n"));
        let is_reported = || a.run_cli(["status", "--json"]).contains("config_invalid");
        assert!(poll_until_some(REACTION_TIMEOUT, || is_reported().then_some(())).is_some());

        a.edit_module(|text| {
            let text = text.replace("ack = \"memory\"", "ack = \"disk\"");
            text.replace("[invalid\n", "[variables]\nX = \"1\"\n")
        });
        site.copy_config_and_reload(0);
        wait_for_pending_keys(a, 1, &["ack", "variables.X"]);
        restart_daemon(&mut site, 0);
        wait_for_pending_keys(&site.nodes[0], 0, &["application", "ack"]);

        site.stop_module_on_both_nodes();
        site.nodes[1].run_cli(["reload"]);
        site.nodes[0].run_cli(["start", MODULE]);
        site.wait_in_sync_with_primary(0);
        (0..2).for_each(|index| wait_for_pending_keys(&site.nodes[0], index, &[]));

        // Regression test: a reload replaced only the daemon's key, and not the engine's.
        let key = create_key(&lab.dir.join("rotated"), 2);
        site.nodes[0].edit_config("cluster.toml", |text| {
            let line = text.lines().find(|line| line.starts_with("key_file"));
            let path = line.and_then(|line| line.split('"').nth(1));
            fs::copy(&key, path.expect("a key file")).expect("replace the key");
            text
        });
        wait_for_pending_keys(&site.nodes[0], 0, &["key_file (content)"]);
        site.nodes[0].run_cli(["reload"]);
        wait_for_pending_keys(&site.nodes[0], 0, &[]);
    });
}

/// Regression test: after a restart of the daemon, the engine of a deleted module was not reported.
#[test]
fn deleted_module_is_reported_for_as_long_as_its_engine_runs() {
    run_scenario("c-config-deleted", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::start_in_sync(lab, Setup::default());
        let node = &mut site.nodes[1];
        let [present, hidden] =
            [MODULE, ".deleted"].map(|name| node.host.dir.join("config/modules").join(name));
        node.stop_daemon();
        fs::rename(&present, &hidden).expect("hide the module");
        node.start_daemon();
        wait_for_pending_keys(node, 1, &["module"]);
        let output = node.try_run_cli(["status", "--json"]).1;
        assert!(output.contains("restore the module's files"), "{output}");

        fs::rename(&hidden, &present).expect("restore the module");
        node.run_cli(["reload"]);
        wait_for_pending_keys(node, 1, &[]);
        site.wait_in_sync_with_primary(0);
    });
}

#[test]
fn daemon_restart_passes_timings_and_virtual_ips_to_the_running_engine() {
    run_scenario("c-config-restart", SCENARIO_TIMEOUT, |lab| {
        let setup = Setup {
            witness: true,
            ..Setup::default()
        };
        let mut site = Site::start_in_sync(lab, setup);
        let clients = site.start_clients("c-config-restart");
        clients.slow_down();
        let list_pids = |site: &Site| (site.nodes[0].engine_pid(), site.nodes[0].application_pid());
        let (pids, address) = (list_pids(&site), format!("{}/", site.host_address(101)));
        let table = format!("[[virtual_ip]]\nname = \"second\"\naddress = \"{address}24\"\n");
        site.nodes[0].edit_config("cluster.toml", |text| {
            text + "[times]\nsuspend_timeout = \"90s\"\n"
        });
        for is_present in [true, false] {
            site.nodes[0].edit_module(|text| match is_present {
                true => text + &table,
                false => text.replace(&table, ""),
            });
            let output = site.copy_config_and_reload(0);
            assert!(
                output.contains("not in effect yet; run `understudy config apply`"),
                "{output}"
            );
            restart_daemon(&mut site, 1);
            restart_daemon(&mut site, 0);
            site.wait_in_sync_with_primary(0);
            (0..2).for_each(|index| wait_for_pending_keys(&site.nodes[index], index, &[]));
            let addresses = site.nodes[0].host.run(["ip", "-oneline", "address"]);
            let line = addresses.lines().find(|line| line.contains(&address));
            // An address has a lifetime only if the engine renews it.
            let is_leased = line.map(|line| !line.contains("valid_lft forever"));
            assert_eq!(is_leased, is_present.then_some(true), "{addresses}");
        }
        assert_eq!(list_pids(&site), pids);

        // The engine arbitrates with its reloaded settings.
        clients.speed_up(WORK_TIMEOUT);
        site.power_off(1);
        site.nodes[0].wait_phase("Alone", REACTION_TIMEOUT);
        clients.wait_for_acks_from("a", 100, WORK_TIMEOUT);
        site.assert_acked_writes_present(0, &clients.stop());
    });
}
