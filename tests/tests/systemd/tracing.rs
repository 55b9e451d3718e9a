//! The traces of the files that an application writes, and of those that its start reads.

use super::protect::wait_for_status;
use super::{Machine, Pair};
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;
use tests::lab::Lab;

/// A sandboxed application that runs the commands in /run/job.
const INSTALL: &str = r#"set -e; systemctl disable --now postgresql
mkdir -p /srv/shop /srv/late /etc/understudy/modules/shop; cd /etc/systemd/system
mkdir -p understudy.service.d
printf '[Service]\nEnvironment=UNDERSTUDY_TEST_TRACE=3\n' > understudy.service.d/trace.conf
echo 'while sleep 0.2; do [ ! -e /run/job ] || { . /run/job; rm /run/job; }; done' > /opt/serve
printf '[Service]\nPrivateTmp=yes\nBindPaths=/srv:/mnt\nExecStart=/bin/sh /opt/serve\n' \
    > shop.service
cat > /etc/understudy/modules/shop/module.toml <<'END'
schema = 1
kind = "mirror"
nodes = ["node1", "node2"]
[[replicate]]
directory = "/srv/shop"
[application]
units = ["shop.service"]
END
systemctl daemon-reload; systemctl restart understudy"#;

/// Each node has its key under another name, and outside /etc.
const LINK_KEY: &str = "set -e; key=/etc/ssl/private/ssl-cert-snakeoil.key
mv $key /srv/$(hostname).key; ln -s /srv/$(hostname).key $key";

fn run_job(node: &Machine, job: &str) {
    node.run_shell_command(&format!("echo '{job}' > /run/new; mv /run/new /run/job"));
    node.wait_for_shell_command("[ ! -e /run/job ]");
}

fn set_up(lab: &Arc<Lab>, image: &Path) -> Pair {
    let pair = Pair::set_up_without_module(lab, image);
    for node in &pair.nodes {
        node.run_shell_command(INSTALL);
    }
    pair.nodes[0].wait_for_shell_command("understudy promote shop --accept first");
    wait_for_status(&pair.nodes[0], "OK [in_sync]");
    pair
}

pub fn report_written_files(lab: &Arc<Lab>, image: &Path) {
    let pair = set_up(lab, image);
    let [one, two] = &pair.nodes;
    one.run_shell_command("cd /srv; mkdir keys logs other; mount -t tmpfs -o mode=755 late late");
    one.run_shell_command("echo > /srv/other/bystander");
    run_job(
        one,
        "echo > /mnt/keys/new; perl -e \"rename q(/mnt/keys/new), q(/mnt/keys/key); sleep 2\"
        for file in /srv/shop/a /tmp/a /var/log/a.log /srv/logs/a.log /srv/logs/a.log.1 \
            /srv/other/a /srv/late/a; do echo text > $file; done; rm /srv/other/a",
    );
    wait_for_status(one, "files in /srv/keys, /srv/late, which only node1 has");
    one.run_shell_command("! chrt -f 1 true || ps -eLo class,comm | grep 'FF *tracer'");
    one.run_shell_command("umount /srv/late");
    wait_for_status(one, "files in /srv/keys, which");

    // Regression test: no file in these places was reported.
    one.run_shell_command("mkdir /var/cache/shop /var/log/shop");
    run_job(
        one,
        "echo 1 > /var/cache/shop/job; echo 1 > /var/log/shop/calls.csv",
    );
    wait_for_status(one, "/srv/keys, /var/cache/shop, /var/log/shop, which");
    one.run_shell_command("rm -r /var/cache/shop /var/log/shop");
    wait_for_status(one, "files in /srv/keys, which");

    one.run_shell_command("understudy swap shop");
    wait_for_status(two, "data_left_behind");
    for node in [one, two] {
        node.run_shell_command("systemctl restart understudy");
    }
    wait_for_status(two, "files in /srv/keys, which only node1 has");
    one.run_shell_command("rm /srv/keys/key");
    wait_for_status(two, "OK [in_sync]");

    run_job(two, "mkdir /srv/a /srv/b; echo > /srv/a/1; echo > /srv/b/1");
    wait_for_status(two, "files in /srv/a, /srv/b, which only node2 has");
    one.run_shell_command("mkdir /srv/b");
    two.run_shell_command(
        r#"set -e; cd /etc/understudy/modules/shop; sed -i '1a local_paths = ["/srv/a"]' module.toml
        understudy config apply --yes
        printf '[[replicate]]\nname = "b"\ndirectory = "/srv/b"\n' >> module.toml
        understudy config apply --yes"#,
    );
    wait_for_status(two, "OK [in_sync]");

    two.run_shell_command("understudy stop shop && understudy module remove shop");
    one.run_shell_command("! ls /var/lib/understudy /run/understudy | grep -E 'written-1|read-1'");
}

