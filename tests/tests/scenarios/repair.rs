//! A repair or a full resync never destroys the version that it overwrites.

use crate::LIMIT;
use crate::verify::{list_reported_differences, run_verify};
use serde_json::Value;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use tests::cluster::node::fill_file_system;
use tests::engine::{DEFAULT_TIMEOUT, EngineBuilder, poll_until_some, understudy_command};
use tests::files::{copy_tree, corrupt_file_preserving_mtime, patterned_bytes};
use tests::hosts::Host;
use tests::lab::{Lab, run_scenario};
use tests::pair::{PORT, Pair};
use tests::tree::{Ignore, list_tree_differences};

const SIZE: usize = 200_000;

/// Returns the backing directory of `dir`, under the engine's mount.
pub fn bind_mount_backing_dir(host: &Host, dir: &Path) -> PathBuf {
    let alias = host.dir.join("backing");
    let parent = dir.parent().expect("the directory has a parent");
    if !host.path_from_test_process(&alias).exists() {
        host.run([Path::new("mkdir"), &alias]);
        host.run([Path::new("mount"), Path::new("--bind"), parent, &alias]);
    }
    host.path_from_test_process(&alias.join(dir.file_name().expect("the directory has a name")))
}

/// Returns the exit code and the combined output of a command.
pub fn run_understudy(host: &Host, arguments: &[&str]) -> (Option<i32>, String) {
    let output = understudy_command(host)
        .args(arguments)
        .output()
        .expect("run the command");
    let text = [output.stdout, output.stderr].concat();
    (output.status.code(), String::from_utf8_lossy(&text).into())
}

/// Returns the trees that `understudy conflicts` lists on `host`, oldest first.
fn list_conflict_copies(host: &Host, dir: &Path) -> Vec<PathBuf> {
    let (_, text) = run_understudy(host, &["conflicts", "pair", "--json"]);
    let listed: Value = serde_json::from_str(&text).unwrap_or_else(|_| panic!("{text}"));
    let kept = bind_mount_backing_dir(host, dir).join(".understudy/conflicts");
    let tree = |copy: &Value| kept.join(copy["id"].as_str().expect("an ID")).join("tree");
    listed["conflict_copies"]
        .as_array()
        .expect("a list")
        .iter()
        .map(tree)
        .collect()
}

pub fn expect_single_conflict_copy(host: &Host, dir: &Path) -> PathBuf {
    let mut copies = list_conflict_copies(host, dir);
    assert_eq!(copies.len(), 1, "{copies:?}");
    copies.remove(0)
}

#[track_caller]
fn assert_content(path: &Path, expected: &[u8]) {
    let content = fs::read(path).unwrap_or_else(|err| panic!("{}: {err}", path.display()));
    assert!(content == expected, "{} has other content", path.display());
}

#[track_caller]
fn assert_repaired((code, result): (Option<i32>, Value)) {
    let remaining = result["remaining_count"].as_u64();
    assert_eq!((code, remaining), (Some(5), Some(0)), "{result}");
}

/// Creates `names` on the primary and starts the pair. Returns once the activity log is empty, so
/// that an ordinary resync compares none of the files.
fn create_files_and_start_pair(
    pair: &mut Pair,
    names: &[&str],
    receive: impl Fn(EngineBuilder) -> EngineBuilder,
) {
    for name in names {
        let path = pair.a.path_from_test_process(&pair.dir_a).join(name);
        fs::create_dir_all(path.parent().expect("a parent")).expect("mkdir");
        fs::write(path, patterned_bytes(SIZE)).expect("write");
    }
    pair.secondary = Some(receive(pair.secondary_engine_command()).spawn());
    pair.secondary().wait_ready();
    pair.primary = Some(
        pair.primary_engine_command()
            .env("UNDERSTUDY_TEST_CHECKPOINT", "300ms")
            .spawn(),
    );
    pair.primary().wait_ready();
    pair.wait_in_sync();
    poll_until_some(DEFAULT_TIMEOUT, || {
        let (_, text) = run_understudy(&pair.a, &["resync", "pair", "--estimate", "--json"]);
        let estimate: Value = serde_json::from_str(&text).ok()?;
        (estimate["marks"] == 0 && estimate["files"] == 0).then_some(())
    })
    .expect("the activity log becomes empty");
}

