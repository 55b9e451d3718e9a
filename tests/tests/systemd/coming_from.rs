//! Migrates from a vendor's unit, keepalived and Pacemaker, using the commands from the manual.
//! Each migration ends by reverting it.
//!
//! The test kernel has no DRBD, so a bind mount managed by Pacemaker stands in for its device.

use super::{Machine, Pair, REACTION_TIMEOUT};
use std::path::Path;
use std::sync::Arc;
use tests::engine::poll_until_some;
use tests::lab::Lab;

/// Installs a vendor application that records each line it receives and responds with its host name
/// and all recorded lines.
pub const INSTALL: &str = r#"set -e; systemctl disable --now postgresql
useradd --system --uid 777 shop; install -d -o shop /srv/shop /var/log/shop; mkdir /opt/shop
cat > /opt/shop/serve <<'END'
use IO::Socket::INET; use Sys::Hostname;
open(my $log, ">>", "/var/log/shop/log") and open(my $orders, "+>>", "/srv/shop/orders") or die $!;
my $port = IO::Socket::INET->new(LocalPort => 8800, Listen => 9, ReuseAddr => 1) or die $!;
$SIG{PIPE} = "IGNORE";
while (my $client = $port->accept) {
    syswrite($orders, " $1") if <$client> =~ /(\w+)/;
    sysseek($orders, 0, 0); sysread($orders, my $all, 999);
    print $client hostname, ":$all"; close $client;
}
END
printf '[Service]\nUser=shop\nExecStart=/usr/bin/perl /opt/shop/serve
[Install]\nWantedBy=multi-user.target\n' > /etc/systemd/system/shop.service
systemctl daemon-reload"#;

const KEEPALIVED: &str = r#"set -e; cat > /etc/keepalived/keepalived.conf <<END
vrrp_script well {
    script "/usr/bin/test ! -e /run/sick"
    interval 2
    user root
}
vrrp_instance VI_1 {
    state BACKUP
    nopreempt
    interface eth0
    virtual_router_id 51
    virtual_ipaddress {
        10.0.0.100/24
    }
    track_script {
        well
    }
}
END
own=$(ip -o address show to 10.0.0.0/24 | cut -d ' ' -f 2)
ip link set "$own" down; ip link set "$own" name eth0 up"#;

const PACEMAKER: &str = r#"set -e; rm /srv/shop/orders; install -d -o shop /srv/drbd0
pcs cluster cib /run/cib; pcs='pcs -f /run/cib'
$pcs property set stonith-enabled=false
$pcs resource create shop-files ocf:heartbeat:Filesystem \
    device=/srv/drbd0 directory=/srv/shop fstype=none options=bind --group shop
$pcs resource create shop-address ocf:heartbeat:IPaddr2 ip=10.0.0.100 cidr_netmask=24 --group shop
$pcs resource create shop-server systemd:shop --group shop
pcs cluster cib-push /run/cib --config"#;

const PAGES: [&str; 2] = [
    include_str!("../../../docs/coming-from.md"),
    include_str!("../../../docs/applications.md"),
];

/// Runs `lines` on `nodes`, after asserting that each appears in the manual.
fn run_documented_commands(nodes: &[&Machine], lines: &[&str]) {
    for line in lines {
        assert!(
            PAGES.iter().any(|page| page.contains(line)),
            "the manual does not contain `{line}`"
        );
        nodes
            .iter()
            .for_each(|node| eprint!("{}# {line}\n{}", node.name, node.run_shell_command(line)));
    }
}

fn send_line_to_sample_application(pair: &Pair, address: &str, order: &str) -> String {
    let script = format!("exec 3<> /dev/tcp/{address}/8800; echo {order} >&3; cat <&3");
    String::from_utf8_lossy(
        &pair
            .hub
            .try_run(["timeout", "10", "bash", "-c", &script])
            .stdout,
    )
    .into_owned()
}

/// Waits until a client gets the response `expected`, and then submits `order`.
pub fn wait_for_response_then_submit_order(
    pair: &Pair,
    address: &str,
    expected: &str,
    order: &str,
) {
    let response = || send_line_to_sample_application(pair, address, "");
    assert!(
        poll_until_some(REACTION_TIMEOUT, || (response() == expected).then_some(())).is_some(),
        "got `{}` instead of `{expected}`",
        response()
    );
    assert_eq!(
        send_line_to_sample_application(pair, address, order),
        format!("{expected} {order}").trim_end()
    );
}

fn revert_migration(pair: &Pair, module: &str) {
    let block = PAGES[0]
        .split("```")
        .nth(1)
        .expect("the page starts with the steps to revert");
    for line in block.replace("crm", module).trim().lines() {
        pair.nodes
            .iter()
            .take(if line.contains("# on both") { 2 } else { 1 })
            .for_each(|node| drop(node.run_shell_command(line)));
    }
}

const VIRTUAL_IP: &str = "10.0.0.100";

