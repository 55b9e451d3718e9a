//! The replication protocol: handshake, frames, message bodies, and both ends of a session.

use crate::Target;
use crate::input::{PlainFrame, check_msgpack_round_trip, fixed_key_ring, from_json, join_records};
use crate::sandbox::{open_dir, run_in_chroot};
use crate::sockets::{
    self, default_deadline, encode_stream_tampering_input, run_protocol_with_tampered_stream,
    send_and_shut_down,
};
use fsrepl::activity_log::DirtySet;
use fsrepl::activity_log::PeerPosition;
use fsrepl::apply::Exclude;
use fsrepl::id::ObjectId;
use fsrepl_types::identity::Identity;

use fsrepl::objects::Objects;
use fsrepl::op::{self, Op, QueryRequest, QueryResult, kind};
use fsrepl::replica::primary::Primary;
use fsrepl::replica::secondary::{
    RecordError, Session, SessionDirectory, SessionEnd, SessionObserver,
};

use fsrepl::replica::{Ack, Hello, Refusal, Welcome};
use fsrepl::resync::digest;
use fsrepl::{limits, verify};
use fsrepl_net::transport::{self, Link, ReaderThread, Receiver, Transport};
use fsrepl_net::wire::{self, Auth, Channel, FrameReader, Header, Opener, Recv, Sealer, WireError};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::fs;
use std::io::{self, Read};
use std::net::TcpStream;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

pub const TARGETS: &[Target] = &[
    Target::new("handshake", fuzz_handshake, build_handshake_seeds),
    Target::new("frames", fuzz_frame_reader, build_frame_seeds),
    Target::new(
        "replication-bodies",
        fuzz_message_bodies,
        build_message_body_fuzz_seeds,
    ),
    Target::new(
        "secondary-session",
        fuzz_secondary_session,
        build_secondary_seeds,
    )
    .requiring_root(),
    Target::new(
        "acknowledgements",
        fuzz_acknowledgements,
        build_acknowledgement_seeds,
    ),
];

const HELLO: &[u8] = b"hello";

/// Bit 1 of the first byte selects whether the handshake uses keys. Without them, frames carry no
/// authentication, so the input reaches the code that only a peer with the key could reach
/// otherwise.
fn fuzz_handshake(input: &[u8]) -> bool {
    let is_keyed = input.first().is_some_and(|byte| byte & 2 != 0);
    let auth = match is_keyed {
        true => Auth::from(fixed_key_ring()),
        false => Auth::Insecure,
    };
    let Some((client, server)) = run_protocol_with_tampered_stream(
        input,
        |stream| wire::connect(&stream, &auth, Channel::Ordered, HELLO, default_deadline()),
        |stream| wire::accept(&stream, &auth, default_deadline(), |_, _| Ok(HELLO.into())),
    ) else {
        return false;
    };
    for established in [&client, &server].into_iter().flatten() {
        assert!(established.peer_hello.len() <= limits::MAX_HELLO_BYTES);
        assert!(
            !is_keyed || established.peer_hello == HELLO,
            "a forged hello was accepted"
        );
    }
    client.is_ok() && server.is_ok()
}

fn build_handshake_seeds() -> Vec<Vec<u8>> {
    /// The bytes that precede the hello in either direction: greeting and Noise message.
    const PREAMBLE: u16 = 64 + 48;
    let hello = to_wire_frames(&PlainFrame::encode_record(Header::new(1), b"other", &[]));
    let untouched = (0..4).map(|mode| encode_stream_tampering_input(mode, u16::MAX, &[]));
    let replaced =
        (0..2).map(|direction| encode_stream_tampering_input(direction, PREAMBLE, &hello));
    untouched.chain(replaced).collect()
}

/// Converts the frames of an input to their wire form, without keys.
fn to_wire_frames(input: &[u8]) -> Vec<u8> {
    let (mut sealer, mut wire) = (Sealer::insecure(), Vec::new());
    PlainFrame::parse_all(input).for_each(|frame| frame.seal(&mut sealer, &mut wire));
    wire
}

