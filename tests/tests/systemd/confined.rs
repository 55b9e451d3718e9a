//! Protects confined applications on two guests. A security policy applies to a whole kernel, so
//! containers cannot be used. The steps are in `confined/`.

use super::PACKAGE;
use std::path::Path;
use std::sync::Arc;
use tests::lab::Lab;
use tests::machines::initrd::{Content, build_initramfs};
use tests::machines::{Kernel, QEMU};

const INIT_SCRIPT: &str = "$b ip address add $address dev eth0
$b ip link set eth0 mtu 9000 up
$b mount -t ext4 /dev/vda /disk
$b umount /proc /sys /dev
exec $b switch_root /disk /sbin/init
";

pub fn run_with_selinux(lab: &Arc<Lab>, image: &Path) {
    run_script(lab, image, "selinux");
}

pub fn run_with_apparmor(lab: &Arc<Lab>, image: &Path) {
    run_script(lab, image, "apparmor");
}

fn run_script(lab: &Arc<Lab>, image: &Path, name: &str) {
    let content = Content {
        kernel: Kernel::Linux6_1,
        init_script: INIT_SCRIPT,
        modules: &["base", "loop", "nftables", "xfs"],
        programs: &[],
    };
    let hub = lab.start_host("hub");
    let scripts = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/systemd/confined");
    let status = hub
        .command(format!("{scripts}/{name}"))
        .env("WORK", &lab.dir)
        .env("QEMU", QEMU)
        .env("KERNEL", content.kernel.image_path())
        .env("INITRAMFS", build_initramfs(&lab.dir, &content))
        .env("IMAGE", image)
        .env("PACKAGE", &*PACKAGE)
        .status();
    assert!(status.expect("run nsenter").success(), "{name} has failed");
}
