//! Handshakes over loopback TCP, and against hostile peers that are replayed from memory.

use super::*;
use crate::wire::frame::FrameReader;
use crate::wire::keys::KeyRing;
use proptest::prelude::*;
use std::net::TcpListener;
use std::thread;

type Outcome = Result<Established, HandshakeError>;

fn make_test_key(n: u8) -> Key {
    Key::new([n; 16], [n; 32])
}

fn auth_with_keys(numbers: &[u8]) -> Auth {
    Auth::from(
        KeyRing::new(numbers.iter().map(|n| make_test_key(*n)).collect())
            .expect("a valid key ring"),
    )
}

fn generous_deadline() -> Instant {
    Instant::now() + Duration::from_secs(20)
}

fn connect_socket_pair() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let near = TcpStream::connect(listener.local_addr().expect("an address")).expect("connects");
    (near, listener.accept().expect("accepts").0)
}

/// Runs both sides concurrently and returns their outcomes. The streams stay open until both have
/// finished.
fn run_handshake(
    near: impl FnOnce(&TcpStream) -> Outcome + Send + 'static,
    far: impl FnOnce(&TcpStream) -> Outcome,
) -> ((TcpStream, Outcome), (TcpStream, Outcome)) {
    let (a, b) = connect_socket_pair();
    let connector = thread::spawn(move || {
        let outcome = near(&a);
        (a, outcome)
    });
    let outcome = far(&b);
    (connector.join().expect("no panic"), (b, outcome))
}

fn respond_to_hello(_: Channel, received: &[u8]) -> Result<Vec<u8>, String> {
    assert_eq!(received, b"I am A");
    Ok(b"I am B".to_vec())
}

fn handshake_with_auth(near: Auth, far: Auth, channel: Channel) -> (Outcome, Outcome) {
    let ((_a, near), (_b, far)) = run_handshake(
        move |s| connect(s, &near, channel, b"I am A", generous_deadline()),
        |s| accept(s, &far, generous_deadline(), respond_to_hello),
    );
    (near, far)
}

fn handshake_with_versions(near: VersionRange, far: VersionRange) -> (Outcome, Outcome) {
    let ((_a, near), (_b, far)) = run_handshake(
        move |s| {
            DeadlineStream::run_with_deadline(s, generous_deadline(), |s| {
                run_connector_handshake(s, near, &auth_with_keys(&[1]), Channel::Bulk, b"I am A")
            })
        },
        |s| {
            DeadlineStream::run_with_deadline(s, generous_deadline(), |s| {
                run_acceptor_handshake(s, far, &auth_with_keys(&[1]), respond_to_hello)
            })
        },
    );
    (near, far)
}

fn seal_test_frame(sealer: &mut Sealer, text: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    sealer
        .seal(&mut Header::new(9), text, &[], &mut out)
        .expect("fits");
    out
}

#[test]
fn handshake_enables_traffic_in_both_directions() {
    for auth in [auth_with_keys(&[1]), Auth::Insecure] {
        for channel in [Channel::Ordered, Channel::Bulk] {
            let (near, far) = handshake_with_auth(auth.clone(), auth.clone(), channel);
            let (mut near, mut far) = (near.expect("connects"), far.expect("accepts"));
            assert_eq!(
                (&near.peer_hello[..], &far.peer_hello[..]),
                (&b"I am B"[..], &b"I am A"[..])
            );
            assert_eq!(
                (near.channel, far.channel, near.version, far.version),
                (channel, channel, VERSIONS.newest, VERSIONS.newest)
            );
            for (from, to) in [
                (&mut near.sealer, &mut far.opener),
                (&mut far.sealer, &mut near.opener),
            ] {
                let mut sealed = seal_test_frame(from, b"text");
                let (field, rest) = sealed.split_first_chunk_mut().expect("a length");
                assert_eq!(to.open(*field, rest).expect("opens").body, b"text");
            }
        }
    }
}

