//! Changes that succeed.

use super::{
    Bench, assert_status_ok, read_config, read_module, render_check, with_witness, write_script,
};
use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use serde_json::Value;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use tests::cluster::setup::render_witness_quorum_toml;
use tests::cluster::{Node, REACTION_TIMEOUT, Setup, Site};
use tests::engine::poll_until_some;
use tests::lab::run_scenario;

#[test]
fn checks_addresses_and_timings_change_without_restarting_the_application() {
    run_scenario("c-apply-live", SCENARIO_TIMEOUT, |lab| {
        let bench = Bench::start(lab, "c-apply-live", with_witness());
        bench.clients.slow_down();
        let ([a, b], pids) = (&bench.site.nodes, bench.list_pids());
        let output = a.run_cli(["config", "apply", "--json"]);
        let last: Value =
            serde_json::from_str(output.lines().last().expect("a line")).expect("JSON");
        assert_eq!(
            (&last["event"], &last["changed"]),
            (&"done".into(), &false.into())
        );

        let marker = lab.dir.join("checked");
        write_script(b, "new", &format!("touch {}", marker.display()));
        b.edit_module(|text| text + &render_check("new", "restart"));
        let output = bench.run_task("plan", b, "understudy config apply --dry-run");
        assert!(
            output.contains("check.new added") && output.contains("none"),
            "{output}"
        );
        assert!(!read_module(a).contains("[[check]]") && !marker.exists());
        bench.apply("add a check", 1);
        assert!(marker.exists() && read_module(a) == read_module(b));

        let address = format!("{}/", bench.site.host_address(101));
        a.edit_module(|text| {
            text + &format!("[[virtual_ip]]\nname = \"b\"\naddress = \"{address}24\"\n")
        });
        bench.apply("add a virtual IP", 0);
        assert!(a.host.run(["ip", "address"]).contains(&address));

        bench.clients.speed_up(WORK_TIMEOUT);
        a.edit_config("cluster.toml", |text| {
            text + "[times]\ndegrade = \"1200ms\"\npromote = \"2s\"\n"
        });
        bench.apply("change the timings", 0);
        assert_eq!(bench.list_pids(), pids);
        bench.finish();
    });
}

#[test]
fn switchover_to_a_named_node_can_be_repeated() {
    run_scenario("c-swap-to", SCENARIO_TIMEOUT, |lab| {
        const COMMAND: &str = "understudy swap db --to node2";
        let bench = Bench::start(lab, "c-swap-to", with_witness());
        bench.run_task("swap --to", &bench.site.nodes[0], COMMAND);
        bench.site.wait_in_sync_with_primary(1);
        let pids = bench.list_pids();
        bench.run_task("repeat swap --to", &bench.site.nodes[0], COMMAND);
        assert_eq!(bench.list_pids(), pids);
        bench.finish();
    });
}

#[test]
fn engine_setting_costs_one_switchover() {
    run_scenario("c-apply-swap", SCENARIO_TIMEOUT, |lab| {
        let bench = Bench::start(lab, "c-apply-swap", with_witness());
        bench.site.nodes[0]
            .edit_module(|text| text.replace("ack = \"memory\"", "transport = \"plain\""));
        let output = bench.apply_with_interruption("change the transport", 0);
        assert!(output.contains("one switchover"), "{output}");
        bench.site.wait_in_sync_with_primary(1);
        for node in &bench.site.nodes {
            assert_eq!(node.module_status()["transport"]["name"], "plain");
        }
        bench.finish();
    });
}

