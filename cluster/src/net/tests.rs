use super::secure::{MessageKind, SecureConnection};
use super::*;
use cluster_core::NodeId;
use crossbeam::channel::{Receiver, unbounded};
use fsrepl_net::wire::{self, Channel, Key, KeyRing};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// A timeout that no successful operation reaches.
const LONG_TIMEOUT: Duration = Duration::from_secs(60);

fn test_keys(numbers: &[u8]) -> SharedKeys {
    KeyRing::new(
        numbers
            .iter()
            .map(|&number| Key::new([number; 16], [number; 32]))
            .collect(),
    )
    .unwrap()
    .into()
}

fn node_identity(number: u16) -> NodeIdentity {
    NodeIdentity::for_cluster_node("demo", NodeId(number), format!("node{number}"))
}

/// Returns a handler that echoes the request after a delay. The first byte gives the delay in
/// milliseconds.
fn delayed_echo_handler() -> Handler {
    Arc::new(|caller, bytes| {
        if let Some(&pause) = bytes.first() {
            std::thread::sleep(Duration::from_millis(u64::from(pause)));
        }
        [caller.name.as_bytes(), b":", &bytes].concat()
    })
}

fn capturing_replication_handler() -> (ReplicationHandler, Receiver<(String, TcpStream)>) {
    let (sender, receiver) = unbounded();
    (
        Arc::new(move |module, stream| sender.send((module.to_owned(), stream)).unwrap()),
        receiver,
    )
}

fn start_server(binds: &[&str], numbers: &[u8]) -> Server {
    let binds: Vec<SocketAddr> = binds.iter().map(|bind| bind.parse().unwrap()).collect();
    Server::start(
        &binds,
        &[],
        node_identity(1),
        (test_keys(numbers), Serials::default()),
        delayed_echo_handler(),
        capturing_replication_handler().0,
    )
    .unwrap()
}

fn create_client(addresses: &[SocketAddr], numbers: &[u8]) -> Client {
    Client::new(
        node_identity(0),
        Some(NodeId(1)),
        addresses.to_vec(),
        test_keys(numbers),
    )
}

/// Returns a listener that never responds, which simulates a network that drops all traffic.
fn bind_silent_listener() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.4:0").unwrap();
    let address = listener.local_addr().unwrap();
    (listener, address)
}

#[test]
fn concurrent_calls_get_matching_responses() {
    let server = start_server(&["127.0.0.2:0", "127.0.0.3:0"], &[1]);
    let client = create_client(server.addresses(), &[1]);
    std::thread::scope(|scope| {
        for thread in 0..8u8 {
            let client = &client;
            scope.spawn(move || {
                for round in 0..20u8 {
                    let request = [(thread + round) % 3, thread, round];
                    assert_eq!(
                        client.send_raw_request(&request, LONG_TIMEOUT).unwrap(),
                        [b"node0:", &request[..]].concat()
                    );
                }
            });
        }
    });
    assert!(server.connection_count() <= 8);
}

#[test]
fn message_size_limit_is_enforced() {
    let server = start_server(&["127.0.0.2:0"], &[1]);
    let client = create_client(server.addresses(), &[1]);
    for length in [
        0,
        1,
        limits::MAX_PART_BYTES,
        limits::MAX_PART_BYTES + 1,
        limits::MAX_MESSAGE_BYTES - 6,
    ] {
        assert_eq!(
            client
                .send_raw_request(&vec![0; length], LONG_TIMEOUT)
                .unwrap()
                .len(),
            length + 6,
            "{length}"
        );
    }
    assert_eq!(
        client.send_raw_request(&vec![0; limits::MAX_MESSAGE_BYTES + 1], LONG_TIMEOUT),
        Err(CallError::TooLong(limits::MAX_MESSAGE_BYTES + 1))
    );
    // The response exceeds the limit, so the connection is closed and the next call opens a new
    // one.
    assert!(matches!(
        client.send_raw_request(&vec![0; limits::MAX_MESSAGE_BYTES], LONG_TIMEOUT),
        Err(CallError::Interrupted(_))
    ));
    assert_eq!(
        client.send_raw_request(b"\0", LONG_TIMEOUT).unwrap(),
        b"node0:\0"
    );
}

#[test]
fn late_response_is_discarded() {
    let server = start_server(&["127.0.0.2:0"], &[1]);
    let client = create_client(server.addresses(), &[1]);
    assert_eq!(
        client.send_raw_request(b"\0", LONG_TIMEOUT).unwrap(),
        b"node0:\0"
    );
    assert_eq!(
        client.send_raw_request(b"\xff late", Duration::from_millis(50)),
        Err(CallError::Timeout)
    );
    assert_eq!(
        client.send_raw_request(b"\0", LONG_TIMEOUT).unwrap(),
        b"node0:\0"
    );
}

