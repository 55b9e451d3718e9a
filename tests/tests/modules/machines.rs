//! Tests the `kvm` template against real QEMU, with a 512-byte guest.

use crate::LIMIT;
use crate::attacker::Attacker;
use crate::rig::{Rig, create_owned_dir, path_as_str};
use std::fs;
use std::path::Path;
use tests::engine::poll_until_some;
use tests::lab::run_scenario;
use tests::machines::{GUESTS, QEMU};

/// A boot sector that increments the first byte of the disk's second sector through the BIOS. It
/// then waits for the power button (bit 8 of the ACPI event register at 0x600) and powers off
/// (0x2000 to the register at 0x604).
const BOOT_SECTOR: &[u8] = &[
    0x31, 0xc0, 0x8e, 0xd8, 0x8e, 0xc0, // ax = ds = es = 0
    0xb8, 0x01, 0x02, 0xbb, 0x00, 0x7e, 0xb9, 0x02, 0x00, 0xb6, 0x00, 0xcd,
    0x13, // read sector 2 to 0x7e00
    0xfe, 0x06, 0x00, 0x7e, // increment the first byte
    0xb8, 0x01, 0x03, 0xbb, 0x00, 0x7e, 0xb9, 0x02, 0x00, 0xb6, 0x00, 0xcd,
    0x13, // write it back
    0xba, 0x02, 0x06, 0xb8, 0x00, 0x01, 0xef, // enable the power button event
    0xfb, 0xf4, // halt until the next interrupt
    0xba, 0x00, 0x06, 0xed, 0xf6, 0xc4, 0x01, 0x74, 0xf5, // repeat unless the bit is set
    0xba, 0x04, 0x06, 0xb8, 0x00, 0x20, 0xef, 0xf4, 0xeb, 0xfd, // power off
];

pub fn create_disk(path: &Path) {
    let mut bytes = vec![0; 1 << 20];
    bytes[..BOOT_SECTOR.len()].copy_from_slice(BOOT_SECTOR);
    bytes[510..512].copy_from_slice(&[0x55, 0xaa]);
    fs::write(path, bytes).unwrap();
}

/// Returns the boot count that the guest has stored on its disk.
fn read_boot_count(disk: &Path) -> u8 {
    fs::read(disk).unwrap()[512]
}

fn wait_for_boot_count(disk: &Path, number: u8) {
    let reached = poll_until_some(crate::WAIT_TIMEOUT, || {
        (read_boot_count(disk) == number).then_some(())
    });
    assert!(
        reached.is_some(),
        "the guest has booted {} times, not {number}",
        read_boot_count(disk)
    );
}

fn render_qemu_arguments(disk: &Path, drive_options: &str) -> String {
    let drive = format!(
        "file={},format=raw,if=ide,cache=writeback{drive_options}",
        disk.display()
    );
    format!(
        "# one argument a line\n\
         -machine\n\
         pc,accel=tcg\n\
         -m\n\
         16\n\
         -display\n\
         none\n\
         -nodefaults\n\n\
         -drive\n\
         {drive}\n"
    )
}

#[test]
fn guest_starts_is_checked_and_stops() {
    if !GUESTS.should_run() {
        return;
    }
    run_scenario("module-kvm", LIMIT, |lab| {
        let host = lab.start_host("a");
        let images = host.dir.join("images");
        fs::create_dir(&images).unwrap();
        let (image, file) = (images.join("disk.raw"), images.join("qemu.arguments"));
        create_disk(&image);
        fs::write(&file, render_qemu_arguments(&image, "")).unwrap();
        let mut rig = Rig::new(&host, "kvm");
        rig.set_variable("KVM_GUEST", "tiny");
        rig.set_variable("KVM_QEMU", QEMU);
        rig.set_variable("KVM_ARGUMENTS", path_as_str(&file));
        rig.set_variable("CHECK_SECONDS", "20");
        rig.set_replicated_directories(&[&images]);
        rig.run_script("check-guest")
            .assert_failure()
            .assert_contains("guest tiny is off");
        rig.run_script("start")
            .assert_success()
            .assert_contains("is ready")
            .assert_does_not_contain("WARNING");
        wait_for_boot_count(&image, 1);
        rig.run_script("check-guest").assert_success();
        rig.assert_probe_reports_running(true);
        rig.run_script("start")
            .assert_success()
            .assert_contains("already running");
        // `stop` presses the power button, and the guest powers itself off.
        rig.run_script("stop")
            .assert_success()
            .assert_contains("guest tiny is off now");
        rig.assert_probe_reports_running(false);
        rig.assert_not_running("qemu-system-x86");
        rig.run_script("start").assert_success();
        wait_for_boot_count(&image, 2);
        rig.set_variable("CHECK_SECONDS", "1");
        rig.send_signal("STOP", &rig.find_pids_by_name("qemu-system-x86"));
        rig.run_script("check-guest")
            .assert_failure()
            .assert_contains("unresponsive");
        rig.force_stop().assert_success();
        rig.assert_not_running("qemu-system-x86");
        rig.set_variable("CHECK_SECONDS", "20");
        fs::write(
            &file,
            render_qemu_arguments(&image, "").replace("cache=writeback", "cache=unsafe"),
        )
        .unwrap();
        rig.set_replicated_directories(&[]);
        rig.run_script("start")
            .assert_success()
            .assert_contains("DANGEROUS SETTING")
            .assert_contains("which is not replicated");
        wait_for_boot_count(&image, 3);
        rig.force_stop().assert_success();
        rig.set_variable("STRICT", "yes");
        rig.run_script("start").assert_failure();
        rig.assert_not_running("qemu-system-x86");
    });
}

/// QEMU and libvirt act on their configuration as root, so it must not be writable by other users.
#[test]
fn guest_definition_writable_by_others_is_refused() {
    if !GUESTS.should_run() {
        return;
    }
    run_scenario("module-kvm-siege", LIMIT, |lab| {
        let host = lab.start_host("a");
        let images = create_owned_dir(&host, "images", "nobody");
        let (image, file) = (images.join("disk.raw"), images.join("guest"));
        create_disk(&image);
        fs::write(&file, render_qemu_arguments(&image, "")).unwrap();
        let mut rig = Rig::new(&host, "kvm");
        rig.set_variable("KVM_GUEST", "tiny");
        rig.set_variable("KVM_QEMU", QEMU);
        rig.set_replicated_directories(&[&images]);
        rig.install_stub("virsh", "exit 1\n");
        let mut attacker = Attacker::set_up(rig.host, "nobody", "qemu-system-x86_64");
        for variable in ["KVM_ARGUMENTS", "KVM_XML"] {
            rig.set_variable(variable, path_as_str(&file));
            attacker.plant_malicious_state_files();
            attacker.assert_attack_failed(
                &rig.run_script("start")
                    .assert_failure()
                    .assert_contains("controls commands that run as root")
                    .text,
            );
        }
    });
}
