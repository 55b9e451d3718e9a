//! A failed write or flush, or unreadable metadata, marks a node as damaged until a clean `verify`.

use crate::checker::{Model, PAGE, SMALL};
use crate::rig::*;
use std::fs;
use std::io::Read;
use tests::cluster::REACTION_TIMEOUT;
use tests::slow_disk::{Defect, blocks};

#[derive(Clone, Copy)]
enum Writeback {
    ByApplication,
    ByKernel,
}

/// Overwrites a page of `file` on the primary `node`, whose disk then fails to store it. The write
/// itself is acknowledged.
fn lose_write(rig: &Rig, node: usize, content: &mut [u8], writeback: Writeback) {
    let (offset, hits) = (MIDDLE * (1 + node), rig.count_hits(node));
    rig.damage(node, "file", offset, Defect::Unwritable);
    let file = overwrite(&rig.mounted(node, "file"), content, offset, PAGE);
    if matches!(writeback, Writeback::ByApplication) {
        // It may succeed, because the secondary has the data.
        let _ = file.sync_all();
    }
    drop(file);
    wait_until("the writeback fails", || {
        rig.evict_data(node, "file");
        rig.count_hits(node) > hits
    });
}

#[track_caller]
fn wait_for_handover(rig: &Rig) {
    // An unflushed write may be noticed only by the next checkpoint.
    rig.site.nodes[B].wait_for_status("the handover", 2 * REACTION_TIMEOUT, |status| {
        status["phase"] == "Alone" || status["phase"] == "Prim"
    });
}

/// Ends the damage of `A` as the manual describes.
fn repair_and_verify(rig: &Rig) {
    let (code, output) = rig.try_cli(B, "verify ledger --repair");
    assert!(matches!(code, Some(0 | 5)), "{output}");
    // If the repair found no difference, a failback may already interrupt this.
    wait_until("a verify is clean", || {
        rig.try_cli(B, "verify ledger").0 == Some(0)
    });
    for node in [A, B] {
        wait_until("the damage has ended", || {
            !rig.is_reported(node, "disk_damaged")
        });
    }
}

/// Regression test: the node stayed primary, and served the old content.
fn assert_lost_write_causes_handover(rig: &Rig, writeback: Writeback) {
    let mut content = rig.create_file("file");
    lose_write(rig, A, &mut content, writeback);
    rig.evict_data(A, "file");
    // After the unmount, the path leads to the damaged copy.
    if let Ok(mut file) = fs::File::open(rig.mounted(A, "file"))
        && rustix::fs::fstatfs(&file).is_ok_and(|found| found.f_type == libc::FUSE_SUPER_MAGIC)
    {
        let mut found = Vec::new();
        let is_stale = file.read_to_end(&mut found).is_ok() && found != content;
        assert!(!is_stale, "the old content is served");
    }
    wait_for_handover(rig);
    assert_content(fs::read(rig.mounted(B, "file")), &content);
    rig.wait_until_reported(B, "disk_damaged");
    rig.disks[A].heal().expect("heal the disk");
    rig.wait_in_sync(B);
    repair_and_verify(rig);
    rig.assert_on_both_disks("file", &content);
}

#[test]
fn failed_fsync_causes_a_handover() {
    run("bs-fsync", DIRECTORY, |rig| {
        assert_lost_write_causes_handover(rig, Writeback::ByApplication)
    });
}

#[test]
fn failed_writeback_without_fsync_causes_a_handover() {
    run("bs-writeback", DIRECTORY, |rig| {
        assert_lost_write_causes_handover(rig, Writeback::ByKernel)
    });
}

#[test]
fn failed_write_below_a_volume_causes_a_handover() {
    run("bs-write-volume", VOLUME, |rig| {
        let old = rig.create_file("file");
        let mut new = old.clone();
        rig.damage(A, "file", MIDDLE, Defect::Unwritable);
        let flush = overwrite(&rig.mounted(A, "file"), &mut new, MIDDLE, PAGE).sync_all();
        wait_for_handover(rig);
        let found = fs::read(rig.mounted(B, "file")).unwrap();
        assert!(found == new || (flush.is_err() && found == old));
        rig.wait_until_reported(B, "disk_damaged");
        rig.disks[A].heal().unwrap();
        rig.wait_in_sync(B);
        repair_and_verify(rig);
        rig.assert_on_both_disks("file", &found);
    });
}

/// Makes the metadata unreadable that `locate` has found and evicted, until `script` fails on it.
fn assert_unreadable_metadata_causes_handover(rig: &Rig, script: &str, locate: fn(&Rig) -> u64) {
    let model = Model::create(&rig.mounted(A, "tree"));
    rig.restart_module();
    wait_until("the metadata is read from the disk", || {
        rig.disks[A].heal().expect("heal the disk");
        let position = locate(rig);
        rig.evict_metadata(A);
        rig.add_bad_sector(A, position, Defect::Unreadable);
        !rig.try_shell(A, script).status.success()
    });
    wait_for_handover(rig);
    assert_eq!(model.find_lost_files(&[rig.mounted(B, "tree")]), [""; 0]);
    rig.wait_until_reported(B, "disk_damaged");
}

