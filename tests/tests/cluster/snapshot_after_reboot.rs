//! A node reboots, and the primary is lost for good during the resync that follows. The operator
//! restores the pre-resync snapshot and promotes the node, as the manual describes.

use crate::SCENARIO_TIMEOUT;
use serde_json::Value;
use std::fs;
use tests::cluster::site::REACTION_TIMEOUT;
use tests::cluster::{MODULE, Setup, Site};
use tests::files::{copy_tree, patterned_bytes};
use tests::lab::run_scenario;
use tests::tree::{Ignore, list_tree_differences};

const FILES: u8 = 16;
const SIZE: usize = 1 << 20;
const LABEL: &str = "crash-consistent";

#[derive(Clone, Copy, PartialEq)]
enum Outage {
    SecondaryReboots,
    SecondaryLosesPower,
    PrimaryLosesPower,
}

fn assert_snapshot_restores_after_outage(name: &'static str, outage: Outage) {
    run_scenario(name, SCENARIO_TIMEOUT, move |lab| {
        let setup = Setup {
            resync_max_rate: Some("1MiB/s"),
            ..Setup::default()
        };
        let mut site = Site::start_in_sync(lab, setup);
        let (survivor, lost) = match outage {
            Outage::PrimaryLosesPower => (0, 1),
            Outage::SecondaryReboots | Outage::SecondaryLosesPower => (1, 0),
        };
        let is_crash = outage != Outage::SecondaryReboots;
        let files = site.nodes[0].mounted_dir().join("files");
        fs::create_dir(&files).expect("mkdir");
        for n in 0..FILES {
            fs::write(files.join(n.to_string()), patterned_bytes(SIZE)).expect("write");
        }
        site.nodes[0].run_cli(["sync", MODULE]);

        if !is_crash {
            site.nodes[survivor].run_cli(["shutdown"]);
        }
        site.power_off(survivor);
        site.nodes[lost].wait_state("ALONE", REACTION_TIMEOUT);
        let expected = lab.dir.join("expected");
        copy_tree(&site.nodes[survivor].backing_dir().join("files"), &expected);
        let files = site.nodes[lost].mounted_dir().join("files");
        for n in 0..FILES {
            fs::write(files.join(n.to_string()), vec![n; SIZE]).expect("write");
        }

        site.power_on(survivor);
        site.nodes[survivor].wait_for_status(
            "a resync has changed data",
            REACTION_TIMEOUT,
            |status| {
                let saved = status["snapshot"]["bytes"].as_u64();
                saved.is_some_and(|bytes| bytes > 1 << 20)
            },
        );
        site.nodes[lost].wait_for_status(
            "the primary shows the snapshot",
            REACTION_TIMEOUT,
            |status| status["peer_snapshot"]["crash_consistent"] == is_crash,
        );
        site.power_off(lost);
        let node = &site.nodes[survivor];
        node.wait_for_status(
            "waiting with inconsistent data",
            REACTION_TIMEOUT,
            |status| status["phase"] == "Waiting" && status["data"] == "inconsistent",
        );
        let torn = list_tree_differences(
            &expected,
            &node.backing_dir().join("files"),
            &Ignore::default(),
        );
        assert!(!torn.is_empty(), "the resync changed nothing");

        let kept: Value =
            serde_json::from_str(&node.run_cli(["conflicts", MODULE, "--json"])).expect("JSON");
        assert_eq!(kept["snapshot"][0]["state"], "available");
        assert_eq!(kept["snapshot"][0]["crash_consistent"], is_crash);
        let assert_label = |text: &str| assert_eq!(text.contains(LABEL), is_crash, "{text}");
        assert_label(&node.run_cli(["conflicts", MODULE]));
        assert_label(&node.try_run_cli(["status", MODULE]).1);
        let (code, refusal) = node.try_run_cli(["promote", MODULE]);
        assert_eq!(code, Some(3), "{refusal}");
        assert!(refusal.contains("restore"), "{refusal}");
        assert_label(&refusal);

        assert_label(&node.run_cli(["conflicts", MODULE, "restore"]));
        node.wait_for_status("restored", REACTION_TIMEOUT, |status| {
            status["data"] == "outdated" && status["crash_consistent"] == is_crash
        });
        let (code, refusal) = node.try_run_cli(["promote", MODULE]);
        assert_eq!(code, Some(3), "{refusal}");
        assert!(refusal.contains("--accept outdated"), "{refusal}");
        assert_label(&refusal);
        assert_label(&node.run_cli(["promote", MODULE, "--accept", "outdated"]));
        node.wait_state("ALONE", REACTION_TIMEOUT);

        let files = node.mounted_dir().join("files");
        assert_eq!(
            list_tree_differences(&expected, &files, &Ignore::default()),
            [""; 0]
        );
        for n in 0..FILES {
            assert!(fs::read(files.join(n.to_string())).expect("read") == patterned_bytes(SIZE));
        }
        assert_eq!(node.module_status()["crash_consistent"], false);
    });
}

#[test]
fn snapshot_restores_after_secondary_reboot() {
    assert_snapshot_restores_after_outage("c-snap-reboot", Outage::SecondaryReboots);
}

#[test]
fn snapshot_restores_after_secondary_power_cut() {
    assert_snapshot_restores_after_outage("c-snap-cut", Outage::SecondaryLosesPower);
}

#[test]
fn snapshot_restores_after_primary_power_cut() {
    assert_snapshot_restores_after_outage("c-snap-primary", Outage::PrimaryLosesPower);
}
