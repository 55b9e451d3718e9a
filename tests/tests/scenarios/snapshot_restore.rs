//! The primary is lost permanently during a resync, which leaves the secondary inconsistent.
//! Restoring the pre-resync snapshot must reproduce the earlier state exactly, even if the
//! secondary was killed or lost power in between. A later resync must end with equal copies.

use crate::resync_disk_full::fill_secondary_disk;
use rustix::fs::{XattrFlags, setxattr};
use serde_json::Value;
use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tests::disk::Disk;
use tests::engine::{DEFAULT_TIMEOUT, poll_until_some, understudy_command};
use tests::files::{copy_tree, create_varied_tree, patterned_bytes};
use tests::lab::{Lab, run_scenario};
use tests::pair::Pair;
use tests::tree::{Ignore, list_tree_differences};

const LIMIT: Duration = Duration::from_secs(240);
/// The number of large files, enough for the resync to be interrupted midway.
const FILES: usize = 12;
const SIZE: usize = 1 << 20;

/// The fault that hits the secondary before the snapshot is restored.
#[derive(Clone, Copy, PartialEq)]
enum SecondaryFault {
    Nothing,
    Killed,
    PowerCut,
}

fn prepare_populated_pair(lab: &Arc<Lab>, fs_type: &str) -> (Pair, Disk) {
    let (a, b) = (lab.start_host("a"), lab.start_host("b"));
    let disk = Disk::new(&b, fs_type, 512);
    let (dir_a, dir_b) = (a.dir.join("data"), disk.mount_point().join("data"));
    let mut pair = Pair::create_on_hosts(lab, a, b, dir_a, dir_b);
    pair.start();
    let root = pair.mount_path();
    create_varied_tree(&root);
    fs::create_dir_all(root.join("large/deep")).expect("mkdir");
    for n in 0..FILES {
        fs::write(root.join(format!("large/{n}")), patterned_bytes(SIZE)).expect("write");
    }
    for n in 0..20 {
        fs::write(root.join(format!("large/deep/{n}")), format!("small {n}")).expect("write");
    }
    pair.flush_both_nodes();
    (pair, disk)
}

/// Makes every kind of change that a resync must handle.
fn make_varied_file_changes(root: &Path) {
    for n in 0..FILES {
        let file = fs::File::options()
            .write(true)
            .open(root.join(format!("large/{n}")))
            .expect("open");
        use std::os::unix::fs::FileExt;
        file.write_all_at(&vec![n as u8 ^ 0x5a; SIZE / 2], SIZE as u64 / 4)
            .expect("write");
        file.set_len(SIZE as u64 - 5000 * n as u64)
            .expect("truncate");
    }
    for n in 0..5 {
        fs::remove_file(root.join(format!("large/deep/{n}"))).expect("remove");
        fs::write(root.join(format!("new {n}")), patterned_bytes(9000)).expect("write");
    }
    fs::rename(root.join("large/deep/7"), root.join("moved")).expect("rename");
    fs::remove_file(root.join("large/deep/8")).expect("remove");
    fs::create_dir(root.join("large/deep/8")).expect("replace the file with a directory");
    fs::write(root.join("large/deep/8/in it"), "new").expect("write");
    fs::rename(root.join("large/deep/9"), root.join("large/deep/8/9")).expect("rename");
    fs::hard_link(root.join("large/deep/10"), root.join("another name")).expect("link");
    fs::set_permissions(
        root.join("large/deep/11"),
        fs::Permissions::from_mode(0o600),
    )
    .expect("chmod");
    fs::rename(root.join("large/deep"), root.join("elsewhere")).expect("rename");
    symlink("elsewhere", root.join("large/deep")).expect("symlink");
}

/// Returns the secondary's snapshot status.
fn query_snapshot_status(pair: &Pair) -> Value {
    let output = understudy_command(&pair.b)
        .args(["conflicts", "pair", "--json"])
        .output()
        .expect("run nsenter");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let value: Value = serde_json::from_str(&text).unwrap_or_default();
    value["snapshot"][0].clone()
}

