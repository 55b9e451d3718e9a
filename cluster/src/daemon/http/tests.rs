//! Tests of the HTTP ports on the loopback interface, with a fake data source.

mod balancers;
mod bounds;
mod page;
mod public;
mod tls;

use super::metrics::Metrics;
use super::{HttpServer, ResponseSource, create_slots, serve_unconfined};
use fsrepl_net::connection_limiter::PortSlots;
use fsrepl_types::report::Failure;
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

/// A timeout that no successful operation reaches.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Regression test: the daemon exited if one of the node's addresses was missing.
#[test]
fn listener_is_bound_before_its_address_is_configured() {
    let absent = std::net::IpAddr::from([203, 0, 113, 2]);
    let listener = super::bind_listener((absent, 0).into()).unwrap().unwrap();
    assert_eq!(listener.local_addr().unwrap().ip(), absent);
}

/// A fake data source that holds the set of serving modules.
#[derive(Default)]
struct FakeSource(Mutex<BTreeSet<String>>);

impl ResponseSource for FakeSource {
    fn is_serving(&self, module: &str) -> bool {
        self.0.lock().contains(module)
    }

    fn collect_status(&self) -> Result<Value, Failure> {
        // A test can hold the lock to block queries.
        drop(self.0.lock());
        Ok(json!({ "schema": 1, "cluster": "demo" }))
    }

    fn collect_metrics(&self) -> Metrics {
        Metrics {
            version: "1.2.3".into(),
            node: "node1".into(),
            ..Metrics::default()
        }
    }
}

impl FakeSource {
    fn set_serving(&self, module: &str, serves: bool) {
        let mut modules = self.0.lock();
        if serves {
            modules.insert(module.to_owned());
        } else {
            modules.remove(module);
        }
    }
}

/// Starts a server on the public port.
fn start_public_server(limiters: &Arc<PortSlots>) -> (HttpServer, Arc<FakeSource>, SocketAddr) {
    start_public_server_on("127.0.0.1", limiters)
}

fn start_public_server_on(
    ip: &str,
    limiters: &Arc<PortSlots>,
) -> (HttpServer, Arc<FakeSource>, SocketAddr) {
    let listener = TcpListener::bind((ip, 0)).unwrap();
    let address = listener.local_addr().unwrap();
    let source = Arc::new(FakeSource::default());
    (
        serve_unconfined(listener, source.clone(), limiters).unwrap(),
        source,
        address,
    )
}

fn connect(to: SocketAddr) -> TcpStream {
    let client = TcpStream::connect(to).unwrap();
    client.set_read_timeout(Some(TIMEOUT)).unwrap();
    client
}

/// Sends a request and returns the status line, the lowercased headers and the body.
fn send_request(to: SocketAddr, method: &str, path: &str) -> (String, String, String) {
    let mut client = connect(to);
    write!(client, "{method} {path} HTTP/1.1\r\nHost: x\r\n\r\n").unwrap();
    read_response(client)
}

fn read_response(mut client: impl Read) -> (String, String, String) {
    let mut bytes = Vec::new();
    client.read_to_end(&mut bytes).unwrap();
    let text = String::from_utf8(bytes).unwrap();
    let (head, body) = text.split_once("\r\n\r\n").unwrap();
    let (line, headers) = head.split_once("\r\n").unwrap();
    (line.to_owned(), headers.to_lowercase(), body.to_owned())
}