#[test]
fn unreachable_network_does_not_block_working_one() {
    let server = start_server(&["127.0.0.3:0"], &[1]);
    let (_silent, dead) = bind_silent_listener();
    let closed: SocketAddr = "127.0.0.5:9".parse().unwrap();
    let started = Instant::now();
    let client = create_client(&[dead, closed, server.addresses()[0]], &[1]);
    for _ in 0..3 {
        assert_eq!(
            client.send_raw_request(b"\0", LONG_TIMEOUT).unwrap(),
            b"node0:\0"
        );
        client.close_idle_connections();
    }
    assert!(started.elapsed() < LONG_TIMEOUT);
}

/// Starts a proxy to `to` that silently drops all data once the returned flag is set, like an
/// unplugged cable.
fn start_proxy_with_blackhole_switch(to: SocketAddr) -> (SocketAddr, Arc<AtomicBool>) {
    let listener = TcpListener::bind("127.0.0.4:0").unwrap();
    let (address, cut) = (
        listener.local_addr().unwrap(),
        Arc::new(AtomicBool::new(false)),
    );
    let broken = cut.clone();
    std::thread::spawn(move || {
        for near in listener.incoming().map(Result::unwrap) {
            let far = TcpStream::connect(to).unwrap();
            for (mut from, mut into) in [
                (near.try_clone().unwrap(), far.try_clone().unwrap()),
                (far, near),
            ] {
                let broken = broken.clone();
                std::thread::spawn(move || {
                    let mut buffer = [0; 4096];
                    while let Ok(length @ 1..) = from.read(&mut buffer) {
                        if !broken.load(Ordering::SeqCst)
                            && into.write_all(&buffer[..length]).is_err()
                        {
                            break;
                        }
                    }
                });
            }
        }
    });
    (address, cut)
}

#[test]
fn request_skips_pooled_connection_on_failed_network() {
    let server = start_server(&["127.0.0.3:0"], &[1]);
    let direct = server.addresses()[0];
    let (first, cut) = start_proxy_with_blackhole_switch(direct);
    let client = create_client(&[first, direct], &[1]);
    assert_eq!(
        client.send_raw_request(b"\0", LONG_TIMEOUT).unwrap(),
        b"node0:\0"
    );
    cut.store(true, Ordering::SeqCst);
    std::thread::sleep(limits::PROBE_AFTER_IDLE);
    for _ in 0..3 {
        assert_eq!(
            client.send_raw_request(b"\0", LONG_TIMEOUT).unwrap(),
            b"node0:\0"
        );
    }
}

#[test]
fn request_to_a_dead_host_fails_before_its_timeout() {
    // The kernel drops connection requests while the queue of a listener is full.
    let (listener, dead) = bind_silent_listener();
    rustix::net::listen(&listener, 0).unwrap();
    let _queued = TcpStream::connect(dead).unwrap();
    let (started, timeout) = (Instant::now(), Duration::from_secs(100));
    let result = create_client(&[dead], &[1]).send_raw_request(b"x", timeout);
    assert!(matches!(result, Err(CallError::Unreachable(_))));
    assert!(started.elapsed() < timeout);
}

#[test]
fn unreachable_error_lists_every_address() {
    let (_silent, dead) = bind_silent_listener();
    let closed: SocketAddr = "127.0.0.5:9".parse().unwrap();
    let Err(CallError::Unreachable(message)) =
        create_client(&[dead, closed], &[1]).send_raw_request(b"x", Duration::from_millis(400))
    else {
        panic!("unreachable");
    };
    assert!(
        message.contains("127.0.0.4") && message.contains("127.0.0.5"),
        "{message}"
    );
    assert!(matches!(
        create_client(&[], &[1]).send_raw_request(b"x", LONG_TIMEOUT),
        Err(CallError::Unreachable(_))
    ));
}

#[test]
fn client_reconnects_after_peer_restart() {
    let first = start_server(&["127.0.0.2:0"], &[1]);
    let address = first.addresses()[0];
    let client = create_client(&[address], &[1]);
    assert!(client.send_raw_request(b"\0", LONG_TIMEOUT).is_ok());
    drop(first);
    assert!(
        client
            .send_raw_request(b"\0", Duration::from_millis(300))
            .is_err()
    );
    let _second = start_server(&[&address.to_string()], &[1]);
    assert!(client.send_raw_request(b"\0", LONG_TIMEOUT).is_ok());
}

