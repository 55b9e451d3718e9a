//! Debian's redis, set up with `protect`, is started on the secondary. systemd must refuse the
//! start, and if the refusal is bypassed, clients must still get the current data after a swap.

use super::{Machine, Pair, REACTION_TIMEOUT};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tests::engine::poll_until_some;
use tests::lab::Lab;

const INSTALL: &str = "set -e; systemctl disable --now postgresql
printf 'bind 0.0.0.0\\nprotected-mode no\\n' >> /etc/redis/redis.conf";

/// Installs a socket-activated service that reads its data only once. The name of its directory
/// needs quoting in the systemd drop-in.
const INSTALL_SOCKET_SERVICE: &str = r#"set -e; mkdir -p '/srv/a 100%' /etc/understudy/modules/word
cat > /opt/word <<'END'
open(my $file, "<", "/srv/a 100%/value") or die $!; my $value = <$file>; close $file;
open(my $socket, "+<&=", 3) or die $!;
while (accept(my $client, $socket)) { print $client $value; close $client; }
END
cd /etc/systemd/system
printf '[Socket]\nListenStream=8800\n' > word.socket
printf '[Unit]\nRequires=word.socket\nAfter=word.socket
[Service]\nExecStart=/usr/bin/perl /opt/word\n' > word.service
systemctl daemon-reload
cat > /etc/understudy/modules/word/module.toml <<'END'
schema = 1
kind = "mirror"
nodes = ["node1", "node2"]
[[replicate]]
name = "data"
directory = "/srv/a 100%"
[application]
units = ["word.service"]
END
understudy reload"#;

const DROP_IN: &str = "/etc/systemd/system/redis-server.service.d/understudy-guard-cache.conf";
const EXPLANATION: &str = "this node is not the primary of module cache";
/// Three times the interval at which a secondary is inspected.
const RECONCILIATION_TIMEOUT: Duration = Duration::from_secs(180);
const MAIN_PID: &str = "systemctl show --property=MainPID --value redis-server";

pub fn run_stale_redis_scenario(lab: &Arc<Lab>, image: &Path) {
    let pair = Pair::set_up_without_module(lab, image);
    let [one, two] = &pair.nodes;
    set_up_redis_module(&pair);
    assert_start_is_refused(two);
    assert_primary_runs_without_daemon(one);
    pair.wait_in_sync(0);

    // A secondary kills an instance that was started on it, and restores the drop-in.
    start_redis_without_drop_in(two);
    let is_reconciled = || {
        two.try_run_shell_command(&format!("! pidof redis-server && [ -e {DROP_IN} ]"))
            .filter(|output| output.status.success())
    };
    assert!(
        poll_until_some(RECONCILIATION_TIMEOUT, is_reconciled).is_some(),
        "redis keeps running on the secondary"
    );

    // Without the systemd drop-in that blocks the start, redis starts on the secondary and loads
    // the data of this moment. The daemon may still be waiting for the previous instance to exit.
    start_redis_without_drop_in(two);
    send_redis_command(one, "SET key second");
    let swap = one.try_run_shell_command("understudy swap cache");
    assert!(
        swap.is_some_and(|output| output.status.success()),
        "the swap failed:\n{}",
        two.run_shell_command(
            "understudy log cache | tail -20; journalctl -u redis-server | tail -30"
        )
    );
    pair.wait_in_sync(1);
    assert_eq!(send_redis_command(one, "GET key"), "second");
    // Both instances were killed. If the second was started during the first kill, they share one
    // entry in the module's log.
    two.run_shell_command("understudy log cache | grep 'started outside understudy'");
    wait_until(
        two,
        "[ $(journalctl -u redis-server | grep -c 'code=killed, status=9/KILL') -ge 2 ]",
    );

    // Reboot with redis enabled and the Understudy daemon disabled.
    one.run_shell_command("systemctl enable redis-server; systemctl disable understudy");
    one.run_shell_command("touch /run/before-reboot; systemctl reboot");
    wait_until(
        one,
        "[ ! -e /run/before-reboot ] && systemctl is-system-running | grep -xE 'running|degraded'",
    );
    one.run_shell_command(&format!(
        "! pidof redis-server && systemctl status redis-server | grep '{EXPLANATION}'"
    ));
    one.run_shell_command("systemctl start understudy");
    pair.wait_in_sync(1);
    send_redis_command(one, "SET key third");
    two.run_shell_command("understudy swap cache");
    pair.wait_in_sync(0);
    assert_eq!(send_redis_command(two, "GET key"), "third");
    wait_until_unit_start_is_blocked(two);
    assert_start_is_refused(two);

    assert_systemd_drop_ins_are_removed(one, two);
    check_socket_activated_unit(&pair);
}

/// Repeats the attempt, because the daemon may restore the drop-in at any moment.
fn start_redis_without_drop_in(node: &Machine) {
    wait_until(
        node,
        &format!(
            "rm -f {DROP_IN}; systemctl daemon-reload; systemctl reset-failed redis-server; \
             systemctl restart redis-server && [ $(redis-cli GET key) = first ]"
        ),
    );
}

