//! A directory is added to a module: on both nodes, by mistake on only one,
//! or while the primary fails.

use crate::SCENARIO_TIMEOUT;
use crate::backup::{run, spawn, wait_until, with_witness};
use crate::operations::{add_gate, wait_until_no_operation};
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use tests::cluster::{MODULE, Node, REACTION_TIMEOUT, Setup, Site};
use tests::engine::poll_until_some;
use tests::files::copy_tree;
use tests::lab::{Lab, run_scenario};
use tests::tree::{Ignore, list_tree_differences};

/// The number of files in each of the first two directories.
const FILES: usize = 50;

fn module_file(node: &Node) -> PathBuf {
    let modules = node.host.dir.join("config/modules");
    modules.join(MODULE).join("module.toml")
}

/// Returns a stopped module with two directories, and a configuration for it that adds a third
/// directory. The third directory has a file on node 0, which was the primary.
fn create_stopped_module(lab: &Arc<Lab>) -> (Site, String) {
    let setup = Setup {
        directories: 3,
        application: "records",
        ..Setup::DEFAULT
    };
    let mut site = Site::create_without_starting(lab, setup);
    let config = fs::read_to_string(module_file(&site.nodes[0])).expect("read module.toml");
    let third = site.nodes[0].data[2].display().to_string();
    let table = format!("[[replicate]]\ndirectory = \"{third}\"\n");
    assert!(config.contains(&table), "{config}");
    for node in &site.nodes {
        fs::write(module_file(node), config.replace(&table, "")).expect("write module.toml");
    }
    site.perform_first_start();
    for dir in &site.nodes[0].mounted_dirs()[..2] {
        for n in 0..FILES {
            fs::write(dir.join(n.to_string()), "content").expect("write a file");
        }
    }
    site.stop_module_on_both_nodes();
    fs::write(site.nodes[0].backing_dirs()[2].join("added"), "added").expect("write a file");
    (site, config)
}

fn restart_daemon_with_config(node: &mut Node, config: &str) {
    node.stop_daemon();
    fs::write(module_file(node), config).expect("write module.toml");
    node.start_daemon();
}

fn start_module_on_both_nodes(site: &Site) {
    for node in &site.nodes {
        node.send_local_module_request("start");
    }
}

/// Returns the number of objects of each resync in an engine's log.
fn parse_resync_object_counts(log: &str) -> Vec<usize> {
    let parse = |line: &str| -> Option<usize> {
        let (_, fields) = line.split_once("resync done")?;
        let (_, count) = fields.split_once("objects=")?;
        count.split(' ').next()?.parse().ok()
    };
    log.lines().filter_map(parse).collect()
}

#[test]
fn added_directory_is_copied_while_the_others_resync_incrementally() {
    run_scenario("c-added", SCENARIO_TIMEOUT, |lab| {
        let (mut site, config) = create_stopped_module(lab);
        for node in &mut site.nodes {
            restart_daemon_with_config(node, &config);
        }
        let run = site.nodes[0].host.dir.join("run");
        let log = run.join(format!("{MODULE}.engine.log"));
        fs::write(&log, "").expect("empty the engine's log");
        start_module_on_both_nodes(&site);
        site.wait_in_sync_with_primary(0);

        let log = fs::read_to_string(&log).expect("read the engine's log");
        let counts = parse_resync_object_counts(&log);
        assert!(counts.len() >= 3, "{log}");
        assert!(counts.iter().all(|&count| count < FILES), "{log}");
        let added = fs::read_to_string(site.nodes[1].backing_dirs()[2].join("added"));
        assert_eq!(added.expect("the new directory is copied"), "added");
        site.stop_module_on_both_nodes();
        site.assert_trees_equal();
    });
}

#[test]
fn differing_directory_lists_are_refused_without_changing_data() {
    run_scenario("c-added-differ", SCENARIO_TIMEOUT, |lab| {
        let (mut site, config) = create_stopped_module(lab);
        let copy_path = |index: usize| lab.dir.join(format!("before-{index}"));
        for (index, dir) in site.nodes[1].backing_dirs().iter().enumerate() {
            copy_tree(dir, &copy_path(index));
        }
        restart_daemon_with_config(&mut site.nodes[0], &config);
        start_module_on_both_nodes(&site);

        let [a, b] = &site.nodes;
        a.wait_phase("Alone", REACTION_TIMEOUT);
        fs::write(a.mounted_dir().join("later"), "later").expect("write a file");
        let is_refused = || {
            let view = a.query_engine_view().ok()?;
            (view["reason_code"] == "directories_differ").then_some(())
        };
        assert!(
            poll_until_some(REACTION_TIMEOUT, is_refused).is_some(),
            "{:?}",
            a.query_engine_view()
        );
        b.send_local_module_request("stop");
        b.wait_state("STOP", REACTION_TIMEOUT);
        for (index, dir) in b.backing_dirs().iter().enumerate() {
            let found = list_tree_differences(&copy_path(index), dir, &Ignore::default());
            assert!(found.is_empty(), "{found:?}");
        }

        restart_daemon_with_config(&mut site.nodes[1], &config);
        site.nodes[1].send_local_module_request("start");
        site.wait_in_sync_with_primary(0);
        site.stop_module_on_both_nodes();
        site.assert_trees_equal();
        let dirs = site.nodes[1].backing_dirs();
        assert!(dirs[0].join("later").exists() && dirs[2].join("added").exists());
    });
}

