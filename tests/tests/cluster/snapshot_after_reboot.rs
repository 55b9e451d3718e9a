//! A node reboots, and the primary is lost for good during the resync that follows. The operator
//! restores the pre-resync snapshot and promotes the node, as the manual describes.

use crate::LIMIT;
use serde_json::Value;
use std::fs;
use tests::cluster::site::SOON;
use tests::cluster::{MODULE, Setup, Site};
use tests::files::{copy_tree, pattern};
use tests::lab::scenario;
use tests::tree::{Ignore, differences};

const FILES: u8 = 16;
const SIZE: usize = 1 << 20;
const LABEL: &str = "crash-consistent";

#[derive(Clone, Copy, PartialEq)]
enum Outage {
    SecondaryReboots,
    SecondaryLosesPower,
    PrimaryLosesPower,
}

fn primary_is_lost_during_the_resync(name: &'static str, outage: Outage) {
    scenario(name, LIMIT, move |lab| {
        let setup = Setup {
            resync_max_rate: Some("1MiB/s"),
            ..Setup::default()
        };
        let mut site = Site::in_sync(lab, setup);
        let (survivor, lost) = match outage {
            Outage::PrimaryLosesPower => (0, 1),
            Outage::SecondaryReboots | Outage::SecondaryLosesPower => (1, 0),
        };
        let is_crash = outage != Outage::SecondaryReboots;
        let files = site.nodes[0].seen().join("files");
        fs::create_dir(&files).expect("mkdir");
        for n in 0..FILES {
            fs::write(files.join(n.to_string()), pattern(SIZE)).expect("write");
        }
        site.nodes[0].operate(["sync", MODULE]);

        if !is_crash {
            site.nodes[survivor].operate(["shutdown"]);
        }
        site.power_off(survivor);
        site.nodes[lost].wait_state("ALONE", SOON);
        let expected = lab.dir.join("expected");
        copy_tree(&site.nodes[survivor].bare().join("files"), &expected);
        let files = site.nodes[lost].seen().join("files");
        for n in 0..FILES {
            fs::write(files.join(n.to_string()), vec![n; SIZE]).expect("write");
        }

        site.power_on(survivor);
        site.nodes[survivor].wait("a resync has changed data", SOON, |shown| {
            let saved = shown["consistent"]["bytes"].as_u64();
            saved.is_some_and(|bytes| bytes > 1 << 20)
        });
        site.nodes[lost].wait("the primary shows the snapshot", SOON, |shown| {
            shown["peer_consistent"]["crash_consistent"] == is_crash
        });
        site.power_off(lost);
        let node = &site.nodes[survivor];
        node.wait("an unfinished copy", SOON, |shown| {
            shown["phase"] == "Waiting" && shown["data"] == "inconsistent"
        });
        let torn = differences(&expected, &node.bare().join("files"), &Ignore::default());
        assert!(!torn.is_empty(), "the resync changed nothing");

        let kept: Value =
            serde_json::from_str(&node.operate(["kept", MODULE, "--json"])).expect("JSON");
        assert_eq!(kept["consistent"][0]["state"], "kept");
        assert_eq!(kept["consistent"][0]["crash_consistent"], is_crash);
        let must_label = |text: &str| assert_eq!(text.contains(LABEL), is_crash, "{text}");
        must_label(&node.operate(["kept", MODULE]));
        must_label(&node.try_operate(["status", MODULE]).1);
        let (code, refusal) = node.try_operate(["promote", MODULE]);
        assert_eq!(code, Some(3), "{refusal}");
        assert!(refusal.contains("restore"), "{refusal}");
        must_label(&refusal);

        must_label(&node.operate(["kept", MODULE, "restore"]));
        node.wait("restored", SOON, |shown| {
            shown["data"] == "outdated" && shown["crash_consistent"] == is_crash
        });
        let (code, refusal) = node.try_operate(["promote", MODULE]);
        assert_eq!(code, Some(3), "{refusal}");
        assert!(refusal.contains("--accept outdated"), "{refusal}");
        must_label(&refusal);
        must_label(&node.operate(["promote", MODULE, "--accept", "outdated"]));
        node.wait_state("ALONE", SOON);

        let files = node.seen().join("files");
        assert_eq!(differences(&expected, &files, &Ignore::default()), [""; 0]);
        for n in 0..FILES {
            assert!(fs::read(files.join(n.to_string())).expect("read") == pattern(SIZE));
        }
        assert_eq!(node.shown()["crash_consistent"], false);
    });
}

#[test]
fn the_secondary_rebooted() {
    primary_is_lost_during_the_resync("c-snap-reboot", Outage::SecondaryReboots);
}

#[test]
fn the_secondary_lost_power() {
    primary_is_lost_during_the_resync("c-snap-cut", Outage::SecondaryLosesPower);
}

#[test]
fn the_previous_primary_lost_power() {
    primary_is_lost_during_the_resync("c-snap-primary", Outage::PrimaryLosesPower);
}