/// Delivers bytes in chunks of at most `size`.
struct Chunks<'a> {
    rest: &'a [u8],
    size: u64,
}

impl Recv for Chunks<'_> {
    fn recv(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        (&mut self.rest).take(self.size).read(buffer)
    }
}

/// Fuzzes the frame reader. The first byte of the input is the size of each receive. Encoding the
/// accepted frames again must reproduce the original bytes.
fn fuzz_frame_reader(input: &[u8]) -> bool {
    let Some((&size, wire)) = input.split_first() else {
        return false;
    };
    let chunks = Chunks {
        rest: wire,
        size: u64::from(size) + 1,
    };
    let mut reader = FrameReader::with_buffer(chunks, Opener::insecure(), 256);
    let (mut sealer, mut resealed) = (Sealer::insecure(), Vec::new());
    let mut read_some = || -> Result<(), WireError> {
        reader.fill_buffer()?;
        while let Some(frame) = reader.next_frame()? {
            let mut header = *frame.header;
            sealer.seal(&mut header, frame.body, frame.payload, &mut resealed)?;
        }
        Ok(())
    };
    let err = loop {
        if let Err(err) = read_some() {
            break err;
        }
    };
    assert!(wire.starts_with(&resealed), "a round trip changed a frame");
    let is_complete = matches!(err, WireError::Closed);
    assert_eq!(is_complete, resealed.len() == wire.len(), "{err}");
    is_complete
}

fn build_frame_seeds() -> Vec<Vec<u8>> {
    let wire = |input: &Vec<u8>| [&[100][..], &to_wire_frames(input)].concat();
    build_secondary_seeds().iter().map(wire).collect()
}

fn fuzz_message_bodies(input: &[u8]) -> bool {
    let digests = digest::unpack_digests(input);
    assert_eq!(
        digest::unpack_digests(&digest::pack_digests(&digests)),
        digests
    );
    let refusal = Refusal::from_text(&String::from_utf8_lossy(input));
    assert_eq!(Refusal::from_text(&refusal.to_text()), refusal);

    let (hello, response) = (
        check_msgpack_round_trip::<Hello>(input),
        check_msgpack_round_trip::<op::QueryResponse>(input),
    );
    if let Some(Hello::Ordered { directories, .. }) = &hello {
        for directory in directories {
            let _ = Exclude::new(&directory.exclude);
        }
    }
    if let Some(QueryResult::Marks {
        keys,
        id_high_water_mark: id_high_water,
        ..
    }) = response.as_ref().map(|response| &response.result)
    {
        let dirty = DirtySet::from_wire(keys.iter().copied(), *id_high_water);
        for key in dirty.keys() {
            let (first, last) = key.object_id_range();
            assert!(first <= last && key.byte_range().1 > 0 && dirty.covers(key));
        }
    }
    hello.is_some()
        | response.is_some()
        | check_msgpack_round_trip::<Welcome>(input).is_some()
        | check_msgpack_round_trip::<op::Create>(input).is_some()
        | check_msgpack_round_trip::<op::Name>(input).is_some()
        | check_msgpack_round_trip::<op::Rename>(input).is_some()
        | check_msgpack_round_trip::<op::SetAttr>(input).is_some()
        | check_msgpack_round_trip::<op::Fallocate>(input).is_some()
        | check_msgpack_round_trip::<op::Xattr>(input).is_some()
        | check_msgpack_round_trip::<op::Flags>(input).is_some()
        | check_msgpack_round_trip::<op::SyncNames>(input).is_some()
        | check_msgpack_round_trip::<op::SyncMeta>(input).is_some()
        | check_msgpack_round_trip::<op::Query>(input).is_some()
        | check_msgpack_round_trip::<op::Failed>(input).is_some()
}

/// Encodes the body of type `T` that is given as JSON. Structures may be written as arrays.
#[track_caller]
fn encode_body<T: Serialize + DeserializeOwned>(value: Value) -> Vec<u8> {
    op::encode(&from_json::<T>(value))
}