pub fn start_pair_with_files(lab: &Arc<Lab>, names: &[&str]) -> Pair {
    let mut pair = Pair::create_without_starting(lab);
    create_files_and_start_pair(&mut pair, names, |receive| receive);
    pair
}

/// Both nodes are damaged, in different files. Follows the manual's procedure for that case.
#[test]
fn repair_from_damaged_primary_saves_good_version_as_conflict_copy() {
    run_scenario("repair-rot", LIMIT, |lab| {
        let pair = start_pair_with_files(lab, &["d/one", "d/two", "d/equal"]);
        let (on_a, on_b) = (
            bind_mount_backing_dir(&pair.a, &pair.dir_a),
            bind_mount_backing_dir(&pair.b, &pair.dir_b),
        );
        let rotten_one = corrupt_file_preserving_mtime(&on_a.join("d/one"), 70_000);
        let rotten_two = corrupt_file_preserving_mtime(&on_b.join("d/two"), 9);

        let (code, text) = run_understudy(&pair.a, &["verify", "pair"]);
        assert_eq!(code, Some(5), "{text}");
        for expected in [
            "cannot determine which copy",
            "--preserve",
            "--source secondary",
        ] {
            assert!(text.contains(expected), "{text}");
        }
        let (_, status) = run_understudy(&pair.a, &["status", "pair"]);
        assert!(status.contains("either copy may be"), "{status}");

        let (code, result) = run_verify(&pair.a, &["--repair", "--dry-run"]);
        assert_eq!(code, Some(5), "{result}");
        assert_eq!(result["correct_copy"], "unknown");
        assert_eq!(result["source"], "primary");
        assert!(list_conflict_copies(&pair.b, &pair.dir_b).is_empty());
        assert_content(&on_b.join("d/one"), &patterned_bytes(SIZE));

        let (code, text) = run_understudy(&pair.a, &["verify", "pair", "--repair"]);
        assert_eq!(code, Some(5), "{text}");
        assert!(
            text.contains("repaired 2 differences") && !text.contains("understudy: "),
            "{text}"
        );
        assert!(
            text.contains("source of the repair is the primary"),
            "{text}"
        );
        assert_content(&on_b.join("d/one"), &rotten_one);
        let copy = expect_single_conflict_copy(&pair.b, &pair.dir_b);
        assert_content(&copy.join("d/one"), &patterned_bytes(SIZE));
        assert_content(&copy.join("d/two"), &rotten_two);
        assert!(!copy.join("d/equal").exists());

        let id = copy.parent().and_then(Path::file_name).expect("an ID");
        let exported = pair.b.dir.join("exported");
        let (id, to) = (id.to_string_lossy(), exported.to_string_lossy());
        let (code, text) = run_understudy(&pair.b, &["conflicts", "pair", "export", &id, &to]);
        assert_eq!(code, Some(0), "{text}");
        let good = pair.b.path_from_test_process(&exported).join("d/one");
        fs::copy(good, pair.mount_path().join("d/one")).expect("copy it back");
        assert_content(&on_b.join("d/one"), &patterned_bytes(SIZE));
        assert_content(&on_b.join("d/two"), &patterned_bytes(SIZE));
        pair.wait_in_sync();
        pair.stop_and_compare();
    });
}

