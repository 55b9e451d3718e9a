//! A resync meets a page that the primary cannot read. It takes the secondary's version by itself
//! only if that is the right one, and otherwise on request.

use crate::checker::PAGE;
use crate::recovery::{assert_output, block_resync, wait_for_status_text};
use crate::rig::*;
use std::fs;
use tests::cluster::REACTION_TIMEOUT;
use tests::files::corrupt_file_preserving_mtime;
use tests::slow_disk::Defect;

/// Waits until the resync has skipped a page of `file`, and checks that nothing pretends otherwise.
#[track_caller]
fn assert_waits_for_operator(rig: &Rig, primary: usize) {
    wait_for_status_text(rig, ACCEPT_PEER_PAGES);
    let secondary = rig.site.nodes[1 - primary].module_status();
    assert_eq!(secondary["data"], "inconsistent");
    assert_eio(fs::read(rig.mounted(primary, "file")));
}

/// Stops the secondary, and changes the pages on both sides of a bad sector. A resync sends such a
/// short gap too.
fn change_neighbours_alone(rig: &Rig, content: &mut [u8], defect: Defect) {
    rig.stop_secondary();
    for offset in [MIDDLE - PAGE, MIDDLE + PAGE] {
        let file = overwrite(&rig.mounted(A, "file"), content, offset, PAGE);
        file.sync_all().expect("flush");
    }
    rig.damage(A, "file", MIDDLE, defect);
}

/// Isolates `A`, which then writes the page at `offset`, until `B` has taken over with a bad sector
/// at [`MIDDLE`]. Returns the content without that write.
fn lose_write_in_failover(rig: &mut Rig, offset: usize) -> Vec<u8> {
    let content = rig.create_file("file");
    rig.restart_module();
    rig.damage(B, "file", MIDDLE, Defect::Curable);

    rig.site.set_links_up(A, false);
    // The write reaches the disk, but is never acknowledged.
    let page = offset / PAGE;
    let script = format!("dd if=/dev/zero of=$DATA/file bs=4k seek={page} count=1 conv=notrunc");
    let mut writer = rig.build_shell(A, &script).spawn().expect("start dd");
    wait_until("the write is applied", || {
        fs::read(rig.backing(A, "file")).is_ok_and(|found| found != content)
    });
    rig.site.nodes[B].wait_phase("Alone", REACTION_TIMEOUT);
    rig.site.set_links_up(A, true);
    assert!(!writer.wait().expect("wait for dd").success());
    content
}

#[test]
fn rest_is_copied_and_the_command_of_the_manual_accepts_the_page() {
    run("bs-accept", DIRECTORY, |rig| {
        let old = block_resync(rig);
        assert_waits_for_operator(rig, A);
        let path = format!("{}/file", rig.mount_point().display());
        wait_for_status_text(rig, &format!("at: {path}"));

        // Another attempt ends in the same way, but copies a file that follows the page.
        let later = rig.create_file("later");
        let range = "4096 bytes at offset 1048576";
        assert_output(rig.try_cli(A, "resync ledger"), 3, &[range]);
        assert_content(fs::read(rig.backing(B, "later")), &later);

        let manual = include_str!("../../../docs/repair.md");
        let commands: Vec<String> = manual
            .lines()
            .filter_map(|line| line.strip_prefix("understudy resync db "))
            .map(|options| format!("resync ledger {options}"))
            .collect();
        let [list, accept] = &commands[..] else {
            panic!("the manual has the commands {commands:?}");
        };
        assert_output(rig.try_cli(B, list), 0, &[&path, range, "may be outdated"]);
        assert_waits_for_operator(rig, A);
        assert_output(rig.try_cli(B, accept), 0, &[&path, range, "in sync"]);
        rig.assert_on_both_disks("file", &old);
        rig.assert_on_both_disks("later", &later);
        assert!(!rig.is_reported(A, "disk_damaged"));
        assert_output(rig.try_cli(A, accept), 3, &["no resync is waiting"]);
    });
}

