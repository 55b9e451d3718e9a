//! Tests that valid frames round-trip and that invalid ones are rejected.

use super::WireError;
use super::frame::{
    FrameReader, HEADER_LEN, Header, LENGTH_LEN, MAX_FRAME_LEN, Opener, Recv, Sealer, TAG_LEN,
};
use crate::limits;
use proptest::prelude::*;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::io;
use zeroize::Zeroizing;

fn create_sealer_and_opener() -> (Sealer, Opener) {
    let secret = || Some(Zeroizing::new([7; 32]));
    (Sealer::new(secret()), Opener::new(secret()))
}

/// Delivers at most one of the given chunks per call, and then ends the stream.
struct Chunks(RefCell<VecDeque<Vec<u8>>>);

impl Chunks {
    fn new(chunks: impl IntoIterator<Item = Vec<u8>>) -> Self {
        Chunks(RefCell::new(
            chunks.into_iter().filter(|c| !c.is_empty()).collect(),
        ))
    }
}

impl Recv for Chunks {
    fn recv(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let mut chunks = self.0.borrow_mut();
        let Some(mut chunk) = chunks.pop_front() else {
            return Ok(0);
        };
        let n = chunk.len().min(buf.len());
        assert!(n > 0, "recv was called with an empty buffer");
        buf[..n].copy_from_slice(&chunk[..n]);
        if n < chunk.len() {
            chunks.push_front(chunk.split_off(n));
        }
        Ok(n)
    }
}

type OwnedFrame = (u64, Vec<u8>, Vec<u8>);

fn seal_all(sealer: &mut Sealer, frames: &[OwnedFrame]) -> Vec<u8> {
    let mut out = Vec::new();
    for (seq, body, payload) in frames {
        sealer
            .seal(
                &mut Header::new(3).with_sequence(*seq, 0),
                body,
                payload,
                &mut out,
            )
            .expect("fits");
    }
    out
}

/// Reads frames until an error occurs, and returns the frames and the error.
fn read_until_error<R: Recv>(reader: &mut FrameReader<R>) -> (Vec<OwnedFrame>, WireError) {
    let mut frames = Vec::new();
    loop {
        loop {
            let had_frame = reader.has_frame();
            match reader.next_frame() {
                Ok(Some(f)) => {
                    frames.push((f.header.seq.get(), f.body.to_vec(), f.payload.to_vec()))
                }
                Ok(None) => {
                    assert!(!had_frame);
                    break;
                }
                Err(e) => return (frames, e),
            }
        }
        if let Err(e) = reader.fill_buffer() {
            return (frames, e);
        }
    }
}

fn read_all(bytes: Vec<u8>, opener: Opener) -> (Vec<OwnedFrame>, WireError) {
    read_until_error(&mut FrameReader::new(Chunks::new([bytes]), opener))
}

fn sample_frames() -> Vec<OwnedFrame> {
    vec![
        (1, vec![], vec![1; 100]),
        (2, vec![2; 50], vec![]),
        (3, vec![3; 9], vec![4; 4096]),
    ]
}

#[test]
fn encrypted_frame_matches_documented_layout() {
    let (mut sealer, mut opener) = create_sealer_and_opener();
    let mut header = Header::new(9)
        .with_sequence(5, 4)
        .with_object_id_and_offset(77, 1 << 40)
        .with_mtime(-1, 999)
        .with_flags(1)
        .with_kind_specific_fields(6, 8);
    let mut out = b"before".to_vec();
    sealer
        .seal(&mut header, b"body", b"payload", &mut out)
        .expect("fits");
    let frame = &mut out[6..];
    assert_eq!(frame.len(), LENGTH_LEN + HEADER_LEN + 4 + 7 + TAG_LEN);
    let field = *frame.first_chunk().expect("a length");
    assert_eq!(
        u32::from_le_bytes(field) as usize,
        HEADER_LEN + 4 + 7 + TAG_LEN
    );
    assert!(
        !frame.windows(7).any(|w| w == b"payload"),
        "the payload was sent in plaintext"
    );
    let opened = opener.open(field, &mut frame[LENGTH_LEN..]).expect("opens");
    assert_eq!(
        (*opened.header, opened.body, opened.payload),
        (header, &b"body"[..], &b"payload"[..])
    );
}

#[test]
fn unencrypted_frame_has_plaintext_payload_and_zero_tag() {
    let mut out = Vec::new();
    Sealer::insecure()
        .seal(&mut Header::new(1), b"", b"payload", &mut out)
        .expect("fits");
    assert_eq!(out.len(), LENGTH_LEN + HEADER_LEN + 7 + TAG_LEN);
    assert_eq!(
        &out[LENGTH_LEN + HEADER_LEN..],
        b"payload\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0"
    );
    let (frames, end) = read_all(out, Opener::insecure());
    assert_eq!(frames, [(0, vec![], b"payload".to_vec())]);
    assert!(matches!(end, WireError::Closed));
}