#[test]
fn wrong_cluster_node_or_key_is_refused_with_reason() {
    let server = start_server(&["127.0.0.2:0"], &[1]);
    let refusal = |client: Client| match client.send_raw_request(b"x", LONG_TIMEOUT) {
        Err(CallError::Refused(reason)) => reason,
        other => panic!("{other:?}"),
    };
    let to = server.addresses().to_vec();
    let foreign_identity = NodeIdentity::for_cluster_node("prod", NodeId(0), "other");
    let message = refusal(Client::new(
        foreign_identity,
        Some(NodeId(1)),
        to.clone(),
        test_keys(&[1]),
    ));
    assert!(
        message.contains("demo") && message.contains("prod"),
        "{message}"
    );
    let message = refusal(Client::new(
        node_identity(0),
        Some(NodeId(2)),
        to.clone(),
        test_keys(&[1]),
    ));
    assert!(message.contains("node node1 responded at"), "{message}");
    let message = refusal(create_client(&to, &[2]));
    assert!(message.contains("different keys"), "{message}");
    assert!(
        create_client(&to, &[1])
            .send_raw_request(b"\0", LONG_TIMEOUT)
            .is_ok()
    );
}

#[test]
fn keys_rotate_without_interruption() {
    let ring = test_keys(&[1]);
    let server = Server::start(
        &["127.0.0.2:0".parse().unwrap()],
        &[],
        node_identity(1),
        (ring.clone(), Serials::default()),
        delayed_echo_handler(),
        capturing_replication_handler().0,
    )
    .unwrap();
    let client_ring = test_keys(&[1]);
    let client = Client::new(
        node_identity(0),
        Some(NodeId(1)),
        server.addresses().to_vec(),
        client_ring.clone(),
    );
    for (client_keys, server_keys) in [
        (&[1, 2][..], &[1][..]),
        (&[1, 2], &[1, 2]),
        (&[2, 1], &[1, 2]),
        (&[2, 1], &[2]),
        (&[2], &[2]),
    ] {
        client_ring.replace(test_keys(client_keys).key_ring());
        ring.replace(test_keys(server_keys).key_ring());
        assert_eq!(
            client.send_raw_request(b"\0", LONG_TIMEOUT).is_ok(),
            server_keys.contains(&client_keys[0]),
            "{client_keys:?} {server_keys:?}"
        );
    }
    // Regression test: an open connection stayed usable after its key had been removed.
    ring.replace(test_keys(&[3]).key_ring());
    assert!(client.send_raw_request(b"\0", LONG_TIMEOUT).is_err());
}

#[test]
fn replication_connection_is_handed_over_before_its_handshake() {
    let (replication, taken) = capturing_replication_handler();
    let server = Server::start(
        &["127.0.0.2:0".parse().unwrap()],
        &[],
        node_identity(1),
        (test_keys(&[1]), Serials::default()),
        delayed_echo_handler(),
        replication,
    )
    .unwrap();
    let stream = connect_replication(server.addresses(), "postgres").unwrap();
    let acceptor = std::thread::spawn(move || {
        let (module, stream) = taken.recv_timeout(LONG_TIMEOUT).unwrap();
        let handshake = wire::accept(
            &stream,
            &test_keys(&[1]).handshake_keys(),
            Instant::now() + LONG_TIMEOUT,
            |_, hello| Ok(hello.to_vec()),
        )
        .unwrap();
        (module, handshake.channel, stream)
    });
    let handshake = wire::connect(
        &stream,
        &test_keys(&[1]).handshake_keys(),
        Channel::Ordered,
        b"hello",
        Instant::now() + LONG_TIMEOUT,
    )
    .unwrap();
    assert_eq!(handshake.peer_hello, b"hello");
    let (module, channel, _stream) = acceptor.join().unwrap();
    assert_eq!((module.as_str(), channel), ("postgres", Channel::Ordered));
    assert!(connect_replication(server.addresses(), "../etc").is_err());
    let (_silent, closed) = (0, "127.0.0.5:9".parse().unwrap());
    assert!(
        connect_replication(&[closed], "postgres")
            .unwrap_err()
            .to_string()
            .contains("127.0.0.5")
    );
    assert!(connect_replication(&[closed, server.addresses()[0]], "postgres").is_ok());
}

