//! Tests of the connection limits, with slow, numerous and abusive clients.

use super::{TIMEOUT, connect, create_slots, send_request, start_public_server};
use fsrepl_net::connection_limiter::PortSlots;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Instant;

/// Returns limiters with few connection slots, so that they are quickly exhausted.
fn build_small_connection_limiters() -> Arc<PortSlots> {
    PortSlots::new(4, 2)
}

fn connect_from(ip: &str, to: SocketAddr) -> TcpStream {
    let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
    socket
        .bind(&SocketAddr::new(ip.parse().unwrap(), 0).into())
        .unwrap();
    socket.connect(&to.into()).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket.into()
}

fn wait_until(message: &str, mut condition: impl FnMut() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < TIMEOUT, "{message}");
        std::thread::yield_now();
    }
}

/// Returns true if the server closes the connection without responding.
fn is_rejected(mut client: TcpStream) -> bool {
    let _ = client.write_all(b"GET /health/pg HTTP/1.1\r\nHost: x\r\n\r\n");
    let mut bytes = Vec::new();
    let _ = client.read_to_end(&mut bytes);
    bytes.is_empty()
}

#[test]
fn slow_client_loses_only_its_oldest_connection() {
    let limiters = build_small_connection_limiters();
    let (_http, source, address) = start_public_server(&limiters);
    source.set_serving("pg", true);
    let mut other = connect_from("127.0.0.7", address);
    wait_until("the other client must get a slot", || {
        limiters.open_count() == 1
    });
    let mut slow = Vec::new();
    // Connect sequentially, because concurrent connections get their slots in any order.
    for open in 2..=3 {
        slow.push(connect(address));
        wait_until("the slow client must get a slot", || {
            limiters.open_count() == open
        });
    }
    slow[1].write_all(b"GET /health/pg HT").unwrap();
    assert!(!is_rejected(connect(address)));
    assert!(
        is_rejected(slow.remove(0)),
        "the oldest connection must be closed to admit the third"
    );
    assert_eq!(limiters.refused_count(), 1);
    other
        .write_all(b"GET /health/pg HTTP/1.1\r\nHost: x\r\n\r\n")
        .unwrap();
    assert_eq!(super::read_response(other).2, "OK");
    // The remaining slow connection times out.
    let mut rest = Vec::new();
    let _ = slow[0].read_to_end(&mut rest);
    assert!(!rest.starts_with(b"HTTP/1.1 200"));
    wait_until("the slot must be released", || limiters.open_count() == 0);
    assert_eq!(send_request(address, "GET", "/health/pg").2, "OK");
}

/// Regression test: a byte after the request kept the web process from noticing an eviction.
#[test]
fn eviction_cancels_a_pending_request() {
    const COUNT: usize = 300;
    let limiters = build_small_connection_limiters();
    let (_http, source, address) = start_public_server(&limiters);
    let _blocked = source.0.lock();
    for number in 0..COUNT {
        let mut client = connect(address);
        client
            .write_all(b"GET /api/v1/status HTTP/1.1\r\n\r\nX")
            .unwrap();
        wait_until("the connection must be admitted", || {
            limiters.refused_count() as usize + 1 >= number
        });
    }
    // Each pending request refers to the source.
    assert!(Arc::strong_count(&source) < COUNT / 2);
}

/// Regression test: one host with five addresses locked out a load balancer, and only 2 of 20
/// health checks succeeded.
#[test]
fn host_with_many_addresses_cannot_lock_out_balancer() {
    let limiters = build_small_connection_limiters();
    let (_http, source, address) = start_public_server(&limiters);
    source.set_serving("pg", true);
    assert!(!is_rejected(connect_from("127.0.0.9", address)));
    let mut held = Vec::new();
    for round in 0..20 {
        held.extend((10..15).map(|host| connect_from(&format!("127.0.0.{host}"), address)));
        assert!(
            !is_rejected(connect_from("127.0.0.9", address)),
            "check {round}"
        );
    }
    assert!(limiters.open_count() <= 4);
}

#[test]
fn endless_request_headers_are_rejected() {
    let limiters = create_slots();
    let (_http, _source, address) = start_public_server(&limiters);
    let mut client = connect(address);
    let _ = client.write_all(b"GET /health/pg HTTP/1.1\r\n");
    // Write until the server closes the connection.
    let line = format!("X: {}\r\n", "x".repeat(1000));
    while client.write_all(line.as_bytes()).is_ok() {}
    drop(client);
    wait_until("the slot must be released", || limiters.open_count() == 0);
    assert_eq!(send_request(address, "GET", "/health/pg").2, "NOT FOUND");
}
