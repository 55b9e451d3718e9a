//! The primary's host is lost permanently during a resync. The remaining node is inconsistent, so
//! an operator restores its pre-resync snapshot and promotes it.

use crate::SCENARIO_TIMEOUT;
use serde_json::json;
use std::fs;
use std::path::Path;
use tests::cluster::site::REACTION_TIMEOUT;
use tests::cluster::{MODULE, Setup, Site};
use tests::files::{copy_tree, patterned_bytes};
use tests::lab::run_scenario;
use tests::tree::{Ignore, list_tree_differences};

const FILES: usize = 16;
const SIZE: usize = 1 << 20;

fn assert_trees_equal(left: &Path, right: &Path) {
    let found = list_tree_differences(left, right, &Ignore::default());
    assert!(
        found.is_empty(),
        "the tree differs from the snapshot:\n{}",
        found.join("\n")
    );
}

#[test]
fn restored_pre_resync_snapshot_can_be_promoted() {
    run_scenario("c-put-back", SCENARIO_TIMEOUT, |lab| {
        let setup = Setup {
            resync_max_rate: Some("1MiB/s"),
            ..Setup::default()
        };
        let mut site = Site::start_in_sync(lab, setup);
        let mine = site.nodes[0].mounted_dir().join("mine");
        fs::create_dir(&mine).expect("mkdir");
        for n in 0..FILES {
            fs::write(mine.join(format!("file {n}")), patterned_bytes(SIZE)).expect("write");
        }
        site.nodes[1].send_local_module_request("stop");
        site.nodes[1].wait_state("STOP", REACTION_TIMEOUT);
        site.nodes[0].wait_state("ALONE", REACTION_TIMEOUT);
        for n in 0..FILES {
            fs::write(mine.join(format!("file {n}")), vec![n as u8; SIZE]).expect("write");
            fs::rename(
                mine.join(format!("file {n}")),
                mine.join(format!("renamed {n}")),
            )
            .expect("rename");
        }
        let before = lab.dir.join("before");
        copy_tree(&site.nodes[1].backing_dir(), &before);
        site.nodes[1].send_local_module_request("start");
        site.nodes[1].wait_for_status("in the middle of a resync", REACTION_TIMEOUT, |status| {
            status["snapshot"]["bytes"]
                .as_u64()
                .is_some_and(|bytes| bytes > 2 << 20)
        });
        site.power_off(0);
        let b = &site.nodes[1];
        b.wait_for_status(
            "waiting with inconsistent data",
            REACTION_TIMEOUT,
            |status| status["phase"] == "Waiting" && status["data"] == "inconsistent",
        );
        assert_eq!(
            b.module_status()["snapshot"]["state"],
            "available",
            "{:#}",
            b.module_status()
        );
        b.send_daemon_request("restore-snapshot", &json!({ "module": MODULE }))
            .expect("the snapshot can be restored");
        b.wait_for_status("outdated", REACTION_TIMEOUT, |status| {
            status["data"] == "outdated" && status["snapshot"].is_null()
        });
        assert_trees_equal(&before, &b.backing_dir());
        // The restored node is outdated, so it is not promoted without `--accept`.
        assert_eq!(b.module_status()["phase"], "Waiting");
        b.send_module_request("promote", json!({ "node": "b", "accept": "outdated" }));
        b.wait_state("ALONE", REACTION_TIMEOUT);
        assert_trees_equal(&before.join("mine"), &b.mounted_dir().join("mine"));
        b.send_local_module_request("stop");
        b.wait_state("STOP", REACTION_TIMEOUT);
    });
}
