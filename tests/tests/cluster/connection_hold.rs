//! New connections to a virtual IP wait while the application restarts or moves.

use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use serde_json::json;
use std::fs;
use std::io::{self, ErrorKind, Read};
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use testbed::net::Namespace;
use tests::cluster::fresh_connections::{
    ConnectionLoad, FreshConnections, assert_all_succeeded, greet_ledger,
};
use tests::cluster::{MODULE, Node, PORT, Setup, Site};
use tests::engine::poll_until_some;
use tests::lab::{Lab, run_scenario};

const VIRTUAL_IPV6: Ipv6Addr = Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, 0x100);
/// A port on which the test itself listens.
const OPEN_PORT: u16 = 7100;
const CLOSED_PORT: u16 = 7101;
/// The time after which an unanswered connection counts as held.
const PROBE_TIMEOUT: Duration = Duration::from_millis(300);
/// A limit for a reaction. It is far below the time after which a hold ends by itself.
const PROMPTLY: Duration = Duration::from_secs(8);

/// Blocks while the file `wait` exists, and then fails if `fail` does.
const START_SCRIPT: &str = "while [ -e wait ]; do
    if [ -e ready ]; then touch \"$UNDERSTUDY_READY_FILE\"; fi
    sleep 0.05
done
[ ! -e fail ]";

/// Starts a cluster whose module has an IPv6 address too, after `edit` has changed it on each node.
fn start_dual_stack_site(lab: &Arc<Lab>, edit: impl Fn(&Node)) -> Site {
    let mut site = Site::create_without_starting(lab, Setup::default());
    site.hub
        .run(["ip", "address", "add", "fd77::9/64", "nodad", "dev", "br0"]);
    for (index, node) in site.nodes.iter().enumerate() {
        let own = format!("fd77::{}/64", index + 1);
        let interface = site.node_interface(index, 0);
        node.host
            .run(["ip", "address", "add", &own, "nodad", "dev", &interface]);
        node.edit_module(|text| {
            text + &format!("\n[[virtual_ip]]\nname = \"six\"\naddress = \"{VIRTUAL_IPV6}/64\"\n")
        });
        edit(node);
    }
    site.perform_first_start();
    site
}

/// Starts a cluster whose application consists only of [`START_SCRIPT`].
fn start_scripted_site(lab: &Arc<Lab>) -> Site {
    start_dual_stack_site(lab, |node| {
        node.edit_module(|text| {
            let run = text.lines().find(|line| line.starts_with("run = "));
            let scripts = "start = \"start\"\nstop = \"stop\"";
            text.replace(run.expect("a command"), scripts)
        });
        for (name, script) in [("start", START_SCRIPT), ("stop", ":")] {
            let path = locate_module_file(node, name);
            fs::write(&path, format!("#!/bin/sh\n{script}\n")).expect("write a script");
            fs::set_permissions(&path, PermissionsExt::from_mode(0o755)).expect("set its mode");
        }
    })
}

fn locate_module_file(node: &Node, name: &str) -> PathBuf {
    node.config_file(&format!("modules/{MODULE}/{name}"))
}

/// Creates or removes a file that controls [`START_SCRIPT`].
fn set_flag(node: &Node, name: &str, is_set: bool) {
    let path = locate_module_file(node, name);
    match is_set {
        true => fs::write(path, "").expect("create the file"),
        false => fs::remove_file(path).expect("remove the file"),
    }
}

/// Restarts the application on `node`, and leaves its start script blocked.
fn begin_blocked_restart(node: &Node) {
    set_flag(node, "wait", true);
    node.send_local_module_request("restart");
    node.wait_phase("Starting", WORK_TIMEOUT);
}

fn has_hold_table(node: &Node) -> bool {
    let tables = node.host.run(["nft", "list", "tables"]);
    tables.contains("understudy_hold_")
}

fn open_network(node: &Node) -> Namespace {
    Namespace::open(&format!("/proc/{}/ns/net", node.host.init_pid())).expect("open the network")
}

fn listen(node: &Node) -> TcpListener {
    let bind = || TcpListener::bind((Ipv6Addr::UNSPECIFIED, OPEN_PORT));
    let listener = open_network(node).run_in_namespace(bind);
    listener.expect("enter the network").expect("listen")
}

/// Creates the network of a container on `node`, and publishes its [`CLOSED_PORT`] to the hub.
fn create_container_network(node: &Node) -> Namespace {
    let (host, container) = (open_network(node), Namespace::new().expect("create it"));
    host.connect_with_veth("container", &container, ["172.30.0.1", "172.30.0.2"])
        .expect("link it");
    container
        .run_ip_commands("route add default via 172.30.0.1")
        .expect("add its route");

    let table = format!(
        "table ip ports {{ chain published {{ type nat hook prerouting priority dstnat; \
         iifname != container tcp dport {CLOSED_PORT} dnat to 172.30.0.2; }}; }}"
    );
    node.host.run(["nft", &table]);
    node.host
        .run(["sh", "-c", "echo 1 > /proc/sys/net/ipv4/ip_forward"]);
    container
}

