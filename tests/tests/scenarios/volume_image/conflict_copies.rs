//! The conflict copy of a volume holds only overwritten blocks, and its export is either exact or
//! labelled as mixed.

use super::*;
use crate::LIMIT;
use tests::lab::run_scenario;

/// Returns a stopped pair that was in sync, with 24 MiB of data.
fn create_synced_pair(lab: &Arc<Lab>, provisioning: &str, fs_type: &str) -> Pair {
    let mut pair = create_pair(lab, provisioning, fs_type);
    fill(&pair.dir_a, 0, 24 * MIB, 1);
    pair.start();
    stop_engines(&mut pair);
    pair
}

/// Runs the secondary's host and then the primary's host alone, and applies one change on each.
/// Returns the image of the secondary.
fn split_brain(pair: &mut Pair, changes: [&dyn Fn(&Path); 2]) -> Vec<u8> {
    for change in changes {
        pair.swap_primary_and_secondary_hosts();
        let mut primary = pair.primary_engine_command().args(["--alone"]).spawn();
        primary.wait_ready();
        change(&pair.mount_path());
        primary.stop();
    }
    read_image(&pair.replica_path())
}

fn split_with_small_writes(pair: &mut Pair) -> Vec<u8> {
    let on_secondary = |dir: &Path| (0..8).for_each(|n| fill(dir, n * 5 * MIB, 8192, 2));
    split_brain(pair, [&on_secondary, &|dir| fill(dir, 17 * MIB, 8192, 3)])
}

fn start_discarding(pair: &mut Pair, step: &str) {
    let mut receive = pair.secondary_engine_command().args(["--discard-local"]);
    if !step.is_empty() {
        receive = receive.env("UNDERSTUDY_TEST_STEP", step);
    }
    pair.secondary = Some(receive.spawn());
    pair.secondary().wait_ready();
    pair.primary = Some(pair.primary_engine_command().args(["--alone"]).spawn());
    pair.primary().wait_ready();
}

fn list_copies(host: &Host) -> Vec<Value> {
    run_json(host, &["conflicts", "pair"])["conflict_copies"]
        .as_array()
        .expect("a list")
        .clone()
}

/// Exports the oldest conflict copy. Returns its entry in the list, and the path of the image.
#[track_caller]
fn export(host: &Host, expected_name: &str) -> (Value, PathBuf) {
    let copy = list_copies(host).remove(0);
    let to = host.dir.join("export");
    let _ = fs::remove_dir_all(&to);
    let id = copy["id"].as_str().expect("an ID");
    let response = run_json(
        host,
        &["conflicts", "pair", "export", id, &to.to_string_lossy()],
    );
    let is_exact = expected_name == "image";
    assert!(
        copy["whole"] == is_exact && response["whole"] == is_exact,
        "{copy} {response}"
    );
    assert_eq!(response["mixed_images"].is_null(), is_exact);
    assert_eq!(fs::read_dir(&to).expect("list").count(), 1);
    (copy, to.join(expected_name))
}

#[track_caller]
fn assert_small_exact_copy(pair: &Pair, original: &[u8]) {
    let (copy, image) = export(&pair.b, "image");
    assert!(copy["bytes"].as_u64().expect("a size") < 6 * MIB, "{copy}");
    assert!(fs::read(image).expect("read") == original);
}

/// Adds a file to the ext4 file system in the image.
fn add_file(dir: &Path, source: &Path, name: &str) {
    let request = format!("write {} {name}", source.display());
    let mut debugfs = std::process::Command::new("debugfs");
    let output = debugfs
        .args(["-w", "-R", &request])
        .arg(dir.join("image"))
        .output();
    assert!(output.expect("run debugfs").status.success());
}

/// Follows "Recovering files from a volume" in the manual, and returns the content of a file.
fn recover_file(host: &Host, image: &Path, name: &str) -> String {
    let manual = include_str!("../../../../docs/recovery.md");
    let mount_point = host.dir.join("old").display().to_string();
    let run_step = |command: &str, max_status: i32| {
        assert!(manual.contains(command), "the manual lacks `{command}`");
        let command = command
            .replace("/srv/old/image", &image.to_string_lossy())
            .replace("/mnt/old", &mount_point);
        let output = host.try_run(command.split(' '));
        assert!(
            output.status.code().is_some_and(|code| code <= max_status),
            "{output:?}"
        );
    };
    run_step("e2fsck -fy /srv/old/image", 1);
    run_step("mkdir -p /mnt/old", 0);
    run_step("mount -o loop,ro /srv/old/image /mnt/old", 0);
    let content = host.run(["cat", &format!("{mount_point}/{name}")]);
    run_step("umount /mnt/old", 0);
    content
}

