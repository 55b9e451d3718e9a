//! `understudy release` turns replicas back into plain directories, with all files and no
//! Understudy metadata. If that would lose something the operator may need, it is refused until
//! confirmed.

use std::fs;
use std::path::Path;
use std::process::Output;
use std::time::Duration;
use tests::engine::understudy_command;
use tests::files::create_varied_tree;
use tests::hosts::Host;
use tests::lab::run_scenario;
use tests::pair::Pair;
use tests::tree::{Ignore, list_tree_differences};

const LIMIT: Duration = Duration::from_secs(120);

fn run_release_command(host: &Host, arguments: &[&str]) -> Output {
    understudy_command(host)
        .arg("release")
        .args(arguments)
        .output()
        .expect("run nsenter")
}

#[track_caller]
fn assert_refused(output: &Output, expected: &str) {
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.code() == Some(3) && text.contains(expected),
        "{:?}: {text}",
        output.status
    );
}

fn assert_release_command_succeeds(host: &Host, arguments: &[&str], root: &Path, expected: &str) {
    let output = run_release_command(host, arguments);
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success() && text.contains(expected),
        "{text}{}",
        String::from_utf8_lossy(&output.stderr)
    );
    assert!(!root.join(".understudy").exists());
    fs::write(root.join("written without us"), "x").expect("the directory is writable");
    assert!(
        run_release_command(host, &[]).stdout.is_empty(),
        "nothing must remain to be released"
    );
}

#[test]
fn release_command_removes_replication_metadata_and_keeps_files() {
    run_scenario("released", LIMIT, |lab| {
        let mut pair = Pair::start_in_sync(lab);
        create_varied_tree(&pair.mount_path());
        pair.flush_both_nodes();
        assert_refused(
            &run_release_command(&pair.a, &["--dry-run"]),
            "pair is running on this node",
        );
        assert_refused(
            &run_release_command(&pair.b, &[]),
            "pair is running on this node",
        );
        pair.secondary.take().expect("the engine is running").stop();
        pair.primary().wait_state("ALONE", "uptodate");
        let (a, b) = (
            pair.a.path_from_test_process(&pair.dir_a),
            pair.b.path_from_test_process(&pair.dir_b),
        );
        // Regression test: conflict copies that were set aside after `chown -R` were deleted.
        fs::create_dir(b.join(".understudy/conflicts.0123")).expect("mkdir");
        assert_refused(&run_release_command(&pair.b, &[]), "--accept conflicts");
        fs::remove_dir(b.join(".understudy/conflicts.0123")).expect("rmdir");
        let kept = b.join(".understudy/conflicts/old");
        fs::create_dir_all(&kept).expect("mkdir");
        fs::write(kept.join("manifest.json"), "{}").expect("write");
        assert_refused(&run_release_command(&pair.b, &[]), "--accept conflicts");
        // Regression test: the hint suggested a command that released every module on the node.
        assert_refused(
            &run_release_command(&pair.b, &["pair"]),
            "`understudy release pair --accept conflicts`",
        );
        assert!(kept.exists());
        assert_release_command_succeeds(&pair.b, &["pair", "--accept", "conflicts"], &b, "older");
        pair.primary.take().expect("the engine is running").stop();
        assert_release_command_succeeds(&pair.a, &[], &a, "plain");
        let found = list_tree_differences(&a, &b, &Ignore::default());
        assert!(found.iter().all(|line| line.contains("mtime")), "{found:?}");
    });
}

#[test]
fn replica_with_an_unknown_schema_is_refused_and_not_modified() {
    run_scenario("old-format", LIMIT, |lab| {
        let mut pair = Pair::start_in_sync(lab);
        pair.secondary.take().expect("the engine is running").stop();
        let root = pair.b.path_from_test_process(&pair.dir_b);
        let line = "{\"schema\":3}\n";
        let checksum = blake3::hash(line.as_bytes()).to_hex();
        let identity = format!("{line}{{\"blake3\":\"{checksum}\"}}\n");
        fs::write(root.join(".understudy/identity"), identity).expect("write");
        let dir = pair.dir_b.to_str().expect("the path is UTF-8");
        let list_files = || {
            pair.b
                .run(["find", dir, "-type", "f", "-printf", "%p %s %T@\\n"])
        };
        let before = list_files();

        let receive = ["receive", dir, "--listen", "127.0.0.1:1", "--insecure"];
        for arguments in [&receive[..], &["release"]] {
            let output = understudy_command(&pair.b).args(arguments).output();
            assert_refused(
                &output.expect("run nsenter"),
                "has schema 3, but this version supports",
            );
        }
        assert_eq!(list_files(), before);
    });
}