fn build_message_body_fuzz_seeds() -> Vec<Vec<u8>> {
    let id = crate::input::ID;
    let response = |result| encode_body::<op::QueryResponse>(json!([1, result]));
    let mut seeds = vec![
        encode_body::<Hello>(json!({"Ordered": {
            "session": id, "sender": Identity::for_new_replica_set("data"), "incarnation": id,
            "lost_power": false, "timeout_ms": 1000,
            "directories": [[16, ["/a/**", "*.{pid,tmp}"], [[16, 0]]]],
        }})),
        encode_body::<Welcome>(json!(["reason", "code", 1, id, [["Changed", 16]]])),
        response(json!({"Digests": [[4096, [1, 0, 0]]]})),
        response(json!({"Stats": [[1, [2, 3]], null]})),
        response(json!({
            "Marks": {
                "keys": [[16, 0], [1, 1u64 << 56]],
                "id_high_water_mark": 20,
                "more": false,
            },
        })),
        response(json!({"Created": [[16, 17, true]]})),
        response(json!({"Details": [[0o644, 0, 0, 1, [1, 2], 0, null, [], 0, null]]})),
        response(json!({"Entries": [[["name", 16]], false]})),
    ];
    for session in build_secondary_seeds() {
        let bodies = PlainFrame::parse_all(&session).map(|frame| frame.body.to_vec());
        seeds.extend(bodies.filter(|body| !body.is_empty()));
    }
    seeds
}

/// Returns a link, its reader, and the peer's end of the connection.
fn open_loopback_link() -> (Arc<Link>, FrameReader<Receiver>, TcpStream) {
    let (local, peer) = sockets::connect_loopback_pair();
    let (link, receiver) =
        transport::open_link(local, Transport::Plain, ReaderThread::Any).expect("open a link");
    (link, FrameReader::new(receiver, Opener::insecure()), peer)
}

struct NoRecords;

impl SessionObserver for NoRecords {
    fn record_flush_failure(&self) {}

    fn record_in_sync(&self, _: &[ObjectId]) -> Result<(), RecordError> {
        Ok(())
    }

    fn record_checkpoint(&self, _: &[ObjectId], _: u32) -> Result<(), RecordError> {
        Ok(())
    }

    fn record_light_checkpoint(&self, _: u32) -> Result<(), RecordError> {
        Ok(())
    }

    fn record_clean_shutdown(&self, _: &[ObjectId], _: u32) -> Result<(), RecordError> {
        Ok(())
    }
}

/// Runs a secondary's session against a hostile primary, then responds to the queries in the input.
/// Neither the files outside the replica nor its metadata file (`Identity`) may change.
///
/// Sequence numbers in the input are relative to the expected one, so that frames can be reordered.
fn fuzz_secondary_session(input: &[u8]) -> bool {
    const PROTECTED: [&str; 2] = ["/outside", "/replica/.understudy/identity"];
    let (mut sealer, mut wire, mut queries) = (Sealer::insecure(), Vec::new(), Vec::new());
    let mut expected = 1u64;
    for mut frame in PlainFrame::parse_all(input) {
        let header = &mut frame.header;
        if header.kind == kind::QUERY {
            queries.extend(op::decode::<op::Query>(frame.body));
            continue;
        }
        header.seq = expected.wrapping_add(header.seq.get()).into();
        let continues = header.kind == kind::WRITE && header.flags & op::MORE != 0;
        expected += u64::from(!continues && header.kind != kind::PING);
        frame.seal(&mut sealer, &mut wire);
    }
    let (link, reader, peer) = open_loopback_link();
    send_and_shut_down(&peer, &wire);
    run_in_chroot(|| {
        let meta_dir = open_dir("/replica/.understudy");
        for path in PROTECTED {
            fs::write(path, "protected").expect("write a protected file");
        }
        let snapshot = || {
            let state = |path| {
                let stat = fs::symlink_metadata(path).expect("a protected file still exists");
                let times = (stat.mtime(), stat.mtime_nsec());
                (stat.mode(), stat.uid(), stat.nlink(), stat.len(), times)
            };
            (state("/"), PROTECTED.map(state))
        };
        let before = snapshot();
        let objects = Arc::new(Objects::new(open_dir("/replica")).expect("open the replica"));
        objects
            .init_unlinked_files_dir(&meta_dir)
            .expect("prepare the replica");
        let directory = SessionDirectory {
            name: "data".into(),
            objects: objects.clone(),
            peer_position: PeerPosition::new(meta_dir.try_clone().expect("duplicate"), 1),
            meta_dir,
            exclude: Exclude::default(),
            activity_log: None,
        };
        let session = Session::new(
            vec![directory],
            link,
            Sealer::insecure(),
            Arc::new(NoRecords),
        );
        let session_end = session.serve(reader);
        for query in queries {
            run_query(&objects, &query.request);
        }
        assert_eq!(snapshot(), before, "the session changed a protected file");
        matches!(session_end, SessionEnd::Wire(WireError::Closed))
    })
}

