//! The control plane's connections: other nodes, the witness, etcd, invitations and the console.

use crate::Target;
use crate::input::{
    ID, PlainFrame, check_json_round_trip, check_msgpack_round_trip, check_round_trip,
    fixed_key_ring, from_json, join_records, serialize_json_seeds, split_records,
};
use crate::sandbox::Scratch;
use crate::sockets::{
    self, TIMEOUT, default_deadline, encode_stream_tampering_input,
    run_protocol_with_tampered_stream, send_and_shut_down,
};
use base64::prelude::{BASE64_STANDARD, Engine};
use cluster::daemon;
use cluster::daemon::http::web::protocol::ParsedRequest;
use cluster::invite::{self, Code, exchange};
use cluster::net::message::Preface;
use cluster::net::secure::{MessageKind, SecureConnection};
use cluster::net::{Message, NodeIdentity, SharedKeys};
use cluster::witness::{self, EtcdSettings, KeyResponse, WitnessClient, WitnessQuery};
use cluster_api::{self as api, setup};
use cluster_console::api as console;
use cluster_console::login::{self, AuthenticatedUser};
use cluster_console::users::{Role, Users};
use cluster_core::NodeId;
use cluster_core::quorum::witness::{Witness, WitnessRequest};
use fsrepl::engine::control::api as engine;
use fsrepl_net::wire::{self, Auth, Channel, Header};
use serde_json::{Value, json};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::UNIX_EPOCH;

pub const TARGETS: &[Target] = &[
    Target::new("preface", fuzz_connection_preface, build_preface_seeds),
    Target::new(
        "control-channel",
        fuzz_control_channel,
        build_control_channel_fuzz_seeds,
    ),
    Target::new(
        "control-messages",
        fuzz_control_messages,
        build_control_message_fuzz_seeds,
    ),
    Target::new("web-request", fuzz_web_request, build_web_request_seeds),
    Target::new("api-json", fuzz_api_json, build_api_seeds),
    Target::new(
        "console-session",
        fuzz_console_session_cookie,
        build_session_cookie_seeds,
    ),
    Target::new(
        "witness-messages",
        fuzz_witness_messages,
        build_witness_seeds,
    ),
    Target::new("etcd-responses", fuzz_etcd_responses, build_etcd_seeds),
    Target::new(
        "invite-exchange",
        fuzz_invite_exchange,
        build_invite_exchange_seeds,
    ),
    Target::new(
        "invite-messages",
        fuzz_invite_messages,
        build_invite_message_seeds,
    ),
];

fn fuzz_web_request(input: &[u8]) -> bool {
    check_msgpack_round_trip::<ParsedRequest>(input)
        .is_some_and(|request| request.into_http().is_ok())
}

fn build_web_request_seeds() -> Vec<Vec<u8>> {
    let request: ParsedRequest = from_json(json!({
        "has_proxy_header": false, "method": "POST", "target": "/api/v1/login?a=b",
        "authorization": "Bearer x", "body": "{}", "login": { "Ok": { "link": "x" } },
    }));
    vec![fsrepl::op::encode(&request)]
}

fn fuzz_connection_preface(input: &[u8]) -> bool {
    let (local, peer) = sockets::connect_loopback_pair();
    send_and_shut_down(&peer, input);
    let Ok(preface) = Preface::read(&local, TIMEOUT) else {
        return false;
    };
    // The handshake follows, so the parser must consume exactly the preface.
    let mut bytes = preface.encode().expect("a valid preface can be encoded");
    (&local).read_to_end(&mut bytes).expect("read the rest");
    assert_eq!(bytes, input);
    true
}

fn build_preface_seeds() -> Vec<Vec<u8>> {
    let module = "pg".into();
    [Preface::Control, Preface::Replication { module }]
        .map(|preface| preface.encode().expect("encode a preface"))
        .into()
}