#[test]
fn unreadable_directory_causes_a_handover() {
    run("bs-listing", DIRECTORY, |rig| {
        assert_unreadable_metadata_causes_handover(rig, "ls $DATA/tree", |rig| {
            rig.evict_data(A, "tree");
            rig.locate_data(A, "tree", 0)
        });
    });
}

#[test]
fn unreadable_inode_causes_a_handover() {
    run("bs-inode", DIRECTORY, |rig| {
        assert_unreadable_metadata_causes_handover(
            rig,
            &format!("cat $DATA/tree/{SMALL}"),
            |rig| {
                let name = format!("tree/{SMALL}");
                let position = rig.locate_inode(A, &name);
                rig.evict_data(A, &name);
                blocks::evict_all_inodes().unwrap();
                position
            },
        );
    });
}

#[test]
fn damage_prevents_a_failback_across_restarts_until_a_clean_verify() {
    let module_keys = "preferred_node = \"a\"\nfailback = true\nverify_interval = \"0\"";
    run(
        "bs-failback",
        Options {
            module_keys,
            ..DIRECTORY
        },
        |rig| {
            let mut content = rig.create_file("file");
            lose_write(rig, A, &mut content, Writeback::ByApplication);
            wait_for_handover(rig);
            rig.disks[A].heal().unwrap();
            rig.wait_in_sync(B);
            rig.assert_stays_primary(B);

            rig.reboot(A);
            rig.site.nodes[A].start_daemon();
            rig.site.nodes[B].reexecute_daemon();
            rig.wait_in_sync(B);
            // This ends the ordinary backoff, which would hide a forgotten damage.
            for node in &rig.site.nodes {
                node.send_local_module_request("reset");
            }
            rig.wait_until_reported(A, "disk_damaged");
            assert_eq!(rig.try_cli(A, "acknowledge disk_damaged").0, Some(3));
            rig.assert_stays_primary(B);

            repair_and_verify(rig);
            rig.wait_in_sync(A);
            rig.assert_on_both_disks("file", &content);
        },
    );
}

#[test]
fn only_usable_node_starts_and_passes_its_health_url_despite_damage() {
    run("bs-only-node", DIRECTORY, |rig| {
        let mut content = rig.create_file("file");
        let intact = rig.create_file("intact");
        rig.stop_secondary();
        lose_write(rig, A, &mut content, Writeback::ByApplication);
        let assert_serves = |rig: &Rig| {
            rig.site.nodes[A].wait_phase("Alone", REACTION_TIMEOUT);
            let probe = "curl -fsm20 http://127.0.0.1:7480/health/ledger";
            wait_until("the health URL passes", || {
                rig.try_shell(A, probe).status.success()
            });
            rig.wait_until_reported(A, "disk_damaged");
            rig.run_shell(A, probe);
            assert_content(fs::read(rig.mounted(A, "intact")), &intact);
            rig.run_shell(A, "echo text > $DATA/new; sync $DATA/new");
        };
        assert_serves(rig);
        rig.run_cli(A, "stop ledger --node a");
        rig.run_cli(A, "start ledger --node a");
        assert_serves(rig);
        rig.reboot(A);
        rig.site.nodes[A].start_daemon();
        assert_serves(rig);
    });
}

#[test]
fn damaged_secondary_takes_over_from_a_lost_primary() {
    run(
        "bs-takeover",
        Options {
            module_keys: "verify_interval = \"0\"",
            ..DIRECTORY
        },
        |rig| {
            let mut content = rig.create_file("file");
            lose_write(rig, A, &mut content, Writeback::ByApplication);
            wait_for_handover(rig);
            rig.disks[A].heal().unwrap();
            rig.wait_in_sync(B);
            rig.site.nodes[B].wait_lease_holder("quorum", REACTION_TIMEOUT);
            rig.assert_stays_primary(B);
            rig.site.power_off(B);
            rig.site.nodes[A].wait_phase("Alone", REACTION_TIMEOUT);
            rig.evict_data(A, "file");
            assert_content(fs::read(rig.mounted(A, "file")), &content);
        },
    );
}

#[test]
fn application_stays_in_place_if_both_nodes_are_damaged() {
    run(
        "bs-both-damaged",
        Options {
            module_keys: "verify_interval = \"0\"",
            ..DIRECTORY
        },
        |rig| {
            let mut content = rig.create_file("file");
            lose_write(rig, A, &mut content, Writeback::ByApplication);
            wait_for_handover(rig);
            rig.disks[A].heal().unwrap();
            rig.wait_in_sync(B);
            lose_write(rig, B, &mut content, Writeback::ByApplication);
            rig.assert_stays_primary(B);
            rig.run_shell(B, "curl -fsSm20 http://127.0.0.1:7480/health/ledger");
            rig.run_shell(B, "echo text > $DATA/new; sync $DATA/new");
        },
    );
}

