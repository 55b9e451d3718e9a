//! Tests of the unauthenticated port.

use super::{connect, create_slots, send_request, start_public_server, start_public_server_on};
use socket2::SockRef;
use std::io::{Read, Write};
use std::process::Command;
use std::time::{Duration, Instant};

const PATHS: [&str; 2] = ["/health/pg", "/var/modules/pg/ready.txt"];

#[test]
fn health_endpoint_returns_only_200_or_404() {
    let (_http, source, address) = start_public_server(&create_slots());
    for serves in [false, true, false] {
        source.set_serving("pg", serves);
        let (line, body) = if serves {
            ("HTTP/1.1 200 OK", "OK")
        } else {
            ("HTTP/1.1 404 Not Found", "NOT FOUND")
        };
        for path in PATHS {
            let (found, headers, text) = send_request(address, "GET", path);
            assert_eq!((found.as_str(), text.as_str()), (line, body), "{path}");
            assert!(
                headers.contains(&format!("content-length: {}", body.len()))
                    && headers.contains("cache-control: no-store")
            );
            let (found, headers, text) = send_request(address, "HEAD", path);
            assert_eq!((found.as_str(), text.as_str()), (line, ""), "{path}");
            assert!(
                headers.contains(&format!("content-length: {}", body.len())),
                "{headers}"
            );
            let (found, _, text) = send_request(address, "OPTIONS", path);
            assert_eq!(
                (found.as_str(), text.as_str()),
                (line, ""),
                "{path}: HAProxy uses OPTIONS by default"
            );
        }
    }
    source.set_serving("pg", true);
    for path in [
        "/health/other",
        "/health",
        "/health/",
        "/health/pg/x",
        "/var/modules/other/ready.txt",
        "/",
        "/health/%ff",
    ] {
        let (line, ..) = send_request(address, "GET", path);
        assert!(
            line.contains(" 404 ") || line.contains(" 400 "),
            "{path}: {line}"
        );
    }
    assert!(
        send_request(address, "POST", "/health/pg")
            .0
            .contains(" 405 ")
    );
}

#[test]
fn health_response_fits_one_tcp_segment() {
    let (_http, source, address) = start_public_server(&create_slots());
    source.set_serving("pg", true);
    for path in ["/health/pg", "/health/other"] {
        let mut client = connect(address);
        write!(client, "GET {path} HTTP/1.1\r\nHost: x\r\n\r\n").unwrap();
        let mut bytes = Vec::new();
        client.read_to_end(&mut bytes).unwrap();
        assert!(bytes.ends_with(b"OK") || bytes.ends_with(b"NOT FOUND"));
        // Read the kernel's count of received segments.
        let (local_port, port) = (client.local_addr().unwrap().port(), address.port());
        let filter = format!("sport = :{local_port} and dport = :{port}");
        let output = Command::new("ss")
            .args(["-tinaH", &filter])
            .output()
            .unwrap();
        let output = String::from_utf8(output.stdout).unwrap();
        assert!(
            output
                .split_whitespace()
                .any(|field| field == "data_segs_in:1"),
            "{output}"
        );
    }
}

#[test]
fn connection_resets_do_not_affect_other_clients() {
    let (_http, source, address) = start_public_server(&create_slots());
    source.set_serving("pg", true);
    for read in [0, 12] {
        for _ in 0..50 {
            let mut client = connect(address);
            SockRef::from(&client)
                .set_linger(Some(Duration::ZERO))
                .unwrap();
            client
                .write_all(b"GET /health/pg HTTP/1.0\r\n\r\n")
                .unwrap();
            // Read only the status line, as a load balancer does.
            client.read_exact(&mut vec![0; read]).unwrap();
        }
    }
    assert_eq!(send_request(address, "GET", "/health/pg").2, "OK");
}

#[test]
fn metrics_and_status_are_served_on_loopback() {
    let (_http, _source, address) = start_public_server(&create_slots());
    let (line, headers, body) = send_request(address, "GET", "/metrics");
    assert!(
        line.contains(" 200 ") && headers.contains("openmetrics-text"),
        "{line} {headers}"
    );
    assert!(
        body.contains("understudy_build_info{version=\"1.2.3\"} 1"),
        "{body}"
    );
    let (line, headers, body) = send_request(address, "GET", "/api/v1/status");
    assert!(
        line.contains(" 200 ") && headers.contains("application/json"),
        "{line} {headers}"
    );
    assert_eq!(body, r#"{"cluster":"demo","schema":1}"#);
}

#[test]
fn http_server_handles_many_sequential_requests() {
    let (_http, source, address) = start_public_server_on("127.0.0.9", &create_slots());
    source.set_serving("pg", true);
    let (requests, started) = (2000, Instant::now());
    for _ in 0..requests {
        assert_eq!(send_request(address, "GET", "/health/pg").2, "OK");
    }
    // The rate is printed but not asserted, because the machine may be busy.
    eprintln!(
        "{:.0} sequential requests per second",
        f64::from(requests) / started.elapsed().as_secs_f64()
    );
}
