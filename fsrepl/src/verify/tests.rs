//! Tests that verification finds each kind of difference and reports no false positives.

use super::{
    Difference, DifferenceKind, Differences, Verifier, VerifyError, VerifyOptions, VerifyProgress,
};
use crate::apply::SetAttrRequest;
use crate::id::Seq;
use crate::op::{Query, QueryRequest, QueryResponse};
use crate::resync::tests::pair::Pair;
use crate::resync::tests::workload::{
    NO_CHANGES, create_file, create_file_with_content, create_object, link, mkdir, remove,
    set_or_remove_xattr, setattr, write,
};
use crate::resync::{BulkChannel, BulkError, Plan};
use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::Path;
use std::sync::atomic::AtomicBool;

fn run_verify(pair: &Pair, options: VerifyOptions) -> Result<Differences, VerifyError> {
    let (progress, stop) = (VerifyProgress::default(), AtomicBool::new(false));
    pair.with_query_connection_to_secondary(|stream, channel| {
        Verifier::new(&pair.primary, stream, channel, options, &progress, &stop).run()
    })
}

/// Creates an in-sync pair with directories, files, an extended attribute and both kinds of link.
fn create_synced_pair() -> Pair {
    let mut pair = Pair::new(1024);
    let primary = &pair.primary;
    mkdir(primary, "d").unwrap();
    mkdir(primary, "d/e").unwrap();
    create_file_with_content(primary, "d/small", b"small").unwrap();
    create_file_with_content(primary, "d/large", &vec![7; 3 << 20]).unwrap();
    create_file_with_content(primary, "d/e/attributes", b"x").unwrap();
    set_or_remove_xattr(primary, "d/e/attributes", "user.colour", Some(b"red")).unwrap();
    link(primary, "d/small", "d/e/other name").unwrap();
    create_object(primary, "d/link", libc::S_IFLNK | 0o777, Some("small")).unwrap();
    pair.run_session(Plan::compare_everything(), &|| (), None)
        .unwrap();
    pair
}

/// Asserts that there is exactly one difference and returns its kind, path, attributes and ranges.
fn expect_single_difference(
    pair: &Pair,
    options: VerifyOptions,
) -> (DifferenceKind, String, Vec<String>, Vec<(u64, u64)>) {
    let found = run_verify(pair, options).unwrap();
    assert_eq!(
        (found.count, found.listed.len()),
        (1, 1),
        "{:?}",
        found.listed
    );
    let difference = found.listed[0].clone();
    (
        difference.kind,
        difference.path,
        difference.attributes,
        difference.ranges,
    )
}

/// Flips one bit and restores the modification time, so that only the content differs.
fn flip_bit_preserving_mtime(path: &Path, offset: u64) {
    let file = OpenOptions::new()
        .read(true)
        .write(true)
        .open(path)
        .unwrap();
    let time = file.metadata().unwrap().modified().unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).unwrap();
    file.write_all_at(&[byte[0] ^ 1], offset).unwrap();
    file.set_modified(time).unwrap();
}

#[test]
fn identical_replicas_have_no_differences() {
    let pair = create_synced_pair();
    assert_eq!(
        run_verify(&pair, VerifyOptions::default()).unwrap().count,
        0
    );
    write(&pair.primary, "d/large", 1 << 20, b"mirrored").unwrap();
    assert_eq!(
        run_verify(&pair, VerifyOptions::default()).unwrap().count,
        0,
        "lazily written times must not count as a difference"
    );
}

#[test]
fn corrupt_byte_is_reported_with_its_range() {
    let pair = create_synced_pair();
    flip_bit_preserving_mtime(&pair.secondary_root.join("d/large"), (2 << 20) + 5000);
    let range = ((2 << 20) + 4096, 4096);
    assert_eq!(
        expect_single_difference(&pair, VerifyOptions::default()),
        (
            DifferenceKind::Content,
            "/d/large".into(),
            vec![],
            vec![range]
        )
    );
}

#[test]
fn differing_file_is_no_source_for_read_repair_until_it_is_equal_again() {
    let pair = create_synced_pair();
    let count_differing = || {
        run_verify(&pair, VerifyOptions::default()).unwrap();
        let known = pair.primary.differing_objects.lock();
        known.as_ref().unwrap().to_sorted_vec().len()
    };
    for expected in [1, 0] {
        flip_bit_preserving_mtime(&pair.secondary_root.join("d/large"), 10);
        assert_eq!(count_differing(), expected);
    }
}