/// Everything in the secondary's directory `d` differs, so the conflict copy must equal it.
fn assert_all_differences_saved_in_conflict_copy(
    name: &'static str,
    arguments: &'static [&'static str],
) {
    run_scenario(name, LIMIT, move |lab| {
        let names = ["d/content", "d/attrs", "d/type", "d/deleted", "d/rewritten"];
        let pair = start_pair_with_files(lab, &names);
        symlink("content", pair.mount_path().join("d/link")).expect("symlink");
        pair.flush_both_nodes();
        let on_a = bind_mount_backing_dir(&pair.a, &pair.dir_a).join("d");
        let on_b = bind_mount_backing_dir(&pair.b, &pair.dir_b).join("d");

        // A running engine assumes that inodes are freed only through its mount. These descriptors
        // keep the numbers of the removed files from being reused for the new ones.
        let pinned = [
            on_a.join("deleted"),
            on_a.join("rewritten"),
            on_b.join("type"),
            on_b.join("link"),
        ]
        .map(|path| {
            let flags = rustix::fs::OFlags::PATH
                | rustix::fs::OFlags::NOFOLLOW
                | rustix::fs::OFlags::CLOEXEC;
            rustix::fs::open(path, flags, rustix::fs::Mode::empty()).expect("open")
        });
        corrupt_file_preserving_mtime(&on_a.join("content"), 100);
        fs::remove_file(on_a.join("deleted")).expect("remove");
        fs::write(on_a.join("new"), "replaced on the primary").expect("write");
        fs::rename(on_a.join("new"), on_a.join("rewritten")).expect("rename");
        fs::write(on_a.join("planted"), "on the primary").expect("write");
        fs::write(on_b.join("planted"), "on the secondary").expect("write");
        let attrs = on_b.join("attrs");
        std::os::unix::fs::chown(&attrs, Some(12), Some(34)).expect("chown");
        fs::set_permissions(&attrs, PermissionsExt::from_mode(0o4751)).expect("chmod");
        let flags = rustix::fs::XattrFlags::empty();
        rustix::fs::setxattr(&attrs, "user.colour", b"blue", flags).expect("setxattr");
        fs::remove_file(on_b.join("type")).expect("remove");
        fs::create_dir_all(on_b.join("type/inner")).expect("mkdir");
        fs::write(on_b.join("type/inner/file"), "only here").expect("write");
        symlink("elsewhere", on_b.join("new")).expect("symlink");
        fs::rename(on_b.join("new"), on_b.join("link")).expect("rename");
        let (fifo, mode) = (rustix::fs::FileType::Fifo, rustix::fs::Mode::RUSR);
        rustix::fs::mknodat(rustix::fs::CWD, on_b.join("fifo"), fifo, mode, 0).expect("mkfifo");
        let before = lab.dir.join("before");
        copy_tree(&on_b, &before);
        drop(pinned);

        let (code, text) = run_understudy(&pair.a, arguments);
        let expected = if arguments[0] == "verify" { 5 } else { 0 };
        assert_eq!(code, Some(expected), "{text}");
        assert!(text.contains("was saved as conflict copy"), "{text}");
        let copy = expect_single_conflict_copy(&pair.b, &pair.dir_b).join("d");
        let lost = list_tree_differences(&before, &copy, &Ignore::default());
        assert!(lost.is_empty(), "not preserved:\n{}", lost.join("\n"));
        pair.wait_in_sync();
        pair.flush_both_nodes();
        let remaining = list_tree_differences(&on_a, &on_b, &Ignore::default());
        assert!(
            remaining.is_empty(),
            "not repaired:\n{}",
            remaining.join("\n")
        );

        // Equal copies produce no further conflict copy.
        let (code, text) = run_understudy(&pair.a, arguments);
        assert_eq!(code, Some(0), "{text}");
        expect_single_conflict_copy(&pair.b, &pair.dir_b);
    });
}

#[test]
fn repair_saves_every_kind_of_difference_in_conflict_copy() {
    assert_all_differences_saved_in_conflict_copy("repair-kinds", &["verify", "pair", "--repair"]);
}

#[test]
fn full_resync_saves_every_kind_of_difference_in_conflict_copy() {
    assert_all_differences_saved_in_conflict_copy("repair-full", &["resync", "pair", "--full"]);
}

#[test]
fn full_resync_conflict_copy_omits_files_that_are_merely_outdated() {
    run_scenario("repair-outdated", LIMIT, |lab| {
        let mut pair = start_pair_with_files(lab, &["rotten", "written"]);
        pair.kill_secondary_and_wait_degraded();
        fs::write(pair.mount_path().join("written"), "newer").expect("write");
        let rotten = corrupt_file_preserving_mtime(
            &bind_mount_backing_dir(&pair.a, &pair.dir_a).join("rotten"),
            5,
        );
        let (code, text) = run_understudy(&pair.a, &["resync", "pair", "--full", "--no-wait"]);
        assert_eq!(code, Some(0), "{text}");
        pair.restart_secondary();
        poll_until_some(DEFAULT_TIMEOUT, || {
            (fs::read(pair.replica_path().join("rotten")).ok()? == rotten).then_some(())
        })
        .expect("the full resync runs");
        let copy = expect_single_conflict_copy(&pair.b, &pair.dir_b);
        assert_content(&copy.join("rotten"), &patterned_bytes(SIZE));
        assert!(!copy.join("written").exists());
    });
}

