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
        "groups of root = root",
        "groups of missing = \n",
        "/settings = ",
        "/bin/cat = cat ",
    ] {
        assert!(first.contains(text), "{first}");
    }
    assert_eq!(report("one"), first);
    assert_ne!(report("two"), first);
    assert_eq!(report("added # understudy\none"), first);
}

#[test]
fn drift_covers_links_and_all_files_but_no_local_or_replicated_paths() {
    testbed::require_root();
    let lab = Lab::new("audit-tree");
    let at = |name: &str| lab.dir.join("etc").join(name);
    fs::create_dir_all(at("replicated")).expect("create");
    for number in 0..160 {
        fs::write(at(&format!("file-{number:03}")), "").expect("write");
    }
    let report = || {
        let output = Command::new(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../modules/shared/audit"
        ))
        .env("DRIFT_FILES", lab.dir.join("etc"))
        .env("UNDERSTUDY_DIRECTORIES", at("replicated"))
        .env("UNDERSTUDY_SERVING", "1")
        .env("UNDERSTUDY_LOCAL_PATHS", at("file-000"))
        .output();
        output.expect("run audit").stdout
    };
    let first = report();
    for name in ["file-000", "replicated/data"] {
        fs::write(at(name), "changed").expect("write");
    }
    assert_eq!(report(), first);
    fs::write(at("file-159"), "changed").expect("write");
    let second = report();
    assert_ne!(second, first);
    std::os::unix::fs::symlink("file-001", at("enabled")).expect("link");
    assert_ne!(report(), second);
    fs::write(at("condition unreplicated_data forged"), "").expect("write");
    let text = String::from_utf8(report()).expect("UTF-8");
    assert!(text.contains("forged") && !text.contains("condition "));
    for number in 0..1000 {
        fs::write(at(&format!("more-{number}")), "").expect("write");
    }
    let text = String::from_utf8(report()).expect("UTF-8");
    assert!(text.contains("condition status_unknown only the first"));
}
