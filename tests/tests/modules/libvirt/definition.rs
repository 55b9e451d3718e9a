//! Tests how the scripts reconcile libvirt's definition with `domain.xml`.

use super::{Guest, LIBVIRT, LIMIT, create_rig};
use crate::rig::Rig;
use tests::lab::run_scenario;

const SNAPSHOT: &str = "virsh snapshot-create-as tiny update --disk-only";

/// Runs `body` with an installed guest that has not been started.
fn run_with_guest(name: &str, body: fn(&mut Rig<'_>, &Guest<'_>)) {
    if !LIBVIRT.should_run() {
        return;
    }
    run_scenario(name, LIMIT, move |lab| {
        let host = lab.start_host("a");
        let (mut rig, guest) = create_rig(&host, &lab.dir.join("data"));
        guest.install();
        body(&mut rig, &guest);
    });
}

/// Starts the guest, and waits until it has booted for the `count`th time.
#[track_caller]
fn boot(rig: &Rig<'_>, guest: &Guest<'_>, count: u8) -> String {
    let result = rig.run_script("start").assert_success();
    guest.wait_for_boot_count(count);
    result.text
}

#[track_caller]
fn stop(rig: &Rig<'_>) {
    rig.run_script("stop")
        .assert_success()
        .assert_does_not_contain("ERROR");
}

#[track_caller]
fn assert_audit_is_clean(rig: &Rig<'_>) {
    rig.run_script("audit")
        .assert_success()
        .assert_does_not_contain("condition");
}

#[test]
fn edit_takes_effect_unless_libvirt_has_changed_the_guest_too() {
    run_with_guest("libvirt-edit", |rig, guest| {
        boot(rig, guest, 1);
        guest.run("sed -i 's/>16</>24</' domain.xml");
        rig.run_script("check-guest").assert_success();
        stop(rig);
        assert!(!boot(rig, guest, 2).contains("WARNING"));
        assert_eq!(guest.read_memory(), 24);
        guest.run("grep 'written by hand' domain.xml");
        assert_audit_is_clean(rig);

        guest.run("sed -i 's/>24</>32</' domain.xml");
        guest.run(SNAPSHOT);
        stop(rig);
        boot(rig, guest, 3);
        assert_eq!(guest.read_memory(), 24);
        guest.run("virsh domblklist tiny | grep disk.update");
        guest.run("grep '>32<' domain.xml.state/conflict-*.xml");
        rig.run_script("audit")
            .assert_contains("condition unsafe_setting")
            .assert_contains("was edited while libvirt changed tiny too");

        guest.run("rm domain.xml.state/conflict-*.xml");
        assert_audit_is_clean(rig);
    });
}

/// Regression test: a block commit moved flushed data into that file while the status was OK.
/// Most such files never change, so even `STRICT` does not prevent the start.
#[test]
fn unreplicated_backing_file_is_reported() {
    run_with_guest("libvirt-backing", |rig, guest| {
        guest.run(
            "mv disk.qcow2 ../base.qcow2
             qemu-img create -f qcow2 -F qcow2 -b $(realpath ../base.qcow2) disk.qcow2
             base=\"<format type='qcow2'/><source file='$(realpath ../base.qcow2)'/>\"
             sed -i \"s,</disk>,<backingStore type='file'>$base</backingStore>&,\" domain.xml",
        );
        rig.set_variable("STRICT", "yes");
        boot(rig, guest, 1);
        rig.run_script("audit")
            .assert_contains("condition unreplicated_data the backing file");
    });
}

#[test]
fn guest_does_not_start_on_the_base_of_a_newer_image() {
    run_with_guest("libvirt-base", |rig, guest| {
        boot(rig, guest, 1);
        guest.run("cp domain.xml old.xml");
        guest.run(SNAPSHOT);
        stop(rig);

        guest.run("cp domain.xml new.xml; cp old.xml domain.xml");
        for _ in 0..2 {
            rig.run_script("start")
                .assert_failure()
                .assert_contains("is the base of the newer image");
            rig.assert_probe_reports_running(false);
        }
        guest.run("cp new.xml domain.xml");
        boot(rig, guest, 2);

        // An overlay that has been merged is no obstacle, but one that libvirt does not know is.
        guest.run("virsh blockcommit tiny hda --active --pivot");
        stop(rig);
        boot(rig, guest, 3);
        stop(rig);
        guest.run("qemu-img create -f qcow2 -F qcow2 -b disk.update unknown.qcow2");
        rig.run_script("start")
            .assert_failure()
            .assert_contains("unknown.qcow2");
    });
}

