//! A UDP server on the wildcard address answers from the address that was asked.

use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use std::net::{IpAddr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;
use testbed::net::Namespace;
use tests::cluster::{MODULE, Node, Setup, Site};
use tests::engine::poll_until_some;
use tests::lab::run_scenario;

const VIRTUAL_IPV6: Ipv6Addr = Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, 0x100);
const ECHO_PORT: u16 = 7107;
/// The port of a server that is no part of the module.
const FOREIGN_PORT: u16 = 7108;
/// A datagram of this size is fragmented.
const LARGE: usize = 4000;

/// Opens the port before it starts the usual application, so that the first observation finds it.
const ECHO_SERVER: &str = r#"run = ["/usr/bin/perl", "-MIO::Socket::IP", "-e", '''
    my $socket = IO::Socket::IP->new(LocalHost => "::", LocalPort => 7107, Proto => "udp",
        V6Only => 0) or die $@;
    exec @ARGV if fork;
    while (my $client = recv($socket, my $data, 9999, 0)) { send($socket, $data, 0, $client) }
    ''', "--", "#;

/// Admits replies only as part of a flow, as a strict host firewall does.
const FIREWALL: &str = "table inet strict { chain out { type filter hook output priority 0; \
                        udp sport 7107 ct state != established drop; }; }";

fn bind(network: &Namespace, port: u16) -> UdpSocket {
    let socket = network.run_in_namespace(|| UdpSocket::bind((Ipv6Addr::UNSPECIFIED, port)));
    let socket = socket.expect("enter the network").expect("bind");
    socket
        .set_read_timeout(Some(Duration::from_secs(2)))
        .expect("set the timeout");
    socket
}

/// Returns the source of the echo of `length` bytes.
fn find_source(client: &UdpSocket, server: IpAddr, length: usize) -> Option<IpAddr> {
    let request = Vec::from_iter((0..length).map(|index| index as u8));
    let _ = client.send_to(&request, SocketAddr::new(server, ECHO_PORT));

    let mut reply = vec![0; 2 * LARGE];
    let (received, source) = client.recv_from(&mut reply).ok()?;
    (reply[..received] == request).then(|| source.ip().to_canonical())
}

fn wait_for_echo(client: &UdpSocket, server: IpAddr, length: usize) {
    let mut source = None;
    poll_until_some(WORK_TIMEOUT, || {
        source = find_source(client, server, length);
        source.filter(|source| *source == server)
    });
    assert_eq!(source, Some(server), "{length} bytes");
}

fn open_network(node: &Node) -> Namespace {
    Namespace::open(&format!("/proc/{}/ns/net", node.host.init_pid())).expect("open the network")
}

/// Regression test: the replies came from the node's address, and clients discarded them.
#[test]
fn replies_come_from_the_address_that_was_asked() {
    run_scenario("c-udp-replies", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::create_without_starting(lab, Setup::default());
        site.hub
            .run(["ip", "address", "add", "fd77::9/64", "nodad", "dev", "br0"]);
        for (index, node) in site.nodes.iter().enumerate() {
            let own = format!("fd77::{}/64", index + 1);
            let interface = site.node_interface(index, 0);
            node.host
                .run(["ip", "address", "add", &own, "nodad", "dev", &interface]);
            let six = format!("\n[[virtual_ip]]\nname = 'six'\naddress = '{VIRTUAL_IPV6}/64'\n");
            node.edit_module(|text| text.replace("run = [", ECHO_SERVER) + &six);
        }
        site.perform_first_start();

        let hub = site.open_hub_network();
        let virtual_ip = IpAddr::from(site.virtual_address());
        let own_ip = IpAddr::from(site.node_address(0, 0));
        let client = bind(&hub, 0);
        for ip in [virtual_ip, VIRTUAL_IPV6.into()] {
            wait_for_echo(&client, ip, 5);
            wait_for_echo(&client, ip, LARGE);
        }
        for ip in [own_ip, virtual_ip, own_ip] {
            assert_eq!(find_source(&client, ip, 6), Some(ip));
        }

        // The control: another service on the node is left as it was.
        let foreign = bind(&open_network(&site.nodes[0]), FOREIGN_PORT);
        let mut byte = [0];
        client.send_to(&byte, (virtual_ip, FOREIGN_PORT)).unwrap();
        let (_, sender) = foreign.recv_from(&mut byte).unwrap();
        foreign.send_to(&byte, sender).unwrap();
        let (_, source) = client.recv_from(&mut byte).unwrap();
        assert_eq!(source.ip().to_canonical(), own_ip);

        // The secondary is prepared before the application has ever run there.
        let secondary = &site.nodes[1];
        let list_rules = || secondary.host.run(["nft", "list", "ruleset"]);
        let is_prepared = || list_rules().contains("udp dport 7107").then_some(());
        poll_until_some(WORK_TIMEOUT, is_prepared).expect("the secondary has the rules");
        secondary.host.run(["nft", "flush", "ruleset"]);
        secondary.host.run(["nft", FIREWALL]);

        site.nodes[0].run_cli(["swap", MODULE]);
        site.wait_in_sync_with_primary(1);
        let client = bind(&hub, 0);
        for ip in [virtual_ip, VIRTUAL_IPV6.into()] {
            wait_for_echo(&client, ip, 7);
        }
    });
}
