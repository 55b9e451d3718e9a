//! An administrator's routine work on the primary: upgrades to packages with different programs,
//! `systemctl stop`, a forgotten process during a switchover, and scheduled jobs.

use super::{Machine, Pair};
use std::path::Path;
use std::sync::Arc;
use tests::lab::Lab;

const PAGE: &str = include_str!("../../../docs/host-changes.md");
const PROGRAM: &str = "/usr/bin/shopd";

/// Installs the package `shop`, whose scripts run the commands in `/run/prerm` and `/run/postinst`.
/// The module has a second unit, which no package script touches.
const INSTALL: &str = r#"set -e
mkdir -p /srv/shop /etc/understudy/modules/shop /tmp/shop/DEBIAN; cd /tmp/shop
install -D /bin/sleep usr/bin/shopd
printf 'Package: shop\nVersion: 1\nArchitecture: all\nMaintainer: none\nDescription: test\n' \
    > DEBIAN/control
for script in prerm postinst; do
    printf '#!/bin/sh\n. /run/%s\n' $script > DEBIAN/$script
    chmod 755 DEBIAN/$script; : > /run/$script
done
dpkg-deb -b . /tmp/shop.deb; dpkg -i /tmp/shop.deb
unit() {
    printf '[Service]\nWorkingDirectory=/srv/shop\nExecStart=%s infinity
[Install]\nWantedBy=multi-user.target\n' $2 > /etc/systemd/system/$1.service
}
unit shop /usr/bin/shopd; unit worker /bin/sleep; systemctl daemon-reload
cat > /etc/understudy/modules/shop/module.toml <<'END'
schema = 1
kind = "mirror"
nodes = ["node1", "node2"]
[[replicate]]
directory = "/srv/shop"
[application]
units = ["shop.service", "worker.service"]
[[check]]
name = "server"
kind = "unit"
unit = "shop.service"
interval = "1s"
fall = 2
on_failure = "restart"
END
understudy reload"#;

fn set_up_shop(lab: &Arc<Lab>, image: &Path) -> Pair {
    let pair = Pair::set_up_without_module(lab, image);
    for node in &pair.nodes {
        node.run_shell_command(INSTALL);
    }
    pair.nodes[0].run_shell_command("understudy promote shop --accept first");
    pair.wait_in_sync(0);
    pair
}

/// Starts apt, and returns when it is held before unpacking the new `program`.
fn begin_upgrade(node: &Machine, package: &str, program: &str) {
    let repack = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/systemd/repack");
    node.copy_to_root(Path::new(repack), "repack");
    node.run_shell_command(&format!(
        "set -e; /repack {package} {program}; touch /run/hold-preinst /run/hold-postinst
         export DEBIAN_FRONTEND=noninteractive
         (apt-get install -y /var/tmp/new.deb && echo succeeded) > /run/apt.log 2>&1 &"
    ));
    node.wait_for_shell_command("cat /run/apt.log /run/in-preinst");
}

fn begin_shop_upgrade(node: &Machine, prerm: &str, postinst: &str) {
    node.run_shell_command(&format!(
        "echo '{prerm}' > /run/prerm; echo '{postinst}' > /run/postinst"
    ));
    begin_upgrade(node, "shop", PROGRAM);
}

/// Waits for a failed check and the warning, and then lets the first run of dpkg finish. The
/// application must stay stopped throughout.
fn unpack_while_stopped(node: &Machine, unit: &str) {
    node.wait_for_shell_command("understudy status --json | grep -w check_failed");
    node.wait_for_shell_command("understudy status --json | grep -w package_upgrade");
    node.run_shell_command("! understudy status --check && rm /run/hold-preinst");
    node.wait_for_shell_command("cat /run/apt.log /run/in-postinst");
    node.run_shell_command(&format!("! systemctl is-active {unit}"));
}

fn finish_upgrade(node: &Machine) {
    node.run_shell_command("rm -f /run/hold-*");
    node.wait_for_shell_command("cat /run/apt.log; grep -q succeeded /run/apt.log");
}

/// Asserts that the first node runs the installed `program`, and has counted `failures`.
fn assert_upgraded(pair: &Pair, unit: &str, program: &str, failures: usize) {
    let node = &pair.nodes[0];
    node.wait_for_shell_command(&format!(
        "cmp {program} /proc/$(systemctl show --value -p MainPID {unit})/exe"
    ));
    pair.wait_in_sync(0);
    node.wait_for_shell_command("! understudy status --json | grep -w package_upgrade");
    let log = node.run_shell_command("journalctl -u understudy");
    let count = log.matches("restarting it in place").count();
    assert_eq!(count, failures, "{log}");
}