fn list_virtual_ips(site: &Site) -> [IpAddr; 2] {
    [site.virtual_address().into(), VIRTUAL_IPV6.into()]
}

fn connect(network: &Namespace, ip: IpAddr, port: u16) -> io::Result<TcpStream> {
    let address = SocketAddr::new(ip, port);
    network
        .run_in_namespace(|| TcpStream::connect_timeout(&address, PROBE_TIMEOUT))
        .expect("enter the network")
}

/// The fate of a new connection to [`OPEN_PORT`], and of one to [`CLOSED_PORT`].
type Fates = [Result<(), ErrorKind>; 2];

const NOT_HELD: Fates = [Ok(()), Err(ErrorKind::ConnectionRefused)];
const ALL_HELD: Fates = [Err(ErrorKind::TimedOut); 2];
const CLOSED_PORT_HELD: Fates = [Ok(()), Err(ErrorKind::TimedOut)];

#[track_caller]
fn wait_for_fates(network: &Namespace, ips: &[IpAddr], expected: Fates, limit: Duration) {
    for &ip in ips {
        let probe = |port| {
            connect(network, ip, port)
                .map(drop)
                .map_err(|err| err.kind())
        };
        let mut fates = None;
        poll_until_some(limit, || {
            fates = Some([OPEN_PORT, CLOSED_PORT].map(probe));
            fates.filter(|fates| *fates == expected)
        });
        assert_eq!(fates, Some(expected), "{ip}");
    }
}

#[test]
fn switchover_and_restart_refuse_no_connection_to_a_slow_application() {
    run_scenario("c-hold-moves", SCENARIO_TIMEOUT, |lab| {
        // The application listens only after it counts as started, and keeps running for a moment
        // after it has closed its port.
        let site = start_dual_stack_site(lab, |node| {
            let wrapper = r#"run = ["/bin/sh", "-c",
                "trap 'sleep 0.3; kill $!; sleep 0.3; exit' TERM; sleep 0.6; \"$@\" & wait",
                "-", "#;
            node.edit_module(|text| text.replace("run = [", wrapper).replace("0.0.0.0", "[::]"));
        });
        let start_clients = |ip| {
            let load = ConnectionLoad {
                address: SocketAddr::new(ip, PORT),
                greet: greet_ledger,
                interval: Duration::from_millis(50),
                connect_timeout: WORK_TIMEOUT,
            };
            (ip, FreshConnections::start(site.open_hub_network(), load))
        };

        for (command, primary) in [("swap", 1), ("restart", 1)] {
            let clients = list_virtual_ips(&site).map(start_clients);
            for (_, clients) in &clients {
                clients.wait_for_success(WORK_TIMEOUT);
            }
            site.nodes[0].run_cli([command, MODULE]);
            site.wait_in_sync_with_primary(primary);
            for (ip, clients) in clients {
                assert_all_succeeded(&format!("{command}, {ip}"), &clients.stop());
            }
        }
    });
}

#[test]
fn hold_spares_local_clients_and_ends_with_readiness_or_failure() {
    run_scenario("c-hold-scope", SCENARIO_TIMEOUT, |lab| {
        let site = start_scripted_site(lab);
        let (a, hub) = (&site.nodes[0], site.open_hub_network());
        let ips = list_virtual_ips(&site);
        let _listener = listen(a);

        begin_blocked_restart(a);
        a.host.run(["nft", "flush", "ruleset"]);
        eprintln!("{}", a.host.run(["nft", "list", "ruleset"]));
        wait_for_fates(&hub, &ips, ALL_HELD, PROMPTLY);
        wait_for_fates(&open_network(a), &ips, NOT_HELD, PROMPTLY);
        let container = create_container_network(a);
        wait_for_fates(&container, &ips[..1], CLOSED_PORT_HELD, PROMPTLY);
        wait_for_fates(&hub, &[site.node_address(0, 0).into()], NOT_HELD, PROMPTLY);

        set_flag(a, "ready", true);
        wait_for_fates(&hub, &ips, CLOSED_PORT_HELD, PROMPTLY);
        set_flag(a, "ready", false);
        set_flag(a, "wait", false);
        site.wait_in_sync_with_primary(0);

        // The file of the previous start does not count.
        begin_blocked_restart(a);
        wait_for_fates(&hub, &ips, ALL_HELD, PROMPTLY);
        set_flag(a, "fail", true);
        set_flag(a, "wait", false);
        a.wait_phase("RestartDelay", WORK_TIMEOUT);
        assert!(!has_hold_table(a));
        wait_for_fates(&hub, &ips, NOT_HELD, PROMPTLY);
    });
}