/// Regression test: an added directory was not replicated, although all checks were green.
#[test]
fn directory_is_added_and_removed_with_one_restart_each() {
    run_scenario("c-apply-dir", SCENARIO_TIMEOUT, |lab| {
        let setup = Setup {
            directories: 2,
            ..with_witness()
        };
        let mut site = Site::create_without_starting(lab, setup);
        let second = site.nodes[0].data[1].clone();
        let table = format!("[[replicate]]\ndirectory = \"{}\"\n", second.display());
        for node in &mut site.nodes {
            let argument = format!(", \"{}\"", second.display());
            node.edit_module(|text| text.replace(&table, "").replace(&argument, ""));
        }
        let backing = site
            .nodes
            .each_ref()
            .map(|node| node.backing_dirs()[1].clone());
        site.perform_first_start();
        let mut bench = Bench::attach(site, "c-apply-dir");
        fs::write(backing[0].join("before"), "primary").expect("write a file");
        fs::write(backing[1].join("stray"), "secondary").expect("write a file");

        bench.site.nodes[1].edit_module(|text| text + &table);
        let (code, output) = bench.site.nodes[1].try_run_cli(["config", "apply", "--yes"]);
        assert!(
            code == Some(2) && output.contains("has files in"),
            "{output}"
        );
        fs::remove_file(backing[1].join("stray")).expect("remove the file");
        let output = bench.apply_with_interruption("add a directory", 1);
        assert!(output.contains("one restart"), "{output}");
        bench.site.wait_in_sync_with_primary(0);
        fs::write(bench.site.nodes[0].mounted_dirs()[1].join("after"), "").expect("write a file");
        assert!(backing[1].join("before").exists() && backing[1].join("after").exists());

        bench.site.nodes[0].edit_module(|text| text.replace(&table, ""));
        bench.apply_with_interruption("remove a directory", 0);
        let local = bench.site.nodes[0].mounted_dirs()[1].join("local");
        fs::write(local, "").expect("a removed directory is writable");
        assert!(backing[0].join("after").exists() && !backing[1].join("local").exists());
        bench.site.forget_last_directory();
        bench.finish();
    });
}

/// Regression test: the rollback removed the directory, and adding it again made the secondary save
/// all directories as a conflict copy.
#[test]
fn added_directory_stays_after_a_failed_change() {
    run_scenario("c-apply-dir-kept", SCENARIO_TIMEOUT, |lab| {
        let setup = Setup {
            directories: 2,
            ..with_witness()
        };
        let mut site = Site::create_without_starting(lab, setup);
        let second = site.nodes[0].data[1].display().to_string();
        let table = format!("[[replicate]]\ndirectory = \"{second}\"\n");
        for node in &site.nodes {
            node.edit_module(|text| {
                text.replace(&table, "")
                    .replace(&format!(", \"{second}\""), "")
            });
        }
        site.perform_first_start();
        let mut bench = Bench::attach(site, "c-apply-dir-kept");
        let [a, b] = &bench.site.nodes;
        let check = render_check("broken", "log").replace("30s", "1s") + "timeout = \"1s\"\n";
        let assert_refused = |other: &str| {
            let (code, output) = a.try_run_cli(["config", "apply", "--yes"]);
            assert!(code == Some(3) && output.contains(other), "{output}");
            a.edit_module(|text| text.replace(&table, ""));
            a.run_cli(["config", "apply"]);
            a.edit_module(|text| text + &table);
        };
        // Regression test: these combinations were accepted, but could not be rolled back.
        write_script(a, "broken", "exit 0");
        a.edit_module(|text| text + &table + &check);
        assert_refused("check.broken");
        write_script(
            a,
            "broken",
            &format!("! grep ' {second} fuse' /proc/mounts"),
        );
        assert_refused("ledger/broken");

        // The directory itself makes the check fail.
        let (code, output) = a.try_run_cli(["config", "apply", "--yes"]);
        assert!(
            code == Some(1) && output.contains("not rolled back"),
            "{output}"
        );

        a.edit_module(|text| text.replace(&check, ""));
        bench.apply("correct the check", 0);
        bench.site.wait_in_sync_with_primary(0);
        assert_eq!(b.module_status()["conflict_copies"], serde_json::json!([]));
        // The application uses only the first directory.
        bench.site.forget_last_directory();
        bench.site.power_off(0);
        bench.assert_takeover_by(1);
    });
}

/// Regression test: after `[fence]` was pushed, the next takeover did not fence.
#[test]
fn quorum_is_replaced_by_fencing_and_back() {
    run_scenario("c-apply-quorum", SCENARIO_TIMEOUT, |lab| {
        let mut bench = Bench::start(lab, "c-apply-quorum", with_witness());
        let (agent, fenced) = (lab.dir.join("agent"), lab.dir.join("fenced"));
        let script = format!("#!/bin/sh\necho $UNDERSTUDY_NODE >> {}\n", fenced.display());
        fs::write(&agent, script).expect("write the agent");
        fs::set_permissions(&agent, PermissionsExt::from_mode(0o755)).expect("make it executable");
        let witness = render_witness_quorum_toml(bench.site.host_address(9), &bench.site.keys[1]);
        let fencing = format!(
            "\n[quorum]\nkind = \"none\"\n[fence]\ncommand = [\"{}\"]\n",
            agent.display()
        );
        let pids = bench.list_pids();
        bench.site.nodes[0].edit_config("cluster.toml", |text| text.replace(&witness, &fencing));
        bench.apply("replace the witness by fencing", 0);
        assert_eq!(bench.list_pids(), pids);

        bench.site.power_off(1);
        bench.site.nodes[0].wait_phase("Alone", REACTION_TIMEOUT);
        assert_eq!(
            fs::read_to_string(&fenced).expect("the agent has run"),
            "b\n"
        );
        bench.site.nodes[0].edit_config("cluster.toml", |text| text.replace(&fencing, &witness));
        let (code, output) = bench.site.nodes[0].try_run_cli(["config", "apply", "--yes"]);
        assert!(
            code == Some(3) && output.contains("b is unreachable"),
            "{output}"
        );

        bench.site.power_on(1);
        bench.site.wait_in_sync_with_primary(0);
        bench.apply("replace fencing by the witness", 0);
        bench.finish();
        assert_eq!(fs::read_to_string(&fenced).expect("read the file"), "b\n");
    });
}