/// Reassembles messages from the frames of a peer that has the key.
fn fuzz_control_channel(input: &[u8]) -> bool {
    let auth = Auth::from(fixed_key_ring());
    let (local, peer) = sockets::connect_loopback_pair();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut established =
                wire::connect(&peer, &auth, Channel::Control, &[], default_deadline())
                    .expect("connect with the right key");
            let mut wire = Vec::new();
            PlainFrame::parse_all(input)
                .for_each(|frame| frame.seal(&mut established.sealer, &mut wire));
            send_and_shut_down(&peer, &wire);
        });
        let respond = |_: &[u8]| Ok(Vec::new());
        let (mut secure, _) =
            SecureConnection::accept(local, &auth, Channel::Control, default_deadline(), respond)
                .expect("accept with the right key");
        let mut received = Vec::new();
        while let Ok(message) = secure.recv(default_deadline()) {
            received.extend(message.bytes);
        }
        let sent: Vec<_> = PlainFrame::parse_all(input)
            .map(|frame| frame.body)
            .collect();
        assert!(sent.concat().starts_with(&received), "a message changed");
        !received.is_empty()
    })
}

fn build_control_channel_fuzz_seeds() -> Vec<Vec<u8>> {
    let part = |more| {
        let header = Header::new(MessageKind::Request as u8).with_flags(more);
        PlainFrame::encode_record(header, b"part", &[])
    };
    vec![join_records([part(1), part(0), part(0)])]
}

fn fuzz_control_messages(input: &[u8]) -> bool {
    let response = Message::respond_to_encoded_request(input, |_| Message::Done);
    Message::decode(&response).expect("every request gets a valid response");
    check_round_trip(input, |bytes| Message::decode(bytes).ok(), Message::encode).is_some()
        | check_msgpack_round_trip::<NodeIdentity>(input).is_some()
}

fn build_control_message_fuzz_seeds() -> Vec<Vec<u8>> {
    let identity = NodeIdentity::for_cluster_node("demo", NodeId(0), "node1");
    let messages = [
        json!({"AdvertisedState": {
            "version": 1, "program": "0.1.0", "config_digest": "00",
            "modules": {"pg": "{}"}, "digests": {"pg": "00"},
        }}),
        json!({"Operator": {"verb": "status", "args": "{}"}}),
        json!({"Failure": {"exit": 3, "operation": "a", "reason": "b", "hint": "c"}}),
        json!({"Result": "{}"}),
        json!("Done"),
        json!({"ConsentResponse": {"next": ID, "answer": {"Yes": {"abandoned": [ID]}}}}),
        json!({"Lease": {"module": "pg", "generation": ID, "session": 1, "message": {"Give": 1}}}),
    ];
    let mut seeds = Vec::from(messages.map(|message| from_json::<Message>(message).encode()));
    seeds.push(rmp_serde::to_vec_named(&identity).expect("encode an identity"));
    seeds
}

/// Fuzzes the JSON requests and responses of the control sockets and the console, and the status of
/// a peer.
fn fuzz_api_json(input: &[u8]) -> bool {
    if let Ok(request) = serde_json::from_slice::<Value>(input) {
        let _ = fsrepl::engine::control::parse_request::<api::Request>(request.clone());
        let _ = fsrepl::engine::control::parse_request::<engine::Request>(request);
    }
    check_json_round_trip::<api::Request>(input)
        | check_json_round_trip::<api::status::ClusterStatus>(input)
        | check_json_round_trip::<daemon::PeerStatus>(input)
        | check_json_round_trip::<engine::Request>(input)
        | check_json_round_trip::<engine::EngineView>(input)
        | check_json_round_trip::<engine::Status>(input)
        | serde_json::from_slice::<console::Credentials>(input).is_ok()
        | serde_json::from_slice::<console::NewUser>(input).is_ok()
        | serde_json::from_slice::<console::ModuleCommandParams>(input).is_ok()
        | serde_json::from_slice::<setup::NewCluster>(input).is_ok()
        | check_json_round_trip::<setup::NewModule>(input)
        | serde_json::from_slice::<setup::Join>(input).is_ok()
        | check_json_round_trip::<Users>(input)
}

fn build_api_seeds() -> Vec<Vec<u8>> {
    serialize_json_seeds([
        json!({"verb": "promote", "args": {"module": "pg", "node": "node1", "accept": "first"}}),
        json!({"verb": "engine", "args": {"module": "pg", "verb": "sync", "args": {}}}),
        json!({
            "verb": "config-unpack",
            "args": {"files": [{"path": "a", "mode": 420, "bytes": [1]}]},
        }),
        json!({"verb": "degrade", "args": {"from": ID}}),
        json!({"facts": null, "snapshot": daemon::ModuleSnapshot::default()}),
        json!(api::status::ClusterStatus::default()),
        json!(engine::Status::default()),
        json!({"link": null, "name": "admin", "password": "password"}),
        json!({"number": 1, "user": [{"name": "a", "role": Role::Admin, "password": "hash"}]}),
    ])
}

