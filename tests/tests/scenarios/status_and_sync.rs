//! `status` and `sync` find a running engine by its name, and work with both text and JSON output.

use crate::LIMIT;
use serde_json::Value;
use std::fs;
use tests::engine::understudy_command;
use tests::lab::run_scenario;
use tests::pair::Pair;

#[test]
fn status_and_sync_commands_find_engine_by_name() {
    run_scenario("status", LIMIT, |lab| {
        let mut pair = Pair::start_in_sync(lab);
        fs::write(pair.mount_path().join("file"), "content").expect("write");
        for (host, state) in [(&pair.a, "PRIM"), (&pair.b, "SECOND")] {
            let output = understudy_command(host)
                .args(["status", "pair", "--json"])
                .output()
                .expect("run");
            assert!(
                output.status.success(),
                "{}",
                String::from_utf8_lossy(&output.stderr)
            );
            let status: Value =
                serde_json::from_slice(&output.stdout).expect("status --json is JSON");
            assert_eq!(status["schema"], 1, "{status}");
            let module = if status["modules"].is_array() {
                &status["modules"][0]
            } else {
                &status
            };
            assert_eq!(module["state"], state, "{status}");
            assert_eq!(module["data"], "uptodate", "{status}");
            assert_eq!(module["reason_code"], "in_sync", "{status}");
            let text_output = understudy_command(host)
                .args(["status"])
                .output()
                .expect("run");
            assert!(String::from_utf8_lossy(&text_output.stdout).contains(state));
        }
        // `sync` reports the number of nodes that were flushed, which excludes a disconnected
        // secondary.
        for nodes in [2, 1] {
            let output = understudy_command(&pair.a)
                .args(["sync", "pair", "--json"])
                .output()
                .expect("run");
            let response: Value =
                serde_json::from_slice(&output.stdout).expect("sync --json is JSON");
            assert!(
                response["synced"] == true && response["nodes"] == nodes,
                "{response}"
            );
            if nodes == 2 {
                pair.kill_secondary_and_wait_degraded();
            }
        }
        let output = understudy_command(&pair.a)
            .args(["sync", "pair"])
            .output()
            .expect("run");
        assert!(output.status.success());
        assert!(String::from_utf8_lossy(&output.stderr).contains("only this node was flushed"));
        pair.restart_secondary();
        let unknown = understudy_command(&pair.a)
            .args(["sync", "nobody"])
            .output()
            .expect("run");
        assert_eq!(unknown.status.code(), Some(6));
        assert_eq!(
            String::from_utf8_lossy(&unknown.stderr).lines().count(),
            1,
            "the error must be a single line"
        );
        pair.stop_and_compare();
    });
}
