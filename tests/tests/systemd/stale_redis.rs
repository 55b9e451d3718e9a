//! Debian's redis, set up with `--from-unit`, is started on the secondary. systemd must refuse the
//! start, and if the refusal is bypassed, clients must still get the current data after a swap.

use super::{Machine, Pair, REACTION_TIMEOUT};
use std::path::Path;
use std::sync::Arc;
use tests::engine::wait_for;
use tests::lab::Lab;

/// The machine's root is an overlay, which has no file handles, so the data is kept in `/srv`.
const INSTALL: &str = "set -e; systemctl disable --now postgresql
install -d -o redis -g redis -m 750 /srv/redis
echo '/srv/redis /var/lib/redis none bind' >> /etc/fstab; mount /var/lib/redis
printf 'bind 0.0.0.0\\nprotected-mode no\\n' >> /etc/redis/redis.conf";

/// The service reads its data once. The directory's name needs quoting in the drop-in.
const INSTALL_SOCKET_SERVICE: &str = r#"set -e; mkdir -p '/srv/a 100%' /etc/understudy/modules/word
cat > /opt/word <<'END'
open(my $file, "<", "/srv/a 100%/value") or die $!; my $value = <$file>; close $file;
open(my $socket, "+<&=", 3) or die $!;
while (accept(my $client, $socket)) { print $client $value; close $client; }
END
cd /etc/systemd/system
printf '[Socket]\nListenStream=8800\n' > word.socket
printf '[Unit]\nRequires=word.socket\nAfter=word.socket\n[Service]\nExecStart=/usr/bin/perl /opt/word\n' > word.service
systemctl daemon-reload
cat > /etc/understudy/modules/word/module.toml <<'END'
schema = 1
kind = "mirror"
nodes = ["node1", "node2"]
[[replicate]]
name = "data"
directory = "/srv/a 100%"
[application]
unit = "word.service"
END
understudy reload"#;

const DROP_IN: &str = "/etc/systemd/system/redis-server.service.d/understudy-guard-cache.conf";
const EXPLANATION: &str = "this node is not the primary of module cache";
const MAIN_PID: &str = "systemctl show --property=MainPID --value redis-server";

pub fn run_scenario(lab: &Arc<Lab>, image: &Path) {
    let pair = Pair::set_up_without_module(lab, image);
    let [one, two] = &pair.nodes;
    set_up_redis_module(&pair);
    assert_start_is_refused(two);
    assert_primary_runs_without_daemon(one);
    pair.wait_in_sync(0);

    // Without the drop-in, redis starts on the secondary and loads the data of this moment.
    two.run(&format!("rm {DROP_IN}; systemctl daemon-reload"));
    two.run("systemctl restart redis-server");
    wait_until(two, "[ $(redis-cli GET key) = first ]");
    send_redis_command(one, "SET key second");
    one.run("understudy swap cache");
    pair.wait_in_sync(1);
    assert_eq!(send_redis_command(one, "GET key"), "second");
    two.run("understudy log cache | grep 'started outside understudy'");

    // The unit is enabled, and no daemon runs during the boot.
    one.run("systemctl enable redis-server; systemctl disable understudy");
    one.run("touch /run/before-reboot; systemctl reboot");
    wait_until(
        one,
        "[ ! -e /run/before-reboot ] && systemctl is-system-running | grep -xE 'running|degraded'",
    );
    one.run(&format!(
        "! pidof redis-server && systemctl status redis-server | grep '{EXPLANATION}'"
    ));
    one.run("systemctl start understudy");
    pair.wait_in_sync(1);
    send_redis_command(one, "SET key third");
    two.run("understudy swap cache");
    pair.wait_in_sync(0);
    assert_eq!(send_redis_command(two, "GET key"), "third");
    wait_until_guarded(two);
    assert_start_is_refused(two);

    assert_drop_ins_are_removed(one, two);
    check_socket_activated_unit(&pair);
}

fn set_up_redis_module(pair: &Pair) {
    let [one, two] = &pair.nodes;
    for node in [one, two] {
        node.run(INSTALL);
    }
    one.run("systemctl start redis-server && redis-cli SET key first && redis-cli SAVE");
    one.run(
        "understudy module create cache --from-unit redis-server.service --set \
         directory=/var/lib/redis --set address=10.0.0.100/24 && understudy config push",
    );
    // Until the module's first start, systemd still allows the redis service to be started by hand.
    one.run("systemctl restart redis-server && systemctl disable --now redis-server");
    one.run("understudy promote cache --accept first");
    pair.wait_in_sync(0);
    pair.nodes.iter().for_each(wait_until_guarded);
    assert_eq!(send_redis_command(two, "GET key"), "first");
}