#[test]
fn interrupted_change_does_not_hide_an_earlier_snapshot() {
    run_with_guest("libvirt-torn", |rig, guest| {
        boot(rig, guest, 1);
        guest.run(SNAPSHOT);
        rig.force_stop().assert_success();

        // The node crashed just after libvirt had truncated the file for another change. The other
        // node also lacks the rename of the snapshot's metadata.
        guest
            .run("cd domain.xml.state; : > latest.xml; cd snapshots; mv update.xml update.xml.new");
        rig.run_script("start")
            .assert_failure()
            .assert_contains("is the base of the newer image");

        guest.run("sed -i s/disk.qcow2/disk.update/ domain.xml");
        assert!(boot(rig, guest, 2).contains("a crash interrupted libvirt"));
        assert_eq!(guest.run("virsh snapshot-current tiny --name"), "update");
    });
}

/// Regression test: the guest returned to the old copy, and only the log had a warning.
#[test]
fn interrupted_change_does_not_return_the_guest_to_the_old_copy_of_its_disk() {
    run_with_guest("libvirt-pivot", |rig, guest| {
        boot(rig, guest, 1);
        guest.run(
            "virsh blockcopy tiny hda $PWD/copy.qcow2 --transient-job --pivot; virsh reset tiny",
        );
        guest.wait_for_boot_count(2);
        rig.force_stop().assert_success();
        guest.run(": > domain.xml.state/latest.xml");

        // The daemon stops the module after a failed start, and tries again.
        for _ in 0..2 {
            rig.run_script("start")
                .assert_failure()
                .assert_contains("copy.qcow2 may have replaced its disk");
            rig.assert_probe_reports_running(false);
            stop(rig);
        }
        guest.run("sed -i s/disk.qcow2/copy.qcow2/ domain.xml");
        boot(rig, guest, 3);

        // The other way out is for a file that is no disk.
        rig.force_stop().assert_success();
        guest.run(": > domain.xml.state/latest.xml; touch -d '1 second' notes");
        rig.run_script("start")
            .assert_failure()
            .assert_contains("notes may have replaced its disk");
        guest.run("rm domain.xml.state/latest.xml");
        boot(rig, guest, 4);
    });
}

/// Regression test: the status was OK, although the change was lost.
#[test]
fn interrupted_change_is_reported_until_it_is_acknowledged() {
    run_with_guest("libvirt-fallback", |rig, guest| {
        boot(rig, guest, 1);
        guest.run("virsh setmaxmem tiny 24M --config");
        rig.force_stop().assert_success();
        guest.run("truncate -s 400 domain.xml.state/latest.xml");

        for count in [2, 3] {
            stop(rig);
            boot(rig, guest, count);
            rig.run_script("audit")
                .assert_contains("condition unsafe_setting a crash interrupted libvirt");
        }
        guest.run("rm domain.xml.state/fallback-*.xml");
        assert_audit_is_clean(rig);
    });
}

#[test]
fn guest_that_was_started_without_saving_keeps_its_changes() {
    run_with_guest("libvirt-upgrade", |rig, guest| {
        // The `start` script of 0.1.0 did no more than this.
        guest.run("virsh define domain.xml; virsh start tiny");
        guest.wait_for_boot_count(1);
        guest.run(SNAPSHOT);

        rig.run_script("check-guest")
            .assert_success()
            .assert_does_not_contain("WARNING");
        // A peer that runs 0.1.0 reads only this file.
        guest.run("grep disk.update domain.xml");
        rig.run_script("audit")
            .assert_contains("only saved periodically");

        stop(rig);
        assert!(!boot(rig, guest, 2).contains("WARNING"));
        assert_eq!(guest.run("virsh snapshot-current tiny --name"), "update");
        assert_audit_is_clean(rig);
    });
}