#[test]
fn missing_extra_and_replaced_names_are_reported() {
    let pair = create_synced_pair();
    let secondary_dir = pair.secondary_root.join("d/e");
    let preserving_mtime = |change: &dyn Fn()| {
        let time = fs::metadata(&secondary_dir).unwrap().modified().unwrap();
        change();
        File::open(&secondary_dir)
            .unwrap()
            .set_modified(time)
            .unwrap();
    };
    preserving_mtime(&|| fs::write(secondary_dir.join("stranger"), "").unwrap());
    assert_eq!(
        expect_single_difference(&pair, VerifyOptions::default()),
        (
            DifferenceKind::Extra,
            "/d/e/stranger".into(),
            vec![],
            vec![]
        )
    );
    preserving_mtime(&|| fs::remove_file(secondary_dir.join("stranger")).unwrap());
    // A copy with the same content and attributes is still a different file, because it lacks the
    // other hard links.
    preserving_mtime(&|| {
        fs::copy(secondary_dir.join("other name"), secondary_dir.join("copy")).unwrap();
        fs::rename(secondary_dir.join("copy"), secondary_dir.join("other name")).unwrap();
    });
    assert_eq!(
        expect_single_difference(&pair, VerifyOptions::default()).0,
        DifferenceKind::Replaced
    );
    preserving_mtime(&|| fs::remove_file(secondary_dir.join("other name")).unwrap());
    assert_eq!(
        expect_single_difference(&pair, VerifyOptions::default()),
        (
            DifferenceKind::Missing,
            "/d/e/other name".into(),
            vec![],
            vec![]
        )
    );
    preserving_mtime(&|| fs::remove_file(secondary_dir.join("attributes")).unwrap());
    let found = run_verify(&pair, VerifyOptions::default()).unwrap();
    assert_eq!(
        found
            .listed
            .iter()
            .filter(|found| found.kind == DifferenceKind::Missing)
            .count(),
        2,
        "{:?}",
        found.listed
    );
    assert_eq!(found.count, 2, "{:?}", found.listed);
}

/// Regression test: such a file was neither compared nor reported.
#[test]
fn name_that_was_created_out_of_band_on_both_nodes_is_reported() {
    let pair = create_synced_pair();
    for (root, content) in [(&pair.primary_root, "one"), (&pair.secondary_root, "two")] {
        fs::write(root.join("d/e/stranger"), content).unwrap();
    }
    let found = run_verify(&pair, VerifyOptions::default()).unwrap();
    let expected = Difference::new("/d/e/stranger", DifferenceKind::Replaced);
    assert!(found.listed.contains(&expected), "{:?}", found.listed);
}

#[test]
fn differing_attributes_are_reported_by_name() {
    let pair = create_synced_pair();
    let path = pair.secondary_root.join("d/e/attributes");
    let expected = |attributes: &[&str]| {
        (
            DifferenceKind::Attributes,
            "/d/e/attributes".to_owned(),
            attributes.iter().map(|word| word.to_string()).collect(),
            vec![],
        )
    };
    fs::set_permissions(&path, PermissionsExt::from_mode(0o751)).unwrap();
    assert_eq!(
        expect_single_difference(&pair, VerifyOptions::default()),
        expected(&["mode"])
    );
    rustix::fs::setxattr(
        &path,
        "user.colour",
        b"blue",
        rustix::fs::XattrFlags::empty(),
    )
    .unwrap();
    rustix::fs::setxattr(&path, "user.size", b"1", rustix::fs::XattrFlags::empty()).unwrap();
    assert_eq!(
        expect_single_difference(&pair, VerifyOptions::default()),
        expected(&["mode", "xattr user.colour", "xattr user.size"])
    );
    File::open(&path)
        .unwrap()
        .set_modified(std::time::UNIX_EPOCH)
        .unwrap();
    setattr(
        &pair.primary,
        "d/e/attributes",
        SetAttrRequest {
            mode: Some(0o640),
            ..NO_CHANGES
        },
    )
    .unwrap();
    // The replicated change has corrected both the mode and the modification time.
    assert_eq!(
        expect_single_difference(&pair, VerifyOptions::default()),
        expected(&["xattr user.colour", "xattr user.size"])
    );
}

