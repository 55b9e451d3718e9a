//! A host without the key knocks on the secondary's port, thousands of times. The log says so and stays small: each of these
//! connections had a line of its own, in a file that lies in memory.

use crate::LIMIT;
use std::io::Write;
use std::net::TcpStream;
use tests::cluster::client::enter;
use tests::lab::scenario;
use tests::pair::{PORT, Pair};

const KNOCKS: usize = 3000;

#[test]
fn a_stranger_cannot_fill_the_log() {
    scenario("strangers", LIMIT, |lab| {
        let pair = Pair::in_sync(lab);
        let (namespace, address) = (
            format!("/proc/{}/ns/net", pair.a.first_process()),
            pair.link.second_socket(PORT),
        );
        let knocking = std::thread::spawn(move || {
            enter(&namespace).expect("enter the host's network");
            // Some stay, so that there is no room for others; some talk nonsense.
            let mut open = std::collections::VecDeque::new();
            for number in 0..KNOCKS {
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
        knocking.join().expect("knocking does not panic");
        let lines = pair.secondary().stderr().lines().count();
        assert!(lines < 100, "{lines} lines for {KNOCKS} connections");
        pair.finish();
    });
}
