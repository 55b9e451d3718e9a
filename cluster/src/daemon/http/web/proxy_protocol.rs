//! Finds the end of the PROXY protocol header (version 1 or 2) that a load balancer may send before
//! a request.
//!
//! Any client can send a header, so its addresses are not decoded and can never affect access
//! control or the connection limits.

use crate::daemon::http::limits::PROXY_HEADER_BYTES;
use std::io;
use tokio::io::{AsyncRead, AsyncReadExt};

const V1_SIGNATURE: &[u8] = b"PROXY ";
/// The maximum length of a version 1 header, including its line ending.
const V1_MAX_LEN: usize = 107;
const V2_SIGNATURE: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";
/// The length of the signature, the version and command, the family and the length field.
const V2_FIXED_LEN: usize = 16;
/// Version 2 with the commands `LOCAL` and `PROXY`.
const V2_COMMANDS: [u8; 2] = [0x20, 0x21];

/// The beginning of a connection.
pub(super) struct Preamble {
    pub(super) has_proxy_header: bool,
    /// The bytes of the request that have already been read.
    pub(super) request_start: Vec<u8>,
}

#[derive(Debug, PartialEq, Eq)]
enum Header {
    /// More bytes are needed for a decision.
    Incomplete,
    Absent,
    /// A header of this length in bytes.
    Complete(usize),
    Invalid,
}

/// Reads until it is known whether `stream` begins with a header, and discards the header. The
/// caller must limit the time.
///
/// # Errors
/// Fails if the header is invalid or too long, or the connection is closed first.
pub(super) async fn read_preamble(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Preamble> {
    let mut bytes = Vec::new();
    let mut chunk = [0_u8; 1024];
    loop {
        let header_len = match parse_header(&bytes) {
            Header::Complete(length) => length,
            Header::Absent => 0,
            Header::Invalid => return Err(io::ErrorKind::InvalidData.into()),
            Header::Incomplete => {
                let count = stream.read(&mut chunk).await?;
                if count == 0 {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
                bytes.extend_from_slice(&chunk[..count]);
                continue;
            }
        };
        return Ok(Preamble {
            has_proxy_header: header_len > 0,
            request_start: bytes.split_off(header_len),
        });
    }
}

fn parse_header(bytes: &[u8]) -> Header {
    if bytes.starts_with(V1_SIGNATURE) {
        parse_v1_header(bytes)
    } else if bytes.starts_with(V2_SIGNATURE) {
        parse_v2_header(bytes)
    } else if V1_SIGNATURE.starts_with(bytes) || V2_SIGNATURE.starts_with(bytes) {
        Header::Incomplete
    } else {
        Header::Absent
    }
}

fn parse_v1_header(bytes: &[u8]) -> Header {
    let line = &bytes[..bytes.len().min(V1_MAX_LEN)];
    match line.windows(2).position(|pair| pair == b"\r\n") {
        Some(end) => match line[..end].split(|byte| *byte == b' ').nth(1) {
            Some(b"TCP4" | b"TCP6" | b"UNKNOWN") => Header::Complete(end + 2),
            _ => Header::Invalid,
        },
        None if line.len() < V1_MAX_LEN => Header::Incomplete,
        None => Header::Invalid,
    }
}

fn parse_v2_header(bytes: &[u8]) -> Header {
    let Some(&[command, _family, high, low]) = bytes.get(V2_SIGNATURE.len()..V2_FIXED_LEN) else {
        return Header::Incomplete;
    };
    let length = V2_FIXED_LEN + usize::from(u16::from_be_bytes([high, low]));
    if !V2_COMMANDS.contains(&command) || length > PROXY_HEADER_BYTES {
        Header::Invalid
    } else if bytes.len() < length {
        Header::Incomplete
    } else {
        Header::Complete(length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const REQUEST: &[u8] = b"GET /health/pg HTTP/1.1\r\n\r\n";

    fn build_v2_header(command: u8, length: u16) -> Vec<u8> {
        let mut header = V2_SIGNATURE.to_vec();
        header.extend([command, 0x11]);
        header.extend(length.to_be_bytes());
        header.resize(V2_FIXED_LEN + usize::from(length), 0);
        header
    }

    #[test]
    fn header_is_complete_exactly_at_its_end() {
        for header in [
            b"PROXY UNKNOWN\r\n".to_vec(),
            b"PROXY TCP4 192.0.2.1 192.0.2.2 4711 80\r\n".to_vec(),
            b"PROXY TCP6 ::1 ::1 4711 80\r\n".to_vec(),
            build_v2_header(0x20, 0),
            build_v2_header(0x21, 84),
        ] {
            let bytes = [header.as_slice(), REQUEST].concat();
            for length in 0..=bytes.len() {
                let expected = if length < header.len() {
                    Header::Incomplete
                } else {
                    Header::Complete(header.len())
                };
                assert_eq!(parse_header(&bytes[..length]), expected, "{header:?}");
            }
        }
    }

    #[test]
    fn request_is_not_taken_for_a_header() {
        for start in ["G", "PO", "PROPFIND /", "\r\nGET /"] {
            assert_eq!(parse_header(start.as_bytes()), Header::Absent, "{start}");
        }
    }

    #[test]
    fn invalid_or_oversized_header_is_rejected() {
        for header in [
            b"PROXY \r\n".to_vec(),
            b"PROXY UDP4 192.0.2.1 192.0.2.2 4711 80\r\n".to_vec(),
            format!("PROXY UNKNOWN {}\r\n", "x".repeat(V1_MAX_LEN)).into_bytes(),
            build_v2_header(0x11, 12),
            build_v2_header(0x22, 12),
            build_v2_header(0x21, u16::MAX),
        ] {
            assert_eq!(parse_header(&header), Header::Invalid);
        }
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_stay_in_bounds(tail in prop::collection::vec(any::<u8>(), 0..200)) {
            for signature in [V1_SIGNATURE, V2_SIGNATURE] {
                let bytes = [signature, tail.as_slice()].concat();
                if let Header::Complete(length) = parse_header(&bytes) {
                    prop_assert!(length <= bytes.len());
                }
            }
        }
    }
}