#[test]
fn sparse_hole_equals_zeros_but_not_other_data() {
    let mut pair = Pair::new(1024);
    create_file_with_content(&pair.primary, "sparse", b"head").unwrap();
    write(&pair.primary, "sparse", 64 << 20, b"tail").unwrap();
    create_file_with_content(&pair.primary, "zeros", &vec![0; 1 << 20]).unwrap();
    pair.run_session(Plan::compare_everything(), &|| (), None)
        .unwrap();
    let zeros = pair.secondary_root.join("zeros");
    let file = OpenOptions::new().write(true).open(&zeros).unwrap();
    let time = file.metadata().unwrap().modified().unwrap();
    let flags = rustix::fs::FallocateFlags::PUNCH_HOLE | rustix::fs::FallocateFlags::KEEP_SIZE;
    rustix::fs::fallocate(&file, flags, 128 << 10, 512 << 10).unwrap();
    file.set_modified(time).unwrap();
    assert_eq!(
        run_verify(&pair, VerifyOptions::default()).unwrap().count,
        0
    );
    let path = pair.secondary_root.join("sparse");
    flip_bit_preserving_mtime(&path, (40 << 20) + 12345);
    let range = ((40 << 20) + 12288, 4096);
    assert_eq!(
        expect_single_difference(&pair, VerifyOptions::default()),
        (
            DifferenceKind::Content,
            "/sparse".into(),
            vec![],
            vec![range]
        )
    );
}

#[test]
fn large_directory_is_compared_across_several_responses() {
    let mut pair = Pair::new(1024);
    let name = |n: u32| format!("{n:05}{}", "x".repeat(100));
    for n in 0..6000 {
        create_file(&pair.primary, &name(n)).unwrap();
    }
    pair.run_session(Plan::compare_everything(), &|| (), None)
        .unwrap();
    let time = fs::metadata(&pair.secondary_root)
        .unwrap()
        .modified()
        .unwrap();
    fs::rename(
        pair.secondary_root.join(name(3000)),
        pair.secondary_root.join(name(5999) + "y"),
    )
    .unwrap();
    File::open(&pair.secondary_root)
        .unwrap()
        .set_modified(time)
        .unwrap();
    let found = run_verify(&pair, VerifyOptions::default()).unwrap();
    let kinds: Vec<_> = found
        .listed
        .iter()
        .map(|found| (found.kind, found.path.clone()))
        .collect();
    assert_eq!(
        kinds,
        [
            (DifferenceKind::Missing, format!("/{}", name(3000))),
            (DifferenceKind::Extra, format!("/{}y", name(5999)))
        ]
    );
}

#[test]
fn verify_stops_on_request() {
    let pair = create_synced_pair();
    let (progress, stop) = (VerifyProgress::default(), AtomicBool::new(true));
    let outcome = pair.with_query_connection_to_secondary(|stream, channel| {
        Verifier::new(
            &pair.primary,
            stream,
            channel,
            VerifyOptions::default(),
            &progress,
            &stop,
        )
        .run()
    });
    assert!(matches!(outcome, Err(VerifyError::Stopped)));
}

/// Runs `action` just before the first request for content digests.
struct BeforeContent<'a> {
    channel: &'a mut dyn BulkChannel,
    action: Option<&'a dyn Fn()>,
}

impl BulkChannel for BeforeContent<'_> {
    fn send(&mut self, query: &Query, after: Seq) -> Result<(), BulkError> {
        let is_content = matches!(query.request, QueryRequest::Blocks { .. });
        if let Some(action) = self.action.take_if(|_| is_content) {
            action();
        }
        self.channel.send(query, after)
    }

    fn receive(&mut self) -> Result<QueryResponse, BulkError> {
        self.channel.receive()
    }
}

#[test]
fn file_that_becomes_excluded_during_verify_is_not_a_difference() {
    let mut pair = Pair::with_exclusions(1024, &["/excluded"]);
    create_file_with_content(&pair.primary, "file", b"content").unwrap();
    pair.run_session(Plan::compare_everything(), &|| (), None)
        .unwrap();
    let exclude_file = || {
        link(&pair.primary, "file", "excluded").unwrap();
        remove(&pair.primary, "file").unwrap();
    };
    let (progress, stop) = (VerifyProgress::default(), AtomicBool::new(false));
    let found = pair.with_query_connection_to_secondary(|stream, channel| {
        let mut channel = BeforeContent {
            channel,
            action: Some(&exclude_file),
        };
        let found = Verifier::new(
            &pair.primary,
            stream,
            &mut channel,
            VerifyOptions::default(),
            &progress,
            &stop,
        )
        .run();
        assert!(channel.action.is_none());
        found
    });
    assert_eq!(found.unwrap().count, 0);
}
