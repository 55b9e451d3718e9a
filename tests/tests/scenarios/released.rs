//! Somebody does without us again: directories are plain ones, with every file in them and nothing of ours; and what he could miss
//! later is refused first.

use std::fs;
use std::path::Path;
use std::process::Output;
use std::time::Duration;
use tests::engine::command;
use tests::files::varied_tree;
use tests::hosts::Host;
use tests::lab::scenario;
use tests::pair::Pair;
use tests::tree::{Ignore, differences};

const LIMIT: Duration = Duration::from_secs(120);

fn release(host: &Host, words: &[&str]) -> Output {
    command(host)
        .arg("release")
        .args(words)
        .output()
        .expect("run nsenter")
}

#[track_caller]
fn refused(output: &Output, why: &str) {
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.code() == Some(3) && said.contains(why),
        "{:?}: {said}",
        output.status
    );
}

fn released(host: &Host, words: &[&str], root: &Path, says: &str) {
    let output = release(host, words);
    let said = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success() && said.contains(says),
        "{said}{}",
        String::from_utf8_lossy(&output.stderr)
    );
    assert!(!root.join(".understudy").exists());
    fs::write(root.join("written without us"), "x").expect("it can be written to");
    assert!(
        release(host, &[]).stdout.is_empty(),
        "there is nothing more to release"
    );
}

#[test]
fn a_released_directory_is_a_plain_one() {
    scenario("released", LIMIT, |lab| {
        let mut pair = Pair::in_sync(lab);
        varied_tree(&pair.mounted());
        pair.sync();
        refused(&release(&pair.a, &["--dry-run"]), "pair runs here");
        refused(&release(&pair.b, &[]), "pair runs here");
        pair.secondary.take().expect("it runs").stop();
        pair.primary().wait_state("ALONE", "uptodate");
        let (a, b) = (pair.a.view(&pair.dir_a), pair.b.view(&pair.dir_b));
        let kept = b.join(".understudy/kept/old");
        fs::create_dir_all(&kept).expect("mkdir");
        fs::write(kept.join("manifest.json"), "{}").expect("write");
        refused(&release(&pair.b, &[]), "--accept kept");
        // It advised a command that released every module of the node.
        refused(
            &release(&pair.b, &["pair"]),
            "`understudy release pair --accept kept`",
        );
        assert!(kept.exists());
        released(&pair.b, &["pair", "--accept", "kept"], &b, "older");
        pair.primary.take().expect("it runs").stop();
        released(&pair.a, &[], &a, "plain");
        let found = differences(&a, &b, &Ignore::default());
        assert!(found.iter().all(|line| line.contains("mtime")), "{found:?}");
    });
}
