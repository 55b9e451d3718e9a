//! Checks the interface that scripts rely on: exit codes, and exactly one line on stderr for a
//! failure, as text or as JSON.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Output};

fn run_understudy(run: &Path, args: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_understudy"));
    command
        .arg("--run")
        .arg(run)
        .args(args)
        .env_remove("RUST_LOG")
        .env("UNDERSTUDY_LOG", "off");
    command.output().expect("the binary runs")
}

fn assert_command_fails(run: &Path, args: &[&str], code: i32, expected: &str) {
    let output = run_understudy(run, args);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{args:?}: {stderr}");
    assert!(output.stdout.is_empty(), "{args:?}");
    assert_eq!(stderr.lines().count(), 1, "{args:?}: {stderr}");
    assert!(
        stderr.starts_with("understudy: ") && stderr.contains(expected),
        "{args:?}: {stderr}"
    );

    let output = run_understudy(run, &[args, &["--json"]].concat());
    assert_eq!(output.status.code(), Some(code), "{args:?}");
    assert!(output.stdout.is_empty(), "{args:?}");
    let error: serde_json::Value = serde_json::from_slice(&output.stderr).expect("one JSON object");
    let reason_code = match code {
        1 => "failed",
        2 => "usage",
        _ => "unreachable",
    };
    assert!(
        error["schema"] == 1
            && error["event"] == "error"
            && error["exit_code"] == code
            && error["reason_code"] == reason_code
            && error["message"]
                .as_str()
                .is_some_and(|text| text.contains(expected)),
        "{args:?}: {error}"
    );
}

#[test]
fn every_failure_prints_one_line_with_its_exit_code() {
    let tmp = tempfile::tempdir().expect("a directory");
    let run = tmp.path();
    let peer = ["--to", "127.0.0.1:1"];
    assert_command_fails(run, &[], 2, "no command");
    assert_command_fails(run, &["swap"], 2, "swap");
    for time in [
        "18446744073709551615s",
        "18446744073709551615s 1000000000ns",
    ] {
        assert_command_fails(run, &["swap", "db", "--timeout", time], 2, "one year");
    }
    assert_command_fails(run, &["mount", "/"], 2, "--to");
    assert_command_fails(
        run,
        &[&["mount", "/nowhere/at all", "--insecure"], &peer[..]].concat(),
        1,
        "/nowhere/at all",
    );
    assert_command_fails(
        run,
        &[&["mount", "/", "--key", "/nowhere/key"], &peer[..]].concat(),
        2,
        "keygen",
    );
    assert_command_fails(
        run,
        &[
            "receive",
            "/nowhere",
            "--listen",
            "127.0.0.1:1",
            "--insecure",
        ],
        1,
        "/nowhere",
    );
    assert_command_fails(run, &["man", "frobnicate"], 2, "frobnicate");
    assert_command_fails(
        run,
        &["status"],
        6,
        "no daemon or replica is running on this node",
    );
    assert_command_fails(run, &["status", "data"], 6, "data");
    assert_command_fails(run, &["sync", "data"], 6, "data");
}

#[test]
fn help_version_man_and_completions_succeed() {
    let tmp = tempfile::tempdir().expect("a directory");
    for args in [
        &["--help"][..],
        &["--version"],
        &["mount", "--help"],
        &["help", "receive"],
        &["completions", "bash"],
        &["completions", "zsh"],
        &["man"],
        &["man", "receive"],
    ] {
        let output = run_understudy(tmp.path(), args);
        assert_eq!(output.status.code(), Some(0), "{args:?}");
        assert!(
            !output.stdout.is_empty() && output.stderr.is_empty(),
            "{args:?}"
        );
    }
}