#[test]
fn files_are_recovered_after_a_split_brain() {
    run_scenario("image-split", LIMIT, |lab| {
        let mut pair = create_pair(lab, "thick", "ext4");
        let [old, lost, new] =
            [("old", 4 << 20), ("lost", 9000), ("new", 90_000)].map(|(text, count)| {
                let path = lab.dir.join(text);
                fs::write(&path, text.repeat(count)).expect("write");
                path
            });
        pair.a.run([
            "mkfs.ext4",
            "-q",
            "-E",
            "nodiscard",
            &pair.dir_a.join("image").to_string_lossy(),
        ]);
        add_file(&pair.dir_a, &old, "old");
        pair.start();
        stop_engines(&mut pair);
        let original = split_brain(
            &mut pair,
            [&|dir| add_file(dir, &lost, "lost"), &|dir| {
                add_file(dir, &new, "new")
            }],
        );
        // The data of the image would not fit.
        leave_free_space(&pair, 20 * MIB);
        start_discarding(&mut pair, "");
        pair.wait_in_sync();

        // The copy stays exact under further changes, and across a restart.
        add_file(&pair.mount_path(), &new, "later");
        stop_engines(&mut pair);
        pair.start();
        open_image(&pair.mount_path())
            .set_len(SIZE + MIB)
            .expect("grow");
        add_file(&pair.mount_path(), &new, "restarted");
        assert_small_exact_copy(&pair, &original);
        assert!(recover_file(&pair.b, &export(&pair.b, "image").1, "lost") == "lost".repeat(9000));

        stop_engines(&mut pair);
        pair.swap_primary_and_secondary_hosts();
        pair.start();
        add_file(&pair.mount_path(), &new, "promoted");
        let (copy, image) = export(&pair.a, "image.mixed");
        assert!(recover_file(&pair.a, &image, "lost") == "lost".repeat(9000));
        run_json(
            &pair.a,
            &[
                "conflicts",
                "pair",
                "remove",
                copy["id"].as_str().expect("an ID"),
            ],
        );
        stop_and_compare(pair);
    });
}

#[test]
fn lost_activity_log_does_not_enlarge_the_copy() {
    run_scenario("image-lost-log", LIMIT, |lab| {
        let mut pair = create_synced_pair(lab, "thick", "xfs");
        let original = split_with_small_writes(&mut pair);
        fs::remove_file(pair.replica_path().join(".understudy/dirty-log")).expect("remove");
        start_discarding(&mut pair, "");
        pair.wait_in_sync();
        discard(&pair.mount_path(), 3 * MIB, MIB);
        assert_small_exact_copy(&pair, &original);
        stop_and_compare(pair);
    });
}

#[test]
fn thin_image_is_cloned_where_reflinks_exist() {
    run_scenario("image-clone", LIMIT, |lab| {
        let mut pair = create_synced_pair(lab, "thin", "xfs");
        let original = split_with_small_writes(&mut pair);
        start_discarding(&mut pair, "");
        pair.wait_in_sync();
        let (copy, image) = export(&pair.b, "image");
        assert!(copy["image"].is_null() && fs::read(image).expect("read") == original);
    });
}

#[test]
fn changed_blocks_survive_a_crash_during_the_resync() {
    run_scenario("image-crash", LIMIT, |lab| {
        let mut pair = create_synced_pair(lab, "thin", "ext4");
        split_with_small_writes(&mut pair);
        start_discarding(&mut pair, "image-mark:3:crash");
        pair.secondary
            .take()
            .expect("started")
            .wait_exit(DEFAULT_TIMEOUT);
        stop_engines(&mut pair);
        start_discarding(&mut pair, "");
        pair.wait_in_sync();
        let image = fs::read(export(&pair.b, "image.mixed").1).expect("read");
        for n in 0..8 {
            assert!(image[n * 5 * MIB as usize..][..8192] == [2; 8192]);
        }
        stop_and_compare(pair);
    });
}

#[test]
fn disk_error_while_saving_a_block_is_retried() {
    run_scenario("image-eio", LIMIT, |lab| {
        let mut pair = create_synced_pair(lab, "thin", "ext4");
        let original = split_with_small_writes(&mut pair);
        // An error in saving a whole batch is not reported, because each write then saves
        // its own blocks.
        start_discarding(&mut pair, "image-mark:3,4:eio");
        wait_for_reason(pair.secondary(), "cannot make a conflict copy");
        pair.wait_in_sync();
        assert_small_exact_copy(&pair, &original);
    });
}

/// Returns a pair whose resync has run out of space for the changed blocks, and the ballast file.
fn block_resync(lab: &Arc<Lab>) -> (Pair, PathBuf) {
    let mut pair = create_synced_pair(lab, "thin", "ext4");
    split_brain(
        &mut pair,
        [&|dir| fill(dir, 0, 12 * MIB, 2), &|dir| fill(dir, 0, 1, 3)],
    );
    let ballast = leave_free_space(&pair, 14 * MIB);
    start_discarding(&mut pair, "");
    wait_for_reason(pair.secondary(), "cannot make a conflict copy");
    (pair, ballast)
}

