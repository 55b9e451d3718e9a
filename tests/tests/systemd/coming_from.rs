//! The ways over, by the commands of the manual's own pages: a vendor's unit, keepalived, and Pacemaker. Each ends with the way back.
//! There is no DRBD in this kernel: a mount that Pacemaker makes stands in for its device.

use super::{Machine, Pair, SOON};
use std::path::Path;
use std::sync::Arc;
use tests::engine::wait_for;
use tests::lab::Lab;

/// A vendor's application: notes each line that it is sent, and answers with its machine and all that it has noted.
const INSTALL: &str = r#"set -e; systemctl disable --now postgresql
useradd --system --uid 777 shop; install -d -o shop /srv/shop /var/log/shop; mkdir /opt/shop
cat > /opt/shop/serve <<'END'
use IO::Socket::INET; use Sys::Hostname;
open(my $log, ">>", "/var/log/shop/log") and open(my $orders, "+>>", "/srv/shop/orders") or die $!;
my $port = IO::Socket::INET->new(LocalPort => 8800, Listen => 9, ReuseAddr => 1) or die $!;
$SIG{PIPE} = "IGNORE";
while (my $client = $port->accept) {
    syswrite($orders, " $1") if <$client> =~ /(\w+)/;
    sysseek($orders, 0, 0); sysread($orders, my $all, 999); print $client hostname, ":$all"; close $client;
}
END
printf '[Service]\nUser=shop\nExecStart=/usr/bin/perl /opt/shop/serve\n[Install]\nWantedBy=multi-user.target\n' > /etc/systemd/system/shop.service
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
own=$(ip -o address show to 10.0.0.0/24 | cut -d ' ' -f 2); ip link set "$own" down; ip link set "$own" name eth0 up"#;

const PACEMAKER: &str = r#"set -e; rm /srv/shop/orders; install -d -o shop /srv/drbd0
pcs cluster cib /run/cib; pcs='pcs -f /run/cib'
$pcs property set stonith-enabled=false
$pcs resource create shop-files ocf:heartbeat:Filesystem device=/srv/drbd0 directory=/srv/shop fstype=none options=bind --group shop
$pcs resource create shop-address ocf:heartbeat:IPaddr2 ip=10.0.0.100 cidr_netmask=24 --group shop
$pcs resource create shop-server systemd:shop --group shop
pcs cluster cib-push /run/cib --config"#;

const PAGES: [&str; 2] = [
    include_str!("../../../docs/coming-from.md"),
    include_str!("../../../docs/applications.md"),
];

/// Says these lines, which have to stand in the manual.
fn say(nodes: &[&Machine], lines: &[&str]) {
    for line in lines {
        assert!(
            PAGES.iter().any(|page| page.contains(line)),
            "the manual does not say `{line}`"
        );
        nodes
            .iter()
            .for_each(|node| eprint!("{}# {line}\n{}", node.name, node.run(line)));
    }
}

fn ask(pair: &Pair, address: &str, order: &str) -> String {
    let words = format!("exec 3<> /dev/tcp/{address}/8800; echo {order} >&3; cat <&3");
    String::from_utf8_lossy(
        &pair
            .hub
            .try_run(["timeout", "10", "bash", "-c", &words])
            .stdout,
    )
    .into_owned()
}

/// Waits until a client is told this, then it gives its `order`.
fn serves(pair: &Pair, address: &str, expected: &str, order: &str) {
    let told = || ask(pair, address, "");
    assert!(
        wait_for(SOON, || (told() == expected).then_some(())).is_some(),
        "`{}` in place of `{expected}`",
        told()
    );
    assert_eq!(
        ask(pair, address, order),
        format!("{expected} {order}").trim_end()
    );
}

fn leave(pair: &Pair, module: &str) {
    let block = PAGES[0]
        .split("```")
        .nth(1)
        .expect("the page begins with the way back");
    for line in block.replace("crm", module).trim().lines() {
        pair.nodes
            .iter()
            .take(if line.contains("# on both") { 2 } else { 1 })
            .for_each(|node| drop(node.run(line)));
    }
}

