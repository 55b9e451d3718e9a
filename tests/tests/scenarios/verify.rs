//! The secondary's files are modified out of band. `verify` must find exactly those differences,
//! whatever the application does meanwhile, and a repair must remove them.

use crate::LIMIT;
use serde_json::Value;
use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use tests::engine::understudy_command;
use tests::files::patterned_bytes;
use tests::hosts::Host;
use tests::lab::run_scenario;
use tests::pair::Pair;
use tests::rng::choose_and_print_seed;
use tests::storm::{Shape, Storm, generate_tree};

const SHAPE: Shape = Shape {
    outer: 6,
    inner: 4,
    files: 20,
    big: 16 << 20,
    allocate: false,
};
const THREADS: usize = 3;

/// Runs `verify --json` and returns its exit code and output.
pub(super) fn run_verify(host: &Host, arguments: &[&str]) -> (Option<i32>, Value) {
    let output = understudy_command(host)
        .args(["verify", "pair", "--json"])
        .args(arguments)
        .output()
        .expect("run nsenter");
    let report = serde_json::from_slice(&output.stdout)
        .unwrap_or_else(|_| String::from_utf8_lossy(&output.stderr).into());
    (output.status.code(), report)
}

/// Returns the reported differences as sorted `kind path` strings.
pub(super) fn list_reported_differences(report: &Value) -> Vec<String> {
    let as_string = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let listed = report["differences"]
        .as_array()
        .unwrap_or_else(|| panic!("no list in {report}"));
    let mut found: Vec<String> = listed
        .iter()
        .map(|entry| {
            format!(
                "{} {}",
                as_string(&entry["kind"]),
                as_string(&entry["path"])
            )
        })
        .collect();
    found.sort();
    found
}

/// Returns a path to the secondary's backing directory that bypasses the engine's read-only mount.
fn bind_mount_secondary_backing_dir(pair: &Pair) -> PathBuf {
    let parent = pair.dir_b.parent().expect("the directory has a parent");
    let alias = parent.join("beneath");
    pair.b.run([Path::new("mkdir"), Path::new("-p"), &alias]);
    pair.b
        .run([Path::new("mount"), Path::new("--bind"), parent, &alias]);
    pair.b.path_from_test_process(
        &alias.join(pair.dir_b.file_name().expect("the directory has a name")),
    )
}

/// Flips one bit and restores the modification time, so that only the content differs.
fn corrupt_file_content(path: &Path, offset: u64) {
    let file = OpenOptions::new()
        .read(true)
        .write(true)
        .open(path)
        .expect("open the file");
    let time = file
        .metadata()
        .and_then(|meta| meta.modified())
        .expect("read the modification time");
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).expect("read");
    file.write_all_at(&[byte[0] ^ 1], offset).expect("write");
    file.set_modified(time)
        .expect("restore the modification time");
}

/// Runs `change` on the entries of a directory, and restores the directory's modification time.
fn with_preserved_mtime(dir: &Path, change: impl FnOnce()) {
    let time = fs::metadata(dir)
        .and_then(|meta| meta.modified())
        .expect("read the modification time");
    change();
    File::open(dir)
        .and_then(|dir| dir.set_modified(time))
        .expect("restore the modification time");
}

