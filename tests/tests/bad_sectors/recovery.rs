//! Tests the status and the manual recovery after errors that cannot be repaired automatically.

use crate::LIMIT;
use crate::checker::PAGE;
use crate::rig::*;
use serde_json::{Value, json};
use std::fs;
use std::os::unix::fs::FileExt;
use tests::cluster::{REACTION_TIMEOUT, Setup, Site};
use tests::lab::run_scenario;
use tests::slow_disk::{Defect, blocks};

#[track_caller]
pub fn assert_output((code, output): (Option<i32>, String), expected: i32, texts: &[&str]) {
    let has_texts = texts.iter().all(|text| output.contains(text));
    assert!(code == Some(expected) && has_texts, "{code:?}: {output}");
}

/// Waits for `text` in the status, wherever its lines are wrapped.
#[track_caller]
pub fn wait_for_status_text(rig: &Rig, text: &str) {
    wait_until(text, || {
        let status = rig.try_cli(A, "status ledger").1;
        Vec::from_iter(status.split_whitespace())
            .join(" ")
            .contains(text)
    });
}

/// Blocks the resync at a page of `file` that the secondary has missed. Returns the old content.
pub fn block_resync(rig: &Rig) -> Vec<u8> {
    let old = rig.create_file("file");
    rig.stop_secondary();
    let file = overwrite(&rig.mounted(A, "file"), &mut old.clone(), 1 << 20, PAGE);
    file.sync_all().expect("flush");
    rig.damage(A, "file", 1 << 20, Defect::Curable);
    rig.run_cli(B, "start ledger --node b --no-wait");
    wait_for_status_text(rig, "offset 1048576");
    old
}

/// Regression test: the resync stopped at a page that the secondary had flushed before its stop.
#[test]
fn resync_skips_a_bad_page_that_the_secondary_has() {
    run("bs-confirmed", DIRECTORY, |rig| {
        let mut content = rig.create_file("file");
        rig.restart_module();
        let file = overwrite(&rig.mounted(A, "file"), &mut content, MIDDLE, PAGE);
        file.sync_all().expect("flush");
        rig.stop_secondary();
        rig.damage(A, "file", MIDDLE, Defect::Curable);
        rig.run_cli(B, "start ledger --node b --no-wait");
        rig.wait_in_sync(A);
        assert_content(fs::read(rig.mounted(A, "file")), &content);
    });
}

/// Regression test: the secondary refused, because it had not received the restore.
#[test]
fn maintenance_ends_while_a_restore_has_not_reached_the_secondary() {
    run("bs-maintenance", DIRECTORY, |rig| {
        rig.run_shell(A, "echo text > $DATA/other; rsync -aR $DATA/other backup");
        block_resync(rig);
        rig.run_shell(
            A,
            "$U restore ledger --from backup --path $DATA/other --yes",
        );
        rig.run_cli(A, "maintenance on ledger");
        rig.run_cli(A, "maintenance off ledger");
        assert_eq!(rig.site.nodes[B].module_status()["restore"], "replacing");
    });
}

#[test]
fn lost_write_needs_a_named_source_and_a_scrub() {
    run("bs-source-doubt", DIRECTORY, |rig| {
        rig.run_cli(A, "failover off ledger");
        let mut content = rig.create_file("file");
        rig.damage(A, "file", MIDDLE, Defect::Unwritable);
        // It may succeed, because the secondary has the data.
        let _ = overwrite(&rig.mounted(A, "file"), &mut content, MIDDLE, PAGE).sync_all();
        rig.wait_until_reported(A, "disk_damaged");
        rig.disks[A].heal().unwrap();
        rig.evict_data(A, "file");
        for command in [
            "verify --repair",
            "verify --repair --dry-run",
            "resync --full",
        ] {
            assert_output(
                rig.try_cli(B, &format!("{command} ledger")),
                3,
                &["--source"],
            );
        }
        assert_output(
            rig.try_cli(A, "verify ledger --repair --source a --dry-run"),
            5,
            &[],
        );
        wait_until("the summary names the damage", || {
            let code = rig.site.nodes[A].module_status()["summary"]["code"].take();
            code == "disk_damaged" || code == "copies_differ"
        });

        rig.run_cli(A, "failover on ledger");
        rig.wait_in_sync(B);
        rig.run_cli(B, "resync ledger --full --no-preserve");
        rig.site.wait_in_sync_with_primary(B);
        wait_for_status_text(rig, "Check or replace the disk of a.");
        assert_output(rig.try_cli(B, "swap ledger"), 3, &["verify ledger"]);
        rig.run_cli(B, "verify ledger");
        wait_until("the damage ends", || !rig.is_reported(B, "disk_damaged"));
        rig.assert_on_both_disks("file", &content);
    });
}

