//! Files created with `O_TMPFILE` and linked in each state of the pair.

use super::pair::Pair;
use super::workload::{
    DEFAULT_ACL, NO_CHANGES, ROOT, create_file_with_content, create_tmpfile, encode_acl,
    link_by_id, lookup_path, mkdir, run_to_completion, set_or_remove_xattr, write, write_by_id,
};
use crate::apply::{META_DIR, SetAttrRequest};
use crate::limits::MAX_STAGED_RENAME_BYTES;
use crate::op::kind;
use crate::resync::Plan;
use rustix::io::Errno;
use std::ffi::OsStr;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

fn create_in_sync_pair() -> Pair {
    let mut pair = Pair::new(1024);
    create_file_with_content(&pair.primary, "existing", b"old").unwrap();
    pair.run_session(Plan::compare_everything(), &|| (), None)
        .unwrap();
    pair
}

/// Asserts that the trees are equal without a further resync, and that the secondary's staging
/// directory for incoming `O_TMPFILE` files is empty.
fn assert_replicated(pair: &Pair) {
    assert!(
        !pair.take_secondary_disconnected_flag(),
        "the secondary was disconnected"
    );
    pair.disconnect_replicas();
    pair.assert_equal("after the link");
    let staging = pair.secondary_root.join(META_DIR).join("unnamed");
    assert_eq!(std::fs::read_dir(staging).unwrap().count(), 0);
}

#[test]
fn linking_a_large_tmpfile_does_not_disconnect_the_secondary() {
    for during_resync in [false, true] {
        let mut pair = create_in_sync_pair();
        let volume = pair.primary.clone();
        let id = create_tmpfile(&volume, "").unwrap();
        write_by_id(&volume, id, MAX_STAGED_RENAME_BYTES, b"the end").unwrap();
        if during_resync {
            pair.disconnect_replicas();
            write(&volume, "existing", 0, b"new").unwrap();
            let link = || {
                if lookup_path(&volume, "large").is_err() {
                    link_by_id(&volume, id, "large").unwrap();
                }
            };
            pair.run_session(pair.build_resync_plan(), &link, None)
                .unwrap();
        } else {
            link_by_id(&volume, id, "large").unwrap();
        }
        assert_eq!(lookup_path(&volume, "large"), Ok(id));
        assert_replicated(&pair);
    }
}

#[test]
fn failed_tmpfile_link_discards_secondarys_copy_and_can_be_retried() {
    let pair = create_in_sync_pair();
    let id = create_tmpfile(&pair.primary, "").unwrap();
    write_by_id(&pair.primary, id, 0, b"first").unwrap();
    assert_eq!(link_by_id(&pair.primary, id, "existing"), Err(Errno::EXIST));
    write_by_id(&pair.primary, id, 5, b" and second").unwrap();
    link_by_id(&pair.primary, id, "new").unwrap();
    assert_replicated(&pair);
}

/// Writes can arrive during `linkat`, because the kernel does not serialise it with the writeback
/// of a memory mapping.
#[test]
fn writes_while_linking_a_tmpfile_are_replicated() {
    let pair = create_in_sync_pair();
    let id = create_tmpfile(&pair.primary, "").unwrap();
    write_by_id(&pair.primary, id, 0, &vec![1; 32 << 20]).unwrap();
    let (volume, linked) = (&pair.primary, AtomicBool::new(false));
    std::thread::scope(|threads| {
        threads.spawn(|| {
            // Each write has an offset of its own, so no later one hides its loss.
            for offset in (0..1 << 20).take_while(|_| !linked.load(SeqCst)) {
                write_by_id(volume, id, offset, &[2]).unwrap();
            }
        });
        link_by_id(volume, id, "new").unwrap();
        linked.store(true, SeqCst);
    });
    assert_replicated(&pair);
}

#[test]
fn secondary_flushes_tmpfile_only_if_application_flushed_it() {
    let pair = create_in_sync_pair();
    for (name, flushes) in [("not-flushed", 0), ("flushed", 1)] {
        let id = create_tmpfile(&pair.primary, "").unwrap();
        write_by_id(&pair.primary, id, 0, b"content").unwrap();
        if flushes > 0 {
            run_to_completion(|done| pair.primary.fsync(id, true, done)).unwrap();
        }
        link_by_id(&pair.primary, id, name).unwrap();
        assert_eq!(pair.pipe.count_ops_of_kind(kind::FSYNC), flushes);
    }
}

/// Regression test: the secondary set the size of a received `O_TMPFILE` file after its extended
/// attributes, which removed the file's capabilities.
#[test]
fn a_file_that_ends_in_a_hole_keeps_its_capabilities() {
    let pair = create_in_sync_pair();
    let id = create_tmpfile(&pair.primary, "").unwrap();
    let size = SetAttrRequest {
        size: Some(1 << 20),
        ..NO_CHANGES
    };
    run_to_completion(|done| pair.primary.setattr(ROOT, id, size, done)).unwrap();
    // A `security.capability` value (format revision 2) that permits CAP_NET_RAW.
    let value = [0x0200_0000_u32, 1 << 13, 0, 0, 0]
        .map(u32::to_le_bytes)
        .concat();
    let name = OsStr::new("security.capability");
    run_to_completion(|done| pair.primary.setxattr(ROOT, id, name, Some(&value), 0, done)).unwrap();
    link_by_id(&pair.primary, id, "program").unwrap();
    assert_replicated(&pair);
}

/// Regression test: the secondary receives `O_TMPFILE` files in a staging directory, which passed
/// on to them the default ACL that it had inherited from the root.
#[test]
fn tmpfile_inherits_no_default_acl_on_the_secondary() {
    let mut pair = Pair::new(1024);
    let staging = pair.secondary_root.join(META_DIR).join("unnamed");
    rustix::fs::setxattr(
        &staging,
        DEFAULT_ACL,
        &encode_acl(7),
        rustix::fs::XattrFlags::empty(),
    )
    .unwrap();
    mkdir(&pair.primary, "shared").unwrap();
    set_or_remove_xattr(&pair.primary, "shared", DEFAULT_ACL, Some(&encode_acl(8))).unwrap();
    pair.run_session(Plan::compare_everything(), &|| (), None)
        .unwrap();
    for (dir, name) in [("", "shared/without-acl"), ("shared", "with-acl")] {
        link_by_id(
            &pair.primary,
            create_tmpfile(&pair.primary, dir).unwrap(),
            name,
        )
        .unwrap();
    }
    assert_replicated(&pair);
}