/// Without a handover, the secondary has the only good copy of the block.
#[test]
fn resync_after_a_failed_flush_preserves_the_block_of_the_secondary() {
    for (writeback, is_synced) in [
        (Writeback::ByApplication, true),
        (Writeback::ByApplication, false),
        (Writeback::ByKernel, false),
    ] {
        run("bs-preserve", DIRECTORY, move |rig| {
            let mut content = rig.create_file("file");
            rig.restart_module();
            rig.run_cli(A, "failover off ledger");
            lose_write(rig, A, &mut content, writeback);
            if is_synced {
                // The kernel reports the error to this flush, and to no later one.
                rig.try_cli(A, "sync ledger");
            }
            rig.site.set_network_cut(0, true);
            rig.site.nodes[A].wait_phase("Alone", REACTION_TIMEOUT);
            rig.evict_data(A, "file");
            rig.site.set_network_cut(0, false);
            rig.wait_in_sync(A);
            let mut copies = rig.export_conflict_copies(B);
            copies.push(rig.backing(B, ""));
            let mut versions = copies
                .iter()
                .filter_map(|dir| fs::read(dir.join("file")).ok());
            assert!(
                versions.any(|found| found == content),
                "the write is in none of {copies:?}"
            );
            rig.wait_until_reported(A, "disk_damaged");
        });
    }
}

#[test]
fn full_disk_and_errors_of_a_user_are_no_damage() {
    run("bs-no-damage", DIRECTORY, |rig| {
        let script = r#"
            export LC_ALL=C; install -d -o nobody $DATA/user
            fails() {
                text=$1; shift
                setpriv --reuid nobody env -C $DATA/user "$@" 2>&1 | grep "$text"
            }
            fails 'too large' dd if=/dev/zero of=huge bs=1M count=1 seek=100000000 conv=notrunc
            fails 'too long' touch $(printf %0300d 0)
            fails 'denied' touch ../forbidden
            fails 'No space' setfattr -n user.large -v $(printf %09000d 0) huge
            fallocate -l $(($(stat -fc %a a/data) * 4 - 2048))KiB a/data/excluded
            fails 'No space' dd if=/dev/zero of=full bs=1M count=200 conv=fsync
            rm a/data/excluded $DATA/user/full"#;
        rig.run_shell(A, script);
        rig.assert_stays_primary(A);
        for code in ["disk_damaged", "disk_errors"] {
            assert!(!rig.is_reported(A, code), "{code}");
        }
    });
}

/// Regression test: the primary served its old page, or a copy that was known to differ.
#[test]
fn read_after_a_lost_write_fails_without_a_trustworthy_copy() {
    run("bs-untrusted", DIRECTORY, |rig| {
        rig.run_cli(A, "failover off ledger");
        let (mut content, mut other) = (rig.create_file("file"), rig.create_file("other"));
        overwrite(&rig.backing(B, "other"), &mut other, 0, PAGE);
        assert_eq!(rig.try_cli(A, "verify ledger").0, Some(5));
        lose_write(rig, A, &mut content, Writeback::ByApplication);
        rig.evict_data(A, "file");
        assert_content(fs::read(rig.mounted(A, "file")), &content);
        rig.damage(B, "file", MIDDLE + PAGE, Defect::Curable);
        for name in ["file", "other"] {
            rig.evict_data(A, name);
            assert_eio(fs::read(rig.mounted(A, name)));
        }
    });
}

/// Regression test: the restarted engine served and replicated a cached page that its disk lacked.
#[test]
fn restart_after_a_lost_write_leaves_the_copies_equal() {
    run("bs-lost-alone", DIRECTORY, |rig| {
        rig.run_cli(A, "failover off ledger");
        rig.stop_secondary();
        rig.run_cli(A, "stop ledger --node a");
        rig.run_cli(A, "start ledger --node a");
        let mut content = rig.create_file("file");
        rig.damage(A, "file", MIDDLE, Defect::Unwritable);
        let flush = overwrite(&rig.mounted(A, "file"), &mut content, MIDDLE, PAGE).sync_all();
        assert!(flush.is_err());

        rig.disks[A].heal().unwrap();
        rig.run_cli(A, "stop ledger --node a");
        rig.run_cli(A, "start ledger --node a");
        let served = fs::read(rig.mounted(A, "file")).unwrap();
        rig.run_cli(B, "start ledger --node b");
        rig.wait_in_sync(A);
        rig.assert_on_both_disks("file", &served);
    });
}

/// Regression test: the error was lost with the engine's cached descriptor, so the flush of a write
/// that was on no disk succeeded.
#[test]
fn fsync_reports_a_lost_write_after_the_engine_has_reopened_the_file() {
    run("bs-reopened", DIRECTORY, |rig| {
        let mut content = rig.create_file("file");
        rig.stop_secondary();
        let file = fs::File::open(rig.mounted(A, "file")).unwrap();
        lose_write(rig, A, &mut content, Writeback::ByKernel);
        // A read takes the error from the kernel.
        wait_until("the engine has noticed the error", || {
            rig.evict_data(A, "file");
            fs::read(rig.mounted(A, "file")).is_ok_and(|found| found != content)
        });

        // This closes the descriptor, as the use of many other files would.
        rig.run_shell(A, "chattr +A $DATA/file");
        assert!(file.sync_all().is_err());
    });
}
