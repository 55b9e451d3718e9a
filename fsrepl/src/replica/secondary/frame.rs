//! Decodes and validates the frames of operations.

use super::error::ProtocolError;
use crate::apply::remote::Incoming;
use crate::id::{ObjectId, Seq, Timestamp};
use fsrepl_net::wire::Frame;

/// Returns the operation that `frame` carries.
pub(super) fn decode_frame<'a>(frame: &Frame<'a>) -> Result<Incoming<'a>, ProtocolError> {
    let (header, length) = (frame.header, frame.payload.len());
    let (object, offset) =
        validate_object_and_offset(header.object.get(), header.offset.get(), length)?;
    Ok(Incoming {
        kind: header.kind,
        flags: header.flags,
        object,
        offset,
        mtime: Timestamp {
            sec: header.mtime_sec.get(),
            nsec: header.mtime_nsec.get(),
        },
        aux: header.aux.get(),
        body: frame.body,
        payload: frame.payload,
    })
}

/// Validates the object ID and offset of a frame, so that later arithmetic on them cannot overflow.
pub(super) fn validate_object_and_offset(
    object: u64,
    offset: u64,
    length: usize,
) -> Result<(ObjectId, u64), ProtocolError> {
    let object = ObjectId::try_from(object)?;
    match offset.checked_add(length as u64) {
        Some(end) if end <= i64::MAX as u64 => Ok((object, offset)),
        _ => Err(ProtocolError::FileTooLarge { offset, length }),
    }
}

/// Checks that a frame of operation `seq`, sent when everything up to `after` had been
/// acknowledged, is valid now. `open` is the operation of which more frames are expected. `first`
/// is true for the session's first frame, which may have any sequence number.
pub(super) fn validate_sequence_number(
    (seq, after): (Seq, Seq),
    applied: Seq,
    open: Option<Seq>,
    first: bool,
) -> Result<(), ProtocolError> {
    let next = applied
        .checked_add(1)
        .ok_or(ProtocolError::SequenceExhausted)?;
    let expected = open.unwrap_or(next);
    if seq != expected && !(first && seq > 0) {
        return Err(ProtocolError::OutOfSequence { seq, expected });
    }
    // Check only an operation's first frame, because `applied` is not set until the last frame of
    // the session's first operation.
    if !first && open.is_none() && after > applied {
        return Err(ProtocolError::UnacknowledgedDependency { seq, after });
    }
    Ok(())
}
