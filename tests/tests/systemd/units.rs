//! An application that consists of several units of all kinds, with a module that has no scripts.

use super::stale_redis::wait_until;
use super::{Machine, Pair};
use std::path::Path;
use std::sync::Arc;
use tests::lab::Lab;

/// Every service records its start and stop in the replicated file `events`.
///
/// `shop-db` requires a slow preparation. `shop-web` is a member of a target and is slow to stop.
/// `shop-recorder` exits whenever the file `offline` exists, and is restarted by systemd.
const INSTALL: &str = r#"set -e; systemctl disable --now postgresql
mkdir -p /srv/shop /etc/understudy/modules/shop
cat > /opt/serve <<'END'
#!/bin/sh
[ ! -e /run/broken-$1 ] || { echo "$1 cannot read its licence"; exit 3; }
trap 'sleep $2; echo stop $1 >> /srv/shop/events; exit' TERM
echo start $1 >> /srv/shop/events
systemd-notify --ready
until [ -e /run/offline-$1 ]; do sleep 0.1; done
END
chmod 755 /opt/serve
cd /etc/systemd/system
server() {
    printf '[Service]\nType=notify\nNotifyAccess=all\nKillMode=mixed
ExecStart=/opt/serve %s %s\n' $1 $2
}
printf '[Service]\nType=oneshot\nExecStart=/bin/sleep 3\n' > shop-prepare.service
{ server db 0; printf '[Unit]\nRequires=shop-prepare.service\nAfter=shop-prepare.service\n'; } \
    > shop-db.service
{ server web 3; printf '[Unit]\nPartOf=shop.target\n'; } > shop-web.service
printf '[Unit]\nWants=shop-web.service\n' > shop.target
printf '[Unit]\nStartLimitIntervalSec=0\n[Service]\nRestart=always\nRestartSec=1\n%s\n' \
    'ExecStart=/bin/sh -c "until [ -e /run/offline ]; do sleep 0.1; done"' > shop-recorder.service
printf '[Timer]\nOnActiveSec=0\nOnUnitInactiveSec=1\nAccuracySec=1ms\n' > shop-job.timer
printf '[Service]\nType=oneshot\nExecStart=/bin/cp /etc/hostname /srv/shop/job\n' > shop-job.service
printf '[Socket]\nListenStream=8800\n' > shop-api.socket
cat > /opt/api <<'END'
open(my $socket, "+<&=", 3) or die $!;
accept(my $client, $socket); print $client `cat /srv/shop/events`;
END
printf '[Service]\nExecStart=/usr/bin/perl /opt/api\n' > shop-api.service
systemctl daemon-reload
cat > /etc/understudy/modules/shop/module.toml <<'END'
schema = 1
kind = "mirror"
nodes = ["node1", "node2"]
[[replicate]]
directory = "/srv/shop"
[[virtual_ip]]
address = "10.0.0.100/24"
[application]
units = [
    "shop-db.service", "shop.target", "shop-recorder.service",
    "shop-api.socket", "shop-api.service", "shop-job.timer"
]
[[check]]
name = "recorder"
kind = "unit"
unit = "shop-recorder.service"
interval = "1s"
fall = 1
on_failure = "log"
END
understudy reload"#;

const STARTED: &str = "start db\nstart web\n";
const STOPPED: &str = "stop web\nstop db\n";

pub fn run_units_scenario(lab: &Arc<Lab>, image: &Path) {
    let pair = Pair::set_up_without_module(lab, image);
    let [one, two] = &pair.nodes;
    for node in [one, two] {
        node.run_shell_command(INSTALL);
    }
    one.run_shell_command("understudy promote shop --accept first");
    pair.wait_in_sync(0);
    assert_eq!(read_events(two), STARTED);
    for service in ["db", "web", "recorder", "api", "job"] {
        wait_until(
            two,
            &format!("systemctl show shop-{service} | grep understudy-guard"),
        );
        two.run_shell_command(&format!("! systemctl start shop-{service}"));
    }

    // Regression test: the member of the target was killed while it was stopping.
    one.run_shell_command("understudy swap shop");
    pair.wait_in_sync(1);
    assert_eq!(read_events(one), [STARTED, STOPPED, STARTED].concat());
    wait_until(two, "cmp /etc/hostname /srv/shop/job");
    one.run_shell_command("! systemctl is-active 'shop*' | grep -x active");

    // A unit that systemd restarts causes a warning, but neither a restart of the others
    // nor a failover.
    two.run_shell_command("touch /run/offline");
    wait_until(two, "understudy status --check | grep recorder");
    wait_until(
        two,
        "[ $(systemctl show --value -p NRestarts shop-recorder) -ge 5 ]",
    );
    two.run_shell_command("rm /run/offline; systemctl restart understudy");
    pair.wait_in_sync(1);
    assert_eq!(read_events(one), [STARTED, STOPPED, STARTED].concat());

    // Regression test: the death of a member went unnoticed. It keeps failing, so the module moves.
    two.run_shell_command("touch /run/broken-web /run/offline-web");
    pair.wait_in_sync(0);
    two.run_shell_command("understudy log shop | grep 'unit shop-web.service is inactive'");
    two.run_shell_command("understudy log shop | grep 'web cannot read its licence'");

    // A reboot of the primary must not wait for the socket, which stops only after the daemon.
    two.run_shell_command("rm /run/broken-web /run/offline-web; understudy reset shop");
    pair.wait_in_sync(0);
    one.reboot();
    pair.wait_in_sync(1);
    let events = read_events(one);
    let lines = Vec::from_iter(events.lines().rev().take(4));
    assert!(
        lines.contains(&"stop web") && lines.contains(&"stop db"),
        "{events}"
    );
    two.run_shell_command("! understudy log shop | grep -i 'forc'");
}

/// Reads the events as a client, from the socket-activated service at the virtual IP.
fn read_events(client: &Machine) -> String {
    client.run_shell_command("timeout 20 bash -c 'cat < /dev/tcp/10.0.0.100/8800'")
}
