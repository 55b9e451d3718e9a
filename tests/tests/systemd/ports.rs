//! Regression test: a local user could take port 7400, after which the daemon did not start.

use super::{Machine, Pair, REACTION_TIMEOUT};
use std::path::Path;
use std::sync::Arc;
use tests::engine::poll_until_some;
use tests::lab::Lab;

/// Checks whether an unprivileged user can bind `port`, with all options for sharing it.
pub fn assert_reserved(node: &Machine, port: u16, is_reserved: bool) {
    let output = node.run_shell_command(&format!(
        r#"runuser -u nobody -- perl -MSocket=:all -e '
        for $type (SOCK_STREAM, SOCK_DGRAM) {{ for $ip (INADDR_ANY, INADDR_LOOPBACK) {{
            socket(my $socket, AF_INET, $type, 0) or die;
            setsockopt($socket, SOL_SOCKET, $_, 1) for SO_REUSEADDR, SO_REUSEPORT;
            print bind($socket, pack_sockaddr_in({port}, $ip)) ? "free\n" : "reserved\n";
        }} }}'"#
    ));
    let expected = if is_reserved { "reserved" } else { "free" };
    assert_eq!(Vec::from_iter(output.lines()), [expected; 4]);
}

fn wait_for_success(node: &Machine, command: &str) {
    let attempt = || {
        node.try_run_shell_command(command)
            .filter(|output| output.status.success())
    };
    poll_until_some(REACTION_TIMEOUT, attempt).expect(command);
}

pub fn run_scenario(lab: &Arc<Lab>, image: &Path) {
    let pair = Pair::set_up_without_module(lab, image);
    let [one, two] = &pair.nodes;
    one.run_shell_command("understudy config check");
    one.run_shell_command(
        "timeout 60 understudy --run /run/second --state /run/second daemon 2>&1 | \
         grep 'held by understudy'",
    );

    // The peer's heartbeats do not start the daemon, and a connection is refused.
    one.run_shell_command("systemctl stop understudy");
    assert_reserved(one, 7400, true);
    // Regression test: an accepted connection won against the networks on which a daemon listened.
    let connect = "timeout 60 bash -c ': < /dev/tcp/10.0.0.1/7400' 2>&1 | grep refused";
    two.run_shell_command(connect);
    for event in ["stop", "kill --signal=KILL"] {
        let show = "systemctl show --value --property=MainPID understudy-ports";
        let old = one.run_shell_command(show);
        one.run_shell_command(&format!("systemctl {event} understudy-ports"));
        wait_for_success(two, connect);
        let is_replaced = format!("! {show} | grep -x -e 0 -e {}", old.trim());
        wait_for_success(
            one,
            &format!("{is_replaced} && systemctl is-active understudy-ports"),
        );
        assert_reserved(one, 7400, true);
    }
    // Regression test: systemd sometimes saw the socket hang up while both units were starting.
    one.run_shell_command(
        "set -e; for round in $(seq 100); do
            systemctl stop understudy.socket understudy-ports
            systemctl reset-failed
            systemctl start understudy.socket understudy-ports
            systemctl is-active --quiet understudy.socket
        done",
    );
    one.run_shell_command("dpkg -i /understudy_*.deb");
    assert_reserved(one, 7400, true);
    one.run_shell_command("! systemctl is-active understudy && understudy config check");
    one.run_shell_command("systemctl start understudy");
    wait_for_success(two, "understudy config diff");

    // An upgrade adds the reservation to a daemon that runs without one.
    one.run_shell_command(
        "systemctl mask --now understudy.socket && systemctl restart understudy && \
         systemctl unmask understudy.socket && dpkg -i /understudy_*.deb && \
         systemctl is-active understudy && systemctl stop understudy",
    );
    assert_reserved(one, 7400, true);

    // Other ports are reserved as the manual describes.
    one.run_shell_command(
        "cd /etc/systemd/system && mkdir understudy.socket.d && \
         printf '[Socket]\\nListenStream=\\nListenStream=7500\\nListenDatagram=7500\\n' \
         > understudy.socket.d/override.conf && systemctl daemon-reload && \
         systemctl stop understudy.socket && systemctl restart understudy",
    );
    assert_reserved(one, 7500, true);
    wait_for_success(two, "understudy config diff");
}
