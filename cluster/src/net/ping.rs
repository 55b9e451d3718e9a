//! A single ICMP echo request over IPv4 or IPv6, used by the tiebreaker and by checks.

use socket2::{Domain, Protocol, SockAddr, Socket, Type};
use std::io::{self, ErrorKind, Read};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};
use uuid::Uuid;

/// The size of the ICMP echo header in bytes.
const HEADER: usize = 8;

/// Sends one echo request and waits up to `timeout` for the reply. Returns false if none arrives or
/// there is no route.
///
/// # Errors
/// Fails if this process may not send echo requests, which needs root or `CAP_NET_RAW`.
pub fn ping(address: IpAddr, timeout: Duration) -> io::Result<bool> {
    let socket = open_icmp_socket(address)?;
    Ok(send_echo(&socket, address, timeout).unwrap_or(false))
}

/// Sends one echo request on `socket`. Returns true if the reply arrives within `timeout`.
///
/// # Errors
/// Fails if there is no route to `address`.
pub fn send_echo(socket: &Socket, address: IpAddr, timeout: Duration) -> io::Result<bool> {
    let deadline = Instant::now() + timeout;
    let token = *Uuid::new_v4().as_bytes();
    // Connecting restricts the socket to packets from this address.
    socket.connect(&SockAddr::from(SocketAddr::new(address, 0)))?;
    socket.send(&build_echo_request(address, &token))?;
    let mut buffer = [0; 2048];
    loop {
        let remaining = deadline.saturating_duration_since(Instant::now());
        if remaining.is_zero() {
            return Ok(false);
        }
        socket.set_read_timeout(Some(remaining))?;
        let mut from = socket;
        match from.read(&mut buffer) {
            Ok(length) if is_echo_reply(address, &buffer[..length], &token) => return Ok(true),
            Ok(_) => {}
            Err(error)
                if matches!(
                    error.kind(),
                    ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::Interrupted
                ) => {}
            Err(error) => return Err(error),
        }
    }
}

/// Opens a raw ICMP socket, or an unprivileged datagram socket if raw sockets are not permitted.
///
/// # Errors
/// Fails if neither kind is permitted.
pub fn open_icmp_socket(address: IpAddr) -> io::Result<Socket> {
    let (domain, protocol) = match address {
        IpAddr::V4(_) => (Domain::IPV4, Protocol::ICMPV4),
        IpAddr::V6(_) => (Domain::IPV6, Protocol::ICMPV6),
    };
    match Socket::new(domain, Type::RAW, Some(protocol)) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            Socket::new(domain, Type::DGRAM, Some(protocol))
        }
        other => other,
    }
}

/// Returns an echo request to `address` whose payload is `token`.
pub(crate) fn build_echo_request(address: IpAddr, token: &[u8; 16]) -> Vec<u8> {
    let kind = if address.is_ipv4() { 8 } else { 128 };
    let mut bytes = vec![kind, 0, 0, 0, token[0], token[1], 0, 1];
    bytes.extend_from_slice(token);
    // The kernel computes the ICMPv6 checksum, which also covers the addresses.
    if address.is_ipv4() {
        let sum = checksum(&bytes).to_be_bytes();
        bytes[2..4].copy_from_slice(&sum);
    }
    bytes
}

fn checksum(bytes: &[u8]) -> u16 {
    let words = bytes.chunks(2).map(|pair| {
        u32::from(u16::from_be_bytes([
            pair[0],
            pair.get(1).copied().unwrap_or(0),
        ]))
    });
    let mut sum: u32 = words.sum();
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    !(sum as u16)
}

/// Returns true if `bytes` is the echo reply that carries `token`. A raw IPv4 socket also delivers
/// the IP header.
#[doc(hidden)] // Public only for the fuzz targets.
pub fn is_echo_reply(address: IpAddr, bytes: &[u8], token: &[u8; 16]) -> bool {
    let echo = match (address, bytes.first()) {
        (IpAddr::V4(_), Some(first)) if first >> 4 == 4 => bytes
            .get(usize::from(first & 0x0f) * 4..)
            .unwrap_or_default(),
        _ => bytes,
    };
    let kind = if address.is_ipv4() { 0 } else { 129 };
    echo.first() == Some(&kind)
        && echo.get(1) == Some(&0)
        && echo.get(HEADER..HEADER + token.len()) == Some(&token[..])
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn loopback_replies_and_reserved_address_does_not() {
        testbed::require_root();
        assert!(ping("127.0.0.1".parse().unwrap(), Duration::from_secs(60)).unwrap());
        let namespace = testbed::net::Namespace::new().unwrap();
        let dead_end = "link add v0 up type veth peer name v1\nlink set v1 up\n\
                        address add 240.0.0.2/24 dev v0";
        namespace.run_ip_commands(dead_end).unwrap();
        let send = || ping("240.0.0.1".parse().unwrap(), Duration::from_millis(50));
        assert!(!namespace.run_in_namespace(send).unwrap().unwrap());
        if std::net::UdpSocket::bind(("::1", 0)).is_err() {
            return testbed::skip("the loopback interface has no IPv6 address");
        }
        assert!(ping("::1".parse().unwrap(), Duration::from_secs(60)).unwrap());
    }

    #[test]
    fn echo_reply_must_carry_the_token_of_the_request() {
        let (v4, token) = (IpAddr::from([127, 0, 0, 1]), [7; 16]);
        let mut echo = build_echo_request(v4, &token);
        assert_eq!(
            checksum(&echo),
            0,
            "a packet that includes its checksum must sum to zero"
        );
        assert!(
            !is_echo_reply(v4, &echo, &token),
            "a request is not a reply"
        );
        echo[0] = 0;
        assert!(is_echo_reply(v4, &echo, &token));
        assert!(!is_echo_reply(v4, &echo, &[8; 16]));
        let raw = [&[0x45; 1][..], &[0; 19], &echo].concat();
        assert!(is_echo_reply(v4, &raw, &token));
    }

    #[test]
    fn checksum_matches_rfc_1071() {
        // The example from RFC 1071.
        assert_eq!(
            checksum(&[0x00, 0x01, 0xf2, 0x03, 0xf4, 0xf5, 0xf6, 0xf7]),
            !0xddf2
        );
    }

    /// A truncated reply is rejected at any length. IPv6 uses a different type number.
    #[test]
    fn truncated_or_malformed_replies_are_rejected() {
        let (v4, v6, token) = (
            IpAddr::from([127, 0, 0, 1]),
            IpAddr::from(std::net::Ipv6Addr::LOCALHOST),
            [9; 16],
        );
        let mut echo = build_echo_request(v4, &token);
        echo[0] = 0;
        let wrapped = [&[0x45; 20][..], &echo].concat();
        assert!(is_echo_reply(v4, &wrapped, &token));
        for length in 0..wrapped.len() {
            assert!(!is_echo_reply(v4, &wrapped[..length], &token));
        }
        echo[0] = 129;
        assert!(is_echo_reply(v6, &echo, &token));
        echo[1] = 1;
        assert!(!is_echo_reply(v6, &echo, &token));
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_do_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..80)) {
            let _ = is_echo_reply(IpAddr::from([127, 0, 0, 1]), &bytes, &[1; 16]);
            let _ = checksum(&bytes);
        }
    }
}
