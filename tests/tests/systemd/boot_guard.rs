//! A job writes to the module's directories at boot, before the daemon starts.

use super::protect::wait_for_status;
use super::{Machine, Pair};
use std::path::Path;
use std::sync::Arc;
use tests::lab::Lab;

/// A module with two directories. The file system of /srv/late is mounted, and the daemon is
/// started, only when the test permits it. The job is the first ordinary service of each boot.
const INSTALL: &str = r#"set -e; systemctl disable --now postgresql
mkdir -p /srv/early /srv/late /srv/disk/data /etc/understudy/modules/shop
touch /etc/hold-nothing; cd /etc/systemd/system; mkdir -p understudy.service.d
cat > disk.service <<'END'
[Unit]
DefaultDependencies=no
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=/bin/sh -c 'until [ -e /etc/hold-nothing ] || [ -e /run/disk ]; do sleep 0.1; done'
END
cat > understudy.service.d/hold.conf <<'END'
[Service]
TimeoutStartSec=infinity
ExecStartPre=/bin/sh -c 'until [ -e /etc/hold-nothing ] || [ -e /run/go ]; do sleep 0.1; done'
END
cat > job.service <<'END'
[Service]
Type=oneshot
ExecStart=/bin/sh -c '{ echo job >> /srv/early/orders; } 2> /run/job.new; mv /run/job.new /run/job'
[Install]
WantedBy=basic.target
END
echo '/srv/disk /srv/late none bind,nofail,x-systemd.requires=disk.service' >> /etc/fstab
cat > /etc/understudy/modules/shop/module.toml <<'END'
schema = 1
kind = "mirror"
nodes = ["node1", "node2"]
[[replicate]]
directory = "/srv/early"
[[replicate]]
directory = "/srv/late/data"
END
systemctl daemon-reload; systemctl enable job; systemctl start srv-late.mount
systemctl restart understudy"#;

const WRITE_ORDERS: &str =
    "set -e; for file in /srv/early/orders /srv/late/data/orders; do echo order > $file; done
    understudy sync shop";
const READ_ORDERS: &str = "cat /srv/early/orders /srv/late/data/orders";

pub fn run_scenario(lab: &Arc<Lab>, image: &Path) {
    let mut pair = Pair::set_up_without_module(lab, image);
    for node in &pair.nodes {
        node.run_shell_command(INSTALL);
    }
    pair.nodes[0].wait_for_shell_command("understudy promote shop --accept first");
    pair.wait_in_sync(0);
    pair.nodes[0].run_shell_command(WRITE_ORDERS);
    pair.nodes[1].run_shell_command("rm /etc/hold-nothing");

    refuse_writes_after_power_cut(&mut pair, lab);
    find_writes_without_protection(&mut pair, lab);
    lift_protection(&mut pair, lab);
}

fn refuse_writes_after_power_cut(pair: &mut Pair, lab: &Arc<Lab>) {
    let job_output = cut_power_and_run_job(pair, lab);
    assert!(job_output.contains("Read-only"), "{job_output}");

    // The guard must neither stand in for the missing file system nor miss its arrival.
    let node = &pair.nodes[1];
    node.run_shell_command("! findmnt /srv/late && touch /run/disk");
    node.wait_for_shell_command("[ -e /srv/late/data/orders ] && [ ! -w /srv/late/data/orders ]");
    node.run_shell_command("! systemctl is-active understudy");

    // Only the late directory may have been modified, and needs a scan.
    let marker = ".understudy/boot_$(cat /proc/sys/kernel/random/boot_id)";
    node.run_shell_command(&format!(
        "[ -e /srv/early/{marker} ] && [ ! -e /srv/late/data/{marker} ]"
    ));

    node.run_shell_command("touch /run/go");
    pair.wait_in_sync(0);
    assert_eq!(node.run_shell_command(READ_ORDERS), "order\norder\n");
    wait_for_status(node, "OK [in_sync]");
}

fn find_writes_without_protection(pair: &mut Pair, lab: &Arc<Lab>) {
    pair.nodes[1].run_shell_command("systemctl mask understudy-guard");
    assert_eq!(cut_power_and_run_job(pair, lab), "");

    let node = &pair.nodes[1];
    node.run_shell_command("touch /run/disk; systemctl start srv-late.mount; touch /run/go");
    node.wait_for_shell_command("! grep job /srv/early/orders");
    pair.wait_in_sync(0);
    assert_eq!(node.run_shell_command(READ_ORDERS), "order\norder\n");
    node.run_shell_command("grep -r job /srv/early/.understudy/conflicts");
    wait_for_status(node, "conflict_copies");
    node.run_shell_command("systemctl unmask understudy-guard");
}

fn lift_protection(pair: &mut Pair, lab: &Arc<Lab>) {
    pair.nodes[1].run_shell_command("understudy stop shop --node node2");
    pair.nodes[1].run_shell_command("understudy unguard shop --node node2");
    assert_eq!(cut_power_and_run_job(pair, lab), "");

    // The protection does not depend on the daemon's unit.
    let node = &pair.nodes[1];
    node.run_shell_command("touch /run/disk; systemctl start srv-late.mount; touch /run/go");
    node.wait_for_shell_command("understudy guard shop --node node2");
    node.run_shell_command("systemctl disable understudy; touch /etc/hold-nothing");
    let job_output = cut_power_and_run_job(pair, lab);
    assert!(job_output.contains("Read-only"), "{job_output}");

    let node = &pair.nodes[1];
    node.wait_until_booted();
    node.run_shell_command("understudy release --accept conflicts && touch /srv/early/new");
    assert_eq!(cut_power_and_run_job(pair, lab), "");

    let node = &pair.nodes[1];
    node.wait_until_booted();
    node.run_shell_command("touch /srv/late/data/new && apt remove -y understudy");
    let units = node.run_shell_command("systemctl list-units --plain --no-legend 'understudy*'");
    assert!(!units.contains("understudy-guard"), "{units}");
}

/// Boots the second node after a power cut, and returns the error of its job.
fn cut_power_and_run_job(pair: &mut Pair, lab: &Arc<Lab>) -> String {
    pair.nodes[1].cut_power();
    let mut node = Machine::connect(lab, &pair.hub, &pair.nodes[0].image, 1);
    node.power_on();
    let output = node.wait_for_shell_command("cat /run/job");
    pair.nodes[1] = node;
    output
}