/// Fuzzes the login session cookie of the console. A modified cookie must not change the user or
/// the role.
fn fuzz_console_session_cookie(input: &[u8]) -> bool {
    let (keys, cookie) = (
        SharedKeys::new(fixed_key_ring()),
        String::from_utf8_lossy(input),
    );
    login::verify_session(&keys, &Users::default(), &cookie, UNIX_EPOCH)
        .inspect(|login::Session { user, .. }| {
            assert!(user.name == "root" && user.role == Role::Viewer)
        })
        .is_some()
}

fn build_session_cookie_seeds() -> Vec<Vec<u8>> {
    let user = AuthenticatedUser {
        name: "root".into(),
        role: Role::Viewer,
    };
    let keys = SharedKeys::new(fixed_key_ring());
    vec![login::create_session(&keys, &Users::default(), &user, UNIX_EPOCH).into_bytes()]
}

/// Lets one witness handle a series of requests. Its state may change only when it reports that it
/// did, because only then is the state written to disk.
fn fuzz_witness_messages(input: &[u8]) -> bool {
    let mut witness = Witness::without_records(ID);
    let mut is_accepted = true;
    for record in split_records(input) {
        check_round_trip(
            record,
            witness::decode_key_request,
            witness::encode_key_request,
        );
        check_round_trip(record, KeyResponse::decode, KeyResponse::encode);
        let reply = check_round_trip(record, witness::decode_reply, witness::encode_reply);
        let Some(query) = check_round_trip(record, WitnessQuery::decode, WitnessQuery::encode)
        else {
            is_accepted &= reply.is_some();
            continue;
        };
        let before = json!(witness);
        let (reply, is_changed) = witness.handle_request(query.module, &query.request);
        assert!(is_changed || json!(witness) == before);
        assert!(witness::decode_reply(&witness::encode_reply(&reply)).is_some());
    }
    is_accepted
}

fn build_witness_seeds() -> Vec<Vec<u8>> {
    let next = uuid::Uuid::from_bytes([8; 16]);
    let queries = [
        json!({"Register": {
            "incarnation": ID, "version": 0, "generation": ID, "primary": 0, "in_sync": [0, 1],
        }}),
        json!({"Claim": {"by": 1, "lineage": [ID], "next": next}}),
        json!({"Force": {"version": 2, "by": 0, "next": ID}}),
        json!({"QueryMany": {"sets": [ID, next]}}),
        json!("Query"),
    ]
    .map(|request| from_json::<WitnessQuery>(json!([ID, request])));
    let mut witness = Witness::without_records(ID);
    let mut reply = |query: &WitnessQuery| {
        witness::encode_reply(&witness.handle_request(query.module, &query.request).0)
    };
    vec![
        join_records(queries.iter().map(WitnessQuery::encode)),
        join_records(queries.iter().map(&mut reply)),
    ]
}

/// Fuzzes the etcd client. Each record of the input is the body of one response from etcd. Text
/// between backticks is sent in base64, as etcd sends values, so that mutations reach the JSON
/// inside.
fn fuzz_etcd_responses(input: &[u8]) -> bool {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("listen on loopback");
    let address = listener.local_addr().expect("get the listening address");
    let etcd = cluster_config::Etcd {
        endpoints: vec![address],
        ca: None,
        identity: None,
        login: None,
    };
    let state = Scratch::new();
    let client = WitnessClient::with_etcd(EtcdSettings::new(etcd, "demo", state.path()));
    let claim = WitnessRequest::Claim {
        by: NodeId(1),
        lineage: vec![ID],
        next: uuid::Uuid::from_bytes([8; 16]),
        checkpoint: None,
    };
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut responses = split_records(input).into_iter();
            for stream in listener.incoming().take_while(|_| !is_done.load(SeqCst)) {
                let body = responses.next().unwrap_or_default();
                let _ = stream.and_then(|stream| serve_fake_etcd_responses(&stream, body));
            }
        });
        // The server must be stopped even if the client panics.
        let result = scope
            .spawn(|| client.send_request(ID, &claim, TIMEOUT))
            .join();
        is_done.store(true, SeqCst);
        let _ = TcpStream::connect(address);
        result.expect("the client does not panic").is_ok()
    })
}