#[test]
fn frames_directly_after_the_handshake_are_not_lost() {
    let near = |mut s: &TcpStream| {
        let mut established = connect(
            s,
            &auth_with_keys(&[1]),
            Channel::Ordered,
            b"I am A",
            generous_deadline(),
        )?;
        let mut out = seal_test_frame(&mut established.sealer, b"first");
        out.extend(seal_test_frame(&mut established.sealer, b"second"));
        s.write_all(&out)?;
        s.shutdown(std::net::Shutdown::Write)?;
        Ok(established)
    };
    let ((_a, near), (b, far)) = run_handshake(near, |s| {
        accept(
            s,
            &auth_with_keys(&[1]),
            generous_deadline(),
            respond_to_hello,
        )
    });
    near.expect("connects");
    assert_eq!(
        (
            b.read_timeout().expect("known"),
            b.write_timeout().expect("known")
        ),
        (None, None)
    );
    let mut reader = FrameReader::new(b, far.expect("accepts").opener);
    let mut got = Vec::new();
    while reader.fill_buffer().is_ok() {
        while let Some(frame) = reader.next_frame().expect("opens") {
            got.push(frame.body.to_vec());
        }
    }
    assert_eq!(got, [b"first".to_vec(), b"second".to_vec()]);
}

#[test]
fn directions_and_connections_use_distinct_keys() {
    let opens = |from: &mut Sealer, to: &mut Opener| {
        let mut sealed = seal_test_frame(from, b"text");
        let (field, rest) = sealed.split_first_chunk_mut().expect("a length");
        to.open(*field, rest).is_ok()
    };
    let (near, far) =
        handshake_with_auth(auth_with_keys(&[1]), auth_with_keys(&[1]), Channel::Ordered);
    let (other, _) =
        handshake_with_auth(auth_with_keys(&[1]), auth_with_keys(&[1]), Channel::Ordered);
    let (mut near, mut other) = (near.expect("connects"), other.expect("connects"));
    assert!(
        !opens(&mut near.sealer, &mut near.opener),
        "a reflected frame"
    );
    assert!(
        !opens(&mut other.sealer, &mut far.expect("accepts").opener),
        "a frame of another connection"
    );
}

/// Plays the connector from the description in `docs/internals/wire.md`. A change that fails this
/// test requires a new protocol version.
#[test]
fn handshake_matches_documented_format() {
    let (mut near, far) = connect_socket_pair();
    let acceptor = thread::spawn(move || {
        let auth = auth_with_keys(&[1]);
        accept(&far, &auth, generous_deadline(), respond_to_hello)
    });
    let ours = [&b"UNDSTDYc\x05\0\x05\0\x01\x02\0\0"[..], &[1; 16], &[7; 32]].concat();
    near.write_all(&ours).expect("written");
    let theirs: [u8; 64] = read_array(&mut near).expect("a greeting");
    assert_eq!(&theirs[..16], b"UNDSTDYa\x05\0\x05\0\x01\x02\0\0");
    assert_eq!(theirs[16..32], [1; 16]);

    let prologue = [&ours[..], &theirs].concat();
    let mut responder = noise::create_noise_handshake_builder(&[1; 32], &prologue)
        .and_then(snow::Builder::build_responder)
        .expect("valid parameters");
    let first: [u8; 48] = read_array(&mut near).expect("a Noise message");
    assert_eq!(responder.read_message(&first, &mut []), Ok(0));
    let mut message = vec![0; 48];
    assert_eq!(responder.write_message(&[], &mut message), Ok(48));

    let (acceptor_secret, connector_secret) = responder.dangerously_get_raw_split();
    Sealer::new(Some(connector_secret.into()))
        .seal(&mut Header::new(1), b"I am A", &[], &mut message)
        .expect("fits");
    near.write_all(&message).expect("written");
    let mut opener = Opener::new(Some(acceptor_secret.into()));
    let hello = read_hello(&mut near, &mut opener).expect("a hello");
    assert_eq!(hello, (1, b"I am B".to_vec()));
    let established = acceptor.join().expect("no panic").expect("accepts");
    assert_eq!(established.channel, Channel::Bulk);
}

