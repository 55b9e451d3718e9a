//! `verify --repair --source` in a cluster, while clients write.

use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use serde_json::{Value, json};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use tests::cluster::site::REACTION_TIMEOUT;
use tests::cluster::{MODULE, Node, Setup, Site};
use tests::engine::poll_until_some;
use tests::fault_injection::check::AckMode;
use tests::fault_injection::rig::Rig;
use tests::files::{corrupt_file_preserving_mtime, patterned_bytes};
use tests::lab::run_scenario;

const SIZE: usize = 200_000;

/// Runs `verify --json` on a node, and returns its exit code and its result.
fn run_verify(site: &Site, node: usize, options: &[&str]) -> (Option<i32>, Value) {
    let (code, text) =
        site.nodes[node].try_run_cli([&["verify", MODULE, "--json"], options].concat());
    let result = serde_json::from_str(text.lines().next().unwrap_or_default());
    (code, result.unwrap_or_else(|_| panic!("{text}")))
}

/// Returns the versions of the file `name` in the conflict copies that `conflicts` lists on `node`.
fn read_file_versions_in_conflict_copies(site: &Site, node: usize, name: &str) -> Vec<Vec<u8>> {
    let listed = site.nodes[0].run_cli(["conflicts", MODULE, "--json"]);
    let listed: Value = serde_json::from_str(&listed).expect("JSON");
    let node = &site.nodes[node];
    let mut versions = Vec::new();
    for copy in listed["conflict_copies"].as_array().expect("a list") {
        let tree = Path::new(".understudy/conflicts").join(copy["id"].as_str().expect("an ID"));
        let read = |dir: &Path| fs::read(dir.join(&tree).join("tree").join(name)).ok();
        if copy["node"] == node.name {
            versions.extend(node.backing_dirs().iter().filter_map(|dir| read(dir)));
        }
    }
    versions
}

#[test]
fn repair_from_secondary_switches_over_without_data_loss() {
    run_scenario("c-repair-source", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, Setup::default());
        fs::write(
            site.nodes[0].mounted_dir().join("victim"),
            patterned_bytes(SIZE),
        )
        .expect("write");
        site.nodes[0].run_cli(["sync", MODULE]);
        let corrupted =
            corrupt_file_preserving_mtime(&site.nodes[0].backing_dir().join("victim"), 70_000);
        let (clients, watch) = (
            site.start_clients("c-repair-source"),
            site.start_vip_monitor(),
        );
        clients.wait_for_acks_from("a", 100, WORK_TIMEOUT);

        let (code, text) = site.nodes[1].try_run_cli(["verify", MODULE]);
        assert_eq!(code, Some(5), "{text}");
        assert!(text.contains("--repair --source b"), "{text}");
        site.nodes[1].wait_for_status("aware of the difference", REACTION_TIMEOUT, |status| {
            status["summary"]["code"] == "copies_differ"
        });
        let (code, text) = site.nodes[1].try_run_cli(["status", "--check"]);
        assert!(code == Some(1) && text.contains("differ"), "{text}");
        let unknown = ["verify", MODULE, "--repair", "--source", "c"];
        assert_eq!(site.nodes[0].try_run_cli(unknown).0, Some(2));
        let (code, result) = run_verify(&site, 0, &["--repair", "--source", "b", "--dry-run"]);
        assert_eq!(
            (code, result["swap"].as_bool()),
            (Some(5), Some(true)),
            "{result}"
        );
        assert_eq!(site.nodes[0].module_state(), "PRIM");
        assert!(read_file_versions_in_conflict_copies(&site, 0, "victim").is_empty());

        let (code, result) = run_verify(&site, 0, &["--repair", "--source", "b"]);
        assert_eq!(
            (code, result["remaining_count"].as_u64()),
            (Some(5), Some(0)),
            "{result}"
        );
        assert_eq!(result["conflict_copies"][0]["node"], "a", "{result}");
        site.wait_in_sync_with_primary(1);
        for dir in [site.nodes[1].mounted_dir(), site.nodes[0].backing_dir()] {
            assert!(fs::read(dir.join("victim")).expect("read") == patterned_bytes(SIZE));
        }
        assert!(read_file_versions_in_conflict_copies(&site, 0, "victim").contains(&corrupted));

        // If both replicas are already equal, the repair performs no switchover.
        assert_eq!(
            run_verify(&site, 1, &["--repair", "--source", "a"]).0,
            Some(0)
        );
        assert_eq!(site.nodes[1].module_state(), "PRIM");
        clients.wait_for_acks_from("b", 100, WORK_TIMEOUT);
        site.stop_and_assert_no_data_loss(1, clients, Some(watch));
    });
}