#[test]
fn a_key_file_is_private_and_never_overwritten() {
    let tmp = tempfile::tempdir().expect("a directory");
    let file = tmp.path().join("pair.key");
    let name = file.to_str().expect("plain");
    assert_eq!(
        run_understudy(tmp.path(), &["keygen", name]).status.code(),
        Some(0)
    );
    let before = std::fs::read(&file).expect("made");
    let mode = std::fs::metadata(&file).expect("made").permissions().mode();
    assert_eq!(mode & 0o7777, 0o600);
    assert_command_fails(tmp.path(), &["keygen", name], 1, name);
    assert_eq!(std::fs::read(&file).expect("still there"), before);
}

#[test]
fn config_check_lists_all_errors_and_prints_one_failure_line() {
    let tmp = tempfile::tempdir().expect("a directory");
    let dir = tmp.path().to_str().expect("a name");
    std::fs::write(
        tmp.path().join("cluster.toml"),
        "schema = 1\nnmae = \"c\"\n",
    )
    .expect("written");
    let output = run_understudy(tmp.path(), &["--config", dir, "config", "check"]);
    let (stdout, stderr) = (
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr),
    );
    assert_eq!(output.status.code(), Some(2));
    assert_eq!(stdout.lines().count(), 4, "{stdout}");
    assert!(
        stdout.contains("cluster.toml:2: nmae: unknown key; did you mean `name`?"),
        "{stdout}"
    );
    assert!(
        stderr.lines().count() == 1 && stderr.contains("(and 3 more)"),
        "{stderr}"
    );
    let output = run_understudy(tmp.path(), &["--config", dir, "--json", "config", "check"]);
    let json = String::from_utf8_lossy(&output.stdout);
    assert_eq!(output.status.code(), Some(2));
    assert!(
        json.starts_with('{') && json.contains("\"ok\":false") && json.contains("\"line\":2"),
        "{json}"
    );
}

#[test]
fn usage_error_of_the_monitoring_plugin_is_unknown() {
    let run = tempfile::tempdir().unwrap();
    let code = |args: &[&str]| run_understudy(run.path(), args).status.code();
    assert_eq!(code(&["status", "--check", "--warning", "5"]), Some(3));
    assert_eq!(code(&["status", "--warning", "5"]), Some(2));
}

/// Regression test: with `/*`, a pair was in sync although it replicated nothing.
#[test]
fn mount_refuses_misleading_exclude_patterns() {
    let run = tempfile::tempdir().unwrap();
    let data = tempfile::tempdir().unwrap();
    let dir = data.path().to_str().unwrap();
    for (pattern, expected) in [
        ("/*", "excludes either everything or nothing"),
        ("/**", "excludes either everything or nothing"),
        ("/cache/", "write \"/cache\""),
        (&format!("{dir}/cache"), "repeats the path of the directory"),
    ] {
        let mount = ["mount", dir, "--to", "127.0.0.1:1", "--insecure"];
        let args = [&mount[..], &["--exclude", pattern]].concat();
        assert_command_fails(run.path(), &args, 2, expected);
    }
    assert_eq!(std::fs::read_dir(dir).unwrap().count(), 0);
}

#[test]
fn months_are_not_taken_for_minutes() {
    let run = tempfile::tempdir().unwrap();
    let args = ["swap", "db", "--timeout", "5M"];
    assert_command_fails(run.path(), &args, 2, "the unit M is ambiguous");
}

/// Regression test: the application ran again after the removal, but silently without its jobs.
#[test]
fn release_names_the_jobs_that_stay_inactive() {
    let dir = tempfile::tempdir().unwrap();
    let state = dir.path().to_str().unwrap();
    let record = format!(r#"{{"schema":1,"jobs":["{state}/report","{state}/active"]}}"#);
    std::fs::write(dir.path().join("shop.jobs"), record).unwrap();
    std::fs::write(dir.path().join(".report.understudy"), "").unwrap();

    let args = ["--config", state, "--state", state, "release"];
    let output = run_understudy(dir.path(), &args);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stderr}");
    assert_eq!(stderr.lines().count(), 1, "{stderr}");
    assert!(stderr.ends_with(&format!(".report.understudy to {state}/report\n")));
}
