//! Moves a module to other servers, and removes nodes and modules.

use super::{Bench, assert_status_ok, read_module, with_witness};
use crate::SCENARIO_TIMEOUT;
use std::fs;
use std::sync::Arc;
use testbed::SlowSuite;
use tests::cluster::{Node, REACTION_TIMEOUT, Setup, Site};
use tests::engine::poll_until_some;
use tests::lab::{Lab, run_scenario};

const SLOW_COPY: SlowSuite = SlowSuite {
    name: "moves with a slow first copy",
    files: &[],
};

/// Starts a cluster whose keys are next to `cluster.toml`, as an invitation requires.
fn start_with_local_keys(lab: &Arc<Lab>, name: &str, setup: Setup) -> Bench {
    let mut site = Site::create_without_starting(lab, setup);
    for node in &site.nodes {
        for (shared, name) in site.keys.iter().zip(["cluster.key", "witness.key"]) {
            fs::copy(shared, node.config_file(name)).expect("copy a key");
            node.edit_config("cluster.toml", |text| {
                text.replace(&shared.display().to_string(), name)
            });
        }
    }
    site.perform_first_start();
    Bench::attach(site, name)
}

fn join_new_node(site: &Site, inviter: &Node, name: &'static str, host: u8) -> Node {
    let mut node = site.start_spare_node(name, host);
    let invitation = inviter.create_invitation(&[]);
    node.join_cluster(&invitation);
    invitation.wait_for_exit();
    node.start_daemon();
    node
}

/// Returns the cluster key, the key of the console's authority, and the witness key.
fn read_keys(node: &Node) -> [String; 3] {
    ["cluster.key", "console-authority.key", "witness.key"]
        .map(|name| fs::read_to_string(node.config_file(name)).expect("read a key"))
}

fn assert_keys_replaced(remaining: [&Node; 2], removed: &Node) {
    let [keys, other] = remaining.map(read_keys);
    assert_eq!(keys, other);
    for (new, old) in keys.iter().zip(read_keys(removed)) {
        let secret = old.lines().rfind(|line| line.len() >= 64).expect("a key");
        assert!(!new.contains(secret), "{} has a valid key", removed.name);
    }
}

fn wait_for_rotation_warning(node: &Node, is_expected: bool) {
    let matches = || {
        let status = node.run_cli(["status", "--json"]);
        (status.contains("key_rotation_due") == is_expected).then_some(())
    };
    poll_until_some(REACTION_TIMEOUT, matches).expect("the warning begins or ends");
}

/// Regression test: nothing reported the keys of a removed node, and a rotation kept the authority.
#[test]
fn status_warns_until_the_keys_of_a_removed_node_are_replaced() {
    run_scenario("c-remove-keys", SCENARIO_TIMEOUT, |lab| {
        let mut bench = start_with_local_keys(lab, "c-remove-keys", with_witness());
        let site = &bench.site;
        let [a, b] = &site.nodes;
        let c = join_new_node(site, a, "c", 3);
        a.run_cli(["config", "apply", "--yes"]);
        b.run_cli(["stop", "ledger", "--node", "b"]);
        // Regression test: the command exited with 0, and did nothing when it was repeated.
        for _ in 0..2 {
            let (code, output) = a.try_run_cli(["node", "remove", "c"]);
            assert!(
                code == Some(3) && output.contains("may still be valid"),
                "{output}"
            );
        }
        assert_eq!(read_keys(a), read_keys(&c));
        b.run_cli(["start", "ledger", "--node", "b"]);
        site.wait_in_sync_with_primary(0);
        wait_for_rotation_warning(b, true);

        let url = format!("https://{}:7482/authority.pem", site.host_address(1));
        let authority = lab.dir.join("authority.pem").display().to_string();
        site.hub.run(["curl", "-fskm20", "-o", &authority, &url]);
        let connect = || {
            site.hub
                .try_run(["curl", "-fsm20", "--cacert", &authority, &url])
                .status
        };
        assert!(connect().success());
        b.run_cli(["node", "remove", "c"]);
        assert_keys_replaced([a, b], &c);
        // This is curl's exit code for a certificate that it cannot verify.
        let is_rejected = || (connect().code() == Some(60)).then_some(());
        poll_until_some(REACTION_TIMEOUT, is_rejected).expect("the console has a new authority");

        // The command replaces the keys again for as long as this node has the warning.
        wait_for_rotation_warning(a, false);
        let keys = read_keys(a);
        a.run_cli(["node", "remove", "c"]);
        assert_eq!(read_keys(a), keys);

        let [_, renewed, _] = keys;
        a.run_cli(["key", "rotate"]);
        assert_eq!(read_keys(a)[1], renewed);
        bench.site.nodes.iter_mut().for_each(Node::stop_daemon);
        bench.site.nodes[0].start_daemon();
        wait_for_rotation_warning(&bench.site.nodes[0], false);
    });
}