#[test]
fn concatenated_frames_are_read_one_by_one() {
    let (mut sealer, opener) = create_sealer_and_opener();
    let (frames, end) = read_all(seal_all(&mut sealer, &sample_frames()), opener);
    assert_eq!(frames, sample_frames());
    assert!(matches!(end, WireError::Closed));
}

#[test]
fn sealing_into_preallocated_buffer_does_not_allocate() {
    let (mut sealer, _) = create_sealer_and_opener();
    let mut out = Vec::with_capacity(LENGTH_LEN + HEADER_LEN + 4096 + TAG_LEN);
    let at = out.as_ptr();
    sealer
        .seal(&mut Header::new(1), &[], &[0; 4096], &mut out)
        .expect("fits");
    assert_eq!((out.as_ptr(), out.len()), (at, out.capacity()));
}

#[test]
fn largest_frame_round_trips_and_larger_is_rejected() {
    let (mut sealer, opener) = create_sealer_and_opener();
    let largest = vec![(
        1,
        vec![1; limits::FRAME_BODY],
        vec![2; limits::FRAME_PAYLOAD],
    )];
    let mut out = seal_all(&mut sealer, &largest);
    for (body, payload) in [(limits::FRAME_BODY + 1, 0), (0, limits::FRAME_PAYLOAD + 1)] {
        let before = out.len();
        let refused = sealer.seal(
            &mut Header::new(1),
            &vec![0; body],
            &vec![0; payload],
            &mut out,
        );
        assert!(matches!(refused, Err(WireError::TooLong { .. })) && out.len() == before);
    }
    out.extend(seal_all(&mut sealer, &sample_frames()));
    let (frames, _) = read_all(out, opener);
    assert_eq!(
        frames,
        [largest, sample_frames()].concat(),
        "a rejected frame must not consume a frame number"
    );
}

#[test]
fn every_altered_byte_is_noticed() {
    let frame = seal_all(
        &mut create_sealer_and_opener().0,
        &[(1, vec![1; 10], vec![2; 10])],
    );
    for at in 0..frame.len() {
        let mut altered = frame.clone();
        altered[at] ^= 0x40;
        let (frames, end) = read_all(altered, create_sealer_and_opener().1);
        assert!(frames.is_empty(), "byte {at}");
        assert!(
            matches!(
                end,
                WireError::AuthenticationFailed
                    | WireError::InvalidLength { .. }
                    | WireError::Truncated
            ),
            "byte {at}: {end}"
        );
    }
}

#[test]
fn replayed_reordered_and_missing_frames_are_noticed() {
    let (mut sealer, _) = create_sealer_and_opener();
    let [a, b, c] = [1, 2, 3].map(|seq| seal_all(&mut sealer, &[(seq, vec![], vec![0; 8])]));
    for (stream, good) in [
        ([&a, &a, &b], 1),
        ([&b, &a, &c], 0),
        ([&a, &c, &b], 1),
        ([&c, &c, &c], 0),
    ] {
        let (frames, end) = read_all(
            stream.into_iter().flatten().copied().collect(),
            create_sealer_and_opener().1,
        );
        assert_eq!(frames.len(), good);
        assert!(matches!(end, WireError::AuthenticationFailed), "{end}");
    }
}

#[test]
fn stream_ending_inside_frame_reports_truncation() {
    let frame = seal_all(
        &mut create_sealer_and_opener().0,
        &[(1, vec![], vec![0; 8])],
    );
    for keep in 1..frame.len() {
        let (frames, end) = read_all(frame[..keep].to_vec(), create_sealer_and_opener().1);
        assert!(
            frames.is_empty() && matches!(end, WireError::Truncated),
            "{keep}: {end}"
        );
    }
}

#[test]
fn reader_stays_failed_after_a_protocol_error() {
    let (mut sealer, opener) = create_sealer_and_opener();
    let mut bytes = seal_all(&mut sealer, &sample_frames());
    bytes[LENGTH_LEN] ^= 1;
    let mut reader = FrameReader::new(Chunks::new([bytes]), opener);
    assert!(matches!(
        read_until_error(&mut reader),
        (none, WireError::AuthenticationFailed) if none.is_empty()
    ));
    assert!(matches!(reader.next_frame(), Err(WireError::Failed)));
    assert!(matches!(reader.fill_buffer(), Err(WireError::Failed)));
}