/// Starts a resync, waits until it has changed some data, and kills the primary.
fn interrupt_resync(pair: &mut Pair) {
    pair.secondary = Some(pair.secondary_engine_command().spawn());
    pair.secondary().wait_ready();
    pair.primary = Some(
        pair.primary_engine_command()
            .args(["--resync-max-rate", "1MiB/s"])
            .spawn(),
    );
    let caught = poll_until_some(DEFAULT_TIMEOUT, || {
        query_snapshot_status(pair)["bytes"]
            .as_u64()
            .filter(|bytes| *bytes > 2 << 20)
    });
    assert!(
        caught.is_some(),
        "the snapshot did not grow: {}; {}",
        query_snapshot_status(pair),
        pair.secondary().stderr()
    );
    pair.primary.take().expect("the engine is running").kill();
    pair.secondary().wait_state("WAIT", "inconsistent");
}

fn run_snapshot_restore(pair: &Pair, arguments: &[&str]) -> std::process::Output {
    understudy_command(&pair.b)
        .args(["conflicts", "pair", "restore"])
        .args(arguments)
        .output()
        .expect("run nsenter")
}

/// Starts the secondary, which crashes just before it completes its resync. Then stops the primary
/// and starts the secondary again.
pub fn interrupt_resync_at_end(pair: &mut Pair) {
    pair.secondary_engine_command()
        .env("UNDERSTUDY_TEST_FAIL", "done-before-record:1")
        .spawn()
        .wait_exit(LIMIT);
    pair.primary.take().expect("the engine is running").stop();
    pair.secondary = Some(pair.secondary_engine_command().spawn());
    pair.secondary().wait_ready();
}

pub fn restore_snapshot(pair: &Pair) {
    let restored = run_snapshot_restore(pair, &[]);
    assert!(restored.status.success(), "{restored:?}");
}

fn check_snapshot_restore_after_primary_loss(
    name: &'static str,
    fs_type: &'static str,
    fault: SecondaryFault,
) {
    run_scenario(name, LIMIT, move |lab| {
        let (mut pair, mut disk) = prepare_populated_pair(lab, fs_type);
        let mark = pair.primary().event_count();
        pair.secondary.take().expect("the engine is running").stop();
        pair.wait_degraded_since(mark);
        make_varied_file_changes(&pair.mount_path());
        pair.primary.take().expect("the engine is running").stop();
        // Keep the reference copy on the same disk. XFS lists ACLs under additional attribute
        // names, so a copy on another file system would compare as different.
        let before = |pair: &Pair| pair.replica_path().with_file_name("before");
        copy_tree(&pair.replica_path(), &before(&pair));
        rustix::fs::syncfs(fs::File::open(pair.replica_path()).expect("open")).expect("flush");

        interrupt_resync(&mut pair);
        let torn = list_tree_differences(&before(&pair), &pair.replica_path(), &Ignore::default());
        assert!(!torn.is_empty(), "the resync changed nothing");
        match fault {
            SecondaryFault::Nothing => {}
            SecondaryFault::Killed => {
                pair.secondary.take().expect("the engine is running").kill();
                pair.secondary = Some(pair.secondary_engine_command().spawn());
                pair.secondary().wait_ready();
            }
            SecondaryFault::PowerCut => {
                let image = disk.take_power_cut_image(&pair.b);
                pair.secondary.take().expect("the engine is running").kill();
                disk.boot_from_image(&pair.b, image);
                pair.secondary = Some(
                    pair.secondary_engine_command()
                        .env("UNDERSTUDY_TEST_BOOT_ID", "another")
                        .spawn(),
                );
                pair.secondary().wait_ready();
            }
        }
        let dry_run = run_snapshot_restore(&pair, &["--dry-run"]);
        assert!(
            dry_run.status.success(),
            "{}",
            String::from_utf8_lossy(&dry_run.stderr)
        );
        let restored = run_snapshot_restore(&pair, &[]);
        assert!(
            restored.status.success(),
            "{}; {}",
            String::from_utf8_lossy(&restored.stderr),
            pair.secondary().stderr()
        );
        pair.secondary().wait_state("WAIT", "outdated");
        let found = list_tree_differences(&before(&pair), &pair.replica_path(), &Ignore::default());
        assert!(
            found.is_empty(),
            "the restored tree differs from the original:\n{}",
            found.join("\n")
        );
        // A second restore is refused, because no snapshot remains.
        let again = run_snapshot_restore(&pair, &[]);
        assert_eq!(
            again.status.code(),
            Some(3),
            "{}",
            String::from_utf8_lossy(&again.stderr)
        );

        pair.primary = Some(pair.primary_engine_command().spawn());
        pair.primary().wait_ready();
        pair.wait_in_sync();
        assert!(
            query_snapshot_status(&pair).is_null(),
            "a snapshot remains although the pair is in sync: {}",
            query_snapshot_status(&pair)
        );
        pair.stop_and_compare();
    });
}

