//! Generators for initial trees: a typical one, and a stale one that differs from it in every way.

use super::Shape;
use crate::files::patterned_bytes;
use crate::rng::Rng;
use rustix::fs::{CWD, FileType, IFlags, Mode, ioctl_setflags, mknodat};
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, PermissionsExt, symlink};
use std::path::Path;

/// Generates the primary's tree, with about `outer * inner * files` files.
pub fn generate_tree(root: &Path, shape: Shape, seed: u64) {
    let mut rng = Rng::new(seed);
    for outer in 0..shape.outer {
        for inner in 0..shape.inner {
            let dir = root.join(format!("d{outer}/d{inner}"));
            fs::create_dir_all(&dir).expect("create directories");
            for n in 0..shape.files {
                create_random_object(root, &dir.join(format!("f{n}")), shape, &mut rng);
            }
        }
    }
    create_big_file(&root.join("big"), shape, 1);
}

/// Generates a tree that uses the same names, but differs in nearly everything else.
pub fn generate_tree_with_same_names_but_other_data(root: &Path, shape: Shape, seed: u64) {
    let mut rng = Rng::new(seed ^ 0xdead_beef);
    for outer in 0..shape.outer {
        if rng.one_in(12) {
            fs::write(
                root.join(format!("d{outer}")),
                "a file where a directory is to be",
            )
            .expect("write");
            continue;
        }
        for inner in 0..shape.inner {
            let dir = root.join(format!("d{outer}/d{inner}"));
            if rng.one_in(10) {
                continue;
            }
            fs::create_dir_all(&dir).expect("create directories");
            for n in 0..shape.files {
                if rng.one_in(5) {
                    continue;
                }
                let path = dir.join(format!("f{n}"));
                if rng.one_in(8) {
                    fs::create_dir(&path).expect("create a directory in place of a file");
                    fs::write(path.join("f1"), "below").expect("write");
                    fs::create_dir(path.join("d1")).expect("create");
                } else {
                    create_random_object(root, &path, shape, &mut rng);
                }
            }
            if rng.one_in(6) {
                let deeper = dir.join("d1/d2/d3");
                fs::create_dir_all(&deeper).expect("create directories");
                create_random_object(root, &deeper.join("surplus"), shape, &mut rng);
                set_immutable_or_append_only(&dir.join("d1"), &mut rng);
            }
        }
        // Simulate a directory that has been renamed since.
        if rng.one_in(3) {
            let inner = |n: u64| root.join(format!("d{outer}/d{n}"));
            let _ = fs::rename(
                inner(rng.random_below(shape.inner)),
                root.join(format!("d{outer}/old")),
            );
        }
    }
    create_big_file(
        &root.join("big"),
        Shape {
            big: shape.big / 2,
            ..shape
        },
        2,
    );
    for _ in 0..shape.files {
        set_immutable_or_append_only(&root.join(shape.random_file(&mut rng)), &mut rng);
        set_immutable_or_append_only(&root.join(shape.random_directory(&mut rng)), &mut rng);
    }
}

/// Creates a random object at `path`, which is sometimes a hard link to an earlier one.
fn create_random_object(root: &Path, path: &Path, shape: Shape, rng: &mut Rng) {
    match rng.random_below(40) {
        0 => drop(symlink(format!("to-{}", rng.random_below(3)), path)),
        1 => mknodat(CWD, path, FileType::Fifo, Mode::from_raw_mode(0o640), 0)
            .expect("create a FIFO"),
        2..=6 if fs::hard_link(root.join(shape.random_file(rng)), path).is_ok() => {}
        _ => {
            let size = [0, 10, 3000, 5000, 70_000, 140_000][rng.random_below(6) as usize];
            let file = File::create(path).expect("create a file");
            file.write_all_at(&patterned_bytes(size)[..], rng.random_below(2) * 65_536)
                .expect("write");
            if rng.one_in(8) {
                fs::set_permissions(
                    path,
                    PermissionsExt::from_mode(0o600 + rng.random_below(64) as u32),
                )
                .expect("chmod");
            }
        }
    }
}

/// Makes the object immutable or append-only, if it exists.
fn set_immutable_or_append_only(path: &Path, rng: &mut Rng) {
    let flag = rng.pick(&[IFlags::IMMUTABLE, IFlags::APPEND]);
    if fs::symlink_metadata(path).is_ok_and(|meta| meta.is_file() || meta.is_dir())
        && let Ok(file) = File::open(path)
    {
        let _ = ioctl_setflags(&file, flag);
    }
}

/// Creates a sparse file with a few data extents.
fn create_big_file(path: &Path, shape: Shape, seed: u64) {
    let file = File::create(path).expect("create a file");
    file.set_len(shape.big).expect("set the file size");
    let mut rng = Rng::new(seed);
    let extent = patterned_bytes(1 << 20);
    for _ in 0..(shape.big >> 21).clamp(1, 32) {
        let offset = rng.random_below(shape.big - (1 << 20));
        file.write_all_at(
            &extent,
            if rng.one_in(2) {
                offset
            } else {
                offset & !0xffff
            },
        )
        .expect("write");
    }
    file.write_all_at(&vec![0; 1 << 20], shape.big / 2)
        .expect("write zeros");
}
