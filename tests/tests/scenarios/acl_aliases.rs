//! Regression test: a resync copied the names under which XFS also lists ACLs to ext4. A later
//! resync wrote these stale copies back to XFS, which restored ACLs that had been revoked.

use crate::LIMIT;
use rustix::fs::{XattrFlags, getxattr, listxattr, removexattr, setxattr};
use rustix::io::Errno;
use std::fs;
use std::path::Path;
use tests::lab::run_scenario;
use tests::pair::Pair;

const ACCESS_ACL: &str = "system.posix_acl_access";
const DEFAULT_ACL: &str = "system.posix_acl_default";
const ALIASES: [&str; 2] = ["trusted.SGI_ACL_FILE", "trusted.SGI_ACL_DEFAULT"];

/// Returns an encoded ACL with an entry for `user`.
fn encode_acl(user: u32) -> Vec<u8> {
    // Tag, permissions and ID of the owner, named user, group, mask and other entries.
    let entries = [
        (0x01_u16, 7_u16, u32::MAX),
        (0x02, 5, user),
        (0x04, 5, u32::MAX),
        (0x10, 7, u32::MAX),
        (0x20, 0, u32::MAX),
    ];
    let mut value = 2_u32.to_le_bytes().to_vec();
    for (tag, permissions, id) in entries {
        value.extend(tag.to_le_bytes());
        value.extend(permissions.to_le_bytes());
        value.extend(id.to_le_bytes());
    }
    value
}

fn write_xattr(path: &Path, name: &str, value: &[u8]) -> Result<(), Errno> {
    setxattr(path, name, value, XattrFlags::empty())
}

fn read_xattr(path: &Path, name: &str) -> Result<Vec<u8>, Errno> {
    let mut value = vec![0_u8; 1024];
    let length = getxattr(path, name, &mut value)?;
    value.truncate(length);
    Ok(value)
}

fn assert_has_no_aliases(path: &Path) {
    let mut names = vec![0_u8; 1024];
    let length = listxattr(path, &mut names).expect("list the attributes");
    let names = String::from_utf8_lossy(&names[..length]);
    assert!(names.contains(ACCESS_ACL), "{names:?}");
    for alias in ALIASES {
        assert!(!names.contains(alias), "{names:?}");
        assert_eq!(read_xattr(path, alias), Err(Errno::NODATA));
    }
}

#[test]
fn resync_between_xfs_and_ext4_does_not_restore_revoked_acls() {
    run_scenario("acl-aliases", LIMIT, |lab| {
        let (a, b) = (lab.start_host("a"), lab.start_host("b"));
        let dir_a = a.create_small_disk("disk", "xfs", 320).join("data");
        let dir_b = b.create_small_disk("disk", "ext4", 600).join("data");
        let mut pair = Pair::create_on_hosts(lab, a, b, dir_a, dir_b);
        pair.start();
        pair.kill_secondary_and_wait_degraded();
        let dir = pair.mount_path().join("dir");
        fs::create_dir(&dir).expect("create the directory");
        for name in [ACCESS_ACL, DEFAULT_ACL] {
            write_xattr(&dir, name, &encode_acl(1000)).expect("set the ACL");
        }
        assert_has_no_aliases(&dir);
        for alias in ALIASES {
            assert_eq!(write_xattr(&dir, alias, b"x"), Err(Errno::OPNOTSUPP));
            assert_eq!(removexattr(&dir, alias), Err(Errno::OPNOTSUPP));
        }
        pair.restart_secondary();
        assert_has_no_aliases(&pair.replica_path().join("dir"));

        pair.primary.take().expect("the primary is running").stop();
        pair.secondary
            .take()
            .expect("the secondary is running")
            .stop();
        pair.swap_primary_and_secondary_hosts();
        pair.primary = Some(pair.primary_engine_command().args(["--alone"]).spawn());
        pair.primary().wait_ready();
        let dir = pair.mount_path().join("dir");
        removexattr(&dir, ACCESS_ACL).expect("remove the ACL");
        write_xattr(&dir, DEFAULT_ACL, &encode_acl(2000)).expect("replace the ACL");
        pair.restart_secondary();
        let copy = pair.replica_path().join("dir");
        assert_eq!(read_xattr(&copy, ACCESS_ACL), Err(Errno::NODATA));
        assert_eq!(read_xattr(&copy, DEFAULT_ACL), Ok(encode_acl(2000)));
        pair.stop_and_compare();
    });
}
