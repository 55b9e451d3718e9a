//! The primary's backing file system fails and becomes read-only. Applications get errors, and if
//! the loss of the secondary cannot be recorded, the engine exits instead of ignoring it.

use crate::LIMIT;
use std::fs;
use std::io::{ErrorKind, Write};
use std::path::Path;
use tests::engine::DEFAULT_TIMEOUT;
use tests::lab::run_scenario;
use tests::pair::Pair;

#[test]
fn failed_backing_file_system_stops_primary() {
    run_scenario("primary-fails", LIMIT, |lab| {
        let (a, b) = (lab.start_host("a"), lab.start_host("b"));
        let disk = a.create_small_disk("disk", "ext4", 96);
        let dir_b = b.dir.join("data");
        let mut pair = Pair::create_on_hosts(lab, a, b, disk.join("data"), dir_b);
        pair.start();
        fs::write(pair.mount_path().join("file"), "acknowledged").expect("write");
        pair.flush_both_nodes();
        pair.a.run([
            Path::new("mount"),
            Path::new("-o"),
            Path::new("remount,abort"),
            &disk,
        ]);
        let error =
            fs::write(pair.mount_path().join("new"), "x").expect_err("the disk is read-only");
        assert!(
            matches!(error.kind(), ErrorKind::ReadOnlyFilesystem)
                || error.raw_os_error() == Some(5),
            "{error}"
        );

        let file = fs::File::options()
            .write(true)
            .open(pair.mount_path().join("file"));
        pair.secondary.take().expect("the engine is running").kill();
        let mut primary = pair.primary.take().expect("the engine is running");
        let written = file.and_then(|mut file| file.write_all(b"while alone"));
        assert!(
            written.is_err(),
            "a write was acknowledged although the loss was not recorded"
        );
        let status = primary.wait_exit(DEFAULT_TIMEOUT);
        assert_eq!(status.code(), Some(1), "{status}: {}", primary.stderr());
        assert_eq!(
            fs::read_to_string(pair.replica_path().join("file")).expect("read the replica"),
            "acknowledged"
        );
    });
}

/// Regression tests: the engine mistook an externally aborted FUSE connection for a clean shutdown.
/// Later, it left the directory writable, and no resync found the application's further writes.
#[test]
fn aborted_fuse_connection_is_reported() {
    run_scenario("aborted", LIMIT, |lab| {
        let mut pair = Pair::start_in_sync(lab);
        let abort = "mount -t fusectl none /mnt
            echo 1 > /mnt/$(($(stat -c '%Hd << 20 | %Ld' \"$1\")))/abort";
        pair.a.run([
            "sh",
            "-c",
            abort,
            "-",
            pair.dir_a.to_str().expect("the path is valid UTF-8"),
        ]);
        let is_reported = || {
            pair.primary()
                .stderr()
                .contains("connection to the replication engine was closed")
                .then_some(())
        };
        assert!(
            tests::engine::poll_until_some(crate::WORK, is_reported).is_some(),
            "{}",
            pair.primary().stderr()
        );

        let mut primary = pair.primary.take().expect("it was started");
        assert!(!primary.wait_exit(DEFAULT_TIMEOUT).success());
        let written = fs::write(pair.mount_path().join("late"), "unreplicated");
        let kind = written.map_err(|err| err.kind());
        assert_eq!(kind, Err(ErrorKind::ReadOnlyFilesystem));
    });
}