pub fn pause_in_a_flood(lab: &Arc<Lab>, image: &Path) {
    let pair = set_up(lab, image);
    let one = &pair.nodes[0];
    let daemon = "cd /proc/$(systemctl show --value -p MainPID understudy)";
    let read_cpu_seconds = || {
        let stat = one.run_shell_command(&format!(
            "{daemon}; cut -d' ' -f14,15 $(dirname $(grep -slx tracer task/*/comm))/stat"
        ));
        let ticks = stat.split_whitespace().map(str::parse::<f64>);
        ticks.sum::<Result<f64, _>>().expect("clock ticks") / 100.0
    };
    let (began, before) = (Instant::now(), read_cpu_seconds());
    one.run_shell_command(
        "echo 'while (++$n) { open F, q(>), qq(/srv/$n); close F; unlink qq(/srv/$n) }' > /opt/flood
        systemd-run --unit flood perl /opt/flood",
    );
    wait_for_status(one, "pauses above 1 % of a core");
    one.wait_for_shell_command(&format!("{daemon}; ! grep -qs 'fanotify sdev' fdinfo/*"));
    one.run_shell_command("systemctl stop flood");
    one.wait_for_shell_command(&format!("{daemon}; grep -qs 'fanotify sdev' fdinfo/*"));
    let (used, elapsed) = (read_cpu_seconds() - before, began.elapsed().as_secs_f64());
    eprintln!("the tracer used {used:.2} s of CPU time in {elapsed:.1} s");
    assert!(used < elapsed / 100.0 + 0.2);
    run_job(one, "echo > /srv/late/a");
    wait_for_status(one, "files in /srv/late, which");
}

/// Regression test: the status was OK although the secondary lacked PostgreSQL's TLS key.
pub fn report_missing_key(lab: &Arc<Lab>, image: &Path) {
    let pair = Pair::set_up(lab, image, |_| true);
    let wait_until_ok = || pair.nodes[0].wait_for_shell_command("understudy status --check");
    let hide_key = |node: &Machine| {
        let key = "/etc/ssl/private/ssl-cert-snakeoil.key";
        node.run_shell_command(&format!("mv {key} /etc/hidden"));
        node.wait_for_shell_command(&format!(
            "understudy status --json | grep 'starts: {key}.\"'"
        ));
        node.run_shell_command(&format!("mv /etc/hidden {key}"));
        wait_until_ok();
    };
    let primary = pair.wait_for_in_sync_primary();
    hide_key(&pair.nodes[1 - primary]);
    for node in &pair.nodes {
        node.run_shell_command(LINK_KEY);
    }
    pair.nodes[0].run_shell_command("understudy swap $(ls /etc/understudy/modules)");
    pair.wait_in_sync(1 - primary);
    for node in &pair.nodes {
        node.run_shell_command("systemctl restart understudy");
        wait_until_ok();
    }
    hide_key(&pair.nodes[primary]);
    let record = pair.nodes[1 - primary].run_shell_command("cat /run/understudy/*.read-1");
    eprintln!("files of the start: {record}");

    // An entry that cannot be examined is reported, and hides no other file.
    let node = &pair.nodes[1 - primary];
    node.run_shell_command(
        "ln -s loop /etc/loop; understudy restart $(ls /etc/understudy/modules)",
    );
    node.wait_for_shell_command("understudy status --json | grep 'its start: /etc/loop'");
    node.run_shell_command("grep snakeoil.key /run/understudy/*.read-1");
}