/// Regression test: the secondary refused the directory as unrelated data.
#[test]
fn readded_directory_is_resynchronised_after_a_conflict_copy() {
    run_scenario("c-readded", SCENARIO_TIMEOUT, |lab| {
        let (mut site, with) = create_stopped_module(lab);
        let without = fs::read_to_string(module_file(&site.nodes[0])).expect("read module.toml");
        for config in [&with, &without, &with] {
            for node in &mut site.nodes {
                restart_daemon_with_config(node, config);
            }
            start_module_on_both_nodes(&site);
            site.wait_in_sync_with_primary(0);
            site.stop_module_on_both_nodes();
        }
        site.assert_trees_equal();
        let kept = site.nodes[1].backing_dirs()[2].join(".understudy/conflicts");
        let mut copies = fs::read_dir(kept)
            .expect("list the conflict copies")
            .flatten();
        assert!(copies.any(|copy| copy.path().join("tree/added").exists()));
    });
}

/// Starts a module with a witness and one directory. Returns the table of a second one, which has a
/// file of `size` bytes on the primary.
fn start_before_addition(lab: &Arc<Lab>, size: usize) -> (Site, String) {
    let setup = Setup {
        directories: 2,
        resync_max_rate: Some("512KiB/s"),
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
    add_gate(lab, &site);
    site.keep_config_at_boot();
    site.perform_first_start();
    fs::write(site.nodes[0].backing_dirs()[1].join("added"), vec![1; size]).expect("write a file");
    run(&site.nodes[0], "echo record > $DATA/file");
    (site, table)
}

/// Regression test: the secondary did not take over, or later served the new directory empty.
#[test]
fn secondary_takes_over_without_the_new_directory_before_the_commit() {
    for coordinator in 0..2 {
        run_scenario("c-added-lost", SCENARIO_TIMEOUT, move |lab| {
            let (mut site, table) = start_before_addition(lab, 1);
            site.nodes[coordinator].edit_module(|text| text + &table);
            let mut command = spawn(
                &site.nodes[coordinator],
                "touch gate; $U config apply --yes --timeout 10s",
            );
            wait_until(
                &site.nodes[1],
                "understudy log ledger --node b | grep 'stopping for a change'",
            );
            site.power_off(0);
            assert!(!command.wait().expect("wait for the command").success());
            let b = &site.nodes[1];
            run(b, "rm gate");
            b.wait_phase("Alone", 2 * REACTION_TIMEOUT);
            run(
                b,
                "grep record $DATA/file; ! grep -F $SECOND $CONFIG/modules/ledger/module.toml",
            );

            site.power_on(0);
            let [a, b] = &site.nodes;
            if coordinator == 0 {
                wait_until(
                    b,
                    "{ understudy status ledger || true; } | grep config_differs",
                );
                run(b, "understudy config apply --yes");
            }
            site.wait_in_sync_with_primary(1);
            wait_until_no_operation(a);
            a.edit_module(|text| text + &table);
            wait_until(
                a,
                "fails 2 'a is the secondary of ledger, and has files' understudy config \
                 apply --dry-run",
            );
            run(a, "mv $SECOND/added .");
            run(b, "mv added $SECOND");
            run(a, "understudy config apply --yes");
            site.wait_in_sync_with_primary(1);
            assert!(a.backing_dirs()[1].join("added").exists());
        });
    }
}

#[test]
fn secondary_waits_for_the_primary_after_the_commit() {
    run_scenario("c-added-committed", SCENARIO_TIMEOUT, |lab| {
        let (mut site, table) = start_before_addition(lab, 8 << 20);
        site.nodes[0].edit_module(|text| text + &table);
        let mut command = spawn(&site.nodes[0], "$U config apply --yes");
        wait_until(
            &site.nodes[1],
            "grep receiving $SECOND/.understudy/identity",
        );
        site.power_off(0);
        command.wait().expect("wait for the command");
        let b = &site.nodes[1];
        b.wait_state("WAIT", REACTION_TIMEOUT);
        wait_until(b, "fails 3 --accept understudy promote ledger --dry-run");
        run(b, "understudy conflicts ledger restore");
        wait_until(
            b,
            "fails 3 'has not received the primary' understudy promote ledger --accept outdated",
        );
        assert_eq!(b.application_pid(), None);

        site.power_on(0);
        site.wait_in_sync_with_primary(0);
        site.stop_module_on_both_nodes();
        site.assert_trees_equal();
    });
}
