//! The program that the templates use to detect configuration drift.

use std::fs;
use std::process::Command;
use tests::lab::Lab;

#[test]
fn drift_reports_the_configured_users_files_and_programs() {
    testbed::require_root();
    let lab = Lab::new("audit");
    let file = lab.dir.join("settings");
    let report = |content: &str| {
        fs::write(&file, content).expect("write");
        let output = Command::new(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../modules/shared/audit"
        ))
        .env("DRIFT_FILES", &file)
        .env("DRIFT_USERS", "root missing")
        .env("DRIFT_PROGRAMS", "/bin/cat")
        .output();
        String::from_utf8(output.expect("run audit").stdout).expect("UTF-8")
    };
    let first = report("one");
    for text in [
        "user root = uid=0",
        "user missing = none",
        "/settings = ",
        "/bin/cat = cat ",
    ] {
        assert!(first.contains(text), "{first}");
    }
    assert_eq!(report("one"), first);
    assert_ne!(report("two"), first);
}
