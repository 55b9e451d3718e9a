//! An eavesdropper on the switch learns nothing about the data or the configuration.

use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use rustix::net::{AddressFamily, RecvFlags, SocketFlags, SocketType, eth, sockopt};
use std::fs;
use std::net::UdpSocket;
use std::os::fd::OwnedFd;
use tests::cluster::{Setup, Site};
use tests::engine::poll_until_some;
use tests::lab::run_scenario;

const SECRET: &str = "secret-marker";
const FILE_BYTES: usize = 1 << 20;
/// The receive buffer must hold all traffic of the test, because it is read only at the end.
const CAPTURE_BYTES: usize = 256 << 20;

/// Opens a socket that receives the frames of all ports of the hub.
fn start_capture(site: &Site) -> OwnedFd {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let open = || {
        rustix::net::socket_with(
            AddressFamily::PACKET,
            SocketType::RAW,
            flags,
            Some(eth::ALL),
        )
    };
    let socket = site
        .open_hub_network()
        .run_in_namespace(open)
        .expect("enter the hub's network")
        .expect("open a packet socket");
    sockopt::set_socket_recv_buffer_size_force(&socket, CAPTURE_BYTES).expect("enlarge the buffer");
    socket
}

/// Returns the number of bytes captured since the last call, and whether they contain the secret.
fn read_capture(socket: &OwnedFd) -> (usize, bool) {
    let (mut frame, mut total, mut has_secret) = (vec![0; 1 << 17], 0, false);
    while let Ok((length, _)) = rustix::net::recv(socket, &mut frame[..], RecvFlags::empty()) {
        total += length;
        has_secret |= frame[..length]
            .windows(SECRET.len())
            .any(|part| part == SECRET.as_bytes());
    }
    (total, has_secret)
}

#[test]
fn captured_traffic_contains_no_names_contents_or_configuration() {
    run_scenario("c-encryption", SCENARIO_TIMEOUT, |lab| {
        let setup = Setup {
            witness: true,
            ..Setup::default()
        };
        let mut site = Site::create_without_starting(lab, setup);
        let capture = start_capture(&site);
        let content = SECRET.repeat(FILE_BYTES / SECRET.len());
        let copied = site.nodes[0].backing_dir().join(format!("{SECRET}-copied"));
        fs::write(copied, &content).expect("write");
        site.perform_first_start();
        let [a, b] = &site.nodes;
        fs::write(a.mounted_dir().join(SECRET), &content).expect("write");
        a.edit_module(|text| format!("{text}\n# {SECRET}\n"));
        a.run_cli(["config", "apply"]);
        let replica = fs::read_to_string(b.backing_dir().join(SECRET)).expect("read");
        assert!(replica == content, "the file has been replicated");

        let (total, has_secret) = read_capture(&capture);
        assert!(total > 2 * FILE_BYTES, "only {total} bytes were captured");
        assert!(!has_secret, "the traffic contains plaintext");

        // The control: the capture does reveal a datagram that is not encrypted.
        let (from, to) = (site.host_address(9), site.node_address(0, 0));
        let send = || UdpSocket::bind((from, 0))?.send_to(SECRET.as_bytes(), (to, 9));
        site.open_hub_network()
            .run_in_namespace(send)
            .expect("enter the hub's network")
            .expect("send a datagram");
        poll_until_some(WORK_TIMEOUT, || read_capture(&capture).1.then_some(()))
            .expect("the plaintext is captured");
    });
}
