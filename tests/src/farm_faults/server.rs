//! The farm's application. Each response identifies the member that sent it.

use super::PORT;
use std::io::{Read, Write};
use std::net::{TcpListener, UdpSocket};
use std::thread;

/// Responds to each TCP byte with the member's name, which is one letter, and to each datagram with
/// a copy of it.
pub fn serve_clients() {
    let system = rustix::system::uname();
    let host_name = system.nodename().to_bytes();
    let name = *host_name.last().expect("the host has a name");
    let listener = TcpListener::bind(("0.0.0.0", PORT)).expect("bind the TCP port");
    let socket = UdpSocket::bind(("0.0.0.0", PORT)).expect("bind the UDP port");
    thread::spawn(move || {
        let mut buffer = [0_u8; 64];
        loop {
            if let Ok((length, client)) = socket.recv_from(&mut buffer) {
                // The client reports a missing response.
                let _ = socket.send_to(&buffer[..length], client);
            }
        }
    });
    for mut stream in listener.incoming().flatten() {
        thread::spawn(move || {
            while stream.read_exact(&mut [0_u8]).is_ok() && stream.write_all(&[name]).is_ok() {}
        });
    }
}