/// The extent stays unwritten, so XFS reports a hole, which `cp` would skip.
#[test]
fn lost_write_is_no_hole_on_xfs() {
    let options = Options {
        filesystem: "xfs",
        ..DIRECTORY
    };
    run("bs-hole", options, |rig| {
        rig.run_cli(A, "failover off ledger");
        rig.run_shell(
            A,
            "cd $DATA; fallocate -l 2M file; truncate -s 8M file; sync file",
        );
        rig.damage(A, "file", MIDDLE, Defect::Unwritable);
        let mut content = vec![0; 8 << 20];
        let file = overwrite(&rig.mounted(A, "file"), &mut content, MIDDLE, PAGE);
        let find_data = |file: &fs::File| rustix::fs::seek(file, rustix::fs::SeekFrom::Data(0));
        wait_until("the disk has a hole instead of the write", || {
            rig.evict_data(A, "file");
            find_data(&fs::File::open(rig.backing(A, "file")).unwrap()).is_err()
        });
        assert!(find_data(&file).unwrap() <= MIDDLE as u64);
        rig.run_shell(A, "cp $DATA/file copy");
        assert_content(fs::read(rig.lab.dir.join("copy")), &content);
    });
}

#[test]
fn crash_after_reading_a_permanently_bad_page_does_not_block_the_resync() {
    run("bs-crash", DIRECTORY, |rig| {
        let content = rig.create_file("file");
        rig.restart_module();
        rig.run_cli(A, "failover off ledger");
        rig.damage(A, "file", MIDDLE, Defect::Unreadable);
        assert_content(fs::read(rig.mounted(A, "file")), &content);
        rig.evict_data(A, "file");
        let node = &rig.site.nodes[A];
        let old = node.engine_pid();
        node.kill_named_process("engine");
        wait_until("another engine runs", || {
            ![None, old].contains(&node.engine_pid())
        });
        rig.wait_in_sync(A);
        assert_content(fs::read(rig.mounted(A, "file")), &content);
        assert_eq!(rig.count_bad_sectors(A), 1);
    });
}

#[test]
fn page_without_a_readable_copy_is_neither_damage_nor_a_difference() {
    run("bs-unrepairable", DIRECTORY, |rig| {
        for name in ["removed", "both"] {
            rig.create_file(name);
            let path = rig.mounted(A, name);
            let file = fs::File::options().write(true).open(&path).unwrap();
            rig.damage(A, name, MIDDLE, Defect::Curable);
            match name {
                "removed" => fs::remove_file(&path).unwrap(),
                _ => rig.damage(B, name, MIDDLE, Defect::Curable),
            }
            assert_eio(file.write_at(b"x", MIDDLE as u64).map(|_| Vec::new()));
        }
        let texts = [
            "on a (the primary)",
            "on b (the secondary)",
            " s: unreadable data\n",
        ];
        assert_output(rig.try_cli(A, "verify ledger"), 5, &texts);
        rig.wait_until_reported(A, "copies_unverified");
        assert!(!rig.is_reported(A, "disk_damaged"));
        let output = rig.run_shell(B, "! $U backup ledger -- cksum $DATA/both 2>&1");
        let output = String::from_utf8_lossy(&output);
        assert!(output.contains("understudy verify"), "{output}");
    });
}

#[test]
fn file_that_differs_only_in_its_mode_is_repaired() {
    run("bs-mode", DIRECTORY, |rig| {
        let content = rig.create_file("file");
        rig.run_shell(B, "chmod 400 b/data/file");
        assert_output(rig.try_cli(A, "verify ledger"), 5, &["differs in mode\n"]);
        rig.damage(A, "file", MIDDLE, Defect::Curable);
        assert_content(fs::read(rig.mounted(A, "file")), &content);
        rig.wait_until_cured(A);
    });
}

