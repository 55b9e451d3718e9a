//! Clients that are slow, many, or greedy.

use super::{Doors, PATIENCE, ask, connect, public};
use fsrepl::places::PortSlots;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Instant;

/// Few places, so that they are soon taken.
fn few() -> Doors {
    Doors {
        public: PortSlots::new(4, 2),
        ..Doors::default()
    }
}

fn from(ip: &str, to: SocketAddr) -> TcpStream {
    let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
    socket
        .bind(&SocketAddr::new(ip.parse().unwrap(), 0).into())
        .unwrap();
    socket.connect(&to.into()).unwrap();
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    socket.into()
}

fn wait(what: &str, mut seen: impl FnMut() -> bool) {
    let began = Instant::now();
    while !seen() {
        assert!(began.elapsed() < PATIENCE, "{what}");
        std::thread::yield_now();
    }
}

/// Whatever a client that is not answered sees.
fn turned_away(mut client: TcpStream) -> bool {
    let _ = client.write_all(b"GET /health/pg HTTP/1.1\r\nHost: x\r\n\r\n");
    let mut bytes = Vec::new();
    let _ = client.read_to_end(&mut bytes);
    bytes.is_empty()
}

#[test]
fn a_slow_client_loses_its_oldest_connection_and_no_other_ones() {
    let doors = few();
    let (_http, source, address) = public(&doors);
    source.serving("pg", true);
    let mut other = from("127.0.0.7", address);
    wait("the other one has a place", || doors.public.open() == 1);
    let mut slow = Vec::new();
    // One after the other: two that come at once get their places in any order.
    for open in 2..=3 {
        slow.push(connect(address));
        wait("it has a place", || doors.public.open() == open);
    }
    slow[1].write_all(b"GET /health/pg HT").unwrap();
    assert!(!turned_away(connect(address)));
    assert!(turned_away(slow.remove(0)), "to make room for the third");
    assert_eq!(doors.public.refused(), 1);
    other
        .write_all(b"GET /health/pg HTTP/1.1\r\nHost: x\r\n\r\n")
        .unwrap();
    assert_eq!(super::whole(other).2, "OK");
    // Put out by time.
    let mut rest = Vec::new();
    let _ = slow[0].read_to_end(&mut rest);
    assert!(!rest.starts_with(b"HTTP/1.1 200"));
    wait("its place is free", || doors.public.open() == 0);
    assert_eq!(ask(address, "GET", "/health/pg").2, "OK");
}

/// One host with five addresses kept a balancer out: 2 of 20 checks were answered.
#[test]
fn a_balancer_is_answered_beside_a_host_with_many_addresses() {
    let doors = few();
    let (_http, source, address) = public(&doors);
    source.serving("pg", true);
    assert!(!turned_away(from("127.0.0.9", address)));
    let mut held = Vec::new();
    for round in 0..20 {
        held.extend((10..15).map(|host| from(&format!("127.0.0.{host}"), address)));
        assert!(!turned_away(from("127.0.0.9", address)), "check {round}");
    }
    assert!(doors.public.open() <= 4);
}

#[test]
fn a_head_without_end_is_refused() {
    let doors = Doors::default();
    let (_http, _source, address) = public(&doors);
    let mut client = connect(address);
    let _ = client.write_all(b"GET /health/pg HTTP/1.1\r\n");
    // Until the server has had enough; a write may fail then.
    let line = format!("X: {}\r\n", "x".repeat(1000));
    while client.write_all(line.as_bytes()).is_ok() {}
    drop(client);
    wait("its place is free", || doors.public.open() == 0);
    assert_eq!(ask(address, "GET", "/health/pg").2, "NOT FOUND");
}