/// Regression test: after a failover to the damaged copy, the resync overwrote the only good block.
#[test]
fn good_block_survives_a_failover_to_the_damaged_copy() {
    run_scenario("c-differ-failover", SCENARIO_TIMEOUT, |lab| {
        let mut rig = Rig::start(lab, AckMode::Fsync, 1, true);
        rig.site.wait_in_sync_with_primary(0);
        let mut good = patterned_bytes(SIZE);
        let victim = rig.site.nodes[0].mounted_dir().join("victim");
        fs::write(&victim, &good).expect("write");
        rig.site.nodes[0].run_cli(["sync", MODULE]);
        corrupt_file_preserving_mtime(&rig.replica_paths(1)[0].join("victim"), 70_000);
        assert_eq!(run_verify(&rig.site, 0, &[]).0, Some(5));

        good[100] ^= 1;
        let file = File::options().write(true).open(victim).expect("open");
        file.write_all_at(&good[100..101], 100).expect("write");
        file.sync_all().expect("flush");
        drop(file);
        rig.cut_power(&[0]);
        rig.site.nodes[1].wait_phase("Alone", REACTION_TIMEOUT);
        rig.boot(0);
        rig.site.wait_in_sync_with_primary(1);

        let listed = rig.site.nodes[0].run_cli(["conflicts", MODULE, "--json"]);
        let listed: Value = serde_json::from_str(&listed).expect("JSON");
        let id = listed["conflict_copies"][0]["id"].as_str();
        let id = id.expect("a conflict copy");
        let copy = rig.replica_paths(0)[0]
            .join(".understudy/conflicts")
            .join(id);
        assert!(fs::read(copy.join("tree/victim")).expect("read") == good);

        // Both copies have the damaged block now, so only the conflict copy is evidence of it.
        assert_eq!(run_verify(&rig.site, 1, &[]).0, Some(0));
        for node in &rig.site.nodes {
            node.wait_for_status("the conflict copy", REACTION_TIMEOUT, |status| {
                status["summary"]["code"] == "conflict_copies"
            });
            assert_eq!(node.try_run_cli(["status", "--check"]).0, Some(1));
        }
    });
}

/// The test's files were written recently and are still marked dirty, so any restart of the
/// replication session overwrites them on the secondary. The repair of the small directory must
/// not restart the session before the large one has been compared and the secondary's version
/// saved as a conflict copy.
#[test]
fn repair_saves_conflict_copies_of_all_directories_before_overwriting() {
    run_scenario("c-repair-dirs", SCENARIO_TIMEOUT, |lab| {
        let setup = Setup {
            directories: 2,
            ..Setup::DEFAULT
        };
        let site = Site::start_in_sync(lab, setup);
        let files = [("small", SIZE), ("large", 8 << 20)];
        let primary = &site.nodes[0];
        for (dir, (name, size)) in primary.mounted_dirs().iter().zip(files) {
            fs::write(dir.join(name), patterned_bytes(size)).expect("write");
        }
        primary.run_cli(["sync", MODULE]);
        for (dir, (name, size)) in primary.backing_dirs().iter().zip(files) {
            corrupt_file_preserving_mtime(&dir.join(name), size - 10);
        }

        let (_, output) = primary.try_run_cli(["verify", MODULE]);
        for expected in ["data:/small: differs", "second:/large: differs"] {
            assert!(output.contains(expected), "{output}");
        }

        let (code, result) = run_verify(&site, 1, &["--repair", "--max-rate", "16MiB/s"]);
        assert_eq!(
            (code, result["remaining_count"].as_u64()),
            (Some(5), Some(0)),
            "{result}"
        );
        assert_eq!(result["source"], "a");
        for (index, name) in ["data", "second"].into_iter().enumerate() {
            assert_eq!(
                result["conflict_copies"][index]["directory"], name,
                "{result}"
            );
        }
        for (name, size) in files {
            assert!(
                read_file_versions_in_conflict_copies(&site, 1, name) == [patterned_bytes(size)],
                "{name}"
            );
        }
        site.wait_in_sync_with_primary(0);
        let output = site.nodes[1].run_cli(["resync", MODULE, "--full"]);
        assert!(
            output.contains("is complete; both nodes are in sync"),
            "{output}"
        );
        site.wait_in_sync_with_primary(0);
        site.stop_module_on_both_nodes();
        site.assert_trees_equal();
    });
}