/// Regression test: the command refused this, and suggested a quorum that permits a split brain.
#[test]
fn deleting_the_quorum_leaves_the_failover_to_the_operator() {
    run_scenario("c-apply-no-quorum", SCENARIO_TIMEOUT, |lab| {
        let bench = Bench::start(lab, "c-apply-no-quorum", with_witness());
        let witness = render_witness_quorum_toml(bench.site.host_address(9), &bench.site.keys[1]);
        bench.site.nodes[0].edit_config("cluster.toml", |text| text.replace(&witness, ""));
        bench.site.nodes[0].run_cli(["config", "apply", "--yes"]);
        bench.site.nodes[0].wait_for_status("the manual failover", REACTION_TIMEOUT, |status| {
            status["can_fail_over"]["reason_code"] == "no_quorum"
        });

        let monitor = bench.site.start_vip_monitor();
        bench.site.set_inbound_blocked(1, 0, true);
        bench.site.nodes[0].wait_phase("Alone", REACTION_TIMEOUT);
        bench.site.nodes[1].wait_phase("Waiting", REACTION_TIMEOUT);
        bench.site.set_inbound_blocked(1, 0, false);
        bench.site.nodes[0].wait_phase("Prim", REACTION_TIMEOUT);
        monitor.stop().assert_vip_never_on_both_hosts();
        bench.assert_takeover_by(0);
    });
}

/// A node that gets another arbiter by a restart of its daemon must not use it alone.
#[test]
fn node_with_another_arbiter_than_its_peer_does_not_take_over() {
    run_scenario("c-apply-mixed", SCENARIO_TIMEOUT, |lab| {
        let mut bench = Bench::start(lab, "c-apply-mixed", with_witness());
        let witness = render_witness_quorum_toml(bench.site.host_address(9), &bench.site.keys[1]);
        let b = &mut bench.site.nodes[1];
        b.edit_config("cluster.toml", |text| {
            text.replace(&witness, "\n[quorum]\nkind = \"none\"\n")
        });
        b.stop_daemon();
        b.start_daemon();
        bench.site.nodes[0].wait_for_status("the warning", REACTION_TIMEOUT, |status| {
            status["summary"]["code"] == "arbiter_changing"
        });
        let monitor = bench.site.start_vip_monitor();
        bench.site.set_inbound_blocked(1, 0, true);
        bench.site.nodes[1].wait_for_status("the refusal", REACTION_TIMEOUT, |status| {
            status["reason_code"] == "consent_needed"
        });
        bench.site.set_inbound_blocked(1, 0, false);
        monitor.stop().assert_vip_never_on_both_hosts();

        bench.site.nodes[1].wait_phase("Second", REACTION_TIMEOUT);
        bench.site.nodes[0].wait_phase("Prim", REACTION_TIMEOUT);
        bench.apply("complete a change that was made by hand", 1);
        bench.finish();
    });
}

/// Regression test: after a node's address was changed, replication never reconnected.
#[test]
fn node_address_changes_without_restarting_the_application() {
    run_scenario("c-apply-address", SCENARIO_TIMEOUT, |lab| {
        let mut bench = Bench::start(lab, "c-apply-address", with_witness());
        let (site, pids) = (&bench.site, bench.list_pids());
        let [old, new] = [2, 12].map(|host| site.host_address(host));
        let change_address = |verb: &str, address| {
            let (address, nic) = (format!("{address}/24"), site.node_interface(1, 0));
            site.nodes[1]
                .host
                .run(["ip", "address", verb, &address, "dev", &nic]);
        };
        site.nodes[0].edit_config("cluster.toml", |text| {
            text.replace(&format!("\"{old}\""), &format!("\"{new}\""))
        });
        let (code, output) = site.nodes[0].try_run_cli(["config", "apply"]);
        assert!(
            code == Some(2) && output.contains("not on this machine"),
            "{output}"
        );

        site.nodes[1]
            .host
            .run(["sysctl", "net.ipv4.conf.all.promote_secondaries=1"]);
        change_address("add", new);
        bench.apply("change a node's address", 0);
        change_address("del", old);
        site.nodes[1].run_cli(["stop", "ledger", "--node", "b"]);
        site.nodes[1].run_cli(["start", "ledger", "--node", "b"]);
        site.wait_in_sync_with_primary(0);
        assert_eq!(bench.list_pids()[0], pids[0]);
        bench.site.power_off(0);
        bench.assert_takeover_by(1);
    });
}

