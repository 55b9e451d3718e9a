//! Positive and negative controls for the model test: two ordinary directories agree, and a file
//! system with different behaviour is detected.

#![allow(clippy::unwrap_used)] // tests may panic on failure

use super::{Launch, Side, assert_equivalent, describe_divergence, generate_ops};
use crate::lab::{Lab, helper_binary};
use crate::rng::{Rng, choose_and_print_seed};
use crate::tree::{Ignore, list_tree_differences};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

fn start_user_processes_in_fresh_dirs(roots: [&Path; 2], hand: &Path, n: &mut u32) -> [Side; 2] {
    *n += 1;
    let launch: Launch<'_> = &|program: &Path| Command::new(program);
    roots.map(|root| {
        let dir = root.join(format!("run{n}"));
        fs::create_dir(&dir).unwrap();
        fs::set_permissions(&dir, std::os::unix::fs::PermissionsExt::from_mode(0o777)).unwrap();
        Side::start(launch, hand, &dir)
    })
}

fn copy_helper_binary_to_shared_dir(lab: &Lab) -> PathBuf {
    let copy = lab.dir.join("hand");
    fs::copy(helper_binary(), &copy).unwrap();
    copy
}

#[test]
fn two_ordinary_directories_behave_identically() {
    testbed::require_root();
    let lab = Lab::new("model-plain");
    let hand = copy_helper_binary_to_shared_dir(&lab);
    let roots = [lab.dir.join("one"), lab.dir.join("two")];
    roots.iter().for_each(|root| fs::create_dir(root).unwrap());
    let ops = generate_ops(&mut Rng::new(choose_and_print_seed("model")), 3000);
    let mut n = 0;
    assert_equivalent(&ops, || {
        start_user_processes_in_fresh_dirs([&roots[0], &roots[1]], &hand, &mut n)
    });
    let ignore = Ignore {
        mtime: true,
        ..Ignore::default()
    };
    assert_eq!(
        list_tree_differences(&roots[0], &roots[1], &ignore),
        [""; 0]
    );
    let names = fs::read_dir(roots[0].join("run1")).unwrap().count();
    assert!(names > 1, "the operations created no files");
}

#[test]
fn model_comparison_detects_different_file_system() {
    testbed::require_root();
    let lab = Lab::new("model-control");
    let hand = copy_helper_binary_to_shared_dir(&lab);
    let plain = lab.dir.join("plain");
    fs::create_dir(&plain).unwrap();
    // tmpfs lacks some operations that ext4 supports, so the two must disagree.
    let memory = PathBuf::from(format!("/dev/shm/understudy-{}", std::process::id()));
    fs::create_dir_all(&memory).unwrap();
    let ops = generate_ops(&mut Rng::new(1), 3000);
    let mut n = 0;
    let found = describe_divergence(&ops, || {
        start_user_processes_in_fresh_dirs([&plain, &memory], &hand, &mut n)
    });
    fs::remove_dir_all(&memory).unwrap();
    eprintln!(
        "expected disagreement found: {}",
        found.expect("tmpfs and ext4 must differ")
    );
}