fn take_unchanged_page(options: Options, defect: Defect) {
    run("bs-unchanged", options, move |rig| {
        let mut content = rig.create_file("file");
        rig.restart_module();
        change_neighbours_alone(rig, &mut content, defect);
        rig.run_cli(B, "start ledger --node b --no-wait");
        rig.wait_in_sync(A);

        assert!(rig.count_hits(A) > 0, "the resync did not read the page");
        let is_cured = rig.count_bad_sectors(A) == 0;
        assert_eq!(is_cured, defect == Defect::Curable);
        assert_content(fs::read(rig.mounted(A, "file")), &content);
        rig.disks[A].heal().expect("heal the disk");
        rig.assert_on_both_disks("file", &content);
    });
}

#[test]
fn unchanged_page_is_taken_from_the_secondary() {
    take_unchanged_page(DIRECTORY, Defect::Curable);
}

#[test]
fn unchanged_page_of_a_volume_is_taken_although_it_stays_unreadable() {
    take_unchanged_page(VOLUME, Defect::Unreadable);
}

#[test]
fn former_primary_supplies_a_page_near_its_lost_write() {
    run("bs-near-lost", DIRECTORY, |rig| {
        let content = lose_write_in_failover(rig, 0);
        rig.wait_in_sync(B);
        assert_eq!(rig.count_bad_sectors(B), 0);
        rig.assert_on_both_disks("file", &content);
    });
}

#[test]
fn former_primary_does_not_supply_the_page_of_its_lost_write() {
    run("bs-lost", DIRECTORY, |rig| {
        let content = lose_write_in_failover(rig, MIDDLE);
        assert_waits_for_operator(rig, B);
        assert!(fs::read(rig.backing(A, "file")).unwrap() != content);

        rig.disks[B].heal().unwrap();
        rig.wait_in_sync(B);
        rig.assert_on_both_disks("file", &content);
    });
}

#[test]
fn page_of_a_file_that_is_known_to_differ_is_not_taken() {
    run("bs-resync-differs", DIRECTORY, |rig| {
        let mut content = rig.create_file("file");
        rig.restart_module();
        corrupt_file_preserving_mtime(&rig.backing(B, "file"), MIDDLE);
        assert_eq!(rig.try_cli(A, "verify ledger").0, Some(5));

        change_neighbours_alone(rig, &mut content, Defect::Curable);
        rig.run_cli(B, "start ledger --node b --no-wait");
        assert_waits_for_operator(rig, A);
    });
}

/// The first attempt leaves holes in a file that has the right size and time.
#[test]
fn pages_that_the_secondary_never_received_are_reported_as_zeros() {
    run("bs-zeros", DIRECTORY, |rig| {
        rig.stop_secondary();
        let mut content = rig.create_file("file");
        let last_page = SIZE - SIZE % PAGE;
        rig.damage(A, "file", MIDDLE, Defect::Unreadable);
        rig.damage(A, "file", last_page, Defect::Curable);
        rig.run_cli(B, "start ledger --node b --no-wait");
        assert_waits_for_operator(rig, A);
        let texts = ["only zeros", "all 2 unreadable ranges"];
        assert_output(rig.try_cli(A, "resync ledger"), 3, &texts);

        // The first page is still unreadable when a new one stops the attempt that accepts it.
        rig.damage(A, "file", 0, Defect::Curable);
        assert_output(rig.try_cli(A, ACCEPT_PEER_PAGES), 3, &["offset 0 "]);
        rig.run_cli(A, ACCEPT_PEER_PAGES);

        content[MIDDLE..MIDDLE + PAGE].fill(0);
        content[last_page..].fill(0);
        assert_content(fs::read(rig.mounted(A, "file")), &content);
        rig.disks[A].heal().unwrap();
        rig.assert_on_both_disks("file", &content);
        rig.run_cli(A, "verify ledger");
    });
}

#[test]
fn page_that_neither_node_can_read_blocks_the_resync_until_its_file_is_removed() {
    run("bs-neither", DIRECTORY, |rig| {
        let mut content = rig.create_file("file");
        rig.restart_module();
        change_neighbours_alone(rig, &mut content, Defect::Curable);
        rig.damage(B, "file", MIDDLE, Defect::Curable);
        rig.run_cli(B, "start ledger --node b --no-wait");
        wait_for_status_text(rig, "cannot read it either");
        assert_output(rig.try_cli(A, ACCEPT_PEER_PAGES), 3, &["remove the file"]);
        assert_eio(fs::read(rig.mounted(A, "file")));

        fs::remove_file(rig.mounted(A, "file")).unwrap();
        rig.wait_in_sync(A);
    });
}