/// Regression test: the status was OK, and a start discarded the hold of a restore.
#[test]
fn unreadable_desired_state_is_reported_and_prevents_a_start() {
    run("bs-record", DIRECTORY, |rig| {
        let (disk, node) = (create_disk("ext4"), &mut rig.site.nodes[A]);
        let application = node.application_pid();
        node.stop_daemon();
        let path = node.host.dir.join("state/desired/ledger.json");
        let saved = fs::read(&path).unwrap();
        mount(&node.host, disk.device_path(), path.parent().unwrap());
        let path = node.host.path_from_test_process(&path);
        fs::write(&path, saved).unwrap();
        let position = blocks::locate_data(&path, 0).unwrap();
        disk.add_bad_sector(position, Defect::Unreadable).unwrap();
        blocks::evict_data(&path).unwrap();
        node.start_daemon();
        rig.wait_until_reported(B, "record_unreadable");
        rig.wait_in_sync(A);
        // The check prints only one problem, and a restarted daemon has yet to hear from its peer.
        wait_until("the check warns about the record", || {
            let (code, output) = rig.try_cli(A, "status ledger --check");
            code == Some(1) && output.contains("record")
        });
        assert_eq!(rig.site.nodes[A].application_pid(), application);

        // A restore leaves the engine without its application, and without a record of one.
        rig.run_cli(A, "checks off ledger");
        rig.site.nodes[A].stop_daemon();
        rig.site.nodes[A].kill_named_process("application");
        rig.run_shell(A, "rm a/run/ledger.app.json");
        rig.site.nodes[A].start_daemon();
        rig.site.nodes[B].wait_phase("Alone", REACTION_TIMEOUT);
        rig.site.nodes[A].wait_state("STOP", REACTION_TIMEOUT);
        assert_output(rig.try_cli(A, "start ledger --node a"), 3, &["unreadable"]);

        fs::remove_file(&path).unwrap();
        disk.heal().unwrap();
        rig.site.nodes[A].reexecute_daemon();
        rig.site.nodes[A].wait_state("STOP", REACTION_TIMEOUT);
        rig.run_cli(A, "start ledger --node a");
        assert!(!rig.is_reported(A, "record_unreadable"));
    });
}

/// Regression test: invalid content counted as a missing file, and was replaced without a warning.
#[test]
fn corrupt_desired_state_counts_as_unreadable() {
    run_scenario("bs-corrupt-record", LIMIT, |lab| {
        let mut site = Site::start_in_sync(lab, Setup::DEFAULT);
        let node = &mut site.nodes[A];
        let application = node.application_pid();
        node.kill_daemon();
        let path = node.host.dir.join("state/desired/ledger.json");
        fs::write(&path, "").unwrap();
        node.start_daemon();
        node.wait_phase("Prim", REACTION_TIMEOUT);
        assert_eq!(node.application_pid(), application);

        wait_until("the record is reported", || {
            node.try_run_cli(["status"]).1.contains("record_unreadable")
        });
        node.run_cli(["stop", "ledger", "--node", "a"]);
        let start = node.try_run_cli(["start", "ledger", "--node", "a"]);
        assert_output(start, 3, &["unreadable"]);
        assert_eq!(fs::read(&path).unwrap(), b"");
    });
}

/// Regression test: the errors remained unless all disks of the module were replaced.
#[test]
fn replaced_disk_does_not_inherit_errors() {
    run_scenario("bs-replaced", LIMIT, |lab| {
        let data = vec![lab.dir.join("data"), lab.dir.join("wal")];
        let mut site = Site::create_with_directories(lab, Setup::DEFAULT, data, Box::new(|_| ()));
        site.perform_first_start();
        let node = &mut site.nodes[B];
        node.run_cli(["stop", "ledger", "--node", "b"]);
        node.stop_daemon();
        let path = node.host.dir.join("state/desired/ledger.json");
        let read = || serde_json::from_slice::<Value>(&fs::read(&path).unwrap()).unwrap();
        let (mut saved, errors) = (read(), json!({ "read_errors": 1 }));
        saved["verify_record"]["disks"] = json!({ "data": errors, "wal": errors });
        fs::write(&path, saved.to_string()).unwrap();
        fs::remove_dir_all(node.backing_dirs()[1].join(".understudy")).unwrap();
        let script = "rm $(grep -l '/wal\"' $0/state/replicas/*.json)";
        node.host
            .run(["sh", "-ec", script, node.host.dir.to_str().unwrap()]);
        node.start_daemon();
        node.run_cli(["start", "ledger", "--node", "b"]);
        wait_until("only the errors of the old disk remain", || {
            let disks = read()["verify_record"]["disks"].take();
            disks["wal"].is_null() && disks["data"]["read_errors"] == 1
        });
    });
}
