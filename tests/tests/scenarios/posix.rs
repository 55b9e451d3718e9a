//! Runs third-party test suites on the mount: pjdfstest (names, attributes, permissions) and fsx
//! (content, mappings). They pass on a plain directory, so they must pass on the mount.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tests::hosts::Host;
use tests::lab::{Lab, run_scenario, tool_path};
use tests::pair::Pair;
use tests::rng::choose_and_print_seed;

const LIMIT: Duration = Duration::from_secs(300);

/// The suite's configuration. It uses accounts that exist on every Debian system.
const PJDFSTEST_CONFIG: &str = r#"
[features]
posix_fallocate = {}
utimensat = {}
utime_now = {}
rename_ctime = {}
[settings]
naptime = 0.05
allow_remount = false
[dummy_auth]
entries = [["nobody", "nogroup"], ["daemon", "daemon"]]
"#;

const FSX_CONFIG: &str = r#"
flen = 262144
[opsize]
max = 65536
[weights]
close_open = 1
read = 10
write = 10
mapread = 10
mapwrite = 10
invalidate = 1
truncate = 3
fsync = 0.2
fdatasync = 0.2
posix_fallocate = 1
punch_hole = 3
sendfile = 1
copy_file_range = 3
"#;

/// Runs the suite under a short path, because its socket paths must fit in 108 bytes.
fn run_pjdfstest(host: &Host, dir: &Path) {
    let short = Path::new("/mnt");
    host.run([Path::new("mount"), Path::new("--bind"), dir, short]);
    run_pjdfstest_at(host, short);
    host.run([Path::new("umount"), short]);
}

fn run_pjdfstest_at(host: &Host, dir: &Path) {
    let config = host.dir.join("pjdfstest.toml");
    fs::write(&config, PJDFSTEST_CONFIG).expect("write");
    let output = host.try_run([
        tool_path("pjdfstest").as_path(),
        Path::new("-c"),
        &config,
        Path::new("-p"),
        dir,
    ]);
    let text = String::from_utf8_lossy(&output.stdout).into_owned()
        + &String::from_utf8_lossy(&output.stderr);
    let summary = text
        .lines()
        .find(|line| line.starts_with("Summary:"))
        .unwrap_or_else(|| panic!("no summary: {text}"));
    let failed: Vec<_> = text
        .lines()
        .filter(|line| line.trim_end().ends_with("FAILED"))
        .collect();
    assert!(
        output.status.success() && summary.contains(" 0 failed"),
        "{summary}\n{}\n",
        failed.join("\n")
    );
    eprintln!("pjdfstest on {}: {summary}", dir.display());
}

fn run_fsx(host: &Host, dir: &Path, seed: u64) {
    let config = host.dir.join("fsx.toml");
    fs::write(&config, FSX_CONFIG).expect("write");
    let artifacts = host.dir.join("fsx");
    fs::create_dir_all(&artifacts).expect("create");
    let seed = (seed & 0x7fff_ffff).to_string();
    let file = dir.join("fsx-file");
    let mut command = host.command(tool_path("fsx"));
    command
        .args(["-N", "10000", "-S", &seed, "-f"])
        .arg(config)
        .arg("-P")
        .arg(&artifacts)
        .arg(file);
    let output = command.output().expect("run fsx");
    let log = String::from_utf8_lossy(&output.stderr).into_owned()
        + &String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "fsx -S {seed}: {log}");
}

#[test]
fn pjdfstest_and_fsx_pass_without_replication() {
    run_scenario("posix-plain", LIMIT, |lab| {
        let host = lab.start_host("a");
        let dir = host.dir.join("plain");
        fs::create_dir(&dir).expect("create");
        run_pjdfstest(&host, &dir);
        run_fsx(&host, &dir, choose_and_print_seed("fsx"));
    });
}

pub fn check_pjdfstest(lab: &Arc<Lab>) {
    let pair = Pair::start_in_sync(lab);
    run_pjdfstest(&pair.a, &pair.dir_a);
    pair.stop_and_compare();
}

#[test]
fn pjdfstest_passes_on_the_mount() {
    run_scenario("pjdfstest", LIMIT, check_pjdfstest);
}

pub fn check_fsx(lab: &Arc<Lab>) {
    let pair = Pair::start_in_sync(lab);
    run_fsx(&pair.a, &pair.dir_a, choose_and_print_seed("fsx"));
    pair.stop_and_compare();
}

#[test]
fn fsx_passes_on_the_mount() {
    run_scenario("fsx", LIMIT, check_fsx);
}