#[test]
fn resync_waits_for_space_for_changed_blocks() {
    run_scenario("image-blocked", LIMIT, |lab| {
        let (pair, ballast) = block_resync(lab);
        fs::remove_file(ballast).expect("remove");
        pair.wait_in_sync();
        let image = fs::read(export(&pair.b, "image").1).expect("read");
        assert!(image[..12 * MIB as usize] == vec![2; 12 * MIB as usize]);
        stop_and_compare(pair);
    });
}

#[test]
fn blocked_resync_can_be_waived() {
    run_scenario("image-waived", LIMIT, |lab| {
        let (pair, _) = block_resync(lab);
        run_json(&pair.b, &["conflicts", "pair", "waive"]);
        pair.wait_in_sync();
        export(&pair.b, "image.mixed");
        stop_and_compare(pair);
    });
}

/// Kills the primary, writes 20 MiB on the other node, and returns the old primary with little
/// free space. Returns the number of its conflict copies.
fn fail_over_and_return(lab: &Arc<Lab>, ack: &str) -> usize {
    let mut pair = create_synced_pair(lab, "thick", "ext4");
    pair.swap_primary_and_secondary_hosts();
    pair.start_with_mount_options(&["--ack", ack]);
    fill(&pair.mount_path(), 0, MIB, 2);
    pair.primary.take().expect("started").kill();
    pair.secondary().wait_state("WAIT", "uptodate");
    stop_engines(&mut pair);
    pair.swap_primary_and_secondary_hosts();
    pair.primary = Some(pair.primary_engine_command().args(["--alone"]).spawn());
    pair.primary().wait_ready();
    fill(&pair.mount_path(), 4 * MIB, 20 * MIB, 3);
    leave_free_space(&pair, 16 * MIB);
    pair.restart_secondary();
    let copies = list_copies(&pair.b).len();
    stop_and_compare(pair);
    copies
}

#[test]
fn ordinary_failover_makes_no_copy() {
    run_scenario("image-failover", LIMIT, |lab| {
        assert_eq!(fail_over_and_return(lab, "fsync"), 0)
    });
}

#[test]
fn writes_of_the_new_primary_do_not_block_the_resync() {
    run_scenario("image-async", LIMIT, |lab| {
        assert_eq!(fail_over_and_return(lab, "async"), 1)
    });
}

#[test]
fn repair_saves_only_the_differing_extents() {
    run_scenario("image-repair", LIMIT, |lab| {
        let mut pair = create_synced_pair(lab, "thin", "ext4");
        pair.start();
        corrupt_replica(&pair, 9 * MIB);
        let original = read_image(&pair.replica_path());
        run_json(&pair.a, &["verify", "pair", "--repair"]);
        fill(&pair.mount_path(), 0, 8192, 4);
        assert_small_exact_copy(&pair, &original);
        stop_and_compare(pair);
    });
}

/// Applies `edit` to a stopped pair, and waits until the resync has made the images equal. Returns
/// the pair and the previous image of the secondary.
fn edit_out_of_band(lab: &Arc<Lab>, edit: impl Fn(&Pair)) -> (Pair, Vec<u8>) {
    let mut pair = create_synced_pair(lab, "thin", "ext4");
    edit(&pair);
    let (expected, original) = (
        read_image(&pair.mount_path()),
        read_image(&pair.replica_path()),
    );
    pair.start();
    let is_equal =
        || fs::read(pair.replica_path().join("image")).is_ok_and(|image| image == expected);
    tests::engine::poll_until_some(DEFAULT_TIMEOUT, || is_equal().then_some(())).expect("a resync");
    pair.wait_in_sync();
    (pair, original)
}

#[test]
fn out_of_band_edit_on_the_primary_saves_only_the_difference() {
    run_scenario("image-edit-a", LIMIT, |lab| {
        let (pair, original) = edit_out_of_band(lab, |pair| fill(&pair.mount_path(), MIB, 100, 5));
        assert_small_exact_copy(&pair, &original);
    });
}

#[test]
fn out_of_band_edit_on_the_secondary_saves_only_the_difference() {
    run_scenario("image-edit-b", LIMIT, |lab| {
        let (pair, original) =
            edit_out_of_band(lab, |pair| fill(&pair.replica_path(), MIB, 100, 5));
        assert_small_exact_copy(&pair, &original);
    });
}

#[test]
fn image_that_was_replaced_on_the_primary_is_saved_completely() {
    run_scenario("image-replaced", LIMIT, |lab| {
        let (pair, original) = edit_out_of_band(lab, |pair| {
            fs::write(pair.dir_a.join("new"), [6; 8192]).expect("write");
            fs::rename(pair.dir_a.join("new"), pair.dir_a.join("image")).expect("rename");
        });
        assert!(fs::read(export(&pair.b, "image.mixed").1).expect("read") == original);
    });
}