#[test]
fn absent_node_catches_up_when_it_returns() {
    run_scenario("c-apply-absent", SCENARIO_TIMEOUT, |lab| {
        let mut bench = Bench::start(lab, "c-apply-absent", with_witness());
        bench.site.power_off(1);
        let a = &bench.site.nodes[0];
        a.wait_phase("Alone", REACTION_TIMEOUT);
        a.edit_config("cluster.toml", |text| text + "[ports]\nhealth = 7483\n");
        a.edit_module(|text| text.replace("ack = \"memory\"", "transport = \"plain\""));
        let output = bench.run_task(
            "change without the secondary",
            a,
            "understudy config apply --yes",
        );
        assert!(output.contains("b is unreachable"), "{output}");

        let pids = bench.list_pids()[0];
        bench.site.power_on(1);
        let [a, b] = &bench.site.nodes;
        let has_caught_up = || b.host.run(["ss", "-ltn"]).contains(":7483").then_some(());
        assert!(poll_until_some(REACTION_TIMEOUT, has_caught_up).is_some());
        assert_status_ok(a);
        assert_eq!(
            read_config(a, "cluster.toml"),
            read_config(b, "cluster.toml")
        );
        assert_eq!(b.module_status()["transport"]["name"], "plain");
        assert_eq!(bench.list_pids()[0], pids);

        // Edits that were never applied are discarded only on request.
        let is_unlocked = || (b.try_run_cli(["config", "apply"]).0 == Some(0)).then_some(());
        assert!(poll_until_some(REACTION_TIMEOUT, is_unlocked).is_some());
        b.edit_module(|text| text + "# an edit\n");
        let (code, output) = a.try_run_cli(["config", "apply"]);
        assert!(
            code == Some(3) && output.contains("b has other changes"),
            "{output}"
        );
        bench.run_task(
            "discard edits",
            b,
            "understudy config apply --from node1 --yes",
        );
        assert_eq!(read_module(a), read_module(b));
        bench.finish();
    });
}

/// Regression test: a restarted daemon stopped a module whose dependency it had not adopted yet.
#[test]
fn dependent_module_is_interrupted_only_together_with_its_dependency() {
    run_scenario("c-apply-depends", SCENARIO_TIMEOUT, |lab| {
        let bench = Bench::start(lab, "c-apply-depends", with_witness());
        let (a, starts) = (&bench.site.nodes[0], lab.dir.join("starts"));
        let module = format!(
            "schema = 1\nkind = \"service\"\nnodes = [\"a\"]\ndepends_on = [\"ledger\"]\n\
             [application]\nrun = [\"/bin/sh\", \"-c\", \"echo >> {}; exec sleep 600\"]\n",
            starts.display()
        );
        fs::create_dir(a.config_file("modules/app")).expect("create a module");
        fs::write(a.config_file("modules/app/module.toml"), module).expect("write module.toml");
        a.run_cli(["config", "apply"]);
        a.run_cli(["start", "app"]);
        let count_starts = || fs::read(&starts).map_or(0, |lines| lines.len());
        assert!(
            poll_until_some(REACTION_TIMEOUT, || (count_starts() == 1).then_some(())).is_some()
        );

        // Regression test: the advice was to wait for a node that could never exist.
        let (code, output) = a.try_run_cli(["maintenance", "on"]);
        assert!(code == Some(3) && output.contains("stop app"), "{output}");

        a.edit_module(|text| text.replace("max_restarts = 3", "max_restarts = 4"));
        bench.apply("change a module with a dependent", 0);
        assert_eq!(count_starts(), 1);

        a.edit_config("cluster.toml", |text| text + "[ports]\ncontrol = 7401\n");
        let output = bench.apply_with_interruption("change the control port", 0);
        assert!(output.contains("app: one restart"), "{output}");
        a.edit_module(|text| text.replace("ack = \"memory\"", "ack = \"disk\""));
        let output = bench.apply_with_interruption("restart a dependency", 0);
        assert!(output.contains("a module that it needs"), "{output}");
        bench.finish();
    });
}

