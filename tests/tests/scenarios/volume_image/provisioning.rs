//! A thick image stays allocated on both nodes, and a thin one releases discarded space on both.

use super::*;
use crate::LIMIT;
use std::os::unix::fs::MetadataExt;
use tests::engine::poll_until_some;
use tests::lab::run_scenario;

fn measure_allocation(dir: &Path) -> u64 {
    // The mount may have cached the block count.
    use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
    let stat = statx(
        CWD,
        dir.join("image"),
        AtFlags::STATX_FORCE_SYNC,
        StatxFlags::BLOCKS,
    );
    stat.expect("statx").stx_blocks * 512
}

#[track_caller]
fn assert_allocated(pair: &Pair, bytes: u64) {
    pair.flush_both_nodes();
    for dir in [pair.mount_path(), pair.replica_path()] {
        let allocated = measure_allocation(&dir);
        assert!(
            (bytes..bytes + MIB).contains(&allocated),
            "{dir:?}: {allocated}, not {bytes}"
        );
    }
}

fn check_thick_image_stays_allocated(fs_type: &'static str) {
    run_scenario(&format!("thick-{fs_type}"), LIMIT, move |lab| {
        let mut pair = create_pair(lab, "thick", fs_type);
        fill(&pair.dir_a, 0, 8 * MIB, 1);
        // Cached pages make unwritten extents look like data.
        read_image(&pair.dir_a);
        pair.start();
        let root = pair.mount_path();
        let status = run_json(&pair.a, &["status", "pair"]);
        let sent = status["modules"][0]["counters"]["bytes_sent"].as_u64();
        assert!(sent.is_some_and(|sent| sent < 9 * MIB), "{status}");
        assert_allocated(&pair, SIZE);

        discard(&root, 512, 2 * MIB);
        open_image(&root).set_len(SIZE + 4 * MIB).expect("grow");
        fallocate(
            open_image(&root),
            FallocateFlags::empty(),
            0,
            SIZE + 8 * MIB,
        )
        .expect("grow");
        assert_allocated(&pair, SIZE + 8 * MIB);

        pair.kill_secondary_and_wait_degraded();
        discard(&root, 4 * MIB, 30 * MIB);
        open_image(&root).set_len(SIZE + 16 * MIB).expect("grow");
        pair.restart_secondary();
        assert_allocated(&pair, SIZE + 16 * MIB);

        corrupt_replica(&pair, 40 * MIB);
        run_json(&pair.a, &["verify", "pair", "--repair"]);
        run_json(&pair.a, &["resync", "pair", "--full"]);
        pair.wait_in_sync();
        assert_allocated(&pair, SIZE + 16 * MIB);
        assert_eq!(read_image(&root)[511..513], [1, 0]);
        stop_and_compare(pair);
    });
}

#[test]
fn thick_image_stays_allocated_on_ext4() {
    check_thick_image_stays_allocated("ext4");
}

#[test]
fn thick_image_stays_allocated_on_xfs() {
    check_thick_image_stays_allocated("xfs");
}

#[test]
fn thick_image_stays_allocated_after_a_rollback() {
    for fs_type in ["ext4", "xfs"] {
        run_scenario(&format!("thick-rollback-{fs_type}"), LIMIT, move |lab| {
            let mut pair = create_pair(lab, "thick", fs_type);
            fill(&pair.dir_a, 0, MIB, 1);
            pair.start();
            let original = read_image(&pair.mount_path());
            pair.kill_secondary_and_wait_degraded();
            fill(&pair.mount_path(), 0, 12 * MIB, 2);
            let receive = pair.secondary_engine_command();
            receive
                .env("UNDERSTUDY_TEST_STEP", "apply-write:40:crash")
                .spawn()
                .wait_exit(DEFAULT_TIMEOUT);
            stop_engines(&mut pair);
            let secondary = pair.secondary_engine_command().spawn();
            secondary.wait_ready();
            run_json(&pair.b, &["conflicts", "pair", "restore"]);
            assert!(measure_allocation(&pair.replica_path()) >= SIZE);
            assert!(read_image(&pair.replica_path()) == original);
        });
    }
}

