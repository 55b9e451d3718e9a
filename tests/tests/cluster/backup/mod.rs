//! The procedures of `docs/backup.md`.

mod coverage;
mod disaster;
mod host_jobs;
mod offline_edits;
mod postgresql;
mod restore;
mod rewind;
mod schedule;
mod view;

use std::process::{Child, Stdio};
use tests::cluster::{Node, REACTION_TIMEOUT, Setup};
use tests::engine::poll_until_some;
use tests::lab::understudy_binary;

/// Shell functions for the scripts of these tests.
///
/// - `fails CODE TEXT COMMAND...` requires that exit code, and that text in the output.
/// - `listing DIR` describes a tree, including its content.
/// - `worker` prints the PID of the process that performs this node's latest operation.
const FUNCTIONS: &str = r#"
fails() {
    code=$1 text=$2; shift 2; status=0; output=$("$@" 2>&1) || status=$?
    [ $status = $code ] && [[ $output == *"$text"* ]] ||
        { echo "$*: exit $status: $output" >&2; exit 1; }
}
listing() {
    (cd "$1" && find . -mindepth 1 -name '.understudy*' -prune -o -printf '%p %y %m %U %G %l\n' \
        -type f -printf '%p %n %s %T@\n' -exec md5sum {} + | sort)
}
worker() {
    grep -o '"pid":[0-9]*' "$(ls -t $CONFIG/../run/node/operations/*.journal | head -n 1)" |
        tail -n 1 | cut -d: -f2
}
trap 'echo "failed: $BASH_COMMAND" >&2' ERR
"#;

/// Returns the first code block of a page of the manual that contains `text`.
pub(super) fn find_code_block(page: &str, text: &str) -> String {
    let mut blocks = page.split("```").skip(1).step_by(2);
    let block = blocks.find(|block| block.contains(text)).expect(text);
    Vec::from_iter(
        block
            .lines()
            .skip(1)
            .map(|line| line.trim_start_matches("   ")),
    )
    .join("\n")
}

pub(super) fn with_witness() -> Setup {
    Setup {
        witness: true,
        ..Setup::DEFAULT
    }
}

/// Returns the command line that runs `script` in the directory that all hosts share. `$DATA` and
/// `$SECOND` are the replicated directories, and `understudy` addresses the daemon of `node`.
pub(super) fn build_script(node: &Node, script: &str) -> [String; 3] {
    let (host, second) = (
        node.host.dir.display(),
        node.data.last().expect("a directory"),
    );
    let preamble = format!(
        "cd {host}/..; LAB=$PWD DATA={} SECOND={} CONFIG={host}/config
         U='{} --config {host}/config --state {host}/state --run {host}/run'
         understudy() {{ $U \"$@\"; }}",
        node.data[0].display(),
        second.display(),
        understudy_binary().display()
    );
    [
        "bash".into(),
        "-Eeuc".into(),
        format!("set -o pipefail; {preamble}{FUNCTIONS}{script}"),
    ]
}

/// Runs a script that must succeed, and returns its output.
pub(super) fn run(node: &Node, script: &str) -> String {
    node.host.run(build_script(node, script))
}

pub(super) fn spawn(node: &Node, script: &str) -> Child {
    let [shell, arguments @ ..] = build_script(node, script);
    let mut command = node.host.command(&shell);
    command
        .args(arguments)
        .stdin(Stdio::null())
        .spawn()
        .expect("run nsenter")
}

pub(super) fn assert_succeeds(mut script: Child) {
    assert!(script.wait().expect("wait for the script").success());
}

/// Waits until `condition` succeeds on `node`.
pub(super) fn wait_until(node: &Node, condition: &str) {
    let holds = || {
        node.host
            .try_run(build_script(node, condition))
            .status
            .success()
            .then_some(())
    };
    let found = poll_until_some(REACTION_TIMEOUT, holds);
    assert!(
        found.is_some(),
        "timed out waiting for `{condition}`: {}",
        node.try_run_cli(["status"]).1
    );
}