pub fn set_up_redis_module(pair: &Pair) {
    let [one, two] = &pair.nodes;
    for node in [one, two] {
        node.run_shell_command(INSTALL);
    }
    one.run_shell_command(
        "systemctl start redis-server && redis-cli SET key first && redis-cli SAVE",
    );
    one.run_shell_command(
        "understudy protect redis-server --name cache --address 10.0.0.100 --no-test --yes",
    );
    pair.wait_in_sync(0);
    pair.nodes.iter().for_each(wait_until_unit_start_is_blocked);
    assert_eq!(send_redis_command(two, "GET key"), "first");
}

fn assert_start_is_refused(node: &Machine) {
    node.run_shell_command("! systemctl restart redis-server");
    for command in ["systemctl status", "journalctl --unit"] {
        wait_until(
            node,
            &format!("{command} redis-server | grep '{EXPLANATION}'"),
        );
    }
    node.run_shell_command("! pidof redis-server");
}

fn assert_primary_runs_without_daemon(node: &Machine) {
    let pid = node.run_shell_command(MAIN_PID);
    node.run_shell_command("systemctl restart understudy && understudy wait cache --state PRIM");
    assert_eq!(node.run_shell_command(MAIN_PID), pid, "redis was restarted");

    node.run_shell_command(&format!("systemctl stop understudy; kill -KILL {pid}"));
    let restarted = format!("[ $({MAIN_PID}) != {} ] && redis-cli PING", pid.trim());
    wait_until(node, &restarted);
    let pid = node.run_shell_command(MAIN_PID);
    node.run_shell_command("systemctl start understudy && understudy wait cache --state PRIM");
    assert_eq!(node.run_shell_command(MAIN_PID), pid, "redis was restarted");
}

fn assert_systemd_drop_ins_are_removed(one: &Machine, two: &Machine) {
    let is_removed = format!("[ ! -e {DROP_IN} ]");
    one.run_shell_command("understudy stop cache");
    assert_start_is_refused(one);
    one.run_shell_command("understudy unguard cache");
    wait_until(one, &is_removed);
    one.run_shell_command("systemctl start redis-server && [ $(redis-cli GET key) = third ]");
    one.run_shell_command("systemctl stop redis-server && understudy guard cache");
    for node in [one, two] {
        wait_until_unit_start_is_blocked(node);
    }

    one.run_shell_command("rm -r /etc/understudy/modules/cache && understudy reload");
    one.run_shell_command(&is_removed);
    two.run_shell_command("systemctl stop understudy && understudy release --accept conflicts");
    two.run_shell_command(&is_removed);
    two.run_shell_command("systemctl start redis-server && [ $(redis-cli GET key) = third ]");
}

/// Tests a module with `units` and no scripts, whose service is started by a client of its socket.
fn check_socket_activated_unit(pair: &Pair) {
    let [one, two] = &pair.nodes;
    two.run_shell_command("systemctl stop redis-server; systemctl start understudy");
    two.run_shell_command("rm -r /etc/understudy/modules/cache && understudy reload");
    for node in [one, two] {
        node.run_shell_command(INSTALL_SOCKET_SERVICE);
    }
    one.run_shell_command(
        "echo old > '/srv/a 100%/value' && understudy promote word --accept first",
    );
    pair.wait_in_sync(0);
    let drop_in = "/etc/systemd/system/word.service.d/understudy-guard-word.conf";
    wait_until(two, &format!("systemctl show word | grep {drop_in}"));
    let client = "timeout 10 bash -c 'cat < /dev/tcp/127.0.0.1/8800'";
    two.run_shell_command(&format!(
        "systemctl start word.socket && ! {client} | grep ."
    ));
    two.run_shell_command("journalctl --unit word | grep 'not the primary of module word'");

    two.run_shell_command(&format!("rm {drop_in}; systemctl daemon-reload"));
    two.run_shell_command(
        "systemctl stop word.socket; systemctl reset-failed; systemctl start word.socket",
    );
    assert_eq!(two.run_shell_command(client), "old\n");
    one.run_shell_command("echo new > '/srv/a 100%/value' && understudy swap word");
    pair.wait_in_sync(1);
    assert_eq!(two.run_shell_command(client), "new\n");
}

/// Sends a command to the virtual address and returns the response.
fn send_redis_command(node: &Machine, command: &str) -> String {
    let response = node.run_shell_command(&format!("redis-cli -h 10.0.0.100 {command}"));
    response.trim().to_owned()
}

fn wait_until_unit_start_is_blocked(node: &Machine) {
    let property = "systemctl show --value redis-server --property";
    let is_loaded = format!(
        "{property} ExecCondition | grep understudy && {property} NeedDaemonReload | grep no"
    );
    wait_until(node, &is_loaded);
}

pub fn wait_until(node: &Machine, condition: &str) {
    let holds = || {
        node.try_run_shell_command(condition)
            .filter(|ran| ran.status.success())
    };
    assert!(
        poll_until_some(REACTION_TIMEOUT, holds).is_some(),
        "{}: timed out waiting for `{condition}`\n{}",
        node.name,
        node.run_shell_command("journalctl -n 60 -u understudy -u redis-server")
    );
}