#[test]
fn lack_of_space_for_a_thick_image_is_reported_until_space_is_freed() {
    run_scenario("thick-no-space", LIMIT, |lab| {
        let mut pair = create_pair(lab, "thick", "ext4");
        let ballast = leave_free_space(&pair, 24 * MIB);
        pair.secondary = Some(pair.secondary_engine_command().spawn());
        pair.secondary().wait_ready();
        pair.primary = Some(pair.primary_engine_command().args(["--alone"]).spawn());
        for engine in [pair.secondary(), pair.primary()] {
            wait_for_reason(engine, "cannot reserve 64 MiB");
        }
        assert!(
            !pair
                .primary()
                .events_since(0)
                .iter()
                .any(|event| event.is_state("PRIM"))
        );
        fs::remove_file(ballast).expect("remove");
        pair.wait_in_sync();
        assert_allocated(&pair, SIZE);

        // The secondary now has a consistent copy, which it keeps until the image fits.
        let ballast = leave_free_space(&pair, 24 * MIB);
        open_image(&pair.mount_path())
            .set_len(2 * SIZE)
            .expect("grow");
        wait_for_reason(pair.primary(), "more free space");
        pair.secondary().wait_state("WAIT", "outdated");
        discard(&pair.mount_path(), 0, SIZE);
        fs::remove_file(ballast).expect("remove");
        pair.wait_in_sync();
        assert_allocated(&pair, 2 * SIZE);
        stop_and_compare(pair);
    });
}

/// Regression test: the blocks that are reserved for root counted as free, so the attempt left the
/// disk full.
#[test]
fn holes_that_do_not_fit_are_not_allocated() {
    run_scenario("thick-holes", LIMIT, |lab| {
        let mut pair = create_pair(lab, "thin", "ext4");
        pair.start();
        stop_engines(&mut pair);
        fs::write(pair.dir_a.join(".understudy/volume"), "\"thick\"").expect("write");
        leave_free_space(&pair, SIZE - MIB);
        pair.secondary = Some(pair.secondary_engine_command().spawn());
        pair.secondary().wait_ready();
        pair.primary = Some(pair.primary_engine_command().args(["--alone"]).spawn());
        wait_for_reason(pair.secondary(), "cannot reserve 64 MiB");
        assert!(measure_allocation(&pair.replica_path()) < MIB);
    });
}

#[test]
fn discard_releases_the_space_of_a_thin_image() {
    run_scenario("thin-discard", LIMIT, |lab| {
        let mut pair = create_pair(lab, "thin", "ext4");
        fill(&pair.dir_a, 0, 16 * MIB, 1);
        pair.start();
        let is_clean = || run_json(&pair.a, &["resync", "pair", "--estimate"])["files"] == 0;
        poll_until_some(DEFAULT_TIMEOUT, || is_clean().then_some(())).expect("a checkpoint");
        discard(&pair.mount_path(), MIB, 4 * MIB);
        assert_allocated(&pair, 12 * MIB);
        pair.kill_secondary_and_wait_degraded();
        discard(&pair.mount_path(), 7 * MIB, 6 * MIB);
        pair.restart_secondary();
        assert_allocated(&pair, 6 * MIB);
        pair.stop_and_compare();
    });
}

#[test]
fn image_cannot_be_removed_renamed_or_shrunk() {
    run_scenario("image-protected", LIMIT, |lab| {
        let mut pair = create_pair(lab, "thin", "ext4");
        pair.start();
        let [image, other] = ["image", "other"].map(|name| pair.mount_path().join(name));
        fs::write(&other, "x").expect("write");
        for result in [
            fs::remove_file(&image),
            fs::rename(&image, &other),
            fs::rename(&other, &image),
            fs::write(&image, "truncated"),
            open_image(&pair.mount_path()).set_len(SIZE - 1),
        ] {
            assert_eq!(
                result.expect_err("refused").raw_os_error(),
                Some(rustix::io::Errno::PERM.raw_os_error())
            );
        }
        fs::remove_file(other).expect("remove");
        assert_eq!(fs::metadata(image).expect("stat").size(), SIZE);
        pair.stop_and_compare();
    });
}