pub fn run_migrations(lab: &Arc<Lab>, image: &Path) {
    let pair = Pair::set_up_without_module(lab, image);
    pair.nodes
        .iter()
        .for_each(|node| drop(node.run_shell_command(INSTALL)));
    // Start Pacemaker early, because it searches for other nodes for 20 s.
    pair.nodes[0].run_shell_command("systemctl start pacemaker");
    migrate_from_unit(&pair);
    migrate_from_keepalived(&pair);
    migrate_from_pacemaker(&pair);
}

fn migrate_from_unit(pair: &Pair) {
    let [one, two] = &pair.nodes;
    pair.nodes
        .iter()
        .for_each(|node| drop(node.run_shell_command("systemctl enable --now shop")));
    wait_for_response_then_submit_order(pair, "10.0.0.1", "node1:", "tea");
    let protect = "understudy protect shop.service --address 10.0.0.100";
    assert!(PAGES.iter().any(|page| page.contains(protect)));
    one.run_shell_command(&format!("{protect} --directory /srv/shop --yes"));
    pair.wait_in_sync(0);
    wait_for_response_then_submit_order(pair, VIRTUAL_IP, "node1: tea", "milk");
    one.run_shell_command("! mountpoint /var/log/shop && understudy swap shop");
    wait_for_response_then_submit_order(pair, VIRTUAL_IP, "node2: tea milk", "");
    pair.wait_in_sync(1);
    two.run_shell_command("understudy swap shop");
    pair.wait_in_sync(0);
    one.run_shell_command("understudy unprotect shop --yes");
    wait_for_response_then_submit_order(pair, "10.0.0.1", "node1: tea milk", "");
    run_documented_commands(&[two], &["understudy release shop --accept conflicts"]);
    one.run_shell_command("systemctl disable --now shop");
}

fn migrate_from_keepalived(pair: &Pair) {
    let [one, two] = &pair.nodes;
    pair.nodes
        .iter()
        .for_each(|node| drop(node.run_shell_command(KEEPALIVED)));
    for node in [one, two] {
        node.run_shell_command("systemctl start shop; systemctl enable --now keepalived");
        wait_for_response_then_submit_order(pair, VIRTUAL_IP, "node1: tea milk", "");
    }
    run_documented_commands(
        &[one],
        &["understudy import keepalived /etc/keepalived/keepalived.conf --name edge"],
    );
    run_documented_commands(
        &[one],
        &["understudy config check", "understudy config apply"],
    );
    run_documented_commands(&[two, one], &["systemctl disable --now keepalived"]);
    run_documented_commands(&[one], &["understudy promote edge --accept first"]);
    pair.wait_in_sync(0);
    wait_for_response_then_submit_order(pair, VIRTUAL_IP, "node1: tea milk", "");
    one.run_shell_command("touch /run/sick");
    wait_for_response_then_submit_order(pair, VIRTUAL_IP, "node2: tea milk", "");
    one.run_shell_command("rm /run/sick; understudy reset edge");
    pair.wait_in_sync(1);
    revert_migration(pair, "edge");
    run_documented_commands(&[one], &["systemctl enable --now keepalived"]);
    wait_for_response_then_submit_order(pair, VIRTUAL_IP, "node1: tea milk", "");
    pair.nodes
        .iter()
        .for_each(|node| drop(node.run_shell_command("systemctl stop keepalived shop")));
}

fn migrate_from_pacemaker(pair: &Pair) {
    let [one, two] = &pair.nodes;
    one.run_shell_command(PACEMAKER);
    wait_for_response_then_submit_order(pair, VIRTUAL_IP, "node1:", "jam");
    two.run_shell_command("mkdir /srv/plain; mount --bind /srv/plain /srv/shop");
    let change = [
        "understudy module create shop --from mirror --set directory=/srv/shop --set \
         unit=shop.service --set address=10.0.0.100/24",
        "understudy config check",
        "understudy config apply",
        "pcs resource disable shop-address --wait",
        "pcs property set maintenance-mode=true",
        "understudy promote shop --accept first",
    ];
    run_documented_commands(&[one], &change);
    for (primary, expected, order) in [(0, "node1: jam", "rye"), (1, "node2: jam rye", "figs")] {
        pair.wait_in_sync(primary);
        wait_for_response_then_submit_order(pair, VIRTUAL_IP, expected, order);
        run_documented_commands(&[one], &["understudy swap shop"]);
    }
    pair.wait_in_sync(0);
    revert_migration(pair, "shop");
    run_documented_commands(&[two], &["umount /srv/shop"]);
    run_documented_commands(
        &[one],
        &[
            "pcs property set maintenance-mode=false",
            "pcs resource enable shop-address",
        ],
    );
    wait_for_response_then_submit_order(pair, VIRTUAL_IP, "node1: jam rye figs", "");
    assert_eq!(
        one.run_shell_command("cat /srv/drbd0/orders"),
        " jam rye figs"
    );
}
