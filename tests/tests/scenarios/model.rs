//! Random operations by several users must give the same results and errnos on the mount as on a
//! plain directory. Afterwards, the plain directory, the mount and the replica must be equal.

use rustix::fs::{FallocateFlags, IFlags, fallocate, ioctl_getflags, ioctl_setflags};
use rustix::io::Errno;
use std::fs;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use tests::lab::{Lab, helper_binary, run_scenario};
use tests::model::{Op, Side, assert_equivalent, generate_ops};
use tests::pair::Pair;
use tests::rng::{Rng, choose_and_print_seed};
use tests::tree::{Ignore, list_tree_differences};

const LIMIT: Duration = Duration::from_secs(300);
/// The number of operations in one run.
const OPERATIONS: usize = 1500;
const RUNS: u32 = 6;

/// Creates two directories of the same name, one plain and one in the mount, and starts an actor
/// process for each user in both.
fn start_workers_in_plain_and_mounted_dirs(
    pair: &Pair,
    plain: &Path,
    helper: &Path,
    n: u32,
) -> [Side; 2] {
    let name = format!("run{n}");
    let create_dir_in = |parent: &Path| {
        let dir = parent.join(&name);
        fs::create_dir(&dir).expect("create");
        fs::set_permissions(&dir, PermissionsExt::from_mode(0o777)).expect("chmod");
    };
    create_dir_in(plain);
    create_dir_in(&pair.mount_path());
    let on_plain = |program: &Path| Command::new(program);
    let on_mount = |program: &Path| pair.a.command(program);
    [
        Side::start(&on_plain, helper, &plain.join(&name)),
        Side::start(&on_mount, helper, &pair.dir_a.join(&name)),
    ]
}

fn copy_helper_binary(lab: &Lab) -> PathBuf {
    let copy = lab.dir.join("hand");
    fs::copy(helper_binary(), &copy).expect("copy the hand binary");
    copy
}

/// Whether a run tests holes or preallocation. For allocated but unwritten space, the result of
/// `SEEK_DATA` depends on the page cache, so holes are checked only in runs that preallocate
/// nothing.
#[derive(Clone, Copy, PartialEq)]
enum SpaceMode {
    Holes,
    Allocated,
}

impl SpaceMode {
    fn replace_op_if_disallowed(self, op: Op) -> Op {
        let punch = (FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE).bits();
        match (self, op) {
            (SpaceMode::Holes, Op::Allocate { slot, mode, .. }) if mode != punch => {
                Op::StatOpen { slot }
            }
            (SpaceMode::Allocated, Op::Seek { slot, .. }) => Op::StatOpen { slot },
            (_, op) => op,
        }
    }
}

#[test]
fn random_operations_match_unreplicated_directory() {
    compare_with_unreplicated_directory("model", SpaceMode::Holes);
}

#[test]
fn random_operations_with_preallocation_match_unreplicated_directory() {
    compare_with_unreplicated_directory("model-allocated", SpaceMode::Allocated);
}

fn compare_with_unreplicated_directory(name: &'static str, space: SpaceMode) {
    run_scenario(name, LIMIT, move |lab| {
        let pair = Pair::start_in_sync(lab);
        let helper = copy_helper_binary(lab);
        let plain = lab.dir.join("plain");
        fs::create_dir(&plain).expect("create");
        let mut rng = Rng::new(choose_and_print_seed(name));
        let mut n = 0;
        for _ in 0..RUNS {
            let ops: Vec<_> = generate_ops(&mut rng, OPERATIONS)
                .into_iter()
                .map(|(user, op)| (user, space.replace_op_if_disallowed(op)))
                .collect();
            assert_equivalent(&ops, || {
                n += 1;
                start_workers_in_plain_and_mounted_dirs(&pair, &plain, &helper, n)
            });
        }
        let holes = Ignore {
            holes: space == SpaceMode::Allocated,
            ..Ignore::default()
        };
        pair.assert_equal_ignoring(&holes);
        // Automatic timestamps differ between the two directories. Explicitly set ones are compared
        // as operation results.
        let ignore = Ignore {
            mtime: true,
            ..holes
        };
        let found: Vec<_> = list_tree_differences(&plain, &pair.mount_path(), &ignore)
            .into_iter()
            .filter(|line| !line.starts_with(".:"))
            .collect();
        assert!(
            found.is_empty(),
            "plain directory and mount differ:\n{}",
            found.join("\n")
        );
        pair.stop_and_compare_ignoring(&holes);
    });
}

/// An `fallocate` mode that FUSE does not forward fails as on a file system without that mode, and
/// changes nothing.
#[test]
fn unsupported_fallocate_modes_change_nothing() {
    run_scenario("fallocate", LIMIT, |lab| {
        let pair = Pair::start_in_sync(lab);
        let file = fs::File::create(pair.mount_path().join("file")).expect("create");
        file.set_len(1 << 20).expect("set the file size");
        for flags in [FallocateFlags::COLLAPSE_RANGE, FallocateFlags::INSERT_RANGE] {
            assert_eq!(fallocate(&file, flags, 4096, 4096), Err(Errno::OPNOTSUPP));
        }
        assert_eq!(file.metadata().expect("stat").len(), 1 << 20);
        drop(file);
        pair.stop_and_compare();
    });
}

/// Writes through a descriptor opened before the file became immutable or append-only are refused
/// on the primary, and must not reach the secondary.
#[test]
fn refused_writes_to_immutable_files_are_not_replicated() {
    run_scenario("locked-files", LIMIT, |lab| {
        let pair = Pair::start_in_sync(lab);
        for flag in [IFlags::IMMUTABLE, IFlags::APPEND] {
            let file = fs::File::create(pair.mount_path().join(format!("file-{}", flag.bits())))
                .expect("create");
            file.write_all_at(b"content", 0).expect("write");
            let before = ioctl_getflags(&file).expect("flags");
            ioctl_setflags(&file, before | flag).expect("lock");
            for _ in 0..3 {
                assert!(file.write_all_at(b"other", 0).is_err());
                assert!(file.set_len(3).is_err());
            }
            pair.assert_equal();
            ioctl_setflags(&file, before).expect("unlock");
            file.write_all_at(b"other", 0).expect("write again");
        }
        pair.stop_and_compare();
    });
}
