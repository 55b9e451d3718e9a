//! Runs a virtual machine on a replicated disk image, using the kvm template and real daemons.
//!
//! A small Linux guest appends lines to its own file system, flushes each, and then acknowledges it
//! over its serial port. Its host is powered off. The guest must boot on the other host, as after a
//! power cut, with every acknowledged line. The first host returns as secondary, and a switchover
//! moves the guest back by pressing its power button. Finally, the images must be equal, and the
//! lines are read from them without a guest.
//!
//! The test runs once with plain QEMU, using the host's page cache, and once with libvirt,
//! bypassing it. Both use the real guest agent.

mod image;
mod serial_monitor;

use image::{
    Guest, build_kernel_and_initrd, render_domain_xml, render_qemu_arguments, run_program,
};
use serial_monitor::SerialMonitor;
use std::fs;
use std::path::Path;
use std::time::Duration;
use tests::cluster::{MODULE, Setup, Site};
use tests::hosts::Host;
use tests::lab::run_scenario;
use tests::machines::{GUESTS, QEMU};
use tests::tree::Ignore;

/// Allows for three guest boots and the module's own timeouts.
const LIMIT: Duration = Duration::from_secs(600);
/// The number of lines that the guest writes between two steps of the test, such as a power cut and
/// a switchover.
const LINES_PER_STEP: u64 = 10;

#[derive(Clone, Copy)]
enum Launcher {
    Qemu,
    Libvirt,
}

/// Mounts an empty /run, as after a boot.
fn mount_empty_run_dir(host: &Host) {
    host.run(["mount", "-t", "tmpfs", "tmpfs", "/run"]);
}

const LIBVIRT: &str = include_str!("start-libvirt");

fn set_up_host(host: &Host, launcher: Launcher) {
    mount_empty_run_dir(host);
    if matches!(launcher, Launcher::Libvirt) {
        let libvirt_dir = host.dir.join("libvirt");
        fs::create_dir_all(&libvirt_dir).expect("create the libvirt directories");
        host.run([
            "sh".as_ref(),
            "-c".as_ref(),
            LIBVIRT.as_ref(),
            "-".as_ref(),
            libvirt_dir.as_os_str(),
        ]);
    }
}

/// Checks the file system in `image` and returns the number of lines, read without a guest.
fn count_guest_written_lines(image: &Path) -> u64 {
    run_program("/sbin/e2fsck", ["-fn".as_ref(), image.as_os_str()]);
    let text = run_program(
        "/sbin/debugfs",
        ["-R".as_ref(), "cat /ledger".as_ref(), image.as_os_str()],
    );
    let lines: Vec<u64> = text
        .lines()
        .map(|line| line.parse().expect("one number per line"))
        .collect();
    assert!(
        lines.iter().copied().eq(1..=lines.len() as u64),
        "lines are missing or torn"
    );
    lines.len() as u64
}

/// Creates an empty ext4 disk image.
fn create_disk_image(at: &Path) {
    fs::File::create(at)
        .and_then(|file| file.set_len(32 << 20))
        .expect("create the image");
    run_program(
        "/sbin/mkfs.ext4",
        ["-q".as_ref(), "-F".as_ref(), at.as_os_str()],
    );
}

/// Creates the module and waits until the guest is running on `a`.
fn start_guest(site: &mut Site, dir: &Path, launcher: Launcher) -> SerialMonitor {
    let (data, firmware) = (dir.join("data"), build_kernel_and_initrd(dir));
    let (image, hub, mounted) = (
        data.join("disk.raw"),
        site.host_address(9),
        site.nodes[0].mounted_dir(),
    );
    create_disk_image(&mounted.join("disk.raw"));
    // The guest's console log is stored next to the hosts' logs, which are printed on failure.
    let guest = Guest {
        image: &image,
        hub,
        firmware: &firmware,
        console: &dir.join("guest-console.log"),
    };
    let (key, name, text) = match launcher {
        Launcher::Qemu => (
            "arguments_file",
            "qemu.arguments",
            render_qemu_arguments(&guest, "writeback"),
        ),
        Launcher::Libvirt => ("domain_file", "domain.xml", render_domain_xml(&guest)),
    };
    fs::write(mounted.join(name), text).expect("write the guest definition");
    let monitor = SerialMonitor::open(site.hub.init_pid(), hub);
    let definition_setting = format!("{key}={}", data.join(name).display());
    let settings = [
        format!("directory={}", data.display()),
        "guest=tiny".into(),
        definition_setting,
        "agent=yes".into(),
        "strict=yes".into(),
    ];
    site.create_module_from_edited_template("kvm", &settings, &[("qemu-system-x86_64", QEMU)]);
    monitor.wait_for_boot(1, "a");
    monitor
}

fn run_guest_failover(name: &'static str, launcher: Launcher) {
    if !GUESTS.should_run() {
        return;
    }
    run_scenario(name, LIMIT, move |lab| {
        let on_boot = move |host: &Host| set_up_host(host, launcher);
        let setup = Setup {
            witness: true,
            ..Setup::default()
        };
        let mut site =
            Site::create_without_module(lab, setup, vec![lab.dir.join("data")], Box::new(on_boot));
        let monitor = start_guest(&mut site, &lab.dir, launcher);
        monitor.wait_for_acks("a", LINES_PER_STEP);
        site.power_off(0);
        monitor.wait_for_boot(2, "b");
        monitor.wait_for_acks("b", LINES_PER_STEP);
        site.power_on(0);
        site.wait_in_sync_with_primary(1);
        monitor.wait_for_acks("b", LINES_PER_STEP);
        site.nodes[1].send_local_module_request("swap");
        monitor.wait_for_boot(3, "a");
        site.wait_in_sync_with_primary(0);
        let acknowledged = monitor.wait_for_acks("a", LINES_PER_STEP);
        site.nodes[0].run_cli(["verify", MODULE]);
        site.stop_module_on_both_nodes();
        // Ranges that a guest zeroes are allocated but unwritten, so whether they appear as holes
        // depends on the page cache.
        site.assert_trees_equal_except(
            &[],
            &Ignore {
                holes: true,
                ..Ignore::default()
            },
        );
        assert!(
            count_guest_written_lines(&site.nodes[1].backing_dir().join("disk.raw"))
                >= acknowledged,
            "acknowledged lines are missing"
        );
    });
}

#[test]
fn qemu_guest_keeps_its_data_across_failover() {
    run_guest_failover("c-kvm", Launcher::Qemu);
}

#[test]
fn libvirt_guest_keeps_its_data_across_failover() {
    run_guest_failover("c-libvirt", Launcher::Libvirt);
}
