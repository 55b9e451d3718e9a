//! The simulated disk fails as specified, and the checker accepts plain ext4 but no corruption.

use crate::LIMIT;
use crate::checker::{LARGE, Model, PAGE, SMALL};
use crate::rig::{A, B, Rig, Storage, assert_content, assert_eio, create_disk, mount, read_direct};
use crate::sweep::{Case, Phase, Place, TREE, run_case};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use tests::files::corrupt_file_preserving_mtime;
use tests::lab::run_scenario;
use tests::slow_disk::{Defect, SECTOR, SlowDisk, blocks};

fn run_on_plain_ext4(body: impl FnOnce(&SlowDisk, &Path, &Model) + Send + 'static) {
    run_scenario("bs-plain", LIMIT, |lab| {
        let disk = create_disk("ext4");
        let host = lab.start_host("plain");
        mount(&host, disk.device_path(), &host.dir);
        let tree = host.path_from_test_process(&host.dir).join(TREE);
        let model = Model::create(&tree);
        rustix::fs::syncfs(File::open(&tree).expect("open")).expect("flush");
        body(&disk, &tree, &model);
    });
}

#[test]
fn each_defect_fails_as_specified_on_plain_ext4() {
    for defect in Defect::ALL {
        run_on_plain_ext4(move |disk, tree, model| {
            let (path, offset) = (tree.join(LARGE), 77 * PAGE);
            let mut content = fs::read(&path).unwrap();
            let position = blocks::locate_data(&path, offset as u64).unwrap();
            disk.add_bad_sector(position, defect).unwrap();
            blocks::evict_data(&path).unwrap();
            assert_eq!(model.find_wrong_results(tree), [""; 0]);
            assert_eq!(disk.count_hits().unwrap() > 0, defect.fails_reads());
            if defect.fails_reads() {
                assert_eio(fs::read(&path));
                assert_eio(read_direct(&path));
            }
            assert_eq!(disk.list_bad_sectors().unwrap(), [position]);

            blocks::evict_data(&path).unwrap();
            let file = File::options().write(true).open(&path).unwrap();
            file.write_all_at(&[7; PAGE], offset as u64).unwrap();
            assert_eq!(file.sync_all().is_err(), defect.fails_writes());
            assert_eq!(
                disk.list_bad_sectors().unwrap().is_empty(),
                defect == Defect::Curable
            );

            disk.heal().unwrap();
            let unwritten = usize::from(defect.fails_writes()) * SECTOR as usize;
            content[offset + unwritten..offset + PAGE].fill(7);
            assert_content(read_direct(&path), &content);
        });
    }
}

#[test]
fn unreadable_directory_is_an_error_on_plain_ext4() {
    run_on_plain_ext4(|disk, tree, model| {
        let position = blocks::locate_data(tree, 0).unwrap();
        blocks::evict_metadata(disk.device_path(), tree).unwrap();
        disk.add_bad_sector(position, Defect::Unreadable).unwrap();
        assert!(fs::read_dir(tree).unwrap().any(|entry| entry.is_err()));
        assert_eq!(model.find_wrong_results(tree), [""; 0]);
    });
}

#[test]
fn unreadable_inode_is_an_error_on_plain_ext4() {
    run_on_plain_ext4(|disk, tree, model| {
        let path = tree.join(SMALL);
        let position = blocks::locate_inode(disk.device_path(), &path).unwrap();
        blocks::evict_data(&path).unwrap();
        blocks::evict_metadata(disk.device_path(), tree).unwrap();
        blocks::evict_all_inodes().unwrap();
        disk.add_bad_sector(position, Defect::Unreadable).unwrap();
        assert_eio(fs::read(path));
        assert_eq!(model.find_wrong_results(tree), [""; 0]);
    });
}

#[test]
fn checker_detects_short_zeroed_stale_and_missing_files() {
    let dir = tempfile::tempdir().unwrap();
    let trees = [dir.path().join(TREE)];
    let (tree, path) = (&trees[0], trees[0].join(LARGE));
    let mut model = Model::create(tree);
    let stale = fs::read(&path).unwrap();
    model.write(tree, LARGE, Some(PAGE), b"new");
    assert_eq!(model.find_wrong_results(tree), [""; 0]);
    assert_eq!(model.find_lost_files(&trees), [""; 0]);
    let right = fs::read(&path).unwrap();
    let zeroed = [&[0; PAGE], &right[PAGE..]].concat();
    for content in [Some(&right[..8 * PAGE]), Some(&zeroed), Some(&stale), None] {
        match content {
            Some(content) => fs::write(&path, content).unwrap(),
            None => fs::remove_file(&path).unwrap(),
        }
        assert!(!model.find_wrong_results(tree).is_empty());
        assert_eq!(model.find_lost_files(&trees), ["large is lost"]);
    }
}

#[test]
fn sweep_detects_a_wrong_result_and_the_loss_of_the_good_copy() {
    fn corrupt(rig: &Rig, node: usize) {
        corrupt_file_preserving_mtime(&rig.backing(node, TREE).join(LARGE), 0);
    }
    testbed::require_root();
    let case = |node| {
        Case::new(
            Storage::Directory,
            Phase::Service,
            Place::Data,
            node,
            Defect::Unwritable,
        )
    };
    let violation = run_case(&case(B), 0, |rig| corrupt(rig, A)).unwrap_err();
    assert!(
        violation.starts_with("the mount of a: large is wrong"),
        "{violation}"
    );
    let corrupt_stopped_secondary = |rig: &Rig| {
        rig.stop_secondary();
        corrupt(rig, B);
    };
    let violation = run_case(&case(A), 0, corrupt_stopped_secondary).unwrap_err();
    assert_eq!(violation, "the healthy node: large is lost");
}