#[test]
fn snapshot_is_restored_on_ext4() {
    check_snapshot_restore_after_primary_loss("restore-snapshot", "ext4", SecondaryFault::Nothing);
}

#[test]
fn snapshot_is_restored_on_xfs_with_reflinks() {
    check_snapshot_restore_after_primary_loss("put-back-xfs", "xfs", SecondaryFault::Nothing);
}

#[test]
fn snapshot_survives_killed_secondary_on_ext4() {
    check_snapshot_restore_after_primary_loss("put-back-kill", "ext4", SecondaryFault::Killed);
}

#[test]
fn snapshot_survives_power_cut_on_ext4() {
    check_snapshot_restore_after_primary_loss("put-back-cut", "ext4", SecondaryFault::PowerCut);
}

#[test]
fn snapshot_survives_power_cut_on_xfs() {
    check_snapshot_restore_after_primary_loss("put-back-cut-x", "xfs", SecondaryFault::PowerCut);
}

/// The pre-resync snapshot exceeds its disk space limit. That is logged, and the resync completes.
#[test]
fn resync_completes_when_snapshot_exceeds_space_limit() {
    run_scenario("put-back-budget", LIMIT, |lab| {
        let (mut pair, _disk) = prepare_populated_pair(lab, "ext4");
        let mark = pair.primary().event_count();
        pair.secondary.take().expect("the engine is running").stop();
        pair.wait_degraded_since(mark);
        make_varied_file_changes(&pair.mount_path());
        pair.secondary = Some(
            pair.secondary_engine_command()
                .args(["--snapshot-budget", "1MiB"])
                .spawn(),
        );
        pair.secondary().wait_ready();
        pair.wait_in_sync();
        let log = pair.secondary().stderr();
        assert!(log.contains("abandoned the pre-resync snapshot"), "{log}");
        pair.stop_and_compare();
    });
}

/// Follows "Serving an outdated copy" in docs/semantics.md.
#[test]
fn outdated_copy_can_be_served_without_a_cluster() {
    run_scenario("serve-outdated", LIMIT, |lab| {
        let mut pair = Pair::start_in_sync(lab);
        fs::write(pair.mount_path().join("file"), "replicated").expect("write a file");
        let mark = pair.primary().event_count();
        pair.secondary.take().expect("the engine is running").stop();
        pair.wait_degraded_since(mark);
        pair.primary.take().expect("the engine is running").kill();
        pair.swap_primary_and_secondary_hosts();
        let mount = || pair.primary_engine_command().args(["--alone"]).spawn();
        mount().assert_refuses_to_start(&["serving an outdated copy"]);

        let dir = pair.mount_path();
        fs::rename(dir.join(".understudy"), dir.with_extension("understudy")).expect("move it");
        let mut refused = mount();
        assert!(!refused.wait_exit(DEFAULT_TIMEOUT).success());
        let find_record = || {
            let output = refused.stderr();
            let words = output.split(|c: char| c.is_whitespace() || c == '"');
            words
                .map(str::to_owned)
                .find(|word| word.ends_with(".json"))
        };
        let record = poll_until_some(DEFAULT_TIMEOUT, find_record).expect("the file is named");
        pair.a.run(["rm", record.as_str()]);

        let mut primary = mount();
        primary.wait_ready();
        let content = fs::read_to_string(pair.mount_path().join("file")).expect("read the file");
        assert_eq!(content, "replicated");
        primary.stop();
    });
}

