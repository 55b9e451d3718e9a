//! Emulates the health probes of the cloud load balancers in `docs/networking.md`.

use crate::SCENARIO_TIMEOUT;
use serde_json::json;
use std::fs;
use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use tests::cluster::{MODULE, Node, REACTION_TIMEOUT, Setup, Site};
use tests::engine::poll_until_some;
use tests::lab::run_scenario;

const HTTP_PORT: u16 = 7480;
const HEALTH_PORT: u16 = 7483;
const FARM: &str = "web";
/// The addresses of a passthrough load balancer, which are only local routes on the nodes.
const BALANCER_V4: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 10);
const BALANCER_V6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 0x10);
const AZURE_SOURCE: &str = "168.63.129.16";
const GOOGLE_SOURCE_V4: &str = "35.191.0.1";
const GOOGLE_SOURCE_V6: &str = "2600:2d00:1:b029::1";

const NO_HEADER: &[u8] = b"";
const V1_UNKNOWN: &[u8] = b"PROXY UNKNOWN\r\n";
/// A version 2 header without client information.
const V2_LOCAL: &[u8] = b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0";
/// A version 2 header that claims a client on loopback, followed by a padding field.
const V2_LOOPBACK: &[u8] =
    b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x11\x7f\0\0\x01\x7f\0\0\x01\x12\x67\x1d\x38\x04\0\x02\0\0";

/// Enables the health port, adds a farm without an address, and configures each node's network as a
/// cloud's guest environment does.
fn prepare_site(site: &Site) {
    let hub = site.host_address(9);
    let hub_network = site.open_hub_network();
    hub_network
        .run_ip_commands(&format!(
            "address add {AZURE_SOURCE}/32 dev br0\n\
             address add {GOOGLE_SOURCE_V4}/32 dev br0\n\
             address add fd77::9/64 dev br0 nodad\n\
             address add {GOOGLE_SOURCE_V6}/128 dev br0 nodad"
        ))
        .expect("add the probes' source addresses");
    for (index, node) in site.nodes.iter().enumerate() {
        let (interface, number) = (site.node_interface(index, 0), index + 1);
        for command in [
            format!("ip address add fd77::{number}/64 dev {interface} nodad"),
            format!("ip route add default via {hub}"),
            "ip -6 route add default via fd77::9".to_owned(),
            format!("ip route add local {BALANCER_V4}/32 dev {interface} proto 66"),
            format!("ip -6 route add local {BALANCER_V6}/128 dev {interface} proto 66"),
        ] {
            node.host.run(command.split(' '));
        }
        let config = node.host.dir.join("config");
        let file = config.join("cluster.toml");
        let text = fs::read_to_string(&file).expect("read cluster.toml");
        fs::write(&file, format!("{text}\n[ports]\nhealth = {HEALTH_PORT}\n"))
            .expect("write cluster.toml");
        let farm = config.join("modules").join(FARM);
        fs::create_dir_all(&farm).expect("create the farm's directory");
        let text = "schema = 1\nkind = \"farm\"\nnodes = [\"a\", \"b\"]\n\n\
            [application]\nrun = [\"/bin/sleep\", \"3600\"]\n";
        fs::write(farm.join("module.toml"), text).expect("write module.toml");
    }
}

/// Sends one request from the hub and returns the status code. Like a load balancer, it closes the
/// connection without waiting for the rest of the response.
fn send_probe(site: &Site, to: SocketAddr, header: &[u8], path: &str) -> io::Result<String> {
    site.open_hub_network()
        .run_in_namespace(|| -> io::Result<String> {
            let mut stream = TcpStream::connect_timeout(&to, REACTION_TIMEOUT)?;
            stream.set_read_timeout(Some(REACTION_TIMEOUT))?;
            let request = format!("GET {path} HTTP/1.1\r\nHost: {to}\r\nConnection: close\r\n\r\n");
            stream.write_all(&[header, request.as_bytes()].concat())?;
            let mut start = [0_u8; 12];
            stream.read_exact(&mut start)?;
            Ok(String::from_utf8_lossy(&start[9..]).into_owned())
        })?
}

