//! Without a trustworthy copy, an unreadable sector is an error, and never the end of the file.

use crate::checker::PAGE;
use crate::rig::*;
use std::fs;
use tests::files::corrupt_file_preserving_mtime;
use tests::slow_disk::{Defect, blocks};

#[track_caller]
fn assert_unreadable(rig: &Rig, name: &str) {
    let path = rig.mounted(A, name);
    assert_eio(fs::read(&path));
    assert_eq!(fs::metadata(&path).expect("stat").len(), SIZE as u64);
    assert_eio(read_direct(&path));
    assert!(rig.count_bad_sectors(A) > 0, "the sector was overwritten");
}

/// Regression test: the programs succeeded after 1 MiB and deleted the original, and the append
/// landed in the middle of the file.
#[test]
fn programs_fail_and_keep_the_file_while_the_primary_is_alone() {
    run("bs-alone", DIRECTORY, |rig| {
        let mut content = rig.create_file("file");
        rig.stop_secondary();
        rig.damage(A, "file", MIDDLE, Defect::Curable);
        for script in [
            "cat $DATA/file",
            "gzip -1 $DATA/file",
            "mv $DATA/file moved",
        ] {
            rig.evict_data(A, "file");
            assert!(
                !rig.try_shell(A, script).status.success(),
                "{script} succeeds"
            );
        }
        assert_unreadable(rig, "file");
        rig.run_shell(A, "printf end >> $DATA/file");
        content.extend(b"end");
        rig.disks[A].heal().unwrap();
        rig.run_cli(B, "start ledger --node b");
        rig.site.wait_for_primary();
        rig.assert_on_both_disks("file", &content);
    });
}

/// Regression test: the status stayed OK.
#[test]
fn sector_that_is_bad_on_both_nodes_is_an_error_and_is_reported() {
    for options in [DIRECTORY, VOLUME] {
        run("bs-both", options, |rig| {
            rig.create_file("file");
            wait_until("the status is OK", || {
                rig.try_cli(A, "status --check").0 == Some(0)
            });
            rig.damage(A, "file", MIDDLE, Defect::Curable);
            rig.damage(B, "file", MIDDLE, Defect::Curable);
            assert_unreadable(rig, "file");
            wait_until("the status shows the error", || {
                rig.try_cli(A, "status --check").1.contains("[disk_")
            });
            assert_eq!(rig.count_bad_sectors(B), 1);
        });
    }
}

#[test]
fn excluded_file_is_not_supplied() {
    run("bs-excluded", DIRECTORY, |rig| {
        rig.create_file("excluded");
        fs::write(rig.backing(B, "excluded"), vec![7; SIZE]).unwrap();
        rig.damage(A, "excluded", MIDDLE, Defect::Curable);
        assert_unreadable(rig, "excluded");
    });
}

#[test]
fn file_that_is_known_to_differ_is_not_supplied() {
    run("bs-differs", DIRECTORY, |rig| {
        rig.create_file("file");
        corrupt_file_preserving_mtime(&rig.backing(B, "file"), MIDDLE);
        assert_eq!(rig.try_cli(A, "verify ledger").0, Some(5));
        rig.damage(A, "file", MIDDLE, Defect::Curable);
        assert_unreadable(rig, "file");
    });
}

/// Regression test: the verify erased the record that protects both versions from a resync.
#[test]
fn difference_stays_known_after_a_verify_that_cannot_read_it() {
    run("bs-still-differs", DIRECTORY, |rig| {
        rig.create_file("file");
        corrupt_file_preserving_mtime(&rig.backing(B, "file"), MIDDLE);
        assert_eq!(rig.try_cli(A, "verify ledger").0, Some(5));

        rig.damage(B, "file", MIDDLE, Defect::Unreadable);
        rig.damage(A, "file", MIDDLE, Defect::Unreadable);
        let (code, output) = rig.try_cli(A, "verify ledger");
        assert!(code == Some(5) && output.contains("unreadable"), "{output}");
        for node in [A, B] {
            assert!(rig.backing(node, ".understudy/differences").exists());
        }
    });
}