/// The key exchange must also detect an attacker who changes the versions or the channel
/// consistently in both greetings.
#[test]
fn key_exchange_authenticates_every_byte_of_both_greetings() {
    let key = make_test_key(1);
    let start_exchange = |side, [connector, acceptor]: &[Greeting; 2]| {
        KeyExchange::new(side, Some(&key), connector, acceptor).expect("valid parameters")
    };
    let greetings = [Greeting::default(); 2];
    let message = start_exchange(Side::Acceptor, &greetings)
        .create_message()
        .expect("a message");
    assert!(start_exchange(Side::Connector, &greetings).verify_message(&message));
    for offset in 0..2 * GREETING_LEN {
        let mut altered = greetings;
        altered.as_mut_bytes()[offset] ^= 1;
        assert!(
            !start_exchange(Side::Connector, &altered).verify_message(&message),
            "byte {offset}"
        );
    }
}

#[test]
fn acceptor_accepts_any_key_in_its_key_ring() {
    for (near, far) in [
        (&[1][..], &[1, 2][..]),
        (&[2], &[1, 2]),
        (&[2, 1], &[1, 2]),
        (&[1, 3], &[2, 1]),
    ] {
        let (near, far) =
            handshake_with_auth(auth_with_keys(near), auth_with_keys(far), Channel::Ordered);
        assert!(near.is_ok() && far.is_ok());
    }
}

#[test]
fn key_mismatch_is_reported_on_both_sides() {
    let same_id =
        Auth::from(KeyRing::new(vec![Key::new([1; 16], [9; 32])]).expect("a valid key ring"));
    for far in [auth_with_keys(&[2]), same_id] {
        let (near, far) = handshake_with_auth(auth_with_keys(&[1]), far, Channel::Ordered);
        for end in [near, far] {
            let message = end.expect_err("refused").to_string();
            assert!(
                message.contains("different keys") && message.contains(&"01".repeat(16)),
                "{message}"
            );
        }
    }
}

#[test]
fn insecure_mode_on_one_side_only_is_reported_on_both() {
    let (near, far) = handshake_with_auth(Auth::Insecure, auth_with_keys(&[1]), Channel::Ordered);
    assert!(matches!(
        (near, far),
        (
            Err(HandshakeError::PeerKeyed),
            Err(HandshakeError::PeerInsecure)
        )
    ));
    let (near, far) = handshake_with_auth(auth_with_keys(&[1]), Auth::Insecure, Channel::Ordered);
    assert!(matches!(
        (near, far),
        (
            Err(HandshakeError::PeerInsecure),
            Err(HandshakeError::PeerKeyed)
        )
    ));
}

#[test]
fn connecting_side_receives_sanitized_refusal_reason() {
    let far = |s: &TcpStream| {
        accept(s, &auth_with_keys(&[1]), generous_deadline(), |_, _| {
            Err("not empty\x1b[2J: give --discard-local".into())
        })
    };
    let ((_a, near), (_b, far)) = run_handshake(
        |s| {
            connect(
                s,
                &auth_with_keys(&[1]),
                Channel::Ordered,
                b"",
                generous_deadline(),
            )
        },
        far,
    );
    assert!(matches!(
        near,
        Err(HandshakeError::Refused(reason)) if reason == "not empty [2J: give --discard-local"
    ));
    assert!(matches!(far, Err(HandshakeError::Refusing(_))));
}

#[test]
fn oversized_hello_is_rejected_on_both_sides() {
    let largest = vec![7; limits::MAX_HELLO_BYTES];
    let (a, b) = (largest.clone(), largest.clone());
    let ((_a, near), (_b, far)) = run_handshake(
        move |s| {
            connect(
                s,
                &auth_with_keys(&[1]),
                Channel::Ordered,
                &a,
                generous_deadline(),
            )
        },
        |s| accept(s, &auth_with_keys(&[1]), generous_deadline(), |_, _| Ok(b)),
    );
    assert_eq!(
        (
            near.expect("connects").peer_hello,
            far.expect("accepts").peer_hello
        ),
        (largest.clone(), largest)
    );

    let too_large = vec![7; limits::MAX_HELLO_BYTES + 1];
    let (s, _t) = connect_socket_pair();
    assert!(matches!(
        connect(
            &s,
            &auth_with_keys(&[1]),
            Channel::Ordered,
            &too_large,
            generous_deadline()
        ),
        Err(HandshakeError::HelloTooLong(_))
    ));
    let ((_a, near), (_b, far)) = run_handshake(
        |s| {
            connect(
                s,
                &auth_with_keys(&[1]),
                Channel::Ordered,
                b"",
                generous_deadline(),
            )
        },
        |s| {
            accept(s, &auth_with_keys(&[1]), generous_deadline(), |_, _| {
                Ok(too_large)
            })
        },
    );
    assert!(matches!(
        (near, far),
        (
            Err(HandshakeError::Refused(_)),
            Err(HandshakeError::Refusing(_))
        )
    ));
}

