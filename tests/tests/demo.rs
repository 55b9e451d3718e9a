//! Runs the README's first command, with fewer files and the timeouts for a busy machine.

use serde_json::Value;
use std::process::Command;
use std::time::Duration;
use tests::lab::{run_scenario, understudy_binary};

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

/// Runs the demo (`$2`) on an overlay in `$1`. Without `mkfs.ext4`, its nodes get no disks.
const RUN_ON_OVERLAY: &str = r#"cd "$1"
mkdir bin lower upper work merged
mount -t overlay -o lowerdir=lower,upperdir=upper,workdir=work,nfs_export=off overlay merged
ln -s /bin/false bin/mkfs.ext4
PATH=$1/bin:$PATH TMPDIR=$1/merged "$2" demo --files 10 --profile virtual
"#;

/// Regression test: in Docker, the demo waited three minutes for an engine that could not start.
#[test]
fn demo_stops_with_a_next_step_on_overlayfs() {
    run_scenario("demo-overlay", Duration::from_secs(120), |lab| {
        let host = lab.start_host("container");
        let output = host
            .command("sh")
            .args(["-ec", RUN_ON_OVERLAY, "sh"])
            .args([host.dir.as_path(), understudy_binary()])
            .output()
            .expect("run the demo");
        let errors = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{errors}");
        for part in ["cannot replicate", "set TMPDIR", "--volume /var/tmp"] {
            assert!(errors.contains(part), "{errors}");
        }
        let left = std::fs::read_dir(host.dir.join("upper")).expect("list the overlay");
        assert_eq!(left.count(), 0, "the work directory was not removed");
    });
}