/// Failback must not interrupt a repair that switched over to use the other node as its source.
/// Here, the comparison after that switchover takes longer than the `settle` time after which
/// failback would start.
#[test]
fn failback_waits_until_repair_from_the_other_node_completes() {
    run_scenario("c-repair-failback", SCENARIO_TIMEOUT, |lab| {
        let setup = Setup {
            failback: true,
            times: "settle = \"3s\"",
            ..Setup::DEFAULT
        };
        let site = Site::start_in_sync(lab, setup);
        let content = patterned_bytes(6 << 20);
        fs::write(site.nodes[0].mounted_dir().join("victim"), &content).expect("write");
        site.nodes[0].run_cli(["sync", MODULE]);
        corrupt_file_preserving_mtime(&site.nodes[0].backing_dir().join("victim"), 70_000);

        let options = ["--repair", "--source", "b", "--max-rate", "1MiB/s"];
        let (code, result) = run_verify(&site, 0, &options);
        assert_eq!(
            (code, result["remaining_count"].as_u64()),
            (Some(5), Some(0)),
            "{result}"
        );
        site.wait_in_sync_with_primary(0);
        assert!(
            site.nodes[1]
                .logged_reason_codes()
                .contains(&"failback".to_owned())
        );
        assert!(fs::read(site.nodes[0].mounted_dir().join("victim")).expect("read") == content);
    });
}

#[test]
fn automatic_verify_is_cancelled_by_the_operator_and_by_a_switchover() {
    run_scenario("c-verify-auto", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, Setup::default());
        let primary = &site.nodes[0];
        let file = primary.mounted_dir().join("large");
        fs::write(file, patterned_bytes(32 << 20)).expect("write");
        let start_endless_verify = || {
            let args = json!({"automatic": true, "max_rate": 1000});
            let request = json!({"module": MODULE, "verb": "verify", "args": args});
            primary.send_daemon_request("engine", &request)
        };
        start_endless_verify().expect("the first verify starts");
        start_endless_verify().expect_err("an automatic verify replaces none");
        assert_eq!(run_verify(&site, 1, &[]).0, Some(0));
        start_endless_verify().expect("the next verify starts");
        site.nodes[1].wait_for_status("aware of the verify", REACTION_TIMEOUT, |status| {
            status["nodes"][0]["verify"]["running"] == true
        });
        primary.run_cli(["swap", MODULE]);
        site.wait_in_sync_with_primary(1);
    });
}

/// Regression test: the status was OK again when the verify was stopped.
#[test]
fn differences_of_an_interrupted_verify_survive_a_switchover() {
    run_scenario("c-verify-stopped", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, Setup::default());
        let [a, b] = &site.nodes;
        // The damaged file and the large one must be compared in different batches.
        for number in 0..2000 {
            fs::write(a.mounted_dir().join(number.to_string()), "data").expect("write");
        }
        fs::write(a.mounted_dir().join("large"), patterned_bytes(32 << 20)).expect("write");
        a.run_cli(["sync", MODULE]);
        corrupt_file_preserving_mtime(&b.backing_dir().join("0"), 1);
        a.run_cli(["verify", MODULE, "--no-wait", "--max-rate", "10KiB/s"]);
        poll_until_some(WORK_TIMEOUT, || {
            let request = json!({"module": MODULE, "verb": "verify-poll", "args": {}});
            let status = a.send_daemon_request("engine", &request).expect("a status");
            (!status.to_string().contains("\"difference_count\":0")).then_some(())
        })
        .expect("the verify finds the difference");
        a.run_cli(["verify", MODULE, "--stop"]);
        let wait_for_warning = |node: &Node| {
            node.wait_for_status("aware of the difference", REACTION_TIMEOUT, |status| {
                status["summary"]["code"] == "copies_differ"
            })
        };
        wait_for_warning(b);
        a.run_cli(["swap", MODULE]);
        site.wait_in_sync_with_primary(1);
        wait_for_warning(a);
    });
}