#[test]
fn newest_common_version_is_chosen_or_mismatch_reported() {
    let v = |oldest, newest| VersionRange { oldest, newest };
    let (near, far) = handshake_with_versions(v(1, 3), v(2, 5));
    assert_eq!(
        (
            near.expect("connects").version,
            far.expect("accepts").version
        ),
        (3, 3)
    );
    let (near, far) = handshake_with_versions(v(1, 1), v(2, 4));
    for (end, ours, theirs) in [(near, "1", "2 to 4"), (far, "2 to 4", "1")] {
        let message = end.expect_err("refused").to_string();
        assert!(
            message.contains(&format!("this node supports {ours}, the peer {theirs}")),
            "{message}"
        );
    }
}

#[test]
fn unknown_protocols_are_rejected() {
    let (mut a, b) = connect_socket_pair();
    a.write_all(b"GET / HTTP/1.1\r\n\r\n").expect("written");
    assert!(matches!(
        accept(
            &b,
            &auth_with_keys(&[1]),
            generous_deadline(),
            respond_to_hello
        ),
        Err(HandshakeError::UnknownProtocol)
    ));
    let (a, mut b) = connect_socket_pair();
    b.write_all(b"SSH-2.0-x\r\n").expect("written");
    assert!(matches!(
        connect(
            &a,
            &auth_with_keys(&[1]),
            Channel::Ordered,
            b"",
            generous_deadline()
        ),
        Err(HandshakeError::UnknownProtocol)
    ));
    // The connector's own greeting is reflected back to it.
    let (a, mut b) = connect_socket_pair();
    let echo = thread::spawn(move || {
        let mut bytes = [0; super::GREETING_LEN];
        b.read_exact(&mut bytes).expect("greeted");
        b.write_all(&bytes).expect("written");
        b
    });
    assert!(matches!(
        connect(
            &a,
            &auth_with_keys(&[1]),
            Channel::Ordered,
            b"",
            generous_deadline()
        ),
        Err(HandshakeError::UnknownProtocol)
    ));
    echo.join().expect("no panic");
}

#[test]
fn silent_peer_times_out_and_closed_peer_fails_immediately() {
    let (a, b) = connect_socket_pair();
    let short = Instant::now() + Duration::from_millis(30);
    assert!(matches!(
        connect(&a, &auth_with_keys(&[1]), Channel::Ordered, b"", short),
        Err(HandshakeError::Timeout)
    ));
    assert!(matches!(
        connect(&b, &auth_with_keys(&[1]), Channel::Ordered, b"", short),
        Err(HandshakeError::Timeout)
    ));
    let (a, b) = connect_socket_pair();
    drop(a);
    assert!(matches!(
        accept(
            &b,
            &auth_with_keys(&[1]),
            generous_deadline(),
            respond_to_hello
        ),
        Err(HandshakeError::Closed)
    ));
}

/// Replays bytes as the peer. Written bytes are counted and discarded.
struct Playback<'a>(&'a [u8], usize);

impl Read for Playback<'_> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        self.0.read(buf)
    }
}

impl Write for Playback<'_> {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        self.1 += buf.len();
        Ok(buf.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn hello_handler_that_must_not_be_called(_: Channel, _: &[u8]) -> Result<Vec<u8>, String> {
    panic!("an unauthenticated hello reached the application")
}

/// Records the bytes that are read from a stream.
struct Recorder<'a>(&'a TcpStream, &'a mut Vec<u8>);

impl Read for Recorder<'_> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let length = self.0.read(buf)?;
        self.1.extend_from_slice(&buf[..length]);
        Ok(length)
    }
}