const VIRTUAL: &str = "10.0.0.100";

pub fn story(lab: &Arc<Lab>, image: &Path) {
    let pair = Pair::without_a_module(lab, image);
    pair.nodes.iter().for_each(|node| drop(node.run(INSTALL)));
    // It looks for other nodes for 20 s.
    pair.nodes[0].run("systemctl start pacemaker");
    a_unit(&pair);
    keepalived(&pair);
    pacemaker(&pair);
}

fn a_unit(pair: &Pair) {
    let [one, two] = &pair.nodes;
    pair.nodes
        .iter()
        .for_each(|node| drop(node.run("systemctl enable --now shop")));
    serves(pair, "10.0.0.1", "node1:", "tea");
    say(
        &[one],
        &["understudy module create shop --from-unit shop.service --set address=10.0.0.100/24"],
    );
    say(&[one, two], &["systemctl disable --now shop.service"]);
    say(
        &[one],
        &[
            "understudy config push",
            "understudy promote shop --accept first",
        ],
    );
    pair.wait_in_sync(0);
    serves(pair, VIRTUAL, "node1: tea", "milk");
    one.run("! mountpoint /var/log/shop && understudy swap shop");
    serves(pair, VIRTUAL, "node2: tea milk", "");
    pair.wait_in_sync(1);
    leave(pair, "shop");
}

fn keepalived(pair: &Pair) {
    let [one, two] = &pair.nodes;
    pair.nodes
        .iter()
        .for_each(|node| drop(node.run(KEEPALIVED)));
    for node in [one, two] {
        node.run("systemctl start shop; systemctl enable --now keepalived");
        serves(pair, VIRTUAL, "node1: tea milk", "");
    }
    say(&[one, two], &["mkdir -p /srv/edge"]);
    say(
        &[one],
        &[
            "understudy import keepalived /etc/keepalived/keepalived.conf --directory /srv/edge --name edge",
        ],
    );
    say(
        &[one],
        &["understudy config check", "understudy config push"],
    );
    say(&[two, one], &["systemctl disable --now keepalived"]);
    say(&[one], &["understudy promote edge --accept first"]);
    pair.wait_in_sync(0);
    serves(pair, VIRTUAL, "node1: tea milk", "");
    one.run("touch /run/sick");
    serves(pair, VIRTUAL, "node2: tea milk", "");
    one.run("rm /run/sick; understudy reset edge");
    pair.wait_in_sync(1);
    leave(pair, "edge");
    say(&[one], &["systemctl enable --now keepalived"]);
    serves(pair, VIRTUAL, "node1: tea milk", "");
    pair.nodes
        .iter()
        .for_each(|node| drop(node.run("systemctl stop keepalived shop")));
}

fn pacemaker(pair: &Pair) {
    let [one, two] = &pair.nodes;
    one.run(PACEMAKER);
    serves(pair, VIRTUAL, "node1:", "jam");
    two.run("mkdir /srv/plain; mount --bind /srv/plain /srv/shop");
    let change = [
        "understudy module create shop --from mirror --set directory=/srv/shop --set unit=shop.service --set address=10.0.0.100/24",
        "understudy config check",
        "understudy config push",
        "pcs resource disable shop-address --wait",
        "pcs property set maintenance-mode=true",
        "understudy promote shop --accept first",
    ];
    say(&[one], &change);
    for (leader, expected, order) in [(0, "node1: jam", "rye"), (1, "node2: jam rye", "figs")] {
        pair.wait_in_sync(leader);
        serves(pair, VIRTUAL, expected, order);
        say(&[one], &["understudy swap shop"]);
    }
    pair.wait_in_sync(0);
    leave(pair, "shop");
    say(&[two], &["umount /srv/shop"]);
    say(
        &[one],
        &[
            "pcs property set maintenance-mode=false",
            "pcs resource enable shop-address",
        ],
    );
    serves(pair, VIRTUAL, "node1: jam rye figs", "");
    assert_eq!(one.run("cat /srv/drbd0/orders"), " jam rye figs");
}
