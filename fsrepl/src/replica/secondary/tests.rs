use super::RecordError;
use super::frame::{validate_object_and_offset, validate_sequence_number};
use crate::id::ObjectId;
use crate::op;
use fsrepl_types::report::{Failure, FailureKind};

/// Regression test: the hint of a failed metadata write was followed by a second one.
#[test]
fn metadata_write_failure_has_exactly_one_hint() {
    let describe = |err: RecordError| {
        err.into_failure("cannot waive", "check the disk")
            .to_string()
    };
    let cause = Failure::new(
        FailureKind::Failed,
        "cannot write F",
        "disk full",
        "free space",
    );
    assert_eq!(
        describe(cause.into()),
        "cannot waive: cannot write F: disk full; free space"
    );
    assert_eq!(
        describe(RecordError::NotAReplica),
        "cannot waive: the directory is not a replica yet; check the disk"
    );
}

/// Regression test: a high-water mark near `u64::MAX` made all later objects share one ID.
#[test]
fn out_of_range_ids_and_offsets_are_rejected() {
    assert_eq!(
        validate_object_and_offset(17, 4096, 10).unwrap(),
        (ObjectId(17), 4096)
    );
    assert!(
        validate_object_and_offset(17, i64::MAX as u64, 1).is_err()
            && validate_object_and_offset(17, u64::MAX, 1).is_err()
    );
    assert!(validate_object_and_offset(u64::MAX - 1, 0, 0).is_err());
    let decode_high_water = |id: u64| op::decode::<Vec<ObjectId>>(&op::encode(&[id]));
    assert!(decode_high_water(1000).is_ok() && decode_high_water(u64::MAX - 1).is_err());
    assert!(validate_sequence_number((1, 0), u64::MAX, None, false).is_err());
}

/// Regression test: a session that began with a large write failed at its second frame.
#[test]
fn first_operation_may_span_several_frames() {
    validate_sequence_number((394, 393), 0, None, true).unwrap();
    validate_sequence_number((394, 393), 0, Some(394), false).unwrap();
    validate_sequence_number((395, 393), 394, None, false).unwrap();
    for wrong in [
        ((396, 393), 394, None),
        ((395, 395), 394, None),
        ((395, 393), 393, Some(394)),
    ] {
        assert!(
            validate_sequence_number(wrong.0, wrong.1, wrong.2, false).is_err(),
            "{wrong:?}"
        );
    }
    assert!(validate_sequence_number((0, 0), 0, None, true).is_err());
}