#[test]
fn change_survives_a_forced_stop_and_a_restart_of_libvirt() {
    run_with_guest("libvirt-forced", |rig, guest| {
        boot(rig, guest, 1);
        guest.run("virsh setmaxmem tiny 24M --config");
        guest.run(
            "pid=$(cat /run/libvirtd.pid); kill $pid
             tail --pid=$pid -s 0.05 -f /dev/null; libvirtd -d",
        );
        guest.run("virsh desc tiny --config later");
        rig.force_stop().assert_success();
        guest.run("! grep /tiny.xml /proc/self/mountinfo");

        assert!(!boot(rig, guest, 2).contains("WARNING"));
        assert_eq!(guest.read_memory(), 24);
        assert_eq!(guest.run("virsh desc tiny"), "later");

        // A crash while libvirt writes leaves the saved definition in effect.
        rig.force_stop().assert_success();
        guest.run("truncate -s 400 domain.xml.state/latest.xml");
        boot(rig, guest, 3);
        assert_eq!(guest.read_memory(), 24);
    });
}

#[test]
fn snapshots_are_defined_despite_a_checkpoint_and_a_damaged_one_is_reported() {
    run_with_guest("libvirt-metadata", |rig, guest| {
        boot(rig, guest, 1);
        guest.run("virsh snapshot-create-as tiny kept; virsh checkpoint-create-as tiny monday");
        stop(rig);
        boot(rig, guest, 2);
        assert_eq!(guest.run("virsh snapshot-list tiny --name"), "kept");
        assert_audit_is_clean(rig);

        stop(rig);
        guest.run("truncate -s 400 domain.xml.state/snapshots/kept.xml");
        boot(rig, guest, 3);
        rig.run_script("audit")
            .assert_contains("virsh does not list every snapshot");
    });
}

#[test]
fn health_check_saves_changes_if_libvirt_cannot_be_redirected() {
    run_with_guest("libvirt-unmounted", |rig, guest| {
        rig.install_stub("mount", "exit 1");
        assert!(boot(rig, guest, 1).contains("only the health check saves"));
        rig.run_script("audit")
            .assert_contains("only saved periodically");

        guest.run(SNAPSHOT);
        rig.run_script("check-guest").assert_success();
        guest.run("grep disk.update domain.xml");
        rig.force_stop().assert_success();
        boot(rig, guest, 2);
    });
}

#[test]
fn saved_password_is_private() {
    run_with_guest("libvirt-password", |rig, guest| {
        boot(rig, guest, 1);
        guest.run(
            "virsh dumpxml tiny --inactive |
                 sed \"s|</devices>|<graphics type='vnc' passwd='sesame'/>&|\" > /run/new.xml
             virsh define /run/new.xml",
        );
        stop(rig);

        guest.run("grep sesame domain.xml");
        let public = guest.run("find . -type f -perm /066 -exec grep -l sesame {} \\;");
        assert_eq!(public, "");
    });
}

#[test]
fn only_the_last_node_may_change_the_stopped_guest() {
    if !LIBVIRT.should_run() {
        return;
    }
    run_scenario("libvirt-stopped", LIMIT, |lab| {
        let data = lab.dir.join("data");
        let hosts = ["a", "b"].map(|name| lab.start_host(name));
        let (rig_a, guest_a) = create_rig(&hosts[0], &data);
        let (rig_b, guest_b) = create_rig(&hosts[1], &data);
        guest_a.install();

        boot(&rig_a, &guest_a, 1);
        stop(&rig_a);
        guest_a.run("virsh setmaxmem tiny 24M --config");
        boot(&rig_a, &guest_a, 2);
        assert_eq!(guest_a.read_memory(), 24);
        stop(&rig_a);

        boot(&rig_b, &guest_b, 3);
        guest_a.run("virsh setmaxmem tiny 32M --config");
        stop(&rig_a);
        stop(&rig_b);
        assert!(boot(&rig_a, &guest_a, 4).contains("had another definition"));
        assert_eq!(guest_a.read_memory(), 24);
        guest_a.run("grep '>32768<' domain.xml.state/replaced-*.xml");
    });
}