#[test]
fn invalid_data_closes_only_the_senders_connection() {
    let server = start_server(&["127.0.0.2:0"], &[1]);
    let to = server.addresses()[0];
    let hello: Vec<u8> = message::Preface::Control.encode().unwrap();
    let mut noise = 12345u64;
    for round in 0..40usize {
        let mut stream = TcpStream::connect(to).unwrap();
        let mut bytes = if round % 2 == 0 {
            hello.clone()
        } else {
            Vec::new()
        };
        if round % 4 == 0 {
            bytes.extend_from_slice(b"UNDSTDYc");
        }
        bytes.extend((0..200).map(|_| {
            noise = noise
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            (noise >> 56) as u8
        }));
        let _ = stream.write_all(&bytes);
        let _ = stream.shutdown(std::net::Shutdown::Write);
        let _ = stream.read_to_end(&mut Vec::new());
    }
    assert!(
        create_client(&[to], &[1])
            .send_raw_request(b"\0", LONG_TIMEOUT)
            .is_ok()
    );
}

#[test]
fn control_port_rejects_witness_protocol_and_unsolicited_responses() {
    let server = start_server(&["127.0.0.2:0"], &[1]);
    let open = |channel| {
        let stream = TcpStream::connect(server.addresses()[0]).unwrap();
        message::Preface::Control
            .write(&stream, LONG_TIMEOUT)
            .unwrap();
        SecureConnection::connect(
            stream,
            &test_keys(&[1]).handshake_keys(),
            channel,
            &node_identity(0).encode(),
            Instant::now() + LONG_TIMEOUT,
        )
    };
    assert!(
        open(Channel::Witness)
            .err()
            .unwrap()
            .to_string()
            .contains("does not serve the requested protocol")
    );
    let (mut secure, _) = open(Channel::Control).unwrap();
    secure
        .send(MessageKind::Ping, 3, b"", Instant::now() + LONG_TIMEOUT)
        .unwrap();
    let pong = secure.recv(Instant::now() + LONG_TIMEOUT).unwrap();
    assert_eq!((pong.kind, pong.number), (MessageKind::Pong, 3));
    secure
        .send(MessageKind::Response, 4, b"", Instant::now() + LONG_TIMEOUT)
        .unwrap();
    assert!(secure.recv(Instant::now() + LONG_TIMEOUT).is_err());
}

#[test]
fn connections_that_send_nothing_are_limited_and_time_out() {
    let server = start_server(&["127.0.0.2:0"], &[1]);
    let to = server.addresses()[0];
    let silent: Vec<TcpStream> = (0..limits::MAX_UNAUTHENTICATED + 8)
        .map(|_| TcpStream::connect(to).unwrap())
        .collect();
    let closed = |stream: &TcpStream| {
        stream.set_read_timeout(Some(LONG_TIMEOUT)).unwrap();
        matches!((&*stream).read(&mut [0]), Ok(0) | Err(_))
    };
    assert!(
        silent.iter().all(closed),
        "every connection must be closed, immediately or after its timeout"
    );
    assert!(
        create_client(&[to], &[1])
            .send_raw_request(b"\0", LONG_TIMEOUT)
            .is_ok()
    );
}

#[test]
fn listen_accepts_unconfigured_address_but_not_one_in_use() {
    let server = start_server(&["127.0.0.2:0", "192.0.2.77:0"], &[1]);
    assert_eq!(server.addresses().len(), 2);
    let taken = server.addresses()[0];
    let err = Server::start(
        &[taken],
        &[],
        node_identity(1),
        (test_keys(&[1]), Serials::default()),
        delayed_echo_handler(),
        capturing_replication_handler().0,
    )
    .err()
    .unwrap();
    assert!(err.to_string().contains(&taken.to_string()), "{err}");
}

#[test]
fn handshake_with_invalid_name_is_rejected() {
    assert_eq!(
        NodeIdentity::decode(&node_identity(3).encode()),
        Some(node_identity(3))
    );
    let with_newline = NodeIdentity {
        name: "a\nb".into(),
        ..node_identity(3)
    };
    assert_eq!(NodeIdentity::decode(&with_newline.encode()), None);
    let long = NodeIdentity {
        cluster: "x".repeat(limits::MAX_NAME_LEN + 1),
        ..node_identity(3)
    };
    assert_eq!(NodeIdentity::decode(&long.encode()), None);
    assert_eq!(NodeIdentity::decode(b"nonsense"), None);
}

#[test]
fn server_serial_is_monotonic_and_encodes_replacement_date() {
    let now = serial_for_replacement_server(0);
    assert!(
        now > 1_700_000_000
            && serial_for_replacement_server(now + 500) == now + 501
            && serial_for_replacement_server(u32::MAX) == u32::MAX
    );
    assert_eq!(
        format_server_replacement_date(1_764_261_836),
        "2025-11-27T16:43:56Z"
    );
    assert!(format_replaced_server_message("b", 1_764_261_836).contains("node b on 2025-11-27T"));
}