pub fn upgrade_with_each_script_style(lab: &Arc<Lab>, image: &Path) {
    let mut pair = set_up_shop(lab, image);
    let one = &pair.nodes[0];
    let stop = "deb-systemd-invoke stop shop.service";
    for (prerm, postinst) in [
        // This start skips the disabled unit.
        (stop, "deb-systemd-invoke start shop.service"),
        (stop, "systemctl start shop"),
        ("", "deb-systemd-invoke restart shop.service"),
        ("", "systemctl try-restart shop"),
        ("", ""),
    ] {
        begin_shop_upgrade(one, prerm, postinst);
        if prerm == stop {
            unpack_while_stopped(one, "shop");
        }
        finish_upgrade(one);
        assert_upgraded(&pair, "shop", PROGRAM, 0);
        one.run_shell_command("systemctl is-active worker");
    }

    // The daemon restarts, and then apt and dpkg are killed.
    begin_shop_upgrade(one, stop, "");
    one.run_shell_command("systemctl restart understudy");
    unpack_while_stopped(one, "shop");
    one.run_shell_command("kill -KILL $(pidof apt-get dpkg)");
    assert_upgraded(&pair, "shop", PROGRAM, 0);
    one.run_shell_command("rm /run/hold-*; dpkg --configure -a");

    // A crash counts. The old program that is then started must not remain.
    begin_shop_upgrade(one, "", "");
    one.run_shell_command("systemctl kill --signal=KILL shop");
    assert_upgraded(&pair, "shop", PROGRAM, 1);
    finish_upgrade(one);
    assert_upgraded(&pair, "shop", PROGRAM, 1);

    // Without a hook, a replaced program is reported, and a stop is undone.
    one.run_shell_command("install /bin/sleep /usr/bin/shopd");
    one.wait_for_shell_command("understudy status | grep /usr/bin/shopd");
    // An unrelated run of dpkg does not choose the time of the restart.
    one.run_shell_command(
        "before=$(systemctl show -p MainPID shop) && dpkg --configure -a &&
        understudy status | grep /usr/bin/shopd && [ $before = $(systemctl show -p MainPID shop) ]",
    );
    one.run_shell_command("systemctl stop worker");
    assert_upgraded(&pair, "shop", PROGRAM, 2);
    one.run_shell_command("understudy log shop | grep 'understudy maintenance on'");

    begin_shop_upgrade(one, stop, "");
    unpack_while_stopped(one, "shop");
    pair.nodes[0].cut_power();
    pair.nodes[1].wait_for_shell_command("systemctl is-active shop");
}

/// Regression test: PostgreSQL was restarted before the unpacking, and kept its deleted program.
pub fn upgrade_postgresql(lab: &Arc<Lab>, image: &Path) {
    let pair = Pair::set_up(lab, image, |_| true);
    let program = "/usr/lib/postgresql/15/bin/postgres";
    let (one, unit) = (&pair.nodes[0], "postgresql@15-main");
    begin_upgrade(one, "postgresql-15", program);
    unpack_while_stopped(one, unit);
    finish_upgrade(one);
    assert_upgraded(&pair, unit, program, 0);
    one.run_shell_command("psql -h 10.0.0.100 -U postgres -c 'SELECT 1'");

    // The manual names every file in /etc that has changed since the cluster was created.
    let paths = PAGE.split('`').filter(|text| text.starts_with("/etc/"));
    let paths = paths.filter(|path| *path != "/etc/systemd/system");
    let listed = String::from_iter(paths.map(|path| format!("! -path '{path}*' ")));
    let unlisted = pair.nodes[1].run_shell_command(&format!(
        "find /etc -type f {listed} \\( -newer /etc/understudy/cluster.key -o -name '*unders*' \\)"
    ));
    assert_eq!(unlisted, "");
}

/// Regression test: each stop by a package script used one of MariaDB's restarts.
pub fn upgrade_mariadb(lab: &Arc<Lab>, image: &Path) {
    let pair = Pair::set_up_without_module(lab, image);
    let one = &pair.nodes[0];
    one.run_shell_command("systemctl enable --now mariadb && understudy protect mariadb --yes");
    // The program and the scripts are in different packages.
    let program = "/usr/sbin/mariadbd";
    begin_upgrade(one, "mariadb-server-core", program);
    finish_upgrade(one);
    assert_upgraded(&pair, "mariadb", program, 0);
    begin_upgrade(one, "mariadb-server", "/usr/bin/aria_chk");
    unpack_while_stopped(one, "mariadb");
    finish_upgrade(one);
    assert_upgraded(&pair, "mariadb", program, 0);
    one.run_shell_command("mariadb -e 'SELECT 1'");
}

pub fn run_jobs_and_switch_over(lab: &Arc<Lab>, image: &Path) {
    let pair = set_up_shop(lab, image);
    let one = &pair.nodes[0];
    assert_jobs_run_only_on(&pair, 0);
    one.run_shell_command("systemd-run -p Type=exec -p WorkingDirectory=/srv/shop tail -F none");
    let preview = pair.nodes[1].run_shell_command("understudy swap shop --dry-run");
    assert!(preview.contains("node1 terminates tail (pid"), "{preview}");
    assert_eq!(preview.matches("terminates").count(), 1, "{preview}");
    let result = one.run_shell_command("pidof tail && understudy swap shop && ! pidof tail");
    assert!(result.contains("tail (pid"), "{result}");
    pair.wait_in_sync(1);
    assert_jobs_run_only_on(&pair, 1);
}

/// Runs the manual's two cron commands and its service on each node.
fn assert_jobs_run_only_on(pair: &Pair, primary: usize) {
    let jobs = PAGE.lines().filter_map(|line| line.split_once("* nobody "));
    let jobs = String::from_iter(jobs.map(|(_, job)| format!("su nobody -s /bin/sh -c '{job}'\n")));
    let condition = PAGE.lines().find(|line| line.starts_with("ExecCondition="));
    let condition = condition.expect("the manual has a condition");
    for (index, node) in pair.nodes.iter().enumerate() {
        let runs = node.run_shell_command(&format!(
            "printf '#!/bin/sh\\necho >> /run/reports\\n' > /usr/local/bin/report
             chmod 755 /usr/local/bin/report; install -m 666 /dev/null /run/reports
             printf '[Service]\\nType=oneshot\\nExecStart=report\\n{condition}\\n' \
                 > /etc/systemd/system/report.service
             {jobs} systemctl daemon-reload && systemctl start report && wc -l < /run/reports"
        ));
        assert_eq!(runs, if index == primary { "3\n" } else { "0\n" });
    }
}