#[test]
fn broken_connection_is_reset_while_new_ones_are_held() {
    run_scenario("c-hold-reset", SCENARIO_TIMEOUT, |lab| {
        let mut site = start_scripted_site(lab);
        let hub = site.open_hub_network();
        let ips = list_virtual_ips(&site);
        let _listeners = site.nodes.each_ref().map(listen);
        let connect_all = || ips.map(|ip| connect(&hub, ip, OPEN_PORT).expect("connect"));
        let assert_reset = |mut stream: TcpStream| {
            stream
                .set_read_timeout(Some(PROMPTLY))
                .expect("set a limit");
            let outcome = stream.read(&mut [0]).map_err(|err| err.kind());
            assert_eq!(outcome, Err(ErrorKind::ConnectionReset));
        };

        // The former primary resets an idle connection.
        let idle = connect_all();
        set_flag(&site.nodes[1], "wait", true);
        site.nodes[0].send_module_request("swap", json!({}));
        idle.into_iter().for_each(assert_reset);
        site.nodes[1].wait_phase("Starting", WORK_TIMEOUT);
        wait_for_fates(&hub, &ips, ALL_HELD, PROMPTLY);
        set_flag(&site.nodes[1], "wait", false);
        site.wait_in_sync_with_primary(1);

        // A dead one cannot, so the new primary answers the next segment.
        let orphaned = connect_all();
        set_flag(&site.nodes[0], "wait", true);
        site.power_off(1);
        site.nodes[0].wait_phase("Starting", WORK_TIMEOUT);
        for mut stream in orphaned {
            io::Write::write_all(&mut stream, b"x").expect("send");
            assert_reset(stream);
        }
        wait_for_fates(&hub, &ips, ALL_HELD, PROMPTLY);

        // The hold does not outlive the daemon.
        site.nodes[0].kill_daemon();
        wait_for_fates(&hub, &ips, NOT_HELD, PROMPTLY);
    });
}

#[test]
fn switchover_works_if_the_kernel_rejects_the_rules() {
    run_scenario("c-hold-none", SCENARIO_TIMEOUT, |lab| {
        // A table without an owner makes the daemon's requests fail, as they do without nftables.
        let site = start_dual_stack_site(lab, |node| {
            let table = format!("add table inet understudy_hold_{MODULE}");
            node.host.run(["nft", &table]);
        });
        let _listener = listen(&site.nodes[1]);

        site.nodes[0].run_cli(["swap", MODULE]);
        site.wait_in_sync_with_primary(1);
        let ips = list_virtual_ips(&site);
        wait_for_fates(&site.open_hub_network(), &ips, NOT_HELD, PROMPTLY);
    });
}

#[test]
fn hold_of_a_frozen_daemon_expires_in_the_kernel() {
    run_scenario("c-hold-frozen", SCENARIO_TIMEOUT, |lab| {
        let site = start_scripted_site(lab);
        let (a, hub) = (&site.nodes[0], site.open_hub_network());
        let ips = list_virtual_ips(&site);
        let _listener = listen(a);
        site.nodes[1].run_cli(["failover", "off", MODULE]);

        begin_blocked_restart(a);
        a.freeze_daemon();
        let frozen_at = Instant::now();
        wait_for_fates(&hub, &ips, ALL_HELD, PROMPTLY);
        wait_for_fates(&hub, &ips, NOT_HELD, Duration::from_secs(30) + PROMPTLY);
        eprintln!("the hold ended after {:.1?}", frozen_at.elapsed());
    });
}

#[test]
fn long_start_can_be_reached_and_its_hold_ends_afterwards() {
    run_scenario("c-hold-long", SCENARIO_TIMEOUT, |lab| {
        let site = start_scripted_site(lab);
        let (a, hub) = (&site.nodes[0], site.open_hub_network());
        let ips = list_virtual_ips(&site);
        let _listener = listen(a);
        let limit = Duration::from_secs(20) + PROMPTLY;

        begin_blocked_restart(a);
        wait_for_fates(&hub, &ips, ALL_HELD, PROMPTLY);
        wait_for_fates(&hub, &ips, CLOSED_PORT_HELD, limit);
        assert_eq!(a.module_status()["phase"], "Starting");

        set_flag(a, "wait", false);
        wait_for_fates(&hub, &ips, NOT_HELD, limit);
        assert!(!has_hold_table(a));
    });
}
