//! Tests firewall reloads under long-lived connections.

use crate::clients::LongConnections;
use crate::interfaces::{assert_only_responder, read_mac};
use crate::nodes::{Servers, server_name, wait_until};
use crate::{
    acquire_test_lock, assert_connections_survived, assert_new_connections_served,
    virtual_endpoints,
};

/// Regression test: `nft flush ruleset` made the ARP responder reset the other servers'
/// connections, and the connections of any other server stalled because their pins were lost.
#[test]
fn flushing_the_ruleset_resets_no_connection() {
    let _lock = acquire_test_lock();
    let servers = Servers::start(3, 1);
    assert_eq!(servers.arp_responder(2), server_name(1));
    let connections = LongConnections::start(&servers.lan.hosts[3], &virtual_endpoints(), 30);
    // Repairs are rate-limited, so the rules can stay missing for longer after the second flush.
    for number in [1, 1, 2] {
        servers.lan.hosts[number - 1]
            .run_command_line("nft flush ruleset", "")
            .unwrap();
        wait_until("the rules are restored", || {
            !servers
                .with_farm(number, |farm, _| farm.take_operator_messages())
                .is_empty()
        });
        connections.wait_for_responses();
    }
    let stats = connections.stop();
    let reset = stats.iter().filter(|stats| stats.error.is_some()).count();
    eprintln!("{reset} of {} connections were reset", stats.len());
    assert_connections_survived(&stats, &[]);
}

/// Regression test: a server that could not restore its rules, for example because its daemon was
/// frozen, responded to ARP and then dropped the packets of those clients.
#[test]
fn server_without_rules_does_not_respond_to_arp() {
    let _lock = acquire_test_lock();
    let directory = tempfile::tempdir().unwrap();
    let link = directory.path().join("nft");
    let nft = std::env::split_paths(&std::env::var_os("PATH").unwrap())
        .map(|directory| directory.join("nft"))
        .find(|path| path.is_file())
        .unwrap();
    std::os::unix::fs::symlink(&nft, &link).unwrap();
    let mut servers = Servers::start(3, 1);
    servers.kill_daemon(2);
    servers.settings.nft = link.to_str().unwrap().to_owned();
    servers.boot_server(2);
    servers.wait_converged(&[1, 2, 3]);

    std::fs::remove_file(&link).unwrap();
    servers.lan.hosts[1]
        .run_command_line("nft flush ruleset", "")
        .unwrap();
    assert_only_responder(&servers, read_mac(&servers, 1, "eth0"));
    std::os::unix::fs::symlink(&nft, &link).unwrap();
}

/// Tests the manual's procedures for a server without a daemon, which has no guard table.
#[test]
fn firewall_is_reloaded_safely_without_a_daemon() {
    const FIREWALL: &str = "table inet filter\ndelete table inet filter\n\
        table inet filter {\nchain input {\ntype filter hook input priority 0\n\
        tcp dport 23 drop\n}\n}\n";
    let _lock = acquire_test_lock();
    let mut servers = Servers::start(3, 1);
    let host = servers.lan.hosts[0].clone();
    let connections = LongConnections::start(&servers.lan.hosts[3], &virtual_endpoints(), 30);
    servers.kill_daemon(1);
    servers.wait_converged(&[2, 3]);
    let tables = host.run_command_line("nft list tables", "").unwrap();
    assert!(!tables.contains("understudy_guard_"), "{tables}");
    // The first load creates the firewall's table, and the second replaces it.
    for _ in 0..2 {
        host.run_command_line("nft -f -", FIREWALL).unwrap();
        connections.wait_for_responses();
    }
    assert_only_responder(&servers, read_mac(&servers, 2, "eth0"));
    assert_connections_survived(&connections.stop(), &[]);

    // After a flush, starting the daemon repairs the farm.
    host.run_command_line("nft flush ruleset", "").unwrap();
    servers.boot_server(1);
    servers.wait_converged(&[1, 2, 3]);
    let owner = (1..=3).find(|&number| servers.arp_responder(2) == server_name(number));
    assert_only_responder(&servers, read_mac(&servers, owner.unwrap(), "eth0"));
    assert_new_connections_served(&servers, 1, 4);
}
