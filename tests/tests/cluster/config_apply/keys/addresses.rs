//! The keys of a mirror's virtual IPs.

use super::super::with_witness;
use super::Class::{Live, Swap};
use super::rig::{MODULE, Rig, wait_until};
use super::{Case, Suite};
use std::net::{TcpListener, TcpStream};
use testbed::net::Namespace;
use tests::cluster::Setup;

#[test]
fn virtual_ips() {
    SUITE.run_in_full_tier();
}

/// Records its calls, and hangs in `remove` while the file `script-hangs` exists.
const ADDRESS_SCRIPT: &str = "echo $UNDERSTUDY_NODE $1 $2 >> $LAB/moves
[ $1 = add ] || [ ! -e $LAB/script-hangs ] || { echo $$ > $LAB/hung; exec sleep 600; }";

fn set_address(rig: &Rig, keys: &str) {
    rig.set_in_last(MODULE, "virtual_ip", keys);
}

/// Returns the line of `ip address` for `address` on a node, which is empty if it lacks
/// the address.
fn show_address(rig: &Rig, index: usize, address: &str) -> String {
    rig.run_on(index, &format!("ip -o address show to {address}"))
}

/// Returns true if a connection to the virtual IP is still established on the previous primary
/// after a switchover. The connection does not belong to the application, which would close it.
fn survives_switchover(rig: &Rig) -> bool {
    let primary = rig.primary();
    let path = format!("/proc/{}/ns/net", rig.site.nodes[primary].host.init_pid());
    let network = Namespace::open(&path).expect("open the node's network");
    let listener = network.run_in_namespace(|| TcpListener::bind("0.0.0.0:0"));
    let listener = listener.expect("enter the network").expect("listen");
    let port = listener.local_addr().expect("an address").port();
    let address = (rig.site.host_address(101), port);
    let client = rig
        .site
        .open_hub_network()
        .run_in_namespace(|| TcpStream::connect(address));
    let _client = client.expect("enter the network").expect("connect");
    let _server = listener.accept().expect("accept");
    rig.swap();
    let sockets = rig.run_on(primary, &format!("ss -Htn state established sport {port}"));
    !sockets.is_empty()
}

pub(super) const SUITE: Suite = Suite {
    name: "c-keys-vips",
    start: |lab| {
        let setup = Setup {
            networks: 2,
            ..with_witness()
        };
        Rig::create(lab, setup).start_mirror()
    },
    cases: &[
        Case {
            keys: "virtual_ip.address",
            class: Swap,
            change: |rig| set_address(rig, "address = '$NET.101/24'"),
            observe: |rig| {
                assert_ne!(show_address(rig, rig.primary(), "$NET.101"), "");
                (0..2).for_each(|index| assert_eq!(show_address(rig, index, "$NET.100"), ""));
            },
        },
        Case {
            keys: "virtual_ip.name",
            class: Live,
            change: |rig| set_address(rig, "name = 'front'"),
            observe: |rig| assert_eq!(rig.status(1)["virtual_ips"][0]["name"], "front"),
        },
        Case {
            keys: "virtual_ip.reset_connections",
            class: Live,
            change: |rig| {
                assert!(!survives_switchover(rig));
                set_address(rig, "reset_connections = false");
            },
            observe: |rig| assert!(survives_switchover(rig)),
        },
        Case {
            keys: "virtual_ip.on_loss",
            class: Live,
            change: |rig| set_address(rig, "on_loss = 'failover'"),
            observe: |rig| {
                let primary = rig.primary();
                rig.run_on(primary, "ip address del $NET.101/32 dev eth0");
                rig.site.wait_in_sync_with_primary(1 - primary);
                rig.run_cli("reset ledger");
                rig.wait_until_ok();
            },
        },
        Case {
            keys: "virtual_ip.interface",
            class: Swap,
            change: |rig| set_address(rig, "interface = 'eth1'"),
            observe: |rig| {
                let primary = rig.primary();
                assert!(show_address(rig, primary, "$NET.101").contains(" eth1 "));
                assert_eq!(show_address(rig, 1 - primary, "$NET.101"), "");
            },
        },
        Case {
            keys: "virtual_ip.label",
            class: Swap,
            change: |rig| set_address(rig, "label = 'eth1:7'"),
            observe: |rig| assert!(show_address(rig, rig.primary(), "$NET.101").contains("eth1:7")),
        },
        // The prefix determines the route of an interface that has no address in the subnet.
        Case {
            keys: "virtual_ip.address",
            class: Swap,
            change: |rig| set_address(rig, "address = '$NET.101/28'"),
            observe: |rig| {
                rig.wait_for_output(rig.primary(), "ip route show dev eth1", "$NET.96/28")
            },
        },
        Case {
            keys: "virtual_ip.script",
            class: Swap,
            change: |rig| {
                rig.write_module_script("address", ADDRESS_SCRIPT);
                rig.set_module(
                    "[[virtual_ip]]\naddress = '$NET.101/28'\nscript = 'address'\n\
                     script_timeout = '10m'",
                );
            },
            observe: |rig| {
                let name = rig.site.nodes[rig.primary()].name;
                rig.wait_for_file("moves", &format!("{name} add $NET.101/28"));
                (0..2).for_each(|index| assert_eq!(show_address(rig, index, "$NET.101"), ""));
            },
        },
        Case {
            keys: "virtual_ip.script_timeout",
            class: Swap,
            change: |rig| set_address(rig, "script_timeout = '2s'"),
            observe: |rig| {
                let primary = rig.primary();
                rig.write("script-hangs", "");
                rig.swap();
                rig.wait_for_file("hung", "\n");
                let list = || rig.site.nodes[primary].host.processes();
                wait_until("the script to be killed", list, |processes| {
                    processes
                        .iter()
                        .all(|(_, line)| !line.starts_with("sleep 600"))
                });
            },
        },
        Case {
            keys: "virtual_ip.address",
            class: Live,
            change: |rig| {
                rig.set_module(
                    "[[virtual_ip]]\naddress = '$NET.101/28'\nscript = 'address'\n\
                     script_timeout = '2s'\n\
                     [[virtual_ip]]\nname = 'second'\naddress = '$NET.120/24'",
                );
            },
            observe: |rig| assert_ne!(show_address(rig, rig.primary(), "$NET.120"), ""),
        },
    ],
};