#[test]
fn verify_finds_and_repairs_out_of_band_changes() {
    run_scenario("verify", LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        pair.secondary = Some(pair.secondary_engine_command().spawn());
        pair.secondary().wait_ready();
        pair.primary = Some(
            pair.primary_engine_command()
                .args(["--exclude", "/d/local/**"])
                .spawn(),
        );
        pair.primary().wait_ready();
        pair.wait_in_sync();
        let mount = pair.mount_path();
        fs::create_dir_all(mount.join("d/e")).expect("mkdir");
        fs::create_dir_all(mount.join("d/local/inner")).expect("mkdir");
        fs::write(mount.join("d/local/inner/file"), "only here").expect("write");
        for name in ["bytes", "gone", "mode", "kept", "e/xattr"] {
            fs::write(mount.join("d").join(name), patterned_bytes(200_000)).expect("write");
        }
        rustix::fs::setxattr(
            mount.join("d/e/xattr"),
            "user.colour",
            b"red",
            rustix::fs::XattrFlags::empty(),
        )
        .expect("setxattr");
        pair.flush_both_nodes();
        let (code, report) = run_verify(&pair.a, &[]);
        assert_eq!(
            (code, report["difference_count"].as_u64()),
            (Some(0), Some(0)),
            "{report}"
        );
        let files = bind_mount_secondary_backing_dir(&pair).join("d");
        corrupt_file_content(&files.join("bytes"), 150_000);
        with_preserved_mtime(&files, || {
            fs::remove_file(files.join("gone")).expect("remove");
            fs::write(files.join("stranger"), "extra file").expect("write");
        });
        fs::set_permissions(files.join("mode"), PermissionsExt::from_mode(0o751)).expect("chmod");
        rustix::fs::setxattr(
            files.join("e/xattr"),
            "user.colour",
            b"blue",
            rustix::fs::XattrFlags::empty(),
        )
        .expect("setxattr");
        let expected = [
            "attributes /d/e/xattr",
            "attributes /d/mode",
            "content /d/bytes",
            "extra /d/stranger",
            "missing /d/gone",
        ];
        let (code, report) = run_verify(&pair.a, &[]);
        assert_eq!(
            (code, list_reported_differences(&report)),
            (Some(5), expected.map(String::from).to_vec()),
            "{report}"
        );
        let bytes = report["differences"]
            .as_array()
            .and_then(|entries| entries.iter().find(|entry| entry["kind"] == "content"))
            .expect("found");
        assert_eq!(
            bytes["ranges"],
            serde_json::json!([[147_456, 4096]]),
            "{report}"
        );
        let (code, _) = run_verify(&pair.b, &[]);
        assert_eq!(code, Some(3), "verify must be run on the primary");
        // A repair reports the differences that it found, and `remaining_count` is the number that
        // remain afterwards.
        let (code, report) = run_verify(&pair.a, &["--repair"]);
        assert_eq!(
            (
                code,
                list_reported_differences(&report),
                report["remaining_count"].as_u64()
            ),
            (Some(5), expected.map(String::from).to_vec(), Some(0)),
            "{report}"
        );
        pair.wait_in_sync();
        let (code, report) = run_verify(&pair.a, &[]);
        assert_eq!(
            (code, report["difference_count"].as_u64()),
            (Some(0), Some(0)),
            "{report}"
        );
        pair.kill_secondary_and_wait_degraded();
        let (code, _) = run_verify(&pair.a, &[]);
        assert_eq!(code, Some(3), "verify requires a connected secondary");
        pair.restart_secondary();
        fs::remove_dir_all(mount.join("d/local/inner")).expect("remove");
        pair.stop_and_compare();
    });
}

#[test]
fn verify_under_load_reports_only_real_differences() {
    run_scenario("verify-storm", 2 * LIMIT, |lab| {
        let seed = choose_and_print_seed("verify-storm");
        let mut pair = Pair::create_without_starting(lab);
        generate_tree(&pair.dir_a, SHAPE, seed);
        fs::create_dir(pair.dir_a.join("calm")).expect("mkdir");
        fs::write(pair.dir_a.join("calm/victim"), patterned_bytes(300_000)).expect("write");
        pair.start();
        let storm = Storm::start(&pair.mount_path(), SHAPE, THREADS, seed);
        let mut rechecked = 0;
        for _ in 0..6 {
            let (code, report) = run_verify(&pair.a, &[]);
            assert_eq!(
                (code, report["difference_count"].as_u64()),
                (Some(0), Some(0)),
                "{report}"
            );
            rechecked += report["rechecked"].as_u64().unwrap_or(0);
        }
        assert!(
            rechecked > 0,
            "the load was too light to cause any transient difference"
        );
        // The negative control: a real difference is still found.
        corrupt_file_content(
            &bind_mount_secondary_backing_dir(&pair).join("calm/victim"),
            70_000,
        );
        let (code, report) = run_verify(&pair.a, &[]);
        assert_eq!(
            (code, list_reported_differences(&report)),
            (Some(5), vec!["content /calm/victim".to_owned()]),
            "{report}"
        );
        let (code, report) = run_verify(&pair.a, &["--repair"]);
        assert_eq!(
            (code, report["remaining_count"].as_u64()),
            (Some(5), Some(0)),
            "{report}"
        );
        storm.stop();
        pair.wait_in_sync();
        pair.stop_and_compare();
    });
}
