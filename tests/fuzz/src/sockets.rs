//! Loopback connections for the parsers that read from a socket.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

/// Longer than libFuzzer's limit for one input, so that a stall is reported as a hang.
pub const TIMEOUT: Duration = Duration::from_secs(120);

/// Returns the time [`TIMEOUT`] from now.
pub fn default_deadline() -> Instant {
    Instant::now() + TIMEOUT
}

/// Returns both ends of a new connection.
pub fn connect_loopback_pair() -> (TcpStream, TcpStream) {
    static LISTENER: LazyLock<TcpListener> =
        LazyLock::new(|| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("listen on loopback"));
    let address = LISTENER.local_addr().expect("get the listening address");
    let near = TcpStream::connect(address).expect("connect on loopback");
    let (far, _) = LISTENER.accept().expect("accept on loopback");
    for stream in [&near, &far] {
        stream.set_nodelay(true).expect("set TCP_NODELAY");
    }
    (near, far)
}

/// Sends `bytes`, which must fit into the socket buffers, followed by the end of the stream.
pub fn send_and_shut_down(mut stream: &TcpStream, bytes: &[u8]) {
    // The receiver may already have rejected the connection.
    let _ = stream.write_all(bytes);
    let _ = stream.shutdown(Shutdown::Write);
}

/// Runs a protocol between two genuine endpoints and replaces the tail of one direction.
///
/// The genuine prefix takes the replacement past key exchanges and proofs that a fuzzer cannot
/// guess. The first byte of `input` selects the direction, the next two are the length of the
/// prefix, and the rest is the replacement. Returns `None` if `input` is too short.
pub fn run_protocol_with_tampered_stream<C: Send, S>(
    input: &[u8],
    client: impl FnOnce(TcpStream) -> C + Send,
    server: impl FnOnce(TcpStream) -> S,
) -> Option<(C, S)> {
    let (&[direction, low, high], replacement) = input.split_first_chunk()?;
    let prefix = u64::from(u16::from_le_bytes([low, high]));
    let ((client_end, to_client), (to_server, server_end)) =
        (connect_loopback_pair(), connect_loopback_pair());
    let (from, to) = match direction & 1 {
        0 => (&to_client, &to_server),
        _ => (&to_server, &to_client),
    };
    let relay = |from: &TcpStream, mut to: &TcpStream, length, tail| {
        let _ = io::copy(&mut from.take(length), &mut to);
        send_and_shut_down(to, tail);
    };
    Some(std::thread::scope(|scope| {
        scope.spawn(|| relay(from, to, prefix, replacement));
        scope.spawn(|| relay(to, from, u64::MAX, &[]));
        let client = scope.spawn(|| client(client_end));
        let served = server(server_end);
        (client.join().expect("the client does not panic"), served)
    }))
}

/// Encodes an input for [`run_protocol_with_tampered_stream`].
pub fn encode_stream_tampering_input(direction: u8, prefix: u16, replacement: &[u8]) -> Vec<u8> {
    [&[direction][..], &prefix.to_le_bytes(), replacement].concat()
}