/// Regression test: a node's own address was accepted as a virtual IP and then removed from it, and
/// the removal of a virtual IP was planned as free of interruptions.
#[test]
fn address_in_use_is_refused_and_a_removal_needs_confirmation() {
    run_scenario("c-apply-address", SCENARIO_TIMEOUT, |lab| {
        let bench = Bench::start(lab, "c-apply-address", with_witness());
        bench.clients.slow_down();
        let [a, b] = &bench.site.nodes;
        let (original, pids) = (read_module(a), bench.list_pids());
        let apply_with_address = |address: &str| {
            let table = format!("[[virtual_ip]]\nname = \"b\"\naddress = \"{address}\"\n");
            a.edit_module(|_| original.clone() + &table);
            a.try_run_cli(["config", "apply"])
        };
        let add_address = |node: &Node, address: &str| {
            let interface = node.interface_name(0);
            node.host
                .run(["ip", "address", "add", address, "dev", &interface]);
        };
        add_address(a, "192.0.2.1/24");
        add_address(b, "192.0.2.2/24");
        add_address(b, "192.0.2.3/24");

        // The secondary must refuse its addresses even if the primary's probe does not find them.
        let silence = "table arp silence { chain in { type filter hook input priority 0; \
                       arp daddr ip 192.0.2.0/24 drop; }; }";
        b.host.run(["nft", silence]);
        for (address, cause) in [("192.0.2.2/24", "own address"), ("192.0.2.3/24", "in use")] {
            let (code, output) = apply_with_address(address);
            assert!(code == Some(2) && output.contains(cause), "{output}");
            assert!(b.host.run(["ip", "address"]).contains(address));
        }

        let (code, output) = apply_with_address("192.0.2.4/24");
        assert_eq!(code, Some(0), "{output}");
        a.edit_module(|_| original.clone());
        let (code, output) = a.try_run_cli(["config", "apply"]);
        assert!(
            code == Some(3) && output.contains("disconnected"),
            "{output}"
        );
        a.run_cli(["config", "apply", "--yes"]);
        assert!(!a.host.run(["ip", "address"]).contains("192.0.2.4/"));
        assert_eq!(bench.list_pids(), pids);
        bench.finish();
    });
}

/// Regression test: with `interface`, nothing warned that the node would lose its own address.
#[test]
fn own_address_of_a_named_interface_causes_a_warning() {
    run_scenario("c-check-address", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, with_witness());
        let (a, warning) = (&site.nodes[0], "own address on dedicated");
        for node in &site.nodes {
            let add_link =
                "ip link add dedicated up type veth peer name remote; ip link set remote up";
            node.host.run(["sh", "-ec", add_link]);
        }
        let addresses = ["192.0.2.1/24", "2001:db8:9::1/64"];
        for (index, address) in addresses.into_iter().enumerate() {
            let change_address = |verb| {
                a.host
                    .run(["ip", "address", verb, address, "dev", "dedicated"])
            };
            change_address("add");
            a.edit_module(|text| {
                format!(
                    "{text}\n[[virtual_ip]]\nname = 'extra{index}'\naddress = '{address}'\n\
                     interface = 'dedicated'\n"
                )
            });
            let output = a.run_cli(["config", "check"]);
            assert!(output.contains(warning), "{output}");

            // As a virtual IP, it is also the only address in its network.
            change_address("del");
            a.run_cli(["config", "apply"]);
            let ip = address.split('/').next().expect("an address");
            assert!(a.host.run(["ip", "address"]).contains(&format!("{ip}/")));
            let output = a.run_cli(["config", "check"]);
            assert!(!output.contains(warning), "{output}");
        }
    });
}

#[test]
fn plan_announces_the_failback_that_a_change_causes() {
    run_scenario("c-apply-failback", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, Setup::default());
        let (a, original) = (&site.nodes[0], read_module(&site.nodes[0]));
        let is_setting =
            |line: &&str| line.starts_with("preferred_node") || line.starts_with("failback");
        let rest: Vec<_> = original.lines().filter(|line| !is_setting(line)).collect();
        for (node, is_announced) in [("a", false), ("b", true)] {
            a.edit_module(|_| {
                format!(
                    "preferred_node = '{node}'\nfailback = true\n{}",
                    rest.join("\n")
                )
            });
            let plan = a.run_cli(["config", "apply", "--dry-run"]);
            assert_eq!(plan.contains("fail back"), is_announced, "{plan}");
        }
    });
}