fn run_query(objects: &Objects, request: &QueryRequest) {
    match request {
        QueryRequest::Digests { block, ranges } => {
            drop(digest::compute_digests(objects, false, *block, ranges))
        }
        QueryRequest::Blocks {
            direct,
            block,
            ranges,
        } => drop(digest::compute_digests(objects, *direct, *block, ranges)),
        QueryRequest::PreserveModified { .. }
        | QueryRequest::Unchanged(..)
        | QueryRequest::RecordDifferences(_)
        | QueryRequest::PreserveDifferences(_) => {}
        QueryRequest::Stats(ids) => drop(digest::stat_files(objects, ids)),
        QueryRequest::Details(ids) => drop(verify::build_details_response(objects, ids)),
        QueryRequest::Entries { dir, after } => {
            drop(verify::build_entries_response(objects, *dir, after))
        }
        QueryRequest::Data(id, from) => drop(verify::build_data_response(objects, *id, *from)),
        &QueryRequest::Read(id, offset, length) => {
            drop(verify::build_read_response(objects, (id, offset, length)))
        }
        &QueryRequest::SaveEarly(id, from, to) => {
            // Without points, there is nothing to save.
            assert_eq!(objects.save_early(id, from..to), None);
        }
        QueryRequest::Marks(_) | QueryRequest::Created | QueryRequest::Preserve(_) => {}
    }
}

