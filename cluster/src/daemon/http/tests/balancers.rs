//! Tests of PROXY protocol headers and of the health-only port.

use super::{connect, create_slots, read_response, send_request, start_public_server};
use crate::daemon::http::{Endpoints, WebProcess, bind_listener};
use std::io::{Read, Write};
use std::net::SocketAddr;

/// Headers of both versions. All that name a client claim that it is on loopback.
const HEADERS: [&[u8]; 4] = [
    b"PROXY UNKNOWN\r\n",
    b"PROXY TCP4 127.0.0.1 127.0.0.1 4711 7480\r\n",
    b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0",
    b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c\x7f\0\0\x01\x7f\0\0\x01\x12\x67\x1d\x38",
];

/// Sends `header` and a request in writes of `chunk_len` bytes, and returns the status line.
fn send_with_header(to: SocketAddr, header: &[u8], path: &str, chunk_len: usize) -> String {
    let request = format!("GET {path} HTTP/1.1\r\nHost: x\r\n\r\n");
    let mut client = connect(to);
    client.set_nodelay(true).unwrap();
    for chunk in [header, request.as_bytes()].concat().chunks(chunk_len) {
        client.write_all(chunk).unwrap();
    }
    read_response(client).0
}

/// Regression test: a probe with a header received 400.
#[test]
fn proxy_header_allows_only_the_health_url() {
    let (_http, source, address) = start_public_server(&create_slots());
    source.set_serving("pg", true);
    for header in HEADERS {
        for chunk_len in [1, 1000] {
            // The client is on loopback, as a proxy on the node would be.
            for (path, code) in [
                ("/health/pg", " 200 "),
                ("/health/other", " 404 "),
                ("/metrics", " 404 "),
                ("/api/v1/status", " 404 "),
            ] {
                let line = send_with_header(address, header, path, chunk_len);
                assert!(line.contains(code), "{header:?} {path}: {line}");
            }
        }
    }
}

#[test]
fn invalid_or_unfinished_proxy_header_closes_the_connection() {
    let (_http, _source, address) = start_public_server(&create_slots());
    for header in ["PROXY UDP4\r\n", "PROXY TCP4 "] {
        let mut client = connect(address);
        client.write_all(header.as_bytes()).unwrap();
        assert_eq!(client.read(&mut [0]).unwrap(), 0, "{header}");
    }
}

#[test]
fn health_port_serves_only_the_health_url_on_any_address() {
    let slots = create_slots();
    let (http, source, _) = start_public_server(&slots);
    source.set_serving("pg", true);
    let listener = bind_listener(([0, 0, 0, 0], 0).into()).unwrap().unwrap();
    let port = listener.local_addr().unwrap().port();
    let _entered = http.runtimes[0].enter();
    tokio::spawn(
        Endpoints::new(WebProcess::start_unconfined(1), source, &slots)
            .serve_health_only(listener)
            .unwrap(),
    );
    let address = SocketAddr::from(([127, 0, 0, 77], port));
    for (path, code) in [
        ("/health/pg", " 200 "),
        ("/var/modules/pg/ready.txt", " 200 "),
        ("/metrics", " 404 "),
        ("/api/v1/status", " 404 "),
    ] {
        assert!(
            send_request(address, "GET", path).0.contains(code),
            "{path}"
        );
        let line = send_with_header(address, HEADERS[3], path, 1000);
        assert!(line.contains(code), "{path}: {line}");
    }
}