#[test]
fn hostile_lengths_are_refused_before_anything_is_allocated() {
    for length in [
        0,
        1,
        HEADER_LEN + TAG_LEN - 1,
        MAX_FRAME_LEN + 1,
        u32::MAX as usize,
    ] {
        let mut reader = FrameReader::new(
            Chunks::new([(length as u32).to_le_bytes().to_vec()]),
            create_sealer_and_opener().1,
        );
        assert!(matches!(
            read_until_error(&mut reader).1,
            WireError::InvalidLength { length: l, .. } if l == length
        ));
        assert_eq!(reader.capacity(), limits::RECEIVE_BUFFER);
    }
}

#[test]
fn inconsistent_header_lengths_are_rejected() {
    for (body, payload) in [
        (1, 0),
        (0, 1),
        (u32::MAX, 1),
        (u32::MAX, u32::MAX),
        (8, 1),
        (limits::FRAME_BODY as u32 + 1, 0),
    ] {
        let mut frame = Vec::new();
        Sealer::insecure()
            .seal(&mut Header::new(1), b"", b"12345678", &mut frame)
            .expect("fits");
        frame[LENGTH_LEN + 4..LENGTH_LEN + 8].copy_from_slice(&body.to_le_bytes());
        frame[LENGTH_LEN + 8..LENGTH_LEN + 12].copy_from_slice(&payload.to_le_bytes());
        let (frames, end) = read_all(frame, Opener::insecure());
        assert!(
            frames.is_empty() && matches!(end, WireError::LengthMismatch { .. }),
            "{body} {payload}: {end}"
        );
    }
}

#[test]
fn both_ends_rekey_at_the_same_frame() {
    let (mut sealer, mut opener) = create_sealer_and_opener();
    sealer.skip_to_frame(limits::FRAMES_PER_KEY - 2);
    opener.skip_to_frame(limits::FRAMES_PER_KEY - 2);
    let (frames, end) = read_all(seal_all(&mut sealer, &sample_frames()), opener);
    assert_eq!(frames, sample_frames());
    assert!(matches!(end, WireError::Closed));
}

#[test]
fn rekeying_changes_the_key() {
    // Seal the same frame number with and without crossing the rekeying point.
    let number = limits::FRAMES_PER_KEY + 1;
    let end = |first: u64| {
        let (mut sealer, mut opener) = create_sealer_and_opener();
        sealer.skip_to_frame(first);
        let mut frame = Vec::new();
        for _ in first..=number {
            frame = seal_all(&mut sealer, &sample_frames()[..1]);
        }
        opener.skip_to_frame(number);
        read_all(frame, opener).1
    };
    assert!(matches!(end(number), WireError::Closed));
    assert!(matches!(end(number - 1), WireError::AuthenticationFailed));
}

#[test]
fn frame_numbers_never_wrap() {
    let (mut sealer, mut opener) = create_sealer_and_opener();
    sealer.skip_to_frame(u64::MAX);
    opener.skip_to_frame(u64::MAX);
    let mut out = Vec::new();
    assert!(matches!(
        sealer.seal(&mut Header::new(1), b"", b"", &mut out),
        Err(WireError::Exhausted)
    ));
    assert!(out.is_empty());
    let mut sealed = [0; HEADER_LEN + TAG_LEN];
    assert!(matches!(
        opener.open((80u32).to_le_bytes(), &mut sealed),
        Err(WireError::Exhausted)
    ));
}

#[test]
fn reader_is_usable_after_a_timeout() {
    struct ScriptedRecv(RefCell<Vec<io::Result<Vec<u8>>>>);
    impl Recv for ScriptedRecv {
        fn recv(&mut self, buf: &mut [u8]) -> io::Result<usize> {
            let bytes = self.0.borrow_mut().pop().unwrap_or(Ok(vec![]))?;
            buf[..bytes.len()].copy_from_slice(&bytes);
            Ok(bytes.len())
        }
    }
    let (mut sealer, opener) = create_sealer_and_opener();
    let bytes = seal_all(&mut sealer, &sample_frames());
    let (a, b) = bytes.split_at(120);
    let calls = vec![
        Ok(b.to_vec()),
        Err(io::ErrorKind::WouldBlock.into()),
        Err(io::ErrorKind::Interrupted.into()),
        Ok(a.to_vec()),
    ];
    let mut reader = FrameReader::new(ScriptedRecv(RefCell::new(calls)), opener);
    let (none, err) = read_until_error(&mut reader);
    assert!(none.is_empty() && err.is_timeout(), "{err}");
    assert_eq!(read_until_error(&mut reader).0, sample_frames());
}