fn assert_start_is_refused(node: &Machine) {
    node.run("! systemctl restart redis-server");
    for command in ["systemctl status", "journalctl --unit"] {
        wait_until(
            node,
            &format!("{command} redis-server | grep '{EXPLANATION}'"),
        );
    }
    node.run("! pidof redis-server");
}

fn assert_primary_runs_without_daemon(node: &Machine) {
    let pid = node.run(MAIN_PID);
    node.run("systemctl restart understudy && understudy wait cache --state PRIM");
    assert_eq!(node.run(MAIN_PID), pid, "redis was restarted");

    node.run(&format!("systemctl stop understudy; kill -KILL {pid}"));
    let restarted = format!("[ $({MAIN_PID}) != {} ] && redis-cli PING", pid.trim());
    wait_until(node, &restarted);
    let pid = node.run(MAIN_PID);
    node.run("systemctl start understudy && understudy wait cache --state PRIM");
    assert_eq!(node.run(MAIN_PID), pid, "redis was restarted");
}

fn assert_drop_ins_are_removed(one: &Machine, two: &Machine) {
    let is_removed = format!("[ ! -e {DROP_IN} ]");
    one.run("understudy stop cache");
    assert_start_is_refused(one);
    one.run("understudy unguard cache");
    wait_until(one, &is_removed);
    one.run("systemctl start redis-server && [ $(redis-cli GET key) = third ]");
    one.run("systemctl stop redis-server && understudy guard cache");
    for node in [one, two] {
        wait_until_guarded(node);
    }

    one.run("rm -r /etc/understudy/modules/cache && understudy reload");
    one.run(&is_removed);
    two.run("systemctl stop understudy && understudy release --accept kept");
    two.run(&is_removed);
    two.run("systemctl start redis-server && [ $(redis-cli GET key) = third ]");
}

/// Tests a module with `unit =` and no scripts, whose service is started by a client of its socket.
fn check_socket_activated_unit(pair: &Pair) {
    let [one, two] = &pair.nodes;
    two.run("systemctl stop redis-server; systemctl start understudy");
    two.run("rm -r /etc/understudy/modules/cache && understudy reload");
    for node in [one, two] {
        node.run(INSTALL_SOCKET_SERVICE);
    }
    one.run("echo old > '/srv/a 100%/value' && understudy promote word --accept first");
    pair.wait_in_sync(0);
    let drop_in = "/etc/systemd/system/word.service.d/understudy-guard-word.conf";
    wait_until(two, &format!("systemctl show word | grep {drop_in}"));
    let client = "timeout 10 bash -c 'cat < /dev/tcp/127.0.0.1/8800'";
    two.run(&format!(
        "systemctl start word.socket && ! {client} | grep ."
    ));
    two.run("journalctl --unit word | grep 'not the primary of module word'");

    two.run(&format!("rm {drop_in}; systemctl daemon-reload"));
    two.run("systemctl stop word.socket; systemctl reset-failed; systemctl start word.socket");
    assert_eq!(two.run(client), "old\n");
    one.run("echo new > '/srv/a 100%/value' && understudy swap word");
    pair.wait_in_sync(1);
    assert_eq!(two.run(client), "new\n");
}

/// Sends a command to the virtual address and returns the response.
fn send_redis_command(node: &Machine, command: &str) -> String {
    let response = node.run(&format!("redis-cli -h 10.0.0.100 {command}"));
    response.trim().to_owned()
}

fn wait_until_guarded(node: &Machine) {
    let property = "systemctl show --value redis-server --property";
    let is_loaded = format!(
        "{property} ExecCondition | grep understudy && {property} NeedDaemonReload | grep no"
    );
    wait_until(node, &is_loaded);
}

fn wait_until(node: &Machine, condition: &str) {
    let holds = || node.try_run(condition).filter(|ran| ran.status.success());
    assert!(
        wait_for(REACTION_TIMEOUT, holds).is_some(),
        "{}: timed out waiting for `{condition}`\n{}",
        node.name,
        node.run("journalctl -n 60 -u understudy -u redis-server")
    );
}
