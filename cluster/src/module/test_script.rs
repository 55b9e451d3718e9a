//! Creates the scripts that unit tests execute.

use std::path::Path;
use std::process::Command;

/// Writes an executable shell script.
///
/// A child process writes the file. If the test did, a child that another test forks at that moment
/// would inherit the descriptor until its `exec`, and running the script would fail with `ETXTBSY`.
pub fn write_shell_script(path: &Path, text: &str) {
    let status = Command::new("sh")
        .args([
            "-c",
            r#"printf '#!/bin/sh\n%s\n' "$1" > "$0" && chmod 755 "$0""#,
        ])
        .arg(path)
        .arg(text)
        .status()
        .expect("run sh");
    assert!(status.success(), "failed to write {}", path.display());
}