#[test]
fn repair_preserves_a_file_that_the_application_keeps_writing() {
    run_scenario("repair-busy", LIMIT, |lab| {
        let pair = start_pair_with_files(lab, &["busy"]);
        corrupt_file_preserving_mtime(
            &bind_mount_backing_dir(&pair.a, &pair.dir_a).join("busy"),
            150_000,
        );
        let path = pair.mount_path().join("busy");
        let file = File::options().write(true).open(&path).expect("open");
        let stop = AtomicBool::new(false);
        let (result, last) = std::thread::scope(|scope| {
            let writer = scope.spawn(|| {
                let mut count = 0_u64;
                while !stop.load(SeqCst) {
                    count += 1;
                    file.write_all_at(&count.to_le_bytes(), 0).expect("write");
                }
                count
            });
            let result = run_verify(&pair.a, &["--repair"]);
            stop.store(true, SeqCst);
            (result, writer.join().expect("every write succeeds"))
        });
        drop(file);
        assert_repaired(result);
        let copy = expect_single_conflict_copy(&pair.b, &pair.dir_b);
        let saved = fs::read(copy.join("busy")).expect("read");
        assert!(saved[8..] == patterned_bytes(SIZE)[8..]);
        let replica = fs::read(pair.replica_path().join("busy")).expect("read");
        assert_eq!(replica[..8], last.to_le_bytes());
        pair.wait_in_sync();
        pair.stop_and_compare();
    });
}

#[test]
fn repair_without_free_space_overwrites_nothing() {
    run_scenario("repair-enospc", LIMIT, |lab| {
        let (a, b) = (lab.start_host("a"), lab.start_host("b"));
        let (dir_a, disk) = (a.dir.join("data"), b.create_small_disk("disk", "ext4", 96));
        let mut pair = Pair::create_on_hosts(lab, a, b, dir_a, disk.join("data"));
        // With a snapshot, no resync would begin on a disk as full as this one will be.
        create_files_and_start_pair(&mut pair, &["file"], |receive| {
            receive.args(["--snapshot-budget", "0"])
        });
        let rotten = corrupt_file_preserving_mtime(
            &bind_mount_backing_dir(&pair.a, &pair.dir_a).join("file"),
            0,
        );

        // Make the directory of conflict copies immutable. Any file system error there must abort
        // the repair, as a full disk does.
        let kept = pair.b.dir.join("backing/data/.understudy/conflicts");
        bind_mount_backing_dir(&pair.b, &pair.dir_b);
        pair.b.run([Path::new("chattr"), Path::new("+i"), &kept]);
        let (code, result) = run_verify(&pair.a, &["--repair"]);
        assert_eq!(code, Some(1), "{result}");
        assert_eq!(result["reason_code"], "preserve_failed", "{result}");
        pair.b.run([Path::new("chattr"), Path::new("-i"), &kept]);

        let disk = pair.b.path_from_test_process(&disk);
        fill_file_system(&disk);
        // Leave enough free space for replication, but less than twice the size of the file,
        // because a conflict copy may use only half of the free space.
        let filler = File::options().write(true).open(disk.join("filler"));
        let filler = filler.expect("open the filler");
        let size = filler.metadata().expect("stat").size();
        filler.set_len(size - SIZE as u64).expect("truncate");

        let (code, result) = run_verify(&pair.a, &["--repair"]);
        assert_eq!(code, Some(1), "{result}");
        assert_eq!(result["reason_code"], "preserve_no_space", "{result}");
        let (code, text) = run_understudy(&pair.a, &["resync", "pair", "--full"]);
        assert_eq!(code, Some(1), "{text}");
        for expected in ["nothing was overwritten", "free space", "--no-preserve"] {
            assert!(text.contains(expected), "{text}");
        }
        // The next replication session does not carry out the refused repair either.
        assert_eq!(run_understudy(&pair.a, &["resync", "pair"]).0, Some(0));
        assert_content(&pair.replica_path().join("file"), &patterned_bytes(SIZE));
        let kept = bind_mount_backing_dir(&pair.b, &pair.dir_b).join(".understudy/conflicts");
        assert_eq!(fs::read_dir(kept).expect("list").count(), 0);

        assert_repaired(run_verify(&pair.a, &["--repair", "--no-preserve"]));
        assert_content(&pair.replica_path().join("file"), &rotten);
        assert!(list_conflict_copies(&pair.b, &pair.dir_b).is_empty());
    });
}