/// Checks that a rollback undoes the resync of `change`. `obstruct` runs just before the rollback.
fn check_rollback(
    name: &str,
    fs_type: &'static str,
    [populate, change]: [fn(&Path); 2],
    obstruct: fn(&Pair),
) {
    run_scenario(name, LIMIT, move |lab| {
        let mut pair = Pair::create_on_small_disks(lab, [fs_type; 2], 320);
        pair.start();
        populate(&pair.mount_path());
        pair.flush_both_nodes();
        pair.kill_secondary_and_wait_degraded();
        let expected = pair.replica_path().with_file_name("expected");
        copy_tree(&pair.replica_path(), &expected);
        change(&pair.mount_path());
        interrupt_resync_at_end(&mut pair);
        obstruct(&pair);
        restore_snapshot(&pair);
        let found = list_tree_differences(&expected, &pair.replica_path(), &Ignore::default());
        assert_eq!(found, [""; 0]);
    });
}

/// Regression test: a value was enlarged before another one had released its part of the block.
#[test]
fn rollback_shrinks_attributes_before_it_enlarges_others() {
    fn set_attributes(root: &Path, files: [&str; 2]) {
        for (file, names) in files
            .iter()
            .zip([["user.a", "user.b"], ["user.b", "user.a"]])
        {
            let path = root.join(file);
            fs::write(&path, "").expect("write");
            for (name, length) in names.into_iter().zip([150, 600]) {
                setxattr(&path, name, &vec![1; length], XattrFlags::empty()).expect("setxattr");
            }
        }
    }
    // This small file system has blocks of 1 KiB.
    let populate = |root: &Path| set_attributes(root, ["one", "two"]);
    let change = |root: &Path| set_attributes(root, ["two", "one"]);
    check_rollback("rollback-xattrs", "ext4", [populate, change], |_| ());
}

/// Regression test: the holes of a reflinked file exceeded the budget, which ended the snapshot.
#[test]
fn holes_do_not_count_against_the_budget() {
    let populate = |root: &Path| {
        let file = fs::File::create(root.join("sparse")).expect("create");
        file.set_len(1 << 30).expect("truncate");
    };
    let change = |root: &Path| fs::write(root.join("sparse"), "short").expect("write");
    check_rollback("rollback-holes", "xfs", [populate, change], |_| ());
}

/// Regression test: new files were moved to a directory that outgrew the snapshot's reserve.
#[test]
fn many_new_files_are_rolled_back_on_a_full_disk() {
    let populate = |root: &Path| fs::write(root.join("old"), "content").expect("write");
    let change = |root: &Path| {
        for number in 0..1000 {
            fs::write(root.join(number.to_string()), "new").expect("write");
        }
        fs::create_dir_all(root.join("new/below")).expect("mkdir");
        fs::rename(root.join("old"), root.join("new/below/old")).expect("rename");
    };
    check_rollback("rollback-many", "ext4", [populate, change], |pair| {
        // The full reserve would last for about 100,000 names.
        let (disk, uncovered) = (pair.b.dir.join("disk"), pair.b.dir.join("uncovered"));
        fs::create_dir(&uncovered).expect("mkdir");
        pair.b
            .run([Path::new("mount"), "--bind".as_ref(), &disk, &uncovered]);
        let reserve = uncovered.join("data/.understudy/consistent/reserve");
        pair.b
            .run([Path::new("truncate"), "--size=4K".as_ref(), &reserve]);
        fill_secondary_disk(pair, &disk);
    });
}