#[test]
fn fill_buffer_returns_zero_when_the_buffer_is_full() {
    let (mut sealer, opener) = create_sealer_and_opener();
    let many: Vec<OwnedFrame> = (0..9).map(|i| (i, vec![], vec![0; 60_000])).collect();
    let mut reader = FrameReader::new(Chunks::new([seal_all(&mut sealer, &many)]), opener);
    while reader.fill_buffer().expect("reads") > 0 {}
    assert_eq!(reader.capacity(), limits::RECEIVE_BUFFER);
    assert_eq!(read_until_error(&mut reader).0, many);
}

fn arbitrary_frames_strategy() -> impl Strategy<Value = Vec<OwnedFrame>> {
    let bytes = |max: usize| {
        prop_oneof![8 => 0..300usize, 1 => 0..=max]
            .prop_map(|n| (0..n).map(|i| i as u8).collect::<Vec<u8>>())
    };
    proptest::collection::vec(
        (
            any::<u64>(),
            bytes(limits::FRAME_BODY),
            bytes(limits::FRAME_PAYLOAD),
        ),
        0..12,
    )
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn frames_decode_identically_however_the_stream_is_split(
        frames in arbitrary_frames_strategy(),
        cuts in proptest::collection::vec(1usize..5000, 1..40),
        insecure in any::<bool>(),
    ) {
        let (mut sealer, opener) = if insecure {
            (Sealer::insecure(), Opener::insecure())
        } else {
            create_sealer_and_opener()
        };
        let mut rest = seal_all(&mut sealer, &frames);
        let mut chunks = Vec::new();
        for cut in cuts.into_iter().cycle() {
            if rest.is_empty() {
                break;
            }
            let tail = rest.split_off(cut.min(rest.len()));
            chunks.push(std::mem::replace(&mut rest, tail));
        }
        let mut reader = FrameReader::new(Chunks::new(chunks), opener);
        let (got, end) = read_until_error(&mut reader);
        prop_assert_eq!(got, frames);
        prop_assert!(matches!(end, WireError::Closed));
        prop_assert!(reader.capacity() <= limits::RECEIVE_BUFFER_MAX);
    }

    #[test]
    fn arbitrary_input_fails_with_bounded_memory(
        chunks in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..2000), 0..20),
        length in proptest::option::of(0u32..(MAX_FRAME_LEN as u32 + 10)),
        insecure in any::<bool>(),
    ) {
        let opener = if insecure {
            Opener::insecure()
        } else {
            create_sealer_and_opener().1
        };
        let first = length.map(|l| l.to_le_bytes().to_vec()).into_iter();
        let mut reader = FrameReader::new(Chunks::new(first.chain(chunks)), opener);
        let (frames, _) = read_until_error(&mut reader);
        prop_assert!(insecure || frames.is_empty());
        prop_assert!(reader.capacity() <= limits::RECEIVE_BUFFER_MAX);
    }
}

/// Run with `cargo test --release -p fsrepl-net benchmark_seal_and_open -- --ignored --nocapture`.
#[test]
#[ignore = "a measurement"]
fn benchmark_seal_and_open() {
    for (name, keyed) in [("sealed", true), ("insecure", false)] {
        for size in [0, 4096, limits::FRAME_PAYLOAD] {
            let (mut sealer, mut opener) = if keyed {
                create_sealer_and_opener()
            } else {
                (Sealer::insecure(), Opener::insecure())
            };
            let payload = vec![0x5a; size];
            let mut out = Vec::with_capacity(limits::FRAME_TOTAL);
            let rounds = 200_000_000 / (size + 2000);
            let (mut sealing, mut opening) = (std::time::Duration::ZERO, std::time::Duration::ZERO);
            let batch = 16.min((1 << 20) / (size + 100)).max(1);
            for _ in 0..rounds / batch {
                out.clear();
                let start = std::time::Instant::now();
                for _ in 0..batch {
                    sealer
                        .seal(&mut Header::new(1), &[], &payload, &mut out)
                        .expect("fits");
                }
                let middle = std::time::Instant::now();
                for frame in out.chunks_exact_mut(LENGTH_LEN + HEADER_LEN + size + TAG_LEN) {
                    let (field, rest) = frame.split_first_chunk_mut().expect("a length");
                    std::hint::black_box(opener.open(*field, rest).expect("opens"));
                }
                sealing += middle - start;
                opening += middle.elapsed();
            }
            let per =
                |t: std::time::Duration| t.as_secs_f64() * 1e6 / (rounds / batch * batch) as f64;
            eprintln!(
                "{name:>8} {size:>6} B: seal {:.2} µs, open {:.2} µs, together {:.2} µs",
                per(sealing),
                per(opening),
                per(sealing + opening)
            );
        }
    }
}
