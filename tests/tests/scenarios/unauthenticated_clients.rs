//! A host without the key connects to the secondary's port thousands of times. The log must stay
//! small.
//!
//! Regression test: each such connection was logged on its own line, in a file on tmpfs.

use crate::LIMIT;
use std::io::Write;
use std::net::TcpStream;
use tests::cluster::client::enter_namespace;
use tests::lab::run_scenario;
use tests::pair::{PORT, Pair};

const CONNECTIONS: usize = 3000;

#[test]
fn unauthenticated_client_cannot_fill_the_log() {
    run_scenario("strangers", LIMIT, |lab| {
        let pair = Pair::start_in_sync(lab);
        let (namespace, address) = (
            format!("/proc/{}/ns/net", pair.a.init_pid()),
            pair.link.second_host_socket_addr(PORT),
        );
        let client = std::thread::spawn(move || {
            enter_namespace(&namespace).expect("enter the host's network");
            // Some connections stay open to exhaust the secondary's handshake slots, and some send
            // garbage.
            let mut open = std::collections::VecDeque::new();
            for number in 0..CONNECTIONS {
                let Ok(mut stream) = TcpStream::connect(address) else {
                    continue;
                };
                if number % 3 == 0 {
                    let _ = stream.write_all(&[number as u8; 64]);
                }
                open.push_back(stream);
                if open.len() > 40 {
                    open.pop_front();
                }
            }
        });
        client.join().expect("the client thread does not panic");
        let lines = pair.secondary().stderr().lines().count();
        assert!(lines < 100, "{lines} lines for {CONNECTIONS} connections");
        pair.stop_and_compare();
    });
}