#[test]
fn cluster_moves_to_two_new_servers_with_eight_commands() {
    run_scenario("c-move-pair", SCENARIO_TIMEOUT, |lab| {
        let mut bench = start_with_local_keys(lab, "c-move-pair", with_witness());
        let [a, b] = &bench.site.nodes;
        let (code, output) = a.try_run_cli(["node", "remove", "b"]);
        assert!(
            code == Some(3) && output.contains("module move"),
            "{output}"
        );

        let c = join_new_node(&bench.site, a, "c", 3);
        let d = join_new_node(&bench.site, a, "d", 4);
        // Installing the application usually creates files.
        fs::write(c.backing_dir().join("installed"), "").expect("write a file");
        let command = "understudy module move db --from node2 --to node3 --yes";
        let output = bench.run_task("move the secondary", a, command);
        assert!(output.contains("was unprotected for"), "{output}");
        assert!(!c.backing_dir().join("installed").exists());
        let copies = fs::read_dir(c.backing_dir().join(".understudy/conflicts"));
        let copy = copies
            .expect("list the conflict copies")
            .flatten()
            .next()
            .expect("a copy");
        assert!(copy.path().join("tree/installed").exists());
        let id = copy.file_name().display().to_string();
        c.run_cli(["conflicts", "ledger", "remove", &id, "--node", "c"]);
        assert!(
            bench
                .run_task("repeat it", a, command)
                .contains("already in effect")
        );
        let command = "understudy module move db --from node1 --to node4 --yes";
        bench.run_task("move the primary", a, command);
        bench.run_task("remove a node", &c, "understudy node remove node1");
        bench.run_task("remove a node", &c, "understudy node remove node2");
        assert_status_ok(&c);
        assert_keys_replaced([&c, &d], b);

        // Regression tests: a refused release made the copy writable, `conflicts` could not list
        // its conflict copies, and the status did not mention the removal.
        let copy = b.backing_dir().join(".understudy/conflicts/old");
        fs::create_dir_all(&copy).expect("create a conflict copy");
        fs::write(copy.join("manifest.json"), "{}").expect("write its manifest");
        for command in ["release ledger --dry-run", "release ledger"] {
            let (code, output) = b.try_run_cli(command.split(' '));
            assert!(
                code == Some(3) && output.contains("--accept conflicts"),
                "{output}"
            );
        }
        fs::write(b.mounted_dir().join("local"), "").expect_err("the copy stays read-only");
        b.run_cli(["conflicts", "ledger"]);
        fs::remove_dir_all(copy).expect("remove the conflict copy");
        let is_reported = || {
            b.run_cli(["status", "--json"])
                .contains("node_retired")
                .then_some(())
        };
        poll_until_some(REACTION_TIMEOUT, is_reported).expect("the status reports the removal");

        for old in [a, b] {
            let entries = fs::read_dir(old.backing_dir()).expect("list the old copy");
            assert!(entries.count() > 1, "{} keeps its data", old.name);
            bench.run_task("release the old copy", old, "understudy release db");
            fs::write(old.mounted_dir().join("local"), "").expect("a released copy is writable");
        }

        bench.site.nodes = [c, d];
        bench.site.nodes[1].run_cli(["stop", "ledger", "--node", "d"]);
        bench.site.nodes[1].stop_daemon();
        bench.site.nodes[1].start_daemon();
        bench.site.nodes[1].run_cli(["start", "ledger", "--node", "d"]);
        bench.site.wait_in_sync_with_primary(0);
        bench.site.nodes[0].power_off();
        bench.assert_takeover_by(1);
    });
}

