//! While the secondary is running, other processes can read its directory but not modify it.

use crate::LIMIT;
use std::fs;
use std::io::ErrorKind;
use tests::lab::run_scenario;
use tests::pair::Pair;

#[test]
fn secondary_directory_is_read_only_while_running() {
    run_scenario("read-only", LIMIT, |lab| {
        let mut pair = Pair::start_in_sync(lab);
        fs::write(pair.mount_path().join("file"), "content").expect("write");
        let replica = pair.replica_path();
        assert_eq!(
            fs::read_to_string(replica.join("file")).expect("readable"),
            "content"
        );
        let denied = [
            fs::write(replica.join("file"), "other"),
            fs::write(replica.join("new"), ""),
            fs::remove_file(replica.join("file")),
            fs::set_permissions(
                replica.join("file"),
                std::os::unix::fs::PermissionsExt::from_mode(0o600),
            ),
        ];
        for result in denied {
            assert_eq!(
                result.expect_err("must be refused").kind(),
                ErrorKind::ReadOnlyFilesystem
            );
        }
        // A reader does not block the shutdown, and afterwards the directory is writable again.
        pair.primary.take().expect("the engine is running").stop();
        pair.secondary.take().expect("the engine is running").stop();
        fs::write(pair.replica_path().join("new"), "").expect("writable again");
    });
}