impl Write for Recorder<'_> {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        self.0.write(buf)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Runs a successful handshake. Returns the bytes that the connector and the acceptor sent.
fn record_handshake(auth: &Auth) -> (Vec<u8>, Vec<u8>) {
    let (near, far) = connect_socket_pair();
    let (mut from_connector, mut from_acceptor) = (Vec::new(), Vec::new());
    // Each side owns its stream, so that a failure closes the connection and ends the other side.
    thread::scope(|scope| {
        scope.spawn(|| {
            let near = near;
            let mut stream = Recorder(&near, &mut from_acceptor);
            run_connector_handshake(&mut stream, VERSIONS, auth, Channel::Ordered, b"I am A")
                .expect("connects");
        });
        let far = far;
        let mut stream = Recorder(&far, &mut from_connector);
        run_acceptor_handshake(&mut stream, VERSIONS, auth, respond_to_hello).expect("accepts");
    });
    (from_connector, from_acceptor)
}

#[test]
fn replayed_connector_handshake_is_rejected() {
    let auth = auth_with_keys(&[1]);
    let (recording, _) = record_handshake(&auth);
    let mut replay = Playback(&recording, 0);
    let outcome = run_acceptor_handshake(
        &mut replay,
        VERSIONS,
        &auth,
        hello_handler_that_must_not_be_called,
    );
    assert!(matches!(outcome, Err(HandshakeError::DifferentKeys { .. })));
    let hello = &recording[GREETING_LEN + noise::MESSAGE_LEN..];
    assert_eq!(replay.0, hello, "the hello must remain unread");
}

#[test]
fn connecting_side_rejects_replayed_handshake_before_sending_hello() {
    let auth = auth_with_keys(&[1]);
    let (_, recording) = record_handshake(&auth);
    let mut replay = Playback(&recording, 0);
    let outcome =
        run_connector_handshake(&mut replay, VERSIONS, &auth, Channel::Ordered, b"secret");
    assert!(matches!(outcome, Err(HandshakeError::DifferentKeys { .. })));
    assert_eq!(replay.1, GREETING_LEN + noise::MESSAGE_LEN);
}

#[test]
fn reflected_noise_message_is_rejected() {
    let (key, greeting) = (make_test_key(1), Greeting::default());
    let mut exchange = KeyExchange::new(Side::Acceptor, Some(&key), &greeting, &greeting)
        .expect("valid parameters");
    let message = exchange.create_message().expect("a message");
    assert!(!exchange.verify_message(&message));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    /// Uses plausible field values, so that the random bytes get past the greeting.
    #[test]
    fn hostile_peer_fails_handshake_before_hello_message_is_sent(
        random in proptest::collection::vec(any::<u8>(), 0..600),
        status in 0u8..6, mode in 0u8..3, channel in 0u8..4,
        newest in VERSIONS.oldest - 1..=VERSIONS.newest + 1, nonce in any::<[u8; 32]>(),
        known in any::<bool>(), zero in any::<bool>(),
        keyed in any::<bool>(), raw in any::<bool>(),
    ) {
        let auth = if keyed {
            auth_with_keys(&[1])
        } else {
            Auth::Insecure
        };
        let bytes = |magic| {
            let greeting = Greeting {
                magic,
                oldest: 1.into(),
                newest: newest.into(),
                mode,
                channel,
                status,
                reserved: 0,
                key_id: [known.into(); 16],
                nonce,
            };
            let mut all = if raw {
                vec![]
            } else {
                greeting.as_bytes().to_vec()
            };
            if zero {
                // An invalid ephemeral key.
                all.extend_from_slice(&[0; 32]);
            }
            all.extend_from_slice(&random);
            all
        };
        let far = run_acceptor_handshake(
            &mut Playback(&bytes(super::CONNECTOR_MAGIC), 0),
            VERSIONS,
            &auth,
            hello_handler_that_must_not_be_called,
        );
        prop_assert!(far.is_err());
        let mut connector = Playback(&bytes(super::ACCEPTOR_MAGIC), 0);
        prop_assert!(
            run_connector_handshake(&mut connector, VERSIONS, &auth, Channel::Ordered, b"secret")
                .is_err()
        );
        prop_assert!(
            connector.1 <= GREETING_LEN + noise::MESSAGE_LEN,
            "a hello was sent to an unauthenticated acceptor"
        );
    }
}