#[test]
fn dead_node_is_removed_and_refused_when_it_returns() {
    run_scenario("c-move-dead", SCENARIO_TIMEOUT, |lab| {
        let mut bench = start_with_local_keys(lab, "c-move-dead", with_witness());
        let c = join_new_node(&bench.site, &bench.site.nodes[0], "c", 3);
        bench.site.power_off(1);
        let a = &bench.site.nodes[0];
        a.wait_phase("Alone", REACTION_TIMEOUT);

        // Neither an edit nor a move may leave the module without its newest copy.
        let original = read_module(a);
        a.edit_module(|text| text.replace("[\"a\", \"b\"]", "[\"c\", \"b\"]"));
        let (code, output) = a.try_run_cli(["config", "apply", "--yes"]);
        assert!(
            code == Some(3) && output.contains("module move"),
            "{output}"
        );
        a.edit_module(|_| original);
        let (code, output) = a.try_run_cli("module move ledger --from a --to c --yes".split(' '));
        assert!(
            code == Some(3) && output.contains("nor in sync"),
            "{output}"
        );

        // Regression test: the new node took over although failover was off.
        for switch in ["failover", "checks"] {
            let (code, output) = a.try_run_cli([switch, "off", "ledger"]);
            assert!(
                code == Some(1) && output.contains("adopts the setting"),
                "{output}"
            );
        }
        let command = "understudy module move db --from node2 --to node3 --yes";
        bench.run_task("replace a dead secondary", a, command);
        c.wait_for_status("the settings", REACTION_TIMEOUT, |status| {
            status["failover"] == false && status["checks_on"] == false
        });
        for switch in ["failover", "checks"] {
            c.run_cli([switch, "on", "ledger"]);
        }
        bench.run_task("remove a dead node", a, "understudy node remove node2");
        assert_status_ok(a);
        assert_keys_replaced([a, &c], &bench.site.nodes[1]);

        // The old server knows only `a`, whose new daemon has never had the old key.
        a.reexecute_daemon();
        bench.site.power_on(1);
        bench.site.nodes[1].wait_for_status("the refusal", REACTION_TIMEOUT, |status| {
            status["reason"]
                .as_str()
                .is_some_and(|text| text.contains("was removed"))
        });
        assert_status_ok(&bench.site.nodes[0]);
        bench.site.nodes[1] = c;
        bench.site.wait_in_sync_with_primary(0);
        bench.site.power_off(0);
        bench.assert_takeover_by(1);
    });
}

#[test]
fn removed_module_stops_everywhere_and_keeps_its_data() {
    run_scenario("c-module-remove", SCENARIO_TIMEOUT, |lab| {
        let Bench { site, clients } = Bench::start(lab, "c-module-remove", with_witness());
        let [a, b] = &site.nodes;
        let (present, hidden) = (b.config_file("modules/ledger"), b.config_file("modules/.x"));
        fs::rename(&present, &hidden).expect("hide the module");
        let (code, output) = b.try_run_cli(["config", "apply", "--yes"]);
        assert!(
            code == Some(3) && output.contains("module remove"),
            "{output}"
        );
        fs::rename(&hidden, &present).expect("restore the module");

        assert_eq!(b.try_run_cli(["module", "remove", "ledger"]).0, Some(3));
        assert!(super::PAGE.contains("understudy module remove db --yes"));
        eprintln!("{}", b.run_cli(["module", "remove", "ledger", "--yes"]));
        let history = clients.stop();
        let address = site.virtual_address().to_string();
        for (index, node) in site.nodes.iter().enumerate() {
            assert!(!node.config_file("modules/ledger").exists());
            assert!(!node.host.run(["ip", "address"]).contains(&address));
            let is_gone = || {
                node.try_run_cli(["release", "ledger"])
                    .0
                    .filter(|code| *code == 0)
            };
            assert!(poll_until_some(REACTION_TIMEOUT, is_gone).is_some());
            site.assert_acked_writes_present(index, &history);
        }
        a.run_cli(["module", "remove", "ledger"]);
    });
}

/// Regression test: the repeated command exited with 0 while the module was unprotected.
#[test]
fn repeated_move_waits_for_the_first_copy() {
    if !SLOW_COPY.should_run() {
        return;
    }
    run_scenario("c-move-slow", SCENARIO_TIMEOUT, |lab| {
        let setup = Setup {
            resync_max_rate: Some("1MiB/s"),
            ..with_witness()
        };
        let bench = start_with_local_keys(lab, "c-move-slow", setup);
        let a = &bench.site.nodes[0];
        let mut c = join_new_node(&bench.site, a, "c", 3);
        let ballast = a.mounted_dir().join("ballast");
        fs::write(&ballast, vec![7; 200 << 20]).expect("write a large file");
        let run = |options: &str| {
            a.try_run_cli(format!("module move ledger --from b --to c --yes {options}").split(' '))
        };
        let (code, output) = run("--no-wait");
        assert_eq!(code, Some(0), "{output}");
        let (code, output) = run("--timeout 1s");
        assert!(
            code == Some(4) && output.contains("not protected yet"),
            "{output}"
        );
        c.stop_daemon();
        let (code, output) = run("--timeout 1s");
        assert!(
            code == Some(6) && output.contains("cannot confirm"),
            "{output}"
        );

        c.start_daemon();
        fs::remove_file(ballast).expect("remove the large file");
        let is_complete = || (run("--timeout 5s").0 == Some(0)).then_some(());
        assert!(poll_until_some(REACTION_TIMEOUT * 2, is_complete).is_some());
        assert_eq!(c.module_state(), "SECOND");
    });
}
