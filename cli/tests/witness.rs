//! Tests the witness process: it prints `ready`, exits with 0 on SIGTERM, and rejects invalid
//! arguments.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};

fn build_witness_command(home: &Path, extra: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_understudy"));
    command
        .args(["witness", "--listen", "127.0.0.1:0", "--keys"])
        .arg(home.join("keys"));
    command
        .arg("--state")
        .arg(home.join("state"))
        .args(extra)
        .stderr(Stdio::piped())
        .stdout(Stdio::piped());
    command
}

fn read_first_stdout_line(child: &mut Child) -> String {
    let mut line = String::new();
    BufReader::new(child.stdout.as_mut().expect("a pipe"))
        .read_line(&mut line)
        .expect("a line");
    line
}

#[test]
fn witness_starts_stops_and_keeps_one_state_file_per_cluster_key() {
    let home = tempfile::tempdir().expect("a directory");
    std::fs::create_dir(home.path().join("keys")).expect("made");
    let key = home.path().join("keys/demo");
    let keygen = Command::new(env!("CARGO_BIN_EXE_understudy"))
        .arg("keygen")
        .arg(&key)
        .output()
        .expect("runs");
    assert!(keygen.status.success());
    for (extra, ready) in [(&[][..], "ready\n"), (&["--json"], "{")] {
        let mut child = build_witness_command(home.path(), extra)
            .spawn()
            .expect("runs");
        let line = read_first_stdout_line(&mut child);
        assert!(line.starts_with(ready) && line.contains("ready"), "{line}");
        let pid = rustix::process::Pid::from_child(&child);
        rustix::process::kill_process(pid, rustix::process::Signal::TERM).expect("sent");
        assert_eq!(child.wait().expect("ends").code(), Some(0));
    }
    let records = std::fs::read_dir(home.path().join("state/witness")).expect("there");
    let names: Vec<String> = records
        .map(|entry| {
            entry
                .expect("there")
                .file_name()
                .to_string_lossy()
                .into_owned()
        })
        .collect();
    assert_eq!(
        names.iter().filter(|name| name.ends_with(".json")).count(),
        1,
        "{names:?}"
    );
}

#[test]
fn missing_key_directory_is_a_usage_error() {
    let home = tempfile::tempdir().expect("a directory");
    let output = build_witness_command(home.path(), &[])
        .output()
        .expect("runs");
    assert_eq!(output.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&output.stderr).contains("--keys"));
}
