//! `verify` reads both disks, and rewrites what only one of them can read.

use crate::checker::PAGE;
use crate::rig::*;
use std::fs;
use tests::files::corrupt_file_preserving_mtime;
use tests::slow_disk::Defect;

/// Gives each node bad sectors below cached data, of which two are in neighbouring pages.
fn damage_cached_file(rig: &Rig, name: &str) {
    for (node, offsets) in [(A, [0, MIDDLE]), (B, [MIDDLE + PAGE, SIZE - 1])] {
        // This fails for an image that already has bad sectors and is no longer cached.
        let _ = fs::read(rig.container(node, name));
        for offset in offsets {
            rig.add_bad_sector(node, rig.locate_data(node, name, offset), Defect::Curable);
        }
    }
}

fn assert_verify_rewrites_both_disks(rig: &mut Rig) {
    let files = ["cached", "evicted"].map(|name| (name, rig.create_file(name)));
    rig.damage(A, "evicted", SIZE - 1, Defect::Curable);
    rig.damage(B, "evicted", MIDDLE, Defect::Curable);
    damage_cached_file(rig, "cached");
    rig.run_cli(B, "verify ledger");
    assert_eq!([A, B].map(|node| rig.count_bad_sectors(node)), [0, 0]);
    for (name, content) in files {
        rig.assert_on_both_disks(name, &content);
    }
    for faulty in [A, B] {
        rig.wait_for_disk_warning(A, faulty);
    }
    assert_eq!(rig.find_synced_primary(), Some(A));
    rig.site.stop_module_on_both_nodes();
    match rig.storage {
        Storage::Directory => rig.site.assert_trees_equal(),
        // Whether reserved space counts as a hole depends on the page cache.
        Storage::Volume => {
            let [a, b] = [A, B].map(|node| read_direct(&rig.backing(node, "image")));
            assert_content(a, &b.expect("read the image"));
        }
    }
}

#[test]
fn verify_rewrites_a_directory_on_both_nodes() {
    run("bs-scrub", DIRECTORY, assert_verify_rewrites_both_disks);
}

#[test]
fn verify_rewrites_a_volume_on_both_nodes() {
    run("bs-scrub-volume", VOLUME, assert_verify_rewrites_both_disks);
}

#[test]
fn automatic_verify_rewrites_both_disks() {
    for options in [DIRECTORY, VOLUME] {
        let module_keys = "verify_interval = \"3s\"";
        run(
            "bs-scrub-auto",
            Options {
                module_keys,
                ..options
            },
            |rig| {
                let content = rig.create_file("file");
                damage_cached_file(rig, "file");
                rig.wait_until_cured(A);
                rig.wait_until_cured(B);
                rig.assert_on_both_disks("file", &content);
            },
        );
    }
}

/// Regression test: the repair ended at the unreadable file.
#[test]
fn repair_rewrites_the_sector_whichever_node_is_the_source() {
    run("bs-scrub-source", DIRECTORY, |rig| {
        let content = rig.create_file("file");
        for (node, source) in [(A, "b"), (B, "a"), (A, "a"), (B, "b")] {
            rig.damage(node, "file", MIDDLE, Defect::Curable);
            rig.run_cli(A, &format!("verify ledger --repair --source {source}"));
            rig.assert_on_both_disks("file", &content);
        }
    });
}

#[test]
fn verify_lists_what_it_cannot_rewrite_and_leaves_differences_to_the_operator() {
    run("bs-scrub-list", DIRECTORY, |rig| {
        let unreadable = ["both", "dead-a", "dead-b", "stays-a", "stays-b"];
        for name in unreadable {
            rig.create_file(name);
        }
        let content = rig.create_file("unequal");
        let corrupt = corrupt_file_preserving_mtime(&rig.backing(B, "unequal"), MIDDLE);
        let last = rig.create_file("very-last");
        for (node, name, defect) in [
            (A, "both", Defect::Curable),
            (B, "both", Defect::Curable),
            (A, "dead-a", Defect::Dead),
            (B, "dead-b", Defect::Dead),
            (A, "stays-a", Defect::Unreadable),
            (B, "stays-b", Defect::Unreadable),
            (A, "very-last", Defect::Curable),
        ] {
            rig.damage(node, name, MIDDLE, defect);
        }
        let (code, output) = rig.try_cli(A, "verify ledger");
        assert_eq!(code, Some(5), "{output}");
        for name in unreadable {
            let is_listed =
                |line: &str| line.contains(&format!("/{name}")) && line.contains("unreadable");
            assert!(output.lines().any(is_listed), "{name}: {output}");
        }
        assert!(output.contains("/unequal: differs"), "{output}");
        assert_content(read_direct(&rig.backing(A, "unequal")), &content);
        assert_content(read_direct(&rig.backing(B, "unequal")), &corrupt);
        rig.assert_on_both_disks("very-last", &last);
        assert_eq!([A, B].map(|node| rig.count_bad_sectors(node)), [3, 3]);
    });
}
