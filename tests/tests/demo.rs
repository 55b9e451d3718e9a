//! Runs the README's first command, with fewer files and the timeouts for a busy machine.

use serde_json::Value;
use std::process::Command;
use tests::lab::understudy_binary;

const DEMO: testbed::SlowSuite = testbed::SlowSuite {
    name: "the demo",
    files: &[],
};

#[test]
fn demo_loses_no_acknowledged_write() {
    if !DEMO.should_run() {
        return;
    }
    testbed::require_root();
    let output = Command::new(understudy_binary())
        .args("demo --files 1000 --seconds 1 --profile virtual --json".split(' '))
        .output()
        .expect("run the demo");
    let text = String::from_utf8_lossy(&output.stdout);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{text}{errors}");
    let report: Value = serde_json::from_str(&text).expect("the output is one JSON object");
    for check in ["after_loss", "result"] {
        assert!(report[check]["acknowledged"].as_u64() > Some(0), "{text}");
        assert_eq!(report[check]["lost"], 0, "{text}");
    }
    assert_eq!(report["compared"]["equal"], true, "{text}");
}
