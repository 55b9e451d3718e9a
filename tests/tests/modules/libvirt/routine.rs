//! Performs routine actions from the manual of virsh, and compares what virsh and the guest's disk
//! show afterwards with a single server that runs no understudy.

use super::{Guest, LIBVIRT, LIMIT, boot_with_libvirt, create_module, create_rig, create_site};
use crate::WAIT_TIMEOUT;
use crate::rig::path_as_str;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use tests::cluster::MODULE;
use tests::engine::poll_until_some;
use tests::hosts::Host;
use tests::lab::{Lab, run_scenario};

/// The name and commands of each action. They work both alone and in this order.
const ACTIONS: &[(&str, &str)] = &[
    (
        "take and revert to internal snapshots",
        "virsh snapshot-create-as tiny 'z first'
         virsh snapshot-create-as tiny 'a second'
         virsh snapshot-create-as tiny third
         virsh snapshot-revert tiny 'a second'
         virsh snapshot-delete tiny third",
    ),
    (
        "back up through a temporary overlay",
        "virsh snapshot-create-as tiny backup --disk-only --no-metadata
         virsh blockcommit tiny hda --active --pivot",
    ),
    (
        "take an external snapshot",
        "virsh snapshot-create-as tiny update --disk-only",
    ),
    (
        "move the disk to another image",
        "virsh blockcopy tiny hda $PWD/moved.qcow2 --format qcow2 --transient-job --pivot",
    ),
    (
        "add a disk",
        "qemu-img create -f qcow2 added.qcow2 1M
         virsh attach-disk tiny $PWD/added.qcow2 vdb --subdriver qcow2 --persistent",
    ),
    (
        "add memory",
        "virsh setmaxmem tiny 32M --config; virsh setmem tiny 32M --config",
    ),
    (
        "add a processor",
        "virsh setvcpus tiny 2 --maximum --config; virsh setvcpus tiny 2 --config",
    ),
    (
        "limit the disk's throughput",
        "virsh blkdeviotune tiny hda --total-iops-sec 5000 --live --config",
    ),
    (
        "edit the definition",
        "EDITOR='sed -i s/on_crash.destroy/on_crash\\>restart/' virsh edit tiny",
    ),
    (
        "create a checkpoint for incremental backups",
        "virsh checkpoint-create-as tiny monday",
    ),
];

const OBSERVE: &str = "
virsh dumpxml tiny --inactive
virsh domblklist tiny
virsh dominfo tiny | grep -E '^(State|CPU.s.|Max memory):'
virsh snapshot-list tiny --tree
virsh snapshot-current tiny --name 2>&1 || :
virsh checkpoint-list tiny --name
";

/// Starts a single server whose own directory appears at `data`, and installs the guest on it.
fn start_single_server(lab: &Arc<Lab>, name: &str, data: &Path) -> Host {
    let host = lab.start_host(name);
    mount_private_directory(&host, data);
    boot_with_libvirt(&host);

    let guest = Guest::new(&host, data);
    guest.install();
    guest.run("virsh define domain.xml; virsh start tiny");
    guest.wait_for_boot_count(1);
    host
}

fn mount_private_directory(host: &Host, data: &Path) {
    let private = host.dir.join("images");
    fs::create_dir_all(&private).unwrap();
    fs::create_dir_all(data).unwrap();
    host.run(["mount", "--bind", path_as_str(&private), path_as_str(data)]);
}

/// Restarts the control's guest, and returns how the other guest then differs from it, if at all.
fn compare_with_restart(control: &Guest<'_>, guest: &Guest<'_>) -> Result<(), String> {
    control.run("virsh destroy tiny");
    let boots = control.read_boot_count() + 1;
    control.run("virsh start tiny");
    control.wait_for_boot_count(boots);

    let expected = control.run(OBSERVE);
    let found = guest.run(OBSERVE);
    if found != expected {
        return Err(format!("expected:\n{expected}\nfound:\n{found}"));
    }
    let has_booted = || (guest.read_boot_count() == boots).then_some(());
    poll_until_some(WAIT_TIMEOUT, has_booted).ok_or(format!("the disk lacks boot {boots}"))
}

#[test]
fn each_action_survives_a_restart() {
    if !LIBVIRT.should_run() {
        return;
    }
    run_scenario("libvirt-restart", LIMIT, |lab| {
        let data = lab.dir.join("data");
        let mut failures = Vec::new();
        for (index, (name, commands)) in ACTIONS.iter().enumerate() {
            let mut server = start_single_server(lab, &format!("single{index}"), &data);
            let control = Guest::new(&server, &data);
            control.run(commands);

            let mut node = lab.start_host(&format!("node{index}"));
            mount_private_directory(&node, &data);
            let (rig, guest) = create_rig(&node, &data);
            guest.install();
            rig.run_script("start").assert_success();
            guest.wait_for_boot_count(1);
            guest.run(commands);
            rig.run_script("stop").assert_success();
            rig.run_script("start").assert_success();

            if let Err(difference) = compare_with_restart(&control, &guest) {
                eprintln!("{name}: {difference}");
                failures.push(name);
            }
            server.power_off();
            node.power_off();
        }
        assert!(failures.is_empty(), "{failures:#?}");
    });
}

#[test]
fn each_action_survives_an_immediate_failover_and_a_switchover() {
    if !LIBVIRT.should_run() {
        return;
    }
    run_scenario("libvirt-routine", LIMIT, |lab| {
        let data = lab.dir.join("data");
        let mut site = create_site(lab, &data);
        let server = start_single_server(lab, "single", &data);
        let control = Guest::new(&server, &data);
        let assert_same = |host: &Host, step: &str| {
            let result = compare_with_restart(&control, &Guest::new(host, &data));
            result.unwrap_or_else(|difference| panic!("{step}: {difference}"));
        };

        // The guest is installed as on a single server, which is then rebooted.
        Guest::new(&site.nodes[0].host, &data).install();
        Guest::new(&site.nodes[0].host, &data).run("virsh define domain.xml");
        site.power_off(0);
        site.boot(0);
        Guest::new(&site.nodes[0].host, &data).run("virsh dumpxml tiny > domain.xml");
        create_module(&mut site, &data);
        Guest::new(&site.nodes[0].host, &data).wait_for_boot_count(1);

        for (name, commands) in ACTIONS {
            control.run(commands);
            Guest::new(&site.nodes[0].host, &data).run(commands);
            site.power_off(0);
            site.nodes[1].wait_phase("Alone", WAIT_TIMEOUT);
            assert_same(&site.nodes[1].host, &format!("{name}, then a failover"));

            site.power_on(0);
            site.wait_in_sync_with_primary(1);
            site.nodes[1].run_cli(["swap", MODULE]);
            site.wait_in_sync_with_primary(0);
            assert_same(&site.nodes[0].host, &format!("{name}, then a switchover"));
        }

        site.nodes[0].run_cli(["restart", MODULE]);
        site.wait_in_sync_with_primary(0);
        assert_same(&site.nodes[0].host, "all actions, then a restart");
    });
}