fn serve_fake_etcd_responses(mut stream: &TcpStream, record: &[u8]) -> io::Result<()> {
    let (mut request, mut length) = (BufReader::new(stream), 0);
    for line in (&mut request).lines() {
        let line = line?.to_ascii_lowercase();
        if let Some(value) = line.strip_prefix("content-length: ") {
            length = value.parse().map_err(io::Error::other)?;
        } else if line.is_empty() {
            break;
        }
    }
    io::copy(&mut request.take(length), &mut io::sink())?;
    let mut body = Vec::new();
    for (index, part) in record.split(|byte| *byte == b'`').enumerate() {
        match index % 2 {
            0 => body.extend(part),
            _ => body.extend(BASE64_STANDARD.encode(part).bytes()),
        }
    }
    let head = format!(
        "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {}\r\n\r\n",
        body.len()
    );
    stream.write_all(&[head.as_bytes(), &body].concat())
}

fn build_etcd_seeds() -> Vec<Vec<u8>> {
    let range = |value: Value| {
        format!(r#"{{"response_range":{{"kvs":[{{"mod_revision":"1","value":"`{value}`"}}]}}}}"#)
    };
    let memory = range(json!({"schema": 1, "etcd": "1", "incarnation": ID, "count": 1}));
    let entry = range(json!({"incarnation": ID, "record": [ID, 0, [0, 1], 1]}));
    let header = r#""header":{"cluster_id":"1"}"#;
    let read = format!(r#"{{{header},"responses":[{memory},{entry}]}}"#);
    let written = format!(r#"{{{header},"succeeded":true}}"#);
    vec![join_records([read.into_bytes(), written.into_bytes()])]
}

/// Fuzzes the password-authenticated key exchange with which an invited node joins a cluster.
fn fuzz_invite_exchange(input: &[u8]) -> bool {
    static CODE: LazyLock<Code> = LazyLock::new(|| "1234-5678".parse().expect("a valid code"));
    static VERIFIER: LazyLock<exchange::CodeVerifier> =
        LazyLock::new(|| exchange::CodeVerifier::new(&CODE).expect("register the code"));
    let Some((hello, is_admitted)) = run_protocol_with_tampered_stream(
        input,
        |stream| {
            exchange::authenticate_to_inviting_node(stream, &CODE, default_deadline())
                .map(|(_, hello)| hello)
        },
        |stream| {
            exchange::authenticate_joining_node(
                stream,
                &VERIFIER,
                || true,
                b"hello",
                default_deadline(),
            )
            .is_ok()
        },
    ) else {
        return false;
    };
    hello.is_ok_and(|hello| {
        assert_eq!(hello, b"hello", "a forged hello was accepted");
        is_admitted
    })
}

fn build_invite_exchange_seeds() -> Vec<Vec<u8>> {
    (0..2)
        .map(|direction| encode_stream_tampering_input(direction, 1024, &[]))
        .collect()
}

fn fuzz_invite_messages(input: &[u8]) -> bool {
    check_msgpack_round_trip::<invite::InviteHello>(input).is_some()
        | check_msgpack_round_trip::<invite::JoinRequest>(input).is_some()
        | check_msgpack_round_trip::<invite::JoinResponse>(input).is_some()
}

fn build_invite_message_seeds() -> Vec<Vec<u8>> {
    let file = json!(["cluster.toml", 0o644, "schema = 1"]);
    let hello: invite::InviteHello = from_json(json!(["demo", "node1", "node", ["10.0.0.1"]]));
    let request: invite::JoinRequest = from_json(json!(["node2", "host", ["fd00::2"]]));
    let response: invite::JoinResponse = from_json(json!({"Welcome": ["node2", [file], []]}));
    [
        rmp_serde::to_vec_named(&hello),
        rmp_serde::to_vec_named(&request),
        rmp_serde::to_vec_named(&response),
    ]
    .map(|seed| seed.expect("encode a message"))
    .into()
}