#[test]
fn difference_is_still_known_after_a_switchover() {
    run("bs-differs-swap", DIRECTORY, |rig| {
        let content = rig.create_file("file");
        rig.restart_module();
        corrupt_file_preserving_mtime(&rig.backing(A, "file"), MIDDLE);
        assert_eq!(rig.try_cli(A, "verify ledger").0, Some(5));
        rig.wait_until_reported(B, "copies_differ");
        rig.run_cli(A, "swap ledger");
        rig.wait_in_sync(B);
        assert!(
            fs::read(rig.backing(A, "file")).unwrap() != content,
            "the copies are equal"
        );
        rig.damage(B, "file", MIDDLE, Defect::Curable);
        assert_eio(fs::read(rig.mounted(B, "file")));
    });
}

/// Regression test: only the daemons remembered the difference. Without their record, the status
/// was OK, and read repair replaced the page with the differing one.
#[test]
fn difference_is_still_known_without_the_record_of_the_daemons() {
    run("bs-differs-restart", DIRECTORY, |rig| {
        rig.create_file("file");
        rig.restart_module();
        corrupt_file_preserving_mtime(&rig.backing(B, "file"), MIDDLE);
        assert_eq!(rig.try_cli(A, "verify ledger").0, Some(5));

        rig.site.stop_module_on_both_nodes();
        for node in &mut rig.site.nodes {
            node.stop_daemon();
            fs::remove_file(node.host.dir.join("state/desired/ledger.json")).unwrap();
        }
        for node in &mut rig.site.nodes {
            node.start_daemon();
        }
        for node in &rig.site.nodes {
            node.run_cli(["start", "ledger", "--node", node.name, "--no-wait"]);
        }
        rig.wait_in_sync(A);

        rig.damage(A, "file", MIDDLE, Defect::Curable);
        assert_unreadable(rig, "file");
        rig.wait_until_reported(A, "copies_differ");
    });
}

/// The deadline of the scenario detects an unbounded wait.
#[test]
fn read_does_not_wait_for_a_frozen_secondary() {
    run("bs-frozen", DIRECTORY, |rig| {
        let content = rig.create_file("file");
        rig.restart_module();
        rig.damage(A, "file", MIDDLE, Defect::Curable);
        rig.site.nodes[B].freeze();
        assert_unreadable(rig, "file");
        rig.site.nodes[B].thaw();
        wait_until("the secondary supplies the page", || {
            fs::read(rig.mounted(A, "file")).is_ok()
        });
        rig.wait_until_cured(A);
        rig.assert_on_both_disks("file", &content);
    });
}

#[test]
fn outdated_secondary_does_not_supply_its_old_page() {
    run("bs-outdated", DIRECTORY, |rig| {
        let mut content = rig.create_file("file");
        rig.stop_secondary();
        overwrite(&rig.mounted(A, "file"), &mut content, MIDDLE, PAGE)
            .sync_all()
            .unwrap();
        rig.damage(A, "file", MIDDLE, Defect::Curable);
        rig.run_cli(B, "start ledger --node b --no-wait");
        wait_until("the resync reads the sector", || rig.count_hits(A) > 0);
        assert_unreadable(rig, "file");
        rig.disks[A].heal().unwrap();
        rig.site.wait_for_primary();
        rig.assert_on_both_disks("file", &content);
    });
}

#[test]
fn restore_from_an_unreadable_backup_fails() {
    run("bs-source", DIRECTORY, |rig| {
        let content = rig.create_file("file");
        let (disk, host) = (create_disk("ext4"), &rig.site.nodes[A].host);
        let backup = rig.lab.dir.join("backup");
        mount(host, disk.device_path(), &backup);
        rig.run_shell(A, "rsync -aR $DATA/file backup");
        let saved = format!("{}{}/file", backup.display(), rig.mount_point().display());
        let saved = host.path_from_test_process(saved.as_ref());
        let position = blocks::locate_data(&saved, MIDDLE as u64).unwrap();
        disk.add_bad_sector(position, Defect::Unreadable).unwrap();
        blocks::evict_data(&saved).unwrap();
        let output = rig.try_shell(A, "$U restore ledger --from backup --yes");
        assert!(
            !output.status.success() && disk.count_hits().unwrap() > 0,
            "{output:?}"
        );
        // This is refused if the restore has changed nothing.
        rig.try_cli(A, "restore ledger --undo --yes");
        rig.assert_on_both_disks("file", &content);
        assert!(!rig.is_reported(A, "disk_damaged"));
    });
}