/// Asserts that each provider's probes of `module` receive the `expected` status from each node.
fn assert_probe_results(site: &Site, module: &str, expected: [&str; 2]) {
    let path = format!("/health/{module}");
    let hub_network = site.open_hub_network();
    let run_ip = |lines: String| hub_network.run_ip_commands(&lines).expect("change a route");
    for (index, expected) in expected.into_iter().enumerate() {
        let node_ip = site.node_address(index, 0);
        let to_node = SocketAddr::from((node_ip, HTTP_PORT));
        let probe = |to, header: &[u8]| send_probe(site, to, header, &path).expect("a response");
        let settled = poll_until_some(REACTION_TIMEOUT, || {
            (probe(to_node, NO_HEADER) == expected).then_some(())
        });
        assert!(settled.is_some(), "{path} on {node_ip} is not {expected}");

        // AWS probes the node's address from the balancer's subnet.
        for port in [HTTP_PORT, HEALTH_PORT] {
            for header in [NO_HEADER, V2_LOCAL, V2_LOOPBACK] {
                let to = SocketAddr::from((node_ip, port));
                assert_eq!(probe(to, header), expected, "AWS: {to} {header:?}");
            }
        }

        // Azure probes the node's address from a fixed address.
        run_ip(format!("route add {node_ip}/32 dev br0 src {AZURE_SOURCE}"));
        assert_eq!(probe(to_node, NO_HEADER), expected, "Azure");
        run_ip(format!("route del {node_ip}/32 dev br0"));

        // Google Cloud delivers a probe for the balancer's address to the node.
        run_ip(format!(
            "route replace {BALANCER_V4}/32 via {node_ip} src {GOOGLE_SOURCE_V4}\n\
             route replace {BALANCER_V6}/128 via fd77::{} src {GOOGLE_SOURCE_V6}",
            index + 1
        ));
        for ip in [IpAddr::V4(BALANCER_V4), IpAddr::V6(BALANCER_V6)] {
            for header in [NO_HEADER, V1_UNKNOWN] {
                let to = SocketAddr::new(ip, HEALTH_PORT);
                assert_eq!(probe(to, header), expected, "Google Cloud: {to} {header:?}");
            }
        }
    }
}

fn assert_only_health_url_is_exposed(site: &Site) {
    let on_node = SocketAddr::from((site.node_address(0, 0), HTTP_PORT));
    let on_balancer = SocketAddr::from((BALANCER_V4, HEALTH_PORT));
    for path in ["/metrics", "/api/v1/status"] {
        for (to, header, expected) in [
            (on_node, NO_HEADER, "403"),
            (on_node, V2_LOOPBACK, "404"),
            (on_balancer, NO_HEADER, "404"),
            (on_balancer, V2_LOOPBACK, "404"),
        ] {
            let status = send_probe(site, to, header, path).expect("a response");
            assert_eq!(status, expected, "{to}{path} {header:?}");
        }
    }
    let other_port = SocketAddr::from((BALANCER_V4, HTTP_PORT));
    let refused = send_probe(site, other_port, NO_HEADER, "/metrics").map_err(|err| err.kind());
    assert_eq!(refused, Err(io::ErrorKind::ConnectionRefused));
}

fn start_farm_member(node: &Node) {
    node.send_daemon_request("start", &json!({ "module": FARM, "node": node.name }))
        .expect("the start succeeds");
}

/// Regression test: probes of the balancer's address were refused, and probes with a PROXY protocol
/// header received 400.
#[test]
fn cloud_probes_follow_mirror_and_farm() {
    run_scenario("c-cloud-probes", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::create_without_starting(lab, Setup::default());
        prepare_site(&site);
        site.perform_first_start();
        site.nodes.iter().for_each(start_farm_member);

        assert_probe_results(&site, MODULE, ["200", "404"]);
        assert_probe_results(&site, FARM, ["200", "200"]);
        assert_only_health_url_is_exposed(&site);

        site.nodes[0].run_cli(["drain", FARM, "--node", "a"]);
        assert_probe_results(&site, FARM, ["404", "200"]);

        site.nodes[1].send_module_request("swap", json!({}));
        site.wait_in_sync_with_primary(1);
        assert_probe_results(&site, MODULE, ["404", "200"]);
    });
}