fn build_secondary_seeds() -> Vec<Vec<u8>> {
    let (root, file, dir, symlink) = (1, 16, 17, 18);
    let header = |kind, object| {
        Header::new(kind)
            .with_object_id_and_offset(object, 0)
            .with_mtime(1, 2)
    };
    let frame = |header, body: Vec<u8>| PlainFrame::encode_record(header, &body, &[]);
    let entry = |name: &str, mode: u32, target: Option<&str>| {
        json!([root, name, [mode & 0o777, 0], mode, 0, 0, 0, target, [1, 2]])
    };
    let entries = [
        (file, entry("f", 0o100_644, None)),
        (dir, entry("d", 0o040_755, None)),
        (symlink, entry("s", 0o120_777, Some("/outside"))),
    ];
    let name = |parent: u64, name: &str| json!([parent, name, [1, 2]]);
    let write = PlainFrame::encode_record(header(kind::WRITE, file), &[], b"content");
    let meta = |object, mode: u32, size: Option<u64>| {
        let meta = encode_body::<op::SyncMeta>(json!([mode, 0, 0, size, [], null]));
        frame(header(kind::SYNC_META, object), meta)
    };
    let query = |request| {
        frame(
            Header::new(kind::QUERY),
            encode_body::<op::Query>(json!([1, request])),
        )
    };
    let high_water = op::encode(&[symlink]);
    let end = frame(Header::new(kind::SYNC_END), vec![]);
    let done = frame(Header::new(kind::SYNC_DONE), high_water.clone());

    let names = encode_body::<op::SyncNames>(json!([entries]));
    let resync = [
        frame(header(kind::SYNC_NAMES, root).with_flags(op::FIRST), names),
        frame(
            header(kind::SYNC_NAMES, dir).with_flags(op::FIRST),
            encode_body::<op::SyncNames>(json!([[]])),
        ),
        frame(
            header(kind::PARK, file),
            encode_body::<op::Name>(name(root, "f")),
        ),
        frame(
            header(kind::PLACE, file),
            encode_body::<op::Create>(entries[0].1.clone()),
        ),
        frame(Header::new(kind::SYNC_PURGE), vec![]),
        write.clone(),
        meta(file, 0o100_600, Some(7)),
        meta(dir, 0o040_700, None),
        meta(symlink, 0o120_777, None),
        end.clone(),
        done.clone(),
        query(json!({"Digests": {"block": 4096, "ranges": [[file, 0, 1]]}})),
        query(json!({"Details": [root, file, symlink]})),
        query(json!({"Entries": {"dir": root, "after": ""}})),
    ];

    let create = |(id, entry)| frame(header(kind::CREATE, id), encode_body::<op::Create>(entry));
    let created = entries.map(create);
    let attributes = op::ATTR_SIZE | op::ATTR_OWNER_MODE | op::ATTR_MTIME;
    let live = [
        write,
        frame(
            header(kind::FALLOCATE, file),
            encode_body::<op::Fallocate>(json!([4096])),
        ),
        frame(
            header(kind::SETATTR, file).with_kind_specific_fields(attributes, 0),
            encode_body::<op::SetAttr>(json!([3, 0o100_600, 1, 1])),
        ),
        PlainFrame::encode_record(
            header(kind::SETXATTR, file),
            &encode_body::<op::Xattr>(json!(["trusted.a", 0o100_600])),
            b"value",
        ),
        frame(
            header(kind::LINK, file),
            encode_body::<op::Name>(name(dir, "l")),
        ),
        frame(
            header(kind::RENAME, file),
            encode_body::<op::Rename>(json!([name(root, "f"), name(dir, "g"), 0])),
        ),
        frame(
            header(kind::UNLINK, file),
            encode_body::<op::Name>(name(dir, "l")),
        ),
        frame(header(kind::FSYNC, file).with_flags(op::STABLE), vec![]),
        frame(
            Header::new(kind::SYNC_ALL).with_flags(op::STABLE),
            high_water,
        ),
    ];
    vec![
        join_records(resync),
        join_records([&created[..], &live].concat()),
        join_records([&[end, done][..], &created, &live].concat()),
    ]
}

/// Lets a primary with two operations in flight read the responses of a hostile secondary.
fn fuzz_acknowledgements(input: &[u8]) -> bool {
    let (link, reader, peer) = open_loopback_link();
    let (losses, lost) = crossbeam::channel::unbounded();
    let primary = Arc::new(Primary::new(Ack::Memory, losses));
    primary
        .attach_connection(1, link, Sealer::insecure(), reader)
        .expect("attach the link");
    let operation = Op::new(kind::FSYNC, ObjectId::ROOT);
    primary.send_resync_op(0, &operation, false);
    let last = primary
        .send_resync_op(0, &operation, true)
        .expect("the link is up");
    send_and_shut_down(&peer, &to_wire_frames(input));
    lost.recv_timeout(sockets::TIMEOUT)
        .expect("the end of the stream is reported");
    let is_applied = primary.wait_applied(last);
    let acknowledges =
        |frame: PlainFrame<'_>| frame.header.kind == kind::ACK && frame.header.seq.get() >= last;
    assert!(
        !is_applied || PlainFrame::parse_all(input).any(acknowledges),
        "an operation completed without an acknowledgement"
    );
    is_applied
}

fn build_acknowledgement_seeds() -> Vec<Vec<u8>> {
    let ack = |seq: u64| {
        PlainFrame::encode_record(
            Header::new(kind::ACK).with_sequence(seq, 0),
            &seq.to_le_bytes(),
            &[],
        )
    };
    let failed = encode_body::<op::Failed>(json!(["disk full"]));
    let failed = PlainFrame::encode_record(Header::new(kind::FAILED), &failed, &[]);
    vec![
        join_records([ack(1), ack(2)]),
        join_records([ack(2), failed]),
    ]
}
