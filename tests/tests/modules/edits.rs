//! Tests `edit_file`, through which the templates change every persistent file.

use crate::LIMIT;
use crate::rig::{create_owned_dir, path_as_str};
use rustix::fs::{XattrFlags, getxattr, setxattr};
use std::fs;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::Path;
use tests::hosts::Host;
use tests::lab::run_scenario;

/// Edits `file` as the user `nobody`, and returns true on success.
fn edit(host: &Host, file: &Path, filter: &str) -> bool {
    let library = concat!(env!("CARGO_MANIFEST_DIR"), "/../modules/shared/lib.sh");
    let script = r#". "$0" && edit_file nobody "$1" sh -c "$2""#;
    let output = host.try_run(["sh", "-c", script, library, path_as_str(file), filter]);
    eprint!("{}", String::from_utf8_lossy(&output.stderr));
    output.status.success()
}

#[test]
fn edit_is_atomic_and_preserves_attributes() {
    run_scenario("module-edit", LIMIT, |lab| {
        let host = lab.start_host("a");
        host.run(["chmod", "755", path_as_str(&host.dir)]);
        let dir = create_owned_dir(&host, "data", "nobody");
        let (file, link) = (dir.join("a file"), dir.join("link"));
        assert!(edit(&host, &file, "echo old"));
        symlink(&file, &link).unwrap();
        host.run(["chmod", "640", path_as_str(&file)]);
        setxattr(&file, "user.label", b"x", XattrFlags::empty()).unwrap();
        let read_attributes = || {
            let found = fs::metadata(&file).unwrap();
            let label = getxattr(&file, "user.label", &mut [0; 8]);
            (found.uid(), found.gid(), found.mode(), label)
        };
        let before = read_attributes();
        for interruption in ["echo part; exit 1", "echo part; kill -9 $PPID"] {
            assert!(!edit(&host, &link, interruption));
            assert_eq!(fs::read_to_string(&file).unwrap(), "old\n");
        }
        assert!(edit(&host, &link, "cat; echo new"));
        assert_eq!(fs::read_to_string(&file).unwrap(), "old\nnew\n");
        assert_eq!(read_attributes(), before);
        assert!(link.is_symlink());
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 2);

        // A group that cannot be preserved matters only if it affects access.
        host.run(["chgrp", "root", path_as_str(&file)]);
        assert!(!edit(&host, &file, "cat"));
        host.run(["chmod", "600", path_as_str(&file)]);
        assert!(edit(&host, &file, "cat"));

        // A file that cannot be examined is not replaced like a missing one.
        symlink("loop", dir.join("loop")).unwrap();
        assert!(!edit(&host, &dir.join("loop"), "cat"));
    });
}

#[test]
fn edit_grants_the_user_no_privileges() {
    run_scenario("module-edit-hostile", LIMIT, |lab| {
        let host = lab.start_host("a");
        host.run(["chmod", "755", path_as_str(&host.dir)]);
        let dir = create_owned_dir(&host, "data", "nobody");
        let (victim, missing) = (host.dir.join("victim"), host.dir.join("missing"));
        let shared = dir.join("shared");
        for file in [&victim, &shared] {
            fs::write(file, "root's").unwrap();
        }
        host.run(["chmod", "666", path_as_str(&shared)]);
        host.run(["mkfifo", "-m", "666", path_as_str(&dir.join("fifo"))]);
        symlink(&victim, dir.join("link")).unwrap();
        symlink(&missing, dir.join("dangling")).unwrap();
        for name in ["link", "dangling", "fifo", "shared"] {
            assert!(!edit(&host, &dir.join(name), "echo changed"), "{name}");
        }
        for file in [&victim, &shared] {
            assert_eq!(fs::read_to_string(file).unwrap(), "root's");
        }
        assert!(!missing.exists());
    });
}