#[test]
fn repair_overwrites_nothing_if_secondary_crashes_saving_conflict_copy() {
    run_scenario("repair-crash", LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        create_files_and_start_pair(&mut pair, &["one", "two"], |receive| {
            receive.env("UNDERSTUDY_TEST_FAIL", "preserve-object:2")
        });
        let on_a = bind_mount_backing_dir(&pair.a, &pair.dir_a);
        corrupt_file_preserving_mtime(&on_a.join("one"), 1);
        corrupt_file_preserving_mtime(&on_a.join("two"), 2);

        let (code, result) = run_verify(&pair.a, &["--repair"]);
        assert_eq!(code, Some(1), "{result}");
        assert_eq!(result["reason_code"], "preserve_interrupted", "{result}");
        pair.secondary
            .take()
            .expect("the secondary was started")
            .wait_exit(DEFAULT_TIMEOUT);
        pair.restart_secondary();
        assert!(list_conflict_copies(&pair.b, &pair.dir_b).is_empty());
        for name in ["one", "two"] {
            assert_content(&pair.replica_path().join(name), &patterned_bytes(SIZE));
        }

        assert_repaired(run_verify(&pair.a, &["--repair"]));
        let copy = expect_single_conflict_copy(&pair.b, &pair.dir_b);
        for name in ["one", "two"] {
            assert_content(&copy.join(name), &patterned_bytes(SIZE));
        }
    });
}

/// Follows the steps that `--source secondary` prints.
#[test]
fn repair_from_the_secondary_works_without_a_cluster() {
    run_scenario("repair-by-hand", LIMIT, |lab| {
        let mut pair = start_pair_with_files(lab, &["file"]);
        let on_a = bind_mount_backing_dir(&pair.a, &pair.dir_a);
        let rotten = corrupt_file_preserving_mtime(&on_a.join("file"), 70_000);
        let (code, text) = run_understudy(
            &pair.a,
            &["verify", "pair", "--repair", "--source", "secondary"],
        );
        assert_eq!(code, Some(3), "{text}");
        assert!(text.contains("verify pair --preserve"), "{text}");

        let (code, result) = run_verify(&pair.a, &["--preserve"]);
        let hint = result["hint"].as_str().expect("a hint");
        assert!(!hint.contains("--preserve"), "{hint}");
        assert_eq!(
            (code, list_reported_differences(&result)),
            (Some(5), vec!["content /file".to_owned()])
        );
        assert_content(
            &expect_single_conflict_copy(&pair.a, &pair.dir_a).join("file"),
            &rotten,
        );
        assert_content(
            &expect_single_conflict_copy(&pair.b, &pair.dir_b).join("file"),
            &patterned_bytes(SIZE),
        );
        pair.primary.take().expect("the engine is running").stop();
        pair.secondary.take().expect("the engine is running").stop();

        let address = pair.link.first_host_socket_addr(PORT).to_string();
        let start = |host, verb, dir, option| {
            let engine = EngineBuilder::new(host, verb, dir)
                .args([option, address.as_str(), "--name", "pair"])
                .args([Path::new("--key"), &pair.key])
                .spawn();
            engine.wait_ready();
            engine
        };
        let _secondary = start(&pair.a, "receive", &pair.dir_a, "--listen");
        let primary = start(&pair.b, "mount", &pair.dir_b, "--to");
        primary.wait_state("PRIM", "uptodate");
        assert_repaired(run_verify(&pair.b, &["--repair"]));
        assert_content(&on_a.join("file"), &patterned_bytes(SIZE));
        assert_content(
            &pair.b.path_from_test_process(&pair.dir_b).join("file"),
            &patterned_bytes(SIZE),
        );
    });
}

#[test]
fn verify_with_preserve_option_recommends_exporting_conflict_copy() {
    run_scenario("repair-next-step", LIMIT, |lab| {
        let pair = start_pair_with_files(lab, &["file"]);
        corrupt_file_preserving_mtime(
            &bind_mount_backing_dir(&pair.b, &pair.dir_b).join("file"),
            9,
        );
        let (code, text) = run_understudy(&pair.a, &["verify", "pair", "--preserve"]);
        assert_eq!(code, Some(5), "{text}");
        assert!(
            text.contains("conflicts pair export") && !text.contains("--preserve"),
            "{text}"
        );
    });
}
