//! Every accepted stop ends in `STOP`, whatever fails in the meantime.

use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use serde_json::json;
use std::fs;
use tests::cluster::{MODULE, Node, REACTION_TIMEOUT, Setup, Site};
use tests::engine::poll_until_some;
use tests::lab::run_scenario;

/// Runs `command` on a primary whose application is blocked in a suspended write.
fn assert_isolated_primary_stops(name: &'static str, command: &'static [&'static str]) {
    run_scenario(name, SCENARIO_TIMEOUT, move |lab| {
        let setup = Setup {
            witness: true,
            times: "suspend_timeout = \"6s\"",
            ..Setup::DEFAULT
        };
        let mut site = Site::create_without_starting(lab, setup);
        for node in &site.nodes {
            // Like a database, the application writes before it exits.
            let wrapper = format!(
                "run = ['/bin/sh', '-c', 'trap \"echo > {}/last\" TERM; \"$@\" & wait', 'sh', ",
                node.data[0].display()
            );
            node.edit_module(|text| text.replace("run = [", &wrapper));
        }
        site.perform_first_start();
        let [a, b] = &site.nodes;
        let clients = site.start_clients(name);
        clients.wait_for_acks_from("a", 50, WORK_TIMEOUT);
        site.set_links_up(0, false);
        site.set_links_up(1, false);
        a.wait_for_status("the loss of the peer", REACTION_TIMEOUT, |status| {
            status["reason_code"] != "in_sync"
        });
        a.run_cli(command.iter().chain(&["--timeout", "40s"]));

        site.set_links_up(0, true);
        site.set_links_up(1, true);
        b.wait_for_status("the stopped peer", REACTION_TIMEOUT, |status| {
            status["nodes"][0]["state"] == "STOP"
        });
        assert_eq!(a.application_pid(), None);
        a.send_local_module_request("start");
        let primary = site.wait_for_primary();
        site.assert_acked_writes_present(primary, &clients.stop());
    });
}

#[test]
fn stop_completes_on_an_isolated_primary() {
    assert_isolated_primary_stops("c-stop-cut", &["stop", MODULE, "--node", "a"]);
}

#[test]
fn shutdown_completes_on_an_isolated_primary() {
    assert_isolated_primary_stops("c-shutdown-cut", &["shutdown"]);
}

/// Regression test: the secondary took over if its request arrived after the primary had stopped.
#[test]
fn stop_reaches_the_secondary_before_the_primary() {
    run_scenario("c-stop-order", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, Setup::DEFAULT);
        site.nodes[0].run_cli(["stop", MODULE]);
        let find_time = |node: &Node, code: &str| {
            let log = node.send_module_request("read-log", json!({ "count": 1000 }));
            let mut events = log["events"].as_array().expect("events").iter();
            let event = events
                .find(|event| event["node"] == node.name && event["reason_code"] == code)
                .unwrap_or_else(|| panic!("no event `{code}`: {log}"));
            event["time"].as_str().expect("a time").to_owned()
        };
        let [a, b] = &site.nodes;
        let (secondary, primary) = (find_time(b, "leaving"), find_time(a, "stopping"));
        assert!(secondary <= primary, "{secondary} {primary}");
    });
}

/// Returns true if `module` is stopped. The status alone also shows `STOP` until a new daemon has
/// adopted the module.
fn is_stopped(node: &Node, module: &str) -> bool {
    let args = json!({ "module": module, "node": node.name, "dry_run": true });
    let preview = node.send_daemon_request("stop", &args).expect("a preview");
    let status = node.send_daemon_request("status", &json!({ "module": module }));
    preview["nodes"][0]["effect"] == "nothing changes"
        && status.is_ok_and(|status| status["modules"][0]["state"] == "STOP")
}

/// Regression test: the next daemon adopted the module as running, and restarted its application.
#[test]
fn stop_of_a_mirror_and_a_farm_survives_the_daemon() {
    run_scenario("c-stop-daemon", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::create_without_starting(lab, Setup::DEFAULT);
        let [starts, exit] = ["starts", "exit"].map(|name| lab.dir.join(name));
        let application = format!(
            "[application]\nrun = ['/bin/sh', '-c', \
             'trap : TERM; echo >> {}; until [ -e {} ]; do sleep 0.1; done']\n",
            starts.display(),
            exit.display()
        );
        for node in &site.nodes {
            node.edit_module(|text| {
                text[..text.find("[application]").unwrap()].to_owned() + &application
            });
            fs::create_dir(node.config_file("modules/web")).unwrap();
            let farm = format!("schema = 1\nkind = 'farm'\nnodes = ['a', 'b']\n{application}");
            fs::write(node.config_file("modules/web/module.toml"), farm).unwrap();
        }
        site.perform_first_start();
        let a = &mut site.nodes[0];
        a.run_cli(["start", "web", "--node", "a", "--no-wait"]);
        let count_starts = || fs::read(&starts).unwrap_or_default().len();
        poll_until_some(REACTION_TIMEOUT, || (count_starts() == 2).then_some(()))
            .expect("both applications start");

        // The loss of the desired state is not a stop.
        a.kill_daemon();
        fs::remove_file(a.host.dir.join(format!("state/desired/{MODULE}.json"))).unwrap();
        a.start_daemon();
        a.wait_phase("Prim", REACTION_TIMEOUT);
        a.send_local_module_request("start");

        for module in [MODULE, "web"] {
            a.run_cli(["stop", module, "--no-wait"]);
        }
        a.kill_daemon();
        fs::write(exit, "").unwrap();
        a.start_daemon();
        for module in [MODULE, "web"] {
            poll_until_some(REACTION_TIMEOUT, || is_stopped(a, module).then_some(()))
                .expect(module);
        }
        assert_eq!((count_starts(), a.engine_pid()), (2, None));
    });
}
